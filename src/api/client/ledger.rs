//! Follows the commands of a program at one node or remote client, and keeps the failures that nobody
//! has read.
//!
//! A command and its `Pending` each have a `Receipt`. If the `Pending` is dropped first, the command
//! reports its failure. Otherwise the drop of the `Pending` does, unless the result was read. A
//! failure stays in the `Ledger` until a flush, a close or the log passes it on to the program.

use std::collections::BTreeMap;
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use log::Level;
use parking_lot::Mutex;

use crate::api::callback_guard::Process;
use crate::api::error::{CloseError, RequestError};
use crate::api::program_log::{self, Fields};
use crate::types::encoding::content::excerpt;
use crate::types::encoding::output::Output;

use super::generations::{Generation, Generations, Mark};
use super::reply::RequestResult;

/// Minimum time between two warnings about the calls of one name.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The id of the process that has last left failures to the log. A forked child has another id.
static LOGGED_BY: AtomicU32 = AtomicU32::new(0);

/// A call that writes.
#[derive(Debug)]
pub struct WriteKind {
    /// The name of the call in a warning.
    pub name: &'static str,
    /// Receives the encoded reply, and returns the reason if the state machine has refused the call.
    /// It runs in the main thread of a node, so it must be fast.
    pub refusal: fn(&[u8]) -> Option<String>,
}

impl WriteKind {
    /// A command of the program's own state machine.
    pub(crate) const COMMAND: WriteKind = WriteKind { name: "command", refusal: err_in };
    /// A request without types.
    pub(crate) const REQUEST: WriteKind = WriteKind { name: "client_request", refusal: err_in };
}

