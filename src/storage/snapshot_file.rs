//! Files of snapshots that are being written, with the data of this node or of a leader.
//!
//! A snapshot is written in blocks. While a leader sends it, the file also contains a checksum for
//! each block. After a restart, the transfer continues after the last valid block.

use std::io;
use std::sync::Arc;

use crate::types::encoding::DecodeError;
use crate::types::encoding::snapshot::{self, SnapshotSink};
use crate::types::ids::NodeId;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::snapshot_data::{ReadAt, SnapshotData};

use super::checked_file::Checksums;
use super::format::{Origin, SNAPSHOT_HEAD_BYTES, SnapshotHead};
use super::fs::{FileSystem, ReadFiles, create_or_replace};

/// A new snapshot is synced each time this number of blocks has been written. Otherwise the last
/// sync would take seconds, and delay the syncs of the log.
const BLOCKS_PER_SYNC: u64 = 4;
/// Position of the first block.
const DATA_AT: u64 = SNAPSHOT_HEAD_BYTES as u64;
/// Length of the checksum of a block.
const CHECKSUM_BYTES: u64 = 4;

/// The temporary file of a new snapshot. It is removed when this value is dropped before the
/// snapshot is complete.
pub(crate) struct SnapshotFile<F: FileSystem> {
    files: F,
    name: String,
    file: Arc<F::File>,
    owner: (NodeId, Origin),
    /// The appended bytes that are not written yet.
    block: Vec<u8>,
    block_bytes: usize,
    /// Position of `block` in the file.
    written: u64,
    synced: u64,
    /// Position of the checksums of the blocks, if there are any.
    checksums_at: Option<u64>,
    /// The checksums of all appended bytes.
    checksums: Checksums,
    is_kept: bool,
}

impl<F: FileSystem> SnapshotFile<F> {
    /// Creates the file, and reserves space for `length` bytes after the header. `length` is 0 if
    /// the length of the snapshot is unknown.
    pub(super) fn create(
        files: F,
        name: String,
        owner: (NodeId, Origin),
        length: u64,
        block_bytes: usize,
    ) -> io::Result<SnapshotFile<F>> {
        let file = create_or_replace(&files, &name, DATA_AT + length)?;
        Ok(SnapshotFile::new(files, name, file, owner, block_bytes))
    }

    fn new(
        files: F,
        name: String,
        file: F::File,
        owner: (NodeId, Origin),
        block_bytes: usize,
    ) -> SnapshotFile<F> {
        SnapshotFile {
            files,
            name,
            file: Arc::new(file),
            owner,
            block: Vec::new(),
            block_bytes,
            written: DATA_AT,
            synced: DATA_AT,
            checksums_at: None,
            checksums: Checksums::default(),
            is_kept: false,
        }
    }

    fn write_block(&mut self) -> io::Result<()> {
        self.files.write_at(&self.file, self.written, &self.block)?;
        if let Some(checksums_at) = self.checksums_at {
            let number = (self.written - DATA_AT) / self.block_bytes as u64;
            let checksum = crc32fast::hash(&self.block).to_le_bytes();
            self.files.write_at(&self.file, checksums_at + number * CHECKSUM_BYTES, &checksum)?;
        }
        self.written += self.block.len() as u64;
        self.block.clear();
        if self.written - self.synced >= BLOCKS_PER_SYNC * self.block_bytes as u64 {
            self.files.sync(&self.file)?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Makes the last blocks of a previous process durable. If their sync has failed, they may exist
    /// only in the page cache, and no later sync would write them.
    fn rewrite_last_blocks(&self) -> io::Result<()> {
        let length = (self.written - DATA_AT).min(BLOCKS_PER_SYNC * self.block_bytes as u64);
        let start = self.written - length;
        self.files.write_at(&self.file, start, &self.file.read_vec_at(start, length)?)?;
        self.files.sync(&self.file)
    }

    fn write_head(&self, origin: Origin, id: SnapshotMeta) -> io::Result<()> {
        let head = SnapshotHead { node_id: self.owner.0, origin, id };
        self.files.write_at(&self.file, 0, &head.encode())
    }
}

impl<F: FileSystem> SnapshotSink for SnapshotFile<F> {
    fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.checksums.update(bytes);
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(self.block_bytes - self.block.len()));
            self.block.extend_from_slice(now);
            bytes = later;
            if self.block.len() == self.block_bytes {
                self.write_block()?;
            }
        }
        Ok(())
    }

    /// Makes the file durable, but not its name.
    fn finish(mut self, id: SnapshotMeta) -> io::Result<SnapshotData> {
        self.write_block()?;
        assert_eq!(self.written, DATA_AT + id.length, "the snapshot has another length");
        if self.checksums_at.is_some() {
            self.files.set_len(&self.file, self.written)?;
        }
        self.write_head(self.owner.1, id)?;
        self.files.sync(&self.file)?;
        self.is_kept = true;
        Ok(std::mem::take(&mut self.checksums).protect(self.file.clone(), DATA_AT))
    }
}

