//! Converts messages to other nodes into datagrams, and received datagrams into messages.
//!
//! Short messages to one node share a datagram. A message that is too long for a datagram is sent
//! in fragments (`fragment`), and so is client data that may not bypass the congestion window
//! (`bypass`). Forwarded commands are always sent in fragments, because the transport then repairs
//! their loss quickly. Fragments from senders that are not verified are dropped before they use any
//! memory.
//!
//! Each link measures how long its datagrams may be (`path`), and reports how many bytes of entries
//! fit into one (`PathEvent`). The protocol uses this limit to save work. Longer appends still
//! arrive, in fragments. Each link also checks whether groups of datagrams arrive (`grouping`).

mod heartbeat_copy;
mod tags;

use std::net::SocketAddr;

use bytes::Bytes;

use crate::cluster::ready::OutboundMessage;
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::environment::SendWindow;
use crate::raft::message::{AppendEntries, AppendEntriesReply, AppendOutcome, RaftMessage};
use crate::raft::message_size::MIN_LONG_MESSAGE_BYTES;
use crate::types::ids::{ClusterId, NodeId, NodeInstance, Time};
use crate::types::membership::versions::PROTOCOL_VERSION;

use super::catch_up::{CatchUp, PathUsage};
use super::congestion::{Priority, QueueLimit};
use super::crypto::DatagramSealer;
use super::datagram_batch::DatagramBatch;
use super::datagram_writer::{APPEND_OVERHEAD_BYTES, DatagramWriter, SendContext};
use super::fragment::{
    FragmentReceiver, FragmentSender, MAX_LONG_BYTES, ProposalQueue, QueuedKind,
};
use super::frame::{DatagramFrame, Header};
use super::grouping::GroupCheck;
use super::message_bytes::MessageSlice;
use super::message_encoder::MessageEncoder;
use super::path::{DatagramLimits, is_loopback};
use super::{DatagramPart, DecodeError, decode_part};
use crate::cluster::wire::codec;
use crate::transport::datagram_batch::MAX_GROUP_BYTES;

use heartbeat_copy::HeartbeatCopy;
use tags::{is_append_or_chunk_tag, is_proposal_tag, long_tag};

/// A long message is dropped if none of its fragments arrives within this time.
const FRAGMENT_TIMEOUT_US: u64 = 10_000_000;
/// A message that fits into a datagram shares its values with the log if it has at least this much
/// client data, in bytes. Otherwise, copying them is faster.
const MIN_SHARED_MESSAGE_BYTES: usize = 4_096;
/// A link needs no share of a queue if its peer has been silent for this time, in microseconds.
const UNUSED_AFTER_US: u64 = 10_000_000;
/// Maximum number of probes that are answered in one flush.
const MAX_PROBE_ANSWERS: usize = 16;

/// The links to all other nodes. A link is created when it is first needed, and removed when no
/// peer uses its address any more.
#[derive(Debug)]
pub struct Transport {
    own_address: SocketAddr,
    own: NodeInstance,
    limits: DatagramLimits,
    /// Whether the socket sends datagrams in groups.
    has_offload: bool,
    election_timeout_us: u64,
    links: Vec<Link>,
    /// Greater than all message and acknowledgement numbers of removed links.
    next_number: u64,
    context: SendContext,
    encoder: MessageEncoder,
    path_events: Vec<PathEvent>,
    catch_up: CatchUp,
}

/// A change of the path to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathEvent {
    /// An append with this many bytes of entries fits into a datagram.
    AppendLimit {
        /// The address.
        address: SocketAddr,
        /// The number of bytes.
        bytes: usize,
    },
    /// The path drops long datagrams that it supported before.
    Reduced {
        /// The address.
        address: SocketAddr,
        /// Length of the longest datagram that arrived before, in bytes.
        from_bytes: usize,
        /// The new maximum length, in bytes.
        to_bytes: usize,
    },
    /// The path to this address drops groups of datagrams, so they are sent one by one.
    GroupsDropped(SocketAddr),
    /// No peer uses the address any more.
    Removed(SocketAddr),
}

/// Why a part of a datagram was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartError {
    /// It is invalid.
    Invalid(DecodeError),
    /// It is not a message, and its sender is not verified.
    UnverifiedSender,
}

