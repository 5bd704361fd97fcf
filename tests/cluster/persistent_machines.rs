//! State machines that store their state themselves. If they implement `StateMachine::persist`,
//! their nodes compact the log without snapshots, and create a snapshot only if another member
//! needs it.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use crate::common::captured_log::captured_log;
use crate::common::single::{single_node_config, start_node};
use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, ClusterBuilder, ask, ms, until, until_some, wait_reply};
use kontiki::{BoxError, Entry, RaftNode, Request, RequestError, StateMachine};
use serde_json::{Value, json};

/// Counts the snapshots of the state machines of a cluster, and controls their behavior.
#[derive(Default)]
struct Control {
    snapshots: AtomicU64,
    snapshots_fail: AtomicBool,
    /// Duration of the next snapshot, in milliseconds.
    next_snapshot_ms: AtomicU64,
    /// Whether the state is saved after each entry, as in many databases.
    saves_each_entry: AtomicBool,
    /// Whether `persist` does nothing, so that the nodes need snapshots.
    needs_snapshots: AtomicBool,
    /// Whether `persist` only pretends to save the state. It takes long to save a long list.
    saves_nothing: AtomicBool,
}

/// A list that stores itself in a file.
struct PersistentList {
    path: PathBuf,
    /// When the file was opened or last persisted, it contained all entries up to this index.
    index: u64,
    values: Vec<Value>,
    control: Arc<Control>,
}

impl PersistentList {
    fn open(path: PathBuf, control: Arc<Control>) -> Result<PersistentList, BoxError> {
        let (index, values) = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)?,
            Err(_) => (0, Vec::new()),
        };
        Ok(PersistentList { path, index, values, control })
    }

    fn save(&self, index: u64) -> Result<(), BoxError> {
        let new = self.path.with_extension("new");
        fs::write(&new, serde_json::to_vec(&(index, &self.values))?)?;
        Ok(fs::rename(new, &self.path)?)
    }
}

impl StateMachine for PersistentList {
    fn apply(&mut self, entry: &Entry) -> Value {
        assert!(entry.index > self.index, "entry {} was applied before", entry.index);
        self.values.push(entry.value());
        if self.control.saves_each_entry.load(Ordering::SeqCst) {
            self.save(entry.index).expect("a writable file");
        }
        json!(self.values.len())
    }

    fn query(&self, _: &Value) -> Value {
        json!(self.values)
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        if self.control.snapshots_fail.load(Ordering::SeqCst) {
            return Err("simulated error".into());
        }
        self.control.snapshots.fetch_add(1, Ordering::SeqCst);
        thread::sleep(ms(self.control.next_snapshot_ms.swap(0, Ordering::SeqCst)));
        Ok(serde_json::to_vec(&self.values)?)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.values = serde_json::from_slice(snapshot)?;
        Ok(())
    }

    fn applied(&self) -> u64 {
        self.index
    }

    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        if self.control.needs_snapshots.load(Ordering::SeqCst) {
            return Ok(false);
        }
        if !self.control.saves_nothing.load(Ordering::SeqCst) {
            self.save(index)?;
        }
        self.index = index;
        Ok(true)
    }
}

/// Three voters whose state machines store their state in `files`.
struct Lists {
    cluster: Cluster,
    control: Arc<Control>,
    files: TempDir,
}

impl Lists {
    fn start(snapshot_every: u64) -> Lists {
        let lists = Lists::start_with(Control::default(), snapshot_every);
        // Each node has hashed its initial state, and has created a snapshot of it.
        assert_eq!(lists.control.snapshots.swap(0, Ordering::SeqCst), 6);
        lists
    }

    fn start_with(control: Control, snapshot_every: u64) -> Lists {
        let (files, control) = (TempDir::new(), Arc::new(control));
        let (directory, shared) = (files.path().to_path_buf(), Arc::clone(&control));
        let open =
            move |node: &str| PersistentList::open(directory.join(node), Arc::clone(&shared));
        let cluster = ClusterBuilder::voters(3)
            .durable()
            // One test queues 15,000 commands behind a snapshot of several seconds.
            .keys(json!({"snapshot_every": snapshot_every, "request_timeout_ms": 60_000}))
            .configure(move |config| config.state_machine(open.clone()))
            .start();
        Lists { cluster, control, files }
    }

    fn commit(&self, through: usize, count: u64) {
        (0..count).for_each(|n| drop(ask(self.cluster.node(through), json!(n))));
    }

