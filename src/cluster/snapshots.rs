//! The inputs and states that concern snapshots. The engine creates, stores and decodes them
//! (`engine/compaction.rs`).

use crate::raft::StepError;
use crate::raft::snapshot_transfer::{SnapshotPart, SnapshotReceiver};
use crate::types::ids::Time;
use crate::types::limit::Limit;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::{Cluster, InputError};

/// A follower accepts no further chunks while it has to store more than this number of bytes.
const MAX_UNSTORED_BYTES: Limit<usize> = Limit::new(32 * 1024 * 1024, 0..=2_000);

pub use crate::types::snapshot::StoredPart;

impl Cluster {
    /// Uses a snapshot that this node has written to compact the log.
    pub fn compact(&mut self, snapshot: Snapshot, now: Time) {
        // This also applies to a snapshot that is discarded.
        let index = snapshot.id.index;
        assert!(
            index <= self.raft.applicable(),
            "a snapshot at {index} contains unapplied entries"
        );
        // Events can refer to entries that the snapshot covers.
        self.process_events(now);
        let is_new = self.is_better_snapshot(&snapshot);
        if is_new {
            self.raft.add_snapshot(snapshot);
            self.on_new_snapshot();
        }
        self.process_events(now);
        if is_new {
            self.trim_log(now);
        }
    }

    /// Replaces the log by a snapshot that was received and decoded (see [`Raft::install`]).
    pub fn install(&mut self, snapshot: Snapshot, now: Time) -> Result<(), InputError> {
        if self.failure.is_some() {
            return Err(InputError::Failed);
        }
        if Some(snapshot.members.cluster) != self.raft.hard_state().cluster {
            return Err(InputError::ForeignCluster);
        }
        if !snapshot.is_complete {
            return Err(StepError::Malformed.into());
        }
        // Events can refer to entries that the snapshot replaces.
        self.process_events(now);
        let result = self.raft.install(snapshot);
        self.process_events(now);
        Ok(result?)
    }

    /// Continues to receive a snapshot after a restart. Its first `stored` bytes are on the disk.
    pub fn resume_receiving(&mut self, id: SnapshotMeta, stored: u64) {
        self.raft.snapshots_mut().incoming = Some(SnapshotReceiver::resumed(id, stored));
    }

    /// Returns whether this node is receiving or storing this snapshot.
    pub fn is_receiving(&self, id: SnapshotMeta) -> bool {
        self.raft.snapshots().incoming.as_ref().is_some_and(|receiver| receiver.id() == id)
    }

    /// Drops the received data of this snapshot.
    pub fn stop_receiving(&mut self, id: SnapshotMeta) {
        self.raft.snapshots_mut().incoming.take_if(|receiver| receiver.id() == id);
    }

    /// Takes the next received part of a snapshot, if it has at least `min_bytes` or is the last
    /// one. The caller stores it, and then calls `on_part_stored`.
    pub fn take_snapshot_part(&mut self, min_bytes: usize) -> Option<SnapshotPart> {
        let part = self.raft.snapshots_mut().incoming.as_mut()?.take_part(min_bytes)?;
        self.set_unstored_bytes(self.unstored_bytes + part.data.len());
        Some(part)
    }

    /// Records that a part of this length no longer waits for the disk.
    pub fn on_part_stored(&mut self, bytes: usize) {
        self.set_unstored_bytes(self.unstored_bytes - bytes);
    }

    fn set_unstored_bytes(&mut self, bytes: usize) {
        self.unstored_bytes = bytes;
        self.raft.environment_mut().accepts_chunks = bytes <= MAX_UNSTORED_BYTES.get();
    }

    /// Stops all transfers of a snapshot that cannot be read, and releases its file. Returns whether
    /// this node needs a new snapshot from now on.
    pub fn on_unreadable_snapshot(&mut self, id: SnapshotMeta) -> bool {
        self.in_transit.take_if(|sent| sent.id == id);
        let needs_snapshot = self.mark_unreadable(id);
        if let Some(leader) = self.raft.leader_state_mut() {
            leader.abort_all_transfers(id);
        }
        self.recover_commit_index();
        needs_snapshot
    }

    /// Returns whether a complete snapshot waits for the next flush that returns no write.
    pub fn has_assembled(&self) -> bool {
        self.failure.is_none() && self.raft.snapshots().assembled.is_some()
    }
}
