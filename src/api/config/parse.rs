//! Reads and parses config files, and creates the keys for nodes that a program passes to
//! `Config::new`.

use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Map, Value, json};

use crate::api::error::Error;
use crate::types::membership::address::NodeAddress;

use super::addresses;
use super::deserialize::read_keys;
use super::text;
use super::values::{self, duplicate_error};

/// Maximum size of a config file. A larger file is certainly not a config file.
const MAX_FILE_BYTES: u64 = 1 << 20;

const JSON_EXAMPLE: &str = r#"{"nodes": {"node0": {"ip": "127.0.0.1", "port": 5565}}}"#;

/// Parses the contents of the file at this path: JSON with comments and trailing commas. Duplicate
/// keys are errors.
pub(super) fn parse_keys(bytes: &[u8], path: &Path) -> Result<Value, Error> {
    let file_name = display_path(path);
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(Error::config(
            file_name,
            format!("the file is larger than {MAX_FILE_BYTES} bytes"),
            "pass the path of a JSON file with the nodes",
        ));
    }
    let problem = match text::decode(bytes).and_then(|text| parse_json(&text)) {
        Ok(keys) => return keys,
        Err(problem) => problem,
    };
    let remedy = match problem.starts_with("invalid escape") {
        true => "write each \\ of a path as \\\\ or as /".to_string(),
        false => format!(
            "the file must be JSON (not TOML or YAML) in {}, such as {JSON_EXAMPLE}",
            text::ENCODINGS
        ),
    };
    Err(Error::config(file_name, format!("not JSON: {problem}"), remedy))
}

/// Parses JSON with comments. The outer error is a syntax error with its line and column, but
/// without a part of the text. The inner error names a duplicate key.
fn parse_json(text: &str) -> Result<Result<Value, Error>, String> {
    let json = strip_comments(text)?;
    let mut parser = serde_json::Deserializer::from_slice(&json);
    let keys = read_keys(&mut parser).and_then(|keys| parser.end().map(|()| keys));
    keys.map_err(|error| error.to_string())
}

/// Replaces comments and trailing commas with spaces. All other bytes keep their line and column.
fn strip_comments(text: &str) -> Result<Vec<u8>, String> {
    let original = text.as_bytes();
    // The library accepts a comment that is not closed. Such a comment erases the added digit.
    let mut json = [original, b"\n0"].concat();
    if json_strip_comments::strip_slice(&mut json).is_err() {
        let is_erased_slash = |at: &usize| original[*at] == b'/' && json[*at] != b'/';
        let offset = (0..original.len()).rfind(is_erased_slash).unwrap_or(0);
        return Err(format!("unexpected / at {}", text::position(original, offset)));
    }
    if json.last() != Some(&b'0') {
        let closed = text.rfind("*/").unwrap_or(0);
        let is_start = |at: &usize| original[*at..].starts_with(b"/*") && json[*at] != b'/';
        let offset = (closed..original.len()).find(is_start).unwrap_or(closed);
        return Err(format!("the comment at {} has no end", text::position(original, offset)));
    }
    let keep_line_feed = |(old, new): (&u8, u8)| if *old == b'\n' { b'\n' } else { new };
    Ok(original.iter().zip(json).map(keep_line_feed).collect())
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

/// Returns whether the directory of this path is no place for data: the config comes from a pipe, or
/// through a file descriptor such as `/dev/stdin`, even if that is redirected from a file.
pub(super) fn is_stream(path: &Path) -> bool {
    let is_descriptor = |dir: &Path| {
        dir == Path::new("/dev") || dir == Path::new("/dev/fd") || dir.starts_with("/proc")
    };
    path.parent().is_some_and(is_descriptor) || path.metadata().is_ok_and(|it| !it.is_file())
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
    if !path.exists() && path.to_str().is_some_and(addresses::is_list) {
        return Err(Error::config(
            display_path(path),
            "there is no such file, and a single text is always a path",
            "pass addresses as a list, such as [\"10.0.0.1:5565\", \"10.0.0.2:5565\"], or with \
             --nodes to the program kontiki",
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
