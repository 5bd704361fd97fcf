//! Fuzzes the ordered channel. A sender, a network and an attacker send fragments to one receiver.

use crate::transport::channel::{
    self, ChannelReceiver, ChannelSender, Fragment, FragmentAck, MAX_LONG_BYTES,
    MIN_FRAGMENT_BYTES, TIMEOUT_US,
};
use crate::types::ids::Time;

use super::Feed;

/// Maximum length of a part at first, and after the path has shrunk.
const PART_BYTES: [usize; 2] = [600, 400];
/// Maximum number of steps per input. More steps would only make the test slower.
const MAX_STEPS: usize = 400;
/// Maximum number of parts in transit, in both directions together.
const MAX_IN_TRANSIT: usize = 64;

/// Sends messages through a sender and a receiver. Fragments and
/// acknowledgements are delayed, lost, duplicated and reordered. The first bytes decide whether an
/// attacker adds forged ones. The test asserts the following:
///
/// - The receiver respects its limit for memory. In the end, both sides are empty.
/// - The sender never asks to be polled in a busy loop.
/// - Without an attacker, each delivered message is one that was sent.
/// - If nothing has timed out either, all messages arrive that were not cancelled. They arrive
///   in order, and only once unless the path has shrunk.
pub fn reassembler(input: &[u8]) {
    let mut feed = Feed::new(input);
    let mut test = ChannelTest {
        sender: ChannelSender::new(PART_BYTES[0], 75_000, 1),
        receiver: ChannelReceiver::default(),
        has_attacker: feed.below(3) == 0,
        part_bytes: PART_BYTES[0],
        now: Time(0),
        in_transit: Vec::new(),
        sent: Vec::new(),
        cancelled: 0,
        delivered: Vec::new(),
    };
    for _ in 0..MAX_STEPS {
        if feed.is_empty() {
            break;
        }
        test.step(&mut feed);
    }
    test.finish();
}

struct ChannelTest {
    sender: ChannelSender,
    receiver: ChannelReceiver,
    has_attacker: bool,
    part_bytes: usize,
    now: Time,
    in_transit: Vec<Vec<u8>>,
    sent: Vec<Vec<u8>>,
    /// Number of messages that were sent before the last cancellation.
    cancelled: usize,
    /// The positions in `sent` of the delivered messages.
    delivered: Vec<usize>,
}

impl ChannelTest {
    fn step(&mut self, feed: &mut Feed<'_>) {
        match feed.below(16) {
            0 | 1 => self.enqueue(feed.below(3_000)),
            2..=4 => self.poll(),
            5..=10 if !self.in_transit.is_empty() => {
                let part = self.in_transit.swap_remove(feed.below(self.in_transit.len()));
                let copies = [0, 1, 1, 1, 1, 2][feed.below(6)];
                if copies > 0 {
                    self.deliver(&part);
                }
                self.in_transit.extend((copies == 2).then_some(part));
            }
            11 => self.now = self.now.plus(1 << (feed.byte() % 21)),
            12 if feed.below(8) == 0 => {
                self.sender.cancel(0);
                self.cancelled = self.sent.len();
            }
            13 if feed.below(8) == 0 => {
                self.part_bytes = PART_BYTES[1];
                self.sender.set_part_bytes(self.part_bytes);
            }
            14 if self.has_attacker => self.forge_fragments(feed),
            15 if self.has_attacker => self.forge_ack(feed),
            _ => {}
        }
    }

    /// Gives the sender a message that starts with its number. The other bytes depend on their
    /// position.
    fn enqueue(&mut self, length: usize) {
        let number = self.sent.len() as u16;
        let content = (0..length).map(|at| ((at * 7) >> 2) as u8 ^ number as u8);
        let bytes = Vec::from_iter(number.to_le_bytes().into_iter().chain(content));
        assert!(self.sender.enqueue(bytes::Bytes::from(bytes.clone()).into(), self.now));
        self.sent.push(bytes);
    }

