//! Finds the rate of a new path quickly, even if a random loss has ended slow start.
//!
//! After such a loss, the window grows with the measured rate, and the rate grows with the window.
//! With the moving average of `arrival_rate`, both gain only a few percent per round trip. During
//! the *startup*, single measurements therefore count, too. As in BBR, the startup ends when the
//! rate stops growing.
//!
//! Unlike in BBR, the window keeps its usual margin above the capacity. A larger margin overflowed
//! short queues, and random losses then counted as congestion for a long time (`loss_rate`).

use super::arrival_rate::{Measurement, RATE_MEASUREMENTS};

/// The startup ends if the rate does not grow by this factor within `PLATEAU_MEASUREMENTS`.
const MIN_GROWTH: f64 = 1.05;
/// Number of measurements without growth that end the startup. BBR uses three, but the stalls of a
/// busy host can hide slow growth for that long.
const PLATEAU_MEASUREMENTS: u32 = 8;

/// The startup of one path. Rates are in bytes per microsecond.
#[derive(Debug, Default)]
pub(super) struct Startup {
    /// The last measurements, newest first.
    rates: [f64; RATE_MEASUREMENTS],
    /// The rate when it last grew by `MIN_GROWTH`.
    plateau_rate: f64,
    /// Number of measurements with a full window since then.
    plateau_len: u32,
}

impl Startup {
    fn has_ended(&self) -> bool {
        self.plateau_len == PLATEAU_MEASUREMENTS
    }

    /// Returns the highest recent rate, or 0 after the startup.
    pub(super) fn bytes_per_us(&self) -> f64 {
        if self.has_ended() { 0.0 } else { self.rates.into_iter().fold(0.0, f64::max) }
    }

    /// Records a measurement, and ends the startup if the rate has stopped growing.
    pub(super) fn on_measured(&mut self, Measurement { bytes_per_us, was_full }: Measurement) {
        if self.has_ended() {
            return;
        }
        self.rates.rotate_right(1);
        self.rates[0] = bytes_per_us;
        if bytes_per_us > MIN_GROWTH * self.plateau_rate {
            (self.plateau_rate, self.plateau_len) = (bytes_per_us, 0);
        } else if was_full {
            self.plateau_len += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records each rate the given number of times, and returns the result.
    fn rate_after(rates: &[(f64, u32)], was_full: bool) -> f64 {
        let mut startup = Startup::default();
        for &(bytes_per_us, times) in rates {
            (0..times).for_each(|_| startup.on_measured(Measurement { bytes_per_us, was_full }));
        }
        startup.bytes_per_us()
    }

    #[test]
    fn the_startup_continues_while_the_rate_grows() {
        assert_eq!(rate_after(&[(100.0, 4), (103.0, 4), (106.0, 1), (50.0, 7)], true), 106.0);
    }

    #[test]
    fn a_plateau_ends_the_startup_permanently() {
        assert_eq!(rate_after(&[(100.0, 1), (104.0, 8), (200.0, 2)], true), 0.0);
    }

    #[test]
    fn a_lack_of_data_does_not_end_the_startup() {
        assert_eq!(rate_after(&[(100.0, 50)], false), 100.0);
    }

    /// Found by a review: a peak would have counted for hours, although the path may have changed.
    #[test]
    fn old_measurements_expire() {
        assert_eq!(rate_after(&[(100.0, 1), (10.0, 8)], false), 10.0);
    }
}
