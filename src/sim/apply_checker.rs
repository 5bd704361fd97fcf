//! Checks what the state machines of all nodes receive and return.
//!
//! Every state machine of a simulated cluster is wrapped in a `RecordingStateMachine`. They all
//! record their entries and results in one `ApplyHistory`. The history determines from the
//! committed log which commands must be applied, independently of the real implementation.

use std::any::{Any, TypeId, type_name};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::state_machine::sealed::Internal;
use crate::api::state_machine::{CommandCheck, ReadResult, StateMachine, StateView, Undecodable};
use crate::api::status;
use crate::api::watch::{Topic, Watch};
use crate::sim::checker::{Property, PropertyResult, broken, ensure};
use crate::types::command_number::CommandNumber;
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, NodeInstance, Term};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::operation::{Command, Operation};
use crate::types::time_limit::TimeLimit;

use super::flaws::SharedFlaws;
use super::scenario::{Scenario, SimMachineFactory};
use super::trace::shortened;

/// The state machine applies each new client command exactly once, and no other entry. Commands and
/// liveness changes arrive in log order.
pub(crate) const APPLIED_ONCE: Property =
    Property { name: "Applied Once", source: "thesis §6.3: each command takes effect once" };

/// The result of `apply` depends only on the entries so far, so that all nodes compute the same
/// value.
pub(crate) const SAME_VALUES: Property = Property {
    name: "Same Values",
    source: "StateMachine::apply must be deterministic (Raft §2, replicated state machines)",
};

/// The result of a query depends only on the applied entries, and a query changes nothing. If
/// a snapshot lacks a part of the state, the answers also differ.
pub(crate) const QUERIES_SEE_THE_LOG: Property = Property {
    name: "Queries See The Log",
    source: "StateMachine::query only reads (thesis §6.4, read-only queries), and a snapshot \
             contains the whole state",
};

/// The data that the first voters had before the bootstrap reaches each later member.
pub(crate) const INITIAL_STATE_IS_REPLICATED: Property = Property {
    name: "Initial State Is Replicated",
    source: "design goal: a state is a snapshot of its cluster, plus the entries after it",
};

/// Every state can be saved. Otherwise, the log would grow without limit.
pub(crate) const SNAPSHOTS_SUCCEED: Property = Property {
    name: "Snapshots Succeed",
    source: "StateMachine::snapshot must be able to save every state (Raft §7)",
};

/// The state machine can decode every command and encode every reply. Otherwise, it skips commands,
/// and a run that tests nothing would pass.
pub(crate) const COMMANDS_ARE_VALID: Property = Property {
    name: "Commands Are Valid",
    source: "design goal: the commands in a test have the type of the state machine",
};

/// Every saved state can be restored.
pub(crate) const SNAPSHOTS_ARE_RESTORED: Property = Property {
    name: "Snapshots Are Restored",
    source: "StateMachine::restore must accept every snapshot (Raft §7)",
};

/// Records what all state machines of a cluster did.
#[derive(Default)]
pub(super) struct ApplyHistory {
    /// Indexes of the committed entries that must be applied.
    expected: BTreeSet<u64>,
    /// Session and sequence number of each command that a session has accepted.
    commands: BTreeSet<(Index, u64)>,
    /// Ids of the committed commands.
    ids: BTreeSet<String>,
    /// The sequence number and the index of the last command of each remembered remote client.
    clients: BTreeMap<u64, (u64, usize)>,
    max_clients: usize,
    /// The index of the newest command of all forgotten clients.
    forgotten_until: usize,
    /// Floor of each session: the lowest sequence number for which its client still waits.
    floors: BTreeMap<Index, u64>,
    /// The live sessions, each with its node instance and the last client entry that used it.
    sessions: BTreeMap<Index, (NodeInstance, u64)>,
    /// Number of committed client entries.
    client_entries: u64,
    /// Number of committed entries that have been processed.
    processed: usize,
    /// The applied entries by index, each with its result and the first node that applied it.
    applied: BTreeMap<u64, (Entry, Value, String)>,
    /// The liveness changes and ticks by index, in the order in which each node receives them.
    notifications: BTreeMap<u64, Vec<Notification>>,
    /// The queries, by the index of the last applied entry and the JSON of the query. The value
    /// contains the query, its answer and the first node that answered it.
    queries: BTreeMap<(u64, String), (Value, Value, String)>,
    violation: Option<PropertyResult>,
}

