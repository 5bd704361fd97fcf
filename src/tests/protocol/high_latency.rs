//! Slow networks and disks with the default election timeout of 150 to 300 ms.
//! Pitfall: slow-disk-or-network.

use super::world::{MS, Plan, World};
use crate::sim::harness::SECOND;
use crate::types::membership::ConfChange;

fn has_leader(world: &World) -> bool {
    !world.leaders().is_empty()
}

/// Starts three nodes, waits for a leader, and checks that it stays. Then the leader dies. Returns
/// the world and the time until the next leader is elected, in microseconds.
fn next_leader_after(seed: u64, delay_us: (u64, u64), write_us: (u64, u64)) -> (World, u64) {
    let mut world = World::new(Plan::voters(3).seed(seed));
    world.faults.set_delay(delay_us.0, delay_us.1);
    world.write_us = write_us;
    world.start_nodes(0..3);
    world.run_until(20 * SECOND, "the first leader", World::is_settled);
    let (leaders, elected) = (world.leaders(), world.history.leaders());
    world.run_for(10 * SECOND);
    assert_eq!((world.leaders(), world.history.leaders()), (leaders.clone(), elected));
    world.crash(leaders[0]);
    let took = world.run_until(20 * SECOND, "the next leader", has_leader);
    (world, took)
}

/// Pitfall slow-disk-or-network: a round trip takes longer than the longest election timeout. Each
/// node logs at most once which setting to change.
#[test]
fn a_leader_is_elected_and_stays_where_round_trips_exceed_the_election_timeout() {
    let mut warned = 0;
    for seed in 0..10 {
        let (world, _) = next_leader_after(seed, (150 * MS, 160 * MS), (0, 0));
        for node_index in 0..3 {
            let warnings = world.warnings(node_index).into_iter();
            let warnings = warnings.filter(|text| text.contains("election_timeout_ms")).count();
            assert!(warnings <= 1, "seed {seed}: {warnings} warnings");
            warned += warnings;
        }
    }
    assert!(warned >= 10, "{warned} warnings of 10 clusters");
}

/// Round trips of 0.8 and 1.2 seconds, as on a satellite link.
#[test]
fn a_leader_is_elected_and_stays_where_round_trips_take_a_second() {
    for (seed, ms) in [(0, 400), (1, 400), (0, 600), (1, 600)] {
        next_leader_after(seed, (ms * MS, (ms + 10) * MS), (0, 0));
    }
}

/// Pitfall slow-disk-or-network: a node starts no election while its own vote is being written.
#[test]
fn slow_syncs_delay_an_election_by_little_more_than_their_time() {
    for seed in 0..10 {
        let (_, took) = next_leader_after(seed, (MS, MS), (250 * MS, 500 * MS));
        assert!(took < 2 * SECOND, "seed {seed}: {took} us");
    }
}

/// Found by a review: the leader gave up before the answers of the remaining voters could arrive.
#[test]
fn a_voter_can_be_removed_where_round_trips_exceed_the_election_timeout() {
    let mut world = World::new(Plan::voters(3));
    world.faults.set_delay(200 * MS, 200 * MS);
    world.start_nodes(0..3);
    world.run_until(20 * SECOND, "a leader", World::is_settled);
    world.run_for(20 * SECOND);
    let leader = world.leaders()[0];
    world.remove(leader, (leader + 1) % 3);
}

/// Found by a review: with a fixed time limit, the leader reported an unknown outcome, or gave up
/// before the next leader could acknowledge the last entry.
#[test]
fn the_leadership_can_be_transferred_where_round_trips_are_long() {
    for delay_ms in [50, 200] {
        let mut world = World::new(Plan::voters(3));
        world.faults.set_delay(delay_ms * MS, delay_ms * MS);
        world.start_nodes(0..3);
        world.run_until(20 * SECOND, "a leader", World::is_settled);
        world.run_for(20 * SECOND);
        let leader = world.leaders()[0];
        let next = (leader + 1) % 3;
        world.propose(leader, "x");
        world.request_change(leader, ConfChange::Transfer { to: world.nodes[next].name.clone() });
        world.run_until(5 * SECOND, "the next leader", |world| world.leaders() == [next]);
        assert_eq!(world.conf_change_reply(leader), None, "the transfer has timed out");
    }
}

