//! The place of the two snapshots that a repair needs: the received one, and that of the replaced state.

use std::fmt;
use std::io::{self, Write};

use crate::types::encoding::snapshot::SnapshotSink;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::snapshot_data::SnapshotData;

/// The thread of the state machine calls these functions, so they may take long.
pub(crate) trait RepairStorage: fmt::Debug + Send + Sync {
    /// Creates a place for bytes that no restart needs.
    fn create(&self) -> io::Result<Box<dyn Spool>>;

    /// Keeps a state for the operator, before a repair replaces it. Returns its path, if it has one.
    fn keep(&self, replaced: &Snapshot) -> Result<Option<String>, String>;
}

/// Bytes that are written once, and then read.
pub(crate) trait Spool: Write + Send {
    fn into_data(self: Box<Self>) -> io::Result<SnapshotData>;
}

impl SnapshotSink for Box<dyn Spool> {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn finish(self, _: SnapshotMeta) -> io::Result<SnapshotData> {
        self.into_data()
    }
}

/// The storage of a node without a disk.
#[derive(Debug)]
pub(crate) struct InMemory;

impl RepairStorage for InMemory {
    fn create(&self) -> io::Result<Box<dyn Spool>> {
        Ok(Box::new(Vec::new()))
    }

    fn keep(&self, _: &Snapshot) -> Result<Option<String>, String> {
        Ok(None)
    }
}

impl Spool for Vec<u8> {
    fn into_data(self: Box<Self>) -> io::Result<SnapshotData> {
        Ok((*self).into())
    }
}
