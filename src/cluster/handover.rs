//! The state of a leader that gives up its role on purpose (thesis §3.10).
//!
//! ```text
//!   accepts no proposals ─► the target has the whole log ─► TimeoutNow, repeated ─► the deadline
//! ```
//!
//! There is one attempt at a time, whatever its reason is. `succession` starts and ends those of the
//! leader itself, and `members::conf_change` those that a client requests.
//!
//! A `TimeoutNow` cannot be withdrawn, and two voters that receive one could split the votes. So the
//! leader asks no other voter while the last one may be starting its election.

use crate::raft::Raft;
use crate::types::ids::{NodeId, Time};

/// Maximum time between two requests to start an election, in microseconds. Usually it is a heartbeat
/// interval.
const MAX_INTERVAL_US: u64 = 500_000;

/// The reason for a handover. A later one replaces an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// Another voter has a higher priority.
    Priority,
    /// The state machine of this node hangs, or has diverged.
    Stall,
    /// A client has requested it.
    Request,
    /// This node stops.
    Stop,
}

#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    pub reason: Reason,
    /// The next leader.
    pub target: NodeId,
    pub ends_at: Time,
    /// When it was started, or has last asked its target.
    active_at: Time,
    pub has_asked: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Handover {
    attempt: Option<Attempt>,
    /// The voter that was asked last, and until when it may be starting its election.
    asked: Option<(NodeId, Time)>,
}

/// Returns the time between two requests to start an election, in microseconds.
pub fn interval_us(heartbeat_us: u64) -> u64 {
    heartbeat_us.min(MAX_INTERVAL_US)
}

/// Returns whether this node is the leader, and the follower has its whole log.
pub fn has_whole_log(raft: &Raft, follower: NodeId) -> bool {
    let progress = raft.leader_state().and_then(|leader| leader.progress().get(&follower));
    progress.is_some_and(|progress| progress.match_index() == raft.log().last_index())
}

impl Handover {
    pub fn attempt(&self) -> Option<Attempt> {
        self.attempt
    }

    pub fn reason(&self) -> Option<Reason> {
        self.attempt.map(|attempt| attempt.reason)
    }

    /// Returns whether the leader also appends no changes of the members or their liveness. A stall
    /// can last long, and the removal of a member may be its remedy.
    pub fn pauses_changes(&self) -> bool {
        self.reason().is_some_and(|reason| reason != Reason::Stall)
    }

    /// Returns the voter that may be starting its election, and until when.
    pub fn asked(&self, now: Time) -> Option<(NodeId, Time)> {
        self.asked.filter(|(_, until)| now < *until)
    }

    /// Returns from when this voter may be asked.
    pub fn earliest_at(&self, target: NodeId, now: Time) -> Time {
        self.asked(now).filter(|(asked, _)| *asked != target).map_or(now, |(_, until)| until)
    }

    /// Starts an attempt. If the current one has the same reason and target, it continues with the new deadline.
    pub fn start(&mut self, reason: Reason, target: NodeId, ends_at: Time, now: Time) {
        assert!(self.reason() <= Some(reason), "{reason:?} replaces {:?}", self.attempt);
        let same = self.attempt.filter(|it| it.reason == reason && it.target == target);
        let (active_at, has_asked) =
            same.filter(|it| it.has_asked).map_or((now, false), |it| (it.active_at, true));
        self.attempt = Some(Attempt { reason, target, ends_at, active_at, has_asked });
    }

    /// Ends the attempt if it has this reason.
    pub fn end(&mut self, reason: Reason) {
        self.attempt.take_if(|attempt| attempt.reason == reason);
    }

    /// Returns when the attempt needs a step that no heartbeat and no reply causes in time.
    pub fn deadline(&self, heartbeat_us: u64) -> Option<Time> {
        let attempt = self.attempt?;
        match attempt.reason {
            Reason::Stop => Some(attempt.active_at.plus(interval_us(heartbeat_us))),
            Reason::Request => Some(attempt.ends_at),
            Reason::Priority | Reason::Stall => None,
        }
    }

    /// Asks the target to start an election, if this is due. A node that stops also asks a target that
    /// still lacks entries after one interval, because its log may be good enough to win.
    pub fn drive(&mut self, raft: &mut Raft, heartbeat_us: u64, now: Time) {
        let Some((attempt, leader)) = self.attempt.zip(raft.leader_state()) else { return };
        let Attempt { reason, target, ends_at, active_at, has_asked } = attempt;
        let is_late = match reason {
            Reason::Stop => now.since(active_at) >= interval_us(heartbeat_us),
            // A stall has no end, and each repetition delays the request to a better voter.
            Reason::Stall => self.asked(now).is_none(),
            // Each heartbeat or its reply repeats the request.
            Reason::Priority | Reason::Request => {
                now.since(active_at) >= interval_us(heartbeat_us) / 2
            }
        };
        let is_ready = has_whole_log(raft, target)
            && raft.is_in_contact(target, now)
            && now < ends_at
            && (reason == Reason::Stop || self.earliest_at(target, now) <= now);
        if is_ready && (is_late || !has_asked) || is_late && reason == Reason::Stop {
            let progress = leader.progress().get(&target);
            let wait_us =
                progress.map_or(0, |it| leader.quorum_check().member_timeout_us(target, it));
            self.asked = Some((target, now.plus(wait_us)));
            self.attempt = Some(Attempt { active_at: now, has_asked: true, ..attempt });
            raft.ask_to_lead(target);
        }
    }
}
