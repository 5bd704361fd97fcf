//! Receives the snapshots of the leader.
//!
//! ```text
//!   chunks ─┬─ short, or no disk: assembled in memory ─► decoded ─┬─► installed
//!           └─ parts, which the caller stores one after the other ┘
//! ```

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;

use crate::cluster::Cluster;
use crate::types::encoding::snapshot;
use crate::types::ids::Time;
use crate::types::snapshot::{Snapshot, SnapshotMeta, StoredPart};

use super::{DatagramCounters, EngineOutput};

#[derive(Default)]
pub(super) struct Reception {
    /// See `EngineConfig::snapshot_part_bytes`.
    part_bytes: usize,
    /// The length of each part that waits for the disk, the oldest first.
    pub(super) unstored_parts: VecDeque<usize>,
    /// How many of the oldest `unstored_parts` belong to transfers that have ended.
    abandoned_parts: usize,
    /// A snapshot that is stored and can be installed.
    complete: Option<Snapshot>,
    /// The snapshot of which some or all parts are stored. `None` after it was installed.
    stored: Option<SnapshotMeta>,
    /// The last snapshot that could not be decoded.
    undecodable: Option<SnapshotMeta>,
}

impl Reception {
    pub(super) fn new(part_bytes: usize) -> Reception {
        Reception { part_bytes, ..Reception::default() }
    }

    /// Installs a snapshot that was assembled in memory. If it cannot be decoded, it is dropped.
    pub(super) fn install(
        &mut self,
        cluster: &mut Cluster,
        counts: &mut DatagramCounters,
        (id, data): (SnapshotMeta, Bytes),
        now: Time,
    ) {
        match snapshot::open_bytes(id, data) {
            Ok(snapshot) => {
                cluster.install(snapshot, now).unwrap_or_else(|it| counts.drop_message(it));
            }
            Err(error) => {
                counts.refuse(error);
                self.report_undecodable(cluster, id, error.name());
            }
        }
    }

    /// Logs that this node cannot decode a snapshot. The leader sends it again, so each snapshot is
    /// logged once.
    fn report_undecodable(&mut self, cluster: &mut Cluster, id: SnapshotMeta, reason: &str) {
        if self.undecodable.replace(id) != Some(id) {
            cluster.warn(format!(
                "cannot decode the leader's snapshot at {} ({reason}), so this node does not catch \
                 up",
                id.index
            ));
        }
    }

    pub(super) fn resume(&mut self, cluster: &mut Cluster, id: SnapshotMeta, stored: u64) {
        cluster.resume_receiving(id, stored);
        self.stored = Some(id);
    }

    pub(super) fn on_part_stored(
        &mut self,
        cluster: &mut Cluster,
        id: SnapshotMeta,
        result: io::Result<StoredPart>,
    ) {
        cluster.on_part_stored(self.unstored_parts.pop_front().expect("a part waits for the disk"));
        let is_abandoned = self.abandoned_parts > 0;
        self.abandoned_parts = self.abandoned_parts.saturating_sub(1);
        if is_abandoned || !cluster.is_receiving(id) {
            return;
        }
        match result {
            Ok(StoredPart::Incomplete) => {}
            Ok(StoredPart::Complete(snapshot)) => self.complete = Some(*snapshot),
            Ok(StoredPart::Invalid(reason)) => {
                self.abandon(cluster, id);
                self.report_undecodable(cluster, id, reason);
            }
            // The caller reports the error.
            Err(_) => self.abandon(cluster, id),
        }
    }

    /// Stops receiving a snapshot. The leader may send the same one again, so the results of the
    /// parts that still wait for the disk must be ignored.
    fn abandon(&mut self, cluster: &mut Cluster, id: SnapshotMeta) {
        cluster.stop_receiving(id);
        self.abandoned_parts = self.unstored_parts.len();
    }

    /// Installs a stored snapshot if it is complete. Then outputs the next part to store, or a stored
    /// snapshot that is not needed any more. Returns whether a snapshot was complete.
    pub(super) fn flush<T>(
        &mut self,
        cluster: &mut Cluster,
        counts: &mut DatagramCounters,
        output: &mut EngineOutput<T>,
        now: Time,
    ) -> bool {
        let was_complete = self.complete.is_some();
        if let Some(snapshot) = self.complete.take() {
            let id = snapshot.id;
            cluster.install(snapshot, now).unwrap_or_else(|it| counts.drop_message(it));
            cluster.stop_receiving(id);
            // The log thread uses the file of an installed snapshot, so this file must not be
            // discarded.
            if cluster.raft().snapshots().latest().is_some_and(|latest| latest.id == id) {
                self.stored = None;
            }
        }
        if let Some(id) = self.stored.take_if(|id| !cluster.is_receiving(*id)) {
            output.discard = Some(id);
        } else if output.part.is_none() {
            output.part = cluster.take_snapshot_part(self.part_bytes);
            if let Some(part) = &output.part {
                self.stored = Some(part.id);
                self.unstored_parts.push_back(part.data.len());
            }
        }
        was_complete
    }
}
