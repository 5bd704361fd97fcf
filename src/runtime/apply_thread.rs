//! The thread that calls the user's state machine and commit hooks. It performs one job at a time.
//! Snapshots are written by a second thread, while the state machine applies further entries. If
//! user code panics, the node fails, but the program continues.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;

use crate::callback_guard::{self, Callback, CallbackInProgress, CallbackMonitor};
use crate::client::RequestResult;
use crate::encoding::content::Content;
use crate::engine::{
    self, ApplyJob, ApplyResult, JOB_QUERIES_US, PendingSnapshot, UnreportedResults,
};
use crate::error::Error;
use crate::ids::Time;
use crate::mailbox::{Mailbox, NodeInput};
use crate::operation::Operation;
use crate::program_log::MACHINE_THREAD;
use crate::raft::types::Payload;
use crate::rsm::ReplicatedState;
use crate::storage::{OsFiles, SnapshotWriter};

use super::slow_callbacks::SlowCallbacks;

/// Interval at which a long job reports its results, so that clients get their replies.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// Work for the thread.
enum Task {
    Perform(ApplyJob),
    /// Free results that no client waits for.
    Free(Vec<RequestResult>),
}

/// The handle of the thread.
pub(super) struct ApplyThread {
    tasks: Option<Sender<Task>>,
    thread: Option<JoinHandle<()>>,
    /// If set, the thread ends after the current callback.
    should_stop: Arc<AtomicBool>,
    monitor: Arc<CallbackMonitor>,
    slow_callbacks: SlowCallbacks,
}

impl ApplyThread {
    /// Starts the thread, which owns the replicated state. `snapshot_writer` stores the snapshots,
    /// if the node has a disk.
    pub(super) fn spawn(
        mailbox: &Arc<Mailbox>,
        rsm: ReplicatedState,
        snapshot_writer: Option<SnapshotWriter<OsFiles>>,
    ) -> Result<ApplyThread, Error> {
        let (tasks, task_queue) = crossbeam_channel::unbounded();
        let name = format!("{}{MACHINE_THREAD}", mailbox.name);
        let (thread_mailbox, monitor) = (Arc::clone(mailbox), Arc::clone(rsm.callback_monitor()));
        let should_stop = Arc::<AtomicBool>::default();
        let thread_should_stop = Arc::clone(&should_stop);
        let thread_main = move || {
            // The state machine is dropped before the guard, because its destructor is user code,
            // too.
            let _guard = callback_guard::enter();
            run(&thread_mailbox, rsm, snapshot_writer.as_ref(), &task_queue, &thread_should_stop);
        };
        let thread = std::thread::Builder::new()
            .name(name.clone())
            .spawn(thread_main)
            .map_err(|source| Error::Io { doing: format!("spawn the thread {name}"), source })?;
        let (tasks, thread) = (Some(tasks), Some(thread));
        Ok(ApplyThread {
            tasks,
            thread,
            should_stop,
            monitor,
            slow_callbacks: SlowCallbacks::default(),
        })
    }

    /// Sends a job to the thread. The previous one must have ended, which the engine ensures. Returns
    /// `false` if the thread has ended.
    pub(super) fn send(&self, job: ApplyJob) -> bool {
        self.tasks.as_ref().is_some_and(|tasks| tasks.send(Task::Perform(job)).is_ok())
    }

