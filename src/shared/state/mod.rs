//! The state machine of the shared structures.
//!
//! A snapshot is the JSON of `Saved`. `maps` and `claims` own the structures, `timers` their periods,
//! and `journal` what they have in common.

mod claims;
mod journal;
mod maps;
mod timers;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufWriter, Write};
use std::time::Duration;

use serde_json::{Value, json};

use crate::{BoxError, Combined, Entry, Extension, Fatal, Liveness, Replicated, Restorable};
use crate::{StateView, Topic, Watch};

use self::claims::{Claims, SavedClaim, SavedJob};
use self::journal::{Journal, cost};
use self::maps::{Maps, SavedMap};
use super::format::{self, Action, Command, Holder, Query, Reply, refusal};
use super::format::{MAX_CLAIMS, MAX_STATE_BYTES};

/// Maximum number of sessions. It is far more than a cluster has members.
const MAX_SESSIONS: usize = 4096;
/// Higher than the revision of any real state, so that no later one overflows.
const MAX_REVISION: u64 = 1 << 62;

/// The version, and then the revision, whether there was a tick, the sessions, the counters, the
/// horizon of empty maps, the maps, and the claims and jobs.
type Saved = (
    u64,
    (
        u64,
        bool,
        BTreeMap<String, u64>,
        BTreeMap<String, i64>,
        u64,
        Vec<SavedMap<String>>,
        (Vec<SavedClaim<String>>, Vec<SavedJob<String>>),
    ),
);

/// The state machine that contains all maps, counters, queues and locks of a cluster.
///
/// Pass it to [`Config::state_machine`](crate::Config::state_machine) on every node, alone or
/// [`with`](Shared::with) your own state.
#[derive(Clone, Default)]
pub struct Shared {
    journal: Journal,
    has_ticks: bool,
    /// The number of each member's session.
    sessions: BTreeMap<String, u64>,
    /// The counters that are not 0.
    counters: BTreeMap<String, i64>,
    maps: Maps,
    claims: Claims,
}

fn refuse(reason: &str, text: impl Into<String>) -> (String, String) {
    (reason.to_string(), text.into())
}

impl Shared {
    /// Returns a state machine with the shared structures and your own state. Clients of both work
    /// with its node. [`Combined`] describes the limits, and how to upgrade a cluster to it.
    pub fn with<M: Replicated>(own: M) -> Combined<M, Shared> {
        Combined::new(own)
    }

    fn execute(&mut self, action: Action) -> Reply {
        format::check_lengths(&action).map_err(|text| refuse(refusal::LIMIT, text))?;
        Ok(match action {
            Action::Write { map, key, value, expected, ttl_ms } => {
                let old = self.maps.get(&map, &key);
                let is_expected = expected.is_none_or(|it| it == old.map_or(0, |old| old.0));
                if !is_expected || old.is_none() && value.is_none() {
                    return Ok(Value::Null);
                }
                let cost =
                    |value: Option<&str>| value.map_or(0, |value| cost(&[&map, &key, value]));
                self.check_room(cost(value.as_deref()).saturating_sub(cost(old.map(|old| old.1))))?;
                ttl_ms.map_or(Ok(()), |_| self.check_ticks())?;
                json!(self.maps.write((&map, &key), value.as_deref(), ttl_ms, &mut self.journal))
            }
            Action::Add { counter, amount } => json!(self.add(counter, amount)?),
            Action::Push { queue, job } => {
                self.check_room(cost(&[&queue, &job]))?;
                json!(self.claims.push(queue, &job, &mut self.journal))
            }
            Action::Join { member } => {
                if self.sessions.len() >= MAX_SESSIONS && !self.sessions.contains_key(&member) {
                    return Err(refuse(refusal::LIMIT, "there are too many members"));
                }
                json!(self.sessions.entry(member).or_insert_with(|| self.journal.next_number()))
            }
            Action::Claim { id, target, holder } => {
                self.check_claim(&holder)?;
                self.claims.add(id, target, holder, &mut self.journal);
                json!(self.claims.state(id))
            }
            Action::Renew { id } => json!(self.claims.renew(id)),
            Action::Release { id, is_done } => {
                json!(self.claims.release(id, is_done, &mut self.journal))
            }
        })
    }

