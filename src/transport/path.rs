//! Finds the maximum length of datagrams on a path (RFC 8899).
//!
//! A path may drop long datagrams without reporting an error, for example in a tunnel whose ICMP
//! messages are filtered. Paths to other hosts therefore start at a size that practically every
//! path supports. A larger size is used only after a padded probe of that size has been answered.
//! Loopback starts at its maximum size.
//!
//! ```text
//!   512 ──► 1,200 ──► 1,400 ──► 1,452 ──► 8,900 ──► 60,000     a padded probe was answered
//!    ▲                                                │
//!    └────────────────────────────────────────────────┘        long datagrams are lost while short
//!                                                              ones arrive, or the system rejects
//!                                                              a datagram as too long
//! ```
//!
//! The current size is checked as well. A few times per second, a long datagram contains a *mark*,
//! which the receiver answers. Until the next check, so does each datagram that is longer than all
//! others that were answered. If no answer arrives, padded probes of the same length follow, each
//! together with a short one. If only the short probes are answered, the path does not support this
//! length any more. If no probe is answered, the peer is gone or the network is interrupted, and the
//! size stays the same. Nodes that send no long datagrams send no probes.
//!
//! ```text
//!   probe     1 kind 0x42, n number, then zeros up to the end of the part
//!   answer    1 kind 0x43, n number, n size of the sender's receive buffer in KiB
//! ```
//!
//! `n` is a varint. A mark is a probe without zeros. Answers are sent in short datagrams, because
//! the opposite direction may be the one that drops long datagrams.

use std::net::SocketAddr;

use crate::types::encoding::reader::{Reader, put_varint, take_varint};
use crate::types::ids::Time;

use super::frame::{self, LOOPBACK_DATAGRAM};
use super::round_trip::RoundTrip;
use crate::types::encoding::DecodeError;

pub use crate::types::network::LEAST_BYTES;

/// The kind byte of a probe.
pub const KIND_PROBE: u8 = 0x42;
/// The kind byte of the answer to a probe.
pub const KIND_PROBE_ANSWER: u8 = 0x43;

/// Initial size on a path to another host, as in QUIC.
pub const BASE_BYTES: usize = 1_200;
/// The possible sizes. 1,400 bytes leave room for tunnels in a packet of 1,500 bytes, 1,452 bytes
/// fill such a packet over IPv6, and 8,900 bytes fit into a jumbo frame.
const SIZES: [usize; 6] = [LEAST_BYTES, BASE_BYTES, 1_400, 1_452, 8_900, LOOPBACK_DATAGRAM];

/// Space that is reserved in each datagram for a mark.
pub const MARK_BYTES: usize = 10;
/// Number of unanswered probes after which datagrams of this size count as dropped.
const MAX_ATTEMPTS: usize = 6;
/// Minimum number of short probes that must have been answered after `MAX_ATTEMPTS`. With fewer
/// answers, the peer counts as unreachable, which says nothing about the size.
const SHORT_ANSWERED: u32 = 3;
/// Time after the answer to a short probe in which the answer to the padded one should arrive. The
/// next attempt then follows, even if the timeout is longer, for example because the round trips
/// have varied.
const MAX_DELAY_OF_PADDED_US: u64 = 50_000;
/// Interval of the checks while long datagrams are sent.
const CHECK_EVERY_US: u64 = 250_000;
/// Waiting time after a larger size has failed. It doubles with each failure, up to the maximum.
const SEARCH_FIRST_US: u64 = 1_000_000;
const MAX_SEARCH_US: u64 = 600_000_000;
/// Minimum time between two warnings about one path.
const WARN_EVERY_US: u64 = 600_000_000;

/// Maximum length of the datagrams that a node sends, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatagramLimits {
    /// Between two loopback addresses.
    pub loopback: usize,
    /// On any other path.
    pub network: usize,
}

impl DatagramLimits {
    /// Limits for systems that never split a datagram into IP fragments.
    pub const WHOLE: DatagramLimits =
        DatagramLimits { loopback: LOOPBACK_DATAGRAM, network: 8_900 };
    /// Limits for systems that may split datagrams. A probe cannot detect this, so no datagram is
    /// longer than an Ethernet frame allows.
    pub const SPLIT: DatagramLimits =
        DatagramLimits { loopback: LOOPBACK_DATAGRAM, network: 1_452 };

