//! Members that were removed: they are notified, do not disturb the cluster, and can be added
//! again.

use super::forged_members::append;
use super::plan::messages_in;
use super::world::{Flight, MS, Plan, World};
use crate::cluster::InputError;
use crate::cluster::diagnostics::trace::{TraceEvent, TraceLevel};
use crate::cluster::peers::former_members::removal_index;
use crate::cluster::wire::message::Message;
use crate::cluster::wire::message::RemovedNotice;
use crate::cluster::wire::outbox::Ready;
use crate::raft::message::{PreVote, RaftMessage, RequestVote, TimeoutNow};
use crate::types::ids::{Index, Term};
use crate::types::role::Role;

fn was_notified(world: &World, node_index: usize) -> bool {
    let mut events = world.nodes[node_index].trace_events.iter();
    events.any(|event| matches!(event, TraceEvent::Removed(_)))
}

/// A removed member sends no challenges by itself. When another node challenges it, it must also
/// challenge that node. Otherwise a single lost reply would separate the two permanently.
#[test]
fn a_member_that_is_added_again_finds_its_leader_after_a_lost_reply() {
    let mut world = World::with_spares(0);
    world.run_for(1_000 * MS);
    world.remove(0, 2);
    world.run_for(100 * MS);
    assert_eq!(world.role(2), Some(Role::Removed));
    // Restart the other nodes. Node c has not verified their new instances.
    [0, 1].iter().for_each(|&node_index| world.crash(node_index));
    world.start_nodes([0, 1]);
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    let leader = world.leader().unwrap();
    world.request_add(leader, 2, true);
    // Node c replies and sends a challenge, but gets no reply before it is a member.
    let asks = |flight: &Flight| flight.from == 2 && flight.to == leader;
    world.run_until(1_000 * MS, "c to ask", |world| world.events.values().any(asks));
    world.network.cut(leader, 2);
    let named = |world: &World| world.protocol(leader).members().unwrap().named("c").is_some();
    world.run_until(1_000 * MS, "c to be a member", named);
    world.run_for(2_500 * MS);
    world.network.restore_all_links();
    world.wait_until_done(leader);
}

/// The next leader has verified only an old instance of c, which was replaced. It must challenge
/// the instance that is in the configuration, which may consider itself removed and then sends no
/// challenges.
#[test]
fn a_leader_challenges_the_instance_in_the_configuration() {
    let mut world = World::with_spares(0);
    world.run_for(1_000 * MS);
    // From now on, b receives nothing from c.
    world.erase_disk(2);
    world.network.cut(2, 1);
    world.start(2);
    let votes =
        |world: &World| world.protocol(0).members().unwrap().is_voter(world.nodes[2].node_id);
    world.run_until(2_000 * MS, "c to be back", votes);
    world.remove(0, 2);
    world.run_until(1_000 * MS, "c to be notified", |world| was_notified(world, 2));
    world.request_add(0, 2, true);
    let named = |world: &World| world.protocol(0).members().unwrap().named("c").is_some();
    world.run_until(1_000 * MS, "c to be a member", named);
    world.network.cut(0, 2);
    world.run_until(1_000 * MS, "b to have the new members", |world| {
        world.protocol(1).members() == world.protocol(0).members()
    });
    assert_eq!(world.role(2), Some(Role::Removed));
    world.restart(0);
    // The nodes verify each other again, and b starts the first election.
    world.run_for(10 * MS);
    world.expire_election_timer(1);
    world.run_until(1_000 * MS, "b to lead", |world| world.leaders() == [1]);
    world.run_for(1_000 * MS);
    world.network.restore_all_links();
    world.run_until(3_000 * MS, "c to follow", World::is_settled);
    assert_eq!(world.leaders(), [1]);
}

/// Found by a review. After its restart, c has verified b, but b has not verified c.
#[test]
fn a_member_that_is_added_again_finds_a_leader_that_has_its_old_boot_id() {
    let mut world = World::with_spares(0);
    world.run_for(1_000 * MS);
    world.remove(0, 2);
    world.run_for(1_000 * MS);
    world.restart(2);
    let b = world.nodes[1].node_id;
    world.run_until(2_000 * MS, "c to verify b", |world| world.protocol(2).heard_at(b).is_some());
    world.network.cut(2, 1);
    world.run_for(20_000 * MS);
    world.request_add(0, 2, false);
    world.run_until(1_000 * MS, "c to be a member", |world| world.role_in_log(0, "c").is_some());
    world.network.cut(0, 2);
    world.run_for(20_000 * MS);
    assert_eq!(world.role(2), Some(Role::Removed));
    world.step(0, |protocol, now| protocol.resign(now));
    world.run_until(1_000 * MS, "b to lead", |world| world.leaders() == [1]);
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "c to follow", World::is_settled);
}

