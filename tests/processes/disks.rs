//! The disk of one node is full or hangs, or its process cannot open more files. The other nodes
//! continue. The node reports a full disk and continues when there is space again. A leader whose
//! disk hangs steps down. Pitfalls: full-disk, temporary-shortage, hanging-disk.
//!
//! The disks are small file systems in their own mount namespaces, which requires root on Linux.
//! Otherwise, these tests are skipped. Limiting the file size requires no permissions.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::json;

use crate::common::processes::{Cluster, NAMES, Node, leader, wait_until};
use crate::common::program::program;
use crate::common::skipped::skipped;
use crate::common::small_disk::SmallDisk;

/// Full length of a log segment, which is allocated at once.
const SEGMENT_MB: usize = 16;
/// Length of a segment that a start creates.
const FIRST_SEGMENT_KB: usize = 64;

fn node(cluster: &Cluster, name: &'static str, mut command: Command) -> Node {
    Node::spawn(name, command.args(cluster.arguments(name)).env("RUST_LOG", "warn"))
}

/// Runs a node without input until its process exits.
fn run(cluster: &Cluster, name: &str, mut command: Command) -> Output {
    command.args(cluster.arguments(name)).stdin(Stdio::null());
    command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"))
}

/// The disk of a running node is full. The node logs one warning, and the others continue. When
/// there is space again, the same process continues. Pitfall: temporary-shortage.
#[test]
#[ignore = "host test: root"]
fn node_with_a_full_disk_continues_when_there_is_space() {
    let cluster = Cluster::new(json!({})).durable();
    // Enough space for the short segments, but not for one of the full length.
    let disk = match SmallDisk::new(&cluster.folder("node2"), SEGMENT_MB) {
        Ok(disk) => disk,
        Err(why) => return skipped(&why),
    };
    let mut nodes = vec![cluster.start("node0"), cluster.start("node1")];
    let mut node2 = node(&cluster, "node2", disk.enter(program()));
    nodes[0].ask("\"before\"", "ok ");
    node2.wait_for(0, "the first value", |line| line.ends_with("\"before\""));

    let long = "x".repeat(500_000);
    let is_full = |line: &str| line.contains("WARN ") && line.contains("No space left");
    let mut count = 0;
    // Searching the same long lines again and again would take most of the time.
    let mut searched = 0;
    let warning = loop {
        let printed = node2.line_count();
        if let Some(warning) = node2.find(searched, is_full) {
            break warning;
        }
        searched = printed;
        assert!(
            count * long.len() < (2 * SEGMENT_MB) << 20,
            "the disk is not full after {count} values"
        );
        count += 1;
        nodes[count % 2].ask(&json!([count, long]).to_string(), "ok ");
        let arrived = format!(": [{count},");
        wait_until("the value or the warning", [&node2], || {
            node2.find(searched, |line| line.contains(&arrived) || is_full(line)).is_some()
        });
    };
    for word in ["create", "node2/log-", "free some disk space", "tries again"] {
        assert!(warning.contains(word), "no {word:?} in: {warning}");
    }
    node2.wait_for(0, "the event", |line| {
        line.starts_with("node2 lacks a resource and tries again: ")
    });
    nodes[0].ask("\"meanwhile\"", "ok ");
    assert_eq!(node2.find(0, |line| line.ends_with(": \"meanwhile\"")), None);

    disk.resize(SEGMENT_MB * 10);
    node2.wait_for(0, "the end of the shortage", |line| line == "node2 has the resource again");
    node2.wait_for(0, "the missing entry", |line| line.ends_with(": \"meanwhile\""));
    node2.ask("\"with space\"", "ok ");
    for node in &nodes {
        node.wait_for(0, "its value", |line| line.ends_with(": \"with space\""));
    }
    // The node also votes: after another node is killed, the majority needs it.
    drop(nodes.remove(0));
    node2.ask("\"by two\"", "ok ");
    assert_eq!(node2.close_and_wait(), Some(0), "{}", short(&node2));
    let warnings = node2.lines().iter().filter(|line| is_full(line)).count();
    assert_eq!(warnings, 1, "the shortage was not logged exactly once");
}

