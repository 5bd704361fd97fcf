//! The table of all claims.
//!
//! A *claim* waits for a lock or for a job in the order of its *ticket*, or holds a key. It receives
//! a fencing token when it is granted. It ends with its release, its lease, or the session of its
//! member. A lock with a minimum time stays taken after this end, until that time has passed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use serde::{Deserialize, Serialize};

use crate::Topic;
use crate::shared::StructureKind;
use crate::shared::format::{ClaimId, Job, Text};

use super::journal::{Journal, cost};
use super::timers::{Timer, Timers};

/// The lock, the queue or the map of a claim.
pub(super) type Resource = (StructureKind, Text);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub kind: StructureKind,
    pub name: Text,
    /// `None` if it has a lease.
    pub member: Option<Text>,
    pub label: Option<Text>,
    pub ticket: u64,
    pub token: Option<u64>,
    /// The value that it publishes with a lock.
    pub value: Option<Text>,
    /// The key that it holds in a map.
    pub key: Option<Text>,
    pub job: Option<Job>,
    pub max_attempts: Option<u32>,
    /// `None` if its command had an old format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Details>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// The wall clock of the client when its program received the claim, in microseconds.
    pub started_us: Option<u64>,
    pub at_least_ms: u64,
    /// Whether only its minimum time keeps it.
    pub has_ended: bool,
    /// The delays of its job after each attempt.
    pub delays_ms: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedClaim {
    pub id: ClaimId,
    pub claim: Claim,
    pub lease: Option<Timer>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum: Option<Timer>,
}

#[derive(Clone, Default)]
pub(super) struct Claims {
    by_id: BTreeMap<ClaimId, Claim>,
    /// The resources that have claims.
    by_resource: BTreeMap<Resource, Claimants>,
    /// The holders of keys, by map and key.
    by_key: BTreeMap<(Text, Text), ClaimId>,
    leases: Timers<ClaimId>,
    minimums: Timers<ClaimId>,
}

#[derive(Clone, Default)]
pub(super) struct Claimants {
    /// By ticket.
    pub waiting: BTreeMap<u64, ClaimId>,
    /// By token.
    pub granted: BTreeMap<u64, ClaimId>,
    /// The granted claims of a queue, by the ids of their jobs.
    pub by_job: BTreeMap<u64, ClaimId>,
}

pub(super) fn topic(id: ClaimId) -> Topic {
    Topic::new(id)
}

impl Claim {
    /// Returns a claim without a holder, a label and a ticket.
    pub fn new(kind: StructureKind, name: Text) -> Claim {
        let (member, label, token, value, key, job, max_attempts, details) = Default::default();
        Claim {
            kind,
            name,
            member,
            label,
            ticket: 0,
            token,
            value,
            key,
            job,
            max_attempts,
            details,
        }
    }

    pub fn resource(&self) -> Resource {
        (self.kind, self.name.clone())
    }

    pub fn owns_lock(&self) -> bool {
        self.kind == StructureKind::Lock && self.token.is_some()
    }

    pub fn has_ended(&self) -> bool {
        self.details.as_ref().is_some_and(|details| details.has_ended)
    }

    /// Returns whether the program may have received it.
    pub fn may_have_started(&self) -> bool {
        self.details.as_ref().is_none_or(|details| details.started_us.is_some())
    }

    /// Returns the cost of its published value.
    pub fn cost(&self) -> usize {
        self.value.as_ref().map_or(0, |value| cost(&[&self.name, value]))
    }
}

impl Claims {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn get(&self, id: ClaimId) -> Option<&Claim> {
        self.by_id.get(&id)
    }

