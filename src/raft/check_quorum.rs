//! Lets a leader step down if it has lost contact with the majority (thesis §6.2), and decides
//! which members are in contact.
//!
//! In the thesis, the limit is one election timeout. Then no leader could keep its role if round
//! trips are longer. Two rules extend the limit:
//!
//! - The time that the votes took to arrive is added to it.
//! - Round trips may also become longer after the election. So the leader keeps its role while new
//!   replies of a majority arrive within each longest election timeout.
//!
//! The second rule also applies to each member alone. So a member stays in contact even if it is
//! much farther away than the majority.
//!
//! Safety does not depend on this module: each commit and each linearizable read needs a majority.

use std::collections::BTreeMap;

use crate::types::conf_state::ConfState;
use crate::types::ids::{NodeId, Time};

use super::progress::Progress;
use super::{RaftConfig, quorum};

/// Maximum time that a slow election adds to `max_silence_us`, as a multiple of the longest
/// election timeout.
const MAX_EXTRA_TIMEOUTS: u64 = 16;
/// Number of heartbeats that reduce a needlessly long `max_silence_us` to about a third.
const SILENCE_DECAY: u64 = 64;
/// Only replies that take less than this keep a leader in its role beyond `max_silence_us`, in
/// microseconds. Another node may have a better link, and the health checks fail after two seconds.
const MAX_LATE_REPLY_US: u64 = 1_500_000;

/// Finds out when new replies of a member last arrived. If a queue grows in the network, they
/// keep arriving, although they answer older and older messages.
#[derive(Clone, Copy, Debug, Default)]
struct ReplyArrivals {
    /// The time of the previous check, and the last message that was answered by then.
    checked_at: Time,
    acked_seq: u64,
    /// The last new replies arrived after this time.
    arrived_after: Time,
}

impl ReplyArrivals {
    /// Records that the message `acked_seq` has been answered. A new reply counts from the previous
    /// check, because the node may have been suspended since then.
    fn check(&mut self, acked_seq: u64, now: Time) {
        if acked_seq > self.acked_seq {
            (self.acked_seq, self.arrived_after) = (acked_seq, self.checked_at);
        }
        self.checked_at = now;
    }
}

/// Tracks how long a leader waits for the replies of its followers.
#[derive(Clone, Debug, Default)]
pub struct QuorumCheck {
    /// The silence of the majority counts from this time at the earliest: the election, or the last
    /// addition of a member.
    silence_counts_from: Time,
    /// The leader steps down after this time without contact with a majority, in microseconds. It
    /// is the longest election timeout plus the time that the votes took to arrive. It decreases if
    /// a majority answers faster now: one of the nodes may have been suspended during the election.
    max_silence_us: u64,
    /// The longest election timeout, in microseconds.
    timeout_us: u64,
    /// When the replies of each follower last arrived.
    member_replies: BTreeMap<NodeId, ReplyArrivals>,
    /// The longest `reply_delay_us` of the voters that are in contact.
    max_voter_delay_us: u64,
}

impl QuorumCheck {
    /// Creates the limits of a leader that was elected now. It requested the votes at
    /// `requested_at`.
    pub(super) fn new(config: &RaftConfig, requested_at: Time, now: Time) -> QuorumCheck {
        let timeout_us = config.election_timeout_us.1;
        let election_us = now.since(requested_at).min(timeout_us * MAX_EXTRA_TIMEOUTS);
        QuorumCheck {
            silence_counts_from: now,
            max_silence_us: timeout_us + election_us,
            timeout_us,
            member_replies: BTreeMap::new(),
            max_voter_delay_us: 0,
        }
    }

    /// Counts the silence from `now`, so that a new member has time to reply.
    pub(super) fn restart(&mut self, now: Time) {
        self.silence_counts_from = now;
    }

    /// Returns for how long the majority may be silent, in microseconds.
    pub(super) fn max_silence_us(&self) -> u64 {
        self.max_silence_us
    }

    /// Returns the time within which each voter that is in contact answers, in microseconds.
    pub fn contact_timeout_us(&self) -> u64 {
        self.timeout_with_delay_us(self.max_voter_delay_us)
    }

