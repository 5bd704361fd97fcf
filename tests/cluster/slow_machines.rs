//! State machines and callbacks that are slow, wait for their own node, or panic: how the node
//! limits the effects, and what it logs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::captured_log::captured_log;
use crate::common::machine::Tally;
use crate::common::single::{FnStateMachine, Handle, single_node_config, start_node};
use crate::common::{
    ClusterBuilder, TIMEOUT, address, ask, memory_config, ms, request_error, until, until_some,
    wait_reply,
};
use kontiki::{BoxError, Client, Entry, Pending, Request, RequestError, StateMachine};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// A `Tally` with a configurable delay per entry.
struct Slow {
    tally: Tally,
    apply_ms: Arc<AtomicU64>,
    applied: Arc<AtomicU64>,
}

impl StateMachine for Slow {
    fn apply(&mut self, entry: &Entry) -> Value {
        thread::sleep(ms(self.apply_ms.load(Ordering::SeqCst)));
        self.applied.fetch_add(1, Ordering::SeqCst);
        self.tally.apply(entry)
    }
    fn query(&self, query: &Value) -> Value {
        self.tally.query(query)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        self.tally.snapshot()
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.tally.restore(snapshot)
    }
}

/// Returns the log messages that start with this node name and contain this text.
fn lines(node: &str, text: &str) -> Vec<String> {
    let lines = captured_log().into_iter().map(|(_, line)| line);
    lines.filter(|line| line.starts_with(node) && line.contains(text)).collect()
}

/// When clients send more commands than the state machine can apply before they time out, the
/// leader rejects most of them instead of appending them to its log. The clients learn that these
/// commands were not executed, and the node serves new requests soon after the load ends.
/// Pitfall: slow-state-machine.
#[test]
#[ignore = "host test: real time"]
fn commands_that_cannot_be_applied_in_time_are_rejected() {
    captured_log();
    let (apply_ms, applied) = (Arc::new(AtomicU64::new(3)), Arc::<AtomicU64>::default());
    let shared = (Arc::clone(&apply_ms), Arc::clone(&applied));
    let cluster = ClusterBuilder::voters(1)
        .named("overloaded")
        .keys(json!({"request_timeout_ms": 5_000}))
        .configure(move |config| {
            let (apply_ms, applied) = shared.clone();
            config.state_machine(move |_| Slow {
                tally: Tally::default(),
                apply_ms: Arc::clone(&apply_ms),
                applied: Arc::clone(&applied),
            })
        })
        .start();
    let node = cluster.node(0);
    ask(node, json!("before"));
    let sent = 20_000;
    let pending_requests: Vec<Pending> =
        (0..sent).map(|n| node.client_request(json!(n)).expect("accepted")).collect();
    let (mut replied, mut refused, mut unknown) = (0, 0, 0);
    for mut pending in pending_requests {
        match wait_reply("a command", &mut pending) {
            Ok(_) => replied += 1,
            Err(RequestError::Unavailable { reason, .. }) => {
                assert!(reason.contains("state machine"), "{reason}");
                refused += 1;
            }
            Err(RequestError::Unknown) => unknown += 1,
            Err(error) => panic!("{error}"),
        }
    }
    println!("{replied} replies, {refused} refused, {unknown} unknown");
    assert!(replied > 0 && refused > sent / 2 && unknown < sent / 10);
    // First, the node applies the accepted commands, which takes little time.
    until("the node to serve requests again", || {
        let mut pending = node.client_request(json!("after")).expect("accepted");
        wait_reply("a command", &mut pending).is_ok()
    });
    assert!(applied.load(Ordering::SeqCst) < sent / 4);
    until("the message that the state machine has caught up", || {
        !lines("overloaded", "has caught up").is_empty()
    });
    assert_eq!(lines("overloaded", "the state machine is behind").len(), 1);
}

