//! Comparisons find nodes with different states.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use kontiki::{
    BoxError, Entry, Event, Fatal, Health, Remote, Replicated, Request, Role, StateMachine,
    StateView, prometheus,
};
use log::Level;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::{
    Cluster, ClusterBuilder, ask, ms, rejection_reason, state, until, while_repeating,
};
use crate::typed_checks::has_snapshot;

#[derive(Default, Serialize, Deserialize)]
struct Jobs {
    open: HashSet<u32>,
    owners: HashMap<u32, String>,
    #[serde(skip)]
    node: String,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Add(u32),
    /// Takes half of the jobs in the order of the hash set.
    TakeAny,
    /// The node with this name reads its clock.
    ReadClock(String),
}

impl Replicated for Jobs {
    type Command = Command;
    type Reply = ();
    fn apply(&mut self, command: Command, _: &Entry) -> Result<(), Fatal> {
        match command {
            Command::Add(count) => {
                self.open.extend(0..count);
                self.owners.extend((0..count).map(|job| (job, String::new())));
            }
            Command::TakeAny => self.open = self.open.iter().step_by(2).copied().collect(),
            Command::ReadClock(node) if node == self.node => {
                self.owners.insert(0, format!("{:?}", std::time::SystemTime::now()));
            }
            Command::ReadClock(_) => {}
        }
        Ok(())
    }
}

fn start(builder: ClusterBuilder) -> Cluster {
    captured_log();
    let jobs = |name: &str| Jobs { node: name.to_string(), ..Jobs::default() };
    let cluster = builder.configure(move |config| config.state_machine(jobs)).start();
    cluster.commit_everywhere(0, json!({"Add": 100}));
    cluster
}

/// Returns the indexes of the nodes that are equal, different and unchecked.
fn compare(cluster: &Cluster, at: usize) -> [Vec<usize>; 3] {
    // A member that is marked down by mistake on a busy machine would be unchecked.
    until("all running nodes to be up", || {
        let members = cluster.status_of(at).members;
        (0..cluster.count()).all(|node| !cluster.has_node(node) || members[node].is_up())
    });
    let value = ask(cluster.node(at), Request::compare_states()).value;
    let index = |name: &Value| cluster.names.iter().position(|it| name == it).expect("a member");
    ["equal", "different", "unchecked"]
        .map(|key| value[key].as_array().expect("names").iter().map(index).collect())
}

fn patient() -> Value {
    json!({"failure_timeout_ms": 2000})
}

fn has_diverged(cluster: &Cluster, node: usize) -> bool {
    matches!(cluster.status_of(node).health(), Health::Diverged { .. })
}

#[track_caller]
fn check_refusals(cluster: &Cluster, node: usize) {
    for request in [Command::Add(0).into(), Request::query(&()), Request::local(&())] {
        let reason = rejection_reason(cluster.node(node), request);
        assert!(reason.starts_with("the state of this node differs"), "{reason}");
    }
}

fn wait_for_error(node: &str, text: &str) {
    let matches = |line: &str| line.starts_with(node) && line.contains(text);
    until(text, || captured_log().iter().any(|(level, it)| *level == Level::Error && matches(it)));
}

#[test]
fn equal_states_with_hash_tables_cause_no_alarm_under_load() {
    let mut cluster = start(ClusterBuilder::voters(3).learners(1).keys(patient()));
    let node = cluster.node(0);
    while_repeating(
        || drop(ask(node, Command::Add(100))),
        || {
            (0..4).for_each(|at| {
                assert_eq!(compare(&cluster, at), [vec![0, 1, 2, 3], vec![], vec![]])
            })
        },
    );
    cluster.drop_node(2);
    assert_eq!(compare(&cluster, 3), [vec![0, 1, 3], vec![], vec![2]]);
}

/// Serde copies the fields of a flattened variant, and a hash set becomes a list.
#[derive(Serialize, Deserialize)]
struct Project {
    #[serde(flatten)]
    phase: Phase,
}

