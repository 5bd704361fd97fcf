//! Converts the replicated state of version 1 to version 7 (`rsm::snapshot`). `n` is a varint.
//!
//! ```text
//!   1 version (1)
//!   n applied, n its term, n client entries, n client entries that could not be decoded
//!   newest     n index (0: no command yet, and no further fields), n term,
//!              n length (0: no id), id, n length, JSON
//!   values     n number of the first, n count, then each: n length (0: removed), JSON
//!   sessions   n count, then each session ordered by id:
//!              n id, 8 node_id, 8 boot_id, n last client entry that used it, n floor,
//!              n slots, then for each slot from the floor on: 0 if it is free, or a reply
//!   ids        n number of the first, n count, then each id in log order:
//!              n length, id, n number of its client entry, reply
//!   1 machine  1 if the node has a state machine. Its state follows, up to the end
//!
//!   reply      n index (never 0), n term, n value
//!   value      0 Null, 1 not kept, otherwise its number plus 1
//! ```
//!
//! # Request ids
//!
//! The first release forgot an id after 131,072 further *client entries*. The current one forgets it
//! after as many further *ids*, which can be much later. The nodes of a cluster have snapshots of
//! different entries. If each node kept the ids of its snapshot, one node could apply a command that
//! another one skips as a duplicate.
//!
//! So each node keeps exactly the ids that the first release would know at the end of its log
//! (`expire_ids`). Nodes with the same client entries then know the same ids.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::raft::log::Log;
use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::{take_operation, take_term};
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};
use crate::types::ids::{Index, Term};
use crate::types::log_entry::Payload;
use crate::types::operation::Operation;

use super::record::check_index;

const OLD_VERSION: u8 = 1;
const NEW_VERSION: u8 = 7;
/// Number of client entries after which the first release forgot a request id.
const ID_SPAN: u64 = 131_072;

pub(super) struct OldState {
    /// The last entry that was applied.
    pub(super) at: (Index, Term),
    client_entries: u64,
    newest: Option<NewestCommand>,
    /// The number of the first of `values`.
    first_value: u64,
    /// A value that was removed is empty.
    values: Vec<Bytes>,
    /// Their encoding has not changed.
    sessions: Bytes,
    /// The field `value` of each reply in `sessions`.
    session_values: Vec<u64>,
    ids: Vec<RequestId>,
    /// The state of the user's state machine.
    pub(super) machine: Option<Bytes>,
}

struct NewestCommand {
    index: u64,
    term: u64,
    id: Bytes,
    value: Bytes,
}

struct RequestId {
    id: Bytes,
    /// The number of its client entry, from 1.
    client_entry: u64,
    reply: OldReply,
}

#[derive(Clone, Copy)]
struct OldReply {
    index: u64,
    term: u64,
    value: u64,
}

impl OldState {
    /// Decodes the fields. The decoder of the new format checks whether they fit together.
    pub(super) fn take(reader: &mut Reader<'_>) -> Result<OldState, DecodeError> {
        if reader.u8()? != OLD_VERSION {
            return Err(DecodeError::Version);
        }
        let at = (Index(reader.varint()?), take_term(reader)?);
        let client_entries = check_index(reader.varint()?)?.0;
        let _undecodable_entries = reader.varint()?;
        let newest = take_newest(reader)?;
        let first_value = check_index(reader.varint()?)?.0;
        let count = reader.count(usize::MAX)?;
        let values = (0..count).map(|_| take_operation(reader)).collect::<Result<_, _>>()?;

        let rest = reader.take_shared(reader.left())?;
        let mut reader = Reader::shared(&rest);
        let session_values = take_sessions(&mut reader)?;
        let sessions = rest.slice(..rest.len() - reader.left());
        let _first_id = reader.varint()?;
        let count = reader.count(ID_SPAN as usize)?;
        let ids = (0..count).map(|_| take_id(&mut reader)).collect::<Result<_, _>>()?;
        let machine = if reader.flag()? { Some(reader.take_shared(reader.left())?) } else { None };
        reader.finish()?;
        Ok(OldState {
            at,
            client_entries,
            newest,
            first_value,
            values,
            sessions,
            session_values,
            ids,
            machine,
        })
    }

