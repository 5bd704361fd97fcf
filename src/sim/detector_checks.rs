//! Checks the failure detector after the faults have ended. All nodes must agree that running
//! members are up, with their current boot id, and that stopped members are down.

use crate::cluster::Cluster;
use crate::sim::checker::{Property, broken};
use crate::types::liveness::MAX_RELAPSES;
use crate::types::membership::{Member, MemberRole};

use super::world::members;
use super::world::{FAILURE_TIMEOUT_US, SimWorld, StepResult};

/// Accuracy: running members are eventually marked up.
pub(crate) const ACCURATE: Property = Property {
    name: "Running Members Are Up",
    source: "Chandra and Toueg 1996, eventual accuracy",
};

/// Completeness: stopped members are eventually marked down.
pub(crate) const COMPLETE: Property = Property {
    name: "Stopped Members Are Down",
    source: "Chandra and Toueg 1996, strong completeness",
};

/// Maximum time until a running member is marked up. If it was declared down repeatedly, it must
/// first stay reachable for some time, at most `FAILURE_TIMEOUT_US << MAX_RELAPSES`.
const MAX_TIME_UNTIL_UP_US: u64 = (FAILURE_TIMEOUT_US << MAX_RELAPSES) + 4_000_000;
/// Maximum time until a stopped member is marked down. If it was the leader, this includes a few
/// elections.
const MAX_TIME_UNTIL_DOWN_US: u64 = 4_000_000;

/// Checks that all running members are marked up. Then stops a node without which the voters still
/// have a majority, and checks that it is marked down.
pub(super) fn check_detectors(world: &mut SimWorld) -> StepResult {
    let end = world.now + MAX_TIME_UNTIL_UP_US;
    if !world.run_until_true(end, all_agree)? {
        let what = format!("not within {} ms:\n{}", MAX_TIME_UNTIL_UP_US / 1_000, describe(world));
        return world.verify(None, broken(&ACCURATE, what));
    }
    let dispensable: Vec<usize> =
        (0..world.nodes.len()).filter(|node_index| is_dispensable(world, *node_index)).collect();
    if dispensable.is_empty() {
        return Ok(());
    }
    let stopped = *world.rng.pick(&dispensable);
    world.stop(stopped)?;
    // A new leader may still have the old address of a member, until one of them repeats a lookup.
    let limit_us = MAX_TIME_UNTIL_DOWN_US + world.name_service.max_recovery_us();
    let end = world.now + limit_us;
    if !world.run_until_true(end, all_agree)? {
        let what = format!("not within {} ms:\n{}", limit_us / 1_000, describe(world));
        return world.verify(None, broken(&COMPLETE, what));
    }
    Ok(())
}

fn leader(world: &SimWorld) -> Option<&Cluster> {
    world.leader().and_then(|leader| world.cluster(leader))
}

/// Returns whether the other voters have a majority without this member. A joining member counts as
/// a voter, because the leader may promote it just after it has stopped.
fn is_dispensable(world: &SimWorld, node_index: usize) -> bool {
    let Some(members) = leader(world).and_then(|cluster| cluster.members()) else { return false };
    let voters = members.voters().count();
    members.named(&world.nodes[node_index].name).is_some_and(|member| {
        let left = voters - usize::from(member.is_voter());
        let total = voters + usize::from(member.role == MemberRole::PromotingLearner);
        left > total / 2
    })
}

/// Returns whether every running member agrees on the correct liveness, boot id and tags of all members.
fn all_agree(world: &SimWorld) -> bool {
    let Some(members) = leader(world).and_then(|cluster| cluster.members()) else { return false };
    let mut nodes = (0..world.nodes.len())
        .filter(|node_index| members::is_member(world, *node_index))
        .filter_map(|node_index| world.cluster(node_index));
    let is_correct = |cluster: &Cluster, member: &Member| {
        let node_index = world.nodes.iter().position(|node| node.name == member.name);
        let liveness = cluster.liveness().get(&member.name);
        match node_index.and_then(|node_index| world.cluster(node_index)) {
            Some(node) => {
                liveness.is_some_and(|known| known.up && known.instance == node.raft().me())
                    && *cluster.liveness().tags(&member.name) == node.config().tags
            }
            None => liveness.is_none_or(|known| !known.up),
        }
    };
    nodes.all(|cluster| members.members.iter().all(|member| is_correct(cluster, member)))
}

fn describe(world: &SimWorld) -> String {
    let describe_node = |cluster: &Cluster| {
        let members = cluster.liveness().iter().map(|(name, known)| {
            let state = if known.up { "up" } else { "down" };
            format!("{name} {state} boot_id={:x} index={}", known.instance.boot_id.0, known.index)
        });
        let members: Vec<String> = members.collect();
        format!("boot_id={:x}; its members: {}", cluster.raft().me().boot_id.0, members.join(", "))
    };
    let lines = (0..world.nodes.len()).filter_map(|node_index| {
        Some(format!(
            "{}: {}",
            world.nodes[node_index].name,
            describe_node(world.cluster(node_index)?)
        ))
    });
    lines.chain([world.describe()]).collect::<Vec<_>>().join("\n")
}
