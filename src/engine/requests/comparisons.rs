//! Compares the states of the nodes, on request or at an interval.
//!
//! ```text
//!   a node proposes ──► each node hashes its ──► each node proposes ──► each node judges
//!   `Compare`           state after this entry   its `Digest`           (`rsm::comparison`)
//! ```
//!
//! All steps are log entries, so a comparison needs no messages of its own and survives a change of
//! the leader. A newer comparison replaces the previous one. So a node starts none while one runs,
//! and a node that is behind hashes its state only for the newest one.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;

use crate::api::client::{RawReply, RequestResult};
use crate::cluster::Cluster;
use crate::cluster::wire::message::Propose;
use crate::raft::log::Log;
use crate::rsm::{Comparison, Verdict};
use crate::types::encoding::output::Output;
use crate::types::ids::{BootId, Index, Time};
use crate::types::log_entry::Payload;
use crate::types::membership::Member;
use crate::types::operation::{self, DigestReport};

use super::{Deadline, Delivery, operation_deadline_error};

/// The names of the members, by their verdicts in one comparison.
#[derive(Clone, Debug, Default)]
pub(crate) struct ComparisonResult {
    pub(crate) index: Index,
    pub(crate) equal: Vec<String>,
    pub(crate) different: Vec<String>,
    pub(crate) unchecked: Vec<String>,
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
    interval_us: Option<u64>,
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
    /// The report of this node, until it is applied.
    report: Option<(DigestReport, Delivery)>,
    /// The newest applied comparison.
    current: Option<Arc<Comparison>>,
    started_at: Time,
    is_running: bool,
    last_result: Option<ComparisonResult>,
    /// When to call `end_due` and `send` next.
    next_attempt_at: Option<Time>,
}

impl<T> Comparisons<T> {
    pub(super) fn new(boot_id: BootId, timeout_us: u64, retry_interval_us: u64) -> Comparisons<T> {
        Comparisons {
            boot_id,
            interval_us: None,
            timeout_us,
            retry_interval_us,
            waiters: Vec::new(),
            last_number: 0,
            start: Delivery::NEW,
            searched: Index(0),
            newest: Index(0),
            hashing: None,
            report: None,
            current: None,
            started_at: Time(0),
            is_running: false,
            last_result: None,
            next_attempt_at: None,
        }
    }

    /// Sets the interval at which this node starts comparisons while it leads, in microseconds.
    pub(in crate::engine) fn set_interval(&mut self, interval_us: Option<u64>) {
        self.interval_us = interval_us;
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
    /// there, and to call `on_digest` afterwards. Otherwise, this node reports that it is unchecked.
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
        };
        self.report = Some((report, Delivery::NEW));
        // A comparison from before this node joined may belong to another program, or to a backup.
        members.member(node_id).is_some() && *self.hashing.get_or_insert(index) == index
    }

    /// Records the digest of the state. `None` if this node has none.
    pub(in crate::engine) fn on_digest(&mut self, digest: Option<u64>) {
        let index = self.hashing.take();
        if let Some((report, _)) = self.report.as_mut().filter(|(it, _)| Some(it.index) == index) {
            report.digest = digest;
        }
        self.next_attempt_at = Some(Time(0));
    }

    /// Records the newest comparison after the entry `applied`. A restored snapshot contains none.
    pub(in crate::engine) fn on_applied(
        &mut self,
        applied: Index,
        comparison: &Option<Arc<Comparison>>,
        now: Time,
    ) {
        let index = comparison.as_ref().map(|comparison| comparison.index);
        if index != self.current.as_ref().map(|current| current.index) {
            (self.started_at, self.is_running) = (now, index.is_some());
        }
        self.current.clone_from(comparison);
        self.report.take_if(|(report, _)| {
            let needs_report =
                |it: &Comparison| it.index == report.index && !it.has_report(report.node_id);
            report.index <= applied && !comparison.as_deref().is_some_and(needs_report)
        });
        for waiter in &mut self.waiters {
            waiter.index.take_if(|own| *own <= applied && index < Some(*own));
        }
        if self.is_running || !self.waiters.is_empty() {
            self.next_attempt_at = Some(Time(0));
        }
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
            propose(cluster, delivery, || operation::digest(report), retry_interval_us, now);
            wake_at(Some(delivery.due_at()));
        }
        let has_request = self.waiters.iter().any(|waiter| waiter.index.is_none());
        let interval_us = self.interval_us.filter(|_| cluster.raft().leads());
        if !self.is_running
            && (has_request || interval_us.is_some())
            && cluster.accepts_operations()
        {
            let is_due = interval_us.is_some_and(|us| self.started_at.plus(us) <= now);
            if is_due {
                (self.started_at, self.start) = (now, Delivery::NEW);
                self.last_number += 1;
            }
            if is_due || has_request {
                let entry = || operation::compare(self.boot_id, self.last_number);
                propose(cluster, &mut self.start, entry, retry_interval_us, now);
            }
            wake_at(has_request.then(|| self.start.due_at()));
            wake_at(interval_us.map(|us| self.started_at.plus(us)));
        }
        self.next_attempt_at = next_at;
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

/// Proposes an entry if an attempt is due.
fn propose(
    cluster: &mut Cluster,
    delivery: &mut Delivery,
    entry: impl FnOnce() -> Bytes,
    retry_interval_us: u64,
    now: Time,
) {
    if delivery.is_due(now) {
        let propose = Propose { retry: delivery.attempts > 0, operations: vec![entry()] };
        delivery.on_attempt(cluster.propose_all(propose), retry_interval_us, now);
    }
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
