//! The data that a `RaftNode` shares with its threads: the queue of inputs, the waker, the limits
//! for pending requests, and the published status. A request needs no lock: it is counted and
//! queued, and the node's thread is woken if it sleeps.

use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crossbeam_channel::{Receiver, Sender};
use futures_channel::oneshot;
use mio::Waker;
use parking_lot::{Mutex, RwLock};

use crate::api::client::ledger::{Answer, OpenCommand};
use crate::api::client::{Request, RequestResult};
use crate::api::error::{Error, RequestError};
use crate::api::recorder::{Recorder, RequestLabel};
use crate::api::state_machine::CommandCheck;
use crate::engine::{ApplyResult, ChunkResult, SnapshotFailure};
use crate::runtime::published::Published;
use crate::threads::callback_guard::{Process, drop_without_panic};
use crate::threads::plain_mutex::PlainMutex;
use crate::types::ids::{Time, WriteNumber};
use crate::types::membership::address::NodeAddress;
use crate::types::snapshot::StoredPart;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

/// Maximum number of pending requests of a node.
pub(crate) const MAX_PENDING_REQUESTS: usize = 65_536;
/// Maximum total size of the pending requests of a node, in bytes.
pub(crate) const MAX_PENDING_BYTES: usize = 256 * 1024 * 1024;

/// An input of the node's thread. Datagrams arrive separately.
pub(crate) enum NodeInput {
    /// Start the event loop, and report whether this has succeeded.
    Start(Sender<Result<(), Error>>),
    /// End the run with this number. Ignored if that run has already ended.
    Stop(u64),
    /// A request of the program.
    Request(Responder, Request),
    /// A remote client wants a complete snapshot with all entries that are applied now.
    Backup(oneshot::Sender<Result<Snapshot, String>>),
    /// The thread of the state machine has completed a job or a part of it.
    Done(Box<ApplyResult>),
    /// The snapshot of the last job was written, or writing it has failed.
    SnapshotWritten(Box<Result<Snapshot, SnapshotFailure>>),
    /// The state of the last job was hashed for a comparison, or hashing it has failed.
    Hashed(crate::engine::Hashed),
    /// The thread of the state machine has panicked. Contains the name of the callback and the
    /// message.
    MachinePanicked(String),
    /// A result that belongs to the run with this number. Ignored if that run has already ended.
    OfRun(u64, RunInput),
}

/// A result of the disk threads or of the resolution of a host name.
pub(crate) enum RunInput {
    /// This write and all earlier ones are durable.
    Written(WriteNumber),
    /// The requested snapshot is durable.
    Saved,
    /// A part of this snapshot was stored, or storing it has failed.
    PartStored(SnapshotMeta, io::Result<StoredPart>),
    /// The snapshot data of a message was read from disk, or reading it has failed.
    ChunkRead(Box<ChunkResult>),
    /// A host name was resolved to these addresses, or its lookup has failed.
    Resolved(NodeAddress, io::Result<Vec<SocketAddr>>),
    /// A shortage delays this work. Contains the reason, or `None` if the shortage is over.
    Shortage(DelayedWork, Option<String>),
    /// Another program has deleted this file, which a restart needs.
    FileMissing(String),
    /// The disk has failed. Contains the reason.
    DiskFailed(String),
    /// A test ends the run without any message.
    Crash,
}

/// Work of the disk that waits because the system lacks space, memory or file descriptors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DelayedWork {
    Log,
    /// A snapshot of this node.
    Snapshot,
    /// A snapshot of the leader.
    Transfer,
}

/// The state of a node, as its callers see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub(crate) enum RunState {
    NotStarted = 0,
    Running = 1,
    Stopped = 2,
    Failed = 3,
    /// A callback has requested the stop, which is in progress.
    Stopping = 4,
}

/// Counts the pending requests in the upper bits, and their total size in the lower bits. A single
/// atomic operation updates both.
#[derive(Debug, Default)]
pub(crate) struct RequestLimiter(AtomicU64);

/// Number of bits for the size. The limits can be exceeded for a moment, by requests that are about
/// to be refused.
const BYTES_BITS: u32 = 40;

