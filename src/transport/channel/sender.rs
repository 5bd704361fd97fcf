//! Sends the messages of the channel to one instance of a peer, and repeats lost fragments.
//!
//! A message stays in the queue until it and all earlier ones have arrived. So the limits of the
//! queue also bound what the receiver has to keep.

use std::collections::VecDeque;

use smallvec::SmallVec;

use crate::types::encoding::reader::varint_len;
use crate::types::ids::Time;
use crate::types::limit::Limit;
use crate::types::message_bytes::{MessageBytes, MessageSlice};

use super::super::congestion::Controller;
use super::recovery::{FragmentId, Recovery};
use super::{
    Fragment, FragmentAck, MAX_AHEAD, MAX_LONG_BYTES, MAX_MESSAGES, MIN_FRAGMENT_BYTES, TIMEOUT_US,
    put_fragment,
};

/// `room` is 0 while the queue has this many messages.
const MAX_QUEUE: Limit<usize> = Limit::new(MAX_MESSAGES / 2, 2..=8);
/// Upper limit of `Fragment::order`, to calculate the length of a header. At a million
/// transmissions per second, it is reached after 17 years.
const MAX_ORDER: u64 = 1 << 49;
/// Approximate length of the headers of a fragment and its datagram, in bytes.
const HEADER_BYTES: usize = 96;
/// A path is congested for this time after a loss, in microseconds, while its window is full.
const RECENT_LOSS_US: u64 = 1_000_000;

/// The state of a fragment that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FragmentState {
    /// The order of its last transmission.
    InFlight(u64),
    Lost,
    Arrived,
}

/// A message in the queue.
#[derive(Debug)]
struct Outgoing {
    bytes: MessageBytes,
    queued_at: Time,
    /// Maximum length of the parts that contain its fragments.
    part_bytes: usize,
    fragment_bytes: usize,
    count: usize,
    /// The fragments that were sent, from the first one on.
    fragments: SmallVec<[FragmentState; 1]>,
    /// Number of fragments before the first one that has not arrived.
    prefix: usize,
    /// Number of the newest acknowledgement that was processed.
    ack_number: u64,
}

impl Outgoing {
    /// Splits a message into fragments. Each one fits into a part of `part_bytes` bytes.
    fn new(id: u64, bytes: MessageBytes, part_bytes: usize, queued_at: Time) -> Outgoing {
        let total = bytes.len() as u64;
        // A fragment is at least half as long as a part, so this is an upper limit.
        let max_count = total.div_ceil(part_bytes as u64 / 2);
        let numbers = [id, MAX_MESSAGES as u64, MAX_ORDER, total, part_bytes as u64, max_count];
        let fragment_bytes = part_bytes - 1 - numbers.into_iter().map(varint_len).sum::<usize>();
        let count = bytes.len().div_ceil(fragment_bytes);
        let fragments = SmallVec::with_capacity(count);
        Outgoing {
            bytes,
            queued_at,
            part_bytes,
            fragment_bytes,
            count,
            fragments,
            prefix: 0,
            ack_number: 0,
        }
    }

    fn has_arrived(&self) -> bool {
        self.prefix == self.count
    }

    /// Returns the amount that the fragments from `index` on take in the congestion window.
    fn window_bytes_from(&self, index: usize) -> usize {
        let data_bytes = self.bytes.len().saturating_sub(index * self.fragment_bytes);
        data_bytes + (self.count - index) * HEADER_BYTES
    }
}

/// The state of the queue to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueState {
    /// Number of bytes that the link can send now. The last message may exceed it.
    pub room: usize,
    /// When the oldest message was queued that has not arrived. `None` if the link is idle.
    pub oldest_at: Option<Time>,
    /// The round trip time in microseconds, or 0 if it is unknown.
    pub round_trip_us: u64,
}

