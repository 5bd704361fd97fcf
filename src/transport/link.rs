//! The links to the other nodes. Each one carries unordered messages and an ordered channel.
//!
//! Messages to one node share a datagram if they fit. Fragments from senders that are not verified
//! are dropped before they use any memory. Each link measures how long its datagrams may be
//! (`path`), and checks whether groups of datagrams arrive (`grouping`).

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;

use crate::types::encoding::DecodeError;
use crate::types::ids::{ClusterId, NodeId, NodeInstance, Time};
use crate::types::membership::versions::OLDEST_PROTOCOL_VERSION;
use crate::types::message_bytes::MessageBytes;

use super::channel::{ChannelReceiver, ChannelSender, QueueState};
use super::crypto::DatagramSealer;
use super::datagram_batch::{DatagramBatch, MAX_GROUP_BYTES};
use super::datagram_writer::{DatagramWriter, SendContext};
use super::frame::{DatagramFrame, Header, peek_header};
use super::grouping::GroupCheck;
use super::path::DatagramLimits;
use super::recent::RecentDatagrams;
use super::{DatagramPart, decode_part};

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
    /// The longest queue that a link may cause in the network, in microseconds.
    max_queue_us: u64,
    pub(super) links: Vec<Link>,
    /// Greater than all message and acknowledgement numbers of removed links.
    next_number: u64,
    context: SendContext,
    /// Ordered messages that the current datagram has completed.
    completed: VecDeque<Bytes>,
    path_events: Vec<PathEvent>,
}

/// A change of the path to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathEvent {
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
}

/// The bytes of a received message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received<'a> {
    InDatagram(&'a [u8]),
    Reassembled(Bytes),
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
    /// The protocol version of the frames to this instance.
    version: u8,
    pub(super) sender: ChannelSender,
    pub(super) receiver: ChannelReceiver,
    repetition: Option<Repetition>,
    group_check: GroupCheck,
    /// The last loss that `group_check` knows of.
    lost_at: Option<Time>,
    /// Received probes that have not been answered yet.
    probes: Vec<u64>,
    /// The first datagram of each flush.
    recent: RecentDatagrams,
}

