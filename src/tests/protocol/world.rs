//! Runs the protocol of several nodes with a virtual clock, network and disks.
//!
//! [`Harness`] advances the time from event to event: the arrival of a message, a deadline, or the
//! end of a write. Tests and scripts can also deliver, drop or hold single messages. After each
//! step of a node, the world checks all safety properties. A run depends only on its seed.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;

pub(crate) use super::plan::{Flight, MS, Plan};
use super::plan::{name, neighbor};
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::peers::PeerConfig;
use crate::cluster::wire::message::{ConfChangeReply, ConfChangeRequest, LogSummary};
use crate::cluster::wire::outbox::{ReadState, Ready};
use crate::cluster::{Cluster, ClusterConfig, InputError, ObsoleteLog};
use crate::raft::leader::Leader;
use crate::raft::progress::Progress;
use crate::raft::{RaftConfig, StepError, WriteBatch};
use crate::sim::checker::{NO_FAILURE, PropertyResult, check_bounds};
use crate::sim::harness::{Environment, Harness};
use crate::sim::network::SimNetwork;
use crate::sim::{Faults, SimRng};
use crate::tests::size::is_full_size;
use crate::types::ids::{NodeId, Time};
use crate::types::membership::MemberRole;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::SupportedVersions;
use crate::types::role::Role;
use crate::types::snapshot::SnapshotMeta;

/// A write in progress, and the time at which it completes.
pub struct Pending {
    pub record: WriteBatch,
    pub due: u64,
}

#[derive(Default)]
pub struct Node {
    pub name: String,
    pub protocol: Option<Cluster>,
    pub node_id: NodeId,
    /// The port at which the node can be reached: its index + 1, plus a multiple of 100.
    pub port: u16,
    pub cluster_name: Option<String>,
    /// Whether the node announces a state machine from its next start on.
    pub has_machine: bool,
    /// The versions that the node supports from its next start on.
    pub versions: SupportedVersions,
    /// `max_feature_level` in its config from its next start on.
    pub max_feature_level: Option<u32>,
    /// The heartbeat interval from its next start on. `None` selects the default.
    pub heartbeat_us: Option<u64>,
    /// The election timeouts from its next start on. `None` selects the default.
    pub election_timeout_us: Option<(u64, u64)>,
    /// Node ids of the logs that the node has lost, the newest last.
    pub lost_node_ids: Vec<NodeId>,
    /// `ClusterConfig::lost_log` from its next start on.
    pub lost_log: Option<LogSummary>,
    /// Microseconds by which the node's clock is ahead of the world's clock.
    pub clock_offset: u64,
    /// Additional delay of its messages, in microseconds.
    pub send_delay_us: u64,
    /// Writes in progress, the oldest first.
    pub writes: VecDeque<Pending>,
    /// Writes wait until the test completes them.
    pub holds_writes: bool,
    /// The state machine applies no entries.
    pub hangs_in_apply: bool,
    /// Number of received snapshots to corrupt before they are opened.
    pub snapshots_to_corrupt: usize,
    /// If set, received snapshots are collected here instead of being installed.
    pub held_snapshots: Option<Vec<(SnapshotMeta, Bytes)>>,
    /// Host names to resolve.
    lookups: Vec<NodeAddress>,
    pub reads: Vec<ReadState>,
    pub trace_events: Vec<TraceEvent>,
    /// Replies to the configuration changes that clients of this node requested.
    pub conf_change_replies: Vec<ConfChangeReply>,
    /// The latest of these requests.
    pub(super) conf_change: Option<ConfChangeRequest>,
    /// The leader has permitted the latest request, so the node sends it again with the permit.
    pub(super) is_permitted: bool,
    pub(super) last_read_id: u64,
}

/// A cluster whose `events` are the messages in transit.
pub type World = Harness<Protocols>;

