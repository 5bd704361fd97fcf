//! Clusters that are split or stopped report the cause. The tests follow the advice in the warnings.
//!
//! All tests of this process share one logger, so each test uses its own node names.

use std::fs;

use kontiki::{Config, Health, Request, Role, export};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::forge::SECRET;
use crate::common::machine::Tally;
use crate::common::{
    Cluster, ClusterBuilder, ask, ms, rejection_reason, request_error, state, until, until_some,
};

/// Starts to capture the log, and returns a builder for nodes whose names start with `prefix`.
fn voters(count: usize, prefix: &str) -> ClusterBuilder {
    captured_log();
    ClusterBuilder::voters(count).named(prefix)
}

/// Waits for a warning of a node that contains `part`, and returns it.
#[track_caller]
fn warning(cluster: &Cluster, node_index: usize, part: &str) -> String {
    let prefix = format!("{}: ", cluster.names[node_index]);
    until_some(&format!("the warning {prefix}{part}"), || {
        let mut lines = captured_log().into_iter().map(|(_, line)| line);
        lines.find(|line| line.starts_with(&prefix) && line.contains(part))
    })
}

/// Returns the names of the other cluster's nodes if a node reports a split.
fn split_from(cluster: &Cluster, node_index: usize) -> Option<Vec<String>> {
    match cluster.status_of(node_index).health() {
        Health::Split { others, .. } => Some(others),
        _ => None,
    }
}

#[track_caller]
fn wait_ready(cluster: &Cluster, node_indexes: impl IntoIterator<Item = usize>) {
    for node_index in node_indexes {
        until(&format!("{} to be ready", cluster.names[node_index]), || {
            cluster.status_of(node_index).health().is_ready()
        });
    }
}

fn lose_log(cluster: &mut Cluster, node_index: usize) {
    cluster.drop_node(node_index);
    fs::remove_dir_all(cluster.folder(node_index)).expect("an existing folder");
}

fn restart_empty(cluster: &mut Cluster, node_index: usize) {
    lose_log(cluster, node_index);
    cluster.restart(node_index);
}

fn split_off(cluster: &mut Cluster, node_index: usize) {
    lose_log(cluster, node_index);
    cluster.restart_as_second_cluster(node_index);
}

/// Replaces the directory of a stopped node with its export.
fn restore_own_export(cluster: &Cluster, node_index: usize) {
    let folder = cluster.folder(node_index);
    let old = folder.with_extension("old");
    fs::rename(&folder, &old).expect("an existing folder");
    export(&old, &folder).expect("exported");
}

fn change_config(cluster: &mut Cluster, node_index: usize, change: impl FnOnce(Config) -> Config) {
    cluster.configs[node_index] = change(cluster.configs[node_index].clone());
}

fn set_keys(cluster: &mut Cluster, node_index: usize, keys: Value) {
    change_config(cluster, node_index, |config| config.with(keys).expect("valid keys"));
}

/// Pitfall: second-cluster.
#[test]
fn a_backup_that_is_restored_on_all_nodes_makes_them_unready() {
    let mut cluster = voters(3, "backup").durable().tally().start();
    cluster.commit_everywhere(0, json!("before"));
    (0..3).for_each(|node_index| cluster.drop_node(node_index));
    (0..3).for_each(|node_index| restore_own_export(&cluster, node_index));
    (0..3).for_each(|node_index| cluster.restart(node_index));
    for node_index in 0..3 {
        let mut others = cluster.names.clone();
        others.remove(node_index);
        until("the split", || split_from(&cluster, node_index).as_ref() == Some(&others));
        let text = warning(&cluster, node_index, "belongs to another cluster");
        assert!(text.contains("empty directories") && text.contains("kontiki add"), "{text}");
    }

    for node_index in [1, 2] {
        restart_empty(&mut cluster, node_index);
        ask(cluster.node(0), cluster.add_request(node_index));
    }
    wait_ready(&cluster, 0..3);
    assert_eq!(ask(cluster.node(2), Request::query("before")).value, json!(1));
}

