//! Nodes that join a cluster: when they become voters, how many may join, and how other nodes find
//! them. Other tests cover nodes that were away in the meantime, and majorities that have lost
//! their logs.

use std::collections::{BTreeSet, VecDeque};

use super::world::{Flight, MS, Plan, World};
use crate::cluster::diagnostics::trace::{BootstrapWait, TraceEvent};
use crate::cluster::wire::message::LogSummary;
use crate::cluster::wire::message::Message;
use crate::cluster::wire::message::{ConfChangeError, ConfChangeOutcome};
use crate::raft::HardState;
use crate::sim::checker::DiskImage;
use crate::types::ids::{Index, NodeId, Term};
use crate::types::membership::ConfChange;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{MAX_VOTERS, Member, MemberRole, Membership};

fn role_of(world: &World, name: &str) -> Option<MemberRole> {
    world.role_in_log(world.leader()?, name)
}

/// Thesis §4.2.1: a new member that receives the log late is not promoted, because a slow voter
/// could delay commits. It becomes a voter when it replicates a round of entries within an election
/// timeout.
#[test]
fn a_slow_new_member_is_not_promoted() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.request_add(0, 3, true);
    let joins = |world: &World| role_of(world, "d") == Some(MemberRole::PromotingLearner);
    world.run_until(1_000 * MS, "d to join", joins);
    let late = |flight: &Flight| flight.to == 3 && flight.envelope.message.append().is_some();
    // Heartbeats arrive without delay, but appends arrive half a second late.
    let mut held = VecDeque::new();
    for round in 0..400 {
        world.propose(0, &format!("{round}"));
        let end = world.now + 10 * MS;
        while world.now < end {
            world.advance(end);
            let now = world.now;
            held.extend(
                world.take_messages(late).into_iter().map(|flight| (now + 500 * MS, flight)),
            );
        }
        while held.front().is_some_and(|(due, _)| *due <= world.now) {
            world.arrive(held.pop_front().expect("there is one").1);
        }
        assert_eq!(role_of(&world, "d"), Some(MemberRole::PromotingLearner), "round {round}");
    }
    world.wait_until_done(0);
    assert_eq!(role_of(&world, "d"), Some(MemberRole::Voter));
}

/// Nodes exchange `Hello` messages with a node that waits to be added. The membership may be much
/// longer, so it is sent again only if it is lost.
#[test]
fn a_waiting_node_receives_the_membership_once() {
    let mut world = World::with_spares(1);
    let is_hint = |flight: &Flight| matches!(flight.envelope.message, Message::MembershipHint(_));
    // All nodes have a new config file that contains node d.
    world.plan.learners = 1;
    (0..3).for_each(|node_index| world.restart(node_index));
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    world.start(3);
    world.run_until(1_000 * MS, "the membership", |world| world.events.values().any(is_hint));
    world.take_messages(is_hint);
    world.run_until(1_000 * MS, "a repetition", |world| world.events.values().any(is_hint));
    world.run_for(1_000 * MS);
    world.sent = Some(Vec::new());
    world.run_for(5_000 * MS);
    let sent = world.sent.take().expect("all messages");
    assert!(sent.iter().any(|flight| matches!(flight.envelope.message, Message::Hello(_))));
    assert!(!sent.iter().any(is_hint));
}

/// Members that wait for their promotion count towards the limit on voters.
#[test]
fn joining_members_count_towards_the_voter_limit() {
    let mut world = World::new(Plan::voters(MAX_VOTERS - 1).spares(2));
    let (last, more) = (MAX_VOTERS - 1, MAX_VOTERS);
    world.start_nodes(0..more + 1);
    world.run_until(3_000 * MS, "a leader", |world| {
        world.leader().is_some_and(|leader| world.protocol(leader).raft().commit_index().0 > 1)
    });
    let leader = world.leader().unwrap();
    let name = world.nodes[last].name.clone();
    world.request_add(leader, last, true);
    world.run_until(1_000 * MS, "it to join", |world| role_of(world, &name).is_some());
    world.network.cut(last, leader);
    let other = (leader + 1) % last;
    world.run_for(100 * MS);
    world.request_add(other, more, true);
    assert_eq!(world.outcome(other), ConfChangeOutcome::Refused(ConfChangeError::TooMany));
    assert_eq!(role_of(&world, &name), Some(MemberRole::PromotingLearner));
    world.add(other, more, false);
}

