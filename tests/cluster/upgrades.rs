//! Rolling upgrades to a new version of the program.

use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use kontiki::{BoxError, Config, Entry, Fatal, Replicated, Restorable, Role, prometheus};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::common::{Cluster, ClusterBuilder, ask, request_error, state, until, while_repeating};

/// The program version at each command.
#[derive(Default, Serialize, Deserialize)]
struct Versions(Vec<u32>);

impl Replicated for Versions {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): (), entry: &Entry) -> Result<(), Fatal> {
        self.0.push(entry.program_version());
        Ok(())
    }
}

fn restart_with_version(cluster: &mut Cluster, node_index: usize, version: u32) {
    cluster.drop_node(node_index);
    cluster.configs[node_index] = cluster.configs[node_index].clone().program_version(version);
    cluster.restart(node_index);
}

/// All nodes switch to the new version at the same entry, when the last of them is upgraded.
#[test]
fn the_program_version_rises_at_the_same_entry_on_all_nodes() {
    let mut cluster = ClusterBuilder::voters(3)
        .durable()
        .keys(json!({ "snapshot_every": 200 }))
        .configure(|config| config.state_machine(|_| Versions::default()).program_version(1))
        .start();
    let version_of = |cluster: &Cluster, node_index| cluster.status_of(node_index).program_version;
    until("version 1", || version_of(&cluster, 0) == 1);
    // One node returns to the old program in between.
    for (node_index, version) in [(0, 2), (1, 2), (1, 1), (1, 2), (2, 2)] {
        assert_eq!(version_of(&cluster, cluster.wait_leader()), 1);
        restart_with_version(&mut cluster, node_index, version);
        cluster.wait_voter(node_index);
        let node = cluster.node(node_index);
        let commit = || drop(ask(node, json!(null)));
        while_repeating(commit, || (0..100).for_each(|_| commit()));
    }
    until("version 2 on all nodes", || {
        (0..3).all(|node_index| version_of(&cluster, node_index) == 2)
    });
    let metrics = prometheus(&[cluster.status_of(0)]);
    assert!(metrics.contains("kontiki_program_version{node=\"node0\"} 2"), "{metrics}");
    ask(cluster.node(0), json!(null));
    let expected = state(cluster.node(0));
    let Versions(versions) = serde_json::from_value(expected.clone()).expect("the state");
    assert!(versions.is_sorted(), "{versions:?}");
    assert_eq!((versions.first(), versions.last()), (Some(&1), Some(&2)));
    assert!((1..3).all(|node_index| state(cluster.node(node_index)) == expected));

    restart_with_version(&mut cluster, 2, 1);
    until("the node with the old program to stop", || !cluster.status_of(2).health().is_alive());
    let health = cluster.status_of(2).health().to_string();
    assert!(health.contains("program version 2, and this node only supports 1"), "{health}");
    restart_with_version(&mut cluster, 2, 3);
    cluster.wait_voter(2);
    assert_eq!(state(cluster.node(2)), expected);
}

/// A program may use new commands when the version has risen. So a node that starts alone does not
/// report the version in its log, which may not be committed.
#[test]
fn a_node_without_a_majority_does_not_report_an_uncommitted_version() {
    let configure = |config: kontiki::Config| config.program_version(2);
    let mut cluster = ClusterBuilder::voters(3).durable().configure(configure).start();
    until("version 2", || (0..3).all(|at| cluster.status_of(at).program_version == 2));
    (0..3).for_each(|node_index| cluster.drop_node(node_index));
    cluster.restart(0);
    until("the members in the log", || cluster.status_of(0).members.len() == 3);
    assert_eq!(cluster.status_of(0).program_version, 0);
    cluster.restart(1);
    until("the committed version", || cluster.status_of(0).program_version == 2);
}

