//! An open file of the operating system.
//!
//! The system frees the space of a removed file when its last handle is closed. For a snapshot of
//! 1 GB, this takes some hundred milliseconds, in which a node would send no heartbeats or write no
//! entries. Large files without a name are therefore closed in another thread.
//!
//! Freeing that much space at once also keeps the disk busy, and delays the syncs of the log. So
//! the thread first shortens the file in steps, with a pause after each one. This is only safe if
//! the file has no other reader. The node counts its own handles, and other readers such as
//! `export` hold a shared lock. The node takes no lock before a file is removed, because a lock
//! prevents writes on some file systems.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::types::snapshot_data::ReadAt;

/// Removed files of at least this length are closed in another thread, in bytes.
const LARGE_BYTES: u64 = 8 << 20;
/// Number of bytes that are freed in one step.
const STEP_BYTES: u64 = 16 << 20;
/// The pause after a step is this many times as long as the step, and at least `MIN_PAUSE`. Some
/// file systems do the slow part of a step later, during the next sync.
const PAUSE_FACTOR: u32 = 2;
const MIN_PAUSE: Duration = Duration::from_millis(5);

/// The system's number of a file, which all its handles share.
type Inode = u64;

/// A file that can be dropped quickly in any thread.
pub(crate) struct OsFile {
    /// `None` only during `drop`.
    file: Option<File>,
    /// `None` if the system does not report when the file is removed.
    inode: Option<Inode>,
    closer: FileCloser,
}

impl OsFile {
    /// Wraps a file that was just opened by its name.
    pub(super) fn new(file: File, closer: &FileCloser) -> OsFile {
        // Some file systems report 0 names for all files.
        let inode = inode_and_names(&file).filter(|(_, names)| *names > 0).map(|(inode, _)| inode);
        if let Some(inode) = inode {
            *closer.state.lock().handles.entry(inode).or_default() += 1;
        }
        OsFile { file: Some(file), inode, closer: closer.clone() }
    }

    /// Returns whether `path` leads to this file, and the file has at least `len` bytes.
    pub(super) fn is_at(&self, path: &Path, len: u64) -> bool {
        match len_if_same(self, path) {
            Ok(found) => found.is_some_and(|found| found >= len),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            // Other errors, such as a lack of permissions, do not show that the file is gone.
            Err(_) => self.inode.is_none() || !is_removed(self),
        }
    }
}

/// Returns the length of the file at `path`, or `None` if that is another file than `file`.
///
/// Does not use `metadata`, which also reads the timestamps. Linux then updates them at the next
/// write, and this slows down the next sync.
#[cfg(target_os = "linux")]
fn len_if_same(file: &File, path: &Path) -> io::Result<Option<u64>> {
    use rustix::fs::{AtFlags, CWD, Statx, StatxFlags, statx};

    let own = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::INO)?;
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::INO | StatxFlags::SIZE)?;
    let id = |stat: &Statx| (stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino);
    Ok((id(&own) == id(&found)).then_some(found.stx_size))
}

/// Without inodes, a file cannot be distinguished from its copy.
#[cfg(not(target_os = "linux"))]
fn len_if_same(file: &File, path: &Path) -> io::Result<Option<u64>> {
    let (own, found) = (file.metadata()?, path.metadata()?);
    #[cfg(unix)]
    let id = |metadata: &std::fs::Metadata| {
        use std::os::unix::fs::MetadataExt;
        (metadata.dev(), metadata.ino())
    };
    #[cfg(not(unix))]
    let id = std::fs::Metadata::len;
    Ok((id(&own) == id(&found)).then_some(found.len()))
}

/// Locks a snapshot file, so that its node does not shorten it while the caller reads it. Returns
/// `NotFound` if the node is already shortening it. Ignores other errors: on a file system without
/// locks, nodes do not shorten files.
pub(super) fn lock_for_reading(file: &File) -> io::Result<()> {
    match file.try_lock_shared() {
        Err(TryLockError::WouldBlock) if is_removed(file) => Err(io::ErrorKind::NotFound.into()),
        _ => Ok(()),
    }
}

