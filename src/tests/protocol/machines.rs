//! Clusters in which only some nodes have a state machine.

use super::world::{MS, Plan, World};
use crate::cluster::wire::message::Hello;
use crate::cluster::wire::message::Message;
use crate::raft::message::{RaftMessage, TimeoutNow};
use crate::types::ids::{Index, Term};
use crate::types::membership::MemberRole;
use crate::types::role::Role;

/// Starts three voters with these logs. Only node c has no state machine.
fn with_logs(logs: &[&[u64]]) -> World {
    let mut world = World::with_logs(Plan::voters(3), logs, 1);
    for node_index in [0, 1] {
        world.nodes[node_index].has_machine = true;
        world.restart(node_index);
    }
    world.run_for(20 * MS);
    world
}

#[test]
fn a_node_without_a_state_machine_is_not_elected_and_does_not_take_over() {
    for log in [&[1][..], &[1, 1]] {
        let mut world = with_logs(&[&[1], &[1], log]);
        world.expire_election_timer(2);
        world.run_until(3_000 * MS, "a leader", World::is_settled);
        let leader = world.leaders()[0];
        assert_ne!(leader, 2);
        let request = TimeoutNow { term: world.protocol(leader).raft().term() };
        world.forge(leader, 2, RaftMessage::TimeoutNow(request)).expect("it is accepted");
        assert_eq!(world.role(2), Some(Role::Follower));
    }
}

/// This happens if a rolling restart adds the state machine, and kills a leader without a disk.
#[test]
fn a_node_without_a_state_machine_is_elected_if_no_other_one_can_ever_be() {
    let mut world = with_logs(&[&[1], &[1, 1], &[1, 1]]);
    world.crash(1);
    world.run_for(3_000 * MS);
    assert_eq!(world.leaders(), [0; 0], "b may return with its log");
    world.restart_with_empty_log(1);
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    assert_eq!(world.protocol(0).raft().log().term_at(Index(3)), Some(Term(1)));
}

#[test]
fn a_voter_that_returns_without_its_log_and_its_state_machine_gets_no_vote() {
    let mut world = with_logs(&[&[1], &[1], &[1]]);
    world.restart_with_empty_log(2);
    world.run_for(3_000 * MS);
    assert_eq!(world.role_in_log(0, "c"), Some(MemberRole::PromotingLearner));
}

/// An earlier release does not state whether it has a state machine.
#[test]
fn a_node_of_an_earlier_release_may_lead() {
    let mut world = with_logs(&[&[1], &[1], &[1]]);
    world.expire_election_timer(0);
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    let answer = world.step(0, |protocol, _| {
        let address = protocol.peers()[0].address.expect("b is verified");
        let cx = protocol.cx_mut();
        cx.peers.challenge(0, address, &mut cx.raft.random().secure)
    });
    let answer = answer.expect("a runs");
    let hello = Hello { name: "b".to_string(), answer, ..Hello::default() };
    world.forge(1, 0, Message::Hello(hello)).expect("it is accepted");
    world.request_transfer(0, 1);
    world.run_until(100 * MS, "the transfer", |world| world.leaders() == [1]);
}