    /// Drops a node, and waits until the leader no longer keeps additional entries for it.
    fn drop_for_long(&mut self, node_index: usize) {
        self.cluster.drop_node(node_index);
        thread::sleep(ms(4_000));
    }

    fn restart(&mut self, node_index: usize) {
        self.cluster.drop_node(node_index);
        self.cluster.restart(node_index);
    }

    /// Commits 300 entries, and waits until the first two nodes have compacted most of them.
    fn commit_and_compact(&self, through: usize) {
        self.commit(through, 300);
        let last = self.cluster.status_of(through).commit_index;
        for node_index in 0..2 {
            until("the node to compact its log", || {
                let files = fs::read_dir(self.cluster.folder(node_index)).expect("a directory");
                let names = files.flatten().map(|file| file.file_name());
                // The name is `snapshot-INDEX-TERM`.
                let index_of = |name: &str| name.split('-').nth(1)?.parse::<u64>().ok();
                let is_snapshot = |name: &String| name.starts_with("snapshot-");
                let names = names.filter_map(|name| name.into_string().ok()).filter(is_snapshot);
                names.filter_map(|name| index_of(&name)).max().is_some_and(|at| at + 100 > last)
            });
        }
    }

    fn snapshots(&self) -> u64 {
        self.control.snapshots.load(Ordering::SeqCst)
    }
}

fn values(node: &RaftNode) -> Value {
    ask(node, Request::query(&())).value
}

/// Waits until a node stops with an error, and returns the reason.
fn wait_for_failure(node: &RaftNode) -> String {
    until_some("the node to stop", || match node.client_request(Request::query(&())) {
        Err(RequestError::Failed { reason, .. }) => Some(reason),
        _ => None,
    })
}

/// Only a new member needs a snapshot. A node whose state machine has lost its state stops and
/// reports the reason.
#[test]
#[ignore = "host test: load"]
fn state_machines_that_store_their_state_need_no_snapshots() {
    let mut lists = Lists::start(20);
    lists.commit(0, 200);
    let expected = values(lists.cluster.node(0));
    for node_index in 0..3 {
        lists.restart(node_index);
        assert_eq!(values(lists.cluster.node(node_index)), expected);
    }
    assert_eq!(lists.snapshots(), 0, "a snapshot was created for a restarted node");

    lists.commit(0, 400);
    let added = lists.cluster.add_voter(0);
    lists.commit(added, 100);
    let expected = values(lists.cluster.node(0));
    assert_eq!(values(lists.cluster.node(added)), expected);
    assert_eq!(
        lists.snapshots(),
        3,
        "expected a hash and a snapshot of the new member's initial state, and one for this member"
    );

    (0..4).for_each(|node_index| lists.cluster.drop_node(node_index));
    let lost = lists.files.path().join(&lists.cluster.names[1]);
    fs::remove_file(lost).expect("the file exists");
    (0..4).for_each(|node_index| lists.cluster.restart(node_index));
    for node_index in [0, 2, added] {
        assert_eq!(values(lists.cluster.node(node_index)), expected);
    }
    let reason = wait_for_failure(lists.cluster.node(1));
    assert!(reason.contains("now has only the entries up to 0"), "{reason}");
}

/// The leader blocks commands in the meantime, but the next leader would have to start again.
#[test]
#[ignore = "host test: real time"]
fn a_leader_does_not_hand_over_during_a_slow_snapshot_for_a_member() {
    captured_log();
    let mut lists = Lists::start(20);
    lists.control.saves_nothing.store(true, Ordering::SeqCst);
    lists.commit(0, 600);
    let (leader, added) = (lists.cluster.wait_leader(), lists.cluster.new_member());
    let (cluster, snapshot_ms) = (&lists.cluster, &lists.control.next_snapshot_ms);
    snapshot_ms.store(4_500, Ordering::SeqCst);
    let _adding = cluster.node(leader).client_request(cluster.add_request(added));
    until("the snapshot to start", || snapshot_ms.load(Ordering::SeqCst) == 0);
    // The leader accepts only a part of these before the snapshot ends.
    cluster.commit_all(leader, 15_000, (0..15_000).map(|n| json!(n)));
    let is_handover = |line: &str| {
        line.starts_with(&cluster.names[leader]) && line.contains("asks another voter to lead")
    };
    assert!(!captured_log().iter().any(|(_, line)| is_handover(line)));
}

