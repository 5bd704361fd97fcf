//! Decides whether other nodes can use the latest snapshot, and when a new one replaces it.
//!
//! In the paper, a node can always send its latest snapshot. Here, there are two exceptions:
//!
//! - The snapshot is incomplete, because the state machine stores its state itself.
//! - The file of the snapshot cannot be read.
//!
//! The engine replaces an unreadable snapshot, and an incomplete one if a member needs it. The new
//! snapshot may cover the same entries.

use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::Cluster;

/// Records which snapshots of this node can be sent.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct SnapshotStatus {
    /// Whether reading a part of the latest snapshot has failed.
    is_unreadable: bool,
    /// The last complete snapshot, which is empty if there was none since the node started. The
    /// latest one may be newer.
    pub(super) last_complete: SnapshotMeta,
}

impl Cluster {
    /// Returns whether a new snapshot of this node should replace the latest one.
    pub(super) fn is_better_snapshot(&self, snapshot: &Snapshot) -> bool {
        let is_repair = self.snapshot_status.is_unreadable
            && snapshot.id.index == self.raft.snapshots().latest_index();
        is_repair || snapshot.improves_on(self.raft.snapshots().latest())
    }

    /// Updates the status from the latest snapshot. Must be called at the start, and after this node
    /// has written or installed a snapshot.
    pub(super) fn on_new_snapshot(&mut self) {
        if let Some(latest) = self.raft.snapshots().latest().filter(|latest| latest.is_complete) {
            self.snapshot_status.last_complete = latest.id;
        }
        self.snapshot_status.is_unreadable = false;
    }

    /// Records that reading a part of this snapshot has failed. Returns whether it is the latest
    /// one, and was readable so far.
    pub(super) fn mark_unreadable(&mut self, id: SnapshotMeta) -> bool {
        let is_latest = self.raft.snapshots().latest().is_some_and(|latest| latest.id == id);
        is_latest && !std::mem::replace(&mut self.snapshot_status.is_unreadable, true)
    }

    /// Returns the latest snapshot if another node can use it.
    pub(super) fn sendable_snapshot(&self) -> Option<&Snapshot> {
        let is_readable = !self.snapshot_status.is_unreadable;
        self.raft.snapshots().latest().filter(|latest| latest.is_complete && is_readable)
    }

    /// Returns whether the latest snapshot is unreadable, or is incomplete although a member needs
    /// it.
    pub fn needs_complete_snapshot(&self) -> bool {
        let is_requested = self.duties.as_ref().is_some_and(|it| it.needs_complete_snapshot);
        is_requested || self.snapshot_status.is_unreadable
    }
}
