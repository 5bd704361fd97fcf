//! Challenges: a node verifies a sender by sending it a random number that the sender must return.
//! An attacker who can predict this number can impersonate the sender. Former members are not
//! challenged.

use super::world::{Flight, MS, Plan, World};
use crate::cluster::InputError;
use crate::cluster::peers::handshake::challenge_policy;
use crate::cluster::peers::hints::members_index_for;
use crate::cluster::wire::message::{Envelope, Message};
use crate::cluster::wire::message::{Hello, MembershipHint};
use crate::raft::StepError;
use crate::raft::message::RaftMessage;
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Time};
use crate::types::rng::Rng;

/// Returns the state of SplitMix64 that produced this output.
fn state_behind(output: u64) -> u64 {
    let unshift = |number: u64, by: u32| {
        let mut found = number;
        for _ in 0..64 / by {
            found = number ^ (found >> by);
        }
        found
    };
    // The inverse of an odd number modulo 2^64, by Newton's iteration.
    let inverse = |odd: u64| {
        (0..6).fold(odd, |found, _| found.wrapping_mul(2u64.wrapping_sub(odd.wrapping_mul(found))))
    };
    let number = unshift(output, 31).wrapping_mul(inverse(0x94d0_49bb_1331_11eb));
    let number = unshift(number, 27).wrapping_mul(inverse(0xbf58_476d_1ce4_e5b9));
    unshift(number, 30)
}

/// Returns the 100 numbers that follow `seen` if SplitMix64 produced it.
fn predicted(seen: u64) -> Vec<u64> {
    let mut rng = Rng::new(state_behind(seen));
    (0..100).map(|_| rng.next()).collect()
}

#[test]
fn a_number_of_splitmix64_reveals_the_next_ones() {
    let mut rng = Rng::new(4711);
    let seen = rng.next();
    assert_eq!(predicted(seen)[0], rng.next());
}

/// The random numbers in the messages of a node must not reveal its later challenges or the
/// cluster id.
#[test]
fn challenges_cannot_be_predicted_from_earlier_messages() {
    let mut world = World::new(Plan::voters(3));
    world.sent = Some(Vec::new());
    world.start_nodes(0..3);
    world.run_until(10_000 * MS, "a leader, followed by all", World::is_settled);
    // After a restart of a node, the others send it new challenges.
    for node_index in 0..3 {
        world.crash(node_index);
        world.run_for(1_000 * MS);
        world.start(node_index);
        world.run_until(10_000 * MS, "a leader, followed by all", World::is_settled);
    }
    let sent = world.sent.take().unwrap_or_default();
    for node_index in 0..3 {
        let mut numbers = Vec::new();
        for flight in sent.iter().filter(|flight| flight.from == node_index) {
            let drawn = match &flight.envelope.message {
                Message::Hello(hello) => hello.challenge,
                Message::Raft(RaftMessage::PreVote(ask)) => ask.round,
                _ => 0,
            };
            for number in [drawn, flight.envelope.cluster.0] {
                if number != 0 && !numbers.contains(&number) {
                    numbers.push(number);
                }
            }
        }
        assert!(numbers.len() > 4, "node {node_index} has sent only {numbers:?}");
        for (at, seen) in numbers.iter().enumerate() {
            let known = predicted(*seen);
            let later = numbers[at + 1..].iter().find(|number| known.contains(number));
            assert_eq!(later, None, "node {node_index}: predictable from {seen}");
        }
    }
}

/// After a message from an unknown node, the leader challenges the members, but no former member,
/// whose address may belong to somebody else now.
#[test]
fn unknown_senders_cause_no_messages_to_former_members() {
    let mut world = World::with_spares(1);
    let (leader, former) = (world.leader().expect("a leader"), 3);
    world.start(former);
    world.add(leader, former, true);
    world.remove(leader, former);
    world.crash(former);
    world.run_for(60_000 * MS);

    world.sent = Some(Vec::new());
    assert_eq!(world.forge_claim(leader, "stranger", 1), Err(InputError::UnknownSender));
    world.run_for(5_000 * MS);
    let sent = world.sent.take().expect("messages were recorded");
    assert_eq!(sent.iter().filter(|flight| flight.to == former).count(), 0);
}

/// A faulty node answers challenges with the node id of another node, or with that of the receiver.
/// One node id would then have two votes.
#[test]
fn a_node_id_is_not_verified_under_a_second_name() {
    for owner in [0, 2] {
        let mut world = World::new(Plan::voters(3));
        world.start_nodes([0, 2]);
        world.run_for(500 * MS);
        world.nodes[1].node_id = world.nodes[owner].node_id;
        world.disconnect(1, &[2]);
        world.start(1);
        let is_hello = |flight: &Flight| matches!(flight.envelope.message, Message::Hello(_));
        for _ in 0..10 {
            world.now += 100 * MS;
            (0..2).for_each(|node_index| world.tick(node_index));
            world.deliver(is_hello);
        }
        let peer = world.protocol(0).peers().iter().find(|peer| peer.node.name == "b");
        assert_eq!(peer.expect("it is in the config").verified, None, "owner {owner}");
    }
}

