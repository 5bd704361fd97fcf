//! Executes one input on a node, processes all output like the engine, and checks the properties
//! that concern only this node.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;

use super::bounds::{Bounds, node_index_at};
use super::bugs::Bug;
use super::history::{NO_PANIC, Violations, check_node};
use super::network::Packet;
use super::node::{ModelNode, NOW, digest};
use crate::cluster::Cluster;
use crate::cluster::wire::message::Hello;
use crate::cluster::wire::message::{Envelope, Message};
use crate::cluster::wire::outbox::Ready;
use crate::raft::message::{PreVoteReply, RaftMessage};
use crate::raft::role_state::RoleState;
use crate::sim::checker::durability::{DURABLE_FIRST, acknowledged_by, term_of, vote_in};
use crate::types::encoding;
use crate::types::ids::{Index, NodeInstance, Term, Time};
use crate::types::rng::SecureRng;
use crate::types::snapshot::SnapshotMeta;
use crate::types::testing::seed_from;

/// Inputs for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// A client proposes the operation with this number.
    Propose(u8),
    /// The election timer expires, and a majority grants its pre-votes.
    StartElection,
    /// The election timer expires.
    RequestPreVotes,
    /// Heartbeats are due.
    Heartbeat,
    /// The leader gives up its pending appends.
    GiveUp,
    /// The leader has had no contact with a majority for too long.
    StepDown,
    /// The oldest pending write is complete.
    Written,
    /// The node takes a snapshot of all entries that may be applied, and compacts its log.
    Compact,
    /// The node crashes and restarts. The first `reached` pending writes are on its disk, and the
    /// first `torn` entries of the next write.
    Crash { reached: u8, torn: u8 },
    /// The node challenges the node with this index.
    Challenge(usize),
    /// The node verifies this instance of another node.
    Verify(NodeInstance),
    /// A packet arrives. If `lapsed` is true, the last contact with a leader is long ago.
    Arrive { packet: &'static Packet, lapsed: bool },
}

/// Result of a step.
pub struct Outcome {
    pub node: Arc<ModelNode>,
    /// The messages, with the index of the node at the destination address.
    pub sends: Vec<(usize, Envelope)>,
    /// Whether entries were removed from the log.
    pub truncated: bool,
    pub violations: Violations,
}

/// Executes an input on a copy of the node.
pub fn step(before: &ModelNode, input: Input, bounds: &Bounds) -> Outcome {
    let mut step = Step::new(before.clone(), bounds);
    let survived = catch_unwind(AssertUnwindSafe(|| {
        step.perform(input);
        step.drain();
        step.node.normalize(&mut step.messages, bounds);
    }));
    let Step { node, messages, receivers, truncated, mut violations, .. } = step;
    if survived.is_err() {
        violations.ensure(&NO_PANIC, false);
        let node = Arc::new(before.clone());
        return Outcome { node, sends: Vec::new(), truncated: false, violations };
    }
    violations.add(check_node(before, &node));
    let sends = receivers.into_iter().zip(messages).collect();
    Outcome { node: Arc::new(node), sends, truncated, violations }
}

/// Returns the reply of a node to a challenge, which does not change the node. The reply contains
/// no challenge of its own, because the node can send one at any time.
pub fn reply_to_challenge(node: &ModelNode, packet: &Packet, bounds: &Bounds) -> Option<Envelope> {
    let mut step = Step::new(node.clone(), bounds);
    let (peer, protocol) = (node.peer(packet.from), &mut step.node.protocol);
    let cx = protocol.cx_mut();
    cx.peers.challenge_everywhere(peer, &mut cx.raft.random.secure);
    step.node.normalize(&mut [], bounds);
    let before = step.node.facts.digest;
    let _ = step.node.protocol.receive(packet.envelope.clone(), NOW);
    step.drain();
    step.node.normalize(&mut [], bounds);
    assert_eq!(before, step.node.facts.digest, "a challenge has changed {node:?}");
    let mut replies = step.messages.into_iter().filter_map(|envelope| match envelope.message {
        Message::Hello(hello) if hello.answer == packet.challenge()? => {
            let message = Message::Hello(Hello { challenge: 0, ..hello });
            Some(Envelope { message, ..envelope })
        }
        other => panic!("{other:?} in reply to {packet:?}"),
    });
    replies.next()
}