/// Found by a review: an idle leader measures no round trips. It used an outdated one for the time
/// limit of the transfer, and accepted no commands for several seconds.
#[test]
fn a_transfer_to_a_dead_voter_ends_soon_after_round_trips_were_long() {
    let mut world = World::new(Plan::voters(3));
    world.faults.set_delay(600 * MS, 600 * MS);
    world.start_nodes(0..3);
    world.run_until(20 * SECOND, "a leader", World::is_settled);
    world.faults.set_delay(MS, MS);
    world.run_for(20 * SECOND);
    let leader = world.leaders()[0];
    let next = (leader + 1) % 3;
    assert!(world.progress(leader, next).round_trip_us() > Some(SECOND));
    world.crash(next);
    world.request_transfer(leader, next);
    assert!(!world.protocol(leader).has_room());
    let took = world.run_until(20 * SECOND, "room", |world| world.protocol(leader).has_room());
    assert!(took < 1_500 * MS, "{took} us");
}

/// Returns a cluster whose messages are delayed by a queue. In each 100 ms, it grows by 40 ms.
fn behind_growing_queue(max_delay_ms: u64) -> (World, usize) {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    for delay_ms in (40..=max_delay_ms).step_by(40) {
        world.faults.set_delay(delay_ms * MS, delay_ms * MS);
        world.run_for(100 * MS);
    }
    (world, leader)
}

/// Found by a review: the leader stepped down although all followers answered all its heartbeats.
#[test]
fn a_leader_keeps_its_role_if_round_trips_grow_beyond_the_election_timeout() {
    let (mut world, leader) = behind_growing_queue(400);
    world.run_for(10 * SECOND);
    assert_eq!((world.leaders(), world.history.leaders()), (vec![leader], 1));
}

#[test]
fn a_leader_with_late_replies_steps_down_when_they_end() {
    let (mut world, leader) = behind_growing_queue(400);
    world.run_for(2 * SECOND);
    world.crash((leader + 1) % 3);
    world.crash((leader + 2) % 3);
    let took = world.run_until(5 * SECOND, "no leader", |world| !has_leader(world));
    assert!((400 * MS..=700 * MS).contains(&took), "{took} us");
}

#[test]
fn a_leader_steps_down_if_replies_take_more_than_one_and_a_half_seconds() {
    let (mut world, _) = behind_growing_queue(800);
    world.run_until(2 * SECOND, "no leader", |world| !has_leader(world));
}

/// Found by a review: all followers counted as unreachable, so both changes were refused.
#[test]
fn a_leader_with_late_replies_can_transfer_its_role_and_remove_a_voter() {
    let (mut world, leader) = behind_growing_queue(400);
    world.run_for(2 * SECOND);
    let next = (leader + 1) % 3;
    world.request_transfer(leader, next);
    world.run_until(5 * SECOND, "the next leader", |world| world.leaders() == [next]);

    let (mut world, leader) = behind_growing_queue(400);
    world.run_for(2 * SECOND);
    world.remove(leader, (leader + 1) % 3);
}

/// Found by a review: the leader did not wait for the other voter, so the follower kept its node id,
/// although it may have lost its votes.
#[test]
fn a_follower_that_lost_entries_is_replaced_where_round_trips_exceed_the_election_timeout() {
    for (seed, delay_ms) in (0..12).zip([200, 400, 600].into_iter().cycle()) {
        let mut world = World::new(Plan::voters(3).seed(seed));
        world.faults.set_delay(delay_ms * MS, (delay_ms + 10) * MS);
        world.start_nodes(0..3);
        world.run_until(60 * SECOND, "the first leader", World::is_settled);
        let leader = world.leaders()[0];
        let old = (leader + 1) % 3;
        let before = world.protocol(old).raft().log().last_index();
        assert!(world.propose(leader, "lost"));
        world.run_for(10 * SECOND);
        world.crash(old);
        world.restore_old_disk(old, before.0);
        world.start(old);
        world.run_until(20 * SECOND, "the follower to give up its log", |world| {
            world.protocol(old).obsolete_log().is_some()
        });
    }
}

