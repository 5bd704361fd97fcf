//! A long message in the queue of `FragmentSender`: which of its fragments were sent, lost and
//! acknowledged.

use std::collections::VecDeque;

use crate::types::encoding::reader::varint_len;
use crate::types::ids::Time;

use super::super::message_bytes::{MessageBytes, MessageSlice};
use super::parity::{self, GROUP_FRAGMENTS, Parity, put_parity};
use super::{Fragment, FragmentAck, MAX_AHEAD, put_fragment};

/// Upper limit of `Fragment::order`, to calculate the length of a header. At a million
/// transmissions per second, it is reached after 17 years.
const MAX_ORDER: u64 = 1 << 49;

/// Approximate length of the headers of a fragment and its packet, in bytes.
const HEADER_BYTES: usize = 96;

/// Shorter messages get no parity: they are rarely incomplete, and it would be a large overhead.
const MIN_FRAGMENTS_FOR_PARITY: u64 = 8;

/// State of a fragment that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FragmentState {
    /// Sent, and neither acknowledged nor lost.
    Sent,
    /// Must be sent again.
    Lost,
    /// Acknowledged by the receiver.
    Arrived,
}

/// A fragment that was sent at least once.
#[derive(Clone, Copy, Debug)]
pub(in crate::transport) struct SentFragment {
    state: FragmentState,
    /// When it was first sent.
    pub(super) first_sent_at: Time,
    /// When it was last sent.
    pub(super) sent_at: Time,
    /// Position of its last transmission among the transmissions of all fragments.
    pub(super) order: u64,
    /// The same for its first transmission.
    pub(super) first_order: u64,
    /// How often it counted as lost because later fragments had arrived before it.
    pub(super) overtaken_count: u32,
    /// Whether the receiver had reported a gap in its place when it was last overtaken. Otherwise
    /// only its acknowledgement may have been lost.
    pub(super) was_reported_missing: bool,
    /// Whether the receiver has computed it from a parity.
    pub(super) is_restored: bool,
}

impl SentFragment {
    fn new(now: Time, order: u64) -> SentFragment {
        let state = FragmentState::Sent;
        SentFragment {
            state,
            first_sent_at: now,
            sent_at: now,
            order,
            first_order: order,
            overtaken_count: 0,
            was_reported_missing: false,
            is_restored: false,
        }
    }
}

/// Identifies a transmission of a fragment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transmission {
    pub(super) message: u64,
    index: u64,
    pub(super) order: u64,
}

/// The content of a queued message, as far as the sender has to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueuedKind {
    /// Forwarded commands that may exceed the congestion window, within the limits of `bypass`.
    ShortProposal,
    /// Other forwarded commands.
    LongProposal,
    Other,
}

/// A message that is queued or in flight.
#[derive(Debug)]
pub(crate) struct QueuedMessage {
    pub(in crate::transport) id: u64,
    /// Identifies the message for the user of `FragmentSender`.
    pub(super) tag: u64,
    pub(super) kind: QueuedKind,
    pub(super) queued_at: Time,
    bytes: MessageBytes,
    /// Maximum length of the parts that contain its fragments.
    pub(in crate::transport) part_bytes: usize,
    fragment_bytes: usize,
    pub(in crate::transport) count: u64,
    /// Number of fragments before the first one that has not arrived.
    pub(in crate::transport) prefix: u64,
    /// The sent fragments from `prefix` on, without gaps.
    pub(in crate::transport) sent: VecDeque<SentFragment>,
    /// Number of fragments in `sent` that are in flight.
    in_flight: u64,
    /// Number of fragments in `sent` that are lost.
    lost: u64,
    /// End of the fragments that were ever sent. A receiver that dropped the first ones may still
    /// have later ones, although they are not in `sent` any more.
    sent_end: u64,
    /// Number of the newest acknowledgement that was processed.
    ack_number: u64,
    /// The highest `FragmentAck::newest_order` of this message.
    newest_order: u64,
    /// The highest number of fragments that had arrived at any time. It is reset when the transfer
    /// starts over, but only once, so that a receiver cannot keep the message queued without end.
    arrived: u64,
    has_started_over: bool,
    /// The group after the last one whose parity was sent, or 0.
    parity_end: u64,
    /// Number of parities that were sent.
    parity_count: usize,
    /// When `arrived` last increased, or when the first fragment was sent.
    pub(super) progress_at: Option<Time>,
}

