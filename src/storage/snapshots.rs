//! Reads and writes snapshot files, and chooses the snapshot to start from. A snapshot is written
//! to a temporary file, synced and renamed.
//!
//! A snapshot that was *taken* by this node covers entries that were durable in its log. If the
//! recovered log does not contain the last of them, the log has lost entries. This is an error, and
//! there may be no other sign of the loss.
//!
//! A snapshot that was *received* from a leader is installed by a record in the WAL, which is
//! written after the file is durable. If there is no such record, the node died in between.

use std::io;
use std::sync::Arc;

use crate::raft::log::Log;
use crate::raft::snapshot_transfer::SnapshotPart;
use crate::types::encoding::snapshot::SnapshotSink;
use crate::types::encoding::{self, DecodeError};
use crate::types::ids::{Index, NodeId, Term};
use crate::types::snapshot::{Snapshot, SnapshotMeta, StoredPart};
use crate::types::snapshot_data::SnapshotData;

use super::checked_file::Checksums;
use super::error::{IoContext, StorageError};
use super::file_error::{damaged, head_error, start_without, unknown_version};
use super::file_names;
use super::format::{Origin, SNAPSHOT_HEAD_BYTES, SnapshotHead};
use super::fs::{FileSystem, ReadFiles};
use super::snapshot_file::{IncomingSnapshot, SnapshotFile, read_head};

/// Creates and saves the snapshots of this node. Can be used in another thread than the log.
#[derive(Clone)]
pub(crate) struct SnapshotWriter<F: FileSystem> {
    files: F,
    node_id: NodeId,
    block_bytes: usize,
}

impl<F: FileSystem> SnapshotWriter<F> {
    /// `block_bytes` is the size of the blocks in which snapshots are written.
    pub(crate) fn new(files: F, node_id: NodeId, block_bytes: usize) -> SnapshotWriter<F> {
        SnapshotWriter { files, node_id, block_bytes }
    }

    /// Returns the directory of the node.
    pub(crate) fn files(&self) -> &F {
        &self.files
    }

    /// Creates a file for a snapshot that this node takes after the given entry. When it is
    /// complete, `save` has to be called.
    pub(crate) fn create(&self, at: (Index, Term)) -> io::Result<SnapshotFile<F>> {
        let name = file_names::temporary(&file_names::snapshot(at.0, at.1));
        self.create_file(name, Origin::Taken, 0)
    }

    /// Creates a file for a snapshot that this node installs. When it is complete, a record that
    /// installs the snapshot has to be appended to the log.
    pub(crate) fn create_received(&self, at: (Index, Term)) -> io::Result<SnapshotFile<F>> {
        self.create_file(received_name(at.0, at.1), Origin::Received, 0)
    }

    /// Creates a file for a snapshot that the leader sends.
    fn receive(&self, id: SnapshotMeta) -> io::Result<IncomingSnapshot<F>> {
        let name = received_name(id.index, id.term);
        IncomingSnapshot::create(self.files.clone(), name, self.node_id, id, self.block_bytes)
    }

    /// Creates the temporary file of a snapshot. `length` is its length if it is known, or 0.
    fn create_file(
        &self,
        name: String,
        origin: Origin,
        length: u64,
    ) -> io::Result<SnapshotFile<F>> {
        let block_bytes = self.block_bytes;
        SnapshotFile::create(self.files.clone(), name, (self.node_id, origin), length, block_bytes)
    }

    /// Continues an interrupted transfer, if one of these temporary files contains the beginning of
    /// a snapshot whose last entry the log lacks.
    pub(super) fn resume(
        &self,
        temporary_files: &[String],
        log: &Log,
    ) -> Option<IncomingSnapshot<F>> {
        temporary_files.iter().find_map(|name| {
            let files = self.files.clone();
            let incoming = IncomingSnapshot::resume(files, name, self.node_id, self.block_bytes)?;
            let SnapshotMeta { index, term, .. } = incoming.id();
            let is_needed = index > log.base_index() && log.term_at(index) != Some(term);
            Some(incoming).filter(|_| is_needed)
        })
    }

    /// Saves a snapshot that this node has created, and returns when it is durable. The entries
    /// that it covers must be durable in the log. After a shortage, the call can be repeated. After
    /// any other error, the node must stop.
    pub(crate) fn save(&self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.save_as(Origin::Taken, snapshot)
    }