/// Found by a review: each probe timed out before the reply to the previous one could be measured.
#[test]
fn a_leader_with_a_light_load_measures_round_trips_that_have_become_longer() {
    let (mut world, leader) = behind_growing_queue(80);
    world.run_for(SECOND);
    for _ in 0..100 {
        assert!(world.propose(leader, "x"));
        world.run_for(20 * MS);
    }
    let progress = world.progress(leader, (leader + 1) % 3);
    assert!(!progress.is_probing() && progress.round_trip_us() > Some(100 * MS), "{progress:?}");
}

/// Returns three voters: the leader, a near one, and one whose round trips have grown to 600 ms.
/// Found by a review: this voter never counted as being in contact.
fn with_a_distant_voter() -> (World, [usize; 3]) {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let (near, distant) = ((leader + 1) % 3, (leader + 2) % 3);
    world.nodes[distant].send_delay_us = 600 * MS;
    world.run_for(5 * SECOND);
    (world, [leader, near, distant])
}

#[test]
fn a_distant_voter_gets_its_vote_back_after_the_loss_of_its_log() {
    let (mut world, [.., distant]) = with_a_distant_voter();
    world.restart_with_empty_log(distant);
    world.run_until(20 * SECOND, "its vote", |world| world.protocol(distant).raft().is_voter());
}

#[test]
fn a_distant_voter_counts_for_the_majority_that_remains_after_a_removal() {
    let (mut world, [leader, near, _]) = with_a_distant_voter();
    world.remove(leader, near);
}

#[test]
fn a_distant_voter_keeps_the_leader_in_its_role_if_the_near_one_fails() {
    let (mut world, [leader, near, _]) = with_a_distant_voter();
    world.crash(near);
    world.run_for(5 * SECOND);
    assert_eq!((world.leaders(), world.history.leaders()), (vec![leader], 1));
}

#[test]
fn a_distant_voter_can_take_over() {
    let (mut world, [leader, _, distant]) = with_a_distant_voter();
    world.propose(leader, "x");
    world.request_transfer(leader, distant);
    world.run_for(550 * MS);
    assert!(world.propose(leader, "just before the pause"));
    world.run_until(5 * SECOND, "the next leader", |world| world.leaders() == [distant]);
    assert_eq!(world.conf_change_reply(leader), None, "the transfer has timed out");
}

#[test]
fn a_distant_voter_extends_the_limits_only_for_itself_and_while_it_answers() {
    let is_in_contact = |world: &World, leader, other: usize| {
        world.protocol(leader).raft().is_in_contact(world.nodes[other].node_id, world.clock(leader))
    };
    let (mut world, [leader, _, distant]) = with_a_distant_voter();
    assert!(is_in_contact(&world, leader, distant));
    world.crash(distant);
    world.run_for(SECOND);
    assert!(!is_in_contact(&world, leader, distant));
    assert!(world.protocol(leader).raft().contact_timeout_us() < 400 * MS);

    let (mut world, leader) = World::bootstrapped(Plan::voters(5));
    let [distant, too_distant, near] = [1, 2, 3].map(|offset| (leader + offset) % 5);
    world.nodes[distant].send_delay_us = 600 * MS;
    world.run_for(5 * SECOND);
    world.crash(near);
    world.run_for(400 * MS);
    assert!(!is_in_contact(&world, leader, near));
    world.nodes[too_distant].send_delay_us = 1_600 * MS;
    world.start(near);
    world.run_for(5 * SECOND);
    assert!(!is_in_contact(&world, leader, too_distant) && is_in_contact(&world, leader, distant));
}

#[test]
fn a_voter_that_is_too_distant_does_not_delay_the_step_down() {
    let (mut world, [_, near, distant]) = with_a_distant_voter();
    world.nodes[distant].send_delay_us = 1_600 * MS;
    world.run_for(5 * SECOND);
    world.crash(near);
    world.run_until(400 * MS, "no leader", |world| !has_leader(world));
}
