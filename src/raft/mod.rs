//! The Raft algorithm of one node, as in the paper, without I/O.
//!
//! ```text
//!   step(message) ──────┐                        ┌──► messages to other nodes, by node id
//!   propose, read ──────┤                        ├──► the next write
//!   written(number) ────┼──► Raft ──► events ────┼──► confirmed reads
//!   tick(now) ──────────┘                        └──► changes of role, members and commit index
//! ```
//!
//! The algorithm knows the other nodes only by their node ids. [`protocol`](crate::protocol)
//! verifies these nodes, finds their addresses, and processes the events.
//!
//! The algorithm uses no clock, socket, file, thread, lock or global state, and no map with a
//! random order. All random numbers come from one seed. So the same inputs always give the same
//! output, and the simulator can repeat any run.
//!
//! # Modules
//!
//! - Elections: `election`, `election_timer` and `leader_contact`. `resign` transfers the
//!   leadership before a node stops. A leader whose disk does not complete writes steps down
//!   (`disk_stall`).
//! - Replication: `replication` sends and receives entries. `progress` and `inflights` track what
//!   each follower has, `write_tracker` tracks what this node has on disk, and `quorum` decides
//!   what is committed. `commit_notifier` decides when to send the commit index separately.
//! - Log: `log` stores the entries in memory, `install_snapshot` compacts it and installs
//!   snapshots, and `snapshot_transfer` sends and receives a snapshot in chunks. `backlog` limits
//!   how far the state machine may lag behind.
//! - Data: `types` defines the entries, `snapshot` the snapshots, and `hard_state` the persistent
//!   state.
//! - Membership: `configuration` changes the members, `membership_history` contains the memberships
//!   in the log, and `removal` handles nodes without a vote.
//! - Roles: `role` and `leader` contain the data of each role.
//! - Client requests: `proposals` for commands, and `read_index` for linearizable reads.
//! - Safety: `invariants` asserts the invariants of one node.
//! - Messages and events: `message`, `event` and `trace`.
//!
//! # Differences from the Raft paper
//!
//! - Votes and acknowledgements count by node id, not by name. A node that has lost its log gets a
//!   new node id, and the leader replaces the old one automatically.
//! - Pre-votes (thesis §9.6) and check-quorum (§6.2) are always enabled, and voters ignore
//!   candidates while they hear from a leader (§4.2.3).
//! - The log starts with a bootstrap record at index 1 and term 0, which contains the first
//!   members.
//! - Heartbeats are separate messages without entries.
//! - When the logs of leader and follower differ, each round trip skips a whole term of both logs.

pub mod backlog;
pub mod event;
pub mod inflights;
pub mod leader;
pub mod leader_contact;
pub mod log;
pub mod message;
#[cfg(test)]
pub mod mutations;
pub mod progress;
pub mod quorum;
pub mod role;
pub mod role_state;
pub mod snapshot;
pub mod snapshot_transfer;
pub mod trace;
pub mod types;
pub mod write_tracker;

mod commit_notifier;
mod configuration;
mod disk_stall;
mod election;
mod election_timer;
mod environment;
mod hard_state;
mod install_snapshot;
mod invariants;
mod membership_history;
mod proposals;
mod rate_limit;
mod read_index;
mod removal;
mod replication;
mod resign;
mod snapshot_state;
mod step_error;
#[cfg(test)]
mod test_access;

use std::collections::VecDeque;

use bytes::Bytes;

use crate::ids::{Index, NodeId, NodeInstance, Term, Time, WriteNumber};
use crate::membership::Membership;
use crate::rng::Generators;

use self::backlog::{Backlog, BacklogLimit};
use self::election_timer::ElectionTimer;
use self::environment::Environment;
use self::event::{RaftEvent, Recipient, SuspectedViolation};
use self::leader::Leader;
use self::leader_contact::LeaderContact;
use self::log::Log;
use self::membership_history::MembershipHistory;
use self::message::Message;
use self::progress::Progress;
use self::role::Role;
use self::role_state::RoleState;
use self::snapshot::SnapshotMeta;
use self::snapshot_state::SnapshotState;
use self::snapshot_transfer::SnapshotReceiver;
use self::trace::{Reporting, TraceEvent, TraceLevel, TraceRecord};
use self::write_tracker::{WriteRequest, WriteTracker};

