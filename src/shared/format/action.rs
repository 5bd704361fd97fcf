//! The changes that a command can request.

use serde::{Deserialize, Serialize};

use super::{ClaimId, MAX_LABEL_BYTES, MAX_NAME_BYTES, MAX_STEPS, MAX_VALUE_BYTES, Text};
use super::{MAX_DELAYS, MAX_ERROR_BYTES};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Sets or removes a key if it has the expected version, where 0 means that it is missing.
    /// Replies with the new version, or `None` if nothing has changed.
    Write { map: Text, key: Text, value: Option<Text>, expected: Option<u64>, ttl_ms: Option<u64> },
    /// Replies with the sum.
    Add { counter: Text, amount: i64 },
    /// Replies with the id of the job.
    Push { queue: Text, job: Text },
    /// Replies with the number of the member's session, which lasts until its next liveness change.
    /// The locks that the session owns at its end get this delay.
    Join { member: Text, delay_ms: Option<u64> },
    /// Replies with the `ClaimState`, or with `None` for a claim that may not wait.
    Claim { id: ClaimId, target: Target, holder: KeptBy, label: Option<Text> },
    /// Starts the leases again. Replies with the `Fate` of each claim.
    Renew { ids: Vec<ClaimId> },
    /// Like `Renew`. Also records that the program receives a claim that had to wait, at this Unix time.
    Start { id: ClaimId, unix_us: u64 },
    /// Ends a claim. Replies with its `Fate` before this.
    Release { id: ClaimId, end: End },
    /// Ends the claim of the owner with this token. Without `has_delay`, also ends a delay with this
    /// token. Replies whether it has ended either.
    Break { lock: Text, token: u64, has_delay: bool },
    /// Applies all effects, or none. Replies with the `Outcome`. Each pair in `empty` is a map, and a prefix
    /// that must have no keys.
    Transaction {
        claims: Vec<ClaimCondition>,
        versions: Vec<ExpectedVersion>,
        effects: Vec<Effect>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        empty: Vec<(Text, Text)>,
    },
    /// Appends a job that was set aside to its queue. Replies whether it existed.
    Retry { queue: Text, number: u64 },
    /// Removes a job that was set aside. Replies whether it existed.
    Discard { queue: Text, number: u64 },
    /// Like `Release` with `End::NotDone`, for a job that keeps this error. The delay replaces the usual one.
    Fail { id: ClaimId, error: Text, delay_ms: Option<u64> },
    /// Removes the job with this id, or all jobs. Replies with their number.
    Cancel { queue: Text, id: Option<u64> },
    /// Replies with the number of removed keys.
    RemovePrefix { map: Text, prefix: Text },
    /// Starts a new time to live, without a new version. Replies whether the key exists, and has the
    /// expected version.
    Expire {
        map: Text,
        key: Text,
        ttl_ms: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<u64>,
    },
}

/// The subject of a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The `value` is published while the claim owns the lock. After its start, only a break frees the
    /// lock before `at_least_ms`.
    Lock {
        name: Text,
        may_wait: bool,
        value: Option<Text>,
        #[serde(default)]
        at_least_ms: u64,
    },
    /// The job is set aside if it returns after this number of attempts.
    Job {
        queue: Text,
        max_attempts: Option<u32>,
        /// The delay after each attempt. The last one repeats.
        #[serde(default)]
        delays_ms: Vec<u64>,
    },
    /// Sets a key, if the mode allows it.
    Key {
        map: Text,
        key: Text,
        value: Text,
        #[serde(default)]
        mode: HoldMode,
    },
}

/// The keys that a claim can take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HoldMode {
    #[default]
    Replace,
    /// Any key that no other client holds.
    Resume,
    IfAbsent,
}

/// The member or the lease that keeps a claim alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeptBy {
    /// The claim ends when this member is marked down or up.
    Member { name: Text, session: u64 },
    /// The claim ends if it is not renewed for this time.
    Lease { ttl_ms: u64 },
}

/// The effect that the end of a claim has on its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    Done,
    /// The job returns, and counts an attempt.
    NotDone,
    /// The worker ends for a reason of its own. The job returns to its place, and counts no attempt,
    /// unless this happens too often.
    Interrupted,
    /// The program has not received the job. So it returns to its place, and counts no attempt.
    Unused,
}

/// The condition that a claim is granted. With `is_done`, the transaction removes its job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimCondition {
    pub id: ClaimId,
    pub is_done: bool,
}

