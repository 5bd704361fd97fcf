//! Encodes the messages of a flush without copying long values.
//!
//! A leader usually sends the same entries to all followers in one flush. They are encoded once,
//! and share their long values with the log. Chunks share their data with the snapshot.

use std::sync::Arc;

use bytes::Bytes;

use crate::raft::message::{AppendEntries, RaftMessage};
use crate::types::encoding::entry::put_entry_head;
use crate::types::ids::{Index, Term};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::message_bytes::MessageBytes;

use super::codec;
use super::message::Message;

/// A message with less client data is copied as a whole, which needs only one allocation.
const MIN_SHARED_MESSAGE_BYTES: usize = 4_096;
/// Minimum length of a value that a message shares with the log. Shorter ones are copied.
const MIN_SHARED_BYTES: usize = 512;
/// Maximum length of an encoded entry without its value.
const MAX_ENTRY_HEAD_BYTES: usize = 16;

/// Identifies the entries of an append by its term, its `prev_log_index` and their number. This is
/// enough, because a leader never changes an entry within a term.
type EntriesKey = (Term, Index, usize);

#[derive(Debug, Default)]
pub struct MessageEncoder {
    /// The entries of the long appends of this flush.
    encoded: Vec<(EntriesKey, Arc<[Bytes]>)>,
    /// The current message, or its head.
    buffer: Vec<u8>,
}

impl MessageEncoder {
    /// Returns the same bytes as `codec::encode_message`, in a reused buffer.
    pub fn encode_short(&mut self, message: &Message) -> &[u8] {
        self.buffer.clear();
        codec::encode_message(message, &mut self.buffer);
        &self.buffer
    }

    /// Returns the same bytes as `codec::encode_message`.
    pub fn encode(&mut self, message: &Message) -> MessageBytes {
        let client_bytes = message.client_bytes();
        self.buffer.clear();
        let body = match message {
            _ if client_bytes < MIN_SHARED_MESSAGE_BYTES => {
                return Bytes::copy_from_slice(self.encode_short(message)).into();
            }
            Message::Raft(RaftMessage::AppendEntries(append)) => {
                codec::put_append_head(append, &mut self.buffer);
                self.entries_of(append)
            }
            Message::Raft(RaftMessage::InstallSnapshot(chunk)) => {
                Arc::from([codec::put_chunk_head(chunk, &mut self.buffer).clone()])
            }
            _ => {
                let mut bytes = Vec::with_capacity(client_bytes * 9 / 8 + 64);
                codec::encode_message(message, &mut bytes);
                return Bytes::from(bytes).into();
            }
        };
        MessageBytes::new(&self.buffer, body)
    }

    /// Returns the encoded entries of an append. They do not depend on its receiver.
    fn entries_of(&mut self, append: &AppendEntries) -> Arc<[Bytes]> {
        let key = (append.term, append.prev_log_index, append.entries.len());
        if let Some((_, body)) = self.encoded.iter().find(|(known, _)| *known == key) {
            return Arc::clone(body);
        }
        let copied_bytes = |entry: &LogEntry| match &entry.payload {
            Payload::Client(value) if value.len() >= MIN_SHARED_BYTES => MAX_ENTRY_HEAD_BYTES,
            _ => entry.size_bytes(),
        };
        let mut copied = Vec::with_capacity(append.entries.iter().map(copied_bytes).sum());
        // Each shared value, after this number of copied bytes.
        let mut shared = Vec::new();
        let mut term_before = append.term;
        for entry in append.entries.iter() {
            match put_entry_head(entry, term_before, &mut copied) {
                Some(value) if value.len() >= MIN_SHARED_BYTES => {
                    shared.push((copied.len(), value))
                }
                Some(value) => copied.extend_from_slice(value),
                None => {}
            }
            term_before = entry.term;
        }
        let (copied, mut start) = (Bytes::from(copied), 0);
        let mut pieces = Vec::with_capacity(2 * shared.len() + 1);
        for (end, value) in shared {
            pieces.extend([copied.slice(start..end), value.clone()]);
            start = end;
        }
        pieces.push(copied.slice(start..));
        let body: Arc<[Bytes]> = pieces.into();
        self.encoded.push((key, Arc::clone(&body)));
        body
    }

    /// Forgets the encoded entries at the end of a flush.
    pub fn finish(&mut self) {
        self.encoded.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::fuzz::message_of;
    use crate::types::rng::Rng;

    fn assert_encoded_as_by_the_codec(encoder: &mut MessageEncoder, message: &Message) {
        let (mut expected, mut found) = (Vec::new(), Vec::new());
        codec::encode_message(message, &mut expected);
        let bytes = encoder.encode(message);
        bytes.slice(0..bytes.len()).append_to(&mut found);
        assert!(found == expected, "{message:?}");
    }

    fn append(seq: u64, lengths: &[usize]) -> AppendEntries {
        let entry = |length: &usize| LogEntry {
            term: Term(1 + u64::from(*length > 4_000)),
            payload: Payload::Client(vec![*length as u8; *length].into()),
        };
        let entries = lengths.iter().map(entry).collect();
        AppendEntries { term: Term(2), seq, entries, ..AppendEntries::default() }
    }

    #[test]
    fn all_messages_are_encoded_as_by_the_codec() {
        let (mut encoder, mut rng) = (MessageEncoder::default(), Rng::new(1));
        for _ in 0..300 {
            let choices = Vec::from_iter((0..200).map(|_| rng.next() as u8));
            assert_encoded_as_by_the_codec(&mut encoder, &message_of(&choices));
            encoder.finish();
        }
        for lengths in [&[5_000][..], &[1, 511, 512, 0, 4_001], &[4_001, 7], &[100; 50]] {
            for seq in [1, 1_000] {
                let append = RaftMessage::AppendEntries(append(seq, lengths));
                assert_encoded_as_by_the_codec(&mut encoder, &append.into());
            }
        }
    }

    #[test]
    fn followers_share_the_encoded_entries_and_long_values_are_not_copied() {
        let mut encoder = MessageEncoder::default();
        let append = append(1, &[10, 5_000]);
        let body = encoder.entries_of(&append);
        assert!(Arc::ptr_eq(&body, &encoder.entries_of(&append)));
        let Payload::Client(value) = &append.entries[1].payload else { unreachable!() };
        assert_eq!(body[1].as_ptr(), value.as_ptr());
        encoder.finish();
        assert_eq!(Arc::strong_count(&body), 1);
    }
}
