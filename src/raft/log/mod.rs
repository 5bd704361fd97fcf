//! The log, as far as it is in memory.
//!
//! A compacted log starts after its *base*: a snapshot has replaced the entries up to there (Raft
//! §7). The log still knows the index and term of the base entry, so that the entry after it can be
//! checked.
//!
//! The log asserts that terms never decrease, that a truncation does not reach the base, and that a
//! compaction does not reach beyond the end. The caller decides which entries may be removed: it
//! never truncates committed entries, and compacts only entries that a durable snapshot covers.
//!
//! A log on disk *evicts* its older entries from the memory. They are then *stored*: the log knows their
//! terms and their approximate sizes, and keeps the internal ones (`stored`).
//!
//! ```text
//!   base_index        stored_end        last_index
//!       │ stored          │ in memory       │
//! ```
//!
//! Compacted and evicted entries are freed gradually. Freeing them at once would delay the node. The allocator
//! would also return their memory to the operating system, and the next entries would cause page
//! faults. So each new entry frees about as many bytes as it has, and flushes free the rest.

mod stored;
pub mod terms;
mod totals;

use std::collections::{VecDeque, vec_deque};

use crate::types::ids::{Index, Term, Time};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::LogEntry;

use self::stored::StoredEntries;
use self::terms::TermIndex;
use self::totals::{PrefixSums, Totals};

#[derive(Clone, Debug, Default)]
pub struct Log {
    /// They start with the base. Its index and its term are 0 until the log is compacted.
    terms: TermIndex,
    /// The last entry that is compacted or stored.
    stored_end: Index,
    stored: StoredEntries,
    /// Starts with compacted and evicted entries that are not freed yet.
    entries: VecDeque<LogEntry>,
    /// Number of these entries.
    unfreed: usize,
    sums: PrefixSums,
    /// The time of the last step of `free_compacted_step`.
    last_step_at: Time,
}

/// The end of an entry. It stays valid until this entry is truncated, or the log is replaced.
#[derive(Clone, Copy, Debug)]
pub struct LogPosition {
    pub index: Index,
    /// The size of the entries up to `index` that were appended to this log, in bytes.
    offset: u64,
}

/// A log on disk keeps applied entries of this size in memory, in bytes.
pub const LOG_MEMORY_BYTES: usize = 16 << 20;
/// The buffer of the log does not shrink below this capacity.
const MIN_CAPACITY: usize = 4096;
/// One step frees 1/64 of the compacted entries.
const STEP_FRACTION: usize = 64;
/// A step also frees this many bytes for each microsecond since the last one, up to
/// `MAX_STEP_BYTES`. So an idle node frees its memory quickly, even if its heartbeats are rare.
const STEP_BYTES_PER_US: u64 = 8;
const MAX_STEP_BYTES: u64 = 8 << 20;
/// Minimum time between two steps. A busy node flushes much more often, and its steps would leave
/// no memory for new entries to reuse.
const STEP_INTERVAL_US: u64 = 10_000;

impl Log {
    pub fn new() -> Log {
        Log::default()
    }

    /// Creates a log that starts after this entry, which a snapshot covers.
    pub fn with_base(index: Index, term: Term) -> Log {
        Log { terms: TermIndex::with_base(index, term), stored_end: index, ..Log::default() }
    }

    /// Returns the index of the last compacted entry, or 0 if there is none.
    pub fn base_index(&self) -> Index {
        self.terms.base().0
    }

    pub fn base_term(&self) -> Term {
        self.terms.base().1
    }

    /// Returns the index of the last entry, or 0 if there is none.
    #[inline]
    pub fn last_index(&self) -> Index {
        Index(self.stored_end.0 + self.len() as u64)
    }

    /// Returns the number of entries after the stored ones.
    fn len(&self) -> usize {
        self.entries.len() - self.unfreed
    }

