//! The latest snapshot of a node, and the one that it is receiving.
//!
//! In the paper, a node can always send its latest snapshot. Here, there are two exceptions:
//!
//! - The snapshot is incomplete, because the state machine stores its state itself.
//! - The file of the snapshot cannot be read.
//!
//! The engine replaces an unreadable snapshot, and an incomplete one if a member needs it. The new
//! snapshot may cover the same entries.

use bytes::Bytes;

use crate::types::ids::{Index, Term};
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::snapshot_transfer::SnapshotReceiver;

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct SnapshotState {
    /// The latest snapshot. It covers the compacted part of the log, and perhaps more. A snapshot
    /// from the leader may still have to be written.
    latest: Option<Snapshot>,
    /// Whether reading a part of the latest snapshot has failed.
    is_unreadable: bool,
    /// The last complete snapshot, which is empty if there was none since the node started. The
    /// latest one may be newer.
    pub last_complete: SnapshotMeta,
    /// A partially received snapshot from the leader.
    pub incoming: Option<SnapshotReceiver>,
    /// A complete snapshot from the leader that is not decoded yet.
    pub assembled: Option<(SnapshotMeta, Bytes)>,
}

impl SnapshotState {
    /// Creates the state of a node that starts with this snapshot.
    pub fn new(latest: Option<Snapshot>) -> SnapshotState {
        let mut state = SnapshotState::default();
        if let Some(latest) = latest {
            state.set_latest(latest);
        }
        state
    }

    pub fn latest(&self) -> Option<&Snapshot> {
        self.latest.as_ref()
    }

    /// Returns the last index that the latest snapshot covers, or 0 if there is none.
    pub fn latest_index(&self) -> Index {
        self.latest.as_ref().map_or(Index(0), |snapshot| snapshot.id.index)
    }

    pub(super) fn set_latest(&mut self, snapshot: Snapshot) {
        let (index, latest) = (snapshot.id.index, self.latest_index());
        assert!(index >= latest, "a snapshot at {index} replaces one at {latest}");
        if snapshot.is_complete {
            self.last_complete = snapshot.id;
        }
        (self.latest, self.is_unreadable) = (Some(snapshot), false);
    }

    /// Returns the latest snapshot if another node can use it.
    pub fn sendable(&self) -> Option<&Snapshot> {
        self.latest().filter(|latest| latest.is_complete && !self.is_unreadable)
    }

    /// Returns whether reading a part of the latest snapshot has failed.
    pub fn is_unreadable(&self) -> bool {
        self.is_unreadable
    }

    /// Records that reading a part of this snapshot has failed. Returns whether it is the latest
    /// one, and was readable so far.
    pub fn mark_unreadable(&mut self, id: SnapshotMeta) -> bool {
        let is_latest = self.latest().is_some_and(|latest| latest.id == id);
        is_latest && !std::mem::replace(&mut self.is_unreadable, true)
    }

    /// Returns whether a new snapshot of this node should replace the latest one.
    pub fn is_improved_by(&self, snapshot: &Snapshot) -> bool {
        let is_repair = self.is_unreadable && snapshot.id.index == self.latest_index();
        is_repair || snapshot.improves_on(self.latest())
    }

    /// Takes the latest snapshot out of the state.
    pub fn into_latest(self) -> Option<Snapshot> {
        self.latest
    }

    /// Adds a chunk of a snapshot from the leader. `message` is the term and number of the message
    /// that contained it. Returns the number of received bytes, or `None` if the chunk is ignored:
    /// an earlier one is missing, the leader has replaced its snapshot by a newer one, or another
    /// snapshot is complete and has to be installed first.
    pub(super) fn receive(
        &mut self,
        id: SnapshotMeta,
        message: (Term, u64),
        offset: u64,
        data: &[u8],
    ) -> Option<u64> {
        let mut receiver = match self.incoming.take() {
            Some(receiver) if receiver.id() == id => receiver,
            // A complete snapshot is kept until it is stored and installed. On a slow disk, the
            // leader may already offer the next one.
            Some(receiver) if message < receiver.last_message || receiver.is_complete() => {
                self.incoming = Some(receiver);
                return None;
            }
            _ => SnapshotReceiver::new(id),
        };
        receiver.last_message = receiver.last_message.max(message);
        let is_accepted = receiver.take(offset, data);
        let received = receiver.received();
        if receiver.is_complete_in_memory() {
            self.assembled = Some((id, receiver.into_data()));
        } else {
            self.incoming = Some(receiver);
        }
        is_accepted.then_some(received)
    }

    /// Continues to receive a snapshot after a restart. Its first `stored` bytes are on the disk.
    pub fn resume_receiving(&mut self, id: SnapshotMeta, stored: u64) {
        self.incoming = Some(SnapshotReceiver::resumed(id, stored));
    }

    /// Drops the received data of this snapshot.
    pub fn stop_receiving(&mut self, id: SnapshotMeta) {
        self.incoming.take_if(|receiver| receiver.id() == id);
    }

    /// Drops the snapshot that is being received if it covers only committed entries.
    pub(super) fn drop_committed(&mut self, commit_index: Index) {
        self.incoming.take_if(|receiver| receiver.id().index <= commit_index);
    }
}