impl RequestLimiter {
    /// Returns the number of requests and their total size.
    fn decode(pending: u64) -> (usize, usize) {
        let bytes = pending & ((1 << BYTES_BITS) - 1);
        ((pending >> BYTES_BITS) as usize, bytes as usize)
    }

    /// Returns the amount that a request of this size adds to the counter.
    fn weight(bytes: u32) -> u64 {
        (1 << BYTES_BITS) + u64::from(bytes)
    }

    /// Returns whether less than this number of eighths of each limit is in use.
    pub(crate) fn is_below_eighths(&self, eighths: usize) -> bool {
        let (requests, bytes) = RequestLimiter::decode(self.0.load(Ordering::SeqCst));
        requests < MAX_PENDING_REQUESTS / 8 * eighths && bytes < MAX_PENDING_BYTES / 8 * eighths
    }

    /// Returns the number of pending requests.
    pub(crate) fn requests(&self) -> usize {
        RequestLimiter::decode(self.0.load(Ordering::SeqCst)).0
    }
}

/// Sends the answer to one request. The request counts as pending until the responder is dropped,
/// which happens before the answer is sent.
#[derive(Debug)]
pub(crate) struct Responder {
    sender: Option<oneshot::Sender<Answer>>,
    /// The kind of the request, for the metrics.
    pub(crate) label: Option<RequestLabel>,
    /// When the node's thread received the request.
    pub(crate) received_at: Time,
    /// Set for a write of the program.
    pub(crate) command: Option<OpenCommand>,
    bytes: u32,
    limiter: Arc<RequestLimiter>,
}

impl Responder {
    /// Creates the responder of a request of this size, unless a limit is exceeded.
    #[inline]
    pub(crate) fn acquire(
        limiter: &Arc<RequestLimiter>,
        bytes: usize,
        sender: oneshot::Sender<Answer>,
    ) -> Result<Responder, RequestError> {
        let size = u32::try_from(bytes).or(Err(RequestError::Busy { limit: MAX_PENDING_BYTES }))?;
        // `Mailbox::reject_queued` depends on the sequentially consistent order.
        let pending = limiter.0.fetch_add(RequestLimiter::weight(size), Ordering::SeqCst);
        let (requests, pending_bytes) = RequestLimiter::decode(pending);
        let responder = Responder {
            sender: Some(sender),
            label: None,
            received_at: Time(0),
            command: None,
            bytes: size,
            limiter: Arc::clone(limiter),
        };
        if requests >= MAX_PENDING_REQUESTS {
            return Err(RequestError::Busy { limit: MAX_PENDING_REQUESTS });
        }
        if pending_bytes + bytes > MAX_PENDING_BYTES {
            return Err(RequestError::Busy { limit: MAX_PENDING_BYTES });
        }
        Ok(responder)
    }

    /// Returns whether the client has dropped its `Pending`.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.sender.as_ref().is_none_or(oneshot::Sender::is_canceled)
    }

    /// Sends the answer, or returns it if the `Pending` was dropped. May call a waker of the user.
    #[inline]
    pub(crate) fn answer(mut self, answer: RequestResult) -> Result<(), RequestResult> {
        let Some(sender) = self.sender.take() else { return Ok(()) };
        let command = self.command.take();
        // A client at the limit may send its next request as soon as it has the answer.
        drop(self);
        // The waker is code of the user. Its panics must not stop the node.
        let send = |answer: Answer| {
            let sent = catch_unwind(AssertUnwindSafe(|| sender.send(answer)));
            sent.unwrap_or(Ok(())).map_err(|unwanted| unwanted.result)
        };
        match command {
            Some(command) => command.end(answer, send),
            None => send(answer.into()),
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        // Only a panic of the node drops a write without an answer.
        if let Some(command) = self.command.take() {
            let send = |answer| self.sender.take().map(|sender| sender.send(answer));
            let _ =
                catch_unwind(AssertUnwindSafe(|| command.end(Err(RequestError::Unknown), send)));
        }
        drop_without_panic(self.sender.take());
        self.limiter.0.fetch_sub(RequestLimiter::weight(self.bytes), Ordering::SeqCst);
    }
}

