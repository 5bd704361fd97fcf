//! Applies committed entries, inside the engine or in a separate thread.
//!
//! Without a state machine or `on_commit` callback of the user, applying an entry takes so little
//! time that the engine does it itself. Otherwise the replicated state belongs to a thread. The
//! engine gives the thread one job at a time and continues. The next job contains entries that were
//! committed in the meantime. A slow `apply` therefore does not delay heartbeats. The runtime may
//! also perform such a job in the event loop (`inline_apply_ms`), which the engine does not notice.

use crate::api::reply::RequestResult;
use crate::api::request::StateQuery;
use crate::rsm::{AppliedState, MachineDigest, NoDigest, ReplicatedState, SessionOutcome};
use crate::types::ids::Index;
use crate::types::liveness::LivenessChange;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::snapshot::Snapshot;

use super::repair::{RepairJob, RepairResult};
use super::snapshot_job::{PendingSnapshot, SnapshotFailure, SnapshotRequest, restore};

/// Work for the replicated state, in this order: restore a snapshot, apply entries, answer
/// queries, hash the state, create a snapshot.
#[derive(Debug, Default)]
pub(crate) struct ApplyJob {
    /// A step of a repair. Such a job contains nothing else.
    pub(crate) repair: Option<Box<RepairJob>>,
    /// The state needs a repair, because it contains this entry with an outcome that may be wrong.
    pub(crate) wrong_since: Option<Index>,
    /// A snapshot that replaces the whole state.
    pub(crate) restore: Option<Box<Snapshot>>,
    /// Entries to apply, in log order. Empty if the engine applies the entries itself.
    pub(crate) entries: Vec<(Index, LogEntry)>,
    /// Liveness changes caused by these entries, in log order.
    pub(crate) liveness_changes: Vec<LivenessChange>,
    /// Queries to answer after the entries, with their numbers. Conditions come first.
    pub(crate) queries: Vec<(u64, StateQuery)>,
    /// The comparison for which to hash the state after the entries.
    pub(crate) digest: Option<DigestRequest>,
    /// The snapshot to create at the end.
    pub(crate) snapshot: Option<Box<SnapshotRequest>>,
    /// Whether a member needs this snapshot for a repair, together with its digest.
    pub(crate) is_offer: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct DigestRequest {
    /// Whether a client has requested the comparison. Otherwise the digest has a limit of time.
    pub(crate) is_requested: bool,
}

impl ApplyJob {
    pub(super) fn of_repair(job: RepairJob) -> ApplyJob {
        ApplyJob { repair: Some(Box::new(job)), ..ApplyJob::default() }
    }
}

/// The rest of a job that has ended at a doubtful error (`doubts`). The replicated state keeps the
/// outcomes of its last batch until the next job.
#[derive(Debug)]
pub(crate) struct Interruption {
    /// The entry that has failed.
    pub(super) index: Index,
    pub(super) error: String,
    pub(super) liveness_changes: Vec<LivenessChange>,
    pub(super) queries: Vec<(u64, StateQuery)>,
    pub(super) had_snapshot: bool,
}

/// The queries of interrupted jobs.
#[derive(Debug, Default)]
pub(super) struct HeldQueries {
    pub(super) queries: Vec<(u64, StateQuery)>,
    /// They need the entries up to this index.
    pub(super) needed: Index,
}

impl HeldQueries {
    pub(super) fn with(mut self, queries: Vec<(u64, StateQuery)>, needed: Index) -> HeldQueries {
        self.queries.extend(queries);
        self.needed = self.needed.max(needed);
        self
    }
}

/// The results of a job.
#[derive(Debug)]
pub(crate) struct ApplyResult {
    /// Whether the job has finished. If not, these are intermediate results.
    pub(crate) is_finished: bool,
    /// Duration of the job since its start or its last report, in microseconds. It does not include
    /// the time that the job has waited for the thread.
    pub(crate) duration_us: u64,
    pub(crate) state: AppliedState,
    pub(crate) outcomes: Vec<SessionOutcome>,
    /// The results of the queries, with their numbers.
    pub(crate) query_results: Vec<(u64, RequestResult)>,
    /// Whether the job has used up its time for queries.
    pub(crate) has_used_query_time: bool,
    /// The queries for which the job had no time left.
    pub(crate) postponed_queries: Vec<(u64, StateQuery)>,
    /// The requested digest, or why the node has none.
    pub(crate) digest: Option<Result<MachineDigest, NoDigest>>,
    /// The digest of the state in the snapshot, if that is an offer.
    pub(crate) offer_digest: Option<Option<u64>>,
    pub(crate) repair: Option<Box<RepairResult>>,
    /// If this is set, the other fields say nothing.
    pub(crate) interruption: Option<Box<Interruption>>,
    /// The requested snapshot, or why it could not be created.
    pub(crate) snapshot: Option<Result<PendingSnapshot, SnapshotFailure>>,
    /// Whether the state machine has stored its state itself, after a restore or after the node has
    /// caught up with it.
    pub(crate) is_persistent: bool,
    /// Why no further entries can be applied.
    pub(crate) failure: Option<String>,
}

/// The results of a job that have not been reported yet.
#[derive(Debug, Default)]
pub(crate) struct UnreportedResults {
    outcomes: Vec<SessionOutcome>,
    query_results: Vec<(u64, RequestResult)>,
}

/// Where entries are applied.
pub(crate) enum ApplyMode {
    /// In the engine. `outcomes` is an empty buffer for the next job.
    Here { replica: Box<ReplicatedState>, outcomes: Vec<SessionOutcome> },
    /// In a thread. `busy` is true while it has a job.
    Elsewhere { busy: bool },
}

/// The engine's access to the replicated state.
pub(crate) struct Applier {
    mode: ApplyMode,
    state: AppliedState,
    /// See `MachineHost::is_foreign`, at the start of the node.
    was_foreign: bool,
    /// `ApplyJob::wrong_since` of the next job.
    wrong_since: Option<Index>,
}

impl Applier {
    /// Creates an applier that applies entries in the engine.
    pub(crate) fn here(replica: ReplicatedState) -> Applier {
        let applier = Applier::elsewhere(&replica);
        let mode = ApplyMode::Here { replica: Box::new(replica), outcomes: Vec::new() };
        Applier { mode, ..applier }
    }

