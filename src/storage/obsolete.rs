//! Renames the files of an obsolete log, so that a new one can be created in the same directory.
//!
//! The old files are kept, because they may be needed to investigate a disk failure. Only the
//! newest obsolete log is kept.
//!
//! ```text
//!   remove the previous obsolete log ─► create the marker ─► rename each file ─► remove the marker
//! ```
//!
//! The marker makes this atomic: after a crash, the next start completes the renames.

use std::io;
use std::path::Path;

use crate::raft::PersistedState;

use super::error::{IoContext, StorageError};
use super::fs::{FileSystem, ReadFiles};
use super::os_fs::ReadOnlyDir;
use super::prefixed_fs::PrefixedFiles;
use super::{file_names, recovery};

/// This file exists while files are being renamed. An operator must be unlikely to use this name,
/// because the next start would set the current log aside.
const MARKER: &str = "obsolete.renaming";
/// Prefix of the new names.
const PREFIX: &str = "obsolete-";

/// Renames all files of the log. The log must not be in use. After a shortage, the call can be
/// repeated.
pub(crate) fn rename_obsolete_log<F: FileSystem>(files: &F) -> Result<(), StorageError> {
    let doing = || format!("rename the files of the obsolete log in {}", files.describe(""));
    finish_renames(files)?;
    let names = files.list().doing(doing)?;
    if !names.iter().any(|name| is_log_file(name)) {
        return Ok(()); // The previous call failed after it had created the marker.
    }
    for name in names.iter().filter(|name| name.strip_prefix(PREFIX).is_some_and(is_log_file)) {
        files.remove(name).doing(doing)?;
    }
    // Otherwise, a crash could undo some of the removals, and the directory would contain files of
    // both obsolete logs.
    files
        .sync_dir()
        .and_then(|()| files.create(MARKER, 0))
        .and_then(|marker| files.sync(&marker))
        .doing(doing)?;
    finish_renames(files)
}

fn is_log_file(name: &str) -> bool {
    file_names::kind(name).is_some()
}

/// Reads the obsolete log in the directory of a node. Returns `None` if there is none, or if it is
/// damaged. After any other error, it is unknown whether there is one.
pub(crate) fn read_obsolete_log(dir: &Path) -> Result<Option<PersistedState>, StorageError> {
    read_renamed(ReadOnlyDir(dir.to_path_buf()))
}

pub(crate) fn read_renamed<F: ReadFiles>(files: F) -> Result<Option<PersistedState>, StorageError> {
    let files = PrefixedFiles { files, prefix: PREFIX };
    let listing = recovery::list(&files)?;
    match recovery::read(&files, &listing, None, recovery::Loaded::NEWEST) {
        Err(StorageError::Damaged { .. } | StorageError::Unusable { .. }) => Ok(None),
        recovered => Ok(recovered?.map(|recovered| recovered.saved)),
    }
}

/// Returns whether the next start completes interrupted renames.
pub(super) fn has_marker<F: ReadFiles>(files: &F) -> io::Result<bool> {
    Ok(files.list()?.iter().any(|name| name == MARKER))
}

/// Completes the renames that a crash has interrupted, if there are any.
pub(super) fn finish_renames<F: FileSystem>(files: &F) -> Result<(), StorageError> {
    let doing = || format!("rename the files of the obsolete log in {}", files.describe(""));
    if !has_marker(files).doing(|| format!("list the directory {}", files.describe("")))? {
        return Ok(());
    }
    // The marker must be durable before the first file is renamed.
    files.sync_dir().doing(doing)?;
    for name in files.list().doing(doing)?.iter().filter(|name| is_log_file(name)) {
        files.rename(name, &format!("{PREFIX}{name}")).doing(doing)?;
    }
    files
        .sync_dir()
        .and_then(|()| files.remove(MARKER))
        .and_then(|()| files.sync_dir())
        .doing(doing)
}
