//! Counts the syncs of the log. One write can need many of them, so the count shows that a slow
//! disk still works (`cluster::stalls`).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::fs::{FileSystem, ReadFiles};

/// The number of successful syncs. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SyncCounter(Arc<AtomicU64>);

impl SyncCounter {
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Passes all operations to `inner`, and counts the syncs of files and of the directory.
#[derive(Clone)]
pub(super) struct CountingFiles<F> {
    pub(super) inner: F,
    pub(super) syncs: SyncCounter,
    pub(super) is_paused: bool,
}

impl<F> CountingFiles<F> {
    pub(super) fn new(inner: F) -> CountingFiles<F> {
        CountingFiles { inner, syncs: SyncCounter::default(), is_paused: false }
    }

    fn count_sync(&self) {
        if !self.is_paused {
            self.syncs.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl<F: ReadFiles> ReadFiles for CountingFiles<F> {
    type File = F::File;

    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn open(&self, name: &str) -> io::Result<F::File> {
        self.inner.open(name)
    }

    fn len(&self, file: &F::File) -> io::Result<u64> {
        self.inner.len(file)
    }

    fn describe(&self, name: &str) -> String {
        self.inner.describe(name)
    }
}

impl<F: FileSystem> FileSystem for CountingFiles<F> {
    fn create(&self, name: &str, len: u64) -> io::Result<F::File> {
        self.inner.create(name, len)
    }

    fn write_at(&self, file: &F::File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.inner.write_at(file, offset, bytes)
    }

    fn set_len(&self, file: &F::File, len: u64) -> io::Result<()> {
        self.inner.set_len(file, len)
    }

    fn sync(&self, file: &F::File) -> io::Result<()> {
        self.inner.sync(file).map(|()| self.count_sync())
    }

    fn is_in_place(&self, file: &F::File, name: &str, len: u64) -> bool {
        self.inner.is_in_place(file, name, len)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.inner.sync_dir().map(|()| self.count_sync())
    }
}
