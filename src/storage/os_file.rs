//! An open file of the operating system.
//!
//! The system frees the space of a removed file when its last handle is closed. For a snapshot of
//! 1 GB, this takes some hundred milliseconds, in which a node would send no heartbeats or write no
//! entries. Large files without a name are therefore closed in another thread.
//!
//! Freeing that much space at once also keeps the disk busy, and delays the syncs of the log. So the
//! thread first shortens the file in steps, with a pause after each one. This is only safe if the
//! file has no other reader, such as `export`. Each handle therefore holds a shared lock, and the
//! thread shortens a file only if it gets the exclusive lock.

use std::fs::{File, TryLockError};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::snapshot_data::ReadAt;

/// Removed files of at least this length are closed in another thread, in bytes.
const LARGE_BYTES: u64 = 8 << 20;
/// Number of bytes that are freed in one step.
const STEP_BYTES: u64 = 16 << 20;
/// The pause after a step is this many times as long as the step, and at least `MIN_PAUSE`. Some file
/// systems do the slow part of a step later, during the next sync.
const PAUSE_PER_STEP: u32 = 2;
const MIN_PAUSE: Duration = Duration::from_millis(5);

/// A file that can be dropped quickly in any thread.
pub(crate) struct OsFile {
    /// `None` only during `drop`.
    file: Option<File>,
    /// `None` if the system does not report when the file is removed.
    closer: Option<FileCloser>,
}

impl OsFile {
    /// Wraps a file that was just opened by its name.
    pub(super) fn new(file: File, closer: &FileCloser) -> io::Result<OsFile> {
        lock_for_reading(&file)?;
        // Some file systems report 0 links for all files.
        let has_name = link_count(&file).is_some_and(|count| count > 0);
        Ok(OsFile { file: Some(file), closer: has_name.then(|| closer.clone()) })
    }

    fn is_slow_to_close(&self) -> bool {
        link_count(self) == Some(0) && self.metadata().is_ok_and(|file| file.len() >= LARGE_BYTES)
    }
}

/// Prevents a node from shortening this file after it has removed it. Returns `NotFound` if the node
/// has already started. If the file system has no locks, no node shortens files.
pub(super) fn lock_for_reading(file: &File) -> io::Result<()> {
    // On other systems, a lock would prevent writes.
    match cfg!(unix).then(|| file.try_lock_shared()) {
        Some(Err(TryLockError::WouldBlock)) if link_count(file) == Some(0) => {
            Err(io::ErrorKind::NotFound.into())
        }
        _ => Ok(()),
    }
}

/// Returns the number of names of a file, if the system reports it.
#[cfg(unix)]
fn link_count(file: &File) -> Option<u64> {
    file.metadata().ok().map(|metadata| std::os::unix::fs::MetadataExt::nlink(&metadata))
}

#[cfg(not(unix))]
fn link_count(_: &File) -> Option<u64> {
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
}

impl Drop for OsFile {
    fn drop(&mut self) {
        if let Some(closer) = self.closer.take().filter(|_| self.is_slow_to_close()) {
            self.file.take().into_iter().for_each(|file| closer.close(file));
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
    files: Vec<File>,
    /// Whether the thread will look at `files` again.
    is_running: bool,
    /// Whether the node has stopped, so that its syncs need no protection any more.
    is_awaited: bool,
    thread: Option<JoinHandle<()>>,
}

impl FileCloser {
    pub(super) fn new(dir: &Path) -> FileCloser {
        FileCloser { dir: Arc::new(dir.to_path_buf()), state: Arc::default() }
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

    /// Frees all but the last step of a removed file, unless it has another reader.
    fn shorten(&self, file: &File) -> io::Result<()> {
        let mut length = file.metadata()?.len();
        if length <= STEP_BYTES {
            return Ok(());
        }
        file.try_lock()?;
        // Otherwise a power failure could bring the file back, without its end.
        File::open(&*self.dir)?.sync_all()?;
        while length > STEP_BYTES && !self.state.lock().is_awaited {
            let started = Instant::now();
            length -= STEP_BYTES;
            file.set_len(length)?;
            thread::sleep((PAUSE_PER_STEP * started.elapsed()).max(MIN_PAUSE));
        }
        Ok(())
    }

    fn next_file(&self) -> Option<File> {
        let mut state = self.state.lock();
        let file = state.files.pop();
        state.is_running = file.is_some();
        file
    }

    /// Blocks until all queued files are closed. From now on, the thread makes no pauses.
    pub(super) fn wait(&self) {
        let mut state = self.state.lock();
        state.is_awaited = true;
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
            let file = OsFile::new(File::create(&path).unwrap(), &closer).unwrap();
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
