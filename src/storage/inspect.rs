//! Describes the files of a node as text, to find out why a node does not start.
//!
//! Only reads the files, and describes everything that can be read even if some of them are
//! damaged. A summary comes first. The last lines contain the result that a start of the node would
//! have.

use std::fmt::{Display, Write as _};
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::raft::{HardState, PersistedState};
use crate::types::encoding::content::Content;
use crate::types::ids::{Index, NodeId, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::LivenessEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{Member, MemberRole, Membership};
use crate::types::operation::Operation;
use crate::types::snapshot::Snapshot;

use super::error::StorageError;
use super::exported::{self, ExportStage};
use super::failed_commands::{self, FailedCommands};
use super::file_names::{self, NODE_FILE};
use super::format::{
    Contradiction, FormatError, Manifest, Origin, SegmentHead, SnapshotHead, decode_mark,
    frames_end, mark_positions,
};
use super::fs::{ReadFiles, read_whole};
use super::legacy::{self, migrate};
use super::os_fs::ReadOnlyDir;
use super::record::{EntriesChange, take_record};
use super::recovery::{self, Listing, RecoveredDir, list};
use super::segment::{FrameIter, LogFrame, frames_written, heads_from};
use super::snapshot_file::read_head;
use super::{node_file, obsolete, snapshots};

/// Describes the files in the directory of a node (`<data_dir>/<name>/`) as text. A summary
/// comes first. The details follow after an empty line: each file, each record
/// with its position, indexes, terms and votes, each snapshot, and any damage with its remedy.
/// Returns whether a node could start with the files. The result is also `false` if its last run has
/// failed at a command, until it starts again or you [`skip`](crate::skip) the command.
///
/// The text is meant for people and may change between versions. The function only reads and takes
/// no lock, so it can be used for damaged directories and for running nodes. The log of a running
/// node may seem to end with an unfinished write. If the node replaces its files faster than they
/// can be read, the result is `false`.
///
/// A node keeps the files `obsolete-*` of a former log until another log becomes obsolete. To inspect
/// them, move them to another directory and remove the prefix.
///
/// One kind of damage looks like an unfinished write: the last blocks of the log are lost, and the node
/// was killed or lost power within 50 ms after it wrote them. After a power failure, this can also
/// affect a node that was idle for less than a second. The node then lacks these entries. The other
/// nodes that acknowledged them still have them.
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

/// Writes a few lines about the directory of a node (`<data_dir>/<name>/`), and returns whether a
/// node could start with it. Like [`inspect`], but without the details.
///
/// ```text
/// node:      node0
/// can start: yes
/// term:      2, voted for node1
/// members:   node0 at 10.0.0.1:5565, voter
///            node1 at 10.0.0.2:5565, voter
///            node2 at 10.0.0.3:5565, learner
/// snapshot:  up to entry 200 of term 2, 5310 bytes
/// entries:   181 to 219 (39), the last one of term 2
/// ```
///
/// The members are the newest ones in the log, which may not be committed. If the node cannot start,
/// a line `problem:` contains the reason and the remedy.
///
/// # Errors
///
/// Returns an error if the directory cannot be read or `out` cannot be written.
///
/// ```no_run
/// let can_start = kontiki::inspect_summary("data/node0", &mut std::io::stdout())?;
/// # Ok::<(), std::io::Error>(())
/// ```
pub fn inspect_summary(dir: impl AsRef<Path>, out: &mut impl io::Write) -> io::Result<bool> {
    let dir = dir.as_ref();
    std::fs::read_dir(dir)?;
    let files = ReadOnlyDir(dir.to_path_buf());
    let start = Start::predict(&files)?;
    write_summary(&files, &start, out)?;
    Ok(start.succeeds())
}

/// The result that a start of the node would have.
#[derive(Default)]
struct Start {
    /// `None` if the start would not use the log in the files, or could not read it.
    recovered: Option<RecoveredDir>,
    /// Describes the start with an export, or with files that contain no usable log.
    note: Option<&'static str>,
    error: Option<StorageError>,
    commands: FailedCommands,
}

impl Start {
    fn succeeds(&self) -> bool {
        self.error.is_none() && self.commands.failure.is_none()
    }

    fn predict<F: ReadFiles>(files: &F) -> io::Result<Start> {
        let only = |note| Ok(Start { note: Some(note), ..Start::default() });
        if obsolete::has_marker(files)? {
            return only(
                "a start would complete the renames of an obsolete log, and create a new one",
            );
        }
        let note = match exported::stage(files) {
            Ok(Some(ExportStage::Intact(_))) => {
                Some("this is an export; a node replaces its ids before it uses it")
            }
            Ok(Some(ExportStage::Copied(_))) => {
                return only("a start would complete the replacement of this export");
            }
            Ok(None) => None,
            Err(error) => return Ok(Start { error: Some(error), ..Start::default() }),
        };
        match recovery::read_running(files, recovery::Loaded::NEWEST) {
            Ok(Some(recovered)) => {
                let checked = node_file::check_contradiction(files, &recovered.manifest)
                    .and_then(|()| FailedCommands::read(files, &recovered.saved));
                let start = Start { recovered: Some(recovered), note, ..Start::default() };
                Ok(match checked {
                    Ok(commands) => Start { commands, ..start },
                    Err(error) => Start { error: Some(error), ..start },
                })
            }
            Ok(None) => only("a start would create a new log"),
            Err(error) => Ok(Start { note, error: Some(error), ..Start::default() }),
        }
    }
}

/// Escapes control characters, so that stored text cannot forge lines or control the terminal.
fn printable(text: impl Display) -> String {
    let mut escaped = String::new();
    for character in text.to_string().chars() {
        match character.is_control() {
            true => escaped.extend(character.escape_default()),
            false => escaped.push(character),
        }
    }
    escaped
}

fn write_field(label: &str, text: impl Display, out: &mut dyn io::Write) -> io::Result<()> {
    writeln!(out, "{label:<10} {}", printable(text))
}

fn write_summary<F: ReadFiles>(
    files: &F,
    start: &Start,
    out: &mut dyn io::Write,
) -> io::Result<()> {
    let name = match &start.recovered {
        Some(recovered) => recovered.manifest.name.clone(),
        None => node_name(files),
    };
    write_field("node:", &name, out)?;
    let FailedCommands { failure, skipped } = &start.commands;
    let verdict = match (&start.error, failure) {
        (Some(_), _) => "no".to_string(),
        (None, Some((index, _))) => format!("only if it no longer fails at entry {index}"),
        (None, None) => "yes".to_string(),
    };
    write_field("can start:", verdict, out)?;
    if let Some(RecoveredDir { saved, messages, .. }) = &start.recovered {
        write_state(&name, saved, out)?;
        messages.iter().try_for_each(|message| write_field("at start:", message, out))?;
    }
    for (index, _) in skipped {
        write_field("at start:", format_args!("skips the command at entry {index}"), out)?;
    }
    if let Some((index, reason)) = failure {
        write_field(
            "problem:",
            format_args!("{reason}. {}", failed_commands::remedy(*index)),
            out,
        )?;
    }
    start.note.iter().try_for_each(|note| write_field("note:", note, out))?;
    start.error.iter().try_for_each(|error| write_field("problem:", error, out))
}

/// Returns the name of a node whose log cannot be read.
fn node_name<F: ReadFiles>(files: &F) -> String {
    match node_file::read(files, None) {
        Ok(manifest) => manifest.name,
        Err(StorageError::Io { source, .. }) if source.kind() != io::ErrorKind::NotFound => {
            format!("unknown: {source}")
        }
        Err(_) => migrate::node_name(files).unwrap_or_else(|| "unknown".to_string()),
    }
}

/// Writes the part of the summary that describes a recovered log.
fn write_state(name: &str, saved: &PersistedState, out: &mut dyn io::Write) -> io::Result<()> {
    let PersistedState { node_id, hard, snapshot, log } = saved;
    let membership = saved.members().map(|(_, membership)| membership);
    let name_of = |id| {
        let member = membership?.member(id).map(|member| member.name.clone());
        member.or(membership?.former(id).map(|former| format!("the former member {}", former.name)))
    };
    let vote = match hard.voted_for {
        Some(id) if id == *node_id => format!("voted for {name}"),
        Some(id) => format!("voted for {}", name_of(id).as_deref().unwrap_or("an unknown node")),
        None => "no vote".to_string(),
    };
    write_field("term:", format_args!("{}, {vote}", hard.term), out)?;
    let members = membership.map_or(&[][..], |membership| &membership.members);
    if members.is_empty() {
        write_field("members:", "none yet", out)?;
    }
    for (position, Member { name, address, role, .. }) in members.iter().enumerate() {
        let label = if position == 0 { "members:" } else { "" };
        write_field(label, format_args!("{name} at {address}, {}", role_text(*role)), out)?;
    }
    let snapshot = snapshot.as_ref().map_or("none".to_string(), |Snapshot { id, .. }| {
        format!("up to entry {} of term {}, {} bytes", id.index, id.term, id.length)
    });
    write_field("snapshot:", snapshot, out)?;
    let (base, last, term) = (log.base_index(), log.last_index(), log.last_term());
    let entries = match last.0 - base.0 {
        0 => "none".to_string(),
        count => format!("{} to {last} ({count}), the last one of term {term}", base.next()),
    };
    write_field("entries:", entries, out)?;
    if membership.is_some_and(|membership| membership.was_removed(*node_id)) {
        write_field("note:", "this node was removed from the cluster, or replaced", out)?;
    }
    Ok(())
}

pub(crate) fn describe_files<F: ReadFiles>(files: &F, out: &mut dyn io::Write) -> io::Result<bool> {
    let start = Start::predict(files)?;
    write_summary(files, &start, out)?;
    writeln!(out)?;
    let listing = match list(files) {
        Ok(listing) => listing,
        Err(StorageError::Io { source, .. }) => return Err(source),
        Err(error) => return writeln!(out, "{}", printable(error)).map(|()| false),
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
            "{name}\n  is a spare, or was not completely written; the next start removes it, unless it is a \
             snapshot that the leader was sending"
        )?;
    }
    write_start_result(&start, out)?;
    Ok(start.succeeds())
}

