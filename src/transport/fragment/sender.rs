//! Sends long messages to one instance of a peer, and repeats lost fragments.
//!
//! Messages are sent in order. Many are in flight at the same time, so that a lost fragment delays
//! only its own message. The congestion window of the path limits the number of unacknowledged
//! bytes (`congestion`).
//!
//! A fragment can count as lost as soon as a later one has arrived (`arrival_order`).
//!
//! If nothing arrives any more, the receiver may only be busy. The oldest fragment is then
//! repeated, and its acknowledgement shows which others are missing. If several such probes remain
//! unanswered, all fragments count as lost.

use std::collections::VecDeque;

use crate::raft::environment::SendWindow;
use crate::types::ids::Time;
use crate::types::limit::Limit;

use super::super::bypass::{Bypass, BypassPath};
use super::super::congestion::{CongestionWindow, Priority, QueueLimit};
use super::super::message_bytes::{MessageBytes, MessageSlice};
use super::super::round_trip::RoundTrip;
use super::arrival_order::ArrivalOrder;
use super::parity::Restored;
use super::queue_room::{MAX_QUEUE, ProposalQueue, QueueRoom};
use super::queued_message::{QueuedKind, QueuedMessage, SentFragment, Transmission};
use super::silence::Silence;
use super::{FragmentAck, MIN_FRAGMENT_BYTES};

/// Maximum number of messages in flight. This many appends of `LONG_MESSAGE_BYTES` fill the largest
/// window. A receiver accepts more messages than this.
const MAX_IN_FLIGHT_MESSAGES: Limit<usize> = Limit::new(144, 2..=4);
/// Number of times per round trip that the send window opens while many messages are queued.
const PACED_MESSAGES_PER_ROUND_TRIP: usize = MAX_IN_FLIGHT_MESSAGES.usual() / 2;
/// Number of unanswered probes after which all fragments count as lost.
const MAX_PROBES: u32 = 3;
/// After a loss, messages get parities and appends do not grow for this many further fragments.
const RECENT_LOSS_FRAGMENTS: Limit<u64> = Limit::new(1_000, 1..=30);
/// Time after the arrival of a message during which the same message need not be sent again.
const RECENTLY_ARRIVED_US: u64 = 200_000;
/// A part must have room for a fragment of minimum length and its header.
const MIN_PART_BYTES: usize = MIN_FRAGMENT_BYTES + 64;

/// Sends long messages to one instance of a peer.
#[derive(Debug)]
pub struct FragmentSender {
    pub(in crate::transport) part_bytes: usize,
    pub(in crate::transport) limit_bytes: usize,
    timeout_us: u64,
    pub(in crate::transport) queue: VecDeque<QueuedMessage>,
    pub(in crate::transport) queued_bytes: usize,
    pub(in crate::transport) next_id: u64,
    next_order: u64,
    arrival_order: ArrivalOrder,
    /// The last loss counts as recent until this transmission (`RECENT_LOSS_FRAGMENTS`).
    recent_loss_until: u64,
    /// Whether fragments were lost since the last call of `take_loss`.
    has_new_loss: bool,
    last_sent_at: Time,
    /// Number of probes since the last acknowledgement, or since the end of an interruption.
    probes: u32,
    silence: Silence,
    /// Transmissions in the order in which they were sent. The first one is in flight. Later ones
    /// may have arrived or be lost.
    pub(in crate::transport) transmissions: VecDeque<Transmission>,
    pub(in crate::transport) bytes_in_flight: usize,
    arrived_bytes: u64,
    pub(in crate::transport) window: CongestionWindow,
    bypass: Bypass,
    /// The send window is closed until this time (`pace_messages`).
    paused_until: Option<Time>,
    /// Whether the window prevented a transmission in the last poll.
    is_window_full: bool,
    /// Losses of transmissions up to this one have already reduced the window.
    reduced_up_to: u64,
    /// Transmissions up to this one were in flight during an interruption. Their losses say nothing
    /// about the loss rate of the path.
    interrupted_up_to: u64,
    round_trip: RoundTrip,
    /// When a new fragment of any message last arrived.
    progress_at: Time,
    pub(in crate::transport) given_up: u64,
    /// Tags of the messages that arrived last, with their time of arrival.
    pub(in crate::transport) arrived: VecDeque<(u64, Time)>,
    part: Vec<u8>,
}

