//! Verifies that a durable node syncs its data before it acknowledges a request. A power failure
//! would remove everything that was not synced, but a test cannot cause one. Therefore, `strace`
//! records the system calls of a node, and the tests check their order.

use std::collections::HashMap;
use std::fs;
use std::process::Command;

use self::node::{VALUES, acknowledged};
use crate::common::child::child_in;
use crate::common::program::has_strace;
use crate::common::temp_dir::TempDir;

#[path = "../children/syncs.rs"]
#[allow(dead_code)] // only the child process runs the program
mod node;

/// A successful system call, or any call of `statx`.
#[derive(Debug)]
struct Call {
    name: String,
    /// Arguments as printed by `strace`.
    arguments: String,
    /// Line numbers of the start and the end of the call in the trace.
    began: usize,
    ended: usize,
}

impl Call {
    fn is(&self, names: &[&str], argument: &str) -> bool {
        names.contains(&self.name.as_str()) && self.arguments.contains(argument)
    }
}

/// Parses the output of `strace --follow-forks`. Calls of several threads can overlap, so a call
/// may consist of two lines.
fn calls(trace: &str) -> Vec<Call> {
    let mut unfinished: HashMap<&str, (String, usize)> = HashMap::new();
    let mut calls = Vec::new();
    for (number, line) in trace.lines().enumerate() {
        let Some((thread, text)) = line.split_once(' ') else { continue };
        let text = text.trim_start();
        if let Some(first) = text.strip_suffix("<unfinished ...>") {
            unfinished.insert(thread, (first.to_string(), number));
            continue;
        }
        let (text, began) = match text.strip_prefix("<... ") {
            Some(rest) => {
                let (first, began) = unfinished.remove(thread).expect("the start of the call");
                let (_, second) = rest.split_once("resumed>").expect("the word `resumed`");
                (first + second, began)
            }
            None => (text.to_string(), number),
        };
        let Some((name, rest)) = text.split_once('(') else { continue };
        let Some((arguments, result)) = rest.rsplit_once(" = ") else { continue };
        if !result.starts_with('-') || name == "statx" {
            let (name, arguments) = (name.to_string(), arguments.to_string());
            calls.push(Call { name, arguments, began, ended: number });
        }
    }
    calls
}

/// Before a value is acknowledged, its log record is synced, and so are the directory entries of
/// all files that are needed to recover it.
/// Pitfalls: unordered-disk-writes, unsynced-directory.
#[test]
fn values_are_synced_before_they_are_acknowledged() {
    if !has_strace() {
        return;
    }
    let folder = TempDir::new();
    let path = folder.path().join("trace");
    let mut strace = Command::new("strace");
    strace
        .args(["--follow-forks", "--decode-fds=path", "--string-limit=4096", "--trace"])
        .arg("openat,pwrite64,fdatasync,fsync,rename,renameat,renameat2,statx")
        .arg("--output")
        .arg(&path);
    child_in(&mut strace, "node_that_marks_replies").arg(folder.path().join("data"));
    let output = strace.output().expect("strace is installed");
    assert!(output.status.success(), "{output:?}");
    let trace = fs::read_to_string(&path).expect("the output of strace");
    let calls = calls(&trace);
    let dir = folder.path().join("data/single").display().to_string();
    let log = format!("{dir}/log-1>");
    let syncs = ["fsync", "fdatasync"];
    let synced = |file: &str, from: usize, to: usize| {
        calls.iter().any(|call| call.is(&syncs, file) && call.began > from && call.ended < to)
    };

    let mut last_answer = 0;
    for n in 0..VALUES {
        let answer = calls.iter().find(|call| call.arguments.contains(&acknowledged(n)));
        let answer = answer.expect("an acknowledgement of each value").began;
        let value = format!("value {n}!");
        let write = calls.iter().find(|call| call.is(&["pwrite64"], &value));
        let write = write.expect("a write of each value");
        assert!(write.arguments.contains(&log), "{write:?}");
        assert!(synced(&log, write.ended, answer), "value {n} was not synced");
        last_answer = last_answer.max(answer);
        // Earlier creations and renames must be synced as well, so that they survive a power
        // failure.
        let created =
            |call: &&Call| call.is(&["openat"], "O_CREAT") && !call.is(&["openat"], "lock");
        let renamed = |call: &&Call| call.name.starts_with("rename");
        for change in calls.iter().filter(|call| created(call) || renamed(call)) {
            if change.arguments.contains(&dir) && change.ended < write.began {
                assert!(synced(&format!("{dir}>"), change.ended, answer), "{change:?}, value {n}");
            }
        }
    }

    // With a single client, each value needs one write and one sync of the log. The start, the
    // election and the marks of the segment need a few more.
    let count = |names: &[&str]| {
        calls.iter().filter(|call| call.is(names, &log) && call.ended < last_answer).count()
    };
    let (writes, syncs) = (count(&["pwrite64"]), count(&syncs));
    println!("{writes} writes and {syncs} syncs of the log for {VALUES} values");
    assert!(syncs <= VALUES + 12, "too many syncs: {syncs} for {VALUES} values");
}
