//! The requests of local clients that have not been answered yet.
//!
//! Local queries are answered by this node alone. All other requests need the leader, and have the
//! same life cycle:
//!
//! ```text
//!           a leader is known              the leader has accepted it
//!   Queued ───────────────────► Sent ─────────────────────────────────► Accepted(index)
//!     ▲                          │                                        │         │
//!     └──────────────────────────┴────────────────────────────────────────┘         ▼
//!       new leader, no reply in time, or entry truncated        this node applies `index`: reply
//! ```
//!
//! - A command is accepted when this node finds it in its log (`commands`).
//! - A query or lookup is accepted when the leader has confirmed a read index (`queries`).
//! - A configuration change is accepted when the leader has committed it (`conf_changes`).
//! - A comparison of the states is accepted when this node finds it committed (`comparisons`).
//!
//! While the cluster is split (`cluster::splits`), commands and linearizable queries end at once.
//! While the state of this node may be wrong, they wait or end together with local queries (`Admission`).
//!
//! Each request ends with a reply or an error, at the latest at its deadline. The error is
//! `Unknown` if the request may have taken effect. After any other error, the request certainly has
//! no effect.

mod commands;
mod comparison_schedule;
mod comparisons;
mod conf_changes;
mod queries;

use crate::api::error::{RequestError, STATE_HAS_DIVERGED};
use crate::api::reply::{RawReply, RequestResult};
use crate::api::request::{Request, RequestKind, StateQuery};
use crate::cluster::diagnostics::trace::BootstrapWait;
use crate::cluster::{Cluster, Service};
use crate::rsm::SessionOutcome;
use crate::types::ids::{Index, NodeInstance, Term, Time};
use crate::types::membership::versions::{ClusterVersions, MIN_FEATURE_LEVEL};

use self::commands::Commands;
use self::conf_changes::ConfChanges;
use self::queries::{ExpiredQuery, Queries, WaitsFor};

pub(crate) use self::comparison_schedule::COMPARISON_DELAY_US;
pub(super) use self::comparisons::Comparisons;
pub(crate) use self::comparisons::{ComparisonResult, Hashed};
pub(crate) use self::queries::JOB_QUERIES_US;

/// The cause of a timeout while the requests are held.
const STATE_IS_CHECKED: &str = "this node checks or repairs its state";

/// The time at which a request ends without a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Deadline {
    pub(super) at: Time,
    /// Time between the request and its deadline, in microseconds.
    timeout_us: u64,
}

/// A request that has not been answered yet. `R` is its content.
#[derive(Debug)]
pub(super) struct PendingRequest<T, R> {
    ticket: T,
    deadline: Deadline,
    /// Whether the request was sent in a way that may change the state of the cluster.
    may_have_taken_effect: bool,
    content: R,
}

impl<T, R> PendingRequest<T, R> {
    fn new(ticket: T, deadline: Deadline, content: R) -> PendingRequest<T, R> {
        PendingRequest { ticket, deadline, may_have_taken_effect: false, content }
    }

    /// Ends the request with `error`, or with `Unknown` if it may have taken effect.
    fn fail(self, error: impl FnOnce() -> RequestError) -> (T, RequestResult) {
        let error = if self.may_have_taken_effect { RequestError::Unknown } else { error() };
        (self.ticket, Err(error))
    }
}

/// The state of a request, or of several requests that share a message to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestState {
    /// Must be sent to the leader.
    Queued,
    /// Was sent to the leader, or could not be sent. The next attempt is at this time.
    Sent { retry_at: Time },
}

/// The state of a request, with the number of attempts.
#[derive(Clone, Copy, Debug)]
struct Delivery {
    state: RequestState,
    /// Number of times that the request was sent to the current leader. The retry interval doubles
    /// each time, up to 16 times its initial length.
    attempts: u32,
}

impl Delivery {
    const NEW: Delivery = Delivery { state: RequestState::Queued, attempts: 0 };

    /// Returns when to send the request.
    fn due_at(&self) -> Time {
        match self.state {
            RequestState::Queued => Time(0),
            RequestState::Sent { retry_at } => retry_at,
        }
    }

    fn is_due(&self, now: Time) -> bool {
        self.due_at() <= now
    }

    /// Records an attempt to send the request, and schedules the next one. `sent` is false if the
    /// leader could not be reached.
    fn on_attempt(&mut self, sent: bool, retry_interval_us: u64, now: Time) {
        let retry_at = now.plus(retry_interval_us << self.attempts.min(4));
        self.state = RequestState::Sent { retry_at };
        self.attempts += u32::from(sent);
    }

