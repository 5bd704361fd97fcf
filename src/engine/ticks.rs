//! Ticks: the leader appends the *cluster time* to the log at regular intervals, so that state
//! machines can measure time. All nodes see the same time at the same position in the log.
//!
//! The cluster time starts at 0 when the cluster is created, and advances while it has a leader. A
//! new leader first applies all entries of earlier terms, and then continues with the time of the
//! last tick in them. The time between that tick and this moment does not count. So the cluster time
//! never decreases, and never runs faster than the clocks of the nodes.
//!
//! If the state machine of the leader needs more than half of the interval for a tick, the interval
//! becomes longer. Otherwise, ticks could pile up and leave no time for commands.

use crate::ids::{Index, Term, Time};

/// Decides when the next tick is due.
#[derive(Debug)]
pub(super) struct Ticks {
    /// Minimum time between two ticks, in microseconds. `None` if there are none.
    min_interval_us: Option<u64>,
    /// Average time that the state machine needs for a tick, in microseconds.
    duration_us: u64,
    leadership: Option<Leadership>,
}

/// The ticks of this node in the term in which it leads.
#[derive(Debug)]
struct Leadership {
    term: Term,
    /// The cluster time at `started_at`, in microseconds.
    start_us: u64,
    started_at: Time,
    /// When the current interval began.
    interval_started_at: Time,
    /// The index of the last tick.
    last: Index,
}

/// The state of a leader that has applied all entries of earlier terms.
pub(super) struct LeaderView {
    pub term: Term,
    /// The cluster time of the last applied tick, in microseconds.
    pub applied_us: u64,
    pub commit_index: Index,
    /// Whether the leader appends entries. It does not during a leadership transfer.
    pub may_append: bool,
}

impl Ticks {
    pub fn new(min_interval_us: Option<u64>) -> Ticks {
        Ticks { min_interval_us, duration_us: 0, leadership: None }
    }

    /// Sets the average time that the state machine needs for a tick, in microseconds.
    pub fn set_duration(&mut self, duration_us: u64) {
        self.duration_us = duration_us;
    }

    fn interval_us(&self) -> Option<u64> {
        Some(self.min_interval_us?.max(2 * self.duration_us))
    }

    /// Returns the cluster time in microseconds if a tick is due. `leader` returns `None` if this
    /// node does not lead, or has not applied all entries of earlier terms.
    pub fn next(&mut self, leader: impl FnOnce() -> Option<LeaderView>, now: Time) -> Option<u64> {
        let interval_us = self.interval_us()?;
        let Some(leader) = leader() else {
            self.leadership = None;
            return None;
        };
        self.leadership.take_if(|leadership| leadership.term != leader.term);
        let leadership = self.leadership.get_or_insert(Leadership {
            term: leader.term,
            start_us: leader.applied_us,
            started_at: now,
            interval_started_at: now,
            last: Index(0),
        });
        if now.since(leadership.interval_started_at) < interval_us {
            return None;
        }
        leadership.interval_started_at = now;
        // Without a majority, the log must not grow.
        let is_committed = leadership.last <= leader.commit_index;
        let elapsed_us = now.since(leadership.started_at);
        (leader.may_append && is_committed)
            .then_some(leadership.start_us.saturating_add(elapsed_us))
    }

    /// Records that a tick was appended at this index.
    pub fn on_appended(&mut self, index: Index) {
        if let Some(leadership) = &mut self.leadership {
            leadership.last = index;
        }
    }

    /// Returns when to call `next` again, if this node leads.
    pub fn deadline(&self) -> Option<Time> {
        Some(self.leadership.as_ref()?.interval_started_at.plus(self.interval_us()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(term: u64, applied_us: u64, commit_index: u64) -> Option<LeaderView> {
        let (term, commit_index) = (Term(term), Index(commit_index));
        Some(LeaderView { term, applied_us, commit_index, may_append: true })
    }

    #[test]
    fn cluster_time_continues_with_the_last_tick_of_the_previous_leader() {
        let mut ticks = Ticks::new(Some(100));
        assert_eq!(ticks.next(|| None, Time(5_000)), None);
        assert_eq!(ticks.deadline(), None);
        assert_eq!(ticks.next(|| leader(3, 70_000, 8), Time(6_000)), None);
        assert_eq!(ticks.deadline(), Some(Time(6_100)));
        assert_eq!(ticks.next(|| leader(3, 70_000, 8), Time(6_103)), Some(70_103));
        ticks.on_appended(Index(9));
        assert_eq!(ticks.next(|| leader(3, 70_000, 8), Time(6_300)), None, "not committed");
        assert_eq!(ticks.next(|| leader(3, 70_103, 9), Time(6_500)), Some(70_500));
        assert_eq!(ticks.next(|| leader(5, 70_600, 20), Time(9_000)), None, "another term");
        assert_eq!(ticks.next(|| leader(5, 70_600, 20), Time(9_100)), Some(70_700));
    }

    #[test]
    fn slow_ticks_take_at_most_half_of_the_time() {
        let mut ticks = Ticks::new(Some(100));
        assert_eq!(ticks.next(|| leader(3, 0, 8), Time(0)), None);
        ticks.set_duration(400);
        assert_eq!(ticks.next(|| leader(3, 0, 8), Time(799)), None);
        assert_eq!(ticks.next(|| leader(3, 0, 8), Time(800)), Some(800));
        ticks.set_duration(50);
        assert_eq!(ticks.deadline(), Some(Time(900)));
    }
}