#[derive(Serialize, Deserialize)]
enum Phase {
    Running { jobs: HashSet<u32> },
}

impl Replicated for Project {
    type Command = u32;
    type Reply = ();
    fn apply(&mut self, count: u32, _: &Entry) -> Result<(), Fatal> {
        self.phase = Phase::Running { jobs: (0..count).collect() };
        Ok(())
    }
}

fn start_projects(builder: ClusterBuilder) -> Cluster {
    captured_log();
    let project = |_: &str| Project { phase: Phase::Running { jobs: HashSet::new() } };
    let cluster = builder.configure(move |config| config.state_machine(project)).start();
    cluster.commit_everywhere(0, json!(100));
    cluster
}

#[test]
fn equal_states_with_a_hash_set_in_a_flattened_enum_are_equal() {
    let keys = json!({"failure_timeout_ms": 2000, "snapshot_every": 10});
    let mut cluster = start_projects(ClusterBuilder::voters(3).durable().keys(keys));
    assert_eq!(compare(&cluster, 0)[0], [0, 1, 2]);

    // This node learns the feature level from its snapshot.
    (0..50).for_each(|_| drop(ask(cluster.node(2), 100)));
    until("a snapshot", || has_snapshot(&cluster, 2));
    cluster.drop_node(2);
    cluster.restart(2);
    until("the node to be ready", || cluster.status_of(2).has_rejoined());
    assert_eq!(compare(&cluster, 2)[0], [0, 1, 2]);
}

#[test]
fn a_diverged_leader_hands_over_and_stays_unready_until_it_is_emptied() {
    let keys = json!({"failure_timeout_ms": 2000, "snapshot_every": 50});
    let mut cluster = start(ClusterBuilder::voters(3).named("clock").durable().keys(keys));
    let (events, leader) = (cluster.configs[0].events(), cluster.wait_leader());
    let (name, other) = (cluster.names[leader].clone(), (leader + 1) % 3);
    ask(cluster.node(other), Command::ReadClock(name.clone()));
    let [equal, different, _] = compare(&cluster, other);
    assert_eq!((equal.len(), different), (2, vec![leader]));
    until("the health", || has_diverged(&cluster, leader));
    wait_for_error(&name, "restart this node with an empty directory");
    until("the event", || {
        events.try_iter().any(|it| matches!(it, Event::Diverged { node, .. } if node == name))
    });
    let status = cluster.status_of(leader);
    assert!(status.health().is_alive() && status.is_voter());
    assert!(prometheus(&[status]).contains(&format!("kontiki_diverged{{node=\"{name}\"}} 1")));
    until("another leader", || equal.iter().any(|it| cluster.status_of(*it).role == Role::Leader));
    assert!(!has_diverged(&cluster, other));
    check_refusals(&cluster, leader);

    // Snapshots replace the entries of the comparison.
    (0..200).for_each(|_| drop(ask(cluster.node(other), Command::Add(0))));
    cluster.drop_node(leader);
    cluster.restart(leader);
    until("the health after a restart", || has_diverged(&cluster, leader));
    check_refusals(&cluster, leader);

    cluster.drop_node(leader);
    std::fs::remove_dir_all(cluster.folder(leader)).expect("the directory exists");
    cluster.restart(leader);
    until("the node to be ready", || cluster.status_of(leader).has_rejoined());
    assert_eq!(compare(&cluster, leader)[0], [0, 1, 2]);
}

