//! Configuration changes that clients request: cases that are hard to express in scripts.

use super::plan::initial_disk;
use super::world::{Flight, MS, Plan, World};
use crate::cluster::wire::message::Message;
use crate::cluster::wire::message::{ConfChangeError, ConfChangeOutcome};
use crate::raft::message::RaftMessage;
use crate::types::ids::{Index, Time};

/// A node that belongs to another cluster cannot be added.
#[test]
fn a_node_of_another_cluster_is_refused() {
    let mut world = World::with_spares(1);
    let (mut elsewhere, _) = World::bootstrapped(Plan::voters(1).seed(9));
    elsewhere.propose(0, "elsewhere");
    let disk = elsewhere.disk_images[&elsewhere.nodes[0].node_id].clone();
    assert_ne!(disk.hard.cluster, world.protocol(0).raft().hard_state().cluster);
    let node_id = world.nodes[3].node_id;
    world.disk_images.insert(node_id, disk);
    world.start(3);
    world.request_add(0, 3, true);
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::Foreign));
    assert_eq!(world.protocol(0).members().unwrap().members.len(), 3);
}

/// A log can belong to only one member: a node that uses the data directory of b under another name
/// is not added.
#[test]
fn one_log_is_one_member() {
    for name_before_or_after_b in ["a1", "d"] {
        let mut world = World::with_spares(1);
        world.crash(1);
        world.nodes[3].node_id = world.nodes[1].node_id;
        world.nodes[3].name = name_before_or_after_b.to_string();
        world.start(3);
        for voter in [true, false] {
            world.request_add(0, 3, voter);
            let outcome = world.outcome(0);
            assert_eq!(outcome, ConfChangeOutcome::Refused(ConfChangeError::AlreadyMember));
        }
    }
}

fn acknowledges(flight: &Flight) -> bool {
    let message = &flight.envelope.message;
    matches!(
        message,
        Message::Raft(RaftMessage::AppendEntriesReply(_) | RaftMessage::HeartbeatReply(_))
    )
}

/// A voter that lost its log does not count as reachable, even if it replied recently. If b were
/// removed while c has lost its log, a could never reach a majority again.
#[test]
fn a_voter_that_lost_its_log_does_not_count_as_reachable() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
    assert_eq!(world.leaders(), [0]);
    // A configuration change is pending: the learner has lost its log and is being replaced, but no
    // node has acknowledged this entry.
    let mut held = Vec::new();
    let mut hold = |world: &mut World| {
        for _ in 0..20 {
            world.run_for(MS);
            held.extend(world.take_messages(|flight| flight.to == 0 && acknowledges(flight)));
        }
    };
    world.restart_with_empty_log(3);
    hold(&mut world);
    assert!(
        world.protocol(0).raft().confs().current_index() > world.protocol(0).raft().commit_index()
    );
    let without_b = world.protocol(0).members().unwrap().without("b");
    let reaches_majority = |world: &World| {
        world.protocol(0).cx().reaches_majority(&without_b, Index(0), Time(0), world.clock(0))
    };
    assert!(reaches_majority(&world));
    world.request_removal(0, 1);
    world.restart_with_empty_log(2);
    hold(&mut world);
    assert!(!reaches_majority(&world));
    for flight in held.into_iter().filter(|flight| flight.from == 1) {
        world.arrive(flight);
    }
    // The removal waits until the new instance of c is a voter.
    world.wait_until_done(0);
    world.run_until(2_000 * MS, "a settled cluster", World::is_settled);
    let members = world.protocol(0).members().unwrap();
    assert!(members.is_voter(world.nodes[2].node_id) && members.named("b").is_none());
}

/// A new leader counts only voters that it has heard from. The previous leader a is down, so the
/// new leader could not reach a majority if it removed the third voter.
#[test]
fn a_new_leader_counts_only_voters_that_it_has_heard_from() {
    let mut world = World::with_spares(0);
    world.crash(0);
    world.run_until(2_000 * MS, "a leader", |world| !world.leaders().is_empty());
    let leader = world.leader().unwrap();
    world.request_removal(leader, 3 - leader);
    assert_eq!(world.outcome(leader), ConfChangeOutcome::Refused(ConfChangeError::NoMajorityLeft));
    assert!(world.propose(leader, "x"));
    world.run_for(50 * MS);
    assert_eq!(world.history.times_committed(b"x"), 1);
}

