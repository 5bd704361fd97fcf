//! The state machine of the shared structures.
//!
//! `maps`, `claims` and `delays` own the structures, `timers` their periods, and `journal` what they
//! have in common. A snapshot is JSON. It has format 1 unless there are delays, so that older nodes
//! can read it during an upgrade.
//!
//! ```text
//!   format 1   [1, SAVED]
//!   format 2   [2, SAVED, {"delays": DELAYS}]
//! ```

mod claims;
mod delays;
mod journal;
mod maps;
mod timers;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufWriter, Write};
use std::time::Duration;

use serde_core::de::{Deserialize, IgnoredAny};
use serde_json::{Value, json};

use crate::{BoxError, Combined, Entry, Extension, Fatal, Liveness, Replicated, Restorable};
use crate::{StateView, Topic, Watch};

use self::claims::{Claims, SavedClaim, SavedJob};
use self::delays::Delays;
use self::journal::{Journal, cost};
use self::maps::{Maps, SavedMap};
use super::format::{self, Action, ClaimId, Command, Holder, LockState, Query, Reply, Target};
use super::format::{MAX_CLAIMS, MAX_STATE_BYTES, refusal};

/// Maximum number of sessions. It is far more than a cluster has members.
const MAX_SESSIONS: usize = 4096;
/// Higher than the revision of any real state, so that no later one overflows.
const MAX_REVISION: u64 = 1 << 62;

