//! Reuses the buffers in which the short entries of long appends are encoded.
//!
//! A leader under load frees about a megabyte of these buffers at once, when a follower
//! acknowledges them. The allocator would return this memory to the system, and the next appends
//! would cause page faults.

use bytes::Bytes;

use crate::raft::message_size::MAX_FAST_APPEND_BYTES;
use crate::types::ids::Time;

/// The initial capacity of each buffer, in bytes. Only appends on fast paths need more.
const INITIAL_CAPACITY: usize = 64 * 1024;
/// Shorter appends get a buffer of their own size, which is not reused.
const MIN_BYTES: usize = INITIAL_CAPACITY / 4;
/// Maximum number of buffers. They hold at least twice the largest window of a short path.
const MAX_BUFFERS: usize = 32;
/// The buffers are freed if none was needed for this time, in microseconds.
const FREE_AFTER_US: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(super) struct EntryBuffers {
    /// The buffers, the most recently used one last. Messages in transit share some of them.
    buffers: Vec<Bytes>,
    used_at: Time,
}

impl EntryBuffers {
    /// Returns the bytes that `write` appends to an empty buffer with room for `max_bytes`.
    pub(super) fn fill(
        &mut self,
        max_bytes: usize,
        now: Time,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Bytes {
        let is_reused = (MIN_BYTES..=MAX_FAST_APPEND_BYTES).contains(&max_bytes);
        let mut buffer = if is_reused { self.take() } else { Vec::new() };
        buffer.reserve_exact(max_bytes);
        write(&mut buffer);
        let bytes = Bytes::from(buffer);
        if is_reused && self.buffers.len() < MAX_BUFFERS {
            self.buffers.push(bytes.clone());
            self.used_at = now;
        }
        bytes
    }

    fn take(&mut self) -> Vec<u8> {
        let Some(position) = self.buffers.iter().rposition(Bytes::is_unique) else {
            return Vec::with_capacity(INITIAL_CAPACITY);
        };
        let mut bytes = self.buffers.remove(position);
        bytes.clear();
        Vec::from(bytes)
    }

    /// Frees the buffers if they are not needed any more.
    pub(super) fn tick(&mut self, now: Time) {
        if now.since(self.used_at) > FREE_AFTER_US {
            self.buffers.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(buffers: &mut EntryBuffers, byte: u8) -> Bytes {
        buffers.fill(50_000, Time(5), |buffer| buffer.extend_from_slice(&[byte; 40_000]))
    }

    #[test]
    fn a_buffer_is_reused_when_no_message_refers_to_it() {
        let mut buffers = EntryBuffers::default();
        let part = fill(&mut buffers, 1).slice(..10);
        let address = fill(&mut buffers, 2).as_ptr();
        let third = fill(&mut buffers, 3);
        assert_eq!((third.as_ptr(), buffers.buffers.len()), (address, 2));
        assert!(part == [1; 10][..] && third == [3; 40_000][..]);
    }

    #[test]
    fn a_buffer_grows_for_an_append_on_a_fast_path() {
        let mut buffers = EntryBuffers::default();
        fill(&mut buffers, 1);
        buffers.fill(MAX_FAST_APPEND_BYTES, Time(5), |buffer| buffer.push(2));
        assert_eq!(buffers.take().capacity(), MAX_FAST_APPEND_BYTES);
    }

    #[test]
    fn the_buffers_are_limited_and_freed_after_the_load() {
        let mut buffers = EntryBuffers::default();
        let _in_transit: Vec<Bytes> = (0..100).map(|byte| fill(&mut buffers, byte)).collect();
        buffers.tick(Time(FREE_AFTER_US));
        assert_eq!(buffers.buffers.len(), MAX_BUFFERS);
        buffers.tick(Time(2 * FREE_AFTER_US));
        assert!(buffers.buffers.is_empty());
    }
}
