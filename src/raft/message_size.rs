//! Decides how much data a message contains.

use crate::types::limit::Limit;

/// Size of a long message with entries, commands or snapshot data, in bytes. Its fragments fit into
/// one system call.
pub const LONG_MESSAGE_BYTES: usize = 59_000;
/// A long message is used only if at least this number of bytes wait to be sent.
pub const MIN_LONG_MESSAGE_BYTES: Limit<usize> = Limit::new(16_000, 500..=1_500);
/// Size of the entries in a long append, in bytes, unless the path is fast.
pub const LONG_APPEND_BYTES: Limit<usize> = Limit::new(LONG_MESSAGE_BYTES, 1_500..=4_000);
/// An append on a fast path is at most this many times as long.
const MAX_FAST_FACTOR: usize = 4;
/// Maximum size of the entries in an append on a fast path, in bytes.
pub const MAX_FAST_APPEND_BYTES: usize = MAX_FAST_FACTOR * LONG_APPEND_BYTES.usual();
/// Appends grow only if the pending entries fill this many of them. A follower can then process one
/// append while the next ones are in transit.
const MIN_PIPELINED_APPENDS: usize = 4;

/// Limits for the size of the entries in an append, in bytes. A single entry may exceed them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendLimits {
    /// The limit for an append that fits into a datagram.
    pub short_bytes: usize,
    /// The limit if at least `MIN_LONG_MESSAGE_BYTES` wait to be sent.
    pub long_bytes: usize,
}

/// Returns the size of the next message with snapshot data, if `waiting_bytes` wait to be sent and
/// `max_bytes` fit into a datagram. If many datagrams would be needed, one long message is cheaper:
/// it is confirmed as a whole, and only its lost fragments are sent again.
pub fn chunk_message_bytes(max_bytes: usize, waiting_bytes: usize) -> usize {
    if waiting_bytes < MIN_LONG_MESSAGE_BYTES.get() {
        max_bytes
    } else {
        max_bytes.max(LONG_MESSAGE_BYTES)
    }
}

/// Returns the size of a long append on a fast path, in bytes. There, the processor limits the
/// throughput, and fewer messages save work. `pending_bytes` is the size of the entries that the
/// leader has not applied yet, but at most the send window.
pub fn fast_append_bytes(pending_bytes: usize) -> usize {
    let factor = pending_bytes / MIN_PIPELINED_APPENDS / LONG_APPEND_BYTES.get();
    factor.clamp(1, MAX_FAST_FACTOR) * LONG_APPEND_BYTES.get()
}
