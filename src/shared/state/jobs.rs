//! The commands and queries that concern both the jobs in a queue and those that workers have.

use log::Level;

use crate::client::extension::log_in_machine;
use crate::shared::format::{ClaimId, End, Fate, Job, Revocation, Text};
use crate::shared::legacy;
use crate::shared::listing::{JobState, ListedJob, Structure, StructureKind};

use super::claims::{Claim, Claimants};
use super::journal::page_of;
use super::room::Use;
use super::{Shared, queues};

/// Maximum number of jobs in a page.
const MAX_PAGE_JOBS: usize = 1000;
/// Further interruptions count as attempts, because the job may be their cause. Part of the format.
const MAX_INTERRUPTIONS: u32 = 16;

impl Shared {
    /// Takes back the job of a claim that has ended.
    pub(super) fn on_job_ended(&mut self, claim: &Claim, mut job: Job, end: End) {
        let has_failed = match end {
            End::Done => return self.journal.bytes -= queues::cost_of_job(&claim.name, &job),
            End::NotDone => legacy::counts_attempts(&claim.label) && claim.may_have_started(),
            End::Interrupted => {
                let interruptions = &mut job.history.get_or_insert_default().interruptions;
                *interruptions = interruptions.saturating_add(1);
                *interruptions > MAX_INTERRUPTIONS
            }
            End::Unused => false,
        };
        job.attempts = job.attempts.saturating_add(has_failed.into());
        if has_failed && claim.max_attempts.is_some_and(|max| job.attempts >= max) {
            let (id, queue, attempts) = (job.id(), &claim.name, job.attempts);
            let error = job.error().map_or("none was reported", |error| error);
            let text = format_args!(
                "job {id} of the queue {queue:?} is set aside after attempt {attempts}. Its last \
                 error: {error:?}"
            );
            log_in_machine(Level::Warn, text);
            return self.queues.put_aside(queue, job);
        }
        let delays_ms = claim.details.as_ref().map_or(&[][..], |details| &details.delays_ms);
        let delay_ms = if has_failed { queues::delay_after(job.attempts, delays_ms) } else { 0 };
        self.queues.insert(&claim.name, job, delay_ms);
    }

    /// Releases a job that has failed. Returns the fate of its claim before this.
    pub(super) fn fail_job(&mut self, id: ClaimId, error: Text, delay_ms: Option<u64>) -> Fate {
        let error = self.has_room(error.len(), Use::Data).then_some(error);
        if let Some(Claim { name, job: Some(job), details, .. }) = self.claims.get_mut(id) {
            self.journal.bytes -= queues::cost_of_job(name, job);
            job.history.get_or_insert_default().error = error;
            self.journal.bytes += queues::cost_of_job(name, job);
            details.iter_mut().zip(delay_ms).for_each(|(it, ms)| it.delays_ms = vec![ms]);
            // The command proves that the program has received the job.
            self.claims.start(id, id.0);
        }
        self.release(id, End::NotDone)
    }

    fn claimants_of(&self, queue: &Text) -> &Claimants {
        self.claims.of_resource(&(StructureKind::Queue, queue.clone()))
    }

    /// Removes the job with this id, or all jobs. Returns their number.
    pub(super) fn cancel_jobs(&mut self, queue: &Text, id: Option<u64>) -> usize {
        let Claimants { granted, by_job, .. } = self.claimants_of(queue);
        let running = match id {
            Some(id) => Vec::from_iter(by_job.get(&id).copied()),
            None => Vec::from_iter(granted.values().copied()),
        };
        let stored = match id {
            Some(id) => usize::from(self.queues.cancel(queue, id, &mut self.journal)),
            None => self.queues.clear(queue, &mut self.journal),
        };
        running.iter().for_each(|claim| _ = self.revoke(*claim, Revocation::Removed, false));
        self.end_claims(running.iter().copied(), End::Done);
        stored + running.len()
    }

    /// Returns the next page of the jobs in this state, by id.
    pub(super) fn list_jobs(&self, name: &Text, state: JobState, after: u64) -> Vec<ListedJob> {
        let queue = self.queues.get(name);
        let mut jobs: Vec<(&Job, Option<&Text>)> = match state {
            JobState::Waiting => {
                queue.ready_after(after, MAX_PAGE_JOBS).map(|it| (it, None)).collect()
            }
            JobState::Delayed => {
                let delayed = queue.delayed.range(after.saturating_add(1)..);
                delayed.take(MAX_PAGE_JOBS).map(|(_, job)| (job, None)).collect()
            }
            JobState::Running => {
                let ids = self.claimants_of(name).by_job.range(after.saturating_add(1)..);
                let claims = ids.take(MAX_PAGE_JOBS).filter_map(|(_, id)| self.claims.get(*id));
                claims.filter_map(|it| Some((it.job.as_ref()?, it.label.as_ref()))).collect()
            }
        };
        jobs.sort_unstable_by_key(|(job, _)| job.id());
        jobs.truncate(MAX_PAGE_JOBS);
        let describe = |(job, worker): (&Job, Option<&Text>)| ListedJob {
            id: job.id(),
            attempts: job.attempts,
            json: job.value.to_string(),
            error: job.error().map(|error| error.to_string()),
            worker: worker.map(|label| label.to_string()),
            due_in_ms: self
                .queues
                .timer(name, job.id())
                .map(|it| it.time_left_ms(self.last_tick_ms)),
        };
        page_of(jobs, |(job, _)| queues::cost_of_job("", job)).map(describe).collect()
    }

    /// Returns up to this number of queues, those with the most jobs first, for metrics. Read it with
    /// [`Client::local`](crate::Client::local), which also works without a leader.
    pub fn longest_queues(&self, limit: usize) -> Vec<Structure> {
        let kind = StructureKind::Queue;
        let mut names = Vec::from_iter(std::iter::successors(
            self.next_name(kind, std::ops::Bound::Unbounded),
            |name| self.next_name(kind, std::ops::Bound::Excluded(name)),
        ));
        names.sort_by_cached_key(|name| {
            let running = self.claimants_of(name).granted.len();
            std::cmp::Reverse(self.queues.get(name).len() + running)
        });
        names.into_iter().take(limit).map(|name| self.describe(kind, name)).collect()
    }
}
