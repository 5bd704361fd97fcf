//! The state of each node is a snapshot of its cluster, plus the entries after it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kontiki::{
    BoxError, Client, Entry, Fatal, Health, Pending, Remote, Replicated, Request, RequestError,
    Restorable, Role, StateView, export,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::common::captured_log::captured_log;
use crate::common::{Cluster, ClusterBuilder, ask, ms, request_error, state, until, until_some};

/// The content of a database, which outlives its node.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Rows {
    sum: u64,
    applied: u64,
}

/// How a state machine treats the index in its database.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Index {
    /// It has only `snapshot` and `restore`.
    Unknown,
    /// Each command stores it, and a snapshot is a copy of the database with this index.
    Copied,
    /// Each command stores it, and a restore leaves it as it is.
    Kept,
    /// Each command and `persist` store it.
    Persisted,
}

/// The databases of all nodes, and the switches of a test.
#[derive(Default)]
struct Host {
    databases: Mutex<BTreeMap<String, Rows>>,
    /// While it is locked, no view reads its database.
    views: Mutex<()>,
    view_count: AtomicU64,
    fails_to_save: AtomicBool,
    fails_to_restore: AtomicBool,
}

struct Database {
    host: Arc<Host>,
    node: String,
    index: Index,
}

impl Host {
    fn with<T>(&self, node: &str, change: impl FnOnce(&mut Rows) -> T) -> T {
        change(self.databases.lock().entry(node.to_string()).or_default())
    }

    fn cluster(self: &Arc<Host>, voters: usize, index: Index) -> ClusterBuilder {
        let host = Arc::clone(self);
        let machine = move |node: &str| Database { host: host.clone(), node: node.into(), index };
        let builder = ClusterBuilder::voters(voters).durable();
        builder.configure(move |config| config.state_machine(machine.clone()))
    }
}

impl Replicated for Database {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64, entry: &Entry) -> Result<u64, Fatal> {
        Ok(self.host.with(&self.node, |rows| {
            rows.sum += amount;
            rows.applied = if self.index == Index::Unknown { 0 } else { entry.index };
            rows.sum
        }))
    }

    fn on_query(&self, _: &serde_json::Value) -> Result<serde_json::Value, BoxError> {
        Ok(json!(self.host.with(&self.node, |rows| rows.sum)))
    }

    fn applied(&self) -> u64 {
        self.host.with(&self.node, |rows| rows.applied)
    }

    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        if self.index == Index::Persisted {
            self.host.with(&self.node, |rows| rows.applied = index);
        }
        Ok(self.index == Index::Persisted)
    }
}

impl Restorable for Database {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        if self.host.fails_to_save.load(Ordering::Relaxed) {
            return Err("the database is locked".into());
        }
        Ok(serde_json::to_vec(&self.host.with(&self.node, |rows| *rows))?)
    }

    /// A copy of the database reads the rows only when the node writes the snapshot.
    fn state_view(&self) -> Result<StateView, BoxError> {
        let (host, node, index) = (self.host.clone(), self.node.clone(), self.index);
        let now = self.save_snapshot()?;
        host.view_count.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(move |out| {
            if index != Index::Copied {
                return Ok(out.write_all(&now)?);
            }
            drop(host.views.lock());
            Ok(serde_json::to_writer(out, &host.with(&node, |rows| *rows))?)
        }))
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        if self.host.fails_to_restore.load(Ordering::Relaxed) {
            return Err("the restore was interrupted".into());
        }
        let saved: Rows = serde_json::from_slice(snapshot)?;
        self.host.with(&self.node, |rows| match self.index {
            Index::Copied => *rows = saved,
            _ => rows.sum = saved.sum,
        });
        Ok(())
    }
}

const ALL: [Index; 4] = [Index::Unknown, Index::Copied, Index::Kept, Index::Persisted];

fn pay(cluster: &Cluster, count: usize) {
    (0..count).for_each(|_| drop(ask(cluster.node(0), 10)));
}

fn restart(cluster: &mut Cluster, node: usize) {
    cluster.drop_node(node);
    cluster.restart(node);
}

