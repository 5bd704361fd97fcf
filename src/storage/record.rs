//! Encodes and decodes the records of the WAL.
//!
//! `n` is a varint (`encoding::reader`), and a number is the length of a field in bytes.
//!
//! ```text
//!   record     1 fields that follow, in this order: bit 0 hard, bit 1 install, bit 2 change
//!   hard       n term, 8 cluster or 0, 8 node_id that received the vote or 0
//!   install    the log is replaced by this snapshot, which is stored in a file:
//!              n index, n term, n length, 4 checksum
//!   change     the log is truncated after this entry: n index, n term
//!              n count, entries to append (`encoding::entry`)
//! ```

use crate::raft::{HardState, WriteBatch};
use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::{put_entries, take_entries, take_term};
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::encoding::snapshot::{put_snapshot_meta, take_snapshot_meta};
use crate::types::ids::{Index, Term};
use crate::types::log_entry::LogEntry;
use crate::types::snapshot::SnapshotMeta;

use super::format::{decode_hard_state, encode_cluster, encode_vote};

const HAS_HARD: u8 = 0b001;
const HAS_INSTALL: u8 = 0b010;
const HAS_CHANGE: u8 = 0b100;

/// A decoded record. `install` is applied before `change`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WalRecord {
    /// The new hard state.
    pub(crate) hard: Option<HardState>,
    /// The snapshot that replaces the log.
    pub(crate) install: Option<SnapshotMeta>,
    pub(crate) change: Option<EntriesChange>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntriesChange {
    /// The log is truncated after this entry.
    pub(crate) prev_index: Index,
    pub(crate) prev_term: Term,
    pub(crate) entries: Vec<LogEntry>,
}

/// Encodes a record. `prev` is the index and the term of the entry after which the record changes
/// the log, or `None` if it does not change the entries.
pub(super) fn put_record(record: &WriteBatch, prev: Option<(Index, Term)>, out: &mut Vec<u8>) {
    let mut flags = 0;
    if record.hard.is_some() {
        flags |= HAS_HARD;
    }
    if record.install.is_some() {
        flags |= HAS_INSTALL;
    }
    if prev.is_some() {
        flags |= HAS_CHANGE;
    }
    out.push(flags);
    if let Some(hard) = &record.hard {
        put_varint(out, hard.term.0);
        out.extend_from_slice(&encode_cluster(hard).to_le_bytes());
        out.extend_from_slice(&encode_vote(hard).to_le_bytes());
    }
    if let Some(snapshot) = &record.install {
        put_snapshot_meta(&snapshot.id, out);
    }
    if let Some((prev_index, prev_term)) = prev {
        for number in [prev_index.0, prev_term.0, record.entries.len() as u64] {
            put_varint(out, number);
        }
        put_entries(&record.entries, prev_term, out);
    }
}

pub(super) fn take_record(payload: &[u8]) -> Result<WalRecord, DecodeError> {
    let mut reader = Reader::over(payload);
    let flags = reader.u8()?;
    if flags & !(HAS_HARD | HAS_INSTALL | HAS_CHANGE) != 0 {
        return Err(DecodeError::Malformed);
    }
    let is_set = |flag: u8| flags & flag != 0;
    let hard = if is_set(HAS_HARD) { Some(take_hard(&mut reader)?) } else { None };
    let install = if is_set(HAS_INSTALL) { Some(take_snapshot_meta(&mut reader)?) } else { None };
    let change = if is_set(HAS_CHANGE) { Some(take_change(&mut reader)?) } else { None };
    reader.finish()?;
    Ok(WalRecord { hard, install, change })
}

fn take_hard(reader: &mut Reader<'_>) -> Result<HardState, DecodeError> {
    let term = take_term(reader)?;
    let (cluster, vote) = (reader.u64()?, reader.u64()?);
    Ok(decode_hard_state(vote, cluster, term))
}

fn take_change(reader: &mut Reader<'_>) -> Result<EntriesChange, DecodeError> {
    let (prev_index, prev_term) = (Index(reader.varint()?), take_term(reader)?);
    // An entry takes at least one byte, so `count` cannot exceed the number of remaining bytes.
    let entries = take_entries(reader, usize::MAX, prev_term)?;
    Ok(EntriesChange { prev_index, prev_term, entries })
}
