//! A node continues after errors of system calls that do not indicate a failed disk. `strace`
//! injects these errors into a node in a separate process. A node also runs in Valgrind, which
//! intercepts its system calls.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Command, Stdio};

use crate::common::ask;
use crate::common::child::child_in;
use crate::common::forge::SECRET;
use crate::common::processes::Cluster;
use crate::common::program::{example, has_strace};
use crate::common::single::{single_node_config, start_node};
use crate::common::skipped::skipped;
use crate::common::temp_dir::TempDir;
use serde_json::{Value, json};

/// Returns a command that runs its arguments with this fault, or `None` without `strace`. The
/// arguments may start with further options of `strace`.
pub fn strace(fault: &str) -> Option<Command> {
    if !has_strace() {
        return None;
    }
    let mut strace = Command::new("strace");
    // Stopping the process only at these calls is much faster.
    let (calls, _) = fault.split_once(':').expect("calls and their fault");
    strace.args(["--seccomp-bpf", "--trace", calls]);
    strace.args(["--follow-forks", "--quiet=all", "--output=/dev/null", "--inject", fault]);
    Some(strace)
}

/// Commits one value with the example `node`, these config keys and this fault. Returns its log at
/// level `info`, or `None` without `strace`.
fn log_of_example_with(keys: Value, fault: &str) -> Option<String> {
    strace(fault).map(|strace| log_of_example_in(strace, keys))
}

/// Commits one value with the example `node`, which `tool` runs. Returns the log at level `info`.
fn log_of_example_in(mut tool: Command, keys: Value) -> String {
    let cluster = Cluster::with_names(&["single"], keys).durable();
    let mut node = tool
        .arg(example("node"))
        .args(cluster.arguments("single"))
        .env("RUST_LOG", "info")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the tool is installed");
    writeln!(node.stdin.take().expect("a pipe"), "1").expect("the node runs");
    let output = node.wait_with_output().expect("the node ends");
    let logged = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok "), "no reply: {logged}");
    logged
}

/// Runs the child `node_with_files` with this fault. Returns what it printed, or `None` without `strace`.
fn traced_node_with(fault: &str) -> Option<String> {
    let folder = TempDir::new();
    let output = child_in(&mut strace(fault)?, "node_with_files")
        .arg(folder.path().join("data"))
        .output()
        .expect("strace is installed");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    Some(printed)
}

/// Pitfall interrupted-system-call: signal handlers, profilers and debuggers interrupt system
/// calls.
#[test]
fn node_retries_interrupted_system_calls() {
    // Interrupt every third call of each thread.
    let calls = "fallocate,flock,fsync,fdatasync,ftruncate,pwrite64,getdents64,epoll_wait,statx,\
                 ?mkdir,?mkdirat,?rename,?renameat,?renameat2,?unlink,?unlinkat";
    traced_node_with(&format!("{calls}:error=EINTR:when=1+3"));
    // Interrupt each rename, and not its repetition.
    traced_node_with("?rename,?renameat,?renameat2:error=EINTR:when=1+2");
}

#[test]
fn node_reads_its_secret_despite_interruptions() {
    let folder = TempDir::new();
    let file = folder.path().join("secret");
    fs::write(&file, SECRET).expect("a new file");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).expect("the file exists");
    // The node checks the path, and then the open file.
    let Some(mut strace) = strace("statx:error=EINTR:when=1+2") else { return };
    strace.arg("--trace-path").arg(&file);
    log_of_example_in(strace, json!({ "secret_file": file }));
}

/// An export must not conclude from a failed `statx` that a path is free. It would then remove the
/// files behind a symbolic link.
#[test]
fn export_checks_its_destination_despite_errors() {
    for (link, error, expected) in [
        (".copy.incomplete", "EINTR", "is a symbolic link"),
        (".copy.incomplete", "EIO", "os error 5"),
        ("copy", "EINTR", "already exists"),
        ("copy", "EIO", "os error 5"),
    ] {
        let Some(mut strace) = strace(&format!("statx:error={error}:when=1")) else { return };
        let folder = TempDir::new();
        let config = single_node_config().data_dir(folder.path()).expect("a valid path");
        ask(&start_node(&config, "single"), 1);
        let target = TempDir::new();
        fs::write(target.path().join("file"), "data").expect("a new file");
        symlink(target.path(), folder.path().join(link)).expect("a new link");

        strace.arg("--trace-path").arg(folder.path().join(link));
        child_in(&mut strace, "export").arg(folder.path());
        let output = strace.output().expect("strace is installed");
        assert!(target.path().join("file").exists(), "{link}, {error}: the file was removed");
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains(expected), "{link}, {error}: {output:?}");
    }
}

/// Pitfall directory-sync-unsupported: CIFS and VirtualBox cannot sync directories.
#[test]
fn node_warns_if_directories_cannot_be_synced() {
    for error in ["EINVAL", "EOPNOTSUPP", "EBADF"] {
        // This affects only directories, because files are synced with `fdatasync`.
        let Some(printed) = traced_node_with(&format!("fsync:error={error}")) else { return };
        let warnings = printed.lines().filter(|line| line.contains("cannot sync directories"));
        assert_eq!(warnings.count(), 2, "expected one warning per start: {printed}");
    }
}

/// Old kernels lack `statx`, and some sandboxes deny it. This does not show that a file is gone.
#[test]
fn node_continues_without_statx() {
    for error in ["ENOSYS", "EPERM"] {
        traced_node_with(&format!("statx:error={error}"));
    }
}

/// File systems and sandboxes refuse `fallocate` with different errors.
#[test]
fn node_continues_without_fallocate() {
    for error in ["EOPNOTSUPP", "ENOSYS", "EINVAL", "EPERM"] {
        traced_node_with(&format!("fallocate:error={error}"));
    }
}

/// The lock file is enough on a file system that cannot lock directories.
#[test]
fn node_starts_if_only_files_can_be_locked() {
    // The first call locks the file, and the second one the directory.
    traced_node_with("flock:error=ENOLCK:when=2");
}

/// The first write needs three syncs. Together they take longer than the timeout of one second.
#[test]
#[ignore = "host test: real time"]
fn disk_is_not_stalled_while_its_syncs_complete() {
    let keys = json!({"heartbeat_ms": 20, "election_timeout_ms": [100, 200]});
    // The real syncs are skipped, so that their duration does not matter.
    let fault = "fsync,fdatasync:retval=0:delay_enter=450ms";
    let Some(logged) = log_of_example_with(keys, fault) else { return };
    assert!(!logged.contains("has not completed a write"), "{logged}");
}

/// A sandbox can refuse socket options. The node is then slower, so the operator must see why.
#[test]
fn node_logs_why_it_uses_a_plain_socket() {
    let Some(logged) = log_of_example_with(json!({}), "setsockopt:error=EPERM") else { return };
    let expected = "datagrams per send: 1; the system refused a socket option: ";
    assert!(logged.contains(expected), "{logged}");
}

/// Pitfall temporary-shortage: a program that has too many threads may be unable to create another
/// one.
#[test]
fn node_without_state_machine_creates_no_threads_after_its_start() {
    // The thread of the node creates two other threads at its start. All later attempts fail.
    traced_node_with("?clone,?clone3:error=EAGAIN:when=3+");
}

/// Reading the clock crashed the process, because Valgrind removes the vDSO from its memory.
#[test]
fn a_node_runs_in_valgrind() {
    if Command::new("valgrind").arg("--version").output().is_err() {
        return skipped("valgrind is not installed");
    }
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=none", "--quiet"]);
    log_of_example_in(valgrind, json!({"request_timeout_ms": 60_000}));
}