    /// Saves a snapshot and returns when it is durable. It may already be in its temporary file.
    pub(crate) fn save_as(&self, origin: Origin, snapshot: &Snapshot) -> Result<(), StorageError> {
        let SnapshotMeta { index, term, length, .. } = snapshot.id;
        assert_eq!(snapshot.data.length(), length, "the length of the snapshot is wrong");
        let (files, name) = (&self.files, file_names::snapshot(index, term));
        // A snapshot in memory is not in the file that the snapshot thread may have received. This
        // thread can remove or replace that file at any time.
        let temporary = match origin {
            Origin::Received if snapshot.data.in_memory().is_none() => received_name(index, term),
            _ => file_names::temporary(&name),
        };
        let head = SnapshotHead { node_id: self.node_id, origin, id: snapshot.id }.encode();
        // The header is written last, so a file that has it is complete.
        let is_complete = |name: &str| -> io::Result<bool> {
            match files.open(name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                file => Ok(read_head(files, &file?)? == head),
            }
        };
        let write = || -> io::Result<()> {
            let mut file = self.create_file(temporary.clone(), origin, length)?;
            snapshot.data.for_each_part(|part| file.append(part))?;
            file.finish(snapshot.id).map(drop)
        };
        let save = || -> io::Result<()> {
            // A new snapshot also replaces an equal one, whose file may be damaged. If the snapshot
            // is in memory, a temporary file is left from an attempt whose sync may have failed.
            if snapshot.data.in_memory().is_some() || !is_complete(&temporary)? {
                // The log repeats the call if it had no space for the record.
                if origin == Origin::Received && is_complete(&name)? {
                    return Ok(());
                }
                write()?;
            }
            files.rename(&temporary, &name)
        };
        let doing = || format!("save {} ({length} bytes)", files.describe(&name));
        save().retryable(doing)?;
        files.sync_dir().doing(doing)
    }
}

/// Stores the snapshots of this node, and those that leaders send. Receives one at a time.
pub(crate) struct SnapshotStore<F: FileSystem> {
    pub(super) writer: SnapshotWriter<F>,
    incoming: Option<IncomingSnapshot<F>>,
}

impl<F: FileSystem> SnapshotStore<F> {
    /// `incoming` was received partially before the node started.
    pub(super) fn new(
        writer: SnapshotWriter<F>,
        incoming: Option<IncomingSnapshot<F>>,
    ) -> SnapshotStore<F> {
        SnapshotStore { writer, incoming }
    }

    /// Saves a snapshot of this node (see `SnapshotWriter::save`). Then removes the file of a
    /// transfer that has become unnecessary.
    pub(crate) fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.writer.save(snapshot)?;
        let is_covered =
            |incoming: &mut IncomingSnapshot<F>| incoming.id().index <= snapshot.id.index;
        if let Some(incoming) = self.incoming.take_if(is_covered) {
            incoming.remove();
        }
        Ok(())
    }

    /// Returns the snapshot that is being received, and how many bytes of it are stored.
    pub(crate) fn incoming(&self) -> Option<(SnapshotMeta, u64)> {
        self.incoming.as_ref().map(|incoming| (incoming.id(), incoming.received()))
    }

    /// Removes a snapshot of a leader that was stored partially or completely, but not installed.
    pub(crate) fn discard(&mut self, id: SnapshotMeta) {
        match self.incoming.take_if(|incoming| incoming.id() == id) {
            Some(incoming) => incoming.remove(),
            // If this fails, the next start removes the file.
            None => {
                let name = received_name(id.index, id.term);
                let _ = self.writer.files.remove(&name);
            }
        }
    }

    /// Stores the next part of a snapshot that a leader sends. After an error, the snapshot has to
    /// be received again from its first byte.
    pub(crate) fn store(&mut self, part: &SnapshotPart) -> io::Result<StoredPart> {
        if self.incoming() != Some((part.id, part.offset)) {
            if let Some(other) = self.incoming.take() {
                other.remove();
            }
            if part.offset > 0 {
                return Err(io::Error::other("the previous part was not stored"));
            }
            self.incoming = Some(self.writer.receive(part.id)?);
        }
        let mut incoming = self.incoming.take().expect("it was created above");
        if let Err(error) = incoming.append(&part.data) {
            incoming.remove();
            return Err(error);
        }
        if incoming.received() < part.id.length {
            self.incoming = Some(incoming);
            return Ok(StoredPart::Incomplete);
        }
        Ok(match incoming.finish()? {
            Ok(snapshot) => StoredPart::Complete(Box::new(snapshot)),
            Err(error) => StoredPart::Invalid(error.name()),
        })
    }
}

/// Returns the name of the file in which the snapshot thread stores a snapshot of the leader.
fn received_name(index: Index, term: Term) -> String {
    file_names::temporary_received(&file_names::snapshot(index, term))
}

pub(super) struct StoredSnapshot {
    pub(super) origin: Origin,
    pub(super) snapshot: Snapshot,
}

