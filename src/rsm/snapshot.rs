//! Encodes and decodes the replicated state, which replaces the log in a snapshot (Raft §7).
//! Sessions and request ids are included. Without them, commands that are repeated after a snapshot
//! would be applied again (thesis §6.3). The state machine encodes its own state (`state_view`), or
//! stores it itself (`persist`).
//!
//! `n` is a varint (`encoding::reader`). A digit is the size of a field in bytes; numbers are
//! little endian.
//!
//! ```text
//!   1 version (8 if the state has diverged or the ids use their spare room, otherwise 7)
//!   n applied, n its term, n program version, n cluster time in microseconds
//!   n client entries, n number of the last one that was skipped (0: none)
//!   only in version 8: n index of the comparison in which the state has diverged (0: none)
//!   newest     n index (0: no command yet, and no further fields), n term, n program version,
//!              n length (0: no id), id, n length, value
//!   values     n number of the first, n count of numbers, then the values and gaps in order:
//!              a value   n length (never 0), value
//!              a gap     0, n count of removed values (never 0). No gap follows another one
//!   sessions   n count, then each session ordered by id:
//!              n id, 8 node_id, 8 boot_id, n last client entry that used it, n floor,
//!              n slots, then for each slot from the floor on: 0 if it is free, or a reply
//!   ids        n number of the first, n count, then each id in log order:
//!              n length, id, reply
//!   1 machine  1 if the node has a state machine. Its state is stored separately
//!
//!   reply      n index (never 0), n term, n value
//!   value      0  Null
//!              1  not kept
//!              otherwise its number plus 1. Values below the first were dropped
//!                 to stay within the size limit
//! ```
//!
//! Values are JSON text or any bytes (`encoding::content`). The values of replies can also be errors
//! (`value_cache`).
//!
//! Version 6 can still be read. It has no gaps, but a 0 for each removed value.
//!
//! Except for `StateFaults`, a snapshot contains no data that is local to a node. Each state has
//! exactly one encoding.
//! Nodes in the same state produce the same bytes if their state machines encode the state and the
//! replies identically. The protocol does not depend on this.
//!
//! Derived data is not stored, for example the number of holders of a value and the total sizes.
//! The decoder refuses every state that no log can produce, so a decoded state never violates an
//! assertion later. The limits are constants of the format and are not stored either.

use std::io;
use std::num::NonZeroU64;

use bytes::Bytes;
use log::Level;

use crate::api::callback_guard::Callback;
use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::program_log::{self, Fields};
use crate::api::state_machine::StateView;
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};
use crate::types::encoding::state::at_feature_level;
use crate::types::encoding::{DecodeError, content};
use crate::types::ids::{Index, Term};
use crate::types::membership::versions::FEATURE_LEVEL;
use crate::types::operation::MAX_ID_BYTES;

use super::corrupt_snapshot::{CorruptSnapshot, ensure};
use super::machine_digest::MachineDigest;
use super::request_ids::RequestIds;
use super::sessions::Sessions;
use super::value_cache::{ValueCache, ValueRef};
use super::{AgreedState, CachedReply, ReplicatedState, ReplyLimits, SessionOutcome};

const VERSION: u8 = 8;
/// The version of all states that feature level 1 can produce.
const VERSION_OF_LEVEL_1: u8 = 7;
/// The oldest version that can be read.
const VERSION_WITHOUT_GAPS: u8 = 6;

/// Higher than the index of any real log. Calculations with smaller numbers cannot overflow.
const MAX_INDEX: u64 = 1 << 62;

const SNAPSHOT_WITHOUT_MACHINE: &str = "the snapshot comes from a node without a state \
     machine, but this node has one: all nodes must use the same state machine";
const NODE_WITHOUT_MACHINE: &str = "the snapshot comes from a node with a state machine, \
     but this node has none: all nodes must use the same state machine";

fn lost_machine_state(applied: u64) -> String {
    format!(
        "the state machine has stored its state itself, but now has only the entries up to \
         {applied}. Restore its storage. If other members have the whole state, you can instead \
         move the directory of this node away: it then returns as a new member"
    )
}

