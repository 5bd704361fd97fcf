//! The state machine of the shared structures.
//!
//! `maps`, `counters`, `queues`, `claims`, `revoked` and `delays` each own a table, `timers` their periods, and
//! `journal` what they have in common. `bulk` removes many items of a table.
//! `origin` separates the state from earlier clusters, and `room` limits its
//! size. This file applies the commands, and makes the changes that involve several tables. `jobs` has those of
//! jobs. `transaction` applies a transaction, `reads` answers the queries, and `pins` keeps the pages of long
//! reads. `snapshot` saves the state, in the types of `saved`.

mod bulk;
mod claims;
mod counters;
mod delays;
mod jobs;
mod journal;
mod maps;
mod origin;
mod pins;
mod queues;
mod reads;
mod revoked;
mod room;
pub(super) mod saved;
mod snapshot;
mod timers;
mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};

use crate::client::extension::{Internal, ReadResult, hash_view};
use crate::{
    BoxError, Combined, Entry, Extension, Fatal, Liveness, Replicated, Restorable, TimeLimit,
    Topic, Watch,
};

use self::claims::{Claim, Claims, Details, Resource, SavedClaim};
use self::counters::Counters;
use self::delays::Delays;
use self::journal::{EMPTY_REVISION, Journal, refuse};
use self::maps::Maps;
use self::origin::Origin;
use self::pins::Pins;
use self::queues::Queues;
use self::revoked::{Block, Revoked};
use self::room::Use;
use self::timers::Timer;
use super::format::{self, Action, Answer, ClaimId, Command, End, KeptBy, Query, Target, Text};
use super::format::{EncodedReply, Fate, HoldMode, MAX_CLAIMS, Refusal, Revocation, refusal};
use super::legacy::{self, Past};
use super::listing::StructureKind;

/// Maximum number of sessions. It is far more than a cluster has members.
const MAX_SESSIONS: usize = 4096;

/// The state machine that contains all maps, counters, queues and locks of a cluster.
///
/// Pass it to [`Config::state_machine`](crate::Config::state_machine) on every node, alone or
/// [`with`](Shared::with) your own state.
///
/// A state machine that wraps it by hand forwards the commands with their [`Entry`], the queries, the
/// watches, `take_changes`, `on_liveness_change`, `on_tick` and the snapshots. `Shared` requests its ticks
/// through `take_changes`, so return these topics unchanged. Otherwise, the node logs an error, and falls
/// back to ten ticks a second.
#[derive(Clone, Default)]
pub struct Shared {
    journal: Journal,
    past: Past,
    /// The number of each member's session.
    sessions: BTreeMap<Text, u64>,
    counters: Counters,
    maps: Maps,
    queues: Queues,
    claims: Claims,
    revoked: Revoked,
    delays: Delays,
    origin: Origin,
    pins: Pins,
    /// Only for reads, so it is not saved. It is 0 until the first tick.
    last_tick_ms: u64,
    has_warned: bool,
    /// Whether the next `take_changes` reports the tick and the size.
    must_report: bool,
}

impl Shared {
    /// Returns a state machine with the shared structures and your own state. Clients of both work
    /// with its node. [`Combined`] describes the limits, and how to upgrade a cluster to it.
    ///
    /// Your state also receives the ticks that the structures request.
    pub fn with<M: Replicated>(own: M) -> Combined<M, Shared> {
        Combined::new(own)
    }

    fn fate(&self, id: ClaimId) -> Fate {
        let exists = self.claims.get(id).is_some_and(|claim| !claim.has_ended());
        self.revoked.cause(id).map_or(Fate::Exists(exists), Fate::Revoked)
    }

    /// Separates the state from all earlier clusters, before the first command of a new one.
    fn enter_cluster(&mut self, created_us: u64) {
        if !self.origin.enter(created_us) {
            return;
        }
        self.past = Past::NONE;
        let is_restored = self.journal.revision != EMPTY_REVISION;
        // Unless a wrapper has hidden it, a restore has already raised the revision.
        if self.journal.revision < created_us {
            self.on_cluster_restore(Duration::from_micros(created_us));
        }
        if is_restored {
            // A backup in an old format shows its leases only through the delays of their locks.
            self.origin.on_limit(self.delays.longest_ms());
            self.origin.start_delay(&mut self.journal);
        }
    }

    /// Records the time for which the owner of a lock can miss its loss.
    fn on_limit(&mut self, limit_ms: u64) {
        if self.past.is_over() {
            self.origin.on_limit(limit_ms);
        }
    }