    /// The caller may change only the job and its delays.
    pub fn get_mut(&mut self, id: ClaimId) -> Option<&mut Claim> {
        self.by_id.get_mut(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (ClaimId, &Claim)> {
        self.by_id.iter().map(|(id, claim)| (*id, claim))
    }

    pub fn of_resource(&self, resource: &Resource) -> &Claimants {
        static NONE: Claimants = Claimants {
            waiting: BTreeMap::new(),
            granted: BTreeMap::new(),
            by_job: BTreeMap::new(),
        };
        self.by_resource.get(resource).unwrap_or(&NONE)
    }

    pub fn owner(&self, lock: Text) -> Option<(ClaimId, &Claim)> {
        let id = self.of_resource(&(StructureKind::Lock, lock)).granted.values().next()?;
        Some((*id, &self.by_id[id]))
    }

    pub fn holder_of_key(&self, map_and_key: &(Text, Text)) -> Option<ClaimId> {
        self.by_key.get(map_and_key).copied()
    }

    /// Returns the held keys of a map that start with a text, in order.
    pub fn held_keys<'a>(
        &'a self,
        map: &'a Text,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a Text> {
        let keys = self.by_key.range((map.clone(), prefix.into())..).map(|(it, _)| it);
        keys.take_while(move |(name, key)| name == map && key.starts_with(prefix)).map(|it| &it.1)
    }

    pub fn lease_ms(&self, id: ClaimId) -> Option<u64> {
        self.leases.get(&id).map(|timer| timer.length_ms)
    }

    /// Returns the name of the first resource of a kind with claims, from this bound on.
    pub fn next_name(&self, kind: StructureKind, from: Bound<&str>) -> Option<&Text> {
        let from = match from {
            Excluded(name) => Excluded((kind, name.into())),
            Included(name) => Included((kind, name.into())),
            Unbounded => Included((kind, Text::default())),
        };
        let ((next_kind, name), _) = self.by_resource.range((from, Unbounded)).next()?;
        (*next_kind == kind).then_some(name)
    }

    /// Adds a claim whose id, ticket, token and key are new.
    pub fn insert(&mut self, saved: SavedClaim, journal: &mut Journal) {
        let SavedClaim { id, claim, lease, minimum } = saved;
        let claimants = self.by_resource.entry(claim.resource()).or_default();
        match claim.token {
            Some(token) => claimants.granted.insert(token, id),
            None => claimants.waiting.insert(claim.ticket, id),
        };
        claimants.by_job.extend(claim.job.as_ref().map(|job| (job.id(), id)));
        self.by_key.extend(claim.key.clone().map(|key| ((claim.name.clone(), key), id)));
        self.leases.set(&id, lease);
        self.minimums.set(&id, minimum);
        journal.bytes += claim.cost();
        self.by_id.insert(id, claim);
    }

    /// Grants a lock or a job to the first waiter, which must exist.
    pub fn grant(&mut self, resource: &Resource, job: Option<Job>, journal: &mut Journal) {
        let claimants = self.by_resource.get_mut(resource).expect("a resource with a waiter");
        let (_, id) = claimants.waiting.pop_first().expect("a waiter");
        let (claim, token) = (self.by_id.get_mut(&id).expect("its claim"), journal.next_number());
        claimants.by_job.extend(job.as_ref().map(|job| (job.id(), id)));
        (claim.token, claim.job) = (Some(token), job);
        claimants.granted.insert(token, id);
        journal.changes.push(topic(id));
    }

    /// Starts a lease again.
    pub fn renew(&mut self, id: ClaimId) {
        self.leases.set(&id, self.lease_ms(id).map(Timer::new));
    }

    /// Records that the program receives a claim, if this is granted.
    pub fn start(&mut self, id: ClaimId, unix_us: u64) {
        let granted = self.by_id.get_mut(&id).filter(|claim| claim.token.is_some());
        if let Some(details @ Details { started_us: None, .. }) =
            granted.and_then(|it| it.details.as_mut())
        {
            details.started_us = Some(unix_us);
            self.minimums
                .set(&id, (details.at_least_ms > 0).then(|| Timer::new(details.at_least_ms)));
        }
    }

    /// Separates a claim from its holder, if its minimum time still runs. Returns whether it does.
    pub fn keep_for_minimum(&mut self, id: ClaimId) -> bool {
        let Some(claim) = self.minimums.get(&id).and_then(|_| self.by_id.get_mut(&id)) else {
            return false;
        };
        (claim.member, claim.details.get_or_insert_default().has_ended) = (None, true);
        self.leases.set(&id, None);
        true
    }

    /// Removes a claim. The caller takes care of its job or its key, and of the next waiter.
    pub fn remove(&mut self, id: ClaimId, journal: &mut Journal) -> Option<Claim> {
        let claim = self.by_id.remove(&id)?;
        let resource = claim.resource();
        let claimants = self.by_resource.get_mut(&resource).expect("the resource of a claim");
        match claim.token {
            Some(token) => claimants.granted.remove(&token),
            None => claimants.waiting.remove(&claim.ticket),
        };
        claim.job.iter().for_each(|job| _ = claimants.by_job.remove(&job.id()));
        if claimants.granted.is_empty() && claimants.waiting.is_empty() {
            self.by_resource.remove(&resource);
        }
        if let Some(key) = &claim.key {
            self.by_key.remove(&(resource.1, key.clone()));
        }
        self.leases.set(&id, None);
        self.minimums.set(&id, None);
        journal.bytes -= claim.cost();
        journal.changes.push(topic(id));
        Some(claim)
    }

    pub fn next_tick_ms(&self) -> Option<u64> {
        self.leases.next_tick_ms().into_iter().chain(self.minimums.next_tick_ms()).min()
    }

    /// Returns the claims whose time has ended. The caller removes them.
    pub fn tick(&mut self, now_ms: u64, is_limited: bool) -> Vec<ClaimId> {
        let mut ended = self.minimums.tick(now_ms, is_limited);
        ended.retain(|id| self.get(*id).is_some_and(Claim::has_ended));
        ended.extend(self.leases.tick(now_ms, is_limited));
        ended
    }

    pub fn save(&self) -> Vec<SavedClaim> {
        let save = |(id, claim): (_, &Claim)| SavedClaim {
            id,
            claim: claim.clone(),
            lease: self.leases.get(&id),
            minimum: self.minimums.get(&id),
        };
        self.iter().map(save).collect()
    }

    /// Returns `None` if the ids, the tickets, the tokens or the keys are not unique.
    pub fn load(saved: Vec<SavedClaim>, journal: &mut Journal) -> Option<Claims> {
        let (mut claims, mut numbers) = (Claims::default(), BTreeSet::new());
        for saved in saved {
            let Claim { name, ticket, token, key, job, .. } = &saved.claim;
            let is_held = |key: &Text| claims.holder_of_key(&(name.clone(), key.clone())).is_some();
            let mut own_numbers = [*ticket].into_iter().chain(*token);
            let is_new = own_numbers.all(|it| it <= journal.revision && numbers.insert(it))
                && claims.get(saved.id).is_none()
                && !key.as_ref().is_some_and(is_held);
            is_new.then_some(())?;
            journal.bytes += job.as_ref().map_or(0, |job| super::queues::cost_of_job(name, job));
            claims.insert(saved, journal);
        }
        Some(claims)
    }
}
