//! Snapshots: state machines that restore their state from a snapshot, logs that stay short on disk
//! and in memory, and followers that need the leader's snapshot because they were stopped for too
//! long.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Instant;

use crate::common;
use crate::common::machine::Tally;
use crate::common::relay::Faults;
use crate::common::temp_dir::disk_usage;
use crate::common::test_size::by_size;
use crate::common::{
    Cluster, ClusterBuilder, FIRST_SNAPSHOT, ask, ms, request_error, state, until, until_some,
    wait_reply, while_repeating,
};
use kontiki::{BoxError, Entry, Event, Request, RequestError, Role, StateMachine, StateView};
use serde_json::{Value, json};

/// A call to a state machine.
#[derive(Clone, Debug, PartialEq)]
enum Call {
    /// A new state machine was created.
    Created,
    /// `apply` was called with the entry at this index.
    Applied(u64),
    /// `snapshot` returned these bytes.
    Snapshotted(Vec<u8>),
    /// `restore` was called with these bytes.
    Restored(Vec<u8>),
}

/// Records the calls to the state machines of all nodes, and controls their behavior.
#[derive(Clone, Default)]
struct CallLog(Arc<Control>);

#[derive(Default)]
struct Control {
    calls: Mutex<BTreeMap<String, Vec<Call>>>,
    snapshot_fails: AtomicBool,
    restore_fails: AtomicBool,
    slow: AtomicBool,
}