    /// Returns the limits for a socket, and for the setting `datagram_bytes`.
    pub fn of_socket(configured_bytes: Option<usize>, may_fragment: bool) -> DatagramLimits {
        match configured_bytes {
            Some(bytes) => DatagramLimits::all(bytes),
            None if may_fragment => DatagramLimits::SPLIT,
            None => DatagramLimits::WHOLE,
        }
    }

    /// Returns the same limit for all paths.
    pub fn all(bytes: usize) -> DatagramLimits {
        DatagramLimits { loopback: bytes, network: bytes }
    }
}

/// Returns whether a path connects two loopback addresses.
pub fn is_loopback(from: SocketAddr, to: SocketAddr) -> bool {
    [from, to].iter().all(|address| address.ip().to_canonical().is_loopback())
}

/// Returns the length of the longest part in a datagram of the given size.
pub const fn part_limit(datagram_bytes: usize) -> usize {
    frame::part_limit(frame_limit(datagram_bytes))
}

/// Returns the maximum length of a frame before a mark is added.
pub const fn frame_limit(datagram_bytes: usize) -> usize {
    datagram_bytes - MARK_BYTES
}

/// Returns whether a frame of this length can start a test of the path (`Path::mark`).
pub const fn may_start_test(frame_bytes: usize) -> bool {
    2 * (frame_bytes + MARK_BYTES) > LEAST_BYTES
}

/// A pair of probes to send now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// Number of the padded probe. The short probe has the next number.
    pub number: u64,
    /// Length of the datagram with the padded probe.
    pub bytes: usize,
}

/// Tests whether datagrams of one length arrive.
#[derive(Debug)]
struct Trial {
    bytes: usize,
    /// Number of the first padded probe. Each short probe has the number after that of its padded
    /// probe.
    first_number: u64,
    sent_at: [Time; MAX_ATTEMPTS],
    attempts: usize,
    due_at: Time,
    /// Bitmap of the answered short probes.
    short_answered: u32,
}

/// The state of the path to one address.
#[derive(Debug)]
pub struct Path {
    bytes: usize,
    limit: usize,
    /// Length of the longest datagram that is known to have arrived.
    confirmed: usize,
    /// The same since the last check began. A shorter datagram proves nothing about longer ones.
    checked: usize,
    check_at: Time,
    search_at: Time,
    search_wait_us: u64,
    /// Whether a datagram had more than half of the current size, so that a larger one would be
    /// useful.
    is_used: bool,
    trial: Option<Trial>,
    next_number: u64,
    round_trip: RoundTrip,
    /// After a reduction, the length of the longest datagram that arrived before it. 0 if datagrams
    /// of this length arrive again.
    previous_bytes: usize,
    /// Whether to warn that the path supports less than before.
    needs_warning: bool,
    warn_at: Time,
}

impl Path {
    /// Creates the state of a path on which nothing has been sent yet.
    pub fn new(from: SocketAddr, to: SocketAddr, limits: DatagramLimits) -> Path {
        let (first, limit) = match is_loopback(from, to) {
            true => (limits.loopback, limits.loopback),
            false => (BASE_BYTES, limits.network),
        };
        assert!(limit >= LEAST_BYTES, "a limit of {limit} bytes");
        Path {
            bytes: first.min(limit),
            limit,
            confirmed: 0,
            checked: 0,
            check_at: Time(0),
            search_at: Time(0),
            search_wait_us: SEARCH_FIRST_US,
            is_used: false,
            trial: None,
            next_number: 1,
            round_trip: RoundTrip::default(),
            previous_bytes: 0,
            needs_warning: false,
            warn_at: Time(0),
        }
    }

