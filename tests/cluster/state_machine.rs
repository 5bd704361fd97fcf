//! Events and callbacks: what they report, and in which order. State machines, callbacks, wakers
//! and event subscribers that are slow or panic must not affect other nodes. Many threads can use a
//! node, and idle nodes use few resources.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::UdpSocket;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, Mutex};
use std::task::{Context, Wake, Waker};
use std::thread::{self};
use std::time::{Duration, Instant};

use crate::common;
use crate::common::machine::Tally;
use crate::common::program::has_passed_in_own_process;
use crate::common::single::{FnStateMachine, single_node_config, start_node};
use crate::common::{
    ClusterBuilder, address, ask, memory_config, ms, request_error, until, until_some, wait_reply,
};
use kontiki::{Entry, Error, Event, Pending, RaftNode, Request, RequestError, Role};
use serde_json::{Value, json};

// ---------------------------------------------------------------- events

/// Changes of roles and leaders are reported as events. The events of a node are in order, and each
/// subscriber receives all of them.
#[test]
fn roles_and_leaders_are_reported_as_events() {
    let addresses: Vec<_> = (0..3).map(|n| (format!("node{n}"), address())).collect();
    let config = memory_config(addresses).expect("valid config");
    let events = config.events();
    let second_subscriber = config.events();
    let nodes: Vec<RaftNode> = (0..3).map(|n| start_node(&config, &format!("node{n}"))).collect();
    let mut seen: Vec<Event> = Vec::new();
    let mut take = |what: &str, enough: &dyn Fn(&[Event]) -> bool| {
        until(what, || {
            seen.extend(events.try_iter());
            enough(&seen)
        });
    };
    take("a leader", &|seen| {
        seen.iter().any(|event| matches!(event, Event::Role { role: Role::Leader, .. }))
    });
    take("all nodes to follow the same leader", &|seen| {
        let mut newest: BTreeMap<&str, (u64, &str)> = BTreeMap::new();
        for event in seen {
            match event {
                Event::Leader { node, term, leader: Some(leader), .. } => {
                    newest.insert(node, (*term, leader));
                }
                Event::Leader { node, leader: None, .. } => {
                    newest.remove(node.as_str());
                }
                _ => {}
            }
        }
        newest.len() == 3 && newest.values().all(|leader| leader == &newest["node0"])
    });
    for name in ["node0", "node1", "node2"] {
        let terms: Vec<u64> = seen
            .iter()
            .filter(|event| event.node() == name)
            .filter_map(|event| match event {
                Event::Role { term, .. } | Event::Leader { term, .. } => Some(*term),
                Event::Members { index: 1, voters, .. } if voters.len() == 3 => None,
                Event::MemberUp { .. } => None,
                other => panic!("{other:?}"),
            })
            .collect();
        assert!(terms.is_sorted(), "the terms of {name} are not in order: {terms:?}");
    }
    until("the second subscriber to receive the events", || second_subscriber.len() >= seen.len());
    drop(nodes);
    drop(config);
    // The channel is closed when the last config and the last node are dropped.
    until("the channel to be closed", || {
        matches!(events.try_recv(), Err(crossbeam_channel::TryRecvError::Disconnected))
    });
}

/// The last role of a node that was stopped or has failed is `Stopped`.
#[test]
fn end_of_a_node_is_reported_as_an_event() {
    let config = single_node_config().state_machine(|_| {
        FnStateMachine(|entry: &Entry| {
            assert_ne!(entry.value(), json!("panic"), "the test requested a panic");
            entry.value()
        })
    });
    let events = config.events();
    let newest_role = || {
        let role = |event| match event {
            Event::Role { role, .. } => Some(role),
            _ => None,
        };
        events.try_iter().filter_map(role).last()
    };
    let node = start_node(&config, "single");
    ask(&node, 1);
    assert_eq!(newest_role(), Some(Role::Leader));
    node.stop();
    assert_eq!(newest_role(), Some(Role::Stopped));
    node.start().expect("the node restarts");
    assert_eq!(request_error(&node, "panic"), RequestError::Unknown);
    until("an event after the failure", || newest_role() == Some(Role::Stopped));
}