impl CallLog {
    fn calls_by_node(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Call>>> {
        self.0.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the calls to a node's state machine since it was created.
    fn since_created(&self, node: &str) -> Vec<Call> {
        let calls = self.calls_of(node);
        let created = calls
            .iter()
            .rposition(|call| *call == Call::Created)
            .expect("a state machine was created");
        calls[created + 1..].to_vec()
    }

    fn calls_of(&self, node: &str) -> Vec<Call> {
        self.calls_by_node().get(node).cloned().unwrap_or_default()
    }

    /// Returns all snapshots that the state machines have created.
    fn snapshots(&self) -> Vec<Vec<u8>> {
        let created_bytes = |call: &Call| match call {
            Call::Snapshotted(bytes) => Some(bytes.clone()),
            _ => None,
        };
        self.calls_by_node().values().flatten().filter_map(created_bytes).collect()
    }

    fn configure(&self, builder: ClusterBuilder) -> ClusterBuilder {
        let call_log = self.clone();
        builder.configure(move |config| {
            let call_log = call_log.clone();
            config.state_machine(move |node| RecordingTally::new(&call_log, node))
        })
    }
}

/// A [`Tally`] that records its calls.
struct RecordingTally {
    call_log: CallLog,
    node: String,
    tally: Tally,
}

impl RecordingTally {
    fn new(call_log: &CallLog, node: &str) -> RecordingTally {
        let tally = RecordingTally {
            call_log: call_log.clone(),
            node: node.to_string(),
            tally: Tally::default(),
        };
        tally.record(Call::Created);
        tally
    }

    fn record(&self, call: Call) {
        self.call_log.calls_by_node().entry(self.node.clone()).or_default().push(call);
    }

    /// Sleeps for a second if the test has made the state machines slow.
    fn sleep_if_slow(&self) {
        if self.call_log.0.slow.load(Ordering::SeqCst) {
            thread::sleep(ms(1_000));
        }
    }
}

impl StateMachine for RecordingTally {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.record(Call::Applied(entry.index));
        if entry.value()["slow"] == json!(true) {
            self.sleep_if_slow();
        }
        self.tally.apply(entry)
    }

    fn query(&self, query: &Value) -> Value {
        self.tally.query(query)
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        if self.call_log.0.snapshot_fails.load(Ordering::SeqCst) {
            return Err("simulated snapshot error".into());
        }
        self.sleep_if_slow();
        let bytes = self.tally.snapshot()?;
        self.record(Call::Snapshotted(bytes.clone()));
        Ok(bytes)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        if self.call_log.0.restore_fails.load(Ordering::SeqCst) {
            return Err("simulated restore error".into());
        }
        self.record(Call::Restored(snapshot.to_vec()));
        self.tally.restore(snapshot)
    }
}

/// Returns the restored snapshots and the indexes that were applied after the last one.
fn restored_then_applied(calls: &[Call]) -> (Vec<Vec<u8>>, Vec<u64>) {
    let (mut restored, mut applied) = (Vec::new(), Vec::new());
    for call in calls {
        match call {
            Call::Restored(bytes) => {
                restored.push(bytes.clone());
                applied.clear();
            }
            Call::Applied(index) => applied.push(*index),
            Call::Snapshotted(_) => {}
            Call::Created => panic!("a second state machine was created"),
        }
    }
    (restored, applied)
}

/// Returns the expected state after this many entries, all with different values.
fn expected_state(entries: u64) -> Value {
    json!({"values": entries, "twice": [], "entries": entries})
}

// ---------------------------------------------------------------- restarts of a single node

/// After a restart, the state machine gets a snapshot that an earlier state machine created, and
/// then exactly the entries after it, in order. Old files are deleted.
#[test]
fn restarted_state_machine_gets_its_snapshot_and_the_entries_after_it() {
    let call_log = CallLog::default();
    let keys = json!({"snapshot_every": 10});
    let mut cluster = call_log.configure(ClusterBuilder::voters(1).durable().keys(keys)).start();
    let mut entries = 0;
    for round in 0..6 {
        let mut last = 0;
        for n in 0..37 {
            last = ask(cluster.node(0), json!({"n": [round, n]})).index;
            entries += 1;
        }
        // One snapshot can take longer than all these commands. The next one needs no new entry.
        until("a recent snapshot", || {
            let (names, _) = disk_usage(&cluster.folder(0));
            let mut parts =
                names.iter().filter_map(|n| n.strip_prefix("snapshot-")?.split_once('-'));
            parts.any(|(index, term)| {
                term.parse::<u64>().is_ok() && index.parse().is_ok_and(|at: u64| at + 10 > last)
            })
        });
        cluster.drop_node(0);
        cluster.restart(0);
        assert_eq!(state(cluster.node(0)), expected_state(entries));
        let (restored, applied) = restored_then_applied(&call_log.since_created("node0"));
        assert_eq!(restored.len(), 1, "not restored from a single snapshot");
        assert!(
            call_log.snapshots().contains(&restored[0]),
            "the restored snapshot was never created"
        );
        let (_, before): (BTreeMap<String, u64>, u64) =
            serde_json::from_slice(&restored[0]).expect("a snapshot of a Tally");
        assert_eq!(before + applied.len() as u64, entries, "{applied:?}");
        assert!(applied.is_sorted_by(|one, next| one < next), "{applied:?}");
        assert!(applied.len() < 10, "{} entries after the snapshot", applied.len());
    }
    // Old files are deleted while the node runs.
    let count = |names: &[String], kind| names.iter().filter(|n| n.starts_with(kind)).count();
    until("the old files to be deleted", || {
        entries += 1;
        ask(cluster.node(0), json!({ "n": entries }));
        let (names, _) = disk_usage(&cluster.folder(0));
        count(&names, "snapshot-") <= 2 && count(&names, "log-") <= 3
    });
    assert_eq!(state(cluster.node(0)), expected_state(entries));
}

/// If the state machine cannot create a snapshot, the log grows and the node works normally. The
/// node tries again later and uses the next snapshot that succeeds.
#[test]
fn failed_snapshot_is_tried_again_later() {
    for durable in [true, false] {
        let call_log = CallLog::default();
        let keys = json!({"snapshot_every": 10});
        let builder = ClusterBuilder::voters(1).durable_if(durable).keys(keys);
        let cluster = call_log.configure(builder).start();
        assert_eq!(state(cluster.node(0)), expected_state(0), "the initial state is saved");
        call_log.0.snapshot_fails.store(true, Ordering::SeqCst);
        let events = cluster.configs[0].events();
        for n in 0..50 {
            assert_eq!(ask(cluster.node(0), json!({ "n": n })).value, json!(1));
        }
        let snapshot = |event: &Event| matches!(event, Event::Snapshot { index: 2.., .. });
        assert!(!events.try_iter().any(|event| snapshot(&event)));
        cluster.node(0).stop();
        cluster.node(0).start().expect("the node starts with the initial state");
        assert_eq!(state(cluster.node(0)), expected_state(50));

        call_log.0.snapshot_fails.store(false, Ordering::SeqCst);
        let mut n = 50;
        until("a snapshot after the error has ended", || {
            ask(cluster.node(0), json!({ "n": n }));
            n += 1;
            events.try_iter().any(|event| snapshot(&event))
        });
        cluster.node(0).stop();
        cluster.node(0).start().expect("the node starts with a snapshot");
        assert_eq!(state(cluster.node(0)), expected_state(n));
    }
}

/// If the state machine cannot restore its snapshot, the node stops, and each request returns the
/// reason. The node can be started again as soon as `restore` succeeds.
#[test]
fn node_stops_if_its_snapshot_cannot_be_restored() {
    let call_log = CallLog::default();
    let keys = json!({"snapshot_every": 10});
    let mut cluster = call_log.configure(ClusterBuilder::voters(1).durable().keys(keys)).start();
    for n in 0..25 {
        ask(cluster.node(0), json!({ "n": n }));
    }
    until("a saved snapshot", || crate::typed_checks::has_snapshot(&cluster, 0));
    call_log.0.restore_fails.store(true, Ordering::SeqCst);
    cluster.drop_node(0);
    cluster.restart(0);
    for again in [false, true] {
        if again {
            cluster.node(0).start().expect("the node tries again");
        }
        until("the node to stop", || cluster.status_of(0).role == Role::Stopped);
        let error = request_error(cluster.node(0), json!({"n": 25}));
        let RequestError::Failed { reason, .. } = &error else { panic!("{error}") };
        assert!(reason.contains("simulated restore error"), "{reason}");
    }
    call_log.0.restore_fails.store(false, Ordering::SeqCst);
    cluster.node(0).start().expect("the node starts");
    assert_eq!(state(cluster.node(0)), expected_state(25));
}

/// If `apply` or `snapshot` takes a second, the leader still sends its heartbeats: leader and term
/// do not change.
/// Pitfall: callback-disturbs-node.
#[test]
#[ignore = "host test: real time"]
fn slow_state_machine_does_not_delay_heartbeats() {
    for (durable, slow_apply) in [(true, true), (true, false), (false, false)] {
        let call_log = CallLog::default();
        let keys = json!({"election_timeout_ms": [200, 400], "snapshot_every": 5});
        let builder = ClusterBuilder::voters(3).durable_if(durable).keys(keys);
        let cluster = call_log.configure(builder).build();
        let events = cluster.configs[0].events();
        cluster.all().for_each(|node| node.start().expect("the node starts"));
        cluster.commit_everywhere(0, json!({"n": "before"}));
        // On a machine under load, a suspended process can cause a correct election. This does not
        // happen three times in a row.
        let is_term_stable = (0..3).any(|attempt| {
            let leader = cluster.wait_leader();
            let term = cluster.status_of(leader).term;
            let (before, mut kept, mut n) = (call_log.snapshots().len(), 0, 0);
            events.try_iter().for_each(drop);
            call_log.0.slow.store(true, Ordering::SeqCst);
            let slow = json!({"n": [attempt, "slow"], "slow": slow_apply});
            let mut pending = cluster.node(leader).client_request(slow).expect("accepted");
            // Each node needs a second to create its snapshot, and then stores it.
            until("slow snapshots", || {
                n += 1;
                let at = Instant::now();
                let request = json!({"n": [attempt, n]});
                let pending = cluster.node(leader).client_request(request).expect("accepted");
                assert!(
                    at.elapsed() < ms(500),
                    "client_request was blocked by a slow state machine"
                );
                wait_reply("a request behind a slow one", &mut { pending }).expect("committed");
                let snapshot = |event: &Event| matches!(event, Event::Snapshot { .. });
                kept += events.try_iter().filter(snapshot).count();
                call_log.snapshots().len() >= before + 3 && kept >= 3
            });
            wait_reply("the slow request", &mut pending).expect("committed");
            call_log.0.slow.store(false, Ordering::SeqCst);
            (0..3).all(|node_index| cluster.status_of(node_index).term == term)
        });
        assert!(is_term_stable, "the term changed in every attempt");
    }
}

// ---------------------------------------------------------------- followers that are far behind

/// A follower is stopped while several hundred entries are committed. It then gets the leader's
/// snapshot and the entries after it. This also works if its log was in memory and is lost.
#[test]
fn stopped_follower_catches_up_with_a_snapshot() {
    let cases = [(true, true), (false, false), (true, false), (false, true)];
    let affordable = by_size(2, cases.len());
    for &(durable, dropped) in &cases[..affordable] {
        let call_log = CallLog::default();
        // The leader keeps old entries for recently active members. The duration depends on these
        // timeouts.
        let keys = json!({
            "heartbeat_ms": 10, "election_timeout_ms": [50, 100], "snapshot_every": 10,
        });
        let builder = ClusterBuilder::voters(3).durable_if(durable).keys(keys);
        let mut cluster = call_log.configure(builder).build();
        let events = cluster.configs[0].events();
        cluster.all().for_each(|node| node.start().expect("the node starts"));
        cluster.commit_everywhere(0, json!({"n": "before"}));
        let leader = cluster.wait_leader();
        let (away, here) = ((leader + 1) % 3, (leader + 2) % 3);
        let name = cluster.names[away].clone();
        match dropped {
            true => cluster.drop_node(away),
            false => cluster.node(away).stop(),
        }
        thread::sleep(ms(2_500));
        let n = 400;
        (0..n).for_each(|n| drop(ask(cluster.node(here), json!({ "n": n }))));
        events.try_iter().for_each(drop);
        match dropped {
            true => cluster.restart(away),
            false => cluster.node(away).start().expect("the node restarts"),
        }
        assert_eq!(state(cluster.node(away)), expected_state(n + 1), "durable: {durable}");
        until("the snapshot event", || {
            events.try_iter().any(|event| {
                matches!(&event, Event::Snapshot { node, received: true, .. } if *node == name)
            })
        });
        let (restored, applied) = restored_then_applied(&call_log.since_created(&name));
        let received = restored.last().expect("a restored snapshot");
        assert!(call_log.snapshots().contains(received), "the restored snapshot was never created");
        let (_, before): (BTreeMap<String, u64>, u64) =
            serde_json::from_slice(received).expect("a snapshot of a Tally");
        assert_eq!(before + applied.len() as u64, n + 1);
        // The follower is a voter again, even if it lost its log.
        cluster.wait_voter(away);
        until("the node to be a follower", || cluster.status_of(away).role == Role::Follower);
        ask(cluster.node(away), json!({ "n": n }));
        let newest = cluster.commit_everywhere(away, json!({ "n": n + 1 }));
        if durable {
            // The received snapshot is stored on disk.
            cluster.drop_node(away);
            cluster.restart(away);
            cluster.wait_entry([away], newest);
            assert_eq!(state(cluster.node(away)), expected_state(n + 3));
        }
    }
}

/// A follower is stopped while 100,000 entries are committed, and
/// restarts while the network drops 20 % of the datagrams. It receives a snapshot in chunks and
/// then serves requests, while the others continue to commit. If this machine has an address
/// other than loopback, the nodes use it, and limit their datagrams to the size of a network
/// packet. The snapshot is then split into hundreds of datagrams. Pitfalls: crash-during-snapshot,
/// leader-without-snapshot.
#[test]
#[ignore = "long test"]
fn follower_catches_up_many_entries_with_20_percent_packet_loss() {
    const ENTRIES: u64 = 100_000;
    let call_log = CallLog::default();
    // By default, a node pauses between snapshots. A fast leader would then still have all entries.
    let keys = json!({"request_timeout_ms": 60_000, "snapshot_every": ENTRIES / 10});
    let mut builder = ClusterBuilder::voters(3).relay(21).durable().keys(keys);
    if let Some(addresses) = (0..3).map(|_| common::outer_address()).collect() {
        builder = builder.addresses(addresses);
    }
    let cluster = call_log.configure(builder).start();
    cluster.commit_everywhere(0, json!({"n": "before"}));
    let leader = cluster.wait_leader();
    let (away, here) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.node(away).stop();
    // The leader keeps old entries for a recently active member for up to three seconds.
    thread::sleep(ms(3_500));
    cluster.commit_all(here, 1_000, (0..ENTRIES).map(|n| json!({ "n": n })));

    cluster.relay().set_faults(Faults { loss: 20, ..Faults::default() });
    let events = cluster.configs[away].events();
    let mut served = 0;
    let serve = || {
        assert_eq!(ask(cluster.node(leader), json!({"n": ENTRIES + served})).value, json!(1));
        served += 1;
    };
    while_repeating(serve, || {
        cluster.node(away).start().expect("the node restarts");
        let received = until_some("a snapshot", || {
            events.try_iter().find_map(|event| match event {
                Event::Snapshot { index, received: true, .. } => Some(index),
                _ => None,
            })
        });
        let reply = ask(cluster.node(away), json!({"n": "back"}));
        assert!(reply.index > received && received > ENTRIES / 2, "{received}");
    });
    assert!(served > 2, "the leader served only {served} requests in the meantime");
    cluster.relay().set_faults(Faults::default());
    let expected = expected_state(ENTRIES + served + 2);
    for node_index in 0..3 {
        assert_eq!(state(cluster.node(node_index)), expected, "on {}", cluster.names[node_index]);
    }
}

/// A state machine whose state can only be written after further commands were applied.
struct SlowView {
    applied: u64,
    /// Number of commands that the test has committed.
    committed: Arc<AtomicU64>,
}

impl StateMachine for SlowView {
    fn apply(&mut self, _: &Entry) -> Value {
        self.applied += 1;
        json!(self.applied)
    }

