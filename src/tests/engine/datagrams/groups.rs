//! Tests paths that treat a group of datagrams as one packet (segmentation offload).

use serde_json::json;

use crate::api::request::Request;
use crate::cluster::diagnostics::trace::TraceRecord;
use crate::engine::EngineConfig;
use crate::sim::SimRng;
use crate::sim::bottleneck::Bottleneck;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::sim::network::Arrival;
use crate::tests::engine::cluster::FaultyNetwork;
use crate::types::ids::Time;

type TestCluster = EngineCluster<PacketNetwork>;

/// An Ethernet whose faults hit whole packets.
struct PacketNetwork {
    datagrams: FaultyNetwork,
    drops_groups: bool,
    loss_permille: u32,
    /// The size in bytes of a queue that all nodes share, and its link.
    queue: Option<(u64, Bottleneck)>,
    rng: SimRng,
    /// Number of sent packets with more than two datagrams. Probes have only two.
    long_groups: u64,
}

impl Network for PacketNetwork {
    fn configure(&self, config: &mut EngineConfig) {
        self.datagrams.configure(config);
    }

    fn drops_packet(&mut self, bytes: usize, is_group: bool, now: Time) -> bool {
        self.long_groups += u64::from(is_group && bytes > 2 * self.datagrams.max_delivered_bytes);
        // A short packet still fits into a queue that has no room for a group.
        let overflows = self.queue.as_mut().is_some_and(|(size, link)| {
            let queued = link.wait_us(now.0) * link.bytes_per_second / SECOND;
            queued + bytes as u64 > *size || link.pass(bytes, now.0).is_none()
        });
        overflows || is_group && self.drops_groups || self.rng.permille(self.loss_permille)
    }

    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        self.datagrams.send(from, to, bytes, now)
    }

    fn on_trace(&mut self, record: TraceRecord) {
        self.datagrams.on_trace(record);
    }
}

/// Starts a cluster without faults. Returns its leader, too.
fn start() -> (TestCluster, usize) {
    let mut datagrams = FaultyNetwork::new(3, true, 1);
    datagrams.max_delivered_bytes = 1_472;
    let network = PacketNetwork {
        datagrams,
        drops_groups: false,
        loss_permille: 0,
        queue: None,
        rng: SimRng::new(1),
        long_groups: 0,
    };
    let mut cluster = TestCluster::new(3, 1, network);
    let leader = cluster.wait_for_leader(None);
    (cluster, leader)
}

fn request(cluster: &mut TestCluster, node: usize, bytes: usize) -> u64 {
    cluster.request(node, Request::from(json!("x".repeat(bytes))))
}

#[track_caller]
fn commit(cluster: &mut TestCluster, node: usize, bytes: usize, within: u64) {
    let ticket = request(cluster, node, bytes);
    let answer = cluster.answer_within(within, ticket);
    assert!(answer.is_ok(), "{answer:?}");
}

/// Requests values of 20 KB for this number of seconds. They need not be committed.
fn send_values(cluster: &mut TestCluster, node: usize, seconds: u64) {
    for _ in 0..4 * seconds {
        request(cluster, node, 20_000);
        cluster.run_for(SECOND / 4);
    }
}

fn warnings(cluster: &TestCluster) -> Vec<&String> {
    let all = cluster.network.datagrams.warnings.iter();
    all.filter(|text| text.contains("segmentation_offload")).collect()
}

#[test]
fn long_values_are_committed_quickly_if_groups_are_dropped() {
    let (mut cluster, leader) = start();
    cluster.network.drops_groups = true;
    commit(&mut cluster, leader, 1_000_000, 200 * MILLISECOND);
    let follower = (leader + 1) % 3;
    commit(&mut cluster, follower, 1_000_000, 200 * MILLISECOND);
    commit(&mut cluster, follower, 1_000_000, 20 * MILLISECOND);
    send_values(&mut cluster, follower, 5);
    let warnings = warnings(&cluster);
    assert_eq!(warnings.len(), 3, "one for each path with long values: {warnings:?}");
    let path = format!("node{leader} ({})", cluster.network.address(leader));
    assert!(warnings[2].contains(&path), "{warnings:?}");
}

#[test]
fn dropped_groups_are_found_on_a_long_path_with_random_losses() {
    let (mut cluster, leader) = start();
    cluster.network.datagrams.faults.set_delay(50 * MILLISECOND, 52 * MILLISECOND);
    // The shortest round trip of the earlier route expires.
    cluster.run_for(10 * SECOND);
    (cluster.network.drops_groups, cluster.network.loss_permille) = (true, 10);
    commit(&mut cluster, leader, 200_000, 5 * SECOND);
    assert!(!warnings(&cluster).is_empty());
}

#[test]
fn groups_are_sent_only_while_they_arrive() {
    let (mut cluster, leader) = start();
    for drops_groups in [false, true, false, true] {
        cluster.network.drops_groups = drops_groups;
        send_values(&mut cluster, leader, 2);
        cluster.network.long_groups = 0;
        commit(&mut cluster, leader, 100_000, 20 * MILLISECOND);
        assert_eq!(cluster.network.long_groups == 0, drops_groups);
    }
    assert_eq!(warnings(&cluster).len(), 2, "one for each follower");
}

/// Each command fits into a datagram, so the first ones are not sent in fragments.
#[test]
fn bursts_of_short_commands_are_committed_if_groups_are_dropped() {
    let (mut cluster, leader) = start();
    cluster.network.drops_groups = true;
    for _ in 0..10 {
        for _ in 0..3 {
            cluster.add_request(leader, Request::from(json!("x".repeat(800))));
        }
        commit(&mut cluster, leader, 800, 300 * MILLISECOND);
    }
    assert!(!warnings(&cluster).is_empty());
}

#[test]
fn random_losses_cause_no_warning_about_groups() {
    let (mut cluster, leader) = start();
    for loss_permille in [20, 100, 300] {
        cluster.network.loss_permille = loss_permille;
        send_values(&mut cluster, leader, 20);
    }
    assert_eq!(warnings(&cluster), [""; 0]);
}

#[test]
fn a_full_queue_causes_no_warning_about_groups() {
    for size in [4_000, 10_000, 50_000] {
        let (mut cluster, leader) = start();
        cluster.network.queue = Some((size, Bottleneck::new(100_000, SECOND)));
        send_values(&mut cluster, leader, 20);
        assert_eq!(warnings(&cluster), [""; 0], "a queue of {size} bytes");
    }
}

#[test]
fn a_peer_that_is_down_causes_no_warning_about_groups() {
    let (mut cluster, leader) = start();
    send_values(&mut cluster, leader, 1);
    cluster.network.datagrams.links.disconnect(leader, (leader + 1) % 3);
    send_values(&mut cluster, leader, 20);
    cluster.network.datagrams.links.restore_all_links();
    send_values(&mut cluster, leader, 2);
    assert_eq!(warnings(&cluster), [""; 0]);
}
