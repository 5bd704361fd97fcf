//! Marks a log as an export with which no node has started yet, and lets the first start replace
//! this log (`detach`).
//!
//! ```text
//!   rename the log to obsolete-* ─► write the new log ─► remove the marker ─► remove obsolete-*
//! ```
//!
//! The removal of the marker completes this. After an earlier crash, the next start writes the new
//! log again. The name of the marker contains the node id of the export, so that it never applies
//! to another log.

use crate::ids::NodeId;
use crate::raft::PersistedState;

use super::error::{IoContext, StorageError};
use super::fs::{FileSystem, ReadFiles};
use super::obsolete::{self, RenamedFiles};
use super::{node_file, recovery};

const PREFIX: &str = "exported-";

fn marker(node_id: NodeId) -> String {
    format!("{PREFIX}{node_id}")
}

/// Marks the log with this node id as an export, durably.
pub(crate) fn mark_export<F: FileSystem>(files: &F, node_id: NodeId) -> Result<(), StorageError> {
    let name = marker(node_id);
    let created = files.create(&name, 0).and_then(|file| files.sync(&file));
    created.and_then(|()| files.sync_dir()).doing(|| format!("create {}", files.describe(&name)))
}

/// Returns the marker that belongs to the log in `log`, if there is one in `files`.
fn marker_of(log: &impl ReadFiles, files: &impl ReadFiles) -> Result<Option<String>, StorageError> {
    let names = files.list().retryable(|| format!("list the directory {}", files.describe("")))?;
    if !names.iter().any(|name| name.starts_with(PREFIX)) || !recovery::list(log)?.has_node {
        return Ok(None);
    }
    let name = marker(node_file::read(log, None)?.node_id);
    Ok(names.contains(&name).then_some(name))
}

/// Returns whether the first start with an export has begun to replace it, but has not finished.
pub(super) fn is_being_replaced<F: ReadFiles>(files: &F) -> Result<bool, StorageError> {
    Ok(marker_of(&RenamedFiles(files), files)?.is_some())
}

/// Returns the state in the directory of the node `node_name` if it is an export. The directory
/// then has no log. Changes nothing if the export is damaged or belongs to another node.
pub(crate) fn set_export_aside<F: FileSystem>(
    files: &F,
    node_name: &str,
) -> Result<Option<PersistedState>, StorageError> {
    obsolete::finish_renames(files)?;
    if marker_of(files, files)?.is_some() {
        read_export(files, node_name)?;
        obsolete::rename_obsolete_log(files)?;
    } else if is_being_replaced(files)? {
        obsolete::remove_log(files, "")?;
    } else {
        return Ok(None);
    }
    read_export(&RenamedFiles(files), node_name).map(Some)
}

fn read_export<F: ReadFiles>(files: &F, node_name: &str) -> Result<PersistedState, StorageError> {
    let recovered = recovery::read(files, &recovery::list(files)?, Some(node_name))?;
    let saved = recovered.map(|recovered| recovered.saved);
    saved.filter(|saved| saved.members().is_some()).ok_or_else(|| StorageError::Unusable {
        file: files.describe(""),
        problem: "the export is incomplete".to_string(),
        remedy: "copy all of its files".to_string(),
    })
}

/// Removes an export that was set aside. The log that replaces it must be durable.
pub(crate) fn remove_export<F: FileSystem>(files: &F) -> Result<(), StorageError> {
    let Some(name) = marker_of(&RenamedFiles(files), files)? else { return Ok(()) };
    let removed = files.remove(&name).and_then(|()| files.sync_dir());
    removed.doing(|| format!("remove {}", files.describe(&name)))?;
    obsolete::remove_log(files, obsolete::PREFIX)
}