#[track_caller]
fn assert_names_remedy(error: impl ToString) {
    let text = error.to_string();
    assert!(text.contains("is split") && text.contains("kontiki add"), "{text}");
}

/// The other half could do the same.
#[test]
fn a_restored_half_of_the_file_does_not_become_real_by_a_new_voter() {
    let mut cluster = voters(2, "half").durable().start();
    cluster.commit_everywhere(0, json!(1));
    (0..2).for_each(|node_index| cluster.drop_node(node_index));
    (0..2).for_each(|node_index| restore_own_export(&cluster, node_index));
    (0..2).for_each(|node_index| cluster.restart(node_index));
    cluster.add_voter(0);
    let error = cluster.node(0).client_request(json!(2)).expect("a request").wait();
    assert_names_remedy(error.expect_err("a refusal"));
}

/// Returns a cluster that has grown from one node, whose config still names only itself.
fn grown_cluster(prefix: &str, keys: Value) -> Cluster {
    let mut cluster = voters(1, prefix).keys(keys).durable().tally().start();
    cluster.add_voter(0);
    cluster.add_voter(0);
    cluster.commit_everywhere(0, json!("before"));
    cluster
}

/// Pitfall: second-cluster.
#[test]
fn a_first_node_that_creates_a_second_cluster_is_unready_and_both_sides_warn() {
    for (prefix, keys) in [
        ("grown", json!({"secret": false})),
        ("sealedgrown", json!({ "secret": SECRET })),
        ("namedgrown", json!({ "cluster": "shop" })),
    ] {
        let mut cluster = grown_cluster(prefix, keys);
        split_off(&mut cluster, 0);
        until("the split", || split_from(&cluster, 0).is_some());
        let text = warning(&cluster, 0, "receives messages from another cluster");
        assert!(text.contains("config file") && text.contains("empty directory"), "{text}");
        assert_names_remedy(request_error(cluster.node(0), json!("lost")));
        let leader = cluster.wait_leader_among(1..3);
        let text = warning(&cluster, leader, "second cluster");
        assert!(text.contains(&format!("{prefix}0 does not answer")), "{text}");
        until("the name of the leader", || {
            split_from(&cluster, 0) == Some(vec![cluster.names[leader].clone()])
        });
        wait_ready(&cluster, 1..3);

        cluster.configs[0] = cluster.configs[2].clone();
        restart_empty(&mut cluster, 0);
        until("the node to rejoin", || cluster.status_of(0).has_rejoined());
        assert_eq!(ask(cluster.node(0), Request::query("before")).value, json!(1));
    }
}

/// The operator wants two clusters, and follows the other advice.
#[test]
fn a_split_is_noticed_although_the_file_has_changed() {
    for (prefix, keys) in
        [("changed", json!({"secret": false})), ("sealedchanged", json!({ "secret": SECRET }))]
    {
        let mut cluster = voters(3, prefix).keys(keys).durable().start();
        let follower = (cluster.wait_leader() + 1) % 3;
        cluster.commit_everywhere(follower, json!(1));
        let nodes = json!({&cluster.names[follower]: cluster.addresses[follower].to_string()});
        set_keys(&mut cluster, follower, json!({ "nodes": nodes }));
        split_off(&mut cluster, follower);
        until_some("the split", || split_from(&cluster, follower));
    }
}

#[test]
fn a_node_is_ready_again_when_the_other_cluster_has_removed_it() {
    let mut cluster = grown_cluster("parted", json!({}));
    split_off(&mut cluster, 0);
    warning(&cluster, 0, "remove this node from its members and config files");
    until("the split", || split_from(&cluster, 0).is_some());
    ask(cluster.node(1), Request::remove_member("parted0"));
    wait_ready(&cluster, 0..3);
}

