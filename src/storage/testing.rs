//! Functions that only tests and the simulator use.

use crate::types::ids::{Index, NodeId};
use crate::types::log_entry::LogEntry;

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
    #[cfg(test)]
    pub(crate) fn open_sized(
        files: F,
        node_name: &str,
        new_node_id: NodeId,
        segment_bytes: u64,
    ) -> Result<(Wal<F>, Recovered), StorageError> {
        Wal::open_lean(
            files,
            node_name,
            new_node_id,
            segment_bytes,
            crate::raft::log::LOG_MEMORY_BYTES,
        )
    }

    /// Like `open_sized`, but the recovered log has only about `memory_bytes` in memory.
    pub(crate) fn open_lean(
        files: F,
        node_name: &str,
        new_node_id: NodeId,
        segment_bytes: u64,
        memory_bytes: usize,
    ) -> Result<(Wal<F>, Recovered), StorageError> {
        Wal::open_with(files, node_name, new_node_id, segment_bytes, memory_bytes, |_| Ok(()))
    }

    /// Reads all entries after `base`.
    pub(crate) fn read_after(&mut self, base: Index) -> Result<Vec<LogEntry>, StorageError> {
        let mut entries = Vec::new();
        loop {
            let next = self.read(Index(base.0 + 1 + entries.len() as u64))?;
            if next.is_empty() {
                return Ok(entries);
            }
            entries.extend(next);
        }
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
