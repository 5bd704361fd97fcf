//! Decides which client data may bypass the congestion window of a path.
//!
//! Entries and snapshot data that fit into one datagram are cheapest as plain messages, which the
//! transport does not acknowledge. The congestion window cannot see whether they arrive. They may
//! therefore bypass it only under three conditions:
//!
//! - There are few of them: 128 KiB per round trip, or 2 MiB on loopback. They must also fit into
//!   a quarter of the receiver's buffer.
//! - The receiver has not recently reported a missing append.
//! - They do not pile up in front of a slow link. From time to time, one of them is sent as a
//!   fragment. Its acknowledgement shows that the earlier ones have left all queues. At most one
//!   minimum window may be unconfirmed (`QueueLimit`). Loopback has no such queues.
//!
//! All other client data is sent in fragments, which the window limits. The fragments of short
//! proposals may exceed it under the first two conditions, while the path has no queue and few
//! losses. Otherwise, commands would wait while the window grows, for example after each change of
//! the leader.

use crate::types::ids::Time;

/// Number of bytes per round trip that may bypass the window.
const MAX_BYTES: usize = 128 * 1024;
/// The limit on loopback, where only the receiver's buffer can overflow.
const MAX_LOOPBACK_BYTES: usize = 2 << 20;
/// The round trip time that is assumed before the first measurement, in microseconds.
const FIRST_ROUND_TRIP_US: u64 = 50_000;
/// Time in which a receiver usually reads its buffer, in microseconds.
const READ_TIME_US: u64 = 1_000;
/// Number of round trips after a loss in which nothing bypasses the window.
const CLOSED_ROUND_TRIPS: u64 = 100;

/// Counts the client data that bypasses the congestion window of one path.
#[derive(Debug, Default)]
pub(super) struct Bypass {
    is_loopback: bool,
    /// Number of bytes that have bypassed the window since `counted_since`.
    bytes: usize,
    counted_since: Time,
    /// When the receiver last reported a missing append.
    lost_at: Option<Time>,
    /// Number of bytes in plain messages that may still wait in a queue.
    unconfirmed_bytes: usize,
    /// When a message was refused so that it is acknowledged, and `unconfirmed_bytes` at this time.
    checkpoint: Option<(Time, usize)>,
}

/// The properties of a path on which the limit depends.
#[derive(Clone, Copy, Debug)]
pub(super) struct BypassPath {
    /// Size of the receiver's socket buffer.
    pub(super) buffer_bytes: usize,
    /// The round trip time in microseconds, or 0 if it was never measured.
    pub(super) round_trip_us: u64,
    /// Number of bytes that may wait in the queues of the path.
    pub(super) queue_bytes: usize,
}

impl BypassPath {
    fn assumed_round_trip_us(self) -> u64 {
        if self.round_trip_us == 0 { FIRST_ROUND_TRIP_US } else { self.round_trip_us }
    }
}

impl Bypass {
    /// Sets whether the path connects two loopback addresses, which allows more bytes.
    pub(super) fn set_loopback(&mut self, is_loopback: bool) {
        self.is_loopback = is_loopback;
    }

    /// Returns whether this many bytes may be sent in a plain message. If so, counts them as sent.
    /// Otherwise, the caller must send them in fragments.
    pub(super) fn try_send_plain(&mut self, bytes: usize, path: BypassPath, now: Time) -> bool {
        if self.is_loopback {
            return self.try_send(bytes, path, now);
        }
        let total_bytes = self.unconfirmed_bytes + bytes;
        if self.checkpoint.is_none() && total_bytes > path.queue_bytes / 2 {
            self.checkpoint = Some((now, self.unconfirmed_bytes));
            return false;
        }
        let may_send = total_bytes <= path.queue_bytes && self.try_send(bytes, path, now);
        if may_send {
            self.unconfirmed_bytes = total_bytes;
        }
        may_send
    }

    /// Records that a fragment has arrived that was sent at this time.
    pub(super) fn on_answered(&mut self, sent_at: Time) {
        if let Some((_, bytes)) = self.checkpoint.take_if(|(at, _)| *at <= sent_at) {
            self.unconfirmed_bytes -= bytes;
        }
    }

