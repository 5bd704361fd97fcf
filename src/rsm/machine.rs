//! Hosts the code of the user: the state machine and the commit hooks. No other module calls them
//! while a node runs.
//!
//! A state machine with its own storage may contain entries that this node has not applied yet
//! (`StateMachine::applied`). It is *ahead* then: it does not receive these entries again, and can
//! neither be saved nor compared.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use log::Level;
use serde_json::Value;

use crate::api::config::CommitHook;
use crate::api::entry::Entry;
use crate::api::error::{BoxError, RequestError};
use crate::api::reply::{RawReply, RequestResult};
use crate::api::request::StateReader;
use crate::api::state_machine::sealed::Internal;
use crate::api::state_machine::{StateMachine, StateView, Undecodable, kind_of};
use crate::api::status::Liveness;
use crate::api::watch::{Topic, TopicKind};
use crate::threads::callback_guard::{Callback, CallbackMonitor};
use crate::threads::program_log::{self, Fields};
use crate::types::encoding::json::has_wide_integer;
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, Term};
use crate::types::liveness::LivenessChange;
use crate::types::time_limit::ReadClock;

use super::machine_digest::{DigestTimer, MachineDigest, NoDigest};
use super::tick_requests::TickRequests;
use super::watches::Watches;

/// The start of the commands of the library's extensions (`Extension::NAME`).
const EXTENSION_PREFIX: &[u8] = br#"{"kontiki."#;

/// An extension of this size is compared only on request. It copies its state before the hash can give up.
const MAX_COMPARED_EXTENSION_BYTES: u64 = 32 << 20;

const SNAPSHOT_WITHOUT_MACHINE: &str = "the snapshot comes from a node without a state \
     machine, but this node has one: all nodes must use the same state machine";
const NODE_WITHOUT_MACHINE: &str = "the snapshot comes from a node with a state machine, \
     but this node has none: all nodes must use the same state machine";

/// Why the state machine has not applied a command.
pub(super) enum NotApplied {
    /// It cannot decode the command, which may be garbage for all nodes. This is the reply.
    Skipped(Output),
    /// The node must stop (`MachineHost::failure`).
    Failed,
}

pub(crate) struct MachineHost {
    node_name: String,
    machine: Option<Box<dyn StateMachine>>,
    /// The last entry that the state machine contained when it was created or restored.
    contains: Index,
    /// The last entry that the state machine had after the last restore.
    snapshot_contains: Index,
    /// Whether `contains` may belong to another log.
    is_foreign: bool,
    /// Why the state machine cannot apply further entries.
    failure: Option<String>,
    /// Whether the last entry has an error that the other voters must confirm (`engine::doubts`).
    has_doubt: bool,
    digest_timer: DigestTimer,
    /// `Membership::token_base` at the last applied entry.
    token_base: u64,
    commit_hooks: Vec<CommitHook>,
    /// The callback that is currently running, if any.
    monitor: Arc<CallbackMonitor>,
    /// Number of commands with an `Output::Error` since the last call of `take_codec_failures`.
    codec_failures: u64,
    /// Whether this node has warned that `persist` does not store its index.
    has_warned_of_persist: bool,
    tick_requests: TickRequests,
    /// Whether it has received an entry since the last `end_batch`.
    is_in_batch: bool,
    /// Whether it has applied a command of an extension.
    has_extension: bool,
    extension_bytes: Option<u64>,
    /// The topics whose watches were not checked yet.
    changed: Vec<Topic>,
    watches: Watches,
    /// Whether any topic may have changed since the watches were last checked, as by a restore.
    has_changed_all: bool,
}

impl MachineHost {
    /// `node_name` is passed to the commit hooks.
    pub(super) fn new(
        node_name: &str,
        machine: Option<Box<dyn StateMachine>>,
        commit_hooks: Vec<CommitHook>,
    ) -> MachineHost {
        MachineHost {
            node_name: node_name.to_string(),
            contains: Index(machine.as_ref().map_or(0, |machine| machine.applied())),
            snapshot_contains: Index(0),
            is_foreign: false,
            machine,
            failure: None,
            has_doubt: false,
            digest_timer: DigestTimer::new(|| Duration::ZERO),
            token_base: 0,
            commit_hooks,
            monitor: Arc::default(),
            codec_failures: 0,
            has_warned_of_persist: false,
            tick_requests: TickRequests::default(),
            is_in_batch: false,
            has_extension: false,
            extension_bytes: None,
            changed: Vec::new(),
            watches: Watches::default(),
            has_changed_all: false,
        }
    }