/// A member was isolated while another node joined and became the leader. When it receives a
/// message from this unknown node, it asks its known peers for the membership.
#[test]
fn a_node_asks_its_peers_about_an_unknown_sender() {
    let mut world = World::with_spares(1);
    world.run_for(1_000 * MS);
    world.start(3);
    world.isolate(&[2]);
    world.add(0, 3, true);
    world.request_transfer(0, 3);
    world.run_until(1_000 * MS, "d to lead", |world| world.leader() == Some(3));
    world.network.restore_all_links();
    world.run_until(2_000 * MS, "c to follow", World::is_settled);
    assert_eq!(world.leaders(), [3]);
}

/// Pitfall learner-has-newest-log: a voter that counts the learner as a voter needs its vote, and is
/// refused because of its older log. So the learner must be able to win the election. Then it
/// transfers the leadership to a voter.
#[test]
fn a_learner_with_the_newest_log_lets_the_cluster_continue() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.request_add(0, 3, true);
    // Only a has the entry that makes d a voter.
    world.run_until(1_000 * MS, "the vote of d", |world| {
        role_of(world, "d") == Some(MemberRole::Voter)
    });
    world.events.clear();
    world.isolate(&[0]);
    // The next leader, b, has another entry at this index, and only d receives it.
    world.forget_leader_contact();
    world.expire_election_timer(1);
    world.run_until(1_000 * MS, "b to lead", |world| world.leaders().contains(&1));
    world.disconnect(2, &[1, 3]);
    world.run_for(5 * MS);
    let last_term = |node_index: usize| world.protocol(node_index).raft().log().last_term();
    assert_eq!([0, 2, 3].map(last_term), [Term(1), Term(1), Term(2)]);
    // Then b loses its log.
    world.erase_disk(1);
    world.network.restore_all_links();
    world.start(1);
    world.run_until(10_000 * MS, "a settled cluster", World::is_settled);
    assert_ne!(world.leader(), Some(3), "d is not a voter yet, so it does not stay the leader");
}

/// Counts the recorded messages between learners, in a cluster with three voters.
fn messages_between_learners(world: &World) -> usize {
    world.sent.iter().flatten().filter(|flight| flight.from >= 3 && flight.to >= 3).count()
}

/// Learners challenge only voters, and other learners only if no voter replies. If a hundred
/// learners challenged each other, they would do little else.
#[test]
#[ignore = "long test"]
fn learners_challenge_each_other_only_without_voters() {
    let mut world = World::new(Plan::voters(3).learners(20));
    world.sent = Some(Vec::new());
    world.start_nodes(0..23);
    world.run_until(2_000 * MS, "a leader, followed by all", World::is_settled);
    world.run_for(10_000 * MS);
    assert_eq!(messages_between_learners(&world), 0);
    // Only learners are left, and one of them has lost its log.
    (0..4).for_each(|node_index| world.crash(node_index));
    world.restart_with_empty_log(3);
    // All other learners reply. Without a leader, they also challenge the node themselves.
    let rest: Vec<String> =
        (4..23).map(|node_index| world.nodes[node_index].name.clone()).collect();
    world.run_until(20_000 * MS, "the node to learn of the cluster", |world| {
        world.protocol(3).bootstrap_wait(world.clock(3))
            == Some(BootstrapWait::ForAdmission(rest.clone()))
    });
}

/// In a cluster of 256 nodes, this would be 180,000 messages at the worst moment.
#[test]
fn learners_do_not_challenge_each_other_during_an_election() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(5));
    world.run_for(3_000 * MS);
    world.sent = Some(Vec::new());
    world.crash(leader);
    world.run_for(3_000 * MS);
    assert_eq!(world.leaders().len(), 1);
    assert_eq!(messages_between_learners(&world), 0);
}

