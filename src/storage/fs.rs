//! The interface between the storage and the file system.
//!
//! It is implemented by real files (`os_fs`) and by a simulated disk that loses unsynced data
//! (`sim::sim_fs`).

use std::io;

use crate::types::snapshot_data::ReadAt;

use super::error::{IoContext, StorageError};
use super::file_names;

/// Read access to the directory of a node.
pub(crate) trait ReadFiles {
    type File: ReadAt + 'static;

    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file. A `FileSystem` opens it for writing, too.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    fn len(&self, file: &Self::File) -> io::Result<u64>;

    /// Returns the path of a file for messages, or that of the directory if `name` is empty.
    fn describe(&self, name: &str) -> String;
}

/// The operations that change the directory of a node.
pub(crate) trait FileSystem: ReadFiles + Clone + Send + 'static {
    /// Creates a file with `len` zeros and allocates its disk space, so that a full disk is
    /// reported here. Fails if the file exists.
    fn create(&self, name: &str, len: u64) -> io::Result<Self::File>;

    /// Writes all the bytes.
    fn write_at(&self, file: &Self::File, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, file: &Self::File, len: u64) -> io::Result<()>;

    /// Makes the contents and the length of the file durable, but not its name.
    fn sync(&self, file: &Self::File) -> io::Result<()>;

    /// Returns whether `name` still leads to this open file, and the file has at least `len` bytes.
    /// The system also writes and syncs a file that another program has deleted or replaced.
    fn is_in_place(&self, file: &Self::File, name: &str, len: u64) -> bool;

    /// Renames a file atomically. Replaces a file that already has the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Also succeeds if it does not exist: an operator may have deleted it.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all creations, renames and removals of files durable.
    fn sync_dir(&self) -> io::Result<()>;
}

/// Reads a whole file into memory.
pub(super) fn read_whole<F: ReadFiles>(files: &F, name: &str) -> Result<Vec<u8>, StorageError> {
    let read = || -> io::Result<Vec<u8>> {
        let file = files.open(name)?;
        file.read_vec_at(0, files.len(&file)?)
    };
    read().doing(|| format!("read {}", files.describe(name)))
}

/// Creates a file of `len` bytes that starts with `bytes`, and syncs it. After an error, the call
/// can be repeated.
pub(crate) fn write_new<F: FileSystem>(
    files: &F,
    name: &str,
    len: u64,
    bytes: &[u8],
) -> io::Result<F::File> {
    let file = create_or_replace(files, name, len)?;
    files.write_at(&file, 0, bytes)?;
    files.sync(&file)?;
    Ok(file)
}

/// Creates or replaces a file atomically and durably.
pub(super) fn replace<F: FileSystem>(
    files: &F,
    name: &str,
    bytes: &[u8],
) -> Result<(), StorageError> {
    let temporary = file_names::temporary(name);
    let doing = || format!("write {}", files.describe(name));
    write_new(files, &temporary, bytes.len() as u64, bytes)
        .map(drop)
        .and_then(|()| files.rename(&temporary, name))
        .retryable(doing)?;
    files.sync_dir().doing(doing)
}

/// Frees the space of a finished file after the position `end`. Errors are ignored, because they
/// only cost disk space.
pub(super) fn free_space_after<F: FileSystem>(files: &F, name: &str, end: u64) {
    let _ = files.open(name).and_then(|file| files.set_len(&file, end));
}

/// Removes a file while it is open, so that another thread frees its space (`os_file`).
pub(super) fn remove_lazily<F: FileSystem>(files: &F, name: &str) -> io::Result<()> {
    let _open = files.open(name);
    files.remove(name)
}

/// Creates a file of `len` bytes. Replaces an incomplete file of an earlier attempt.
pub(super) fn create_or_replace<F: FileSystem>(
    files: &F,
    name: &str,
    len: u64,
) -> io::Result<F::File> {
    match files.create(name, len) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            files.remove(name)?;
            files.create(name, len)
        }
        result => result,
    }
}