/// The disks of the voters hang, so they start no elections. A cluster can have many learners and
/// former members, and their answers would not help.
#[test]
fn a_voter_without_a_leader_challenges_only_the_voters_once_per_second() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(1));
    let (voter, former) = ((leader + 1) % 3, (leader + 2) % 3);
    world.remove(leader, former);
    world.run_for(5_000 * MS);
    assert_eq!(challenged_in(&mut world, leader, 3_000 * MS), [0; 0], "there is a leader");
    world.nodes.iter_mut().for_each(|node| node.holds_writes = true);
    world.propose(leader, "x");
    world.run_until(2_000 * MS, "no leader", |world| world.leaders().is_empty());
    assert_eq!(challenged_in(&mut world, voter, 2_000 * MS), [0; 0], "most elections are shorter");
    assert_eq!(challenged_in(&mut world, voter, 5_000 * MS), [leader; 5]);
}

/// A removed node has no leader, but must not keep waking up for challenges that it does not send.
#[test]
fn a_removed_node_schedules_no_challenges() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let former = (leader + 1) % 3;
    world.run_for(5_000 * MS);
    world.remove(leader, former);
    world.run_for(5_000 * MS);
    let protocol = world.protocol(former);
    assert!(protocol.raft().is_removed());
    assert_eq!(
        protocol.cx().peers.deadline(challenge_policy(protocol.cx(), Time(0))),
        Some(Time(u64::MAX))
    );
}

/// Runs the world for this time. Returns the receivers of the challenges of a node.
fn challenged_in(world: &mut World, node_index: usize, duration_us: u64) -> Vec<usize> {
    world.sent = Some(Vec::new());
    world.run_for(duration_us);
    let sent = world.sent.iter().flatten().filter(|flight| flight.from == node_index);
    sent.filter(|flight| flight.envelope.to == NodeInstance::ANYONE)
        .map(|flight| flight.to)
        .collect()
}

/// After a crash, the node could join another cluster with the same node id.
#[test]
fn a_node_sends_no_hello_until_its_cluster_is_durable() {
    let mut world = World::new(Plan::voters(2));
    world.nodes[0].holds_writes = true;
    world.start_nodes(0..2);
    let has_cluster = |world: &World| world.protocol(0).raft().hard_state().cluster.is_some();
    world.run_until(2_000 * MS, "the bootstrap", has_cluster);
    world.sent = Some(Vec::new());
    world.run_for(1_000 * MS);
    let senders: Vec<_> = world.sent.iter().flatten().map(|flight| flight.from).collect();
    assert!(senders.contains(&1) && !senders.contains(&0), "{senders:?}");
}

/// The transport stores fragments and answers probes only if it gets the address of their sender.
#[test]
fn only_a_verified_sender_in_the_own_cluster_has_an_address() {
    let (world, _) = World::bootstrapped(Plan::voters(3));
    let Envelope { cluster, from, to, .. } = world.envelope(1, 0, Message::Stopping);
    let has_address =
        |cluster, from, to| world.protocol(0).find_sender(cluster, from, to).address.is_some();
    let other_boot = |it: NodeInstance| NodeInstance { boot_id: BootId(it.boot_id.0 ^ 1), ..it };
    assert!(has_address(cluster, from, to));
    assert!(!has_address(cluster, other_boot(from), to));
    assert!(!has_address(cluster, from, other_boot(to)));
    assert!(!has_address(ClusterId(cluster.0 ^ 1), from, to));
}

#[test]
fn invalid_hellos_are_rejected() {
    let mut world = World::with_spares(0);
    let mut receive = |is_uninitialized, change: fn(&mut Envelope)| {
        let hello = Hello { name: "b".to_string(), is_uninitialized, ..Hello::default() };
        let mut envelope = world.envelope(1, 0, Message::Hello(hello));
        change(&mut envelope);
        world.step(0, |protocol, now| protocol.receive(envelope, now)).expect("a runs")
    };
    assert_eq!(receive(false, |_| ()), Ok(()));
    assert_eq!(receive(true, |_| ()), Err(StepError::Malformed.into()), "it names a cluster");
    assert_eq!(receive(false, |it| it.from.node_id = NodeId(0)), Err(StepError::Malformed.into()));
    assert_eq!(receive(false, |it| it.from.boot_id = BootId(0)), Err(StepError::Malformed.into()));
    assert_eq!(receive(false, |it| it.to.boot_id = BootId(7)), Err(InputError::WrongInstance));
}