/// The time of a suspension does not count as time without a leader.
#[test]
fn learners_do_not_challenge_each_other_after_their_host_was_suspended() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(5));
    world.sent = Some(Vec::new());
    world.nodes.iter_mut().for_each(|node| node.clock_offset += 60_000 * MS);
    world.run_for(3_000 * MS);
    assert_eq!(messages_between_learners(&world), 0);
}

/// If all learners of a large cluster did this at once, they would overload a shared host.
#[test]
fn learners_without_a_leader_challenge_each_other_in_turn() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1).learners(12));
    // Only heartbeats report the contact with a majority.
    world.run_for(1_000 * MS);
    world.sent = Some(Vec::new());
    world.crash(0);
    let mut contacted_after = |millis: u64| {
        world.run_for(millis * MS);
        let sent = world.sent.iter().flatten().filter(|flight| flight.from == 1 && flight.to > 1);
        sent.map(|flight| flight.to).collect::<BTreeSet<usize>>().len()
    };
    assert_eq!(contacted_after(2_200), 0, "it waits for an election timeout and two seconds");
    // This includes the learners that it answers.
    assert!((1..=6).contains(&contacted_after(300)));
    assert_eq!(contacted_after(2_500), 11);
}

/// Each entry contains all members. With one entry for each learner, a cluster of 256 nodes on one
/// host never completed its start.
#[test]
fn learners_that_start_together_share_membership_entries() {
    let mut world = World::new(Plan::voters(3).learners(12));
    world.start_nodes(0..3);
    world.run_until(2_000 * MS, "a leader", |world| world.leader().is_some());
    world.run_for(100 * MS);
    let leader = world.leaders()[0];
    let before = world.protocol(leader).raft().log().last_index();
    world.start_nodes(3..15);
    world.run_until(2_000 * MS, "all learners to follow", World::is_settled);
    let entries = world.protocol(leader).raft().log().last_index().0 - before.0;
    assert!(entries <= 3, "{entries} entries");
}

/// Two voters in one entry would allow two majorities that do not overlap (thesis §4.1). The leader
/// verifies the second and third voter while it replaces the first one.
#[test]
fn voters_are_replaced_one_at_a_time_among_many_learners() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(7).learners(4));
    let voters = (1..=3).map(|offset| (leader + offset) % 7);
    voters.chain(7..11).for_each(|node_index| world.restart_with_empty_log(node_index));
    world.run_until(5_000 * MS, "all nodes to be members again", World::is_settled);
}

/// Pitfall second-cluster: a learner may be the only node that still has its log. All voters have
/// lost their logs, and the learner can only be reached a little later. The voters wait for it and
/// do not bootstrap a new cluster.
#[test]
fn voters_that_lost_their_logs_wait_for_the_learner() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
    (0..4).for_each(|node_index| world.crash(node_index));
    (0..3).for_each(|node_index| world.erase_disk(node_index));
    world.isolate(&[3]);
    world.start_nodes(0..4);
    world.run_for(150 * MS);
    world.network.restore_all_links();
    world.run_for(3_000 * MS);
    for node_index in 0..3 {
        assert_eq!(
            world.protocol(node_index).raft().hard_state().cluster,
            None,
            "node {node_index} belongs to a cluster"
        );
    }
}

/// A node was away while most voters lost their logs and were replaced. It does not report a lost
/// majority, because its membership is outdated and it soon receives the current one.
#[test]
fn a_node_with_an_outdated_membership_reports_no_lost_majority() {
    for runs in [false, true] {
        let (mut world, leader) = World::bootstrapped(Plan::voters(5));
        let away = (leader + 4) % 5;
        match runs {
            true => world.isolate(&[away]),
            false => world.crash(away),
        }
        for node_index in (1..4).map(|offset| (leader + offset) % 5) {
            world.restart_with_empty_log(node_index);
            world.run_until(3_000 * MS, "its promotion", |world| {
                let members = world.protocol(leader).members().unwrap();
                members.is_voter(world.nodes[node_index].node_id)
            });
        }
        world.run_for(5_000 * MS);
        world.network.restore_all_links();
        if !runs {
            world.start(away);
        }
        // The node hears from the leader last.
        world.network.cut(leader, away);
        world.run_for(150 * MS);
        world.network.restore_all_links();
        world.run_until(3_000 * MS, "a settled cluster", World::is_settled);
        let reports_loss = |event: &TraceEvent| matches!(event, TraceEvent::QuorumLost(_));
        assert!(!world.nodes[away].trace_events.iter().any(reports_loss), "kept running: {runs}");
    }
}

