//! Compares the states of the nodes, on request or after a change (`comparison_schedule`).
//!
//! ```text
//!   a node proposes ──► each node hashes its ──► each node proposes ──► each node judges
//!   `Compare`           state after this entry   its `Digest`           (`rsm::comparison`)
//! ```
//!
//! All steps are log entries, so a comparison needs no messages of its own and survives a change of
//! the leader. A newer comparison replaces the previous one. So a node starts none while one runs,
//! and a node that is behind hashes its state only for the newest one. Two nodes can still start one
//! each at the same time. A node then hashes again, although the first digest is not ready.
//!
//! A node that has diverged repeats the comparison, because the other nodes may have been replaced. So
//! does the leader, because that node may have missed its verdict during a restart.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;

use crate::api::reply::{RawReply, RequestResult};
use crate::cluster::Cluster;
use crate::cluster::wire::message::Propose;

use crate::raft::log::Log;
use crate::rsm::{AppliedState, Comparison, Verdict};
use crate::types::encoding::output::Output;
use crate::types::ids::{BootId, Index, Time};
use crate::types::log_entry::Payload;
use crate::types::membership::Member;
use crate::types::operation::{self, DigestReport, ROUTINE_NUMBER};

use super::comparison_schedule::Schedule;
use super::{Deadline, Delivery, operation_deadline_error};

/// The names of the members, by their verdicts in one comparison.
#[derive(Clone, Debug, Default)]
pub(crate) struct ComparisonResult {
    pub(crate) index: Index,
    pub(crate) equal: Vec<String>,
    pub(crate) different: Vec<String>,
    pub(crate) unchecked: Vec<String>,
}

/// The result of hashing the state of this node.
#[derive(Debug)]
pub(crate) struct Hashed {
    /// The `Compare` entry.
    pub(crate) index: Index,
    /// The digest, or why it could not be computed. `Ok(None)` if the node has none.
    pub(crate) digest: Result<Option<u64>, String>,
    /// See `DigestReport::is_exact`.
    pub(crate) is_exact: bool,
    /// The time that this has taken in all threads, in microseconds.
    pub(crate) cost_us: u64,
}

/// A request of a client.
#[derive(Debug)]
struct Waiter<T> {
    ticket: T,
    deadline: Deadline,
    /// The `Compare` entries of this node from this number on were proposed after the request.
    number: u64,
    /// The first of these entries. This comparison or a later one answers the request.
    index: Option<Index>,
}

#[derive(Debug)]
pub(in crate::engine) struct Comparisons<T> {
    boot_id: BootId,
    /// See `EngineConfig::comparison_delay_us`.
    delay_us: Option<u64>,
    schedule: Schedule,
    /// This node starts no scheduled comparison before this time, because it has just proposed one.
    proposed_until: Time,
    /// Time after which a comparison ends without the missing reports, in microseconds.
    timeout_us: u64,
    retry_interval_us: u64,
    waiters: Vec<Waiter<T>>,
    last_number: u64,
    start: Delivery,
    /// The last entry that `find_newest` has searched.
    searched: Index,
    /// The newest `Compare` entry up to there.
    newest: Index,
    /// The comparison for which a thread hashes the state.
    hashing: Option<Index>,
    /// Why the state could not be hashed the last time.
    failure: Option<String>,
    /// The report of this node, until it is applied.
    report: Option<(DigestReport, Delivery)>,
    /// The newest applied comparison.
    current: Option<Arc<Comparison>>,
    started_at: Time,
    is_running: bool,
    /// See `StateFaults::diverged_at`.
    diverged_at: Option<Index>,
    last_result: Option<ComparisonResult>,
    /// When to call `end_due` and `send` next.
    next_attempt_at: Option<Time>,
}

