//! The ticks that the state machine of this node requests (`StateMachine::next_tick`).
//!
//! The log does not show why a leader has appended a tick. A tick counts as requested if the state
//! machine had a request at any entry since the previous one. A command may have withdrawn it while
//! the tick was on its way.

use std::time::Duration;

/// Time between two ticks for an extension whose requests a wrapper hides.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct TickRequests {
    /// The requested cluster time, in microseconds.
    next_us: Option<u64>,
    /// The request that an extension inside of the state machine has reported.
    pub(super) inner: Option<Duration>,
    /// The next regular tick, if a wrapper hides that request.
    poll_at: Option<Duration>,
    /// Whether a tick was applied, and no request was seen since.
    is_undecided: bool,
    /// Number of the last ticks that had no request.
    unrequested: u64,
}

impl TickRequests {
    /// Records the result of `next_tick`.
    pub(super) fn set(&mut self, next: Option<Duration>) {
        let next = next.into_iter().chain(self.inner).chain(self.poll_at).min();
        // Rounding down would cause a tick just before the requested time.
        let micros = |time: Duration| time.as_nanos().div_ceil(1_000).try_into();
        self.next_us = next.map(|time| micros(time).unwrap_or(u64::MAX));
        self.is_undecided &= next.is_none();
    }

    /// Requests regular ticks from now on. Returns whether this is new.
    pub(super) fn start_polling(&mut self) -> bool {
        let is_new = self.poll_at.is_none();
        self.poll_at.get_or_insert_default();
        is_new
    }

    pub(super) fn on_restore(&mut self) {
        *self = TickRequests {
            poll_at: self.poll_at.map(|_| Duration::ZERO),
            ..TickRequests::default()
        };
    }

    pub(super) fn on_tick(&mut self, time: Duration) {
        self.poll_at = self.poll_at.map(|_| time + POLL_INTERVAL);
        self.unrequested = if self.is_undecided { self.unrequested + 1 } else { 0 };
        self.is_undecided = true;
    }

    /// Returns whether the request must be read after each entry, and not only after a batch.
    pub(crate) fn is_undecided(&self) -> bool {
        self.is_undecided
    }

    pub(crate) fn next_us(&self) -> Option<u64> {
        self.next_us
    }

    pub(crate) fn unrequested(&self) -> u64 {
        self.unrequested
    }
}
