//! Encodings that datagrams, the log on disk and snapshots have in common.
//!
//! - `content` decodes the values of clients.
//! - `command_buf` contains the value of a command, with room for its header.
//! - `json` encodes requests and replies, and `state` the state of a typed state machine. `shape`
//!   checks their values, `fields` the fields of a command, and `lost_fields` those of a snapshot.
//!   `plain` finds the types that need fewer checks, and `ignored` the fields that they drop.
//! - `output` converts the results of commands and queries.
//! - `reader` decodes primitive values, and encodes varints.
//! - `entry` encodes and decodes log entries and memberships.
//! - `snapshot` encodes and decodes snapshots, for the transfer and for the disk.
//!
//! The decoders do not trust their input. Invalid bytes result in a `DecodeError`. No input makes a
//! decoder panic, or allocate more than a fixed multiple of the input's length. Each value has
//! exactly one encoding.

pub mod command_buf;
pub mod content;
pub mod entry;
pub(crate) mod fields;
mod ignored;
pub mod json;
mod lost_fields;
pub mod output;
mod plain;
pub mod reader;
pub(crate) mod shape;
pub mod snapshot;
pub(crate) mod state;

/// The reason why bytes were rejected. Each reason is counted under its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DecodeError {
    /// The input is shorter than its contents require.
    TooShort,
    /// The datagram does not start with the magic bytes.
    Magic,
    /// This build does not support the version of the protocol or of the format.
    Version,
    /// The integrity protection does not match the config of this node: a checksum although the
    /// node has a secret, or a seal although it has none.
    Integrity,
    /// The checksum is wrong.
    Checksum,
    /// A frame without parts, or an empty part.
    Empty,
    /// Unknown kind byte.
    Kind,
    /// A varint that is not in its shortest form, or that exceeds 64 bits.
    Varint,
    /// An invalid value.
    Malformed,
    /// Too many items, such as parts, members or entries.
    TooMany,
    /// A message or snapshot that exceeds the maximum length.
    TooLarge,
    /// The input is longer than its contents require.
    Trailing,
    /// Sealed with a secret that this node does not have.
    Secret,
    /// The authentication tag is wrong.
    Forged,
    /// The datagram was received before, or it is too old to exclude this.
    Replayed,
    /// The datagram was sealed for another node.
    Addressee,
}

impl DecodeError {
    /// Returns the name under which this reason is counted.
    pub fn name(self) -> &'static str {
        match self {
            DecodeError::TooShort => "too_short",
            DecodeError::Magic => "magic",
            DecodeError::Version => "version",
            DecodeError::Integrity => "integrity",
            DecodeError::Checksum => "checksum",
            DecodeError::Empty => "empty",
            DecodeError::Kind => "kind",
            DecodeError::Varint => "varint",
            DecodeError::Malformed => "malformed",
            DecodeError::TooMany => "too_many",
            DecodeError::TooLarge => "too_large",
            DecodeError::Trailing => "trailing",
            DecodeError::Secret => "secret",
            DecodeError::Forged => "forged",
            DecodeError::Replayed => "replayed",
            DecodeError::Addressee => "addressee",
        }
    }
}
