//! Encodes requests as JSON, and verifies that the result can be decoded.

use std::cell::RefCell;
use std::fmt;
use std::io::{self, Write};

use serde_core::Serialize;
use serde_core::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::ser::Formatter;

/// Maximum length of the buffer that a thread keeps for its next request, in bytes.
const MAX_SCRATCH_BYTES: usize = 64 * 1024;

thread_local! {
    /// Buffer for the JSON of a request, whose length is not known in advance.
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Maximum nesting depth of arrays and objects. `serde_json` does not decode deeper values.
pub(crate) const MAX_DEPTH: usize = 127;

/// Beginning of the keys to which `serde_json` gives a special meaning, if any package of the
/// program enables its features `raw_value` or `arbitrary_precision`. If a state machine stores
/// such a key in a `Value`, its snapshot cannot be restored.
const RESERVED_PREFIX: &str = "$serde_json::private::";

/// Encodes a value, verifies that the JSON can be decoded, and returns the result of `use_json`.
pub(crate) fn encode<T: Serialize + ?Sized, K>(
    value: &T,
    use_json: impl FnOnce(&[u8]) -> K,
) -> Result<K, String> {
    // Take the buffer out of the thread-local variable while it is in use, because `serialize` may
    // create another request. A thread that is ending has no buffer.
    let mut scratch = SCRATCH.try_with(RefCell::take).unwrap_or_default();
    scratch.clear();
    let mut formatter = CheckedFormatter::default();
    let mut serializer = serde_json::Serializer::with_formatter(&mut scratch, &mut formatter);
    let written = value.serialize(&mut serializer);
    let result = match written {
        Err(error) => Err(format!("the value cannot be encoded as JSON: {error}")),
        Ok(()) if !formatter.is_suspicious => Ok(use_json(&scratch)),
        Ok(()) => match check_json(&scratch) {
            Ok(()) => Ok(use_json(&scratch)),
            Err(error) => Err(format!("the value's JSON cannot be decoded: {error}")),
        },
    };
    if scratch.capacity() <= MAX_SCRATCH_BYTES {
        let _ = SCRATCH.try_with(|slot| slot.replace(scratch));
    }
    result
}

/// Writes compact JSON, and detects values that `serde_json` may be unable to decode. Decoding each
/// value to find them would take longer than encoding it.
#[derive(Default)]
struct CheckedFormatter {
    /// Number of open arrays and objects.
    depth: usize,
    /// Whether the next fragment is the first one of a string.
    is_string_start: bool,
    /// Whether the value may be impossible to decode, so that `check_json` must decide.
    is_suspicious: bool,
}

impl CheckedFormatter {
    /// Counts an array or object that begins. Returns an error if it is nested too deeply, which
    /// also ends the recursion of the serializer before the stack overflows.
    fn open(&mut self) -> io::Result<()> {
        self.depth += 1;
        match self.depth <= MAX_DEPTH {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "it is nested too deeply: the maximum depth of arrays and objects is {MAX_DEPTH}"
            ))),
        }
    }
}

impl Formatter for &mut CheckedFormatter {
    fn begin_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open()?;
        writer.write_all(b"[")
    }

    fn end_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth -= 1;
        writer.write_all(b"]")
    }

    fn begin_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open()?;
        writer.write_all(b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth -= 1;
        writer.write_all(b"}")
    }

    fn begin_string<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.is_string_start = true;
        writer.write_all(b"\"")
    }

    /// Writes a part of a key or of another string. Returns an error if it is reserved. Clients can
    /// also send a key as a value.
    fn write_string_fragment<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        let is_string_start = std::mem::take(&mut self.is_string_start);
        if is_string_start && fragment.starts_with(RESERVED_PREFIX) {
            let reason = format!("strings that start with {RESERVED_PREFIX} are reserved");
            return Err(io::Error::other(reason));
        }
        writer.write_all(fragment.as_bytes())
    }

    /// Writes unparsed JSON, which can contain anything.
    fn write_raw_fragment<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        self.is_suspicious = true;
        writer.write_all(fragment.as_bytes())
    }

    /// Writes a number of any size (the feature `arbitrary_precision` of `serde_json`).
    fn write_number_str<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        number: &str,
    ) -> io::Result<()> {
        self.is_suspicious = true;
        writer.write_all(number.as_bytes())
    }
}

/// Returns an error if `serde_json` cannot decode this JSON as a `Value`. Does not build the value.
pub(crate) fn check_json(json: &[u8]) -> Result<(), serde_json::Error> {
    serde_json::from_slice::<JsonChecker>(json).map(|_| ())
}

/// Decodes any JSON value without storing it. `IgnoredAny` is not sufficient, because it does not
/// check nesting depth, number range and surrogates.
struct JsonChecker;

impl<'de> Deserialize<'de> for JsonChecker {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<JsonChecker, D::Error> {
        deserializer.deserialize_any(JsonChecker)
    }
}

impl<'de> Visitor<'de> for JsonChecker {
    type Value = JsonChecker;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_bool<E>(self, _: bool) -> Result<JsonChecker, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<JsonChecker, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<JsonChecker, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<JsonChecker, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<JsonChecker, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<JsonChecker, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<JsonChecker, A::Error> {
        while items.next_element::<JsonChecker>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonChecker, A::Error> {
        while map.next_entry::<JsonChecker, JsonChecker>()?.is_some() {}
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            any::<String>().prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 40, 6, |inner| {
            let items = prop::collection::vec(inner.clone(), 0..6).prop_map(Value::from);
            let map = prop::collection::btree_map(any::<String>(), inner, 0..6);
            prop_oneof![items, map.prop_map(|map| Value::Object(map.into_iter().collect()))]
        })
    }

    /// A program can send unparsed JSON with the feature `raw_value` of `serde_json`.
    #[test]
    fn unparsed_json_is_checked() {
        let mut formatter = CheckedFormatter::default();
        (&mut formatter).write_raw_fragment(&mut Vec::new(), "1e999").unwrap();
        assert!(formatter.is_suspicious);
        for text in ["1e999", "[1e999]", r#""\ud800""#, r#"{"\udc00": 1}"#, r#"{"a": ["\ud800x"]}"#]
        {
            assert!(check_json(text.as_bytes()).is_err(), "{text}");
        }
        check_json(b"  [1,\n 2]").unwrap();
    }

    proptest! {
        #[test]
        fn values_are_encoded_as_by_serde_json(value in value()) {
            let json = encode(&value, <[u8]>::to_vec).unwrap();
            prop_assert_eq!(&json, &serde_json::to_vec(&value).unwrap());
            prop_assert!(check_json(&json).is_ok());
        }
    }
}
