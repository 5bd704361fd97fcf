//! Repeats a part of a restart until the system has enough disk space, memory, file descriptors and
//! threads. The node refuses requests in the meantime, and can be stopped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::api::config::Config;
use crate::api::error::Error;
use crate::runtime::mailbox::{DelayedWork, Mailbox, NodeInput};
use crate::storage::{self, StorageError};

use super::logging::EventLogger;

/// Interval between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A running node whose event loop has ended.
pub(super) struct ShortageRetry<'a> {
    pub(super) mailbox: &'a Arc<Mailbox>,
    pub(super) config: &'a Config,
    pub(super) run: u64,
}

impl ShortageRetry<'_> {
    /// Calls `action` until it succeeds or fails for another reason than a shortage. Reports when a
    /// shortage begins and ends. Returns `None` if the node is stopped.
    pub(super) fn repeat<T>(
        &self,
        mut action: impl FnMut() -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let mut logger = EventLogger::new(self.mailbox, self.config);
        let mut is_reported = false;
        loop {
            let reason = match action() {
                Err(Error::Io { doing, source }) if storage::is_shortage(&source) => {
                    StorageError::Shortage { doing, source }.to_string()
                }
                result => {
                    if is_reported && result.is_ok() {
                        logger.log_shortage(DelayedWork::Log, None);
                    }
                    return result.map(Some);
                }
            };
            self.mailbox.set_unavailable(Some(reason.clone()));
            if !std::mem::replace(&mut is_reported, true) {
                logger.log_shortage(DelayedWork::Log, Some(reason));
            }
            if !self.wait() {
                return Ok(None);
            }
        }
    }

    /// Waits for one interval. Returns `false` if the node is stopped.
    fn wait(&self) -> bool {
        let deadline = Instant::now() + RETRY_INTERVAL;
        // The other inputs belong to the obsolete log.
        std::iter::from_fn(|| self.mailbox.inputs().recv_deadline(deadline).ok())
            .all(|input| !matches!(input, NodeInput::Stop(run) if run == self.run))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use mio::{Poll, Waker};

    use super::*;
    use crate::api::error::RequestError;
    use crate::runtime::WAKER;

    /// The node may have to wait for hours until there is space.
    #[test]
    fn node_refuses_requests_and_can_be_stopped_during_a_shortage() {
        let poll = Poll::new().expect("a poll");
        let waker = Waker::new(poll.registry(), WAKER).expect("a waker");
        let mailbox = Arc::new(Mailbox::new("node0", waker, None));
        let config = Config::local(["node0"]).expect("a free port");
        mailbox.mark_running(1);
        mailbox.enqueue(NodeInput::Stop(1));
        // The stop must survive the cleanup before each attempt.
        mailbox.reject_queued();
        let retry = ShortageRetry { mailbox: &mailbox, config: &config, run: 1 };
        let source = || io::Error::from(io::ErrorKind::StorageFull);
        let action = || Err::<(), _>(Error::Io { doing: "write".to_string(), source: source() });
        assert!(retry.repeat(action).expect("a shortage is no error").is_none());
        let error = mailbox.request_error();
        assert!(matches!(error, Some(RequestError::Unavailable { .. })), "{error:?}");
        mailbox.mark_stopped(1);
        mailbox.start(2);
        assert_eq!(mailbox.request_error(), None, "the next run must accept requests");
    }
}