/// The state machine of the leader hangs, and a client of another node sends more commands than
/// this leader accepts. The client gets all its replies.
/// Pitfall: hanging-state-machine.
#[test]
#[ignore = "host test: real time"]
fn another_voter_leads_if_the_state_machine_of_the_leader_hangs() {
    captured_log();
    let locks: Arc<[Mutex<()>; 3]> = Arc::default();
    let (shared, created) = (Arc::clone(&locks), Arc::<AtomicU64>::default());
    let cluster = ClusterBuilder::voters(3)
        .named("hanging")
        .keys(json!({"request_timeout_ms": 20_000, "election_timeout_ms": [1_000, 1_500]}))
        .configure(move |config| {
            let (locks, created) = (Arc::clone(&shared), Arc::clone(&created));
            config.state_machine(move |_| {
                let (locks, own) = (Arc::clone(&locks), created.fetch_add(1, Ordering::SeqCst));
                FnStateMachine(move |_: &Entry| json!(*locks[own as usize].lock()))
            })
        })
        .start();
    let leader = cluster.wait_leader();
    let _hang = locks[leader].lock();
    cluster.commit_all((leader + 1) % 3, 3_000, (0..3_000).map(|n| json!(n)));
    assert_ne!(cluster.wait_leader(), leader);
    assert_eq!(lines(&cluster.names[leader], "asks another voter to lead").len(), 1);
}

/// `stop` waits 3 s for pending commands, which is 430 calls here, and then only for the current call
/// of `apply`. After a restart, each committed entry is applied exactly once.
/// Pitfall: stop-waits-for-backlog.
#[test]
#[ignore = "host test: real time"]
fn stop_waits_only_for_the_current_call_of_apply() {
    const SENT: u64 = 2_000;
    let (apply_ms, applied) = (Arc::new(AtomicU64::new(0)), Arc::<AtomicU64>::default());
    let shared = (Arc::clone(&apply_ms), Arc::clone(&applied));
    let config = single_node_config().state_machine(move |_| Slow {
        tally: Tally::default(),
        apply_ms: Arc::clone(&shared.0),
        applied: Arc::clone(&shared.1),
    });
    let node = start_node(&config, "single");
    ask(&node, json!("before"));
    apply_ms.store(7, Ordering::SeqCst);
    let pending_requests: Vec<Pending> =
        (0..SENT).map(|n| node.client_request(json!(n)).expect("accepted")).collect();
    until("some entries to be applied", || applied.load(Ordering::SeqCst) > 10);
    node.stop();
    let done = applied.load(Ordering::SeqCst);
    assert!(done < SENT / 4, "stop waited for {done} calls");
    let replies =
        pending_requests.into_iter().filter_map(|mut pending| match pending.try_reply() {
            Ok(reply) => Some(reply.expect("a result for each request")),
            Err(RequestError::Unknown | RequestError::Stopped) => None,
            Err(error) => panic!("{error}"),
        });
    let replied = replies.count() as u64;
    apply_ms.store(0, Ordering::SeqCst);
    node.start().expect("the node restarts");
    let state = ask(&node, Request::query(&())).value;
    assert_eq!(state["twice"], json!([]));
    let values = state["values"].as_u64().expect("a number");
    assert!(
        values >= done.max(replied),
        "{values} values, but {done} were applied before the restart"
    );
}

/// Queries are answered one by one. `stop` waits for the current query, but not for those after it.
/// Pitfall: stop-waits-for-backlog.
#[test]
#[ignore = "host test: real time"]
fn stop_waits_only_for_the_current_query() {
    const SENT: u64 = 2_000;
    let node = start_node(&single_node_config().state_machine(|_| Tally::default()), "single");
    ask(&node, json!("before"));
    let (client, answered) = (Client::<Tally>::new(&node), Arc::<AtomicU64>::default());
    let mut queries: Vec<_> = (0..SENT)
        .map(|_| {
            let answered = Arc::clone(&answered);
            client.local(move |_| {
                thread::sleep(ms(5));
                answered.fetch_add(1, Ordering::SeqCst);
            })
        })
        .collect();
    queries.swap_remove(10).wait().expect("an answer before the last query is executed");
    node.stop();
    let done = answered.load(Ordering::SeqCst);
    assert!(done < SENT / 4, "stop waited for {done} queries");
}

