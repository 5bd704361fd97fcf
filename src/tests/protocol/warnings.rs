//! Warnings of nodes that have no contact with a majority, or wait for a voter at the first start,
//! warnings about settings, and the names in trace events.

use super::plan::neighbor;
use super::world::{MS, Plan, World};
use crate::cluster::diagnostics::trace::{TraceEvent, TraceLevel};
use crate::cluster::peers::PeerConfig;
use crate::raft::message::{PreVote, RaftMessage, RequestVoteReply};

fn warnings(world: &World, node_index: usize) -> Vec<String> {
    let events = world.nodes[node_index].trace_events.iter();
    let warnings = events
        .filter(|event| matches!(event, TraceEvent::NoMajority(_) | TraceEvent::NoFirstStart(_)));
    warnings.map(ToString::to_string).collect()
}

/// Pitfall silent-quorum-loss: a node logs one warning each time that it loses the majority.
#[test]
fn a_node_without_a_majority_warns_once_and_names_the_others() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3));
    for round in 1..=2 {
        world.crash(1);
        world.crash(2);
        world.run_for(9_000 * MS);
        assert_eq!(warnings(&world, 0).len(), round - 1);
        world.run_for(12_000 * MS);
        let warnings = warnings(&world, 0);
        assert_eq!(warnings.len(), round, "{warnings:?}");
        for part in ["b (at 127.0.0.1:2)", "c (at 127.0.0.1:3)", "UDP"] {
            assert!(warnings[round - 1].contains(part), "{warnings:?}");
        }
        world.start(1);
        world.start(2);
        world.run_until(10_000 * MS, "a leader", World::is_settled);
    }
}

/// A node whose disk hangs starts no election, so it has to ask the others before it blames them.
#[test]
fn nodes_whose_disks_hang_name_only_the_voter_that_is_down() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let (other, down) = ((leader + 1) % 3, (leader + 2) % 3);
    world.nodes.iter_mut().for_each(|node| node.holds_writes = true);
    world.propose(leader, "x");
    world.crash(down);
    world.run_for(15_000 * MS);
    let expected = format!("from {} (at {}).", world.nodes[down].name, world.address_of(down));
    for warnings in [warnings(&world, leader), warnings(&world, other)] {
        assert!(matches!(&warnings[..], [text] if text.contains(&expected)), "{warnings:?}");
    }
}

/// The candidate's requests and its replies to pre-votes wait until its vote is durable.
#[test]
fn a_voter_that_writes_its_vote_still_answers() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let (slow, other) = ((leader + 1) % 3, (leader + 2) % 3);
    world.crash(leader);
    world.nodes[slow].holds_writes = true;
    world.forget_leader_contact();
    world.expire_election_timer(slow);
    world.run_for(15_000 * MS);
    let expected = format!("from {} (at {}).", world.nodes[leader].name, world.address_of(leader));
    for warnings in [warnings(&world, other), warnings(&world, slow)] {
        assert!(matches!(&warnings[..], [text] if text.contains(&expected)), "{warnings:?}");
    }
}

/// Two of three nodes lose their logs. All nodes answer, but no leader can be elected. Another
/// election timeout would not help, and a restart of node a could destroy the last copy.
#[test]
#[ignore = "long test"]
fn nodes_do_not_blame_the_election_timeout_for_a_lost_majority() {
    for election_timeout_us in [(150 * MS, 300 * MS), (3_000 * MS, 6_000 * MS)] {
        let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
        let protocol = world.nodes[0].protocol.as_mut().expect("the node runs");
        protocol.cx_mut().raft.config.election_timeout_us = election_timeout_us;
        for node_index in [1, 2] {
            world.restart_with_empty_log(node_index);
        }
        world.run_for(60_000 * MS);
        assert!(world.protocol(0).majority_lost().is_some());
        for node_index in 0..4 {
            assert_eq!(warnings(&world, node_index), [""; 0]);
        }
        for warnings in [1, 2, 3].map(|node_index| world.warnings(node_index)) {
            // The leader may replace b before it steps down.
            let names_cause = |text: &str| text.contains("c, so the cluster cannot elect a leader");
            assert!(matches!(warnings[..], [text] if names_cause(text)), "{warnings:?}");
        }
    }
}

/// After a suspension of the whole cluster, the last contact is old. This is no reason to warn.
#[test]
fn a_suspension_is_not_a_lost_majority() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3));
    world.nodes.iter_mut().for_each(|node| node.clock_offset += 60_000 * MS);
    world.run_for(5_000 * MS);
    for node_index in 0..3 {
        assert_eq!(warnings(&world, node_index), [""; 0]);
    }
}