    /// Returns the last entry that the state machine contained when it was created or restored. It
    /// does not receive entries up to this index. Returns 0 without a state machine.
    pub(crate) fn contains(&self) -> Index {
        self.contains
    }

    /// Records that the stored state may belong to another log. The next complete snapshot then
    /// replaces it, whatever its index is.
    pub(crate) fn mark_foreign(&mut self) {
        self.is_foreign = true;
    }

    pub(crate) fn is_foreign(&self) -> bool {
        self.is_foreign
    }

    /// Returns why the state machine could not apply the last entry, if it returned an error. No
    /// further entries may be applied in this case.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Sets the clock that limits the time for digests. Without one, they have no limit.
    pub(crate) fn set_clock(&mut self, clock: ReadClock) {
        self.digest_timer = DigestTimer::new(clock);
    }

    /// Returns the error of the entry that the state machine has just received, if it may depend on this
    /// host. The state must then be neither read nor saved until `end_doubt`.
    #[inline]
    pub(super) fn find_doubt(&mut self, may_have_old_nodes: bool) -> Option<String> {
        let error = self.machine.as_mut()?.take_doubt(may_have_old_nodes)?;
        self.has_doubt = true;
        Some(error)
    }

    pub(crate) fn has_doubt(&self) -> bool {
        self.has_doubt
    }

    pub(crate) fn end_doubt(&mut self) {
        self.has_doubt = false;
    }

    /// Returns the monitor of the callback that is currently running.
    pub(crate) fn monitor(&self) -> &Arc<CallbackMonitor> {
        &self.monitor
    }

    /// Returns the number of codec failures since the last call. These are commands that a typed
    /// state machine could not decode, and replies that it could not encode.
    pub(crate) fn take_codec_failures(&mut self) -> u64 {
        std::mem::take(&mut self.codec_failures)
    }

    pub(super) fn has_machine(&self) -> bool {
        self.machine.is_some()
    }

    /// Returns the last entry in the own storage of the state machine, or 0.
    pub(crate) fn stored(&self) -> Index {
        Index(self.machine.as_ref().map_or(0, |machine| machine.applied()))
    }

    fn log(&self, level: Level, text: std::fmt::Arguments<'_>, index: Option<u64>) {
        program_log::write(level, &self.node_name, text, Fields { index, ..Fields::default() });
    }
}

/// Entries.
impl MachineHost {
    /// Passes a command to the state machine. Returns `None` if it contains the command already.
    #[inline(always)]
    pub(super) fn apply(
        &mut self,
        entry: &Entry,
        is_checked: bool,
    ) -> Result<Option<Output>, NotApplied> {
        let Some(machine) = &mut self.machine else { return Ok(Some(Output::Json(Value::Null))) };
        let call = self.monitor.enter(Callback::Apply, entry.index);
        let error = if entry.index > self.contains.0 {
            self.is_in_batch = true;
            match machine.apply_entry(entry, Internal(())) {
                Ok(output) => {
                    self.codec_failures += u64::from(matches!(output, Output::Error(_)));
                    self.has_extension |= entry.bytes().starts_with(EXTENSION_PREFIX);
                    return Ok(Some(output));
                }
                Err(error) => error,
            }
        } else {
            // The state machine may have skipped the command before this start.
            let check = machine.command_check(Internal(())).filter(|_| !is_checked);
            match check.map(|check| check(entry.bytes(), entry.is_exact())) {
                Some(Err(error)) => error,
                _ => return Ok(None),
            }
        };
        drop(call);
        Err(self.on_apply_error(&error, entry.index, is_checked))
    }