    fn query(&self, _: &Value) -> Value {
        json!(self.applied)
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.applied.to_le_bytes().to_vec())
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        let (applied, committed) = (self.applied, Arc::clone(&self.committed));
        Ok(Box::new(move |out| {
            // No command is applied before the first snapshot.
            while applied > 0 && committed.load(Ordering::SeqCst) < applied + 100 {
                out.flush()?;
                std::thread::sleep(ms(1));
            }
            Ok(out.write_all(&applied.to_le_bytes())?)
        }))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.applied = u64::from_le_bytes(snapshot.try_into()?);
        Ok(())
    }
}

#[test]
fn commands_are_applied_while_a_snapshot_is_written() {
    let committed = Arc::<AtomicU64>::default();
    let shared = Arc::clone(&committed);
    let mut cluster = ClusterBuilder::voters(3)
        .durable()
        .keys(json!({ "snapshot_every": 50 }))
        .configure(move |config| {
            let committed = Arc::clone(&shared);
            config.state_machine(move |_| SlowView { applied: 0, committed: committed.clone() })
        })
        .start();
    for n in 1..=500_u64 {
        assert_eq!(ask(cluster.node(n as usize % 3), 1).value, json!(n));
        committed.store(n, Ordering::SeqCst);
    }
    until("a snapshot on each node", || {
        (0..3).all(|node_index| {
            let files = std::fs::read_dir(cluster.folder(node_index)).expect("a folder");
            let mut names = files.flatten().map(|file| file.file_name());
            names.any(|name| {
                name.to_string_lossy().starts_with("snapshot-") && name != FIRST_SNAPSHOT
            })
        })
    });
    // A view that is being written does not delay the end of a node.
    (0..60).for_each(|_| drop(ask(cluster.node(0), 1)));
    for node_index in 0..3 {
        cluster.kill(node_index);
    }
    committed.store(u64::MAX, Ordering::SeqCst);
    for node_index in 0..3 {
        cluster.restart(node_index);
    }
    assert_eq!(ask(cluster.node(2), 1).value, json!(561));
}

