//! Combines parts into a datagram, and splits a received datagram into its parts.
//!
//! This format never changes, so that any two versions can exchange a `Hello`. The formats of all
//! parts except for `Hello` depend on the protocol version.
//!
//! All numbers are little endian. The columns are offset, length and field:
//!
//! ```text
//!    0  4  magic               "KTKI"
//!    4  1  protocol version    of all parts except for `Hello`
//!    5  1  integrity           0: checksum, 1: sealed
//!    6  8  cluster id          0 if the sender is uninitialized
//!   14  8  sender's node id
//!   22  8  sender's boot id
//!   30  8  receiver's node id  as the sender knows it;
//!   38  8  receiver's boot id  both are 0 in a hello to an unknown node
//!  with a checksum:
//!   46  4  CRC-32 (IEEE) over all other bytes of the datagram
//!   50  .. parts, up to the end of the datagram
//!  sealed (`crypto`):
//!   46  4  fingerprint of the secret
//!   50  8  the sender's counter
//!   58  .. parts, encrypted
//!   -16 16 authentication tag over all bytes before it
//!
//!  parts, one or more:
//!       varint  length of the part, at least 1
//!       ..      a kind byte and a body: a message (`codec`), a fragment or its
//!               acknowledgement (`channel`), a probe of the path or its answer (`path`)
//! ```
//!
//! A checksum detects transmission errors, but no forgery. A seal detects both.
//!
//! The lengths of all parts are checked before the first part is returned, so a frame is accepted
//! as a whole or not at all.

use crc32fast::Hasher;

use crate::types::encoding::reader::{Reader, put_varint, varint_len};
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};

use crate::types::encoding::DecodeError;
use crate::types::message_bytes::MessageSlice;

pub use crate::types::network::LOOPBACK_DATAGRAM;

/// The first bytes of each datagram.
const MAGIC: [u8; 4] = *b"KTKI";
/// Length of the header that all frames have. A checksum or the fields of a seal follow.
pub(super) const COMMON_HEADER_BYTES: usize = 46;
/// Position of the first part in a frame with a checksum.
pub const HEADER_BYTES: usize = COMMON_HEADER_BYTES + 4;
/// Position of the first part in a sealed frame.
pub const SEALED_HEADER_BYTES: usize = COMMON_HEADER_BYTES + 12;
/// Length of the authentication tag at the end of a sealed frame.
pub(super) const TAG_BYTES: usize = 16;
/// Maximum number of bytes in a frame that do not belong to parts.
const MAX_OVERHEAD_BYTES: usize = SEALED_HEADER_BYTES + TAG_BYTES;

/// Maximum number of bytes that are reserved for a new frame. Most datagrams between hosts are not
/// longer.
const MAX_RESERVED_BYTES: usize = 1_500;

/// Maximum number of parts in a frame.
pub const MAX_PARTS: usize = 4_096;

/// Returns the length of the longest part that fits into an otherwise empty frame of `capacity`
/// bytes, sealed or not.
pub const fn part_limit(capacity: usize) -> usize {
    largest_part(capacity.saturating_sub(MAX_OVERHEAD_BYTES))
}

/// How a frame is protected against changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Integrity {
    /// A checksum, which detects transmission errors.
    #[default]
    Checksum,
    /// Authenticated encryption (AEAD).
    Seal,
}

impl Integrity {
    /// Position of the first part.
    const fn header_bytes(self) -> usize {
        match self {
            Integrity::Checksum => HEADER_BYTES,
            Integrity::Seal => SEALED_HEADER_BYTES,
        }
    }

    /// Number of bytes after the last part.
    const fn trailer_bytes(self) -> usize {
        match self {
            Integrity::Checksum => 0,
            Integrity::Seal => TAG_BYTES,
        }
    }
}

/// Returns the length of the longest part that fits into `room` bytes together with its length
/// field.
const fn largest_part(room: usize) -> usize {
    if room < 2 {
        return 0;
    }
    // The size of the length field depends on the length. Assuming the size for `room` wastes at
    // most one byte, so try a part that is one byte longer.
    let part = room - varint_len(room as u64);
    if part + 1 + varint_len(part as u64 + 1) <= room { part + 1 } else { part }
}

