//! Tests nodes with host names that get other IP addresses while they run.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use serde_json::json;

use super::cluster::FaultyNetwork;
use crate::api::request::Request;
use crate::engine::EngineConfig;
use crate::sim::SimRng;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::sim::network::Arrival;
use crate::tests::size::by_size;
use crate::types::ids::{Index, Time};
use crate::types::keyring::Keyring;
use crate::types::membership::address::NodeAddress;

/// A network in which each node has the IPv4 and the IPv6 address of its current host.
struct MovingNetwork {
    links: FaultyNetwork,
    /// The host of each node.
    hosts: Vec<u8>,
    lookups: Vec<Lookup>,
    rng: SimRng,
    /// For each node, the time until which its lookups are slow and often wrong.
    is_faulty_until: Vec<u64>,
    /// For each node that is connected to the leader: a commit index, and the time to reach it by.
    goals: Vec<Option<(Index, u64)>>,
}

/// A running lookup of a node.
struct Lookup {
    node: usize,
    name: NodeAddress,
    found: Vec<SocketAddr>,
    ends_at: u64,
}

fn addresses(host: u8) -> [SocketAddr; 2] {
    let ipv6 = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host.into());
    [(Ipv4Addr::new(10, 0, 0, host), 7000).into(), (ipv6, 7000).into()]
}

fn host_name(node: &str) -> NodeAddress {
    NodeAddress::Host(node.to_string(), 7000)
}

impl Network for MovingNetwork {
    fn has_address(&self, node: usize, address: SocketAddr) -> bool {
        addresses(self.hosts[node]).contains(&address)
    }

    fn configure(&self, config: &mut EngineConfig) {
        self.links.configure(config);
        // A node that has missed a few entries needs a snapshot.
        config.cluster.raft.tail_entries = 1;
        for node in config.cluster.others.iter_mut().chain([&mut config.cluster.own]) {
            node.address = host_name(&node.name);
            node.voter = node.name.as_str() < "node3";
        }
    }

    fn start_lookup(&mut self, node: usize, name: NodeAddress, now: Time) {
        if self.lookups.iter().any(|lookup| lookup.node == node && lookup.name == name) {
            return;
        }
        let named = (0..).find(|named| host_name(&format!("node{named}")) == name);
        let right = addresses(self.hosts[named.expect("a node")]);
        let (mut found, mut ends_at) = (vec![right[0]], now.0);
        if now.0 < self.is_faulty_until[node] {
            let wrong = addresses(self.rng.between(1, 6) as u8)[0];
            let answers = [&[][..], &[wrong], &[wrong, right[0]], &right[..1], &right[1..], &right];
            found = self.rng.pick(&answers).to_vec();
            ends_at += *self.rng.pick(&[0, 0, SECOND, 15 * SECOND]);
        }
        self.lookups.push(Lookup { node, name, found, ends_at });
    }

    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        self.links.send(from, to, bytes, now)
    }
}

type TestCluster = EngineCluster<MovingNetwork>;

impl TestCluster {
    /// Runs for this time, and passes the results of lookups to the nodes.
    fn run_with_lookups(&mut self, micros: u64) {
        for _ in 0..micros.div_ceil(20 * MILLISECOND) {
            self.run_for(micros.min(20 * MILLISECOND));
            let now = self.now;
            let ended = self.network.lookups.extract_if(.., |lookup| lookup.ends_at <= now);
            for Lookup { node, name, found, .. } in ended.collect::<Vec<_>>() {
                self.nodes[node].resolved(&name, found);
                self.flush(node);
            }
            (0..self.nodes.len()).for_each(|node| self.check_catch_up(node));
        }
    }

    /// Returns whether a node uses a current address of another one.
    fn reaches(&self, from: usize, to: usize) -> bool {
        let mut peers = self.node_cluster(from).peers().iter();
        let peer = peers.find(|peer| peer.verified == Some(self.node_cluster(to).raft().me()));
        peer.and_then(|peer| peer.address).is_some_and(|at| self.network.has_address(to, at))
    }

