//! The part of the replicated state that all nodes agree on: the position in the log, and the tables
//! that apply each command once. It knows nothing of the user's state machine.

use std::num::NonZeroU64;

use bytes::Bytes;

use crate::api::entry::Entry;
use crate::api::error::RequestError;
use crate::api::reply::RawReply;
use crate::types::command_number::CommandNumber;
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, NodeInstance, Term};
use crate::types::operation::Command;

use super::clients::{Clients, NumberCheck};
use super::own_sessions::{OwnSessions, SessionOutcome};
use super::request_ids::{HashedId, IdFormat, RequestIds};
use super::sessions::{SeqCheck, SessionSlot, Sessions};
use super::value_cache::{ValueCache, ValueRef};
use super::{ReplyLimits, StateFaults, legacy};

/// A cached reply. The value is stored separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CachedReply {
    /// Index of the entry. `NonZeroU64` makes `Option<CachedReply>` as small as `CachedReply`.
    pub(super) index: NonZeroU64,
    pub(super) term: Term,
    pub(super) value: ValueRef,
}

/// The table that remembers a new command, and its key there.
#[derive(Clone, Copy)]
enum CommandKey<'a> {
    /// Only its session remembers it.
    None,
    Id(HashedId<'a>, IdFormat),
    Number(CommandNumber),
}

/// The result of checking the request id of a command.
enum IdCheck<'a> {
    New(CommandKey<'a>),
    /// A command with this id was applied. If it was another one, the value is `ID_IN_USE`.
    Replied(CachedReply),
    /// The id may have been forgotten. The node can repeat the command with a newer index.
    Late,
    /// The command of a remote client may have been applied, and cannot be applied from now on.
    Stale,
}

/// A command that the state machine must apply. `AgreedState::complete` stores its reply.
pub(super) struct NewCommand<'a> {
    slot: SessionSlot,
    key: CommandKey<'a>,
    is_own: bool,
}

/// The part that is the same on all nodes at the same index. Only the faults and the values of
/// replies can differ. Values are missing on a node whose state machine had already applied the
/// commands, and the keys of a `HashMap` in them can have any order.
pub(super) struct AgreedState {
    /// Index of the last applied entry of any kind.
    pub(super) applied: Index,
    pub(super) term: Term,
    /// The lowest program version among the members.
    pub(super) program_version: u32,
    /// The cluster time of the last tick, in microseconds.
    pub(super) time_us: u64,
    /// Number of client entries applied. Sessions expire by this count.
    pub(super) client_entries: u64,
    pub(super) faults: StateFaults,
    /// The last command that was applied, or on which the state machine has failed.
    pub(super) newest: Option<Entry>,
    pub(super) sessions: Sessions,
    pub(super) ids: RequestIds,
    pub(super) clients: Clients,
    pub(super) values: ValueCache,
}

impl AgreedState {
    pub(super) fn new(limits: &ReplyLimits) -> AgreedState {
        AgreedState {
            applied: Index(0),
            term: Term(0),
            program_version: 0,
            time_us: 0,
            client_entries: 0,
            faults: StateFaults::default(),
            newest: None,
            sessions: Sessions::new(limits),
            ids: RequestIds::new(limits.max_ids),
            clients: Clients::new(limits),
            values: ValueCache::new(limits.max_kept_bytes),
        }
    }

    /// Moves to the next entry. Panics if `index` does not follow the last one or `term` decreases.
    pub(super) fn advance(&mut self, index: Index, term: Term) {
        assert!(
            index == self.applied.next() && term >= self.term,
            "entry {index} of term {term} does not follow entry {} of term {}",
            self.applied,
            self.term
        );
        self.applied = index;
        self.term = term;
    }

    /// Opens a session. If this node instance already has a live session, renews and reports that
    /// one: the node may not know that its first `Open` was committed.
    pub(super) fn open(
        &mut self,
        instance: NodeInstance,
        own: &mut OwnSessions,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        let existing = self.sessions.renew_existing(instance, self.client_entries);
        if existing.is_none()
            && let Some(closed) =
                self.sessions.open(self.applied, instance, self.client_entries, &mut self.values)
        {
            own.report_expired(closed, true, outcomes);
        }
        if instance == own.instance() {
            own.report_opened(existing.unwrap_or(self.applied), outcomes);
        }
    }

    /// Renews a session, and raises its floor.
    pub(super) fn renew(
        &mut self,
        session: Index,
        floor: u64,
        own: &OwnSessions,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        let last = floor.checked_sub(1);
        let skipped = last.filter(|seq| self.sessions.awaits(session, own.instance(), *seq));
        outcomes.extend(skipped.map(|seq| SessionOutcome::Skipped { session, seq }));
        self.sessions.renew(session, floor, self.client_entries, &mut self.values);
    }

