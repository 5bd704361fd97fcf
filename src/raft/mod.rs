//! The Raft algorithm of one node with all its timers, without I/O.
//!
//! May use: `types`.
//!
//! ```text
//!   step(message) ──────┐           ┌──► next_event ──► messages by node id, confirmed reads,
//!   propose, read ──────┤           │                   changes of role, members and commit index
//!   written(number) ────┼──► Raft ──┤
//!   tick(now) ──────────┘           └──► ready ───────► the next write, a received snapshot
//! ```
//!
//! The algorithm knows the other nodes only by their node ids. Of the members in an entry or a
//! snapshot, it reads only the `ConfState`. `cluster` verifies the nodes, finds their addresses and
//! names, and processes the events.
//!
//! The algorithm uses no clock, socket, file, thread, lock or global state, and no map with a
//! random order. All random numbers come from one seed. So the same inputs always give the same
//! output, and the simulator can repeat any run.
//!
//! # Duties of the caller
//!
//! Some rules depend on the identity of a node, or on a request for a change of the members. The
//! caller follows these rules:
//!
//! - It passes a message to `step` only if the sender is another verified node of this cluster, and
//!   if its term is not far ahead (`MAX_TERM_GAP`). A leader gets no messages of former members.
//! - It clears `leadership_transfer` in the requests of former members.
//! - It checks that the members in each entry and snapshot are valid, and belong to this cluster.
//! - It keeps the `Environment` up to date, above all the nodes that can be reached.
//! - It sends a message only after the `write` of its event is complete (`cluster::wire::outbox`).
//! - After `SnapshotNeeded`, it provides a snapshot. It starts or aborts each pending transfer.
//!   These waits have no timeout.
//! - It passes only committed entries to `restore_commit_index`.
//! - After `Committed`, it lets a leader without a vote step down (thesis §4.2.2).
//!
//! # Modules
//!
//! This file contains the interface.
//!
//! - Elections: `election`, with `election_timer` and `election_backoff`. `check_quorum` lets a
//!   leader without a majority step down.
//! - Replication: `replication` sends and receives entries and heartbeats. `progress` and
//!   `inflights` track what each follower has, `write_tracker` tracks what this node has on disk,
//!   and `quorum` decides what is committed. `commit_notifier` decides when to send the commit
//!   index separately. `entries` selects the entries of an append, and `heartbeat_filter` saves
//!   heartbeats.
//! - Log: `log` has the entries that are in memory, and `conf_history` lists its configurations.
//!   `hard_state` is the persistent state.
//! - Snapshots: `snapshot_state` contains the latest one, and `log_retention` compacts the log.
//!   `snapshot_transfer` sends and receives chunks within `rate_limit`, and `install_snapshot`
//!   replaces the log.
//! - Roles: `role_state` and `leader` contain the data of each role.
//! - Reads: `read_index` confirms linearizable reads.
//! - Safety: `invariants` asserts the invariants of one node.
//! - Inputs and outputs: `message`, `environment` and `event`.
//!
//! # Differences from the Raft paper
//!
//! `CONTRIBUTING.md` lists them, together with those of `cluster`.

pub mod check_quorum;
mod commit_notifier;
pub mod conf_history;
mod election;
mod election_backoff;
pub mod election_timer;
pub mod entries;
pub mod environment;
pub mod event;
mod hard_state;
mod heartbeat_filter;
pub mod inflights;
mod install_snapshot;
mod invariants;
pub mod leader;
pub mod log;
mod log_retention;
pub mod message;
pub mod progress;
pub mod quorum;
mod rate_limit;
mod read_index;
mod replication;
pub mod role_state;
mod snapshot_state;
pub mod snapshot_transfer;
#[cfg(test)]
mod testing;
pub mod write_tracker;

use std::collections::VecDeque;

use bytes::Bytes;

