//! Typed state machines and their clients, state that a program shares with its state machine, and
//! clones of nodes.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Barrier, mpsc};

use kontiki::{
    BoxError, Client, Codec, Config, Entry, Fatal, RaftNode, Replicated, Request, RequestError,
    Restorable, StateMachine,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::single::{single_node_config, start_node};
use crate::common::temp_dir::TempDir;
use crate::common::{ClusterBuilder, TIMEOUT, ask, ms, request_error, until};

#[derive(Default, Serialize, Deserialize)]
struct Counter(i64);

impl Replicated for Counter {
    type Command = i64;
    type Reply = i64;
    fn apply(&mut self, amount: i64, _: &Entry) -> Result<i64, Fatal> {
        self.0 += amount;
        Ok(self.0)
    }
}

fn single(config: impl FnOnce(Config) -> Config) -> RaftNode {
    start_node(&config(single_node_config()), "single")
}

#[test]
fn typed_clients_work_at_every_node() {
    let cluster =
        ClusterBuilder::voters(3).configure(|config| config.state_machine(|_| Counter(0))).start();
    let clients: Vec<Client<Counter>> =
        (0..3).map(|node_index| Client::new(cluster.node(node_index))).collect();
    for (sum, client) in (1..).zip(&clients) {
        assert_eq!(client.command(1).wait().expect("committed"), sum);
    }
    for client in &clients {
        assert_eq!(client.query(|counter| counter.0).wait().expect("an answer"), 3);
    }
    for client in &clients {
        let reply = client.command_once("order-17", 10).wait().expect("committed");
        assert_eq!(reply, 13, "the command was committed again");
    }
    // The state of each node becomes current without a linearizable read.
    for client in &clients {
        until("the newest state in a local read", || {
            let (sum, age) = client.local(|counter| counter.0).wait().expect("an answer");
            sum == 13 && age.is_some_and(|age| age < ms(2_000))
        });
    }
    // Untyped requests use JSON. A command of another type has no effect.
    let node = cluster.node(0);
    assert_eq!(ask(node, 1).value, json!(14));
    let error = node.client_request(json!("one")).expect_err("the command is refused");
    assert!(error.to_string().contains("invalid type"), "{error}");
    assert_eq!(ask(node, Request::query(&())).value, json!(14));
}

/// A state machine whose state is shared with the rest of the program.
struct Shared(Arc<AtomicI64>);

impl StateMachine for Shared {
    fn apply(&mut self, entry: &Entry) -> Value {
        let amount = entry.parse().unwrap_or(0);
        json!(self.0.fetch_add(amount, Ordering::SeqCst) + amount)
    }
    fn query(&self, _: &Value) -> Value {
        json!(self.0.load(Ordering::SeqCst))
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.0.load(Ordering::SeqCst).to_string().into_bytes())
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.store(str::from_utf8(snapshot)?.parse()?, Ordering::SeqCst);
        Ok(())
    }
}

/// Clients at all nodes wait for states that commands at other nodes cause.
#[test]
fn clients_wait_until_the_state_meets_a_condition() {
    let cluster =
        ClusterBuilder::voters(3).configure(|config| config.state_machine(|_| Counter(0))).start();
    let clients: Vec<Client<Counter>> =
        cluster.all().map(|node| Client::new(node).within(TIMEOUT)).collect();
    assert_eq!(clients[0].wait_until(|counter| Some(counter.0)).wait(), Ok(0));
    let reaches = |client: &Client<Counter>, sum: i64| {
        client.wait_until(move |counter| (counter.0 >= sum).then_some(counter.0))
    };
    let waiting: Vec<_> = (1..=50)
        .flat_map(|sum| clients.iter().map(move |client| (sum, reaches(client, sum))))
        .collect();
    for n in 0..50 {
        clients[n % 3].command(1).wait().expect("committed");
    }
    for (sum, reached) in waiting {
        assert!(reached.wait().expect("an answer") >= sum);
    }
    let error = reaches(&clients[1].within(ms(100)), 51).wait().expect_err("it is never reached");
    assert!(error.is_retryable() && error.to_string().contains("condition"), "{error}");
}

