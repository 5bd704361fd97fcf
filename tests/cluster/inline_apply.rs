//! State machines that run in the thread of their node (`inline_apply_ms`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;

use kontiki::{BoxError, Config, Entry, Request, RequestError, Role, StateMachine};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::machine::Tally;
use crate::common::single::{
    FnStateMachine, Handle, single_node_config, start_node, without_deadlock,
};
use crate::common::{ClusterBuilder, ask, ms, request_error, state, until, wait_reply};

/// Returns keys with a limit that short calls do not reach, even on a busy machine.
fn long_limit() -> Value {
    json!({"inline_apply_ms": 250, "heartbeat_ms": 500, "election_timeout_ms": [1_000, 1_500]})
}

fn inline_config() -> Config {
    single_node_config().with(long_limit()).expect("valid keys")
}

/// Returns whether the current callback runs in the thread of its node.
fn is_inline() -> bool {
    let is_node = |name: &str| ["single", "node0", "node1", "node2"].contains(&name);
    thread::current().name().is_some_and(is_node)
}

/// Records which of its functions run, and whether they run inline.
#[derive(Clone, Default)]
struct CallRecorder {
    calls: Arc<Mutex<BTreeSet<(&'static str, bool)>>>,
    applied: Arc<Mutex<u64>>,
}

impl CallRecorder {
    fn record(&self, function: &'static str) {
        self.calls.lock().insert((function, is_inline()));
    }

    /// Returns the functions that ran inline, or those that ran in the other thread.
    fn functions(&self, is_inline: bool) -> Vec<&'static str> {
        self.calls.lock().iter().filter(|call| call.1 == is_inline).map(|call| call.0).collect()
    }
}

impl StateMachine for CallRecorder {
    fn apply(&mut self, _: &Entry) -> Value {
        self.record("apply");
        Value::Null
    }
    fn query(&self, _: &Value) -> Value {
        self.record("query");
        Value::Null
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        self.record("snapshot");
        Ok(Vec::new())
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        self.record("restore");
        Ok(())
    }
    fn persist(&mut self, _: u64) -> Result<bool, BoxError> {
        self.record("persist");
        Ok(false)
    }
    fn applied(&self) -> u64 {
        *self.applied.lock()
    }
}

/// Lets a node use all functions of its state machine, and returns those that ran inline.
fn inline_functions(keys: Value) -> Vec<&'static str> {
    let recorder = CallRecorder::default();
    let shared = recorder.clone();
    let config =
        single_node_config().with(json!({"snapshot_every": 20})).unwrap().with(keys).unwrap();
    let node = start_node(&config.state_machine(move |_| shared.clone()), "single");
    // After the first restart, the state machine is ahead of the log.
    *recorder.applied.lock() = ask(&node, 0).index;
    until("a restore", || {
        node.stop();
        node.start().unwrap();
        for number in 0..30 {
            ask(&node, number);
            ask(&node, Request::query(&0));
        }
        recorder.functions(false).contains(&"restore")
    });
    recorder.functions(true)
}

#[test]
fn commands_and_queries_run_inline_but_saving_and_restoring_do_not() {
    assert_eq!(inline_functions(long_limit()), ["apply", "query"]);
}

#[test]
fn nothing_runs_inline_by_default() {
    assert_eq!(inline_functions(json!({})), [""; 0]);
}

#[test]
fn the_limit_must_not_exceed_half_of_the_heartbeat_interval() {
    let error = single_node_config().with(json!({"inline_apply_ms": 16})).unwrap_err().to_string();
    assert!(error.contains("inline_apply_ms") && error.contains("0 to 15"), "{error}");
}

#[test]
fn each_command_is_applied_once_while_slow_ones_move_jobs_between_the_threads() {
    let slow_calls = Arc::new(Mutex::new(0));
    let count = Arc::clone(&slow_calls);
    let hook = move |_: &str, entry: &Entry| {
        if entry.index % 50 == 25 && is_inline() {
            *count.lock() += 1;
            thread::sleep(ms(12));
        }
    };
    let cluster = ClusterBuilder::voters(3)
        .named("node")
        .keys(json!({"inline_apply_ms": 1, "snapshot_every": 1_000}))
        .configure(move |config| config.state_machine(|_| Tally::default()).on_commit(hook.clone()))
        .start();
    let mut batch = 0;
    until("inline calls after several pauses", || {
        batch += 1;
        let send = |number| cluster.node(batch % 3).client_request((batch, number)).unwrap();
        for mut pending in Vec::from_iter((0..100).map(send)) {
            assert_eq!(wait_reply("a command", &mut pending).unwrap().value, 1);
        }
        *slow_calls.lock() >= 10
    });
    for node in cluster.all() {
        assert_eq!(
            state(node),
            json!({"values": 100 * batch, "twice": [], "entries": 100 * batch})
        );
    }
}

#[test]
fn a_callback_that_delays_heartbeats_causes_a_warning() {
    captured_log();
    let cluster = ClusterBuilder::voters(1)
        .named("blocking")
        .keys(json!({"inline_apply_ms": 15, "heartbeat_ms": 30}))
        .configure(|config| config.on_commit(|_, _| thread::sleep(ms(70))))
        .start();
    until("the warning", || {
        ask(cluster.node(0), 1);
        let mut lines = captured_log().into_iter().map(|(_, line)| line);
        lines.any(|line| line.starts_with("blocking") && line.contains("remove inline_apply_ms"))
    });
}

#[test]
fn a_panic_lets_the_node_fail() {
    let config = inline_config()
        .state_machine(|_| FnStateMachine(|_: &Entry| panic!("inline: {}", is_inline())));
    let node = start_node(&config, "single");
    assert_eq!(request_error(&node, "fatal"), RequestError::Unknown);
    let reason = request_error(&node, "next").to_string();
    assert!(reason.contains("apply panicked") && reason.ends_with(": inline: true"), "{reason}");
    assert!(!reason.contains("fatal"), "{reason}");
}

#[test]
fn a_callback_can_use_stop_and_drop_its_own_node() {
    let (handle, (sender, results)) = (Handle::default(), crossbeam_channel::unbounded());
    let shared = Arc::clone(&handle);
    let config = inline_config().on_commit(move |_, _| {
        let Some(node) = shared.lock().unwrap().take() else { return };
        let result = (node.check_committed_entry().role, node.client_request(2).unwrap().wait());
        node.stop();
        drop(node);
        sender.send((is_inline(), result)).unwrap();
    });
    drop(handle.lock().unwrap().insert(start_node(&config, "single")).client_request(1));
    let result = without_deadlock("the callback", move || results.recv().unwrap());
    assert_eq!(result, (true, (Role::Leader, Err(RequestError::InCallback))));
}
