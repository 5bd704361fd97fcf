//! Decides when to check for commands that must be sent again.
//!
//! A command that is missing in the log may be in a long message from the leader that is still
//! arriving. So a check waits for the messages that were arriving when the timer expired. It does
//! not wait for later ones, because some message may always be arriving.

use crate::types::ids::Time;

/// A periodic timer whose expiry can be held back.
#[derive(Debug)]
pub(super) struct RetryTimer {
    deadline: Time,
    /// The earliest expiry that has not led to a check yet.
    expired_at: Option<Time>,
}

impl RetryTimer {
    pub(super) const STOPPED: RetryTimer =
        RetryTimer { deadline: Time(u64::MAX), expired_at: None };

    /// Starts the timer, unless it is running.
    pub(super) fn start(&mut self, interval_us: u64, now: Time) {
        self.deadline = self.deadline.min(now.plus(interval_us));
    }

    /// Returns when the timer expires next.
    pub(super) fn deadline(&self) -> Time {
        self.deadline
    }

    /// Returns whether a check is due, even if it has to wait.
    pub(super) fn has_expired(&self, now: Time) -> bool {
        now >= self.deadline || self.expired_at.is_some()
    }

    /// Starts the next interval if the deadline has passed. Returns whether it had passed. A check
    /// that is already waiting stays due.
    pub(super) fn advance(&mut self, interval_us: u64, now: Time) -> bool {
        let has_passed = now >= self.deadline;
        if has_passed {
            self.deadline = now.plus(interval_us);
        }
        has_passed
    }

    /// Returns when the timer expired, if the check can run now. `receiving_since` is when the oldest
    /// incomplete message from the leader started to arrive.
    pub(super) fn take_expiry(
        &mut self,
        interval_us: u64,
        receiving_since: Option<Time>,
        now: Time,
    ) -> Option<Time> {
        if self.advance(interval_us, now) {
            self.expired_at.get_or_insert(now);
        }
        self.expired_at
            .take_if(|expired_at| receiving_since.is_none_or(|since| since > *expired_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_runs_as_soon_as_the_earlier_messages_have_arrived() {
        let mut timer = RetryTimer::STOPPED;
        timer.start(100, Time(0));
        assert_eq!(timer.take_expiry(100, Some(Time(50)), Time(100)), None);
        assert!(timer.has_expired(Time(120)), "the check must not wait for the next deadline");
        assert_eq!(timer.take_expiry(100, Some(Time(110)), Time(120)), Some(Time(100)));
        assert!(!timer.has_expired(Time(120)));
    }
}
