//! The thread that calls the user's state machine and commit hooks. It performs one job at a time.
//! Other threads write snapshots and hash the state, while the state machine applies further entries. If
//! user code panics, the node fails, but the program continues.
//!
//! Passing a job to this thread and back can take longer than the job itself. With
//! `inline_apply_ms`, the event loop therefore performs jobs *inline*. If one exceeds this time, the
//! thread performs its remaining work, and the following jobs for a while. The engine gets the same
//! reports in both cases.
//!
//! The event loop checks the time only between two calls, with a precision of 10 ms or better. The
//! metrics count a job that the thread finishes as two batches.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;

use crate::api::error::Error;
use crate::api::reply::RequestResult;
use crate::api::state_machine::StateMachine;
use crate::engine::{
    self, ApplyJob, ApplyResult, Hashed, JOB_QUERIES_US, PendingSnapshot, SnapshotFailure,
    SnapshotRequest, UnreportedResults,
};
use crate::rsm::{MachineDigest, ReplicatedState};
use crate::runtime::mailbox::{LockedState, Mailbox, NodeInput};
use crate::storage::{OsFiles, SnapshotWriter, failed_commands};
use crate::threads::callback_guard::{self, Callback, CallbackInProgress, CallbackMonitor};
use crate::threads::program_log::MACHINE_THREAD;
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, Time};
use crate::types::snapshot::Snapshot;

use super::slow_callbacks::SlowCallbacks;
use super::stopwatch::Stopwatch;
use super::task_queue::receive;

/// Interval at which a long job reports its results, so that clients get their replies.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// After an inline job has exceeded its limit, the thread performs all jobs for a while. This pause
/// is a multiple of the time for which the job has blocked the event loop.
const INLINE_PAUSE_FACTOR: u64 = 20;
/// Maximum length of this pause. A job also seems slow if the process was suspended.
const MAX_INLINE_PAUSE_US: u64 = 60_000_000;

/// Time after which a node that stops gives up its last snapshot.
const MAX_LAST_SNAPSHOT_TIME: Duration = Duration::from_secs(60);

/// Size of the stack of the threads that run code of the state machine. Serde and destructors use
/// recursion for a nested state. The system provides memory only for the part that is used.
const STACK_BYTES: usize = 32 << 20;

/// Work for the thread.
enum Task {
    Perform(ApplyJob),
    /// Free results that no client waits for.
    Free(Vec<RequestResult>),
    /// Write the last snapshot, and send it or the reason of its failure.
    Save(Box<SnapshotRequest>, Sender<Result<Snapshot, SnapshotFailure>>),
}

/// The thread accepts no more jobs.
#[derive(Debug)]
pub(super) struct ThreadEnded;

/// The handle of the thread.
pub(super) struct ApplyThread {
    tasks: Option<Sender<Task>>,
    thread: Option<JoinHandle<()>>,
    /// If set, the thread ends after the current callback.
    should_stop: Arc<AtomicBool>,
    monitor: Arc<CallbackMonitor>,
    slow_callbacks: SlowCallbacks,
    /// The thread owns the worker, and drops it when it ends.
    worker: Weak<Mutex<Worker>>,
    /// Time after which an inline job is interrupted. If it is zero, there are no inline jobs.
    inline_limit: Duration,
    inline_paused_until: Time,
    /// The last entry that the state machine had applied before this start.
    machine_index: u64,
    mailbox: Arc<Mailbox>,
}