/// A voter needs a snapshot before it can acknowledge anything, and the leader has just restarted.
/// The leader's state machine is ahead of its latest snapshot, so the leader must first raise its
/// commit index.
#[test]
#[ignore = "long test"]
fn a_majority_continues_if_the_state_machine_is_ahead_of_the_snapshot() {
    let mut lists = Lists::start(20);
    lists.control.saves_each_entry.store(true, Ordering::SeqCst);
    lists.commit(0, 50);
    lists.drop_for_long(1);
    lists.commit(0, 507);
    lists.cluster.drop_node(2);
    lists.restart(0);
    lists.cluster.restart(1);
    lists.commit(1, 1);
    assert_eq!(values(lists.cluster.node(1)), values(lists.cluster.node(0)));
    assert!(lists.snapshots() > 0, "the test needs a longer log");
}

/// A complete snapshot can be large, so the log is kept longer for followers that return soon.
#[test]
#[ignore = "long test"]
fn a_follower_that_was_away_for_some_seconds_needs_no_snapshot() {
    let mut lists = Lists::start(100);
    lists.commit(0, 300);
    lists.drop_for_long(2);
    lists.commit(0, 500);
    lists.cluster.restart(2);
    assert_eq!(values(lists.cluster.node(2)), values(lists.cluster.node(0)));
    assert_eq!(lists.snapshots(), 0);
}

/// The logs are compacted even if a member needs a snapshot that cannot be created, or cannot be
/// sent because the member is down.
#[test]
#[ignore = "long test"]
fn logs_are_compacted_while_a_member_waits_for_a_snapshot() {
    let mut lists = Lists::start(10);
    lists.commit(0, 50);
    lists.drop_for_long(2);
    lists.commit(0, 400);
    // After their restart, two members have no contact with the one that is down.
    (0..2).for_each(|node_index| lists.restart(node_index));
    lists.commit_and_compact(0);
    assert_eq!(lists.snapshots(), 0, "a snapshot was created for a member that is down");

    lists.control.snapshots_fail.store(true, Ordering::SeqCst);
    lists.cluster.restart(2);
    let leader = lists.cluster.wait_leader_among([0, 1]);
    lists.cluster.drop_node(1 - leader);
    lists.cluster.restart(1 - leader);
    lists.commit_and_compact(leader);
    lists.control.snapshots_fail.store(false, Ordering::SeqCst);
    assert_eq!(values(lists.cluster.node(2)), values(lists.cluster.node(0)));
}

/// Returns the control of state machines that save their state after each entry, but do not
/// implement `persist`.
fn without_persist() -> Control {
    let (saves_each_entry, needs_snapshots) = (true.into(), true.into());
    Control { saves_each_entry, needs_snapshots, ..Control::default() }
}

/// After a restart, a state machine receives only the entries after its last applied one, even if
/// the snapshot is older. Replies to earlier requests may lack the value. If its disk is lost, the
/// state machine gets the snapshot and the entries after it.
#[test]
fn state_machine_with_its_own_disk_gets_only_new_entries() {
    // With smaller values, a node that starts slowly might need a snapshot from the leader.
    for snapshot_every in [10_000, 40] {
        let mut lists = Lists::start_with(without_persist(), snapshot_every);
        let first = ask(lists.cluster.node(0), Request::command(&json!("first")).id("first"));
        for round in 0..4 {
            lists.commit(round % 3, 25);
            let expected = values(lists.cluster.node(0));
            assert_eq!(expected.as_array().map(Vec::len), Some(1 + 25 * (round + 1)));
            (0..3).for_each(|node_index| lists.cluster.drop_node(node_index));
            if round == 2 {
                fs::remove_file(lists.files.path().join("node1")).expect("the file exists");
            }
            (0..3).for_each(|node_index| lists.cluster.restart(node_index));
            for node in lists.cluster.all() {
                assert_eq!(values(node), expected);
                // The reply contains the position of the entry. Its value may no longer be cached.
                let again = ask(node, Request::lookup("first"));
                assert_eq!((again.index, again.term), (first.index, first.term));
                assert!(again.value == first.value || !again.value_kept, "{again:?}");
            }
        }
    }
}

/// A node has lost its log, but not the disk of its state machine. Queries and snapshots wait until
/// the log has caught up. The state machine does not receive entries again that it has applied.
#[test]
fn queries_wait_if_the_state_machine_is_ahead_of_the_log() {
    let mut lists = Lists::start_with(without_persist(), 10_000);
    lists.control.saves_each_entry.store(true, Ordering::SeqCst);
    lists.commit(2, 30);
    let expected = values(lists.cluster.node(2));
    (0..3).for_each(|node_index| lists.cluster.drop_node(node_index));
    fs::remove_dir_all(lists.cluster.folder(2)).expect("the directory exists");

    let snapshots = lists.snapshots();
    lists.cluster.restart(2);
    let request = Request::local(&()).within(ms(60_000));
    let mut query = lists.cluster.node(2).client_request(request).expect("accepted");
    assert!(matches!(query.wait_timeout(ms(500)), Ok(None)), "answered without a log: {query:?}");
    assert_eq!(lists.snapshots(), snapshots, "the snapshot contains entries that the log lacks");
    (0..2).for_each(|node_index| lists.cluster.restart(node_index));
    assert_eq!(wait_reply("the query", &mut query).expect("a reply").value, expected);
    assert_eq!(ask(lists.cluster.node(2), json!("applied")).value, json!(31));
}

