//! Helpers for the tests of the runtime.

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
