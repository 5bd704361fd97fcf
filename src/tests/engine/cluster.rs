//! Clusters of engines with a faulty network, for the tests of the engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::api::request::Request;
use crate::cluster::diagnostics::trace::{TraceEvent, TraceRecord};
use crate::cluster::peers::PeerConfig;
use crate::cluster::{Cluster, CommandDecoder};
use crate::engine::EngineConfig;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::SECOND;
use crate::sim::network::{Arrival, SimNetwork};
use crate::sim::{Faults, SimRng};
use crate::types::ids::{Index, Time};
use crate::types::keyring::Keyring;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::versions::FEATURE_LEVEL;
use crate::types::operation::Operation;

/// Latency of a datagram without faults, in microseconds.
pub(super) const TRIP: u64 = 100;

pub(super) type TestCluster = EngineCluster<FaultyNetwork>;

/// A network that loses, duplicates, delays and corrupts datagrams.
pub(super) struct FaultyNetwork {
    /// Whether the nodes have different IP addresses.
    is_remote: bool,
    pub(super) links: SimNetwork,
    pub(super) faults: Faults,
    /// Number of learners in the config that never run.
    pub(super) absent_learners: usize,
    /// Number of entries after which a snapshot is taken.
    pub(super) snapshot_every: u64,
    /// Number of entries before a snapshot that stay in the log.
    pub(super) tail_entries: u64,
    /// The decoders of nodes that are started from now on, by name.
    pub(super) decoders: BTreeMap<String, CommandDecoder>,
    /// The `max_feature_level` of nodes that are started from now on.
    pub(super) max_feature_level: Option<u32>,
    /// The highest feature level that these nodes support.
    pub(super) newest_feature_level: u32,
    /// The comparisons of nodes that are started from now on.
    pub(super) comparison_delay_us: Option<u64>,
    /// The secrets of nodes that are started from now on.
    pub(super) secrets: Option<Keyring>,
    /// Maximum length of datagrams that arrive.
    pub(super) max_delivered_bytes: usize,
    /// Maximum length of datagrams that the system sends.
    pub(super) max_sent_bytes: usize,
    /// The warnings of all nodes.
    pub(super) warnings: Vec<String>,
    /// Number of sent datagrams.
    pub(super) datagrams: u64,
    /// A datagram that does not arrive, as counted by `datagrams`.
    pub(super) lost_datagram: Option<u64>,
    /// Total length of the datagrams that each node has sent.
    pub(super) sent_bytes_by_node: Vec<u64>,
}

impl Network for FaultyNetwork {
    fn address(&self, node: usize) -> SocketAddr {
        let host = Ipv4Addr::new(10, 0, 0, 1 + node as u8);
        let ip = if self.is_remote { host } else { Ipv4Addr::LOCALHOST };
        SocketAddr::from((ip, 7000 + node as u16))
    }

    fn configure(&self, config: &mut EngineConfig) {
        config.cluster.failure_timeout_us = None;
        config.snapshot_every = self.snapshot_every;
        config.cluster.raft.tail_entries = self.tail_entries;
        config.cluster.others.extend((0..self.absent_learners).map(|number| PeerConfig {
            name: format!("a-learner-that-was-never-started-{number}"),
            address: SocketAddr::from((Ipv4Addr::new(10, 0, 1, number as u8), 7000)).into(),
            voter: false,
        }));
        config.cluster.decoder = self.decoders.get(&config.cluster.own.name).cloned();
        config.cluster.max_feature_level = self.max_feature_level;
        config.cluster.versions.features.newest = self.newest_feature_level;
        config.comparison_delay_us = self.comparison_delay_us;
        config.cluster.has_machine |= self.comparison_delay_us.is_some();
        config.secrets.clone_from(&self.secrets);
    }

    fn rejects(&self, bytes: usize) -> bool {
        bytes > self.max_sent_bytes
    }

    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        let Some(to) = to else { return Vec::new() };
        self.datagrams += 1;
        self.sent_bytes_by_node[from] += bytes.len() as u64;
        if bytes.len() > self.max_delivered_bytes || self.lost_datagram == Some(self.datagrams) {
            return Vec::new();
        }
        self.links.send(now.0, (from, to), bytes, &self.faults)
    }

    fn on_trace(&mut self, record: TraceRecord) {
        if let TraceEvent::Warning(text) = record.event {
            self.warnings.push(text);
        }
    }
}

