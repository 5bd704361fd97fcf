//! A simulated disk: a real store on simulated files.
//!
//! After a crash, a disk must contain everything that was durable. It can also contain any prefix
//! of the pending writes. Each recovery is checked against these possible states.

use std::io;

use crate::engine::{PendingSnapshot, SnapshotFailure};
use crate::raft::log::Log;
use crate::raft::snapshot_transfer::SnapshotPart;
use crate::raft::{PersistedState, WriteBatch};
use crate::sim::checker::{DiskImage, Property, PropertyResult, broken, ensure};
use crate::sim::sim_fs::{FileOperation, SimFiles};
use crate::storage::fs::ReadFiles;
use crate::storage::{SnapshotStore, StorageError, Wal, foreign_state};
use crate::types::encoding::snapshot::SnapshotSink;
use crate::types::ids::{Index, NodeId, Term};
use crate::types::log_entry::LogEntry;
use crate::types::snapshot::StoredPart;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::rng::SimRng;

/// A restarted node recovers everything that was durable, and nothing that it has never written.
pub(crate) const RECOVERED: Property =
    Property { name: "Durable State Is Recovered", source: "Raft §5.2: persistent state" };

/// Segment size of the simulated logs. It is small, so that segments are often created and deleted.
const SEGMENT_BYTES: u64 = 20 << 10;

/// The disk of one log.
pub(crate) struct SimDisk {
    files: SimFiles,
    /// The open store of a running node.
    open: Option<(Wal<SimFiles>, SnapshotStore<SimFiles>)>,
    /// The states that the disk can have after a crash or a failure. If empty, the exact state is
    /// known.
    possible: Vec<DiskImage>,
    /// Whether there is almost no space left.
    full: bool,
    /// Number of records that were appended but not synced, because a shortage occurred in between.
    appended: usize,
    /// Number of writes. It determines when marks are written and copies are made.
    writes: u64,
    /// Bug that tests inject: reports writes as durable without a sync.
    #[cfg(test)]
    pub(super) skips_syncs: bool,
}

impl SimDisk {
    pub(crate) fn new() -> SimDisk {
        SimDisk {
            files: SimFiles::new(),
            open: None,
            possible: Vec::new(),
            full: false,
            appended: 0,
            writes: 0,
            #[cfg(test)]
            skips_syncs: false,
        }
    }

    /// Returns whether to copy the disk after this write.
    pub(super) fn needs_copy(&self) -> bool {
        self.writes.is_multiple_of(8)
    }

    /// Returns a copy of the disk from which a node can start later.
    pub(super) fn copy(&self) -> SimDisk {
        let files = self.files.copy();
        files.clear_faults();
        files.restart();
        SimDisk { files, ..SimDisk::new() }
    }

    /// Opens the disk for a node that starts, and checks its content. Replaces the expected state
    /// `durable` with the recovered one. The inner error means that the node cannot start because
    /// the disk is full.
    pub(crate) fn start(
        &mut self,
        name: &str,
        node_id: NodeId,
        memory_bytes: usize,
        durable: &mut DiskImage,
    ) -> Result<Result<PersistedState, String>, crate::sim::checker::PropertyViolation> {
        assert!(self.open.is_none(), "{name} is already running");
        let opened = Wal::open_lean(self.files.clone(), name, node_id, SEGMENT_BYTES, memory_bytes);
        let (mut wal, recovered) = match opened {
            Ok(opened) => opened,
            Err(error) if self.full => {
                self.files.restart();
                return Ok(Err(error.to_string()));
            }
            Err(error) => {
                broken(&RECOVERED, format!("{name} cannot start: {error}"))?;
                return Ok(Err(String::new()));
            }
        };
        let saved = recovered.saved;
        let entries = wal.read_after(saved.log.base_index());
        ensure(&RECOVERED, entries.is_ok() && saved.node_id == node_id, || {
            format!("{name} has the log {}, with {entries:?}", saved.node_id)
        })?;
        let recovered = disk_image(&saved, entries.unwrap_or_default());
        ensure(&RECOVERED, agrees_with(&recovered, &saved.log), || {
            format!("{name} reads other entries than it has recovered")
        })?;
        self.check(name, &recovered, durable)?;
        *durable = recovered;
        let snapshot_store = wal.take_snapshot_store();
        self.open = Some((wal, snapshot_store));
        Ok(Ok(saved))
    }

    fn check(&mut self, name: &str, recovered: &DiskImage, durable: &DiskImage) -> PropertyResult {
        let possible = std::mem::take(&mut self.possible);
        let is_possible = match possible.is_empty() {
            true => is_equivalent(recovered, durable),
            false => possible.iter().any(|image| is_equivalent(recovered, image)),
        };
        ensure(&RECOVERED, is_possible, || {
            let describe = |image: &DiskImage| {
                let snapshot = image.snapshot.as_ref().map(|snapshot| snapshot.id.index);
                let (base, last) = (image.base.0, image.last_index());
                format!("{:?}, snapshot {snapshot:?}, log from {base} to {last}", image.hard)
            };
            let expected: Vec<String> = possible.iter().chain([durable]).map(describe).collect();
            format!(
                "{name} recovered {}; possible states: {}",
                describe(recovered),
                expected.join("; ")
            )
        })
    }

