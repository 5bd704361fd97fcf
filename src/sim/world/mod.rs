//! The simulated cluster: nodes, disks, network and clients. [`Harness`] runs it in virtual time.
//!
//! ```text
//!        events, by time ──► arrival, completed write or job, client, link
//!               │
//!               ▼ queue of the node
//!   step of a node: process all queued inputs ─► flush ─► datagrams ─► network
//!                                                      ├─► writes ───► disk
//!                                                      ├─► job ──────► state machine
//!                                                      └─► answers ──► clients
//!   The state of the node is checked after the flush, and each datagram before it is sent.
//! ```
//!
//! The seed determines all events. Virtual time passes only because of the configured delays, and
//! not while the engines compute.

mod disks;
mod lifecycle;
pub(crate) mod members;
mod name_service;
pub(crate) mod remote_clients;
mod remote_servers;
mod requests;
mod step;
pub(crate) mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::engine::EngineOutput;
use crate::sim::checker::{DiskImage, PropertyResult, PropertyViolation};
use crate::transport::crypto::DatagramSealer;
use crate::types::ids::{Index, NodeId, NodeInstance};
use crate::types::membership::DEFAULT_PRIORITY;

use self::members::{ClusterState, cluster_state};
use self::name_service::NameService;
use self::remote_clients::ClientEvent;
use self::versions::Versions;
use super::apply_checker::ApplyHistory;
use super::clients::SimClients;
use super::clock::TRUE_RATE;
use super::disk::SimDisk;
use super::faults::Faults;
use super::harness::{Environment, Harness};
use super::kv_machine::KvMachine;
use super::network::SimNetwork;
use super::node::{NodeEvent, RunningNode, SimNode};
use super::remote_process::{ClientProcess, FIRST_HOST_TICKET, ServerThread};
use super::report::Violation;
use super::rng::SimRng;
use super::scenario::{self, Load, Scenario, SimMachineFactory, Site};
use super::trace::Trace;

/// Result of an action that can reveal a violation.
pub(crate) type StepResult = Result<(), Box<Violation>>;

/// A scheduled event. `WorkDone` is ignored if the node has been restarted since.
pub(crate) enum WorldEvent {
    DatagramArrived { from: usize, to: Site, bytes: Vec<u8> },
    PortClosed { node: usize, address: SocketAddr, quote: Vec<u8> },
    WorkDone { node: usize, start: u64, work: NodeWork },
    LookupDone { node: usize, start: u64, host: usize, sites: Vec<Site> },
    ClientRequest(usize),
    RemoteClient(usize, ClientEvent),
    ServerStep(usize),
    LinkFlap { from: usize, to: usize, open: bool, repeats: u64 },
}

/// Work of the threads for the disk and the state machine.
#[derive(Clone, Copy)]
pub(crate) enum NodeWork {
    /// Writes to the log.
    Writes,
    /// Reading the log.
    Read,
    /// Saving a snapshot.
    Snapshot,
    /// Reading and storing parts of snapshots.
    SnapshotParts,
    /// A job of the state machine.
    Job,
}

/// Time without contact after which a member is declared down.
pub(super) const FAILURE_TIMEOUT_US: u64 = 200_000;

pub(crate) type SimWorld = Harness<Simulator>;

