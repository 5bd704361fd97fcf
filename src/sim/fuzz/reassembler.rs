//! Fuzzes the transfer of fragmented messages. A sender, a network and an attacker send fragments
//! to one receiver.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::transport::fragment::parity::{self, GROUP_FRAGMENTS, Parity, Restored};
use crate::transport::fragment::{
    self, Fragment, FragmentAck, FragmentReceiver, FragmentSender, KIND_FRAGMENT,
    MIN_FRAGMENT_BYTES,
};
use crate::types::ids::Time;

use super::Feed;

/// Maximum length of a part. Even small messages need several fragments.
const PART_BYTES: usize = 400;
/// Memory limit of the sender and the receiver. A message can have more fragments than the receiver
/// accepts after a missing one.
const LIMIT_BYTES: usize = 40_000;
/// Time without a new fragment after which an incomplete message is dropped, in microseconds.
const MAX_AGE_US: u64 = 1_000_000;
/// Maximum number of steps per input. More steps would only make the test slower.
const MAX_STEPS: usize = 400;
/// Maximum number of parts in transit.
const MAX_IN_TRANSIT: usize = 64;
/// Maximum time until lost fragments are sent again, in microseconds and in round trips. The longer
/// time applies. Messages that expire in the meantime may be given up.
const MAX_RETRANSMIT_US: u64 = 400_000;
const MAX_RETRANSMIT_ROUND_TRIPS: u64 = 4;
/// First message id of the attacker. The sender never reaches it.
const FIRST_ATTACKER_ID: u64 = 1 << 40;
/// Number of completed messages during which the receiver must not return a message again.
const NO_REPETITION_WITHIN: usize = 64;

/// Sends messages through a sender and a receiver. Fragments and acknowledgements are delayed,
/// lost, duplicated and reordered, and an attacker adds forged ones.
///
/// The test asserts the following:
///
/// - Sender and receiver respect their limits for memory and number of messages, drop messages
///   without progress, and never ask to be polled in a busy loop.
/// - Each message that the receiver returns consists of fragments that arrived for it, at their
///   correct positions. In a group, a parity may have restored one of them. The message is not
///   returned again soon.
/// - The messages of the sender arrive unchanged and completely, unless they expire or the attacker
///   has used their ids.
pub fn reassembler(input: &[u8]) {
    let mut feed = Feed::new(input);
    let mut test = TransferTest::new();
    for _ in 0..MAX_STEPS {
        if feed.is_empty() {
            break;
        }
        test.step(&mut feed);
        test.outgoing.check_bounds();
        test.incoming.check_bounds();
    }
    test.finish();
}

/// Identifies a fragment: message id, message length, fragment length and fragment index.
type FragmentKey = (u64, u64, u64, u64);

struct TransferTest {
    outgoing: FragmentSender,
    incoming: FragmentReceiver,
    now: Time,
    /// Parts of the sender that are in transit.
    in_transit: Vec<Vec<u8>>,
    /// The messages of the sender by id.
    sent: BTreeMap<u64, Bytes>,
    /// The content of all fragments that the receiver accepted.
    accepted: BTreeMap<FragmentKey, Vec<Vec<u8>>>,
    /// The message ids and groups in which a parity has restored a fragment.
    restored: BTreeSet<(u64, u64)>,
    /// The ids of the last messages that the receiver returned.
    returned: VecDeque<u64>,
    delivered: BTreeSet<u64>,
    /// Whether the attacker has forged a fragment of the sender or an acknowledgement of the
    /// receiver.
    forged: bool,
}

impl TransferTest {
    fn new() -> TransferTest {
        TransferTest {
            outgoing: FragmentSender::new(PART_BYTES, LIMIT_BYTES, MAX_AGE_US),
            incoming: FragmentReceiver::new(LIMIT_BYTES, MAX_AGE_US),
            now: Time(MAX_AGE_US),
            in_transit: Vec::new(),
            sent: BTreeMap::new(),
            accepted: BTreeMap::new(),
            restored: BTreeSet::new(),
            returned: VecDeque::new(),
            delivered: BTreeSet::new(),
            forged: false,
        }
    }

