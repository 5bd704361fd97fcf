//! Runs a node without I/O and threads: protocol, transport, requests and replicated state.
//!
//! ```text
//!   datagram ─► transport ─┐         ┌─► messages ─► transport ─► datagrams
//!   request ──► requests ──┼─► raft ─┼─► writes
//!   completed write ───────┘         └─► committed entries ─► applier ─► requests ─► results
//! ```
//!
//! The engine has no socket and reads no clock. The caller passes in everything that has arrived,
//! calls `flush` once, and performs the actions in `EngineOutput`. `T` identifies a request: a
//! channel in the runtime, or a number when a whole cluster runs in one thread.
//!
//! A node without a disk keeps its log in memory, so each write is complete immediately. With a
//! disk, the writes are part of the output, and the caller calls `written` when they are durable.
//! In both cases, snapshots replace the beginning of the log (`compaction`).

mod applier;
#[cfg(any(test, feature = "sim"))]
mod bounds;
mod compaction;
mod datagram_counters;
mod freshness;
mod pace;
mod requests;
#[cfg(test)]
mod tests;
mod ticks;

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};

use crate::client::{Request, RequestResult, StateQuery};
use crate::config::MAX_VALUE_BYTES;
use crate::entry::Entry;
use crate::error::RequestError;
use crate::ids::{BootId, Index, NodeId, Term, Time};
use crate::keyring::Keyring;
use crate::liveness::LivenessChange;
use crate::membership::MemberRole;
use crate::membership::address::NodeAddress;
#[cfg(any(test, fuzzing, feature = "sim"))]
use crate::membership::peers::PeerConfig;
use crate::operation::Operation;
use crate::protocol;
use crate::protocol::message::{Envelope, Message};
use crate::protocol::ready::{OutboundMessage, Ready};
use crate::protocol::trace::{TraceEvent, TraceRecord};
use crate::protocol::{Protocol, Sender};
use crate::raft::log::Log;
use crate::raft::message::RaftMessage;
use crate::raft::snapshot::{Snapshot, SnapshotMeta};
use crate::raft::snapshot_transfer::SnapshotPart;
use crate::raft::types::LogEntry;
use crate::raft::{PersistedState, StepError, WriteBatch};
use crate::rng::Seed;
use crate::transport::crypto::DatagramSealer;
use crate::transport::datagram_batch::DatagramBatch;
use crate::transport::fragment::ProposalQueue;
use crate::transport::frame::Header;
use crate::transport::path::DatagramLimits;
use crate::transport::reorder::ReorderBuffer;
use crate::transport::{DecodeError, MAX_LONG_BYTES, PartError, PathEvent, Transport};

use self::compaction::Snapshotter;
use self::freshness::{Freshness, LeaderCommit};

pub(crate) use self::freshness::StateFreshness;
use self::pace::{ApplyPace, PaceChange};
use self::requests::PendingRequests;
use self::ticks::{LeaderView, Ticks};

pub(crate) use self::applier::{
    Applier, ApplyJob, ApplyResult, PendingSnapshot, SnapshotFailure, SnapshotRequest,
    UnreportedResults, perform,
};
pub(crate) use self::compaction::{ChunkResult, read_chunk};
pub(crate) use self::datagram_counters::DatagramCounters;
pub(crate) use self::requests::JOB_QUERIES_US;

/// The result of a flush. Callers reuse it for the next one.
#[derive(Debug)]
pub(crate) struct EngineOutput<T> {
    /// Datagrams for the other nodes. The buffers can be returned with `Engine::recycle`.
    pub(crate) datagrams: Vec<DatagramBatch>,
    /// The results of requests that have ended.
    pub(crate) results: Vec<(T, RequestResult)>,
    /// Work for the state machine's thread, if there is one.
    pub(crate) job: Option<ApplyJob>,
    /// Writes for the disk, if there is one, in order. The caller calls `Protocol::written` when
    /// they are durable.
    pub(crate) writes: Vec<WriteBatch>,
    /// Messages with data of a snapshot on disk. The caller passes them to `read_chunk`, and the
    /// results to `Engine::chunk_read`. Reading may take long.
    pub(crate) unread_chunks: Vec<OutboundMessage>,
    /// A received part of the leader's snapshot, to be stored. The caller passes the result to
    /// `Engine::part_stored`.
    pub(crate) part: Option<SnapshotPart>,
    /// A stored snapshot of the leader that is not needed any more.
    pub(crate) discard: Option<SnapshotMeta>,
    /// A snapshot to save. `Engine::saved` must be called when it is durable.
    pub(crate) save: Option<Snapshot>,
    /// The disk can delete the log up to this index, because a durable snapshot covers it.
    pub(crate) trim: Option<Index>,
    /// Host names to resolve. The caller passes the results to `Protocol::resolved`.
    pub(crate) lookups: Vec<NodeAddress>,
    /// Trace events.
    pub(crate) trace: Vec<TraceRecord>,
}