impl<T> Comparisons<T> {
    pub(super) fn new(boot_id: BootId, timeout_us: u64, retry_interval_us: u64) -> Comparisons<T> {
        Comparisons {
            boot_id,
            delay_us: None,
            schedule: Schedule::default(),
            proposed_until: Time(0),
            timeout_us,
            retry_interval_us,
            waiters: Vec::new(),
            last_number: 0,
            start: Delivery::NEW,
            searched: Index(0),
            newest: Index(0),
            hashing: None,
            failure: None,
            report: None,
            current: None,
            started_at: Time(0),
            is_running: false,
            diverged_at: None,
            last_result: None,
            next_attempt_at: None,
        }
    }

    /// Lets this node start comparisons by itself while it leads.
    pub(in crate::engine) fn set_delay(&mut self, delay_us: Option<u64>) {
        self.delay_us = delay_us;
    }

    pub(super) fn add(&mut self, ticket: T, deadline: Deadline) {
        self.last_number += 1;
        self.waiters.push(Waiter { ticket, deadline, number: self.last_number, index: None });
        self.start = Delivery::NEW;
    }

    /// Returns the newest `Compare` entry after `before` up to `last`. These entries are committed.
    pub(in crate::engine) fn find_newest(
        &mut self,
        log: &Log,
        before: Index,
        last: Index,
    ) -> Option<Index> {
        let entries = log.from(self.searched.max(before).next());
        for (index, entry) in entries.take_while(|(index, _)| *index <= last) {
            if let Payload::Client(bytes) = &entry.payload
                && let Some((boot_id, number)) = operation::decode_compare(bytes)
            {
                self.newest = index;
                let is_own =
                    |waiter: &&mut Waiter<T>| boot_id == self.boot_id && waiter.number <= number;
                for waiter in self.waiters.iter_mut().filter(is_own) {
                    waiter.index.get_or_insert(index);
                }
            }
        }
        self.searched = self.searched.max(last);
        Some(self.newest).filter(|newest| *newest > before)
    }

    /// Prepares the report for the `Compare` entry at `index`. Returns whether to hash the state
    /// there, and to call `on_hashed` afterwards. Otherwise, this node reports that it is unchecked.
    pub(in crate::engine) fn begin_report(&mut self, cluster: &Cluster, index: Index) -> bool {
        let Some((_, members)) = cluster.memberships().at(index) else { return false };
        let node_id = cluster.raft().me().node_id;
        let report = DigestReport {
            index,
            node_id,
            program_version: cluster.own_program_version(),
            voters: u8::try_from(members.voters().count()).unwrap_or(u8::MAX),
            is_voter: members.is_voter(node_id),
            digest: None,
            is_exact: false,
            cost_us: None,
        };
        self.report = Some((report, Delivery::NEW));
        // A comparison from before this node joined may belong to another program, or to a backup.
        self.hashing = members.member(node_id).map(|_| index);
        self.hashing.is_some()
    }

    /// Returns the comparison for which the state is being hashed.
    pub(in crate::engine) fn hashing(&self) -> Option<Index> {
        self.hashing
    }

    /// Records the digest of the state. Warns of a failure, unless the last one was the same.
    pub(in crate::engine) fn on_hashed(&mut self, cluster: &mut Cluster, hashed: Hashed) {
        let Hashed { index, digest, is_exact, cost_us } = hashed;
        if self.hashing.take_if(|hashing| *hashing == index).is_none() {
            return;
        }
        if let Some((report, _)) = &mut self.report {
            report.digest = digest.clone().unwrap_or(None);
            (report.is_exact, report.cost_us) = (is_exact, report.digest.and(Some(cost_us)));
        }
        let previous = std::mem::replace(&mut self.failure, digest.err());
        if let Some(reason) = self.failure.as_ref().filter(|_| self.failure != previous) {
            cluster.warn(format!("cannot compare its state with other nodes: {reason}"));
        }
        self.schedule.on_cost(cost_us);
        self.next_attempt_at = Some(Time(0));
    }

