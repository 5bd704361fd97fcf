//! Notices that the process of a peer has ended, without a wait for its silence.
//!
//! If a process dies and its host runs, the host answers each datagram with "port unreachable".
//!
//! | this node | reaction to this *hint* |
//! |---|---|
//! | any | reports the peer as `suspected` in its status |
//! | follows this peer | also gives up its leader, and starts a pre-vote (`raft::election`) |
//!
//! A follower only answers its leader. So it sends a `Hello` as a probe if a heartbeat is late, or if
//! another voter has started a pre-vote.
//!
//! A firewall can send the same answer for a running node, and nothing authenticates it. An election on a
//! false hint is harmless. A verdict of the `detector` is not, because it ends claims, so it always waits
//! for its timeout. A later message of the peer *refutes* the hint. Further hints about this instance are
//! then ignored, so they cause no endless elections.

use std::collections::BTreeMap;

use ::core::net::SocketAddr;

use crate::types::ids::{NodeId, NodeInstance, Time};

use super::context::Context;
use super::peers::handshake::new_hello;
use super::wire::message::Message;

/// After a refuted hint, hints count again when there has been none for this time, in microseconds.
const DISTRUST_US: u64 = 60_000_000;

#[derive(Clone, Debug, Default)]
pub struct ClosedPorts {
    hints: BTreeMap<NodeId, Hint>,
    /// When this node last probed its leader.
    probed_at: Time,
}

/// The last hint about a verified instance.
#[derive(Clone, Copy, Debug)]
struct Hint {
    instance: NodeInstance,
    at: Time,
    is_refuted: bool,
}

/// Returns the time for a short exchange after a hint, in microseconds.
pub fn short_wait_us(heartbeat_us: u64) -> u64 {
    (heartbeat_us / 6).max(1)
}

impl ClosedPorts {
    /// Records that a recent datagram to this instance has met a closed port. Returns whether the hint
    /// counts.
    pub fn on_hint(
        &mut self,
        cx: &Context,
        (address, instance): (SocketAddr, NodeInstance),
        now: Time,
    ) -> bool {
        let peer = |it: NodeInstance| {
            cx.peers.by_node_id(it.node_id).filter(|peer| peer.verified == Some(it))
        };
        if peer(instance).is_none_or(|peer| peer.address != Some(address)) {
            return false;
        }
        self.hints.retain(|_, hint| peer(hint.instance).is_some());
        let is_distrusted = |hint: &Hint| hint.is_refuted && now.since(hint.at) < DISTRUST_US;
        let is_refuted = self.hints.get(&instance.node_id).is_some_and(is_distrusted);
        self.hints.insert(instance.node_id, Hint { instance, at: now, is_refuted });
        !is_refuted
    }

    /// Records a message of a verified instance.
    #[inline]
    pub fn on_heard(&mut self, from: NodeId) {
        if let Some(hint) = self.hints.get_mut(&from) {
            hint.is_refuted = true;
        }
    }

    /// Returns the time of the last hint about this peer, unless it has answered since.
    pub fn hint_at(&self, peer: NodeId) -> Option<Time> {
        self.hints.get(&peer).filter(|hint| !hint.is_refuted).map(|hint| hint.at)
    }

    /// Returns when to probe the leader, which sends a heartbeat at this interval.
    pub fn deadline(&self, cx: &Context, heartbeat_us: u64) -> Option<Time> {
        let heard_at = cx.raft.timers().leader_heard_at.filter(|_| may_probe(cx))?;
        Some(heard_at.max(self.probed_at).plus(heartbeat_us + short_wait_us(heartbeat_us)))
    }

    /// Probes the leader, unless this node has just done so.
    pub fn probe_leader(&mut self, cx: &mut Context, now: Time) {
        let is_due = now.since(self.probed_at) >= short_wait_us(cx.config.raft.heartbeat_us);
        if !is_due || !may_probe(cx) {
            return;
        }
        self.probed_at = now;
        if let Some(leader) = cx.raft.leader().and_then(|it| cx.peers.by_node_id(it)?.verified) {
            cx.send_to_instance(leader, Message::Hello(new_hello(cx, leader, 0, 0)));
        }
    }
}

fn may_probe(cx: &Context) -> bool {
    cx.config.sees_closed_ports
        && cx.raft.leader().is_some()
        && !cx.raft.leads()
        && cx.raft.may_campaign()
}
