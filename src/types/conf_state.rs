//! The members of a cluster as node ids. This is all that the Raft algorithm knows about them.
//!
//! `Membership` adds names, addresses and versions. It is stored in entries and snapshots, and the
//! `ConfState` is derived from it. The name comes from etcd/raft.

use crate::types::ids::NodeId;

/// Maximum number of voters.
pub const MAX_VOTERS: usize = 9;

/// A configuration of the cluster (Raft §6). No node id occurs twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ConfState {
    pub voters: Vec<NodeId>,
    /// Number of further voters, whose node ids are unknown. They increase the size of a majority,
    /// but cannot vote.
    pub unknown_voters: usize,
    /// The members that receive the log, but do not vote (thesis §4.2.1).
    pub learners: Vec<NodeId>,
    /// The most recently removed or replaced members.
    pub removed: Vec<NodeId>,
}

impl ConfState {
    /// Returns the voters and the learners.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    pub fn is_voter(&self, node_id: NodeId) -> bool {
        self.voters.contains(&node_id)
    }

    pub fn is_member(&self, node_id: NodeId) -> bool {
        self.is_voter(node_id) || self.learners.contains(&node_id)
    }

    pub fn was_removed(&self, node_id: NodeId) -> bool {
        self.removed.contains(&node_id)
    }

    /// Returns the number of voters, including the unknown ones.
    pub fn voter_count(&self) -> usize {
        self.voters.len() + self.unknown_voters
    }

    /// Returns the number of voters that were added or removed since `before`. An unknown voter that
    /// gets its node id does not count.
    pub fn voters_changed_since(&self, before: &ConfState) -> usize {
        let added = self.voters.iter().filter(|voter| !before.is_voter(**voter)).count();
        let removed = before.voters.iter().filter(|voter| !self.is_voter(**voter)).count();
        removed + (added + self.unknown_voters).abs_diff(before.unknown_voters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(voters: &[u64], unknown_voters: usize) -> ConfState {
        let voters = voters.iter().copied().map(NodeId).collect();
        ConfState { voters, unknown_voters, ..ConfState::default() }
    }

    #[test]
    fn each_added_or_removed_voter_is_one_change() {
        let changes =
            |voters, unknown| conf(voters, unknown).voters_changed_since(&conf(&[1, 2], 1));
        assert_eq!(changes(&[1, 2, 3], 0), 0, "the unknown voter gets its node id");
        assert_eq!(changes(&[1, 2, 3], 1), 1, "a voter is added");
        assert_eq!(changes(&[1], 1), 1, "a voter is removed");
        assert_eq!(changes(&[1, 2], 0), 1, "the unknown voter is removed");
        assert_eq!(changes(&[1, 3], 1), 2, "a voter is replaced");
        assert_eq!(changes(&[1], 2), 2, "a voter is replaced by an unknown one");
    }
}