/// A call of the state machine that is not caused by a client.
#[derive(Clone, Debug, PartialEq)]
enum Notification {
    Liveness(String, status::Liveness),
    Tags(String, BTreeMap<String, String>),
    Tick(Duration),
}

impl Notification {
    fn notify(&self, machine: &mut dyn StateMachine, index: u64) {
        match self {
            Notification::Liveness(member, liveness) => {
                machine.on_liveness_change(member, *liveness);
            }
            Notification::Tags(member, tags) => machine.on_member_tags(member, tags),
            Notification::Tick(time) => machine.on_tick(*time, index),
        }
    }
}

/// A state machine with its own storage also saves its state after each entry whose index is a
/// multiple of this number.
const OWN_SAVE_INTERVAL: u64 = 7;

/// Approximate number of queries that are repeated on new state machines.
const REPEATED_QUERIES: usize = 24;

impl ApplyHistory {
    pub(super) fn new(scenario: &Scenario) -> ApplyHistory {
        ApplyHistory { max_clients: scenario.reply_limits().max_clients, ..ApplyHistory::default() }
    }

    /// Processes newly committed entries, and determines which commands must be applied. A command
    /// must be applied if it is the first one with its session and sequence number, is not below
    /// the floor of a live session, is in its turn, and has a new id.
    pub(super) fn committed(&mut self, entries: &[(LogEntry, Term)], session_span: u64) {
        for (entry, _) in entries.iter().skip(self.processed) {
            self.processed += 1;
            let Payload::Client(bytes) = &entry.payload else { continue };
            self.sessions.retain(|_, (_, used)| self.client_entries - *used <= session_span);
            self.client_entries += 1;
            match Operation::decode(bytes) {
                Some(Operation::Open(instance)) => {
                    let live = self.sessions.iter().find(|(_, (owner, _))| *owner == instance);
                    let session = live.map_or(Index(self.processed as u64), |(id, _)| *id);
                    self.sessions.insert(session, (instance, self.client_entries));
                }
                Some(Operation::Command(command)) => {
                    if !self.renew(command.session) {
                        continue;
                    }
                    let floor = self.raise_floor(command.session, command.floor);
                    let is_new = command.seq >= floor
                        && self.is_in_turn(&command, floor.max(command.floor))
                        && self.commands.insert((command.session, command.seq));
                    if is_new && command.id.is_none_or(|id| self.add_id(id, command.since)) {
                        self.expected.insert(self.processed as u64);
                    }
                }
                Some(Operation::Renew { session, floor }) => {
                    self.renew(session);
                    self.raise_floor(session, floor);
                }
                _ => {}
            }
        }
    }

    /// Returns whether an id is new. A generated id must also follow the
    /// last one of its client, or be sent after the last commands of all forgotten clients.
    fn add_id(&mut self, id: &str, since: Option<Index>) -> bool {
        let number = CommandNumber::parse(id);
        let follows = |number: CommandNumber| match self.clients.get(&number.client) {
            Some((last, _)) => number.seq > *last,
            None => since.is_none_or(|since| since.0 as usize >= self.forgotten_until),
        };
        let is_new = number.is_none_or(follows) && self.ids.insert(id.to_string());
        let applied = number.filter(|_| is_new);
        self.clients.extend(applied.map(|it| (it.client, (it.seq, self.processed))));
        if self.clients.len() > self.max_clients {
            let mut indexes = Vec::from_iter(self.clients.values().map(|(_, index)| *index));
            indexes.sort_unstable_by(|a, b| b.cmp(a));
            self.forgotten_until = indexes[self.max_clients.div_ceil(2)];
            self.clients.retain(|_, (_, index)| *index > self.forgotten_until);
        }
        is_new
    }

