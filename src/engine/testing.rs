//! Accessors for the simulator and for tests.

use crate::cluster::peers::PeerConfig;
use crate::cluster::{Cluster, ClusterConfig};
use crate::transport::Transport;
use crate::transport::path::DatagramLimits;

use super::config::SNAPSHOT_PART_BYTES;
use super::{Engine, EngineConfig, Persistence};

pub(crate) use super::applier::PendingSnapshot;

impl EngineConfig {
    /// Returns the default settings of a node that keeps its log in memory and uses no secret.
    pub(crate) fn in_memory(own: PeerConfig, others: Vec<PeerConfig>) -> EngineConfig {
        EngineConfig {
            cluster: ClusterConfig::with_defaults(own, others),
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

impl<T> Engine<T> {
    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Returns whether this node is about to stop.
    pub(crate) fn is_resigning(&self) -> bool {
        self.stops_at.is_some()
    }
}

#[cfg(test)]
impl<T> Engine<T> {
    pub(crate) fn cluster_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}
