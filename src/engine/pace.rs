//! Measures how fast a state machine with its own thread applies entries.
//!
//! A leader accepts only as many commands as its state machine can apply within `ROOM_US`. Further
//! commands wait at the nodes that received them, where they can still end without effect. In the
//! log, they would be applied long after their clients have given up.

use crate::types::ids::Time;

/// Time that it may take to apply all waiting entries, in microseconds.
const ROOM_US: u64 = 2_000_000;
/// Number of entries that may always wait.
const MIN_ROOM: u64 = 64;
/// Maximum time to apply the entries of a job, in microseconds. Queries that arrive in the meantime
/// wait until the job ends.
const JOB_US: u64 = 200_000;
/// Maximum time for entries between two turns of slow queries, in microseconds.
const TURN_US: u64 = 500_000;
/// Time after which older measurements count half, in microseconds.
const WINDOW_US: u64 = 1_000_000;
/// Assumed speed at the start: number of entries, and their duration in microseconds.
const INITIAL_SPEED: (u64, u64) = (50, 100_000);
/// Time after which an overloaded state machine counts as behind, in microseconds.
const BEHIND_US: u64 = 1_000_000;

/// The speed of a state machine.
#[derive(Debug)]
pub(crate) struct ApplyPace {
    /// Number of applied entries, and their duration in microseconds.
    measured: (u64, u64),
    /// The part of `measured` in the last report.
    last_measured: (u64, u64),
    /// Whether the next report includes the restore of a snapshot.
    restores: bool,
    /// When the state machine became overloaded, and whether that was logged.
    behind: Option<(Time, bool)>,
}

/// A change to log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PaceChange {
    Behind,
    CaughtUp,
}

impl ApplyPace {
    pub(super) fn new() -> ApplyPace {
        ApplyPace {
            measured: INITIAL_SPEED,
            last_measured: INITIAL_SPEED,
            restores: false,
            behind: None,
        }
    }

    /// Records the start of a job. If it restores a snapshot, the first report is not used as a
    /// measurement.
    pub(super) fn begin(&mut self, restores: bool) {
        self.restores = restores;
    }

    /// Records the number of entries that were applied since the last report or the start of the
    /// job, and how long this took.
    pub(super) fn report(&mut self, entries: u64, duration_us: u64) {
        if !std::mem::take(&mut self.restores) && entries > 0 {
            let duration_us = duration_us.max(1);
            self.last_measured = (entries, duration_us);
            self.measured = (self.measured.0 + entries, self.measured.1 + duration_us);
            while self.measured.1 > WINDOW_US {
                self.measured = (self.measured.0 / 2, self.measured.1 / 2);
            }
        }
    }

    /// Returns how many entries may wait for the state machine.
    pub(crate) fn room(&self) -> u64 {
        entries_within(ROOM_US, self.measured).max(MIN_ROOM)
    }

    /// Returns the maximum number of entries in a job.
    pub(crate) fn job(&self) -> u64 {
        self.at_lowest_speed(JOB_US)
    }

    /// Returns the maximum number of entries between two turns of slow queries.
    pub(super) fn turn(&self) -> u64 {
        self.at_lowest_speed(TURN_US)
    }

    /// Returns how many entries can be applied within `micros`, at least one. After a stall, many
    /// entries wait, and each of them may take long. So the last report counts as well if it was
    /// slower than the average.
    fn at_lowest_speed(&self, micros: u64) -> u64 {
        let at_last_speed = entries_within(micros, self.last_measured);
        entries_within(micros, self.measured).min(at_last_speed).max(1)
    }

    /// Checks the number of committed entries that have not been applied yet. Returns a change to
    /// log.
    pub(super) fn watch(&mut self, waiting: u64, now: Time) -> Option<PaceChange> {
        let room = self.room();
        match &mut self.behind {
            None if waiting >= room / 2 => self.behind = Some((now, false)),
            Some((_, logged)) if waiting <= room / 16 => {
                let logged = *logged;
                self.behind = None;
                return logged.then_some(PaceChange::CaughtUp);
            }
            Some((since, logged @ false)) if now.since(*since) >= BEHIND_US => {
                *logged = true;
                return Some(PaceChange::Behind);
            }
            _ => {}
        }
        None
    }
}

