//! Single steps and private values of the algorithm, for the tests of the protocol.

use std::collections::BTreeMap;

use crate::types::ids::{NodeId, Term, Time};

use super::leader::Leader;
use super::progress::Progress;
use super::{Raft, StepError};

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
        } = self;
        std::hash::Hash::hash(&(term_start, seq, heartbeat_at, rounds, progress), hasher);
    }

    pub fn test_progress_mut(&mut self) -> &mut BTreeMap<NodeId, Progress> {
        &mut self.progress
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