fn is_removed(file: &File) -> bool {
    inode_and_names(file).is_some_and(|(_, names)| names == 0)
}

/// Returns the inode of a file and the number of its names, if the system reports them.
#[cfg(unix)]
fn inode_and_names(file: &File) -> Option<(Inode, u64)> {
    use std::os::unix::fs::MetadataExt;

    file.metadata().ok().map(|metadata| (metadata.ino(), metadata.nlink()))
}

#[cfg(not(unix))]
fn inode_and_names(_: &File) -> Option<(Inode, u64)> {
    None
}

impl Deref for OsFile {
    type Target = File;

    fn deref(&self) -> &File {
        self.file.as_ref().expect("the file is open until it is dropped")
    }
}

impl ReadAt for OsFile {
    fn read_exact_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        File::read_exact_at(self, offset, buffer)
    }

    #[cfg(target_os = "linux")]
    fn release_cache(&self, offset: u64, length: u64) {
        use rustix::fs::{Advice, fadvise};

        // It is only a hint, so an error does no harm.
        let _ = fadvise(&**self, offset, std::num::NonZeroU64::new(length), Advice::DontNeed);
    }
}

impl Drop for OsFile {
    fn drop(&mut self) {
        let Some((inode, file)) = self.inode.zip(self.file.take()) else { return };
        let is_large = || file.metadata().is_ok_and(|metadata| metadata.len() >= LARGE_BYTES);
        // Check this first: a file that still has a name can get new handles.
        let is_removed = is_removed(&file);
        if self.closer.release(inode) && is_removed && is_large() {
            self.closer.close(file);
        }
    }
}

/// Closes the removed files of a directory in a thread that exists only while there are any. Clones
/// share the thread.
#[derive(Clone)]
pub(super) struct FileCloser {
    dir: Arc<PathBuf>,
    state: Arc<Mutex<CloserState>>,
}

#[derive(Default)]
struct CloserState {
    /// Number of open handles of each file.
    handles: BTreeMap<Inode, usize>,
    /// The files to close.
    files: Vec<File>,
    /// Whether the thread will look at `files` again.
    is_running: bool,
    /// After the node has stopped, freeing a file at once delays no syncs.
    has_node_stopped: bool,
    thread: Option<JoinHandle<()>>,
}

impl FileCloser {
    pub(super) fn new(dir: &Path) -> FileCloser {
        FileCloser { dir: Arc::new(dir.to_path_buf()), state: Arc::default() }
    }

    /// Records that a handle is dropped. Returns whether it was the last one of its file.
    fn release(&self, inode: Inode) -> bool {
        let handles = &mut self.state.lock().handles;
        let count = handles.get_mut(&inode).expect("the handle was counted");
        *count -= 1;
        *count == 0 && handles.remove(&inode).is_some()
    }

    /// Closes the file soon, or now if the system cannot create a thread.
    fn close(&self, file: File) {
        let mut state = self.state.lock();
        if !state.is_running {
            let (closer, name) = (self.clone(), "kontiki-close".to_string());
            let Ok(thread) = thread::Builder::new().name(name).spawn(move || closer.run()) else {
                return;
            };
            (state.is_running, state.thread) = (true, Some(thread));
        }
        state.files.push(file);
    }

    /// Closes files until none is left.
    fn run(&self) {
        while let Some(file) = self.next_file() {
            // After an error, closing the file frees the rest.
            let _ = self.shorten(&file);
        }
    }

    /// Shortens a removed file in steps, until at most `STEP_BYTES` are left. Fails if another
    /// program reads it.
    fn shorten(&self, file: &File) -> io::Result<()> {
        let mut length = file.metadata()?.len();
        if length <= STEP_BYTES {
            return Ok(());
        }
        file.try_lock()?;
        // Make the removal durable. Otherwise a power failure could restore the shortened file.
        File::open(&*self.dir)?.sync_all()?;
        while length > STEP_BYTES && !self.state.lock().has_node_stopped {
            let started = Instant::now();
            length -= STEP_BYTES;
            file.set_len(length)?;
            thread::sleep((PAUSE_FACTOR * started.elapsed()).max(MIN_PAUSE));
        }
        Ok(())
    }

