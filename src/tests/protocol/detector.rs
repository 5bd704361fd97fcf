//! The failure detector: when the leader declares members up or down. All nodes observe the same
//! changes. `suspicions` and `returning_members` contain further tests of the detector.

use super::liveness::others;
use super::world::{MS, Plan, World};
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::wire::message::Message;
use crate::raft::message::{HeartbeatReply, RaftMessage};
use crate::types::ids::{Index, NodeId};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;
use crate::types::membership::ConfChange;
use crate::types::role::Role;

pub(super) const TIMEOUT: u64 = 200 * MS;

/// Creates a cluster in which all members are up. Returns the leader, too.
pub(super) fn all_up(plan: Plan) -> (World, usize) {
    let (mut world, _) = World::bootstrapped(plan.with_failure_detector());
    let count = world.nodes.len();
    world.run_until(1_000 * MS, "all to be up", |world| {
        (0..count).all(|at| (0..count).all(|member| is_up(world, at, member) == Some(true)))
    });
    // Wait until the next failure no longer counts as a relapse.
    world.run_for(7_000 * MS);
    let leader = world.leaders()[0];
    (world, leader)
}

/// Returns whether `member` is up in the liveness table of `at`. `None` if the table has no entry.
pub(super) fn is_up(world: &World, at: usize, member: usize) -> Option<bool> {
    let name = &world.nodes[member].name;
    world.protocol(at).liveness().get(name).map(|agreed| agreed.up)
}

pub(super) fn liveness_changes(world: &World, at: usize) -> Vec<(String, bool, u64)> {
    let events = world.nodes[at].trace_events.iter();
    let change = |event: &TraceEvent| match event {
        TraceEvent::Liveness(change) => Some((change.name.clone(), change.up, change.index.0)),
        _ => None,
    };
    events.filter_map(change).collect()
}

pub(super) fn liveness_changes_of(world: &World, at: usize, member: usize) -> Vec<bool> {
    let name = &world.nodes[member].name;
    let changes = liveness_changes(world, at).into_iter();
    changes.filter(|(changed, _, _)| changed == name).map(|(_, up, _)| up).collect()
}

/// Waits until `member` is up, or down, in the liveness tables of all running nodes. Returns the
/// elapsed time.
pub(super) fn wait_for_liveness(world: &mut World, member: usize, up: bool) -> u64 {
    wait_for_liveness_except(world, usize::MAX, member, up)
}

/// Like `wait_for_liveness`, but ignores the liveness table of the node `excluded`.
pub(super) fn wait_for_liveness_except(
    world: &mut World,
    excluded: usize,
    member: usize,
    up: bool,
) -> u64 {
    world.run_until(20_000 * MS, "the liveness change", |world| {
        let mut running = (0..world.nodes.len()).filter(|&at| world.is_up(at) && at != excluded);
        running.all(|at| is_up(world, at, member) == Some(up))
    })
}

/// Returns the time since the leader sent the last message that `member` has answered.
pub(super) fn silent_for(world: &World, leader: usize, member: usize) -> u64 {
    world.clock(leader).since(world.progress(leader, member).contact_at)
}

pub(super) fn suspects(world: &World, at: usize, member: NodeId) -> bool {
    let now = world.clock(at);
    world.protocol(at).suspicions(now)(member).is_some_and(|at| at <= now)
}

#[test]
fn a_failure_is_agreed_in_time() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(2));
    for dead in [(leader + 1) % 3, 3] {
        world.crash(dead);
        let took = wait_for_liveness(&mut world, dead, false);
        assert!(took <= TIMEOUT + 50 * MS, "node {dead} was declared down after {took} us");
        world.start(dead);
        wait_for_liveness(&mut world, dead, true);
    }
    world.run_for(1_000 * MS);
    world.crash(leader);
    let took = wait_for_liveness(&mut world, leader, false);
    // An election takes up to 300 ms, and more if votes are split.
    assert!(took <= 500 * MS, "the leader was declared down after {took} us");
    let others: Vec<usize> = (0..3).filter(|node_index| *node_index != leader).collect();
    // One of the two nodes was restarted and has reported the first changes again.
    let [one, other] = [0, 1].map(|at| liveness_changes(&world, others[at]));
    assert!(one.ends_with(&other) || other.ends_with(&one), "{one:?} {other:?}");
}