/// Two applicants would otherwise answer each duplicate with a new challenge, without an end.
#[test]
fn an_outdated_answer_of_an_applicant_gets_no_challenge() {
    for (answer, is_challenged) in [(0, true), (7, false)] {
        let (mut world, _) = World::bootstrapped(Plan::voters(3));
        let (name, wants_join, members) = ("b".to_string(), true, Index(u64::MAX));
        let hello = Hello { name, challenge: 5, answer, wants_join, members, ..Hello::default() };
        let envelope = world.envelope(1, 0, Message::Hello(hello));
        world.sent = Some(Vec::new());
        world.step(0, |protocol, now| protocol.receive(envelope, now)).expect("a runs").unwrap();
        let sent = world.sent.take().unwrap_or_default();
        let reply = sent.iter().find_map(|flight| match &flight.envelope.message {
            Message::Hello(hello) if hello.answer == 5 => Some(hello.challenge != 0),
            _ => None,
        });
        assert_eq!(reply, Some(is_challenged));
    }
}

/// An attacker can send a `Hello`, so a node must not send a challenge for each one.
#[test]
fn a_flood_of_hellos_causes_few_challenges() {
    for (name, limit) in [("stranger", 1), ("b", 60)] {
        let mut world = World::with_spares(0);
        world.run_for(2_000 * MS);
        let mut challenged = Vec::new();
        for number in 1..=500 {
            let _ = world.forge_claim(0, name, number);
            challenged.extend(challenged_in(&mut world, 0, MS));
        }
        let count = challenged.iter().filter(|to| **to == 1).count();
        assert!((1..=limit).contains(&count), "{count} challenges after messages from {name}");
    }
}

#[test]
fn a_node_stops_challenging_a_dead_peer_after_a_claim_or_an_inquiry() {
    for name in ["stranger", "b"] {
        let mut world = World::with_spares(0);
        world.run_for(2_000 * MS);
        world.crash(1);
        // The leader challenges each silent voter (`splits`), so the message goes to a follower.
        let _ = world.forge_claim(2, name, 1);
        assert!(challenged_in(&mut world, 2, 10_000 * MS).contains(&1));
        assert_eq!(challenged_in(&mut world, 2, 3_000 * MS), [0; 0], "after {name}");
    }
}

#[test]
fn a_restarted_node_stops_challenging_when_its_peers_have_answered() {
    let mut world = World::with_spares(0);
    let late = world.envelope(0, 1, Message::Stopping);
    world.restart(1);
    world.run_for(2_000 * MS);
    world.arrive(Flight { from: 0, to: 1, envelope: late });
    assert_eq!(challenged_in(&mut world, 1, 3_000 * MS), [0], "a may lack the new boot id");
}

/// With 60 learners, each of them challenges a voter about twice per second.
const MANY_LEARNERS: usize = 60;

/// Asserts that a voter receives about 100 challenges per second from the learners, and sends as
/// many to them. The first three nodes are the voters.
fn assert_challenge_rate(world: &mut World, voter: usize) {
    world.sent = Some(Vec::new());
    world.run_for(3_000 * MS);
    let challenges =
        world.sent.iter().flatten().filter(|it| it.envelope.to == NodeInstance::ANYONE);
    let received = challenges.clone().filter(|it| it.from >= 3 && it.to == voter).count();
    let sent = challenges.filter(|it| it.from == voter && it.to >= 3).count();
    let rates = [received / 3, sent / 3];
    assert!(rates.iter().all(|rate| (80..=125).contains(rate)), "{rates:?} challenges per second");
}

/// If each learner sent five challenges per second to each voter, the voters of a large cluster
/// would be too busy to elect a leader.
#[test]
fn learners_do_not_overload_a_voter_that_lacks_a_majority() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(MANY_LEARNERS));
    let voter = (leader + 1) % 3;
    (0..3).filter(|other| *other != voter).for_each(|other| world.crash(other));
    world.run_for(2_000 * MS);
    assert_challenge_rate(&mut world, voter);
}

/// After a restart, the voter does not know which entries are committed. Each learner used to send
/// it the whole membership after each challenge.
#[test]
fn learners_stop_sending_a_restarted_voter_the_membership_that_it_has() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(4));
    let voter = (leader + 1) % 3;
    world.run_for(1_000 * MS);
    (0..3).for_each(|node_index| world.crash(node_index));
    world.start(voter);
    world.run_for(2_000 * MS);
    world.sent = Some(Vec::new());
    world.run_for(5_000 * MS);
    let received = world.sent.iter().flatten().filter(|flight| flight.to == voter);
    let hints = received.filter(|it| matches!(it.envelope.message, Message::MembershipHint(_)));
    assert_eq!(hints.count(), 0, "hints within 5 s");
}

