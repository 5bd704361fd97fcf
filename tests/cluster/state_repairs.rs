//! A node whose state differs takes that of the others, and no comparison stops a correct program.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;
use std::{fs, thread};

use kontiki::{
    BoxError, Entry, Event, Fatal, Health, Remote, Replicated, Request, StateMachine, prometheus,
};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::{Cluster, ClusterBuilder, TIMEOUT, ask, ms, request_error, state, until};
use crate::comparisons::{compare, patient, wait_for_error};

fn repairs(cluster: &Cluster) -> Vec<u64> {
    (0..cluster.count()).map(|node| cluster.status_of(node).repairs()).collect()
}

#[track_caller]
fn wait_for_repairs(cluster: &Cluster, expected: &[u64]) {
    let started_at = Instant::now();
    while repairs(cluster) != expected && started_at.elapsed() < TIMEOUT {
        thread::sleep(ms(10));
    }
    let is_own = |line: &&String| cluster.names.iter().any(|name| line.starts_with(name));
    let log = captured_log();
    let lines = Vec::from_iter(log.iter().map(|(_, line)| line).filter(is_own));
    assert_eq!(repairs(cluster), expected, "{lines:#?}");
}

fn has_diverged(cluster: &Cluster, node: usize) -> bool {
    matches!(cluster.status_of(node).health(), Health::Diverged { .. })
}

fn frequent() -> Value {
    json!({"failure_timeout_ms": 2000, "compare_every_ms": 100, "request_timeout_ms": 30_000})
}

struct Named {
    node: String,
    value: u64,
}

impl StateMachine for Named {
    /// The command is the name of the node that adds one to its value.
    fn apply(&mut self, entry: &Entry) -> Value {
        self.value += u64::from(entry.value() == self.node);
        json!(self.value)
    }
    fn query(&self, _: &Value) -> Value {
        json!(self.value)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.value.to_le_bytes().into())
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.value = u64::from_le_bytes(snapshot.try_into()?);
        Ok(())
    }
    fn digest(&self) -> Option<u64> {
        Some(self.value)
    }
}

fn start_named(builder: ClusterBuilder) -> Cluster {
    captured_log();
    let machine = |name: &str| Named { node: name.to_string(), value: 0 };
    let cluster = builder.configure(move |config| config.state_machine(machine)).start();
    cluster.commit_everywhere(0, json!("nobody"));
    cluster
}

/// Changes the state of this node alone.
fn damage(cluster: &Cluster, node: usize) {
    cluster.commit_everywhere(node, json!(cluster.names[node]));
}

fn kept_states(cluster: &Cluster, node: usize) -> Vec<std::path::PathBuf> {
    let paths = fs::read_dir(cluster.folder(node)).unwrap().map(|it| it.unwrap().path());
    paths.filter(|path| path.to_string_lossy().contains("obsolete-state-")).collect()
}

#[test]
fn a_leader_that_differs_keeps_its_state_and_takes_that_of_the_majority() {
    let mut cluster =
        start_named(ClusterBuilder::voters(3).named("kept").durable().keys(patient()));
    let remote = Remote::connect(&cluster.configs[0]).expect("a client");
    let leader = cluster.wait_leader();
    let name = cluster.names[leader].clone();
    damage(&cluster, leader);
    assert_eq!(state(cluster.node(leader)), 1);

    assert_eq!(compare(&cluster, leader)[1], [leader]);
    assert_eq!(state(cluster.node(leader)), 0, "the query waits for the repair");
    let reply = remote.client_request(Request::query(&())).and_then(|it| it.wait());
    assert_eq!(reply.expect("an answer").value, 0);
    wait_for_error(&name, "has replaced its state by that of");
    let metric = format!("kontiki_repairs{{node=\"{name}\"}} 1");
    until(&metric, || prometheus(&[cluster.status_of(leader)]).contains(&metric));

    cluster.kill(leader);
    cluster.restart(leader);
    assert_eq!(state(cluster.node(leader)), 0);

    // The old state is a backup, from which a new cluster can start.
    let kept = kept_states(&cluster, leader).remove(0);
    let (folder, backup) =
        (cluster.folder(leader), cluster.folder(leader).with_file_name("backup"));
    (0..3).for_each(|node| cluster.drop_node(node));
    fs::rename(kept, &backup).unwrap();
    fs::remove_dir_all(&folder).unwrap();
    kontiki::export(&backup, &folder).expect("a restore");
    cluster.restart(leader);
    assert_eq!(state(cluster.node(leader)), 1);
}

