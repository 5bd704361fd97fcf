//! A simple reference model of the replicated state, based on maps that are searched linearly, and
//! a randomized test that compares it with `ReplicatedState`.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};

use crate::api::reply::RawReply;
use crate::rsm::value_cache::VALUE_COST_BYTES;
use crate::rsm::{ReplyLimits, SessionOutcome};
use crate::tests::size::by_size;
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, NodeInstance};

use super::{TestEntry, TextMachine, instance, rsm_with, step};

#[derive(Clone)]
struct ModelReply {
    index: u64,
    term: u64,
    /// Position in `ReferenceModel::values`.
    value: Option<usize>,
    /// The command, if it was applied at a level that compares commands.
    command: Option<usize>,
    /// Whether the session has refused another command with the id of this one.
    is_refusal: bool,
}

struct ModelSession {
    instance: NodeInstance,
    last_used: u64,
    floor: u64,
    replies: BTreeMap<u64, ModelReply>,
    /// The highest sequence number with a slot in the ring buffer, plus 1.
    slots_end: u64,
}

pub(super) struct ReferenceModel {
    limits: ReplyLimits,
    own: NodeInstance,
    level: u32,
    now: u64,
    sessions: BTreeMap<u64, ModelSession>,
    own_sessions: Vec<u64>,
    /// Number of the client entry, request id, reply.
    ids: Vec<(String, ModelReply)>,
    /// All values that were ever kept, and whether they were dropped at the size limit.
    values: Vec<(Value, bool)>,
    newest: Value,
}

impl ReferenceModel {
    pub(super) fn new(own: NodeInstance, limits: &ReplyLimits) -> ReferenceModel {
        ReferenceModel {
            limits: limits.clone(),
            own,
            level: 3,
            now: 0,
            sessions: BTreeMap::new(),
            own_sessions: Vec::new(),
            ids: Vec::new(),
            values: Vec::new(),
            newest: Value::Null,
        }
    }

    fn is_held(&self, value: usize) -> bool {
        let in_sessions = self.sessions.values().flat_map(|session| session.replies.values());
        let in_ids = self.ids.iter().map(|(_, reply)| reply);
        !self.values[value].1 && in_sessions.chain(in_ids).any(|reply| reply.value == Some(value))
    }

    /// Returns the total cost of the held values and of `new_value`, which has no holder yet.
    fn bytes(&self, new_value: Option<usize>) -> usize {
        let is_held = |value: &usize| self.is_held(*value) || new_value == Some(*value);
        let cost = |value: usize| VALUE_COST_BYTES + self.values[value].0.to_string().len();
        (0..self.values.len()).filter(is_held).map(cost).sum()
    }

    fn keep(&mut self, value: Value) -> Option<usize> {
        if value.is_null() {
            return None;
        }
        let too_large = VALUE_COST_BYTES + value.to_string().len() > self.limits.max_kept_bytes;
        let number = self.values.len();
        if too_large {
            // The value takes no memory, so it is stored before all others.
            self.values.insert(0, (value, true));
            let replies = self.sessions.values_mut().flat_map(|s| s.replies.values_mut());
            for reply in replies.chain(self.ids.iter_mut().map(|(_, reply)| reply)) {
                reply.value = reply.value.map(|value| value + 1);
            }
            return Some(0);
        }
        self.values.push((value, false));
        let slots_limit = self.limits.max_kept_bytes / VALUE_COST_BYTES;
        while let Some(oldest) = (0..number).find(|value| self.is_held(*value))
            && (self.bytes(Some(number)) > self.limits.max_kept_bytes
                || number - oldest >= slots_limit)
        {
            self.values[oldest].1 = true;
        }
        Some(number)
    }

    fn reply(&self, reply: &ModelReply) -> RawReply {
        let (value, dropped) = match reply.value {
            Some(value) => self.values[value].clone(),
            None => (Value::Null, false),
        };
        RawReply::new(reply.index, reply.term, (!dropped).then_some(Output::Json(value)))
    }

    fn outcome(&self, session: Index, seq: u64, reply: &ModelReply) -> SessionOutcome {
        match reply.is_refusal {
            true => SessionOutcome::IdInUse { session, seq, first: Index(reply.index) },
            false => SessionOutcome::Replied { session, seq, reply: self.reply(reply) },
        }
    }

    fn lookup(&self, id: &str) -> Option<RawReply> {
        let found = self.ids.iter().find(|(known, _)| known == id)?;
        Some(self.reply(&found.1))
    }

    fn close(&mut self, session: u64, outcomes: &mut Vec<SessionOutcome>) {
        self.sessions.remove(&session);
        if self.own_sessions.contains(&session) {
            outcomes
                .push(SessionOutcome::Expired { session: Index(session), has_all_replies: true });
        }
    }