/// The first start of a node needs space for a log segment. If there is none, the node reports this,
/// and can be started later. Further starts continue the segment, so they need no space.
/// Pitfall: full-disk.
#[test]
#[ignore = "host test: root"]
fn only_the_first_start_needs_disk_space() {
    let cluster = Cluster::new(json!({})).durable();
    let disk = match SmallDisk::new(&cluster.folder("node2"), SEGMENT_MB) {
        Ok(disk) => disk,
        Err(why) => return skipped(&why),
    };
    disk.leave_free(FIRST_SEGMENT_KB / 2);
    let program = program();
    let mut nodes = [cluster.start("node0"), cluster.start("node1")];
    let ended = run(&cluster, "node2", disk.enter(&program));
    let errors = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(2), "{errors}");
    assert!(errors.contains("node2/log-1") && errors.contains("No space left"), "{errors}");

    disk.leave_free(FIRST_SEGMENT_KB * 3 / 2);
    for value in ["\"first\"", "\"second\"", "\"third\""] {
        let mut node2 = node(&cluster, "node2", disk.enter(&program));
        nodes[0].ask(value, "ok ");
        node2.wait_for(0, "the value", |line| line.ends_with(value));
        node2.ask("\"by node2\"", "ok ");
        node2.signal("KILL");
    }
}

/// After a crash during a write, a node needs space for a new segment. If there is none, it does not
/// start, and reports the reason. The attempt does not damage its data. Pitfall: full-disk.
#[test]
#[ignore = "host test: root"]
fn node_starts_again_after_disk_space_is_freed() {
    let cluster = Cluster::new(json!({})).durable();
    let disk = match SmallDisk::new(&cluster.folder("node2"), SEGMENT_MB) {
        Ok(disk) => disk,
        Err(why) => return skipped(&why),
    };
    let program = program();
    let mut nodes = [cluster.start("node0"), cluster.start("node1")];
    let node2 = node(&cluster, "node2", disk.enter(&program));
    nodes[0].ask("\"before\"", "ok ");
    node2.wait_for(0, "the first value", |line| line.ends_with("\"before\""));
    drop(node2);

    add_unfinished_write(disk.enter("sh"), &cluster.folder("node2"));
    disk.leave_free(FIRST_SEGMENT_KB / 2);
    let ended = run(&cluster, "node2", disk.enter(&program));
    let errors = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(2), "{errors}");
    assert!(errors.contains("node2/log-2") && errors.contains("No space left"), "{errors}");
    nodes[0].ask("\"meanwhile\"", "ok ");

    disk.resize(SEGMENT_MB * 10);
    let mut back = node(&cluster, "node2", disk.enter(&program));
    back.wait_for(0, "the recovery of its log", |line| line == "node2 recovered its log");
    back.wait_for(0, "the missing entry", |line| line.ends_with(": \"meanwhile\""));
    back.ask("\"with space\"", "ok ");
    assert_eq!(back.close_and_wait(), Some(0), "{}", short(&back));
}