/// Found by a review. Node c has verified only a, which fails. It has to ask b about the leader d.
#[test]
fn a_removed_node_can_be_added_by_a_leader_that_it_does_not_know() {
    let mut world = World::with_spares(1);
    world.run_for(1_000 * MS);
    world.remove(0, 2);
    world.run_for(1_000 * MS);
    world.disconnect(2, &[1, 3]);
    world.restart(2);
    world.run_for(20_000 * MS);
    world.start(3);
    world.add(0, 3, true);
    world.request_transfer(0, 3);
    world.run_for(20_000 * MS);
    assert_eq!((world.leaders(), world.role(2)), (vec![3], Some(Role::Removed)));
    world.crash(0);
    world.network.restore_all_links();
    world.add(3, 2, true);
}

/// Pitfall removed-node-campaigns: a member was isolated when it was removed, and all other nodes
/// have restarted since then. It is still notified of its removal.
#[test]
fn an_isolated_member_is_notified_of_its_removal_after_the_others_restarted() {
    let mut world = World::with_spares(0);
    // By now, all nodes know that the others are initialized.
    world.run_for(1_000 * MS);
    world.isolate(&[2]);
    world.remove(0, 2);
    world.run_for(2_000 * MS);
    for node_index in [0, 1] {
        world.restart(node_index);
    }
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    world.run_for(30_000 * MS);
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "c to be notified", |world| was_notified(world, 2));
    world.sent = Some(Vec::new());
    world.run_for(2_000 * MS);
    assert!(!world.sent.iter().flatten().any(Flight::asks_for_vote));
}

/// The new member with the name of c has another address. The old one still sends messages to the
/// others, which must not keep the versions of the cluster from rising.
#[test]
fn a_removed_member_is_notified_although_a_new_one_has_its_name() {
    let mut world = World::with_spares(1);
    world.run_for(1_000 * MS);
    world.isolate(&[2]);
    world.remove(0, 2);
    world.nodes[3].name = "c".to_string();
    world.nodes[3].versions.program = 4;
    world.start(3);
    world.add(0, 3, true);
    // The new config file no longer contains the old address of c.
    world.plan.voters = 2;
    for node_index in [0, 1] {
        world.nodes[node_index].versions.program = 4;
        world.restart(node_index);
    }
    world.network.cut_links.retain(|(from, _)| *from != 2);
    world.run_for(15_000 * MS);
    let members = |world: &World| world.protocol(0).members_agreed().expect("a member").1.clone();
    assert_eq!(members(&world).versions.program, 4);
    assert!(!was_notified(&world, 2));
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "the old c to be notified", |world| was_notified(world, 2));
    assert!(members(&world).is_member(world.nodes[3].node_id));
}

/// Two members are removed while they are isolated, and then reach only each other. One of them is
/// notified of its removal and notifies the other, although both are still members according to
/// their own logs.
#[test]
fn a_removed_member_notifies_another_removed_member() {
    let mut world = World::with_spares(2);
    world.start_nodes(3..5);
    for node_index in [3, 4] {
        world.add(0, node_index, true);
    }
    world.run_until(1_000 * MS, "all to follow", World::is_settled);
    world.isolate(&[1, 2]);
    for node_index in [1, 2] {
        world.remove(0, node_index);
    }
    world.run_for(10_000 * MS);
    world.network.cut_links.retain(|&(from, to)| from != 1 && to != 1);
    world.run_until(5_000 * MS, "b to be notified", |world| was_notified(world, 1));
    world.isolate(&[1, 2]);
    world.run_until(5_000 * MS, "c to be notified", |world| was_notified(world, 2));
}

