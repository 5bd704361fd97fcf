//! The state of all locks and queues.
//!
//! A *claim* waits for a lock or for a job, in the order of its *ticket*. It receives a fencing token
//! when it is granted. It ends with its release, its lease, or the session of its member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::Topic;
use crate::shared::format::{ClaimId, ClaimState, Holder, Target};

use super::journal::{Journal, cost};
use super::timers::{Timer, Timers};

/// A claim in a snapshot: its id, whether it is for a lock, the name of the lock or queue, its member
/// or its lease, its ticket, its token, and the number and the value of its job.
pub(super) type SavedClaim<Text> =
    (ClaimId, bool, Text, Option<Text>, Option<Timer>, u64, Option<u64>, Option<(u64, Text)>);

/// A job that nobody has taken, in a snapshot: its queue, its number and its value.
pub(super) type SavedJob<Text> = (Text, u64, Text);

#[derive(Clone, Default)]
pub(super) struct Claims {
    by_id: BTreeMap<ClaimId, Claim>,
    /// The locks and queues that have claims or jobs.
    resources: BTreeMap<Target, Resource>,
    leases: Timers<ClaimId>,
}

#[derive(Clone)]
struct Claim {
    target: Target,
    /// `None` if it has a lease.
    member: Option<String>,
    ticket: u64,
    token: Option<u64>,
    job: Option<(u64, Arc<str>)>,
}

#[derive(Clone, Default)]
struct Resource {
    /// The claims without a token, by ticket.
    waiting: BTreeMap<u64, ClaimId>,
    granted: BTreeSet<ClaimId>,
    /// The jobs that nobody has taken, by number. A job that returns keeps its place.
    jobs: BTreeMap<u64, Arc<str>>,
}

pub(super) fn topic(id: ClaimId) -> Topic {
    Topic::new(id)
}

impl Claims {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn contains(&self, id: ClaimId) -> bool {
        self.by_id.contains_key(&id)
    }

    pub fn state(&self, id: ClaimId) -> Option<ClaimState> {
        let claim = self.by_id.get(&id)?;
        Some((claim.ticket, claim.token, claim.job.as_ref().map(|(_, job)| job.to_string())))
    }

    /// Returns the token and the member of the owner of a lock.
    pub fn owner(&self, name: String) -> Option<(Option<u64>, Option<&str>)> {
        let id = self.resources.get(&Target { is_lock: true, name })?.granted.first()?;
        self.by_id.get(id).map(|claim| (claim.token, claim.member.as_deref()))
    }

    pub fn queue_len(&self, name: String) -> usize {
        self.resources.get(&Target { is_lock: false, name }).map_or(0, |queue| queue.jobs.len())
    }

    /// Adds a job, and returns its number.
    pub fn push(&mut self, name: String, job: &str, journal: &mut Journal) -> u64 {
        let (number, target) = (journal.next_number(), Target { is_lock: false, name });
        self.insert_job(&target, number, job, journal);
        self.grant(&target, journal);
        number
    }

    fn insert_job(&mut self, target: &Target, number: u64, job: &str, journal: &mut Journal) {
        journal.bytes += cost(&[&target.name, job]);
        self.resources.entry(target.clone()).or_default().jobs.insert(number, job.into());
    }

    /// Adds a claim, unless it exists.
    pub fn add(&mut self, id: ClaimId, target: Target, holder: Holder, journal: &mut Journal) {
        if self.by_id.contains_key(&id) {
            return;
        }
        let (member, lease) = match holder {
            Holder::Member(name, _) => (Some(name), None),
            Holder::Lease(ttl_ms) => (None, Some((ttl_ms, None))),
        };
        let ticket = journal.next_number();
        self.insert(
            id,
            Claim { target: target.clone(), member, ticket, token: None, job: None },
            lease,
        );
        self.grant(&target, journal);
    }

    fn insert(&mut self, id: ClaimId, claim: Claim, lease: Option<Timer>) {
        let resource = self.resources.entry(claim.target.clone()).or_default();
        match claim.token {
            Some(_) => _ = resource.granted.insert(id),
            None => _ = resource.waiting.insert(claim.ticket, id),
        }
        self.leases.set(&id, lease);
        self.by_id.insert(id, claim);
    }

    /// Starts a lease again. Returns whether the claim exists.
    pub fn renew(&mut self, id: ClaimId) -> bool {
        self.leases.set(&id, self.leases.get(&id).map(|(ttl_ms, _)| (ttl_ms, None)));
        self.by_id.contains_key(&id)
    }

