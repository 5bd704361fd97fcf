//! Commands that fail: with an error as their reply, or by stopping the nodes.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use kontiki::{Client, Config, Entry, Fatal, Health, RaftNode, Replicated, RequestError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::child::child;
use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, ClusterBuilder, address, until, until_some};
use crate::shared::Site;
use crate::{assert_contains, finish, kontiki};

#[derive(Serialize, Deserialize)]
struct Echo;

impl Replicated for Echo {
    type Command = Value;
    type Reply = Value;

    fn apply(&mut self, command: Value, _: &Entry) -> Result<Value, Fatal> {
        Ok(command)
    }
}

#[test]
fn a_reply_that_is_an_error_has_the_exit_code_4() {
    let site = Site::with(json!({}), |config| config.state_machine(|_| Echo));
    let replies = [
        (json!(Err::<(), _>("overdrawn")), 4),
        (json!({"error": "overdrawn"}), 4),
        (json!(["builtins", "KeyError", ["a"], {"__kontiki_text__": "a"}]), 4),
        (json!(Ok::<_, ()>(Err::<(), _>(1))), 0),
        (json!({"Err": 1, "Ok": 2}), 0),
        (json!({"error": null}), 0),
    ];
    for (id, (reply, code)) in replies.into_iter().enumerate() {
        for arguments in [format!("command {reply} --id {id}"), format!("lookup {id}")] {
            assert_contains(&site.run(&arguments, code), &format!("{reply}\n"));
        }
    }
}

/// The sum of all commands. It panics at 13, and returns `Fatal` at 14.
#[derive(Default, Serialize, Deserialize)]
struct Sum(u64);

impl Replicated for Sum {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64, _: &Entry) -> Result<u64, Fatal> {
        self.0 += amount;
        match amount {
            13 => panic!("an unlucky amount"),
            14 => Err(Fatal::new("an unknown amount")),
            _ => Ok(self.0),
        }
    }
}

#[test]
fn errors_go_to_standard_error_only_without_a_logger() {
    let run = |it| finish(child("node_that_fails").arg(it), 0);
    assert_contains(&run("none"), "kontiki: a: node failed: StateMachine::apply failed at entry");
    for (filter, lines) in [("none", 1), ("error", 1), ("kontiki=off", 0), ("other=info", 0)] {
        let output = run(filter);
        assert_eq!(output.matches("node failed").count(), lines, "{filter}: {output}");
    }
}

/// Runs `inspect` or `skip` for a directory.
#[track_caller]
fn run(command: &str, directory: &Path, index: Option<u64>, code: i32) -> String {
    finish(kontiki().arg(command).arg(directory).args(index.map(|it| it.to_string())), code)
}

/// Waits until the node has failed and stopped. Returns the entry that its remedy names.
#[track_caller]
fn wait_for_failure(node: &RaftNode) -> u64 {
    let reason = until_some("a failure", || match node.check_committed_entry().health() {
        Health::Failed { reason, .. } => Some(reason),
        _ => None,
    });
    node.stop();
    let (_, rest) = reason.split_once("`kontiki skip DIRECTORY ").expect(&reason);
    rest.split_once('`').and_then(|(index, _)| index.parse().ok()).expect(&reason)
}

/// Returns a stopped node that has applied the command 1, and has failed at 14. Also returns its entry.
fn failed_node() -> (Cluster, u64) {
    let machine = |config: Config| config.state_machine(|_| Sum::default());
    let cluster = ClusterBuilder::voters(1).durable().configure(machine).start();
    let sum = Client::<Sum>::new(cluster.node(0));
    assert_eq!(sum.command(1).wait(), Ok(1));
    sum.command(14).wait().expect_err("a failure");
    let index = wait_for_failure(cluster.node(0));
    (cluster, index)
}

fn has_file(directory: &Path, prefix: &str) -> bool {
    let mut files = fs::read_dir(directory).expect("a directory").flatten();
    files.any(|file| file.file_name().to_string_lossy().starts_with(prefix))
}

