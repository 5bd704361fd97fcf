//! Ticks: the leader appends the *cluster time* to the log, so that state machines can measure time.
//! All nodes see the same time at the same position in the log. A tick is due at regular intervals
//! (`tick_ms`), and at the time that the leader's state machine requests (`next_tick`).
//!
//! The cluster time starts at 0 when the cluster is created, and advances while it has a leader. A
//! new leader first applies all entries of earlier terms, and then continues with the time of the
//! last tick in them. The time between that tick and this moment does not count. So the cluster time
//! never decreases, and never runs faster than the clocks of the nodes. To limit this loss, a long
//! wait for a requested tick also gets earlier ticks.
//!
//! The leader skips a tick while it has not applied the previous one (`tick_cluster_time`). So
//! ticks do not pile up if the leader has no majority, or if its state machine is slow. A skipped
//! tick stays due, and the next attempt follows after the minimum distance.

use crate::types::ids::{Term, Time};

/// Minimum distance between two ticks if there are no regular ones.
const DISTANCE_US: u64 = 50_000;
/// With regular ticks, the minimum distance is their interval, but at most this time.
const MAX_DISTANCE_US: u64 = 1_000_000;
/// A long wait gets a tick after this time. It is the most that a change of the leader loses.
const MAX_STEP_US: u64 = 1_000_000;
/// Number of consecutive ticks without a request that show that a leader appends regular ones.
const REGULAR_TICKS: u64 = 8;

/// Decides when the next tick is due.
#[derive(Debug)]
pub(crate) struct Ticks {
    /// Time between two regular ticks, in microseconds. `None` if there are none.
    interval_us: Option<u64>,
    leadership: Option<Leadership>,
    /// Whether `take_warning` has returned `true`.
    has_warned: bool,
}

/// The ticks of this node in the term in which it leads.
#[derive(Debug)]
struct Leadership {
    term: Term,
    /// The cluster time at `started_at`, in microseconds.
    start_us: u64,
    started_at: Time,
    /// When the last tick was appended, or `started_at`.
    appended_at: Time,
    /// When the last tick was appended or skipped, or `started_at`.
    attempted_at: Time,
}

impl Leadership {
    /// Returns when to append a tick for a state machine that waits for this cluster time.
    fn next_step_at(&self, requested_us: u64) -> Time {
        let reached_at = self.started_at.plus(requested_us.saturating_sub(self.start_us));
        reached_at.min(self.appended_at.plus(MAX_STEP_US))
    }
}

/// The state of a leader that has applied all entries of earlier terms.
pub(super) struct LeaderView {
    pub term: Term,
    /// The cluster time of the last applied tick, in microseconds.
    pub applied_us: u64,
}

impl Ticks {
    pub fn new(interval_us: Option<u64>) -> Ticks {
        Ticks { interval_us, leadership: None, has_warned: false }
    }

    /// Returns `true` once if this node leads without regular ticks, although an earlier leader
    /// appended some. `unrequested` is the number of the last ticks that had no request.
    pub(super) fn take_warning(&mut self, leads: bool, unrequested: u64) -> bool {
        let stops_ticks = self.interval_us.is_none() && leads && unrequested >= REGULAR_TICKS;
        stops_ticks && !std::mem::replace(&mut self.has_warned, true)
    }

    /// Returns the cluster time in microseconds if a tick is due. The caller calls `on_appended`
    /// unless it skips the tick. `leader` is `None` if this node does not lead, or has not applied
    /// all entries of earlier terms. `requested_us` is the time that the state machine waits for.
    pub(super) fn next(
        &mut self,
        leader: Option<LeaderView>,
        requested_us: Option<u64>,
        now: Time,
    ) -> Option<u64> {
        let Some(leader) = leader else {
            self.leadership = None;
            return None;
        };
        self.leadership.take_if(|leadership| leadership.term != leader.term);
        self.leadership.get_or_insert(Leadership {
            term: leader.term,
            start_us: leader.applied_us,
            started_at: now,
            appended_at: now,
            attempted_at: now,
        });
        let is_due = self.deadline(requested_us)? <= now;
        let leadership = self.leadership.as_mut().filter(|_| is_due)?;
        leadership.attempted_at = now;
        Some(leadership.start_us.saturating_add(now.since(leadership.started_at)))
    }

