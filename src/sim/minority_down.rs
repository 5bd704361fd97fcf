//! Checks that a cluster recovers while some of its nodes stay down.
//!
//! This phase lies between the faults and the full recovery. The running nodes must elect a leader,
//! replace lost logs and answer requests, although only a stopped node may have known the newest
//! membership. Then clients request membership changes, which must never make a stopped voter
//! necessary.

use crate::checker::{Property, broken};
use crate::client::Request;

use super::harness::{MILLISECOND as MS, SECOND};
use super::world::{SimWorld, StepResult, members};

/// A majority of the voters serves requests without the other nodes.
pub(super) const MAJORITY_SUFFICES: Property = Property {
    name: "A Majority Suffices",
    source: "Raft §2: a cluster works as long as any majority can communicate",
};

/// Number of membership changes and leadership transfers that the clients request.
const CHANGES: usize = 8;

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
    for _ in 0..CHANGES {
        match world.rng.between(0, 4) {
            0..2 => members::request_addition(world),
            2..4 => members::request_with_member(world, Request::remove_member),
            _ => members::request_with_member(world, Request::transfer_leadership),
        }
        let pause_us = *world.rng.pick(&[0, MS, 20 * MS, 300 * MS]);
        world.run_to(world.now + pause_us)?;
    }
    if !world.run_until_true(world.now + limit_us, has_recovered)? {
        return violation(world, "do not recover from membership changes", limit_us);
    }
    Ok(())
}

fn violation(world: &SimWorld, what: &str, limit_us: u64) -> StepResult {
    let (limit_ms, nodes) = (limit_us / MS, world.describe());
    let what = format!("the running nodes {what} within {limit_ms} ms:\n{nodes}");
    world.verify(None, broken(&MAJORITY_SUFFICES, what))
}