/// Sender, receiver and cluster of a frame, and the version of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The protocol version of all parts except for `Hello`.
    pub version: u8,
    /// The sender's cluster, or 0 if the sender is uninitialized.
    pub cluster: ClusterId,
    /// The sender.
    pub from: NodeInstance,
    /// The receiver, as the sender knows it.
    pub to: NodeInstance,
}

/// Writes frames into a buffer, one after another.
#[derive(Debug, Default)]
pub struct FrameWriter {
    pub(super) buffer: Vec<u8>,
    /// End of the completed frames in the buffer, where the current one starts.
    pub(super) start: usize,
    /// Maximum length of the current frame.
    capacity: usize,
    pub(super) parts: usize,
    pub(super) integrity: Integrity,
}

impl FrameWriter {
    /// Creates an empty writer.
    pub fn new() -> FrameWriter {
        FrameWriter::default()
    }

    /// Starts a frame of at most `capacity` bytes, and discards the current one if it was not
    /// completed. Panics if `capacity` is too small for a part.
    pub fn begin(&mut self, header: &Header, capacity: usize, integrity: Integrity) {
        self.buffer.truncate(self.start);
        // Otherwise, a new buffer would be enlarged several times.
        self.buffer.reserve(capacity.min(MAX_RESERVED_BYTES));
        self.capacity = capacity.saturating_sub(integrity.trailer_bytes());
        let least = integrity.header_bytes() + 2;
        assert!(self.capacity >= least, "no part fits in a datagram of {capacity} bytes");
        self.parts = 0;
        self.integrity = integrity;
        let Header { version, cluster, from, to } = header;
        let mut bytes = [0; SEALED_HEADER_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&[*version, integrity as u8]);
        let numbers = [cluster.0, from.node_id.0, from.boot_id.0, to.node_id.0, to.boot_id.0];
        for (field, number) in bytes[6..COMMON_HEADER_BYTES].chunks_exact_mut(8).zip(numbers) {
            field.copy_from_slice(&number.to_le_bytes());
        }
        // Copying the longest header and truncating it is faster than a copy of variable length.
        self.buffer.extend_from_slice(&bytes);
        self.buffer.truncate(self.start + integrity.header_bytes());
    }

    /// Returns the length of the current frame.
    fn len(&self) -> usize {
        self.buffer.len() - self.start
    }

    /// Returns the length of the longest part that still fits, or 0 if there is no room.
    pub fn room(&self) -> usize {
        if self.parts >= MAX_PARTS {
            return 0;
        }
        largest_part(self.capacity.saturating_sub(self.len()))
    }

    /// Adds a part. Returns `false` and changes nothing if it does not fit.
    pub fn push(&mut self, part: &[u8]) -> bool {
        self.push_joined(part, &MessageSlice::default())
    }

    /// Like `push`, for a part that consists of two slices.
    #[inline]
    pub fn push_joined(&mut self, head: &[u8], body: &MessageSlice<'_>) -> bool {
        let length = head.len() + body.len();
        assert!(length > 0, "a part has a kind byte");
        let end = self.len() + varint_len(length as u64) + length;
        if end > self.capacity || self.parts >= MAX_PARTS {
            return false;
        }
        put_varint(&mut self.buffer, length as u64);
        self.buffer.extend_from_slice(head);
        body.append_to(&mut self.buffer);
        self.parts += 1;
        true
    }

    /// Increases the maximum length of the frame.
    pub fn extend_capacity(&mut self, bytes: usize) {
        self.capacity += bytes;
    }

    /// Returns the length that the datagram would have if the frame was complete.
    pub fn datagram_bytes(&self) -> usize {
        self.len() + self.integrity.trailer_bytes()
    }

    /// Completes the frame, and returns its end in the buffer. `protect` adds the checksum or the
    /// seal to the frame that starts at the given position. Panics if the frame has no parts.
    pub fn complete(&mut self, protect: impl FnOnce(&mut Vec<u8>, usize)) -> usize {
        assert!(self.parts > 0, "the frame has no parts");
        let (length, capacity) = (self.len(), self.capacity);
        assert!(length <= capacity, "a frame of {length} bytes exceeds its limit of {capacity}");
        protect(&mut self.buffer, self.start);
        self.start = self.buffer.len();
        self.start
    }

