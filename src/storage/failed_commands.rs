//! Records the command at which the state machine has failed, and those that an operator skips.
//!
//! The names of the files contain the entries, so the files have no format that could be damaged.
//! Earlier releases ignore these names.

use std::io;
use std::path::Path;

use crate::api::error::Error;
use crate::raft::PersistedState;
use crate::types::ids::{Index, Term};
use crate::types::log_entry::Payload;
use crate::types::operation::Operation;

use super::error::{IoContext, StorageError};
use super::fs::{FileSystem, ReadFiles, read_whole, write_new};
use super::node_file;
use super::os_fs::{OsFiles, ReadOnlyDir};

/// Prefix of the file with the reason for the failure. The index of the entry follows.
const FAILED: &str = "failed-";
/// Prefix of the empty file that marks a skipped entry. Its index and its term follow.
const SKIP: &str = "skip-";
const COVERED: &str = "a snapshot already covers it";

/// Makes a stopped node skip the command at this index, as if it had been answered with an error.
///
/// This is the way out if `apply` fails at one command on all nodes, and you cannot correct the
/// program in time. `dir` is the directory of the node (`<data_dir>/<name>`). Call the function for
/// **each** node: if one of them applies the command, their states differ.
///
/// Neither the state machine nor the commit hooks receive the command. A retry with its request id
/// gets an error. Blocks until the decision is durable. See
/// [`guide::troubleshooting`](crate::guide::troubleshooting#skip-a-command).
///
/// At its next start, the node logs a warning and saves a snapshot, so new members never meet the
/// entry. The decision is the empty file `skip-INDEX-TERM` in the directory, which an export copies.
/// To undo it, delete this file before you start any node.
///
/// # Errors
///
/// - [`Error::Io`]: The node is running, or the directory cannot be read or written.
/// - [`Error::Storage`]: The entry is no command in this log, a snapshot covers it, or the node has
///   not failed there. Or the log is damaged.
///
/// ```no_run
/// kontiki::skip("data/node0", 1712)?;
/// # Ok::<(), kontiki::Error>(())
/// ```
pub fn skip(dir: impl AsRef<Path>, index: u64) -> Result<(), Error> {
    skip_command(dir.as_ref(), Index(index), true)
}

/// Like [`skip`], for a command that has ended or blocked the whole process, so that the node could not record
/// its failure. Examples are an endless loop, a stack overflow, and a panic with `panic = "abort"`.
///
/// If any node has applied the command, a client may have its reply, and this call loses it.
///
/// # Errors
///
/// See `skip`. The node need not have failed at the entry.
pub fn force_skip(dir: impl AsRef<Path>, index: u64) -> Result<(), Error> {
    skip_command(dir.as_ref(), Index(index), false)
}

fn skip_command(dir: &Path, index: Index, needs_failure: bool) -> Result<(), Error> {
    // The lock would create files in a directory that belongs to no node.
    node_file::read(&ReadOnlyDir(dir.to_path_buf()), None)?;
    let files = OsFiles::new(dir)?;
    let saved = super::read_state(dir)?;
    let refuse = |problem: &str, remedy: String| {
        Err(Error::from(StorageError::Unusable {
            file: files.describe(""),
            problem: format!("cannot skip entry {index}, because {problem}"),
            remedy,
        }))
    };
    let keep = format!(
        "a client may rely on a command that any node has applied. In that case, delete the files \
         {SKIP}{index}-* of the other nodes before you start them"
    );
    let inspect = "`kontiki inspect` names the entry at which this node has failed, if any";
    let entry = match command_term(&saved, index) {
        Ok(term) => (index, term),
        Err(COVERED) => return refuse(COVERED, format!("{keep}. {inspect}")),
        Err(problem) => return refuse(problem, inspect.to_string()),
    };
    let known = FailedCommands::read(&files, &saved)?;
    match known.failure {
        _ if known.skipped.contains(&entry) => {}
        Some((failed, _)) if failed == index => {}
        Some((failed, _)) if failed > index => {
            return refuse("this node has applied it, and has failed at a later entry", keep);
        }
        _ if needs_failure => {
            let remedy = format!(
                "{keep}. If this node is only behind, start it with the others, and repeat this after \
                 it has failed. If the command ends or blocks each process, add --force"
            );
            return refuse("this node has not failed there", remedy);
        }
        _ => {}
    }
    Ok(mark_skipped(&files, &[entry])?)
}

/// The files about the commands that the next start would apply.
#[derive(Default)]
pub(super) struct FailedCommands {
    /// The entry at which the last run has failed, unless it is skipped now, and the reason.
    pub(super) failure: Option<(Index, String)>,
    pub(super) skipped: Vec<(Index, Term)>,
}