/// A condition that nobody waits for is not checked any more. If it panics, its client gets an
/// error. All others end when the node stops.
#[test]
fn conditions_end_with_their_clients_and_nodes() {
    let node = single(|config| config.state_machine(|_| Counter(0)));
    let counter = Client::<Counter>::new(&node);
    let calls = Arc::new(AtomicI64::new(0));
    let condition = |calls: &Arc<AtomicI64>| {
        let calls = Arc::clone(calls);
        move |_: &Counter| -> Option<()> {
            calls.fetch_add(1, Ordering::SeqCst);
            None
        }
    };
    let abandoned = counter.wait_until(condition(&calls));
    counter.command(1).wait().expect("committed");
    until("a call", || calls.load(Ordering::SeqCst) > 0);
    drop(abandoned);
    counter.command(1).wait().expect("committed");
    counter.command(1).wait().expect("committed");
    let before = calls.load(Ordering::SeqCst);
    counter.command(1).wait().expect("committed");
    assert_eq!(calls.load(Ordering::SeqCst), before);
    let panicking = counter.wait_until(|counter| (counter.0 > 4).then(|| panic!("on purpose")));
    counter.command(1).wait().expect("committed");
    let error: Result<(), RequestError> = panicking.wait();
    assert!(matches!(error, Err(RequestError::Invalid { .. })), "{error:?}");
    let waiting = counter.wait_until(condition(&calls));
    node.stop();
    assert_eq!(waiting.wait(), Err(RequestError::Stopped));
}

/// The state of the node does not change in the meantime.
#[test]
fn abandoned_waits_do_not_use_up_the_requests_of_a_node() {
    let node = single(|config| config.state_machine(|_| Counter(0)));
    let counter = Client::<Counter>::new(&node).within(ms(3_600_000));
    for _ in 0..70_000 {
        drop(counter.wait_until(|_| None::<()>));
    }
    until("a command to be accepted", || counter.command(1).wait().is_ok());
}

/// A restarted node applies its log again. The entries of the previous run must not count twice,
/// even if the program has kept the state.
#[test]
fn shared_state_is_reset_before_the_log_is_applied_again() {
    let sum = Arc::new(AtomicI64::new(100));
    let shared = Arc::clone(&sum);
    let config = single_node_config().state_machine(move |_| Shared(Arc::clone(&shared)));
    let node = start_node(&config, "single");
    assert_eq!(ask(&node, 20).value, json!(120));
    for _ in 0..2 {
        node.stop();
        node.start().expect("the node restarts");
        assert_eq!(ask(&node, Request::query(&())).value, json!(120));
    }
    drop(node);
    // The log was in memory, so the new node has no entries.
    let node = start_node(&config, "single");
    assert_eq!(ask(&node, Request::query(&())).value, json!(100));
}

/// A state with its own format, whose commands and replies are bytes.
#[derive(Default)]
struct Blobs(Vec<Vec<u8>>);

#[derive(Debug, PartialEq)]
struct Blob(Vec<u8>);

impl Codec for Blob {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        if self.0 == b"invalid" { Err("it cannot be encoded".into()) } else { Ok(self.0.clone()) }
    }
    fn decode(bytes: &[u8]) -> Result<Blob, BoxError> {
        Ok(Blob(bytes.to_vec()))
    }
}

impl Restorable for Blobs {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(&self.0)?)
    }
    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = serde_json::from_slice(snapshot)?;
        Ok(())
    }
}

impl Replicated for Blobs {
    type Command = Blob;
    type Reply = Blob;
    fn apply(&mut self, blob: Blob, entry: &Entry) -> Result<Blob, Fatal> {
        assert_eq!(blob.0, entry.bytes());
        if blob.0 == b"disk full" {
            return Err(Fatal::new("no space left"));
        }
        let reply = Blob(blob.0.iter().rev().copied().collect());
        self.0.push(blob.0);
        Ok(reply)
    }
}

#[test]
fn commands_and_replies_can_have_their_own_format() {
    let node = single(|config| {
        let config = config.with(json!({"snapshot_every": 5})).expect("valid keys");
        config.state_machine(|_| Blobs::default())
    });
    let blobs = Client::<Blobs>::new(&node);
    let everything: Vec<u8> = (0..=255).collect();
    let reversed = Blob(everything.iter().rev().copied().collect());
    for _ in 0..20 {
        let reply = blobs.command(Blob(everything.clone())).wait().expect("committed");
        assert_eq!(reply, reversed);
    }
    let reply = blobs.command_once("a", Blob(b"once".to_vec())).wait().expect("committed");
    assert_eq!(reply, Blob(b"ecno".to_vec()));
    let error = blobs.command(Blob(b"invalid".to_vec())).wait().unwrap_err();
    assert!(matches!(error, RequestError::Invalid { .. }), "{error}");
    node.stop();
    node.start().expect("the node restarts");
    // The reply was restored from a snapshot or computed again.
    let reply = blobs.command_once("a", Blob(b"once".to_vec())).wait().expect("committed");
    assert_eq!(reply, Blob(b"ecno".to_vec()));
    let error = blobs.command_once("a", Blob(b"twice".to_vec())).wait().unwrap_err();
    assert!(matches!(error, RequestError::Refused { .. }), "{error}");
    assert_eq!(blobs.query(|blobs| blobs.0.len()).wait().expect("an answer"), 21);
}