    /// Returns the current maximum length of a datagram. Only probes may be longer.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Must be called before a frame of this length is sent. Returns the number of the mark to add,
    /// if one is needed.
    pub fn mark(&mut self, frame_bytes: usize, now: Time) -> Option<u64> {
        let bytes = frame_bytes + MARK_BYTES;
        self.is_used |= 2 * bytes > self.bytes;
        if bytes <= LEAST_BYTES {
            return None;
        }
        if self.trial.is_some() || (bytes <= self.checked && now < self.check_at) {
            return None;
        }
        let mut trial = self.begin(bytes, now);
        let number = trial.send(now, &self.round_trip);
        self.trial = Some(trial);
        Some(number)
    }

    /// Returns the probes that are due. Ends a test that has failed.
    pub fn poll(&mut self, now: Time) -> Option<Probe> {
        if self.trial.is_none() && self.is_used && now >= self.search_at {
            self.is_used = false;
            let larger = SIZES.into_iter().find(|size| *size > self.bytes);
            if let Some(bytes) = larger.map(|size| size.min(self.limit))
                && bytes > self.bytes
            {
                self.trial = Some(self.begin(bytes, now));
            }
        }
        let trial = self.trial.as_mut().filter(|trial| now >= trial.due_at)?;
        self.round_trip.detect_suspension(trial.due_at, now);
        if trial.attempts < MAX_ATTEMPTS {
            let number = trial.send(now, &self.round_trip);
            return Some(Probe { number, bytes: trial.bytes });
        }
        let (bytes, short_answered) = (trial.bytes, trial.short_answered.count_ones());
        self.trial = None;
        if short_answered < SHORT_ANSWERED {
            self.round_trip.on_unanswered();
        }
        if bytes > self.bytes {
            self.search_later(now, short_answered >= SHORT_ANSWERED);
        } else if short_answered >= SHORT_ANSWERED {
            self.reduce(now);
        }
        None
    }

    /// Returns when to call `poll` next.
    pub fn deadline(&self) -> Option<Time> {
        self.trial.as_ref().map(|trial| trial.due_at)
    }

    /// Stops the current test, because no probes can be sent: their receiver is not verified at this
    /// address any more.
    pub fn cancel(&mut self) {
        self.trial = None;
    }

    /// Processes the answer to a mark or a probe.
    pub fn on_answer(&mut self, number: u64, now: Time) {
        let Some(trial) = &mut self.trial else { return };
        let Some(offset) = number.checked_sub(trial.first_number) else { return };
        let (at, is_short) = ((offset / 2) as usize, offset % 2 == 1);
        if offset / 2 >= trial.attempts as u64 {
            return;
        }
        self.round_trip.detect_suspension(trial.due_at, now);
        self.round_trip.measure(trial.sent_at[at], now);
        if is_short {
            trial.short_answered |= 1 << at;
            // The last attempt waits for the whole timeout, because the test ends after it.
            if at + 1 == trial.attempts && trial.attempts < MAX_ATTEMPTS {
                trial.due_at = trial.due_at.min(now.plus(MAX_DELAY_OF_PADDED_US));
            }
            return;
        }
        self.confirmed = self.confirmed.max(trial.bytes);
        if now >= self.check_at {
            (self.checked, self.check_at) = (0, now.plus(CHECK_EVERY_US));
        }
        self.checked = self.checked.max(trial.bytes);
        if trial.bytes > self.bytes {
            self.bytes = trial.bytes;
            self.search_at = now;
            self.search_wait_us = SEARCH_FIRST_US;
        }
        if self.confirmed >= self.previous_bytes {
            self.previous_bytes = 0;
        }
        self.trial = None;
    }

    /// Records that the system rejected a datagram as too long.
    pub fn on_rejected(&mut self, bytes: usize, now: Time) {
        if bytes <= self.bytes {
            self.reduce(now);
        } else if self.trial.as_ref().is_some_and(|trial| trial.bytes >= bytes) {
            self.trial = None;
            self.search_later(now, true);
        }
    }

    /// Returns the previous maximum length if a warning is due. A reduction alone does not cause a
    /// warning, because it may result from random losses. The warning is due when a probe of a
    /// larger size has also failed.
    pub fn take_reduced(&mut self, now: Time) -> Option<usize> {
        if !std::mem::take(&mut self.needs_warning) || now < self.warn_at {
            return None;
        }
        self.warn_at = now.plus(WARN_EVERY_US);
        Some(self.previous_bytes)
    }

