//! Leadership transfers by request and by `stop`, over real sockets.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common;
use crate::common::{
    Cluster, ClusterBuilder, ask, ms, rejection_reason, request_error, until, until_some,
};
use kontiki::{Request, RequestError, Role};
use serde_json::json;

fn transfer(cluster: &Cluster, to: usize) -> Request {
    Request::transfer_leadership(&cluster.names[to])
}

/// The requested node becomes the leader without waiting for a timeout, regardless of which node
/// receives the request. With election timeouts of seconds, this takes milliseconds.
#[test]
#[ignore = "host test: real time"]
fn transfer_does_not_wait_for_a_timeout() {
    let keys = json!({"heartbeat_ms": 100, "election_timeout_ms": [4_000, 8_000]});
    let cluster = ClusterBuilder::voters(3).keys(keys).start();
    cluster.commit_everywhere(0, json!("before"));
    let mut longest = Duration::ZERO;
    for turn in 0..9 {
        let leader = cluster.wait_leader();
        let to = (leader + 1 + turn % 2) % 3;
        let term = cluster.status_of(leader).term;
        let since = Instant::now();
        let reply = ask(cluster.node(turn % 3), transfer(&cluster, to));
        let took = since.elapsed();
        longest = longest.max(took);
        assert!(took < ms(2_000), "turn {turn} took {took:?}");
        assert_eq!(reply.term, term + 1);
        assert_eq!(reply.value.as_object().map(|members| members.len()), Some(3));
        assert_eq!(cluster.leader_among(0..3), Some(to));
        ask(cluster.node(turn % 3), json!(turn));
    }
    println!("slowest of nine transfers: {longest:?}, with an election timeout of 4 to 8 s");
}

/// Commands that are sent during a transfer wait for the new leader. None is rejected.
#[test]
fn commands_wait_for_the_next_leader() {
    let keys = json!({"heartbeat_ms": 100, "election_timeout_ms": [4_000, 8_000]});
    let cluster = ClusterBuilder::voters(3).keys(keys).start();
    cluster.commit_everywhere(0, json!("before"));
    for turn in 0..12 {
        let leader = cluster.wait_leader();
        let pending_transfer =
            cluster.node(leader).client_request(transfer(&cluster, (leader + 1) % 3));
        let requests: Vec<_> = (0..30)
            .map(|n| cluster.node(n % 3).client_request(json!([turn, n])).expect("accepted"))
            .collect();
        for mut pending in requests {
            common::wait_reply("a command", &mut pending).expect("committed");
        }
        common::wait_reply("the transfer", &mut pending_transfer.expect("accepted"))
            .expect("transferred");
    }
}

