//! Saves and loads the state.

use std::collections::BTreeSet;
use std::io::{BufWriter, Write};

use crate::shared::format::NAME;
use crate::shared::legacy::{self, Past};
use crate::{BoxError, Restorable, StateView};

use super::Shared;
use super::claims::Claims;
use super::counters::Counters;
use super::delays::Delays;
use super::journal::Journal;
use super::maps::Maps;
use super::queues::Queues;
use super::revoked::Revoked;
use super::saved::Saved;

/// The start of a snapshot. Every release reads the version in it.
const HEADER: &[u8] = b"[3]";
/// Higher than the revision of any real state, so that no later one overflows.
const MAX_REVISION: u64 = 1 << 62;

impl Shared {
    /// The result shares all keys, values and jobs with the state.
    pub(in crate::shared) fn save(&self) -> Saved {
        Saved {
            revision: self.journal.revision,
            sessions: self.sessions.clone(),
            counters: self.counters.save(),
            maps: self.maps.save(),
            jobs: self.queues.save(),
            claims: self.claims.save(),
            delays: self.delays.save(),
            origin: self.origin.clone(),
            revoked: self.revoked.save(),
        }
    }

    /// Returns `None` if a number is used twice, or exceeds the revision.
    fn load(saved: Saved, past: Past) -> Option<Shared> {
        let Saved { revision, sessions, counters, maps, jobs, claims, delays, origin, revoked } =
            saved;
        let taken = claims.iter().filter_map(|it| it.claim.job.as_ref());
        let (mut all_jobs, mut numbers) =
            (jobs.iter().map(|it| &it.job).chain(taken), BTreeSet::new());
        let are_jobs_valid = all_jobs.all(|it| {
            let own = BTreeSet::from([it.number, it.id()]);
            own.into_iter().all(|number| number <= revision && numbers.insert(number))
        });
        (are_jobs_valid && (1..MAX_REVISION).contains(&revision)).then_some(())?;
        let mut journal = Journal { revision, ..Journal::default() };
        Some(Shared {
            past,
            sessions,
            counters: Counters::load(counters, &mut journal),
            maps: Maps::load(maps, &mut journal)?,
            queues: Queues::load(jobs, &mut journal),
            claims: Claims::load(claims, &mut journal)?,
            delays: Delays::load(delays),
            origin,
            revoked: Revoked::load(revoked),
            journal,
            ..Shared::default()
        })
    }
}

impl Restorable for Shared {
    fn may_have_storage(&self, _: crate::client::extension::Internal) -> bool {
        false
    }

    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut snapshot = Vec::new();
        self.state_view()?(&mut snapshot)?;
        Ok(snapshot)
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        let (saved, past) = (self.save(), self.past);
        Ok(Box::new(move |out| {
            let mut out = BufWriter::new(out);
            if past.format.is_some() {
                legacy::write_snapshot(&mut out, saved, past)?;
            } else {
                out.write_all(HEADER)?;
                rmp_serde::encode::write(&mut out, &saved)?;
            }
            Ok(out.flush()?)
        }))
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let read = || match snapshot.strip_prefix(HEADER) {
            Some(saved) => Ok((rmp_serde::from_slice(saved)?, Past::NONE)),
            None => legacy::read_snapshot(snapshot),
        };
        let (saved, past) =
            read().map_err(|error| format!("the snapshot is not one of {NAME}: {error}"))?;
        *self = Shared::load(saved, past)
            .ok_or("the snapshot of the shared structures contains impossible numbers")?;
        self.publish();
        Ok(())
    }
}
