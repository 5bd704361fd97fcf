//! Tests paths with a high latency, and paths that lose one important datagram. Progress must not
//! stall, leaders must not lose their leadership, and data in transit must not be sent again.

use serde_json::json;

use super::cluster::{FaultyNetwork, TestCluster};
use crate::api::request::Request;
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::tests::size::by_size;

fn on_a_path_of(trip: u64) -> (TestCluster, usize) {
    let mut cluster = TestCluster::start(3, true, 3);
    cluster.network.faults.set_delay(trip, trip);
    let leader = cluster.wait_for_leader(None);
    let other = (leader + 1) % 3;
    for node in [leader, other] {
        cluster.command(node, json!("first"));
    }
    cluster.wait_for_answers(8 * SECOND);
    cluster.run_for(SECOND);
    (cluster, leader)
}

/// Starts a cluster whose paths have a latency of 25 ms and the datagram limit of Ethernet. Returns
/// the leader too.
fn between_hosts() -> (TestCluster, usize) {
    let mut network = FaultyNetwork::new(3, true, 1);
    network.faults.set_delay(25 * MILLISECOND, 25 * MILLISECOND);
    network.max_delivered_bytes = 1_472;
    let mut cluster = TestCluster::new(3, 1, network);
    let leader = cluster.wait_for_leader(None);
    (cluster, leader)
}

/// Returns the longest time between a command and its answer, in microseconds.
fn longest_latency(cluster: &TestCluster, commands: &[u64]) -> u64 {
    let latencies = commands.iter().map(|ticket| cluster.latency(*ticket));
    latencies.max().expect("at least one command")
}

/// The bootstrap record of a large cluster needs more datagrams than a new path can have in flight.
#[test]
fn a_large_cluster_bootstraps_between_hosts() {
    let mut network = FaultyNetwork::new(3, true, 1);
    network.absent_learners = 250;
    TestCluster::new(3, 1, network).wait_for_leader(None);
}

/// Each command needs two datagrams. More commands are in transit than the transport can queue as
/// separate messages.
#[test]
#[ignore = "long test"]
fn many_commands_of_two_datagrams_are_committed_in_time() {
    let (mut cluster, leader) = between_hosts();
    let send = |cluster: &mut TestCluster| {
        cluster.run_for(MILLISECOND);
        cluster.command(leader, json!("x".repeat(2_000)))
    };
    let count = 2_000;
    let commands: Vec<u64> = (0..count).map(|_| send(&mut cluster)).collect();
    cluster.wait_for_answers(SECOND);
    // The window of a new path is small at first.
    let slowest = longest_latency(&cluster, &commands[500..]);
    assert!(slowest < 100 * MILLISECOND, "{slowest} us");
}

/// When a heartbeat arrives, the log may have been compacted beyond the commit index in the previous
/// one. The follower still knows how up to date its state is.
#[test]
fn the_age_of_the_state_is_known_although_the_log_is_compacted_often() {
    let mut network = FaultyNetwork::new(3, false, 1);
    network.snapshot_every = 1;
    let mut cluster = TestCluster::new(3, 1, network);
    let leader = cluster.wait_for_leader(None);
    for _ in 0..500 {
        cluster.command(leader, json!("x"));
        cluster.run_for(2 * MILLISECOND);
    }
    let now = cluster.now();
    let fresh_at = cluster.nodes[(leader + 1) % 3].state_freshness(now).fresh_at;
    assert!(fresh_at.is_some_and(|at| now.since(at) < 200 * MILLISECOND), "{fresh_at:?}, {now:?}");
}

/// A command of two datagrams among many short ones does not interrupt the stream of appends.
#[test]
#[ignore = "long test"]
fn a_long_command_does_not_delay_short_ones_behind_it() {
    let (mut cluster, leader) = between_hosts();
    let send = |cluster: &mut TestCluster, number: usize| {
        cluster.run_for(MILLISECOND / 2);
        cluster.command(leader, json!("x".repeat(if number == 1_000 { 2_000 } else { 500 })))
    };
    let commands: Vec<u64> = (0..2_000).map(|number| send(&mut cluster, number)).collect();
    cluster.wait_for_answers(SECOND);
    let slowest = longest_latency(&cluster, &commands[1_000..]);
    assert!(slowest < 60 * MILLISECOND, "{slowest} us");
}

