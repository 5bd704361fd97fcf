//! Upgrades of a cluster from the latest release while clients send requests. `KONTIKI_RELEASES` is
//! the folder in which `.ci/build-release` has built it. Without it, these tests are skipped.
//! `KONTIKI_FOREIGN_NODE` is the example `node` for another processor, which `.ci/arm` builds.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use kontiki::Remote;
use serde_json::{Value, json};

use crate::common::processes::{Cluster, NAMES, Node, wait_until};
use crate::common::program::{has_passed_in_namespace, program};
use crate::common::release::{HIGHEST_LEVEL, RELEASE_LEVEL, released};

/// Longest time without a commit while a node is replaced. An election takes less than half a
/// second, but the machine may be busy.
const MAX_PAUSE: Duration = Duration::from_secs(3);

fn start(cluster: &Cluster, name: &'static str, program: &Path) -> Node {
    Node::spawn(name, Command::new(program).args(cluster.arguments(name)).env_remove("RUST_LOG"))
}

/// Commits groups of values until `is_over`. Returns their number, and the longest time that a
/// group has taken.
fn commit_until(node: &mut Node, is_over: impl Fn() -> bool) -> (usize, Duration) {
    const LENGTHS: [usize; 5] = [0, 10, 5_000, 100, 0];
    let mut longest = Duration::ZERO;
    let mut number = 0;
    while !is_over() || number < 20 {
        let (asked, from) = (Instant::now(), node.line_count());
        for length in LENGTHS {
            node.write_line(&format!("\"{} {number} {}\"", node.name, "x".repeat(length)));
            number += 1;
        }
        wait_until("the replies", [&*node], || {
            let lines = node.lines_since(from);
            lines.iter().filter(|line| line.starts_with("ok ")).count() == LENGTHS.len()
        });
        longest = longest.max(asked.elapsed());
    }
    (number, longest)
}

/// Three nodes that start with the release, and with a `max_feature_level`.
struct Upgrade {
    nodes: [Node; 3],
    cluster: Cluster,
    acknowledged: usize,
}

impl Upgrade {
    fn new(release: &Path, mut keys: Value) -> Upgrade {
        keys["max_feature_level"] = json!(RELEASE_LEVEL);
        Upgrade::from_program(release, keys)
    }