/// The environment of the nodes.
pub struct Protocols {
    pub plan: Plan,
    pub network: SimNetwork,
    /// Only the faults of the network have an effect, except for corruption.
    pub faults: Faults,
    /// The shortest and the longest duration of a write, in microseconds.
    pub write_us: (u64, u64),
    /// Whether nodes may stop with a failure, for example because the test forges messages.
    pub expects_failures: bool,
    /// If set, the config files contain host names, and these are the ports of each host.
    pub name_service: Option<BTreeMap<String, Vec<u16>>>,
    /// Whether the name service does not answer yet.
    pub holds_lookups: bool,
    /// The end of the host names in the config files.
    pub domain: &'static str,
    /// Number of rejected messages, by reason.
    pub rejected: BTreeMap<InputError, u64>,
    /// All messages that were sent, including dropped ones. Recorded only if the test sets it.
    pub sent: Option<Vec<Flight>>,
    /// (a, b): the config file of node a contains node b as a learner.
    pub demoted: Option<(usize, usize)>,
    /// Number of snapshots that replaced a log.
    pub installs: u64,
    /// Number of logs that nodes have replaced with empty ones, because their cluster never had a
    /// leader.
    pub obsolete_logs: u64,
    /// Number of host names that each node asked to resolve.
    pub lookups: Vec<u64>,
}

impl Environment for Protocols {
    type Node = Node;
    type Event = Flight;
    type Error = Infallible;

    fn cluster(node: &Node) -> Option<&Cluster> {
        node.protocol.as_ref()
    }

    fn next_step_at(node: &Node, _now: u64) -> Option<u64> {
        let deadline = node.protocol.as_ref()?.deadline().0.saturating_sub(node.clock_offset);
        let write = node.writes.front().filter(|_| !node.holds_writes);
        Some(write.map_or(deadline, |write| write.due.min(deadline)))
    }

    fn run_step(world: &mut World, node_index: usize) -> Result<(), Infallible> {
        let is_tick_due = world.protocol(node_index).deadline() <= world.clock(node_index);
        if world.is_write_due(node_index) {
            world.complete_due(node_index);
            world.after_step(node_index);
        }
        if is_tick_due {
            world.tick(node_index);
        }
        Ok(())
    }

    fn handle(world: &mut World, flight: Flight) -> Result<(), Infallible> {
        world.arrive(flight);
        Ok(())
    }
}

impl World {
    /// Creates nodes without starting them: first the voters, then the learners, then the spare
    /// nodes.
    pub fn new(plan: Plan) -> World {
        let node = |node_index: usize, node_id| Node {
            name: name(node_index),
            node_id,
            port: 1 + node_index as u16,
            ..Node::default()
        };
        let count = plan.in_file() + plan.spares;
        let rng = SimRng::new(plan.seed);
        let protocols = Protocols {
            network: SimNetwork::new(SimRng::new(!plan.seed)),
            plan,
            faults: Faults::NONE,
            write_us: (0, 0),
            expects_failures: false,
            name_service: None,
            holds_lookups: false,
            domain: "example",
            rejected: BTreeMap::new(),
            sent: None,
            demoted: None,
            installs: 0,
            obsolete_logs: 0,
            lookups: vec![0; count],
        };
        let mut world = Harness::with_environment(protocols, rng, 1_000 * MS);
        world.nodes = (0..count).map(|node_index| node(node_index, world.new_log())).collect();
        world.faults.set_delay(MS, MS);
        // Comparing whole logs after every step would take half of the time of a small test.
        if is_full_size() {
            world.history.thorough_every = 1;
        }
        world
    }

