//! Detects damage to a snapshot file while the node uses it.
//!
//! A node reads its snapshot long after it has written or verified the file, for example to send it
//! to a new member. It therefore keeps one checksum per chunk in memory, and verifies each chunk
//! that it reads. Damaged bytes never reach the state machine or another node.
//!
//! A large snapshot is read once from start to end. The parts that were read are removed from the
//! page cache, so that they do not displace other files, and the restored state can use their
//! memory.

use std::io;
use std::sync::Arc;

use crate::types::snapshot_data::{ReadAt, SnapshotData};

/// Number of bytes that one checksum covers. The checksums of 1 GB need 250 KB of memory.
const CHUNK_BYTES: usize = 16 << 10;
/// A file is removed from the page cache in parts of this size, in bytes. The part before the
/// current one stays, because the leader may have to send some of it again.
const CACHED_BYTES: u64 = 8 << 20;

/// Calculates the checksum of a snapshot, and those of its chunks.
#[derive(Default)]
pub(super) struct Checksums {
    length: u64,
    /// Covers the complete chunks.
    complete: crc32fast::Hasher,
    complete_chunks: Vec<u32>,
    last_chunk: crc32fast::Hasher,
}

impl Checksums {
    /// Reads the data, and returns its checksums.
    pub(super) fn of(data: &SnapshotData) -> io::Result<Checksums> {
        let mut checksums = Checksums::default();
        data.for_each_part(|part| {
            checksums.update(part);
            Ok(())
        })?;
        Ok(checksums)
    }

    /// Adds the next bytes of the snapshot.
    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = CHUNK_BYTES - (self.length % CHUNK_BYTES as u64) as usize;
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.last_chunk.update(now);
            self.length += now.len() as u64;
            if now.len() == room {
                self.complete.combine(&self.last_chunk);
                self.complete_chunks.push(std::mem::take(&mut self.last_chunk).finalize());
            }
            bytes = later;
        }
    }

    /// Returns the number of bytes that were added.
    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Returns the checksum of all bytes that were added.
    pub(super) fn whole(&self) -> u32 {
        let mut whole = self.complete.clone();
        whole.combine(&self.last_chunk);
        whole.finalize()
    }

    /// Returns the snapshot that starts at position `start` of the file. Reading a part of it fails
    /// with `InvalidData` if one of its chunks has changed.
    pub(super) fn protect(self, file: Arc<dyn ReadAt>, start: u64) -> SnapshotData {
        let Checksums { length, complete_chunks: mut checksums, last_chunk, .. } = self;
        checksums.push(last_chunk.finalize());
        SnapshotData::in_file(Arc::new(CheckedFile { file, start, length, checksums }), 0, length)
    }
}

/// A snapshot in a file. Offsets are relative to the start of the snapshot.
struct CheckedFile {
    file: Arc<dyn ReadAt>,
    start: u64,
    length: u64,
    checksums: Vec<u32>,
}

impl ReadAt for CheckedFile {
    fn read_exact_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let first_chunk = (offset / CHUNK_BYTES as u64) as usize;
        let from = first_chunk as u64 * CHUNK_BYTES as u64;
        let end = offset + buffer.len() as u64;
        assert!(end <= self.length, "bytes up to {end} of a snapshot of {}", self.length);
        let to = end.next_multiple_of(CHUNK_BYTES as u64).min(self.length);
        let mut chunks = vec![0; (to - from) as usize];
        self.file.read_exact_at(self.start + from, &mut chunks)?;
        for (chunk, number) in chunks.chunks(CHUNK_BYTES).zip(first_chunk..) {
            if crc32fast::hash(chunk) != self.checksums[number] {
                let position = self.start + number as u64 * CHUNK_BYTES as u64;
                let text = format!("the snapshot file is damaged after byte {position}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        }
        buffer.copy_from_slice(&chunks[(offset - from) as usize..][..buffer.len()]);
        let part = (self.start + end) / CACHED_BYTES;
        if part > (self.start + offset) / CACHED_BYTES && part >= 2 {
            self.file.release_cache((part - 2) * CACHED_BYTES, CACHED_BYTES);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::fs::{FileSystem, ReadFiles};
    use super::*;
    use crate::sim::sim_fs::SimFiles;

    const START: u64 = 64;
    const CHUNK: u64 = CHUNK_BYTES as u64;

    /// A file of zeros that records which parts are removed from the page cache.
    #[derive(Default)]
    struct Zeros(parking_lot::Mutex<Vec<(u64, u64)>>);

    impl ReadAt for Zeros {
        fn read_exact_at(&self, _: u64, buffer: &mut [u8]) -> io::Result<()> {
            buffer.fill(0);
            Ok(())
        }

        fn release_cache(&self, offset: u64, length: u64) {
            self.0.lock().push((offset, length));
        }
    }

    #[test]
    fn parts_that_were_read_are_removed_from_the_page_cache() {
        let file = Arc::new(Zeros::default());
        let data = SnapshotData::in_file(file.clone(), START, 3 * CACHED_BYTES + 1_000);
        let data = Checksums::of(&data).expect("no error").protect(file.clone(), START);
        data.for_each_part(|_| Ok(())).expect("no error");
        assert_eq!(*file.0.lock(), [(0, CACHED_BYTES), (CACHED_BYTES, CACHED_BYTES)]);
    }

    /// Writes a snapshot of this length. Returns the disk, the bytes, and the protected snapshot.
    fn written(length: u64) -> (SimFiles, Vec<u8>, SnapshotData) {
        let files = SimFiles::new();
        let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let file = files.create("snapshot", START + length).unwrap();
        files.write_at(&file, START, &bytes).unwrap();
        let mut checksums = Checksums::default();
        bytes.chunks(5_000).for_each(|part| checksums.update(part));
        assert_eq!((checksums.length(), checksums.whole()), (length, crc32fast::hash(&bytes)));
        (files, bytes, checksums.protect(Arc::new(file), START))
    }

    #[test]
    fn any_part_of_an_intact_file_can_be_read() {
        for length in [1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK] {
            let (_, bytes, data) = written(length);
            let positions = [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, length].map(|at| at.min(length));
            for from in positions {
                for to in positions.into_iter().filter(|to| *to >= from) {
                    let part = data.slice(from, to - from).load().unwrap();
                    assert!(part == bytes[from as usize..to as usize], "{from} to {to}");
                }
            }
        }
    }

    #[test]
    fn only_the_damaged_chunk_is_unreadable() {
        let length = 2 * CHUNK + 10;
        for damaged in [0, CHUNK - 1, CHUNK, length - 1] {
            let (files, bytes, data) = written(length);
            let file = files.open("snapshot").unwrap();
            files.write_at(&file, START + damaged, &[!bytes[damaged as usize]]).unwrap();
            assert_eq!(data.load().unwrap_err().kind(), io::ErrorKind::InvalidData);
            for chunk in 0..3 {
                let is_readable = data.slice(chunk * CHUNK + 5, 1).load().is_ok();
                assert_eq!(is_readable, chunk != damaged / CHUNK, "byte {damaged}, chunk {chunk}");
            }
        }
    }
}
