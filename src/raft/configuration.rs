//! Changes of the membership in the log (Raft §6, thesis §4).
//!
//! A membership is in force as soon as it is in the log. The algorithm uses the node ids and roles
//! in it, but not the addresses. `membership` decides about changes.

use crate::ids::{ClusterId, Index, Term, Time};
use crate::membership::Membership;

use super::Raft;
use super::types::{InternalEntry, LogEntry, Payload};

impl Raft {
    /// Joins a cluster. If the bootstrap record is known, the log starts with it.
    pub fn join_cluster(&mut self, cluster: ClusterId, record: Option<Membership>) {
        if self.hard_state.cluster.is_none() {
            self.hard_state.cluster = Some(cluster);
            self.writes.hard_changed();
        }
        assert!(self.hard_state.cluster == Some(cluster), "a node never joins another cluster");
        if let Some(record) = record {
            assert!(self.log.is_empty(), "the bootstrap record must be the first entry");
            let payload = Payload::Internal(InternalEntry::Members(Box::new(record)));
            self.append_to_log(LogEntry { term: Term(0), payload });
        }
    }

    /// Returns whether the next change of the membership is allowed: the previous one must be
    /// committed, and so must an entry of the leader's term (Ongaro's note of 2015). No leadership
    /// transfer may be in progress, and a leader without a vote makes no changes.
    pub fn may_change_members(&self) -> bool {
        self.role.as_leader().is_some_and(|leader| {
            leader.has_committed_in_term(&self.membership, self.commit_index)
                && self.is_voter()
                && !leader.is_transferring_leadership()
        })
    }

    /// Appends a new membership.
    pub fn append_members(&mut self, next: Membership, now: Time) -> Index {
        assert!(self.may_change_members(), "the previous change of the members is not committed");
        if let Some(current) = self.membership.current() {
            // Then any two majorities overlap (thesis §4.1).
            let changed = next.voters_changed(current);
            assert!(changed <= 1, "{changed} voters change in one entry");
        }
        let index = self.append_any_members(next, now);
        // If the new membership has fewer voters, more entries may be committed.
        self.advance_commit();
        index
    }

    /// Appends a new membership without checking whether the change is allowed.
    pub(super) fn append_any_members(&mut self, next: Membership, now: Time) -> Index {
        assert!(next.is_valid(), "an invalid membership: {next:?}");
        let index = self.append_own(Payload::Internal(InternalEntry::Members(Box::new(next))));
        if let (Some(leader), Some(members)) =
            (self.role.as_leader_mut(), self.membership.current())
        {
            // The protocol then sets the last contact with the new members (`set_first_contact`).
            leader.set_members(members, self.log.last_index(), Time(0), now);
        }
        index
    }
}