    /// Ends a claim. Returns whether it existed.
    pub fn release(&mut self, id: ClaimId, is_done: bool, journal: &mut Journal) -> bool {
        let Some(claim) = self.by_id.get_mut(&id) else { return false };
        if let Some((_, job)) = claim.job.take_if(|_| is_done) {
            journal.bytes -= cost(&[&claim.target.name, &job]);
        }
        self.end(vec![id], journal);
        true
    }

    fn of_member(&self, member: &str) -> impl Iterator<Item = (&ClaimId, &Claim)> {
        self.by_id.iter().filter(move |(_, claim)| claim.member.as_deref() == Some(member))
    }

    /// Returns the names of the locks that a member owns.
    pub fn locks_of_member(&self, member: &str) -> Vec<String> {
        let owned =
            self.of_member(member).filter(|(_, it)| it.target.is_lock && it.token.is_some());
        owned.map(|(_, claim)| claim.target.name.clone()).collect()
    }

    pub fn end_of_member(&mut self, member: &str, journal: &mut Journal) {
        self.end(self.of_member(member).map(|(id, _)| *id).collect(), journal);
    }

    /// Ends the claims whose leases have ended.
    pub fn tick(&mut self, now_ms: u64, journal: &mut Journal) {
        let ended = self.leases.tick(now_ms);
        self.end(ended, journal);
    }

    /// Ends all of these claims first, so that none of them receives what another one had.
    fn end(&mut self, ids: Vec<ClaimId>, journal: &mut Journal) {
        let mut targets = BTreeSet::new();
        for id in ids {
            let Claim { target, ticket, job, .. } = self.by_id.remove(&id).expect("a claim");
            let resource = self.resources.get_mut(&target).expect("the resource of a claim");
            resource.waiting.remove(&ticket);
            resource.granted.remove(&id);
            resource.jobs.extend(job);
            self.leases.set(&id, None);
            journal.changes.push(topic(id));
            targets.insert(target);
        }
        targets.iter().for_each(|target| self.grant(target, journal));
    }

    /// Gives a free lock, or the jobs of a queue, to the first waiters.
    fn grant(&mut self, target: &Target, journal: &mut Journal) {
        let Resource { waiting, granted, jobs } =
            self.resources.get_mut(target).expect("a resource");
        while (if target.is_lock { granted.is_empty() } else { !jobs.is_empty() })
            && let Some((_, id)) = waiting.pop_first()
        {
            let claim = self.by_id.get_mut(&id).expect("a waiting claim");
            (claim.token, claim.job) = (Some(journal.next_number()), jobs.pop_first());
            granted.insert(id);
            journal.changes.push(topic(id));
        }
        if waiting.is_empty() && granted.is_empty() && jobs.is_empty() {
            self.resources.remove(target);
        }
    }

    pub fn save(&self) -> (Vec<SavedClaim<&str>>, Vec<SavedJob<&str>>) {
        let claims = self.by_id.iter().map(|(id, Claim { target, member, ticket, token, job })| {
            let job = job.as_ref().map(|(number, job)| (*number, &**job));
            let (name, lease) = (&*target.name, self.leases.get(id));
            (*id, target.is_lock, name, member.as_deref(), lease, *ticket, *token, job)
        });
        let jobs = self.resources.iter().flat_map(|(target, queue)| {
            queue.jobs.iter().map(|(number, job)| (&*target.name, *number, &**job))
        });
        (claims.collect(), jobs.collect())
    }

    /// Returns `None` if the ids or the tickets are not unique.
    pub fn load(
        saved: Vec<SavedClaim<String>>,
        jobs: Vec<SavedJob<String>>,
        journal: &mut Journal,
    ) -> Option<Claims> {
        let (mut claims, mut tickets) = (Claims::default(), BTreeSet::new());
        for (id, is_lock, name, member, lease, ticket, token, job) in saved {
            let is_new = !claims.by_id.contains_key(&id) && tickets.insert(ticket);
            (is_new && ticket <= journal.revision).then_some(())?;
            journal.bytes += job.as_ref().map_or(0, |(_, job)| cost(&[&name, job]));
            let (target, job) =
                (Target { is_lock, name }, job.map(|(number, job)| (number, job.into())));
            claims.insert(id, Claim { target, member, ticket, token, job }, lease);
        }
        for (name, number, job) in jobs {
            claims.insert_job(&Target { is_lock: false, name }, number, &job, journal);
        }
        Some(claims)
    }
}
