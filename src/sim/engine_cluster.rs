//! Engines without disks. [`Harness`] runs them in virtual time.
//!
//! ```text
//!   engine ─► flush ─► Network::send ─► arrival, by time ─► engine
//! ```
//!
//! The tests of the engine, the fuzzer and the runs in a wide area network use an
//! [`EngineCluster`]. Each of them has a [`Network`] of its own, which loses, delays or records
//! datagrams. Unless the network disables this, `ClusterHistory::check` checks the state of a node
//! after each of its steps. A [`Simulation`](super::Simulation) also checks the sent messages, and
//! simulates disks, clocks and the thread of the state machine.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};

use crate::api::error::RequestError;
use crate::api::reply::{RawReply, Reply};
use crate::api::request::Request;
use crate::cluster::Cluster;
use crate::cluster::diagnostics::trace::TraceRecord;
use crate::cluster::peers::PeerConfig;
use crate::engine::{Applier, Engine, EngineConfig, EngineOutput};
use crate::raft::PersistedState;
use crate::rsm::ReplicatedState;
use crate::sim::checker::check_engine_bounds;
use crate::transport::datagram_batch::MAX_GROUP_BYTES;
use crate::types::ids::{NodeInstance, Time};
use crate::types::membership::address::NodeAddress;

use super::harness::{Environment, Harness, SECOND};
use super::network::Arrival;
use super::rng::SimRng;

/// Number of datagrams that Linux sends in one system call.
const MAX_GROUP_LEN: usize = 64;

/// The network between the engines.
pub(crate) trait Network {
    /// Returns the address of a node.
    fn address(&self, node: usize) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::new(10, 0, 0, 1 + node as u8), 7000))
    }

    /// Returns whether a node receives the datagrams that are sent to this address.
    fn has_address(&self, node: usize, address: SocketAddr) -> bool {
        self.address(node) == address
    }

    /// Starts the lookup of a host name for a node.
    fn start_lookup(&mut self, _node: usize, _name: NodeAddress, _now: Time) {}

    /// Changes the settings of a node that is about to start.
    fn configure(&self, _config: &mut EngineConfig) {}

    /// Sends a datagram. Returns the copies that arrive. `to` is `None` if the address does not
    /// belong to a node.
    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival>;

    /// Returns whether the sender's operating system refuses to send datagrams of this length.
    fn rejects(&self, _bytes: usize) -> bool {
        false
    }

    /// Returns whether a packet of this length is dropped before `send`. With segmentation offload,
    /// a packet can contain a group of datagrams.
    fn drops_packet(&mut self, _bytes: usize, _is_group: bool, _now: Time) -> bool {
        false
    }

    /// Returns whether to check the state of a node after each of its steps.
    fn is_checked(&self) -> bool {
        true
    }

    /// Handles a trace event of a node.
    fn on_trace(&mut self, _record: TraceRecord) {}
}

/// A request to one of the engines.
struct SentRequest {
    sent_at: Time,
    /// When the request ended, and its result.
    result: Option<(Time, Result<Reply, RequestError>)>,
}

/// Engines that are connected by a simulated network.
pub(crate) type EngineCluster<N> = Harness<Engines<N>>;

/// The environment of the engines. The ticket of a request is its position in `requests`.
pub(crate) struct Engines<N> {
    pub(crate) network: N,
    requests: Vec<SentRequest>,
    open_requests: usize,
    output: EngineOutput<u64>,
}

impl<N: Network> Environment for Engines<N> {
    type Node = Engine<u64>;
    /// A datagram arrives at a node.
    type Event = (usize, Vec<u8>);
    type Error = Infallible;

    fn cluster(engine: &Engine<u64>) -> Option<&Cluster> {
        Some(engine.cluster())
    }

    fn next_step_at(engine: &Engine<u64>, now: u64) -> Option<u64> {
        Some(engine.deadline().0.max(now + 1))
    }

    fn run_step(cluster: &mut Harness<Self>, node: usize) -> Result<(), Infallible> {
        cluster.nodes[node].tick(Time(cluster.now));
        cluster.flush(node);
        Ok(())
    }