impl FaultyNetwork {
    /// Creates the network of a cluster on one host, or on several hosts if `is_remote` is true.
    pub(super) fn new(size: usize, is_remote: bool, seed: u64) -> FaultyNetwork {
        let mut network = FaultyNetwork {
            is_remote,
            links: SimNetwork::new(SimRng::new(!seed)),
            faults: Faults::NONE,
            absent_learners: 0,
            snapshot_every: 10_000,
            tail_entries: 10_000,
            decoders: BTreeMap::new(),
            max_feature_level: None,
            newest_feature_level: FEATURE_LEVEL,
            comparison_delay_us: None,
            secrets: None,
            max_delivered_bytes: usize::MAX,
            max_sent_bytes: usize::MAX,
            warnings: Vec::new(),
            datagrams: 0,
            lost_datagram: None,
            sent_bytes_by_node: vec![0; size],
        };
        network.faults.set_delay(TRIP, TRIP);
        network
    }

    /// Returns the total length of all sent datagrams.
    pub(super) fn bytes(&self) -> u64 {
        self.sent_bytes_by_node.iter().sum()
    }
}

impl TestCluster {
    /// Creates a cluster on one host, or on several hosts if `is_remote` is true.
    pub(super) fn start(size: usize, is_remote: bool, seed: u64) -> TestCluster {
        TestCluster::new(size, seed, FaultyNetwork::new(size, is_remote, seed))
    }

    /// Like `start`, but waits for a leader, and returns it, too.
    pub(super) fn with_leader(size: usize, is_remote: bool, seed: u64) -> (TestCluster, usize) {
        let mut cluster = TestCluster::start(size, is_remote, seed);
        let leader = cluster.wait_for_leader(None);
        (cluster, leader)
    }

    pub(super) fn command(&mut self, node: usize, value: serde_json::Value) -> u64 {
        self.request(node, Request::from(value))
    }

    /// Sends several requests to a node before its next flush.
    pub(super) fn request_together(
        &mut self,
        node: usize,
        values: impl Iterator<Item = serde_json::Value>,
    ) {
        for value in values {
            self.add_request(node, Request::from(value));
        }
        self.flush(node);
    }

    /// Runs until all requests have ended. Panics if this takes longer than `micros`.
    pub(super) fn wait_for_answers(&mut self, micros: u64) {
        self.run_until(micros, |cluster| cluster.open_requests() == 0);
    }

    pub(super) fn is_answered(&self, ticket: u64) -> bool {
        self.result(ticket).is_some()
    }

    pub(super) fn node_cluster_mut(&mut self, node: usize) -> &mut Cluster {
        self.nodes[node].cluster_mut()
    }

    /// Sets the probability, in percent, that a datagram is lost. Duplicates and delays have the
    /// same probability, and corruption a quarter of it.
    pub(super) fn faults(&mut self, percent: u32) {
        let permille = 10 * percent;
        self.network.faults = Faults {
            delay: self.network.faults.delay,
            loss_permille: permille,
            duplicate_permille: permille,
            delay_permille: permille,
            max_extra_delay: Duration::from_millis(20),
            corrupt_permille: permille / 4,
            ..Faults::NONE
        };
    }

    pub(super) fn isolate(&mut self, node: usize) {
        (0..self.nodes.len()).for_each(|other| self.network.links.disconnect(node, other));
    }

    pub(super) fn isolate_leader(&mut self) {
        let leader = self.wait_for_leader(None);
        self.isolate(leader);
    }

    pub(super) fn heal(&mut self) {
        self.network.links.restore_all_links();
    }

    /// Returns the values that were applied at a node, in order.
    pub(super) fn committed(&self, node: usize) -> Vec<String> {
        let engine = &self.nodes[node];
        let (mut seen, mut ids) = (BTreeSet::new(), BTreeSet::new());
        let log = engine.cluster().raft().log().from(Index(1));
        let mut values = Vec::new();
        for (_, entry) in log.take_while(|(index, _)| *index <= engine.applied()) {
            let Payload::Client(operation) = &entry.payload else { continue };
            let Some(Operation::Command(command)) = Operation::decode(operation) else { continue };
            let is_first = seen.insert((command.session, command.seq))
                && command.id.is_none_or(|id| ids.insert(id.to_string()));
            values.extend(value_of(entry).filter(|_| is_first));
        }
        values
    }

    pub(super) fn value_at(&self, node: usize, index: u64) -> Option<String> {
        value_of(self.node_cluster(node).raft().log().entry(Index(index))?)
    }

    /// Processes the next event.
    pub(super) fn run_one(&mut self) {
        self.advance(self.now + SECOND);
    }

    /// Runs until no datagram is in transit, which is the case shortly after a heartbeat.
    pub(super) fn run_to_quiet(&mut self) {
        self.run_until(SECOND, |cluster| !cluster.events.is_empty());
        self.run_until(SECOND, |cluster| cluster.events.is_empty());
    }
}

/// Returns the JSON of a command, or `None` for other entries.
fn value_of(entry: &LogEntry) -> Option<String> {
    let Payload::Client(operation) = &entry.payload else { return None };
    match Operation::decode(operation)? {
        Operation::Command(command) => {
            Some(String::from_utf8(operation[command.value_range].to_vec()).expect("JSON"))
        }
        _ => None,
    }
}
