//! Nodes with a log on disk: acknowledged entries survive every stop, drop and start. A damaged
//! folder, or one of another node, is rejected with the file name and advice. A node with an old
//! copy of its folder is replaced. A failed disk stops only its own node.

use std::fs;
use std::path::Path;

use crate::common::captured_log::captured_log;
use crate::common::single::{single_node_config, start_node};
use crate::common::temp_dir::TempDir;
use crate::common::test_size::by_size;
use crate::common::{
    Cluster, ClusterBuilder, address, ask, memory_config, request_error, state, until, until_some,
    while_repeating,
};
use kontiki::{Config, Error, Pending, RaftNode, Request, RequestError, Role};
use serde_json::json;

/// Stops and starts all nodes.
fn restart(cluster: &mut Cluster) {
    cluster.all().for_each(RaftNode::stop);
    cluster.all().for_each(|node| node.start().expect("the node restarts"));
}

/// Drops all nodes and creates them again.
fn recreate(cluster: &mut Cluster) {
    (0..cluster.count()).for_each(|node_index| cluster.drop_node(node_index));
    (0..cluster.count()).for_each(|node_index| cluster.restart(node_index));
}

// ---------------------------------------------------------------- recovery

/// All nodes are stopped and started, or dropped and created again. Entries, replies to request
/// ids, members and the last entry are the same as before, whether they come from the log or from a
/// snapshot.
#[test]
fn restarted_cluster_has_all_acknowledged_entries() {
    let cases =
        [(10_000, restart as fn(&mut Cluster)), (7, recreate), (10_000, recreate), (7, restart)];
    let affordable = by_size(2, cases.len());
    for &(snapshot_every, restart_all) in &cases[..affordable] {
        let keys = json!({"snapshot_every": snapshot_every});
        let mut cluster =
            ClusterBuilder::voters(3).learners(1).durable().keys(keys).tally().start();
        let order = Request::command(&json!({"n": "order"})).id("order-17");
        let first = ask(cluster.node(1), order.clone());
        let mut entries = 1;
        for round in 0..3 {
            for n in 0..20 {
                let reply = ask(cluster.node(n % 4), json!({"n": [round, n]}));
                assert_eq!(reply.value, json!(1));
                entries += 1;
            }
            let newest = cluster.commit_everywhere(0, json!({"n": ["last of", round]}));
            entries += 1;
            let members: Vec<_> = cluster
                .status_of(0)
                .members
                .into_iter()
                .map(|member| (member.name.clone(), member.address.clone(), member.is_voter()))
                .collect();

            restart_all(&mut cluster);
            // The test has sent no request since the restart. The entry that a new leader commits
            // after its election is enough to restore the state.
            cluster.wait_entry(0..4, newest);
            for node_index in 0..4 {
                let status = cluster.status_of(node_index);
                let entry = status.entry.expect("an entry");
                assert_eq!(
                    (entry.index, entry.value()),
                    (newest, json!({"n": ["last of", round]}))
                );
                let now = status.members.into_iter();
                assert!(
                    now.map(|m| (m.name.clone(), m.address.clone(), m.is_voter()))
                        .eq(members.iter().cloned())
                );
                let state = state(cluster.node(node_index));
                assert_eq!(state, json!({"values": entries, "twice": [], "entries": entries}));
                assert_eq!(
                    ask(cluster.node(node_index), order.clone()),
                    first,
                    "the request id was forgotten"
                );
                assert_eq!(ask(cluster.node(node_index), Request::lookup("order-17")), first);
            }
        }
    }
}

fn copy_folder(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    fs::create_dir(to).expect("a new folder");
    for file in fs::read_dir(from).expect("the folder exists").flatten() {
        fs::copy(file.path(), to.join(file.file_name())).expect("a copy of the file");
    }
}

/// Drops node `old`, and replaces its folder with a copy that lacks the last 20 entries. Returns
/// the node id in this folder.
pub(super) fn restore_old_folder(cluster: &mut Cluster, leader: usize, old: usize) -> u64 {
    let (folder, copies) = (cluster.folder(old), TempDir::new());
    cluster.drop_node(old);
    copy_folder(&folder, &copies.path().join("copy"));
    cluster.restart(old);
    for n in 0..20 {
        cluster.commit_everywhere(leader, json!({"n": n}));
    }
    let node_id = cluster.status_of(old).node_id;
    cluster.drop_node(old);
    copy_folder(&copies.path().join("copy"), &folder);
    node_id
}