impl FragmentSender {
    /// Creates a sender. Parts have at most `part_bytes` bytes (`path::part_limit`).
    /// The queue holds at most `limit_bytes` of messages. A message without progress for
    /// `timeout_us` microseconds is dropped.
    pub fn new(part_bytes: usize, limit_bytes: usize, timeout_us: u64) -> FragmentSender {
        assert!(
            part_bytes >= MIN_PART_BYTES,
            "parts of {part_bytes} bytes are too short for fragments"
        );
        FragmentSender {
            part_bytes,
            limit_bytes,
            timeout_us,
            queue: VecDeque::new(),
            queued_bytes: 0,
            next_id: 1,
            next_order: 1,
            arrival_order: ArrivalOrder::new(),
            recent_loss_until: 0,
            has_new_loss: false,
            last_sent_at: Time(0),
            probes: 0,
            silence: Silence::default(),
            transmissions: VecDeque::new(),
            bytes_in_flight: 0,
            arrived_bytes: 0,
            window: CongestionWindow::new(part_bytes),
            bypass: Bypass::default(),
            paused_until: None,
            is_window_full: false,
            reduced_up_to: 0,
            interrupted_up_to: 0,
            round_trip: RoundTrip::default(),
            progress_at: Time(0),
            given_up: 0,
            arrived: VecDeque::new(),
            part: Vec::new(),
        }
    }

    /// Changes the maximum length of a part. Messages with longer fragments are split again, because
    /// these would no longer arrive. They get new ids, as the receiver may have fragments of the old
    /// length.
    pub fn set_part_bytes(&mut self, part_bytes: usize) {
        assert!(part_bytes >= MIN_PART_BYTES, "parts of {part_bytes} bytes are too short");
        self.part_bytes = part_bytes;
        // No message has longer fragments than a later one. The ids therefore stay sorted.
        let first_too_long = self.queue.partition_point(|message| message.part_bytes <= part_bytes);
        for message in self.queue.range_mut(first_too_long..) {
            self.bytes_in_flight -= message.bytes_in_flight();
            message.split_again(self.next_id, part_bytes);
            self.next_id += 1;
        }
        self.drop_finished_transmissions();
    }

    /// Sets the round trip time of the path, unless fragments have already measured it. On a long
    /// path, the first ones would otherwise be repeated before their acknowledgement arrives.
    pub fn set_first_round_trip(&mut self, round_trip_us: u64) {
        if self.round_trip.smoothed_us() == 0 && round_trip_us > 0 {
            self.round_trip.add(round_trip_us);
            self.window.set_round_trip(round_trip_us);
        }
    }

    /// Sets whether the path connects two loopback addresses. The default is `false`.
    pub fn set_loopback(&mut self, is_loopback: bool) {
        self.bypass.set_loopback(is_loopback);
    }

    /// Sets the longest queue that this sender may cause on the path.
    pub fn set_queue_limit(&mut self, limit: QueueLimit) {
        self.window.set_queue_limit(limit);
    }

    /// Sets the priority of this path among those of the node.
    pub fn set_priority(&mut self, priority: Priority) {
        self.window.set_priority(priority);
    }

    /// Sets the size of the peer's socket buffer in bytes.
    pub fn set_peer_buffer(&mut self, bytes: usize) {
        self.window.set_buffer_bytes(bytes);
    }

