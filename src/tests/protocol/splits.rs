//! Messages of other clusters, and empty nodes that meet a cluster with other versions.

use super::world::{MS, Plan, World};
use crate::cluster::Failure;
use crate::cluster::wire::message::Hello;
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::message::{Heartbeat, RaftMessage};
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance, Term};

fn hello(name: &str) -> Message {
    Message::Hello(Hello { name: name.to_string(), challenge: 7, ..Hello::default() })
}

/// Returns the challenge of a leader that expects this voter at the recipient's address.
fn hello_of_leader(voter: &str) -> Message {
    let (name, led, led_voter) = ("x\ny".to_string(), Term(1), Some(voter.to_string()));
    Message::Hello(Hello { name, led, led_voter, challenge: 7, ..Hello::default() })
}

fn heartbeat() -> Message {
    RaftMessage::Heartbeat(Heartbeat::default()).into()
}

fn split_from(world: &World) -> Vec<String> {
    world.protocol(0).split_from().to_vec()
}

/// Lets an unknown node of another cluster send a message to node a, `count` times in as many
/// seconds.
fn receive_from_stranger(world: &mut World, message: &Message, count: usize) {
    for _ in 0..count {
        let from = NodeInstance { node_id: NodeId(1 << 40), boot_id: BootId(1) };
        let (to, message) = (NodeInstance::ANYONE, message.clone());
        let envelope = Envelope { cluster: ClusterId(5), from, to, message };
        let result = world.step(0, |protocol, now| protocol.receive(envelope, now));
        assert!(matches!(result, Some(Err(_))), "{result:?}");
        world.run_for(1_000 * MS);
    }
}

/// Pitfalls: invalid-datagram, reflection-attack.
#[test]
fn a_stranger_gets_no_answer_and_counts_only_while_it_keeps_sending() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1));
    world.sent = Some(Vec::new());
    for round in 1..=2 {
        receive_from_stranger(&mut world, &hello_of_leader("a"), 1);
        assert_eq!(split_from(&world), [""; 0]);
        receive_from_stranger(&mut world, &hello_of_leader("a"), 10);
        assert_eq!(split_from(&world), ["x\\ny"]);
        world.run_for(5_000 * MS);
        assert_eq!(split_from(&world), [""; 0]);
        let warnings = world.warnings(0);
        assert_eq!(warnings.len(), 2 * round, "{warnings:?}");
        assert!(warnings[0].contains("(node x\\ny)"), "{warnings:?}");
    }
    assert!(world.sent.as_ref().is_some_and(Vec::is_empty));
}

#[test]
fn a_stranger_causes_only_a_warning_unless_it_leads_the_only_voter() {
    for (voters, message, warnings) in [
        (1, hello("x"), 1),
        (1, heartbeat(), 1),
        (1, hello_of_leader("former"), 1),
        (3, hello("x"), 0),
        (3, heartbeat(), 1),
        (3, hello_of_leader("a"), 1),
    ] {
        let (mut world, _) = World::bootstrapped(Plan::voters(voters));
        receive_from_stranger(&mut world, &message, 3);
        assert_eq!((split_from(&world).len(), world.warnings(0).len()), (0, warnings));
    }
}

/// The node has no data, so only the other voters show which cluster it belongs to.
#[test]
fn an_empty_node_with_an_old_program_stops_only_if_all_voters_are_in_the_cluster() {
    let mut world = World::new(Plan::voters(3));
    world.expects_failures = true;
    world.nodes.iter_mut().for_each(|node| node.versions.program = 2);
    world.start_nodes(0..3);
    world.run_until(5_000 * MS, "a leader", World::is_settled);
    world.crash(1);
    world.nodes[2].versions.program = 1;
    world.restart_with_empty_log(2);
    world.run_for(2_000 * MS);
    assert_eq!(world.protocol(2).failure(), None);
    let warnings = world.warnings(2);
    assert!(matches!(warnings[..], [text] if text.contains("program version 2")), "{warnings:?}");
    world.start(1);
    world.run_until(2_000 * MS, "the failure", |world| {
        matches!(world.protocol(2).failure(), Some(Failure::UnsupportedVersions { .. }))
    });
}
