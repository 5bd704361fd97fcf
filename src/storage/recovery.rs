//! Reads the files of a node and reconstructs its state. Changes nothing: the caller removes the
//! remains of a crash.

use std::time::Duration;
use std::{io, thread};

use crate::raft::PersistedState;
use crate::raft::log::LOG_MEMORY_BYTES;
use crate::types::ids::Index;
use crate::types::snapshot::SnapshotMeta;
use crate::types::snapshot_data::ReadAt;

use super::entry_index::{EntryIndex, Frames};
use super::error::{IoContext, StorageError};
use super::file_error::{damaged, head_error};
use super::file_names::{self, FileKind, NODE_FILE};
use super::format::{
    Checkpoint, FRAMES_AT, MARK_BYTES, Manifest, SEGMENT_BYTES, Salt, SegmentEnd, SegmentHead,
    decode_mark, frames_end, mark_positions, segment_len,
};
use super::fs::{ReadFiles, read_whole};
use super::node_file;
use super::record::{WalRecord, take_record};
use super::replay::ReplayedState;
use super::segment::{FrameIter, frames_written, heads_from};
use super::snapshots::{self, other_log_error};

/// Number of attempts to read the files of a running node, which may remove some of them meanwhile.
const MAX_ATTEMPTS: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The entries that a recovered log has in memory. All others are stored (`raft::log`).
#[derive(Clone, Copy)]
pub(crate) enum Loaded {
    /// About `bytes` at its end. `segment_bytes` is the full length of a segment.
    Newest { bytes: usize, segment_bytes: u64 },
    /// At least those that no snapshot covers.
    AfterSnapshot,
}

impl Loaded {
    pub(crate) const NEWEST: Loaded =
        Loaded::Newest { bytes: LOG_MEMORY_BYTES, segment_bytes: SEGMENT_BYTES };
}

/// The log after some records, and the positions of its entries.
struct Replay {
    state: ReplayedState,
    index: EntryIndex,
    /// The arguments for `Log::evict`.
    evicts_until: Index,
    kept_bytes: usize,
}

impl Replay {
    fn new(checkpoint: &Checkpoint, loaded: Loaded, listing: &Listing) -> Replay {
        let covered = match listing.snapshots.first().and_then(|name| file_names::kind(name)) {
            Some(FileKind::Snapshot(index, _)) => index,
            _ => Index(0),
        };
        let (evicts_until, kept_bytes, segment_bytes) = match loaded {
            Loaded::Newest { bytes, segment_bytes } => (Index(u64::MAX), bytes, segment_bytes),
            Loaded::AfterSnapshot => (covered, LOG_MEMORY_BYTES, SEGMENT_BYTES),
        };
        let (state, index) = (ReplayedState::new(checkpoint), EntryIndex::new(segment_bytes));
        Replay { state, index, evicts_until, kept_bytes }
    }

    fn apply(&mut self, record: WalRecord, frame: Frames) -> Result<(), String> {
        if record.install.is_some() {
            self.index.clear();
        }
        let change = record.change.as_ref().map(|it| (it.prev_index, it.entries.len()));
        self.state.apply(record)?;
        if let Some((prev_index, count)) = change {
            self.index.add(frame, prev_index, count);
        }
        let log = &mut self.state.log;
        log.evict(log.last_index().min(self.evicts_until), self.kept_bytes);
        Ok(())
    }
}

/// The files in a directory, by kind.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(super) has_node: bool,
    /// Whether the file `node` was renamed because of a contradiction.
    pub(super) is_contradicted: bool,
    /// In ascending order.
    pub(crate) segments: Vec<u64>,
    /// Ordered by index and term.
    pub(crate) snapshots: Vec<String>,
    pub(crate) temporary_files: Vec<String>,
}

