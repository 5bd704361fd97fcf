//! Marks a log as an export that no node has used yet, and replaces it by a copy with other ids
//! (`detach`).
//!
//! ```text
//!   1. write the copy as restoring-*
//!   2. rename restoring-node to restored-<id>: the copy is complete
//!   3. rename the other files of the copy to their final names
//!   4. rename restored-<id> to node
//! ```
//!
//! The mark is in the file `node`, so no usable copy of an export can lack it. The export stays
//! intact until the copy is complete. After a crash, the next start writes the copy again if the
//! export is still intact, and otherwise completes the renames. So an operator may copy the missing
//! files of the export into the directory again, or all of them.
//!
//! `<id>` is the node id of the export, so that the copy never replaces another log.

use crate::raft::PersistedState;
use crate::types::ids::NodeId;

use super::error::{IoContext, StorageError};
use super::file_names::{self, NODE_FILE};
use super::format::Manifest;
use super::fs::{FileSystem, ReadFiles};
use super::prefixed_fs::PrefixedFiles;
use super::{node_file, recovery};

/// Prefix of the file `node` of a complete copy.
const RESTORED: &str = "restored-";
/// Prefix of the files of the copy.
const COPY: &str = "restoring-";

/// How far the replacement of an export has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExportStage {
    Intact(NodeId),
    Copied(NodeId),
}

/// Marks the log as an export, durably.
pub(crate) fn mark_export<F: FileSystem>(files: &F) -> Result<(), StorageError> {
    node_file::write(files, &Manifest { is_export: true, ..node_file::read(files, None)? })
}

/// Returns `None` if the log in this directory is not an export.
pub(super) fn stage<F: ReadFiles>(files: &F) -> Result<Option<ExportStage>, StorageError> {
    let names = files.list().retryable(|| format!("list the directory {}", files.describe("")))?;
    if !names.iter().any(|name| name == NODE_FILE) {
        return Ok(None);
    }
    let Manifest { node_id, is_export, .. } = node_file::read(files, None)?;
    if !is_export {
        return Ok(None);
    }
    if !names.contains(&restored_name(node_id)) {
        return Ok(Some(ExportStage::Intact(node_id)));
    }
    match read_export(files, None) {
        Ok(_) => Ok(Some(ExportStage::Intact(node_id))),
        // Only the contents of the files show that the renames have started.
        Err(error @ (StorageError::Io { .. } | StorageError::Shortage { .. })) => Err(error),
        Err(_) => Ok(Some(ExportStage::Copied(node_id))),
    }
}

/// Fails if the directory contains files of both an export and its copy, or if this is unknown.
pub(crate) fn check_not_replacing<F: ReadFiles>(files: &F) -> Result<(), StorageError> {
    let Some(ExportStage::Copied(_)) = stage(files)? else { return Ok(()) };
    Err(StorageError::Unusable {
        file: files.describe(""),
        problem: "the restore of this export is not complete".to_string(),
        remedy: "start the node to complete it".to_string(),
    })
}

/// Replaces the log of the node `node_name` if it is an export, and returns whether it was one.
/// `write_copy` gets the exported state, and must write a durable log to the given files. If the
/// export is damaged or belongs to another node, or if `write_copy` fails, the export stays intact.
pub(crate) fn replace_export<F: FileSystem, E: From<StorageError>>(
    files: &F,
    node_name: &str,
    write_copy: impl FnOnce(PrefixedFiles<F>, PersistedState) -> Result<(), E>,
) -> Result<bool, E> {
    let copy = PrefixedFiles { files: files.clone(), prefix: COPY };
    let doing = || format!("replace the export in {}", files.describe(""));
    let Some(stage) = stage(files)? else { return Ok(false) };
    let (ExportStage::Intact(node_id) | ExportStage::Copied(node_id)) = stage;
    let restored = restored_name(node_id);
    if stage == ExportStage::Intact(node_id) {
        let state = read_export(files, Some(node_name))?;
        // An earlier copy must stop counting as complete before its files are removed.
        if files.list().doing(doing)?.contains(&restored) {
            files.remove(&restored).and_then(|()| files.sync_dir()).doing(doing)?;
        }
        let remove_copy = || log_files(&copy)?.iter().try_for_each(|name| copy.remove(name));
        remove_copy().and_then(|()| files.sync_dir()).doing(doing)?;
        // After an error, the incomplete copy would keep a full disk full.
        write_copy(copy.clone(), state).inspect_err(|_| drop(remove_copy()))?;
        files.rename(&copy.full_name(NODE_FILE), &restored).doing(doing)?;
    }
    // The last rename must be durable before the first file of the export is replaced.
    files.sync_dir().doing(doing)?;
    let newest_segment = node_file::read_from(files, &restored, Some(node_name))?.newest_segment;
    // The snapshot and all other segments are replaced by files of the same name.
    for number in recovery::list(files)?.segments.into_iter().filter(|it| *it > newest_segment) {
        files.remove(&file_names::segment(number)).doing(doing)?;
    }
    for name in log_files(&copy).doing(doing)? {
        files.rename(&copy.full_name(&name), &name).doing(doing)?;
    }
    files
        .sync_dir()
        .and_then(|()| files.rename(&restored, NODE_FILE))
        .and_then(|()| files.sync_dir())
        .doing(doing)?;
    Ok(true)
}

fn restored_name(export: NodeId) -> String {
    format!("{RESTORED}{export}")
}

fn log_files<F: ReadFiles>(files: &F) -> std::io::Result<Vec<String>> {
    let mut names = files.list()?;
    names.retain(|name| file_names::kind(name).is_some());
    Ok(names)
}

fn read_export<F: ReadFiles>(
    files: &F,
    node_name: Option<&str>,
) -> Result<PersistedState, StorageError> {
    let recovered =
        recovery::read(files, &recovery::list(files)?, node_name, recovery::Loaded::AfterSnapshot)?;
    let saved = recovered.map(|recovered| recovered.saved);
    saved.filter(|saved| saved.members().is_some()).ok_or_else(|| StorageError::Unusable {
        file: files.describe(""),
        problem: "the export is incomplete".to_string(),
        remedy: "copy all of its files".to_string(),
    })
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::super::Wal;
    use super::*;
    use crate::sim::sim_fs::SimFiles;

    /// Otherwise, the file `node` of an earlier copy could be combined with an intact export.
    #[test]
    fn a_read_error_does_not_count_as_a_started_replacement() {
        let files = SimFiles::new();
        Wal::open(files.clone(), "copy", NodeId(3), |_| Ok(())).expect("a log");
        mark_export(&files).expect("written");
        files.write_durably(&restored_name(NodeId(3)), b"");
        for kind in [io::ErrorKind::PermissionDenied, io::ErrorKind::OutOfMemory] {
            for call in 0.. {
                let failing = files.reads() + call;
                files.fail_reads(failing..failing + 1, kind);
                let result = stage(&files);
                if files.reads() <= failing {
                    break;
                }
                assert!(result.is_err(), "{kind} in call {call}: {result:?}");
            }
        }
    }
}