/// The environment of the simulated nodes.
pub(crate) struct Simulator {
    pub(crate) scenario: Scenario,
    pub(super) faults: Faults,
    /// Site of each node. If the node is stopped, the site where it will start.
    pub(crate) sites: Vec<Site>,
    last_site: Site,
    /// Whether the newest config file contains all nodes, whatever the committed membership is.
    pub(super) newest_config_has_spares: bool,
    /// Nodes that stay down although the faults have ended.
    pub(super) down: BTreeSet<usize>,
    /// Node ids whose log is lost.
    pub(super) lost_logs: BTreeSet<NodeId>,
    /// The bytes on each disk, if nodes have disks.
    pub(crate) disks: BTreeMap<NodeId, SimDisk>,
    /// Older copies of disks, like those in backups or snapshots of virtual machines.
    disk_copies: BTreeMap<NodeId, (SimDisk, DiskImage)>,
    /// Disks that were restored from such a copy, with the index of the last entry before the
    /// restore.
    pub(super) restored_disks: BTreeMap<NodeId, Index>,
    pub(crate) network: SimNetwork,
    pub(crate) clients: SimClients,
    /// The process of each remote client, and the number of such processes so far.
    pub(super) remotes: Vec<ClientProcess>,
    remote_starts: u64,
    /// No remote client is suspended after this time, and no distance delays a datagram beyond it.
    pub(super) remotes_quiet_at: u64,
    /// The servers for remote clients, by their nodes.
    pub(super) servers: BTreeMap<usize, ServerThread>,
    last_host_ticket: u64,
    pub(super) versions: Versions,
    pub(super) name_service: NameService,
    /// The rates of true and false answers "port unreachable". They last when the other faults end.
    closed_port_permille: (u32, u32),
    pub(super) trace: Trace,
    pub(super) steps: u64,
    /// See `Report`.
    pub(crate) resumed_snapshots: u64,
    /// See `Report`.
    pub(crate) torn_snapshots: u64,
    /// Number of injected faults, without those of individual datagrams.
    pub(super) injected_faults: u64,
    /// The lowest rate that any clock has had, in millionths.
    pub(super) lowest_clock_rate: u64,
    apply_history: Option<Arc<Mutex<ApplyHistory>>>,
    make: Option<SimMachineFactory>,
    output: EngineOutput<u64>,
    /// Opens the datagrams that `check_datagram` inspects, with one sealer for each receiver.
    datagram_sealers: BTreeMap<NodeInstance, DatagramSealer>,
    /// Node that executed the last start, step or job. A panic is attributed to it.
    stepping_node: Option<usize>,
    /// The node and the error of each failed request, by its ticket.
    #[cfg(test)]
    pub(crate) failed_requests: BTreeMap<u64, (usize, crate::api::error::RequestError)>,
    /// Bug that a test injects.
    #[cfg(test)]
    pub(crate) bug: Option<crate::sim::testing::SimBug>,
    /// Changes the config of a node before each start. Also receives the seed and the boot id.
    #[cfg(test)]
    pub(crate) adjust_config:
        fn(crate::engine::EngineConfig, u64, u64) -> crate::engine::EngineConfig,
}

impl Environment for Simulator {
    type Node = SimNode;
    type Event = WorldEvent;
    type Error = Box<Violation>;

    fn cluster(node: &SimNode) -> Option<&Cluster> {
        node.running.as_ref().map(|running| running.engine.cluster())
    }

    fn next_step_at(node: &SimNode, _now: u64) -> Option<u64> {
        node.running.as_ref().map(|running| running.next_step_at)
    }

    fn run_step(world: &mut SimWorld, node: usize) -> StepResult {
        world.run_step(node)
    }

    fn handle(world: &mut SimWorld, event: WorldEvent) -> StepResult {
        match event {
            WorldEvent::DatagramArrived { from, to, bytes } => world.deliver(from, to, bytes),
            WorldEvent::WorkDone { node, start, work } if world.nodes[node].starts == start => {
                return world.on_work_done(node, work);
            }
            WorldEvent::WorkDone { .. } => {}
            WorldEvent::PortClosed { node, address, quote } => {
                let (now, running) = (world.now, world.nodes[node].running.as_mut());
                running.map(|it| it.enqueue(NodeEvent::PortClosed(address, quote), now));
            }
            WorldEvent::LookupDone { node, start, host, sites } => {
                world.on_lookup_done(node, start, host, &sites)
            }
            WorldEvent::ClientRequest(client) => world.send_client_requests(client),
            WorldEvent::RemoteClient(client, event) => return world.on_remote_event(client, event),
            WorldEvent::ServerStep(node) => return world.run_server_step(node),
            WorldEvent::LinkFlap { from, to, open, repeats } => {
                world.flap_link(from, to, open, repeats)
            }
        }
        Ok(())
    }
}

