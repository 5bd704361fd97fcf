//! Yields the CPU, unless the core is overloaded.
//!
//! A yield usually returns within microseconds. But if another thread computes without a break, the
//! yield lasts for that thread's whole time slice. This takes as long as dozens of commits.
//!
//! A thread that repeatedly loses time slices therefore stops yielding for a while. Only another
//! yield can show whether the core is still overloaded. So the pauses grow (exponential back-off).

use std::cell::Cell;
use std::thread;
use std::time::{Duration, Instant};

/// A yield of at least this length has lost a time slice. The library's own threads rarely keep a
/// core for so long.
pub(crate) const MIN_TIME_SLICE: Duration = Duration::from_micros(1_500);
/// Number of shorter yields in a row after which the core counts as free. On an overloaded core,
/// about every second yield is short.
const YIELDS_TO_RECOVER: u32 = 16;
const MIN_PAUSE: Duration = Duration::from_millis(16);
const PAUSE_GROWTH: u32 = 4;
/// With pauses of this length, a thread loses less than 1 % of its time to long yields.
const MAX_PAUSE: Duration = Duration::from_secs(1);

thread_local! {
    /// `None` while the core of this thread counts as free.
    static OVERLOAD: Cell<Option<Overload>> = const { Cell::new(None) };
}

/// The state of a thread that has recently lost a time slice.
#[derive(Clone, Copy)]
struct Overload {
    paused_until: Instant,
    pause: Duration,
    /// Number of yields since the last lost time slice.
    short_yields: u32,
}

/// Yields the CPU, and returns how long this took. During a pause, returns `None` immediately.
pub(crate) fn try_yield(now: Instant) -> Option<Duration> {
    try_yield_with(now, || {
        thread::yield_now();
        now.elapsed()
    })
}

fn try_yield_with(now: Instant, yield_cpu: impl FnOnce() -> Duration) -> Option<Duration> {
    // A thread that is ending may have no thread-local storage.
    let overload = OVERLOAD.try_with(Cell::get).ok()?;
    if overload.is_some_and(|overload| now < overload.paused_until) {
        return None;
    }
    let yield_time = yield_cpu();
    OVERLOAD.set(match yield_time < MIN_TIME_SLICE {
        true => overload.and_then(Overload::after_short_yield),
        false => Some(Overload::after_lost_slice(overload, now + yield_time)),
    });
    Some(yield_time)
}

impl Overload {
    fn after_short_yield(mut self) -> Option<Overload> {
        self.short_yields += 1;
        (self.short_yields < YIELDS_TO_RECOVER).then_some(self)
    }

    fn after_lost_slice(previous: Option<Overload>, now: Instant) -> Overload {
        let pause = match previous {
            // Even an idle host has an occasional long yield.
            None => Duration::ZERO,
            Some(previous) => (previous.pause * PAUSE_GROWTH).clamp(MIN_PAUSE, MAX_PAUSE),
        };
        Overload { paused_until: now + pause, pause, short_yields: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(1);
    const SLICE: Duration = Duration::from_millis(4);

    /// Tries to yield once per millisecond of virtual time. Returns the number of refusals.
    fn pause_ms_before_yield(now: &mut Instant, yield_time: Duration) -> u32 {
        let mut pause_ms = 0;
        while try_yield_with(*now, || yield_time).is_none() {
            *now += Duration::from_millis(1);
            pause_ms += 1;
        }
        *now += yield_time;
        pause_ms
    }

    /// Loses a time slice, followed by this many short yields. Returns the length of all pauses.
    fn lose_slice(now: &mut Instant, short_yields: u32) -> u32 {
        pause_ms_before_yield(now, SLICE)
            + (0..short_yields).map(|_| pause_ms_before_yield(now, SHORT)).sum::<u32>()
    }

    #[test]
    fn pauses_grow_up_to_a_limit_while_the_core_is_overloaded() {
        let mut now = Instant::now();
        let pauses_ms = [(); 6].map(|()| lose_slice(&mut now, YIELDS_TO_RECOVER - 1));
        assert_eq!(pauses_ms, [0, 16, 64, 256, 1_000, 1_000]);
    }

    #[test]
    fn occasional_long_yields_cause_no_pause() {
        let mut now = Instant::now();
        assert_eq!([(); 6].map(|()| lose_slice(&mut now, YIELDS_TO_RECOVER)), [0; 6]);
    }

    #[test]
    fn the_next_overload_starts_with_short_pauses_again() {
        let mut now = Instant::now();
        let pauses_ms = [1, 1, YIELDS_TO_RECOVER, 1, 1].map(|yields| lose_slice(&mut now, yields));
        assert_eq!(pauses_ms, [0, 16, 64, 0, 16]);
    }
}
