//! Detects losses that are too frequent to be random.

use crate::types::ids::Time;

/// Losses are frequent if two samples in a row have a higher loss rate than this, as in BBRv2. One
/// sample is not enough: if several acknowledgements are lost, many datagrams seem to be lost.
const MAX_RANDOM_LOSS_PERCENT: usize = 2;
/// A sample contains at least this many datagrams, and ends at least a round trip after the previous
/// one. Otherwise even a brief overflow on a fast path would fill several samples.
pub(super) const LOSS_SAMPLE_DATAGRAMS: usize = 1_024;
/// Losses are heavy if one sample has a higher loss rate than this.
const HEAVY_LOSS_PERCENT: usize = 5;
/// With this number of losses, an incomplete sample can show heavy losses. A sender with little
/// data needs many seconds to complete one.
const MIN_HEAVY_LOSSES: usize = 20;
/// After frequent losses, the path counts as congested for this number of round trips, and at
/// least for `MIN_CONGESTED_US` microseconds.
const CONGESTED_ROUND_TRIPS: u64 = 200;
const MIN_CONGESTED_US: u64 = 1_000_000;
/// If frequent losses return soon after such a period, the next period is this many times as long.
/// The growing window has then probably overflowed a short queue again, and other senders recover
/// slowly from this.
const RELAPSE_FACTOR: u64 = 4;

/// The recent losses of one path.
#[derive(Debug, Default)]
pub(super) struct LossRate {
    /// Number of datagrams in the current sample, and how many of them were lost.
    datagrams: usize,
    lost: usize,
    /// The earliest end of the current sample.
    earliest_end: Time,
    /// Whether the loss rate of the previous sample was too high.
    was_high: bool,
    /// Whether the latest loss rate exceeded `HEAVY_LOSS_PERCENT`.
    pub(super) are_heavy: bool,
    /// Whether each of the last two complete samples had heavy losses, newest first.
    were_heavy: [bool; 2],
    /// The end of the period in which the path counts as congested, even if its queue is short.
    pub(super) congested_until: Time,
    /// Whether this period has started soon after the previous one.
    is_relapse: bool,
}

impl LossRate {
    /// Returns whether the period after frequent losses is still running.
    pub(super) fn show_congestion(&self, now: Time) -> bool {
        now < self.congested_until
    }

    /// Returns whether the last two complete samples had heavy losses.
    pub(super) fn remain_heavy(&self) -> bool {
        self.were_heavy == [true; 2]
    }

    /// Returns whether the latest loss rate was high or heavy, even if it was only one sample.
    pub(super) fn are_high(&self) -> bool {
        self.are_heavy || self.was_high
    }

    /// Records how many datagrams have arrived, and how many were lost. Returns whether this
    /// completes a sample that shows frequent losses.
    pub(super) fn add(
        &mut self,
        arrived: usize,
        lost: usize,
        round_trip_us: u64,
        now: Time,
    ) -> bool {
        self.datagrams += arrived + lost;
        self.lost += lost;
        let is_complete = self.datagrams >= LOSS_SAMPLE_DATAGRAMS && now >= self.earliest_end;
        if is_complete || self.lost >= MIN_HEAVY_LOSSES {
            self.are_heavy = 100 * self.lost > HEAVY_LOSS_PERCENT * self.datagrams;
        }
        if !is_complete {
            return false;
        }
        self.were_heavy = [self.are_heavy, self.were_heavy[0]];
        let is_high = 100 * self.lost > MAX_RANDOM_LOSS_PERCENT * self.datagrams;
        let are_frequent = is_high && self.was_high;
        if are_frequent {
            self.on_frequent(round_trip_us, now);
        }
        (self.datagrams, self.lost, self.was_high) = (0, 0, is_high);
        self.earliest_end = now.plus(round_trip_us);
        are_frequent
    }

    /// Starts or extends the period in which the path counts as congested.
    fn on_frequent(&mut self, round_trip_us: u64, now: Time) {
        let period_us = (CONGESTED_ROUND_TRIPS * round_trip_us).max(MIN_CONGESTED_US);
        if !self.show_congestion(now) {
            let had_period = self.congested_until > Time(0);
            self.is_relapse = had_period && now.since(self.congested_until) < period_us;
        }
        let factor = if self.is_relapse { RELAPSE_FACTOR } else { 1 };
        self.congested_until = now.plus(factor * period_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP_US: u64 = 10_000;

    /// Records frequent losses at this time, and returns the length of the period that follows. Both
    /// are in round trips.
    fn period_at(losses: &mut LossRate, round_trips: u64) -> u64 {
        let now = Time(round_trips * ROUND_TRIP_US);
        for time in [Time(now.0 - ROUND_TRIP_US), now] {
            losses.add(LOSS_SAMPLE_DATAGRAMS, 30, ROUND_TRIP_US, time);
        }
        losses.congested_until.since(now) / ROUND_TRIP_US
    }

    #[test]
    fn at_most_one_sample_ends_per_round_trip() {
        let mut losses = LossRate::default();
        let show_congestion = [0, 1, ROUND_TRIP_US - 1, ROUND_TRIP_US].map(Time).map(|now| {
            losses.add(LOSS_SAMPLE_DATAGRAMS, 30, ROUND_TRIP_US, now);
            losses.show_congestion(now)
        });
        assert_eq!(show_congestion, [false, false, false, true]);
    }

    #[test]
    fn losses_that_return_soon_count_as_congestion_for_longer() {
        let mut losses = LossRate::default();
        let periods = [10, 100, 499, 600, 1_601].map(|at| period_at(&mut losses, at));
        assert_eq!(periods, [200, 200, 800, 800, 200]);
    }
}