    fn config(&self, node_index: usize) -> ClusterConfig {
        let in_file = self.plan.in_file();
        // The config file of a spare node contains all nodes, with the spare nodes as voters.
        let spare = node_index >= in_file;
        let count = if spare { self.nodes.len() } else { in_file };
        let reader = node_index;
        let node = |node_index: usize| PeerConfig {
            name: self.nodes[node_index].name.clone(),
            voter: (node_index < self.plan.voters || node_index >= in_file)
                && self.demoted != Some((reader, node_index)),
            address: self.address_of(node_index),
        };
        let own = node(node_index);
        let others = (0..count).map(node).filter(|other| other.name != own.name).collect();
        let defaults = ClusterConfig::with_defaults(own, others);
        let Node { heartbeat_us, election_timeout_us, .. } = self.nodes[node_index];
        ClusterConfig {
            cluster_name: self.nodes[node_index].cluster_name.clone(),
            versions: self.nodes[node_index].versions,
            has_machine: self.nodes[node_index].has_machine,
            max_feature_level: self.nodes[node_index].max_feature_level,
            lost_log: self.nodes[node_index].lost_log.clone(),
            failure_timeout_us: self.plan.failure_timeout_us,
            bootstrap_by_majority: self.plan.by_majority,
            unapplied: self.plan.unapplied,
            raft: RaftConfig {
                message_bytes: self.plan.append_bytes,
                tail_entries: self.plan.tail_entries,
                heartbeat_us: heartbeat_us.unwrap_or(defaults.raft.heartbeat_us),
                election_timeout_us: election_timeout_us
                    .unwrap_or(defaults.raft.election_timeout_us),
                snapshot_bytes_per_second: self.plan.snapshot_rate,
            },
            ..defaults
        }
    }

    /// Returns the address of a node in the config files.
    pub(super) fn address_of(&self, node_index: usize) -> NodeAddress {
        match self.name_service {
            Some(_) => (format!("{}.{}", name(node_index), self.domain), 5565).into(),
            None => neighbor(node_index, 0).address,
        }
    }

    /// Resolves a host name.
    pub(super) fn lookup(&self, name: &NodeAddress) -> Vec<SocketAddr> {
        let NodeAddress::Host(host, _) = name else { panic!("{name} is not a host name") };
        let ports = self.name_service.as_ref().and_then(|hosts| hosts.get(host));
        let address = |port: &u16| SocketAddr::from(([127, 0, 0, 1], *port));
        ports.into_iter().flatten().map(address).collect()
    }

    /// Starts a node with the content of its disk.
    pub fn start(&mut self, node_index: usize) {
        assert!(self.nodes[node_index].protocol.is_none(), "{} runs", self.nodes[node_index].name);
        let config = self.config(node_index);
        let (boot_id, seed) = self.new_boot();
        let clock = self.clock(node_index);
        let node = &mut self.nodes[node_index];
        let disk = &self.disk_images[&node.node_id];
        let saved = disk.saved(node.node_id);
        node.protocol = Some(Cluster::new(config, saved, boot_id, seed, clock));
        self.after_step(node_index);
    }

    /// Starts several nodes.
    pub fn start_nodes(&mut self, nodes: impl IntoIterator<Item = usize>) {
        nodes.into_iter().for_each(|node_index| self.start(node_index));
    }

    /// Stops a node. Its incomplete writes are lost.
    pub fn crash(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        node.protocol = None;
        node.writes.clear();
        node.reads.clear();
    }

    /// Crashes a node and starts it again.
    pub fn restart(&mut self, node_index: usize) {
        self.crash(node_index);
        self.start(node_index);
    }

    /// Stops a node, and replaces its disk with an empty one.
    pub fn erase_disk(&mut self, node_index: usize) {
        self.crash(node_index);
        let node_id = self.new_log();
        let node = &mut self.nodes[node_index];
        node.lost_node_ids.push(std::mem::replace(&mut node.node_id, node_id));
    }

    /// Replaces the disk of a node with an empty one, and restarts the node.
    pub fn restart_with_empty_log(&mut self, node_index: usize) {
        self.erase_disk(node_index);
        self.start(node_index);
    }

