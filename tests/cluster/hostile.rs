//! Invalid and replayed datagrams. They must not cause a panic or a change of state, and the
//! cluster must keep working. Invalid datagrams must not cause a reply.
//!
//! The fuzz target `engine` covers messages of unknown senders, of earlier node instances and in
//! the name of a member. `tests/processes/floods.rs` measures the cost of such datagrams.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use crate::common;
use crate::common::forge::{HEADER_LEN, SECRET, write_checksum};
use crate::common::relay::RecordedDatagram;
use crate::common::rng::TestRng;
use crate::common::secret_variants::with_and_without_secret;
use crate::common::{Cluster, ClusterBuilder, ask, ms, until, while_repeating};
use kontiki::{RaftNode, Request};
use serde_json::json;

with_and_without_secret!(
    garbage_is_ignored,
    replayed_datagrams_are_ignored,
    replaced_node_does_not_return,
    earlier_cluster_does_not_disturb_a_new_one,
);

/// Starts a cluster of three nodes and records the bootstrap, the first election and some commits.
fn recorded_cluster(seed: u64, sealed: bool) -> (Cluster, Vec<RecordedDatagram>) {
    let mut keys = json!({"request_timeout_ms": 40_000});
    if sealed {
        keys["secret"] = json!(SECRET);
    }
    let cluster = ClusterBuilder::voters(3).relay(seed).keys(keys).tally().build();
    cluster.relay().start_recording();
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    for n in 0..9 {
        ask(cluster.node(n % 3), json!({"n": format!("datagram {n}")}));
    }
    ask(cluster.node(0), Request::query(&()));
    cluster.commit_everywhere(1, json!({"n": "last datagram"}));
    let recording = cluster.relay().stop_recording();
    assert!(recording.len() > 20, "only {} datagrams recorded", recording.len());
    (cluster, recording)
}

/// Commits values through all nodes. In the meantime, another thread calls `attack` repeatedly, and
/// at least `count` times. Returns the number of commits.
fn commits_during(
    cluster: &Cluster,
    name: &str,
    count: u64,
    mut attack: impl FnMut() + Send,
) -> u64 {
    let attacks = AtomicU64::new(0);
    let counted_attack = || {
        attack();
        attacks.fetch_add(1, Ordering::SeqCst);
    };
    while_repeating(counted_attack, || {
        let mut commits = 0;
        while commits < 30 || attacks.load(Ordering::SeqCst) < count {
            let value = json!({"n": format!("{name} {commits}")});
            assert_eq!(ask(cluster.node(commits as usize % 3), value).value, json!(1));
            commits += 1;
        }
        commits
    })
}

/// Returns a function that sends ten of these datagrams to their receivers again, and then pauses
/// so that the nodes can keep up.
fn replay(cluster: &Cluster, recording: &[RecordedDatagram], seed: u64) -> impl FnMut() + Send {
    let mut rng = TestRng::new(seed);
    move || {
        for _ in 0..10 {
            let RecordedDatagram { to, bytes, .. } = &recording[rng.below(recording.len())];
            cluster.relay().inject(*to, bytes);
        }
        thread::sleep(ms(1));
    }
}

/// Verifies that each node has this number of values and no duplicates, and that all three nodes
/// are still voters.
#[track_caller]
fn assert_consistent(cluster: &Cluster, values: u64) {
    for node_index in 0..3 {
        let expected = json!({"values": values, "twice": [], "entries": values});
        assert_eq!(ask(cluster.node(node_index), Request::query(&())).value, expected);
        let members = cluster.status_of(node_index).members;
        assert_eq!(members.len(), 3, "{members:?}");
        assert!(members.iter().all(|member| member.is_voter()), "{members:?}");
    }
}

/// Number of values that `recorded_cluster` commits.
const RECORDED_VALUES: u64 = 10;