/// Sends a slow query, which sends the next one while it runs. This ends when the node is stopped.
fn send_slow_queries(client: Client<Tally>) {
    let next = client.clone();
    // The node would discard a query that is dropped.
    std::mem::forget(client.local(move |_| {
        send_slow_queries(next);
        thread::sleep(ms(150));
    }));
}

/// The time that queries take says nothing about the speed of `apply`. So the state machine still
/// applies many commands between two slow queries.
/// Pitfall: slow-state-machine.
#[test]
fn slow_queries_do_not_limit_the_number_of_commands() {
    let node = start_node(&single_node_config().state_machine(|_| Tally::default()), "single");
    send_slow_queries(Client::new(&node));
    ask(&node, json!("measured with a query"));
    let commands: Vec<Pending> =
        (0..1_000).map(|n| node.client_request(json!(n)).expect("accepted")).collect();
    for mut pending in commands {
        wait_reply("a command", &mut pending).expect("committed");
    }
    node.stop();
}

/// The error of a query that waits for a slow one names the reason, and not the leader.
#[test]
fn a_late_query_names_the_busy_state_machine() {
    let cluster = ClusterBuilder::voters(1).tally().start();
    cluster.wait_leader();
    let client = Client::<Tally>::new(cluster.node(0));
    let (gate, passage) = crossbeam_channel::bounded(0);
    let slow = client.within(TIMEOUT).query(move |_| passage.iter().for_each(drop));
    gate.send_timeout((), TIMEOUT).expect("the slow query runs");
    let error = client.within(ms(200)).query(|_| ()).wait().expect_err("the machine is busy");
    drop(gate);
    assert!(error.to_string().contains("the state machine is busy"), "{error}");
    slow.wait().expect("an answer");
}

/// A node that stops waits for the current `apply`. Requests that arrive in the meantime do not.
#[test]
#[ignore = "host test: real time"]
fn requests_do_not_wait_until_a_node_has_stopped() {
    let cluster = ClusterBuilder::voters(1)
        .configure(|config| {
            config.state_machine(|_| {
                FnStateMachine(|entry: &Entry| {
                    if entry.value() == json!("slow") {
                        thread::sleep(ms(3_000));
                    }
                    Value::Null
                })
            })
        })
        .start();
    let node = cluster.node(0);
    ask(node, json!("first"));
    // `stop` would first wait for a pending command.
    let slow = node.client_request(Request::from("slow").within(ms(150))).expect("the node runs");
    thread::sleep(ms(100));
    thread::scope(|scope| {
        let clients = [0; 4].map(|_| {
            scope.spawn(|| {
                let mut pending = Vec::new();
                while let Ok(request) = node.client_request(Request::lookup("nothing")) {
                    pending.push(request);
                    thread::sleep(Duration::from_micros(10));
                }
                pending.into_iter().for_each(|request| assert!(request.wait().is_err()));
                Instant::now()
            })
        });
        thread::sleep(ms(100));
        let stops_at = Instant::now();
        node.stop();
        for client in clients {
            let waited = client.join().expect("no panic").duration_since(stops_at);
            assert!(waited < ms(1_500), "{waited:?}");
        }
    });
    assert!(slow.wait().is_err());
}

/// A callback that takes longer than a second is logged once as a warning.
/// Pitfall: unreported-slow-callback.
#[test]
fn slow_callbacks_are_logged_once() {
    captured_log();
    let cluster = ClusterBuilder::voters(1)
        .named("slow")
        .configure(|config| {
            config
                .state_machine(|_| {
                    FnStateMachine(|entry: &Entry| {
                        if entry.value() == json!("apply") {
                            thread::sleep(ms(1_500));
                        }
                        Value::Null
                    })
                })
                .on_commit(|_, entry| {
                    if entry.value() == json!("on_commit") {
                        thread::sleep(ms(1_500));
                    }
                })
        })
        .start();
    for (value, name) in [("apply", "StateMachine::apply"), ("on_commit", "on_commit callback")] {
        assert!(lines("slow", name).is_empty());
        let index = ask(cluster.node(0), json!(value)).index;
        ask(cluster.node(0), json!(value));
        let warnings = lines("slow", name);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains(&format!("index={index}")), "{warnings:?}");
    }
}

