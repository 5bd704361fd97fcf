//! The commands and queries of `Shared`, their replies and their limits. Commands and replies are
//! stored in logs and snapshots, so a released version never changes.
//!
//! ```text
//!   {"kontiki.shared":[1, KIND, [ARGUMENTS]]}
//! ```
//!
//! The variants list their arguments in order. A value is a string that contains its JSON, so that
//! neither its depth nor its numbers affect the state machine. Durations are in milliseconds.

use serde_json::{Value, from_value, json};

use crate::{BoxError, Codec};

pub(super) const NAME: &str = "kontiki.shared";
/// The version of commands, queries and snapshots.
pub(super) const VERSION: u64 = 1;

/// Maximum length of a name or a key in bytes.
pub const MAX_NAME_BYTES: usize = 1024;
/// Maximum length of a value or a job as JSON, in bytes.
pub const MAX_VALUE_BYTES: usize = 256 << 10;
/// Maximum total size of all keys, values, counters and jobs in bytes. Each of them also counts its
/// name and 128 bytes.
pub const MAX_STATE_BYTES: usize = 256 << 20;
/// Maximum number of owners and waiters of all locks and jobs.
pub const MAX_CLAIMS: usize = 65_536;

/// The reasons why a command has changed nothing. A reply is `Err([reason, text])`.
pub(super) mod refusal {
    pub const LIMIT: &str = "limit";
    pub const NO_TICKS: &str = "no_ticks";
    /// The member was marked down or up since it has received the number of its session.
    pub const OLD_SESSION: &str = "old_session";
}

pub(super) type Reply = Result<Value, (String, String)>;

/// A random number of the client, and the number of its claim.
pub(super) type ClaimId = (u64, u64);

/// A claim that exists: its ticket, its token if it is granted, and then its job if it has one.
pub(super) type ClaimState = (u64, Option<u64>, Option<String>);

/// A part of the changes of a map: whether it replaces everything before it, the arguments `after`
/// and `base` of the next query, whether more follows, and each key with its version and value.
pub(super) type Page = (bool, u64, u64, bool, Vec<(String, u64, Option<String>)>);

/// A lock or a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub is_lock: bool,
    pub name: String,
}

/// The member or the lease that keeps a claim alive.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Holder {
    /// `[name, session]`. The claim ends when this member is marked down or up.
    Member(String, u64),
    /// A number. The claim ends if it is not renewed for this time.
    Lease(u64),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    /// Sets or removes a key if it has the expected version, where 0 means that it is missing.
    /// Replies with the new version, or `null` if nothing has changed.
    Write {
        map: String,
        key: String,
        value: Option<String>,
        expected: Option<u64>,
        ttl_ms: Option<u64>,
    },
    /// Replies with the sum.
    Add { counter: String, amount: i64 },
    /// Replies with the number of the job.
    Push { queue: String, job: String },
    /// Replies with the number of the member's session, which lasts until its next liveness change.
    Join { member: String },
    /// Waits for a lock or a job. Replies with the `ClaimState`.
    Claim { id: ClaimId, target: Target, holder: Holder },
    /// Starts the lease again. Replies whether the claim exists.
    Renew { id: ClaimId },
    /// Ends a claim. Its job returns to the queue unless it is done. Replies whether it existed.
    Release { id: ClaimId, is_done: bool },
}

/// A command of [`Shared`](super::Shared). Only a [`SharedClient`](super::SharedClient) creates it.
#[derive(Clone, Debug, PartialEq)]
pub struct Command(pub(super) Action);

impl Codec for Command {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        let (kind, arguments) = match &self.0 {
            Action::Write { map, key, value, expected, ttl_ms } => {
                ("write", json!([map, key, value, expected, ttl_ms]))
            }
            Action::Add { counter, amount } => ("add", json!([counter, amount])),
            Action::Push { queue, job } => ("push", json!([queue, job])),
            Action::Join { member } => ("join", json!([member])),
            Action::Claim { id, target, holder } => {
                let holder = match holder {
                    Holder::Member(name, session) => json!([name, session]),
                    Holder::Lease(ttl_ms) => json!(ttl_ms),
                };
                (if target.is_lock { "lock" } else { "take" }, json!([id, target.name, holder]))
            }
            Action::Renew { id } => ("renew", json!([id])),
            Action::Release { id, is_done } => ("release", json!([id, is_done])),
        };
        Ok(serde_json::to_vec(&wrap(kind, arguments))?)
    }

    fn decode(bytes: &[u8]) -> Result<Command, BoxError> {
        let (kind, arguments) = unwrap(serde_json::from_slice(bytes)?)?;
        Ok(Command(match &*kind {
            "write" => {
                let (map, key, value, expected, ttl_ms) = from_value(arguments)?;
                Action::Write { map, key, value, expected, ttl_ms }
            }
            "add" => {
                from_value(arguments).map(|(counter, amount)| Action::Add { counter, amount })?
            }
            "push" => from_value(arguments).map(|(queue, job)| Action::Push { queue, job })?,
            "join" => from_value(arguments).map(|(member,)| Action::Join { member })?,
            "lock" | "take" => {
                let (id, name, holder): (_, _, Value) = from_value(arguments)?;
                let holder = match holder.as_u64() {
                    Some(ttl_ms) => Holder::Lease(ttl_ms),
                    None => {
                        from_value(holder).map(|(name, session)| Holder::Member(name, session))?
                    }
                };
                Action::Claim { id, target: Target { is_lock: kind == "lock", name }, holder }
            }
            "renew" => from_value(arguments).map(|(id,)| Action::Renew { id })?,
            "release" => {
                from_value(arguments).map(|(id, is_done)| Action::Release { id, is_done })?
            }
            _ => return Err(format!("{NAME} has no command {kind:?}").into()),
        }))
    }
}

