//! Invariants that compare the state of a node before and after a message or a timeout.
//! `raft::invariants` contains those of a single state.

use crate::raft::{HardState, Raft};
use crate::types::ids::Index;

/// The state of a node before an input.
pub struct StateBefore {
    hard: HardState,
    commit_index: Index,
    /// The end of the log, if the node was the leader.
    led_up_to: Option<Index>,
}

impl StateBefore {
    pub fn of(raft: &Raft) -> StateBefore {
        StateBefore {
            hard: raft.hard_state().clone(),
            commit_index: raft.commit_index(),
            led_up_to: raft.leads().then(|| raft.log().last_index()),
        }
    }

    /// Asserts that the input has reverted nothing, and that a new hard state will be written.
    pub fn check(self, raft: &Raft) {
        let (old, new) = (&self.hard, raft.hard_state());
        if old != new {
            assert!(new.term >= old.term, "the term decreases from {old:?} to {new:?}");
            let is_same_vote = old.voted_for.is_none() || old.voted_for == new.voted_for;
            assert!(
                is_same_vote || new.term > old.term,
                "the vote changes from {old:?} to {new:?}"
            );
            let is_same_cluster = old.cluster.is_none() || old.cluster == new.cluster;
            assert!(is_same_cluster, "the cluster changes from {old:?} to {new:?}");
            assert!(
                !raft.writes().is_completed(raft.writes().hard_gate()),
                "no write contains {new:?}"
            );
        }
        let (old_commit, commit) = (self.commit_index, raft.commit_index());
        assert!(commit >= old_commit, "the commit index decreases from {old_commit} to {commit}");
        if let Some(last) = self.led_up_to.filter(|_| raft.leads()) {
            assert!(new.term == old.term, "leads in term {} without an election", new.term);
            assert!(raft.log().last_index() >= last, "the leader has removed entry {last}");
        }
    }
}