/// Each command is sent in an append of its own. After the loss, the congestion window limits these
/// appends, although it has never been used and is still small.
#[test]
#[ignore = "long test"]
fn many_short_appends_recover_quickly_from_a_loss() {
    let (mut cluster, leader) = between_hosts();
    let send = |cluster: &mut TestCluster, number: usize| {
        cluster.run_for(MILLISECOND / 5);
        if number == 2_000 {
            cluster.events.clear();
        }
        cluster.command(leader, json!(number))
    };
    let commands: Vec<u64> = (0..6_000).map(|number| send(&mut cluster, number)).collect();
    cluster.wait_for_answers(SECOND);
    let slowest = |from: usize| longest_latency(&cluster, &commands[from..]) / MILLISECOND;
    assert!(slowest(1_000) < 200, "{} ms after the loss", slowest(1_000));
    assert!(slowest(4_000) < 55, "{} ms after the recovery", slowest(4_000));
}

/// A follower sends more long commands at the same time than the transport can queue.
#[test]
fn many_long_commands_of_a_follower_are_committed_in_time() {
    let cases = [(1_000, 2_000), (12, 4_000_000)];
    let affordable = by_size(1, cases.len());
    for &(count, length) in &cases[..affordable] {
        let mut cluster = TestCluster::start(3, true, 1);
        let follower = (cluster.wait_for_leader(None) + 1) % 3;
        cluster.command(follower, json!("first"));
        cluster.wait_for_answers(SECOND);
        cluster.request_together(follower, (0..count).map(|_| json!("x".repeat(length))));
        cluster.wait_for_answers(SECOND);
    }
}

/// If an answer takes longer than the retry interval, the answer to the first attempt is used.
#[test]
fn reads_are_answered_on_paths_slower_than_the_retry_interval() {
    for trip in [10, 16, 35] {
        let (mut cluster, leader) = on_a_path_of(trip * MILLISECOND);
        for node in 0..3 {
            let read = cluster.request(node, Request::query(&()));
            // A trip to the leader and back, and its round trip to a majority. A retry would take
            // longer.
            let answer = cluster.answer_within(5 * trip * MILLISECOND, read);
            assert!(answer.is_ok(), "trip of {trip} ms, node {node}");
        }
        assert!(cluster.node_cluster_mut(leader).raft().leads());
    }
}

/// Pitfall stale-read: many rounds of reads may start before the answer to an earlier one arrives.
/// That answer still confirms the leader.
#[test]
fn many_reads_do_not_depose_the_leader() {
    let cases = [(20_000, 500), (2_000, 50), (500, 20)];
    let affordable = by_size(2, cases.len());
    for &(trip, every) in &cases[..affordable] {
        let (mut cluster, leader) = on_a_path_of(trip);
        let end = cluster.now().plus(SECOND / by_size(10, 2));
        while cluster.now() < end {
            cluster.request(leader, Request::query(&()));
            cluster.run_for(every);
            assert!(
                cluster.node_cluster_mut(leader).raft().leads(),
                "a read every {every} us, trip of {trip} us"
            );
        }
        cluster.wait_for_answers(SECOND);
    }
}

/// If the first append of a new leader is lost, it must be repeated alone, and not with the whole
/// log.
#[test]
fn a_lost_first_append_does_not_cause_a_transfer_of_the_whole_log() {
    let (mut cluster, old) = TestCluster::with_leader(3, false, 5);
    let value = |number: i32| json!({ "number": number, "padding": "x".repeat(100) });
    for _ in 0..20 {
        cluster.request_together(old, (0..500).map(value));
        cluster.run_for(20 * MILLISECOND);
    }
    cluster.wait_for_answers(SECOND);
    cluster.run_for(SECOND);
    cluster.isolate_leader();
    while (0..3).all(|node| node == old || !cluster.node_cluster_mut(node).raft().leads()) {
        cluster.run_one();
    }
    let before = cluster.network.bytes();
    cluster.events.clear();
    let new = cluster.wait_for_leader(Some(old));
    let write = cluster.command(new, json!("after"));
    cluster.run_until(SECOND, |cluster| cluster.is_answered(write));
    let sent = cluster.network.bytes() - before;
    assert!(sent < 100_000, "{sent} bytes for one commit after a log of a megabyte");
}