/// A node has an old copy of its log, so the leader replaces it. The disk has no space for the new
/// log next to the obsolete one. The node reports this, answers requests with the reason, and
/// continues when there is space. Pitfalls: full-disk, temporary-shortage.
#[test]
#[ignore = "host test: root"]
fn node_waits_for_space_to_replace_its_log() {
    let cluster = Cluster::new(json!({})).durable();
    let folder = cluster.folder("node2");
    let disk = match SmallDisk::new(&folder, SEGMENT_MB) {
        Ok(disk) => disk,
        Err(why) => return skipped(&why),
    };
    let mut nodes = [cluster.start("node0"), cluster.start("node1")];
    let copy = folder.with_extension("copy");
    let copy = copy.to_str().expect("a UTF-8 path");
    for value in ["\"before\"", "\"after the copy\""] {
        let mut node2 = node(&cluster, "node2", disk.enter(program()));
        nodes[0].ask(value, "ok ");
        node2.wait_for(0, "the value", |line| line.ends_with(value));
        assert_eq!(node2.close_and_wait(), Some(0), "{}", short(&node2));
        if !Path::new(copy).exists() {
            disk.run("cp", &["-r", &disk.at, copy]);
        }
    }
    let restore = "rm \"$0\"/* && cp --sparse=never \"$1\"/* \"$0\"";
    disk.run("sh", &["-c", restore, &disk.at, copy]);
    disk.leave_free(FIRST_SEGMENT_KB / 2);

    let mut node2 = node(&cluster, "node2", disk.enter(program()));
    let reason = node2.wait_for(0, "the shortage", |line| {
        line.starts_with("node2 lacks a resource and tries again: cannot create ")
    });
    assert!(reason.contains("node2/log-1") && reason.contains("No space left"), "{reason}");
    let error = node2.ask("\"too early\"", "line 1: the request was not committed");
    assert!(error.contains("No space left"), "{error}");
    disk.resize(SEGMENT_MB * 10);
    node2.wait_for(0, "the end of the shortage", |line| line == "node2 has the resource again");
    node2.ask("\"with space\"", "ok ");
    nodes[0].wait_for(0, "the value", |line| line.ends_with(": \"with space\""));
}

/// A node cannot open files for a while, because its process has too many open files.
/// Pitfall: temporary-shortage.
#[test]
fn node_without_file_descriptors_retries() {
    let cluster = Cluster::new(json!({"snapshot_every": 100})).durable();
    let mut nodes = NAMES.map(|name| cluster.start(name));
    nodes[0].ask("\"before\"", "ok ");
    let limit = |node: &Node, files: &str| {
        let (pid, limit) = (node.id().to_string(), format!("--nofile={files}:"));
        let done = Command::new("prlimit").args(["--pid", &pid, &limit]).status();
        done.is_ok_and(|status| status.success())
    };
    if !limit(&nodes[2], "3") {
        return skipped("prlimit is not installed");
    }
    for number in 0..150 {
        nodes[number % 2].ask(&number.to_string(), "ok ");
    }
    let waits =
        |line: &str| line.starts_with("node2 lacks a resource and tries again: cannot save ");
    let reason = nodes[2].wait_for(0, "the shortage", waits);
    assert!(reason.contains("Too many open files"), "{reason}");
    limit(&nodes[2], "1024");
    nodes[2].wait_for(0, "the end of the shortage", |line| line == "node2 has the resource again");
    nodes[2].ask("\"after\"", "ok ");
}

