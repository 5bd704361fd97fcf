//! Clusters whose config files contain host names.

mod former_members;

use std::collections::BTreeMap;

use super::world::{MS, Plan, World};
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::wire::message::Message;
use crate::cluster::wire::message::{ConfChangeError, ConfChangeOutcome};
use crate::types::membership::ConfChange;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::VersionRange;

/// Creates nodes whose host names cannot be resolved yet.
fn world(plan: Plan) -> World {
    let mut world = World::new(plan);
    world.name_service = Some(BTreeMap::new());
    world
}

/// Publishes the current addresses of these nodes.
fn publish(world: &mut World, node_indexes: &[usize]) {
    for &node_index in node_indexes {
        let node = &world.nodes[node_index];
        let (host, port) = (format!("{}.{}", node.name, world.domain), node.port);
        world.name_service.as_mut().expect("host names").insert(host, vec![port]);
    }
}

/// Moves stopped nodes to other addresses.
fn move_nodes(world: &mut World, node_indexes: &[usize]) {
    for &node_index in node_indexes {
        world.nodes[node_index].port += 100;
    }
    publish(world, node_indexes);
}

fn settled(plan: Plan) -> World {
    let mut world = world(plan);
    let all: Vec<usize> = (0..world.nodes.len()).collect();
    publish(&mut world, &all);
    all.iter().for_each(|node_index| world.start(*node_index));
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    world
}

/// Passes the answers of the name service to all running nodes. They do not ask for them while the
/// nodes are in contact.
fn resolve_all(world: &mut World) {
    for other in 0..world.nodes.len() {
        let name = world.address_of(other);
        for node_index in 0..world.nodes.len() {
            let addresses = world.lookup(&name);
            world.step(node_index, |protocol, _| protocol.resolved(&name, addresses));
        }
    }
}

/// Lets the name service return the same wrong address for all names.
fn resolve_wrongly(world: &mut World) {
    for host in world.name_service.as_mut().expect("host names").values_mut() {
        *host = vec![88];
    }
    resolve_all(world);
}

/// The host name of b cannot be resolved at first. Then it is resolved to the address of c, and
/// later to several addresses.
#[test]
fn names_may_be_resolved_late_or_wrongly_or_to_several_addresses() {
    let mut world = world(Plan::voters(3));
    publish(&mut world, &[0, 2]);
    world.start_nodes(0..3);
    world.run_for(4_000 * MS);
    assert!(world.leader().is_none(), "b is missing");
    let warnings: Vec<String> = world.nodes[0]
        .trace_events
        .iter()
        .filter(|event| matches!(event, TraceEvent::NoFirstStart(_)))
        .map(ToString::to_string)
        .collect();
    assert!(
        warnings[0].contains("b (at b.example:5565, which cannot be resolved)"),
        "{warnings:?}"
    );
    // First only the address of another node, then also the right one.
    let set = |world: &mut World, ports: &[u16]| {
        let hosts = world.name_service.as_mut().expect("host names");
        hosts.insert("b.example".to_string(), ports.to_vec());
    };
    set(&mut world, &[3]);
    world.run_for(10_000 * MS);
    assert!(world.leader().is_none(), "b has the address of c");
    set(&mut world, &[3, 77, 2]);
    world.run_until(40_000 * MS, "a leader", World::is_settled);
    assert!(world.propose(0, "a value"));
    world.run_until(1_000 * MS, "the commit", World::is_settled);
}

#[test]
fn all_nodes_can_restart_at_new_addresses() {
    let mut world = settled(Plan::voters(3).learners(1));
    for _ in 0..3 {
        (0..4).for_each(|node_index| world.crash(node_index));
        move_nodes(&mut world, &[0, 1, 2, 3]);
        world.start_nodes(0..4);
        world.run_until(1_000 * MS, "a leader", World::is_settled);
    }
}

