//! Encodes and decodes the replicated state, which replaces the log in a snapshot (Raft §7).
//! Sessions, request ids and clients are included. Without them, commands that are repeated after a
//! snapshot would be applied again (thesis §6.3). The state machine encodes its own state
//! (`state_view`), or stores it itself (`persist`).
//!
//! `n` is a varint (`encoding::reader`). A digit is the size of a field in bytes; numbers are
//! little endian.
//!
//! ```text
//!   1 version  11 if an id is a hash, and otherwise 10. `legacy` lists the fields that the versions 7 to 9 lack
//!   n applied, n its term, n program version, n cluster time in microseconds
//!   n client entries, n number of the last one that was skipped (0: none)
//!   n index of the comparison in which the state has diverged (0: none)
//!   newest     n index (0: no command yet, and no further fields), n term, n program version,
//!              n length (0: no id), id, n length, value
//!   values     n number of the first, n count of numbers, then the values and gaps in order:
//!              a value   n length (never 0), value
//!              a gap     0, n count of removed values (never 0). No gap follows another one
//!   sessions   n count, then each session ordered by id:
//!              n id, 8 node_id, 8 boot_id, n last client entry that used it, n floor,
//!              n slots, then for each slot from the floor on: 0 if it is free, or a reply
//!   clients    1 whether they follow:
//!              n first entry that used the table, n last entry of all
//!              forgotten clients (0: none), n count, then each client ordered by id:
//!              8 id, n last sequence number, n its entry, n count of replies,
//!              then for each one in order: n sequence number, reply
//!   ids        n number of the first, n count, then each id in log order:
//!              0, 0, hash in 16 bytes, reply, `fingerprint`. Older ids may precede these:
//!              n length, id, reply. Or with a fingerprint: 0, n length, id, reply, `fingerprint`
//!   1 machine  1 if the node has a state machine. Its state is stored separately
//!
//!   reply      n index (never 0), n term, n value
//!   value      0  Null
//!              1  not kept
//!              2^64 - 1  only in a session: refused, this entry has the id
//!              otherwise its number plus 1. Values below the first were dropped
//!                 to stay within the size limit
//! ```
//!
//! Values are JSON text or any bytes (`encoding::content`). The values of replies can also be errors
//! (`value_cache`).
//!
//! Except for `StateFaults`, a snapshot contains no data that is local to a node. Each state has
//! exactly one encoding.
//! Nodes in the same state produce the same bytes if their state machines encode the state and the
//! replies identically. The protocol does not depend on this.
//!
//! Derived data is not stored, for example the number of holders of a value and the total sizes.
//! The decoder refuses every state that no log can produce, so a decoded state never violates an
//! assertion later. The limits are constants of the format and are not stored either.

use bytes::Bytes;

use crate::api::entry::Entry;
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};
use crate::types::encoding::{DecodeError, content};
use crate::types::ids::{Index, Term};
use crate::types::operation::MAX_ID_BYTES;

use super::clients::Clients;
use super::corrupt_snapshot::{CorruptSnapshot, ensure};
use super::request_ids::RequestIds;
use super::sessions::Sessions;
use super::value_cache::ValueCache;
use super::{AgreedState, ReplyLimits, legacy};

const VERSION: u8 = 11;
/// Nodes below feature level 6 can read it.
const VERSION_WITHOUT_HASHES: u8 = 10;

/// Higher than the index of any real log. Calculations with smaller numbers cannot overflow.
const MAX_INDEX: u64 = 1 << 62;

/// Decodes the replicated state. Also returns whether there is a state machine.
pub(super) fn decode(
    bytes: &[u8],
    limits: &ReplyLimits,
) -> Result<(AgreedState, bool), CorruptSnapshot> {
    let mut reader = Reader::over(bytes);
    let state = take_state(&mut reader, limits)?;
    let has_machine = reader.flag()?;
    reader.finish()?;
    Ok((state, has_machine))
}

/// Returns the approximate number of bytes before the ids, to allocate their buffer once.
fn size_bytes(state: &AgreedState) -> usize {
    let newest =
        state.newest.as_ref().map_or(0, |entry| entry.encoded_value().len() + MAX_ID_BYTES);
    let tables = state.sessions.size_bytes() + state.clients.size_bytes();
    128 + newest + state.values.size_bytes() + tables
}

