//! Compares the states of the nodes: on request, after a change (`comparison_schedule`), before the versions
//! of the cluster rise, or because this node needs a *check* of its own state (`engine::repair`).
//!
//! ```text
//!   a node proposes ──► each node hashes its ──► each node proposes ──► each node judges
//!   the start           state after this entry   its report             (`rsm::comparison`)
//! ```
//!
//! All steps are log entries, so a comparison needs no messages of its own and survives a change of
//! the leader. A newer comparison replaces the previous one. So only a check starts one while another
//! runs, and a node that is behind hashes its state only for the newest one. Two nodes can still start one
//! each at the same time. A node then hashes again, although the first digest is not ready.
//!
//! If the states differ and a report is missing, each voter that has waited long enough proposes to close
//! the comparison.
//!
//! A node that does not serve repeats the comparison, because it serves again after an equal one.

use std::collections::VecDeque;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::api::error::RequestError;
use crate::api::reply::{RawReply, RequestResult};
use crate::cluster::Cluster;
use crate::cluster::wire::message::Propose;
use crate::raft::log::Log;
use crate::rsm::{AppliedState, Comparison, NoDigest, Verdict};
use crate::types::comparison_step::{
    ComparisonStart, ComparisonStep, DigestReport, ROUTINE_NUMBER, RepairOrder, StateStanding,
};
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, NodeId, NodeInstance, Time};
use crate::types::log_entry::Payload;
use crate::types::membership::Member;
use crate::types::membership::versions::{REPAIR_LEVEL, has_repairs};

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
    /// The start of the comparison.
    pub(crate) index: Index,
    pub(crate) digest: Result<u64, NoDigest>,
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
    /// The repair that it orders.
    order: Option<RepairOrder<String>>,
    /// The starts of this node from this number on were proposed after the request.
    number: u64,
    /// The first start that serves the request. Without an order, a later one answers it, too.
    index: Option<Index>,
    /// Whether its order is on the way into the log. A second copy would repair the nodes again, and
    /// replace the backups of their old states. So a lost order ends with `Unknown`.
    is_order_sent: bool,
}

/// The report of this node, until it is applied.
#[derive(Debug)]
struct OwnReport {
    report: DigestReport,
    /// Whether the feature level allows a standing. The first attempt adds it.
    needs_standing: bool,
    delivery: Delivery,
}

#[derive(Debug)]
pub(in crate::engine) struct Comparisons<T> {
    own: NodeInstance,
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
    /// This node waits for its verdict in a comparison that starts after this entry.
    check_after: Option<Index>,
    check: Delivery,
    close: Delivery,
    /// The last entry that `next_stop` has searched.
    searched: Index,
    /// The start of the newest comparison up to there, and whether a client has requested it.
    newest: Index,
    is_newest_requested: bool,
    /// The entries of this comparison that no job has passed yet.
    stops: VecDeque<Index>,
    /// The comparison for which a thread hashes the state.
    hashing: Option<Index>,
    /// Why the state was not hashed the last time.
    unchecked: Option<String>,
    /// Whether the last hash with a limit of time has given up.
    is_state_large: bool,
    report: Option<OwnReport>,
    /// The newest applied comparison.
    current: Option<Arc<Comparison>>,
    started_at: Time,
    is_running: bool,
    last_result: Option<ComparisonResult>,
    /// When to call `end_due` and `send` next.
    next_attempt_at: Option<Time>,
}

impl<T> Comparisons<T> {
    pub(super) fn new(
        own: NodeInstance,
        timeout_us: u64,
        retry_interval_us: u64,
    ) -> Comparisons<T> {
        Comparisons {
            own,
            delay_us: None,
            schedule: Schedule::default(),
            proposed_until: Time(0),
            timeout_us,
            retry_interval_us,
            waiters: Vec::new(),
            last_number: 0,
            start: Delivery::NEW,
            check_after: None,
            check: Delivery::NEW,
            close: Delivery::NEW,
            searched: Index(0),
            newest: Index(0),
            is_newest_requested: false,
            stops: VecDeque::new(),
            hashing: None,
            unchecked: None,
            is_state_large: false,
            report: None,
            current: None,
            started_at: Time(0),
            is_running: false,
            last_result: None,
            next_attempt_at: None,
        }
    }

