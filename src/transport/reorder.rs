//! Buffers `AppendEntries` messages that arrive before their predecessors.
//!
//! The protocol rejects an append that does not continue its log, and the leader then sends it
//! again. If a datagram was lost or reordered, all following ones would have to be repeated, which
//! costs a round trip on a long path. This buffer therefore keeps a copy of each append that
//! arrives early, and returns the copy as soon as the missing entries have arrived.
//!
//! For the protocol, this looks like a network that delays and duplicates messages. The protocol
//! checks term and index as usual (Raft §5.3), so correctness does not depend on this buffer.
//! A buffered append is returned only after another append of the same term has arrived, so it does
//! not make a failed leader seem alive. The buffer is cleared when the term changes.

use std::collections::BTreeMap;

use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::message::AppendEntries;
use crate::raft::progress::MAX_WINDOW;
use crate::types::ids::{Index, Term};
use crate::types::limit::Limit;
use crate::types::log_entry::LogEntry;

/// Maximum number of buffered bytes and appends. Except for very long entries, a leader does not
/// have more of them in flight to one node (`raft::progress`, `raft::inflights`).
const MAX_BYTES: usize = MAX_WINDOW + (2 << 20);
const MAX_APPENDS: Limit<usize> = Limit::new(1024, 1..=3);

/// The early appends of one term.
#[derive(Debug, Default)]
pub struct ReorderBuffer {
    term: Term,
    /// The appends by their `prev_log_index`, each with the total length of its entries.
    appends: BTreeMap<Index, (Envelope, usize)>,
    bytes: usize,
}

impl ReorderBuffer {
    /// Returns whether a message is an append that does not continue the log yet.
    pub fn is_early(message: &Message, last_index: Index) -> bool {
        message.append().is_some_and(|append| append.prev_log_index > last_index)
    }

    /// Buffers an early append. If there is no room, drops the appends with the highest indexes,
    /// because they are needed last.
    pub fn insert(&mut self, envelope: Envelope, term: Term) {
        self.clear_other_terms(term);
        let Some(append) = envelope.message.append() else { return };
        if append.term != term || append.entries.is_empty() {
            return;
        }
        let (index, bytes) = (append.prev_log_index, entry_bytes(append));
        self.bytes += bytes;
        if let Some((_, replaced_bytes)) = self.appends.insert(index, (envelope, bytes)) {
            self.bytes -= replaced_bytes;
        }
        while self.bytes > MAX_BYTES || self.appends.len() > MAX_APPENDS.get() {
            let Some((_, (_, dropped_bytes))) = self.appends.pop_last() else { return };
            self.bytes -= dropped_bytes;
        }
    }

    /// Removes and returns the next append that continues the log.
    pub fn next(&mut self, term: Term, last_index: Index) -> Option<Envelope> {
        self.clear_other_terms(term);
        let first = self.appends.first_entry().filter(|first| *first.key() <= last_index)?;
        let (envelope, bytes) = first.remove();
        self.bytes -= bytes;
        Some(envelope)
    }

    /// Clears the buffer if it belongs to another term.
    pub fn clear_other_terms(&mut self, term: Term) {
        if self.term != term {
            *self = ReorderBuffer { term, ..ReorderBuffer::default() };
        }
    }
}

fn entry_bytes(append: &AppendEntries) -> usize {
    append.entries.iter().map(LogEntry::size_bytes).sum()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::raft::message::RaftMessage;
    use crate::types::ids::ClusterId;
    use crate::types::log_entry::Payload;

    const TERM: Term = Term(3);

    fn append(prev: u64, size: usize) -> AppendEntries {
        let payload = Payload::Client(Bytes::from(vec![7; size]));
        AppendEntries {
            term: TERM,
            seq: prev,
            prev_log_index: Index(prev),
            prev_log_term: TERM,
            leader_commit: Index(0),
            entries: vec![LogEntry { term: TERM, payload }].into(),
        }
    }

    fn insert(buffer: &mut ReorderBuffer, append: AppendEntries, term: Term) {
        let (from, to) = (Envelope::ANYONE, Envelope::ANYONE);
        let message = Message::Raft(RaftMessage::AppendEntries(append));
        buffer.insert(Envelope { cluster: ClusterId(1), from, to, message }, term);
    }

    fn drain(buffer: &mut ReorderBuffer, mut last_index: u64) -> Vec<u64> {
        let mut all = Vec::new();
        while let Some(envelope) = buffer.next(TERM, Index(last_index)) {
            let append = envelope.message.append().expect("an append");
            last_index = last_index.max(append.prev_log_index.0 + append.entries.len() as u64);
            all.push(append.prev_log_index.0);
        }
        all
    }

    /// Appends are returned in log order, and only up to the next gap.
    #[test]
    fn appends_are_returned_in_log_order() {
        let mut buffer = ReorderBuffer::default();
        for prev in [9, 6, 5, 7, 6] {
            insert(&mut buffer, append(prev, 10), TERM);
        }
        assert!(drain(&mut buffer, 4).is_empty(), "5 is missing");
        assert_eq!(drain(&mut buffer, 5), [5, 6, 7], "9 is missing");
        assert_eq!(drain(&mut buffer, 9), [9]);
        assert_eq!((buffer.bytes, buffer.appends.len()), (0, 0));
    }

    #[test]
    fn appends_after_a_gap_are_early() {
        let is_early = |prev| {
            ReorderBuffer::is_early(
                &Message::Raft(RaftMessage::AppendEntries(append(prev, 10))),
                Index(5),
            )
        };
        assert!(!is_early(4) && !is_early(5));
        assert!(is_early(6));
    }

    #[test]
    fn a_new_term_clears_the_buffer() {
        let mut buffer = ReorderBuffer::default();
        insert(&mut buffer, append(5, 10), TERM);
        assert!(buffer.next(Term(4), Index(5)).is_none());
        assert_eq!((buffer.bytes, buffer.appends.len()), (0, 0));
        insert(&mut buffer, append(5, 10), TERM);
        insert(&mut buffer, append(6, 10), Term(4));
        assert!(buffer.appends.is_empty(), "appends of an old term must not be buffered");
    }

    /// The leader may exceed its window by one append.
    #[test]
    fn a_full_window_and_a_large_value_fit_into_the_buffer() {
        let mut buffer = ReorderBuffer::default();
        insert(&mut buffer, append(1, MAX_WINDOW - 1_000), TERM);
        insert(&mut buffer, append(2, 1 << 20), TERM);
        assert_eq!(drain(&mut buffer, 1), [1, 2]);
    }

    /// The number of bytes and appends is limited, and the appends that are needed first are kept.
    #[test]
    fn the_buffer_is_limited_and_keeps_the_lowest_indexes() {
        let mut buffer = ReorderBuffer::default();
        for prev in (1..=3_000).rev() {
            insert(&mut buffer, append(prev, 10), TERM);
        }
        assert_eq!(drain(&mut buffer, 1), (1..=MAX_APPENDS.get() as u64).collect::<Vec<_>>());
        for prev in 1..=200 {
            insert(&mut buffer, append(prev, 60_000), TERM);
            assert!(buffer.bytes <= MAX_BYTES, "{} bytes", buffer.bytes);
        }
        let kept = (MAX_BYTES / 60_016) as u64;
        assert_eq!(drain(&mut buffer, 1), (1..=kept).collect::<Vec<_>>());
    }
}