    fn begin(&mut self, bytes: usize, now: Time) -> Trial {
        let first_number = self.next_number;
        self.next_number += 2 * MAX_ATTEMPTS as u64;
        Trial {
            bytes,
            first_number,
            sent_at: [Time(0); MAX_ATTEMPTS],
            attempts: 0,
            due_at: now,
            short_answered: 0,
        }
    }

    fn search_later(&mut self, now: Time, has_failed: bool) {
        self.search_at = now.plus(self.search_wait_us);
        if has_failed {
            self.search_wait_us = (2 * self.search_wait_us).min(MAX_SEARCH_US);
            self.needs_warning = self.bytes < self.previous_bytes;
        }
    }

    /// Reduces the size to the minimum, because longer datagrams do not arrive. The search for a
    /// larger size then starts again, and takes one round trip per size.
    fn reduce(&mut self, now: Time) {
        if self.bytes <= LEAST_BYTES {
            return;
        }
        self.previous_bytes = self.previous_bytes.max(self.confirmed);
        self.bytes = LEAST_BYTES;
        (self.confirmed, self.checked) = (0, 0);
        self.trial = None;
        self.search_at = now;
        self.search_wait_us = SEARCH_FIRST_US;
    }
}

impl Trial {
    /// Records the next transmission and returns its number.
    fn send(&mut self, now: Time, round_trip: &RoundTrip) -> u64 {
        let number = self.first_number + 2 * self.attempts as u64;
        self.sent_at[self.attempts] = now;
        self.attempts += 1;
        self.due_at = now.plus(round_trip.timeout_us(self.attempts as u32));
        number
    }
}

/// Appends a probe that is padded to `part_bytes` bytes. Without room for padding, it has its
/// minimum length.
pub fn put_probe(number: u64, part_bytes: usize, out: &mut Vec<u8>) {
    let start = out.len();
    out.push(KIND_PROBE);
    put_varint(out, number);
    out.resize(out.len().max(start + part_bytes), 0);
}

/// Decodes a probe and returns its number.
pub fn decode_probe(part: &[u8]) -> Result<u64, DecodeError> {
    let (number, padding) = numbered(part, KIND_PROBE)?;
    if padding.iter().any(|byte| *byte != 0) {
        return Err(DecodeError::Malformed);
    }
    Ok(number)
}

/// The answer to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeAnswer {
    /// The number of the probe.
    pub number: u64,
    /// Size of the receive buffer of the node that answers, in KiB.
    pub buffer_kib: u32,
}

/// Appends the answer to a probe.
pub fn put_answer(answer: ProbeAnswer, out: &mut Vec<u8>) {
    out.push(KIND_PROBE_ANSWER);
    put_varint(out, answer.number);
    put_varint(out, answer.buffer_kib.into());
}

/// Decodes the answer to a probe.
pub fn decode_answer(part: &[u8]) -> Result<ProbeAnswer, DecodeError> {
    let (number, mut rest) = numbered(part, KIND_PROBE_ANSWER)?;
    let buffer_kib = take_varint(&mut rest)?.try_into().map_err(|_| DecodeError::Malformed)?;
    if rest.is_empty() {
        Ok(ProbeAnswer { number, buffer_kib })
    } else {
        Err(DecodeError::Trailing)
    }
}

