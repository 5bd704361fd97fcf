//! The messages in the network, and which of them may still have an effect.

use std::fmt;
use std::hash::{Hash, Hasher};

use super::bounds::Bounds;
use super::model::ModelState;
use super::node::{ModelNode, digest, log_name, node_index_of};
use crate::cluster::wire::message::Hello;
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::message::{AppendOutcome, RaftMessage};
use crate::raft::role_state::RoleState;
use crate::tests::protocol::plan::name;
use crate::types::ids::NodeInstance;

/// A message in the network. Packets with equal receivers and envelopes are equal.
pub struct Packet {
    pub digest: u64,
    /// Index of the sending node.
    pub from: usize,
    /// Index of the node at the destination address, whichever instance is addressed.
    pub to: usize,
    pub envelope: Envelope,
}

impl Packet {
    pub fn new(to: usize, envelope: Envelope) -> Packet {
        let from = node_index_of(envelope.from.node_id);
        Packet { digest: digest(&(to, &envelope)), from, to, envelope }
    }

    pub fn hello(&self) -> Option<&Hello> {
        match &self.envelope.message {
            Message::Hello(hello) => Some(hello),
            _ => None,
        }
    }

    /// Returns the challenge in this packet, if there is one.
    pub fn challenge(&self) -> Option<u64> {
        self.hello().map(|hello| hello.challenge).filter(|challenge| *challenge != 0)
    }

    /// Returns whether this is a request for a vote or a pre-vote.
    pub fn requests_vote(&self) -> bool {
        matches!(
            self.envelope.message,
            Message::Raft(RaftMessage::RequestVote(_) | RaftMessage::PreVote(_))
        )
    }
}

impl PartialEq for Packet {
    fn eq(&self, other: &Packet) -> bool {
        self.digest == other.digest
    }
}

impl Eq for Packet {}

impl Hash for Packet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.digest.hash(state);
    }
}

impl fmt::Debug for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Envelope { cluster, from, to, message } = &self.envelope;
        let to = match *to {
            NodeInstance::ANYONE => name(self.to),
            instance => log_name(instance.node_id),
        };
        write!(f, "{}->{to} of {cluster} {message:?}", log_name(from.node_id))
    }
}

/// Selects the messages that verify nodes and bootstrap the cluster.
pub fn bootstrap(packet: &Packet) -> bool {
    matches!(packet.envelope.message, Message::Hello(_) | Message::Bootstrapped(_))
}

/// Selects the messages of `bootstrap`, and votes, pre-votes and the requests for them.
pub fn votes(packet: &Packet) -> bool {
    use RaftMessage::{PreVote, PreVoteReply, RequestVote, RequestVoteReply};
    let message = packet.envelope.message.raft();
    bootstrap(packet)
        || matches!(
            message,
            Some(PreVote(_) | PreVoteReply(_) | RequestVote(_) | RequestVoteReply(_))
        )
}

/// Selects the messages of `votes`, and appends with their replies. Followers learn of a commit
/// with the next append.
pub fn entries(packet: &Packet) -> bool {
    use RaftMessage::{AppendEntries, AppendEntriesReply};
    votes(packet)
        || matches!(packet.envelope.message.raft(), Some(AppendEntries(_) | AppendEntriesReply(_)))
}

/// Selects the messages of `entries`, and commit notices.
pub fn commits(packet: &Packet) -> bool {
    entries(packet)
        || matches!(packet.envelope.message, Message::Raft(RaftMessage::CommitNotice(_)))
}