/// An unordered message that a congested link sends a second time.
///
/// A leader sends its heartbeats to all members at once, so a full queue drops all of them. The copy
/// follows the next acknowledgement, which shows that this queue has room again. It is dropped after
/// a round trip, so that it is not much older than a message that has waited in the queue.
#[derive(Debug)]
struct Repetition {
    header: Header,
    bytes: Vec<u8>,
    expires_at: Time,
    is_due: bool,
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
            max_queue_us: election_timeout_us / 2,
            links: Vec::new(),
            next_number: 0,
            context: SendContext::new(sealer, receive_buffer_bytes),
            completed: VecDeque::new(),
            path_events: Vec::new(),
        }
    }

    /// Sets whether the socket sends datagrams in groups. The default is `true`.
    pub fn set_offload(&mut self, has_offload: bool) {
        self.has_offload = has_offload;
    }

    /// Lets the existing links cause queues of this time, if it is longer than their usual limit.
    pub fn allow_queues(&mut self, queue_us: u64) {
        let max_queue_us = self.max_queue_us.max(queue_us);
        self.links.iter_mut().for_each(|link| link.sender.set_max_queue_us(max_queue_us));
    }

    /// Returns the position of the link to this address, if there is one.
    pub(super) fn find_link(&self, address: SocketAddr) -> Option<usize> {
        self.links.iter().position(|link| link.writer.address == address)
    }

    /// Returns the position of the link to this address. Creates the link if necessary.
    fn link_to(&mut self, address: SocketAddr) -> usize {
        self.find_link(address).unwrap_or_else(|| {
            let seed = self.own.boot_id.0 ^ self.links.len() as u64;
            let writer = DatagramWriter::new(self.own_address, address, self.limits);
            self.links.push(Link::new(writer, self.max_queue_us, seed));
            self.links.len() - 1
        })
    }

    /// Returns the state of the ordered channel to an address, if there is a link.
    pub fn queue_to(&self, address: SocketAddr) -> Option<QueueState> {
        Some(self.links[self.find_link(address)?].sender.state())
    }

    /// Returns when the oldest incomplete message from an address started to arrive.
    pub fn arriving_since(&self, address: SocketAddr, now: Time) -> Option<Time> {
        self.links[self.find_link(address)?].receiver.arriving_since(now)
    }

    /// Returns the state of the ordered channel to each node.
    pub fn queues(&self) -> impl Iterator<Item = (NodeId, QueueState)> {
        self.links.iter().map(|link| (link.peer.node_id, link.sender.state()))
    }

    /// Returns how many bytes of ordered messages are stored for each link, received ones and queued
    /// ones.
    pub fn stored_bytes(&self) -> impl Iterator<Item = (usize, usize)> {
        self.links.iter().map(|link| (link.receiver.reserved_bytes, link.sender.queued_bytes))
    }

    /// Drops all ordered messages that have not arrived yet.
    pub fn cancel_all(&mut self) {
        self.links.iter_mut().for_each(|link| link.sender.cancel(0));
    }

    /// Returns the position of the link to a node instance at this address.
    ///
    /// The instance may have moved here from another address. It must never get two messages with
    /// the same id, because it would mix their fragments. The link therefore continues with numbers
    /// that no other link has used. The previous link is released, in case the instance returns.
    fn link_to_instance(&mut self, address: SocketAddr, peer: NodeInstance, version: u8) -> usize {
        let position = self.link_to(address);
        if self.links[position].peer != peer {
            let numbers = self.links.iter().map(Link::next_number);
            let first = numbers.max().unwrap_or(0).max(self.next_number);
            for link in self.links.iter_mut().filter(|link| link.peer.node_id == peer.node_id) {
                link.set_peer(NodeInstance::ANYONE, first);
            }
            self.links[position].set_peer(peer, first);
            self.links[position].version = version;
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

    /// Returns whether `next_message` may return more for this datagram.
    pub fn has_more(&self, frame: &DatagramFrame<'_>) -> bool {
        !frame.parts.is_empty() || !self.completed.is_empty()
    }

    /// Returns the next message of a datagram, or why a part was dropped. Returns `None` after the
    /// last one. Processes the fragments, acknowledgements and probes before the message.
    ///
    /// `sender` is the address of the datagram's sender if it is verified. The messages must
    /// be processed one by one, because one of them can verify the sender of the next parts.
    pub fn next_message<'a>(
        &mut self,
        frame: &mut DatagramFrame<'a>,
        sender: Option<SocketAddr>,
        now: Time,
    ) -> Option<Result<Received<'a>, PartError>> {
        let Header { from, version, .. } = frame.header;
        let mut link = None;
        loop {
            if let Some(message) = self.completed.pop_front() {
                return Some(Ok(Received::Reassembled(message)));
            }
            let part = match decode_part(frame.parts.next()?, version) {
                Ok(DatagramPart::Message(bytes)) => return Some(Ok(Received::InDatagram(bytes))),
                Ok(part) => part,
                Err(error) => return Some(Err(PartError::Invalid(error))),
            };
            link = link.or_else(|| Some(self.link_to_instance(sender?, from, version)));
            let Some(link) = link else { return Some(Err(PartError::UnverifiedSender)) };
            match self.links[link].receive(part, &mut self.completed, now) {
                Ok(None) => {}
                Ok(Some(bytes)) => return Some(Ok(Received::InDatagram(bytes))),
                Err(error) => return Some(Err(PartError::Invalid(error))),
            }
        }
    }

    /// Sends a message that may be lost, and ignores the congestion window. With `repeat`, a
    /// congested link sends it twice. A message that is longer than a datagram is sent in order.
    pub fn send_unordered(
        &mut self,
        address: SocketAddr,
        header: Header,
        bytes: &[u8],
        repeat: bool,
        now: Time,
    ) {
        self.context.now = now;
        let position = self.link_to(address);
        let link = &mut self.links[position];
        if bytes.len() > link.writer.part_limit() {
            return self.send_ordered(address, header, Bytes::copy_from_slice(bytes).into(), now);
        }
        if header.to == link.peer {
            link.version = header.version;
        }
        if repeat && link.sender.is_congested(now) {
            let expires_at = now.plus(link.sender.state().round_trip_us);
            link.repetition =
                Some(Repetition { header, bytes: bytes.to_vec(), expires_at, is_due: false });
        }
        link.writer.push(&header, bytes, &mut self.context);
    }

    /// Queues a message in the ordered channel. It is dropped if the queue is full, which the
    /// caller avoids with `QueueState::room`.
    pub fn send_ordered(
        &mut self,
        address: SocketAddr,
        header: Header,
        bytes: MessageBytes,
        now: Time,
    ) {
        let position = self.link_to_instance(address, header.to, header.version);
        self.links[position].version = header.version;
        self.links[position].sender.enqueue(bytes, now);
    }

    /// Processes the acknowledgements and timeouts since the last flush, which frees room.
    pub fn update(&mut self, now: Time) {
        self.links.iter_mut().for_each(|link| link.sender.update(now));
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
        for link in &mut self.links {
            let (address, instance, version) = (link.writer.address, link.peer, link.version);
            let header = |to| Header { version, cluster, from: self.own, to };
            if link.has_fragments_due() {
                // If the receiver has moved to another address, drop the messages. The protocol
                // sends them again if they are still needed.
                if !peers.clone().any(|peer| peer == (address, Some(instance))) {
                    link.set_peer(instance, 0);
                }
                link.send_fragments(&header(instance), &mut self.context);
            } else {
                link.sender.on_drained();
            }
            link.writer.complete(&mut self.context);
            let batch = link.writer.take_batch();
            let probed = link.writer.probed;
            let can_probe = || peers.clone().any(|peer| peer == (address, Some(probed)));
            if std::mem::replace(&mut link.lost_at, link.sender.lost_at()) != link.lost_at {
                link.group_check.on_loss();
            }
            let has_group = || self.has_offload && batch.as_ref().is_some_and(has_group);
            let round = link.group_check.poll(has_group, link.writer.path.bytes(), now);
            if let Some(mut batch) = batch {
                link.recent.on_sent(&batch.buffers.bytes, now);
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
        }
    }

    /// Returns whether a channel has ever dropped messages because nothing has arrived.
    pub fn has_timed_out(&self) -> bool {
        self.links.iter().any(|link| link.sender.has_timed_out())
    }

    /// Drops the incomplete messages of which no new fragments arrive any more.
    pub fn tick(&mut self, now: Time) {
        self.links.iter_mut().for_each(|link| link.receiver.expire(now));
    }

    /// Records that the system rejected a datagram as too long.
    pub fn on_send_rejected(&mut self, to: SocketAddr, bytes: usize, now: Time) {
        if let Some(link) = self.links.iter_mut().find(|link| link.writer.address == to) {
            link.writer.path.on_rejected(bytes, now);
            link.follow_path(now, &mut self.path_events);
        }
    }

    /// Returns the receiver of the datagram that starts with these bytes, if this node has recently sent
    /// it to this address.
    pub fn receiver_of(
        &self,
        address: SocketAddr,
        quote: &[u8],
        now: Time,
    ) -> Option<NodeInstance> {
        let header = peek_header(quote).filter(|header| header.from == self.own)?;
        self.links[self.find_link(address)?].recent.contains(quote, now).then_some(header.to)
    }

    /// Returns the changes of paths since the last call.
    pub fn take_path_events(&mut self) -> Vec<PathEvent> {
        std::mem::take(&mut self.path_events)
    }

    /// Returns when to call `update` and `finish` next.
    pub fn deadline(&self) -> Time {
        let deadlines = |link: &Link| [link.sender.deadline(), link.writer.path.deadline()];
        self.links.iter().flat_map(deadlines).flatten().min().unwrap_or(Time(u64::MAX))
    }

    /// Takes back the buffers of sent datagrams.
    pub fn recycle(&mut self, batches: &mut Vec<DatagramBatch>) {
        self.context.buffers.take_back(batches, self.context.now);
    }
}