    /// Informs the node after a change.
    fn publish(&mut self) {
        self.warn_if_nearly_full();
        self.must_report = true;
    }

    fn next_tick_ms(&self) -> Option<u64> {
        let Shared { maps, queues, claims, delays, .. } = self;
        [maps.next_tick_ms(), queues.next_tick_ms(), claims.next_tick_ms(), delays.next_tick_ms()]
            .into_iter()
            .chain([self.revoked.next_tick_ms(), self.origin.next_tick_ms()])
            .flatten()
            .min()
    }

    /// Applies a command at this feature level.
    pub(super) fn execute(&mut self, command: Command, level: u32) -> Result<Answer, Refusal> {
        command.action.check_limits().map_err(|text| refuse(refusal::LIMIT, text))?;
        self.past.admit(&command.action, command.old_format, level)?;
        Ok(match command.action {
            Action::Write { map, key, value, expected, ttl_ms } => {
                let (version, old) = self.maps.get(&map, &key).unzip();
                let is_expected = expected.is_none_or(|it| it == version.unwrap_or(0));
                if !is_expected || old.is_none() && value.is_none() {
                    return Ok(Answer::Version(None));
                }
                let cost = |value| maps::cost_of(&map, &key, value);
                self.check_room(cost(value.as_ref()), cost(old), self.use_of_key(&map, &key))?;
                Answer::Version(Some(self.write((map, key), value, ttl_ms)))
            }
            Action::Add { counter, amount } => {
                let old = self.counters.get(&counter);
                let (sum, cost) = (counters::sum(old, amount)?, counters::cost_of);
                self.check_room(cost(&counter, sum), cost(&counter, old), Use::Data)?;
                self.counters.set(counter, sum, &mut self.journal);
                Answer::Sum(sum)
            }
            Action::Push { queue, job } => {
                self.check_room(queues::cost_of(&queue, &job), 0, Use::Data)?;
                Answer::Number(self.push(queue, job, 0))
            }
            Action::Join { member, delay_ms } => Answer::Number(self.join(member, delay_ms)?),
            Action::Claim { id, target, holder, label } => {
                if self.claims.get(id).is_none() {
                    self.check_claim(&holder)?;
                    let details = legacy::has_details(command.old_format).then(Details::default);
                    self.claim(id, target, holder, (label, details))?;
                    // After any wait, the client reports its start itself.
                    if self.claim_state(id).is_some_and(|state| state.delay_ms == 0) {
                        self.claims.start(id, id.0);
                    }
                }
                Answer::Claim(self.claim_state(id))
            }
            Action::Renew { ids } => {
                ids.iter().for_each(|id| self.claims.renew(*id));
                Answer::Fates(ids.into_iter().map(|id| self.fate(id)).collect())
            }
            Action::Start { id, unix_us } => {
                self.claims.start(id, unix_us);
                self.claims.renew(id);
                Answer::Fates(vec![self.fate(id)])
            }
            Action::Release { id, end } => Answer::Fate(self.release(id, end)),
            Action::Break { lock, token, has_delay } => {
                Answer::Flag(self.break_lock(lock, token, has_delay))
            }
            Action::Transaction { claims, versions, effects, empty } => {
                Answer::Outcome(self.transact(&claims, (&versions, &empty), effects)?)
            }
            Action::Retry { queue, number } => {
                let existed =
                    self.queues.retry(&queue, number, self.past.is_over(), &mut self.journal);
                self.grant(&(StructureKind::Queue, queue));
                Answer::Flag(existed)
            }
            Action::Discard { queue, number } => {
                Answer::Flag(self.queues.discard(&queue, number, &mut self.journal))
            }
            Action::Fail { id, error, delay_ms } => {
                Answer::Fate(self.fail_job(id, error, delay_ms))
            }
            Action::Cancel { queue, id } => Answer::Number(self.cancel_jobs(&queue, id) as u64),
            Action::RemovePrefix { map, prefix } => {
                Answer::Number(self.remove_prefix(&map, &prefix))
            }
            Action::Expire { map, key, ttl_ms, expected } => {
                let version = self.maps.get(&map, &key).map(|(version, _)| version);
                let exists = version.is_some_and(|it| expected.unwrap_or(it) == it);
                if exists && self.use_of_key(&map, &key) == Use::Data {
                    self.maps.timers.set(&(map, key), Some(Timer::new(ttl_ms)));
                }
                Answer::Flag(exists)
            }
        })
    }