/// Voter c was isolated while d and e replaced all other voters. Then d and e lose their logs.
/// According to the log of c, the majority is intact, because the removed nodes a and b are still
/// running. They send c the newest membership, so that c can report the loss.
#[test]
fn an_isolated_voter_reports_that_the_majority_lost_its_logs() {
    let mut world = World::with_spares(2);
    world.start_nodes(3..5);
    world.isolate(&[2]);
    for node_index in [3, 4] {
        world.add(0, node_index, true);
    }
    for name in ["b", "a"] {
        assert!(world.request_change(0, ConfChange::Remove { name: name.to_string() }));
        world.wait_until_done(0);
    }
    world.run_until(2_000 * MS, "d or e to lead", |world| {
        world.leader().is_some_and(|leader| {
            leader >= 3
                && world.protocol(leader).raft().commit_index()
                    == world.protocol(leader).raft().log().last_index()
        })
    });
    (3..5).for_each(|node_index| world.crash(node_index));
    (3..5).for_each(|node_index| world.erase_disk(node_index));
    world.start_nodes(3..5);
    world.network.restore_all_links();
    let lost = Some(vec!["d".to_string(), "e".to_string()]);
    world.run_until(20_000 * MS, "c to report it", |world| {
        world.protocol(2).majority_lost() == lost
    });
    assert_eq!(world.leaders(), [] as [usize; 0]);
}

/// Voter a was isolated while d became a voter. Then b and d lose their logs, and the others
/// restart. According to the old log of a, enough voters are left, but c refuses to vote for a. The
/// only newer membership is in the log of c, which does not know any more that it is committed.
/// Both a and c still have to report the loss.
#[test]
fn a_voter_with_an_old_log_reports_that_the_majority_lost_its_logs() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.isolate(&[0]);
    world.run_until(3_000 * MS, "another leader", |world| {
        world.leaders().iter().any(|leader| *leader != 0)
    });
    let leader = if world.leaders().contains(&1) { 1 } else { 2 };
    world.add(leader, 3, true);
    (0..4).for_each(|node_index| world.crash(node_index));
    [1, 3].into_iter().for_each(|node_index| world.erase_disk(node_index));
    world.start_nodes(0..4);
    world.network.restore_all_links();
    let lost = Some(vec!["b".to_string(), "d".to_string()]);
    world.run_until(20_000 * MS, "a and c to report it", |world| {
        [0, 2].into_iter().all(|node_index| world.protocol(node_index).majority_lost() == lost)
    });
}

/// Returns the message about a log with this last entry, which contains these members.
fn newer_log((term, index): (u64, u64), members: Membership) -> Message {
    let (last_term, last_index) = (Term(term), Index(index));
    Message::NewerLog(LogSummary { last_term, last_index, members_index: last_index, members })
}

/// The members in the newest log decide which peers a node has. They remain peers until its own log
/// has caught up, because the leader can be one of them.
#[test]
fn members_in_a_newer_log_remain_peers_until_the_log_has_caught_up() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3));
    let follower = (0..3).find(|node_index| !world.leaders().contains(node_index)).unwrap();
    let others: Vec<usize> = (0..3).filter(|other| *other != follower).collect();
    let members = world.protocol(follower).members().expect("it is bootstrapped").clone();
    let mut grown = members.clone();
    let new =
        Member { name: "new".to_string(), node_id: Some(NodeId(99)), ..grown.members[0].clone() };
    grown.members.push(new);
    let (_, last) = world.protocol(follower).cx().last_entry();
    world.forge(others[0], follower, newer_log((1, last.0 + 2), grown)).expect("it is newer");
    world.forge(others[1], follower, newer_log((1, last.0 + 1), members)).expect("it is newer");
    let knows_new = |world: &World| world.protocol(follower).cx().peers.by_name("new").is_some();
    for value in ["one", "two"] {
        world.run_for(1_000 * MS);
        assert!(knows_new(&world), "before {value}");
        let leader = world.leaders()[0];
        assert!(world.propose(leader, value));
    }
    world.run_for(1_000 * MS);
    assert!(!knows_new(&world));
}

