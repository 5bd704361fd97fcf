//! Files of the operating system, in a directory that is locked while a node uses it. `ReadOnlyDir`
//! reads the files without this lock.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::api::error::retry_interrupted;
use crate::types::snapshot_data::ReadAt;

use super::error::{IoContext, StorageError};
use super::file_names::{self, FileKind, LOCK_FILE, NODE_FILE};
use super::fs::{FileSystem, ReadFiles};
use super::os_file::{FileCloser, OsFile, lock_for_reading};

/// The files in the directory of a node. Clones share the lock, which is released with the last
/// one.
#[derive(Clone)]
pub(crate) struct OsFiles(Arc<LockedDir>);

struct LockedDir {
    path: PathBuf,
    /// The open directory, for syncing and locking it.
    dir: File,
    /// Kept open, because the system releases the lock when the file is closed.
    lock: File,
    /// Whether the file system can sync a directory.
    can_sync_dirs: bool,
    closer: FileCloser,
}

/// Unlocks the file explicitly. Closing it would not be enough while a child process is being
/// spawned, because the child has copies of all open files.
impl Drop for LockedDir {
    fn drop(&mut self) {
        self.closer.wait();
        let _ = self.dir.unlock();
        let _ = self.lock.unlock();
    }
}

impl OsFiles {
    /// Opens and locks the directory. Creates it if it does not exist.
    pub(crate) fn new(dir: &Path) -> Result<OsFiles, StorageError> {
        let explain = |error| explain_owner(error, &dir.join(LOCK_FILE));
        create_dirs(dir)
            .map_err(explain)
            .doing(|| format!("create the directory {}", dir.display()))?;
        let dir_handle = open_dir(dir)
            .map_err(explain)
            .doing(|| format!("open the directory {}", dir.display()))?;
        let path = dir.join(LOCK_FILE);
        let opened = private_file().create(true).truncate(false).write(true).open(&path);
        let lock = opened.map_err(explain).doing(|| format!("open {}", path.display()))?;
        let try_lock = || {
            lock.try_lock().and_then(|()| lock_dir(&dir_handle)).map_err(|error| match error {
                TryLockError::WouldBlock => {
                    let reason =
                        "it is used by another process, or by another node in this process";
                    io::Error::new(io::ErrorKind::ResourceBusy, reason)
                }
                TryLockError::Error(error) => error,
            })
        };
        retry_interrupted(try_lock).doing(|| format!("lock the directory {}", dir.display()))?;
        let can_sync_dirs =
            sync_dir(&dir_handle).doing(|| format!("sync the directory {}", dir.display()))?;
        Ok(OsFiles(Arc::new(LockedDir {
            path: dir.to_path_buf(),
            dir: dir_handle,
            lock,
            can_sync_dirs,
            closer: FileCloser::new(dir),
        })))
    }

    /// Returns whether the file system can sync a directory. If not, a power failure may undo the
    /// creation and renaming of files.
    pub(crate) fn can_sync_dirs(&self) -> bool {
        self.0.can_sync_dirs
    }

    /// Removes all files except for the lock.
    pub(crate) fn remove_all(&self) -> io::Result<()> {
        let mut names = self.list()?;
        names.retain(|name| name != LOCK_FILE);
        names.iter().try_for_each(|name| self.remove(name))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path.join(name)
    }
}

/// Adds the owner and the remedy to a denied access, as after a restore by root. The cause is the last
/// part of the path that this process can see.
fn explain_owner(error: io::Error, path: &Path) -> io::Error {
    #[cfg(unix)]
    if error.kind() == ErrorKind::PermissionDenied
        && let Some((path, found)) = path.ancestors().find_map(|it| Some((it, it.metadata().ok()?)))
    {
        let (owner, user) =
            (std::os::unix::fs::MetadataExt::uid(&found), rustix::process::geteuid());
        if owner != user.as_raw() {
            let (path, user) = (path.display(), user.as_raw());
            let text = format!(
                "{error}. {path} belongs to the user {owner}, and this process runs as {user}; give it \
                 its directory and all files in it with `chown -R {user} DIRECTORY`"
            );
            return io::Error::new(error.kind(), text);
        }
    }
    let _ = path;
    error
}

