//! Reads the files of format version 3, with the rules of the first release for the remains of a
//! crash.
//!
//! The names of the files, the frames, the marks and the checksum chain are the same as in
//! `storage::format`. So are the start and the checksum of each header. Each line contains the
//! offset, the length in bytes and the field.
//!
//! ```text
//!   node       128 bytes, the whole file
//!              16  8 node_id
//!              24  8 number of the first segment that is needed
//!              32  8 number of the newest segment; 0 while the directory is being created
//!              40  1 length of the name, the name
//!
//!   segment    a block of 4096 bytes with a header of 128, a block with the only mark, and
//!              frames up to the end of the file
//!              16  8 node_id
//!              24  8 number
//!              32  8 length of the file
//!              40  8 end of the previous segment
//!              48  8 node_id that received the vote, or 0
//!              56  8 cluster, or 0
//!              64  8 current term
//!              72  8 index, 8 term of the last log entry when the segment was created
//!              88  4 the chain at the end of the previous segment
//!
//!   snapshot   a header of 64 bytes, then the snapshot (`snapshot`)
//!              12  4 1 taken here, 2 received from a leader
//!              16  8 node_id
//!              24  8 index, 8 term, 8 length, 4 checksum: the id of the snapshot
//! ```
//!
//! An invalid record in the newest segment is an unfinished write, unless the mark or a later frame
//! states that it was durable. An invalid record in any other segment is damage.

use bytes::Bytes;

use crate::storage::error::StorageError;
use crate::storage::file_error::damaged;
use crate::storage::file_names::{self, NODE_FILE};
use crate::storage::format::{
    Checkpoint, Origin, Salt, SegmentEnd, SegmentHead, SnapshotHead, decode_hard_state, decode_mark,
};
use crate::storage::fs::{ReadFiles, read_whole};
use crate::storage::legacy::FIRST_RELEASE_VERSION;
use crate::storage::recovery::Listing;
use crate::storage::replay::ReplayedState;
use crate::storage::segment::{FrameIter, heads_from, written_len};
use crate::storage::snapshots::other_log_error;
use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::take_name;
use crate::types::encoding::reader::Reader;
use crate::types::ids::{Index, NodeId, Term};
use crate::types::snapshot::SnapshotMeta;

use super::record::{check_index, take_record};
use super::snapshot::OldSnapshot;

const NODE_BYTES: usize = 128;
const SEGMENT_HEAD_BYTES: usize = 128;
const SNAPSHOT_HEAD_BYTES: usize = 64;
const MARK_AT: u64 = 4096;
const FRAMES_AT: u64 = 8192;

/// The contents of the file `node`.
pub(super) struct NodeFile {
    pub(super) node_id: NodeId,
    pub(super) name: String,
    first_segment: u64,
    newest_segment: u64,
}

