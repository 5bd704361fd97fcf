//! Reads the directory of a node of the first release (commit 12069e1), and writes its data in the
//! current formats of feature level 1. `runtime::migrate` replaces the directory.
//!
//! | part | old version | described in |
//! |---|---|---|
//! | files | 3 | `files` |
//! | records and entries | those of the files | `record` |
//! | snapshot | 3 | `snapshot` |
//! | replicated state in the snapshot | 1 | `state` |
//!
//! Each node converts its directory alone. The conversion therefore adds no entry, and depends on
//! nothing but the old data: two entries with the same index and term stay equal. The bytes of
//! client entries do not change, because they are operations of feature level 1.
//!
//! The new log starts after the snapshot. The old files may still contain some entries that the
//! snapshot covers, but a start needs none of them.

mod files;
mod record;
mod snapshot;
mod state;

use std::fs;
use std::io::Write;
use std::path::Path;

use crate::raft::HardState;
use crate::raft::log::Log;
use crate::types::ids::NodeId;

use self::snapshot::OldSnapshot;
use self::state::IdCheck;
use crate::storage::error::{IoContext, StorageError};
use crate::storage::file_names::{self, LOCK_FILE, NODE_FILE};
use crate::storage::format::{FormatError, Manifest};
use crate::storage::fs::{FileSystem, ReadFiles, read_whole};
use crate::storage::legacy::FIRST_RELEASE_VERSION;
use crate::storage::os_fs::ReadOnlyDir;
use crate::storage::wal::Wal;
use crate::storage::{file_error, recovery};

/// The data of a node of the first release.
pub(crate) struct OldNode {
    pub(crate) name: String,
    pub(crate) node_id: NodeId,
    pub(crate) hard: HardState,
    pub(crate) snapshot: Option<OldSnapshot>,
    /// The entries after the snapshot.
    pub(crate) log: Log,
    /// Length of an unfinished write at the end of the log, which was never acknowledged.
    pub(crate) unfinished_bytes: u64,
}

/// Returns whether the directory has the format of the first release. Fails unless it has this
/// format or the current one. Changes nothing.
pub(crate) fn is_old(dir: &Path) -> Result<bool, StorageError> {
    let files = ReadOnlyDir(dir.to_path_buf());
    let listing = recovery::list(&files)?;
    if !listing.has_node {
        // Fails if the directory contains other files of a log.
        recovery::read(&files, &listing, None, recovery::Loaded::NEWEST)?;
        return Err(StorageError::Unusable {
            file: files.describe(""),
            problem: "it contains no log".to_string(),
            remedy: "pass the directory of a node, such as data/node0".to_string(),
        });
    }
    match Manifest::decode(&read_whole(&files, NODE_FILE)?) {
        Ok(_) => Ok(false),
        Err(FormatError::Version(FIRST_RELEASE_VERSION)) => Ok(true),
        Err(error) => Err(file_error::head_error(&files, NODE_FILE, error)),
    }
}

/// Returns the name of the node, if the directory has a valid file `node` of the first release.
pub(in crate::storage) fn node_name<F: ReadFiles>(dir: &F) -> Option<String> {
    files::read_node(dir).ok().map(|node| node.name)
}

/// Returns the entries of the directory that do not belong to the storage. A program may keep the
/// files of its state machine there.
pub(crate) fn other_files(dir: &Path) -> Result<Vec<fs::DirEntry>, StorageError> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut entries = entries.doing(|| format!("list the directory {}", dir.display()))?;
    let is_own = |name: &str| name == LOCK_FILE || file_names::kind(name).is_some();
    entries.retain(|entry| !entry.file_name().to_str().is_some_and(is_own));
    Ok(entries)
}

impl OldNode {
    /// Reads the directory, which the caller has locked. Changes nothing.
    pub(crate) fn read(dir: &Path) -> Result<OldNode, StorageError> {
        let dir = ReadOnlyDir(dir.to_path_buf());
        let listing = recovery::list(&dir)?;
        let node = files::read_node(&dir)?;
        let (replay, unfinished_bytes) = files::read_log(&dir, &listing, &node)?;
        let mut snapshot = files::read_snapshot(&dir, &listing, &node, &replay)?;
        let mut log = replay.log;
        if let Some(snapshot) = &snapshot {
            log.compact_to(snapshot.id.index);
        }
        let state = snapshot.as_mut().map(|snapshot| &mut snapshot.state);
        if let IdCheck::NeedsExpiredId(index) = state::expire_ids(state, &log) {
            return Err(StorageError::Unusable {
                file: dir.describe(""),
                problem: format!(
                    "entry {index} has a request id that has expired by the end of the log, and no \
                     snapshot covers the entry"
                ),
                remedy: "run the cluster with the first release and a small snapshot_every until \
                         this node has taken a snapshot, and then migrate it"
                    .to_string(),
            });
        }
        let (name, node_id) = (node.name, node.node_id);
        Ok(OldNode { name, node_id, hard: replay.hard, snapshot, log, unfinished_bytes })
    }

    /// Writes all data into a directory without a log, and returns when it is durable.
    pub(crate) fn write<F: FileSystem>(self, files: F) -> Result<(), StorageError> {
        let OldNode { name, node_id, hard, snapshot, log, .. } = self;
        let doing = || format!("write the snapshot in {}", files.describe(""));
        let (mut wal, _) = Wal::open(files.clone(), &name, node_id, |_| Ok(()))?;
        let write_snapshot = |snapshot: OldSnapshot| {
            let draft = snapshot.draft();
            let file = wal.snapshot_writer().create_received(draft.at())?;
            let mut encoder = draft.write_to(file)?;
            encoder.write_all(snapshot.state.machine.as_deref().unwrap_or_default())?;
            encoder.finish()
        };
        let install = snapshot.map(write_snapshot).transpose().doing(doing)?;
        wal.fill(hard, install, &log)
    }
}
