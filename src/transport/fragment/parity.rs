//! Restores lost fragments without another round trip (forward error correction).
//!
//! A message of 200 fragments rarely arrives complete if 1 % of the datagrams are lost. After a
//! loss, a sender with room in its congestion window therefore adds *parities* to its last message,
//! if this has at least eight fragments. A parity is the exclusive or of a group of 32 consecutive
//! fragments, in which a short last fragment is padded with zeros. If a receiver lacks one fragment
//! of the group, it computes this fragment from the parity and the others.
//!
//! ```text
//!   parity     1 kind 0x44, n message id, n group, then the data up to the end of the part
//!   restored   1 kind 0x45, n message id, n index of the fragment
//! ```
//!
//! Parities are neither stored, acknowledged nor repeated. The receiver reports a restored fragment
//! before it acknowledges it, so that the sender still knows the loss rate (RFC 9265).

use std::ops::Range;

use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{Reader, put_varint};

/// Kind byte of a parity.
pub const KIND_PARITY: u8 = 0x44;
/// Kind byte of the report of a restored fragment.
pub const KIND_RESTORED: u8 = 0x45;
/// Number of fragments in a group. Part of the format.
pub const GROUP_FRAGMENTS: u64 = 32;

/// The parity of a group of fragments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parity<'a> {
    /// The message that the fragments belong to.
    pub id: u64,
    /// Position of the group in the message, starting at 0.
    pub group: u64,
    /// The data. It is as long as a full fragment.
    pub bytes: &'a [u8],
}

/// Reports a fragment that the receiver has computed from a parity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The message that the fragment belongs to.
    pub id: u64,
    /// Position of the fragment in the message, starting at 0.
    pub index: u64,
}

/// Returns the indexes of the fragments in a group, for a message of `count` fragments.
pub(super) fn fragments_of(group: u64, count: u64) -> Range<u64> {
    let start = group.saturating_mul(GROUP_FRAGMENTS);
    start..start.saturating_add(GROUP_FRAGMENTS).min(count)
}

/// Adds a fragment to a parity, or removes it again.
pub(super) fn combine(parity: &mut [u8], fragment: &[u8]) {
    parity.iter_mut().zip(fragment).for_each(|(byte, other)| *byte ^= other);
}

/// Appends a parity, including its kind byte.
pub fn put_parity(parity: &Parity<'_>, out: &mut Vec<u8>) {
    out.push(KIND_PARITY);
    put_varint(out, parity.id);
    put_varint(out, parity.group);
    out.extend_from_slice(parity.bytes);
}

/// Decodes a parity.
pub fn decode_parity(part: &[u8]) -> Result<Parity<'_>, DecodeError> {
    let mut cursor = Reader::over(part);
    if cursor.u8()? != KIND_PARITY {
        return Err(DecodeError::Kind);
    }
    Ok(Parity { id: cursor.varint()?, group: cursor.varint()?, bytes: cursor.rest() })
}

/// Appends the report of a restored fragment, including its kind byte.
pub fn put_restored(restored: Restored, out: &mut Vec<u8>) {
    out.push(KIND_RESTORED);
    put_varint(out, restored.id);
    put_varint(out, restored.index);
}

/// Decodes the report of a restored fragment.
pub fn decode_restored(part: &[u8]) -> Result<Restored, DecodeError> {
    let mut cursor = Reader::over(part);
    if cursor.u8()? != KIND_RESTORED {
        return Err(DecodeError::Kind);
    }
    let restored = Restored { id: cursor.varint()?, index: cursor.varint()? };
    cursor.finish()?;
    Ok(restored)
}
