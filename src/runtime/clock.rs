//! The clock of a node. On Linux, Android and macOS, it continues while the machine is suspended.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use crate::types::ids::Time;

static ORIGIN: LazyLock<Moment> = LazyLock::new(Moment::now);

/// Returns the time since the first call in this process, on the clock of the nodes.
///
/// On Linux, Android and macOS, this clock continues while the machine is suspended, unlike
/// [`Instant`](std::time::Instant). Use it for the deadline of a right that other machines can take
/// away, such as a lease.
pub fn monotonic_time() -> Duration {
    let origin = *ORIGIN;
    Moment::now().since(origin)
}

/// Returns the wall clock, in microseconds since 1970.
pub(crate) fn unix_time_us() -> u64 {
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    time.as_micros().try_into().unwrap_or(u64::MAX)
}

/// A point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(Raw);

/// On Linux and macOS, `Instant` stops while the machine is suspended. `CLOCK_BOOTTIME` of Linux
/// and `CLOCK_MONOTONIC` of macOS continue. Reading them needs no system call.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
type Raw = Duration;
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
type Raw = std::time::Instant;

impl Moment {
    /// Returns this moment as a `monotonic_time`, unless it is earlier than all of these.
    pub(crate) fn to_monotonic_time(self) -> Option<Duration> {
        (self >= *ORIGIN).then(|| self.since(*ORIGIN))
    }

    /// Returns the current time.
    #[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
    pub(crate) fn now() -> Moment {
        #[cfg(not(target_vendor = "apple"))]
        let clock = rustix::time::ClockId::Boottime;
        #[cfg(target_vendor = "apple")]
        let clock = rustix::time::ClockId::Monotonic;
        let now = rustix::time::clock_gettime(clock);
        // The time since boot is never negative.
        Moment(Duration::try_from(now).unwrap_or_default())
    }

    /// Returns the current time.
    #[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
    pub(crate) fn now() -> Moment {
        Moment(std::time::Instant::now())
    }

    /// Returns the time from this moment until now.
    pub(crate) fn elapsed(self) -> Time {
        Time(u64::try_from(Moment::now().since(self).as_micros()).unwrap_or(u64::MAX))
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub(crate) fn since(self, earlier: Moment) -> Duration {
        #[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
        return self.0.saturating_sub(earlier.0);
        #[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
        return self.0.saturating_duration_since(earlier.0);
    }

    /// Returns the point in time `time` after this one.
    pub(crate) fn plus(self, time: Duration) -> Moment {
        Moment(self.0 + time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_moves_forward() {
        let began = Moment::now();
        let deadline = began.plus(Duration::from_secs(10));
        while Moment::now() == began {
            assert!(Moment::now() < deadline, "the clock does not advance");
        }
        let now = Moment::now();
        assert!(now.since(began) > Duration::ZERO);
        assert_eq!(began.since(now), Duration::ZERO);
    }
}