use crate::types::conf_state::ConfState;
use crate::types::ids::{ClusterId, Index, NodeId, NodeInstance, Term, Time, WriteNumber};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::rng::Generators;
use crate::types::role::Role;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use self::conf_history::ConfHistory;
use self::election_timer::{ElectionTimer, LeaderContact};
use self::environment::Environment;
use self::event::{RaftEvent, RaftTrace, Recipient, SuspectedViolation, TraceLevel, TraceText};
use self::leader::Leader;
use self::log::{Log, LogPosition};
use self::message::{RaftMessage, ReadIndex, TimeoutNow};
use self::progress::Progress;
use self::role_state::RoleState;
use self::snapshot_state::SnapshotState;
use self::snapshot_transfer::SnapshotSender;
use self::write_tracker::{WriteRequest, WriteTracker};

pub use self::hard_state::{HardState, PersistedState, WriteBatch};
pub use self::invariants::StateBefore;

/// The settings of the algorithm.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The interval between heartbeats in microseconds.
    pub heartbeat_us: u64,
    /// The shortest and longest election timeout in microseconds.
    pub election_timeout_us: (u64, u64),
    /// Maximum rate at which this node sends snapshots, if there is a limit.
    pub snapshot_bytes_per_second: Option<u64>,
    /// Number of entries that are kept for followers that are slightly behind, although a snapshot
    /// covers these entries.
    pub tail_entries: u64,
    /// The usual size of the entries in an append, and of a chunk, in bytes.
    pub message_bytes: usize,
}

/// The state of the Raft algorithm on one node. Outside of this module, only tests access its
/// fields.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Raft {
    pub(crate) config: RaftConfig,
    pub(crate) me: NodeInstance,
    pub(crate) hard_state: HardState,
    pub(crate) log: Log,
    pub(crate) writes: WriteTracker,
    pub(crate) commit_index: Index,
    pub(crate) last_applied: LogPosition,
    pub(crate) snapshots: SnapshotState,
    pub(crate) confs: ConfHistory,
    pub(crate) role: RoleState,
    pub(crate) election_timer: ElectionTimer,
    pub(crate) leader_contact: LeaderContact,
    /// When this node last had contact with a majority. Not updated while it is the leader.
    pub(crate) last_quorum_at: Option<Time>,
    /// The last term in which this node was elected since it started; 0 if there is none.
    pub(crate) elected_in: Term,
    pub(crate) environment: Environment,
    pub(crate) random: Generators,
    pub(crate) events: VecDeque<RaftEvent>,
}

impl Raft {
    /// Creates a node with its persistent state. It does nothing before the first `tick`.
    pub fn new(
        config: RaftConfig,
        me: NodeInstance,
        persisted: PersistedState,
        random: Generators,
        now: Time,
    ) -> Raft {
        let PersistedState { node_id: _, hard, snapshot, log } = persisted;
        let confs = ConfHistory::of(snapshot.as_ref(), &log);
        let snapshots = SnapshotState::new(snapshot);
        // A snapshot contains only committed entries.
        let commit_index = snapshots.latest_index();
        let mut raft = Raft {
            config,
            me,
            hard_state: hard,
            writes: WriteTracker::recovered(log.last_index()),
            last_applied: log.position_after(commit_index),
            log,
            commit_index,
            snapshots,
            confs,
            role: RoleState::follower(None),
            election_timer: ElectionTimer::new(now),
            leader_contact: LeaderContact::default(),
            last_quorum_at: None,
            elected_in: Term(0),
            environment: Environment::new(now),
            random,
            events: VecDeque::new(),
        };
        raft.reset_election_timer(now);
        raft.trim_log(now);
        raft
    }

    /// Returns the state that a restart would find if all writes were complete.
    pub fn into_saved(self) -> PersistedState {
        let Raft { me, hard_state: hard, snapshots, mut log, .. } = self;
        log.free_compacted(usize::MAX);
        PersistedState { node_id: me.node_id, hard, snapshot: snapshots.into_latest(), log }
    }

    /// Sends a message to a node as soon as term, vote and cluster are durable. Returns false if
    /// the node cannot be reached.
    fn send(&mut self, to: NodeId, message: RaftMessage) -> bool {
        self.send_after(self.writes.hard_gate(), to, message)
    }

    /// Sends a message as soon as this write is complete. Returns false if the node cannot be
    /// reached.
    fn send_after(&mut self, write: WriteNumber, to: NodeId, message: RaftMessage) -> bool {
        self.check_outgoing(to, &message, write);
        if !self.environment.reachable.contains(&to) {
            return false;
        }
        self.emit(RaftEvent::Message { to: Recipient::Node(to), message, write });
        true
    }

