//! Reads commands of the old formats, and writes their replies. A replay must return the same replies,
//! because snapshots store them, and a state machine that wraps `Shared` can depend on them.

use serde_json::{Map, Value, from_value, json};

use crate::BoxError;
use crate::client::Output;
use crate::shared::format::{Action, Answer, ClaimState, End, Fate, KeptBy, Refusal, Target};
use crate::shared::format::{NAME, check_version};

use super::OldFormat::{self, One, Two};

pub fn read_command(bytes: &[u8]) -> Result<(Action, OldFormat), BoxError> {
    // In a newer format, other bytes follow the JSON.
    let mut values = serde_json::Deserializer::from_slice(bytes).into_iter();
    let (format, kind, arguments) = parts_of(values.next().ok_or("the command is empty")??)?;
    values.next().map_or(Ok(()), |_| Err("further bytes follow the command"))?;
    let action = match (format, &*kind) {
        (One, "write") => {
            let (map, key, value, expected, ttl_ms) = from_value(arguments)?;
            Action::Write { map, key, value, expected, ttl_ms }
        }
        (One, "add") => {
            from_value(arguments).map(|(counter, amount)| Action::Add { counter, amount })?
        }
        (One, "push") => from_value(arguments).map(|(queue, job)| Action::Push { queue, job })?,
        (One, "join") => {
            from_value(arguments).map(|(member,)| Action::Join { member, delay_ms: None })?
        }
        (One, "lock" | "take") => {
            let (id, name, holder): (_, _, Value) = from_value(arguments)?;
            let target = match &*kind {
                "lock" => Target::Lock { name, may_wait: true, value: None, at_least_ms: 0 },
                _ => Target::Job { queue: name, max_attempts: None, delays_ms: Vec::new() },
            };
            let holder = match holder.as_u64() {
                Some(ttl_ms) => KeptBy::Lease { ttl_ms },
                None => {
                    from_value(holder).map(|(name, session)| KeptBy::Member { name, session })?
                }
            };
            Action::Claim { id, target, holder, label: None }
        }
        (One, "renew") => from_value(arguments).map(|(id,)| Action::Renew { ids: vec![id] })?,
        (One, "release") => {
            let (id, is_done) = from_value(arguments)?;
            Action::Release { id, end: if is_done { End::Done } else { End::NotDone } }
        }
        (Two, "withdraw") => {
            let id = read_variant(json!([kind, arguments]))?["withdraw"]["id"].take();
            Action::Release { id: from_value(id)?, end: End::Unused }
        }
        (Two, "join" | "claim" | "renew" | "break" | "transaction" | "retry" | "discard") => {
            match from_value(read_variant(json!([kind, arguments]))?)? {
                Action::Join { delay_ms: None, .. } | Action::Claim { label: None, .. } => {
                    return Err("the delay or the label is null".into());
                }
                action => action,
            }
        }
        _ => return Err(format!("{NAME} has no command {kind:?} in this version").into()),
    };
    Ok((action, format))
}

fn write_answer(answer: Answer, format: OldFormat) -> Value {
    let exists = |fate: &Fate| *fate == Fate::Exists(true);
    match (format, answer) {
        (_, Answer::Fate(fate)) => json!(exists(&fate)),
        (One, Answer::Fates(fates)) => json!(fates.first().map(exists)),
        (Two, Answer::Fates(fates)) => fates.iter().map(exists).collect(),
        (One, Answer::Claim(state)) => json!(state.map(|it| (it.ticket, it.token, it.job))),
        (Two, Answer::Claim(state)) => json!(state.map(|it| ClaimState { job_id: None, ..it })),
        (_, Answer::Outcome(outcome)) => to_pair(json!(outcome)),
        (_, answer) => json!(answer),
    }
}

pub fn write_reply(result: Result<Answer, Refusal>, format: OldFormat) -> Output {
    let result = result.map(|answer| write_answer(answer, format));
    Output::from_reply(&result).unwrap_or_else(|error| Output::Error(error.to_string()))
}

/// Returns the format, the kind and the arguments of a command.
fn parts_of(mut message: Value) -> Result<(OldFormat, String, Value), BoxError> {
    let content = message.get_mut(NAME).map(Value::take).unwrap_or_default();
    let no_list = || format!("expected an object with a list under the key {NAME:?}");
    let version = content[0].as_u64().ok_or_else(no_list)?;
    check_version(version)?;
    match from_value(content)? {
        (1, kind, arguments) => Ok((One, kind, arguments)),
        (2_u64, kind, arguments) => Ok((Two, kind, arguments)),
        _ => Err(format!("this is no command of {NAME} in version {version}").into()),
    }
}

/// Converts a variant of format 2 to `{KIND: {NAME: FIELD, ...}}`. It must accept exactly what
/// release 0.1.1 accepts, because a node stops at a committed command that it cannot decode. So
/// the fields may stand in order, and none may be missing.
fn read_variant(pair: Value) -> Result<Value, BoxError> {
    let (kind, fields): (String, Value) = from_value(pair)?;
    let names: &[&str] = match &*kind {
        "join" => &["member", "delay_ms"],
        "claim" => &["id", "target", "holder", "label"],
        "renew" => &["ids"],
        "withdraw" => &["id"],
        "break" => &["lock", "token", "has_delay"],
        "transaction" => &["claims", "versions", "effects"],
        "retry" | "discard" => &["queue", "number"],
        "lock" => &["name", "may_wait", "value"],
        "job" => &["queue", "max_attempts"],
        "key" => &["map", "key", "value"],
        "member" => &["name", "session"],
        "lease" => &["ttl_ms"],
        "put" => &["map", "key", "value", "ttl_ms"],
        "remove" => &["map", "key"],
        "add" => &["counter", "amount"],
        "set" => &["counter", "value"],
        "push" => &["queue", "job", "delay_ms"],
        _ => return Err(format!("{NAME} has no kind {kind:?} in this version").into()),
    };
    let values = match fields {
        Value::Array(values) => values,
        Value::Object(mut named) => names.iter().map_while(|name| named.remove(*name)).collect(),
        _ => Vec::new(),
    };
    if values.len() != names.len() {
        return Err(format!("{kind:?} needs the fields {names:?}").into());
    }
    let mut fields = Value::from_iter(names.iter().copied().zip(values));
    for nested in enums_in(&mut fields) {
        *nested = read_variant(nested.take())?;
    }
    Ok(Map::from_iter([(kind, fields)]).into())
}

/// Returns the enums in the arguments of an action.
fn enums_in(arguments: &mut Value) -> impl Iterator<Item = &mut Value> {
    let fields = arguments.as_object_mut().into_iter().flatten();
    fields.flat_map(|(name, value)| match (name.as_str(), value) {
        ("target" | "holder", value) => std::slice::from_mut(value),
        ("effects", Value::Array(effects)) => effects,
        _ => &mut [],
    })
}

/// Converts `{KIND: FIELDS}` to `[KIND, FIELDS]`.
fn to_pair(variant: Value) -> Value {
    let Value::Object(variant) = variant else { return variant };
    variant.into_iter().flat_map(|(kind, fields)| [kind.into(), fields]).collect()
}