/// A state of many pages, which are saved and restored one at a time.
#[derive(Default)]
struct Pages(Vec<Arc<[u8]>>);

const PAGE_BYTES: usize = 100_000;

impl StateMachine for Pages {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.0.push(vec![entry.index as u8; PAGE_BYTES].into());
        Value::Null
    }

    fn query(&self, _: &Value) -> Value {
        self.0.iter().map(|page| page[PAGE_BYTES - 1]).collect()
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.0.concat())
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        let pages = self.0.clone();
        Ok(Box::new(move |out| Ok(pages.iter().try_for_each(|page| out.write_all(page))?)))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = snapshot.chunks(PAGE_BYTES).map(Arc::from).collect();
        Ok(())
    }

    fn restore_from(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        self.0.clear();
        let mut page = vec![0; PAGE_BYTES];
        while snapshot.read_exact(&mut page).is_ok() {
            self.0.push(page.as_slice().into());
        }
        Ok(())
    }
}

/// The end of the name of a snapshot that a node is receiving.
const PARTIAL: &str = ".received.new";

/// Returns the names of a node's snapshot files that have this end.
fn files_ending(cluster: &Cluster, node_index: usize, end: &str) -> Vec<String> {
    let files = fs::read_dir(cluster.folder(node_index)).expect("a folder").flatten();
    let names = files.filter_map(|file| file.file_name().into_string().ok());
    names.filter(|name| name.starts_with("snapshot-") && name.ends_with(end)).collect()
}