fn failure_of(cluster: &Cluster, node: usize) -> String {
    until_some("the node to fail", || match cluster.status_of(node).health() {
        Health::Failed { reason, .. } => Some(reason),
        _ => None,
    })
}

fn newest_snapshot(cluster: &Cluster, node: usize) -> u64 {
    let names = std::fs::read_dir(cluster.folder(node)).expect("the directory").flatten();
    let index = |name: String| {
        let (index, term) = name.strip_prefix("snapshot-")?.split_once('-')?;
        term.parse::<u64>().and(index.parse()).ok()
    };
    names.filter_map(|it| index(it.file_name().into_string().ok()?)).max().unwrap_or(0)
}

#[test]
fn the_data_of_the_first_node_reaches_an_added_node() {
    for (index, is_durable) in ALL.into_iter().zip([false, true, true, true]) {
        let host = Arc::<Host>::default();
        host.with("node0", |rows| rows.sum = 1_000);
        let mut cluster = host.cluster(1, index).durable_if(is_durable).start();
        ask(cluster.node(0), 1);
        let added = cluster.add_voter(0);
        assert_eq!(state(cluster.node(added)), json!(1_001), "{index:?}");
    }
}

#[test]
fn the_data_of_the_voters_reaches_a_learner_of_the_config() {
    let host = Arc::<Host>::default();
    ["node0", "node1"].iter().for_each(|node| host.with(node, |rows| rows.sum = 1_000));
    let cluster = host.cluster(2, Index::Unknown).learners(1).start();
    assert_eq!(ask(cluster.node(2), 1).value, json!(1_001));
}

#[test]
fn voters_with_different_initial_states_create_no_cluster() {
    captured_log();
    let host = Arc::<Host>::default();
    host.with("seed1", |rows| rows.sum = 1_000);
    let mut cluster = host.cluster(3, Index::Unknown).named("seed").start();
    let warning = "seed0: cannot bootstrap the cluster: the initial state of this node differs \
                   from that of seed1.";
    until("the warning", || captured_log().iter().any(|(_, line)| line.starts_with(warning)));
    assert!((0..3).all(|node| cluster.status_of(node).role == Role::Uninitialized));
    assert_eq!(host.with("seed1", |rows| rows.sum), 1_000);

    for (node, name) in [(0, "seed0"), (2, "seed2")] {
        cluster.drop_node(node);
        host.with(name, |rows| rows.sum = 1_000);
        cluster.restart(node);
    }
    assert_eq!(ask(cluster.node(2), 1).value, json!(1_001));
}

#[test]
fn a_restart_applies_no_command_twice_to_a_database() {
    for index in ALL {
        let mut cluster = Arc::<Host>::default().cluster(3, index).start();
        pay(&cluster, 10);
        // The crash leaves only the first snapshot.
        (0..3).for_each(|node| assert_eq!(state(cluster.node(node)), json!(100)));
        (0..3).for_each(|node| cluster.kill(node));
        (0..3).for_each(|node| restart(&mut cluster, node));
        for node in 0..3 {
            assert_eq!(state(cluster.node(node)), json!(100), "{index:?} after a crash");
            restart(&mut cluster, node);
            assert_eq!(state(cluster.node(node)), json!(100), "{index:?} after a stop");
        }
    }
}

#[test]
fn a_node_without_a_log_does_not_read_its_old_database() {
    let host = Arc::<Host>::default();
    let mut cluster = host.cluster(1, Index::Unknown).start();
    pay(&cluster, 7);
    host.with("node1", |rows| rows.sum = 3);
    let added = cluster.new_member();
    let read = || Request::local(&());
    let error = request_error(cluster.node(added), read().within(ms(200)));
    assert!(matches!(error, RequestError::Unavailable { .. }), "{error}");
    ask(cluster.node(0), cluster.add_request(added));
    assert_eq!(ask(cluster.node(added), read()).value, json!(70));
}

