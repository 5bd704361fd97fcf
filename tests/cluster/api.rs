//! Creating, starting, stopping and dropping nodes over real sockets. `start` and `stop` are
//! idempotent and can be called from any thread. A callback can stop and drop nodes, but it can
//! neither start a stopped node nor wait for a reply.

use std::future::Future;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Context, Wake, Waker};
use std::thread::{self};

use crate::common::single::{
    FnStateMachine, Handle, single_node_config, start_node, without_deadlock,
};
use crate::common::{ClusterBuilder, address, ask, memory_config, ms, until, wait_reply};
use kontiki::{Entry, Error, Pending, RaftNode, Request, RequestError, Role};
use serde_json::{Value, json};

// ---------------------------------------------------------------- new, start, stop

/// `start` and `stop` can be called at any time and repeatedly. Requests to a stopped node fail
/// immediately, and its role is `Stopped`.
#[test]
fn start_and_stop_are_idempotent() {
    let config = single_node_config();
    let node = RaftNode::new(&config, "single").expect("the node is created");
    assert_eq!(node.check_committed_entry().role, Role::Stopped);
    assert_eq!(node.client_request(json!(1)).unwrap_err(), RequestError::NotStarted);
    for _ in 0..3 {
        node.start().expect("the node starts");
    }
    let reply = ask(&node, json!(1));
    for _ in 0..3 {
        node.stop();
        assert_eq!(node.client_request(json!(2)).unwrap_err(), RequestError::Stopped);
        let status = node.check_committed_entry();
        assert_eq!((status.role, status.leader), (Role::Stopped, None));
        assert_eq!(status.entry.map(|entry| entry.index), Some(reply.index));
    }
    node.start().expect("the node restarts");
    assert!(ask(&node, json!(2)).index > reply.index);

    // Stop a node before it was started, and then start it.
    drop(node);
    let node = RaftNode::new(&config, "single").expect("the node is created");
    node.stop();
    node.stop();
    assert_eq!(node.client_request(json!(1)).unwrap_err(), RequestError::Stopped);
    node.start().expect("the node starts");
    ask(&node, json!(1));
}

/// After all nodes are stopped and started, each is the same voter as before, with its log and at
/// least the same term.
/// Pitfalls: small-cluster, unexpected-stop.
#[test]
fn restarted_node_keeps_its_log_and_is_still_a_voter() {
    for count in [1, 3] {
        let cluster = ClusterBuilder::voters(count).start();
        let index = cluster.commit_everywhere(0, json!("before"));
        let terms: Vec<u64> =
            (0..count).map(|node_index| cluster.status_of(node_index).term).collect();
        cluster.all().for_each(RaftNode::stop);
        for node in cluster.all() {
            node.start().expect("the node restarts");
        }
        cluster.wait_entry(0..count, index);
        for (node_index, term) in terms.into_iter().enumerate() {
            let status = cluster.status_of(node_index);
            assert_eq!(status.entry.map(|entry| entry.value()), Some(json!("before")));
            assert!(status.term >= term);
            assert_eq!(status.members.len(), count);
            assert_eq!(cluster.count_member(node_index, node_index), (1, 0), "{count} nodes");
        }
        assert!(cluster.commit_everywhere(count - 1, json!("after")) > index);
    }
}

/// Immediately after a restart, the status of a node contains no leader, no leadership and no
/// contacts from before the restart.
#[test]
fn restarted_node_does_not_report_its_former_role() {
    let cluster = ClusterBuilder::voters(3).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    cluster.all().for_each(RaftNode::stop);
    cluster.node(leader).start().expect("the node restarts");
    // The node has no majority, so it cannot be the leader.
    let status = cluster.status_of(leader);
    assert_ne!(status.role, Role::Leader);
    assert_eq!(status.leader, None);
    assert_eq!(status.quorum_ago, None);
    let others = status.members.iter().filter(|member| member.name != status.node);
    for member in others {
        assert_eq!(
            member.heard_ago, None,
            "the status contains a contact with {} from before the restart",
            member.name
        );
    }
}

