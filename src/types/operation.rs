//! The encoding of client operations, which are the contents of client entries in the log.
//!
//! The protocol does not decode these bytes. They are the same in messages, in the log and on disk.
//!
//! ```text
//! open     1 | node id, 8 bytes | boot id, 8 bytes
//! renew    4 | session | floor
//! command  5 | session | seq | seq - floor | step | value, to the end
//!         10 | like 5, but checked
//!          6 | session | seq | seq - floor | step | since | length of id | id | value, to the end
//!          7 | like 6, but checked
//!         11 | like 6, with the fingerprint of the value in 4 bytes after `since`
//!         12 | like 11, but checked
//! ```
//!
//! `comparison_step` has the kinds 8, 9 and 13 to 15.
//!
//! Old logs also contain the kinds 2 and 3, which are 5 and 6 without `step` and `since`. They are
//! only decoded, and `rsm::legacy` has their rules.
//!
//! The first byte is the kind. Numbers of 4 or 8 bytes are little endian, and all others are varints
//! (`encoding::reader`). A command contains the difference between its sequence number and its
//! floor, so a floor above the sequence number cannot be encoded. `step` is the distance to the
//! previous command that was pending, or 0 if there was none. A request id has 1 to 256 bytes
//! of UTF-8. A value is JSON text or any bytes (`encoding::content`). The node that receives the
//! request checks that the text is valid JSON, and the other nodes do not repeat this.
//!
//! Each operation has exactly one encoding. `decode` returns `None` for all other bytes and never
//! panics. All nodes have the same bytes in their logs, so they all get the same result.

use std::ops::Range;

use bytes::Bytes;

use crate::types::comparison_step::ComparisonStep;
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::encoding::content;
use crate::types::encoding::reader::{MAX_VARINT_BYTES, each_varint_byte, take_varint};
use crate::types::fingerprint::{FINGERPRINT_BYTES, Fingerprint};
use crate::types::ids::{BootId, Index, NodeId, NodeInstance};

/// Maximum length of a request id in bytes. The minimum is 1.
pub(crate) const MAX_ID_BYTES: usize = 256;

const OPEN: u8 = 1;
const COMMAND: u8 = 2;
const COMMAND_WITH_ID: u8 = 3;
const RENEW: u8 = 4;
const ORDERED: u8 = 5;
const DATED: u8 = 6;
const CHECKED_AND_DATED: u8 = 7;
const CHECKED: u8 = 10;
const FINGERPRINTED: u8 = 11;
const CHECKED_AND_FINGERPRINTED: u8 = 12;

/// Maximum length of the kind, five numbers, a fingerprint and the length of an id.
const MAX_HEAD_BYTES: usize = 1 + 6 * MAX_VARINT_BYTES + FINGERPRINT_BYTES;

/// A decoded client entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation<'a> {
    /// Opens a session for a node instance. The index of the entry is the id of the session.
    Open(NodeInstance),
    /// Commits a value, once.
    Command(Command<'a>),
    /// Prevents a session from expiring, and raises its floor.
    Renew {
        /// The session.
        session: Index,
        /// All requests of the session with a lower sequence number have ended.
        floor: u64,
    },
    /// A step of a comparison of the states.
    Comparison(ComparisonStep),
}

/// A value to commit, once in its session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Command<'a> {
    /// The session.
    pub session: Index,
    /// The sequence number in the session.
    pub seq: u64,
    /// All requests of the session with a lower sequence number have ended. At most `seq`.
    pub floor: u64,
    /// The command is not applied after a later one, or before the one at this distance. 0 if no
    /// earlier command was pending. `None` only in old logs.
    pub step: Option<u64>,
    /// The request id, if the client has set one.
    pub id: Option<&'a str>,
    /// An index that was committed while the request was pending. A command that arrives too long
    /// after it is refused, because its id may have been forgotten meanwhile.
    pub since: Option<Index>,
    /// The fingerprint of the value, if the entry contains it.
    pub fingerprint: Option<Fingerprint>,
    /// Whether the node that received the request could decode the value.
    pub is_checked: bool,
    /// Position of the request id in the encoded operation; empty without one.
    pub id_range: Range<usize>,
    /// Position of the value in the encoded operation.
    pub value_range: Range<usize>,
}

