//! Prefix sums over the entries of the log.
//!
//! Several modules need the size of a range of entries, or search it for the rare internal entries.
//! A range can have 100,000 entries, and the event loop waits while they are read. With prefix
//! sums, the result is the difference between the sums at both ends of the range.
//!
//! Only every 32nd sum is stored, which costs less than one byte per entry.

use std::collections::VecDeque;
use std::ops::{Add, Sub};

use crate::types::ids::Index;
use crate::types::log_entry::LogEntry;

/// A sum is stored for each index that is a multiple of this number.
const STRIDE: u64 = 32;

/// Sums over a range of entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The sum of `LogEntry::size_bytes`.
    pub size_bytes: u64,
    /// The sum of `LogEntry::memory_bytes`.
    pub memory_bytes: u64,
    /// Number of entries that are not from clients.
    pub internal_count: u64,
}

impl Totals {
    pub(super) fn of_all<'a>(entries: impl Iterator<Item = &'a LogEntry>) -> Totals {
        entries.map(Totals::of).fold(Totals::default(), Totals::add)
    }

    #[inline(always)]
    fn of(entry: &LogEntry) -> Totals {
        Totals {
            size_bytes: entry.size_bytes() as u64,
            memory_bytes: entry.memory_bytes() as u64,
            internal_count: u64::from(entry.payload.as_internal().is_some()),
        }
    }

    #[inline(always)]
    fn combine(self, other: Totals, operation: impl Fn(u64, u64) -> u64) -> Totals {
        Totals {
            size_bytes: operation(self.size_bytes, other.size_bytes),
            memory_bytes: operation(self.memory_bytes, other.memory_bytes),
            internal_count: operation(self.internal_count, other.internal_count),
        }
    }
}

impl Add for Totals {
    type Output = Totals;

    fn add(self, other: Totals) -> Totals {
        self.combine(other, u64::add)
    }
}

impl Sub for Totals {
    type Output = Totals;

    fn sub(self, other: Totals) -> Totals {
        self.combine(other, |sum, part| sum.checked_sub(part).expect("a part exceeds its sum"))
    }
}

/// The sums since a log was created. A compaction does not change them.
#[derive(Clone, Debug, Default)]
pub(super) struct PrefixSums {
    /// The sums up to each multiple of `STRIDE` after the base of the log.
    stored: VecDeque<Totals>,
    /// The sum up to the last entry.
    last: Totals,
}

impl PrefixSums {
    /// Returns the sum up to the last entry.
    pub(super) fn last(&self) -> Totals {
        self.last
    }

    /// Adds the new last entry of the log.
    #[inline(always)]
    pub(super) fn push(&mut self, index: Index, entry: &LogEntry) {
        self.last = self.last + Totals::of(entry);
        if index.0.is_multiple_of(STRIDE) {
            self.stored.push_back(self.last);
        }
    }

    /// Returns the first stored sum after `index`, and its index. The log starts after `base`.
    pub(super) fn next_after(&self, base: Index, index: Index) -> Option<(Index, Totals)> {
        let sum = self.stored.get(stored_count(base, index))?;
        Some((Index((index.0 / STRIDE + 1) * STRIDE), *sum))
    }

    /// Records that the log now ends at `index`. `sum` is the sum up to there.
    pub(super) fn truncate_after(&mut self, base: Index, index: Index, sum: Totals) {
        self.stored.truncate(stored_count(base, index));
        self.last = sum;
    }

    /// Records that the base of the log moves to `index`.
    pub(super) fn compact_to(&mut self, base: Index, index: Index) {
        self.stored.drain(..stored_count(base, index));
    }

    /// Frees the memory that a log with this capacity does not need.
    pub(super) fn shrink_to(&mut self, log_capacity: usize) {
        self.stored.shrink_to(log_capacity / STRIDE as usize);
    }
}

/// Returns the number of stored sums after `base`, up to `index`.
fn stored_count(base: Index, index: Index) -> usize {
    (index.0 / STRIDE - base.0 / STRIDE) as usize
}
