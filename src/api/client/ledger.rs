//! Follows the commands of a program at one node or remote client, and keeps the failures that nobody
//! has read.
//!
//! A failure enters the `Ledger` when it arrives, and the `Pending` gets an `Unread` with it. Reading the
//! result removes the failure. Otherwise it stays until a flush, a close or the log passes it on to the
//! program.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{mem, ptr};

use log::Level;
use parking_lot::Mutex;

use crate::api::error::{CloseError, RequestError};
use crate::threads::callback_guard::Process;
use crate::threads::program_log::{self, Fields};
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
    pub refusal: fn(&Output) -> Option<String>,
}

impl WriteKind {
    /// A command of the program's own state machine.
    pub(crate) const COMMAND: WriteKind = WriteKind { name: "command", refusal: err_in };
    /// A request without types.
    pub(crate) const REQUEST: WriteKind = WriteKind { name: "client_request", refusal: err_in };
}

/// Returns the error in a reply that is an `Err`.
fn err_in(reply: &Output) -> Option<String> {
    let json = match reply {
        Output::Text(json) => json.as_bytes(),
        Output::Bytes(bytes) => bytes,
        Output::Json(value) if value.get("Err").is_some() => &value.to_string().into_bytes(),
        Output::Json(_) | Output::Error(_) => return None,
    };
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
    failures: Mutex<Failures>,
}

#[derive(Debug, Default)]
struct Failures {
    /// The failures whose results the program may still read, by their numbers.
    held: BTreeMap<u64, CloseError>,
    last_number: u64,
    /// The failures whose results were dropped. All callers that no longer exist share one entry, which
    /// limits the length.
    dropped: Vec<(Weak<Caller>, CloseError)>,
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

/// The result of a request, on its way to the program.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) result: RequestResult,
    /// Set if it is the failure of a write.
    pub(super) unread: Option<Box<Unread>>,
}

/// A failure in `Failures::held`. Its drop means that nobody will read it.
#[derive(Debug)]
pub(super) struct Unread {
    caller: Arc<Caller>,
    number: u64,
    call: &'static str,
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
            failures: Mutex::default(),
        })
    }

    /// Returns whether its commands belong to another process, whose locks may be in any state here.
    pub(crate) fn is_forked(&self) -> bool {
        !self.process.is_current()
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

    /// Removes and returns all failures.
    pub(crate) fn take_failures(&self) -> Result<(), CloseError> {
        let mut failures = self.failures.lock();
        let (held, dropped) = (mem::take(&mut failures.held), failures.take_dropped(|_| true));
        held.into_values().chain(dropped).reduce(CloseError::followed_by).map_or(Ok(()), Err)
    }

    /// Logs failures that no call can return to the program.
    pub(crate) fn log(&self, result: Result<(), CloseError>) {
        if let Err(error) = result {
            LOGGED_BY.store(std::process::id(), Ordering::SeqCst);
            program_log::write(
                Level::Error,
                &self.name,
                format_args!("{error}"),
                Fields::default(),
            );
        }
    }

    /// Returns whether any ledger of this process has left failures to the log.
    pub(crate) fn has_logged_failures() -> bool {
        LOGGED_BY.load(Ordering::SeqCst) == std::process::id()
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if !self.is_forked() {
            self.log(self.take_failures());
        }
    }
}