impl<T> Default for EngineOutput<T> {
    fn default() -> EngineOutput<T> {
        EngineOutput {
            datagrams: Vec::new(),
            results: Vec::new(),
            job: None,
            writes: Vec::new(),
            unread_chunks: Vec::new(),
            part: None,
            discard: None,
            save: None,
            trim: None,
            lookups: Vec::new(),
            trace: Vec::new(),
        }
    }
}

/// The settings of an engine.
pub(crate) struct EngineConfig {
    pub(crate) protocol: protocol::ProtocolConfig,
    pub(crate) request_timeout_us: u64,
    /// Number of entries between two snapshots.
    pub(crate) snapshot_every: u64,
    /// Size of the entries between two snapshots, in bytes. `None`: it depends on the state.
    pub(crate) snapshot_every_bytes: Option<u64>,
    /// Time between two ticks, in microseconds. `None` if there are none.
    pub(crate) tick_us: Option<u64>,
    /// Size of the parts in which a received snapshot is stored, in bytes. Only nodes with a disk
    /// store parts, and only if the snapshot is larger.
    pub(crate) snapshot_part_bytes: usize,
    pub(crate) persistence: Persistence,
    /// The secrets of the cluster, if datagrams are sealed.
    pub(crate) secrets: Option<Keyring>,
    /// Maximum length of datagrams.
    pub(crate) datagram_limits: DatagramLimits,
    /// Size of the receive buffer of the socket, in bytes.
    pub(crate) receive_buffer_bytes: usize,
}

#[cfg(any(test, fuzzing, feature = "sim"))]
impl EngineConfig {
    /// Returns the default settings of a node that keeps its log in memory and uses no secret.
    pub(crate) fn in_memory(own: PeerConfig, others: Vec<PeerConfig>) -> EngineConfig {
        EngineConfig {
            protocol: protocol::ProtocolConfig::with_defaults(own, others),
            request_timeout_us: 10_000_000,
            snapshot_every: 10_000,
            snapshot_every_bytes: None,
            tick_us: None,
            snapshot_part_bytes: SNAPSHOT_PART_BYTES,
            persistence: Persistence::Memory,
            secrets: None,
            datagram_limits: DatagramLimits::WHOLE,
            receive_buffer_bytes: 4 << 20,
        }
    }
}

/// Where a node stores its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Persistence {
    /// In memory. Each write is complete immediately.
    Memory,
    /// On disk. The caller reports which writes are durable.
    Disk,
}

/// A node.
pub(crate) struct Engine<T> {
    raft: Protocol,
    ready: Ready,
    transport: Transport,
    reorder_buffer: ReorderBuffer,
    requests: PendingRequests<T>,
    applier: Applier,
    /// When the thread of the state machine got its last job or last returned a result.
    machine_active_at: Time,
    pace: ApplyPace,
    persistence: Persistence,
    counts: DatagramCounters,
    /// The counts when this node last found or lost a leader.
    counts_at_leader_change: DatagramCounters,
    /// The last entry that was passed to the applier.
    applying_index: Index,
    /// Committed liveness changes after `applying_index`.
    liveness_changes: VecDeque<LivenessChange>,
    snapshotter: Snapshotter,
    snapshot_part_bytes: usize,
    /// The length of each snapshot part that waits for the disk, the oldest first.
    unstored_parts: VecDeque<usize>,
    /// A snapshot of the leader that is stored and can be installed.
    received_snapshot: Option<Snapshot>,
    /// The leader's snapshot of which some or all parts are stored. `None` after it was installed.
    stored_snapshot: Option<SnapshotMeta>,
    freshness: Freshness,
    ticks: Ticks,
    /// The error that stopped the replicated state, if there was one.
    fatal_error: Option<String>,
    /// The term and the leader at the last notification of `requests`.
    known_leader: (Term, Option<NodeId>),
    /// The latest time at which this node stops. Set when it starts to transfer its leadership, or
    /// announces its stop.
    stops_at: Option<Time>,
    /// Whether this node has announced its stop to the leader.
    has_announced_stop: bool,
}

