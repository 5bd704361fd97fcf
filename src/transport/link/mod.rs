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

use std::net::SocketAddr;

use bytes::Bytes;

use crate::cluster::wire::codec;
use crate::cluster::wire::message::{Envelope, FetchChunkReply, Message};
use crate::cluster::wire::outbox::OutboundMessage;
use crate::raft::environment::SendWindow;
use crate::raft::message::{
    AppendEntries, AppendEntriesReply, AppendOutcome, InstallSnapshot, RaftMessage,
};
use crate::raft::message_size::MIN_LONG_MESSAGE_BYTES;
use crate::transport::datagram_batch::MAX_GROUP_BYTES;
use crate::types::ids::{ClusterId, NodeId, NodeInstance, Time};
use crate::types::membership::versions::PROTOCOL_VERSION;

use self::heartbeat_copy::HeartbeatCopy;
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
use super::{DatagramPart, decode_part};
use crate::types::encoding::DecodeError;

/// A long message is dropped if none of its fragments arrives within this time.
const FRAGMENT_TIMEOUT_US: u64 = 10_000_000;
/// A message that fits into a datagram shares its values with the log if it has at least this much
/// client data, in bytes. Otherwise, copying them is faster.
const MIN_SHARED_MESSAGE_BYTES: usize = 4_096;
/// A link needs no share of a queue if its peer has been silent for this time, in microseconds.
const UNUSED_AFTER_US: u64 = 10_000_000;
/// Maximum number of probes that are answered in one flush.
const MAX_PROBE_ANSWERS: usize = 16;

