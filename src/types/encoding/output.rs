//! The result of a command or a query, on its way from the state machine to the client.
//!
//! Every node stores the result of each command as text, but only one client reads it. A `Value`
//! needs an allocation for each string, array and object. Typed replies and stored results
//! therefore stay JSON text until they reach the thread of the client.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use smallvec::SmallVec;

use crate::types::limit::Limit;

use super::json;
use super::shape::inspect;

/// Freeing a buffer of at least this length usually needs a system call.
pub(crate) const LARGE_BUFFER_BYTES: usize = 1 << 20;
/// Maximum length of a result for a remote client, and of the answer to a default query, in bytes.
pub(crate) const MAX_OUTPUT_BYTES: usize = 16 << 20;
/// Minimum length of an answer that watches share, in bytes.
const MIN_SHARED_BYTES: Limit<usize> = Limit::new(4 << 10, 1..=8);

/// The result of a command or a query.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// The result of an untyped state machine.
    Json(Value),
    /// JSON that the client has not decoded yet.
    Text(JsonText),
    /// A result with its own encoding.
    Bytes(Bytes),
    /// The reason why a typed state machine has no reply. Untyped clients receive it as the JSON
    /// object `{"error": reason}`, which could also be a reply.
    Error(String),
}

/// JSON text that a `Value` can represent.
#[derive(Clone, Debug)]
pub enum JsonText {
    /// Short texts need no allocation.
    Owned(SmallVec<[u8; 16]>),
    /// Clones need no copy.
    Shared(Bytes),
}

impl PartialEq for JsonText {
    fn eq(&self, other: &JsonText) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl JsonText {
    #[inline]
    pub(crate) fn as_bytes(&self) -> &[u8] {
        match self {
            JsonText::Owned(text) => text,
            JsonText::Shared(text) => text,
        }
    }

    /// Fails only if an incorrect `Serialize` has written invalid JSON.
    fn to_value(&self) -> serde_json::Result<Value> {
        serde_json::from_slice(self.as_bytes())
    }
}

impl Output {
    /// Encodes a typed reply as JSON. Returns `Bytes` if a `Value` cannot represent it, for example
    /// because of an integer of more than 64 bits. Fails if the client would read `None` instead of
    /// a part of it.
    #[inline]
    pub(crate) fn from_reply<T: Serialize + DeserializeOwned>(
        reply: &T,
    ) -> serde_json::Result<Output> {
        let (output, may_have_null) = Output::encode(reply)?;
        if may_have_null {
            json::check_nulls(reply, || output.parse())?;
        }
        Ok(output)
    }

    /// Also returns whether the JSON may contain `null`.
    #[inline]
    fn encode<T: Serialize>(reply: &T) -> serde_json::Result<(Output, bool)> {
        let text = |json: &[u8], has_null| {
            (Output::Text(JsonText::Owned(SmallVec::from_slice(json))), has_null)
        };
        if let Ok(encoded) = json::encode_like_value(reply, text) {
            return Ok(encoded);
        }
        // Unlike a command, a reply may contain reserved strings, and be nested up to the limit of
        // `inspect`.
        inspect(reply)?;
        match serde_json::to_value(reply) {
            Ok(value) => Ok((Output::Json(value), true)),
            Err(_) => Ok((Output::Bytes(serde_json::to_vec(reply)?.into()), true)),
        }
    }

    /// Converts stored JSON. Returns `None` if it cannot be decoded.
    pub(crate) fn from_stored(text: &[u8]) -> Option<Output> {
        match json::check_json(text) {
            Ok(()) => Some(Output::Text(JsonText::Owned(SmallVec::from_slice(text)))),
            // The check also refuses reserved strings, which are allowed in results.
            Err(_) => serde_json::from_slice(text).ok().map(Output::Json),
        }
    }

    /// Replaces a `Value` with text that its clones share, unless a client could not decode this text.
    pub(crate) fn into_shared(self) -> Output {
        let Output::Json(value) = &self else { return self };
        let Ok(text) = json::to_vec(value) else { return self };
        Output::Text(JsonText::Shared(text.into_boxed_slice().into()))
    }

    /// Returns the buffer that the clones of this result share, if it is long.
    pub(crate) fn long_buffer(&mut self) -> Option<&mut Bytes> {
        let (Output::Bytes(buffer) | Output::Text(JsonText::Shared(buffer))) = self else {
            return None;
        };
        (buffer.len() >= MIN_SHARED_BYTES.get()).then_some(buffer)
    }

    /// Decodes the reply that `from_reply` has encoded.
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        match self {
            Output::Json(value) => json::parse_value(value),
            // Some types can only be parsed from a `Value`, for example if they borrow a string
            // with escapes.
            Output::Text(text) => serde_json::from_slice(text.as_bytes())
                .or_else(|_| T::deserialize(&text.to_value()?)),
            Output::Bytes(text) => serde_json::from_slice(text),
            Output::Error(reason) => Err(serde::de::Error::custom(reason)),
        }
    }