/// Takes half a minute, because it uses the default settings.
#[test]
fn by_default_a_node_that_differs_repairs_itself() {
    let cluster = start_named(ClusterBuilder::voters(3).learners(1).keys(patient()));
    damage(&cluster, 1);
    damage(&cluster, 3);
    thread::sleep(ms(25_000));
    wait_for_repairs(&cluster, &[0, 1, 0, 1]);
    assert!(cluster.all().all(|node| state(node) == 0));
}

#[test]
fn of_two_voters_the_one_that_has_been_up_longer_is_the_reference() {
    let mut cluster =
        start_named(ClusterBuilder::voters(2).named("pair").durable().keys(patient()));
    thread::sleep(ms(2_000));
    cluster.drop_node(0);
    cluster.restart(0);
    damage(&cluster, 1);
    compare(&cluster, 0);
    wait_for_repairs(&cluster, &[1, 0]);
    assert_eq!(state(cluster.node(0)), 1);
}

#[test]
fn a_voter_that_is_away_for_a_moment_completes_the_majority() {
    let keys = json!({"request_timeout_ms": 60_000});
    let mut cluster = start_named(ClusterBuilder::voters(3).named("away").durable().keys(keys));
    cluster.drop_node(1);
    cluster.restart(1);
    damage(&cluster, 0);
    cluster.drop_node(2);
    let comparison = cluster.node(0).client_request(Request::compare_states()).expect("a request");
    thread::sleep(ms(2_000));
    cluster.restart(2);
    comparison.wait().expect("a result");
    wait_for_repairs(&cluster, &[1, 0, 0]);
    assert!(cluster.all().all(|node| state(node) == 0));
}

