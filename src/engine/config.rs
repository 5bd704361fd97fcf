//! The settings of an engine.

use crate::cluster::ClusterConfig;
#[cfg(any(test, fuzzing, feature = "sim"))]
use crate::cluster::peers::PeerConfig;
use crate::transport::path::DatagramLimits;
use crate::types::keyring::Keyring;

/// Maximum length of the entries in an append before the path to the peer is known, in bytes.
pub(crate) const FIRST_APPEND_BYTES: usize = 1_000;
/// Size of the parts in which a received snapshot is stored, in bytes.
pub(crate) const SNAPSHOT_PART_BYTES: usize = 1 << 20;

/// The settings of an engine.
pub(crate) struct EngineConfig {
    pub(crate) protocol: ClusterConfig,
    pub(crate) request_timeout_us: u64,
    /// Number of entries between two snapshots.
    pub(crate) snapshot_every: u64,
    /// Size of the entries between two snapshots, in bytes. `None`: it depends on the state.
    pub(crate) snapshot_every_bytes: Option<u64>,
    /// Time between two ticks, in microseconds. `None` if there are none.
    pub(crate) tick_us: Option<u64>,
    /// Time between two comparisons of the states, in microseconds. `None`: only on request.
    pub(crate) compare_every_us: Option<u64>,
    /// Skipped commands up to this number do not keep the node from leading.
    pub(crate) accept_skipped_until: u64,
    /// Size of the parts in which a received snapshot is stored, in bytes. Only nodes with a disk
    /// store parts, and only if the snapshot is larger.
    pub(crate) snapshot_part_bytes: usize,
    pub(crate) persistence: Persistence,
    /// The secrets of the cluster, if datagrams are sealed.
    pub(crate) secrets: Option<Keyring>,
    /// Maximum length of datagrams.
    pub(crate) datagram_limits: DatagramLimits,
    /// Size of the receive buffer of the socket, in bytes.
    pub(crate) receive_buffer_bytes: usize,
}

#[cfg(any(test, fuzzing, feature = "sim"))]
impl EngineConfig {
    /// Returns the default settings of a node that keeps its log in memory and uses no secret.
    pub(crate) fn in_memory(own: PeerConfig, others: Vec<PeerConfig>) -> EngineConfig {
        EngineConfig {
            protocol: ClusterConfig::with_defaults(own, others),
            request_timeout_us: 10_000_000,
            snapshot_every: 10_000,
            snapshot_every_bytes: None,
            tick_us: None,
            compare_every_us: None,
            accept_skipped_until: 0,
            snapshot_part_bytes: SNAPSHOT_PART_BYTES,
            persistence: Persistence::Memory,
            secrets: None,
            datagram_limits: DatagramLimits::WHOLE,
            receive_buffer_bytes: 4 << 20,
        }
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
