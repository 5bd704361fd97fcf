//! The commands and queries of `Shared`, their replies and their limits. Commands and replies are
//! stored in logs and snapshots, so a released version never changes.
//!
//! ```text
//!   format 1   {"kontiki.shared":[1, KIND, [ARGUMENTS]]}
//!   format 2   {"kontiki.shared":[2, KIND, {NAME: ARGUMENT, ...}]}
//! ```
//!
//! Clients send commands of format 2 only from feature level 3 on, because older nodes would stop.
//! The variants of format 1 list their arguments in order. A value is a string that contains its
//! JSON, so that neither its depth nor its numbers affect the state machine. Durations are in
//! milliseconds.

use serde_core::de::DeserializeOwned;
use serde_json::{Value, from_value, json};

use crate::{BoxError, Codec};

pub(super) const NAME: &str = "kontiki.shared";
/// The newest format of commands, queries and snapshots.
pub(super) const VERSION: u64 = 2;
/// The feature level at which all members read format 2.
pub(super) const FORMAT_2_LEVEL: u32 = 3;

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

/// Two random numbers.
pub(super) type ClaimId = (u64, u64);

/// A claim that exists: its ticket, its token if it is granted, and then its job if it has one.
pub(super) type ClaimState = (u64, Option<u64>, Option<String>);

/// The reply to `Action::Lock` for a claim that exists.
pub(super) struct LockState {
    pub ticket: u64,
    /// `None` while it waits.
    pub token: Option<u64>,
    /// The time that an owner must wait for the former one.
    pub delay_ms: u64,
}

impl LockState {
    pub fn encode(&self) -> Value {
        json!({ "ticket": self.ticket, "token": self.token, "delay_ms": self.delay_ms })
    }

    pub fn decode(mut reply: Value) -> Result<LockState, BoxError> {
        Ok(LockState {
            ticket: field(&mut reply, "ticket")?,
            token: field(&mut reply, "token")?,
            delay_ms: field(&mut reply, "delay_ms")?,
        })
    }
}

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

impl Holder {
    fn encode(&self) -> Value {
        match self {
            Holder::Member(name, session) => json!([name, session]),
            Holder::Lease(ttl_ms) => json!(ttl_ms),
        }
    }

