//! A node uses only its own directory, and keeps it.

use std::fs;

use kontiki::{Config, RaftNode, Remote, Request};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::single::start_node;
use crate::common::temp_dir::TempDir;
use crate::common::{ClusterBuilder, address, ask, ms, rejection_reason, state, until};

fn write_config(folder: &TempDir, mut keys: Value) -> Result<Config, kontiki::Error> {
    keys["nodes"] = json!({"a": address().to_string()});
    let path = folder.path().join("cluster.json");
    fs::write(&path, keys.to_string()).unwrap();
    Config::load(path)
}

#[test]
fn a_directory_refuses_another_name_of_its_cluster_until_its_file_is_deleted() {
    let names = [json!({}), json!({"cluster": "production"}), json!({"cluster": "staging"})];
    for (first, second) in [(0, 1), (1, 0), (1, 2)] {
        let folder = TempDir::new();
        let config = |name: usize| write_config(&folder, names[name].clone()).unwrap();
        drop(RaftNode::new(config(second), "a").expect("an empty log has no name yet"));
        ask(&start_node(&config(first), "a"), "kept");

        let error = RaftNode::new(config(second), "a").unwrap_err().to_string();
        assert!(error.contains("production") && error.contains("its own data_dir"), "{error}");
        assert_eq!(state(&start_node(&config(first), "a")), "kept");
        fs::remove_file(folder.path().join("data/a/cluster")).unwrap();
        assert_eq!(state(&start_node(&config(second), "a")), "kept");
    }
}

#[test]
#[cfg(unix)]
fn a_node_keeps_its_directory_when_a_link_to_it_changes() {
    let folder = TempDir::new();
    let link = folder.path().join("current");
    let point_to = |release: &str| {
        fs::create_dir(folder.path().join(release)).unwrap();
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(release, &link).unwrap();
    };
    point_to("first");
    let keys = json!({"data_dir": link.join("data"), "snapshot_every": 10});
    let node = start_node(&write_config(&folder, keys).unwrap(), "a");
    ask(&node, "first");
    point_to("second");
    (0..50).for_each(|number| drop(ask(&node, number)));
    node.stop();
    node.start().unwrap();
    assert_eq!(state(&node), 49);
    assert_eq!(fs::read_dir(&link).unwrap().count(), 0);
}

#[test]
fn the_text_false_keeps_the_log_in_memory_unless_such_a_directory_has_data() {
    let folder = TempDir::new();
    let load = |data_dir: &str| write_config(&folder, json!({ "data_dir": data_dir }));
    assert_eq!(load("false").unwrap().node_dir("a"), None);
    assert!(load("true").is_err());
    ask(&start_node(&load("./false").unwrap(), "a"), 1);
    let error = load("false").unwrap_err().to_string();
    assert!(error.contains("./false"), "{error}");
    let path = load("data").unwrap().data_dir("false").unwrap().node_dir("a");
    assert!(path.is_some_and(|it| it.ends_with("false/a")));
}

#[test]
fn a_cluster_on_disk_makes_no_voter_of_a_log_in_memory() {
    let keys = json!({"accept_joins": true});
    let cluster = ClusterBuilder::voters(1).durable().keys(keys).start();
    let in_memory = cluster.configs[0].clone().with(json!({"data_dir": false})).unwrap();
    let (worker, new) = (address(), address());
    let _worker = start_node(&in_memory.clone().join_as("worker", worker).unwrap(), "worker");
    let nodes = json!({"node0": cluster.addresses[0].to_string(), "new": new.to_string()});
    let _new = start_node(&in_memory.with(json!({ "nodes": nodes })).unwrap(), "new");
    until("the worker", || cluster.status_of(0).members.len() == 2);
    for (name, address) in [("worker", worker), ("new", new)] {
        until("the refusal", || {
            rejection_reason(cluster.node(0), Request::add_member(name, address)).contains("memory")
        });
    }
    assert_eq!(cluster.voters(0), ["node0"]);
}

#[test]
fn a_voter_that_returns_without_its_disk_stays_a_learner() {
    captured_log();
    let mut cluster = ClusterBuilder::voters(3).named("diskless").durable().start();
    cluster.commit_everywhere(0, json!(1));
    cluster.drop_node(2);
    cluster.configs[2] = cluster.configs[2].clone().with(json!({"data_dir": false})).unwrap();
    cluster.restart(2);
    (0..50).for_each(|number| _ = cluster.commit_everywhere(2, json!(number)));
    assert_eq!(cluster.voters(2), ["diskless0", "diskless1"]);
    until("the warning", || {
        captured_log().iter().any(|(_, line)| line.contains("diskless2 keeps its log"))
    });
}

#[test]
fn only_a_secret_of_its_own_replaces_the_name_of_a_cluster_for_a_client() {
    let own = json!({"secret": "0123456789abcdef".repeat(4)});
    for (keys, is_served) in [(json!({}), false), (own, true)] {
        let folder = TempDir::new();
        let unnamed = write_config(&folder, keys).unwrap();
        let node = start_node(&unnamed.clone().with(json!({"cluster": "shop"})).unwrap(), "a");
        ask(&node, 1);
        let remote = Remote::connect(unnamed).unwrap();
        until("the answer", || match remote.wait_ready(ms(1_000)) {
            Ok(()) if !is_served => panic!("the client has reached another cluster"),
            Ok(()) => true,
            Err(error) => !is_served && error.to_string().contains("key cluster"),
        });
    }
}