    fn step(&mut self, feed: &mut Feed<'_>) {
        match feed.below(12) {
            0 => self.push(feed.below(5_000) + 1, feed.byte()),
            1 => self.poll(),
            2 => self.deliver(feed, false),
            3 => self.deliver(feed, true),
            4 => self.acknowledge(),
            5 => {
                self.now = self.now.plus(1 << (feed.byte() % 18));
                self.expire();
            }
            7 if feed.below(4) == 0 => self.forge_parity(feed),
            6 | 7 => self.forge_fragment(feed),
            8 => self.flood(feed),
            9 => self.random_part(feed),
            10 => self.forge_ack(feed),
            _ => {
                let position = feed.below(MAX_IN_TRANSIT);
                if position < self.in_transit.len() {
                    self.in_transit.swap_remove(position);
                }
            }
        }
    }

    /// Gives the sender a message whose bytes depend on their position.
    fn push(&mut self, length: usize, number: u8) {
        let bytes: Bytes =
            (0..length).map(|at| ((at * 7) >> 2) as u8 ^ number).collect::<Vec<u8>>().into();
        if self.outgoing.push(u64::from(number), bytes.clone()) {
            self.sent.insert(self.sent.len() as u64 + 1, bytes);
        }
    }

    fn poll(&mut self) {
        self.outgoing.poll(self.now, &mut |part| {
            assert!(part.len() <= PART_BYTES, "a part has {} bytes", part.len());
            if self.in_transit.len() < MAX_IN_TRANSIT {
                self.in_transit.push(part.to_vec());
            }
        });
        let deadline = self.outgoing.deadline();
        assert!(deadline.is_none_or(|at| at > self.now), "polling the sender is a busy loop");
        assert_eq!(self.outgoing.is_empty(), deadline.is_none());
    }

    /// Delivers a random part. If `keeps_copy` is true, the part can be delivered again later.
    fn deliver(&mut self, feed: &mut Feed<'_>, keeps_copy: bool) {
        let position = feed.below(MAX_IN_TRANSIT);
        if position < self.in_transit.len() {
            let part = self.in_transit[position].clone();
            if !keeps_copy {
                self.in_transit.swap_remove(position);
            }
            self.on_part(&part);
        }
    }

    /// Delivers the acknowledgements of the receiver.
    fn acknowledge(&mut self) {
        let Self { incoming, outgoing, now, .. } = self;
        let mut last = 0;
        incoming.poll_acks(&mut |part| {
            if let Ok(restored) = parity::decode_restored(part) {
                return outgoing.on_restored(*now, restored);
            }
            let ack =
                fragment::decode_ack(part).expect("the acknowledgement of the receiver is valid");
            assert!(ack.number > last, "the acknowledgements are not in order");
            last = ack.number;
            outgoing.on_ack(*now, &ack);
        });
    }

    /// Removes expired messages from the receiver.
    fn expire(&mut self) {
        self.incoming.expire(self.now);
        let deadline = self.incoming.deadline();
        assert!(deadline.is_none_or(|at| at > self.now), "an expired message was not removed");
    }

    /// Sends a forged fragment of a message of the attacker or the sender.
    fn forge_fragment(&mut self, feed: &mut Feed<'_>) {
        let id = self.random_id(feed);
        let fragment_bytes = (MIN_FRAGMENT_BYTES + 8 * feed.below(64)) as u64;
        let total_bytes = feed.number(&[fragment_bytes, 4 * fragment_bytes, LIMIT_BYTES as u64]);
        let count = total_bytes.div_ceil(fragment_bytes);
        let index = if feed.flag() { feed.number(&[count]) } else { u64::from(feed.byte()) };
        let before = index.saturating_mul(fragment_bytes);
        let length = fragment_bytes.min(total_bytes.saturating_sub(before)) as usize;
        let bytes = vec![feed.byte(); length];
        let order = feed.number(&[self.in_transit.len() as u64]);
        let forged = Fragment { id, order, total_bytes, fragment_bytes, index, bytes: &bytes };
        let mut part = Vec::new();
        fragment::put_fragment(&forged, &mut part);
        // The network can deliver the fragment again later.
        if self.in_transit.len() < MAX_IN_TRANSIT && feed.flag() {
            self.in_transit.push(part.clone());
        }
        self.on_part(&part);
    }