    fn add(&mut self, name: String, amount: i64) -> Result<i64, (String, String)> {
        let old = self.counters.get(&name).copied().unwrap_or(0);
        let overflow = || refuse(refusal::LIMIT, format!("{old} + {amount} exceeds 64 bits"));
        let sum = old.checked_add(amount).ok_or_else(overflow)?;
        let cost = |value| if value == 0 { 0 } else { cost(&[&name]) };
        self.check_room(cost(sum).saturating_sub(cost(old)))?;
        self.journal.bytes = self.journal.bytes + cost(sum) - cost(old);
        match sum {
            0 => self.counters.remove(&name),
            _ => self.counters.insert(name, sum),
        };
        Ok(sum)
    }

    fn check_room(&self, bytes: usize) -> Result<(), (String, String)> {
        if bytes == 0 || self.journal.bytes + bytes <= MAX_STATE_BYTES {
            return Ok(());
        }
        let text =
            format!("the structures would exceed {MAX_STATE_BYTES} bytes; remove keys or jobs");
        Err(refuse(refusal::LIMIT, text))
    }

    fn check_ticks(&self) -> Result<(), (String, String)> {
        if self.has_ticks { Ok(()) } else { Err(refuse(refusal::NO_TICKS, "")) }
    }

    fn check_claim(&self, holder: &Holder) -> Result<(), (String, String)> {
        if self.claims.len() >= MAX_CLAIMS {
            let text = format!("the locks and queues already have {MAX_CLAIMS} owners and waiters");
            return Err(refuse(refusal::LIMIT, text));
        }
        match holder {
            Holder::Lease(_) => self.check_ticks(),
            Holder::Member(name, session) if self.sessions.get(name) == Some(session) => Ok(()),
            Holder::Member(..) => Err(refuse(refusal::OLD_SESSION, "")),
        }
    }

    /// Answers a query. Unless the state `is_current`, the client may know a newer one.
    fn read(&self, query: Query, is_current: bool) -> Watch {
        let revision = self.journal.revision;
        let is_behind = |known: u64| !is_current && known > revision;
        let answer = match query {
            Query::Get { map, key } => json!(self.maps.get(&map, &key)),
            Query::Changes { map, key, after, base } => {
                let changes = || self.maps.changes((&map, key.as_deref()), (after, base), revision);
                match (!is_behind(after.max(base))).then(changes).flatten() {
                    Some(page) => json!(page),
                    None => return Watch::Wait(maps::topic(&map, key.as_deref())),
                }
            }
            Query::Counter { name } => json!(self.counters.get(&name).unwrap_or(&0)),
            Query::Length { queue } => json!(self.claims.queue_len(queue)),
            Query::Owner { lock } => json!(self.claims.owner(lock)),
            Query::Claim { id, ticket, token } => {
                let state = self.claims.state(id);
                let is_same = state.as_ref().is_some_and(|state| state.1 == token);
                if is_same || is_behind(token.unwrap_or(ticket)) {
                    return Watch::Wait(claims::topic(id));
                }
                json!(state)
            }
            Query::Pause => return Watch::Wait(Topic::new(())),
        };
        Watch::Answer(Value::Array(vec![answer]))
    }

    fn write_snapshot(&self, out: impl Write) -> serde_json::Result<()> {
        let Shared { journal, has_ticks, sessions, counters, maps, claims } = self;
        let state = (
            journal.revision,
            has_ticks,
            sessions,
            counters,
            maps.horizon,
            maps.save(),
            claims.save(),
        );
        serde_json::to_writer(out, &(format::VERSION, state))
    }
}

impl Extension for Shared {
    const NAME: &'static str = format::NAME;
}

