//! The replicated state of one node: the result of applying the client entries of the log.
//!
//! May use: `types`, `threads`, `api`.
//!
//! ```text
//!                                ┌── sessions: applied sequence numbers
//!                                ├── clients: applied numbers of remote clients
//!  committed entry ─► operation ─┼── ids: applied request ids
//!   (index, term)                └── new command ─► state machine ─► value
//!                                                                      │
//!     outcomes, for this node's own requests ◄── cached reply ◄────────┘
//! ```
//!
//! Each command is applied at most once (thesis §6.3). Duplicates are detected by the sequence
//! number in the session and by the request id, if the caller gave one. The decision is made when
//! the committed entry is applied, and depends on nothing but the log. All nodes that applied the
//! same log therefore have the same `AgreedState`, and a new leader needs no data from the old one.
//!
//! A remote client can change its node, so it generates an id for each command that has none. These
//! ids have their own table (`clients`), and displace no ids of users.
//!
//! # Expiry
//!
//! Sessions expire after a number of client entries, not after a time. Every client entry counts:
//! commands, duplicates, the opening and renewal of sessions, and entries that cannot be decoded.
//! Every entry that names a live session renews it, even a duplicate. A request id is forgotten
//! after a number of other ids.
//!
//! A command of an expired session is not applied. Entries are applied in log order, so a command
//! that was not applied before its session expired is never applied. A node that applies the expiry
//! itself knows these commands, and sends them again in a new session.
//!
//! Another attempt of a command may be applied, and its id forgotten, while this attempt is on its
//! way. So a command with an id carries an index that was committed while it was pending, and is
//! refused if it arrives too long after that (`request_ids`). If the request is still pending, its
//! node sends it again with a newer index.
//!
//! A remote client never changes this index. If a command with a generated id is late, or is an old
//! copy whose reply was dropped, the floor of its session rises above it. Its node then ends it with
//! `Unknown`, and the next command of the session does not wait for it.
//!
//! # Local data
//!
//! The state machine, the commit hooks and the list of this node's own sessions are local to the
//! node. They do not influence which commands are applied. A state machine with its own persistent
//! storage skips the entries that it has already applied (`applied`). On this node, the replies to
//! these entries have no value (`value_kept` is false). The same happens to replies whose value was
//! dropped to stay within `MAX_KEPT_BYTES`.
//!
//! # Snapshots
//!
//! A snapshot (`snapshot`) contains the complete `AgreedState` and the snapshot of the state
//! machine. It may come from another node and replace entries that were never applied here:
//!
//! - This node's own requests among these entries are answered from the sessions in the snapshot.
//!   If the session has expired since, the outcome of its open requests remains unknown.
//! - The commit hooks are not called for these entries.
//! - Values that the other node did not keep are missing here as well.
//!
//! # Modules
//!
//! - `agreed` decides which commands are applied, and `machine` passes them to the user's code.
//!   `ReplicatedState` connects the two. `own_sessions` reports the outcomes for this node.
//! - `sessions`, `request_ids` and `clients` detect duplicates, and `value_cache` keeps the values
//!   of their replies. `limits` contains their limits. `record_queue` stores the ids.
//! - `snapshot` encodes and decodes the `AgreedState`, and `reply_encoding` its replies. Their
//!   error is in `corrupt_snapshot`.
//! - `machine_digest` hashes the state machine, and `comparison` compares the digests of the nodes.
//! - `watches` keeps the queries that wait for a change, and shares their answers. `tick_requests`
//!   keeps the time that the state machine waits for.
//! - `legacy` has the rules for old logs and snapshots.

mod agreed;
mod clients;
mod comparison;
mod corrupt_snapshot;
mod legacy;
mod limits;
mod machine;
mod machine_digest;
mod own_sessions;
mod record_queue;
mod reply_encoding;
mod request_ids;
mod sessions;
mod snapshot;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod testing;
mod tick_requests;
pub(crate) mod value_cache;
mod watches;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;

use crate::api::config::CommitHook;
use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::reply::RequestResult;
use crate::api::request::StateQuery;
use crate::api::state_machine::StateMachine;
use crate::types::comparison_step::ComparisonStep;
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, NodeInstance, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::membership::Membership;
use crate::types::membership::versions::{MIN_FEATURE_LEVEL, has_repairs};
use crate::types::operation::{Command, Operation};

use self::agreed::{AgreedState, CachedReply};
use self::machine::{MachineHost, NotApplied};
use self::own_sessions::OwnSessions;

pub(crate) use comparison::{Comparison, Verdict};
pub(crate) use limits::{ReplyLimits, SESSION_SPAN, SESSION_WINDOW};
pub(crate) use machine_digest::{MachineDigest, NoDigest, initial_digest};
pub(crate) use own_sessions::SessionOutcome;