/// The revision, whether there was a tick, the sessions, the counters, the horizon of empty maps, the
/// maps, and the claims and jobs.
type Saved = (
    u64,
    bool,
    BTreeMap<String, u64>,
    BTreeMap<String, i64>,
    u64,
    Vec<SavedMap<String>>,
    (Vec<SavedClaim<String>>, Vec<SavedJob<String>>),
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
    delays: Delays,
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

    pub(super) fn has_claim(&self, id: ClaimId) -> bool {
        self.claims.contains(id)
    }

    /// Returns whether a member has a session of format 1.
    pub(super) fn lacks_delay(&self, member: &str) -> bool {
        self.sessions.contains_key(member) && !self.delays.has_member(member)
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
            Action::Join { member, delay_ms } => {
                if self.sessions.len() >= MAX_SESSIONS && !self.sessions.contains_key(&member) {
                    return Err(refuse(refusal::LIMIT, "there are too many members"));
                }
                if let Some(delay_ms) = delay_ms {
                    self.delays.set_of_member(member.clone(), delay_ms);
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
            Action::Lock { id, name, holder, may_wait } => {
                self.check_claim(&holder)?;
                let delay_ms = self.delays.of_lock(&name);
                if may_wait || self.claims.owner(name.clone()).is_none() {
                    self.claims.add(id, Target { is_lock: true, name }, holder, &mut self.journal);
                }
                let encode = |(ticket, token, _)| LockState { ticket, token, delay_ms }.encode();
                self.claims.state(id).map_or(Value::Null, encode)
            }
            Action::EndDelay { lock, token } => {
                self.delays.end(&lock, token, &mut self.journal);
                Value::Null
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
            Query::Delay { lock, token, known_ms } => {
                let delay_ms = self.delays.of_lock(&lock);
                if is_behind(token) || known_ms == Some(delay_ms) {
                    return Watch::Wait(delays::topic(&lock));
                }
                json!(delay_ms)
            }
        };
        Watch::Answer(Value::Array(vec![answer]))
    }

    fn write_snapshot(&self, out: impl Write) -> serde_json::Result<()> {
        let Shared { journal, has_ticks, sessions, counters, maps, claims, delays } = self;
        let state = (
            journal.revision,
            has_ticks,
            sessions,
            counters,
            maps.horizon,
            maps.save(),
            claims.save(),
        );
        match delays.is_empty() {
            true => serde_json::to_writer(out, &(1, state)),
            false => serde_json::to_writer(out, &(2, state, json!({ "delays": delays.save() }))),
        }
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

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        if self.sessions.remove(member).is_some() {
            let locks = self.claims.locks_of_member(member);
            self.delays.end_session(member, locks, liveness.follows_stop(), &mut self.journal);
            self.claims.end_of_member(member, &mut self.journal);
        }
        if liveness.up {
            self.delays.on_member_up(member, liveness.follows_stop(), &mut self.journal);
        }
    }

    fn on_tick(&mut self, time: Duration, _: u64) {
        self.has_ticks = true;
        let now_ms = time.as_millis() as u64;
        self.maps.tick(now_ms, &mut self.journal);
        self.claims.tick(now_ms, &mut self.journal);
        self.delays.tick(now_ms, &mut self.journal);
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
        let version = snapshot.strip_prefix(b"[").unwrap_or_default();
        let version = u64::deserialize(&mut serde_json::Deserializer::from_slice(version));
        let version = version.map_err(invalid)?;
        format::check_version(version)?;
        let (state, delays): (Saved, _) = if version == 1 {
            let (IgnoredAny, state) = serde_json::from_slice(snapshot).map_err(invalid)?;
            (state, Delays::default())
        } else {
            let (IgnoredAny, state, mut more) =
                serde_json::from_slice(snapshot).map_err(invalid)?;
            (state, Delays::load(format::field(&mut more, "delays")?)?)
        };
        let (revision, has_ticks, sessions, counters, horizon, maps, (claims, jobs)) = state;
        let bytes = counters.keys().map(|name| cost(&[name])).sum();
        let mut journal = Journal { revision, bytes, changes: Vec::new() };
        let maps = Maps::load(horizon, maps, &mut journal);
        let loaded = maps.zip(Claims::load(claims, jobs, &mut journal));
        let (maps, claims) = loaded
            .filter(|_| (1..MAX_REVISION).contains(&revision))
            .ok_or("the snapshot of the shared structures contains impossible numbers")?;
        *self = Shared { journal, has_ticks, sessions, counters, maps, claims, delays };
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
    use crate::shared::format::{ClaimState, MAX_VALUE_BYTES, Page};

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
            let session =
                state.execute(Action::Join { member: name.into(), delay_ms: None }).unwrap();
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

    /// Lets a member with a delay claim the lock with the claim of this number.
    fn join_and_claim(state: &mut Shared, member: &str, number: u64) {
        let session = state.execute(Action::Join { member: member.into(), delay_ms: Some(900) });
        let holder = Holder::Member(member.into(), session.unwrap().as_u64().unwrap());
        claim(state, number, true, holder).unwrap();
    }

    fn change(state: &mut Shared, member: &str, up: bool, follows_stop: bool) -> u64 {
        Replicated::on_liveness_change(
            state,
            member,
            Liveness::new(up, 9).after_stop(follows_stop),
        );
        restored(state).delays.of_lock("a")
    }

    #[test]
    fn a_delay_outlasts_owners_that_have_not_waited_for_it() {
        let mut state = Shared::default();
        for (number, member) in (1..).zip(["a", "b", "c", "d"]) {
            join_and_claim(&mut state, member, number);
        }
        let end_delay = |state: &mut Shared, token| {
            state.execute(Action::EndDelay { lock: "a".into(), token }).unwrap();
            state.delays.of_lock("a")
        };
        let first = token(&state, 1).flatten().unwrap();
        assert_eq!(change(&mut state, "a", false, false), 900);
        state.execute(Action::Release { id: (0, 2), is_done: false }).unwrap();
        assert_eq!(change(&mut state, "c", false, true), 900);
        assert_eq!(change(&mut state, "c", true, true), 900);
        let last = token(&state, 4).flatten().unwrap();
        assert_eq!([first, last].map(|token| end_delay(&mut state, token)), [900, 0]);
    }

    #[test]
    fn a_stop_a_restart_and_the_cluster_time_end_a_delay() {
        let mut state = Shared::default();
        let mut delays_after = |changes: [(bool, bool); 2]| {
            join_and_claim(&mut state, "a", 1);
            changes.map(|(up, follows_stop)| change(&mut state, "a", up, follows_stop))
        };
        assert_eq!(delays_after([(false, true), (true, true)]), [100, 0]);
        assert_eq!(delays_after([(false, false), (true, true)]), [900, 0]);
        assert_eq!(delays_after([(false, false), (true, false)]), [900, 900]);
        assert_eq!(change(&mut state, "a", true, true), 900, "it may have been replaced");
        let mut delay_at = |ms| {
            tick(&mut state, ms);
            state.delays.of_lock("a")
        };
        // The failure of the member may have been committed long after the first tick.
        assert_eq!([0, 1_000, 1_900, 1_901].map(&mut delay_at), [900, 900, 900, 0]);
        assert!(state.save_snapshot().unwrap().starts_with(b"[1,"));
    }

    #[test]
    fn the_number_of_delays_is_limited() {
        let (mut delays, mut journal) = (Delays::default(), Journal::default());
        for names in [0..2, 2..MAX_CLAIMS + 1] {
            delays.set_of_member("a".into(), 900);
            delays.end_session("a", names.map(|it| it.to_string()).collect(), false, &mut journal);
        }
        assert_eq!(["0", "1"].map(|lock| delays.of_lock(lock)), [0, 900]);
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
                let liveness = Liveness::new(b == 0, 1).after_stop(a > 3);
                Replicated::on_liveness_change(state, &name, liveness);
                return None;
            }
            2 => Action::Join { member: name, delay_ms: (b > 0).then_some(b * 9) },
            11 => Action::EndDelay { lock: name, token: b * 9 },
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
            steps in prop::collection::vec((0..12_u8, 0..6_u64, 0..4_u64), 0..80),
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
