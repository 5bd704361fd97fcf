//! Encodes messages with much client data, without copying long values or snapshot data.
//!
//! A leader usually sends the same entries to all followers in one flush. They are encoded once.

use std::sync::Arc;

use bytes::Bytes;

use crate::encoding::entry::put_entry_head;
use crate::ids::{Index, Term, Time};
use crate::protocol::message::Message;
use crate::raft::message::{AppendEntries, RaftMessage};

use super::codec;
use super::entry_buffers::EntryBuffers;
use super::message_bytes::{MessageBody, MessageBytes, value_of};

/// Minimum length of a value that a message shares with the log. Shorter ones are copied.
const MIN_SHARED_BYTES: usize = 512;
/// Maximum length of an encoded entry without its value.
const MAX_ENTRY_HEAD_BYTES: usize = 16;
/// Maximum number of encoded appends that are kept. It is enough for the largest window.
const MAX_KEPT: usize = 256;

/// Identifies the entries of an append by its term, its `prev_log_index` and their number. This is
/// enough, because a leader never changes an entry within a term.
type EntriesKey = (Term, Index, usize);

#[derive(Debug, Default)]
pub(super) struct MessageEncoder {
    /// The entries that were encoded in this flush.
    encoded: Vec<(EntriesKey, Arc<MessageBody>)>,
    buffers: EntryBuffers,
    head: Vec<u8>,
}

impl MessageEncoder {
    /// Returns the same bytes as `codec::encode_message`.
    pub(super) fn encode(&mut self, message: Message, now: Time) -> MessageBytes {
        self.head.clear();
        let body = match message {
            Message::Raft(RaftMessage::AppendEntries(append)) => {
                codec::put_append_head(&append, &mut self.head);
                self.entries_of(append, now)
            }
            Message::Raft(message) if message.chunk().is_some() => {
                let data = codec::put_chunk_head(&message, &mut self.head);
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
        let key = (append.term, append.prev_log_index, append.entries.len());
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
        if self.encoded.len() < MAX_KEPT {
            self.encoded.push((key, Arc::clone(&body)));
        }
        body
    }

    /// Forgets the encoded entries at the end of a flush.
    pub(super) fn finish(&mut self) {
        self.encoded.clear();
    }

    /// Frees the buffers if they are not needed any more.
    pub(super) fn tick(&mut self, now: Time) {
        self.buffers.tick(now);
    }
}

fn is_shared(value: &[u8]) -> bool {
    value.len() >= MIN_SHARED_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{InternalEntry, LogEntry, Payload};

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
}
