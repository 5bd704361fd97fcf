//! Helpers for the tests of the runtime.

use std::sync::Arc;

use crate::runtime::mailbox::Mailbox;
use crate::{Entry, Fatal, Replicated};

/// A state machine whose only command is `null`.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct NoState;

impl Replicated for NoState {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: (), _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
}

/// Returns the mailbox of a node "a" that has no event loop.
pub(super) fn mailbox() -> Arc<Mailbox> {
    let poll = mio::Poll::new().unwrap();
    let waker = mio::Waker::new(poll.registry(), crate::runtime::WAKER).unwrap();
    Arc::new(Mailbox::new("a", waker, None))
}
