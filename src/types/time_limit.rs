//! The time that a state machine has for its digest.

use std::time::Duration;

/// Reads a monotonic clock.
pub(crate) type ReadClock = fn() -> Duration;

/// The moment at which long work gives up.
#[derive(Clone, Copy, Debug)]
pub struct TimeLimit {
    clock: ReadClock,
    ends_at: Duration,
}

impl TimeLimit {
    /// A limit that is never over.
    pub const NONE: TimeLimit = TimeLimit { clock: || Duration::ZERO, ends_at: Duration::MAX };

    pub(crate) fn after(duration: Duration, clock: ReadClock) -> TimeLimit {
        TimeLimit { clock, ends_at: clock() + duration }
    }

    /// Returns whether the work must give up.
    pub fn is_over(&self) -> bool {
        (self.clock)() >= self.ends_at
    }
}