    /// Adds a message to the end of the queue. `tag` identifies it in later calls of `has_tag` and
    /// `has_arrived`. Returns `false` if the queue is full.
    pub fn enqueue(&mut self, tag: u64, kind: QueuedKind, bytes: MessageBytes, now: Time) -> bool {
        let length = bytes.len();
        assert!(length > 0, "a message has a kind byte");
        if !self.room().take(length) {
            return false;
        }
        self.queued_bytes += length;
        let mut message = QueuedMessage::new(self.next_id, tag, bytes, self.part_bytes);
        (message.kind, message.queued_at) = (kind, now);
        self.queue.push_back(message);
        self.next_id += 1;
        true
    }

    /// Returns the state of the queue for forwarded commands. They have no room while the send
    /// window is closed, so that they are collected for a longer message.
    pub fn proposal_queue(&self, now: Time) -> ProposalQueue {
        let is_closed = self.send_window(now).bytes == 0;
        let oldest = self.queue.iter().find(|message| message.kind != QueuedKind::Other);
        ProposalQueue {
            room: if is_closed { QueueRoom { messages: 0, bytes: 0 } } else { self.room() },
            oldest_at: oldest.map(|message| message.queued_at),
            round_trip_us: self.round_trip.smoothed_us(),
        }
    }

    /// Returns what can be added to the queue.
    pub fn room(&self) -> QueueRoom {
        QueueRoom {
            messages: MAX_QUEUE.get() - self.queue.len(),
            bytes: self.limit_bytes - self.queued_bytes,
        }
    }

    /// Returns how much Raft may have in flight to the peer. The window is 0 while a new message
    /// would have to wait, so that Raft collects entries for a longer one.
    pub fn send_window(&self, now: Time) -> SendWindow {
        // An empty queue has no deadline that would end the pause.
        let is_paused = !self.is_empty() && self.paused_until.is_some_and(|until| now < until);
        let has_room = self.queue.len() < MAX_IN_FLIGHT_MESSAGES.get();
        let bypass_bytes = self.bypass.max_bytes(self.bypass_path());
        let bytes = if has_room && !is_paused { self.window.send_window(bypass_bytes) } else { 0 };
        // A lost fragment delays all entries of its message, so messages stay short after a loss.
        let is_fast = self.window.is_fast() && !self.has_recent_loss();
        SendWindow { bytes, is_fast, oldest_queued_at: self.queue.front().map(|it| it.queued_at) }
    }

    /// Closes the send window for a moment if many messages are queued. Otherwise, short messages
    /// could reach their limit early in a round trip, and later ones would wait for the rest of it.
    pub fn pace_messages(&mut self, now: Time) {
        if self.queue.len() >= PACED_MESSAGES_PER_ROUND_TRIP / 2 {
            let interval_us = self.round_trip.smoothed_us() / PACED_MESSAGES_PER_ROUND_TRIP as u64;
            self.paused_until = Some(now.plus(interval_us));
        }
    }

    /// Removes the messages whose tags `is_obsolete` selects.
    pub fn remove_tagged(&mut self, is_obsolete: impl Fn(u64) -> bool) {
        for position in (0..self.queue.len()).rev() {
            if is_obsolete(self.queue[position].tag) {
                self.remove(position);
            }
        }
    }

    /// Returns whether a message with this tag is queued or in flight.
    pub fn has_tag(&self, tag: u64) -> bool {
        self.queue.iter().any(|message| message.tag == tag)
    }

    /// Returns whether a message with this tag arrived a short time ago. The peer's reaction to it
    /// may still be in transit.
    pub fn has_arrived(&self, tag: u64, now: Time) -> bool {
        self.arrived
            .iter()
            .any(|(arrived, at)| *arrived == tag && now.since(*at) < RECENTLY_ARRIVED_US)
    }

    /// Records that the peer has rejected an append, because an earlier one is missing. Resets
    /// `has_arrived`, so that the same message can be sent again immediately.
    pub fn on_append_missing(&mut self, now: Time) {
        self.arrived.clear();
        self.bypass.on_lost(now);
    }

