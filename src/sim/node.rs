//! A simulated node. It runs the real engine, and replaces everything that surrounds the engine in
//! a real node: the clock, the socket buffer, the disk and the thread of the state machine.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::api::request::{Request, RequestKind};
use crate::engine::{ApplyJob, ApplyResult, ChunkResult, Engine, SnapshotFailure, perform};
use crate::raft::{PersistedState, WriteBatch};
use crate::rsm::ReplicatedState;
use crate::sim::checker::{Property, PropertyResult, ensure};
use crate::types::ids::{Index, NodeId, Time, WriteNumber};
use crate::types::log_entry::LogEntry;
use crate::types::membership::address::NodeAddress;
use crate::types::snapshot::StoredPart;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::apply_checker::{MachineErrors, MachineStorage};
use super::clock::Clock;
use super::flaws::SharedFlaws;
use super::scenario::Site;

/// Size of the socket buffer. Datagrams that do not fit are lost.
const SOCKET_BYTES: usize = 4 << 20;
/// Number of queries for which a job has time. It is low, so that queries are often postponed.
const MAX_JOB_QUERIES: usize = 4;

/// A node reports no contact that is more recent than the last datagram it received.
const CONTACT: Property = Property {
    name: "No Contact Without A Message",
    source: "design goal: applications use `quorum_ago` to detect that they are disconnected",
};

/// A node sleeps until the next deadline or input.
pub(super) const SLEEP: Property = Property {
    name: "Idle Nodes Sleep",
    source: "design goal: an idle node needs no processor time",
};
/// Maximum number of successive steps without an input or a sleep. A node needs several such steps
/// to apply many entries.
pub(super) const MAX_STEPS_WITHOUT_SLEEP: u32 = 1_000;

/// An input that waits for the next step of the node.
pub(super) enum NodeEvent {
    Datagram(Vec<u8>),
    /// The address and the start of a datagram.
    PortClosed(SocketAddr, Vec<u8>),
    Request(u64, Request),
    Written(WriteNumber),
    EntriesRead(Vec<LogEntry>),
    FreeDisk(u64),
    Saved,
    Resolved(NodeAddress, Vec<SocketAddr>),
    Done(Box<ApplyResult>),
    ChunkRead(Box<ChunkResult>),
    PartStored(SnapshotMeta, io::Result<StoredPart>),
    SnapshotWritten(Box<Result<Snapshot, SnapshotFailure>>),
}

/// Simulates the thread of the state machine.
pub(super) struct SimApplyThread {
    pub(super) rsm: ReplicatedState,
    /// The pending job, and when it was started.
    pub(super) job: Option<(ApplyJob, u64)>,
    pub(super) errors: MachineErrors,
}

impl SimApplyThread {
    /// Executes the pending job, if there is one.
    pub(super) fn run_job(&mut self, now: u64) -> Option<ApplyResult> {
        let (mut job, started_at) = self.job.take()?;
        let mut queries = 0..MAX_JOB_QUERIES;
        let has_time = || queries.next().is_some();
        let result = perform(&mut self.rsm, &mut job, |_, _, _| true, has_time)?;
        Some(ApplyResult { duration_us: now - started_at, ..result })
    }
}

/// State of a running node. It is dropped when the node stops or crashes.
pub(crate) struct RunningNode {
    pub(crate) engine: Engine<u64>,
    pub(super) apply_thread: Option<SimApplyThread>,
    pub(super) clock: Clock,
    /// Inputs for the next step.
    inputs: VecDeque<NodeEvent>,
    /// Total length of the queued datagrams.
    queued_bytes: usize,
    /// When the last datagram arrived, according to the node's clock.
    last_arrival: Time,
    /// The node executes no step before this virtual time.
    pub(super) paused_until: u64,
    /// Virtual time of the next step.
    pub(super) next_step_at: u64,
    /// Number of steps since the node last slept or received an input.
    steps_without_sleep: u32,
    /// Pending writes, with the time at which each one is completed.
    pub(super) pending_writes: VecDeque<(u64, WriteBatch)>,
    /// The entry from which the disk reads the log next.
    pub(super) pending_read: Option<Index>,
    /// Snapshot that is being written to the disk.
    pub(super) pending_snapshot: Option<Snapshot>,
    /// Results of reading and storing parts of snapshots, which the disk has not reported yet.
    pub(super) pending_parts: Vec<NodeEvent>,
    /// The snapshot that the node was receiving before its start, and how many bytes of it are
    /// stored. `None` after the next part was stored.
    pub(super) interrupted_snapshot: Option<(SnapshotMeta, u64)>,
    /// The nodes whose host names are being resolved.
    pub(super) lookups: BTreeSet<usize>,
    /// The disk completes no write before this time.
    pub(super) disk_blocked_until: u64,
    /// The state machine applies nothing before this time.
    pub(super) apply_blocked_until: u64,
    /// Whether the node crashes during its next step.
    pub(super) crashes_next: bool,
    /// Number of snapshots that could not be created or sent because of injected faults.
    pub(super) snapshot_errors: u32,
}