/// Like `restore_old_folder`, but also starts the node.
pub(super) fn restart_with_old_folder(cluster: &mut Cluster, leader: usize, old: usize) -> u64 {
    let node_id = restore_old_folder(cluster, leader, old);
    cluster.restart(old);
    node_id
}

/// Waits until a node votes with another node id than `before`.
pub(super) fn wait_replaced(cluster: &Cluster, node_index: usize, before: u64) {
    until("the replaced node to be a voter", || {
        let status = cluster.status_of(node_index);
        status.is_voter() && status.node_id != before
    });
}

/// Pitfall follower-lost-entries: a node starts with an old copy of its folder, for example from a
/// restored virtual machine. It lacks entries that it had acknowledged. The leader replaces it
/// under a new node id, so that the cluster tolerates the failure of another node again.
#[test]
fn node_with_an_old_copy_of_its_folder_is_replaced() {
    let mut cluster = ClusterBuilder::voters(3).durable().tally().start();
    cluster.commit_everywhere(0, json!({"n": "before"}));
    let leader = cluster.wait_leader();
    let (old, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let before = restart_with_old_folder(&mut cluster, leader, old);
    wait_replaced(&cluster, old, before);
    let folder = cluster.folder(old);
    assert!(folder.join("obsolete-node").exists(), "the old log was deleted");
    cluster.drop_node(third);
    ask(cluster.node(leader), json!({"n": "after"}));
    let state = state(cluster.node(old));
    assert_eq!(state, json!({"values": 22, "twice": [], "entries": 22}));
}

/// The config file of the first node names only this node, because the others were added later.
/// After it has lost entries, it must not create a cluster of its own.
#[test]
fn the_first_node_of_a_growing_cluster_returns_to_it() {
    let mut cluster = ClusterBuilder::voters(1).durable().tally().start();
    for _ in 0..2 {
        cluster.add_voter(0);
    }
    cluster.commit_everywhere(0, json!({"n": "before"}));
    let before = restart_with_old_folder(&mut cluster, 1, 0);
    wait_replaced(&cluster, 0, before);
    assert_eq!(cluster.status_of(0).members.len(), 3);

    // All nodes stop after this one has set its log aside, and before it has rejoined.
    let before = cluster.status_of(0).node_id;
    (0..3).for_each(|node_index| cluster.drop_node(node_index));
    let folder = cluster.folder(0);
    let files = fs::read_dir(&folder).expect("the folder exists").flatten();
    let names: Vec<String> =
        files.map(|file| file.file_name().into_string().expect("a name")).collect();
    let (old, new): (Vec<_>, Vec<_>) = names.iter().partition(|name| name.starts_with("obsolete-"));
    old.iter().for_each(|name| fs::remove_file(folder.join(name)).expect("removed"));
    for name in new.into_iter().filter(|name| *name != "lock") {
        let renamed = folder.join(format!("obsolete-{name}"));
        fs::rename(folder.join(name), renamed).expect("renamed");
    }
    cluster.restart(0);
    until("the node to wait for the others", || {
        cluster.status_of(0).waiting_for == ["node1", "node2"]
    });
    cluster.restart(1);
    cluster.restart(2);
    wait_replaced(&cluster, 0, before);
    assert_eq!(cluster.status_of(0).members.len(), 3);
}

// ---------------------------------------------------------------- folders that are rejected

/// Only one node can use a folder. A second one is rejected with the path, and the first one
/// continues. The folder can be used again after the first node is stopped.
#[test]
fn the_only_node_of_a_cluster_leads_without_waiting_for_its_election_timeout() {
    let folder = TempDir::new();
    let keys = json!({"data_dir": folder.path(), "election_timeout_ms": [20_000, 30_000]});
    let config = single_node_config().with(keys).expect("valid keys");
    let first = ask(&start_node(&config, "single"), json!(1)).index;
    let second = Request::from(json!(2)).within(std::time::Duration::from_secs(10));
    assert!(ask(&start_node(&config, "single"), second).index > first);
}

/// Pitfall: node-started-twice.
#[test]
fn folder_can_be_used_by_only_one_node() {
    let folder = TempDir::new();
    let config = || {
        let keys = json!({"data_dir": folder.path()});
        single_node_config().with(keys).expect("valid keys")
    };
    let first = start_node(&config(), "single");
    let index = ask(&first, json!(1)).index;
    // The nodes have different addresses, so only the folder conflicts.
    let second = RaftNode::new(config(), "single");
    let Err(Error::Io { doing, source, .. }) = second else { panic!("{second:?}") };
    assert!(doing.contains(folder.path().join("single").to_str().expect("text")), "{doing}");
    assert!(source.to_string().contains("another node"), "{source}");
    assert!(ask(&first, json!(2)).index > index, "the first node has stopped");

    first.stop();
    let second = start_node(&config(), "single");
    until("the entry of the first node", || {
        second.check_committed_entry().entry.is_some_and(|entry| entry.value() == json!(2))
    });
    let error = first.start().expect_err("the folder is in use");
    assert!(matches!(error, Error::Io { .. }), "{error}");
    assert_eq!(first.check_committed_entry().role, Role::Stopped);
    drop(second);
    first.start().expect("the folder is free again");
    ask(&first, json!(3));
}

/// A folder of another node is rejected, and the error contains the name of its owner.
#[test]
fn folder_of_another_node_is_rejected() {
    let mut cluster = ClusterBuilder::voters(3).durable().start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.drop_node(1);
    cluster.drop_node(2);
    let (folder, other, aside) =
        (cluster.folder(1), cluster.folder(2), cluster.folder(1).with_file_name("aside"));
    fs::rename(&folder, &aside).expect("an existing folder");
    fs::rename(&other, &folder).expect("an existing folder");
    let error = cluster.try_new(1).expect_err("the folder of another node");
    assert_refers(&error, &folder);
    let output = error.to_string();
    assert!(output.contains("node1") && output.contains("node2"), "{output}");

    // The folder was not modified.
    fs::rename(&folder, &other).expect("an existing folder");
    fs::rename(&aside, &folder).expect("an existing folder");
    cluster.restart(1);
    cluster.restart(2);
    cluster.commit_everywhere(1, json!("after"));
}

/// If a node of another cluster has the same name, its folder is rejected because the config
/// contains none of its other members.
#[test]
fn folder_of_another_cluster_is_rejected() {
    let folders = [TempDir::new(), TempDir::new()];
    let config = |number: usize, others: &str| {
        let names = ["same".to_string(), format!("{others}1"), format!("{others}2")];
        let config = memory_config(names.map(|name| (name, address()))).expect("valid config");
        let keys = json!({"data_dir": folders[number].path()});
        (config.with(keys).expect("valid keys"), others.to_string())
    };
    let run = |(config, others): &(Config, String)| {
        let names = ["same".to_string(), format!("{others}1"), format!("{others}2")];
        let nodes = names.map(|name| start_node(config, &name));
        ask(&nodes[0], json!(others));
    };
    let clusters = [config(0, "here"), config(1, "there")];
    clusters.iter().for_each(run);
    let [here, there] = [0, 1].map(|number| folders[number].path().join("same"));
    fs::remove_dir_all(&here).expect("an existing folder");
    fs::rename(&there, &here).expect("an existing folder");
    let error = RaftNode::new(&clusters[0].0, "same").expect_err("the folder of another cluster");
    assert_refers(&error, &here);
    let output = error.to_string();
    assert!(output.contains("there1") && output.contains("there2"), "{output}");
}

/// The config of the first node contains only this node, because the others were added later.
#[test]
fn first_node_restarts_with_its_first_config() {
    let mut cluster = ClusterBuilder::voters(1).durable().start();
    let added = cluster.add_voter(0);
    cluster.wait_voter(added);
    cluster.node(0).stop();
    cluster.node(0).start().expect("the node restarts");
    cluster.commit_everywhere(0, json!("after"));
}

/// The log of the node contains only members that no longer exist. The error contains the solution.
#[test]
fn stopped_node_can_return_after_all_others_were_replaced() {
    let mut cluster = ClusterBuilder::voters(1).learners(1).durable().start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.drop_node(1);
    let new = cluster.add_voter(0);
    cluster.wait_voter(new);
    ask(cluster.node(new), Request::remove_member(&cluster.names[0]));
    cluster.drop_node(0);
    let index = ask(cluster.node(new), json!("after")).index;

    let members = [1, new]
        .map(|node_index| (cluster.names[node_index].clone(), cluster.addresses[node_index]));
    let data_dir = cluster.folder(1).parent().expect("the folder of the cluster").to_path_buf();
    let config = Config::new(members).and_then(|config| config.data_dir(data_dir));
    cluster.configs[1] = config.expect("valid config");
    let error = cluster.try_new(1).expect_err("a log without current members");
    assert_refers(&error, &cluster.folder(1));
    assert!(error.to_string().contains("; add one of these members to the config"), "{error}");

    cluster.configs[1] = cluster.configs[new].clone(); // contains all three nodes
    cluster.restart(1);
    cluster.wait_entry([1], index);
}

/// If all nodes of another cluster have the same names, its folders look like those of this
/// cluster. A node with such a folder does not take part in this cluster, and does not accept its
/// entries.
#[test]
fn node_of_another_cluster_with_the_same_names_does_not_take_part() {
    let keys = || json!({"request_timeout_ms": 700});
    let mut here = ClusterBuilder::voters(3).durable().keys(keys()).start();
    here.commit_everywhere(0, json!("here"));
    let mut there = ClusterBuilder::voters(3).durable().keys(keys()).start();
    let index = there.commit_everywhere(0, json!("there"));
    here.drop_node(0);
    there.drop_node(0);
    fs::remove_dir_all(here.folder(0)).expect("an existing folder");
    fs::rename(there.folder(0), here.folder(0)).expect("an existing folder");
    here.restart(0);
    let error = request_error(here.node(0), json!("never"));
    assert!(matches!(error, RequestError::Unavailable { .. } | RequestError::Unknown), "{error}");
    let status = here.status_of(0);
    assert!(
        matches!(status.role, Role::Follower | Role::PreCandidate | Role::Candidate),
        "the role is {:?}",
        status.role
    );
    assert!(status.entry.is_none_or(|entry| entry.index == index && entry.value() == "there"));
    let reply = until_some("a commit without the foreign node", || {
        here.node(1).client_request(json!("still here")).ok()?.wait().ok()
    });
    here.wait_entry(1..3, reply.index);
    assert!(here.status_of(0).entry.is_none_or(|entry| entry.value() == "there"));
}

/// Verifies that this is a storage error for this folder or a file in it.
#[track_caller]
fn assert_refers(error: &Error, folder: &Path) {
    let Error::Storage { file, problem, remedy, .. } = error else { panic!("{error:?}") };
    assert!(Path::new(file).starts_with(folder), "{file} is not in {}", folder.display());
    assert!(!problem.is_empty() && !remedy.is_empty(), "{error}");
}

/// Runs `inspect` for a folder. Returns whether the folder is valid, and the output.
fn inspected(folder: &Path) -> (bool, String) {
    let mut output = Vec::new();
    let sound = kontiki::inspect(folder, &mut output).expect("a readable folder");
    (sound, String::from_utf8(output).expect("UTF-8"))
}

/// After a byte of an acknowledged entry has changed, the node does not start. The error contains
/// the file and the offset, and the folder is not modified. After the folder is deleted, the node
/// joins with a new node id and receives all entries.
/// Pitfall: silent-log-damage.
#[test]
fn damaged_log_is_rejected_and_can_be_replaced() {
    let mut cluster = ClusterBuilder::voters(3).durable().tally().start();
    for n in 0..100 {
        ask(cluster.node(n % 3), json!({"n": format!("value {n}!")}));
    }
    let entries = |node: &RaftNode| state(node)["entries"].clone();
    assert_eq!(entries(cluster.node(2)), json!(100));
    cluster.drop_node(2);
    let folder = cluster.folder(2);
    let (sound, output) = inspected(&folder);
    assert!(sound, "{output}");
    for word in ["log-1", "record", "term ", "entry ", "members", "node2"] {
        assert!(output.contains(word), "no {word:?} in:\n{output}");
    }

    let path = folder.join("log-1");
    let mut bytes = fs::read(&path).expect("an existing segment");
    let wanted = b"value 50!";
    let at = bytes.windows(wanted.len()).position(|window| window == wanted);
    let at = at.expect("the value in the segment");
    bytes[at + 6] ^= 1;
    fs::write(&path, &bytes).expect("a writable file");
    for _ in 0..2 {
        let error = cluster.try_new(2).expect_err("a damaged log");
        assert_refers(&error, &path);
        let Error::Storage { offset, .. } = error else { panic!("{error}") };
        let distance = at as u64 - offset;
        assert!(distance < 4096, "byte {at} was changed, but the error contains byte {offset}");
        assert!(fs::read(&path).is_ok_and(|now| now == bytes), "the damaged file was modified");
        let (sound, output) = inspected(&folder);
        assert!(!sound, "{output}");
        assert!(
            output.contains("a start would fail") && output.contains(&offset.to_string()),
            "{output}"
        );
    }
    ask(cluster.node(0), json!({"n": "without the damaged node"}));

    fs::remove_dir_all(&folder).expect("an existing folder");
    cluster.restart(2);
    cluster.wait_voter(2);
    assert_eq!(entries(cluster.node(2)), json!(101));
    assert_eq!(ask(cluster.node(2), json!({"n": "after"})).value, json!(1));
}

/// A disk loses two neighboring blocks: the first records of the log and the mark before them. The
/// node must not start as if it had never acknowledged anything, because it could form a majority
/// with another node that was behind. Pitfall: silent-log-damage.
#[test]
fn node_that_lost_its_first_records_does_not_start() {
    let mut cluster = ClusterBuilder::voters(3).durable().start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.drop_node(2);
    for n in 0..20 {
        ask(cluster.node(n % 2), json!(n));
    }
    cluster.drop_node(0);
    cluster.drop_node(1);
    let path = cluster.folder(1).join("log-1");
    let mut bytes = fs::read(&path).expect("an existing segment");
    bytes[4096..3 * 4096].fill(0);
    fs::write(&path, &bytes).expect("a writable file");
    let (sound, output) = inspected(&cluster.folder(1));
    assert!(!sound, "{output}");
    let error = cluster.try_new(1).expect_err("a damaged log");
    assert_refers(&error, &path);
}

/// `inspect` can read the log of a running node under load, and reports that it is valid.
#[test]
fn inspect_reads_the_log_of_a_node_under_load() {
    let folder = TempDir::new();
    // Without snapshots, no file is removed while `inspect` reads the folder.
    let keys = json!({"data_dir": folder.path(), "snapshot_every": 1_000_000});
    let node = start_node(&single_node_config().with(keys).expect("valid keys"), "single");
    let own = folder.path().join("single");
    let load = || drop(ask(&node, json!("some load")));
    while_repeating(load, || {
        for _ in 0..10 {
            let (sound, output) = inspected(&own);
            assert!(sound, "{}", output.lines().last().unwrap_or_default());
        }
    });
}

/// Two of three nodes restart with older copies of their folders and commit other entries than
/// before. The third node detects the contradiction, stops, and refuses to start again. Otherwise,
/// it would reset its commit index and overwrite committed entries. It can rejoin without its log.
/// This also applies if the node cannot write to its folder when it detects the contradiction.
#[test]
fn node_with_contradicted_entries_does_not_start_again() {
    // The texts of `inspect` and of the error.
    let recorded = ("contradicted committed entry", "contradicted entry");
    let renamed = ("a leader contradicted an entry", "a leader contradicted an entry");
    for (durable, writable) in [(true, true), (true, false), (false, true)] {
        let (problem, reason) = if writable { recorded } else { renamed };
        let folder = TempDir::new();
        let mut cluster = ClusterBuilder::voters(3).relay(9).build();
        for node_index in 0..3 {
            cluster.drop_node(node_index);
            if node_index < 2 || durable {
                let keys = json!({"data_dir": folder.path()});
                cluster.configs[node_index] =
                    cluster.configs[node_index].clone().with(keys).expect("valid keys");
            }
            cluster.restart(node_index);
        }
        cluster.commit_everywhere(0, json!("before"));
        let folders = ["node0", "node1"].map(|name| folder.path().join(name));
        let copies = folders.clone().map(|folder| folder.with_extension("copy"));
        for (folder, copy) in folders.iter().zip(&copies) {
            // The node is running. If it writes during the copy, the copy may be inconsistent.
            until("a consistent copy", || {
                copy_folder(folder, copy);
                inspected(copy).0
            });
        }
        for n in 0..10 {
            cluster.commit_everywhere(n % 3, json!(n));
        }
        cluster.relay().cut_off(&[2]);
        for (node_index, (folder, copy)) in folders.iter().zip(&copies).enumerate() {
            cluster.drop_node(node_index);
            fs::remove_dir_all(folder).expect("an existing folder");
            fs::rename(copy, folder).expect("an existing folder");
        }
        (0..2).for_each(|node_index| cluster.restart(node_index));
        until("a commit that contradicts the third node", || {
            let pending = cluster.node(0).client_request(json!("other"));
            pending.is_ok_and(|pending| pending.wait().is_ok())
        });
        let blocked_file = folder.path().join("node2/node.new");
        if !writable {
            fs::create_dir(&blocked_file).expect("a new folder");
        }
        cluster.relay().heal();
        until("the third node to fail", || {
            let pending = cluster.node(2).client_request(Request::lookup("id"));
            matches!(pending.and_then(Pending::wait), Err(RequestError::Failed { .. }))
        });
        if durable {
            // The program may exit at the first error, and be started again.
            let (sound, output) = inspected(&folder.path().join("node2"));
            assert!(!sound && output.contains(problem), "{output}");
        }
        until("the third node to stop", || cluster.status_of(2).role == Role::Stopped);
        if !writable {
            fs::remove_dir(&blocked_file).expect("an existing folder");
        }

        for _ in 0..2 {
            cluster.node(2).stop();
            let error = cluster.node(2).start().expect_err("a contradicted log").to_string();
            for part in [reason, "lost committed entries", "joins as a new member"] {
                assert!(error.contains(part), "{error}");
            }
        }
        cluster.drop_node(2);
        if durable {
            let own = folder.path().join("node2");
            let error = cluster.try_new(2).expect_err("a contradicted log");
            assert_refers(&error, &own);
            let (sound, output) = inspected(&own);
            assert!(!sound && output.contains(problem), "{output}");
            if !writable {
                // The error contains this advice.
                fs::rename(own.join("node.contradicted"), own.join("node")).expect("renamed");
            }
            // This directory may be the only one with the lost entries.
            let exported = kontiki::export(&own, folder.path().join("rescued/node2"));
            assert!(exported.expect("exported").last_index > 10);
            fs::rename(&own, own.with_extension("aside")).expect("an existing folder");
        }
        cluster.restart(2);
        // The others have their logs on disk, so a log in memory gets no vote again.
        if durable {
            cluster.wait_voter(2);
        }
        cluster.commit_everywhere(2, json!("after"));
    }
}

// ---------------------------------------------------------------- failed disks

/// A node cannot create the next segment of its log. It stops, logs the reason once and returns it
/// for each request, while the other nodes continue. It can be started again after the problem is
/// solved.
/// Pitfall: failed-sync-retried.
#[test]
fn node_with_a_failed_disk_stops_and_can_be_restarted() {
    captured_log();
    let cluster = ClusterBuilder::voters(3).named("failing").durable().tally().start();
    cluster.commit_everywhere(0, json!("before"));
    let node_id = cluster.status_of(1).node_id;
    // A directory has the name of the next segment.
    let obstacle = cluster.folder(1).join("log-2");
    fs::create_dir(&obstacle).expect("a new directory");
    let long = "x".repeat(1_000_000);
    let mut n = 0;
    until("the node to fail", || {
        n += 1;
        ask(cluster.node(0), json!({"n": n, "long": long}));
        cluster.status_of(1).role == Role::Stopped
    });
    for request in [Request::from(json!(1)), Request::query(&()), Request::lookup("id")] {
        let error = request_error(cluster.node(1), request);
        let RequestError::Failed { reason, .. } = &error else { panic!("{error}") };
        let cause = if cfg!(windows) { "os error 5" } else { "directory" };
        assert!(reason.contains("log-2") && reason.contains(cause), "{reason}");
    }
    let errors = || -> Vec<String> {
        let lines = captured_log().into_iter();
        let errors = lines.filter(|(level, _)| *level == log::Level::Error);
        errors.map(|(_, line)| line).filter(|line| line.starts_with("failing1")).collect()
    };
    until("the logged error", || !errors().is_empty());
    for _ in 0..20 {
        n += 1;
        assert_eq!(ask(cluster.node(2), json!({"n": n})).value, json!(1));
    }
    assert_eq!(errors().len(), 1, "{:?}", errors());
    assert!(errors()[0].contains("log-2"), "{:?}", errors());

    fs::remove_dir(&obstacle).expect("an empty directory");
    cluster.node(1).start().expect("the node starts again");
    n += 1;
    assert_eq!(ask(cluster.node(1), json!({"n": n})).value, json!(1));
    assert_eq!(state(cluster.node(1)), state(cluster.node(0)));
    assert!(cluster.status_of(1).is_voter(), "the node has lost its vote");
    assert_eq!(cluster.status_of(1).node_id, node_id);
}

/// A cleaner deletes old files. Without a warning, the operator would notice this at a restart.
#[test]
fn node_warns_about_a_deleted_file_and_continues() {
    captured_log();
    let cluster = ClusterBuilder::voters(1).named("cleaned").durable().start();
    ask(cluster.node(0), json!(1));
    let file = cluster.folder(0).join("node");
    fs::remove_file(&file).expect("the file exists");
    let expected = format!("{} was deleted while the node was running", file.display());
    until("the warning", || captured_log().iter().any(|(_, line)| line.contains(&expected)));
    ask(cluster.node(0), json!(2));
}
