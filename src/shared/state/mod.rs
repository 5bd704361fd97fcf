//! The state machine of the shared structures.
//!
//! `maps`, `counters`, `queues`, `claims` and `delays` each own a table, `timers` their periods, and
//! `journal` what they have in common. This file applies the commands, and makes the changes that
//! involve several tables. `transaction` applies a transaction, `reads` answers the queries, and
//! `pins` keeps the pages of long reads. `snapshot` saves the state.

mod claims;
mod counters;
mod delays;
mod journal;
mod maps;
mod pins;
mod queues;
mod reads;
mod snapshot;
mod timers;
mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::de::Deserialize;
use serde_json::{Value, json};

use crate::{BoxError, Combined, Entry, Extension, Fatal, Liveness, Replicated, Topic, Watch};

use self::claims::{Claim, Claims, Resource, SavedClaim};
use self::counters::Counters;
use self::delays::Delays;
use self::journal::{Journal, refuse};
use self::maps::Maps;
use self::pins::Pins;
use self::queues::Queues;
use self::timers::Timer;
use super::format::v2::{Holder, Target};
use super::format::{self, ClaimId, Command, Message, Query, Refusal, Reply, Text, v1, v2};
use super::format::{FORMAT_2_LEVEL, MAX_CLAIMS, refusal};
use super::listing::StructureKind;

/// Maximum number of sessions. It is far more than a cluster has members.
const MAX_SESSIONS: usize = 4096;

/// The state machine that contains all maps, counters, queues and locks of a cluster.
///
/// Pass it to [`Config::state_machine`](crate::Config::state_machine) on every node, alone or
/// [`with`](Shared::with) your own state.
#[derive(Clone, Default)]
pub struct Shared {
    journal: Journal,
    has_ticks: bool,
    /// Whether the state may contain something that format 1 cannot save.
    needs_format_2: bool,
    /// The number of each member's session.
    sessions: BTreeMap<Text, u64>,
    counters: Counters,
    maps: Maps,
    queues: Queues,
    claims: Claims,
    delays: Delays,
    pins: Pins,
}

/// The effect that the end of a claim has on its job.
#[derive(Clone, Copy)]
enum End {
    Done,
    Failed,
    /// The job returns to its place, and counts no attempt.
    Withdrawn,
}

impl Shared {
    /// Returns a state machine with the shared structures and your own state. Clients of both work
    /// with its node. [`Combined`] describes the limits, and how to upgrade a cluster to it.
    pub fn with<M: Replicated>(own: M) -> Combined<M, Shared> {
        Combined::new(own)
    }

    pub(super) fn has_claim(&self, id: ClaimId) -> bool {
        self.claims.get(id).is_some()
    }

    /// Returns whether a member has a session of format 1.
    pub(super) fn lacks_delay(&self, member: &str) -> bool {
        self.sessions.contains_key(member) && self.delays.of_member(member).is_none()
    }

    /// Applies a command at this feature level.
    pub(super) fn execute(&mut self, command: Command, level: u32) -> Reply {
        command.check_limits().map_err(|text| refuse(refusal::LIMIT, text))?;
        match command.0 {
            Message::V1(action) => self.execute_v1(action, level),
            Message::V2(action) if level >= FORMAT_2_LEVEL => {
                self.needs_format_2 = true;
                self.execute_v2(action)
            }
            // The node cannot refuse this command if an untyped state machine wraps this one. Older
            // nodes skip it then, so it must change nothing here.
            Message::V2(_) => Err(refuse(refusal::OLD_LEVEL, "")),
        }
    }