#[test]
fn three_different_states_refuse_requests_until_one_is_restored() {
    let keys = json!({"failure_timeout_ms": 2000, "compare_every_ms": 100});
    let mut cluster = start(ClusterBuilder::voters(3).named("any").durable().keys(keys));
    ask(cluster.node(0), Command::TakeAny);
    for (node, name) in cluster.names.iter().enumerate() {
        wait_for_error(name, "the states of any0, any1, any2 differ");
        let metric = format!("kontiki_different_states{{node=\"{name}\"}} 3");
        until(&metric, || prometheus(&[cluster.status_of(node)]).contains(&metric));
        until("the health", || has_diverged(&cluster, node));
        check_refusals(&cluster, node);
    }
    assert_eq!(compare(&cluster, 1), [vec![], vec![0, 1, 2], vec![]]);
    let remote = Remote::connect(&cluster.configs[0]).expect("a client");
    let error = remote.client_request(Request::query(&())).and_then(|it| it.wait()).unwrap_err();
    assert!(error.to_string().contains("the state of this node differs"), "{error}");

    (0..3).for_each(|node| cluster.drop_node(node));
    let (folder, old) = (cluster.folder(1), cluster.folder(1).with_file_name("old"));
    std::fs::rename(&folder, &old).expect("the directory exists");
    kontiki::export(&old, &folder).expect("an export");
    cluster.restart(1);
    until("the node to be ready", || cluster.status_of(1).health().is_ready());
    assert_eq!(state(cluster.node(1))["open"].as_array().map(Vec::len), Some(50));
}

#[test]
fn a_remote_client_leaves_a_node_that_differs() {
    let cluster = start(ClusterBuilder::voters(3).named("left").keys(patient()));
    let remote = Remote::connect(&cluster.configs[0]).expect("a client");
    let owner = || {
        let reply = remote.client_request(Request::query(&())).and_then(|it| it.wait());
        reply.expect("an answer").value["owners"]["0"].clone()
    };
    assert_eq!(owner(), json!(""));
    let leader = cluster.wait_leader();
    ask(cluster.node(leader), Command::ReadClock(cluster.names[leader].clone()));
    compare(&cluster, leader);
    until("the health", || has_diverged(&cluster, leader));
    (0..20).for_each(|_| assert_eq!(owner(), json!("")));
}

/// Takes half a minute, because it uses the default settings.
#[test]
fn by_default_a_node_that_differs_refuses_requests() {
    let cluster = start(ClusterBuilder::voters(3).named("default").keys(patient()));
    ask(cluster.node(0), Command::ReadClock("default1".to_string()));
    let written_at = Instant::now();
    while !(0..3).all(|node| cluster.status_of(node).different_states() == 1) {
        assert!(written_at.elapsed() < Duration::from_secs(60), "no comparison within a minute");
        std::thread::sleep(Duration::from_millis(100));
    }
    cluster.names.iter().for_each(|name| wait_for_error(name, "the state of default1 differs"));
    until("the others to be ready", || {
        [0, 2].iter().all(|it| cluster.status_of(*it).health().is_ready())
    });
    check_refusals(&cluster, 1);
}

/// Its view is written when the test opens the gate.
struct Gated {
    gate: Arc<RwLock<()>>,
    views: Arc<AtomicUsize>,
}

impl StateMachine for Gated {
    fn apply(&mut self, _: &Entry) -> Value {
        Value::Null
    }
    fn query(&self, _: &Value) -> Value {
        Value::Null
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
    fn state_view(&self) -> Result<StateView, BoxError> {
        let gate = Arc::clone(&self.gate);
        self.views.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(move |_| {
            drop(gate.read());
            Ok(())
        }))
    }
}

/// Two nodes start a comparison each, before they know of the other one.
#[test]
fn a_comparison_that_starts_while_the_nodes_hash_checks_them() {
    let (gate, views) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
    let shared = (Arc::clone(&gate), Arc::clone(&views));
    let machine = move |_: &str| Gated { gate: shared.0.clone(), views: shared.1.clone() };
    let builder = ClusterBuilder::voters(3).keys(json!({"failure_timeout_ms": 20_000}));
    let cluster = builder.configure(move |config| config.state_machine(machine.clone())).start();
    cluster.commit_everywhere(0, json!(1));
    let leader = cluster.wait_leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    // The second request must follow the first entry in the log, so this is tried several times.
    for _ in 0..10 {
        let (closed, before) = (gate.write().expect("no panic"), views.load(Ordering::Relaxed));
        let requests =
            followers.map(|it| cluster.node(it).client_request(Request::compare_states()));
        until("the views", || views.load(Ordering::Relaxed) >= before + 3);
        drop(closed);
        for request in requests {
            let reply = request.and_then(|it| it.wait()).expect("a reply");
            assert_eq!(reply.value["unchecked"], json!([]));
        }
    }
}