/// The snapshot has the old version, and without a majority, the node commits no later entry.
#[test]
fn the_program_version_does_not_fall_after_a_stop() {
    let mut cluster = ClusterBuilder::voters(2)
        .durable()
        .keys(json!({ "snapshot_every": 100 }))
        .configure(|config| config.state_machine(|_| Versions::default()).program_version(1))
        .start();
    (0..130).for_each(|_| drop(ask(cluster.node(0), json!(null))));
    (0..2).for_each(|node_index| restart_with_version(&mut cluster, node_index, 2));
    until("version 2", || cluster.status_of(0).program_version == 2);
    cluster.drop_node(1);
    cluster.node(0).stop();
    cluster.node(0).start().expect("the node starts again");
    until("a pre-vote", || cluster.status_of(0).role == Role::PreCandidate);
    assert_eq!(cluster.status_of(0).program_version, 2);
}

/// Its restore waits until the test lets it fail, if it has a receiver.
struct Unrestorable(Option<Arc<Mutex<Receiver<()>>>>);

impl Replicated for Unrestorable {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
}

impl Restorable for Unrestorable {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn load_snapshot(&mut self, _: &[u8]) -> Result<(), BoxError> {
        self.0.as_ref().map_or(Ok(()), |it| Ok(it.lock().unwrap().recv()?))
    }
}

#[test]
fn the_old_version_runs_again_if_the_restore_of_the_new_one_fails_late() {
    let old = |config: Config| config.state_machine(|_| Unrestorable(None)).program_version(1);
    let mut cluster = ClusterBuilder::voters(3).durable().configure(old).start();
    cluster.commit_everywhere(0, json!(null));
    let old_configs = cluster.configs.clone();
    let (sender, receiver) = mpsc::channel();
    let receiver = Arc::new(Mutex::new(receiver));
    (0..3).for_each(|node| cluster.drop_node(node));
    for (node, config) in old_configs.iter().enumerate() {
        let receiver = Arc::clone(&receiver);
        let machine = move |_: &str| Unrestorable(Some(Arc::clone(&receiver)));
        cluster.configs[node] = config.clone().state_machine(machine);
        restart_with_version(&mut cluster, node, 2);
    }
    // The leader waits for nine seconds, and then starts the comparison.
    let leader = cluster.wait_leader();
    thread::sleep(Duration::from_secs(12));
    assert_eq!(cluster.status_of(leader).program_version, 1);
    drop(sender);
    until("the failures", || (0..3).all(|it| !cluster.status_of(it).health().is_alive()));

    (0..3).for_each(|node| cluster.drop_node(node));
    cluster.configs = old_configs;
    (0..3).for_each(|node| cluster.restart(node));
    cluster.commit_everywhere(0, json!(null));
}

/// The command is the version that it needs. The state lists the rises.
#[derive(Default, Serialize, Deserialize)]
struct Rises(Vec<(u32, u32)>);

impl Replicated for Rises {
    type Command = u32;
    type Reply = ();
    fn apply(&mut self, _: u32, _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
    fn version_of(command: &u32) -> u32 {
        *command
    }
    fn on_program_version(&mut self, old: u32, new: u32) {
        self.0.push((old, new));
    }
}

#[test]
fn a_command_is_refused_until_its_version_has_risen_and_the_hook_runs_once() {
    let configure = |config: Config| config.state_machine(|_| Rises::default()).program_version(1);
    let mut cluster = ClusterBuilder::voters(3).durable().configure(configure).start();
    cluster.commit_everywhere(0, json!(1));
    for node in 0..3 {
        restart_with_version(&mut cluster, node, 3);
        cluster.wait_voter(node);
        let error = request_error(cluster.node(node), json!(2)).to_string();
        assert!(
            error.contains("needs program version 2, but the cluster has agreed on 1"),
            "{error}"
        );
    }
    until("version 3", || cluster.status_of(0).program_version == 3);
    cluster.commit_everywhere(0, json!(3));
    cluster.kill(1);
    cluster.restart(1);
    assert!(cluster.all().all(|node| state(node) == json!([[0, 1], [1, 3]])));
}