/// After a node is stopped or dropped, another node can use its address immediately. Until then,
/// creating a node with this address fails, and the error contains the address.
/// Pitfall: node-started-twice.
#[test]
fn address_is_exclusive_and_free_after_stop() {
    let address = address();
    let config = memory_config([("single", address)]).expect("valid config");
    for round in 0..30 {
        let node = RaftNode::new(&config, "single").expect("a free address");
        if round % 3 > 0 {
            node.start().expect("the node starts");
        }
        if round % 3 > 1 {
            ask(&node, json!(1));
        }
        let second = RaftNode::new(&config, "single").expect_err("an address in use");
        assert!(matches!(second, Error::Io { .. }), "{second:?}");
        assert!(format!("{second:?}").contains(&address.to_string()), "{second:?}");
        if round % 2 == 0 {
            node.stop();
            drop(UdpSocket::bind(address).expect("a free address"));
        }
    }
}

/// A stopped node does not start while another socket uses its address. `start` returns the reason.
/// When the address is free again, the node starts with its log.
#[test]
fn failed_start_changes_nothing() {
    let address = address();
    let config = memory_config([("single", address)]).expect("valid config");
    let node = start_node(&config, "single");
    let index = ask(&node, json!("kept")).index;
    node.stop();
    let other_socket = UdpSocket::bind(address).expect("a free address");
    for _ in 0..3 {
        let error = node.start().expect_err("an address in use");
        assert!(format!("{error:?}").contains(&address.to_string()), "{error:?}");
        assert_eq!(node.client_request(json!(1)).unwrap_err(), RequestError::Stopped);
    }
    drop(other_socket);
    node.start().expect("the node restarts");
    assert!(ask(&node, json!(2)).index > index);
    assert_eq!(node.check_committed_entry().members.len(), 1);
}

/// Eight threads call `start`, `stop` and other functions at the same time. No call blocks forever,
/// each accepted request ends, and the nodes work afterwards.
/// Pitfall: unexpected-stop.
#[test]
fn start_and_stop_can_be_called_from_many_threads() {
    let keys =
        json!({"heartbeat_ms": 5, "election_timeout_ms": [10, 20], "request_timeout_ms": 250});
    let cluster = Arc::new(ClusterBuilder::voters(3).keys(keys).start());
    let shared_cluster = Arc::clone(&cluster);
    without_deadlock("all calls to return", move || {
        thread::scope(|scope| {
            for thread in 0..8_usize {
                let cluster = &shared_cluster;
                scope.spawn(move || {
                    for turn in 0..40_usize {
                        let node = cluster.node((thread + turn) % 3);
                        match (thread * 31 + turn * 17) % 5 {
                            0 => node.stop(),
                            1 | 2 => node.start().expect("the node starts"),
                            _ => match node.client_request(json!([thread, turn])) {
                                Ok(mut pending) => {
                                    let _ = wait_reply(
                                        "a request during starts and stops",
                                        &mut pending,
                                    );
                                }
                                Err(RequestError::Stopped) => {}
                                Err(error) => panic!("{error}"),
                            },
                        }
                        let _ = node.check_committed_entry();
                    }
                });
            }
        });
    });
    for node in cluster.all() {
        node.start().expect("the node starts");
    }
    cluster.commit_everywhere(0, json!("after"));
}

/// Nodes are stopped while they have up to 440 pending requests. Each request ends with its reply,
/// `Stopped` or `Unknown`. Requests that ended with `Stopped` are never applied.
/// Pitfalls: request-without-result, unexpected-stop.
#[test]
fn stop_ends_all_pending_requests() {
    let cluster = ClusterBuilder::voters(3).tally().start();
    cluster.commit_everywhere(0, json!("before"));
    let mut stopped = Vec::new();
    let mut ended = 0;
    for round in 0..12_u64 {
        let node = cluster.node(round as usize % 3);
        let mut open: Vec<(u64, Pending)> = Vec::new();
        for n in round * 1_000..round * 1_000 + 40 * round {
            open.push((n, node.client_request(json!({ "n": n })).expect("accepted")));
        }
        node.stop();
        for (n, mut pending) in open {
            // After `stop` returns, each request has a result.
            match pending.try_reply() {
                Ok(Some(_)) | Err(RequestError::Unknown) => {}
                Err(RequestError::Stopped) => stopped.push(n),
                other => panic!("round {round}: {other:?}"),
            }
            ended += 1;
        }
        node.start().expect("the node restarts");
    }
    assert_eq!(ended, (0..12).map(|round| 40 * round).sum::<u64>());
    cluster.commit_everywhere(1, json!("after"));
    assert_eq!(ask(cluster.node(2), Request::query(&())).value["twice"], json!([]));
    let query = |n| cluster.node(0).client_request(Request::query(&json!({ "n": n })));
    let answers: Vec<Pending> = stopped.iter().map(|n| query(n).expect("accepted")).collect();
    for (n, mut answer) in stopped.iter().zip(answers) {
        let answer = wait_reply(&format!("{n}"), &mut answer).expect("the query succeeds");
        assert_eq!(answer.value, json!(0), "{n}");
    }
}

