//! Decides when a leader tries to hand over to a voter with a higher priority (`succession`).
//!
//! Priorities never affect a vote. Each node states its own priority in its `Hello`, so two config
//! files cannot move the leadership back and forth.

use crate::types::ids::{Index, NodeId, Time};
use crate::types::liveness::LivenessTracker;

use super::context::Context;
use super::peers::Peer;

/// Time for which a voter must have been up, and for which a leader must have led, in microseconds.
/// It limits the changes that an unreliable voter causes. It is also the first pause after a failure.
const STEADY_US: u64 = 10_000_000;
/// The pause doubles with each failed attempt, up to this time, in microseconds.
const MAX_PAUSE_US: u64 = 600_000_000;

/// The attempts of this node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Preference {
    /// No attempt starts before this time.
    earliest_at: Time,
    /// After a transfer to this node, it hands over before this time only to a voter that has come
    /// up since.
    holds_until: Time,
    /// The last index of the log at the election.
    elected_at: Index,
    /// The pause after the next failed attempt.
    pause_us: u64,
    is_attempting: bool,
    /// The voter of the last attempt.
    last_voter: Option<NodeId>,
}

impl Preference {
    /// Returns the state of a leader that was elected now. An attempt that has deposed this node
    /// counts as a failure, unless its voter has led since.
    pub fn for_next_term(
        self,
        cx: &Context,
        previous_leader: Option<NodeId>,
        holds_until: Time,
        now: Time,
    ) -> Preference {
        let has_failed = self.last_voter.is_some() && self.last_voter != previous_leader;
        let old = if has_failed { self } else { Preference::default() };
        let earliest_at = if cx.config.priority == 0 { now } else { now.plus(STEADY_US) };
        Preference {
            earliest_at: earliest_at.max(old.earliest_at),
            holds_until,
            elected_at: cx.raft.log().last_index(),
            pause_us: old.pause_us.max(STEADY_US),
            ..old
        }
    }

    /// Returns whether this voter should lead now, as far as its priority and its liveness decide.
    pub fn prefers(
        &self,
        cx: &Context,
        liveness: &LivenessTracker,
        voter: NodeId,
        now: Time,
    ) -> bool {
        let peer =
            cx.peers.by_node_id(voter).filter(|peer| peer.profile.priority > cx.config.priority);
        let Some(peer) = peer.filter(|_| now >= self.earliest_at) else { return false };
        let up = |peer: &Peer| {
            liveness
                .table
                .get(&peer.node.name)
                .filter(|it| it.up && Some(it.instance) == peer.verified)
        };
        let Some(agreed) = up(peer) else { return false };
        // A still better voter gets time to become steady, because a handover holds for long.
        let is_better = |it: &Peer| {
            it.profile.priority > peer.profile.priority && it.node.voter && up(it).is_some()
        };
        let wait_us = if cx.peers.peers().iter().any(is_better) { STEADY_US } else { 0 };
        let up_since = liveness.up_since(&peer.node.name);
        let steady_at = up_since.map_or(Time::default(), |at| at.plus(STEADY_US));
        (cx.config.priority == 0 || now >= steady_at.max(self.earliest_at).plus(wait_us))
            && (now >= self.holds_until || agreed.index > self.elected_at)
    }

    pub fn on_started(&mut self, voter: NodeId) {
        (self.is_attempting, self.last_voter) = (true, Some(voter));
    }

    /// Records that no attempt runs. If one did, the next one has to wait.
    pub fn on_ended(&mut self, now: Time) {
        if std::mem::take(&mut self.is_attempting) {
            self.earliest_at = now.plus(self.pause_us);
            self.pause_us = (2 * self.pause_us).min(MAX_PAUSE_US);
        }
    }
}
