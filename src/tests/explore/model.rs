//! The model that stateright explores: its states and actions.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use stateright::{Model, Property};

use super::bounds::Bounds;
use super::history::ModelHistory;
use super::network::Packet;
use super::node::{ModelNode, digest};
use super::sometimes::{SAW_TRUNCATION, SOMETIMES};
use super::step::{Input, Outcome, reply_to_challenge, step};
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::message::RaftMessage;
use crate::raft::role_state::RoleState;
use crate::types::ids::{ClusterId, Index, NodeInstance};

/// The used part of each limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Usage {
    pub entries: u8,
    pub heartbeats: u8,
    pub given_up: u8,
    pub crashes: u8,
    pub losses: u8,
    pub compactions: u8,
}

/// State of the whole cluster.
#[derive(Clone)]
pub struct ModelState {
    pub nodes: Vec<Arc<ModelNode>>,
    /// All messages that were sent and may still have an effect, sorted by digest. Delivered
    /// messages stay.
    pub network: Vec<&'static Packet>,
    pub history: Arc<ModelHistory>,
    pub used: Usage,
}

/// Transitions between states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelAction {
    /// An input for the node with this index.
    Step(usize, Input),
    /// Two nodes verify each other's current instance.
    VerifyEachOther(usize, usize),
    /// The node loses its log and restarts.
    LoseLog(usize),
}

const SHARDS: usize = 64;
/// Maximum number of cached step results.
const MAX_CACHED: usize = 4_000_000;

type Outcomes = HashMap<(u64, Input), Arc<Sent>>;

/// Result of a step, with its messages as shared packets.
pub struct Sent {
    pub outcome: Outcome,
    pub packets: Vec<&'static Packet>,
}

pub struct ClusterModel {
    pub bounds: Bounds,
    packets: Mutex<HashMap<u64, &'static Packet>>,
    outcomes: Vec<Mutex<Outcomes>>,
    /// Replies to challenges, by the replying instance, its cluster, and the digest of the
    /// challenge.
    challenge_replies: Mutex<HashMap<(NodeInstance, ClusterId, u64), &'static Packet>>,
    /// Number of steps that a protocol has executed.
    pub steps: AtomicU64,
    /// Number of states that were skipped because a leader had exceeded `newest_seq`.
    pub skipped_states: AtomicU64,
    seen: AtomicU32,
}

impl ClusterModel {
    pub fn new(bounds: Bounds) -> ClusterModel {
        ClusterModel {
            bounds,
            packets: Mutex::default(),
            outcomes: (0..SHARDS).map(|_| Mutex::default()).collect(),
            challenge_replies: Mutex::default(),
            steps: AtomicU64::new(0),
            skipped_states: AtomicU64::new(0),
            seen: AtomicU32::new(0),
        }
    }

    pub fn saw(&self, what: u32) -> bool {
        self.seen.load(Ordering::Relaxed) & what != 0
    }