    fn from_program(program: &Path, keys: Value) -> Upgrade {
        let cluster = Cluster::new(keys).durable();
        let mut nodes = NAMES.map(|name| start(&cluster, name, program));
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

    /// Lets each node lead in turn, while all nodes commit values.
    fn commit_under_each_leader(&mut self) {
        for leader in NAMES {
            let transfer = format!(":transfer {leader}");
            // A node that is still catching up refuses the first attempts.
            for _ in 0..100 {
                if self.nodes[0].leader().is_none_or(|(_, name)| name != leader) {
                    self.nodes[0].write_line(&transfer);
                    thread::sleep(Duration::from_millis(200));
                }
            }
            assert_eq!(self.nodes[0].leader().expect("a leader").1, leader);
            let end = Instant::now() + Duration::from_millis(200);
            thread::scope(|scope| {
                let commit =
                    |node| scope.spawn(move || commit_until(node, || Instant::now() > end));
                for client in self.nodes.each_mut().map(commit) {
                    self.acknowledged += client.join().expect("all replies").0;
                }
            });
        }
    }

    /// Waits until all nodes use at least these versions, and commits values with them. Returns the
    /// highest feature level that a node has reported.
    fn wait_for_versions(&mut self, feature_level: u32, program_version: u32) -> u32 {
        let operator = Remote::connect(&self.cluster.file).expect("a valid config");
        let what = format!("feature level {feature_level} and program version {program_version}");
        let mut highest = 0;
        wait_until(&what, &self.nodes, || {
            operator.statuses().values().all(|status| {
                let Ok(status) = status else { return false };
                highest = highest.max(status.feature_level);
                status.feature_level >= feature_level && status.program_version >= program_version
            })
        });
        self.acknowledged += commit_until(&mut self.nodes[0], || true).0;
        highest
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
    let Some(release) = released("node") else { return };
    let mut upgrade = Upgrade::new(&release, json!({}));
    upgrade.cluster.edit_config(|config| config.remove("max_feature_level"));
    upgrade.replace_all(&program());
    for level in RELEASE_LEVEL..=*HIGHEST_LEVEL {
        upgrade.wait_for_versions(level, 0);
    }
    // Each node reads a log with the entries of both builds.
    upgrade.replace_all(&program());
    upgrade.assert_nothing_is_lost();
}

#[test]
fn with_max_feature_level_all_nodes_can_return_to_the_previous_release() {
    let Some(release) = released("node") else { return };
    let mut upgrade = Upgrade::new(&release, json!({}));
    // The rise of the program version shows that the feature level has had the time to rise.
    upgrade.cluster.edit_config(|config| config.insert("program_version".into(), json!(1)));
    upgrade.replace_all(&program());
    assert_eq!(upgrade.wait_for_versions(RELEASE_LEVEL, 1), RELEASE_LEVEL);
    upgrade.replace_all(&release);
    upgrade.replace_all(&program());
    upgrade.assert_nothing_is_lost();
}

/// Covers each mix of the two builds, with a leader of each build.
#[test]
#[ignore = "host test: root"]
fn an_upgrade_and_a_rollback_work_under_load_and_loss_with_each_leader() {
    let Some(release) = released("node") else { return };
    let loss = "iptables -A INPUT -p udp -m statistic --mode random --probability 0.01 -j DROP";
    if has_passed_in_namespace(&format!("ip link set lo up && {loss}")) {
        return;
    }
    let keys = json!({"datagram_bytes": 1200, "snapshot_every": 1_000_000});
    let mut upgrade = Upgrade::new(&release, keys);
    for program in [program(), release] {
        for replaced in 0..NAMES.len() {
            upgrade.replace(replaced, &program, |_| {});
            upgrade.commit_under_each_leader();
        }
    }
    let rules = Command::new("iptables").args(["-xvnL", "INPUT", "1"]).output().expect("iptables");
    let rule = String::from_utf8_lossy(&rules.stdout);
    let lost = rule.split_whitespace().next().and_then(|packets| packets.parse::<u64>().ok());
    assert!(lost >= Some(10), "too few packets were lost: {rule}");
    println!("{} commands, {rule}", upgrade.acknowledged);
    upgrade.assert_nothing_is_lost();
}

#[test]
fn with_max_feature_level_each_release_restores_the_snapshots_of_the_other() {
    let Some(release) = released("node") else { return };
    exchange_snapshots(Upgrade::new(&release, json!({"snapshot_every": 10})), release);
}

/// Returns the example `node` for another processor, or else that of this build.
fn foreign_program() -> PathBuf {
    env::var_os("KONTIKI_FOREIGN_NODE").map_or_else(program, PathBuf::from)
}

/// The secret matters, because each processor has its own code for the encryption.
#[test]
#[ignore = "host test: real time"]
fn a_node_on_another_processor_leads_and_follows() {
    let secret = "3c9d1f7a5be2486091c7d3f0a8b46e215d7f09c3e1a6b8427f5d03e9c4a1b6d8";
    let keys = json!({"secret": secret, "snapshot_every": 1_000_000});
    let mut upgrade = Upgrade::from_program(&foreign_program(), keys);
    (1..NAMES.len()).for_each(|replaced| upgrade.replace(replaced, &program(), |_| {}));
    upgrade.commit_under_each_leader();
    upgrade.assert_nothing_is_lost();
}

#[test]
#[ignore = "host test: real time"]
fn a_node_restores_the_snapshots_of_another_processor() {
    let upgrade = Upgrade::from_program(&foreign_program(), json!({"snapshot_every": 10}));
    exchange_snapshots(upgrade, foreign_program());
}

/// Changes the cluster from the `other` program to this build, and back. Each time, a node without a
/// log receives a snapshot of the previous program, and the other nodes read its snapshot files.
fn exchange_snapshots(mut upgrade: Upgrade, other: PathBuf) {
    let first = upgrade.nodes[0].ask(":lookup first", "found ");
    for program in [program(), other] {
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
