//! An encoded message that shares its bytes with other messages and with the log.
//!
//! The head belongs to one receiver. The body is the same for all receivers, and its pieces refer
//! to long values in the log. These values are copied only once for each receiver: into the
//! datagram.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

/// The bytes of a message.
#[derive(Clone, Debug, Default)]
pub struct MessageBytes {
    head: Bytes,
    body: Option<Arc<[Bytes]>>,
    len: usize,
    /// The piece in which the last range has ended, and its offset in the message. The next
    /// fragment usually continues there.
    cursor: Cell<(usize, usize)>,
}

/// A range of a message. By default, it is empty.
#[derive(Clone, Debug, Default)]
pub struct MessageSlice<'a> {
    message: Option<&'a MessageBytes>,
    range: Range<usize>,
}

impl MessageBytes {
    /// Creates a message with a copy of this head.
    pub fn new(head: &[u8], body: Arc<[Bytes]>) -> MessageBytes {
        let len = head.len() + body.iter().map(Bytes::len).sum::<usize>();
        MessageBytes { len, body: Some(body), ..Bytes::copy_from_slice(head).into() }
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the bytes in this range. Panics if it is outside of the message.
    pub fn slice(&self, range: Range<usize>) -> MessageSlice<'_> {
        assert!(range.end <= self.len, "{range:?} of {} bytes", self.len);
        MessageSlice { message: Some(self), range }
    }

    fn piece(&self, position: usize) -> &[u8] {
        match (position.checked_sub(1), &self.body) {
            (Some(position), Some(body)) => &body[position],
            _ => &self.head,
        }
    }
}

impl From<Bytes> for MessageBytes {
    fn from(head: Bytes) -> MessageBytes {
        MessageBytes { len: head.len(), head, body: None, cursor: Cell::default() }
    }
}

impl MessageSlice<'_> {
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.range.len()
    }

    /// Appends the bytes.
    pub fn append_to(&self, out: &mut Vec<u8>) {
        let Some(message) = self.message else { return };
        let Range { start, end } = self.range;
        let cursor = message.cursor.get();
        let (mut position, mut offset) = if cursor.1 <= start { cursor } else { (0, 0) };
        loop {
            let piece = message.piece(position);
            let within = |at: usize| at.saturating_sub(offset).min(piece.len());
            out.extend_from_slice(&piece[within(start)..within(end)]);
            if offset + piece.len() >= end {
                return message.cursor.set((position, offset));
            }
            (position, offset) = (position + 1, offset + piece.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_range_has_the_bytes_of_the_whole_message() {
        let body = ["cde", "", "f", "ghij"].map(Bytes::from);
        let message = MessageBytes::new(b"ab", body.into());
        assert_eq!(message.len(), 10);
        for end in (0..=10).rev() {
            for start in 0..=end {
                let mut out = Vec::new();
                message.slice(start..end).append_to(&mut out);
                assert_eq!(out, b"abcdefghij"[start..end]);
            }
        }
    }
}
