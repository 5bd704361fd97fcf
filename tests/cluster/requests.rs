//! The guarantees of `client_request` over real sockets, and all methods of `Pending`.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use crate::common;
use crate::common::single::start_node;
use crate::common::{ClusterBuilder, ask, ms, request_error, until, until_some, wait_reply};
use kontiki::{Pending, RaftNode, Request, RequestError};
use serde_json::{Value, json};

// ---------------------------------------------------------------- requests

/// All ways to wait for a `Pending` return the same result, any number of times. A timeout while
/// waiting does not cancel the request.
#[test]
fn pending_can_be_waited_for_in_all_ways() {
    let cluster = ClusterBuilder::voters(3).build();
    cluster.node(0).start().expect("the node starts");
    // Nothing can be committed yet, so these methods return without a result.
    let node = cluster.node(0);
    let mut timed = node.client_request(json!("timed")).expect("accepted");
    let mut polled = node.client_request(json!("polled")).expect("accepted");
    let waited = node.client_request(json!("waited")).expect("accepted");
    let awaited = node.client_request(json!("awaited")).expect("accepted");
    let dropped = Request::command(&json!("dropped")).id("dropped");
    drop(node.client_request(dropped).expect("accepted"));
    assert_eq!(timed.wait_timeout(ms(20)), Ok(None));
    assert_eq!(timed.wait_timeout(Duration::ZERO), Ok(None));
    assert_eq!(polled.try_reply(), Ok(None));
    assert!(Pin::new(&mut polled).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    let waiter = thread::spawn(move || waited.wait());
    let awaiter = thread::spawn(move || block_on(awaited));
    for node_index in [1, 2] {
        cluster.node(node_index).start().expect("the node starts");
    }
    let reply = wait_reply("the timed request", &mut timed).expect("committed");
    assert_eq!(timed.try_reply(), Ok(Some(reply.clone())));
    assert_eq!(timed.wait_timeout(Duration::MAX), Ok(Some(reply.clone())));
    assert_eq!(block_on(&mut timed), Ok(reply.clone()));
    assert_eq!(block_on(&mut timed), Ok(reply.clone()), "the future cannot be polled again");
    assert_eq!(timed.wait(), Ok(reply));
    until_some("the polled request", || polled.try_reply().expect("committed"));
    until("the request with `wait`", || waiter.is_finished());
    waiter.join().expect("no panic").expect("committed");
    until("the awaited request", || awaiter.is_finished());
    awaiter.join().expect("no panic").expect("committed");
    // The request whose `Pending` was dropped is committed as well.
    until("the dropped request", || {
        let found = node.client_request(Request::lookup("dropped")).expect("accepted").wait();
        found.is_ok()
    });
}

/// A minimal executor that parks the thread until it is woken.
fn block_on<F: Future + Unpin>(mut future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let deadline = Instant::now() + common::TIMEOUT;
    loop {
        match Pin::new(&mut future).poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => {
                assert!(Instant::now() < deadline, "timed out after {:?}", common::TIMEOUT);
                thread::park_timeout(common::TIMEOUT);
            }
        }
    }
}