    /// Lets this node start comparisons by itself while it leads.
    pub(in crate::engine) fn set_delay(&mut self, delay_us: Option<u64>) {
        self.delay_us = delay_us;
    }

    pub(super) fn add(
        &mut self,
        ticket: T,
        deadline: Deadline,
        order: Option<RepairOrder<String>>,
    ) {
        self.last_number += 1;
        self.waiters.push(Waiter {
            ticket,
            deadline,
            order,
            number: self.last_number,
            index: None,
            is_order_sent: false,
        });
        self.start = Delivery::NEW;
    }

    /// Requests a verdict for this node, in a comparison that starts after this entry.
    pub(in crate::engine) fn request_check(&mut self, after: Index) {
        self.check_after = self.check_after.max(Some(after));
        self.check = Delivery::NEW;
    }

    /// Returns whether a requested check has not ended.
    pub(in crate::engine) fn has_check(&self) -> bool {
        self.check_after.is_some()
    }

    /// Lets the leader start the next scheduled comparison without the usual delay.
    pub(in crate::engine) fn compare_soon(&mut self, now: Time) {
        self.schedule.hurry(now);
    }

    /// Returns the newest committed comparison if it has a verdict for this node.
    pub(in crate::engine) fn decided(&self) -> Option<&Comparison> {
        let newest = self.current.as_deref().filter(|it| it.index == self.newest);
        newest.filter(|it| it.is_decided_for(self.own.node_id))
    }

    /// Returns whether a verdict for this node may follow without another request.
    pub(in crate::engine) fn awaits_verdict(&self) -> bool {
        self.check_after.is_some() || self.is_open() && self.decided().is_none()
    }

    /// Returns whether the current comparison waits for reports, or for the entry that closes it.
    fn is_open(&self) -> bool {
        self.is_running || self.current.as_deref().is_some_and(Comparison::needs_close)
    }

    /// Returns the first entry after `before` up to `last` at which a job must end. These entries are
    /// committed, and need no read. The state is hashed at the start of the newest comparison, and each of its later entries
    /// may show that the state is wrong.
    pub(in crate::engine) fn next_stop(
        &mut self,
        log: &Log,
        before: Index,
        last: Index,
    ) -> Option<Index> {
        let from = self.searched.max(before).next();
        let entries = (from.0..).map(Index).zip(log.loaded_from(from));
        for (index, entry) in entries.take_while(|(index, _)| *index <= last) {
            if let Payload::Client(bytes) = &entry.payload
                && let Some(step) = ComparisonStep::decode(bytes)
            {
                if let ComparisonStep::Start(start) = step {
                    self.on_start(index, start);
                }
                self.stops.push_back(index);
            }
        }
        self.searched = self.searched.max(last);
        while self.stops.front().is_some_and(|stop| *stop <= before) {
            self.stops.pop_front();
        }
        self.stops.front().copied().filter(|stop| *stop <= last)
    }

    fn on_start(&mut self, index: Index, start: ComparisonStart) {
        self.newest = index;
        self.is_newest_requested = start.number != ROUTINE_NUMBER;
        self.stops.clear();
        if start.boot_id != self.own.boot_id {
            return;
        }
        // The log may have become shorter since the request of the check.
        self.check_after = self.check_after.map(|after| after.min(Index(index.0 - 1)));
        for waiter in &mut self.waiters {
            let is_served = match waiter.order {
                Some(_) => waiter.number == start.number && start.order.is_some(),
                None => waiter.number <= start.number,
            };
            if is_served {
                waiter.index.get_or_insert(index);
            }
        }
    }

