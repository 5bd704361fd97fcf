//! The state machine of the shared structures.
//!
//! `maps`, `counters`, `queues`, `claims` and `delays` each own a table, `timers` their periods, and
//! `journal` what they have in common. This file applies the commands, and makes the changes that
//! involve several tables. `transaction` applies a transaction, `reads` answers the queries, and
//! `snapshot` saves the state.

mod claims;
mod counters;
mod delays;
mod journal;
mod maps;
mod queues;
mod reads;
mod snapshot;
mod timers;
mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde_core::de::Deserialize;
use serde_json::{Value, json};

use crate::{BoxError, Combined, Entry, Extension, Fatal, Liveness, Replicated, Topic, Watch};

use self::claims::{Claim, Claims, Resource, SavedClaim};
use self::counters::Counters;
use self::delays::Delays;
use self::journal::{Journal, refuse};
use self::maps::Maps;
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
}

/// What the end of a claim means for its job.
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
            // A state machine that wraps this one has no check of commands. Older nodes skip this one.
            Message::V2(_) => Err(refuse(refusal::OLD_LEVEL, "")),
        }
    }

    fn execute_v1(&mut self, action: v1::Action, level: u32) -> Reply {
        // An older leader writes ticks only with `tick_ms`.
        let has_time = self.has_ticks || level >= FORMAT_2_LEVEL;
        let check_time = |is_needed: bool| match is_needed && !has_time {
            true => Err(refuse(refusal::NO_TICKS, "")),
            false => Ok(()),
        };
        let (id, claim, holder) = match action {
            v1::Action::Write { map, key, value, expected, ttl_ms } => {
                let (version, old) = self.maps.get(&map, &key).unzip();
                let is_expected = expected.is_none_or(|it| it == version.unwrap_or(0));
                if !is_expected || old.is_none() && value.is_none() {
                    return Ok(Value::Null);
                }
                let cost = |value| maps::cost_of(&map, &key, value);
                self.journal.check_room(cost(value.as_ref()), cost(old))?;
                check_time(ttl_ms.is_some())?;
                return Ok(self.write((map, key), value, ttl_ms).into());
            }
            v1::Action::Add { counter, amount } => {
                let old = self.counters.get(&counter);
                let (sum, cost) = (counters::sum(old, amount)?, counters::cost_of);
                self.journal.check_room(cost(&counter, sum), cost(&counter, old))?;
                self.counters.set(counter, sum, &mut self.journal);
                return Ok(sum.into());
            }
            v1::Action::Push { queue, job } => {
                self.journal.check_room(queues::cost_of(&queue, &job), 0)?;
                return Ok(self.push(queue, job, 0).into());
            }
            v1::Action::Join { member } => return self.join(member),
            v1::Action::Renew { id } => return Ok(self.claims.renew(id).into()),
            v1::Action::Release { id, is_done } => {
                return Ok(self.release(id, if is_done { End::Done } else { End::Failed }).into());
            }
            v1::Action::Lock { id, name, holder } => {
                (id, Claim::new(StructureKind::Lock, name), holder.0)
            }
            v1::Action::Take { id, queue, holder } => {
                (id, Claim::new(StructureKind::Queue, queue), holder.0)
            }
        };
        self.check_claim(&holder)?;
        check_time(matches!(holder, Holder::Lease { .. }))?;
        if !self.has_claim(id) {
            self.add_claim(id, claim, holder);
        }
        Ok(json!(self.claim_state(id).map(|it| (it.ticket, it.token, it.job))))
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
                    self.claim(id, target, holder, label)?;
                }
                json!(self.claim_state(id))
            }
            v2::Action::Renew { ids } => ids.into_iter().map(|id| self.claims.renew(id)).collect(),
            v2::Action::Withdraw { id } => self.release(id, End::Withdrawn).into(),
            v2::Action::EndDelay { lock, token } => {
                self.delays.end(&lock, token, &mut self.journal);
                Value::Null
            }
            v2::Action::Break { lock, token, has_delay } => {
                let owner = self.claims.owner(lock.clone());
                let Some((id, _)) = owner.filter(|(_, it)| it.token == Some(token)) else {
                    return Ok(false.into());
                };
                match has_delay {
                    true => self.delay_after(id),
                    false => self.delays.remove(&lock, &mut self.journal),
                }
                self.end_claims([id], End::Failed);
                true.into()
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

    /// Sets or removes a key, and returns its version. A removal also ends the claim that holds it.
    fn write(&mut self, key: (Text, Text), value: Option<Text>, ttl_ms: Option<u64>) -> u64 {
        if value.is_none() {
            self.remove_holder(&key);
        }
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

    /// Adds a claim of format 2, unless it would have to wait and may not.
    fn claim(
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
            let Claim { name, label, key, job, max_attempts, .. } = claim;
            match (job, end) {
                (Some(job), End::Done) => self.journal.bytes -= queues::cost_of(&name, &job.value),
                (Some(job), End::Failed) if label.is_some() => {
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

    /// Lets the next owner of a lock wait until this claim, which is about to end, knows of its loss.
    fn delay_after(&mut self, id: ClaimId) {
        let Some(claim) = self.claims.get(id).filter(|claim| claim.owns_lock()) else { return };
        let of_member = || self.delays.of_member(claim.member.as_ref()?);
        if let Some(length_ms) = self.claims.lease_ms(id).or_else(of_member) {
            self.delays.on_break(claim.name.clone(), id, length_ms, &mut self.journal);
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
        ids.iter().for_each(|id| self.delay_after(*id));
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