    fn handle(cluster: &mut Harness<Self>, (to, mut bytes): Self::Event) -> Result<(), Infallible> {
        cluster.nodes[to].caught_up(Time(cluster.now));
        cluster.nodes[to].datagram(&mut bytes, Time(cluster.now));
        cluster.flush(to);
        Ok(())
    }
}

impl<N: Network> EngineCluster<N> {
    /// Creates nodes that have not exchanged any datagrams.
    pub(crate) fn new(size: usize, seed: u64, network: N) -> EngineCluster<N> {
        let output = EngineOutput::default();
        let engines = Engines { network, requests: Vec::new(), open_requests: 0, output };
        let mut cluster = Harness::with_environment(engines, SimRng::new(seed), 1);
        cluster.nodes = (0..size).map(|node| cluster.engine(node, size, None)).collect();
        cluster
    }

    /// Creates a node of a cluster with `size` nodes. It starts with an empty log if `saved` is
    /// `None`.
    fn engine(&mut self, node: usize, size: usize, saved: Option<PersistedState>) -> Engine<u64> {
        let saved = saved.unwrap_or_else(|| PersistedState::empty(self.new_log()));
        let (boot_id, seed) = self.new_boot();
        let peer_config = |node: usize| PeerConfig {
            name: format!("node{node}"),
            address: self.network.address(node).into(),
            voter: true,
        };
        let own = peer_config(node);
        let instance = NodeInstance { node_id: saved.node_id, boot_id };
        let rsm = ReplicatedState::new(&own.name, instance, None, Vec::new());
        let others = (0..size).filter(|other| *other != node).map(peer_config).collect();
        let mut config = EngineConfig::in_memory(own, others);
        self.network.configure(&mut config);
        Engine::new(config, saved, boot_id, seed, Applier::here(rsm), self.now())
    }

