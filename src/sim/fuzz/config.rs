//! Fuzzes the config file.

use std::collections::BTreeSet;
use std::path::{self, Path};

use serde_json::{Value, json};

use crate::api::config::{Config, MAX_VALUE_BYTES, NodeSettings, SecretSource, ValidatedConfig};
use crate::api::error::Error;
use crate::engine::{Applier, Engine, EngineConfig, EngineOutput};
use crate::raft::PersistedState;
use crate::rsm::ReplicatedState;
use crate::types::ids::{BootId, NodeId, NodeInstance, Time};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::MIN_FEATURE_LEVEL;
use crate::types::rng::Seed;

/// Maximum length of an error message, in bytes.
const MAX_ERROR_BYTES: usize = 12_000;

/// Loads the input as a config file.
///
/// The result is either an error or a valid config. An error names the file and the key, and its
/// text has a limited length. A valid config follows all rules of the file format, stays the same
/// when it is saved and loaded again, and can be used to start nodes. The nodes run in memory, so
/// that the fuzzer never writes to the `data_dir` in the file.
pub fn config(input: &[u8]) {
    let path = Path::new("etc/the-file.json");
    let config = match Config::parse_file(input, path) {
        Ok(config) => config,
        Err(error) => return check_error(&error),
    };
    check_rules(config.settings());
    let shown = format!("{config:?}");
    assert!(shown.contains("heartbeat_us"), "{shown}");
    let keys = Value::Object(config.keys().clone());
    let written = serde_json::to_vec(&keys).expect("the keys are valid JSON");
    let assert_same = |other: Result<Config, Error>, when: &str| {
        let other = other.unwrap_or_else(|error| panic!("{when}, the config is rejected: {error}"));
        assert_eq!(other.settings(), config.settings(), "{when}, the config changes");
    };
    assert_same(Config::parse_file(&written, path), "after it is saved and loaded again");
    assert_same(config.clone().with(json!({})), "after an empty change");
    let in_memory_config = in_memory(&config);
    check_data_dir(&in_memory_config);
    // Only a node checks the names for the default directory.
    if config.keys().contains_key("data_dir") || config.check_nodes().is_ok() {
        check_directories(config.settings());
    }
    for name in config.names() {
        config.check_names(name).expect("the config contains this node");
        assert!(config.address(name).is_some(), "{name:?}");
        assert_eq!(config.node_dir(name).is_some(), config.settings().data_dir.is_some());
    }
    let nodes = &config.settings().nodes;
    for node in [&nodes[0], &nodes[nodes.len() - 1]] {
        check_start(&in_memory_config, &node.name);
    }
}

/// Loads the config from a value instead of a file, and returns it for logs in memory. Asserts that
/// nothing else changes, and that a relative `data_dir` refers to the directory of the config file
/// or, without a file, to the working directory.
fn in_memory(config: &Config) -> Config {
    let mut keys = config.keys().clone();
    let from_value =
        Config::try_from(Value::Object(keys.clone())).expect("the keys are also valid as a value");
    let data_dir = keys.insert("data_dir".to_string(), json!(false)).unwrap_or(json!("data"));
    let data_dir = Some(data_dir).filter(|value| *value != json!(false));
    let config = config.settings();
    assert_eq!(data_dir.is_some(), config.data_dir.is_some());
    if let Some(data_dir) = &data_dir {
        let text = data_dir.as_str().expect("the path is a string");
        let relative_to = |dir: &str| path::absolute(Path::new(dir).join(text)).ok();
        assert_eq!(
            config.data_dir,
            relative_to("etc"),
            "{text:?} must be relative to the config file"
        );
        assert_eq!(
            from_value.settings().data_dir,
            relative_to(""),
            "{text:?} must be relative to the working directory"
        );
    }
    let in_memory_config =
        Config::try_from(Value::Object(keys)).expect("the config is valid for logs in memory");
    let expected = ValidatedConfig { data_dir: None, ..config.clone() };
    assert_eq!(*in_memory_config.settings(), expected);
    assert_eq!(ValidatedConfig { data_dir: None, ..from_value.settings().clone() }, expected);
    in_memory_config
}

/// Asserts that `data_dir` is accepted if and only if each node can have a directory with its name.
fn check_data_dir(in_memory_config: &Config) {
    let names: Vec<&str> = in_memory_config.names().collect();
    match in_memory_config.clone().with(json!({"data_dir": "data", "snapshot_every": 1})) {
        Ok(kept) => {
            check_rules(kept.settings());
            check_directories(kept.settings());
            assert_eq!(kept.settings().snapshot_every, 1);
        }
        Err(Error::Config { key, .. }) => {
            assert!(key.starts_with("nodes.") && !are_directory_names(&names), "{key}: {names:?}");
        }
        Err(other) => panic!("not a config error: {other:?}"),
    }
}

/// Returns whether each name is a valid directory name, and all names are different on a file
/// system that ignores case.
fn are_directory_names(names: &[&str]) -> bool {
    let is_plain = |name: &&str| !name.contains(['/', '\\', '\0']) && !name.starts_with('.');
    let folded: BTreeSet<String> =
        names.iter().map(|name| name.to_uppercase().to_lowercase()).collect();
    names.iter().all(is_plain) && folded.len() == names.len()
}

fn check_error(error: &Error) {
    let Error::Config { key, problem, remedy } = error else {
        panic!("not a config error: {error:?}");
    };
    assert!(!key.is_empty() && !problem.is_empty() && !remedy.is_empty(), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("the-file.json"), "the error does not name the file: {text}");
    assert!(text.len() < MAX_ERROR_BYTES, "the error has {} bytes", text.len());
}

