//! Nodes in a process that cannot create threads for a while.

use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use kontiki::{BoxError, Entry, Error, Event, RaftNode};
use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};
use serde_json::json;

use crate::common::machine::Tally;
use crate::common::single::{FnStateMachine, single_node_config};
use crate::common::{ask, until};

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

/// Starts a node while there is no memory for the stack of another thread, and again later.
pub fn start_node(data_dir: &Path) -> Result<(), BoxError> {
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

/// Lets a running node create a snapshot while there is no memory for the stack of another thread.
pub fn create_snapshot() -> Result<(), BoxError> {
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