impl<F: FileSystem> Drop for SnapshotFile<F> {
    fn drop(&mut self) {
        if !self.is_kept {
            // If this fails, the next start removes the file.
            let _ = self.files.remove(&self.name);
        }
    }
}

/// The file of a snapshot that a leader sends. It is kept when this value is dropped, so that the
/// transfer can continue after a restart.
pub(crate) struct IncomingSnapshot<F: FileSystem> {
    id: SnapshotMeta,
    file: SnapshotFile<F>,
}

impl<F: FileSystem> IncomingSnapshot<F> {
    /// Creates a file for the whole snapshot, so that a full disk is reported here. The name of the
    /// file is durable, so that the transfer can also continue after a loss of power.
    pub(super) fn create(
        files: F,
        name: String,
        node_id: NodeId,
        id: SnapshotMeta,
        block_bytes: usize,
    ) -> io::Result<IncomingSnapshot<F>> {
        let length = length_with_checksums(id, block_bytes);
        let owner = (node_id, Origin::Received);
        let mut file = SnapshotFile::create(files, name, owner, length, block_bytes)?;
        file.write_head(Origin::Incoming, id)?;
        file.files.sync_dir()?;
        file.checksums_at = Some(DATA_AT + id.length);
        file.is_kept = true;
        Ok(IncomingSnapshot { id, file })
    }

    /// Opens the file of an interrupted transfer. Returns `None` if it contains no valid block of
    /// such a transfer, or after an error.
    pub(super) fn resume(
        files: F,
        name: &str,
        node_id: NodeId,
        block_bytes: usize,
    ) -> Option<IncomingSnapshot<F>> {
        let file = files.open(name).ok()?;
        let head = read_head(&files, &file).ok()?;
        let SnapshotHead { node_id: owner, origin, id } = SnapshotHead::decode(&head).ok()?;
        let length = DATA_AT + length_with_checksums(id, block_bytes);
        let is_usable = origin == Origin::Incoming && owner == node_id;
        if !is_usable || files.len(&file).ok()? != length {
            return None;
        }
        let (mut received, mut checksums) = (0, Checksums::default());
        let (mut block, mut stored) = (vec![0; block_bytes], [0; CHECKSUM_BYTES as usize]);
        // The last block is received again, which completes the transfer.
        while received + (block_bytes as u64) < id.length {
            let number = received / block_bytes as u64;
            file.read_exact_at(DATA_AT + received, &mut block).ok()?;
            file.read_exact_at(DATA_AT + id.length + number * CHECKSUM_BYTES, &mut stored).ok()?;
            if crc32fast::hash(&block) != u32::from_le_bytes(stored) {
                break;
            }
            checksums.update(&block);
            received += block_bytes as u64;
        }
        let owner = (node_id, Origin::Received);
        let mut file = SnapshotFile::new(files, name.to_string(), file, owner, block_bytes);
        (file.written, file.synced) = (DATA_AT + received, DATA_AT + received);
        (file.checksums_at, file.is_kept) = (Some(DATA_AT + id.length), true);
        file.checksums = checksums;
        (received > 0 && file.rewrite_last_blocks().is_ok())
            .then_some(IncomingSnapshot { id, file })
    }

    pub(super) fn file_name(&self) -> &str {
        &self.file.name
    }

    /// Returns which snapshot is received.
    pub(crate) fn id(&self) -> SnapshotMeta {
        self.id
    }

    /// Returns the number of bytes that were received.
    pub(crate) fn received(&self) -> u64 {
        self.file.checksums.length()
    }

    pub(crate) fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.file.append(data)
    }

    /// Completes the snapshot. Returns a `DecodeError` if it is not valid.
    pub(crate) fn finish(mut self) -> io::Result<Result<Snapshot, DecodeError>> {
        self.file.is_kept = false;
        let checksum = self.file.checksums.whole();
        if checksum != self.id.checksum {
            // Dropping the file removes it.
            return Ok(Err(DecodeError::Checksum));
        }
        let (files, name) = (self.file.files.clone(), self.file.name.clone());
        let decoded = snapshot::open(self.id, self.file.finish(self.id)?, checksum);
        if !matches!(decoded, Ok(Ok(_))) {
            let _ = files.remove(&name);
        }
        decoded
    }

    pub(crate) fn remove(mut self) {
        self.file.is_kept = false;
    }
}

/// Returns the total length of a snapshot and the checksums of its blocks, in bytes.
fn length_with_checksums(id: SnapshotMeta, block_bytes: usize) -> u64 {
    id.length + id.length.div_ceil(block_bytes as u64) * CHECKSUM_BYTES
}

/// Reads the header of a snapshot file. It is shorter if the file is.
pub(super) fn read_head<F: ReadFiles>(files: &F, file: &F::File) -> io::Result<Vec<u8>> {
    let length = files.len(file)?.min(SNAPSHOT_HEAD_BYTES as u64);
    let mut head = vec![0; length as usize];
    file.read_exact_at(0, &mut head)?;
    Ok(head)
}
