//! Workers whose state machine is of another kind than that of the voters.

use std::thread;

use kontiki::shared::{Shared, SharedClient};
use kontiki::{BoxError, Codec, Request, RequestError, StateMachine};
use kontiki::{Client, Config, Entry, Fatal, Health, RaftNode, Replicated};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::{
    Cluster, ClusterBuilder, TIMEOUT, address, ask, memory_config, request_error, state,
};
use crate::common::{ms, until, until_some};

#[derive(Default, Serialize, Deserialize)]
struct Sum(i64);

impl Replicated for Sum {
    type Command = i64;
    type Reply = i64;
    fn apply(&mut self, amount: i64, _: &Entry) -> Result<i64, Fatal> {
        self.0 += amount;
        Ok(self.0)
    }
}

fn sum_with_shared() -> impl StateMachine {
    Shared::with(Sum::default())
}

fn voters<M: StateMachine>(prefix: &str, mut keys: Value, new: fn() -> M) -> Cluster {
    captured_log();
    keys["accept_joins"] = json!(true);
    let builder = ClusterBuilder::voters(3).named(prefix).durable().keys(keys);
    builder.configure(move |config| config.state_machine(move |_| new())).start()
}

fn start_worker(cluster: &Cluster, name: &str, change: impl Fn(Config) -> Config) -> RaftNode {
    let nodes = cluster.names.iter().zip(cluster.addresses.iter().copied());
    let config = memory_config(nodes).and_then(|it| it.join_as(name, address()));
    let worker = RaftNode::new(change(config.expect("a valid worker")), name).expect("a node");
    worker.start().expect("the node starts");
    worker
}

#[track_caller]
fn wait_for_warning(node: &str, text: &str) {
    let matches = |line: &str| line.starts_with(node) && line.contains(text);
    until(text, || captured_log().iter().any(|(_, line)| matches(line)));
}

#[track_caller]
fn failure_of(node: &RaftNode) -> String {
    until_some("the node to fail", || match node.check_committed_entry().health() {
        Health::Failed { reason, .. } => Some(reason),
        _ => None,
    })
}

#[track_caller]
fn assert_all_ready_with(cluster: &Cluster, sum: i64) {
    for node in cluster.all() {
        assert_eq!(state(node), json!(sum));
        until("the node to be ready", || node.check_committed_entry().health().is_ready());
    }
}

#[test]
fn the_leader_refuses_a_lock_of_a_worker_and_applies_its_other_commands_in_order() {
    let mut cluster = voters("plain", json!({}), Sum::default);
    let worker = start_worker(&cluster, "locker", |it| it.state_machine(|_| sum_with_shared()));
    let (sum, shared) = (Client::<Sum>::new(&worker), SharedClient::new(&worker));
    assert_eq!(sum.command(1).wait(), Ok(1));

    let error = shared.within(TIMEOUT).lock("db").try_acquire().wait().err();
    let error = error.expect("a refusal").to_string();
    assert!(error.contains("cannot decode") && error.contains("another kind"), "{error}");

    let counter = SharedClient::new(&worker).counter("refused");
    let pending = Vec::from_iter((0..50).map(|_| (counter.add(1), sum.command(1))));
    for ((refused, applied), expected) in pending.into_iter().zip(2..) {
        assert!(refused.wait().is_err_and(|it| it.to_string().contains("cannot decode")));
        assert_eq!(applied.wait(), Ok(expected));
    }
    wait_for_warning("plain", "refuses a command of locker");
    (0..3).for_each(|node| cluster.drop_node(node));
    (0..3).for_each(|node| cluster.restart(node));
    assert_all_ready_with(&cluster, 51);
}

#[test]
fn the_leader_refuses_garbage_of_a_worker_without_a_state_machine() {
    let cluster = voters("strict", json!({}), Sum::default);
    let worker = start_worker(&cluster, "careless", |config| config);
    let error = request_error(&worker, json!("no number"));
    assert!(matches!(error, RequestError::Invalid { .. }), "{error}");
    ask(&worker, json!(7));
    assert_all_ready_with(&cluster, 7);
}

#[test]
fn a_worker_of_another_kind_warns_when_it_joins() {
    let cluster = voters("usual", json!({}), Sum::default);
    let _worker = start_worker(&cluster, "unusual", |it| it.state_machine(|_| sum_with_shared()));
    wait_for_warning(
        "unusual",
        "another kind of state machine: this node has Combined<Sum, Shared>",
    );
    wait_for_warning("usual", "unusual has Combined<Sum, Shared>");
}

#[test]
fn a_worker_that_lacks_the_shared_structures_names_the_cause_when_it_stops() {
    for (prefix, snapshot_every, place) in [("inlog", 9999, "at entry"), ("saved", 5, "snapshot")] {
        let cluster = voters(prefix, json!({ "snapshot_every": snapshot_every }), sum_with_shared);
        let counter = SharedClient::new(cluster.node(0)).counter("used");
        (1..60).for_each(|count| assert_eq!(counter.add(1).wait(), Ok(count)));
        let worker = start_worker(&cluster, "lacking", |it| it.state_machine(|_| Sum::default()));
        let reason = failure_of(&worker);
        for part in [place, "state machine (Sum)", "another kind"] {
            assert!(reason.contains(part), "{reason}");
        }
    }
}

#[test]
fn a_rolling_upgrade_adds_the_shared_structures() {
    let mut cluster = voters("growing", json!({ "snapshot_every": 5 }), Sum::default);
    for node in 0..3 {
        cluster.drop_node(node);
        cluster.configs[node] = cluster.configs[node].clone().state_machine(|_| sum_with_shared());
        cluster.restart(node);
        until("the node to rejoin", || cluster.status_of(node).has_rejoined());
        cluster.all().for_each(|at| (0..4).for_each(|_| drop(ask(at, json!(1)))));
    }
    for (node, expected) in cluster.all().zip(1..) {
        assert_eq!(SharedClient::new(node).counter("new").add(1).wait(), Ok(expected));
    }
    assert_all_ready_with(&cluster, 36);
}

/// A command that takes 2 ms to decode in the event loop of the node `slow0`.
struct Slow;

impl Codec for Slow {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        Ok(b"1".to_vec())
    }

    fn decode(_: &[u8]) -> Result<Slow, BoxError> {
        if thread::current().name() == Some("slow0") {
            thread::sleep(ms(2));
        }
        Ok(Slow)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Count(u64);

impl Replicated for Count {
    type Command = Slow;
    type Reply = u64;
    fn apply(&mut self, _: Slow, _: &Entry) -> Result<u64, Fatal> {
        self.0 += 1;
        Ok(self.0)
    }
}

#[test]
#[ignore = "host test: real time"]
fn slow_decoding_of_forwarded_commands_causes_no_election() {
    let keys = json!({ "election_timeout_ms": [1_000, 1_100], "request_timeout_ms": 120_000 });
    let cluster = voters("slow", keys, Count::default);
    (0..3).for_each(|node_index| cluster.wait_voter(node_index));
    ask(cluster.node(0), Request::transfer_leadership("slow0"));
    let client = Client::<Count>::new(cluster.node(1));
    let mut count = client.command(Slow).wait().unwrap();
    let term = cluster.status_of(1).term;
    for pending in Vec::from_iter((0..3_000).map(|_| client.command(Slow))) {
        count += 1;
        assert_eq!(pending.wait(), Ok(count));
    }
    assert_eq!(cluster.status_of(1).term, term);
}