impl SimWorld {
    /// Creates a cluster whose nodes have not been started.
    pub(crate) fn new(scenario: Scenario, faults: Faults, trace: Trace) -> SimWorld {
        let mut rng = SimRng::new(scenario.seed);
        let node = |node_index: usize, rng: &mut SimRng| SimNode {
            name: scenario::node_name(node_index),
            node_id: NodeId(rng.nonzero()),
            starts: 0,
            running: None,
            memory: None,
            machine_storage: Arc::default(),
            flaws: Arc::default(),
            restores_old_disk: false,
            max_overload_us: 0,
            clock_rate: TRUE_RATE,
            config_sites: (0..scenario.size() as Site).collect(),
            config_has_spares: false,
            keeps_config: false,
            only_peer: None,
            priority: DEFAULT_PRIORITY,
        };
        let nodes: Vec<SimNode> =
            (0..scenario.size()).map(|node_index| node(node_index, &mut rng)).collect();
        let constant_bytes = scenario.constant_bytes;
        let make: Option<SimMachineFactory> = match &scenario.load {
            Load::Newest => None,
            Load::Cells => {
                Some(Arc::new(move |_: &str| Box::new(KvMachine::with_constant(constant_bytes))))
            }
            Load::Own { make, .. } => Some(Arc::clone(make)),
        };
        let simulator = Simulator {
            disks: nodes.iter().map(|node| (node.node_id, SimDisk::new())).collect(),
            sites: (0..nodes.len() as Site).collect(),
            last_site: nodes.len() as Site,
            newest_config_has_spares: false,
            down: BTreeSet::new(),
            lost_logs: BTreeSet::new(),
            disk_copies: BTreeMap::new(),
            restored_disks: BTreeMap::new(),
            network: SimNetwork::new(rng.branch()),
            clients: SimClients::new(scenario.load.clone(), rng.branch()),
            remotes: Vec::new(),
            remote_starts: 0,
            remotes_quiet_at: 0,
            servers: BTreeMap::new(),
            last_host_ticket: FIRST_HOST_TICKET,
            versions: Versions::new(nodes.len()),
            name_service: NameService::new(&faults),
            closed_port_permille: (faults.closed_port_permille, faults.false_closed_port_permille),
            trace,
            steps: 0,
            resumed_snapshots: 0,
            torn_snapshots: 0,
            injected_faults: 0,
            apply_history: make
                .as_ref()
                .map(|_| Arc::new(Mutex::new(ApplyHistory::new(&scenario)))),
            make,
            output: EngineOutput::default(),
            datagram_sealers: BTreeMap::new(),
            stepping_node: None,
            faults,
            scenario,
            lowest_clock_rate: TRUE_RATE,
            #[cfg(test)]
            failed_requests: BTreeMap::new(),
            #[cfg(test)]
            bug: None,
            #[cfg(test)]
            adjust_config: |config, _, _| config,
        };
        let mut world = Harness::with_environment(simulator, rng, 0);
        world.disk_images = nodes.iter().map(|node| (node.node_id, DiskImage::default())).collect();
        world.nodes = nodes;
        for client in 0..world.scenario.clients {
            world.schedule_client(client);
        }
        world
    }

    /// Schedules the end of the work of a node.
    fn schedule_work(&mut self, time: u64, node: usize, work: NodeWork) {
        let start = self.nodes[node].starts;
        self.schedule(time, WorldEvent::WorkDone { node, start, work });
    }

    pub(crate) fn running(&self, node_index: usize) -> Option<&RunningNode> {
        self.nodes[node_index].running.as_ref()
    }

    pub(crate) fn cluster(&self, node_index: usize) -> Option<&Cluster> {
        Simulator::cluster(&self.nodes[node_index])
    }

    pub(crate) fn random_node(&mut self) -> usize {
        self.rng.between(0, self.nodes.len() as u64 - 1) as usize
    }

    pub(crate) fn has_no_requests(&self) -> bool {
        self.clients.open().next().is_none()
    }

    /// Returns a running node that has stored a part of a snapshot of the leader.
    pub(super) fn receiver_of_snapshot(&self) -> Option<usize> {
        self.nodes.iter().position(|node| self.disks[&node.node_id].incoming().is_some())
    }

    /// Converts a panic to a violation of the node that executed the last start, step or job.
    pub(super) fn panic_violation(&self, violation: PropertyViolation) -> Box<Violation> {
        self.violation(self.stepping_node, violation)
    }

    /// Adds the seed, the time and the name of the node to a violation.
    pub(super) fn violation(
        &self,
        node_index: Option<usize>,
        violation: PropertyViolation,
    ) -> Box<Violation> {
        let node = node_index.map(|node_index| self.nodes[node_index].name.clone());
        Box::new(Violation::new(self.scenario.seed, self.now, node, &violation))
    }

