//! The memberships in the log.

use std::collections::VecDeque;

use crate::ids::{Index, NodeId};
use crate::internal_entry::InternalEntry;
use crate::membership::Membership;
use crate::snapshot::Snapshot;

use super::log::Log;
use super::types::Payload;

/// The memberships in the log. The latest one is in force (Raft §6).
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub struct MembershipHistory {
    history: VecDeque<(Index, Membership)>,
}

impl MembershipHistory {
    /// Returns the membership in the snapshot, and all later ones in the log.
    pub fn of(snapshot: Option<&Snapshot>, log: &Log) -> MembershipHistory {
        let mut memberships = MembershipHistory::default();
        let mut covered = Index(0);
        if let Some(snapshot) = snapshot {
            memberships.push(snapshot.members_index, &snapshot.members);
            covered = snapshot.id.index;
        }
        for (index, entry) in log.from(covered.next()) {
            if let Payload::Internal(InternalEntry::Members(members)) = &entry.payload {
                memberships.push(index, members);
            }
        }
        memberships
    }

    /// Returns the membership that is in force at `index`, and the index of its entry.
    pub fn at(&self, index: Index) -> Option<&(Index, Membership)> {
        self.history.iter().rev().find(|(since, _)| *since <= index)
    }

    /// Returns the index of the committed membership if it lists this node id as a former member.
    /// Returns `None` if the latest membership contains the node id again.
    pub fn removal_index(&self, node_id: NodeId, commit_index: Index) -> Option<Index> {
        let (index, committed) = self.at(commit_index)?;
        let current = self.current()?;
        let is_removed = committed.was_removed(node_id) && !current.is_member(node_id);
        is_removed.then_some(*index)
    }

    /// Returns the membership before the latest one, unless a snapshot covers the latest one.
    pub fn before_current(&self) -> Option<&Membership> {
        self.history.iter().rev().nth(1).map(|(_, members)| members)
    }

    /// Returns the latest membership. It is in force as soon as it is in the log, committed or not.
    pub fn current(&self) -> Option<&Membership> {
        self.history.back().map(|(_, members)| members)
    }

    /// Returns the index of the oldest membership that is still needed.
    pub fn first_index(&self) -> Index {
        self.history.front().map_or(Index(0), |(index, _)| *index)
    }

    /// Returns the index of the latest membership.
    pub fn current_index(&self) -> Index {
        self.history.back().map_or(Index(0), |(index, _)| *index)
    }

    /// Adds a membership that was appended to the log.
    pub fn push(&mut self, index: Index, members: &Membership) {
        assert!(
            index > self.current_index(),
            "a membership at {index} after one at {}",
            self.current_index()
        );
        self.history.push_back((index, members.clone()));
    }

    /// Removes the memberships from `from` on, after a truncation. Returns whether there were any.
    pub fn truncate_from(&mut self, from: Index) -> bool {
        let before = self.history.len();
        self.history.retain(|(index, _)| *index < from);
        self.history.len() != before
    }

    /// Removes the memberships that were no longer in force at `index`, where a snapshot ends.
    pub fn covered(&mut self, index: Index) {
        while self.history.get(1).is_some_and(|(since, _)| *since <= index) {
            self.history.pop_front();
        }
    }
}
