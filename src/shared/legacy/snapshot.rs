//! Converts snapshots, which are JSON.
//!
//! ```text
//!   format 1   [1, [FIELD, ...]]
//!   format 2   [2, {NAME: FIELD, ...}]
//! ```

use std::collections::BTreeMap;
use std::io::Write;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::BoxError;
use crate::shared::StructureKind;
use crate::shared::format::{ClaimId, Job, Text, check_version};
use crate::shared::state::saved::{Claim, Saved, SavedClaim, SavedDelays, SavedJob};
use crate::shared::state::saved::{SavedMap, SavedMaps, Timer};

use super::{OldFormat, Past};

#[derive(Serialize, Deserialize)]
struct Format2 {
    revision: u64,
    has_ticks: bool,
    sessions: BTreeMap<Text, u64>,
    counters: BTreeMap<Text, i64>,
    maps: SavedMaps,
    jobs: Vec<SavedJob>,
    claims: Vec<SavedClaim>,
    delays: SavedDelays,
}

pub fn write_snapshot(out: impl Write, saved: Saved, past: Past) -> serde_json::Result<()> {
    let Past { format, has_ticks } = past;
    if format == Some(OldFormat::One) {
        return serde_json::to_writer(out, &(1, to_format_1(saved, has_ticks)));
    }
    let Saved { revision, sessions, counters, maps, jobs, claims, delays, .. } = saved;
    let state = Format2 { revision, has_ticks, sessions, counters, maps, jobs, claims, delays };
    serde_json::to_writer(out, &(2, state))
}

pub fn read_snapshot(snapshot: &[u8]) -> Result<(Saved, Past), BoxError> {
    let version = snapshot.strip_prefix(b"[").unwrap_or_default();
    let version = u64::deserialize(&mut serde_json::Deserializer::from_slice(version))?;
    check_version(version)?;
    if version == 1 {
        let (IgnoredAny, state) = serde_json::from_slice(snapshot)?;
        let (saved, has_ticks) = from_format_1(state);
        return Ok((saved, Past { format: Some(OldFormat::One), has_ticks }));
    }
    let (IgnoredAny, state) = serde_json::from_slice(snapshot)?;
    let Format2 { revision, has_ticks, sessions, counters, maps, jobs, claims, delays } = state;
    let (origin, revoked) = Default::default();
    let saved = Saved { revision, sessions, counters, maps, jobs, claims, delays, origin, revoked };
    Ok((saved, Past { format: Some(OldFormat::Two), has_ticks }))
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
fn to_format_1(saved: Saved, has_ticks: bool) -> Format1<impl Serialize, (u64, Option<u64>)> {
    let Saved { revision, sessions, counters, maps, jobs, claims, .. } = saved;
    let timer = |timer: Option<Timer>| timer.map(|it| (it.length_ms, it.end_ms));
    let map = |SavedMap { name, horizon, items }| {
        let items = items.into_iter().map(|it| (it.key, it.version, it.value, timer(it.timer)));
        (name, horizon, Vec::from_iter(items))
    };
    let claims = claims.into_iter().map(|SavedClaim { id, claim: it, lease, .. }| {
        let (is_lock, job) =
            (it.kind == StructureKind::Lock, it.job.map(|it| (it.number, it.value)));
        (id, is_lock, it.name, it.member, timer(lease), it.ticket, it.token, job)
    });
    let jobs = jobs.into_iter().map(|it| (it.queue, it.job.number, it.job.value));
    let (horizon, maps) = (maps.horizon, maps.maps.into_iter().map(map).collect());
    (revision, has_ticks, sessions, counters, horizon, maps, (claims.collect(), jobs.collect()))
}

fn from_format_1(saved: Format1<SavedMap, Timer>) -> (Saved, bool) {
    let (revision, has_ticks, sessions, counters, horizon, maps, (claims, jobs)) = saved;
    let new_job = |(number, value)| Job { number, value, attempts: 0, history: None };
    let claims =
        claims.into_iter().map(|(id, is_lock, name, member, lease, ticket, token, job)| {
            let kind = if is_lock { StructureKind::Lock } else { StructureKind::Queue };
            let claim =
                Claim { member, ticket, token, job: job.map(new_job), ..Claim::new(kind, name) };
            SavedClaim { id, claim, lease, minimum: None }
        });
    let jobs = jobs.into_iter().map(|(queue, number, value)| SavedJob {
        queue,
        job: new_job((number, value)),
        timer: None,
        is_set_aside: false,
    });
    let (maps, delays) = (SavedMaps { horizon, restored_at: 0, maps }, SavedDelays::default());
    let (jobs, claims) = (jobs.collect(), claims.collect());
    let (origin, revoked) = Default::default();
    (Saved { revision, sessions, counters, maps, jobs, claims, delays, origin, revoked }, has_ticks)
}
