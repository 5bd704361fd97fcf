//! Creates the jobs of the applier, and passes their results to the pending requests.
//!
//! A job contains the next committed entries, and the queries that can be answered after them. It
//! may also restore a snapshot before the entries, and start a new one after them. There is one job
//! at a time.

use crate::api::client::{RequestResult, StateQuery};
use crate::raft::log::Log;
use crate::types::ids::{Index, Time};
use crate::types::limit::Limit;
use crate::types::liveness::LivenessChange;
use crate::types::log_entry::LogEntry;

use super::applier::{ApplyJob, ApplyResult};
use super::pace::PaceChange;
use super::{Engine, EngineOutput};

/// Maximum number of entries in a job. More of them would delay heartbeats.
const MAX_JOB_ENTRIES: Limit<u64> = Limit::new(4096, 1..=8);
/// Maximum number of bytes that the event loop decodes in a job for local queries, and again for
/// all others. Without a state machine, it decodes the newest value for each query.
const MAX_JOB_QUERY_BYTES: Limit<usize> = Limit::new(1 << 20, 1..=100);

impl<T> Engine<T> {
    /// Passes entries that are committed and durable to the applier, together with the queries that
    /// can be answered after them. Returns whether the engine has performed a job itself.
    pub(super) fn apply(&mut self, output: &mut EngineOutput<T>, now: Time) -> bool {
        // A node that has failed must not apply further entries. For example, it may not support
        // their program version.
        let has_failed = self.fatal_error.is_some() || self.cluster.failure().is_some();
        if self.applier.is_busy() || has_failed || self.waits_for_snapshot() {
            return false;
        }
        // Ask `Cluster` again, because more entries may have been committed since its output was
        // processed.
        self.liveness_changes.extend(self.cluster.take_liveness_changes());
        let restore = self.snapshot_to_restore().cloned().map(Box::new);
        if let Some(snapshot) = &restore {
            // Commands covered by the snapshot are answered after the restore. All others were
            // never applied, and are sent again.
            self.requests.commands.on_truncated(self.applying_index.next());
            self.applying_index = snapshot.id.index;
            self.take_liveness_changes(snapshot.id.index);
            self.snapshotter.on_restored(snapshot.id);
        }
        let before = self.applying_index;
        // The entries that the state machine had applied before a restart take almost no time.
        let skipped = self.applier.machine_applied_index().0.saturating_sub(before.0);
        let max_entries = match self.applier.is_elsewhere() {
            true => self.pace.job().saturating_add(skipped).min(MAX_JOB_ENTRIES.get()),
            false => MAX_JOB_ENTRIES.get(),
        };
        let applicable = self.cluster.raft().applicable();
        // A job ends at a comparison, so that the state can be hashed there.
        let comparisons = &mut self.requests.comparisons;
        let compare_at = comparisons.find_newest(self.cluster.raft().log(), before, applicable);
        let last = Index(before.0 + max_entries).min(compare_at.unwrap_or(applicable)).max(before);
        let needs_digest =
            compare_at == Some(last) && comparisons.begin_report(&self.cluster, last);
        // After a restart, the user's state machine may be ahead of the log. Its replies would then
        // contain entries that are not known to be committed. A removed node refuses all requests.
        let may_answer = !self.is_machine_ahead_of(last) && !self.cluster.raft().is_removed();
        let queries = if may_answer { self.take_ready_queries(last, now) } else { Vec::new() };
        self.snapshotter.on_applying(self.cluster.raft().log().totals(before, last).memory_bytes);
        let snapshot = self.request_snapshot(last, now).map(Box::new);
        if last == before && queries.is_empty() && restore.is_none() && snapshot.is_none() {
            return false;
        }
        self.applying_index = last;
        let liveness_changes = self.take_liveness_changes(last);
        self.pace.begin(restore.is_some());
        let job = ApplyJob {
            restore,
            entries: Vec::new(),
            liveness_changes,
            queries,
            needs_digest,
            snapshot,
        };
        match self.applier.run(job, entries(self.cluster.raft().log(), before, last)) {
            Ok(result) => {
                self.process_applied(result, now);
                true
            }
            Err(job) => {
                self.machine_active_at = now;
                output.job = Some(job);
                false
            }
        }
    }

    /// Returns the queries that can be answered when all entries up to `last` are applied.
    fn take_ready_queries(&mut self, last: Index, now: Time) -> Vec<(u64, StateQuery)> {
        if !self.requests.queries.waits_for_state() {
            return Vec::new();
        }
        if self.cluster.raft().leads() && self.requests.queries.has_local() {
            self.record_leader_commit(
                self.cluster.raft().term(),
                self.cluster.raft().commit_index(),
                now,
            );
        }
        let fresh_at = self.freshness.fresh_at(last, self.cluster.raft().log());
        self.requests.queries.take_ready(last, fresh_at, self.max_job_queries(last), now)
    }

    /// Returns the maximum number of queries in the job that applies the entries up to `last`.
    fn max_job_queries(&self, last: Index) -> usize {
        if self.applier.is_elsewhere() {
            return usize::MAX;
        }
        // The newest value may come from a snapshot to restore, this job, or an earlier job.
        let snapshot =
            self.cluster.raft().snapshots().latest().filter(|it| it.id.index > self.applied());
        let entries = entries(self.cluster.raft().log(), self.applying_index, last);
        let sizes = entries.map(|(_, entry)| entry.size_bytes());
        let snapshot_bytes = snapshot.map(|it| usize::try_from(it.id.length).unwrap_or(usize::MAX));
        let sizes = sizes.chain(snapshot_bytes);
        let largest = sizes.chain(self.newest().map(|entry| entry.encoded_value().len())).max();
        (MAX_JOB_QUERY_BYTES.get() / largest.unwrap_or(0).max(1)).max(1)
    }