    pub(super) fn apply(&mut self, index: u64, term: u64, step: &TestEntry) -> Vec<SessionOutcome> {
        let mut outcomes = Vec::new();
        if let TestEntry::Level(level) = step {
            self.level = *level;
        }
        if matches!(step, TestEntry::Internal | TestEntry::Level(_)) {
            return outcomes;
        }
        self.now += 1;
        match step {
            TestEntry::Open(instance) => self.open(index, *instance, &mut outcomes),
            TestEntry::Renew { session, floor } => {
                if let Some(live) = self.sessions.get(session)
                    && live.instance == self.own
                    && *floor > live.floor
                    && !live.replies.contains_key(&(floor - 1))
                {
                    let (session, seq) = (Index(*session), floor - 1);
                    outcomes.push(SessionOutcome::Skipped { session, seq });
                }
                self.touch(*session, *floor);
            }
            TestEntry::Command { session, seq, floor, id, json } => {
                self.touch(*session, *floor);
                let id = id.as_deref();
                outcomes.extend(self.command(index, term, *session, *seq, id, *json));
            }
            TestEntry::Undecodable | TestEntry::Internal | TestEntry::Level(_) => {}
        }
        let span = self.limits.session_span;
        let is_expired = |session: &ModelSession| self.now - session.last_used > span;
        let expired: Vec<u64> =
            self.sessions.iter().filter(|(_, s)| is_expired(s)).map(|(id, _)| *id).collect();
        for session in expired {
            self.close(session, &mut outcomes);
        }
        outcomes
    }

    /// Returns the outcomes that are reported when node instance `own` restores this state. `known`
    /// contains its known sessions, newest first.
    pub(super) fn restored(&self, own: NodeInstance, known: &[Index]) -> Vec<SessionOutcome> {
        let ended = known.iter().rev().filter(|session| !self.sessions.contains_key(&session.0));
        let mut outcomes: Vec<_> = ended
            .map(|session| SessionOutcome::Expired { session: *session, has_all_replies: false })
            .collect();
        for (id, live) in self.sessions.iter().filter(|(_, live)| live.instance == own) {
            let session = Index(*id);
            outcomes.push(SessionOutcome::Opened { session });
            outcomes
                .extend(live.replies.iter().map(|(seq, reply)| self.outcome(session, *seq, reply)));
        }
        outcomes
    }

    fn open(&mut self, index: u64, instance: NodeInstance, outcomes: &mut Vec<SessionOutcome>) {
        let live = self.sessions.iter().find(|(_, s)| s.instance == instance).map(|(id, _)| *id);
        if live.is_none() && self.sessions.len() == self.limits.max_sessions {
            let oldest = self.sessions.iter().min_by_key(|(_, s)| s.last_used).map(|(id, _)| *id);
            self.close(oldest.expect("there is a live session"), outcomes);
        }
        let id = live.unwrap_or(index);
        let session = self.sessions.entry(id).or_insert(ModelSession {
            instance,
            last_used: 0,
            floor: 0,
            replies: BTreeMap::new(),
            slots_end: 0,
        });
        session.last_used = self.now;
        if instance == self.own {
            self.own_sessions.push(id);
            outcomes.push(SessionOutcome::Opened { session: Index(id) });
        }
    }

    fn touch(&mut self, session: u64, floor: u64) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.last_used = self.now;
            session.floor = session.floor.max(floor);
            session.replies.retain(|seq, _| *seq >= session.floor);
        }
    }

    fn reply_slots(&self) -> u64 {
        self.sessions.values().map(|s| s.slots_end.saturating_sub(s.floor)).sum()
    }

    fn command(
        &mut self,
        index: u64,
        term: u64,
        session: u64,
        seq: u64,
        id: Option<&str>,
        json: usize,
    ) -> Option<SessionOutcome> {
        let name = Index(session);
        let reply_slots = self.reply_slots();
        let Some(live) = self.sessions.get(&session) else {
            let is_own = self.own_sessions.contains(&session);
            let expired = SessionOutcome::Expired { session: name, has_all_replies: false };
            return is_own.then_some(expired);
        };
        let is_own = live.instance == self.own;
        if seq < live.floor || live.replies.contains_key(&seq) {
            return None;
        }
        let share = (self.limits.max_replies / self.limits.max_sessions) as u64;
        let more = (seq + 1).saturating_sub(live.slots_end.max(live.floor));
        let fits = reply_slots + more <= self.limits.max_replies as u64;
        if seq - live.floor >= self.limits.window
            || (more > 0 && seq - live.floor >= share && !fits)
        {
            return is_own.then_some(SessionOutcome::Refused {
                session: name,
                seq,
                index: Index(index),
                is_late: false,
            });
        }
        let known = self.ids.iter().find(|(known, _)| Some(&known[..]) == id);
        let known =
            known.map(|(_, reply)| match reply.command.is_some_and(|first| first != json) {
                true => ModelReply { value: None, is_refusal: true, ..reply.clone() },
                false => reply.clone(),
            });
        let mut direct_reply = None;
        let reply = known.unwrap_or_else(|| {
            self.newest = json!(json);
            let value = TextMachine::value(json);
            direct_reply = Some(RawReply::new(index, term, Some(Output::Json(value.clone()))));
            let (value, command) = (self.keep(value), (self.level >= 4).then_some(json));
            let reply = ModelReply { index, term, value, command, is_refusal: false };
            if let Some(id) = id {
                self.ids.push((id.to_string(), reply.clone()));
                if self.ids.len() > self.limits.max_ids {
                    self.ids.remove(0);
                }
            }
            reply
        });
        let live = self.sessions.get_mut(&session).expect("it is live");
        live.replies.insert(seq, reply.clone());
        live.slots_end = live.slots_end.max(seq + 1);
        let direct =
            direct_reply.map(|reply| SessionOutcome::Replied { session: name, seq, reply });
        is_own.then(|| direct.unwrap_or_else(|| self.outcome(name, seq, &reply)))
    }
}

