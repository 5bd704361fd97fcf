//! The threads that write the log and the snapshots of a node to disk.
//!
//! ```text
//!   writes ───►│ log thread: one append and one sync │──► written (number)
//!   trim ─────►│ for all waiting writes              │
//!   snapshot ─►│ snapshot thread                     │──► saved
//! ```
//!
//! The event loop never waits for the disk. Writes that arrive during a sync share the next one
//! (`group_commit`).
//!
//! Snapshots are written and read by a separate thread, because a large one would delay votes and
//! acknowledgements. A snapshot from the leader replaces the log, so the log thread installs it, in
//! order with all other writes.
//!
//! Both threads start with the node, so a later shortage of threads does no harm. If the system
//! lacks disk space, memory or file descriptors, the threads report it and try again until they
//! succeed. In the meantime, the rest of the node treats the disk as slow.
//!
//! A thread ends at any other error. After a failed write or sync, the contents of the disk are
//! unknown until the log is opened again. Errors in the transfer of snapshots between nodes are
//! exceptions: they are only reported to the event loop, and the data is transferred again.

mod group_commit;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};

use crate::api::callback_guard;
use crate::api::error::Error;
use crate::api::recorder::DurationRecorder;
use crate::cluster::ready::OutboundMessage;
use crate::engine;
use crate::raft::WriteBatch;
use crate::raft::snapshot_transfer::SnapshotPart;
use crate::runtime::mailbox::{DelayedWork, Mailbox, NodeInput, RunInput};
use crate::storage::{
    Contradiction, FileSystem, OsFiles, SnapshotStore, StorageError, SyncCounter, Wal,
};
use crate::types::ids::{Index, WriteNumber};
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use self::group_commit::{GroupCommit, WriteSummary};
use super::task_queue::receive;

/// A batch is complete when its entries have this size, in bytes. This limits the memory for
/// encoding a batch.
const MAX_BATCH_BYTES: usize = 16 << 20;
/// Time without work after which the last batch is marked as durable.
const MARK_DELAY: Duration = Duration::from_millis(5);
/// Minimum interval between marks under load. A mark adds two disk locations to the next sync, so
/// it is not written for every batch.
const MARK_INTERVAL: Duration = Duration::from_millis(50);
/// Time without work after which the last mark is synced.
const SYNC_MARK_DELAY: Duration = Duration::from_secs(1);
/// Interval at which the log tries again after a shortage.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a snapshot is tried again after a shortage. It is longer, because each attempt
/// may fill the disk for a moment.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which the disk usage is measured.
const DISK_USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time between two checks that the active segment is still there. A check after each sync
/// would make a commit on a fast disk about 4 % slower. It would save little, because the earlier
/// records of a deleted segment are lost in any case.
const SEGMENT_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Interval at which the log thread looks for files that another program has deleted.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A task for the log thread.
enum DiskRequest {
    Write { records: Vec<WriteBatch>, summary: WriteSummary, issued_at: Instant },
    Trim(Index),
    Contradiction(Contradiction),
}

impl DiskRequest {
    fn write(records: Vec<WriteBatch>, uncommitted: u64) -> DiskRequest {
        let summary = WriteSummary {
            entries: records.iter().map(|record| record.entries.len() as u64).sum(),
            bytes: size(&records),
            uncommitted,
            is_urgent: records.iter().any(|it| it.hard.is_some() || it.install.is_some()),
        };
        DiskRequest::Write { records, summary, issued_at: Instant::now() }
    }
}

/// A task for the snapshot thread.
pub(super) enum SnapshotTask {
    /// Save a snapshot of this node.
    Save(Snapshot),
    /// Store a part of the snapshot that the leader sends.
    Store(SnapshotPart),
    /// Remove the parts of this snapshot.
    Discard(SnapshotMeta),
    /// Read the data of this message.
    Read(OutboundMessage),
}

/// The handle of the log thread and the snapshot thread.
pub(super) struct DiskThread {
    sender: Option<Sender<DiskRequest>>,
    snapshots: Option<Sender<SnapshotTask>>,
    threads: Vec<JoinHandle<()>>,
    log_syncs: SyncCounter,
}