    fn emit(&mut self, event: RaftEvent) {
        self.events.push_back(event);
    }

    /// Reports that a message proves a violation if `leaders` really lead in the current term. The
    /// caller drops the message.
    fn report_violation(
        &mut self,
        violation: SuspectedViolation,
        leaders: Vec<NodeId>,
    ) -> StepError {
        self.emit(RaftEvent::ViolationReported { violation, leaders });
        StepError::Disputed
    }

    /// Returns the progress of a follower, if this node is the leader.
    fn progress_mut(&mut self, member: NodeId) -> Option<&mut Progress> {
        self.role.as_leader_mut()?.progress.get_mut(&member)
    }

    fn trace_step<T: Into<TraceText>>(&mut self, text: impl FnOnce() -> T) {
        self.trace(TraceLevel::Steps, || RaftTrace::Step(text().into()));
    }

    fn trace(&mut self, level: TraceLevel, event: impl FnOnce() -> RaftTrace) {
        if self.environment.trace_level >= level {
            let (term, role) = (self.hard_state.term, self.role());
            self.emit(RaftEvent::Trace { term, role, trace: event() });
        }
    }
}

/// The reason why the content of an input was rejected. A rejected input does not change the log,
/// but the node may have adopted its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StepError {
    /// Contains invalid or contradictory values.
    Malformed,
    /// Older than another message from the same leader, or than the own log.
    Outdated,
    /// This node is not the leader.
    NotLeader,
    /// The limit for such inputs is reached, or the leader is transferring its leadership.
    Full,
    /// Proves a safety violation, if it is not forged. Its sender has to confirm it.
    Disputed,
}

/// The work for the disk at the end of a batch of inputs.
#[derive(Debug)]
pub struct RaftReady {
    pub write: Option<WriteRequest>,
    /// A complete snapshot from the leader that is not decoded yet. It is never returned together
    /// with a write, because the content of a write is taken from the current log.
    pub assembled: Option<(SnapshotMeta, Bytes)>,
}

/// The main loop: messages, timeouts, requests and completed writes are the inputs, and events and
/// writes are the outputs.
impl Raft {
    /// Processes a Raft message from a member. An error is the reason why the content of the
    /// message was ignored. This node may still have adopted its term.
    pub fn step(
        &mut self,
        instance: NodeInstance,
        message: RaftMessage,
        now: Time,
    ) -> Result<(), StepError> {
        let from = instance.node_id;
        self.check_incoming(from, &message);
        match message {
            RaftMessage::PreVote(m) => self.on_pre_vote(from, m, now),
            RaftMessage::PreVoteReply(m) => self.on_pre_vote_reply(from, m, now),
            RaftMessage::RequestVote(m) => self.on_request_vote(from, m, now),
            RaftMessage::RequestVoteReply(m) => self.on_request_vote_reply(from, m, now),
            RaftMessage::AppendEntries(m) => return self.on_append_entries(from, m, now),
            RaftMessage::AppendEntriesReply(m) => {
                return self.on_append_entries_reply(from, m, now);
            }
            RaftMessage::Heartbeat(m) => return self.on_heartbeat(from, m, now),
            RaftMessage::HeartbeatReply(m) => return self.on_heartbeat_reply(from, m, now),
            RaftMessage::CommitNotice(m) => return self.on_commit_notice(from, m, now),
            RaftMessage::ReadIndex(m) => return self.on_read_index(instance, m),
            // The reply may come from a leader that was deposed since. The index is still valid,
            // because this leader was confirmed after the request.
            RaftMessage::ReadIndexReply(m) => self.answer_read(None, m.id, m.index),
            RaftMessage::InstallSnapshot(m) => return self.on_install_snapshot(from, m, now),
            RaftMessage::InstallSnapshotReply(m) => {
                return self.on_install_snapshot_reply(from, m, now);
            }
            RaftMessage::TimeoutNow(m) => self.on_timeout_now(from, m, now),
        }
        Ok(())
    }

    /// Processes all timeouts that have expired.
    pub fn tick(&mut self, now: Time) {
        self.check_quorum(now);
        self.tick_leader(now);
        self.tick_election(now);
    }

