//! The latest snapshot of a node, and the one that it is receiving.

use bytes::Bytes;

use crate::types::ids::{Index, Term};
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::snapshot_transfer::SnapshotReceiver;
use super::step_error::StepError;

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct SnapshotState {
    /// The latest snapshot. It covers the compacted part of the log, and perhaps more. A snapshot
    /// from the leader may still have to be written.
    latest: Option<Snapshot>,
    /// A partially received snapshot from the leader.
    pub incoming: Option<SnapshotReceiver>,
    /// A complete snapshot from the leader that is not decoded yet.
    pub assembled: Option<(SnapshotMeta, Bytes)>,
}

impl SnapshotState {
    /// Creates the state of a node that starts with this snapshot.
    pub fn new(latest: Option<Snapshot>) -> SnapshotState {
        SnapshotState { latest, ..SnapshotState::default() }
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
        self.latest = Some(snapshot);
    }

    /// Takes the latest snapshot out of the state.
    pub fn into_latest(self) -> Option<Snapshot> {
        self.latest
    }

    /// Adds a chunk of a snapshot from the leader. `message` is the term and number of the message
    /// that contained it. Returns the number of bytes that were received without a gap, or `None`
    /// if the chunk is ignored: the leader has replaced its snapshot by a newer one, or another
    /// snapshot is complete and has to be installed first.
    pub(super) fn receive(
        &mut self,
        id: SnapshotMeta,
        message: (Term, u64),
        offset: u64,
        data: Bytes,
    ) -> Result<Option<u64>, StepError> {
        let mut receiver = match self.incoming.take() {
            Some(receiver) if receiver.id() == id => receiver,
            // A complete snapshot is kept until it is stored and installed. On a slow disk, the
            // leader may already offer the next one.
            Some(receiver) if message < receiver.last_message || receiver.is_complete() => {
                self.incoming = Some(receiver);
                return Ok(None);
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
        if is_accepted { Ok(Some(received)) } else { Err(StepError::Full) }
    }

    /// Drops the snapshot that is being received if it covers only committed entries.
    pub(super) fn drop_committed(&mut self, commit_index: Index) {
        self.incoming.take_if(|receiver| receiver.id().index <= commit_index);
    }
}
