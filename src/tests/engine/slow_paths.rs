//! Much data crosses a slow path with a long queue. Replies then take seconds, but nothing is lost,
//! so little should be sent twice.

use crate::api::request::Request;
use crate::engine::EngineConfig;
use crate::sim::bottleneck::Bottleneck;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::sim::network::Arrival;
use crate::types::ids::Time;

use super::slow_voter::FixedSize;

const MAX_DATAGRAM_BYTES: usize = 1_472;
const TO_FOLLOWER: usize = 0;
const FROM_FOLLOWER: usize = 1;

/// A network in which one follower is behind a slow path.
struct SlowPath {
    follower: Option<usize>,
    is_cut: bool,
    /// Whether all datagrams of the cluster pass the link to the follower.
    is_shared: bool,
    round_trip_ms: u64,
    /// The link in each direction.
    links: [Bottleneck; 2],
    /// Total length of the datagrams in each direction.
    sent_bytes: [u64; 2],
    /// Whether the nodes replace their whole logs by snapshots.
    compacts: bool,
    /// Changes the timeouts of the nodes.
    set_timeouts: fn(&mut EngineConfig),
}

impl SlowPath {
    /// Returns a path whose queues hold the traffic of a second.
    fn new(bytes_per_second: u64, round_trip_ms: u64) -> SlowPath {
        SlowPath {
            follower: None,
            is_cut: false,
            is_shared: false,
            round_trip_ms,
            links: [Bottleneck::new(bytes_per_second, SECOND); 2],
            sent_bytes: [0; 2],
            compacts: false,
            set_timeouts: |_| {},
        }
    }

    /// Starts three nodes. Returns the cluster, its leader, and the follower behind this path.
    fn start(self, state_bytes: usize) -> (EngineCluster<SlowPath>, usize, usize) {
        let mut cluster = EngineCluster::new(3, 1, self);
        FixedSize { bytes: state_bytes, is_persistent: false }.add_to(&mut cluster);
        let leader = cluster.wait_for_leader(None);
        cluster.run_for(SECOND);
        let follower = (leader + 1) % 3;
        cluster.network.follower = Some(follower);
        (cluster, leader, follower)
    }
}

impl Network for SlowPath {
    fn configure(&self, config: &mut EngineConfig) {
        config.request_timeout_us = 100 * SECOND;
        (self.set_timeouts)(config);
        if self.compacts {
            (config.snapshot_every_bytes, config.cluster.raft.tail_entries) = (Some(1), 0);
        }
    }

    fn is_checked(&self) -> bool {
        false
    }

    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        let direction = [to, Some(from)].iter().position(|node| *node == self.follower);
        let direction = if self.is_shared { Some(TO_FOLLOWER) } else { direction };
        let arrives_at = match direction {
            _ if bytes.len() > MAX_DATAGRAM_BYTES => None,
            None => Some(now.0 + 100),
            Some(_) if self.is_cut => None,
            Some(direction) => {
                self.sent_bytes[direction] += bytes.len() as u64;
                let sent_at = self.links[direction].pass(bytes.len(), now.0);
                sent_at.map(|at| at + self.round_trip_ms * MILLISECOND / 2)
            }
        };
        Vec::from_iter(arrives_at.map(|at| Arrival { at, bytes: bytes.to_vec() }))
    }
}

/// The leader repeated chunks that still waited in its own transport. Headers and heartbeats add
/// about a quarter on this path.
#[test]
fn the_chunks_of_a_snapshot_are_sent_once() {
    const STATE_BYTES: u64 = 1_800_000;
    let path = SlowPath { compacts: true, ..SlowPath::new(60_000, 300) };
    let (mut cluster, leader, follower) = path.start(STATE_BYTES as usize);
    cluster.network.is_cut = true;
    cluster.run_for(4 * SECOND);
    cluster.request(leader, Request::bytes([0]));
    cluster.run_for(4 * SECOND);
    let base = cluster.node_cluster(leader).raft().log().base_index();
    assert!(
        base > cluster.node_cluster(follower).raft().log().last_index(),
        "no snapshot is needed"
    );

    cluster.network.is_cut = false;
    cluster
        .run_until(60 * SECOND, |it| it.node_cluster(follower).raft().log().last_index() >= base);
    let percent = 100 * cluster.network.sent_bytes[TO_FOLLOWER] / STATE_BYTES;
    assert!(percent <= 135, "the leader has sent {percent} % of the snapshot");
}

/// Lets the follower forward commands of this total length. Checks that they are committed, and
/// that few are repeated.
fn check_forwarding(total_bytes: usize, set_timeouts: fn(&mut EngineConfig)) {
    for command_bytes in [2_000, 100_000] {
        let path = SlowPath { set_timeouts, ..SlowPath::new(250_000, 2) };
        let (mut cluster, _, follower) = path.start(0);
        for _ in 0..total_bytes / command_bytes {
            cluster.add_request(follower, Request::bytes(vec![0; command_bytes]));
        }
        cluster.flush(follower);
        cluster.run_until(60 * SECOND, |cluster| cluster.open_requests() == 0);
        assert!((0..cluster.sent_requests()).all(|ticket| cluster.answer(ticket).is_ok()));
        let percent = 100 * cluster.network.sent_bytes[FROM_FOLLOWER] / total_bytes as u64;
        assert!(percent <= 120, "commands of {command_bytes} bytes: {percent} % were sent");
    }
}

/// The commands had reached the leader, and their entries were in transit. The follower repeated
/// them after each pause in the entries, and whenever late heartbeats made it start a pre-vote.
#[test]
fn forwarded_commands_are_sent_once() {
    check_forwarding(3_000_000, |_| {});
}

/// The last commands return shortly before their timeout. If the follower repeats commands whose
/// entries are in transit, the last ones time out.
#[test]
fn forwarded_commands_are_sent_once_with_the_default_timeout() {
    check_forwarding(1_200_000, |config| config.request_timeout_us = 10 * SECOND);
}

/// The guide recommends these election timeouts for such a link. With the default ones, there are
/// elections. The failure timeout is the default one.
#[test]
fn timeouts_as_long_as_the_queue_keep_the_leader_on_a_shared_link() {
    const PENDING_COMMANDS: usize = 1_024;
    let set_timeouts = |config: &mut EngineConfig| {
        config.cluster.raft.election_timeout_us = (SECOND, 2 * SECOND);
        config.cluster.failure_timeout_us = Some(200 * MILLISECOND);
    };
    let path = SlowPath { is_shared: true, set_timeouts, ..SlowPath::new(250_000, 2) };
    let (mut cluster, leader, follower) = path.start(0);
    let term = cluster.node_cluster(leader).raft().term();
    let liveness = cluster.node_cluster(leader).liveness().clone();
    assert_eq!(liveness.iter().filter(|(_, member)| member.up).count(), 3);
    let end = cluster.now + 60 * SECOND;
    while cluster.now < end {
        for _ in cluster.open_requests()..PENDING_COMMANDS {
            cluster.add_request(follower, Request::bytes([0; 500]));
        }
        cluster.flush(follower);
        cluster.run_for(100 * MILLISECOND);
    }
    assert_eq!(cluster.node_cluster(leader).liveness(), &liveness);
    assert_eq!(cluster.node_cluster(leader).raft().term(), term);
    // Each command crosses the link three times, so at most 10,000 fit into this minute.
    let answered = cluster.sent_requests() as usize - cluster.open_requests();
    assert!(answered >= 6_000, "{answered} commands were answered");
}