impl ReplicatedState {
    /// Appends a snapshot of the current state to `out`, without that of the state machine.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.state.size_bytes());
        self.state.encode(out);
        out.push(u8::from(self.state_machine.is_some()));
    }

    /// Returns a view of the current state of the state machine, if there is one. It can be written
    /// while further entries are applied.
    ///
    /// Fails if the state machine returns an error, or if it has its own persistent storage and is
    /// still ahead of the replicated state after a restart. A node that restored such a snapshot
    /// would apply the additional entries twice.
    pub fn state_view(&self, feature_level: u32) -> Result<Option<StateView>, BoxError> {
        let Some(machine) = &self.state_machine else { return Ok(None) };
        self.check_machine_index()?;
        let _call = self.callback_monitor.enter(Callback::Snapshot, self.state.applied.0);
        let view = at_feature_level(feature_level, || machine.state_view())?;
        Ok(Some(Box::new(move |out| at_feature_level(feature_level, || view(out)))))
    }

    /// Returns the digest of the state machine, or the view to hash. Returns `None` if there is no
    /// state machine, or if it is ahead of the replicated state.
    pub fn machine_digest(&mut self) -> Result<Option<MachineDigest>, BoxError> {
        let machine = self.state_machine.as_ref().filter(|_| self.check_machine_index().is_ok());
        let Some(machine) = machine else { return Ok(None) };
        let call = self.callback_monitor.enter(Callback::Digest, self.state.applied.0);
        if let Some(digest) = machine.digest() {
            return Ok(Some(MachineDigest::Ready(digest)));
        }
        drop(call);
        // The view may be a read transaction that sees only the stored state.
        self.persist()?;
        Ok(self.state_view(FEATURE_LEVEL)?.map(MachineDigest::OfView))
    }

    /// Records that a snapshot of the current state has started, or was restored.
    pub fn on_snapshot(&mut self) {
        self.unsaved_skip = None;
        self.last_snapshot = (self.state.applied, self.state.faults);
    }

    /// Lets the state machine store its state itself. Returns whether it did. Fails for the same
    /// reasons as `state_view`.
    pub fn persist(&mut self) -> Result<bool, BoxError> {
        self.check_machine_index()?;
        let Some(machine) = &mut self.state_machine else { return Ok(false) };
        let applied = self.state.applied.0;
        let _call = self.callback_monitor.enter(Callback::Persist, applied);
        if !machine.persist(applied)? {
            return Ok(false);
        }
        // Without the index, the stored state cannot replace the log.
        let stored = machine.applied();
        if stored < applied && !std::mem::replace(&mut self.has_warned_of_persist, true) {
            program_log::write(
                Level::Warn,
                &self.node_name,
                format_args!(
                    "`persist({applied})` has succeeded, but `applied` returns {stored}; store the \
                     index with the state. Until then, the log is only replaced by snapshots of \
                     the whole state"
                ),
                Fields::default(),
            );
        }
        Ok(stored >= applied)
    }

    /// Returns an error if the state machine is ahead of the replicated state.
    fn check_machine_index(&self) -> Result<(), BoxError> {
        let (machine_index, applied) = (self.machine_applied_index, self.state.applied);
        if machine_index <= applied.0 {
            return Ok(());
        }
        let reason = format!(
            "the state machine has applied entry {machine_index}, but this node only entry \
             {applied}"
        );
        Err(reason.into())
    }

    /// Returns a snapshot of the current state, followed by that of the state machine.
    #[cfg(test)]
    pub fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        if let Some(view) = self.state_view(FEATURE_LEVEL)? {
            view(&mut bytes)?;
        }
        Ok(bytes)
    }

    /// Restores the bytes that `snapshot` has returned.
    #[cfg(test)]
    pub fn restore_bytes(
        &mut self,
        bytes: &[u8],
        outcomes: &mut Vec<SessionOutcome>,
    ) -> Result<(), BoxError> {
        let mut reader = Reader::over(bytes);
        let state = AgreedState::decode(&mut reader, &self.limits).is_ok();
        let has_machine = state && reader.flag() == Ok(true);
        let machine_bytes = if has_machine { reader.left() } else { 0 };
        let (state, mut machine_state) = bytes.split_at(bytes.len() - machine_bytes);
        self.restore(state, Some(&mut machine_state), outcomes)
    }

    /// Replaces the state with a snapshot, which must not be older. It may cover entries that this
    /// node has not applied. Adds the outcomes of this node's own requests to `outcomes`, including
    /// outcomes that were already reported.
    ///
    /// `state` may contain any bytes: a state that no log can produce is refused. The state machine
    /// is not restored if it has already applied all entries that the snapshot covers.
    /// `machine_state` is `None` if the state machine has stored its state itself. The commit hooks
    /// are not called for the entries that were not applied.
    ///
    /// The replicated state does not change on an error. If the error comes from the state machine,
    /// its state is unknown and the node must stop.
    pub fn restore(
        &mut self,
        state: &[u8],
        machine_state: Option<&mut dyn io::Read>,
        outcomes: &mut Vec<SessionOutcome>,
    ) -> Result<(), BoxError> {
        let (state, has_machine) = decode(state, &self.limits)?;
        let AgreedState { applied, term, .. } = self.state;
        let is_current = (state.applied, state.term) == (applied, term);
        if !is_current && (state.applied <= applied || state.term < term) {
            let (index, snapshot_term) = (state.applied, state.term);
            let current = format!("this node has applied entry {applied} of term {term}");
            return Err(format!(
                "the snapshot ends with entry {index} of term {snapshot_term}, but {current}"
            )
            .into());
        }
        match (&mut self.state_machine, has_machine) {
            (None, false) => {}
            (Some(machine), true) => {
                if self.machine_applied_index < state.applied.0 {
                    let Some(machine_state) = machine_state else {
                        return Err(lost_machine_state(self.machine_applied_index).into());
                    };
                    let _call = self.callback_monitor.enter(Callback::Restore, state.applied.0);
                    machine.restore_from(machine_state)?;
                }
            }
            (Some(_), false) => return Err(SNAPSHOT_WITHOUT_MACHINE.into()),
            (None, true) => return Err(NODE_WITHOUT_MACHINE.into()),
        }
        self.state = state;
        self.comparison = None;
        self.on_snapshot();
        self.report_own_outcomes(outcomes);
        Ok(())
    }

    /// Reports the outcomes of this node's own requests in a restored state. Expired sessions come
    /// first, because a node instance opens a session only after its previous one has expired.
    fn report_own_outcomes(&mut self, outcomes: &mut Vec<SessionOutcome>) {
        for &session in self.own_sessions.iter().rev() {
            if self.state.sessions.last_used(session).is_none() {
                outcomes.push(SessionOutcome::Expired { session, has_all_replies: false });
            }
        }
        let Some(session) = self.state.sessions.find_by_instance(self.own_instance) else {
            return;
        };
        self.report_opened(session, outcomes);
        for (seq, cached) in self.state.sessions.replies(session) {
            let reply = self.state.reply(cached);
            outcomes.push(SessionOutcome::Replied { session, seq, reply });
        }
    }
}

