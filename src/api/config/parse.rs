//! Reads and parses config files, and creates the keys for nodes that a program passes to
//! `Config::new`. Files are parsed a second time to find duplicate keys, because `serde_json`
//! accepts them.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;

use serde_core::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value, json};

use crate::api::error::Error;
use crate::types::membership::address::NodeAddress;

use super::values;

/// Maximum size of a config file. A larger file is certainly not a config file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Parses the contents of the file at this path. Duplicate keys are errors.
pub(super) fn parse_keys(bytes: &[u8], path: &Path) -> Result<Value, Error> {
    let file_name = display_path(path);
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(Error::config(
            file_name,
            format!("the file is larger than {MAX_FILE_BYTES} bytes"),
            "pass the path of a JSON file with the nodes",
        ));
    }
    let remedy = "the file must be JSON, such as \
                  {\"nodes\": {\"node0\": {\"ip\": \"127.0.0.1\", \"port\": 5565}}}";
    let not_json = |problem: String| Error::config(file_name.clone(), problem, remedy);
    let text = str::from_utf8(bytes).map_err(|error| {
        not_json(format!("not JSON: byte {} is not UTF-8 text", error.valid_up_to()))
    })?;
    // Some editors insert a byte order mark, which is not valid JSON.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    // The errors of the parser contain the line and column.
    let not_parsed = |error: serde_json::Error| not_json(format!("not JSON: {error}"));
    let keys = serde_json::from_str(text).map_err(not_parsed)?;
    let mut parser = serde_json::Deserializer::from_str(text);
    match FindDuplicate("").deserialize(&mut parser).map_err(not_parsed)? {
        Some(key_path) => Err(duplicate_error(&key_path)),
        None => Ok(keys),
    }
}

/// Returns the path as it is shown in messages.
pub(super) fn display_path(path: &Path) -> String {
    path.display().to_string()
}

/// Adds the name of the file to an error that concerns one of its keys.
pub(super) fn add_file_name(error: Error, path: &Path) -> Error {
    match error {
        Error::Config { key, problem, remedy } if key != display_path(path) => {
            Error::config(key, format!("{problem} (in {})", display_path(path)), remedy)
        }
        other => other,
    }
}

/// Creates the keys for these nodes. Duplicate names and addresses with a zone are errors.
pub(super) fn node_keys(
    addresses: impl Iterator<Item = (String, NodeAddress)>,
) -> Result<Map<String, Value>, Error> {
    let mut nodes = Map::new();
    for (name, address) in addresses {
        if let NodeAddress::Ip(SocketAddr::V6(v6)) = address
            && v6.scope_id() != 0
        {
            return Err(Error::config(
                values::path("nodes.", &name, "ip"),
                format!("{v6} has a zone, which is only valid on one machine"),
                "use an address that is valid on all nodes",
            ));
        }
        if nodes.contains_key(&name) {
            return Err(duplicate_error(&values::path("nodes.", &name, "")));
        }
        let node = match address {
            NodeAddress::Ip(address) => json!({"ip": address.ip(), "port": address.port()}),
            NodeAddress::Host(host, port) => json!({"host": host, "port": port}),
        };
        nodes.insert(name, node);
    }
    Ok(Map::from_iter([("nodes".to_string(), Value::Object(nodes))]))
}

/// Reads a file, but at most one byte more than the limit. `parse_keys` rejects a longer file.
pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let result =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    let Err(source) = result else {
        return Ok(bytes);
    };
    if path.to_str().is_some_and(|text| text.trim_start().starts_with('{')) {
        return Err(Error::config(
            "the config",
            "a string is taken for a path, but this one looks like JSON",
            "pass a path, or parse the JSON first: serde_json::from_str::<Value>(text)",
        ));
    }
    let mut doing = format!("read the config file {:?}", display_path(path));
    if path.is_relative()
        && let Ok(current_dir) = std::env::current_dir()
    {
        doing.push_str(&format!(" in the directory {:?}", display_path(&current_dir)));
    }
    Err(Error::Io { doing, source })
}

fn duplicate_error(key_path: &str) -> Error {
    Error::config(key_path, "is listed twice", "use each key and each name only once")
}

/// Finds the first key that an object contains twice, and returns its path. The field is the path
/// of the value, such as `nodes.node0`.
struct FindDuplicate<'a>(&'a str);

impl<'de> DeserializeSeed<'de> for FindDuplicate<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<Option<String>, D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FindDuplicate<'_> {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Option<String>, A::Error> {
        let (mut keys, mut duplicate) = (BTreeSet::new(), None);
        while let Some(key) = map.next_key::<String>()? {
            let key_path = match self.0 {
                "" => values::quoted(&key),
                parent => format!("{parent}.{}", values::quoted(&key)),
            };
            let inner_duplicate = map.next_value_seed(FindDuplicate(&key_path))?;
            let own_duplicate = (!keys.insert(key)).then_some(key_path);
            duplicate = duplicate.or(own_duplicate).or(inner_duplicate);
        }
        Ok(duplicate)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Option<String>, A::Error> {
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(None)
    }

    fn visit_unit<E>(self) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_str<E>(self, _: &str) -> Result<Option<String>, E> {
        Ok(None)
    }
}
