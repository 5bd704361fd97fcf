//! The commands that a follower forwards to the leader.

use std::time::Duration;

use serde_json::json;

use super::cluster::TestCluster;
use crate::api::error::RequestError;
use crate::api::request::Request;
use crate::engine::testing::PendingRequests;
use crate::rsm::SessionOutcome;
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::types::ids::Index;

/// Returns a cluster, its leader, and a follower whose session is open. If `is_remote` is true,
/// the nodes are on different hosts.
fn with_forwarding_follower(is_remote: bool) -> (TestCluster, usize, usize) {
    let (mut cluster, leader) = TestCluster::with_leader(3, is_remote, 12);
    let follower = (leader + 1) % 3;
    cluster.command(follower, json!("first"));
    cluster.wait_for_answers(SECOND);
    cluster.run_to_quiet();
    (cluster, leader, follower)
}

/// When five nodes forwarded 65,000 commands each, the leader read the replies to its heartbeats
/// too late and stepped down. The nodes then sent all commands to the next leader.
#[test]
fn a_node_forwards_a_limited_number_of_commands_at_once() {
    let (mut cluster, leader, follower) = with_forwarding_follower(false);
    let before = cluster.node_cluster_mut(leader).raft().log().last_index().0;
    (0..3).for_each(|node| cluster.network.links.cut(leader, node));
    cluster.request_together(follower, (0..20_000).map(|number| json!(number)));
    // A command that times out before it was sent makes no room for another one.
    let unsent = cluster.request(follower, Request::from(0).within(Duration::from_millis(5)));
    cluster.run_for(20 * MILLISECOND);
    assert_eq!(cluster.node_cluster_mut(leader).raft().log().last_index().0 - before, 16_384);
    cluster.heal();
    cluster.wait_for_answers(SECOND);
    assert!((0..unsent).all(|ticket| cluster.answer(ticket).is_ok()));
}

/// Found by a review: the limit did not apply to commands that the node had appended itself.
#[test]
fn a_former_leader_forwards_a_limited_number_of_commands_at_once() {
    let (mut cluster, old) = TestCluster::with_leader(3, false, 12);
    cluster.command(old, json!("first"));
    cluster.run_for(SECOND);
    cluster.isolate(old);
    cluster.request_together(old, (0..20_000).map(|number| json!(number)));
    let new = cluster.wait_for_leader(Some(old));
    let before = cluster.node_cluster(new).raft().log().last_index();
    assert!(cluster.node_cluster(old).raft().log().last_index().0 > 20_000);
    cluster.heal();
    cluster
        .run_until(SECOND, |cluster| cluster.node_cluster(new).raft().log().last_index() > before);
    (0..3).for_each(|node| cluster.network.links.cut(new, node));
    cluster.run_for(20 * MILLISECOND);
    assert_eq!(cluster.node_cluster(new).raft().log().last_index().0 - before.0, 16_384);
    cluster.heal();
    cluster.wait_for_answers(SECOND);
    assert!((0..=20_000).all(|ticket| cluster.answer(ticket).is_ok()));
}

/// The intervals between repetitions have become long while the old leader did not answer.
#[test]
fn requests_are_sent_to_a_new_leader_immediately() {
    let (mut cluster, old, follower) = with_forwarding_follower(false);
    cluster.network.links.cut(follower, old);
    cluster.command(follower, json!("second"));
    cluster.request(follower, Request::remove_member("nobody"));
    cluster.run_for(2 * SECOND);
    assert_eq!(cluster.open_requests(), 2);
    cluster.isolate(old);
    cluster.wait_for_leader(Some(old));
    cluster.wait_for_answers(5 * MILLISECOND);
}

/// One message with all commands might never fit into the queue.
#[test]
fn only_the_commands_that_fit_into_the_queue_are_sent() {
    let (mut cluster, _, follower) = with_forwarding_follower(true);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut(follower);
    let mut requests = PendingRequests::new(node_cluster.raft().me(), SECOND, 60 * MILLISECOND);
    requests.on_outcome(SessionOutcome::Opened { session: Index(4) });
    (0..5).for_each(|ticket| requests.add(ticket, Request::bytes([0; 25_000]), now));
    requests.send(node_cluster, Some(0), 40_000, now);
    let mut results = Vec::new();
    requests.end_all(&RequestError::Stopped);
    requests.take_results(&mut results);
    let was_sent = results.iter().map(|(_, result)| *result == Err(RequestError::Unknown));
    assert_eq!(Vec::from_iter(was_sent), [true, true, false, false, false]);
}

/// Sends commands that the leader drops. Returns the ticket of the first one.
fn drop_commands(cluster: &mut TestCluster, leader: usize, follower: usize, count: usize) -> u64 {
    let pause = |cluster: &mut TestCluster, pauses| {
        cluster.node_cluster_mut(leader).pause_proposals(pauses);
    };
    pause(cluster, true);
    let ticket = cluster.sent_requests();
    cluster.request_together(follower, (0..count).map(|_| json!("dropped")));
    cluster.run_for(MILLISECOND);
    pause(cluster, false);
    ticket
}

/// Found by a review: new commands took all free room in the log, until the old ones timed out.
#[test]
fn a_busy_new_leader_appends_its_forwarded_commands_before_new_ones() {
    let (mut cluster, leader, follower) = with_forwarding_follower(true);
    cluster.node_cluster_mut(follower).set_pace(1);
    let dropped = drop_commands(&mut cluster, leader, follower, 3);
    cluster.request(leader, Request::transfer_leadership(format!("node{follower}")));
    cluster.run_until(SECOND, |cluster| cluster.node_cluster(follower).raft().leads());
    cluster.request_together(follower, (0..100).map(|number| json!(number)));
    cluster.answer_within(SECOND, dropped + 2).expect("an answer");
    assert!(cluster.open_requests() > 90, "{} are left", cluster.open_requests());
}