/// Pitfall: second-cluster.
#[test]
fn bootstrap_never_prevents_the_second_cluster() {
    let mut cluster = grown_cluster("never", json!({}));
    set_keys(&mut cluster, 0, json!({"bootstrap": "never"}));
    restart_empty(&mut cluster, 0);
    let text = warning(&cluster, 0, "bootstrap is \"never\"");
    assert!(text.contains("add its members to the config file"), "{text}");
    assert_eq!(cluster.status_of(0).role, Role::Uninitialized);

    cluster.drop_node(0);
    cluster.configs[0] = cluster.configs[2].clone();
    set_keys(&mut cluster, 0, json!({"bootstrap": "never"}));
    cluster.restart(0);
    until("the node to rejoin", || cluster.status_of(0).has_rejoined());
    assert_eq!(ask(cluster.node(0), Request::query("before")).value, json!(1));
}

#[test]
fn bootstrap_never_on_one_voter_stops_the_bootstrap_by_another() {
    let mut cluster = voters(3, "veto").build();
    (0..3).for_each(|node_index| cluster.drop_node(node_index));
    set_keys(&mut cluster, 2, json!({"bootstrap": "never"}));
    (0..3).for_each(|node_index| cluster.restart(node_index));
    warning(&cluster, 0, "bootstrap is \"never\" in the config of veto2");
    assert_eq!(cluster.status_of(0).waiting_for, ["veto2"]);

    cluster.drop_node(2);
    cluster.configs[2] = cluster.configs[0].clone();
    cluster.restart(2);
    wait_ready(&cluster, 0..3);
}

/// Restarts all voters without their logs, while the learner keeps running.
fn lose_all_voters(builder: ClusterBuilder, is_durable: bool) -> Cluster {
    let mut cluster = builder.learners(1).durable_if(is_durable).tally().start();
    cluster.commit_everywhere(0, json!("before"));
    (0..3).for_each(|node_index| cluster.drop_node(node_index));
    for node_index in 0..3 {
        match is_durable {
            true => restart_empty(&mut cluster, node_index),
            false => cluster.restart(node_index),
        }
    }
    for node_index in 0..4 {
        let text = warning(&cluster, node_index, "there is no log on");
        for part in [&cluster.names[3], "kontiki export", "local query", "empty log"] {
            assert!(text.contains(part), "{text}");
        }
    }
    cluster
}

/// Pitfall: silent-quorum-loss.
#[test]
fn voters_without_logs_start_a_new_cluster_when_the_learner_restarts() {
    let mut cluster = lose_all_voters(voters(3, "memory"), false);
    assert_eq!(ask(cluster.node(3), Request::local("before")).value, json!(1));
    cluster.drop_node(3);
    cluster.restart(3);
    wait_ready(&cluster, 0..4);
}

/// Pitfall: silent-quorum-loss.
#[test]
fn voters_without_logs_continue_with_the_export_of_the_learner() {
    let mut cluster = lose_all_voters(voters(3, "rescued"), true);
    cluster.drop_node(3);
    restore_own_export(&cluster, 3);
    cluster.restart(3);
    for node_index in 0..3 {
        ask(cluster.node(3), cluster.add_request(node_index));
    }
    wait_ready(&cluster, 0..4);
    assert_eq!(ask(cluster.node(0), Request::query("before")).value, json!(1));
}