impl Operation<'_> {
    /// Decodes an operation. Returns `None` if the bytes are invalid.
    #[inline(always)]
    pub fn decode(bytes: &[u8]) -> Option<Operation<'_>> {
        let (&kind, mut rest) = bytes.split_first()?;
        match kind {
            OPEN => decode_open(rest).map(Operation::Open),
            _ if is_command(kind) => decode_command(bytes).map(Operation::Command),
            RENEW => {
                let session = Index(take_varint(&mut rest).ok()?);
                let floor = take_varint(&mut rest).ok()?;
                let exact = rest.is_empty();
                exact.then_some(Operation::Renew { session, floor })
            }
            _ => ComparisonStep::decode(bytes).map(Operation::Comparison),
        }
    }
}

#[inline(always)]
fn is_command(kind: u8) -> bool {
    matches!(kind, COMMAND | COMMAND_WITH_ID | ORDERED | CHECKED | DATED | CHECKED_AND_DATED)
        || matches!(kind, FINGERPRINTED | CHECKED_AND_FINGERPRINTED)
}

/// Returns the session and the sequence number of a command, or `None` for other operations.
/// Decodes only the head, so the result can be `Some` for invalid bytes.
pub(crate) fn session_and_seq(bytes: &[u8]) -> Option<(Index, u64)> {
    let (&kind, mut rest) = bytes.split_first()?;
    if !is_command(kind) {
        return None;
    }
    let session = Index(take_varint(&mut rest).ok()?);
    Some((session, take_varint(&mut rest).ok()?))
}

/// Encodes the operation that opens a session for this node instance.
pub(crate) fn open(NodeInstance { node_id, boot_id }: NodeInstance) -> Bytes {
    assert!(node_id.0 != 0 && boot_id.0 != 0, "node id {node_id} or boot id {} is zero", boot_id.0);
    let mut bytes = Vec::with_capacity(17);
    bytes.push(OPEN);
    bytes.extend_from_slice(&node_id.0.to_le_bytes());
    bytes.extend_from_slice(&boot_id.0.to_le_bytes());
    Bytes::from(bytes)
}

/// Encodes the operation that renews a session and raises its floor.
pub(crate) fn renew(session: Index, floor: u64) -> Bytes {
    let head = OperationHeader::new(RENEW, &[session.0, floor]);
    Bytes::copy_from_slice(head.bytes())
}

/// Encodes the leader's refusal of a command: a renewal that raises the floor above it.
pub(crate) fn refusal(session: Index, seq: u64) -> Bytes {
    renew(session, seq.saturating_add(1))
}

/// Returns the arguments of `refusal`. For a renewal of the session's own node, the result names a
/// command that has ended.
pub(crate) fn decode_refusal(bytes: &[u8]) -> Option<(Index, u64)> {
    let Operation::Renew { session, floor } = Operation::decode(bytes)? else { return None };
    Some((session, floor.checked_sub(1)?))
}

/// The position of a command in its session and in the log. See `Command`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub step: u64,
    pub since: Index,
}

/// Encodes a command. The value is usually not copied.
#[inline]
pub(crate) fn encode_command(
    buf: CommandBuf,
    session: Index,
    seq: u64,
    floor: u64,
    Position { step, since }: Position,
) -> Bytes {
    assert!(!buf.value().is_empty(), "a command has no value");
    assert!(floor <= seq, "floor {floor} is above the sequence number {seq}");
    let id_bytes = Some(buf.id().len()).filter(|bytes| *bytes > 0);
    let (unchecked, checked, count) = match (id_bytes, buf.fingerprint()) {
        (None, _) => (ORDERED, CHECKED, 4),
        (Some(_), None) => (DATED, CHECKED_AND_DATED, 5),
        (Some(_), Some(_)) => (FINGERPRINTED, CHECKED_AND_FINGERPRINTED, 5),
    };
    let kind = if buf.is_checked() { checked } else { unchecked };
    let numbers = [session.0, seq, seq - floor, step, since.0];
    let mut head = OperationHeader::new(kind, &numbers[..count]);
    if let Some(id_bytes) = id_bytes {
        assert!(id_bytes <= MAX_ID_BYTES, "the request id has {id_bytes} bytes");
        buf.fingerprint().into_iter().flat_map(Fingerprint::to_bytes).for_each(|it| head.push(it));
        each_varint_byte(id_bytes as u64, |byte| head.push(byte));
    }
    buf.with_head(head.bytes())
}

