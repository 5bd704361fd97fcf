//! Commands that need a feature level.

use serde_json::json;

use super::cluster::{FaultyNetwork, TestCluster};
use crate::api::client::{Request, RequestKind};
use crate::api::error::RequestError;
use crate::sim::harness::SECOND;

fn start(size: usize, level: u32, seed: u64) -> TestCluster {
    let mut network = FaultyNetwork::new(size, true, seed);
    network.max_feature_level = Some(level);
    TestCluster::new(size, seed, network)
}

fn command(value: u64, level: u32) -> Request {
    let mut request = Request::command(&value);
    let RequestKind::Command { buf } = &mut request.kind else { unreachable!() };
    buf.set_feature_level(level);
    request
}

/// The first commands arrive before the cluster is bootstrapped.
#[test]
fn only_commands_above_the_level_are_refused_and_the_others_keep_their_order() {
    for seed in 0..18 {
        let (size, level) = ([1, 3][seed as usize % 2], 1 + (seed / 2 % 3) as u32);
        let (mut cluster, node) = (start(size, level, seed), seed as usize % size);
        cluster.faults(if level == 1 { 0 } else { 3 });
        let needed = |value: u64| [3, 1, 2, 3][value as usize % 4];
        for value in 0..100 {
            cluster.request(node, command(value, needed(value)));
            cluster.run_for(10_000);
        }
        cluster.wait_for_answers(2 * SECOND);
        for value in 0..100 {
            let is_refused = matches!(cluster.answer(value), Err(RequestError::Invalid { .. }));
            assert_eq!(is_refused, needed(value) > level, "seed {seed}, command {value}");
        }
        let accepted = (0..100).filter(|value| needed(*value) <= level).map(|it| it.to_string());
        assert_eq!(cluster.committed(node), Vec::from_iter(accepted), "seed {seed}");
    }
}

#[test]
fn a_node_that_has_missed_the_rise_of_the_level_does_not_refuse_a_command() {
    let mut cluster = start(3, 2, 1);
    cluster.wait_for_leader(None);
    cluster.network.max_feature_level = None;
    (0..3).for_each(|node| cluster.restart(node, true));
    let leader = cluster.wait_for_leader(None);
    let node = (leader + 1) % 3;
    cluster.command(node, json!(0));
    cluster.wait_for_answers(SECOND);
    let members = |cluster: &TestCluster| cluster.node_cluster(leader).members().cloned();
    cluster.run_until(30 * SECOND, |it| members(it).is_some_and(|it| it.versions.features == 3));
    cluster.isolate(node);
    cluster.run_until(SECOND, |cluster| cluster.node_cluster(leader).feature_level() == 3);
    assert_eq!(cluster.node_cluster(node).feature_level(), 2);
    cluster.request(node, command(1, 3));
    cluster.request(node, command(2, 1));
    cluster.run_for(SECOND);
    cluster.heal();
    cluster.wait_for_answers(5 * SECOND);
    assert_eq!(cluster.committed(node), ["0", "1", "2"]);
}
