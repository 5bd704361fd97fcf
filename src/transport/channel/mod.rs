//! The ordered channel: delivers messages of any length in the order in which they were sent.
//!
//! A message is sent in fragments. The receiver acknowledges them, and only lost fragments are sent
//! again (`recovery`). The congestion control decides when (`congestion`).
//!
//! The channel loses messages if the sender cancels them, if nothing arrives for `TIMEOUT_US`, or
//! if the peer moves to another address. The later ones still arrive in order. A message can arrive
//! twice if its acknowledgement is lost at such a time, or when the path gets a smaller limit.
//!
//! ```text
//!   fragment          1 kind 0x46, n message id, n message id - oldest id, n order, n total bytes,
//!                     n fragment bytes, n index, then the data up to the end of the part
//!   acknowledgement   1 kind 0x41, n message id, n number, n newest order, n prefix,
//!                     then 0 to 256 bytes of bitmap up to the end of the part
//! ```
//!
//! `n` is a varint. Each fragment and each acknowledgement is one part of a datagram (`frame`).
//! The ids of the queued messages are consecutive, and the *oldest id* is the first of them. The
//! receiver skips all earlier ones. All fragments of a message contain `fragment bytes` bytes,
//! except for the last one, which contains the rest.
//!
//! `order` counts the transmissions of all fragments. An acknowledgement contains the highest
//! `order` of the fragments that have caused it. If it is lower than the `order` of
//! the last transmission of an acknowledged fragment, an earlier transmission has arrived.
//!
//! An acknowledgement describes everything that the receiver has of the message: the first `prefix`
//! fragments, and the fragments in the bitmap. Bit 0 of the first byte stands for fragment
//! `prefix + 1`, because fragment `prefix` is missing. The bitmap does not end with a zero byte, so
//! it is empty unless fragments were lost or reordered.
//!
//! `number` increases with each acknowledgement, and only the newest acknowledgement is valid. It
//! may contain fewer fragments than an older one, because a receiver that runs out of space drops
//! incomplete messages.
//!
//! `sender` and `receiver` each serve one instance of a peer. Both limit the number, total length
//! and age of their messages, whatever the peer sends.

mod receiver;
mod recovery;
mod sender;

pub use self::receiver::ChannelReceiver;
pub use self::sender::{ChannelSender, QueueState};

use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::limit::Limit;

/// Kind byte of a fragment.
pub const KIND_FRAGMENT: u8 = 0x46;
/// Kind byte of an acknowledgement of fragments.
pub const KIND_FRAGMENT_ACK: u8 = 0x41;

/// Maximum number of bytes of messages that are queued for one node, and also of those
/// received from it. There is room for two values of the maximum length that a config allows. This
/// is a constant, so that nodes with different configs can communicate.
pub const MAX_LONG_BYTES: usize = 2 * ((16 << 20) + 4096);
/// Maximum number of messages that are queued for one node, and also of those received from it.
pub const MAX_MESSAGES: usize = 2_048;
/// Messages are dropped if no new fragment arrives within this time, in microseconds.
pub const TIMEOUT_US: u64 = 10_000_000;
/// Minimum length of a fragment, except for the last one of a message. It keeps the overhead per
/// fragment small.
pub const MIN_FRAGMENT_BYTES: usize = 256;
/// Maximum length of the bitmap in an acknowledgement. It covers 2.8 MB of a message on a path with
/// an MTU of 1,500 bytes.
pub(crate) const MAX_BITMAP_BYTES: usize = 256;
/// Number of fragments after the first missing one that are sent and stored.
pub(crate) const MAX_AHEAD: Limit<u64> = Limit::new(8 * MAX_BITMAP_BYTES as u64, 4..=40);

/// A decoded fragment. Its index and length are consistent with the length of the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment<'a> {
    /// The message that this fragment belongs to.
    pub id: u64,
    /// The oldest message that the sender still has, at most `id`.
    pub oldest: u64,
    /// Number of this transmission among those of all fragments, from 1 on.
    pub order: u64,
    /// Length of the complete message in bytes, at least 1.
    pub total_bytes: u64,
    /// Length of each fragment except for the last one, in bytes.
    pub fragment_bytes: u64,
    /// Position of this fragment in the message, starting at 0.
    pub index: u64,
    /// The data.
    pub bytes: &'a [u8],
}