    /// Checks that a node catches up soon while it and the leader reach each other.
    fn check_catch_up(&mut self, node: usize) {
        let is_connected = |other: &usize| self.reaches(node, *other) && self.reaches(*other, node);
        let commit_index = self.node_cluster(node).raft().commit_index();
        let open = self.network.goals[node].filter(|(index, _)| commit_index < *index);
        let next =
            |leader| (self.node_cluster(leader).raft().commit_index(), self.now + 3 * SECOND);
        let goal = self.leader().filter(is_connected).map(|leader| open.unwrap_or(next(leader)));
        assert!(goal.is_none_or(|(_, due_at)| self.now < due_at), "node{node} misses {goal:?}");
        self.network.goals[node] = goal;
    }

    /// Moves a node to a host. If another node is there, the two swap their hosts.
    fn move_node(&mut self, node: usize, host: u8) {
        let hosts = &mut self.network.hosts;
        match hosts.iter().position(|used| *used == host) {
            Some(other) => hosts.swap(node, other),
            None => hosts[node] = host,
        }
    }
}

/// Starts three voters. Depending on the seed, they have a secret and a learner.
fn start(seed: u64) -> TestCluster {
    let size = 3 + (seed / 2 % 2) as usize;
    let mut links = FaultyNetwork::new(size, true, seed);
    links.faults.set_delay(MILLISECOND, 3 * MILLISECOND);
    links.max_delivered_bytes = 1_472;
    links.snapshot_every = 2;
    if seed % 2 == 1 {
        links.secrets =
            Some(Keyring::parse([("01".repeat(31) + "00").as_str()]).expect("a secret"));
    }
    let (hosts, is_faulty_until) = ((1..=size as u8).collect(), vec![0; size]);
    let rng = SimRng::new(seed);
    let network = MovingNetwork {
        links,
        hosts,
        lookups: Vec::new(),
        rng,
        is_faulty_until,
        goals: vec![None; size],
    };
    let mut cluster = TestCluster::new(size, seed, network);
    cluster.run_with_lookups(2 * SECOND);
    cluster
}

/// Moves random nodes while long commands are in transit.
fn move_nodes(cluster: &mut TestCluster, rng: &mut SimRng) {
    let last_node = cluster.nodes.len() as u64 - 1;
    let random_node = |rng: &mut SimRng| rng.between(0, last_node) as usize;
    for _ in 0..rng.between(1, 8) {
        for _ in 0..3 {
            let value = rng.between(0, 9).to_string().repeat(rng.between(2_000, 40_000) as usize);
            cluster.request(random_node(rng), Request::from(json!(value)));
        }
        cluster.run_with_lookups(rng.between(1, 15 * MILLISECOND));
        cluster.move_node(random_node(rng), rng.between(1, 6) as u8);
        if rng.permille(500) {
            cluster.network.is_faulty_until[random_node(rng)] = cluster.now + 15 * SECOND;
        }
        cluster.run_with_lookups(*rng.pick(&[50, 2_000, 4_000, 8_000]) * MILLISECOND);
    }
    cluster.network.is_faulty_until.fill(0);
}

#[test]
fn all_nodes_commit_long_commands_after_moves_and_wrong_lookups() {
    for seed in 0..by_size(2, 30) {
        println!("seed {seed}");
        let (mut cluster, mut rng) = (start(seed), SimRng::new(seed + 1_000_000));
        cluster.network.links.faults.loss_permille = *rng.pick(&[0, 0, 30]);
        move_nodes(&mut cluster, &mut rng);
        // A lookup may take 15 s, and the next one may start 32 s after it.
        let due_at = cluster.now + 60 * SECOND;
        for node in 0..cluster.nodes.len() {
            let command = || Request::from(json!("y".repeat(5_000)));
            let mut ticket = cluster.request(node, command());
            while !cluster.result(ticket).is_some_and(Result::is_ok) {
                assert!(cluster.now < due_at, "node{node} does not commit a command");
                if cluster.result(ticket).is_some() {
                    ticket = cluster.request(node, command());
                }
                cluster.run_with_lookups(100 * MILLISECOND);
            }
        }
    }
}