    fn execute_v1(&mut self, action: v1::Action, level: u32) -> Reply {
        Ok(match action {
            v1::Action::Write { map, key, value, expected, ttl_ms } => {
                let (version, old) = self.maps.get(&map, &key).unzip();
                let is_expected = expected.is_none_or(|it| it == version.unwrap_or(0));
                if !is_expected || old.is_none() && value.is_none() {
                    return Ok(Value::Null);
                }
                let cost = |value| maps::cost_of(&map, &key, value);
                self.journal.check_room(cost(value.as_ref()), cost(old))?;
                ttl_ms.map_or(Ok(()), |_| self.check_ticks(level))?;
                self.write((map, key), value, ttl_ms).into()
            }
            v1::Action::Add { counter, amount } => {
                let old = self.counters.get(&counter);
                let (sum, cost) = (counters::sum(old, amount)?, counters::cost_of);
                self.journal.check_room(cost(&counter, sum), cost(&counter, old))?;
                self.counters.set(counter, sum, &mut self.journal);
                sum.into()
            }
            v1::Action::Push { queue, job } => {
                self.journal.check_room(queues::cost_of(&queue, &job), 0)?;
                self.push(queue, job, 0).into()
            }
            v1::Action::Join { member } => self.join(member)?,
            v1::Action::Lock { id, name, holder } => {
                self.claim_v1(id, Claim::new(StructureKind::Lock, name), holder.0, level)?
            }
            v1::Action::Take { id, queue, holder } => {
                self.claim_v1(id, Claim::new(StructureKind::Queue, queue), holder.0, level)?
            }
            v1::Action::Renew { id } => self.claims.renew(id).into(),
            v1::Action::Release { id, is_done } => {
                self.release(id, if is_done { End::Done } else { End::Failed }).into()
            }
        })
    }

    fn execute_v2(&mut self, action: v2::Action) -> Reply {
        Ok(match action {
            v2::Action::Join { member, delay_ms } => {
                let session = self.join(member.clone())?;
                self.delays.set_of_member(member, delay_ms);
                session
            }
            v2::Action::Claim { id, target, holder, label } => {
                if !self.has_claim(id) {
                    self.check_claim(&holder)?;
                    self.claim_v2(id, target, holder, label)?;
                }
                json!(self.claim_state(id))
            }
            v2::Action::Renew { ids } => ids.into_iter().map(|id| self.claims.renew(id)).collect(),
            v2::Action::Withdraw { id } => self.release(id, End::Withdrawn).into(),
            v2::Action::Break { lock, token, has_delay } => {
                self.break_lock(lock, token, has_delay).into()
            }
            v2::Action::Transaction { claims, versions, effects } => {
                json!(self.transact(&claims, &versions, effects)?)
            }
            v2::Action::Retry { queue, number } => {
                let existed = self.queues.retry(&queue, number, &mut self.journal);
                self.grant(&(StructureKind::Queue, queue));
                existed.into()
            }
            v2::Action::Discard { queue, number } => {
                self.queues.discard(&queue, number, &mut self.journal).is_some().into()
            }
        })
    }

    /// Sets or removes a key, and returns its version. A removal also ends the claim that holds it,
    /// and a held key does not expire.
    fn write(&mut self, key: (Text, Text), value: Option<Text>, ttl_ms: Option<u64>) -> u64 {
        if value.is_none() {
            self.remove_holder(&key);
        }
        let ttl_ms = ttl_ms.filter(|_| self.claims.holder_of_key(&key).is_none());
        self.pins.on_write();
        self.maps.write(key, value, ttl_ms, &mut self.journal)
    }

    fn remove_holder(&mut self, key: &(Text, Text)) {
        if let Some(id) = self.claims.holder_of_key(key) {
            self.claims.remove(id, &mut self.journal);
        }
    }

    /// Adds a job, and returns its number.
    fn push(&mut self, queue: Text, job: Text, delay_ms: u64) -> u64 {
        let number = self.queues.push(&queue, job, delay_ms, &mut self.journal);
        self.grant(&(StructureKind::Queue, queue));
        number
    }

    fn join(&mut self, member: Text) -> Reply {
        if self.sessions.len() >= MAX_SESSIONS && !self.sessions.contains_key(&member) {
            return Err(refuse(refusal::LIMIT, "there are too many members"));
        }
        Ok(json!(self.sessions.entry(member).or_insert_with(|| self.journal.next_number())))
    }

