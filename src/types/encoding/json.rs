//! Encodes requests and replies as JSON, and verifies that the result can be decoded.

use std::cell::RefCell;
use std::fmt;
use std::io::{self, Write};

use serde::Serialize;
use serde::de::{self, Deserialize, DeserializeOwned, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::ser::{CompactFormatter, Formatter};
use serde_json::{Number, Value};

use super::content::without_values;
use super::plain::is_plain;
use super::shape::{NON_FINITE, has_same_outline, inspect};

/// Maximum length of the buffer that a thread keeps for its next value, in bytes.
const MAX_SCRATCH_BYTES: usize = 64 * 1024;

thread_local! {
    /// Buffer for the JSON of a value, whose length is not known in advance.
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
    let is_finite = || !inspect(value).is_ok_and(|shape| shape.has_non_finite);
    encode_with(value, Numbers::Unchanged, |json, has_null| match !has_null || is_finite() {
        true => Ok(use_json(json)),
        false => Err(NON_FINITE.to_string()),
    })
}

/// Like `encode`, but writes NaN as `null`. The caller compares the value with its copy.
pub(crate) fn encode_allowing_nan<T: Serialize, K>(
    value: &T,
    use_json: impl FnOnce(&[u8]) -> K,
) -> Result<K, String> {
    encode_with(value, Numbers::Unchanged, |json, _| Ok(use_json(json)))
}

/// Like `encode`, but also verifies that no part of the value is read back as `None`, or as another
/// variant.
pub(crate) fn encode_exactly<T: Serialize + DeserializeOwned, K>(
    value: &T,
    use_json: impl FnOnce(&[u8]) -> K,
) -> Result<K, String> {
    encode_with(value, Numbers::Unchanged, |json, has_null| {
        let read_back = || serde_json::from_slice(json);
        (if has_null { check_nulls(value, read_back) } else { Ok(()) })
            .and_then(|()| check_variants(value, read_back))
            .map_err(|error| {
                format!("the value cannot be read back: {}", without_values(&error))
            })?;
        Ok(use_json(json))
    })
}

/// Writes numbers as a `Value` would, and fails if a `Value` cannot contain them. `use_json` also
/// receives whether the JSON contains `null`, so that it needs `check_nulls`.
pub(crate) fn encode_like_value<T: Serialize + ?Sized, K>(
    value: &T,
    use_json: impl FnOnce(&[u8], bool) -> K,
) -> Result<K, String> {
    encode_with(value, Numbers::LikeValue, |json, has_null| Ok(use_json(json, has_null)))
}

/// Returns an error if JSON has turned a part of the value into `null`, and `read_back` does not
/// restore it. Other differences are intended, such as a `Deserialize` that trims a text.
pub(crate) fn check_nulls<T: Serialize>(
    value: &T,
    read_back: impl FnOnce() -> serde_json::Result<T>,
) -> serde_json::Result<()> {
    let shape = inspect(value)?;
    if !shape.has_non_finite && !shape.has_null_in_some {
        return Ok(());
    }
    match read_back() {
        Err(_) if shape.has_non_finite => Err(de::Error::custom(NON_FINITE)),
        copy => shape.check_copy(&copy?),
    }
}

/// Returns an error if `read_back` returns another variant of an untagged enum. If it fails, the
/// receiver of the value gets the same error, and reports it.
#[inline]
pub(crate) fn check_variants<T: Serialize + DeserializeOwned>(
    value: &T,
    read_back: impl FnOnce() -> serde_json::Result<T>,
) -> serde_json::Result<()> {
    if is_plain::<T>() || read_back().map_or(Ok(true), |copy| has_same_outline(value, &copy))? {
        return Ok(());
    }
    Err(de::Error::custom(
        "it would arrive as another value; give the variants of an untagged enum a tag, or fields \
         that no earlier variant accepts, and replace `skip_deserializing` by `skip`",
    ))
}

/// Encodes a value into a buffer of its own. Fails if it is nested too deeply, or contains a
/// reserved string.
pub(crate) fn to_vec<T: Serialize>(value: &T) -> serde_json::Result<Vec<u8>> {
    let mut json = Vec::new();
    let mut formatter = CheckedFormatter::new(Numbers::Unchanged);
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut json, &mut formatter))?;
    Ok(json)
}

/// Parses a value as `T`, which can borrow from it.
pub(crate) fn parse_value<'a, T: Deserialize<'a>>(value: &'a Value) -> serde_json::Result<T> {
    // Some types can only be parsed from text, for example an empty tuple variant.
    T::deserialize(value).or_else(|error| {
        let text = value.to_string();
        let mut parser = serde_json::Deserializer::from_reader(text.as_bytes());
        T::deserialize(&mut parser).map_err(|_| error)
    })
}

