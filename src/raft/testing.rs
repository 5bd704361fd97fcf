//! Planted bugs, and single steps and private values of the algorithm, for tests. Each bug gives a
//! healthy node the effect of a well-known mistake, so that tests can verify that the checks detect
//! it.

use std::collections::BTreeMap;

use crate::types::ids::{Index, NodeId, Term, Time};
use crate::types::log_entry::{LogEntry, Payload};

use super::entries::Entries;
use super::inflights::Inflights;
use super::leader::Leader;
use super::log::Log;
use super::progress::{IdleLink, Progress, ProgressState};
use super::role_state::RoleState;
use super::write_tracker::WriteTracker;
use super::{Raft, StepError};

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

impl Raft {
    pub fn test_become_follower(&mut self, term: Term, now: Time) {
        self.become_follower(term, None, now, "requested by the test");
    }

    pub fn test_become_candidate(&mut self, now: Time) {
        self.become_candidate(false, now);
    }

    pub fn test_observe_leader(
        &mut self,
        from: NodeId,
        term: Term,
        now: Time,
    ) -> Result<bool, StepError> {
        self.observe_leader(from, term, 1, now)
    }

    pub fn test_check_quorum(&mut self, now: Time) {
        self.check_quorum(now);
    }

    pub fn test_tick_leader(&mut self, now: Time) {
        self.tick_leader(now);
    }

    pub fn test_tick_election(&mut self, now: Time) {
        self.tick_election(now);
    }

    pub fn test_unapplied(&self) -> u64 {
        self.log.last_index().0 - self.last_applied().0
    }

    pub fn test_refuses_entries(&self) -> bool {
        self.refuses_entries()
    }
}

impl Leader {
    /// Hashes the fields by which the exploration distinguishes states.
    pub fn test_hash(&self, hasher: &mut impl std::hash::Hasher) {
        let Leader {
            me: _,
            term_start,
            seq,
            progress,
            heartbeat_at,
            rounds,
            reads: _,
            snapshot_rate: _,
            selected: _,
            entry_to_read: _,
            quorum_check: _,
            heartbeat_filter: _,
        } = self;
        std::hash::Hash::hash(&(term_start, seq, heartbeat_at, rounds, progress), hasher);
    }

    pub fn test_progress_mut(&mut self) -> &mut BTreeMap<NodeId, Progress> {
        &mut self.progress
    }

    pub fn test_restart_silence(&mut self, at: Time) {
        self.quorum_check.restart(at);
    }

    pub fn test_heartbeat_filter(&self) -> &impl std::fmt::Debug {
        &self.heartbeat_filter
    }

    pub fn test_set_heartbeat_at(&mut self, at: Time) {
        self.heartbeat_at = at;
    }

    /// Forgets all heartbeat rounds, and continues with this message number.
    pub fn test_restart_numbers(&mut self, seq: u64) {
        self.seq = seq;
        self.rounds.clear();
    }
}

impl Entries {
    /// Returns the entries for a change. Copies them first if they are shared.
    pub fn to_mut(&mut self) -> &mut Vec<LogEntry> {
        *self = std::mem::take(self).into_vec().into();
        let Entries::Owned(entries) = self else { unreachable!("they were just copied") };
        entries
    }
}

impl Inflights {
    /// For the state space exploration: replaces the numbers of the appends by those that `number`
    /// returns.
    pub fn number(&mut self, number: impl Fn(u64) -> u64) {
        self.appends.iter_mut().for_each(|sent| sent.seq = number(sent.seq));
    }
}

/// Ignores compacted entries, freed or not.
impl std::hash::Hash for Log {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (self.base_index(), self.base_term(), self.last_index()).hash(state);
        self.from(Index(0)).for_each(|(_, entry)| entry.hash(state));
    }
}

impl Progress {
    pub fn is_probing(&self) -> bool {
        matches!(self.state, ProgressState::Probe { .. })
    }

    /// For the state space exploration: resets all measured times, and replaces the numbers of
    /// the messages in flight by those that `number` returns.
    pub fn settle(&mut self, number: impl Fn(u64) -> u64) {
        (self.idle, self.room) = (Some(IdleLink { after_seq: 0, heartbeat_at: None }), 0);
        self.round_trip = None;
        self.acked_seq = 0;
        match &mut self.state {
            ProgressState::Probe { in_flight } => {
                in_flight.iter_mut().for_each(|sent| sent.seq = number(sent.seq));
            }
            ProgressState::Replicate(inflights) => inflights.number(number),
            ProgressState::Snapshot(_) | ProgressState::Paused => {}
        }
    }
}

impl WriteTracker {
    /// A planted bug: reports more entries as durable than were written.
    pub fn bug_reports_entries_as_durable(&mut self, index: Index) {
        self.durable = self.durable.max(index);
    }
}
