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

use super::DecodeError;
use super::frame::{self, LOOPBACK_DATAGRAM};
use super::round_trip::RoundTrip;
use crate::types::encoding::reader::{Reader, put_varint, take_varint};
use crate::types::ids::Time;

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

    /// Returns the average round trip time in microseconds, or 0 before the first measurement.
    pub(super) fn round_trip_us(&self) -> u64 {
        self.round_trip.smoothed_us()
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
mod tests;