/// The system asks the next name server after some seconds if the first one does not answer.
#[test]
fn a_node_can_be_added_while_a_name_server_is_slow() {
    let mut world = world(Plan::voters(3).spares(1));
    publish(&mut world, &[0, 1, 2, 3]);
    world.start_nodes(0..4);
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    world.holds_lookups = true;
    world.request_add(0, 3, true);
    world.run_for(5_000 * MS);
    world.holds_lookups = false;
    world.wait_until_done(0);
}

/// The other nodes resolve the host name again when the node is silent, or when its new instance
/// sends a `Hello`.
#[test]
fn one_node_can_move_while_the_others_run() {
    let mut world = settled(Plan::voters(3));
    for node_index in [0, 1, 2, 0] {
        world.crash(node_index);
        world.run_for(2_000 * MS);
        move_nodes(&mut world, &[node_index]);
        world.start(node_index);
        world.run_until(2_000 * MS, "the node to follow", World::is_settled);
    }
}

/// The members resolve its name again, although they ignore its messages.
#[test]
fn an_incompatible_node_is_notified_at_its_new_address() {
    let mut world = settled(Plan::voters(3));
    world.run_for(5_000 * MS);
    world.crash(2);
    move_nodes(&mut world, &[2]);
    world.nodes[2].versions.protocol = VersionRange { oldest: 10, newest: 11 };
    world.start(2);
    world.run_for(10_000 * MS);
    assert_eq!(world.warnings(2).len(), 2);
}