    /// Removes and returns the liveness changes up to `last`.
    fn take_liveness_changes(&mut self, last: Index) -> Vec<LivenessChange> {
        let changes = self.liveness_changes.iter();
        let count = changes.take_while(|change| change.index <= last).count();
        self.liveness_changes.drain(..count).collect()
    }

    /// Processes the results of a job, or of a part of it. Returns the results of requests that have
    /// already ended, because it can take long to free them.
    pub(crate) fn done(&mut self, result: ApplyResult, now: Time) -> Vec<RequestResult> {
        if result.is_finished {
            self.applier.mark_idle();
        }
        self.machine_active_at = now;
        // Internal entries and skipped ones take almost no time, so they do not show the speed.
        let entries =
            result.state.client_entries.saturating_sub(self.applier.state().client_entries);
        let has_skipped = self.is_machine_ahead_of(self.applied());
        self.pace.report(if has_skipped { 0 } else { entries }, result.duration_us);
        self.cluster.set_pace(self.pace.room());
        self.process_applied(result, now)
    }

    /// Processes the results of a job. Returns the results of requests that have already ended.
    fn process_applied(&mut self, mut result: ApplyResult, now: Time) -> Vec<RequestResult> {
        let applied = result.state.index;
        assert!(
            result.failure.is_some() || applied <= self.applying_index,
            "entry {applied} was applied, but only entries up to {} may be",
            self.applying_index
        );
        if result.is_persistent {
            self.snapshotter.on_persisted();
        }
        self.requests.comparisons.on_applied(applied, &result.state.comparison, now);
        let faults = result.state.faults;
        let has_skipped = faults.skipped_until > self.accept_skipped_until;
        self.cluster.set_diverged(faults.diverged_at.is_some() || has_skipped);
        self.applier.record_applied(result.state);
        match result.digest {
            Some(Ok(Some(digest))) => self.hashed(digest.finish(|| false)),
            Some(Ok(None)) => self.requests.comparisons.on_digest(None),
            Some(Err(reason)) => self.hashed(Err(reason)),
            None => {}
        }
        self.freshness.on_applied(applied, self.cluster.raft().log());
        self.cluster.applied(applied);
        if let Some(snapshot) = result.snapshot {
            let written = snapshot.and_then(|pending| pending.write(|_| Ok(Vec::new()), || false));
            self.snapshotter.on_created(written);
        }
        if let Some(failure) = result.failure {
            self.fatal_error.get_or_insert(failure);
        }
        let mut unwanted = Vec::new();
        for outcome in result.outcomes.drain(..) {
            if let Some(reply) = self.requests.on_outcome(outcome) {
                unwanted.push(Ok(reply));
            }
        }
        self.applier.recycle(result.outcomes);
        for (number, result) in result.query_results {
            if let Some(result) = self.requests.on_query_result(number, result, now) {
                unwanted.push(result);
            }
        }
        self.requests.queries.postpone(result.postponed_queries);
        if result.has_used_query_time {
            let turn_end = Index(self.applying_index.0.saturating_add(self.pace.turn()));
            self.requests.queries.pause_until(self.cluster.raft().applicable().min(turn_end));
        }
        unwanted
    }

    /// Records the digest that a job has started, or why it could not be computed.
    pub(crate) fn hashed(&mut self, digest: Result<u64, String>) {
        if let Err(reason) = &digest {
            self.cluster.warn(format!("cannot compare its state with other nodes: {reason}"));
        }
        self.requests.comparisons.on_digest(digest.ok());
    }

    /// Reports to `Cluster` since when the state machine is busy. Logs a warning when it falls
    /// behind, and another one when it has caught up.
    pub(super) fn watch_state_machine(&mut self, now: Time) {
        if !self.applier.is_elsewhere() {
            return;
        }
        // Another leader would have to start this snapshot again, and would hand over, too.
        let is_exempt =
            self.cluster.raft().leads() && self.snapshotter.is_creating_for_member(self.applied());
        let busy_since = self.machine_busy_at().filter(|_| !is_exempt);
        self.cluster.set_machine_busy_since(busy_since);
        let waiting = self.cluster.unapplied_commits();
        match self.pace.watch(waiting, now) {
            Some(PaceChange::Behind) => self.cluster.warn(format!(
                "the state machine is behind: {waiting} committed entries have not been applied \
                 yet, which delays new commands"
            )),
            Some(PaceChange::CaughtUp) => {
                self.cluster.warn("the state machine has caught up".to_string());
            }
            None => {}
        }
    }

    /// Returns since when the thread of the state machine has been working without a result.
    pub(crate) fn machine_busy_at(&self) -> Option<Time> {
        self.applier.is_busy().then_some(self.machine_active_at)
    }
}

/// Returns the entries after `before` up to `last`.
fn entries(log: &Log, before: Index, last: Index) -> impl Iterator<Item = (Index, &LogEntry)> {
    // `take` gives the iterator an exact length, so `collect` allocates only once.
    log.from(before.next()).take((last.0 - before.0) as usize)
}
