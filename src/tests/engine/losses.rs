//! Lost datagrams delay the requests of a client only a little, even if it uses a follower.

use std::collections::VecDeque;

use super::cluster::TestCluster;
use crate::api::request::Request;
use crate::cluster::wire::outbox::ReadState;
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::types::ids::Index;

fn command() -> Request {
    Request::bytes([b'x'; 64])
}

fn query() -> Request {
    Request::query(&())
}

/// Returns a cluster on several hosts, and a follower that has measured its round trips.
fn with_follower(seed: u64) -> (TestCluster, usize) {
    let (mut cluster, leader) = TestCluster::with_leader(3, true, seed);
    let follower = (leader + 1) % 3;
    for request in [command, query].repeat(20) {
        let ticket = cluster.request(follower, request());
        cluster.answer_within(SECOND, ticket).expect("an answer");
    }
    (cluster, follower)
}

/// Loses each datagram of a request in turn, shortly after a heartbeat. Returns the latencies in
/// milliseconds.
fn latencies_with_one_loss(request: fn() -> Request) -> Vec<u64> {
    let latency_ms = |number| {
        let (mut cluster, follower) = with_follower(1);
        cluster.run_for(5 * MILLISECOND);
        cluster.run_to_quiet();
        cluster.network.lost_datagram = Some(cluster.network.datagrams + number);
        let ticket = cluster.request(follower, request());
        cluster.answer_within(SECOND, ticket).expect("an answer");
        cluster.latency(ticket) / MILLISECOND
    };
    (1..=8).map(latency_ms).collect()
}

/// Found by the benchmark: a lost command was repeated after 60 to 120 ms, and a lost commit notice
/// was replaced only by the next heartbeat.
#[test]
fn a_lost_datagram_delays_a_command_by_two_short_timeouts_at_most() {
    let latencies = latencies_with_one_loss(command);
    assert_eq!(latencies.iter().max(), Some(&20), "{latencies:?}");
}

#[test]
fn a_lost_datagram_delays_a_query_by_the_shortest_timeout_at_most() {
    let latencies = latencies_with_one_loss(query);
    assert_eq!(latencies.iter().max(), Some(&10), "{latencies:?}");
}

#[test]
fn the_read_index_of_a_later_query_is_valid_for_earlier_ones() {
    let (mut cluster, follower) = with_follower(1);
    cluster.isolate(follower);
    let first = cluster.request(follower, query());
    cluster.heal();
    cluster.request(follower, query());
    cluster.answer_within(MILLISECOND, first).expect("an answer");
}

#[test]
fn a_read_index_is_not_valid_for_later_queries() {
    let (mut cluster, leader) = TestCluster::with_leader(3, true, 1);
    cluster.run_for(SECOND);
    let follower = (leader + 1) % 3;
    cluster.isolate(follower);
    let tickets = [(); 2].map(|()| cluster.request(follower, query()));
    let mut answered_after_reply = |id| {
        let (state, now) = (ReadState { id, index: Index(1) }, cluster.now());
        cluster.nodes[follower].requests_mut().queries.on_read_state(&state, now);
        cluster.flush(follower);
        tickets.map(|ticket| cluster.is_answered(ticket))
    };
    assert_eq!(answered_after_reply(3), [false, false], "no request has this id");
    assert_eq!(answered_after_reply(1), [true, false]);
}

#[test]
fn a_query_is_sent_to_a_new_leader_immediately() {
    let (mut cluster, follower) = with_follower(1);
    let old = cluster.wait_for_leader(None);
    cluster.isolate(old);
    let ticket = cluster.request(follower, query());
    cluster.wait_for_leader(Some(old));
    cluster.answer_within(2 * MILLISECOND, ticket).expect("an answer");
}

/// Returns the number of replies in two seconds, with a delay of 1 ms in each direction. The client
/// takes the replies in the order of its requests, and sends each request on its own.
fn replies(request: fn() -> Request, outstanding: usize, loss_permille: u32) -> usize {
    let (mut cluster, follower) = with_follower(2);
    cluster.network.faults.set_delay(MILLISECOND, MILLISECOND);
    cluster.network.faults.loss_permille = loss_permille;
    let (mut tickets, mut replies) = (VecDeque::new(), 0);
    let end = cluster.now + 2 * SECOND;
    while cluster.now < end {
        while tickets.len() < outstanding {
            tickets.push_back(cluster.request(follower, request()));
        }
        cluster.run_one();
        while tickets.pop_front_if(|ticket| cluster.is_answered(*ticket)).is_some() {
            replies += 1;
        }
    }
    replies
}

#[test]
#[ignore = "long test"]
fn a_client_of_a_follower_keeps_most_of_its_throughput_at_one_percent_loss() {
    let percent = |request, k| 100 * replies(request, k, 10) / replies(request, k, 0);
    let percents = [command, query].map(|request| [1, 16].map(|k| percent(request, k)));
    assert!(percents.as_flattened().iter().all(|percent| *percent >= 70), "{percents:?}");
}