/// Reads a file and checks its header of `size` bytes. `take` decodes the fields after the version.
fn read_file<F: ReadFiles, T>(
    files: &F,
    name: &str,
    (magic, size): (&[u8; 8], usize),
    take: fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<(T, Vec<u8>), StorageError> {
    let bytes = read_whole(files, name)?;
    let error = |problem: &str| damaged(files, name, 0, problem);
    let head = bytes.get(..size).ok_or_else(|| error("the file is shorter than its header"))?;
    let (head, checksum) = head.split_at(size - 4);
    let start = [&magic[..], &FIRST_RELEASE_VERSION.to_le_bytes()].concat();
    let fields = head
        .strip_prefix(&start[..])
        .ok_or_else(|| error("it is not a file of this kind from the first release"))?;
    if crc32fast::hash(head).to_le_bytes() != checksum {
        return Err(error("the checksum of its header is wrong"));
    }
    let fields = take(&mut Reader::over(fields)).map_err(|_| error("its header is invalid"))?;
    Ok((fields, bytes))
}

fn take_node(reader: &mut Reader<'_>) -> Result<NodeFile, DecodeError> {
    reader.take(4)?;
    let node_id = NodeId(reader.u64()?);
    let (first_segment, newest_segment) = (reader.u64()?, reader.u64()?);
    let name = take_name(reader)?.to_string();
    let is_valid = node_id.0 != 0 && (1..=newest_segment.max(1)).contains(&first_segment);
    let node = NodeFile { node_id, name, first_segment, newest_segment };
    is_valid.then_some(node).ok_or(DecodeError::Malformed)
}

fn take_segment_head(reader: &mut Reader<'_>) -> Result<SegmentHead, DecodeError> {
    reader.take(4)?;
    let (node_id, number) = (NodeId(reader.u64()?), reader.u64()?);
    let (len, at) = (reader.u64()?, reader.u64()?);
    let hard = decode_hard_state(reader.u64()?, reader.u64()?, Term(reader.u64()?));
    let (last_index, last_term) = (check_index(reader.u64()?)?, Term(reader.u64()?));
    let previous_end = SegmentEnd { at, chain: reader.u32()? };
    let is_valid = len >= FRAMES_AT && last_term <= hard.term;
    let checkpoint = Checkpoint { hard, last_index, last_term };
    let head = SegmentHead { node_id, number, len, previous_end, checkpoint, nonce: 0 };
    is_valid.then_some(head).ok_or(DecodeError::Malformed)
}

fn take_snapshot_head(reader: &mut Reader<'_>) -> Result<SnapshotHead, DecodeError> {
    let origin = match reader.u32()? {
        1 => Origin::Taken,
        2 => Origin::Received,
        _ => return Err(DecodeError::Malformed),
    };
    let node_id = NodeId(reader.u64()?);
    let (index, term) = (check_index(reader.u64()?)?, Term(reader.u64()?));
    let id = SnapshotMeta { index, term, length: reader.u64()?, checksum: reader.u32()? };
    Ok(SnapshotHead { node_id, origin, id })
}

pub(super) fn read_node<F: ReadFiles>(files: &F) -> Result<NodeFile, StorageError> {
    let (node, bytes) = read_file(files, NODE_FILE, (b"KONTNODE", NODE_BYTES), take_node)?;
    match bytes.len() {
        NODE_BYTES => Ok(node),
        _ => Err(damaged(files, NODE_FILE, NODE_BYTES as u64, "it is too long")),
    }
}

/// Replays all segments. Also returns the length of an unfinished write at the end, in bytes.
pub(super) fn read_log<F: ReadFiles>(
    files: &F,
    listing: &Listing,
    node: &NodeFile,
) -> Result<(ReplayedState, u64), StorageError> {
    check_segment_numbers(files, listing, node)?;
    if node.newest_segment == 0 {
        return Ok((ReplayedState::new(&Checkpoint::default()), 0));
    }
    let mut segment = Segment::read(files, node.first_segment, node)?;
    let mut replay = ReplayedState::new(&segment.head.checkpoint);
    for number in node.first_segment..node.newest_segment {
        let next = Segment::read(files, number + 1, node)?;
        segment.replay_finished(files, &next, &mut replay)?;
        segment = next;
    }
    let unfinished_bytes = segment.replay_newest(files, &mut replay)?;
    Ok((replay, unfinished_bytes))
}

/// Fails if a segment is missing, or if one has records although the file `node` does not name it.
fn check_segment_numbers<F: ReadFiles>(
    files: &F,
    listing: &Listing,
    node: &NodeFile,
) -> Result<(), StorageError> {
    let (first, newest) = (node.first_segment, node.newest_segment);
    let is_missing = |number: &u64| listing.segments.binary_search(number).is_err();
    if let Some(number) = (first..=newest).find(is_missing) {
        let problem = format!("it is missing: the log consists of segments {first} to {newest}");
        return Err(damaged(files, &file_names::segment(number), 0, problem));
    }
    for &number in listing.segments.iter().filter(|number| **number > newest) {
        let name = file_names::segment(number);
        let bytes = read_whole(files, &name)?;
        let mut heads = heads_from(&bytes, Salt::new(node.node_id, number), FRAMES_AT);
        if heads.next().is_some() || number > newest + 1 {
            let problem = format!(
                "the file {NODE_FILE:?} is older than this segment: the newest segment that it \
                 names is {newest}"
            );
            return Err(damaged(files, &name, 0, problem));
        }
    }
    Ok(())
}

struct Segment {
    name: String,
    head: SegmentHead,
    bytes: Vec<u8>,
}

impl Segment {
    fn read<F: ReadFiles>(
        files: &F,
        number: u64,
        node: &NodeFile,
    ) -> Result<Segment, StorageError> {
        let name = file_names::segment(number);
        let kind = (b"KONTILOG", SEGMENT_HEAD_BYTES);
        let (head, bytes) = read_file(files, &name, kind, take_segment_head)?;
        if head.node_id != node.node_id {
            return Err(other_log_error(files, &name, head.node_id, node.node_id));
        }
        if head.number != number {
            let problem = format!("it is segment {} of the log under another name", head.number);
            return Err(damaged(files, &name, 0, problem));
        }
        Ok(Segment { name, head, bytes })
    }

    /// Applies the valid records before the position `limit`, and returns their end.
    fn replay<F: ReadFiles>(
        &self,
        files: &F,
        limit: u64,
        replay: &mut ReplayedState,
    ) -> Result<SegmentEnd, StorageError> {
        let len = limit.clamp(SEGMENT_HEAD_BYTES as u64, self.bytes.len() as u64);
        let mut frames = FrameIter::new(&self.bytes[..len as usize], self.head.salt());
        while let Some(frame) = frames.next() {
            let record = take_record(frame.payload).map_err(|_| "it cannot be decoded".to_string());
            record.and_then(|record| replay.apply(record)).map_err(|problem| {
                let problem = format!("the record has a correct checksum, but {problem}");
                damaged(files, &self.name, frame.at, problem)
            })?;
        }
        Ok(frames.end())
    }

    fn replay_finished<F: ReadFiles>(
        &self,
        files: &F,
        next: &Segment,
        replay: &mut ReplayedState,
    ) -> Result<(), StorageError> {
        let SegmentHead { previous_end, checkpoint, .. } = &next.head;
        let end = self.replay(files, previous_end.at, replay)?;
        let problem = if end.at != previous_end.at {
            "a record is missing, or is not as it was written".to_string()
        } else if end.chain != previous_end.chain || replay.checkpoint() != *checkpoint {
            format!("{} does not continue this segment", next.name)
        } else {
            return Ok(());
        };
        Err(damaged(files, &self.name, end.at, problem))
    }

    /// Returns the length of an unfinished write at the end, in bytes.
    fn replay_newest<F: ReadFiles>(
        &self,
        files: &F,
        replay: &mut ReplayedState,
    ) -> Result<u64, StorageError> {
        let Segment { name, head, bytes } = self;
        let len = bytes.len() as u64;
        if len != head.len {
            let problem = format!("the file has {len} bytes instead of {}", head.len);
            return Err(damaged(files, name, len.min(head.len), problem));
        }
        let end = self.replay(files, len, replay)?.at;
        let later = heads_from(bytes, head.salt(), end + 1).map(|(_, head)| head.synced);
        let mut evidence = later.chain(decode_mark(bytes, &head.salt(), MARK_AT));
        if let Some(synced) = evidence.find(|synced| *synced > end) {
            let problem = format!(
                "a record is not as it was written; it is not the unfinished write of a crash, \
                 because all bytes up to {synced} were durable"
            );
            return Err(damaged(files, name, end, problem));
        }
        Ok((written_len(bytes) as u64).saturating_sub(end))
    }
}

/// Reads the newest snapshot that matches the log. Skips a snapshot of a leader that no record has
/// installed.
pub(super) fn read_snapshot<F: ReadFiles>(
    files: &F,
    listing: &Listing,
    node: &NodeFile,
    replay: &ReplayedState,
) -> Result<Option<OldSnapshot>, StorageError> {
    let log = &replay.log;
    for name in listing.snapshots.iter().rev() {
        let error = |problem: &str| damaged(files, name, 0, problem);
        let kind = (b"KONTSNAP", SNAPSHOT_HEAD_BYTES);
        let (head, bytes) = read_file(files, name, kind, take_snapshot_head)?;
        let SnapshotHead { node_id, origin, id } = head;
        if node_id != node.node_id {
            return Err(other_log_error(files, name, node_id, node.node_id));
        }
        if file_names::snapshot(id.index, id.term) != *name {
            return Err(error("it is the snapshot of another entry than its name states"));
        }
        if id.index < log.base_index() {
            break;
        }
        if log.term_at(id.index) != Some(id.term) {
            if origin == Origin::Taken {
                return Err(error("the log lacks the last entry of this snapshot: it has lost it"));
            }
            continue;
        }
        let installed = replay.installed.filter(|it| (it.index, it.term) == (id.index, id.term));
        if origin == Origin::Received && installed.is_some_and(|installed| installed != id) {
            return Err(error("it is not the snapshot that was installed"));
        }
        let data = Bytes::from(bytes).slice(SNAPSHOT_HEAD_BYTES..);
        return OldSnapshot::decode(id, &data).map(Some).map_err(|_| {
            let problem = "the contents of the snapshot are invalid";
            damaged(files, name, SNAPSHOT_HEAD_BYTES as u64, problem)
        });
    }
    let (index, term) = (log.base_index(), log.base_term());
    if (index, term) == (Index(0), Term(0)) {
        return Ok(None);
    }
    let problem = format!(
        "it or a later one is missing: the log starts after entry {index} of term {term}, but no \
         snapshot covers the entries before"
    );
    Err(damaged(files, &file_names::snapshot(index, term), 0, problem))
}