/// After the removal, every commit would have to wait for the voter that is catching up.
#[test]
fn no_voter_is_removed_while_another_one_lacks_entries() {
    let mut world = World::with_spares(0);
    world.crash(2);
    (0..5).for_each(|_| assert!(world.propose(0, "x")));
    world.run_for(50 * MS);
    world.nodes[2].holds_writes = true;
    world.start(2);
    world.run_for(100 * MS);
    world.request_removal(0, 1);
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::NoMajorityLeft));
    assert!(world.propose(0, "y"));
    world.run_for(50 * MS);
    assert_eq!(world.history.times_committed(b"y"), 1);
}

/// A voter that replaces a lost one counts before it has caught up. Otherwise a single copy would be
/// enough for a commit after the removal.
#[test]
fn no_voter_is_removed_while_another_one_joins_again() {
    let mut world = World::with_spares(0);
    world.erase_disk(2);
    world.nodes[2].holds_writes = true;
    world.start(2);
    world.run_for(100 * MS);
    assert_eq!(world.protocol(0).members().unwrap().voters().count(), 2);
    world.request_removal(0, 1);
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::NoMajorityLeft));
}

/// The leader accepts no commands during a transfer, so it does not start one that must fail.
#[test]
fn no_transfer_to_a_silent_voter_is_started() {
    let mut world = World::with_spares(0);
    world.crash(2);
    world.run_for(1_000 * MS);
    world.request_transfer(0, 2);
    for _ in 0..35 {
        world.run_for(10 * MS);
        assert!(world.propose(0, "x"));
    }
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::NotTakenOver));
}

/// Found by the simulator: the voter followed the leader, but its first reply was still in transit.
#[test]
fn a_transfer_waits_for_the_first_reply_of_a_restarted_voter() {
    let mut world = World::with_spares(0);
    world.crash(2);
    world.run_for(1_000 * MS);
    world.start(2);
    world.run_until(100 * MS, "c to follow", |world| world.protocol(2).raft().leader().is_some());
    world.request_transfer(0, 2);
    world.run_until(10 * MS, "c to lead", |world| world.leaders() == [2]);
}

/// Returns a cluster whose leader has accepted commands for 200 ms after the request for a
/// transfer to c. The disk of c has not stored an earlier entry.
fn with_transfer_to_lagging_voter() -> World {
    let mut world = World::with_spares(0);
    world.nodes[2].holds_writes = true;
    assert!(world.propose(0, "earlier"));
    world.request_transfer(0, 2);
    for _ in 0..10 {
        world.run_for(20 * MS);
        assert!(world.propose(0, "x"), "commands wait for a voter that cannot take over");
    }
    world
}

/// Found by the simulator: the leader delayed all commands, and then gave up.
#[test]
fn a_leader_accepts_commands_until_the_next_leader_has_caught_up() {
    let mut world = with_transfer_to_lagging_voter();
    world.nodes[2].holds_writes = false;
    world.restart(2);
    world.run_until(200 * MS, "c to lead", |world| world.leaders() == [2]);
}

#[test]
fn a_transfer_to_a_voter_that_does_not_catch_up_is_refused() {
    let mut world = with_transfer_to_lagging_voter();
    world.run_until(150 * MS, "the reply", |world| world.conf_change_reply(0).is_some());
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::NotTakenOver));
}

#[test]
fn a_transfer_is_refused_if_the_voter_fails_while_it_receives_the_last_entries() {
    let mut world = World::with_spares(0);
    assert!(world.propose(0, "earlier"));
    world.request_transfer(0, 2);
    world.run_until(10 * MS, "the entry", |world| {
        world.protocol(2).raft().writes().durable() == world.protocol(0).raft().log().last_index()
    });
    world.nodes[2].holds_writes = true;
    assert!(world.propose(0, "last"));
    world.run_until(10 * MS, "the pause", |world| world.protocol(0).pauses_proposals());
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::NotTakenOver));
    assert!(world.propose(0, "x"));
}

