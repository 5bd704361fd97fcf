//! Upgrades of a cluster from release 0.1.0 while clients send requests. `KONTIKI_PREVIOUS_NODE` is
//! the example `node` of that release (`.ci/build-release`). Without it, both versions are this
//! build.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use serde_json::{Value, json};

use crate::common::processes::{Cluster, NAMES, Node, wait_until};
use crate::common::program::program;

/// Longest time without a commit while a node is replaced. An election takes less than half a
/// second, but the machine may be busy.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// Start of the log message with which a leader raises the versions of the cluster.
const VERSIONS_RISE: &str = "all members support";

fn previous_program() -> PathBuf {
    env::var_os("KONTIKI_PREVIOUS_NODE").map_or_else(program, PathBuf::from)
}

fn start(cluster: &Cluster, name: &'static str, program: &Path) -> Node {
    let mut command = Command::new(program);
    command.args(cluster.arguments(name)).env("RUST_LOG", format!("debug/{VERSIONS_RISE}"));
    Node::spawn(name, &mut command)
}

/// Commits values one after another until `is_over`. Returns their number, and the longest time
/// between two replies.
fn commit_until(node: &mut Node, is_over: impl Fn() -> bool) -> (usize, Duration) {
    let mut longest = Duration::ZERO;
    let mut number = 0;
    while !is_over() || number < 20 {
        let asked = Instant::now();
        node.ask(&format!("\"{} {number}\"", node.name), "ok ");
        longest = longest.max(asked.elapsed());
        number += 1;
    }
    (number, longest)
}

/// Three nodes that start with the previous release.
struct Upgrade {
    nodes: [Node; 3],
    cluster: Cluster,
    acknowledged: usize,
}

impl Upgrade {
    fn new(keys: Value) -> Upgrade {
        let cluster = Cluster::new(keys).durable();
        let mut nodes = NAMES.map(|name| start(&cluster, name, &previous_program()));
        nodes[0].ask(":id first \"first\"", "ok ");
        Upgrade { nodes, cluster, acknowledged: 1 }
    }

    /// Restarts a node with this program while another node commits values. Calls `while_stopped`
    /// with the directory of the node.
    fn replace(&mut self, replaced: usize, program: &Path, while_stopped: fn(&Path)) {
        let cluster = &self.cluster;
        let [node, client] = self
            .nodes
            .get_disjoint_mut([replaced, (replaced + 1) % NAMES.len()])
            .expect("two different nodes");
        let (count, pause) = thread::scope(|scope| {
            let replacement = scope.spawn(|| {
                assert_eq!(node.close_and_wait(), Some(0), "{}", node.last_output());
                while_stopped(&cluster.folder(node.name));
                *node = start(cluster, node.name, program);
                wait_until("the replaced node to follow", [&*node], || node.leader().is_some());
            });
            commit_until(client, || replacement.is_finished())
        });
        self.acknowledged += count;
        assert!(pause < MAX_PAUSE, "no commit for {pause:?}");
    }

    fn replace_all(&mut self, program: &Path) {
        (0..NAMES.len()).for_each(|replaced| self.replace(replaced, program, |_| {}));
    }

    /// Upgrades all nodes, and waits until the leader has raised the versions of the cluster. A new
    /// program version makes it do so even if the feature level stays the same.
    fn upgrade_and_raise_versions(&mut self) {
        let text = fs::read(&self.cluster.file).expect("the config");
        let mut config: Value = serde_json::from_slice(&text).expect("JSON");
        config["program_version"] = json!(1);
        fs::write(&self.cluster.file, config.to_string()).expect("a writable config");
        self.replace_all(&program());
        wait_until("the versions to rise", &self.nodes, || {
            let is_rise = |line: &str| line.contains(VERSIONS_RISE) && line.contains("version 1");
            self.nodes.iter().any(|node| node.find(0, is_rise).is_some())
        });
        self.acknowledged += commit_until(&mut self.nodes[0], || true).0;
    }

    /// Verifies that each node has printed all acknowledged values since its last start.
    fn assert_nothing_is_lost(mut self) {
        self.nodes[0].ask("\"last\"", "ok ");
        let nodes = &self.nodes;
        wait_until("all nodes to have the last value", nodes, || {
            nodes.iter().all(|node| node.find(0, |line| line.ends_with(": \"last\"")).is_some())
        });
        let committed = nodes[0].committed();
        assert_eq!(committed.len(), self.acknowledged + 1);
        assert!(nodes.iter().all(|node| node.committed() == committed));
    }
}

#[test]
fn a_rolling_upgrade_loses_nothing_and_does_not_interrupt_clients() {
    let mut upgrade = Upgrade::new(json!({}));
    upgrade.upgrade_and_raise_versions();
    // Each node reads a log with the entries of both releases.
    upgrade.replace_all(&program());
    upgrade.assert_nothing_is_lost();
}

#[test]
fn with_max_feature_level_all_nodes_can_return_to_the_previous_release() {
    let mut upgrade = Upgrade::new(json!({"max_feature_level": 1}));
    upgrade.upgrade_and_raise_versions();
    upgrade.replace_all(&previous_program());
    upgrade.replace_all(&program());
    upgrade.assert_nothing_is_lost();
}

/// A node without a log receives the snapshot of the other release, and a node with a log reads the
/// snapshot file of the other release.
#[test]
fn with_max_feature_level_each_release_restores_the_snapshots_of_the_other() {
    let mut upgrade = Upgrade::new(json!({"max_feature_level": 1, "snapshot_every": 10}));
    let first = upgrade.nodes[0].ask(":lookup first", "found ");
    for program in [program(), previous_program()] {
        // The leader keeps some entries before its snapshot, but not the first ones.
        for _ in 0..5 {
            commit_until(&mut upgrade.nodes[1], || true);
        }
        upgrade.replace(0, &program, |folder| fs::remove_dir_all(folder).expect("a directory"));
        let node = &upgrade.nodes[0];
        node.wait_for(0, "a snapshot", |line| line.contains("received a snapshot"));
        node.wait_for(0, "the vote", |line| line.contains("is a voter now"));
        (1..NAMES.len()).for_each(|replaced| upgrade.replace(replaced, &program, |_| {}));
        for node in &mut upgrade.nodes {
            assert_eq!(node.ask(":lookup first", "found "), first);
        }
    }
}