    /// Returns whether memory is allocated for frames.
    pub fn has_buffer(&self) -> bool {
        self.buffer.capacity() > 0
    }

    /// Continues with another buffer, which must be empty. Returns the previous one with all
    /// completed frames.
    pub fn replace_buffer(&mut self, next: Vec<u8>) -> Vec<u8> {
        assert!(next.is_empty(), "the buffer is not empty");
        self.buffer.truncate(self.start);
        self.start = 0;
        std::mem::replace(&mut self.buffer, next)
    }
}

/// Writes and verifies the checksums of datagrams.
///
/// All fragments of a message have the same header, so the checksum of the last header is reused.
#[derive(Debug, Default)]
pub struct Checksummer {
    /// The last header, and the state of the checksum after it.
    last: Option<([u8; COMMON_HEADER_BYTES], Hasher)>,
}

impl Checksummer {
    /// Writes the checksum into a datagram, which must contain a complete header.
    pub fn write(&mut self, datagram: &mut [u8]) {
        let sum = self.checksum(datagram);
        datagram[COMMON_HEADER_BYTES..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    }

    /// Opens a datagram with a checksum. Checks everything except for the contents of the parts.
    #[inline(always)]
    pub fn open<'a>(&mut self, datagram: &'a [u8]) -> Result<DatagramFrame<'a>, DecodeError> {
        let (header, mut cursor) = read_header(datagram, Integrity::Checksum)?;
        if cursor.u32()? != self.checksum(datagram) {
            return Err(DecodeError::Checksum);
        }
        DatagramFrame::of(header, cursor.rest())
    }

    fn checksum(&mut self, datagram: &[u8]) -> u32 {
        let header = datagram.first_chunk().expect("the header is complete");
        let mut hasher = match &self.last {
            Some((last, hasher)) if last == header => hasher.clone(),
            _ => {
                let mut hasher = Hasher::new();
                hasher.update(header);
                self.last = Some((*header, hasher.clone()));
                hasher
            }
        };
        hasher.update(&datagram[HEADER_BYTES..]);
        hasher.finalize()
    }
}

/// An opened datagram with a valid checksum or seal. The lengths of its parts are valid, but their
/// contents have not been checked.
#[derive(Clone, Debug)]
pub struct DatagramFrame<'a> {
    /// The decoded header.
    pub header: Header,
    /// The parts, each with its kind byte and body.
    pub parts: Parts<'a>,
}

/// Decodes the header of a datagram that must have this kind of integrity protection. Returns a
/// cursor to the bytes after it.
#[inline(always)]
pub(super) fn read_header(
    datagram: &[u8],
    integrity: Integrity,
) -> Result<(Header, Reader<'_>), DecodeError> {
    let mut cursor = Reader::over(datagram);
    if cursor.array()? != MAGIC {
        return Err(DecodeError::Magic);
    }
    let version = cursor.u8()?;
    if cursor.u8()? != integrity as u8 {
        return Err(DecodeError::Integrity);
    }
    let header = Header {
        version,
        cluster: ClusterId(cursor.u64()?),
        from: NodeInstance { node_id: NodeId(cursor.u64()?), boot_id: BootId(cursor.u64()?) },
        to: NodeInstance { node_id: NodeId(cursor.u64()?), boot_id: BootId(cursor.u64()?) },
    };
    Ok((header, cursor))
}

/// Returns the header of a datagram, sealed or not, without checking its integrity.
#[inline]
pub fn peek_header(datagram: &[u8]) -> Option<Header> {
    let is_sealed = datagram.get(MAGIC.len() + 1) == Some(&(Integrity::Seal as u8));
    let integrity = if is_sealed { Integrity::Seal } else { Integrity::Checksum };
    Some(read_header(datagram, integrity).ok()?.0)
}