    /// Returns whether a command follows its predecessor, unless that is below the floor, and no
    /// later command. Commands without a position are always in their turn.
    fn is_in_turn(&self, command: &Command<'_>, floor: u64) -> bool {
        let session = command.session;
        let has_any_from = |seq| self.commands.range((session, seq)..=(session, u64::MAX)).next();
        let follows = |previous| previous < floor || has_any_from(previous).is_some();
        command.step.is_none()
            || has_any_from(command.seq).is_none() && command.previous().is_none_or(follows)
    }

    /// Renews a session. Returns false if it has expired.
    fn renew(&mut self, session: Index) -> bool {
        self.sessions.get_mut(&session).map(|(_, used)| *used = self.client_entries).is_some()
    }

    /// Returns the applied commands in log order.
    pub(super) fn applied_commands(&self) -> impl Iterator<Item = &Entry> {
        self.applied.values().map(|(entry, ..)| entry)
    }

    /// Raises the floor of a session and returns the previous floor. The client no longer waits for
    /// requests below the floor, so they must not be applied any more.
    fn raise_floor(&mut self, session: Index, new_floor: u64) -> u64 {
        let floor = self.floors.entry(session).or_default();
        let previous = *floor;
        *floor = previous.max(new_floor);
        previous
    }

    /// Describes the entries applied at these indexes, for the trace.
    pub(super) fn describe(&self, indexes: RangeInclusive<u64>) -> Vec<String> {
        let line = |(index, (entry, value, _)): (&u64, &(Entry, Value, String))| {
            format!("applied {} with the result {value} index={index}", shortened(entry.json()))
        };
        self.applied.range(indexes).map(line).collect()
    }

    /// Returns the first violation since the last call.
    pub(super) fn take_result(&mut self) -> PropertyResult {
        self.violation.take().unwrap_or(Ok(()))
    }

    /// Checks that this entry is the next one to apply after the entry `last`.
    fn check_order(&self, node: &str, entry: &Entry, last: u64) -> PropertyResult {
        let index = entry.index;
        ensure(&APPLIED_ONCE, index > last && self.expected.contains(&index), || {
            let reason = if index <= last {
                format!("after {last}")
            } else {
                "which is not committed, or not a new command".to_string()
            };
            format!("{node} applied entry {index} ({}), {reason}", entry.json())
        })?;
        let skipped = self.expected.range(last + 1..index).next();
        ensure(&APPLIED_ONCE, skipped.is_none(), || {
            format!("{node} applied entry {index} after {last}, and skipped {skipped:?}")
        })
    }

    /// Checks that liveness changes arrive in log order with the other entries.
    fn check_liveness(
        node: &str,
        member: &str,
        liveness: status::Liveness,
        last: u64,
    ) -> PropertyResult {
        // One entry can cause two changes: a restarted member counts as down, and then as up.
        ensure(&APPLIED_ONCE, liveness.index >= last, || {
            format!(
                "{node} received the liveness of {member} at {} after entry {last}",
                liveness.index
            )
        })
    }

    /// Checks that all nodes apply the same entry and compute the same value.
    fn check_value(&mut self, node: &str, entry: &Entry, value: &Value) -> PropertyResult {
        let first = || (entry.clone(), value.clone(), node.to_string());
        let (first_entry, first_value, first_node) =
            self.applied.entry(entry.index).or_insert_with(first);
        ensure(&SAME_VALUES, first_entry == entry && first_value == value, || {
            format!(
                "entry {} is {} and returns {first_value} on {first_node}, but it is {} and \
                 returns {value} on {node}",
                entry.index,
                first_entry.json(),
                entry.json()
            )
        })
    }

    /// Checks that all nodes give the same answer after the same entries.
    fn check_answer(
        &mut self,
        node: &str,
        last: u64,
        query: &Value,
        answer: &Value,
    ) -> PropertyResult {
        let first = || (query.clone(), answer.clone(), node.to_string());
        let (_, first_answer, first_node) =
            self.queries.entry((last, query.to_string())).or_insert_with(first);
        ensure(&QUERIES_SEE_THE_LOG, first_answer == answer, || {
            format!(
                "after entry {last}, {first_node} answers {query} with {first_answer}, but {node} \
                 with {answer}"
            )
        })
    }

