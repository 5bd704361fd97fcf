//! Estimates how long to wait for an answer from a peer, like the retransmission timeout of TCP
//! (RFC 6298).
//!
//! A node that was suspended finds old answers in its socket. How long they took says nothing about
//! the path. Such a node notices that it is late: its next transmission was due long ago.
//!
//! If the peer was suspended, all its answers are suddenly very slow. They are ignored. If the
//! answer to a later transmission is very slow, too, the path has changed, and this answer counts.

use crate::types::ids::Time;
use crate::types::rtt::RttEstimate;

/// Timeout before the first measurement.
const TIMEOUT_FIRST_US: u64 = 50_000;
/// Range of the timeout after the first measurement. It is longer on paths with a longer round trip.
const MIN_TIMEOUT_US: u64 = 10_000;
const MAX_TIMEOUT_US: u64 = 200_000;
/// Longer measurements are ignored: the other computer was suspended, or a clock was set.
const MAX_MEASUREMENT_US: u64 = 5_000_000;
/// A node that is later than this was suspended. A node that is only busy is less late.
const SUSPENDED_US: u64 = 100_000;
/// Minimum margin for answers that are slower than earlier ones.
const MIN_ROOM_US: u64 = 5_000;
/// Number of measurements that reduce `late_us` to about a third.
const LATE_DECAY: u64 = 1_024;

/// The measured round trip time to one peer.
#[derive(Debug, Default)]
pub(super) struct RoundTrip {
    /// `None` before the first measurement.
    estimate: Option<RttEstimate>,
    /// The minimum timeout after `on_unanswered`. It decreases with each measurement.
    late_us: u64,
    /// When this node last noticed that it or the peer may have been suspended. Earlier
    /// transmissions are not measured.
    resumed_at: Time,
    /// Whether the last measurement exceeded `max_timeout_us`.
    was_very_slow: bool,
}

impl RoundTrip {
    /// Detects whether this node was suspended. `due_at` is when the next transmission is or was
    /// due. Must be called before answers are measured, and before that transmission.
    pub(super) fn detect_suspension(&mut self, due_at: Time, now: Time) {
        if now.since(due_at) > SUSPENDED_US {
            self.resumed_at = now;
        }
    }

    /// Measures the time between a transmission and its answer.
    pub(super) fn measure(&mut self, sent_at: Time, now: Time) {
        let Some(sample_us) = self.sample_us(sent_at, now) else { return };
        let is_very_slow = self.estimate.is_some() && sample_us > self.max_timeout_us();
        if is_very_slow && !self.was_very_slow {
            self.resumed_at = now;
        } else {
            self.add(sample_us);
        }
        self.was_very_slow = is_very_slow;
    }

    fn sample_us(&self, sent_at: Time, now: Time) -> Option<u64> {
        let sample_us = now.since(sent_at);
        (sent_at >= self.resumed_at && sample_us <= MAX_MEASUREMENT_US).then_some(sample_us)
    }

    /// Adds a measurement.
    pub(super) fn add(&mut self, sample_us: u64) {
        self.late_us = match self.estimate {
            Some(_) => self.late_us - self.late_us.div_ceil(LATE_DECAY),
            None => 0,
        };
        self.estimate = Some(RttEstimate::after(self.estimate, sample_us));
    }

    /// Makes the timeouts at least as long as before the first measurement. The route may have
    /// changed, so that all answers arrive too late to be measured.
    pub(super) fn on_unanswered(&mut self) {
        self.late_us = self.late_us.max(TIMEOUT_FIRST_US);
    }

    /// Returns the time to wait for an answer after the given number of transmissions, in
    /// microseconds. It doubles with each transmission.
    pub(super) fn timeout_us(&self, attempts: u32) -> u64 {
        let base_us = if let Some(RttEstimate { smoothed_us, variation_us }) = self.estimate {
            // Without this margin a stable path would count each slightly late answer as lost.
            let room_us = (4 * variation_us).max(smoothed_us / 4).max(MIN_ROOM_US);
            let base_us = (smoothed_us + room_us).max(self.late_us);
            base_us.max(MIN_TIMEOUT_US)
        } else {
            TIMEOUT_FIRST_US
        };
        self.doubled(base_us, attempts.saturating_sub(1))
    }

    /// Returns the average round trip time in microseconds, or 0 before the first measurement.
    pub(super) fn smoothed_us(&self) -> u64 {
        self.estimate.map_or(0, |estimate| estimate.smoothed_us)
    }

    /// Doubles a timeout this number of times, up to `max_timeout_us`.
    fn doubled(&self, base_us: u64, times: u32) -> u64 {
        (base_us << times.min(8)).min(self.max_timeout_us())
    }

    /// Returns the limit of all timeouts. It is never shorter than a long round trip.
    fn max_timeout_us(&self) -> u64 {
        MAX_TIMEOUT_US.max(2 * self.smoothed_us())
    }
}
