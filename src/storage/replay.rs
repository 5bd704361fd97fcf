//! Applies the records of the WAL in order. Checks each of them against the state before it.

use crate::raft::HardState;
use crate::raft::log::Log;
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;
use crate::types::snapshot::SnapshotMeta;

use super::format::Checkpoint;
use super::record::{EntriesChange, WalRecord};

/// The hard state and the log after some record of the WAL.
#[derive(Debug)]
pub(crate) struct ReplayedState {
    pub(super) hard: HardState,
    pub(super) log: Log,
    /// The last snapshot that replaced the log.
    pub(super) installed: Option<SnapshotMeta>,
}

impl ReplayedState {
    /// Starts with the state in the header of a segment.
    pub(crate) fn new(checkpoint: &Checkpoint) -> ReplayedState {
        let Checkpoint { hard, last_index, last_term } = checkpoint;
        let log = Log::with_base(*last_index, *last_term);
        ReplayedState { hard: hard.clone(), log, installed: None }
    }

    /// Returns the state that the header of a new segment would contain.
    pub(super) fn checkpoint(&self) -> Checkpoint {
        let (last_index, last_term) = (self.log.last_index(), self.log.last_term());
        Checkpoint { hard: self.hard.clone(), last_index, last_term }
    }

    /// Applies one record. Returns a description of the problem if the record is impossible.
    pub(crate) fn apply(&mut self, record: WalRecord) -> Result<(), String> {
        if let Some(hard) = record.hard {
            if hard.term < self.hard.term {
                return Err(format!("the term decreases from {} to {}", self.hard.term, hard.term));
            }
            self.hard = hard;
        }
        if let Some(id) = record.install {
            if id.term > self.hard.term {
                let (term, current) = (id.term, self.hard.term);
                return Err(format!(
                    "a snapshot has term {term}, but the current term is {current}"
                ));
            }
            self.log = Log::with_base(id.index, id.term);
            self.installed = Some(id);
        }
        record.change.map_or(Ok(()), |change| self.apply_change(change))
    }

    fn apply_change(&mut self, change: EntriesChange) -> Result<(), String> {
        let EntriesChange { prev_index, prev_term, entries } = change;
        if prev_index < self.log.base_index() {
            // The entries up to `prev_index` were in segments that have been removed. A snapshot
            // covers these entries, so the log can start after them.
            self.log = Log::with_base(prev_index, prev_term);
        }
        let actual_term = self.log.term_at(prev_index);
        if actual_term != Some(prev_term) {
            let actual = match actual_term {
                Some(term) => format!("has term {term}"),
                None => format!("is missing: the log ends at {}", self.log.last_index()),
            };
            return Err(format!(
                "it follows entry {prev_index} of term {prev_term}, which {actual}"
            ));
        }
        if prev_index < self.log.last_index() {
            self.log.truncate_from(prev_index.next());
        }
        for entry in entries {
            let (index, term) = (self.log.last_index().next(), entry.term);
            if term < self.log.last_term() {
                let before = self.log.last_term();
                return Err(format!(
                    "entry {index} has term {term}, but the previous one has term {before}"
                ));
            }
            if term > self.hard.term {
                let current = self.hard.term;
                return Err(format!(
                    "entry {index} has term {term}, but the current term is {current}"
                ));
            }
            if let Payload::Internal(InternalEntry::Members(members)) = &entry.payload
                && members.history.last_index() > index
            {
                return Err(format!("entry {index} names a later change of the members"));
            }
            self.log.append(entry);
        }
        Ok(())
    }
}
