//! An encoded message that shares its bytes with other messages and with the log.
//!
//! ```text
//!   message   │ head │                     body                      │
//!   body             │ copied │ shared value │ copied │ shared value │
//! ```
//!
//! The head belongs to one receiver. The body is the same for all receivers, and refers to long
//! values in the log. These values are copied only once for each receiver: into the datagram.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::raft::entries::Entries;
use crate::types::log_entry::{LogEntry, Payload};

/// The bytes of a message.
#[derive(Clone, Debug, Default)]
pub struct MessageBytes {
    head: Bytes,
    body: Option<Arc<MessageBody>>,
    /// The total length of head and body, in bytes.
    len: usize,
    /// Number of shared values that end within or before the last range that was read. The next
    /// fragment usually continues this range, and then needs no search.
    values_read: Cell<usize>,
}

/// The end of a message.
#[derive(Debug, Default)]
pub struct MessageBody {
    /// All bytes except for the shared values.
    copied: Bytes,
    values: Vec<SharedValue>,
    /// The entries that contain the shared values.
    entries: Entries,
}

#[derive(Debug)]
struct SharedValue {
    /// Position of the value in the body.
    start: usize,
    /// Number of copied bytes before the value.
    copied_before: usize,
    len: usize,
    /// Position of the entry in `MessageBody::entries`.
    entry: usize,
}

/// A range of a message. By default, it is empty.
#[derive(Clone, Debug, Default)]
pub struct MessageSlice<'a> {
    message: Option<&'a MessageBytes>,
    range: Range<usize>,
}

impl MessageBytes {
    /// Creates a message with a copy of this head.
    pub fn new(head: &[u8], body: Arc<MessageBody>) -> MessageBytes {
        let len = head.len() + body.len();
        MessageBytes {
            head: Bytes::copy_from_slice(head),
            body: Some(body),
            len,
            values_read: Cell::new(0),
        }
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the bytes in this range. Panics if it is outside of the message.
    pub fn slice(&self, range: Range<usize>) -> MessageSlice<'_> {
        assert!(range.end <= self.len(), "{range:?} of {} bytes", self.len());
        MessageSlice { message: Some(self), range }
    }
}

impl From<Bytes> for MessageBytes {
    fn from(head: Bytes) -> MessageBytes {
        MessageBytes { len: head.len(), head, ..MessageBytes::default() }
    }
}

impl MessageBody {
    /// Creates a body that consists of the `copied` bytes, with shared values between them.
    /// `shared` has a pair for each value: the number of copied bytes before it, and its position
    /// in `entries`.
    pub fn new(copied: Bytes, shared: Vec<(usize, usize)>, entries: Entries) -> MessageBody {
        let mut shared_bytes = 0;
        let values = shared.into_iter().map(|(copied_before, entry)| {
            let (start, len) = (copied_before + shared_bytes, value_of(&entries[entry]).len());
            shared_bytes += len;
            SharedValue { start, copied_before, len, entry }
        });
        MessageBody { copied, values: values.collect(), entries }
    }

    fn len(&self) -> usize {
        self.copied.len() + self.shared_bytes(self.values.len())
    }

    /// Returns the total length of the first `count` values.
    fn shared_bytes(&self, count: usize) -> usize {
        self.values[..count].last().map_or(0, |last| last.end() - last.copied_before)
    }

    /// Returns the number of values that end at or before `at`. Tries `guess` first.
    fn values_before(&self, at: usize, guess: usize) -> usize {
        let is_before = |value: &SharedValue| value.end() <= at;
        let (before, after) = self.values.split_at(guess);
        if before.last().is_none_or(is_before) && !after.first().is_some_and(is_before) {
            return guess;
        }
        self.values.partition_point(is_before)
    }

    /// Appends the bytes in this range, and updates `MessageBytes::values_read`.
    fn append_to(&self, range: Range<usize>, values_read: &Cell<usize>, out: &mut Vec<u8>) {
        let Range { start: mut at, end } = range;
        let first = self.values_before(at, values_read.get());
        values_read.set(first);
        let mut shared_bytes = self.shared_bytes(first);
        for value in self.values[first..].iter().take_while(|value| value.start < end) {
            if at < value.start {
                out.extend_from_slice(&self.copied[at - shared_bytes..value.copied_before]);
                at = value.start;
            }
            let value_end = value.end().min(end);
            let bytes = value_of(&self.entries[value.entry]);
            out.extend_from_slice(&bytes[at - value.start..value_end - value.start]);
            at = value_end;
            shared_bytes += value.len;
            values_read.set(values_read.get() + usize::from(at == value.end()));
        }
        if at < end {
            out.extend_from_slice(&self.copied[at - shared_bytes..end - shared_bytes]);
        }
    }
}

impl From<Bytes> for MessageBody {
    fn from(copied: Bytes) -> MessageBody {
        MessageBody { copied, ..MessageBody::default() }
    }
}

/// Returns the value of a client entry. An internal entry has none.
pub fn value_of(entry: &LogEntry) -> &[u8] {
    match &entry.payload {
        Payload::Client(value) => value,
        Payload::Internal(_) => &[],
    }
}

impl SharedValue {
    fn end(&self) -> usize {
        self.start + self.len
    }
}

impl MessageSlice<'_> {
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.range.len()
    }

    /// Appends the bytes.
    pub fn append_to(&self, out: &mut Vec<u8>) {
        let Some(MessageBytes { head, body, values_read, .. }) = self.message else { return };
        let Range { start, end } = self.range;
        if start < head.len() {
            out.extend_from_slice(&head[start..end.min(head.len())]);
        }
        if let Some(body) = body.as_ref().filter(|_| end > head.len()) {
            body.append_to(start.saturating_sub(head.len())..end - head.len(), values_read, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::Term;

    #[test]
    fn every_range_has_the_right_bytes() {
        let whole = b"abCDefGHIjkLM";
        for (copied, length) in [("efjk", 13), ("efjkz", 14)] {
            let entry =
                |value| LogEntry { term: Term(1), payload: Payload::Client(Bytes::from(value)) };
            let entries = ["CD", "G", "copied", "HI", "LM"].map(entry).into_iter().collect();
            let shared = vec![(0, 0), (2, 1), (2, 3), (4, 4)];
            let body = MessageBody::new(copied.into(), shared, entries);
            let bytes = MessageBytes::new(b"ab", Arc::new(body));
            assert_eq!(bytes.len(), length);
            let whole = [whole, &b"z"[..]].concat();
            for start in 0..=length {
                for end in start..=length {
                    let mut found = Vec::new();
                    bytes.slice(start..end).append_to(&mut found);
                    assert_eq!(found, whole[start..end], "{start}..{end}");
                    let values_read = [4, 7, 9, 13].partition_point(|value_end| *value_end <= end);
                    assert!(end <= 2 || bytes.values_read.get() == values_read, "{start}..{end}");
                }
            }
        }
    }
}