    /// Lets the thread free the results that contain many allocations. This takes up to some
    /// seconds, and would delay heartbeats in the event loop.
    pub(super) fn free(&self, results: &mut Vec<RequestResult>) {
        results.retain(|result| {
            result.as_ref().is_ok_and(|reply| reply.value.is_array() || reply.value.is_object())
        });
        if let Some(tasks) = self.tasks.as_ref().filter(|_| !results.is_empty()) {
            let _ = tasks.send(Task::Free(std::mem::take(results)));
        }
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
        drop(self.tasks.take());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Performs the tasks in order until the queue is closed, `should_stop` is set or a callback panics.
fn run(
    mailbox: &Arc<Mailbox>,
    mut rsm: ReplicatedState,
    snapshot_writer: Option<&SnapshotWriter<OsFiles>>,
    task_queue: &Receiver<Task>,
    should_stop: &Arc<AtomicBool>,
) {
    let mut snapshot_thread: Option<SnapshotThread> = None;
    for task in task_queue {
        let mut job = match task {
            Task::Perform(job) => job,
            Task::Free(results) => {
                drop(results);
                continue;
            }
        };
        let started_at = Instant::now();
        let mut reported = started_at;
        let report = |rsm: &ReplicatedState, results: &mut UnreportedResults, must_report| {
            if must_report || reported.elapsed() >= REPORT_INTERVAL {
                // Free unwanted results during a long job as well, or they would fill the memory.
                for task in task_queue.try_iter() {
                    assert!(matches!(task, Task::Free(_)), "the previous job has not ended");
                }
                let duration_us = reported.elapsed().as_micros() as u64;
                let so_far = ApplyResult::so_far(rsm, std::mem::take(results));
                mailbox.enqueue(NodeInput::Done(Box::new(ApplyResult { duration_us, ..so_far })));
                reported = Instant::now();
            }
            !should_stop.load(Ordering::Relaxed)
        };
        let mut first_query_at = None;
        let has_time = || {
            let now = Instant::now();
            now - *first_query_at.get_or_insert(now) < Duration::from_micros(JOB_QUERIES_US)
        };
        let perform = || engine::perform(&mut rsm, &mut job, report, has_time);
        let outcome = catch_unwind(AssertUnwindSafe(perform));
        mailbox.recorder.record_codec_failures(rsm.take_codec_failures());
        match outcome {
            Ok(Some(mut result)) => {
                result.duration_us = reported.elapsed().as_micros() as u64;
                if let Some(Ok(pending)) = result.snapshot.take_if(|snapshot| snapshot.is_ok()) {
                    // The engine requests one snapshot at a time, so the last thread has finished.
                    let writer = snapshot_writer.cloned();
                    let thread = SnapshotThread::spawn(mailbox, pending, writer, should_stop);
                    snapshot_thread.replace(thread);
                }
                if !job.entries.is_empty() {
                    let duration_us = started_at.elapsed().as_micros() as u64;
                    mailbox.recorder.apply_time.record(duration_us);
                }
                mailbox.enqueue(NodeInput::Done(Box::new(result)));
            }
            Ok(None) => break,
            Err(panic) => {
                let message = callback_guard::panic_message(&*panic);
                let reason = describe_panic(rsm.callback_monitor().last_call(), &job, &message);
                return mailbox.enqueue(NodeInput::MachinePanicked(reason));
            }
        }
    }
}

/// Writes a snapshot while the state machine applies further entries.
struct SnapshotThread(Option<JoinHandle<()>>);

impl SnapshotThread {
    /// Starts the thread. If the system cannot create one, writes the snapshot in the calling
    /// thread.
    fn spawn(
        mailbox: &Arc<Mailbox>,
        pending: PendingSnapshot,
        snapshot_writer: Option<SnapshotWriter<OsFiles>>,
        should_stop: &Arc<AtomicBool>,
    ) -> SnapshotThread {
        let pending = Arc::new(Mutex::new(Some(pending)));
        let (slot, mailbox, should_stop) =
            (Arc::clone(&pending), Arc::clone(mailbox), Arc::clone(should_stop));
        let name = format!("{}-snapshot", mailbox.name);
        let write = move || {
            let _guard = callback_guard::enter();
            let Some(pending) = slot.lock().take() else { return };
            let written = catch_unwind(AssertUnwindSafe(|| {
                let should_stop = || should_stop.load(Ordering::Relaxed);
                match &snapshot_writer {
                    Some(writer) => pending.write(|at| writer.create(at), should_stop),
                    None => pending.write(|_| Ok(Vec::new()), should_stop),
                }
            }));
            mailbox.enqueue(match written {
                Ok(snapshot) => NodeInput::SnapshotWritten(Box::new(snapshot)),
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
        match std::thread::Builder::new().name(name).spawn(move || thread_write()) {
            Ok(thread) => SnapshotThread(Some(thread)),
            Err(_) => {
                write();
                SnapshotThread(None)
            }
        }
    }
}

impl Drop for SnapshotThread {
    fn drop(&mut self) {
        let _ = self.0.take().map(JoinHandle::join);
    }
}

/// Describes a panic: the callback, the index and value of its entry, and the panic message.
fn describe_panic(call: CallbackInProgress, job: &ApplyJob, message: &str) -> String {
    let CallbackInProgress { callback, index, .. } = call;
    let entry = job.entries.iter().find(|(entry_index, _)| entry_index.0 == index);
    let operation = entry.and_then(|(_, entry)| match &entry.payload {
        Payload::Client(operation) => Some(operation),
        Payload::Internal(_) => None,
    });
    let value = operation.and_then(|bytes| match Operation::decode(bytes) {
        Some(Operation::Command(command)) => Content::decode(bytes.get(command.value_range)?),
        _ => None,
    });
    match (callback, value) {
        (Callback::Apply | Callback::OnCommit, Some(value)) => {
            let excerpt = value.excerpt();
            format!("{callback} panicked at entry {index}, {excerpt}: {message}")
        }
        _ => format!("{callback} panicked at entry {index}: {message}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::StateQuery;
    use crate::config::Config;
    use crate::encoding::command_buf::CommandBuf;
    use crate::ids::{BootId, Index, NodeId, NodeInstance, Term};
    use crate::operation;
    use crate::raft::types::LogEntry;
    use crate::runtime::tests::{NoState, mailbox};

    const OWN: NodeInstance = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };

    /// Returns a job that opens a session at entry 1, and has commands at the entries 2 and 3.
    fn job() -> ApplyJob {
        let command = |seq| operation::command(CommandBuf::new(b"1"), None, Index(1), seq, 0);
        let operations = [operation::open(OWN), command(0), command(1)];
        let entries = operations.map(|it| LogEntry { term: Term(1), payload: Payload::Client(it) });
        ApplyJob {
            restore: None,
            entries: (1..).map(Index).zip(entries).collect(),
            liveness_changes: Vec::new(),
            queries: Vec::new(),
            snapshot: None,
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
        run(&mailbox, ReplicatedState::new("a", OWN, None, hooks), None, &queue, &Arc::default());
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
        run(&mailbox, rsm, None, &queue, &should_stop);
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
}
