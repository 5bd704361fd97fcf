//! Two transports on a path with faults, in virtual time.

mod congestion;
mod limits;
mod links;
mod order;
mod parts;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;

use crate::sim::bottleneck::Bottleneck;
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::sim::network::SimNetwork;
use crate::sim::{Faults, SimRng};
use crate::transport::crypto::DatagramSealer;
use crate::transport::datagram_batch::DatagramBatch;
use crate::transport::frame::Header;
use crate::transport::path::DatagramLimits;
use crate::transport::testing::{datagrams, open};
use crate::transport::{DatagramPart, QueueState, Received, Transport, decode_part};
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance, Time};
use crate::types::membership::versions::PROTOCOL_VERSION;

const CLUSTER: ClusterId = ClusterId(1);
const DATAGRAM_BYTES: usize = 1_400;
const ELECTION_TIMEOUT_US: u64 = 150 * MILLISECOND;

fn instance(node: usize) -> NodeInstance {
    NodeInstance { node_id: NodeId(node as u64 + 1), boot_id: BootId(1) }
}

fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node as u8 + 1], 7_000))
}

fn transport(own: NodeInstance, node: usize, buffer_bytes: usize) -> Transport {
    let (limits, sealer) = (DatagramLimits::all(DATAGRAM_BYTES), DatagramSealer::new(None, own));
    Transport::new(own, address(node), limits, buffer_bytes, ELECTION_TIMEOUT_US, sealer)
}

/// Returns a message that differs from all others at each position.
fn message(number: usize, length: usize) -> Vec<u8> {
    let mut rng = SimRng::new(number as u64);
    let kind = std::iter::once(1);
    kind.chain((1..length).map(|_| rng.between(0, 255) as u8)).collect()
}

/// Returns the parts of a datagram.
fn parts(datagram: &[u8]) -> impl Iterator<Item = DatagramPart<'_>> {
    let frame = open(datagram).expect("a frame");
    let version = frame.header.version;
    frame.parts.map(move |part| decode_part(part, version).expect("a valid part"))
}

/// Node 0 sends messages to node 1.
struct Pair {
    nodes: [Transport; 2],
    instances: [NodeInstance; 2],
    /// Where each node is verified.
    addresses: [SocketAddr; 2],
    now: u64,
    /// The link that node 0 sends on.
    uplink: Bottleneck,
    network: SimNetwork,
    faults: Faults,
    /// The datagrams in transit and their receivers, by their time of arrival.
    in_transit: BTreeMap<(u64, u64), (usize, Vec<u8>)>,
    datagrams: u64,
    /// The messages that node 1 has received.
    received: Vec<Vec<u8>>,
    /// Total length of the data in the fragments that were sent.
    fragment_bytes: usize,
    longest_wait_us: u64,
}

impl Pair {
    /// Creates a fast path with round trips of 2 ms.
    fn new(seed: u64) -> Pair {
        let mut faults = Faults::NONE;
        faults.set_delay(MILLISECOND, MILLISECOND);
        Pair {
            nodes: [0, 1].map(|node| transport(instance(node), node, 8 << 20)),
            instances: [0, 1].map(instance),
            addresses: [0, 1].map(address),
            now: 0,
            uplink: Bottleneck::new(100_000_000, u64::MAX),
            network: SimNetwork::new(SimRng::new(seed)),
            faults,
            in_transit: BTreeMap::new(),
            datagrams: 0,
            received: Vec::new(),
            fragment_bytes: 0,
            longest_wait_us: 0,
        }
    }

    fn header(&self) -> Header {
        let [from, to] = self.instances;
        Header { version: PROTOCOL_VERSION, cluster: CLUSTER, from, to }
    }

    fn send(&mut self, message: &[u8]) {
        let (header, bytes) = (self.header(), Bytes::copy_from_slice(message));
        self.nodes[0].send_ordered(self.addresses[1], header, bytes.into(), Time(self.now));
    }

    fn queue(&self) -> QueueState {
        self.nodes[0].queue_to(self.addresses[1]).expect("a link")
    }

    /// Returns the datagrams that a node sends now.
    fn take_batches(&mut self, node: usize) -> Vec<DatagramBatch> {
        let peers = [(self.addresses[1 - node], Some(self.instances[1 - node]))];
        let (transport, now, mut batches) = (&mut self.nodes[node], Time(self.now), Vec::new());
        transport.tick(now);
        transport.update(now);
        transport.finish(CLUSTER, peers.into_iter(), now, &mut batches);
        batches
    }

    fn flush(&mut self, from: usize) {
        for (_, datagram) in datagrams(&self.take_batches(from)) {
            for part in parts(datagram) {
                if let DatagramPart::Fragment(fragment) = part {
                    self.fragment_bytes += fragment.bytes.len();
                }
            }
            self.longest_wait_us = self.longest_wait_us.max(self.uplink.wait_us(self.now));
            let sent_at = match from {
                0 => self.uplink.pass(datagram.len(), self.now),
                _ => Some(self.now),
            };
            let Some(sent_at) = sent_at else { continue };
            for arrival in self.network.send(sent_at, (from, 1 - from), datagram, &self.faults) {
                self.datagrams += 1;
                self.in_transit.insert((arrival.at, self.datagrams), (1 - from, arrival.bytes));
            }
        }
    }

    fn deliver(&mut self, to: usize, mut datagram: Vec<u8>) {
        let (transport, sender) = (&mut self.nodes[to], Some(self.addresses[1 - to]));
        let mut frame = transport.open(&mut datagram, []).expect("a frame");
        while let Some(message) = transport.next_message(&mut frame, sender, Time(self.now)) {
            self.received.push(match message.expect("a valid part") {
                Received::InDatagram(bytes) => bytes.to_vec(),
                Received::Reassembled(bytes) => bytes.to_vec(),
            });
        }
    }

    /// Sends what is due, and continues to the next event, but at most to `end`.
    fn step(&mut self, end: u64) {
        (0..2).for_each(|node| self.flush(node));
        let deadlines = self.nodes.iter().map(|node| node.deadline().0);
        let arrival = self.in_transit.keys().next().map(|(at, _)| *at);
        self.now = deadlines.chain(arrival).fold(end, u64::min).max(self.now + 1);
        while let Some(first) = self.in_transit.first_entry().filter(|it| it.key().0 <= self.now) {
            let (to, datagram) = first.remove();
            self.deliver(to, datagram);
        }
    }

    fn run_for(&mut self, micros: u64) {
        let end = self.now + micros;
        while self.now < end {
            self.step(end);
        }
    }

    /// Runs until the sender knows that all messages have arrived.
    fn run_until_idle(&mut self, max_us: u64) {
        let end = self.now + max_us;
        while self.queue().oldest_at.is_some() {
            assert!(self.now < end, "only {} messages have arrived", self.received.len());
            self.step(end);
        }
    }

    /// Keeps the channel busy for this time. Returns the number of bytes that have arrived.
    fn run_with_load(&mut self, micros: u64) -> u64 {
        let (end, value) = (self.now + micros, message(0, 16_000));
        self.send(&value);
        let mut bytes = 0;
        while self.now < end {
            self.nodes[0].update(Time(self.now));
            while self.queue().room > 0 {
                self.send(&value);
            }
            self.step(end);
            bytes += self.received.drain(..).map(|message| message.len() as u64).sum::<u64>();
        }
        bytes
    }
}