/// The answer is `[result]`, or `[]` if a watch with this query would wait.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Query {
    /// Returns `[version, value]` or `null`.
    Get {
        map: String,
        key: String,
    },
    /// Waits for a `Page` of the changes after the version `after`. The client knows of no key that
    /// was removed up to the version `base`. If both are 0, it gets the whole map.
    Changes {
        map: String,
        key: Option<String>,
        after: u64,
        base: u64,
    },
    Counter {
        name: String,
    },
    /// Returns the number of jobs that nobody has taken.
    Length {
        queue: String,
    },
    /// Returns `[token, member or null]` or `null`.
    Owner {
        lock: String,
    },
    /// Waits until the claim with this ticket has another token. Returns its `ClaimState`, or `null`
    /// if it has ended.
    Claim {
        id: ClaimId,
        ticket: u64,
        token: Option<u64>,
    },
    /// Waits until the request times out. It is the timer of a client, which has no async runtime.
    Pause,
}

impl Query {
    pub fn encode(&self) -> Value {
        match self {
            Query::Get { map, key } => wrap("get", json!([map, key])),
            Query::Changes { map, key, after, base } => {
                wrap("changes", json!([map, key, after, base]))
            }
            Query::Counter { name } => wrap("counter", json!([name])),
            Query::Length { queue } => wrap("length", json!([queue])),
            Query::Owner { lock } => wrap("owner", json!([lock])),
            Query::Claim { id, ticket, token } => wrap("claim", json!([id, ticket, token])),
            Query::Pause => wrap("pause", json!([])),
        }
    }

    pub fn decode(query: &Value) -> Result<Query, BoxError> {
        let (kind, arguments) = unwrap(query.clone())?;
        Ok(match &*kind {
            "get" => from_value(arguments).map(|(map, key)| Query::Get { map, key })?,
            "changes" => {
                let (map, key, after, base) = from_value(arguments)?;
                Query::Changes { map, key, after, base }
            }
            "counter" => from_value(arguments).map(|(name,)| Query::Counter { name })?,
            "length" => from_value(arguments).map(|(queue,)| Query::Length { queue })?,
            "owner" => from_value(arguments).map(|(lock,)| Query::Owner { lock })?,
            "claim" => from_value(arguments).map(|(id, ticket, token)| Query::Claim {
                id,
                ticket,
                token,
            })?,
            "pause" => Query::Pause,
            _ => return Err(format!("{NAME} has no query {kind:?}").into()),
        })
    }
}

fn wrap(kind: &str, arguments: Value) -> Value {
    let content = Value::Array(vec![VERSION.into(), kind.into(), arguments]);
    Value::Object([(NAME.to_string(), content)].into_iter().collect())
}

fn unwrap(mut message: Value) -> Result<(String, Value), BoxError> {
    let content = message.get_mut(NAME).map(Value::take);
    let content = content.ok_or_else(|| format!("expected an object with the key {NAME:?}"))?;
    check_version(content[0].as_u64().unwrap_or_default())?;
    let (_, kind, arguments): (u64, _, _) = from_value(content)?;
    Ok((kind, arguments))
}

pub(super) fn check_version(version: u64) -> Result<(), String> {
    match version {
        VERSION => Ok(()),
        _ => Err(format!("this build reads version {VERSION} of {NAME}, not version {version}")),
    }
}

/// Returns why an action exceeds a limit, whatever the state is.
pub(super) fn check_lengths(action: &Action) -> Result<(), String> {
    let (name, key, value) = match action {
        Action::Write { map, key, value, .. } => (map, Some(key), value.as_ref()),
        Action::Push { queue, job } => (queue, None, Some(job)),
        Action::Add { counter: name, .. }
        | Action::Join { member: name }
        | Action::Claim { target: Target { name, .. }, .. } => (name, None, None),
        Action::Renew { .. } | Action::Release { .. } => return Ok(()),
    };
    let check = |what: &str, text: Option<&String>, limit: usize| match text.map_or(0, String::len)
    {
        bytes if bytes > limit => {
            Err(format!("the {what} has {bytes} bytes, and the limit is {limit}"))
        }
        _ => Ok(()),
    };
    check("name", Some(name), MAX_NAME_BYTES)?;
    check("key", key, MAX_NAME_BYTES)?;
    check("value", value, MAX_VALUE_BYTES)
}