impl ApplyThread {
    /// Starts the thread, which owns the replicated state. `snapshot_writer` stores the snapshots,
    /// if the node has a disk.
    pub(super) fn spawn(
        mailbox: &Arc<Mailbox>,
        rsm: ReplicatedState,
        snapshot_writer: Option<SnapshotWriter<OsFiles>>,
        inline_limit: Duration,
    ) -> Result<ApplyThread, Error> {
        let (tasks, task_queue) = crossbeam_channel::unbounded();
        let name = format!("{}{MACHINE_THREAD}", mailbox.name);
        let (thread_mailbox, monitor) = (Arc::clone(mailbox), Arc::clone(rsm.machine.monitor()));
        let should_stop = Arc::<AtomicBool>::default();
        let machine_index = rsm.machine.contains().0;
        let thread_worker = Worker::new(rsm, snapshot_writer, &should_stop);
        let worker = Arc::downgrade(&thread_worker);
        *mailbox.state.write() = Some(worker.clone() as Weak<dyn LockedState>);
        let thread_main = move || {
            // The state machine is dropped before the guard, because its destructor is user code,
            // too.
            let _guard = callback_guard::enter();
            run(&thread_mailbox, thread_worker, &task_queue);
        };
        let thread = std::thread::Builder::new()
            .name(name.clone())
            .stack_size(STACK_BYTES)
            .spawn(thread_main)
            .map_err(|source| Error::Io { doing: format!("spawn the thread {name}"), source })?;
        let (tasks, thread) = (Some(tasks), Some(thread));
        Ok(ApplyThread {
            tasks,
            thread,
            should_stop,
            monitor,
            slow_callbacks: SlowCallbacks::default(),
            worker,
            inline_limit,
            inline_paused_until: Time(0),
            machine_index,
            mailbox: Arc::clone(mailbox),
        })
    }

    /// Sends a job to the thread. The previous one must have ended, which the engine ensures.
    pub(super) fn send(&self, job: ApplyJob) -> Result<(), ThreadEnded> {
        self.tasks.as_ref().ok_or(ThreadEnded)?.send(Task::Perform(job)).or(Err(ThreadEnded))
    }

    /// Returns whether the job is for `perform_inline` instead of `send`. Jobs that may restore or
    /// save the state take too long. This includes those of a state machine that is ahead of the log.
    pub(super) fn is_inline(&self, job: &ApplyJob, now: Time) -> bool {
        let is_ahead = job.entries.first().is_some_and(|(index, _)| index.0 <= self.machine_index);
        let replaces_state = job.restore.is_some() || job.repair.is_some();
        let is_long = replaces_state || job.snapshot.is_some() || job.digest.is_some() || is_ahead;
        !self.inline_limit.is_zero() && now >= self.inline_paused_until && !is_long
    }

    /// Starts a job in the calling thread. If it exceeds the time limit, sends the remaining work to
    /// the thread, and returns for how long it has blocked the caller, in microseconds.
    pub(super) fn perform_inline(
        &mut self,
        mailbox: &Arc<Mailbox>,
        mut job: ApplyJob,
        now: Time,
    ) -> Result<Option<u64>, ThreadEnded> {
        let worker = self.worker.upgrade().ok_or(ThreadEnded)?;
        // The event loop must not wait for a reader in another thread.
        let Some(mut locked) = worker.try_lock() else { return self.send(job).map(|()| None) };
        let end = locked.perform(mailbox, &mut job, self.inline_limit, || {});
        drop(locked);
        // If the remaining work panics, the thread must be the last owner of the state machine.
        drop(worker);
        match end {
            JobEnd::Finished(result) => mailbox.enqueue(NodeInput::Done(result)),
            JobEnd::Panicked(reason) => mailbox.enqueue(NodeInput::MachinePanicked(reason)),
            JobEnd::Interrupted { duration_us } => {
                self.inline_paused_until = now.plus(duration_us + inline_pause_us(duration_us));
                return self.send(job).map(|()| Some(duration_us));
            }
        }
        Ok(None)
    }

    /// Lets the thread free large results. Freeing them in the event loop could delay heartbeats by
    /// seconds.
    pub(super) fn free(&self, results: &mut Vec<RequestResult>) {
        results.retain(|result| {
            result
                .as_ref()
                .is_ok_and(|reply| reply.output.as_ref().is_some_and(Output::is_slow_to_free))
        });
        if let Some(tasks) = self.tasks.as_ref().filter(|_| !results.is_empty()) {
            let _ = tasks.send(Task::Free(std::mem::take(results)));
        }
    }