#[test]
fn an_operator_repairs_a_member_or_chooses_the_reference() {
    let cluster = start_named(
        ClusterBuilder::voters(3).learners(1).named("ordered").durable().keys(patient()),
    );
    ask(cluster.node(0), Request::repair_member("ordered1"));
    wait_for_repairs(&cluster, &[0, 1, 0, 0]);

    damage(&cluster, 2);
    ask(cluster.node(0), Request::repair_from("ordered2"));
    wait_for_repairs(&cluster, &[1, 2, 0, 1]);
    assert!(cluster.all().all(|node| state(node) == 1));

    for (request, cause) in [
        (Request::repair_from("ordered3"), "ordered3 is a learner"),
        (Request::repair_member("ordered9"), "ordered9 is no member"),
    ] {
        let error = request_error(cluster.node(0), request).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_node_keeps_its_first_and_its_newest_state() {
    let cluster = start_named(ClusterBuilder::voters(3).durable().keys(patient()));
    let mut first = Vec::new();
    for count in 1..=4 {
        ask(cluster.node(0), Request::repair_member("node1"));
        until("the repair", || repairs(&cluster)[1] == count);
        let kept = kept_states(&cluster, 1);
        assert_eq!(kept.len() as u64, count.min(2));
        first.extend(kept.first().cloned().filter(|_| count == 1));
        assert!(kept.contains(&first[0]), "{kept:?}");
    }
}

/// Cannot be saved while the flag is set.
struct Unsavable(Named, Arc<AtomicBool>);

impl StateMachine for Unsavable {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.0.apply(entry)
    }
    fn query(&self, query: &Value) -> Value {
        self.0.query(query)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        if self.1.load(Ordering::Relaxed) { Err("no space".into()) } else { self.0.snapshot() }
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.restore(snapshot)
    }
    fn digest(&self) -> Option<u64> {
        self.0.digest()
    }
}

#[test]
fn an_ordered_repair_from_an_equal_state_that_cannot_be_saved_stops_no_node() {
    captured_log();
    let is_full = Arc::<AtomicBool>::default();
    let flag = Arc::clone(&is_full);
    let machine = move |name: &str| {
        let flag = if name == "full0" { Arc::clone(&flag) } else { Arc::default() };
        Unsavable(Named { node: name.to_string(), value: 0 }, flag)
    };
    let builder = ClusterBuilder::voters(3).named("full").keys(patient());
    let cluster = builder.configure(move |it| it.state_machine(machine.clone())).start();
    cluster.commit_everywhere(0, json!("nobody"));
    is_full.store(true, Ordering::Relaxed);
    ask(cluster.node(0), Request::repair_from("full0"));
    until("both repairs to fail", || {
        let log = captured_log();
        ["full1", "full2"].iter().all(|name| {
            log.iter().any(|(_, it)| it.starts_with(name) && it.contains("full0 cannot send"))
        })
    });
    until("all nodes to serve", || (0..3).all(|it| cluster.status_of(it).health().is_ready()));
    cluster.commit_everywhere(1, json!("nobody"));
    assert_eq!(repairs(&cluster), [0, 0, 0]);
}

/// Each command picks a player in the order of a hash table.
#[derive(Default, Serialize, Deserialize)]
struct Lottery {
    winners: Vec<u32>,
}

impl Replicated for Lottery {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
        let players: HashMap<u32, ()> = (0..10_000).map(|player| (player, ())).collect();
        self.winners.extend(players.keys().next());
        Ok(())
    }
}

#[test]
fn if_apply_is_not_deterministic_only_the_reference_answers() {
    captured_log();
    let builder = ClusterBuilder::voters(3).named("lottery").keys(frequent());
    let cluster = builder.configure(|it| it.state_machine(|_| Lottery::default())).start();
    let events = cluster.configs[0].events();
    let remote = Remote::connect(&cluster.configs[0]).expect("a client");
    let mut refusing = Vec::new();
    until("two nodes to refuse requests", || {
        // A node that starts to refuse ends the commands that it has sent.
        let _ = remote.client_request(json!(null)).and_then(|it| it.wait());
        refusing = Vec::from_iter((0..3).filter(|node| has_diverged(&cluster, *node)));
        assert!(refusing.len() < 3, "some node always serves");
        let reason = |node: &usize| {
            let result = cluster.node(*node).client_request(Request::local(&()));
            result.and_then(|it| it.wait()).err().map(|error| error.to_string())
        };
        let is_refused =
            |node| reason(node).is_some_and(|it| it.contains("state of this node differs"));
        refusing.len() == 2 && refusing.iter().all(is_refused)
    });
    wait_for_error(&cluster.names[refusing[0]], "`apply` is not deterministic");
    until("the event", || events.try_iter().any(|it| matches!(it, Event::Diverged { .. })));

    // Without further commands, the next comparison finds that all are equal.
    until("all nodes to serve", || (0..3).all(|it| cluster.status_of(it).health().is_ready()));
    until("equal states", || compare(&cluster, 0)[0] == [0, 1, 2]);
}

/// Saves a map as a list, in the order of the hash table.
#[derive(Default, Serialize, Deserialize)]
struct Grid {
    #[serde(serialize_with = "as_list", deserialize_with = "from_list")]
    cells: HashMap<(u32, u32), u32>,
}

fn as_list<S: Serializer>(cells: &HashMap<(u32, u32), u32>, out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(cells)
}