/// Two leaders can append the same membership at the same index. The node has the entry that is not
/// committed, and needs the hint again if it loses this entry.
#[test]
fn a_node_stops_reporting_a_confirmed_membership_when_its_log_is_truncated() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(1));
    let other = (leader + 1) % 3;
    world.run_for(1_000 * MS);
    let committed = world.protocol(leader).raft().confs().current_index();
    world.isolate(&[leader]);
    world.request_removal(leader, 3);
    let index = world.protocol(leader).raft().confs().current_index();
    let members = world.protocol(leader).members().expect("a member").clone();
    assert!(index > committed);
    let hint = Message::MembershipHint(MembershipHint { index, members });
    let reported =
        |world: &World| members_index_for(world.protocol(leader).cx(), world.nodes[other].node_id);
    world.forge(other, leader, hint.clone()).expect("a valid hint");
    assert_eq!(reported(&world), committed, "the program version was not checked");

    world.run_for(20_000 * MS);
    world.forge(other, leader, hint).expect("a valid hint");
    assert_eq!(reported(&world), index);

    world.network.restore_all_links();
    world.run_until(3_000 * MS, "the old leader to follow", World::is_settled);
    assert_eq!(reported(&world), committed);
}

#[test]
fn learners_do_not_overload_a_voter_that_waits_for_the_bootstrap() {
    let mut world = World::new(Plan::voters(3).learners(MANY_LEARNERS));
    world.start_nodes(1..3 + MANY_LEARNERS);
    world.run_for(1_000 * MS);
    assert_challenge_rate(&mut world, 1);
    let to_voter = challenged_in(&mut world, 1, 1_000 * MS).into_iter().filter(|to| *to == 2);
    assert_eq!(to_voter.count(), 5, "the voters need recent answers of each other");
}

/// Creates a cluster in which a challenge to or from a learner is repeated after 1.4 s. The tests
/// start only a few of its nodes, to save time.
fn large_cluster() -> World {
    World::new(Plan::voters(3).learners(150))
}

#[test]
fn a_learner_of_a_large_cluster_waits_only_for_the_missing_voter() {
    let mut world = large_cluster();
    world.start_nodes(1..4);
    world.run_for(1_000 * MS);
    for _ in 0..40 {
        world.run_for(100 * MS);
        let wait = world.protocol(3).bootstrap_wait(world.clock(3)).expect("a is missing");
        assert_eq!(wait.names(), ["a"]);
    }
}

#[test]
fn a_voter_of_a_large_cluster_needs_recent_answers_for_the_bootstrap() {
    let mut world = large_cluster();
    world.start_nodes([1, 2]);
    world.run_for(1_000 * MS);
    world.crash(2);
    world.run_for(1_100 * MS);
    let wait = world.protocol(1).bootstrap_wait(world.clock(1)).expect("a is missing");
    assert_eq!(wait.names(), ["a", "c"]);
}

#[test]
fn the_leader_of_a_large_cluster_keeps_the_short_intervals() {
    let mut world = large_cluster();
    world.start_nodes(0..3);
    world.run_until(2_000 * MS, "a leader", |world| world.leader().is_some());
    world.run_for(5_000 * MS);
    let leader = world.leader().expect("a leader");
    for (node_index, expected) in [(leader, 7), ((leader + 1) % 3, 5)] {
        let challenged = challenged_in(&mut world, node_index, 7_000 * MS);
        let count = challenged.into_iter().filter(|to| *to == 3).count();
        assert_eq!(count, expected, "the leader waits 1 s, and a follower 1.4 s");
    }
}

#[test]
fn two_challenges_after_an_event_are_prompt_in_a_large_cluster() {
    let mut world = large_cluster();
    world.start_nodes([0, 3]);
    world.run_for(300 * MS);
    world.crash(0);
    let _ = world.forge_claim(3, "a", 1);
    assert_eq!(challenged_in(&mut world, 3, 1_000 * MS), [0, 0]);
}

#[test]
fn a_learner_of_a_large_cluster_challenges_other_learners_less_often() {
    let mut world = large_cluster();
    world.start(3);
    let challenged = challenged_in(&mut world, 3, 7_000 * MS);
    let learners: Vec<usize> = challenged.into_iter().filter(|to| *to >= 3).collect();
    assert_eq!(learners, [4, 5, 6, 7], "the first one is due after 2 s");
}
