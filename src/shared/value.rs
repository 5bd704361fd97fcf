//! Converts the values of the program to JSON and back.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Codec;

use super::error::Error;
use super::format::Text;

/// Returns the JSON of a value. Fails unless `decode_value` would return the same value.
pub(super) fn encode_value<V: Serialize + DeserializeOwned>(value: &V) -> Result<Text, Error> {
    // A snapshot is compared with its copy. It is text only if JSON keeps the value.
    if let Ok(Ok(json)) = crate::Restorable::save_snapshot(value).map(String::from_utf8) {
        return Ok(json.into());
    }
    let json = value.encode().map_err(|error| Error::Value(error.to_string()))?;
    Err(Error::Value(match V::decode(&json) {
        Err(error) => format!(
            "the value cannot be read back from its JSON: {error}; check `skip_serializing_if`, \
             and use texts as the keys of maps inside `#[serde(tag)]`, `untagged` and `flatten`"
        ),
        Ok(_) => "the value would be read back as another value; check untagged enums, and \
                  replace `skip_deserializing` by `skip`"
            .to_string(),
    }))
}

/// `what` names the value in an error.
pub(super) fn decode_value<V: DeserializeOwned>(
    json: &str,
    what: impl FnOnce() -> String,
) -> Result<V, Error> {
    serde_json::from_str(json)
        .map_err(|error| Error::Value(format!("{} has another type: {error}", what())))
}