fn from_list<'a, D: serde::Deserializer<'a>>(
    list: D,
) -> Result<HashMap<(u32, u32), u32>, D::Error> {
    Ok(Vec::deserialize(list)?.into_iter().collect())
}

impl Replicated for Grid {
    type Command = u32;
    type Reply = ();
    fn apply(&mut self, count: u32, _: &Entry) -> Result<(), Fatal> {
        self.cells.extend((0..count).map(|x| ((x, x), x)));
        Ok(())
    }
}

#[test]
fn a_hash_table_that_is_saved_as_a_list_is_equal() {
    let builder = ClusterBuilder::voters(3).keys(patient());
    let cluster = builder.configure(|it| it.state_machine(|_| Grid::default())).start();
    cluster.commit_everywhere(0, json!(100));
    assert_eq!(compare(&cluster, 0)[0], [0, 1, 2]);
}

/// Like a `DateTime<Local>`, it is saved with the offset of its host.
#[derive(Default, Deserialize)]
#[serde(from = "(i64, i64)")]
struct LocalTime<const OFFSET: i64>(i64);

impl<const OFFSET: i64> From<(i64, i64)> for LocalTime<OFFSET> {
    fn from((local, offset): (i64, i64)) -> Self {
        LocalTime(local - offset)
    }
}

impl<const OFFSET: i64> Serialize for LocalTime<OFFSET> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        (self.0 + OFFSET, OFFSET).serialize(out)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Visits<const OFFSET: i64>(Vec<LocalTime<OFFSET>>);

impl<const OFFSET: i64> Replicated for Visits<OFFSET> {
    type Command = i64;
    type Reply = i64;
    fn apply(&mut self, time: i64, _: &Entry) -> Result<i64, Fatal> {
        self.0.push(LocalTime(time));
        Ok(self.0.iter().map(|it| it.0).sum())
    }
}

#[test]
fn a_host_in_another_time_zone_serves_and_is_unchecked() {
    let mut cluster = ClusterBuilder::voters(3).keys(frequent()).build();
    for node in 0..3 {
        let config = cluster.configs[node].clone();
        cluster.configs[node] = match node {
            2 => config.state_machine(|_| Visits::<3600>::default()),
            _ => config.state_machine(|_| Visits::<0>::default()),
        };
        cluster.drop_node(node);
        cluster.restart(node);
    }
    ask(cluster.node(0), 1);
    until("the reason", || {
        cluster.status_of(2).unchecked_reason().is_some_and(|it| it.contains("depends on the host"))
    });
    for sum in 2..5 {
        assert_eq!(ask(cluster.node(2), 1).value, sum);
        assert_eq!(compare(&cluster, 2), [vec![0, 1], vec![], vec![2]]);
    }
    assert_eq!(repairs(&cluster), [0, 0, 1]);
}

static LIMIT: AtomicU64 = AtomicU64::new(100);

#[derive(Serialize, Deserialize)]
struct Account(u64);

impl Replicated for Account {
    type Command = u64;
    type Reply = ();
    fn apply(&mut self, amount: u64, _: &Entry) -> Result<(), Fatal> {
        if amount <= LIMIT.load(Ordering::Relaxed) {
            self.0 -= amount;
        }
        Ok(())
    }
    /// The report of a wrong state comes last.
    fn digest(&self) -> Option<u64> {
        thread::sleep(ms(if self.0 == 450 { 30 } else { 0 }));
        Some(self.0)
    }
}

