//! Nodes with different versions, as during a rolling upgrade, or with different cluster names.

use super::world::{MS, Plan, World};
use crate::cluster::Failure;
use crate::cluster::wire::message::{ConfChangeError, ConfChangeOutcome};
use crate::types::membership::versions::{
    ClusterVersions, FEATURE_LEVEL, SupportedVersions, VersionRange,
};
use crate::types::role::Role;

/// Returns the versions of a program that supports these feature levels.
fn versions(features: (u32, u32), program: u32) -> SupportedVersions {
    let features = VersionRange { oldest: features.0, newest: features.1 };
    SupportedVersions { features, program, ..SupportedVersions::default() }
}

/// Returns the versions that a node knows to be committed.
fn agreed(world: &World, node_index: usize) -> ClusterVersions {
    let members = world.protocol(node_index).members_agreed();
    members.expect("the node is a member").1.versions
}

/// Creates a cluster, starts one node with each of these versions, and waits for a leader.
fn started(plan: Plan, versions: &[SupportedVersions]) -> World {
    let mut world = World::new(plan);
    for (node_index, versions) in versions.iter().enumerate() {
        world.nodes[node_index].versions = *versions;
        world.start(node_index);
    }
    world.run_until(10_000 * MS, "a leader", World::is_settled);
    world.run_for(1_000 * MS);
    world
}

fn restart(world: &mut World, node_index: usize, versions: SupportedVersions) {
    world.crash(node_index);
    world.nodes[node_index].versions = versions;
    world.start(node_index);
    world.run_until(10_000 * MS, "a leader", World::is_settled);
    world.run_for(1_000 * MS);
}

/// The versions rise some seconds after the last node supports the new ones. Until then, each node
/// can return to the old program.
#[test]
fn versions_rise_when_all_members_support_them() {
    let (old, new) = (versions((5, 5), 3), versions((5, 6), 4));
    let mut world = started(Plan::voters(3).learners(1), &[old; 4]);
    let before = ClusterVersions { features: 5, program: 3 };
    for (node_index, versions) in [(0, new), (1, new), (1, old), (1, new), (2, new)] {
        restart(&mut world, node_index, versions);
        assert_eq!(agreed(&world, 0), before);
    }
    restart(&mut world, 3, new);
    assert_eq!(agreed(&world, 0), before, "a node may still return to the old program");
    world.run_for(10_000 * MS);
    let after = ClusterVersions { features: 6, program: 4 };
    assert!((0..4).all(|node_index| agreed(&world, node_index) == after));
}

#[test]
fn a_new_cluster_starts_at_the_highest_feature_level() {
    let world = started(Plan::voters(3), &[SupportedVersions::default(); 3]);
    assert_eq!(agreed(&world, 0).features, FEATURE_LEVEL);
}

#[test]
fn a_cluster_of_the_previous_release_rises_to_the_highest_feature_level() {
    let mut world = started(Plan::voters(3), &[versions((1, 5), 0); 3]);
    (0..3).for_each(|node_index| restart(&mut world, node_index, SupportedVersions::default()));
    assert_eq!(agreed(&world, 0).features, 5, "a node may still return to the previous release");
    world.run_until(12_000 * MS, "the rise", |it| agreed(it, 0).features == FEATURE_LEVEL);
}

/// Found by a review: learners have no node id in the bootstrap record, so their versions were
/// ignored. The learner then stopped.
#[test]
fn a_new_cluster_uses_the_versions_of_its_oldest_learner() {
    let (old, new) = (versions((5, 5), 1), versions((5, 6), 2));
    let mut world = started(Plan::voters(3).learners(1), &[new, new, new, old]);
    world.run_for(12_000 * MS);
    assert_eq!(agreed(&world, 0), ClusterVersions { features: 5, program: 1 });
    assert_eq!(world.protocol(3).failure(), None);
}

/// The voters would stop if the cluster used the feature level of this learner.
#[test]
fn a_new_cluster_ignores_a_learner_without_a_common_feature_level() {
    let (old, new) = (versions((5, 5), 1), versions((6, 7), 2));
    let mut world = World::new(Plan::voters(3).learners(1));
    world.expects_failures = true;
    for (node_index, versions) in [new, new, new, old].into_iter().enumerate() {
        world.nodes[node_index].versions = versions;
        world.start(node_index);
    }
    world.run_for(2_000 * MS);
    assert_eq!(agreed(&world, 0), ClusterVersions { features: 7, program: 2 });
}

