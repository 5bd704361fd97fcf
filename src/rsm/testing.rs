//! Functions that only tests and the simulator use.

#![cfg_attr(not(test), allow(dead_code))] // the simulator needs only `with_limits`

use std::collections::VecDeque;

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::reply::RequestResult;
use crate::api::request::StateQuery;
use crate::types::encoding::reader::Reader;
use crate::types::ids::{Index, Term};

use super::request_ids::{RequestIds, read_record};
use super::sessions::Sessions;
use super::snapshot::take_state;
use super::value_cache::ValueCache;
use super::{AgreedState, ReplicatedState, ReplyLimits, SessionOutcome};

impl ReplicatedState {
    /// Gives a new state other limits.
    pub fn with_limits(self, limits: &ReplyLimits) -> ReplicatedState {
        ReplicatedState { state: AgreedState::new(limits), limits: limits.clone(), ..self }
    }

    /// Returns the complete replicated state as text, to compare nodes.
    pub fn digest(&self) -> String {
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
        } = &self.state;
        format!(
            "{applied} {term} {program_version} {time_us} {client_entries} {faults:?} {newest:?}\n{}\n{}\n{clients:?}\n{}",
            sessions.digest(),
            ids.digest(),
            values.digest()
        )
    }

    /// Returns a snapshot of the current state, followed by that of the state machine.
    pub fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut bytes = self.encode().concat();
        if let Some(view) = self.machine.state_view(self.applied())? {
            view(&mut bytes)?;
        }
        Ok(bytes)
    }

    /// Restores the bytes that `snapshot` has returned.
    pub fn restore_bytes(
        &mut self,
        bytes: &[u8],
        outcomes: &mut Vec<SessionOutcome>,
    ) -> Result<(), BoxError> {
        let mut reader = Reader::over(bytes);
        let state = take_state(&mut reader, &self.limits).is_ok();
        let has_machine = state && reader.flag() == Ok(true);
        let machine_bytes = if has_machine { reader.left() } else { 0 };
        let (state, mut machine_state) = bytes.split_at(bytes.len() - machine_bytes);
        self.restore(state, Some(&mut machine_state), outcomes)
    }

    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Returns the number of slots for replies in all sessions.
    pub fn reply_slots(&self) -> usize {
        self.state.sessions.reply_slots()
    }

    /// Returns the number of slots for replies for which memory is allocated.
    pub fn reply_capacity(&self) -> usize {
        self.state.sessions.capacity()
    }

    /// Returns the number of remembered request ids.
    pub fn remembered_ids(&self) -> usize {
        self.state.ids.records.len()
    }

    /// Returns the total cost of all cached values in bytes.
    pub fn cached_bytes(&self) -> usize {
        self.state.values.bytes()
    }

    /// Returns the remembered sessions of this node, the newest first.
    pub fn own_sessions(&self) -> VecDeque<Index> {
        Vec::from_iter(self.own.oldest_first()).into_iter().rev().collect()
    }

    /// Applies an internal entry without an effect.
    pub fn skip(&mut self, index: Index, term: Term) {
        self.state.advance(index, term);
    }

    pub fn set_feature_level(&mut self, feature_level: u32) {
        self.feature_level = feature_level;
    }

    pub fn set_program_version(&mut self, program_version: u32) {
        self.state.program_version = program_version;
    }

    pub fn query(&mut self, json: &[u8]) -> RequestResult {
        self.answer(0, &StateQuery::Json(json.into())).expect("only watches and conditions wait")
    }

    pub fn lookup(&self, id: &str) -> RequestResult {
        self.state.lookup(id)
    }

    pub fn session_age(&self, session: Index) -> Option<u64> {
        self.state.session_age(session)
    }

    pub fn newest(&self) -> Option<&Entry> {
        self.state.newest.as_ref()
    }
}

impl RequestIds {
    pub fn digest(&self) -> String {
        let records = (0..).map_while(|n| self.records.nth(n)).map(read_record);
        let ids = Vec::from_iter(records.map(|it| (it.id, it.reply, it.fingerprint())));
        format!("{} {ids:?}", self.first)
    }
}

impl Sessions {
    pub fn reply_slots(&self) -> usize {
        let counted: usize = self.live.iter().map(|session| session.replies.len()).sum();
        assert_eq!(counted, self.reply_slots);
        self.reply_slots
    }

    pub fn capacity(&self) -> usize {
        self.live.iter().map(|session| session.replies.capacity()).sum()
    }

    pub fn digest(&self) -> String {
        format!("{:?}", self.live)
    }
}

impl ValueCache {
    /// Returns the total cost of all values in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of slots for which memory is allocated.
    pub fn capacity(&self) -> usize {
        self.slots.capacity()
    }

    pub fn digest(&self) -> String {
        let cached = (self.first..self.next).map(|number| self.get(number));
        let cached: Vec<_> =
            cached.map(|cached| cached.map(|cached| (&cached.encoded, cached.holders))).collect();
        format!("{} {cached:?} {}", self.first, self.bytes)
    }
}
