//! Converts the config into the settings of the engine.

use crate::api::config::{Config, NodeSettings};
use crate::api::error::Error;
use crate::cluster::ClusterConfig;
use crate::cluster::backlog::BacklogLimit;
use crate::cluster::peers::PeerConfig;
use crate::engine::{EngineConfig, FIRST_APPEND_BYTES, Persistence, SNAPSHOT_PART_BYTES};
use crate::raft::RaftConfig;
use crate::transport::path::DatagramLimits;
use crate::types::keyring::Keyring;
use crate::types::membership::versions::SupportedVersions;

/// Creates the settings of the engine for node `name`. `may_fragment` and `receive_buffer_bytes`
/// describe its socket.
pub(crate) fn engine_config(
    config: &Config,
    name: &str,
    secrets: Option<Keyring>,
    may_fragment: bool,
    receive_buffer_bytes: usize,
) -> Result<EngineConfig, Error> {
    let settings = config.settings();
    let peer_config = |node: &NodeSettings| PeerConfig {
        name: node.name.clone(),
        address: node.address.clone(),
        voter: node.voter,
    };
    let own = peer_config(settings.node(name)?);
    let others = settings.nodes.iter().filter(|node| node.name != name).map(peer_config).collect();
    Ok(EngineConfig {
        protocol: ClusterConfig {
            own,
            others,
            lost_log: None,
            cluster_name: settings.cluster_name.clone(),
            versions: SupportedVersions {
                program: config.effective_program_version(),
                ..SupportedVersions::default()
            },
            max_feature_level: settings.max_feature_level,
            failure_timeout_us: Some(settings.failure_timeout_us),
            bootstrap_by_majority: settings.bootstrap_by_majority,
            may_bootstrap: settings.may_bootstrap,
            has_machine: config.has_state_machine(),
            unapplied: BacklogLimit::DEFAULT,
            append_bytes: FIRST_APPEND_BYTES,
            raft: RaftConfig {
                tail_entries: settings.snapshot_every,
                heartbeat_us: settings.heartbeat_us,
                election_timeout_us: settings.election_timeout_us,
                snapshot_bytes_per_second: settings.snapshot_bytes_per_second,
            },
        },
        request_timeout_us: settings.request_timeout_us,
        snapshot_every: settings.snapshot_every,
        snapshot_every_bytes: settings.snapshot_every_bytes,
        tick_us: settings.tick_us,
        accept_skipped_until: settings.accept_skipped_until,
        compare_every_us: settings.compare_every_us,
        snapshot_part_bytes: SNAPSHOT_PART_BYTES,
        persistence: match settings.data_dir {
            Some(_) => Persistence::Disk,
            None => Persistence::Memory,
        },
        secrets,
        datagram_limits: match settings.datagram_bytes {
            Some(bytes) => DatagramLimits::all(bytes),
            None if may_fragment => DatagramLimits::SPLIT,
            None => DatagramLimits::WHOLE,
        },
        receive_buffer_bytes,
    })
}
