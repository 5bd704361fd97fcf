//! The entries that the state machine has not applied yet (`lastApplied` in Raft Figure 2).

use crate::ids::Index;

use super::log::Log;

/// The entries after the last applied one, committed or not.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Unapplied {
    last_applied: Index,
    bytes: usize,
}

impl Unapplied {
    /// Measures the entries of a log after `last_applied`.
    pub(super) fn new(log: &Log, last_applied: Index) -> Unapplied {
        let bytes = log.from(last_applied.next()).map(|(_, entry)| entry.size_bytes()).sum();
        Unapplied { last_applied, bytes }
    }

    /// Returns the last entry that the state machine has applied or received in a snapshot.
    pub fn last_applied(&self) -> Index {
        self.last_applied
    }

    /// Returns the size of the entries, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that an entry of this size was appended.
    pub(super) fn appended(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Records that the entries from `from` on are about to be removed from the log.
    pub(super) fn truncated(&mut self, log: &Log, from: Index) {
        let removed: usize = log.from(from).map(|(_, entry)| entry.size_bytes()).sum();
        assert!(removed <= self.bytes, "removes {removed} of {} bytes", self.bytes);
        self.bytes -= removed;
    }

    /// Records that the state machine has applied the log up to `index`.
    pub(super) fn advance(&mut self, log: &Log, index: Index) {
        if index <= self.last_applied {
            return;
        }
        let applied = log.from(self.last_applied.next()).take_while(|(at, _)| *at <= index);
        let bytes: usize = applied.map(|(_, entry)| entry.size_bytes()).sum();
        assert!(bytes <= self.bytes, "applies {bytes} of {} bytes", self.bytes);
        self.bytes -= bytes;
        self.last_applied = index;
    }
}