    /// Creates an applier whose jobs are performed by the thread that owns this replica.
    pub(crate) fn elsewhere(replica: &ReplicatedState) -> Applier {
        let state =
            AppliedState { machine_index: replica.machine.contains(), ..Default::default() };
        let was_foreign = replica.machine.is_foreign();
        Applier {
            mode: ApplyMode::Elsewhere { busy: false },
            state,
            was_foreign,
            wrong_since: None,
        }
    }

    /// Returns whether the node has started with a stored state that may belong to another log.
    pub(super) fn was_foreign(&self) -> bool {
        self.was_foreign
    }

    /// Returns the last entry that the user's state machine contained when it was created or
    /// restored. It is 0 if the state machine does not store its state itself.
    pub(super) fn machine_applied_index(&self) -> Index {
        self.state.machine_index
    }

    /// Returns whether the replicated state belongs to a separate thread.
    pub(super) fn is_elsewhere(&self) -> bool {
        matches!(self.mode, ApplyMode::Elsewhere { .. })
    }

    /// Returns whether the thread is working on a job.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.mode, ApplyMode::Elsewhere { busy: true })
    }

    /// Performs the job with these entries. If the replicated state belongs to a thread, returns
    /// the job with copies of the entries instead.
    pub(super) fn run<'a>(
        &mut self,
        mut job: ApplyJob,
        entries: impl Iterator<Item = (Index, &'a LogEntry)>,
    ) -> Result<ApplyResult, ApplyJob> {
        job.wrong_since = self.wrong_since.take();
        match &mut self.mode {
            ApplyMode::Here { replica, outcomes } => {
                if let Some(repair) = job.repair {
                    return Ok(perform_repair(replica, *repair));
                }
                let continues = |_: &mut _, _: &mut _, _| true;
                let outcomes = std::mem::take(outcomes);
                let queries = &mut std::mem::take(&mut job.queries);
                let result =
                    perform_with(replica, &job, entries, queries, outcomes, continues, || true);
                Ok(result.expect("the job is never interrupted"))
            }
            ApplyMode::Elsewhere { busy } => {
                *busy = true;
                job.entries = entries.map(|(index, entry)| (index, entry.clone())).collect();
                Err(job)
            }
        }
    }

