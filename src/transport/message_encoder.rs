//! Encodes the messages of a flush.
//!
//! A leader usually sends the same entries to all followers in one flush. They are encoded once.
//! Short messages are encoded into a reused buffer. Long ones share their values and their snapshot
//! data with the log, and may outlive the flush.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::cluster::wire::codec;
use crate::cluster::wire::message::Message;
use crate::raft::message::{AppendEntries, RaftMessage};
use crate::types::encoding::entry::{put_entries, put_entry_head};
use crate::types::ids::{Index, Term, Time};
use crate::types::limit::Limit;

use super::entry_buffers::EntryBuffers;
use super::message_bytes::{MessageBody, MessageBytes, value_of};

/// Minimum length of a value that a message shares with the log. Shorter ones are copied.
const MIN_SHARED_BYTES: usize = 512;
/// Maximum length of an encoded entry without its value.
const MAX_ENTRY_HEAD_BYTES: usize = 16;
/// Maximum number of encoded appends that are kept. It is enough for the largest window.
const MAX_KEPT: Limit<usize> = Limit::new(256, 1..=10);

/// Identifies the entries of an append by its term, its `prev_log_index` and their number. This is
/// enough, because a leader never changes an entry within a term.
type EntriesKey = (Term, Index, usize);

#[derive(Debug, Default)]
pub(super) struct MessageEncoder {
    /// The entries of the long appends of this flush.
    encoded: Vec<(EntriesKey, Arc<MessageBody>)>,
    buffers: EntryBuffers,
    short_appends: ShortAppends,
    /// The current message, without entries and without shared snapshot data.
    head: Vec<u8>,
}

/// The entries of the short appends of a flush.
#[derive(Debug, Default)]
struct ShortAppends {
    /// The entries of each append, after free space for its head.
    bytes: Vec<u8>,
    /// The position of the entries in `bytes`.
    ranges: Vec<(EntriesKey, Range<usize>)>,
}

impl MessageEncoder {
    /// Returns the same bytes as `codec::encode_message`. This is the fastest way for a message
    /// with little client data, because it needs no allocation.
    pub(super) fn encode_short(&mut self, message: &Message) -> &[u8] {
        self.head.clear();
        let Some(append) = message.append() else {
            codec::encode_message(message, &mut self.head);
            return &self.head;
        };
        codec::put_append_head(append, &mut self.head);
        self.short_appends.join(&self.head, append)
    }

    /// Returns the same bytes as `codec::encode_message`, without copying long values.
    pub(super) fn encode(&mut self, message: Message, now: Time) -> MessageBytes {
        self.head.clear();
        let body = match message {
            Message::Raft(RaftMessage::AppendEntries(append)) => {
                codec::put_append_head(&append, &mut self.head);
                self.entries_of(append, now)
            }
            Message::Raft(RaftMessage::InstallSnapshot(chunk)) => {
                let data = codec::put_chunk_head(&chunk, &mut self.head);
                Arc::new(MessageBody::from(data.clone()))
            }
            message => {
                let mut bytes = Vec::with_capacity(message.client_bytes() * 9 / 8 + 64);
                codec::encode_message(&message, &mut bytes);
                return Bytes::from(bytes).into();
            }
        };
        MessageBytes::new(&self.head, body)
    }

    /// Returns the encoded entries of an append. They do not depend on its receiver.
    fn entries_of(&mut self, append: AppendEntries, now: Time) -> Arc<MessageBody> {
        let key = key_of(&append);
        if let Some((_, body)) = self.encoded.iter().find(|(known, _)| *known == key) {
            return Arc::clone(body);
        }
        let (mut copied_bytes, mut shared_count) = (0, 0);
        for entry in append.entries.iter() {
            let is_shared = is_shared(value_of(entry));
            copied_bytes += if is_shared { MAX_ENTRY_HEAD_BYTES } else { entry.size_bytes() };
            shared_count += usize::from(is_shared);
        }
        let mut shared = Vec::with_capacity(shared_count);
        let copied = self.buffers.fill(copied_bytes, now, |out| {
            let mut term_before = append.term;
            for (position, entry) in append.entries.iter().enumerate() {
                put_entry_head(entry, term_before, out);
                term_before = entry.term;
                match value_of(entry) {
                    value if is_shared(value) => shared.push((out.len(), position)),
                    value => out.extend_from_slice(value),
                }
            }
        });
        let body = Arc::new(match shared.is_empty() {
            true => MessageBody::from(copied),
            false => MessageBody::new(copied, shared, append.entries),
        });
        if self.encoded.len() < MAX_KEPT.get() {
            self.encoded.push((key, Arc::clone(&body)));
        }
        body
    }