/// All logs are deleted, and the nodes bootstrap another cluster. A state machine that has kept its
/// state would skip the first commands of this cluster.
#[test]
fn a_node_stops_if_its_state_machine_belongs_to_another_log() {
    let mut lists = Lists::start(10);
    lists.commit(0, 60);
    (0..3).for_each(|node_index| drop(values(lists.cluster.node(node_index))));
    for node_index in 0..3 {
        lists.cluster.drop_node(node_index);
        fs::remove_dir_all(lists.cluster.folder(node_index)).expect("the directory exists");
    }
    // Voters with different states would create no cluster.
    let file = |node_index: usize| lists.files.path().join(&lists.cluster.names[node_index]);
    (1..3).for_each(|node_index| _ = fs::copy(file(0), file(node_index)).expect("a copy"));
    (0..3).for_each(|node_index| lists.cluster.restart(node_index));
    let reason = wait_for_failure(lists.cluster.node(0));
    assert!(reason.contains("its state belongs to another log"), "{reason}");
}

/// The operator restores a backup to undo some commands, and keeps the storage of the state
/// machine. No leader can ever send the entries that this storage contains after the backup.
#[test]
fn a_restored_node_does_not_start_if_its_state_machine_is_ahead() {
    // The restore appends some entries, so its log is longer than the old one with 1 more command.
    for further_commands in [30, 1] {
        let (node, files) = restore_and_keep_storage(further_commands);
        let error = format!("{:#}", node.start().expect_err("it contains commands of another log"));
        assert!(error.contains("restore its storage from the same backup"), "{error}");
        node.start().expect_err("the failed start has changed nothing");
        fs::remove_file(files.path().join("list")).expect("the file exists");
        node.start().expect("the log contains the whole state");
        assert_eq!(values(&node), json!(["in the backup"]));
    }
}

#[test]
fn a_restored_node_starts_and_restarts_with_the_storage_of_the_same_backup() {
    let (node, _files) = restore_and_keep_storage(0);
    for length in 2..4 {
        node.start().expect("the storage matches the log");
        assert_eq!(ask(&node, json!("new")).value, json!(length));
        node.stop();
    }
}

/// Exports a node, and sends it further commands. Returns a stopped node with the exported log and
/// the storage of the old state machine.
fn restore_and_keep_storage(further_commands: u64) -> (RaftNode, TempDir) {
    let (files, control) = (TempDir::new(), Arc::new(without_persist()));
    let path = files.path().join("list");
    let config = single_node_config()
        .state_machine(move |_: &str| PersistentList::open(path.clone(), Arc::clone(&control)));
    let [old, new] = ["old", "new"].map(|name| files.path().join(name));
    let node = start_node(&config.clone().data_dir(&old).expect("a valid path"), "single");
    ask(&node, json!("in the backup"));
    kontiki::export(old.join("single"), new.join("single")).expect("exported");
    (0..further_commands).for_each(|n| drop(ask(&node, json!(n))));
    drop(node);
    let node = RaftNode::new(config.data_dir(&new).expect("a valid path"), "single").expect("new");
    (node, files)
}

/// The log in memory must not grow with each start, or it would reach the index of the state.
#[test]
fn a_node_without_a_disk_stops_again_if_its_state_machine_is_ahead() {
    let (files, control) = (TempDir::new(), Arc::new(without_persist()));
    let path = files.path().join("list");
    fs::write(&path, json!([3, ["from another log"]]).to_string()).expect("a writable file");
    let config = single_node_config()
        .state_machine(move |_: &str| PersistentList::open(path.clone(), Arc::clone(&control)));
    let node = RaftNode::new(config, "single").expect("a valid config");
    for start in 1..5 {
        node.start().expect("the node starts");
        let result = node.client_request(json!(start)).and_then(|reply| reply.wait());
        assert!(matches!(result, Err(RequestError::Failed { .. })), "start {start}: {result:?}");
    }
}
