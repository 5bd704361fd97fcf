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
//! - `sessions`, `request_ids` and `clients` detect duplicates, and `value_cache` keeps the values
//!   of their replies. `limits` contains their limits. `record_queue` stores the ids, and
//!   `fingerprint` distinguishes a retry from another command with its id.
//! - `snapshot` encodes and decodes the `AgreedState`, and `reply_encoding` its replies. Their
//!   error is in `corrupt_snapshot`.
//! - `machine_digest` hashes the state machine, and `comparison` compares the digests of the nodes.
//! - `watches` keeps the queries that wait for a change, and `tick_requests` the time that the state
//!   machine waits for.
//! - `legacy` has the rules for the entries of old logs.

mod clients;
mod comparison;
mod corrupt_snapshot;
mod fingerprint;
mod legacy;
mod limits;
mod machine_digest;
mod record_queue;
mod reply_encoding;
mod request_ids;
mod sessions;
mod snapshot;
#[cfg(test)]
pub(crate) mod testing;
mod tick_requests;
pub(crate) mod value_cache;
mod watches;

use std::collections::VecDeque;
use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use log::Level;
use serde_json::Value;

use crate::api::client::{RawReply, RequestResult, StateReader};
use crate::api::config::CommitHook;
use crate::api::entry::Entry;
use crate::api::error::{BoxError, RequestError};
use crate::api::state_machine::sealed::Internal;
use crate::api::state_machine::{StateMachine, StateView, Undecodable, kind_of};
use crate::api::status::Liveness;
use crate::threads::callback_guard::{Callback, CallbackMonitor};
use crate::threads::program_log::{self, Fields};
use crate::types::command_number::CommandNumber;
use crate::types::encoding::content::without_mark;
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, NodeInstance, Term};
use crate::types::limit::Limit;
use crate::types::liveness::LivenessChange;
use crate::types::membership::versions::MIN_FEATURE_LEVEL;
use crate::types::operation::{Command, DigestReport, Operation};

use self::clients::{Clients, NumberCheck};
use self::fingerprint::Fingerprint;
use self::request_ids::{HashedId, RequestIds};
use self::sessions::{SeqCheck, Sessions};
use self::tick_requests::TickRequests;
use self::value_cache::{ValueCache, ValueRef};
use self::watches::Watches;

pub(crate) use comparison::{Comparison, Verdict};
pub(crate) use limits::{ReplyLimits, SESSION_SPAN, SESSION_WINDOW};
pub(crate) use machine_digest::MachineDigest;

/// The outcome of a request that this node sent since its last start.
#[derive(Clone, Debug)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) enum SessionOutcome {
    /// This node has a session. It may have been opened by an earlier request.
    Opened { session: Index },
    /// The command was applied. If its request id was applied before, this is the reply to the
    /// first command with that id.
    Replied {
        session: Index,
        /// The sequence number of the command.
        seq: u64,
        reply: RawReply,
    },
    /// The command is never applied, because the other command in the entry `first` has its id.
    IdInUse { session: Index, seq: u64, first: Index },
    /// The entry was not applied, because its predecessor is missing, its sequence number is too far
    /// above the floor, or its id may have been forgotten. A later entry with the same number may
    /// still be applied.
    Refused {
        session: Index,
        /// The sequence number of the command.
        seq: u64,
        /// The entry.
        index: Index,
        /// Whether its id may have been forgotten.
        is_late: bool,
    },
    /// A renewal has raised the floor just above a command that was not applied, and never will be.
    /// If the command is pending, the leader has refused it (`operation::refusal`).
    Skipped { session: Index, seq: u64 },
    /// The session has expired. Its commands without an earlier `Replied` are not applied any more.
    /// Reported when the session expires, and again for each later command of it.
    Expired {
        session: Index,
        /// Whether each applied command of the session, from its floor on, was reported as
        /// `Replied`. All others then have no effect, now or later. This is true if the session has
        /// expired in the entry that was just applied. Earlier snapshots hide no command, because
        /// they contain the replies of the session.
        has_all_replies: bool,
    },
}

/// The signs that the state machine has another state than the log prescribes. Snapshots contain
/// them, so they stay with this state, also on another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateFaults {
    /// The number of the last client entry that the state machine could not decode, or 0.
    pub(crate) skipped_until: u64,
    /// The comparison in which this state differed from the majority, until one finds it equal.
    pub(crate) diverged_at: Option<Index>,
}

/// A cached reply. The value is stored separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CachedReply {
    /// Index of the entry. `NonZeroU64` makes `Option<CachedReply>` as small as `CachedReply`.
    index: NonZeroU64,
    term: Term,
    value: ValueRef,
}

/// The table that remembers a new command, and its key there.
#[derive(Clone, Copy)]
enum CommandKey<'a> {
    /// Only its session remembers it.
    None,
    Id(HashedId<'a>),
    Number(CommandNumber),
}