fn numbered(part: &[u8], kind: u8) -> Result<(u64, &[u8]), DecodeError> {
    let mut cursor = Reader::over(part);
    if cursor.u8()? != kind {
        return Err(DecodeError::Kind);
    }
    Ok((cursor.varint()?, cursor.rest()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::rng::Rng;

    const MS: u64 = 1_000;
    const SECOND: u64 = 1_000_000;

    fn path(from: &str, to: &str, limits: DatagramLimits) -> Path {
        let address = |text: &str| text.parse().expect("an address");
        Path::new(address(from), address(to), limits)
    }

    /// Simulates a path between two hosts, and a peer that answers the probes that arrive.
    struct SimulatedPath {
        path: Path,
        /// Maximum length of datagrams that arrive.
        carries: usize,
        /// Maximum length of datagrams that the system sends.
        sends: usize,
        lost_percent: u64,
        is_cut: bool,
        round_trip_us: u64,
        rng: Rng,
        now: Time,
        /// Answers in transit: time of arrival and number.
        answers: Vec<(Time, u64)>,
        /// Number of datagrams that contained only a probe.
        probes: u64,
    }

    impl SimulatedPath {
        fn new(path: Path, carries: usize) -> SimulatedPath {
            SimulatedPath {
                path,
                carries,
                sends: usize::MAX,
                lost_percent: 0,
                is_cut: false,
                round_trip_us: 2 * MS,
                rng: Rng::new(1),
                now: Time(SECOND),
                answers: Vec::new(),
                probes: 0,
            }
        }

        fn remote(carries: usize) -> SimulatedPath {
            SimulatedPath::new(path("10.0.0.1:1", "10.0.0.2:1", DatagramLimits::WHOLE), carries)
        }

        fn loopback(carries: usize) -> SimulatedPath {
            SimulatedPath::new(path("127.0.0.1:1", "127.0.0.1:2", DatagramLimits::WHOLE), carries)
        }

        fn is_lost(&mut self) -> bool {
            self.rng.between(0, 99) < self.lost_percent
        }

        fn send(&mut self, bytes: usize, number: Option<u64>) {
            if bytes > self.sends {
                return self.path.on_rejected(bytes, self.now);
            }
            let arrives =
                bytes <= self.carries && !self.is_cut && !self.is_lost() && !self.is_lost();
            if let Some(number) = number.filter(|_| arrives) {
                self.answers.push((self.now.plus(self.round_trip_us), number));
            }
        }

        /// Advances the time by 1 ms and sends a datagram of this length, or of the current maximum
        /// length if that is less.
        fn step(&mut self, bytes: usize) {
            self.now = self.now.plus(MS);
            let now = self.now;
            let (due, later) = self.answers.drain(..).partition(|(at, _)| *at <= now);
            self.answers = later;
            let due: Vec<(Time, u64)> = due;
            due.into_iter().for_each(|(_, number)| self.path.on_answer(number, now));
            let bytes = bytes.min(self.path.bytes());
            let mark = self.path.mark(frame_limit(bytes), now);
            self.send(bytes, mark);
            if let Some(Probe { number, bytes }) = self.path.poll(now) {
                self.probes += 2;
                self.send(bytes, Some(number));
                self.send(60, Some(number + 1));
            }
        }

        /// Sends a datagram of this length every millisecond for `time_us` microseconds.
        fn run(&mut self, time_us: u64, bytes: usize) {
            let end = self.now.plus(time_us);
            while self.now < end {
                self.step(bytes);
            }
        }
    }

    #[test]
    fn only_loopback_starts_with_long_datagrams() {
        let first = |from, to| path(from, to, DatagramLimits::WHOLE).bytes();
        assert_eq!(first("127.0.0.1:1", "127.8.0.1:2"), LOOPBACK_DATAGRAM);
        assert_eq!(first("[::1]:1", "[::1]:2"), LOOPBACK_DATAGRAM);
        assert_eq!(first("[::ffff:127.0.0.1]:1", "127.0.0.1:2"), LOOPBACK_DATAGRAM);
        assert_eq!(first("127.0.0.1:1", "10.0.0.1:2"), BASE_BYTES);
        assert_eq!(first("0.0.0.0:1", "127.0.0.1:2"), BASE_BYTES);
    }

    #[test]
    fn each_path_reaches_the_largest_size_that_it_supports() {
        for (carries, found) in [
            (512, 512),
            (1_199, 512),
            (1_252, 1_200),
            (1_400, 1_400),
            (1_472, 1_452),
            (8_972, 8_900),
        ] {
            for mut world in [SimulatedPath::remote(carries), SimulatedPath::loopback(carries)] {
                world.run(5 * SECOND, 60_000);
                assert_eq!(world.path.bytes(), found, "{carries} bytes arrive");
            }
        }
    }

    #[test]
    fn the_configured_limit_is_never_exceeded() {
        for (limit, found) in [(512, 512), (1_000, 1_000), (1_300, 1_300), (20_000, 20_000)] {
            for (from, to) in [("10.0.0.1:1", "10.0.0.2:1"), ("127.0.0.1:1", "127.0.0.1:2")] {
                let path = path(from, to, DatagramLimits::all(limit));
                assert!(path.bytes() <= limit);
                let mut world = SimulatedPath::new(path, usize::MAX);
                world.run(SECOND, 60_000);
                assert_eq!(world.path.bytes(), found);
            }
        }
    }

    /// Found by the simulator: the path supported none of the usual sizes. It took a second to find
    /// this out, because the sizes were tested one after the other.
    #[test]
    fn one_failed_test_is_enough_for_any_path() {
        let mut world = SimulatedPath::loopback(1_000);
        let started_at = world.now;
        while world.path.bytes() > 1_000 {
            world.step(60_000);
        }
        let took_us = world.now.since(started_at);
        assert!(took_us < 700 * MS, "{took_us} us");
        world.run(5 * SECOND, 60_000);
        assert_eq!(world.path.bytes(), LEAST_BYTES);
        world.carries = usize::MAX;
        world.run(10 * SECOND, 60_000);
        assert_eq!(world.path.bytes(), LOOPBACK_DATAGRAM, "the size never increases again");
    }

    /// Found by the simulator: each attempt waited 200 ms after the round trips had varied, although
    /// the short probes were answered within milliseconds.
    #[test]
    fn a_varying_round_trip_does_not_delay_the_reduction() {
        let mut world = SimulatedPath::remote(8_972);
        for step in 0..5_000 {
            world.round_trip_us = if step / 500 % 2 == 0 { 2 * MS } else { 180 * MS };
            world.step(8_900);
        }
        assert_eq!(world.path.bytes(), 8_900);
        world.round_trip_us = 2 * MS;
        world.carries = 1_252;
        let started_at = world.now;
        while world.path.bytes() > 1_252 {
            world.step(8_900);
        }
        let took_us = world.now.since(started_at);
        assert!(took_us < 900 * MS, "{took_us} us");
    }

    /// Found by a review: each test ended before its first answer arrived, so nothing was measured.
    #[test]
    fn the_size_is_reduced_on_a_new_route_with_a_much_longer_round_trip() {
        let mut world = SimulatedPath::remote(1_472);
        world.run(SECOND, 8_900);
        (world.carries, world.round_trip_us) = (1_300, 600 * MS);
        world.run(20 * SECOND, 8_900);
        assert_eq!(world.path.bytes(), BASE_BYTES);
    }

    /// The computer is suspended while an answer is in transit. Longer timeouts would delay the detection
    /// of lost datagrams.
    #[test]
    fn a_suspension_does_not_change_the_round_trip_time() {
        for polls_first in [false, true] {
            let mut path = path("10.0.0.1:1", "10.0.0.2:1", DatagramLimits::WHOLE);
            let number = path.mark(frame_limit(1_200), Time(SECOND)).expect("a mark");
            let resumed_at = Time(5 * SECOND);
            if polls_first {
                path.poll(resumed_at);
            }
            path.on_answer(number, resumed_at);
            assert_eq!(path.round_trip.smoothed_us(), 0, "{polls_first}");
        }
    }

    /// The path stops carrying long datagrams, and most datagrams still arrive, because they are
    /// shorter. Their answers must not count for the long ones.
    #[test]
    fn shorter_datagrams_do_not_hide_the_loss_of_longer_ones() {
        let mut world = SimulatedPath::remote(1_472);
        world.run(3 * SECOND, 1_452);
        world.carries = 1_252;
        let started_at = world.now;
        while world.path.bytes() > 1_252 {
            (0..20).for_each(|_| world.step(800));
            world.step(1_452);
        }
        let took_us = world.now.since(started_at);
        assert!(took_us < 1_500 * MS, "{took_us} us");
    }

    /// Pitfall: long-datagrams-dropped.
    #[test]
    fn the_size_is_reduced_within_two_seconds_when_long_datagrams_are_dropped() {
        let mut world = SimulatedPath::remote(8_972);
        world.run(3 * SECOND, 8_900);
        assert_eq!(world.path.bytes(), 8_900);
        assert_eq!(world.path.take_reduced(world.now), None);
        world.carries = 1_252;
        world.run(2 * SECOND, 8_900);
        assert_eq!(world.path.bytes(), BASE_BYTES);
        world.run(SECOND, 8_900);
        assert_eq!(world.path.take_reduced(world.now), Some(8_900));
        // The path supports long datagrams again.
        world.carries = 8_972;
        world.run(10 * SECOND, 8_900);
        assert_eq!(world.path.bytes(), 8_900);
    }

    /// Pitfall: long-datagrams-dropped.
    #[test]
    fn the_size_is_reduced_immediately_when_the_system_rejects_a_datagram() {
        let mut world = SimulatedPath::loopback(usize::MAX);
        world.sends = 9_216;
        world.step(20_000);
        assert!(world.path.bytes() <= 9_216, "{} bytes", world.path.bytes());
        world.run(SECOND, 20_000);
        assert_eq!(world.path.bytes(), 8_900);
        assert_eq!(world.path.take_reduced(world.now), None, "longer datagrams never arrived");
    }

    #[test]
    fn an_unreachable_peer_does_not_change_the_size() {
        let mut world = SimulatedPath::remote(1_472);
        world.run(3 * SECOND, 1_452);
        world.is_cut = true;
        world.run(60 * SECOND, 1_452);
        assert_eq!(world.path.bytes(), 1_452);
    }

    /// Random loss of 10% of all datagrams must almost never reduce the size.
    #[test]
    fn random_losses_do_not_change_the_size() {
        let mut short_us = 0;
        for seed in 0..20 {
            let mut world = SimulatedPath::remote(1_472);
            world.rng = Rng::new(seed);
            world.lost_percent = 10;
            world.run(5 * SECOND, 1_452);
            for _ in 0..60_000 {
                world.step(1_452);
                short_us += if world.path.bytes() < 1_452 { MS } else { 0 };
            }
        }
        assert!(short_us < 60 * SECOND, "reduced for {short_us} us of 20 minutes");
    }

    /// No probes are sent without long datagrams, and few while a larger size keeps failing.
    #[test]
    fn probes_are_rare() {
        let mut world = SimulatedPath::remote(1_472);
        world.run(60 * SECOND, 400);
        assert_eq!(world.probes, 0);
        world.run(900 * SECOND, 1_452);
        assert!(world.probes < 200, "{} probes in a quarter of an hour", world.probes);
    }

    #[test]
    fn datagrams_that_arrive_on_all_paths_have_no_mark() {
        let mut path = SimulatedPath::remote(0).path;
        assert_eq!(path.mark(frame_limit(LEAST_BYTES), Time(0)), None);
        assert!(path.mark(frame_limit(LEAST_BYTES + 1), Time(0)).is_some());
    }

    /// The network may duplicate and delay answers.
    #[test]
    fn an_answer_from_an_earlier_test_does_not_confirm_a_larger_size() {
        let mut path = SimulatedPath::remote(0).path;
        let mark = path.mark(frame_limit(BASE_BYTES), Time(0)).expect("a mark");
        path.on_answer(mark, Time(MS));
        let probe = path.poll(Time(MS)).expect("the search starts");
        path.on_answer(mark, Time(2 * MS));
        assert_eq!(path.bytes(), BASE_BYTES);
        path.on_answer(probe.number, Time(2 * MS));
        assert_eq!(path.bytes(), 1_400);
    }

    /// The system rejects each probe at once, so each search needs one pair of probes.
    #[test]
    fn the_pause_between_failed_searches_doubles_up_to_ten_minutes() {
        let mut path = SimulatedPath::remote(0).path;
        let mut searched_at = Vec::new();
        for second in 0..2_500 {
            let now = Time(second * SECOND);
            if let Some(mark) = path.mark(frame_limit(BASE_BYTES), now) {
                path.on_answer(mark, now);
            }
            if let Some(probe) = path.poll(now) {
                path.on_rejected(probe.bytes, now);
                searched_at.push(second);
            }
        }
        let pauses = Vec::from_iter(searched_at.windows(2).map(|pair| pair[1] - pair[0]));
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600]);
    }

    /// The search for 8,900 bytes has failed for a minute, so the next one is far away.
    #[test]
    fn a_reduction_restarts_the_search_and_causes_one_warning() {
        let mut world = SimulatedPath::remote(1_472);
        world.run(80 * SECOND, 8_900);
        world.carries = 1_000;
        let mut warnings = Vec::new();
        for _ in 0..5_000 {
            world.step(8_900);
            warnings.extend(world.path.take_reduced(world.now));
        }
        assert_eq!((world.path.bytes(), warnings), (LEAST_BYTES, vec![1_452]));
        world.carries = 1_472;
        world.run(5 * SECOND, 8_900);
        assert_eq!(world.path.bytes(), 1_452);
    }

    #[test]
    fn probes_have_the_requested_length_and_one_encoding() {
        let mut part = Vec::new();
        put_probe(300, 50, &mut part);
        assert_eq!((part.len(), decode_probe(&part)), (50, Ok(300)));
        part[20] = 1;
        assert_eq!(decode_probe(&part), Err(DecodeError::Malformed));
        part.clear();
        put_probe(300, 0, &mut part);
        assert_eq!((part.len(), decode_probe(&part)), (3, Ok(300)));
        part.clear();
        let answer = ProbeAnswer { number: 300, buffer_kib: 416 };
        put_answer(answer, &mut part);
        assert_eq!(decode_answer(&part), Ok(answer));
        part.push(0);
        assert_eq!(decode_answer(&part), Err(DecodeError::Trailing));
    }

    proptest! {
        /// The size stays within its limits for any answers and any rejected datagrams.
        #[test]
        fn arbitrary_answers_keep_the_size_within_its_limits(
            numbers in proptest::collection::vec((0..40u64, 0..70_000usize, 0..300u64), 0..200),
        ) {
            let mut path = path("10.0.0.1:1", "10.0.0.2:1", DatagramLimits::WHOLE);
            let mut now = Time(0);
            for (number, bytes, later) in numbers {
                now = now.plus(later * MS);
                path.mark(frame_limit(path.bytes()), now);
                path.poll(now);
                path.on_answer(number, now);
                if bytes % 7 == 0 {
                    path.on_rejected(bytes, now);
                }
                prop_assert!((LEAST_BYTES..=8_900).contains(&path.bytes()));
            }
            path.on_answer(u64::MAX, now);
        }
    }

    /// A test takes at most 950 ms until the round trip is measured. The guide states this limit.
    #[test]
    fn the_size_adapts_if_round_trips_take_up_to_900_ms() {
        for (carries, found) in [(1_000, 512), (1_472, 1_452)] {
            let mut world = SimulatedPath::remote(carries);
            world.round_trip_us = 900 * MS;
            world.run(60 * SECOND, 60_000);
            assert_eq!(world.path.bytes(), found, "{carries} bytes arrive");
        }
    }

    /// Found by a review. When the peer resumes, it answers the probes in its socket.
    #[test]
    fn a_suspended_peer_does_not_change_the_round_trip_time() {
        for suspended_ms in [400, 1_000, 3_000] {
            let mut world = SimulatedPath::remote(8_972);
            world.run(2 * SECOND, 8_900);
            let resumes_at = world.now.plus(suspended_ms * MS);
            while world.now < resumes_at {
                world.round_trip_us = resumes_at.since(world.now) + 2 * MS;
                world.step(8_900);
            }
            world.round_trip_us = 2 * MS;
            world.run(20 * MS, 8_900);
            let round_trip_us = world.path.round_trip.smoothed_us();
            assert!(round_trip_us < 50 * MS, "{round_trip_us} us after {suspended_ms} ms");
        }
    }
}