    /// Encodes the state in the new format, without that of the user's state machine.
    pub(super) fn put(&self, has_machine: bool, out: &mut Vec<u8>) {
        let (program_version, time_us, skipped_until) = (0, 0, 0);
        let (index, term) = self.at;
        out.push(NEW_VERSION);
        put_varints(&[index.0, term.0, program_version, time_us], out);
        put_varints(&[self.client_entries, skipped_until], out);
        match &self.newest {
            Some(NewestCommand { index, term, id, value }) => {
                put_varints(&[*index, *term, program_version], out);
                put_bytes(id, out);
                put_bytes(value, out);
            }
            None => put_varint(out, 0),
        }
        self.put_values(out);
        out.extend_from_slice(&self.sessions);
        // The ids are numbered from 0 again. A higher number would mean that the table is full.
        put_varints(&[0, self.ids.len() as u64], out);
        for RequestId { id, reply, .. } in &self.ids {
            put_bytes(id, out);
            put_varints(&[reply.index, reply.term, reply.value], out);
        }
        out.push(has_machine.into());
    }

    /// Encodes the values that a session or an id refers to. All others become gaps.
    fn put_values(&self, out: &mut Vec<u8>) {
        let of_ids = self.ids.iter().map(|id| id.reply.value);
        let held: BTreeSet<u64> = of_ids.chain(self.session_values.iter().copied()).collect();
        let numbered = (self.first_value..).zip(&self.values);
        let mut kept = numbered.filter(|(number, _)| held.contains(&(number + 1))).peekable();
        let end = self.first_value + self.values.len() as u64;
        let mut next = kept.peek().map_or(end, |(number, _)| *number);
        put_varints(&[next, end - next], out);
        for (number, value) in kept {
            put_gap(number - next, out);
            put_bytes(value, out);
            next = number + 1;
        }
        put_gap(end - next, out);
    }
}

fn put_varints(numbers: &[u64], out: &mut Vec<u8>) {
    numbers.iter().for_each(|number| put_varint(out, *number));
}

fn put_gap(count: u64, out: &mut Vec<u8>) {
    if count > 0 {
        put_varints(&[0, count], out);
    }
}

fn take_newest(reader: &mut Reader<'_>) -> Result<Option<NewestCommand>, DecodeError> {
    let index @ 1.. = reader.varint()? else { return Ok(None) };
    let (term, id, value) = (reader.varint()?, take_operation(reader)?, take_operation(reader)?);
    Ok(Some(NewestCommand { index, term, id, value }))
}

/// Skips the sessions, and returns the field `value` of their replies.
fn take_sessions(reader: &mut Reader<'_>) -> Result<Vec<u64>, DecodeError> {
    let mut values = Vec::new();
    for _ in 0..reader.count(usize::MAX)? {
        let (_id, _instance) = (reader.varint()?, reader.take(16)?);
        let (_last_used, _floor) = (reader.varint()?, reader.varint()?);
        for _ in 0..reader.count(usize::MAX)? {
            values.extend(take_reply(reader)?.map(|reply| reply.value));
        }
    }
    Ok(values)
}

fn take_id(reader: &mut Reader<'_>) -> Result<RequestId, DecodeError> {
    let (id, client_entry) = (take_operation(reader)?, reader.varint()?);
    Ok(RequestId { id, client_entry, reply: take_reply(reader)?.ok_or(DecodeError::Malformed)? })
}

/// Returns `None` for a free slot.
fn take_reply(reader: &mut Reader<'_>) -> Result<Option<OldReply>, DecodeError> {
    let index @ 1.. = reader.varint()? else { return Ok(None) };
    Ok(Some(OldReply { index, term: reader.varint()?, value: reader.varint()? }))
}

/// Whether a current node applies the same commands of a log as the first release did.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum IdCheck {
    Same,
    /// This entry has a request id that has expired by the end of the log.
    NeedsExpiredId(Index),
}