#[test]
fn a_member_of_the_old_cluster_with_a_newer_program_stops_no_node() {
    let builder = voters(3, "leftover").durable();
    let mut cluster = builder.configure(|config| config.program_version(1)).start();
    cluster.commit_everywhere(0, json!("before"));
    let backup = cluster.folder(0).with_file_name("backup").join("leftover0");
    export(cluster.folder(0), &backup).expect("exported");
    for node_index in 0..3 {
        cluster.drop_node(node_index);
        change_config(&mut cluster, node_index, |config| config.program_version(2));
        cluster.restart(node_index);
    }
    until("version 2", || cluster.status_of(2).program_version == 2);
    for node_index in [0, 1] {
        cluster.drop_node(node_index);
        change_config(&mut cluster, node_index, |config| config.program_version(1));
    }
    restart_empty(&mut cluster, 1);
    warning(&cluster, 1, "cannot join the cluster of leftover2");
    fs::remove_dir_all(cluster.folder(0)).expect("an existing folder");
    fs::rename(&backup, cluster.folder(0)).expect("an existing folder");
    cluster.restart(0);
    ask(cluster.node(0), cluster.add_request(1));
    for node_index in [0, 1] {
        warning(&cluster, node_index, "leftover2 is ignored, because it belongs to another");
    }
    wait_ready(&cluster, 0..2);
    ask(cluster.node(1), json!("after"));
    until("the split", || split_from(&cluster, 2).is_some());
}

/// The config file still names the stray node.
#[test]
fn a_removed_member_with_a_cluster_of_its_own_does_not_stop_the_last_voter() {
    let mut cluster = voters(2, "shrunk").durable().tally().start();
    cluster.commit_everywhere(0, json!("before"));
    ask(cluster.node(0), Request::remove_member("shrunk1"));
    cluster.drop_node(1);
    restore_own_export(&cluster, 1);
    cluster.restart(1);
    warning(&cluster, 0, "belongs to another cluster");
    ask(cluster.node(0), json!("after"));
    wait_ready(&cluster, [0]);
}

/// The stray node leads a cluster of its own, and its config file names the other node.
#[test]
fn a_stray_leader_does_not_stop_a_cluster_of_one_voter() {
    let mut cluster = voters(2, "stray").durable().tally().start();
    cluster.commit_everywhere(0, json!("before"));
    (0..2).for_each(|node_index| cluster.drop_node(node_index));
    (0..2).for_each(|node_index| restore_own_export(&cluster, node_index));
    let keys = json!({"nodes": {"stray0": cluster.addresses[0].to_string()}});
    set_keys(&mut cluster, 0, keys);
    (0..2).for_each(|node_index| cluster.restart(node_index));
    warning(&cluster, 0, "receives messages from another cluster");
    ask(cluster.node(0), json!("after"));
    wait_ready(&cluster, [0]);
}

// ---------------------------------------------------------------- state machines

fn with_tally(config: Config) -> Config {
    config.state_machine(|_| Tally::default())
}

/// Starts the nodes. Only those in `with_machine` have a state machine.
fn start_mixed(builder: ClusterBuilder, with_machine: &[usize]) -> Cluster {
    let mut cluster = builder.build();
    for node_index in 0..cluster.count() {
        cluster.drop_node(node_index);
        if with_machine.contains(&node_index) {
            change_config(&mut cluster, node_index, with_tally);
        }
        cluster.restart(node_index);
    }
    cluster
}

fn restart_with_tally(cluster: &mut Cluster, node_index: usize) {
    cluster.drop_node(node_index);
    change_config(cluster, node_index, with_tally);
    cluster.restart(node_index);
}

#[test]
fn voters_with_and_without_a_state_machine_create_no_cluster() {
    let mut cluster = start_mixed(voters(3, "mixed"), &[1, 2]);
    warning(&cluster, 0, "mixed0 has no state machine, but mixed1 has one");
    warning(&cluster, 1, "mixed0 has no state machine, but mixed1 has one");
    let error = request_error(cluster.node(1), Request::from(json!(1)).within(ms(1_000)));
    assert!(error.to_string().contains("only some voters have a state machine"), "{error}");

    restart_with_tally(&mut cluster, 0);
    wait_ready(&cluster, 0..3);
}

