//! Reads the keys in an export, one at a time.
//!
//! | source | JSON |
//! |---|---|
//! | `kontiki get` | `{"key": TEXT, "value": JSON, "version": N, "ttl": SECONDS, "held": true}` for each key |
//! | `consul kv export` | `[{"key": TEXT, "flags": N, "value": BASE64}, ...]` |
//! | Consul's HTTP API | `[{"Key": TEXT, "Flags": N, "Value": BASE64, "Session": TEXT}, ...]` |
//! | `etcdctl get -w json` | `{"header": ..., "kvs": [{"key": BASE64, "mod_revision": N, "value": BASE64}, ...]}` |
//!
//! A tool such as jq can drop fields, and turn a list into lines. A key that has lost the fields of its
//! source is refused, unless the user names the source.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Read};

use clap::ValueEnum;
use data_encoding::BASE64;
use kontiki::shared::{MAX_NAME_BYTES, MAX_VALUE_BYTES};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::input::MAX_VALUE_INPUT;

/// Maximum number of keys of etcd that wait for the first value of their export.
const MAX_VALUELESS_KEYS: usize = 10_000;
const NO_VALUES: &str = "the keys of etcd have no values, as after --keys-only; export them again \
    without it. If the values are empty, add them with jq '.kvs[].value //= \"\"'";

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

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Source {
    Kontiki,
    Consul,
    Etcd,
}

/// Reads any number of exports, and returns whether there was one.
pub fn read(input: impl Read, from: Option<Source>, sink: Sink<'_>) -> serde_json::Result<bool> {
    let object_bytes = &Cell::new(0);
    let input = BufReader::new(Limited { input, object_bytes });
    let mut reader = Reader { from, sink, object_bytes, has_etcd_value: false, valueless: vec![] };
    let (mut json, mut has_export) = (serde_json::Deserializer::from_reader(input), false);
    // This only skips white space if a further value follows.
    while json.end().is_err() {
        Part { reader: &mut reader, is_in_etcd: false }.deserialize(&mut json)?;
        has_export = true;
    }
    reader.end_etcd_export().map_err(Error::custom)?;
    Ok(has_export)
}

/// Fails within an object that is too long, because serde_json would keep a text of any length.
struct Limited<'a, R> {
    input: R,
    object_bytes: &'a Cell<usize>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.object_bytes.get() > MAX_VALUE_INPUT {
            return Err(io::Error::other(format!(
                "a key and its value have more than {MAX_VALUE_INPUT} bytes, and the limits are \
                 {MAX_NAME_BYTES} and {MAX_VALUE_BYTES}"
            )));
        }
        let bytes = self.input.read(buffer)?;
        self.object_bytes.set(self.object_bytes.get() + bytes);
        Ok(bytes)
    }
}

fn text_of(what: &str, base64: &str) -> Result<String, String> {
    let bytes = BASE64.decode(base64.as_bytes());
    let bytes = bytes.map_err(|error| format!("the {what} is not base64: {error}"))?;
    String::from_utf8(bytes).map_err(|_| format!("the {what} is not UTF-8"))
}

/// Consul writes an empty value as `null`.
fn decode(value: &RawValue) -> Result<Content, String> {
    let base64 = serde_json::from_str::<Option<String>>(value.get());
    let base64 = base64.map_err(|_| "the value is not a text in base64")?;
    text_of("value", &base64.unwrap_or_default()).map(Content::Text)
}

/// The fields of an object.
#[derive(Default)]
struct Fields {
    key: Option<String>,
    value: Option<Box<RawValue>>,
    ttl_seconds: Option<f64>,
    /// Why the key exists only as long as its owner.
    claim: Option<&'static str>,
    /// The source, if no other one has these fields.
    source: Option<Source>,
    has_version: bool,
    /// Whether there is a field that `kontiki get` does not print.
    has_others: bool,
}

struct Reader<'a> {
    from: Option<Source>,
    sink: Sink<'a>,
    /// Bytes that were read since the end of the last object.
    object_bytes: &'a Cell<usize>,
    /// etcd omits an empty value, and all values with `--keys-only`. So the keys without one wait in
    /// `valueless` until their export has had a value.
    has_etcd_value: bool,
    valueless: Vec<String>,
}