/// The result of checking the request id of a command.
enum IdCheck<'a> {
    New(CommandKey<'a>),
    /// A command with this id was applied. If it was another one, the value is `ID_IN_USE`.
    Replied(CachedReply),
    /// The id may have been forgotten. The node can repeat the command with a newer index.
    Late,
    /// The command of a remote client may have been applied, and cannot be applied from now on.
    Stale,
}

/// The replicated state together with the local data of this node.
pub(crate) struct ReplicatedState {
    state: AgreedState,
    /// The feature level of the cluster at the last applied entry. It comes from the membership.
    feature_level: u32,
    /// `Membership::created_us` at the last applied entry.
    cluster_created_us: u64,
    node_name: String,
    own_instance: NodeInstance,
    /// The sessions that were last reported as `Opened`, newest first, at most `MAX_OWN_SESSIONS`.
    /// A late command of one of them is recognized as this node's own.
    own_sessions: VecDeque<Index>,
    state_machine: Option<Box<dyn StateMachine>>,
    /// Why the state machine cannot apply further entries.
    failure: Option<String>,
    /// Index of the last entry that the state machine had applied when it was created.
    machine_applied_index: u64,
    commit_hooks: Vec<CommitHook>,
    /// The callback that is currently running, if any.
    callback_monitor: Arc<CallbackMonitor>,
    /// Number of commands with an `Output::Error` since the last call of `take_codec_failures`.
    codec_failures: u64,
    /// The newest comparison, unless a snapshot was restored since.
    comparison: Option<Arc<Comparison>>,
    /// The first skipped command that no snapshot covers.
    unsaved_skip: Option<Index>,
    /// The index of the last snapshot, and the faults in it.
    last_snapshot: (Index, StateFaults),
    /// Whether this node has warned that `persist` does not store its index.
    has_warned_of_persist: bool,
    tick_requests: TickRequests,
    watches: Watches,
    /// Whether a snapshot was restored since the watches were last checked.
    is_restored: bool,
    limits: ReplyLimits,
}

/// Number of own sessions to remember.
const MAX_OWN_SESSIONS: Limit<usize> = Limit::new(64, 1..=2);

const SNAPSHOT_WITHOUT_MACHINE: &str = "the snapshot comes from a node without a state \
     machine, but this node has one: all nodes must use the same state machine";
const NODE_WITHOUT_MACHINE: &str = "the snapshot comes from a node with a state machine, \
     but this node has none: all nodes must use the same state machine";

/// The part that is the same on all nodes at the same index. Only the faults and the values of
/// replies can differ. Values are missing on a node whose state machine had already applied the
/// commands, and the keys of a `HashMap` in them can have any order.
struct AgreedState {
    /// Index of the last applied entry of any kind.
    applied: Index,
    term: Term,
    /// The lowest program version among the members.
    program_version: u32,
    /// The cluster time of the last tick, in microseconds.
    time_us: u64,
    /// Number of client entries applied. Sessions expire by this count.
    client_entries: u64,
    faults: StateFaults,
    /// The last command that was applied, or on which the state machine has failed.
    newest: Option<Entry>,
    sessions: Sessions,
    ids: RequestIds,
    clients: Clients,
    values: ValueCache,
}

impl AgreedState {
    fn new(limits: &ReplyLimits) -> AgreedState {
        AgreedState {
            applied: Index(0),
            term: Term(0),
            program_version: 0,
            time_us: 0,
            client_entries: 0,
            faults: StateFaults::default(),
            newest: None,
            sessions: Sessions::new(limits),
            ids: RequestIds::new(limits.max_ids),
            clients: Clients::new(limits),
            values: ValueCache::new(limits.max_kept_bytes),
        }
    }

    /// Moves to the next entry. Panics if `index` does not follow the last one or `term` decreases.
    fn advance(&mut self, index: Index, term: Term) {
        assert!(
            index == self.applied.next() && term >= self.term,
            "entry {index} of term {term} does not follow entry {} of term {}",
            self.applied,
            self.term
        );
        self.applied = index;
        self.term = term;
    }

    /// Makes the command in the current entry the newest one.
    fn set_newest(&mut self, payload: &Bytes, command: &Command<'_>, feature_level: u32) {
        let payload = payload.clone();
        // Dropping the previous entry first lets the compiler build the new one in its place.
        self.newest = None;
        let (id, value) = (command.id_range.clone(), command.value_range.clone());
        let entry = Entry::from_parts(self.applied.0, self.term.0, payload, id, value);
        let entry = entry.with_program_version(self.program_version);
        let is_validated = legacy::validates_commands(feature_level);
        let entry = entry.with_checks(is_validated, legacy::decodes_exactly(feature_level));
        self.newest = Some(entry.with_feature_level(feature_level));
    }