/// Correct state machines have the same digest after the same entry.
const NO_FALSE_DIVERGENCE: Property = Property {
    name: "No False Divergence",
    source: "Request::compare_states: only different states are reported",
};

/// A digest that depends on the host costs a repair, and nothing else.
const NO_FALSE_REFUSAL: Property = Property {
    name: "No False Refusal",
    source: "design goal: a deterministic program never gets a refusal from a comparison",
};

/// A node whose state differs gives no wrong results.
pub(super) const DIVERGED_NODES_REFUSE: Property = Property {
    name: "Diverged Nodes Refuse",
    source: "design goal: a node that is known to differ answers nothing",
};

impl RunningNode {
    pub(crate) fn has_diverged(&self) -> bool {
        self.engine.state_report().repairs.diverged_at.is_some()
    }

    pub(super) fn check_no_refusal(&self) -> PropertyResult {
        let what = || format!("{:?}", self.engine.state_report());
        ensure(&NO_FALSE_REFUSAL, !self.has_diverged(), what)
    }

    /// Checks that this node needs no repair. If equal states have equal digests, also checks that
    /// no comparison has found a difference.
    pub(super) fn check_comparison(&self, has_exact_digests: bool) -> PropertyResult {
        let report = self.engine.state_report();
        let result = self.engine.last_comparison();
        let is_equal =
            !has_exact_digests || result.is_none_or(|result| result.different.is_empty());
        ensure(&NO_FALSE_DIVERGENCE, is_equal && report.differs_at.is_none(), || {
            format!("{report:?}, {result:?}")
        })
    }

    pub(super) fn new(
        engine: Engine<u64>,
        apply_thread: Option<SimApplyThread>,
        clock: Clock,
        interrupted_snapshot: Option<(SnapshotMeta, u64)>,
        now: u64,
    ) -> RunningNode {
        RunningNode {
            engine,
            apply_thread,
            clock,
            inputs: VecDeque::new(),
            queued_bytes: 0,
            last_arrival: Time(0),
            paused_until: now,
            next_step_at: now,
            steps_without_sleep: 0,
            pending_writes: VecDeque::new(),
            pending_read: None,
            pending_snapshot: None,
            pending_parts: Vec::new(),
            interrupted_snapshot,
            lookups: BTreeSet::new(),
            disk_blocked_until: now,
            apply_blocked_until: now,
            crashes_next: false,
            snapshot_errors: 0,
        }
    }

    /// Queues an input. Returns false if it is a datagram that does not fit into the socket buffer.
    pub(super) fn enqueue(&mut self, input: NodeEvent, now: u64) -> bool {
        if let NodeEvent::Datagram(bytes) = &input {
            if self.queued_bytes + bytes.len() > SOCKET_BYTES {
                return false;
            }
            self.queued_bytes += bytes.len();
            self.last_arrival = self.clock.shows(now);
        }
        self.inputs.push_back(input);
        self.next_step_at = self.next_step_at.min(now.max(self.paused_until));
        true
    }

    /// Queues the results in `pending_parts`.
    pub(super) fn report_parts(&mut self, now: u64) {
        for result in std::mem::take(&mut self.pending_parts) {
            self.enqueue(result, now);
        }
    }

    /// Executes a step like the event loop of a real node: processes all queued inputs and expired
    /// deadlines. The caller then flushes the engine. Returns the time that the node's clock shows.
    pub(super) fn process_inputs(&mut self, now: u64) -> Time {
        let time = self.clock.shows(now);
        self.queued_bytes = 0;
        for input in self.inputs.drain(..) {
            match input {
                NodeEvent::Datagram(mut bytes) => _ = self.engine.datagram(&mut bytes, time),
                NodeEvent::PortClosed(to, quote) => self.engine.port_closed(to, &quote, time),
                NodeEvent::Request(ticket, mut request) => {
                    if let RequestKind::Command { buf } = &mut request.kind {
                        buf.add_fingerprint();
                    }
                    self.engine.request(ticket, request, time);
                }
                NodeEvent::Written(number) => self.engine.written(number, time),
                NodeEvent::EntriesRead(entries) => self.engine.entries_read(entries),
                NodeEvent::FreeDisk(bytes) => self.engine.set_free_disk(bytes, time),
                NodeEvent::Saved => self.engine.saved(time),
                NodeEvent::Resolved(name, found) => self.engine.resolved(&name, found),
                NodeEvent::Done(done) => drop(self.engine.done(*done, time)),
                NodeEvent::ChunkRead(result) => self.engine.chunk_read(*result, time),
                NodeEvent::PartStored(id, result) => self.engine.part_stored(id, result),
                NodeEvent::SnapshotWritten(result) => self.engine.snapshot_written(*result),
            }
        }
        self.engine.caught_up(time);
        if time >= self.engine.deadline() {
            self.engine.tick(time);
        }
        time
    }