/// The fields of an operation before its id and its value.
struct OperationHeader {
    buffer: [u8; MAX_HEAD_BYTES],
    len: usize,
}

impl OperationHeader {
    /// Encodes the kind and up to five numbers.
    #[inline]
    fn new(kind: u8, numbers: &[u64]) -> OperationHeader {
        let mut head = OperationHeader { buffer: [0; MAX_HEAD_BYTES], len: 0 };
        head.push(kind);
        for number in numbers {
            each_varint_byte(*number, |byte| head.push(byte));
        }
        head
    }

    fn push(&mut self, byte: u8) {
        self.buffer[self.len] = byte;
        self.len += 1;
    }

    fn bytes(&self) -> &[u8] {
        &self.buffer[..self.len]
    }
}

fn decode_open(rest: &[u8]) -> Option<NodeInstance> {
    let (node_id, boot_id) = rest.split_first_chunk::<8>()?;
    let node_id = NodeId(u64::from_le_bytes(*node_id));
    let boot_id = BootId(u64::from_le_bytes(boot_id.try_into().ok()?));
    (node_id.0 != 0 && boot_id.0 != 0).then_some(NodeInstance { node_id, boot_id })
}

#[inline(always)]
fn decode_command(bytes: &[u8]) -> Option<Command<'_>> {
    let (&kind, mut rest) = bytes.split_first()?;
    let session = Index(take_varint(&mut rest).ok()?);
    let seq = take_varint(&mut rest).ok()?;
    let floor = seq.checked_sub(take_varint(&mut rest).ok()?)?;
    let step = match kind {
        COMMAND | COMMAND_WITH_ID => None,
        _ => Some(take_varint(&mut rest).ok().filter(|step| *step <= seq)?),
    };
    let mut id = None;
    let mut id_range = 0..0;
    let since = match kind {
        COMMAND | COMMAND_WITH_ID | ORDERED | CHECKED => None,
        _ => Some(Index(take_varint(&mut rest).ok()?)),
    };
    let mut fingerprint = None;
    if let FINGERPRINTED | CHECKED_AND_FINGERPRINTED = kind {
        let (bytes, after) = rest.split_first_chunk()?;
        (fingerprint, rest) = (Some(Fingerprint::from_bytes(*bytes)), after);
    }
    if kind == COMMAND_WITH_ID || since.is_some() {
        let length = usize::try_from(take_varint(&mut rest).ok()?).ok()?;
        if !(1..=MAX_ID_BYTES).contains(&length) {
            return None;
        }
        let start = bytes.len() - rest.len();
        let (found, value) = rest.split_at_checked(length)?;
        id = Some(std::str::from_utf8(found).ok()?);
        id_range = start..start + length;
        rest = value;
    }
    if !content::is_valid(rest) {
        return None;
    }
    let value_range = bytes.len() - rest.len()..bytes.len();
    let is_checked = matches!(kind, CHECKED | CHECKED_AND_DATED | CHECKED_AND_FINGERPRINTED);
    Some(Command {
        session,
        seq,
        floor,
        step,
        id,
        since,
        fingerprint,
        is_checked,
        id_range,
        value_range,
    })
}

