//! Comparisons find nodes with different states. `state_repairs` tests what follows.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use kontiki::{BoxError, Entry, Fatal, Replicated, Request, StateMachine, StateView};
use log::Level;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::{Cluster, ClusterBuilder, ask, ms, until, while_repeating};
use crate::typed_checks::has_snapshot;

#[derive(Default, Serialize, Deserialize)]
struct Jobs {
    open: HashSet<u32>,
    owners: HashMap<u32, String>,
}

impl Replicated for Jobs {
    type Command = u32;
    type Reply = ();
    fn apply(&mut self, count: u32, _: &Entry) -> Result<(), Fatal> {
        self.open.extend(0..count);
        self.owners.extend((0..count).map(|job| (job, String::new())));
        Ok(())
    }
}

fn start(builder: ClusterBuilder) -> Cluster {
    captured_log();
    let jobs = |_: &str| Jobs::default();
    let cluster = builder.configure(move |config| config.state_machine(jobs)).start();
    cluster.commit_everywhere(0, json!(100));
    cluster
}

/// Returns the indexes of the nodes that are equal, different and unchecked.
pub fn compare(cluster: &Cluster, at: usize) -> [Vec<usize>; 3] {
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

pub fn patient() -> Value {
    json!({"failure_timeout_ms": 2000})
}

pub fn wait_for_error(node: &str, text: &str) {
    let matches = |line: &str| line.starts_with(node) && line.contains(text);
    until(text, || captured_log().iter().any(|(level, it)| *level == Level::Error && matches(it)));
}

#[test]
fn equal_states_with_hash_tables_cause_no_alarm_under_load() {
    let mut cluster = start(ClusterBuilder::voters(3).learners(1).keys(patient()));
    let node = cluster.node(0);
    while_repeating(
        || drop(ask(node, 100)),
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
