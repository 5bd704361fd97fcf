//! Converts messages into datagrams, and datagrams into messages.
//!
//! May use: `types`, `raft`, `cluster`.
//!
//! ```text
//!   message ─► codec ─┬─ fits into a datagram ──┬─► datagram_writer ─► crypto ─► datagram
//!                     └─ too long ─► fragment ──┘
//!
//!   datagram ─► crypto ─► frame ─► decode_part ─┬─ message ───────────────────────────► message
//!                                               ├─ fragment ─► fragment::receiver ─────► message
//!                                               ├─ acknowledgement ─► fragment::sender
//!                                               └─ probe or its answer ─► path, grouping
//! ```
//!
//! - `link` contains the `Transport`, with one link to each other node.
//! - `cluster::wire::codec` encodes a message as a kind byte and a body.
//! - `message_encoder` encodes messages with much client data, which they share with the log
//!   (`message_bytes`). `entry_buffers` reuses the memory for short entries.
//! - `frame` defines the format of a datagram: several parts under one header.
//! - `datagram_writer` combines messages to one node into datagrams, and `datagram_batch` stores
//!   them until they are sent.
//! - `crypto` encrypts and authenticates datagrams. Without a secret it adds a checksum.
//! - `fragment` transfers messages that are longer than a datagram, and all forwarded commands.
//! - `congestion` limits the number of bytes in flight, and `bypass` exempts small amounts.
//! - `catch_up` decides when the other paths leave capacity to a member that is behind.
//! - `round_trip` measures the round trip time, and determines how long to wait for an answer.
//! - `path` measures how long the datagrams on a path may be.
//! - `grouping` finds out whether a path drops datagrams that the system sends together.
//! - `reorder` buffers appends that arrive before their predecessors.
//!
//! The transport does not call the protocol. It returns received messages and events, which the
//! engine passes to the protocol. Nothing here performs I/O, reads the clock or uses random
//! numbers. The time is an argument, and output is returned as bytes, which `runtime::udp` sends. A
//! failed send counts as a lost datagram.
//!
//! Received bytes are not trusted. If a datagram cannot be opened or decoded, the result is a
//! `DecodeError`: it is counted, and no reply is sent. No input makes a decoder panic, or allocate
//! more than a small multiple of the input's length. Each message has exactly one encoding: numbers
//! use their shortest form, unused bits are zero, and no bytes follow the end.
//!
//! Functions that run for each datagram have `inline` attributes, because most programs are built
//! without link-time optimization.

mod bypass;
mod catch_up;
pub mod congestion;
pub mod crypto;
pub mod datagram_batch;
mod datagram_writer;
mod entry_buffers;
pub mod fragment;
pub mod frame;
mod grouping;
pub mod link;
mod message_bytes;
mod message_encoder;
pub mod path;
pub mod reorder;
mod round_trip;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod testing;

use crate::cluster::wire::codec;
use crate::cluster::wire::message::Message;
use crate::types::membership::versions::PROTOCOL_VERSION;

use self::fragment::parity::{self, Parity, Restored};
use self::fragment::{Fragment, FragmentAck};
use self::path::ProbeAnswer;

pub use self::congestion::Priority;
pub use self::fragment::MAX_LONG_BYTES;
pub use self::link::{PartError, PathEvent, Transport};
pub use crate::types::encoding::DecodeError;

