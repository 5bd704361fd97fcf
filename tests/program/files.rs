//! The commands that read and write the directories of nodes.

use std::fs;
use std::path::Path;

use kontiki::{BoxError, Config, Entry, RaftNode, StateMachine};
use serde_json::{Value, json};

use crate::common::processes::{Cluster, NAMES, Node, run};
use crate::common::stored_files::create_files;
use crate::common::temp_dir::TempDir;
use crate::common::{address, ask, state, until};
use crate::{assert_contains, kontiki, run_in};

/// Runs `inspect --all` for these folders, verifies the exit code and returns the output.
fn inspect(folders: &[&Path], code: i32) -> String {
    let arguments = [Path::new("inspect"), Path::new("--all")];
    run_in(Path::new("/"), arguments.iter().chain(folders), code)
}

/// When a node reports a damaged log, the user inspects the folder, deletes it and starts the node
/// again.
#[test]
fn node_with_damaged_log_refuses_to_start_and_recovers_after_deleting_it() {
    let cluster = Cluster::new(json!({})).durable();
    let mut nodes: Vec<Node> = NAMES.map(|name| cluster.start(name)).into();
    for number in 0..20 {
        nodes[0].ask(&json!({ "val": number }).to_string(), "ok ");
    }
    nodes[2].wait_for(0, "the last value", |line| line.ends_with(r#"{"val":19}"#));
    let folder = cluster.folder("node2");
    // This also works for the folder of a running node.
    let output = inspect(&[&folder], 0);
    let value = r#"command, {"val":19}"#;
    for word in ["node2", "log-1", value, "members of cluster ", "a start would recover "] {
        assert!(output.contains(word), "no {word:?} in:\n{output}");
    }
    let copy = folder.with_file_name("copy");
    let export = kontiki().arg("export").args([&folder, &copy]).output().unwrap();
    let output = String::from_utf8_lossy(&export.stdout);
    assert!(output.contains("/copy: all data up to entry "), "{export:?}");
    assert!(inspect(&[&copy], 0).contains("members of cluster "));
    nodes.pop().unwrap().signal("KILL");

    let log = folder.join("log-1");
    let mut bytes = fs::read(&log).unwrap();
    let value = br#"{"val":10}"#;
    let at = bytes.windows(value.len()).position(|part| part == value).unwrap();
    bytes[at + 8] = b'7';
    fs::write(&log, bytes).unwrap();
    let arguments = cluster.arguments("node2");
    let refused = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    let output = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(2), "{output}");
    let hint = format!("kontiki inspect {}", folder.display());
    for word in [log.to_str().unwrap(), "at byte ", "if the other nodes are a majority", &hint] {
        assert!(output.contains(word), "no {word:?} in:\n{output}");
    }
    let output = inspect(&[&cluster.folder("node0"), &folder], 4);
    for word in ["/node0:\n", "/node2:\n", "a start would fail: "] {
        assert!(output.contains(word), "no {word:?} in:\n{output}");
    }
    // The exit code is the same if the reader has closed the pipe: `inspect FOLDER | head`.
    let (_, closed_pipe) = std::io::pipe().unwrap();
    let status = kontiki().arg("inspect").arg(&folder).stdout(closed_pipe).status();
    assert_eq!(status.unwrap().code(), Some(4));

    fs::remove_dir_all(&folder).unwrap();
    let output = inspect(&[&folder], 1);
    assert!(
        output.contains(folder.to_str().unwrap()) && output.contains("No such file"),
        "{output}"
    );
    nodes.push(cluster.start("node2"));
    nodes[2].wait_for(0, "the last value", |line| line.ends_with(r#"{"val":19}"#));
    nodes[2].wait_for(0, "its vote", |line| line == "node2 has caught up and is a voter now");
    nodes[2].ask("\"after\"", "ok ");
}

/// Counts the commands, and claims to store the count itself.
#[derive(Default)]
struct OwnDatabase {
    count: u64,
    persisted: u64,
}

impl StateMachine for OwnDatabase {
    fn apply(&mut self, _: &Entry) -> Value {
        self.count += 1;
        Value::Null
    }

    fn query(&self, _: &Value) -> Value {
        json!(self.count)
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        // The backup needs several parts.
        Ok([&self.count.to_le_bytes()[..], &[7; 3_000_000]].concat())
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.count = u64::from_le_bytes(*snapshot.first_chunk().ok_or("too short")?);
        Ok(())
    }

    fn applied(&self) -> u64 {
        self.persisted
    }

    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        self.persisted = index;
        Ok(true)
    }
}

#[test]
fn a_backup_contains_the_database_of_a_state_machine_but_an_export_does_not() {
    let folder = TempDir::new();
    let run = |arguments: &[&str], code| run_in(folder.path(), arguments, code);
    let start = |file: &str, name| {
        let config = Config::load(folder.path().join(file)).expect("a valid config");
        let config = config.with(json!({"snapshot_every": 5})).expect("a valid key");
        let node = RaftNode::new(config.state_machine(|_| OwnDatabase::default()), name);
        node.inspect(|node| node.start().expect("the node starts")).expect("a node")
    };
    run(&["init", &format!("a={}", address())], 0);
    let node = start("cluster.json", "a");
    let mut count = 0;
    until("a snapshot without the state", || {
        count += 1;
        ask(&node, 1);
        let export =
            kontiki::export(folder.path().join("data/a"), folder.path().join(format!("{count}")));
        export.is_ok_and(|export| !export.is_complete)
    });
    assert_contains(&run(&["export", "data/a", "copy"], 1), "kontiki backup");
    assert!(!folder.path().join("copy").exists());
    assert_contains(&run(&["export", "data/a", "copy", "--without-state"], 0), "not the state");
    assert_contains(&run(&["backup", "backup-2027-01-04"], 0), "all data up to entry");
    assert_contains(&run(&["backup", "backup-2027-01-04"], 1), "already exists");
    drop(node);

    run(&["-c", "new.json", "init", &format!("b={}", address())], 0);
    run(&["-c", "new.json", "restore", "copy", "b"], 1);
    run(&["-c", "new.json", "restore", "backup-2027-01-04", "b"], 0);
    assert_eq!(state(&start("new.json", "b")), count);
}

#[test]
fn migrate_converts_a_directory_of_the_first_build() {
    let folder = TempDir::new();
    create_files(
        &folder.path().join("old"),
        include_str!("../released/0.1.0/directory_12069e1.txt"),
    );
    assert_contains(&run_in(folder.path(), ["inspect", "old"], 4), "kontiki migrate");
    assert_contains(&run_in(folder.path(), ["migrate", "old"], 0), "old.format-3");
    let summary = run_in(folder.path(), ["inspect", "old"], 0);
    assert!(summary.lines().count() < 20, "{summary}");
}