    /// Records the newest applied state. A restored snapshot contains no comparison.
    pub(in crate::engine) fn on_applied(&mut self, state: &AppliedState, now: Time) {
        let (applied, comparison) = (state.index, &state.comparison);
        let was_changed = self.schedule.is_changed();
        let newest_command = state.newest.as_ref().map_or(0, |entry| entry.index);
        self.schedule.on_applied(newest_command, state.time_us, now);
        let index = comparison.as_ref().map(|comparison| comparison.index);
        if index != self.current.as_ref().map(|current| current.index) {
            (self.started_at, self.is_running) = (now, index.is_some());
            if self.is_running {
                self.proposed_until = Time(0);
                self.schedule.on_comparison(now);
            }
        }
        self.diverged_at = state.faults.diverged_at;
        self.schedule.on_cost(comparison.as_ref().map_or(0, |comparison| comparison.cost_us));
        self.current.clone_from(comparison);
        self.report.take_if(|(report, _)| {
            let needs_report =
                |it: &Comparison| it.index == report.index && !it.has_report(report.node_id);
            report.index <= applied && !comparison.as_deref().is_some_and(needs_report)
        });
        for waiter in &mut self.waiters {
            waiter.index.take_if(|own| *own <= applied && index < Some(*own));
        }
        let is_new_change = !was_changed && self.schedule.is_changed() && self.delay_us.is_some();
        let is_active = self.is_running || !self.waiters.is_empty() || self.diverged_at.is_some();
        if is_active || is_new_change {
            self.next_attempt_at = Some(Time(0));
        }
    }

    /// Returns the comparison in which this node has diverged. While one runs without a majority, a
    /// later report can still show that the other nodes are wrong.
    pub(in crate::engine) fn diverged_at(&self) -> Option<Index> {
        let undecided = self.current.as_ref().filter(|it| self.is_running && !it.has_majority());
        self.diverged_at.filter(|index| undecided.is_none_or(|it| it.index != *index))
    }

    /// Ends the comparison and its requests if all members that are up have reported, or if their
    /// time is over.
    pub(super) fn end_due(
        &mut self,
        cluster: &Cluster,
        results: &mut Vec<(T, RequestResult)>,
        now: Time,
    ) {
        if !self.is_running && self.waiters.is_empty() {
            return;
        }
        let members = cluster.members_agreed().map_or(&[][..], |(_, members)| &members.members);
        let current = self.current.as_deref();
        let is_complete = current.is_some_and(|comparison| {
            members.iter().all(|member| {
                let is_down = cluster.liveness().get(&member.name).is_some_and(|it| !it.up);
                is_down || member.node_id.is_none_or(|node_id| comparison.has_report(node_id))
            })
        });
        if self.is_running && (is_complete || self.ends_at().is_some_and(|at| at <= now)) {
            self.is_running = false;
            if current.is_some_and(Comparison::has_any_diverged) {
                self.schedule.repeat(now);
            }
            self.last_result = current.map(|comparison| result(comparison, members));
        }
        let has_ended = |waiter: &mut Waiter<T>| {
            waiter.deadline.at <= now || is_complete && waiter.answer_in(current).is_some()
        };
        for waiter in self.waiters.extract_if(.., has_ended) {
            let answer = match waiter.answer_in(current) {
                Some(comparison) => Ok(reply(comparison, members)),
                None => Err(operation_deadline_error(cluster, "answered", waiter.deadline, now)),
            };
            results.push((waiter.ticket, answer));
        }
    }

    /// Returns when the running comparison ends at the latest. Other nodes need about as long to
    /// hash their states as this one, so it does not end before that.
    fn ends_at(&self) -> Option<Time> {
        (self.is_running && self.hashing.is_none()).then(|| self.started_at.plus(self.timeout_us))
    }