    /// Returns the shared packet for an envelope. Packets are never freed, because there are few of
    /// them and each one is part of millions of states.
    fn packet(&self, to: usize, envelope: &Envelope) -> &'static Packet {
        let packet = Packet::new(to, envelope.clone());
        let mut packets = self.packets.lock().expect("no panic in here");
        packets.entry(packet.digest).or_insert_with(|| Box::leak(Box::new(packet)))
    }

    /// Executes an input on a node. Nodes with the same fingerprint behave the same, so the results
    /// are cached.
    pub fn step(&self, node: &ModelNode, input: Input) -> Arc<Sent> {
        let key = (node.facts.digest, input);
        let shard = &self.outcomes[(key.0 as usize) % SHARDS];
        if let Some(sent) = shard.lock().expect("no panic in here").get(&key) {
            return sent.clone();
        }
        let outcome = step(node, input, &self.bounds);
        self.steps.fetch_add(1, Ordering::Relaxed);
        let delivers = |packet: &&Packet| match &packet.envelope.message {
            Message::Raft(RaftMessage::PreVote(_)) if !self.bounds.pre_votes => false,
            _ => (self.bounds.delivers)(packet),
        };
        let packets = outcome.sends.iter().map(|(to, envelope)| self.packet(*to, envelope));
        let packets = packets.filter(delivers).collect();
        let sent = Arc::new(Sent { outcome, packets });
        let mut outcomes = shard.lock().expect("no panic in here");
        if outcomes.len() >= MAX_CACHED / SHARDS {
            outcomes.clear();
        }
        outcomes.insert(key, sent.clone());
        sent
    }

    /// Executes an input on the node at `node_index`, and updates the network and the history.
    /// Returns false if nothing has changed.
    fn advance(&self, state: &mut ModelState, node_index: usize, input: Input) -> bool {
        let before = state.nodes[node_index].clone();
        let sent = self.step(&before, input);
        let Sent { outcome, packets } = &*sent;
        if outcome.truncated {
            self.seen.fetch_or(SAW_TRUNCATION, Ordering::Relaxed);
        }
        let own_violations = outcome.violations.only(self.bounds.checked_property);
        let is_same = outcome.node.facts.digest == before.facts.digest && own_violations.is_clean();
        if is_same && packets.iter().all(|packet| state.position(packet).is_ok()) {
            return false;
        }
        state.nodes[node_index] = outcome.node.clone();
        let network = state.network.clone();
        packets.iter().for_each(|packet| state.post(packet));
        self.remove_useless_packets(state, node_index);
        if is_same && network == state.network {
            return false;
        }
        let cluster_violations =
            ModelHistory::check(&mut state.history, &state.nodes, &before, node_index, packets);
        let cluster_violations = cluster_violations.only(self.bounds.checked_property);
        if !own_violations.is_clean() || !cluster_violations.is_clean() {
            let violations = &mut Arc::make_mut(&mut state.history).violations;
            violations.add(own_violations);
            violations.add(cluster_violations);
        }
        true
    }

    /// Adds the replies to all pending challenges, and removes the packets that have no effect any
    /// more since the last step of this node.
    fn remove_useless_packets(&self, state: &mut ModelState, node_index: usize) {
        let remove =
            |state: &mut ModelState, is_useless: &dyn Fn(&ModelState, &'static Packet) -> bool| {
                let mut useless = Vec::new();
                for &packet in &state.network {
                    // In runs with verification, a step of any node may make a packet useless.
                    let is_affected = packet.from == node_index || packet.to == node_index;
                    if (is_affected || self.bounds.explores_verification())
                        && is_useless(state, packet)
                        && !self.bounds.bug.keeps(packet)
                    {
                        useless.push(packet);
                    }
                }
                if !useless.is_empty() {
                    state.network.retain(|packet| !useless.contains(packet));
                }
            };
        if self.bounds.explores_verification() {
            remove(state, &|state, packet| !state.is_useful(packet, &self.bounds));
            let packets = state.network.clone().into_iter();
            let replies = packets.filter_map(|packet| self.challenge_reply(state, packet));
            replies.collect::<Vec<_>>().into_iter().for_each(|reply| state.post(reply));
        }
        remove(state, &|state, packet| {
            !state.is_useful(packet, &self.bounds)
                || !state.may_be_verified(packet)
                || self.bounds.removes_late_replies && self.has_no_effect(state, packet)
        });
    }

    /// Returns whether a packet is a late message that has no effect: a reply or commit notice in
    /// an older term than that of the receiver, or a refused vote. Because the term of an instance
    /// never decreases, such a message has no effect later either. Runs with verification also
    /// remove appends and commit notices that the receiver has already processed, and
    /// acknowledgements that the leader has already counted. Later, such an append could only
    /// inform an old leader of a newer term, and such an acknowledgement could only end a probe
    /// early.
    ///
    /// A trial delivery confirms that the packet changes nothing and causes no new message.
    fn has_no_effect(&self, state: &ModelState, packet: &'static Packet) -> bool {
        let node = &state.nodes[packet.to];
        let term = node.protocol.raft().term();
        let of_term = self.bounds.explores_verification();
        let is_late = match &packet.envelope.message {
            Message::Raft(RaftMessage::RequestVoteReply(m)) => {
                m.term < term || m.term == term && !m.granted
            }
            Message::Raft(RaftMessage::AppendEntries(m)) => of_term && m.term == term,
            Message::Raft(RaftMessage::AppendEntriesReply(m)) => {
                m.term < term || of_term && m.term == term
            }
            Message::Raft(RaftMessage::HeartbeatReply(m)) => m.term < term,
            Message::Raft(RaftMessage::CommitNotice(m)) => {
                m.term < term || of_term && m.term == term
            }
            _ => false,
        };
        if !is_late || !state.may_arrive(packet) {
            return false;
        }
        let sent = self.step(node, Input::Arrive { packet, lapsed: false });
        let is_known = |packet: &&'static Packet| {
            state.position(packet).is_ok()
                || !state.is_useful(packet, &self.bounds)
                || matches!(
                    packet.envelope.message,
                    Message::Raft(RaftMessage::AppendEntriesReply(_))
                ) && self.has_no_effect(state, packet)
        };
        sent.outcome.node.facts.digest == node.facts.digest
            && sent.outcome.violations.is_clean()
            && sent.packets.iter().all(is_known)
    }

    /// Returns the reply to a pending challenge. `None` if the packet is not such a challenge.
    fn challenge_reply(
        &self,
        state: &ModelState,
        packet: &'static Packet,
    ) -> Option<&'static Packet> {
        if !state.is_challenge_pending(packet) {
            return None;
        }
        let node = &state.nodes[packet.to];
        let key = (node.me(), node.facts.cluster, packet.digest);
        if let Some(reply) = self.challenge_replies.lock().expect("no panic in here").get(&key) {
            return Some(reply);
        }
        let envelope = reply_to_challenge(node, packet, &self.bounds)?;
        let reply = self.packet(packet.from, &envelope);
        self.challenge_replies.lock().expect("no panic in here").insert(key, reply);
        Some(reply)
    }

    fn local_actions(&self, state: &ModelState, node_index: usize, actions: &mut Vec<ModelAction>) {
        let Bounds { entries, heartbeats, given_up, crashes, compactions, .. } = self.bounds;
        let (node, used) = (&state.nodes[node_index], state.used);
        if used.losses < self.bounds.losses && self.bounds.may_lose_log.contains(&node_index) {
            actions.push(ModelAction::LoseLog(node_index));
        }
        let mut push = |input| actions.push(ModelAction::Step(node_index, input));
        if !node.writes.is_empty() {
            push(Input::Written);
        }
        for other in 0..state.nodes.len() {
            if node.challenges_left[other] > 0 && node.may_challenge(other) {
                push(Input::Challenge(other));
            }
        }
        if node.facts.leads {
            if used.entries < entries {
                push(Input::Propose(used.entries));
            }
            if used.heartbeats < heartbeats {
                push(Input::Heartbeat);
            }
            if used.given_up < given_up {
                push(Input::GiveUp);
            }
            if self.bounds.steps_down {
                push(Input::StepDown);
            }
        } else if let Some((_, newest)) =
            self.bounds.candidates.iter().find(|(candidate, _)| *candidate == node_index)
            && node.facts.term < *newest
            && node.protocol.raft().may_campaign()
            && node.facts.verified.iter().any(|boot_id| *boot_id > 0)
        {
            match self.bounds.pre_votes {
                true if node.pre_vote_rounds < *newest => push(Input::RequestPreVotes),
                true => {}
                false => push(Input::StartElection),
            }
        }
        let covered = node
            .protocol
            .raft()
            .snapshots()
            .latest()
            .map_or(Index(0), |snapshot| snapshot.id.index);
        // A snapshot that covers only the bootstrap record is useless.
        if used.compactions < compactions
            && node.protocol.raft().applicable() > covered.max(Index(1))
        {
            push(Input::Compact);
        }
        if used.crashes < crashes {
            for reached in 0..=node.writes.len() {
                push(Input::Crash { reached: reached as u8, torn: 0 });
                // If the next write contains neither term nor vote, its first entries may be on the
                // disk.
                let next = node.writes.get(reached).filter(|record| record.hard.is_none());
                for torn in 1..next.map_or(0, |record| record.entries.len()) {
                    push(Input::Crash { reached: reached as u8, torn: torn as u8 });
                }
            }
        }
    }

    /// Elects a node, and delivers all resulting messages. In runs without verification, these
    /// messages do not arrive again later.
    fn elect(&self, state: &mut ModelState, node_index: usize) {
        self.advance(state, node_index, Input::StartElection);
        // Each message arrives once, because a duplicate of a reply may cause another append.
        let mut delivered = HashSet::new();
        let mut moved = true;
        while moved {
            moved = false;
            for node_index in 0..state.nodes.len() {
                while !state.nodes[node_index].writes.is_empty() {
                    moved |= self.advance(state, node_index, Input::Written);
                }
            }
            for packet in state.network.clone() {
                if state.may_arrive(packet) && delivered.insert(packet.digest) {
                    moved = true;
                    self.advance(state, packet.to, Input::Arrive { packet, lapsed: false });
                }
            }
        }
        assert!(state.nodes[node_index].facts.leads, "the node was not elected");
        if !self.bounds.explores_verification() {
            state.network.clear();
        }
    }

    /// Replaces a node by an instance without a log, which challenges the nodes that it may
    /// challenge.
    fn start_without_log(&self, state: &mut ModelState, node: ModelNode) {
        let node_index = node.node_index;
        state.nodes[node_index] = Arc::new(node);
        for other in 0..state.nodes.len() {
            if state.nodes[node_index].challenges_left[other] > 0 {
                let sent = self.step(&state.nodes[node_index], Input::Challenge(other));
                state.nodes[node_index] = sent.outcome.node.clone();
                sent.packets.iter().for_each(|packet| state.post(packet));
            }
        }
        self.remove_useless_packets(state, node_index);
    }
}