    /// Appends an entry to the log and returns its index. The next `ready` sends it to the
    /// followers. Fails if this node is not the leader.
    ///
    /// A configuration requires `may_change_members`, and may add or remove at most one voter.
    pub fn propose(&mut self, payload: Payload) -> Result<Index, StepError> {
        if !self.leads() {
            return Err(StepError::NotLeader);
        }
        Ok(match payload.conf_state() {
            Some(next) => self.append_conf(payload, &next),
            None => self.append_own(payload),
        })
    }

    /// Requests an index for a linearizable read. The result is a `ReadState` with this `id`. Each
    /// `id` must be used only once per start of the node.
    ///
    /// Returns false if no leader is known, if the leader cannot be reached, or if this node is the
    /// leader and too many reads are pending. A request may remain unanswered if the leader changes
    /// or a message is lost.
    pub fn read(&mut self, id: u64) -> bool {
        if let Some(leader) = self.role.as_leader_mut() {
            return leader.reads.push(None, id).is_ok();
        }
        match self.leader() {
            Some(leader) => self.send(leader, RaftMessage::ReadIndex(ReadIndex { id })),
            None => false,
        }
    }

    /// Records that a write and all previous ones are complete.
    pub fn written(&mut self, number: WriteNumber, now: Time) {
        let vote_issued_at = self.writes.hard_waits_since();
        self.writes.complete(number);
        if vote_issued_at.is_some_and(|at| at < now) {
            self.on_vote_written(now);
        }
        self.count_own_vote(now);
        self.advance_commit();
    }

    /// Records that the state machine has applied the log up to `index`.
    pub fn applied(&mut self, index: Index) {
        if index > self.last_applied.index {
            self.last_applied = self.log.position_after(index);
        }
    }

    /// Ends a batch of inputs. Emits the messages that wait for this, such as appends and
    /// acknowledgements, and returns the work for the disk.
    pub fn ready(&mut self, now: Time) -> RaftReady {
        self.flush_leader(now);
        self.flush_follower();
        self.log.free_compacted_step(now);
        let write = self.next_write(now);
        let assembled = self.snapshots.assembled.take_if(|_| write.is_none());
        self.check();
        RaftReady { write, assembled }
    }

    /// Returns the next write, or `None` if nothing has changed since the last one. A node
    /// without a disk calls this before `ready`, to complete its writes in the same batch.
    pub fn next_write(&mut self, now: Time) -> Option<WriteRequest> {
        self.writes.issue(self.log.last_index(), now)
    }

    /// Returns the content of a write, taken from the current state.
    pub fn record(&self, write: &WriteRequest) -> WriteBatch {
        let entries = match write.from {
            Some(from) => self.log().from(from).map(|(_, entry)| entry.clone()).collect(),
            None => Vec::new(),
        };
        let hard = write.hard.then(|| self.hard_state().clone());
        let install = self.snapshots().latest().filter(|_| write.install).cloned();
        assert!(install.is_some() == write.install, "no snapshot has replaced the log");
        let base = self.log().base_index();
        assert!(write.from.is_none_or(|from| from > base), "{write:?} needs entries up to {base}");
        let is_base = install.as_ref().is_none_or(|snapshot| snapshot.id.index == base);
        assert!(is_base, "the installed snapshot does not end at {base}, where the log starts");
        WriteBatch { number: write.number, hard, from: write.from, entries, install }
    }

    /// Returns the next event. All events must be processed after each step.
    pub fn next_event(&mut self) -> Option<RaftEvent> {
        self.events.pop_front()
    }
}

/// Snapshots.
impl Raft {
    /// Compacts the log with a snapshot that this node has written, unless the latest one is
    /// better.
    pub fn add_snapshot(&mut self, snapshot: Snapshot, now: Time) {
        let index = snapshot.id.index;
        assert!(index <= self.applicable(), "a snapshot at {index} contains unapplied entries");
        if !self.snapshots.is_improved_by(&snapshot) {
            return;
        }
        let term = self.log.term_at(index);
        assert!(term == Some(snapshot.id.term), "{:?} ends at an entry of {term:?}", snapshot.id);
        let members_index = self.confs.at(index).map(|(since, _)| *since);
        let has_members = members_index == Some(snapshot.members_index);
        assert!(has_members, "the snapshot at {index} lacks the members of {members_index:?}");
        // A snapshot contains only applied entries.
        self.applied(index);
        self.snapshots.set_latest(snapshot);
        self.confs.covered(index);
        self.trace(TraceLevel::Changes, || RaftTrace::Compacted(index));
        self.trim_log(now);
    }

