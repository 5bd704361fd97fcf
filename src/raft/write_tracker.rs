//! Tracks which part of the log is durable.
//!
//! The algorithm issues numbered writes and continues without waiting. `complete` reports that a
//! write is durable: immediately if the log is only in memory, otherwise when the disk has
//! finished. Writes complete in order.
//!
//! Each pending write knows the last index that it makes durable. A truncation at `k` lowers these
//! indexes, and the durable index, to `k - 1`. So the late completion of a write never acknowledges
//! the entries that replaced the truncated ones.

use std::collections::VecDeque;

use crate::types::ids::{Index, Time, WriteNumber};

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
    /// The approximate size of the new entries in bytes.
    pub bytes: u64,
}

/// The writes that are pending, and what has to be written next.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct WriteTracker {
    issued: WriteNumber,
    completed: WriteNumber,
    pub(super) durable: Index,
    outstanding: VecDeque<PendingWrite>,
    unwritten_from: Option<Index>,
    /// Size of the entries that were appended since the last write, in bytes.
    unwritten_bytes: u64,
    installed: bool,
    hard_dirty: bool,
    /// The last write that contains term, vote and cluster.
    hard_in: WriteNumber,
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

    /// Returns whether this write is complete.
    pub fn is_completed(&self, number: WriteNumber) -> bool {
        self.completed >= number
    }

    /// Records that the next write contains another entry of this size.
    pub fn add_bytes(&mut self, bytes: usize) {
        self.unwritten_bytes += bytes as u64;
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
            bytes: std::mem::take(&mut self.unwritten_bytes),
        };
        if write.hard {
            self.hard_in = write.number;
            self.hard_dirty = false;
        }
        let (number, issued_at) = (write.number, now);
        self.outstanding.push_back(PendingWrite { number, end: last_index, issued_at });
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
    pub fn complete(&mut self, number: WriteNumber) {
        assert!(number <= self.issued, "write {number:?} was never issued");
        while let Some(&PendingWrite { number: done, end, .. }) = self.outstanding.front() {
            if done > number {
                break;
            }
            self.outstanding.pop_front();
            // A truncation lowers both.
            assert!(end >= self.durable, "durable {} after a write up to {end}", self.durable);
            self.durable = end;
        }
        self.completed = self.completed.max(number);
        let pending = self.issued.0 - self.completed.0;
        assert!(self.outstanding.len() as u64 == pending, "{pending} writes are pending: {self:?}");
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

        durability.complete(first.number);
        assert_eq!(durability.durable(), Index(6), "7 to 9 of the first write were truncated");
        durability.complete(second.number);
        assert_eq!(durability.durable(), Index(10));
    }

    #[test]
    fn truncation_lowers_the_durable_index() {
        let mut durability = WriteTracker::recovered(Index(5));
        durability.truncated(Index(3));
        assert_eq!(durability.durable(), Index(2));
        let write = durability.issue(Index(2), Time(0)).unwrap();
        assert_eq!(write.from, Some(Index(3)));
        durability.complete(write.number);
        assert_eq!(durability.durable(), Index(2));
    }

    /// Pitfall append-during-install: a write was pending when a snapshot replaced the log.
    #[test]
    fn completing_a_replaced_write_does_not_acknowledge_the_snapshot() {
        let mut durability = WriteTracker::recovered(Index(5));
        durability.appended(Index(6));
        let old = durability.issue(Index(9), Time(7)).unwrap();
        durability.appended(Index(10));
        durability.installed(Index(4));
        durability.appended(Index(101));
        let new = durability.issue(Index(101), Time(8)).unwrap();
        assert_eq!((new.install, new.from), (true, Some(Index(101))));
        assert_eq!(durability.durable(), Index(4));
        durability.complete(old.number);
        assert_eq!(durability.durable(), Index(4));
        durability.complete(new.number);
        assert_eq!(durability.durable(), Index(101));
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
        durability.complete(gate);
        assert!(durability.is_completed(gate));
        assert_eq!(durability.issue(Index(0), Time(0)), None);
    }
}
