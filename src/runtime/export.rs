//! Creates the directory of a new cluster from that of an existing node, as a backup or after the
//! loss of a majority.
//!
//! ```text
//!   directory of ─► storage::read_state ─► detach ─► Wal ─► rename ─► directory of the first node
//!   a node                                                            of a new cluster
//! ```
//!
//! The module `detach` creates the new state.

use std::fmt;
use std::fs::FileType;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::api::config;
use crate::api::error::{Error, retry_interrupted};
use crate::raft::log::Log;
use crate::raft::{HardState, PersistedState};
use crate::runtime;
use crate::storage::detach::{self, detach, write_export};
use crate::storage::failed_commands::{mark_skipped, read_skipped};
use crate::storage::{self, OsFiles};
use crate::types::ids::{Index, NodeId, Term};
use crate::types::snapshot::{Snapshot, SnapshotMeta};

/// The result of [`export`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Export {
    /// Term of the last entry.
    pub last_term: u64,
    /// Index of the last entry.
    pub last_index: u64,
    /// Whether the copy contains the whole state. Otherwise, the state machine has stored a part of
    /// it itself ([`StateMachine::persist`](crate::StateMachine::persist)), and you have to copy
    /// that storage, too.
    pub is_complete: bool,
}

/// Writes the last entry, for example `up to entry 1712 of term 4`.
impl fmt::Display for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "up to entry {} of term {}", self.last_index, self.last_term)
    }
}

