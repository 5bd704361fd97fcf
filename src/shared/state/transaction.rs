//! Applies a transaction. All checks precede the first effect, so nothing needs to be undone.

use std::collections::{BTreeMap, BTreeSet};

use crate::shared::format::{Effect, End, ExpectedVersion, HeldClaim, Outcome, Refusal};

use super::{Shared, counters, maps, queues};

impl Shared {
    pub(super) fn transact(
        &mut self,
        claims: &[HeldClaim],
        versions: &[ExpectedVersion],
        effects: Vec<Effect>,
    ) -> Result<Outcome, Refusal> {
        // A caller repeats a conflict, so it must learn of a lost claim first.
        let is_lost = |it: &HeldClaim| {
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
        let done = BTreeSet::from_iter(claims.iter().filter(|it| it.is_done).map(|it| it.id));
        let job_cost = |id: &_| {
            let claim = self.claims.get(*id)?;
            Some(queues::cost_of(&claim.name, &claim.job.as_ref()?.value))
        };
        self.check_effects(&effects, done.iter().filter_map(job_cost).sum())?;
        self.end_claims(done, End::Done);
        Ok(self.apply_effects(effects))
    }

    /// Fails if a counter would overflow, or if the result would not fit into the state.
    fn check_effects(&self, effects: &[Effect], mut removed: usize) -> Result<(), Refusal> {
        let (mut values, mut sums, mut added) = (BTreeMap::new(), BTreeMap::new(), 0);
        for effect in effects {
            match effect {
                Effect::Put { map, key, value, .. } => _ = values.insert((map, key), Some(value)),
                Effect::Remove { map, key } => _ = values.insert((map, key), None),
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
            removed += maps::cost_of(map, key, self.maps.get(map, key).map(|(_, old)| old));
        }
        for (counter, sum) in sums {
            added += counters::cost_of(counter, sum);
            removed += counters::cost_of(counter, self.counters.get(counter));
        }
        self.journal.check_room(added, removed)
    }

    fn apply_effects(&mut self, effects: Vec<Effect>) -> Outcome {
        let (mut versions, mut sums) = (Vec::new(), Vec::new());
        for effect in effects {
            match effect {
                Effect::Put { map, key, value, ttl_ms } => {
                    versions.push(self.write((map, key), Some(value), ttl_ms));
                }
                Effect::Remove { map, key } if self.maps.get(&map, &key).is_none() => {}
                Effect::Remove { map, key } => _ = self.write((map, key), None, None),
                Effect::Add { counter, amount } => {
                    let sum = self.counters.get(&counter) + amount;
                    self.counters.set(counter, sum, &mut self.journal);
                    sums.push(sum);
                }
                Effect::Set { counter, value } => {
                    self.counters.set(counter, value, &mut self.journal)
                }
                Effect::Push { queue, job, delay_ms } => _ = self.push(queue, job, delay_ms),
            }
        }
        Outcome::Committed { versions, sums }
    }
}
