//! Changes of the membership in the log (Raft §6, thesis §4), leadership transfers, and the
//! reactions of the leader to followers that restart or lose entries.
//!
//! A membership is in force as soon as it is in the log. The algorithm uses the node ids and roles
//! in it, but not the addresses. `membership` decides about changes.

use crate::ids::{ClusterId, Index, NodeId, Term, Time};
use crate::membership::Membership;

use super::Raft;
use super::progress::Progress;
use super::quorum;
use super::types::{InternalEntry, LogEntry, Payload};

impl Raft {
    /// Joins a cluster. If the bootstrap record is known, the log starts with it.
    pub fn join_cluster(&mut self, cluster: ClusterId, record: Option<Membership>) {
        assert!(cluster.0 != 0, "the cluster id 0 means that a node is uninitialized");
        if self.hard_state.cluster.is_none() {
            self.hard_state.cluster = Some(cluster);
            self.writes.hard_changed();
        }
        assert!(self.hard_state.cluster == Some(cluster), "a node never joins another cluster");
        if let Some(record) = record {
            assert!(self.log.is_empty(), "the bootstrap record must be the first entry");
            assert!(record.cluster == cluster, "the bootstrap record of another cluster");
            assert!(record.names(self.me.node_id), "the bootstrap record lacks this node");
            let payload = Payload::Internal(InternalEntry::Members(Box::new(record)));
            self.append_to_log(LogEntry { term: Term(0), payload });
        }
    }

    /// Returns whether the next change of the membership is allowed: the previous one must be
    /// committed, and so must an entry of the leader's term (Ongaro's note of 2015). No leadership
    /// transfer may be in progress, and a leader without a vote makes no changes.
    pub fn may_change_members(&self) -> bool {
        self.has_committed_in_term()
            && self.is_voter()
            && self.leader_state().is_some_and(|leader| !leader.is_transferring_leadership())
    }

    /// Returns whether this node is the leader and has committed an entry of its term, and the
    /// latest membership.
    fn has_committed_in_term(&self) -> bool {
        self.leader_state().is_some_and(|leader| {
            self.commit_index >= leader.term_start.max(self.membership.current_index())
        })
    }

    /// Appends a new membership.
    pub fn append_members(&mut self, next: Membership, now: Time) -> Index {
        assert!(self.may_change_members(), "the previous change of the members is not committed");
        if let Some(current) = self.membership.current() {
            // Then any two majorities overlap (thesis §4.1).
            let changed = next.voters_changed(current);
            assert!(changed <= 1, "{changed} voters change in one entry");
            assert!(next.cluster == current.cluster, "a membership of another cluster");
            let (old, new) = (current.versions, next.versions);
            let is_kept = new.features >= old.features && new.program >= old.program;
            assert!(is_kept, "the versions decrease from {old:?} to {new:?}");
            // Otherwise a request could be carried out twice.
            let is_kept = next.history.last_index() >= current.history.last_index();
            assert!(is_kept, "the history loses its latest request");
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

    /// Records when a new member was last heard before it became a member.
    pub fn set_first_contact(&mut self, member: NodeId, at: Time) {
        if let Some(progress) = self.progress_mut(member) {
            progress.contact_at = progress.contact_at.max(at);
        }
    }

    /// Returns whether a majority of these voters has the log up to `index`, and has answered a
    /// heartbeat round that started after `since`. Voters that have lost acknowledged entries do
    /// not count. Voters that have returned with another node id do not count either, even if they
    /// were heard recently: the previous node id cannot be reached any more.
    pub fn reaches_majority(&self, members: &Membership, index: Index, since: Time) -> bool {
        let Some(leader) = self.role.as_leader() else { return false };
        let has_answered = |progress: &Progress| {
            progress.lost().is_none()
                && progress.acked_seq > 0
                && progress.contact_at >= since
                && progress.match_index() >= index
        };
        quorum::is_majority(members, |voter| {
            let is_reachable = self.links.append_bytes.contains_key(&voter);
            voter == self.me.node_id
                || is_reachable && leader.progress.get(&voter).is_some_and(has_answered)
        })
    }

    /// Stops accepting proposals, because `target` will be the next leader. `None` ends the
    /// transfer.
    pub fn set_transfer_target(&mut self, target: Option<NodeId>) {
        if let Some(leader) = self.role.as_leader_mut() {
            let is_follower = target.is_none_or(|target| leader.progress.contains_key(&target));
            assert!(is_follower, "transfers the leadership to {target:?}, which is no follower");
            leader.transfer_target = target;
        }
    }

    /// Returns whether this leader has to step down: it is not a voter, and its removal is
    /// committed (thesis §4.2.2), or it won the election as a learner.
    pub fn must_hand_over(&self) -> bool {
        self.has_committed_in_term() && !self.is_voter()
    }

    /// Steps down. Asks the best successor to start an election, so that the others need not wait
    /// for the election timeout.
    pub fn hand_over(&mut self, now: Time) {
        assert!(!self.is_voter(), "a leader with a vote hands over");
        let Some(members) = self.membership.current() else { return };
        let Some(leader) = self.role.as_leader() else { return };
        if let Some(successor) = leader.successor(members, now) {
            self.ask_to_lead(successor);
        }
        self.step_down("is not a voter", now);
    }

    /// Handles a restart of a follower. Messages in flight will not be answered.
    pub fn on_follower_restart(&mut self, member: NodeId) {
        let (base_index, last_index) = (self.log.base_index(), self.log.last_index());
        if let Some(progress) = self.progress_mut(member) {
            progress.on_restart(base_index, last_index);
        }
    }

    /// Returns the followers that have lost acknowledged entries, up to which index, and when this
    /// was detected.
    pub fn followers_with_lost_entries(&self) -> Vec<(NodeId, Index, Time)> {
        let followers = self.leader_state().into_iter().flat_map(|leader| &leader.progress);
        let lost = followers.filter_map(|(member, progress)| Some((*member, progress.lost()?)));
        lost.map(|(member, (index, since))| (member, index, since)).collect()
    }

    /// Sends a follower the entries again that it had acknowledged and then lost.
    pub fn resend_lost_entries(&mut self, member: NodeId) {
        let last_index = self.log.last_index();
        if let Some(progress) = self.progress_mut(member) {
            progress.forget_acknowledged(last_index);
        }
    }
}
