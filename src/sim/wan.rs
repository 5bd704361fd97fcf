//! Simulates a cluster in a wide area network, and measures the latency and the throughput of
//! commits. Both depend on the network and not on the processor.
//!
//! ```text
//!   engine ─► link of the node: limited bandwidth, limited queue
//!          ─► random loss ─► half a round trip ─► engine
//! ```
//!
//! The engine is the same as in a [`Simulation`](super::Simulation). A `Simulation` checks all
//! properties after each step and keeps every committed entry, which is too slow for hundreds of
//! thousands of commits. Here, only the network takes virtual time. The nodes have no disks, and
//! datagrams between two nodes are not reordered.
//!
//! Each commit takes at least one round trip. With `k` pending requests, the maximum throughput is
//! therefore `k` commits per round trip. `WanReport::percent_of_window` is relative to this value.
//! Datagrams of all nodes can be lost, and no node is notified of a loss.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;

use crate::api::request::Request;
use crate::engine::EngineConfig;
use crate::types::ids::Time;

use super::SimRng;
use super::bottleneck::Bottleneck;
use super::engine_cluster::{EngineCluster, Network};
use super::harness::{MILLISECOND, SECOND};
use super::network::Arrival;
use super::rng::micros;

/// A link of 1 Gbit/s, with a queue of about 4 MiB.
const FAST_UPLINK: Bottleneck = Bottleneck::new(125_000_000, 33_554);
/// Average network delay, and the range in which it varies.
const DELAY_US: u64 = 50 * MILLISECOND;
const JITTER_US: u64 = 200;
/// Time to run before the measurement starts.
const WARM_UP_US: u64 = 5 * SECOND;

/// Five voters with 100 ms round trips and links of 1 Gbit/s. A client at the leader always has the
/// same number of pending commands, 64 bytes each.
///
/// ```
/// use kontiki::sim::WanRun;
/// use std::time::Duration;
///
/// let report = WanRun::new(7).run(Duration::from_secs(5));
/// assert!(report.latency(50) < WanRun::ROUND_TRIP + Duration::from_millis(5));
///
/// // 100 pending requests, and 1 % of the datagrams are lost.
/// let report = WanRun::new(7).loss_permille(10).outstanding(100).run(Duration::from_secs(5));
/// println!("{} commits, {:.0} % of the maximum", report.commits(), report.percent_of_window());
/// assert_eq!(report.failed, 0);
/// ```
#[derive(Clone, Debug)]
pub struct WanRun {
    seed: u64,
    loss_permille: u32,
    outstanding: usize,
    /// Length of a command value as JSON.
    value_bytes: usize,
    /// The link of each node to the network.
    uplink: Bottleneck,
}

/// The measurements of a run. See [`WanRun`] for an example.
#[derive(Clone, Debug)]
pub struct WanReport {
    duration_us: u64,
    outstanding: usize,
    /// Latency of each commit in microseconds, in ascending order.
    latencies: Vec<u64>,
    /// Number of requests that failed.
    pub failed: u64,
    /// Number of datagrams that all nodes sent during the measurement.
    pub datagrams: u64,
    /// Number of terms that have begun since the first leader was elected.
    pub elections: u64,
}

impl WanRun {
    /// Average round-trip time, which is about the minimum latency of a commit. Round trips vary by
    /// up to 0.2 ms.
    pub const ROUND_TRIP: Duration = Duration::from_micros(2 * DELAY_US);

    /// Creates a run without loss and with one pending request.
    pub fn new(seed: u64) -> WanRun {
        WanRun { seed, loss_permille: 0, outstanding: 1, value_bytes: 64, uplink: FAST_UPLINK }
    }

    /// Sets the rate of lost datagrams, in permille.
    pub fn loss_permille(self, loss_permille: u32) -> WanRun {
        WanRun { loss_permille, ..self }
    }

    /// Sets the number of requests that are always pending.
    pub fn outstanding(self, outstanding: usize) -> WanRun {
        WanRun { outstanding, ..self }
    }

