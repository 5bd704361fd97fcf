//! Decides when the other paths yield to a member that is behind (`congestion/priority.rs`).
//!
//! Yielding helps if the paths share a link, because the member then gets the freed capacity. But
//! the member may have a slow link of its own, or another program may take this capacity. Delays
//! and losses do not show which case applies. So the leader makes an *attempt*, and measures the
//! total rate of all paths:
//!
//! ```text
//!            a member that is behind
//!            has a full window
//!   Idle ──────────────────────► Settling ──► Measuring ──► Yielding ──► Idle
//!                round trips:       8            16         4 × 32
//! ```
//!
//! - The paths yield only while the total rate is at least `MIN_TOTAL_RATE` of the measured one.
//! - A member is *too slow* if it still receives less than the others, and has not become faster.
//!   The attempt then fails, and the leader *ignores* this member for some time: no path yields to
//!   it. This time grows with each further failure.
//!
//! Attempts cost a few percent of the commits, and more on long paths or next to other programs.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::types::ids::Time;

use super::congestion::Priority;

/// The lowest total rate while paths yield, relative to the rate before.
const MIN_TOTAL_RATE: f64 = 0.93;
/// If the total rate grows by more than this factor, the measured rates are outdated.
const OUTDATED_FACTOR: f64 = 1.25;
/// A member is too slow if it receives less than this, relative to a member that is not behind.
const MIN_MEMBER_RATE: f64 = 0.875;
/// A member is not too slow if its rate has grown by more than this share per `Yielding` phase.
const MIN_GROWTH: f64 = 0.1;
/// Number of `Yielding` phases after which the rates are measured again.
const YIELDING_PHASES: u32 = 4;
/// Number of round trips for which a member is ignored after one, two, or more failures in a row.
const BACKOFF_ROUND_TRIPS: [u64; 3] = [64, 256, 1_024];
/// The limits of the round trip time that sets the length of the phases, in microseconds.
const MIN_ROUND_TRIP_US: u64 = 1_000;
const MAX_ROUND_TRIP_US: u64 = 200_000;

/// The current state of the path to a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathUsage {
    pub(super) address: SocketAddr,
    pub(super) priority: Priority,
    pub(super) is_window_full: bool,
    /// Number of bytes that have arrived since the link was created.
    pub(super) arrived_bytes: u64,
    pub(super) round_trip_us: u64,
}

/// The phase of an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Phase {
    #[default]
    Idle,
    /// The paths take back the parts of their windows that they gave up in the last attempt.
    Settling,
    /// No path yields, and the leader measures the rate of each one.
    Measuring,
    /// Contains the number of this phase, from 1 to `YIELDING_PHASES`.
    Yielding(u32),
}

impl Phase {
    fn round_trips(self) -> u64 {
        match self {
            Phase::Idle => 0,
            Phase::Settling => 8,
            Phase::Measuring => 16,
            Phase::Yielding(_) => 32,
        }
    }
}

/// The results of the attempts for one path.
#[derive(Clone, Copy, Debug, Default)]
struct PathHistory {
    /// `PathUsage::arrived_bytes` at the start of the phase.
    start_bytes: u64,
    /// Whether the member needed more capacity at that time.
    needed_capacity: bool,
    /// The rate in the last `Measuring` phase, in bytes per microsecond.
    measured_rate: f64,
    /// Number of attempts in a row in which the member was too slow.
    failures: usize,
    /// No path yields to the member before this time.
    ignored_until: Time,
}

/// The attempts of a leader to let its members catch up.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    phase: Phase,
    phase_started_at: Time,
    history: BTreeMap<SocketAddr, PathHistory>,
}

impl CatchUp {
    /// Starts the next phase if it is due. Returns whether paths with a low priority yield now.
    pub(super) fn update(
        &mut self,
        paths: impl Iterator<Item = PathUsage> + Clone,
        now: Time,
    ) -> bool {
        let is_needed = paths.clone().any(|path| self.needs_capacity(&path, now));
        if self.phase == Phase::Idle && !is_needed {
            return false;
        }
        let paths = &paths.collect::<Vec<_>>();
        let round_trip_us = self.round_trip_us(paths, now);
        let is_over = now.since(self.phase_started_at) >= self.phase.round_trips() * round_trip_us;
        let next = match self.phase {
            Phase::Idle => Phase::Settling,
            Phase::Settling if is_over => Phase::Measuring,
            Phase::Measuring if is_over => Phase::Yielding(1),
            Phase::Yielding(number) if is_over => {
                let has_failed = self.ignore_slow_members(paths, number, round_trip_us, now);
                let is_outdated = self.exceeds_measured_rate(paths, OUTDATED_FACTOR, now);
                let is_last = has_failed || is_outdated || number == YIELDING_PHASES;
                if is_last { Phase::Idle } else { Phase::Yielding(number + 1) }
            }
            Phase::Yielding(_) => {
                return is_needed && self.exceeds_measured_rate(paths, MIN_TOTAL_RATE, now);
            }
            Phase::Settling | Phase::Measuring => return false,
        };
        self.start(next, paths, now);
        false
    }

