//! Finds callbacks that run for a long time, and thereby delay all replies of their node.

use crate::threads::callback_guard::{Callback, CallbackInProgress};
use crate::types::ids::Time;

/// A callback that runs longer than this is reported, in microseconds.
const SLOW_CALLBACK_US: u64 = 1_000_000;
/// Maximum time that counts between two checks. If more time has passed, the process may have been
/// suspended, and the callback with it.
const MAX_CHECKED_US: u64 = 500_000;
/// Minimum time between two reports of the same kind of callback, in microseconds.
const REPORT_INTERVAL_US: u64 = 3_600_000_000;

/// Returns each kind of slow callback at most once per hour.
#[derive(Debug, Default)]
pub(super) struct SlowCallbacks {
    /// The last call, how long it has been running, and when that was last checked.
    observed: Option<(CallbackInProgress, u64, Time)>,
    reported: Vec<(Callback, Time)>,
}

impl SlowCallbacks {
    /// Checks the current call. Returns it if it has been running for more than a second and is the
    /// first slow one of its kind within an hour. Never returns a snapshot, restore or digest, which may
    /// take long.
    pub(super) fn check(
        &mut self,
        current: Option<CallbackInProgress>,
        now: Time,
    ) -> Option<CallbackInProgress> {
        let call = current?;
        let running_us = match self.observed {
            Some((observed, running_us, checked_at)) if observed == call => {
                running_us + now.since(checked_at).min(MAX_CHECKED_US)
            }
            _ => 0,
        };
        self.observed = Some((call, running_us, now));
        let is_snapshot_callback =
            matches!(call.callback, Callback::Snapshot | Callback::Restore | Callback::Digest);
        self.reported.retain(|(_, at)| now.since(*at) < REPORT_INTERVAL_US);
        if running_us < SLOW_CALLBACK_US
            || is_snapshot_callback
            || self.reported.iter().any(|(callback, _)| *callback == call.callback)
        {
            return None;
        }
        self.reported.push((call.callback, now));
        Some(call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A false warning would also hide the next real one.
    #[test]
    fn a_suspended_process_has_no_slow_callback() {
        let mut slow_callbacks = SlowCallbacks::default();
        let call = CallbackInProgress { number: 1, callback: Callback::Apply, index: 5 };
        let mut check = |ms: u64| slow_callbacks.check(Some(call), Time(ms * 1_000));
        assert_eq!(check(0), None);
        assert_eq!(check(60_000), None, "the process was suspended for a minute");
        assert_eq!(check(60_400), None);
        assert_eq!(check(60_800), Some(call));
        assert_eq!(check(61_200), None, "it was already reported");
    }

    #[test]
    fn slow_callbacks_are_reported_again_after_an_hour() {
        let mut slow_callbacks = SlowCallbacks::default();
        let is_reported = [0, 59, 61, 62].map(|minute| {
            let call = CallbackInProgress { number: minute, callback: Callback::Apply, index: 5 };
            let times = [0, 500, 1_000].map(|ms| Time((minute * 60_000 + ms) * 1_000));
            times.iter().any(|now| slow_callbacks.check(Some(call), *now).is_some())
        });
        assert_eq!(is_reported, [true, false, true, false]);
    }
}