impl DiskThread {
    /// Starts the threads, which own the log. `run` is the number of the current run.
    pub(super) fn spawn(
        mailbox: &Arc<Mailbox>,
        run: u64,
        wal: Wal<OsFiles>,
        mut snapshot_store: SnapshotStore<OsFiles>,
    ) -> Result<DiskThread, Error> {
        let (sender, queue) = crossbeam_channel::unbounded();
        let (snapshots, snapshot_queue) = crossbeam_channel::unbounded();
        // If spawning the second thread fails, dropping the senders ends the first one.
        let mut disk = DiskThread {
            sender: Some(sender),
            snapshots: Some(snapshots),
            threads: Vec::new(),
            log_syncs: wal.sync_counter(),
        };
        let name = format!("{}-disk", mailbox.name);
        let log_thread = move |mailbox: &_| run_log_thread(mailbox, run, wal, &queue);
        disk.threads.push(spawn(name, mailbox, run, log_thread)?);
        let name = format!("{}-snapshot", mailbox.name);
        let snapshot_thread = move |mailbox: &_| {
            run_snapshot_thread(mailbox, run, &mut snapshot_store, &snapshot_queue)
        };
        disk.threads.push(spawn(name, mailbox, run, snapshot_thread)?);
        Ok(disk)
    }

    /// Queues these writes. They are written in order. `uncommitted` is the number of entries after
    /// the commit index, including those in the writes.
    pub(super) fn write(&self, batches: &mut Vec<WriteBatch>, uncommitted: u64) {
        if !batches.is_empty() {
            self.send(DiskRequest::write(std::mem::take(batches), uncommitted));
        }
    }

    /// Returns the number of syncs that the log thread has completed, except during shortages.
    pub(super) fn log_syncs(&self) -> u64 {
        self.log_syncs.get()
    }

    /// Queues the removal of the log up to `base`.
    pub(super) fn trim(&self, base: Index) {
        self.send(DiskRequest::Trim(base));
    }

    /// Queues a record that prevents the node from starting with this directory again.
    pub(super) fn record_contradiction(&self, contradiction: Contradiction) {
        self.send(DiskRequest::Contradiction(contradiction));
    }

    /// Queues a task for the snapshot thread.
    pub(super) fn submit_snapshot(&self, request: SnapshotTask) {
        // Sending fails only after the thread has reported an error and ended.
        if let Some(queue) = &self.snapshots {
            let _ = queue.send(request);
        }
    }

    fn send(&self, request: DiskRequest) {
        // Sending fails only after the thread has reported an error and ended.
        let _ = self.sender.as_ref().map(|queue| queue.send(request));
    }
}

/// Waits until all queued writes are durable and the directory is unlocked. During a shortage, the
/// thread tries once more to write. If this fails, the writes are lost, but they were never
/// acknowledged.
impl Drop for DiskThread {
    fn drop(&mut self) {
        drop((self.sender.take(), self.snapshots.take()));
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn spawn(
    name: String,
    mailbox: &Arc<Mailbox>,
    run: u64,
    body: impl FnOnce(&Mailbox) -> Result<(), StorageError> + Send + 'static,
) -> Result<JoinHandle<()>, Error> {
    let thread_mailbox = Arc::clone(mailbox);
    let thread_main = move || {
        let reason = match catch_unwind(AssertUnwindSafe(|| body(&thread_mailbox))) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(panic) => {
                format!("a disk thread panicked: {}", callback_guard::panic_message(&*panic))
            }
        };
        thread_mailbox.enqueue(NodeInput::OfRun(run, RunInput::DiskFailed(reason)));
    };
    std::thread::Builder::new()
        .name(name.clone())
        .spawn(thread_main)
        .map_err(|source| Error::Io { doing: format!("spawn the thread {name}"), source })
}

/// Work that was taken from the queue and is not finished.
#[derive(Default)]
struct PendingWork {
    records: Vec<WriteBatch>,
    /// Size of the entries in `records`, in bytes.
    bytes: usize,
    /// The last write that was appended and is not synced.
    appended: Option<WriteNumber>,
    trim: Option<Index>,
    contradiction: Option<Contradiction>,
    /// When a sync last checked that the active segment is still there.
    segment_checked_at: Option<Instant>,
    group_commit: GroupCommit,
}

impl PendingWork {
    fn add(&mut self, request: DiskRequest) {
        match request {
            DiskRequest::Write { records, summary, issued_at } => {
                self.bytes += summary.bytes;
                self.records.extend(records);
                self.group_commit.on_write(summary, issued_at);
            }
            DiskRequest::Trim(base) => self.trim = Some(base),
            DiskRequest::Contradiction(contradiction) => self.contradiction = Some(contradiction),
        }
    }

