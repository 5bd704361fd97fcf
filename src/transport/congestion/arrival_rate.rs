//! Estimates the rate of a path from its acknowledgements.

use crate::types::ids::Time;

/// Minimum time of a measurement of the arrival rate in microseconds.
pub(super) const MIN_MEASUREMENT_US: u64 = 1_000;
/// The rate of a path is the highest arrival rate within this number of measurements.
pub(in crate::transport) const RATE_MEASUREMENTS: usize = 8;

/// The arrival rate in one round trip.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measurement {
    pub(super) bytes_per_us: f64,
    /// Whether the window was full all the time. Otherwise the path may support more.
    pub(super) was_full: bool,
}

/// Measures how many bytes arrive per microsecond.
#[derive(Debug, Default)]
pub(in crate::transport) struct ArrivalRate {
    /// The moving average after each of the last measurements, newest first. A measurement takes a
    /// round trip.
    pub(in crate::transport) averages: [f64; RATE_MEASUREMENTS],
    /// The moving average of all measurements, whether or not the window was full.
    throughput: f64,
    /// When the current measurement started.
    started_at: Time,
    /// Number of bytes that have arrived since then.
    bytes: f64,
    /// Whether the window has been full since then. Otherwise this node may have sent less than the
    /// path supports.
    was_full: bool,
}

impl ArrivalRate {
    /// Returns the highest recent average, as in BBR. A lower one may only show that a host has
    /// stalled. If the window followed it, the next measurements would be lower, too.
    pub(super) fn bytes_per_us(&self) -> f64 {
        self.averages.into_iter().fold(0.0, f64::max)
    }

    /// Returns how many bytes per microsecond have recently arrived. Unlike `bytes_per_us`, it also
    /// falls if the window is not full.
    pub(super) fn throughput(&self) -> f64 {
        self.throughput
    }

    /// Records that bytes have arrived. If the window was not always full, the measurement can only
    /// raise the average, as in BBR. Returns the measurement if it is complete.
    pub(super) fn on_arrived(
        &mut self,
        bytes: f64,
        was_full: bool,
        round_trip_us: u64,
        now: Time,
    ) -> Option<Measurement> {
        self.bytes += bytes;
        self.was_full &= was_full;
        let elapsed_us = now.since(self.started_at);
        if elapsed_us < round_trip_us.max(MIN_MEASUREMENT_US) {
            return None;
        }
        let measured = self.bytes / elapsed_us as f64;
        self.throughput = (self.throughput + measured) / 2.0;
        let average = self.averages[0];
        if self.was_full || measured > average {
            self.averages.rotate_right(1);
            self.averages[0] = average + (measured - average) / 4.0;
        }
        let measurement = Measurement { bytes_per_us: measured, was_full: self.was_full };
        *self = ArrivalRate { started_at: now, bytes: 0.0, was_full, ..*self };
        Some(measurement)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_lowers_the_rate_only_if_the_window_was_full_all_the_time() {
        let rate_after = |was_full_in_between| {
            let mut rate = ArrivalRate { was_full: true, ..ArrivalRate::default() };
            rate.set_bytes_per_us(8.0);
            rate.on_arrived(2_000.0, was_full_in_between, 1_000, Time(500));
            let measured = rate.on_arrived(2_000.0, true, 1_000, Time(1_000));
            assert_eq!(measured.map(|measured| measured.was_full), Some(was_full_in_between));
            rate.averages[0]
        };
        assert_eq!([true, false].map(rate_after), [7.0, 8.0]);
    }

    /// Acknowledgements arrive in groups. The rate within a group is higher than that of the path.
    #[test]
    fn a_measurement_on_a_short_path_takes_a_millisecond() {
        let mut rate = ArrivalRate::default();
        rate.on_arrived(4_000.0, true, 100, Time(100));
        rate.on_arrived(4_000.0, true, 100, Time(1_000));
        assert_eq!(rate.bytes_per_us(), 2.0);
    }
}
