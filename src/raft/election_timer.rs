//! Decides when a node starts an election, if it does not hear from a leader (Raft §5.2).
//!
//! Each timeout is random, so that one node usually starts before the others.

use crate::types::ids::{NodeId, Term, Time};
use crate::types::rng::Rng;

use super::election_backoff::ElectionBackoff;

/// The election timeout of one node, and its attempts since it last knew a leader.
#[derive(Clone, Debug, Default)]
pub struct ElectionTimer {
    /// When to start an election.
    pub deadline: Time,
    /// The voters that have not answered the latest requests for pre-votes or votes.
    pub unanswered: Vec<NodeId>,
    /// When these requests are repeated.
    pub repeats_requests_at: Time,
    /// Number of pre-votes that this node has started.
    pub pre_vote_attempts: u64,
    /// Whether this node has refused a pre-vote because its own log is newer.
    pub refused_older_log: bool,
    /// Whether this node has postponed its first election, to let another voter lead.
    has_postponed: bool,
    pub(super) backoff: ElectionBackoff,
    pub(super) haste: Option<Haste>,
}

/// The first pre-votes after a sign that the leader has ended. The other voters may refuse them, because
/// they have not seen this sign yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Haste {
    /// The term of this leader.
    pub term: Term,
    pub repetitions: u32,
    pub interval_us: u64,
}

impl ElectionTimer {
    /// Creates a timer that has expired at `now`.
    pub fn new(now: Time) -> ElectionTimer {
        ElectionTimer { deadline: now, ..ElectionTimer::default() }
    }

    /// Sets a new random deadline. `timeout_us` is the configured range, which `backoff` extends.
    pub fn reset(&mut self, timeout_us: (u64, u64), rng: &mut Rng, now: Time) {
        let (shortest, longest) = self.backoff.timeout_us(timeout_us);
        self.deadline = now.plus(rng.between(shortest, longest));
    }

    /// Records that this node postpones its first election. Returns false if it has already done so
    /// since it last knew a leader.
    pub fn try_postpone(&mut self) -> bool {
        !std::mem::replace(&mut self.has_postponed, true)
    }

    /// Shortens the timeout of a pre-vote that has started now in this term, if this node is in haste.
    pub fn hasten(&mut self, term: Term, now: Time) {
        self.haste.take_if(|haste| haste.term != term || haste.repetitions == 0);
        if let Some(haste) = &mut self.haste {
            haste.repetitions -= 1;
            self.deadline = self.deadline.min(now.plus(haste.interval_us));
        }
    }

    /// Records that a voter has answered the latest request.
    pub fn on_answered(&mut self, voter: NodeId) {
        self.unanswered.retain(|other| *other != voter);
    }

    /// Forgets the attempts, because a leader is known.
    pub fn on_leader_known(&mut self) {
        self.pre_vote_attempts = 0;
        self.refused_older_log = false;
        self.has_postponed = false;
        self.haste = None;
        self.backoff = ElectionBackoff::default();
    }
}

/// The last contact of a node while it was not the leader itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderContact {
    /// The leader, until this node becomes the leader itself.
    pub leader: Option<NodeId>,
    /// When the node last heard from it. `None` if the node was suspended since.
    pub heard_at: Option<Time>,
    /// The term and number of its newest message.
    pub newest: (Term, u64),
}

impl LeaderContact {
    /// Returns whether the message `seq` from the leader of `term` is newer than all previous ones
    /// from the same leader.
    pub fn is_new(&self, leader: NodeId, term: Term, seq: u64) -> bool {
        self.leader != Some(leader) || (term, seq) > self.newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeouts_cover_the_whole_range() {
        let (mut timer, mut rng) = (ElectionTimer::new(Time(0)), Rng::new(1));
        let next_timeout = |_| {
            timer.reset((100, 200), &mut rng, Time(0));
            timer.deadline.0
        };
        let timeouts: Vec<u64> = (0..10_000).map(next_timeout).collect();
        assert_eq!((timeouts.iter().min(), timeouts.iter().max()), (Some(&100), Some(&200)));
    }

    #[test]
    fn a_node_postpones_one_election_after_each_leader() {
        let mut timer = ElectionTimer::new(Time(0));
        for _ in 0..2 {
            assert_eq!([timer.try_postpone(), timer.try_postpone()], [true, false]);
            timer.on_leader_known();
        }
    }
}