/// A reply that cannot be encoded is reported as an error, also when the command is repeated.
/// Untyped clients receive the reason as JSON.
#[test]
fn typed_client_reports_a_reply_that_cannot_be_encoded() {
    let node = single(|config| config.state_machine(|_| Blobs::default()));
    let blobs = Client::<Blobs>::new(&node);
    for _ in 0..2 {
        let error = blobs.command_once("a", Blob(b"dilavni".to_vec())).wait().unwrap_err();
        assert!(matches!(error, RequestError::NoReply { .. }), "{error}");
        assert!(error.to_string().contains("it cannot be encoded"), "{error}");
    }
    let value = ask(&node, Request::lookup("a")).value;
    assert_eq!(value, json!({"error": "the reply cannot be encoded: it cannot be encoded"}));
}

/// A state that becomes infinite.
#[derive(Default, Serialize, Deserialize)]
struct Growth {
    commands: u64,
    factor: f64,
}

impl Replicated for Growth {
    type Command = f64;
    type Reply = u64;
    fn apply(&mut self, factor: f64, _: &Entry) -> Result<u64, Fatal> {
        self.commands += 1;
        self.factor = factor * self.factor.max(1.0);
        Ok(self.commands)
    }
}

/// JSON would contain `null` instead of an infinite number.
#[test]
fn state_that_json_cannot_represent_survives_a_restart() {
    let dir = TempDir::new();
    let node = single(|config| {
        let keys = json!({"data_dir": dir.path(), "snapshot_every": 5});
        config.with(keys).expect("valid keys").state_machine(|_| Growth::default())
    });
    let growth = Client::<Growth>::new(&node);
    for number in 1..=10 {
        assert_eq!(growth.command(1e200).wait().expect("committed"), number);
    }
    node.stop();
    node.start().expect("the node restarts");
    let state = growth.query(|growth| (growth.commands, growth.factor)).wait();
    assert_eq!(state.expect("an answer"), (10, f64::INFINITY));
}

/// A state with an infinite number, whose JSON is different for each instance.
#[derive(Serialize, Deserialize)]
struct Limits {
    maximum: f64,
    by_name: HashMap<String, f64>,
}

impl Replicated for Limits {
    type Command = f64;
    type Reply = ();
    fn apply(&mut self, maximum: f64, _: &Entry) -> Result<(), Fatal> {
        self.maximum = maximum;
        Ok(())
    }
}

#[test]
fn node_with_an_infinite_initial_state_can_be_restarted() {
    let node = single(|config| {
        config.state_machine(|_| Limits {
            maximum: f64::INFINITY,
            by_name: (0..50).map(|n| (format!("limit {n}"), 0.0)).collect(),
        })
    });
    let limits = Client::<Limits>::new(&node);
    for _ in 0..2 {
        node.stop();
        node.start().expect("the node restarts");
        let maximum = limits.query(|limits| limits.maximum).wait();
        assert_eq!(maximum.expect("an answer"), f64::INFINITY);
    }
}

/// The library does not know whether the state is new, or shared with the previous run.
#[test]
fn an_initial_state_that_cannot_be_saved_shows_in_the_health_at_once() {
    #[derive(Serialize, Deserialize)]
    struct Patch(Option<Option<u8>>);
    impl Replicated for Patch {
        type Command = ();
        type Reply = ();
        fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
            Ok(())
        }
    }
    let node = single(|config| config.state_machine(|_| Patch(Some(None))));
    until("the health", || {
        matches!(node.check_committed_entry().health(), kontiki::Health::SnapshotFailed { .. })
    });
}

/// Counts in 128 bits.
#[derive(Default, Serialize, Deserialize)]
struct Supply(u128);

impl Replicated for Supply {
    type Command = u128;
    type Reply = (u128, i128);
    fn apply(&mut self, amount: u128, _: &Entry) -> Result<(u128, i128), Fatal> {
        self.0 += amount;
        Ok((self.0, i128::MIN))
    }
}

#[test]
fn replies_can_contain_integers_of_128_bits() {
    let node = single(|config| config.state_machine(|_| Supply::default()));
    let supply = Client::<Supply>::new(&node);
    assert_eq!(supply.command(7).wait().expect("committed"), (7, i128::MIN));
    // The second reply is the stored first one.
    for _ in 0..2 {
        let reply = supply.command_once("a", u128::MAX - 7).wait();
        assert_eq!(reply.expect("committed"), (u128::MAX, i128::MIN));
    }
}