impl Link {
    fn new(writer: DatagramWriter, max_queue_us: u64, seed: u64) -> Link {
        Link {
            peer: NodeInstance::ANYONE,
            version: OLDEST_PROTOCOL_VERSION,
            sender: ChannelSender::new(writer.part_limit(), max_queue_us, seed),
            receiver: ChannelReceiver::default(),
            repetition: None,
            group_check: GroupCheck::default(),
            lost_at: None,
            probes: Vec::new(),
            recent: RecentDatagrams::default(),
            writer,
        }
    }

    /// Returns whether there are fragments or acknowledgements to send.
    fn has_fragments_due(&self) -> bool {
        self.receiver.has_acks_due() || !self.sender.is_idle()
    }

    /// Returns a number that is greater than those of all its messages and acknowledgements.
    fn next_number(&self) -> u64 {
        self.sender.next_id().max(self.receiver.next_number())
    }

    /// Drops all fragments and unanswered probes, and assigns the link to this node instance. The
    /// numbers of messages and acknowledgements continue, at least with `first`, because they must
    /// be unique until this node restarts.
    fn set_peer(&mut self, peer: NodeInstance, first: u64) {
        self.peer = peer;
        self.sender.cancel(first);
        self.receiver.clear(first);
        self.repetition = None;
        self.probes.clear();
    }