#[test]
fn a_learner_that_stops_before_the_bootstrap_does_not_keep_the_versions_low() {
    let mut world = World::new(Plan::voters(3).learners(1));
    for (node, program) in world.nodes.iter_mut().zip([2, 2, 2, 1]) {
        node.versions = versions((5, 5), program);
    }
    world.start_nodes([0, 1, 3]);
    world.run_for(500 * MS);
    world.crash(3);
    // After a more recent answer, the leader would record the node id of the learner.
    world.run_for(1_500 * MS);
    world.start(2);
    world.run_for(15_000 * MS);
    assert_eq!(agreed(&world, 0).program, 2);
}

/// Somebody has started another instance of a member with an empty directory by mistake. It keeps
/// sending messages under this name, and the real member needs some time to answer the challenge.
#[test]
fn versions_rise_although_a_name_is_used_twice() {
    let mut world = started(Plan::voters(3).spares(1), &[versions((5, 5), 3); 3]);
    for node_index in 0..3 {
        restart(&mut world, node_index, versions((5, 5), 4));
    }
    world.faults.set_delay(40 * MS, 40 * MS);
    world.nodes[3].name = "c".to_string();
    world.start(3);
    world.run_for(20_000 * MS);
    assert_eq!(agreed(&world, 0).program, 4);
}

/// Operators decide when the cluster uses new formats.
#[test]
fn feature_level_does_not_exceed_the_config() {
    let mut world = World::new(Plan::voters(3));
    for node_index in 0..3 {
        world.nodes[node_index].versions = versions((5, 6), 0);
        world.nodes[node_index].max_feature_level = Some(5);
        world.start(node_index);
    }
    world.run_until(10_000 * MS, "a leader", World::is_settled);
    world.run_for(12_000 * MS);
    assert_eq!(agreed(&world, 0).features, 5);
    for node_index in 0..3 {
        world.nodes[node_index].max_feature_level = None;
        restart(&mut world, node_index, versions((5, 6), 0));
    }
    world.run_for(12_000 * MS);
    assert_eq!(agreed(&world, 0).features, 6);
}

/// A node stops if its program is too old, or if it does not support the feature level of the
/// cluster.
#[test]
fn a_node_with_an_old_program_stops_when_the_version_has_risen() {
    for old in [versions((5, 6), 3), versions((5, 5), 4), versions((7, 8), 4)] {
        let mut world = started(Plan::voters(3), &[versions((5, 6), 4); 3]);
        assert_eq!(agreed(&world, 0), ClusterVersions { features: 6, program: 4 });
        world.crash(2);
        world.nodes[2].versions = old;
        world.start(2);
        world.run_for(1_000 * MS);
        let failure = world.protocol(2).failure();
        assert!(matches!(failure, Some(Failure::UnsupportedVersions { .. })), "{failure:?}");
        assert_eq!(world.protocol(0).failure(), None);
        assert_eq!(world.protocol(1).failure(), None);
        restart(&mut world, 2, versions((6, 7), 5));
        assert_eq!(world.protocol(2).failure(), None);
    }
}

/// The cluster has no leader, so the node cannot learn the version from the log. A node without a
/// log only warns, because the single member that it reaches may be a leftover of another cluster.
#[test]
fn a_node_with_an_old_program_stops_without_a_leader() {
    for has_log in [true, false] {
        let mut world = started(Plan::voters(3), &[versions((5, 5), 4); 3]);
        world.run_for(11_000 * MS);
        assert_eq!(agreed(&world, 1).program, 4);
        world.crash(0);
        world.crash(2);
        match has_log {
            true => world.restore_old_disk(2, 1),
            false => world.erase_disk(2),
        }
        world.nodes[2].versions = versions((5, 5), 3);
        world.start(2);
        world.run_for(1_000 * MS);
        let failure = world.protocol(2).failure();
        let has_stopped = matches!(failure, Some(Failure::UnsupportedVersions { .. }));
        assert_eq!(has_stopped, has_log, "{failure:?}");
        let warnings = world.warnings(2);
        assert!(warnings.iter().any(|text| text.contains("only supports 3")), "{warnings:?}");
    }
}

fn warnings_of(world: &World, node_index: usize) -> Vec<String> {
    world.warnings(node_index).into_iter().map(String::from).collect()
}