/// Returns whether the JSON has an integer that a `Value` would round.
pub(crate) fn has_wide_integer(json: &[u8]) -> bool {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let mut numbers = json.split(|&byte| {
        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_in_string || !matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E')
    });
    // `serde_json` decides, because its feature `arbitrary_precision` keeps all integers.
    numbers.any(|text| {
        text.len() > i64::MAX.ilog10() as usize
            && text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'-'))
            && serde_json::from_slice::<Number>(text).is_ok_and(|number| number.is_f64())
    })
}

/// How numbers are encoded.
#[derive(Clone, Copy, PartialEq)]
enum Numbers {
    Unchanged,
    /// Integers of more than 64 bits are errors. An `f32` becomes an `f64`, because its shorter text
    /// would be rounded twice if it is decoded through a `Value`.
    LikeValue,
}

fn encode_with<T: Serialize + ?Sized, K>(
    value: &T,
    numbers: Numbers,
    use_json: impl FnOnce(&[u8], bool) -> Result<K, String>,
) -> Result<K, String> {
    // Take the buffer out of the thread-local variable while it is in use, because `serialize` may
    // create another request. A thread that is ending has no buffer.
    let mut scratch = SCRATCH.try_with(RefCell::take).unwrap_or_default();
    scratch.clear();
    let mut formatter = CheckedFormatter::new(numbers);
    let mut serializer = serde_json::Serializer::with_formatter(&mut scratch, &mut formatter);
    let written = value.serialize(&mut serializer);
    let result = match written {
        Err(error) => Err(format!("the value cannot be encoded as JSON: {error}")),
        Ok(()) if !formatter.is_suspicious => use_json(&scratch, formatter.has_null),
        Ok(()) => match check_json(&scratch) {
            Ok(()) => use_json(&scratch, formatter.has_null),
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
struct CheckedFormatter {
    /// Number of open arrays and objects.
    depth: usize,
    /// Whether the next fragment is the first one of a string.
    is_string_start: bool,
    /// Whether the value may be impossible to decode, so that `check_json` must decide.
    is_suspicious: bool,
    /// Whether `null` was written. It may stand for a value that JSON cannot represent.
    has_null: bool,
    numbers: Numbers,
}

impl CheckedFormatter {
    fn new(numbers: Numbers) -> CheckedFormatter {
        CheckedFormatter {
            depth: 0,
            is_string_start: false,
            is_suspicious: false,
            has_null: false,
            numbers,
        }
    }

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

    /// Counts an array or object that ends. `serde_json` ends a collection twice if `Serialize`
    /// announces it as empty and then adds elements.
    fn close(&mut self) -> io::Result<()> {
        let error =
            || io::Error::other("a collection was serialized with length 0, but has elements");
        self.depth = self.depth.checked_sub(1).ok_or_else(error)?;
        Ok(())
    }

    fn check_integer(&self, fits_64_bits: bool) -> io::Result<()> {
        match fits_64_bits || self.numbers == Numbers::Unchanged {
            true => Ok(()),
            false => Err(io::Error::other("an integer has more than 64 bits")),
        }
    }
}

impl Formatter for &mut CheckedFormatter {
    fn write_null<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.has_null = true;
        writer.write_all(b"null")
    }

    fn begin_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open()?;
        writer.write_all(b"[")
    }

    fn end_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.close()?;
        writer.write_all(b"]")
    }

    fn begin_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open()?;
        writer.write_all(b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.close()?;
        writer.write_all(b"}")
    }

    fn write_i128<W: Write + ?Sized>(&mut self, writer: &mut W, number: i128) -> io::Result<()> {
        self.check_integer(i64::try_from(number).is_ok() || u64::try_from(number).is_ok())?;
        CompactFormatter.write_i128(writer, number)
    }

    fn write_u128<W: Write + ?Sized>(&mut self, writer: &mut W, number: u128) -> io::Result<()> {
        self.check_integer(u64::try_from(number).is_ok())?;
        CompactFormatter.write_u128(writer, number)
    }

    fn write_f32<W: Write + ?Sized>(&mut self, writer: &mut W, number: f32) -> io::Result<()> {
        match self.numbers {
            Numbers::Unchanged => CompactFormatter.write_f32(writer, number),
            Numbers::LikeValue => CompactFormatter.write_f64(writer, number.into()),
        }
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
        if std::mem::take(&mut self.is_string_start) {
            check_not_reserved(fragment.as_bytes())?;
            // `Display` may write the rest of the prefix with the next fragments.
            self.is_suspicious |= RESERVED_PREFIX.starts_with(fragment);
        }
        writer.write_all(fragment.as_bytes())
    }

    /// Writes a byte array as an array of numbers, which counts for the depth.
    fn write_byte_array<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        bytes: &[u8],
    ) -> io::Result<()> {
        self.open()?;
        self.close()?;
        CompactFormatter.write_byte_array(writer, bytes)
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

/// Returns an error if a string with this beginning is reserved.
fn check_not_reserved(start: &[u8]) -> io::Result<()> {
    match start.starts_with(RESERVED_PREFIX.as_bytes()) {
        true => {
            Err(io::Error::other(format!("strings that start with {RESERVED_PREFIX} are reserved")))
        }
        false => Ok(()),
    }
}

/// Returns an error if `serde_json` cannot decode this JSON as a `Value`, or if it contains a
/// reserved string. Does not build the value.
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

    fn visit_str<E: de::Error>(self, text: &str) -> Result<JsonChecker, E> {
        check_not_reserved(text.as_bytes()).map_err(E::custom)?;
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
        while map.next_entry::<KeyChecker, JsonChecker>()?.is_some() {}
        Ok(self)
    }
}

