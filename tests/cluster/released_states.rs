//! Opens the typed states and the shared structures that release 86f6c7bd has stored.
//! `tests/released/0.1.0/write_data_86f6c7bd.rs` describes the data.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use kontiki::shared::{Shared, SharedClient, Versioned};
use kontiki::{Client, Config, Entry, Event, Fatal, RaftNode, Replicated, export, inspect};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::stored_files::create_files;
use crate::common::temp_dir::TempDir;
use crate::common::{TIMEOUT, until};

/// The prefixes of the names in the snapshot, and in the entries after it.
const PARTS: [&str; 2] = ["snapshot", "log"];

#[derive(Default, Serialize, Deserialize)]
struct Grid {
    cells: BTreeMap<(String, u8), u64>,
    tags: BTreeMap<String, String>,
}

impl Replicated for Grid {
    type Command = (String, u8);
    type Reply = u64;

    fn apply(&mut self, cell: (String, u8), _: &Entry) -> Result<u64, Fatal> {
        let count = self.cells.entry(cell).or_default();
        *count += 1;
        Ok(*count)
    }

    fn on_member_tags(&mut self, _: &str, tags: &BTreeMap<String, String>) {
        self.tags.extend(tags.clone());
    }
}

fn check_grid(node: &RaftNode) {
    let grid = Client::<Grid>::new(node);
    for part in PARTS {
        let cell = (part.to_string(), 1);
        assert_eq!(grid.command_once(part, cell.clone()).wait(), Ok(2), "the id is remembered");
        assert_eq!(grid.query(move |grid| grid.cells[&cell]).wait(), Ok(2));
    }
    assert_eq!(grid.query(|grid| grid.tags["zone"].clone()).wait().as_deref(), Ok("old"));
}

/// Returns a version or a token that a client of the release has received.
fn recorded(shared: &SharedClient, part: &str, key: &str) -> u64 {
    let number = shared.map(format!("{part} numbers")).get(key).wait();
    number.expect("an answer").expect("a recorded number").value
}

/// Checks everything that lasts, and changes nothing.
fn check_shared(node: &RaftNode) {
    let shared = SharedClient::new(node).within(TIMEOUT);
    for part in PARTS {
        let name = |name: &str| format!("{part} {name}");
        let map = shared.map::<Value>(name("map"));
        let value = json!({"text": "é\"", "list": [1.5, u64::MAX]});
        let version = recorded(&shared, part, "kept");
        assert_eq!(map.get("kept").wait(), Ok(Some(Versioned { value, version })));
        until("the expiry of a key", || map.get("short").wait() == Ok(None));
        let changes = map.changes_since(recorded(&shared, part, "removed")).wait();
        let changes = changes.expect("the changes");
        assert!(changes.changed.keys().eq(["day"]), "{changes:?}");
        assert!(changes.removed.iter().eq(["removed", "short"]), "{changes:?}");
        assert_eq!(shared.counter(name("counter")).get().wait(), Ok(-7));

        let owner = |lock: &str| shared.lock(name(lock)).owner().wait().expect("an answer");
        assert_eq!(owner("day").map(|it| it.token), Some(recorded(&shared, part, "day")));
        assert!(shared.lock(name("day")).try_acquire().wait().expect("an answer").is_none());
        assert_eq!(owner("released"), None);
        until("the end of a lease", || owner("short").is_none());
        until("the end of the lock of a restarted member", || owner("member").is_none());
        let former = recorded(&shared, part, "handed");
        until("the turn of a waiter", || owner("handed").is_some_and(|it| it.token > former));
        assert_eq!(shared.queue::<String>(name("queue")).waiting().wait(), Ok(2));
    }
}

/// Takes the jobs and a lock, and writes a key.
fn use_shared(node: &RaftNode) {
    let shared = SharedClient::new(node).within(TIMEOUT);
    for part in PARTS {
        let queue = shared.queue::<String>(format!("{part} queue"));
        for expected in ["member", "waiting"] {
            let job = queue.take().wait().expect("a job");
            assert_eq!(*job, expected);
            job.done().wait().expect("done");
        }
        let guard = shared.lock(format!("{part} member")).acquire().wait().expect("a free lock");
        assert!(guard.token() > recorded(&shared, "log", "handed"));
        let version = recorded(&shared, part, "kept");
        let written = shared.map(format!("{part} map")).compare_and_set("kept", Some(version), &1);
        assert!(written.wait().expect("an answer") > Some(version));
    }
}

fn has_level_3(directory: &Path) -> bool {
    let mut text = Vec::new();
    // A running node can remove a file meanwhile.
    inspect(directory, &mut text).is_ok()
        && String::from_utf8_lossy(&text).contains("at feature level 3")
}

/// Starts a node with the stored files, and runs the checks three times: at level 2, after the rise
/// to level 3, and after a restart with a new snapshot. Returns the running node.
fn open(
    sample: &str,
    machine: fn(Config) -> Config,
    checks: &[fn(&RaftNode)],
) -> (RaftNode, TempDir) {
    let folder = TempDir::new();
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/0.1.0/data_86f6c7bd");
    let text = fs::read_to_string(samples.join(sample).with_extension("txt")).expect("a sample");
    let directory = folder.path().join("node0");
    if let "export" | "backup" = sample {
        create_files(&folder.path().join(sample), &text);
        export(folder.path().join(sample), &directory).expect("a restored directory");
    } else {
        create_files(&directory, &text);
    }
    let config = Config::local(["node0"]).and_then(|config| config.data_dir(folder.path()));
    let keys = json!({"tick_ms": 20, "request_timeout_ms": 40_000, "failure_timeout_ms": 30_000});
    let config = machine(config.and_then(|config| config.with(keys)).expect("a valid config"));
    let start = |keys: Value| {
        let node = RaftNode::new(config.clone().with(keys).expect("valid keys"), "node0");
        let node = node.expect("the files open");
        node.start().expect("the node starts");
        checks.iter().for_each(|check| check(&node));
        node
    };
    drop(start(json!({"max_feature_level": 2})));
    // The short timeouts let the level rise within a second.
    let node = start(json!({"heartbeat_ms": 5, "election_timeout_ms": [20, 30]}));
    until("feature level 3", || has_level_3(&directory));
    checks.iter().for_each(|check| check(&node));
    drop(node);
    let events = config.events();
    let node = start(json!({"snapshot_every": 10}));
    until("a snapshot", || events.try_iter().any(|event| matches!(event, Event::Snapshot { .. })));
    drop(node);
    (start(json!({})), folder)
}

#[test]
fn a_state_in_message_pack_opens_with_its_tags_and_request_ids() {
    open("grid", |config| config.state_machine(|_| Grid::default()), &[check_grid]);
}

#[test]
fn the_shared_structures_open_with_their_versions_locks_and_jobs() {
    let machine = |config: Config| config.state_machine(|_| Shared::default());
    use_shared(&open("shared", machine, &[check_shared]).0);
}

fn check_combined(sample: &str) {
    let machine = |config: Config| config.state_machine(|_| Shared::with(Grid::default()));
    use_shared(&open(sample, machine, &[check_grid, check_shared]).0);
}

#[test]
fn the_shared_structures_open_next_to_another_state() {
    check_combined("combined");
}

#[test]
fn an_export_can_be_restored() {
    check_combined("export");
}

#[test]
fn a_backup_can_be_restored() {
    check_combined("backup");
}