#[test]
fn a_snapshot_replaces_the_old_database_of_a_new_member() {
    for (index, is_interrupted) in ALL.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let host = Arc::<Host>::default();
        let mut cluster = host.cluster(1, index).start();
        pay(&cluster, 7);
        let applied = if index == Index::Unknown { 0 } else { 500 };
        host.with("node1", |rows| *rows = Rows { sum: 3, applied });
        host.fails_to_restore.store(is_interrupted, Ordering::Relaxed);
        let added = cluster.new_member();
        let _adding = cluster.node(0).client_request(cluster.add_request(added)).expect("running");
        if is_interrupted {
            assert!(failure_of(&cluster, added).contains("interrupted"));
            host.fails_to_restore.store(false, Ordering::Relaxed);
            restart(&mut cluster, added);
        }
        if index == Index::Kept {
            assert!(failure_of(&cluster, added).contains("Delete the storage"));
            host.with("node1", |rows| *rows = Rows::default());
            restart(&mut cluster, added);
        }
        until("the new member", || cluster.status_of(added).health().is_ready());
        assert_eq!(state(cluster.node(added)), json!(70), "{index:?}, {is_interrupted}");
        restart(&mut cluster, added);
        assert_eq!(ask(cluster.node(added), 1).value, json!(71), "{index:?}, {is_interrupted}");
    }
}

#[test]
fn no_command_is_applied_before_the_initial_state_is_saved() {
    let host = Arc::<Host>::default();
    host.fails_to_save.store(true, Ordering::Relaxed);
    let cluster = host.cluster(1, Index::Unknown).start();
    let pending = cluster.node(0).client_request(Request::from(10).within(ms(60_000)));
    let has_failed = || matches!(cluster.status_of(0).health(), Health::SnapshotFailed { .. });
    until("the failed snapshot", has_failed);
    let error = request_error(cluster.node(0), Request::query(&()).within(ms(300))).to_string();
    assert!(error.contains("initial state cannot be saved: the database is locked"), "{error}");
    assert_eq!(host.with("node0", |rows| rows.sum), 0);
    host.fails_to_save.store(false, Ordering::Relaxed);
    assert_eq!(pending.and_then(Pending::wait).expect("a reply").value, json!(10));
}

/// Returns a cluster whose newest snapshot is a backup. Its copy of the database also contains the 20
/// later commands.
fn with_late_copy(host: &Arc<Host>) -> Cluster {
    // No comparison causes another snapshot.
    let keys = json!({"compare_every_ms": 3_600_000});
    let cluster = host.cluster(1, Index::Copied).keys(keys).start();
    pay(&cluster, 1);
    let remote = Remote::connect(&cluster.configs[0]).expect("a client");
    let backup = cluster.folder(0).with_file_name("backup");
    std::thread::scope(|scope| {
        let (_views, count) = (host.views.lock(), host.view_count.load(Ordering::Relaxed));
        scope.spawn(|| remote.backup(&backup, |_, _| {}).expect("a backup"));
        until("the view", || host.view_count.load(Ordering::Relaxed) > count);
        pay(&cluster, 20);
    });
    cluster
}

#[test]
fn a_new_member_skips_the_later_commands_that_its_snapshot_contains() {
    let mut cluster = with_late_copy(&Arc::default());
    let added = cluster.add_voter(0);
    assert_eq!(state(cluster.node(added)), json!(210));
}

#[test]
fn a_new_member_stops_if_its_old_database_has_the_index_of_the_copy() {
    let host = Arc::<Host>::default();
    let mut cluster = with_late_copy(&host);
    let rows = host.with("node0", |rows| *rows);
    host.with("node1", |own| *own = rows);
    let added = cluster.new_member();
    let _adding = cluster.node(0).client_request(cluster.add_request(added)).expect("running");
    assert!(failure_of(&cluster, added).contains("Delete the storage"));
}