struct Step<'a> {
    node: ModelNode,
    ready: Ready,
    messages: Vec<Envelope>,
    /// The index of the receiving node of each message.
    receivers: Vec<usize>,
    truncated: bool,
    violations: Violations,
    bounds: &'a Bounds,
}

impl Step<'_> {
    fn new(node: ModelNode, bounds: &Bounds) -> Step<'_> {
        Step {
            node,
            ready: Ready::default(),
            messages: Vec::new(),
            receivers: Vec::new(),
            truncated: false,
            violations: Violations::default(),
            bounds,
        }
    }

    fn perform(&mut self, input: Input) {
        let node = &mut self.node;
        match input {
            Input::Propose(number) => {
                let operation = Bytes::from(vec![number]);
                node.protocol.propose(operation).expect("a leader accepts it");
            }
            Input::StartElection => start_election(&mut node.protocol),
            Input::RequestPreVotes => {
                node.pre_vote_rounds += 1;
                // Each round of pre-votes needs a new number.
                reseed(&mut node.protocol, node.pre_vote_rounds);
                time_out(&mut node.protocol);
            }
            Input::Heartbeat | Input::GiveUp | Input::StepDown => {
                advance_leader(&mut node.protocol, input);
            }
            Input::Written => self.complete_oldest_write(),
            Input::Compact => node.compact(self.bounds.bug),
            Input::Crash { reached, torn } => node.restart(reached, torn, self.bounds),
            Input::Challenge(other) => {
                let (peer, sent) = (node.peer(other), node.challenges_sent[other]);
                reseed(&mut node.protocol, (other, sent));
                node.challenges_sent[other] += 1;
                node.challenges_left[other] -= 1;
                node.protocol.cx_mut().peers.make_challenge_due(peer);
                node.protocol.test_tick_peers(NOW);
            }
            Input::Verify(instance) => node.verify(instance),
            Input::Arrive { packet, lapsed } => self.arrive(packet, lapsed),
        }
    }

    fn arrive(&mut self, packet: &Packet, lapsed: bool) {
        let protocol = &mut self.node.protocol;
        if lapsed {
            protocol.raft_mut().leader_contact.heard_at = None;
        }
        // Each instance that bootstraps a cluster generates a different cluster id.
        reseed(protocol, ());
        let mut envelope = packet.envelope.clone();
        self.bounds.bug.at_arrival(protocol, &mut envelope);
        let message = envelope.message.clone();
        // The protocol may reject the message. Safety violations that it detects are checked after
        // the step.
        let _ = protocol.receive(envelope, NOW);
        self.bounds.bug.after_arrival(protocol, &message);
    }

    fn complete_oldest_write(&mut self) {
        if let Some(record) = self.node.writes.pop_front() {
            self.node.disk.write(&record);
            self.node.protocol.written(record.number, NOW);
        }
    }

    /// Processes the output of the protocol until there is none.
    fn drain(&mut self) {
        for round in 0.. {
            assert!(round < 20, "{:?} still has output after 20 rounds", self.node);
            self.node.protocol.flush(NOW, &mut self.ready);
            self.bounds.bug.at_flush(&mut self.node.protocol, &mut self.ready);
            self.truncated |= self.ready.truncated.is_some();
            if self.ready.is_empty() {
                return;
            }
            for outgoing in std::mem::take(&mut self.ready.messages) {
                self.send(node_index_at(outgoing.address.port()), outgoing.envelope);
            }
            if let Some(write) = self.ready.write.take() {
                let record = self.node.protocol.record(&write);
                self.node.writes.push_back(record);
                if self.bounds.bug == Bug::DiskLies {
                    self.node.protocol.written(write.number, NOW);
                }
            }
            if let Some((id, data)) = self.ready.assembled.take() {
                self.install(id, data);
            }
            while !self.bounds.slow_writes && !self.node.writes.is_empty() {
                self.complete_oldest_write();
            }
        }
    }

    /// Installs a snapshot that was received completely.
    fn install(&mut self, id: SnapshotMeta, data: Bytes) {
        let snapshot =
            encoding::snapshot::open_bytes(id, data).expect("the snapshot is not damaged");
        let protocol = &mut self.node.protocol;
        let tail =
            protocol.raft().log().from(id.index.next()).map(|(_, entry)| entry.clone()).collect();
        protocol.install(snapshot, NOW).expect("a snapshot of the leader");
        if protocol.raft().log().base_index() == id.index {
            self.bounds.bug.after_install(protocol, tail);
        }
    }

    /// Sends a message. The state in it must be durable (Raft Figure 2).
    fn send(&mut self, to: usize, mut envelope: Envelope) {
        // All config files contain all nodes, so the nodes need no information about the
        // membership.
        match &mut envelope.message {
            Message::MembershipHint(_) | Message::NewerLog(_) => return,
            Message::Hello(hello) => (hello.members, hello.led) = (Index(0), Term(0)),
            _ => {}
        }
        let disk = &self.node.disk;
        let hard = &disk.hard;
        let mut ensure = |holds| self.violations.ensure(&DURABLE_FIRST, holds);
        ensure(envelope.cluster.0 == 0 || hard.cluster == Some(envelope.cluster));
        let term = term_of(&envelope.message);
        ensure(hard.term >= term);
        let vote = vote_in(&envelope);
        ensure(hard.term > term || vote.is_none() || hard.voted_for == vote);
        ensure(disk.last_index() >= acknowledged_by(&envelope.message));
        self.messages.push(envelope);
        self.receivers.push(to);
    }
}

