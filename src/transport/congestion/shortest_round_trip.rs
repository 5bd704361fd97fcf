//! Estimates the round trip time that a path has without a queue.
//!
//! A longer round trip may mean that the route has changed, or that this sender has created a
//! queue. To find out, the sender pauses at the start of each *period* until such a queue would be
//! empty. Then it measures one round trip. This is the state ProbeRTT of BBR (Cardwell et al.,
//! 2016).
//!
//! ```text
//!   queue │  ╭─────────╮     ╭─────────╮     ╭──
//!         │ ╱           ╲   ╱           ╲   ╱
//!         └──────────────┴─┴─────────────┴─┴────► time
//!                       pause ▲         pause ▲
//!                    measurement     measurement
//! ```
//!
//! Periods start at multiples of `PERIOD_US` on the node's clock, so all paths of a node pause
//! together. But other nodes continue, and short paths resume earlier than long ones. If the pause
//! has shortened the round trip, there was a queue, and a part of it may be left. Such a
//! measurement does not raise the estimate.
//!
//! Until the next measurement, a longer route looks like a queue, and can shrink the window. Rare
//! losses count as congestion until five measurements have confirmed the route (`long_term_us`).
//! Only long messages are measured, so this takes at least two minutes.

use crate::types::ids::Time;

/// Length of a period in microseconds. With the 10 seconds of BBR, the pauses cost about 1 % of the
/// throughput at round trips of 100 ms.
const PERIOD_US: u64 = 30_000_000;
/// Number of earlier periods that `long_term_us` includes. Periods without a measurement do not
/// count.
const LONG_TERM_PERIODS: usize = 4;
/// A pause has shortened the round trip if less than this share of it is left.
const UNCHANGED_SHARE: f64 = 0.875;

/// A pause before a measurement.
#[derive(Debug)]
struct Pause {
    ends_at: Time,
    /// The average round trip time before it.
    round_trip_us: u64,
}

/// The shortest round trip of one path. All times are in microseconds.
#[derive(Debug, Default)]
pub(super) struct ShortestRoundTrip {
    /// The shortest round trip since the last measurement after a pause.
    recent_us: Option<u64>,
    /// The earlier values of `recent_us`, newest first.
    earlier_us: [Option<u64>; LONG_TERM_PERIODS],
    next_period_at: Time,
    /// The last pause, until the round trip after it has been measured.
    pause: Option<Pause>,
}

impl ShortestRoundTrip {
    /// Returns the shortest round trip time of the last period, or 0 if it is unknown.
    pub(super) fn recent_us(&self) -> u64 {
        self.recent_us.unwrap_or(0)
    }

    /// Returns the shortest round trip time of the last periods with a measurement, or 0. It is
    /// less likely to include the queue of another sender.
    pub(super) fn long_term_us(&self) -> u64 {
        self.earlier_us.iter().flatten().fold(self.recent_us(), |a, b| a.min(*b))
    }

    /// Records the average round trip time. It may include a queue, so it never raises an estimate.
    pub(super) fn add(&mut self, round_trip_us: u64) {
        if round_trip_us > 0 && self.recent_us.is_none_or(|us| round_trip_us < us) {
            self.recent_us = Some(round_trip_us);
        }
    }

    /// If a new period has started, returns the end of its pause, which may be in the past.
    /// `round_trip_us` is the average round trip time.
    pub(super) fn start_pause(&mut self, round_trip_us: u64, now: Time) -> Option<Time> {
        if now < self.next_period_at {
            return None;
        }
        let started_at = Time(now.0 - now.0 % PERIOD_US);
        self.next_period_at = started_at.plus(PERIOD_US);
        // The queue may be longer than it seems. After a whole round trip, nothing is in flight.
        let queue_us = round_trip_us.saturating_sub(self.recent_us?);
        let ends_at = started_at.plus(round_trip_us.min(2 * queue_us));
        self.pause = Some(Pause { ends_at, round_trip_us });
        Some(ends_at)
    }

    /// Records that a datagram has been acknowledged. Measures the first one after a pause.
    pub(super) fn on_answered(&mut self, sent_at: Time, now: Time) {
        let Some(pause) = self.pause.take_if(|pause| sent_at >= pause.ends_at) else { return };
        let measured_us = now.since(sent_at);
        let had_queue = (measured_us as f64) < UNCHANGED_SHARE * pause.round_trip_us as f64;
        let max_us = if had_queue { self.recent_us() } else { u64::MAX };
        // If delays vary, a single datagram may be much faster than any average.
        let estimate_us = measured_us.clamp(self.long_term_us(), max_us);
        self.earlier_us.rotate_right(1);
        self.earlier_us[0] = self.recent_us.replace(estimate_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a path that has measured 20 ms in the first period.
    fn measured() -> ShortestRoundTrip {
        let mut shortest = ShortestRoundTrip::default();
        shortest.add(20_000);
        shortest.start_pause(20_000, Time(20_000));
        shortest
    }

    #[test]
    fn the_pause_depends_on_the_queue_and_starts_with_the_period() {
        let pause_us = |round_trip_us| {
            let ends_at = measured().start_pause(round_trip_us, Time(PERIOD_US + 700));
            ends_at.expect("a new period").0 - PERIOD_US
        };
        assert_eq!([20_000, 23_000, 500_000].map(pause_us), [0, 6_000, 500_000]);
        assert_eq!(measured().start_pause(500_000, Time(PERIOD_US - 1)), None);
    }

    /// Pauses at an average round trip of 90 ms. Each datagram is given by the time from the end of
    /// the pause to its transmission, and by its round trip time. Returns the two estimates.
    fn estimates_after(datagrams: &[(i64, u64)]) -> (u64, u64) {
        let mut shortest = measured();
        let ends_at = shortest.start_pause(90_000, Time(PERIOD_US)).expect("a new period");
        for (offset_us, round_trip_us) in datagrams {
            let sent_at = Time(ends_at.0.saturating_add_signed(*offset_us));
            shortest.on_answered(sent_at, sent_at.plus(*round_trip_us));
        }
        (shortest.recent_us(), shortest.long_term_us())
    }

    #[test]
    fn only_the_first_datagram_after_the_pause_raises_the_estimate() {
        assert_eq!(estimates_after(&[(-1, 90_000), (0, 80_000), (1, 85_000)]), (80_000, 20_000));
    }

    /// Found by a review: the queue of other senders counted as a part of the route.
    #[test]
    fn a_shortened_round_trip_does_not_raise_the_estimate() {
        assert_eq!(estimates_after(&[(0, 78_000)]), (20_000, 20_000));
    }

    /// Found by a review: afterwards, the usual round trip counted as a queue.
    #[test]
    fn one_fast_datagram_does_not_lower_the_estimate() {
        assert_eq!(estimates_after(&[(0, 5_000)]), (20_000, 20_000));
    }
}
