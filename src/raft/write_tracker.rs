//! Tracks which part of the log is durable.
//!
//! The protocol issues numbered writes and continues without waiting. `complete` reports that a
//! write is durable: immediately if the log is only in memory, otherwise when the disk has
//! finished. Writes complete in order.
//!
//! Each pending write knows the last index that it makes durable. A truncation at `k` lowers these
//! indexes, and the durable index, to `k - 1`. So the late completion of a write never acknowledges
//! the entries that replaced the truncated ones.

use std::collections::VecDeque;

use crate::ids::{Index, Time, WriteNumber};

/// A write request. It replaces the log from `from` on with the current entries. If `hard` is set,
/// it also writes term, vote and cluster, and the whole write is atomic. If `install` is set, a
/// snapshot replaces the previous log first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteRequest {
    /// The number that `complete` refers to.
    pub number: WriteNumber,
    /// Whether term, vote or cluster changed.
    pub hard: bool,
    /// Whether a snapshot replaces the previous log.
    pub install: bool,
    /// The first index that changed; `None` if the log did not change.
    pub from: Option<Index>,
}

/// The writes that are pending, and what has to be written next.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct WriteTracker {
    issued: WriteNumber,
    completed: WriteNumber,
    durable: Index,
    outstanding: VecDeque<PendingWrite>,
    /// When the last write completed.
    completed_at: Time,
    unwritten_from: Option<Index>,
    installed: bool,
    hard_dirty: bool,
    /// The last write that contains term, vote and cluster.
    hard_in: WriteNumber,
    load: DiskLoad,
}

/// Measures the work and the speed of the disk. It affects only the detection of stalls.
#[derive(Clone, Debug, Default)]
struct DiskLoad {
    /// Size of all entries that were appended since the start, in bytes.
    appended_bytes: u64,
    /// The value of `appended_bytes` when each pending write was issued, the oldest first.
    issued_bytes: VecDeque<u64>,
    /// The same for the last completed write.
    completed_bytes: u64,
    batch_bytes: u64,
    last_write_us: u64,
}

impl DiskLoad {
    fn on_issued(&mut self) {
        self.issued_bytes.push_back(self.appended_bytes);
        if self.issued_bytes.len() == 1 {
            self.start_batch();
        }
    }

    /// Records that the oldest pending write is complete, `write_us` after it was issued.
    fn on_completed(&mut self, write_us: u64) {
        self.completed_bytes = self.issued_bytes.pop_front().expect("a write is pending");
        self.last_write_us = write_us;
        self.start_batch();
    }

    /// Records that the disk starts to work on all pending writes.
    fn start_batch(&mut self) {
        self.batch_bytes = self.issued_bytes.back().map_or(0, |end| end - self.completed_bytes);
    }
}

/// The exploration does not model time, so the load must not distinguish its states.
#[cfg(test)]
impl std::hash::Hash for DiskLoad {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}

/// A write that is not complete yet.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
struct PendingWrite {
    number: WriteNumber,
    /// The last index that is durable when the write completes.
    end: Index,
    issued_at: Time,
}

impl WriteTracker {
    /// Creates the tracker for a log that was read from disk.
    pub fn recovered(last_index: Index) -> WriteTracker {
        WriteTracker { durable: last_index, ..WriteTracker::default() }
    }

    /// Returns the last index that would survive a crash now.
    pub fn durable(&self) -> Index {
        self.durable
    }

    /// Records that term, vote or cluster changed.
    pub fn hard_changed(&mut self) {
        self.hard_dirty = true;
    }

    /// Returns the write after which the current term, vote and cluster are durable.
    pub fn hard_gate(&self) -> WriteNumber {
        if self.hard_dirty { WriteNumber(self.issued.0 + 1) } else { self.hard_in }
    }

    /// Returns the write after which the cluster is durable. The cluster is written together with
    /// the first entry.
    pub fn cluster_gate(&self) -> WriteNumber {
        if self.durable > Index(0) { WriteNumber(0) } else { self.hard_gate() }
    }

    /// Returns when the last write with term, vote and cluster was issued, or `None` if it is
    /// complete.
    pub fn hard_waits_since(&self) -> Option<Time> {
        // Write numbers are consecutive.
        let first = self.outstanding.front()?.number.0;
        let position = usize::try_from(self.hard_in.0.checked_sub(first)?).ok()?;
        self.outstanding.get(position).map(|write| write.issued_at)
    }

    /// A planted bug (`mutations`): reports more entries as durable than were written.
    #[cfg(test)]
    pub fn bug_reports_entries_as_durable(&mut self, index: Index) {
        self.durable = self.durable.max(index);
    }

    /// Returns whether this write is complete.
    pub fn is_completed(&self, number: WriteNumber) -> bool {
        self.completed >= number
    }

    /// Records that the next write contains another entry of this size.
    pub fn add_bytes(&mut self, bytes: usize) {
        self.load.appended_bytes += bytes as u64;
    }

    /// Records that entries were appended from `from` on.
    pub fn appended(&mut self, from: Index) {
        let lowest = self.unwritten_from.map_or(from, |unwritten| unwritten.min(from));
        self.unwritten_from = Some(lowest);
    }

    /// Records that the log was truncated. Nothing from `from` on is durable, even if a pending
    /// write completes later.
    pub fn truncated(&mut self, from: Index) {
        self.durable = self.durable.min(from.previous());
        for write in &mut self.outstanding {
            write.end = write.end.min(from.previous());
        }
        self.appended(from);
    }

    /// Records that a snapshot replaced the log. Only the entries up to `kept` remain valid on
    /// disk.
    pub fn installed(&mut self, kept: Index) {
        self.truncated(kept.next());
        self.unwritten_from = None;
        self.installed = true;
    }