    /// Ends the current job after its current callback, and performs no further ones. Then writes the
    /// snapshot that `request` returns for this state, if it returns one.
    pub(super) fn finish(
        self,
        request: impl FnOnce(&ReplicatedState) -> Option<SnapshotRequest>,
    ) -> Option<Result<Snapshot, SnapshotFailure>> {
        self.should_stop.store(true, Ordering::Relaxed);
        let request = {
            let worker = self.worker.upgrade()?;
            let worker = worker.lock();
            (!worker.has_failed).then(|| request(&worker.rsm))??
        };
        let (sender, snapshot) = crossbeam_channel::bounded(1);
        self.tasks.as_ref()?.send(Task::Save(Box::new(request), sender)).ok()?;
        snapshot.recv().ok()
    }

    /// Returns the current call if the node must warn of it (`SlowCallbacks::check`).
    pub(super) fn slow_callback(&mut self, now: Time) -> Option<CallbackInProgress> {
        self.slow_callbacks.check(self.monitor.current(), now)
    }
}

/// Waits for the current callback and for the end of the thread, even if the event loop panics.
/// This ensures that no old job reports results after a restart. Entries that were not applied yet
/// are applied after the next start.
impl Drop for ApplyThread {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        // This waits for the readers, so that none of them keeps the state machine after the stop.
        *self.mailbox.state.write() = None;
        drop(self.tasks.take());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Returns how long to pause inline jobs after one that has blocked the event loop for this time.
fn inline_pause_us(blocked_us: u64) -> u64 {
    (INLINE_PAUSE_FACTOR * blocked_us).min(MAX_INLINE_PAUSE_US)
}

/// Performs the tasks in order until the queue is closed or a callback panics.
fn run(mailbox: &Arc<Mailbox>, worker: Arc<Mutex<Worker>>, task_queue: &Receiver<Task>) {
    // Free unwanted results during a long job as well, or they would fill the memory.
    let free_results = || {
        for task in task_queue.try_iter() {
            assert!(matches!(task, Task::Free(_)), "the previous job has not ended");
        }
    };
    while let Ok(task) = receive(task_queue, None) {
        let mut job = match task {
            Task::Perform(job) => job,
            Task::Free(results) => {
                drop(results);
                continue;
            }
            Task::Save(request, sender) => {
                let mut worker = worker.lock();
                match catch_unwind(AssertUnwindSafe(|| worker.save(*request))) {
                    Ok(snapshot) => drop(sender.send(snapshot)),
                    Err(panic) => {
                        let call = worker.rsm.machine.monitor().last_call();
                        mailbox.enqueue(NodeInput::MachinePanicked(describe(call, &*panic)));
                    }
                }
                return;
            }
        };
        // The lock is released before the end is reported, so the event loop never waits for it.
        let end = worker.lock().perform(mailbox, &mut job, Duration::MAX, free_results);
        match end {
            JobEnd::Finished(result) => mailbox.enqueue(NodeInput::Done(result)),
            JobEnd::Panicked(reason) => return mailbox.enqueue(NodeInput::MachinePanicked(reason)),
            JobEnd::Interrupted { .. } => {}
        }
    }
}

/// Describes a panic of the state machine.
fn describe(call: CallbackInProgress, panic: &(dyn Any + Send)) -> String {
    let message = callback_guard::panic_message(panic);
    let CallbackInProgress { callback, index, .. } = call;
    format!("{callback} panicked at entry {index}: {message}")
}

/// Writes a snapshot to its temporary file, or into memory.
fn write_snapshot(
    pending: PendingSnapshot,
    writer: Option<&SnapshotWriter<OsFiles>>,
    should_stop: &dyn Fn() -> bool,
) -> Result<Snapshot, SnapshotFailure> {
    match writer {
        Some(writer) => pending.write(|at| writer.create(at), should_stop),
        None => pending.write(|_| Ok(Vec::new()), should_stop),
    }
}

/// Performs jobs, in the apply thread or inline.
struct Worker {
    /// Declared first, so that these threads end before the state machine is dropped.
    snapshot_thread: Option<ViewThread>,
    digest_thread: Option<ViewThread>,
    rsm: ReplicatedState,
    snapshot_writer: Option<SnapshotWriter<OsFiles>>,
    should_stop: Arc<AtomicBool>,
    /// Whether a callback has panicked or a job has failed, so that the state may be inconsistent.
    has_failed: bool,
}

impl LockedState for Mutex<Worker> {
    fn read(&self, function: &mut dyn FnMut(&dyn StateMachine)) {
        let worker = self.lock();
        worker.rsm.machine.readable().into_iter().filter(|_| !worker.has_failed).for_each(function);
    }
}

enum JobEnd {
    Finished(Box<ApplyResult>),
    /// The job has reached its time limit, or the node stops.
    Interrupted {
        duration_us: u64,
    },
    Panicked(String),
}

impl Worker {
    fn new(
        rsm: ReplicatedState,
        snapshot_writer: Option<SnapshotWriter<OsFiles>>,
        should_stop: &Arc<AtomicBool>,
    ) -> Arc<Mutex<Worker>> {
        let should_stop = Arc::clone(should_stop);
        Arc::new(Mutex::new(Worker {
            snapshot_thread: None,
            digest_thread: None,
            rsm,
            snapshot_writer,
            should_stop,
            has_failed: false,
        }))
    }