/// Starts three nodes, of which the last one is incompatible. The others form a cluster without it.
/// Returns the warnings of the first and the last node.
fn warnings_after_exclusion(mut world: World) -> [Vec<String>; 2] {
    world.start_nodes(0..3);
    world.run_for(10_000 * MS);
    let cluster = |node_index| world.protocol(node_index).raft().hard_state().cluster;
    assert!(cluster(0).is_some() && cluster(0) == cluster(1));
    assert_eq!(cluster(2), None);
    [0, 2].map(|node_index| warnings_of(&world, node_index))
}

const REMEDY: &str = "stop all nodes, and start them with the same version of Kontiki";

/// Returns the warnings of `a` and of `c`, if only `c` has the protocol versions 10 to 11.
fn protocol_warnings() -> [Vec<String>; 2] {
    let warning = |name, theirs, own| {
        let reason = format!("supports the protocol versions {theirs}, and this node {own}");
        format!("ignores {name}, because it {reason}: {REMEDY}")
    };
    let of_c = ["a", "b"].map(|name| warning(name, "9", "10 to 11"));
    [vec![warning("c", "10 to 11", "9")], of_c.to_vec()]
}

#[test]
fn nodes_without_a_common_protocol_version_ignore_each_other() {
    let mut world = World::new(Plan { by_majority: true, ..Plan::voters(3) });
    world.nodes[2].versions.protocol = VersionRange { oldest: 10, newest: 11 };
    assert_eq!(warnings_after_exclusion(world), protocol_warnings());
}

#[test]
fn a_node_without_feature_level_5_is_ignored() {
    let mut world = World::new(Plan { by_majority: true, ..Plan::voters(3) });
    world.nodes[2].versions = versions((1, 4), 0);
    let [warnings, _] = warnings_after_exclusion(world);
    assert_eq!(warnings, [format!("ignores c, because it lacks feature level 5: {REMEDY}")]);
}

/// The members of a running cluster notify a node that returns with an incompatible version.
#[test]
fn both_sides_warn_about_a_member_without_a_common_protocol_version() {
    let mut world = World::new(Plan::voters(3));
    world.start_nodes(0..3);
    world.run_until(10_000 * MS, "a leader", World::is_settled);
    world.run_for(5_000 * MS);
    world.crash(2);
    world.nodes[2].versions.protocol = VersionRange { oldest: 10, newest: 11 };
    world.start(2);
    world.run_for(3_000 * MS);
    assert_eq!([0, 2].map(|node_index| warnings_of(&world, node_index)), protocol_warnings());
}

/// Found by a review: after a mistake was corrected, the same one caused no warning any more.
#[test]
fn a_member_that_becomes_incompatible_again_causes_another_warning() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let member = (leader + 1) % 3;
    let (compatible, newer) =
        (world.nodes[member].versions.protocol, VersionRange { oldest: 10, newest: 11 });
    let warnings = [newer, newer, compatible, newer].map(|protocol| {
        world.crash(member);
        world.nodes[member].versions.protocol = protocol;
        world.start(member);
        world.run_for(3_000 * MS);
        world.warnings(leader).iter().filter(|text| text.starts_with("ignores")).count()
    });
    assert_eq!(warnings, [1, 1, 1, 2]);
}

/// An address can be reassigned to a node of another cluster that has the same node names.
#[test]
fn nodes_of_clusters_with_different_names_ignore_each_other() {
    let mut world = World::new(Plan { by_majority: true, ..Plan::voters(3) });
    for (node, name) in world.nodes.iter_mut().zip(["orders", "orders", "payments"]) {
        node.cluster_name = Some(name.to_string());
    }
    assert_eq!(
        warnings_after_exclusion(world),
        [
            vec![
                "ignores c, because it belongs to the cluster \"payments\", and this node to \"orders\"",
            ],
            vec![
                "ignores a, because it belongs to the cluster \"orders\", and this node to \"payments\"",
                "ignores b, because it belongs to the cluster \"orders\", and this node to \"payments\"",
            ],
        ],
    );
}

/// After the last old node was removed, the version rises. This does not stop the removed node.
#[test]
fn a_removed_node_with_an_old_program_does_not_fail() {
    let (old, new) = (versions((5, 5), 3), versions((5, 5), 4));
    let mut world = started(Plan::voters(3), &[new, new, old]);
    assert_eq!(agreed(&world, 0).program, 3);
    world.remove(0, 2);
    world.run_for(12_000 * MS);
    assert_eq!(agreed(&world, 0).program, 4);
    assert_eq!(world.protocol(2).failure(), None);
    assert_eq!(world.role(2), Some(Role::Removed));
}