/// Voter b has sent a the membership in its newer log, without b. Then b loses this log. a has to
/// report the loss, because only its own membership is left, and b is a voter in it.
#[test]
fn the_membership_in_a_lost_log_does_not_count() {
    let (mut world, _) = World::bootstrapped(Plan::voters(2));
    let members = world.protocol(0).members().expect("it is bootstrapped");
    let own = members.members.iter().filter(|member| member.name == "a").cloned().collect();
    let members = Membership::new(members.cluster, own);
    world.isolate(&[0]);
    world.run_until(3_000 * MS, "a to have no leader", |world| {
        world.protocol(0).raft().leader().is_none()
            && world.protocol(0).raft().timers().pre_vote_attempts > 0
    });
    world.forge(1, 0, newer_log((1, 9), members)).expect("b is verified");
    world.crash(1);
    world.restart_with_empty_log(1);
    world.network.restore_all_links();
    world.run_until(20_000 * MS, "a to report it", |world| {
        world.protocol(0).majority_lost() == Some(vec!["b".to_string()])
    });
}

/// The leader b removes itself, but only the learner c gets this entry. Then b loses its log. In
/// the log of c, a is the only voter, but no leader will ever send this log to a.
#[test]
fn a_voter_reports_the_loss_although_a_learner_has_a_newer_membership() {
    let (mut world, _) = World::bootstrapped(Plan::voters(2).learners(1));
    world.request_transfer(world.leaders()[0], 1);
    world.run_for(500 * MS);
    assert!(world.request_change(1, ConfChange::Remove { name: "b".to_string() }));
    let is_removed = |world: &World, node_index| world.role_in_log(node_index, "b").is_none();
    world.run_until(100 * MS, "b to append the entry", |world| is_removed(world, 1));
    world.isolate(&[0]);
    world.take_messages(|flight| flight.to == 0);
    world.run_until(100 * MS, "c to get the entry", |world| is_removed(world, 2));
    world.crash(1);
    world.run_for(3_000 * MS);
    world.network.restore_all_links();
    world.run_for(3_000 * MS);
    world.restart_with_empty_log(1);
    world.run_for(10_000 * MS);
    assert_eq!(world.protocol(0).cx().peers.hints().count(), 1, "c has sent its membership");
    assert_eq!(world.protocol(0).majority_lost(), Some(vec!["b".to_string()]));
}

/// Voter a was isolated while d and e replaced b and c, which then lost their logs. After a restart
/// of all nodes, d and e are late. The learner f knows them, so the cluster can still recover.
#[test]
fn no_loss_is_reported_while_voters_that_only_a_learner_knows_are_down() {
    let mut world = World::with_spares(3);
    world.start_nodes(3..6);
    world.add(0, 5, false);
    world.request_transfer(0, 1);
    world.run_for(500 * MS);
    world.isolate(&[0]);
    (3..5).for_each(|node_index| world.add(1, node_index, true));
    world.remove(1, 2);
    world.remove(1, 1);
    world.run_for(2_000 * MS);
    (0..6).for_each(|node_index| world.crash(node_index));
    (1..3).for_each(|node_index| world.erase_disk(node_index));
    world.network.restore_all_links();
    world.start_nodes([0, 1, 2, 5]);
    world.run_for(10_000 * MS);
    assert!(world.protocol(0).cx().peers.by_name("d").is_some(), "f has sent its membership");
    assert_eq!(world.protocol(0).majority_lost(), None);
    world.start_nodes(3..5);
    world.run_until(5_000 * MS, "a settled cluster", World::is_settled);
}