/// The link to one address.
#[derive(Debug)]
struct Link {
    writer: DatagramWriter,
    /// The node instance that sends and receives the fragments. No other link has its node id.
    peer: NodeInstance,
    fragment_sender: FragmentSender,
    fragment_receiver: FragmentReceiver,
    heartbeat_copy: Option<HeartbeatCopy>,
    group_check: GroupCheck,
    /// Received probes that have not been answered yet.
    probes: Vec<u64>,
    /// The last `PathEvent::AppendLimit`, in bytes.
    append_limit: Option<usize>,
}

impl Transport {
    /// Creates the transport of the node instance `own`. `receive_buffer_bytes` is the size of its
    /// socket buffer. The queues in the network must stay shorter than `election_timeout_us`.
    pub fn new(
        own: NodeInstance,
        own_address: SocketAddr,
        limits: DatagramLimits,
        receive_buffer_bytes: usize,
        election_timeout_us: u64,
        sealer: DatagramSealer,
    ) -> Transport {
        Transport {
            own_address,
            own,
            limits,
            has_offload: true,
            election_timeout_us,
            links: Vec::new(),
            next_number: 0,
            context: SendContext::new(sealer, receive_buffer_bytes),
            encoder: MessageEncoder::default(),
            path_events: Vec::new(),
            catch_up: CatchUp::default(),
        }
    }

    /// Sets whether the socket sends datagrams in groups. The default is `true`.
    pub fn set_offload(&mut self, has_offload: bool) {
        self.has_offload = has_offload;
    }

    /// Returns the position of the link to this address, if there is one.
    fn find_link(&self, address: SocketAddr) -> Option<usize> {
        self.links.iter().position(|link| link.writer.address == address)
    }

    /// Returns the position of the link to this address. Creates the link if necessary.
    fn link_to(&mut self, address: SocketAddr) -> usize {
        self.find_link(address).unwrap_or_else(|| {
            self.links.push(Link::new(self.own_address, address, self.limits));
            self.update_queue_limits(self.context.now);
            self.links.len() - 1
        })
    }

    /// Recalculates the queue limit of each link. It depends on the number of peers that answer,
    /// because their links may share one queue in the network.
    fn update_queue_limits(&mut self, now: Time) {
        let answers = |link: &&Link| link.fragment_sender.silence_us(now) < UNUSED_AFTER_US;
        let paths = self.links.iter().filter(answers).count();
        let limit = QueueLimit::new(self.election_timeout_us, paths);
        self.links.iter_mut().for_each(|link| link.fragment_sender.set_queue_limit(limit));
    }

    /// Returns the state of the queue for commands to the node at this address.
    pub fn proposal_queue(&self, address: SocketAddr, now: Time) -> ProposalQueue {
        let link = self.find_link(address).map(|position| &self.links[position]);
        link.map_or(ProposalQueue::EMPTY, |link| link.fragment_sender.proposal_queue(now))
    }

    /// Returns when the oldest long message started that is still arriving from this address.
    pub fn receiving_since(&self, address: SocketAddr, now: Time) -> Option<Time> {
        self.links[self.find_link(address)?].fragment_receiver.receiving_since(now)
    }

    /// Sets the priority of the path to each node. A low one applies only while it helps a path with
    /// a high one (`catch_up`).
    pub fn set_priorities(&mut self, now: Time, priority_of: impl Fn(NodeId) -> Priority) {
        let paths = self.links.iter().map(|link| PathUsage {
            address: link.writer.address,
            priority: priority_of(link.peer.node_id),
            is_window_full: link.fragment_sender.is_window_full(),
            arrived_bytes: link.fragment_sender.arrived_bytes(),
            round_trip_us: link.fragment_sender.round_trip_us(),
        });
        let others_yield = self.catch_up.update(paths, now);
        for link in &mut self.links {
            link.fragment_sender.set_priority(match priority_of(link.peer.node_id) {
                Priority::Low if !others_yield => Priority::Normal,
                priority => priority,
            });
        }
    }

    /// Returns how many bytes of entries or snapshot data may be in flight to each node.
    pub fn send_windows(&self, now: Time) -> impl Iterator<Item = (NodeId, SendWindow)> {
        self.links
            .iter()
            .map(move |link| (link.peer.node_id, link.fragment_sender.send_window(now)))
    }