#[test]
fn a_new_limit_changes_no_old_withdrawal_if_the_nodes_are_killed_in_turn() {
    let builder = ClusterBuilder::voters(3).durable().keys(json!({"request_timeout_ms": 30_000}));
    let mut cluster = builder.configure(|it| it.state_machine(|_| Account(1_000))).start();
    cluster.commit_everywhere(0, json!(50));
    cluster.commit_everywhere(0, json!(500));
    LIMIT.store(1_000, Ordering::Relaxed);
    for node in 0..3 {
        cluster.kill(node);
        until("the node to be marked down", || {
            let members = cluster.status_of((node + 1) % 3).members;
            let killed = members.iter().find(|it| it.name == cluster.names[node]);
            killed.and_then(|it| it.liveness).is_some_and(|it| !it.up)
        });
        cluster.restart(node);
        assert_eq!(state(cluster.node(node)), 950);
        until("the node to rejoin", || cluster.status_of(node).has_rejoined());
        assert_eq!(ask(cluster.node(node), Request::local(&())).value, 950);
    }
    assert!(repairs(&cluster)[0] == 1 && cluster.all().all(|node| state(node) == 950));
}

/// Counts its snapshots, and has no digest.
struct Database(Arc<AtomicUsize>);

impl StateMachine for Database {
    fn apply(&mut self, _: &Entry) -> Value {
        Value::Null
    }
    fn query(&self, _: &Value) -> Value {
        Value::Null
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(vec![0; 2 << 20])
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

#[test]
fn comparisons_neither_copy_nor_save_a_large_state_without_a_digest() {
    let copies = Arc::<AtomicUsize>::default();
    let shared = Arc::clone(&copies);
    let machine = move |_: &str| Database(Arc::clone(&shared));
    let builder = ClusterBuilder::voters(3).durable().keys(frequent());
    let cluster = builder.configure(move |it| it.state_machine(machine.clone())).start();
    cluster.commit_everywhere(0, json!(1));
    until("the remedy", || {
        let names_remedy = |reason: &str| reason.contains("Implement `digest`");
        (0..3).all(|node| cluster.status_of(node).unchecked_reason().is_some_and(names_remedy))
    });
    let before = copies.load(Ordering::Relaxed);
    for _ in 0..3 {
        let index = cluster.commit_everywhere(0, json!(1));
        until("a comparison", || cluster.status_of(0).applied_index >= index + 4);
    }
    assert_eq!(copies.load(Ordering::Relaxed), before);
    assert_eq!(compare(&cluster, 0)[0], [0, 1, 2], "a request compares the bytes");
}

/// Saving it takes as long as the output is accepted, once it has a command.
#[derive(Deserialize)]
#[serde(from = "Vec<String>")]
struct Endless(bool);

impl From<Vec<String>> for Endless {
    fn from(_: Vec<String>) -> Endless {
        Endless(false)
    }
}

impl Serialize for Endless {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let text = "x".repeat(1 << 10);
        out.collect_seq(std::iter::repeat_n(&text, if self.0 { 1 << 40 } else { 0 }))
    }
}

impl Replicated for Endless {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
        self.0 = true;
        Ok(())
    }
}

#[test]
fn a_state_that_is_too_large_for_its_hash_is_not_saved_after_the_comparison() {
    let builder = ClusterBuilder::voters(1).durable().keys(frequent());
    let cluster = builder.configure(|it| it.state_machine(|_| Endless(false))).start();
    for _ in 0..20 {
        // An attempt to save this state would never end.
        let index = ask(cluster.node(0), json!(null)).index;
        until("a comparison", || cluster.status_of(0).applied_index >= index + 2);
    }
    cluster.configs[0].faults().crash(&cluster.names[0]).expect("no snapshot at the stop");
}

#[test]
fn the_default_hash_and_the_default_query_of_a_huge_state_end_at_their_limits() {
    let builder = ClusterBuilder::voters(1).keys(frequent());
    let cluster = builder.configure(|it| it.state_machine(|_| Endless(false))).start();
    ask(cluster.node(0), json!(null));
    until("the reason", || {
        cluster.status_of(0).unchecked_reason().is_some_and(|it| it.contains("only on request"))
    });
    let error = request_error(cluster.node(0), Request::query(&()));
    assert!(error.to_string().contains("the limit of a reply") && !error.is_retryable(), "{error}");
}
