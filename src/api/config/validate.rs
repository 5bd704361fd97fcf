//! Validates the keys of a config and converts them to `ValidatedConfig`. Returns the first error,
//! with the key, its value and advice.
//!
//! `derive(Deserialize)` with `deny_unknown_fields` would be shorter, but has these disadvantages:
//!
//! - Its errors print the invalid value, which may be a secret.
//! - Its errors state neither the valid range nor a similar key.
//! - It accepts a node that is listed twice.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde_json::Value;

use crate::api::error::Error;
use crate::types::encoding::entry::MAX_NAME_BYTES;
use crate::types::keyring::{self, Keyring};
use crate::types::membership::versions::{self, MIN_FEATURE_LEVEL};
use crate::types::network::{LEAST_BYTES, LOOPBACK_DATAGRAM};

use super::nodes::{check_directories, check_nodes, is_address, is_comment, name_problem};
use super::numbers;
use super::settings::{MAX_VALUE_BYTES, NodeSettings, RemoteAccess, SecretSource, ValidatedConfig};
use super::values::{
    RawConfig, as_flag, check_key, integer, is_comment_key, one_of, show, type_error,
};

/// The keys of a config.
const KEYS: [&str; 27] = [
    "nodes",
    "cluster",
    "program_version",
    "max_feature_level",
    "data_dir",
    "secret_file",
    "secret",
    "heartbeat_ms",
    "election_timeout_ms",
    "failure_timeout_ms",
    "request_timeout_ms",
    "tick_ms",
    "compare_every_ms",
    "accept_skipped_until",
    "snapshot_every",
    "snapshot_every_bytes",
    "snapshot_bytes_per_second",
    "max_value_bytes",
    "datagram_bytes",
    "segmentation_offload",
    "socket_buffer_bytes",
    "busy_poll_us",
    "inline_apply_ms",
    "bootstrap",
    "remote_clients",
    "accept_joins",
    "remove_after_ms",
];

const DEFAULT_DATA_DIR: &str = "data";
const HEARTBEAT_MS: RangeInclusive<u64> = 1..=60_000;
const MAX_ELECTION_TIMEOUT_MS: u64 = 600_000;
const FAILURE_TIMEOUT_MS: RangeInclusive<u64> = 20..=600_000;
const REQUEST_TIMEOUT_MS: RangeInclusive<u64> = 1..=3_600_000;
const TICK_MS: RangeInclusive<u64> = 10..=3_600_000;
const COMPARE_EVERY_MS: RangeInclusive<u64> = 100..=2_592_000_000;
const REMOVE_AFTER_MS: RangeInclusive<u64> = 100..=2_592_000_000;
const SNAPSHOT_EVERY: RangeInclusive<u64> = 1..=1_000_000_000;
const SNAPSHOT_EVERY_BYTES: RangeInclusive<u64> = 100_000..=1_000_000_000_000;
const SNAPSHOT_BYTES_PER_SECOND: RangeInclusive<u64> = 100_000..=1_000_000_000_000;
/// A buffer must have room for several datagrams of maximum length.
const SOCKET_BUFFER_BYTES: RangeInclusive<u64> = 200_000..=1_000_000_000;
const BUSY_POLL_US: RangeInclusive<u64> = 0..=1_000;
const PROGRAM_VERSION: RangeInclusive<u64> = 0..=u32::MAX as u64;
const FEATURE_LEVEL: RangeInclusive<u64> = MIN_FEATURE_LEVEL as u64..=u32::MAX as u64;
const DATAGRAM_BYTES: RangeInclusive<u64> = LEAST_BYTES as u64..=LOOPBACK_DATAGRAM as u64;
const VALUE_BYTES: RangeInclusive<u64> = 1..=MAX_VALUE_BYTES as u64;