/// A callback that waits for a reply from its own node gets an error, and one warning names the
/// callback.
/// Pitfall: unreported-slow-callback.
#[test]
fn callback_that_waits_for_its_own_node_is_logged_once() {
    captured_log();
    let (handle, ended) = (Handle::default(), Arc::<AtomicU64>::default());
    let (shared, count) = (Arc::clone(&handle), Arc::clone(&ended));
    let config = memory_config([("self_waiting", address())]).expect("valid config");
    let config = config.on_commit(move |_, _| {
        let node = shared.lock().expect("no panic");
        let query = node.as_ref().map(|node| node.client_request(Request::query(&())));
        drop(node);
        if let Some(Ok(pending)) = query {
            assert_eq!(pending.wait(), Err(RequestError::InCallback));
            count.fetch_add(1, Ordering::SeqCst);
        }
    });
    *handle.lock().expect("no panic") = Some(start_node(&config, "self_waiting"));
    for n in 0..3 {
        let node = handle.lock().expect("no panic");
        let mut pending = node.as_ref().expect("a running node").client_request(json!(n));
        drop(node);
        wait_reply("a command", pending.as_mut().expect("accepted")).expect("committed");
    }
    assert_eq!(ended.load(Ordering::SeqCst), 3);
    let warnings = lines("self_waiting", "waits for a reply, which may not arrive");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("on_commit callback"), "{warnings:?}");
    let node = handle.lock().expect("no panic").take();
    drop(node);
}

/// If the state machine panics, the error of the node contains the callback, the index of the entry
/// and its shortened value.
/// Pitfall: unexplained-panic.
#[test]
fn error_after_a_panic_in_apply_contains_the_entry() {
    let config = single_node_config().state_machine(|_| {
        FnStateMachine(|entry: &Entry| {
            assert!(!entry.value().is_object(), "objects are not supported");
            Value::Null
        })
    });
    let node = start_node(&config, "single");
    let index = ask(&node, json!("before")).index;
    let long_object = json!({"bomb": "x".repeat(10_000)});
    let _ = request_error(&node, long_object);
    let reason = until_some("the error of the node", || match node.client_request(json!(1)) {
        Err(RequestError::Failed { reason, .. }) => Some(reason),
        _ => None,
    });
    let expected = format!("StateMachine::apply panicked at entry {}: ", index + 1);
    assert!(reason.contains(&expected) && !reason.contains("bomb"), "{reason}");
    assert!(reason.contains("objects are not supported") && reason.len() < 1_000, "{reason}");
}

/// Found by a review: all waiting queries became one job, which continued after their deadlines.
#[test]
#[ignore = "host test: real time"]
fn slow_queries_do_not_block_commands() {
    let node = start_node(&single_node_config().state_machine(|_| Tally::default()), "single");
    ask(&node, json!("before"));
    let client = Client::<Tally>::new(&node).within(ms(30_000));
    let slow_query = || client.local(|_| thread::sleep(ms(5)));
    let queries: Vec<_> = std::iter::repeat_with(slow_query).take(4_000).collect();
    queries.into_iter().nth(100).expect("a query").wait().expect("an answer");
    let command = Request::from("during").within(ms(5_000));
    node.client_request(command).expect("accepted").wait().expect("committed");
}

/// The oldest waiting query is always about to expire. It must not take the time of the others.
#[test]
#[ignore = "host test: real time"]
fn queries_are_answered_while_too_many_of_them_arrive() {
    let node = start_node(&single_node_config().state_machine(|_| Tally::default()), "single");
    let client = Client::<Tally>::new(&node).within(ms(1_000));
    let slow_query = || {
        thread::sleep(ms(2));
        client.local(|_| thread::sleep(ms(20)))
    };
    let queries: Vec<_> = std::iter::repeat_with(slow_query).take(2_000).collect();
    let in_steady_state = queries.into_iter().take(1_500).skip(500);
    let answered = in_steady_state.filter_map(|query| query.wait().ok()).count();
    assert!(answered >= 50, "{answered} answers in two seconds or more");
}
