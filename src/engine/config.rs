//! The settings of an engine.

use std::sync::Arc;

use crate::api::config::{Config, NodeSettings};
use crate::api::error::Error;
use crate::cluster::BacklogLimit;
use crate::cluster::ClusterConfig;
use crate::cluster::peers::PeerConfig;
use crate::raft::RaftConfig;
use crate::raft::entries::MESSAGE_BYTES;
use crate::raft::log::LOG_MEMORY_BYTES;
use crate::transport::path::DatagramLimits;
use crate::types::keyring::Keyring;
use crate::types::membership::versions::SupportedVersions;

use super::repair::{InMemory, RepairStorage};
use super::requests::COMPARISON_DELAY_US;

/// Size of the parts in which a received snapshot is stored, in bytes.
pub(super) const SNAPSHOT_PART_BYTES: usize = 1 << 20;
/// `ClusterConfig::listen_us` without the heartbeat interval. By default, voters that have lost their
/// leader start an election within this time.
const LISTEN_US: u64 = 300_000;

/// The settings of an engine.
pub(crate) struct EngineConfig {
    pub(crate) cluster: ClusterConfig,
    pub(crate) request_timeout_us: u64,
    /// Number of entries between two snapshots.
    pub(crate) snapshot_every: u64,
    /// Minimum time before this number of entries causes the next snapshot, in microseconds.
    pub(crate) snapshot_pause_us: u64,
    /// Size of the entries between two snapshots, in bytes. `None`: it depends on the state.
    pub(crate) snapshot_every_bytes: Option<u64>,
    /// Size of the applied entries that a log on disk keeps in memory, in bytes.
    pub(crate) log_memory_bytes: usize,
    /// Whether a log on disk may grow with the free space. The user has then set no limit for it.
    pub(crate) has_long_log: bool,
    /// Time between two ticks, in microseconds. `None` if there are none.
    pub(crate) tick_us: Option<u64>,
    /// Time from a change of the state to its comparison, in microseconds. `None`: only on request.
    pub(crate) comparison_delay_us: Option<u64>,
    /// Skipped commands up to this number do not keep the node from leading.
    pub(crate) accept_skipped_until: u64,
    /// Size of the parts in which a received snapshot is stored, in bytes. Only nodes with a disk
    /// store parts, and only if the snapshot is larger.
    pub(crate) snapshot_part_bytes: usize,
    pub(crate) persistence: Persistence,
    pub(crate) repair_storage: Arc<dyn RepairStorage>,
    /// The secrets of the cluster, if datagrams are sealed.
    pub(crate) secrets: Option<Keyring>,
    /// Maximum length of datagrams.
    pub(crate) datagram_limits: DatagramLimits,
    /// Size of the receive buffer of the socket, in bytes.
    pub(crate) receive_buffer_bytes: usize,
}

impl EngineConfig {
    /// Creates the settings of the engine for node `name`. `may_fragment` and `receive_buffer_bytes`
    /// describe its socket.
    pub(crate) fn for_node(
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
        let node = settings.node(name)?;
        let own = peer_config(node);
        let is_other = |node: &&NodeSettings| node.name != name && !config.is_worker(&node.name);
        let others = settings.nodes.iter().filter(is_other).map(peer_config).collect();
        Ok(EngineConfig {
            cluster: ClusterConfig {
                own,
                others,
                lost_log: None,
                unix_start_us: None,
                cluster_name: settings.cluster_name.clone(),
                versions: SupportedVersions {
                    program: config.effective_program_version(),
                    ..SupportedVersions::default()
                },
                max_feature_level: settings.max_feature_level,
                failure_timeout_us: Some(settings.failure_timeout_us),
                sees_closed_ports: false,
                bootstrap_by_majority: settings.bootstrap_by_majority,
                may_bootstrap: settings.may_bootstrap,
                awaits_bootstrap_request: config.awaits_bootstrap_request(),
                listen_us: if config.has_new_ports() {
                    0
                } else {
                    LISTEN_US + settings.heartbeat_us
                },
                is_volatile: settings.data_dir.is_none(),
                has_machine: config.has_state_machine(),
                machine_kind: None,
                initial_state: None,
                decoder: None,
                priority: node.priority,
                tags: node.tags.clone(),
                is_worker: config.is_worker(name),
                answers_strangers: config.is_private(),
                accepts_joins: settings.accept_joins,
                remove_after_us: settings.remove_after_us,
                unapplied: BacklogLimit::DEFAULT,
                raft: RaftConfig {
                    message_bytes: MESSAGE_BYTES.get(),
                    tail_entries: settings.snapshot_every,
                    heartbeat_us: settings.heartbeat_us,
                    election_timeout_us: settings.election_timeout_us,
                    snapshot_bytes_per_second: settings.snapshot_bytes_per_second,
                },
            },
            request_timeout_us: settings.request_timeout_us,
            snapshot_every: settings.snapshot_every,
            snapshot_pause_us: settings.snapshot_pause_us,
            snapshot_every_bytes: settings.snapshot_every_bytes,
            log_memory_bytes: LOG_MEMORY_BYTES,
            has_long_log: settings.has_long_log,
            tick_us: settings.tick_us,
            accept_skipped_until: settings.accept_skipped_until,
            comparison_delay_us: config
                .has_state_machine()
                .then(|| settings.compare_every_us.unwrap_or(COMPARISON_DELAY_US)),
            snapshot_part_bytes: SNAPSHOT_PART_BYTES,
            persistence: match settings.data_dir {
                Some(_) => Persistence::Disk,
                None => Persistence::Memory,
            },
            repair_storage: Arc::new(InMemory),
            secrets,
            datagram_limits: DatagramLimits::of_socket(settings.datagram_bytes, may_fragment),
            receive_buffer_bytes,
        })
    }
}

/// Where a node stores its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Persistence {
    /// In memory. Each write is complete immediately.
    Memory,
    /// On disk. The caller reports which writes are durable.
    Disk,
}