    /// Lets both sides send what is due.
    fn poll(&mut self) {
        self.receiver.expire(self.now);
        self.receiver.poll_acks(|part| self.in_transit.push(part.to_vec()));
        self.sender.update(self.now);
        self.sender.poll(self.now, |head, data| {
            let mut part = head.to_vec();
            data.append_to(&mut part);
            assert!(part.len() <= self.part_bytes, "a part has {} bytes", part.len());
            self.in_transit.push(part);
        });
        self.in_transit.truncate(MAX_IN_TRANSIT);
        let deadline = self.sender.deadline();
        assert!(deadline.is_none_or(|at| at > self.now), "polling the sender is a busy loop");
        assert_eq!(self.sender.is_idle(), deadline.is_none());
    }

    fn deliver(&mut self, part: &[u8]) {
        if let Ok(ack) = channel::decode_ack(part) {
            return self.sender.on_ack(&ack, self.now);
        }
        let Ok(fragment) = channel::decode_fragment(part) else { return };
        if let Ok(Some(message)) = self.receiver.on_fragment(&fragment, self.now) {
            self.record(message);
        }
        while let Some(message) = self.receiver.pop() {
            self.record(&message);
        }
        assert!(self.receiver.reserved_bytes() <= MAX_LONG_BYTES);
    }

    fn record(&mut self, message: &[u8]) {
        if !self.has_attacker {
            let number = usize::from(u16::from_le_bytes([message[0], message[1]]));
            assert_eq!(self.sent[number], message, "message {number} was changed");
            self.delivered.push(number);
        }
    }

    /// Sends the same fragment for several messages.
    fn forge_fragments(&mut self, feed: &mut Feed<'_>) {
        let first = feed.number(&[self.sender.next_id()]);
        let oldest = first.saturating_sub(feed.number(&[0]));
        let fragment_bytes = (MIN_FRAGMENT_BYTES + 8 * feed.below(64)) as u64;
        let total_bytes = feed.number(&[fragment_bytes, 4 * fragment_bytes, MAX_LONG_BYTES as u64]);
        let (order, index) = (feed.number(&[1]), feed.number(&[0]));
        let rest = total_bytes.saturating_sub(index.saturating_mul(fragment_bytes));
        let bytes = &vec![feed.byte(); fragment_bytes.min(rest) as usize];
        for id in first..=first.saturating_add(feed.below(20) as u64) {
            let forged = Fragment { id, oldest, order, total_bytes, fragment_bytes, index, bytes };
            let mut part = Vec::new();
            channel::put_fragment(&forged, &mut part);
            self.deliver(&part);
        }
    }

    fn forge_ack(&mut self, feed: &mut Feed<'_>) {
        let sent = self.sent.len() as u64;
        let [id, number, newest_order, prefix] = [(); 4].map(|()| feed.number(&[0, sent]));
        let length = feed.below(20);
        let following = feed.take(length);
        self.sender.on_ack(&FragmentAck { id, number, newest_order, prefix, following }, self.now);
    }

    /// Stops the attacker and all losses.
    fn finish(&mut self) {
        for round in 0.. {
            assert!(round < 100_000, "the sender never finishes");
            self.poll();
            let parts = std::mem::take(&mut self.in_transit);
            parts.iter().for_each(|part| self.deliver(part));
            let Some(deadline) = self.sender.deadline() else { break };
            self.now = if parts.is_empty() { deadline } else { self.now.plus(100) };
        }
        if !self.has_attacker && self.now < Time(TIMEOUT_US) {
            self.check_deliveries();
        }
        self.receiver.expire(self.now.plus(TIMEOUT_US));
        assert_eq!(self.receiver.reserved_bytes(), 0, "a message is never removed");
    }

    fn check_deliveries(&self) {
        let delivered = &self.delivered;
        let firsts = delivered.iter().enumerate().filter(|(at, it)| !delivered[..*at].contains(it));
        let firsts = Vec::from_iter(firsts.map(|(_, number)| *number));
        let has_shrunk = self.part_bytes < PART_BYTES[0];
        assert!(firsts.is_sorted(), "wrong order: {delivered:?}");
        assert!(has_shrunk || firsts == *delivered, "repetitions: {delivered:?}");
        let is_complete = (self.cancelled..self.sent.len()).all(|it| firsts.contains(&it));
        assert!(is_complete, "of {} messages, only {delivered:?} arrived", self.sent.len());
    }
}