/// Sends the messages of the channel to one instance of a peer.
#[derive(Debug)]
pub struct ChannelSender {
    part_bytes: usize,
    /// The messages with the ids from `first_id` on.
    queue: VecDeque<Outgoing>,
    first_id: u64,
    pub(in crate::transport) queued_bytes: usize,
    /// Number of messages at the front of the queue whose fragments were all sent.
    sent_messages: usize,
    /// The amount that the fragments which were never sent will take in the congestion window.
    unsent_bytes: usize,
    /// The fragments to send again. Some of them may have arrived in the meantime.
    lost: VecDeque<FragmentId>,
    recovery: Recovery,
    /// When a new fragment last arrived, or when the queue was last empty.
    progress_at: Time,
    has_timed_out: bool,
    part: Vec<u8>,
}

impl ChannelSender {
    /// Creates a sender whose parts have at most `part_bytes` bytes (`path::part_limit`), and
    /// cause queues of at most `max_queue_us`. `seed` varies the timing of its congestion control.
    pub fn new(part_bytes: usize, max_queue_us: u64, seed: u64) -> ChannelSender {
        let mut sender = ChannelSender {
            part_bytes,
            queue: VecDeque::new(),
            first_id: 1,
            queued_bytes: 0,
            sent_messages: 0,
            unsent_bytes: 0,
            lost: VecDeque::new(),
            recovery: Recovery::new(Controller::new(part_bytes, max_queue_us, seed)),
            progress_at: Time(0),
            has_timed_out: false,
            part: Vec::new(),
        };
        sender.set_part_bytes(part_bytes);
        sender
    }

    /// Changes the maximum length of a part. If a message has longer fragments, they would no
    /// longer arrive, so the queue starts over.
    pub fn set_part_bytes(&mut self, part_bytes: usize) {
        assert!(part_bytes >= MIN_FRAGMENT_BYTES + 64, "parts of {part_bytes} bytes are too short");
        self.part_bytes = part_bytes;
        self.recovery.controller.set_packet_bytes(part_bytes);
        if self.queue.iter().any(|message| message.part_bytes > part_bytes) {
            self.start_over();
        }
    }

    /// Sets the size of the peer's socket buffer in bytes.
    pub fn set_peer_buffer(&mut self, bytes: usize) {
        self.recovery.controller.set_buffer_bytes(bytes);
    }

    pub fn state(&self) -> QueueState {
        // The other half of the queue has room for a message of any length.
        let in_queue = match self.queue.len() < MAX_QUEUE.get() {
            true => (MAX_LONG_BYTES / 2).saturating_sub(self.queued_bytes),
            false => 0,
        };
        let in_window = self.recovery.controller.free_bytes().saturating_sub(self.unsent_bytes);
        QueueState {
            room: in_window.min(in_queue),
            oldest_at: self.queue.front().map(|message| message.queued_at),
            round_trip_us: self.recovery.round_trip.smoothed_us(),
        }
    }

    /// Changes the argument of `new`.
    pub fn set_max_queue_us(&mut self, max_queue_us: u64) {
        self.recovery.controller.set_max_queue_us(max_queue_us);
    }

    /// Returns whether all messages have arrived.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns when fragments were last found to be lost.
    pub fn lost_at(&self) -> Option<Time> {
        self.recovery.lost_at
    }

    /// Returns whether fragments have to wait, and others have recently been lost.
    pub fn is_congested(&self, now: Time) -> bool {
        self.unsent_bytes > 0 && self.lost_at().is_some_and(|at| now.since(at) < RECENT_LOSS_US)
    }

    /// Adds a message to the end of the queue. Returns `false` and drops it if the queue is full.
    pub fn enqueue(&mut self, bytes: MessageBytes, now: Time) -> bool {
        assert!(bytes.len() > 0, "a message has a kind byte");
        let fits =
            self.queue.len() < MAX_MESSAGES && self.queued_bytes + bytes.len() <= MAX_LONG_BYTES;
        if self.queue.is_empty() {
            self.progress_at = now;
        }
        if fits {
            self.push(bytes, now);
        }
        fits
    }

