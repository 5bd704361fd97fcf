//! The steps of the changelog for a cluster of the latest release whose config has only `nodes`, so
//! that its logs are in memory. Without `KONTIKI_RELEASES`, this build plays the release.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::common::address;
use crate::common::processes::Node;
use crate::common::release::released;
use crate::common::temp_dir::TempDir;
use crate::{assert_contains, kontiki, remove_variables, run_in};

/// Nodes that share one config file.
struct Site {
    nodes: BTreeMap<&'static str, Node>,
    folder: TempDir,
    addresses: Value,
    /// Number of acknowledged keys.
    written: usize,
}

impl Site {
    fn of_release(names: &[&'static str]) -> Site {
        let addresses = Value::from_iter(names.iter().map(|name| (*name, address().to_string())));
        let mut site =
            Site { nodes: BTreeMap::new(), folder: TempDir::new(), addresses, written: 0 };
        let release = released("kontiki");
        site.save(if release.is_some() { json!({}) } else { json!({"data_dir": false}) });
        for name in names {
            site.start_with(name, release.as_ref().map_or_else(kontiki, Command::new));
        }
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

    fn start_with(&mut self, name: &'static str, mut command: Command) {
        remove_variables(command.current_dir(self.folder.path()).args(["serve", name]));
        let node = Node::spawn(name, &mut command);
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

    /// Restarts a voter with this build, while the others are a majority.
    fn restart(&mut self, name: &'static str) {
        self.stop(name);
        self.write();
        self.start_with(name, kontiki());
        self.run(&format!("wait rejoined {name}"));
    }

    /// Starts a node that is not a member with this build, and adds it.
    fn add(&mut self, name: &'static str) {
        self.start_with(name, kontiki());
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
            self.start_with(name, kontiki());
            let place = self.folder.path().join("data").join(name).display().to_string();
            assert_contains(&self.nodes[name].lines().concat(), &place);
        }
        self.assert_has_all_keys();
    }
}

#[test]
fn three_voters_move_to_disk_one_at_a_time() {
    let mut site = Site::of_release(&["a", "b", "c"]);
    ["a", "b", "c"].into_iter().for_each(|name| site.restart(name));
    site.assert_survives_the_kill_of_all_nodes();
}

#[test]
fn two_voters_move_to_disk_through_a_removal_of_each() {
    let mut site = Site::of_release(&["a", "b"]);
    for name in ["a", "b"] {
        site.remove(name);
        site.add(name);
    }
    site.assert_survives_the_kill_of_all_nodes();
}

#[test]
fn a_single_voter_moves_to_disk_through_a_backup() {
    let mut site = Site::of_release(&["a"]);
    site.run("backup saved");
    site.stop("a");
    site.run("restore saved a");
    site.start_with("a", kontiki());
    site.write();
    site.assert_survives_the_kill_of_all_nodes();
}

/// The release refuses these values, but its nodes read the file only when they start.
#[test]
fn a_shared_file_can_decline_the_disk_and_the_secret_before_the_upgrade() {
    let mut site = Site::of_release(&["a", "b", "c"]);
    site.save(json!({"data_dir": false, "secret": false}));
    ["a", "b", "c"].into_iter().for_each(|name| site.restart(name));
    site.assert_has_all_keys();
    assert!(!site.has_data());
}
