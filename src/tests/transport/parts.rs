//! The formats of the parts of a datagram.

use std::path::Path;
use std::{env, fs};

use data_encoding::HEXLOWER;
use proptest::prelude::*;

use super::*;
use crate::cluster::wire::codec::{check_version, decode_message, encode_message};
use crate::cluster::wire::message::{Hello, Message};
use crate::raft::message::{RaftMessage, ReadIndex};
use crate::sim::fuzz::message_of;
use crate::transport::channel::{self, Fragment, FragmentAck};
use crate::transport::path::{self, ProbeAnswer};
use crate::types::rng::Rng;

fn encoded(message: &Message) -> Vec<u8> {
    let mut part = Vec::new();
    encode_message(message, &mut part);
    part
}

proptest! {
    #[test]
    fn decode_part_never_panics(kind in 0x3e..0x48u8, mut bytes: Vec<u8>) {
        bytes.insert(0, kind);
        let _ = decode_part(&bytes, PROTOCOL_VERSION);
    }
}

/// Nodes of different versions exchange `Hello` messages, to find out which versions they have in
/// common.
#[test]
fn only_a_hello_is_decoded_in_every_version() {
    let hello = encoded(&Message::Hello(Hello { name: "a".to_string(), ..Hello::default() }));
    let other = encoded(&Message::Raft(RaftMessage::ReadIndex(ReadIndex { id: 1 })));
    let ack = [channel::KIND_FRAGMENT_ACK, 1, 1, 1, 1];
    for version in 0..=u8::MAX {
        assert!(decode_part(&hello, version).is_ok() && check_version(&hello, version).is_ok());
        assert_eq!(check_version(&other, version).is_ok(), version == 9);
        assert_eq!(decode_part(&ack, version).is_ok(), version == 9);
    }
}

#[test]
fn a_fragment_has_the_documented_format() {
    let (total_bytes, fragment_bytes, bytes) = (1_001, 500, &[7][..]);
    let fragment =
        Fragment { id: 3, oldest: 1, order: 9, total_bytes, fragment_bytes, index: 2, bytes };
    let mut part = Vec::new();
    channel::put_fragment(&fragment, &mut part);
    assert_eq!(HEXLOWER.encode(&part), "46030209e907f4030207");
    assert_eq!(channel::decode_fragment(&part), Ok(fragment));
}

#[test]
fn inconsistent_fragments_and_acknowledgements_are_refused() {
    let cases = [
        ("an oldest id below 0", "46030409e907f4030207"),
        ("an index after the end", "46030209e907f4030307"),
        ("too much data", "46030209e907f403020707"),
        ("a fragment of version 8", "400309e907f4030207"),
        ("tiny fragments", "4603020902010107"),
        ("a bitmap that ends with 0", "410302090100"),
    ];
    for (what, hex) in cases {
        let part = HEXLOWER.decode(hex.as_bytes()).expect("hexadecimal digits");
        assert!(decode_part(&part, PROTOCOL_VERSION).is_err(), "{what}");
    }
}

/// Returns several messages of each kind, and one of each other part.
fn sample_parts() -> Vec<Vec<u8>> {
    let mut rng = Rng::new(1);
    let mut parts = Vec::from_iter((0..100).map(|number| {
        // The first byte selects the kind.
        let choices = std::iter::once(number).chain((1..200).map(|_| rng.next() as u8));
        encoded(&message_of(&Vec::from_iter(choices)))
    }));
    let (oldest, total_bytes, fragment_bytes, bytes) = (1, 1_001, 500, &[7][..]);
    let fragment =
        Fragment { id: 3, oldest, order: 9, total_bytes, fragment_bytes, index: 2, bytes };
    let ack = FragmentAck { id: 3, number: 2, newest_order: 9, prefix: 1, following: &[0b101] };
    let mut others = [const { Vec::new() }; 4];
    channel::put_fragment(&fragment, &mut others[0]);
    channel::put_ack(&ack, &mut others[1]);
    path::put_probe(300, 8, &mut others[2]);
    path::put_answer(ProbeAnswer { number: 300, buffer_kib: 416 }, &mut others[3]);
    parts.extend(others);
    parts
}

/// The version of the release from which a rolling upgrade works.
const PREVIOUS_VERSION: &str = "0.3.0";

/// Each line of `tests/released/VERSION/parts.txt` contains a part of a datagram that this version
/// can send: its bytes and its content. With `UPDATE_GOLDENFILES=1`, the test creates the file of
/// the current version if it is missing, and updates the texts after a field was renamed. The bytes
/// of a release never change.
#[test]
fn datagrams_of_the_previous_release_can_be_decoded() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let [previous, current] =
        [PREVIOUS_VERSION, env!("CARGO_PKG_VERSION")].map(|it| released.join(it).join("parts.txt"));
    let updates = env::var_os("UPDATE_GOLDENFILES").is_some();
    if updates && !current.exists() {
        let lines = sample_parts().into_iter().map(|part| HEXLOWER.encode(&part));
        fs::create_dir_all(current.parent().expect("a directory")).expect("a directory");
        fs::write(&current, Vec::from_iter(lines).join("\n")).expect("a writable directory");
    }
    for path in [previous].into_iter().chain(current.exists().then_some(current)) {
        let stored = fs::read_to_string(&path).expect("the parts of this version");
        let mut decoded = String::new();
        for line in stored.lines() {
            let hex = line.split(' ').next().unwrap_or_default();
            let bytes = HEXLOWER.decode(hex.as_bytes()).expect("hexadecimal digits");
            decoded += &match decode_part(&bytes, PROTOCOL_VERSION).expect(line) {
                DatagramPart::Message(bytes) => {
                    format!("{hex} Message({:?})\n", decode_message(bytes).expect(line))
                }
                part => format!("{hex} {part:?}\n"),
            };
        }
        if updates {
            fs::write(&path, &decoded).expect("a writable directory");
        }
        assert!(stored == decoded || updates, "{} is decoded differently", path.display());
    }
}
