//! The limit for the commands that a follower forwards to the leader.

use std::time::Duration;

use serde_json::json;

use super::cluster::Cluster;
use crate::client::Request;
use crate::sim::harness::{MILLISECOND, SECOND};

/// Returns a cluster, its leader, and a follower whose session is open.
fn with_forwarding_follower() -> (Cluster, usize, usize) {
    let (mut cluster, leader) = Cluster::with_leader(3, false, 12);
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
    let (mut cluster, leader, follower) = with_forwarding_follower();
    let before = cluster.raft_mut(leader).log().last_index().0;
    (0..3).for_each(|node| cluster.network.links.cut(leader, node));
    cluster.request_together(follower, (0..20_000).map(|number| json!(number)));
    // A command that times out before it was sent makes no room for another one.
    let unsent = cluster.request(follower, Request::from(0).within(Duration::from_millis(5)));
    cluster.run_for(20 * MILLISECOND);
    assert_eq!(cluster.raft_mut(leader).log().last_index().0 - before, 16_384);
    cluster.heal();
    cluster.wait_for_answers(SECOND);
    assert!((0..unsent).all(|ticket| cluster.answer(ticket).is_ok()));
}

/// Sends a command that the leader drops, and returns its ticket.
fn dropped_command(cluster: &mut Cluster, leader: usize, follower: usize) -> u64 {
    let pause = |cluster: &mut Cluster, pauses| {
        cluster.raft_mut(leader).leader_state_mut().expect("it leads").pause_proposals(pauses);
    };
    pause(cluster, true);
    let ticket = cluster.command(follower, json!("dropped"));
    cluster.run_for(MILLISECOND);
    pause(cluster, false);
    ticket
}

/// Commands that have been answered do not count towards the limit of the previous test.
#[test]
fn a_dropped_command_does_not_delay_the_commands_behind_it() {
    let (mut cluster, leader, follower) = with_forwarding_follower();
    let dropped = dropped_command(&mut cluster, leader, follower);
    cluster.request_together(follower, (0..20_000).map(|number| json!(number)));
    cluster.run_until(SECOND, |cluster| cluster.open_requests() <= 1);
    assert!(!cluster.is_answered(dropped));
}

/// The transport must send the repetition, although the same message has just arrived.
#[test]
fn a_dropped_command_is_repeated_within_four_heartbeats() {
    let (mut cluster, leader, follower) = with_forwarding_follower();
    let dropped = dropped_command(&mut cluster, leader, follower);
    cluster.answer_within(121 * MILLISECOND, dropped).expect("an answer");
}

/// More commands are sent in a round trip than messages can be in flight.
#[test]
fn frequent_commands_share_messages_on_a_long_path() {
    let (mut cluster, _, follower) = with_forwarding_follower();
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