/// Records when it hashes its state, and needs this time for it.
struct Slow(Duration, Arc<Mutex<Vec<Instant>>>);

impl StateMachine for Slow {
    fn apply(&mut self, _: &Entry) -> Value {
        Value::Null
    }
    fn query(&self, _: &Value) -> Value {
        Value::Null
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
    fn digest(&self) -> Option<u64> {
        self.1.lock().expect("no panic").push(Instant::now());
        std::thread::sleep(self.0);
        Some(0)
    }
}

/// Only the learner is slow. The ticks change the state all the time.
#[test]
fn the_slowest_member_determines_the_time_between_comparisons() {
    let times = Arc::<Mutex<Vec<Instant>>>::default();
    let shared = Arc::clone(&times);
    let machine = move |name: &str| match name {
        "node0" => Slow(ms(0), Arc::default()),
        _ => Slow(ms(30), Arc::clone(&shared)),
    };
    let keys = json!({"failure_timeout_ms": 20_000, "compare_every_ms": 100, "tick_ms": 20});
    let builder = ClusterBuilder::voters(1).learners(1).keys(keys);
    let _cluster = builder.configure(move |config| config.state_machine(machine.clone())).start();
    until("three comparisons", || times.lock().expect("no panic").len() >= 3);
    let times = times.lock().expect("no panic");
    assert!(times[2] - times[0] > ms(3_000), "{times:?}");
}

/// The ticks wait for the state machine of the leader, which is otherwise a reason to hand over.
#[test]
#[ignore = "host test: real time"]
fn a_leader_keeps_its_role_while_it_hashes() {
    let machine = |name: &str| Slow(ms(if name == "node0" { 7_000 } else { 0 }), Arc::default());
    let keys =
        json!({"failure_timeout_ms": 20_000, "tick_ms": 20, "election_timeout_ms": [1_000, 1_500]});
    let builder = ClusterBuilder::voters(3).keys(keys);
    let cluster = builder.configure(move |config| config.state_machine(machine)).start();
    ask(cluster.node(0), Request::transfer_leadership("node0"));
    let term = cluster.status_of(0).term;
    ask(cluster.node(1), Request::compare_states());
    assert_eq!(cluster.status_of(1).term, term);
}

/// Its state changes if a command contains the name of its node.
struct Untyped {
    state: String,
    node: String,
    digest: Option<u64>,
}

impl StateMachine for Untyped {
    fn apply(&mut self, entry: &Entry) -> Value {
        if entry.value() == self.node {
            self.state.push('!');
        }
        Value::Null
    }
    fn query(&self, _: &Value) -> Value {
        Value::Null
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.state.clone().into_bytes())
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.state = String::from_utf8(snapshot.to_vec())?;
        Ok(())
    }
    fn digest(&self) -> Option<u64> {
        self.digest
    }
}

#[test]
fn snapshots_are_compared_unless_the_state_machine_has_a_digest() {
    for (digest, different) in [(None, vec![1]), (Some(7), vec![])] {
        let machine = move |name: &str| Untyped { state: String::new(), node: name.into(), digest };
        let builder = ClusterBuilder::voters(3).keys(patient());
        let cluster = builder.configure(move |config| config.state_machine(machine)).start();
        cluster.commit_everywhere(0, json!("node1"));
        let [_, found, unchecked] = compare(&cluster, 0);
        assert_eq!((found, unchecked), (different, vec![]));
    }
}

#[test]
fn nodes_without_a_state_machine_are_unchecked() {
    let cluster = ClusterBuilder::voters(1).start();
    ask(cluster.node(0), 1);
    assert_eq!(compare(&cluster, 0), [vec![], vec![], vec![0]]);
}