/// A tag identifies a long message, so that a link does not queue one that is already in transit.
/// The upper half of a tag is the kind of its message.
const KIND_BITS: u64 = u64::MAX << 32;
const APPEND_TAG: u64 = 1 << 32;
const PROPOSE_TAG: u64 = 2 << 32;
const CHUNK_TAG: u64 = 3 << 32;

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
    pub(super) links: Vec<Link>,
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
pub(super) struct Link {
    writer: DatagramWriter,
    /// The node instance that sends and receives the fragments. No other link has its node id.
    peer: NodeInstance,
    pub(super) fragment_sender: FragmentSender,
    pub(super) fragment_receiver: FragmentReceiver,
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
    pub(super) fn find_link(&self, address: SocketAddr) -> Option<usize> {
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

/// Returns a tag that identifies a message which may need fragments. Appends are identified by
/// their range of entries, because a leader never rewrites its log within a term. Operations are
/// identified by their first bytes, which contain session and sequence number. The tag is never 0.
/// Returns `None` for messages without client data, which are normally short.
fn long_tag(message: &Message, header: &Header) -> Option<u64> {
    let mut hasher = crc32fast::Hasher::new();
    match message {
        Message::Raft(RaftMessage::AppendEntries(append)) => {
            let count = append.entries.len() as u64;
            for number in [append.prev_log_index.0, count, append.term.0, header.from.boot_id.0] {
                hasher.update(&number.to_le_bytes());
            }
            Some(APPEND_TAG | u64::from(hasher.finalize()))
        }
        Message::Propose(propose) => {
            for operation in &propose.operations {
                hasher.update(&operation[..operation.len().min(32)]);
            }
            Some(PROPOSE_TAG | u64::from(hasher.finalize()))
        }
        Message::Raft(RaftMessage::InstallSnapshot(chunk)) => {
            for number in [chunk.id.index.0, chunk.id.term.0, chunk.offset] {
                hasher.update(&number.to_le_bytes());
            }
            Some(CHUNK_TAG | u64::from(hasher.finalize()))
        }
        Message::FetchChunkReply(FetchChunkReply { follower, chunk }) => {
            let InstallSnapshot { term, id, offset, data, .. } = chunk;
            for number in [term.0, follower.0, id.index.0, *offset, data.length()] {
                hasher.update(&number.to_le_bytes());
            }
            Some(CHUNK_TAG | u64::from(hasher.finalize()))
        }
        _ => None,
    }
}

/// Returns whether a tag belongs to a message with forwarded commands.
fn is_proposal_tag(tag: u64) -> bool {
    tag & KIND_BITS == PROPOSE_TAG
}

/// Returns whether a tag belongs to a message with entries or snapshot data.
fn is_append_or_chunk_tag(tag: u64) -> bool {
    matches!(tag & KIND_BITS, APPEND_TAG | CHUNK_TAG)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::wire::message::MembershipHint;
    use crate::transport::fragment::QueueRoom;

    use crate::transport::testing::datagrams;
    use crate::types::ids::{BootId, Index, Term};
    use crate::types::log_entry::{LogEntry, Payload};
    use crate::types::membership::{Member, MemberRole, Membership};

    const CLUSTER: ClusterId = ClusterId(1);

    fn instance(number: u64) -> NodeInstance {
        NodeInstance { node_id: NodeId(number), boot_id: BootId(number) }
    }

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    /// Returns the transport of node 1.
    fn transport(own_address: &str) -> Transport {
        let (own, limits) = (instance(1), DatagramLimits::WHOLE);
        Transport::new(
            own,
            address(own_address),
            limits,
            8 << 20,
            150_000,
            DatagramSealer::new(None, own),
        )
    }

    /// Returns a message from node 1 to node 2.
    fn to_node_2(address: SocketAddr, message: Message) -> OutboundMessage {
        let (from, to) = (instance(1), instance(2));
        OutboundMessage { address, envelope: Envelope { cluster: CLUSTER, from, to, message } }
    }

    fn append(index: u64, length: usize) -> Message {
        let payload = Payload::Client(vec![b'x'; length].into());
        Message::Raft(RaftMessage::AppendEntries(AppendEntries {
            term: Term(1),
            seq: 1,
            prev_log_index: Index(index),
            prev_log_term: Term(1),
            leader_commit: Index(1),
            entries: vec![LogEntry { term: Term(1), payload }].into(),
        }))
    }

    /// Completes all datagrams. Node 2 is the only peer, and is verified at this address.
    fn finish(transport: &mut Transport, node_2: SocketAddr) -> Vec<Vec<u8>> {
        let mut batches = Vec::new();
        let peers = [(node_2, Some(instance(2)))].into_iter();
        transport.finish(CLUSTER, peers, Time(0), &mut batches);
        assert!(batches.iter().all(|batch| batch.to == node_2));
        datagrams(&batches).map(|(_, datagram)| datagram.to_vec()).collect()
    }

    #[test]
    fn an_append_that_does_not_fit_starts_a_new_datagram() {
        let there = address("127.0.0.1:2");
        let mut transport = transport("127.0.0.1:1");
        let link = transport.link_to(there);
        transport.links[link].fragment_sender.set_peer_buffer(8 << 20);
        for index in 1..=3 {
            transport.send(to_node_2(there, append(index, 40_000)), Time(0));
        }
        let datagrams = finish(&mut transport, there);
        let lengths: Vec<usize> = datagrams.iter().map(Vec::len).collect();
        assert!(lengths.len() == 3 && lengths.iter().all(|length| *length > 40_000), "{lengths:?}");
    }

    #[test]
    fn short_appends_do_not_overflow_the_buffer_of_the_receiver() {
        let there = address("127.0.0.1:2");
        let mut transport = transport("127.0.0.1:1");
        for index in 1..=20 {
            transport.send(to_node_2(there, append(index, 50_000)), Time(0));
        }
        let bytes: usize = finish(&mut transport, there).iter().map(Vec::len).sum();
        assert!((200_000..425_984).contains(&bytes), "{bytes}");
        assert!(transport.links[0].has_fragments_due(), "the other appends wait");
    }

    /// On a long path, waiting for the window would cost whole round trips.
    #[test]
    fn a_burst_of_tiny_appends_bypasses_the_window() {
        let there = address("10.0.0.2:1");
        let mut transport = transport("10.0.0.1:1");
        for index in 1..=200 {
            transport.send(to_node_2(there, append(index, 10)), Time(0));
        }
        assert!(!transport.links[0].has_fragments_due());
    }

    #[test]
    fn the_limit_of_the_bypass_depends_on_the_addresses_and_not_on_the_datagrams() {
        let bypassed_kib = |own, there, datagram_bytes, buffer_bytes| {
            let limits = DatagramLimits::all(datagram_bytes);
            let mut sender = Link::new(address(own), address(there), limits).fragment_sender;
            sender.set_peer_buffer(buffer_bytes);
            (0..4_096).filter(|_| sender.try_bypass(1_024, Time(0))).count()
        };
        for bytes in [1_400, 60_000] {
            assert_eq!(bypassed_kib("10.0.0.1:1", "10.0.0.2:1", bytes, 16 << 20), 128);
            assert_eq!(bypassed_kib("127.0.0.1:1", "10.0.0.2:1", bytes, 16 << 20), 128);
            assert_eq!(bypassed_kib("127.0.0.1:1", "127.0.0.1:2", bytes, 16 << 20), 2_048);
            assert_eq!(bypassed_kib("127.0.0.1:1", "127.0.0.1:2", bytes, 1 << 20), 256);
        }
    }

    #[test]
    fn an_acknowledged_fragment_opens_the_bypass_again() {
        let limits = DatagramLimits::WHOLE;
        let mut sender =
            Link::new(address("10.0.0.1:1"), address("10.0.0.2:1"), limits).fragment_sender;
        sender.set_peer_buffer(8 << 20);
        let bypassed_kib = |sender: &mut FragmentSender, now| {
            (0..1_024).filter(|_| sender.try_bypass(1_024, Time(now))).count()
        };
        assert_eq!([0, 100_000].map(|now| bypassed_kib(&mut sender, now)), [128, 0]);
        let mut receiver = FragmentReceiver::new(MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
        sender.push(1, Bytes::from_static(b"append"));
        sender.poll(Time(100_000), &mut |part| {
            if let Ok(DatagramPart::Fragment(fragment)) = decode_part(part, PROTOCOL_VERSION) {
                receiver.on_fragment(Time(0), &fragment).expect("it is accepted");
            }
        });
        receiver.poll_acks(&mut |part| {
            if let Ok(DatagramPart::FragmentAck(ack)) = decode_part(part, PROTOCOL_VERSION) {
                sender.on_ack(Time(101_000), &ack);
            }
        });
        assert_eq!(bypassed_kib(&mut sender, 200_000), 64);
    }

    /// Found by a review: the whole round trip of the first probe counted as a queue.
    #[test]
    fn short_proposals_exceed_the_window_of_an_unused_link() {
        let mut sender = FragmentSender::new(1_348, MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
        sender.set_first_round_trip(100_000);
        for tag in 0..50 {
            sender.enqueue(
                tag,
                QueuedKind::ShortProposal,
                Bytes::from(vec![7; 1_000]).into(),
                Time(0),
            );
        }
        let mut sent = 0;
        sender.poll(Time(0), &mut |_| sent += 1);
        assert_eq!(sent, 50);
    }

    /// Found by a review: the links to former members reduced the minimum windows for good.
    #[test]
    fn only_peers_that_answer_share_the_queue() {
        let mut leader = transport("10.0.0.1:1");
        let links = (2..10).map(|host| leader.link_to(address(&format!("10.0.0.{host}:1"))));
        assert_eq!(links.count(), 8);
        let bypassed_kib = |leader: &mut Transport, link: usize, now| {
            let sender = &mut leader.links[link].fragment_sender;
            sender.set_peer_buffer(8 << 20);
            (0..1_024).filter(|_| sender.try_bypass(1_024, now)).count()
        };
        for (now, answering, kib) in [(Time(60_000_000), 8, 32), (Time(120_000_000), 4, 64)] {
            for link in &mut leader.links[..answering] {
                link.fragment_sender.on_peer_heard(now);
            }
            leader.tick(now);
            assert_eq!(bypassed_kib(&mut leader, answering - 1, now), kib);
        }
    }

    /// Fragments would need acknowledgements, and could delay the appends.
    #[test]
    fn short_appends_bypass_the_window_after_a_reply_or_a_pause() {
        let there = address("127.0.0.1:2");
        let (mut leader, mut follower) = (transport("127.0.0.1:1"), transport("127.0.0.1:2"));
        follower.send(to_node_2(there, Message::Stopping), Time(0));
        let mut reply = finish(&mut follower, there).remove(0);
        let link = leader.link_to(there);
        leader.links[link].fragment_sender.set_first_round_trip(10);
        for index in 1..=20 {
            let now = Time(index * 10);
            leader.send(to_node_2(there, append(index, 50_000)), now);
            let mut frame = leader.open(&mut reply, []).expect("a frame");
            assert!(leader.next_message(&mut frame, Some(there), now).is_some());
        }
        for index in 21..=40 {
            leader.send(to_node_2(there, append(index, 50_000)), Time(index * 1_000));
        }
        assert!(!leader.links[0].has_fragments_due());
    }

    /// The congestion window can only respond to further losses if it sees them.
    #[test]
    fn short_appends_are_sent_as_fragments_after_a_loss() {
        let there = address("10.0.0.2:1");
        let (mut leader, mut follower) = (transport("10.0.0.1:1"), transport("10.0.0.2:1"));
        let (prev_log_index, hint_index, hint_term) = (Index(2), Index(1), Term(1));
        let outcome = AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term };
        let reply = AppendEntriesReply { term: Term(1), seq: 1, outcome };
        follower
            .send(to_node_2(there, Message::Raft(RaftMessage::AppendEntriesReply(reply))), Time(0));
        let mut reply = finish(&mut follower, there).remove(0);
        let mut frame = leader.open(&mut reply, []).expect("a frame");
        assert!(leader.next_message(&mut frame, Some(there), Time(0)).is_some());
        leader.send(to_node_2(there, append(1, 10)), Time(0));
        assert!(leader.links[0].has_fragments_due());
    }

    /// After a timeout, the leader starts at the same entry, but may send more entries.
    #[test]
    fn only_an_append_with_the_same_entries_is_a_repetition() {
        let there = address("10.0.0.2:1");
        let mut transport = transport("10.0.0.1:1");
        let mut longer = append(1, 3_000);
        if let Message::Raft(RaftMessage::AppendEntries(append)) = &mut longer {
            append.entries.to_mut().extend_from_within(..);
        }
        for message in [append(1, 3_000), append(1, 3_000), longer] {
            transport.send(to_node_2(there, message), Time(0));
        }
        assert_eq!(QueueRoom::MAX.messages - transport.links[0].fragment_sender.room().messages, 2);
    }

    /// Each entry is too long to share an append with another one.
    #[test]
    fn a_whole_window_fits_into_the_queue_while_the_window_is_open() {
        let there = address("10.0.0.2:1");
        let mut transport = transport("10.0.0.1:1");
        let mut indexes = 1..;
        while transport.send_windows(Time(0)).all(|(_, window)| window.bytes > 0) {
            transport.send(to_node_2(there, append(indexes.next().unwrap(), 2_000)), Time(0));
        }
        for index in indexes.take(crate::raft::progress::MAX_WINDOW.div_ceil(29_500)) {
            assert!(
                transport.links[0].fragment_sender.room().take(29_500),
                "no room for entry {index}"
            );
            transport.send(to_node_2(there, append(index, 29_500)), Time(0));
        }
    }

    /// A member that has moved is still the same instance, and ignores messages with numbers that
    /// it has seen.
    #[test]
    fn long_messages_to_a_new_address_have_new_numbers() {
        let mut transport = transport("10.0.0.1:1");
        let mut receiver = FragmentReceiver::new(MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
        let mut arrived = 0;
        for (number, there) in ["10.0.0.2:1", "10.0.0.3:1", "10.0.0.2:1"].into_iter().enumerate() {
            let there = address(there);
            transport.send(to_node_2(there, append(number as u64, 3_000)), Time(0));
            for datagram in finish(&mut transport, there) {
                let frame = crate::transport::testing::open(&datagram);
                for part in frame.expect("a frame").parts {
                    let part = decode_part(part, PROTOCOL_VERSION);
                    // Datagrams can also contain probes.
                    let Ok(DatagramPart::Fragment(fragment)) = part else { continue };
                    let whole = receiver.on_fragment(Time(0), &fragment).expect("it is accepted");
                    arrived += usize::from(whole.is_some());
                }
            }
            assert_eq!(arrived, number + 1);
            // Another node instance uses this address now.
            transport.link_to_instance(there, instance(3));
        }
    }

    /// Fragments are not sent repeatedly to an address that the receiver has left.
    #[test]
    fn long_messages_to_an_old_address_are_dropped() {
        let there = address("10.0.0.2:1");
        let mut transport = transport("10.0.0.1:1");
        let link = transport.link_to_instance(there, instance(2));
        transport.links[link].fragment_sender.push(1, Bytes::from(vec![b'x'; 3_000]));
        let mut batches = Vec::new();
        transport.finish(CLUSTER, [(there, None)].into_iter(), Time(0), &mut batches);
        assert!(batches.is_empty(), "node 2 is not verified at this address");
        assert!(!transport.links[link].has_fragments_due());
    }

    /// A former member had the same address as node 2, and is still a verified peer. It has stopped,
    /// so it would not answer.
    #[test]
    fn probes_are_sent_to_the_receiver_of_long_datagrams() {
        let there = address("10.0.0.2:1");
        let mut transport = transport("10.0.0.1:1");
        transport.send(to_node_2(there, append(1, 1_000)), Time(0));
        let peers = [(there, Some(instance(3))), (there, Some(instance(2)))].into_iter();
        let mut probes = 0;
        for now in [0, 10_000_000] {
            let mut batches = Vec::new();
            transport.finish(CLUSTER, peers.clone(), Time(now), &mut batches);
            for (_, datagram) in datagrams(&batches) {
                let frame = crate::transport::testing::open(datagram);
                let frame = frame.expect("a frame");
                assert_eq!(frame.header.to, instance(2));
                let parts = frame.parts.map(|part| decode_part(part, PROTOCOL_VERSION));
                probes += parts.filter(|part| matches!(part, Ok(DatagramPart::Probe(_)))).count();
            }
        }
        assert!(probes > 1, "only the mark in the long datagram");
    }

    /// The messages are too long for a datagram, and are sent until no more fragments may be in
    /// flight. This must not create frames without parts.
    #[test]
    fn a_full_queue_does_not_create_empty_frames() {
        let there = address("10.0.0.2:1");
        let member = |number: u64| Member {
            name: format!("{number:060}"),
            address: there.into(),
            node_id: Some(NodeId(number)),
            role: MemberRole::Learner,
        };
        let members = Membership::new(CLUSTER, (1..=100).map(member).collect());
        let hint = Message::MembershipHint(MembershipHint { index: Index(1), members });
        let mut transport = transport("10.0.0.1:1");
        let mut sent = 0;
        for _ in 0..100 {
            transport.send(to_node_2(there, hint.clone()), Time(0));
            sent += finish(&mut transport, there).len();
        }
        assert!((1..100).contains(&sent), "{sent}");
    }

    /// Sends a value of 3,000 equal bytes to node 2, and returns the datagrams. There is a second
    /// peer without a link, such as a former member, so the transport keeps one unused link.
    fn send_value(transport: &mut Transport, node_2: SocketAddr, byte: u8) -> Vec<Vec<u8>> {
        let mut message = append(byte.into(), 0);
        if let Message::Raft(RaftMessage::AppendEntries(append)) = &mut message {
            append.entries.to_mut()[0].payload = Payload::Client(vec![byte; 3_000].into());
        }
        transport.send(to_node_2(node_2, message), Time(0));
        let peers = [(node_2, Some(instance(2))), (address("10.0.0.9:1"), None)];
        let mut batches = Vec::new();
        transport.finish(CLUSTER, peers.into_iter(), Time(0), &mut batches);
        datagrams(&batches).map(|(_, datagram)| datagram.to_vec()).collect()
    }

    /// Returns the values in the appends that these datagrams complete.
    fn reassemble(receiver: &mut FragmentReceiver, datagrams: &[Vec<u8>]) -> Vec<Payload> {
        let parts = datagrams
            .iter()
            .flat_map(|datagram| crate::transport::testing::open(datagram).unwrap().parts);
        let complete = |part| match decode_part(part, PROTOCOL_VERSION).unwrap() {
            DatagramPart::Fragment(fragment) => receiver.on_fragment(Time(0), &fragment).unwrap(),
            _ => None,
        };
        let messages = parts.filter_map(complete).map(|it| codec::decode_shared(&it).unwrap());
        messages.map(|message| message.append().unwrap().entries[0].payload.clone()).collect()
    }

    /// Found by a review: the old link used a message id again, and the follower stored an entry
    /// that consisted of two values.
    #[test]
    fn messages_are_not_mixed_if_a_peer_returns_to_an_earlier_address() {
        let (first, second) = (address("10.0.0.2:1"), address("10.0.0.3:1"));
        let mut transport = transport("10.0.0.1:1");
        let mut receiver = FragmentReceiver::new(MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
        let is_only = |values: Vec<_>, byte| values == [Payload::Client(vec![byte; 3_000].into())];
        assert!(is_only(reassemble(&mut receiver, &send_value(&mut transport, first, 1)), 1));
        // The second path fails after one datagram.
        assert!(reassemble(&mut receiver, &send_value(&mut transport, second, 2)[..1]).is_empty());
        assert!(is_only(reassemble(&mut receiver, &send_value(&mut transport, first, 3)), 3));
    }

    #[test]
    fn only_the_current_address_of_a_peer_has_a_send_window() {
        let mut transport = transport("10.0.0.1:1");
        send_value(&mut transport, address("10.0.0.2:1"), 0);
        for byte in 1..200 {
            send_value(&mut transport, address("10.0.0.3:1"), byte);
        }
        let windows = transport.send_windows(Time(0)).filter(|(node, _)| *node == NodeId(2));
        assert_eq!(windows.map(|(_, window)| window.bytes).collect::<Vec<_>>(), [0]);
    }

    /// Found with real disks: all appends bypassed the congestion window, so it never grew. A follower
    /// whose window had started small kept needing snapshots.
    #[test]
    fn the_send_window_on_loopback_includes_what_bypasses_the_congestion_window() {
        let windows_kib = |own, peer| {
            let mut transport = transport(own);
            let link = transport.link_to(address(peer));
            let sender = &mut transport.links[link].fragment_sender;
            sender.set_peer_buffer(4 << 20);
            [Priority::Normal, Priority::High].map(|priority| {
                sender.set_priority(priority);
                sender.send_window(Time(0)).bytes >> 10
            })
        };
        assert_eq!(windows_kib("127.0.0.1:1", "127.0.0.1:2"), [1_024, 2_048]);
        assert_eq!(windows_kib("10.0.0.1:1", "10.0.0.2:1"), [256, 256]);
    }

    #[test]
    fn a_window_is_full_only_while_fragments_wait_for_it() {
        let there = address("10.0.0.2:1");
        let mut transport = transport("10.0.0.1:1");
        let link = transport.link_to(there);
        let is_full = [(1, 3_000), (2, 100_000)].map(|(index, length)| {
            transport.send(to_node_2(there, append(index, length)), Time(0));
            transport.links[link].fragment_sender.is_window_full()
        });
        assert_eq!(is_full, [false, true]);
        transport.links[link].clear();
        assert!(!transport.links[link].fragment_sender.is_window_full(), "no fragment waits");
    }

    /// The system forwards or drops the datagrams of a batch together.
    #[test]
    fn each_probe_is_sent_in_a_batch_of_its_own() {
        let there = address("127.0.0.1:2");
        let mut transport = transport("127.0.0.1:1");
        transport.send(to_node_2(there, append(1, 1_000)), Time(0));
        finish(&mut transport, there);
        // The mark was not answered.
        transport.send(to_node_2(there, append(2, 1_000)), Time(60_000));
        let (peers, mut batches) = ([(there, Some(instance(2)))], Vec::new());
        transport.finish(CLUSTER, peers.into_iter(), Time(60_000), &mut batches);
        assert_eq!(batches.iter().map(DatagramBatch::len).collect::<Vec<_>>(), [1, 1, 1]);
    }

    /// A link sends a heartbeat twice only if its path is congested.
    mod heartbeats {
        use super::*;
        use crate::raft::message::Heartbeat;
        use crate::transport::fragment::FragmentAck;
        use crate::transport::fragment::parity::Restored;

        /// Sends an append of this length and a heartbeat. Two acknowledgements arrive at the time `acks_at`.
        /// Returns the number of heartbeats that are sent before them, and after each of them.
        fn heartbeats(append_bytes: usize, has_loss: bool, acks_at: Time) -> [usize; 3] {
            let (there, mut receiver) = (address("10.0.0.2:1"), transport("10.0.0.2:1"));
            let mut sender = transport("10.0.0.1:1");
            sender.limits = DatagramLimits::all(1_400);
            sender.send(to_node_2(there, append(1, append_bytes)), Time(0));
            if has_loss {
                sender.links[0].fragment_sender.on_restored(Time(0), Restored { id: 1, index: 0 });
            }
            let heartbeat = Message::Raft(RaftMessage::Heartbeat(Heartbeat::default()));
            sender.send(to_node_2(there, heartbeat), Time(0));
            [(0, Time(0)), (1, acks_at), (2, acks_at)].map(|(number, now)| {
                if number > 0 {
                    let (newest_order, prefix) = (number, number);
                    let ack = FragmentAck { id: 1, number, newest_order, prefix, following: &[] };
                    sender.links[0]
                        .receive(DatagramPart::FragmentAck(ack), now)
                        .expect("a valid part");
                }
                let (mut batches, mut count) = (Vec::new(), 0);
                sender.finish(CLUSTER, [(there, Some(instance(2)))].into_iter(), now, &mut batches);
                for (_, datagram) in datagrams(&batches) {
                    let mut bytes = datagram.to_vec();
                    let mut frame = receiver.open(&mut bytes, []).expect("a valid datagram");
                    while let Some(message) = receiver.next_message(&mut frame, None, now) {
                        if let Ok(Message::Raft(RaftMessage::Heartbeat(heartbeat))) = message {
                            assert_eq!(
                                heartbeat.quorum_age_us, now.0,
                                "the age includes the delay"
                            );
                            count += 1;
                        }
                    }
                }
                count
            })
        }

        #[test]
        fn one_copy_follows_the_next_acknowledgement() {
            assert_eq!(heartbeats(100_000, true, Time(100_000)), [1, 1, 0]);
        }

        #[test]
        fn a_copy_needs_both_a_loss_and_a_full_window() {
            assert_eq!(heartbeats(100_000, false, Time(1_000)), [1, 0, 0]);
            assert_eq!(heartbeats(5_000, true, Time(1_000)), [1, 0, 0]);
        }

        #[test]
        fn an_old_heartbeat_is_not_sent_again() {
            assert_eq!(heartbeats(100_000, true, Time(100_001)), [1, 0, 0]);
        }
    }

    /// Tests how a link reacts to the parts that a peer sends, and which long messages it repeats.
    mod peers {
        use super::*;
        use crate::cluster::wire::message::{FetchChunkReply, Propose};
        use crate::raft::message::InstallSnapshot;
        use crate::transport::fragment::parity::{Parity, put_parity};
        use crate::transport::fragment::{self, Fragment, FragmentAck};
        use crate::transport::frame::{FrameWriter, Integrity};
        use crate::transport::path;
        use crate::types::snapshot::SnapshotMeta;

        fn node_2() -> SocketAddr {
            address("10.0.0.2:1")
        }

        /// Passes a datagram from the address of node 2 to node 1. Returns the messages that it completes.
        fn receive(
            transport: &mut Transport,
            from: NodeInstance,
            parts: &[Vec<u8>],
        ) -> Vec<Message> {
            let header =
                Header { version: PROTOCOL_VERSION, cluster: CLUSTER, from, to: instance(1) };
            let mut writer = FrameWriter::new();
            writer.begin(&header, 60_000, Integrity::Checksum);
            assert!(parts.iter().all(|part| writer.push(part)));
            let mut frame = crate::transport::testing::open(writer.finish()).expect("a frame");
            let next = || transport.next_message(&mut frame, Some(node_2()), Time(0));
            std::iter::from_fn(next).map(|message| message.expect("a valid part")).collect()
        }

        /// Completes all datagrams to node 2, and returns the numbers that `select` finds in their parts.
        fn sent(
            transport: &mut Transport,
            select: fn(DatagramPart<'_>) -> Option<u64>,
        ) -> Vec<u64> {
            let datagrams = finish(transport, node_2());
            let parts = datagrams
                .iter()
                .flat_map(|datagram| crate::transport::testing::open(datagram).unwrap().parts);
            parts.filter_map(|part| select(decode_part(part, PROTOCOL_VERSION).unwrap())).collect()
        }

        fn message_id(part: DatagramPart<'_>) -> Option<u64> {
            let DatagramPart::Fragment(fragment) = part else { return None };
            (fragment.index == 0).then_some(fragment.id)
        }

        /// Returns the two fragments of a short append.
        fn fragments_of(id: u64, message: &Message) -> [Vec<u8>; 2] {
            let mut whole = Vec::new();
            codec::encode_message(message, &mut whole);
            let total_bytes = whole.len() as u64;
            [(0, &whole[..300]), (1, &whole[300..])].map(|(index, bytes)| {
                let fragment =
                    Fragment { id, order: 1, total_bytes, fragment_bytes: 300, index, bytes };
                let mut part = Vec::new();
                fragment::put_fragment(&fragment, &mut part);
                part
            })
        }

        /// Sends a message to node 2, which receives all of it. Returns whether it was sent in fragments.
        fn transfer(transport: &mut Transport, message: &Message, now: Time) -> bool {
            transport.send(to_node_2(node_2(), message.clone()), now);
            let [id] = sent(transport, message_id)[..] else { return false };
            let ack = FragmentAck { id, number: id, newest_order: 0, prefix: 100, following: &[] };
            transport.links[0].fragment_sender.on_ack(now, &ack);
            true
        }

        fn proposal(length: usize) -> Message {
            let operations = vec![vec![b'x'; length].into()];
            Message::Propose(Propose { retry: false, operations })
        }

        fn queued_count(transport: &Transport) -> usize {
            QueueRoom::MAX.messages - transport.links[0].fragment_sender.room().messages
        }

        #[test]
        fn a_flood_of_probes_gets_few_answers() {
            let mut transport = transport("10.0.0.1:1");
            let mut probes = vec![Vec::new(); 1_000];
            probes.iter_mut().zip(0..).for_each(|(part, number)| path::put_probe(number, 0, part));
            receive(&mut transport, instance(2), &probes);
            let answers = sent(&mut transport, |part| match part {
                DatagramPart::ProbeAnswer(answer) => Some(answer.number),
                _ => None,
            });
            assert_eq!(answers, Vec::from_iter(0..MAX_PROBE_ANSWERS as u64));
        }

        /// Pitfall wrong-reassembly: after a restart, a node uses the same message ids again.
        #[test]
        fn fragments_of_a_restarted_peer_are_not_mixed_with_earlier_ones() {
            let mut transport = transport("10.0.0.1:1");
            assert_eq!(
                receive(&mut transport, instance(2), &fragments_of(1, &append(1, 400))).len(),
                1
            );
            receive(&mut transport, instance(2), &fragments_of(2, &append(2, 400))[..1]);
            let restarted = NodeInstance { boot_id: BootId(9), ..instance(2) };
            for (id, message) in [(1, append(3, 400)), (2, append(4, 400))] {
                assert_eq!(
                    receive(&mut transport, restarted, &fragments_of(id, &message)),
                    [message]
                );
            }
        }

        #[test]
        fn a_parity_completes_a_message() {
            let mut transport = transport("10.0.0.1:1");
            let (mut bytes, mut parity) = (Vec::new(), Vec::new());
            codec::encode_message(&append(1, 400), &mut bytes);
            (300..bytes.len()).for_each(|at| bytes[at - 300] ^= bytes[at]);
            put_parity(&Parity { id: 1, group: 0, bytes: &bytes[..300] }, &mut parity);
            receive(&mut transport, instance(2), &fragments_of(1, &append(1, 400))[..1]);
            finish(&mut transport, node_2());
            assert_eq!(receive(&mut transport, instance(2), &[parity]), [append(1, 400)]);
            assert_eq!(finish(&mut transport, node_2()).len(), 1, "the message is acknowledged");
        }

        #[test]
        fn an_incomplete_message_is_dropped_at_the_deadline() {
            let mut transport = transport("10.0.0.1:1");
            receive(&mut transport, instance(2), &fragments_of(1, &append(1, 400))[..1]);
            assert!(transport.stored_bytes().eq([(300, 0)]));
            transport.tick(transport.deadline());
            assert!(transport.stored_bytes().eq([(0, 0)]));
        }

        /// The peer ignores messages and acknowledgements with numbers that it has seen.
        #[test]
        fn numbers_continue_after_a_link_was_removed() {
            let mut transport = transport("10.0.0.1:1");
            let mut numbers = Vec::new();
            for id in 1..=6 {
                receive(&mut transport, instance(2), &fragments_of(id, &append(1, 400)));
                numbers.extend(sent(&mut transport, |part| match part {
                    DatagramPart::FragmentAck(ack) => Some(ack.number),
                    _ => None,
                }));
                if id == 5 {
                    transport.finish(CLUSTER, [].into_iter(), Time(0), &mut Vec::new());
                    assert_eq!(
                        transport.take_path_events().last(),
                        Some(&PathEvent::Removed(node_2()))
                    );
                    assert!(transport.links.is_empty());
                }
            }
            assert!(numbers.len() >= 6 && numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
        }

        /// The reply may still be in transit. Only a rejection shows that the append is needed again.
        #[test]
        fn a_long_append_is_not_repeated_shortly_after_its_arrival() {
            let mut transport = transport("10.0.0.1:1");
            let message = append(1, 3_000);
            let is_sent =
                [0, 199_999, 200_000].map(|now| transfer(&mut transport, &message, Time(now)));
            assert_eq!(is_sent, [true, false, true]);
            let (prev_log_index, hint_index, hint_term) = (Index(1), Index(0), Term(0));
            let mismatch = AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term };
            let reply = AppendEntriesReply { term: Term(1), seq: 1, outcome: mismatch };
            let rejection = Message::Raft(RaftMessage::AppendEntriesReply(reply));
            for (reply, is_repeated) in [(Message::Stopping, false), (rejection, true)] {
                let mut part = Vec::new();
                codec::encode_message(&reply, &mut part);
                receive(&mut transport, instance(2), &[part]);
                assert_eq!(transfer(&mut transport, &message, Time(200_000)), is_repeated);
            }
        }

        /// The leader may have had no room for the first one.
        #[test]
        fn only_a_short_proposal_is_repeated_shortly_after_its_arrival() {
            for (length, is_repeated) in [(10, true), (MIN_LONG_MESSAGE_BYTES.get(), false)] {
                let mut transport = transport("10.0.0.1:1");
                assert!(transfer(&mut transport, &proposal(length), Time(0)));
                assert_eq!(transfer(&mut transport, &proposal(length), Time(1)), is_repeated);
            }
        }

        #[test]
        fn only_a_chunk_with_the_same_offset_is_a_repetition() {
            let mut transport = transport("10.0.0.1:1");
            let id = SnapshotMeta { index: Index(9), term: Term(1), length: 6_000, checksum: 0 };
            for (seq, offset) in [(1, 0), (2, 0), (3, 3_000)] {
                let data = vec![0; 3_000].into();
                let chunk = InstallSnapshot { term: Term(1), seq, id, offset, data };
                let passed_on = FetchChunkReply { follower: NodeId(3), chunk: chunk.clone() };
                for message in [
                    RaftMessage::InstallSnapshot(chunk).into(),
                    Message::FetchChunkReply(passed_on),
                ] {
                    transport.send(to_node_2(node_2(), message), Time(0));
                }
            }
            assert_eq!(queued_count(&transport), 4);
        }

        #[test]
        fn only_proposals_for_a_previous_leader_are_dropped() {
            let mut transport = transport("10.0.0.1:1");
            for message in [proposal(10), append(1, 3_000)] {
                transport.send(to_node_2(node_2(), message), Time(7));
            }
            let oldest_at =
                |transport: &Transport| transport.proposal_queue(node_2(), Time(8)).oldest_at;
            transport.drop_proposals(Some(node_2()));
            assert_eq!((queued_count(&transport), oldest_at(&transport)), (2, Some(Time(7))));
            transport.drop_proposals(Some(address("10.0.0.3:1")));
            assert_eq!((queued_count(&transport), oldest_at(&transport)), (1, None));
        }

        /// Otherwise, heartbeats and votes would wait for the congestion window.
        #[test]
        fn only_messages_without_client_data_overtake_waiting_fragments() {
            let mut transport = transport("10.0.0.1:1");
            for (message, count) in
                [(append(1, 100_000), 1), (Message::Stopping, 1), (append(2, 10), 2)]
            {
                transport.send(to_node_2(node_2(), message), Time(0));
                assert_eq!(queued_count(&transport), count);
            }
        }
    }
}