impl Replicated for Shared {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, command: Command, _: &Entry) -> Result<Reply, Fatal> {
        Ok(self.execute(command.0))
    }

    fn on_query(&self, query: &Value) -> Result<Value, BoxError> {
        Ok(match self.read(Query::decode(query)?, true) {
            Watch::Answer(answer) => answer,
            Watch::Wait(_) => json!([]),
        })
    }

    fn on_watch(&self, query: &Value) -> Result<Watch, BoxError> {
        Ok(self.read(Query::decode(query)?, false))
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        std::mem::take(&mut self.journal.changes)
    }

    fn on_liveness_change(&mut self, member: &str, _: Liveness) {
        if self.sessions.remove(member).is_some() {
            self.claims.end_of_member(member, &mut self.journal);
        }
    }

    fn on_tick(&mut self, time: Duration, _: u64) {
        self.has_ticks = true;
        let now_ms = time.as_millis() as u64;
        self.maps.tick(now_ms, &mut self.journal);
        self.claims.tick(now_ms, &mut self.journal);
    }
}

impl Restorable for Shared {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut snapshot = Vec::new();
        self.write_snapshot(&mut snapshot)?;
        Ok(snapshot)
    }

    /// The copy shares all keys, values and jobs.
    fn state_view(&self) -> Result<StateView, BoxError> {
        let copy = self.clone();
        Ok(Box::new(move |out| {
            let mut out = BufWriter::new(out);
            copy.write_snapshot(&mut out)?;
            Ok(out.flush()?)
        }))
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let invalid = |error| format!("the snapshot is not one of {}: {error}", format::NAME);
        let (version, serde_core::de::IgnoredAny) =
            serde_json::from_slice(snapshot).map_err(invalid)?;
        format::check_version(version)?;
        let (_, state): Saved = serde_json::from_slice(snapshot).map_err(invalid)?;
        let (revision, has_ticks, sessions, counters, horizon, maps, (claims, jobs)) = state;
        let bytes = counters.keys().map(|name| cost(&[name])).sum();
        let mut journal = Journal { revision, bytes, changes: Vec::new() };
        let maps = Maps::load(horizon, maps, &mut journal);
        let loaded = maps.zip(Claims::load(claims, jobs, &mut journal));
        let (maps, claims) = loaded
            .filter(|_| (1..MAX_REVISION).contains(&revision))
            .ok_or("the snapshot of the shared structures contains impossible numbers")?;
        *self = Shared { journal, has_ticks, sessions, counters, maps, claims };
        Ok(())
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Journal { revision, bytes, .. } = self.journal;
        write!(f, "Shared {{ revision: {revision}, bytes: {bytes}, .. }}")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::shared::format::{ClaimState, MAX_VALUE_BYTES, Page, Target};

    fn write(state: &mut Shared, key: &str, value: Option<String>, ttl_ms: Option<u64>) -> Reply {
        state.execute(Action::Write {
            map: "m".into(),
            key: key.into(),
            value,
            expected: None,
            ttl_ms,
        })
    }

    fn claim(state: &mut Shared, number: u64, is_lock: bool, holder: Holder) -> Reply {
        let target = Target { is_lock, name: "a".into() };
        state.execute(Action::Claim { id: (0, number), target, holder })
    }

    fn token(state: &Shared, number: u64) -> Option<Option<u64>> {
        state.claims.state((0, number)).map(|(_, token, _): ClaimState| token)
    }

    fn restored(state: &Shared) -> Shared {
        let mut copy = Shared::default();
        copy.load_snapshot(&state.save_snapshot().unwrap()).unwrap();
        copy
    }

    fn tick(state: &mut Shared, ms: u64) {
        Replicated::on_tick(state, Duration::from_millis(ms), 0);
    }

    /// Follows a map page by page.
    #[derive(Default)]
    struct Watcher {
        copy: BTreeMap<String, String>,
        position: (u64, u64),
    }

    impl Watcher {
        /// Reads one page. Returns whether it has replaced the copy, and whether more follows.
        fn read(&mut self, state: &Shared, key: Option<&str>) -> (bool, bool) {
            let page = state.maps.changes(("m", key), self.position, state.journal.revision);
            let Some((is_reset, after, base, has_more, items)): Option<Page> = page else {
                return (false, false);
            };
            self.copy.retain(|_, _| !is_reset);
            for (key, _, value) in items {
                self.copy.remove(&key);
                self.copy.extend(value.map(|value| (key, value)));
            }
            self.position = (after, base);
            (is_reset, has_more)
        }
    }

    #[test]
    fn a_watcher_starts_over_when_its_removals_are_forgotten() {
        let (mut state, mut watchers) = (Shared::default(), [(); 3].map(|()| Watcher::default()));
        for key in ["stays", "goes"] {
            write(&mut state, key, Some("1".into()), None).unwrap();
        }
        let mut read_all = |state: &Shared| {
            let keys = [None, Some("stays"), Some("goes")].into_iter();
            Vec::from_iter(
                watchers
                    .iter_mut()
                    .zip(keys)
                    .map(|(it, key)| (it.read(state, key).0, it.copy.len())),
            )
        };
        assert_eq!(read_all(&state), [(true, 2), (true, 1), (true, 1)]);
        write(&mut state, "goes", None, None).unwrap();
        for key in 0..10_000 {
            write(&mut state, &key.to_string(), Some("1".into()), None).unwrap();
            write(&mut state, &key.to_string(), None, None).unwrap();
        }
        assert_eq!(read_all(&restored(&state)), [(true, 1), (false, 1), (true, 0)]);
    }

    #[test]
    fn a_watcher_follows_writes_between_its_pages() {
        let (mut state, mut watcher) = (Shared::default(), Watcher::default());
        let long = || Some("1".repeat(MAX_VALUE_BYTES));
        (0..10).for_each(|key| drop(write(&mut state, &key.to_string(), long(), None)));
        assert_eq!((watcher.read(&state, None), watcher.copy.len()), ((true, true), 4));
        for (key, value) in [("0", None), ("1", Some("2".to_string())), ("9", None)] {
            write(&mut state, key, value, None).unwrap();
        }
        while watcher.read(&state, None) == (false, true) {}
        assert!(watcher.copy.keys().eq(["1", "2", "3", "4", "5", "6", "7", "8"]));
        assert_eq!(watcher.copy["1"], "2");
    }

    #[test]
    fn a_node_that_is_behind_its_client_lets_a_watch_wait() {
        let changes = Query::Changes { map: "m".into(), key: None, after: 9, base: 0 };
        for query in [changes, Query::Claim { id: (0, 1), ticket: 9, token: None }] {
            assert!(matches!(Shared::default().read(query.clone(), false), Watch::Wait(_)));
            assert!(matches!(Shared::default().read(query, true), Watch::Answer(_)));
        }
    }

    #[test]
    fn periods_begin_with_the_next_tick() {
        let mut state = Shared::default();
        assert_eq!(claim(&mut state, 1, true, Holder::Lease(50)).unwrap_err().0, refusal::NO_TICKS);
        tick(&mut state, 0);
        write(&mut state, "key", Some("1".into()), Some(50)).unwrap();
        claim(&mut state, 1, true, Holder::Lease(50)).unwrap();
        let mut alive_at = |ms| {
            tick(&mut state, ms);
            let alive = (state.maps.get("m", "key").is_some(), token(&state, 1).is_some());
            state.claims.renew((0, if ms == 1_050 { 1 } else { 0 }));
            alive
        };
        let alive = [1_000, 1_050, 1_051, 1_101, 1_102].map(&mut alive_at);
        assert_eq!(
            alive,
            [(true, true), (true, true), (false, true), (false, true), (false, false)]
        );
    }

    #[test]
    fn a_late_claim_of_a_failed_member_is_refused() {
        let mut state = Shared::default();
        let join = |state: &mut Shared, name: &str| {
            let session = state.execute(Action::Join { member: name.into() }).unwrap();
            Holder::Member(name.into(), session.as_u64().unwrap())
        };
        let (a, b) = (join(&mut state, "a"), join(&mut state, "b"));
        for (number, holder) in [(1, &a), (2, &a), (3, &b)] {
            claim(&mut state, number, true, holder.clone()).unwrap();
        }
        let first = token(&state, 1);
        Replicated::on_liveness_change(&mut state, "a", Liveness::new(false, 9));
        assert_eq!((token(&state, 1), token(&state, 2)), (None, None));
        assert!(token(&state, 3) > first);
        join(&mut state, "a");
        assert_eq!(claim(&mut state, 4, true, a).unwrap_err().0, refusal::OLD_SESSION);
    }

    #[test]
    fn a_full_state_can_still_shrink() {
        let mut state = Shared::default();
        tick(&mut state, 0);
        write(&mut state, "key", Some("100".into()), None).unwrap();
        let push = || Action::Push { queue: "a".into(), job: "1".into() };
        state.execute(push()).unwrap();
        state.journal.bytes = MAX_STATE_BYTES;
        let add = Action::Add { counter: "c".into(), amount: 1 };
        let longer = write(&mut state, "key", Some("1000".into()), None);
        for reply in [longer, state.execute(push()), state.execute(add)] {
            assert!(reply.unwrap_err().1.contains("268435456 bytes"));
        }
        write(&mut state, "key", Some("1".into()), None).unwrap();
        claim(&mut state, 0, false, Holder::Lease(1)).unwrap();
        state.execute(Action::Release { id: (0, 0), is_done: true }).unwrap();
        state.execute(push()).unwrap();
        let mut claims = (1..).map(|number| claim(&mut state, number, true, Holder::Lease(1)));
        assert_eq!(claims.position(|reply| reply.is_err()), Some(MAX_CLAIMS));
    }

    #[test]
    fn a_snapshot_with_a_duplicate_or_future_ticket_is_refused() {
        let load = |ticket: u64| {
            let claim =
                |number, ticket| json!([[0, number], true, "a", null, null, ticket, null, null]);
            let snapshot =
                json!([1, [5, true, {}, {}, 0, [], [[claim(1, 2), claim(2, ticket)], []]]]);
            Shared::default().load_snapshot(snapshot.to_string().as_bytes()).is_ok()
        };
        assert_eq!([2, 3, 6].map(load), [false, true, false]);
    }

    fn step(state: &mut Shared, now_ms: u64, (kind, a, b): (u8, u64, u64)) -> Option<Reply> {
        let (name, id) = ((a % 2).to_string(), (0, a));
        let session = state.sessions.get(&name).copied().unwrap_or(0);
        let action = match kind {
            0 => {
                tick(state, now_ms);
                return None;
            }
            1 => {
                Replicated::on_liveness_change(state, &name, Liveness::new(true, 1));
                return None;
            }
            2 => Action::Join { member: name },
            3 => Action::Add { counter: name, amount: b as i64 - 1 },
            4 => Action::Push { queue: name, job: b.to_string() },
            5 => Action::Renew { id },
            6 => Action::Release { id, is_done: b > 1 },
            7 | 8 => {
                let holder =
                    if b < 2 { Holder::Lease(9) } else { Holder::Member(name.clone(), session) };
                Action::Claim { id, target: Target { is_lock: kind == 7, name }, holder }
            }
            _ => {
                let (value, ttl_ms) = ((b > 0).then(|| b.to_string()), (b == 3).then_some(9));
                Action::Write { map: name, key: a.to_string(), value, expected: None, ttl_ms }
            }
        };
        Some(state.execute(action))
    }

    proptest! {
        #[test]
        fn a_restored_state_behaves_like_the_original(
            steps in prop::collection::vec((0..11_u8, 0..6_u64, 0..4_u64), 0..80),
        ) {
            let (mut state, mut copy) = (Shared::default(), Shared::default());
            for (now_ms, input) in (0..).zip(steps) {
                copy = restored(&copy);
                prop_assert_eq!(step(&mut state, now_ms, input), step(&mut copy, now_ms, input));
                prop_assert_eq!(state.save_snapshot().unwrap(), copy.save_snapshot().unwrap());
                prop_assert_eq!(state.journal.bytes, copy.journal.bytes);
            }
        }
    }
}
