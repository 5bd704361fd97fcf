//! Requests for configuration changes that are repeated, or that arrive late: they are carried out
//! at most once.

use super::world::{Flight, MS, World};
use crate::cluster::wire::message::Message;
use crate::cluster::wire::message::{ConfChangeError, ConfChangeOutcome};
use crate::raft::StepError;
use crate::types::membership::ConfChange;
use crate::types::membership::MAX_HISTORY;

/// Returns whether a message contains the outcome of a request.
fn is_outcome(flight: &Flight) -> bool {
    let Message::ConfChangeReply(reply) = &flight.envelope.message else { return false };
    !matches!(reply.outcome, ConfChangeOutcome::Permitted(_))
}

/// Waits until the outcome of a request is sent, and drops it.
fn lose_outcome(world: &mut World) {
    world.run_until(2_000 * MS, "the answer", |world| world.events.values().any(is_outcome));
    world.take_messages(is_outcome);
}

/// Two nodes request changes, and the replies are lost. When they repeat their requests, they
/// receive the outcome, and nothing is done twice.
#[test]
fn a_repeated_request_is_carried_out_once() {
    let mut world = World::with_spares(2);
    world.start(3);
    world.start(4);
    world.request_add(1, 3, true);
    lose_outcome(&mut world);
    world.run_until(1_000 * MS, "d to follow", World::is_settled);
    let last = world.protocol(0).raft().log().last_index();
    assert!(world.repeat_change_request(1));
    world.wait_until_done(1);
    assert_eq!(
        world.protocol(0).raft().log().last_index(),
        last,
        "the repeated request appended an entry"
    );
    // Repeat another request at a new leader, which has not received it before.
    world.request_removal(2, 3);
    lose_outcome(&mut world);
    world.crash(0);
    world.run_until(3_000 * MS, "another leader", World::is_settled);
    let last = world.protocol(world.leader().unwrap()).raft().log().last_index();
    assert!(world.repeat_change_request(2));
    world.wait_until_done(2);
    assert_eq!(
        world.protocol(2).raft().log().last_index(),
        last,
        "the repeated request appended an entry"
    );
}

/// A repeated request must not be refused because another change is pending. A refusal means that
/// nothing was changed, but the first copy of the request may have been carried out.
#[test]
fn a_repeated_request_is_not_refused_because_of_another_change() {
    let mut world = World::with_spares(0);
    world.request_removal(1, 2);
    lose_outcome(&mut world);
    world.restart(0);
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    let leader = world.leader().unwrap();
    // Node a requests another change, which takes some time. Meanwhile, b repeats its request.
    let mut conf_change = world.add_request(2, true);
    if let ConfChange::Add { address, .. } = &mut conf_change {
        address.set_port(9);
    }
    assert!(world.request_change(0, conf_change));
    world.run_for(10 * MS);
    assert!(world.protocol(leader).has_pending_change());
    assert!(world.repeat_change_request(1));
    world.run_for(10 * MS);
    assert_eq!(world.conf_change_reply(1), None);
    assert!(matches!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::Unreachable)));
    assert!(world.repeat_change_request(1));
    world.wait_until_done(1);
}

/// Waits for the two messages of a request and returns copies of them. The first one asks for a
/// permit, and the second one contains it.
fn copies(world: &mut World) -> Vec<Flight> {
    let mut copies = Vec::new();
    for permitted in [false, true] {
        let asks = |flight: &Flight| match &flight.envelope.message {
            Message::ConfChange(change) => change.permit.is_some() == permitted,
            _ => false,
        };
        world.run_until(1_000 * MS, "a request", |world| world.events.values().any(asks));
        copies.extend(world.events.values().filter(|flight| asks(flight)).cloned());
    }
    copies
}

fn transfer(world: &mut World, to: usize) {
    let leader = world.leader().unwrap();
    world.request_transfer(leader, to);
    world.run_until(2_000 * MS, "the transfer", |world| {
        world.leaders() == [to] && world.is_settled()
    });
}

fn add(world: &mut World, asked: usize, node_index: usize) {
    world.add(asked, node_index, true);
    world.run_until(2_000 * MS, "it to follow", World::is_settled);
}

fn is_member(world: &World, name: &str) -> bool {
    let leader = world.leader().expect("one leads");
    world.protocol(leader).members().unwrap().named(name).is_some()
}

/// A removal request is duplicated, and the copy arrives after the member was added again. It
/// arrives once more after the leader has lost its leadership and was elected again.
#[test]
fn a_late_copy_of_a_removal_does_not_remove_a_member_again() {
    let mut world = World::with_spares(1);
    world.start(3);
    add(&mut world, 0, 3);
    world.request_removal(1, 3);
    let late = copies(&mut world);
    world.wait_until_done(1);
    add(&mut world, 0, 3);
    for leader in [0, 2, 0] {
        if world.leader() != Some(leader) {
            transfer(&mut world, leader);
        }
        for flight in late.iter().filter(|flight| flight.to == leader) {
            world.arrive(flight.clone());
        }
        world.run_for(500 * MS);
        assert!(is_member(&world, "d"), "led by {leader}");
    }
}