impl FailedCommands {
    /// Reads the files. Ignores those whose entries are covered by a snapshot or belong to another log.
    pub(super) fn read<F: ReadFiles>(
        files: &F,
        saved: &PersistedState,
    ) -> Result<FailedCommands, StorageError> {
        let names = list(files)?;
        let mut found = FailedCommands::default();
        for name in &names {
            let Some(index) = index_in(name) else { continue };
            let Ok(term) = command_term(saved, index) else { continue };
            let mark = skip_name((index, term));
            if *name == mark {
                found.skipped.push((index, term));
            } else if name.starts_with(FAILED) && !names.contains(&mark) {
                let reason = String::from_utf8_lossy(&read_whole(files, name)?).into_owned();
                found.failure = Some((index, reason));
            }
        }
        Ok(found)
    }
}

/// Returns the entries that a node skips. It may be running.
pub(crate) fn read_skipped(
    dir: &Path,
    saved: &PersistedState,
) -> Result<Vec<(Index, Term)>, StorageError> {
    Ok(FailedCommands::read(&ReadOnlyDir(dir.to_path_buf()), saved)?.skipped)
}

/// Returns the entries to skip after this start, and removes all other files of this module. A new log
/// in the same directory could otherwise reach the index and the term of an old mark.
pub(crate) fn prepare_start<F: FileSystem>(
    files: &F,
    saved: &PersistedState,
) -> Result<Vec<(Index, Term)>, StorageError> {
    let skipped = FailedCommands::read(files, saved)?.skipped;
    for name in list(files)? {
        if !skipped.iter().any(|entry| skip_name(*entry) == name) {
            let removed = files.remove(&name).and_then(|()| files.sync_dir());
            removed.retryable(|| format!("remove {}", files.describe(&name)))?;
        }
    }
    Ok(skipped)
}

/// Records that the state machine has failed at this command. Returns the reason with the remedy.
pub(crate) fn record_failure<F: FileSystem>(files: &F, index: Index, reason: &str) -> String {
    // The disk may be the cause of the failure. `skip` then refuses, which is right.
    let _ = create(files, &format!("{FAILED}{index}"), reason.as_bytes());
    format!("{reason}. {}", remedy(index))
}

pub(super) fn remedy(index: Index) -> String {
    format!(
        "If all nodes fail at this entry, correct the program, or run `kontiki skip DIRECTORY \
         {index}` for each node"
    )
}

pub(crate) fn mark_skipped<F: FileSystem>(
    files: &F,
    entries: &[(Index, Term)],
) -> Result<(), StorageError> {
    for name in entries.iter().copied().map(skip_name) {
        create(files, &name, &[]).doing(|| format!("write {}", files.describe(&name)))?;
    }
    Ok(())
}

fn create<F: FileSystem>(files: &F, name: &str, bytes: &[u8]) -> io::Result<()> {
    write_new(files, name, bytes.len() as u64, bytes)?;
    files.sync_dir()
}

/// Returns the term of a command that the next start would apply, or why the entry is none.
fn command_term(saved: &PersistedState, index: Index) -> Result<Term, &'static str> {
    if saved.snapshot.as_ref().is_some_and(|snapshot| index <= snapshot.id.index) {
        return Err(COVERED);
    }
    let term = saved.log.term_at(index).filter(|_| saved.log.contains(index));
    let term = term.ok_or("this log does not have it")?;
    let is_command = match saved.log.entry(index).map(|entry| &entry.payload) {
        Some(Payload::Client(bytes)) => {
            matches!(Operation::decode(bytes), Some(Operation::Command(_)))
        }
        Some(Payload::Internal(_)) => false,
        // Only client entries stay on the disk. `skip` has read this one before it wrote its mark.
        None => true,
    };
    if is_command { Ok(term) } else { Err("it is no command") }
}

fn skip_name((index, term): (Index, Term)) -> String {
    format!("{SKIP}{index}-{term}")
}

/// Returns the index in the name of a file of this module, or `None` for all other names.
fn index_in(name: &str) -> Option<Index> {
    let index =
        name.strip_prefix(FAILED).or_else(|| Some(name.strip_prefix(SKIP)?.split_once('-')?.0));
    index?.parse().ok().map(Index)
}

/// Returns the names of the files of this module, in the order of their entries.
fn list<F: ReadFiles>(files: &F) -> Result<Vec<String>, StorageError> {
    let mut names =
        files.list().retryable(|| format!("list the directory {}", files.describe("")))?;
    names.retain(|name| index_in(name).is_some());
    names.sort_by_key(|name| index_in(name));
    Ok(names)
}
