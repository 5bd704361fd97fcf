//! A leader that may have missed messages suspends failure detection for a while.

use super::detector::{TIMEOUT, all_up, is_up, liveness_changes, wait_for_liveness};
use super::liveness::others;
use super::world::{MS, Plan, World};

/// Pitfall overload-looks-like-failure: a leader that was suspended, or whose clock jumped, has not
/// heard from any member for a while. This is its own fault, so it declares no member down.
#[test]
fn a_suspended_leader_declares_no_member_down() {
    for suspended in [300, 1_000, 10_000] {
        let (mut world, leader) = all_up(Plan::voters(3).learners(1));
        let before = liveness_changes(&world, leader).len();
        // The second jump comes shortly after the first suspension of detection has ended.
        for pause in [0, 250 * MS] {
            world.run_for(pause);
            world.nodes[leader].clock_offset += suspended * MS;
            world.run_for(MS);
        }
        world.run_for(2_000 * MS);
        for node_index in 0..4 {
            assert_eq!(liveness_changes(&world, node_index).len(), before, "after {suspended} ms");
        }
    }
}

/// All nodes are suspended at the same time, for example by a backup of their virtual machines. The
/// leader continues after the others, and finds a new leader. The suspension does not count as its
/// silence.
#[test]
fn a_leader_that_resumes_last_is_not_declared_down() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let before = liveness_changes(&world, others(leader)[0]).len();
    world.nodes.iter_mut().for_each(|node| node.clock_offset += 5_000 * MS);
    world.isolate(&[leader]);
    let is_elected = |world: &World| world.leaders().iter().any(|node| *node != leader);
    world.run_until(1_000 * MS, "another leader", is_elected);
    world.run_for(100 * MS);
    world.network.restore_all_links();
    world.run_for(1_000 * MS);
    assert_eq!(liveness_changes(&world, others(leader)[0]).len(), before);
}

/// A leader whose detector runs late may have missed messages. It suspends detection for one
/// failure timeout, although it has contact with most members.
#[test]
fn a_leader_that_runs_late_suspends_detection() {
    for late in [false, true] {
        let (mut world, leader) = all_up(Plan::voters(3).learners(1));
        let before = liveness_changes(&world, leader).len();
        world.disconnect(leader, &[3]);
        world.run_for(TIMEOUT - 10 * MS);
        if late {
            world.nodes[leader].clock_offset += 60 * MS;
        }
        world.run_for(60 * MS);
        world.network.restore_all_links();
        world.run_for(1_000 * MS);
        assert_eq!(liveness_changes(&world, leader).len() == before, late);
    }
}

/// A leader also suspends detection if most members fall silent at once, because its own connection
/// is the likely cause. The silence of exactly half of the members does not suspend it.
#[test]
fn a_leader_that_loses_most_members_suspends_detection() {
    for most in [false, true] {
        let (mut world, leader) = all_up(Plan::voters(3).learners(4));
        let before = liveness_changes(&world, leader).len();
        world.disconnect(leader, if most { &[3, 4, 5, 6] } else { &[3, 4, 5] });
        world.run_for(TIMEOUT - 10 * MS);
        world.network.restore_all_links();
        world.disconnect(leader, &[3]);
        world.run_for(80 * MS);
        world.network.restore_all_links();
        world.run_for(1_000 * MS);
        assert_eq!(liveness_changes(&world, leader).len() == before, most);
    }
}

/// Members that are already down are no reason to suspend detection. The next failure is detected
/// in time.
#[test]
fn members_that_are_down_do_not_suspend_detection() {
    let (mut world, _) = all_up(Plan::voters(3).learners(5));
    (3..7).for_each(|dead| world.crash(dead));
    for dead in 3..7 {
        wait_for_liveness(&mut world, dead, false);
    }
    for _ in 0..4 {
        world.run_for(2_000 * MS);
        world.crash(7);
        let took = wait_for_liveness(&mut world, 7, false);
        assert!(took <= TIMEOUT + 50 * MS, "it was declared down after {took} us");
        world.start(7);
        wait_for_liveness(&mut world, 7, true);
    }
}

/// The suspension ends: a leader that is always late still declares failed members down.
#[test]
fn the_suspension_of_detection_ends() {
    let (mut world, leader) = all_up(Plan::voters(5));
    let dead = (leader + 1) % 5;
    world.crash(dead);
    for _ in 0..40 {
        world.run_for(20 * MS);
        world.nodes[leader].clock_offset += 70 * MS;
    }
    assert_eq!(is_up(&world, leader, dead), Some(false));
    let mut others = (0..5).filter(|member| *member != dead);
    assert!(others.all(|member| is_up(&world, leader, member) == Some(true)));
}
