//! Remembers that the storage of a state machine is older than the log of its node.
//!
//! Such a state belongs to another log, or to none that this node can check. Its index says nothing,
//! so a snapshot must replace it. The node may crash after it has installed this snapshot, and before
//! the restore is complete. An empty file therefore names the index, until the state has another one.

use crate::raft::PersistedState;
use crate::types::ids::Index;

use super::error::{IoContext, StorageError};
use super::fs::{FileSystem, write_new};

const PREFIX: &str = "foreign-state-";

/// Returns whether a state machine may be older than a log in memory: the log is empty, or a snapshot
/// of the leader has replaced it.
pub(crate) fn is_foreign_in_memory(saved: &PersistedState) -> bool {
    let snapshot = saved.snapshot.as_ref();
    saved.log.is_empty() || snapshot.is_some_and(|it| !saved.log.contains(it.id.index))
}

/// Returns whether a state machine that has applied this entry is older than the log. The answer is
/// durable.
pub(crate) fn is_foreign<F: FileSystem>(
    files: &F,
    saved: &PersistedState,
    applied: Index,
) -> Result<bool, StorageError> {
    let own_name = format!("{PREFIX}{applied}");
    let check = || {
        let mut is_foreign = applied > Index(0) && saved.log.is_empty();
        if is_foreign {
            write_new(files, &own_name, 0, &[])?;
            files.sync_dir()?;
        }
        for name in files.list()?.iter().filter(|name| name.starts_with(PREFIX)) {
            match *name == own_name {
                true => is_foreign = true,
                false => files.remove(name)?,
            }
        }
        Ok(is_foreign)
    };
    check().retryable(|| format!("update {}", files.describe(&own_name)))
}