    fn decode(holder: Value) -> serde_json::Result<Holder> {
        match holder.as_u64() {
            Some(ttl_ms) => Ok(Holder::Lease(ttl_ms)),
            None => from_value(holder).map(|(name, session)| Holder::Member(name, session)),
        }
    }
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
    /// Format 2 states the delay of the locks that the session owns then.
    Join { member: String, delay_ms: Option<u64> },
    /// Waits for a lock or a job. Replies with the `ClaimState`.
    Claim { id: ClaimId, target: Target, holder: Holder },
    /// Starts the lease again. Replies whether the claim exists.
    Renew { id: ClaimId },
    /// Ends a claim. Its job returns to the queue unless it is done. Replies whether it existed.
    Release { id: ClaimId, is_done: bool },
    /// Format 2. Claims a lock, and replies with the `LockState`. Without `may_wait`, a lock that has
    /// an owner stays unchanged, and the reply is `null`.
    Lock { id: ClaimId, name: String, holder: Holder, may_wait: bool },
    /// Format 2. Reports that the delay has passed since the grant of this token. Replies with `null`.
    EndDelay { lock: String, token: u64 },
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
            Action::Join { member, delay_ms: None } => ("join", json!([member])),
            Action::Join { member, delay_ms } => {
                ("join", json!({ "member": member, "delay_ms": delay_ms }))
            }
            Action::Claim { id, target, holder } => {
                let kind = if target.is_lock { "lock" } else { "take" };
                (kind, json!([id, target.name, holder.encode()]))
            }
            Action::Renew { id } => ("renew", json!([id])),
            Action::Release { id, is_done } => ("release", json!([id, is_done])),
            Action::Lock { id, name, holder, may_wait } => {
                let holder = holder.encode();
                ("lock", json!({ "id": id, "name": name, "holder": holder, "may_wait": may_wait }))
            }
            Action::EndDelay { lock, token } => {
                ("end_delay", json!({ "lock": lock, "token": token }))
            }
        };
        Ok(serde_json::to_vec(&wrap(kind, arguments))?)
    }

    fn decode(bytes: &[u8]) -> Result<Command, BoxError> {
        let (version, kind, mut arguments) = unwrap(serde_json::from_slice(bytes)?)?;
        Ok(Command(match (version, &*kind) {
            (1, "write") => {
                let (map, key, value, expected, ttl_ms) = from_value(arguments)?;
                Action::Write { map, key, value, expected, ttl_ms }
            }
            (1, "add") => {
                from_value(arguments).map(|(counter, amount)| Action::Add { counter, amount })?
            }
            (1, "push") => from_value(arguments).map(|(queue, job)| Action::Push { queue, job })?,
            (1, "join") => {
                from_value(arguments).map(|(member,)| Action::Join { member, delay_ms: None })?
            }
            (1, "lock" | "take") => {
                let (id, name, holder) = from_value(arguments)?;
                let target = Target { is_lock: kind == "lock", name };
                Action::Claim { id, target, holder: Holder::decode(holder)? }
            }
            (1, "renew") => from_value(arguments).map(|(id,)| Action::Renew { id })?,
            (1, "release") => {
                from_value(arguments).map(|(id, is_done)| Action::Release { id, is_done })?
            }
            (2, "join") => Action::Join {
                member: field(&mut arguments, "member")?,
                delay_ms: Some(field(&mut arguments, "delay_ms")?),
            },
            (2, "lock") => Action::Lock {
                id: field(&mut arguments, "id")?,
                name: field(&mut arguments, "name")?,
                holder: Holder::decode(field(&mut arguments, "holder")?)?,
                may_wait: field(&mut arguments, "may_wait")?,
            },
            (2, "end_delay") => Action::EndDelay {
                lock: field(&mut arguments, "lock")?,
                token: field(&mut arguments, "token")?,
            },
            _ => return Err(format!("format {version} of {NAME} has no command {kind:?}").into()),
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
    /// Format 2. Waits until the delay of a lock is not `known_ms`, and returns it. The state must
    /// contain the grant of this token.
    Delay {
        lock: String,
        token: u64,
        known_ms: Option<u64>,
    },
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
            Query::Delay { lock, token, known_ms } => {
                wrap("delay", json!({ "lock": lock, "token": token, "known_ms": known_ms }))
            }
        }
    }

    pub fn decode(query: &Value) -> Result<Query, BoxError> {
        let (version, kind, mut arguments) = unwrap(query.clone())?;
        Ok(match (version, &*kind) {
            (1, "get") => from_value(arguments).map(|(map, key)| Query::Get { map, key })?,
            (1, "changes") => {
                let (map, key, after, base) = from_value(arguments)?;
                Query::Changes { map, key, after, base }
            }
            (1, "counter") => from_value(arguments).map(|(name,)| Query::Counter { name })?,
            (1, "length") => from_value(arguments).map(|(queue,)| Query::Length { queue })?,
            (1, "owner") => from_value(arguments).map(|(lock,)| Query::Owner { lock })?,
            (1, "claim") => {
                let (id, ticket, token) = from_value(arguments)?;
                Query::Claim { id, ticket, token }
            }
            (1, "pause") => Query::Pause,
            (2, "delay") => Query::Delay {
                lock: field(&mut arguments, "lock")?,
                token: field(&mut arguments, "token")?,
                known_ms: field(&mut arguments, "known_ms")?,
            },
            _ => return Err(format!("format {version} of {NAME} has no query {kind:?}").into()),
        })
    }
}

/// Arguments with names belong to format 2.
fn wrap(kind: &str, arguments: Value) -> Value {
    let version = if arguments.is_object() { 2 } else { 1 };
    let content = Value::Array(vec![version.into(), kind.into(), arguments]);
    Value::Object([(NAME.to_string(), content)].into_iter().collect())
}

/// Returns the format, the kind and the arguments.
fn unwrap(mut message: Value) -> Result<(u64, String, Value), BoxError> {
    let content = message.get_mut(NAME).map(Value::take);
    let content = content.ok_or_else(|| format!("expected an object with the key {NAME:?}"))?;
    check_version(content[0].as_u64().unwrap_or_default())?;
    Ok(from_value(content)?)
}

/// Takes a field out of an object of format 2.
pub(super) fn field<T: DeserializeOwned>(object: &mut Value, name: &str) -> Result<T, BoxError> {
    let value = object.get_mut(name).ok_or_else(|| format!("the field {name:?} is missing"))?;
    Ok(from_value(value.take())?)
}

pub(super) fn check_version(version: u64) -> Result<(), String> {
    match version {
        1..=VERSION => Ok(()),
        _ => Err(format!("this build reads {NAME} up to version {VERSION}, not version {version}")),
    }
}

/// Returns why an action exceeds a limit, whatever the state is.
pub(super) fn check_lengths(action: &Action) -> Result<(), String> {
    let (name, key, value) = match action {
        Action::Write { map, key, value, .. } => (map, Some(key), value.as_ref()),
        Action::Push { queue, job } => (queue, None, Some(job)),
        Action::Add { counter: name, .. }
        | Action::Join { member: name, .. }
        | Action::Lock { name, .. }
        | Action::EndDelay { lock: name, .. }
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
