//! Models the disk of a node: the data that is left after a crash.

use std::collections::BTreeMap;

use crate::cluster::Cluster;
#[cfg(test)]
use crate::raft::PersistedState;
#[cfg(test)]
use crate::raft::log::Log;
use crate::raft::{HardState, WriteBatch};
#[cfg(test)]
use crate::types::ids::NodeId;
use crate::types::ids::{Index, Term};
use crate::types::log_entry::LogEntry;
use crate::types::snapshot::Snapshot;

/// The data of one log after its completed writes. The disk of a wiped node is kept, because the
/// checks still refer to it.
#[derive(Clone, Debug, Default)]
pub struct DiskImage {
    /// Term, vote and cluster id.
    pub hard: HardState,
    /// Newest snapshot. It covers the log up to the base, and possibly later entries.
    pub snapshot: Option<Snapshot>,
    /// Index and term of the last entry before `entries`.
    pub base: (Index, Term),
    /// Log entries after the base.
    pub entries: Vec<LogEntry>,
    /// For each term, the highest last index that the log had before a write in this term.
    pub longest_before: BTreeMap<Term, Index>,
}

impl DiskImage {
    /// Applies a completed write.
    pub fn write(&mut self, record: &WriteBatch) {
        if let Some(hard) = &record.hard {
            self.hard = hard.clone();
        }
        self.record_length(self.hard.term);
        if let Some(snapshot) = &record.install {
            self.base = (snapshot.id.index, snapshot.id.term);
            self.entries.clear();
            self.snapshot = Some(snapshot.clone());
        }
        if let Some(from) = record.from {
            assert!(
                from > self.base.0,
                "the write from {from} overlaps the base at {}",
                self.base.0
            );
            self.entries.truncate((from.0 - self.base.0.0) as usize - 1);
            assert_eq!(self.last_index().next(), from, "the write leaves a gap");
            self.entries.extend(record.entries.iter().cloned());
        }
    }

    /// Records the length of the log before a write in this term.
    fn record_length(&mut self, term: Term) {
        let last_index = self.last_index();
        let longest = self.longest_before.entry(term).or_default();
        *longest = last_index.max(*longest);
    }

    /// Returns whether the log reached up to `index` before a write in a later term than `term`.
    pub fn had_before_later_term(&self, index: Index, term: Term) -> bool {
        self.longest_before.iter().rev().any(|(later, longest)| *later > term && *longest >= index)
    }

    /// Stores a snapshot that the node took itself, and removes the log entries up to `base`.
    pub fn compacted(&mut self, snapshot: &Snapshot, base: Index) {
        if snapshot.improves_on(self.snapshot.as_ref()) {
            self.snapshot = Some(snapshot.clone());
        }
        if base > self.base.0 {
            let term = self.term_at(base).expect("the new base is in the log");
            self.entries.drain(..(base.0 - self.base.0.0) as usize);
            self.base = (base, term);
        }
    }

    /// Copies the state of `cluster`. For a node without a disk, its memory takes the place of the
    /// disk.
    pub fn mirror(&mut self, cluster: &Cluster) {
        self.record_length(cluster.raft().term());
        let log = cluster.raft().log();
        let base = (log.base_index(), log.base_term());
        if self.snapshot.as_ref().map(|s| s.id) != cluster.raft().snapshots().latest().map(|s| s.id)
        {
            self.snapshot = cluster.raft().snapshots().latest().cloned();
        }
        if self.base != base {
            match base.0 <= self.last_index() && self.term_at(base.0) == Some(base.1) {
                true => drop(self.entries.drain(..(base.0.0 - self.base.0.0) as usize)),
                false => self.entries.clear(),
            }
            self.base = base;
        }
        let mut same = self.last_index().min(log.last_index());
        while same > base.0 && log.entry(same) != self.entry(same) {
            same = same.previous();
        }
        self.entries.truncate((same.0 - base.0.0) as usize);
        self.entries.extend(log.from(same.next()).map(|(_, entry)| entry.clone()));
        if self.hard != *cluster.raft().hard_state() {
            self.hard = cluster.raft().hard_state().clone();
        }
    }

    /// Returns the state that a node recovers from this disk.
    #[cfg(test)]
    pub fn saved(&self, node_id: NodeId) -> PersistedState {
        let mut log = Log::with_base(self.base.0, self.base.1);
        for entry in &self.entries {
            log.append(entry.clone());
        }
        PersistedState { node_id, hard: self.hard.clone(), snapshot: self.snapshot.clone(), log }
    }

    /// Returns the index of the last entry.
    pub fn last_index(&self) -> Index {
        Index(self.base.0.0 + self.entries.len() as u64)
    }

    /// Returns the entry at `index`. `None` if the index is after the last entry or not after the
    /// base.
    pub fn entry(&self, index: Index) -> Option<&LogEntry> {
        self.entries.get((index.0.checked_sub(self.base.0.0 + 1)?) as usize)
    }

    /// Returns the term of the entry at `index`. `None` if the index is after the last entry or
    /// before the base.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        self.entry(index).map(|entry| entry.term)
    }

    /// Returns whether the snapshot covers the entry at `index`.
    pub fn covers(&self, index: Index) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| index <= snapshot.id.index)
    }

    /// Returns whether the disk has the entry with this `index` and `term`, or a snapshot that
    /// covers the entry.
    pub fn has(&self, index: Index, term: Term) -> bool {
        self.term_at(index).map_or(self.covers(index), |there| there == term)
    }
}