    /// Ends the sessions that expire with the current client entry.
    #[inline]
    pub(super) fn expire(&mut self, own: &OwnSessions, outcomes: &mut Vec<SessionOutcome>) {
        for session in self.sessions.expire(self.client_entries, &mut self.values) {
            own.report_expired(session, true, outcomes);
        }
    }

    /// Decides whether the command in the current entry is applied. If so, it becomes `newest`.
    #[inline(always)]
    pub(super) fn admit<'a>(
        &mut self,
        payload: &Bytes,
        command: &Command<'a>,
        feature_level: u32,
        own: &OwnSessions,
        outcomes: &mut Vec<SessionOutcome>,
    ) -> Option<NewCommand<'a>> {
        let (session, seq, index) = (command.session, command.seq, self.applied);
        // An unknown session has expired. A command never creates a session (thesis §6.3).
        let Some(slot) =
            self.sessions.renew(session, command.floor, self.client_entries, &mut self.values)
        else {
            // The session may have expired in the entries that a snapshot has replaced.
            own.report_expired(session, false, outcomes);
            return None;
        };
        let is_own = self.sessions.instance(slot) == own.instance();
        let refused = |is_late| SessionOutcome::Refused { session, seq, index, is_late };
        match self.sessions.check_seq(slot, command) {
            SeqCheck::New => {}
            // The reply was already reported when the command was applied.
            SeqCheck::Duplicate => return None,
            SeqCheck::TooEarly => {
                outcomes.extend(is_own.then(|| refused(false)));
                return None;
            }
        }
        match self.check_id(payload, command, feature_level) {
            IdCheck::New(key) => {
                self.set_newest(payload, command, feature_level);
                return Some(NewCommand { slot, key, is_own });
            }
            IdCheck::Replied(cached) => {
                self.values.hold(cached.value);
                self.sessions.store_reply(slot, seq, cached);
                outcomes.extend(is_own.then(|| self.outcome(session, seq, cached)));
            }
            IdCheck::Late => outcomes.extend(is_own.then(|| refused(true))),
            // The node ends the command when it sees the new floor (`AppliedState::session_floor`).
            IdCheck::Stale => self.sessions.skip(slot, seq, &mut self.values),
        }
        None
    }

    /// Stores the reply to the command that `admit` has returned. `output` is `None` if its value is
    /// not known.
    #[inline(always)]
    pub(super) fn complete(
        &mut self,
        NewCommand { slot, key, is_own }: NewCommand<'_>,
        command: &Command<'_>,
        output: Option<Output>,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        let (session, seq) = (command.session, command.seq);
        let cached = self.cache_reply(key, legacy::may_use_spare_room(command), output.as_ref());
        self.sessions.store_reply(slot, seq, cached);
        if is_own {
            let reply = RawReply::new(cached.index.get(), cached.term.0, output);
            outcomes.push(SessionOutcome::Replied { session, seq, reply });
        }
    }

    /// Returns the reply to the command with this request id, if it is still remembered.
    pub(super) fn lookup(&self, id: &str) -> Result<RawReply, RequestError> {
        let cached = match CommandNumber::parse(id).map(|number| self.clients.check(number)) {
            Some(NumberCheck::Replied(cached)) => Some(cached),
            _ => self.ids.find(self.ids.hash(id)),
        };
        match cached {
            Some(cached) => Ok(self.reply(cached)),
            None => Err(RequestError::NotFound { id: id.to_string() }),
        }
    }

    /// Reports the outcomes of this node's own requests in a restored state. Expired sessions come
    /// first, because a node instance opens a session only after its previous one has expired.
    pub(super) fn report_own_outcomes(
        &self,
        own: &mut OwnSessions,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        for session in own.oldest_first().filter(|it| self.sessions.last_used(*it).is_none()) {
            outcomes.push(SessionOutcome::Expired { session, has_all_replies: false });
        }
        let Some(session) = self.sessions.find_by_instance(own.instance()) else { return };
        own.report_opened(session, outcomes);
        for (seq, cached) in self.sessions.replies(session) {
            outcomes.push(self.outcome(session, seq, cached));
        }
    }

    /// Returns the number of client entries since the last one that used this session, or `None`
    /// if the session is not live. A session expires when this number exceeds `SESSION_SPAN`.
    pub(super) fn session_age(&self, session: Index) -> Option<u64> {
        Some(self.client_entries - self.sessions.last_used(session)?)
    }

    /// Makes the command in the current entry the newest one.
    fn set_newest(&mut self, payload: &Bytes, command: &Command<'_>, feature_level: u32) {
        let payload = payload.clone();
        // Dropping the previous entry first lets the compiler build the new one in its place.
        self.newest = None;
        let (id, value) = (command.id_range.clone(), command.value_range.clone());
        let entry = Entry::from_parts(self.applied.0, self.term.0, payload, id, value);
        let entry = entry.with_program_version(self.program_version);
        let is_validated = legacy::validates_commands(feature_level);
        let entry = entry.with_checks(is_validated, legacy::decodes_exactly(feature_level));
        self.newest = Some(entry.with_feature_level(feature_level));
    }

    /// Decides by its request id whether the command in the current entry is applied.
    #[inline(always)]
    fn check_id<'a>(
        &mut self,
        payload: &[u8],
        command: &Command<'a>,
        feature_level: u32,
    ) -> IdCheck<'a> {
        let Some(id) = command.id else { return IdCheck::New(CommandKey::None) };
        if legacy::has_client_table(feature_level)
            && let Some(number) = CommandNumber::parse(id)
        {
            return self.check_number(id, number, command.since);
        }
        let id = self.ids.hash(id);
        let fingerprint = || command.fingerprint_in(payload);
        let differs = |first| first != fingerprint();
        match self.ids.find_record(id) {
            Some(first) if first.fingerprint().is_some_and(differs) => {
                IdCheck::Replied(CachedReply { value: ValueRef::ID_IN_USE, ..first.reply })
            }
            Some(first) => IdCheck::Replied(first.reply),
            None if command.since.is_some_and(|since| self.ids.is_late(since)) => IdCheck::Late,
            None if legacy::keeps_id_texts(feature_level) => {
                let fingerprint = legacy::has_fingerprints(feature_level).then(fingerprint);
                IdCheck::New(CommandKey::Id(id, IdFormat::Text(fingerprint)))
            }
            None => IdCheck::New(CommandKey::Id(id, IdFormat::Hash(fingerprint()))),
        }
    }

    /// Like `check_id`, for a generated id.
    fn check_number(
        &mut self,
        id: &str,
        number: CommandNumber,
        since: Option<Index>,
    ) -> IdCheck<'static> {
        let new = IdCheck::New(CommandKey::Number(number));
        // A command that was sent before the first use of `clients` may be in `ids`. This is also
        // possible if its client is known, because a delayed earlier command may have added it.
        let first_use = self.clients.mark_used(self.applied);
        let is_older = since.is_none_or(|since| since < first_use);
        let is_stale = match self.clients.check(number) {
            NumberCheck::Follows if !is_older => return new,
            NumberCheck::Follows => false,
            NumberCheck::Replied(cached) => return IdCheck::Replied(cached),
            NumberCheck::Stale => true,
            NumberCheck::UnknownClient => since.is_some_and(|since| self.clients.is_late(since)),
        };
        match self.ids.find(self.ids.hash(id)) {
            Some(cached) => IdCheck::Replied(cached),
            None if is_stale => IdCheck::Stale,
            None if is_older && since.is_some_and(|it| self.ids.is_late(it)) => IdCheck::Stale,
            None => new,
        }
    }

    /// Keeps the output of the command that was just applied, and remembers its request id.
    fn cache_reply(
        &mut self,
        key: CommandKey<'_>,
        may_use_spare_room: bool,
        output: Option<&Output>,
    ) -> CachedReply {
        let cached = CachedReply {
            index: NonZeroU64::new(self.applied.0).expect("the log starts at index 1"),
            term: self.term,
            value: output.map_or(ValueRef::NOT_KEPT, |output| self.values.keep(output)),
        };
        match key {
            CommandKey::None => {}
            CommandKey::Id(id, format) => {
                self.ids.remember(id, cached, format, may_use_spare_room, &mut self.values)
            }
            CommandKey::Number(number) => self.clients.remember(number, cached, &mut self.values),
        }
        cached
    }

    fn reply(&self, cached: CachedReply) -> RawReply {
        RawReply::new(cached.index.get(), cached.term.0, self.values.output(cached.value))
    }

    /// Returns the outcome of the command that has this reply in its session.
    fn outcome(&self, session: Index, seq: u64, cached: CachedReply) -> SessionOutcome {
        match cached.value {
            ValueRef::ID_IN_USE => {
                SessionOutcome::IdInUse { session, seq, first: Index(cached.index.get()) }
            }
            _ => SessionOutcome::Replied { session, seq, reply: self.reply(cached) },
        }
    }
}