/// A leader that is isolated with a minority of the voters declares no member down.
#[test]
fn an_isolated_leader_declares_no_member_down() {
    let (mut world, leader) = all_up(Plan::voters(5));
    let before = world.protocol(leader).raft().log().last_index();
    world.isolate(&[leader, (leader + 1) % 5]);
    world.run_for(2_000 * MS);
    assert_eq!(
        world.protocol(leader).raft().log().last_index(),
        before,
        "the leader appended an entry"
    );
    world.network.restore_all_links();
    world.run_until(10_000 * MS, "all to be up", |world| {
        (0..5).all(|member| is_up(world, leader, member) == Some(true))
    });
}

/// To declare a member down, a leader needs replies from a majority of the voters. Replies
/// of learners do not count.
#[test]
fn learners_cannot_confirm_a_failure() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(4));
    let before = world.protocol(leader).raft().log().last_index();
    (0..3).filter(|other| *other != leader).for_each(|other| world.crash(other));
    while world.role(leader) == Some(Role::Leader) {
        world.run_for(MS);
        assert_eq!(
            world.protocol(leader).raft().log().last_index(),
            before,
            "the leader appended an entry"
        );
    }
}

#[test]
fn the_first_entry_of_a_term_declares_its_leader_up() {
    let (mut world, leader) = all_up(Plan::voters(3));
    world.crash(leader);
    world.run_until(2_000 * MS, "another leader", |world| {
        world.leader().is_some_and(|next| {
            world.protocol(next).raft().commit_index()
                == world.protocol(next).raft().log().last_index()
        })
    });
    let next = world.leader().unwrap();
    let protocol = world.protocol(next);
    let first =
        protocol.raft().log().from(Index(1)).find(|(_, e)| e.term == protocol.raft().term());
    let Some((_, entry)) = first else { panic!("the leader has no entry of its term") };
    let Payload::Internal(InternalEntry::Liveness(liveness)) = entry.payload else {
        panic!("{entry:?}")
    };
    assert_eq!((liveness.instance, liveness.up), (protocol.raft().me(), true));
    assert_eq!(is_up(&world, next, 3 - leader - next), Some(true), "the third member is down");
}

/// The successor of a failed leader remembers when it last heard from that leader as a follower. It
/// therefore declares the leader down soon after the election, and not a failure timeout later.
#[test]
fn a_failed_leader_is_declared_down_soon_after_the_election() {
    for seed in 0..4 {
        let (mut world, leader) = all_up(Plan::voters(3).learners(1).seed(seed));
        world.crash(leader);
        world.run_until(2_000 * MS, "another leader", |world| !world.leaders().is_empty());
        let next = world.leaders()[0];
        let took = wait_for_liveness(&mut world, leader, false);
        // The election can start after 150 ms of silence, and the failed leader has one heartbeat
        // interval to reply.
        assert!(took <= 100 * MS, "seed {seed}: {took} us after the election");
        assert_eq!(
            liveness_changes_of(&world, next, 3),
            [true],
            "seed {seed}: another member changed"
        );
    }
}

/// After an interruption of all links, the former leader takes part in the election. It must not be
/// declared down because it was silent before.
#[test]
fn a_former_leader_that_answers_is_not_declared_down() {
    let (mut world, leader) = all_up(Plan::voters(3));
    world.disconnect(leader, &others(leader));
    world.disconnect(others(leader)[0], &others(leader)[1..]);
    world.run_for(1_000 * MS);
    let before = liveness_changes_of(&world, leader, leader).len();
    world.network.restore_all_links();
    world.nodes[leader].holds_writes = true; // its disk is slow
    let is_elected = |world: &World| world.leaders().iter().any(|node| *node != leader);
    world.run_until(2_000 * MS, "another leader", is_elected);
    world.run_for(100 * MS);
    world.nodes[leader].holds_writes = false;
    world.run_for(1_000 * MS);
    assert_eq!(liveness_changes_of(&world, leader, leader).len(), before);
}

/// The time at which a node last heard from a leader as a follower is used only once. After the
/// node has been the leader itself, this time is outdated.
#[test]
fn an_outdated_contact_time_is_not_used() {
    let (mut world, first) = all_up(Plan::voters(3));
    let next = (first + 1) % 3;
    world.request_transfer(first, next);
    world.run_until(1_000 * MS, "another leader", |world| world.leaders() == [next]);
    world.run_for(5_000 * MS);
    let before = liveness_changes_of(&world, next, first).len();
    // The node steps down and is elected again. Meanwhile, it receives nothing from the first
    // leader.
    world.step(next, |protocol, now| {
        protocol.raft_mut().step_down("requested by the test", now);
    });
    world.network.cut(first, next);
    for other in (0..3).filter(|other| *other != next) {
        world.step(other, |protocol, _| protocol.raft_mut().leader_contact.heard_at = None);
    }
    let contact = world.protocol(next).raft().leader_contact;
    world.expire_election_timer(next);
    world.nodes[next].protocol.as_mut().expect("it runs").raft_mut().leader_contact = contact;
    world.run_until(100 * MS, "it to lead again", |world| world.leaders() == [next]);
    world.run_for(120 * MS);
    world.network.restore_all_links();
    world.run_for(1_000 * MS);
    assert_eq!(liveness_changes_of(&world, next, first).len(), before);
}