    /// Replaces the log by a snapshot that was received and decoded (Raft Figure 13). The entries
    /// in it are committed, but they are neither acknowledged nor applied before the snapshot is
    /// durable. The snapshot must be complete, and must belong to the cluster of this node.
    pub fn install(&mut self, snapshot: Snapshot) -> Result<(), StepError> {
        assert!(snapshot.is_complete, "installs the incomplete snapshot {:?}", snapshot.id);
        if snapshot.id.term > self.hard_state.term {
            return Err(StepError::Malformed);
        }
        // The entries may have arrived while the snapshot was decoded, together with later ones
        // that this node has acknowledged. These must not be removed.
        if self.holds(snapshot.id) {
            self.verify_up_to(snapshot.id.index);
            return Ok(());
        }
        if self.leads() {
            return Err(StepError::Malformed);
        }
        self.replace_log(snapshot);
        Ok(())
    }

    /// Starts a transfer after `RaftEvent::SnapshotNeeded`. The log must continue the snapshot.
    pub fn send_snapshot(&mut self, follower: NodeId, sender: SnapshotSender, now: Time) {
        let SnapshotMeta { index, term, .. } = sender.id();
        assert!(
            self.log.term_at(index) == Some(term),
            "the log lacks the end of {:?}",
            sender.id()
        );
        self.progress_mut(follower).expect("a follower").become_snapshot(sender);
        self.trace_step(|| {
            let end = format!(" the snapshot at {index}, because it needs compacted entries");
            TraceText::about("sends ", follower, end)
        });
        self.send_chunks(now);
    }
}

/// A log on disk.
impl Raft {
    /// Evicts the applied entries from the memory, except about `kept_bytes` of them.
    pub fn evict(&mut self, kept_bytes: usize) {
        self.log.evict(self.last_applied().min(self.writes.durable()), kept_bytes);
    }

    /// See `Log::add_read_entries`.
    pub fn add_read_entries(&mut self, from: Index, entries: Vec<LogEntry>) {
        self.log.add_read_entries(from, entries);
    }

    /// Sets `Environment::disk_limit`, and removes the entries that are no longer kept.
    pub fn set_disk_limit(&mut self, bytes: u64, now: Time) {
        self.environment.disk_limit = bytes;
        self.trim_log(now);
    }
}

/// Decisions about members and leadership.
impl Raft {
    /// Joins a cluster. If the bootstrap record is known, the log starts with it.
    pub fn join_cluster(&mut self, cluster: ClusterId, record: Option<Payload>) {
        assert!(cluster.0 != 0, "the cluster id 0 means that a node is uninitialized");
        if self.hard_state.cluster.is_none() {
            self.hard_state.cluster = Some(cluster);
            self.writes.hard_changed();
        }
        assert!(self.hard_state.cluster == Some(cluster), "a node never joins another cluster");
        if let Some(record) = record {
            assert!(self.log.is_empty(), "the bootstrap record must be the first entry");
            let is_member = record.conf_state().is_some_and(|conf| conf.is_member(self.me.node_id));
            assert!(is_member, "the bootstrap record lacks this node");
            self.append_to_log(LogEntry { term: Term(0), payload: record });
        }
    }

    /// Raises the commit index of this leader to an entry of an earlier term. The caller must know
    /// that this entry is committed.
    pub fn restore_commit_index(&mut self, index: Index) {
        let is_earlier = self.role.as_leader().is_some_and(|leader| index < leader.term_start);
        assert!(is_earlier, "entry {index} is not from a term before that of this leader");
        self.commit_to(index);
    }

    /// Starts a pre-vote without waiting for the election timeout.
    pub fn campaign(&mut self, now: Time) {
        self.become_pre_candidate(now);
    }