/// Maximum length of the entries in an append before the path to the peer is known, in bytes.
pub(crate) const FIRST_APPEND_BYTES: usize = 1_000;
// Two values of the maximum length, with the messages around them, can be in transit to a node.
const _: () = assert!(MAX_LONG_BYTES >= 2 * (MAX_VALUE_BYTES + 4096));
/// Size of the parts in which a received snapshot is stored, in bytes.
pub(crate) const SNAPSHOT_PART_BYTES: usize = 1 << 20;
/// Maximum number of rounds in a flush. After that, the datagrams must be sent.
const MAX_FLUSH_ROUNDS: usize = 8;
/// Maximum number of entries in a job. More of them would delay heartbeats.
const MAX_JOB_ENTRIES: u64 = 4096;
/// Maximum number of bytes that the event loop decodes in a job for local queries, and again for
/// all others. Without a state machine, it decodes the newest value for each query.
const MAX_JOB_QUERY_BYTES: usize = 1 << 20;

impl<T> Engine<T> {
    /// Creates a node that continues with the persisted `state`.
    pub(crate) fn new(
        config: EngineConfig,
        state: PersistedState,
        boot_id: BootId,
        seed: Seed,
        applier: Applier,
        now: Time,
    ) -> Engine<T> {
        // The transport only checks whether this is a loopback address.
        let own_address = config.protocol.own.address.socket_addr();
        let own_address = own_address.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        let retry_interval_us = config.protocol.raft.heartbeat_us * 2;
        let election_timeout_us = config.protocol.raft.election_timeout_us.0;
        let mut raft = Protocol::new(config.protocol, state, boot_id, seed, now);
        raft.environment_mut().machine_index = applier.machine_applied_index();
        let sealer = DatagramSealer::new(config.secrets.as_ref(), raft.me());
        let transport = Transport::new(
            raft.me(),
            own_address,
            config.datagram_limits,
            config.receive_buffer_bytes,
            election_timeout_us,
            sealer,
        );
        let pace = ApplyPace::new();
        if applier.is_elsewhere() {
            raft.environment_mut().pace = pace.room();
        }
        Engine {
            requests: PendingRequests::new(raft.me(), config.request_timeout_us, retry_interval_us),
            snapshotter: Snapshotter::new(
                config.snapshot_every,
                config.snapshot_every_bytes,
                raft.me().node_id,
                raft.snapshots().latest(),
            ),
            snapshot_part_bytes: config.snapshot_part_bytes,
            unstored_parts: VecDeque::new(),
            received_snapshot: None,
            stored_snapshot: None,
            freshness: Freshness::default(),
            ticks: Ticks::new(config.tick_us),
            fatal_error: None,
            raft,
            ready: Ready::default(),
            transport,
            reorder_buffer: ReorderBuffer::default(),
            applier,
            machine_active_at: now,
            pace,
            persistence: config.persistence,
            counts: DatagramCounters::default(),
            counts_at_leader_change: DatagramCounters::default(),
            applying_index: Index(0),
            liveness_changes: VecDeque::new(),
            known_leader: (Term(0), None),
            stops_at: None,
            has_announced_stop: false,
        }
    }

    /// Processes a received datagram. Invalid contents are counted and ignored. The bytes may be
    /// modified. Returns the reason if the datagram is refused as a whole.
    pub(crate) fn datagram(&mut self, bytes: &mut [u8], now: Time) -> Option<DecodeError> {
        self.counts.received += 1;
        let verified = self.raft.peers().iter().filter_map(|peer| peer.verified);
        let mut frame = match self.transport.open(bytes, verified) {
            Ok(frame) => frame,
            Err(error) => {
                self.counts.refuse(error);
                return Some(error);
            }
        };
        let Header { cluster, from, to, .. } = frame.header;
        while !frame.parts.is_empty() {
            // The previous message may have verified the sender.
            let sender = self.raft.find_sender(cluster, from, to);
            match self.transport.next_message(&mut frame, sender.address, now) {
                None => break,
                Some(Ok(message)) => {
                    self.receive(sender, Envelope { cluster, from, to, message }, now);
                }
                Some(Err(PartError::Invalid(error))) => self.counts.refuse(error),
                Some(Err(PartError::UnverifiedSender)) => {
                    self.counts.drop_message(StepError::NotVerified);
                }
            }
        }
        None
    }

    /// Passes a message to the protocol. Buffers an append that arrives before its predecessor.
    /// After any other append, also passes the buffered appends that continue it.
    fn receive(&mut self, sender: Sender, envelope: Envelope, now: Time) {
        let is_append = envelope.message.append().is_some();
        let is_early = ReorderBuffer::is_early(&envelope.message, self.raft.log().last_index());
        let early = is_early.then(|| envelope.clone());
        if !self.step(sender, envelope, now) || !is_append {
            return;
        }
        if let Some(envelope) = early {
            return self.reorder_buffer.insert(envelope, self.raft.term());
        }
        while let Some(next) =
            self.reorder_buffer.next(self.raft.term(), self.raft.log().last_index())
        {
            let sender = self.raft.find_sender(next.cluster, next.from, next.to);
            self.step(sender, next, now);
        }
    }