/// The threads of a node and of its state machine have the name of the node, and end when it is
/// stopped.
#[cfg(target_os = "linux")]
#[test]
fn threads_are_named_after_the_node_and_end_with_it() {
    let name = "a-name-longer-than-fifteen-bytes";
    let config = memory_config([(name, address())]).expect("valid config");
    let config = config.on_commit(|_, _| {});
    let node = RaftNode::new(&config, name).expect("the node is created");
    let thread_count = || crate::common::threads("a-name-longer-t").len();
    until("the node's thread", || thread_count() == 1);
    node.start().expect("the node starts");
    until("the thread of the state machine", || thread_count() == 2);
    node.stop();
    until("both threads to end", || thread_count() == 0);
    node.start().expect("the node restarts");
    until("both threads to run again", || thread_count() == 2);
    drop(node);
    until("both threads to end", || thread_count() == 0);
}

// ---------------------------------------------------------------- calls from callbacks

/// `stop` can be called from `apply`, `on_commit` and a waker. It returns immediately, and the node
/// stops soon after. Pending requests end, and the node can be started again.
/// Pitfall: unexpected-stop.
#[test]
fn node_can_be_stopped_by_its_callback() {
    for callback in ["apply", "on_commit", "waker"] {
        let handle = Handle::default();
        let armed = Arc::new(AtomicBool::new(false));
        let open = Arc::new(AtomicBool::new(true));
        let stop = {
            let (handle, armed) = (Arc::clone(&handle), Arc::clone(&armed));
            move || {
                if armed.swap(false, Ordering::SeqCst)
                    && let Some(node) = &*handle.lock().expect("no panic")
                {
                    node.stop();
                    // `stop` is idempotent here as well, and `start` returns an error.
                    node.stop();
                    let _ = node.start();
                    let _ = node.client_request(json!("from a callback"));
                    let _ = node.check_committed_entry();
                }
            }
        };
        let config = match callback {
            "apply" => {
                let stop = stop.clone();
                single_node_config().state_machine(move |_| {
                    let stop = stop.clone();
                    FnStateMachine(move |_: &Entry| {
                        stop();
                        Value::Null
                    })
                })
            }
            "on_commit" => {
                let stop = stop.clone();
                single_node_config().on_commit(move |_, _| stop())
            }
            _ => {
                // Delays the reply until the waker is registered.
                let open = Arc::clone(&open);
                single_node_config().on_commit(move |_, _| {
                    until("the waker to be registered", || open.load(Ordering::SeqCst));
                })
            }
        };
        let node = start_node(&config, "single");
        ask(&node, json!(0));
        open.store(callback != "waker", Ordering::SeqCst);
        *handle.lock().expect("no panic") = Some(node);
        armed.store(true, Ordering::SeqCst);
        let mut first = {
            let handle = handle.lock().expect("no panic");
            let node = handle.as_ref().expect("a node");
            node.client_request(json!(1)).expect("accepted")
        };
        if callback == "waker" {
            let waker = Waker::from(Arc::new(Calls(Mutex::new(Some(stop.clone())))));
            let poll = Pin::new(&mut first).poll(&mut Context::from_waker(&waker));
            assert!(poll.is_pending(), "the reply arrived too early: {poll:?}");
            open.store(true, Ordering::SeqCst);
        }
        let polled_handle = Arc::clone(&handle);
        until(&format!("the node to be stopped by {callback}"), || {
            let handle = polled_handle.lock().expect("no panic");
            let node = handle.as_ref().expect("a node");
            node.client_request(json!(2)).err() == Some(RequestError::Stopped)
        });
        let _ = wait_reply("the pending request", &mut first);
        without_deadlock("stop and start to return", move || {
            let node = handle.lock().expect("no panic").take().expect("a node");
            node.stop();
            node.start().expect("the node restarts");
            ask(&node, json!(3));
        });
    }
}