    fn check_claim(&self, holder: &Holder) -> Result<(), Refusal> {
        if self.claims.len() >= MAX_CLAIMS {
            let text = format!("there are already {MAX_CLAIMS} owners, waiters and held keys");
            return Err(refuse(refusal::LIMIT, text));
        }
        match holder {
            Holder::Member { name, session } if self.sessions.get(name) != Some(session) => {
                Err(refuse(refusal::OLD_SESSION, ""))
            }
            _ => Ok(()),
        }
    }

    /// An older leader writes ticks only with `tick_ms`, so a period might never end.
    fn check_ticks(&self, level: u32) -> Result<(), Refusal> {
        match self.has_ticks || level >= FORMAT_2_LEVEL {
            true => Ok(()),
            false => Err(refuse(refusal::NO_TICKS, "")),
        }
    }

    fn claim_v1(&mut self, id: ClaimId, claim: Claim, holder: Holder, level: u32) -> Reply {
        self.check_claim(&holder)?;
        if let Holder::Lease { .. } = holder {
            self.check_ticks(level)?;
        }
        if !self.has_claim(id) {
            self.add_claim(id, claim, holder);
        }
        Ok(json!(self.claim_state(id).map(|it| (it.ticket, it.token, it.job))))
    }

    /// Adds a claim, unless it would have to wait and may not.
    fn claim_v2(
        &mut self,
        id: ClaimId,
        target: Target,
        holder: Holder,
        label: Text,
    ) -> Result<(), Refusal> {
        let claim = match target {
            Target::Lock { name, may_wait, value } => {
                if !may_wait && self.claims.owner(name.clone()).is_some() {
                    return Ok(());
                }
                let claim = Claim { value, ..Claim::new(StructureKind::Lock, name) };
                self.journal.check_room(claim.cost(), 0)?;
                claim
            }
            Target::Job { queue, max_attempts } => {
                Claim { max_attempts, ..Claim::new(StructureKind::Queue, queue) }
            }
            Target::Key { map, key, value } => {
                let old = self.maps.get(&map, &key).map(|(_, old)| old);
                let cost = |value| maps::cost_of(&map, &key, value);
                self.journal.check_room(cost(Some(&value)), cost(old))?;
                let map_and_key = (map.clone(), key.clone());
                self.remove_holder(&map_and_key);
                let token = Some(self.write(map_and_key, Some(value), None));
                Claim { token, key: Some(key), ..Claim::new(StructureKind::Map, map) }
            }
        };
        self.add_claim(id, Claim { label: Some(label), ..claim }, holder);
        Ok(())
    }

    fn add_claim(&mut self, id: ClaimId, claim: Claim, holder: Holder) {
        let (member, lease) = match holder {
            Holder::Member { name, .. } => (Some(name), None),
            Holder::Lease { ttl_ms } => (None, Some(Timer::new(ttl_ms))),
        };
        let claim = Claim { member, ticket: self.journal.next_number(), ..claim };
        let resource = claim.resource();
        self.claims.insert(SavedClaim { id, claim, lease }, &mut self.journal);
        self.grant(&resource);
    }

    /// Gives a free lock, or the jobs of a queue, to the first waiters.
    fn grant(&mut self, resource: &Resource) {
        while let claimants = self.claims.of_resource(resource)
            && !claimants.waiting.is_empty()
        {
            let job = match resource {
                (StructureKind::Lock, _) if claimants.granted.is_empty() => None,
                (StructureKind::Queue, name) if !self.queues.get(name).ready.is_empty() => {
                    self.queues.pop(name)
                }
                _ => return,
            };
            self.claims.grant(resource, job, &mut self.journal);
        }
    }

    /// Ends a claim at the request of its owner. Returns whether it existed.
    fn release(&mut self, id: ClaimId, end: End) -> bool {
        let existed = self.has_claim(id);
        self.delays.on_release(id, &mut self.journal);
        self.end_claims([id], end);
        existed
    }