/// Makes the next random numbers depend only on this instance and on `input`.
fn reseed(protocol: &mut Cluster, input: impl std::hash::Hash) {
    protocol.raft_mut().random.secure =
        SecureRng::new(seed_from(digest(&(protocol.raft().me(), input))));
}

/// Lets the time pass for a leader, with the effect of this input.
fn advance_leader(protocol: &mut Cluster, input: Input) {
    let RoleState::Leader(leader) = &mut protocol.raft_mut().role else { unreachable!("a leader") };
    match input {
        Input::Heartbeat => {
            leader.test_set_heartbeat_at(NOW);
            protocol.raft_mut().test_check_quorum(NOW);
            protocol.raft_mut().test_tick_leader(NOW);
        }
        Input::GiveUp => {
            for progress in leader.test_progress_mut().values_mut() {
                progress.on_heartbeat_reply(u64::MAX, progress.match_index(), NOW);
            }
        }
        _ => {
            leader.test_progress_mut().values_mut().for_each(|it| it.contact_at = Time(0));
            leader.test_restart_silence(Time(0));
            protocol.raft_mut().test_check_quorum(NOW);
        }
    }
}

fn time_out(protocol: &mut Cluster) {
    protocol.raft_mut().election_timer.deadline = NOW;
    protocol.raft_mut().leader_contact.heard_at = None;
    protocol.raft_mut().test_tick_election(NOW);
}

/// The election timer expires, and the other voters grant their pre-votes.
fn start_election(protocol: &mut Cluster) {
    time_out(protocol);
    let me = protocol.raft().me().node_id;
    let members = protocol.members().expect("only members start elections").clone();
    let voters = members.voters().filter_map(|member| member.node_id);
    for voter in voters.filter(|voter| *voter != me) {
        if let RoleState::PreCandidate(candidacy) = &protocol.raft().role {
            let (round, term) = (candidacy.round, protocol.raft().term());
            let reply = RaftMessage::PreVoteReply(PreVoteReply { round, term, granted: true });
            // The boot id does not matter for votes.
            let from = NodeInstance { node_id: voter, ..protocol.raft().me() };
            protocol.raft_mut().step(from, reply, NOW).expect("votes are never rejected");
        }
    }
    assert!(
        !matches!(protocol.raft().role, RoleState::PreCandidate(_)),
        "lacks the pre-votes of a majority"
    );
}
