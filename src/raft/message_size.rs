//! Decides how much data a message contains.

/// Size of a long message with entries, commands or snapshot data, in bytes. Its fragments fit into
/// one system call.
pub const LONG_MESSAGE_BYTES: usize = 59_000;
/// A long message is used only if at least this number of bytes wait to be sent.
pub const MIN_LONG_MESSAGE_BYTES: usize = 16_000;

/// Returns the size of the next message with entries or snapshot data, if `waiting_bytes`
/// wait to be sent and `max_bytes` fit into a datagram. If many datagrams would be needed, one long
/// message is cheaper: it is confirmed as a whole, and only its lost fragments are sent again.
pub fn message_bytes(max_bytes: usize, waiting_bytes: usize) -> usize {
    if waiting_bytes < MIN_LONG_MESSAGE_BYTES {
        max_bytes
    } else {
        max_bytes.max(LONG_MESSAGE_BYTES)
    }
}
