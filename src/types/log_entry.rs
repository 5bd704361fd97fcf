//! The entries of the log.

use bytes::Bytes;

use crate::types::conf_state::ConfState;
use crate::types::ids::Term;
use crate::types::internal_entry::InternalEntry;

/// A log entry. Its position in the log determines its index.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LogEntry {
    /// The term of the leader that appended it; 0 for the bootstrap record.
    pub term: Term,
    pub payload: Payload,
}

/// The content of an entry. `Internal` is a separate enum so that a `Payload` needs no more memory
/// than the `Bytes` in it. The log contains many of them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Payload {
    /// A client's command. The protocol does not interpret it.
    Client(Bytes),
    /// An entry that the protocol itself wrote.
    Internal(InternalEntry),
}

impl Payload {
    /// Returns the content of an entry that the protocol has written.
    #[inline]
    pub fn as_internal(&self) -> Option<&InternalEntry> {
        match self {
            Payload::Client(_) => None,
            Payload::Internal(entry) => Some(entry),
        }
    }

    /// Returns the configuration that starts with this entry.
    #[inline]
    pub fn conf_state(&self) -> Option<ConfState> {
        self.as_internal()?.conf_state()
    }
}

/// Size of an entry without its content. The log can contain hundreds of thousands of entries, so
/// this size matters.
const SLOT_BYTES: usize = 40;
#[cfg(target_pointer_width = "64")]
const _: () = assert!(size_of::<LogEntry>() <= SLOT_BYTES);

impl LogEntry {
    /// Returns the approximate memory that the entry needs on a node, in bytes.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        match &self.payload {
            Payload::Client(bytes) => bytes.len() + SLOT_BYTES,
            Payload::Internal(entry) => entry.memory_bytes(),
        }
    }

    /// Returns the approximate size of the entry in a datagram, in bytes.
    #[inline]
    pub fn size_bytes(&self) -> usize {
        match &self.payload {
            Payload::Client(bytes) => bytes.len() + 16,
            Payload::Internal(entry) => entry.size_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a log of short commands would need much more memory than its limit.
    #[test]
    fn the_memory_of_a_command_includes_its_slot_in_the_log() {
        let entry = LogEntry { term: Term(1), payload: Payload::Client(Bytes::from_static(b"1")) };
        assert!(entry.memory_bytes() > size_of::<LogEntry>());
    }
}
