//! Converts the replies of `Shared` to values or errors.

use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::RequestError;
use crate::client::Output;

use super::error::{Error, Loss};
use super::format::{self, Refusal, refusal};
use super::format::{Fate, Revocation};

/// Reads the reply to a command. Returns `None` if the command names a session that has ended.
pub(super) fn of_command<T: DeserializeOwned>(reply: &Output) -> Result<Option<T>, Error> {
    match format::parse_reply(reply).map_err(invalid_reply)? {
        Ok(answer) => Ok(Some(answer)),
        Err((reason, _)) if reason == refusal::OLD_SESSION => Ok(None),
        Err(refusal) => Err(error_of(refusal)),
    }
}

/// Reads the answer to a query. Returns `None` if a watch with this query would wait.
pub(super) fn answer<T: DeserializeOwned>(answer: &Output) -> Result<Option<T>, Error> {
    format::parse_answer(answer).map_err(other_type)
}

pub(super) fn other_type(reason: impl std::fmt::Display) -> Error {
    RequestError::Invalid { reason: format!("the answer has another type: {reason}") }.into()
}

pub(super) fn required<T>(reply: Option<T>) -> Result<T, Error> {
    reply.ok_or_else(|| invalid_reply("it is empty"))
}

/// Returns the error for a command that the state machine has refused.
pub(super) fn error_of((reason, text): Refusal) -> Error {
    if reason == refusal::LIMIT {
        return Error::Limit(text);
    }
    let reason = format!("the cluster has refused the call ({reason}); upgrade all members");
    RequestError::Invalid { reason }.into()
}

pub(super) fn invalid_reply(reason: impl std::fmt::Display) -> Error {
    Error::Value(format!("the reply is not one of the state machine `Shared`: {reason}"))
}

/// Rounds up, so that a period never ends early.
pub(super) fn millis(period: Duration) -> u64 {
    period.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}

impl Loss {
    pub(super) fn of(fate: Fate) -> Option<Loss> {
        match fate {
            Fate::Exists(exists) => (!exists).then_some(Loss::Outage),
            Fate::Revoked(cause) => Some(cause.into()),
        }
    }
}

impl From<Revocation> for Loss {
    fn from(cause: Revocation) -> Loss {
        match cause {
            Revocation::Broken => Loss::Broken,
            Revocation::TakenOver => Loss::TakenOver,
            Revocation::Removed => Loss::Removed,
        }
    }
}
