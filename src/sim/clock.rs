//! The clock of a simulated node. It can run fast or slow and jump forward, but never goes back.

use crate::types::ids::Time;

/// The rate of a clock that runs at the same speed as the virtual time.
pub(super) const TRUE_RATE: u64 = 1_000_000;

/// Converts the virtual time of the simulation to the time that the node's clock shows, both in
/// microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// Virtual time at which the clock showed `shown`.
    set_at: u64,
    shown: u64,
    /// Speed relative to the virtual time, in millionths ([`TRUE_RATE`]).
    rate: u64,
}

impl Clock {
    /// Creates a clock that starts now, like the monotonic clock of a process.
    pub(super) fn starting(now: u64, rate: u64) -> Clock {
        Clock { set_at: now, shown: 1, rate }
    }

    /// Returns the time that the clock shows at the virtual time `now`.
    pub(super) fn shows(&self, now: u64) -> Time {
        let scaled = u128::from(now - self.set_at) * u128::from(self.rate);
        Time(self.shown + (scaled / u128::from(TRUE_RATE)) as u64)
    }

    /// Returns the virtual time at which the clock shows `time`, or `u64::MAX` if it never does. If
    /// the clock already shows a later time, the result is not in the future.
    pub(super) fn when(&self, time: Time) -> u64 {
        let Some(left) = time.0.checked_sub(self.shown) else { return self.set_at };
        let virtual_us = (u128::from(left) * u128::from(TRUE_RATE)).div_ceil(u128::from(self.rate));
        self.set_at.saturating_add(u64::try_from(virtual_us).unwrap_or(u64::MAX))
    }

    /// Moves the clock forward by `micros`.
    pub(super) fn jump(&mut self, now: u64, micros: u64) {
        *self = Clock { set_at: now, shown: self.shows(now).0 + micros, rate: self.rate };
    }

    /// Changes the speed of the clock from now on.
    pub(super) fn set_rate(&mut self, now: u64, rate: u64) {
        *self = Clock { set_at: now, shown: self.shows(now).0, rate };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_never_goes_back_and_predicts_when_it_shows_a_time() {
        let mut clock = Clock::starting(1_000, TRUE_RATE / 2);
        assert_eq!(clock.shows(1_000), Time(1));
        assert_eq!(clock.shows(3_000), Time(1_001));
        for time in [2, 3, 1_001, 777_777] {
            let when = clock.when(Time(time));
            assert!(clock.shows(when) >= Time(time) && clock.shows(when - 1) < Time(time));
        }
        clock.jump(3_000, 500);
        assert_eq!(clock.shows(3_000), Time(1_501));
        clock.set_rate(3_000, TRUE_RATE * 2);
        assert_eq!(clock.shows(3_010), Time(1_521));
        assert_eq!(clock.when(Time(5)), 3_000, "a time in the past is due immediately");
    }
}