    /// Returns the violation if the property does not hold.
    pub(crate) fn verify(&self, node_index: Option<usize>, result: PropertyResult) -> StepResult {
        result.map_err(|violation| self.violation(node_index, violation))
    }

    pub(crate) fn trace_node(&mut self, node_index: usize, text: impl FnOnce() -> String) {
        self.env.trace.write_line(self.now, &self.nodes[node_index].name, text);
    }

    pub(crate) fn trace_world(&mut self, text: impl FnOnce() -> String) {
        self.env.trace.write_line(self.now, "world", text);
    }

    /// Returns an unused site.
    pub(super) fn next_site(&mut self) -> Site {
        self.last_site += 1;
        self.last_site
    }

    /// Returns the node at this site. A stopped node counts if it will start there.
    fn node_at(&self, site: Site) -> Option<usize> {
        self.sites.iter().position(|other| *other == site)
    }

    /// Returns whether the config file or the program of this node is older than the newest one.
    pub(super) fn is_outdated(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        node.config_sites != self.sites && !self.name_service.is_used
            || self.versions.started[node_index] != self.versions.installed[node_index]
            || self.newest_config_has_spares && !node.config_has_spares
    }

    fn deliver(&mut self, from: usize, to: Site, bytes: Vec<u8>) {
        let Some(to) = self.node_at(to) else { return };
        // Cutting a link also drops the datagrams that are in transit.
        let is_open = self.network.is_open(from, to);
        #[cfg(test)]
        let bytes = match self.bug {
            Some(crate::sim::testing::SimBug::IncomingMessage(change)) => {
                crate::sim::testing::change_messages(&bytes, change)
            }
            _ => bytes,
        };
        let now = self.now;
        if let Some(running) = self.nodes[to].running.as_mut().filter(|_| is_open) {
            running.enqueue(NodeEvent::Datagram(bytes), now);
        }
    }

    /// Sometimes answers a datagram with "port unreachable".
    fn reject(&mut self, (from, to): (usize, usize), address: SocketAddr, datagram: &[u8]) {
        let permille = match (self.network.is_open(from, to), self.closed_port_permille) {
            (true, (permille, _)) if self.running(to).is_none() => permille,
            (false, (_, 1..)) if (from + to).is_multiple_of(2) => 1_000,
            (_, (_, permille)) => permille,
        };
        if permille > 0 && self.rng.permille(permille) {
            let [there, back] = [(); 2].map(|()| self.env.network.draw_delay(&self.env.faults));
            let quote = datagram[..datagram.len().min(64)].to_vec();
            let event = WorldEvent::PortClosed { node: from, address, quote };
            self.schedule(self.now + there + back, event);
        }
    }

    /// Completes work of a node, or schedules it again if the disk or the state machine is blocked.
    fn on_work_done(&mut self, node_index: usize, work: NodeWork) -> StepResult {
        let Some(running) = self.running(node_index) else { return Ok(()) };
        let blocked_until = match work {
            NodeWork::Job => running.apply_blocked_until,
            _ => running.disk_blocked_until,
        };
        if blocked_until > self.now {
            self.schedule_work(blocked_until, node_index, work);
            return Ok(());
        }
        match work {
            NodeWork::Writes => self.on_writes_done(node_index),
            NodeWork::Read => self.on_read_due(node_index),
            NodeWork::Snapshot => self.on_snapshot_saved(node_index),
            NodeWork::SnapshotParts => {
                let now = self.now;
                self.nodes[node_index].running.iter_mut().for_each(|it| it.report_parts(now));
                Ok(())
            }
            NodeWork::Job => {
                self.on_job_done(node_index);
                Ok(())
            }
        }
    }