/// Copies the data of a node into a new directory, with which a new cluster can start.
///
/// `from` is the directory of a node (`<data_dir>/<name>`), which may be running. It is not
/// modified. `to` is the directory of the first node of the new cluster (`<new data_dir>/<name>`).
/// Its last part is the name of this node, and it must not exist. Blocks until all data is durable.
/// On Unix, new directories get the mode 0700, and files 0600.
///
/// - **Backup:** keep the new directory. To restore it for a node with another name, export it again.
///   [`Remote::backup`](crate::Remote::backup) also saves a state machine's own storage.
/// - **Restore:** start the node with the new directory, and all others with empty ones. Then add
///   them with [`Request::add_member`](crate::Request::add_member).
/// - **A majority was lost for good:** do the same with the data of a remaining node. If there are
///   several, export all of them, and use the one with the greatest `last_term`, and among these
///   the greatest `last_index`.
///
/// You can copy the new directory with any tool, and restore it several times, until a node uses
/// it. [`RaftNode::new`](crate::RaftNode::new) gives the cluster its own id. For this, it writes
/// all data again, and needs twice the disk space for a moment. To check a backup without changing
/// it, use [`inspect`](crate::inspect). `export` and `inspect` can use a read-only backup, but a
/// node needs write permission for the directory and all its files.
///
/// `inspect` also accepts a directory without a log, so check that its output lists your entries.
/// It shows some further entries with a higher term, which replace the old members. To compare a
/// backup with a node, use the results of `export` for both.
///
/// The copy contains all entries of the node. The old cluster may never have committed or
/// acknowledged the last ones; the new cluster commits them. The copy of a follower may lack the
/// newest entries. If members of the old cluster return, the new one ignores them. But if they are
/// a majority, they continue the old cluster, so make sure that clients do not use it.
///
/// The state machine is called for the same entries and liveness changes as in the old cluster. Then
/// it is notified that all old members are down, and of the restore
/// ([`on_cluster_restore`](crate::StateMachine::on_cluster_restore)).
///
/// The new cluster starts at the highest [feature level](crate::guide::upgrades#feature-levels) of its
/// first node. If nodes of the previous release must join, set `max_feature_level` before this node
/// opens the directory.
///
/// The [fencing tokens](crate::Liveness::token) of its members exceed those of the old cluster, if the
/// clock of the first node is right.
///
/// If the state machine has its own persistent storage ([`StateMachine::applied`]), stop the node
/// and copy that storage, too. Do not copy the storage of a running node: it may contain entries
/// that the new log lacks. Without [`StateMachine::persist`], the new node can also start with an
/// empty storage.
///
/// [`StateMachine::applied`]: crate::StateMachine::applied
/// [`StateMachine::persist`]: crate::StateMachine::persist
///
/// # Errors
///
/// After an error, `to` has not been created.
///
/// - [`Error::Config`]: `to` exists, its last part is not a valid name, or the temporary directory
///   `.<name>.incomplete` next to it is a symbolic link.
/// - [`Error::Io`]: A directory cannot be read or written. Or a running node replaces its files
///   faster than they can be read: try again when the cluster has less load.
/// - [`Error::Storage`]: The data of the node is damaged or cannot be used, or the node never
///   belonged to a cluster.
///
/// ```
/// use kontiki::{Config, RaftNode};
/// use serde_json::json;
///
/// # let dir = std::env::temp_dir().join(format!("kontiki-doc-export-{}", std::process::id()));
/// # let _ = std::fs::remove_dir_all(&dir);
/// let (data, backup) = (dir.join("data"), dir.join("backup"));
/// let node = RaftNode::new(Config::local(["a"])?.data_dir(&data)?, "a")?;
/// node.start()?;
/// node.client_request("a value")?.wait()?;
/// kontiki::export(data.join("a"), backup.join("a"))?;
///
/// let copy = RaftNode::new(Config::local(["a"])?.data_dir(&backup)?, "a")?;
/// copy.start()?;
/// copy.client_request("another value")?.wait()?;
/// # drop((node, copy));
/// # std::fs::remove_dir_all(&dir)?;
/// # Ok::<(), kontiki::BoxError>(())
/// ```
pub fn export(from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<Export, Error> {
    let (from, to) = (from.as_ref(), to.as_ref());
    let name = check_destination(to)?;
    let state = storage::read_state(from)?;
    let skipped = read_skipped(from, &state)?;
    export_state(state, &skipped, from, to, &name)
}

/// Writes a backup of a snapshot that the node `name` has taken.
pub(super) fn export_snapshot(
    snapshot: Snapshot,
    from: &Path,
    to: &Path,
    name: &str,
) -> Result<Export, Error> {
    let SnapshotMeta { index, term, .. } = snapshot.id;
    let node_id = snapshot.members.named(name).and_then(|member| member.node_id);
    let state = PersistedState {
        node_id: node_id.unwrap_or(NodeId(0)),
        hard: HardState { cluster: Some(snapshot.members.cluster), term, voted_for: None },
        log: Log::with_base(index, term),
        snapshot: Some(snapshot),
    };
    export_state(state, &[], from, to, name)
}

/// Writes the directory `to` for the node `name`. `from` is the origin of the state, for errors.
fn export_state(
    state: PersistedState,
    skipped: &[(Index, Term)],
    from: &Path,
    to: &Path,
    name: &str,
) -> Result<Export, Error> {
    let (last_index, last_term) = detach::last_entry(&state);
    let ids = [runtime::random_nonzero()?, runtime::random_nonzero()?];
    let new_state = detach(state, name, None, ids).ok_or_else(|| Error::Storage {
        file: from.display().to_string(),
        offset: 0,
        problem: "the node never belonged to a cluster".to_string(),
        remedy: "export the directory of a member".to_string(),
    })?;
    let export = Export {
        last_term: last_term.0,
        last_index: last_index.0,
        is_complete: new_state.snapshot.as_ref().is_none_or(|snapshot| snapshot.is_complete),
    };
    // The directory gets its name when it is complete, so an incomplete one is never started.
    let incomplete = temporary_path(to, "incomplete");
    let files = create_empty(&incomplete)?;
    // The lock ends with the last clone. Windows cannot rename a directory while a file in it is open.
    let lock = cfg!(unix).then(|| files.clone());
    let result = mark_skipped(&files, skipped)
        .map_err(Error::from)
        .and_then(|()| write_export(files, name, new_state))
        .and_then(|()| publish(&incomplete, to));
    if result.is_err() {
        let _ = std::fs::remove_dir_all(&incomplete);
    }
    drop(lock);
    result.map(|()| export)
}

/// Returns the path of a hidden file or directory next to `to`.
pub(super) fn temporary_path(to: &Path, suffix: &str) -> PathBuf {
    to.with_file_name(format!(".{}.{suffix}", to.file_name().unwrap_or_default().display()))
}

/// Returns the name of the new node, which is the last part of `to`. Fails if `to` exists or the
/// name is invalid.
fn check_destination(to: &Path) -> Result<String, Error> {
    let error = |problem: String| {
        let remedy = "pass the path of a new directory that ends with the name of the node";
        Err(Error::config(to.display().to_string(), problem, remedy))
    };
    let Some(name) = to.file_name().and_then(|name| name.to_str()) else {
        return error("does not end with a name".to_string());
    };
    if let Some(problem) = config::name_problem(name) {
        return error(problem);
    }
    if let Some(problem) = config::directory_problem(name) {
        return error(format!("the name of the node {problem}"));
    }
    if file_type(to)?.is_some() {
        return error("already exists".to_string());
    }
    Ok(name.to_string())
}

/// Returns the type of a file, or `None` if it does not exist. Does not follow a symbolic link.
/// `Path::exists` and `Path::is_symlink` would return `false` after any error.
pub(super) fn file_type(path: &Path) -> Result<Option<FileType>, Error> {
    match retry_interrupted(|| path.symlink_metadata()) {
        Ok(metadata) => Ok(Some(metadata.file_type())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io { doing: format!("look up {}", path.display()), source }),
    }
}

/// Creates and locks an empty directory. Removes the files of an interrupted export. Fails if another
/// export uses the directory, or if it is a symbolic link, whose target may contain other data.
pub(super) fn create_empty(dir: &Path) -> Result<OsFiles, Error> {
    if file_type(dir)?.is_some_and(|found| found.is_symlink()) {
        return Err(Error::config(dir.display().to_string(), "is a symbolic link", "remove it"));
    }
    let files = OsFiles::new(dir)?;
    files.remove_all().map_err(|source| {
        let doing = format!("remove the files in {}", dir.display());
        Error::Io { doing, source }
    })?;
    Ok(files)
}

/// Gives the complete directory its name.
fn publish(incomplete: &Path, to: &Path) -> Result<(), Error> {
    let doing = format!("rename {} to {}", incomplete.display(), to.display());
    let result = retry_interrupted(|| std::fs::rename(incomplete, to)).and_then(|()| {
        // Without this, `to` could exist after an error.
        storage::sync_parent(to).inspect_err(|_| drop(std::fs::remove_dir_all(to)))
    });
    result.map_err(|source| Error::Io { doing, source })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::raft::{HardState, PersistedState};
    use crate::types::ids::{ClusterId, NodeId};
    use crate::types::log_entry::{LogEntry, Payload};

    /// Another user can create such a link if the parent directory is shared.
    #[test]
    #[cfg(unix)]
    fn files_behind_a_symbolic_link_are_not_removed() {
        let dir = std::env::temp_dir().join(format!("kontiki-{}-link", std::process::id()));
        let (target, link) = (dir.join("target"), dir.join(".copy.incomplete"));
        std::fs::create_dir_all(&target).expect("a new directory");
        std::fs::write(target.join("file"), "data").expect("a new file");
        std::os::unix::fs::symlink(&target, &link).expect("a new link");
        let result = create_empty(&link).map(drop);
        assert!(target.join("file").exists(), "the file was removed");
        assert!(matches!(result, Err(Error::Config { .. })), "{result:?}");
        std::fs::remove_dir_all(&dir).expect("the directory exists");
    }

    /// A write needs memory for all its entries, and a segment contains whole writes.
    #[test]
    fn a_long_log_is_written_in_several_parts() {
        let dir = std::env::temp_dir().join(format!("kontiki-{}-long-log", std::process::id()));
        let mut state = PersistedState::empty(NodeId(3));
        state.hard = HardState { cluster: Some(ClusterId(1)), term: Term(1), voted_for: None };
        let payload = Payload::Client(Bytes::from(vec![7; 1 << 20]));
        for _ in 0..40 {
            state.log.append(LogEntry { term: Term(1), payload: payload.clone() });
        }
        write_export(create_empty(&dir).expect("a directory"), "copy", state).expect("written");
        let files = std::fs::read_dir(&dir).expect("a directory").flatten();
        let longest = files.map(|file| file.metadata().expect("a file").len()).max();
        assert!(longest.is_some_and(|bytes| bytes < 18 << 20), "{longest:?}");
        let copy = storage::read_state(&dir).expect("a log");
        assert_eq!(copy.log.last_index(), Index(40));
        std::fs::remove_dir_all(&dir).expect("the directory exists");
    }
}