    /// Returns whether a short message with this many bytes of client data may bypass the queue. If
    /// so, counts it as sent. It must not overtake fragments that were never sent.
    pub fn try_bypass(&mut self, bytes: usize, now: Time) -> bool {
        let is_blocked = self.queue.back().is_some_and(QueuedMessage::has_new);
        !is_blocked && self.bypass.try_send_plain(bytes, self.bypass_path(), now)
    }

    /// Records that a short message from the peer has arrived. After an interruption, the next
    /// probe does not wait for a timeout that has doubled several times.
    pub fn on_peer_heard(&mut self, now: Time) {
        if self.silence.end(self.round_trip.timeout_us(MAX_PROBES + 1), now) {
            self.probes = 0;
        }
        self.bypass.on_peer_heard(self.bypass_path(), now);
    }

    /// Returns the time since the last short message from the peer, in microseconds.
    pub fn silence_us(&self, now: Time) -> u64 {
        self.silence.duration_us(now)
    }

    /// Returns the average round trip time in microseconds, or 0 if it is unknown.
    pub fn round_trip_us(&self) -> u64 {
        self.round_trip.smoothed_us()
    }

    /// Returns the total size of the fragments that have arrived.
    pub fn arrived_bytes(&self) -> u64 {
        self.arrived_bytes
    }

    fn bypass_path(&self) -> BypassPath {
        BypassPath {
            buffer_bytes: self.window.buffer_bytes(),
            round_trip_us: self.round_trip.smoothed_us(),
            queue_bytes: self.window.min_queue_bytes(),
        }
    }

    /// Returns whether fragments wait for the congestion window.
    pub fn is_window_full(&self) -> bool {
        self.is_window_full && !self.is_empty()
    }

    /// Returns whether fragments wait for the window, and others have recently been lost.
    pub fn is_congested(&self) -> bool {
        self.is_window_full() && self.has_recent_loss()
    }

    /// Returns whether fragments were lost since the last call. A few timeouts do not count, because
    /// a long queue causes them, too.
    pub fn take_loss(&mut self) -> bool {
        std::mem::take(&mut self.has_new_loss)
    }

    fn has_recent_loss(&self) -> bool {
        self.next_order < self.recent_loss_until
    }

    /// Returns whether the queue is empty. Messages in flight are part of the queue.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Drops all messages because another instance has replaced the peer. They do not count as
    /// given up. The message ids continue: if the same instance returns, it ignores ids that it has
    /// already received.
    pub fn clear(&mut self) {
        self.queue.clear();
        self.arrived.clear();
        self.queued_bytes = 0;
        self.transmissions.clear();
        self.bytes_in_flight = 0;
    }

    /// Returns the id of the next message.
    pub fn next_number(&self) -> u64 {
        self.next_id
    }

    /// Gives later messages ids from `first` on, unless the next id is already greater.
    pub fn number_from(&mut self, first: u64) {
        self.next_id = self.next_id.max(first);
    }