/// A subscriber that does not read its events does not block its node. When it reads again, it
/// receives the number of events that it has missed.
/// Pitfall: caller-blocks-node.
#[test]
fn subscriber_that_never_reads_does_not_block_its_node() {
    let keys = json!({"heartbeat_ms": 1, "election_timeout_ms": [2, 4]});
    let config = single_node_config().with(keys).expect("valid keys");
    let unread = config.events();
    let node = start_node(&config, "single");
    until("a full channel", || {
        node.stop();
        node.start().expect("the node restarts");
        until("the node to be the leader", || node.check_committed_entry().role == Role::Leader);
        unread.is_full()
    });
    for n in 0..3 {
        node.stop();
        node.start().expect("the node restarts");
        ask(&node, json!(n));
    }
    let received = unread.try_iter().count();
    assert!(received >= 1024);
    node.stop();
    node.start().expect("the node restarts");
    until("the number of missed events", || {
        unread.try_iter().any(|event| matches!(event, Event::Missed { count: 1.., .. }))
    });
    ask(&node, json!("after"));
}

/// `on_commit` is called for each entry once and in order, on each node. All callbacks are called
/// if there are several.
#[test]
fn on_commit_is_called_for_every_entry_in_order() {
    type Seen = Arc<Mutex<BTreeMap<String, Vec<(u64, Value)>>>>;
    let seen: [Seen; 2] = Default::default();
    let watchers = seen.clone();
    let cluster = ClusterBuilder::voters(3)
        .configure(move |config| {
            watchers.iter().cloned().fold(config, |config, seen| {
                config.on_commit(move |name, entry| {
                    let mut seen = seen.lock().expect("no panic");
                    seen.entry(name.to_string()).or_default().push((entry.index, entry.value()));
                })
            })
        })
        .start();
    let sent: Vec<(u64, Value)> =
        (0..50).map(|n| (ask(cluster.node(n % 3), json!(n)).index, json!(n))).collect();
    for seen in &seen {
        for name in &cluster.names {
            until(&format!("all entries at {name}"), || {
                seen.lock().expect("no panic").get(name).is_some_and(|it| it.len() >= 50)
            });
            assert_eq!(seen.lock().expect("no panic")[name], sent, "at {name}");
        }
    }
}

// ---------------------------------------------------------------- state machines

/// A panic in `apply`, `query` or `on_commit` stops only its own node. The pending request ends,
/// the next call returns the reason, and the other nodes continue. The node can be started again
/// and keeps its log.
/// Pitfall: callback-disturbs-node.
#[test]
fn panic_in_a_callback_stops_only_its_node() {
    let armed = Arc::new(AtomicUsize::new(0));
    let (in_apply, in_watcher) = (Arc::clone(&armed), Arc::clone(&armed));
    let panic_if_armed = |armed: &AtomicUsize, by: usize, name: &str, entry: &Entry| {
        let meant = name == "node1" && entry.value() == json!("panic");
        if meant && armed.compare_exchange(by, 0, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
            panic!("simulated panic {by}");
        }
    };
    let cluster = ClusterBuilder::voters(3)
        .configure(move |config| {
            let (in_apply, in_watcher) = (Arc::clone(&in_apply), Arc::clone(&in_watcher));
            config
                .on_commit(move |name, entry| panic_if_armed(&in_watcher, 2, name, entry))
                .state_machine(move |name| {
                    let (armed, name) = (Arc::clone(&in_apply), name.to_string());
                    FnStateMachine(move |entry: &Entry| {
                        panic_if_armed(&armed, 1, &name, entry);
                        entry.value()
                    })
                })
        })
        .start();
    let index = cluster.commit_everywhere(0, json!("before"));
    let node = cluster.node(1);
    let node_id = node.check_committed_entry().node_id;
    for by in 1..=3 {
        let expected = match by {
            3 => "the test requested a panic".to_string(),
            by => format!("simulated panic {by}"),
        };
        let request = match by {
            3 => Request::query(&"panic"),
            _ => Request::from(json!("panic")),
        };
        armed.store(by, Ordering::SeqCst);
        let error = request_error(node, request);
        assert!(
            matches!(error, RequestError::Unknown | RequestError::Failed { .. }),
            "the request that caused the panic failed with: {error}"
        );
        let reason = until_some("the error of the node", || match node.client_request(json!(1)) {
            Err(RequestError::Failed { reason, .. }) => Some(reason),
            Err(error) => panic!("{error}"),
            Ok(_) => None,
        });
        assert!(reason.contains(&expected), "{reason}");
        assert_eq!(node.check_committed_entry().role, Role::Stopped);
        // The other nodes continue.
        let other = ask(cluster.node(2), json!("without the failed node"));
        cluster.wait_entry([0, 2], other.index);
        if by == 2 {
            node.stop();
            node.stop();
        }
        node.start().expect("the node restarts");
        assert_eq!(ask(node, json!("again")).value, json!("again"));
        assert_eq!(node.check_committed_entry().node_id, node_id, "the node id changed");
        assert!(node.check_committed_entry().is_voter());
    }
    assert!(cluster.status_of(1).entry.is_some_and(|entry| entry.index > index));
}