    /// Records that the log contains the tick that `next` has returned.
    pub(super) fn on_appended(&mut self) {
        if let Some(leadership) = &mut self.leadership {
            leadership.appended_at = leadership.attempted_at;
        }
    }

    /// Returns when to call `next` again, if this node leads and needs a tick.
    pub(super) fn deadline(&self, requested_us: Option<u64>) -> Option<Time> {
        let leadership = self.leadership.as_ref()?;
        let regular_at = self.interval_us.map(|interval| leadership.appended_at.plus(interval));
        let requested_at = requested_us.map(|time_us| leadership.next_step_at(time_us));
        let due_at = regular_at.into_iter().chain(requested_at).min()?;
        let distance_us = self.interval_us.map_or(DISTANCE_US, |it| it.min(MAX_DISTANCE_US));
        Some(due_at.max(leadership.attempted_at.plus(distance_us)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    fn leader(term: u64, applied_us: u64) -> Option<LeaderView> {
        Some(LeaderView { term: Term(term), applied_us })
    }

    /// Returns the ticks of a node that leads since the time 0, which is also its cluster time.
    fn leading(interval_us: Option<u64>) -> Ticks {
        let mut ticks = Ticks::new(interval_us);
        assert_eq!(ticks.next(leader(1, 0), None, Time(0)), None);
        ticks
    }

    /// Appends the next tick at its deadline, and returns its cluster time.
    fn append(ticks: &mut Ticks, requested_us: Option<u64>) -> u64 {
        let at = ticks.deadline(requested_us).expect("a deadline");
        assert_eq!(ticks.next(leader(1, 0), requested_us, Time(at.0 - 1)), None);
        let time_us = ticks.next(leader(1, 0), requested_us, at).expect("a tick");
        ticks.on_appended();
        time_us
    }

    #[test]
    fn cluster_time_continues_with_the_last_tick_of_the_previous_leader() {
        let mut ticks = Ticks::new(Some(100));
        assert_eq!(ticks.next(None, None, Time(5_000)), None);
        assert_eq!(ticks.deadline(None), None);
        assert_eq!(ticks.next(leader(3, 70_000), None, Time(6_000)), None);
        assert_eq!(ticks.deadline(None), Some(Time(6_100)));
        assert_eq!(ticks.next(leader(3, 70_000), None, Time(6_103)), Some(70_103));
        assert_eq!(ticks.next(leader(3, 70_103), None, Time(6_500)), Some(70_500));
        assert_eq!(ticks.next(leader(5, 70_600), None, Time(9_000)), None, "another term");
        assert_eq!(ticks.next(leader(5, 70_600), None, Time(9_100)), Some(70_700));
    }

    #[test]
    fn without_an_interval_only_a_request_causes_a_tick() {
        let mut ticks = leading(None);
        assert_eq!(ticks.next(leader(1, 0), None, Time(60 * SECOND)), None);
        assert_eq!(ticks.deadline(None), None);
        assert_eq!(ticks.next(leader(1, 0), Some(0), Time(61 * SECOND)), Some(61 * SECOND));
    }

    #[test]
    fn requested_ticks_keep_a_distance() {
        for (interval_us, distance_us) in [
            (None, 50_000),
            (Some(10_000), 10_000),
            (Some(SECOND), SECOND),
            (Some(9 * SECOND), SECOND),
        ] {
            let mut ticks = leading(interval_us);
            let times = [(); 2].map(|()| append(&mut ticks, Some(0)));
            assert_eq!(times, [distance_us, 2 * distance_us]);
        }
    }

    #[test]
    fn a_long_wait_gets_earlier_ticks() {
        let mut ticks = leading(None);
        let times = [u64::MAX, 60 * SECOND, 2_300_000];
        let times = times.map(|requested_us| append(&mut ticks, Some(requested_us)));
        assert_eq!(times, [SECOND, 2 * SECOND, 2_300_000]);
    }

    #[test]
    fn a_skipped_tick_follows_after_the_minimum_distance() {
        for (interval_us, requested_us, skipped_us, appended_us) in [
            (None, Some(u64::MAX), SECOND, 1_050_000),
            (Some(60 * SECOND), None, 60 * SECOND, 61 * SECOND),
        ] {
            let mut ticks = leading(interval_us);
            assert_eq!(ticks.next(leader(1, 0), requested_us, Time(skipped_us)), Some(skipped_us));
            assert_eq!(append(&mut ticks, requested_us), appended_us);
        }
    }
}
