//! Functions that only tests, fuzzers and the simulator use.

use std::net::SocketAddr;

use crate::cluster::wire::message::Envelope;
use crate::types::ids::NodeInstance;
#[cfg(any(test, fuzzing))]
use crate::types::ids::Time;

use super::Transport;
use super::crypto::DatagramSealer;
use super::datagram_batch::DatagramBatch;
#[cfg(any(test, fuzzing))]
use super::fragment::queue_room::MAX_QUEUE;
#[cfg(any(test, fuzzing))]
use super::fragment::queued_message::QueuedMessage;
#[cfg(any(test, fuzzing))]
use super::fragment::receiver::{
    MAX_COMPLETED, MAX_MESSAGES, MAX_TO_ACKNOWLEDGE, MIN_BUFFER_BYTES, Reassembly,
};
use super::fragment::{FragmentReceiver, FragmentSender};
#[cfg(any(test, fuzzing))]
use super::fragment::{MAX_AHEAD, QueuedKind};
use super::frame::{self, Integrity};
#[cfg(any(test, fuzzing))]
use super::frame::{Checksummer, DatagramFrame, FrameWriter};
#[cfg(any(test, fuzzing))]
use super::message_bytes::MessageBytes;
#[cfg(test)]
use super::{
    Priority,
    congestion::CongestionWindow,
    congestion::arrival_rate::{ArrivalRate, RATE_MEASUREMENTS},
    datagram_batch::BatchBuffers,
};
#[cfg(any(test, fuzzing))]
use crate::types::encoding::DecodeError;

#[cfg(test)]
impl ArrivalRate {
    /// Replaces the result of `bytes_per_us`.
    pub fn set_bytes_per_us(&mut self, rate: f64) {
        self.averages = [rate; RATE_MEASUREMENTS];
    }
}

impl DatagramSealer {
    /// Returns the receiver that the header of a datagram names, or `ANYONE` if the header is
    /// invalid.
    pub fn receiver_of(datagram: &[u8], is_sealed: bool) -> NodeInstance {
        let integrity = if is_sealed { Integrity::Seal } else { Integrity::Checksum };
        let header = frame::read_header(datagram, integrity);
        header.map_or(Envelope::ANYONE, |(header, _)| header.to)
    }

    /// Sets the number of datagrams that were sent before.
    #[cfg(any(test, fuzzing))]
    pub fn set_counter(&mut self, count: u64) {
        if let DatagramSealer::Secret(sealed) = self {
            sealed.counter = count;
        }
    }
}

impl DatagramBatch {
    /// Creates a batch with copies of these datagrams.
    #[cfg(test)]
    pub fn of<D: AsRef<[u8]>>(
        to: SocketAddr,
        datagrams: impl IntoIterator<Item = D>,
    ) -> DatagramBatch {
        let mut buffers = BatchBuffers::default();
        for datagram in datagrams {
            buffers.bytes.extend_from_slice(datagram.as_ref());
            buffers.ends.push(buffers.bytes.len());
        }
        DatagramBatch::new(to, buffers)
    }

    /// Returns the datagrams.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.buffers.ends.iter().map(move |end| {
            let datagram = &self.buffers.bytes[start..*end];
            start = *end;
            datagram
        })
    }
}

/// Returns all datagrams with their destinations.
pub fn datagrams(batches: &[DatagramBatch]) -> impl Iterator<Item = (SocketAddr, &[u8])> {
    batches.iter().flat_map(|batch| batch.iter().map(|datagram| (batch.to, datagram)))
}

#[cfg(any(test, fuzzing))]
impl QueuedMessage {
    /// Checks all limits that must hold for any input from a peer.
    pub fn check_bounds(&self) {
        let sent = self.sent.len() as u64;
        assert!(sent <= MAX_AHEAD.get(), "{sent} fragments of message {} are ahead", self.id);
        assert!(self.prefix + sent <= self.count, "too many fragments of message {}", self.id);
    }
}

impl FragmentReceiver {
    /// Returns the total length of all stored fragments.
    pub fn stored_bytes(&self) -> usize {
        self.stored_bytes
    }

    /// Returns the number of messages that were dropped before they were complete.
    #[cfg(test)]
    pub fn evicted(&self) -> u64 {
        self.evicted
    }
}

#[cfg(any(test, fuzzing))]
impl FragmentReceiver {
    /// Returns the allocated memory in bytes.
    pub fn reserved_bytes(&self) -> usize {
        let reserved = |assembly: &Reassembly| assembly.prefix.capacity() + assembly.ahead_bytes();
        self.messages.values().map(reserved).sum()
    }