    /// Ends the batch up to this entry, if there is one. Returns whether the node may continue.
    pub(crate) fn end_batch(&mut self, applied: Index) -> bool {
        if let Some(machine) = &mut self.machine
            && self.failure.is_none()
            && std::mem::take(&mut self.is_in_batch)
        {
            let _call = self.monitor.enter(Callback::EndBatch, applied.0);
            let describe =
                |error| format!("{} failed at entry {applied}: {error:#}", Callback::EndBatch);
            self.failure = machine.end_batch(applied.0).err().map(describe);
        }
        self.failure.is_none()
    }

    /// Skips a command if it cannot be decoded and no node has checked it. Any other error stops this
    /// node. No message quotes the command, which may contain a password.
    #[cold]
    fn on_apply_error(&mut self, error: &BoxError, index: u64, is_checked: bool) -> NotApplied {
        let Some(Undecodable(reason)) = error.downcast_ref() else {
            let callback = Callback::Apply;
            self.failure = Some(format!("{callback} failed at entry {index}: {error:#}"));
            return NotApplied::Failed;
        };
        self.codec_failures += 1;
        if is_checked {
            let kind = self.machine.as_deref().map(kind_of).unwrap_or_default();
            self.failure = Some(format!(
                "this version of the program cannot decode the command at entry {index}: \
                 {reason}. Its state machine ({kind}) is of another kind or version \
                 than that of the node that accepted the command. The log is kept. Start the node \
                 with a version that can decode this command"
            ));
            return NotApplied::Failed;
        }
        let text = format_args!(
            "skipped entry {index}, because this version of the program cannot decode its \
             command: {reason}"
        );
        self.log(Level::Warn, text, Some(index));
        NotApplied::Skipped(Output::Error(error.to_string()))
    }

    /// Logs that an operator has skipped this command, and returns its reply.
    #[cold]
    pub(super) fn on_operator_skip(&self, index: Index) -> Output {
        let text = format!("an operator has skipped the command at entry {index}");
        self.log(Level::Warn, format_args!("{text}"), Some(index.0));
        Output::Error(text)
    }

    #[inline]
    pub(super) fn call_commit_hooks(&self, entry: &Entry) {
        if !self.commit_hooks.is_empty() {
            let _call = self.monitor.enter(Callback::OnCommit, entry.index);
            self.commit_hooks.iter().for_each(|hook| hook(&self.node_name, entry));
        }
    }

    /// Passes the effect of an internal entry to the state machine, unless it contains this entry.
    fn notify(
        &mut self,
        callback: Callback,
        index: Index,
        call: impl FnOnce(&mut dyn StateMachine),
    ) {
        if let Some(machine) = self.machine.as_mut().filter(|_| index > self.contains) {
            let _call = self.monitor.enter(callback, index.0);
            self.is_in_batch = true;
            call(&mut **machine);
        }
    }

    /// No code of the user runs, so this starts no batch.
    pub(super) fn on_new_cluster(&mut self) {
        if let Some(machine) = &mut self.machine {
            machine.on_new_cluster(Internal(()));
        }
    }

    /// No code of the user runs, so this starts no batch.
    pub(super) fn set_program_version(&mut self, version: u32) {
        if let Some(machine) = &mut self.machine {
            machine.set_program_version(version, Internal(()));
        }
    }

    pub(super) fn set_token_base(&mut self, base: u64) {
        self.token_base = base;
    }

    /// Notifies the state machine that a member went up or down.
    pub(crate) fn on_liveness_change(&mut self, change: &LivenessChange) {
        let liveness = Liveness::new(change.up, change.index.0).with_token_base(self.token_base);
        self.notify(Callback::LivenessChange, change.index, |machine| {
            if !change.tags.is_empty() {
                machine.on_member_tags(&change.name, &change.tags);
            }
            if !change.is_only_tags {
                machine.on_liveness_change(&change.name, liveness.after_stop(change.follows_stop));
            }
        });
    }