    /// Starts the next phase, and forgets the paths that no longer exist.
    fn start(&mut self, phase: Phase, paths: &[PathUsage], now: Time) {
        let history = paths.iter().map(|path| {
            let mut history = self.history_of(path);
            if self.phase == Phase::Measuring {
                history.measured_rate = self.rate(path, now);
            }
            history.start_bytes = path.arrived_bytes;
            history.needed_capacity = self.needs_capacity(path, now);
            (path.address, history)
        });
        *self = CatchUp { phase, phase_started_at: now, history: history.collect() };
    }

    /// Returns whether the total rate in this phase exceeds `factor` times the measured one.
    fn exceeds_measured_rate(&self, paths: &[PathUsage], factor: f64, now: Time) -> bool {
        let measured: f64 = paths.iter().map(|path| self.history_of(path).measured_rate).sum();
        paths.iter().map(|path| self.rate(path, now)).sum::<f64>() > factor * measured
    }

    /// Ignores the members that were too slow in the `Yielding` phase with this number. Returns
    /// whether there was one.
    fn ignore_slow_members(
        &mut self,
        paths: &[PathUsage],
        number: u32,
        round_trip_us: u64,
        now: Time,
    ) -> bool {
        let up_to_date = paths.iter().filter(|path| path.priority == Priority::Low);
        let best_rate = up_to_date.map(|path| self.rate(path, now)).fold(0.0, f64::max);
        let mut has_failed = false;
        for path in paths {
            let (mut history, rate) = (self.history_of(path), self.rate(path, now));
            let is_faster = rate > (1.0 + MIN_GROWTH * f64::from(number)) * history.measured_rate;
            if path.priority == Priority::Low {
                (history.failures, history.ignored_until) = (0, now);
            } else if history.needed_capacity && rate < MIN_MEMBER_RATE * best_rate && !is_faster {
                history.failures = (history.failures + 1).min(BACKOFF_ROUND_TRIPS.len());
                let backoff_us = BACKOFF_ROUND_TRIPS[history.failures - 1] * round_trip_us;
                history.ignored_until = now.plus(backoff_us);
                has_failed = true;
            }
            self.history.insert(path.address, history);
        }
        has_failed
    }

    /// Returns the longest round trip time of the paths that take part in the attempt.
    fn round_trip_us(&self, paths: &[PathUsage], now: Time) -> u64 {
        let busy = paths.iter().filter(|path| {
            (path.is_window_full || self.rate(path, now) > 0.0) && !self.is_ignored(path, now)
        });
        let longest_us = busy.map(|path| path.round_trip_us).max().unwrap_or(0);
        longest_us.clamp(MIN_ROUND_TRIP_US, MAX_ROUND_TRIP_US)
    }

    fn history_of(&self, path: &PathUsage) -> PathHistory {
        self.history.get(&path.address).copied().unwrap_or_default()
    }

    /// Returns whether the other paths should yield to this one. It can use the freed capacity only
    /// if its window is full.
    fn needs_capacity(&self, path: &PathUsage, now: Time) -> bool {
        path.is_window_full && path.priority == Priority::High && !self.is_ignored(path, now)
    }

    fn is_ignored(&self, path: &PathUsage, now: Time) -> bool {
        now < self.history_of(path).ignored_until
    }