/// Locks the directory itself, if the system supports it. Otherwise a second process could start
/// after somebody has deleted the lock file. That file is still needed on network file systems.
fn lock_dir(dir: &File) -> Result<(), TryLockError> {
    match cfg!(unix) && matches!(dir.try_lock(), Err(TryLockError::WouldBlock)) {
        true => Err(TryLockError::WouldBlock),
        false => Ok(()),
    }
}

/// Windows can deny the replacement or removal of a file while it is open. Turns this error into a
/// shortage, so that the node tries again.
fn retryable_if_open(error: io::Error, path: &Path) -> io::Error {
    if cfg!(windows) && error.kind() == ErrorKind::PermissionDenied && !path.is_dir() {
        let text = format!("{error}; another program may have the file open");
        return io::Error::new(ErrorKind::WouldBlock, text);
    }
    error
}

/// Returns options with which only the owner can access a new file. A log contains all data of the
/// program. On Windows, the file inherits the rights of its directory.
fn private_file() -> OpenOptions {
    #[cfg_attr(not(unix), allow(unused_mut))]
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Like `private_file`, for a new directory.
fn private_dir() -> DirBuilder {
    #[cfg_attr(not(unix), allow(unused_mut))]
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
}

/// Creates the directory and its parents. Syncs the parent of each new directory, because a power
/// failure could otherwise remove the directory with the log. If there is no log yet, an existing
/// directory counts as new: the previous start may have ended before it synced the parent.
fn create_dirs(dir: &Path) -> io::Result<()> {
    if dir.join(NODE_FILE).is_file() {
        return Ok(());
    }
    let is_new = !retry_interrupted(|| dir.try_exists())?;
    if is_new {
        dir.parent().filter(|parent| !parent.as_os_str().is_empty()).map_or(Ok(()), create_dirs)?;
        retry_interrupted(|| private_dir().recursive(true).create(dir))?;
    }
    let result = sync_parent(dir);
    match result.as_ref().map_err(io::Error::kind) {
        // This program cannot have created the directory.
        Err(ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) if !is_new => Ok(()),
        _ => result,
    }
}

/// Makes the name of a directory durable, if the file system supports it.
pub(crate) fn sync_parent(dir: &Path) -> io::Result<()> {
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    sync_dir(&open_dir(parent)?).map(drop)
}

#[cfg(unix)]
fn open_dir(dir: &Path) -> io::Result<File> {
    File::open(dir)
}

/// Windows syncs only handles with a right to write. The right to add a subdirectory is enough, and
/// the program has it even in a parent directory in which it may create no files.
#[cfg(windows)]
fn open_dir(dir: &Path) -> io::Result<File> {
    use std::os::windows::fs::OpenOptionsExt;

    const FILE_ADD_SUBDIRECTORY: u32 = 4;
    /// Required for directories.
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
    OpenOptions::new()
        .access_mode(FILE_ADD_SUBDIRECTORY)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS)
        .open(dir)
}

/// Syncs the names in a directory. Returns false if the file system cannot do that.
fn sync_dir(dir: &File) -> io::Result<bool> {
    match dir.sync_all() {
        Err(error) if is_unsupported(&error) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Returns whether this error means that the file system cannot sync directories. CIFS and
/// VirtualBox return `EINVAL`, NetBSD returns `EBADF`, and others return `ENOTSUP`.
#[cfg(unix)]
fn is_unsupported(error: &io::Error) -> bool {
    const EBADF: i32 = 9;
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
        || error.raw_os_error() == Some(EBADF)
}

/// Returns whether this error means that the file system cannot sync directories, as on some
/// network shares.
#[cfg(windows)]
fn is_unsupported(error: &io::Error) -> bool {
    const INVALID_FUNCTION: i32 = 1;
    const NOT_SUPPORTED: i32 = 50;
    matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::PermissionDenied)
        || matches!(error.raw_os_error(), Some(INVALID_FUNCTION | NOT_SUPPORTED))
}

/// Sets the length of a new file and allocates its disk space.
#[cfg(target_os = "linux")]
fn allocate(file: &File, len: u64) -> io::Result<()> {
    use rustix::fs::FallocateFlags;

    if len == 0 {
        return Ok(());
    }
    let fallocate = || Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len)?);
    let result = retry_interrupted(fallocate);
    match result.as_ref().map_err(io::Error::kind) {
        // Some file systems do not support this call, and some sandboxes deny it.
        Err(ErrorKind::Unsupported | ErrorKind::InvalidInput | ErrorKind::PermissionDenied) => {
            write_zeros(file, len)
        }
        _ => result,
    }
}