/// A query has no effect, so its outcome is never unknown. If the state machine panics, the query
/// and the next calls return `Failed`.
/// Pitfall: callback-disturbs-node.
#[test]
fn panic_in_a_query_is_reported_as_failed() {
    let config =
        single_node_config().state_machine(|_| FnStateMachine(|entry: &Entry| entry.value()));
    let node = start_node(&config, "single");
    ask(&node, json!(1));
    let error = request_error(&node, Request::query(&"panic"));
    assert!(matches!(error, RequestError::Failed { .. }), "{error}");
    let error = node.client_request(json!(1)).expect_err("a failed node");
    assert!(matches!(error, RequestError::Failed { .. }), "{error}");
}

/// A logger that panics once `IS_BROKEN` is set. `println!` panics, for example, when the standard
/// output is closed.
struct BreakableLogger;

static IS_BROKEN: AtomicBool = AtomicBool::new(false);

impl log::Log for BreakableLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        assert!(!IS_BROKEN.load(Ordering::SeqCst), "the logger is broken");
        true
    }
    fn log(&self, _: &log::Record<'_>) {
        assert!(!IS_BROKEN.load(Ordering::SeqCst), "the logger is broken");
    }
    fn flush(&self) {}
}

/// Nodes continue without their log lines. If a node fails, its requests still end.
#[test]
fn nodes_answer_requests_while_the_logger_panics() {
    // A process has only one logger.
    if has_passed_in_own_process() {
        return;
    }
    log::set_logger(&BreakableLogger).expect("no other logger is installed");
    log::set_max_level(log::LevelFilter::Debug);
    let config = single_node_config().state_machine(|_| {
        FnStateMachine(|entry: &Entry| {
            assert_ne!(entry.value(), json!("panic"), "the test requested a panic");
            entry.value()
        })
    });
    let node = start_node(&config, "single");
    ask(&node, 1);
    IS_BROKEN.store(true, Ordering::SeqCst);
    assert_eq!(ask(&node, 2).value, json!(2));
    node.stop();
    node.start().expect("the node restarts");
    assert_eq!(ask(&node, 3).value, json!(3));
    assert_eq!(request_error(&node, "panic"), RequestError::Unknown);
    until("the node to report the failure", || {
        matches!(request_error(&node, 4), RequestError::Failed { .. })
    });
}