    /// Writes and syncs these records. After a shortage, the next call must start with the same
    /// records.
    pub(crate) fn write(&mut self, records: &[WriteBatch]) -> Result<(), StorageError> {
        let Some((wal, _)) = &mut self.open else { return Ok(()) };
        wal.append(&records[self.appended..])?;
        self.appended = records.len();
        #[cfg(test)]
        if self.skips_syncs {
            self.appended = 0;
            return Ok(());
        }
        wal.sync()?;
        self.appended = 0;
        // A real node writes marks when it is idle, and at intervals under load. Here, a mark
        // follows every second write.
        self.writes += 1;
        if self.writes.is_multiple_of(2) { wal.mark() } else { Ok(()) }
    }

    pub(super) fn read(&mut self, from: Index) -> Result<Vec<LogEntry>, StorageError> {
        self.open.as_mut().expect("the node is running").0.read(from)
    }

    /// Returns whether a running node uses this disk.
    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns whether the stored state of a state machine may belong to another log.
    pub(super) fn is_foreign_state(
        &self,
        saved: &PersistedState,
        applied: Index,
    ) -> Result<bool, StorageError> {
        if self.is_open() {
            foreign_state::is_foreign(&self.files, saved, applied)
        } else {
            Ok(foreign_state::is_foreign_in_memory(saved))
        }
    }

    /// Writes a new snapshot to a temporary file.
    pub(super) fn write_snapshot(
        &self,
        pending: PendingSnapshot,
    ) -> Result<Snapshot, SnapshotFailure> {
        let (_, snapshot_store) = self.open.as_ref().expect("the node is running");
        pending.write(|at| snapshot_store.writer().create(at), || false)
    }

    /// Returns a snapshot that was partially received before the start, and how many bytes of it
    /// are stored.
    pub(crate) fn incoming(&self) -> Option<(SnapshotMeta, u64)> {
        self.open.as_ref().and_then(|(_, snapshot_store)| snapshot_store.incoming())
    }

    /// Removes a snapshot of the leader that was not installed.
    pub(super) fn discard(&mut self, id: SnapshotMeta) {
        if let Some((_, snapshot_store)) = &mut self.open {
            snapshot_store.discard(id);
        }
    }

    /// Stores a part of the snapshot that the leader sends.
    pub(super) fn store(&mut self, part: &SnapshotPart) -> io::Result<StoredPart> {
        let (_, snapshot_store) = self.open.as_mut().expect("the node is running");
        snapshot_store.store(part)
    }

