//! The procedures of the chapters on operations, membership and security. The nodes get no input.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::common::processes::{NAMES, Node};
use crate::common::program::program;
use crate::common::temp_dir::TempDir;
use crate::common::{address, until};
use crate::{assert_contains, healthy_status, kontiki, run_in};

/// A folder with the files of `kontiki init`, and the nodes that run in it.
struct Site {
    nodes: BTreeMap<&'static str, Node>,
    folder: TempDir,
}

impl Site {
    /// Starts three nodes, and commits a value with the id `first`.
    fn new() -> Site {
        let mut site = Site { nodes: BTreeMap::new(), folder: TempDir::new() };
        let nodes = NAMES.map(|name| format!("{name}={}", address()));
        site.run(&format!("init {}", nodes.join(" ")), 0);
        site.start_all(&NAMES);
        site.run("command 1 --id first", 0);
        site
    }

    #[track_caller]
    fn run(&self, arguments: &str, code: i32) -> String {
        run_in(self.folder.path(), arguments.split(' '), code)
    }

    #[track_caller]
    fn status(&self, options: &[&str]) -> String {
        healthy_status(kontiki().current_dir(self.folder.path()).arg("status").args(options))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn start(&mut self, name: &'static str) {
        let mut command = Command::new(program());
        command.arg(self.path("cluster.json")).arg(name).env_remove("RUST_LOG");
        self.nodes.insert(name, Node::spawn(name, &mut command));
    }

    fn start_all(&mut self, names: &[&'static str]) {
        names.iter().for_each(|name| self.start(name));
        self.run("wait rejoined", 0);
    }

    fn stop(&mut self, name: &str) {
        let mut node = self.nodes.remove(name).expect("a running node");
        assert_eq!(node.close_and_wait(), Some(0), "{}", node.last_output());
    }

    /// Kills a node, and deletes its directory.
    fn destroy(&mut self, name: &str) {
        self.nodes.remove(name);
        fs::remove_dir_all(self.path("data").join(name)).expect("a directory");
    }

    /// Gives a node a new address in the config file.
    fn set_address(&self, name: &str) {
        let text = fs::read(self.path("cluster.json")).expect("the config");
        let mut config: Value = serde_json::from_slice(&text).expect("JSON");
        config["nodes"][name] = json!(address().to_string());
        fs::write(self.path("cluster.json"), config.to_string()).expect("a writable config");
    }

    fn rolling_restart(&mut self) {
        for name in NAMES {
            self.stop(name);
            self.start(name);
            self.run(&format!("wait rejoined {name}"), 0);
        }
    }

    fn voters(&self) -> Vec<String> {
        self.run("wait rejoined", 0);
        let status: Value = serde_json::from_str(&self.status(&["--json"])).expect("JSON");
        let mut nodes = status.as_object().expect("a map of nodes").values();
        let leader = nodes.find(|node| node["role"] == "leader").expect("a leader");
        let members = leader["members"].as_array().expect("members").iter();
        let voters = members.filter(|member| member["role"] == "voter");
        voters.map(|voter| voter["name"].as_str().expect("a name").to_string()).collect()
    }

    /// Restores a copy on `node0`, and adds the other nodes.
    fn restore(&mut self, copy: &str) {
        self.run(&format!("restore {copy} node0"), 0);
        self.start("node0");
        self.run("wait leader node0", 0);
        for name in &NAMES[1..] {
            self.start(name);
            self.run(&format!("add {name}"), 0);
        }
        assert_eq!(self.voters(), NAMES);
    }
}

#[test]
fn requests_print_json_without_control_characters() {
    let site = Site::new();
    assert_eq!(site.run("command 1 --id first", 0), "null\n");
    assert_eq!(site.run("query", 0), "1\n");
    site.run("lookup first", 0);
    site.run("lookup second", 1);
    assert_contains(&site.run("command 3 --id first", 1), "belongs to another command");
    assert_contains(&site.run("command text", 1), "not JSON");
    site.run(r#"command "\u001b[2J\u009b\u202e""#, 0);
    assert_eq!(site.run("query --local", 0), "\"\\u001b[2J\\u009b\\u202e\"\n");
    // These nodes have no state machine.
    assert_contains(&site.run("compare", 1), "nothing was compared");
    let metrics = site.run("metrics", 0);
    assert_eq!(metrics.matches("# TYPE kontiki_ready ").count(), 1);
    assert_eq!(metrics.matches("\nkontiki_ready{").count(), 3);
    assert_eq!(site.run("metrics node1", 0).matches("\nkontiki_ready{").count(), 1);
}

#[test]
fn status_works_without_a_leader_and_shows_silent_nodes() {
    let mut site = Site::new();
    assert_contains(&site.status(&[]), "survives 1 more failure");
    let mut watch = kontiki();
    watch.current_dir(site.folder.path()).args(["status", "--watch", "--json"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().expect("the program runs");
    let lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines().take(2);
    assert_eq!(lines.filter(|it| it.as_ref().is_ok_and(|it| it.starts_with('{'))).count(), 2);
    assert!(watch.wait().expect("an exit code").success(), "the pipe was closed");

    site.nodes.retain(|name, _| *name == "node2");
    let status = site.run("status", 4);
    for part in ["node0 does not answer", "node1 does not answer", "No node that answers"] {
        assert_contains(&status, part);
    }
    site.run("wait leader --timeout 0.1", 4);
    assert_contains(&site.run("command 2 --timeout 1", 1), "not committed");
    site.nodes.clear();
    assert_contains(&site.run("status", 1), "remote_clients");
}

#[test]
fn members_are_added_removed_and_made_the_leader() {
    let mut site = Site::new();
    site.run("transfer node1", 0);
    assert_contains(&site.status(&[]), "node1 leads");
    // Only voters that are up count for the warning.
    until("all members are up", || {
        let status: Value = serde_json::from_str(&site.status(&["--json"])).expect("JSON");
        let members = status["node1"]["members"].as_array().expect("members");
        members.iter().all(|member| member["liveness"]["up"] == true)
    });
    assert_contains(&site.run("remove node2", 1), "survives 0 failures instead of 1");
    site.run("remove nobody", 1);
    assert_contains(&site.run("add node3", 1), "HOST:PORT");

    site.set_address("node3");
    site.start("node3");
    site.run("add node3 --learner", 0);
    assert_eq!(site.voters(), NAMES);
    site.run("add node3", 0);
    assert_eq!(site.voters().len(), 4);
    site.run("remove node1", 0);
    site.destroy("node1");
    assert_eq!(site.voters(), ["node0", "node2", "node3"]);

    // The host of a member is gone forever.
    site.destroy("node2");
    until("node2 to be down", || site.run("status", 4).contains("survives 0"));
    site.run("remove node2", 0);
    assert_eq!(site.voters(), ["node0", "node3"]);
    assert_eq!(site.run("query", 0), "1\n");
}

#[test]
fn a_node_that_has_lost_its_log_is_replaced() {
    let mut site = Site::new();
    site.destroy("node1");
    site.start("node1");
    site.run("wait rejoined node1", 0);
    site.destroy("node0");
    assert_eq!(site.run("query", 0), "1\n");
}

#[test]
fn one_node_and_then_all_nodes_move_to_other_addresses() {
    let mut site = Site::new();
    site.run("remove node2 --yes", 0);
    site.stop("node2");
    site.set_address("node2");
    site.start("node2");
    site.run("add node2", 0);
    assert_eq!(site.voters(), NAMES);
    for name in NAMES {
        site.stop(name);
        site.set_address(name);
    }
    site.start_all(&NAMES);
    assert_eq!(site.run("query", 0), "1\n");
}

#[test]
fn the_secret_changes_in_three_rolling_restarts() {
    let mut site = Site::new();
    site.run("keygen new.key", 0);
    let [old, new] =
        ["cluster.key", "new.key"].map(|it| fs::read_to_string(site.path(it)).unwrap());
    for secrets in [old.clone() + &new, new.clone() + &old, new] {
        fs::write(site.path("cluster.key"), secrets).expect("a writable file");
        site.rolling_restart();
    }
    assert_eq!(site.run("query", 0), "1\n");
    fs::write(site.path("cluster.key"), old).expect("a writable file");
    assert_contains(&site.run("status", 1), "same secret");
}

#[test]
fn a_backup_restores_the_cluster_after_all_nodes_are_lost() {
    let mut site = Site::new();
    site.run("command 2", 0);
    site.run("backup backup-2027-01-04", 0);
    site.run("inspect backup-2027-01-04", 0);
    site.run("command 3", 0);
    assert_contains(&site.run("restore backup-2027-01-04 node0", 1), "already exists");
    NAMES.into_iter().for_each(|name| site.destroy(name));
    site.restore("backup-2027-01-04");
    assert_eq!(site.run("query", 0), "2\n");
    site.run("lookup first", 0);
}

#[test]
fn an_export_recovers_the_cluster_after_a_majority_is_lost() {
    let mut site = Site::new();
    site.run("transfer node2", 0);
    site.destroy("node0");
    site.destroy("node1");
    site.run("backup refused --timeout 1", 1);
    site.stop("node2");
    assert_contains(&site.run("export data/node2 copy", 0), "all data up to entry");
    fs::rename(site.path("data"), site.path("old")).expect("a directory");
    site.restore("copy");
    assert_eq!(site.run("query", 0), "1\n");
}