    /// Sets or removes a key, and returns its version. A removal also ends the claim that holds it,
    /// and a held key does not expire.
    fn write(&mut self, key: (Text, Text), value: Option<Text>, ttl_ms: Option<u64>) -> u64 {
        if value.is_none() {
            self.remove_holder(&key, Revocation::Removed);
        }
        let ttl_ms = ttl_ms.filter(|_| self.claims.holder_of_key(&key).is_none());
        self.pins.on_write();
        self.maps.write(key, value, ttl_ms, &mut self.journal)
    }

    /// Returns the number of removed keys.
    fn remove_prefix(&mut self, map: &Text, prefix: &str) -> u64 {
        let count = self.maps.count(map, prefix);
        // The last keys displace all older tombstones, so the others need none.
        self.detach_keys(map, prefix, count.saturating_sub(maps::MAX_TOMBSTONES + 1));
        let keys = Vec::from_iter(self.maps.keys(map, prefix).map(|(key, _)| key.clone()));
        keys.iter().for_each(|key| _ = self.write((map.clone(), key.clone()), None, None));
        count as u64
    }

    /// Removes the first keys with a prefix together. It uses the same numbers as their single removals,
    /// which the nodes of earlier releases perform.
    fn detach_keys(&mut self, map: &Text, prefix: &str, count: usize) {
        if count == 0 {
            return;
        }
        let mut keys = self.maps.keys(map, prefix).map(|(key, _)| key).enumerate().take(count);
        let position_of = |held: &Text| Some((keys.find(|(_, key)| *key == held)?.0, held.clone()));
        let held = Vec::from_iter(self.claims.held_keys(map, prefix).map_while(position_of));
        drop(keys);
        let mut removed = 0;
        for (position, key) in held {
            self.journal.revision += (position - removed) as u64;
            self.remove_holder(&(map.clone(), key), Revocation::Removed);
            removed = position;
        }
        self.journal.revision += (count - removed) as u64;
        self.maps.detach(map, prefix, count, &mut self.journal);
    }

    fn remove_holder(&mut self, key: &(Text, Text), cause: Revocation) {
        if let Some(id) = self.claims.holder_of_key(key) {
            self.revoke(id, cause, false);
            self.claims.remove(id, &mut self.journal);
        }
    }

    /// Informs the owner of a claim that is about to end. With `may_block`, the lock of a member stays
    /// blocked until its release. Returns whether it does.
    fn revoke(&mut self, id: ClaimId, cause: Revocation, may_block: bool) -> bool {
        let Some(claim) = self.claims.get(id).filter(|it| it.details.is_some() && !it.has_ended())
        else {
            return false;
        };
        let block = claim.member.as_ref().filter(|_| may_block).map(|member| Block {
            lock: claim.name.clone(),
            token: claim.token.unwrap_or_default(),
            delay_ms: self.delays.of_member(member).unwrap_or_default(),
        });
        let (number, member, blocks) =
            (self.journal.next_number(), claim.member.clone(), block.is_some());
        let lease = self.claims.lease_ms(id).map(Timer::new);
        self.revoked.insert(id, revoked::RevokedClaim { number, cause, member }, lease, block);
        self.journal.changes.push(revoked::topic(id.1));
        blocks
    }

    /// Adds a job, and returns its number.
    fn push(&mut self, queue: Text, job: Text, delay_ms: u64) -> u64 {
        let number = self.queues.push(&queue, job, delay_ms, &mut self.journal);
        self.grant(&(StructureKind::Queue, queue));
        number
    }

    fn join(&mut self, member: Text, delay_ms: Option<u64>) -> Result<u64, Refusal> {
        if self.sessions.len() >= MAX_SESSIONS && !self.sessions.contains_key(&member) {
            return Err(refuse(refusal::LIMIT, "there are too many members"));
        }
        if let Some(delay_ms) = delay_ms {
            self.delays.set_of_member(member.clone(), delay_ms);
            self.on_limit(delay_ms);
        }
        Ok(*self.sessions.entry(member).or_insert_with(|| self.journal.next_number()))
    }