#[test]
fn a_restored_backup_stops_instead_of_skipping_new_commands() {
    let host = Arc::<Host>::default();
    let mut cluster = with_late_copy(&host);
    cluster.drop_node(0);
    let folder = cluster.folder(0);
    std::fs::remove_dir_all(&folder).expect("the directory exists");
    std::fs::rename(folder.with_file_name("backup"), &folder).expect("the backup exists");
    host.with("node0", |rows| *rows = Rows::default());
    cluster.restart(0);
    assert!(failure_of(&cluster, 0).contains("after the end of the backup"));

    cluster.drop_node(0);
    std::fs::remove_dir_all(&folder).expect("the directory exists");
    host.with("node0", |rows| rows.applied = 0);
    cluster.restart(0);
    assert_eq!(ask(cluster.node(0), 1).value, json!(211));
}

#[test]
fn a_state_on_disk_keeps_its_replies_across_a_stop() {
    for is_durable in [false, true] {
        let builder = Arc::<Host>::default().cluster(1, Index::Persisted);
        let cluster = builder.durable_if(is_durable).start();
        let client = Client::<Database>::new(cluster.node(0));
        assert_eq!(client.command_once("payment", 10).wait(), Ok(10));
        cluster.node(0).stop();
        cluster.node(0).start().expect("the node starts");
        assert_eq!(client.command_once("payment", 10).wait(), Ok(10));
    }
}

#[test]
fn a_restored_cluster_replaces_the_databases_of_its_new_members() {
    let host = Arc::<Host>::default();
    let mut cluster = host.cluster(2, Index::Copied).start();
    pay(&cluster, 7);
    (0..2).for_each(|node| cluster.drop_node(node));
    let (folder, old) = (cluster.folder(0), cluster.folder(0).with_file_name("old"));
    std::fs::rename(&folder, &old).expect("the directory exists");
    export(&old, &folder).expect("an export");
    std::fs::remove_dir_all(cluster.folder(1)).expect("the directory exists");
    host.with("node1", |rows| *rows = Rows { sum: 0, applied: 500 });
    (0..2).for_each(|node| cluster.restart(node));
    ask(cluster.node(0), cluster.add_request(1));
    assert_eq!(state(cluster.node(1)), json!(70));
}

/// The limit of withdrawals in the current version of the program, for each test.
static LIMITS: [AtomicU64; 2] = [const { AtomicU64::new(100) }; 2];

#[derive(Serialize, Deserialize)]
struct Account<const TEST: usize>(u64);

impl<const TEST: usize> Replicated for Account<TEST> {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64, _: &Entry) -> Result<u64, Fatal> {
        if amount <= LIMITS[TEST].load(Ordering::Relaxed) {
            self.0 -= amount;
        }
        Ok(self.0)
    }
}

/// Returns a cluster that has granted one withdrawal and has refused another.
fn accounts<const TEST: usize>() -> Cluster {
    let builder = ClusterBuilder::voters(3).durable();
    let cluster = builder.configure(|it| it.state_machine(|_| Account::<TEST>(1_000))).start();
    cluster.commit_everywhere(0, json!(50));
    assert_eq!(ask(cluster.node(0), 500).value, json!(950));
    cluster
}

#[test]
fn a_new_version_applies_no_old_command_after_a_stop() {
    let mut cluster = accounts::<0>();
    cluster.wait_entry(0..3, cluster.status_of(0).entry.expect("a command").index);
    (0..3).for_each(|node| cluster.drop_node(node));
    LIMITS[0].store(1_000, Ordering::Relaxed);
    (0..3).for_each(|node| cluster.restart(node));
    (0..3).for_each(|node| assert_eq!(state(cluster.node(node)), json!(950)));
}

#[test]
fn a_new_version_applies_no_compared_command_after_a_crash() {
    let mut cluster = accounts::<1>();
    let index = cluster.status_of(0).applied_index;
    // A node rests for a hundred times as long as its last snapshot has taken.
    until("a snapshot on each node", || {
        ask(cluster.node(0), Request::compare_states());
        (0..3).all(|node| newest_snapshot(&cluster, node) >= index)
    });
    (0..3).for_each(|node| cluster.kill(node));
    LIMITS[1].store(1_000, Ordering::Relaxed);
    (0..3).for_each(|node| restart(&mut cluster, node));
    (0..3).for_each(|node| assert_eq!(state(cluster.node(node)), json!(950)));
}
