//! Reads a snapshot from a file that the storage of the log does not manage.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::types::snapshot_data::{ReadAt, SnapshotData};

struct SharedFile(Mutex<File>);

impl ReadAt for SharedFile {
    fn read_exact_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut file = self.0.lock();
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(buffer)
    }
}

/// Returns the first `length` bytes of a file.
pub(super) fn data_in_file(file: File, length: u64) -> SnapshotData {
    SnapshotData::in_file(Arc::new(SharedFile(Mutex::new(file))), 0, length)
}
