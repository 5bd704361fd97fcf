//! Clusters over real sockets, with a relay that drops, duplicates, reorders and delays datagrams
//! and cuts links.
//!
//! The config contains the addresses of the relay, and each node listens at another address with
//! `listen_at`. Therefore, these tests also cover this function.

use std::collections::BTreeSet;
use std::time::Instant;

use crate::common::load::Load;
use crate::common::relay::Faults;
use crate::common::{Cluster, ClusterBuilder, TIMEOUT, ask, ms, state, until, wait_reply};
use kontiki::{Pending, Request, RequestError, Role};
use serde_json::{Value, json};

/// Nodes can listen at other addresses than those in the config. They bootstrap a cluster, and all
/// report the members with the addresses from the config.
#[test]
fn nodes_can_listen_at_other_addresses_than_in_the_config() {
    let cluster = ClusterBuilder::voters(3).relay(1).start();
    for node_index in 0..3 {
        cluster.commit_everywhere(node_index, json!(node_index));
    }
    for node_index in 0..3 {
        let members = cluster.status_of(node_index).members;
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["node0", "node1", "node2"]);
        for (node_index, member) in members.iter().enumerate() {
            assert!(
                member.is_voter() && member.address == cluster.address_of(node_index),
                "{member:?}"
            );
            assert_ne!(member.address, cluster.addresses[node_index]);
        }
    }
}

/// Clients send thousands of requests to all nodes while 20 % of the datagrams are lost, and others
/// are duplicated or delayed. In between, the leader is cut off. Each request succeeds and is
/// applied once.
/// Pitfalls: request-applied-twice, request-without-result.
#[test]
fn all_requests_succeed_on_a_faulty_network() {
    let keys = json!({"request_timeout_ms": 60_000});
    let (acknowledged, sent) = Load::run(ClusterBuilder::voters(3).relay(2).keys(keys), |load| {
        load.with_cluster(|cluster| cluster.relay().set_faults(Faults::all(20)));
        load.wait_acknowledged(1_000);
        load.with_cluster(|cluster| {
            let old = cluster.wait_leader();
            cluster.relay().cut_off(&[old]);
            cluster.wait_leader_among((0..3).filter(|&node_index| node_index != old));
            cluster.relay().heal();
        });
        load.wait_acknowledged(1_000);
        load.with_cluster(|cluster| cluster.relay().set_faults(Faults::default()));
    });
    assert_eq!(acknowledged, sent);
}

/// The leader is stopped while the network is faulty. The other nodes elect a new leader and
/// continue. After its restart, the old one is a normal member.
#[test]
fn stopped_leaders_are_replaced_on_a_faulty_network() {
    let keys = json!({"request_timeout_ms": 30_000});
    Load::run(ClusterBuilder::voters(3).relay(13).keys(keys), |load| {
        load.with_cluster(|cluster| cluster.relay().set_faults(Faults::all(10)));
        for _ in 0..6 {
            let leader = load.with_cluster(Cluster::wait_leader);
            load.with_cluster(|cluster| cluster.node(leader).stop());
            load.wait_acknowledged(20);
            load.with_cluster(|cluster| cluster.node(leader).start()).expect("the node restarts");
        }
        load.with_cluster(|cluster| cluster.relay().set_faults(Faults::default()));
    });
}

/// An isolated leader steps down, and each of its requests ends with a reply, a rejection or an
/// unknown outcome. Committed requests are applied exactly once on all nodes, and rejected ones on
/// none.
/// Pitfall: request-without-result.
#[test]
#[ignore = "host test: real time"]
fn isolated_leader_steps_down_and_its_requests_end() {
    let keys = json!({"request_timeout_ms": 2_000});
    let cluster = ClusterBuilder::voters(3).relay(5).keys(keys).tally().start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.relay().set_faults(Faults::all(20));
    let leader = cluster.wait_leader();
    let node = cluster.node(leader);
    let mut open = Vec::new();
    let send = |open: &mut Vec<(u64, Pending)>, numbers: std::ops::Range<u64>| {
        for n in numbers {
            open.push((n, node.client_request(json!({ "n": n })).expect("accepted")));
        }
    };
    send(&mut open, 0..300);
    cluster.relay().cut_off(&[leader]);
    let cut_at = Instant::now();
    send(&mut open, 300..600);
    until("the leader to step down", || cluster.status_of(leader).role != Role::Leader);
    send(&mut open, 600..900);
    let mut read = node.client_request(Request::query(&())).expect("accepted");
    let lookup = node.client_request(Request::lookup("nothing")).expect("accepted");
    let new = cluster.wait_leader_among((0..3).filter(|&node_index| node_index != leader));
    let mut replied = Vec::new();
    let mut refused = Vec::new();
    let mut unknown = 0;
    for (n, mut pending) in open {
        match wait_reply(&format!("request {n}"), &mut pending) {
            Ok(reply) => {
                assert_eq!(reply.value, json!(1), "request {n}");
                replied.push(n);
            }
            Err(RequestError::Unknown) => unknown += 1,
            Err(RequestError::Unavailable { .. }) => refused.push(n),
            Err(error) => panic!("request {n} failed with: {error}"),
        }
    }
    // A read has no effect, so its outcome is never unknown.
    for pending in [&mut read, &mut { lookup }] {
        let error = wait_reply("a read", pending).unwrap_err();
        assert!(matches!(error, RequestError::Unavailable { .. }), "{error}");
    }
    let took = cut_at.elapsed();
    assert!(took < TIMEOUT / 2, "the last reply took {took:?}, but the request timeout is 2 s");
    assert!(!refused.is_empty() && unknown > 0, "{} rejected, {unknown} unknown", refused.len());
    cluster.relay().heal();
    cluster.relay().set_faults(Faults::default());
    until("the old leader to know the new one", || cluster.status_of(leader).leader.is_some());
    ask(cluster.node(new), json!("after"));
    let found = |n: &u64| ask(cluster.node(leader), Request::query(&json!({ "n": n }))).value;
    assert!(replied.iter().all(|n| found(n) == json!(1)), "a committed request is missing");
    assert!(refused.iter().all(|n| found(n) == json!(0)), "a rejected request was applied");
    let states: Vec<Value> = (0..3).map(|node_index| state(cluster.node(node_index))).collect();
    assert_eq!(states[0]["twice"], json!([]));
    assert!(states.iter().all(|state| *state == states[0]), "{states:?}");
}