/// A transfer to an unreachable node is aborted within an election timeout, and the leader
/// continues in its term.
#[test]
#[ignore = "host test: real time"]
fn leader_continues_after_a_failed_transfer() {
    let keys = json!({"heartbeat_ms": 100, "election_timeout_ms": [2_000, 2_500]});
    let cluster = ClusterBuilder::voters(3).keys(keys).relay(41).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let (to, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let term = cluster.status_of(leader).term;
    for is_cut in [true, false] {
        match is_cut {
            true => cluster.relay().cut_off(&[to]),
            false => cluster.node(to).stop(),
        }
        // Before that, the leader would ask the node, and the outcome would be unknown.
        until("the leader to lose contact with the node", || {
            let member = cluster.status_of(leader).members.swap_remove(to);
            assert_eq!(member.name, cluster.names[to]);
            member.heard_ago.is_some_and(|ago| ago > ms(3_000))
        });
        let pending = cluster.node(leader).client_request(transfer(&cluster, to));
        let since = Instant::now();
        // This command is committed by the old leader.
        let waits = cluster.node(other).client_request(json!(is_cut)).expect("accepted");
        let error =
            common::wait_reply("the transfer", &mut pending.expect("accepted")).unwrap_err();
        let took = since.elapsed();
        let RequestError::Unavailable { reason, .. } = error else { panic!("{error}") };
        assert!(reason.contains(&cluster.names[to]), "{reason}");
        assert!(reason.contains("did not take over in time"), "{reason}");
        assert!(took < ms(4_000), "it took {took:?}");
        common::wait_reply("the waiting command", &mut { waits }).expect("committed");
        let status = cluster.status_of(leader);
        assert_eq!((status.role, status.term), (Role::Leader, term));
        match is_cut {
            true => cluster.relay().heal(),
            false => cluster.node(to).start().expect("the node restarts"),
        }
        cluster.commit_everywhere(to, json!("restored"));
        let status = cluster.status_of(leader);
        assert_eq!(
            (status.role, status.term),
            (Role::Leader, term),
            "another node started an election"
        );
    }
    let reply = until_some("a transfer to the restored node", || {
        cluster.node(other).client_request(transfer(&cluster, to)).ok()?.wait().ok()
    });
    assert_eq!(reply.term, term + 1);
    until("the node to be the leader", || cluster.status_of(to).role == Role::Leader);
}

/// The request asks for a state that exists already, so a script can repeat it.
#[test]
fn transfer_to_the_leader_succeeds_without_an_election() {
    let cluster = ClusterBuilder::voters(3).learners(1).without_elections().start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let term = cluster.status_of(leader).term;
    for through in 0..4 {
        assert_eq!(ask(cluster.node(through), transfer(&cluster, leader)).term, term);
    }
    let status = cluster.status_of(leader);
    assert_eq!((status.role, status.term), (Role::Leader, term));

    // This leader has not committed an entry yet when it gets the request.
    let single = ClusterBuilder::voters(1).durable().start();
    ask(single.node(0), transfer(&single, 0));
}

/// Transfers to learners and unknown nodes are rejected immediately with the reason.
#[test]
fn transfer_to_a_node_that_cannot_lead_is_rejected() {
    let cluster = ClusterBuilder::voters(3).learners(1).without_elections().start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let term = cluster.status_of(leader).term;
    for through in 0..4 {
        let reason = rejection_reason(cluster.node(through), transfer(&cluster, 3));
        assert_eq!(reason, "node3 is not a voter, and only voters can lead");
        let reason = rejection_reason(cluster.node(through), Request::transfer_leadership("node9"));
        assert_eq!(reason, "there is no member node9");
    }
    let status = cluster.status_of(leader);
    assert_eq!((status.role, status.term), (Role::Leader, term));
    let empty = request_error(cluster.node(0), Request::transfer_leadership(""));
    assert!(matches!(empty, RequestError::Invalid { .. }), "{empty}");
}

/// Pitfall stop-costs-election: the other nodes do not wait for an election timeout, which is 2 to
/// 4 s here.
#[test]
#[ignore = "host test: real time"]
fn commits_continue_while_the_leader_is_stopped() {
    let keys = json!({"heartbeat_ms": 100, "election_timeout_ms": [2_000, 4_000]});
    let cluster = ClusterBuilder::voters(3).keys(keys).start();
    cluster.commit_everywhere(0, json!("before"));
    let (mut longest, mut longest_stop) = (Duration::ZERO, Duration::ZERO);
    for _ in 0..6 {
        let leader = cluster.wait_leader();
        let is_stopped = AtomicBool::new(false);
        let commit_through = |node_index: usize| {
            let (mut longest, mut left) = (Duration::ZERO, 20);
            while left > 0 {
                let since = Instant::now();
                ask(cluster.node(node_index), json!(left));
                longest = longest.max(since.elapsed());
                left -= u32::from(is_stopped.load(Ordering::SeqCst));
            }
            longest
        };
        std::thread::scope(|scope| {
            let _stop_clients = common::SetOnDrop(&is_stopped);
            let others = (0..3).filter(|node_index| *node_index != leader);
            let clients: Vec<_> =
                others.map(|node_index| scope.spawn(move || commit_through(node_index))).collect();
            let before = cluster.status_of(leader).commit_index;
            until("commits under load", || cluster.status_of(leader).commit_index > before + 20);
            let since = Instant::now();
            cluster.node(leader).stop();
            longest_stop = longest_stop.max(since.elapsed());
            is_stopped.store(true, Ordering::SeqCst);
            for client in clients {
                longest = longest.max(client.join().expect("no panic"));
            }
        });
        cluster.node(leader).start().expect("the node restarts");
        cluster.commit_everywhere(leader, json!("started again"));
    }
    println!("the longest commit took {longest:?}, and the longest stop {longest_stop:?}");
    assert!(longest < ms(1_000), "a commit took {longest:?}");
    assert!(longest_stop < ms(1_000), "a stop took {longest_stop:?}");
}
