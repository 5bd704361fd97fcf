//! Converts the values of the program to JSON and back.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::extension::{encode_checked, without_values};

use super::error::Error;
use super::format::Text;

/// Returns the JSON of a value. With `is_checked`, fails unless `decode_value` would return the same
/// value.
pub(super) fn encode_value<V>(value: &V, is_checked: bool) -> Result<Text, Error>
where
    V: Serialize + DeserializeOwned,
{
    if !is_checked {
        return serde_json::to_string(value)
            .map(Text::from)
            .map_err(|it| Error::Value(it.to_string()));
    }
    encode_checked(value).map_err(Error::Value)
}

/// `what` names the value in an error.
pub(super) fn decode_value<V: DeserializeOwned>(
    json: &str,
    what: impl FnOnce() -> String,
) -> Result<V, Error> {
    serde_json::from_str(json).map_err(|error| {
        Error::Value(format!("{} has another type: {}", what(), without_values(&error)))
    })
}