/// Values of 300 KB and small values are committed on a faulty network. The datagrams fit into a
/// network packet, so that a large value is split into hundreds of them. Each value has an index of
/// its own, and the last one arrives unchanged at all nodes.
/// Pitfall: wrong-reassembly.
#[test]
fn large_values_are_committed_in_small_datagrams() {
    const DATAGRAM_BYTES: usize = 1_400;
    let keys = json!({"request_timeout_ms": 120_000, "datagram_bytes": DATAGRAM_BYTES});
    let cluster = ClusterBuilder::voters(3).relay(15).keys(keys).start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.relay().set_faults(Faults::all(20));
    cluster.relay().start_recording();
    let value = |n: usize| {
        let unit = format!("value {n} ");
        let bytes = if n % 4 == 3 { 100 } else { 300_000 };
        json!({"n": n, "text": unit.repeat(bytes / unit.len())})
    };
    let mut open: Vec<(usize, Pending)> = Vec::new();
    for n in 0..12 {
        let request = Request::from(value(n)).id(format!("large-{n}"));
        open.push((n, cluster.node(n % 3).client_request(request).expect("accepted")));
    }
    let mut last = (0, 0);
    let mut indexes = BTreeSet::new();
    for (n, pending) in open {
        // This ends at the timeout of the request.
        match pending.wait() {
            Ok(reply) => {
                last = last.max((reply.index, n));
                indexes.insert(reply.index);
            }
            Err(error) => panic!("large value {n} failed with: {error}"),
        }
    }
    assert_eq!(indexes.len(), 12, "two values have the same index");
    let longest =
        cluster.relay().stop_recording().iter().map(|datagram| datagram.bytes.len()).max();
    let longest = longest.expect("at least one datagram");
    // The datagrams use the allowed length, but do not exceed it.
    assert!(longest <= DATAGRAM_BYTES && longest > DATAGRAM_BYTES * 9 / 10, "{longest} bytes");
    cluster.relay().set_faults(Faults::default());
    cluster.wait_entry(0..3, last.0);
    for node_index in 0..3 {
        let entry = cluster.status_of(node_index).entry.expect("an entry");
        assert_eq!((entry.index, entry.value()), (last.0, value(last.1)));
    }
}

/// The status contains the vote, the last and the committed index, and the time until the next
/// election. The log of an isolated leader contains an uncommitted entry, which is removed when
/// this node follows the new leader.
#[test]
fn status_contains_vote_log_and_election_timeout() {
    let cluster = ClusterBuilder::voters(3).relay(11).start();
    let index = cluster.commit_everywhere(0, json!("agreed"));
    let leader = cluster.wait_leader();
    let status = cluster.status_of(leader);
    assert_eq!(
        status.voted_for.as_deref(),
        Some(&*cluster.names[leader]),
        "the leader did not vote for itself"
    );
    assert_eq!(status.election_in, None);
    assert!(index <= status.commit_index && status.commit_index <= status.last_index, "{status:?}");
    let others: Vec<usize> = (0..3).filter(|node_index| *node_index != leader).collect();
    until("a follower that voted for the leader", || {
        others.iter().any(|node_index| cluster.status_of(*node_index).voted_for == status.voted_for)
    });
    for node_index in &others {
        until("the election timeout of a follower", || {
            let left = cluster.status_of(*node_index).election_in;
            left.is_some_and(|left| ms(0) < left && left <= ms(300))
        });
    }

    cluster.relay().cut_off(&[leader]);
    let kept = status.last_index;
    let _alone = cluster.node(leader).client_request(json!("alone")).expect("accepted");
    until("an uncommitted entry", || {
        let status = cluster.status_of(leader);
        status.last_index > kept && status.commit_index < status.last_index
    });
    cluster.wait_leader_among(others.iter().copied());
    cluster.relay().heal();
    until("the same committed log on all nodes", || {
        let ends: Vec<(u64, u64)> = (0..3)
            .map(|node_index| cluster.status_of(node_index))
            .map(|status| (status.commit_index, status.last_index))
            .collect();
        ends.iter().all(|(committed, last)| committed == last && ends[0].1 == *last)
    });
    let stopped = cluster.node(leader);
    stopped.stop();
    assert_eq!(
        cluster.status_of(leader).election_in,
        None,
        "a stopped node reports an election timeout"
    );
    assert!(cluster.status_of(leader).commit_index > kept);
}
