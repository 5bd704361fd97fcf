//! Three engines and a network without loss, in virtual time.

use std::collections::BTreeSet;

use crate::api::request::Request;
use crate::engine::EngineConfig;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::SECOND;
use crate::sim::network::Arrival;
use crate::transport::crypto::DatagramSealer;
use crate::types::ids::{Index, NodeInstance, Time};
use crate::types::keyring::Keyring;

pub(super) const NODES: usize = 3;
const NETWORK_DELAY_US: u64 = 100;
/// Maximum number of events per second of virtual time. If there are more, a node is in a busy
/// loop.
const MAX_EVENTS_PER_SECOND: u64 = 20_000;

pub(crate) type FuzzCluster = EngineCluster<RecordingNetwork>;

/// A network without loss. It records all datagrams.
pub(crate) struct RecordingNetwork {
    secrets: Option<Keyring>,
    /// All datagrams that were sent to other nodes, with their receivers.
    pub(crate) recording: Vec<(usize, Vec<u8>)>,
    /// All datagrams that were sent to any address.
    pub(super) sent: BTreeSet<Vec<u8>>,
    /// The nonces of all encrypted datagrams.
    nonces: BTreeSet<(Vec<u8>, Vec<u8>)>,
    /// Whether a message was forged in the name of a member. Such a message can add a new node at
    /// any address, and the nodes then send datagrams to this address.
    pub(super) forged: bool,
}

impl Network for RecordingNetwork {
    fn configure(&self, config: &mut EngineConfig) {
        config.secrets.clone_from(&self.secrets);
    }

    fn is_checked(&self) -> bool {
        !self.forged
    }

    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        // The node id, boot id and counter of the sender. Two encrypted datagrams must never have
        // the same combination.
        if self.secrets.is_some() {
            let nonce = (bytes[14..30].to_vec(), bytes[50..58].to_vec());
            assert!(self.nonces.insert(nonce), "a nonce was used twice");
        }
        self.sent.insert(bytes.to_vec());
        // Nodes only send to the addresses in the config file, or to those of members.
        let Some(to) = to.filter(|to| *to != from) else {
            assert!(self.forged, "node{from} sent a datagram to an address that no other node has");
            return Vec::new();
        };
        self.recording.push((to, bytes.to_vec()));
        vec![Arrival { at: now.0 + NETWORK_DELAY_US, bytes: bytes.to_vec() }]
    }
}

impl FuzzCluster {
    /// Creates three nodes that have not exchanged any datagrams.
    pub(super) fn uninitialized(seed: u64, sealed: bool) -> FuzzCluster {
        let secret = "5a".repeat(31) + "00";
        let secrets = Keyring::parse([secret.as_str()]).expect("the key is valid");
        let network = RecordingNetwork {
            secrets: sealed.then_some(secrets),
            recording: Vec::new(),
            sent: BTreeSet::new(),
            nonces: BTreeSet::new(),
            forged: false,
        };
        FuzzCluster::new(NODES, seed, network)
    }

    /// Creates three nodes, and runs them until each has answered a command.
    pub(crate) fn bootstrapped(seed: u64, sealed: bool) -> FuzzCluster {
        let mut cluster = FuzzCluster::uninitialized(seed, sealed);
        for node in 0..NODES {
            let ticket = cluster.command(node);
            let reply = cluster.answer_within(10 * SECOND, ticket);
            assert!(reply.is_ok(), "{reply:?}");
        }
        cluster
    }

    /// Returns a new sealer for the node instance `own`. It uses the key of the cluster, if there
    /// is one.
    pub(crate) fn sealer(&self, own: NodeInstance) -> DatagramSealer {
        DatagramSealer::new(self.network.secrets.as_ref(), own)
    }

    pub(crate) fn instance(&self, node: usize) -> NodeInstance {
        self.node_cluster(node).raft().me()
    }

    /// Sends a command to the node and returns the ticket.
    pub(super) fn command(&mut self, node: usize) -> u64 {
        self.request(node, Request::command(&self.sent_requests()))
    }

    /// Runs for this number of microseconds. Panics if a node is in a busy loop.
    pub(crate) fn run_bounded(&mut self, micros: u64) {
        let end = self.now + micros;
        let max_events = MAX_EVENTS_PER_SECOND + micros * MAX_EVENTS_PER_SECOND / SECOND;
        let count = (0..max_events).take_while(|_| self.advance(end)).count();
        assert!(count < max_events as usize, "{count} events in {micros} us: a busy loop");
    }

    /// Delivers a datagram to a node immediately. Returns the number of bytes that the node sends
    /// in response.
    pub(crate) fn inject(&mut self, to: usize, datagram: &[u8]) -> usize {
        let now = self.now();
        self.nodes[to].datagram(&mut datagram.to_vec(), now);
        self.flush(to)
    }

    /// Asserts that all acknowledged commands are committed, each at an index of its own.
    pub(super) fn check_replies(&self) {
        let commit_index =
            (0..NODES).map(|node| self.node_cluster(node).raft().commit_index()).max();
        let mut indexes = BTreeSet::new();
        let results = (0..self.sent_requests()).filter_map(|ticket| self.result(ticket));
        for reply in results.flatten() {
            assert!(Some(Index(reply.index)) <= commit_index, "{reply:?} is not committed");
            assert!(indexes.insert(reply.index), "two requests were committed as {reply:?}");
        }
    }
}
