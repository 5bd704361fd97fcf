//! Saves and loads the state, as JSON.
//!
//! ```text
//!   format 1   [1, [FIELD, ...]]
//!   format 2   [2, {NAME: FIELD, ...}]
//! ```
//!
//! A snapshot has format 1 until the first command of format 2, so that older nodes can read it
//! during an upgrade.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufWriter, Write};

use serde::de::{Deserialize, IgnoredAny};

use crate::shared::StructureKind;
use crate::shared::format::v2::Job;
use crate::shared::format::{self, ClaimId, Text};
use crate::{BoxError, Restorable, StateView};

use super::Shared;
use super::claims::{Claim, Claims, SavedClaim};
use super::counters::Counters;
use super::delays::{Delays, SavedDelays};
use super::journal::Journal;
use super::maps::{Maps, SavedMap, SavedMaps};
use super::pins::Pins;
use super::queues::{Queues, SavedJob};
use super::timers::Timer;

/// Higher than the revision of any real state, so that no later one overflows.
const MAX_REVISION: u64 = 1 << 62;

record! {
    struct Saved {
        pub revision: u64,
        pub has_ticks: bool,
        pub sessions: BTreeMap<Text, u64>,
        pub counters: BTreeMap<Text, i64>,
        pub maps: SavedMaps,
        pub jobs: Vec<SavedJob>,
        pub claims: Vec<SavedClaim>,
        pub delays: SavedDelays,
    }
}

impl Shared {
    /// The result shares all keys, values and jobs with the state.
    fn save(&self) -> Saved {
        Saved {
            revision: self.journal.revision,
            has_ticks: self.has_ticks,
            sessions: self.sessions.clone(),
            counters: self.counters.save(),
            maps: self.maps.save(),
            jobs: self.queues.save(),
            claims: self.claims.save(),
            delays: self.delays.save(),
        }
    }

    /// Returns `None` if a number is used twice, or exceeds the revision.
    fn load(saved: Saved, needs_format_2: bool) -> Option<Shared> {
        let Saved { revision, has_ticks, sessions, counters, maps, jobs, claims, delays } = saved;
        let taken = claims.iter().filter_map(|it| it.claim.job.as_ref());
        let (mut all_jobs, mut numbers) =
            (jobs.iter().map(|it| &it.job).chain(taken), BTreeSet::new());
        let are_jobs_valid = all_jobs.all(|it| it.number <= revision && numbers.insert(it.number));
        (are_jobs_valid && (1..MAX_REVISION).contains(&revision)).then_some(())?;
        let mut journal = Journal { revision, ..Journal::default() };
        Some(Shared {
            has_ticks,
            needs_format_2,
            sessions,
            counters: Counters::load(counters, &mut journal),
            maps: Maps::load(maps, &mut journal)?,
            queues: Queues::load(jobs, &mut journal),
            claims: Claims::load(claims, &mut journal)?,
            delays: Delays::load(delays),
            pins: Pins::default(),
            journal,
        })
    }
}

impl Restorable for Shared {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut snapshot = Vec::new();
        self.state_view()?(&mut snapshot)?;
        Ok(snapshot)
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        let (saved, needs_format_2) = (self.save(), self.needs_format_2);
        Ok(Box::new(move |out| {
            let mut out = BufWriter::new(out);
            match needs_format_2 {
                true => serde_json::to_writer(&mut out, &(2, saved))?,
                false => serde_json::to_writer(&mut out, &(1, to_format_1(saved)))?,
            }
            Ok(out.flush()?)
        }))
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let invalid = |error| format!("the snapshot is not one of {}: {error}", format::NAME);
        let version = snapshot.strip_prefix(b"[").unwrap_or_default();
        let version = u64::deserialize(&mut serde_json::Deserializer::from_slice(version));
        let version = version.map_err(invalid)?;
        format::check_version(version)?;
        let saved = match version {
            1 => serde_json::from_slice(snapshot).map(|(IgnoredAny, it)| from_format_1(it)),
            _ => serde_json::from_slice(snapshot).map(|(IgnoredAny, it)| it),
        };
        *self = Shared::load(saved.map_err(invalid)?, version == 2)
            .ok_or("the snapshot of the shared structures contains impossible numbers")?;
        Ok(())
    }
}

/// The revision, whether there was a tick, the sessions, the counters, the horizon of empty maps, the
/// maps, and the claims and jobs. A job is its queue, its number and its value.
type Format1<M, T> = (
    u64,
    bool,
    BTreeMap<Text, u64>,
    BTreeMap<Text, i64>,
    u64,
    Vec<M>,
    (Vec<Format1Claim<T>>, Vec<(Text, u64, Text)>),
);

/// The id, whether it is for a lock, the name of the lock or queue, the member or the lease, the
/// ticket, the token, and the number and the value of the job.
type Format1Claim<T> =
    (ClaimId, bool, Text, Option<Text>, Option<T>, u64, Option<u64>, Option<(u64, Text)>);

/// Lists the fields of maps, items and timers in order.
fn to_format_1(saved: Saved) -> Format1<impl serde::Serialize, (u64, Option<u64>)> {
    let Saved { revision, has_ticks, sessions, counters, maps, jobs, claims, .. } = saved;
    let timer = |timer: Option<Timer>| timer.map(|it| (it.length_ms, it.end_ms));
    let map = |SavedMap { name, horizon, items }| {
        let items = items.into_iter().map(|it| (it.key, it.version, it.value, timer(it.timer)));
        (name, horizon, Vec::from_iter(items))
    };
    let claims = claims.into_iter().map(|SavedClaim { id, claim: it, lease }| {
        let (is_lock, job) =
            (it.kind == StructureKind::Lock, it.job.map(|it| (it.number, it.value)));
        (id, is_lock, it.name, it.member, timer(lease), it.ticket, it.token, job)
    });
    let jobs = jobs.into_iter().map(|it| (it.queue, it.job.number, it.job.value));
    let (horizon, maps) = (maps.horizon, maps.maps.into_iter().map(map).collect());
    (revision, has_ticks, sessions, counters, horizon, maps, (claims.collect(), jobs.collect()))
}

fn from_format_1(saved: Format1<SavedMap, Timer>) -> Saved {
    let (revision, has_ticks, sessions, counters, horizon, maps, (claims, jobs)) = saved;
    let new_job = |(number, value)| Job { number, value, attempts: 0 };
    let claims =
        claims.into_iter().map(|(id, is_lock, name, member, lease, ticket, token, job)| {
            let kind = if is_lock { StructureKind::Lock } else { StructureKind::Queue };
            let claim =
                Claim { member, ticket, token, job: job.map(new_job), ..Claim::new(kind, name) };
            SavedClaim { id, claim, lease }
        });
    let jobs = jobs.into_iter().map(|(queue, number, value)| SavedJob {
        queue,
        job: new_job((number, value)),
        timer: None,
        is_set_aside: false,
    });
    let (maps, delays) = (SavedMaps { horizon, restored_at: 0, maps }, SavedDelays::default());
    let (jobs, claims) = (jobs.collect(), claims.collect());
    Saved { revision, has_ticks, sessions, counters, maps, jobs, claims, delays }
}