/// One part of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatagramPart<'a> {
    /// A complete message.
    Message(Message),
    /// A fragment of a message that is longer than a datagram.
    Fragment(Fragment<'a>),
    /// The fragments of a long message that the peer has received.
    FragmentAck(FragmentAck<'a>),
    /// The parity of several fragments, which restores a lost one.
    Parity(Parity<'a>),
    /// A fragment that the peer has restored from a parity.
    Restored(Restored),
    /// A probe of the path, with its number. The receiver answers it.
    Probe(u64),
    /// The answer to a probe.
    ProbeAnswer(ProbeAnswer),
}

/// Decodes one part of a frame with this protocol version. If a message contains client data, the
/// part is copied once, and all operations share the copy. Other messages are decoded without a
/// copy.
#[inline(always)]
pub fn decode_part(part: &[u8], version: u8) -> Result<DatagramPart<'_>, DecodeError> {
    match *part.first().ok_or(DecodeError::Empty)? {
        kind if version != PROTOCOL_VERSION && kind != codec::KIND_HELLO => {
            Err(DecodeError::Version)
        }
        fragment::KIND_FRAGMENT => fragment::decode_fragment(part).map(DatagramPart::Fragment),
        fragment::KIND_FRAGMENT_ACK => fragment::decode_ack(part).map(DatagramPart::FragmentAck),
        parity::KIND_PARITY => parity::decode_parity(part).map(DatagramPart::Parity),
        parity::KIND_RESTORED => parity::decode_restored(part).map(DatagramPart::Restored),
        path::KIND_PROBE => path::decode_probe(part).map(DatagramPart::Probe),
        path::KIND_PROBE_ANSWER => path::decode_answer(part).map(DatagramPart::ProbeAnswer),
        _ => codec::decode_message(part).map(DatagramPart::Message),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::{env, fs};

    use data_encoding::HEXLOWER;
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::wire::message::Hello;
    use crate::raft::message::{RaftMessage, ReadIndex};
    use crate::sim::fuzz::message_of;
    use crate::types::rng::Rng;

    proptest! {
        #[test]
        fn decode_part_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = decode_part(&bytes, PROTOCOL_VERSION);
        }
    }

    /// Nodes of different versions exchange `Hello` messages, to find out which versions they have
    /// in common.
    #[test]
    fn only_a_hello_is_decoded_in_every_version() {
        let parts = [
            Message::Hello(Hello { name: "a".to_string(), ..Hello::default() }),
            Message::Raft(RaftMessage::ReadIndex(ReadIndex { id: 1 })),
        ]
        .map(|message| {
            let mut part = Vec::new();
            codec::encode_message(&message, &mut part);
            part
        });
        for version in 0..=u8::MAX {
            let [hello, other] = parts.each_ref().map(|part| decode_part(part, version));
            assert!(hello.is_ok(), "version {version}");
            assert_eq!(other.is_ok(), version == PROTOCOL_VERSION, "version {version}");
        }
    }

    /// Returns several messages of each kind, and one of each other part.
    fn sample_parts() -> Vec<Vec<u8>> {
        let mut rng = Rng::new(1);
        let mut parts = Vec::from_iter((0..100).map(|number| {
            // The first byte selects the kind.
            let choices = Vec::from_iter((0..200).map(|at| match at {
                0 => number,
                _ => rng.next() as u8,
            }));
            let mut part = Vec::new();
            codec::encode_message(&message_of(&choices), &mut part);
            part
        }));
        let (total_bytes, fragment_bytes, bytes) = (1_001, 500, &[7][..]);
        let fragment = Fragment { id: 3, order: 9, total_bytes, fragment_bytes, index: 2, bytes };
        let following = &[0b101][..];
        let ack = FragmentAck { id: 3, number: 2, newest_order: 9, prefix: 1, following };
        let mut others = [const { Vec::new() }; 6];
        fragment::put_fragment(&fragment, &mut others[0]);
        fragment::put_ack(&ack, &mut others[1]);
        path::put_probe(300, 8, &mut others[2]);
        path::put_answer(ProbeAnswer { number: 300, buffer_kib: 416 }, &mut others[3]);
        parity::put_parity(&Parity { id: 3, group: 1, bytes }, &mut others[4]);
        parity::put_restored(Restored { id: 3, index: 40 }, &mut others[5]);
        parts.extend(others);
        parts
    }

    /// Each line of `tests/released/VERSION/parts.txt` contains a part of a datagram that this
    /// version can send: its bytes and its content. With `UPDATE_GOLDENFILES=1`, the test creates
    /// the file of the current version if it is missing, and updates the texts after a field was
    /// renamed.
    #[test]
    fn datagrams_of_all_released_versions_can_be_decoded() {
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
        let current = released.join(env!("CARGO_PKG_VERSION")).join("parts.txt");
        let updates = env::var_os("UPDATE_GOLDENFILES").is_some();
        if updates && !current.exists() {
            let lines = sample_parts().into_iter().map(|part| HEXLOWER.encode(&part));
            fs::write(&current, Vec::from_iter(lines).join("\n")).expect("a writable directory");
        }
        for version in fs::read_dir(released).expect("the versions") {
            let path = version.expect("a directory").path().join("parts.txt");
            let stored = fs::read_to_string(&path).expect("the parts of this version");
            let mut decoded = String::new();
            for line in stored.lines() {
                let hex = line.split(' ').next().unwrap_or_default();
                let bytes = HEXLOWER.decode(hex.as_bytes()).expect("hexadecimal digits");
                let part = decode_part(&bytes, PROTOCOL_VERSION);
                let part = part.unwrap_or_else(|error| panic!("{line}: {error:?}"));
                decoded += &format!("{hex} {part:?}\n");
            }
            if updates {
                fs::write(&path, &decoded).expect("a writable directory");
            }
            assert!(stored == decoded || updates, "{} is decoded differently", path.display());
        }
    }
}