    /// Sends a forged parity for a message of the attacker or the sender.
    fn forge_parity(&mut self, feed: &mut Feed<'_>) {
        let (id, group) = (self.random_id(feed), feed.number(&[0]));
        let bytes = vec![feed.byte(); MIN_FRAGMENT_BYTES + 8 * feed.below(64)];
        self.on_parity(&Parity { id, group, bytes: &bytes });
    }

    /// Sends the first fragments of many messages. Either none of the messages is ever completed,
    /// or each consists of only one fragment.
    fn flood(&mut self, feed: &mut Feed<'_>) {
        let first = FIRST_ATTACKER_ID + 1_000 * (1 + u64::from(feed.byte()));
        let fragment_bytes = (MIN_FRAGMENT_BYTES + 8 * feed.below(512)) as u64;
        let total_bytes = if feed.flag() { fragment_bytes } else { LIMIT_BYTES as u64 };
        let bytes = vec![feed.byte(); fragment_bytes as usize];
        for id in first..first + feed.below(100) as u64 {
            let forged =
                Fragment { id, order: 1, total_bytes, fragment_bytes, index: 0, bytes: &bytes };
            let mut part = Vec::new();
            fragment::put_fragment(&forged, &mut part);
            self.on_part(&part);
            self.incoming.check_bounds();
        }
    }

    /// Sends random bytes as a fragment. They can happen to be a valid fragment of the sender.
    fn random_part(&mut self, feed: &mut Feed<'_>) {
        let mut part = vec![KIND_FRAGMENT];
        let count = feed.below(64);
        part.extend_from_slice(feed.take(count));
        let more = feed.below(600);
        part.resize(part.len() + more, 0x5a);
        if fragment::decode_fragment(&part).is_ok_and(|fragment| fragment.id < FIRST_ATTACKER_ID) {
            self.forged = true;
        }
        self.on_part(&part);
    }

    /// Sends a forged report of a restored fragment, and a forged acknowledgement.
    fn forge_ack(&mut self, feed: &mut Feed<'_>) {
        let sent = self.sent.len() as u64;
        let id = feed.number(&[sent]);
        let [number, newest_order, prefix] = [(); 3].map(|()| feed.number(&[sent]));
        let length = feed.below(20);
        let following = feed.take(length);
        self.forged |= self.sent.contains_key(&id);
        self.outgoing.on_restored(self.now, Restored { id, index: prefix });
        self.outgoing
            .on_ack(self.now, &FragmentAck { id, number, newest_order, prefix, following });
    }

    fn random_id(&mut self, feed: &mut Feed<'_>) -> u64 {
        let number = u64::from(feed.byte());
        if number >= 32 {
            return FIRST_ATTACKER_ID + number % 8;
        }
        self.forged = true;
        number % 8
    }

    /// Gives the receiver a part, and checks the message that it returns.
    fn on_part(&mut self, part: &[u8]) {
        if let Ok(parity) = parity::decode_parity(part) {
            return self.on_parity(&parity);
        }
        let Ok(fragment) = fragment::decode_fragment(part) else { return };
        let Fragment { id, total_bytes, fragment_bytes, index, bytes, .. } = fragment;
        let Ok(message) = self.incoming.on_fragment(self.now, &fragment) else { return };
        let key = (id, total_bytes, fragment_bytes, index);
        self.accepted.entry(key).or_default().push(bytes.to_vec());
        let Some(message) = message else { return };
        assert_eq!(message.len() as u64, total_bytes);
        self.check_message(id, &message, fragment_bytes);
    }