    /// Runs the cluster for 5 s, and then measures for `duration`, both in virtual time.
    ///
    /// # Panics
    ///
    /// If no leader is elected, or if the duration is longer than a year.
    pub fn run(self, duration: Duration) -> WanReport {
        let network = WanNetwork {
            rng: SimRng::new(!self.seed),
            loss_permille: 0,
            uplinks: [self.uplink; NODES],
            last_arrivals: BTreeMap::new(),
            datagrams: 0,
        };
        let mut cluster = WanCluster::new(NODES, self.seed, network);
        let leader = cluster.wait_for_leader(None);
        let first_term = cluster.node_cluster(leader).raft().term();
        cluster.network.loss_permille = self.loss_permille;
        let mut pending: Vec<u64> =
            (0..self.outstanding).map(|_| self.send_command(&mut cluster, leader)).collect();
        cluster.flush(leader);
        self.run_client(&mut cluster, leader, &mut pending, WARM_UP_US);
        cluster.network.datagrams = 0;
        let ended = self.run_client(&mut cluster, leader, &mut pending, micros(duration));
        let is_committed = |ticket: &&u64| cluster.result(**ticket).is_some_and(Result::is_ok);
        let committed = ended.iter().filter(is_committed);
        let mut latencies: Vec<u64> = committed.map(|ticket| cluster.latency(*ticket)).collect();
        latencies.sort_unstable();
        WanReport {
            duration_us: micros(duration),
            outstanding: self.outstanding,
            failed: (ended.len() - latencies.len()) as u64,
            latencies,
            datagrams: cluster.network.datagrams,
            elections: cluster.node_cluster(leader).raft().term().0 - first_term.0,
        }
    }

    /// Sends a command, and returns its ticket.
    fn send_command(&self, cluster: &mut WanCluster, node: usize) -> u64 {
        let padding = "x".repeat(self.value_bytes - 12);
        let value = json!(format!("{:010}{padding}", cluster.sent_requests()));
        cluster.add_request(node, Request::from(&value))
    }

    /// Runs for `micros`. The client replaces each request that has ended with a new one. Returns
    /// the tickets of the requests that have ended.
    fn run_client(
        &self,
        cluster: &mut WanCluster,
        node: usize,
        pending: &mut Vec<u64>,
        micros: u64,
    ) -> Vec<u64> {
        let end = cluster.now().plus(micros).0;
        let mut ended = Vec::new();
        while cluster.advance(end) {
            while cluster.open_requests() < pending.len() {
                let before = ended.len();
                ended.extend(pending.extract_if(.., |ticket| cluster.result(*ticket).is_some()));
                pending.extend((before..ended.len()).map(|_| self.send_command(cluster, node)));
                cluster.flush(node);
            }
        }
        ended
    }
}

impl WanReport {
    /// Returns the number of commits.
    pub fn commits(&self) -> usize {
        self.latencies.len()
    }

    /// Returns the latency that `percent` of the commits did not exceed, or zero if there were no
    /// commits.
    pub fn latency(&self, percent: usize) -> Duration {
        let position = (self.latencies.len() * percent / 100).min(self.latencies.len().max(1) - 1);
        Duration::from_micros(self.latencies.get(position).copied().unwrap_or(0))
    }

    /// Returns the number of commits per round trip, in percent of the number of pending requests.
    pub fn percent_of_window(&self) -> f64 {
        let round_trips = self.duration_us as f64 / (2 * DELAY_US) as f64;
        100.0 * self.commits() as f64 / round_trips / self.outstanding as f64
    }
}

/// The links of all nodes.
struct WanNetwork {
    rng: SimRng,
    loss_permille: u32,
    uplinks: [Bottleneck; NODES],
    /// Time of the last arrival on each path.
    last_arrivals: BTreeMap<(usize, usize), Time>,
    /// Number of datagrams since the measurement started.
    datagrams: u64,
}

const NODES: usize = 5;