    /// Decides by its request id whether the command in the current entry is applied.
    #[inline(always)]
    fn check_id<'a>(
        &mut self,
        payload: &[u8],
        command: &Command<'a>,
        feature_level: u32,
    ) -> IdCheck<'a> {
        let Some(id) = command.id else { return IdCheck::New(CommandKey::None) };
        if legacy::has_client_table(feature_level)
            && let Some(number) = CommandNumber::parse(id)
        {
            return self.check_number(id, number, command.since);
        }
        let id = self.ids.hash(id);
        let value = || without_mark(&payload[command.value_range.clone()]);
        let differs = |first| first != Fingerprint::of(value());
        match self.ids.find_record(id) {
            Some(first) if first.fingerprint().is_some_and(differs) => {
                IdCheck::Replied(CachedReply { value: ValueRef::ID_IN_USE, ..first.reply })
            }
            Some(first) => IdCheck::Replied(first.reply),
            None if command.since.is_some_and(|since| self.ids.is_late(since)) => IdCheck::Late,
            None => IdCheck::New(CommandKey::Id(id)),
        }
    }

    /// Like `check_id`, for a generated id.
    fn check_number(
        &mut self,
        id: &str,
        number: CommandNumber,
        since: Option<Index>,
    ) -> IdCheck<'static> {
        let new = IdCheck::New(CommandKey::Number(number));
        // A command that was sent before the first use of `clients` may be in `ids`. This is also
        // possible if its client is known, because a delayed earlier command may have added it.
        let first_use = self.clients.mark_used(self.applied);
        let is_older = since.is_none_or(|since| since < first_use);
        let is_stale = match self.clients.check(number) {
            NumberCheck::Follows if !is_older => return new,
            NumberCheck::Follows => false,
            NumberCheck::Replied(cached) => return IdCheck::Replied(cached),
            NumberCheck::Stale => true,
            NumberCheck::UnknownClient => since.is_some_and(|since| self.clients.is_late(since)),
        };
        match self.ids.find(self.ids.hash(id)) {
            Some(cached) => IdCheck::Replied(cached),
            None if is_stale => IdCheck::Stale,
            None if is_older && since.is_some_and(|it| self.ids.is_late(it)) => IdCheck::Stale,
            None => new,
        }
    }

    /// Keeps the output of the command that was just applied, and remembers its request id.
    fn cache_reply(
        &mut self,
        key: CommandKey<'_>,
        may_use_spare_room: bool,
        output: Option<&Output>,
    ) -> CachedReply {
        let cached = CachedReply {
            index: NonZeroU64::new(self.applied.0).expect("the log starts at index 1"),
            term: self.term,
            value: output.map_or(ValueRef::NOT_KEPT, |output| self.values.keep(output)),
        };
        match key {
            CommandKey::None => {}
            CommandKey::Id(id) => {
                let entry = self.newest.as_ref().expect("a command was applied");
                let fingerprint = legacy::has_fingerprints(entry.feature_level())
                    .then(|| Fingerprint::of(entry.bytes()));
                self.ids.remember(id, cached, fingerprint, may_use_spare_room, &mut self.values)
            }
            CommandKey::Number(number) => self.clients.remember(number, cached, &mut self.values),
        }
        cached
    }

    fn reply(&self, cached: CachedReply) -> RawReply {
        reply(cached.index.get(), cached.term, self.values.output(cached.value))
    }

    /// Returns the outcome of the command that has this reply in its session.
    fn outcome(&self, session: Index, seq: u64, cached: CachedReply) -> SessionOutcome {
        match cached.value {
            ValueRef::ID_IN_USE => {
                SessionOutcome::IdInUse { session, seq, first: Index(cached.index.get()) }
            }
            _ => SessionOutcome::Replied { session, seq, reply: self.reply(cached) },
        }
    }
}