/// Refuses a limit that the cluster would exceed at once, which would close the way back.
fn check_outdated_level(keys: &RawConfig) -> Result<(), Error> {
    let key = "max_feature_level";
    match integer(keys, key, MIN_FEATURE_LEVEL.into(), 0..=u64::MAX) {
        Ok(level) if versions::is_outdated_level(level) => {
            let problem = format!("is {level}, but this release needs level {MIN_FEATURE_LEVEL}");
            let remedy = format!(
                "remove the key. Before a rolling upgrade, wait until the old nodes have level \
                 {MIN_FEATURE_LEVEL}. Otherwise stop all nodes, and upgrade them together"
            );
            Err(Error::config(key, problem, remedy))
        }
        _ => Ok(()),
    }
}

/// Validates a config. Without the key `nodes`, it has the `default_nodes`. Relative paths stay
/// relative.
pub(super) fn validate(
    keys: &RawConfig,
    default_nodes: Option<&[NodeSettings]>,
) -> Result<ValidatedConfig, Error> {
    for key in keys.keys() {
        check_key(key, "", &KEYS)?;
    }
    let nodes = match keys.get("nodes") {
        Some(Value::Object(nodes)) => check_nodes(nodes, "nodes.")?,
        Some(other) => return Err(type_error("nodes", other, "write a map of names to nodes")),
        None => {
            let remedy = "write a map of names to nodes";
            default_nodes.ok_or_else(|| Error::config("nodes", "is missing", remedy))?.to_vec()
        }
    };
    let cluster_name = cluster_name(keys)?;
    let data_dir = data_dir(keys)?;
    let secret = secret(keys)?;
    // With the default directory, the program may still choose memory. See `Config::check_nodes`.
    if keys.contains_key("data_dir") && data_dir.is_some() && keys.contains_key("nodes") {
        check_directories(&nodes)?;
    }
    let heartbeat_ms = integer(keys, "heartbeat_ms", 30, HEARTBEAT_MS)?;
    let (shortest_ms, longest_ms) = election_timeout(keys, heartbeat_ms)?;
    let failure_timeout_ms = failure_timeout(keys, heartbeat_ms)?;
    let request_timeout_ms = integer(keys, "request_timeout_ms", 10_000, REQUEST_TIMEOUT_MS)?;
    let snapshot_every = integer(keys, "snapshot_every", 10_000, SNAPSHOT_EVERY)?;
    let value_bytes = integer(keys, "max_value_bytes", 1 << 20, VALUE_BYTES)?;
    let buffer_bytes = integer(keys, "socket_buffer_bytes", 4 << 20, SOCKET_BUFFER_BYTES)?;
    let busy_poll_us = integer(keys, "busy_poll_us", 100, BUSY_POLL_US)?;
    // The election timeout may be as short as two heartbeat intervals.
    let inline_apply_ms = integer(keys, "inline_apply_ms", 0, 0..=heartbeat_ms / 2)?;
    let optional = |key, range| match keys.contains_key(key) {
        true => integer(keys, key, 0, range).map(Some),
        false => Ok(None),
    };
    let tick_ms = optional("tick_ms", TICK_MS)?;
    let compare_every_ms = optional("compare_every_ms", COMPARE_EVERY_MS)?;
    let accept_skipped_until = integer(keys, "accept_skipped_until", 0, 0..=u64::MAX)?;
    let snapshot_every_bytes = optional("snapshot_every_bytes", SNAPSHOT_EVERY_BYTES)?;
    let snapshot_bytes_per_second =
        optional("snapshot_bytes_per_second", SNAPSHOT_BYTES_PER_SECOND)?;
    let program_version =
        optional("program_version", PROGRAM_VERSION)?.map(|version| version as u32);
    check_outdated_level(keys)?;
    let max_feature_level = optional("max_feature_level", FEATURE_LEVEL)?.map(|level| level as u32);
    let datagram_bytes = optional("datagram_bytes", DATAGRAM_BYTES)?.map(|bytes| bytes as usize);
    let bootstrap = bootstrap(keys)?;
    let segmentation_offload = flag(keys, "segmentation_offload", true)?;
    let remove_after_ms = optional("remove_after_ms", REMOVE_AFTER_MS)?;
    let settings = ValidatedConfig {
        nodes,
        cluster_name,
        program_version,
        max_feature_level,
        data_dir,
        secret,
        heartbeat_us: heartbeat_ms * 1000,
        election_timeout_us: (shortest_ms * 1000, longest_ms * 1000),
        failure_timeout_us: failure_timeout_ms * 1000,
        request_timeout_us: request_timeout_ms * 1000,
        snapshot_every,
        snapshot_pause_us: if keys.contains_key("snapshot_every") { 0 } else { 1_000_000 },
        snapshot_every_bytes,
        has_long_log: !keys.contains_key("snapshot_every") && snapshot_every_bytes.is_none(),
        tick_us: tick_ms.map(|interval_ms| interval_ms * 1000),
        compare_every_us: compare_every_ms.map(|interval_ms| interval_ms * 1000),
        accept_skipped_until,
        snapshot_bytes_per_second,
        socket_buffer_bytes: buffer_bytes as usize,
        busy_poll_us,
        inline_apply_us: inline_apply_ms * 1000,
        max_value_bytes: value_bytes as usize,
        datagram_bytes,
        segmentation_offload,
        bootstrap_by_majority: bootstrap == "majority",
        may_bootstrap: bootstrap != "never",
        remote_clients: remote_clients(keys)?,
        accept_joins: flag(keys, "accept_joins", false)?,
        remove_after_us: remove_after_ms.map(|time_ms| time_ms * 1000),
    };
    settings.check_joins(&Default::default())?;
    Ok(settings)
}

