//! Voters whose logs contain an outdated membership, or one that is never committed. They must
//! still find the leader, or a candidate that needs their vote. A review found these cases.

use super::world::{Flight, MS, Plan, World};
use crate::cluster::wire::message::Message;
use crate::sim::harness::SECOND;
use crate::types::membership::MemberRole;

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const D: usize = 3;
const E: usize = 4;
const F: usize = 5;

fn wait_until_it_follows(world: &mut World, node: usize, leader: usize) {
    let leader = Some(world.nodes[leader].node_id);
    let follows = |world: &World| world.protocol(node).raft().leader() == leader;
    world.run_until(5 * SECOND, "the node to follow the leader", follows);
}

fn make_leader(world: &mut World, node: usize) {
    world.run_until(5 * SECOND, "a leader that commits", World::has_committed_all);
    world.run_for(100 * MS);
    if let Some(leader) = world.leader().filter(|leader| *leader != node) {
        world.request_transfer(leader, node);
        world.run_until(SECOND, "the transfer", |world| world.leader() == Some(node));
        world.run_for(100 * MS);
    }
}

/// Removes c, adds it again with the log that was replaced, and makes it the leader.
fn add_replaced_log_again(world: &mut World, leader: usize) {
    world.remove(leader, C);
    world.crash(C);
    world.restore_lost_disk(C);
    world.start(C);
    world.add(leader, C, true);
    make_leader(world, C);
}

/// The isolated leader appends a membership. The others add d at a lower index, and d takes over.
#[test]
fn an_uncommitted_membership_does_not_hide_a_committed_one() {
    let mut world = World::with_spares(2);
    world.start_nodes([D, E]);
    world.isolate(&[A, E]);
    for _ in 0..10 {
        world.propose(A, "lost");
    }
    world.request_add(A, E, false);
    world.run_until(200 * MS, "a to add e", |world| world.role_in_log(A, "e").is_some());
    world.crash(E);
    world.run_for(SECOND);
    make_leader(&mut world, B);
    world.add(B, D, true);
    make_leader(&mut world, D);
    world.network.restore_all_links();
    wait_until_it_follows(&mut world, A, D);
}

/// Somebody starts c with an empty directory by mistake. Only the leader a gets the entry that
/// replaces c. Then c is started with its own directory, and takes over.
#[test]
fn an_uncommitted_replacement_does_not_hide_the_leader() {
    for restarts in [false, true] {
        let mut world = World::with_spares(0);
        world.run_for(SECOND);
        let node_id = world.nodes[C].node_id;
        world.isolate(&[B]);
        world.restart_with_empty_log(C);
        let is_replaced = |world: &World| world.protocol(A).members().unwrap().was_removed(node_id);
        world.run_until(200 * MS, "the replacement", is_replaced);
        world.network.restore_all_links();
        world.isolate(&[A]);
        world.crash(C);
        world.restore_lost_disk(C);
        world.start(C);
        world.run_for(SECOND);
        make_leader(&mut world, C);
        if restarts {
            world.restart(A);
        }
        world.network.restore_all_links();
        wait_until_it_follows(&mut world, A, C);
    }
}

/// While b is isolated, c is removed, added again with the log that was replaced, and takes over.
#[test]
fn a_voter_follows_a_replaced_node_id_that_was_added_again() {
    for restarts in [false, true] {
        let (mut world, _) = World::bootstrapped(Plan::voters(4));
        world.restart_with_empty_log(C);
        world.run_for(2 * SECOND);
        world.isolate(&[B]);
        add_replaced_log_again(&mut world, A);
        if restarts {
            world.restart(B);
        }
        world.network.restore_all_links();
        wait_until_it_follows(&mut world, B, C);
    }
}

/// c misses its promotion and the addition of d. Then the leader a dies. Only d can be elected, and
/// it needs the vote of c. After a restart, b does not know that its membership is committed.
#[test]
fn a_voter_that_missed_its_promotion_finds_the_candidate() {
    let (mut world, _) = World::bootstrapped(Plan::voters(2).learners(1).spares(1));
    world.run_for(SECOND);
    world.request_add(A, C, true);
    let is_promoted = |world: &World| world.role_in_log(A, "c") == Some(MemberRole::Voter);
    world.run_until(SECOND, "the promotion", is_promoted);
    world.isolate(&[C]);
    world.wait_until_done(A);
    world.add(A, D, true);
    world.run_for(100 * MS);
    world.isolate(&[A, D]);
    world.disconnect(C, &[B]);
    world.propose(A, "only d gets this");
    world.run_for(5 * MS);
    world.crash(A);
    world.restart(B);
    world.network.restore_all_links();
    wait_until_it_follows(&mut world, C, D);
}