/// Encodes the replicated state. The pieces with the ids are shared with it.
pub(super) fn encode(state: &AgreedState, has_machine: bool) -> Vec<Bytes> {
    let mut head = Vec::with_capacity(size_bytes(state));
    let out = &mut head;
    let AgreedState {
        applied,
        term,
        program_version,
        time_us,
        client_entries,
        faults,
        newest,
        sessions,
        ids,
        clients,
        values,
    } = state;
    out.push(if ids.has_hashes() { VERSION } else { VERSION_WITHOUT_HASHES });
    let program_version = u64::from(*program_version);
    let diverged_at = faults.diverged_at.unwrap_or_default();
    for number in [
        applied.0,
        term.0,
        program_version,
        *time_us,
        *client_entries,
        faults.skipped_until,
        diverged_at.0,
    ] {
        put_varint(out, number);
    }
    put_newest(newest.as_ref(), out);
    values.encode(out);
    sessions.encode(out);
    out.push(u8::from(clients.is_used()));
    clients.encode(out);
    let mut pieces = ids.encode(out);
    pieces.insert(0, head.into());
    pieces.push(vec![u8::from(has_machine)].into());
    pieces
}

pub(super) fn take_state(
    reader: &mut Reader<'_>,
    limits: &ReplyLimits,
) -> Result<AgreedState, CorruptSnapshot> {
    let version = reader.u8()?;
    if !(legacy::OLDEST_STATE_VERSION..=VERSION).contains(&version) {
        return Err(DecodeError::Version.into());
    }
    let mut state = AgreedState::new(limits);
    state.applied = Index(reader.varint()?);
    state.term = Term(reader.varint()?);
    state.program_version = take_program_version(reader)?;
    state.time_us = reader.varint()?;
    state.client_entries = reader.varint()?;
    state.faults.skipped_until = reader.varint()?;
    if legacy::stores_divergence(version) {
        state.faults.diverged_at = Some(Index(reader.varint()?)).filter(|index| index.0 > 0);
    }
    let AgreedState { applied, term, client_entries, faults, .. } = state;
    let is_valid = applied.0 < MAX_INDEX
        && client_entries <= applied.0
        && faults.skipped_until <= client_entries
        && faults.diverged_at.is_none_or(|index| index <= applied)
        && (applied.0 > 0 || term.0 == 0);
    ensure(is_valid, || {
        format!(
            "{client_entries} client entries up to entry {applied} of term {term}, with {faults:?}"
        )
    })?;
    state.newest = take_newest(reader, applied, term)?;
    // All replies refer to values, so the values come first.
    state.values = ValueCache::decode(reader, client_entries, limits.max_kept_bytes)?;
    state.sessions = Sessions::decode(reader, &mut state, limits)?;
    let has_clients = match legacy::implied_clients_flag(version) {
        Some(flag) => flag,
        None => reader.flag()?,
    };
    if has_clients {
        state.clients = Clients::decode(reader, &mut state, limits)?;
    }
    state.ids = RequestIds::decode(reader, &mut state, limits.max_ids)?;
    ensure(state.ids.has_hashes() == (version == VERSION), || {
        format!("the ids do not have the format of version {version}")
    })?;
    state.values.check_holders()?;
    Ok(state)
}

/// Encodes the newest command without its session and sequence number, which `Entry` does not
/// contain.
fn put_newest(newest: Option<&Entry>, out: &mut Vec<u8>) {
    let Some(entry) = newest else {
        return put_varint(out, 0);
    };
    put_varint(out, entry.index);
    put_varint(out, entry.term);
    put_varint(out, entry.program_version().into());
    put_bytes(entry.id().unwrap_or_default().as_bytes(), out);
    put_bytes(entry.encoded_value(), out);
}

fn take_program_version(reader: &mut Reader<'_>) -> Result<u32, CorruptSnapshot> {
    Ok(u32::try_from(reader.varint()?).map_err(|_| DecodeError::Malformed)?)
}

fn take_newest(
    reader: &mut Reader<'_>,
    applied: Index,
    applied_term: Term,
) -> Result<Option<Entry>, CorruptSnapshot> {
    let index = reader.varint()?;
    if index == 0 {
        return Ok(None);
    }
    let term = reader.varint()?;
    let program_version = take_program_version(reader)?;
    let id = reader.text()?;
    let value_length = reader.length()?;
    let value = reader.take(value_length)?;
    let is_valid = index <= applied.0
        && term <= applied_term.0
        && id.len() <= MAX_ID_BYTES
        && content::is_valid(value);
    ensure(is_valid, || {
        let (id, value) = (id.len(), value.len());
        format!(
            "the newest command is entry {index} of term {term}, \
             with an id of {id} bytes and a value of {value} bytes"
        )
    })?;
    let payload = Bytes::from([id.as_bytes(), value].concat());
    let (id, value) = (0..id.len(), id.len()..payload.len());
    let entry = Entry::from_parts(index, term, payload, id, value);
    Ok(Some(entry.with_program_version(program_version)))
}