/// The leader restarts while it sends a large snapshot, and another node takes over. The new member
/// gets the snapshot of that node, and deletes the incomplete one.
#[test]
#[ignore = "host test: real time"]
fn transfer_of_a_snapshot_starts_over_with_another_leader() {
    let keys = json!({
        "snapshot_every_bytes": 100_000, "snapshot_every": 10,
        "snapshot_bytes_per_second": 1_000_000,
        "election_timeout_ms": [4_000, 8_000],
    });
    let mut cluster = ClusterBuilder::voters(3)
        .durable()
        .keys(keys)
        .configure(|config| config.state_machine(|_| Pages::default()))
        .start();
    let leader = cluster.wait_leader();
    let long_commands = |count| (0..count).map(|_| json!("x".repeat(15_000)));
    cluster.commit_all(leader, 1, long_commands(50));
    // Let the leader complete the snapshots that are due. It would not postpone them any more.
    for _ in 0..3 {
        until("the leader's snapshot", || files_ending(&cluster, leader, ".new").is_empty());
        ask(cluster.node(leader), "short");
    }
    let added = cluster.new_member();
    let events = cluster.configs[added].events();
    let request =
        Request::add_learner(&cluster.names[added], cluster.address_of(added).to_string());
    ask(cluster.node(leader), request);
    let file =
        until_some("a part of the snapshot", || files_ending(&cluster, added, PARTIAL).pop());
    cluster.commit_all(leader, 1, long_commands(10));
    cluster.drop_node(leader);
    cluster.wait_leader_among((0..3).filter(|node_index| *node_index != leader));
    cluster.restart(leader);
    until("the snapshot", || {
        events.try_iter().any(|event| matches!(event, Event::Snapshot { received: true, .. }))
    });
    until("the part to be deleted", || !files_ending(&cluster, added, PARTIAL).contains(&file));
    assert_eq!(state(cluster.node(added)), state(cluster.node(leader)));
}

