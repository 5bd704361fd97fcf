//! The comparisons of the states that the leader starts by itself.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::cluster::{FaultyNetwork, TestCluster};
use crate::engine::Applier;
use crate::engine::requests::COMPARISON_DELAY_US;
use crate::rsm::ReplicatedState;
use crate::sim::harness::SECOND;
use crate::types::ids::{Index, NodeId};
use crate::types::operation::{self, DigestReport};
use crate::{Entry, Fatal, Replicated};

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
    };
    cluster.node_cluster_mut(leader).propose(operation::digest(&report)).expect("a leader");
    assert!((199..=200).contains(&seconds_until_comparison(&mut cluster)));
    assert_eq!(seconds_until_comparison(&mut cluster), 30);
}

#[test]
fn a_routine_comparison_of_exact_digests_marks_a_node_as_diverged() {
    let (mut cluster, _) = start([1, 0, 0]);
    seconds_until_comparison(&mut cluster);
    cluster.run_for(10 * SECOND);
    assert_eq!(cluster.nodes[0].last_comparison().expect("a result").different, ["node0"]);
    let has_diverged = |node: usize| cluster.nodes[node].state_faults().diverged_at.is_some();
    assert_eq!([0, 1, 2].map(has_diverged), [true, false, false]);
    assert_ne!(cluster.wait_for_leader(None), 0);
}

#[test]
fn an_idle_cluster_repeats_the_comparison_while_a_node_differs() {
    let (mut cluster, _) = start([1, 0, 0]);
    seconds_until_comparison(&mut cluster);
    cluster.run_for(10 * SECOND);
    // This node cannot ask for the next comparison, as if it had missed its verdict.
    cluster.nodes[0].set_comparison_delay(None);
    for _ in 0..3 {
        let before = last_comparison(&cluster);
        cluster.run_until(31 * SECOND, |cluster| last_comparison(cluster) != before);
    }
}
