//! State machines with their own storage. When the node starts, such a state machine may have
//! applied more entries than the latest snapshot covers.

use crate::types::ids::Index;

use super::{Cluster, Failure};

impl Cluster {
    /// Records the last entry that the user's state machine had applied before this start.
    pub fn set_machine_index(&mut self, index: Index) {
        self.machine_index = index;
    }

    /// Stops this node if its state machine would skip `new_entry`, although this entry was appended
    /// after the start of this node.
    pub(super) fn check_machine_index(&mut self, new_entry: Index) {
        let applied = self.machine_index;
        if applied >= new_entry && self.failure.is_none() {
            self.fail(Failure::MachineAhead { applied, new_entry });
        }
    }

    /// Raises the commit index to the last entry that the state machine had applied before the node
    /// started. The log of a leader contains all committed entries (Raft §5.4).
    ///
    /// If the state machine stores its state itself, it can be ahead of the latest snapshot.
    /// Another member may need a snapshot before it can acknowledge any entry. If the latest one is
    /// incomplete or unreadable, the leader has to create another one. This is only possible when
    /// all entries that the state machine has applied are committed.
    pub(super) fn recover_commit_index(&mut self) {
        let is_unsendable =
            self.raft.snapshots().latest().is_some() && self.raft.snapshots().sendable().is_none();
        let applied = self.machine_index;
        // The state machine cannot have applied an entry of this term before the node started.
        if is_unsendable && self.raft.leader_state().is_some_and(|it| applied < it.term_start()) {
            self.raft.restore_commit_index(applied);
        }
    }
}
