//! The pending calls of a participant.

use std::task::{Context, Poll};

use futures_util::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

/// Each call ends with an event of the type `E`.
pub struct Calls<E>(FuturesUnordered<Abortable<BoxFuture<'static, E>>>);

/// Cancels its call on drop.
pub struct CallGuard(AbortHandle);

impl<E> Calls<E> {
    pub fn new() -> Calls<E> {
        Calls(FuturesUnordered::new())
    }

    pub fn start(&self, future: impl Future<Output = E> + Send + 'static) -> CallGuard {
        let (future, handle) = abortable(future.boxed());
        self.0.push(future);
        CallGuard(handle)
    }

    /// Returns the event of a call that has ended, and was not cancelled.
    pub fn next_event(&mut self, context: &mut Context<'_>) -> Option<E> {
        loop {
            let Poll::Ready(Some(end)) = self.0.poll_next_unpin(context) else { return None };
            if let Ok(event) = end {
                return Some(event);
            }
        }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}
