//! The calls that write, and the replies with which the state machine refuses them. The ledger needs
//! this for the results that the program drops.

use serde::de::{DeserializeOwned, IgnoredAny};

use crate::client::Output;
use crate::client::WriteKind;

use super::error::{Error, Loss};
use super::format::{Outcome, parse_reply};
use super::reply::{error_of, invalid_reply};

pub(super) const PUT: WriteKind = unconditional("put");
pub(super) const REMOVE: WriteKind = unconditional("remove");
pub(super) const ADD: WriteKind = unconditional("add");
pub(super) const SET: WriteKind = unconditional("set");
pub(super) const PUSH: WriteKind = unconditional("push");
pub(super) const PUSH_AFTER: WriteKind = unconditional("push_after");
pub(super) const DISCARD: WriteKind = unconditional("discard");
pub(super) const FINISH: WriteKind = unconditional("finish");
pub(super) const CANCEL: WriteKind = unconditional("cancel");
pub(super) const CLEAR: WriteKind = unconditional("clear");
pub(super) const REMOVE_ALL: WriteKind = unconditional("remove_all");
pub(super) const RENEW: WriteKind =
    WriteKind { name: "renew", refusal: |it| if_false(it, &"the key does not exist") };
pub(super) const COMPARE_AND_RENEW: WriteKind = WriteKind {
    name: "compare_and_renew",
    refusal: |it| if_false(it, &"the key has another version"),
};
pub(super) const COMPARE_AND_SET: WriteKind =
    WriteKind { name: "compare_and_set", refusal: other_version };
pub(super) const COMPARE_AND_REMOVE: WriteKind =
    WriteKind { name: "compare_and_remove", refusal: other_version };
pub(super) const RETRY: WriteKind =
    WriteKind { name: "retry", refusal: |it| if_false(it, &"no such job is set aside") };
pub(super) const BREAK_LOCK: WriteKind =
    WriteKind { name: "break_lock", refusal: |it| if_false(it, &"no owner has this token") };
pub(super) const DONE: WriteKind =
    WriteKind { name: "done", refusal: |it| refusal_in(it, |fate| Loss::of(fate).map(lost)) };
pub(super) const PUT_HELD: WriteKind = WriteKind { name: "put", refusal: failed_condition };
pub(super) const COMMIT: WriteKind = WriteKind { name: "commit", refusal: failed_condition };

const fn unconditional(name: &'static str) -> WriteKind {
    WriteKind { name, refusal: |reply| refusal_in(reply, |_: IgnoredAny| None) }
}

fn other_version(reply: &Output) -> Option<String> {
    refusal_in(reply, |it: Option<u64>| it.is_none().then(|| "the key has another version".into()))
}

fn if_false(reply: &Output, reason: &dyn ToString) -> Option<String> {
    refusal_in(reply, |has_effect: bool| (!has_effect).then(|| reason.to_string()))
}

fn lost(cause: Loss) -> String {
    Error::Lost(cause).to_string()
}

fn failed_condition(reply: &Output) -> Option<String> {
    refusal_in(reply, |outcome| match outcome {
        Outcome::Committed { .. } => None,
        Outcome::Lost { cause, .. } => Some(lost(cause.map_or(Loss::Outage, Loss::from))),
        Outcome::Conflict { .. } => Some("a conflict: a key has another version".to_string()),
        Outcome::NotEmpty { .. } => Some("a conflict: a prefix has keys".to_string()),
    })
}

/// `judge` decides about a reply that is no error.
fn refusal_in<T: DeserializeOwned>(
    reply: &Output,
    judge: impl FnOnce(T) -> Option<String>,
) -> Option<String> {
    match parse_reply(reply) {
        Ok(Ok(reply)) => judge(reply),
        Ok(Err(refusal)) => Some(error_of(refusal).to_string()),
        Err(error) => Some(invalid_reply(error).to_string()),
    }
}
