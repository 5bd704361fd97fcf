//! Decides when a node starts an election, if it does not hear from a leader (Raft §5.2).
//!
//! Each timeout is random, so that one node usually starts before the others. The timeouts adapt to
//! slow disks and networks until a leader is known:
//!
//! - After two failed elections, each further one doubles the longest timeout.
//! - If a reply to a pre-vote arrives after the next pre-vote has started, the timeouts become at
//!   least twice as long as the time since the first one started.
//!
//! Neither rule makes a timeout more than 16 times as long as configured.

use std::collections::VecDeque;

use crate::ids::{NodeId, Time};
use crate::rng::Rng;

/// Number of failed elections after which each further one doubles the longest election timeout,
/// and the maximum number of doublings.
const FREE_ELECTION_ATTEMPTS: u64 = 2;
const MAX_FAILED_ELECTION_DOUBLINGS: u64 = 4;
/// Maximum number of times that late replies double the timeouts.
pub const MAX_LATE_REPLY_DOUBLINGS: u32 = 4;
/// Number of pre-votes whose late replies are recognized.
const MAX_RECORDED_PRE_VOTES: usize = 32;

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
    /// Number of elections that this node has started.
    election_attempts: u64,
    /// The last pre-votes: the round, and when it started.
    pre_votes: VecDeque<(u64, Time)>,
    /// The longest time of a reply that arrived after the next pre-vote had started, in
    /// microseconds.
    pub late_reply_us: u64,
    /// Whether this node has refused a pre-vote because its own log is newer.
    pub refused_older_log: bool,
    /// Whether this node has postponed its first election, to let another voter lead.
    has_postponed: bool,
}

impl ElectionTimer {
    /// Creates a timer that has expired at `now`.
    pub fn new(now: Time) -> ElectionTimer {
        ElectionTimer { deadline: now, ..ElectionTimer::default() }
    }

    /// Sets a new random deadline. `timeout_us` is the configured range.
    pub fn reset(&mut self, timeout_us: (u64, u64), rng: &mut Rng, now: Time) {
        let (shortest, longest) = timeout_us;
        let failed = self
            .election_attempts
            .saturating_sub(FREE_ELECTION_ATTEMPTS)
            .min(MAX_FAILED_ELECTION_DOUBLINGS);
        let late = (0..MAX_LATE_REPLY_DOUBLINGS)
            .find(|late| shortest << late >= 2 * self.late_reply_us)
            .unwrap_or(MAX_LATE_REPLY_DOUBLINGS);
        let longest = longest << failed.max(u64::from(late));
        self.deadline = now.plus(rng.between(shortest << late, longest));
    }

    /// Records that this node postpones its first election. Returns false if it has already done so
    /// since it last knew a leader.
    pub fn try_postpone(&mut self) -> bool {
        !std::mem::replace(&mut self.has_postponed, true)
    }

    pub fn on_pre_vote(&mut self, round: u64, now: Time) {
        if self.pre_votes.len() == MAX_RECORDED_PRE_VOTES {
            self.pre_votes.pop_front();
        }
        self.pre_votes.push_back((round, now));
        self.pre_vote_attempts += 1;
    }

    /// Records that a voter has answered the latest request.
    pub fn on_answered(&mut self, voter: NodeId) {
        self.unanswered.retain(|other| *other != voter);
    }

    pub fn on_election(&mut self) {
        self.election_attempts += 1;
    }

    /// Records a reply that arrived after the next pre-vote had started. Returns false if the
    /// pre-vote `round` is not recorded any more.
    pub fn on_late_reply(&mut self, round: u64, now: Time) -> bool {
        let Some(position) = self.pre_votes.iter().position(|(known, _)| *known == round) else {
            return false;
        };
        // Each pre-vote counts only once, and earlier ones do not count afterwards.
        let started_at = self.pre_votes.drain(..=position).next_back().map_or(now, |(_, at)| at);
        self.late_reply_us = self.late_reply_us.max(now.since(started_at));
        true
    }

    /// Returns to the configured timeouts, because a leader is known.
    pub fn on_leader_known(&mut self) {
        self.pre_vote_attempts = 0;
        self.election_attempts = 0;
        self.late_reply_us = 0;
        self.refused_older_log = false;
        self.has_postponed = false;
        self.pre_votes.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT_US: (u64, u64) = (100, 200);

    /// Returns the shortest and the longest of many timeouts.
    fn range(timer: &mut ElectionTimer) -> (u64, u64) {
        let mut rng = Rng::new(1);
        let mut timeouts: Vec<u64> = Vec::new();
        for _ in 0..10_000 {
            timer.reset(TIMEOUT_US, &mut rng, Time(0));
            timeouts.push(timer.deadline.0);
        }
        (*timeouts.iter().min().unwrap(), *timeouts.iter().max().unwrap())
    }

    #[test]
    fn failed_elections_spread_the_timeouts_until_a_leader_is_known() {
        let mut timer = ElectionTimer::new(Time(0));
        for expected in [(100, 200), (100, 200), (100, 400), (100, 800)] {
            timer.on_election();
            assert_eq!(range(&mut timer), expected);
        }
        timer.on_leader_known();
        assert_eq!(range(&mut timer), (100, 200));
    }

    #[test]
    fn timeouts_become_at_least_twice_as_long_as_a_late_reply_took() {
        let mut timer = ElectionTimer::new(Time(0));
        for round in 1..=3 {
            timer.on_pre_vote(round, Time(100 * round));
        }
        assert!(timer.on_late_reply(2, Time(390)), "it took 190 us");
        assert_eq!(range(&mut timer), (400, 800));
        assert!(!timer.on_late_reply(1, Time(390)), "a later round has already been counted");
        timer.on_leader_known();
        assert_eq!(range(&mut timer), (100, 200));
    }

    #[test]
    fn only_the_last_pre_votes_are_recorded() {
        let mut timer = ElectionTimer::new(Time(0));
        (0..=MAX_RECORDED_PRE_VOTES as u64).for_each(|round| timer.on_pre_vote(round, Time(0)));
        assert!(!timer.on_late_reply(0, Time(1)));
        assert!(timer.on_late_reply(1, Time(1)));
        timer.on_leader_known();
        assert!(!timer.on_late_reply(2, Time(1)));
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
