//! Replaces the directory of a node of the first release by one in the current format.
//! `storage::legacy::migrate` converts the data.
//!
//! | step | directories after a crash | the next call |
//! |---|---|---|
//! | write and sync `.<name>.migrating` | the original, and a part of the new one | starts again |
//! | rename `<name>` to `<name>.format-3` | both, but no `<name>` | undoes this, and starts again |
//! | rename `.<name>.migrating` to `<name>` | both, with their final names | changes nothing |

use std::ffi::OsString;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::api::error::{Error, retry_interrupted};
use crate::rsm::ReplicatedState;
use crate::storage::legacy::migrate::{self, OldNode};
use crate::storage::{self, OsFiles, file_names};
use crate::types::ids::NodeInstance;

/// Maximum number of symbolic links that lead to the directory.
const MAX_LINKS: usize = 40;

/// The result of [`migrate`]. `Display` describes it in one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    dir: PathBuf,
    /// `None` if the directory had the current format.
    converted: Option<Converted>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Converted {
    name: String,
    term: u64,
    snapshot_index: Option<u64>,
    last_index: u64,
    unfinished_bytes: u64,
    original: PathBuf,
}

impl Migration {
    /// Returns the new path of the original directory. Returns `None` if the directory already had
    /// the current format.
    pub fn original(&self) -> Option<&Path> {
        self.converted.as_ref().map(|converted| converted.original.as_path())
    }
}

impl fmt::Display for Migration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dir = self.dir.display();
        let Some(converted) = &self.converted else {
            return write!(f, "{dir} already has the current format");
        };
        let Converted { name, term, snapshot_index, last_index, unfinished_bytes, original } =
            converted;
        write!(f, "converted {dir}: node {}, term {term}, ", name.escape_debug())?;
        match snapshot_index {
            Some(index) => write!(f, "snapshot up to entry {index}")?,
            None => write!(f, "no snapshot")?,
        }
        write!(f, ", log up to entry {last_index}")?;
        if *unfinished_bytes > 0 {
            write!(f, ", without an unfinished write of {unfinished_bytes} bytes")?;
        }
        write!(f, "; the original is now {}", original.display())
    }
}

/// Converts the directory of a stopped node (`<data_dir>/<name>`) from the format of the first
/// release to the current one. Does nothing if it already has the current format. Blocks until all
/// data is durable.
///
/// The node keeps its id, its cluster, its term and vote, its snapshot, all later entries, and the
/// request ids with their replies. Other files in the directory are copied. An unfinished write at
/// the end of the log is dropped, because it was never acknowledged.
///
/// 1. Stop the clients, and wait until all nodes have the same last entry.
/// 2. Stop all nodes. Nodes of the first release cannot communicate with later ones.
/// 3. Convert the directory of each node, as the user that runs the node. On Unix, the new directory
///    gets the mode 0700.
/// 4. Start the nodes with the current release.
///
/// Step 1 matters only for a cluster that uses request ids and has more than 131,072 client entries.
/// Each node keeps the ids of the last 131,072 client entries in its own log. If a node that was
/// behind keeps an older id, and a client repeats this id, the states of the nodes differ. Start such
/// a node with an empty directory instead, if the others are a majority.
///
/// The original directory stays next to the new one, as `<name>.format-3`. Remove it when the
/// cluster works. Do not return to it after the node has run: the node would forget its later votes
/// and entries. If `dir` is a symbolic link, both directories are next to its target. `dir` cannot be
/// a mount point.
///
/// After a crash, call the function again before you start the node.
///
/// # Errors
///
/// The files of the original directory are never modified.
///
/// - [`Error::Config`]: `<name>.format-3` already exists, or the node has run after an interrupted
///   migration.
/// - [`Error::Io`]: A running node uses the directory, or a directory cannot be read or written.
/// - [`Error::Storage`]: The directory contains no log, is damaged, or has an unknown format. Or an
///   entry after the snapshot has a request id that has expired by the end of the log.
///
/// ```no_run
/// println!("{}", kontiki::migrate("data/node0")?);
/// # Ok::<(), kontiki::Error>(())
/// ```
pub fn migrate(dir: impl AsRef<Path>) -> Result<Migration, Error> {
    let given = dir.as_ref();
    let dirs = Dirs::of(given).map_err(io_error("look up", given))?;
    dirs.undo_interrupted_swap()?;
    // The lock would create a missing directory, and a file in a directory that has no log.
    migrate::is_old(&dirs.node)?;
    let lock = OsFiles::new(&dirs.node)?;
    let converted = if migrate::is_old(&dirs.node)? {
        Some(convert(&dirs, lock)?)
    } else {
        dirs.confirm_swap()?;
        None
    };
    Ok(Migration { dir: given.to_path_buf(), converted })
}

fn convert(dirs: &Dirs, lock: OsFiles) -> Result<Converted, Error> {
    if exists(&dirs.original)? {
        let remedy = "move it away, because the original directory gets this name";
        return Err(Error::config(dirs.original.display().to_string(), "already exists", remedy));
    }
    let old = OldNode::read(&dirs.node)?;
    check_state(&old, &dirs.node)?;
    let converted = Converted {
        name: old.name.clone(),
        term: old.hard.term.0,
        snapshot_index: old.snapshot.as_ref().map(|snapshot| snapshot.id.index.0),
        last_index: old.log.last_index().0,
        unfinished_bytes: old.unfinished_bytes,
        original: dirs.original.clone(),
    };
    if exists(&dirs.new)? {
        fs::remove_dir_all(&dirs.new).map_err(io_error("remove", &dirs.new))?;
    }
    // After an error, the incomplete directory would keep a full disk full.
    let remove_new = |_: &Error| drop(fs::remove_dir_all(&dirs.new));
    let new_lock = write_new(old, dirs).inspect_err(remove_new)?;
    // Windows cannot rename a directory while a file in it is open.
    let _locks = cfg!(unix).then_some((lock, new_lock));
    rename(&dirs.node, &dirs.original).inspect_err(remove_new)?;
    sync_name(&dirs.original)?;
    rename(&dirs.new, &dirs.node)?;
    sync_name(&dirs.node)?;
    Ok(converted)
}