    fn next_file(&self) -> Option<File> {
        let mut state = self.state.lock();
        let file = state.files.pop();
        state.is_running = file.is_some();
        file
    }

    /// Blocks until all queued files are closed. From now on, files are freed at once.
    pub(super) fn wait(&self) {
        let mut state = self.state.lock();
        state.has_node_stopped = true;
        let thread = state.thread.take();
        drop(state);
        let _ = thread.map(JoinHandle::join);
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_large_removed_files_are_closed_in_another_thread() {
        let path = std::env::temp_dir().join(format!("kontiki-{}-closer", std::process::id()));
        // The closer acts as if its thread were busy, so the files stay in the queue.
        let closer = FileCloser::new(&std::env::temp_dir());
        closer.state.lock().is_running = true;
        let queued_after_drop = |length: u64, is_removed: bool| {
            let file = OsFile::new(File::create(&path).unwrap(), &closer);
            file.set_len(length).unwrap();
            if is_removed {
                std::fs::remove_file(&path).unwrap();
            }
            drop(file);
            closer.state.lock().files.len()
        };
        assert_eq!(queued_after_drop(LARGE_BYTES, false), 0);
        assert_eq!(queued_after_drop(LARGE_BYTES - 1, true), 0);
        assert_eq!(queued_after_drop(LARGE_BYTES, true), 1);
        // The next file starts a thread, which closes both.
        closer.state.lock().is_running = false;
        queued_after_drop(LARGE_BYTES, true);
        closer.wait();
        let state = closer.state.lock();
        assert!(state.files.is_empty() && !state.is_running);
    }

    #[test]
    fn a_file_is_not_freed_while_the_node_has_another_handle() {
        let path = std::env::temp_dir().join(format!("kontiki-{}-handles", std::process::id()));
        let closer = FileCloser::new(&std::env::temp_dir());
        closer.state.lock().is_running = true;
        let [first, second] = [(); 2].map(|()| OsFile::new(File::create(&path).unwrap(), &closer));
        first.set_len(LARGE_BYTES).unwrap();
        std::fs::remove_file(&path).unwrap();
        drop(first);
        assert!(closer.state.lock().files.is_empty());
        drop(second);
        assert_eq!(closer.state.lock().files.len(), 1);
    }

    #[test]
    fn the_thread_shortens_a_removed_file_before_it_closes_it() {
        let path = std::env::temp_dir().join(format!("kontiki-{}-steps", std::process::id()));
        let closer = FileCloser::new(&std::env::temp_dir());
        let file = OsFile::new(File::create(&path).unwrap(), &closer);
        file.set_len(2 * STEP_BYTES + 1).unwrap();
        // This handle takes no lock.
        let observer = File::open(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        drop(file);
        let thread = closer.state.lock().thread.take();
        thread.expect("the thread has started").join().unwrap();
        assert_eq!(observer.metadata().unwrap().len(), 1);
    }

    /// `export` may still read a snapshot that the node has replaced.
    #[test]
    fn a_removed_file_is_shortened_only_if_it_has_no_other_reader() {
        let dir = std::env::temp_dir();
        let path = dir.join(format!("kontiki-{}-shortened", std::process::id()));
        let closer = FileCloser::new(&dir);
        let file = File::create(&path).unwrap();
        file.set_len(3 * STEP_BYTES + 1).unwrap();
        let [reader, late_reader] = [(); 2].map(|()| File::open(&path).unwrap());
        lock_for_reading(&reader).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(closer.shorten(&file).is_err());
        assert_eq!(reader.metadata().unwrap().len(), 3 * STEP_BYTES + 1);

        reader.unlock().unwrap();
        closer.shorten(&file).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 1);
        assert_eq!(lock_for_reading(&late_reader).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
