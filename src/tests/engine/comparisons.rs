//! The comparisons of the states that the leader starts by itself.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::cluster::{FaultyNetwork, TestCluster};
use crate::engine::Applier;
use crate::engine::requests::COMPARISON_DELAY_US;
use crate::rsm::ReplicatedState;
use crate::sim::harness::SECOND;
use crate::types::comparison_step::{ComparisonStep, DigestReport};
use crate::types::ids::{Index, NodeId};
use crate::{Entry, Fatal, Replicated, Request};

#[derive(Serialize, Deserialize)]
struct Sum(u64);

impl Replicated for Sum {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, number: u64, _: &Entry) -> Result<(), Fatal> {
        self.0 += number;
        Ok(())
    }
}

/// Starts a node with each of these states. Returns the leader, too.
fn start(sums: [u64; 3]) -> (TestCluster, usize) {
    let mut network = FaultyNetwork::new(3, false, 5);
    network.comparison_delay_us = Some(COMPARISON_DELAY_US);
    let mut cluster = TestCluster::new(3, 5, network);
    for (node, sum) in sums.into_iter().enumerate() {
        let me = cluster.node_cluster(node).raft().me();
        let rsm = ReplicatedState::new("sum", me, Some(Box::new(Sum(sum))), Vec::new());
        *cluster.nodes[node].applier_mut() = Applier::here(rsm);
    }
    let leader = cluster.wait_for_leader(None);
    (cluster, leader)
}

fn last_comparison(cluster: &TestCluster) -> Option<Index> {
    cluster.nodes[0].last_comparison().map(|result| result.index)
}

/// Sends a command, and returns the seconds until the next comparison has ended.
fn seconds_until_comparison(cluster: &mut TestCluster) -> u64 {
    let (before, written_at) = (last_comparison(cluster), cluster.now);
    cluster.command(1, json!(1));
    cluster.run_until(600 * SECOND, |cluster| last_comparison(cluster) != before);
    (cluster.now - written_at) / SECOND
}

#[test]
fn each_write_is_compared_within_a_minute_and_an_idle_cluster_writes_nothing() {
    let (mut cluster, leader) = start([0; 3]);
    for _ in 0..2 {
        cluster.run_for(10 * SECOND);
        let last_index = cluster.node_cluster(leader).raft().log().last_index();
        cluster.run_for(100 * SECOND);
        assert_eq!(cluster.node_cluster(leader).raft().log().last_index(), last_index);
        assert_eq!(seconds_until_comparison(&mut cluster), 30);
        assert_eq!(cluster.nodes[0].last_comparison().map(|it| it.equal.len()), Some(3));
    }
}

#[test]
fn the_slowest_member_spends_a_hundredth_of_its_time_on_comparisons() {
    let (mut cluster, leader) = start([0; 3]);
    seconds_until_comparison(&mut cluster);
    let report = DigestReport {
        is_exact: false,
        index: last_comparison(&cluster).expect("a comparison"),
        node_id: NodeId(1 << 40),
        program_version: 0,
        voters: 3,
        is_voter: false,
        digest: Some(1),
        cost_us: Some(2 * SECOND),
        standing: None,
    };
    cluster
        .node_cluster_mut(leader)
        .propose(ComparisonStep::Report(report).encode())
        .expect("a leader");
    assert!((199..=200).contains(&seconds_until_comparison(&mut cluster)));
    assert_eq!(seconds_until_comparison(&mut cluster), 30);
}

#[test]
fn a_routine_comparison_repairs_a_node_and_one_more_confirms_this() {
    let (mut cluster, leader) = start([1, 0, 0]);
    seconds_until_comparison(&mut cluster);
    cluster.run_for(10 * SECOND);
    assert_eq!(cluster.nodes[1].last_comparison().expect("a result").different, ["node0"]);
    let repairs = |node: usize| cluster.nodes[node].state_report().repairs.count;
    assert_eq!([0, 1, 2].map(repairs), [1, 0, 0]);

    cluster.run_for(40 * SECOND);
    assert_eq!(cluster.nodes[0].last_comparison().map(|it| it.equal.len()), Some(3));
    let last_index = cluster.node_cluster(leader).raft().log().last_index();
    cluster.run_for(100 * SECOND);
    assert_eq!(cluster.node_cluster(leader).raft().log().last_index(), last_index);
}

#[test]
fn an_order_that_arrives_late_repairs_its_member_once() {
    let (mut cluster, leader) = start([0; 3]);
    let (sender, member) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.run_for(SECOND);
    cluster.network.faults.delay = (Duration::from_millis(40), Duration::from_millis(40));
    cluster.request(sender, Request::repair_member(format!("node{member}")));
    cluster.run_for(20 * SECOND);
    assert!(cluster.answer(0).is_ok());
    assert_eq!(cluster.nodes[member].state_report().repairs.count, 1);
}