/// Only the request that added d contains the address at which the others reach it. The address in
/// its own config file is another one, for example a private one. When d leads, it records that
/// address, and the others must not lose contact with it.
#[test]
fn a_leader_with_a_wrong_own_address_keeps_its_followers() {
    let mut world = World::with_spares(1);
    world.start(3);
    world.add(0, 3, true);
    let wrong: NodeAddress = ([192, 168, 0, 1], 9).into();
    let protocol = world.nodes[3].protocol.as_mut().expect("it runs");
    protocol.cx_mut().config.own.address = wrong.clone();
    world.request_transfer(0, 3);
    world.run_until(1_000 * MS, "d to lead", |world| world.leaders() == [3]);
    let term = world.protocol(3).raft().term();
    world.run_for(3_000 * MS);
    assert!(world.is_settled());
    assert_eq!((world.leaders(), world.protocol(3).raft().term()), (vec![3], term));
    let members = world.protocol(0).members().expect("it is a member");
    assert_eq!(members.named("d").map(|member| &member.address), Some(&wrong));
}

/// Creates a cluster of four nodes with leader `d`, which joined later and is only in its own
/// config file. Node b is down and has lost its log.
fn led_by_a_new_member() -> World {
    let mut world = World::with_spares(1);
    world.start(3);
    world.add(0, 3, true);
    world.request_transfer(0, 3);
    world.run_until(1_000 * MS, "d to lead", |world| world.leaders() == [3] && world.is_settled());
    world.erase_disk(1);
    world
}

/// Voters and learners find a leader that joined the cluster while they were down.
#[test]
fn a_member_finds_a_leader_that_joined_while_it_was_down() {
    for (learners, node_index) in [(0, 1), (1, 3)] {
        let mut world = World::new(Plan::voters(3).learners(learners).spares(1));
        let new_member = 3 + learners;
        world.start_nodes(0..new_member);
        world.run_until(1_000 * MS, "a leader", World::is_settled);
        world.run_for(1_000 * MS);
        world.crash(node_index);
        world.start(new_member);
        world.add(0, new_member, true);
        world.request_transfer(0, new_member);
        world.run_until(1_000 * MS, "the new member to lead", |world| {
            world.leaders() == [new_member] && world.is_settled()
        });
        world.start(node_index);
        world.run_until(3_000 * MS, "its return", World::is_settled);
        assert_eq!(world.leaders(), [new_member]);
    }
}

fn wait_for_return(world: &mut World, node_index: usize) {
    world.run_until(2_000 * MS, "its return", World::is_settled);
    world.run_for(100 * MS);
    assert_eq!(world.leaders(), [3]);
    assert!(world.protocol(3).members().unwrap().is_voter(world.nodes[node_index].node_id));
}

/// A member loses its log while the leader is not in its config file. The other members send it the
/// membership, so that it can find the leader.
#[test]
fn a_member_without_its_log_finds_a_leader_that_is_not_in_its_file() {
    let mut world = led_by_a_new_member();
    world.start(1);
    wait_for_return(&mut world, 1);
}

/// A member loses its log, and the entry that admits its new node id is lost with an earlier
/// leader. The member belongs to the cluster, so it is initialized, but it must continue to
/// challenge its peers.
#[test]
fn a_member_whose_admission_was_lost_finds_a_leader_that_is_not_in_its_file() {
    let mut world = led_by_a_new_member();
    let cluster = world.protocol(0).raft().hard_state().cluster;
    let hard = HardState { cluster, term: Term(1), voted_for: None };
    let node_id = world.nodes[1].node_id;
    world.disk_images.insert(node_id, DiskImage { hard, ..DiskImage::default() });
    world.start(1);
    wait_for_return(&mut world, 1);
}

/// Check-quorum must not count the time before the voter was added.
#[test]
fn a_leader_waits_for_the_first_reply_of_a_new_voter() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1));
    world.run_for(5_000 * MS);
    let (mut leader, now) = (world.protocol(0).clone(), world.clock(0));
    let mut next = leader.members().expect("it leads").clone();
    let mut voter = next.members[0].clone();
    (voter.name, voter.node_id) = ("b".to_string(), Some(NodeId(77)));
    next.members.push(voter);
    leader.append_members(next);
    let leads = [0, 100, 1_000].map(|ms| {
        leader.tick(now.plus(ms * MS));
        leader.raft().leads()
    });
    assert_eq!(leads, [true, true, false]);
}