    /// Restarts a node, with its log or with an empty one.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn restart(&mut self, node: usize, keeps_log: bool) {
        self.restart_with(node, |saved| keeps_log.then_some(saved));
    }

    /// Restarts a node with the state that `change` makes of its saved one.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn restart_with(
        &mut self,
        node: usize,
        change: impl FnOnce(PersistedState) -> Option<PersistedState>,
    ) {
        let size = self.nodes.len();
        let mut output = EngineOutput::default();
        let mut engine = self.nodes.remove(node);
        engine.stop(&RequestError::Stopped, &mut output);
        let saved = engine.into_saved();
        self.take_results(&mut output);
        let engine = self.engine(node, size, change(saved));
        self.nodes.insert(node, engine);
    }

    /// Passes a request to a node, which sends it with the next flush. Returns the ticket.
    pub(crate) fn add_request(&mut self, node: usize, request: Request) -> u64 {
        let ticket = self.requests.len() as u64;
        self.env.requests.push(SentRequest { sent_at: Time(self.now), result: None });
        self.open_requests += 1;
        self.nodes[node].request(ticket, request, Time(self.now));
        ticket
    }

    /// Returns the result of a request, or `None` if the request has not ended.
    pub(crate) fn result(&self, ticket: u64) -> Option<&Result<Reply, RequestError>> {
        self.requests[ticket as usize].result.as_ref().map(|(_, result)| result)
    }

    /// Returns the time from sending a request to its result, in microseconds.
    pub(crate) fn latency(&self, ticket: u64) -> u64 {
        let request = &self.requests[ticket as usize];
        let (ended_at, _) = request.result.as_ref().expect("the request has ended");
        ended_at.since(request.sent_at)
    }

    /// Sends a request to a node. Returns the ticket.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn request(&mut self, node: usize, request: Request) -> u64 {
        let ticket = self.add_request(node, request);
        self.flush(node);
        ticket
    }

    /// Returns the number of requests that were sent. Their tickets start with 0.
    pub(crate) fn sent_requests(&self) -> u64 {
        self.requests.len() as u64
    }

    /// Returns the number of requests that have not ended.
    pub(crate) fn open_requests(&self) -> usize {
        self.open_requests
    }

    pub(crate) fn now(&self) -> Time {
        Time(self.now)
    }

    pub(crate) fn node_cluster(&self, node: usize) -> &Cluster {
        self.nodes[node].cluster()
    }

    /// Runs until the condition is true. Panics if this takes longer than `micros`.
    pub(crate) fn run_until(&mut self, micros: u64, condition: impl Fn(&Self) -> bool) {
        let Ok(is_reached) = self.run_until_true(self.now + micros, condition);
        assert!(is_reached, "not reached within {micros} us");
    }

    /// Runs until a request has ended, and returns its result. Panics if this takes longer than
    /// `micros`.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn answer_within(
        &mut self,
        micros: u64,
        ticket: u64,
    ) -> Result<Reply, RequestError> {
        self.run_until(micros, |cluster| cluster.result(ticket).is_some());
        self.answer(ticket)
    }

    /// Returns the result of a request that has ended.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn answer(&self, ticket: u64) -> Result<Reply, RequestError> {
        self.result(ticket).cloned().expect("the request has ended")
    }

    /// Runs until another node than `old` is the leader and has committed an entry of its term.
    /// Returns this node.
    pub(crate) fn wait_for_leader(&mut self, old: Option<usize>) -> usize {
        let leader = |cluster: &Self| {
            let mut leaders = cluster.running_leaders().filter(|(node, _)| Some(*node) != old);
            leaders
                .find(|(_, node_cluster)| {
                    node_cluster.raft().log().term_at(node_cluster.raft().commit_index())
                        == Some(node_cluster.raft().term())
                })
                .map(|(node, _)| node)
        };
        self.run_until(60 * SECOND, |cluster| leader(cluster).is_some());
        leader(self).expect("there is a leader")
    }

    /// Sends the datagrams of a node, and collects the results of its requests. Returns the total
    /// length of the datagrams in bytes.
    pub(crate) fn flush(&mut self, node: usize) -> usize {
        let (now, mut output) = (self.now(), std::mem::take(&mut self.output));
        self.nodes[node].flush(&mut output, now);
        let mut sent_bytes = 0;
        for batch in &output.datagrams {
            for (packet, length) in batch.groups(MAX_GROUP_LEN, MAX_GROUP_BYTES) {
                sent_bytes += packet.len();
                if !self.network.drops_packet(packet.len(), packet.len() > length, now) {
                    packet.chunks(length).for_each(|bytes| self.send(node, batch.to, bytes));
                }
            }
        }
        self.nodes[node].recycle(&mut output.datagrams);
        output.lookups.drain(..).for_each(|name| self.network.start_lookup(node, name, now));
        output.trace.drain(..).for_each(|record| self.network.on_trace(record));
        self.take_results(&mut output);
        self.output = output;
        if self.network.is_checked() {
            let result = self.check_state(node, false);
            if let Err(violation) = result.and_then(|()| check_engine_bounds(&self.nodes[node])) {
                panic!("node{node} at {now:?}: {violation}");
            }
        }
        sent_bytes
    }

    fn send(&mut self, node: usize, address: SocketAddr, bytes: &[u8]) {
        let now = self.now();
        if self.network.rejects(bytes.len()) {
            return self.nodes[node].refused(address, bytes.len(), now);
        }
        let to = (0..self.nodes.len()).find(|to| self.network.has_address(*to, address));
        for arrival in self.network.send(node, to, bytes, now) {
            let to = to.expect("only datagrams to a node arrive");
            self.schedule(arrival.at, (to, arrival.bytes));
        }
    }

    fn take_results(&mut self, output: &mut EngineOutput<u64>) {
        for (ticket, result) in output.results.drain(..) {
            let request = &mut self.env.requests[ticket as usize];
            assert!(request.result.is_none(), "request {ticket} ended twice");
            request.result = Some((Time(self.now), result.map(RawReply::decode)));
            self.open_requests -= 1;
        }
    }
}