    /// Processes a part. Returns the next message if the part contains all of it. Adds the other
    /// messages that can be delivered to `completed`.
    #[inline]
    fn receive<'a>(
        &mut self,
        part: DatagramPart<'a>,
        completed: &mut VecDeque<Bytes>,
        now: Time,
    ) -> Result<Option<&'a [u8]>, DecodeError> {
        match part {
            DatagramPart::Message(bytes) => return Ok(Some(bytes)),
            DatagramPart::Fragment(fragment) => {
                let whole = self.receiver.on_fragment(&fragment, now)?;
                while let Some(message) = self.receiver.pop() {
                    completed.push_back(message);
                }
                return Ok(whole);
            }
            DatagramPart::FragmentAck(ack) => {
                self.sender.on_ack(&ack, now);
                self.repetition.iter_mut().for_each(|it| it.is_due = now <= it.expires_at);
            }
            DatagramPart::Probe(number) if self.probes.len() < MAX_PROBE_ANSWERS => {
                self.probes.push(number);
            }
            DatagramPart::ProbeAnswer(answer) => {
                self.writer.path.on_answer(answer.number, now);
                self.group_check.on_answer(answer.number);
                self.sender.set_peer_buffer((answer.buffer_kib as usize).saturating_mul(1_024));
            }
            DatagramPart::Probe(_) => {}
        }
        Ok(None)
    }

    /// Writes the fragments and acknowledgements that are due.
    fn send_fragments(&mut self, header: &Header, context: &mut SendContext) {
        let (writer, now) = (&mut self.writer, context.now);
        if let Some(repetition) = self.repetition.take_if(|it| it.is_due)
            && repetition.bytes.len() <= writer.part_limit()
        {
            writer.push(&repetition.header, &repetition.bytes, context);
        }
        self.receiver.poll_acks(|part| writer.push(header, part, context));
        self.sender.poll(now, |head, data| writer.push_joined(header, (head, &data), context));
    }

    /// Adapts all limits if the maximum length of a datagram has changed, and adds the events that
    /// report this.
    fn follow_path(&mut self, now: Time, events: &mut Vec<PathEvent>) {
        let (address, before) = (self.writer.address, self.writer.part_limit());
        self.writer.follow_path();
        if self.writer.part_limit() != before {
            self.sender.set_part_bytes(self.writer.part_limit());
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