    /// Adds the requests that are already waiting, up to the size of a batch.
    fn add_waiting(&mut self, queue: &Receiver<DiskRequest>) {
        while self.bytes < MAX_BATCH_BYTES
            && let Ok(request) = queue.try_recv()
        {
            self.add(request);
        }
    }

    /// Adds the queued requests. Then waits briefly for more, if `group_commit` expects a gain.
    fn fill_batch(&mut self, queue: &Receiver<DiskRequest>) {
        self.add_waiting(queue);
        self.group_commit.on_disk_free(Instant::now());
        while let Some(deadline) = self.group_commit.deadline(Instant::now())
            && let Ok(request) = receive(queue, Some(deadline))
        {
            self.add(request);
            self.add_waiting(queue);
        }
    }

    /// Collects more work until it is time to try again: after an interval, or when a part of the
    /// log can be removed. If no write has failed, new writes do not have to wait. Returns `false`
    /// if the node stops.
    fn collect(&mut self, queue: &Receiver<DiskRequest>) -> bool {
        let can_write = self.records.is_empty() && self.appended.is_none();
        let retry_at = Instant::now() + RETRY_INTERVAL;
        loop {
            match queue.recv_deadline(retry_at) {
                Ok(request) => {
                    let frees_space = matches!(request, DiskRequest::Trim(_));
                    self.add(request);
                    if can_write {
                        self.add_waiting(queue);
                    }
                    if frees_space || can_write {
                        return true;
                    }
                }
                Err(RecvTimeoutError::Timeout) => return true,
                Err(RecvTimeoutError::Disconnected) => return false,
            }
        }
    }

    /// Does the work. After a shortage, call it again to do the rest.
    fn finish<F: FileSystem>(
        &mut self,
        wal: &mut Wal<F>,
        write_time: &DurationRecorder,
        written: impl FnMut(WriteNumber),
    ) -> Result<(), StorageError> {
        let written = self.write(wal, write_time, written);
        // Trim even if the write failed, because this frees disk space.
        let trimmed = self.trim.map_or(Ok(()), |base| wal.trim(base));
        self.trim.take_if(|_| trimmed.is_ok());
        let recorded = self.contradiction.clone().map_or(Ok(()), |c| wal.record_contradiction(c));
        self.contradiction.take_if(|_| recorded.is_ok());
        written.and(trimmed).and(recorded)
    }

    /// Writes all records, usually with one sync. After a shortage, there can be too many records
    /// for one batch.
    fn write<F: FileSystem>(
        &mut self,
        wal: &mut Wal<F>,
        write_time: &DurationRecorder,
        mut written: impl FnMut(WriteNumber),
    ) -> Result<(), StorageError> {
        let mut started_at = Instant::now();
        loop {
            if self.appended.is_some() {
                self.sync(wal, started_at)?;
                let duration = started_at.elapsed();
                write_time.record(duration.as_micros() as u64);
                self.group_commit.on_synced(duration);
                started_at += duration;
                self.appended.take().into_iter().for_each(&mut written);
            }
            let mut bytes = 0;
            let fits = |batch: &&WriteBatch| {
                let size_before = bytes;
                bytes += batch.size_bytes();
                size_before < MAX_BATCH_BYTES
            };
            let batch = self.records.iter().take_while(fits).count();
            let Some(last) = self.records[..batch].last().map(|batch| batch.number) else {
                return Ok(());
            };
            wal.append(&self.records[..batch])?;
            self.appended = Some(last);
            self.bytes -= size(&self.records[..batch]);
            self.records.drain(..batch);
        }
    }

