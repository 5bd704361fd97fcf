//! The pending result of a call, which may need several requests.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use crate::Remote;

use super::error::Error;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The pending result of a call. You can block on it, or await it with any runtime.
///
/// The call has already sent its first request, so a write continues if you drop this value, as long as
/// its node or remote client runs. Before a member stops, call [`flush`](super::SharedClient::flush).
///
/// A wait for a lock, a job, a held key or a change makes progress only while you wait for it, and ends
/// if you drop it. Until then, it can own a lock or a job that it has not returned yet.
#[must_use = "the call may have failed"]
pub struct Operation<T> {
    /// `None` after it has ended.
    future: Option<BoxFuture<Result<T, Error>>>,
    /// The result of the first poll.
    early: Option<Box<Result<T, Error>>>,
    /// The client that reports an error in `early` if nobody reads it.
    reporter: Option<Remote>,
}

impl<T> Operation<T> {
    pub(super) fn start(future: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self {
        let mut future = Box::pin(future);
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => {
                Operation { future: None, early: Some(Box::new(result)), reporter: None }
            }
            Poll::Pending => Operation { future: Some(future), early: None, reporter: None },
        }
    }

    /// Starts a write. If it fails at once and is dropped, the `close` of this client reports it.
    pub(super) fn start_write(
        client: Option<&Remote>,
        future: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Self {
        let mut operation = Operation::start(future);
        operation.reporter = client.filter(|_| operation.early.is_some()).map(Remote::weak);
        operation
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

impl<T> Drop for Operation<T> {
    fn drop(&mut self) {
        if let (Some(client), Some(Err(error))) = (&self.reporter, self.early.as_deref()) {
            client.report_failure(error);
        }
    }
}

impl<T> fmt::Debug for Operation<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operation").finish_non_exhaustive()
    }
}
