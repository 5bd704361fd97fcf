//! Resolves the host names of the simulated nodes. The answers can be late, empty or outdated.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::cluster::peers::PeerConfig;
use crate::types::membership::address::NodeAddress;

use super::super::faults::Faults;
use super::super::harness::{MILLISECOND as MS, SECOND};
use super::super::node::NodeEvent;
use super::super::scenario::Site;
use super::{SimWorld, WorldEvent};

/// Maximum duration of a lookup.
const MAX_LOOKUP_US: u64 = 5 * SECOND;
/// Maximum time between two lookups of the name of a silent voter by a node without a leader.
const MAX_LOOKUP_INTERVAL_US: u64 = 4 * SECOND;

#[derive(Clone, Copy, Debug)]
enum NameFault {
    /// Answers take up to `MAX_LOOKUP_US`.
    Slow,
    /// Answers contain no address.
    Failing,
    /// Answers contain the address at the start of the fault.
    Outdated,
    /// Answers contain the address at the start of the fault, and then the current one.
    Ambiguous,
}

pub(in crate::sim) struct NameService {
    /// Whether the config files contain host names instead of IP addresses.
    pub(in crate::sim) is_used: bool,
    /// Whether there has been any fault.
    was_disturbed: bool,
    /// The fault that affects the lookups of a node, its end, and the sites at its start.
    faults: BTreeMap<usize, (NameFault, u64, Vec<Site>)>,
}

impl NameService {
    pub(super) fn new(faults: &Faults) -> NameService {
        NameService {
            is_used: faults.name_service_faults > 0,
            was_disturbed: false,
            faults: BTreeMap::new(),
        }
    }

    pub(in crate::sim) fn end_faults(&mut self) {
        self.faults.clear();
    }

    /// Returns how long a node can need to get a correct answer after the faults have ended.
    pub(in crate::sim) fn max_recovery_us(&self) -> u64 {
        if self.was_disturbed { MAX_LOOKUP_US + MAX_LOOKUP_INTERVAL_US } else { 0 }
    }
}

fn host_name(node_index: usize) -> NodeAddress {
    NodeAddress::Host(format!("node{node_index}.example"), 7000)
}

impl SimWorld {
    /// Returns the entry of a node in a config file: its host name, or the address of `site`.
    pub(crate) fn peer_config(&self, node_index: usize, site: Site) -> PeerConfig {
        let peer = self.scenario.peer_config(node_index, site);
        match self.name_service.is_used && !self.scenario.workers().contains(&node_index) {
            true => PeerConfig { address: host_name(node_index), ..peer },
            false => peer,
        }
    }

    /// Disturbs the lookups of this node, or of all nodes, for up to eight seconds.
    pub(in crate::sim) fn disturb_name_service(&mut self, node_index: usize) {
        use NameFault::{Ambiguous, Failing, Outdated, Slow};
        let fault = *self.rng.pick(&[Slow, Failing, Outdated, Ambiguous]);
        let duration_us = self.rng.between(100 * MS, 8 * SECOND);
        self.name_service.was_disturbed = true;
        let affects_all = self.rng.permille(500);
        for node in (0..self.nodes.len()).filter(|node| affects_all || *node == node_index) {
            let state = (fault, self.now + duration_us, self.sites.clone());
            self.name_service.faults.insert(node, state);
            let duration_ms = duration_us / MS;
            self.trace_node(node, || format!("its name service is {fault:?} for {duration_ms} ms"));
        }
    }

    /// Starts a lookup, unless the node is already resolving this name, as `Resolver` does.
    pub(super) fn start_lookup(&mut self, node: usize, name: &NodeAddress) {
        let host = self.node_named(name);
        let Some(running) = &mut self.nodes[node].running else { return };
        if !running.lookups.insert(host) {
            return;
        }
        let (sites, delay_us) = self.look_up(node, host);
        let (due, start) = (self.now + delay_us, self.nodes[node].starts);
        self.schedule(due, WorldEvent::LookupDone { node, start, host, sites });
    }

    /// Returns the addresses that a process on the host of `node` gets for a name, and after how many
    /// microseconds.
    pub(super) fn resolve_for(
        &mut self,
        node: usize,
        name: &NodeAddress,
    ) -> (Vec<SocketAddr>, u64) {
        if let Some(address) = name.socket_addr() {
            return (vec![address], 0);
        }
        let host = self.node_named(name);
        let (sites, delay_us) = self.look_up(node, host);
        (self.addresses(host, &sites), delay_us)
    }

    fn node_named(&self, name: &NodeAddress) -> usize {
        let host = (0..self.nodes.len()).find(|host| host_name(*host) == *name);
        host.expect("each host name belongs to a node")
    }

    fn addresses(&self, host: usize, sites: &[Site]) -> Vec<SocketAddr> {
        let address = |site: &Site| self.scenario.peer_config(host, *site).address.socket_addr();
        sites.iter().filter_map(address).collect()
    }

    /// Returns the sites that `node` gets for the name of `host`, and after how many microseconds.
    fn look_up(&mut self, node: usize, host: usize) -> (Vec<Site>, u64) {
        let current = self.sites[host];
        let fault = self.env.name_service.faults.get(&node).filter(|(_, end, _)| *end > self.now);
        let (sites, max_us) = match fault {
            None => (vec![current], 2 * MS),
            Some((NameFault::Slow, ..)) => (vec![current], MAX_LOOKUP_US),
            Some((NameFault::Failing, ..)) => (Vec::new(), SECOND),
            Some((NameFault::Outdated, _, old)) => (vec![old[host]], 2 * MS),
            Some((NameFault::Ambiguous, _, old)) => (vec![old[host], current], 2 * MS),
        };
        (sites, self.rng.between(0, max_us))
    }

    /// Passes the result of a lookup to a node, unless the node has been restarted since.
    pub(super) fn on_lookup_done(&mut self, node: usize, start: u64, host: usize, sites: &[Site]) {
        let found = self.addresses(host, sites);
        let is_current = self.nodes[node].starts == start;
        let Some(running) = self.nodes[node].running.as_mut().filter(|_| is_current) else {
            return;
        };
        running.lookups.remove(&host);
        running.enqueue(NodeEvent::Resolved(host_name(host), found.clone()), self.now);
        let note = if sites.contains(&self.sites[host]) { "" } else { ", which is wrong" };
        self.trace_node(node, || format!("resolved {} to {found:?}{note}", host_name(host)));
    }
}