    /// Returns the result as untyped clients see it, with bytes as an array of numbers.
    pub(crate) fn into_value(self) -> Value {
        match self {
            Output::Json(value) => value,
            Output::Text(text) => {
                text.to_value().unwrap_or_else(|error| json!({ "error": error.to_string() }))
            }
            Output::Bytes(bytes) => json!(bytes[..]),
            Output::Error(reason) => json!({ "error": reason }),
        }
    }

    /// Returns whether the result is the JSON value `null`.
    #[inline]
    pub(crate) fn is_null(&self) -> bool {
        match self {
            Output::Json(value) => value.is_null(),
            Output::Text(text) => text.as_bytes() == b"null",
            Output::Bytes(_) | Output::Error(_) => false,
        }
    }

    /// Returns whether the result may contain many allocations, or contains a large one.
    pub(crate) fn is_slow_to_free(&self) -> bool {
        let buffer_bytes = match self {
            Output::Json(Value::String(text)) | Output::Error(text) => text.len(),
            Output::Json(value) => return value.is_array() || value.is_object(),
            Output::Text(text) => text.as_bytes().len(),
            Output::Bytes(bytes) => bytes.len(),
        };
        buffer_bytes >= LARGE_BUFFER_BYTES
    }
}

#[cfg(test)]
mod tests {
    use serde::ser::SerializeSeq;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::*;

    fn output(reply: impl Serialize) -> Output {
        Output::encode(&reply).unwrap().0
    }

    #[test]
    fn only_integers_of_more_than_64_bits_become_bytes() {
        let (min, max) = (i128::from(i64::MIN), i128::from(u64::MAX));
        for number in [min - 1, min, max, max + 1] {
            let unsigned = u128::try_from(number).map(|number| output([number, 0]));
            for output in [output([number, 0])].into_iter().chain(unsigned) {
                assert_eq!(matches!(output, Output::Text(_)), (min..=max).contains(&number));
                assert_eq!(output.parse::<[i128; 2]>().unwrap(), [number, 0]);
            }
        }
    }

    #[test]
    fn a_reply_may_contain_values_that_are_invalid_in_a_command() {
        let deep = (0..=json::MAX_DEPTH).fold(Value::Null, |inner, _| json!([inner]));
        let reserved = json!("$serde_json::private::RawValue");
        for value in [&deep, &reserved] {
            assert_eq!(output(value).parse::<Value>().unwrap(), *value);
        }
        let stored = Output::from_stored(reserved.to_string().as_bytes());
        assert_eq!(stored.map(Output::into_value), Some(reserved));
    }

    #[test]
    fn a_reply_may_announce_a_wrong_length() {
        struct NotEmpty;
        impl Serialize for NotEmpty {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut elements = serializer.serialize_seq(Some(0))?;
                elements.serialize_element(&1)?;
                elements.end()
            }
        }
        assert_eq!(output([NotEmpty]).into_value(), json!([[1]]));
        assert!(json::encode(&NotEmpty, |_| ()).is_err(), "such a command is invalid");
    }

    #[test]
    fn invalid_text_is_an_error_even_if_the_reply_is_optional() {
        let invalid = Output::Text(JsonText::Owned(SmallVec::from_slice(br#"{"key"}"#)));
        assert!(invalid.parse::<Option<Value>>().is_err());
        assert!(invalid.into_value()["error"].is_string());
    }

    #[test]
    fn commands_keep_numbers_that_a_value_would_change() {
        let text = json::encode(&(0.1f32, 1u128 << 64), <[u8]>::to_vec).unwrap();
        assert_eq!(text, b"[0.1,18446744073709551616]");
    }

    #[test]
    fn a_decoder_can_borrow_a_string_with_escapes() {
        struct Lines(usize);
        impl<'de> Deserialize<'de> for Lines {
            fn deserialize<D: Deserializer<'de>>(text: D) -> Result<Lines, D::Error> {
                Ok(Lines(<&str>::deserialize(text)?.lines().count()))
            }
        }
        assert_eq!(output("a\nb").parse::<Lines>().unwrap().0, 2);
    }

    /// The shortest text of the second number would be rounded to another `f32`.
    #[test]
    fn untyped_clients_receive_an_f32_unchanged() {
        let numbers = [0.1f32, 7.038531e-26];
        let value = output(numbers).into_value();
        assert_eq!(json::parse_value::<[f32; 2]>(&value).unwrap(), numbers);
        assert_eq!(output(numbers).parse::<[f32; 2]>().unwrap(), numbers);
    }

    #[test]
    fn an_empty_reply_is_null() {
        let outputs = [output(()), output("null"), Output::Bytes("null".into())];
        assert_eq!(outputs.map(|output| output.is_null()), [true, false, false]);
        assert!(Output::Json(Value::Null).is_null());
    }

    #[test]
    fn arrays_objects_and_large_buffers_are_slow_to_free() {
        let long = "x".repeat(LARGE_BUFFER_BYTES);
        let values = [json!([1]), json!({"a": 1}), json!(long), json!("a"), json!(1)];
        let is_slow = values.map(|value| Output::Json(value).is_slow_to_free());
        assert_eq!(is_slow, [true, true, true, false, false]);
        assert!(output(long).is_slow_to_free() && !output([1]).is_slow_to_free());
    }
}