    fn timeout_with_delay_us(&self, delay_us: u64) -> u64 {
        self.max_silence_us.max((self.timeout_us + delay_us).min(MAX_LATE_REPLY_US))
    }

    /// Returns how long the last replies of a follower took at least, in microseconds.
    pub fn reply_delay_us(&self, member: NodeId, follower: &Progress) -> u64 {
        let Some(replies) = self.member_replies.get(&member) else { return 0 };
        replies.arrived_after.since(follower.contact_at)
    }

    /// Returns the time within which this follower answers if it is in contact, in microseconds.
    pub fn member_timeout_us(&self, member: NodeId, follower: &Progress) -> u64 {
        self.timeout_with_delay_us(self.reply_delay_us(member, follower))
    }

    /// Returns whether a follower has recently answered the leader.
    pub(super) fn is_in_contact(&self, member: NodeId, follower: &Progress, now: Time) -> bool {
        now.since(follower.contact_at) <= self.member_timeout_us(member, follower)
    }

    /// Records which followers have replied since the previous call.
    fn measure_members(
        &mut self,
        followers: &BTreeMap<NodeId, Progress>,
        conf: &ConfState,
        now: Time,
    ) {
        self.member_replies.retain(|member, _| followers.contains_key(member));
        self.max_voter_delay_us = 0;
        for (&member, follower) in followers {
            // No reply can have arrived before the election, or before the member was added.
            let new = ReplyArrivals { checked_at: self.silence_counts_from, ..Default::default() };
            self.member_replies.entry(member).or_insert(new).check(follower.acked_seq, now);
            let delay_us = self.reply_delay_us(member, follower);
            if delay_us > self.max_voter_delay_us
                && conf.is_voter(member)
                && self.is_in_contact(member, follower, now)
            {
                self.max_voter_delay_us = delay_us;
            }
        }
    }

    /// Measures the replies, and returns when a majority last replied. Only voters that are in
    /// contact count.
    pub(super) fn majority_replied_at(
        &mut self,
        me: NodeId,
        followers: &BTreeMap<NodeId, Progress>,
        conf: &ConfState,
        now: Time,
    ) -> Time {
        self.measure_members(followers, conf, now);
        quorum::reached_by_majority(conf, |voter| {
            match self.member_replies.get(&voter).zip(followers.get(&voter)) {
                _ if voter == me => now,
                Some((replies, it)) if self.is_in_contact(voter, it, now) => replies.arrived_after,
                _ => Time(0),
            }
        })
    }

    /// Updates the limits, and returns whether the leader may keep its role until the next
    /// heartbeat. A majority has replied since `replied_at`, and answered the round at `quorum_at`.
    pub(super) fn check(
        &mut self,
        heartbeat_us: u64,
        replied_at: Time,
        quorum_at: Time,
        now: Time,
    ) -> bool {
        let silent_since = quorum_at.max(self.silence_counts_from);
        let gets_replies = now.since(replied_at) + heartbeat_us <= self.timeout_us
            && now.since(silent_since) < MAX_LATE_REPLY_US;
        if now.since(silent_since) + heartbeat_us > self.max_silence_us && !gets_replies {
            return false;
        }
        if quorum_at > self.silence_counts_from {
            // The limit decreases slowly, because some answers may take longer.
            let needed_us = self.timeout_us + 2 * now.since(quorum_at);
            let excess_us = self.max_silence_us.saturating_sub(needed_us);
            self.max_silence_us -= excess_us.div_ceil(SILENCE_DECAY);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, old replies in the socket would keep a leader in its role after a suspension.
    #[test]
    fn new_replies_count_from_the_previous_check() {
        let mut replies = ReplyArrivals::default();
        let checks = [(0, 30), (1, 60), (1, 90), (2, 1_000)];
        let arrived_after = checks.map(|(seq, now)| {
            replies.check(seq, Time(now));
            replies.arrived_after.0
        });
        assert_eq!(arrived_after, [0, 30, 30, 90]);
    }
}
