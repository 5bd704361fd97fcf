//! Lets a leader step down if it has lost contact with the majority (thesis §6.2), and decides which
//! members are in contact.
//!
//! In the thesis, the limit is one election timeout. Then no leader could keep its role if round
//! trips are longer. Two rules extend the limit:
//!
//! - The time that the votes took to arrive is added to it.
//! - Round trips may also become longer after the election. So the leader keeps its role while new
//!   replies of a majority arrive within each longest election timeout.
//!
//! Safety does not depend on this module: each commit and each linearizable read needs a majority.

use crate::ids::{NodeId, Time};
use crate::raft::progress::Progress;
use crate::raft::{RaftConfig, quorum};

use super::Protocol;

/// Maximum time that a slow election adds to `max_silence_us`, as a multiple of the longest
/// election timeout.
const MAX_EXTRA_TIMEOUTS: u64 = 16;
/// Number of heartbeats that reduce a needlessly long `max_silence_us` to about a third.
const SILENCE_DECAY: u64 = 64;
/// Only replies that take less than this keep a leader in its role beyond `max_silence_us`, in
/// microseconds. Another node may have a better link, and the health checks fail after two seconds.
const MAX_LATE_REPLY_US: u64 = 1_500_000;

/// Finds out when new replies of a majority last arrived. If a queue grows in the network, they
/// keep arriving, although they answer older and older messages.
#[derive(Clone, Copy, Debug, Default)]
struct QuorumReplies {
    /// The time of the previous check, and the last message that a majority had answered by then.
    checked_at: Time,
    acked_seq: u64,
    /// The last new replies arrived after this time.
    arrived_after: Time,
}

impl QuorumReplies {
    /// Records that a majority has answered the message `acked_seq`. Returns the earliest time at
    /// which this can have happened: the node may have been suspended since the previous check.
    fn check(&mut self, acked_seq: u64, now: Time) -> Time {
        if acked_seq > self.acked_seq {
            (self.acked_seq, self.arrived_after) = (acked_seq, self.checked_at);
        }
        self.checked_at = now;
        self.arrived_after
    }
}

/// Tracks how long a leader waits for the replies of its followers.
#[derive(Clone, Debug)]
pub(super) struct QuorumCheck {
    /// The silence of the majority counts from this time at the earliest: the election, or the last
    /// addition of a member.
    silence_counts_from: Time,
    /// The leader steps down after this time without contact with a majority, in microseconds. It
    /// is the longest election timeout plus the time that the votes took to arrive. It decreases if
    /// a majority answers faster now: one of the nodes may have been suspended during the election.
    max_silence_us: u64,
    /// When the replies of a majority last arrived. The leader stays while they keep arriving.
    replies: QuorumReplies,
    /// A member is in contact if it has answered a heartbeat that is at most this old, in
    /// microseconds. It is the longest election timeout plus the delay of the last replies.
    max_heartbeat_age_us: u64,
}

impl QuorumCheck {
    /// Creates the limits of a leader that was elected now. It requested the votes at `requested_at`.
    pub(super) fn new(config: &RaftConfig, requested_at: Time, now: Time) -> QuorumCheck {
        let timeout_us = config.election_timeout_us.1;
        let election_us = now.since(requested_at).min(timeout_us * MAX_EXTRA_TIMEOUTS);
        QuorumCheck {
            silence_counts_from: now,
            max_silence_us: timeout_us + election_us,
            // No reply can have arrived before the election.
            replies: QuorumReplies { checked_at: now, ..QuorumReplies::default() },
            max_heartbeat_age_us: timeout_us,
        }
    }

    /// Returns the time of the election, or of the last addition of a member.
    pub(super) fn silence_counts_from(&self) -> Time {
        self.silence_counts_from
    }

    /// Counts the silence from `now`, so that a new member has time to reply.
    pub(super) fn restart(&mut self, now: Time) {
        self.silence_counts_from = now;
    }

    /// Returns for how long the majority may be silent, in microseconds.
    pub(super) fn max_silence_us(&self) -> u64 {
        self.max_silence_us
    }

