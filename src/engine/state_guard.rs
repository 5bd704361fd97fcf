//! Keeps a state that may be wrong from answering requests. It connects the comparisons, `repair` and
//! `doubts` with the jobs and the requests of the engine.
//!
//! | the node | applies entries | its requests |
//! |---|---|---|
//! | has applied commands again, and has no verdict yet | yes | wait |
//! | fetches another state, or doubts an error | no | wait |
//! | needs a repair, and waits for another comparison | yes | wait |
//! | has diverged | yes | are refused |

use crate::cluster::wire::state_message::{Fetch, StateMessage};
use crate::types::comparison_step::StateStanding;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::membership::versions::has_repairs;
use crate::types::snapshot::SnapshotMeta;

use super::applier::{ApplyJob, Interruption};
use super::doubts::Decision;
use super::repair::{RepairEnd, RepairResult};
use super::requests::Admission;
use super::{Engine, RepairStatus};

const LOW_LEVEL: &str = "the feature level of the cluster is below 6. Upgrade all members, and remove \
     the key max_feature_level";

/// The knowledge of a node about the correctness of its state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateReport<'a> {
    /// The number of the last client entry that the state machine could not decode, or 0.
    pub(crate) skipped_until: u64,
    /// The comparison because of which the state needs a repair.
    pub(crate) differs_at: Option<Index>,
    /// Whether the node waits for the comparison after its start.
    pub(crate) is_unconfirmed: bool,
    /// Why the last comparison that nobody had requested has not covered this node.
    pub(crate) unchecked: Option<&'a str>,
    pub(crate) repairs: &'a RepairStatus,
}

