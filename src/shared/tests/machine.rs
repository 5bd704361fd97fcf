//! The real `Shared`, with the checks of its entries and of its snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, from_value, json};

use crate::shared::Shared;
use crate::shared::format::{
    Action, ClaimId, Effect, End, LEVEL, Listing, Outcome, Query, Text, refusal,
};
use crate::shared::state::saved::SavedClaim;
use crate::{Liveness, Replicated, Restorable};

use super::World;
use super::program::{FENCED, HELD, NAMES, QUEUE};

#[derive(Default)]
pub struct Machine {
    pub state: Shared,
    /// Applies the same entries as `state`, but never loads a snapshot.
    original: Shared,
    /// The jobs that were pushed and are not done, whether or not the push was acknowledged.
    pub open_jobs: BTreeSet<Text>,
    /// The jobs that a transaction has removed. Each of them has added 1 to a counter of its name.
    counted_jobs: BTreeSet<Text>,
    /// The job that a worker has received for each claim.
    pub received_jobs: BTreeMap<ClaimId, Text>,
}

impl Machine {
    pub fn ask(&self, query: Query) -> Value {
        self.state.on_query(&json!(query.envelope())).unwrap()
    }

    fn get(&self, map: &str, key: &str) -> Option<(u64, String)> {
        from_value(self.ask(Query::Get { map: map.into(), key: key.into() })[0].take()).unwrap()
    }

    fn apply<T: PartialEq>(&mut self, entry: impl Fn(&mut Shared) -> T) -> T {
        let [result, expected] = [&mut self.state, &mut self.original].map(|state| {
            state.take_changes();
            entry(state)
        });
        assert!(result == expected, "a snapshot has changed a reply");
        self.check_held_keys();
        result
    }

    pub fn on_tick(&mut self, time_ms: u64, index: u64) {
        self.apply(|state| state.on_tick(Duration::from_millis(time_ms), index));
    }