    /// Passes a message to the protocol. Returns whether it was accepted. Invalid operations are
    /// rejected here, so that they never enter a log.
    fn step(&mut self, sender: Sender, envelope: Envelope, now: Time) -> bool {
        if let Message::Raft(RaftMessage::Propose(propose)) = &envelope.message
            && propose.operations.iter().any(|operation| Operation::decode(operation).is_none())
        {
            self.counts.refuse(DecodeError::Malformed);
            return false;
        }
        let heartbeat = match &envelope.message {
            Message::Raft(RaftMessage::Heartbeat(heartbeat)) => {
                Some((heartbeat.term, heartbeat.leader_commit))
            }
            _ => None,
        };
        if let Err(error) = self.raft.receive_from(sender, envelope, now) {
            self.counts.drop_message(error);
            return false;
        }
        if let Some((term, index)) = heartbeat.filter(|(term, _)| *term == self.raft.term()) {
            self.record_leader_commit(term, index, now);
        }
        true
    }

    /// Records the commit index of the leader, which may be this node.
    fn record_leader_commit(&mut self, term: Term, index: Index, now: Time) {
        if let Some(quorum_at) = self.raft.quorum_at(now).filter(|at| at.0 > 0) {
            let commit = LeaderCommit { index, term, quorum_at };
            self.freshness.record(commit, self.applier.applied(), self.raft.log());
        }
    }

    /// Returns the highest commit index that this node knows, even if it lacks these entries.
    fn known_commit_index(&self) -> Index {
        self.raft.commit_index().max(self.freshness.newest_commit())
    }

    /// Returns whether the log has entries that the cluster has not committed. If this node is far
    /// behind, its own commit index says nothing about the cluster.
    pub(crate) fn waits_for_commit(&self) -> bool {
        self.known_commit_index() < self.raft.log().last_index()
    }

    /// Returns how up to date the applied state is.
    pub(crate) fn state_freshness(&mut self, now: Time) -> StateFreshness {
        if self.raft.leads() {
            self.record_leader_commit(self.raft.term(), self.raft.commit_index(), now);
        }
        let applied = self.applier.applied();
        let committed = self.known_commit_index();
        StateFreshness {
            fresh_at: self.freshness.fresh_at(applied, self.raft.log()),
            unapplied_commits: committed.0.saturating_sub(applied.0),
        }
    }

    /// Adapts the protocol to changes of the paths to other nodes.
    fn process_path_events(&mut self) {
        for event in self.transport.take_path_events() {
            match event {
                PathEvent::AppendLimit { address, bytes } => {
                    self.raft.set_append_bytes(address, Some(bytes));
                }
                PathEvent::Removed(address) => self.raft.set_append_bytes(address, None),
                PathEvent::Reduced { address, from_bytes, to_bytes } => {
                    let mut peers = self.raft.peers().iter();
                    let peer = peers.find(|peer| peer.address == Some(address));
                    let name = peer.map_or("a former peer", |peer| &peer.node.name);
                    self.raft.warn(format!(
                        "datagrams to {name} ({address}) are limited to {to_bytes} bytes now, \
                         because longer ones are lost; datagrams of up to {from_bytes} bytes \
                         arrived before"
                    ));
                }
            }
        }
    }

    /// Records that the system rejected a datagram as too long.
    pub(crate) fn refused(&mut self, to: SocketAddr, bytes: usize, now: Time) {
        self.transport.on_send_rejected(to, bytes, now);
        self.process_path_events();
    }

    /// Accepts a request. Its result will be part of an `EngineOutput`.
    pub(crate) fn request(&mut self, ticket: T, request: Request, now: Time) {
        self.requests.add(ticket, request, now);
    }

    /// Processes the results of a job, or of a part of it. Returns the results of requests that have
    /// already ended, because it can take long to free them.
    pub(crate) fn done(&mut self, result: ApplyResult, now: Time) -> Vec<RequestResult> {
        if result.is_finished {
            self.applier.mark_idle();
        }
        self.machine_active_at = now;
        // Internal entries take almost no time.
        let entries =
            result.state.client_entries.saturating_sub(self.applier.state().client_entries);
        self.pace.report(entries, result.duration_us);
        self.raft.environment_mut().pace = self.pace.room();
        self.process_applied(result, now)
    }

    /// Records the snapshot that a job has started, or why it could not be written.
    pub(crate) fn snapshot_written(&mut self, snapshot: Result<Snapshot, SnapshotFailure>) {
        self.snapshotter.on_created(snapshot);
    }

