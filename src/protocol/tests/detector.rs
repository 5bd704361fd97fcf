//! The failure detector: when the leader declares members up or down. All nodes observe the same
//! changes.

use super::liveness::others;
use super::world::{Flight, MS, Plan, World};
use crate::ids::{Index, NodeId};
use crate::membership::message::ConfChange;
use crate::protocol::message::Message;
use crate::protocol::trace::TraceEvent;
use crate::raft::message::{HeartbeatReply, RaftMessage};
use crate::raft::role::Role;
use crate::raft::types::{InternalEntry, Payload};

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

/// Returns the time since the leader sent the last message that `member` has answered.
fn silent_for(world: &World, leader: usize, member: usize) -> u64 {
    world.clock(leader).since(world.progress(leader, member).contact_at)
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

/// A leader that is isolated with a minority of the voters declares no member down, and suspects
/// none.
#[test]
fn an_isolated_leader_declares_no_member_down() {
    let (mut world, leader) = all_up(Plan::voters(5));
    let before = world.protocol(leader).log().last_index();
    world.isolate(&[leader, (leader + 1) % 5]);
    world.run_for(2_000 * MS);
    assert_eq!(world.protocol(leader).log().last_index(), before, "the leader appended an entry");
    let other = world.nodes[(leader + 2) % 5].node_id;
    assert!(!suspects(&world, leader, other));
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
    let before = world.protocol(leader).log().last_index();
    (0..3).filter(|other| *other != leader).for_each(|other| world.crash(other));
    while world.role(leader) == Some(Role::Leader) {
        world.run_for(MS);
        assert_eq!(
            world.protocol(leader).log().last_index(),
            before,
            "the leader appended an entry"
        );
    }
}

fn suspects(world: &World, at: usize, member: NodeId) -> bool {
    let now = world.clock(at);
    world.protocol(at).suspicions(now)(member).is_some_and(|period| period.contains(&now))
}

fn suspected_by(world: &World, at: usize) -> Vec<usize> {
    let is_suspected = |member: &usize| suspects(world, at, world.nodes[*member].node_id);
    (0..world.nodes.len()).filter(is_suspected).collect()
}

/// A follower that hears nothing sleeps until its election timeout, and does not update its status.
#[test]
fn a_follower_knows_in_advance_when_it_will_suspect_its_leader() {
    let (world, leader) = all_up(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let now = world.clock(follower);
    let suspicion = world.protocol(follower).suspicions(now)(world.nodes[leader].node_id);
    let suspicion = suspicion.expect("the follower has a leader");
    assert!(!suspicion.contains(&now) && suspicion.contains(&now.plus(76 * MS)));
}

/// The heartbeat intervals differ while a new config is rolled out.
#[test]
fn a_follower_does_not_suspect_a_leader_with_a_longer_heartbeat_interval() {
    let mut world = World::new(Plan { failure_timeout_us: Some(1_000 * MS), ..Plan::voters(3) });
    world.nodes[0].heartbeat_us = Some(70 * MS);
    world.nodes[1].heartbeat_us = Some(10 * MS);
    world.start_nodes(0..3);
    world.run_until(1_000 * MS, "a leader", World::is_settled);
    assert_eq!(world.leaders(), [0]);
    for _ in 0..500 {
        world.run_for(MS);
        assert_eq!(suspected_by(&world, 1), [] as [usize; 0]);
    }
}

/// A member that the leader does not hear is declared down. It can detect this although it still
/// hears the leader: its last contact with the majority becomes old.
#[test]
fn a_member_that_is_not_heard_notices_it() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    let quorum_age_us = |world: &World| {
        world.protocol(3).quorum_at(world.clock(3)).map(|at| world.clock(3).since(at))
    };
    assert!(quorum_age_us(&world) <= Some(65 * MS));
    world.network.cut(3, leader);
    wait_for_liveness(&mut world, 3, false);
    assert_eq!(world.protocol(3).leader(), Some(world.nodes[leader].node_id));
    assert!(quorum_age_us(&world) > Some(TIMEOUT), "{:?}", quorum_age_us(&world));
}

/// A leader suspects a silent member, and no other, before the cluster has agreed that it is down.
#[test]
fn a_silent_member_is_suspected() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    world.crash(3);
    let mut suspected = 0;
    while is_up(&world, leader, 3) == Some(true) {
        let missed = silent_for(&world, leader, 3) > 75 * MS;
        assert_eq!(suspected_by(&world, leader), Vec::from_iter(missed.then_some(3)));
        suspected += u64::from(missed);
        world.run_for(MS);
    }
    assert!(suspected > 100, "{suspected} ms");
}

/// A node that has had no contact with a majority for longer than the failure timeout is isolated.
/// It no longer suspects any member, even if it is still a leader or follower for a while.
#[test]
fn an_isolated_node_suspects_no_member() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(4));
    (0..7).for_each(|node_index| world.isolate(&[node_index]));
    let start = world.now;
    let mut late = 0;
    for _ in 0..400 {
        world.run_for(MS);
        for node_index in 0..7 {
            let suspects_any = !suspected_by(&world, node_index).is_empty();
            match world.now - start {
                ..40_000 => assert!(!suspects_any, "node {node_index} suspects a member too early"),
                80_000..115_000 => assert!(suspects_any, "node {node_index} suspects no member"),
                201_000.. => {
                    assert!(!suspects_any, "node {node_index} is isolated but suspects a member");
                    late += u64::from(world.protocol(node_index).leader().is_some());
                }
                _ => {}
            }
        }
    }
    assert!(world.leaders() != [leader] && late > 100, "{late}");
}