    /// Stores the result if it is the first violation.
    fn record(&mut self, result: PropertyResult) {
        if result.is_err() && self.violation.is_none() {
            self.violation = Some(result);
        }
    }

    fn record_notification(&mut self, notification: Notification, index: u64) {
        let notifications = self.notifications.entry(index).or_default();
        if !notifications.contains(&notification) {
            notifications.push(notification);
        }
    }

    /// Checks that all nodes receive the same tick after the entry `last`, and that the cluster time
    /// never decreases.
    fn check_tick(&self, node: &str, time: Duration, index: u64, last: u64) -> PropertyResult {
        ensure(&APPLIED_ONCE, index > last, || {
            format!("{node} received the tick at {index} after entry {last}")
        })?;
        let ticks = self.notifications.range(..=index).rev().flat_map(|(at, notifications)| {
            notifications.iter().filter_map(move |notification| match notification {
                Notification::Tick(time) => Some((*at, *time)),
                Notification::Liveness(..) | Notification::Tags(..) => None,
            })
        });
        let known = ticks.into_iter().next().unwrap_or_default();
        let is_valid = if known.0 == index { time == known.1 } else { time >= known.1 };
        ensure(&SAME_VALUES, is_valid, || {
            format!(
                "{node} received {time:?} at {index}, but the tick at {} is {:?}",
                known.0, known.1
            )
        })
    }

    /// Passes all entries and notifications up to `last` to a new state machine.
    fn replay(&self, machine: &mut dyn StateMachine, last: u64) {
        let mut notifications = self.notifications.range(..=last).peekable();
        let mut notify = |machine: &mut dyn StateMachine, before: u64| {
            while let Some((index, next)) = notifications.next_if(|(index, _)| **index < before) {
                next.iter().for_each(|notification| notification.notify(machine, *index));
            }
        };
        for (index, (entry, ..)) in self.applied.range(..=last) {
            notify(machine, *index);
            machine.apply(entry);
        }
        notify(machine, u64::MAX);
        // After an error, its answers differ, which the caller reports.
        let _ = machine.end_batch(last);
    }

    /// Repeats some of the queries on new state machines that have received the same entries and
    /// liveness changes but have answered no queries.
    pub(super) fn check_queries(&self, make: &SimMachineFactory) -> PropertyResult {
        let interval = self.queries.len().div_ceil(REPEATED_QUERIES).max(1);
        for ((last, _), (query, answer, node)) in self.queries.iter().step_by(interval) {
            let mut machine = make(node);
            self.replay(&mut *machine, *last);
            let expected = machine.query(query);
            ensure(&QUERIES_SEE_THE_LOG, expected == *answer, || {
                format!(
                    "after entry {last}, {node} answers {query} with {answer}, but a new state \
                     machine that has applied the same entries answers {expected}"
                )
            })?;
        }
        Ok(())
    }
}

/// The persistent storage of a state machine. It survives crashes.
#[derive(Debug, Default)]
pub(crate) struct MachineStorage {
    /// All entries up to this index are applied.
    index: u64,
    snapshot: Vec<u8>,
}

impl MachineStorage {
    /// Turns a stored state into one of another cluster, whose log was longer.
    pub(super) fn make_foreign(&mut self) {
        if self.index > 0 {
            self.index += 1_000;
            self.snapshot[..8].copy_from_slice(&self.index.to_le_bytes());
        }
    }
}

/// The number of errors that a state machine still has to return when it saves or restores its
/// state. Clones share the number.
#[derive(Clone, Default)]
pub(super) struct MachineErrors(Arc<AtomicU32>);

impl MachineErrors {
    pub(super) const TEXT: &str = "simulated error of the state machine";

    pub(super) fn set(&self, count: u32) {
        self.0.store(count, Ordering::Relaxed);
    }

    pub(super) fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns the next error, if there is one.
    fn take(&self) -> Result<(), BoxError> {
        let Some(rest) = self.count().checked_sub(1) else { return Ok(()) };
        self.set(rest);
        Err(MachineErrors::TEXT.into())
    }
}