/// Decodes the replicated state. Also returns whether there is a state machine.
fn decode(bytes: &[u8], limits: &ReplyLimits) -> Result<(AgreedState, bool), CorruptSnapshot> {
    let mut reader = Reader::over(bytes);
    let state = AgreedState::decode(&mut reader, limits)?;
    let has_machine = reader.flag()?;
    reader.finish()?;
    Ok((state, has_machine))
}

impl AgreedState {
    /// Returns the approximate number of bytes that `encode` writes, to allocate the buffer once.
    fn size_bytes(&self) -> usize {
        let newest =
            self.newest.as_ref().map_or(0, |entry| entry.encoded_value().len() + MAX_ID_BYTES);
        128 + newest + self.values.size_bytes() + self.sessions.size_bytes() + self.ids.size_bytes()
    }

    fn needs_level_2(&self) -> bool {
        self.faults.diverged_at.is_some() || self.ids.uses_spare_room()
    }

    fn encode(&self, out: &mut Vec<u8>) {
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
            values,
        } = self;
        let needs_level_2 = self.needs_level_2();
        out.push(if needs_level_2 { VERSION } else { VERSION_OF_LEVEL_1 });
        let diverged_at = needs_level_2.then(|| faults.diverged_at.unwrap_or_default().0);
        let (program_version, skipped_until) = (u64::from(*program_version), faults.skipped_until);
        let numbers =
            [applied.0, term.0, program_version, *time_us, *client_entries, skipped_until];
        for number in numbers.into_iter().chain(diverged_at) {
            put_varint(out, number);
        }
        put_newest(newest.as_ref(), out);
        values.encode(out);
        sessions.encode(out);
        ids.encode(out);
    }

    fn decode(
        reader: &mut Reader<'_>,
        limits: &ReplyLimits,
    ) -> Result<AgreedState, CorruptSnapshot> {
        let version = reader.u8()?;
        if !(VERSION_WITHOUT_GAPS..=VERSION).contains(&version) {
            return Err(DecodeError::Version.into());
        }
        let has_gaps = version > VERSION_WITHOUT_GAPS;
        let mut state = AgreedState::new(limits);
        state.applied = Index(reader.varint()?);
        state.term = Term(reader.varint()?);
        state.program_version = take_program_version(reader)?;
        state.time_us = reader.varint()?;
        state.client_entries = reader.varint()?;
        state.faults.skipped_until = reader.varint()?;
        if version == VERSION {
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
        // Sessions and ids refer to values, so the values come first.
        state.values = ValueCache::decode(reader, has_gaps, client_entries, limits.max_kept_bytes)?;
        state.sessions = Sessions::decode(reader, &mut state, limits)?;
        state.ids = RequestIds::decode(reader, &mut state, limits.max_ids, version == VERSION)?;
        ensure(state.needs_level_2() == (version == VERSION), || {
            format!("version {version} is not necessary")
        })?;
        state.values.check_holders()?;
        Ok(state)
    }

    /// Decodes a reply and adds a holder to its value. Returns `None` for a free slot.
    pub(super) fn take_reply(
        &mut self,
        reader: &mut Reader<'_>,
    ) -> Result<Option<CachedReply>, CorruptSnapshot> {
        let Some(index) = NonZeroU64::new(reader.varint()?) else {
            return Ok(None);
        };
        let term = Term(reader.varint()?);
        let value = ValueRef::decode(reader)?;
        let newest = self.newest.as_ref().map_or((0, 0), |entry| (entry.index, entry.term));
        ensure(index.get() <= newest.0 && term.0 <= newest.1, || {
            format!("a reply to entry {index} of term {term}, but the newest command is {newest:?}")
        })?;
        ensure(self.values.claim(value), || format!("{value:?} does not exist"))?;
        Ok(Some(CachedReply { index, term, value }))
    }
}

impl CachedReply {
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        put_varint(out, self.index.get());
        put_varint(out, self.term.0);
        self.value.encode(out);
    }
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
