//! Converts the values of the program to JSON and back.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::types::encoding::content::without_values;
use crate::types::encoding::json;
use crate::types::encoding::shape::{Ordered, inspect};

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
    let text = json::encode_allowing_nan(value, |json| str::from_utf8(json).map(Text::from));
    let text = text.and_then(|it| it.map_err(|it| it.to_string())).map_err(Error::Value)?;
    // Equal JSON would prove nothing, because an untagged enum confuses exactly such values.
    let compare = |copy: V| {
        inspect(value, Ordered::Tuples)?.check_copy(&copy)?;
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
    Err(Error::Value(json::encode_exactly(value, |_| ()).err().unwrap_or(problem)))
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