#[test]
fn a_node_without_a_state_machine_is_added_only_as_a_learner() {
    let mut cluster = voters(1, "added").build();
    let plain = cluster.configs[0].clone();
    restart_with_tally(&mut cluster, 0);
    let with_machine = std::mem::replace(&mut cluster.configs[0], plain);
    let new = cluster.new_member();
    cluster.configs[0] = with_machine;
    let assert_refused = |cluster: &Cluster| {
        let reason = rejection_reason(cluster.node(0), cluster.add_request(new));
        assert!(reason.starts_with("added1 has no state machine"), "{reason}");
    };
    assert_refused(&cluster);
    ask(cluster.node(0), Request::add_learner("added1", cluster.address_of(new)));
    cluster.commit_everywhere(new, json!("through the learner"));
    assert_refused(&cluster);

    restart_with_tally(&mut cluster, new);
    wait_ready(&cluster, [new]);
    ask(cluster.node(0), cluster.add_request(new));
    assert_eq!(state(cluster.node(new))["values"], json!(1));
}

#[test]
fn a_voter_without_a_state_machine_does_not_lead() {
    // A node that has had a state machine has a snapshot, and stops without it.
    let mut cluster = voters(3, "plain").durable().start();
    let plain = cluster.configs[2].clone();
    cluster.commit_everywhere(0, json!("before"));
    (0..2).for_each(|node_index| restart_with_tally(&mut cluster, node_index));
    cluster.drop_node(2);
    // With the shortest timeout, it would win each election.
    let keys = json!({"election_timeout_ms": [90, 120]});
    cluster.configs[2] = plain.with(keys).expect("valid keys");
    cluster.restart(2);
    warning(&cluster, 2, "plain2 has no state machine");
    for round in 0..4 {
        cluster.commit_everywhere(2, json!(round));
        let leader = cluster.wait_leader();
        let reason = rejection_reason(cluster.node(2), Request::transfer_leadership("plain2"));
        assert!(reason.starts_with("plain2 has no state machine"), "{reason}");
        cluster.drop_node(leader);
        cluster.restart(leader);
        assert_ne!(cluster.wait_leader(), 2);
    }
}

/// The state machine applies the whole log, so this works until the first snapshot.
#[test]
fn a_state_machine_can_be_added_in_a_rolling_restart() {
    for (prefix, is_durable) in [("rolling", false), ("rollingdisk", true)] {
        let mut cluster = voters(3, prefix).durable_if(is_durable).start();
        for node_index in 0..3 {
            cluster.commit_everywhere(node_index, json!(node_index));
            restart_with_tally(&mut cluster, node_index);
            until("the node to rejoin", || cluster.status_of(node_index).has_rejoined());
        }
        assert!((0..3).all(|node_index| state(cluster.node(node_index))["values"] == json!(3)));
    }
}

/// The snapshot would replace the log of the learner, which could not restore it.
#[test]
fn no_snapshot_is_sent_between_nodes_with_and_without_a_state_machine() {
    for (prefix, with_machine) in [("fromwith", 0), ("towith", 1)] {
        let builder = voters(1, prefix).learners(1).durable().keys(json!({"snapshot_every": 20}));
        let mut cluster = start_mixed(builder, &[with_machine]);
        cluster.commit_everywhere(0, json!("before"));
        cluster.drop_node(1);
        // A new leader keeps no entries for the learner.
        cluster.drop_node(0);
        cluster.restart(0);
        (0..300).for_each(|n| drop(ask(cluster.node(0), json!(n))));
        cluster.restart(1);
        warning(&cluster, 0, &format!("{prefix}1 needs a snapshot, but gets none"));
        let health = cluster.status_of(1).health();
        assert!(health.is_alive() && !health.is_ready(), "{health}");

        cluster.configs[1] = cluster.configs[0].clone();
        restart_empty(&mut cluster, 1);
        cluster.commit_everywhere(0, json!("after"));
    }
}

#[cfg(feature = "shared")]
mod with_shared {
    use kontiki::Remote;
    use kontiki::shared::{Shared, SharedClient};

    use super::*;
    use crate::common::TIMEOUT;