    /// Prepares the report if the newest comparison starts at `index`. If the state must be hashed there,
    /// returns whether a client has requested this. `on_hashed` must follow then.
    pub(in crate::engine) fn begin_report(
        &mut self,
        cluster: &Cluster,
        index: Index,
    ) -> Option<bool> {
        if index != self.newest {
            return None;
        }
        let (_, members) = cluster.memberships().at(index)?;
        let node_id = self.own.node_id;
        let report = DigestReport {
            index,
            node_id,
            program_version: cluster.own_program_version(),
            voters: u8::try_from(members.voters().count()).unwrap_or(u8::MAX),
            is_voter: members.is_voter(node_id),
            digest: None,
            is_exact: false,
            cost_us: None,
            standing: None,
        };
        // Nodes below this level compute other digests, and would refuse requests after a difference.
        let has_level = has_repairs(members.versions.features);
        // A comparison from before this node joined may belong to another program, or to a backup.
        let takes_part = has_level && members.member(node_id).is_some();
        self.report =
            Some(OwnReport { report, needs_standing: has_level, delivery: Delivery::NEW });
        self.hashing = takes_part.then_some(index);
        takes_part.then_some(self.is_newest_requested)
    }

    /// Returns the comparison for which the state is being hashed.
    pub(in crate::engine) fn hashing(&self) -> Option<Index> {
        self.hashing
    }

    /// Records the digest of the state. Warns if it is missing, unless the cause is the same as before.
    pub(in crate::engine) fn on_hashed(&mut self, cluster: &mut Cluster, hashed: Hashed) {
        let Hashed { index, digest, is_exact, cost_us } = hashed;
        if self.hashing.take_if(|hashing| *hashing == index).is_none() {
            return;
        }
        if let Some(OwnReport { report, .. }) = &mut self.report {
            report.digest = digest.as_ref().ok().copied();
            report.is_exact = is_exact;
            report.cost_us = report.digest.and(Some(cost_us));
        }
        // A requested digest has no limit of time, so it does not show that the others succeed.
        if digest.is_err() || !self.is_newest_requested {
            let cause = digest.as_ref().err().and_then(NoDigest::explain);
            let is_new = cause != self.unchecked && digest != Err(NoDigest::NotImplemented);
            if let Some(cause) = cause.as_ref().filter(|_| is_new) {
                cluster.warn(format!("cannot compare its state with other nodes: {cause}"));
            }
            self.unchecked = cause;
            self.is_state_large = digest == Err(NoDigest::TooSlow);
        }
        self.schedule.on_cost(cost_us);
        self.next_attempt_at = Some(Time(0));
    }

    /// Returns whether the time of the last hash has shown that the state is large.
    pub(in crate::engine) fn is_state_large(&self) -> bool {
        self.is_state_large
    }

    /// Returns why the state was not hashed the last time.
    pub(in crate::engine) fn unchecked(&self) -> Option<&str> {
        self.unchecked.as_deref()
    }

    /// Records the newest applied state. A restored snapshot contains no comparison.
    pub(in crate::engine) fn on_applied(&mut self, state: &AppliedState, now: Time) {
        let (applied, comparison) = (state.index, &state.comparison);
        let was_changed = self.schedule.is_changed();
        let newest_command = state.newest.as_ref().map_or(0, |entry| entry.index);
        self.schedule.on_applied(newest_command, state.time_us, now);
        let index = comparison.as_ref().map(|comparison| comparison.index);
        if index != self.current.as_ref().map(|current| current.index) {
            self.started_at = now;
            self.is_running = index.is_some();
            self.close = Delivery::NEW;
            if self.is_running {
                self.proposed_until = Time(0);
                self.schedule.on_comparison(now);
            }
        }
        self.schedule.on_cost(comparison.as_ref().map_or(0, |comparison| comparison.cost_us));
        self.current.clone_from(comparison);
        self.report.take_if(|OwnReport { report, .. }| {
            let needs_report =
                |it: &Comparison| it.index == report.index && !it.has_report(report.node_id);
            report.index <= applied && !comparison.as_deref().is_some_and(needs_report)
        });
        for waiter in &mut self.waiters {
            let is_lost = |own: &mut Index| match waiter.order {
                Some(_) => index != Some(*own),
                None => index < Some(*own),
            };
            if waiter.index.take_if(|own| *own <= applied && is_lost(own)).is_some() {
                waiter.is_order_sent = false;
            }
        }
        // A restore has passed the comparison of the check.
        if self.newest <= applied && index != Some(self.newest) {
            self.check_after = self.check_after.map(|after| after.max(self.newest));
        }
        let is_new_change = !was_changed && self.schedule.is_changed() && self.delay_us.is_some();
        let is_active = self.is_running || !self.waiters.is_empty() || self.check_after.is_some();
        if is_active || is_new_change {
            self.next_attempt_at = Some(Time(0));
        }
    }