/// The data that a `RaftNode` shares with its threads.
pub(crate) struct Mailbox {
    pub(crate) name: String,
    queue: Sender<NodeInput>,
    inputs: Receiver<NodeInput>,
    waker: Waker,
    /// The process that contains the threads of the node.
    pub(crate) process: Process,
    /// Whether the node's thread sleeps or is about to sleep, so that new inputs must wake it.
    asleep: AtomicBool,
    /// The number of the run, and in the lowest three bits its `RunState`.
    run_and_state: AtomicU64,
    pub(crate) limiter: Arc<RequestLimiter>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) published: PlainMutex<Published>,
    /// The check of the current state machine for new commands.
    pub(crate) command_check: RwLock<Option<CommandCheck>>,
    failure: Mutex<Option<String>>,
    /// Why the running node has no event loop at the moment.
    unavailable: Mutex<Option<String>>,
    /// Whether `unavailable` is set. Requests read this flag, so that they need no lock.
    is_unavailable: AtomicBool,
}

/// The failures that other threads have reported after the end of the event loop, with their
/// reasons.
#[derive(Debug, Default)]
pub(crate) struct LateFailures {
    pub(crate) disk: Option<String>,
    pub(crate) machine: Option<String>,
}

impl Mailbox {
    /// Creates the mailbox of a node that stores its files in this directory.
    pub(crate) fn new(name: &str, waker: Waker, directory: Option<PathBuf>) -> Mailbox {
        let (queue, inputs) = crossbeam_channel::unbounded();
        Mailbox {
            name: name.to_string(),
            queue,
            inputs,
            waker,
            process: Process::current(),
            asleep: AtomicBool::new(false),
            run_and_state: AtomicU64::new(encode_state(1, RunState::NotStarted)),
            limiter: Arc::default(),
            recorder: Arc::new(Recorder::new(directory)),
            published: PlainMutex::new(Published::empty()),
            command_check: RwLock::new(None),
            failure: Mutex::new(None),
            unavailable: Mutex::new(None),
            is_unavailable: AtomicBool::new(false),
        }
    }

    pub(crate) fn run_state(&self) -> RunState {
        match self.run_and_state.load(Ordering::SeqCst) & 7 {
            0 => RunState::NotStarted,
            1 => RunState::Running,
            2 => RunState::Stopped,
            3 => RunState::Failed,
            _ => RunState::Stopping,
        }
    }

    /// Returns the number of the run, if the node runs in this process.
    pub(crate) fn current_run(&self) -> Option<u64> {
        let is_running = self.process.is_current() && self.run_state() == RunState::Running;
        is_running.then(|| self.run_and_state.load(Ordering::SeqCst) >> 3)
    }

    /// Starts the event loop of this run. Requests are accepted only after `Start` was queued. The
    /// returned channel receives the result. It is closed instead if the node's thread panics.
    pub(crate) fn start(&self, run: u64) -> Receiver<Result<(), Error>> {
        let (reporter, result) = crossbeam_channel::bounded(1);
        *self.failure.lock() = None;
        self.set_unavailable(None);
        self.enqueue(NodeInput::Start(reporter));
        self.mark_running(run);
        result
    }

    /// Records that the run has started, unless it has already changed its state again. Called by
    /// `start`, after which requests are accepted, and by the node's thread, whose callbacks may
    /// stop the node while `start` is still returning.
    pub(crate) fn mark_running(&self, run: u64) {
        // All later states of this run, and all states of later runs, are greater numbers.
        self.run_and_state.fetch_max(encode_state(run, RunState::Running), Ordering::SeqCst);
    }

    /// Asks the current run to end, without waiting for it.
    pub(crate) fn request_stop(&self) {
        let old_state = self.run_and_state.load(Ordering::SeqCst);
        let run = old_state >> 3;
        let stopping = encode_state(run, RunState::Stopping);
        if old_state == encode_state(run, RunState::Running)
            && self
                .run_and_state
                .compare_exchange(old_state, stopping, Ordering::SeqCst, Ordering::SeqCst)
                .is_ok()
        {
            self.enqueue(NodeInput::Stop(run));
        }
    }

