//! Accessors for the simulator and for tests.

#[cfg(test)]
use std::collections::VecDeque;

use crate::cluster::peers::PeerConfig;
use crate::cluster::{Cluster, ClusterConfig};
use crate::transport::Transport;
use crate::transport::path::DatagramLimits;
#[cfg(test)]
use crate::types::ids::{Index, Time};

use super::config::SNAPSHOT_PART_BYTES;
#[cfg(test)]
use super::{Applier, ApplyPace, EngineOutput, SnapshotRequest};
use super::{Engine, EngineConfig, Persistence};

#[cfg(test)]
pub(crate) use super::{
    compaction::Snapshotter,
    requests::{PendingRequests, TimeoutCauses},
    ticks::Ticks,
};

impl EngineConfig {
    /// Returns the default settings of a node that keeps its log in memory and uses no secret.
    pub(crate) fn in_memory(own: PeerConfig, others: Vec<PeerConfig>) -> EngineConfig {
        EngineConfig {
            cluster: ClusterConfig::with_defaults(own, others),
            request_timeout_us: 10_000_000,
            snapshot_every: 10_000,
            snapshot_pause_us: 0,
            snapshot_every_bytes: None,
            log_memory_bytes: crate::raft::log::LOG_MEMORY_BYTES,
            has_long_log: false,
            tick_us: None,
            comparison_delay_us: None,
            accept_skipped_until: 0,
            snapshot_part_bytes: SNAPSHOT_PART_BYTES,
            persistence: Persistence::Memory,
            repair_storage: std::sync::Arc::new(super::repair::InMemory),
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
    pub(crate) fn transport_mut(&mut self) -> &mut Transport {
        &mut self.transport
    }

    pub(crate) fn cluster_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    pub(crate) fn requests(&self) -> &PendingRequests<T> {
        &self.requests
    }

    pub(crate) fn requests_mut(&mut self) -> &mut PendingRequests<T> {
        &mut self.requests
    }

    pub(crate) fn applier_mut(&mut self) -> &mut Applier {
        &mut self.applier
    }

    pub(crate) fn applying_index_mut(&mut self) -> &mut Index {
        &mut self.applying_index
    }

    pub(crate) fn pace(&self) -> &ApplyPace {
        &self.pace
    }

    pub(crate) fn persistence_mut(&mut self) -> &mut Persistence {
        &mut self.persistence
    }

    pub(crate) fn snapshotter_mut(&mut self) -> &mut Snapshotter {
        &mut self.snapshotter
    }

    pub(crate) fn unstored_parts_mut(&mut self) -> &mut VecDeque<usize> {
        &mut self.reception.unstored_parts
    }

    pub(crate) fn ticks_mut(&mut self) -> &mut Ticks {
        &mut self.ticks
    }

    /// Runs only the part of `flush` that creates the next job.
    pub(crate) fn flush_job(&mut self, output: &mut EngineOutput<T>, now: Time) -> bool {
        self.apply(output, now)
    }

    /// Runs only the part of `flush` that continues a snapshot.
    pub(crate) fn flush_compaction(&mut self, output: &mut EngineOutput<T>, now: Time) {
        self.drive_compaction(output, now);
    }

    /// Returns the request that a job with the entries up to `last` would contain.
    pub(crate) fn snapshot_request(&mut self, last: Index, now: Time) -> Option<SnapshotRequest> {
        self.request_snapshot(last, now)
    }

    /// Returns the length of the table of commands, including the slots of those that have ended.
    pub(crate) fn command_slots(&self) -> usize {
        self.requests.commands.commands.len()
    }
}
