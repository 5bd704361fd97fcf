//! Marks a log as an export that no node has used yet, and replaces it by a copy with other ids
//! (`detach`).
//!
//! ```text
//!   exported-<id> ─► write restoring-* ─► restored-<id> ─► rename restoring-*, and `node` last
//! ```
//!
//! The export stays intact until the copy is complete. Then the marker is renamed. After a crash,
//! the next start writes the copy again, or completes the renames.
//!
//! The name of each marker contains the node id of the export. A marker has an effect only while
//! the file `node` contains this id, so it never causes the removal of another log.

use crate::ids::NodeId;
use crate::raft::PersistedState;

use super::error::{IoContext, StorageError};
use super::file_names::{self, NODE_FILE};
use super::fs::{FileSystem, ReadFiles};
use super::prefixed_fs::PrefixedFiles;
use super::{node_file, recovery};

/// Prefix of the marker of an intact export.
const EXPORTED: &str = "exported-";
/// Prefix of the marker of an export whose copy is complete.
const RESTORED: &str = "restored-";
/// Prefix of the files of the copy.
const COPY: &str = "restoring-";

/// How far the replacement of an export has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExportStage {
    Intact(NodeId),
    Copied(NodeId),
}

/// Marks the log with this node id as an export, durably.
pub(crate) fn mark_export<F: FileSystem>(files: &F, node_id: NodeId) -> Result<(), StorageError> {
    let name = format!("{EXPORTED}{node_id}");
    let created = files.create(&name, 0).and_then(|file| files.sync(&file));
    created.and_then(|()| files.sync_dir()).doing(|| format!("create {}", files.describe(&name)))
}

/// Returns `None` if the log in this directory is not an export.
pub(super) fn stage<F: ReadFiles>(files: &F) -> Result<Option<ExportStage>, StorageError> {
    let names = files.list().retryable(|| format!("list the directory {}", files.describe("")))?;
    let is_marker = |name: &String| name.starts_with(EXPORTED) || name.starts_with(RESTORED);
    if !names.iter().any(is_marker) || !names.iter().any(|name| name == NODE_FILE) {
        return Ok(None);
    }
    let node_id = node_file::read(files, None)?.node_id;
    let has = |prefix| names.contains(&format!("{prefix}{node_id}"));
    // Both markers exist if an operator has copied the export into the directory again.
    Ok(match (has(EXPORTED), has(RESTORED)) {
        (true, _) => Some(ExportStage::Intact(node_id)),
        (false, true) => Some(ExportStage::Copied(node_id)),
        (false, false) => None,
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
    let [exported, restored] = [EXPORTED, RESTORED].map(|prefix| format!("{prefix}{node_id}"));
    if stage == ExportStage::Intact(node_id) {
        let state = read_export(files, node_name)?;
        let remove_copy = || log_files(&copy)?.iter().try_for_each(|name| copy.remove(name));
        remove_copy().and_then(|()| files.sync_dir()).doing(doing)?;
        // After an error, the incomplete copy would keep a full disk full.
        write_copy(copy.clone(), state).inspect_err(|_| drop(remove_copy()))?;
        files.rename(&exported, &restored).doing(doing)?;
    }
    // The marker must be durable before the first file of the export is replaced.
    files.sync_dir().doing(doing)?;
    let newest_segment = node_file::read(&copy, Some(node_name))?.newest_segment;
    // The snapshot and all other segments are replaced by files of the same name.
    for number in recovery::list(files)?.segments.into_iter().filter(|it| *it > newest_segment) {
        files.remove(&file_names::segment(number)).doing(doing)?;
    }
    let rename = |name: &str| files.rename(&copy.full_name(name), name);
    for name in log_files(&copy).doing(doing)?.iter().filter(|name| *name != NODE_FILE) {
        rename(name).doing(doing)?;
    }
    files
        .sync_dir()
        .and_then(|()| rename(NODE_FILE))
        .and_then(|()| files.sync_dir())
        .doing(doing)?;
    files.remove(&restored).doing(doing)?;
    Ok(true)
}

fn log_files<F: ReadFiles>(files: &F) -> std::io::Result<Vec<String>> {
    let mut names = files.list()?;
    names.retain(|name| file_names::kind(name).is_some());
    Ok(names)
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