/// `serde_json` can parse this variant from text, but not from a `Value`.
#[test]
fn a_reply_can_be_an_empty_tuple_variant() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Done {
        Done(),
    }

    impl Replicated for Done {
        type Command = ();
        type Reply = Done;
        fn apply(&mut self, (): (), _: &Entry) -> Result<Done, Fatal> {
            Ok(Done::Done())
        }
    }

    let node = single(|config| config.state_machine(|_| Done::Done()));
    assert_eq!(Client::<Done>::new(&node).command(()).wait(), Ok(Done::Done()));
}

/// An error in `apply` stops the node. The message names the entry, but omits the command, which may
/// contain a password.
#[test]
fn error_of_apply_stops_the_node_and_names_the_entry() {
    let node = single(|config| config.state_machine(|_| Blobs::default()));
    let blobs = Client::<Blobs>::new(&node);
    blobs.command(Blob(b"fine".to_vec())).wait().expect("committed");
    let error = blobs.command(Blob(b"disk full".to_vec())).wait().unwrap_err();
    assert_eq!(error, RequestError::Unknown);
    until("the node to report the failure", || {
        matches!(request_error(&node, 1), RequestError::Failed { .. })
    });
    let text = request_error(&node, 1).to_string();
    for part in ["StateMachine::apply failed at entry", "no space left"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(!text.contains("disk full"), "{text}");
}

#[test]
fn invalid_queries_do_not_stop_the_node() {
    let node = single(|config| config.state_machine(|_| Counter(7)));
    let counter = Client::<Counter>::new(&node).within(ms(60_000));
    let error = counter.query(|counter| [0][counter.0 as usize]).wait().unwrap_err();
    assert!(error.to_string().contains("index out of bounds"), "{error}");
    assert_eq!(counter.query(|counter| counter.0).wait().expect("an answer"), 7);
}

#[test]
fn clients_of_another_type_send_nothing() {
    let boxed = |_: &str| Box::new(Counter(7)) as Box<dyn StateMachine>;
    let nodes = [
        single(|config| config.state_machine(|_| Counter(7))),
        single(|config| config.state_machine(boxed)),
    ];
    for node in nodes {
        let other = Client::<Blobs>::new(&node);
        let errors = [
            other.query(|blobs| blobs.0.len()).wait().unwrap_err(),
            other.command(Blob(b"1".to_vec())).wait().unwrap_err(),
        ];
        for error in errors {
            assert!(matches!(error, RequestError::Invalid { .. }), "{error}");
            let names_both = ["Counter", "Blobs"].map(|name| error.to_string().contains(name));
            assert_eq!(names_both, [true, true], "{error}");
        }
        assert_eq!(node.check_committed_entry().entry, None);
        let counter = Client::<Counter>::new(&node);
        assert_eq!(counter.query(|counter| counter.0).wait().expect("an answer"), 7);
    }
}

/// A value that cannot be dropped without a panic, and reports when it is dropped.
struct PanicsOnDrop(mpsc::Sender<()>);

impl Drop for PanicsOnDrop {
    fn drop(&mut self) {
        let _ = self.0.send(());
        panic!("the test requested a panic");
    }
}

/// If nobody waits for a query any more, its function and its result are dropped in the threads of
/// the node. Panics of their destructors must not stop these threads.
/// Pitfall: callback-disturbs-node.
#[test]
fn node_survives_panics_in_destructors_of_abandoned_queries() {
    let node = single(|config| config.state_machine(|_| Counter(0)));
    let counter = Client::<Counter>::new(&node);
    let (sender, dropped) = mpsc::channel();
    let (barrier, result) = (Arc::new(Barrier::new(2)), PanicsOnDrop(sender.clone()));
    let in_query = Arc::clone(&barrier);
    let running = counter.query(move |_| {
        in_query.wait();
        in_query.wait();
        result
    });
    barrier.wait();
    drop(running);
    // The state machine is busy, so this query never runs.
    let captured = PanicsOnDrop(sender);
    drop(counter.within(ms(1)).query(move |_| drop(captured)));
    dropped.recv_timeout(ms(20_000)).expect("the function is dropped");
    barrier.wait();
    dropped.recv_timeout(ms(20_000)).expect("the result is dropped");
    assert_eq!(counter.command(1).wait().expect("committed"), 1);
}

#[test]
fn node_stops_with_its_last_clone() {
    let config = single_node_config();
    let node = start_node(&config, "single");
    let clone = node.clone();
    drop(node);
    let index = ask(&clone, "still running").index;
    let other = clone.clone();
    clone.stop();
    assert_eq!(request_error(&other, 1), RequestError::Stopped);
    other.start().expect("the node restarts");
    assert!(ask(&clone, "restarted").index > index);
    drop((clone, other));
    // The address is free again.
    start_node(&config, "single");
}
