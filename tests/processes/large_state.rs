//! A node needs little more memory than its state: it starts, saves its state, sends it to a new
//! member and restarts within a small cgroup.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};
use std::{fs, process};

use serde_json::{Value, json};

use crate::common::child::child;
use crate::common::temp_dir::TempDir;
use crate::common::test_size::by_size;
use crate::common::{address, skipped, until, until_some};

/// The program of a node with a large state. The benchmark `large_state` uses it, too.
#[path = "../../benches/large_state/node.rs"]
#[allow(dead_code)] // only the child process runs the program
mod node;

/// The memory for receiving a snapshot, according to the manual. The allocator can keep it while
/// the node restores the state.
const RECEIVING_MB: u64 = 48;
const SNAPSHOT_EVERY: u64 = 40;

fn state_mb() -> u64 {
    by_size(128, 1_000)
}

fn limit_mb() -> u64 {
    let limit_mb = state_mb() * 12 / 10 + RECEIVING_MB;
    assert!(limit_mb < 2 * state_mb(), "a copy of the state must exceed the limit");
    limit_mb
}

/// A cgroup with a memory limit. It is removed on drop.
struct Cgroup(PathBuf);

impl Cgroup {
    /// Returns `None` if this process cannot create a cgroup with a memory limit. Supports both
    /// versions of cgroups.
    fn new(name: &str) -> Option<Cgroup> {
        let name = format!("kontiki-{}-{name}", process::id());
        let roots =
            [("/sys/fs/cgroup/memory", "memory.limit_in_bytes"), ("/sys/fs/cgroup", "memory.max")];
        roots.into_iter().find_map(|(root, limit)| {
            let group = Path::new(root).join(&name);
            fs::create_dir(&group).ok()?;
            let group = Cgroup(group);
            let is_limited = group.0.join(limit).exists()
                && fs::write(group.0.join(limit), (limit_mb() << 20).to_string()).is_ok();
            is_limited.then_some(group)
        })
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

struct NodeProcess {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl NodeProcess {
    fn start(dir: &Path, name: &str, cgroup: &Cgroup) -> NodeProcess {
        let mut process = child("node_with_large_state")
            .args([&format!("{name}.json"), name])
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program runs");
        fs::write(cgroup.0.join("cgroup.procs"), process.id().to_string())
            .expect("a writable file");
        let output = BufReader::new(process.stdout.take().expect("stdout is piped"));
        let mut node = NodeProcess { process, output };
        node.ask(&json!("size"));
        node
    }

    /// Sends a command and returns the answer.
    fn ask(&mut self, command: &Value) -> Value {
        let input = self.process.stdin.as_mut().expect("stdin is piped");
        writeln!(input, "{command}").expect("the node runs");
        let mut line = String::new();
        let length = self.output.read_line(&mut line).expect("the output is text");
        assert!(length > 0, "the node has ended: {:?}", self.process.wait());
        serde_json::from_str(&line).expect("JSON")
    }

    fn wait_for_state(&mut self) {
        until("the whole state", || self.ask(&json!("size")) == json!(state_mb()));
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "host test: memory"]
fn a_large_state_fits_into_a_small_cgroup() {
    let (Some(first), Some(second)) = (Cgroup::new("a"), Cgroup::new("b")) else {
        return skipped::skipped("memory cgroups cannot be created");
    };
    let dir = TempDir::new();
    let keys = |address: std::net::SocketAddr| json!({"ip": address.ip(), "port": address.port()});
    let addresses = [address(), address()];
    let mut nodes = json!({"a": keys(addresses[0])});
    for name in ["a", "b"] {
        nodes[name] = keys(addresses[usize::from(name == "b")]);
        // After the first snapshot of the whole state, the log must grow a lot until the next one.
        let config = json!({
            "nodes": nodes, "data_dir": "data", "snapshot_every": SNAPSHOT_EVERY,
            "request_timeout_ms": 60_000,
        });
        fs::write(dir.path().join(format!("{name}.json")), config.to_string()).expect("a new file");
    }

    let mut a = NodeProcess::start(dir.path(), "a", &first);
    a.ask(&json!({"fill": state_mb(), "after": SNAPSHOT_EVERY}));
    a.ask(&json!("reset")); // lets the client send commands
    let snapshot_of = |name: &str| {
        let path = node::snapshot_file(&dir.path().join("data").join(name), state_mb())?;
        path.file_name().map(ToOwned::to_owned)
    };
    let snapshot = until_some("a snapshot of the whole state", || snapshot_of("a"));
    let mut b = NodeProcess::start(dir.path(), "b", &second);
    a.ask(&json!({"add": "b", "address": addresses[1].to_string()}));
    b.wait_for_state();
    assert_eq!(snapshot_of("b"), Some(snapshot), "the new member has not received the snapshot");
    drop(a);
    let mut a = NodeProcess::start(dir.path(), "a", &first);
    a.wait_for_state();
}
