//! The pending result of a call, which may need several requests.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use super::error::Error;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The pending result of a call. You can block on it, or await it with any runtime.
///
/// A write is sent at once, and continues if you drop this value. Its failure is then
/// [reported](crate::guide::requests#results-that-nobody-reads) by
/// [`flush`](super::SharedClient::flush), or at the end of its node or remote client.
///
/// A wait for a lock, a job or a held key starts when you wait for it, and ends if you drop it. So does
/// [`Map::modify`](super::Map::modify).
///
/// Such a wait logs an error if you never start it. If a woken task does not poll it within a second, it
/// leaves its queue, so that it blocks nobody. The next poll enters the queue again, and may then pause
/// four times as long.
#[must_use = "the call may have failed"]
pub struct Operation<T> {
    /// `None` after it has ended.
    future: Option<BoxFuture<Result<T, Error>>>,
    /// The result of the first poll.
    early: Option<Box<Result<T, Error>>>,
}

impl<T> Operation<T> {
    /// Polls the future once, so that it sends its first request.
    pub(super) fn start(future: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self {
        let mut future = Box::pin(future);
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Operation { future: None, early: Some(Box::new(result)) },
            Poll::Pending => Operation { future: Some(future), early: None },
        }
    }

    /// Leaves the first poll to the program. So the future reads no reply that the program may drop.
    pub(super) fn lazy(future: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self {
        Operation { future: Some(Box::pin(future)), early: None }
    }

    /// Blocks until the call ends. In a callback of a node, returns an error instead of blocking.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn wait(self) -> Result<T, Error> {
        crate::block_on(self)?
    }
}

/// Panics if it is polled again after it was ready.
impl<T> Future for Operation<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(result) = self.early.take() {
            return Poll::Ready(*result);
        }
        let future = self.future.as_mut().expect("the operation has already returned its result");
        future.as_mut().poll(context)
    }
}

impl<T> fmt::Debug for Operation<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operation").finish_non_exhaustive()
    }
}