    /// Ends the comparison and its requests if all members that are up have reported, or if their
    /// time is over. Returns whether the comparison or the check has ended.
    pub(super) fn end_due(
        &mut self,
        cluster: &Cluster,
        results: &mut Vec<(T, RequestResult)>,
        now: Time,
    ) -> bool {
        let is_recorded = self.last_result.as_ref().map(|it| it.index)
            >= self.current.as_ref().map(|it| it.index);
        if is_recorded && self.waiters.is_empty() && self.check_after.is_none() {
            return false;
        }
        let members = cluster.members_agreed().map_or(&[][..], |(_, members)| &members.members);
        let current = self.current.clone();
        let current = current.as_deref();
        let has_all_reports = current.is_some_and(|comparison| {
            members.iter().all(|member| {
                let is_down = cluster.liveness().get(&member.name).is_some_and(|it| !it.up);
                // After a crash, this node is still marked down, but it needs its own verdict.
                let is_awaited = !is_down || member.node_id == Some(self.own.node_id);
                !is_awaited || member.node_id.is_none_or(|node_id| comparison.has_report(node_id))
            })
        });
        // A node that repairs its state applies no further reports.
        let is_complete =
            has_all_reports || current.is_some_and(|it| it.needs_repair(self.own.node_id));
        let has_ended =
            self.is_running && (is_complete || self.ends_at().is_some_and(|at| at <= now));
        if has_ended {
            self.is_running = false;
        }
        if let Some(comparison) = current.filter(|_| !self.is_open()) {
            self.record_result(comparison, members, now);
        }
        self.answer_waiters(cluster, members, is_complete && !self.is_open(), results, now);
        let is_checked = |after: &mut Index| {
            let own = current.filter(|it| it.index > *after && it.index == self.newest);
            own.is_some_and(|it| {
                it.is_decided_for(self.own.node_id) || it.says_nothing_of(self.own.node_id)
            }) || own.is_some_and(|it| !self.is_running && !it.needs_close())
        };
        self.check_after.take_if(is_checked).is_some() || has_ended
    }

    fn record_result(&mut self, comparison: &Comparison, members: &[Member], now: Time) {
        if self.last_result.as_ref().is_some_and(|last| last.index == comparison.index) {
            return;
        }
        let result = result(comparison, members);
        // The next comparison shows whether the repairs have lasted, or finds a reference.
        let has_repairs =
            members.iter().filter_map(|it| it.node_id).any(|it| comparison.needs_repair(it));
        if has_repairs || !result.different.is_empty() && comparison.sources().next().is_none() {
            self.schedule.repeat(now);
        }
        self.last_result = Some(result);
    }

    fn answer_waiters(
        &mut self,
        cluster: &Cluster,
        members: &[Member],
        is_complete: bool,
        results: &mut Vec<(T, RequestResult)>,
        now: Time,
    ) {
        let current = self.current.as_deref();
        let me = self.own.node_id;
        let answer = |waiter: &Waiter<T>| {
            let is_late = waiter.deadline.at <= now;
            let comparison = current.filter(|it| waiter.index.is_some_and(|own| own <= it.index));
            let reply = match &waiter.order {
                None => comparison.filter(|_| is_complete || is_late).map(|it| reply(it, members)),
                Some(order) => match resolve(order, cluster) {
                    Err(error) => return Some(Err(error)),
                    Ok(order) => {
                        comparison.filter(|it| has_accepted(it, order, me)).map(order_reply)
                    }
                },
            };
            let error = || match &waiter.order {
                Some(_) if waiter.is_order_sent => RequestError::Unknown,
                _ => operation_deadline_error(cluster, "answered", waiter.deadline, now),
            };
            reply.map(Ok).or_else(|| is_late.then(|| Err(error())))
        };
        for waiter in std::mem::take(&mut self.waiters) {
            match answer(&waiter) {
                Some(result) => results.push((waiter.ticket, result)),
                None => self.waiters.push(waiter),
            }
        }
    }

