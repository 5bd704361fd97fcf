//! The commands of a node are applied in the order of their calls.

use std::time::Duration;

use serde_json::json;

use super::cluster::TestCluster;
use crate::api::error::RequestError;
use crate::api::request::Request;
use crate::sim::harness::{MILLISECOND, SECOND};

/// Sends commands without waiting, and calls `disturb` after each one. Checks that all are applied
/// in order.
fn check_order(
    cluster: &mut TestCluster,
    node: usize,
    count: u64,
    mut disturb: impl FnMut(&mut TestCluster, u64),
) {
    let tickets = Vec::from_iter((0..count).map(|number| {
        let ticket = cluster.command(node, json!(number));
        disturb(cluster, number);
        cluster.run_for(200);
        ticket
    }));
    cluster.wait_for_answers(10 * SECOND);
    let indexes = tickets.iter().map(|ticket| cluster.answer(*ticket).expect("a reply").index);
    assert!(indexes.is_sorted());
}

/// Returns a cluster on several hosts, its leader, and a follower whose session is open.
fn with_follower(seed: u64) -> (TestCluster, usize, usize) {
    let (mut cluster, leader) = TestCluster::with_leader(3, true, seed);
    let follower = (leader + 1) % 3;
    cluster.command(follower, json!("first"));
    cluster.wait_for_answers(SECOND);
    (cluster, leader, follower)
}

#[test]
fn commands_stay_in_order_although_datagrams_are_lost_and_reordered() {
    for (percent, count) in [(1, 3_000), (10, 300), (30, 30)] {
        let (mut cluster, _, follower) = with_follower(1);
        cluster.faults(percent);
        check_order(&mut cluster, follower, count, |_, _| {});
    }
}

#[test]
fn commands_stay_in_order_across_changes_of_the_leader() {
    for seed in 0..6 {
        let (mut cluster, leader, _) = with_follower(seed);
        cluster.faults(1);
        check_order(&mut cluster, (leader + seed as usize) % 3, 300, |cluster, number| {
            if number % 100 == 50 {
                let old = cluster.wait_for_leader(None);
                cluster.isolate(old);
            } else if number % 100 == 70 {
                cluster.run_for(SECOND);
                cluster.heal();
                cluster.run_for(100 * MILLISECOND);
            }
        });
    }
}

/// A leader drops forwarded commands while its state machine is behind.
#[test]
fn commands_stay_in_order_although_the_leader_drops_some() {
    let (mut cluster, leader, follower) = with_follower(1);
    check_order(&mut cluster, follower, 500, |cluster, number| {
        cluster.node_cluster_mut(leader).pause_proposals(number % 100 == 10);
    });
}

#[test]
fn an_unknown_command_does_not_block_the_later_ones() {
    let (mut cluster, leader, follower) = with_follower(1);
    cluster.node_cluster_mut(leader).pause_proposals(true);
    let lost = cluster.request(follower, Request::from("lost").within(Duration::from_millis(20)));
    cluster.run_for(MILLISECOND);
    cluster.node_cluster_mut(leader).pause_proposals(false);
    let later = cluster.command(follower, json!("later"));
    cluster.answer_within(200 * MILLISECOND, later).expect("a reply");
    assert_eq!(cluster.answer(lost), Err(RequestError::Unknown));
}

#[test]
fn a_query_waits_for_earlier_commands_only_with_the_option() {
    let (mut cluster, leader, follower) = with_follower(1);
    cluster.node_cluster_mut(leader).pause_proposals(true);
    cluster.command(follower, json!("second"));
    let queries = [Request::query(&()), Request::query(&()).after_commands()];
    let tickets = queries.map(|query| cluster.request(follower, query));
    cluster.run_for(MILLISECOND);
    cluster.node_cluster_mut(leader).pause_proposals(false);
    cluster.wait_for_answers(SECOND);
    let values = tickets.map(|ticket| cluster.answer(ticket).expect("a reply").value);
    assert_eq!(values, [json!("first"), json!("second")]);
}

/// The first copies of the newest commands are not committed yet when they are sent again. If the
/// leader took them for duplicates, they would be the next gap.
#[test]
fn a_gap_closes_although_new_commands_keep_arriving() {
    let (mut cluster, leader, follower) = with_follower(1);
    cluster.network.faults.set_delay(MILLISECOND, MILLISECOND);
    // The link gives up the first command.
    cluster.network.links.cut(follower, leader);
    cluster.command(follower, json!("lost"));
    cluster.nodes[follower].transport_mut().cancel_all();
    cluster.heal();
    check_order(&mut cluster, follower, 3_000, |_, _| {});
    let entries = cluster.node_cluster(leader).raft().log().last_index().0;
    assert!(entries < 3_600, "{entries} entries");
}

#[test]
fn a_truncated_command_is_sent_before_the_next_one() {
    let (mut cluster, old) = TestCluster::with_leader(3, true, 1);
    cluster.command(old, json!("first"));
    cluster.wait_for_answers(SECOND);
    cluster.isolate(old);
    cluster.command(old, json!("truncated"));
    let new = cluster.wait_for_leader(Some(old));
    cluster.run_for(SECOND);
    let before = cluster.node_cluster(new).raft().log().last_index().0;
    let next = cluster.command(old, json!("next"));
    cluster.heal();
    assert_eq!(cluster.answer_within(SECOND, next).expect("a reply").index, before + 2);
}

/// A remote client may have sent the same command to another node, long ago.
#[test]
#[ignore = "long test"]
fn a_pinned_command_is_not_applied_after_its_id_may_have_been_forgotten() {
    let (mut cluster, leader) = TestCluster::with_leader(1, false, 1);
    for batch in 0..20 {
        for number in 10_000 * batch..10_000 * (batch + 1) {
            cluster.add_request(leader, Request::from(number).id(number.to_string()));
        }
        cluster.flush(leader);
        cluster.wait_for_answers(SECOND);
    }
    let mut pinned = Request::from(0).id("0");
    pinned.pinned_since = std::num::NonZeroU64::new(1);
    let tickets = [pinned, Request::from("later")].map(|it| cluster.add_request(leader, it));
    cluster.flush(leader);
    cluster.wait_for_answers(SECOND);
    assert_eq!(tickets.map(|it| cluster.answer(it).err()), [Some(RequestError::Unknown), None]);
}