fn flag(keys: &RawConfig, key: &str, default: bool) -> Result<bool, Error> {
    let Some(value) = keys.get(key) else { return Ok(default) };
    as_flag(value).ok_or_else(|| type_error(key, value, "write true or false"))
}

/// Returns the key that cannot be combined with this one, because both set the same thing.
pub(super) fn alternative_key(key: &str) -> Option<&'static str> {
    match key {
        "secret" => Some("secret_file"),
        "secret_file" => Some("secret"),
        _ => None,
    }
}

/// Returns whether the config is a map of names to nodes, as in raft-lite, and not an object with
/// the key `nodes`. A node can also have the name `nodes`.
pub(super) fn is_flat(keys: &RawConfig) -> bool {
    match keys.get("nodes") {
        Some(Value::Object(nodes)) => has_node_fields(nodes),
        Some(_) => false,
        None if keys.iter().any(|(key, value)| is_misnamed_nodes_key(key, value)) => false,
        None => keys.iter().any(|(key, value)| {
            let is_name = !KEYS.contains(&key.as_str()) && !is_comment(key, value);
            value.is_object() || is_name && is_address(value)
        }),
    }
}

/// Returns whether this map is a node, and not a map of nodes that have names such as `host`.
fn has_node_fields(map: &RawConfig) -> bool {
    let is_field = |key| map.get(key).is_some_and(|field| !field.is_object() && !is_address(field));
    is_field("ip") || is_field("host") || is_field("port")
}

/// Returns whether this key has the place of `nodes`, such as `Nodes` or `servers`. Errors must then
/// name this key, and not a node in it.
fn is_misnamed_nodes_key(key: &str, value: &Value) -> bool {
    let Value::Object(map) = value else { return false };
    let is_similar = key.trim().eq_ignore_ascii_case("nodes");
    let has_nodes = map.iter().any(|(name, node)| node.is_object() && !is_comment_key(name));
    !has_node_fields(map) && (is_similar || has_nodes)
}

