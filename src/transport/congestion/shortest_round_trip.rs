//! Estimates the round trip time that a path has without a queue.
//!
//! A longer round trip may mean that the route has changed, or that this sender has created a queue.
//! To find out, the sender pauses at the start of each *period* until such a queue would be empty.
//! Then it measures one round trip. BBR does the same in its state ProbeRTT (Cardwell et al., 2016).
//!
//! ```text
//!   queue │  ╭─────────╮     ╭─────────╮     ╭──
//!         │ ╱           ╲   ╱           ╲   ╱
//!         └──────────────┴─┴─────────────┴─┴────► time
//!                       pause ▲         pause ▲
//!                    measurement     measurement
//! ```
//!
//! Periods start at multiples of `PERIOD_US` on the node's clock. So all paths of a node pause
//! together, which also empties a queue that they share.

use crate::ids::Time;

/// Length of a period in microseconds. With the 10 seconds of BBR, the pauses cost up to 3 % of the
/// throughput of a long path.
const PERIOD_US: u64 = 30_000_000;
/// Number of measured periods that make up the long term.
const LONG_TERM_PERIODS: usize = 4;

/// The shortest round trip of one path. All times are in microseconds.
#[derive(Debug, Default)]
pub(super) struct ShortestRoundTrip {
    /// The shortest round trip since the last measurement after a pause.
    recent_us: Option<u64>,
    /// The earlier values of `recent_us`, newest first.
    earlier_us: [Option<u64>; LONG_TERM_PERIODS],
    next_period_at: Time,
    /// The end of the last pause, until the round trip after it has been measured.
    resumes_at: Option<Time>,
}

impl ShortestRoundTrip {
    /// Returns the shortest round trip time of the last period, or 0 if it is unknown.
    pub(super) fn recent_us(&self) -> u64 {
        self.recent_us.unwrap_or(0)
    }

    /// Returns the shortest round trip time of the last minutes, or 0 if it is unknown. It is less
    /// likely to include the queue of another sender.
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
        self.resumes_at = Some(started_at.plus(round_trip_us.min(2 * queue_us)));
        self.resumes_at
    }

    /// Records that a datagram has been acknowledged. Measures the first one after a pause.
    pub(super) fn on_answered(&mut self, sent_at: Time, now: Time) {
        if self.resumes_at.take_if(|resumes_at| sent_at >= *resumes_at).is_some() {
            self.earlier_us.rotate_right(1);
            self.earlier_us[0] = self.recent_us.take();
            self.add(now.since(sent_at));
        }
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

    #[test]
    fn only_the_first_datagram_after_the_pause_raises_the_estimate() {
        let mut shortest = measured();
        let resumes_at = shortest.start_pause(90_000, Time(PERIOD_US)).expect("a new period");
        let mut estimates_after = |sent_at: Time, round_trip_us| {
            shortest.on_answered(sent_at, sent_at.plus(round_trip_us));
            (shortest.recent_us(), shortest.long_term_us())
        };
        assert_eq!(estimates_after(Time(resumes_at.0 - 1), 90_000), (20_000, 20_000));
        assert_eq!(estimates_after(resumes_at, 50_000), (50_000, 20_000));
        assert_eq!(estimates_after(resumes_at, 60_000), (50_000, 20_000));
    }
}
