//! Recognizes whether a command with a known request id repeats the first one. Part of the format.
//!
//! A retry must never be refused, but its bytes can differ. Another process lists a hash map or a hash
//! set in another order, and another version of the program adds a field. The types cannot decide this,
//! because all nodes must agree, whatever their version. So the fingerprint reads only the bytes:
//!
//! - JSON is a collection of *items*, one for each value with the names of the fields that lead to it.
//!   The item of a list contains its length, and its elements have no position. Two commands match if
//!   one has all items of the other.
//! - Other formats match if they have the same bytes in any order. They do not show a new field, so
//!   they also match if the program version has changed.
//!
//! A fingerprint has the sum of all items, and a sample of the outermost ones. Commands with the same
//! number of items are compared by the sum, and others by the sample. So each mistake is a match.
//!
//! ```text
//!   n program version, n number of items (0: no JSON), 4 sum, 2 for each item of the sample
//! ```

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use smallvec::SmallVec;
use twox_hash::XxHash64;

use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{MAX_VARINT_BYTES, Reader, put_varint};

/// Maximum number of items in the sample.
const MAX_SAMPLE: usize = 16;
/// Maximum length of an encoded fingerprint in bytes.
pub(super) const MAX_FINGERPRINT_BYTES: usize = 2 * MAX_VARINT_BYTES + 4 + 2 * MAX_SAMPLE;

/// With its feature `arbitrary_precision`, `serde_json` presents a number as a map with this key.
const NUMBER_KEY: &str = "$serde_json::private::Number";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint {
    program_version: u64,
    items: u64,
    sum: u32,
    /// The lowest items in order. Each has 3 bits of its depth, and then 13 bits of its hash.
    sample: SmallVec<[u16; MAX_SAMPLE]>,
}

impl Fingerprint {
    pub fn of(command: &[u8], program_version: u32) -> Fingerprint {
        let empty = Fingerprint { program_version: program_version.into(), ..Default::default() };
        let mut fingerprint = empty.clone();
        let is_json = str::from_utf8(command).is_ok_and(|text| {
            let mut parser = serde_json::Deserializer::from_str(text);
            let root = Place { fingerprint: &mut fingerprint, path: 0, depth: 0 };
            root.deserialize(&mut parser).and_then(|()| parser.end()).is_ok()
        });
        if is_json {
            return fingerprint;
        }
        let mut counts = [0_u32; 256];
        command.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
        let sum = XxHash64::oneshot(0, counts.map(u32::to_le_bytes).as_flattened()) as u32;
        Fingerprint { sum, ..empty }
    }

    /// Returns whether one command may be a retry of the other.
    pub fn matches(&self, other: &Fingerprint) -> bool {
        let (short, long) = if self.items <= other.items { (self, other) } else { (other, self) };
        if short.items == 0 && short.program_version != long.program_version {
            return true;
        }
        if short.items == 0 || short.items == long.items {
            return (short.items, short.sum) == (long.items, long.sum);
        }
        let is_beyond_sample = |item| long.sample.get(MAX_SAMPLE - 1).is_some_and(|it| it < item);
        short.sample.iter().all(|item| long.sample.contains(item) || is_beyond_sample(item))
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.program_version);
        put_varint(out, self.items);
        out.extend(self.sum.to_le_bytes());
        self.sample.iter().for_each(|item| out.extend(item.to_le_bytes()));
    }

    pub fn decode(reader: &mut Reader<'_>) -> Result<Fingerprint, DecodeError> {
        let (program_version, items, sum) = (reader.varint()?, reader.varint()?, reader.u32()?);
        let sample = (0..items).take(MAX_SAMPLE).map(|_| reader.u16()).collect::<Result<_, _>>()?;
        Ok(Fingerprint { program_version, items, sum, sample })
    }

    fn add(&mut self, hash: u64, depth: u16) {
        (self.items, self.sum) = (self.items + 1, self.sum.wrapping_add(hash as u32));
        let item = depth.min(7) << 13 | (hash >> 51) as u16;
        let position = self.sample.partition_point(|other| *other <= item);
        if position < MAX_SAMPLE {
            self.sample.truncate(MAX_SAMPLE - 1);
            self.sample.insert(position, item);
        }
    }
}

