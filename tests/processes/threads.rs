//! Nodes in a process that cannot create threads for a while.

use std::time::Duration;
use std::{env, fs, thread};

use kontiki::{BoxError, Entry, Error, Event, RaftNode};
use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};
use serde_json::json;

use crate::common::machine::Tally;
use crate::common::program::single_test;
use crate::common::single::{FnStateMachine, single_node_config};
use crate::common::temp_dir::TempDir;
use crate::common::{ask, until};

/// Environment variable with the data folder of the node.
const DATA_DIR: &str = "KONTIKI_THREADS_DATA_DIR";

/// Calls `body` while this process has no memory for the stack of another thread.
fn without_new_threads<T>(body: impl FnOnce() -> T) -> Result<T, BoxError> {
    let (soft_limit, hard_limit) = getrlimit(Resource::RLIMIT_AS)?;
    let pages = fs::read_to_string("/proc/self/statm")?;
    let pages: rlim_t = pages.split(' ').next().ok_or("no size")?.parse()?;
    // A stack has 2 MiB.
    setrlimit(Resource::RLIMIT_AS, pages * 4096 + (1 << 20), hard_limit)?;
    let result = body();
    setrlimit(Resource::RLIMIT_AS, soft_limit, hard_limit)?;
    Ok(result)
}

/// Not a test. If the environment variable is set, starts a node while there is no memory for the
/// stack of another thread, and again later.
#[test]
fn a_node_without_threads() -> Result<(), BoxError> {
    let Ok(data_dir) = env::var(DATA_DIR) else { return Ok(()) };
    for keys in [json!({}), json!({ "data_dir": data_dir })] {
        let config = single_node_config().with(keys)?;
        let config = config.state_machine(|_| FnStateMachine(|_: &Entry| json!("applied")));
        let node = RaftNode::new(config, "single")?;
        // The first thread of the node allocates memory when it begins.
        thread::sleep(Duration::from_millis(500));
        let results = without_new_threads(|| [node.start(), node.start()])?;
        for result in results {
            assert!(matches!(result, Err(Error::Io { .. })), "{result:?}");
        }
        node.start()?;
        assert_eq!(ask(&node, 1).value, "applied");
    }
    Ok(())
}

/// Pitfall: temporary-shortage.
#[test]
#[ignore = "host test: memory"]
fn node_can_be_started_after_a_shortage_of_threads() {
    let folder = TempDir::new();
    let data_dir = folder.path().join("data");
    let mut command = single_test(module_path!(), "a_node_without_threads");
    let output = command.env(DATA_DIR, data_dir).output().expect("this program runs again");
    assert!(output.status.success(), "{output:?}");
}

/// Environment variable that is set in the process that creates the snapshot.
const CREATES_SNAPSHOT: &str = "KONTIKI_THREADS_CREATES_SNAPSHOT";

/// Not a test. If the environment variable is set, lets a running node create a snapshot while
/// there is no memory for the stack of another thread.
#[test]
fn a_snapshot_without_threads() -> Result<(), BoxError> {
    if env::var_os(CREATES_SNAPSHOT).is_none() {
        return Ok(());
    }
    let config = single_node_config().with(json!({ "snapshot_every": 20 }))?;
    let config = config.state_machine(|_| Tally::default());
    let events = config.events();
    let node = RaftNode::new(config, "single")?;
    node.start()?;
    ask(&node, 0);
    without_new_threads(|| {
        until("a snapshot", || {
            ask(&node, 1);
            events.try_iter().any(|event| matches!(event, Event::Snapshot { .. }))
        });
    })
}

/// Pitfall: temporary-shortage.
#[test]
#[ignore = "host test: memory"]
fn node_creates_snapshots_during_a_shortage_of_threads() {
    let mut command = single_test(module_path!(), "a_snapshot_without_threads");
    let output = command.env(CREATES_SNAPSHOT, "1").output().expect("this program runs again");
    assert!(output.status.success(), "{output:?}");
}