/// Appends a removal to the log of a leader, as if the leader still had contact with a majority.
fn write_removal(world: &mut World, leader: usize, name: &str) {
    world.step(leader, |protocol, _| {
        let next = protocol.members().expect("it leads").without(name);
        protocol.append_members(next);
    });
}

/// Applications see only committed configurations. The protocol uses a configuration as soon as it
/// is appended, but the entry may be truncated later.
#[test]
fn applications_see_only_committed_members() {
    let mut world = World::with_spares(0);
    let (agreed, before) = world.protocol(0).members_agreed().unwrap();
    let before = before.clone();
    world.isolate(&[0]);
    write_removal(&mut world, 0, "c");
    assert_eq!(world.protocol(0).members().unwrap().members.len(), 2);
    assert_eq!(world.protocol(0).members_agreed(), Some((agreed, &before)));
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "the removal", |world| was_notified(world, 2));
    assert_eq!(world.protocol(0).members_agreed().unwrap().1.members.len(), 2);
}

/// The entries with which a node started count as committed, but not those that replace them.
#[test]
fn applications_do_not_see_uncommitted_members_that_replace_recovered_entries() {
    let mut world = World::with_logs(Plan::voters(3), &[&[1], &[1, 1, 1, 1], &[1]], 1);
    world.isolate(&[1]);
    world.expire_election_timer(0);
    world.run_until(50 * MS, "the first commit", World::has_committed_all);
    world.network.restore_all_links();
    world.run_for(100 * MS);
    write_removal(&mut world, 0, "c");
    world.deliver(|flight| flight.to == 1);
    assert_eq!(world.protocol(1).raft().confs().current_index(), Index(4));
    assert_eq!(world.protocol(1).members_agreed().unwrap().0, Index(1));
}

/// The leader has appended its own removal, and no other node has the entry (thesis §4.2.2).
#[test]
fn a_voter_is_removed_only_when_its_removal_is_committed() {
    let mut world = World::with_spares(0);
    world.isolate(&[0]);
    write_removal(&mut world, 0, "a");
    assert_eq!(removal_index(world.protocol(0).cx(), world.nodes[0].node_id), None);
    world.run_until(1_000 * MS, "a pre-vote", |world| world.role(0) == Some(Role::PreCandidate));
    // Another node reports that the entry is committed.
    let (index, commit_term) = (world.protocol(0).raft().log().last_index(), Term(1));
    world.forge(1, 0, Message::Removed(RemovedNotice { index, commit_term })).unwrap();
    assert_eq!(world.role(0), Some(Role::Removed));
}

/// After the restart, the node does not know that any of these changes is committed.
#[test]
fn a_member_that_was_added_again_ignores_the_late_notice_of_its_removal() {
    let mut world = World::with_spares(0);
    world.remove(0, 2);
    let (index, commit_term) = (world.protocol(0).raft().confs().current_index(), Term(1));
    world.add(0, 2, true);
    world.run_until(1_000 * MS, "c to follow", World::is_settled);
    world.crash(0);
    world.restart(2);
    world.run_for(10 * MS);
    assert!(world.protocol(2).raft().commit_index() < index);
    world.forge(1, 2, Message::Removed(RemovedNotice { index, commit_term })).unwrap();
    assert_eq!(world.role(2), Some(Role::Follower));
}

#[test]
fn a_learner_with_a_newer_log_starts_elections_only_until_it_knows_a_leader() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
    let older = RaftMessage::PreVote(PreVote { term: Term(2), ..PreVote::default() });
    world.forge(1, 3, older.clone()).unwrap();
    assert!(!world.protocol(3).raft().may_campaign(), "it has a leader");
    world.forget_leader_contact();
    let (last_log_term, last_log_index) = world.protocol(3).cx().last_entry();
    let equal = PreVote { round: 1, term: Term(2), last_log_index, last_log_term };
    world.forge(1, 3, RaftMessage::PreVote(equal)).unwrap();
    assert!(!world.protocol(3).raft().may_campaign(), "its log is not newer");
    world.forge(1, 3, older).unwrap();
    assert!(world.protocol(3).raft().may_campaign());
    world.run_for(50 * MS);
    assert!(!world.protocol(3).raft().may_campaign(), "it has heard from the leader");
}