/// Distinguishes the hashes of equal bytes.
enum Kind {
    Null = 1,
    Bool,
    Integer,
    Float,
    Text,
    List,
    Object,
    Element,
    Field,
}

/// Adds the items of the value at one place in a command.
struct Place<'a> {
    fingerprint: &'a mut Fingerprint,
    /// The hash of the names that lead here.
    path: u64,
    depth: u16,
}

impl Place<'_> {
    fn add<E>(self, kind: Kind, bytes: &[u8]) -> Result<(), E> {
        self.fingerprint.add(hash(self.path, kind, bytes), self.depth);
        Ok(())
    }

    fn inner(&mut self, path: u64) -> Place<'_> {
        Place { fingerprint: self.fingerprint, path, depth: self.depth + 1 }
    }
}

fn hash(path: u64, kind: Kind, bytes: &[u8]) -> u64 {
    XxHash64::oneshot(path ^ kind as u64, bytes)
}

impl<'de> DeserializeSeed<'de> for Place<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Place<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.add(Kind::Null, &[])
    }

    fn visit_bool<E>(self, flag: bool) -> Result<(), E> {
        self.add(Kind::Bool, &[flag.into()])
    }

    fn visit_i64<E>(self, number: i64) -> Result<(), E> {
        self.add(Kind::Integer, &i128::from(number).to_le_bytes())
    }

    fn visit_u64<E>(self, number: u64) -> Result<(), E> {
        self.add(Kind::Integer, &i128::from(number).to_le_bytes())
    }

    /// One program writes `1.0` where another one writes `1`.
    fn visit_f64<E: de::Error>(self, number: f64) -> Result<(), E> {
        match number {
            _ if !number.is_finite() => Err(E::custom("number out of range")),
            _ if number == number as i64 as f64 => self.visit_i64(number as i64),
            _ => self.add(Kind::Float, &number.to_le_bytes()),
        }
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.add(Kind::Text, text.as_bytes())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        let (path, mut length) = (hash(self.path, Kind::Element, &[]), 0_u64);
        while list.next_element_seed(self.inner(path))?.is_some() {
            length += 1;
        }
        self.add(Kind::List, &length.to_le_bytes())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<(), A::Error> {
        while let Some(path) = object.next_key_seed(Name { path: self.path })? {
            let Some(path) = path else {
                let number = object.next_value::<String>()?.parse();
                return self.visit_f64(number.map_err(de::Error::custom)?);
            };
            object.next_value_seed(self.inner(path))?;
        }
        self.add(Kind::Object, &[])
    }
}

/// Reads the name of a field, and returns the path of its value. Returns `None` for `NUMBER_KEY`.
struct Name {
    path: u64,
}

impl<'de> DeserializeSeed<'de> for Name {
    type Value = Option<u64>;

    fn deserialize<D: Deserializer<'de>>(self, name: D) -> Result<Option<u64>, D::Error> {
        name.deserialize_str(self)
    }
}