    /// Forgets the encoded entries at the end of a flush.
    pub(super) fn finish(&mut self) {
        self.encoded.clear();
        self.short_appends.clear();
    }

    /// Frees the buffers if they are not needed any more.
    pub(super) fn tick(&mut self, now: Time) {
        self.buffers.tick(now);
    }
}

impl ShortAppends {
    /// Returns `head`, followed by the encoded entries of an append.
    fn join(&mut self, head: &[u8], append: &AppendEntries) -> &[u8] {
        let key = key_of(append);
        let Range { start, end } = match self.ranges.iter().find(|(known, _)| *known == key) {
            Some((_, range)) => range.clone(),
            None => self.add(append),
        };
        let message = &mut self.bytes[start - head.len()..end];
        message[..head.len()].copy_from_slice(head);
        message
    }

    /// Encodes the entries of an append, and returns their position.
    fn add(&mut self, append: &AppendEntries) -> Range<usize> {
        if self.ranges.len() == MAX_KEPT.get() {
            self.clear();
        }
        self.bytes.extend_from_slice(&[0; codec::MAX_APPEND_BYTES]);
        let start = self.bytes.len();
        put_entries(&append.entries, append.term, &mut self.bytes);
        self.ranges.push((key_of(append), start..self.bytes.len()));
        start..self.bytes.len()
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.ranges.clear();
    }
}

fn key_of(append: &AppendEntries) -> EntriesKey {
    (append.term, append.prev_log_index, append.entries.len())
}

fn is_shared(value: &[u8]) -> bool {
    value.len() >= MIN_SHARED_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::internal_entry::InternalEntry;
    use crate::types::log_entry::{LogEntry, Payload};

    fn append(seq: u64, prev_log_index: u64) -> Message {
        let client = |length| Payload::Client(vec![prev_log_index as u8; length].into());
        let empty = Payload::Internal(InternalEntry::Empty);
        let entries = [(1, client(5)), (1, client(600)), (2, empty), (2, client(512))];
        Message::Raft(RaftMessage::AppendEntries(AppendEntries {
            term: Term(2),
            seq,
            prev_log_index: Index(prev_log_index),
            prev_log_term: Term(1),
            leader_commit: Index(1),
            entries: entries
                .into_iter()
                .map(|(term, payload)| LogEntry { term: Term(term), payload })
                .collect(),
        }))
    }

    /// A leader sends all appends for one follower before those for the next one.
    #[test]
    fn several_appends_are_encoded_once_for_all_followers() {
        let mut encoder = MessageEncoder::default();
        for (seq, prev_log_index) in (1..).zip([1, 5, 9, 1, 5, 9]) {
            let (mut expected, mut found) = (Vec::new(), Vec::new());
            codec::encode_message(&append(seq, prev_log_index), &mut expected);
            let bytes = encoder.encode(append(seq, prev_log_index), Time(0));
            bytes.slice(0..bytes.len()).append_to(&mut found);
            assert_eq!(found, expected);
        }
        assert_eq!(encoder.encoded.len(), 3);
    }

    fn assert_short_encoding(encoder: &mut MessageEncoder, message: &Message) {
        let mut expected = Vec::new();
        codec::encode_message(message, &mut expected);
        assert_eq!(encoder.encode_short(message), expected);
    }

    #[test]
    fn short_appends_are_encoded_once_for_all_followers() {
        let mut encoder = MessageEncoder::default();
        // The heads have different lengths.
        for seq in [1, u64::MAX, 300] {
            for prev_log_index in [1, 5, 9] {
                assert_short_encoding(&mut encoder, &append(seq, prev_log_index));
            }
            assert_short_encoding(&mut encoder, &Message::Stopping);
        }
        assert_eq!(encoder.short_appends.ranges.len(), 3);
        encoder.finish();
        assert!(encoder.short_appends.bytes.is_empty());
    }

    /// Followers can have datagrams of different sizes, and a node can lead twice in one flush.
    #[test]
    fn appends_at_the_same_index_can_have_different_entries() {
        let mut encoder = MessageEncoder::default();
        for (term, count) in [(2, 4), (2, 3), (3, 3)] {
            let mut append = append(1, 1).append().expect("an append").clone();
            append.term = Term(term);
            append.entries.to_mut().truncate(count);
            append.entries.to_mut()[count - 1].term = append.term;
            assert_short_encoding(&mut encoder, &RaftMessage::AppendEntries(append).into());
        }
    }

    #[test]
    fn the_number_of_kept_short_appends_is_limited() {
        let mut encoder = MessageEncoder::default();
        for prev_log_index in 0..=MAX_KEPT.get() as u64 {
            assert_short_encoding(&mut encoder, &append(1, prev_log_index));
        }
        assert_eq!(encoder.short_appends.ranges.len(), 1);
    }
}