impl<T> Engine<T> {
    pub(crate) fn state_report(&self) -> StateReport<'_> {
        let faults = self.applier.state().faults;
        let repairs = self.repair.status();
        StateReport {
            skipped_until: faults.skipped_until,
            differs_at: faults.diverged_at,
            is_unconfirmed: self.is_unconfirmed_at(self.applying_index),
            unchecked: self.unchecked_reason(),
            repairs,
        }
    }

    fn unchecked_reason(&self) -> Option<&str> {
        let is_known = self.cluster.accepts_operations();
        if self.has_machine && is_known && !has_repairs(self.cluster.feature_level()) {
            return Some(LOW_LEVEL);
        }
        self.repair.status().exemption.as_deref().or(self.requests.comparisons.unchecked())
    }

    fn is_unconfirmed_at(&self, index: Index) -> bool {
        self.start_check.as_ref().is_some_and(|check| check.holds_at(index))
    }

    /// Returns since when the node applies no entries, because of a repair or a doubt.
    pub(super) fn paused_since(&self) -> Option<Time> {
        self.doubts.open_since().or(self.repair.fetching_since())
    }

    /// Returns whether the state may be wrong when the entries up to `index` are applied.
    pub(super) fn may_be_wrong_at(&self, index: Index) -> bool {
        self.applier.state().faults.diverged_at.is_some()
            || self.is_unconfirmed_at(index)
            || self.paused_since().is_some()
    }

    /// Returns whether commands and queries wait, because the state may be wrong.
    pub(crate) fn holds_requests(&self) -> bool {
        self.may_be_wrong_at(self.applying_index)
    }

    pub(super) fn state_standing(&self, now: Time) -> StateStanding {
        let report = self.state_report();
        StateStanding {
            boot_id: self.cluster.raft().me().boot_id,
            uptime_us: now.since(self.repair.state_since()),
            is_serving: report.differs_at.is_none() && report.repairs.diverged_at.is_none(),
            is_exempt: report.repairs.exemption.is_some(),
        }
    }

    /// Takes the steps of a repair or a doubt that are due, and lets the requests follow them.
    pub(super) fn guard_state(&mut self, now: Time) {
        if !self.has_machine {
            return;
        }
        let applied = self.applied();
        let comparisons = &mut self.requests.comparisons;
        self.start_check.take_if(|check| check.update(&self.cluster, comparisons, applied, now));
        let may_start = !self.applier.is_busy()
            && !self.is_machine_ahead_of(applied)
            && applied == self.applying_index
            && !self.needs_fallback_snapshot();
        let comparisons = &mut self.requests.comparisons;
        let state = self.applier.state();
        self.repair.follow_comparisons(&self.cluster, comparisons, state, may_start, now);
        if self.repair.fetching_since().is_none() {
            self.decide_doubt(now);
        }
        if let Some(reason) = self.repair.send(&mut self.cluster, now) {
            self.give_up_repair(&reason, now);
        }
        if self.snapshotter.is_idle() {
            self.offer.update(self.cluster.raft().snapshots().sendable(), now);
        }
        self.follow_faults();
    }

    pub(super) fn guard_deadline(&self) -> Option<Time> {
        let doubt_at = self.doubts.deadline().filter(|_| self.repair.fetching_since().is_none());
        let check_at = self.start_check.as_ref().and_then(|check| check.deadline());
        [self.repair.deadline(), doubt_at, check_at].into_iter().flatten().min()
    }

    /// Lets a node whose state may be wrong hold or refuse its requests, and avoid the leadership.
    pub(super) fn follow_faults(&mut self) {
        let StateReport { skipped_until, differs_at, repairs, .. } = self.state_report();
        let has_diverged = repairs.diverged_at.is_some();
        let differs = has_diverged || differs_at.is_some();
        self.cluster.set_diverged(differs || skipped_until > self.accept_skipped_until);
        if differs {
            self.offer.withdraw();
        }
        self.requests.set_admission(if has_diverged {
            Admission::Refused
        } else if self.holds_requests() {
            Admission::Held
        } else {
            Admission::Open
        });
    }

    pub(super) fn on_state_message(&mut self, from: NodeId, message: StateMessage, now: Time) {
        match message {
            StateMessage::Fetch(fetch) => {
                let answer = self.answer_fetch(fetch, now);
                self.cluster.send_state_message(from, answer);
            }
            StateMessage::Chunk(chunk) => self.repair.on_chunk(from, chunk, now),
            StateMessage::NotReady => self.repair.on_not_ready(from, now),
            StateMessage::Unavailable if self.repair.is_asking(from) => {
                let reason = format!("{} cannot send its state", self.cluster.name_of(from));
                self.give_up_repair(&reason, now);
            }
            StateMessage::Doubt(index) if self.has_machine => {
                let outcome = self.doubts.answer(from, index, self.applier.applied(), now);
                self.cluster.send_state_message(from, StateMessage::DoubtReply(index, outcome));
            }
            StateMessage::DoubtReply(index, outcome) => {
                self.doubts.on_answer(from, index, outcome, now);
            }
            StateMessage::Unavailable | StateMessage::Doubt(_) => {}
        }
    }

    fn answer_fetch(&mut self, fetch: Fetch, now: Time) -> StateMessage {
        if !self.has_machine || !self.state_standing(now).is_serving {
            return StateMessage::Unavailable;
        }
        let is_only_unconfirmed =
            self.is_unconfirmed_at(self.applying_index) && self.paused_since().is_none();
        if is_only_unconfirmed {
            // This ends soon, and a stored snapshot has no digest with which the member can check itself.
            return StateMessage::NotReady;
        }
        // The member may be needed to end a doubt of this node, so it must not wait for that.
        let can_save = !self.holds_requests() && !self.snapshotter.has_failed_for_member(now);
        if can_save || self.offer.fall_back_to(self.cluster.raft().snapshots().sendable(), &fetch) {
            return self.offer.answer(fetch, now);
        }
        self.offer.on_failure_reported();
        StateMessage::Unavailable
    }

    /// Returns the next job of a repair, if it has one.
    pub(super) fn next_repair_job(&mut self, now: Time) -> Option<ApplyJob> {
        if let Some(job) = self.repair.take_store_job() {
            return Some(ApplyJob::of_repair(job));
        }
        let id = self.repair.complete()?;
        let applicable = self.cluster.raft().applicable();
        // The snapshot replaces these entries. If they counted as a backlog, the log might be full
        // before it has reached the snapshot.
        self.cluster.applied(applicable.min(id.index));
        // A snapshot of the old state must not become the latest one after the repair.
        if applicable < id.index || !self.snapshotter.is_idle() {
            return None;
        }
        let is_in_log = self.cluster.raft().log().term_at(id.index) == Some(id.term);
        let own = self.snapshot_request_at(self.applying_index, true).filter(|_| is_in_log);
        let Some(own) = own else {
            self.give_up_repair("the snapshot belongs to another log", now);
            return None;
        };
        self.repair.take_replace_job(own).map(ApplyJob::of_repair)
    }

    /// Processes the result of a job of a repair, before its state and its outcomes.
    pub(super) fn on_repair_result(&mut self, result: RepairResult, now: Time) {
        match self.repair.on_result(&self.cluster, result, now) {
            RepairEnd::Continues => {}
            RepairEnd::Replaced(id) => self.on_replaced(id),
            RepairEnd::Failed(reason) => match self.doubts.without_repair(&reason) {
                Some(failure) => self.fatal_error = Some(failure),
                None => self.give_up_repair(&reason, now),
            },
        }
    }

    fn on_replaced(&mut self, id: SnapshotMeta) {
        self.liveness_changes.extend(self.cluster.take_liveness_changes());
        self.skip_to_snapshot(id);
        // The latest snapshot has the old state. No member may receive it, and a new one must replace it.
        if let Some(latest) = self.cluster.raft().snapshots().latest() {
            self.cluster.on_unreadable_snapshot(latest.id);
        }
    }

    /// Continues with the old state. It would answer the requests that are already in the log.
    fn give_up_repair(&mut self, reason: &str, now: Time) {
        self.repair.give_up(now);
        self.cluster.warn(format!("has not repaired its state: {reason}"));
        if let Some(index) = self.doubts.abandon() {
            self.applier.mark_wrong(index);
        }
        self.requests.end_for_wrong_state();
    }

    /// Takes back the rest of a job that has ended at a doubtful error.
    pub(super) fn on_interrupted(&mut self, mut rest: Interruption, now: Time) {
        self.doubts.open(rest.index, std::mem::take(&mut rest.error), now);
        for change in rest.liveness_changes.drain(..).rev() {
            self.liveness_changes.push_front(change);
        }
        if rest.had_snapshot {
            self.snapshotter.on_cancelled();
        }
        let earlier = self.interrupted.take().unwrap_or_default();
        self.interrupted = Some(earlier.with(rest.queries, self.applying_index));
        self.applying_index = rest.index;
    }

    fn decide_doubt(&mut self, now: Time) {
        match self.doubts.decide(&mut self.cluster, now) {
            None => {}
            // The error may have left other changes on each node.
            Some(Decision::Confirmed) => self.requests.comparisons.compare_soon(now),
            Some(Decision::Stop(reason)) => self.fatal_error = Some(reason),
            Some(Decision::Fetch(source, index)) => self.repair.start(source, index, now),
        }
    }
}
