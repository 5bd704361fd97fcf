//! The leader refuses forwarded commands that it cannot decode.

use std::sync::Arc;

use serde_json::json;

use super::cluster::{FaultyNetwork, TestCluster};
use crate::api::error::RequestError;
use crate::cluster::CommandDecoder;
use crate::sim::harness::SECOND;

/// Returns a cluster with a leader. The nodes in `strict` decode only numbers.
fn start(seed: u64, strict: &[usize], snapshot_every: u64) -> (TestCluster, usize) {
    let only_numbers = |value: &[u8], _| match value.iter().all(u8::is_ascii_digit) {
        true => Some(Ok(())),
        false => Some(Err("not a number".to_string())),
    };
    let mut network = FaultyNetwork::new(3, true, seed);
    (network.snapshot_every, network.tail_entries) = (snapshot_every, snapshot_every);
    for node in strict {
        network.decoders.insert(format!("node{node}"), CommandDecoder(Arc::new(only_numbers)));
    }
    let mut cluster = TestCluster::new(3, seed, network);
    let leader = cluster.wait_for_leader(None);
    (cluster, leader)
}

/// One leader may accept a command that the next one would refuse, or the reverse.
#[test]
fn a_refusal_is_final_and_keeps_the_order_across_losses_and_changes_of_the_leader() {
    let mut refusals = 0;
    for seed in 0..12 {
        let (mut cluster, leader) = start(seed, &[0, 1][..1 + seed as usize % 2], 10_000);
        let node = (leader + 1) % 3;
        cluster.faults(3);
        let commands = Vec::from_iter((0..200).map(|number| {
            let value = if number % 3 == 1 { json!(format!("t{number}")) } else { json!(number) };
            let ticket = cluster.command(node, value.clone());
            if number % 50 == 25 {
                cluster.isolate_leader();
            } else if number % 50 == 35 {
                cluster.run_for(SECOND);
                cluster.heal();
            }
            cluster.run_for(200);
            (ticket, value)
        }));
        cluster.wait_for_answers(10 * SECOND);
        let mut applied = Vec::new();
        for (ticket, value) in commands {
            match cluster.answer(ticket) {
                Ok(reply) => applied.push((reply.index, value.to_string())),
                Err(RequestError::Invalid { .. }) if value.is_string() => refusals += 1,
                Err(error) => panic!("seed {seed}, {value}: {error}"),
            }
        }
        assert!(applied.is_sorted(), "seed {seed}");
        let newest = cluster.nodes[node].newest().map(|entry| entry.index);
        assert_eq!(newest, applied.last().map(|(index, _)| *index), "seed {seed}");
    }
    assert!(refusals > 100, "only {refusals} refusals");
}

/// The snapshot lacks the reply to the first command, so it must not be reported as refused.
#[test]
fn commands_before_a_refusal_that_a_snapshot_covers_end_as_unknown() {
    let (mut cluster, leader) = start(1, &[0, 1, 2], 10);
    let node = (leader + 1) % 3;
    cluster.command(node, json!(0));
    cluster.wait_for_answers(SECOND);
    cluster.network.links.cut(leader, node);
    let tickets = [json!(1), json!("text"), json!(2)].map(|value| cluster.command(node, value));
    cluster.run_for(10_000);
    cluster.isolate(node);
    // Otherwise its transport would still deliver the entries.
    cluster.restart(leader, true);
    for number in 0..100 {
        cluster.command(leader, json!(number));
        cluster.run_for(20_000);
    }
    cluster.heal();
    cluster.wait_for_answers(2 * SECOND);
    let errors = tickets.map(|ticket| cluster.answer(ticket).err());
    assert_eq!(errors, [Some(RequestError::Unknown), Some(RequestError::Unknown), None]);
}