    /// Sets a new random election timeout. Until it expires, a candidate repeats its requests.
    pub fn reset_election_timer(&mut self, now: Time) {
        let timeout_us = self.config.election_timeout_us;
        self.election_timer.reset(timeout_us, &mut self.random.local, now);
        self.election_timer.repeats_requests_at = now.plus(self.config.heartbeat_us);
    }

    /// Lets the next tick start an election, if this node may.
    pub fn expire_election_timer(&mut self, now: Time) {
        self.election_timer.deadline = now;
    }

    /// Becomes a follower without a known leader, in the current term.
    pub fn step_down(&mut self, why: &str, now: Time) {
        self.become_follower(self.hard_state.term, None, now, why);
    }

    /// Asks a node to start an election immediately (thesis §3.10).
    pub fn ask_to_lead(&mut self, to: NodeId) {
        assert!(self.leads() && to != self.me.node_id, "only a leader can ask, and only others");
        self.trace_step(|| TraceText::about("asks ", to, " to start an election"));
        let term = self.hard_state.term;
        self.send(to, RaftMessage::TimeoutNow(TimeoutNow { term }));
    }
}

/// Components that the caller may change.
impl Raft {
    /// Returns the data of the leader's role, or `None` if this node is not the leader.
    pub fn leader_state_mut(&mut self) -> Option<&mut Leader> {
        self.role.as_leader_mut()
    }

    /// Returns the snapshots. The caller can replace the incoming one: to continue a transfer after
    /// a restart, or to end one that failed.
    pub fn snapshots_mut(&mut self) -> &mut SnapshotState {
        &mut self.snapshots
    }

    /// Returns the values that the caller keeps up to date.
    pub fn environment_mut(&mut self) -> &mut Environment {
        &mut self.environment
    }

    /// Returns the random number generators of this node.
    pub fn random(&mut self) -> &mut Generators {
        &mut self.random
    }
}

/// The state of the timeouts of a node.
#[derive(Clone, Copy, Debug)]
pub struct Timers {
    /// When this node starts an election unless it hears from a leader. `None` if it is the leader
    /// or must not start one.
    pub campaigns_at: Option<Time>,
    /// Number of pre-votes that this node has started since it last knew a leader.
    pub pre_vote_attempts: u64,
    /// When this node last heard from a leader while it was not the leader itself.
    pub leader_heard_at: Option<Time>,
    /// When this node last had contact with a majority. Not updated while it is the leader.
    pub last_quorum_at: Option<Time>,
}

/// The components.
impl Raft {
    pub fn me(&self) -> NodeInstance {
        self.me
    }

    /// Returns term, vote and cluster.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Returns the last entry that may be applied: it is committed, and durable on this node.
    pub fn applicable(&self) -> Index {
        self.commit_index.min(self.writes.durable())
    }

    /// Returns which writes are complete.
    pub fn writes(&self) -> &WriteTracker {
        &self.writes
    }

    /// Returns the last entry that the state machine has applied or received in a snapshot.
    pub fn last_applied(&self) -> Index {
        self.last_applied.index
    }

    /// Returns the size of the entries after `last_applied`, committed or not, in bytes.
    pub fn unapplied_bytes(&self) -> usize {
        self.log.bytes_after(self.last_applied)
    }

    /// Returns the latest snapshot, and the one that this node is receiving.
    pub fn snapshots(&self) -> &SnapshotState {
        &self.snapshots
    }

    /// Returns the configurations in the log.
    pub fn confs(&self) -> &ConfHistory {
        &self.confs
    }

    /// Returns the configuration in the latest entry that contains one, committed or not.
    pub fn conf(&self) -> Option<&ConfState> {
        self.confs.current()
    }

    pub fn environment(&self) -> &Environment {
        &self.environment
    }
}

/// The role, and what this node may do in it.
impl Raft {
    pub fn role(&self) -> Role {
        match &self.role {
            RoleState::Leader(_) => Role::Leader,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Follower(_) if self.hard_state.cluster.is_none() => Role::Uninitialized,
            RoleState::Follower(_) if self.is_removed() => Role::Removed,
            RoleState::Follower(_) if self.is_voter() => Role::Follower,
            RoleState::Follower(_) => Role::Learner,
        }
    }

