//! The Raft algorithm of one node, as in the paper, without I/O.
//!
//! ```text
//!   step(message) ──────┐           ┌──► next_event ──► messages by node id, confirmed reads,
//!   propose, read ──────┤           │                   changes of role, members and commit index
//!   written(number) ────┼──► Raft ──┤
//!   tick(now) ──────────┘           └──► ready ───────► the next write, a received snapshot
//! ```
//!
//! The algorithm knows the other nodes only by their node ids. [`protocol`](crate::cluster)
//! verifies these nodes, finds their addresses and names, and processes the events.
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
//! - It sends a message only after the `write` of its event is complete (`protocol/outbox.rs`).
//! - After `SnapshotNeeded`, it provides a snapshot. It starts or aborts each pending transfer.
//!   These waits have no timeout.
//! - It passes only committed entries to `restore_commit_index`.
//! - After `Committed`, it lets a leader without a vote step down (thesis §4.2.2).
//!
//! The caller also makes the decisions that the paper leaves open:
//!
//! | decision | made in `protocol` by |
//! |---|---|
//! | Does the log have room for more entries? | `backlog`, `proposals` |
//! | May this node start an election? | `stalls` |
//! | How long are the timeouts if elections fail or replies are slow? | `election_backoff` |
//! | Has a leader lost contact with the majority? | `check_quorum` |
//! | Which members get fewer heartbeats? | `heartbeat_filter` |
//! | Which entries are kept after a snapshot? | `log_retention` |
//! | Which snapshot does a follower get? | `choose_snapshot`, `fetch_snapshot` |
//! | Does a new snapshot replace the latest one? | `latest_snapshot` |
//! | Was this node removed while it was absent? | `removal` |
//! | Has a follower lost entries, and what happens to it? | `lost_entries` |
//! | When does a leader hand over its role, and to which voter? | `handover` |
//!
//! Other modules define the contents of entries and snapshots (`internal_entry`, `snapshot`). The
//! algorithm stores and replicates them. It reads only their `ConfState`: the node ids of the
//! members. Heartbeats and their replies also have fields that only the caller uses
//! (`protocol/heartbeats.rs`).
//!
//! # Modules
//!
//! - Interface: `inputs` contains the main loop, `control` the functions for the caller's decisions,
//!   and `view` those that read the state. `environment` contains the values that the caller keeps
//!   up to date.
//! - Elections: `election`, `election_timer` and `leader_contact`.
//! - Replication: `replication` sends and receives entries. `progress` and `inflights` track what
//!   each follower has, `write_tracker` tracks what this node has on disk, and `quorum` decides
//!   what is committed. `commit_notifier` decides when to send the commit index separately.
//!   `entries` selects the entries of an append, and `message_size` limits their size.
//! - Log: `log` stores the entries in memory, with the sums of their sizes.
//!   `install_snapshot` replaces the log by a snapshot, and `snapshot_transfer` sends and receives
//!   a snapshot in chunks.
//! - Data: `types` defines the entries, and `hard_state` the persistent state.
//! - Membership: `conf_history` contains the configurations in the log.
//! - Roles: `role_state` and `leader` contain the data of each role.
//! - Reads: `read_index` confirms linearizable reads.
//! - Safety: `invariants` asserts the invariants of one node.
//! - Messages and events: `message`, `event` and `trace`.
//!
//! # Differences from the Raft paper
//!
//! - Votes and acknowledgements count by node id, not by name. A node that has lost its log gets a
//!   new node id, and the leader replaces the old one automatically.
//! - Pre-votes are always enabled (thesis §9.6), and voters ignore candidates while they hear from a
//!   leader (§4.2.3).
//! - The log starts with a bootstrap record at index 1 and term 0, which contains the first
//!   members.
//! - Heartbeats are separate messages without entries.
//! - When the logs of leader and follower differ, each round trip skips a whole term of both logs.
//! - Votes still count after the candidate's timeout has expired (`election`).
//! - Only the lost appends and chunks are sent again, within a window (`progress`).

pub mod conf_history;
pub mod entries;
pub mod environment;
pub mod event;
pub mod inflights;
pub mod leader;
pub mod leader_contact;
pub mod log;
pub mod message;
pub mod message_size;
#[cfg(test)]
pub mod mutations;
pub mod progress;
pub mod quorum;
pub mod role_state;
pub mod snapshot_transfer;
pub mod trace;
pub mod write_tracker;

mod commit_notifier;
mod control;
mod election;
mod election_timer;
mod hard_state;
mod inputs;
mod install_snapshot;
mod invariants;
mod rate_limit;
mod read_index;
mod replication;
mod snapshot_state;
mod step_error;
#[cfg(test)]
mod test_access;
mod view;

use std::collections::VecDeque;

use crate::types::ids::{Index, NodeId, NodeInstance, Time, WriteNumber};
use crate::types::rng::Generators;

use self::conf_history::ConfHistory;
use self::election_timer::ElectionTimer;
use self::environment::Environment;
use self::event::{RaftEvent, Recipient, SuspectedViolation};
use self::leader_contact::LeaderContact;
use self::log::{Log, LogPosition};
use self::message::RaftMessage;
use self::progress::Progress;
use self::role_state::RoleState;
use self::snapshot_state::SnapshotState;
use self::trace::{RaftTrace, TraceLevel};
use self::write_tracker::WriteTracker;

pub use self::hard_state::{HardState, PersistedState, WriteBatch};
pub use self::inputs::RaftReady;
pub use self::step_error::StepError;

/// The settings of the algorithm.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The interval between heartbeats in microseconds.
    pub heartbeat_us: u64,
    /// The shortest and longest election timeout in microseconds.
    pub election_timeout_us: (u64, u64),
    /// Maximum rate at which this node sends snapshots, if there is a limit.
    pub snapshot_bytes_per_second: Option<u64>,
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
            environment: Environment::new(),
            random,
            events: VecDeque::new(),
        };
        raft.reset_election_timer(now);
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
        if !self.environment.append_bytes.contains_key(&to) {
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

    fn trace_step(&mut self, text: impl FnOnce() -> String) {
        self.trace(TraceLevel::Steps, || RaftTrace::Step(text()));
    }

    fn trace(&mut self, level: TraceLevel, event: impl FnOnce() -> RaftTrace) {
        if self.environment.trace_level >= level {
            let (term, role) = (self.hard_state.term, self.role());
            self.emit(RaftEvent::Trace { term, role, trace: event() });
        }
    }
}