/// The transport must send the repetition, although the same message has just arrived.
#[test]
fn dropped_commands_are_repeated_within_four_heartbeats() {
    for count in [1, 500] {
        let (mut cluster, leader, follower) = with_forwarding_follower(true);
        let dropped = drop_commands(&mut cluster, leader, follower, count);
        cluster.answer_within(121 * MILLISECOND, dropped).expect("an answer");
    }
}

/// The probe timeout is at most 200 ms.
#[test]
fn a_full_queue_is_sent_soon_after_a_short_partition() {
    for partition_ms in [110, 190, 400, 2_000] {
        let (mut cluster, _, follower) = with_forwarding_follower(true);
        cluster.isolate(follower);
        for _ in 0..5 * partition_ms {
            cluster.command(follower, json!("x".repeat(100)));
            cluster.run_for(MILLISECOND / 5);
        }
        cluster.heal();
        let ticket = cluster.command(follower, json!("new"));
        cluster.answer_within(250 * MILLISECOND, ticket).expect("an answer");
    }
}

/// More commands are sent in a round trip than messages can be in flight.
#[test]
fn frequent_commands_share_messages_on_a_long_path() {
    let (mut cluster, _, follower) = with_forwarding_follower(true);
    cluster.network.faults.set_delay(20 * MILLISECOND, 20 * MILLISECOND);
    let send = |number| {
        cluster.run_for(MILLISECOND / 10);
        cluster.command(follower, json!(number))
    };
    let tickets: Vec<u64> = (0..8_000).map(send).collect();
    cluster.wait_for_answers(SECOND);
    let longest = tickets[6_000..].iter().map(|ticket| cluster.latency(*ticket)).max();
    assert!(longest < Some(85 * MILLISECOND), "{longest:?} us, and two round trips are needed");
}

/// Found by the benchmark: a quarter of the forwarded commands were repetitions of commands that
/// still waited for the congestion window. In this test, slow start delays them.
#[test]
fn commands_are_not_repeated_while_they_are_in_transit() {
    let (mut cluster, _, follower) = with_forwarding_follower(true);
    cluster.network.faults.set_delay(20 * MILLISECOND, 20 * MILLISECOND);
    let before = cluster.network.sent_bytes_by_node[follower];
    for _ in 0..200 {
        cluster.run_for(MILLISECOND);
        cluster.request(follower, Request::bytes([b'x'; 16_000]));
    }
    cluster.run_for(2 * SECOND);
    assert_eq!(cluster.open_requests(), 0);
    let percent = 100 * (cluster.network.sent_bytes_by_node[follower] - before) / (200 * 16_000);
    assert!(percent < 120, "sent {percent} % of the bytes of the commands");
}

/// Returns a cluster with this round trip time, its leader, and a follower whose session is open.
fn with_distant_follower(round_trip_ms: u64) -> (TestCluster, usize, usize) {
    let (mut cluster, leader) = TestCluster::with_leader(3, true, 12);
    let delay_us = round_trip_ms * MILLISECOND / 2;
    cluster.network.faults.set_delay(delay_us, delay_us);
    // The shortest round trip of the earlier route expires.
    cluster.run_for(11 * SECOND);
    let follower = (leader + 1) % 3;
    cluster.command(follower, json!("first"));
    cluster.wait_for_answers(5 * SECOND);
    cluster.run_for(SECOND);
    (cluster, leader, follower)
}

/// Found by a review: all commands had reached the leader, but waited there for its window.
#[test]
fn commands_are_not_repeated_while_earlier_ones_return_in_the_log() {
    for round_trip_ms in [40, 100] {
        let (mut cluster, _, follower) = with_distant_follower(round_trip_ms);
        let before = cluster.network.sent_bytes_by_node[follower];
        for _ in 0..2_000 {
            cluster.add_request(follower, Request::bytes([b'x'; 1_000]));
        }
        cluster.flush(follower);
        cluster.wait_for_answers(5 * SECOND);
        cluster.run_for(SECOND);
        let percent = 100 * (cluster.network.sent_bytes_by_node[follower] - before) / 2_000_000;
        assert!(percent < 120, "{round_trip_ms} ms: sent {percent} % of the bytes of the commands");
    }
}

/// The commands behind it return all the time, and show that it is lost.
#[test]
fn a_dropped_command_is_repeated_while_later_ones_return_in_the_log() {
    let (mut cluster, leader, follower) = with_forwarding_follower(true);
    let dropped = drop_commands(&mut cluster, leader, follower, 1);
    for number in 0..125 {
        cluster.command(follower, json!(number));
        cluster.run_for(MILLISECOND);
    }
    assert!(cluster.is_answered(dropped));
}

/// Found by a review: the loss ended the slow start of a window that had never been used.
#[test]
fn the_loss_of_a_short_command_does_not_slow_down_a_later_long_one() {
    let [without_loss, with_loss] = [false, true].map(|has_loss| {
        let (mut cluster, leader, follower) = with_distant_follower(100);
        if has_loss {
            cluster.network.links.cut(follower, leader);
        }
        cluster.command(follower, json!("first"));
        cluster.heal();
        cluster.run_for(MILLISECOND);
        cluster.command(follower, json!("second"));
        cluster.run_for(5 * SECOND);
        let ticket = cluster.request(follower, Request::bytes(vec![b'x'; 1_000_000]));
        cluster.answer_within(10 * SECOND, ticket).expect("an answer");
        cluster.latency(ticket)
    });
    assert!(with_loss < without_loss * 5 / 4, "{with_loss} us instead of {without_loss} us");
}