/// The signs that the state machine has another state than the log prescribes. Snapshots contain
/// them, so they stay with this state, also on another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateFaults {
    /// The number of the last client entry that the state machine could not decode, or 0.
    pub(crate) skipped_until: u64,
    /// The first comparison that has required a repair of this state, until one finds that it is the
    /// reference. It can also be an entry whose error no voter has confirmed.
    pub(crate) diverged_at: Option<Index>,
}

/// The state after the last applied entry, as far as the engine needs it.
#[derive(Debug, Default)]
pub(crate) struct AppliedState {
    /// The index of this entry.
    pub(crate) index: Index,
    /// The newest client entry.
    pub(crate) newest: Option<Entry>,
    /// Number of client entries since the last one of this node's session, or `None` if no session
    /// is open.
    pub(crate) session_age: Option<u64>,
    /// This node's session and its floor.
    pub(crate) session_floor: Option<(Index, u64)>,
    /// The cluster time of the last tick, in microseconds.
    pub(crate) time_us: u64,
    /// The cluster time at which the state machine needs a tick, in microseconds.
    pub(crate) next_tick_us: Option<u64>,
    /// Number of the last ticks that the state machine has not requested.
    pub(crate) unrequested_ticks: u64,
    /// Number of client entries that were ever applied.
    pub(crate) client_entries: u64,
    pub(crate) faults: StateFaults,
    /// The newest comparison of the states.
    pub(crate) comparison: Option<Arc<Comparison>>,
    /// See `MachineHost::contains`.
    pub(crate) machine_index: Index,
    /// Whether a snapshot must follow at once, to save the faults.
    pub(crate) needs_snapshot: bool,
}

/// The replicated state together with the local data of this node.
pub(crate) struct ReplicatedState {
    state: AgreedState,
    own: OwnSessions,
    pub(crate) machine: MachineHost,
    /// The feature level of the cluster at the last applied entry. It comes from the membership.
    feature_level: u32,
    /// `Membership::created_us` at the last applied entry.
    cluster_created_us: u64,
    /// The newest comparison, unless a snapshot was restored since.
    comparison: Option<Arc<Comparison>>,
    /// The outcomes of the batch that has ended with a doubt (`MachineHost::find_doubt`).
    pub(crate) held_outcomes: Vec<SessionOutcome>,
    /// The first skipped command that no snapshot covers.
    unsaved_skip: Option<Index>,
    /// Whether the program version has risen after the last snapshot.
    has_unsaved_rise: bool,
    /// The commands that an operator skips on all nodes (`kontiki skip`). They are no faults.
    pub(crate) operator_skips: Vec<(Index, Term)>,
    /// The index of the last snapshot, and the faults in it.
    last_snapshot: (Index, StateFaults),
    limits: ReplyLimits,
}

impl ReplicatedState {
    /// Creates the state before the first entry. Only the outcomes of requests of `own_instance`
    /// are reported. `node_name` is passed to the commit hooks.
    pub fn new(
        node_name: &str,
        own_instance: NodeInstance,
        state_machine: Option<Box<dyn StateMachine>>,
        commit_hooks: Vec<CommitHook>,
    ) -> ReplicatedState {
        let limits = ReplyLimits::default();
        ReplicatedState {
            state: AgreedState::new(&limits),
            own: OwnSessions::new(own_instance),
            machine: MachineHost::new(node_name, state_machine, commit_hooks),
            feature_level: MIN_FEATURE_LEVEL,
            cluster_created_us: 0,
            comparison: None,
            held_outcomes: Vec::new(),
            unsaved_skip: None,
            has_unsaved_rise: false,
            operator_skips: Vec::new(),
            last_snapshot: Default::default(),
            limits,
        }
    }

    /// Applies a committed client entry, which must be the next one in the log. Adds the outcomes
    /// of this node's own requests to `outcomes`.
    pub fn apply(
        &mut self,
        index: Index,
        term: Term,
        payload: &Bytes,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        self.advance(index, term);
        self.state.client_entries += 1;
        match Operation::decode(payload) {
            Some(Operation::Command(command)) => self.apply_command(payload, &command, outcomes),
            Some(Operation::Open(instance)) => self.state.open(instance, &mut self.own, outcomes),
            Some(Operation::Renew { session, floor }) => {
                self.state.renew(session, floor, &self.own, outcomes);
            }
            Some(Operation::Comparison(step)) => self.apply_comparison_step(step),
            // No node writes such an entry, and all nodes ignore it.
            None => {}
        }
        self.state.expire(&self.own, outcomes);
    }

    #[inline]
    fn advance(&mut self, index: Index, term: Term) {
        self.state.advance(index, term);
        // The state machine must keep its initial state until the snapshot of the first entry exists.
        if index == Index(2) {
            self.on_program_version(0);
        }
    }

