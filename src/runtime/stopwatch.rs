//! Measures the time of a job, and can be checked after each of its entries.
//!
//! Reading the exact clock can take longer than applying an entry. Linux also has a coarse clock,
//! which is much cheaper, and advances every 1 to 10 ms. The exact clock is read only when
//! the coarse one has advanced.

use std::time::{Duration, Instant};

use rustix::event::Timespec;

pub(super) struct Stopwatch {
    started_at: Instant,
    /// The coarse time at which `recent` was measured.
    tick: Option<Timespec>,
    recent: Duration,
}

impl Stopwatch {
    pub(super) fn start() -> Stopwatch {
        Stopwatch { tick: coarse_time(), started_at: Instant::now(), recent: Duration::ZERO }
    }

    /// Returns the exact time since the start.
    pub(super) fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns the time since the start. It can be up to 10 ms too short, but never too long.
    #[inline]
    pub(super) fn roughly_elapsed(&mut self) -> Duration {
        let tick = coarse_time();
        if tick.is_none() || tick != self.tick {
            (self.tick, self.recent) = (tick, self.elapsed());
        }
        self.recent
    }
}

/// Returns the time of the coarse clock, if the system has one.
fn coarse_time() -> Option<Timespec> {
    #[cfg(target_os = "linux")]
    return Some(rustix::time::clock_gettime(rustix::time::ClockId::MonotonicCoarse));
    #[cfg(not(target_os = "linux"))]
    return None;
}