    fn on_parity(&mut self, parity: &Parity<'_>) {
        let stored_bytes = self.incoming.stored_bytes();
        let Ok(message) = self.incoming.on_parity(self.now, parity) else { return };
        if message.is_some() || self.incoming.stored_bytes() != stored_bytes {
            self.restored.insert((parity.id, parity.group));
        }
        if let Some(message) = message {
            self.check_message(parity.id, &message, parity.bytes.len() as u64);
        }
    }

    /// Checks a message that the receiver has returned.
    fn check_message(&mut self, id: u64, message: &Bytes, fragment_bytes: u64) {
        let mut restored = self.restored.clone();
        for (index, chunk) in (0..).zip(message.chunks(fragment_bytes as usize)) {
            let accepted = self.accepted.get(&(id, message.len() as u64, fragment_bytes, index));
            let has_arrived =
                accepted.is_some_and(|accepted| accepted.iter().any(|bytes| bytes == chunk));
            let is_explained = has_arrived || restored.remove(&(id, index / GROUP_FRAGMENTS));
            assert!(is_explained, "fragment {index} of message {id} never had this content");
        }
        assert!(!self.returned.contains(&id), "message {id} was returned twice");
        if self.returned.len() == NO_REPETITION_WITHIN {
            self.returned.pop_front();
        }
        self.returned.push_back(id);
        self.delivered.insert(id);
        if !self.forged && id < FIRST_ATTACKER_ID {
            assert_eq!(self.sent.get(&id), Some(message), "message {id} was changed");
        }
    }

    /// Stops the attacker and all losses. All messages of the sender must arrive, except those that
    /// are given up before lost fragments are sent again. After a forgery, any message can be given
    /// up.
    fn finish(&mut self) {
        self.in_transit.clear();
        let (started_at, mut retransmit_us) = (self.now, MAX_RETRANSMIT_US);
        let mut given_up = 0;
        for _ in 0..2_000 {
            self.poll();
            let round_trip_us = self.outgoing.proposal_queue(self.now).round_trip_us;
            retransmit_us = retransmit_us.max(MAX_RETRANSMIT_ROUND_TRIPS * round_trip_us);
            if self.now.since(started_at) <= retransmit_us {
                given_up = self.outgoing.given_up();
            }
            for part in std::mem::take(&mut self.in_transit) {
                self.on_part(&part);
            }
            self.acknowledge();
            self.outgoing.check_bounds();
            self.incoming.check_bounds();
            let Some(deadline) = self.outgoing.deadline() else { break };
            self.now = self.now.max(deadline);
            self.expire();
        }
        assert!(self.outgoing.is_empty(), "the sender never finishes");
        if !self.forged {
            assert_eq!(self.outgoing.given_up(), given_up, "a message was given up");
            let lost = self.sent.keys().filter(|id| !self.delivered.contains(id)).count() as u64;
            assert!(lost <= given_up, "{lost} messages are lost, {given_up} given up");
        }
        self.now = self.now.plus(MAX_AGE_US);
        self.expire();
        assert_eq!(self.incoming.deadline(), None, "a message is never removed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fuzzer reported this as an error. After an acknowledgement that took 400 ms, the sender
    /// waits 800 ms before it repeats a fragment. The second message expires in this time.
    #[test]
    fn a_message_may_expire_after_a_slow_acknowledgement() {
        let mut test = TransferTest::new();
        test.push(1_000, 1);
        test.push(1_000, 2);
        test.poll();
        test.on_part(&test.in_transit[0].clone());
        for _ in 0..4 {
            test.now = test.now.plus(100_000);
            test.poll();
        }
        test.acknowledge();
        test.finish();
        assert!(test.outgoing.given_up() > 0);
    }
}