impl DatagramFrame<'_> {
    /// Creates a frame from the bytes of its parts, whose integrity has been verified.
    #[inline(always)]
    pub(super) fn of(header: Header, rest: &[u8]) -> Result<DatagramFrame<'_>, DecodeError> {
        if rest.is_empty() {
            return Err(DecodeError::Empty);
        }
        let mut unchecked = rest;
        let mut parts = 0;
        while !unchecked.is_empty() {
            parts += 1;
            if parts > MAX_PARTS {
                return Err(DecodeError::TooMany);
            }
            unchecked = split(unchecked)?.1;
        }
        Ok(DatagramFrame { header, parts: Parts { rest } })
    }
}

/// Splits off the first part.
#[inline(always)]
fn split(parts: &[u8]) -> Result<(&[u8], &[u8]), DecodeError> {
    let mut cursor = Reader::over(parts);
    let length = cursor.length()?;
    if length == 0 {
        return Err(DecodeError::Empty);
    }
    Ok((cursor.take(length)?, cursor.rest()))
}

/// Iterates over the parts of a frame.
#[derive(Clone, Debug)]
pub struct Parts<'a> {
    rest: &'a [u8],
}

impl Parts<'_> {
    /// Returns whether no part is left.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }
}

impl<'a> Iterator for Parts<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        // `DatagramFrame::of` has checked all parts, so an error means that there are no more.
        let (part, rest) = split(self.rest).ok()?;
        self.rest = rest;
        Some(part)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::transport::testing::{open, write_checksum};

    fn header() -> Header {
        Header {
            version: 6,
            cluster: ClusterId(0x1122_3344_5566_7788),
            from: NodeInstance { node_id: NodeId(1), boot_id: BootId(2) },
            to: NodeInstance { node_id: NodeId(3), boot_id: BootId(u64::MAX) },
        }
    }

    fn frame_of(parts: &[Vec<u8>], capacity: usize) -> Vec<u8> {
        let mut writer = FrameWriter::new();
        writer.begin(&header(), capacity, Integrity::Checksum);
        for part in parts {
            assert!(writer.push(part));
        }
        writer.finish().to_vec()
    }

    fn with_checksum(mut datagram: Vec<u8>) -> Vec<u8> {
        write_checksum(&mut datagram);
        datagram
    }

    /// Returns a frame with a valid header and checksum, and an arbitrary body.
    fn with_body(body: &[u8]) -> Vec<u8> {
        let mut datagram = frame_of(&[vec![1]], 100);
        datagram.truncate(HEADER_BYTES);
        datagram.extend_from_slice(body);
        with_checksum(datagram)
    }

    #[test]
    fn the_header_has_the_documented_format() {
        let datagram = frame_of(&[vec![0xaa, 0xbb]], 100);
        assert_eq!(&datagram[..6], b"KTKI\x06\x00");
        assert_eq!(&datagram[6..14], &0x1122_3344_5566_7788u64.to_le_bytes());
        assert_eq!(&datagram[14..22], &1u64.to_le_bytes());
        assert_eq!(&datagram[22..30], &2u64.to_le_bytes());
        assert_eq!(&datagram[30..38], &3u64.to_le_bytes());
        assert_eq!(&datagram[38..46], &u64::MAX.to_le_bytes());
        assert_eq!(&datagram[50..], &[2, 0xaa, 0xbb]);
    }

    /// Pitfall: invalid-datagram.
    #[test]
    fn every_flipped_bit_is_detected() {
        let datagram = frame_of(&[vec![1; 3], vec![2; 200], vec![3]], 1_400);
        let mut checksummer = Checksummer::default();
        for bit in 0..datagram.len() * 8 {
            assert!(checksummer.open(&datagram).is_ok(), "before bit {bit}");
            let mut flipped = datagram.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            // The second call reuses the checksum of the damaged header.
            assert!((0..2).all(|_| checksummer.open(&flipped).is_err()), "bit {bit}");
        }
    }

    /// Pitfall: invalid-datagram.
    #[test]
    fn truncated_datagrams_are_rejected() {
        let datagram = frame_of(&[vec![1; 3], vec![2; 200], vec![3]], 1_400);
        for length in 0..datagram.len() {
            assert!(open(&datagram[..length]).is_err(), "{length} bytes");
        }
        let mut longer = datagram;
        longer.push(0);
        assert_eq!(open(&longer).unwrap_err(), DecodeError::Checksum);
    }

    #[test]
    fn each_error_has_its_own_reason() {
        let good = frame_of(&[vec![1]], 100);
        let changed = |at: usize, to: u8| {
            let mut datagram = good.clone();
            datagram[at] = to;
            open(&with_checksum(datagram)).unwrap_err()
        };
        assert_eq!(changed(0, b'X'), DecodeError::Magic);
        assert_eq!(changed(5, 1), DecodeError::Integrity);
        assert_eq!(open(&good[..49]).unwrap_err(), DecodeError::TooShort);
        assert_eq!(open(&with_body(&[])).unwrap_err(), DecodeError::Empty);
        assert_eq!(open(&with_body(&[0])).unwrap_err(), DecodeError::Empty);
        assert_eq!(open(&with_body(&[1, 9, 0])).unwrap_err(), DecodeError::Empty);
        assert_eq!(open(&with_body(&[3, 9, 9])).unwrap_err(), DecodeError::TooShort);
        assert_eq!(open(&with_body(&[0x81, 0, 9])).unwrap_err(), DecodeError::Varint);
        assert_eq!(
            open(&with_body(&[1, 9].repeat(MAX_PARTS + 1))).unwrap_err(),
            DecodeError::TooMany
        );
        assert_eq!(open(&with_body(&[1, 9].repeat(MAX_PARTS))).unwrap().parts.count(), MAX_PARTS);
    }

    #[test]
    fn room_is_the_length_of_the_longest_part_that_fits() {
        for capacity in (76..700).chain(16_380..16_500).chain([1_200, LOOPBACK_DATAGRAM]) {
            for integrity in [Integrity::Checksum, Integrity::Seal] {
                let mut writer = FrameWriter::new();
                writer.begin(&header(), capacity, integrity);
                let room = writer.room();
                assert!(!writer.push(&vec![1; room + 1]));
                assert!(writer.is_empty());
                assert!(writer.push(&vec![1; room]));
                let limit = part_limit(capacity);
                assert!(if integrity == Integrity::Seal { room == limit } else { room > limit });
                assert!(writer.datagram_bytes() <= capacity);
            }
        }
    }

    #[test]
    fn the_number_of_parts_is_limited() {
        let mut writer = FrameWriter::new();
        writer.begin(&header(), LOOPBACK_DATAGRAM, Integrity::Checksum);
        for _ in 0..MAX_PARTS {
            assert!(writer.push(&[1]));
        }
        assert!(!writer.push(&[1]));
        assert_eq!(open(writer.finish()).unwrap().parts.count(), MAX_PARTS);
        writer.begin(&header(), LOOPBACK_DATAGRAM, Integrity::Checksum);
        assert!(writer.is_empty() && writer.push(&[1]));
    }

    proptest! {
        #[test]
        fn frames_survive_a_round_trip(
            version in any::<u8>(),
            numbers in any::<[u64; 5]>(),
            parts in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..300), 1..20),
        ) {
            let header = Header {
                version,
                cluster: ClusterId(numbers[0]),
                from: NodeInstance { node_id: NodeId(numbers[1]), boot_id: BootId(numbers[2]) },
                to: NodeInstance { node_id: NodeId(numbers[3]), boot_id: BootId(numbers[4]) },
            };
            let mut writer = FrameWriter::new();
            writer.begin(&header, LOOPBACK_DATAGRAM, Integrity::Checksum);
            for part in &parts {
                prop_assert!(writer.push(part));
            }
            let frame = open(writer.finish()).unwrap();
            prop_assert_eq!(frame.header, header);
            prop_assert_eq!(frame.parts.map(<[u8]>::to_vec).collect::<Vec<_>>(), parts);
        }

        #[test]
        fn open_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = open(&bytes);
            // The checksum is valid here, so the parts are decoded.
            if let Ok(frame) = open(&with_body(&bytes)) {
                let taken: usize = frame.parts.map(|part| part.len() + varint_len(part.len() as u64)).sum();
                prop_assert_eq!(taken, bytes.len());
            }
        }
    }
}