/// Checks the key of an object.
///
/// With the feature `arbitrary_precision`, `serde_json` presents a number as an object with a
/// reserved key. This key is valid. `deserialize_option` distinguishes it from keys in the text.
struct KeyChecker;

impl<'de> Deserialize<'de> for KeyChecker {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<KeyChecker, D::Error> {
        deserializer.deserialize_option(KeyChecker)
    }
}

impl<'de> Visitor<'de> for KeyChecker {
    type Value = KeyChecker;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    /// Checks a key in the text.
    fn visit_some<D: Deserializer<'de>>(self, key: D) -> Result<KeyChecker, D::Error> {
        JsonChecker::deserialize(key).map(|_| self)
    }

    /// Accepts the key that `serde_json` adds to a number.
    fn visit_str<E>(self, _: &str) -> Result<KeyChecker, E> {
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_integers_that_a_value_rounds_are_wide() {
        let cases = [
            ("18446744073709551616", true),
            ("[1,-9223372036854775809]", true),
            (r#"{"a\\":100000000000000000001}"#, true),
            ("[18446744073709551615,-9223372036854775808,-0]", false),
            ("[0.100000000000000000001,100000000000000000001e2]", false),
            (r#"["\" 100000000000000000001"]"#, false),
        ];
        let has_arbitrary_precision = serde_json::from_str::<Value>("1e999").is_ok();
        for (json, is_wide) in cases {
            let expected = is_wide && !has_arbitrary_precision;
            assert_eq!(has_wide_integer(json.as_bytes()), expected, "{json}");
        }
    }

    fn value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            any::<String>().prop_map(Value::from),
            "[a-zä ]{0,100}".prop_map(Value::from),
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
        let mut formatter = CheckedFormatter::new(Numbers::Unchanged);
        (&mut formatter).write_raw_fragment(&mut Vec::new(), "1e999").unwrap();
        assert!(formatter.is_suspicious);
        for text in ["1e999", "[1e999]", r#""\ud800""#, r#"{"\udc00": 1}"#, r#"{"a": ["\ud800x"]}"#]
        {
            assert!(check_json(text.as_bytes()).is_err(), "{text}");
        }
        check_json(b"  [1,\n 2]").unwrap();
    }

    #[test]
    fn reserved_strings_in_unparsed_json_are_refused() {
        for text in [
            r#"{"a": 1, "$serde_json::private::RawValue": 1}"#,
            r#"{"\u0024serde_json::private::Number": "1"}"#,
            r#"["$serde_json::private::RawValue"]"#,
        ] {
            let error = check_json(text.as_bytes()).expect_err(text);
            assert!(error.to_string().contains("reserved"), "{error}");
        }
        check_json(br#"{"not $serde_json::private::RawValue": 1.5}"#).unwrap();
    }

    /// With the feature `arbitrary_precision`, `serde_json` presents a number as this map. The key
    /// ignores the requested type, as it does here.
    #[test]
    fn numbers_of_arbitrary_precision_are_accepted() {
        let number = [("$serde_json::private::Number", "1.5")].into_iter();
        let number = de::value::MapDeserializer::<_, de::value::Error>::new(number);
        JsonChecker::deserialize(number).expect("the key is not a part of the text");
    }

    fn assert_encoded_as_by_serde_json(value: &impl Serialize) {
        let json = encode(value, |json| String::from_utf8(json.to_vec()).unwrap()).unwrap();
        assert_eq!(json, serde_json::to_string(value).unwrap());
    }

    #[test]
    fn characters_are_escaped_at_any_position_of_a_long_string() {
        for character in ['"', '\\', '\0', '\x1f', ' ', '\x7f', 'ä'] {
            for before in (0..40).chain(500..530) {
                for after in [0, 1, 31, 32, 33] {
                    let text = format!("{}{character}{}", "x".repeat(before), "y".repeat(after));
                    assert_encoded_as_by_serde_json(&text);
                }
            }
        }
    }

    #[test]
    fn a_value_that_would_become_another_variant_is_refused() {
        #[derive(serde::Serialize, serde::Deserialize)]
        struct Add(u8);
        #[derive(serde::Serialize, serde::Deserialize)]
        struct Subtract(u8);
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(untagged)]
        enum Command {
            Add(Add),
            Subtract(Subtract),
            Lock { name: String },
            Unlock { name: String },
            Rename { name: String, new: String },
        }
        fn is_refused<T: Serialize + DeserializeOwned>(value: T) -> bool {
            encode_exactly(&value, |_| ()).is_err_and(|error| error.contains("untagged"))
        }
        let name = String::new;
        assert!(!is_refused([Command::Add(Add(1)), Command::Lock { name: name() }]));
        assert!(is_refused(Command::Unlock { name: name() }));
        assert!(is_refused([Command::Subtract(Subtract(1))]));
        assert!(is_refused(Some(Command::Rename { name: name(), new: name() })));
    }

    #[test]
    fn a_tagged_enum_may_trim_its_texts() {
        fn trimmed<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
            String::deserialize(from).map(|text| text.trim().to_string())
        }
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(tag = "type")]
        enum Command {
            Greet {
                #[serde(deserialize_with = "trimmed")]
                name: String,
            },
        }
        assert_eq!(encode_exactly(&Command::Greet { name: " a".into() }, |_| ()), Ok(()));
    }

    struct ByteArray;

    impl Serialize for ByteArray {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.serialize_bytes(b"abc")
        }
    }

    #[test]
    fn long_strings_and_byte_arrays_can_be_in_any_type() {
        #[derive(serde::Serialize)]
        enum Shape<'a> {
            Unit,
            Newtype(&'a str),
            Tuple(&'a str, ByteArray),
            Struct { text: Option<&'a str>, map: BTreeMap<&'a str, &'a str> },
        }
        #[derive(serde::Serialize)]
        struct Pair<'a>(&'a str, i128);

        let text = &*"x".repeat(100);
        let map = BTreeMap::from([(text, text)]);
        let shapes = [Shape::Unit, Shape::Newtype(text), Shape::Tuple(text, ByteArray)];
        let last = Shape::Struct { text: Some(text), map };
        assert_encoded_as_by_serde_json(&(shapes, last, Pair(text, -1), format_args!("{text}")));
    }

    #[test]
    fn reserved_strings_of_any_length_are_refused() {
        for length in [0, 100] {
            let text = format!("{RESERVED_PREFIX}{}", "x".repeat(length));
            assert!(encode(&text, |_| ()).unwrap_err().contains("reserved"));
        }
    }

    /// `Display` passes a string on in pieces.
    #[test]
    fn reserved_strings_that_are_written_in_pieces_are_refused() {
        for length in 0..RESERVED_PREFIX.len() {
            let (start, end) = RESERVED_PREFIX.split_at(length);
            let result = encode(&format_args!("{start}{end}RawValue"), |_| ());
            assert!(result.is_err_and(|error| error.contains("reserved")), "{start:?} {end:?}");
            assert_encoded_as_by_serde_json(&format_args!("{start}-{end}"));
        }
    }

    #[test]
    fn closed_arrays_and_objects_do_not_count_as_levels() {
        assert_encoded_as_by_serde_json(&vec![serde_json::json!([{"a": 1}]); 2 * MAX_DEPTH]);
    }

    #[test]
    fn a_byte_array_counts_as_a_level() {
        struct Nested(usize);
        impl Serialize for Nested {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self.0 {
                    1 => ByteArray.serialize(serializer),
                    depth => [Nested(depth - 1), Nested(1)].serialize(serializer),
                }
            }
        }
        assert_encoded_as_by_serde_json(&Nested(MAX_DEPTH));
        assert!(encode(&Nested(MAX_DEPTH + 1), |_| ()).unwrap_err().contains("too deeply"));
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
