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

use crate::ids::{NodeId, Time};

use super::Raft;
use super::message::{Message, TimeoutNow};

/// Maximum time that a node waits for the next leader before it stops, in microseconds. Usually it
/// waits for at most two heartbeat intervals.
const MAX_HANDOVER_TIME_US: u64 = 1_000_000;

/// The state of a leader whose node is about to stop.
#[derive(Clone, Copy, Debug)]
pub struct Resignation {
    successor: NodeId,
    /// When to ask the next leader to start an election, or to ask it again.
    ask_at: Time,
    was_asked: bool,
}

impl Resignation {
    /// Returns when to call `drive_resignation` again.
    pub fn deadline(&self) -> Time {
        self.ask_at
    }
}

impl Raft {
    /// Prepares the stop of this node. A leader starts to transfer the leadership. Returns the time
    /// at which the node stops at the latest, or `None` if it can stop immediately, because it is
    /// not the leader or no other node can take over.
    pub fn resign(&mut self, now: Time) -> Option<Time> {
        let handover_us = self.handover_time_us();
        let leader = self.role.as_leader_mut()?;
        let successor = leader.successor(self.membership.current()?, now)?;
        let ask_at = now.plus(handover_us / 2);
        leader.resignation = Some(Resignation { successor, ask_at, was_asked: false });
        self.drive_resignation(now);
        Some(now.plus(handover_us))
    }

    fn handover_time_us(&self) -> u64 {
        (2 * self.config.heartbeat_us).min(MAX_HANDOVER_TIME_US)
    }

    /// Asks a node to start an election immediately (thesis §3.10).
    pub fn ask_to_lead(&mut self, to: NodeId) {
        assert!(self.leads() && to != self.me.node_id, "only a leader can ask, and only others");
        self.trace_step(|raft| format!("asks {} to start an election", raft.name_of(to)));
        let term = self.hard_state.term;
        self.send(to, Message::TimeoutNow(TimeoutNow { term }));
    }

    /// Asks the next leader to start an election if this is due.
    pub fn drive_resignation(&mut self, now: Time) {
        let (last_index, handover_us) = (self.log.last_index(), self.handover_time_us());
        let Some(leader) = self.role.as_leader_mut() else { return };
        let Some(Resignation { successor, ask_at, was_asked }) = leader.resignation else { return };
        if now >= ask_at || leader.has_whole_log(successor, last_index) && !was_asked {
            let ask_at = now.plus(handover_us / 2);
            leader.resignation = Some(Resignation { successor, ask_at, was_asked: true });
            self.ask_to_lead(successor);
        }
    }
}
