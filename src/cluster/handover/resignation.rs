//! Transfers the leadership before a node stops (thesis §3.10), so that the cluster does not wait
//! for an election timeout.
//!
//! ```text
//!   accepts no proposals ──┬─► the next leader has the whole log ──┬─► TimeoutNow
//!                          └─► half of the time has passed ────────┘
//! ```
//!
//! The node stops as soon as it knows another leader, but after two heartbeat intervals at the
//! latest. A next leader that still lacks entries after half of this time is asked to start an
//! election nevertheless. Its log may be good enough to win. If it is not, the cluster elects a
//! leader as after a crash.

use crate::types::ids::{NodeId, Time};

/// Maximum time that a node waits for the next leader before it stops, in microseconds. Usually it
/// waits for at most two heartbeat intervals.
const MAX_HANDOVER_TIME_US: u64 = 1_000_000;

/// The state of a leader whose node is about to stop.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resignation {
    pub(super) successor: NodeId,
    /// Time after which the node stops at the latest, in microseconds.
    pub(super) handover_us: u64,
    /// When to ask the next leader to start an election, or to ask it again.
    ask_at: Time,
    was_asked: bool,
}

impl Resignation {
    pub(super) fn new(successor: NodeId, heartbeat_us: u64, now: Time) -> Resignation {
        let handover_us = (2 * heartbeat_us).min(MAX_HANDOVER_TIME_US);
        Resignation { successor, handover_us, ask_at: now.plus(handover_us / 2), was_asked: false }
    }

    /// Returns the next leader if it has been asked to start an election.
    pub(super) fn asked_voter(&self) -> Option<NodeId> {
        self.was_asked.then_some(self.successor)
    }

    /// Returns when to call `try_ask` again.
    pub(super) fn deadline(&self) -> Time {
        self.ask_at
    }

    /// Records that the next leader is asked to start an election. Returns false if this is not
    /// due.
    pub(super) fn try_ask(&mut self, has_whole_log: bool, now: Time) -> bool {
        let is_due = now >= self.ask_at || has_whole_log && !self.was_asked;
        if is_due {
            (self.ask_at, self.was_asked) = (now.plus(self.handover_us / 2), true);
        }
        is_due
    }
}
