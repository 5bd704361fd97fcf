//! Tokens and verdicts after a crash, a lost link or a restart.

use std::time::{Duration, Instant};

use kontiki::{Health, RaftNode, Request, RequestError};
use serde_json::json;

use crate::common::{Cluster, ClusterBuilder, TIMEOUT, ask, ms, request_error, until};
use crate::detector::all_up;

fn token_of(node: &RaftNode) -> u64 {
    ask(node, Request::until_up().within(TIMEOUT)).value.as_u64().expect("a token")
}

fn sees_down(cluster: &Cluster, at: usize, member: usize) -> bool {
    let mut members = cluster.status_of(at).members.into_iter();
    members.any(|it| it.name == cluster.names[member] && !it.is_up())
}

/// No timeout can end while the test waits.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "host test: real time"]
fn a_crashed_leader_is_replaced_without_a_timeout_and_no_crash_shortens_a_verdict() {
    let keys = json!({"failure_timeout_ms": 60_000, "election_timeout_ms": [8_000, 9_000]});
    let cluster = ClusterBuilder::voters(3).learners(1).keys(keys).start();
    let faults = cluster.configs[0].faults();
    all_up(&cluster);
    let (leader, start) = (cluster.wait_leader(), Instant::now());
    let other = (leader + 1) % 3;
    faults.crash("node3").unwrap();
    faults.crash(&cluster.names[leader]).unwrap();
    ask(cluster.node(other), json!("with a new leader"));
    assert!(start.elapsed() < Duration::from_secs(8), "an election timeout has passed");
    assert!(!sees_down(&cluster, other, 3) && !sees_down(&cluster, other, leader));
}

#[test]
#[ignore = "host test: real time"]
fn a_member_that_receives_nothing_has_no_token_when_it_is_marked_down() {
    let keys = json!({"failure_timeout_ms": 1_000});
    let mut cluster = ClusterBuilder::voters(1).learners(1).keys(keys).start();
    // The timeout of the leader counts.
    cluster.drop_node(1);
    cluster.configs[1] = cluster.configs[1].clone().failure_timeout(ms(60_000)).unwrap();
    cluster.restart(1);
    let (worker, faults) = (cluster.node(1), cluster.configs[0].faults());
    let token = token_of(worker);
    all_up(&cluster);
    std::thread::sleep(ms(300)); // for a confirmation
    let down = worker.client_request(Request::until_down(token).within(TIMEOUT)).unwrap();
    faults.cut_one_way("node0", "node1").unwrap();
    until("the verdict", || sees_down(&cluster, 0, 1));
    assert_eq!(cluster.status_of(1).fencing_token, None);
    down.wait().unwrap();
    faults.heal();
    until("the reason", || matches!(cluster.status_of(1).health(), Health::MarkedDown { .. }));
    assert!(token_of(worker) > token);
    until("readiness", || cluster.status_of(1).health() == Health::Ready);
}

#[test]
fn the_waits_of_a_node_end_with_its_crash_and_it_keeps_its_log() {
    let cluster = ClusterBuilder::voters(1).start();
    let (node, faults) = (cluster.node(0), cluster.configs[0].faults());
    ask(node, json!("kept"));
    let error = request_error(node, Request::until_ended().within(ms(50)));
    assert!(matches!(error, RequestError::Unavailable { .. }), "{error}");
    let ended = node.client_request(Request::until_ended()).unwrap();
    faults.crash("node0").unwrap();
    assert!(matches!(ended.wait(), Err(RequestError::Failed { .. })));
    assert!(faults.crash("nobody").unwrap_err().to_string().contains("nobody"));
    node.start().unwrap();
    assert_eq!(ask(node, Request::query(&json!(null))).value, "kept");
}

/// A failure would cost a minute.
#[test]
fn clean_restarts_cause_no_wait() {
    let keys = json!({"failure_timeout_ms": 60_000});
    let cluster = ClusterBuilder::voters(1).learners(1).keys(keys).start();
    let mut token = token_of(cluster.node(1));
    for _ in 0..6 {
        cluster.node(1).stop();
        cluster.node(1).start().unwrap();
        let former = std::mem::replace(&mut token, token_of(cluster.node(1)));
        assert!(former < token);
    }
}