    /// Returns three stopped nodes with the shared structures. Each one has restored a backup.
    fn restored_on_each_node(prefix: &str) -> Cluster {
        let machine = |config: Config| config.state_machine(|_| Shared::default());
        let mut cluster = voters(3, prefix).durable().configure(machine).start();
        member(&cluster, 0).counter("before").add(1).wait().expect("a value");
        let index = cluster.status_of(0).applied_index;
        until("the entry", || (0..3).all(|it| cluster.status_of(it).applied_index >= index));
        (0..3).for_each(|node_index| cluster.drop_node(node_index));
        (0..3).for_each(|node_index| restore_own_export(&cluster, node_index));
        cluster
    }

    fn member(cluster: &Cluster, node_index: usize) -> SharedClient {
        SharedClient::new(cluster.node(node_index)).within(TIMEOUT)
    }

    /// Returns a client that knows only this node.
    fn remote(cluster: &Cluster, node_index: usize) -> Remote {
        let node = (&cluster.names[node_index], cluster.addresses[node_index]);
        Remote::connect(Config::new([node]).expect("a valid node")).expect("a client")
    }

    /// Pitfall: second-cluster.
    #[test]
    fn nodes_that_restore_a_backup_each_and_start_together_grant_no_lock() {
        let mut cluster = restored_on_each_node("together");
        // Each node gets its request before the next one runs.
        let claims = [0, 1, 2].map(|node_index| {
            cluster.restart(node_index);
            let lock = member(&cluster, node_index).lock("lock");
            let claim = std::thread::spawn(move || lock.acquire().wait().err());
            until("a leader", || cluster.status_of(node_index).role == Role::Leader);
            claim
        });
        for (node_index, claim) in claims.into_iter().enumerate() {
            assert_names_remedy(claim.join().expect("no panic").expect("no lock"));
            assert_names_remedy(request_error(cluster.node(node_index), Request::query(&json!(1))));
        }
        let remote = remote(&cluster, 0);
        let claim = SharedClient::remote(&remote).lock("lock").try_acquire().wait();
        assert_names_remedy(claim.expect_err("no lock"));
        remote.backup(cluster.folder(0).with_extension("backup"), |_, _| {}).expect("a backup");

        // Two of three voters are enough, although the third one still runs.
        restart_empty(&mut cluster, 1);
        remote.client_request(cluster.add_request(1)).and_then(|it| it.wait()).expect("added");
        wait_ready(&cluster, 0..2);
        assert!(member(&cluster, 1).lock("lock").acquire().wait().is_ok());
        assert_names_remedy(
            member(&cluster, 2).lock("lock").acquire().wait().expect_err("no lock"),
        );
    }

    /// Pitfall: second-cluster.
    #[test]
    fn a_restored_node_serves_alone_and_loses_its_locks_when_a_second_one_starts() {
        let mut cluster = restored_on_each_node("later");
        cluster.restart(0);
        // The config of the worker names only this node, so the worker sees no split.
        let worker = cluster.new_member();
        cluster.drop_node(worker);
        let (name, address) = (cluster.names[worker].clone(), cluster.addresses[worker]);
        let learner = json!({"ip": address.ip(), "port": address.port(), "role": "learner"});
        let nodes = json!({"later0": cluster.addresses[0], &name: learner});
        set_keys(&mut cluster, worker, json!({ "nodes": nodes }));
        cluster.restart(worker);
        ask(cluster.node(0), Request::add_learner(name, cluster.address_of(worker)));
        let clients = [
            member(&cluster, 0),
            member(&cluster, worker),
            SharedClient::remote(&remote(&cluster, 0)),
        ];
        let names = ["member", "worker", "remote"];
        let guards =
            [0, 1, 2].map(|it| clients[it].lock(names[it]).acquire().wait().expect("a lock"));

        cluster.restart(1);
        assert_names_remedy(
            member(&cluster, 1).lock("member").acquire().wait().expect_err("no lock"),
        );
        for (guard, name) in guards.iter().zip(names) {
            until(&format!("the loss of the lock {name}"), || !guard.is_held());
        }
    }
}