    /// Removes the entries after `last` from the disk of a stopped node, as if an older backup of
    /// the disk were restored.
    pub fn restore_old_disk(&mut self, node_index: usize, last: u64) {
        let node = &self.nodes[node_index];
        assert!(node.protocol.is_none(), "{} runs", node.name);
        let disk = self.disk_images.get_mut(&node.node_id).expect("each log has a disk");
        disk.entries.truncate((last - disk.base.0.0) as usize);
        disk.longest_before.clear();
    }

    /// Restores the disk that a stopped node lost most recently.
    pub fn restore_lost_disk(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        assert!(node.protocol.is_none(), "{} runs", node.name);
        let old = node.lost_node_ids.pop().expect("it has lost a disk");
        node.lost_node_ids.push(std::mem::replace(&mut node.node_id, old));
    }

    pub fn protocol(&self, node_index: usize) -> &Cluster {
        self.nodes[node_index].protocol.as_ref().expect("the node runs")
    }

    pub fn is_up(&self, node_index: usize) -> bool {
        self.nodes[node_index].protocol.is_some()
    }

    pub fn clock(&self, node_index: usize) -> Time {
        Time(self.now + self.nodes[node_index].clock_offset)
    }

    pub fn leaders(&self) -> Vec<usize> {
        self.running_leaders().map(|(node_index, _)| node_index).collect()
    }

    pub fn leader_state(&self, leader: usize) -> &Leader {
        self.protocol(leader).raft().leader_state().expect("the node leads")
    }

    /// Returns what a leader knows about another node.
    pub fn progress(&self, leader: usize, other: usize) -> &Progress {
        &self.leader_state(leader).progress()[&self.nodes[other].node_id]
    }

    pub fn role(&self, node_index: usize) -> Option<Role> {
        self.nodes[node_index].protocol.as_ref().map(|protocol| protocol.raft().role())
    }

    /// Returns whether there is exactly one leader and all running members follow it. Their logs
    /// must be equal, committed and durable. A running node that lost its log must be a member with
    /// its new node id.
    pub fn is_settled(&self) -> bool {
        let [leader] = self.leaders()[..] else { return false };
        let leader = self.protocol(leader);
        let Some(members) = leader.members() else { return false };
        let named = self.nodes.iter().filter(|node| members.named(&node.name).is_some());
        let mut running = named.filter_map(|node| node.protocol.as_ref());
        leader.raft().commit_index() == leader.raft().log().last_index()
            && running.all(|protocol| {
                protocol.raft().leader() == Some(leader.raft().me().node_id)
                    && protocol.raft().commit_index() == leader.raft().commit_index()
                    && protocol.raft().log().last_index() == leader.raft().log().last_index()
                    && protocol.raft().applicable() == leader.raft().commit_index()
                    && members.is_member(protocol.raft().me().node_id)
            })
    }

    /// Returns whether there is a leader, and it has committed its whole log.
    pub fn has_committed_all(&self) -> bool {
        let leader = self.leader().map(|leader| self.protocol(leader));
        leader
            .is_some_and(|leader| leader.raft().commit_index() == leader.raft().log().last_index())
    }

    /// Returns the role of a member according to the log of a node.
    pub fn role_in_log(&self, node_index: usize, name: &str) -> Option<MemberRole> {
        self.protocol(node_index).members()?.named(name).map(|member| member.role)
    }

    /// Runs until `done` returns true. Returns the elapsed time, and panics after `micros`.
    pub fn run_until(&mut self, micros: u64, what: &str, done: impl Fn(&World) -> bool) -> u64 {
        let (start, seed) = (self.now, self.plan.seed);
        let happened = self.runs_until(micros, &done);
        assert!(happened, "seed {seed}: waited {micros} us for {what}\n{}", self.describe());
        self.now - start
    }

    /// Runs until `done` returns true, but at most for `micros`. Returns whether it returned true.
    /// Once the world runs, it does not stop between two events of the same time.
    pub fn runs_until(&mut self, micros: u64, done: &dyn Fn(&World) -> bool) -> bool {
        let is_done = |world: &World| done(world) && world.next_due().0 > world.now;
        done(self) || self.run_until_true(self.now + micros, is_done) == Ok(true)
    }

