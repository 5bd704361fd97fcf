//! The data that a `RaftNode` shares with its threads: its inputs, the state of its run, and the
//! published status.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use crossbeam_channel::{Receiver, Sender};
use futures_channel::oneshot;
use mio::Waker;
use parking_lot::{Mutex, RwLock};

use crate::api::error::{Error, RequestError};
use crate::api::recorder::Recorder;
use crate::api::request::Request;
use crate::api::state_machine::{CommandCheck, StateMachine};
use crate::client::queue::{InputQueue, RequestLimiter, Responder};
use crate::engine::{ApplyResult, ChunkResult, SnapshotFailure};
use crate::runtime::published::Published;
use crate::threads::plain_mutex::PlainMutex;
use crate::types::ids::WriteNumber;
use crate::types::log_entry::LogEntry;
use crate::types::membership::address::NodeAddress;
use crate::types::snapshot::StoredPart;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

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
    /// The result of `EngineOutput::read`.
    EntriesRead(Vec<LogEntry>),
    /// The free space on the disk of the log, in bytes.
    FreeDisk(u64),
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

/// The state machine of a running node.
pub(crate) trait LockedState: Send + Sync {
    /// Waits for the end of the current job, and calls the function unless the state machine has failed.
    fn read(&self, function: &mut dyn FnMut(&dyn StateMachine));
}

/// The data that a `RaftNode` shares with its threads.
pub(crate) struct Mailbox {
    pub(crate) name: String,
    pub(crate) queue: InputQueue<NodeInput>,
    inputs: Receiver<NodeInput>,
    /// The number of the run, and in the lowest three bits its `RunState`.
    run_and_state: AtomicU64,
    pub(crate) limiter: Arc<RequestLimiter>,
    /// A full queue needs barriers most, and they must not fill it.
    pub(crate) barrier_limiter: Arc<RequestLimiter>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) published: PlainMutex<Published>,
    /// The check of the current state machine for new commands.
    pub(crate) command_check: RwLock<Option<CommandCheck>>,
    /// A reader keeps this locked.
    pub(crate) state: RwLock<Option<Weak<dyn LockedState>>>,
    failure: Mutex<Option<String>>,
    /// Why the running node has no event loop at the moment.
    unavailable: Mutex<Option<String>>,
    /// Whether `unavailable` is set. Requests read this flag, so that they need no lock.
    is_unavailable: AtomicBool,
    /// Whether the leader must not learn of the next stop, and treats it as a failure.
    pub(crate) hides_stop: AtomicBool,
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
        let (queue, inputs) = InputQueue::new(waker);
        Mailbox {
            name: name.to_string(),
            queue,
            inputs,
            run_and_state: AtomicU64::new(encode_state(1, RunState::NotStarted)),
            limiter: Arc::default(),
            barrier_limiter: Arc::default(),
            recorder: Arc::new(Recorder::new(directory)),
            published: PlainMutex::new(Published::empty()),
            command_check: RwLock::new(None),
            state: RwLock::new(None),
            failure: Mutex::new(None),
            unavailable: Mutex::new(None),
            is_unavailable: AtomicBool::new(false),
            hides_stop: AtomicBool::new(false),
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
        let is_running = self.queue.process.is_current() && self.run_state() == RunState::Running;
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

    /// Queues an input and wakes the node's thread if it sleeps.
    pub(crate) fn enqueue(&self, input: NodeInput) {
        self.queue.send(input);
    }

    /// Returns the receiving side of the queue, for the node's thread.
    pub(crate) fn inputs(&self) -> &Receiver<NodeInput> {
        &self.inputs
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
            let is_last_pass = self.limiter.requests() + self.barrier_limiter.requests() == 0;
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
    use crate::api::reply::RequestResult;

    use super::*;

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

    /// Above 128 bytes, the compiler moves a value with a call of `memmove`. An input is moved only through the
    /// queue. A `Value` counts as 32 bytes, although a feature of `serde_json` can make it larger.
    #[test]
    fn requests_and_results_are_cheap_to_move() {
        assert!(size_of::<NodeInput>() <= 144, "{}", size_of::<NodeInput>());
        let result_bytes = size_of::<(Responder, RequestResult)>() - size_of::<serde_json::Value>();
        assert!(result_bytes + 32 <= 128, "{result_bytes}");
    }
}