impl Visitor<'_> for Name {
    type Value = Option<u64>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Option<u64>, E> {
        Ok((name != NUMBER_KEY).then(|| hash(self.path, Kind::Field, name.as_bytes())))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn matches(first: impl AsRef<[u8]>, second: impl AsRef<[u8]>) -> bool {
        let [first, second] = [first.as_ref(), second.as_ref()].map(|it| Fingerprint::of(it, 0));
        assert_eq!(first.matches(&second), second.matches(&first));
        first.matches(&second)
    }

    #[test]
    fn a_retry_matches_although_its_bytes_differ() {
        for (first, retry) in [
            (r#"{"Put":{"a":1,"b":[1,2]}}"#, r#"{"Put": {"b": [2, 1.0], "\u0061": 1}}"#),
            (r#"{"Pay":{"order":17}}"#, r#"{"Pay":{"fee":3,"order":17,"via":{"bank":null}}}"#),
            (r#"["pay",[17],{}]"#, r#"["pay",[17],{"fee":0}]"#),
            ("\u{2}a1b2", "\u{2}b2a1"),
        ] {
            assert!(matches(first, retry), "{first} {retry}");
        }
    }

    #[test]
    fn other_commands_do_not_match() {
        for (first, other) in [
            (r#""Pay""#, r#""Ship""#),
            (r#""Pay""#, r#"{"Ship":17}"#),
            (r#"{"Pay":17}"#, r#"{"Ship":17}"#),
            (r#"{"Pay":{"order":17}}"#, r#"{"Ship":{"order":17,"to":"Lima"}}"#),
            (r#"{"op":"pay","order":17}"#, r#"{"op":"ship","order":17,"to":"Lima"}"#),
            (r#"{"order":17}"#, r#"{"order":18,"fee":0}"#),
            (r#"{"from":"a","to":"b"}"#, r#"{"from":"b","to":"a"}"#),
            (r#"["pay",[17],{}]"#, r#"["ship",[17,"Lima"],{}]"#),
            ("[1]", "[1,2]"),
            ("9007199254740992", "9007199254740993"),
            ("pay", "ship"),
            ("pay", "1"),
        ] {
            assert!(!matches(first, other), "{first} {other}");
        }
        let ship = |last| json!({"op": "ship", "parts": [Vec::from_iter(0..500), [last]]});
        assert!(!matches(ship(1).to_string(), ship(2).to_string()));
        assert!(!matches(ship(1).to_string(), r#"{"op":"pay"}"#));
    }

    #[test]
    fn only_json_is_compared_after_a_change_of_the_program_version() {
        let matches = |a: &[u8], b: &[u8]| Fingerprint::of(a, 1).matches(&Fingerprint::of(b, 2));
        assert!(matches(b"\x81\xa1a\x01", b"\x82\xa1a\x01\xa1b\x00") && !matches(b"1", b"2"));
    }

    /// All nodes must compute the same fingerprint, whatever the features of their `serde_json`.
    #[test]
    fn the_format_does_not_change() {
        let mut bytes = Vec::new();
        for command in [&br#"{"a":[null,true,-1,-0,1.5,1e30,"b"]}"#[..], b"1e999"] {
            let (fingerprint, start) = (Fingerprint::of(command, 5), bytes.len());
            fingerprint.encode(&mut bytes);
            assert_eq!(Fingerprint::decode(&mut Reader::over(&bytes[start..])), Ok(fingerprint));
        }
        assert_eq!((bytes.len(), XxHash64::oneshot(0, &bytes)), (30, 15_155_851_678_093_392_203));
    }

    fn value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![Just(Value::Null), (0..4).prop_map(Value::from)];
        leaf.prop_recursive(9, 60, 6, |inner| {
            let list = prop::collection::vec(inner.clone(), 0..6).prop_map(Value::from);
            let fields = prop::collection::vec(("[a-e]", inner), 0..6).prop_map(Value::from_iter);
            prop_oneof![list, fields]
        })
    }

    /// Reverses all lists, and adds a field to each object with an even number of fields.
    fn retry_of(command: &Value, new: &Value) -> Value {
        match command {
            Value::Array(list) => list.iter().rev().map(|it| retry_of(it, new)).collect(),
            Value::Object(fields) => {
                let added = (fields.len() % 2 == 0).then(|| ("new".to_string(), new.clone()));
                let old = fields.iter().map(|(name, it)| (name.clone(), retry_of(it, new)));
                old.chain(added).collect()
            }
            other => other.clone(),
        }
    }

    proptest! {
        #[test]
        fn no_order_and_no_new_field_lets_a_retry_differ(command in value(), new in value()) {
            prop_assert!(matches(command.to_string(), retry_of(&command, &new).to_string()));
        }
    }
}