/// After a start, a node does not know which entries of its log are committed. The members in its
/// last snapshot may be years old.
#[test]
fn a_node_that_restarts_alone_reports_the_latest_members() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.add(0, 3, true);
    world.run_until(1_000 * MS, "all to follow", World::is_settled);
    (0..4).for_each(|node_index| world.crash(node_index));
    world.start(3);
    let (_, members) = world.protocol(3).members_agreed().expect("a membership");
    assert!(members.is_voter(world.nodes[3].node_id), "{members:?}");
}

/// Pitfall removed-node-campaigns: an isolated leader has appended a configuration that was never
/// committed, at a higher index than its own removal. It still accepts the removal.
#[test]
fn a_later_uncommitted_configuration_does_not_hide_a_removal() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.isolate(&[0]);
    world.propose(0, "lost");
    world.propose(0, "lost as well");
    write_removal(&mut world, 0, "c");
    let own = world.protocol(0).raft().confs().current_index();
    assert_eq!(own, Index(5));
    world.run_until(2_000 * MS, "another leader", |world| {
        world
            .leaders()
            .iter()
            .any(|&leader| leader != 0 && world.protocol(leader).raft().commit_index() >= Index(3))
    });
    world.run_for(300 * MS);
    let leader = world.leader().unwrap();
    world.remove(leader, 0);
    assert_eq!(world.protocol(leader).raft().confs().current_index(), Index(4));
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "a to be notified", |world| was_notified(world, 0));
    assert_eq!(world.role(0), Some(Role::Removed));
}

/// Pitfall removed-node-campaigns: a former member receives the entry that adds it again, but the
/// next leader does not have this entry. The earlier removal is then still in force.
#[test]
fn a_member_stays_removed_if_the_entry_that_adds_it_again_is_lost() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.add(0, 3, true);
    world.remove(0, 3);
    world.run_until(1_000 * MS, "d to be notified", |world| was_notified(world, 3));
    world.isolate(&[0, 3]);
    world.propose(0, "lost");
    world.propose(0, "lost as well");
    world.request_add(0, 3, false);
    world.run_until(1_000 * MS, "d to be a learner", |world| world.role(3) == Some(Role::Learner));
    world.run_until(2_000 * MS, "another leader", |world| world.leader().is_some_and(|at| at != 0));
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "d to be removed", |world| world.role(3) == Some(Role::Removed));

    let leader = world.leader().unwrap();
    world.add(leader, 3, true);
    world.run_until(3_000 * MS, "d to follow", |world| world.role(3) == Some(Role::Follower));
}

/// A new node receives the entry that adds it, but the next leader does not have this entry. No
/// member knows the node, so nobody notifies it. It must wait passively until it is added again.
#[test]
fn a_new_node_waits_if_the_entry_that_adds_it_is_lost() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.isolate(&[0, 3]);
    world.propose(0, "lost");
    world.propose(0, "lost as well");
    world.request_add(0, 3, true);
    world.run_until(1_000 * MS, "d to be a learner", |world| world.role(3) == Some(Role::Learner));
    world.run_until(2_000 * MS, "another leader", |world| world.leader().is_some_and(|at| at != 0));
    world.network.restore_all_links();
    let leader = world.leader().unwrap();
    world.run_for(5_000 * MS);
    assert_eq!((world.leader(), world.role(3)), (Some(leader), Some(Role::Learner)));
    assert!(
        world.protocol(0).peers().iter().all(|peer| peer.node.name != "d"),
        "a still contacts d"
    );

    world.add(leader, 3, true);
    world.run_until(3_000 * MS, "d to follow", |world| world.role(3) == Some(Role::Follower));
}

/// A node that is started with an old data directory is notified that it was replaced, even if the
/// first notices are lost.
#[test]
fn a_node_with_an_old_data_directory_is_notified_although_notices_are_lost() {
    let mut world = World::with_spares(0);
    world.restart_with_empty_log(2);
    world.run_until(2_000 * MS, "c to be back", World::is_settled);
    world.run_for(1_000 * MS);
    world.crash(2);
    world.restore_lost_disk(2);
    world.start(2);
    let removed = |flight: &Flight| matches!(flight.envelope.message, Message::Removed(_));
    world.run_until(1_000 * MS, "the notices", |world| {
        world.events.values().filter(|flight| removed(flight)).count() == 2
    });
    assert_eq!(world.take_messages(removed).len(), 2);
    world.run_until(5_000 * MS, "c to be notified", |world| was_notified(world, 2));
    world.sent = Some(Vec::new());
    world.run_for(2_000 * MS);
    assert!(!world.sent.iter().flatten().any(Flight::asks_for_vote));
    assert_eq!((world.role(2), world.leaders()), (Some(Role::Removed), vec![0]));
}