impl ModelState {
    pub fn leaders(&self) -> impl Iterator<Item = &Arc<ModelNode>> {
        self.nodes.iter().filter(|node| node.facts.leads)
    }

    fn has_verified(&self, one: usize, other: usize) -> bool {
        self.nodes[one].facts.verified[other] == self.nodes[other].boot_id()
    }
}

impl Model for ClusterModel {
    type State = ModelState;
    type Action = ModelAction;

    fn init_states(&self) -> Vec<ModelState> {
        let nodes =
            (0..self.bounds.voters).map(|node_index| ModelNode::new(node_index, &self.bounds));
        let nodes: Vec<Arc<ModelNode>> = nodes.map(Arc::new).collect();
        let (history, used) = (Arc::default(), Usage::default());
        let mut state = ModelState { nodes, network: Vec::new(), history, used };
        if self.bounds.logs.is_none() {
            for node in state.nodes.clone() {
                self.start_without_log(&mut state, ModelNode::clone(&node));
            }
        }
        if let Some(node_index) = self.bounds.elected {
            self.elect(&mut state, node_index);
        }
        vec![state]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<ModelAction>) {
        // States after a violation are not explored.
        if !state.history.violations.is_clean() {
            return;
        }
        for node_index in 0..state.nodes.len() {
            self.local_actions(state, node_index, actions);
            for other in node_index + 1..state.nodes.len() {
                let are_verified =
                    state.has_verified(node_index, other) && state.has_verified(other, node_index);
                if !are_verified && !self.bounds.explores_verification() {
                    actions.push(ModelAction::VerifyEachOther(node_index, other));
                }
            }
        }
        for &packet in &state.network {
            if !state.may_arrive(packet) && !self.bounds.bug.keeps(packet) {
                continue;
            }
            let arrive = |lapsed| ModelAction::Step(packet.to, Input::Arrive { packet, lapsed });
            actions.push(arrive(false));
            if packet.requests_vote()
                && state.nodes[packet.to].protocol.raft().leader_contact.heard_at.is_some()
            {
                actions.push(arrive(true));
            }
        }
    }

