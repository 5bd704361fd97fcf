//! Lets another voter lead if the state machine of the leader hangs. This leader still sends
//! heartbeats, but soon accepts no commands (`backlog`), and so blocks the clients of all nodes.
//!
//! The leader does not step down, because the state machine may hang on all nodes. Followers report
//! a stall in their heartbeat replies. If a voter reports none, the leader pauses proposals, and
//! asks this voter to start an election (thesis §3.10).

use crate::ids::{Index, Time};

use super::Raft;

/// Time without a result after which a leader's state machine is stalled, in microseconds.
const LEADER_STALL_US: u64 = 3_000_000;
/// The same for other nodes. It is shorter because they apply each entry a little later. So an
/// entry that blocks all nodes causes no election.
const FOLLOWER_STALL_US: u64 = 2_000_000;
/// Time for which a node leads after a transfer, even if its state machine stalls, in microseconds.
/// Otherwise, slow calls on all nodes would change the leader every few seconds.
const MIN_TERM_US: u64 = 30_000_000;

/// The attempts of a leader with a stalled state machine to find a successor.
#[derive(Clone, Copy, Debug, Default)]
pub struct StallHandover {
    /// No handover starts before this time.
    earliest_at: Time,
    /// When a voter may be asked next. `None` if no handover is in progress.
    ask_at: Option<Time>,
    /// A recent commit index, and when it was recorded. A successor must have reached it. With the
    /// current one, a distant voter would never qualify while the leader appends ticks.
    recent_commit: (Index, Time),
}

impl StallHandover {
    pub(super) fn is_in_progress(&self) -> bool {
        self.ask_at.is_some()
    }

    pub(super) fn end(&mut self) {
        self.ask_at = None;
    }
}

impl Raft {
    /// Returns for how long the state machine has worked without a result, in microseconds. The
    /// time starts again after a suspension of this node that exceeds the election timeout.
    fn machine_busy_us(&self, now: Time) -> u64 {
        let busy_since = self.environment.machine_busy_since;
        busy_since.map_or(0, |since| now.since(since.max(self.resumed_at)))
    }

    /// Returns whether the state machine is stalled for so long that this node must not lead.
    fn must_hand_over(&self, now: Time) -> bool {
        // The last reply of a follower can be older than one heartbeat interval.
        let until_reported_us = FOLLOWER_STALL_US + 2 * self.config.heartbeat_us;
        self.machine_busy_us(now) >= LEADER_STALL_US.max(until_reported_us)
    }

    /// Returns whether another voter should rather lead, because the state machine is stalled.
    pub(super) fn is_machine_stalled(&self, now: Time) -> bool {
        self.machine_busy_us(now) >= FOLLOWER_STALL_US
    }

    /// Returns the state for a term in which this node is elected now.
    pub(super) fn new_stall_handover(&self, is_transfer: bool, now: Time) -> StallHandover {
        // A stalled leader asks no stalled voter, so such a transfer had another reason.
        let has_to_wait = is_transfer && !self.must_hand_over(now);
        let earliest_at = if has_to_wait { now.plus(MIN_TERM_US) } else { now };
        StallHandover { earliest_at, ask_at: None, recent_commit: (self.commit_index, now) }
    }

    /// Starts, continues or ends a handover. Called at each heartbeat.
    pub(super) fn check_machine(&mut self, now: Time) {
        let Some((leader, members)) = self.role.as_leader().zip(self.members()) else { return };
        let StallHandover { earliest_at, ask_at, mut recent_commit } = leader.stall_handover;
        if now.since(recent_commit.1) > leader.max_silence_us {
            recent_commit = (self.commit_index, now);
        }
        // A leader appends no ticks before it has applied the first entry of its term.
        let blocks_others = self.would_be_full() || self.backlog.applied < leader.term_start;
        let is_due = self.must_hand_over(now)
            && blocks_others
            && now >= earliest_at
            && !leader.is_transferring_leadership();
        let successor = is_due.then(|| leader.working_voter(members, recent_commit.0, now));
        let mut next_ask_at = None;
        if let Some(successor) = successor.flatten() {
            let asks = ask_at.is_none_or(|at| now >= at)
                && leader.has_whole_log(successor, self.log.last_index());
            // Two voters that are asked at short intervals could split the votes.
            next_ask_at =
                if asks { Some(now.plus(leader.max_silence_us)) } else { ask_at.or(Some(now)) };
            if ask_at.is_none() {
                self.warn("its state machine is stalled, so it asks another voter to lead".into());
            }
            if asks {
                self.ask_to_lead(successor);
            }
        }
        if let Some(leader) = self.role.as_leader_mut() {
            leader.stall_handover =
                StallHandover { earliest_at, ask_at: next_ask_at, recent_commit };
        }
    }
}