fn write_head_error(error: FormatError, out: &mut dyn io::Write) -> io::Result<()> {
    match error {
        FormatError::Version(version) if legacy::is_convertible(version) => {
            writeln!(out, "  format version {version}, that of the first release")
        }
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
                let leader = printable(leader);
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

fn role_text(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::PromotingLearner => "learner, joining",
        MemberRole::Learner => "learner",
    }
}

fn members_text(members: &Membership) -> String {
    let member_text = |member: &Member| {
        let kind = role_text(member.role);
        let log = match member.node_id {
            Some(node_id) => format!("log {node_id}"),
            None => "no log yet".to_string(),
        };
        format!("{} ({kind} at {}, {log})", member.name, member.address)
    };
    let members: Vec<String> = members.members.iter().map(member_text).collect();
    printable(members.join(", "))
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
    let SegmentHead { node_id, number, len, previous_end: before, checkpoint, .. } = &head;
    writeln!(
        out,
        "  segment {number} of log {node_id}, created with {len} bytes after entry {} of \
         term {}, {}; the previous segment ends at byte {}",
        checkpoint.last_index,
        checkpoint.last_term,
        hard_text(&checkpoint.hard),
        before.at
    )?;
    // A finished segment may be truncated, and then has no second mark.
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
    let written = frames_written(bytes, head.salt());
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
            let (cluster, level) = (members.cluster, members.versions.features);
            format!(
                "members of cluster {cluster} at feature level {level}: {}",
                members_text(members)
            )
        }
        Payload::Client(bytes) => client_entry_text(bytes),
        Payload::Internal(InternalEntry::Liveness(LivenessEntry { instance, up, .. })) => {
            format!("{} is {}", instance.node_id, if *up { "up" } else { "down" })
        }
        Payload::Internal(InternalEntry::Tagged(up)) => {
            format!("{} is up, with the tags {:?}", up.0.instance.node_id, up.1)
        }
        Payload::Internal(InternalEntry::Tick(time_us)) => {
            format!("tick at {:?}", Duration::from_micros(*time_us))
        }
        Payload::Internal(InternalEntry::Restored(unix_time_us)) => {
            format!("cluster restored at Unix time {:?}", Duration::from_micros(*unix_time_us))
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

fn write_start_result(start: &Start, out: &mut dyn io::Write) -> io::Result<()> {
    if let Some(note) = start.note {
        writeln!(out, "{note}")?;
    }
    if let Some(error) = &start.error {
        return writeln!(out, "a start would fail: {}", printable(error));
    }
    let Some(RecoveredDir { saved, orphans, messages, .. }) = &start.recovered else {
        return Ok(());
    };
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
        writeln!(out, "{}", printable(message))?;
    }
    Ok(())
}