impl QueuedMessage {
    /// Splits a message into fragments. Each one fits into a part of `part_bytes` bytes.
    pub(crate) fn new(id: u64, tag: u64, bytes: MessageBytes, part_bytes: usize) -> QueuedMessage {
        let total = bytes.len() as u64;
        // A fragment is at least half as long as a part, so this is an upper limit.
        let count_most = total.div_ceil(part_bytes as u64 / 2);
        let numbers = [id, MAX_ORDER, total, part_bytes as u64, count_most];
        let head_bytes = 1 + numbers.into_iter().map(varint_len).sum::<usize>();
        let fragment_bytes = part_bytes - head_bytes;
        let count = total.div_ceil(fragment_bytes as u64);
        QueuedMessage {
            id,
            tag,
            kind: QueuedKind::Other,
            queued_at: Time(0),
            part_bytes,
            fragment_bytes,
            count,
            bytes,
            prefix: 0,
            sent: VecDeque::with_capacity(count.min(MAX_AHEAD.get()) as usize),
            in_flight: 0,
            lost: 0,
            sent_end: 0,
            ack_number: 0,
            newest_order: 0,
            arrived: 0,
            has_started_over: false,
            parity_end: 0,
            parity_count: 0,
            progress_at: None,
        }
    }

    /// Splits the message again, for parts of another length. All its fragments count as unsent.
    pub(super) fn split_again(&mut self, id: u64, part_bytes: usize) {
        let unsent = QueuedMessage::new(id, self.tag, std::mem::take(&mut self.bytes), part_bytes);
        *self = QueuedMessage { kind: self.kind, queued_at: self.queued_at, ..unsent };
    }

    /// Returns the length of the message in bytes.
    pub(in crate::transport) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of bytes that each fragment takes in the congestion window. If there are
    /// several, the last one counts as if it were as long as the others.
    pub(super) fn window_bytes(&self) -> usize {
        self.part_bytes.min(self.len() + HEADER_BYTES)
    }

    /// Returns the number of bytes that the fragments in flight take in the congestion window.
    pub(in crate::transport) fn bytes_in_flight(&self) -> usize {
        self.in_flight as usize * self.window_bytes()
    }

    /// Returns whether the fragments may exceed the congestion window.
    pub(super) fn may_bypass(&self) -> bool {
        self.kind == QueuedKind::ShortProposal
    }

    /// Returns whether a fragment can be sent for the first time.
    pub(super) fn has_new(&self) -> bool {
        let sent = self.sent.len() as u64;
        sent < MAX_AHEAD.get() && self.prefix + sent < self.count
    }

    /// Returns whether a fragment can be sent.
    pub(super) fn has_due(&self) -> bool {
        self.lost > 0 || self.has_new()
    }

    /// Returns the next fragment to send, as its position after the prefix.
    #[inline]
    pub(crate) fn next_due(&self) -> Option<usize> {
        match self.lost {
            0 => self.has_new().then_some(self.sent.len()),
            _ => self.sent.iter().position(|fragment| fragment.state == FragmentState::Lost),
        }
    }

    /// Records the transmission of the fragment at position `at` after the prefix.
    #[inline]
    pub(crate) fn on_sent(&mut self, at: usize, now: Time, order: u64) -> Transmission {
        match self.sent.get_mut(at) {
            Some(lost) => {
                (lost.state, lost.sent_at, lost.order) = (FragmentState::Sent, now, order);
                self.lost -= 1;
            }
            None => self.sent.push_back(SentFragment::new(now, order)),
        }
        self.in_flight += 1;
        self.progress_at.get_or_insert(now);
        Transmission { message: self.id, index: self.prefix + at as u64, order }
    }

    /// Returns the fragment of a transmission if it is still in flight.
    pub(super) fn in_transit(&self, transmission: Transmission) -> Option<SentFragment> {
        let at = transmission.index.checked_sub(self.prefix)?;
        let fragment = *self.sent.get(at as usize)?;
        let is_in_flight =
            fragment.state == FragmentState::Sent && fragment.order == transmission.order;
        is_in_flight.then_some(fragment)
    }

    /// Marks the fragment of a transmission as lost. It must be in flight.
    pub(crate) fn on_lost(&mut self, transmission: Transmission, is_overtaken: bool) {
        let fragment = &mut self.sent[(transmission.index - self.prefix) as usize];
        fragment.state = FragmentState::Lost;
        if is_overtaken {
            fragment.overtaken_count += 1;
            fragment.was_reported_missing = fragment.order < self.newest_order;
        }
        self.in_flight -= 1;
        self.lost += 1;
    }

    /// Returns whether the whole message has arrived.
    pub(super) fn has_arrived(&self) -> bool {
        self.prefix == self.count
    }

    fn count_states(&mut self) {
        (self.in_flight, self.lost) = (0, 0);
        for fragment in &self.sent {
            self.in_flight += u64::from(fragment.state == FragmentState::Sent);
            self.lost += u64::from(fragment.state == FragmentState::Lost);
        }
    }

