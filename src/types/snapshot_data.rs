//! The bytes of a snapshot, in memory or in a file.
//!
//! A snapshot can be larger than the free memory, so a node with a disk keeps it in a file. The
//! protocol only passes parts of it on (`SnapshotData::slice`), and never reads the file.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};

/// Size of the parts in which a file is read, in bytes.
const READ_BYTES: u64 = 1 << 20;

/// A file from which several threads can read.
pub trait ReadAt: Send + Sync {
    /// Fills the buffer with the bytes from `offset` on. Fails if there are not enough.
    fn read_exact_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Returns `length` bytes from `offset` on. Fails if there are not enough, or if they exceed
    /// the maximum length of a vector, which is 2 GiB on 32-bit systems.
    fn read_vec_at(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let length = isize::try_from(length).map_err(|_| io::ErrorKind::OutOfMemory)?;
        let mut bytes = vec![0; length as usize];
        self.read_exact_at(offset, &mut bytes)?;
        Ok(bytes)
    }

    /// Tells the system that this part of the file will probably not be read again.
    fn release_cache(&self, _offset: u64, _length: u64) {}
}

/// A snapshot or a part of it. Clones share the bytes.
#[derive(Clone)]
pub struct SnapshotData(Source);

#[derive(Clone)]
enum Source {
    Memory(Bytes),
    File { file: Arc<dyn ReadAt>, offset: u64, length: u64 },
}

impl SnapshotData {
    /// Returns `length` bytes of a file, from `offset` on.
    pub fn in_file(file: Arc<dyn ReadAt>, offset: u64, length: u64) -> SnapshotData {
        SnapshotData(Source::File { file, offset, length })
    }

    /// Returns the number of bytes.
    pub fn length(&self) -> u64 {
        match &self.0 {
            Source::Memory(bytes) => bytes.len() as u64,
            Source::File { length, .. } => *length,
        }
    }

    /// Returns `length` bytes from `offset` on, without reading them. Panics if there are not
    /// enough.
    pub fn slice(&self, offset: u64, length: u64) -> SnapshotData {
        assert!(offset + length <= self.length(), "{length} bytes at {offset} of {self:?}");
        SnapshotData(match &self.0 {
            Source::Memory(bytes) => {
                Source::Memory(bytes.slice(offset as usize..(offset + length) as usize))
            }
            Source::File { file, offset: start, .. } => {
                Source::File { file: Arc::clone(file), offset: start + offset, length }
            }
        })
    }

    /// Returns the bytes if they are in memory.
    pub fn in_memory(&self) -> Option<&Bytes> {
        match &self.0 {
            Source::Memory(bytes) => Some(bytes),
            Source::File { .. } => None,
        }
    }

    /// Returns all bytes. Reads them into memory if they are in a file.
    pub fn load(&self) -> io::Result<Bytes> {
        match &self.0 {
            Source::Memory(bytes) => Ok(bytes.clone()),
            Source::File { file, offset, length } => {
                file.read_vec_at(*offset, *length).map(Bytes::from)
            }
        }
    }

    /// Returns a reader for all bytes, which needs little memory.
    pub fn reader(&self) -> SnapshotReader {
        SnapshotReader { rest: self.clone(), part: Bytes::new(), failure: None }
    }

    /// Passes all bytes to `process`, in order and in small parts. Stops at the first error.
    pub fn for_each_part(
        &self,
        mut process: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut rest = self.clone();
        while rest.length() > 0 {
            process(&rest.take_part()?)?;
        }
        Ok(())
    }

    /// Removes the first bytes, and returns them.
    fn take_part(&mut self) -> io::Result<Bytes> {
        let length = self.length().min(READ_BYTES);
        let part = self.slice(0, length).load()?;
        *self = self.slice(length, self.length() - length);
        Ok(part)
    }
}

impl<B: Into<Bytes>> From<B> for SnapshotData {
    fn from(bytes: B) -> SnapshotData {
        SnapshotData(Source::Memory(bytes.into()))
    }
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = if self.in_memory().is_some() { "in memory" } else { "in a file" };
        write!(f, "{} bytes {place}", self.length())
    }
}

/// Compares the bytes if both are in memory. Two parts of files are equal only if they are the same
/// part of the same file. Bytes in memory never equal a part of a file.
impl PartialEq for SnapshotData {
    fn eq(&self, other: &SnapshotData) -> bool {
        match (&self.0, &other.0) {
            (Source::Memory(one), Source::Memory(other)) => one == other,
            (
                Source::File { file, offset, length },
                Source::File { file: other_file, offset: other_offset, length: other_length },
            ) => Arc::ptr_eq(file, other_file) && (offset, length) == (other_offset, other_length),
            _ => false,
        }
    }
}

impl Eq for SnapshotData {}

impl Hash for SnapshotData {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match &self.0 {
            Source::Memory(bytes) => bytes.hash(state),
            Source::File { offset, length, .. } => (offset, length).hash(state),
        }
    }
}

/// Reads the bytes of a snapshot in order.
pub struct SnapshotReader {
    rest: SnapshotData,
    /// Bytes that were loaded, but not returned to the caller yet.
    part: Bytes,
    /// The first error. The state machine may have ignored it.
    failure: Option<io::Error>,
}

impl SnapshotReader {
    /// Returns the first error that a read has returned, if there was one.
    pub fn finish(self) -> io::Result<()> {
        self.failure.map_or(Ok(()), Err)
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() {
            // Free the last part first, so that the next one can use the same memory.
            self.part = Bytes::new();
            self.part = self.rest.take_part().inspect_err(|error| {
                self.failure.get_or_insert_with(|| io::Error::new(error.kind(), error.to_string()));
            })?;
        }
        let count = buffer.len().min(self.part.len());
        self.part.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Numbers;

    impl ReadAt for Numbers {
        fn read_exact_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            buffer.iter_mut().zip(offset..).for_each(|(byte, at)| *byte = (at % 251) as u8);
            Ok(())
        }
    }

    #[test]
    fn files_and_memory_contain_the_same_bytes() {
        let length = 2 * READ_BYTES + 12_345;
        let bytes: Vec<u8> = (7..length + 7).map(|at| (at % 251) as u8).collect();
        let (file, memory) = (
            SnapshotData::in_file(Arc::new(Numbers), 7, length),
            SnapshotData::from(bytes.clone()),
        );
        for data in [&file, &memory] {
            assert_eq!(data.length(), length);
            let mut read = Vec::new();
            data.reader().read_to_end(&mut read).expect("there is no error");
            assert_eq!(read, bytes);
            let part = data.slice(1_000, 500).slice(100, 50).load().expect("there is no error");
            assert_eq!(part, bytes[1_100..1_150]);
        }
        assert!(file.slice(3, 5) == file.slice(3, 5) && file.slice(3, 5) != file.slice(4, 5));
        assert!(memory.slice(0, 5) == memory.slice(251, 5) && memory != file);
    }

    /// On 32-bit systems, the first length is 2 GiB.
    #[test]
    fn data_that_exceeds_the_address_space_cannot_be_loaded() {
        for length in [isize::MAX as u64 + 1, u64::MAX] {
            let error = SnapshotData::in_file(Arc::new(Numbers), 0, length).load().unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::OutOfMemory);
        }
    }
}