impl Network for WanNetwork {
    /// Sets timeouts that suit these round trips.
    fn configure(&self, config: &mut EngineConfig) {
        config.cluster.raft.heartbeat_us = 150 * MILLISECOND;
        config.cluster.failure_timeout_us = Some(SECOND);
        config.cluster.raft.election_timeout_us = (SECOND, 2 * SECOND);
    }

    /// The checks of these long logs would take most of the time.
    fn is_checked(&self) -> bool {
        false
    }

    /// Queues a datagram on the link of the sender and schedules its arrival.
    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        self.datagrams += 1;
        let Some(to) = to else { return Vec::new() };
        let Some(sent_at) = self.uplinks[from].pass(bytes.len(), now.0) else { return Vec::new() };
        if self.rng.permille(self.loss_permille) {
            return Vec::new();
        }
        let delay_us = DELAY_US + self.rng.between(0, JITTER_US) - JITTER_US / 2;
        let arrival = self.last_arrivals.entry((from, to)).or_default();
        *arrival = (*arrival).max(Time(sent_at + delay_us));
        vec![Arrival { at: arrival.0, bytes: bytes.to_vec() }]
    }
}

type WanCluster = EngineCluster<WanNetwork>;

#[cfg(test)]
mod tests {
    use super::*;

    fn run(loss_permille: u32, outstanding: usize) -> WanReport {
        let run = WanRun::new(1).loss_permille(loss_permille).outstanding(outstanding);
        let report = run.run(Duration::from_secs(10));
        assert_eq!((report.failed, report.elections), (0, 0), "{loss_permille} of 1,000 lost");
        report
    }

    /// 99 % of the commits take at most 5 % longer than a round trip.
    #[test]
    fn commit_takes_one_round_trip() {
        let latency = run(0, 1).latency(99);
        let max_latency = WanRun::ROUND_TRIP * 105 / 100;
        assert!(latency <= max_latency, "{latency:?} exceeds {max_latency:?}");
    }

    /// Lost datagrams are sent again, and most commits do not wait for them.
    #[test]
    #[ignore = "long test"]
    fn throughput_remains_high_when_datagrams_are_lost() {
        let lossless = run(0, 1024).percent_of_window();
        assert!(lossless >= 70.0, "{lossless} % of the pending requests per round trip");
        for (lost, min_percent) in [(10, 75.0), (100, 30.0)] {
            let percent = 100.0 * run(lost, 1024).percent_of_window() / lossless;
            assert!(
                percent >= min_percent,
                "{lost} of 1,000 lost: {percent} % of the throughput without loss"
            );
        }
    }

    /// Returns the share of the leader's link that committed values use.
    fn used_share(uplink: Bottleneck, value_bytes: usize, outstanding: usize, seconds: u64) -> f64 {
        let run = WanRun { value_bytes, outstanding, uplink, ..WanRun::new(1) };
        let report = run.run(Duration::from_secs(seconds));
        assert_eq!((report.failed, report.elections), (0, 0), "{uplink:?}");
        let bytes = report.commits() * value_bytes * (NODES - 1);
        bytes as f64 / (seconds * uplink.bytes_per_second) as f64
    }

    /// Each follower needs more than 3 MB in flight.
    #[test]
    #[ignore = "long test"]
    fn long_values_fill_a_fast_link() {
        let share = used_share(FAST_UPLINK, 30_000, 300, 2);
        assert!(share > 0.8, "{share}");
    }

    /// The queue holds 16 s of data, so no loss stops the growth of the congestion windows.
    #[test]
    #[ignore = "long test"]
    fn a_slow_link_with_a_large_queue_causes_no_timeouts() {
        let uplink = Bottleneck::new(1_250_000, 16 * SECOND);
        for (value_bytes, outstanding) in [(500, 256), (500, 2_000), (30_000, 90)] {
            let share = used_share(uplink, value_bytes, outstanding, 20);
            assert!(share > 0.85, "{share} with {outstanding} values of {value_bytes} bytes");
        }
    }
}
