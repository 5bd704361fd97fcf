//! The binary format of the files: headers, marks and frames.
//!
//! Numbers are little endian. The header of each file starts with eight bytes that identify the
//! kind of file and four bytes with the format version. It ends with a checksum (CRC-32) of
//! everything before it. Bytes that are not listed are zero. Each line contains the offset if it is
//! fixed, the length in bytes and the field.
//!
//! ```text
//!   node       256 bytes, the whole file
//!              12  4 1 if the log is an export that no node has used yet (`exported`)
//!              16  8 node_id
//!              24  8 number of the first segment that is needed
//!              32  8 number of the newest segment; 0 while the directory is being created
//!              40  8 synced: the newest segment is durable up to this position
//!              48  1 length of the name, the name
//!                  1 1 if a leader contradicted a committed entry, and the node stopped:
//!                    8 index of the entry, 1 length of the leader's name, that name
//!
//!   segment    a block of 4096 bytes with a header of 128, a block with a mark, frames,
//!              and a second copy of the mark in the last 4096 bytes
//!              16  8 node_id
//!              24  8 number
//!              32  8 length of the file
//!              40  8 end of the previous segment
//!              48  8 node_id that received the vote, or 0
//!              56  8 cluster, or 0
//!              64  8 current term
//!              72  8 index, 8 term of the last log entry when the segment was created
//!              88  4 the chain at the end of the previous segment
//!              92  4 nonce: 0 in a new file, and random if the file was another segment before (`spares`)
//!
//!   mark        0  4 "KMRK"
//!               4  8 synced: the segment is durable up to this position
//!              12  4 checksum
//!
//!   frame      a header of 32 bytes, a record, zeros up to a multiple of 8
//!               0  4 "KREC"
//!               4  4 checksum of the record
//!               8  8 length of the record
//!              16  8 synced: the durable part of the segment when the frame was written
//!              24  4 the nonce of the segment
//!              28  4 checksum of this header
//!
//!   snapshot   a header of 64 bytes, then the snapshot
//!              12  4 1 taken here, 2 received from a leader, 3 incomplete (`snapshot_file`)
//!              16  8 node_id
//!              24  8 index, 8 term, 8 length, 4 checksum: the id of the snapshot
//! ```
//!
//! The checksums of marks and frames also cover the node id, the number of the segment and the
//! position in it. Bytes that were copied from another position are therefore invalid.
//!
//! A mark is overwritten many times. It has its own block, so a power failure during the write
//! cannot damage other data. The second copy is far from the first, so damage to a few neighboring
//! blocks cannot remove both the last records and all evidence that they were durable.
//!
//! The *chain* is a checksum over the header of a segment and the headers of all its frames. It is
//! stored in the next segment, so that a finished segment cannot be changed or shortened without
//! being noticed.

use std::fmt;

use crate::raft::HardState;
use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::{put_name, take_name};
use crate::types::encoding::reader::Reader;
use crate::types::ids::{ClusterId, Index, NodeId, Term};
use crate::types::snapshot::{MAX_SNAPSHOT_BYTES, SnapshotMeta};

/// The version that is written, and the only one that can be read.
const FORMAT_VERSION: u32 = 6;
const NODE_MAGIC: &[u8; 8] = b"KONTNODE";
const SEGMENT_MAGIC: &[u8; 8] = b"KONTILOG";
const SNAPSHOT_MAGIC: &[u8; 8] = b"KONTSNAP";
/// Length of the kind and the version, with which the headers of all versions start.
const VERSION_END: usize = 12;
/// Full length of a segment. Only a batch of records that needs more gets a longer one. Disk space
/// is freed in whole segments.
pub(super) const SEGMENT_BYTES: u64 = 16 << 20;
pub(super) const NODE_BYTES: usize = 256;
pub(super) const SEGMENT_HEAD_BYTES: usize = 128;
/// The unit in which disks lose data. The header and each mark have their own block.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// Position of the first frame in a segment.
pub(crate) const FRAMES_AT: u64 = 2 * BLOCK_BYTES;
pub(super) const MARK_BYTES: usize = 16;
pub(crate) const SNAPSHOT_HEAD_BYTES: usize = 64;
pub(super) const FRAME_HEAD_BYTES: usize = 32;
/// Frames start at multiples of this number.
pub(crate) const FRAME_ALIGNMENT: usize = 8;