/// The round trip is longer than the initial timeout. It must be measured, so that a burst is sent
/// only once.
#[test]
#[ignore = "long test"]
fn a_burst_is_sent_once_on_a_slow_path() {
    for trip in [5, 16, 20, 30] {
        let (mut cluster, leader) = on_a_path_of(trip * MILLISECOND);
        let before = cluster.network.bytes();
        let value = |number: i32| json!({ "number": number, "padding": "x".repeat(1000) });
        cluster.request_together(leader, (0..1000).map(value));
        cluster.wait_for_answers(3 * SECOND);
        cluster.run_for(SECOND / 2);
        let sent = cluster.network.bytes() - before;
        assert!(sent < 2_700_000, "trip of {trip} ms: {sent} bytes to send 1 MB to two nodes");
    }
}

/// A command that needs many datagrams takes long to arrive. It must not be sent again in this
/// time.
#[test]
#[ignore = "long test"]
fn a_long_command_is_not_sent_again_while_in_transit() {
    for (size, jitter) in [(20_000, 0), (700_000, 0), (700_000, 3_000), (1_000_000, 200)] {
        let (mut cluster, leader) = on_a_path_of(20 * MILLISECOND);
        cluster.network.faults.set_delay(20 * MILLISECOND, 20 * MILLISECOND + jitter);
        let before = cluster.network.bytes();
        let write = cluster.command((leader + 1) % 3, json!("x".repeat(size)));
        let answer = cluster.answer_within(5 * SECOND, write);
        assert!(answer.is_ok(), "{size} bytes: {answer:?}");
        cluster.run_for(3 * SECOND);
        let sent = cluster.network.bytes() - before;
        // Once to the leader, once to each follower, and some fragments that only seemed to be
        // lost.
        assert!(sent < 5 * size as u64 + 200_000, "{size} bytes, jitter {jitter}: {sent} sent");
    }
}

/// A command has arrived if its node finds it in the log. It must not be sent again while it waits
/// for a majority.
#[test]
fn a_command_in_the_log_is_not_sent_again() {
    let (mut cluster, leader) = TestCluster::with_leader(5, false, 6);
    let other = (leader + 1) % 5;
    cluster.command(other, json!("session"));
    cluster.wait_for_answers(SECOND);
    for node in (0..5).filter(|node| ![leader, other].contains(node)) {
        cluster.isolate(node);
    }
    let before = cluster.network.sent_bytes_by_node[other];
    cluster.command(other, json!("x".repeat(20_000)));
    cluster.run_for(220 * MILLISECOND);
    assert!(cluster.node_cluster_mut(leader).raft().leads() && cluster.open_requests() == 1);
    let sent = cluster.network.sent_bytes_by_node[other] - before;
    assert!((20_000..30_000).contains(&sent), "{sent} bytes for a command of 20,000");
}

/// If the round trip is about as long as the retry interval, a follower repeats commands that have
/// already arrived. The leader must not append them again.
#[test]
#[ignore = "long test"]
fn repeated_commands_do_not_fill_the_log_on_slow_paths() {
    let trip = 50;
    for jitter in [0, 10] {
        let (mut cluster, leader) = on_a_path_of(trip * MILLISECOND);
        cluster.network.faults.set_delay(trip * MILLISECOND, (trip + jitter) * MILLISECOND);
        let before = cluster.node_cluster_mut(leader).raft().log().last_index().0;
        for number in 0..1_000 {
            cluster.command((leader + 1) % 3, json!(number));
            cluster.run_for(5 * MILLISECOND);
        }
        cluster.wait_for_answers(SECOND);
        let entries = cluster.node_cluster_mut(leader).raft().log().last_index().0 - before;
        // With jitter, some repetitions arrive just after the commit.
        assert!(entries < 1_100, "jitter of {jitter} ms: {entries} entries for 1,000 commands");
    }
}

