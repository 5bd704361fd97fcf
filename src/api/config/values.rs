//! Reads single keys of a config, and describes invalid ones for error messages.

use std::ops::RangeInclusive;

use serde_json::{Map, Value};

use crate::api::error::Error;
use crate::types::encoding::entry::MAX_NAME_BYTES;
use crate::types::keyring;

use super::numbers;

/// The keys of a config and their values.
pub(super) type RawConfig = Map<String, Value>;

/// Maximum number of names in a message.
const MAX_NAMES_SHOWN: usize = 20;
/// Maximum number of characters of a value in a message.
const MAX_VALUE_CHARS: usize = 60;

/// Returns whether the key is a comment or a note for an editor, such as `_comment` or `$schema`.
pub(super) fn is_comment_key(key: &str) -> bool {
    key.starts_with(['_', '#'])
        || key.starts_with("//")
        || ["comment", "$comment", "$schema"].contains(&key)
}

/// Creates the error for a key that a map contains twice.
pub(super) fn duplicate_error(key_path: &str) -> Error {
    Error::config(key_path, "is listed twice", "use each key and each name only once")
}

/// Returns an error with the known keys if this is neither one of them nor a comment. `prefix` is
/// the part of the path in front of the key.
pub(super) fn check_key(key: &str, prefix: &str, known_keys: &[&str]) -> Result<(), Error> {
    if known_keys.contains(&key) || is_comment_key(key) {
        return Ok(());
    }
    let key_path = format!("{prefix}{}", quoted(key));
    Err(Error::config(
        key_path,
        "unknown key",
        format!("{}the keys are {}", did_you_mean(key, known_keys), known_keys.join(", ")),
    ))
}

/// Returns a boolean, which may be a text, as templates and variables produce it.
pub(super) fn as_flag(value: &Value) -> Option<bool> {
    value.as_bool().or_else(|| value.as_str()?.parse().ok())
}

/// Returns the integer with this key, or `default` if the key is missing. An integer outside of
/// `range` is an error.
pub(super) fn integer(
    keys: &RawConfig,
    key: &str,
    default: u64,
    range: RangeInclusive<u64>,
) -> Result<u64, Error> {
    let Some(value) = keys.get(key) else {
        return Ok(default);
    };
    let mut remedy = format!("write a whole number from {} to {}", range.start(), range.end());
    if let Some((unit, _)) = numbers::time_unit(key) {
        remedy +=
            &format!(" ({unit}), or such a duration with one of the units us, ms, s, m, h, d");
    }
    match numbers::in_unit_of(key, value) {
        Some(number) if range.contains(&number) => Ok(number),
        Some(_) => Err(Error::config(key, format!("{} is out of range", show(value)), remedy)),
        None => Err(type_error(key, value, &remedy)),
    }
}

/// Returns the value, which must be one of these words. The first one is the default.
pub(super) fn one_of<const N: usize>(
    value: Option<&Value>,
    key_path: &str,
    words: [&'static str; N],
) -> Result<&'static str, Error> {
    let Some(value) = value else {
        return Ok(words[0]);
    };
    let word = words.into_iter().find(|word| value.as_str() == Some(word));
    word.ok_or_else(|| {
        let words = words.map(|word| format!("{word:?}"));
        let remedy = format!("write {} or {}", words[..N - 1].join(", "), words[N - 1]);
        type_error(key_path, value, &remedy)
    })
}

/// Creates the error for a value that has the wrong type or is not one of the valid words.
pub(super) fn type_error(key_path: &str, value: &Value, remedy: &str) -> Error {
    let kind = match value {
        Value::Null => "",
        Value::Bool(_) => " (true or false)",
        Value::Number(_) => " (a number)",
        Value::String(_) => " (a string)",
        Value::Array(_) => " (an array)",
        Value::Object(_) => " (an object)",
    };
    Error::config(key_path, format!("{}{kind} is not valid here", show(value)), remedy)
}

/// Returns the value as JSON. Possible secrets are replaced, and long values are truncated.
pub(super) fn show(value: &Value) -> String {
    truncate(keyring::redact(&value.to_string()))
}

fn truncate(text: String) -> String {
    match text.char_indices().nth(MAX_VALUE_CHARS) {
        Some((end, _)) => format!("{}..", &text[..end]),
        None => text,
    }
}

/// Lists names for a message.
pub(super) fn join_names(names: &[&str]) -> String {
    let names_shown: Vec<String> =
        names.iter().take(MAX_NAMES_SHOWN).map(|name| quoted(name)).collect();
    match names.len().saturating_sub(MAX_NAMES_SHOWN) {
        0 => names_shown.join(", "),
        more => format!("{} and {more} more", names_shown.join(", ")),
    }
}

/// Returns a question with the most similar name, or an empty text if no name is similar.
pub(super) fn did_you_mean(input: &str, names: &[&str]) -> String {
    // The time of a comparison grows with the length of the input.
    if input.len() > 2 * MAX_NAME_BYTES {
        return String::new();
    }
    let distance = |name: &&&str| strsim::levenshtein(&input.to_lowercase(), &name.to_lowercase());
    match names.iter().min_by_key(distance).filter(|name| distance(name) <= 1 + input.len() / 6) {
        Some(name) => format!("did you mean {}? ", quoted(name)),
        None => String::new(),
    }
}

/// Returns the path of a node's key or, if `key` is empty, of the node itself.
pub(super) fn path(prefix: &str, name: &str, key: &str) -> String {
    match key {
        "" => format!("{prefix}{}", quoted(name)),
        key => format!("{prefix}{}.{key}", quoted(name)),
    }
}

/// Returns a part of a path. Adds quotes if it contains special characters.
pub(super) fn quoted(key: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || c == '_' || c == '-';
    match !key.is_empty() && key.chars().all(plain) {
        true => truncate(key.to_string()),
        false => show(&key.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_are_truncated_between_characters() {
        assert_eq!(truncate("ä".repeat(61)), format!("{}..", "ä".repeat(60)));
        assert_eq!(truncate("ä".repeat(60)), "ä".repeat(60));
    }
}