impl Reader<'_> {
    fn source_of(&self, fields: &Fields) -> Result<Source, &'static str> {
        match (self.from, fields.source) {
            (Some(from), Some(Source::Consul)) if from != Source::Consul => {
                Err("a key has the fields of Consul; pass --from consul")
            }
            (Some(from), Some(Source::Etcd)) if from != Source::Etcd => {
                Err("a key has the fields of etcd; pass --from etcd")
            }
            (Some(source), _) | (_, Some(source)) => Ok(source),
            _ if fields.has_version && !fields.has_others => Ok(Source::Kontiki),
            _ => Err("pass --from kontiki, consul or etcd: the fields do not show the format"),
        }
    }

    fn add(&mut self, key: String, fields: Fields) -> Result<(), String> {
        let source = self.source_of(&fields)?;
        let Fields { value, ttl_seconds, claim, .. } = fields;
        let value = value.filter(|it| source != Source::Etcd || it.get() != "null");
        if source == Source::Etcd && value.is_some() {
            self.has_etcd_value = true;
            std::mem::take(&mut self.valueless)
                .into_iter()
                .try_for_each(|it| self.add_empty(it))?;
        }
        let key = match (source == Source::Etcd).then(|| text_of("key", &key)) {
            Some(Err(reason)) => return (self.sink)(Item { key, value: Err(reason), ttl_seconds }),
            Some(Ok(decoded)) => decoded,
            None => key,
        };
        let value = match (claim, value, source) {
            (Some(claim), ..) => Err(format!("{claim}, so its owner must hold it again")),
            (_, Some(json), Source::Kontiki) => Ok(Content::Json(json)),
            (_, Some(base64), _) => decode(&base64),
            (_, None, Source::Etcd) => return self.add_empty(key),
            (_, None, _) => Err("it has no value".to_string()),
        };
        (self.sink)(Item { key, value, ttl_seconds })
    }

    fn add_empty(&mut self, key: String) -> Result<(), String> {
        // The sink refuses a long key, which therefore need not wait.
        if self.has_etcd_value || key.len() > MAX_NAME_BYTES {
            let value = Ok(Content::Text(String::new()));
            return (self.sink)(Item { key, value, ttl_seconds: None });
        }
        self.valueless.push(key);
        if self.valueless.len() > MAX_VALUELESS_KEYS { Err(NO_VALUES.into()) } else { Ok(()) }
    }

    fn end_etcd_export(&mut self) -> Result<(), &'static str> {
        self.has_etcd_value = false;
        if self.valueless.is_empty() { Ok(()) } else { Err(NO_VALUES) }
    }
}

/// A key, a list of keys, or the export of etcd.
struct Part<'a, 'b> {
    reader: &'a mut Reader<'b>,
    is_in_etcd: bool,
}

impl<'de> DeserializeSeed<'de> for Part<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Part<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the output of `kontiki get`, `consul kv export` or `etcdctl get -w json`")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut keys: A) -> Result<(), A::Error> {
        let Part { reader, is_in_etcd } = self;
        while keys.next_element_seed(Part { reader, is_in_etcd })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Part { reader, is_in_etcd } = self;
        let mut fields = Fields { source: is_in_etcd.then_some(Source::Etcd), ..Fields::default() };
        let mut is_etcd_export = false;
        while let Some(name) = map.next_key::<String>()? {
            fields.source = fields.source.or(match &*name {
                "flags" | "Flags" | "Key" => Some(Source::Consul),
                "create_revision" | "mod_revision" => Some(Source::Etcd),
                _ => None,
            });
            fields.has_version |= name == "version";
            fields.has_others |= !["key", "value", "version", "ttl", "held"].contains(&&*name);
            is_etcd_export |= name == "header" || name == "kvs";
            match &*name {
                "key" | "Key" => fields.key = Some(map.next_value()?),
                "value" | "Value" => fields.value = Some(map.next_value()?),
                "ttl" => fields.ttl_seconds = map.next_value()?,
                // jq writes `null` for a field that is missing.
                "held" if map.next_value::<Option<bool>>()? == Some(true) => {
                    fields.claim = Some("it is held");
                }
                "lease" if map.next_value::<Option<i64>>()?.is_some_and(|id| id != 0) => {
                    fields.claim = Some("it has a lease");
                }
                "Session"
                    if map.next_value::<Option<String>>()?.is_some_and(|id| !id.is_empty()) =>
                {
                    fields.claim = Some("it has a session");
                }
                "more" if map.next_value()? => {
                    return Err(Error::custom("--limit of etcdctl has cut off the export"));
                }
                "held" | "lease" | "Session" | "more" => {}
                "kvs" => {
                    reader.end_etcd_export().map_err(Error::custom)?;
                    map.next_value_seed(Part { reader, is_in_etcd: true })?;
                    reader.end_etcd_export().map_err(Error::custom)?;
                }
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        reader.object_bytes.set(0);
        match fields.key.take() {
            Some(key) => reader.add(key, fields).map_err(Error::custom),
            None if is_etcd_export => Ok(()),
            None => Err(Error::missing_field("key")),
        }
    }
}
