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
use super::file_names;
use super::fs::{FileSystem, ReadFiles};
use super::os_fs::ReadOnlyDir;
use super::recovery;

/// This file exists while files are being renamed. An operator must be unlikely to use this name,
/// because the next start would set the current log aside.
const MARKER: &str = "obsolete.renaming";
/// Prefix of the new names.
pub(super) const PREFIX: &str = "obsolete-";

/// Renames all files of the log. The log must not be in use. After a shortage, the call can be
/// repeated.
pub(crate) fn rename_obsolete_log<F: FileSystem>(files: &F) -> Result<(), StorageError> {
    let doing = || format!("rename the files of the obsolete log in {}", files.describe(""));
    finish_renames(files)?;
    let names = files.list().doing(doing)?;
    if !names.iter().any(|name| is_log_file(name)) {
        return Ok(()); // The previous call failed after it had created the marker.
    }
    remove_log(files, PREFIX)?;
    files.create(MARKER, 0).and_then(|marker| files.sync(&marker)).doing(doing)?;
    finish_renames(files)
}

/// Removes the files of the log whose names have this prefix.
pub(super) fn remove_log<F: FileSystem>(files: &F, prefix: &str) -> Result<(), StorageError> {
    let doing = || format!("remove the files of a log in {}", files.describe(""));
    let names = files.list().doing(doing)?;
    for name in names.iter().filter(|name| name.strip_prefix(prefix).is_some_and(is_log_file)) {
        files.remove(name).doing(doing)?;
    }
    // Otherwise, a crash could undo some of the removals, and mix these files with the next log.
    files.sync_dir().doing(doing)
}

fn is_log_file(name: &str) -> bool {
    file_names::kind(name).is_some()
}

/// Reads the obsolete log in the directory of a node. Returns `None` if there is none, or if it is
/// damaged. After any other error, it is unknown whether there is one.
pub(crate) fn read_obsolete_log(dir: &Path) -> Result<Option<PersistedState>, StorageError> {
    read_renamed(ReadOnlyDir(dir.to_path_buf()))
}

pub(super) fn read_renamed<F: ReadFiles>(files: F) -> Result<Option<PersistedState>, StorageError> {
    let files = RenamedFiles(&files);
    let listing = recovery::list(&files)?;
    match recovery::read(&files, &listing, None) {
        Err(StorageError::Damaged { .. } | StorageError::Unusable { .. }) => Ok(None),
        recovered => Ok(recovered?.map(|recovered| recovered.saved)),
    }
}

/// The files of the obsolete log, with their original names.
pub(super) struct RenamedFiles<'a, F>(pub(super) &'a F);

impl<F: ReadFiles> ReadFiles for RenamedFiles<'_, F> {
    type File = F::File;

    fn list(&self) -> io::Result<Vec<String>> {
        let names = self.0.list()?;
        Ok(names.iter().filter_map(|name| name.strip_prefix(PREFIX)).map(str::to_string).collect())
    }

    fn open(&self, name: &str) -> io::Result<F::File> {
        self.0.open(&format!("{PREFIX}{name}"))
    }

    fn len(&self, file: &F::File) -> io::Result<u64> {
        self.0.len(file)
    }

    fn describe(&self, name: &str) -> String {
        match name {
            "" => self.0.describe(""),
            name => self.0.describe(&format!("{PREFIX}{name}")),
        }
    }
}

/// Returns whether the next start completes interrupted renames.
pub(super) fn has_marker<F: ReadFiles>(files: &F) -> io::Result<bool> {
    Ok(files.list()?.iter().any(|name| name == MARKER))
}

/// Completes the renames that a crash has interrupted, if there are any.
pub(super) fn finish_renames<F: FileSystem>(files: &F) -> Result<(), StorageError> {
    let doing = || format!("rename the files of the obsolete log in {}", files.describe(""));
    if !has_marker(files).doing(doing)? {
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