/// Records whether a stream has failed. This is a fault of the simulated disk, and not of the state
/// machine.
struct WatchedStream<'a, T: ?Sized> {
    stream: &'a mut T,
    has_failed: bool,
}

impl Write for WatchedStream<'_, dyn Write + '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes).inspect_err(|_| self.has_failed = true)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush().inspect_err(|_| self.has_failed = true)
    }
}

impl Read for WatchedStream<'_, dyn Read + '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer).inspect_err(|_| self.has_failed = true)
    }
}

/// Wraps a state machine and records its calls.
pub(super) struct RecordingStateMachine {
    pub(super) machine: Box<dyn StateMachine>,
    pub(super) apply_history: Arc<Mutex<ApplyHistory>>,
    pub(super) node: String,
    /// Index of the last entry that the state machine has received.
    pub(super) last: u64,
    /// Where the state machine stores its state, if it does so itself.
    pub(super) storage: Option<Arc<Mutex<MachineStorage>>>,
    /// Whether it reports the index of this state. Otherwise a snapshot must replace the state.
    pub(super) stores_index: bool,
    /// Stands for data from before the cluster. It is a part of the state.
    pub(super) has_initial_data: bool,
    /// Otherwise the nodes compare the bytes of the snapshots.
    pub(super) has_digest: bool,
    pub(super) flaws: SharedFlaws,
    pub(super) errors: MachineErrors,
}

impl RecordingStateMachine {
    /// Restores the state from the storage, if the storage contains a state.
    pub(super) fn open(mut self) -> RecordingStateMachine {
        self.flaws.lock().damage = 0;
        if let Some(storage) = self.storage.clone()
            && storage.lock().index > 0
        {
            // An error of the state machine is recorded as a violation, which ends the run at the
            // next step. Reading from memory cannot fail.
            let _ = self.restore(&storage.lock().snapshot);
        }
        self
    }

    /// Returns the part of a snapshot before that of the wrapped state machine.
    fn head(&self) -> Vec<u8> {
        let flags = self.flaws.lock().damage << 1 | u8::from(self.has_initial_data);
        [&self.last.to_le_bytes()[..], &[flags]].concat()
    }

    fn apply_to_machine(&mut self, entry: &Entry) -> Value {
        let output = self.machine.apply_entry(entry, Internal(()));
        let output = output.unwrap_or_else(|error| match error.is::<Undecodable>() {
            true => Output::Error(error.to_string()),
            false => panic!("{error:#}"),
        });
        if let Output::Error(reason) = &output {
            let what = format!("entry {} is {}: {reason}", entry.index, entry.json());
            self.apply_history.lock().record(broken(&COMMANDS_ARE_VALID, what));
        }
        output.into_value()
    }
}

// A function that the trait gets must not keep its default here by mistake.
#[deny(clippy::missing_trait_methods)]
impl StateMachine for RecordingStateMachine {
    fn apply(&mut self, entry: &Entry) -> Value {
        let order_result = self.apply_history.lock().check_order(&self.node, entry, self.last);
        self.last = entry.index;
        self.flaws.lock().on_command(entry.index);
        let value = self.apply_to_machine(entry);
        let mut apply_history = self.apply_history.lock();
        apply_history.record(order_result);
        apply_history.record(ensure(&INITIAL_STATE_IS_REPLICATED, self.has_initial_data, || {
            format!("{} applied entry {} without the initial data", self.node, entry.index)
        }));
        let value_result = apply_history.check_value(&self.node, entry, &value);
        apply_history.record(value_result);
        drop(apply_history);
        // Like a database, the state machine also saves its state on its own. After a crash, its
        // state can be newer than the last snapshot.
        // Pending errors are kept for the calls of the node.
        if entry.index.is_multiple_of(OWN_SAVE_INTERVAL) && self.errors.count() == 0 {
            let _ = self.end_batch(entry.index).and_then(|()| self.persist(entry.index));
        }
        value
    }

    fn apply_entry(&mut self, entry: &Entry, _: Internal) -> Result<Output, BoxError> {
        Ok(Output::Json(self.apply(entry)))
    }

    fn end_batch(&mut self, index: u64) -> Result<(), BoxError> {
        self.machine.end_batch(index)
    }

