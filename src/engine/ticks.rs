//! Ticks: the leader appends the *cluster time* to the log at regular intervals, so that state
//! machines can measure time. All nodes see the same time at the same position in the log.
//!
//! The cluster time starts at 0 when the cluster is created, and advances while it has a leader. A
//! new leader first applies all entries of earlier terms, and then continues with the time of the
//! last tick in them. The time between that tick and this moment does not count. So the cluster time
//! never decreases, and never runs faster than the clocks of the nodes.
//!
//! The leader skips a tick while it has not applied the previous one (`tick_cluster_time`). So
//! ticks do not pile up if the leader has no majority, or if its state machine is slow.

use crate::types::ids::{Term, Time};

/// Decides when the next tick is due.
#[derive(Debug)]
pub(crate) struct Ticks {
    /// Time between two ticks, in microseconds. `None` if there are none.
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
    next_at: Time,
}

/// The state of a leader that has applied all entries of earlier terms.
pub(super) struct LeaderView {
    pub term: Term,
    /// The cluster time of the last applied tick, in microseconds.
    pub applied_us: u64,
    /// Whether the leader appends entries. It does not during a leadership transfer.
    pub may_append: bool,
}

impl Ticks {
    pub fn new(interval_us: Option<u64>) -> Ticks {
        Ticks { interval_us, leadership: None, has_warned: false }
    }

    /// Returns `true` once if this node leads without ticks, although an earlier leader appended
    /// some. `applied_us` is the cluster time of the last applied tick.
    pub(super) fn take_warning(&mut self, leads: bool, applied_us: u64) -> bool {
        let stops_time = self.interval_us.is_none() && leads && applied_us > 0;
        stops_time && !std::mem::replace(&mut self.has_warned, true)
    }

    /// Returns the cluster time in microseconds if a tick is due. `leader` returns `None` if this
    /// node does not lead, or has not applied all entries of earlier terms.
    pub(super) fn next(
        &mut self,
        leader: impl FnOnce() -> Option<LeaderView>,
        now: Time,
    ) -> Option<u64> {
        let interval_us = self.interval_us?;
        let Some(leader) = leader() else {
            self.leadership = None;
            return None;
        };
        self.leadership.take_if(|leadership| leadership.term != leader.term);
        let leadership = self.leadership.get_or_insert(Leadership {
            term: leader.term,
            start_us: leader.applied_us,
            started_at: now,
            next_at: now.plus(interval_us),
        });
        if now < leadership.next_at {
            return None;
        }
        leadership.next_at = now.plus(interval_us);
        let elapsed_us = now.since(leadership.started_at);
        leader.may_append.then_some(leadership.start_us.saturating_add(elapsed_us))
    }

    /// Returns when to call `next` again, if this node leads.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.leadership.as_ref().map(|leadership| leadership.next_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(term: u64, applied_us: u64) -> Option<LeaderView> {
        Some(LeaderView { term: Term(term), applied_us, may_append: true })
    }

    #[test]
    fn cluster_time_continues_with_the_last_tick_of_the_previous_leader() {
        let mut ticks = Ticks::new(Some(100));
        assert_eq!(ticks.next(|| None, Time(5_000)), None);
        assert_eq!(ticks.deadline(), None);
        assert_eq!(ticks.next(|| leader(3, 70_000), Time(6_000)), None);
        assert_eq!(ticks.deadline(), Some(Time(6_100)));
        assert_eq!(ticks.next(|| leader(3, 70_000), Time(6_103)), Some(70_103));
        assert_eq!(ticks.next(|| leader(3, 70_103), Time(6_500)), Some(70_500));
        assert_eq!(ticks.next(|| leader(5, 70_600), Time(9_000)), None, "another term");
        assert_eq!(ticks.next(|| leader(5, 70_600), Time(9_100)), Some(70_700));
    }
}