    /// Returns how many bytes per microsecond have arrived in this phase.
    fn rate(&self, path: &PathUsage, now: Time) -> f64 {
        // A new link to the same address counts from 0 again.
        let bytes = path.arrived_bytes.saturating_sub(self.history_of(path).start_bytes);
        bytes as f64 / now.since(self.phase_started_at).max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP_US: u64 = 10_000;

    /// A leader whose windows are full. Its first member is up to date, and the others are behind.
    struct Leader<const N: usize> {
        catch_up: CatchUp,
        paths: [PathUsage; N],
        now: Time,
    }

    impl<const N: usize> Leader<N> {
        fn new() -> Leader<N> {
            let paths = std::array::from_fn(|number| PathUsage {
                address: SocketAddr::from(([10, 0, 0, number as u8], 1)),
                priority: if number == 0 { Priority::Low } else { Priority::High },
                is_window_full: true,
                arrived_bytes: 0,
                round_trip_us: ROUND_TRIP_US,
            });
            Leader { catch_up: CatchUp::default(), paths, now: Time(0) }
        }

        /// Returns a leader that has just measured these rates.
        fn after_measuring(rates: [u64; N]) -> Leader<N> {
            let mut leader = Leader::new();
            assert_eq!((leader.run(25, rates), leader.catch_up.phase), (0, Phase::Yielding(1)));
            leader
        }

        /// Runs with these numbers of bytes per round trip. Returns in how many round trips the first
        /// path has yielded.
        fn run(&mut self, round_trips: usize, rates: [u64; N]) -> usize {
            let yields = |_: &usize| {
                self.now = self.now.plus(ROUND_TRIP_US);
                self.paths
                    .iter_mut()
                    .zip(rates)
                    .for_each(|(path, bytes)| path.arrived_bytes += bytes);
                self.catch_up.update(self.paths.into_iter(), self.now)
            };
            (0..round_trips).filter(yields).count()
        }

        /// Returns for how many more round trips a member is ignored.
        fn backoff(&self, member: usize) -> u64 {
            self.catch_up.history_of(&self.paths[member]).ignored_until.since(self.now)
                / ROUND_TRIP_US
        }
    }

    #[test]
    fn a_path_yields_while_the_member_gets_the_freed_capacity() {
        let mut leader = Leader::after_measuring([60, 40]);
        assert_eq!(leader.run(128, [30, 70]), 124);
        assert_eq!(leader.run(25, [60, 40]), 0, "the next attempt measures again");
        assert_eq!(leader.run(10, [30, 70]), 10);
    }

    #[test]
    fn a_path_does_not_yield_while_the_total_rate_is_too_low() {
        let yields = [54, 52].map(|rate| Leader::after_measuring([60, 40]).run(20, [rate, 40]));
        assert_eq!(yields, [20, 0]);
    }

    /// Found by a review: the others also yielded to a member that waited for its own disk.
    #[test]
    fn a_path_yields_only_while_the_window_of_the_member_is_full() {
        let mut leader = Leader::after_measuring([50, 50]);
        leader.paths[1].is_window_full = false;
        assert_eq!((leader.run(200, [50, 50]), leader.catch_up.phase), (0, Phase::Idle));
    }

    #[test]
    fn a_member_that_is_too_slow_is_ignored_for_longer_and_longer() {
        let mut leader = Leader::after_measuring([90, 10]);
        for expected in [64, 256, 1_024, 1_024] {
            leader.run(32, [90, 10]);
            assert_eq!(leader.backoff(1), expected);
            assert_eq!(leader.run(expected as usize + 24, [90, 10]), 0);
        }
    }

    #[test]
    fn a_member_that_is_only_slightly_slower_is_not_ignored() {
        let backoffs = [88, 87].map(|rate| {
            let mut leader = Leader::after_measuring([100, rate]);
            leader.run(32, [100, rate]);
            leader.backoff(1)
        });
        assert_eq!(backoffs, [0, 64]);
    }

    /// After an outage, the window of a member needs many round trips to grow.
    #[test]
    fn a_member_is_not_too_slow_while_it_keeps_becoming_faster() {
        let mut leader = Leader::after_measuring([900, 100]);
        let backoffs = [115, 125, 125].map(|rate| {
            leader.run(32, [1_000 - rate, rate]);
            leader.backoff(1)
        });
        assert_eq!(backoffs, [0, 0, 64]);
    }

    #[test]
    fn a_member_that_is_too_slow_does_not_keep_another_one_from_catching_up() {
        let mut leader = Leader::after_measuring([50, 1, 50]);
        leader.run(32, [50, 1, 50]);
        leader.paths[1].round_trip_us = MAX_ROUND_TRIP_US;
        assert_eq!((leader.backoff(1), leader.run(35, [50, 1, 50])), (64, 10));
    }

    /// Found by a review: each pause of the clients ended the backoff.
    #[test]
    fn failures_are_forgotten_only_if_the_member_has_caught_up() {
        for (priority, expected) in [(Priority::High, 1), (Priority::Low, 0)] {
            let mut leader = Leader::after_measuring([90, 10]);
            leader.run(32 + 64 + 24, [90, 10]);
            leader.paths[1].priority = priority;
            leader.run(32, [0, 10]);
            assert_eq!(leader.catch_up.history_of(&leader.paths[1]).failures, expected);
        }
    }

    /// Found by a review: a member was ignored because its snapshot had a rate limit.
    #[test]
    fn a_member_that_has_just_started_to_catch_up_is_not_too_slow() {
        let mut leader = Leader::new();
        leader.paths[2].priority = Priority::Normal;
        leader.run(25 + 30, [50, 50, 10]);
        leader.paths[2].priority = Priority::High;
        leader.run(2, [50, 50, 10]);
        assert_eq!((leader.backoff(2), leader.catch_up.phase), (0, Phase::Yielding(2)));
    }

    /// Found by a review: a measurement during slow start allowed much lower rates for a whole attempt.
    #[test]
    fn an_attempt_ends_if_the_measured_rates_are_outdated() {
        let mut leader = Leader::after_measuring([10, 10]);
        leader.run(32, [13, 13]);
        assert_eq!(leader.catch_up.phase, Phase::Idle);
    }

    #[test]
    fn the_round_trip_of_an_unused_path_does_not_delay_an_attempt() {
        let mut leader = Leader::new();
        (leader.paths[2].is_window_full, leader.paths[2].round_trip_us) =
            (false, MAX_ROUND_TRIP_US);
        assert_eq!(leader.run(35, [50, 50, 0]), 10);
    }

    #[test]
    fn links_can_be_replaced_during_an_attempt() {
        let mut leader = Leader::after_measuring([50, 50]);
        leader.paths[0].arrived_bytes = 0;
        leader.paths[1].address.set_port(2);
        leader.run(32, [50, 50]);
        assert!(leader.catch_up.history.keys().eq(&leader.paths.map(|path| path.address)));
    }
}
