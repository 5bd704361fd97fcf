//! Silent members before they are declared down: which nodes suspect them, and how the leader
//! probes them.

use super::detector::{
    TIMEOUT, all_up, is_up, liveness_changes, silent_for, suspects, wait_for_liveness,
};
use super::world::{Flight, MS, Plan, World};
use crate::cluster::wire::message::Message;
use crate::raft::message::RaftMessage;
use crate::tests::size::by_size;

fn suspected_by(world: &World, at: usize) -> Vec<usize> {
    let is_suspected = |member: &usize| suspects(world, at, world.nodes[*member].node_id);
    (0..world.nodes.len()).filter(is_suspected).collect()
}

/// A follower that hears nothing sleeps until its election timeout, and does not update its status.
#[test]
fn a_follower_knows_in_advance_when_it_will_suspect_its_leader() {
    let (world, leader) = all_up(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let now = world.clock(follower);
    let suspicion = world.protocol(follower).suspicions(now)(world.nodes[leader].node_id);
    let suspicion = suspicion.expect("the follower has a leader");
    assert!(now < suspicion && suspicion <= now.plus(76 * MS));
}

/// The heartbeat intervals differ while a new config is rolled out.
#[test]
fn a_follower_does_not_suspect_a_leader_with_a_longer_heartbeat_interval() {
    let mut world = World::new(Plan { failure_timeout_us: Some(1_000 * MS), ..Plan::voters(3) });
    world.nodes[0].heartbeat_us = Some(70 * MS);
    world.nodes[1].heartbeat_us = Some(10 * MS);
    world.start_nodes(0..3);
    world.run_until(1_000 * MS, "a leader", World::is_settled);
    assert_eq!(world.leaders(), [0]);
    for _ in 0..500 {
        world.run_for(MS);
        assert_eq!(suspected_by(&world, 1), [] as [usize; 0]);
    }
}

/// A member that the leader does not hear is declared down. It can detect this although it still
/// hears the leader: its last contact with the majority becomes old.
#[test]
fn a_member_that_is_not_heard_notices_it() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    let quorum_age_us = |world: &World| {
        world.protocol(3).quorum_at(world.clock(3)).map(|at| world.clock(3).since(at))
    };
    assert!(quorum_age_us(&world) <= Some(65 * MS));
    world.network.cut(3, leader);
    wait_for_liveness(&mut world, 3, false);
    assert_eq!(world.protocol(3).raft().leader(), Some(world.nodes[leader].node_id));
    assert!(quorum_age_us(&world) > Some(TIMEOUT), "{:?}", quorum_age_us(&world));
}

/// A leader suspects a silent member, and no other, before the cluster has agreed that it is down.
#[test]
fn a_silent_member_is_suspected() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    world.crash(3);
    let mut suspected = 0;
    while is_up(&world, leader, 3) == Some(true) {
        let missed = silent_for(&world, leader, 3) > 75 * MS;
        assert_eq!(suspected_by(&world, leader), Vec::from_iter(missed.then_some(3)));
        suspected += u64::from(missed);
        world.run_for(MS);
    }
    assert!(suspected > 100, "{suspected} ms");
}

/// Without a majority, no member is marked down. The suspicion is then the only sign of the failure.
#[test]
fn survivors_without_a_majority_suspect_exactly_the_silent_members() {
    for (voters, survivors) in [(2, 1), (3, 1), (5, 2)] {
        for first in 0..voters {
            let (mut world, _) = all_up(Plan::voters(voters).learners(1));
            let mut dead = Vec::from_iter((survivors..voters).map(|n| (first + n) % voters));
            dead.sort();
            dead.iter().for_each(|node| world.crash(*node));
            world.run_for(2_500 * MS);
            for _ in 0..100 {
                world.run_for(100 * MS);
                for survivor in (0..=voters).filter(|node| !dead.contains(node)) {
                    assert_eq!(suspected_by(&world, survivor), dead, "{survivor} of {voters}");
                    assert_eq!(is_up(&world, survivor, dead[0]), Some(true));
                }
            }
        }
    }
}

/// The system holds datagrams to a host that is switched off. With a long timeout, probes would
/// fill the send buffer.
#[test]
fn a_silent_member_is_probed_for_a_second() {
    let plan = Plan { failure_timeout_us: Some(60_000 * MS), ..Plan::voters(3) };
    let (mut world, leader) = World::bootstrapped(plan);
    let dead = (leader + 1) % 3;
    world.crash(dead);
    world.run_for(2_000 * MS);
    world.sent = Some(Vec::new());
    world.run_for(3_000 * MS);
    let sent = world.sent.iter().flatten().filter(|flight| flight.to == dead).count();
    assert!((50..=150).contains(&sent), "{sent} messages, but a heartbeat takes 30 ms");
    world.run_until(60_000 * MS, "the report", |world| is_up(world, leader, dead) == Some(false));
}

/// The leader sends probes at a constant rate, even if it receives many other replies.
#[test]
fn probes_are_sent_at_a_constant_rate() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let dead = (leader + 1) % 3;
    world.crash(dead);
    world.sent = Some(Vec::new());
    let end = world.now + 2 * TIMEOUT;
    while is_up(&world, leader, dead) == Some(true) {
        assert!(world.now < end, "the member was not declared down");
        world.propose(leader, "something");
        world.run_for(MS / 4);
    }
    let probe = |flight: &&Flight| {
        flight.to == dead
            && matches!(flight.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
    };
    let sent = world.sent.iter().flatten().filter(probe).count();
    // One probe every 5 ms after 75 ms of silence, and the heartbeats.
    assert!((20..=45).contains(&sent), "{sent} in {TIMEOUT} us");
}

/// Lost messages cause no liveness changes, because the leader sends probes to silent members.
#[test]
fn message_loss_is_not_a_failure() {
    for seed in 0..4 {
        let (mut world, leader) = all_up(Plan::voters(3).learners(1).seed(seed));
        let before = liveness_changes(&world, leader).len();
        world.faults.loss_permille = 100;
        world.run_for(by_size(12_000, 120_000) * MS);
        assert_eq!(liveness_changes(&world, leader).len(), before, "seed {seed}");
        assert_eq!(world.leaders(), [leader]);
    }
}

/// Members that reply in time are not probed.
#[test]
fn without_loss_no_member_is_probed() {
    let (mut world, _) = all_up(Plan::voters(3));
    world.sent = Some(Vec::new());
    world.run_for(3_000 * MS);
    let sent = world.sent.take().unwrap();
    let is_heartbeat = |flight: &&Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
    };
    let heartbeats = sent.iter().filter(is_heartbeat);
    assert!((198..=202).contains(&heartbeats.count()), "two members, every 30 ms");
}
