//! Adapts the election timeouts to slow disks and networks, until a leader is known.
//!
//! The paper assumes that a round trip takes much less time than an election timeout (Raft §5.6).
//! Otherwise, the candidates would interrupt each other without end. Two rules prevent this:
//!
//! - After two failed elections, each further one doubles the longest timeout.
//! - If a reply to a pre-vote arrives after the next pre-vote has started, the timeouts become at
//!   least twice as long as that reply took.
//!
//! Neither rule makes a timeout more than 16 times as long as configured.

use std::collections::VecDeque;

use crate::types::ids::Time;

/// Number of failed elections after which each further one doubles the longest election timeout,
/// and the maximum number of doublings.
const FREE_ELECTION_ATTEMPTS: u64 = 2;
const MAX_FAILED_ELECTION_DOUBLINGS: u64 = 4;
/// Maximum number of times that late replies double the timeouts.
const MAX_LATE_REPLY_DOUBLINGS: u32 = 4;
/// Number of pre-votes whose late replies are recognized.
const MAX_RECORDED_PRE_VOTES: usize = 32;

/// The attempts of a node since it last knew a leader.
#[derive(Clone, Debug, Default)]
pub(super) struct ElectionBackoff {
    /// Number of elections that this node has started.
    election_attempts: u64,
    /// The last pre-votes: the round, and when it started.
    pre_votes: VecDeque<(u64, Time)>,
    /// The longest time of a reply that arrived after the next pre-vote had started, in
    /// microseconds.
    late_reply_us: u64,
}

impl ElectionBackoff {
    /// Returns the shortest and the longest timeout for this configured range, in microseconds.
    pub(super) fn timeout_us(&self, (shortest, longest): (u64, u64)) -> (u64, u64) {
        let failed = self
            .election_attempts
            .saturating_sub(FREE_ELECTION_ATTEMPTS)
            .min(MAX_FAILED_ELECTION_DOUBLINGS);
        let late = (0..MAX_LATE_REPLY_DOUBLINGS)
            .find(|late| shortest << late >= 2 * self.late_reply_us)
            .unwrap_or(MAX_LATE_REPLY_DOUBLINGS);
        (shortest << late, longest << failed.max(u64::from(late)))
    }

    /// Counts an election of this node. Returns whether this configured range becomes longer.
    pub(super) fn on_election(&mut self, configured_us: (u64, u64)) -> bool {
        let before = self.timeout_us(configured_us);
        self.election_attempts += 1;
        self.timeout_us(configured_us) != before
    }

    pub(super) fn on_pre_vote(&mut self, round: u64, now: Time) {
        if self.pre_votes.len() == MAX_RECORDED_PRE_VOTES {
            self.pre_votes.pop_front();
        }
        self.pre_votes.push_back((round, now));
    }

    /// Records a reply to a pre-vote. Returns whether it is late: another pre-vote has started
    /// since. Ignores a `round` that is not recorded any more.
    pub(super) fn on_reply(&mut self, round: u64, now: Time) -> bool {
        let position = self.pre_votes.iter().position(|(known, _)| *known == round);
        let Some(position) = position.filter(|position| position + 1 < self.pre_votes.len()) else {
            return false;
        };
        // Each pre-vote counts only once, and earlier ones do not count afterwards.
        let started_at = self.pre_votes.drain(..=position).next_back().map_or(now, |(_, at)| at);
        self.late_reply_us = self.late_reply_us.max(now.since(started_at));
        true
    }

    /// Returns how long the replies to the current pre-vote have taken, in microseconds, but at
    /// most `late_reply_us`. If no reply was late, the voters were unreachable at first, not slow.
    pub(super) fn reply_time_us(&self, now: Time) -> u64 {
        let started_at = self.pre_votes.back().map_or(now, |(_, at)| *at);
        now.since(started_at).min(self.late_reply_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT_US: (u64, u64) = (100, 200);

    #[test]
    fn failed_elections_spread_the_timeouts() {
        for (election_attempts, longest) in [(1, 200), (2, 200), (3, 400), (4, 800), (99, 3_200)] {
            let backoff = ElectionBackoff { election_attempts, ..ElectionBackoff::default() };
            assert_eq!(backoff.timeout_us(TIMEOUT_US), (100, longest));
        }
    }

    #[test]
    fn timeouts_become_at_least_twice_as_long_as_a_late_reply_took() {
        let mut backoff = ElectionBackoff::default();
        for round in 1..=3 {
            backoff.on_pre_vote(round, Time(100 * round));
        }
        assert!(!backoff.on_reply(3, Time(390)), "the current round");
        assert!(backoff.on_reply(2, Time(390)), "it took 190 us");
        assert_eq!(backoff.timeout_us(TIMEOUT_US), (400, 800));
        assert!(!backoff.on_reply(1, Time(390)), "a later round has already been counted");
    }

    #[test]
    fn only_the_last_pre_votes_are_recorded() {
        let mut backoff = ElectionBackoff::default();
        (0..=MAX_RECORDED_PRE_VOTES as u64).for_each(|round| backoff.on_pre_vote(round, Time(0)));
        assert!(!backoff.on_reply(0, Time(1)));
        assert!(backoff.on_reply(1, Time(1)));
    }
}
