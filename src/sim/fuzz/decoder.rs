//! Fuzzes the decoders of datagrams, parts, messages and operations.

use std::mem::size_of;

use bytes::Bytes;

use crate::cluster::wire::codec;
use crate::cluster::wire::message::Message;
use crate::raft::entries::Entries;
use crate::raft::message::RaftMessage;
use crate::transport::crypto::DatagramSealer;
use crate::transport::frame::{
    FrameWriter, HEADER_BYTES, Header, Integrity, MAX_PARTS, SEALED_HEADER_BYTES,
};
use crate::transport::testing::open;
use crate::transport::testing::write_checksum;
use crate::transport::{DatagramPart, channel, decode_part, path};
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};
use crate::types::internal_entry::InternalEntry;
use crate::types::keyring::Keyring;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::versions::PROTOCOL_VERSION;
use crate::types::membership::{Member, Membership};
use crate::types::testing::check_unique_encoding;

/// Maximum memory of a decoded message per byte of input. An empty entry takes one byte of input
/// and `size_of::<LogEntry>()` bytes of memory, and the capacity of its vector can be twice the
/// length.
const MAX_MEMORY_PER_BYTE: usize = 2 * size_of::<LogEntry>();
/// Additional memory that a decoded message may use for any input.
const MAX_EXTRA_MEMORY: usize = 256;

/// Asserts that decoders either reject the input or accept it as the only valid encoding of the
/// result, and that the memory of the result is proportional to the length of the input.
///
/// The input is decoded as a datagram, as a datagram with a corrected checksum, as the content of a
/// datagram with a valid header or valid encryption, as a part, and as a client operation. It must
/// be rejected as a datagram with invalid encryption.
pub fn decoder(input: &[u8]) {
    check_datagram(input);
    if input.len() >= HEADER_BYTES {
        let mut with_checksum = input.to_vec();
        write_checksum(&mut with_checksum);
        check_datagram(&with_checksum);
    }
    check_datagram(&with_header(input));
    check_forged(input);
    check_encrypted(input);
    check_part(input);
    check_unique_encoding(input);
}

/// Returns a datagram with a valid header, this content and a valid checksum.
pub(crate) fn with_header(body: &[u8]) -> Vec<u8> {
    let anyone = NodeInstance::ANYONE;
    let header =
        Header { version: PROTOCOL_VERSION, cluster: ClusterId(7), from: anyone, to: anyone };
    let mut writer = FrameWriter::new();
    writer.begin(&header, HEADER_BYTES + 2, Integrity::Checksum);
    assert!(writer.push(&[1]));
    let mut datagram = writer.finish()[..HEADER_BYTES].to_vec();
    datagram.extend_from_slice(body);
    write_checksum(&mut datagram);
    datagram
}

fn secrets() -> Keyring {
    let secrets = [1, 2].map(|number| format!("{number:02x}").repeat(31) + "00");
    Keyring::parse(secrets.iter().map(String::as_str)).expect("the keys are valid")
}

/// Asserts that a datagram without valid encryption is rejected, even if its header is valid.
fn check_forged(input: &[u8]) {
    let own = NodeInstance { node_id: NodeId(3), boot_id: BootId(4) };
    let mut sealer = DatagramSealer::new(Some(&secrets()), own);
    let mut valid = encrypted(&[1, 1]);
    for datagram in [&mut input.to_vec(), &mut [&valid[..SEALED_HEADER_BYTES], input].concat()] {
        if *datagram != valid {
            assert!(sealer.open(datagram, []).is_err(), "a forged datagram was accepted");
        }
    }
    assert!(sealer.open(&mut valid, []).is_ok());
}

/// Asserts that encryption does not change the content of a datagram.
fn check_encrypted(input: &[u8]) {
    let own = NodeInstance { node_id: NodeId(3), boot_id: BootId(4) };
    let mut sealer = DatagramSealer::new(Some(&secrets()), own);
    let mut encrypted = encrypted(input);
    let plain = with_header(input);
    let expected = open(&plain).map(|frame| frame.parts.collect::<Vec<_>>());
    let opened = sealer.open(&mut encrypted, []);
    let opened = opened.map(|frame| frame.parts.collect::<Vec<_>>());
    assert_eq!(opened, expected, "encryption changed the content");
}

/// Returns an encrypted datagram with a valid header and this content.
fn encrypted(body: &[u8]) -> Vec<u8> {
    let [from, to] = [1, 3].map(|n| NodeInstance { node_id: NodeId(n), boot_id: BootId(n + 1) });
    let mut sealer = DatagramSealer::new(Some(&secrets()), from);
    let header = Header { version: PROTOCOL_VERSION, cluster: ClusterId(7), from, to };
    let mut writer = FrameWriter::new();
    writer.begin(&header, SEALED_HEADER_BYTES + 100, Integrity::Seal);
    assert!(writer.push(&[1]));
    writer.complete(|_, _| ());
    let mut datagram = writer.replace_buffer(Vec::new());
    datagram.truncate(SEALED_HEADER_BYTES);
    datagram.extend_from_slice(body);
    sealer.seal(&mut datagram, 0);
    datagram
}

