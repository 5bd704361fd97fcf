//! A leader transfers its leadership before its node stops.

use super::world::{Flight, MS, Plan, World};
use crate::cluster::wire::message::Message;
use crate::raft::message::RaftMessage;
use crate::types::ids::{Index, Time};
use crate::types::role::Role;

pub(super) fn is_timeout_now(flight: &Flight) -> bool {
    matches!(flight.envelope.message, Message::Raft(RaftMessage::TimeoutNow(_)))
}

/// Runs while all requests to start an election are lost. Returns their recipients.
pub(super) fn lose_requests_to_lead(world: &mut World, micros: u64) -> Vec<usize> {
    let (end, mut asked) = (world.now + micros, Vec::new());
    while world.now < end {
        asked.extend(world.take_messages(is_timeout_now).iter().map(|flight| flight.to));
        world.run_for(MS / 20);
    }
    asked
}

/// Stops a node as its engine does. Returns the time that this took, in microseconds.
fn stop(world: &mut World, node_index: usize) -> u64 {
    let began = world.now;
    let stops_at = world.step(node_index, |protocol, now| protocol.resign(now)).expect("it runs");
    let replaced = |world: &World| {
        let protocol = world.protocol(node_index);
        protocol.raft().leader().is_some_and(|leader| leader != protocol.raft().me().node_id)
    };
    if let Some(Time(stops_at)) = stops_at {
        world.runs_until(stops_at - began, &replaced);
    }
    world.crash(node_index);
    world.now - began
}

/// Pitfall: stop-costs-election.
#[test]
fn a_leader_that_stops_is_replaced_without_a_timeout() {
    for seed in 0..50 {
        let (mut world, leader) = World::bootstrapped(Plan::voters(3).seed(seed));
        for value in 0..20 {
            assert!(world.propose(leader, &format!("{value}")));
        }
        let took = stop(&mut world, leader);
        assert!(took < 10 * MS, "seed {seed}: the stop took {took} us");
        assert!(matches!(world.leaders()[..], [next] if next != leader), "seed {seed}");
        let next = world.leaders()[0];
        assert!(world.propose(next, "after"), "seed {seed}");
        let last = world.protocol(next).raft().log().last_index();
        let committed = |world: &World| world.protocol(next).raft().commit_index() == last;
        world.run_until(50 * MS, "a commit", committed);
    }
}

#[test]
fn the_successor_has_the_longest_log() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(4));
    let [behind, other, last] = [1, 2, 3].map(|offset| (leader + offset) % 4);
    world.network.cut_links.extend([(leader, behind), (leader, other)]);
    // Only `last` gets this entry.
    assert!(world.propose(leader, "x"));
    world.run_for(5 * MS);
    world.step(leader, |protocol, now| protocol.resign(now));
    // Followers whose reply has not arrived count as behind.
    let asked = world.take_messages(is_timeout_now);
    assert_eq!(asked.iter().map(|flight| flight.to).collect::<Vec<_>>(), [last]);
}

/// The voter with the longest log has not answered for longer than the election timeout.
#[test]
fn a_silent_voter_is_not_the_successor() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(5));
    let dead = (leader + 1) % 5;
    (2..5).for_each(|offset| world.nodes[(leader + offset) % 5].holds_writes = true);
    assert!(world.propose(leader, "x"));
    world.run_for(5 * MS);
    let successor = |world: &World| world.protocol(leader).successor(world.clock(leader)).unwrap();
    assert_eq!(successor(&world), world.nodes[dead].node_id);
    world.crash(dead);
    world.run_for(400 * MS);
    assert_ne!(successor(&world), world.nodes[dead].node_id);
}

#[test]
fn a_successor_that_is_behind_is_asked_after_a_heartbeat() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    for follower in (0..3).filter(|node_index| *node_index != leader) {
        world.nodes[follower].holds_writes = true;
    }
    assert!(world.propose(leader, "x"));
    world.run_for(5 * MS);
    let stops_at = world.step(leader, |protocol, now| protocol.resign(now)).flatten();
    assert_eq!(stops_at, Some(Time(world.now + 60 * MS)));
    assert!(!world.propose(leader, "y"), "accepted an entry that the successor might not receive");
    assert!(world.take_messages(is_timeout_now).is_empty());
    world.run_for(29 * MS);
    assert!(!world.events.values().any(is_timeout_now));
    world.run_until(2 * MS, "a request to start an election", |world| {
        world.events.values().any(is_timeout_now)
    });
}

/// Two voters that are asked at the same time could split the votes.
#[test]
fn a_leader_that_stops_during_a_requested_transfer_asks_the_same_voter() {
    for requested in 1..3 {
        let mut world = World::with_leader(Plan::voters(3), &[&[1], &[1], &[1]], 1, 0);
        world.run_for(100 * MS);
        world.request_transfer(0, requested);
        assert_eq!(lose_requests_to_lead(&mut world, 5 * MS), [requested]);
        world.step(0, |protocol, now| protocol.resign(now));
        assert_eq!(lose_requests_to_lead(&mut world, 5 * MS), [requested]);
    }
}

