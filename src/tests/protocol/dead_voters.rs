//! Clusters in which a voter never returns. The others must continue without it. The simulator
//! tests this only at the end of a run (`sim::nemesis::minority_down`).

use super::world::{MS, Plan, World};
use crate::cluster::wire::message::{ConfChangeError, ConfChangeOutcome};
use crate::sim::SimRng;
use crate::sim::harness::SECOND;
use crate::tests::size::by_size;
use crate::types::membership::ConfChange;
use crate::types::membership::MemberRole;

/// Found by a review: the leader counted the joining voter, and then put a membership in force whose
/// only other voter was dead. The removal has to wait for the promotion.
#[test]
fn a_joining_voter_does_not_stand_in_for_a_dead_one() {
    for removed in [0, 2] {
        let mut world = World::with_spares(1);
        world.start(3);
        world.crash(1);
        world.request_add(0, 3, true);
        let has_joined = |world: &World| world.protocol(3).raft().hard_state().cluster.is_some();
        world.run_until(SECOND, "d to join", has_joined);
        world.nodes[3].holds_writes = true;
        world.propose(0, "x");
        world.run_for(SECOND);
        assert_eq!(world.role_in_log(0, "d"), Some(MemberRole::PromotingLearner));

        world.request_removal(2, removed);
        world.run_for(100 * MS);
        world.nodes[3].holds_writes = false;
        while world.complete(3) {}
        world.run_for(SECOND);
        world.run_until(SECOND, "a leader that commits", World::has_committed_all);
        assert_eq!(world.role_in_log(3, "d"), Some(MemberRole::Voter));
        assert_eq!(world.role_in_log(3, &world.nodes[removed].name), None);
    }
}

/// Found by a review: b answers after the request, and fails while the request waits for the commit
/// of another change.
#[test]
fn a_removal_that_has_waited_does_not_rely_on_an_old_contact() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
    world.run_for(SECOND);
    [0, 2].into_iter().for_each(|node| world.nodes[node].holds_writes = true);
    world.restart_with_empty_log(3);
    world.run_until(SECOND, "the replacement of d", |world| !world.protocol(0).may_start_change());
    world.request_removal(0, 2);
    world.run_for(100 * MS);
    world.crash(1);
    world.run_for(800 * MS);
    [0, 2].into_iter().for_each(|node| world.nodes[node].holds_writes = false);
    world.run_for(SECOND);
    assert_eq!(world.role_in_log(0, "c"), Some(MemberRole::Voter));
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::NoMajorityLeft));
}

/// Found by a review: without c, b would need the vote of a, which cannot store it.
#[test]
fn a_leader_whose_disk_hangs_does_not_count_itself_for_a_removal() {
    let mut world = World::with_spares(0);
    world.run_for(SECOND);
    world.nodes[0].holds_writes = true;
    world.propose(0, "x");
    world.request_removal(0, 2);
    world.run_until(5 * SECOND, "another leader", |world| matches!(world.leaders()[..], [1 | 2]));
    assert_eq!(world.role_in_log(1, "c"), Some(MemberRole::Voter));
}

#[test]
fn a_removal_waits_for_disks_that_are_only_slow() {
    let mut world = World::with_spares(0);
    world.run_for(SECOND);
    world.write_us = (800 * MS, 800 * MS);
    world.propose(0, "x");
    world.remove(0, 2);
}

/// Found by a review: the member with the lowest node id got the whole rate. Here, a snapshot takes
/// ten seconds, and nothing is committed until c has it.
#[test]
fn learners_do_not_delay_the_snapshot_of_a_voter() {
    for seed in 0..4 {
        let plan = Plan::voters(3).learners(4).seed(seed);
        let plan = Plan { state_bytes: 1_000_000, snapshot_rate: Some(100_000), ..plan };
        let (mut world, leader) = World::bootstrapped(plan);
        assert_eq!(leader, 0);
        world.isolate(&[0, 1]);
        world.run_for(4 * SECOND);
        world.propose(0, "x");
        world.run_for(50 * MS);
        assert!(world.compact(0));
        world.network.restore_all_links();
        world.run_for(200 * MS);
        world.crash(1);
        world.propose(0, "y");
        world.run_until(12 * SECOND, "a commit", World::has_committed_all);
    }
}

/// Kills a voter. Then changes the members at random, while other nodes restart or are isolated.
/// Returns the cluster after these faults have ended.
fn after_random_changes(seed: u64) -> World {
    const NODES: usize = 5;
    let mut rng = SimRng::new(seed ^ 0x55aa);
    let voters = rng.between(3, NODES as u64) as usize;
    let plan = Plan::voters(voters).learners(NODES - voters).seed(seed);
    let (mut world, _) = World::bootstrapped(plan);
    world.faults.set_delay(MS, *rng.pick(&[1, 5, 20]) * MS);
    world.write_us = (0, *rng.pick(&[0, 5, 100]) * MS);
    world.run_for(500 * MS);
    let dead = rng.between(0, voters as u64 - 1) as usize;
    world.crash(dead);
    world.run_for(50 * MS);
    for _ in 0..60 {
        let [node, other] = [(); 2].map(|()| rng.between(0, NODES as u64 - 1) as usize);
        let asked = world.leader().unwrap_or(node);
        let name = world.nodes[other].name.clone();
        match rng.between(0, 13) {
            0..=2 => _ = world.request_change(asked, world.add_request(other, true)),
            3..=5 if other != dead => _ = world.request_change(asked, ConfChange::Remove { name }),
            6 => _ = world.request_change(asked, ConfChange::Transfer { to: name }),
            7 => _ = world.propose(asked, "x"),
            8 => _ = world.compact(node),
            9 if node != dead => world.restart(node),
            10 => world.isolate(&[node]),
            11 => _ = world.read(node),
            _ => world.network.restore_all_links(),
        }
        world.run_for(*rng.pick(&[1, 10, 40, 300]) * MS);
    }
    world.network.restore_all_links();
    world.run_for(SECOND);
    world
}

#[test]
fn random_changes_never_make_a_dead_voter_necessary() {
    let seeds = by_size(20, 2_000);
    for seed in 0..seeds {
        let mut world = after_random_changes(seed);
        world.run_until(20 * SECOND, "a leader, followed by all", World::is_settled);
    }
}