/// If the state machine cannot be created, `new` or `start` returns the error or the panic. The
/// socket is released, and the node keeps its log.
#[test]
fn error_while_creating_the_state_machine_is_returned() {
    let address = address();
    let failure_mode = Arc::new(AtomicUsize::new(1));
    let shared = Arc::clone(&failure_mode);
    let config = memory_config([("single", address)]).expect("valid config");
    let config = config.state_machine(move |_| match shared.load(Ordering::SeqCst) {
        0 => Ok(Tally::default()),
        1 => Err("the database is locked"),
        _ => panic!("simulated panic"),
    });
    let error = RaftNode::new(&config, "single").expect_err("no state machine");
    assert!(matches!(error, Error::Machine { .. }));
    assert!(format!("{error:?}").contains("the database is locked"), "{error:?}");
    failure_mode.store(0, Ordering::SeqCst);
    let node = start_node(&config, "single");
    let index = ask(&node, json!("kept")).index;
    node.stop();
    failure_mode.store(1, Ordering::SeqCst);
    let error = node.start().expect_err("no state machine");
    assert!(format!("{error:?}").contains("the database is locked"), "{error:?}");
    failure_mode.store(2, Ordering::SeqCst);
    let caught = catch_unwind(AssertUnwindSafe(|| node.start()));
    assert!(!matches!(caught, Ok(Ok(()))), "the node started without a state machine");
    drop(UdpSocket::bind(address).expect("a free address"));
    failure_mode.store(0, Ordering::SeqCst);
    node.start().expect("the node restarts");
    let kept = json!({"values": 1, "twice": [], "entries": 1});
    until("the committed entry", || ask(&node, Request::query(&())).value == kept);
    assert!(ask(&node, json!("more")).index > index);
}

/// Panics in wakers stop at most their node. A second waker can panic while the first panic is
/// unwinding. The process must not abort. The next call returns the reason, and the node can be
/// started again.
/// Pitfall: callback-disturbs-node.
#[test]
fn panics_in_wakers_stop_at_most_their_node() {
    struct Panics;
    impl Wake for Panics {
        fn wake(self: Arc<Self>) {
            panic!("panic in a waker");
        }
    }
    // Run the test in a child process, because it may abort.
    if has_passed_in_own_process() {
        return;
    }
    let cluster = ClusterBuilder::voters(3).build();
    let node = cluster.node(0);
    node.start().expect("the node starts");
    let mut open: Vec<Pending> =
        (0..3).map(|n| node.client_request(json!(n)).expect("accepted")).collect();
    for pending in &mut open {
        let waker = Waker::from(Arc::new(Panics));
        assert!(Pin::new(pending).poll(&mut Context::from_waker(&waker)).is_pending());
    }
    for node_index in [1, 2] {
        cluster.node(node_index).start().expect("the node starts");
    }
    for pending in &mut open {
        until("the result of each request", || !matches!(pending.try_reply(), Ok(None)));
    }
    until("a node that works or returns its error", || match node.client_request(json!("next")) {
        Ok(mut pending) => wait_reply("a request after the panics", &mut pending).is_ok(),
        Err(RequestError::Failed { reason, .. }) => {
            assert!(reason.contains("panic in a waker"), "{reason}");
            node.start().expect("the node restarts");
            false
        }
        Err(error) => panic!("{error}"),
    });
}

/// `stop` waits for the current call of `apply`. The request that caused this call is committed, so
/// it ends with its reply or with `Unknown`. The entry still exists after a restart.
#[test]
fn stop_waits_for_the_current_call_of_apply() {
    let (entered, left) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let shared = (Arc::clone(&entered), Arc::clone(&left));
    let config = single_node_config().state_machine(move |_| {
        let (entered, left) = shared.clone();
        FnStateMachine(move |_: &Entry| {
            entered.store(true, Ordering::SeqCst);
            thread::sleep(ms(300));
            left.store(true, Ordering::SeqCst);
            json!("done")
        })
    });
    let node = start_node(&config, "single");
    let request = Request::command(&1).id("in progress");
    let mut pending = node.client_request(request).expect("accepted");
    until("the call of apply", || entered.load(Ordering::SeqCst));
    node.stop();
    assert!(left.load(Ordering::SeqCst), "stop did not wait");
    match pending.try_reply() {
        Ok(Some(reply)) => assert_eq!(reply.value, json!("done")),
        Err(RequestError::Unknown) => {}
        other => panic!("unexpected result: {other:?}"),
    }
    node.start().expect("the node restarts");
    assert_eq!(ask(&node, Request::lookup("in progress")).value, json!("done"));
}