impl Caller {
    pub(crate) fn new(ledger: &Arc<Ledger>) -> Arc<Caller> {
        let created_at = if ledger.is_forked() { None } else { ledger.mark() };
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

    /// Removes and returns the failures whose results it has dropped.
    pub(crate) fn take_failures(&self) -> Result<(), CloseError> {
        let own = self.ledger.failures.lock().take_dropped(|it| ptr::eq(it.as_ptr(), self));
        own.map_or(Ok(()), Err)
    }

    /// Returns the answer for a command, and keeps its failure.
    pub(crate) fn answer(self: &Arc<Self>, tracking: Tracking, result: RequestResult) -> Answer {
        let unread = tracking.kind().and_then(|kind| self.hold(kind, &result));
        Answer { result, unread }
    }

    #[inline]
    fn hold(self: &Arc<Self>, kind: &WriteKind, result: &RequestResult) -> Option<Box<Unread>> {
        let failure = failure_in(kind, result).filter(|_| !self.ledger.is_forked())?;
        let mut failures = self.ledger.failures.lock();
        failures.last_number += 1;
        let number = failures.last_number;
        failures.held.insert(number, failure);
        Some(Box::new(Unread { caller: Arc::clone(self), number, call: kind.name }))
    }
}

impl From<RequestResult> for Answer {
    fn from(result: RequestResult) -> Answer {
        Answer { result, unread: None }
    }
}

impl Unread {
    /// Removes the failure, because the program has it now.
    pub(super) fn on_read(self) {
        if !self.caller.ledger.is_forked() {
            self.caller.ledger.failures.lock().held.remove(&self.number);
        }
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        let (ledger, call) = (&self.caller.ledger, self.call);
        if ledger.is_forked() {
            return;
        }
        let mut failures = ledger.failures.lock();
        // It is gone if it was read, or if the end of the client has reported it.
        let Some(failure) = failures.held.remove(&self.number) else { return };
        let warning = failures.is_warning_due(call).then(|| failure.reason.clone());
        failures.add_dropped(&self.caller, failure);
        drop(failures);
        if let Some(reason) = warning {
            let reason = &reason[call.len() + ": ".len()..];
            let text = format_args!("nobody waits for the call {call}, which has failed: {reason}");
            program_log::write(Level::Warn, &ledger.name, text, Fields::default());
        }
    }
}

impl Tracking {
    fn kind(self) -> Option<&'static WriteKind> {
        if let Tracking::Write(kind) = self { Some(kind) } else { None }
    }
}

impl Failures {
    fn take_dropped(&mut self, selects: impl Fn(&Weak<Caller>) -> bool) -> Option<CloseError> {
        let taken = self.dropped.extract_if(.., |(caller, _)| selects(caller));
        taken.map(|(_, error)| error).reduce(CloseError::followed_by)
    }

    fn add_dropped(&mut self, caller: &Arc<Caller>, failure: CloseError) {
        let (caller, orphans) =
            (Arc::downgrade(caller), self.take_dropped(|it| it.strong_count() == 0));
        self.dropped.extend(orphans.map(|orphans| (Weak::new(), orphans)));
        let own = self.take_dropped(|it| it.ptr_eq(&caller)).unwrap_or_default();
        self.dropped.push((caller, own.followed_by(failure)));
    }

    fn is_warning_due(&mut self, call: &'static str) -> bool {
        let is_due = self.warned_at.get(call).is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            self.warned_at.insert(call, Instant::now());
        }
        is_due
    }
}

/// Returns a failure whose reason starts with the name of the call.
fn failure_in(kind: &WriteKind, result: &RequestResult) -> Option<CloseError> {
    let reason = match result {
        Ok(reply) => match reply.output.as_ref()? {
            Output::Error(_) => return None,
            output => (kind.refusal)(output)?,
        },
        Err(RequestError::NoReply { .. }) => return None,
        Err(RequestError::Unknown) => "the cluster has not answered in time".to_string(),
        Err(RequestError::Unavailable { reason } | RequestError::Invalid { reason }) => {
            reason.clone()
        }
        Err(error) => error.to_string(),
    };
    let unknown = usize::from(matches!(result, Err(RequestError::Unknown)));
    Some(CloseError { failed: 1 - unknown, unknown, reason: format!("{}: {reason}", kind.name) })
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
    /// Ends the command. `send` passes the answer to the `Pending`.
    #[inline]
    pub(crate) fn end<T>(self, result: RequestResult, send: impl FnOnce(Answer) -> T) -> T {
        let (caller, ledger) = (&self.0.caller, &self.0.caller.ledger);
        // The caller may read as soon as it has the result, and need not wait then.
        caller.pending.fetch_sub(1, Ordering::SeqCst);
        let Some(kind) = self.0.kind else { return send(result.into()) };
        ledger.pending_writes.fetch_sub(1, Ordering::Relaxed);
        if result.is_err() && ledger.is_ending() {
            // The end reports the commands that it gives up, whoever waits for them.
            if let Some(failure) = failure_in(kind, &result) {
                ledger.failures.lock().add_dropped(caller, failure);
            }
            return send(result.into());
        }
        send(Answer { unread: caller.hold(kind, &result), result })
    }
}
