//! Keeps the files of obsolete segments for the next ones. A sync of blocks that were written before needs
//! no change of the metadata, and their pages are already in the cache.
//!
//! A spare has a temporary name, so each start removes it. The old frames stay in the file. They are
//! invalid in the new segment, because their checksums cover the old number. A value in them could imitate
//! a frame of the new segment, so this has a random *nonce*, which each of its frames repeats (`format`).

use std::io;
use std::num::NonZeroU32;

use super::file_names;
use super::fs::{FileSystem, remove_lazily};

/// Maximum number of spares. They last from one snapshot to the next. A log that was kept for a member
/// that was away is much longer.
const MAX_SPARES: usize = 40;

/// The file of an obsolete segment of the full length.
pub(super) struct Spare {
    name: String,
    /// Everything up to this position was written at least once.
    pub(super) written: u64,
    pub(super) nonce: NonZeroU32,
}

impl Spare {
    /// Turns the file into the segment `name` with this header. Its contents are durable, but not its name.
    pub(super) fn reuse<F: FileSystem>(
        &self,
        files: &F,
        name: &str,
        head: &[u8],
    ) -> io::Result<F::File> {
        let file = files.open(&self.name)?;
        files.write_at(&file, 0, head)?;
        files.sync(&file)?;
        drop(file);
        files.rename(&self.name, name)?;
        files.open(name)
    }
}

/// The spares of a log. Each was one of its segments, so they never raise its peak size.
#[derive(Default)]
pub(super) struct Spares {
    spares: Vec<Spare>,
    /// Whether a spare was added or taken since the last call of `remove_unused`.
    is_in_use: bool,
}

impl Spares {
    /// Keeps a segment that the file `node` no longer names. Returns `false` if the caller must remove it.
    pub(super) fn keep<F: FileSystem>(&mut self, files: &F, number: u64, written: u64) -> bool {
        if self.spares.len() >= MAX_SPARES {
            return false;
        }
        let segment = file_names::segment(number);
        let name = file_names::temporary(&segment);
        let Some(nonce) = getrandom::u32().ok().and_then(NonZeroU32::new) else { return false };
        let is_kept = files.rename(&segment, &name).is_ok();
        self.spares.extend(is_kept.then_some(Spare { name, written, nonce }));
        self.is_in_use = true;
        is_kept
    }

    /// Returns the next spare of this length. An operator may have deleted or truncated the others.
    pub(super) fn next<F: FileSystem>(&mut self, files: &F, len: u64) -> Option<&Spare> {
        self.is_in_use = true;
        while let Some(Spare { name, .. }) = self.spares.last() {
            if files.open(name).and_then(|file| files.len(&file)).is_ok_and(|it| it == len) {
                break;
            }
            self.remove_next(files);
        }
        self.spares.last()
    }

    /// Forgets the result of `next`, because it has become a segment.
    pub(super) fn on_reused(&mut self) {
        self.spares.pop();
    }

    /// Frees the space of all spares, unless the log has used them since the last call.
    pub(super) fn remove_unused<F: FileSystem>(&mut self, files: &F) {
        if !std::mem::take(&mut self.is_in_use) {
            self.remove_all(files);
        }
    }

    pub(super) fn remove_all<F: FileSystem>(&mut self, files: &F) {
        while !self.spares.is_empty() {
            self.remove_next(files);
        }
    }

    /// An error costs only space, until the next start.
    fn remove_next<F: FileSystem>(&mut self, files: &F) {
        if let Some(Spare { name, .. }) = self.spares.pop() {
            let _ = remove_lazily(files, &name);
        }
    }
}