/// Asserts the rules of the config file.
fn check_rules(settings: &ValidatedConfig) {
    let ValidatedConfig {
        nodes,
        cluster_name,
        program_version: _,
        max_feature_level,
        data_dir,
        secret,
        heartbeat_us,
        election_timeout_us: (shortest, longest),
        failure_timeout_us,
        request_timeout_us,
        snapshot_every,
        snapshot_pause_us: _,
        snapshot_every_bytes: _,
        has_long_log: _,
        socket_buffer_bytes: _,
        busy_poll_us: _,
        inline_apply_us: _,
        tick_us,
        max_value_bytes,
        datagram_bytes,
        snapshot_bytes_per_second: _,
        bootstrap_by_majority: _,
        may_bootstrap: _,
        segmentation_offload: _,
        remote_clients: _,
        compare_every_us: _,
        accept_skipped_until: _,
        accept_joins: _,
        remove_after_us: _,
    } = settings;
    assert!((1..=256).contains(&nodes.len()));
    assert!(nodes.is_sorted_by(|a, b| a.name < b.name), "{nodes:?}");
    assert!((1..=9).contains(&nodes.iter().filter(|node| node.voter).count()), "{nodes:?}");
    let addresses: BTreeSet<_> = nodes.iter().map(|node| &node.address).collect();
    assert_eq!(addresses.len(), nodes.len(), "{nodes:?}");
    for NodeSettings { name, address, listen, .. } in nodes {
        assert!(listen.is_none_or(|listen| listen.port() > 0), "{listen:?}");
        assert!((1..=64).contains(&name.len()) && !name.contains(char::is_control), "{name:?}");
        assert!(address.port() > 0, "{address}");
        match address {
            NodeAddress::Ip(address) => {
                let ip = address.ip();
                assert!(!ip.is_unspecified() && !ip.is_multicast(), "{address}");
                assert_eq!(ip, ip.to_canonical());
            }
            NodeAddress::Host(name, _) => {
                assert!((1..=253).contains(&name.len()) && name.is_ascii(), "{name}");
            }
        }
    }
    let ips = nodes.iter().filter_map(|node| node.address.socket_addr());
    assert!(ips.clone().all(|ip| ip.is_ipv4()) || ips.clone().all(|ip| ip.is_ipv6()), "{nodes:?}");
    let cluster_name_bytes = cluster_name.as_ref().map_or(1, String::len);
    assert!((1..=64).contains(&cluster_name_bytes), "{cluster_name:?}");
    let ms = 1_000;
    assert!((ms..=60_000 * ms).contains(heartbeat_us), "{settings:?}");
    assert!(*shortest >= 2 * heartbeat_us && *longest >= shortest + heartbeat_us, "{settings:?}");
    assert!(*longest <= 600_000 * ms, "{settings:?}");
    assert!((20 * ms..=600_000 * ms).contains(failure_timeout_us), "{settings:?}");
    assert!(*failure_timeout_us >= 4 * heartbeat_us, "{settings:?}");
    assert!((ms..=3_600_000 * ms).contains(request_timeout_us), "{settings:?}");
    assert!((1..=1_000_000_000).contains(snapshot_every), "{settings:?}");
    assert!(tick_us.is_none_or(|us| (10 * ms..=3_600_000 * ms).contains(&us)), "{settings:?}");
    assert!((1..=MAX_VALUE_BYTES).contains(max_value_bytes), "{settings:?}");
    assert!(datagram_bytes.is_none_or(|bytes| (512..=60_000).contains(&bytes)), "{settings:?}");
    assert!(max_feature_level.is_none_or(|level| level >= MIN_FEATURE_LEVEL), "{settings:?}");
    if let Some(SecretSource::File(path)) = secret {
        assert!(path.is_absolute(), "{settings:?}");
    }
    assert!(data_dir.as_deref().is_none_or(Path::is_absolute), "{settings:?}");
}

/// Asserts that each node has its own directory, directly in `data_dir`.
fn check_directories(settings: &ValidatedConfig) {
    if let Some(data_dir) = &settings.data_dir {
        let names: Vec<&str> = settings.nodes.iter().map(|node| node.name.as_str()).collect();
        assert!(are_directory_names(&names), "{settings:?}");
        for name in names {
            assert_eq!(data_dir.join(name).parent(), Some(data_dir.as_path()), "{name:?}");
        }
    }
}

/// Asserts that a node with this config sends its first datagrams to the IP addresses of all nodes
/// that it has to contact, and to no other address.
fn check_start(config: &Config, name: &str) {
    let engine_config = EngineConfig::for_node(config, name, None, false, 0)
        .expect("the config contains this node");
    let is_voter = engine_config.cluster.own.voter;
    // A learner contacts the voters first, and other learners only later.
    let others = config.settings().nodes.iter();
    let others = others.filter(|node| node.name != name && (is_voter || node.voter));
    let addresses: BTreeSet<_> = others.filter_map(|other| other.address.socket_addr()).collect();
    let instance = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
    let applier = Applier::here(ReplicatedState::new(name, instance, None, Vec::new()));
    let saved = PersistedState::empty(instance.node_id);
    let mut engine: Engine<u64> =
        Engine::new(engine_config, saved, instance.boot_id, Seed::default(), applier, Time(1));
    let mut output = EngineOutput::default();
    engine.tick(Time(1));
    engine.flush(&mut output, Time(1));
    let receivers: Vec<_> = output.datagrams.iter().map(|batch| batch.to).collect();
    assert_eq!(receivers.len(), addresses.len());
    assert!(receivers.iter().all(|to| addresses.contains(to)), "{receivers:?}");
}