/// Sends random bytes of various lengths and datagrams that are almost valid: truncated, extended,
/// with a flipped bit, with another magic number, version or encryption flag, and with a random
/// message.
/// Pitfalls: invalid-datagram, reflection-attack.
fn garbage_is_ignored(sealed: bool) {
    let (cluster, recording) = recorded_cluster(31, sealed);
    // This socket does not belong to a member, so it must never receive a reply.
    let outsider = UdpSocket::bind(common::address()).expect("a free address");
    outsider.set_nonblocking(true).expect("a non-blocking socket");
    let mut rng = TestRng::new(31);
    let commits = commits_during(&cluster, "garbage", 12_000, || {
        let mut bytes = match rng.below(3) {
            0 => {
                let length = [0, 1, 49, 50, 51, 52, 1_400, 60_000, 65_507][rng.below(9)];
                let mut bytes = rng.bytes(length.min(3_000));
                bytes.resize(length, 0x55);
                bytes
            }
            _ => recording[rng.below(recording.len())].bytes.clone(),
        };
        match rng.below(6) {
            0 => bytes.truncate(rng.below(bytes.len() + 1)),
            1 => bytes.push(rng.draw() as u8),
            2 if !bytes.is_empty() => {
                let bit = rng.below(bytes.len() * 8);
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
            // A valid checksum with another magic number, version or encryption flag.
            3 if bytes.len() > HEADER_LEN => {
                bytes[rng.below(6)] ^= 1 << rng.below(8);
                write_checksum(&mut bytes);
            }
            4 if bytes.len() > HEADER_LEN => {
                bytes.truncate(HEADER_LEN);
                let rest = rng.below(80);
                bytes.extend(rng.bytes(rest));
                // A valid checksum with an invalid message from an unknown node id.
                bytes[14..22].copy_from_slice(&rng.draw().to_le_bytes());
                write_checksum(&mut bytes);
            }
            _ => bytes = rng.bytes(60),
        }
        // Some datagrams are rejected by the operating system.
        let _ = outsider.send_to(&bytes, cluster.addresses[rng.below(3)]);
    });
    assert_consistent(&cluster, RECORDED_VALUES + commits);
    let received = outsider.recv_from(&mut [0; 100]);
    let is_silent = received.as_ref().is_err_and(|error| {
        matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::ConnectionRefused)
    });
    assert!(is_silent, "a node replied to an unknown address: {received:?}");
}

/// Replays recorded datagrams in random order to the same nodes, before, during and after their
/// restarts. No entry may be applied twice, and the members must not change.
/// Pitfalls: reused-request-number, invalid-datagram.
fn replayed_datagrams_are_ignored(sealed: bool) {
    let (cluster, recording) = recorded_cluster(35, sealed);
    let mut replay = replay(&cluster, &recording, 35);
    let mut commits = commits_during(&cluster, "replay", 500, &mut replay);
    for round in 0..3 {
        cluster.all().for_each(RaftNode::stop);
        for node in cluster.all() {
            (0..20).for_each(|_| replay());
            node.start().expect("the node restarts");
            (0..20).for_each(|_| replay());
        }
        commits += commits_during(&cluster, &format!("replay {round}"), 300, &mut replay);
    }
    assert_consistent(&cluster, RECORDED_VALUES + commits);
}

/// Replays the datagrams of a cluster in which a node was replaced after it had lost its log. The
/// new node must remain a voter, and the old node id must not become a member again.
/// Pitfalls: voter-lost-its-log, reused-request-number, invalid-datagram.
fn replaced_node_does_not_return(sealed: bool) {
    let (mut cluster, mut recording) = recorded_cluster(36, sealed);
    let leader = cluster.wait_leader();
    let lost = (leader + 1) % 3;
    cluster.relay().start_recording();
    cluster.drop_node(lost);
    cluster.restart(lost);
    cluster.wait_voter(lost);
    let node_id = Some(cluster.status_of(lost).node_id);
    let has_new_voter = |at| {
        let members = cluster.status_of(at).members;
        members.iter().any(|member| member.node_id == node_id && member.is_voter())
    };
    until("all nodes to know the new voter", || (0..3).all(has_new_voter));
    // Also replay the messages that admitted the new node.
    recording.extend(cluster.relay().stop_recording());
    let commits =
        commits_during(&cluster, "replaced node", 1_000, replay(&cluster, &recording, 36));
    assert_consistent(&cluster, RECORDED_VALUES + commits);
    assert!((0..3).all(has_new_voter) && cluster.status_of(lost).is_voter());
}

/// Replays the datagrams of an earlier cluster to a new cluster at the same addresses while it
/// bootstraps and afterwards. The new cluster must still start.
/// Pitfalls: second-cluster, invalid-datagram.
fn earlier_cluster_does_not_disturb_a_new_one(sealed: bool) {
    let (mut cluster, recording) = recorded_cluster(37, sealed);
    (0..3).for_each(|node_index| cluster.drop_node(node_index));
    (0..3).for_each(|node_index| cluster.restart(node_index));
    let commits = commits_during(&cluster, "later", 200, replay(&cluster, &recording, 37));
    assert_consistent(&cluster, commits);
}