    /// Drops the commands for previous leaders that have not arrived yet. `leader` is the address of
    /// the current one.
    pub fn drop_proposals(&mut self, leader: Option<SocketAddr>) {
        for link in self.links.iter_mut().filter(|link| Some(link.writer.address) != leader) {
            link.fragment_sender.remove_tagged(is_proposal_tag);
        }
    }

    /// Drops the entries and snapshot data that have not arrived yet.
    pub fn drop_appends_and_chunks(&mut self) {
        for link in &mut self.links {
            link.fragment_sender.remove_tagged(is_append_or_chunk_tag);
        }
    }

    /// Returns the position of the link to a node instance at this address.
    ///
    /// The instance may have moved here from another address. It must never get two messages with
    /// the same id, because it would mix their fragments. The link therefore continues with numbers
    /// that no other link has used. The previous link is released, in case the instance returns.
    fn link_to_instance(&mut self, address: SocketAddr, peer: NodeInstance) -> usize {
        let position = self.link_to(address);
        if self.links[position].peer != peer {
            let numbers = self.links.iter().map(Link::next_number);
            let first = numbers.max().unwrap_or(0).max(self.next_number);
            for link in self.links.iter_mut().filter(|link| link.peer.node_id == peer.node_id) {
                link.set_peer(Envelope::ANYONE, first);
            }
            self.links[position].set_peer(peer, first);
        }
        position
    }