    /// Returns when the running comparison ends at the latest. Other nodes need about as long to
    /// hash their states as this one, so it does not end before that.
    fn ends_at(&self) -> Option<Time> {
        (self.is_running && self.hashing.is_none()).then(|| self.started_at.plus(self.timeout_us))
    }

    /// Proposes the entries that are due.
    pub(in crate::engine) fn send(
        &mut self,
        cluster: &mut Cluster,
        standing: StateStanding,
        now: Time,
    ) {
        let mut proposer = Proposer { cluster, retry_interval_us: self.retry_interval_us, now };
        let mut next_at = self.ends_at();
        let mut wake_at = |at: Option<Time>| next_at = next_at.into_iter().chain(at).min();
        if let Some(own) = self.report.as_mut().filter(|it| self.hashing != Some(it.report.index)) {
            if own.needs_standing {
                own.report.standing.get_or_insert(standing);
            }
            wake_at(proposer.propose(&mut own.delivery, ComparisonStep::Report(own.report)));
        }
        let closable = self.current.as_deref().filter(|it| !self.is_running && it.needs_close());
        if let Some(comparison) = closable {
            // A voter that is away for a moment may complete a majority. The other half of the time is
            // left for the verdict, because the requests of a node that has started wait no longer.
            let close_at = self.started_at.plus(self.timeout_us / 2);
            wake_at(match comparison.can_wait() && now < close_at {
                true => Some(close_at),
                false => proposer.propose(&mut self.close, ComparisonStep::Close(comparison.index)),
            });
        }
        let routine =
            ComparisonStart { boot_id: self.own.boot_id, number: ROUTINE_NUMBER, order: None };
        let needs_check = self.check_after.is_some_and(|after| self.newest <= after);
        if needs_check && has_repairs(proposer.cluster.feature_level()) {
            wake_at(proposer.propose(&mut self.check, ComparisonStep::Start(routine)));
        }
        if !self.is_open() {
            if let Some(start) = self.requested_start(proposer.cluster) {
                wake_at(self.propose_requested(&mut proposer, start));
            } else if let Some(after) = proposer.cluster.comparison_needed_after() {
                wake_at(self.compare_before_rise(&mut proposer, routine, after));
            } else if proposer.cluster.raft().leads() || !standing.is_serving {
                if !standing.is_serving {
                    self.schedule.repeat(now);
                }
                wake_at(self.start_scheduled(cluster, routine, now));
            }
        }
        self.next_attempt_at = next_at;
    }

    /// Passes the result of a comparison after this entry to the cluster, and starts one if it is missing or
    /// old. Returns when to call this again at the latest.
    fn compare_before_rise(
        &mut self,
        proposer: &mut Proposer<'_>,
        start: ComparisonStart,
        after: Index,
    ) -> Option<Time> {
        let mut due_at = self.proposed_until;
        if let Some(comparison) = self.current.as_deref().filter(|it| it.index > after) {
            let members = proposer.cluster.members().map_or(&[][..], |it| &it.members);
            let has_failed = |member: &&Member| {
                member
                    .node_id
                    .is_some_and(|it| !comparison.has_report(it) || comparison.needs_repair(it))
            };
            let failed = members.iter().filter(has_failed).map(|it| it.name.clone()).collect();
            proposer.cluster.on_compared(comparison.index, failed);
            proposer.cluster.comparison_needed_after()?;
            due_at = due_at.max(self.started_at.plus(self.timeout_us));
        }
        if proposer.now < due_at {
            return Some(due_at);
        }
        let mut delivery = Delivery::NEW;
        let next_at = proposer.propose(&mut delivery, ComparisonStep::Start(start));
        if delivery.attempts > 0 {
            self.proposed_until = proposer.now.plus(self.timeout_us);
        }
        next_at
    }

    /// Returns when to call this again at the latest.
    fn propose_requested(
        &mut self,
        proposer: &mut Proposer<'_>,
        start: ComparisonStart,
    ) -> Option<Time> {
        let step = ComparisonStep::Start(start);
        if start.order.is_none() {
            return proposer.propose(&mut self.start, step);
        }
        let waiter = self.waiters.iter_mut().find(|waiter| waiter.number == start.number)?;
        let mut delivery = Delivery::NEW;
        let next_at = proposer.propose(&mut delivery, step);
        waiter.is_order_sent = delivery.attempts > 0;
        next_at
    }

