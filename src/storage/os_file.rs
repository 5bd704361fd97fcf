//! An open file of the operating system.
//!
//! The system frees the space of a removed file when its last handle is closed. For a snapshot of
//! 1 GB, this takes some hundred milliseconds, in which a node would send no heartbeats or write no
//! entries. Large files without a name are therefore closed in another thread.

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use crate::snapshot_data::ReadAt;

/// Removed files of at least this length are closed in another thread, in bytes.
#[cfg(unix)]
const LARGE_BYTES: u64 = 8 << 20;

/// A file that can be dropped quickly in any thread.
pub(crate) struct OsFile {
    /// `None` only during `drop`.
    file: Option<File>,
    closer: FileCloser,
}

impl OsFile {
    pub(super) fn new(file: File, closer: &FileCloser) -> OsFile {
        OsFile { file: Some(file), closer: closer.clone() }
    }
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
        if let Some(file) = self.file.take().filter(is_slow_to_close) {
            self.closer.close(file);
        }
    }
}

#[cfg(unix)]
fn is_slow_to_close(file: &File) -> bool {
    use std::os::unix::fs::MetadataExt;

    file.metadata().is_ok_and(|metadata| metadata.nlink() == 0 && metadata.len() >= LARGE_BYTES)
}

/// Other systems do not report whether a file was removed.
#[cfg(not(unix))]
fn is_slow_to_close(_: &File) -> bool {
    false
}

/// Closes files in a thread that exists only while there are any. Clones share the thread.
#[derive(Clone, Default)]
pub(super) struct FileCloser(Arc<Mutex<CloserState>>);

#[derive(Default)]
struct CloserState {
    files: Vec<File>,
    /// Whether the thread will look at `files` again.
    is_running: bool,
    thread: Option<JoinHandle<()>>,
}

impl FileCloser {
    /// Closes the file soon, or now if the system cannot create a thread.
    fn close(&self, file: File) {
        let mut state = self.0.lock();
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
            drop(file);
        }
    }

    fn next_file(&self) -> Option<File> {
        let mut state = self.0.lock();
        let file = state.files.pop();
        state.is_running = file.is_some();
        file
    }

    /// Blocks until all queued files are closed.
    pub(super) fn wait(&self) {
        let thread = self.0.lock().thread.take();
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
        let closer = FileCloser::default();
        closer.0.lock().is_running = true;
        let queued_after_drop = |length: u64, is_removed: bool| {
            let file = OsFile::new(File::create(&path).unwrap(), &closer);
            file.set_len(length).unwrap();
            if is_removed {
                std::fs::remove_file(&path).unwrap();
            }
            drop(file);
            closer.0.lock().files.len()
        };
        assert_eq!(queued_after_drop(LARGE_BYTES, false), 0);
        assert_eq!(queued_after_drop(LARGE_BYTES - 1, true), 0);
        assert_eq!(queued_after_drop(LARGE_BYTES, true), 1);
        // The next file starts a thread, which closes both.
        closer.0.lock().is_running = false;
        queued_after_drop(LARGE_BYTES, true);
        closer.wait();
        let state = closer.0.lock();
        assert!(state.files.is_empty() && !state.is_running);
    }
}