    /// Returns the leader of the current term if it is known. It may be this node.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            RoleState::Leader(_) => Some(self.me.node_id),
            RoleState::Follower(follower) => follower.leader,
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }

    /// Returns whether `term` is the current one, and this node follows `leader` in it.
    pub fn follows(&self, leader: NodeId, term: Term) -> bool {
        self.term() == term && self.leader() == Some(leader)
    }

    /// Returns the last term in which this node was elected since it started; 0 if there is none.
    pub fn elected_in(&self) -> Term {
        self.elected_in
    }

    /// Returns whether this node is the leader.
    pub fn leads(&self) -> bool {
        matches!(self.role, RoleState::Leader(_))
    }

    /// Returns the data of the leader's role, or `None` if this node is not the leader.
    pub fn leader_state(&self) -> Option<&Leader> {
        self.role.as_leader()
    }

    /// Returns whether this node is a voter.
    pub fn is_voter(&self) -> bool {
        self.conf().is_some_and(|conf| conf.is_voter(self.me.node_id))
    }

    /// Returns whether this node is a former member, as far as it knows.
    pub fn is_removed(&self) -> bool {
        let Some(conf) = self.conf() else { return false };
        let is_committed = self.confs.current_index() <= self.commit_index;
        is_committed && conf.was_removed(self.me.node_id) || self.environment.is_removed
    }

    /// Returns whether this node may start an election. This does not require a vote (`election`).
    pub fn may_campaign(&self) -> bool {
        (self.is_voter() || self.campaigns_without_vote()) && !self.is_removed()
    }

    /// Returns whether this node leads without a vote, and has committed its log. It then has to
    /// step down (thesis §4.2.2).
    pub fn must_hand_over(&self) -> bool {
        self.role.as_leader().is_some_and(|leader| {
            leader.has_committed_in_term(&self.confs, self.commit_index) && !self.is_voter()
        })
    }

    /// Returns whether the next change of the configuration is allowed: the previous one must be
    /// committed, and so must an entry of the leader's term (Ongaro's note of 2015). A leader
    /// without a vote makes no changes.
    pub fn may_change_members(&self) -> bool {
        self.role.as_leader().is_some_and(|leader| {
            leader.has_committed_in_term(&self.confs, self.commit_index) && self.is_voter()
        })
    }
}

/// Deadlines and contacts.
impl Raft {
    /// Returns when to call `tick` next if there is no other input.
    pub fn deadline(&self) -> Option<Time> {
        match self.role.as_leader() {
            Some(leader) => Some(leader.deadline()),
            None => {
                let may_campaign = self.may_campaign() && !self.is_writing_vote();
                let is_needed = self.leader().is_some() || may_campaign;
                let deadline = is_needed.then_some(self.election_timer.deadline);
                deadline.into_iter().chain(self.repeats_requests_at()).min()
            }
        }
    }

    /// Returns when this node last had contact with a majority, directly or through its leader.
    pub fn quorum_at(&self, now: Time) -> Option<Time> {
        match self.role.as_leader() {
            Some(leader) => self.conf().map(|conf| leader.quorum_at(conf, now)),
            None => self.last_quorum_at,
        }
    }

    /// Returns whether this node is the leader, and the member has recently answered it.
    pub fn is_in_contact(&self, member: NodeId, now: Time) -> bool {
        self.role.as_leader().is_some_and(|leader| leader.is_in_contact(member, now))
    }

    /// Returns the time within which each voter that is in contact answers this leader, in
    /// microseconds. Returns 0 if this node does not lead.
    pub fn contact_timeout_us(&self) -> u64 {
        self.role.as_leader().map_or(0, |leader| leader.quorum_check.contact_timeout_us())
    }

    /// Returns the state of the timeouts, for the status of the node and for warnings.
    pub fn timers(&self) -> Timers {
        let may_campaign = !self.leads() && self.may_campaign();
        Timers {
            campaigns_at: may_campaign.then_some(self.election_timer.deadline),
            pre_vote_attempts: self.election_timer.pre_vote_attempts,
            leader_heard_at: self.leader_contact.heard_at,
            last_quorum_at: self.last_quorum_at,
        }
    }
}
