//! Decides when the congestion window has a minimum size although the path has a long queue.
//!
//! If losses make its window tiny, a sender is *starved*. Usually, another sender ignores losses,
//! or the path loses datagrams at random. A minimum window then keeps the cluster usable. But a
//! sender also counts as starved on a path so slow that its fair share is tiny, and overloads it.
//!
//! With this window, the sender may cause losses itself, so it cannot see whether the cause is
//! gone. The minimum therefore applies only for a limited period. If the sender is starved again
//! soon afterwards, the next period is longer. Copa switches between two modes for the same reason
//! (Arun and Balakrishnan, 2018).

use crate::ids::Time;

/// A sender is starved if a loss leaves it at most this many datagrams. CUBIC gets such a window at
/// a loss rate of about 2 %.
const STARVED_DATAGRAMS: f64 = 8.0;
/// Length of the first period, and the limit for later ones, in round trips.
const FIRST_PERIOD_ROUND_TRIPS: u64 = 8;
const MAX_PERIOD_ROUND_TRIPS: u64 = 256;
/// If a period starts within this number of round trips after the previous one, it is
/// `PERIOD_FACTOR` times as long.
const RELAPSE_ROUND_TRIPS: u64 = 64;
const PERIOD_FACTOR: u64 = 4;
/// Shorter round trips count as this long, in microseconds. A starved sender often waits for a
/// timeout, which takes at least this time.
const MIN_ROUND_TRIP_US: u64 = 10_000;

/// The current or last period in which the minimum window applies.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Starvation {
    ends_at: Time,
    /// The length of the period, or 0 if there has been none.
    round_trips: u64,
}

impl Starvation {
    /// Returns whether the minimum window applies.
    pub(super) fn is_active(&self, now: Time) -> bool {
        now < self.ends_at
    }

    /// Records that a loss has reduced the window to this number of datagrams.
    pub(super) fn on_reduced(&mut self, datagrams: f64, round_trip_us: u64, now: Time) {
        if datagrams > STARVED_DATAGRAMS || self.is_active(now) {
            return;
        }
        let round_trip_us = round_trip_us.max(MIN_ROUND_TRIP_US);
        let is_relapse = now.since(self.ends_at) < RELAPSE_ROUND_TRIPS * round_trip_us;
        let longer = if is_relapse { PERIOD_FACTOR * self.round_trips } else { 0 };
        self.round_trips = longer.clamp(FIRST_PERIOD_ROUND_TRIPS, MAX_PERIOD_ROUND_TRIPS);
        self.ends_at = now.plus(self.round_trips * round_trip_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starves the sender on a short path after a pause, and returns the length of the period. Both
    /// are multiples of `MIN_ROUND_TRIP_US`.
    fn period_after(starvation: &mut Starvation, pause: u64) -> u64 {
        let now = starvation.ends_at.plus(pause * MIN_ROUND_TRIP_US);
        starvation.on_reduced(STARVED_DATAGRAMS, 100, now);
        starvation.ends_at.since(now) / MIN_ROUND_TRIP_US
    }

    #[test]
    fn periods_become_longer_while_the_cause_remains() {
        let mut starvation = Starvation::default();
        let periods = [10, 10, 63, 10, 10, 64].map(|pause| period_after(&mut starvation, pause));
        assert_eq!(periods, [8, 32, 128, 256, 256, 8]);
    }

    #[test]
    fn losses_during_a_period_do_not_extend_it() {
        let mut starvation = Starvation::default();
        (0..8).for_each(|now| starvation.on_reduced(2.0, 50_000, Time(now * 50_000)));
        assert!(starvation.is_active(Time(399_999)));
        assert!(!starvation.is_active(Time(400_000)));
    }
}