    /// Processes the results of a job. Returns the results of requests that have already ended.
    fn process_applied(&mut self, mut result: ApplyResult, now: Time) -> Vec<RequestResult> {
        let applied = result.state.index;
        assert!(
            result.failure.is_some() || applied <= self.applying_index,
            "entry {applied} was applied, but only entries up to {} may be",
            self.applying_index
        );
        if result.is_persistent {
            self.snapshotter.on_persisted();
        }
        self.applier.record_applied(result.state);
        self.freshness.on_applied(applied, self.raft.log());
        self.raft.applied(applied);
        if let Some(snapshot) = result.snapshot {
            let written = snapshot.and_then(|pending| pending.write(|_| Ok(Vec::new()), || false));
            self.snapshotter.on_created(written);
        }
        if let Some(failure) = result.failure {
            self.fatal_error.get_or_insert(failure);
        }
        let mut unwanted = Vec::new();
        for outcome in result.outcomes.drain(..) {
            if let Some(reply) = self.requests.on_outcome(outcome) {
                unwanted.push(Ok(reply));
            }
        }
        self.applier.recycle(result.outcomes);
        for (number, result) in result.query_results {
            if let Some(result) = self.requests.on_query_result(number, result, now) {
                unwanted.push(result);
            }
        }
        self.requests.queries.postpone(result.postponed_queries);
        if result.has_used_query_time {
            let turn_end = Index(self.applying_index.0.saturating_add(self.pace.turn()));
            self.requests.queries.pause_until(self.raft.applicable().min(turn_end));
        }
        unwanted
    }

    /// Processes expired timers.
    pub(crate) fn tick(&mut self, now: Time) {
        self.raft.tick(now);
        self.transport.tick(now);
    }

    /// Returns when to call `tick` and `flush` next. Earlier calls do no harm.
    pub(crate) fn deadline(&self) -> Time {
        let requests = match self.stops_at {
            Some(stops_at) => stops_at,
            None => self.requests.deadline(),
        };
        // Entries and queries that did not fit into the last flush follow immediately after its
        // datagrams have been sent.
        let can_apply = !self.applier.is_busy()
            && self.fatal_error.is_none()
            && self.raft.failure().is_none()
            && !self.waits_for_snapshot();
        let has_entries = self.applying_index < self.raft.applicable();
        if can_apply && (has_entries || self.requests.queries.has_more_ready()) {
            return Time(0);
        }
        let snapshot_at = self.snapshotter.due_at(self.raft.needs_complete_snapshot());
        let deadline = self.raft.deadline().min(requests).min(self.transport.deadline());
        let others = [snapshot_at.filter(|_| can_apply), self.ticks.deadline()];
        others.into_iter().flatten().fold(deadline, Time::min)
    }

    /// Does all work that is possible now, and adds the actions for the caller to `output`.
    pub(crate) fn flush(&mut self, output: &mut EngineOutput<T>, now: Time) {
        self.drive_compaction(output, now);
        self.append_tick(now);
        if self.stops_at.is_some() && !self.has_announced_stop {
            self.has_announced_stop = self.raft.announce_stop(now);
        }
        for _ in 0..MAX_FLUSH_ROUNDS {
            // After a leader change, send nothing before the next round. `process_ready` first
            // finds the requests that are already in the log. Otherwise they would be sent twice. A
            // removed node that is added again hears from the leader before it learns of its
            // admission. Until then, it refuses all requests below, and must not send them.
            let may_send = self.stops_at.is_none() && !self.raft.is_removed();
            if may_send && self.leader() == self.known_leader {
                let leader = self.raft.leader_address();
                let queue = leader.map(|leader| self.transport.proposal_queue(leader, now));
                let queue = queue.unwrap_or(ProposalQueue::EMPTY);
                let (session_age, is_busy) =
                    (self.applier.state().session_age, self.applier.is_busy());
                self.requests.drive(&mut self.raft, session_age, is_busy, queue, now);
            }
            let has_new_input = self.process_ready(output, now);
            let has_new_leader = self.detect_leader_change();
            let has_more_work = self.apply(output, now) && self.has_more();
            if !has_new_input && !has_new_leader && !has_more_work {
                break;
            }
        }
        self.watch_state_machine(now);
        self.reorder_buffer.clear_other_terms(self.raft.term());
        let cluster = self.raft.hard_state().cluster.unwrap_or_default();
        let peers = self.raft.peers().iter();
        let peers = peers.filter_map(|peer| Some((peer.address?, peer.verified)));
        self.transport.finish(cluster, peers, now, &mut output.datagrams);
        for batch in &mut output.datagrams {
            batch.has_silent_receiver = self.raft.is_silent(batch.to, now);
        }
        self.process_path_events();
        if let Some(reason) = self.raft.obsolete_log() {
            self.requests.end_all(&RequestError::Unavailable { reason: reason.to_string() });
        } else if let Some(reason) = self.failure() {
            self.requests.end_all(&RequestError::Failed { reason });
        } else if self.raft.is_removed() {
            let reason = "this node was removed from its cluster".to_string();
            self.requests.end_all(&RequestError::Refused { reason });
        }
        self.requests.take_results(&mut output.results);
    }

