//! Members that return after a failure: when they are declared up, and which changes they report.

use super::detector::{
    TIMEOUT, all_up, is_up, liveness_changes, liveness_changes_of, wait_for_liveness,
    wait_for_liveness_except,
};
use super::world::{MS, Plan, World};

/// A restart is a failure, even if it is shorter than the failure timeout.
#[test]
fn a_restart_is_reported_as_down_and_up() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    for restarted in [(leader + 1) % 3, 3] {
        let before = liveness_changes_of(&world, leader, restarted).len();
        world.crash(restarted);
        world.run_for(20 * MS);
        world.start(restarted);
        world.run_until(2_000 * MS, "its new instance to be up", |world| {
            liveness_changes_of(world, leader, restarted).len() == before + 2
        });
        assert_eq!(liveness_changes_of(&world, leader, restarted)[before..], [false, true]);
        wait_for_liveness(&mut world, restarted, true);
        assert!(world.protocol(restarted).fencing_token().is_some());
    }
    // The old leader returns as the leader or as a follower.
    let watcher = (leader + 1) % 3;
    world.run_for(7_000 * MS);
    let before = liveness_changes_of(&world, watcher, leader).len();
    world.restart(leader);
    world.run_until(3_000 * MS, "its new instance to be up", |world| {
        liveness_changes_of(world, watcher, leader).len() == before + 2
    });
    assert_eq!(liveness_changes_of(&world, watcher, leader)[before..], [false, true]);
}

/// Each relapse doubles the time that a member must be reachable before it is declared up, up to a
/// limit. The counter is reset after the member has been up for a long time.
#[test]
fn relapses_increase_the_time_until_a_member_is_up() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    let restart = |world: &mut World| {
        world.crash(3);
        wait_for_liveness(world, 3, false);
        world.start(3);
        wait_for_liveness(world, 3, true)
    };
    let steady: Vec<u64> = (0..8).map(|_| restart(&mut world) / TIMEOUT).collect();
    assert_eq!(steady, [0, 2, 4, 8, 16, 32, 32, 32]);
    world.run_for(7_000 * MS);
    assert_eq!(restart(&mut world) / TIMEOUT, 0);
    assert_eq!(world.leaders(), [leader]);
}

/// A new leader knows how long the previous one was up, so the first failure of a leader does not
/// count as a relapse.
#[test]
fn the_first_failure_of_a_leader_is_not_a_relapse() {
    let (mut world, leader) = all_up(Plan::voters(3));
    world.crash(leader);
    wait_for_liveness(&mut world, leader, false);
    let agreed = world.protocol((leader + 1) % 3).liveness().get(&world.nodes[leader].name);
    assert_eq!(agreed.map(|agreed| agreed.relapses), Some(0));
}

/// A member that lost its log returns with a new node id under the same name. The old instance is
/// declared down, and the new one is declared up when it replies reliably.
#[test]
fn a_replaced_instance_is_down() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let lost = (leader + 1) % 3;
    let before = liveness_changes_of(&world, leader, lost).len();
    world.restart_with_empty_log(lost);
    let node_id = world.nodes[lost].node_id;
    world.run_until(3_000 * MS, "the new instance to be up", |world| {
        let agreed = world.protocol(leader).liveness().get(&world.nodes[lost].name);
        agreed.is_some_and(|agreed| agreed.up && agreed.instance.node_id == node_id)
    });
    assert_eq!(liveness_changes_of(&world, leader, lost)[before..], [false, true]);
    world.crash(lost);
    wait_for_liveness(&mut world, lost, false);
}

/// A node that was isolated reports all liveness changes that it missed, in order. After a
/// snapshot, it reports only the current state.
#[test]
fn a_returning_node_reports_the_changes_that_it_missed() {
    for compacts in [false, true] {
        let (mut world, leader) = all_up(Plan::voters(5).learners(1));
        let (away, dead, restarted) = ((leader + 1) % 5, (leader + 2) % 5, 5);
        world.isolate(&[away]);
        wait_for_liveness_except(&mut world, away, away, false);
        world.crash(restarted);
        wait_for_liveness_except(&mut world, away, restarted, false);
        world.start(restarted);
        wait_for_liveness_except(&mut world, away, restarted, true);
        world.crash(dead);
        wait_for_liveness_except(&mut world, away, dead, false);
        if compacts {
            // The leader does not keep its log for a member that is away for a long time.
            world.run_for(4_000 * MS);
            assert!(world.compact(leader));
        }
        let before = liveness_changes(&world, away).len();
        world.network.restore_all_links();
        let caught_up = |world: &World| {
            world.protocol(away).raft().commit_index()
                == world.protocol(leader).raft().commit_index()
                && is_up(world, leader, away) == Some(true)
        };
        world.run_until(10_000 * MS, "it to be up", caught_up);
        let (all, missed) =
            (liveness_changes(&world, leader), &liveness_changes(&world, away)[before..]);
        assert_eq!(compacts, world.installs > 0);
        if compacts {
            let present = |node_index: usize| {
                let agreed =
                    world.protocol(leader).liveness().get(&world.nodes[node_index].name).unwrap();
                (world.nodes[node_index].name.clone(), agreed.up, agreed.index.0)
            };
            assert_eq!(missed[1..3], [present(restarted), present(dead)]);
        } else {
            assert_eq!(missed, &all[all.len() - missed.len()..]);
            assert_eq!(missed.len(), 5);
        }
        assert!(missed.is_sorted_by_key(|(_, _, index)| *index));
        let liveness = |node_index: usize| world.protocol(node_index).liveness().clone();
        assert_eq!(liveness(away), liveness(leader));
    }
}

/// Found by a review: the silence after its last reply counted as time in which it was reachable.
#[test]
fn a_member_that_answered_briefly_and_died_is_not_marked_up() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    world.isolate(&[3]);
    wait_for_liveness_except(&mut world, 3, 3, false);
    let before = liveness_changes_of(&world, leader, 3).len();
    world.network.restore_all_links();
    world.run_for(TIMEOUT / 2);
    world.crash(3);
    assert_eq!(is_up(&world, leader, 3), Some(false));
    world.run_for(1_000 * MS);
    assert_eq!(liveness_changes_of(&world, leader, 3)[before..], [false; 0], "changes while dead");
}

/// Found by a review: a leader that had just restarted took all entries in its log for new ones. So
/// the waiting time doubled, although the member had been up for long each time.
#[test]
fn rare_rolling_restarts_are_not_relapses() {
    let (mut world, _) = all_up(Plan::voters(3).learners(1));
    let mut timeouts_until_up = Vec::new();
    for _ in 0..3 {
        for voter in 0..3 {
            world.restart(voter);
            world.run_until(20_000 * MS, "its token", |world| {
                world.protocol(voter).fencing_token().is_some() && world.is_settled()
            });
        }
        world.crash(3);
        wait_for_liveness(&mut world, 3, false);
        world.start(3);
        timeouts_until_up.push(wait_for_liveness(&mut world, 3, true) / TIMEOUT);
        world.run_for(10_000 * MS);
    }
    assert_eq!(timeouts_until_up, [0; 3]);
}