/// Two hundred threads send several requests each to all nodes. Each request succeeds and is
/// applied once.
/// Pitfall: caller-blocks-node.
#[test]
fn two_hundred_threads_can_send_requests() {
    const THREADS: usize = 200;
    let keys = json!({"request_timeout_ms": 40_000});
    let builder = ClusterBuilder::voters(3).keys(keys);
    let cluster = builder.tally().start();
    let barrier = Barrier::new(THREADS);
    let answered = AtomicU64::new(0);
    thread::scope(|scope| {
        for thread in 0..THREADS {
            let (cluster, barrier, answered) = (&cluster, &barrier, &answered);
            scope.spawn(move || {
                barrier.wait();
                for turn in 0..5 {
                    let node = cluster.node((thread + turn) % 3);
                    let reply = ask(node, json!({"n": thread * 5 + turn}));
                    assert_eq!(reply.value, json!(1));
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    assert_eq!(answered.load(Ordering::Relaxed), 5 * THREADS as u64);
    let expected = json!({"values": 5 * THREADS, "twice": [], "entries": 5 * THREADS});
    assert_eq!(ask(cluster.node(0), Request::query(&())).value, expected);
}

// ---------------------------------------------------------------- idle nodes

/// An idle cluster sends little more than heartbeats and their replies, and uses little CPU time. A
/// node that waits for the others does not spin, and a node that is not started does nothing.
#[test]
#[ignore = "host test: real time"]
fn idle_nodes_use_few_resources() {
    let cluster = ClusterBuilder::voters(3).named("resting").relay(20).start();
    cluster.commit_everywhere(0, json!("before"));
    let alone = ClusterBuilder::voters(3).named("waiting").build();
    alone.node(0).start().expect("the node starts");
    // Waiting requests do not keep the node busy.
    let _command = alone.node(0).client_request(json!(1)).expect("accepted");
    let _query = alone.node(0).client_request(Request::query(&1)).expect("accepted");
    let unstarted = RaftNode::new(
        memory_config([("unstarted", address())]).expect("valid config"),
        "unstarted",
    );
    // The cluster is not idle immediately after a commit, and a machine under load may cause an
    // election. Therefore, the lowest value of several seconds counts.
    let used =
        |prefix: &str| -> Duration { common::threads(prefix).iter().map(|(_, used)| *used).sum() };
    let mut lowest = (u64::MAX, [Duration::MAX; 3]);
    for _ in 0..4 {
        let names = ["resting", "waiting", "unstarted"];
        let (at, passed, before) =
            (Instant::now(), cluster.relay().received_count(), names.map(used));
        thread::sleep(ms(1_000));
        let seconds = at.elapsed().as_secs_f64();
        let rate = ((cluster.relay().received_count() - passed) as f64 / seconds) as u64;
        lowest.0 = lowest.0.min(rate);
        for (n, name) in names.into_iter().enumerate() {
            lowest.1[n] = lowest.1[n].min(used(name) - before[n]);
        }
    }
    let (rate, [idle, waiting, unstarted_used]) = lowest;
    println!(
        "{rate} datagrams/s; CPU time per second: {idle:?} for three idle nodes, {waiting:?} \
         for a waiting node, {unstarted_used:?} for a node that is not started"
    );
    assert!(rate < 200, "an idle cluster sent {rate} datagrams/s");
    assert!(rate > 20, "only {rate} datagrams/s, so heartbeats are missing");
    if cfg!(target_os = "linux") {
        assert!(idle < ms(300), "three idle nodes used {idle:?} in a second");
        assert!(waiting < ms(100), "a waiting node used {waiting:?} in a second");
        assert!(unstarted_used < ms(5), "a node that is not started used {unstarted_used:?}");
    }
    drop(unstarted);
}