    /// Invalid commands must reach `apply`, which reports them.
    fn command_check(&self, _: Internal) -> Option<CommandCheck> {
        None
    }

    fn read(&self, query: &Value, may_wait: bool, _: Internal) -> ReadResult {
        Ok(match may_wait {
            true => self.watch(query)?.into_output(),
            false => Ok(Output::Json(self.query(query))),
        })
    }

    fn machine_type(&self, _: Internal) -> (TypeId, &'static str) {
        (TypeId::of::<Self>(), type_name::<Self>())
    }

    fn parts(&self, _: Internal) -> Vec<&dyn Any> {
        Vec::new()
    }

    /// The checker replays only the recorded calls, so the state machine must receive no others.
    fn on_new_cluster(&mut self, _: Internal) {}

    /// Covers the same data as the snapshot.
    fn digest(&self) -> Option<u64> {
        if !self.has_digest {
            return None;
        }
        // Voters with different initial digests would create no cluster.
        let salt = if self.last > 0 { self.flaws.lock().digest_salt } else { 0 };
        let state = [&self.head()[..], &self.machine.snapshot().ok()?].concat();
        Some(u64::from(crc32fast::hash(&state)) ^ salt)
    }

    fn digest_within(&self, _: TimeLimit) -> Result<Option<u64>, BoxError> {
        Ok(self.digest())
    }

    fn take_doubt(&mut self, _: bool) -> Option<String> {
        std::mem::take(&mut self.flaws.lock().has_doubt).then(|| "a simulated doubt".to_string())
    }

    fn on_liveness_change(&mut self, member: &str, liveness: status::Liveness) {
        let result = ApplyHistory::check_liveness(&self.node, member, liveness, self.last);
        self.last = self.last.max(liveness.index);
        let mut apply_history = self.apply_history.lock();
        apply_history.record(result);
        let notification = Notification::Liveness(member.to_string(), liveness);
        apply_history.record_notification(notification, liveness.index);
        drop(apply_history);
        self.machine.on_liveness_change(member, liveness);
    }

    /// The call has no index. It is repeated directly after the last entry or notification.
    fn on_member_tags(&mut self, member: &str, tags: &BTreeMap<String, String>) {
        let notification = Notification::Tags(member.to_string(), tags.clone());
        self.apply_history.lock().record_notification(notification, self.last);
        self.machine.on_member_tags(member, tags);
    }

    fn on_tick(&mut self, time: Duration, index: u64) {
        let mut apply_history = self.apply_history.lock();
        let result = apply_history.check_tick(&self.node, time, index, self.last);
        apply_history.record(result);
        apply_history.record_notification(Notification::Tick(time), index);
        drop(apply_history);
        self.last = index;
        self.machine.on_tick(time, index);
    }

    fn next_tick(&self) -> Option<Duration> {
        self.machine.next_tick()
    }

    fn set_program_version(&mut self, version: u32, token: Internal) {
        self.machine.set_program_version(version, token);
    }

    fn may_have_storage(&self, token: Internal) -> bool {
        self.machine.may_have_storage(token)
    }

    fn on_program_version(&mut self, old: u32, new: u32) {
        self.machine.on_program_version(old, new);
    }

    fn on_cluster_restore(&mut self, unix_time: Duration) {
        self.machine.on_cluster_restore(unix_time);
    }

    fn query(&self, query: &Value) -> Value {
        let answer = self.machine.query(query);
        let mut apply_history = self.apply_history.lock();
        let result = apply_history.check_answer(&self.node, self.last, query, &answer);
        apply_history.record(result);
        answer
    }