/// A waker that calls a function when it is woken for the first time.
struct Calls<F>(Mutex<Option<F>>);

impl<F: FnOnce() + Send> Wake for Calls<F> {
    fn wake(self: Arc<Self>) {
        let call = self.0.lock().expect("no panic").take();
        if let Some(call) = call {
            call();
        }
    }
}

/// A running node can be dropped by its own callback. It stops, and its address is free soon after.
/// Pitfall: unexpected-stop.
#[test]
fn node_can_be_dropped_by_its_callback() {
    let address = address();
    let handle = Handle::default();
    let config = memory_config([("single", address)]).expect("valid config");
    let shared = Arc::clone(&handle);
    let config = config.on_commit(move |_, entry| {
        if entry.value() == json!("drop") {
            let node = shared.lock().expect("no panic").take();
            drop(node);
        }
    });
    let node = start_node(&config, "single");
    let pending = node.client_request(json!("drop")).expect("accepted");
    // The callback may run before this line. Then it finds no node to drop.
    *handle.lock().expect("no panic") = Some(node);
    let mut pending = pending;
    let _ = wait_reply("the request that drops its node", &mut pending);
    let left = handle.lock().expect("no panic").take();
    if let Some(node) = left {
        *handle.lock().expect("no panic") = None;
        drop(node);
    }
    until("the address to be free", || UdpSocket::bind(address).is_ok());
}

/// A node that was never started can be dropped by the callback of another node. Its address is
/// free soon after.
/// Pitfall: unexpected-stop.
#[test]
fn unstarted_node_can_be_dropped_by_a_callback() {
    let address = address();
    let other = memory_config([("unstarted", address)]).expect("valid config");
    let handle: Handle = Arc::new(Mutex::new(Some(
        RaftNode::new(&other, "unstarted").expect("the node is created"),
    )));
    let shared = Arc::clone(&handle);
    let config =
        single_node_config().on_commit(move |_, _| drop(shared.lock().expect("no panic").take()));
    let node = start_node(&config, "single");
    ask(&node, json!(1));
    assert!(handle.lock().expect("no panic").is_none(), "the node was not dropped");
    until("the address of the dropped node to be free", || UdpSocket::bind(address).is_ok());
}

/// `wait` and `wait_timeout` return an error in `apply` and `on_commit`, because they would block
/// the reply that they wait for. The request itself continues.
#[test]
fn wait_returns_an_error_in_a_callback() {
    let node_of: Arc<OnceLock<Weak<RaftNode>>> = Arc::default();
    let seen: Arc<Mutex<Vec<RequestError>>> = Arc::default();
    let asks = {
        let (node_of, seen) = (Arc::clone(&node_of), Arc::clone(&seen));
        move |entry: &Entry| {
            if entry.value() != json!("outer") {
                return;
            }
            let Some(node) = node_of.get().and_then(Weak::upgrade) else { return };
            let mut first = node.client_request(json!("inner")).expect("accepted");
            let second = node.client_request(json!("inner")).expect("accepted");
            let mut seen = seen.lock().expect("no panic");
            seen.push(first.wait_timeout(ms(60_000)).expect_err("an error instead of a deadlock"));
            seen.push(second.wait().expect_err("an error instead of a deadlock"));
        }
    };
    let watch = asks.clone();
    let config =
        single_node_config().on_commit(move |_, entry| watch(entry)).state_machine(move |_| {
            let asks = asks.clone();
            FnStateMachine(move |entry: &Entry| {
                asks(entry);
                Value::Null
            })
        });
    let node = Arc::new(start_node(&config, "single"));
    node_of.set(Arc::downgrade(&node)).expect("the first value");
    ask(&node, json!("outer"));
    // `wait` has returned an error, but the inner requests are committed.
    until("the inner requests", || {
        ask(&node, Request::query(&1));
        node.check_committed_entry().entry.is_some_and(|entry| entry.value() == json!("inner"))
    });
    let seen = seen.lock().expect("no panic");
    assert_eq!(seen.len(), 4);
    assert!(seen.iter().all(|error| *error == RequestError::InCallback), "{seen:?}");
}