    /// Appends a tick if this node leads and a tick is due.
    fn append_tick(&mut self, now: Time) {
        if self.ticks.take_warning(self.raft.leads(), self.applier.state().time_us) {
            let text = "the cluster time stops while this node leads, because its config has no \
                        tick_ms; set this key on all voters";
            self.raft.warn(text.to_string());
        }
        let leader = || {
            let leader = self.raft.leader_state()?;
            let has_applied = self.applier.applied() >= leader.term_start();
            has_applied.then(|| LeaderView {
                term: self.raft.term(),
                applied_us: self.applier.state().time_us,
                may_append: !leader.pauses_proposals(),
            })
        };
        if let Some(time_us) = self.ticks.next(leader, now) {
            self.raft.tick_cluster_time(time_us);
        }
    }

    /// Returns whether there is more work now that entries have been applied.
    fn has_more(&self) -> bool {
        self.requests.commands.has_queued() || self.applying_index < self.raft.applicable()
    }

    /// Processes the output of the protocol. Returns whether another round is needed. Datagrams are
    /// sent before the writes are performed, so that the followers work at the same time. Trace
    /// events have no influence on the behaviour.
    fn process_ready(&mut self, output: &mut EngineOutput<T>, now: Time) -> bool {
        // `flush_in_memory` may make this node the leader.
        let was_leader = self.raft.leads();
        if was_leader {
            let windows = &mut self.raft.environment_mut().send_windows;
            windows.clear();
            windows.extend(self.transport.send_windows(now));
        }
        let appended = match self.persistence {
            Persistence::Memory => self.raft.flush_in_memory(now, &mut self.ready),
            Persistence::Disk => {
                self.raft.flush(now, &mut self.ready);
                self.ready.write.and_then(|write| write.from)
            }
        };
        output.trace.append(&mut self.ready.trace);
        output.lookups.append(&mut self.ready.lookups);
        let mut messages = std::mem::take(&mut self.ready.messages);
        for message in messages.drain(..) {
            self.send(message, output, now);
        }
        self.ready.messages = messages; // keeps the buffer
        let mut more = false;
        if let Some(from) = self.ready.truncated.take() {
            self.requests.commands.on_truncated(from);
            more = true;
        }
        if let Some(from) = appended.filter(|_| !was_leader) {
            self.requests.commands.on_appended(&self.raft, from, now);
        }
        if let Some(write) = self.ready.write.take() {
            output.writes.push(self.raft.record(&write));
        }
        for reply in self.ready.changes.drain(..) {
            self.requests.conf_changes.on_reply(reply);
            more = true;
        }
        for state in self.ready.reads.drain(..) {
            self.requests.queries.on_read_state(&state, now);
            more |= self.requests.queries.has_queued();
        }
        // The write request above needs the log without this snapshot.
        if let Some((id, data)) = self.ready.assembled.take() {
            self.install(id, data, now);
            more = true;
        }
        if self.persistence == Persistence::Disk {
            more |= self.receive_snapshot(output, now);
        }
        // A received snapshot may be waiting for a flush without a write.
        more || self.raft.has_assembled()
    }

    fn leader(&self) -> (Term, Option<NodeId>) {
        (self.raft.term(), self.raft.leader())
    }

    /// Notifies the pending requests if the leader has changed. Returns whether it has.
    fn detect_leader_change(&mut self) -> bool {
        let leader = self.leader();
        if leader == self.known_leader {
            return false;
        }
        self.known_leader = leader;
        self.counts_at_leader_change.clone_from(&self.counts);
        if self.raft.leader().is_some() {
            self.transport.drop_proposals(self.raft.leader_address());
        }
        self.requests.on_leader_change();
        true
    }

