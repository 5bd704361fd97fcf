//! Single steps and private values of the algorithm, for the tests of the protocol.

use crate::ids::{NodeId, Term, Time};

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

    pub fn test_check_quorum(&mut self, now: Time) {
        self.check_quorum(now);
    }

    pub fn test_unapplied(&self) -> u64 {
        self.unapplied()
    }

    pub fn test_refuses_entries(&self) -> bool {
        self.refuses_entries()
    }

    pub fn test_is_voter(&self) -> bool {
        self.is_voter()
    }
}