/// Found by a review: the leader asked both voters.
#[test]
fn a_leader_that_stops_starts_no_requested_transfer() {
    let mut world = World::with_leader(Plan::voters(3), &[&[1], &[1], &[1]], 1, 0);
    world.run_for(100 * MS);
    world.step(0, |protocol, now| protocol.resign(now));
    let successor = lose_requests_to_lead(&mut world, MS)[0];
    world.request_transfer(0, 3 - successor);
    assert_eq!(lose_requests_to_lead(&mut world, 50 * MS), [successor]);
}

/// Found by a review: when its removal was committed, the leader chose the best voter again.
#[test]
fn a_leader_that_stops_during_its_removal_asks_only_one_voter() {
    for seed in 0..40 {
        let mut world = World::with_leader(Plan::voters(3).seed(seed), &[&[1], &[1], &[1]], 1, 0);
        world.run_for(100 * MS);
        world.faults.set_delay(MS / 2, MS);
        world.request_removal(0, 0);
        world.run_until(100 * MS, "the removal", |world| world.role_in_log(0, "a").is_none());
        world.run_until(100 * MS, "the first reply", |world| {
            let has_all =
                |voter: usize| world.protocol(0).has_whole_log(world.nodes[voter].node_id);
            world.leaders() != [0] || has_all(1) || has_all(2)
        });
        world.step(0, |protocol, now| protocol.resign(now));
        let asked = lose_requests_to_lead(&mut world, 20 * MS);
        assert!(asked.iter().all(|voter| *voter == asked[0]), "seed {seed}: {asked:?}");
    }
}

/// Found by a review: the leader asked the voter that it had chosen before the first reply.
#[test]
fn a_leader_that_stops_during_its_removal_does_not_ask_a_voter_that_is_behind() {
    let mut world = World::with_leader(Plan::voters(5), &[&[1][..]; 5], 1, 0);
    world.run_for(100 * MS);
    world.faults.set_delay(MS / 2, MS);
    world.request_removal(0, 0);
    world.run_until(100 * MS, "the removal", |world| world.role_in_log(0, "a").is_none());
    world.step(0, |protocol, now| protocol.resign(now));
    let chosen = world.protocol(0).successor(world.clock(0)).expect("a successor");
    let behind = (1..5).find(|voter| world.nodes[*voter].node_id == chosen).expect("a voter");
    assert!(!world.take_messages(|flight| flight.to == behind).is_empty());
    world.run_until(20 * MS, "the next leader", |world| matches!(world.leaders()[..], [1..=4]));
}

/// With a new entry, the other voters could reject the successor, because its log is too short.
#[test]
fn a_leader_that_stops_appends_no_change_of_members_or_liveness() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(5).with_failure_detector());
    world.run_for(500 * MS);
    let last_index = world.protocol(leader).raft().log().last_index();
    world.step(leader, |protocol, now| protocol.resign(now));
    world.crash((leader + 1) % 5);
    world.restart_with_empty_log((leader + 2) % 5);
    lose_requests_to_lead(&mut world, 500 * MS);
    assert_eq!(world.leaders(), [leader]);
    assert_eq!(world.protocol(leader).raft().log().last_index(), last_index);
}

/// A node does not wait if no other node can take over, or if it is not the leader.
#[test]
fn followers_and_single_voters_stop_at_once() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1).learners(1));
    assert_eq!(world.role(0), Some(Role::Leader));
    assert_eq!(world.step(0, |protocol, now| protocol.resign(now)), Some(None));
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let follower = (leader + 1) % 3;
    assert_eq!(world.step(follower, |protocol, now| protocol.resign(now)), Some(None));
    assert!(world.protocol(follower).raft().commit_index() > Index(0));
}

/// A program may stop several nodes one after the other. Each node waits only if it is the leader,
/// and for at most two heartbeat intervals.
#[test]
fn stopping_all_nodes_takes_little_time() {
    for seed in 0..20 {
        let (mut world, _) = World::bootstrapped(Plan::voters(5).seed(seed));
        let took: u64 = (0..5).map(|node_index| stop(&mut world, node_index)).sum();
        assert!(took < 100 * MS, "seed {seed}: {took} us");
    }
}

/// Found by a review: the transfer had not started yet, so the leader chose any voter.
#[test]
fn a_leader_that_stops_prefers_the_target_of_a_waiting_transfer_unless_it_is_behind() {
    for (target, is_behind, successor) in [(1, false, 1), (2, false, 2), (1, true, 2)] {
        let mut world = World::with_spares(0);
        world.nodes[target].holds_writes = is_behind;
        assert!(world.propose(0, "committed"));
        world.run_for(10 * MS);
        assert!(world.propose(0, "in transit"));
        world.request_transfer(0, target);
        stop(&mut world, 0);
        assert_eq!(world.leaders(), [successor]);
    }
}