/// Asserts that a datagram is either rejected, or encoded again to the same bytes.
fn check_datagram(datagram: &[u8]) {
    let Ok(frame) = open(datagram) else { return };
    assert!((1..=MAX_PARTS).contains(&frame.parts.clone().count()));
    let mut writer = FrameWriter::new();
    writer.begin(&frame.header, datagram.len(), Integrity::Checksum);
    for bytes in frame.parts {
        assert!(writer.push(bytes), "the decoded part does not fit into its datagram");
        check_part(bytes);
    }
    assert_eq!(writer.finish(), datagram, "a datagram has two valid encodings");
}

/// Asserts that a part is either rejected, or encoded again to the same bytes.
fn check_part(bytes: &[u8]) {
    let mut reencoded = Vec::new();
    match decode_part(bytes, PROTOCOL_VERSION) {
        Err(_) => return,
        Ok(DatagramPart::Message(_)) => {
            let Ok(message) = codec::decode_message(bytes) else { return };
            codec::encode_message(&message, &mut reencoded);
            check_message(bytes, &message);
            if let Message::Hello(_) = &message {
                // A `Hello` may contain extensions of a later version, which are skipped.
                assert_eq!(codec::decode_message(&reencoded), Ok(message));
                return;
            }
        }
        Ok(DatagramPart::Fragment(fragment)) => {
            assert!(fragment.bytes.len() < bytes.len() && fragment.index < fragment.total_bytes);
            channel::put_fragment(&fragment, &mut reencoded);
        }
        Ok(DatagramPart::FragmentAck(ack)) => channel::put_ack(&ack, &mut reencoded),
        Ok(DatagramPart::Probe(number)) => path::put_probe(number, bytes.len(), &mut reencoded),
        Ok(DatagramPart::ProbeAnswer(answer)) => path::put_answer(answer, &mut reencoded),
    }
    assert_eq!(reencoded, bytes, "a part has two valid encodings");
}

/// Checks a message that was decoded from these bytes.
fn check_message(bytes: &[u8], message: &Message) {
    let shared = Bytes::copy_from_slice(bytes);
    assert_eq!(
        codec::decode_shared(&shared).as_ref(),
        Ok(message),
        "decoding shared bytes gave another message"
    );
    let longer = [bytes, &[0]].concat();
    assert!(
        codec::decode_message(&longer).is_err(),
        "a message with an additional byte was accepted"
    );
    let shorter = &bytes[..bytes.len() - 1];
    assert!(codec::decode_message(shorter).is_err(), "an incomplete message was accepted");
    let memory = memory_of(message);
    let limit = MAX_MEMORY_PER_BYTE * bytes.len() + MAX_EXTRA_MEMORY;
    assert!(memory <= limit, "{memory} bytes of memory for {} bytes of input", bytes.len());
    operations(message).for_each(|bytes| check_unique_encoding(bytes));
}

/// Returns the client operations in a message.
fn operations(message: &Message) -> impl Iterator<Item = &Bytes> {
    let (entries, operations): (&[LogEntry], &[Bytes]) = match message {
        Message::Raft(RaftMessage::AppendEntries(append)) => (&append.entries, &[]),
        Message::Propose(propose) => (&[], &propose.operations),
        _ => (&[], &[]),
    };
    let operations_in_entries = entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Client(bytes) => Some(bytes),
        Payload::Internal(InternalEntry::Empty)
        | Payload::Internal(InternalEntry::Members(_))
        | Payload::Internal(InternalEntry::Liveness(_) | InternalEntry::Tagged(_))
        | Payload::Internal(InternalEntry::Tick(_) | InternalEntry::Restored(_)) => None,
    });
    operations_in_entries.chain(operations)
}

/// Returns the memory that a message uses on the heap, or 0 for the kinds that this test does not
/// measure. Client operations are not counted, because they share the buffer of the datagram.
fn memory_of(message: &Message) -> usize {
    let memory_of_members = |members: &Membership| {
        let names: usize = members.members.iter().map(|member| member.name.capacity()).sum();
        names + size_of::<Membership>() + members.members.capacity() * size_of::<Member>()
    };
    match message {
        Message::Hello(hello) => {
            hello.name.capacity() + hello.cluster_name.as_ref().map_or(0, String::capacity)
        }
        Message::Bootstrapped(message) => memory_of_members(&message.members),
        Message::Raft(RaftMessage::AppendEntries(append)) => {
            let members = append.entries.iter().map(|entry| match &entry.payload {
                Payload::Internal(InternalEntry::Members(members)) => memory_of_members(members),
                Payload::Internal(InternalEntry::Empty)
                | Payload::Client(_)
                | Payload::Internal(InternalEntry::Liveness(_) | InternalEntry::Tagged(_))
                | Payload::Internal(InternalEntry::Tick(_) | InternalEntry::Restored(_)) => 0,
            });
            let Entries::Owned(entries) = &append.entries else { panic!("shared entries") };
            entries.capacity() * size_of::<LogEntry>() + members.sum::<usize>()
        }
        Message::Propose(propose) => propose.operations.capacity() * size_of::<Bytes>(),
        _ => 0,
    }
}