/// Generates a log of fewer than `limit` entries, with their terms.
pub(super) fn log(limit: usize) -> impl Strategy<Value = Vec<(u64, TestEntry)>> {
    let id = proptest::option::weighted(0.3, proptest::sample::select(&IDS[..]));
    // At first, the session is a position among all that were opened, starting with the newest.
    let entry = prop_oneof![
        3 => (1..6u64).prop_map(|number| TestEntry::Open(instance(number))),
        12 => (0..8u64, 0..20u64, 0..7u64, id, 0..40usize).prop_map(
            |(session, seq, distance, id, json)| {
                let (floor, id) = (seq.saturating_sub(distance), id.map(str::to_string));
                // With few values, many commands with an id are retries.
                let json = if id.is_some() { json % 3 * 19 } else { json };
                TestEntry::Command { session, seq, floor, id, json }
            }
        ),
        1 => (0..8u64, 0..20u64).prop_map(|(session, floor)| TestEntry::Renew { session, floor }),
        1 => Just(TestEntry::Undecodable),
        1 => prop_oneof![Just(TestEntry::Internal), Just(TestEntry::Level(4))],
    ];
    proptest::collection::vec(entry, 1..limit).prop_map(|entries| {
        let mut opened = Vec::new();
        let resolved = (0..).zip(entries).map(|(at, mut entry)| {
            match &mut entry {
                TestEntry::Open(_) => opened.push(at + 1),
                TestEntry::Command { session, .. } | TestEntry::Renew { session, .. } => {
                    // Positions beyond the first session select an index without a session.
                    let index = opened.iter().rev().nth(*session as usize);
                    *session = index.copied().unwrap_or(1_000);
                }
                TestEntry::Undecodable | TestEntry::Internal | TestEntry::Level(_) => {}
            }
            (at / 9, entry)
        });
        resolved.collect()
    })
}

pub(super) fn limits() -> impl Strategy<Value = ReplyLimits> {
    (1..15u64, 1..5usize, 1..12u64, 0..16usize, 0..10usize, 0..300usize).prop_map(
        |(session_span, sessions, window, replies, max_ids, kept_bytes)| ReplyLimits {
            session_span,
            max_sessions: sessions,
            window,
            max_replies: replies,
            max_ids,
            max_kept_bytes: kept_bytes,
            ..ReplyLimits::default()
        },
    )
}

const IDS: [&str; 4] = ["a", "b", "c", "order-17"];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(by_size(300, 1_500)))]

    /// Pitfalls session-expires-by-clock, reused-request-number and request-applied-twice, with
    /// random commands: the replicated state matches the reference model after each entry, and
    /// another node has the same state.
    #[test]
    fn the_replicated_state_matches_the_reference_model(
        limits in limits(), log in log(80),
    ) {
        let own = instance(1);
        let mut model = ReferenceModel::new(own, &limits);
        let mut rsm = rsm_with(own, &limits);
        let mut other = rsm_with(instance(2), &limits);
        let mut opened = Vec::new();
        for (index, (term, next)) in (1..).zip(&log) {
            if matches!(next, TestEntry::Open(_)) {
                opened.push(index);
            }
            let outcomes = step(&mut rsm, *term, next);
            step(&mut other, *term, next);
            prop_assert_eq!(outcomes, model.apply(index, *term, next), "at {} {:?}", index, next);
            prop_assert_eq!(rsm.summary().client_entries, model.now);
            prop_assert_eq!(rsm.applied(), Index(index));
            prop_assert_eq!(rsm.newest().map_or(Value::Null, |e| e.value()), model.newest.clone());
            prop_assert_eq!(rsm.cached_bytes(), model.bytes(None));
            prop_assert_eq!(rsm.reply_slots() as u64, model.reply_slots());
            for id in IDS {
                prop_assert_eq!(rsm.lookup(id).ok(), model.lookup(id));
            }
            for session in &opened {
                let age = model.sessions.get(session).map(|session| model.now - session.last_used);
                prop_assert_eq!(rsm.session_age(Index(*session)), age);
            }
            prop_assert_eq!(rsm.digest(), other.digest());
        }
    }
}