    /// Opens a received datagram. `next_message` then returns the messages in it. The bytes may be
    /// modified. `verified` are the verified node instances.
    #[inline]
    pub fn open<'a>(
        &mut self,
        datagram: &'a mut [u8],
        verified: impl IntoIterator<Item = NodeInstance>,
    ) -> Result<DatagramFrame<'a>, DecodeError> {
        self.context.sealer.open(datagram, verified)
    }

    /// Returns the next message of a datagram, or why a part was dropped. Returns `None` after the
    /// last part. Processes the fragments, acknowledgements and probes before the message.
    ///
    /// `sender` is the address of the datagram's sender if it is verified. The messages must
    /// be processed one by one, because one of them can verify the sender of the next parts.
    pub fn next_message(
        &mut self,
        frame: &mut DatagramFrame<'_>,
        sender: Option<SocketAddr>,
        now: Time,
    ) -> Option<Result<Message, PartError>> {
        let link_to_sender = |transport: &mut Transport| {
            sender.map(|address| transport.link_to_instance(address, frame.header.from))
        };
        let mut link = None;
        for part in frame.parts.by_ref() {
            let part = match decode_part(part, frame.header.version) {
                Ok(DatagramPart::Message(message)) => {
                    if is_mismatch(&message)
                        && let Some(link) = link_to_sender(self)
                    {
                        self.links[link].fragment_sender.on_append_missing(now);
                    }
                    if let Some(link) = sender.and_then(|address| self.find_link(address)) {
                        self.links[link].fragment_sender.on_peer_heard(now);
                    }
                    return Some(Ok(message));
                }
                Ok(part) => part,
                Err(error) => return Some(Err(PartError::Invalid(error))),
            };
            link = link.or_else(|| link_to_sender(self));
            let Some(link) = link else { return Some(Err(PartError::UnverifiedSender)) };
            match self.links[link].receive(part, now) {
                Ok(None) => {}
                Ok(Some(message)) => return Some(Ok(message)),
                Err(error) => return Some(Err(PartError::Invalid(error))),
            }
        }
        None
    }

    /// Adds a message to the current datagram for its receiver, or queues it if it is too long.
    pub fn send(&mut self, message: OutboundMessage, now: Time) {
        let OutboundMessage { address, envelope } = message;
        assert_eq!(envelope.from, self.own, "a message has another sender");
        if let Some(append) = envelope.message.append() {
            assert_terms_are_sorted(append);
        }
        self.context.now = now;
        let position = self.link_to(address);
        let link = &mut self.links[position];
        let Envelope { cluster, from, to, .. } = envelope;
        let header = Header { version: PROTOCOL_VERSION, cluster, from, to };
        if let Some(RaftMessage::Heartbeat(heartbeat)) = envelope.message.raft() {
            let needs_copy = link.fragment_sender.is_congested();
            link.heartbeat_copy = needs_copy.then(|| HeartbeatCopy::new(header, heartbeat, now));
        }
        let client_bytes = envelope.message.client_bytes();
        let kind = match envelope.message {
            Message::Propose(_) if client_bytes < MIN_LONG_MESSAGE_BYTES.get() => {
                QueuedKind::ShortProposal
            }
            Message::Propose(_) => QueuedKind::LongProposal,
            _ => QueuedKind::Other,
        };
        let needs_fragments = client_bytes + APPEND_OVERHEAD_BYTES > link.writer.part_limit()
            || kind != QueuedKind::Other
            || client_bytes > 0 && !link.fragment_sender.try_bypass(client_bytes, now);
        let tag = if needs_fragments { long_tag(&envelope.message, &header) } else { None };
        // Do not send or encode a long message again while it is in transit. Lost fragments are
        // repeated separately. A short proposal that has arrived is cheap to repeat, and the leader
        // may have had no room for it.
        let sender = &link.fragment_sender;
        let is_in_transit = |tag| {
            sender.has_tag(tag) || kind != QueuedKind::ShortProposal && sender.has_arrived(tag, now)
        };
        if tag.is_some_and(|tag| link.peer == envelope.to && is_in_transit(tag)) {
            return;
        }
        let bytes = if tag.is_none() && client_bytes < MIN_SHARED_MESSAGE_BYTES {
            let short = self.encoder.encode_short(&envelope.message);
            if short.len() <= link.writer.part_limit() {
                return link.writer.push(&header, short, &mut self.context);
            }
            Bytes::copy_from_slice(short).into()
        } else {
            self.encoder.encode(envelope.message, now)
        };
        if tag.is_none() && bytes.len() <= link.writer.part_limit() {
            let whole = bytes.slice(0..bytes.len());
            return link.writer.push_joined(&header, (&[], &whole), &mut self.context);
        }
        let position = self.link_to_instance(address, to);
        let link = &mut self.links[position];
        // If the queue is full, the message is lost, like a datagram in a congested network.
        link.fragment_sender.enqueue(tag.unwrap_or(0), kind, bytes, now);
        link.fragment_sender.pace_messages(now);
        link.send_fragments(&header, &mut self.context);
    }

    /// Completes the datagrams of this flush, with all fragments, acknowledgements and probes that
    /// are due, and appends them to `batches`. `peers` are the addresses of all peers with their
    /// verified instances.
    pub fn finish(
        &mut self,
        cluster: ClusterId,
        peers: impl Iterator<Item = (SocketAddr, Option<NodeInstance>)> + Clone,
        now: Time,
        batches: &mut Vec<DatagramBatch>,
    ) {
        self.context.now = now;
        self.encoder.finish();
        for link in &mut self.links {
            let (address, instance) = (link.writer.address, link.peer);
            let header = |to| Header { version: PROTOCOL_VERSION, cluster, from: self.own, to };
            if link.has_fragments_due() {
                // If the receiver has moved to another address, drop the messages. The protocol
                // sends them again if they are still needed.
                if !peers.clone().any(|peer| peer == (address, Some(instance))) {
                    link.clear();
                }
                link.send_fragments(&header(instance), &mut self.context);
            }
            link.writer.complete(&mut self.context);
            let batch = link.writer.take_batch();
            let probed = link.writer.probed;
            let can_probe = || peers.clone().any(|peer| peer == (address, Some(probed)));
            if link.fragment_sender.take_loss() {
                link.group_check.on_loss();
            }
            let has_group = || self.has_offload && batch.as_ref().is_some_and(has_group);
            let round = link.group_check.poll(has_group, link.writer.path.bytes(), now);
            if let Some(mut batch) = batch {
                batch.allows_groups = link.group_check.allows_groups();
                batches.push(batch);
            }
            if !link.probes.is_empty() {
                let header = header(instance);
                link.writer.answer_probes(&header, &mut link.probes, &mut self.context);
                // In a group, the answers might be dropped.
                batches.extend(link.writer.take_batch());
            }
            if let Some(probe) = link.writer.path.poll(now) {
                match can_probe() {
                    true => link.writer.probe(&header(probed), probe, &mut self.context, batches),
                    false => link.writer.path.cancel(),
                }
            }
            if let Some(round) = round.filter(|_| can_probe()) {
                link.writer.probe_groups(&header(probed), round, &mut self.context, batches);
            }
            link.follow_path(now, &mut self.path_events);
        }
        if peers.clone().take(self.links.len()).count() < self.links.len() {
            self.remove_unused_links(|address| peers.clone().any(|peer| peer.0 == address));
        }
    }

    fn remove_unused_links(&mut self, is_used: impl Fn(SocketAddr) -> bool) {
        for link in self.links.extract_if(.., |link| !is_used(link.writer.address)) {
            self.next_number = self.next_number.max(link.next_number());
            self.path_events.push(PathEvent::Removed(link.writer.address));
        }
    }

    /// Drops the incomplete messages of which no new fragments arrive any more, frees unused
    /// buffers, and adapts the queue limits.
    pub fn tick(&mut self, now: Time) {
        self.encoder.tick(now);
        self.update_queue_limits(now);
        for link in &mut self.links {
            link.fragment_receiver.expire(now);
        }
    }

    /// Records that the system rejected a datagram as too long.
    pub fn on_send_rejected(&mut self, to: SocketAddr, bytes: usize, now: Time) {
        if let Some(link) = self.links.iter_mut().find(|link| link.writer.address == to) {
            link.writer.path.on_rejected(bytes, now);
            link.follow_path(now, &mut self.path_events);
        }
    }

    /// Returns the changes of paths since the last call.
    pub fn take_path_events(&mut self) -> Vec<PathEvent> {
        std::mem::take(&mut self.path_events)
    }

    /// Returns when to call `tick` and `finish` next.
    pub fn deadline(&self) -> Time {
        let deadlines = |link: &Link| {
            [
                link.fragment_sender.deadline(),
                link.fragment_receiver.deadline(),
                link.writer.path.deadline(),
            ]
        };
        self.links.iter().flat_map(deadlines).flatten().min().unwrap_or(Time(u64::MAX))
    }

    /// Returns how many bytes of long messages are stored for each link, received ones and queued
    /// ones.
    #[cfg(any(test, feature = "sim"))]
    pub fn stored_bytes(&self) -> impl Iterator<Item = (usize, usize)> {
        self.links.iter().map(|link| {
            (link.fragment_receiver.stored_bytes(), link.fragment_sender.stored_bytes())
        })
    }

    /// Takes back the buffers of sent datagrams.
    pub fn recycle(&mut self, batches: &mut Vec<DatagramBatch>) {
        self.context.buffers.take_back(batches, self.context.now);
    }
}

