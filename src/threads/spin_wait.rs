//! Lets a waiting thread check for its input repeatedly before it sleeps (adaptive spinning).
//!
//! Waking a thread takes a considerable part of the time of a commit. A client that waits for its
//! answer, and a node that waits for a datagram or a request, therefore check repeatedly, and yield
//! the CPU in between. A thread sleeps immediately
//!
//! - while waits are long: after a long one, until several in a row are short;
//! - while other threads need the same CPU core: a thread that yields then waits for its next time
//!   slice, whereas a sleeping thread runs as soon as it is woken.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::yielding::try_yield;

/// If a yield takes longer than this, other threads need the same CPU core.
const MAX_YIELD_TIME: Duration = Duration::from_micros(200);
/// Number of short waits that must follow a long one before the thread spins again. A leader often
/// alternates between a long wait for its followers and a short one for the next request.
const BACKOFF_AFTER_LONG_WAIT: u32 = 4;
/// Number of short waits that must follow a slow yield before the thread spins again.
const BACKOFF_AFTER_SLOW_YIELD: u32 = 64;

thread_local! {
    /// Number of short waits that must still end before this thread spins again.
    static BACKOFF: Cell<u32> = const { Cell::new(0) };
}

fn backoff() -> u32 {
    BACKOFF.try_with(Cell::get).unwrap_or(0)
}

fn set_backoff(waits: u32) {
    let _ = BACKOFF.try_with(|backoff| backoff.set(waits));
}

/// The state of one wait.
pub(crate) struct SpinWait {
    /// When the wait becomes a long one.
    long_at: Instant,
    may_spin: bool,
    max_yield_time: Duration,
}

impl SpinWait {
    /// Starts a wait in which the thread spins for at most `max_time`.
    pub(crate) fn start(max_time: Duration) -> SpinWait {
        SpinWait {
            long_at: Instant::now() + max_time,
            may_spin: backoff() == 0,
            max_yield_time: MAX_YIELD_TIME,
        }
    }

    /// Like `start`, but a single yield may also take up to `max_time`.
    pub(crate) fn start_with_long_yields(max_time: Duration) -> SpinWait {
        SpinWait { max_yield_time: max_time, ..SpinWait::start(max_time) }
    }

    /// Yields the CPU. Returns `false` if the thread should sleep now.
    pub(crate) fn spin(&mut self, deadline: Option<Instant>) -> bool {
        self.may_spin && self.spin_with(deadline, try_yield)
    }

    fn spin_with(
        &mut self,
        deadline: Option<Instant>,
        yield_cpu: impl FnOnce(Instant) -> Option<Duration>,
    ) -> bool {
        let now = Instant::now();
        if now >= self.long_at || deadline.is_some_and(|deadline| now >= deadline) {
            return false;
        }
        let Some(yield_time) = yield_cpu(now) else { return false };
        if yield_time > self.max_yield_time {
            set_backoff(BACKOFF_AFTER_SLOW_YIELD);
            self.may_spin = false;
        }
        true
    }

    /// Ends a wait in which spinning was not enough, and records whether it was short.
    pub(crate) fn finish(self) {
        set_backoff(match Instant::now() < self.long_at {
            true => backoff().saturating_sub(1),
            false => backoff().max(BACKOFF_AFTER_LONG_WAIT),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a wait that counts as short, even if other programs delay this thread.
    fn start() -> SpinWait {
        SpinWait::start(Duration::from_secs(60))
    }

    fn end_long_wait() {
        SpinWait::start(Duration::ZERO).finish();
    }

    #[test]
    fn a_thread_spins_if_its_last_waits_were_short() {
        assert!(!SpinWait::start(Duration::ZERO).spin(None), "it is time to sleep");
        assert!(start().spin(None));
        set_backoff(0);
        end_long_wait();
        for _ in 0..BACKOFF_AFTER_LONG_WAIT {
            assert!(!start().spin(None), "a recent wait was long");
            start().finish();
        }
        assert!(start().may_spin, "the last waits were short");
    }

    #[test]
    fn a_thread_does_not_spin_if_short_and_long_waits_alternate() {
        for _ in 0..10 {
            end_long_wait();
            start().finish();
            assert!(!start().may_spin);
        }
    }

    #[test]
    fn a_thread_sleeps_immediately_while_other_threads_need_the_core() {
        let mut spin = start();
        assert!(
            spin.spin_with(None, |_| Some(2 * MAX_YIELD_TIME)),
            "the answer may have arrived during the yield"
        );
        assert!(!spin.spin(None));
        for _ in 0..BACKOFF_AFTER_SLOW_YIELD {
            assert!(!start().spin(None));
            start().finish();
        }
        assert!(start().may_spin, "the back-off has ended");
    }

    #[test]
    fn long_yields_cause_a_back_off_only_if_they_exceed_the_whole_wait() {
        let mut spin = SpinWait::start_with_long_yields(Duration::from_secs(60));
        spin.spin_with(None, |_| Some(2 * MAX_YIELD_TIME));
        assert_eq!(backoff(), 0);
        let short = SpinWait::start_with_long_yields(2 * MAX_YIELD_TIME);
        let mut spin = SpinWait { long_at: spin.long_at, ..short };
        spin.spin_with(None, |_| Some(3 * MAX_YIELD_TIME));
        assert_eq!(backoff(), BACKOFF_AFTER_SLOW_YIELD);
    }

    #[test]
    fn a_thread_sleeps_if_it_may_not_yield() {
        assert!(!start().spin_with(None, |_| None));
    }

    #[test]
    fn checking_ends_at_the_deadline() {
        let mut spin = start();
        assert!(!spin.spin(Some(Instant::now())));
        assert!(spin.spin(Some(Instant::now() + Duration::from_secs(60))));
    }
}
