//! Reads the keys in an export, one at a time.
//!
//! | source | JSON |
//! |---|---|
//! | `kontiki get` | `{"key": TEXT, "value": JSON, "ttl": SECONDS}` for each key |
//! | `consul kv export` | `[{"key": TEXT, "value": BASE64}, ...]` |
//! | `etcdctl get -w json` | `{"header": ..., "kvs": [{"key": BASE64, "value": BASE64}, ...]}` |

use std::fmt;
use std::io::Read;
use std::marker::PhantomData;

use data_encoding::BASE64;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

pub struct Item {
    pub key: String,
    /// The error is the reason why the key cannot be stored.
    pub value: Result<Content, String>,
    pub ttl_seconds: Option<f64>,
}

pub enum Content {
    Json(Box<RawValue>),
    Text(String),
}

/// Receives the keys. An error ends the reading.
type Sink<'a> = &'a mut dyn FnMut(Item) -> Result<(), String>;

/// Reads any number of exports. The error names the line and the column.
pub fn read(input: impl Read, sink: Sink<'_>) -> serde_json::Result<()> {
    let mut json = serde_json::Deserializer::from_reader(input);
    // This only skips white space if a further value follows.
    while json.end().is_err() {
        json.deserialize_any(Export(sink))?;
    }
    Ok(())
}

#[derive(Deserialize)]
struct ConsulKey {
    key: String,
    value: Option<String>,
}

#[derive(Deserialize)]
struct EtcdKey {
    key: String,
    value: Option<String>,
    lease: Option<i64>,
}

fn text_of(what: &str, base64: Option<&str>) -> Result<String, String> {
    let bytes = BASE64.decode(base64.unwrap_or_default().as_bytes());
    let bytes = bytes.map_err(|error| format!("the {what} is not base64: {error}"))?;
    String::from_utf8(bytes).map_err(|_| format!("the {what} is not UTF-8"))
}

impl From<ConsulKey> for Item {
    fn from(ConsulKey { key, value }: ConsulKey) -> Item {
        Item {
            key,
            value: text_of("value", value.as_deref()).map(Content::Text),
            ttl_seconds: None,
        }
    }
}

impl From<EtcdKey> for Item {
    fn from(EtcdKey { key, value, lease }: EtcdKey) -> Item {
        let (key, value) = match text_of("key", Some(&key)) {
            Ok(key) if lease.is_some_and(|lease| lease != 0) => {
                (key, Err("it has a lease, so its owner must hold it again".to_string()))
            }
            Ok(key) => (key, text_of("value", value.as_deref()).map(Content::Text)),
            Err(reason) => (key, Err(reason)),
        };
        Item { key, value, ttl_seconds: None }
    }
}

struct Export<'a>(Sink<'a>);

impl<'de> Visitor<'de> for Export<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the output of `kontiki get`, `consul kv export` or `etcdctl get -w json`")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, keys: A) -> Result<(), A::Error> {
        List::<ConsulKey>(self.0, PhantomData).visit_seq(keys)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let (mut key, mut value, mut ttl_seconds, mut is_of_etcd) = (None, None, None, false);
        while let Some(name) = fields.next_key::<String>()? {
            is_of_etcd |= name == "header" || name == "kvs";
            match &*name {
                "key" => key = Some(fields.next_value()?),
                "value" => value = Some(fields.next_value()?),
                "ttl" => ttl_seconds = fields.next_value()?,
                "kvs" => fields.next_value_seed(List::<EtcdKey>(self.0, PhantomData))?,
                "more" if is_of_etcd => {
                    if fields.next_value()? {
                        return Err(Error::custom("etcd has further keys; export without --limit"));
                    }
                }
                _ => _ = fields.next_value::<IgnoredAny>()?,
            }
        }
        let Some(key) = key else {
            return if is_of_etcd { Ok(()) } else { Err(Error::missing_field("key")) };
        };
        let value = value.map(Content::Json).ok_or("it has no value".to_string());
        (self.0)(Item { key, value, ttl_seconds }).map_err(Error::custom)
    }
}

struct List<'a, T>(Sink<'a>, PhantomData<T>);

impl<'de, T: Deserialize<'de> + Into<Item>> Visitor<'de> for List<'_, T> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut keys: A) -> Result<(), A::Error> {
        while let Some(key) = keys.next_element::<T>()? {
            (self.0)(key.into()).map_err(Error::custom)?;
        }
        Ok(())
    }
}

impl<'de, T: Deserialize<'de> + Into<Item>> DeserializeSeed<'de> for List<'_, T> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_seq(self)
    }
}