impl Link {
    fn new(own: SocketAddr, address: SocketAddr, limits: DatagramLimits) -> Link {
        let writer = DatagramWriter::new(own, address, limits);
        let mut fragment_sender =
            FragmentSender::new(writer.part_limit(), MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
        fragment_sender.set_loopback(is_loopback(own, address));
        Link {
            writer,
            peer: Envelope::ANYONE,
            fragment_sender,
            fragment_receiver: FragmentReceiver::new(MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US),
            heartbeat_copy: None,
            group_check: GroupCheck::default(),
            probes: Vec::new(),
            append_limit: None,
        }
    }

    /// Returns whether there are fragments or acknowledgements to send.
    fn has_fragments_due(&self) -> bool {
        self.fragment_receiver.has_acks_due() || !self.fragment_sender.is_empty()
    }

    /// Returns a number that is greater than those of all its messages and acknowledgements.
    fn next_number(&self) -> u64 {
        self.fragment_sender.next_number().max(self.fragment_receiver.next_number())
    }

    /// Assigns the link to another node instance. Messages and acknowledgements are numbered from
    /// `first` on.
    fn set_peer(&mut self, peer: NodeInstance, first: u64) {
        self.clear();
        self.peer = peer;
        self.fragment_sender.number_from(first);
        self.fragment_receiver.number_from(first);
    }

    /// Drops all fragments and unanswered probes. The numbers of messages and acknowledgements
    /// continue, because they must be unique until this node restarts.
    fn clear(&mut self) {
        self.fragment_sender.clear();
        self.fragment_receiver.clear();
        self.heartbeat_copy = None;
        self.probes.clear();
    }

    /// Processes a part. Returns a message if the part contains or completes one.
    fn receive(
        &mut self,
        part: DatagramPart<'_>,
        now: Time,
    ) -> Result<Option<Message>, DecodeError> {
        let mut complete = None;
        match part {
            DatagramPart::Message(message) => return Ok(Some(message)),
            DatagramPart::Fragment(fragment) => {
                complete = self.fragment_receiver.on_fragment(now, &fragment)?;
            }
            DatagramPart::Parity(parity) => {
                complete = self.fragment_receiver.on_parity(now, &parity)?;
            }
            DatagramPart::Restored(restored) => self.fragment_sender.on_restored(now, restored),
            DatagramPart::FragmentAck(ack) => {
                self.fragment_sender.on_ack(now, &ack);
                self.heartbeat_copy.iter_mut().for_each(HeartbeatCopy::on_ack);
            }
            DatagramPart::Probe(number) if self.probes.len() < MAX_PROBE_ANSWERS => {
                self.probes.push(number);
            }
            DatagramPart::Probe(_) => {}
            DatagramPart::ProbeAnswer(answer) => {
                self.writer.path.on_answer(answer.number, now);
                self.group_check.on_answer(answer.number);
                self.fragment_sender
                    .set_peer_buffer((answer.buffer_kib as usize).saturating_mul(1_024));
                self.fragment_sender.set_first_round_trip(self.writer.path.round_trip_us());
            }
        }
        complete.map(|bytes| codec::decode_shared(&bytes)).transpose()
    }

    /// Writes the fragments and acknowledgements that are due.
    fn send_fragments(&mut self, header: &Header, context: &mut SendContext) {
        let (writer, now) = (&mut self.writer, context.now);
        if let Some(copy) = self.heartbeat_copy.take_if(|copy| copy.is_due(now)) {
            writer.push(&copy.header, &copy.encode(now), context);
        }
        self.fragment_receiver.poll_acks(&mut |part| writer.push(header, part, context));
        let mut push = |head: &[u8], data: MessageSlice<'_>| {
            writer.push_joined(header, (head, &data), context)
        };
        self.fragment_sender.poll_joined(now, &mut push);
    }