/// A new member stores a large snapshot while it arrives. The member is restarted in the meantime.
/// There is only one voter, because a leader keeps its log for slow followers and after an
/// election. It would then send no snapshot.
#[test]
fn large_snapshot_arrives_in_parts_despite_a_restart() {
    let keys = json!({
        "snapshot_every_bytes": 100_000, "snapshot_every": 10,
        "snapshot_bytes_per_second": 1_000_000,
    });
    let mut cluster = ClusterBuilder::voters(1)
        .durable()
        .keys(keys)
        .configure(|config| config.state_machine(|_| Pages::default()))
        .build();
    let events = cluster.configs[0].events();
    cluster.node(0).start().expect("the node starts");
    cluster.commit_all(0, 1, (0..40).map(|_| json!("x".repeat(15_000))));
    // The partial file exists only from the first MiB to the end of the transfer.
    until("a snapshot of at least 3 MB", || {
        events.try_iter().any(|event| matches!(event, Event::Snapshot { index: 33.., .. }))
    });
    let added = cluster.new_member();
    let request = cluster.add_request(added);
    let pending = cluster.node(0).client_request(request).expect("it is accepted");
    let partial_files = |cluster: &Cluster| files_ending(cluster, added, PARTIAL).len();
    until("a part of the snapshot", || partial_files(&cluster) == 1);
    cluster.drop_node(added);
    assert_eq!(partial_files(&cluster), 1, "the transfer cannot continue");
    cluster.restart(added);
    cluster.wait_voter(added);
    drop(pending);
    assert_eq!(state(cluster.node(added)), state(cluster.node(0)));
    assert_eq!(partial_files(&cluster), 0, "the file was not used");
}

