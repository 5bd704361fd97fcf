//! The record of changes that all structures share.

use crate::Topic;

/// Bytes that each key, counter and job counts in addition to its texts.
const ITEM_BYTES: usize = 128;

/// Returns the size that an item with these texts counts.
pub(super) fn cost(texts: &[&str]) -> usize {
    ITEM_BYTES + texts.iter().map(|text| text.len()).sum::<usize>()
}

#[derive(Clone)]
pub(super) struct Journal {
    /// The last number that was used as a version, a token, a ticket, a session or for a job.
    pub revision: u64,
    /// The total cost of all items.
    pub bytes: usize,
    /// The topics that have changed, for the watches of this node.
    pub changes: Vec<Topic>,
}

impl Default for Journal {
    /// The version 0 requests a whole map, so no state has it.
    fn default() -> Journal {
        Journal { revision: 1, bytes: 0, changes: Vec::new() }
    }
}

impl Journal {
    pub fn next_number(&mut self) -> u64 {
        self.revision += 1;
        self.revision
    }
}
