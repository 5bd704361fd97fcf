//! Reads the keys of a config from any deserializer. Unlike `serde_json::Value`, it reports duplicate
//! keys.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::api::error::Error;

use super::values::{duplicate_error, quoted};

/// If a program enables the feature `arbitrary_precision` of `serde_json`, a number arrives as a map
/// with this key.
const NUMBER_KEY: &str = "$serde_json::private::Number";

/// Reads a value. The outer error is that of the format, and the inner one names a duplicate key.
pub(super) fn read_keys<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Result<Value, Error>, D::Error> {
    let mut duplicate = None;
    let keys = ValueReader { path: "", duplicate: &mut duplicate }.deserialize(deserializer)?;
    Ok(duplicate.map_or(Ok(keys), |key_path| Err(duplicate_error(&key_path))))
}

struct ValueReader<'a> {
    /// Path of the value, such as `nodes.node0`.
    path: &'a str,
    /// Path of the first key that a map contains twice.
    duplicate: &'a mut Option<String>,
}

impl<'de> DeserializeSeed<'de> for ValueReader<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<Value, D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueReader<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map, a list, a string, a number or a boolean")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut keys = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            let path = match self.path {
                "" => quoted(&key),
                parent => format!("{parent}.{}", quoted(&key)),
            };
            if keys.contains_key(&key) {
                self.duplicate.get_or_insert_with(|| path.clone());
            }
            let reader = ValueReader { path: &path, duplicate: self.duplicate };
            keys.insert(key, map.next_value_seed(reader)?);
        }
        let number = keys.get(NUMBER_KEY).and_then(|text| text.as_str()?.parse().ok());
        Ok(number.map_or(Value::Object(keys), Value::Number))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) =
            list.next_element_seed(ValueReader { path: self.path, duplicate: self.duplicate })?
        {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<Value, D::Error> {
        self.deserialize(value)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, value: D) -> Result<Value, D::Error> {
        self.deserialize(value)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }
}