    pub(super) fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.open.as_mut().map_or(Ok(()), |(_, store)| store.save(snapshot))
    }

    /// Removes the log up to `base`.
    pub(super) fn trim(&mut self, base: Index) -> Result<(), StorageError> {
        self.open.as_mut().map_or(Ok(()), |(wal, _)| wal.trim(base))
    }

    /// Closes the disk of a node that has stopped without pending writes.
    pub(crate) fn stop(&mut self) {
        (self.open, self.appended) = (None, 0);
        self.files.restart();
    }

    /// Closes the disk after a failure. Any prefix of the pending writes may be on the disk.
    pub(super) fn on_failure(
        &mut self,
        durable: &DiskImage,
        writes: &[WriteBatch],
        saving: Option<&Snapshot>,
    ) {
        self.possible = possible_states(durable, writes, saving);
        (self.open, self.appended) = (None, 0);
        self.files.restart();
        self.set_full(self.full);
    }

    /// Simulates a power loss during one of the next disk operations. Returns the number of
    /// incomplete snapshot files that it has torn.
    pub(super) fn crash(
        &mut self,
        durable: &DiskImage,
        writes: &[WriteBatch],
        saving: Option<&Snapshot>,
        rng: &mut SimRng,
    ) -> u64 {
        self.possible = possible_states(durable, writes, saving);
        let writes = &writes[std::mem::take(&mut self.appended)..];
        if let Some((mut wal, snapshot_store)) = self.open.take() {
            self.files.crash_at(self.files.operations() + rng.between(0, 16));
            let split = rng.between(0, writes.len() as u64) as usize;
            let (first, rest) = writes.split_at(split);
            if saving.is_none() && rng.permille(200) {
                // The node was writing the next snapshot.
                let file = snapshot_store.writer().create((durable.last_index(), Term(0)));
                let _ = file.and_then(|mut file| file.append(&[7; 5_000]));
            }
            let saves_last = rng.permille(500);
            let save = || saving.map(|snapshot| snapshot_store.writer().save(snapshot));
            // The power loss usually happens during one of these calls.
            let _ = (!saves_last).then(save);
            let _ = (wal.append(first).and_then(|()| wal.sync()))
                .and_then(|()| wal.append(rest))
                .and_then(|()| wal.sync());
            let _ = saves_last.then(save);
        }
        self.files.restart();
        let incomplete = self.incomplete_snapshots();
        self.files.crash(&mut |choices| rng.between(0, choices - 1));
        self.full = false;
        let is_torn = |(name, before): &&(String, Vec<u8>)| {
            self.files.content(name).is_some_and(|after| after != *before)
        };
        incomplete.iter().filter(is_torn).count() as u64
    }

    /// Returns the names and contents of the snapshot files that are being written.
    fn incomplete_snapshots(&self) -> Vec<(String, Vec<u8>)> {
        let names = self.files.list().into_iter().flatten();
        let names = names.filter(|name| name.starts_with("snapshot-") && name.ends_with(".new"));
        names.filter_map(|name| self.files.content(&name).map(|content| (name, content))).collect()
    }

    /// Makes the next write or the next sync fail.
    pub(super) fn fail_next(&mut self, rng: &mut SimRng) {
        let operation = *rng.pick(&[FileOperation::Write, FileOperation::Sync]);
        self.files.fail_next(operation, std::io::ErrorKind::Other);
    }

    /// Makes the saved snapshots unreadable until the next start.
    pub(super) fn make_snapshots_unreadable(&mut self) {
        self.files.make_unreadable(|name| !name.starts_with("snapshot-") || name.ends_with(".new"));
    }

    pub(super) fn has_unreadable_files(&self) -> bool {
        self.files.has_unreadable_files()
    }

    /// Returns whether the node has tried to read an unreadable file since its start.
    pub(super) fn has_failed_reads(&self) -> bool {
        self.files.has_failed_reads()
    }

    /// Leaves almost no space on the disk, or removes the limit.
    pub(super) fn set_full(&mut self, full: bool) {
        self.full = full;
        let contents =
            || self.files.list().into_iter().flatten().filter_map(|name| self.files.content(&name));
        let used_bytes = || contents().map(|content| content.len() as u64).sum::<u64>();
        self.files.set_size_limit(full.then(|| used_bytes() + 512));
    }

    /// Returns whether there is almost no space left.
    pub(super) fn is_full(&self) -> bool {
        self.full
    }

    /// Ends all faults of the disk.
    pub(crate) fn clear_faults(&mut self) {
        self.files.clear_faults();
        self.full = false;
    }
}

/// Converts a recovered state to the form in which the checker stores disks.
fn disk_image(saved: &PersistedState, entries: Vec<LogEntry>) -> DiskImage {
    let PersistedState { node_id: _, hard, snapshot, log } = saved;
    let base = (log.base_index(), log.base_term());
    DiskImage {
        hard: hard.clone(),
        snapshot: snapshot.clone(),
        base,
        entries,
        ..DiskImage::default()
    }
}

/// Returns whether the image has the length of the log, and all of its entries that are in memory.
fn agrees_with(image: &DiskImage, log: &Log) -> bool {
    image.last_index() == log.last_index()
        && log.recent_from(Index(1)).all(|(index, entry)| image.entry(index) == Some(entry))
}

/// Returns whether both states are equal. Entries that a snapshot covers may be missing.
fn is_equivalent(one: &DiskImage, other: &DiskImage) -> bool {
    let base = one.base.0.max(other.base.0);
    let start = |image: &DiskImage| (base.0 - image.base.0.0) as usize;
    let snapshot_id = |image: &DiskImage| image.snapshot.as_ref().map(|snapshot| snapshot.id);
    one.hard == other.hard
        && snapshot_id(one) == snapshot_id(other)
        && one.last_index() == other.last_index()
        && one.last_index() >= base
        && one.entries[start(one)..] == other.entries[start(other)..]
}

/// Returns the states that the disk can have if it has completed any prefix of these writes. The
/// snapshot can be saved before, between or after them.
fn possible_states(
    durable: &DiskImage,
    writes: &[WriteBatch],
    saving: Option<&Snapshot>,
) -> Vec<DiskImage> {
    let mut image = durable.clone();
    let mut states = vec![image.clone()];
    for record in writes {
        image.write(record);
        states.push(image.clone());
    }
    let with_snapshot = saving.into_iter().flat_map(|snapshot| {
        let add_snapshot = |image: &DiskImage| {
            let mut image = image.clone();
            image.compacted(snapshot, Index(0));
            image
        };
        states.iter().map(add_snapshot).collect::<Vec<_>>()
    });
    let with_snapshot: Vec<DiskImage> = with_snapshot.collect();
    states.extend(with_snapshot);
    states
}
