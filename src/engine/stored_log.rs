//! Keeps only the end of a log on disk in memory, and reads the rest on demand.
//!
//! ```text
//!   the state machine or a follower needs a stored entry ─► `EngineOutput::read` ─► `entries_read`
//! ```
//!
//! One read is pending at a time. The log may change meanwhile, so it accepts only entries with its own terms,
//! which are equal to its own (Raft §5.3).

use crate::types::ids::{Index, Term, Time};
use crate::types::log_entry::LogEntry;

use super::{Engine, EngineOutput, Persistence};

/// Maximum size of a log on disk that is kept for a member that is away, in bytes.
const MAX_DISK_BYTES: u64 = 2 << 30;
/// The log takes at most this part of the space that would be free without it. Other programs need the rest.
const DISK_DIVISOR: u64 = 4;

#[derive(Debug)]
pub(super) struct StoredLog {
    /// See `EngineConfig::log_memory_bytes`.
    memory_bytes: usize,
    /// See `EngineConfig::has_long_log`.
    is_long: bool,
    /// The first entry of the pending read.
    reading: Option<(Index, Term)>,
}

impl StoredLog {
    pub(super) fn new(memory_bytes: usize, is_long: bool) -> StoredLog {
        StoredLog { memory_bytes, is_long, reading: None }
    }
}

impl<T> Engine<T> {
    /// Removes old commands from the memory, and requests the next ones that are needed.
    pub(super) fn drive_stored_log(&mut self, output: &mut EngineOutput<T>) {
        if self.persistence == Persistence::Memory {
            return;
        }
        self.cluster.evict(self.stored_log.memory_bytes);
        let raft = self.cluster.raft();
        if self.stored_log.reading.is_some() || !raft.log().has_stored() {
            return;
        }
        let may_apply = self.applying_index < raft.applicable();
        let to_apply = Some(self.applying_index.next())
            .filter(|_| may_apply && self.snapshot_to_restore().is_none());
        let to_send = raft.leader_state().and_then(|leader| leader.entry_to_read());
        output.read = to_apply.into_iter().chain(to_send).find(|it| raft.log().needs_read(*it));
        self.stored_log.reading = output.read.and_then(|it| Some((it, raft.log().term_at(it)?)));
    }

    /// Records the entries that the disk has from the index in `EngineOutput::read` on.
    pub(crate) fn entries_read(&mut self, entries: Vec<LogEntry>) {
        let (from, term) = self.stored_log.reading.take().expect("a read is pending");
        self.cluster.add_read_entries(from, entries);
        let log = self.cluster.raft().log();
        if log.needs_read(from) && log.term_at(from) == Some(term) {
            self.fatal_error.get_or_insert(format!("the log on the disk lacks entry {from}"));
        }
    }

    /// Adapts the length of the log to the free space of its disk, in bytes.
    pub(crate) fn set_free_disk(&mut self, free_bytes: u64, now: Time) {
        if self.stored_log.is_long {
            let log = self.cluster.raft().log();
            let used_bytes = log.totals(log.base_index(), log.last_index()).size_bytes;
            let limit = (free_bytes.saturating_add(used_bytes) / DISK_DIVISOR).min(MAX_DISK_BYTES);
            self.snapshotter.set_disk_limit(limit);
            self.cluster.set_disk_limit(limit, now);
        }
    }
}