    /// Lets the state machine migrate its state if the version has risen at the current entry.
    #[cold]
    fn on_program_version(&mut self, old: u32) {
        let new = self.state.program_version;
        if new > old && self.machine.has_machine() {
            self.machine.set_program_version(new);
            self.machine.on_program_version(old, new, self.state.applied);
            self.has_unsaved_rise = true;
        }
    }

    fn apply_command(
        &mut self,
        payload: &Bytes,
        command: &Command<'_>,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        let level = self.feature_level;
        let Some(new) = self.state.admit(payload, command, level, &self.own, outcomes) else {
            return;
        };
        if self.operator_skips.contains(&(self.state.applied, self.state.term)) {
            let reply = self.machine.on_operator_skip(self.state.applied);
            return self.state.complete(new, command, Some(reply), outcomes);
        }
        let entry = self.state.newest.as_mut().expect("the command was admitted");
        entry.set_cluster_created(self.cluster_created_us);
        let output = match self.machine.apply(entry, command.is_checked) {
            Ok(output) => output,
            Err(NotApplied::Failed) => return,
            Err(NotApplied::Skipped(reply)) => {
                self.state.faults.skipped_until = self.state.client_entries;
                self.unsaved_skip.get_or_insert(self.state.applied);
                Some(reply)
            }
        };
        self.machine.call_commit_hooks(entry);
        self.state.complete(new, command, output, outcomes);
    }

    /// Starts or continues a comparison, and records the verdict for this node.
    #[cold]
    fn apply_comparison_step(&mut self, step: ComparisonStep) {
        match (step, &mut self.comparison) {
            (ComparisonStep::Start(start), comparison) => {
                let new = Comparison::new(self.state.applied, self.state.term, start.order);
                *comparison = Some(Arc::new(new));
            }
            (ComparisonStep::Report(report), Some(current)) if current.index == report.index => {
                Arc::make_mut(current).add(report);
            }
            (ComparisonStep::Close(index), Some(current)) if current.index == index => {
                Arc::make_mut(current).close();
            }
            _ => return,
        }
        let Some(comparison) = &self.comparison else { return };
        let node_id = self.own.instance().node_id;
        if comparison.needs_repair(node_id) {
            self.state.faults.diverged_at.get_or_insert(comparison.index);
        } else if comparison.confirms(self.own.instance()) {
            self.state.faults.diverged_at.take_if(|since| *since <= comparison.index);
        }
    }

    /// Records that the outcome of this entry may be wrong. A later comparison decides.
    pub fn mark_wrong(&mut self, index: Index) {
        self.state.faults.diverged_at = Some(index);
    }

    /// See `MachineHost::find_doubt`.
    #[inline]
    pub fn find_doubt(&mut self) -> Option<String> {
        self.machine.find_doubt(!has_repairs(self.feature_level))
    }

    /// Drops the verdict that this state needs a repair, because the repair is impossible.
    pub fn keep_state(&mut self) {
        self.state.faults.diverged_at = None;
        self.comparison = None;
    }

    /// Applies a committed entry that is internal to the protocol. It must be the next one in the
    /// log.
    pub fn apply_internal(&mut self, index: Index, term: Term, entry: &InternalEntry) {
        self.advance(index, term);
        match entry {
            InternalEntry::Members(members) => {
                let old =
                    std::mem::replace(&mut self.state.program_version, members.versions.program);
                if index > Index(1) {
                    self.on_program_version(old);
                }
                self.set_members(members);
                if index == Index(1) && legacy::starts_without_old_formats(members) {
                    self.machine.on_new_cluster();
                }
            }
            InternalEntry::Tick(time_us) => {
                self.state.time_us = self.state.time_us.max(*time_us);
                self.machine.on_tick(self.state.time_us, index);
            }
            InternalEntry::Restored(time_us) => {
                // The operator has chosen this state.
                self.state.faults.diverged_at = None;
                self.machine.on_cluster_restore(*time_us, index);
            }
            InternalEntry::Empty | InternalEntry::Liveness(_) | InternalEntry::Tagged(_) => {}
        }
    }

    /// Adopts the membership of the last applied entry or of the restored snapshot.
    pub fn set_members(&mut self, members: &Membership) {
        self.feature_level = members.versions.features;
        self.cluster_created_us = members.created_us;
        self.machine.set_token_base(members.token_base);
    }