/// c is isolated while d and e are added. Then a and b die, so no peer can tell c about the new
/// voters. The guide describes this case.
#[test]
fn a_voter_that_knows_no_running_member_needs_a_current_config_file() {
    let mut world = World::with_spares(2);
    world.start_nodes([D, E]);
    world.isolate(&[C]);
    world.add(A, D, true);
    world.add(A, E, true);
    world.run_for(SECOND);
    world.crash(A);
    world.crash(B);
    world.run_for(5 * MS);
    world.network.restore_all_links();
    assert!(!world.runs_until(5 * SECOND, &World::has_committed_all));

    world.plan = Plan::voters(5);
    world.restart(C);
    world.run_until(5 * SECOND, "a leader that commits", World::has_committed_all);
}

/// c is isolated while e and f are added. Then a and b die, and the learner d restarts. Only d can
/// tell c about the new voters, but it does not know that its membership is committed.
#[test]
fn a_restarted_learner_tells_a_voter_about_new_members() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1).spares(2));
    world.run_for(SECOND);
    world.isolate(&[C]);
    world.add(A, E, true);
    world.add(A, F, true);
    world.run_for(SECOND);
    world.crash(A);
    world.crash(B);
    world.restart(D);
    world.run_for(5 * MS);
    world.network.restore_all_links();
    world.run_until(5 * SECOND, "a leader that commits", World::has_committed_all);
}

/// The isolated leader a appends a membership at a high index, sends it to b as a newer log, and
/// dies. The others add a replaced node id of c again at a lower index, and c takes over.
#[test]
fn the_newer_log_of_a_dead_node_does_not_hide_a_committed_membership() {
    const SPARE: usize = 7;
    let (mut world, _) = World::bootstrapped(Plan::voters(7).spares(1));
    world.restart_with_empty_log(C);
    world.run_for(2 * SECOND);
    world.isolate(&[A, SPARE]);
    world.isolate(&[B]);
    for _ in 0..20 {
        world.propose(A, "lost");
    }
    world.request_add(A, SPARE, false);
    world.run_until(200 * MS, "a to add h", |world| world.role_in_log(A, "h").is_some());
    world.crash(SPARE);
    world.run_for(SECOND);
    world.network.restore_all_links();
    world.isolate(&[A, B]);
    world.run_for(2 * SECOND);
    world.crash(A);
    make_leader(&mut world, D);
    add_replaced_log_again(&mut world, D);
    world.network.restore_all_links();
    wait_until_it_follows(&mut world, B, C);
}

fn expect_no_log_summary(world: &mut World, duration_us: u64) {
    let end = world.now + duration_us;
    while world.advance(end) {
        let is_summary = |flight: &Flight| matches!(flight.envelope.message, Message::NewerLog(_));
        assert!(world.take_messages(is_summary).is_empty());
    }
}

/// A summary of the log is only useful if no leader can be elected.
#[test]
fn a_learner_sends_no_summary_of_its_log_when_it_starts() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
    world.run_for(10 * SECOND);
    world.restart(D);
    expect_no_log_summary(&mut world, SECOND);
}

/// Learners have no vote, and a cluster may have hundreds of them.
#[test]
fn learners_send_each_other_no_summaries_of_their_logs() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(2));
    [A, B, C].into_iter().for_each(|voter| world.crash(voter));
    world.run_for(10 * MS);
    world.restart(D);
    world.restart(E);
    expect_no_log_summary(&mut world, 20 * SECOND);
    assert!(world.protocol(D).heard_at(world.nodes[E].node_id).is_some());
}

/// Starts the learner d with its replaced log. Returns whether a verifies it within 100 ms.
fn verifies_replaced_learner(world: &mut World) -> bool {
    world.crash(D);
    world.restore_lost_disk(D);
    world.start(D);
    world.run_for(100 * MS);
    world.protocol(A).heard_at(world.nodes[D].node_id).is_some()
}

#[test]
fn a_replaced_node_id_is_verified_only_without_a_leader_and_a_commit() {
    for (is_committed, has_leader) in [(false, false), (false, true), (true, false)] {
        let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
        world.run_for(SECOND);
        let node_id = world.nodes[D].node_id;
        if !is_committed {
            world.isolate(&[A, D]);
        }
        world.restart_with_empty_log(D);
        world.run_for(50 * MS);
        assert!(world.protocol(A).members().unwrap().was_removed(node_id));
        world.isolate(&[A, D]);
        if !has_leader {
            world.run_for(SECOND);
        }
        assert_eq!(verifies_replaced_learner(&mut world), !is_committed && !has_leader);
        assert_eq!(world.protocol(A).raft().leads(), has_leader);
    }
}
