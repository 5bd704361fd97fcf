//! Errors for files that cannot be used, with remedies.

use super::error::StorageError;
use super::file_names::NODE_FILE;
use super::format::{FIRST_RELEASE_VERSION, FormatError};
use super::fs::ReadFiles;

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

/// Creates the error for a directory of the first release.
fn needs_migration<F: ReadFiles>(files: &F) -> StorageError {
    let dir = shell_word(files.describe(""));
    StorageError::Unusable {
        file: files.describe(NODE_FILE),
        problem: format!(
            "its format version is {FIRST_RELEASE_VERSION}, that of the first release"
        ),
        remedy: format!("stop all nodes, and convert this directory with `kontiki migrate {dir}`"),
    }
}

/// Quotes a path if a shell would split or expand it.
fn shell_word(path: String) -> String {
    let is_plain =
        |c: char| c.is_alphanumeric() || "/._-:".contains(c) || cfg!(windows) && c == '\\';
    match path.chars().all(is_plain) {
        true => path,
        false if cfg!(windows) => format!("\"{path}\""),
        false => format!("'{}'", path.replace('\'', r"'\''")),
    }
}

/// Creates the error for a file whose header cannot be decoded.
pub(super) fn head_error<F: ReadFiles>(files: &F, name: &str, error: FormatError) -> StorageError {
    match error {
        FormatError::Version(FIRST_RELEASE_VERSION) if name == NODE_FILE => needs_migration(files),
        FormatError::Version(number) => unknown_version(files, name, number),
        FormatError::Damaged(problem) => damaged(files, name, 0, problem),
    }
}