    /// Proposes the entries that are due.
    pub(super) fn send(&mut self, cluster: &mut Cluster, now: Time) {
        let retry_interval_us = self.retry_interval_us;
        let mut next_at = self.ends_at();
        let mut wake_at = |at: Option<Time>| next_at = next_at.into_iter().chain(at).min();
        if let Some((report, delivery)) = &mut self.report
            && self.hashing != Some(report.index)
        {
            let entry = || operation::digest(report);
            wake_at(Some(propose(cluster, delivery, entry, retry_interval_us, now)));
        }
        if !self.is_running && self.waiters.iter().any(|waiter| waiter.index.is_none()) {
            if cluster.accepts_operations() {
                let entry = || operation::compare(self.boot_id, self.last_number);
                wake_at(Some(propose(cluster, &mut self.start, entry, retry_interval_us, now)));
            }
        } else if !self.is_running && (cluster.raft().leads() || self.diverged_at.is_some()) {
            if self.diverged_at.is_some() {
                self.schedule.repeat(now);
            }
            wake_at(self.start_scheduled(cluster, now));
        }
        self.next_attempt_at = next_at;
    }

    /// Starts a comparison if the schedule requires one. Returns when to check this again.
    fn start_scheduled(&mut self, cluster: &mut Cluster, now: Time) -> Option<Time> {
        let due_at = self.schedule.due_at(self.delay_us?)?.max(self.proposed_until);
        if now < due_at {
            return Some(due_at);
        }
        if !cluster.accepts_operations() {
            return None;
        }
        let operations = vec![operation::compare(self.boot_id, ROUTINE_NUMBER)];
        if !cluster.propose_all(Propose { retry: false, operations }) {
            return Some(now.plus(self.retry_interval_us));
        }
        self.proposed_until = now.plus(self.timeout_us);
        Some(self.proposed_until)
    }

    pub(super) fn next_attempt_at(&self) -> Option<Time> {
        self.next_attempt_at
    }

    pub(super) fn next_timeout_at(&self) -> Time {
        self.waiters.iter().map(|waiter| waiter.deadline.at).fold(Time(u64::MAX), Time::min)
    }

    /// Returns the result of the last comparison that has ended.
    pub(in crate::engine) fn last_result(&self) -> Option<&ComparisonResult> {
        self.last_result.as_ref()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = T> {
        self.next_attempt_at = None;
        self.waiters.drain(..).map(|waiter| waiter.ticket)
    }
}

impl<T> Waiter<T> {
    /// Returns the comparison if it has started after this request.
    fn answer_in<'a>(&self, current: Option<&'a Comparison>) -> Option<&'a Comparison> {
        current.filter(|comparison| self.index.is_some_and(|index| index <= comparison.index))
    }
}

/// Proposes an entry if an attempt is due. Returns when to call this again at the latest. After a
/// failed attempt the entry stays due, because a busy leader has room only for a moment.
fn propose(
    cluster: &mut Cluster,
    delivery: &mut Delivery,
    entry: impl FnOnce() -> Bytes,
    retry_interval_us: u64,
    now: Time,
) -> Time {
    if delivery.is_due(now) {
        let propose = Propose { retry: delivery.attempts > 0, operations: vec![entry()] };
        if !cluster.propose_all(propose) {
            return now.plus(retry_interval_us);
        }
        delivery.on_attempt(true, retry_interval_us, now);
    }
    delivery.due_at()
}

fn result(comparison: &Comparison, members: &[Member]) -> ComparisonResult {
    let mut result = ComparisonResult { index: comparison.index, ..ComparisonResult::default() };
    for member in members {
        let names = match member.node_id.map(|node_id| comparison.verdict(node_id)) {
            Some(Verdict::Equal) => &mut result.equal,
            Some(Verdict::Different) => &mut result.different,
            Some(Verdict::Unchecked) | None => &mut result.unchecked,
        };
        names.push(member.name.clone());
    }
    result
}

fn reply(comparison: &Comparison, members: &[Member]) -> RawReply {
    let ComparisonResult { index, equal, different, unchecked } = result(comparison, members);
    let value = json!({"equal": equal, "different": different, "unchecked": unchecked});
    RawReply::new(index.0, comparison.term.0, Some(Output::Json(value)))
}