    fn on_job_done(&mut self, node_index: usize) {
        self.stepping_node = Some(node_index);
        let (now, node_id) = (self.now, self.nodes[node_index].node_id);
        let Some(running) = &mut self.nodes[node_index].running else { return };
        let before = running.engine.applied();
        let Some(thread) = &mut running.apply_thread else { return };
        let errors = thread.errors.count();
        let Some(mut result) = thread.run_job(now) else { return };
        running.snapshot_errors += errors - thread.errors.count();
        let applied = result.state.index;
        let disk = &self.env.disks[&node_id];
        let pending = result.snapshot.take_if(|snapshot| disk.is_open() && snapshot.is_ok());
        running.enqueue(NodeEvent::Done(Box::new(result)), now);
        if let Some(Ok(pending)) = pending {
            let written = disk.write_snapshot(pending);
            running.snapshot_errors += u32::from(written.is_err());
            running.enqueue(NodeEvent::SnapshotWritten(Box::new(written)), now);
        }
        let is_traced = self.trace.is_enabled() && applied > before;
        if let Some(apply_history) = self.apply_history.clone().filter(|_| is_traced) {
            for line in apply_history.lock().describe(before.0 + 1..=applied.0) {
                self.trace_node(node_index, || line);
            }
        }
    }

    /// Completes the pending writes and jobs of all nodes now.
    pub(super) fn complete_pending_work(&mut self) {
        for running in self.nodes.iter_mut().filter_map(|node| node.running.as_mut()) {
            running.pending_writes.iter_mut().for_each(|(due, _)| *due = self.now);
        }
        for work in [
            NodeWork::Writes,
            NodeWork::Read,
            NodeWork::Snapshot,
            NodeWork::SnapshotParts,
            NodeWork::Job,
        ] {
            (0..self.nodes.len()).for_each(|node| self.schedule_work(self.now, node, work));
        }
    }

    /// Cuts or restores a link, and then changes it `repeats` more times. The last change restores
    /// the link.
    pub(super) fn flap_link(&mut self, from: usize, to: usize, open: bool, repeats: u64) {
        match open || repeats == 0 {
            true => self.network.restore_link(from, to),
            false => self.network.cut(from, to),
        }
        if repeats > 0 {
            let later = self.now + self.rng.between(1_000, 300_000);
            self.schedule(
                later,
                WorldEvent::LinkFlap { from, to, open: !open, repeats: repeats - 1 },
            );
        }
    }

    /// Ends the repeated changes of links. Each link stays in its current state.
    pub(super) fn stop_flapping(&mut self) {
        self.events.retain(|_, event| !matches!(event, WorldEvent::LinkFlap { .. }));
    }

    /// Performs the final checks at the end of a run.
    pub(crate) fn check_all(&mut self) -> StepResult {
        self.history.thorough_every = 1;
        for node_index in 0..self.nodes.len() {
            self.check(node_index)?;
        }
        let result = self.clients.check();
        self.verify(None, result)?;
        if let (Some(apply_history), Some(make)) = (&self.apply_history, &self.make) {
            let result = self.clients.check_applied(apply_history.lock().applied_commands());
            let result = result.and_then(|()| apply_history.lock().check_queries(make));
            self.verify(None, result)?;
        }
        let apply_history = self.apply_history.as_ref().map(|history| history.lock());
        let applied = apply_history.iter().flat_map(|history| history.applied_commands());
        let result = self.clients.check_call_order(applied);
        drop(apply_history);
        self.verify(None, result)
    }

    /// Returns the number of faults so far.
    pub(super) fn fault_count(&self) -> u64 {
        self.injected_faults + self.network.faults
    }

    /// Returns whether there is one leader that all members follow, and all logs are equal,
    /// committed, durable and applied.
    pub(super) fn is_settled(&self) -> bool {
        cluster_state(self) == ClusterState::Settled
    }

    /// Describes the state of each node in one line, for the report of a violation.
    pub(crate) fn describe(&self) -> String {
        let line = |node: &SimNode| match &node.running {
            None => format!("{}: not running", node.name),
            Some(running) => {
                let cluster = running.engine.cluster();
                format!(
                    "{}: {}, leader={} last_index={} commit_index={} applicable={} \
                     applied_index={} term={}",
                    node.name,
                    cluster.raft().role(),
                    cluster.raft().leader().map_or("none".to_string(), |id| cluster.name_of(id)),
                    cluster.raft().log().last_index(),
                    cluster.raft().commit_index(),
                    cluster.raft().applicable(),
                    running.engine.applied(),
                    cluster.raft().term(),
                )
            }
        };
        let mut lines: Vec<String> = self.nodes.iter().map(line).collect();
        lines.push(format!("{} requests are pending", self.clients.open().count()));
        lines.join("\n")
    }
}