    pub(super) fn on_cluster_restore(&mut self, unix_time_us: u64, index: Index) {
        // The state machine would skip the first commands of the new cluster.
        if self.snapshot_contains >= index {
            self.failure = Some(format!(
                "the snapshot in this backup contains entry {}, which is after the end of the \
                 backup. Its data is now in the storage of the state machine. Let `applied` return \
                 0, and start a new cluster with this state and an empty directory",
                self.snapshot_contains
            ));
        }
        let unix_time = Duration::from_micros(unix_time_us);
        self.notify(Callback::ClusterRestore, index, |it| it.on_cluster_restore(unix_time));
    }

    pub(super) fn on_program_version(&mut self, old: u32, new: u32, index: Index) {
        self.notify(Callback::ProgramVersion, index, |it| it.on_program_version(old, new));
    }

    pub(super) fn on_tick(&mut self, time_us: u64, index: Index) {
        if index <= self.contains {
            return;
        }
        self.tick_requests.on_tick(Duration::from_micros(time_us));
        // An extension that gets the tick reports its request again. Otherwise this request ends, because
        // further ticks would not reach it either.
        self.read_changes(index);
        let was_requested = self.tick_requests.inner.take().is_some();
        self.notify(Callback::Tick, index, |it| {
            it.on_tick(Duration::from_micros(time_us), index.0)
        });
        if was_requested && !self.read_changes(index) {
            let text = format_args!(
                "the state machine does not forward `on_tick` to the one that it wraps, so no key, \
                 lease or delay ends. Forward it, or use `Combined`"
            );
            self.log(Level::Error, text, None);
        }
    }

    /// Keeps the requests for ticks that a later `read_next_tick` would miss. Follows each entry.
    pub(crate) fn follow_next_tick(&mut self, applied: Index) {
        if self.tick_requests.is_undecided() {
            self.read_next_tick(applied);
        }
    }

    /// Asks the state machine when it needs its next tick.
    pub(crate) fn read_next_tick(&mut self, applied: Index) {
        self.read_changes(applied);
        if self.has_extension
            && self.extension_bytes.is_none()
            && self.tick_requests.start_polling()
        {
            let text = format_args!(
                "the state machine does not return the unchanged topics from `take_changes` of the one \
                 that it wraps, so watches are late, and keys and leases may not end after a restart. \
                 Forward them, or use `Combined`"
            );
            self.log(Level::Error, text, None);
        }
        if let Some(machine) = &self.machine {
            let _call = self.monitor.enter(Callback::NextTick, applied.0);
            self.tick_requests.set(machine.next_tick());
        }
    }

    /// Takes the changed topics of the state machine. Returns whether they contain a report.
    fn read_changes(&mut self, applied: Index) -> bool {
        let Some(machine) = &mut self.machine else { return false };
        let (_call, mut has_report) = (self.monitor.enter(Callback::Query, applied.0), false);
        for topic in machine.take_changes() {
            match topic.0 {
                TopicKind::Hash(_) => self.changed.push(topic),
                TopicKind::All => self.has_changed_all = true,
                TopicKind::NextTick(ms) => {
                    self.tick_requests.inner = Some(Duration::from_millis(ms))
                }
                TopicKind::NoTick => self.tick_requests.inner = None,
                TopicKind::Size(bytes) => (self.extension_bytes, has_report) = (Some(bytes), true),
            }
        }
        has_report
    }

    /// Returns the size that an extension has last reported.
    pub(crate) fn extension_bytes(&self) -> Option<u64> {
        self.extension_bytes
    }

    pub(super) fn tick_requests(&self) -> &TickRequests {
        &self.tick_requests
    }
}

/// Queries. `at` is the last applied entry.
impl MachineHost {
    /// Answers a query, given as JSON. Returns `None` without a state machine.
    pub(crate) fn query(&self, query: &[u8], at: (Index, Term)) -> Option<RequestResult> {
        let machine = self.machine.as_ref()?;
        let read = || {
            let query = parse_query(query)?;
            let _call = self.monitor.enter(Callback::Query, at.0.0);
            machine.read(&query, false, Internal(()))
        };
        Some(read().map(|it| reply(at, it.unwrap_or(Output::Json(Value::Null)))).map_err(invalid))
    }

