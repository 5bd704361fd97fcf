//! Determines the type of a datagram, which is shown as its color on the page.
//!
//! A datagram consists of a header and parts. Each part starts with the type of its message, as
//! documented in the library's `src/transport/frame.rs` and `src/cluster/wire/codec/mod.rs`.
//! Encrypted datagrams and those of another version have the type `Other`. The nodes of this
//! program do not use encryption.

/// Groups of messages. If a datagram contains several, the first one in this order counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Vote and pre-vote requests, their replies, and leadership transfers.
    Vote,
    /// Entries, commit indexes and snapshots, and their acknowledgements.
    Entries,
    /// Forwarded commands, reads and membership changes, and their replies.
    Request,
    /// Heartbeats and their replies.
    Heartbeat,
    /// All other messages, such as introductions of nodes, and all fragments of a message except
    /// for the first one.
    Other,
}

impl Kind {
    /// Returns the name that the page uses.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Vote => "vote",
            Kind::Entries => "entries",
            Kind::Request => "request",
            Kind::Heartbeat => "heartbeat",
            Kind::Other => "other",
        }
    }
}

const HEADER_BYTES: usize = 50;
/// Magic number, version, and the encryption flag of an unencrypted datagram.
const HEADER_START: [u8; 6] = *b"KTKI\x09\x00";
/// The type of a part that contains a fragment of a message (`src/transport/channel/mod.rs`).
const FRAGMENT: u8 = 0x46;

/// Returns the type of a datagram.
pub fn of(datagram: &[u8]) -> Kind {
    let mut found = Kind::Other;
    let mut rest = match datagram.get(HEADER_BYTES..) {
        Some(parts) if datagram.starts_with(&HEADER_START) => parts,
        _ => return found,
    };
    while let Some((part, behind)) = take_part(rest) {
        found = found.min(message_kind(part).map_or(Kind::Other, of_message));
        rest = behind;
    }
    found
}

/// Returns the type of the message that starts in this part, if there is one.
fn message_kind(part: &[u8]) -> Option<u8> {
    let (&kind, mut rest) = part.split_first()?;
    if kind != FRAGMENT {
        return Some(kind);
    }
    // The last of the six varints of a fragment is its position in the message.
    for _ in 0..5 {
        rest = &rest[rest.iter().position(|byte| byte & 0x80 == 0)? + 1..];
    }
    rest.strip_prefix(&[0])?.first().copied()
}

fn of_message(kind: u8) -> Kind {
    match kind {
        3..=6 | 17 => Kind::Vote,
        7 | 8 | 11 | 15 | 16 | 25 | 26 => Kind::Entries,
        9 | 10 => Kind::Heartbeat,
        12..=14 | 19 | 20 => Kind::Request,
        _ => Kind::Other,
    }
}

/// Splits off the first part, which follows its length (a varint).
fn take_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut length = 0;
    for (position, byte) in bytes.iter().take(3).enumerate() {
        length |= usize::from(byte & 0x7f) << (7 * position);
        if byte & 0x80 == 0 {
            return bytes[position + 1..].split_at_checked(length);
        }
    }
    None
}