/// The disk of the leader hangs. Requests are still committed, because the other disks are a
/// majority. The leader reports the problem and steps down. After its disk resumes, it receives the
/// missing entries.
#[test]
#[ignore = "host test: root"]
fn leader_steps_down_if_its_disk_hangs() {
    let cluster = Cluster::new(json!({})).durable();
    let disk = match SmallDisk::suspendable(&cluster.folder("node2"), SEGMENT_MB * 4) {
        Ok(disk) => disk,
        Err(why) => return skipped(&why),
    };
    let mut nodes = vec![cluster.start("node0"), cluster.start("node1")];
    nodes.push(node(&cluster, "node2", disk.enter(program())));
    // A node with a slow disk can lose every election, and a transfer can take too long.
    while leader(&nodes) != 2 {
        let from = nodes[0].line_count();
        nodes[0].write_line(":transfer node2");
        nodes[0].wait_for(from, "the end of the transfer", |line| {
            line.starts_with("members ") || line.starts_with(":transfer node2: ")
        });
    }
    nodes[2].ask("\"before\"", "ok ");
    let term = |node: &Node| node.leader().map_or(0, |(term, _)| term);
    let before = term(&nodes[2]);

    let suspended = disk.hang();
    for number in 0..10 {
        nodes[number % 2].ask(&format!("{number}"), "ok ");
    }
    let hangs = |line: &str| line.contains("its disk has not completed a write for ");
    nodes[2].wait_for(0, "the report about the suspended disk", hangs);
    wait_until("a new leader on all nodes", &nodes, || {
        let by = |node: &Node| node.leader().filter(|(term, _)| *term > before);
        let led = by(&nodes[0]).filter(|(_, name)| name != "node2");
        led.is_some() && nodes.iter().all(|node| by(node) == led)
    });
    for number in 10..20 {
        nodes[number % 2].ask(&format!("{number}"), "ok ");
    }
    // node2 cannot write new entries and acknowledges none of them. The other nodes still commit
    // them.
    let last = |line: &str| line.ends_with(": 19");
    nodes[0].wait_for(0, "the last value", last);

    drop(suspended);
    nodes[2].wait_for(0, "the report that the disk has resumed", |line| {
        line.contains("its disk completes writes again")
    });
    nodes[2].wait_for(0, "the last value", last);
    nodes[2].ask("\"after\"", "ok ");
    nodes[0].wait_for(0, "the new value", |line| line.ends_with(": \"after\""));
    assert_eq!(nodes[2].committed(), nodes[0].committed());
    let reports = nodes[2].lines().iter().filter(|line| hangs(line)).count();
    assert_eq!(reports, 1, "the problem was not reported exactly once; {}", nodes[2].last_output());
    drop(nodes);
}

/// If the maximum file size is smaller than a new segment, the node does not start and reports the
/// reason. After the limit is removed, it starts normally.
#[test]
fn file_size_limit_is_reported() {
    let cluster = Cluster::new(json!({})).durable();
    let program = program();
    let mut nodes = NAMES.map(|name| cluster.start(name));
    nodes[0].ask("\"before\"", "ok ");
    nodes[2].wait_for(0, "the value", |line| line.ends_with("\"before\""));
    nodes[2].signal("KILL");
    nodes[0].ask("\"while stopped\"", "ok ");
    add_unfinished_write(Command::new("sh"), &cluster.folder("node2"));
    // The process must ignore SIGXFSZ. The limit is given in blocks of 512 bytes.
    let limited = || {
        let mut shell = Command::new("sh");
        let blocks = (FIRST_SEGMENT_KB << 10) / 2 / 512;
        let script = format!("trap '' XFSZ; ulimit -f {blocks}; exec \"$0\" \"$@\"");
        shell.args(["-c", &script]).arg(&program);
        shell
    };
    for _ in 0..2 {
        let ended = run(&cluster, "node2", limited());
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(2), "{errors}");
        assert!(errors.contains("node2/log-") && errors.contains("File too large"), "{errors}");
    }
    nodes[2] = cluster.start("node2");
    nodes[2].wait_for(0, "the missing value", |line| line.ends_with("\"while stopped\""));
    nodes[2].ask("\"after\"", "ok ");
    nodes[0].wait_for(0, "the new value", |line| line.ends_with("\"after\""));
    assert_eq!(nodes[0].committed(), nodes[2].committed());
}

/// Adds the remains of a write to the log of a stopped node, as after a crash.
fn add_unfinished_write(mut shell: Command, folder: &Path) {
    let script = "printf x | dd of=\"$0/log-1\" bs=1 seek=50000 conv=notrunc status=none";
    let done = shell.args(["-c", script]).arg(folder).status().expect("a shell");
    assert!(done.success(), "{done}");
}

/// Returns the last output of a node with shortened lines.
fn short(node: &Node) -> String {
    let short = |line: &str| line.chars().take(300).collect::<String>() + "\n";
    node.last_output().lines().map(short).collect()
}