    fn check_claim(&self, holder: &KeptBy) -> Result<(), Refusal> {
        if self.claims.len() + self.revoked.len() >= MAX_CLAIMS {
            let text = format!("there are already {MAX_CLAIMS} owners, waiters and held keys");
            return Err(refuse(refusal::LIMIT, text));
        }
        match holder {
            KeptBy::Member { name, session } if self.sessions.get(name) != Some(session) => {
                Err(refuse(refusal::OLD_SESSION, ""))
            }
            _ => Ok(()),
        }
    }

    /// Adds a claim, unless it would have to wait and may not.
    fn claim(
        &mut self,
        id: ClaimId,
        target: Target,
        holder: KeptBy,
        (label, mut details): (Option<Text>, Option<Details>),
    ) -> Result<(), Refusal> {
        let claim = match target {
            Target::Lock { name, may_wait, value, at_least_ms } => {
                details.iter_mut().for_each(|it| it.at_least_ms = at_least_ms);
                if !may_wait && self.claims.owner(name.clone()).is_some() {
                    return Ok(());
                }
                let claim = Claim { value, ..Claim::new(StructureKind::Lock, name) };
                self.check_room(claim.cost(), 0, Use::Claim)?;
                if let KeptBy::Lease { ttl_ms } = holder {
                    self.on_limit(ttl_ms);
                }
                claim
            }
            Target::Job { queue, max_attempts, delays_ms } => {
                details = details.map(|it| Details { delays_ms, ..it });
                Claim { max_attempts, ..Claim::new(StructureKind::Queue, queue) }
            }
            Target::Key { map, key, value, mode } => {
                let old = self.maps.get(&map, &key).map(|(_, old)| old);
                let map_and_key = (map.clone(), key.clone());
                let is_taken = match mode {
                    HoldMode::Replace => false,
                    HoldMode::Resume => {
                        self.claims.holder_of_key(&map_and_key).is_some_and(|it| it.1 != id.1)
                    }
                    HoldMode::IfAbsent => old.is_some(),
                };
                if is_taken {
                    return Ok(());
                }
                let cost = |value| maps::cost_of(&map, &key, value);
                self.check_room(cost(Some(&value)), cost(old), Use::Claim)?;
                self.remove_holder(&map_and_key, Revocation::TakenOver);
                let token = Some(self.write(map_and_key, Some(value), None));
                Claim { token, key: Some(key), ..Claim::new(StructureKind::Map, map) }
            }
        };
        let (member, lease) = match holder {
            KeptBy::Member { name, .. } => (Some(name), None),
            KeptBy::Lease { ttl_ms } => (None, Some(Timer::new(ttl_ms))),
        };
        let claim = Claim { member, label, details, ticket: self.journal.next_number(), ..claim };
        let resource = claim.resource();
        self.claims.insert(SavedClaim { id, claim, lease, minimum: None }, &mut self.journal);
        self.grant(&resource);
        Ok(())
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

    /// Ends a claim at the request of its owner. Returns its fate before this.
    fn release(&mut self, id: ClaimId, end: End) -> Fate {
        let fate = self.fate(id);
        self.revoked.remove(id, &mut self.journal);
        self.delays.on_release(id, &mut self.journal);
        self.end_claims([id], end);
        fate
    }

    /// Ends all of these claims first, so that none of them receives what another one had.
    fn end_claims(&mut self, ids: impl IntoIterator<Item = ClaimId>, end: End) {
        let mut resources = BTreeSet::new();
        for id in ids {
            if end != End::Unused && self.claims.keep_for_minimum(id) {
                continue;
            }
            let Some(mut claim) = self.claims.remove(id, &mut self.journal) else { continue };
            resources.insert(claim.resource());
            if let Some(job) = claim.job.take() {
                self.on_job_ended(&claim, job, end);
            }
            if let Some(key) = claim.key {
                self.write((claim.name, key), None, None);
            }
        }
        resources.iter().for_each(|resource| self.grant(resource));
    }

    /// Ends the claim that owns the lock with this token. Without `has_delay`, it can also end a delay
    /// with this token. Returns whether it has ended either.
    fn break_lock(&mut self, lock: Text, token: u64, has_delay: bool) -> bool {
        let owner = self.claims.owner(lock.clone()).filter(|(_, it)| it.token == Some(token));
        let Some((id, _)) = owner else {
            let Shared { revoked, delays, origin, journal, .. } = self;
            return !has_delay
                && (revoked.cancel(&lock, token, journal)
                    || delays.cancel(&lock, token, journal)
                    || origin.cancel(token, journal));
        };
        if !self.revoke(id, Revocation::Broken, has_delay) && has_delay {
            self.delay_next_owner(id);
        }
        self.end_claims([id], End::Unused);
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
    type Reply = EncodedReply;

    fn apply(&mut self, command: Command, entry: &Entry) -> Result<EncodedReply, Fatal> {
        let old_format = command.old_format;
        self.enter_cluster(entry.cluster_created_us());
        let result = self.execute(command, entry.feature_level());
        self.publish();
        Ok(EncodedReply::new(result, old_format))
    }

    fn feature_level_of(command: &Command) -> u32 {
        command.action.feature_level()
    }

    fn on_query(&self, query: &Value) -> Result<Value, BoxError> {
        Ok(json!(self.read_json(query, true)?.ok().as_slice()))
    }

    fn on_watch(&self, query: &Value) -> Result<Watch, BoxError> {
        Ok(self.read_json(query, false)?.map_or_else(Watch::Wait, |it| Watch::Answer(json!([it]))))
    }

    fn on_read(&self, query: &Value, may_wait: bool, _: Internal) -> ReadResult {
        let query = Query::decode(query)?;
        let answer = match self.read(query, !may_wait) {
            Err(topic) if may_wait => return Ok(Err(topic)),
            answer => answer.ok(),
        };
        Ok(Ok(format::to_output(&answer.as_slice())))
    }

    fn digest(&self) -> Option<u64> {
        self.digest_within(TimeLimit::NONE).ok()?
    }

    /// Equal states have equal snapshots.
    fn digest_within(&self, limit: TimeLimit) -> Result<Option<u64>, BoxError> {
        hash_view(self.state_view()?, || limit.is_over()).map(Some)
    }

    fn on_new_cluster(&mut self, _: Internal) {
        self.past = Past::NONE;
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        if std::mem::take(&mut self.must_report) {
            let report = Topic::report(self.next_tick_ms(), self.bytes());
            self.journal.changes.extend(report);
        }
        std::mem::take(&mut self.journal.changes)
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        if self.sessions.remove(member).is_some() {
            let own = || self.claims.iter().filter(|(_, it)| it.member.as_deref() == Some(member));
            let locks = own().filter(|(_, it)| it.owns_lock()).map(|(_, it)| it.name.clone());
            let (mut locks, ids) = (Vec::from_iter(locks), Vec::from_iter(own().map(|(id, _)| id)));
            locks.extend(self.revoked.end_session(member, &mut self.journal));
            let clients = BTreeSet::from_iter(ids.iter().map(|(_, client)| *client));
            self.journal.changes.extend(clients.into_iter().map(revoked::topic));
            self.delays.end_session(member, locks, liveness.follows_stop(), &mut self.journal);
            self.end_claims(ids, End::NotDone);
        }
        if liveness.up {
            self.delays.on_member_up(member, liveness.follows_stop(), &mut self.journal);
        }
        self.publish();
    }

    fn next_tick(&self) -> Option<Duration> {
        self.next_tick_ms().map(Duration::from_millis)
    }

    fn on_tick(&mut self, time: Duration, _: u64) {
        self.past.on_tick();
        let (now_ms, is_limited) = (time.as_millis() as u64, self.past.is_over());
        self.last_tick_ms = now_ms;
        for key in self.maps.tick(now_ms, is_limited) {
            self.write(key, None, None);
        }
        let ended = self.claims.tick(now_ms, is_limited);
        self.end_claims(ended, End::NotDone);
        for queue in self.queues.tick(now_ms, is_limited, &mut self.journal) {
            self.grant(&(StructureKind::Queue, queue));
        }
        self.delays.tick(now_ms, &mut self.journal);
        self.revoked.tick(now_ms, &mut self.journal);
        self.origin.tick(now_ms, &mut self.journal);
        self.publish();
    }

    /// The claims in a backup are outdated, and their tokens may be below those of later owners.
    fn on_cluster_restore(&mut self, unix_time: Duration) {
        self.past.on_restore();
        self.journal.skip_to(unix_time);
        let ids = Vec::from_iter(self.claims.iter().map(|(id, _)| id));
        ids.iter().for_each(|id| self.delay_next_owner(*id));
        self.end_claims(ids, End::Unused);
        self.maps.on_restore(&mut self.journal);
        self.publish();
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Journal { revision, bytes, .. } = self.journal;
        write!(f, "Shared {{ revision: {revision}, bytes: {bytes}, .. }}")
    }
}

#[cfg(test)]
mod tests;
