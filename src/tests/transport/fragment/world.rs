//! Simulates a sender, a receiver and an unreliable network for the tests of `transport::fragment`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::sim::network::SimNetwork;
use crate::sim::{Faults, SimRng};
use crate::transport::fragment::*;
use crate::types::ids::Time;

use super::{SECOND_US, TIMEOUT_US};

/// Returns the faults of a network with these rates in percent, and this range of delays in
/// microseconds.
pub(super) fn faults(lost: u32, duplicated: u32, delay_us: (u64, u64)) -> Faults {
    Faults {
        loss_permille: 10 * lost,
        duplicate_permille: 10 * duplicated,
        delay: (Duration::from_micros(delay_us.0), Duration::from_micros(delay_us.1)),
        ..Faults::NONE
    }
}

pub(super) fn clean() -> Faults {
    faults(0, 0, (100, 100))
}

/// A sender and a receiver, connected by an unreliable network in virtual time.
pub(super) struct FragmentLink {
    pub(super) outgoing: FragmentSender,
    pub(super) incoming: FragmentReceiver,
    pub(super) faults: Faults,
    network: SimNetwork,
    pub(super) now: Time,
    /// Parts in transit, in the order of their arrival.
    pub(super) in_transit: BTreeMap<(Time, u64), Vec<u8>>,
    /// Number of parts that were put in transit. It orders parts that arrive at the same time.
    pub(super) transmitted: u64,
    /// Number of sent fragments, and their total length.
    pub(super) sent: u64,
    pub(super) sent_bytes: u64,
    pub(super) delivered: Vec<Bytes>,
}

impl FragmentLink {
    pub(super) fn new(
        part_bytes: usize,
        limit_bytes: usize,
        faults: Faults,
        seed: u64,
    ) -> FragmentLink {
        FragmentLink {
            outgoing: FragmentSender::new(part_bytes, limit_bytes, TIMEOUT_US),
            incoming: FragmentReceiver::new(limit_bytes, TIMEOUT_US),
            faults: faults.clone(),
            network: SimNetwork::new(SimRng::new(seed)),
            now: Time(SECOND_US),
            in_transit: BTreeMap::new(),
            transmitted: 0,
            sent: 0,
            sent_bytes: 0,
            delivered: Vec::new(),
        }
    }

    pub(super) fn transmit(&mut self, part: Vec<u8>) {
        for arrival in self.network.send(self.now.0, (0, 1), &part, &self.faults) {
            self.transmitted += 1;
            self.in_transit.insert((Time(arrival.at), self.transmitted), arrival.bytes);
        }
    }

    /// Sends everything that both sides have to send now.
    pub(super) fn drain(&mut self) {
        let mut parts = Vec::new();
        self.outgoing.poll(self.now, &mut |part| parts.push(part.to_vec()));
        self.sent += parts.len() as u64;
        self.sent_bytes += parts.iter().map(|part| part.len() as u64).sum::<u64>();
        self.incoming.expire(self.now);
        self.incoming.poll_acks(&mut |part| parts.push(part.to_vec()));
        for part in parts {
            self.transmit(part);
        }
        self.outgoing.check_bounds();
        // With a deadline in the past, the caller would never sleep.
        for deadline in [self.outgoing.deadline(), self.incoming.deadline()].into_iter().flatten() {
            assert!(deadline > self.now, "{deadline:?} at {:?}", self.now);
        }
        assert_eq!(self.outgoing.is_empty(), self.outgoing.deadline().is_none());
    }

    /// Processes the next event. Returns `false` if there is none.
    pub(super) fn step(&mut self) -> bool {
        self.drain();
        let arrival = self.in_transit.keys().next().map(|(at, _)| *at);
        let deadlines = [self.outgoing.deadline(), self.incoming.deadline()];
        let Some(next) = deadlines.into_iter().flatten().chain(arrival).min() else {
            return false;
        };
        self.now = next;
        while let Some(entry) = self.in_transit.first_entry() {
            if entry.key().0 > self.now {
                break;
            }
            let part = entry.remove();
            if part[0] == KIND_FRAGMENT {
                let fragment = decode_fragment(&part).unwrap();
                self.delivered.extend(self.incoming.on_fragment(self.now, &fragment).unwrap());
            } else if let Ok(parity) = parity::decode_parity(&part) {
                self.delivered.extend(self.incoming.on_parity(self.now, &parity).unwrap());
            } else {
                on_reply(&mut self.outgoing, self.now, &part);
            }
        }
        true
    }

    /// Runs until the sender's queue is empty. Returns the elapsed time in microseconds.
    pub(super) fn run(&mut self) -> u64 {
        let start = self.now;
        while !self.outgoing.is_empty() {
            assert!(
                self.step() || self.outgoing.is_empty(),
                "the queue is not empty, but no event is pending"
            );
        }
        self.now.since(start)
    }
}

/// Passes a part from a receiver to its sender.
pub(super) fn on_reply(outgoing: &mut FragmentSender, now: Time, part: &[u8]) {
    match parity::decode_restored(part) {
        Ok(restored) => outgoing.on_restored(now, restored),
        Err(_) => outgoing.on_ack(now, &decode_ack(part).unwrap()),
    }
}

/// Returns test data that differs between positions and between messages.
pub(super) fn message(number: u8, length: usize) -> Bytes {
    // These bytes repeat after 2,048 of them. Copying them is much faster in a debug build.
    let period: Vec<u8> =
        (0..length.min(2_048)).map(|at| ((at * 31) >> 3) as u8 ^ number).collect();
    Bytes::from(period.repeat(length.div_ceil(2_048))).slice(..length)
}

/// Sends a message to a receiver that acknowledges each fragment. Returns the encoded fragments.
pub(super) fn parts_of(outgoing: &mut FragmentSender, bytes: Bytes) -> Vec<Vec<u8>> {
    let mut incoming = FragmentReceiver::new(bytes.len(), TIMEOUT_US);
    assert!(outgoing.push(0, bytes));
    let mut all = Vec::new();
    while !outgoing.is_empty() {
        let start = all.len();
        outgoing.poll(Time(1), &mut |part| all.push(part.to_vec()));
        for part in &all[start..] {
            incoming.on_fragment(Time(1), &decode_fragment(part).unwrap()).unwrap();
        }
        incoming.poll_acks(&mut |part| outgoing.on_ack(Time(1), &decode_ack(part).unwrap()));
    }
    all
}
