//! The parts of the core that an `Extension` needs besides a `Handle`: the encoding of values and replies,
//! and the log of the program.

use std::ops::Deref;
use std::{fmt, thread};

use log::Level;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::threads::program_log::{self, Fields};
use crate::types::encoding::json;
use crate::types::encoding::shape::inspect;

pub(crate) use crate::api::state_machine::ReadResult;
pub(crate) use crate::api::state_machine::sealed::Internal;
pub(crate) use crate::api::view_hash::hash_view;
pub(crate) use crate::threads::callback_guard::Process;
pub(crate) use crate::threads::plain_mutex::PlainMutex;
pub(crate) use crate::types::encoding::content::without_values;

/// Logs a message of a client with this name.
pub(crate) fn log(level: Level, name: &str, text: fmt::Arguments<'_>) {
    program_log::write(level, name, text, Fields::default());
}

/// Logs a message of the state machine that runs in this thread.
pub(crate) fn log_in_machine(level: Level, text: fmt::Arguments<'_>) {
    log(level, program_log::node_of(&thread::current()), text);
}

/// Returns the JSON of a value. Fails unless it is read back as the same value.
pub(crate) fn encode_checked<V, T>(value: &V) -> Result<T, String>
where
    V: Serialize + DeserializeOwned,
    T: for<'a> From<&'a str> + Deref<Target = str>,
{
    let text = json::encode_allowing_nan(value, |json| str::from_utf8(json).map(|it| T::from(it)));
    let text = text.and_then(|it| it.map_err(|it| it.to_string()))?;
    // Equal JSON would prove nothing, because an untagged enum confuses exactly such values.
    let compare = |copy: V| {
        inspect(value)?.check_copy(&copy)?;
        json::check_variants(value, || Ok(copy))
    };
    let problem = match serde_json::from_str(&text).map(compare) {
        Ok(Ok(())) => return Ok(text),
        Ok(Err(_)) => "the value would be read back as another value; check untagged enums, and \
                       replace `skip_deserializing` by `skip`"
            .to_string(),
        Err(error) => format!(
            "the value cannot be read back from its JSON: {}; check `skip_serializing_if`, \
             and use texts as the keys of maps inside `#[serde(tag)]`, `untagged` and `flatten`",
            without_values(&error)
        ),
    };
    // For NaN, `Some(None)` and untagged enums, `encode_exactly` has a more exact message.
    Err(json::encode_exactly(value, |_| ()).err().unwrap_or(problem))
}