    /// Syncs the log. Also checks the active segment if this is due.
    fn sync<F: FileSystem>(&mut self, wal: &mut Wal<F>, now: Instant) -> Result<(), StorageError> {
        if self.segment_checked_at.is_some_and(|at| now < at + SEGMENT_CHECK_INTERVAL) {
            return wal.sync_unchecked();
        }
        self.segment_checked_at = Some(now);
        wal.sync()
    }
}

/// Reports when a shortage begins and when it is over.
struct ShortageReporter<'a> {
    mailbox: &'a Mailbox,
    run: u64,
    delayed_work: DelayedWork,
    is_reported: bool,
}

impl ShortageReporter<'_> {
    /// Checks the result of an attempt. Returns `Ok(true)` if it succeeded, `Ok(false)` after a
    /// shortage, and any other error.
    fn check(&mut self, attempt: Result<(), StorageError>) -> Result<bool, StorageError> {
        let reason = match attempt {
            Err(error) if error.is_shortage() => Some(error.to_string()),
            done => done.map(|()| None)?,
        };
        let is_over = reason.is_none();
        if self.is_reported == is_over {
            self.is_reported = !is_over;
            if !is_over && self.delayed_work == DelayedWork::Snapshot {
                self.mailbox.recorder.record_snapshot_failure();
            }
            let shortage = RunInput::Shortage(self.delayed_work, reason);
            self.mailbox.enqueue(NodeInput::OfRun(self.run, shortage));
        }
        Ok(is_over)
    }
}

/// Reports files that another program has deleted. The node continues, because its memory may hold
/// the last copy of their contents, and later snapshots make them unnecessary.
struct FileCheck<'a> {
    mailbox: &'a Mailbox,
    run: u64,
    due_at: Instant,
    reported: Option<String>,
}

impl FileCheck<'_> {
    fn run_if_due<F: FileSystem>(&mut self, wal: &Wal<F>) {
        if Instant::now() < self.due_at {
            return;
        }
        let missing = wal.missing_file();
        if let Some(path) = missing.clone().filter(|_| missing != self.reported) {
            self.mailbox.enqueue(NodeInput::OfRun(self.run, RunInput::FileMissing(path)));
        }
        (self.reported, self.due_at) = (missing, Instant::now() + FILE_CHECK_INTERVAL);
    }
}

fn size(batches: &[WriteBatch]) -> usize {
    batches.iter().map(WriteBatch::size_bytes).sum()
}

/// Processes requests until the queue is closed. After a failure, only a contradiction is recorded.
fn run_log_thread<F: FileSystem>(
    mailbox: &Mailbox,
    run: u64,
    mut wal: Wal<F>,
    queue: &Receiver<DiskRequest>,
) -> Result<(), StorageError> {
    let Err(error) = write_log(mailbox, run, &mut wal, queue) else { return Ok(()) };
    let failed = RunInput::DiskFailed(error.to_string());
    mailbox.enqueue(NodeInput::OfRun(run, failed));
    for request in queue {
        if let DiskRequest::Contradiction(contradiction) = request {
            wal.record_contradiction(contradiction)?;
        }
    }
    Ok(())
}