    /// Passes entries that are committed and durable to the applier, together with the queries that
    /// can be answered after them. Returns whether the engine has performed a job itself.
    fn apply(&mut self, output: &mut EngineOutput<T>, now: Time) -> bool {
        // A node that has failed must not apply further entries. For example, it may not support
        // their program version.
        let has_failed = self.fatal_error.is_some() || self.raft.failure().is_some();
        if self.applier.is_busy() || has_failed || self.waits_for_snapshot() {
            return false;
        }
        // Ask the protocol again, because more entries may have been committed since its output was
        // processed.
        self.liveness_changes.extend(self.raft.take_liveness_changes());
        let restore = self.snapshot_to_restore().cloned().map(Box::new);
        if let Some(snapshot) = &restore {
            // Commands covered by the snapshot are answered after the restore. All others were
            // never applied, and are sent again.
            self.requests.commands.on_truncated(self.applying_index.next());
            self.applying_index = snapshot.id.index;
            self.take_liveness_changes(snapshot.id.index);
            self.snapshotter.on_restored(snapshot.id);
        }
        let max_entries = match self.applier.is_elsewhere() {
            true => self.pace.job().min(MAX_JOB_ENTRIES),
            false => MAX_JOB_ENTRIES,
        };
        let before = self.applying_index;
        let last = Index(self.raft.applicable().0.min(before.0 + max_entries)).max(before);
        // After a restart, the user's state machine may be ahead of the log. Its replies would then
        // contain entries that are not known to be committed. A removed node refuses all requests.
        let may_answer = last >= self.applier.machine_applied_index() && !self.raft.is_removed();
        let queries = if may_answer { self.take_ready_queries(last, now) } else { Vec::new() };
        let bytes = entries(self.raft.log(), before, last).map(|(_, entry)| entry.memory_bytes());
        self.snapshotter.on_applying(bytes.sum());
        let snapshot = self.request_snapshot(last, now).map(Box::new);
        if last == before && queries.is_empty() && restore.is_none() && snapshot.is_none() {
            return false;
        }
        self.applying_index = last;
        let liveness_changes = self.take_liveness_changes(last);
        self.pace.begin(restore.is_some());
        let job = ApplyJob { restore, entries: Vec::new(), liveness_changes, queries, snapshot };
        match self.applier.run(job, entries(self.raft.log(), before, last)) {
            Ok(result) => {
                self.process_applied(result, now);
                true
            }
            Err(job) => {
                self.machine_active_at = now;
                output.job = Some(job);
                false
            }
        }
    }

    /// Returns the queries that can be answered when all entries up to `last` are applied.
    fn take_ready_queries(&mut self, last: Index, now: Time) -> Vec<(u64, StateQuery)> {
        if !self.requests.queries.waits_for_state() {
            return Vec::new();
        }
        if self.raft.leads() && self.requests.queries.has_local() {
            self.record_leader_commit(self.raft.term(), self.raft.commit_index(), now);
        }
        let fresh_at = self.freshness.fresh_at(last, self.raft.log());
        self.requests.queries.take_ready(last, fresh_at, self.max_job_queries(last), now)
    }

    /// Returns the maximum number of queries in the job that applies the entries up to `last`.
    fn max_job_queries(&self, last: Index) -> usize {
        if self.applier.is_elsewhere() {
            return usize::MAX;
        }
        // The newest value may come from a snapshot to restore, this job, or an earlier job.
        let snapshot = self.raft.snapshots().latest().filter(|it| it.id.index > self.applied());
        let entries = entries(self.raft.log(), self.applying_index, last);
        let sizes = entries.map(|(_, entry)| entry.size_bytes());
        let sizes = sizes.chain(snapshot.map(|snapshot| snapshot.id.length as usize));
        let largest = sizes.chain(self.newest().map(|entry| entry.encoded_value().len())).max();
        (MAX_JOB_QUERY_BYTES / largest.unwrap_or(0).max(1)).max(1)
    }

    /// Reports to the protocol since when the state machine is busy. Logs a warning when it falls
    /// behind, and another one when it has caught up.
    fn watch_state_machine(&mut self, now: Time) {
        if !self.applier.is_elsewhere() {
            return;
        }
        // Another leader would have to start this snapshot again, and would hand over, too.
        let is_exempt =
            self.raft.leads() && self.snapshotter.is_creating_for_member(self.applied());
        let busy_since = self.machine_busy_at().filter(|_| !is_exempt);
        self.raft.set_machine_busy_since(busy_since);
        let waiting = self.raft.backlog().unapplied_commits;
        match self.pace.watch(waiting, now) {
            Some(PaceChange::Behind) => self.raft.warn(format!(
                "the state machine is behind: {waiting} committed entries have not been applied \
                 yet, which delays new commands"
            )),
            Some(PaceChange::CaughtUp) => {
                self.raft.warn("the state machine has caught up".to_string());
            }
            None => {}
        }
    }