impl Command<'_> {
    /// Returns the sequence number of the command that must be applied before this one.
    pub fn previous(&self) -> Option<u64> {
        self.step.filter(|step| *step > 0).map(|step| self.seq - step)
    }

    /// Returns the fingerprint of the value. `bytes` is the encoded operation.
    pub fn fingerprint_in(&self, bytes: &[u8]) -> Fingerprint {
        let value = &bytes[self.value_range.clone()];
        self.fingerprint.unwrap_or_else(|| Fingerprint::of(content::without_mark(value)))
    }

    /// Returns a copy of the value and the id. `bytes` is the encoded operation.
    pub fn to_buf(&self, bytes: &[u8]) -> CommandBuf {
        let value = &bytes[self.value_range.clone()];
        let mut buf =
            self.id.map_or_else(|| CommandBuf::new(value), |id| CommandBuf::with_id(id, value));
        if self.is_checked {
            buf.set_checked();
        }
        buf.set_fingerprint(self.fingerprint);
        buf
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::testing::{check_unique_encoding, command};

    fn buf(json: &str) -> CommandBuf {
        CommandBuf::new(json.as_bytes())
    }

    fn decoded(bytes: &[u8]) -> Command<'_> {
        match Operation::decode(bytes) {
            Some(Operation::Command(command)) => command,
            other => panic!("not a command: {other:?}"),
        }
    }

    #[test]
    fn operations_have_the_documented_format() {
        let instance = NodeInstance { node_id: NodeId(0x0102), boot_id: BootId(3) };
        assert_eq!(open(instance)[..], [1, 2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(command(buf("7"), None, Index(300), 9, 4)[..], [2, 0xac, 0x02, 9, 5, b'7']);
        assert_eq!(
            command(buf("7"), Some("ab"), Index(1), 0, 0)[..],
            [3, 1, 0, 0, 2, b'a', b'b', b'7']
        );
        assert_eq!(renew(Index(5), 128)[..], [4, 5, 0x80, 1]);
    }

    #[test]
    fn ordered_commands_have_the_documented_format() {
        let mut checked = buf("7");
        checked.set_checked();
        let encode = |buf: &CommandBuf, id: Option<&str>| {
            let mut copy =
                id.map_or_else(|| buf.clone(), |id| CommandBuf::with_id(id, buf.value()));
            if buf.is_checked() {
                copy.set_checked();
            }
            encode_command(copy, Index(1), 2, 2, Position { step: 1, since: Index(9) })
        };
        let cases: [(Bytes, &[u8]); 4] = [
            (encode(&buf("7"), None), &[5, 1, 2, 0, 1, b'7']),
            (encode(&checked, None), &[10, 1, 2, 0, 1, b'7']),
            (encode(&buf("7"), Some("a")), &[6, 1, 2, 0, 1, 9, 1, b'a', b'7']),
            (encode(&checked, Some("a")), &[7, 1, 2, 0, 1, 9, 1, b'a', b'7']),
        ];
        for (bytes, expected) in cases {
            assert_eq!(bytes, expected);
            assert!(Operation::decode(&bytes).is_some(), "{bytes:?}");
            check_unique_encoding(&bytes);
        }
    }

    #[test]
    fn a_command_with_a_fingerprint_has_the_documented_format() {
        let mut buf = CommandBuf::with_id("a", b"7");
        buf.set_fingerprint(Some(Fingerprint::from_bytes([4, 3, 2, 1])));
        for kind in [11, 12] {
            let position = Position { step: 1, since: Index(9) };
            let bytes = encode_command(buf.clone(), Index(1), 2, 2, position);
            assert_eq!(bytes[..], [kind, 1, 2, 0, 1, 9, 4, 3, 2, 1, 1, b'a', b'7']);
            assert_eq!(decoded(&bytes).fingerprint_in(&bytes).to_bytes(), [4, 3, 2, 1]);
            check_unique_encoding(&bytes);
            buf.set_checked();
        }
    }

    #[test]
    fn invalid_encodings_are_rejected() {
        let cases: [(&str, &[u8]); 18] = [
            ("no bytes", &[]),
            ("kind 0", &[0]),
            ("an unknown kind", &[13, 1, 1]),
            ("a predecessor below 0", &[5, 1, 1, 0, 2, b'7']),
            ("a truncated open", &[1, 1, 0, 0, 0, 0, 0, 0, 0, 1]),
            (
                "an open with trailing bytes",
                &[1, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0],
            ),
            ("an open without a node id", &[1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]),
            ("an open without a boot id", &[1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
            ("a command without a value", &[2, 1, 1, 0]),
            ("a floor below 0", &[2, 1, 1, 2, b'7']),
            ("a value that is not UTF-8", &[2, 1, 1, 0, 0xff]),
            ("an empty id", &[3, 1, 1, 0, 0, b'7']),
            ("an id that is not UTF-8", &[3, 1, 1, 0, 1, 0xff, b'7']),
            ("an id beyond the end", &[3, 1, 1, 0, 9, b'a', b'7']),
            ("a renewal with trailing bytes", &[4, 1, 1, 0]),
            ("a number that is not in its shortest form", &[4, 0x81, 0, 1]),
            (
                "a number of 65 bits",
                &[4, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2, 1],
            ),
            ("a number that does not end", &[4, 0xff, 0xff]),
        ];
        for (what, bytes) in cases {
            assert_eq!(Operation::decode(bytes), None, "{what}");
        }
        let long = "x".repeat(MAX_ID_BYTES);
        let bytes = command(buf("7"), Some(&long), Index(1), 1, 1);
        assert_eq!(decoded(&bytes).id, Some(&long[..]));
        let mut longer = vec![3, 1, 1, 0, 0x81, 0x02];
        longer.extend_from_slice(&[b'x'; 258]);
        assert_eq!(Operation::decode(&longer), None, "an id of 257 bytes");
    }

    #[test]
    #[should_panic(expected = "floor 2 is above")]
    fn encoding_a_floor_above_the_sequence_number_panics() {
        encode_command(buf("7"), Index(1), 1, 2, Position { step: 0, since: Index(0) });
    }

    /// Generates numbers whose varints have all possible lengths.
    fn number() -> impl Strategy<Value = u64> {
        (any::<u64>(), 0..64u32).prop_map(|(number, shift)| number >> shift)
    }

    proptest! {
        #[test]
        fn commands_survive_a_round_trip(
            session in number(), seq in number(), distance in number(),
            id in proptest::option::of("\\PC{1,64}"), json in "\\PC{1,80}", is_json: bool,
        ) {
            let floor = seq.saturating_sub(distance);
            let buf = if is_json { buf(&json) } else { CommandBuf::of_bytes(json.as_bytes()) };
            let value = buf.value().to_vec();
            let bytes = command(buf, id.as_deref(), Index(session), seq, floor);
            let found = decoded(&bytes);
            prop_assert_eq!((found.session, found.seq, found.floor), (Index(session), seq, floor));
            prop_assert_eq!(found.id, id.as_deref());
            prop_assert_eq!(&bytes[found.id_range], id.as_deref().unwrap_or_default().as_bytes());
            prop_assert_eq!(&bytes[found.value_range], &value);
            prop_assert_eq!(session_and_seq(&bytes), Some((Index(session), seq)));
        }

        #[test]
        fn open_and_renew_round_trip(a in 1..=u64::MAX, b in 1..=u64::MAX, c in number(), d in number()) {
            let instance = NodeInstance { node_id: NodeId(a), boot_id: BootId(b) };
            let (opening, session) = (open(instance), Index(c));
            prop_assert_eq!(Operation::decode(&opening), Some(Operation::Open(instance)));
            prop_assert_eq!(session_and_seq(&opening), None);
            let renewal = renew(session, d);
            prop_assert_eq!(Operation::decode(&renewal), Some(Operation::Renew { session, floor: d }));
            prop_assert_eq!(session_and_seq(&renewal), None);
        }

        /// No input causes a panic, and each decoded operation has one encoding.
        #[test]
        fn each_operation_has_one_encoding(
            kind in 0..14u8, tail in proptest::collection::vec(prop_oneof![0..4u8, any::<u8>()], 0..40),
        ) {
            let mut bytes = vec![kind];
            bytes.extend(tail);
            check_unique_encoding(&bytes);
        }

        #[test]
        fn truncated_operations_do_not_panic(json in "\\PC{1,9}", cut in 0..60usize) {
            let bytes = command(buf(&json), Some("order-17"), Index(1 << 40), 1 << 20, 9);
            let _ = Operation::decode(&bytes[..cut.min(bytes.len())]);
        }
    }
}
