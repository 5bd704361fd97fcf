//! A config with only its nodes loses no data, and does not expose the cluster to a network.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{env, fs};

use kontiki::{Config, Error, RaftNode, Remote, Request};
use serde_json::{Value, json};

use crate::common::single::start_node;
use crate::common::temp_dir::TempDir;
use crate::common::{address, ask, state, until};

const SECRET: &str = "3c9d1f7a5be2486091c7d3f0a8b46e215d7f09c3e1a6b8427f5d03e9c4a1b6d8";

fn load(folder: &TempDir, keys: Value) -> Config {
    let file = folder.path().join("cluster.json");
    fs::write(&file, keys.to_string()).expect("a new file");
    Config::load(file).expect("a valid config")
}

fn file_names(dir: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(dir).expect("a directory");
    let mut names = Vec::from_iter(files.map(|it| PathBuf::from(it.unwrap().file_name())));
    names.sort();
    names
}

#[track_caller]
fn assert_refused(config: Config, name: &str, words: &[&str]) {
    let text = format!("{:#}", RaftNode::new(config, name).expect_err("a refusal"));
    assert!(words.iter().all(|word| text.contains(word)), "{text}");
}

#[test]
fn acknowledged_writes_survive_a_restart_of_all_nodes() {
    let folder = TempDir::new();
    let names = ["a", "b", "c"];
    let nodes = Value::from_iter(names.map(|name| (name, address().to_string())));
    let config = load(&folder, json!({ "nodes": nodes }));
    let start = || names.map(|name| start_node(&config, name));
    ask(&start()[0], json!("kept"));
    assert_eq!(state(&start()[1]), "kept");
    assert_eq!(file_names(&folder.path().join("data")), names.map(PathBuf::from));
}

#[test]
fn without_a_file_the_data_is_in_the_current_directory() {
    let nodes = json!({"nodes": {"a": "127.0.0.1:1"}});
    for config in [
        Config::new([("a", "127.0.0.1:1")]),
        Config::try_from(&nodes),
        Config::from_addresses(["127.0.0.1:1"]).and_then(|config| config.with(nodes.clone())),
    ] {
        let expected = env::current_dir().unwrap().join("data/a");
        assert_eq!(config.unwrap().node_dir("a"), Some(expected));
    }
}

#[test]
fn data_dir_false_and_local_configs_choose_memory() {
    let folder = TempDir::new();
    let nodes = json!({"a": address().to_string()});
    for config in [
        load(&folder, json!({"nodes": nodes, "data_dir": false})),
        load(&folder, json!({ "nodes": nodes })).with(json!({"data_dir": false})).unwrap(),
        Config::local(["a"]).unwrap(),
    ] {
        let config = config.with(json!({"heartbeat_ms": 20})).unwrap();
        assert_eq!(config.node_dir("a"), None);
        ask(&start_node(&config, "a"), json!(1));
    }
    assert_eq!(file_names(folder.path()), [Path::new("cluster.json")]);
}

#[test]
fn a_promoted_learner_keeps_its_log() {
    let folder = TempDir::new();
    let at = address();
    let nodes = json!({"a": address().to_string(), "b": {"ip": at, "role": "learner"}});
    let config = load(&folder, json!({ "nodes": nodes }));
    let start = || ["a", "b"].map(|name| start_node(&config, name));
    let nodes = start();
    ask(&nodes[0], Request::add_member("b", at));
    until("the promotion", || nodes[1].check_committed_entry().is_voter());
    ask(&nodes[0], json!("kept"));
    drop(nodes);
    assert_eq!(state(&start()[1]), "kept");
}

/// A worker can have a new name at each start, so its directories would fill the disk.
#[test]
fn a_worker_has_a_directory_only_with_data_dir() {
    let folder = TempDir::new();
    let config =
        load(&folder, json!({"nodes": {"a": address().to_string()}, "accept_joins": true}));
    let joining = config.clone().join_as("pod/1", address()).unwrap();
    let _voter = start_node(&joining, "a");
    ask(&start_node(&joining, "pod/1"), json!(1));
    let data = folder.path().join("data");
    assert_eq!(file_names(&data), [Path::new("a")]);
    let durable = config.data_dir(&data).and_then(|it| it.join_as("w", address())).unwrap();
    ask(&start_node(&durable, "w"), json!(2));
    assert_eq!(file_names(&data), ["a", "w"].map(PathBuf::from));
}