    /// Returns the start that the requests of clients need. Each order has a comparison of its own.
    fn requested_start(&self, cluster: &Cluster) -> Option<ComparisonStart> {
        let boot_id = self.own.boot_id;
        let mut unserved = self.waiters.iter().filter(|waiter| waiter.index.is_none());
        match unserved.next()? {
            Waiter { is_order_sent: true, .. } => None,
            Waiter { order: Some(order), number, .. } => {
                let order = resolve(order, cluster).ok()?;
                let has_level = has_repairs(cluster.feature_level());
                has_level.then_some(ComparisonStart {
                    boot_id,
                    number: *number,
                    order: Some(order),
                })
            }
            _ => Some(ComparisonStart { boot_id, number: self.last_number, order: None }),
        }
    }

    /// Starts a comparison if the schedule requires one. Returns when to check this again.
    fn start_scheduled(
        &mut self,
        cluster: &mut Cluster,
        start: ComparisonStart,
        now: Time,
    ) -> Option<Time> {
        let due_at = self.schedule.due_at(self.delay_us?)?.max(self.proposed_until);
        if now < due_at {
            return Some(due_at);
        }
        if !cluster.accepts_operations() {
            return None;
        }
        let operations = vec![ComparisonStep::Start(start).encode()];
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

struct Proposer<'a> {
    cluster: &'a mut Cluster,
    retry_interval_us: u64,
    now: Time,
}

impl Proposer<'_> {
    /// Proposes a step if an attempt is due. Returns when to call this again at the latest. After a
    /// failed attempt the step stays due, because a busy leader has room only for a moment.
    fn propose(&mut self, delivery: &mut Delivery, step: ComparisonStep) -> Option<Time> {
        if !self.cluster.accepts_operations() {
            return None;
        }
        if delivery.is_due(self.now) {
            let propose = Propose { retry: delivery.attempts > 0, operations: vec![step.encode()] };
            if !self.cluster.propose_all(propose) {
                return Some(self.now.plus(self.retry_interval_us));
            }
            delivery.on_attempt(true, self.retry_interval_us, self.now);
        }
        Some(delivery.due_at())
    }
}

/// Replaces the name in an order by its node id. Fails if the cluster cannot carry out the order.
fn resolve(
    order: &RepairOrder<String>,
    cluster: &Cluster,
) -> Result<RepairOrder<NodeId>, RequestError> {
    let (RepairOrder::Member(name) | RepairOrder::Reference(name)) = order;
    let unavailable =
        || RequestError::Unavailable { reason: "this node knows no members yet".into() };
    let (_, members) = cluster.members_agreed().ok_or_else(unavailable)?;
    let refused = |reason: String| RequestError::Refused { reason };
    if !has_repairs(members.versions.features) {
        return Err(refused(format!(
            "a repair needs feature level {REPAIR_LEVEL}; upgrade all members, and remove the key \
             max_feature_level"
        )));
    }
    let node_id = members.named(name).and_then(|member| member.node_id);
    let node_id = node_id.ok_or_else(|| refused(format!("{name} is no member with a log")))?;
    match order {
        RepairOrder::Member(_) if members.voters().all(|it| it.name == *name) => {
            Err(refused(format!("{name} is the only voter, so no other one has a state for it")))
        }
        RepairOrder::Reference(_) if !members.is_voter(node_id) => {
            Err(refused(format!("{name} is a learner, and only a voter can be the reference")))
        }
        RepairOrder::Member(_) => Ok(RepairOrder::Member(node_id)),
        RepairOrder::Reference(_) => Ok(RepairOrder::Reference(node_id)),
    }
}

/// Returns whether the repairs of an order have started, as far as the node `me` can wait for this.
fn has_accepted(comparison: &Comparison, order: RepairOrder<NodeId>, me: NodeId) -> bool {
    match order {
        RepairOrder::Member(member) => comparison.is_decided_for(member),
        RepairOrder::Reference(_) => comparison.is_decided_for(me),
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

fn order_reply(comparison: &Comparison) -> RawReply {
    RawReply::new(comparison.index.0, comparison.term.0, Some(Output::Json(Value::Null)))
}