/// Lists the files. Ignores files that do not belong to the storage.
pub(crate) fn list<F: ReadFiles>(files: &F) -> Result<Listing, StorageError> {
    let mut listing = Listing::default();
    let mut snapshots = Vec::new();
    let listed = files.list().retryable(|| format!("list the directory {}", files.describe("")));
    for name in listed? {
        match file_names::kind(&name) {
            Some(FileKind::Node) => listing.has_node = true,
            Some(FileKind::ContradictedNode) => listing.is_contradicted = true,
            Some(FileKind::Segment(number)) => listing.segments.push(number),
            Some(FileKind::Snapshot(index, term)) => snapshots.push((index, term, name)),
            Some(FileKind::Temporary) => listing.temporary_files.push(name),
            None => {}
        }
    }
    listing.segments.sort_unstable();
    listing.temporary_files.sort_unstable();
    snapshots.sort_unstable();
    listing.snapshots = snapshots.into_iter().map(|(_, _, name)| name).collect();
    Ok(listing)
}

/// A file that is not needed, and the reason.
pub(super) struct OrphanFile {
    pub(super) name: String,
    pub(super) reason: &'static str,
}

/// The data about a segment that determine when it can be removed.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentInfo {
    pub(super) number: u64,
    /// The last index of the log when the segment was created.
    pub(super) index_before: Index,
    /// Whether it contains a record that replaces the log with a snapshot.
    pub(super) installs_snapshot: bool,
    /// Set if it is finished and can become a spare: up to where its file was written.
    pub(super) reusable: Option<u64>,
}

impl SegmentInfo {
    /// Returns the data about a segment without records.
    pub(super) fn new(number: u64, index_before: Index) -> SegmentInfo {
        SegmentInfo { number, index_before, installs_snapshot: false, reusable: None }
    }
}

pub(super) struct LastSegment {
    pub(super) len: u64,
    pub(super) salt: Salt,
    pub(super) end: SegmentEnd,
    /// Whether there is no unfinished write after its end.
    pub(super) is_clean: bool,
    /// The records that may not be durable: their position and their bytes.
    pub(super) unsynced: (u64, Vec<u8>),
}

/// The contents of a directory.
pub(crate) struct RecoveredDir {
    pub(super) manifest: Manifest,
    pub(crate) saved: PersistedState,
    /// All segments in order. Empty while the directory is being created.
    pub(super) segments: Vec<SegmentInfo>,
    pub(super) last_segment: Option<LastSegment>,
    /// `None` without segments.
    pub(super) index: Option<EntryIndex>,
    pub(super) orphans: Vec<OrphanFile>,
    /// Messages for the operator.
    pub(super) messages: Vec<String>,
}