    /// Encodes the fragment at position `at` after the prefix for transmission `order`. Appends its
    /// header to `part`, and returns its data.
    #[inline]
    pub(super) fn put(&self, at: usize, order: u64, part: &mut Vec<u8>) -> MessageSlice<'_> {
        let index = self.prefix + at as u64;
        let fragment = Fragment {
            id: self.id,
            order,
            total_bytes: self.len() as u64,
            fragment_bytes: self.fragment_bytes as u64,
            index,
            bytes: &[],
        };
        put_fragment(&fragment, part);
        self.data_of(index)
    }

    fn data_of(&self, index: u64) -> MessageSlice<'_> {
        let start = index as usize * self.fragment_bytes;
        self.bytes.slice(start..self.len().min(start + self.fragment_bytes))
    }

    /// Returns the number of bytes that the sent parities take in the congestion window.
    pub(super) fn parity_bytes(&self) -> usize {
        self.parity_count * self.window_bytes()
    }

    /// Returns the next group that needs a parity, if all fragments were sent. Skips the groups
    /// before the first missing fragment.
    pub(crate) fn next_parity(&self) -> Option<u64> {
        let group = self.parity_end.max(self.prefix / GROUP_FRAGMENTS);
        let is_sent = self.prefix + self.sent.len() as u64 == self.count;
        let is_left = group * GROUP_FRAGMENTS < self.count;
        (self.count >= MIN_FRAGMENTS_FOR_PARITY && is_sent && is_left).then_some(group)
    }

    /// Encodes the parity of a group into `part`, and counts it as sent.
    pub(super) fn put_parity(&mut self, group: u64, part: &mut Vec<u8>) {
        (self.parity_end, self.parity_count) = (group + 1, self.parity_count + 1);
        let mut bytes = vec![0; self.fragment_bytes];
        for index in parity::fragments_of(group, self.count) {
            part.clear();
            self.data_of(index).append_to(part);
            parity::combine(&mut bytes, part);
        }
        part.clear();
        put_parity(&Parity { id: self.id, group, bytes: &bytes }, part);
    }

    /// Records that the receiver has restored a fragment. Returns `false` if its loss has
    /// already been counted, or if it is not among the sent fragments.
    pub(crate) fn on_restored(&mut self, index: u64) -> bool {
        let at = index.checked_sub(self.prefix).and_then(|at| usize::try_from(at).ok());
        let Some(fragment) = at.and_then(|at| self.sent.get_mut(at)) else { return false };
        let was_restored = std::mem::replace(&mut fragment.is_restored, true);
        !was_restored && fragment.overtaken_count == 0
    }

    /// Processes an acknowledgement and returns the fragments that it acknowledges for the first
    /// time. Returns `None` if it is outdated, or refers to fragments that were never sent. An
    /// acknowledgement of the whole message is always accepted.
    pub(super) fn on_ack(&mut self, ack: &FragmentAck<'_>) -> Option<Vec<SentFragment>> {
        let arrived = self.take_ack(ack)?;
        self.count_states();
        Some(arrived)
    }

    fn take_ack(&mut self, ack: &FragmentAck<'_>) -> Option<Vec<SentFragment>> {
        if ack.prefix >= self.count {
            self.prefix = self.count;
            let mut arrived = Vec::from(std::mem::take(&mut self.sent));
            arrived.retain(|fragment| fragment.state != FragmentState::Arrived);
            return Some(arrived);
        }
        self.sent_end = self.sent_end.max(self.prefix + self.sent.len() as u64);
        if ack.number <= self.ack_number || ack.prefix > self.sent_end {
            return None;
        }
        self.ack_number = ack.number;
        self.newest_order = self.newest_order.max(ack.newest_order);
        if ack.prefix < self.prefix {
            // The receiver has dropped the message. Send everything after the prefix again.
            self.prefix = ack.prefix;
            self.sent.clear();
            if !self.has_started_over {
                (self.arrived, self.has_started_over) = (0, true);
            }
            return Some(Vec::new());
        }
        let new = self.sent.len().min((ack.prefix - self.prefix) as usize);
        let mut arrived = Vec::from_iter(self.sent.drain(..new));
        arrived.retain(|fragment| fragment.state != FragmentState::Arrived);
        self.prefix = ack.prefix;
        for (at, fragment) in self.sent.iter_mut().enumerate() {
            let is_there = ack.has(at);
            if is_there && fragment.state != FragmentState::Arrived {
                arrived.push(*fragment);
                fragment.state = FragmentState::Arrived;
            } else if !is_there && fragment.state == FragmentState::Arrived {
                fragment.state = FragmentState::Lost; // dropped by the receiver
            }
        }
        let sent_end = self.prefix + self.sent.len() as u64;
        assert!(sent_end <= self.count, "{sent_end} of {} fragments were sent", self.count);
        Some(arrived)
    }

    /// Records how many fragments have arrived. Returns whether there are more than ever before.
    pub(super) fn record_progress(&mut self, ack: &FragmentAck<'_>, now: Time) -> bool {
        let count = self.prefix + ack.following_count();
        let has_progress = count > self.arrived;
        if has_progress {
            self.arrived = count;
            self.progress_at = Some(now);
        }
        has_progress
    }
}