/// Returns the error in a reply that is an `Err`.
fn err_in(json: &[u8]) -> Option<String> {
    let error = json.strip_prefix(br#"{"Err":"#)?.strip_suffix(b"}")?;
    Some(format!("the state machine has refused it: {}", excerpt(&String::from_utf8_lossy(error))))
}

/// The treatment of a command at the end of its client.
#[derive(Clone, Copy, Debug)]
pub enum Tracking {
    /// The end waits for the command, refuses a new one, and reports its failure.
    Write(&'static WriteKind),
    /// The end only waits for the command. A claim whose release fails ends by itself.
    Claim,
    /// The end ignores the command.
    Urgent,
}

#[derive(Debug)]
pub struct Ledger {
    /// The name of the node or the remote client in the log.
    name: String,
    process: Process,
    generations: Generations,
    pending_writes: AtomicUsize,
    is_ending: AtomicBool,
    /// Whether the end has counted a command whose `Pending` may still exist. Its drop must not count
    /// the command again.
    has_given_up: AtomicBool,
    failures: Mutex<Failures>,
}

#[derive(Debug, Default)]
struct Failures {
    /// All callers that no longer exist share one entry, which limits the length.
    by_caller: Vec<(Weak<Caller>, CloseError)>,
    warned_at: BTreeMap<&'static str, Instant>,
}

/// A client and its clones. Its reads follow its commands.
#[derive(Debug)]
pub struct Caller {
    ledger: Arc<Ledger>,
    pending: AtomicUsize,
    /// The moment of its creation, if commands were pending then. Its reads follow these, too, because
    /// a program can create a client for each call.
    created_at: Option<Arc<Mark>>,
    last_batch: Mutex<Weak<Batch>>,
}

/// Identifies the sender and the kind of a write.
#[derive(Debug)]
pub(crate) struct Receipt {
    caller: Arc<Caller>,
    kind: &'static WriteKind,
}

/// Consecutive commands of one caller and one kind. They share this value, because a request is moved
/// several times, and must stay small without an allocation of its own.
#[derive(Debug)]
struct Batch {
    caller: Arc<Caller>,
    kind: Option<&'static WriteKind>,
    /// `None` if the end does not wait for them.
    generation: Option<Arc<Generation>>,
}

/// A command that the node may still refuse.
pub(crate) struct NewCommand(Arc<Batch>);

/// A command that counts as pending until the call of `end`.
#[derive(Debug)]
pub(crate) struct OpenCommand(Arc<Batch>);

impl Ledger {
    pub(crate) fn new(name: &str) -> Arc<Ledger> {
        Arc::new(Ledger {
            name: name.to_string(),
            process: Process::current(),
            generations: Generations::default(),
            pending_writes: AtomicUsize::new(0),
            is_ending: AtomicBool::new(false),
            has_given_up: AtomicBool::new(false),
            failures: Mutex::default(),
        })
    }

    /// Returns a mark behind the pending commands, or `None` if there are none.
    pub(crate) fn mark(&self) -> Option<Arc<Mark>> {
        self.generations.mark()
    }

    pub(crate) fn pending_writes(&self) -> usize {
        self.pending_writes.load(Ordering::Relaxed)
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::SeqCst)
    }

    pub(crate) fn begin_end(&self) {
        self.is_ending.store(true, Ordering::SeqCst);
    }

    pub(crate) fn finish_end(&self) {
        self.is_ending.store(false, Ordering::SeqCst);
    }

    /// Prepares for another run of the node.
    pub(crate) fn reopen(&self) {
        self.has_given_up.store(false, Ordering::SeqCst);
    }

    /// Removes and returns all failures.
    pub(crate) fn take_failures(&self) -> Result<(), CloseError> {
        self.take_if(|_| true)
    }

    fn take_if(&self, selects: impl Fn(&Weak<Caller>) -> bool) -> Result<(), CloseError> {
        let mut failures = self.failures.lock();
        let taken = failures.by_caller.extract_if(.., |(caller, _)| selects(caller));
        taken.map(|(_, error)| error).reduce(CloseError::followed_by).map_or(Ok(()), Err)
    }

    /// Logs failures that no call can return to the program.
    pub(crate) fn log(&self, result: Result<(), CloseError>) {
        if let Err(error) = result {
            LOGGED_BY.store(std::process::id(), Ordering::SeqCst);
            program_log::write_loss(&self.name, format_args!("{error}"));
        }
    }

    /// Returns whether any ledger of this process has left failures to the log.
    pub(crate) fn has_logged_failures() -> bool {
        LOGGED_BY.load(Ordering::SeqCst) == std::process::id()
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if self.process.is_current() {
            self.log(self.take_failures());
        }
    }
}

impl Caller {
    pub(crate) fn new(ledger: &Arc<Ledger>) -> Arc<Caller> {
        // A forked child may have inherited the lock of the generations in any state.
        let created_at = ledger.process.is_current().then(|| ledger.mark()).flatten();
        let (pending, last_batch) = Default::default();
        Arc::new(Caller { ledger: Arc::clone(ledger), pending, created_at, last_batch })
    }

    pub(crate) fn ledger(&self) -> &Arc<Ledger> {
        &self.ledger
    }

    /// Returns whether a read must wait for earlier commands.
    pub(crate) fn has_pending(&self) -> bool {
        self.pending.load(Ordering::SeqCst) > 0
            || self.created_at.as_ref().is_some_and(|mark| !mark.is_reached())
    }

    pub(crate) fn new_command(self: &Arc<Self>, tracking: Tracking) -> NewCommand {
        let (kind, is_awaited) = (tracking.kind(), !matches!(tracking, Tracking::Urgent));
        let fits = |batch: &Arc<Batch>| {
            batch.kind.map(ptr::from_ref) == kind.map(ptr::from_ref)
                && batch.generation.as_ref().map(|it| it.is_current()) == is_awaited.then_some(true)
        };
        // Threads never wait for each other here. A forked child may even inherit a locked mutex.
        let mut last = self.last_batch.try_lock();
        let batch = last.as_ref().and_then(|it| it.upgrade()).filter(fits).unwrap_or_else(|| {
            let generation = is_awaited.then(|| self.ledger.generations.join());
            let batch = Arc::new(Batch { caller: Arc::clone(self), kind, generation });
            last.iter_mut().for_each(|last| **last = Arc::downgrade(&batch));
            batch
        });
        NewCommand(batch)
    }

    pub(crate) fn receipt(self: &Arc<Self>, tracking: Tracking) -> Option<Receipt> {
        tracking.kind().map(|kind| Receipt { caller: Arc::clone(self), kind })
    }

    /// Removes and returns its own failures, and those of callers that no longer exist.
    pub(crate) fn take_failures(&self) -> Result<(), CloseError> {
        self.ledger.take_if(|it| ptr::eq(it.as_ptr(), self) || it.strong_count() == 0)
    }

    /// Records a result that nobody reads, if it is a failure.
    fn report(self: &Arc<Self>, kind: &WriteKind, result: &RequestResult, may_warn: bool) {
        let Some(mut failure) = failure_in(kind, result) else { return };
        let Ledger { name, process, failures, .. } = &*self.ledger;
        if !process.is_current() {
            return;
        }
        let (call, reason) = (kind.name, failure.reason);
        failure.reason = format!("{call}: {reason}");
        let mut failures = failures.lock();
        failures.add(Arc::downgrade(self), failure);
        if may_warn && failures.is_warning_due(call) {
            drop(failures);
            let text = format_args!("nobody waits for the call {call}, which has failed: {reason}");
            program_log::write(Level::Warn, name, text, Fields::default());
        }
    }
}

impl Tracking {
    fn kind(self) -> Option<&'static WriteKind> {
        if let Tracking::Write(kind) = self { Some(kind) } else { None }
    }
}

