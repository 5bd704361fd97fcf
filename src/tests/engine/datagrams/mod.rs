//! Tests networks that drop long datagrams, systems that refuse to send them, long values with a
//! secret, and datagrams with several messages.

mod groups;

use serde_json::json;

use super::cluster::TestCluster;
use crate::cluster::wire::codec;
use crate::engine::{Engine, EngineOutput};
use crate::raft::message::{Heartbeat, RaftMessage};
use crate::sim::engine_cluster::Network;
use crate::sim::harness::SECOND;
use crate::transport::frame::{FrameWriter, Integrity};
use crate::transport::testing::datagrams;
use crate::transport::testing::open;
use crate::types::keyring::Keyring;

/// Commits short, medium and long values, at the leader and at a follower.
fn commit_all_sizes(cluster: &mut TestCluster, leader: usize, within: u64) {
    for size in [64, 1_300, 20_000] {
        for node in [leader, (leader + 1) % 3] {
            let write = cluster.command(node, json!("x".repeat(size)));
            let answer = cluster.answer_within(within, write);
            assert!(answer.is_ok(), "{size} bytes: {answer:?}");
        }
    }
}

/// Pitfall: long-datagrams-dropped.
#[test]
fn values_of_any_size_are_committed_if_long_datagrams_are_dropped() {
    for max_bytes in [600, 1_252, 1_472] {
        let mut cluster = TestCluster::start(3, true, 1);
        cluster.network.max_delivered_bytes = max_bytes;
        let leader = cluster.wait_for_leader(None);
        // A path with such a low limit must be measured first.
        let within = if max_bytes < 1_200 { 2 * SECOND } else { SECOND / 5 };
        commit_all_sizes(&mut cluster, leader, within);
        assert_eq!(
            cluster.network.warnings, [""; 0],
            "no warning, because longer datagrams have never arrived"
        );
    }
}

/// Pitfall long-datagrams-dropped: the values are in transit when the path changes, and are then
/// split again.
#[test]
fn values_are_committed_after_a_path_starts_to_drop_long_datagrams() {
    for remote in [true, false] {
        let (mut cluster, leader) = TestCluster::with_leader(3, remote, 2);
        commit_all_sizes(&mut cluster, leader, SECOND / 5);
        cluster.request_together(leader, (0..50).map(|_| json!("x".repeat(20_000))));
        cluster.network.max_delivered_bytes = 1_252;
        cluster.wait_for_answers(4 * SECOND);
        commit_all_sizes(&mut cluster, leader, 2 * SECOND);
        cluster.run_for(SECOND);
        assert!(cluster.node_cluster(leader).raft().leads(), "the leader must not change");
        let address = cluster.network.address((leader + 1) % 3).to_string();
        let is_named = |text: &&String| text.contains(&address) && text.contains("1200 bytes");
        let warned = cluster.network.warnings.iter().filter(is_named).count();
        assert!((1..=2).contains(&warned), "{:?}", cluster.network.warnings);
    }
}

/// Pitfall long-datagrams-dropped: the system rejects datagrams of more than 9216 bytes, like
/// macOS.
#[test]
fn values_are_committed_if_the_system_rejects_long_datagrams() {
    let mut cluster = TestCluster::start(3, false, 3);
    cluster.network.max_sent_bytes = 9_216;
    let leader = cluster.wait_for_leader(None);
    commit_all_sizes(&mut cluster, leader, SECOND / 5);
    assert_eq!(cluster.network.warnings, [""; 0]);
}

/// The authentication tag of an encrypted datagram leaves less room for the message.
#[test]
fn long_values_are_committed_with_a_secret() {
    let secret = "01".repeat(31) + "00";
    for remote in [true, false] {
        let mut cluster = TestCluster::start(3, remote, 4);
        cluster.network.secrets = Some(Keyring::parse([secret.as_str()]).expect("a secret"));
        for node in 0..3 {
            cluster.restart(node, false);
        }
        let leader = cluster.wait_for_leader(None);
        for node in 0..3 {
            let write = cluster.command(node, json!("x".repeat(220_000)));
            cluster.run_until(SECOND, |cluster| cluster.is_answered(write));
        }
        assert!(cluster.node_cluster(leader).raft().leads());
    }
}

#[test]
fn a_hello_verifies_the_sender_of_the_next_message_in_its_datagram() {
    let (mut cluster, leader) = TestCluster::with_leader(2, true, 1);
    cluster.run_for(SECOND);
    let (follower, term, now) =
        (1 - leader, cluster.node_cluster(leader).raft().term(), cluster.now());
    cluster.restart(follower, true);
    let first_datagram = |engine: &mut Engine<u64>, now| {
        let mut output = EngineOutput::default();
        engine.tick(now);
        engine.flush(&mut output, now);
        datagrams(&output.datagrams).next().expect("a hello").1.to_vec()
    };
    let mut challenge = first_datagram(&mut cluster.nodes[follower], now.plus(SECOND / 10));
    cluster.nodes[leader].datagram(&mut challenge, now);
    let reply = first_datagram(&mut cluster.nodes[leader], now);
    let mut reply = open(&reply).expect("a frame");
    let (heartbeat, mut encoded) = (Heartbeat { term, seq: 1, ..Default::default() }, Vec::new());
    codec::encode_message(&RaftMessage::Heartbeat(heartbeat).into(), &mut encoded);
    let mut writer = FrameWriter::new();
    writer.begin(&reply.header, 1_200, Integrity::Checksum);
    assert!(writer.push(reply.parts.next().expect("a hello")) && writer.push(&encoded));
    cluster.nodes[follower].datagram(&mut writer.finish().to_vec(), now.plus(SECOND / 10));
    assert_eq!(
        cluster.node_cluster(follower).raft().leader(),
        Some(cluster.node_cluster(leader).raft().me().node_id)
    );
}