/// Validates a map of names to nodes.
pub(super) fn check_flat(keys: &RawConfig) -> Result<(), Error> {
    for (key, value) in keys {
        if KEYS.contains(&key.as_str()) && !value.is_object() {
            return Err(Error::config(
                key,
                format!("{} is listed among the nodes", show(value)),
                "move the nodes into a map of their own, next to this key: {\"nodes\": {..}}",
            ));
        }
    }
    check_nodes(keys, "").map(drop)
}

/// Creates the error for a config that is not an object.
pub(super) fn not_an_object(what: &str, value: &Value) -> Error {
    let remedy = "write an object of keys, such as \
                  {\"nodes\": {\"node0\": {\"ip\": \"127.0.0.1\", \"port\": 5565}}}";
    type_error(what, value, remedy)
}

fn remote_clients(keys: &RawConfig) -> Result<Option<RemoteAccess>, Error> {
    let access = match keys.get("remote_clients") {
        None => return Ok(None),
        Some(value) if value == "all" => RemoteAccess::All,
        Some(value) if value == "status" => RemoteAccess::Status,
        Some(value) if value == "none" => RemoteAccess::None,
        Some(other) => {
            return Err(type_error("remote_clients", other, r#"write "all", "status" or "none""#));
        }
    };
    Ok(Some(access))
}

fn bootstrap(keys: &RawConfig) -> Result<&'static str, Error> {
    let key = "bootstrap";
    one_of(keys.get(key), key, ["all", "majority", "never"])
}

fn cluster_name(keys: &RawConfig) -> Result<Option<String>, Error> {
    let key = "cluster";
    let remedy = format!("write a name of 1 to {MAX_NAME_BYTES} bytes, such as \"orders\"");
    match keys.get(key) {
        None => Ok(None),
        Some(Value::String(name)) => match name_problem(name) {
            None => Ok(Some(name.clone())),
            Some(problem) => Err(Error::config(key, problem, remedy)),
        },
        Some(other) => Err(type_error(key, other, &remedy)),
    }
}

fn data_dir(keys: &RawConfig) -> Result<Option<PathBuf>, Error> {
    let remedy = "write the path of a directory, such as \"data\", or false to keep logs in \
                  memory only";
    match keys.get("data_dir") {
        // A config with only addresses cannot run a node.
        None => Ok(keys.contains_key("nodes").then(|| DEFAULT_DATA_DIR.into())),
        Some(value) => match as_flag(value) {
            Some(false) => Ok(None),
            Some(true) => Err(type_error("data_dir", value, remedy)),
            None => path_in(keys, "data_dir", remedy),
        },
    }
}

/// Returns the source of the secret. Errors never contain the secret itself.
fn secret(keys: &RawConfig) -> Result<Option<SecretSource>, Error> {
    let remedy = "write the path of a file that contains the secret, such as \"cluster.key\"";
    let file = path_in(keys, "secret_file", remedy)?;
    // Secrets in place of the path would appear in log messages.
    let is_secret = |line: &str| Keyring::parse([line.trim()]).is_ok();
    let text = file.as_ref().and_then(|path| path.to_str());
    if text.is_some_and(|text| text.lines().any(is_secret)) {
        let problem = "is a secret, and not the path of a file";
        return Err(Error::config("secret_file", problem, "write the secret into a file"));
    }
    let Some(value) = keys.get("secret") else { return Ok(file.map(SecretSource::File)) };
    let error = |problem: String, remedy| Err(Error::config("secret", problem, remedy));
    if file.is_some() {
        let problem = "cannot be combined with secret_file".to_string();
        return error(problem, "remove one of the two keys");
    }
    let texts: Option<Vec<&str>> = match value {
        _ if as_flag(value) == Some(false) => return Ok(None),
        Value::String(text) => Some(vec![text]),
        Value::Array(texts) => texts.iter().map(Value::as_str).collect(),
        _ => None,
    };
    let Some(texts) = texts else {
        return error("is not a string or a list of strings".to_string(), keyring::REMEDY);
    };
    match Keyring::parse(texts.into_iter().map(str::trim)) {
        Ok(secrets) => Ok(Some(SecretSource::Config(secrets))),
        Err(problem) => error(problem, keyring::REMEDY),
    }
}

/// Returns the path with this key, if there is one.
fn path_in(keys: &RawConfig, key: &str, remedy: &str) -> Result<Option<PathBuf>, Error> {
    let text = match keys.get(key) {
        None => return Ok(None),
        Some(Value::String(text)) => text,
        Some(other) => return Err(type_error(key, other, remedy)),
    };
    if text.is_empty() {
        return Err(Error::config(key, "\"\" is not a path", remedy));
    }
    if text.contains('\0') {
        let problem = format!("{} contains a zero byte", show(&keys[key]));
        return Err(Error::config(key, problem, remedy));
    }
    let path = PathBuf::from(text);
    if path.starts_with("~") {
        let problem = format!("{} does not refer to the home directory", show(&keys[key]));
        return Err(Error::config(key, problem, "write the full path instead of ~"));
    }
    Ok(Some(path))
}

fn election_timeout(keys: &RawConfig, heartbeat_ms: u64) -> Result<(u64, u64), Error> {
    let key = "election_timeout_ms";
    let remedy = "write the minimum and the maximum in milliseconds, such as [150, 300]";
    let ms = |value| numbers::in_unit_of(key, value);
    let (shortest, longest) = match keys.get(key) {
        None if 2 * heartbeat_ms <= 150 => (150, 300),
        None => (5 * heartbeat_ms, 10 * heartbeat_ms),
        Some(Value::Array(pair)) if pair.len() == 2 => match (ms(&pair[0]), ms(&pair[1])) {
            (Some(shortest), Some(longest)) => (shortest, longest),
            _ => return Err(type_error(key, &keys[key], remedy)),
        },
        Some(other) => return Err(type_error(key, other, remedy)),
    };
    let problem = match () {
        _ if longest < shortest => "has a maximum below its minimum".to_string(),
        _ if longest > MAX_ELECTION_TIMEOUT_MS => {
            format!("exceeds {MAX_ELECTION_TIMEOUT_MS} ms")
        }
        _ if shortest < 2 * heartbeat_ms => {
            format!("has a minimum below two heartbeat intervals (heartbeat_ms is {heartbeat_ms})")
        }
        _ if longest - shortest < heartbeat_ms => format!(
            "is too narrow, so nodes would start elections at the same time (heartbeat_ms is \
             {heartbeat_ms})"
        ),
        _ => return Ok((shortest, longest)),
    };
    Err(Error::config(
        key,
        format!("[{shortest}, {longest}] {problem}"),
        format!(
            "write [minimum, maximum], with a minimum of at least 2 * heartbeat_ms ({}), and a \
             maximum that is at least heartbeat_ms greater and at most {}, for example [{}, {}]",
            2 * heartbeat_ms,
            MAX_ELECTION_TIMEOUT_MS,
            5 * heartbeat_ms,
            10 * heartbeat_ms
        ),
    ))
}

/// Returns the failure timeout. Its minimum of four heartbeat intervals allows for two missed
/// heartbeats and a probe of the member.
fn failure_timeout(keys: &RawConfig, heartbeat_ms: u64) -> Result<u64, Error> {
    let key = "failure_timeout_ms";
    let default = (6 * heartbeat_ms).max(200);
    let timeout = integer(keys, key, default, FAILURE_TIMEOUT_MS)?;
    if timeout >= 4 * heartbeat_ms {
        return Ok(timeout);
    }
    Err(Error::config(
        key,
        format!(
            "{timeout} is shorter than four heartbeat intervals (heartbeat_ms is {heartbeat_ms})"
        ),
        format!("write at least {}, or reduce heartbeat_ms", 4 * heartbeat_ms),
    ))
}