    /// Passes an input to a node and processes the results. Returns `None` if the node is not
    /// running.
    pub fn step<T>(
        &mut self,
        node_index: usize,
        input: impl FnOnce(&mut Cluster, Time) -> T,
    ) -> Option<T> {
        let clock = self.clock(node_index);
        let value = self.nodes[node_index].protocol.as_mut().map(|protocol| {
            protocol.caught_up(clock);
            input(protocol, clock)
        });
        if value.is_some() {
            self.after_step(node_index);
        }
        value
    }

    fn after_step(&mut self, node_index: usize) {
        let clock = self.clock(node_index);
        let mut ready = Ready::default();
        for round in 0.. {
            assert!(round < 20, "{} still has output after 20 rounds", self.nodes[node_index].name);
            let node = &mut self.nodes[node_index];
            let Some(protocol) = node.protocol.as_mut() else { return };
            if !node.hangs_in_apply {
                let applied = protocol.raft().applicable();
                protocol.applied(applied);
            }
            protocol.flush(clock, &mut ready);
            if ready.is_empty() {
                break;
            }
            node.trace_events.extend(ready.trace.drain(..).map(|record| record.event));
            if let Some(write) = &ready.write {
                let due = self.now + self.rng.between(self.env.write_us.0, self.env.write_us.1);
                node.writes.push_back(Pending { record: protocol.record(write), due });
            }
            self.check_and_send(node_index, &mut ready);
            self.nodes[node_index].lookups.append(&mut ready.lookups);
            if let Some((id, data)) = ready.assembled.take() {
                self.open_and_install(node_index, id, data);
            }
            self.complete_due(node_index);
            self.use_permit(node_index);
        }
        self.check(node_index);
        if let Some(ObsoleteLog::NeverLed(_)) = self.protocol(node_index).obsolete_log() {
            self.obsolete_logs += 1;
            self.restart_with_empty_log(node_index);
        }
    }

    fn check_and_send(&mut self, node_index: usize, ready: &mut Ready) {
        self.check(node_index);
        let node = &self.nodes[node_index];
        let Some(protocol) = &node.protocol else { return };
        let (boot_id, disk) = (protocol.raft().me().boot_id, &self.disk_images[&node.node_id]);
        let mut envelopes = ready.messages.iter().map(|outgoing| &outgoing.envelope);
        let result = envelopes.try_for_each(|it| self.history.check_outgoing(protocol, disk, it));
        self.expect(node_index, result);
        for read in ready.reads.drain(..) {
            let result = self.history.check_read(boot_id, read.id, read.index);
            self.expect(node_index, result);
            self.nodes[node_index].reads.push(read);
        }
        for reply in ready.changes.drain(..) {
            self.on_conf_change_reply(node_index, reply);
        }
        for outgoing in ready.messages.drain(..) {
            let port = outgoing.address.port();
            let to = usize::from((port - 1) % 100);
            if self.nodes.get(to).is_some_and(|node| node.port != port) {
                continue; // the node has moved
            }
            self.post(Flight { from: node_index, to, envelope: outgoing.envelope });
        }
    }

    fn post(&mut self, flight: Flight) {
        if let Some(sent) = &mut self.sent {
            sent.push(flight.clone());
        }
        for _ in 0..self.env.network.draw_copies((flight.from, flight.to), &self.env.faults) {
            let at = self.now + self.env.network.draw_delay(&self.env.faults);
            self.schedule(at + self.nodes[flight.from].send_delay_us, flight.clone());
        }
    }

    /// Completes the writes that are due, in order.
    fn complete_due(&mut self, node_index: usize) {
        while self.is_write_due(node_index) {
            self.complete_write(node_index);
        }
    }

    fn is_write_due(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        !node.holds_writes && node.writes.front().is_some_and(|write| write.due <= self.now)
    }