pub use self::hard_state::{HardState, PersistedState, WriteBatch};
pub use self::step_error::StepError;

/// The settings of the algorithm.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The interval between heartbeats in microseconds.
    pub heartbeat_us: u64,
    /// The shortest and longest election timeout in microseconds.
    pub election_timeout_us: (u64, u64),
    /// Number of entries that are kept for followers that are slightly behind, although a snapshot
    /// covers these entries.
    pub tail_entries: u64,
    /// Maximum rate at which this node sends snapshots, if there is a limit.
    pub snapshot_bytes_per_second: Option<u64>,
    /// Maximum size of the entries in an append, in bytes, to a node without a limit of its own.
    pub append_bytes: usize,
    /// The maximum size of the log after the last applied entry. At the limit, a leader accepts no
    /// proposals.
    pub unapplied: BacklogLimit,
}

/// The work for the disk at the end of a batch of inputs.
#[derive(Debug)]
pub struct RaftReady {
    pub write: Option<WriteRequest>,
    /// A complete snapshot from the leader that is not decoded yet. It is never returned together
    /// with a write, because the content of a write is taken from the current log.
    pub assembled: Option<(SnapshotMeta, Bytes)>,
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
    /// When this node last continued after a long suspension, or started.
    pub resumed_at: Time,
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
    /// The part of the log that the state machine has not applied yet.
    pub(crate) backlog: Backlog,
    pub(crate) commit_index: Index,
    pub(crate) snapshots: SnapshotState,
    pub(crate) membership: MembershipHistory,
    pub(crate) role: RoleState,
    pub(crate) election_timer: ElectionTimer,
    pub(crate) leader_contact: LeaderContact,
    /// When this node was started, or last continued after a long suspension. The timeouts for a
    /// stalled disk and for the loss of the majority start at this time at the earliest.
    pub(crate) resumed_at: Time,
    /// The index at which this node was removed, according to another node.
    pub(crate) removal_notice: Option<Index>,
    pub(crate) environment: Environment,
    pub(crate) random: Generators,
    pub(crate) reporting: Reporting,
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
        let membership = MembershipHistory::of(snapshot.as_ref(), &log);
        let snapshots = SnapshotState::new(snapshot);
        // A snapshot contains only committed entries.
        let commit_index = snapshots.latest_index();
        let mut raft = Raft {
            config,
            me,
            hard_state: hard,
            writes: WriteTracker::recovered(log.last_index()),
            backlog: Backlog::new(&log, commit_index),
            log,
            commit_index,
            snapshots,
            membership,
            role: RoleState::follower(None),
            election_timer: ElectionTimer::new(now),
            leader_contact: LeaderContact::default(),
            resumed_at: now,
            removal_notice: None,
            environment: Environment::new(now),
            random,
            reporting: Reporting::default(),
            events: VecDeque::new(),
        };
        // A crash may have come between the last snapshot and the compaction that follows it.
        raft.trim(now);
        raft.reset_election_timer(now);
        raft
    }

    /// Processes a Raft message from a member. An error is the reason why the content of the
    /// message was ignored. This node may still have adopted its term.
    pub fn step(
        &mut self,
        instance: NodeInstance,
        message: Message,
        now: Time,
    ) -> Result<(), StepError> {
        let from = instance.node_id;
        match message {
            Message::PreVote(m) => self.on_pre_vote(from, m, now),
            Message::PreVoteReply(m) => self.on_pre_vote_reply(from, m, now),
            Message::RequestVote(m) => self.on_request_vote(from, m, now),
            Message::RequestVoteReply(m) => self.on_request_vote_reply(from, m, now),
            Message::AppendEntries(m) => return self.on_append_entries(from, m, now),
            Message::AppendEntriesReply(m) => return self.on_append_entries_reply(from, m, now),
            Message::Heartbeat(m) => return self.on_heartbeat(from, m, now),
            Message::HeartbeatReply(m) => return self.on_heartbeat_reply(from, m, now),
            Message::CommitNotice(m) => return self.on_commit_notice(from, m, now),
            Message::ReadIndex(m) => return self.on_read_index(instance, m),
            Message::ReadIndexReply(m) => self.on_read_index_reply(m),
            Message::Propose(m) => return self.on_propose(from, m),
            Message::InstallSnapshot(m) => return self.on_install_snapshot(from, m, now),
            Message::InstallSnapshotReply(m) => {
                return self.on_install_snapshot_reply(from, m, now);
            }
            Message::TimeoutNow(m) => self.on_timeout_now(from, m, now),
            Message::Removed(m) => self.on_removed(m.index, now),
            Message::LogLost(m) => {
                if self.observe_leader(from, m.term, 0, now)? {
                    let lost = SuspectedViolation::EntriesLost { leader: from, index: m.index };
                    return Err(self.report_violation(lost, vec![from]));
                }
            }
            Message::Hello(_)
            | Message::Bootstrapped(_)
            | Message::MembershipHint(_)
            | Message::NewerLog(_)
            | Message::ConfChange(_)
            | Message::ConfChangeReply(_)
            | Message::Stopping => panic!("not a message of the algorithm: {message:?}"),
        }
        Ok(())
    }

    /// Records that a write and all previous ones are complete.
    pub fn written(&mut self, number: WriteNumber, now: Time) {
        let vote_issued_at = self.writes.hard_waits_since();
        self.writes.complete(number, now);
        if vote_issued_at.is_some_and(|at| at < now) {
            self.on_vote_written(now);
        }
        self.report_disk_stall(now);
        self.count_own_vote(now);
        self.advance_commit();
    }

    /// Processes all timeouts that have expired.
    pub fn tick(&mut self, now: Time) {
        let late_us = self.deadline().map_or(0, |due| now.since(due));
        if late_us > self.config.election_timeout_us.1 {
            self.resumed_at = now;
        }
        self.report_disk_stall(now);
        self.tick_leader(now);
        self.tick_election(now);
    }

    /// Returns when to call `tick` next if there is no other input.
    pub fn deadline(&self) -> Option<Time> {
        let of_role = match self.role.as_leader() {
            Some(leader) => Some(leader.deadline()),
            None => {
                let may_campaign = self.may_campaign() && !self.is_writing_vote();
                let is_needed = self.leader().is_some() || may_campaign;
                let deadline = is_needed.then_some(self.election_timer.deadline);
                deadline.into_iter().chain(self.repeats_requests_at()).min()
            }
        };
        of_role.into_iter().chain(self.disk_stall_deadline()).min()
    }

    /// Ends a batch of inputs. Emits the messages that wait for this, such as appends and
    /// acknowledgements, and returns the work for the disk.
    pub fn ready(&mut self, now: Time) -> RaftReady {
        self.flush_leader(now);
        self.flush_follower();
        self.log.free_compacted_step();
        let write = self.next_write(now);
        let assembled = self.snapshots.assembled.take_if(|_| write.is_none());
        self.check();
        RaftReady { write, assembled }
    }

    /// Returns the next event. All events must be processed after each step.
    pub fn next_event(&mut self) -> Option<RaftEvent> {
        self.events.pop_front()
    }

    /// Returns the next write, or `None` if nothing has changed since the last one. A node
    /// without a disk calls this before `ready`, to complete its writes in the same batch.
    pub fn next_write(&mut self, now: Time) -> Option<WriteRequest> {
        self.writes.issue(self.log.last_index(), now)
    }

    /// Returns the snapshot that the leader is sending. The caller can replace it, to continue a
    /// transfer after a restart, or to end one that failed.
    pub fn incoming_snapshot(&mut self) -> &mut Option<SnapshotReceiver> {
        &mut self.snapshots.incoming
    }

    /// Returns the state that a restart would find if all writes were complete.
    pub fn into_saved(self) -> PersistedState {
        let Raft { me, hard_state: hard, snapshots, mut log, .. } = self;
        log.free_compacted(usize::MAX);
        PersistedState { node_id: me.node_id, hard, snapshot: snapshots.into_latest(), log }
    }

    /// Returns the values that the caller keeps up to date.
    pub fn environment_mut(&mut self) -> &mut Environment {
        &mut self.environment
    }

    /// Returns the random number generators of this node.
    pub fn random(&mut self) -> &mut Generators {
        &mut self.random
    }

    /// Returns the data of the leader's role, or `None` if this node is not the leader.
    pub fn leader_state_mut(&mut self) -> Option<&mut Leader> {
        self.role.as_leader_mut()
    }

    pub fn me(&self) -> NodeInstance {
        self.me
    }

    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    /// Returns term, vote and cluster.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the memberships in the log.
    pub fn memberships(&self) -> &MembershipHistory {
        &self.membership
    }

    /// Returns which writes are complete.
    pub fn writes(&self) -> &WriteTracker {
        &self.writes
    }

    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Returns the latest snapshot, and the one that this node is receiving.
    pub fn snapshots(&self) -> &SnapshotState {
        &self.snapshots
    }

    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Returns the last entry that may be applied: it is committed, and durable on this node.
    pub fn applicable(&self) -> Index {
        self.commit_index.min(self.writes.durable())
    }

    /// Returns the membership in the latest entry that contains one, committed or not.
    pub fn members(&self) -> Option<&Membership> {
        self.membership.current()
    }

    /// Returns the leader of the current term if it is known. It may be this node.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            RoleState::Leader(_) => Some(self.me.node_id),
            RoleState::Follower(follower) => follower.leader,
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }

    /// Returns whether this node is the leader.
    pub fn leads(&self) -> bool {
        matches!(self.role, RoleState::Leader(_))
    }

    /// Returns the data of the leader's role, or `None` if this node is not the leader.
    pub fn leader_state(&self) -> Option<&Leader> {
        self.role.as_leader()
    }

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

    /// Returns when this node last had contact with a majority, as far as it knows.
    pub fn quorum_at(&self, now: Time) -> Option<Time> {
        match &self.role {
            RoleState::Leader(leader) => {
                self.members().map(|members| leader.quorum_at(members, now))
            }
            _ => self.leader_contact.quorum_at,
        }
    }

    /// Returns the state of the timeouts, for the status of the node and for warnings.
    pub fn timers(&self) -> Timers {
        let may_campaign = !self.leads() && self.may_campaign();
        Timers {
            campaigns_at: may_campaign.then_some(self.election_timer.deadline),
            pre_vote_attempts: self.election_timer.pre_vote_attempts,
            leader_heard_at: self.leader_contact.heard_at,
            resumed_at: self.resumed_at,
        }
    }

    /// Sends a message to a node as soon as term, vote and cluster are durable. Returns false if
    /// the node cannot be reached.
    fn send(&mut self, to: NodeId, message: Message) -> bool {
        self.send_after(self.writes.hard_gate(), to, message)
    }

    /// Sends a message that does not depend on term and vote. Returns false if the node cannot be
    /// reached.
    fn send_early(&mut self, to: NodeId, message: Message) -> bool {
        self.send_after(self.writes.cluster_gate(), to, message)
    }

    /// Sends a message as soon as this write is complete. Returns false if the node cannot be
    /// reached.
    fn send_after(&mut self, write: WriteNumber, to: NodeId, message: Message) -> bool {
        if !self.environment.append_bytes.contains_key(&to) {
            return false;
        }
        self.emit(RaftEvent::Message { to: Recipient::Node(to), message, write });
        true
    }

    /// Sends a message that only this node instance can use.
    fn send_to_instance(&mut self, to: NodeInstance, message: Message) {
        let write = self.writes.hard_gate();
        self.emit(RaftEvent::Message { to: Recipient::Instance(to), message, write });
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

    /// Returns the name of a member for log lines. For other nodes, returns the node id.
    fn name_of(&self, node_id: NodeId) -> String {
        self.members().map_or_else(|| node_id.to_string(), |members| members.describe(node_id))
    }

    /// Returns the progress of a follower, if this node is the leader.
    fn progress_mut(&mut self, member: NodeId) -> Option<&mut Progress> {
        self.role.as_leader_mut()?.progress.get_mut(&member)
    }

    fn trace_step(&mut self, text: impl FnOnce(&Raft) -> String) {
        if self.environment.trace_level >= TraceLevel::Steps {
            let text = text(self);
            self.trace(TraceLevel::Steps, || TraceEvent::Step(text));
        }
    }

    fn trace(&mut self, level: TraceLevel, event: impl FnOnce() -> TraceEvent) {
        if self.environment.trace_level >= level {
            let (term, role) = (self.hard_state.term, self.role());
            self.emit(RaftEvent::Trace(TraceRecord { term, role, event: event() }));
        }
    }

    fn warn(&mut self, text: String) {
        self.trace(TraceLevel::Changes, || TraceEvent::Warning(text));
    }
}