/// The first command is lost, and more commands follow than a session accepts. All must be
/// committed once, with few additional entries in the log.
#[test]
#[ignore = "long test"]
fn a_lost_command_delays_no_more_than_the_session_window() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 5);
    let other = (leader + 1) % 3;
    cluster.command(other, json!("session"));
    cluster.wait_for_answers(SECOND);
    cluster.run_to_quiet();
    cluster.command(other, json!("lost"));
    cluster.events.clear();
    let total = 140_000;
    for wave in 0..14 {
        cluster
            .request_together(other, (0..total / 14).map(|number| json!(wave * 10_000 + number)));
        cluster.run_for(2 * MILLISECOND);
    }
    cluster.wait_for_answers(3 * SECOND);
    assert!((0..total as u64 + 2).all(|ticket| cluster.answer(ticket).is_ok()));
    let last = cluster.node_cluster_mut(leader).raft().log().last_index().0;
    assert!(last < total as u64 + 1000, "{last} entries for {total} commands");
}

/// Long entries overtake each other when a fragment is lost, and the follower rejects those that
/// arrive early. They must be sent again immediately, although all their fragments have arrived.
/// Found by the simulator: each dozen entries took 0.2 s.
#[test]
#[ignore = "long test"]
fn reordered_long_entries_are_sent_again_immediately() {
    let mut worst = 0;
    for seed in 0..4 {
        let (mut cluster, leader) = TestCluster::with_leader(3, true, seed);
        cluster.command(leader, json!("first"));
        cluster.wait_for_answers(SECOND);
        cluster.faults(20);
        let value = |number: i32| json!({ "number": number, "padding": "x".repeat(3_000) });
        cluster.request_together(leader, (0..200).map(value));
        cluster.run_for(50 * MILLISECOND);
        cluster.faults(0);
        let healed = cluster.now();
        while (0..3).any(|node| cluster.committed(node).len() < 201) {
            cluster.run_for(10 * MILLISECOND);
        }
        worst = worst.max(cluster.now().since(healed));
    }
    assert!(worst < SECOND / 2, "{worst} us until all nodes had 200 entries of 3,000 bytes");
}

/// Requests that have waited for a previous leader are sent to the new one with the initial retry
/// interval, even if the first attempt is lost.
#[test]
fn the_retry_interval_is_reset_for_a_new_leader() {
    for seed in 0..5 {
        let (mut cluster, old) = TestCluster::with_leader(3, false, seed);
        cluster.command(old, json!("session"));
        cluster.wait_for_answers(SECOND);
        let other = (old + 1) % 3;
        cluster.command(other, json!("session"));
        cluster.wait_for_answers(SECOND);
        cluster.isolate(other);
        let asked = [cluster.command(other, json!(1)), cluster.request(other, Request::query(&()))];
        cluster.run_for(5 * SECOND);
        cluster.heal();
        cluster.run_until(SECOND, |cluster| cluster.node_cluster(other).raft().leader().is_some());
        cluster.events.clear();
        let from = cluster.now();
        cluster.run_until(2 * SECOND, |cluster| asked.iter().all(|one| cluster.is_answered(*one)));
        let took = cluster.now().since(from);
        assert!(took < 150 * MILLISECOND, "seed {seed}: {took} us");
    }
}

/// Requests that have waited without a leader are sent immediately when there is one, and only
/// once. Found by a fuzzer: they were sent again with the next datagram.
#[test]
fn requests_are_sent_once_when_there_is_a_leader_again() {
    for seed in 0..5 {
        let (mut cluster, leader) = TestCluster::with_leader(3, false, seed);
        let other = (leader + 1) % 3;
        cluster.command(other, json!("session"));
        cluster.wait_for_answers(SECOND);
        cluster.isolate(other);
        cluster.run_for(2 * SECOND);
        assert_eq!(cluster.node_cluster_mut(other).raft().leader(), None);
        cluster.command(other, json!("x".repeat(20_000)));
        cluster.heal();
        cluster.run_until(SECOND, |cluster| cluster.node_cluster(other).raft().leader().is_some());
        let before = cluster.network.sent_bytes_by_node[other];
        cluster.wait_for_answers(SECOND);
        let sent = cluster.network.sent_bytes_by_node[other] - before;
        assert!(sent < 10_000, "seed {seed}: {sent} bytes after the command was sent");
    }
}