/// Until the version rises, each node can return to the old program.
#[test]
fn a_node_returns_to_the_old_program_while_the_last_one_is_upgraded() {
    let (old, new) = (versions((5, 5), 3), versions((5, 5), 4));
    let mut world = started(Plan::voters(5), &[new, new, new, new, old]);
    let leader = world.leader().expect("a leader");
    let back = (0..4).find(|node_index| *node_index != leader).expect("a follower");
    world.crash(back);
    world.crash(4);
    world.nodes[4].versions = new;
    world.start(4);
    world.run_for(500 * MS);
    world.nodes[back].versions = old;
    world.start(back);
    world.run_for(2_000 * MS);
    assert_eq!(world.protocol(back).failure(), None);
}

/// A member is stopped for its rollback shortly before the version would rise.
#[test]
fn the_version_does_not_rise_while_a_member_is_stopped() {
    let (old, new) = (versions((5, 5), 3), versions((5, 5), 4));
    let mut world = started(Plan::voters(3), &[old; 3]);
    for node_index in 0..3 {
        restart(&mut world, node_index, new);
    }
    world.run_for(7_000 * MS);
    let leader = world.leader().expect("a leader");
    let back = (leader + 1) % 3;
    world.crash(back);
    world.run_for(3_000 * MS);
    assert_eq!(agreed(&world, leader).program, 3);
    restart(&mut world, back, old);
    assert_eq!(world.protocol(back).failure(), None);
    restart(&mut world, back, new);
    world.run_for(10_000 * MS);
    assert_eq!(agreed(&world, leader).program, 4);
}

#[test]
fn a_node_with_an_old_program_is_not_added_and_replaces_no_member() {
    let mut world = started(Plan::voters(3).spares(1), &[versions((5, 5), 4); 3]);
    let before = world.protocol(0).members().cloned();
    world.erase_disk(2);
    for node_index in [2, 3] {
        world.nodes[node_index].versions = versions((5, 5), 3);
        world.start(node_index);
    }
    world.request_add(0, 3, false);
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::OldVersion));
    world.run_for(1_000 * MS);
    assert_eq!(world.protocol(0).members().cloned(), before);
}

/// The time in which all members support a version starts again after an outage, and after a
/// further upgrade.
#[test]
fn all_members_must_support_a_version_without_interruption() {
    for is_outage in [true, false] {
        let mut world = started(Plan::voters(3), &[versions((5, 5), 3); 3]);
        for (node_index, program) in [5, 5, 4].into_iter().enumerate() {
            restart(&mut world, node_index, versions((5, 5), program));
        }
        if is_outage {
            world.isolate(&[2]);
        }
        world.run_for(5_000 * MS);
        world.network.restore_all_links();
        restart(&mut world, 2, versions((5, 5), if is_outage { 4 } else { 5 }));
        world.run_for(5_000 * MS);
        assert_eq!(agreed(&world, 0).program, 3, "outage: {is_outage}");
    }
}

/// A voter would stop if the cluster used the feature level of the learner or of the config.
#[test]
fn a_new_cluster_uses_a_feature_level_that_all_voters_support() {
    for (first_voter, limit) in [((5, 6), None), ((6, 7), Some(5))] {
        let mut world = World::new(Plan::voters(2).learners(1));
        world.nodes[0].max_feature_level = limit;
        for (node, features) in world.nodes.iter_mut().zip([first_voter, (6, 7), (5, 5)]) {
            node.versions = versions(features, 1);
        }
        world.start_nodes(0..3);
        world.run_for(1_000 * MS);
        assert_eq!(agreed(&world, 0).features, 6, "limit {limit:?}");
    }
}

/// An unverified instance uses the name of a voter during the bootstrap, for example in a delayed
/// `Hello`. The voters would stop if the cluster used a feature level that they do not support.
#[test]
fn a_new_cluster_uses_the_versions_of_its_voters_although_a_name_is_used_twice() {
    let mut world = World::new(Plan::voters(3));
    world.nodes.iter_mut().for_each(|node| node.versions = versions((6, 7), 4));
    world.start_nodes(0..3);
    while world.protocol(0).members().is_none() {
        for name in ["b", "c"] {
            world.forge_claim(0, name, 1).expect("a valid `Hello`");
        }
        match world.take_first_messages(1, |_| true).pop() {
            Some(flight) => world.arrive(flight),
            None => world.run_for(MS / 2),
        }
    }
    let members = world.protocol(0).members().expect("a cluster");
    assert_eq!(members.versions, ClusterVersions { features: 7, program: 4 });
}