    fn push(&mut self, bytes: MessageBytes, queued_at: Time) {
        let message = Outgoing::new(self.next_id(), bytes, self.part_bytes, queued_at);
        self.queued_bytes += message.bytes.len();
        self.unsent_bytes += message.window_bytes_from(0);
        self.queue.push_back(message);
    }

    /// Returns the id of the next message.
    pub fn next_id(&self) -> u64 {
        self.first_id + self.queue.len() as u64
    }

    /// Drops all messages. Later ones get ids from `first_id` on, unless the next id is greater.
    pub fn cancel(&mut self, first_id: u64) {
        self.first_id = self.next_id().max(first_id);
        self.queue.clear();
        self.lost.clear();
        self.recovery.discard_all();
        (self.queued_bytes, self.sent_messages, self.unsent_bytes) = (0, 0, 0);
    }

    /// Sends all messages again, with new ids. The receiver drops what it has of the old ones.
    fn start_over(&mut self) {
        let (next_id, messages) = (self.next_id(), std::mem::take(&mut self.queue));
        self.cancel(next_id);
        messages.into_iter().for_each(|message| self.push(message.bytes, message.queued_at));
    }

    /// Processes an acknowledgement. Ignores it if it is outdated, or refers to fragments that were
    /// never sent. `update` must follow after all that have arrived together.
    pub fn on_ack(&mut self, ack: &FragmentAck<'_>, now: Time) {
        self.recovery.on_newest_acked(ack.newest_order, ack.id, now);
        let Some(message) = message_mut(&mut self.queue, self.first_id, ack.id) else { return };
        let prefix = usize::try_from(ack.prefix).unwrap_or(usize::MAX);
        let is_outdated = ack.number <= message.ack_number && prefix < message.count;
        if message.has_arrived() || is_outdated || prefix > message.fragments.len() {
            return;
        }
        let mut was_dropped = prefix < message.prefix;
        for (index, state) in message.fragments.iter_mut().enumerate().skip(message.prefix) {
            let has_arrived = index < prefix || ack.has(index - prefix);
            was_dropped |= !has_arrived && *state == FragmentState::Arrived;
            if !has_arrived || *state == FragmentState::Arrived {
                continue;
            }
            // If the last transmission is newer than the acknowledgement, an earlier one has arrived.
            if let FragmentState::InFlight(order) = *state
                && (order <= ack.newest_order || ack.newest_order == 0)
            {
                self.recovery.on_acked(order, ack.id, now);
            }
            (*state, self.progress_at) = (FragmentState::Arrived, now);
        }
        (message.prefix, message.ack_number) = (prefix, ack.number);
        if was_dropped {
            return self.start_over();
        }
        while self.queue.front().is_some_and(Outgoing::has_arrived)
            && let Some(message) = self.queue.pop_front()
        {
            self.queued_bytes -= message.bytes.len();
            (self.first_id, self.sent_messages) = (self.first_id + 1, self.sent_messages - 1);
        }
    }

    /// Finds the lost fragments and updates the window. Drops all messages if nothing has arrived
    /// for too long.
    pub fn update(&mut self, now: Time) {
        self.recovery.detect_lost(now, |fragment, order| {
            if let Some(message) = message_mut(&mut self.queue, self.first_id, fragment.message)
                && message.fragments[fragment.index] == FragmentState::InFlight(order)
            {
                message.fragments[fragment.index] = FragmentState::Lost;
                self.lost.push_back(fragment);
            }
        });
        if self.queue.is_empty() || now >= self.progress_at.plus(TIMEOUT_US) {
            self.has_timed_out |= !self.queue.is_empty();
            self.cancel(0);
        } else if self.pto_at().is_none() {
            // All that was sent has arrived. Lost probes would stay in flight and fill the window.
            self.recovery.discard_all();
        }
    }