/// Reads and verifies a snapshot file. The snapshot stays in the file.
pub(super) fn load<F: ReadFiles>(
    files: &F,
    name: &str,
    file: F::File,
    node_id: NodeId,
) -> Result<StoredSnapshot, StorageError> {
    let doing = || format!("read {}", files.describe(name));
    let head = read_head(files, &file).doing(doing)?;
    let SnapshotHead { node_id: owner, origin, id } =
        SnapshotHead::decode(&head).map_err(|error| head_error(files, name, error))?;
    if owner != node_id {
        return Err(other_log_error(files, name, owner, node_id));
    }
    if origin == Origin::Incoming {
        return Err(damaged(files, name, 0, "it was not completely received"));
    }
    if file_names::snapshot(id.index, id.term) != name {
        let problem = format!(
            "it is the snapshot at entry {} of term {} under another name",
            id.index, id.term
        );
        return Err(damaged(files, name, 0, problem));
    }
    let start = SNAPSHOT_HEAD_BYTES as u64;
    let length = files.len(&file).doing(doing)?.saturating_sub(start);
    let file = Arc::new(file);
    let checksums =
        Checksums::of(&SnapshotData::in_file(file.clone(), start, length)).doing(doing)?;
    let (checksum, data) = (checksums.whole(), checksums.protect(file, start));
    // The content has its own version in the first byte, because snapshots are also sent to other
    // nodes.
    let version = data.slice(0, length.min(1)).load().doing(doing)?;
    let snapshot =
        encoding::snapshot::open(id, data, checksum).doing(doing)?.map_err(
            |error| match error {
                DecodeError::Version => unknown_version(
                    files,
                    name,
                    version.first().copied().unwrap_or_default().into(),
                ),
                _ => damaged(files, name, start, "the contents of the snapshot are invalid"),
            },
        )?;
    Ok(StoredSnapshot { origin, snapshot })
}

/// Creates the error for a file that belongs to another log.
pub(super) fn other_log_error<F: ReadFiles>(
    files: &F,
    name: &str,
    owner: NodeId,
    expected: NodeId,
) -> StorageError {
    StorageError::Unusable {
        file: files.describe(name),
        problem: format!(
            "it belongs to the log {owner}, while the directory is that of the log {expected}"
        ),
        remedy: format!("restore the original file of this directory, or {}", start_without(files)),
    }
}

/// The snapshot to start from.
#[derive(Default)]
pub(super) struct SnapshotChoice {
    pub(super) snapshot: Option<Snapshot>,
    /// Snapshots that were received but never installed. They can be removed.
    pub(super) orphans: Vec<String>,
}

/// Chooses the newest snapshot that matches the recovered log. `snapshot_files` are sorted by index.
/// Older ones are not read: one of them may be the damaged file that the newest one has replaced.
pub(super) fn choose<F: ReadFiles>(
    files: &F,
    snapshot_files: Vec<(String, F::File)>,
    node_id: NodeId,
    log: &Log,
    installed: Option<SnapshotMeta>,
) -> Result<SnapshotChoice, StorageError> {
    let mut choice = SnapshotChoice::default();
    for (name, file) in snapshot_files.into_iter().rev() {
        let StoredSnapshot { origin, snapshot } = load(files, &name, file, node_id)?;
        let SnapshotMeta { index, term, .. } = snapshot.id;
        if index < log.base_index() {
            continue; // an older snapshot of entries that were removed
        }
        let term_in_log = log.term_at(index);
        if term_in_log != Some(term) {
            match origin {
                Origin::Taken => return Err(lost_entries_error(files, &name, snapshot.id, log)),
                Origin::Received | Origin::Incoming => choice.orphans.push(name),
            }
            continue;
        }
        let installed_here = installed.filter(|id| (id.index, id.term) == (index, term));
        if origin == Origin::Received && installed_here.is_some_and(|id| id != snapshot.id) {
            let problem = "it is not the snapshot that was installed";
            return Err(damaged(files, &name, 0, problem));
        }
        choice.snapshot = Some(snapshot);
        break;
    }
    if choice.snapshot.is_none() && log.base_index() > Index(0) {
        let (index, term) = (log.base_index(), log.base_term());
        let problem = format!(
            "it or a later one is missing: the log starts after entry {index} of term {term}, but \
             no snapshot covers the entries before"
        );
        return Err(damaged(files, &file_names::snapshot(index, term), 0, problem));
    }
    Ok(choice)
}

/// Creates the error for a log that does not contain the last entry of its own snapshot.
fn lost_entries_error<F: ReadFiles>(
    files: &F,
    name: &str,
    id: SnapshotMeta,
    log: &Log,
) -> StorageError {
    let (index, term) = (id.index, id.term);
    let log_state = match log.term_at(index) {
        Some(other) => format!("has term {other} at this index"),
        None => format!("ends at entry {}", log.last_index()),
    };
    let problem = format!(
        "this snapshot covers entry {index} of term {term}, but the log {log_state}: it has \
         lost entries"
    );
    damaged(files, name, 0, problem)
}