/// Returns how many entries can be applied within `micros` at this speed.
fn entries_within(micros: u64, (entries, duration_us): (u64, u64)) -> u64 {
    entries.saturating_mul(micros) / duration_us.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs jobs of as many entries as the pace allows. Each entry takes `entry_us`, and there is a
    /// report about every 20 ms.
    fn run(pace: &mut ApplyPace, now: &mut u64, entry_us: u64, for_us: u64) {
        let end = *now + for_us;
        while *now < end {
            *now += 100;
            let mut left = pace.job().min(4_096);
            while left > 0 {
                let part = left.min(20_000 / entry_us);
                left -= part;
                *now += part * entry_us;
                pace.report(part, part * entry_us);
            }
        }
    }

    #[test]
    fn only_slow_state_machines_are_limited() {
        let (mut pace, mut now) = (ApplyPace::new(), 0);
        run(&mut pace, &mut now, 1, 100_000);
        assert!(pace.room() > 262_144, "{}", pace.room());
        run(&mut pace, &mut now, 3_000, 5_000_000);
        assert!((600..1_000).contains(&pace.room()), "{}", pace.room());
        assert!((60..100).contains(&pace.job()), "{}", pace.job());
        run(&mut pace, &mut now, 1, 1_500_000);
        assert!(pace.room() > 262_144, "{}", pace.room());
    }

    /// During a stall, thousands of commands wait. If each of them then takes long, they must not be
    /// applied in one job, because reads wait until it ends.
    #[test]
    fn a_slowdown_after_a_stall_does_not_block_reads_for_long() {
        let (mut pace, mut now, mut applied) = (ApplyPace::new(), 0, 0);
        while now < 10_000_000 {
            // A command arrives every 100 us.
            let entries = (now / 100 - applied).min(pace.job()).min(4_096);
            let started_at = now;
            now += 100
                + match now {
                    0..5_000_000 => entries * 10,
                    5_000_000..5_001_000 => 300_000,
                    _ => entries * 5_000,
                };
            applied += entries;
            pace.report(entries, now - started_at);
            assert!(now - started_at < 500_000, "{entries} entries took {} us", now - started_at);
        }
    }

    #[test]
    fn a_state_machine_that_stays_behind_is_reported_once() {
        let (mut pace, mut now) = (ApplyPace::new(), 0);
        run(&mut pace, &mut now, 3_000, 5_000_000);
        let room = pace.room();
        let mut at = |seconds: u64, waiting| pace.watch(waiting, Time(now + seconds * 1_000_000));
        assert_eq!(at(0, room), None);
        assert_eq!(at(1, room / 4), Some(PaceChange::Behind));
        assert_eq!(at(5, room), None);
        assert_eq!(at(6, 0), Some(PaceChange::CaughtUp));
        assert_eq!(at(7, room), None);
        assert_eq!(at(7, 0), None, "a short burst is not reported");
    }

    #[test]
    fn a_turn_is_short_after_the_entries_have_become_slow() {
        let mut pace = ApplyPace::new();
        pace.report(100_000, 100_000);
        pace.report(10, 100_000);
        assert_eq!((pace.job(), pace.turn()), (20, 50));
    }

    #[test]
    fn restores_and_reports_without_entries_are_not_measured() {
        let mut pace = ApplyPace::new();
        let before = (pace.room(), pace.job());
        pace.begin(true);
        pace.report(1_000_000, 1_000);
        pace.report(0, 10_000_000);
        assert_eq!((pace.room(), pace.job()), before);
    }

    #[test]
    fn a_very_slow_state_machine_still_gets_entries() {
        let mut pace = ApplyPace::new();
        pace.report(1, 1_000_000_000);
        assert_eq!((pace.room(), pace.job()), (MIN_ROOM, 1));
    }
}