#[test]
fn size_of_the_log_can_be_limited() {
    let keys = json!({"snapshot_every": 1_000_000, "snapshot_every_bytes": 100_000});
    let cluster = ClusterBuilder::voters(1).keys(keys).build();
    let events = cluster.configs[0].events();
    cluster.node(0).start().expect("the node starts");
    ask(cluster.node(0), "x".repeat(100_000));
    until("a snapshot", || events.try_iter().any(|event| matches!(event, Event::Snapshot { .. })));
}

/// Starts a single voter with `Pages`. Returns the cluster and the path of its snapshot, which is so
/// large that short entries do not cause another one.
fn cluster_with_snapshot() -> (Cluster, PathBuf) {
    let cluster = ClusterBuilder::voters(1)
        .durable()
        .keys(json!({"snapshot_every": 1}))
        .configure(|config| config.state_machine(|_| Pages::default()))
        .start();
    let path = until_some("a snapshot of more than 1 MiB", || {
        ask(cluster.node(0), 1);
        let files = fs::read_dir(cluster.folder(0)).expect("a folder").flatten();
        files.map(|file| file.path()).find(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_large = path.metadata().is_ok_and(|file| file.len() > 1_050_000);
            name.starts_with("snapshot-") && !name.ends_with(".new") && is_large
        })
    });
    (cluster, path)
}

/// Changes one byte near the end of a file.
fn damage(path: &Path) {
    let mut bytes = fs::read(path).expect("a readable file");
    let at = bytes.len() - 10;
    bytes[at] ^= 1;
    let mut file = fs::File::options().write(true).open(path).expect("a writable file");
    file.write_all(&bytes).expect("written");
}

/// The leader's snapshot is damaged after it was written. A new member still catches up.
#[test]
fn leader_replaces_a_damaged_snapshot() {
    let (mut cluster, path) = cluster_with_snapshot();
    let expected = state(cluster.node(0));
    damage(&path);
    let added = cluster.add_voter(0);
    assert_eq!(state(cluster.node(added)), expected);
    until("the removal of the damaged file", || !path.exists());
}

/// `Pages` takes any read error for the end of the snapshot, and would continue with a part of its
/// state.
#[test]
fn node_stops_if_its_state_machine_ignores_a_read_error() {
    let (mut cluster, path) = cluster_with_snapshot();
    cluster.kill(0);
    let node = cluster.try_new(0).expect("the snapshot is still intact");
    damage(&path);
    node.start().expect("the node starts");
    let error = request_error(&node, Request::query(&()));
    let RequestError::Failed { reason, .. } = &error else { panic!("{error}") };
    assert!(reason.contains("the snapshot file is damaged"), "{reason}");
}

/// A single node has no heartbeats of others, which could end the pause.
#[test]
fn by_default_the_snapshots_of_a_burst_are_a_second_apart() {
    let cluster = ClusterBuilder::voters(1).tally().build();
    let (snapshots, started_at) = (cluster.configs[0].events(), Instant::now());
    cluster.node(0).start().expect("the node starts");
    cluster.commit_all(0, 1000, (0..60_000).map(|_| json!(1)));
    let mut count = 0;
    until("a snapshot of all but 10,000 commands", || {
        snapshots.try_iter().any(|event| {
            let Event::Snapshot { index, .. } = event else { return false };
            count += 1;
            index > 50_000
        })
    });
    assert!((2..=started_at.elapsed().as_secs() + 1).contains(&count), "{count} snapshots");
}