const RECORD_MAGIC: &[u8; 4] = b"KREC";
const MARK_MAGIC: &[u8; 4] = b"KMRK";

/// The reason why a header cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FormatError {
    /// It has another format version.
    Version(u32),
    /// It is damaged.
    Damaged(&'static str),
}

impl From<DecodeError> for FormatError {
    fn from(_: DecodeError) -> FormatError {
        FormatError::Damaged("its header is invalid")
    }
}

fn start_head(magic: &[u8; 8]) -> Vec<u8> {
    let mut head = Vec::with_capacity(NODE_BYTES);
    head.extend_from_slice(magic);
    head.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
    head
}

fn put_u64s<const COUNT: usize>(head: &mut Vec<u8>, numbers: [u64; COUNT]) {
    for number in numbers {
        head.extend_from_slice(&number.to_le_bytes());
    }
}

/// Pads the header with zeros and appends its checksum.
fn finish_head(mut head: Vec<u8>, size: usize) -> Vec<u8> {
    assert!(head.len() <= size - 4, "a header of {} bytes in {size}", head.len());
    head.resize(size - 4, 0);
    let checksum = crc32fast::hash(&head);
    head.extend_from_slice(&checksum.to_le_bytes());
    head
}

/// Checks a header and returns a reader for the fields after the version.
fn check_head<'a>(
    bytes: &'a [u8],
    magic: &[u8; 8],
    size: usize,
) -> Result<Reader<'a>, FormatError> {
    let too_short = FormatError::Damaged("the file is shorter than its header");
    let mut reader = Reader::over(bytes.get(..VERSION_END).ok_or(too_short)?);
    if reader.array()? != *magic {
        return Err(FormatError::Damaged("it is not a file of this kind"));
    }
    // Checked before the length and the checksum, because other versions have other headers.
    let version = reader.u32()?;
    if version != FORMAT_VERSION {
        return Err(FormatError::Version(version));
    }
    let head = bytes.get(..size).ok_or(too_short)?;
    if crc32fast::hash(&head[..size - 4]).to_le_bytes() != head[size - 4..] {
        return Err(FormatError::Damaged("the checksum of its header is wrong"));
    }
    Ok(Reader::over(&head[VERSION_END..size - 4]))
}

/// A leader has sent an entry that differs from the committed entry of this node at the same index.
/// One of the two logs has lost committed entries, and the node must not follow that leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Contradiction {
    pub(crate) leader: String,
    pub(crate) index: Index,
}

impl fmt::Display for Contradiction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Contradiction { leader, index } = self;
        write!(
            f,
            "the node stopped because leader {leader} contradicted entry {index}, which is \
             committed in this node's log: one of the two logs has lost committed entries"
        )
    }
}

/// The contents of the file `node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) node_id: NodeId,
    pub(crate) name: String,
    /// The number of the first segment that is needed.
    pub(crate) first_segment: u64,
    /// The number of the newest segment, which is written to. 0 while the directory is being
    /// created.
    pub(crate) newest_segment: u64,
    /// The newest segment is durable at least up to this position. Greater than `FRAMES_AT` only if
    /// a record was synced.
    pub(crate) synced: u64,
    /// Set if the node must not start with this directory again.
    pub(crate) contradiction: Option<Contradiction>,
    /// Whether the log is an export that no node has used yet.
    pub(crate) is_export: bool,
}