    /// Calls `emit` with the header and the data of each fragment that is due.
    pub fn poll(&mut self, now: Time, mut emit: impl FnMut(&[u8], MessageSlice<'_>)) {
        if self.pto_at().is_some_and(|at| at <= now) {
            self.recovery.on_pto(now);
            let oldest = FragmentId { message: self.first_id, index: self.queue[0].prefix };
            self.transmit(oldest, now, &mut emit);
        }
        self.recovery.controller.refill(now);
        while let Some(fragment) = self.next_due() {
            if !self.recovery.controller.may_send() {
                return;
            }
            self.transmit(fragment, now, &mut emit);
        }
        self.on_drained();
    }

    /// Records that a flush ends without anything left to send.
    pub fn on_drained(&mut self) {
        self.recovery.controller.on_drained();
    }

    /// Returns the next fragment to send: a lost one, or else a new one.
    #[inline]
    fn next_due(&mut self) -> Option<FragmentId> {
        while let Some(&lost) = self.lost.front() {
            let message = message_mut(&mut self.queue, self.first_id, lost.message);
            if message.is_some_and(|it| it.fragments[lost.index] == FragmentState::Lost) {
                return Some(lost);
            }
            self.lost.pop_front();
        }
        self.next_new()
    }

    #[inline]
    fn next_new(&self) -> Option<FragmentId> {
        let message = self.queue.get(self.sent_messages)?;
        let index = message.fragments.len();
        let is_in_reach = ((index - message.prefix) as u64) < MAX_AHEAD.get();
        is_in_reach
            .then_some(FragmentId { message: self.first_id + self.sent_messages as u64, index })
    }

    #[inline]
    fn transmit(
        &mut self,
        FragmentId { message: id, index }: FragmentId,
        now: Time,
        emit: &mut impl FnMut(&[u8], MessageSlice<'_>),
    ) {
        let message = &mut self.queue[(id - self.first_id) as usize];
        let order = self.recovery.next_order();
        let start = index * message.fragment_bytes;
        let end = message.bytes.len().min(start + message.fragment_bytes);
        let window_bytes = end - start + HEADER_BYTES;
        if let Some(state) = message.fragments.get_mut(index) {
            *state = FragmentState::InFlight(order);
        } else {
            message.fragments.push(FragmentState::InFlight(order));
            self.unsent_bytes -= window_bytes;
            self.sent_messages += usize::from(index + 1 == message.count);
        }
        let header = Fragment {
            id,
            oldest: self.first_id,
            order,
            total_bytes: message.bytes.len() as u64,
            fragment_bytes: message.fragment_bytes as u64,
            index: index as u64,
            bytes: &[],
        };
        self.part.clear();
        put_fragment(&header, &mut self.part);
        emit(&self.part, message.bytes.slice(start..end));
        self.recovery.on_sent(FragmentId { message: id, index }, window_bytes, now);
    }

    /// Returns when to send a probe, if the oldest missing fragment was sent.
    fn pto_at(&self) -> Option<Time> {
        let oldest = self.queue.front()?;
        (oldest.prefix < oldest.fragments.len()).then(|| self.recovery.pto_at())
    }

    /// Returns whether it has ever dropped messages because nothing has arrived.
    pub fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    /// Returns when to call `update` and `poll` next.
    pub fn deadline(&self) -> Option<Time> {
        if self.queue.is_empty() {
            return None;
        }
        let has_due = !self.lost.is_empty() || self.next_new().is_some();
        let send_at = self.recovery.controller.ready_at().filter(|_| has_due);
        let times = [send_at, self.recovery.loss_time(), self.pto_at()].into_iter().flatten();
        Some(times.fold(self.progress_at.plus(TIMEOUT_US), Time::min))
    }
}

fn message_mut(queue: &mut VecDeque<Outgoing>, first_id: u64, id: u64) -> Option<&mut Outgoing> {
    queue.get_mut(usize::try_from(id.checked_sub(first_id)?).ok()?)
}