    /// Ends all of these claims first, so that none of them receives what another one had.
    fn end_claims(&mut self, ids: impl IntoIterator<Item = ClaimId>, end: End) {
        let mut resources = BTreeSet::new();
        for id in ids {
            let Some(claim) = self.claims.remove(id, &mut self.journal) else { continue };
            resources.insert(claim.resource());
            let counts_attempts = claim.is_format_2();
            let Claim { name, key, job, max_attempts, .. } = claim;
            match (job, end) {
                (Some(job), End::Done) => self.journal.bytes -= queues::cost_of(&name, &job.value),
                (Some(job), End::Failed) if counts_attempts => {
                    self.queues.on_attempt_failed(&name, job, max_attempts);
                }
                (Some(job), _) => self.queues.insert(&name, job, None),
                (None, _) => {}
            }
            if let Some(key) = key {
                self.write((name, key), None, None);
            }
        }
        resources.iter().for_each(|resource| self.grant(resource));
    }

    /// Ends the claim that owns the lock with this token. Without `has_delay`, it can also end a delay
    /// with this token. Returns whether it has ended either.
    fn break_lock(&mut self, lock: Text, token: u64, has_delay: bool) -> bool {
        let owner = self.claims.owner(lock.clone()).filter(|(_, it)| it.token == Some(token));
        let Some((id, _)) = owner else {
            return !has_delay && self.delays.cancel(&lock, token, &mut self.journal);
        };
        if has_delay {
            self.delay_next_owner(id);
        }
        self.end_claims([id], End::Failed);
        true
    }

    /// Lets the next owner of a lock wait until this claim, which is about to end, knows of its loss.
    fn delay_next_owner(&mut self, id: ClaimId) {
        let Some(claim) = self.claims.get(id).filter(|claim| claim.owns_lock()) else { return };
        let of_member = || self.delays.of_member(claim.member.as_ref()?);
        if let Some(length_ms) = self.claims.lease_ms(id).or_else(of_member) {
            let broken = (id, claim.token.unwrap_or_default());
            self.delays.on_break(claim.name.clone(), broken, length_ms, &mut self.journal);
        }
    }
}

impl Extension for Shared {
    const NAME: &'static str = format::NAME;
}