/// Pitfall silent-quorum-loss: the warning names only the nodes that do not answer.
#[test]
fn a_first_start_that_waits_warns_after_three_seconds() {
    let mut world = World::new(Plan::voters(3));
    world.start(0);
    world.start(1);
    world.run_for(2_900 * MS);
    assert_eq!(warnings(&world, 0), [""; 0]);
    world.run_for(10_000 * MS);
    let warnings = warnings(&world, 0);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    let text = &warnings[0];
    assert!(text.contains("no answer from c (at 127.0.0.1:3)."), "{text}");
    assert!(text.contains("firewall") && text.contains("UDP"), "{text}");
}

/// The other nodes join, but fail before a leader is elected. This is not the problem of which the
/// node has already warned.
#[test]
fn a_node_that_warned_at_its_first_start_also_warns_of_a_lost_majority() {
    let mut world = World::new(Plan::voters(3));
    world.start(0);
    world.run_for(4_000 * MS);
    assert_eq!(warnings(&world, 0).len(), 1);
    world.start(1);
    world.start(2);
    world.run_until(5_000 * MS, "the bootstrap", |world| world.protocol(0).members().is_some());
    world.crash(1);
    world.crash(2);
    world.run_for(20_000 * MS);
    assert_eq!(warnings(&world, 0).len(), 2, "{:?}", warnings(&world, 0));
}

/// The Raft algorithm knows only node ids, which would mean nothing to a reader of the log.
#[test]
fn trace_events_of_the_algorithm_contain_names() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3));
    world.step(0, |protocol, _| protocol.set_trace_level(TraceLevel::Steps));
    let term = world.protocol(0).raft().term().next();
    let reply = RequestVoteReply { term, granted: false };
    world.forge(2, 0, RaftMessage::RequestVoteReply(reply)).expect("it is accepted");
    world.forge(1, 0, RaftMessage::PreVote(PreVote::default())).expect("it is accepted");
    let events = &world.nodes[0].trace_events;
    assert!(events.contains(&TraceEvent::Role("c has a newer term".into())), "{events:?}");
    let step = TraceEvent::Step("refuses a pre-vote to b for term 0".into());
    assert!(events.contains(&step), "{events:?}");
}

/// Pitfall incompatible-settings: a node warns once each time that the settings become wrong.
#[test]
fn the_warning_about_settings_is_repeated_after_they_were_correct() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let restarted = (leader + 1) % 3;
    let (wrong, correct) = (Some(100 * MS), None);
    for (heartbeat_us, expected) in [(wrong, 1), (wrong, 1), (correct, 1), (wrong, 2)] {
        world.nodes[restarted].heartbeat_us = heartbeat_us;
        world.restart(restarted);
        world.run_for(1_000 * MS);
        let warnings = world.warnings(leader);
        let about_settings = warnings.iter().filter(|text| text.contains("cannot work together"));
        assert_eq!(about_settings.count(), expected, "{warnings:?}");
    }
}

/// Returns the differences that node a logs after its start with a changed config file.
fn config_drift(change: fn(&mut Vec<PeerConfig>)) -> Vec<String> {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(1));
    world.step(0, |protocol, _| change(&mut protocol.cx_mut().config.others));
    world.run_for(30_000 * MS);
    let differences = world.nodes[0].trace_events.iter().flat_map(|event| match event {
        TraceEvent::ConfigDrift(differences) => differences.clone(),
        _ => Vec::new(),
    });
    differences.collect()
}

#[test]
fn each_difference_between_the_config_file_and_the_members_is_logged_once() {
    let assert_logs = |change, expected: &str| {
        let differences = config_drift(change);
        assert!(matches!(&differences[..], [it] if it.contains(expected)), "{differences:?}");
    };
    assert_eq!(config_drift(|_| {}), [""; 0]);
    assert_logs(|others| others[0].voter = false, "b is a voter: `kontiki remove b`");
    assert_logs(|others| others[2].voter = true, "d is a learner: `kontiki add d ");
    assert_logs(|others| others[0].address = others[1].address.clone(), "b is a member at");
    assert_logs(|others| others.truncate(2), "is a member, but not in the file");
    assert_logs(|others| others.push(neighbor(4, 5)), "`kontiki add e 127.0.0.1:5`");
    assert_logs(|others| others.push(neighbor(4, 3)), " --learner`");
}

/// Found by a review: the node advised to add a member that was removed after its snapshot.
#[test]
fn the_config_file_is_not_compared_with_the_outdated_members_of_a_snapshot() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(1));
    world.run_for(100 * MS);
    world.compact(0);
    world.remove(leader, 3);
    world.run_for(100 * MS);
    (0..4).for_each(|node_index| world.crash(node_index));
    world.start(0);
    world.step(0, |protocol, _| protocol.cx_mut().config.others.truncate(2));
    world.run_for(5_000 * MS);
    let is_drift = |event| matches!(event, &TraceEvent::ConfigDrift(_));
    assert!(!world.nodes[0].trace_events.iter().any(is_drift));
}