    /// Returns for how long a member may be silent and still be in contact, in microseconds.
    pub(super) fn contact_timeout_us(&self) -> u64 {
        self.max_silence_us.max(self.max_heartbeat_age_us)
    }

    /// Returns whether a follower has recently answered the leader.
    pub(super) fn is_in_contact(&self, follower: &Progress, now: Time) -> bool {
        now.since(follower.contact_at) <= self.contact_timeout_us()
    }

    /// Updates the limits, and returns whether the leader may keep its role until the next
    /// heartbeat. A majority has answered the message `acked_seq`, and the round at `quorum_at`.
    fn check(&mut self, config: &RaftConfig, acked_seq: u64, quorum_at: Time, now: Time) -> bool {
        let (heartbeat_us, timeout_us) = (config.heartbeat_us, config.election_timeout_us.1);
        let silent_since = quorum_at.max(self.silence_counts_from);
        let replied_at = self.replies.check(acked_seq, now);
        let gets_replies = now.since(replied_at) + heartbeat_us <= timeout_us
            && now.since(silent_since) < MAX_LATE_REPLY_US;
        if now.since(silent_since) + heartbeat_us > self.max_silence_us && !gets_replies {
            return false;
        }
        self.max_heartbeat_age_us = timeout_us + replied_at.since(silent_since);
        if quorum_at > self.silence_counts_from {
            // The limit decreases slowly, because some answers may take longer.
            let needed_us = timeout_us + 2 * now.since(quorum_at);
            let excess_us = self.max_silence_us.saturating_sub(needed_us);
            self.max_silence_us -= excess_us.div_ceil(SILENCE_DECAY);
        }
        true
    }
}

impl Protocol {
    /// Steps down if this leader has lost contact with the majority. Called before the regular
    /// heartbeats are sent.
    pub(super) fn check_quorum(&mut self, now: Time) {
        let Some((leader, conf)) = self.leader_state().zip(self.conf()) else { return };
        let (acked_seq, quorum_at) = (leader.quorum_seq(conf), leader.quorum_at(conf, now));
        if let Some(duties) = &mut self.duties
            && !duties.quorum_check.check(&self.config.raft, acked_seq, quorum_at, now)
        {
            self.raft.step_down("cannot reach a majority", now);
        }
    }

    /// Returns the limits, if this node is the leader.
    pub(super) fn quorum_check(&self) -> Option<&QuorumCheck> {
        self.duties.as_ref().filter(|_| self.leads()).map(|duties| &duties.quorum_check)
    }

    /// Returns whether this node is the leader, and the member has recently answered it.
    pub(super) fn is_in_contact(&self, member: NodeId, now: Time) -> bool {
        let Some((leader, check)) = self.leader_state().zip(self.quorum_check()) else {
            return false;
        };
        leader.progress().get(&member).is_some_and(|follower| check.is_in_contact(follower, now))
    }

    /// Returns whether this node is the leader, and all other members have recently answered it.
    /// Members that have never been started do not count.
    pub(super) fn is_in_contact_with_all(&self, now: Time) -> bool {
        let Some((leader, check)) = self.leader_state().zip(self.quorum_check()) else {
            return false;
        };
        leader.progress().values().all(|follower| check.is_in_contact(follower, now))
    }

    /// Returns whether this leader is in contact with a majority that can acknowledge new entries.
    pub(super) fn can_commit(&self, now: Time) -> bool {
        let Some((leader, conf)) = self.leader_state().zip(self.conf()) else { return false };
        let is_ready = |it: &Progress| !it.is_receiving_snapshot() && !it.is_paused();
        quorum::is_majority(conf, |voter| {
            let is_ready = leader.progress().get(&voter).is_some_and(is_ready);
            voter == self.me().node_id || is_ready && self.is_in_contact(voter, now)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, old replies in the socket would keep a leader in its role after a suspension.
    #[test]
    fn new_replies_count_from_the_previous_check() {
        let mut replies = QuorumReplies::default();
        let checks = [(0, 30), (1, 60), (1, 90), (2, 1_000)];
        assert_eq!(checks.map(|(seq, now)| replies.check(seq, Time(now)).0), [0, 30, 30, 90]);
    }
}