/// Reads a directory whose node may be running. The node may be creating or removing files at the
/// same time. So an error counts only if the files have stayed the same during two attempts.
pub(crate) fn read_running<F: ReadFiles>(
    files: &F,
    loaded: Loaded,
) -> Result<Option<RecoveredDir>, StorageError> {
    let mut previous = None;
    let mut attempts = 0;
    loop {
        attempts += 1;
        let listing = list(files)?;
        let error = match read_with(files, &listing, None, loaded, read_growing_segment) {
            Ok(recovered) => return Ok(recovered),
            Err(error) => error,
        };
        if previous.as_ref() == Some(&listing) && list(files)? == listing {
            return Err(error);
        }
        if attempts == MAX_ATTEMPTS {
            return Err(as_temporary(error));
        }
        previous = Some(listing);
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Converts a report of damage that may only be an effect of the running node.
fn as_temporary(error: StorageError) -> StorageError {
    let StorageError::Damaged { file, problem, .. } = error else { return error };
    let reason = format!("{problem}; the node keeps changing its files, so try again");
    StorageError::Io { doing: format!("read {file}"), source: io::Error::other(reason) }
}

/// Reads the directory. Returns `None` if it contains no log yet. If `node_name` is given, this node
/// starts with the directory: the log must be its own, and no leader may have contradicted it.
pub(crate) fn read<F: ReadFiles>(
    files: &F,
    listing: &Listing,
    node_name: Option<&str>,
    loaded: Loaded,
) -> Result<Option<RecoveredDir>, StorageError> {
    read_with(files, listing, node_name, loaded, read_segment)
}

/// A function that returns the bytes of the segment with this name.
type ReadSegment<F> = fn(&F, &str) -> Result<Vec<u8>, StorageError>;

/// Like `read`, with a function that reads the newest segment.
fn read_with<F: ReadFiles>(
    files: &F,
    listing: &Listing,
    node_name: Option<&str>,
    loaded: Loaded,
    read_newest: ReadSegment<F>,
) -> Result<Option<RecoveredDir>, StorageError> {
    if !listing.has_node {
        if listing.is_contradicted {
            return Err(node_file::renamed_error(files));
        }
        let first = listing.segments.first().map(|number| file_names::segment(*number));
        let Some(present) = first.as_ref().or(listing.snapshots.first()) else { return Ok(None) };
        let problem = format!("it is missing, but there is {present}");
        return Err(damaged(files, NODE_FILE, 0, problem));
    }
    // Open the snapshots first. A running node can replace them faster than its log can be read.
    let open = |name: &String| {
        let file = files.open(name).doing(|| format!("read {}", files.describe(name)))?;
        Ok((name.clone(), file))
    };
    let snapshot_files = listing.snapshots.iter().map(open).collect::<Result<Vec<_>, _>>()?;
    let manifest = node_file::read(files, node_name)?;
    let mut recovered = RecoveredDir {
        saved: PersistedState::empty(manifest.node_id),
        segments: Vec::new(),
        last_segment: None,
        index: None,
        orphans: Vec::new(),
        messages: Vec::new(),
        manifest,
    };
    find_orphan_segments(files, listing, &mut recovered)?;
    let installed = read_segments(files, listing, loaded, read_newest, &mut recovered)?;
    let log = &recovered.saved.log;
    let choice =
        snapshots::choose(files, snapshot_files, recovered.manifest.node_id, log, installed)?;
    recovered.saved.snapshot = choice.snapshot;
    let reason = "a snapshot from the leader whose installation was interrupted";
    recovered.orphans.extend(choice.orphans.into_iter().map(|name| OrphanFile { name, reason }));
    Ok(Some(recovered))
}

/// Finds the segments that are not in the range of the file `node`. Older ones are not needed. A
/// newer one was being created when the process died.
fn find_orphan_segments<F: ReadFiles>(
    files: &F,
    listing: &Listing,
    recovered: &mut RecoveredDir,
) -> Result<(), StorageError> {
    let Manifest { node_id, first_segment: first, newest_segment: newest, .. } = recovered.manifest;
    for &number in &listing.segments {
        let name = file_names::segment(number);
        let reason = if number < first {
            "an old segment of the log, whose entries a snapshot covers"
        } else if number > newest {
            // A segment is named in `node` before the first record is written to it.
            let bytes = read_whole(files, &name)?;
            let head = SegmentHead::decode(&bytes).ok().filter(|head| head.number == number);
            let salt = head.map_or(Salt::new(node_id, number), |head| head.salt());
            let first_head = heads_from(&bytes, salt, FRAMES_AT).next();
            if first_head.is_some() || number > newest + 1 {
                let problem = format!(
                    "the file {NODE_FILE:?} is older than this segment: the newest segment that it \
                     names is {newest}"
                );
                return Err(damaged(files, &name, 0, problem));
            }
            "a segment of the log that was being created"
        } else {
            continue;
        };
        recovered.orphans.push(OrphanFile { name, reason });
    }
    Ok(())
}

/// Replays all segments. Returns the last snapshot that replaced the log.
fn read_segments<F: ReadFiles>(
    files: &F,
    listing: &Listing,
    loaded: Loaded,
    read_newest: ReadSegment<F>,
    recovered: &mut RecoveredDir,
) -> Result<Option<SnapshotMeta>, StorageError> {
    let Manifest { first_segment: first, newest_segment: newest, .. } = recovered.manifest;
    let is_missing = |number: &u64| listing.segments.binary_search(number).is_err();
    if let Some(number) = (first..=newest).find(is_missing) {
        let problem = format!("it is missing: the log consists of segments {first} to {newest}");
        return Err(damaged(files, &file_names::segment(number), 0, problem));
    }
    let read = |number, read_bytes| Segment::read(files, number, &recovered.manifest, read_bytes);
    // Read the newest segment first. A running node may finish it while the others are read, and
    // finished segments do not change.
    let mut last = (first <= newest).then(|| read(newest, read_newest)).transpose()?;
    let mut replay: Option<Replay> = None;
    let mut previous: Option<Segment> = None;
    for number in first..=newest {
        let segment = match last.take_if(|_| number == newest) {
            Some(last) => last,
            None => read(number, read_segment)?,
        };
        // The end of a segment is stored in the next one.
        if let (Some(finished), Some(replay)) = (previous.take(), &mut replay) {
            recovered.segments.push(finished.replay_finished(files, &segment, replay)?);
        }
        replay.get_or_insert_with(|| Replay::new(&segment.head.checkpoint, loaded, listing));
        previous = Some(segment);
    }
    let (Some(last), Some(mut replay)) = (previous, replay) else { return Ok(None) };
    let (info, last_segment, message) =
        last.replay_newest(files, recovered.manifest.synced, &mut replay)?;
    recovered.segments.push(info);
    recovered.last_segment = Some(last_segment);
    recovered.messages.extend(message);
    recovered.index = Some(replay.index);
    recovered.saved.hard = replay.state.hard;
    recovered.saved.log = replay.state.log;
    Ok(replay.state.installed)
}

/// Reads a segment. `inspect` takes no lock, so a running node may write to the segment at the same
/// time. The marks are read first. Otherwise a mark could cover records that were written only
/// after the frames had been read.
fn read_segment<F: ReadFiles>(files: &F, name: &str) -> Result<Vec<u8>, StorageError> {
    let read_marks = || -> io::Result<Vec<(usize, [u8; MARK_BYTES])>> {
        let file = files.open(name)?;
        let len = files.len(&file)?;
        let mut marks = Vec::new();
        if len >= segment_len(0) {
            for position in mark_positions(len) {
                let mut mark = [0; MARK_BYTES];
                file.read_exact_at(position, &mut mark)?;
                marks.push((position as usize, mark));
            }
        }
        Ok(marks)
    };
    let marks = read_marks().doing(|| format!("read {}", files.describe(name)))?;
    let mut bytes = read_whole(files, name)?;
    for (position, mark) in marks {
        // The segment is shorter if it was finished in the meantime.
        if let Some(newer_mark) = bytes.get_mut(position..position + MARK_BYTES) {
            newer_mark.copy_from_slice(&mark);
        }
    }
    Ok(bytes)
}

/// Reads a segment to which a running node may append. A read is not atomic: it can miss a frame
/// and get a later one, which states that the missed frame was durable. This looks like damage.
///
/// So the frames are read again, but only as far as the first read found data. The node had started
/// to write each of these frames by then. So all bytes that they mark as durable are complete.
pub(super) fn read_growing_segment<F: ReadFiles>(
    files: &F,
    name: &str,
) -> Result<Vec<u8>, StorageError> {
    let mut bytes = read_segment(files, name)?;
    let len = bytes.len() as u64;
    if let Ok(head) = SegmentHead::decode(&bytes)
        && len >= segment_len(0)
    {
        let written = frames_written(&bytes[..frames_end(len) as usize], head.salt());
        let frames = &mut bytes[FRAMES_AT as usize..written.max(FRAMES_AT) as usize];
        files
            .open(name)
            .and_then(|file| file.read_exact_at(FRAMES_AT, frames))
            .doing(|| format!("read {}", files.describe(name)))?;
    }
    Ok(bytes)
}

/// The bytes of a segment and its decoded header.
struct Segment {
    name: String,
    head: SegmentHead,
    bytes: Vec<u8>,
}

impl Segment {
    fn read<F: ReadFiles>(
        files: &F,
        number: u64,
        manifest: &Manifest,
        read_bytes: ReadSegment<F>,
    ) -> Result<Segment, StorageError> {
        let name = file_names::segment(number);
        let bytes = read_bytes(files, &name)?;
        let head = SegmentHead::decode(&bytes).map_err(|head| head_error(files, &name, head))?;
        if head.node_id != manifest.node_id {
            return Err(other_log_error(files, &name, head.node_id, manifest.node_id));
        }
        if head.number != number {
            let problem = format!("it is segment {} of the log under another name", head.number);
            return Err(damaged(files, &name, 0, problem));
        }
        Ok(Segment { name, head, bytes })
    }

    fn replay_frames<F: ReadFiles>(
        &self,
        files: &F,
        frames: &mut FrameIter<'_>,
        replay: &mut Replay,
    ) -> Result<SegmentInfo, StorageError> {
        let SegmentHead { number, checkpoint, .. } = &self.head;
        let mut info = SegmentInfo::new(*number, checkpoint.last_index);
        while let Some(frame) = frames.next() {
            let applied = take_record(frame.payload)
                .map_err(|_| "it cannot be decoded".to_string())
                .and_then(|record| {
                    info.installs_snapshot |= record.install.is_some();
                    let bytes = frame.at..frames.end().at;
                    replay.apply(record, Frames { segment: *number, salt: self.head.salt(), bytes })
                });
            applied.map_err(|problem| {
                let problem = format!("the record has a correct checksum, but {problem}");
                damaged(files, &self.name, frame.at, problem)
            })?;
        }
        Ok(info)
    }

    /// Replays a segment that has a successor. It must be valid exactly up to the end that the next
    /// segment states.
    fn replay_finished<F: ReadFiles>(
        &self,
        files: &F,
        next: &Segment,
        replay: &mut Replay,
    ) -> Result<SegmentInfo, StorageError> {
        let problem = |at: u64, problem: String| damaged(files, &self.name, at, problem);
        let SegmentHead { previous_end, checkpoint, .. } = &next.head;
        let Some(bytes) = self.bytes.get(..previous_end.at as usize) else {
            let len = self.bytes.len();
            let text = format!("the file ends here, but the segment has {} bytes", previous_end.at);
            return Err(problem(len as u64, text));
        };
        let mut frames = FrameIter::new(bytes, self.head.salt());
        let info = self.replay_frames(files, &mut frames, replay)?;
        let end = frames.end();
        if end.at != previous_end.at {
            let text = "a record is not as it was written".to_string();
            return Err(problem(end.at, text));
        }
        if end.chain != previous_end.chain || replay.state.checkpoint() != *checkpoint {
            let text = format!("{} does not continue this segment", next.name);
            return Err(problem(end.at, text));
        }
        Ok(info)
    }

    /// Replays the newest segment. Bytes after the last valid record are an unfinished write,
    /// unless there is evidence that they were synced: later frames, the two marks, or
    /// `node_synced`, which is stored in the file `node`.
    fn replay_newest<F: ReadFiles>(
        self,
        files: &F,
        node_synced: u64,
        replay: &mut Replay,
    ) -> Result<(SegmentInfo, LastSegment, Option<String>), StorageError> {
        let Segment { name, head, bytes } = &self;
        let len = bytes.len() as u64;
        if len != head.len {
            let problem = format!("the file has {len} bytes instead of {}", head.len);
            return Err(damaged(files, name, len.min(head.len), problem));
        }
        let salt = head.salt();
        let marks = mark_positions(len).into_iter().filter_map(|at| decode_mark(bytes, &salt, at));
        let known_synced = marks.fold(node_synced, u64::max);
        let bytes = &bytes[..frames_end(len) as usize];
        let mut frames = FrameIter::new(bytes, salt);
        let info = self.replay_frames(files, &mut frames, replay)?;
        let end = frames.end();
        let later_synced = heads_from(bytes, salt, end.at + 1).map(|(_, head)| head.synced);
        if let Some(synced) = later_synced.chain([known_synced]).find(|synced| *synced > end.at) {
            let problem = format!(
                "a record is not as it was written; it is not the unfinished write of a crash, \
                 because all bytes up to {synced} were durable"
            );
            return Err(damaged(files, name, end.at, problem));
        }
        let synced = frames.synced().max(known_synced);
        let written = frames_written(bytes, salt);
        let message = (written > end.at).then(|| {
            format!(
                "{}: removed {} bytes at byte {}: an unfinished write, which was never \
                 acknowledged",
                files.describe(name),
                written - end.at,
                end.at
            )
        });
        let unsynced = bytes[synced as usize..end.at as usize].to_vec();
        let is_clean = message.is_none();
        let last_segment = LastSegment { len, salt, end, is_clean, unsynced: (synced, unsynced) };
        Ok((info, last_segment, message))
    }
}