    /// Queues the request again.
    fn on_leader_change(&mut self) {
        *self = Delivery::NEW;
    }
}

/// The state of the node, as far as it explains why a request has timed out.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TimeoutCauses<'a> {
    /// A thread is working for the state machine.
    pub(crate) is_machine_busy: bool,
    /// The node is about to stop, and sends no more requests.
    pub(crate) is_stopping: bool,
    /// Why the state machine cannot save its initial state.
    pub(crate) unsaved: Option<&'a str>,
}

/// The treatment of commands and queries, according to the state of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Open,
    /// No command is sent. The engine holds the queries back.
    Held,
    Refused,
}

/// All requests that have not been answered yet. `T` identifies a request.
#[derive(Debug)]
pub(crate) struct PendingRequests<T> {
    timeout_us: u64,
    pub(super) commands: Commands<T>,
    pub(crate) queries: Queries<T>,
    pub(crate) conf_changes: ConfChanges<T>,
    pub(super) comparisons: Comparisons<T>,
    admission: Admission,
    /// The results of requests that have ended.
    results: Vec<(T, RequestResult)>,
}

impl<T> PendingRequests<T> {
    /// Creates an empty table for the requests of the node instance `own`. A request without a
    /// timeout of its own ends within `timeout_us`. A request that the leader does not accept is
    /// sent again after `retry_interval_us`. Queries may be repeated earlier.
    pub(crate) fn new(
        own: NodeInstance,
        timeout_us: u64,
        retry_interval_us: u64,
    ) -> PendingRequests<T> {
        PendingRequests {
            timeout_us,
            commands: Commands::new(own, timeout_us, retry_interval_us),
            queries: Queries::new(retry_interval_us),
            conf_changes: ConfChanges::new(retry_interval_us),
            comparisons: Comparisons::new(own, timeout_us, retry_interval_us),
            admission: Admission::Open,
            results: Vec::new(),
        }
    }

    pub(super) fn deadline_of(&self, request: &Request, now: Time) -> Deadline {
        let timeout_us = request.timeout_us.unwrap_or(self.timeout_us);
        Deadline { at: now.plus(timeout_us), timeout_us }
    }

    /// Adds a request. An invalid request ends immediately.
    pub(crate) fn add(&mut self, ticket: T, request: Request, now: Time) {
        let deadline = self.deadline_of(&request, now);
        let has_diverged = self.admission == Admission::Refused;
        match request.kind {
            RequestKind::Command { .. } if has_diverged => {
                self.results.push((ticket, Err(diverged())));
            }
            // A backup needs a lookup that finds nothing.
            RequestKind::Read { query, .. }
                if has_diverged && !matches!(query, StateQuery::Id(_)) =>
            {
                self.results.push((ticket, Err(diverged())));
            }
            RequestKind::Command { buf } => {
                self.commands.add(ticket, deadline, buf, request.pinned_since);
            }
            RequestKind::Read { query, is_local } if request.is_after_commands => {
                self.queries.add_after(self.commands.count(), ticket, deadline, query, is_local);
            }
            RequestKind::Read { query, is_local } => {
                self.queries.add(ticket, deadline, query, is_local);
            }
            RequestKind::Change(change) => self.conf_changes.add(ticket, deadline, *change),
            RequestKind::Compare(order) => {
                self.comparisons.add(ticket, deadline, order.map(|it| *it))
            }
            RequestKind::Until(condition) => {
                let reason = format!("only a RaftNode answers {condition}");
                self.results.push((ticket, Err(RequestError::Invalid { reason })));
            }
            RequestKind::Invalid { reason } => {
                self.results.push((ticket, Err(RequestError::Invalid { reason })));
            }
        }
    }

