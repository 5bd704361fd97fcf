//! The files of a repair, in the directory of the node.
//!
//! A replaced state is kept as a backup with the name `obsolete-state-INDEX`, because the reference can be
//! wrong, too. Only the first and the newest one stay: the first shows the original difference, and an
//! `apply` that is not deterministic would otherwise fill the disk.

use std::fs::{self, File};
use std::io::{self, BufWriter, Seek, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::engine::{RepairStorage, Spool};
use crate::types::snapshot::Snapshot;
use crate::types::snapshot_data::SnapshotData;

use super::export::export_snapshot;
use super::temporary_file::data_in_file;

const PREFIX: &str = "obsolete-state-";

#[derive(Debug)]
pub(super) struct RepairFiles {
    dir: PathBuf,
    /// The name of the node.
    name: String,
    /// Number of the files that `create` has returned.
    created: AtomicU64,
}

impl RepairFiles {
    pub(super) fn new(dir: PathBuf, name: &str) -> RepairFiles {
        RepairFiles { dir, name: name.to_string(), created: AtomicU64::new(0) }
    }

    /// Returns the indexes of the kept states, in ascending order.
    fn kept(&self) -> io::Result<Vec<u64>> {
        let mut indexes = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            indexes
                .extend(name.to_str().and_then(|it| it.strip_prefix(PREFIX)?.parse::<u64>().ok()));
        }
        indexes.sort_unstable();
        Ok(indexes)
    }

    fn path_of(&self, index: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{index}"))
    }
}

impl RepairStorage for RepairFiles {
    fn create(&self) -> io::Result<Box<dyn Spool>> {
        let number = self.created.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("repair-{number}.tmp"));
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(true).open(&path)?;
        // The open file needs no name, so even a kill leaves nothing behind.
        fs::remove_file(&path)?;
        Ok(Box::new(BufWriter::new(file)))
    }

    fn keep(&self, replaced: &Snapshot) -> Result<Option<String>, String> {
        let index = replaced.id.index.0;
        let path = self.path_of(index);
        let kept = self.kept().map_err(|error| error.to_string())?;
        // An attempt before a crash may have kept this state already.
        if !kept.contains(&index) {
            let exported = export_snapshot(replaced.clone(), &self.dir, &path, &self.name);
            exported.map_err(|error| error.to_string())?;
        }
        for older in kept.into_iter().skip(1).filter(|older| *older != index) {
            // If this fails, the next repair tries again.
            let _ = fs::remove_dir_all(self.path_of(older));
        }
        Ok(Some(path.display().to_string()))
    }
}

impl Spool for BufWriter<File> {
    fn into_data(mut self: Box<Self>) -> io::Result<SnapshotData> {
        self.flush()?;
        let mut file = self.into_inner()?;
        let length = file.stream_position()?;
        Ok(data_in_file(file, length))
    }
}
