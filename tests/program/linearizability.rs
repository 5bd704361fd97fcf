//! The answers that remote clients get while nodes are killed and suspended.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use kontiki::sim::linearizability::{Call, CellAnswer, CellOperation, check_cells};
use kontiki::{Remote, Request, RequestError};
use serde_json::json;

use crate::common::processes::{Cluster, NAMES, leader, wait_until};
use crate::common::{SetOnDrop, ms, until};

type History = Vec<(String, Call<CellOperation, CellAnswer>)>;

/// Writes and reads the newest value, and calls `on_reply` until it returns `false`.
fn use_cluster(
    remote: &Remote,
    client: usize,
    start: Instant,
    on_reply: impl Fn() -> bool,
) -> History {
    let now = || start.elapsed().as_micros() as u64;
    let mut history = Vec::new();
    for number in 0.. {
        let (value, called) = (1_000_000 * client as u64 + number, now());
        let (operation, request) = match number % 2 {
            0 => (CellOperation::Write(value), Request::from(value)),
            _ => (CellOperation::Read, Request::query(&())),
        };
        let answered = match remote.client_request(request).and_then(|pending| pending.wait()) {
            Ok(_) if operation != CellOperation::Read => Some((now(), CellAnswer::Done)),
            Ok(reply) => Some((now(), CellAnswer::Value(reply.value.as_u64()))),
            Err(RequestError::Unknown) => None,
            Err(error) => panic!("{error}"),
        };
        history.push(("newest".to_string(), Call { client, operation, called, answered }));
        if !on_reply() {
            break;
        }
        thread::sleep(ms(2));
    }
    history
}

#[test]
fn remote_clients_stay_linearizable_while_leaders_are_killed_and_suspended() {
    let cluster = Cluster::new(json!({"request_timeout_ms": 60_000})).durable();
    let mut nodes = NAMES.map(|name| cluster.start(name));
    let (is_over, replies, start) = (AtomicBool::new(false), AtomicU64::new(0), Instant::now());
    let wait_for_replies = || {
        let before = replies.load(Ordering::SeqCst);
        until("replies", || replies.load(Ordering::SeqCst) > before + 100);
    };
    let history: History = thread::scope(|scope| {
        let (cluster, is_over, replies) = (&cluster, &is_over, &replies);
        let clients = [0, 1, 2].map(|client| {
            scope.spawn(move || {
                let remote = Remote::connect(&cluster.file).expect("a client");
                use_cluster(&remote, client, start, || {
                    replies.fetch_add(1, Ordering::SeqCst);
                    !is_over.load(Ordering::SeqCst)
                })
            })
        });
        let end = SetOnDrop(is_over);
        for signal in ["KILL", "STOP"].repeat(3) {
            wait_for_replies();
            let leader = leader(&nodes);
            nodes[leader].signal(signal);
            wait_for_replies();
            match signal {
                "KILL" => nodes[leader] = cluster.start(NAMES[leader]),
                _ => nodes[leader].signal("CONT"),
            }
        }
        drop(end);
        clients.into_iter().flat_map(|client| client.join().expect("a history")).collect()
    });
    check_cells(&history).unwrap_or_else(|report| panic!("{report}"));
    let writes = history.iter().filter(|(_, call)| call.operation != CellOperation::Read).count();
    wait_until("all writes", &nodes, || nodes[0].committed().len() >= writes);
    let values = nodes[0].committed().into_values();
    assert_eq!((values.len(), BTreeSet::from_iter(values).len()), (writes, writes));
}