    /// Answers the watch with this number, or keeps it for `wake_watches` as long as the caller
    /// keeps `query`.
    pub(super) fn watch(
        &mut self,
        number: u64,
        query: &Arc<[u8]>,
        at: (Index, Term),
    ) -> Option<RequestResult> {
        let machine = self.machine.as_ref()?;
        let result = self.watches.known_result(at.0, query).map(Ok).unwrap_or_else(|| {
            let _call = self.monitor.enter(Callback::Query, at.0.0);
            let result = machine.read(&parse_query(query)?, true, Internal(()))?;
            Ok(self.watches.share(at.0, query, result))
        });
        match result {
            Ok(Ok(answer)) => Some(Ok(reply(at, answer))),
            Ok(Err(topic)) => {
                self.watches.add(topic, number, query);
                None
            }
            Err(error) => Some(Err(invalid(error))),
        }
    }

    /// Checks the watches whose topics have changed, and adds their answers to `results`.
    pub(crate) fn wake_watches(
        &mut self,
        at: (Index, Term),
        results: &mut Vec<(u64, RequestResult)>,
    ) {
        self.read_changes(at.0);
        let mut topics = std::mem::take(&mut self.changed);
        if std::mem::take(&mut self.has_changed_all) {
            topics = self.watches.topics();
        }
        self.watches.forget_answers();
        for (number, query) in self.watches.take(topics) {
            results.extend(self.watch(number, &query, at).map(|result| (number, result)));
        }
    }

    /// Returns the state machine for a read outside of a job, unless it has failed.
    pub(crate) fn readable(&self) -> Option<&dyn StateMachine> {
        self.machine.as_deref().filter(|_| self.failure.is_none() && !self.is_in_batch)
    }

    /// Lets a function read the state machine. Returns `None` if the function has no answer yet. The
    /// function stores its answer itself.
    pub(crate) fn read(&self, reader: &dyn StateReader, at: (Index, Term)) -> Option<RawReply> {
        let has_answer = self.machine.as_ref().is_none_or(|machine| {
            let _call = self.monitor.enter(Callback::Query, at.0.0);
            reader.read(&**machine)
        });
        has_answer.then(|| reply(at, Output::Json(Value::Null)))
    }
}

/// The whole state. `applied` is the last applied entry.
impl MachineHost {
    /// Returns a view of the current state of the state machine, if there is one. It can be written
    /// while further entries are applied.
    ///
    /// Fails if the state machine returns an error, or if it is ahead. A node that restored such a
    /// snapshot would apply the additional entries twice.
    pub(crate) fn state_view(&self, applied: Index) -> Result<Option<StateView>, BoxError> {
        let Some(machine) = &self.machine else { return Ok(None) };
        self.check_not_ahead(applied)?;
        let _call = self.monitor.enter(Callback::Snapshot, applied.0);
        machine.state_view().map(Some)
    }

    /// Returns the digest of the state machine. A requested one has no limit of time.
    pub(crate) fn digest(&mut self, applied: Index, is_requested: bool) -> Result<u64, NoDigest> {
        let machine = self.machine.as_ref().filter(|_| self.contains <= applied);
        let machine = machine.ok_or(NoDigest::NoState)?;
        if !is_requested && self.extension_bytes > Some(MAX_COMPARED_EXTENSION_BYTES) {
            return Err(NoDigest::TooSlow);
        }
        let _call = self.monitor.enter(Callback::Digest, applied.0);
        self.digest_timer.run(is_requested, |limit| machine.digest_within(limit))
    }

    /// Like `digest`, but a request gets the view to hash if the state machine has no digest.
    pub(crate) fn digest_or_view(
        &mut self,
        applied: Index,
        is_requested: bool,
    ) -> Result<MachineDigest, NoDigest> {
        match self.digest(applied, is_requested) {
            Err(NoDigest::NotImplemented) if is_requested => {}
            digest => return digest.map(MachineDigest::Ready),
        }
        // The view may be a read transaction that sees only the stored state.
        let view = self.persist(applied).and_then(|_| self.state_view(applied));
        let view = view.map_err(|error| NoDigest::Failed(error.to_string()))?;
        view.map(MachineDigest::OfView).ok_or(NoDigest::NoState)
    }

