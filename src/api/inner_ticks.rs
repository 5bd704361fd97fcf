//! Passes the tick that `Shared` needs, and its size, to its node, past a state machine that wraps it.
//!
//! A wrapper that does not forward `next_tick` compiles and seems to work, but no key or lease would
//! ever end. The node calls the wrapper in one thread, so a variable of this thread reaches it.

use std::cell::Cell;
use std::time::Duration;

thread_local!(static REQUEST: Cell<Option<Option<Duration>>> = const { Cell::new(None) });
thread_local!(static BYTES: Cell<Option<u64>> = const { Cell::new(None) });

/// Publishes the result of `next_tick` and the size after a change of the state.
pub(crate) fn publish(next_tick: Option<Duration>, bytes: usize) {
    BYTES.set(Some(bytes as u64));
    REQUEST.set(Some(next_tick));
}

/// Returns the last result that this thread has published since the previous call.
pub(crate) fn take() -> Option<Option<Duration>> {
    REQUEST.take()
}

/// Like `take`, for the size.
pub(crate) fn take_bytes() -> Option<u64> {
    BYTES.take()
}