    /// Lets the state count as wrong from this entry on, until a repair or an equal comparison.
    pub(super) fn mark_wrong(&mut self, index: Index) {
        self.state.faults.diverged_at.get_or_insert(index);
        self.wrong_since = Some(index);
    }

    /// Records that the thread has finished its job.
    pub(super) fn mark_idle(&mut self) {
        if let ApplyMode::Elsewhere { busy } = &mut self.mode {
            *busy = false;
        }
    }

    /// Takes back the empty buffer of `ApplyResult::outcomes`.
    pub(super) fn recycle(&mut self, emptied: Vec<SessionOutcome>) {
        if let ApplyMode::Here { outcomes, .. } = &mut self.mode {
            *outcomes = emptied;
        }
    }

    /// Records the state after a job, or after a part of it.
    pub(crate) fn record_applied(&mut self, state: AppliedState) {
        self.state = state;
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> Index {
        self.state.index
    }

    /// Returns the state after the last applied entry.
    pub(super) fn state(&self) -> &AppliedState {
        &self.state
    }
}

/// Performs a job. Calls `continues` after each entry and each query with the unreported results,
/// which it may take and report. If it returns `false`, the job is interrupted, and the result is
/// `None`. The job then contains the remaining work, and results that were not taken are lost.
///
/// The last argument of `continues` is `true` if it must report now, because all entries are
/// applied and other work follows. The caller sets `ApplyResult::duration_us`. It measures the
/// speed of `apply`, so it must not include slow queries or snapshots.
///
/// Calls `has_time` before each query except conditions. If it returns `false`, the remaining
/// queries are postponed. Calls it once more after the last query.
pub(crate) fn perform(
    replica: &mut ReplicatedState,
    job: &mut ApplyJob,
    continues: impl FnMut(&mut ReplicatedState, &mut UnreportedResults, bool) -> bool,
    has_time: impl FnMut() -> bool,
) -> Option<ApplyResult> {
    if let Some(repair) = job.repair.take() {
        return Some(perform_repair(replica, *repair));
    }
    let mut queries = std::mem::take(&mut job.queries);
    let entries = job.entries.iter().map(|(index, entry)| (*index, entry));
    let outcomes = Vec::with_capacity(job.entries.len());
    let result = perform_with(replica, job, entries, &mut queries, outcomes, continues, has_time);
    if result.is_none() {
        job.wrong_since = None;
        job.restore = None;
        job.entries.retain(|(index, _)| *index > replica.applied());
        job.liveness_changes.retain(|change| change.index > replica.applied());
        job.queries = queries;
    }
    result
}

fn perform_repair(replica: &mut ReplicatedState, job: RepairJob) -> ApplyResult {
    let mut results = UnreportedResults::default();
    let outcome = job.perform(replica, &mut results.outcomes);
    if matches!(outcome, Ok(RepairResult::Replaced { .. } | RepairResult::Impossible(_))) {
        replica.machine.read_next_tick(replica.applied());
    }
    let result = ApplyResult { is_finished: true, ..ApplyResult::so_far(replica, results) };
    match outcome {
        Ok(repair) => ApplyResult { repair: Some(Box::new(repair)), ..result },
        Err(failure) => ApplyResult { failure: Some(failure), ..result },
    }
}

/// Returns the result of a job in which the state machine has failed. Its batch has not ended, so a
/// database lacks these changes, and the commands get no replies.
fn failure_without_replies(replica: &ReplicatedState) -> ApplyResult {
    let failure = replica.machine.failure().map(str::to_string);
    ApplyResult {
        is_finished: true,
        failure,
        ..ApplyResult::so_far(replica, UnreportedResults::default())
    }
}

/// Performs a job with the given entries and queries, and appends to `outcomes`. See `perform`.
fn perform_with<'a>(
    replica: &mut ReplicatedState,
    job: &ApplyJob,
    entries: impl Iterator<Item = (Index, &'a LogEntry)>,
    queries: &mut Vec<(u64, StateQuery)>,
    outcomes: Vec<SessionOutcome>,
    mut continues: impl FnMut(&mut ReplicatedState, &mut UnreportedResults, bool) -> bool,
    mut has_time: impl FnMut() -> bool,
) -> Option<ApplyResult> {
    let mut results = UnreportedResults { outcomes, query_results: Vec::new() };
    // The engine sends no job before a doubt is decided. A snapshot of the leader decides it, too.
    replica.machine.end_doubt();
    if let Some(index) = job.wrong_since {
        replica.mark_wrong(index);
    }
    if job.restore.is_some() {
        replica.held_outcomes.clear();
        if !replica.machine.end_batch(replica.applied()) {
            return Some(failure_without_replies(replica));
        }
    }
    results.outcomes.append(&mut replica.held_outcomes);
    if let Some(snapshot) = &job.restore
        && let Err(failure) = restore(replica, snapshot, &mut results.outcomes)
    {
        let so_far = ApplyResult::so_far(replica, UnreportedResults::default());
        return Some(ApplyResult { is_finished: true, failure: Some(failure), ..so_far });
    }
    // If this fails, the snapshot is restored again at the next start.
    let mut is_persistent =
        job.restore.is_some() && replica.machine.persist(replica.applied()).unwrap_or(false);
    let mut liveness_changes = job.liveness_changes.iter().peekable();
    let first_applied = replica.applied();
    for (index, LogEntry { term, payload }) in entries {
        match payload {
            Payload::Client(operation) => {
                replica.apply(index, *term, operation, &mut results.outcomes);
            }
            Payload::Internal(internal) => replica.apply_internal(index, *term, internal),
        }
        if replica.machine.failure().is_some() {
            return Some(failure_without_replies(replica));
        }
        while let Some(change) = liveness_changes.next_if(|change| change.index <= index) {
            replica.machine.on_liveness_change(change);
        }
        replica.machine.follow_next_tick(index);
        if let Some(error) = replica.find_doubt() {
            replica.held_outcomes = results.outcomes;
            let interruption = Some(Box::new(Interruption {
                index,
                error,
                liveness_changes: liveness_changes.cloned().collect(),
                queries: std::mem::take(queries),
                had_snapshot: job.snapshot.is_some(),
            }));
            let so_far = ApplyResult::so_far(replica, UnreportedResults::default());
            return Some(ApplyResult { is_finished: true, interruption, ..so_far });
        }
        let is_interrupted = !continues(replica, &mut results, false);
        if is_interrupted && replica.machine.end_batch(index) {
            return None;
        }
        if replica.machine.failure().is_some() {
            return Some(failure_without_replies(replica));
        }
    }
    if !replica.machine.end_batch(replica.applied()) {
        return Some(failure_without_replies(replica));
    }
    replica.machine.read_next_tick(replica.applied());
    // A state machine that was ahead of the log at the start could not persist its state earlier.
    let machine_index = replica.machine.contains();
    let has_caught_up = first_applied < machine_index && machine_index <= replica.applied();
    let has_queries = !queries.is_empty();
    let reads_whole_state = job.digest.is_some() || job.snapshot.is_some();
    let has_more_work = has_caught_up || has_queries || reads_whole_state;
    if !continues(replica, &mut results, has_more_work && replica.applied() > first_applied) {
        return None;
    }
    if has_caught_up {
        is_persistent = replica.machine.persist(replica.applied()).unwrap_or(false);
    }
    replica.machine.wake_watches(replica.applied_entry(), &mut results.query_results);
    let mut performed_queries = 0;
    for (number, query) in queries.iter() {
        if !query.may_wait() && !has_time() {
            break;
        }
        performed_queries += 1;
        // A condition without a result is checked again after the next entries.
        if let Some(result) = replica.answer(*number, query) {
            results.query_results.push((*number, result));
        }
        if !continues(replica, &mut results, false) {
            queries.drain(..performed_queries);
            return None;
        }
    }
    queries.drain(..performed_queries);
    let has_used_query_time = !queries.is_empty() || has_queries && !has_time();
    // The clients do not wait until the snapshot is created.
    if reads_whole_state && !continues(replica, &mut results, has_queries) {
        return None;
    }
    let applied = replica.applied();
    let digest = job.digest.map(|it| replica.machine.digest_or_view(applied, it.is_requested));
    let offer_digest = job.is_offer.then(|| replica.machine.digest(applied, true).ok());
    let snapshot = job.snapshot.as_deref().cloned().map(|it| PendingSnapshot::new(replica, it));
    Some(ApplyResult {
        is_finished: true,
        has_used_query_time,
        postponed_queries: std::mem::take(queries),
        digest,
        offer_digest,
        snapshot,
        is_persistent,
        ..ApplyResult::so_far(replica, results)
    })
}

impl ApplyResult {
    /// Returns the results of an unfinished job.
    pub(crate) fn so_far(replica: &ReplicatedState, results: UnreportedResults) -> ApplyResult {
        let UnreportedResults { outcomes, query_results } = results;
        ApplyResult {
            is_finished: false,
            duration_us: 0,
            state: replica.summary(),
            outcomes,
            query_results,
            has_used_query_time: false,
            postponed_queries: Vec::new(),
            digest: None,
            offer_digest: None,
            repair: None,
            interruption: None,
            snapshot: None,
            is_persistent: false,
            failure: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use serde_json::Value;

    use super::*;
    use crate::api::entry::Entry;
    use crate::api::error::BoxError;
    use crate::api::state_machine::StateMachine;
    use crate::api::status::{Liveness, MemberRole};
    use crate::types::encoding::command_buf::CommandBuf;
    use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance, Term};
    use crate::types::internal_entry::InternalEntry;
    use crate::types::liveness::LivenessTable;
    use crate::types::membership::{Member, Membership};
    use crate::types::operation;

    /// A state machine that records the entries and the liveness changes that it receives.
    struct Recorder {
        applied: u64,
        lines: Arc<Mutex<Vec<String>>>,
    }

    impl Recorder {
        fn line(&self, line: String) {
            self.lines.lock().expect("the lock is not poisoned").push(line);
        }
    }

    impl StateMachine for Recorder {
        fn apply(&mut self, entry: &Entry) -> Value {
            self.line(format!("entry {}", entry.index));
            Value::Null
        }

        fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
            let state = if liveness.up { "up" } else { "down" };
            self.line(format!("{member} {state} {}", liveness.index));
        }

        fn query(&self, _: &Value) -> Value {
            Value::Null
        }

        fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
            Ok(Vec::new())
        }

        fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
            Ok(())
        }

        fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
            self.applied = index;
            self.line("persist".to_string());
            Ok(true)
        }

        fn applied(&self) -> u64 {
            self.applied
        }
    }

    /// Returns the calls to a state machine that had already applied the entries up to `applied`.
    /// Node b goes down at entry 3, restarts at entry 5, and goes down at entry 7, which is the
    /// last one.
    fn calls(applied: u64) -> Vec<String> {
        let mut lines = perform_job(applied).0;
        lines.retain(|line| line != "report" && line != "persist");
        lines
    }

    /// Returns the state and the job of `calls`, and the list to which the state machine adds its
    /// calls.
    fn prepare_job(applied: u64) -> (ReplicatedState, ApplyJob, Arc<Mutex<Vec<String>>>) {
        let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
        let lines = Arc::new(Mutex::new(Vec::new()));
        let recorder = Recorder { applied, lines: Arc::clone(&lines) };
        let replica = ReplicatedState::new("a", own, Some(Box::new(recorder)), Vec::new());
        let command = |seq| {
            let buf = CommandBuf::new(b"1");
            Payload::Client(crate::types::testing::command(buf, None, Index(1), seq, 0))
        };
        let open = Payload::Client(operation::open(own));
        let internal = || Payload::Internal(InternalEntry::Empty);
        let payloads =
            [open, command(0), internal(), command(1), internal(), command(2), internal()];
        let entries = payloads.map(|payload| LogEntry { term: Term(1), payload });
        let change = |up, index| LivenessChange::new("b", up, Index(index));
        let job = ApplyJob {
            entries: (1..).map(Index).zip(entries).collect(),
            liveness_changes: vec![
                change(false, 3),
                change(false, 5),
                change(true, 5),
                change(false, 7),
            ],
            ..ApplyJob::default()
        };
        (replica, job, lines)
    }

    /// Like `calls`, but includes reports and `persist`, and also returns the result of the job.
    fn perform_job(applied: u64) -> (Vec<String>, ApplyResult) {
        let (mut replica, mut job, lines) = prepare_job(applied);
        let continues = |_: &mut _, _: &mut _, must_report: bool| {
            lines.lock().expect("not poisoned").extend(must_report.then(|| "report".to_string()));
            true
        };
        let result = perform(&mut replica, &mut job, continues, || true)
            .expect("the job is not interrupted");
        assert_eq!(result.state.index, Index(7));
        drop(replica);
        let lines = Arc::into_inner(lines).expect("the machine was dropped");
        (lines.into_inner().expect("not poisoned"), result)
    }

    /// Found by a review: after a restart, the node waited with the next snapshot as if it had to
    /// write the whole state.
    #[test]
    fn a_state_machine_that_was_ahead_of_the_log_is_recognized_as_persistent() {
        let is_persistent = [0, 4, 7, 8].map(|applied| perform_job(applied).1.is_persistent);
        assert_eq!(is_persistent, [false, true, true, false]);
        let lines = perform_job(6).0;
        assert_eq!(lines, ["b down 7", "report", "persist"], "reports measure only `apply`");
    }

    #[test]
    fn state_machines_receive_liveness_changes_in_log_order() {
        let expected =
            ["entry 2", "b down 3", "entry 4", "b down 5", "b up 5", "entry 6", "b down 7"];
        assert_eq!(calls(0), expected);
    }

    #[test]
    fn state_machines_do_not_receive_liveness_changes_again() {
        assert_eq!(calls(4), ["b down 5", "b up 5", "entry 6", "b down 7"]);
        assert_eq!(calls(5), ["entry 6", "b down 7"]);
    }

    #[test]
    fn an_interrupted_job_can_continue_without_repeating_or_omitting_work() {
        // There is one check after each of the seven entries, one more, and one after each query.
        for checks in 1..=11 {
            let (mut replica, mut job, lines) = prepare_job(0);
            job.queries =
                (1..=3).map(|number| (number, StateQuery::Id("id".to_string()))).collect();
            let (mut checks_left, mut first) = (checks, UnreportedResults::default());
            let continues = |_: &mut _, results: &mut _, _| {
                checks_left -= 1;
                if checks_left == 0 {
                    first = std::mem::take(results);
                }
                checks_left > 0
            };
            assert!(perform(&mut replica, &mut job, continues, || true).is_none());
            let rest = perform(&mut replica, &mut job, |_, _, _| true, || true).unwrap();
            assert_eq!(*lines.lock().unwrap(), calls(0), "after {checks} checks");
            assert_eq!(first.outcomes.len() + rest.outcomes.len(), 4);
            let answered = first.query_results.iter().chain(&rest.query_results);
            assert_eq!(Vec::from_iter(answered.map(|(number, _)| *number)), [1, 2, 3]);
        }
    }

    fn snapshot_of(replica: &mut ReplicatedState) -> Snapshot {
        let voter = Member {
            name: "a".to_string(),
            address: ([127, 0, 0, 1], 1).into(),
            node_id: Some(NodeId(1)),
            role: MemberRole::Voter,
        };
        let request = SnapshotRequest {
            at: replica.applied_entry(),
            members: (Index(1), Membership::new(ClusterId(9), vec![voter])),
            liveness: LivenessTable::default(),
            is_complete: true,
        };
        PendingSnapshot::new(replica, request).unwrap().write(|_| Ok(Vec::new()), || false).unwrap()
    }

    #[test]
    fn an_interrupted_job_does_not_restore_its_snapshot_again() {
        let (mut source, mut first_part, _) = prepare_job(0);
        let entries = first_part.entries.split_off(3);
        perform(&mut source, &mut first_part, |_, _, _| true, || true).unwrap();
        let restore = Some(Box::new(snapshot_of(&mut source)));
        let (mut replica, job, lines) = prepare_job(0);
        let mut job = ApplyJob { restore, entries, liveness_changes: Vec::new(), ..job };
        assert!(perform(&mut replica, &mut job, |_, _, _| false, || true).is_none());
        perform(&mut replica, &mut job, |_, _, _| true, || true).unwrap();
        assert_eq!(*lines.lock().unwrap(), ["persist", "entry 4", "entry 6"]);
    }
}