#[cfg(not(target_os = "linux"))]
fn allocate(file: &File, len: u64) -> io::Result<()> {
    write_zeros(file, len)
}

fn write_zeros(file: &File, len: u64) -> io::Result<()> {
    let zeros = vec![0; len.min(1 << 20) as usize];
    let mut at = 0;
    while at < len {
        let count = (len - at).min(zeros.len() as u64);
        write_all_at(file, at, &zeros[..count as usize])?;
        at += count;
    }
    Ok(())
}

#[cfg(unix)]
fn write_all_at(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    std::os::unix::fs::FileExt::write_all_at(file, bytes, offset)
}

impl ReadAt for File {
    #[cfg(unix)]
    fn read_exact_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(self, buffer, offset)
    }

    #[cfg(windows)]
    fn read_exact_at(&self, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            match std::os::windows::fs::FileExt::seek_read(self, buffer, offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => (offset, buffer) = (offset + count as u64, &mut buffer[count..]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Each file is written by only one thread, so its position can be changed.
#[cfg(not(unix))]
fn write_all_at(mut file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    use io::{Seek, Write};
    file.seek(io::SeekFrom::Start(offset))?;
    file.write_all(bytes)
}

impl ReadFiles for OsFiles {
    type File = OsFile;

    fn list(&self) -> io::Result<Vec<String>> {
        list(&self.0.path)
    }

    fn open(&self, name: &str) -> io::Result<OsFile> {
        let file = OpenOptions::new().read(true).write(true).open(self.path(name))?;
        Ok(OsFile::new(file, &self.0.closer))
    }

    fn len(&self, file: &OsFile) -> io::Result<u64> {
        Ok(retry_interrupted(|| file.metadata())?.len())
    }

    fn describe(&self, name: &str) -> String {
        describe(&self.0.path, name)
    }
}

impl FileSystem for OsFiles {
    fn create(&self, name: &str, len: u64) -> io::Result<OsFile> {
        let path = self.path(name);
        let file = private_file().read(true).write(true).create_new(true).open(&path)?;
        match allocate(&file, len) {
            Ok(()) => Ok(OsFile::new(file, &self.0.closer)),
            Err(error) => {
                // Free the space that was already allocated.
                let _ = retry_interrupted(|| fs::remove_file(&path));
                Err(error)
            }
        }
    }

    fn write_at(&self, file: &OsFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        write_all_at(file, offset, bytes)
    }

    fn set_len(&self, file: &OsFile, len: u64) -> io::Result<()> {
        file.set_len(len)
    }

    /// Also makes the length and the block allocation durable, but not the timestamps.
    fn sync(&self, file: &OsFile) -> io::Result<()> {
        file.sync_data()
    }

    fn is_in_place(&self, file: &OsFile, name: &str, len: u64) -> bool {
        file.is_at(&self.path(name), len)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (from, to) = (self.path(from), self.path(to));
        retry_interrupted(|| fs::rename(&from, &to)).map_err(|error| retryable_if_open(error, &to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        match retry_interrupted(|| fs::remove_file(&path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(|error| retryable_if_open(error, &path)),
        }
    }

    /// Succeeds without any effect if the file system cannot sync a directory.
    fn sync_dir(&self) -> io::Result<()> {
        if self.0.can_sync_dirs { sync_dir(&self.0.dir).map(drop) } else { Ok(()) }
    }
}

/// Read-only access to a directory whose node may be running.
pub(super) struct ReadOnlyDir(pub(super) PathBuf);

impl ReadFiles for ReadOnlyDir {
    type File = File;

    fn list(&self) -> io::Result<Vec<String>> {
        list(&self.0)
    }

    fn open(&self, name: &str) -> io::Result<File> {
        let file = File::open(self.0.join(name))?;
        if matches!(file_names::kind(name), Some(FileKind::Snapshot(..))) {
            lock_for_reading(&file)?;
        }
        Ok(file)
    }

    fn len(&self, file: &File) -> io::Result<u64> {
        Ok(retry_interrupted(|| file.metadata())?.len())
    }

    fn describe(&self, name: &str) -> String {
        describe(&self.0, name)
    }
}

/// Returns the names of the files. Names that are not UTF-8 do not belong to the storage.
fn list(dir: &Path) -> io::Result<Vec<String>> {
    retry_interrupted(|| {
        let mut names = Vec::new();
        for item in fs::read_dir(dir)? {
            names.extend(item?.file_name().into_string());
        }
        Ok(names)
    })
}

fn describe(dir: &Path, name: &str) -> String {
    match name {
        "" => dir.display().to_string(),
        name => dir.join(name).display().to_string(),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    /// On SMB, a lock prevents writes. So only other readers lock files, and only complete
    /// snapshots.
    #[test]
    fn only_readers_of_snapshots_take_locks() {
        let dir = std::env::temp_dir().join(format!("kontiki-{}-readers", std::process::id()));
        let files = OsFiles::new(&dir).unwrap();
        let is_locked = |name: &str| File::open(dir.join(name)).unwrap().try_lock().is_err();
        let snapshot =
            file_names::snapshot(crate::types::ids::Index(1), crate::types::ids::Term(1));
        for (name, is_snapshot) in [(snapshot, true), (file_names::segment(1), false)] {
            let _own = files.create(&name, 0).unwrap();
            let _reader = ReadOnlyDir(dir.clone()).open(&name).unwrap();
            assert_eq!(is_locked(&name), is_snapshot, "{name}");
        }
        drop(files);
        fs::remove_dir_all(&dir).unwrap();
    }

    /// A snapshot can be that long, also on a 32-bit system.
    #[test]
    #[cfg(target_os = "linux")]
    fn files_can_be_longer_than_4_gib() {
        let dir = std::env::temp_dir().join(format!("kontiki-{}-long", std::process::id()));
        let files = OsFiles::new(&dir).unwrap();
        // On Linux, the file is sparse, so it needs little space.
        files.write_at(&files.create("long", 0).unwrap(), 5 << 30, b"end").unwrap();
        let (file, mut read) = (files.open("long").unwrap(), [0; 3]);
        file.read_exact_at(5 << 30, &mut read).unwrap();
        assert_eq!((&read, files.len(&file).unwrap()), (b"end", (5 << 30) + 3));
        assert!(files.is_in_place(&file, "long", (5 << 30) + 3));
        drop((file, files));
        fs::remove_dir_all(&dir).unwrap();
    }

    /// A child process has copies of all open files until it starts its program.
    #[test]
    fn copies_of_the_handles_do_not_keep_the_directory_locked() {
        let dir = std::env::temp_dir().join(format!("kontiki-{}-copies", std::process::id()));
        let files = OsFiles::new(&dir).unwrap();
        let _copies = [&files.0.dir, &files.0.lock].map(|file| file.try_clone().unwrap());
        drop(files);
        drop(OsFiles::new(&dir).unwrap());
        fs::remove_dir_all(&dir).unwrap();
    }

    /// Pitfall directory-sync-unsupported: a disk error during the sync of a directory is not
    /// mistaken for an unsupported operation.
    #[test]
    fn only_an_unsupported_directory_sync_is_ignored() {
        const EIO: i32 = 5;
        const ENOSPC: i32 = 28;
        const EBADF: i32 = 9;
        const EINVAL: i32 = 22;
        for (number, expected) in [(EIO, false), (ENOSPC, false), (EBADF, true), (EINVAL, true)] {
            assert_eq!(is_unsupported(&io::Error::from_raw_os_error(number)), expected, "{number}");
        }
    }
}