    fn watch(&self, query: &Value) -> Result<Watch, BoxError> {
        self.machine.watch(query)
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        self.machine.take_changes()
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut bytes = Vec::new();
        self.state_view()?(&mut bytes)?;
        Ok(bytes)
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        let (node, last) = (self.node.clone(), self.last);
        let apply_history = Arc::clone(&self.apply_history);
        let report = move |error: &BoxError| {
            let what = format!("{node} cannot save its state after entry {last}: {error}");
            apply_history.lock().record(broken(&SNAPSHOTS_SUCCEED, what));
        };
        // Without its first snapshot, a node cannot reset a state that survives without its index.
        let may_fail = last > 0 || self.storage.is_none() || self.stores_index;
        let errors = if may_fail { self.errors.clone() } else { MachineErrors::default() };
        // Every second error occurs at once. The others occur while the snapshot is written.
        if errors.count().is_multiple_of(2) {
            errors.take()?;
        }
        let (injected, head) = (errors.take(), self.head());
        let view = self.machine.state_view().inspect_err(&report)?;
        Ok(Box::new(move |out| {
            out.write_all(&head)?;
            injected?;
            let mut out = WatchedStream { stream: out, has_failed: false };
            let result = view(&mut out);
            if out.has_failed { result } else { result.inspect_err(report) }
        }))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.restore_from(&mut &*snapshot)
    }

    fn restore_from(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut head = [0; 9];
        snapshot.read_exact(&mut head)?;
        self.errors.take()?;
        let [last @ .., flags] = head;
        self.last = u64::from_le_bytes(last);
        self.has_initial_data = flags & 1 == 1;
        self.flaws.lock().damage = flags >> 1;
        let mut stream = WatchedStream { stream: snapshot, has_failed: false };
        let result = self.machine.restore_from(&mut stream);
        if let Err(error) = &result
            && !stream.has_failed
        {
            let what = format!(
                "{} cannot restore the state after entry {}: {error}",
                self.node, self.last
            );
            self.apply_history.lock().record(broken(&SNAPSHOTS_ARE_RESTORED, what));
        }
        result
    }

    fn applied(&self) -> u64 {
        let storage = self.storage.as_ref().filter(|_| self.stores_index);
        let stored = storage.map_or(0, |storage| storage.lock().index);
        self.machine.applied().max(stored)
    }

    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        let Some(storage) = &self.storage else { return Ok(false) };
        *storage.lock() = MachineStorage { index, snapshot: self.snapshot()? };
        Ok(self.stores_index)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::kv_machine::KvMachine;
    use super::*;

    fn recording_kv_machine(
        apply_history: &Arc<Mutex<ApplyHistory>>,
        node: &str,
    ) -> RecordingStateMachine {
        let machine = Box::new(KvMachine::default());
        RecordingStateMachine {
            machine,
            apply_history: Arc::clone(apply_history),
            node: node.to_string(),
            last: 0,
            storage: None,
            stores_index: false,
            has_initial_data: true,
            has_digest: false,
            flaws: SharedFlaws::default(),
            errors: MachineErrors::default(),
        }
    }

    fn entry(index: u64, value: u64) -> Entry {
        Entry::new(index, 1, &json!(["put", "k", value])).expect("the value is valid JSON")
    }

    #[test]
    fn detects_repeated_and_skipped_entries_and_different_results() {
        let apply_history = Arc::new(Mutex::new(ApplyHistory::default()));
        apply_history.lock().expected.extend([3, 5, 6]);
        let (mut one, mut other) = (
            recording_kv_machine(&apply_history, "node0"),
            recording_kv_machine(&apply_history, "node1"),
        );
        for index in [3, 5, 6] {
            one.apply(&entry(index, index));
        }
        assert_eq!(apply_history.lock().take_result(), Ok(()));
        let property = || apply_history.lock().take_result().expect_err("a violation").property;
        one.apply(&entry(6, 6));
        assert_eq!(property(), &APPLIED_ONCE, "applied twice");
        other.apply(&entry(5, 5));
        assert_eq!(property(), &APPLIED_ONCE, "3 was skipped");
        other.apply(&entry(7, 7));
        assert_eq!(property(), &APPLIED_ONCE, "7 is not a committed command");
        let up = |index| status::Liveness::new(true, index);
        for (index, is_late) in [(7, false), (9, false), (9, false), (8, true)] {
            other.on_liveness_change("node0", up(index));
            assert_eq!(apply_history.lock().take_result().is_err(), is_late, "{index}");
        }
        let mut third = recording_kv_machine(&apply_history, "node2");
        third.apply(&entry(3, 4));
        assert_eq!(property(), &SAME_VALUES);
    }
}
