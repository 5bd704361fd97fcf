//! True and false hints that the port of a member is closed.

use super::detector::{TIMEOUT, all_up, is_up, liveness_changes_of, suspects};
use super::world::{MS, Plan, World};
use crate::types::ids::NodeInstance;

fn instance(world: &World, node: usize) -> NodeInstance {
    world.protocol(node).raft().me()
}

fn hint(world: &mut World, at: usize, (about, instance): (usize, NodeInstance)) {
    let address = world.address_of(about).socket_addr().expect("an IP address");
    world.step(at, |protocol, now| protocol.port_closed(address, instance, now));
}

/// A firewall that reloads rejects the datagrams of a running member.
#[test]
fn a_hint_makes_a_member_suspected_and_never_shortens_its_timeout() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let (about, before) =
        ((follower, instance(&world, follower)), liveness_changes_of(&world, leader, follower));
    world.run_for(100 * MS);
    world.isolate(&[follower]);
    world.run_for(5 * MS);
    hint(&mut world, leader, about);
    assert!(suspects(&world, leader, about.1.node_id));
    world.run_for(TIMEOUT / 2);
    world.network.restore_all_links();
    world.run_for(1_000 * MS);
    assert!(!suspects(&world, leader, about.1.node_id));
    assert_eq!(liveness_changes_of(&world, leader, follower), before);
}

#[test]
fn a_hint_about_the_leader_replaces_the_election_timeout() {
    for seed in 0..10 {
        let (mut world, leader) = all_up(Plan::voters(3).seed(seed));
        let (about, term) =
            ((leader, instance(&world, leader)), world.protocol(leader).raft().term());
        world.crash(leader);
        (0..3).for_each(|at| hint(&mut world, at, about));
        world.run_until(20 * MS, "a leader", |world| !world.leaders().is_empty());
        assert_eq!(world.protocol(world.leaders()[0]).raft().term().0, term.0 + 1);
    }
}

#[test]
fn endless_false_hints_cause_at_most_one_election_for_each_node() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let term = world.protocol(leader).raft().term();
    for _ in 0..500 {
        for (at, about) in (0..9).map(|pair| (pair / 3, pair % 3)).filter(|(at, about)| at != about)
        {
            let about = (about, instance(&world, about));
            hint(&mut world, at, about);
        }
        world.run_for(10 * MS);
    }
    assert!(world.protocol(leader).raft().term().0 <= term.0 + 3);
    assert!((0..3).all(|member| is_up(&world, leader, member) == Some(true)));
}

#[test]
fn the_false_hint_of_one_node_changes_nothing() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let (follower, term) = ((leader + 1) % 3, world.protocol(leader).raft().term());
    let before = liveness_changes_of(&world, leader, follower);
    for (at, about) in [(leader, follower), (follower, leader)] {
        let about = (about, instance(&world, about));
        hint(&mut world, at, about);
        world.run_for(1_000 * MS);
    }
    assert_eq!((world.leaders(), world.protocol(leader).raft().term()), (vec![leader], term));
    assert_eq!(liveness_changes_of(&world, leader, follower), before);
}

#[test]
fn a_leader_without_a_majority_marks_nobody_down_after_a_hint() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    let (about, last) =
        ((3, instance(&world, 3)), world.protocol(leader).raft().log().last_index());
    world.isolate(&[leader]);
    hint(&mut world, leader, about);
    world.run_for(1_000 * MS);
    assert_eq!(world.protocol(leader).raft().log().last_index(), last);
}
