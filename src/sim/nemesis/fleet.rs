//! Replaces workers and changes priorities, and checks that both take effect after the faults.

use crate::sim::checker::{Property, broken};
use crate::types::membership::MemberRole;

use super::super::harness::{MILLISECOND as MS, SECOND};
use super::super::world::{SimWorld, StepResult, members};
use super::{MAX_RECOVERY_US, Nemesis, max_snapshot_pause_us};

/// A worker that starts joins through any member. It joins again if the leader removes it.
pub(crate) const WORKERS_JOIN: Property =
    Property { name: "Workers Join", source: "design goal: one running member is enough" };

/// The voter with the highest priority eventually leads.
pub(crate) const PREFERRED_LEADS: Property =
    Property { name: "The Preferred Voter Leads", source: "Raft thesis §3.10" };

/// Time for which a worker is cut off at most. It is longer than `Scenario::remove_after_us`.
const MAX_CUT_OFF_US: u64 = 3 * SECOND;
/// Time between two challenges from one learner to another. A worker whose only contact is a learner
/// that has moved reaches it with the second one.
const LEARNER_INTERVAL_US: u64 = 8 * SECOND;
/// Covers the time for which a transfer holds, and the pauses after three failed handovers.
const MAX_HANDOVER_US: u64 = 120 * SECOND;

impl Nemesis {
    /// Crashes a worker. Another one with the same name and an empty log takes its place.
    pub(super) fn replace_worker(&mut self, world: &mut SimWorld) {
        let workers: Vec<usize> = world.scenario.workers().collect();
        if let Some(&worker) = (!workers.is_empty()).then(|| world.rng.pick(&workers))
            && world.running(worker).is_some()
        {
            world.trace_node(worker, || "is replaced by a new worker".to_string());
            self.lose_log(world, worker);
        }
    }

    /// Restarts a node with a random priority.
    pub(super) fn change_priority(&mut self, world: &mut SimWorld, node: usize) -> StepResult {
        choose_priority(world, node);
        self.start_at[node] = world.now + world.rng.between(0, 500 * MS);
        world.resign(node)
    }
}

/// Sets the priority for the next start of a node.
pub(super) fn choose_priority(world: &mut SimWorld, node: usize) {
    let priority = *world.rng.pick(&[0, 0, 1, 2, 100]);
    world.nodes[node].priority = priority;
    world.trace_node(node, || format!("gets priority {priority}"));
}

/// Restarts each worker that has no vote, sometimes with an empty log. Its file names only one member.
/// Then cuts it off until the leader has removed it.
pub(super) fn check_joins(world: &mut SimWorld) -> StepResult {
    for worker in world.scenario.workers() {
        let Some(members) = world.leader().and_then(|it| world.cluster(it)?.members()) else {
            continue;
        };
        let role_of = |node: usize| members.named(&world.nodes[node].name).map(|it| it.role);
        if role_of(worker).is_some_and(|role| role != MemberRole::Learner) {
            continue;
        }
        let is_contact = |node: &usize| *node != worker && role_of(*node).is_some();
        let contacts: Vec<usize> = (0..world.nodes.len()).filter(is_contact).collect();
        let learners = Vec::from_iter(
            contacts.iter().copied().filter(|it| role_of(*it) == Some(MemberRole::Learner)),
        );
        let contact = *world.rng.pick(&contacts);
        let is_moved_learner =
            learners.contains(&contact) && world.sites[contact] as usize != contact;
        let delay_us = if is_moved_learner { LEARNER_INTERVAL_US } else { 0 };
        world.nodes[worker].only_peer = Some(contact);
        world.stop(worker)?;
        if world.rng.permille(500) {
            world.lose_log(worker);
            world.nodes[worker].machine_storage = Default::default();
        }
        world.start(worker)?;
        await_join(world, worker, delay_us)?;
        if world.scenario.remove_after_us().is_some() {
            // Until it is up, the worker still asks to join as a new one.
            let is_up = |world: &SimWorld| {
                world.cluster(worker).is_some_and(|it| it.fencing_token().is_some())
            };
            world.run_until_true(world.now + MAX_CUT_OFF_US, is_up)?;
            world.trace_node(worker, || "is cut off until its removal".to_string());
            (0..world.nodes.len()).for_each(|other| world.network.disconnect(worker, other));
            let is_removed = |world: &SimWorld| !members::is_member(world, worker);
            world.run_until_true(world.now + MAX_CUT_OFF_US, is_removed)?;
            world.network.restore_all_links();
            await_join(world, worker, delay_us)?;
        }
    }
    Ok(())
}

fn await_join(world: &mut SimWorld, worker: usize, delay_us: u64) -> StepResult {
    let limit_us = MAX_RECOVERY_US
        + delay_us
        + max_snapshot_pause_us(world)
        + world.name_service.max_recovery_us();
    let has_joined = |world: &SimWorld| members::is_member(world, worker) && world.is_settled();
    if world.run_until_true(world.now + limit_us, has_joined)? {
        return Ok(());
    }
    let what = format!("not within {} ms:\n{}", limit_us / MS, world.describe());
    world.verify(Some(worker), broken(&WORKERS_JOIN, what))
}

pub(super) fn check_priorities(world: &mut SimWorld) -> StepResult {
    let is_best = |world: &SimWorld| {
        let Some(leader) = world.leader().and_then(|it| world.cluster(it)) else { return false };
        let is_voter = |node_id| leader.members().is_some_and(|members| members.is_voter(node_id));
        let nodes = (0..world.nodes.len()).filter_map(|node| world.cluster(node));
        let mut voters = nodes.filter(|node| is_voter(node.raft().me().node_id));
        voters.all(|voter| voter.config().priority <= leader.config().priority)
    };
    if world.run_until_true(world.now + MAX_HANDOVER_US, is_best)? {
        return Ok(());
    }
    let what = format!("not within {} ms:\n{}", MAX_HANDOVER_US / MS, world.describe());
    world.verify(None, broken(&PREFERRED_LEADS, what))
}