/// The reply to a removal is lost, and another node adds the member again. The first node then
/// repeats its request, to the same leader or to the next one. It receives the outcome, and the
/// member stays.
#[test]
fn a_request_whose_reply_was_lost_is_not_carried_out_again() {
    for same_leader in [true, false] {
        let mut world = World::with_spares(1);
        world.start(3);
        add(&mut world, 0, 3);
        world.request_removal(1, 3);
        lose_outcome(&mut world);
        add(&mut world, 2, 3);
        if !same_leader {
            // The next leader learns of the first request from a snapshot.
            world.run_for(100 * MS);
            assert!((0..4).all(|node_index| world.compact(node_index)));
            transfer(&mut world, 2);
        }
        assert!(world.repeat_change_request(1));
        world.wait_until_done(1);
        world.run_for(500 * MS);
        assert!(is_member(&world, "d"));
    }
}

/// A refusal means that nothing was changed, so the request must not be carried out later.
#[test]
fn a_late_copy_of_a_refused_request_is_not_carried_out() {
    let mut world = World::with_spares(1);
    world.request_removal(1, 3);
    let late = copies(&mut world);
    assert_eq!(world.outcome(1), ConfChangeOutcome::Refused(ConfChangeError::UnknownName));
    world.start(3);
    add(&mut world, 0, 3);
    // After these transfers, the first leader no longer remembers the refused request.
    transfer(&mut world, 2);
    transfer(&mut world, 0);
    late.into_iter().for_each(|flight| world.arrive(flight));
    world.run_for(500 * MS);
    assert!(is_member(&world, "d"));
}

/// A transfer to b succeeded, but its reply was lost. Then another node transferred the leadership
/// to c. When the first request is repeated, c stays the leader and the outcome is unknown.
#[test]
fn a_transfer_is_not_repeated_after_another_one() {
    let mut world = World::with_spares(0);
    world.request_transfer(0, 1);
    world.run_until(1_000 * MS, "b to lead", |world| world.leaders() == [1] && world.is_settled());
    transfer(&mut world, 2);
    assert!(world.repeat_change_request(0));
    assert_eq!(world.outcome(0), ConfChangeOutcome::Unknown);
    world.run_for(500 * MS);
    assert_eq!(world.leaders(), [2]);
}

/// The cluster remembers only the latest changes. An older request may have been carried out, so
/// its outcome is unknown.
#[test]
fn the_outcome_of_a_request_that_is_too_old_is_unknown() {
    let mut world = World::with_spares(1);
    world.start(3);
    add(&mut world, 0, 3);
    world.request_removal(1, 3);
    lose_outcome(&mut world);
    for _ in 0..MAX_HISTORY / 2 {
        world.add(0, 3, false);
        world.remove(0, 3);
    }
    world.add(0, 3, false);
    transfer(&mut world, 2);
    assert!(world.repeat_change_request(1));
    assert_eq!(world.outcome(1), ConfChangeOutcome::Unknown);
    world.run_for(500 * MS);
    assert!(is_member(&world, "d"));
}

/// The new leader has the entry of the request, but the entry may still be lost.
#[test]
fn a_new_leader_reports_a_change_as_done_only_after_its_commit() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.add(0, 3, false);
    world.request_removal(1, 3);
    let is_appended = |world: &World| world.role_in_log(1, "d").is_none();
    world.run_until(100 * MS, "the entry at b", is_appended);
    world.crash(0);
    world.forget_leader_contact();
    world.expire_election_timer(1);
    world.run_until(100 * MS, "b to lead", |world| world.leaders() == [1]);
    assert!(world.repeat_change_request(1));
    assert_eq!(world.conf_change_reply(1), None);
    world.wait_until_done(1);
}

/// The log of a deposed leader does not show what a later leader has done with the request.
#[test]
fn a_leader_ignores_a_request_with_a_permit_of_a_later_term() {
    let mut world = World::with_spares(0);
    world.request_removal(1, 2);
    let request = copies(&mut world).pop().expect("a request with a permit");
    let Message::ConfChange(mut request) = request.envelope.message else { unreachable!() };
    request.permit.as_mut().expect("a permit").term.0 += 1;
    assert_eq!(world.forge(1, 0, Message::ConfChange(request)), Err(StepError::NotLeader.into()));
}

/// Found by a review. The leader cannot know whether c will still take over. A refusal would
/// promise that the transfer has no effect.
#[test]
fn a_transfer_stays_unknown_if_the_leader_has_forgotten_its_reply() {
    let mut world = World::with_spares(0);
    world.run_for(100 * MS);
    world.isolate(&[2]);
    world.request_transfer(1, 2);
    lose_outcome(&mut world);
    for _ in 0..20 {
        world.request_transfer(0, 0);
    }
    world.run_for(1_000 * MS);
    assert!(world.repeat_change_request(1));
    assert_eq!(world.outcome(1), ConfChangeOutcome::Unknown);
}

/// The permit of a transfer is used up, and newer replies have displaced its refusal. The leader
/// is still the same, so it knows that the transfer did not happen.
#[test]
fn a_failed_transfer_is_decided_again_if_the_leader_has_forgotten_its_reply() {
    for (later_requests, is_repeated) in [(2, false), (20, true)] {
        let mut world = World::with_spares(1);
        world.request_transfer(1, 3);
        lose_outcome(&mut world);
        world.start(3);
        add(&mut world, 0, 3);
        for _ in 0..later_requests {
            world.request_transfer(0, 0);
        }
        assert!(world.repeat_change_request(1));
        world.run_for(100 * MS);
        assert_eq!(world.leaders(), [if is_repeated { 3 } else { 0 }]);
    }
}