    pub fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        self.apply(|state| state.on_liveness_change(member, liveness));
    }

    /// Applies a command, and returns its reply.
    pub fn execute(&mut self, world: &World, command: Action) -> Value {
        let discarded = match &command {
            Action::Discard { number, .. } => self.set_aside_job(*number),
            _ => None,
        };
        let reply = match self.apply(|state| state.execute(command.clone().into(), LEVEL)) {
            Err((reason, _)) if reason == refusal::OLD_SESSION => json!(reason),
            reply => json!(reply.unwrap()),
        };
        match command {
            Action::Push { job, .. } => self.open(job),
            Action::Release { id, end: End::Done } if reply == true => {
                self.close(world, &self.received_jobs[&id].clone(), "done jobs");
            }
            Action::Transaction { effects, .. } => {
                let outcome = from_value(reply.clone()).unwrap();
                effects.into_iter().for_each(|effect| self.on_effect(world, effect, &outcome));
            }
            Action::Break { .. } if reply == true => _ = world.count("broken locks"),
            Action::Retry { .. } if reply == true => _ = world.count("retried jobs"),
            _ => discarded.iter().for_each(|job| self.close(world, job, "discarded jobs")),
        }
        reply
    }

    fn set_aside_job(&self, number: u64) -> Option<Text> {
        let jobs = self.ask(Query::SetAside { queue: QUEUE.into(), after: 0 });
        Some(list(&jobs[0]).find(|job| job["number"] == number)?["value"].as_str()?.into())
    }

    fn open(&mut self, job: Text) {
        assert!(self.open_jobs.insert(job.clone()), "the job {job:?} is pushed twice");
    }

    fn close(&mut self, world: &World, job: &Text, event: &'static str) {
        assert!(self.open_jobs.remove(job), "the job {job:?} is removed twice");
        world.count(event);
    }

    fn on_effect(&mut self, world: &World, effect: Effect, outcome: &Outcome) {
        let is_committed = matches!(outcome, Outcome::Committed { .. });
        match effect {
            Effect::Put { map, key, value, .. } if *map == *FENCED => {
                let owner = self.ask(Query::Owner { lock: key.clone() })[0]["token"].to_string();
                let is_written = self.get(&map, &key).is_some_and(|(_, it)| *it == *value);
                // After its end, a claim with a minimum time still takes the lock.
                let has_ended =
                    |it: &SavedClaim| it.claim.has_ended() && it.claim.token == owner.parse().ok();
                let is_owner = *owner == *value && !self.state.save().claims.iter().any(has_ended);
                assert!(
                    is_written == is_owner && is_committed == is_owner,
                    "the write with the token {value:?} is {outcome:?}, and the owner is {owner}"
                );
                world.count(if is_owner { "fenced writes" } else { "refused writes" });
            }
            Effect::Add { counter: job, .. } if is_committed => {
                self.close(world, &job, "committed jobs");
                self.counted_jobs.insert(job);
            }
            Effect::Add { counter: job, .. } if self.counted_jobs.contains(&job) => {
                world.count("refused repetitions");
            }
            Effect::Push { job, .. } if is_committed => self.open(job),
            _ => {}
        }
    }

    /// No program writes to a held key, so its version is the token of its claim.
    fn check_held_keys(&self) {
        let listing = self.ask(Query::List { after: None })[0].take();
        let Listing { structures, .. } = from_value(listing).unwrap();
        let holders = structures.iter().filter(|it| it.name == HELD);
        let tokens = BTreeSet::from_iter(holders.flat_map(|it| &it.owners).map(|it| it.token));
        let versions = NAMES.iter().filter_map(|key| Some(self.get(HELD, key)?.0));
        assert_eq!(BTreeSet::from_iter(versions), tokens, "the held keys differ from their claims");
    }

    /// Replaces the state with its snapshot, and checks its content.
    pub fn check_snapshot(&mut self, world: &World) {
        let snapshot = std::mem::take(&mut self.state).save_snapshot().unwrap();
        self.state.load_snapshot(&snapshot).unwrap();
        // `Debug` shows the size in bytes, which a snapshot does not contain.
        let describe = |state| (format!("{state:?}"), Shared::next_tick(state), saved(state));
        let restored = describe(&self.state);
        assert_eq!(restored, describe(&self.original), "a snapshot has changed the state");
        self.check_jobs(world, &restored.2);
        self.check_next_tick(restored.2);
        world.count("snapshots");
    }

    fn check_jobs(&self, world: &World, saved: &Value) {
        let jobs = list(&saved["claims"]).map(|it| &it["claim"]).chain(list(&saved["jobs"]));
        let mut jobs = Vec::from_iter(jobs.filter_map(|it| it["job"]["value"].as_str()));
        jobs.sort_unstable();
        let expected = Vec::from_iter(self.open_jobs.iter().map(|job| &**job));
        assert_eq!(jobs, expected, "the state has lost or gained a job");

        let counters = BTreeMap::from_iter(self.counted_jobs.iter().map(|job| (job, 1)));
        assert_eq!(saved["counters"], json!(counters), "the effects of a job are not applied once");
        for job in list(&saved["jobs"]) {
            let is_last = |max: u32| job["job"]["attempts"] == max;
            let is_set_aside = world.max_attempts.is_some_and(is_last);
            assert_eq!(job["is_set_aside"], is_set_aside, "the wrong attempt is the last: {job}");
        }
    }

    /// No tick before the requested one has an effect. The ticks for leases would hide a missing
    /// request from the other checks.
    fn check_next_tick(&self, expected: Value) {
        let next = self.state.next_tick().unwrap_or(Duration::from_secs(1 << 20));
        let Some(earlier) = next.checked_sub(Duration::from_millis(1)) else { return };
        let mut state = self.state.clone();
        state.on_tick(earlier, 0);
        assert_eq!(saved(&state), expected, "the state needs a tick that it does not request");
    }

    pub fn check_end(&mut self, world: &World) {
        self.check_snapshot(world);
        let saved = saved(&self.state);
        for rest in [&saved["claims"], &saved["jobs"], &saved["delays"]["locks"], &saved["revoked"]]
        {
            assert_eq!(*rest, json!([]), "claims, jobs or lock delays remain");
        }
        assert_eq!(self.state.next_tick(), None, "the idle state requests a tick");
    }
}

/// Returns the fields of a snapshot.
fn saved(state: &Shared) -> Value {
    json!(state.save())
}

fn list(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().expect("a list").iter()
}