/// Removes the ids from the state that the first release would have forgotten at the end of the log.
/// `log` contains the entries after the state.
pub(super) fn expire_ids(mut state: Option<&mut OldState>, log: &Log) -> IdCheck {
    let client_entries = || {
        log.from(log.base_index().next()).filter_map(|(index, entry)| match &entry.payload {
            Payload::Client(bytes) => Some((index, bytes)),
            Payload::Internal(_) => None,
        })
    };
    let before = state.as_ref().map_or(0, |state| state.client_entries);
    let last_expired = (before + client_entries().count() as u64).saturating_sub(ID_SPAN);
    let ids = state.iter_mut().map(|state| &mut state.ids);
    let expired = ids.flat_map(|ids| ids.extract_if(.., |id| id.client_entry <= last_expired));
    let expired: BTreeSet<Bytes> = expired.map(|id| id.id).collect();
    for (number, (index, bytes)) in (before + 1..).zip(client_entries()) {
        if let Some(Operation::Command(command)) = Operation::decode(bytes)
            && let Some(id) = command.id
            && (number <= last_expired || expired.contains(id.as_bytes()))
        {
            return IdCheck::NeedsExpiredId(index);
        }
    }
    IdCheck::Same
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rsm::ReplicatedState;
    use crate::types::ids::NodeInstance;
    use crate::types::log_entry::LogEntry;
    use crate::types::operation::renew;

    /// Returns a state after `ID_SPAN` client entries. The first three had the ids `a`, `b` and `c`.
    /// A session also holds the value of `a`.
    fn state() -> OldState {
        let mut bytes = vec![OLD_VERSION];
        put_varints(&[ID_SPAN + 5, 1, ID_SPAN, 0], &mut bytes);
        bytes.extend([8, 1, 1, b'c', 1, b'0']);
        bytes.extend([1, 3, 1, b'7', 1, b'8', 1, b'9']);
        bytes.extend([&[1, 2][..], &[1; 16], &[1, 0, 1, 6, 1, 2]].concat());
        bytes.extend([0, 3, 1, b'a', 1, 6, 1, 2, 1, b'b', 2, 7, 1, 3, 1, b'c', 3, 8, 1, 4, 0]);
        OldState::take(&mut Reader::over(&bytes)).unwrap()
    }

    fn log(base: Index, operations: impl IntoIterator<Item = Bytes>) -> Log {
        let mut log = Log::with_base(base, Term(1));
        for bytes in operations {
            log.append(LogEntry { term: Term(1), payload: Payload::Client(bytes) });
        }
        log
    }

    fn command(id: u8) -> Bytes {
        Bytes::from(vec![3, 2, 1, 0, 1, id, b'0'])
    }

    #[test]
    fn ids_that_expire_before_the_end_of_the_log_are_removed() {
        for count in 0..=4 {
            let mut state = state();
            let log = log(state.at.0, vec![renew(Index(2), 0); count]);
            assert_eq!(expire_ids(Some(&mut state), &log), IdCheck::Same);
            let mut bytes = Vec::new();
            state.put(false, &mut bytes);
            let mut restored = ReplicatedState::new("a", NodeInstance::ANYONE, None, Vec::new());
            restored.restore(&bytes, None, &mut Vec::new()).unwrap();
            let known = ["a", "b", "c"].map(|id| restored.lookup(id).is_ok());
            assert_eq!(known, [count < 1, count < 2, count < 3], "after {count} entries");
        }
    }

    /// Without the id, the node would apply this duplicate.
    #[test]
    fn a_log_that_repeats_an_expiring_id_is_refused() {
        let base = state().at.0;
        let check = |id| expire_ids(Some(&mut state()), &log(base, [command(id)]));
        assert_eq!(check(b'a'), IdCheck::NeedsExpiredId(base.next()));
        assert_eq!(check(b'b'), IdCheck::Same);
    }

    /// The node would remember an id that nodes with a snapshot have forgotten.
    #[test]
    fn a_log_that_outlives_one_of_its_ids_is_refused() {
        let check = |later: u64| {
            let later = vec![renew(Index(2), 0); later as usize];
            expire_ids(None, &log(Index(0), [command(b'a')].into_iter().chain(later)))
        };
        assert_eq!(check(ID_SPAN - 1), IdCheck::Same);
        assert_eq!(check(ID_SPAN), IdCheck::NeedsExpiredId(Index(1)));
    }
}
