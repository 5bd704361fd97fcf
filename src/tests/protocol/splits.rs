//! Messages of other clusters, and empty nodes that meet a cluster with other versions.

use super::world::{MS, Plan, World};
use crate::cluster::Failure;
use crate::cluster::wire::message::Hello;
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::message::{Heartbeat, RaftMessage};
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};

fn hello(name: &str) -> Message {
    Message::Hello(Hello { name: name.to_string(), challenge: 7, ..Hello::default() })
}

fn heartbeat() -> Message {
    RaftMessage::Heartbeat(Heartbeat::default()).into()
}

fn split_from(world: &World) -> Vec<String> {
    world.protocol(0).split_from(world.clock(0))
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
        receive_from_stranger(&mut world, &hello("x\ny"), 1);
        assert_eq!(split_from(&world), [""; 0]);
        receive_from_stranger(&mut world, &hello("x\ny"), 10);
        assert_eq!(split_from(&world), ["x\\ny"]);
        world.run_for(5_000 * MS);
        assert_eq!(split_from(&world), [""; 0]);
        let warnings = world.warnings(0);
        assert_eq!(warnings.len(), round, "{warnings:?}");
        assert!(warnings[0].contains("(node x\\ny)"), "{warnings:?}");
    }
    assert!(world.sent.as_ref().is_some_and(Vec::is_empty));
}

#[test]
fn only_a_foreign_leader_makes_a_cluster_with_several_voters_unready() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3));
    receive_from_stranger(&mut world, &hello("x"), 3);
    assert_eq!(split_from(&world), [""; 0]);
    receive_from_stranger(&mut world, &heartbeat(), 3);
    assert_eq!(split_from(&world).len(), 1);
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