/// `guide::operations` waits until a restarted node has heard from all other voters. This proves
/// that they can reach it.
#[test]
fn a_restarted_voter_hears_from_another_one_as_soon_as_this_one_can_reach_it() {
    let mut world = settled(Plan::voters(3));
    let leader = world.leader().expect("a leader");
    let (restarted, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let heard_at = |world: &World| world.protocol(restarted).heard_at(world.nodes[other].node_id);
    world.network.cut(other, restarted);
    world.restart(restarted);
    world.run_for(20_000 * MS);
    assert!(world.is_settled());
    assert_eq!(heard_at(&world), None);
    world.network.restore_all_links();
    world.run_for(2_000 * MS);
    assert!(heard_at(&world).is_some());
}

/// A name that suddenly has a wrong address does not interrupt a connection.
#[test]
fn a_wrong_answer_does_not_disturb_running_nodes() {
    let mut world = settled(Plan::voters(3));
    let leader = world.leader();
    resolve_wrongly(&mut world);
    world.run_for(60_000 * MS);
    assert!(world.is_settled() && world.leader() == leader);
}

/// The log contains the host names, so nodes whose config files do not contain each other find each
/// other at new addresses.
#[test]
fn the_membership_contains_the_host_names() {
    let mut world = settled(Plan::voters(3).spares(1));
    world.add(0, 3, true);
    world.run_until(3_000 * MS, "the new member", World::is_settled);
    let member = world.protocol(0).members().and_then(|members| members.named("d")).cloned();
    let expected = NodeAddress::Host("d.example".to_string(), 5565);
    assert_eq!(member.expect("d is a member").address, expected);
    (0..4).for_each(|node_index| world.crash(node_index));
    move_nodes(&mut world, &[0, 1, 2, 3]);
    // Two of the first nodes and the new one are a majority only together.
    world.start_nodes([0, 1, 3]);
    world.run_until(1_000 * MS, "a leader", World::is_settled);
}

/// Followers exchange no messages, so they count as silent although their connection works. A wrong
/// answer of the name service must not replace the address, because the followers need each other
/// when the leader fails.
#[test]
fn followers_can_elect_a_leader_after_a_wrong_answer() {
    let mut world = settled(Plan::voters(3));
    let leader = world.leader().expect("a leader");
    world.run_for(60_000 * MS);
    resolve_wrongly(&mut world);
    world.run_for(60_000 * MS);
    assert_eq!(world.leader(), Some(leader));
    world.crash(leader);
    world.run_until(30_000 * MS, "the two followers to elect a leader", World::is_settled);
}

/// Only the host names of nodes that do not answer are resolved again.
#[test]
#[ignore = "long test"]
fn a_healthy_cluster_resolves_no_names() {
    let mut world = settled(Plan::voters(3).learners(4));
    world.run_for(10_000 * MS);
    world.lookups.fill(0);
    let minutes = 10;
    world.run_for(minutes * 60_000 * MS);
    assert_eq!(world.lookups, vec![0; 7], "lookups within {minutes} minutes");
}

/// The challenges end with the partition, so the last ones are never answered.
#[test]
fn no_names_are_resolved_after_a_partition_has_ended() {
    for isolates_leader in [false, true] {
        let mut world = settled(Plan::voters(3));
        world.run_for(2_000 * MS);
        let leader = world.leader().expect("a leader");
        world.isolate(&[if isolates_leader { leader } else { (leader + 1) % 3 }]);
        world.run_for(10_000 * MS);
        world.network.restore_all_links();
        world.run_until(5_000 * MS, "all nodes to follow a leader", World::is_settled);
        world.run_for(35_000 * MS);
        world.lookups.fill(0);
        world.run_for(35_000 * MS);
        assert_eq!(world.lookups, [0; 3], "lookups within 35 s");
    }
}

/// Followers challenge each other regularly as long as they have several possible addresses.
#[test]
fn followers_stop_challenging_a_node_that_has_answered_at_its_new_address() {
    let mut world = settled(Plan::voters(3));
    world.run_for(2_000 * MS);
    let moved = (world.leader().expect("a leader") + 1) % 3;
    world.crash(moved);
    move_nodes(&mut world, &[moved]);
    world.start(moved);
    world.run_until(5_000 * MS, "the node to follow", World::is_settled);
    world.run_for(10_000 * MS);
    world.sent = Some(Vec::new());
    world.run_for(15_000 * MS);
    let sent = world.sent.iter().flatten();
    let hellos = sent.filter(|flight| matches!(flight.envelope.message, Message::Hello(_)));
    assert_eq!(hellos.count(), 0, "`Hello` messages within 15 s");
}

/// A node is added only if it answers at the address in the request.
#[test]
fn a_former_member_is_not_added_at_a_name_that_cannot_be_resolved() {
    let mut world = settled(Plan::voters(3));
    world.run_for(1_000 * MS);
    world.remove(0, 2);
    world.run_for(500 * MS);
    let address = NodeAddress::from("typo.example:5565");
    let add = ConfChange::Add { name: "c".to_string(), address, voter: false };
    assert!(world.request_change(0, add));
    let outcome = world.outcome(0);
    assert_eq!(outcome, ConfChangeOutcome::Refused(ConfChangeError::Unreachable));
}

/// Anybody can send a `Hello` with the name of a peer.
#[test]
fn forged_claims_cause_few_lookups() {
    let mut world = settled(Plan::voters(3));
    world.run_for(5_000 * MS);
    world.lookups.fill(0);
    for number in 1..=500 {
        let _ = world.forge_claim(0, "b", number);
        world.run_for(20 * MS);
    }
    assert!(world.lookups[0] <= 12, "{:?} lookups within 10 s", world.lookups);
}

/// The name service gives the right answers again before the leader fails.
#[test]
fn followers_can_elect_a_leader_soon_after_a_short_period_of_wrong_answers() {
    let mut world = settled(Plan::voters(3));
    let leader = world.leader().expect("a leader");
    world.run_for(60_000 * MS);
    let right = world.name_service.clone();
    resolve_wrongly(&mut world);
    world.run_for(40_000 * MS);
    world.name_service = right;
    resolve_all(&mut world);
    world.crash(leader);
    world.run_until(2_000 * MS, "the two followers to elect a leader", World::is_settled);
}

/// The node still reaches the others, but their messages go to its old address.
#[test]
fn a_node_can_move_while_it_runs() {
    let mut world = settled(Plan::voters(3));
    let leader = world.leader().expect("a leader");
    for node_index in [(leader + 1) % 3, leader] {
        world.run_for(5_000 * MS);
        move_nodes(&mut world, &[node_index]);
        world.run_for(1_000 * MS);
        world.run_until(10_000 * MS, "all nodes to follow a leader", World::is_settled);
    }
}

/// The third node has missed the move. It receives the heartbeats of the new leader, but sends its
/// replies to the old address.
#[test]
fn a_follower_finds_a_leader_that_has_moved_before_its_election() {
    for plan in [Plan::voters(3), Plan::voters(2).learners(1)] {
        let mut world = settled(plan);
        let leader = world.leader().expect("a leader");
        let moved = usize::from(leader == 0);
        let third = 3 - leader - moved;
        world.run_for(5_000 * MS);
        world.network.cut(moved, third);
        move_nodes(&mut world, &[moved]);
        assert!(world.propose(leader, "a value"));
        world.run_until(10_000 * MS, "the leader to find the moved node", World::is_settled);
        world.run_for(1_000 * MS);
        world.network.restore_all_links();
        world.request_change(leader, ConfChange::Transfer { to: world.nodes[moved].name.clone() });
        world.run_until(1_000 * MS, "the transfer", |world| world.leaders() == [moved]);
        world.run_until(5_000 * MS, "a reply from the third node", |world| {
            world.progress(moved, third).match_index()
                == world.protocol(moved).raft().log().last_index()
        });
    }
}

/// The previous names cannot be resolved any more.
#[test]
fn the_leader_records_changed_host_names() {
    let mut world = settled(Plan::voters(3));
    (0..3).for_each(|node_index| world.crash(node_index));
    world.name_service = Some(BTreeMap::new());
    world.domain = "test";
    publish(&mut world, &[0, 1, 2]);
    world.start_nodes(0..3);
    world.run_until(5_000 * MS, "the new names in the membership", |world| {
        let members = &world.protocol(0).members().expect("a member").members;
        (0..3).all(|node_index| members[node_index].address == world.address_of(node_index))
    });
}

#[test]
fn a_request_to_add_a_node_ends_although_no_name_server_answers() {
    let mut world = settled(Plan::voters(3).spares(1));
    world.holds_lookups = true;
    world.request_add(0, 3, true);
    world.run_for(6_000 * MS);
    assert_eq!(world.outcome(0), ConfChangeOutcome::Refused(ConfChangeError::Unreachable));
}

#[test]
fn the_name_of_a_silent_node_is_resolved_less_and_less_often() {
    let mut world = settled(Plan::voters(3));
    let leader = world.leader().expect("a leader");
    world.run_for(5_000 * MS);
    world.crash((leader + 1) % 3);
    world.lookups.fill(0);
    world.run_for(100_000 * MS);
    assert_eq!(world.lookups[leader], 8, "after 0, 1, 3, 7, 15, 31, 63 and 95 s");
}

#[test]
fn a_node_without_a_leader_resolves_the_names_of_voters_more_often() {
    let mut world = world(Plan::voters(2).learners(1));
    publish(&mut world, &[0, 1, 2]);
    world.start(0);
    world.run_for(100_000 * MS);
    let (voter, learner) = (2 + 25, 8);
    assert_eq!(world.lookups[0], voter + learner, "the voter after 0, 1, 3, 7, 11, ... 99 s");
}

/// A cache can return the old addresses for half a minute. The nodes used to wait for another half.
#[test]
fn a_cluster_that_has_moved_recovers_soon_after_the_name_service() {
    let mut world = settled(Plan::voters(3));
    for node_index in 0..3 {
        world.crash(node_index);
        world.nodes[node_index].port += 100;
    }
    world.start_nodes(0..3);
    world.run_for(35_000 * MS);
    assert!(world.leader().is_none());
    publish(&mut world, &[0, 1, 2]);
    world.run_until(6_000 * MS, "a leader", World::is_settled);
}

/// The bootstrap waits only 0.3 s for the learners, which may remember another cluster.
#[test]
fn a_learner_of_a_large_cluster_is_challenged_as_soon_as_its_name_is_resolved() {
    let mut world = world(Plan::voters(3).learners(150));
    publish(&mut world, &[0, 3]);
    world.start_nodes([0, 3]);
    let learner = world.nodes[3].node_id;
    let is_verified = |world: &World| world.protocol(0).heard_at(learner).is_some();
    world.run_until(100 * MS, "an answer of the learner", is_verified);
}