    /// Checks all limits that must hold for any input from a peer.
    pub fn check_bounds(&self) {
        let stored_bytes: usize = self.messages.values().map(Reassembly::stored_bytes).sum();
        assert_eq!(stored_bytes, self.stored_bytes, "wrong total of stored bytes");
        assert!(stored_bytes <= self.limit_bytes, "{stored_bytes} bytes are stored");
        let reserved_bytes = self.reserved_bytes();
        assert!(
            reserved_bytes <= 2 * stored_bytes + self.messages.len() * MIN_BUFFER_BYTES,
            "{reserved_bytes} bytes allocated for {stored_bytes}"
        );
        assert!(self.messages.len() <= MAX_MESSAGES, "{} messages", self.messages.len());
        assert!(
            self.restored.len() <= MAX_TO_ACKNOWLEDGE.get(),
            "{} restored",
            self.restored.len()
        );
        assert!(self.completed.len() <= MAX_COMPLETED.get(), "{} completed", self.completed.len());
        assert!(
            self.to_acknowledge.len() <= MAX_TO_ACKNOWLEDGE.get(),
            "{} to acknowledge",
            self.to_acknowledge.len()
        );
        for assembly in self.messages.values() {
            let reach = assembly.prefix_count + 1..=assembly.prefix_count + MAX_AHEAD.get();
            let out_of_reach = assembly.ahead.keys().find(|index| !reach.contains(index));
            assert_eq!(out_of_reach, None, "fragment outside the bitmap");
        }
    }
}

#[cfg(test)]
impl FragmentReceiver {
    /// Returns the number of incomplete messages.
    pub fn messages(&self) -> usize {
        self.messages.len()
    }
}

impl FragmentSender {
    /// Returns the total length of all queued messages.
    pub fn stored_bytes(&self) -> usize {
        self.queued_bytes
    }
}

#[cfg(any(test, fuzzing))]
impl FrameWriter {
    /// Returns whether the frame has no parts yet.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.parts == 0
    }

    /// Adds the checksum and returns the frame.
    pub fn finish(&mut self) -> &[u8] {
        assert!(self.parts > 0, "the frame has no parts");
        assert_eq!(self.integrity, Integrity::Checksum, "a sealed frame has no checksum");
        let frame = &mut self.buffer[self.start..];
        write_checksum(frame);
        frame
    }
}

/// Writes the checksum into a single datagram.
#[cfg(any(test, fuzzing))]
pub fn write_checksum(datagram: &mut [u8]) {
    Checksummer::default().write(datagram);
}

/// Opens a single datagram with a checksum.
#[cfg(any(test, fuzzing))]
pub fn open(datagram: &[u8]) -> Result<DatagramFrame<'_>, DecodeError> {
    Checksummer::default().open(datagram)
}

impl Transport {
    /// Returns how many bytes of long messages are stored for each link, received ones and queued
    /// ones.
    pub fn stored_bytes(&self) -> impl Iterator<Item = (usize, usize)> {
        self.links.iter().map(|link| {
            (link.fragment_receiver.stored_bytes(), link.fragment_sender.stored_bytes())
        })
    }
}

#[cfg(any(test, fuzzing))]
impl FragmentSender {
    /// Like `enqueue`, if the kind and the time do not matter.
    pub fn push(&mut self, tag: u64, bytes: impl Into<MessageBytes>) -> bool {
        self.enqueue(tag, QueuedKind::Other, bytes.into(), Time(0))
    }

    /// Returns the number of messages that were given up.
    pub fn given_up(&self) -> u64 {
        self.given_up
    }

    /// Returns the priority of the path.
    #[cfg(test)]
    pub fn priority(&self) -> Priority {
        self.window.priority()
    }

    /// Like `poll_joined`, but calls `emit` with whole parts.
    pub fn poll(&mut self, now: Time, emit: &mut dyn FnMut(&[u8])) {
        self.poll_joined(now, &mut |head, data| {
            let mut part = head.to_vec();
            data.append_to(&mut part);
            emit(&part);
        });
    }

    /// Checks all limits that must hold for any input from a peer.
    pub fn check_bounds(&self) {
        let queued_bytes: usize = self.queue.iter().map(QueuedMessage::len).sum();
        assert_eq!(queued_bytes, self.queued_bytes, "wrong total of queued bytes");
        assert!(queued_bytes <= self.limit_bytes, "{queued_bytes} bytes are queued");
        assert!(self.queue.len() <= MAX_QUEUE.get(), "{} messages", self.queue.len());
        assert!(self.arrived.len() <= MAX_QUEUE.get(), "{} arrived", self.arrived.len());
        let bytes_in_flight: usize = self.queue.iter().map(QueuedMessage::bytes_in_flight).sum();
        assert_eq!(bytes_in_flight, self.bytes_in_flight, "wrong total of bytes in flight");
        let transmitted = self.transmissions.len() * self.part_bytes;
        assert!(transmitted >= bytes_in_flight, "a transmission is missing");
        let is_finished = self.first_in_flight().is_none();
        assert_eq!(is_finished, self.transmissions.is_empty(), "a transmission has finished");
        let ids = self.queue.iter().map(|message| message.id).chain([self.next_id]);
        assert!(ids.is_sorted_by(|a, b| a < b), "the message ids do not increase");
        let part_bytes = self.queue.iter().map(|message| message.part_bytes);
        assert!(part_bytes.is_sorted(), "a message has longer fragments than a later one");
        self.queue.iter().for_each(QueuedMessage::check_bounds);
    }
}

#[cfg(test)]
impl Transport {
    /// Returns the priority of the path to an address.
    pub(crate) fn priority(&self, address: SocketAddr) -> Priority {
        self.links[self.find_link(address).expect("a link")].fragment_sender.priority()
    }
}

#[cfg(test)]
impl CongestionWindow {
    /// Returns the priority of the path.
    fn priority(&self) -> Priority {
        self.share.priority
    }
}