    /// Records that the run has ended. If it has failed, its state remains `Failed`.
    pub(crate) fn mark_stopped(&self, run: u64) {
        if self.run_and_state.load(Ordering::SeqCst) != encode_state(run, RunState::Failed) {
            self.run_and_state.store(encode_state(run, RunState::Stopped), Ordering::SeqCst);
        }
    }

    /// Records that the node has failed. The first reason is kept.
    pub(crate) fn mark_failed(&self, run: u64, reason: String) {
        self.failure.lock().get_or_insert(reason);
        self.run_and_state.store(encode_state(run, RunState::Failed), Ordering::SeqCst);
    }

    /// Sets the reason why the running node refuses requests, or lets it accept them again. Without
    /// an event loop, nothing would end a request at its deadline.
    pub(crate) fn set_unavailable(&self, reason: Option<String>) {
        let mut unavailable = self.unavailable.lock();
        self.is_unavailable.store(reason.is_some(), Ordering::SeqCst);
        *unavailable = reason;
    }

    /// Returns the error for new requests, or `None` if the node accepts them.
    pub(crate) fn request_error(&self) -> Option<RequestError> {
        match self.run_state() {
            RunState::Running if !self.is_unavailable.load(Ordering::SeqCst) => None,
            RunState::Running => {
                self.unavailable.lock().clone().map(|reason| RequestError::Unavailable { reason })
            }
            RunState::NotStarted => Some(RequestError::NotStarted),
            RunState::Stopped | RunState::Stopping => Some(RequestError::Stopped),
            RunState::Failed => Some(RequestError::Failed { reason: self.failure_reason() }),
        }
    }

    pub(crate) fn failure_reason(&self) -> String {
        self.failure.lock().clone().unwrap_or_else(|| "the node failed".to_string())
    }

    /// Returns whether the node's thread sleeps. After a `fork`, the value in the new process never
    /// changes.
    pub(crate) fn is_asleep(&self) -> bool {
        self.asleep.load(Ordering::SeqCst)
    }

    /// Queues an input and wakes the node's thread if it sleeps.
    pub(crate) fn enqueue(&self, input: NodeInput) {
        // The queue is never closed, because the receiver is in the same struct.
        let _ = self.queue.send(input);
        // Reading the flag is much cheaper than swapping it. The queue is sequentially consistent,
        // so either this thread sees the flag, or `may_sleep` sees the input.
        if self.is_asleep() && self.asleep.swap(false, Ordering::SeqCst) {
            // If this fails, the node's thread wakes up at its next deadline.
            let _ = self.waker.wake();
        }
    }

    /// Returns the receiving side of the queue, for the node's thread.
    pub(crate) fn inputs(&self) -> &Receiver<NodeInput> {
        &self.inputs
    }

    /// Called by the node's thread before it sleeps. Returns `false` if there are inputs.
    pub(crate) fn may_sleep(&self) -> bool {
        self.asleep.store(true, Ordering::SeqCst);
        self.inputs.is_empty()
    }

    /// Called by the node's thread when it wakes up.
    pub(crate) fn on_wake(&self) {
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// Empties the queue while the node refuses requests. Queued requests end with the same error
    /// as new ones. Only a `Stop` remains, because the run may continue with an empty log.
    ///
    /// Afterwards, no request is left in the queue: callers first count their request as pending,
    /// then check the state of the node, and then queue the request. If a request is not yet
    /// counted here, its caller will see that the node refuses it. If it is counted, this function
    /// waits until it is queued or refused, which takes only a moment.
    pub(crate) fn reject_queued(&self) -> LateFailures {
        let error = self.request_error().unwrap_or(RequestError::Stopped);
        let (mut failures, mut stopped_run) = (LateFailures::default(), None);
        loop {
            let is_last_pass = self.limiter.requests() == 0;
            while let Ok(input) = self.inputs.try_recv() {
                match input {
                    NodeInput::Request(responder, request) => {
                        self.recorder.record_failed_request(request.label());
                        let _ = responder.answer(Err(error.clone()));
                    }
                    NodeInput::Stop(run) => stopped_run = stopped_run.max(Some(run)),
                    NodeInput::MachinePanicked(reason) => failures.machine = Some(reason),
                    NodeInput::Done(result) if result.failure.is_some() => {
                        failures.machine = result.failure;
                    }
                    NodeInput::OfRun(_, RunInput::DiskFailed(reason)) => {
                        failures.disk = Some(reason)
                    }
                    _ => {}
                }
            }
            if is_last_pass {
                break;
            }
            std::thread::yield_now();
        }
        if let Some(run) = stopped_run {
            self.enqueue(NodeInput::Stop(run));
        }
        failures
    }
}

fn encode_state(run: u64, state: RunState) -> u64 {
    run << 3 | state as u64
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Wake};

