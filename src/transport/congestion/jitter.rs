//! Estimates by how much busy hosts lengthen the average round trip.
//!
//! A queue on the path delays all datagrams. A host that stalls for some milliseconds delays most
//! of them, but a few still pass quickly. CoDel tells good queues from bad ones in a similar way
//! (RFC 8289, section 3.1).
//!
//! ```text
//!   round trip │ ╲   ╲ ╲    ╲  ╲   ╲     ─┬─ average
//!              │  ╲   ╲ ╲    ╲  ╲   ╲     │ dip
//!              │       ╲         ╲       ─┴─ shortest
//!              └───────────────────────► time
//! ```
//!
//! The round trips are therefore grouped into *intervals*. The *dip* of an interval is the distance
//! from its shortest round trip to the lower of the averages before and after it. So a queue that
//! only grows or only shrinks causes no dip. A queue that keeps filling and emptying does, even if
//! this sender's own bursts fill it.

use crate::types::ids::Time;

/// An interval contains at least this many round trips.
const MIN_INTERVAL_SAMPLES: u64 = 8;
/// Number of recent intervals on which the estimate depends.
const INTERVALS: usize = 16;
/// The limit of the estimate in microseconds. It bounds the queue that a wrong estimate causes.
const MAX_JITTER_US: u64 = 40_000;

/// The round trips of one interval.
#[derive(Clone, Copy, Debug, Default)]
struct Interval {
    started_at: Time,
    samples: u64,
    total_us: u64,
    shortest_us: u64,
}

impl Interval {
    fn add(&mut self, sample_us: u64) {
        if self.samples == 0 || sample_us < self.shortest_us {
            self.shortest_us = sample_us;
        }
        self.samples += 1;
        self.total_us += sample_us;
    }

    /// Returns 0 if the interval is empty.
    fn average_us(&self) -> u64 {
        self.total_us / self.samples.max(1)
    }
}

/// The jitter of one path. All times are in microseconds.
#[derive(Debug, Default)]
pub(super) struct Jitter {
    current: Interval,
    previous: Interval,
    /// The average of the interval before `previous`.
    earlier_average_us: u64,
    /// The dips of the last intervals, newest first.
    dips_us: [u64; INTERVALS],
    /// It is stored because each acknowledgement needs it.
    estimate_us: u64,
}

impl Jitter {
    /// Returns the second largest recent dip. The largest one may only show that another sender has
    /// reduced its window.
    pub(super) fn estimate_us(&self) -> u64 {
        self.estimate_us
    }

    /// Records the round trip of a single datagram. An interval lasts at least `interval_us`.
    pub(super) fn add(&mut self, sample_us: u64, interval_us: u64, now: Time) {
        self.current.add(sample_us);
        let Interval { samples, started_at, .. } = self.current;
        if samples >= MIN_INTERVAL_SAMPLES && now.since(started_at) >= interval_us {
            self.end_interval(now);
        }
    }

    fn end_interval(&mut self, now: Time) {
        let around_us = self.earlier_average_us.min(self.current.average_us());
        self.dips_us.rotate_right(1);
        self.dips_us[0] = around_us.saturating_sub(self.previous.shortest_us);
        let mut sorted_us = self.dips_us;
        sorted_us.sort_unstable();
        self.estimate_us = sorted_us[INTERVALS - 2].min(MAX_JITTER_US);
        self.earlier_average_us = self.previous.average_us();
        self.previous = self.current;
        self.current = Interval { started_at: now, ..Interval::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures 12 intervals with one round trip per millisecond, which `round_trip_ms` returns for
    /// each time. Returns the highest estimate in milliseconds.
    fn highest_estimate_ms(round_trip_ms: impl Fn(u64) -> u64) -> u64 {
        let mut jitter = Jitter::default();
        let estimate_ms = |ms| {
            jitter.add(1_000 * round_trip_ms(ms), 10_000, Time(1_000 * ms));
            jitter.estimate_us() / 1_000
        };
        (1..=120).map(estimate_ms).max().expect("a measurement")
    }

    #[test]
    fn stalls_count_with_their_average_delay() {
        assert_eq!(highest_estimate_ms(|ms| 2 + 2 * (4 - ms % 5)), 4);
        assert_eq!(highest_estimate_ms(|ms| 2 + 200 * (4 - ms % 5)), MAX_JITTER_US / 1_000);
    }

    #[test]
    fn a_queue_that_grows_or_shrinks_does_not_count() {
        assert_eq!(highest_estimate_ms(|ms| 10 + ms), 0);
        assert_eq!(highest_estimate_ms(|ms| 130 - ms), 0);
    }

    #[test]
    fn a_single_dip_does_not_count() {
        assert_eq!(highest_estimate_ms(|ms| if ms == 55 { 2 } else { 20 }), 0);
    }

    /// The average of a single round trip would say nothing about the usual delay.
    #[test]
    fn an_interval_waits_for_enough_round_trips() {
        let mut jitter = Jitter::default();
        for ms in 1..=200 {
            jitter.add(2_000 + ms % 2 * 6_000, 1_000, Time(1_000 * ms));
        }
        assert_eq!(jitter.estimate_us(), 3_000);
    }

    #[test]
    fn the_estimate_ends_with_the_stalls() {
        let mut jitter = Jitter::default();
        let mut estimate_after = |times_ms: std::ops::Range<u64>, stall_us| {
            times_ms.for_each(|ms| jitter.add(2_000 + ms % 2 * stall_us, 10_000, Time(1_000 * ms)));
            jitter.estimate_us()
        };
        assert_eq!([estimate_after(1..200, 6_000), estimate_after(200..400, 0)], [3_000, 0]);
    }
}
