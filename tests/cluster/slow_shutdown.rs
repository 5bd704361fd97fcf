//! Tests nodes whose stop or restart is delayed by user code. Reviews found these cases.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crossbeam_channel::{Receiver, Sender, unbounded};
use kontiki::{
    BoxError, Client, Config, Entry, Error, Fatal, RaftNode, Replicated, Request, RequestError,
    Role, StateMachine, StateView,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::machine::Tally;
use crate::common::program::has_passed_in_own_process;
use crate::common::single::{FnStateMachine, single_node_config, start_node, without_deadlock};
use crate::common::temp_dir::TempDir;
use crate::common::{ClusterBuilder, ask, ms, request_error, until};
use crate::durable::{restart_with_old_folder, restore_old_folder, wait_replaced};

/// Blocks user code until the test drops the `Sender` that was created with it.
#[derive(Clone)]
struct Gate {
    is_reached: Arc<AtomicBool>,
    opened: Receiver<()>,
}

impl Gate {
    fn new() -> (Gate, Sender<()>) {
        let (closed, opened) = unbounded();
        (Gate { is_reached: Arc::default(), opened }, closed)
    }

    fn pass(&self) {
        self.is_reached.store(true, Ordering::SeqCst);
        // The timeout lets a failed test drop its nodes.
        let _ = self.opened.recv_timeout(ms(60_000));
    }

    fn wait_until_reached(&self) {
        until("user code to reach the gate", || self.is_reached.load(Ordering::SeqCst));
    }
}

type Machine = FnStateMachine<Box<dyn FnMut(&Entry) -> Value + Send>>;

/// Starts a node whose `apply` waits at a gate, and then calls `after`. The gate stays closed until
/// the returned sender is dropped.
fn node_blocked_in_apply(after: fn()) -> (Config, RaftNode, Sender<()>) {
    let (gate, closed) = Gate::new();
    let shared = gate.clone();
    let config = single_node_config().state_machine(move |_| -> Machine {
        let gate = shared.clone();
        FnStateMachine(Box::new(move |entry| {
            if entry.value() == json!("block") {
                gate.pass();
                after();
            }
            Value::Null
        }))
    });
    let node = start_node(&config, "single");
    drop(node.client_request("block").expect("accepted"));
    gate.wait_until_reached();
    (config, node, closed)
}

/// Stops the node in another thread, and returns when it waits for its state machine.
fn begin_to_stop(node: &RaftNode) -> std::thread::JoinHandle<()> {
    let handle = node.clone();
    let thread = std::thread::spawn(move || handle.stop());
    until("the event loop to end", || {
        let status = node.check_committed_entry();
        status.role == Role::Stopped && status.pending_requests == 0
    });
    thread
}

/// Both nodes can share a state. The new one would reset it, and the old one would then apply an
/// entry to it, so that this entry counts twice.
#[test]
fn no_new_node_is_created_while_the_old_one_applies_an_entry() {
    let (config, old, closed) = node_blocked_in_apply(|| ());
    let stopping = begin_to_stop(&old);
    let new = RaftNode::new(&config, "single");
    drop(closed);
    assert!(matches!(new, Err(Error::Io { .. })), "{new:?}");
    stopping.join().expect("no panic");
    RaftNode::new(&config, "single").expect("the address is free");
}

#[test]
fn panic_of_apply_during_a_stop_is_reported() {
    let (_, node, closed) = node_blocked_in_apply(|| panic!("on purpose"));
    let stopping = begin_to_stop(&node);
    drop(closed);
    stopping.join().expect("no panic");
    let failure = node.client_request(1).expect_err("the node has ended").to_string();
    assert!(failure.contains("apply") && failure.contains("on purpose"), "{failure}");
}

/// A state machine that fails behind the gate.
#[derive(Serialize, Deserialize)]
struct Failing {
    #[serde(skip)]
    gate: Option<Gate>,
}

impl Replicated for Failing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: (), _: &Entry) -> Result<(), Fatal> {
        self.gate.iter().for_each(Gate::pass);
        Err(Fatal::new("on purpose"))
    }
}