/// Fails if a node could not restore the sessions and request ids of the snapshot.
fn check_state(old: &OldNode, dir: &Path) -> Result<(), Error> {
    let Some(snapshot) = &old.snapshot else { return Ok(()) };
    let mut state = ReplicatedState::new(&old.name, NodeInstance::ANYONE, None, Vec::new());
    let file = dir.join(file_names::snapshot(snapshot.id.index, snapshot.id.term));
    state.restore(&snapshot.state_without_machine(), None, &mut Vec::new()).map_err(|error| {
        Error::Storage {
            file: file.display().to_string(),
            offset: 0,
            problem: error.to_string(),
            remedy:
                "migrate the other nodes, and start this one with an empty directory, but only \
                     if the others are a majority"
                    .to_string(),
        }
    })
}

/// Writes the new directory, and returns its lock when the directory is durable.
fn write_new(old: OldNode, dirs: &Dirs) -> Result<OsFiles, Error> {
    let files = OsFiles::new(&dirs.new)?;
    for entry in migrate::other_files(&dirs.node)? {
        let from = entry.path();
        copy(&from, &dirs.new.join(entry.file_name())).map_err(io_error("copy", &from))?;
    }
    old.write(files.clone())?;
    // The original keeps its name unless a node can read the new files.
    storage::read_state(&dirs.new)?;
    Ok(files)
}

/// Copies a file, a directory or a symbolic link durably. Skips sockets, pipes and devices.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = from.symlink_metadata()?;
    if metadata.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            copy(&from.join(&name), &to.join(&name))?;
        }
        fs::set_permissions(to, metadata.permissions())?;
    } else if metadata.is_file() {
        let mut file = File::create_new(to)?;
        io::copy(&mut File::open(from)?, &mut file)?;
        file.set_permissions(metadata.permissions())?;
        file.sync_all()?;
    } else if metadata.is_symlink() {
        #[cfg(unix)]
        std::os::unix::fs::symlink(fs::read_link(from)?, to)?;
        #[cfg(not(unix))]
        return Err(io::Error::new(ErrorKind::Unsupported, "it is a symbolic link"));
    }
    storage::sync_parent(to)
}

/// The paths of a migration. They have the same parent.
struct Dirs {
    /// The directory of the node.
    node: PathBuf,
    /// The new directory while it is written.
    new: PathBuf,
    /// The original directory after the migration.
    original: PathBuf,
}

impl Dirs {
    fn of(dir: &Path) -> io::Result<Dirs> {
        let mut node: PathBuf = dir.components().collect();
        // `canonicalize` would fail between the two renames, when the target does not exist.
        for _ in 0..MAX_LINKS {
            let Ok(target) = fs::read_link(&node) else { break };
            node = node.with_file_name(target).components().collect();
        }
        if node.file_name().is_none() {
            node = node.canonicalize()?;
        }
        let name = node.file_name().ok_or(ErrorKind::InvalidInput)?;
        let sibling = |prefix: &str, suffix: &str| {
            node.with_file_name(OsString::from_iter([prefix.as_ref(), name, suffix.as_ref()]))
        };
        Ok(Dirs { new: sibling(".", ".migrating"), original: sibling("", ".format-3"), node })
    }

    /// Returns whether only the first of the two renames was made. Without the new directory, the
    /// original is from a complete migration, and may be out of date.
    fn is_half_swapped(&self) -> Result<bool, Error> {
        Ok(exists(&self.original)? && exists(&self.new)?)
    }

    fn undo_interrupted_swap(&self) -> Result<(), Error> {
        if exists(&self.node)? || !self.is_half_swapped()? {
            return Ok(());
        }
        // Another call may be between its two renames.
        let _lock = cfg!(unix).then_some(OsFiles::new(&self.original)?);
        rename(&self.original, &self.node)?;
        sync_name(&self.node)
    }

    /// Completes the migration of a directory that has the current format.
    fn confirm_swap(&self) -> Result<(), Error> {
        if self.is_half_swapped()? {
            let (original, new) = (self.original.display(), self.new.display());
            return Err(Error::config(
                self.node.display().to_string(),
                format!(
                    "the node has created a new log after an interrupted migration, and its old \
                     data is in {original}"
                ),
                format!(
                    "if the node has joined the cluster again, remove {new}; otherwise move the \
                     new log away, and migrate again"
                ),
            ));
        }
        // The previous call may have ended before its last sync.
        if exists(&self.original)? { sync_name(&self.node) } else { Ok(()) }
    }
}

fn io_error(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Io { doing: format!("{verb} {}", path.display()), source }
}

/// Does not follow a symbolic link.
fn exists(path: &Path) -> Result<bool, Error> {
    match retry_interrupted(|| path.symlink_metadata()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|_| true).map_err(io_error("look up", path)),
    }
}

fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    let verb = format!("rename {} to", from.display());
    retry_interrupted(|| fs::rename(from, to)).map_err(io_error(&verb, to))
}

fn sync_name(dir: &Path) -> Result<(), Error> {
    storage::sync_parent(dir).map_err(io_error("sync the parent of", dir))
}
