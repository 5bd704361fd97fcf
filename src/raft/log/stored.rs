//! The entries at the start of a log whose commands are only on the disk.
//!
//! The protocol needs its internal entries at any time, so they stay in memory. Commands return in
//! *blocks*, which the caller reads when the state machine or a follower needs them.

use std::collections::{VecDeque, vec_deque};

use crate::types::ids::Index;
use crate::types::log_entry::LogEntry;

/// Number of blocks that stay in memory. More readers than this read some blocks twice.
const MAX_BLOCKS: usize = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct StoredEntries {
    /// In the order of the log.
    internal: VecDeque<(Index, LogEntry)>,
    /// The oldest one first. They may overlap.
    blocks: VecDeque<Block>,
}

#[derive(Clone, Debug)]
struct Block {
    first: Index,
    entries: VecDeque<LogEntry>,
}

impl StoredEntries {
    /// Keeps an internal entry, which must follow all earlier ones.
    pub(super) fn push_internal(&mut self, index: Index, entry: LogEntry) {
        self.internal.push_back((index, entry));
    }

    /// Returns the internal entries from this index on.
    pub(super) fn internal_from(&self, from: Index) -> impl Iterator<Item = (Index, &LogEntry)> {
        self.internal.range(self.count_before(from)..).map(|(index, entry)| (*index, entry))
    }

    pub(super) fn internal_count(&self) -> usize {
        self.internal.len()
    }

    fn count_before(&self, index: Index) -> usize {
        self.internal.partition_point(|(at, _)| *at < index)
    }

    pub(super) fn add_block(&mut self, first: Index, entries: Vec<LogEntry>) {
        if self.blocks.len() == MAX_BLOCKS {
            self.blocks.pop_front();
        }
        self.blocks.push_back(Block { first, entries: entries.into() });
    }

    /// Returns the most entries that a block has from this index on.
    pub(super) fn loaded_from(&self, from: Index) -> vec_deque::Iter<'_, LogEntry> {
        let rests = self.blocks.iter().filter_map(|block| {
            let skipped = usize::try_from(from.0.checked_sub(block.first.0)?).ok()?;
            (skipped < block.entries.len()).then(|| block.entries.range(skipped..))
        });
        rests.max_by_key(ExactSizeIterator::len).unwrap_or_default()
    }

    /// Removes the entries after `last`.
    pub(super) fn truncate_after(&mut self, last: Index) {
        self.internal.truncate(self.count_before(last.next()));
        self.blocks.clear();
    }

    /// Removes the entries up to `base`.
    pub(super) fn compact_to(&mut self, base: Index) {
        self.internal.drain(..self.count_before(base.next()));
        self.blocks.retain(|block| block.first.0 + block.entries.len() as u64 > base.next().0);
    }
}