impl Manifest {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut head = start_head(NODE_MAGIC);
        head.extend_from_slice(&u32::from(self.is_export).to_le_bytes());
        put_u64s(&mut head, [self.node_id.0, self.first_segment, self.newest_segment, self.synced]);
        put_name(&self.name, &mut head);
        if let Some(Contradiction { leader, index }) = &self.contradiction {
            head.push(1);
            head.extend_from_slice(&index.0.to_le_bytes());
            put_name(leader, &mut head);
        }
        finish_head(head, NODE_BYTES)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Manifest, FormatError> {
        let mut reader = check_head(bytes, NODE_MAGIC, NODE_BYTES)?;
        if bytes.len() != NODE_BYTES {
            return Err(FormatError::Damaged("it is too long"));
        }
        let is_export = reader.u32()? != 0;
        let node_id = NodeId(reader.u64()?);
        let (first_segment, newest_segment) = (reader.u64()?, reader.u64()?);
        let synced = reader.u64()?;
        let name = take_name(&mut reader)?.to_string();
        let contradiction = match reader.u8()? {
            0 => None,
            _ => {
                let index = Index(reader.u64()?);
                Some(Contradiction { index, leader: take_name(&mut reader)?.to_string() })
            }
        };
        let is_valid_range = first_segment > 0 && first_segment <= newest_segment.saturating_add(1);
        if node_id.0 == 0 || !is_valid_range {
            return Err(DecodeError::Malformed.into());
        }
        Ok(Manifest {
            node_id,
            name,
            first_segment,
            newest_segment,
            synced,
            contradiction,
            is_export,
        })
    }
}

/// The end of a segment and the chain at that position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SegmentEnd {
    pub(super) at: u64,
    pub(super) chain: u32,
}

/// The state of the node when a segment was created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) hard: HardState,
    pub(crate) last_index: Index,
    pub(crate) last_term: Term,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SegmentHead {
    pub(super) node_id: NodeId,
    pub(super) number: u64,
    pub(super) len: u64,
    pub(super) previous_end: SegmentEnd,
    pub(super) checkpoint: Checkpoint,
    pub(super) nonce: u32,
}

impl SegmentHead {
    pub(super) fn encode(&self) -> Vec<u8> {
        let Checkpoint { hard, last_index, last_term } = &self.checkpoint;
        let mut head = start_head(SEGMENT_MAGIC);
        head.extend_from_slice(&[0; 4]);
        put_u64s(&mut head, [self.node_id.0, self.number, self.len, self.previous_end.at]);
        put_u64s(&mut head, [encode_vote(hard), encode_cluster(hard), hard.term.0]);
        put_u64s(&mut head, [last_index.0, last_term.0]);
        head.extend_from_slice(&self.previous_end.chain.to_le_bytes());
        head.extend_from_slice(&self.nonce.to_le_bytes());
        finish_head(head, SEGMENT_HEAD_BYTES)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<SegmentHead, FormatError> {
        let mut reader = check_head(bytes, SEGMENT_MAGIC, SEGMENT_HEAD_BYTES)?;
        reader.take(4)?;
        let (node_id, number) = (NodeId(reader.u64()?), reader.u64()?);
        let (len, at) = (reader.u64()?, reader.u64()?);
        let (vote, cluster, term) = (reader.u64()?, reader.u64()?, Term(reader.u64()?));
        let hard = decode_hard_state(vote, cluster, term);
        let (last_index, last_term) = (Index(reader.u64()?), Term(reader.u64()?));
        let before = SegmentEnd { at, chain: reader.u32()? };
        if len < segment_len(0) {
            return Err(DecodeError::Malformed.into());
        }
        let checkpoint = Checkpoint { hard, last_index, last_term };
        Ok(SegmentHead {
            node_id,
            number,
            len,
            previous_end: before,
            checkpoint,
            nonce: reader.u32()?,
        })
    }

    /// Returns the salt for the checksums in this segment.
    pub(super) fn salt(&self) -> Salt {
        Salt { nonce: self.nonce, ..Salt::new(self.node_id, self.number) }
    }
}

/// Returns the node id that received the vote, or 0.
pub(super) fn encode_vote(hard: &HardState) -> u64 {
    assert_ne!(hard.voted_for, Some(NodeId(0)), "a vote for node id 0");
    hard.voted_for.map_or(0, |node_id| node_id.0)
}

/// Returns the cluster id, or 0.
pub(super) fn encode_cluster(hard: &HardState) -> u64 {
    assert_ne!(hard.cluster, Some(ClusterId(0)), "the cluster id is 0");
    hard.cluster.map_or(0, |cluster| cluster.0)
}

/// Creates the hard state from these numbers.
pub(super) fn decode_hard_state(vote: u64, cluster: u64, term: Term) -> HardState {
    let voted_for = (vote != 0).then_some(NodeId(vote));
    HardState { cluster: (cluster != 0).then_some(ClusterId(cluster)), term, voted_for }
}

/// Returns the chain before the first frame of a segment.
///
/// The chain does not cover the checksums of the headers. The CRC of bytes that end with their own
/// CRC is a constant, so the chain would otherwise not depend on the headers.
pub(super) fn initial_chain(head: &[u8]) -> u32 {
    crc32fast::hash(&head[..SEGMENT_HEAD_BYTES - 4])
}

/// Returns the chain after a frame with this header.
pub(super) fn extend_chain(chain: u32, head: &[u8; FRAME_HEAD_BYTES]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&chain.to_le_bytes());
    hasher.update(&head[..FRAME_HEAD_BYTES - 4]);
    hasher.finalize()
}