/// If a `Pending` is polled by one task and then moved to another, it wakes the last one.
#[test]
fn pending_wakes_the_last_task_that_polled_it() {
    let cluster = ClusterBuilder::voters(3).build();
    cluster.node(0).start().expect("the node starts");
    let mut pending = cluster.node(0).client_request(json!(1)).expect("accepted");
    assert!(Pin::new(&mut pending).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    let waiter = thread::spawn(move || block_on(pending));
    for node_index in [1, 2] {
        cluster.node(node_index).start().expect("the node starts");
    }
    until("the second task to be woken", || waiter.is_finished());
    waiter.join().expect("no panic").expect("committed");
}

/// Without a quorum, a node accepts 65,536 requests. Further requests fail immediately with `Busy`.
/// Each accepted request is rejected at its deadline, and then the node accepts new ones.
/// Pitfalls: request-without-result, unbounded-log.
#[test]
#[ignore = "host test: load"]
fn requests_above_the_limit_fail_with_busy() {
    const LIMIT: usize = 65_536;
    let keys = json!({"request_timeout_ms": 8_000});
    let cluster = ClusterBuilder::voters(3).keys(keys).start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.node(1).stop();
    cluster.node(2).stop();
    let node = cluster.node(0);
    until("the node to lose its leader", || node.check_committed_entry().leader.is_none());
    // On a slow machine, the first requests end before the last ones are sent.
    let mut open: Vec<Pending> = Vec::with_capacity(LIMIT);
    let deadline = Instant::now() + common::TIMEOUT;
    let busy = loop {
        match node.client_request(json!(1)) {
            Ok(pending) => open.push(pending),
            Err(error) => break error,
        }
        assert!(Instant::now() < deadline, "the limit was not reached");
    };
    let unanswered = open.iter_mut().map(Pending::try_reply).filter(|reply| *reply == Ok(None));
    assert!(unanswered.count() <= LIMIT);
    assert!(matches!(busy, RequestError::Busy { limit: LIMIT, .. }), "{busy:?}");
    for (n, pending) in open.iter_mut().enumerate() {
        let error =
            wait_reply("a request without a quorum", pending).expect_err("nothing is committed");
        assert!(matches!(error, RequestError::Unavailable { .. }), "request {n}: {error}");
    }
    cluster.node(1).start().expect("the node restarts");
    until("a committed request", || {
        node.client_request(json!("after"))
            .is_ok_and(|mut pending| wait_reply("a request with a quorum", &mut pending).is_ok())
    });
}

/// A request above `max_value_bytes` is rejected, and the error contains its size and the limit. A
/// request at the limit is committed. Invalid requests fail immediately and are not sent.
#[test]
fn large_and_invalid_requests_fail_immediately() {
    let cluster = ClusterBuilder::voters(3).keys(json!({"max_value_bytes": 100})).start();
    let text = |length: usize| json!("x".repeat(length - 2));
    ask(cluster.node(1), text(100));
    ask(cluster.node(1), Request::bytes([7; 100]));
    let index = cluster.commit_everywhere(1, json!("newest"));
    let error = cluster.node(1).client_request(text(101)).unwrap_err();
    assert!(matches!(error, RequestError::TooLarge { bytes: 101, limit: 100, .. }), "{error:?}");
    let error = cluster.node(1).client_request(Request::bytes([7; 101])).unwrap_err();
    assert!(matches!(error, RequestError::TooLarge { bytes: 101, limit: 100, .. }), "{error:?}");
    let error = cluster.node(1).client_request(Request::query(&text(150))).unwrap_err();
    assert!(matches!(error, RequestError::TooLarge { bytes: 150, limit: 100, .. }), "{error:?}");
    for bad in [
        Request::query(&1).id("a"),
        Request::command(&1).id(""),
        Request::command(&1).id("x".repeat(257)),
        Request::lookup(""),
        Request::lookup("a").id("b"),
        Request::command(&BTreeMap::from([((1, 2), 3)])),
    ] {
        let error = cluster.node(1).client_request(bad.clone()).unwrap_err();
        assert!(matches!(error, RequestError::Invalid { .. }), "{bad:?}: {error}");
    }
    ask(cluster.node(0), Request::query(&1));
    assert_eq!(cluster.status_of(1).entry.map(|entry| entry.index), Some(index));
}

/// Commands with the same request id are committed only once. Repeated requests return the first
/// reply, on all nodes and after restarts. A lookup returns the same reply, or `NotFound` for an
/// unknown id.
/// Pitfall: request-applied-twice.
#[test]
fn request_id_is_committed_once() {
    let cluster = ClusterBuilder::voters(3).tally().start();
    let request = |n: u64| Request::command(&json!({ "n": n })).id("order-17");
    let first = ask(cluster.node(0), request(1));
    assert_eq!(first.value, json!(1));
    for node_index in [0, 1, 2] {
        assert_eq!(ask(cluster.node(node_index), request(1)), first);
        // A different value with the same id is not committed either.
        let error = request_error(cluster.node(node_index), request(2));
        assert!(matches!(error, RequestError::Refused { .. }), "{error}");
        assert_eq!(ask(cluster.node(node_index), Request::lookup("order-17")), first);
        let error = request_error(cluster.node(node_index), Request::lookup("order-18"));
        assert!(
            matches!(&error, RequestError::NotFound { id, .. } if id == "order-18"),
            "{error:?}"
        );
    }
    // Many requests at once, on all nodes.
    let pending_requests: Vec<Pending> = (0..60)
        .map(|n| {
            let request = Request::command(&json!("race")).id("race");
            cluster.node(n % 3).client_request(request).expect("accepted")
        })
        .collect();
    let replies: Vec<_> = pending_requests
        .into_iter()
        .map(|mut pending| wait_reply("the race", &mut pending).expect("committed"))
        .collect();
    assert!(replies.iter().all(|reply| *reply == replies[0]), "{replies:?}");
    cluster.node(1).stop();
    cluster.node(1).start().expect("the node restarts");
    assert_eq!(ask(cluster.node(1), request(1)), first);
    for node_index in 0..3 {
        let expected = json!({"values": 2, "twice": [], "entries": 2});
        assert_eq!(ask(cluster.node(node_index), Request::query(&())).value, expected);
    }
    // The entry contains its request id.
    let entry = cluster.status_of(0).entry.expect("an entry");
    assert_eq!((entry.id(), entry.index), (Some("race"), replies[0].index));
}

/// A query on any node sees all earlier commands. It is answered by the state machine or, without
/// one, with the last committed value.
/// Pitfall: stale-read.
#[test]
fn queries_see_earlier_commands() {
    let plain = ClusterBuilder::voters(3).start();
    assert_eq!(ask(plain.node(2), Request::query(&"anything")).value, Value::Null);
    let tallied = ClusterBuilder::voters(3).tally().start();
    for n in 1..30 {
        // Write through one node and read through the next one.
        let (here, there) = (n % 3, (n + 1) % 3);
        let reply = ask(plain.node(here), json!({ "n": n }));
        assert_eq!(reply.value, Value::Null);
        let read = ask(plain.node(there), Request::query(&"anything"));
        assert_eq!(read.value, json!({ "n": n }));
        assert!(read.index >= reply.index && read.term >= reply.term);
        assert_eq!(ask(tallied.node(here), json!("same")).value, json!(n));
        assert_eq!(ask(tallied.node(there), Request::query(&"same")).value, json!(n));
    }
    // After a reply, the status of the same node contains the entry.
    for n in 0..30 {
        let index = ask(plain.node(n % 3), json!(n)).index;
        let entry = plain.status_of(n % 3).entry.expect("an entry");
        assert_eq!((entry.index, entry.value()), (index, json!(n)));
    }
}

/// Clusters work over IPv6, if the system supports it.
#[test]
fn cluster_works_over_ipv6() {
    let here = |port: u16| SocketAddr::from((Ipv6Addr::LOCALHOST, port));
    // Ports that other test processes are unlikely to use.
    let first = 9_000 + (std::process::id() % 300) as u16 * 3;
    if (0..3).any(|n| UdpSocket::bind(here(first + n)).is_err()) {
        return;
    }
    let config =
        crate::common::memory_config((0..3).map(|n| (format!("node{n}"), here(first + n))));
    let config = config.expect("valid config");
    let nodes: Vec<RaftNode> = config.names().map(|name| start_node(&config, name)).collect();
    for (n, node) in nodes.iter().enumerate() {
        ask(node, json!(n));
    }
    assert!(
        nodes[0].check_committed_entry().members[0]
            .address
            .socket_addr()
            .is_some_and(|address| address.is_ipv6())
    );
}
