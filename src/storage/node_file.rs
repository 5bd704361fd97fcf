//! Reads and writes the file `node`, which contains the name of the node and the range of its
//! segments. Without this file, a directory with a log cannot be used.

use super::error::{IoContext, StorageError};
use super::file_error::head_error;
use super::file_names::{CONTRADICTED_NODE_FILE, NODE_FILE};
use super::format::Manifest;
use super::fs::{FileSystem, ReadFiles, read_whole, replace};

/// The first part of the remedy after a contradiction.
const START_EMPTY: &str = "keep this directory, and start the node with an empty one: it rejoins \
                           as a new member and receives the log from the others";

/// Replaces the file atomically and durably.
pub(super) fn write<F: FileSystem>(files: &F, manifest: &Manifest) -> Result<(), StorageError> {
    replace(files, NODE_FILE, &manifest.encode())
}

/// Renames the file, so that the node does not start again. Used if the contradiction cannot be
/// written to the file, because a rename needs no disk space and no file descriptor.
pub(crate) fn rename_contradicted<F: FileSystem>(files: &F) -> Result<(), StorageError> {
    let renamed = files.rename(NODE_FILE, CONTRADICTED_NODE_FILE).and_then(|()| files.sync_dir());
    renamed.doing(|| format!("rename {}", files.describe(NODE_FILE)))
}

/// Returns the error for a directory whose file `node` was renamed by `rename_contradicted`.
pub(super) fn renamed_error<F: ReadFiles>(files: &F) -> StorageError {
    StorageError::Unusable {
        file: files.describe(CONTRADICTED_NODE_FILE),
        problem: "the node stopped because a leader contradicted an entry that is committed in \
                  this node's log: one of the two logs has lost committed entries"
            .to_string(),
        remedy: format!(
            "{START_EMPTY}. If the others have lost the entries, copy this directory, rename the \
             file to {NODE_FILE:?} in the copy, and run `kontiki export` on the copy to create a new \
             cluster with them"
        ),
    }
}

/// Reads the file. If `node_name` is given, this node starts with the directory: the file must be
/// its own, and must not contain a contradiction.
pub(crate) fn read<F: ReadFiles>(
    files: &F,
    node_name: Option<&str>,
) -> Result<Manifest, StorageError> {
    read_from(files, NODE_FILE, node_name)
}

/// Like `read`, for a file that has another name for now.
pub(super) fn read_from<F: ReadFiles>(
    files: &F,
    file_name: &str,
    node_name: Option<&str>,
) -> Result<Manifest, StorageError> {
    let bytes = read_whole(files, file_name)?;
    let manifest =
        Manifest::decode(&bytes).map_err(|problem| head_error(files, file_name, problem))?;
    match node_name {
        Some(name) if name != manifest.name => Err(StorageError::Unusable {
            file: files.describe(file_name),
            problem: format!("the directory is that of node {:?}, not of {name:?}", manifest.name),
            remedy: "give each node a directory of its own".to_string(),
        }),
        Some(_) => check_contradiction(files, &manifest).map(|()| manifest),
        None => Ok(manifest),
    }
}

/// Returns an error if the node must not start again with this directory.
pub(super) fn check_contradiction<F: ReadFiles>(
    files: &F,
    manifest: &Manifest,
) -> Result<(), StorageError> {
    let Some(contradiction) = &manifest.contradiction else { return Ok(()) };
    Err(StorageError::Unusable {
        file: files.describe(""),
        problem: contradiction.to_string(),
        remedy: format!(
            "{START_EMPTY}. If the others have lost the entries, run `kontiki export` on this \
             directory to create a new cluster with them"
        ),
    })
}