    /// Adapts all limits if the maximum length of a datagram has changed, and adds the events that
    /// report this.
    fn follow_path(&mut self, now: Time, events: &mut Vec<PathEvent>) {
        self.writer.follow_path();
        let (address, part_bytes) = (self.writer.address, self.writer.part_limit());
        let bytes = part_bytes - APPEND_OVERHEAD_BYTES;
        if self.append_limit.replace(bytes) != Some(bytes) {
            self.fragment_sender.set_part_bytes(part_bytes);
            events.push(PathEvent::AppendLimit { address, bytes });
        }
        if let Some(from_bytes) = self.writer.path.take_reduced(now) {
            let to_bytes = self.writer.path.bytes();
            events.push(PathEvent::Reduced { address, from_bytes, to_bytes });
        }
        if self.group_check.take_warning(now) {
            events.push(PathEvent::GroupsDropped(address));
        }
    }
}

/// Returns whether the system can send two of these datagrams together.
fn has_group(batch: &DatagramBatch) -> bool {
    batch.groups(2, MAX_GROUP_BYTES).any(|(group, length)| group.len() > length)
}

/// The terms in a leader's log never decrease, and never exceed the leader's own term. Followers
/// rely on this when they compare their logs with it.
fn assert_terms_are_sorted(append: &AppendEntries) {
    let entries = append.entries.iter().map(|entry| entry.term);
    let terms = std::iter::once(append.prev_log_term).chain(entries).chain([append.term]);
    assert!(terms.is_sorted(), "wrong terms after entry {}", append.prev_log_index);
}

/// Returns whether the peer received an append before its predecessor, so that it must be sent
/// again. Long messages can overtake each other when some of their fragments are lost.
fn is_mismatch(message: &Message) -> bool {
    matches!(
        message,
        Message::Raft(RaftMessage::AppendEntriesReply(AppendEntriesReply {
            outcome: AppendOutcome::Mismatch { .. },
            ..
        }))
    )
}

#[cfg(test)]
mod tests;