/// The system holds datagrams to a host that is switched off. With a long timeout, probes would fill
/// the send buffer.
#[test]
fn a_silent_member_is_probed_for_a_second() {
    let plan = Plan { failure_timeout_us: Some(60_000 * MS), ..Plan::voters(3) };
    let (mut world, leader) = World::bootstrapped(plan);
    let dead = (leader + 1) % 3;
    world.crash(dead);
    world.run_for(2_000 * MS);
    world.sent = Some(Vec::new());
    world.run_for(3_000 * MS);
    let sent = world.sent.iter().flatten().filter(|flight| flight.to == dead).count();
    assert!((50..=150).contains(&sent), "{sent} messages, but a heartbeat takes 30 ms");
    world.run_until(60_000 * MS, "the report", |world| is_up(world, leader, dead) == Some(false));
}

/// The leader sends probes at a constant rate, even if it receives many other replies.
#[test]
fn probes_are_sent_at_a_constant_rate() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let dead = (leader + 1) % 3;
    world.crash(dead);
    world.sent = Some(Vec::new());
    let end = world.now + 2 * TIMEOUT;
    while is_up(&world, leader, dead) == Some(true) {
        assert!(world.now < end, "the member was not declared down");
        world.propose(leader, "something");
        world.run_for(MS / 4);
    }
    let probe = |flight: &&Flight| {
        flight.to == dead
            && matches!(flight.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
    };
    let sent = world.sent.iter().flatten().filter(probe).count();
    // One probe every 5 ms after 75 ms of silence, and the heartbeats.
    assert!((20..=45).contains(&sent), "{sent} in {TIMEOUT} us");
}

/// Lost messages cause no liveness changes, because the leader sends probes to silent members.
#[test]
fn message_loss_is_not_a_failure() {
    for seed in 0..4 {
        let (mut world, leader) = all_up(Plan::voters(3).learners(1).seed(seed));
        let before = liveness_changes(&world, leader).len();
        world.faults.loss_permille = 100;
        world.run_for(if cfg!(debug_assertions) { 12_000 } else { 120_000 } * MS);
        assert_eq!(liveness_changes(&world, leader).len(), before, "seed {seed}");
        assert_eq!(world.leaders(), [leader]);
    }
}

/// Members that reply in time are not probed.
#[test]
fn without_loss_no_member_is_probed() {
    let (mut world, _) = all_up(Plan::voters(3));
    world.sent = Some(Vec::new());
    world.run_for(3_000 * MS);
    let sent = world.sent.take().unwrap();
    let is_heartbeat = |flight: &&Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
    };
    let heartbeats = sent.iter().filter(is_heartbeat);
    assert!((198..=202).contains(&heartbeats.count()), "two members, every 30 ms");
}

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
    assert_eq!(steady, [1, 2, 4, 8, 16, 32, 32, 32]);
    world.run_for(7_000 * MS);
    assert_eq!(restart(&mut world) / TIMEOUT, 1);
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

#[test]
fn the_first_entry_of_a_term_declares_its_leader_up() {
    let (mut world, leader) = all_up(Plan::voters(3));
    world.crash(leader);
    world.run_until(2_000 * MS, "another leader", |world| {
        world.leader().is_some_and(|next| {
            world.protocol(next).commit_index() == world.protocol(next).log().last_index()
        })
    });
    let next = world.leader().unwrap();
    let protocol = world.protocol(next);
    let first = protocol.log().from(Index(1)).find(|(_, e)| e.term == protocol.term());
    let Some((_, entry)) = first else { panic!("the leader has no entry of its term") };
    let Payload::Internal(InternalEntry::Liveness(liveness)) = entry.payload else {
        panic!("{entry:?}")
    };
    assert_eq!((liveness.instance, liveness.up), (protocol.me(), true));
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
        protocol.step_down("requested by the test", now);
    });
    world.network.cut(first, next);
    for other in (0..3).filter(|other| *other != next) {
        world.step(other, |protocol, _| protocol.leader_contact.heard_at = None);
    }
    let contact = world.protocol(next).leader_contact;
    world.expire_election_timer(next);
    world.nodes[next].protocol.as_mut().expect("it runs").leader_contact = contact;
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
        let matched = world.protocol(from).log().last_index();
        let term = world.protocol(leader).term();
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
    let before = world.protocol(leader).log().last_index();
    world.crash(3);
    let has_new_entry = |world: &World| world.protocol(leader).log().last_index() > before;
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
    let before = world.protocol(leader).log().last_index();
    world.disconnect(leader, &[3]);
    world.run_until(300 * MS, "a round", |world| silent_for(world, leader, 3) > TIMEOUT + 5 * MS);
    world.network.restore_all_links();
    world.run_for(1_000 * MS);
    assert_eq!(world.protocol(leader).log().last_index(), before, "the leader appended an entry");
    world.crash(3);
    let has_new_entry = |world: &World| world.protocol(leader).log().last_index() > before;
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
            world.protocol(away).commit_index() == world.protocol(leader).commit_index()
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

/// Like `wait_for_liveness`, but ignores the liveness table of the node `excluded`.
fn wait_for_liveness_except(world: &mut World, excluded: usize, member: usize, up: bool) -> u64 {
    world.run_until(20_000 * MS, "the liveness change", |world| {
        let mut running = (0..world.nodes.len()).filter(|&at| world.is_up(at) && at != excluded);
        running.all(|at| is_up(world, at, member) == Some(up))
    })
}

/// Found by a review: the silence after its last reply counted as time in which it was reachable.
#[test]
fn a_member_that_answered_briefly_and_died_is_not_marked_up() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    world.crash(3);
    wait_for_liveness(&mut world, 3, false);
    let before = liveness_changes_of(&world, leader, 3).len();
    world.start(3);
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
    assert_eq!(timeouts_until_up, [1; 3]);
}