/// Acknowledges all fragments of a message that the receiver has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FragmentAck<'a> {
    /// The acknowledged message.
    pub id: u64,
    /// Number of this acknowledgement. The one with the highest number is valid.
    pub number: u64,
    /// The highest `order` among the fragments of the message that have just arrived. 0 if the
    /// receiver repeats an acknowledgement.
    pub newest_order: u64,
    /// Number of fragments before the first missing one.
    pub prefix: u64,
    /// Bitmap: bit `i % 8` of byte `i / 8` is set if the receiver has fragment `prefix + 1 + i`.
    pub following: &'a [u8],
}

impl FragmentAck<'_> {
    /// Returns whether the receiver has the fragment at position `at` after the prefix.
    fn has(&self, at: usize) -> bool {
        let Some(bit) = at.checked_sub(1) else { return false };
        self.following.get(bit / 8).is_some_and(|byte| byte >> (bit % 8) & 1 == 1)
    }
}

/// Appends a fragment, including its kind byte.
#[inline]
pub fn put_fragment(fragment: &Fragment<'_>, out: &mut Vec<u8>) {
    let Fragment { id, oldest, order, total_bytes, fragment_bytes, index, .. } = *fragment;
    out.push(KIND_FRAGMENT);
    for number in [id, id - oldest, order, total_bytes, fragment_bytes, index] {
        put_varint(out, number);
    }
    out.extend_from_slice(fragment.bytes);
}

/// Decodes a fragment.
#[inline(always)]
pub fn decode_fragment(part: &[u8]) -> Result<Fragment<'_>, DecodeError> {
    let mut cursor = Reader::over(part);
    if cursor.u8()? != KIND_FRAGMENT {
        return Err(DecodeError::Kind);
    }
    let id = cursor.varint()?;
    let oldest = id.checked_sub(cursor.varint()?).ok_or(DecodeError::Malformed)?;
    let fragment = Fragment {
        id,
        oldest,
        order: cursor.varint()?,
        total_bytes: cursor.varint()?,
        fragment_bytes: cursor.varint()?,
        index: cursor.varint()?,
        bytes: cursor.rest(),
    };
    let before = fragment.index.saturating_mul(fragment.fragment_bytes);
    if fragment.fragment_bytes < MIN_FRAGMENT_BYTES as u64 || before >= fragment.total_bytes {
        return Err(DecodeError::Malformed);
    }
    let length = fragment.fragment_bytes.min(fragment.total_bytes - before);
    if fragment.bytes.len() as u64 != length {
        return Err(DecodeError::Malformed);
    }
    Ok(fragment)
}

/// Appends an acknowledgement, including its kind byte.
pub fn put_ack(ack: &FragmentAck<'_>, out: &mut Vec<u8>) {
    out.push(KIND_FRAGMENT_ACK);
    for number in [ack.id, ack.number, ack.newest_order, ack.prefix] {
        put_varint(out, number);
    }
    out.extend_from_slice(ack.following);
}

/// Decodes an acknowledgement of fragments.
pub fn decode_ack(part: &[u8]) -> Result<FragmentAck<'_>, DecodeError> {
    let mut cursor = Reader::over(part);
    if cursor.u8()? != KIND_FRAGMENT_ACK {
        return Err(DecodeError::Kind);
    }
    let (id, number) = (cursor.varint()?, cursor.varint()?);
    let (newest_order, prefix) = (cursor.varint()?, cursor.varint()?);
    let following = cursor.rest();
    if following.len() > MAX_BITMAP_BYTES {
        return Err(DecodeError::Trailing);
    }
    if following.last() == Some(&0) {
        return Err(DecodeError::Malformed);
    }
    Ok(FragmentAck { id, number, newest_order, prefix, following })
}
