//! Carries bytes between two addresses. It knows nothing about their content.
//!
//! May use: `types`.
//!
//! ```text
//!   send_unordered ─────────────────────────┬─► datagram_writer ─► crypto ─► datagram
//!   send_ordered ─► channel ─► fragments ───┘
//!
//!   datagram ─► crypto ─► frame ─► decode_part ─┬─ message ───────────────────────────► message
//!                                               ├─ fragment ─► channel::receiver ──────► message
//!                                               ├─ acknowledgement ─► channel::sender
//!                                               └─ probe or its answer ─► path, grouping
//! ```
//!
//! - `link` contains the `Transport`, with one link to each other node.
//! - `channel` delivers messages in order. It is the only place that repeats lost datagrams.
//! - `congestion` decides when the channel may send.
//! - `frame` defines the format of a datagram: several parts under one header.
//! - `datagram_writer` combines messages to one node into datagrams, and `datagram_batch` stores
//!   them until they are sent.
//! - `crypto` encrypts and authenticates datagrams. Without a secret it adds a checksum.
//! - `round_trip` measures the round trip time, and determines how long to wait for an answer.
//! - `path` measures how long the datagrams on a path may be.
//! - `recent` recognizes a sent datagram in an error of the network.
//! - `grouping` finds out whether a path drops datagrams that the system sends together.
//!
//! Nothing here performs I/O or reads the clock. The time is an argument, and output is returned as
//! bytes, which `runtime::udp` sends. A failed send counts as a lost datagram.
//!
//! Received bytes are not trusted. If a datagram cannot be opened or decoded, the result is a
//! `DecodeError`: it is counted, and no reply is sent. No input makes a decoder panic, or allocate
//! more than a small multiple of the input's length. Each message has exactly one encoding: numbers
//! use their shortest form, unused bits are zero, and no bytes follow the end.
//!
//! Functions that run for each datagram have `inline` attributes, because most programs are built
//! without link-time optimization.

pub mod channel;
pub mod congestion;
pub mod crypto;
pub mod datagram_batch;
mod datagram_writer;
pub mod frame;
mod grouping;
pub mod link;
pub mod path;
mod recent;
mod round_trip;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod testing;

use crate::types::membership::versions::is_supported;

use self::channel::{Fragment, FragmentAck};
use self::path::ProbeAnswer;

pub use self::channel::{MAX_LONG_BYTES, QueueState};
pub use self::link::{PartError, PathEvent, Received, Transport};
pub use crate::types::encoding::DecodeError;

/// The highest kind byte of a message. All higher ones belong to the transport.
const MAX_MESSAGE_KIND: u8 = 0x3f;

/// One part of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatagramPart<'a> {
    /// An unordered message. Its first byte is at most `MAX_MESSAGE_KIND`.
    Message(&'a [u8]),
    /// A fragment of an ordered message.
    Fragment(Fragment<'a>),
    /// The fragments of an ordered message that the peer has received.
    FragmentAck(FragmentAck<'a>),
    /// A probe of the path, with its number. The receiver answers it.
    Probe(u64),
    /// The answer to a probe.
    ProbeAnswer(ProbeAnswer),
}

/// Decodes one part of a frame with this protocol version. The caller checks the version of a
/// message.
#[inline(always)]
pub fn decode_part(part: &[u8], version: u8) -> Result<DatagramPart<'_>, DecodeError> {
    match *part.first().ok_or(DecodeError::Empty)? {
        ..=MAX_MESSAGE_KIND => Ok(DatagramPart::Message(part)),
        _ if !is_supported(version) => Err(DecodeError::Version),
        channel::KIND_FRAGMENT => channel::decode_fragment(part).map(DatagramPart::Fragment),
        channel::KIND_FRAGMENT_ACK => channel::decode_ack(part).map(DatagramPart::FragmentAck),
        path::KIND_PROBE => path::decode_probe(part).map(DatagramPart::Probe),
        path::KIND_PROBE_ANSWER => path::decode_answer(part).map(DatagramPart::ProbeAnswer),
        _ => Err(DecodeError::Kind),
    }
}
