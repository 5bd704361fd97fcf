//! Follows the commands of a program at one node or remote client, and keeps the failures that nobody
//! has read.
//!
//! A failure enters the `Ledger` when it arrives, and the `Pending` gets an `Unread` with it. Reading the
//! result removes the failure. Otherwise it stays until a flush, a close or the log passes it on to the
//! program.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{mem, ptr};

use log::Level;
use parking_lot::Mutex;

use crate::api::error::{CloseError, RequestError};
use crate::api::reply::RequestResult;
use crate::threads::callback_guard::Process;
use crate::threads::program_log::{self, Fields};
use crate::types::encoding::content::excerpt;
use crate::types::encoding::output::Output;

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
    pub const REQUEST: WriteKind = WriteKind { name: "client_request", refusal: err_in };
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
pub(crate) struct Ledger {
    /// The name of the node or the remote client in the log.
    pub(super) name: String,
    pub(super) process: Process,
    /// Number of pending commands for which a barrier waits.
    awaited: AtomicUsize,
    pending_writes: AtomicUsize,
    /// The value of `Caller::must_wait` for new callers, because a program can create a client for each call.
    must_wait: AtomicBool,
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
pub(crate) struct Caller {
    ledger: Arc<Ledger>,
    pending: AtomicUsize,
    /// Whether it has dropped the result of a pending write while the queue was crowded.
    must_wait: AtomicBool,
}

/// The result of a request, on its way to the program.
#[derive(Debug)]
pub(crate) struct TrackedResult {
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

/// A command that the node may still refuse.
pub(crate) struct NewCommand<'a>(&'a Arc<Caller>, Tracking);

/// A command that counts as pending until the call of `end`.
#[derive(Debug)]
pub(super) struct OpenCommand {
    caller: Arc<Caller>,
    kind: Option<&'static WriteKind>,
    /// Its place among the barriers. `None` if they do not wait for it.
    pub(super) generation: Option<NonZeroU64>,
}

impl Ledger {
    pub(crate) fn new(name: &str) -> Arc<Ledger> {
        Arc::new(Ledger {
            name: name.to_string(),
            process: Process::current(),
            awaited: AtomicUsize::new(0),
            must_wait: AtomicBool::new(false),
            pending_writes: AtomicUsize::new(0),
            is_ending: AtomicBool::new(false),
            failures: Mutex::default(),
        })
    }

    /// Returns whether its commands belong to another process, whose locks may be in any state here.
    pub(crate) fn is_forked(&self) -> bool {
        !self.process.is_current()
    }

    /// Returns whether a barrier would have to wait.
    pub(super) fn has_awaited_commands(&self) -> bool {
        self.awaited.load(Ordering::SeqCst) > 0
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
        let must_wait = ledger.must_wait.load(Ordering::Relaxed).into();
        Arc::new(Caller { ledger: Arc::clone(ledger), pending: AtomicUsize::new(0), must_wait })
    }

    pub(super) fn has_pending(&self) -> bool {
        self.pending.load(Ordering::SeqCst) > 0
    }

    /// Returns whether its next write must wait for room.
    pub(super) fn must_wait(&self) -> bool {
        self.must_wait.load(Ordering::Relaxed)
    }

    pub(super) fn set_must_wait(&self, must_wait: bool) {
        self.must_wait.store(must_wait, Ordering::Relaxed);
        self.ledger.must_wait.store(must_wait, Ordering::Relaxed);
    }

    pub(crate) fn new_command(self: &Arc<Self>, tracking: Tracking) -> NewCommand<'_> {
        NewCommand(self, tracking)
    }

    /// Removes and returns the failures whose results it has dropped.
    pub(crate) fn take_failures(&self) -> Result<(), CloseError> {
        let own = self.ledger.failures.lock().take_dropped(|it| ptr::eq(it.as_ptr(), self));
        own.map_or(Ok(()), Err)
    }

    /// Returns the answer for a command, and keeps its failure.
    pub(crate) fn answer(
        self: &Arc<Self>,
        tracking: Tracking,
        result: RequestResult,
    ) -> TrackedResult {
        let unread = tracking.kind().and_then(|kind| self.hold(kind, &result));
        TrackedResult { result, unread }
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

impl From<RequestResult> for TrackedResult {
    fn from(result: RequestResult) -> TrackedResult {
        TrackedResult { result, unread: None }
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

impl NewCommand<'_> {
    /// Returns the caller if this is a write of the program.
    pub(super) fn writer(&self) -> Option<Arc<Caller>> {
        self.1.kind().map(|_| Arc::clone(self.0))
    }

    pub(super) fn open(self) -> OpenCommand {
        let NewCommand(caller, tracking) = self;
        let generation = (!matches!(tracking, Tracking::Urgent)).then_some(NonZeroU64::MIN);
        caller.pending.fetch_add(1, Ordering::SeqCst);
        caller.ledger.awaited.fetch_add(generation.is_some().into(), Ordering::SeqCst);
        caller.ledger.pending_writes.fetch_add(tracking.kind().is_some().into(), Ordering::Relaxed);
        OpenCommand { caller: Arc::clone(caller), kind: tracking.kind(), generation }
    }
}

impl OpenCommand {
    /// Ends the command. `send` passes the answer to the `Pending`.
    #[inline]
    pub(super) fn end<T>(self, result: RequestResult, send: impl FnOnce(TrackedResult) -> T) -> T {
        let (caller, ledger) = (&self.caller, &self.caller.ledger);
        // The caller may read as soon as it has the result, and need not wait then.
        caller.pending.fetch_sub(1, Ordering::SeqCst);
        ledger.pending_writes.fetch_sub(self.kind.is_some().into(), Ordering::Relaxed);
        let unread = match self.kind {
            // The end reports the commands that it gives up, whoever waits for them.
            Some(kind) if result.is_err() && ledger.is_ending() => {
                let failure = failure_in(kind, &result);
                failure.into_iter().for_each(|it| ledger.failures.lock().add_dropped(caller, it));
                None
            }
            kind => kind.and_then(|kind| caller.hold(kind, &result)),
        };
        let sent = send(TrackedResult { result, unread });
        // This comes last, so that a flush without a barrier finds the failure.
        ledger.awaited.fetch_sub(self.generation.is_some().into(), Ordering::SeqCst);
        sent
    }
}