    /// Removes and returns the liveness changes up to `last`.
    fn take_liveness_changes(&mut self, last: Index) -> Vec<LivenessChange> {
        let changes = self.liveness_changes.iter();
        let count = changes.take_while(|change| change.index <= last).count();
        self.liveness_changes.drain(..count).collect()
    }

    /// Takes back the buffers of sent datagrams.
    pub(crate) fn recycle(&mut self, datagrams: &mut Vec<DatagramBatch>) {
        self.transport.recycle(datagrams);
    }

    /// Prepares this node for its stop. Returns whether another node leads or can take over. The
    /// node must then continue until `may_stop` returns `true`. Requests that were not sent yet are
    /// not sent any more.
    pub(crate) fn resign(&mut self, now: Time) -> bool {
        if self.stops_at.is_none() {
            let has_leader = self.raft.leader_address().is_some();
            self.stops_at = self.raft.resign(now).or(has_leader.then_some(now));
        }
        self.stops_at.is_some()
    }

    /// Returns whether this node is about to stop.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn is_resigning(&self) -> bool {
        self.stops_at.is_some()
    }

    /// Returns whether this node has resigned and can stop now: it has a successor, has waited long
    /// enough for one, or has failed.
    pub(crate) fn may_stop(&self, now: Time) -> bool {
        let has_successor = self.raft.leader().is_some() && !self.raft.leads();
        let is_ready = has_successor || self.raft.failure().is_some();
        self.stops_at.is_some_and(|at| is_ready || now >= at)
    }

    /// Ends all requests, and returns the state for a restart. Requests that may have taken effect
    /// end with `Unknown`, and all others with `error`.
    pub(crate) fn stop(
        mut self,
        error: &RequestError,
        output: &mut EngineOutput<T>,
    ) -> PersistedState {
        self.requests.end_all(error);
        self.requests.take_results(&mut output.results);
        self.raft.into_saved()
    }

    /// Returns the numbers of received datagrams, rejected datagrams and dropped messages.
    pub(crate) fn counts(&self) -> &DatagramCounters {
        &self.counts
    }

    /// Returns why the state machine cannot apply further entries, if it has failed.
    pub(crate) fn fatal_error(&self) -> Option<&str> {
        self.fatal_error.as_deref()
    }

    /// Returns why this node has failed, if it has.
    pub(crate) fn failure(&self) -> Option<String> {
        self.raft.failure().map(ToString::to_string).or_else(|| self.fatal_error.clone())
    }

    /// Formats a trace event without its index, with names instead of node ids.
    pub(crate) fn in_words(&self, event: &TraceEvent) -> String {
        match event {
            TraceEvent::Leader(Some(leader)) => format!("follows {}", self.raft.name_of(*leader)),
            TraceEvent::Members(index) => {
                // If the entry is already compacted, only later members are known.
                let members = self.raft.memberships().at(*index).map(|(_, members)| members);
                let members = members.or(self.raft.members());
                let members = members.into_iter().flat_map(|members| &members.members);
                let names: Vec<String> = members
                    .map(|member| match (member.role, member.node_id) {
                        (MemberRole::Voter, Some(_)) => member.name.clone(),
                        (_, None) => format!("{} (no contact yet)", member.name),
                        (MemberRole::PromotingLearner, _) => format!("{} (joining)", member.name),
                        (MemberRole::Learner, _) => format!("{} (learner)", member.name),
                    })
                    .collect();
                format!("the members are {}", names.join(", "))
            }
            TraceEvent::NoFirstStart(_) | TraceEvent::NoMajority(_) => {
                format!("{event}{}", self.counts.describe_strangers(&self.counts_at_leader_change))
            }
            event => event.to_string(),
        }
    }

    /// Returns the protocol.
    pub(crate) fn raft(&self) -> &Protocol {
        &self.raft
    }

    /// Returns the protocol, for the inputs that concern no other part of the engine: `written`,
    /// `set_log_syncs`, `caught_up`, `resolved` and the trace level.
    pub(crate) fn raft_mut(&mut self) -> &mut Protocol {
        &mut self.raft
    }

    /// Returns since when the thread of the state machine has been working without a result.
    pub(crate) fn machine_busy_at(&self) -> Option<Time> {
        self.applier.is_busy().then_some(self.machine_active_at)
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> Index {
        self.applier.applied()
    }

    /// Returns the newest applied client entry.
    pub(crate) fn newest(&self) -> Option<&Entry> {
        self.applier.state().newest.as_ref()
    }
}

/// Returns the entries after `before` up to `last`.
fn entries(log: &Log, before: Index, last: Index) -> impl Iterator<Item = (Index, &LogEntry)> {
    log.from(before.next()).take_while(move |(index, _)| *index <= last)
}
