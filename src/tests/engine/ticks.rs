//! Ticks that the state machine requests.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::cluster::TestCluster;
use crate::engine::Applier;
use crate::rsm::ReplicatedState;
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::types::ids::Index;
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;
use crate::{Entry, Fatal, Replicated};

/// Waits for the cluster time in its last command, in milliseconds.
#[derive(Default, Serialize, Deserialize)]
struct Alarm(Option<Duration>);

impl Replicated for Alarm {
    type Command = Option<u64>;
    type Reply = ();

    fn apply(&mut self, time_ms: Option<u64>, _: &Entry) -> Result<(), Fatal> {
        self.0 = time_ms.map(Duration::from_millis);
        Ok(())
    }

    fn on_tick(&mut self, time: Duration, _: u64) {
        self.0.take_if(|alarm| *alarm <= time);
    }

    fn next_tick(&self) -> Option<Duration> {
        self.0
    }
}

/// Gives a state machine to a node that has applied nothing.
fn add_alarm(cluster: &mut TestCluster, node: usize) {
    let (me, machine) = (cluster.node_cluster(node).raft().me(), Box::new(Alarm::default()));
    let rsm = ReplicatedState::new("alarm", me, Some(machine), Vec::new());
    *cluster.nodes[node].applier_mut() = Applier::here(rsm);
}

fn start() -> (TestCluster, usize) {
    let mut cluster = TestCluster::start(3, false, 5);
    (0..3).for_each(|node| add_alarm(&mut cluster, node));
    let leader = cluster.wait_for_leader(None);
    (cluster, leader)
}

/// Returns the times of all ticks in the log of a node, in microseconds.
fn ticks(cluster: &TestCluster, node: usize) -> Vec<u64> {
    let entries = cluster.node_cluster(node).raft().log().from(Index(1));
    Vec::from_iter(entries.filter_map(|(_, entry)| match entry.payload {
        Payload::Internal(InternalEntry::Tick(time_us)) => Some(time_us),
        _ => None,
    }))
}

#[test]
fn the_next_leader_appends_a_requested_tick_and_then_no_more() {
    let (mut cluster, old) = start();
    cluster.run_for(SECOND / 2);
    assert!(ticks(&cluster, old).is_empty());
    cluster.command(old, json!(2_300));
    cluster.run_for(SECOND);
    cluster.isolate(old);
    let new = cluster.wait_for_leader(Some(old));
    cluster.run_for(30 * SECOND);
    assert_eq!(ticks(&cluster, new), [SECOND, 2 * SECOND, 2_300 * MILLISECOND]);
}

/// Each request is withdrawn while its tick is on its way. After their restart, the nodes apply all
/// entries in one batch.
#[test]
fn requested_ticks_cause_no_warning() {
    let (mut cluster, leader) = start();
    for _ in 0..20 {
        cluster.run_for(100 * MILLISECOND);
        cluster.command(leader, json!(0));
        cluster.run_for(10);
        cluster.command(leader, json!(null));
    }
    cluster.run_for(SECOND);
    assert!(ticks(&cluster, leader).len() >= 19, "{:?}", ticks(&cluster, leader));
    for node in 0..3 {
        cluster.restart(node, true);
        add_alarm(&mut cluster, node);
    }
    cluster.wait_for_leader(None);
    cluster.run_for(SECOND);
    let warnings = &cluster.network.warnings;
    assert!(!warnings.iter().any(|text| text.contains("tick_ms")), "{warnings:?}");
}