#[test]
fn a_name_that_is_no_directory_name_needs_memory() {
    let folder = TempDir::new();
    let config = load(&folder, json!({"nodes": {"../a": address().to_string()}}));
    assert_refused(config.clone(), "../a", &["starts with a dot", r#""data_dir": false"#]);
    RaftNode::new(config.with(json!({"data_dir": false})).unwrap(), "../a").unwrap();
    assert_eq!(file_names(folder.path()), [Path::new("cluster.json")]);
}

/// A file takes the place of the directory, because permissions do not stop root.
#[test]
fn the_error_for_an_unwritable_directory_contains_the_remedy() {
    let folder = TempDir::new();
    let config = load(&folder, json!({"nodes": {"a": address().to_string()}}));
    let data = folder.path().join("data");
    fs::write(&data, "").expect("a new file");
    assert_refused(config, "a", &[data.to_str().unwrap(), "set data_dir to a writable directory"]);
}

/// No node of this test gets a socket, and a remote client sends nothing before its first request.
#[test]
fn a_network_needs_a_secret_unless_the_config_declines_it() {
    let folder = TempDir::new();
    let (own, far) = (address().to_string(), "192.0.2.1:5565");
    let with_nodes = |nodes: Value| load(&folder, json!({ "nodes": nodes }));
    let local = with_nodes(json!({ "a": own }));
    let far_worker = local.clone().join_as("w", far.parse::<SocketAddr>().unwrap()).unwrap();
    for (config, name, cause) in [
        (with_nodes(json!({"a": far})), "a", far),
        (with_nodes(json!({"a": own, "b": far})), "a", far),
        (with_nodes(json!({"a": own, "b": {"ip": far, "role": "learner"}})), "a", far),
        (with_nodes(json!({"a": {"ip": far, "listen": own}})), "a", far),
        (with_nodes(json!({"a": {"ip": own, "listen": "0.0.0.0"}})), "a", "0.0.0.0"),
        (local.listen_at("a", "[::]:5565".parse().unwrap()), "a", "[::]:5565"),
        (with_nodes(json!({"a": "a.example:5565"})), "a", "a.example"),
        (with_nodes(json!({"a": "localhost:5565"})), "a", "write 127.0.0.1"),
        (far_worker, "w", far),
    ] {
        assert_refused(config.clone(), name, &[cause, "secret_file", r#""secret": false"#]);
        Remote::connect(&config).expect("the nodes decide on the access of a client");
    }
    assert_eq!(file_names(folder.path()), [Path::new("cluster.json")]);

    let [own, public] = [address(), far.parse().unwrap()];
    let config = with_nodes(json!({"a": {"ip": public, "listen": own}}));
    for secret in [json!(false), json!(SECRET)] {
        RaftNode::new(config.clone().with(json!({ "secret": secret })).unwrap(), "a").unwrap();
    }
    RaftNode::new(with_nodes(json!({"a": {"host": "localhost:1", "listen": own}})), "a").unwrap();
}

#[test]
fn secret_false_neither_hides_a_secret_file_nor_admits_workers() {
    let nodes = json!({"a": "192.0.2.1:5565"});
    for (keys, at) in [
        (json!({"nodes": nodes, "secret": false, "secret_file": "key"}), "secret"),
        (json!({"nodes": nodes, "secret": false, "accept_joins": true}), "accept_joins"),
        (json!({"nodes": nodes, "secret": true}), "secret"),
        (json!({"nodes": nodes, "data_dir": true}), "data_dir"),
    ] {
        let error = Config::try_from(keys).unwrap_err();
        assert!(matches!(&error, Error::Config { key, .. } if key == at), "{error}");
    }
}
