//! Applies a transaction. All checks precede the first effect, so nothing needs to be undone.

use std::collections::{BTreeMap, BTreeSet};

use crate::shared::format::{ClaimCondition, Effect, End, ExpectedVersion, Outcome, Refusal, Text};

use super::claims::Claim;
use super::room::Use;
use super::{Shared, counters, maps, queues};

impl Shared {
    pub(super) fn transact(
        &mut self,
        claims: &[ClaimCondition],
        (versions, empty): (&[ExpectedVersion], &[(Text, Text)]),
        effects: Vec<Effect>,
    ) -> Result<Outcome, Refusal> {
        // A caller repeats a conflict, so it must learn of a lost claim first.
        let is_lost = |it: &ClaimCondition| {
            self.claims.get(it.id).is_none_or(|it| it.token.is_none() || it.has_ended())
        };
        if let Some(index) = claims.iter().position(is_lost) {
            return Ok(Outcome::Lost { index, cause: self.revoked.cause(claims[index].id) });
        }
        for (index, expected) in versions.iter().enumerate() {
            let version = self.maps.get(&expected.map, &expected.key).map(|(version, _)| version);
            if version.unwrap_or(0) != expected.version {
                return Ok(Outcome::Conflict { index, version });
            }
        }
        for (index, (map, prefix)) in empty.iter().enumerate() {
            if let Some((key, version)) = self.maps.keys(map, prefix).next() {
                return Ok(Outcome::NotEmpty { index, key: key.clone(), version });
            }
        }
        let done = BTreeSet::from_iter(claims.iter().filter(|it| it.is_done).map(|it| it.id));
        let job_cost = |id: &_| {
            let claim = self.claims.get(*id)?;
            Some(queues::cost_of_job(&claim.name, claim.job.as_ref()?))
        };
        self.check_effects(
            &effects,
            done.iter().filter_map(job_cost).sum(),
            self.purpose_of(claims, &effects),
        )?;
        self.end_claims(done, End::Done);
        Ok(self.apply_effects(effects))
    }

    /// Fails if a counter would overflow, or if the result would not fit into the state.
    fn check_effects(
        &self,
        effects: &[Effect],
        mut removed: usize,
        purpose: Use,
    ) -> Result<(), Refusal> {
        let (mut values, mut sums, mut added) = (BTreeMap::new(), BTreeMap::new(), 0);
        // The removed prefixes, none of which contains another one.
        let mut cleared = Vec::new();
        for effect in effects {
            match effect {
                Effect::Put { map, key, value, .. } => _ = values.insert((map, key), Some(value)),
                Effect::Remove { map, key } => _ = values.insert((map, key), None),
                Effect::RemovePrefix { map, prefix } => {
                    values.retain(|it: &(&Text, &Text), _| {
                        it.0 != map || !it.1.starts_with(&**prefix)
                    });
                    if !is_cleared(&cleared, map, prefix) {
                        cleared.retain(|(name, other)| !is_cleared(&[(map, prefix)], name, other));
                        cleared.push((map, prefix));
                    }
                }
                Effect::Add { counter, amount } => {
                    let sum = sums.entry(counter).or_insert_with(|| self.counters.get(counter));
                    *sum = counters::sum(*sum, *amount)?;
                }
                Effect::Set { counter, value } => _ = sums.insert(counter, *value),
                Effect::Push { queue, job, .. } => added += queues::cost_of(queue, job),
            }
        }
        for ((map, key), value) in values {
            added += maps::cost_of(map, key, value);
            let old = self.maps.get(map, key).filter(|_| !is_cleared(&cleared, map, key));
            removed += maps::cost_of(map, key, old.map(|(_, old)| old));
        }
        removed += cleared.iter().map(|(map, it)| self.maps.bytes_of(map, it)).sum::<usize>();
        for (counter, sum) in sums {
            added += counters::cost_of(counter, sum);
            removed += counters::cost_of(counter, self.counters.get(counter));
        }
        self.check_room(added, removed, purpose)
    }

    fn purpose_of(&self, claims: &[ClaimCondition], effects: &[Effect]) -> Use {
        let is_for_held_key = |effect: &Effect| match effect {
            Effect::Put { map, key, .. } => self.use_of_key(map, key) == Use::Claim,
            _ => false,
        };
        let has_lock = claims.iter().filter_map(|it| self.claims.get(it.id)).any(Claim::owns_lock);
        if effects.iter().all(is_for_held_key) {
            Use::Claim
        } else if has_lock && !effects.iter().any(|it| matches!(it, Effect::Push { .. })) {
            Use::Fenced
        } else {
            Use::Data
        }
    }

    fn apply_effects(&mut self, effects: Vec<Effect>) -> Outcome {
        let (mut versions, mut sums, mut jobs) = (Vec::new(), Vec::new(), Vec::new());
        for effect in effects {
            match effect {
                Effect::Put { map, key, value, ttl_ms } => {
                    versions.push(self.write((map, key), Some(value), ttl_ms));
                }
                Effect::Remove { map, key } if self.maps.get(&map, &key).is_none() => {}
                Effect::Remove { map, key } => _ = self.write((map, key), None, None),
                Effect::RemovePrefix { map, prefix } => _ = self.remove_prefix(&map, &prefix),
                Effect::Add { counter, amount } => {
                    let sum = self.counters.get(&counter) + amount;
                    self.counters.set(counter, sum, &mut self.journal);
                    sums.push(sum);
                }
                Effect::Set { counter, value } => {
                    self.counters.set(counter, value, &mut self.journal)
                }
                Effect::Push { queue, job, delay_ms } => jobs.push(self.push(queue, job, delay_ms)),
            }
        }
        // All nodes store the same reply.
        jobs.retain(|_| self.past.is_over());
        Outcome::Committed { versions, sums, jobs }
    }
}

/// Returns whether a key starts with one of these prefixes, each of which has its map.
fn is_cleared(prefixes: &[(&Text, &Text)], map: &Text, key: &str) -> bool {
    prefixes.iter().any(|(name, prefix)| *name == map && key.starts_with(&***prefix))
}