impl Replicated for Shared {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, command: Command, entry: &Entry) -> Result<Reply, Fatal> {
        Ok(self.execute(command, entry.feature_level()))
    }

    fn feature_level_of(command: &Command) -> u32 {
        if command.is_format_2() { FORMAT_2_LEVEL } else { 1 }
    }

    fn on_query(&self, query: &Value) -> Result<Value, BoxError> {
        Ok(match self.read(Query::deserialize(query)?, true) {
            Watch::Answer(answer) => answer,
            Watch::Wait(_) => json!([]),
        })
    }

    fn on_watch(&self, query: &Value) -> Result<Watch, BoxError> {
        Ok(self.read(Query::deserialize(query)?, false))
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        std::mem::take(&mut self.journal.changes)
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        if self.sessions.remove(member).is_some() {
            let own = || self.claims.iter().filter(|(_, it)| it.member.as_deref() == Some(member));
            let locks = own().filter(|(_, it)| it.owns_lock()).map(|(_, it)| it.name.clone());
            let (locks, ids) = (locks.collect(), Vec::from_iter(own().map(|(id, _)| id)));
            self.delays.end_session(member, locks, liveness.follows_stop(), &mut self.journal);
            self.end_claims(ids, End::Failed);
        }
        if liveness.up {
            self.delays.on_member_up(member, liveness.follows_stop(), &mut self.journal);
        }
    }

    fn next_tick(&self) -> Option<Duration> {
        let Shared { maps, queues, claims, delays, .. } = self;
        [maps.next_tick_ms(), queues.next_tick_ms(), claims.next_tick_ms(), delays.next_tick_ms()]
            .into_iter()
            .flatten()
            .min()
            .map(Duration::from_millis)
    }

    fn on_tick(&mut self, time: Duration, _: u64) {
        self.has_ticks = true;
        let now_ms = time.as_millis() as u64;
        for key in self.maps.tick(now_ms) {
            self.write(key, None, None);
        }
        let ended = self.claims.tick(now_ms);
        self.end_claims(ended, End::Failed);
        for queue in self.queues.tick(now_ms, &mut self.journal) {
            self.grant(&(StructureKind::Queue, queue));
        }
        self.delays.tick(now_ms, &mut self.journal);
    }

    /// The claims in a backup are outdated, and their tokens may be below those of later owners.
    fn on_cluster_restore(&mut self, unix_time: Duration) {
        self.needs_format_2 = true;
        self.journal.skip_to(unix_time);
        let ids = Vec::from_iter(self.claims.iter().map(|(id, _)| id));
        ids.iter().for_each(|id| self.delay_next_owner(*id));
        self.end_claims(ids, End::Withdrawn);
        self.maps.on_restore(&mut self.journal);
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

    use super::maps::Keys;
    use super::*;
    use crate::Restorable;
    use crate::shared::format::v2::{Effect, HeldClaim};
    use crate::shared::format::{MAX_STATE_BYTES, MAX_VALUE_BYTES};

    const LEASE: Holder = Holder::Lease { ttl_ms: 50 };

    fn run(state: &mut Shared, command: impl Into<Command>) -> Reply {
        state.execute(command.into(), FORMAT_2_LEVEL)
    }

    fn write(state: &mut Shared, key: &str, value: Option<String>, ttl_ms: Option<u64>) -> Reply {
        let (map, key, value) = ("m".into(), key.into(), value.map(Text::from));
        run(state, v1::Action::Write { map, key, value, expected: None, ttl_ms })
    }

    fn claim(state: &mut Shared, number: u64, is_lock: bool, holder: Holder) -> Reply {
        let (id, name, holder) = ((0, number), Text::from("a"), v1::Holder(holder));
        match is_lock {
            true => run(state, v1::Action::Lock { id, name, holder }),
            false => run(state, v1::Action::Take { id, queue: name, holder }),
        }
    }

    fn token(state: &Shared, number: u64) -> Option<Option<u64>> {
        state.claims.get((0, number)).map(|claim| claim.token)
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
        fn read(&mut self, state: &Shared, keys: Keys) -> (bool, bool) {
            let page = state.maps.changes(("m", keys), self.position, state.journal.revision);
            let Some(page) = page else { return (false, false) };
            self.copy.retain(|_, _| !page.is_reset);
            for v2::Change { key, value, .. } in page.items {
                self.copy.remove(&*key);
                self.copy.extend(value.map(|value| (key.to_string(), value.to_string())));
            }
            self.position = (page.after, page.base);
            (page.is_reset, page.has_more)
        }
    }

    const ALL: Keys = Keys::Prefix("");

    /// The keys that come and go exceed the tombstones, which would start a read without a pin again.
    #[test]
    fn a_pinned_read_keeps_its_version_and_continues_without_its_pin() {
        let mut state = Shared::default();
        let fill = |state: &mut Shared, digit: &str| {
            let put = |key: u8| write(state, &key.to_string(), Some(digit.repeat(200_000)), None);
            (0..20).map(put).for_each(drop);
        };
        let page = |state: &Shared, last: Option<&v2::Page>| {
            let (after, base, pinned_at) =
                last.map_or((0, 0, Some(0)), |it| (it.after, it.base, it.pinned_at));
            let query =
                v2::Query::Changes { map: "m".into(), prefix: "".into(), after, base, pinned_at };
            let Watch::Answer(answer) = state.read(query.into(), true) else { panic!("no page") };
            v2::Page::deserialize(&answer[0]).unwrap()
        };
        let has_only = |page: &v2::Page, digit| {
            page.items.iter().all(|it| it.value.as_ref().is_some_and(|it| it.starts_with(digit)))
        };
        fill(&mut state, "1");
        let (mut last, revision) = (page(&state, None), state.journal.revision);
        fill(&mut state, "2");
        let elsewhere = page(&restored(&state), Some(&last));
        assert!(!elsewhere.is_reset && has_only(&elsewhere, '2'));
        for key in 0..11_000 {
            [Some("0".to_string()), None]
                .map(|it| write(&mut state, &format!("t{key}"), it, None))
                .into_iter()
                .for_each(drop);
        }
        let mut count = last.items.len();
        while last.has_more {
            last = page(&state, Some(&last));
            assert!(!last.is_reset && has_only(&last, '1'));
            count += last.items.len();
        }
        assert_eq!((count, last.after), (20, revision));
    }

    #[test]
    fn the_watcher_of_a_prefix_sees_only_its_keys_and_leaves_other_changes_behind() {
        // The first prefix is read in the order of its keys, and the second in that of the versions.
        for count in [3, 5_000] {
            let (mut state, mut watcher) = (Shared::default(), Watcher::default());
            let fill = |state: &mut Shared, prefix: &str, count: usize| {
                let put = |key| {
                    drop(write(state, &format!("{prefix}{key}"), Some("1".repeat(300)), None))
                };
                (0..count).rev().for_each(put);
            };
            [("a", 9), ("b", count), ("c", 9)].iter().for_each(|it| fill(&mut state, it.0, it.1));
            let mut follow = |state: &Shared| {
                while watcher.read(state, Keys::Prefix("b")).1 {}
                (watcher.copy.len(), watcher.position.0 == state.journal.revision)
            };
            assert_eq!(follow(&state), (count, true));
            fill(&mut state, "c", 9);
            assert_eq!(follow(&state), (count, false));
            fill(&mut state, "c", 300);
            assert_eq!(follow(&state), (count, true));
            write(&mut state, "b1", None, None).unwrap();
            assert_eq!(follow(&state), (count - 1, true));
        }
    }

    #[test]
    fn a_watcher_starts_over_when_its_removals_are_forgotten() {
        let (mut state, mut watchers) = (Shared::default(), [(); 3].map(|()| Watcher::default()));
        for key in ["stays", "goes"] {
            write(&mut state, key, Some("1".into()), None).unwrap();
        }
        let mut read_all = |state: &Shared| {
            let keys = [ALL, Keys::One("stays"), Keys::One("goes")].into_iter();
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
        assert_eq!((watcher.read(&state, ALL), watcher.copy.len()), ((true, true), 4));
        for (key, value) in [("0", None), ("1", Some("2".to_string())), ("9", None)] {
            write(&mut state, key, value, None).unwrap();
        }
        while watcher.read(&state, ALL) == (false, true) {}
        assert!(watcher.copy.keys().eq(["1", "2", "3", "4", "5", "6", "7", "8"]));
        assert_eq!(watcher.copy["1"], "2");
    }

    #[test]
    fn a_node_that_is_behind_its_client_lets_a_watch_wait() {
        let id = (0, 1);
        for query in [
            Query::from(v1::Query::Changes { map: "m".into(), key: None, after: 9, base: 0 }),
            v1::Query::Claim { id, ticket: 9, token: None }.into(),
            v2::Query::Claim { id, ticket: 9 }.into(),
            v2::Query::Delay { lock: "a".into(), token: 9, known_ms: None }.into(),
        ] {
            assert!(matches!(Shared::default().read(query.clone(), false), Watch::Wait(_)));
            assert!(matches!(Shared::default().read(query, true), Watch::Answer(_)));
        }
    }

    #[test]
    fn below_level_3_a_lease_needs_a_tick_and_format_2_changes_nothing() {
        let mut state = Shared::default();
        let lock = v1::Action::Lock { id: (0, 1), name: "a".into(), holder: v1::Holder(LEASE) };
        let join = v2::Action::Join { member: "a".into(), delay_ms: 1 };
        let reasons = [lock.into(), join.into()].map(|it| state.execute(it, 2).unwrap_err().0);
        assert_eq!(reasons, [refusal::NO_TICKS, refusal::OLD_LEVEL]);
        assert_eq!(state.save_snapshot().unwrap(), Shared::default().save_snapshot().unwrap());
    }

    #[test]
    fn a_restore_raises_the_revision_with_any_clock() {
        let mut state = Shared::default();
        let revisions = [1_800_000_000, 1, u64::MAX].map(|seconds| {
            state.on_cluster_restore(Duration::from_secs(seconds));
            state.journal.revision
        });
        assert_eq!(revisions, [1_800_000_000_000_001, 1_800_004_294_967_298, (1 << 52) + 1]);
    }

    #[test]
    fn a_job_waits_longer_after_each_attempt() {
        let (mut state, mut now_ms) = (Shared::default(), 0);
        run(&mut state, v1::Action::Push { queue: "a".into(), job: "1".into() }).unwrap();
        let delays = (0..70).map(|number| {
            let (id, target) = ((0, number), Target::Job { queue: "a".into(), max_attempts: None });
            let take = v2::Action::Claim { id, target, holder: LEASE, label: "".into() };
            assert_eq!(run(&mut state, take).unwrap()["attempts"], number);
            run(&mut state, v1::Action::Release { id, is_done: false }).unwrap();
            let returned_at = now_ms;
            while let Some(at) = state.next_tick() {
                now_ms = now_ms.max(at.as_millis() as u64);
                tick(&mut state, now_ms);
            }
            now_ms - returned_at
        });
        let delays = Vec::from_iter(delays);
        assert_eq!((&delays[..4], delays[69]), (&[0, 251, 501, 1_001][..], 60_001));
    }

    #[test]
    fn periods_begin_with_the_next_tick() {
        let mut state = Shared::default();
        tick(&mut state, 0);
        write(&mut state, "key", Some("1".into()), Some(50)).unwrap();
        claim(&mut state, 1, true, LEASE).unwrap();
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
            let session = run(state, v1::Action::Join { member: name.into() }).unwrap();
            Holder::Member { name: name.into(), session: session.as_u64().unwrap() }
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
        let session = run(state, v2::Action::Join { member: member.into(), delay_ms: 900 });
        let holder =
            Holder::Member { name: member.into(), session: session.unwrap().as_u64().unwrap() };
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
        assert_eq!(change(&mut state, "a", false, false), 900);
        run(&mut state, v1::Action::Release { id: (0, 2), is_done: false }).unwrap();
        assert_eq!(change(&mut state, "c", false, true), 900);
        assert_eq!(change(&mut state, "c", true, true), 900);
        assert!(token(&state, 4).flatten().is_some());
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
        assert_eq!(state.next_tick(), None);
    }

    #[test]
    fn the_number_of_delays_is_limited() {
        let (mut delays, mut journal) = (Delays::default(), Journal::default());
        for names in [0..2, 2..MAX_CLAIMS + 1] {
            delays.set_of_member("a".into(), 900);
            delays.end_session(
                "a",
                names.map(|it| it.to_string().into()).collect(),
                false,
                &mut journal,
            );
        }
        assert_eq!(["0", "1"].map(|lock| delays.of_lock(lock)), [0, 900]);
    }

    #[test]
    fn a_full_state_can_still_shrink() {
        let mut state = Shared::default();
        tick(&mut state, 0);
        write(&mut state, "key", Some("100".into()), None).unwrap();
        let push = || v1::Action::Push { queue: "a".into(), job: "1".into() };
        run(&mut state, push()).unwrap();
        state.journal.bytes = MAX_STATE_BYTES;
        let add = v1::Action::Add { counter: "c".into(), amount: 1 };
        let longer = write(&mut state, "key", Some("1000".into()), None);
        for reply in [longer, run(&mut state, push()), run(&mut state, add)] {
            assert!(reply.unwrap_err().1.contains("268435456 bytes"));
        }
        write(&mut state, "key", Some("1".into()), None).unwrap();
        claim(&mut state, 0, false, LEASE).unwrap();
        let mut finish_and_push = |job: &str| {
            let claims = vec![HeldClaim { id: (0, 0), is_done: true }; 2];
            let effects = vec![Effect::Push { queue: "a".into(), job: job.into(), delay_ms: 0 }];
            run(&mut state, v2::Action::Transaction { claims, versions: Vec::new(), effects })
        };
        assert!(finish_and_push("1000").unwrap_err().1.contains("268435456 bytes"));
        assert_eq!(finish_and_push("100").unwrap()[0], "committed");
        let mut claims = (1..).map(|number| claim(&mut state, number, true, LEASE));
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
        let (name, id) = (Text::from((a % 2).to_string()), (0, a));
        let (key, value) = (Text::from((a % 3).to_string()), Text::from(b.to_string()));
        let session = state.sessions.get(&name).copied().unwrap_or(0);
        let holder = match b {
            0 | 1 => Holder::Lease { ttl_ms: 9 },
            _ => Holder::Member { name: name.clone(), session },
        };
        let claim = |target| {
            v2::Action::Claim { id, target, holder: holder.clone(), label: key.clone() }.into()
        };
        let number = state.queues.get(&name).set_aside.keys().next().copied().unwrap_or(0);
        let command: Command = match kind {
            0 => {
                tick(state, now_ms * 20);
                return None;
            }
            1 => {
                let liveness = Liveness::new(b == 0, 1).after_stop(a > 3);
                Replicated::on_liveness_change(state, &name, liveness);
                return None;
            }
            2 if b == 0 => v1::Action::Join { member: name }.into(),
            3 => v1::Action::Add { counter: name, amount: b as i64 - 1 }.into(),
            4 => v1::Action::Push { queue: name, job: value }.into(),
            5 => v1::Action::Renew { id }.into(),
            6 => v1::Action::Release { id, is_done: b > 2 }.into(),
            7 => v1::Action::Lock { id, name, holder: v1::Holder(holder) }.into(),
            8 => v1::Action::Take { id, queue: name, holder: v1::Holder(holder) }.into(),
            2 | 9 | 10 => {
                let (value, ttl_ms) = ((b > 0).then_some(value), (b == 3).then_some(9));
                v1::Action::Write { map: name, key, value, expected: None, ttl_ms }.into()
            }
            11 => v2::Action::Join { member: name, delay_ms: b * 9 }.into(),
            12 => {
                let token = state.delays.get(&name)?.token;
                v2::Action::Break { lock: name, token, has_delay: false }.into()
            }
            13 => claim(Target::Lock { name, may_wait: b > 0, value: Some(value) }),
            14 => claim(Target::Job { queue: name, max_attempts: (a < 3).then_some(1) }),
            15 => claim(Target::Key { map: name, key: key.clone(), value }),
            16 => {
                let token = state.claims.owner(name.clone())?.1.token?;
                v2::Action::Break { lock: name, token, has_delay: b > 0 }.into()
            }
            17 if b < 2 => v2::Action::Retry { queue: name, number }.into(),
            17 => v2::Action::Discard { queue: name, number }.into(),
            18 if a == 0 => {
                state.on_cluster_restore(Duration::from_secs(b));
                return None;
            }
            _ => {
                let claims = Vec::from_iter((b > 1).then_some(HeldClaim { id, is_done: true }));
                let effects = vec![
                    Effect::Push { queue: name.clone(), job: value, delay_ms: b * 9 },
                    Effect::Remove { map: name, key },
                ];
                v2::Action::Transaction { claims, versions: Vec::new(), effects }.into()
            }
        };
        Some(run(state, command))
    }

    proptest! {
        #[test]
        fn a_restored_state_behaves_like_the_original(
            old_steps in prop::collection::vec((0..11_u8, 0..6_u64, 0..4_u64), 0..40),
            steps in prop::collection::vec((0..20_u8, 0..6_u64, 0..4_u64), 0..80),
        ) {
            let (mut state, mut copy) = (Shared::default(), Shared::default());
            for (now_ms, input) in (0..).zip(old_steps.into_iter().chain(steps)) {
                copy = restored(&copy);
                prop_assert_eq!(step(&mut state, now_ms, input), step(&mut copy, now_ms, input));
                prop_assert_eq!(state.save_snapshot().unwrap(), copy.save_snapshot().unwrap());
                prop_assert_eq!(state.journal.bytes, copy.journal.bytes);
                prop_assert_eq!(state.next_tick(), copy.next_tick());
            }
        }
    }
}