/// A request to take over the leadership arrives after the leader has given up the transfer, but in
/// the same term. The target still becomes the leader, and no entry is lost. So the outcome of the
/// transfer is unknown.
#[test]
fn a_late_transfer_request_loses_no_entries() {
    let mut world = World::with_spares(0);
    let asked = |flight: &Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::TimeoutNow(_)))
    };
    world.request_transfer(0, 1);
    let mut late = Vec::new();
    while world.conf_change_reply(0).is_none() {
        late.extend(world.take_messages(asked));
        assert!(!world.propose(0, "too soon"), "accepted an entry during the transfer");
        world.run_until(50 * MS, "a transfer request or the outcome", |world| {
            world.events.values().any(asked) || world.conf_change_reply(0).is_some()
        });
    }
    assert_eq!(world.outcome(0), ConfChangeOutcome::Unknown);
    assert!(world.propose(0, "precious"));
    world.run_for(10 * MS);
    assert_eq!(world.leaders(), [0]);
    for flight in late {
        world.arrive(flight);
    }
    world.run_until(100 * MS, "b to lead", |world| world.leaders() == [1] && world.is_settled());
    assert_eq!(world.protocol(1).raft().term().0, 2, "more than one election took place");
    assert_eq!(world.history.times_committed(b"precious"), 1);
}

/// A transfer is refused if the leader has not asked the target to take over. The target can then
/// not become the leader later because of this transfer.
#[test]
fn a_transfer_to_a_voter_without_the_whole_log_is_refused() {
    let mut world = World::with_spares(0);
    world.isolate(&[1]);
    assert!(world.propose(0, "missing"));
    world.request_transfer(0, 1);
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::NotTakenOver));
}

/// A member moves: it is removed, and added again with its log at another address. The config files
/// of the other nodes still contain the old address.
#[test]
fn a_member_moves() {
    let mut world = World::with_spares(1);
    world.crash(2);
    world.remove(0, 2);
    // Move the data directory of c to the address of node d.
    world.nodes[3].node_id = world.nodes[2].node_id;
    world.nodes[3].name = "c".to_string();
    world.nodes[2].name = "unused".to_string();
    world.start(3);
    world.add(1, 3, true);
    world.run_until(1_000 * MS, "c to follow", World::is_settled);
    let member = world.protocol(0).members().unwrap().named("c").unwrap().clone();
    assert_eq!(member.node_id, Some(world.nodes[3].node_id));
    assert_eq!(member.address.port(), 4);
    // All nodes restart with their old config files.
    [0, 1, 3].iter().for_each(|&node_index| world.crash(node_index));
    world.start_nodes([0, 1, 3]);
    world.run_until(3_000 * MS, "a leader, followed by all", World::is_settled);
    world.crash(0);
    world.run_for(1_000 * MS);
    assert!(world.is_settled());
}

/// The request has to wait until another change is committed. This takes longer than a new node may
/// take to answer.
#[test]
fn a_new_node_has_time_to_answer_after_the_request_had_to_wait() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(1).spares(1));
    // The learner has lost its log. The leader replaces it, but cannot commit this.
    world.restart_with_empty_log(3);
    let drop_entries = |world: &mut World, ms: u64| {
        for _ in 0..ms {
            world.take_messages(|flight| flight.envelope.message.append().is_some());
            world.run_for(MS);
        }
    };
    drop_entries(&mut world, 100);
    assert!(
        world.protocol(leader).raft().confs().current_index()
            > world.protocol(leader).raft().commit_index()
    );
    world.request_add(leader, 4, false);
    drop_entries(&mut world, 2_500);
    assert_eq!(world.leaders(), [leader]);
    world.wait_until_done(leader);
}

/// An operator starts c with the data directory of another cluster by mistake.
#[test]
fn a_node_of_another_cluster_does_not_replace_a_member() {
    let mut world = World::with_spares(0);
    let before = world.protocol(0).members().cloned();
    world.erase_disk(2);
    let node_id = world.nodes[2].node_id;
    let mut disk = initial_disk(&[node_id], &[], 0);
    disk.entries.clear();
    world.disk_images.insert(node_id, disk);
    world.start(2);
    world.run_for(1_000 * MS);
    assert!(world.protocol(0).cx().peers.by_node_id(node_id).is_some());
    assert_eq!(world.protocol(0).members().cloned(), before);
}

#[test]
fn a_voter_can_be_removed_while_the_learners_are_down() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(2));
    (3..5).for_each(|node_index| world.crash(node_index));
    world.remove(leader, (leader + 1) % 3);
}
