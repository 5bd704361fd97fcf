//! `strace` makes the system calls of a node fail at many points of its life. The node may stop,
//! but it must report the error, release its resources, and keep all acknowledged commands.

use std::{fs, io};

use kontiki::Request;
use serde_json::json;

use self::node::config;
use crate::common::ask;
use crate::common::child::child_in;
use crate::common::single::start_node;
use crate::common::temp_dir::TempDir;
use crate::system_calls::strace;

#[path = "../children/failed_calls.rs"]
#[allow(dead_code)] // only the child process runs the program
mod node;

/// The system calls, their error, and when they fail. `3+7` means the third call of each thread,
/// and then every seventh one. The first calls can belong to the start of the process: for
/// example, the dynamic loader calls `pread64` up to six times.
const FAULTS: [(&str, i32, &str); 15] = [
    ("pwrite64", EIO, "4+17"),
    ("pwrite64", EIO, "7+11"),
    ("pread64", EIO, "7+11"),
    ("fdatasync", EIO, "4+17"),
    ("fdatasync", EIO, "7+11"),
    ("fsync", EIO, "3+7"),
    ("fallocate", EIO, "3+7"),
    ("getdents64", EIO, "4+17"),
    ("statx", EIO, "3+7"),
    ("?rename,?renameat,?renameat2", EROFS, "3+7"),
    ("?unlink,?unlinkat", EROFS, "1+7"),
    ("socket", EMFILE, "4+17"),
    ("epoll_ctl", ENOMEM, "4+17"),
    ("?clone,?clone3", EAGAIN, "3+7"),
    ("?clone,?clone3", EAGAIN, "2+7"),
];
const EIO: i32 = 5;
const EAGAIN: i32 = 11;
const ENOMEM: i32 = 12;
const EMFILE: i32 = 24;
const EROFS: i32 = 30;

#[test]
fn node_reports_failed_calls_and_keeps_acknowledged_commands() {
    let (mut errors, mut acknowledged) = (0, 0);
    for (calls, error, when) in FAULTS {
        let fault = format!("{calls}:error={error}:when={when}");
        let Some(mut strace) = strace(&fault) else { return };
        let folder = TempDir::new();
        let trace = folder.path().join("trace");
        strace.arg("--output").arg(&trace);
        child_in(&mut strace, "node_with_failing_calls").arg(folder.path());
        let output = strace.output().expect("strace is installed");
        let has_panicked = String::from_utf8_lossy(&output.stderr).contains("panicked");
        assert!(output.status.success() && !has_panicked, "{fault}: {output:?}");
        let printed = String::from_utf8_lossy(&output.stdout);
        let trace = fs::read_to_string(trace).expect("the output of strace");
        // The number of sockets depends on the system, for example on its support for IPv6.
        assert!(trace.contains("(INJECTED)") || calls == "socket", "{fault}: no call has failed");

        // A socket or lock that an earlier run has kept would cause another error.
        let cause = io::Error::from_raw_os_error(error).to_string();
        for line in printed.lines().filter(|line| line.starts_with("error: ")) {
            assert!(line.contains("cannot ") && line.contains(&cause), "{fault}: {line}");
            errors += 1;
        }
        let node = start_node(&config(folder.path()), "single");
        let counts = ask(&node, Request::query(&json!("all"))).value;
        for value in printed.lines().filter_map(|line| line.strip_prefix("acknowledged ")) {
            assert_eq!(counts[value], 1, "{fault}: value {value}");
            acknowledged += 1;
        }
    }
    assert!(errors > 0 && acknowledged > 0, "{errors} errors, {acknowledged} acknowledged values");
}