    /// Ends the requests whose deadlines have passed, and the configuration changes that can be
    /// answered. Returns whether a comparison has ended.
    pub(crate) fn end_due(
        &mut self,
        cluster: &Cluster,
        causes: TimeoutCauses<'_>,
        now: Time,
    ) -> bool {
        let TimeoutCauses { is_machine_busy, is_stopping, unsaved } = causes;
        let unsaved = unsaved.map(|reason| format!("the initial state cannot be saved: {reason}"));
        let own_cause = is_stopping.then_some("this node is stopping").or(unsaved.as_deref());
        let held = (self.admission == Admission::Held).then_some(STATE_IS_CHECKED);
        let own_cause = own_cause.or(held.filter(|_| cluster.raft().leader().is_some()));
        let late = |missing: &str, deadline| match own_cause {
            Some(cause) => timeout_error(missing, deadline, cause),
            None => deadline_error(cluster, missing, deadline, now),
        };
        while let Some(command) = self.commands.take_expired(now) {
            let deadline = command.deadline;
            self.results.push(command.fail(|| match own_cause {
                Some(_) => late("sent", deadline),
                None => operation_deadline_error(cluster, "sent", deadline, now),
            }));
        }
        for ExpiredQuery { ticket, deadline, waits_for } in self.queries.take_expired(now) {
            let reason = match waits_for {
                _ if unsaved.is_some() || held.is_some() => None,
                WaitsFor::StateMachine if is_machine_busy => Some("the state machine is busy"),
                WaitsFor::Condition if cluster.raft().leader().is_some() => {
                    Some("its condition was not met")
                }
                WaitsFor::Commands if cluster.raft().leader().is_some() => {
                    Some("an earlier command is still pending")
                }
                _ => None,
            };
            let error = match reason {
                Some(reason) => timeout_error("answered", deadline, reason),
                None => late("answered", deadline),
            };
            self.results.push((ticket, Err(error)));
        }
        for change in self.conf_changes.take_finished(cluster, now) {
            let deadline = change.deadline;
            self.results.push(change.end(|| late("carried out", deadline)));
        }
        self.comparisons.end_due(cluster, &mut self.results, now)
    }

    /// Sends all requests that are due. `session_age` is the number of client entries since the
    /// last one that belongs to this node's session. The link to the leader accepts `room` bytes.
    pub(crate) fn send(
        &mut self,
        cluster: &mut Cluster,
        session_age: Option<u64>,
        room: usize,
        now: Time,
    ) {
        self.release_queries();
        match cluster.service() {
            Service::Open => {
                self.queries.send(cluster, now);
                if self.admission != Admission::Held {
                    self.commands.send(cluster, session_age, room, now);
                }
            }
            Service::Delayed(_) => {}
            Service::Refused(split) => {
                let error = || RequestError::Unavailable { reason: split.to_string() };
                self.results.extend(self.commands.take_all().map(|command| command.fail(error)));
                self.queries.release(|| u64::MAX);
                self.results.extend(self.queries.take_queued().map(|it| (it, Err(error()))));
                self.queries.send(cluster, now);
            }
        }
        self.conf_changes.send(cluster, now);
    }

    /// The start of a refusal ends all commands and queries.
    pub(super) fn set_admission(&mut self, admission: Admission) {
        let previous = std::mem::replace(&mut self.admission, admission);
        if admission == Admission::Refused && previous != admission {
            self.end_for_wrong_state();
        }
    }

    /// Ends all commands and queries, because a state that differs would answer them.
    pub(super) fn end_for_wrong_state(&mut self) {
        self.results.extend(self.commands.take_all().map(|command| command.fail(diverged)));
        self.results.extend(self.queries.take_all().map(|it| (it, Err(diverged()))));
    }

    /// Ends the commands for which the versions of the cluster are too low. The state of this
    /// node contains everything that was committed before `fresh_at`.
    pub(super) fn refuse_above_level(&mut self, cluster: &Cluster, fresh_at: Time) {
        self.commands.refuse_above_level(cluster.versions(), fresh_at, &mut self.results);
    }

    /// Starts the queries whose earlier commands have ended. Returns whether there were any.
    pub(crate) fn release_queries(&mut self) -> bool {
        self.queries.release(|| self.commands.ended_count())
    }

    /// Returns when to call `end_due` next.
    pub(crate) fn next_timeout_at(&self) -> Time {
        self.commands
            .next_timeout_at()
            .min(self.queries.next_timeout_at())
            .min(self.conf_changes.next_timeout_at())
            .min(self.comparisons.next_timeout_at())
    }

    /// Returns when to call `send` next.
    pub(crate) fn next_attempt_at(&self) -> Time {
        let times = [
            self.commands.next_attempt_at().filter(|_| self.admission != Admission::Held),
            self.queries.retry_at(),
            self.conf_changes.next_attempt_at(),
            self.comparisons.next_attempt_at(),
        ];
        times.into_iter().flatten().fold(Time(u64::MAX), Time::min)
    }

    /// Queues all requests again that the previous leader has not accepted. `leader_term` is the
    /// term of the current leader, or `None` if there is none.
    pub(super) fn on_leader_change(&mut self, leader_term: Option<Term>) {
        self.commands.on_leader_change(leader_term);
        self.queries.on_leader_change();
        self.conf_changes.on_leader_change();
    }

