//! Planted bugs. Each method gives a healthy node the effect of a well-known mistake, so that tests
//! can verify that the checks detect it.

use crate::types::ids::{Index, NodeId, Term, Time};

use super::Raft;
use super::progress::Progress;
use super::role_state::RoleState;
use crate::types::log_entry::{LogEntry, Payload};

impl Raft {
    /// Counts votes that were never granted.
    pub fn bug_counts_missing_votes(&mut self) {
        let mut members = self.voters();
        members.retain(|member| *member != self.me.node_id);
        match &mut self.role {
            RoleState::PreCandidate(candidate) => candidate.granted.extend(members),
            RoleState::Candidate(candidate) => candidate.granted.extend(members),
            _ => {}
        }
    }

    /// Forgets the latest term.
    pub fn bug_decreases_term(&mut self) {
        if self.hard_state.term > Term(1) && !self.leads() {
            self.hard_state.term = Term(self.hard_state.term.0 - 1);
        }
    }

    /// Appends a configuration, even if this is not allowed now.
    pub fn bug_appends_any_conf(&mut self, payload: Payload) {
        self.append_any_conf(payload);
    }

    /// Removes an uncommitted entry from the leader's log.
    pub fn bug_removes_leader_entry(&mut self) {
        let last = self.log.last_index();
        if self.leads() && last > self.commit_index {
            self.log.truncate_from(last);
        }
    }

    /// Replaces the last entry that the leader sent.
    pub fn bug_replaces_leader_entry(&mut self) {
        let last = self.log.last_index();
        let is_client = |entry: &LogEntry| matches!(entry.payload, Payload::Client(_));
        if !self.leads() && self.log.entry(last).is_some_and(is_client) {
            let term = self.log.last_term();
            let other = LogEntry { term, payload: Payload::Client("something else".into()) };
            self.log.truncate_from(last);
            self.log.append(other);
        }
    }

    /// Commits the entries of a follower up to the leader's commit index, even if they are not
    /// verified.
    pub fn bug_commits_unverified_entries(&mut self, leader_commit: Index) {
        if !self.leads() {
            let index = self.log.last_index().min(leader_commit);
            self.commit_index = self.commit_index.max(index);
        }
    }

    /// Commits entries of earlier terms by counting their copies (Raft Figure 8).
    pub fn bug_counts_copies_of_earlier_terms(&mut self) {
        let voters = self.voters();
        let RoleState::Leader(leader) = &self.role else { return };
        let mut copies: Vec<Index> = voters
            .iter()
            .map(|voter| match leader.progress.get(voter) {
                Some(progress) => progress.match_index(),
                None => self.writes.durable(),
            })
            .collect();
        copies.sort_unstable();
        let on_majority = copies[(copies.len() - 1) / 2];
        self.commit_index = self.commit_index.max(on_majority);
    }

    /// Confirms reads without a majority.
    pub fn bug_confirms_reads_alone(&mut self) {
        if let RoleState::Leader(leader) = &mut self.role {
            leader.progress.values_mut().for_each(|progress| progress.acked_seq = u64::MAX);
        }
    }

    /// Replicates the log to a node that is not a member.
    pub fn bug_replicates_to_non_member(&mut self, now: Time) {
        let last = self.log.last_index();
        if let RoleState::Leader(leader) = &mut self.role {
            leader.progress.insert(NodeId(7), Progress::new(last, now));
        }
    }

    /// Applies committed entries before they are durable on this node.
    pub fn bug_applies_before_it_is_durable(&mut self) {
        if !self.leads() {
            self.writes.bug_reports_entries_as_durable(self.commit_index);
        }
    }

    /// Treats an installed snapshot as durable too early.
    pub fn bug_counts_a_snapshot_before_it_is_durable(&mut self) {
        if !self.leads() {
            self.writes.bug_reports_entries_as_durable(self.log.base_index());
        }
    }

    /// Keeps the entries after the snapshot's index although the snapshot replaces them.
    pub fn bug_keeps_entries_after_snapshot(&mut self, tail: Vec<LogEntry>) {
        for entry in tail {
            let index = self.log.append(entry);
            self.writes.appended(index);
        }
    }

    fn voters(&self) -> Vec<NodeId> {
        self.conf().map(|conf| conf.voters.clone()).unwrap_or_default()
    }
}