/// The salt that makes the checksums of each segment different.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Salt {
    bytes: [u8; 16],
    nonce: u32,
}

impl Salt {
    /// Returns the salt of a segment in a new file.
    pub(crate) fn new(node_id: NodeId, number: u64) -> Salt {
        let mut salt = [0; 16];
        salt[..8].copy_from_slice(&node_id.0.to_le_bytes());
        salt[8..].copy_from_slice(&number.to_le_bytes());
        Salt { bytes: salt, nonce: 0 }
    }

    /// Returns whether the unused part of the segment has old frames instead of zeros.
    pub(super) fn is_reused(&self) -> bool {
        self.nonce != 0
    }

    /// Returns the checksum of bytes that belong to the frame or mark at this position.
    pub(super) fn checksum(&self, position: u64, bytes: &[u8]) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.bytes);
        hasher.update(&position.to_le_bytes());
        hasher.update(bytes);
        hasher.finalize()
    }
}

/// Returns the length of a segment that has space for frames with this total length.
pub(super) fn segment_len(frame_bytes: u64) -> u64 {
    FRAMES_AT + frame_bytes.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES
}

/// Returns the end of the space for frames in a segment of this length.
pub(super) fn frames_end(len: u64) -> u64 {
    len - BLOCK_BYTES
}

/// Returns the positions of the two marks in a segment of this length.
pub(crate) fn mark_positions(len: u64) -> [u64; 2] {
    [BLOCK_BYTES, frames_end(len)]
}

/// Encodes the mark at this position: the segment is durable up to `synced`.
pub(super) fn encode_mark(salt: &Salt, position: u64, synced: u64) -> [u8; MARK_BYTES] {
    let mut mark = [0; MARK_BYTES];
    mark[..4].copy_from_slice(MARK_MAGIC);
    mark[4..12].copy_from_slice(&synced.to_le_bytes());
    let checksum = salt.checksum(position, &mark[..12]);
    mark[12..].copy_from_slice(&checksum.to_le_bytes());
    mark
}

