//! Errors for files that cannot be used, with remedies.

use super::error::StorageError;
use super::file_names::NODE_FILE;
use super::format::FormatError;
use super::fs::ReadFiles;
use super::legacy;

/// Creates the error for a damaged file, with the remedy for any damage.
pub(super) fn damaged<F: ReadFiles>(
    files: &F,
    name: &str,
    offset: u64,
    problem: impl Into<String>,
) -> StorageError {
    let remedy = format!(
        "restore the file from an exact copy made since it was last written, or {}",
        start_without(files)
    );
    StorageError::Damaged { file: files.describe(name), offset, problem: problem.into(), remedy }
}

/// Describes how to start the node without the files in its directory.
pub(super) fn start_without<F: ReadFiles>(files: &F) -> String {
    format!(
        "move the directory {} away, but only if the other nodes are a majority and have their \
         logs: the node then returns as a new member and receives the log from them",
        files.describe("")
    )
}

/// Creates the error for a file in an unknown format version.
pub(super) fn unknown_version<F: ReadFiles>(files: &F, name: &str, number: u32) -> StorageError {
    StorageError::Unusable {
        file: files.describe(name),
        problem: format!("its format version is {number}, which this build does not know"),
        remedy: "start the node with the version of the program that wrote the file".to_string(),
    }
}

/// Creates the error for a file whose header cannot be decoded.
pub(super) fn head_error<F: ReadFiles>(files: &F, name: &str, error: FormatError) -> StorageError {
    match error {
        FormatError::Version(number) if name == NODE_FILE && legacy::is_convertible(number) => {
            legacy::needs_migration(files)
        }
        FormatError::Version(number) => unknown_version(files, name, number),
        FormatError::Damaged(problem) => damaged(files, name, 0, problem),
    }
}
