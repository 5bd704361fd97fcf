//! When the host names of removed nodes are resolved.

use super::super::world::{MS, Plan, World};
use super::{move_nodes, settled};
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::wire::message::Message;

/// Creates a cluster that has removed c while it was down, and moves c to another address. If the
/// other nodes restart, they do not know any IP address of c.
fn with_moved_former_member(others_restart: bool) -> World {
    let mut world = settled(Plan::voters(3));
    world.crash(2);
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    let leader = world.leader().expect("a leader");
    world.remove(leader, 2);
    if others_restart {
        [0, 1].iter().for_each(|&node_index| world.restart(node_index));
        world.run_until(3_000 * MS, "a leader", World::is_settled);
    }
    move_nodes(&mut world, &[2]);
    world
}

/// Creates a cluster that has removed b and added it again. The learner c is down, and its log only
/// contains the removal.
fn with_readded_member() -> World {
    let mut world = settled(Plan::voters(2).learners(1));
    world.remove(0, 1);
    world.run_for(1_000 * MS);
    world.crash(2);
    world.add(0, 1, true);
    world
}

fn c_is_notified(world: &World) -> bool {
    world.nodes[2].trace_events.iter().any(|event| matches!(event, TraceEvent::Removed(_)))
}

/// The other nodes do not resolve the names of former members until these send a `Hello`.
#[test]
fn a_member_that_was_removed_while_it_was_down_is_notified_at_its_new_address() {
    for others_restart in [false, true] {
        let mut world = with_moved_former_member(others_restart);
        world.start(2);
        world.run_until(10_000 * MS, "c to be notified", c_is_notified);
    }
}

/// The other nodes used to wait for its next `Hello`, which took up to a second.
#[test]
fn a_former_member_is_notified_as_soon_as_its_name_is_resolved() {
    let mut world = with_moved_former_member(true);
    world.start(2);
    world.run_for(MS / 2);
    world.holds_lookups = true;
    world.run_for(3_000 * MS);
    assert!(!c_is_notified(&world));
    world.holds_lookups = false;
    world.run_until(20 * MS, "c to be notified", c_is_notified);
}

/// The name service returns another address each time, as some load balancers do.
#[test]
fn the_search_for_a_former_member_ends_although_its_address_keeps_changing() {
    let mut world = with_moved_former_member(true);
    let _ = world.forge_claim(0, "c", 1);
    for _ in 0..30 {
        world.sent = Some(Vec::new());
        move_nodes(&mut world, &[2]);
        world.run_for(1_000 * MS);
    }
    let sent = world.sent.iter().flatten();
    let hellos = sent.filter(|flight| matches!(flight.envelope.message, Message::Hello(_)));
    assert_eq!(hellos.count(), 0, "`Hello` messages in the last second");
}

/// Seed 72108525 with membership changes. According to the log of c, the only member that is left
/// has been removed.
#[test]
fn a_node_without_a_leader_finds_a_former_member_that_was_added_again() {
    let mut world = with_readded_member();
    world.remove(0, 2);
    world.remove(1, 0);
    world.run_for(5_000 * MS);
    world.crash(0);
    world.restart(1);
    world.start(2);
    world.run_until(3_000 * MS, "c to be notified", c_is_notified);
}

/// Node a tells c that b was added again. There is no leader while b is down.
#[test]
fn a_former_member_in_a_membership_hint_is_searched_like_a_member() {
    let mut world = with_readded_member();
    world.run_for(1_000 * MS);
    world.crash(1);
    world.run_for(2_000 * MS);
    world.start(2);
    world.run_for(32_000 * MS);
    world.lookups.fill(0);
    world.run_for(16_000 * MS);
    assert_eq!(world.lookups[2], 4);
}

#[test]
fn a_cluster_with_a_leader_does_not_resolve_the_names_of_former_members() {
    let mut world = with_moved_former_member(true);
    world.lookups.fill(0);
    world.restart(0);
    world.run_for(40_000 * MS);
    assert_eq!(world.lookups, [1, 0, 0]);
}

/// Found by a review. There are two reasons to challenge c: it was uninitialized, and it has used an
/// old boot id of a.
#[test]
fn a_member_that_was_removed_before_it_received_the_log_is_not_searched() {
    let mut world = settled(Plan::voters(2).learners(1));
    world.run_for(2_000 * MS);
    world.restart_with_empty_log(2);
    let is_verified = |world: &World| {
        world.protocol(0).cx().peers.by_name("c").is_some_and(|peer| peer.profile.is_uninitialized)
    };
    world.run_until(1_000 * MS, "an answer of c", is_verified);
    let instance = world.protocol(2).raft().me();
    world.crash(2);
    world.run_for(500 * MS);
    world.step(0, |protocol, now| protocol.cx_mut().peers.on_stale_boot_id(instance, now));
    world.remove(0, 2);
    world.run_for(15_000 * MS);
    world.lookups.fill(0);
    world.run_for(40_000 * MS);
    assert_eq!(world.lookups, [0; 3]);
}

/// Found by a review: c sent its answers to the old address, and asked nobody for the new one.
#[test]
fn a_removed_node_is_added_by_a_leader_that_has_another_host_name_now() {
    let mut world = settled(Plan::voters(3));
    for node_index in [2, 1] {
        world.remove(0, node_index);
        world.run_for(3_000 * MS);
    }
    world.crash(1);
    world.domain = "test";
    move_nodes(&mut world, &[1]);
    world.start(1);
    world.add(0, 1, true);
    world.request_transfer(0, 1);
    world.run_for(1_000 * MS);
    assert_eq!(world.leader(), Some(1));
    world.domain = "example";
    world.add(1, 2, true);
}

/// Each member would answer with the whole membership.
#[test]
fn a_removed_node_does_not_ask_about_a_sender_that_knows_no_newer_membership() {
    let mut world = settled(Plan::voters(3));
    world.remove(0, 2);
    world.run_for(3_000 * MS);
    world.sent = Some(Vec::new());
    assert_eq!(world.forge_claim(2, "b", 1), Ok(()));
    world.run_for(500 * MS);
    assert!(!world.sent.iter().flatten().any(|flight| (flight.from, flight.to) == (2, 0)));
}