    /// Answers the query with this number from the current state. Returns `None` if it waits for a
    /// change. The caller must have checked that enough entries are applied for a linearizable read.
    ///
    /// Without a state machine, the answer is the value of the newest command.
    pub fn answer(&mut self, number: u64, query: &StateQuery) -> Option<RequestResult> {
        let at = self.applied_entry();
        match query {
            StateQuery::Json(_) | StateQuery::Watch(_) if !self.machine.has_machine() => {
                let newest = self.state.newest.as_ref().map(Entry::to_output);
                Some(Ok(machine::reply(at, newest.unwrap_or(Output::Json(Value::Null)))))
            }
            StateQuery::Json(json) => self.machine.query(json, at),
            StateQuery::Watch(json) => self.machine.watch(number, json, at),
            StateQuery::Id(id) => Some(self.state.lookup(id)),
            StateQuery::Bootstrap => Some(Ok(machine::reply(at, Output::Json(Value::Null)))),
            StateQuery::Function(reader) | StateQuery::Condition(reader) => {
                self.machine.read(&**reader, at).map(Ok)
            }
        }
    }

    /// Returns the index and the term of the last applied entry.
    pub fn applied_entry(&self) -> (Index, Term) {
        (self.state.applied, self.state.term)
    }

    /// Returns the index of the last applied entry, internal entries included.
    pub fn applied(&self) -> Index {
        self.state.applied
    }

    pub fn summary(&self) -> AppliedState {
        let session = self.own.newest();
        AppliedState {
            index: self.state.applied,
            newest: self.state.newest.clone(),
            session_age: session.and_then(|session| self.state.session_age(session)),
            session_floor: session.and_then(|it| Some((it, self.state.sessions.floor(it)?))),
            time_us: self.state.time_us,
            next_tick_us: self.machine.tick_requests().next_us(),
            unrequested_ticks: self.machine.tick_requests().unrequested(),
            client_entries: self.state.client_entries,
            faults: self.state.faults,
            comparison: self.comparison.clone(),
            machine_index: self.machine.contains(),
            needs_snapshot: self.needs_snapshot(),
        }
    }

    /// Returns whether a restart would lose a fault, because it would not apply its cause again:
    ///
    /// - The state machine has stored an index after a skipped command.
    /// - The last snapshot covers the start of a comparison, but not its verdict.
    /// - The last snapshot marks this state as diverged, and would pass this on to a new member.
    ///
    /// A snapshot also follows a command that an operator skips, because a new member would apply it.
    /// A rise of the program version needs one too, because the next version may lack its migration.
    fn needs_snapshot(&self) -> bool {
        let (saved_at, saved) = self.last_snapshot;
        let verdict =
            self.state.faults.diverged_at.filter(|index| Some(*index) != saved.diverged_at);
        self.has_unsaved_rise
            || self.unsaved_skip.is_some_and(|index| self.machine.stored() >= index)
            || verdict.is_some_and(|index| index <= saved_at)
            || saved.diverged_at.is_some() && self.state.faults.diverged_at.is_none()
            || self.operator_skips.iter().any(|(it, _)| saved_at < *it && *it <= self.state.applied)
    }

    /// Returns the pieces of a snapshot of the current state, without that of the state machine.
    pub fn encode(&self) -> Vec<Bytes> {
        snapshot::encode(&self.state, self.machine.has_machine())
    }

    /// Records that a snapshot of the current state has started, or was restored.
    pub fn on_snapshot(&mut self) {
        self.unsaved_skip = None;
        self.has_unsaved_rise = false;
        self.last_snapshot = (self.state.applied, self.state.faults);
    }

    /// Replaces the state with a snapshot, which must not be older. It may cover entries that this
    /// node has not applied. Adds the outcomes of this node's own requests to `outcomes`, including
    /// outcomes that were already reported.
    ///
    /// `state` may contain any bytes: a state that no log can produce is refused. The state machine
    /// is not restored if it has already applied all entries that the snapshot covers.
    /// `machine_state` is `None` if the state machine has stored its state itself. The commit hooks
    /// are not called for the entries that were not applied.
    ///
    /// The replicated state does not change on an error. If the error comes from the state machine,
    /// its state is unknown and the node must stop.
    pub fn restore(
        &mut self,
        state: &[u8],
        machine_state: Option<&mut dyn io::Read>,
        outcomes: &mut Vec<SessionOutcome>,
    ) -> Result<(), BoxError> {
        let (state, has_machine) = snapshot::decode(state, &self.limits)?;
        let AgreedState { applied, term, .. } = self.state;
        let is_current = (state.applied, state.term) == (applied, term);
        if !is_current && (state.applied <= applied || state.term < term) {
            let (index, snapshot_term) = (state.applied, state.term);
            let current = format!("this node has applied entry {applied} of term {term}");
            return Err(format!(
                "the snapshot ends with entry {index} of term {snapshot_term}, but {current}"
            )
            .into());
        }
        self.machine.restore(state.applied, has_machine, machine_state)?;
        self.machine.set_program_version(state.program_version);
        (self.state, self.comparison) = (state, None);
        self.on_snapshot();
        self.state.report_own_outcomes(&mut self.own, outcomes);
        Ok(())
    }
}