    /// Processes the outcome of an applied entry that belongs to this node instance. Returns the
    /// reply if the command has already ended.
    pub(crate) fn on_outcome(&mut self, outcome: SessionOutcome) -> Option<RawReply> {
        self.commands.on_outcome(outcome, &mut self.results)
    }

    /// Ends the commands below the floor of a session. All earlier outcomes must be processed.
    pub(crate) fn on_floor(&mut self, session: Index, floor: u64) {
        self.commands.on_floor(session, floor, &mut self.results);
    }

    /// Processes the state machine's reply to a query. Returns it if the query has already ended.
    pub(crate) fn on_query_result(
        &mut self,
        number: u64,
        mut result: RequestResult,
        now: Time,
    ) -> Option<RequestResult> {
        let Some(query) = self.queries.take_applying(number) else { return Some(result) };
        if let (Some(fresh_at), Ok(reply)) = (query.fresh_at, &mut result) {
            reply.set_age_us(now.since(fresh_at));
        }
        if self.admission == Admission::Refused && result.is_ok() {
            result = Err(diverged());
        }
        self.results.push((query.ticket, result));
        None
    }

    /// Ends all requests because the node has stopped or failed, was removed, or has an obsolete
    /// log.
    pub(crate) fn end_all(&mut self, error: &RequestError) {
        let error = || error.clone();
        self.results.extend(self.conf_changes.take_all().map(|change| change.end(error)));
        self.results.extend(self.commands.take_all().map(|command| command.fail(error)));
        let reads = self.queries.take_all().chain(self.comparisons.take_all());
        self.results.extend(reads.map(|ticket| (ticket, Err(error()))));
    }

    /// Moves the results of all requests that have ended into `results`.
    pub(crate) fn take_results(&mut self, results: &mut Vec<(T, RequestResult)>) {
        // Usually, `results` is empty, and a swap avoids copying each result.
        match results.is_empty() {
            true => std::mem::swap(results, &mut self.results),
            false => results.append(&mut self.results),
        }
    }
}

fn diverged() -> RequestError {
    RequestError::Unavailable { reason: STATE_HAS_DIVERGED.to_string() }
}

/// Like `deadline_error`, for a request that needs an entry with an operation.
fn operation_deadline_error(
    cluster: &Cluster,
    missing: &str,
    deadline: Deadline,
    now: Time,
) -> RequestError {
    let versions = cluster.members().map(|members| members.versions);
    match versions.filter(|versions| versions.is_outdated()).zip(cluster.raft().leader()) {
        Some((ClusterVersions { features, .. }, _)) => {
            let why = format!(
                "the cluster has feature level {features}, and this node needs \
                 {MIN_FEATURE_LEVEL}; upgrade the leader, or remove the key max_feature_level from \
                 its config"
            );
            timeout_error(missing, deadline, &why)
        }
        None => deadline_error(cluster, missing, deadline, now),
    }
}

/// Returns the error for a request that has reached its deadline and has had no effect. `missing`
/// is the participle that completes "timed out and was not ...".
fn deadline_error(cluster: &Cluster, missing: &str, deadline: Deadline, now: Time) -> RequestError {
    let why = if let Some(stalled_us) = cluster.disk_stalled_for(now) {
        format!("this node's disk has not finished a write for {} ms", stalled_us / 1000)
    } else if let Service::Delayed(_) = cluster.service() {
        "this node has just started, and checks that the other voters of its config file have no \
         cluster of their own"
            .to_string()
    } else if let Some(names) = cluster.majority_lost() {
        let names = names.join(", ");
        format!("there is no log on {names}, and the other voters are not a majority")
    } else {
        match (cluster.bootstrap_wait(now), cluster.raft().leader(), cluster.unapplied_commits()) {
            (Some(BootstrapWait::ForVoters(names)), ..) => format!(
                "the cluster is not bootstrapped yet, waiting for {} (if it already exists, \
                 `kontiki add` adds this node)",
                names.join(", ")
            ),
            (Some(waiting), ..) => waiting.to_string(),
            (None, None, _) => "no leader was known".to_string(),
            (None, Some(_), 0) => "the leader did not answer".to_string(),
            (None, Some(_), behind) => {
                format!("the state machine of this node is {behind} entries behind")
            }
        }
    };
    timeout_error(missing, deadline, &why)
}

fn timeout_error(missing: &str, deadline: Deadline, why: &str) -> RequestError {
    let timeout_ms = deadline.timeout_us / 1000;
    let reason = format!("timed out after {timeout_ms} ms and was not {missing}: {why}");
    RequestError::Unavailable { reason }
}