/// The leader stalls while replies wait in its buffer, and then processes them one after the other.
/// The reply of the suspected member is the last one, but it still counts.
#[test]
fn a_reply_that_waits_in_the_buffer_counts() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let (paused, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let before = liveness_changes(&world, leader).len();
    world.network.disconnect(leader, paused);
    world.run_for(TIMEOUT - 30 * MS);
    while silent_for(&world, leader, paused) < TIMEOUT {
        world.run_for(MS);
    }
    // The round has begun, and all members receive it.
    world.network.restore_all_links();
    world.run_for(2 * MS);
    let heard = world.take_messages(|flight| flight.to == leader);
    let seq = world.leader_state(leader).seq();
    let answer = |from: usize| {
        let matched = world.protocol(from).raft().log().last_index();
        let term = world.protocol(leader).raft().term();
        let reply = HeartbeatReply { term, seq, matched, verified: matched, ..Default::default() };
        Message::Raft(RaftMessage::HeartbeatReply(reply))
    };
    let answers = [(other, answer(other)), (paused, answer(paused))];
    drop(heard);
    world.now += 31 * MS;
    for (from, message) in answers {
        world.forge(from, leader, message).expect("it is a reply");
    }
    world.tick(leader);
    world.run_for(1_000 * MS);
    assert_eq!(liveness_changes(&world, leader).len(), before);
}

/// On a slow network, a member is declared down as soon as a majority has confirmed the failure.
#[test]
fn a_late_confirmation_is_processed_immediately() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    world.faults.set_delay(21 * MS, 21 * MS);
    world.run_for(1_000 * MS);
    let before = world.protocol(leader).raft().log().last_index();
    world.crash(3);
    let has_new_entry = |world: &World| world.protocol(leader).raft().log().last_index() > before;
    world.run_until(400 * MS, "a liveness entry", has_new_entry);
    assert_eq!(
        silent_for(&world, leader, 3),
        TIMEOUT + 42 * MS,
        "failure timeout and one round trip"
    );
}

/// After a suspected member has replied, the next suspicion needs a new round of heartbeats.
#[test]
fn each_suspicion_needs_a_new_round() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    let before = world.protocol(leader).raft().log().last_index();
    world.disconnect(leader, &[3]);
    world.run_until(300 * MS, "a round", |world| silent_for(world, leader, 3) > TIMEOUT + 5 * MS);
    world.network.restore_all_links();
    world.run_for(1_000 * MS);
    assert_eq!(
        world.protocol(leader).raft().log().last_index(),
        before,
        "the leader appended an entry"
    );
    world.crash(3);
    let has_new_entry = |world: &World| world.protocol(leader).raft().log().last_index() > before;
    world.run_until(400 * MS, "a liveness entry", has_new_entry);
    assert!(
        silent_for(&world, leader, 3) >= TIMEOUT + 30 * MS,
        "the member had less than one heartbeat interval to reply"
    );
}

#[test]
fn the_timeout_of_a_new_member_starts_when_it_is_added() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    let name = world.nodes[3].name.clone();
    let answered = |world: &World| world.conf_change_reply(leader).is_some();
    assert!(world.request_change(leader, ConfChange::Remove { name }));
    world.run_until(1_000 * MS, "its removal", answered);
    world.request_add(leader, 3, false);
    let named = |world: &World| world.protocol(leader).members().unwrap().named("d").is_some();
    world.run_until(1_000 * MS, "it to be a member", named);
    world.network.cut(3, leader);
    let before = liveness_changes_of(&world, leader, 3).len();
    world.run_for(TIMEOUT - 20 * MS);
    assert_eq!(liveness_changes_of(&world, leader, 3).len(), before);
    world.network.restore_all_links();
    wait_for_liveness(&mut world, 3, true);
    assert_eq!(liveness_changes_of(&world, leader, 3)[before..], [true]);
}
