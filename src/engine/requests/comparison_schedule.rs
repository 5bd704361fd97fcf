//! Decides when the leader compares the states without a request: some time after a change.
//! Hashing takes at most a hundredth of the time of the slowest member.
//!
//! Each node keeps the schedule, so a new leader continues it.

use crate::types::ids::Time;

/// Default time between a change of the state and its comparison, in microseconds.
pub(crate) const COMPARISON_DELAY_US: u64 = 30_000_000;
/// The minimum time between two comparisons, as a multiple of the time for hashing.
const PAUSE_FACTOR: u64 = 100;
/// The minimum time between a comparison and an urgent one, in microseconds.
const URGENT_PAUSE_US: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The index of the newest command and the cluster time. Comparisons change neither.
    version: (u64, u64),
    /// The first change after the last comparison.
    changed_at: Option<Time>,
    /// Whether the next comparison waits for no delay.
    is_urgent: bool,
    compared_at: Time,
    /// The longest time that a member has needed for the last comparison, in microseconds.
    cost_us: u64,
}

impl Schedule {
    pub(super) fn on_applied(&mut self, newest_command: u64, time_us: u64, now: Time) {
        if std::mem::replace(&mut self.version, (newest_command, time_us)) != self.version {
            self.changed_at.get_or_insert(now);
        }
    }

    /// Requests a comparison, although the state may not have changed.
    pub(super) fn repeat(&mut self, now: Time) {
        self.changed_at.get_or_insert(now);
    }

    /// Requests a comparison without the usual delay.
    pub(super) fn hurry(&mut self, now: Time) {
        self.repeat(now);
        self.is_urgent = true;
    }

    /// Records that a comparison of the current state has started.
    pub(super) fn on_comparison(&mut self, now: Time) {
        self.changed_at = None;
        self.is_urgent = false;
        self.compared_at = now;
        self.cost_us = 0;
    }

    pub(super) fn is_changed(&self) -> bool {
        self.changed_at.is_some()
    }

    pub(super) fn on_cost(&mut self, cost_us: u64) {
        self.cost_us = self.cost_us.max(cost_us);
    }

    /// Returns when to start the next comparison. `None` if the state has not changed. `delay_us` is the
    /// time between a change and its comparison.
    pub(super) fn due_at(&self, delay_us: u64) -> Option<Time> {
        let pause_us = self.cost_us.saturating_mul(PAUSE_FACTOR);
        let pause_end = Time(self.compared_at.0.saturating_add(pause_us));
        let due_at = self.changed_at?.plus(delay_us);
        let urgent_at = self.compared_at.plus(URGENT_PAUSE_US);
        Some(if self.is_urgent { due_at.min(urgent_at) } else { due_at }.max(pause_end))
    }
}