impl Failures {
    fn add(&mut self, caller: Weak<Caller>, failure: CloseError) {
        let mut take = |selects: &dyn Fn(&Weak<Caller>) -> bool| {
            let taken = self.by_caller.extract_if(.., |(it, _)| selects(it));
            taken.map(|(_, error)| error).reduce(CloseError::followed_by)
        };
        let (orphans, own) = (take(&|it| it.strong_count() == 0), take(&|it| it.ptr_eq(&caller)));
        self.by_caller.extend(orphans.map(|orphans| (Weak::new(), orphans)));
        self.by_caller.push((caller, own.unwrap_or_default().followed_by(failure)));
    }

    fn is_warning_due(&mut self, call: &'static str) -> bool {
        let is_due = self.warned_at.get(call).is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            self.warned_at.insert(call, Instant::now());
        }
        is_due
    }
}

fn failure_in(kind: &WriteKind, result: &RequestResult) -> Option<CloseError> {
    let reason = match result {
        Ok(reply) => match reply.output.as_ref()? {
            Output::Text(json) => (kind.refusal)(json.as_bytes())?,
            Output::Bytes(bytes) => (kind.refusal)(bytes)?,
            Output::Json(value) => {
                value.get("Err").and_then(|_| (kind.refusal)(value.to_string().as_bytes()))?
            }
            Output::Error(_) => return None,
        },
        Err(RequestError::NoReply { .. }) => return None,
        Err(RequestError::Unknown) => {
            let reason = "the cluster has not answered in time".to_string();
            return Some(CloseError { failed: 0, unknown: 1, reason });
        }
        Err(RequestError::Unavailable { reason } | RequestError::Invalid { reason }) => {
            reason.clone()
        }
        Err(error) => error.to_string(),
    };
    Some(CloseError { failed: 1, unknown: 0, reason })
}

impl Receipt {
    /// Reports the result in a `Pending` that is dropped unread. `was_sent` is false for an error that
    /// the call itself has found.
    pub(super) fn report(self, result: &RequestResult, was_sent: bool) {
        if !was_sent || !self.caller.ledger.has_given_up.load(Ordering::SeqCst) {
            self.caller.report(self.kind, result, true);
        }
    }
}

impl NewCommand {
    pub(crate) fn open(self) -> OpenCommand {
        let Batch { caller, kind, .. } = &*self.0;
        caller.pending.fetch_add(1, Ordering::SeqCst);
        caller.ledger.pending_writes.fetch_add(kind.is_some().into(), Ordering::Relaxed);
        OpenCommand(self.0)
    }
}

impl OpenCommand {
    /// Ends the command. `send` passes the result to the `Pending`, or returns it if this was dropped.
    pub(crate) fn end(
        self,
        result: RequestResult,
        send: impl FnOnce(RequestResult) -> Result<(), RequestResult>,
    ) -> Result<(), RequestResult> {
        let (caller, ledger) = (&self.0.caller, &self.0.caller.ledger);
        // The caller may read as soon as it has the result, and need not wait then.
        caller.pending.fetch_sub(1, Ordering::SeqCst);
        let Some(kind) = self.0.kind else { return send(result) };
        ledger.pending_writes.fetch_sub(1, Ordering::Relaxed);
        if ledger.is_ending() && result.as_ref().is_err_and(is_failure) {
            ledger.has_given_up.store(true, Ordering::SeqCst);
            caller.report(kind, &result, false);
            return send(result);
        }
        send(result).inspect_err(|unread| caller.report(kind, unread, true))
    }
}

fn is_failure(error: &RequestError) -> bool {
    !matches!(error, RequestError::NoReply { .. })
}