    /// Lets the state machine store its state itself. Returns whether it did. Fails for the same
    /// reasons as `state_view`.
    pub(crate) fn persist(&mut self, applied: Index) -> Result<bool, BoxError> {
        self.check_not_ahead(applied)?;
        let Some(machine) = &mut self.machine else { return Ok(false) };
        let call = self.monitor.enter(Callback::Persist, applied.0);
        if !machine.persist(applied.0)? {
            return Ok(false);
        }
        // Without this index, the stored state cannot replace the log.
        let stored = machine.applied();
        drop(call);
        if stored != applied.0 && !std::mem::replace(&mut self.has_warned_of_persist, true) {
            let text = format_args!(
                "`persist({applied})` has succeeded, but `applied` returns {stored}; store the \
                 index with the state. Until then, the log is only replaced by snapshots of \
                 the whole state"
            );
            self.log(Level::Warn, text, None);
        }
        Ok(stored == applied.0)
    }

    fn check_not_ahead(&self, applied: Index) -> Result<(), BoxError> {
        if self.contains <= applied {
            return Ok(());
        }
        let reason = format!(
            "the state machine has applied entry {}, but this node only entry {applied}",
            self.contains
        );
        Err(reason.into())
    }

    /// Restores the snapshot at `index`, unless the state machine contains all its entries.
    /// `has_machine` describes the node that has saved it. `snapshot` is `None` if the state machine
    /// has stored its state itself.
    pub(super) fn restore(
        &mut self,
        index: Index,
        has_machine: bool,
        snapshot: Option<&mut dyn io::Read>,
    ) -> Result<(), BoxError> {
        match (&mut self.machine, has_machine, snapshot) {
            (None, false, _) => {}
            (Some(_), false, _) => return Err(SNAPSHOT_WITHOUT_MACHINE.into()),
            (None, true, _) => return Err(NODE_WITHOUT_MACHINE.into()),
            (Some(machine), true, Some(snapshot)) if self.is_foreign || self.contains < index => {
                let _call = self.monitor.enter(Callback::Restore, index.0);
                self.contains = restore_machine(&mut **machine, index, snapshot)?;
                self.snapshot_contains = self.contains;
            }
            _ if self.contains < index => return Err(lost_machine_state(self.contains).into()),
            _ => {}
        }
        (self.is_foreign, self.has_changed_all) = (false, true);
        self.tick_requests.on_restore();
        Ok(())
    }
}

pub(super) fn reply((index, term): (Index, Term), output: Output) -> RawReply {
    RawReply::new(index.0, term.0, Some(output))
}

fn parse_query(json: &[u8]) -> Result<Value, BoxError> {
    if has_wide_integer(json) {
        return Err("the query has an integer of more than 64 bits; send it as a text".into());
    }
    serde_json::from_slice(json).map_err(|it| format!("the query is not valid JSON: {it}").into())
}

fn invalid(error: BoxError) -> RequestError {
    RequestError::Invalid { reason: error.to_string() }
}

/// Restores the snapshot at `index`. Returns the last entry that the state machine reports afterwards.
/// It can be a later one, because a copy of a database may contain later commands, and its own index.
fn restore_machine(
    machine: &mut dyn StateMachine,
    index: Index,
    snapshot: &mut dyn io::Read,
) -> Result<Index, BoxError> {
    // The index of the replaced state must not be mistaken for that of such a copy.
    if machine.applied() > index.0 {
        machine.persist(0)?;
    }
    let before = machine.applied();
    machine.restore_from(snapshot).map_err(|error| explain_restore_error(machine, error))?;
    match machine.applied() {
        after if after == before && after > index.0 => Err(format!(
            "the state machine reports entry {after} before and after the restore, so this index \
             may belong to the replaced state. Delete the storage of the state machine, and start \
             the node again. With `persist`, the node resets the index itself"
        )
        .into()),
        after => Ok(Index(after)),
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

fn lost_machine_state(applied: Index) -> String {
    format!(
        "the state machine has stored its state itself, but now has only the entries up to \
         {applied}. Restore its storage. If other members have the whole state, you can instead \
         move the directory of this node away: it then returns as a new member"
    )
}