    /// Calls `emit` with each fragment and parity that is due, as the header and the data of a
    /// part. Gives up messages without progress.
    pub fn poll_joined(&mut self, now: Time, emit: &mut impl FnMut(&[u8], MessageSlice<'_>)) {
        self.paused_until.take_if(|until| *until <= now);
        let Some(first) = self.queue.front() else { return };
        // Later messages may have longer fragments.
        self.window.set_datagram_bytes(first.part_bytes);
        if self.bytes_in_flight == 0 {
            self.window.on_drained();
        }
        self.detect_suspension(now);
        self.give_up(now);
        let mut is_probe = self.prepare_probe(now);
        self.find_lost(now);
        let path = self.bypass_path();
        for message in self.queue.iter_mut().take(MAX_IN_FLIGHT_MESSAGES.get()) {
            while let Some(at) = message.next_due() {
                let may_send = self.window.may_send(self.bytes_in_flight, now)
                    || is_probe
                    || message.may_bypass()
                        && !self.window.is_path_full(now)
                        && self.bypass.try_send(message.window_bytes(), path, now);
                if !may_send {
                    self.is_window_full = true;
                    return;
                }
                self.part.clear();
                let body = message.put(at, self.next_order, &mut self.part);
                let length = self.part.len() + body.len();
                assert!(length <= self.part_bytes, "a part of {length} bytes");
                emit(&self.part, body);
                self.transmissions.push_back(message.on_sent(at, now, self.next_order));
                self.next_order += 1;
                self.bytes_in_flight += message.window_bytes();
                self.window.on_sent(message.window_bytes());
                self.last_sent_at = now;
                is_probe = false;
            }
        }
        self.send_parities(now, emit);
        self.is_window_full = self.next_parity().is_some();
    }

    /// Returns the next group of the last message that needs a parity. Also returns the number of
    /// bytes in flight, including the earlier parities of this message.
    fn next_parity(&self) -> Option<(u64, usize)> {
        let message = self.queue.back().filter(|_| self.has_recent_loss())?;
        Some((message.next_parity()?, self.bytes_in_flight + message.parity_bytes()))
    }

    /// Uses the rest of the window for parities.
    fn send_parities(&mut self, now: Time, emit: &mut impl FnMut(&[u8], MessageSlice<'_>)) {
        while let Some((group, used_bytes)) = self.next_parity()
            && self.window.may_send(used_bytes, now)
            && let Some(message) = self.queue.back_mut()
        {
            message.put_parity(group, &mut self.part);
            assert!(self.part.len() <= self.part_bytes, "a parity of {} bytes", self.part.len());
            emit(&self.part, MessageSlice::default());
            self.window.on_sent(message.window_bytes());
        }
    }

    /// Processes the report of a restored fragment, which precedes its acknowledgement. The loss
    /// counts for the loss rate, but does not reduce the window: the fragment may only be late.
    pub fn on_restored(&mut self, now: Time, Restored { id, index }: Restored) {
        if self.position(id).is_some_and(|position| self.queue[position].on_restored(index)) {
            self.count_losses(1, now);
        }
    }

    fn count_losses(&mut self, lost: usize, now: Time) {
        self.window.count_losses(lost, now);
        if lost > 0 {
            self.recent_loss_until = self.next_order + RECENT_LOSS_FRAGMENTS.get();
        }
    }

    /// Processes an acknowledgement. Ignores it if it is outdated, the message is not in flight, or
    /// the fragments were never sent. Call `poll_joined` afterwards, because there may be room for
    /// more fragments.
    pub fn on_ack(&mut self, now: Time, ack: &FragmentAck<'_>) {
        self.detect_suspension(now);
        let mut in_flight = self.queue.iter().take(MAX_IN_FLIGHT_MESSAGES.get());
        let Some(position) = in_flight.position(|message| message.id == ack.id) else {
            return;
        };
        self.detect_interruption(now);
        // Only transmissions that have taken place can be acknowledged.
        let newest_order = ack.newest_order.min(self.next_order - 1);
        let message = &mut self.queue[position];
        let in_flight_before = message.bytes_in_flight();
        let Some(arrived) = message.on_ack(ack) else { return };
        let arrived_bytes = arrived.len() * message.window_bytes();
        self.bytes_in_flight = self.bytes_in_flight + message.bytes_in_flight() - in_flight_before;
        if message.record_progress(ack, now) {
            self.progress_at = now;
        }
        if message.has_arrived() {
            if self.arrived.len() == MAX_QUEUE.get() {
                self.arrived.pop_front();
            }
            self.arrived.push_back((message.tag, now));
            self.remove(position);
        }
        self.probes = 0;
        self.arrival_order.on_arrived(newest_order);
        // A repeated acknowledgement has no order, and does not show when the fragments arrived.
        if newest_order > 0 {
            for fragment in arrived.iter().filter(|fragment| !fragment.is_restored) {
                self.measure_path(fragment, newest_order, now);
            }
        }
        self.window.on_acked(arrived_bytes, self.is_window_full, now);
        self.arrived_bytes += arrived_bytes as u64;
        self.drop_finished_transmissions();
    }

    /// Measures the round trip and detects reordering with a fragment that has just arrived.
    /// `newest_order` is that of its acknowledgement.
    fn measure_path(&mut self, fragment: &SentFragment, newest_order: u64, now: Time) {
        let was_repeated_needlessly = fragment.order > newest_order;
        if self.arrival_order.was_overtaken(fragment.order) || was_repeated_needlessly {
            self.arrival_order.on_reordered(self.next_order);
        }
        let transmissions =
            [(fragment.first_order, fragment.first_sent_at), (fragment.order, fragment.sent_at)];
        if let Some((_, sent_at)) = transmissions.iter().find(|(order, _)| *order == newest_order) {
            self.round_trip.measure(*sent_at, now);
            self.window.on_answered(*sent_at, now);
            self.bypass.on_answered(*sent_at);
            self.window.set_round_trip(self.round_trip.smoothed_us());
        }
        // Without one of these signs, the fragment was on time, but its acknowledgement was lost.
        let was_late =
            fragment.was_reported_missing || self.arrival_order.was_overtaken(newest_order);
        if was_repeated_needlessly && was_late && fragment.overtaken_count > 0 {
            // It was not lost, because an earlier transmission has arrived (RFC 3522).
            self.round_trip.on_late(fragment.first_sent_at, now);
            // The loss of a short proposal may not have reduced the window.
            if fragment.first_order <= self.reduced_up_to {
                self.window.undo_losses();
            }
        }
    }

    /// Returns when to call `poll_joined` next. Zero means immediately.
    pub fn deadline(&self) -> Option<Time> {
        if self.queue.is_empty() {
            return None;
        }
        let messages = || self.queue.iter().take(MAX_IN_FLIGHT_MESSAGES.get());
        let has_due = messages().any(QueuedMessage::has_due);
        let send = self.window.ready_at(self.bytes_in_flight).filter(|_| has_due);
        let parity = self.next_parity().and_then(|(_, bytes)| self.window.ready_at(bytes));
        let loss = self.next_loss().map(|(_, lost_at)| lost_at);
        let ends =
            messages().filter_map(|message| Some(message.progress_at?.plus(self.timeout_us)));
        [send, parity, loss, self.probe_at(), self.paused_until]
            .into_iter()
            .flatten()
            .chain(ends)
            .min()
    }

    /// Returns the position of a message in the queue.
    fn position(&self, id: u64) -> Option<usize> {
        // Most calls concern a message that has just arrived, once for each of its fragments.
        if id < self.queue.front()?.id {
            return None;
        }
        self.queue.binary_search_by_key(&id, |message| message.id).ok()
    }

    /// Removes the first transmissions up to one that is still in flight.
    fn drop_finished_transmissions(&mut self) {
        while let Some(first) = self.transmissions.front().copied() {
            let position = self.position(first.message);
            if position.is_some_and(|position| self.queue[position].in_transit(first).is_some()) {
                return;
            }
            self.transmissions.pop_front();
        }
    }

    /// Gives up messages without progress for too long. If nothing at all has arrived in this time,
    /// drops the whole queue: the peer is gone, or the protocol sends what it needs again.
    fn give_up(&mut self, now: Time) {
        let is_over = |since: Time| now >= since.plus(self.timeout_us);
        let over: Vec<usize> = (0..self.queue.len())
            .filter(|position| self.queue[*position].progress_at.is_some_and(is_over))
            .collect();
        if over.is_empty() {
            return;
        }
        if is_over(self.progress_at) {
            self.given_up += self.queue.len() as u64;
            self.clear();
            return;
        }
        for position in over.into_iter().rev() {
            self.given_up += 1;
            self.remove(position);
        }
    }

    fn remove(&mut self, position: usize) {
        if let Some(message) = self.queue.remove(position) {
            self.queued_bytes -= message.len();
            self.bytes_in_flight -= message.bytes_in_flight();
            self.drop_finished_transmissions();
        }
    }

    /// Returns the oldest transmission in flight, and its fragment.
    pub(in crate::transport) fn first_in_flight(&self) -> Option<(Transmission, SentFragment)> {
        let first = *self.transmissions.front()?;
        Some((first, self.queue[self.position(first.message)?].in_transit(first)?))
    }

    /// Returns the oldest transmission in flight and when it counts as lost, if a later one has
    /// arrived.
    fn next_loss(&self) -> Option<(Transmission, Time)> {
        let (first, fragment) = self.first_in_flight()?;
        Some((first, self.arrival_order.lost_at(&fragment, &self.round_trip)?))
    }

    /// Returns when to send a probe, if fragments are in flight.
    fn probe_at(&self) -> Option<Time> {
        let since = self.last_sent_at.max(self.progress_at);
        let timeout_us = self.round_trip.timeout_us(self.probes + 1);
        (self.bytes_in_flight > 0).then(|| since.plus(timeout_us))
    }

    fn detect_suspension(&mut self, now: Time) {
        if let Some(probe_at) = self.probe_at() {
            self.round_trip.detect_suspension(probe_at, now);
        }
    }

    /// Checks whether an acknowledgement ends an interruption: nothing has arrived for two timeouts,
    /// although fragments were in flight.
    fn detect_interruption(&mut self, now: Time) {
        let is_long_ago = |at| now.since(at) > self.round_trip.timeout_us(2);
        if is_long_ago(self.progress_at)
            && self.first_in_flight().is_some_and(|(_, first)| is_long_ago(first.sent_at))
        {
            self.interrupted_up_to = self.next_order - 1;
        }
    }

    /// Marks the fragments as lost that are late although later ones have arrived.
    fn find_lost(&mut self, now: Time) {
        self.arrival_order.on_poll();
        let (mut lost, mut newest_lost) = (0, 0);
        while let Some((first, lost_at)) = self.next_loss()
            && lost_at <= now
        {
            // Short proposals do not enlarge the window unless it is full. If their losses reduced
            // it nevertheless, it would be tiny when a long message needs it.
            let may_bypass =
                self.position(first.message).is_some_and(|at| self.queue[at].may_bypass());
            if self.is_window_full || !may_bypass {
                newest_lost = first.order;
            }
            self.on_lost(first, true);
            lost += usize::from(first.order > self.interrupted_up_to);
        }
        self.count_losses(lost, now);
        // Reduce the window at most once for each round trip.
        if newest_lost > self.reduced_up_to {
            self.reduced_up_to = self.next_order - 1;
            self.window.on_lost(now);
        }
    }

    /// If nothing has arrived for too long, marks the oldest fragment as lost, so that it is sent
    /// as a probe, and returns `true`. After `MAX_PROBES` unanswered probes, marks all fragments as
    /// lost.
    fn prepare_probe(&mut self, now: Time) -> bool {
        if self.probe_at().is_none_or(|probe_at| probe_at > now) {
            return false;
        }
        self.probes += 1;
        let is_unreachable = self.probes > MAX_PROBES;
        if is_unreachable {
            self.window.on_unanswered();
        }
        while let Some((first, _)) = self.first_in_flight() {
            self.on_lost(first, false);
            if !is_unreachable {
                break;
            }
        }
        true
    }

    fn on_lost(&mut self, transmission: Transmission, is_overtaken: bool) {
        self.has_new_loss |= is_overtaken || self.probes > MAX_PROBES;
        let position = self.position(transmission.message).expect("the message is queued");
        let message = &mut self.queue[position];
        message.on_lost(transmission, is_overtaken);
        self.bytes_in_flight -= message.window_bytes();
        self.drop_finished_transmissions();
    }
}