/// Decodes the mark at this position and returns the end of the durable part. Returns `None` if the
/// mark is not valid.
pub(crate) fn decode_mark(segment: &[u8], salt: &Salt, position: u64) -> Option<u64> {
    let mark = segment.get(usize::try_from(position).ok()?..)?.first_chunk::<MARK_BYTES>()?;
    let checksum = salt.checksum(position, &mark[..12]).to_le_bytes();
    let is_valid = mark[..4] == *MARK_MAGIC && mark[12..] == checksum;
    is_valid.then(|| u64::from_le_bytes(*mark[4..].first_chunk().expect("a mark has 16 bytes")))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHead {
    pub(super) payload_len: u64,
    pub(super) payload_checksum: u32,
    /// The segment was durable up to this position when the frame was written.
    pub(super) synced: u64,
}

impl FrameHead {
    pub(super) fn encode(&self, salt: &Salt, position: u64) -> [u8; FRAME_HEAD_BYTES] {
        assert!(
            self.synced <= position,
            "the frame at {position} claims to be synced up to {}",
            self.synced
        );
        let mut head = [0; FRAME_HEAD_BYTES];
        head[..4].copy_from_slice(RECORD_MAGIC);
        head[4..8].copy_from_slice(&self.payload_checksum.to_le_bytes());
        head[8..16].copy_from_slice(&self.payload_len.to_le_bytes());
        head[16..24].copy_from_slice(&self.synced.to_le_bytes());
        head[24..28].copy_from_slice(&salt.nonce.to_le_bytes());
        let checksum = salt.checksum(position, &head[..28]);
        head[28..].copy_from_slice(&checksum.to_le_bytes());
        head
    }

    /// Decodes the header of the frame at this position. Returns `None` if there is no valid
    /// header.
    pub(super) fn decode(
        head: &[u8; FRAME_HEAD_BYTES],
        salt: &Salt,
        position: u64,
    ) -> Option<Self> {
        // The cheap check comes first, because this function is called for many positions.
        let is_valid = head[..4] == *RECORD_MAGIC
            && head[24..28] == salt.nonce.to_le_bytes()
            && salt.checksum(position, &head[..28]).to_le_bytes() == head[28..];
        if !is_valid {
            return None;
        }
        let mut reader = Reader::over(&head[4..]);
        let payload_checksum = reader.u32().ok()?;
        let (payload_len, synced) = (reader.u64().ok()?, reader.u64().ok()?);
        (synced <= position).then_some(FrameHead { payload_len, payload_checksum, synced })
    }
}

/// The origin of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Created by this node from entries of its log.
    Taken,
    /// Received from a leader.
    Received,
    /// Not completely received yet.
    Incoming,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotHead {
    pub(crate) node_id: NodeId,
    pub(crate) origin: Origin,
    pub(crate) id: SnapshotMeta,
}

impl SnapshotHead {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let SnapshotMeta { index, term, length, checksum } = self.id;
        let mut head = start_head(SNAPSHOT_MAGIC);
        let origin: u32 = match self.origin {
            Origin::Taken => 1,
            Origin::Received => 2,
            Origin::Incoming => 3,
        };
        head.extend_from_slice(&origin.to_le_bytes());
        put_u64s(&mut head, [self.node_id.0, index.0, term.0, length]);
        head.extend_from_slice(&checksum.to_le_bytes());
        finish_head(head, SNAPSHOT_HEAD_BYTES)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SnapshotHead, FormatError> {
        let mut reader = check_head(bytes, SNAPSHOT_MAGIC, SNAPSHOT_HEAD_BYTES)?;
        let origin = match reader.u32()? {
            1 => Origin::Taken,
            2 => Origin::Received,
            3 => Origin::Incoming,
            _ => return Err(DecodeError::Malformed.into()),
        };
        let node_id = NodeId(reader.u64()?);
        let (index, term) = (Index(reader.u64()?), Term(reader.u64()?));
        let (length, checksum) = (reader.u64()?, reader.u32()?);
        if length > MAX_SNAPSHOT_BYTES {
            return Err(DecodeError::TooLarge.into());
        }
        let id = SnapshotMeta { index, term, length, checksum };
        Ok(SnapshotHead { node_id, origin, id })
    }
}