#[inline(always)] // for the same reason as `RawReply::new`
fn reply(index: u64, term: Term, output: Option<Output>) -> RawReply {
    RawReply::new(index, term.0, output)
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
        ReplicatedState::with_limits(
            node_name,
            own_instance,
            state_machine,
            commit_hooks,
            &ReplyLimits::default(),
        )
    }

    /// Like `new`, with other limits for tests and simulations.
    pub fn with_limits(
        node_name: &str,
        own_instance: NodeInstance,
        state_machine: Option<Box<dyn StateMachine>>,
        commit_hooks: Vec<CommitHook>,
        limits: &ReplyLimits,
    ) -> ReplicatedState {
        ReplicatedState {
            state: AgreedState::new(limits),
            feature_level: MIN_FEATURE_LEVEL,
            cluster_created_us: 0,
            node_name: node_name.to_string(),
            own_instance,
            own_sessions: VecDeque::new(),
            machine_applied_index: state_machine
                .as_ref()
                .map_or(0, |state_machine| state_machine.applied()),
            state_machine,
            failure: None,
            commit_hooks,
            callback_monitor: Arc::default(),
            codec_failures: 0,
            comparison: None,
            unsaved_skip: None,
            last_snapshot: Default::default(),
            has_warned_of_persist: false,
            tick_requests: TickRequests::default(),
            watches: Watches::default(),
            is_restored: false,
            limits: limits.clone(),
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
        self.state.advance(index, term);
        self.state.client_entries += 1;
        let client_entry = self.state.client_entries;
        match Operation::decode(payload) {
            Some(Operation::Command(command)) => self.apply_command(payload, &command, outcomes),
            Some(Operation::Open(instance)) => self.open(instance, outcomes),
            Some(Operation::Renew { session, floor }) => {
                let AgreedState { sessions, values, .. } = &mut self.state;
                let last = floor.checked_sub(1);
                let skipped = last.filter(|seq| sessions.awaits(session, self.own_instance, *seq));
                outcomes.extend(skipped.map(|seq| SessionOutcome::Skipped { session, seq }));
                sessions.renew(session, floor, client_entry, values);
            }
            Some(Operation::Compare) => {
                self.comparison = Some(Arc::new(Comparison::new(index, term, payload)));
            }
            Some(Operation::Digest(report)) => self.add_digest(report),
            // No node writes such an entry, and all nodes ignore it.
            None => {}
        }
        let AgreedState { sessions, values, .. } = &mut self.state;
        for session in sessions.expire(client_entry, values) {
            self.report_expired(session, true, outcomes);
        }
    }

    /// Adds a report to its comparison, and records the verdict of the majority for this node.
    fn add_digest(&mut self, report: DigestReport) {
        let Some(comparison) = self.comparison.as_mut().filter(|it| it.index == report.index)
        else {
            return;
        };
        Arc::make_mut(comparison).add(report);
        match comparison.verdict(self.own_instance.node_id) {
            Verdict::Equal => self.state.faults.diverged_at = None,
            Verdict::Different if comparison.is_conclusive() => {
                self.state.faults.diverged_at = Some(comparison.index);
            }
            Verdict::Different | Verdict::Unchecked => {}
        }
    }

    /// Returns the newest comparison of the states.
    pub fn comparison(&self) -> Option<&Arc<Comparison>> {
        self.comparison.as_ref()
    }

    pub fn faults(&self) -> StateFaults {
        self.state.faults
    }

    /// Returns whether a restart would lose a fault, because it would not apply its cause again:
    ///
    /// - The state machine has stored an index after a skipped command.
    /// - The last snapshot covers the start of a comparison, but not its verdict.
    pub fn needs_snapshot(&self) -> bool {
        let skip = self.unsaved_skip.zip(self.state_machine.as_ref());
        let (saved_at, saved) = self.last_snapshot;
        let verdict =
            self.state.faults.diverged_at.filter(|index| Some(*index) != saved.diverged_at);
        skip.is_some_and(|(index, machine)| machine.applied() >= index.0)
            || verdict.is_some_and(|index| index <= saved_at)
    }

    /// Skips a committed entry that is internal to the protocol. It must be the next one in the
    /// log.
    pub fn skip(&mut self, index: Index, term: Term) {
        self.state.advance(index, term);
    }

    /// Sets the lowest program version among the members, according to the last skipped entry.
    pub fn set_program_version(&mut self, program_version: u32) {
        self.state.program_version = program_version;
    }

    /// Sets the feature level, according to the last skipped entry or the restored snapshot.
    pub fn set_feature_level(&mut self, feature_level: u32) {
        self.feature_level = feature_level;
    }

    /// Sets the time at which the cluster was created, like `set_feature_level`.
    pub fn set_cluster_created(&mut self, unix_time_us: u64) {
        self.cluster_created_us = unix_time_us;
    }

    /// Sets the cluster time, according to the last skipped entry, and notifies the state machine.
    pub fn tick(&mut self, time_us: u64) {
        self.state.time_us = self.state.time_us.max(time_us);
        let index = self.state.applied.0;
        if index <= self.machine_applied_index {
            return;
        }
        self.tick_requests.on_tick();
        if let Some(state_machine) = &mut self.state_machine {
            let _call = self.callback_monitor.enter(Callback::Tick, index);
            state_machine.on_tick(Duration::from_micros(self.state.time_us), index);
            if self.tick_requests.has_missed_inner_machine() {
                let text = format_args!(
                    "the state machine does not forward `on_tick` to `Shared`, so no key, lease or \
                     delay ends. Forward it, or use `Shared::with`"
                );
                program_log::write(Level::Error, &self.node_name, text, Fields::default());
            }
        }
    }

    /// Notifies the state machine that the last skipped entry marks the restore of the cluster.
    pub fn on_cluster_restore(&mut self, unix_time_us: u64) {
        let index = self.state.applied.0;
        if let Some(state_machine) =
            self.state_machine.as_mut().filter(|_| index > self.machine_applied_index)
        {
            let _call = self.callback_monitor.enter(Callback::ClusterRestore, index);
            state_machine.on_cluster_restore(Duration::from_micros(unix_time_us));
        }
    }

    /// Keeps the requests for ticks that a later `read_next_tick` would miss. Follows each entry.
    pub fn follow_next_tick(&mut self) {
        self.tick_requests.read_inner();
        if self.tick_requests.is_undecided() {
            self.read_next_tick();
        }
    }

    /// Asks the state machine when it needs its next tick.
    pub fn read_next_tick(&mut self) {
        if let Some(state_machine) = &self.state_machine {
            let _call = self.callback_monitor.enter(Callback::NextTick, self.state.applied.0);
            self.tick_requests.set(state_machine.next_tick());
        }
    }

    pub fn tick_requests(&self) -> &TickRequests {
        &self.tick_requests
    }

    /// Returns the cluster time of the last tick, in microseconds.
    pub fn time_us(&self) -> u64 {
        self.state.time_us
    }

    /// Answers a query, given as JSON, from the current state: with the result of the state
    /// machine, or with the value of the newest command if there is no state machine. The caller
    /// must have checked that enough entries are applied for a linearizable read.
    pub fn query(&self, query: &[u8]) -> Result<RawReply, RequestError> {
        let output = match &self.state_machine {
            Some(state_machine) => {
                let query =
                    serde_json::from_slice(query).map_err(|error| RequestError::Invalid {
                        reason: format!("the query is not valid JSON: {error}"),
                    })?;
                let _call = self.callback_monitor.enter(Callback::Query, self.state.applied.0);
                let answer = state_machine.read(&query, false, Internal(()));
                let answer =
                    answer.map_err(|it| RequestError::Invalid { reason: it.to_string() })?;
                answer.unwrap_or(Output::Json(Value::Null))
            }
            None => self.newest().map_or(Output::Json(Value::Null), Entry::to_output),
        };
        Ok(reply(self.state.applied.0, self.state.term, Some(output)))
    }

    /// Answers the watch with this number, or keeps it for `wake_watches` as long as the caller
    /// keeps `query`.
    pub fn watch(&mut self, number: u64, query: &Arc<[u8]>) -> Option<RequestResult> {
        let Some(state_machine) = &self.state_machine else { return Some(self.query(query)) };
        let (index, term) = self.applied_entry();
        let _call = self.callback_monitor.enter(Callback::Query, index.0);
        let parsed = serde_json::from_slice(query).map_err(BoxError::from);
        match parsed.and_then(|query| state_machine.read(&query, true, Internal(()))) {
            Ok(Ok(answer)) => Some(Ok(reply(index.0, term, Some(answer)))),
            Ok(Err(topic)) => {
                self.watches.add(topic, number, query);
                None
            }
            Err(error) => Some(Err(RequestError::Invalid { reason: error.to_string() })),
        }
    }

    /// Checks the watches whose topics have changed, and adds their answers to `results`.
    pub fn wake_watches(&mut self, results: &mut Vec<(u64, RequestResult)>) {
        let Some(state_machine) = &mut self.state_machine else { return };
        let call = self.callback_monitor.enter(Callback::Query, self.state.applied.0);
        let mut topics = state_machine.take_changes();
        drop(call);
        if std::mem::take(&mut self.is_restored) {
            topics = self.watches.topics();
        }
        for (number, query) in self.watches.take(topics) {
            results.extend(self.watch(number, &query).map(|result| (number, result)));
        }
    }

    /// Lets a function read the state machine. Returns `None` if the function has no answer yet. The
    /// function stores its answer itself.
    pub fn read(&self, reader: &dyn StateReader) -> Option<RawReply> {
        let has_answer = self.state_machine.as_ref().is_none_or(|state_machine| {
            let _call = self.callback_monitor.enter(Callback::Query, self.state.applied.0);
            reader.read(&**state_machine)
        });
        let no_value = Some(Output::Json(Value::Null));
        has_answer.then(|| reply(self.state.applied.0, self.state.term, no_value))
    }

    /// Returns why the state machine could not apply the last entry, if it returned an error. No
    /// further entries may be applied in this case.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns the reply to the command with this request id, if it is still remembered.
    pub fn lookup(&self, id: &str) -> Result<RawReply, RequestError> {
        let AgreedState { ids, clients, .. } = &self.state;
        let cached = match CommandNumber::parse(id).map(|number| clients.check(number)) {
            Some(NumberCheck::Replied(cached)) => Some(cached),
            _ => ids.find(ids.hash(id)),
        };
        match cached {
            Some(cached) => Ok(self.state.reply(cached)),
            None => Err(RequestError::NotFound { id: id.to_string() }),
        }
    }

    /// Returns the monitor of the callback that is currently running.
    pub fn callback_monitor(&self) -> &Arc<CallbackMonitor> {
        &self.callback_monitor
    }

    /// Returns the number of codec failures since the last call. These are commands that a typed
    /// state machine could not decode, and replies that it could not encode.
    pub fn take_codec_failures(&mut self) -> u64 {
        std::mem::take(&mut self.codec_failures)
    }

    /// Returns the last command that was applied, or on which the state machine has failed.
    pub fn newest(&self) -> Option<&Entry> {
        self.state.newest.as_ref()
    }

    /// Returns the index and the term of the last applied entry.
    pub fn applied_entry(&self) -> (Index, Term) {
        (self.state.applied, self.state.term)
    }

    /// Returns the index of the last applied entry, internal entries included.
    pub fn applied(&self) -> Index {
        self.state.applied
    }

    /// Returns the index of the last entry that the state machine had applied when it was created.
    /// It does not receive entries up to this index again. Returns 0 without a state machine.
    pub fn machine_applied_index(&self) -> u64 {
        self.machine_applied_index
    }

    /// Returns the number of client entries applied.
    pub fn client_entries(&self) -> u64 {
        self.state.client_entries
    }

    /// Returns the number of client entries since the last one that used this session, or `None`
    /// if the session is not live. A session expires when this number exceeds `SESSION_SPAN`.
    pub fn session_age(&self, session: Index) -> Option<u64> {
        let last_used = self.state.sessions.last_used(session)?;
        Some(self.state.client_entries - last_used)
    }

    /// Returns the `session_age` of the last session that this node opened.
    pub fn own_session_age(&self) -> Option<u64> {
        self.own_sessions.front().and_then(|session| self.session_age(*session))
    }

    /// Returns the last session that this node opened and its floor, if it is live.
    pub fn own_floor(&self) -> Option<(Index, u64)> {
        let session = *self.own_sessions.front()?;
        Some((session, self.state.sessions.floor(session)?))
    }

    /// Opens a session. If this node instance already has a live session, renews and reports that
    /// one: the node may not know that its first `Open` was committed.
    fn open(&mut self, instance: NodeInstance, outcomes: &mut Vec<SessionOutcome>) {
        let AgreedState { sessions, values, client_entries: client_entry, applied, .. } =
            &mut self.state;
        let mut session = *applied;
        let mut closed_session = None;
        match sessions.renew_existing(instance, *client_entry) {
            Some(existing) => session = existing,
            None => closed_session = sessions.open(session, instance, *client_entry, values),
        }
        if let Some(session) = closed_session {
            self.report_expired(session, true, outcomes);
        }
        if instance == self.own_instance {
            self.report_opened(session, outcomes);
        }
    }

    /// Reports a session of this node.
    fn report_opened(&mut self, session: Index, outcomes: &mut Vec<SessionOutcome>) {
        if !self.own_sessions.contains(&session) {
            self.own_sessions.truncate(MAX_OWN_SESSIONS.get() - 1);
            self.own_sessions.push_front(session);
        }
        outcomes.push(SessionOutcome::Opened { session });
    }

    fn report_expired(
        &self,
        session: Index,
        has_all_replies: bool,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        if self.own_sessions.contains(&session) {
            outcomes.push(SessionOutcome::Expired { session, has_all_replies });
        }
    }

    fn apply_command(
        &mut self,
        payload: &Bytes,
        command: &Command<'_>,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        let (session, seq, index) = (command.session, command.seq, self.state.applied);
        let AgreedState { sessions, values, client_entries: client_entry, .. } = &mut self.state;
        // An unknown session has expired. A command never creates a session (thesis §6.3).
        let Some(slot) = sessions.renew(session, command.floor, *client_entry, values) else {
            // The session may have expired in the entries that a snapshot has replaced.
            self.report_expired(session, false, outcomes);
            return;
        };
        let is_own = sessions.instance(slot) == self.own_instance;
        match sessions.check_seq(slot, command) {
            SeqCheck::New => {}
            // The reply was already reported when the command was applied.
            SeqCheck::Duplicate => return,
            SeqCheck::TooEarly => {
                if is_own {
                    outcomes.push(SessionOutcome::Refused { session, seq, index, is_late: false });
                }
                return;
            }
        }
        let key = match self.state.check_id(payload, command, self.feature_level) {
            IdCheck::New(key) => key,
            IdCheck::Replied(cached) => {
                self.state.values.hold(cached.value);
                self.state.sessions.store_reply(slot, seq, cached);
                if is_own {
                    outcomes.push(self.state.outcome(session, seq, cached));
                }
                return;
            }
            IdCheck::Late => {
                if is_own {
                    outcomes.push(SessionOutcome::Refused { session, seq, index, is_late: true });
                }
                return;
            }
            // The node ends the command when it sees the new floor (`own_floor`).
            IdCheck::Stale => return self.state.sessions.skip(slot, seq, &mut self.state.values),
        };
        self.state.set_newest(payload, command, self.feature_level);
        let output = self.call_state_machine(command.is_checked);
        if self.failure.is_some() {
            return;
        }
        self.call_commit_hooks();
        let may_use_spare_room = legacy::may_use_spare_room(command);
        let cached = self.state.cache_reply(key, may_use_spare_room, output.as_ref());
        self.state.sessions.store_reply(slot, seq, cached);
        if is_own {
            let reply = reply(cached.index.get(), cached.term, output);
            outcomes.push(SessionOutcome::Replied { session, seq, reply });
        }
    }

    /// Notifies the state machine that a member went up or down.
    pub(crate) fn on_liveness_change(&mut self, change: &LivenessChange) {
        if let Some(state_machine) =
            self.state_machine.as_mut().filter(|_| change.index.0 > self.machine_applied_index)
        {
            let _call = self.callback_monitor.enter(Callback::LivenessChange, change.index.0);
            if !change.tags.is_empty() {
                state_machine.on_member_tags(&change.name, &change.tags);
            }
            if !change.is_only_tags {
                let liveness = Liveness::new(change.up, change.index.0);
                state_machine
                    .on_liveness_change(&change.name, liveness.after_stop(change.follows_stop));
            }
        }
    }

    /// Passes the newest command to the state machine. Returns `None` if the state machine fails,
    /// or had applied the command before this start.
    fn call_state_machine(&mut self, is_checked: bool) -> Option<Output> {
        let Some(state_machine) = &mut self.state_machine else {
            return Some(Output::Json(Value::Null));
        };
        let entry = self.state.newest.as_mut().expect("a command is being applied");
        entry.set_cluster_created(self.cluster_created_us);
        let call = self.callback_monitor.enter(Callback::Apply, entry.index);
        let error = if entry.index > self.machine_applied_index {
            match state_machine.apply_entry(entry, Internal(())) {
                Ok(output) => {
                    self.codec_failures += u64::from(matches!(output, Output::Error(_)));
                    return Some(output);
                }
                Err(error) => error,
            }
        } else {
            // The state machine may have skipped the command before this start.
            let check = state_machine.command_check(Internal(())).filter(|_| !is_checked)?;
            check(entry.bytes(), entry.is_exact()).err()?
        };
        drop(call);
        self.on_apply_error(&error, is_checked)
    }

    /// Skips the newest command if it cannot be decoded and no node has checked it, because it may
    /// be garbage for all nodes. Any other error stops this node. No message quotes the command, which
    /// may contain a password.
    #[cold]
    fn on_apply_error(&mut self, error: &BoxError, is_checked: bool) -> Option<Output> {
        let index = self.state.applied.0;
        let Some(Undecodable(reason)) = error.downcast_ref() else {
            let callback = Callback::Apply;
            self.failure = Some(format!("{callback} failed at entry {index}: {error:#}"));
            return None;
        };
        self.codec_failures += 1;
        if is_checked {
            let kind = self.state_machine.as_deref().map(kind_of).unwrap_or_default();
            self.failure = Some(format!(
                "this version of the program cannot decode the command at entry {index}: \
                 {reason}. Its state machine ({kind}) is of another kind or version \
                 than that of the node that accepted the command. The log is kept. Start the node \
                 with a version that can decode this command"
            ));
            return None;
        }
        program_log::write(
            Level::Warn,
            &self.node_name,
            format_args!(
                "skipped entry {index}, because this version of the program cannot decode its \
                 command: {reason}"
            ),
            Fields { index: Some(index), ..Fields::default() },
        );
        self.state.faults.skipped_until = self.state.client_entries;
        self.unsaved_skip.get_or_insert(Index(index));
        Some(Output::Error(error.to_string()))
    }

    /// Passes the newest command to the commit hooks.
    fn call_commit_hooks(&self) {
        if let Some(entry) = self.state.newest.as_ref().filter(|_| !self.commit_hooks.is_empty()) {
            let _call = self.callback_monitor.enter(Callback::OnCommit, entry.index);
            self.commit_hooks.iter().for_each(|hook| hook(&self.node_name, entry));
        }
    }

    /// Returns the pieces of a snapshot of the current state, without that of the state machine.
    pub fn encode(&self) -> Vec<Bytes> {
        snapshot::encode(&self.state, self.state_machine.is_some())
    }

    /// Returns a view of the current state of the state machine, if there is one. It can be written
    /// while further entries are applied.
    ///
    /// Fails if the state machine returns an error, or if it has its own persistent storage and is
    /// still ahead of the replicated state after a restart. A node that restored such a snapshot
    /// would apply the additional entries twice.
    pub fn state_view(&self) -> Result<Option<StateView>, BoxError> {
        let Some(machine) = &self.state_machine else { return Ok(None) };
        self.check_machine_index()?;
        let _call = self.callback_monitor.enter(Callback::Snapshot, self.state.applied.0);
        machine.state_view().map(Some)
    }

    /// Returns the digest of the state machine, or the view to hash. Returns `None` if there is no
    /// state machine, if it is ahead of the replicated state, or if the other nodes hash differently.
    pub fn machine_digest(&mut self) -> Result<Option<MachineDigest>, BoxError> {
        if !legacy::has_current_digests(self.feature_level) {
            return Ok(None);
        }
        let machine = self.state_machine.as_ref().filter(|_| self.check_machine_index().is_ok());
        let Some(machine) = machine else { return Ok(None) };
        let call = self.callback_monitor.enter(Callback::Digest, self.state.applied.0);
        if let Some(digest) = machine.digest() {
            return Ok(Some(MachineDigest::Ready(digest)));
        }
        drop(call);
        // The view may be a read transaction that sees only the stored state.
        self.persist()?;
        Ok(self.state_view()?.map(MachineDigest::OfView))
    }

    /// Records that a snapshot of the current state has started, or was restored.
    pub fn on_snapshot(&mut self) {
        self.unsaved_skip = None;
        self.last_snapshot = (self.state.applied, self.state.faults);
    }

    /// Lets the state machine store its state itself. Returns whether it did. Fails for the same
    /// reasons as `state_view`.
    pub fn persist(&mut self) -> Result<bool, BoxError> {
        self.check_machine_index()?;
        let Some(machine) = &mut self.state_machine else { return Ok(false) };
        let applied = self.state.applied.0;
        let _call = self.callback_monitor.enter(Callback::Persist, applied);
        if !machine.persist(applied)? {
            return Ok(false);
        }
        // Without the index, the stored state cannot replace the log.
        let stored = machine.applied();
        if stored < applied && !std::mem::replace(&mut self.has_warned_of_persist, true) {
            program_log::write(
                Level::Warn,
                &self.node_name,
                format_args!(
                    "`persist({applied})` has succeeded, but `applied` returns {stored}; store the \
                     index with the state. Until then, the log is only replaced by snapshots of \
                     the whole state"
                ),
                Fields::default(),
            );
        }
        Ok(stored >= applied)
    }

    /// Returns an error if the state machine is ahead of the replicated state.
    fn check_machine_index(&self) -> Result<(), BoxError> {
        let (machine_index, applied) = (self.machine_applied_index, self.state.applied);
        if machine_index <= applied.0 {
            return Ok(());
        }
        let reason = format!(
            "the state machine has applied entry {machine_index}, but this node only entry \
             {applied}"
        );
        Err(reason.into())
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
        match (&mut self.state_machine, has_machine) {
            (None, false) => {}
            (Some(machine), true) => {
                if self.machine_applied_index < state.applied.0 {
                    let Some(machine_state) = machine_state else {
                        return Err(lost_machine_state(self.machine_applied_index).into());
                    };
                    let _call = self.callback_monitor.enter(Callback::Restore, state.applied.0);
                    let result = machine.restore_from(machine_state);
                    result.map_err(|error| explain_restore_error(&**machine, error))?;
                }
            }
            (Some(_), false) => return Err(SNAPSHOT_WITHOUT_MACHINE.into()),
            (None, true) => return Err(NODE_WITHOUT_MACHINE.into()),
        }
        self.state = state;
        self.tick_requests = TickRequests::default();
        (self.comparison, self.is_restored) = (None, true);
        self.on_snapshot();
        self.report_own_outcomes(outcomes);
        Ok(())
    }

    /// Reports the outcomes of this node's own requests in a restored state. Expired sessions come
    /// first, because a node instance opens a session only after its previous one has expired.
    fn report_own_outcomes(&mut self, outcomes: &mut Vec<SessionOutcome>) {
        for &session in self.own_sessions.iter().rev() {
            if self.state.sessions.last_used(session).is_none() {
                outcomes.push(SessionOutcome::Expired { session, has_all_replies: false });
            }
        }
        let Some(session) = self.state.sessions.find_by_instance(self.own_instance) else {
            return;
        };
        self.report_opened(session, outcomes);
        for (seq, cached) in self.state.sessions.replies(session) {
            outcomes.push(self.state.outcome(session, seq, cached));
        }
    }
}

/// Adds the likely cause to the error of a state machine, unless it is an error of the disk.
fn explain_restore_error(machine: &dyn StateMachine, error: BoxError) -> BoxError {
    if error.is::<io::Error>() {
        return error;
    }
    let kind = kind_of(machine);
    format!(
        "{error}. This node's state machine ({kind}) may be of another kind or version than the \
         one that saved the snapshot"
    )
    .into()
}

fn lost_machine_state(applied: u64) -> String {
    format!(
        "the state machine has stored its state itself, but now has only the entries up to \
         {applied}. Restore its storage. If other members have the whole state, you can instead \
         move the directory of this node away: it then returns as a new member"
    )
}
