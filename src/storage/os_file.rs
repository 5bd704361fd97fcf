//! An open file of the operating system.
//!
//! The system frees the space of a removed file when its last handle is closed. For a snapshot of
//! 1 GB, this takes some hundred milliseconds, in which a node would send no heartbeats or write no
//! entries. Large files without a name are therefore closed in another thread.

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::sync::Arc;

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
pub(super) struct FileCloser {
    /// The files that wait for the thread. `None` if there is no thread.
    queue: Arc<Mutex<Option<Vec<File>>>>,
}

impl FileCloser {
    fn close(&self, file: File) {
        let mut queue = self.queue.lock();
        let has_thread = queue.is_some();
        queue.get_or_insert_default().push(file);
        drop(queue);
        if !has_thread {
            let (closer, name) = (self.clone(), "kontiki-close".to_string());
            if std::thread::Builder::new().name(name).spawn(move || closer.run()).is_err() {
                self.run();
            }
        }
    }

    /// Closes files until the queue is empty.
    fn run(&self) {
        loop {
            let mut queue = self.queue.lock();
            let Some(file) = queue.as_mut().and_then(Vec::pop) else {
                *queue = None;
                return;
            };
            drop(queue);
            drop(file);
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_large_removed_files_are_closed_in_another_thread() {
        let path = std::env::temp_dir().join(format!("kontiki-{}-closer", std::process::id()));
        // The closer acts as if its thread were busy, so the files stay in the queue.
        let closer = FileCloser { queue: Arc::new(Mutex::new(Some(Vec::new()))) };
        let queued_after_drop = |length: u64, is_removed: bool| {
            let file = OsFile::new(File::create(&path).unwrap(), &closer);
            file.set_len(length).unwrap();
            if is_removed {
                std::fs::remove_file(&path).unwrap();
            }
            drop(file);
            closer.queue.lock().as_ref().map(Vec::len)
        };
        assert_eq!(queued_after_drop(LARGE_BYTES, false), Some(0));
        assert_eq!(queued_after_drop(LARGE_BYTES - 1, true), Some(0));
        assert_eq!(queued_after_drop(LARGE_BYTES, true), Some(1));
        closer.run();
        assert!(closer.queue.lock().is_none(), "the next file needs a new thread");
    }
}
