//! Lets a member know until when it was certainly up, whatever its disk, its state machine and its log
//! are doing. Its locks rely on this.
//!
//! ```text
//!   member                              leader
//!     t: answers heartbeat 7    ──►       the reply arrives at `a`
//!                               ◄──       heartbeat 8: you are up with the token 12, you have answered 7,
//!                                         and a majority has followed me until `a - lag`
//!     was up at `t - lag`
//! ```
//!
//! The reply cannot arrive before `t`, so a delayed heartbeat never makes the result later. No other
//! leader existed while the majority followed this one. The leader has committed an entry of its term,
//! so it knows each liveness entry that was committed until then.

use std::collections::{BTreeMap, VecDeque};

use crate::raft::message::{Confirmation, Heartbeat, HeartbeatReply};
use crate::types::ids::{Index, NodeId, NodeInstance, Term, Time};
use crate::types::liveness::LivenessTable;

use super::context::Context;

/// Number of answered heartbeats that a member remembers.
const MAX_ANSWERED: usize = 64;

#[derive(Clone, Debug, Default)]
pub struct Standing {
    /// The term of `replies` and `answered`.
    term: Term,
    /// At the leader: the last heartbeat that each member has answered, and the arrival of the reply.
    replies: BTreeMap<NodeId, (NodeInstance, u64, Time)>,
    /// At a member: the heartbeats that it has answered, and when.
    answered: VecDeque<(u64, Time)>,
    /// The last confirmed token, and a time at which it was valid.
    confirmed: Option<(Index, Time)>,
    /// The failure timeout of the leader that has confirmed this node last, in microseconds.
    timeout_us: Option<u64>,
}

impl Standing {
    /// Returns a time at which this node was still up with this token.
    pub fn confirmed_at(&self, cx: &Context, token: Index, now: Time) -> Option<Time> {
        let received = self.confirmed.filter(|(confirmed, _)| *confirmed == token);
        followed_until(cx, now).max(received.map(|(_, at)| at))
    }

    /// Returns the time from which the leader may have marked this node down. At `fresh_at`, it had applied
    /// all committed entries.
    pub fn token_expires_at(
        &self,
        cx: &Context,
        token: Index,
        fresh_at: Option<Time>,
        now: Time,
    ) -> Time {
        let up_at = self.confirmed_at(cx, token, now).max(fresh_at);
        let of_leader_us = self.timeout_us.filter(|_| !cx.raft.leads());
        let timeout_us = of_leader_us.or(cx.config.failure_timeout_us).unwrap_or(u64::MAX);
        up_at.map_or(Time(0), |at| at.plus(timeout_us))
    }

    /// Keeps the confirmation of a leader for the time after it has stepped down.
    pub fn on_heartbeats_sent(&mut self, cx: &Context, token: Option<Index>, now: Time) {
        self.confirmed = token.zip(followed_until(cx, now)).or(self.confirmed);
    }

    fn enter_term(&mut self, term: Term) {
        if term != self.term {
            let Standing { confirmed, timeout_us, .. } = *self;
            *self = Standing { term, confirmed, timeout_us, ..Standing::default() };
        }
    }

    /// Records a reply that the algorithm has accepted.
    pub fn on_reply(
        &mut self,
        cx: &Context,
        from: NodeInstance,
        reply: &HeartbeatReply,
        now: Time,
    ) {
        if cx.raft.leads() && reply.term == cx.raft.term() && reply.seq > 0 {
            self.enter_term(reply.term);
            self.replies.insert(from.node_id, (from, reply.seq, now));
        }
    }

    /// Returns the confirmation for a heartbeat to this member.
    pub fn confirm(
        &self,
        cx: &Context,
        liveness: &LivenessTable,
        member: NodeId,
        now: Time,
    ) -> Option<Confirmation> {
        let (instance, seq, arrived_at) = *self.replies.get(&member)?;
        let quorum_at = followed_until(cx, now).filter(|_| self.term == cx.raft.term())?;
        let agreed = liveness.get(&cx.peers.by_node_id(member)?.node.name)?;
        let is_up = agreed.up && agreed.instance == instance;
        is_up.then(|| Confirmation {
            token: agreed.index,
            seq,
            lag_us: arrived_at.since(quorum_at),
            timeout_us: cx.config.failure_timeout_us.unwrap_or(0),
        })
    }

    /// Records a heartbeat that the algorithm has accepted, and is about to answer.
    pub fn on_heartbeat(&mut self, cx: &Context, heartbeat: &Heartbeat, now: Time) {
        if heartbeat.term != cx.raft.term() {
            return;
        }
        self.enter_term(heartbeat.term);
        if let Some(Confirmation { token, seq, lag_us, timeout_us }) = heartbeat.confirmation
            && let Some((_, at)) = self.answered.iter().rfind(|(answered, _)| *answered <= seq)
        {
            self.timeout_us = Some(timeout_us).filter(|it| *it > 0);
            self.confirmed = self.confirmed.max(Some((token, Time(at.0.saturating_sub(lag_us)))));
        }
        // Reads can cause thousands of heartbeats per second. They count from the last one in the list.
        let distance_us = cx.config.raft.heartbeat_us / 2;
        let is_new =
            |(seq, at): &(u64, Time)| *seq < heartbeat.seq && now.since(*at) >= distance_us;
        if self.answered.back().is_none_or(is_new) {
            self.answered.drain(..self.answered.len().saturating_sub(MAX_ANSWERED));
            self.answered.push_back((heartbeat.seq, now));
        }
    }
}

/// Returns until when a majority has followed this node, if it leads and can confirm members.
fn followed_until(cx: &Context, now: Time) -> Option<Time> {
    let is_settled = cx.raft.commit_index() >= cx.raft.leader_state()?.term_start();
    cx.raft.quorum_at(now).filter(|_| is_settled)
}
