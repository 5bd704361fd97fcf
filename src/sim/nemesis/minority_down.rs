//! Checks that a cluster recovers while some of its nodes stay down.
//!
//! This phase lies between the faults and the full recovery. The running nodes must elect a leader,
//! replace lost logs, commit all entries and end all pending requests. Then clients request
//! membership changes, while disks are slow and links fail for a moment. These changes must never
//! make a stopped voter necessary.

use std::time::Duration;

use crate::api::request::Request;
use crate::sim::checker::{Property, broken};

use super::super::harness::{MILLISECOND as MS, SECOND};
use super::super::world::{SimWorld, StepResult, members};
use super::end_faults;
use super::link_faults::disconnect;
use super::node_faults::block_disk;

/// A majority of the voters commits entries without the other nodes.
pub(crate) const MAJORITY_SUFFICES: Property = Property {
    name: "A Majority Suffices",
    source: "Raft §2: a cluster works as long as any majority can communicate",
};

/// Number of requests and faults while the membership changes.
const ACTIONS: usize = 40;

/// Stops random nodes that the cluster does not need. They stay down until `world.down` is cleared.
/// Nodes with disks crash if `may_crash` is true.
pub(super) fn stop_minority(world: &mut SimWorld, may_crash: bool) -> StepResult {
    for _ in 0..world.rng.between(1, 3) {
        let leader = world.leader().filter(|_| world.rng.permille(400));
        let node_index = leader.unwrap_or_else(|| world.random_node());
        if !members::can_stay_down(world, node_index) {
            continue;
        }
        world.down.insert(node_index);
        world.trace_node(node_index, || "stays down".to_string());
        match world.scenario.disks && may_crash {
            true => world.crash(node_index),
            false => world.stop(node_index)?,
        }
    }
    Ok(())
}

/// Checks the running nodes. They have `limit_us` for each recovery. No datagram is delayed beyond
/// the time `quiet_at`.
pub(super) fn check_majority(world: &mut SimWorld, limit_us: u64, quiet_at: u64) -> StepResult {
    world.run_to(quiet_at)?;
    // A change that was requested earlier can make a stopped voter necessary, because the leader
    // does not know yet that this voter is down.
    let has_recovered = |world: &SimWorld| world.has_no_requests() && world.is_settled();
    let has_ended = |world: &SimWorld| has_recovered(world) || !members::has_majority(world);
    if !world.run_until_true(world.now + limit_us, has_ended)? {
        return violation(world, "do not recover", limit_us);
    }
    world.run_to(world.now + SECOND)?;
    if !members::has_majority(world) {
        return Ok(());
    }
    change_members(world)?;
    if !world.run_until_true(world.now + limit_us, has_recovered)? {
        return violation(world, "do not recover from membership changes", limit_us);
    }
    Ok(())
}

/// Requests random changes. The faults in between only delay the running nodes.
fn change_members(world: &mut SimWorld) -> StepResult {
    world.faults.delay.1 = Duration::from_millis(*world.rng.pick(&[1, 5, 20]));
    world.faults.max_write = Duration::from_millis(*world.rng.pick(&[0, 5, 100]));
    for _ in 0..ACTIONS {
        let node_index = world.random_node();
        match world.rng.between(0, 11) {
            0..4 => members::request_addition(world),
            4..8 => members::request_with_member(world, Request::remove_member),
            8 => members::request_with_member(world, Request::transfer_leadership),
            9 if world.rng.permille(500) => block_disk(world, node_index),
            9 => disconnect(world, |node| node == node_index),
            _ => world.network.restore_all_links(),
        }
        let pause_us = *world.rng.pick(&[MS, 10 * MS, 40 * MS, 200 * MS]);
        world.run_to(world.now + pause_us)?;
    }
    end_faults(world);
    Ok(())
}

fn violation(world: &SimWorld, what: &str, limit_us: u64) -> StepResult {
    let (limit_ms, nodes) = (limit_us / MS, world.describe());
    let what = format!("the running nodes {what} within {limit_ms} ms:\n{nodes}");
    world.verify(None, broken(&MAJORITY_SUFFICES, what))
}