#[test]
fn error_of_apply_during_a_stop_is_reported() {
    let (gate, closed) = Gate::new();
    let shared = gate.clone();
    let config =
        single_node_config().state_machine(move |_| Failing { gate: Some(shared.clone()) });
    let node = start_node(&config, "single");
    drop(node.client_request(Value::Null).expect("accepted"));
    gate.wait_until_reached();
    let stopping = begin_to_stop(&node);
    drop(closed);
    stopping.join().expect("no panic");
    let failure = node.client_request(1).expect_err("the node has ended").to_string();
    assert!(failure.contains("on purpose"), "{failure}");
}

/// A state machine whose queries panic behind the gate. Its first view after the command "block"
/// passes the gate, and then writes until this fails, and panics.
struct Panicking(Gate, Cell<bool>);

impl StateMachine for Panicking {
    fn apply(&mut self, entry: &Entry) -> Value {
        *self.1.get_mut() |= entry.value() == json!("block");
        Value::Null
    }
    fn query(&self, _: &Value) -> Value {
        self.0.pass();
        panic!("on purpose")
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
    fn state_view(&self) -> Result<StateView, BoxError> {
        if !self.1.take() {
            return Ok(Box::new(|_| Ok(())));
        }
        let gate = self.0.clone();
        Ok(Box::new(move |out| {
            gate.pass();
            loop {
                out.flush().expect("on purpose");
                std::thread::sleep(ms(1));
            }
        }))
    }
}

/// Starts a node whose view of the state waits at a gate. The gate stays closed until the returned
/// sender is dropped.
fn node_blocked_in_view() -> (RaftNode, Sender<()>) {
    let (gate, closed) = Gate::new();
    let shared = gate.clone();
    let config = single_node_config().with(json!({"snapshot_every": 10})).expect("valid config");
    let node = start_node(
        &config.state_machine(move |_| Panicking(shared.clone(), Cell::default())),
        "single",
    );
    ask(&node, "block");
    (0..30).for_each(|number| drop(ask(&node, number)));
    gate.wait_until_reached();
    (node, closed)
}

/// The stop itself lets the writes of the view fail.
#[test]
fn panic_of_a_view_during_a_stop_is_no_failure() {
    let (node, closed) = node_blocked_in_view();
    drop(closed);
    node.stop();
    assert_eq!(request_error(&node, 1), RequestError::Stopped);
}

/// The view may use a database that the program closes after the stop.
#[test]
fn stop_waits_for_the_view_of_the_state() {
    let (node, closed) = node_blocked_in_view();
    let stopping = begin_to_stop(&node);
    // If `stop` did not wait for the view, it would return within this time.
    std::thread::sleep(ms(100));
    let has_stopped = stopping.is_finished();
    drop(closed);
    stopping.join().expect("no panic");
    assert!(!has_stopped, "the view was still running");
}

#[test]
fn panic_is_reported_while_a_node_replaces_its_log() {
    let (gate, closed) = Gate::new();
    let shared = gate.clone();
    let create_machine = move |_: &str| Panicking(shared.clone(), Cell::default());
    let configure = move |config: Config| config.state_machine(create_machine.clone());
    let mut cluster = ClusterBuilder::voters(3).durable().relay(1).configure(configure).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let old = (leader + 1) % 3;
    restore_old_folder(&mut cluster, leader, old);
    // The node learns that its log is obsolete only when the query is running.
    cluster.relay().cut_off(&[old]);
    cluster.restart(old);
    let node = cluster.node(old).clone();
    let query = node.client_request(Request::local(&1).within(ms(30_000))).expect("accepted");
    gate.wait_until_reached();
    cluster.relay().heal();
    query.wait().expect_err("the log is obsolete");
    drop(closed);
    until("the failure", || matches!(node.client_request(1), Err(RequestError::Failed { .. })));
    node.stop();
    assert!(!cluster.folder(old).join("obsolete-node").exists(), "the failed node has continued");
}

/// No event loop runs in this time, so nothing would end the request at its deadline.
#[test]
fn requests_do_not_wait_while_a_node_replaces_its_log() {
    let (gate, closed) = Gate::new();
    let shared = gate.clone();
    let folder = Arc::new(OnceLock::<std::path::PathBuf>::new());
    let watched = Arc::clone(&folder);
    let create_machine = move |_: &str| {
        if watched.get().is_some_and(|folder| folder.join("obsolete-node").exists()) {
            shared.pass();
        }
        Tally::default()
    };
    let configure = move |config: Config| config.state_machine(create_machine.clone());
    let mut cluster = ClusterBuilder::voters(3).durable().configure(configure).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let old = (leader + 1) % 3;
    folder.set(cluster.folder(old)).expect("set once");
    let before = restart_with_old_folder(&mut cluster, leader, old);
    gate.wait_until_reached();
    let error = request_error(cluster.node(old), Request::from("during").within(ms(100)));
    drop(closed);
    assert!(matches!(error, RequestError::Unavailable { .. }), "{error}");
    wait_replaced(&cluster, old, before);
    ask(cluster.node(old), json!("after"));
}

/// A slow destructor in the event loop would delay the heartbeats.
#[test]
fn abandoned_condition_is_dropped_at_once_even_if_apply_is_slow() {
    let (_, node, closed) = node_blocked_in_apply(|| ());
    let client = Client::<Machine>::new(&node).within(ms(3_600_000));
    let captured = Arc::new(());
    let inside = Arc::clone(&captured);
    drop(client.wait_until(move |_| (Arc::strong_count(&inside) == 0).then_some(())));
    let references = Arc::strong_count(&captured);
    drop(closed);
    assert_eq!(references, 1);
}

/// The job of the state machine has a reference to the condition, but is not a client.
#[test]
fn abandoned_condition_ends_while_it_is_checked() {
    let config = single_node_config().state_machine(|_| Tally::default());
    let node = start_node(&config, "single");
    let (gate, closed) = Gate::new();
    let inside = gate.clone();
    let waiting = Client::<Tally>::new(&node).within(ms(3_600_000)).wait_until(move |_| {
        inside.pass();
        None::<()>
    });
    gate.wait_until_reached();
    drop(waiting);
    until("the request to end", || node.check_committed_entry().pending_requests == 0);
    drop(closed);
    until("the function to be dropped", || Arc::strong_count(&gate.is_reached) == 1);
}

/// Sends the name of the thread that drops it.
struct DropReporter(Sender<Option<String>>);

impl Drop for DropReporter {
    fn drop(&mut self) {
        let _ = self.0.send(std::thread::current().name().map(String::from));
    }
}

#[test]
fn condition_that_is_abandoned_during_a_call_is_not_dropped_in_the_event_loop() {
    let config = single_node_config().state_machine(|_| Tally::default());
    let node = start_node(&config, "single");
    let (gate, closed) = Gate::new();
    let (sender, dropped_in) = unbounded();
    let (inside, reporter) = (gate.clone(), DropReporter(sender));
    let waiting = Client::<Tally>::new(&node).within(ms(3_600_000)).wait_until(move |_| {
        let _captured = &reporter;
        inside.pass();
        None::<()>
    });
    gate.wait_until_reached();
    drop(waiting);
    drop(closed);
    let thread = dropped_in.recv_timeout(ms(40_000)).expect("the function is dropped");
    assert_eq!(thread.as_deref(), Some("single-machine"));
}

/// A logger that stops `LOGGED_NODE` at each line.
struct StoppingLogger;

static LOGGED_NODE: OnceLock<RaftNode> = OnceLock::new();

impl log::Log for StoppingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }
    fn log(&self, _: &log::Record<'_>) {
        LOGGED_NODE.get().inspect(|node| node.stop());
    }
    fn flush(&self) {}
}

/// `start` warns of the empty directory in the thread of its caller.
#[test]
fn logger_can_call_stop_during_start() {
    // A process has only one logger.
    if has_passed_in_own_process() {
        return;
    }
    log::set_logger(&StoppingLogger).expect("no other logger is installed");
    log::set_max_level(log::LevelFilter::Warn);
    let folder = TempDir::new();
    let config = single_node_config().data_dir(folder.path()).expect("valid config");
    let node = start_node(&config, "single");
    ask(&node, 1);
    node.stop();
    std::fs::remove_dir_all(folder.path().join("single")).expect("removed");
    LOGGED_NODE.set(node.clone()).expect("set once");
    without_deadlock("the start", move || node.start()).expect("the node starts");
}