    /// Returns since when the disk has completed nothing although a write is pending.
    pub fn waiting_since(&self) -> Option<Time> {
        self.outstanding.front().map(|write| write.issued_at.max(self.completed_at))
    }

    /// Returns the size of the entries that were pending at `waiting_since`, in bytes. The disk may
    /// write all of them before it completes a write. Later writes wait for the next batch.
    pub fn batch_bytes(&self) -> u64 {
        self.load.batch_bytes
    }

    /// Returns the time from the issue to the completion of the last completed write, in
    /// microseconds.
    pub fn last_write_us(&self) -> u64 {
        self.load.last_write_us
    }

    /// Returns the next write, or `None` if nothing changed. `last_index` is the end of the log.
    pub fn issue(&mut self, last_index: Index, now: Time) -> Option<WriteRequest> {
        if !self.hard_dirty && !self.installed && self.unwritten_from.is_none() {
            return None;
        }
        assert!(self.durable <= last_index, "durable {} beyond {last_index}", self.durable);
        self.check_no_gap(last_index);
        self.issued.0 += 1;
        let write = WriteRequest {
            number: self.issued,
            hard: self.hard_dirty,
            install: std::mem::take(&mut self.installed),
            from: self.unwritten_from.take(),
        };
        if write.hard {
            self.hard_in = write.number;
            self.hard_dirty = false;
        }
        let (number, issued_at) = (write.number, now);
        self.outstanding.push_back(PendingWrite { number, end: last_index, issued_at });
        self.load.on_issued();
        Some(write)
    }

    /// Asserts that the next write starts where the previous one ends. Otherwise an entry would
    /// count as durable although no write contains it.
    fn check_no_gap(&self, last_index: Index) {
        let end = self.outstanding.back().map_or(self.durable, |write| write.end);
        let from = self.unwritten_from.unwrap_or(last_index.next());
        assert!(from <= last_index.next(), "a write from {from} of a log up to {last_index}");
        assert!(self.installed || from <= end.next(), "a write from {from} after one up to {end}");
    }

    /// Records that all writes up to `number` are complete.
    pub fn complete(&mut self, number: WriteNumber, now: Time) {
        assert!(number <= self.issued, "write {number:?} was never issued");
        while let Some(&PendingWrite { number: done, end, issued_at }) = self.outstanding.front() {
            if done > number {
                break;
            }
            self.outstanding.pop_front();
            self.load.on_completed(now.since(issued_at));
            // A truncation lowers both.
            assert!(end >= self.durable, "durable {} after a write up to {end}", self.durable);
            self.durable = end;
        }
        self.completed = self.completed.max(number);
        let pending = self.issued.0 - self.completed.0;
        assert!(self.outstanding.len() as u64 == pending, "{pending} writes are pending: {self:?}");
        self.completed_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pitfall late-write-completion: the late completion of a write does not acknowledge the
    /// entries that replaced its truncated ones.
    #[test]
    fn completing_a_truncated_write_does_not_acknowledge_new_entries() {
        let mut durability = WriteTracker::recovered(Index(5));
        durability.appended(Index(6));
        let first = durability.issue(Index(9), Time(0)).unwrap();
        durability.truncated(Index(7));
        durability.appended(Index(7));
        let second = durability.issue(Index(10), Time(0)).unwrap();
        assert_eq!(durability.durable(), Index(5));

        durability.complete(first.number, Time(9));
        assert_eq!(durability.durable(), Index(6), "7 to 9 of the first write were truncated");
        durability.complete(second.number, Time(9));
        assert_eq!(durability.durable(), Index(10));
    }

    #[test]
    fn truncation_lowers_the_durable_index() {
        let mut durability = WriteTracker::recovered(Index(5));
        durability.truncated(Index(3));
        assert_eq!(durability.durable(), Index(2));
        let write = durability.issue(Index(2), Time(0)).unwrap();
        assert_eq!(write.from, Some(Index(3)));
        durability.complete(write.number, Time(9));
        assert_eq!(durability.durable(), Index(2));
    }

    /// Pitfall append-during-install: a write was pending when a snapshot replaced the log.
    #[test]
    fn completing_a_replaced_write_does_not_acknowledge_the_snapshot() {
        let mut durability = WriteTracker::recovered(Index(5));
        durability.appended(Index(6));
        let old = durability.issue(Index(9), Time(7)).unwrap();
        assert_eq!(durability.waiting_since(), Some(Time(7)));
        durability.appended(Index(10));
        durability.installed(Index(4));
        durability.appended(Index(101));
        let new = durability.issue(Index(101), Time(8)).unwrap();
        assert_eq!((new.install, new.from), (true, Some(Index(101))));
        assert_eq!(durability.durable(), Index(4));
        durability.complete(old.number, Time(9));
        assert_eq!(durability.durable(), Index(4));
        durability.complete(new.number, Time(9));
        assert_eq!(durability.durable(), Index(101));
        assert_eq!(durability.waiting_since(), None);
        assert_eq!(durability.issue(Index(101), Time(9)), None);
    }

    #[test]
    fn a_vote_is_durable_after_the_write_that_contains_it() {
        let mut durability = WriteTracker::default();
        assert!(durability.is_completed(durability.hard_gate()));
        durability.hard_changed();
        let gate = durability.hard_gate();
        assert!(!durability.is_completed(gate));
        let write = durability.issue(Index(0), Time(0)).unwrap();
        assert_eq!((write.number, write.hard, write.from), (gate, true, None));
        assert_eq!(durability.hard_gate(), gate);
        durability.complete(gate, Time(9));
        assert!(durability.is_completed(gate));
        assert_eq!(durability.issue(Index(0), Time(0)), None);
    }
}
