//! The entries of an append, and how a leader selects them from its log.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::types::ids::Index;
use crate::types::limit::Limit;
use crate::types::log_entry::LogEntry;

use super::log::Log;
use super::message_size::{AppendLimits, MIN_LONG_MESSAGE_BYTES};

/// Maximum number of entries in one append.
const MAX_APPEND_ENTRIES: Limit<usize> = Limit::new(4096, 1..=5);

/// A list of entries. A leader copies them from its log once, and shares them among its followers.
/// A follower owns the entries that it has received, and moves them into its log.
#[derive(Clone)]
pub enum Entries {
    Owned(Vec<LogEntry>),
    Shared(Arc<[LogEntry]>),
}

impl Entries {
    /// Returns the entries. Copies them if they are shared.
    pub fn into_vec(self) -> Vec<LogEntry> {
        match self {
            Entries::Owned(entries) => entries,
            Entries::Shared(entries) => entries.to_vec(),
        }
    }
}

impl Deref for Entries {
    type Target = [LogEntry];

    fn deref(&self) -> &[LogEntry] {
        match self {
            Entries::Owned(entries) => entries,
            Entries::Shared(entries) => entries,
        }
    }
}

impl From<Vec<LogEntry>> for Entries {
    fn from(entries: Vec<LogEntry>) -> Entries {
        Entries::Owned(entries)
    }
}

impl FromIterator<LogEntry> for Entries {
    fn from_iter<I: IntoIterator<Item = LogEntry>>(entries: I) -> Entries {
        Entries::Owned(Vec::from_iter(entries))
    }
}

impl Default for Entries {
    fn default() -> Entries {
        Entries::Owned(Vec::new())
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Entries) -> bool {
        **self == **other
    }
}

impl Eq for Entries {}

impl std::hash::Hash for Entries {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// Determines the entries of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Selection {
    /// The first entry.
    pub next_index: Index,
    /// The last entry, if the entries were lost and are sent again.
    pub last_lost: Option<Index>,
    pub limits: AppendLimits,
}

/// The entries of the appends of one flush, with their sizes in bytes.
#[derive(Clone, Debug, Default)]
pub struct SelectedEntries(Vec<(Selection, Entries, usize)>);

impl SelectedEntries {
    /// Returns the entries for an append, and their size in bytes. Followers with the same
    /// selection share them.
    pub fn select(&mut self, log: &Log, selection: Selection) -> (Entries, usize) {
        if let Some((_, entries, size_bytes)) = self.0.iter().find(|known| known.0 == selection) {
            return (entries.clone(), *size_bytes);
        }
        let (count, size_bytes) = count_for_append(log, selection);
        let entries = Entries::Shared(log.range(selection.next_index, count).cloned().collect());
        self.0.push((selection, entries.clone(), size_bytes));
        (entries, size_bytes)
    }

    /// Ends a flush. In the next one, the log may be longer.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Returns the number of entries from `next_index` on for one append, and their size in bytes.
/// Takes the entries up to `last_lost`, which are sent again, or as many as fit into a datagram,
/// but at least one. If many entries wait, takes as many as fit into a long append.
fn count_for_append(log: &Log, selection: Selection) -> (usize, usize) {
    let Selection { next_index, last_lost, limits } = selection;
    let (mut count, mut size_bytes) = (0, 0);
    // The entries that fit into a datagram.
    let mut short = None;
    for (index, entry) in log.from(next_index).take(MAX_APPEND_ENTRIES.get()) {
        let new_size_bytes = size_bytes + entry.size_bytes();
        if last_lost.is_some_and(|last| index > last) {
            break;
        }
        if last_lost.is_none() && count > 0 && new_size_bytes > limits.short_bytes {
            short.get_or_insert((count, size_bytes));
            if new_size_bytes > limits.long_bytes {
                break;
            }
        }
        (count, size_bytes) = (count + 1, new_size_bytes);
    }
    match short {
        Some(short) if size_bytes < MIN_LONG_MESSAGE_BYTES.get() => short,
        _ => (count, size_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::Term;
    use crate::types::log_entry::Payload;

    #[test]
    fn followers_share_entries_only_if_they_need_the_same_ones() {
        let mut log = Log::new();
        for number in 1..=4 {
            log.append(LogEntry {
                term: Term(1),
                payload: Payload::Client(vec![number; 84].into()),
            });
        }
        let mut selected = SelectedEntries::default();
        let mut select = |next_index, last_lost: Option<u64>, short_bytes| {
            let (next_index, last_lost) = (Index(next_index), last_lost.map(Index));
            let limits = AppendLimits { short_bytes, long_bytes: 50_000 };
            selected.select(&log, Selection { next_index, last_lost, limits })
        };
        let (first, size_bytes) = select(2, None, 1_000);
        assert_eq!((first.first(), first.len(), size_bytes), (log.entry(Index(2)), 3, 300));
        assert_eq!(select(3, None, 1_000).0.len(), 2);
        assert_eq!(select(2, Some(2), 1_000).0.len(), 1);
        assert_eq!(select(2, None, 200).0.len(), 2);
        assert_eq!(select(2, None, 1_000).0.as_ptr(), first.as_ptr(), "they were copied again");
    }
}