    /// Checks that the node reports no contact that is more recent than the last datagram it
    /// received.
    pub(super) fn check_contact(&self, now: u64) -> PropertyResult {
        let cluster = self.engine.cluster();
        let is_only_voter = cluster.members().is_none_or(|members| members.voters().count() < 2);
        let quorum_at = cluster.quorum_at(self.clock.shows(now)).filter(|_| !is_only_voter);
        let peer_contacts = cluster.peers().iter().filter_map(|peer| peer.contact.heard_at);
        let last_contact = quorum_at.into_iter().chain(peer_contacts).max().unwrap_or_default();
        ensure(&CONTACT, last_contact <= self.last_arrival, || {
            format!(
                "reports a contact at {last_contact:?}, but the last datagram arrived at {:?}",
                self.last_arrival
            )
        })
    }

    /// Checks that the node sleeps if there is nothing to do.
    pub(super) fn check_sleep(&self) -> PropertyResult {
        ensure(&SLEEP, self.steps_without_sleep <= MAX_STEPS_WITHOUT_SLEEP, || {
            format!("has a deadline in the past: {:?}", self.engine.deadline())
        })
    }

    /// Schedules the next step after a pause of at least `pause_us`.
    pub(super) fn schedule_step(&mut self, now: u64, pause_us: u64) {
        self.paused_until = self.paused_until.max(now + pause_us);
        // Queued inputs are due immediately. Otherwise, the next deadline of the engine counts.
        let has_inputs = !self.inputs.is_empty();
        let due = if has_inputs { now } else { self.clock.when(self.engine.deadline()) };
        let sleeps = has_inputs || due > now;
        self.steps_without_sleep = if sleeps { 0 } else { self.steps_without_sleep + 1 };
        self.next_step_at = due.max(self.paused_until).max(now + 1);
    }

    /// Returns the pending writes without their times.
    pub(super) fn pending_records(&self) -> Vec<WriteBatch> {
        self.pending_writes.iter().map(|(_, record)| record.clone()).collect()
    }

    /// Pauses the node until this virtual time.
    pub(crate) fn pause(&mut self, until: u64) {
        self.paused_until = self.paused_until.max(until);
        self.next_step_at = self.next_step_at.max(self.paused_until);
    }

    /// Returns the tickets of the requests that are still queued.
    pub(super) fn queued_requests(&self) -> impl Iterator<Item = u64> {
        self.inputs.iter().filter_map(|input| match input {
            NodeEvent::Request(ticket, _) => Some(*ticket),
            _ => None,
        })
    }
}

/// A node that is running or stopped.
pub(crate) struct SimNode {
    pub(crate) name: String,
    pub(crate) node_id: NodeId,
    /// Number of starts. World events that belong to an earlier start are ignored.
    pub(super) starts: u64,
    pub(crate) running: Option<RunningNode>,
    /// State of a stopped node without a disk.
    pub(super) memory: Option<PersistedState>,
    /// The storage of the node's state machine, if the state machine has its own storage.
    pub(crate) machine_storage: Arc<Mutex<MachineStorage>>,
    pub(crate) flaws: SharedFlaws,
    /// Whether to restore an older state of the disk as soon as this is allowed.
    pub(super) restores_old_disk: bool,
    /// Maximum additional pause between two steps, because the processor is overloaded.
    pub(super) max_overload_us: u64,
    /// Rate of the clock, in millionths.
    pub(super) clock_rate: u64,
    /// Site of each node according to the config file of the last start.
    pub(super) config_sites: Vec<Site>,
    /// Whether the config file of the last start contains all nodes.
    pub(super) config_has_spares: bool,
    /// Whether the config file of the next start contains the addresses in `config_sites` again.
    pub(super) keeps_config: bool,
    /// The only other node in the config file of a worker, instead of the shared file.
    pub(super) only_peer: Option<usize>,
    /// The priority for the next start.
    pub(super) priority: u8,
}