    use super::*;

    fn acquire(limiter: &Arc<RequestLimiter>, bytes: usize) -> Result<Responder, usize> {
        let (sender, _) = oneshot::channel();
        Responder::acquire(limiter, bytes, sender).map_err(|error| match error {
            RequestError::Busy { limit } => limit,
            other => panic!("{other}"),
        })
    }

    /// The node's thread can be faster than the call of `start` that has woken it.
    #[test]
    fn callback_can_stop_the_node_while_start_is_returning() {
        let poll = mio::Poll::new().expect("a poll");
        let waker = Waker::new(poll.registry(), mio::Token(0)).expect("a waker");
        let mailbox = Mailbox::new("node0", waker, None);
        mailbox.mark_running(1); // in the node's thread
        mailbox.request_stop(); // in a callback
        mailbox.start(1); // returns
        assert_eq!(mailbox.run_state(), RunState::Stopping);
        mailbox.mark_stopped(1);
        mailbox.start(2);
        assert_eq!(mailbox.run_state(), RunState::Running);
    }

    /// The compiler moves larger values with a call of `memmove`. A `Value` counts as 32 bytes,
    /// although a feature of `serde_json` can make it larger.
    #[test]
    fn requests_and_results_are_cheap_to_move() {
        assert!(size_of::<NodeInput>() <= 128, "{}", size_of::<NodeInput>());
        let result_bytes = size_of::<(Responder, RequestResult)>() - size_of::<serde_json::Value>();
        assert!(result_bytes + 32 <= 128, "{result_bytes}");
    }

    /// Records the number of pending requests at the moment when the client is woken.
    struct Client(Arc<RequestLimiter>, Mutex<Option<usize>>);

    impl Wake for Client {
        fn wake(self: Arc<Self>) {
            *self.1.lock() = Some(self.0.requests());
        }
    }

    /// Found by a review: a client at the limit got `Busy` for the request that followed an answer.
    #[test]
    fn a_request_is_not_pending_any_more_when_its_answer_arrives() {
        let client = Arc::new(Client(Arc::default(), Mutex::default()));
        let (sender, mut receiver) = oneshot::channel();
        let responder = Responder::acquire(&client.0, 0, sender).expect("there is room");
        let waker = Arc::clone(&client).into();
        assert!(Pin::new(&mut receiver).poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(responder.answer(Err(RequestError::Stopped)), Ok(()));
        assert_eq!(*client.1.lock(), Some(0));
    }

    #[test]
    fn pending_requests_are_limited_by_number_and_size() {
        let limiter = Arc::<RequestLimiter>::default();
        let half = acquire(&limiter, MAX_PENDING_BYTES / 2).expect("half of the limit");
        let other = acquire(&limiter, MAX_PENDING_BYTES / 2).expect("exactly the limit");
        assert_eq!(acquire(&limiter, 1).err(), Some(MAX_PENDING_BYTES));
        let none = acquire(&limiter, 0).expect("a request without bytes");
        drop((half, none));
        let again = acquire(&limiter, MAX_PENDING_BYTES / 2).expect("space after a drop");
        drop((other, again));

        let many: Vec<Responder> = (0..MAX_PENDING_REQUESTS)
            .map(|_| acquire(&limiter, 1000).expect("a free slot"))
            .collect();
        assert_eq!(acquire(&limiter, 0).err(), Some(MAX_PENDING_REQUESTS));
        drop(many);
        assert_eq!(limiter.0.load(Ordering::SeqCst), 0);
    }
}