    fn next_state(&self, last: &ModelState, action: ModelAction) -> Option<ModelState> {
        let mut state = last.clone();
        match action {
            ModelAction::Step(node_index, input) => {
                match input {
                    Input::Propose(_) => state.used.entries += 1,
                    Input::Heartbeat => state.used.heartbeats += 1,
                    Input::GiveUp => state.used.given_up += 1,
                    Input::Crash { .. } => state.used.crashes += 1,
                    Input::Compact => state.used.compactions += 1,
                    _ => {}
                }
                if !self.advance(&mut state, node_index, input) {
                    return None;
                }
                if is_beyond(&state.nodes[node_index], self.bounds.newest_seq) {
                    self.skipped_states.fetch_add(1, Ordering::Relaxed);
                    return None;
                }
            }
            ModelAction::VerifyEachOther(one, other) => {
                for (node, peer) in [(one, other), (other, one)] {
                    if !state.has_verified(node, peer) {
                        let instance = state.nodes[peer].me();
                        self.advance(&mut state, node, Input::Verify(instance));
                    }
                }
            }
            ModelAction::LoseLog(node_index) => {
                state.used.losses += 1;
                let node = state.nodes[node_index].without_log(&self.bounds);
                let node_id = node.me().node_id;
                self.start_without_log(&mut state, node);
                Arc::make_mut(&mut state.history).add_replacement(&state.nodes, node_id);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<ClusterModel>> {
        let holds = |_: &ClusterModel, state: &ModelState| state.history.violations.is_clean();
        let sometimes = SOMETIMES.iter().map(|(name, seen)| Property::sometimes(name, *seen));
        [Property::always(ALL_HOLD, holds)].into_iter().chain(sometimes).collect()
    }
}

/// Name of the condition that no property in `history` is violated.
pub const ALL_HOLD: &str = "all properties hold";

fn is_beyond(node: &ModelNode, newest_seq: u64) -> bool {
    matches!(&node.protocol.raft().role, RoleState::Leader(leader) if leader.seq() > newest_seq)
}

impl PartialEq for ModelState {
    fn eq(&self, other: &ModelState) -> bool {
        digest(self) == digest(other)
    }
}

impl Hash for ModelState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for node in &self.nodes {
            hasher.write_u64(node.facts.digest);
        }
        for packet in &self.network {
            hasher.write_u64(packet.digest);
        }
        self.history.hash(hasher);
        self.used.hash(hasher);
    }
}

impl fmt::Debug for ModelState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for node in &self.nodes {
            writeln!(f, "  {node:?}")?;
        }
        write!(f, "  {} packets", self.network.len())?;
        match self.history.violations.is_clean() {
            true => Ok(()),
            false => write!(f, ", violated: {:?}", self.history.violations),
        }
    }
}