/// Pitfall removed-node-campaigns: the leader drops all messages of a removed member, including
/// those of newer terms, and stays the leader.
#[test]
fn a_leader_drops_the_messages_of_a_removed_member() {
    let mut world = World::with_spares(0);
    // Node c does not learn of its removal, and continues to send messages.
    world.network.cut_links.extend([(0, 2), (1, 2)]);
    world.remove(0, 2);
    let term = Term(9);
    let (last_log_index, last_log_term) = (Index(99), Term(8));
    let ask = RequestVote { term, last_log_index, last_log_term, leadership_transfer: true };
    let mut messages = messages_in(term);
    messages.push(RaftMessage::PreVote(PreVote { round: 1, term, last_log_index, last_log_term }));
    messages.extend([RaftMessage::RequestVote(ask), RaftMessage::TimeoutNow(TimeoutNow { term })]);
    for message in messages {
        let what = format!("{message:?}");
        assert_eq!(world.forge(2, 0, message), Err(InputError::NoMember), "{what}");
        assert_eq!(
            (world.leaders(), world.protocol(0).raft().term()),
            (vec![0], Term(1)),
            "{what}"
        );
    }
}

/// The leader asked a voter to take over, and then removed it. The voter had a slow disk, so its
/// vote requests arrive late. They must not depose the leader.
#[test]
fn followers_ignore_a_removed_transfer_target() {
    let mut world = World::with_spares(0);
    world.network.cut_links.extend([(0, 2), (1, 2)]);
    world.remove(0, 2);
    world.run_for(200 * MS);
    let (last_log_index, last_log_term) = (Index(99), Term(1));
    let ask =
        RequestVote { term: Term(2), last_log_index, last_log_term, leadership_transfer: true };
    let _ = world.forge(2, 1, RaftMessage::RequestVote(ask));
    assert_eq!((world.leaders(), world.protocol(1).raft().term()), (vec![0], Term(1)));
}

/// A learner sends no vote requests. If it was isolated when it was removed, it challenges its
/// peers and is notified.
#[test]
fn an_isolated_learner_is_notified_of_its_removal() {
    let (mut world, _) = World::bootstrapped(Plan::voters(2).learners(1));
    world.run_for(2_000 * MS);
    world.isolate(&[2]);
    let leader = world.leader().unwrap();
    world.remove(leader, 2);
    world.run_for(20_000 * MS);
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "c to be notified", |world| was_notified(world, 2));
}

/// The node was added, but crashed before it had joined the cluster. It must not join after its
/// removal.
#[test]
fn a_node_that_was_removed_before_it_joined_stays_uninitialized() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.request_add(0, 3, false);
    let named = |world: &World| world.protocol(0).members().unwrap().named("d").is_some();
    world.run_until(1_000 * MS, "d to be a member", named);
    world.crash(3);
    world.wait_until_done(0);
    world.remove(0, 3);
    world.start(3);
    world.run_for(5_000 * MS);
    assert_eq!(world.protocol(3).raft().hard_state().cluster, None);
    assert_eq!(world.role(3), Some(Role::Uninitialized));
    world.add(0, 3, true);
    world.run_until(3_000 * MS, "d to follow", World::is_settled);
}

/// The program gets an `Event::Role` whenever the role in the trace changes.
#[test]
fn roles_are_traced_in_order_if_one_append_contains_and_commits_the_removal() {
    let mut world = World::with_spares(0);
    world.step(1, |protocol, _| protocol.set_trace_level(TraceLevel::Steps));
    let next = world.protocol(1).members().expect("members").without("b");
    let (mut protocol, now) = (append(&world, next).expect("a valid append"), world.clock(1));
    let mut ready = Ready::default();
    protocol.flush_in_memory(now, &mut ready);
    let mut roles: Vec<Role> = ready.trace.iter().map(|record| record.role).collect();
    roles.dedup();
    assert_eq!(roles, [Role::Learner, Role::Removed]);
}