/// Selects all messages except for heartbeats. To a voter, an append without entries is equivalent
/// to a heartbeat.
pub fn all_but_heartbeats(packet: &Packet) -> bool {
    !matches!(packet.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
}

pub fn all(_: &Packet) -> bool {
    true
}

/// Raft Figure 8: nodes a and c reach only b, and never each other.
pub fn figure_8(packet: &Packet) -> bool {
    all_but_heartbeats(packet) && (packet.from == 1 || packet.to == 1)
}

impl ModelState {
    /// Adds a packet to the network.
    pub fn post(&mut self, packet: &'static Packet) {
        if let Err(position) = self.position(packet) {
            self.network.insert(position, packet);
        }
    }

    /// Returns the position of a packet in the network, or where to insert it.
    pub fn position(&self, packet: &Packet) -> Result<usize, usize> {
        self.network.binary_search_by_key(&packet.digest, |other| other.digest)
    }

    fn is_running(&self, instance: NodeInstance) -> bool {
        self.nodes.iter().any(|node| node.me() == instance)
    }

    /// Returns whether the packet is a challenge whose sender still waits for the reply.
    pub fn is_challenge_pending(&self, packet: &Packet) -> bool {
        let sender = &self.nodes[packet.from];
        let is_pending = |value: u64| sender.facts.challenges[packet.to].contains(&value);
        sender.me() == packet.envelope.from && packet.challenge().is_some_and(is_pending)
    }

    /// Returns whether the packet may have an effect: a challenge whose sender still waits, the
    /// reply to such a challenge, or another message to a current instance that has not verified a
    /// later instance of the sender. In runs with verification, outdated messages have no effect
    /// either (`is_outdated`).
    pub fn is_useful(&self, packet: &Packet, bounds: &Bounds) -> bool {
        let receiver = &self.nodes[packet.to];
        let is_addressed = packet.envelope.to == receiver.me();
        let verified = receiver.facts.verified[packet.from];
        match packet.hello() {
            Some(hello) if hello.challenge != 0 => self.is_challenge_pending(packet),
            Some(hello) => {
                is_addressed && receiver.facts.challenges[packet.from].contains(&hello.answer)
            }
            None => {
                is_addressed
                    && verified <= packet.envelope.from.boot_id.0
                    && !(bounds.explores_verification()
                        && is_outdated(receiver, packet, self.is_running(packet.envelope.from)))
            }
        }
    }

    /// Returns whether the receiver has verified the sender or may still do so, because the sender
    /// is running or its reply to a challenge is in transit.
    pub fn may_be_verified(&self, packet: &Packet) -> bool {
        let replied = |other: &&'static Packet| {
            other.hello().is_some_and(|hello| hello.answer != 0)
                && (other.envelope.from, other.to) == (packet.envelope.from, packet.to)
        };
        self.may_arrive(packet)
            || self.is_running(packet.envelope.from)
            || self.network.iter().any(replied)
    }

    /// Returns whether the receiver processes the packet: it is a reply to a challenge, or its
    /// sender is verified.
    pub fn may_arrive(&self, packet: &Packet) -> bool {
        match packet.hello() {
            Some(hello) => hello.answer != 0,
            None => {
                let verified = self.nodes[packet.to].facts.verified[packet.from];
                verified == packet.envelope.from.boot_id.0
            }
        }
    }
}

/// Returns whether a packet will never have an effect again. This depends only on values that never
/// decrease in an instance: its term, the start of its log, and the matched entries.
fn is_outdated(node: &ModelNode, packet: &Packet, is_sender_running: bool) -> bool {
    let term = node.protocol.raft().term();
    let of_leader = match &node.protocol.raft().role {
        RoleState::Leader(leader) => Some(leader.progress().get(&packet.envelope.from.node_id)),
        _ => None,
    };
    match &packet.envelope.message {
        // The node already has the record.
        Message::Bootstrapped(_) => !node.facts.log.is_empty(),
        // The packet could only inform its sender of a newer term, but the sender has ended.
        Message::Raft(RaftMessage::RequestVote(m)) => m.term < term && !is_sender_running,
        Message::Raft(RaftMessage::AppendEntries(m)) => m.term < term && !is_sender_running,
        // A node that is no longer a candidate does not become one again in the same term.
        Message::Raft(RaftMessage::RequestVoteReply(m)) => {
            let is_candidate = matches!(node.protocol.raft().role, RoleState::Candidate(_));
            m.term < term || m.term == term && !(m.granted && is_candidate)
        }
        // A leader that has stepped down does not lead again in the same term. An instance that has
        // ended and is not a member never becomes a member.
        Message::Raft(RaftMessage::AppendEntriesReply(m)) if m.term == term => {
            match (&m.outcome, of_leader) {
                (AppendOutcome::Stale, _) | (_, None) => true,
                (_, Some(None)) => !is_sender_running,
                (AppendOutcome::Mismatch { prev_log_index, .. }, Some(Some(progress))) => {
                    *prev_log_index <= progress.match_index()
                }
                (AppendOutcome::Matched { .. }, Some(Some(_))) => false,
            }
        }
        Message::Raft(RaftMessage::AppendEntriesReply(m)) => m.term < term,
        Message::Raft(RaftMessage::CommitNotice(m)) => m.term < term,
        _ => false,
    }
}
