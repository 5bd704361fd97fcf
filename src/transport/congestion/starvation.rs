//! Decides when the congestion window has a minimum size.
//!
//! If losses make its window tiny, a sender is *starved*. Usually, another sender ignores losses,
//! or the path loses datagrams at random. A minimum window then keeps the cluster usable. But a
//! sender also counts as starved on a path so slow that its fair share is tiny, and overloads it.
//!
//! With this window, the sender may cause losses itself, so it cannot see whether the cause is
//! gone. The minimum therefore applies only for a limited period. If the sender is starved again
//! soon afterwards, the next period is longer. Copa switches between two modes for the same reason
//! (Arun and Balakrishnan, 2018).
//!
//! Many losses without a long queue *seem random*. But a router with little memory causes them, too.
//! So the minimum applies to such losses in longer periods, but not forever.

use std::ops::RangeInclusive;

use crate::ids::Time;

/// A sender is starved if a loss leaves it at most this many datagrams. CUBIC gets such a window at
/// a loss rate of about 2 %.
const STARVED_DATAGRAMS: f64 = 8.0;
/// The lengths of a period for all losses, and of one for losses that seem random, in round trips.
const ANY_LOSS_ROUND_TRIPS: RangeInclusive<u64> = 8..=256;
const RANDOM_LOSS_ROUND_TRIPS: RangeInclusive<u64> = 64..=1_024;
/// If a period starts within this number of round trips after the previous one, it is
/// `PERIOD_FACTOR` times as long.
const RELAPSE_ROUND_TRIPS: u64 = 64;
const PERIOD_FACTOR: u64 = 4;
/// After this number of round trips without them, losses that seem random probably have a new cause.
const QUIET_ROUND_TRIPS: u64 = 256;
/// Shorter round trips count as this long, in microseconds. A starved sender often waits for a
/// timeout, which takes at least this time.
const MIN_ROUND_TRIP_US: u64 = 10_000;

/// The current or last period of one kind.
#[derive(Clone, Copy, Debug, Default)]
struct Period {
    ends_at: Time,
    /// The length of the period, or 0 if there has been none.
    round_trips: u64,
}

impl Period {
    /// Starts the next period, unless the current one continues. `lengths` is in round trips.
    fn renew(&mut self, lengths: RangeInclusive<u64>, round_trip_us: u64, now: Time) {
        if now < self.ends_at {
            return;
        }
        let round_trip_us = round_trip_us.max(MIN_ROUND_TRIP_US);
        let is_relapse = now.since(self.ends_at) < RELAPSE_ROUND_TRIPS * round_trip_us;
        let longer = if is_relapse { PERIOD_FACTOR * self.round_trips } else { 0 };
        self.round_trips = longer.clamp(*lengths.start(), *lengths.end());
        self.ends_at = now.plus(self.round_trips * round_trip_us);
    }
}

/// The periods in which the minimum window applies.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Starvation {
    any_loss: Period,
    random_loss: Period,
    last_random_loss_at: Option<Time>,
}

impl Starvation {
    /// Returns whether the minimum window applies, whatever the cause of the losses is.
    pub(super) fn is_active(&self, now: Time) -> bool {
        now < self.any_loss.ends_at
    }

    /// Returns whether the minimum window applies to losses that seem random.
    pub(super) fn tolerates_random_loss(&self, now: Time) -> bool {
        now < self.random_loss.ends_at
    }

    /// Records a loss that seems random. The first one after a long time starts a period, although
    /// the window is not tiny yet. So a path stays fast when it starts to lose datagrams.
    pub(super) fn on_random_loss(&mut self, round_trip_us: u64, now: Time) {
        let quiet_us = QUIET_ROUND_TRIPS * round_trip_us.max(MIN_ROUND_TRIP_US);
        if self.last_random_loss_at.replace(now).is_none_or(|at| now.since(at) >= quiet_us) {
            self.random_loss.renew(RANDOM_LOSS_ROUND_TRIPS, round_trip_us, now);
        }
    }

    /// Records that a loss has reduced the window to this number of datagrams.
    pub(super) fn on_reduced(&mut self, datagrams: f64, round_trip_us: u64, now: Time) {
        if datagrams <= STARVED_DATAGRAMS {
            self.any_loss.renew(ANY_LOSS_ROUND_TRIPS, round_trip_us, now);
            self.random_loss.renew(RANDOM_LOSS_ROUND_TRIPS, round_trip_us, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starves the sender on a short path after a pause, and returns the length of the period. Both
    /// are multiples of `MIN_ROUND_TRIP_US`.
    fn period_after(starvation: &mut Starvation, pause: u64) -> u64 {
        let now = starvation.any_loss.ends_at.plus(pause * MIN_ROUND_TRIP_US);
        starvation.on_reduced(STARVED_DATAGRAMS, 100, now);
        starvation.any_loss.ends_at.since(now) / MIN_ROUND_TRIP_US
    }

    #[test]
    fn periods_become_longer_while_the_cause_remains() {
        let mut starvation = Starvation::default();
        let periods = [10, 10, 63, 10, 10, 64].map(|pause| period_after(&mut starvation, pause));
        assert_eq!(periods, [8, 32, 128, 256, 256, 8]);
    }

    #[test]
    fn random_losses_are_tolerated_for_longer_each_time_the_window_is_tiny() {
        let mut starvation = Starvation::default();
        let periods = [(); 4].map(|()| {
            let now = starvation.random_loss.ends_at;
            starvation.on_reduced(STARVED_DATAGRAMS, MIN_ROUND_TRIP_US, now);
            starvation.random_loss.ends_at.since(now) / MIN_ROUND_TRIP_US
        });
        assert_eq!(periods, [64, 256, 1_024, 1_024]);
    }

    #[test]
    fn only_the_first_random_loss_after_a_long_time_starts_a_period() {
        let mut starvation = Starvation::default();
        let is_tolerated = [0, 63, 64, 319, 575].map(|round_trips| {
            let now = Time(round_trips * MIN_ROUND_TRIP_US);
            starvation.on_random_loss(MIN_ROUND_TRIP_US, now);
            starvation.tolerates_random_loss(now)
        });
        assert_eq!(is_tolerated, [true, true, false, false, true]);
    }

    #[test]
    fn losses_during_a_period_do_not_extend_it() {
        let mut starvation = Starvation::default();
        (0..8).for_each(|now| starvation.on_reduced(2.0, 50_000, Time(now * 50_000)));
        assert!(starvation.is_active(Time(399_999)));
        assert!(!starvation.is_active(Time(400_000)));
    }
}
