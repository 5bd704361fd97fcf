//! Functions that only tests and the simulator use.

use crate::types::ids::NodeId;

use super::wal::Recovered;
use super::{FileSystem, SnapshotStore, SnapshotWriter, StorageError, Wal};

#[cfg(test)]
pub(crate) use super::inspect::describe_files;

impl<F: FileSystem> SnapshotStore<F> {
    pub(crate) fn writer(&self) -> &SnapshotWriter<F> {
        &self.writer
    }
}

impl<F: FileSystem> Wal<F> {
    /// Like `open`, with another full length of segments and without a check.
    pub(crate) fn open_sized(
        files: F,
        node_name: &str,
        new_node_id: NodeId,
        segment_bytes: u64,
    ) -> Result<(Wal<F>, Recovered), StorageError> {
        Wal::open_with(files, node_name, new_node_id, segment_bytes, |_| Ok(()))
    }
}

/// A temporary directory of the operating system, which is removed at the end.
#[cfg(test)]
pub(crate) struct TempDir(pub(crate) std::path::PathBuf);

#[cfg(test)]
impl TempDir {
    pub(crate) fn new(name: &str) -> TempDir {
        let path = std::env::temp_dir().join(format!("kontiki-{}-{name}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        TempDir(path)
    }
}

#[cfg(test)]
impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
