//! The election timeout: what restarts it, and how long it is.

use super::*;
use crate::raft::message::{Heartbeat, PreVoteReply};
use crate::raft::role_state::RoleState;

#[test]
fn a_node_that_votes_gives_the_candidate_a_whole_timeout() {
    for is_pre_candidate in [false, true] {
        let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
        if is_pre_candidate {
            world.expire_election_timer(2);
        }
        world.step(2, |protocol, now| protocol.raft_mut().election_timer.deadline = now.plus(MS));
        world.forge(0, 2, request(1, (2, 1))).unwrap();
        assert_eq!((votes(&world), world.role(2)), (vec![(2, 0)], Some(Role::Follower)));
        assert!(world.protocol(2).raft().election_timer.deadline >= world.clock(2).plus(150 * MS));
    }
}

/// Pitfall refusal-resets-timer: the write of a new term does not reset the timer either.
#[test]
fn only_the_write_of_a_vote_restarts_the_timeout() {
    for (last_index, is_granted) in [(2, false), (3, true)] {
        let mut world = cluster_with_logs(&[&[1], &[1], &[1, 1]], 1);
        world.nodes[2].holds_writes = true;
        world.forge(0, 2, request(2, (last_index, 1))).unwrap();
        let before = world.protocol(2).raft().election_timer.deadline;
        world.run_for(10 * MS);
        assert!(world.complete(2));
        assert_eq!(world.protocol(2).raft().election_timer.deadline != before, is_granted);
    }
}

#[test]
fn a_learner_forgets_a_silent_leader_after_the_timeout() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1).learners(1));
    world.run_for(2_000 * MS);
    world.crash(0);
    world.run_until(310 * MS, "the timeout", |world| world.protocol(1).raft().leader().is_none());
}

/// Pitfall old-leader-messages: a repeated vote request gets the same reply, and does not delay the
/// next election.
#[test]
fn a_repeated_vote_request_does_not_reset_the_timer() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.forge(0, 2, request(2, (2, 1))).unwrap();
    let timer = world.protocol(2).raft().election_timer.deadline;
    world.forge(0, 2, request(2, (2, 1))).unwrap();
    assert_eq!(votes(&world), [(2, 0), (2, 0)]);
    assert_eq!(world.protocol(2).raft().election_timer.deadline, timer);
}

#[test]
fn failed_elections_lengthen_the_timeouts_until_there_is_a_leader() {
    let longest_timeout = |world: &mut World, node_index| {
        let timeouts = (0..20).filter_map(|_| {
            world.step(node_index, |protocol, now| {
                protocol.raft_mut().reset_election_timer(now);
                protocol.raft().election_timer.deadline.since(now)
            })
        });
        timeouts.max().unwrap()
    };
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    for node_index in [0, 1] {
        for _ in 0..10 {
            world.step(node_index, |protocol, now| protocol.raft_mut().test_become_candidate(now));
        }
        assert!((300 * MS..=16 * 300 * MS).contains(&longest_timeout(&mut world, node_index)));
    }
    world.run_until(100 * MS, "a leader", World::is_settled);
    assert_eq!(world.leaders(), [0]);
    assert!((0..2).all(|node_index| longest_timeout(&mut world, node_index) <= 300 * MS));
    // The next election starts with the configured timeouts, too.
    for node_index in [0, 1] {
        let term = world.protocol(node_index).raft().term();
        world.step(node_index, |protocol, now| protocol.raft_mut().test_become_follower(term, now));
        for is_longer in [false, false, true] {
            world.step(node_index, |protocol, now| protocol.raft_mut().test_become_candidate(now));
            assert_eq!(longest_timeout(&mut world, node_index) > 300 * MS, is_longer);
        }
    }
}

/// Returns the time until the election timeout of node 0 expires, in microseconds.
fn remaining_us(world: &World) -> u64 {
    world.protocol(0).raft().election_timer.deadline.since(world.clock(0))
}

/// Lets node 0 start a pre-vote, and returns a reply that grants it.
fn start_pre_vote(world: &mut World) -> PreVoteReply {
    world.expire_election_timer(0);
    let RoleState::PreCandidate(role) = &world.protocol(0).raft().role else {
        panic!("no pre-vote")
    };
    PreVoteReply { round: role.round, term: Term(1), granted: true }
}

#[test]
fn a_late_reply_lengthens_the_timeouts_until_there_is_a_leader() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    let receive = |world: &mut World, reply| {
        world.forge(1, 0, RaftMessage::PreVoteReply(reply)).unwrap();
        remaining_us(world) / MS
    };
    let [first, second, third] = [(); 3].map(|()| start_pre_vote(&mut world));
    world.nodes[0].clock_offset += 500 * MS;
    start_pre_vote(&mut world);
    assert!(receive(&mut world, PreVoteReply { granted: false, ..first }) <= 300);
    assert!((1_200..=2_400).contains(&receive(&mut world, second)));

    let heartbeat = Heartbeat { term: Term(1), seq: 1, ..Heartbeat::default() };
    world.forge(1, 0, RaftMessage::Heartbeat(heartbeat)).unwrap();
    assert!(remaining_us(&world) <= 300 * MS, "the leader may fail after one heartbeat");
    let [fast, _] = [(); 2].map(|()| start_pre_vote(&mut world));
    assert!(receive(&mut world, third) <= 300, "the earlier pre-votes are forgotten");
    assert!(receive(&mut world, fast) <= 300, "the earlier reply time is forgotten");
}

#[test]
fn the_longer_timeout_already_applies_to_the_election_that_causes_it() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    let leader = world.nodes[1].node_id;
    let mut third_timeout_us = || {
        let term = world.protocol(0).raft().term().next();
        world.step(0, |protocol, now| protocol.raft_mut().test_observe_leader(leader, term, now));
        for _ in 0..3 {
            world.step(0, |protocol, now| protocol.raft_mut().test_become_candidate(now));
        }
        remaining_us(&world)
    };
    assert!((0..20).any(|_| third_timeout_us() > 300 * MS));
}

#[test]
fn a_late_reply_is_ignored_if_a_learner_sent_it_or_the_election_has_started() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
    let (voter, learner, term) = (1, 3, world.protocol(0).raft().term());
    world.step(0, |protocol, now| protocol.raft_mut().test_become_follower(term, now));
    let late = RaftMessage::PreVoteReply(start_pre_vote(&mut world));
    world.nodes[0].clock_offset += 500 * MS;
    start_pre_vote(&mut world);
    world.forge(learner, 0, late.clone()).unwrap();
    assert!(remaining_us(&world) <= 300 * MS, "the reply of a learner has counted");
    world.step(0, |protocol, now| protocol.raft_mut().test_become_candidate(now));
    world.forge(voter, 0, late).unwrap();
    assert!(remaining_us(&world) <= 300 * MS, "the reply has counted for a candidate");
}
