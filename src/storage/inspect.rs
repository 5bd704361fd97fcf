//! Describes the files of a node as text, to find out why a node does not start.
//!
//! Only reads the files, and describes everything that can be read even if some of them are
//! damaged. The last lines contain the result that a start of the node would have.

use std::fmt::Write as _;
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::raft::HardState;
use crate::types::encoding::content::Content;
use crate::types::ids::{Index, NodeId, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::LivenessEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{MemberRole, Membership};
use crate::types::operation::Operation;

use super::error::StorageError;
use super::exported::{self, ExportStage};
use super::file_names::{self, NODE_FILE};
use super::format::{
    Contradiction, FormatError, Manifest, Origin, SegmentHead, SnapshotHead, decode_mark,
    frames_end, mark_positions,
};
use super::fs::{ReadFiles, read_whole};
use super::os_fs::ReadOnlyDir;
use super::record::{EntriesChange, take_record};
use super::recovery::{self, Listing, RecoveredDir, list};
use super::segment::{FrameIter, LogFrame, heads_from, written_len};
use super::snapshot_file::read_head;
use super::{node_file, obsolete, snapshots};

/// Describes the files in the directory of a node (`<data_dir>/<name>/`) as text: each file, each
/// record with its position, indexes, terms and votes, each snapshot, and any damage with its
/// remedy. Returns whether a node could start with them.
///
/// The text is meant for people and may change between versions. The function only reads and takes
/// no lock, so it can be used for damaged directories and for running nodes. The log of a running
/// node may seem to end with an unfinished write. If the node replaces its files faster than they
/// can be read, the result is `false`.
///
/// # Errors
///
/// Returns an error if the directory cannot be read or `out` cannot be written.
///
/// ```no_run
/// let can_start = kontiki::inspect("data/node0", &mut std::io::stdout())?;
/// # Ok::<(), std::io::Error>(())
/// ```
pub fn inspect(dir: impl AsRef<Path>, out: &mut impl io::Write) -> io::Result<bool> {
    let dir = dir.as_ref();
    std::fs::read_dir(dir)?;
    describe_files(&ReadOnlyDir(dir.to_path_buf()), out)
}

pub(crate) fn describe_files<F: ReadFiles>(files: &F, out: &mut dyn io::Write) -> io::Result<bool> {
    let listing = match list(files) {
        Ok(listing) => listing,
        Err(StorageError::Io { source, .. }) => return Err(source),
        Err(error) => return writeln!(out, "{error}").map(|()| false),
    };
    let node_id = write_node(files, &listing, out)?;
    for &number in &listing.segments {
        write_segment(files, &file_names::segment(number), out)?;
    }
    for name in &listing.snapshots {
        write_snapshot(files, name, node_id, out)?;
    }
    for name in &listing.temporary_files {
        writeln!(
            out,
            "{name}\n  was not completely written; the next start removes it, unless it is a \
             snapshot that the leader was sending"
        )?;
    }
    if obsolete::has_marker(files)? {
        let result = "a start would complete the renames of an obsolete log, and create a new one";
        return writeln!(out, "{result}").map(|()| true);
    }
    match exported::stage(files) {
        Ok(Some(ExportStage::Intact(_))) => {
            writeln!(out, "this is an export; a node replaces its ids before it uses it")?;
        }
        Ok(Some(ExportStage::Copied(_))) => {
            let result = "a start would complete the replacement of this export";
            return writeln!(out, "{result}").map(|()| true);
        }
        Ok(None) => {}
        Err(error) => return write_failed_start(&error, out),
    }
    write_start_result(files, out)
}

fn write_head_error(error: FormatError, out: &mut dyn io::Write) -> io::Result<()> {
    match error {
        FormatError::Version(version) => {
            writeln!(out, "  format version {version}, which this build does not know")
        }
        FormatError::Damaged(problem) => writeln!(out, "  DAMAGED: {problem}"),
    }
}

fn write_node<F: ReadFiles>(
    files: &F,
    listing: &Listing,
    out: &mut dyn io::Write,
) -> io::Result<Option<NodeId>> {
    if !listing.has_node {
        writeln!(out, "there is no file {NODE_FILE:?}")?;
        return Ok(None);
    }
    writeln!(out, "{NODE_FILE}")?;
    let bytes = match read_whole(files, NODE_FILE) {
        Ok(bytes) => bytes,
        Err(error) => return writeln!(out, "  {error}").map(|()| None),
    };
    match Manifest::decode(&bytes) {
        Ok(Manifest {
            node_id,
            name,
            first_segment,
            newest_segment,
            synced,
            contradiction,
            ..
        }) => {
            writeln!(
                out,
                "  {name:?}, log {node_id}, segments {first_segment} to {newest_segment}"
            )?;
            writeln!(out, "  segment {newest_segment} is durable up to byte {synced} or further")?;
            if let Some(Contradiction { leader, index }) = contradiction {
                writeln!(out, "  STOPPED: leader {leader} contradicted committed entry {index}")?;
            }
            Ok(Some(node_id))
        }
        Err(error) => write_head_error(error, out).map(|()| None),
    }
}

fn hard_text(hard: &HardState) -> String {
    let mut text = format!("term {}", hard.term);
    match hard.voted_for {
        Some(candidate) => write!(text, ", vote for {candidate}"),
        None => write!(text, ", no vote"),
    }
    .and_then(|()| match hard.cluster {
        Some(cluster) => write!(text, ", cluster {cluster}"),
        None => write!(text, ", no cluster"),
    })
    .expect("writing to a string cannot fail");
    text
}

fn members_text(members: &Membership) -> String {
    let member_text = |member: &crate::types::membership::Member| {
        let kind = match member.role {
            MemberRole::Voter => "voter",
            MemberRole::PromotingLearner => "learner, joining",
            MemberRole::Learner => "learner",
        };
        let log = match member.node_id {
            Some(node_id) => format!("log {node_id}"),
            None => "no log yet".to_string(),
        };
        format!("{} ({kind} at {}, {log})", member.name, member.address)
    };
    let members: Vec<String> = members.members.iter().map(member_text).collect();
    members.join(", ")
}

fn write_segment<F: ReadFiles>(files: &F, name: &str, out: &mut dyn io::Write) -> io::Result<()> {
    let bytes = match recovery::read_growing_segment(files, name) {
        Ok(bytes) => bytes,
        Err(error) => return writeln!(out, "{name}\n  {error}"),
    };
    writeln!(out, "{name} ({} bytes)", bytes.len())?;
    let head = match SegmentHead::decode(&bytes) {
        Ok(head) => head,
        Err(error) => return write_head_error(error, out),
    };
    let SegmentHead { node_id, number, len, previous_end: before, checkpoint } = &head;
    writeln!(
        out,
        "  segment {number} of log {node_id}, created with {len} bytes after entry {} of \
         term {}, {}; the previous segment ends at byte {}",
        checkpoint.last_index,
        checkpoint.last_term,
        hard_text(&checkpoint.hard),
        before.at
    )?;
    // A finished segment is truncated and has no second mark.
    for position in
        mark_positions(*len).into_iter().filter(|position| *position < bytes.len() as u64)
    {
        match decode_mark(&bytes, &head.salt(), position) {
            Some(synced) => {
                writeln!(out, "  mark at byte {position}: durable up to byte {synced}")?
            }
            None => writeln!(out, "  no mark at byte {position}")?,
        }
    }
    let bytes = bytes.get(..frames_end(*len) as usize).unwrap_or(&bytes);
    let mut frames = FrameIter::new(bytes, head.salt());
    while let Some(frame) = frames.next() {
        write_frame(&frame, out)?;
    }
    let end = frames.end().at;
    let written = written_len(bytes) as u64;
    match written > end {
        true => writeln!(
            out,
            "  byte {end}: no valid record; there is other data up to byte {written}"
        )?,
        false => writeln!(out, "  byte {end}: end of the records")?,
    }
    // Also list the records after the damage, because their contents may be needed.
    for (at, head) in heads_from(bytes, head.salt(), end + 1) {
        let (len, synced) = (head.payload_len, head.synced);
        writeln!(
            out,
            "  byte {at}: a record of {len} bytes after the damage, synced up to {synced}"
        )?;
    }
    Ok(())
}

fn write_frame(frame: &LogFrame<'_>, out: &mut dyn io::Write) -> io::Result<()> {
    let LogFrame { at, head, payload } = frame;
    let (len, synced) = (payload.len(), head.synced);
    writeln!(out, "  byte {at}: record of {len} bytes, synced up to {synced}")?;
    let Ok(record) = take_record(payload) else {
        return writeln!(out, "    DAMAGED: it cannot be decoded");
    };
    if let Some(hard) = &record.hard {
        writeln!(out, "    {}", hard_text(hard))?;
    }
    if let Some(id) = &record.install {
        let (index, term, length) = (id.index, id.term, id.length);
        writeln!(
            out,
            "    the log is replaced with the snapshot at entry {index} of term {term} ({length} \
             bytes)"
        )?;
    }
    match record.change {
        Some(change) => write_change(&change, out),
        None => Ok(()),
    }
}

fn write_change(change: &EntriesChange, out: &mut dyn io::Write) -> io::Result<()> {
    let EntriesChange { prev_index, prev_term, entries } = change;
    writeln!(out, "    after entry {prev_index} of term {prev_term}:")?;
    let mut index = *prev_index;
    for entry in entries {
        index = index.next();
        writeln!(out, "    {}", entry_text(index, entry))?;
    }
    Ok(())
}

fn entry_text(index: Index, entry: &LogEntry) -> String {
    let LogEntry { term, payload } = entry;
    let payload = match payload {
        Payload::Internal(InternalEntry::Empty) => "empty".to_string(),
        Payload::Internal(InternalEntry::Members(members)) => {
            format!("members of cluster {}: {}", members.cluster, members_text(members))
        }
        Payload::Client(bytes) => client_entry_text(bytes),
        Payload::Internal(InternalEntry::Liveness(LivenessEntry { instance, up, .. })) => {
            format!("{} is {}", instance.node_id, if *up { "up" } else { "down" })
        }
        Payload::Internal(InternalEntry::Tick(time_us)) => {
            format!("tick at {:?}", Duration::from_micros(*time_us))
        }
    };
    format!("entry {index}, term {term}: {payload}")
}

fn client_entry_text(bytes: &[u8]) -> String {
    let Some(Operation::Command(command)) = Operation::decode(bytes) else {
        return format!("client entry with {} bytes", bytes.len());
    };
    let value = bytes.get(command.value_range.clone()).and_then(Content::decode);
    let value = value.map_or("an invalid value".to_string(), |value| value.excerpt());
    match command.id {
        Some(id) => format!("command with the id {id:?}, {value}"),
        None => format!("command, {value}"),
    }
}

fn write_snapshot<F: ReadFiles>(
    files: &F,
    name: &str,
    node_id: Option<NodeId>,
    out: &mut dyn io::Write,
) -> io::Result<()> {
    writeln!(out, "{name}")?;
    let opened = files.open(name).and_then(|file| Ok((read_head(files, &file)?, file)));
    let (head, file) = match opened {
        Ok(opened) => opened,
        Err(error) => return writeln!(out, "  cannot read it: {error}"),
    };
    let head = match SnapshotHead::decode(&head) {
        Ok(head) => head,
        Err(error) => return write_head_error(error, out),
    };
    let origin = match head.origin {
        Origin::Taken => "taken",
        Origin::Received => "received from a leader",
        Origin::Incoming => "not completely received",
    };
    let (index, term, length) = (head.id.index, head.id.term, head.id.length);
    writeln!(
        out,
        "  {origin} by log {}: up to entry {index} of term {term}, {length} bytes",
        head.node_id
    )?;
    match snapshots::load(files, name, file, node_id.unwrap_or(head.node_id)) {
        Ok(stored) => {
            let (members_index, members) =
                (stored.snapshot.members_index, &stored.snapshot.members);
            writeln!(out, "  members as of entry {members_index}: {}", members_text(members))
        }
        Err(error) => writeln!(out, "  {error}"),
    }
}

fn write_failed_start(error: &StorageError, out: &mut dyn io::Write) -> io::Result<bool> {
    writeln!(out, "a start would fail: {error}").map(|()| false)
}

/// Describes the result that a start of the node would have.
fn write_start_result<F: ReadFiles>(files: &F, out: &mut dyn io::Write) -> io::Result<bool> {
    let recovered = recovery::read_running(files).and_then(|recovered| {
        let manifest = recovered.as_ref().map(|recovered| &recovered.manifest);
        manifest.map_or(Ok(()), |manifest| node_file::check_contradiction(files, manifest))?;
        Ok(recovered)
    });
    let recovered = match recovered {
        Ok(Some(recovered)) => recovered,
        Ok(None) => return writeln!(out, "a start would create a new log").map(|()| true),
        Err(error) => return write_failed_start(&error, out),
    };
    let RecoveredDir { saved, orphans, messages, .. } = &recovered;
    let log = &saved.log;
    let entry = |index: Index, term: Term| format!("entry {index} of term {term}");
    writeln!(
        out,
        "a start would recover {}, the log after {} up to {}, {}",
        hard_text(&saved.hard),
        entry(log.base_index(), log.base_term()),
        entry(log.last_index(), log.last_term()),
        match &saved.snapshot {
            Some(snapshot) => {
                format!("the snapshot at {}", entry(snapshot.id.index, snapshot.id.term))
            }
            None => "no snapshot".to_string(),
        }
    )?;
    for orphan in orphans {
        writeln!(out, "it would remove {}: {}", orphan.name, orphan.reason)?;
    }
    for message in messages {
        writeln!(out, "{message}")?;
    }
    Ok(true)
}