#[test]
fn a_cluster_continues_after_each_node_has_skipped_a_command() {
    let committed = Arc::<Mutex<Vec<Value>>>::default();
    let in_hook = Arc::clone(&committed);
    let configure = move |config: Config| {
        let committed = Arc::clone(&in_hook);
        let config = config.on_commit(move |_, it| committed.lock().unwrap().push(it.value()));
        config.state_machine(|_| Sum::default())
    };
    let mut cluster = ClusterBuilder::voters(2).durable().configure(configure).start();
    let leader = cluster.wait_leader();
    let sum = Client::<Sum>::new(cluster.node(leader));
    assert_eq!(sum.command(1).wait(), Ok(1));
    sum.command_once("order", 13).wait().expect_err("a failure");
    let index = wait_for_failure(cluster.node(leader));
    let summary = run("inspect", &cluster.folder(leader), None, 4);
    assert_contains(&summary, &format!("can start: only if it no longer fails at entry {index}"));
    assert_contains(&summary, "an unlucky amount. If all nodes fail");

    // The follower may not have learned that the entry is committed.
    cluster.all().for_each(RaftNode::stop);
    let skip = |node: usize| {
        assert_contains(&run("skip", &cluster.folder(node), Some(index), 0), "each other node");
        assert_contains(
            &run("inspect", &cluster.folder(node), None, 0),
            "skips the command at entry",
        );
    };
    skip(leader);
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    assert_eq!(wait_for_failure(cluster.node(1 - leader)), index);
    skip(1 - leader);
    cluster.node(1 - leader).start().expect("the node starts");
    for node in [0, 1] {
        until("a ready node", || cluster.status_of(node).health() == Health::Ready);
        until("a snapshot after the entry", || {
            run("inspect", &cluster.folder(node), None, 0).lines().all(|it| !it.contains("skips"))
        });
    }
    let retry = sum.command_once("order", 13).wait();
    let Err(RequestError::NoReply { reason, .. }) = retry else { panic!("{retry:?}") };
    assert_contains(&reason, "an operator has skipped");
    assert_eq!(sum.command(2).wait(), Ok(3));

    let new = cluster.add_voter(0);
    assert_eq!(Client::<Sum>::new(cluster.node(new)).query(|sum| sum.0).wait(), Ok(3));
    assert!(!committed.lock().unwrap().contains(&json!(13)));
}

#[test]
fn skip_refuses_a_command_that_the_node_has_applied_before_a_crash() {
    let machine = |config: Config| config.state_machine(|_| Sum::default());
    let mut cluster = ClusterBuilder::voters(1).durable().configure(machine).start();
    let index = cluster.commit_everywhere(0, 1.into());
    cluster.kill(0);
    assert_contains(&run("skip", &cluster.folder(0), Some(index), 1), "has not failed there");
    // The directory looks the same if the command has aborted the process.
    kontiki::force_skip(cluster.folder(0), index).expect("the operator decides");
    assert_contains(&run("inspect", &cluster.folder(0), None, 0), "skips the command at entry");
}

#[test]
fn skip_refuses_other_entries_and_running_nodes() {
    let (cluster, index) = failed_node();
    let folder = cluster.folder(0);
    let refuses = |index, reason| assert_contains(&run("skip", &folder, Some(index), 1), reason);
    refuses(index + 1_000, "this log does not have it");
    let entries = finish(kontiki().args(["inspect", "--all"]).arg(&folder), 4);
    let first = entries.lines().find(|line| line.ends_with("command, 1")).expect(&entries);
    let first: u64 = first.split([' ', ',']).find_map(|it| it.parse().ok()).expect(first);
    refuses(first, "this node has applied it");
    refuses(first - 1, "it is no command");
    run("skip", &folder.join("missing"), Some(index), 1);
    assert!(!has_file(&folder, "missing") && !has_file(&folder, "skip-"));

    run("skip", &folder, Some(index), 0);
    cluster.node(0).start().expect("the node starts");
    refuses(index, "it is used by another process");
    assert!(!has_file(&folder, "failed-"));
    until("a snapshot after the entry", || !run("inspect", &folder, None, 0).contains("skips"));
    cluster.node(0).stop();
    refuses(index, "a snapshot already covers it");
}

#[test]
fn an_export_keeps_a_command_skipped() {
    let (cluster, index) = failed_node();
    run("skip", &cluster.folder(0), Some(index), 0);
    let folder = TempDir::new();
    kontiki::export(cluster.folder(0), folder.path().join("backup")).expect("an export");
    kontiki::export(folder.path().join("backup"), folder.path().join("a")).expect("an export");
    let config = Config::new([("a", address())]).and_then(|it| it.data_dir(folder.path()));
    let config = config.expect("a valid config").state_machine(|_| Sum::default());
    let node = RaftNode::new(config, "a").expect("a new node");
    node.start().expect("the node starts");
    assert_eq!(Client::<Sum>::new(&node).command(2).wait(), Ok(3));
}

#[test]
fn a_new_log_in_the_same_directory_skips_nothing() {
    let (mut cluster, index) = failed_node();
    run("skip", &cluster.folder(0), Some(index), 0);
    cluster.drop_node(0);
    for file in fs::read_dir(cluster.folder(0)).expect("a directory").flatten() {
        if !file.file_name().to_string_lossy().starts_with("skip-") {
            fs::remove_file(file.path()).expect("a file");
        }
    }
    cluster.restart(0);
    let sum = Client::<Sum>::new(cluster.node(0));
    assert_eq!([1, 2].map(|amount| sum.command(amount).wait()), [Ok(1), Ok(3)]);
    assert!(!has_file(&cluster.folder(0), "skip-"));
}
