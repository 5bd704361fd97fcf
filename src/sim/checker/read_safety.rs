//! Checks that linearizable reads are not stale.

use super::{ClusterHistory, Property, PropertyResult, broken, ensure};
use crate::types::ids::{BootId, Index};

/// A read observes all entries that any node had committed when the read was requested.
pub const READS_NOT_STALE: Property =
    Property { name: "Reads Are Not Stale", source: "thesis §6.4" };

impl ClusterHistory {
    /// Records a read request. The read must observe all entries that are committed now.
    pub fn read_asked(&mut self, boot_id: BootId, id: u64) {
        let reached = self.committed();
        self.reads.insert((boot_id, id), reached);
    }

    /// Checks a read that was confirmed at `index`.
    pub fn check_read(&self, boot_id: BootId, id: u64, index: Index) -> PropertyResult {
        let Some(&min_index) = self.reads.get(&(boot_id, id)) else {
            return broken(&READS_NOT_STALE, format!("read {id} was never requested"));
        };
        ensure(&READS_NOT_STALE, index >= min_index, || {
            format!("read {id} is served at {index}, but {min_index} was committed before")
        })
    }
}
