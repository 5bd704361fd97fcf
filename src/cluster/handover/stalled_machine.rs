//! Lets another voter lead if the state machine of the leader hangs. This leader still sends
//! heartbeats, but soon accepts no commands (`protocol::backlog`) and appends no ticks. So it blocks
//! the clients of all nodes.
//!
//! The leader does not step down, because the state machine may hang on all nodes. Followers report
//! a stall in their heartbeat replies. If a voter reports none, the leader pauses proposals, and
//! asks this voter to start an election (thesis §3.10).

use crate::types::ids::{Index, NodeId, Time};

/// Time for which a node leads after a transfer, even if its state machine stalls, in microseconds.
/// Otherwise, slow calls on all nodes would change the leader every few seconds.
const MIN_TERM_US: u64 = 30_000_000;

/// The attempts of a leader with a stalled state machine to find a successor.
#[derive(Clone, Copy, Debug)]
pub(super) struct StallHandover {
    /// No handover starts before this time.
    pub(super) earliest_at: Time,
    is_in_progress: bool,
    /// The voter that was asked last, and until when it may be starting its election. This outlasts
    /// the handover, because the request cannot be withdrawn.
    asked: Option<(NodeId, Time)>,
    /// A recent commit index, and when it was recorded.
    recent_commit: (Index, Time),
}

impl StallHandover {
    /// Returns the state of a leader that was elected now. If `has_to_wait` is true, it leads for
    /// at least `MIN_TERM_US`.
    pub(super) fn new(has_to_wait: bool, commit_index: Index, now: Time) -> StallHandover {
        let earliest_at = if has_to_wait { now.plus(MIN_TERM_US) } else { now };
        let recent_commit = (commit_index, now);
        StallHandover { earliest_at, is_in_progress: false, asked: None, recent_commit }
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.is_in_progress
    }

    /// Returns the index that a successor must have reached: a commit index that is at most
    /// `max_age_us` old. With the current one, a distant voter would never qualify while the leader
    /// appends commands.
    pub(super) fn required_index(&mut self, commit: Index, max_age_us: u64, now: Time) -> Index {
        if now.since(self.recent_commit.1) > max_age_us {
            self.recent_commit = (commit, now);
        }
        self.recent_commit.0
    }

    /// Starts or continues the handover. Returns whether to ask the successor now. Two voters that
    /// are asked within `interval_us` could split the votes.
    pub(super) fn try_ask(
        &mut self,
        successor: NodeId,
        has_whole_log: bool,
        interval_us: u64,
        now: Time,
    ) -> bool {
        self.is_in_progress = true;
        let is_due = has_whole_log && self.pending_request(now).is_none();
        if is_due {
            self.asked = Some((successor, now.plus(interval_us)));
        }
        is_due
    }

    /// Returns the voter that was asked last, and the deadline for its election. Returns `None`
    /// after the deadline.
    pub(super) fn pending_request(&self, now: Time) -> Option<(NodeId, Time)> {
        self.asked.filter(|(_, until)| now < *until)
    }

    pub(super) fn end(&mut self) {
        self.is_in_progress = false;
    }
}
