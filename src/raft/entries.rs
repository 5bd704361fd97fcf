//! The entries of an append, and how a leader selects them from its log.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::types::ids::Index;
use crate::types::limit::Limit;
use crate::types::log_entry::LogEntry;

use super::log::Log;

/// The usual size of the entries, commands or snapshot data in a message, in bytes. Its fragments
/// fit into one system call.
pub const MESSAGE_BYTES: Limit<usize> = Limit::new(59_000, 1_500..=4_000);
/// An append on a fast path is at most this many times as long.
const MAX_GROWTH: usize = 4;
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
    /// The limit for their size. A single entry may exceed it.
    pub max_bytes: usize,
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
        let entries =
            Entries::Shared(log.loaded_from(selection.next_index).take(count).cloned().collect());
        self.0.push((selection, entries.clone(), size_bytes));
        (entries, size_bytes)
    }

    /// Ends a flush. In the next one, the log may be longer.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Returns the number of entries for one append, and their size in bytes.
fn count_for_append(log: &Log, Selection { next_index, max_bytes }: Selection) -> (usize, usize) {
    let (mut count, mut size_bytes) = (0, 0);
    for entry in log.loaded_from(next_index).take(MAX_APPEND_ENTRIES.get()) {
        if count > 0 && size_bytes + entry.size_bytes() > max_bytes {
            break;
        }
        (count, size_bytes) = (count + 1, size_bytes + entry.size_bytes());
    }
    (count, size_bytes)
}

/// Returns the limit for the size of an append, if `sendable_bytes` are pending and fit into the
/// link. Longer appends save work on a fast path. They are at most a quarter of this amount, so that
/// a follower can process one while the next ones are in transit. The limit is a multiple of
/// `message_bytes`, so that most followers get the same appends.
pub fn append_bytes(message_bytes: usize, sendable_bytes: usize) -> usize {
    (sendable_bytes / 4 / MESSAGE_BYTES.get()).clamp(1, MAX_GROWTH) * message_bytes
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
        let mut select = |next_index, max_bytes| {
            selected.select(&log, Selection { next_index: Index(next_index), max_bytes })
        };
        let (first, size_bytes) = select(2, 1_000);
        assert_eq!((first.first(), first.len(), size_bytes), (log.entry(Index(2)), 3, 300));
        assert_eq!(select(3, 1_000).0.len(), 2);
        assert_eq!(select(2, 200).0.len(), 2);
        assert_eq!(select(2, 1_000).0.as_ptr(), first.as_ptr(), "they were copied again");
    }
}