    /// Applies the oldest write of a node to its disk, but does not notify the node. Tests use it
    /// to crash the node at this moment.
    pub fn write_to_disk_only(&mut self, node_index: usize) -> Option<Pending> {
        let node = &mut self.nodes[node_index];
        let pending = node.writes.pop_front()?;
        self.disk_images.get_mut(&node.node_id).expect("a disk").write(&pending.record);
        Some(pending)
    }

    /// Completes the oldest write of a node. The caller must process the results.
    fn complete_write(&mut self, node_index: usize) {
        let clock = self.clock(node_index);
        if let Some(pending) = self.write_to_disk_only(node_index)
            && let Some(protocol) = &mut self.nodes[node_index].protocol
        {
            protocol.written(pending.record.number, clock);
        }
    }

    /// Completes the oldest write of a node. Returns false if there is none, or if the node is
    /// down.
    pub fn complete(&mut self, node_index: usize) -> bool {
        let has_write = !self.nodes[node_index].writes.is_empty() && self.is_up(node_index);
        if has_write {
            self.complete_write(node_index);
            self.after_step(node_index);
        }
        has_write
    }

    fn check(&mut self, node_index: usize) {
        let result = match self.check_state(node_index, true) {
            Err(found) if self.expects_failures && *found.property == NO_FAILURE => Ok(()),
            result => result,
        };
        self.expect(node_index, result.and_then(|()| check_bounds(self.protocol(node_index))));
    }

    /// Panics if a property is violated.
    pub(super) fn expect(&self, node_index: usize, result: PropertyResult) {
        if let Err(violation) = result {
            let (seed, name) = (self.plan.seed, &self.nodes[node_index].name);
            panic!("seed {seed} at {}, node {name}: {violation}", self.now);
        }
    }

    /// Delivers a message, unless the link from the sender is broken.
    pub fn arrive(&mut self, flight: Flight) {
        let Flight { from, to, envelope } = flight;
        if !self.network.is_open(from, to) || to >= self.nodes.len() {
            return;
        }
        let message = envelope.message.clone();
        if let Some(Err(refused)) = self.step(to, |protocol, now| protocol.receive(envelope, now)) {
            assert_ne!(refused, StepError::Malformed.into(), "from {from} to {to}: {message:?}");
            *self.rejected.entry(refused).or_default() += 1;
        }
    }

    /// Calls `tick` of a node, and checks that the next deadline is in the future. Then resolves
    /// the host names that the node has asked for.
    pub fn tick(&mut self, node_index: usize) {
        self.step(node_index, |protocol, now| protocol.tick(now));
        if let Some(protocol) = &self.nodes[node_index].protocol {
            let (deadline, now) = (protocol.deadline(), self.clock(node_index));
            assert!(
                deadline > now,
                "{}: {deadline:?} is due at {now:?}",
                self.nodes[node_index].name
            );
        }
        if self.holds_lookups {
            return;
        }
        let names = std::mem::take(&mut self.nodes[node_index].lookups);
        self.lookups[node_index] += names.len() as u64;
        if !names.is_empty() {
            let found: Vec<_> = names.iter().map(|name| self.lookup(name)).collect();
            self.step(node_index, |protocol, _| {
                names.iter().zip(found).for_each(|(name, found)| protocol.resolved(name, found));
            });
            self.tick(node_index);
        }
    }

    /// Lets the election timer of a node expire, even if the node has contact with a leader.
    pub fn expire_election_timer(&mut self, node_index: usize) {
        self.step(node_index, |protocol, now| {
            protocol.raft_mut().election_timer.deadline = now;
            protocol.raft_mut().leader_contact.heard_at = None;
            protocol.tick(now);
        });
    }

    /// Makes all nodes forget when they last heard from a leader.
    pub fn forget_leader_contact(&mut self) {
        for node in &mut self.nodes {
            if let Some(protocol) = &mut node.protocol {
                protocol.raft_mut().leader_contact.heard_at = None;
            }
        }
    }
}