    /// Returns the most bytes that may bypass the window in a round trip.
    pub(super) fn max_bytes(&self, path: BypassPath) -> usize {
        let max_bytes = if self.is_loopback { MAX_LOOPBACK_BYTES } else { MAX_BYTES };
        max_bytes.min(path.buffer_bytes / 4)
    }

    /// Returns whether this many bytes may exceed the window. If so, counts them as sent.
    pub(super) fn try_send(&mut self, bytes: usize, path: BypassPath, now: Time) -> bool {
        self.restart_count_after(path.assumed_round_trip_us().max(READ_TIME_US), now);
        let fits = self.bytes + bytes <= self.max_bytes(path);
        let closed_us = CLOSED_ROUND_TRIPS * path.assumed_round_trip_us();
        let may_send = fits && self.lost_at.is_none_or(|at| now.since(at) >= closed_us);
        if may_send {
            self.bytes += bytes;
        }
        may_send
    }

    /// Records that a message from the receiver has arrived, so it is reading its buffer.
    pub(super) fn on_peer_heard(&mut self, path: BypassPath, now: Time) {
        self.restart_count_after(path.assumed_round_trip_us(), now);
    }

    /// Records that the receiver has reported a missing append.
    pub(super) fn on_lost(&mut self, now: Time) {
        self.lost_at = Some(now);
    }

    fn restart_count_after(&mut self, interval_us: u64, now: Time) {
        if now.since(self.counted_since) >= interval_us {
            (self.bytes, self.counted_since) = (0, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: BypassPath =
        BypassPath { buffer_bytes: 8 << 20, round_trip_us: 20_000, queue_bytes: 32 << 10 };

    /// Returns how many messages of 1 KiB may be sent now.
    fn burst(bypass: &mut Bypass, path: BypassPath, now: u64) -> usize {
        (0..).take_while(|_| bypass.try_send(1_024, path, Time(now))).count()
    }

    #[test]
    fn the_limit_applies_to_each_round_trip() {
        let mut bypass = Bypass::default();
        assert_eq!(burst(&mut bypass, PATH, 0), 128);
        bypass.on_peer_heard(PATH, Time(19_000));
        assert_eq!(burst(&mut bypass, PATH, 19_000), 0);
        assert_eq!(burst(&mut bypass, PATH, 20_000), 128);
    }

    #[test]
    fn a_receiver_with_a_small_buffer_gets_time_to_read_it() {
        let path = BypassPath { buffer_bytes: 400 << 10, round_trip_us: 100, ..PATH };
        let mut bypass = Bypass::default();
        assert_eq!(burst(&mut bypass, path, 0), 100);
        assert_eq!(burst(&mut bypass, path, 500), 0);
        bypass.on_peer_heard(path, Time(500));
        assert_eq!(burst(&mut bypass, path, 500), 100);
        assert_eq!(burst(&mut bypass, path, 500 + READ_TIME_US), 100);
    }

    #[test]
    fn an_unknown_round_trip_counts_as_a_long_one() {
        let path = BypassPath { round_trip_us: 0, ..PATH };
        let mut bypass = Bypass::default();
        assert_eq!([0, 49_000, 50_000].map(|now| burst(&mut bypass, path, now)), [128, 0, 128]);
    }

    #[test]
    fn plain_messages_are_limited_until_a_later_fragment_has_arrived() {
        let mut bypass = Bypass::default();
        let burst = |bypass: &mut Bypass, now| {
            (0..).take_while(|_| bypass.try_send_plain(1_024, PATH, Time(now))).count()
        };
        // The message after the first half is sent as a fragment.
        assert_eq!([10, 20, 900_000].map(|now| burst(&mut bypass, now)), [16, 16, 0]);
        bypass.on_answered(Time(9));
        assert_eq!(burst(&mut bypass, 900_000), 0, "the fragment is older than the messages");
        bypass.on_answered(Time(10));
        assert_eq!([(); 3].map(|()| burst(&mut bypass, 900_000)), [0, 16, 0]);
    }

    #[test]
    fn a_loss_closes_the_bypass_for_some_time() {
        let mut bypass = Bypass::default();
        bypass.on_lost(Time(0));
        assert_eq!(burst(&mut bypass, PATH, 1_900_000), 0);
        assert_eq!(burst(&mut bypass, PATH, 2_000_000), 128);
    }
}
