//! Turns the snapshot of a running node into a directory with which a new cluster can start.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::api::error::Error;
use crate::runtime::export::{Export, create_empty, export_snapshot, file_type, temporary_path};
use crate::runtime::temporary_file::data_in_file;
use crate::storage::OsFiles;
use crate::types::encoding::snapshot;
use crate::types::snapshot::SnapshotMeta;

/// Removes a directory when it is dropped.
struct TemporaryDir {
    path: PathBuf,
    /// Keeps another backup from using the directory.
    lock: Option<OsFiles>,
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        self.remove();
    }
}

/// A snapshot that is being received. It is stored next to the backup.
pub(super) struct Download {
    file: File,
    checksum: crc32fast::Hasher,
    pub(super) length: u64,
    to: PathBuf,
    dir: TemporaryDir,
}

impl Download {
    /// Fails if `to` exists.
    pub(super) fn start(to: &Path) -> Result<Download, Error> {
        if to.file_name().is_none() || file_type(to)?.is_some() {
            let remedy = "pass the path of a new directory";
            return Err(Error::config(to.display().to_string(), "already exists", remedy));
        }
        let path = temporary_path(to, "download");
        let mut dir = TemporaryDir { lock: Some(create_empty(&path)?), path };
        let mut options = File::options();
        let file = options.read(true).write(true).create_new(true).open(dir.path.join("snapshot"));
        let file = file.map_err(|source| dir.error(source))?;
        // The open file needs no name, so even a kill leaves nothing behind.
        if cfg!(unix) {
            dir.remove();
        }
        Ok(Download { file, checksum: crc32fast::Hasher::new(), length: 0, to: to.into(), dir })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.checksum.update(bytes);
        self.length += bytes.len() as u64;
        self.file.write_all(bytes).map_err(|source| self.dir.error(source))
    }

    /// Verifies the snapshot of the node `name`, and writes the backup.
    pub(super) fn finish(self, id: SnapshotMeta, name: &str) -> Result<Export, Error> {
        let Download { file, checksum, length, to, dir } = self;
        let data = data_in_file(file, length);
        let opened = snapshot::open(id, data, checksum.finalize()).map_err(|it| dir.error(it))?;
        let snapshot = opened.map_err(|error| Error::Storage {
            file: format!("the snapshot of {name}"),
            offset: 0,
            problem: format!("it is invalid ({})", error.name()),
            remedy: "use the version of this program that the cluster runs".to_string(),
        })?;
        export_snapshot(snapshot, &dir.path, &to, name)
    }
}

impl TemporaryDir {
    fn remove(&mut self) {
        if self.lock.take().is_some() {
            let _ = fs::remove_dir_all(&self.path);
        }
    }

    fn error(&self, source: io::Error) -> Error {
        Error::Io { doing: format!("store the snapshot in {}", self.path.display()), source }
    }
}
