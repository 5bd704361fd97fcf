//! A cluster with logs in memory moves to disk, and loses nothing.

use std::collections::BTreeMap;
use std::fs;

use serde_json::{Value, json};

use crate::common::address;
use crate::common::processes::Node;
use crate::common::temp_dir::TempDir;
use crate::{assert_contains, kontiki, run_in};

/// Nodes that share one config file.
struct Site {
    nodes: BTreeMap<&'static str, Node>,
    folder: TempDir,
    addresses: Value,
    /// Number of acknowledged keys.
    written: usize,
}

impl Site {
    fn in_memory(names: &[&'static str]) -> Site {
        let addresses = Value::from_iter(names.iter().map(|name| (*name, address().to_string())));
        let mut site =
            Site { nodes: BTreeMap::new(), folder: TempDir::new(), addresses, written: 0 };
        site.save(json!({"data_dir": false}));
        names.iter().for_each(|name| site.start(name));
        site.run("wait rejoined");
        site.write();
        site.save(json!({}));
        assert!(!site.has_data());
        site
    }

    /// Writes the config file, with these further keys.
    fn save(&self, mut keys: Value) {
        keys["nodes"] = self.addresses.clone();
        fs::write(self.folder.path().join("cluster.json"), keys.to_string()).expect("a file");
    }

    fn has_data(&self) -> bool {
        self.folder.path().join("data").exists()
    }

    #[track_caller]
    fn run(&self, arguments: &str) -> String {
        run_in(self.folder.path(), arguments.split(' ').chain(["--timeout", "40"]), 0)
    }

    fn start(&mut self, name: &'static str) {
        let node =
            Node::spawn(name, kontiki().current_dir(self.folder.path()).args(["serve", name]));
        node.wait_for(0, "the start", |line| line.contains("serving at"));
        self.nodes.insert(name, node);
    }

    fn stop(&mut self, name: &str) {
        let mut node = self.nodes.remove(name).expect("a running node");
        node.signal("TERM");
        assert_eq!(node.close_and_wait(), Some(0), "{}", node.last_output());
    }

    fn write(&mut self) {
        self.run(&format!("put map key{0} {0}", self.written));
        self.written += 1;
    }

    /// Restarts a voter, while the others are a majority.
    fn restart(&mut self, name: &'static str) {
        self.stop(name);
        self.write();
        self.start(name);
        self.run(&format!("wait rejoined {name}"));
    }

    /// Starts a node that is not a member, and adds it.
    fn add(&mut self, name: &'static str) {
        self.start(name);
        self.run(&format!("add {name}"));
        self.run(&format!("wait rejoined {name}"));
        self.write();
    }

    fn remove(&mut self, name: &str) {
        self.run(&format!("remove {name} --yes"));
        self.stop(name);
        self.write();
    }

    fn assert_has_all_keys(&self) {
        for number in 0..self.written {
            assert_contains(
                &self.run(&format!("get map key{number}")),
                &format!("\"value\":{number},"),
            );
        }
    }

    fn assert_survives_the_kill_of_all_nodes(mut self) {
        for name in Vec::from_iter(std::mem::take(&mut self.nodes).into_keys()) {
            self.start(name);
            let place = self.folder.path().join("data").join(name).display().to_string();
            assert_contains(&self.nodes[name].lines().concat(), &place);
        }
        self.assert_has_all_keys();
    }
}

#[test]
fn three_voters_move_to_disk_one_at_a_time() {
    let mut site = Site::in_memory(&["a", "b", "c"]);
    ["a", "b", "c"].into_iter().for_each(|name| site.restart(name));
    site.assert_survives_the_kill_of_all_nodes();
}

#[test]
fn two_voters_move_to_disk_through_a_removal_of_each() {
    let mut site = Site::in_memory(&["a", "b"]);
    for name in ["a", "b"] {
        site.remove(name);
        site.add(name);
    }
    site.assert_survives_the_kill_of_all_nodes();
}

#[test]
fn a_single_voter_moves_to_disk_through_a_backup() {
    let mut site = Site::in_memory(&["a"]);
    site.run("backup saved");
    site.stop("a");
    site.run("restore saved a");
    site.start("a");
    site.write();
    site.assert_survives_the_kill_of_all_nodes();
}
