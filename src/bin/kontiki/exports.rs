//! Reads the keys in an export, one at a time.
//!
//! | source | JSON |
//! |---|---|
//! | `kontiki get` | `{"key": TEXT, "value": JSON, "version": N, "ttl": SECONDS}` for each key |
//! | `consul kv export` | `[{"key": TEXT, "flags": N, "value": BASE64}, ...]` |
//! | `etcdctl get -w json` | `{"header": ..., "kvs": [{"key": BASE64, "mod_revision": N, "value": BASE64}, ...]}` |
//!
//! A tool such as jq can turn a list into lines, and back. So the fields of a key name its source, and
//! its place counts only without them.

use std::fmt;
use std::io::Read;

use data_encoding::BASE64;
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

/// Of the sources that the fields of a key name, the last one counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Kontiki,
    Consul,
    Etcd,
}

/// Reads any number of exports, and returns whether there was one. The error names the line and the column.
pub fn read(input: impl Read, sink: Sink<'_>) -> serde_json::Result<bool> {
    let (mut json, mut has_export) = (serde_json::Deserializer::from_reader(input), false);
    // This only skips white space if a further value follows.
    while json.end().is_err() {
        Part { sink, in_object: Source::Kontiki, in_list: Source::Consul }
            .deserialize(&mut json)?;
        has_export = true;
    }
    Ok(has_export)
}

fn text_of(what: &str, base64: &str) -> Result<String, String> {
    let bytes = BASE64.decode(base64.as_bytes());
    let bytes = bytes.map_err(|error| format!("the {what} is not base64: {error}"))?;
    String::from_utf8(bytes).map_err(|_| format!("the {what} is not UTF-8"))
}

/// Both sources omit an empty value, or write `null`.
fn decode(value: Option<Box<RawValue>>) -> Result<Content, String> {
    let base64 =
        serde_json::from_str::<Option<String>>(value.as_deref().map_or("null", RawValue::get));
    let base64 = base64.map_err(|_| "the value is not a text in base64")?;
    text_of("value", &base64.unwrap_or_default()).map(Content::Text)
}

/// A key, a list of keys, or the export of etcd. It has the sources of keys without such fields.
struct Part<'a> {
    sink: Sink<'a>,
    in_object: Source,
    in_list: Source,
}

impl Part<'_> {
    fn inner(&mut self, source: Source) -> Part<'_> {
        Part { sink: self.sink, in_object: source, in_list: source }
    }
}

impl<'de> DeserializeSeed<'de> for Part<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Part<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the output of `kontiki get`, `consul kv export` or `etcdctl get -w json`")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut keys: A) -> Result<(), A::Error> {
        while keys.next_element_seed(self.inner(self.in_list))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<(), A::Error> {
        let (mut key, mut value, mut ttl_seconds) = (None::<String>, None, None);
        let (mut source, mut lease) =
            ((self.in_object == Source::Etcd).then_some(Source::Etcd), 0_i64);
        while let Some(name) = fields.next_key::<String>()? {
            source = source.max(match &*name {
                "version" => Some(Source::Kontiki),
                "flags" => Some(Source::Consul),
                "header" | "kvs" | "mod_revision" => Some(Source::Etcd),
                _ => None,
            });
            match &*name {
                "key" => key = Some(fields.next_value()?),
                "value" => value = Some(fields.next_value()?),
                "ttl" => ttl_seconds = fields.next_value()?,
                "lease" => lease = fields.next_value()?,
                "kvs" => fields.next_value_seed(self.inner(Source::Etcd))?,
                "more" if fields.next_value()? => {
                    return Err(Error::custom("--limit of etcdctl has cut off the export"));
                }
                "more" => {}
                _ => _ = fields.next_value::<IgnoredAny>()?,
            }
        }
        let (key, value) = match (key, source.unwrap_or(self.in_object)) {
            (None, Source::Etcd) if self.in_object != Source::Etcd => return Ok(()),
            (None, _) => return Err(Error::missing_field("key")),
            (Some(key), Source::Kontiki) => {
                (key, value.map(Content::Json).ok_or("it has no value".into()))
            }
            (Some(key), Source::Consul) => (key, decode(value)),
            (Some(key), Source::Etcd) => match text_of("key", &key) {
                Ok(key) if lease != 0 => {
                    (key, Err("it has a lease, so its owner must hold it again".into()))
                }
                Ok(key) => (key, decode(value)),
                Err(reason) => (key, Err(reason)),
            },
        };
        (self.sink)(Item { key, value, ttl_seconds }).map_err(Error::custom)
    }
}