    /// Returns the term of the last entry, or 0 if there is none.
    pub fn last_term(&self) -> Term {
        self.terms.last().1
    }

    pub fn terms(&self) -> &TermIndex {
        &self.terms
    }

    /// Returns whether the log has no entries, not even compacted ones.
    pub fn is_empty(&self) -> bool {
        self.last_index() == Index(0)
    }

    /// Returns the term of the entry at `index`. Returns `None` before the base and after the end.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.terms.term_at(index)
    }

    /// Returns whether the log has this entry, in memory or stored.
    pub fn contains(&self, index: Index) -> bool {
        self.base_index() < index && index <= self.last_index()
    }

    /// Returns the entry at `index`, unless it is a stored command.
    pub fn entry(&self, index: Index) -> Option<&LogEntry> {
        if index <= self.stored_end {
            let (found, entry) = self.stored.internal_from(index).next()?;
            return (found == index).then_some(entry);
        }
        self.loaded_from(index).next()
    }

    /// Returns the entries from `from` to the end, with their indexes. Panics if one of them is stored.
    pub fn from(&self, from: Index) -> impl Iterator<Item = (Index, &LogEntry)> {
        let from = from.max(self.base_index().next());
        assert!(from > self.stored_end, "entry {from} is not in memory");
        (from.0..).map(Index).zip(self.loaded_from(from))
    }

    /// Like `from`, but skips the stored entries.
    pub fn recent_from(&self, from: Index) -> impl Iterator<Item = (Index, &LogEntry)> {
        self.from(from.max(self.stored_end.next()))
    }

    /// Returns the next entries from this index on, as far as they need no read. There are none up to the base.
    #[inline]
    pub fn loaded_from(&self, from: Index) -> vec_deque::Iter<'_, LogEntry> {
        match from.0.checked_sub(self.stored_end.0 + 1) {
            Some(skipped) => {
                self.entries.range(self.unfreed + skipped.min(self.len() as u64) as usize..)
            }
            None if from > self.base_index() => self.stored.loaded_from(from),
            None => vec_deque::Iter::default(),
        }
    }

    /// Returns the totals of the entries after `before` up to `last`, in constant time. Compacted
    /// and missing entries do not count. Among the stored entries, both ends can be 32 entries too late.
    pub fn totals(&self, before: Index, last: Index) -> Totals {
        if last <= before { Totals::default() } else { self.sum_to(last) - self.sum_to(before) }
    }

    /// Returns the end of an entry, which may be the base.
    pub(super) fn position_after(&self, index: Index) -> LogPosition {
        LogPosition { index, offset: self.sum_to(index).size_bytes }
    }

    /// Returns the size of the entries after a position, in bytes.
    pub(super) fn bytes_after(&self, position: LogPosition) -> usize {
        let bytes = self.sums.last().size_bytes.checked_sub(position.offset);
        bytes.expect("the entry at this position was truncated") as usize
    }

    /// Returns the end of the last entry.
    fn end(&self) -> LogPosition {
        LogPosition { index: self.last_index(), offset: self.sums.last().size_bytes }
    }

    /// Returns the prefix sum up to `index`, which is clamped to the base and the end.
    fn sum_to(&self, index: Index) -> Totals {
        let (index, end) = (index.max(self.base_index()), self.last_index());
        if index >= end {
            return self.sums.last();
        }
        let next = self.sums.next_after(self.base_index(), index);
        let (next, sum) = next.unwrap_or((end, self.sums.last()));
        if index < self.stored_end {
            return if next <= self.stored_end { sum } else { self.sum_to(self.stored_end) };
        }
        sum - Totals::of_all(self.loaded_from(index.next()).take((next.0 - index.0) as usize))
    }

    /// Returns the lowest index such that the entries after it up to `last` have at most
    /// `max_bytes`. The result is not below the base, and `last` must not be either.
    pub fn index_within_bytes(&self, last: Index, max_bytes: usize) -> Index {
        let min_offset = self.position_after(last).offset.saturating_sub(max_bytes as u64);
        let (mut low, mut high) = (self.base_index(), last);
        while low < high {
            let middle = Index(low.0.midpoint(high.0));
            if self.position_after(middle).offset < min_offset {
                low = middle.next();
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the internal entries after `before` up to `last`. Takes constant time if there are
    /// none.
    pub fn internal_entries(
        &self,
        before: Index,
        last: Index,
    ) -> impl Iterator<Item = (Index, &InternalEntry)> {
        let stored = self.stored.internal_from(before.next()).take_while(move |it| it.0 <= last);
        let recent = self.recent_internal_entries(before, last);
        stored
            .chain(recent)
            .filter_map(|(index, entry)| Some((index, entry.payload.as_internal()?)))
    }

    /// Like `internal_entries`, but skips the stored entries.
    fn recent_internal_entries(
        &self,
        before: Index,
        last: Index,
    ) -> impl Iterator<Item = (Index, &LogEntry)> {
        let before = before.max(self.stored_end);
        self.from(before.next())
            .filter(|(_, entry)| entry.payload.as_internal().is_some())
            .take(self.totals(before, last).internal_count as usize)
    }

    /// Appends an entry and returns its index.
    #[inline(always)]
    pub fn append(&mut self, entry: LogEntry) -> Index {
        let entries = [entry];
        let index = self.prepare_append(&entries);
        let [entry] = entries;
        self.entries.push_back(entry);
        index
    }

    /// Appends several entries. This is faster than appending each of them.
    pub fn extend(&mut self, entries: Vec<LogEntry>) {
        self.prepare_append(&entries);
        self.entries.extend(entries);
    }

    /// Checks the entries that are about to be appended, adds them to the sums, and frees as much
    /// memory as they need. Returns the index of the last one.
    #[inline(always)]
    fn prepare_append(&mut self, entries: &[LogEntry]) -> Index {
        let end = self.end();
        let mut index = end.index;
        for entry in entries {
            index = index.next();
            self.terms.push(entry.term);
            self.sums.push(index, entry);
        }
        self.free_compacted(self.bytes_after(end));
        index
    }

    /// Removes the entries from `from` to the end.
    pub fn truncate_from(&mut self, from: Index) {
        let base = self.base_index();
        assert!(from > base, "truncation from {from} reaches into the base at {base}");
        let last = from.previous().min(self.last_index());
        self.sums.truncate_after(base, last, self.sum_to(last));
        self.terms.truncate_after(last);
        self.stored.truncate_after(last);
        self.stored_end = self.stored_end.min(last);
        self.entries.truncate(self.unfreed + (last.0 - self.stored_end.0) as usize);
    }

    /// Removes the entries up to `index`, which becomes the base.
    pub fn compact_to(&mut self, index: Index) {
        assert!(index <= self.last_index(), "compaction to {index} of {}", self.last_index());
        if index <= self.base_index() {
            return;
        }
        let last = self.terms.last();
        self.sums.compact_to(self.base_index(), index);
        self.terms.remove_before(index);
        self.stored.compact_to(index);
        self.forget_until(index);
        assert!(
            (self.last_index(), self.last_term()) == last,
            "a compaction moved the end of the log"
        );
    }

    /// Lets the entries in memory start after this one, unless they start later.
    fn forget_until(&mut self, index: Index) {
        self.unfreed += index.0.saturating_sub(self.stored_end.0) as usize;
        self.stored_end = self.stored_end.max(index);
    }

    /// Evicts the oldest entries if those up to `last` take more than `kept_bytes`. The disk must have them.
    pub fn evict(&mut self, last: Index, kept_bytes: usize) {
        // The slack makes evictions rare.
        let max_bytes = kept_bytes.saturating_add(kept_bytes / 8) as u64;
        if last <= self.stored_end || self.totals(self.stored_end, last).size_bytes <= max_bytes {
            return;
        }
        let end = self.index_within_bytes(last, kept_bytes);
        let internal = self.recent_internal_entries(self.stored_end, end);
        for (index, entry) in Vec::from_iter(internal.map(|(index, it)| (index, it.clone()))) {
            self.stored.push_internal(index, entry);
        }
        self.forget_until(end);
    }

    /// Returns the number of stored entries that stay in memory, because they are internal.
    pub fn stored_internal_count(&self) -> usize {
        self.stored.internal_count()
    }

    pub fn has_stored(&self) -> bool {
        self.stored_end > self.base_index()
    }

    /// Returns whether the log has this entry, but `loaded_from` does not return it.
    pub fn needs_read(&self, index: Index) -> bool {
        index <= self.stored_end && self.contains(index) && self.loaded_from(index).len() == 0
    }

    /// Keeps entries that were read from the disk for a while, as far as they still belong to this log.
    pub fn add_read_entries(&mut self, from: Index, mut entries: Vec<LogEntry>) {
        let indexes = (from.0..=self.stored_end.0).map(Index).zip(&entries);
        let count = indexes.take_while(|(index, it)| self.term_at(*index) == Some(it.term)).count();
        entries.truncate(count);
        if count > 0 {
            self.stored.add_block(from, entries);
        }
    }

    /// Frees some of the compacted entries, at most once per `STEP_INTERVAL_US`. A single step is
    /// short, but even a large compaction is freed within a few hundred steps.
    pub fn free_compacted_step(&mut self, now: Time) {
        // A log in memory survives a restart of its node, whose clock then starts at 0 again.
        let elapsed_us = now.0.abs_diff(self.last_step_at.0);
        if elapsed_us < STEP_INTERVAL_US {
            return;
        }
        self.last_step_at = now;
        let count = self.unfreed / STEP_FRACTION;
        self.entries.drain(..count);
        self.unfreed -= count;
        let bytes = elapsed_us.saturating_mul(STEP_BYTES_PER_US).min(MAX_STEP_BYTES);
        self.free_compacted(bytes as usize);
    }

    /// Frees compacted entries until their size reaches `bytes`, or none is left.
    #[inline]
    pub fn free_compacted(&mut self, mut bytes: usize) {
        while self.unfreed > 0 && bytes > 0 {
            let entry = self.entries.pop_front().expect("a compacted entry");
            bytes = bytes.saturating_sub(entry.size_bytes());
            self.unfreed -= 1;
            if self.unfreed == 0 {
                self.shrink_buffer();
            }
        }
    }

    /// Shrinks the buffer if most of it is unused.
    fn shrink_buffer(&mut self) {
        let (length, capacity) = (self.entries.len(), self.entries.capacity());
        if capacity > MIN_CAPACITY && length < capacity / 4 {
            self.entries.shrink_to(length * 2);
            self.sums.shrink_to(length * 2);
        }
    }

    /// Returns whether a log that ends with (`last_term`, `last_index`) is at least as up-to-date
    /// as this one. The terms are compared first, then the indexes (Raft §5.4.1).
    pub fn is_up_to_date(&self, last_term: Term, last_index: Index) -> bool {
        (last_term, last_index) >= (self.last_term(), self.last_index())
    }

    /// Returns the last index at or below `index` whose term is at most `term`, and its term. Two
    /// logs that differ at `index` agree at most up to there. This skips a whole term at once (Raft
    /// §5.3). Returns the base if no entry after it has such a term. Below the base the terms are
    /// unknown, so `index` and `term` are returned unchanged.
    pub fn find_conflict_by_term(&self, index: Index, term: Term) -> (Index, Term) {
        if index < self.base_index() {
            return (index, term);
        }
        let found = self.terms.last_up_to(term).map_or(self.base_index(), |last| last.min(index));
        (found, self.term_at(found).expect("an entry of this log"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;
    use crate::types::ids::ClusterId;
    use crate::types::log_entry::Payload;
    use crate::types::membership::Membership;

    impl Log {
        fn base(&self) -> (Index, Term) {
            self.terms.base()
        }
    }

    fn log(terms: &[u64]) -> Log {
        let mut log = Log::new();
        for &term in terms {
            log.append(LogEntry {
                term: Term(term),
                payload: Payload::Internal(InternalEntry::Empty),
            });
        }
        log
    }

    /// Compares all results that use the prefix sums with a pass over the entries.
    fn check_sums(log: &Log, before: Index, last: Index) {
        let entries = || log.from(before.next()).take_while(|(index, _)| *index <= last);
        let sum = |of: fn(&LogEntry) -> usize| entries().map(|(_, it)| of(it)).sum::<usize>();
        let (bytes, totals) = (sum(LogEntry::size_bytes), log.totals(before, last));
        assert_eq!(totals.size_bytes, bytes as u64);
        assert_eq!(totals.memory_bytes, sum(LogEntry::memory_bytes) as u64);
        let internal = entries().filter_map(|(at, it)| Some((at, it.payload.as_internal()?)));
        assert!(log.internal_entries(before, last).eq(internal));
        if log.base_index() <= before && before < last && last <= log.last_index() {
            assert_eq!(log.index_within_bytes(last, bytes), before);
            assert_eq!(log.index_within_bytes(last, bytes - 1), before.next());
            assert_eq!(log.index_within_bytes(last, usize::MAX), log.base_index());
        }
    }

    /// Returns a command of this length, or sometimes an internal entry.
    fn mixed_entry(length: u64) -> LogEntry {
        let members = || Box::new(Membership::new(ClusterId(1), Vec::new()));
        let payload = match length % 20 {
            3 => Payload::Internal(InternalEntry::Empty),
            11 => Payload::Internal(InternalEntry::Members(members())),
            _ => Payload::Client(vec![0; length as usize].into()),
        };
        LogEntry { term: Term(1), payload }
    }

    proptest! {
        #[test]
        fn the_sums_match_the_entries_after_each_change(
            base in 0..100_u64,
            changes in vec((0..5, 0..100_u64, 0..100_u64), 0..30),
        ) {
            let mut log = Log::with_base(Index(base), Term(1));
            for (kind, first, count) in changes {
                let index = Index(log.base_index().0 + first).min(log.last_index());
                let position = log.position_after(index);
                match kind {
                    0 => log.truncate_from(index.next()),
                    1 => log.compact_to(index),
                    2 => _ = log.append(mixed_entry(count)),
                    _ => log.extend((first..first + count).map(mixed_entry).collect()),
                }
                let bytes = log.from(index.next()).map(|(_, entry)| entry.size_bytes());
                assert_eq!(log.bytes_after(position), bytes.sum::<usize>());
                check_sums(&log, Index(0), index);
                check_sums(&log, index, Index(index.0 + count));
            }
        }
    }

    proptest! {
        #[test]
        fn a_log_that_evicts_equals_one_that_keeps_all_entries(
            changes in vec((0..6, 0..100_u64, 0..100_u64), 0..40),
        ) {
            let (mut full, mut lean) = (Log::new(), Log::new());
            let mut term = Term(1);
            for (kind, first, count) in changes {
                let index = Index(full.base_index().0 + first).min(full.last_index());
                let position = lean.position_after(index);
                let rest = Vec::from_iter(full.from(index.next()).map(|(_, it)| it.clone()));
                for log in [&mut full, &mut lean] {
                    let new = (first..first + count).map(|it| LogEntry { term, ..mixed_entry(it) });
                    match kind {
                        0 => log.truncate_from(index.next()),
                        1 => log.compact_to(index),
                        2 | 3 => log.extend(new.collect()),
                        _ => {}
                    }
                }
                if kind == 4 {
                    lean.evict(index, count as usize);
                }
                // After a truncation, this read is late.
                lean.add_read_entries(index.next(), rest);
                term = Term(term.0 + u64::from(kind == 0));

                assert!(lean.bytes_after(position) <= lean.sums.last().size_bytes as usize);
                let last = full.last_index();
                assert_eq!((lean.base(), lean.last_index()), (full.base(), last));
                assert!(lean.internal_entries(index, last).eq(full.internal_entries(index, last)));
                for at in (0..=last.0 + 1).map(Index) {
                    assert_eq!(lean.term_at(at), full.term_at(at));
                    assert!(lean.sum_to(at).size_bytes <= lean.sum_to(at.next()).size_bytes);
                    let loaded = lean.loaded_from(at);
                    assert_eq!(loaded.len() == 0 && full.contains(at), lean.needs_read(at));
                    assert!(loaded.clone().take(3).eq(full.loaded_from(at).take(loaded.len().min(3))));
                    assert!(loaded.len() <= full.loaded_from(at).len());
                }
            }
        }
    }

    /// Pitfall: longer-log-wins.
    #[test]
    fn the_last_term_is_compared_before_the_last_index() {
        let long_and_old = log(&[1, 1, 1, 1]);
        assert!(long_and_old.is_up_to_date(Term(2), Index(2)));
        assert!(!log(&[1, 2]).is_up_to_date(Term(1), Index(4)));
        assert!(log(&[1, 2]).is_up_to_date(Term(2), Index(2)));
        assert!(!log(&[1, 2, 2]).is_up_to_date(Term(2), Index(2)));
    }

    #[test]
    fn find_conflict_by_term_matches_a_linear_search() {
        let log = log(&[1, 1, 3, 3, 3, 6, 6]);
        for index in 0..10 {
            for term in 0..8 {
                let mut expected = Index(index).min(log.last_index());
                while expected > Index(0) && log.term_at(expected).unwrap() > Term(term) {
                    expected = expected.previous();
                }
                let found = log.find_conflict_by_term(Index(index), Term(term));
                assert_eq!(
                    found,
                    (expected, log.term_at(expected).unwrap()),
                    "at {index}, term {term}"
                );
            }
        }
    }

    #[test]
    fn a_compacted_log_equals_the_full_log_after_its_base() {
        let terms = [1, 1, 3, 3, 3, 6, 6];
        for base in 0..=7 {
            let (full, mut compacted) = (log(&terms), log(&terms));
            compacted.compact_to(Index(base));
            // The result is the same before, while and after the compacted entries are freed.
            for _ in 0..=7 {
                assert_eq!(
                    (compacted.base_index(), compacted.last_index()),
                    (Index(base), Index(7))
                );
                assert_eq!(compacted.last_term(), Term(6));
                for index in 0..10 {
                    let at = Index(index);
                    let here = index >= base && index <= 7;
                    assert_eq!(compacted.term_at(at), full.term_at(at).filter(|_| here));
                    assert_eq!(compacted.entry(at).is_some(), here && index > base);
                    let rest: Vec<_> = full.from(Index(index.max(base + 1))).collect();
                    assert_eq!(compacted.from(at).collect::<Vec<_>>(), rest);
                    for term in (0..8).map(Term) {
                        let (found, _) = full.find_conflict_by_term(at, term);
                        let known = found >= Index(base) && at >= Index(base);
                        let other = if index < base { (at, term) } else { compacted.base() };
                        let found =
                            if known { full.find_conflict_by_term(at, term) } else { other };
                        assert_eq!(compacted.find_conflict_by_term(at, term), found);
                    }
                }
                compacted.free_compacted(1);
            }
            assert_eq!(compacted.unfreed, 0);
            compacted.compact_to(Index(base.saturating_sub(1)));
            assert_eq!(compacted.base_index(), Index(base), "the base moved back");
            compacted.append(LogEntry {
                term: Term(7),
                payload: Payload::Internal(InternalEntry::Empty),
            });
            assert_eq!(compacted.last_index(), Index(8));
        }
        assert_eq!(Log::with_base(Index(9), Term(4)).term_at(Index(9)), Some(Term(4)));
    }

    /// Returns an entry whose `size_bytes` is this number.
    fn entry_of_size(bytes: usize) -> LogEntry {
        LogEntry { term: Term(1), payload: Payload::Client(vec![0; bytes - 16].into()) }
    }

    /// Compacted entries must not increase the peak memory. New entries should reuse their pages.
    #[test]
    fn a_new_entry_frees_as_many_bytes_as_it_has() {
        let mut log = Log::new();
        (0..20).for_each(|_| _ = log.append(entry_of_size(100)));
        log.compact_to(Index(12));
        assert_eq!((log.unfreed, log.len()), (12, 8));
        for (bytes, unfreed) in [(100, 11), (20, 10), (450, 5)] {
            log.append(entry_of_size(bytes));
            assert_eq!(log.unfreed, unfreed, "after an entry of {bytes} bytes");
        }
        log.compact_to(Index(14));
        assert_eq!((log.unfreed, log.len()), (7, 9));
        log.truncate_from(Index(16));
        assert_eq!((log.last_index(), log.len()), (Index(15), 1));
        log.append(entry_of_size(10_000));
        assert_eq!((log.unfreed, log.entries.len()), (0, 2));
    }

    #[test]
    fn large_entries_are_freed_by_time_instead_of_by_the_number_of_flushes() {
        for flush_interval_us in [100, 30_000, 300_000] {
            let mut log = Log::new();
            (0..50).for_each(|_| _ = log.append(entry_of_size(80_000)));
            log.compact_to(Index(50));
            for now in (0..=300_000).step_by(flush_interval_us) {
                log.free_compacted_step(Time(now));
            }
            assert_eq!(log.unfreed, 20, "with a flush every {flush_interval_us} us");
        }
    }

    #[test]
    fn a_step_after_a_long_pause_frees_a_limited_amount() {
        let (mut log, entry) = (Log::new(), entry_of_size(1 << 20));
        (0..20).for_each(|_| _ = log.append(entry.clone()));
        log.compact_to(Index(20));
        log.free_compacted_step(Time(60_000_000));
        assert_eq!(log.unfreed, 12);
    }

    #[test]
    fn steps_continue_after_the_clock_restarts() {
        let mut log = log(&[1; 20]);
        log.free_compacted_step(Time(3_600_000_000));
        log.compact_to(Index(20));
        log.free_compacted_step(Time(STEP_INTERVAL_US));
        assert_eq!(log.unfreed, 0);
    }

    /// A log of a million entries is freed within a few hundred steps, and no step frees more than
    /// a small part of it.
    #[test]
    fn a_large_compaction_is_freed_in_bounded_steps() {
        let (mut log, entry) = (Log::new(), entry_of_size(1_250));
        (0..1_000_000).for_each(|_| _ = log.append(entry.clone()));
        log.compact_to(Index(1_000_000));
        let mut steps = 0;
        while log.unfreed > 0 {
            let before = log.unfreed;
            log.free_compacted_step(Time(steps * STEP_INTERVAL_US));
            assert!(before - log.unfreed <= 64 + before / 64);
            steps += 1;
        }
        assert!((200..600).contains(&steps), "{steps} steps");
        assert!(log.entries.capacity() <= MIN_CAPACITY);
    }

    #[test]
    fn truncation_beyond_the_end_changes_nothing() {
        let mut log = log(&[1, 2]);
        log.truncate_from(Index(3));
        assert_eq!(log.last_index(), Index(2));
        log.truncate_from(Index(1));
        assert!(log.is_empty());
        assert_eq!(log.from(Index(1)).count(), 0);
    }
}