    /// Writes a snapshot in this thread, after the other views have ended.
    fn save(&mut self, request: SnapshotRequest) -> Result<Snapshot, SnapshotFailure> {
        (self.snapshot_thread, self.digest_thread) = (None, None);
        let pending = PendingSnapshot::new(&mut self.rsm, request)?;
        let ends_at = Instant::now() + MAX_LAST_SNAPSHOT_TIME;
        write_snapshot(pending, self.snapshot_writer.as_ref(), &|| Instant::now() > ends_at)
    }

    /// Performs a job. Sends intermediate results to the mailbox, and calls `before_report` each
    /// time. After `limit`, reports all results and leaves the remaining work in `job`.
    fn perform(
        &mut self,
        mailbox: &Arc<Mailbox>,
        job: &mut ApplyJob,
        limit: Duration,
        before_report: impl Fn(),
    ) -> JobEnd {
        let Worker { snapshot_thread, digest_thread, rsm, snapshot_writer, should_stop, .. } = self;
        if should_stop.load(Ordering::Relaxed) {
            return JobEnd::Interrupted { duration_us: 0 };
        }
        let (mut stopwatch, mut reported_at) = (Stopwatch::start(), Duration::ZERO);
        let mut next_report_at = REPORT_INTERVAL.min(limit);
        let continues = |rsm: &mut ReplicatedState,
                         results: &mut UnreportedResults,
                         must_report| {
            let is_due = must_report || stopwatch.roughly_elapsed() >= next_report_at;
            if is_due && rsm.machine.end_batch(rsm.applied()) {
                before_report();
                let duration_us = (stopwatch.elapsed() - reported_at).as_micros() as u64;
                let so_far = ApplyResult::so_far(rsm, std::mem::take(results));
                mailbox.enqueue(NodeInput::Done(Box::new(ApplyResult { duration_us, ..so_far })));
                reported_at = stopwatch.elapsed();
                next_report_at = (reported_at + REPORT_INTERVAL).min(limit);
            }
            reported_at < limit && !should_stop.load(Ordering::Relaxed)
        };
        let mut first_query_at = None;
        let has_time = || {
            let now = Instant::now();
            now - *first_query_at.get_or_insert(now) < Duration::from_micros(JOB_QUERIES_US)
        };
        let has_entries = !job.entries.is_empty();
        let perform = || engine::perform(rsm, job, continues, has_time);
        let outcome = catch_unwind(AssertUnwindSafe(perform));
        let duration_us = stopwatch.elapsed().as_micros() as u64;
        mailbox.recorder.record_shared_bytes(rsm.machine.extension_bytes());
        mailbox.recorder.record_codec_failures(rsm.machine.take_codec_failures());
        if has_entries {
            mailbox.recorder.apply_time.record(duration_us);
        }
        let call = rsm.machine.monitor().last_call();
        let record_failure = |reason: String| match (&snapshot_writer, call.callback) {
            (Some(writer), Callback::Apply | Callback::OnCommit) => {
                failed_commands::record_failure(writer.files(), Index(call.index), &reason)
            }
            _ => reason,
        };
        match outcome {
            Ok(Some(mut result)) => {
                self.has_failed |= result.failure.is_some();
                if rsm.machine.failure().is_some() {
                    result.failure = result.failure.map(record_failure);
                }
                result.duration_us = duration_us - reported_at.as_micros() as u64;
                if let Some(Ok(pending)) = result.snapshot.take_if(|snapshot| snapshot.is_ok()) {
                    // The engine requests one snapshot at a time, so the last thread has finished.
                    let writer = snapshot_writer.clone();
                    let write = move |should_stop: &dyn Fn() -> bool| {
                        let written = write_snapshot(pending, writer.as_ref(), should_stop);
                        NodeInput::SnapshotWritten(Box::new(written))
                    };
                    snapshot_thread.replace(ViewThread::spawn(
                        mailbox,
                        "snapshot",
                        should_stop,
                        write,
                    ));
                }
                let has_view = |it: &mut _| matches!(it, Ok(MachineDigest::OfView(_)));
                if let Some(Ok(digest)) = result.digest.take_if(has_view) {
                    let (index, view_us) = (result.state.index, result.duration_us);
                    let hash = move |should_stop: &dyn Fn() -> bool| {
                        let stopwatch = Stopwatch::start();
                        let digest = digest.finish(should_stop);
                        let cost_us = view_us + stopwatch.elapsed().as_micros() as u64;
                        NodeInput::Hashed(Hashed { index, digest, is_exact: false, cost_us })
                    };
                    // If two comparisons overlap, this waits for the first digest.
                    digest_thread.replace(ViewThread::spawn(mailbox, "digest", should_stop, hash));
                }
                JobEnd::Finished(Box::new(result))
            }
            Ok(None) => JobEnd::Interrupted { duration_us },
            Err(panic) => {
                let reason = record_failure(describe(call, &*panic));
                self.has_failed = true;
                JobEnd::Panicked(reason)
            }
        }
    }
}

/// Runs a view of the state while the state machine applies further entries.
struct ViewThread(Option<JoinHandle<()>>);

impl ViewThread {
    /// Starts a thread that passes the result of `work` to the node. If the system cannot create
    /// one, does the work in the calling thread.
    fn spawn(
        mailbox: &Arc<Mailbox>,
        purpose: &str,
        should_stop: &Arc<AtomicBool>,
        work: impl FnOnce(&dyn Fn() -> bool) -> NodeInput + Send + 'static,
    ) -> ViewThread {
        let (slot, mailbox, should_stop) =
            (Mutex::new(Some(work)), Arc::clone(mailbox), Arc::clone(should_stop));
        let name = format!("{}-{purpose}", mailbox.name);
        let write = move || {
            let _guard = callback_guard::enter();
            let Some(work) = slot.lock().take() else { return };
            let result =
                catch_unwind(AssertUnwindSafe(|| work(&|| should_stop.load(Ordering::Relaxed))));
            mailbox.enqueue(match result {
                Ok(input) => input,
                // The stop lets the writes of the view fail, which may have caused the panic.
                Err(_) if should_stop.load(Ordering::Relaxed) => return,
                Err(panic) => {
                    let message = callback_guard::panic_message(&*panic);
                    NodeInput::MachinePanicked(format!("the view of the state panicked: {message}"))
                }
            });
        };
        let write = Arc::new(write);
        let thread_write = Arc::clone(&write);
        match std::thread::Builder::new()
            .name(name)
            .stack_size(STACK_BYTES)
            .spawn(move || thread_write())
        {
            Ok(thread) => ViewThread(Some(thread)),
            Err(_) => {
                write();
                ViewThread(None)
            }
        }
    }
}

impl Drop for ViewThread {
    fn drop(&mut self) {
        let _ = self.0.take().map(JoinHandle::join);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::config::Config;
    use crate::api::request::StateQuery;
    use crate::runtime::testing::{NoState, mailbox};
    use crate::types::encoding::command_buf::CommandBuf;
    use crate::types::ids::{BootId, NodeId, NodeInstance, Term};
    use crate::types::log_entry::LogEntry;
    use crate::types::log_entry::Payload;
    use crate::types::operation;

    const OWN: NodeInstance = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
    const INLINE_LIMIT: Duration = Duration::from_millis(200);

    /// Returns a job that opens a session at entry 1, and has commands at the entries 2 and 3.
    fn job() -> ApplyJob {
        let command =
            |seq| crate::types::testing::command(CommandBuf::new(b"1"), None, Index(1), seq, 0);
        let operations = [operation::open(OWN), command(0), command(1)];
        let entries = operations.map(|it| LogEntry { term: Term(1), payload: Payload::Client(it) });
        ApplyJob {
            wrong_since: None,
            restore: None,
            entries: (1..).map(Index).zip(entries).collect(),
            liveness_changes: Vec::new(),
            queries: Vec::new(),
            digest: None,
            snapshot: None,
            is_offer: false,
            repair: None,
        }
    }

    /// Performs these tasks. `on_commit` gets the number of tasks in the queue. Returns the applied
    /// index of each intermediate report.
    fn reports(tasks: Vec<Task>, on_commit: impl Fn(usize) + Send + Sync + 'static) -> Vec<u64> {
        let mailbox = mailbox();
        let (sender, queue) = crossbeam_channel::unbounded();
        tasks.into_iter().for_each(move |task| sender.send(task).unwrap());
        let hook_queue = queue.clone();
        let hook = move |_: &_, _: &_| on_commit(hook_queue.len());
        let hooks = Config::local(["a"]).unwrap().on_commit(hook).commit_hooks().to_vec();
        run(
            &mailbox,
            Worker::new(ReplicatedState::new("a", OWN, None, hooks), None, &Arc::default()),
            &queue,
        );
        let index = |input| match input {
            NodeInput::Done(result) => (!result.is_finished).then_some(result.state.index.0),
            _ => panic!("an unexpected input"),
        };
        mailbox.inputs().try_iter().filter_map(index).collect()
    }

    #[test]
    fn a_job_that_is_stopped_counts_its_skipped_commands() {
        let (mailbox, should_stop) = (mailbox(), Arc::<AtomicBool>::default());
        let flag = should_stop.clone();
        // This state machine cannot decode the commands.
        let config = Config::local(["a"]).unwrap().state_machine(|_| NoState);
        let config = config.on_commit(move |_, _| flag.store(true, Ordering::Relaxed));
        let machine = config.make_state_machine("a").map(Result::unwrap);
        let rsm = ReplicatedState::new("a", OWN, machine, config.commit_hooks().to_vec());
        let (sender, queue) = crossbeam_channel::unbounded();
        sender.send(Task::Perform(job())).unwrap();
        drop(sender);
        run(&mailbox, Worker::new(rsm, None, &should_stop), &queue);
        assert_eq!(mailbox.recorder.codec_failures.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn a_slow_job_reports_each_command() {
        let reports = reports(vec![Task::Perform(job())], |_| std::thread::sleep(REPORT_INTERVAL));
        assert!(reports.contains(&2) && reports.contains(&3), "{reports:?}");
    }

    /// The clients of the commands do not wait for slow queries.
    #[test]
    fn commands_are_reported_before_queries_are_answered() {
        let job = ApplyJob { queries: vec![(1, StateQuery::Id("id".to_string()))], ..job() };
        assert_eq!(reports(vec![Task::Perform(job)], |_| {}).last(), Some(&3));
    }

    #[test]
    fn unwanted_results_are_freed_during_a_slow_job() {
        let (sender, queue_lengths) = crossbeam_channel::unbounded();
        reports(vec![Task::Perform(job()), Task::Free(Vec::new())], move |queue_length| {
            sender.send(queue_length).unwrap();
            std::thread::sleep(REPORT_INTERVAL);
        });
        assert_eq!(queue_lengths.try_iter().last(), Some(0));
    }

    /// Starts an apply thread whose commands take twice as long as `INLINE_LIMIT`. The channel
    /// receives for each command whether it ran inline.
    fn spawn_slow(mailbox: &Arc<Mailbox>) -> (ApplyThread, Receiver<bool>) {
        let ((sender, was_inline), caller) =
            (crossbeam_channel::unbounded(), std::thread::current().id());
        let config = Config::local(["a"]).unwrap().on_commit(move |_, _| {
            sender.send(std::thread::current().id() == caller).unwrap();
            std::thread::sleep(2 * INLINE_LIMIT);
        });
        let rsm = ReplicatedState::new("a", OWN, None, config.commit_hooks().to_vec());
        (ApplyThread::spawn(mailbox, rsm, None, INLINE_LIMIT).unwrap(), was_inline)
    }

    #[test]
    fn the_thread_finishes_a_slow_inline_job_and_performs_the_next_ones() {
        let mailbox = mailbox();
        let (mut thread, was_inline) = spawn_slow(&mailbox);
        let blocked_us =
            thread.perform_inline(&mailbox, job(), Time(0)).unwrap().expect("too slow");
        let mut outcomes = 0;
        loop {
            let input = mailbox.inputs().recv_timeout(Duration::from_secs(30));
            let Ok(NodeInput::Done(result)) = input else { panic!("the job has not ended") };
            outcomes += result.outcomes.len();
            if result.is_finished {
                break;
            }
        }
        assert_eq!((outcomes, Vec::from_iter(was_inline.try_iter())), (3, vec![true, false]));
        // The pause starts when the event loop continues.
        let is_inline = [20, 21].map(|factor| thread.is_inline(&job(), Time(factor * blocked_us)));
        assert_eq!(is_inline, [false, true]);
    }

    #[test]
    fn a_panic_in_the_remaining_work_of_an_inline_job_names_its_entry() {
        let config = Config::local(["a"]).unwrap().on_commit(|_, entry| match entry.index {
            2 => std::thread::sleep(2 * INLINE_LIMIT),
            _ => panic!("in {}", std::thread::current().name().unwrap()),
        });
        let rsm = ReplicatedState::new("a", OWN, None, config.commit_hooks().to_vec());
        let mailbox = mailbox();
        let mut thread = ApplyThread::spawn(&mailbox, rsm, None, INLINE_LIMIT).unwrap();
        thread.perform_inline(&mailbox, job(), Time(0)).unwrap().expect("too slow");
        let reason = loop {
            let input = mailbox.inputs().recv_timeout(Duration::from_secs(30)).expect("a report");
            if let NodeInput::MachinePanicked(reason) = input {
                break reason;
            }
        };
        assert!(reason.ends_with("panicked at entry 3: in a-machine"), "{reason}");
    }

    #[test]
    fn a_time_limit_can_be_shorter_than_the_interval_between_reports() {
        let rsm = ReplicatedState::new("a", OWN, None, Vec::new());
        let (worker, mut job) = (Worker::new(rsm, None, &Arc::default()), job());
        let mailbox = mailbox();
        let end = worker.lock().perform(&mailbox, &mut job, Duration::ZERO, || {});
        assert!(matches!(end, JobEnd::Interrupted { .. }));
        assert_eq!(job.entries.len(), 2);
        assert_eq!(mailbox.inputs().len(), 1, "the first entry was not reported");
    }

    #[test]
    fn a_suspended_process_pauses_inline_jobs_for_at_most_a_minute() {
        assert_eq!([5_000, 3_600_000_000].map(inline_pause_us), [100_000, 60_000_000]);
    }
}