/// Processes requests until the queue is closed. All waiting writes share one sync.
fn write_log<F: FileSystem>(
    mailbox: &Mailbox,
    run: u64,
    wal: &mut Wal<F>,
    queue: &Receiver<DiskRequest>,
) -> Result<(), StorageError> {
    let mut pending = PendingWork::default();
    let mut shortage =
        ShortageReporter { mailbox, run, delayed_work: DelayedWork::Log, is_reported: false };
    let mut last_mark = Instant::now();
    let due_at = Instant::now() + FILE_CHECK_INTERVAL;
    let mut file_check = FileCheck { mailbox, run, due_at, reported: None };
    while let Some(first) = next_request(wal, queue, &mut file_check)? {
        pending.add(first);
        pending.fill_batch(queue);
        let written = |number| mailbox.enqueue(NodeInput::OfRun(run, RunInput::Written(number)));
        let write_time = &mailbox.recorder.write_time;
        while !shortage.check(pending.finish(wal, write_time, written))? {
            // Each failed attempt can sync. This must not hide that no write completes.
            wal.pause_sync_counter(true);
            if pending.appended.is_none() {
                // The last batch was acknowledged, and the shortage can last for a long time. The
                // sync makes the mark of the previous attempt durable.
                wal.sync()?;
                wal.mark()?;
            }
            if !pending.collect(queue) {
                // The node stops, so this is the last attempt.
                pending.finish(wal, write_time, written)?;
                break;
            }
        }
        wal.pause_sync_counter(false);
        if last_mark.elapsed() >= MARK_INTERVAL {
            wal.mark()?;
            last_mark = Instant::now();
        }
    }
    wal.mark()?;
    wal.sync()
}

/// Performs the tasks for snapshots until the queue is closed. If a newer snapshot of this node
/// arrives during a shortage, it replaces the one that was not saved.
fn run_snapshot_thread<F: FileSystem>(
    mailbox: &Mailbox,
    run: u64,
    snapshot_store: &mut SnapshotStore<F>,
    queue: &Receiver<SnapshotTask>,
) -> Result<(), StorageError> {
    let mut shortage =
        ShortageReporter { mailbox, run, delayed_work: DelayedWork::Snapshot, is_reported: false };
    let (mut unsaved, mut retry_at, mut measured_at) = (None, Instant::now(), Instant::now());
    loop {
        if measured_at.elapsed() >= DISK_USAGE_INTERVAL {
            mailbox.recorder.measure_disk();
            measured_at = Instant::now();
        }
        let request = match unsaved {
            Some(_) => queue.recv_deadline(retry_at),
            None => queue.recv_deadline(measured_at + DISK_USAGE_INTERVAL),
        };
        match request {
            Ok(SnapshotTask::Save(snapshot)) => {
                (unsaved, retry_at) = (Some(snapshot), Instant::now());
            }
            Ok(SnapshotTask::Store(part)) => {
                let stored = snapshot_store.store(&part);
                mailbox.enqueue(NodeInput::OfRun(run, RunInput::PartStored(part.id, stored)));
            }
            Ok(SnapshotTask::Discard(id)) => snapshot_store.discard(id),
            Ok(SnapshotTask::Read(message)) => {
                let result = engine::read_chunk(message);
                mailbox.enqueue(NodeInput::OfRun(run, RunInput::ChunkRead(Box::new(result))));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        if let Some(snapshot) = unsaved.take_if(|_| Instant::now() >= retry_at) {
            if shortage.check(snapshot_store.save(&snapshot))? {
                mailbox.enqueue(NodeInput::OfRun(run, RunInput::Saved));
            } else {
                unsaved = Some(snapshot);
                retry_at = Instant::now() + SNAPSHOT_RETRY_INTERVAL;
            }
        }
    }
}

/// Waits for the next request. Returns `None` if the queue is closed. Marks the last batch and
/// syncs the mark while there is no work.
fn next_request<F: FileSystem>(
    wal: &mut Wal<F>,
    queue: &Receiver<DiskRequest>,
    file_check: &mut FileCheck,
) -> Result<Option<DiskRequest>, StorageError> {
    file_check.run_if_due(wal);
    if wal.lacks_mark() {
        match receive(queue, Some(Instant::now() + MARK_DELAY)) {
            Err(RecvTimeoutError::Timeout) => wal.mark()?,
            done => return Ok(done.ok()),
        }
    }
    if wal.has_unsynced() {
        match receive(queue, Some(Instant::now() + SYNC_MARK_DELAY)) {
            Err(RecvTimeoutError::Timeout) => wal.sync()?,
            done => return Ok(done.ok()),
        }
    }
    loop {
        match receive(queue, Some(file_check.due_at)) {
            Err(RecvTimeoutError::Timeout) => file_check.run_if_due(wal),
            done => return Ok(done.ok()),
        }
    }
}

#[cfg(test)]
mod tests;
