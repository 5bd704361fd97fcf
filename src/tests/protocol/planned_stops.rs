//! A node that announces its stop is declared down without a timeout.

use super::detector::{TIMEOUT, all_up, is_up, wait_for_liveness};
use super::liveness::others;
use super::world::{MS, Plan, World};

fn announce_stop(world: &mut World, node_index: usize) -> bool {
    world.step(node_index, |protocol, now| protocol.announce_stop(now)).expect("the node runs")
}

#[test]
fn a_stop_is_reported_immediately_and_in_one_entry() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let [stopped, _] = others(leader);
    // The next heartbeats, at which the leader assesses all members anyway, are far away.
    let heartbeat_at = world.leader_state(leader).heartbeat_at();
    world.run_until(100 * MS, "heartbeats", |world| world.clock(leader) >= heartbeat_at);
    let last_index = world.protocol(leader).raft().log().last_index();
    assert!(announce_stop(&mut world, stopped));
    world.crash(stopped);
    let took_us = wait_for_liveness(&mut world, stopped, false);
    assert!(took_us < 20 * MS, "it was declared down after {took_us} us");
    world.run_for(2 * TIMEOUT);
    assert_eq!(world.protocol(leader).raft().log().last_index(), last_index.next());
}

/// The announcement may have been forged.
#[test]
fn a_node_that_keeps_running_loses_its_fencing_token_and_gets_a_higher_one() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let [member, _] = others(leader);
    let first_token = world.protocol(member).fencing_token().expect("it is up");
    announce_stop(&mut world, member);
    wait_for_liveness(&mut world, member, false);
    assert_eq!(world.protocol(member).fencing_token(), None);
    wait_for_liveness(&mut world, member, true);
    assert!(world.protocol(member).fencing_token() > Some(first_token));
}

#[test]
fn an_announcement_has_no_effect_without_the_failure_detector() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let [member, _] = others(leader);
    announce_stop(&mut world, member);
    world.run_for(2 * TIMEOUT);
    assert_eq!(is_up(&world, leader, member), None);
}
