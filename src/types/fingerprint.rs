//! Recognizes whether a command with a known request id repeats the first one. Part of the format.
//!
//! All nodes must agree, whatever the types of their program are. So the fingerprint reads only the
//! bytes. In JSON, it ignores the order of fields, because a hash map has another one in each process.
//! Each other difference counts: a refused retry is an error that the caller sees, but a command that
//! passes for a retry is lost in silence.
//!
//! The node that receives a command computes the fingerprint in the thread of the client, and writes it
//! into the entry. For an entry without one, each node computes it.

use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use twox_hash::XxHash64;

use crate::types::encoding::DecodeError;
use crate::types::encoding::content::as_text;
use crate::types::encoding::reader::Reader;

pub(crate) const FINGERPRINT_BYTES: usize = 4;

/// With its feature `arbitrary_precision`, `serde_json` presents a number as a map with this key.
const NUMBER_KEY: &[u8] = b"$serde_json::private::Number";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint(u32);

impl Fingerprint {
    pub fn of(command: &[u8]) -> Fingerprint {
        let of_json = as_text(command).and_then(|text| serde_json::from_str(text).ok());
        let Hash(hash) = of_json.unwrap_or_else(|| Kind::Bytes.of(command));
        Fingerprint(hash as u32)
    }

    pub fn to_bytes(self) -> [u8; FINGERPRINT_BYTES] {
        self.0.to_le_bytes()
    }

    pub fn from_bytes(bytes: [u8; FINGERPRINT_BYTES]) -> Fingerprint {
        Fingerprint(u32::from_le_bytes(bytes))
    }

    pub fn decode(reader: &mut Reader<'_>) -> Result<Fingerprint, DecodeError> {
        reader.u32().map(Fingerprint)
    }
}

/// The hash of a JSON value.
#[derive(Clone, Copy, PartialEq)]
struct Hash(u64);

impl Hash {
    fn then(self, next: Hash) -> Hash {
        Hash(XxHash64::oneshot(self.0, &next.0.to_le_bytes()))
    }
}

/// Distinguishes the hashes of equal bytes.
enum Kind {
    Bytes,
    Null,
    Bool,
    Integer,
    Float,
    Text,
    List,
    Object,
}

impl Kind {
    fn of(self, bytes: &[u8]) -> Hash {
        Hash(XxHash64::oneshot(self as u64, bytes))
    }
}

impl<'de> Deserialize<'de> for Hash {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Hash, D::Error> {
        value.deserialize_any(Hasher)
    }
}

struct Hasher;

impl<'de> Visitor<'de> for Hasher {
    type Value = Hash;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Hash, E> {
        Ok(Kind::Null.of(&[]))
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Hash, E> {
        Ok(Kind::Bool.of(&[flag.into()]))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Hash, E> {
        Ok(Kind::Integer.of(&i128::from(number).to_le_bytes()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Hash, E> {
        Ok(Kind::Integer.of(&i128::from(number).to_le_bytes()))
    }

    /// One program writes `1.0` where another one writes `1`.
    fn visit_f64<E: de::Error>(self, number: f64) -> Result<Hash, E> {
        match number {
            _ if !number.is_finite() => Err(E::custom("number out of range")),
            _ if number == number as i64 as f64 => self.visit_i64(number as i64),
            _ => Ok(Kind::Float.of(&number.to_le_bytes())),
        }
    }

    fn visit_str<E>(self, text: &str) -> Result<Hash, E> {
        Ok(Kind::Text.of(text.as_bytes()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Hash, A::Error> {
        let mut hash = Kind::List.of(&[]);
        while let Some(element) = list.next_element()? {
            hash = hash.then(element);
        }
        Ok(hash)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Hash, A::Error> {
        let mut sum = 0_u64;
        while let Some(name) = object.next_key::<Hash>()? {
            if name == Kind::Text.of(NUMBER_KEY) {
                let number = object.next_value::<String>()?.parse();
                return self.visit_f64(number.map_err(de::Error::custom)?);
            }
            sum = sum.wrapping_add(name.then(object.next_value()?).0);
        }
        Ok(Kind::Object.of(&sum.to_le_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(command: &str) -> Fingerprint {
        Fingerprint::of(command.as_bytes())
    }

    #[test]
    fn a_retry_may_order_and_spell_its_fields_differently() {
        assert_eq!(
            of(r#"{"Put":{"a":1,"b":[1,2]}}"#),
            of(r#"{"Put": {"b": [1.0, 2], "\u0061": 1}}"#)
        );
    }

    #[test]
    fn each_other_difference_counts() {
        for (first, other) in [
            (r#""Pay""#, r#""Ship""#),
            (r#"{"Pay":17}"#, r#"{"Ship":17}"#),
            (r#"{"order":17}"#, r#"{"order":17,"fee":0}"#),
            (r#"{"from":"a","to":"b"}"#, r#"{"from":"b","to":"a"}"#),
            (r#"["transfer",["a","b"],{}]"#, r#"["transfer",["b","a"],{}]"#),
            ("[1]", "[1,2]"),
            ("[]", "{}"),
            ("9007199254740992", "9007199254740993"),
            ("\u{1}\u{0}", "\u{0}\u{1}"),
            ("pay", r#""pay""#),
        ] {
            assert_ne!(of(first), of(other), "{first} {other}");
        }
    }

    /// All nodes must compute the same fingerprint, whatever the features of their `serde_json`.
    #[test]
    fn the_format_does_not_change() {
        let fingerprints = [r#"{"a":[null,true,-1,-0,1.5,1e30,"b"]}"#, "1e999"].map(|it| of(it).0);
        assert_eq!(fingerprints, [1_067_909_305, 4_072_199_487]);
    }
}