/// The condition that a key has a version, where 0 means that it is missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedVersion {
    pub map: Text,
    pub key: Text,
    pub version: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    Put { map: Text, key: Text, value: Text, ttl_ms: Option<u64> },
    Remove { map: Text, key: Text },
    RemovePrefix { map: Text, prefix: Text },
    Add { counter: Text, amount: i64 },
    Set { counter: Text, value: i64 },
    Push { queue: Text, job: Text, delay_ms: u64 },
}

impl Action {
    /// Returns a transaction whose only conditions are claims.
    pub fn transaction(claims: Vec<ClaimCondition>, effects: Vec<Effect>) -> Action {
        Action::Transaction { claims, versions: Vec::new(), effects, empty: Vec::new() }
    }

    /// Returns the feature level that it needs beyond that of its format.
    pub fn feature_level(&self) -> u32 {
        match self {
            Action::Expire { expected: Some(_), .. } => super::CONDITIONAL_EXPIRE_LEVEL,
            _ => 1,
        }
    }

    /// Returns why the action exceeds a limit, whatever the state is.
    pub fn check_limits(&self) -> Result<(), String> {
        match self {
            Action::Write { map, key, value, .. } => check_lengths(map, Some(key), value.as_ref()),
            Action::Push { queue, job } => check_lengths(queue, None, Some(job)),
            Action::Claim { target, label, .. } => {
                check_length("label", label.as_ref(), MAX_LABEL_BYTES)?;
                target.check_limits()
            }
            Action::Renew { .. } | Action::Start { .. } | Action::Release { .. } => Ok(()),
            Action::Fail { error, .. } => check_length("error", Some(error), MAX_ERROR_BYTES),
            Action::RemovePrefix { map, prefix: key } | Action::Expire { map, key, .. } => {
                check_lengths(map, Some(key), None)
            }
            Action::Transaction { claims, versions, effects, empty } => {
                let steps = claims.len() + versions.len() + effects.len() + empty.len();
                if steps > MAX_STEPS {
                    return Err(format!(
                        "the transaction has {steps} steps, and the limit is {MAX_STEPS}"
                    ));
                }
                versions.iter().try_for_each(|it| check_lengths(&it.map, Some(&it.key), None))?;
                empty
                    .iter()
                    .try_for_each(|(map, prefix)| check_lengths(map, Some(prefix), None))?;
                effects.iter().try_for_each(Effect::check_limits)
            }
            Action::Add { counter: name, .. }
            | Action::Join { member: name, .. }
            | Action::Break { lock: name, .. }
            | Action::Retry { queue: name, .. }
            | Action::Cancel { queue: name, .. }
            | Action::Discard { queue: name, .. } => check_lengths(name, None, None),
        }
    }
}

impl Target {
    fn check_limits(&self) -> Result<(), String> {
        match self {
            Target::Lock { name, value, .. } => check_lengths(name, None, value.as_ref()),
            Target::Job { max_attempts: Some(0), .. } => {
                Err("the number of attempts must be at least 1".into())
            }
            Target::Job { delays_ms, .. } if delays_ms.len() > MAX_DELAYS => {
                Err(format!("there are {} delays, and the limit is {MAX_DELAYS}", delays_ms.len()))
            }
            Target::Job { queue, .. } => check_lengths(queue, None, None),
            Target::Key { map, key, value, .. } => check_lengths(map, Some(key), Some(value)),
        }
    }
}

impl Effect {
    fn check_limits(&self) -> Result<(), String> {
        match self {
            Effect::Put { map, key, value, .. } => check_lengths(map, Some(key), Some(value)),
            Effect::Remove { map, key } | Effect::RemovePrefix { map, prefix: key } => {
                check_lengths(map, Some(key), None)
            }
            Effect::Add { counter, .. } | Effect::Set { counter, .. } => {
                check_lengths(counter, None, None)
            }
            Effect::Push { queue, job, .. } => check_lengths(queue, None, Some(job)),
        }
    }
}

fn check_length(what: &str, text: Option<&Text>, limit: usize) -> Result<(), String> {
    match text.map_or(0, |text| text.len()) {
        bytes if bytes > limit => {
            Err(format!("the {what} has {bytes} bytes, and the limit is {limit}"))
        }
        _ => Ok(()),
    }
}

fn check_lengths(name: &Text, key: Option<&Text>, value: Option<&Text>) -> Result<(), String> {
    check_length("name", Some(name), MAX_NAME_BYTES)?;
    check_length("key", key, MAX_NAME_BYTES)?;
    check_length("value", value, MAX_VALUE_BYTES)
}
