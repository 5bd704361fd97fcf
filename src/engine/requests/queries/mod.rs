//! Queries and lookups: linearizable reads of this node's state (ReadIndex, thesis §6.4), local
//! reads, and conditions.
//!
//! ```text
//!   queued ──► in flight ──read index──► confirmed ──index applied──► applying ──► reply
//!                                            ▲
//!                              local queries ┘
//! ```
//!
//! Queries that arrive between two flushes share a request for a read index. The ids of these
//! requests increase. A reply is also valid for all earlier requests, because their queries were
//! already waiting when the later one was sent. A lost request or reply therefore needs a
//! repetition only if no later request follows.
//!
//! A job spends only `JOB_QUERIES_US` on queries, so that they do not block commands. The remaining
//! queries are postponed. All queries except conditions then pause until the entries that wait at
//! this moment are applied, which can take several jobs. The pause lasts at most about half a
//! second (`pace`). Queries that expire in the meantime are dropped, and so are those for which no
//! client waits any more.
//!
//! Conditions and watches are local queries that may have no answer yet (`conditions`).

mod conditions;

use std::collections::VecDeque;

use crate::api::request::StateQuery;
use crate::cluster::Cluster;
use crate::cluster::wire::outbox::ReadState;
use crate::types::ids::{Index, Time};
use crate::types::limit::Limit;
use crate::types::rtt::RttEstimate;

use self::conditions::Conditions;
use super::{Deadline, Delivery, PendingRequest};

/// Time after which a job starts no further query, in microseconds.
pub(crate) const JOB_QUERIES_US: u64 = 200_000;
/// Maximum number of requests in flight. Later queries share the next request.
const MAX_IN_FLIGHT: Limit<usize> = Limit::new(64, 1..=3);
/// Minimum time before the last request is repeated, in microseconds.
const MIN_RETRY_INTERVAL_US: u64 = 10_000;

type PendingQuery<T> = PendingRequest<T, StateQuery>;

/// Returns whether this is a condition for which no client waits any more.
fn is_abandoned<T>(query: &PendingQuery<T>) -> bool {
    matches!(&query.content, StateQuery::Condition(function) if function.is_abandoned())
}

/// A query that was passed to the state machine.
#[derive(Debug)]
pub(super) struct ApplyingQuery<T> {
    pub(super) ticket: T,
    deadline: Deadline,
    /// For a local query, the state contains everything that was committed before this time.
    pub(super) fresh_at: Option<Time>,
}

impl<T> ApplyingQuery<T> {
    fn new(query: PendingQuery<T>, fresh_at: Option<Time>) -> ApplyingQuery<T> {
        ApplyingQuery { ticket: query.ticket, deadline: query.deadline, fresh_at }
    }

    fn expire(self, waits_for: WaitsFor) -> ExpiredQuery<T> {
        ExpiredQuery { ticket: self.ticket, deadline: self.deadline, waits_for }
    }
}

/// A query whose deadline has passed.
#[derive(Debug)]
pub(super) struct ExpiredQuery<T> {
    pub(super) ticket: T,
    pub(super) deadline: Deadline,
    pub(super) waits_for: WaitsFor,
}

/// The reason why a query has no answer yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitsFor {
    Leader,
    StateMachine,
    /// It must see earlier commands, which have not ended.
    Commands,
    /// The function of a condition has returned no answer.
    Condition,
}

/// A request for a read index, and the queries that need it.
#[derive(Debug)]
struct ReadIndexRequest<T> {
    id: u64,
    sent_at: Time,
    queries: Vec<PendingQuery<T>>,
}

/// The queries that have not been answered yet.
#[derive(Debug)]
pub(crate) struct Queries<T> {
    max_retry_interval_us: u64,
    /// No query has an earlier deadline, except for those in `conditions`. The field is
    /// recalculated only after this time has passed.
    first_deadline: Time,
    /// Queries that wait until this number of commands has ended, and whether they are local.
    after_commands: VecDeque<(u64, bool, PendingQuery<T>)>,
    queued: Vec<PendingQuery<T>>,
    /// Sorted by id.
    in_flight: Vec<ReadIndexRequest<T>>,
    last_read_id: u64,
    /// The delivery of the last request, if any is in flight.
    delivery: Delivery,
    /// The time between a request and its reply. `None` before the first reply.
    round_trip: Option<RttEstimate>,
    /// Queries with a read index. They can be answered when it is applied.
    confirmed: Vec<(Index, Vec<PendingQuery<T>>)>,
    /// Queries that need no read index.
    local: Vec<PendingQuery<T>>,
    /// Queries that were passed to the state machine, sorted by number. Their replies arrive in
    /// this order. Contains no conditions.
    applying: VecDeque<(u64, ApplyingQuery<T>)>,
    /// The contents of the queries in `applying` that a job has postponed.
    postponed: Vec<(u64, StateQuery)>,
    /// Only conditions are passed to the state machine before this entry.
    paused_until: Index,
    /// Conditions that were passed to the state machine.
    conditions: Conditions<T>,
    last_number: u64,
    /// Whether the last call of `take_ready` has reached its limit.
    is_limited: bool,
    /// Returns whether the client of a query no longer waits for it.
    is_abandoned: fn(&T) -> bool,
}

impl<T> Queries<T> {
    pub(super) fn new(max_retry_interval_us: u64) -> Queries<T> {
        Queries {
            max_retry_interval_us,
            first_deadline: Time(u64::MAX),
            after_commands: VecDeque::new(),
            queued: Vec::new(),
            in_flight: Vec::new(),
            last_read_id: 0,
            delivery: Delivery::NEW,
            round_trip: None,
            confirmed: Vec::new(),
            local: Vec::new(),
            applying: VecDeque::new(),
            postponed: Vec::new(),
            paused_until: Index(0),
            conditions: Conditions::new(),
            last_number: 0,
            is_limited: false,
            is_abandoned: |_| false,
        }
    }

    pub(in crate::engine) fn discard_if(&mut self, is_abandoned: fn(&T) -> bool) {
        self.is_abandoned = is_abandoned;
    }

    /// Adds a query. A local query is answered from the current state of this node.
    pub(super) fn add(&mut self, ticket: T, deadline: Deadline, query: StateQuery, is_local: bool) {
        self.first_deadline = self.first_deadline.min(deadline.at);
        let queries = if is_local { &mut self.local } else { &mut self.queued };
        queries.push(PendingRequest::new(ticket, deadline, query));
    }

    /// Like `add`, for a query that starts when the first `commands` of this node have ended.
    pub(super) fn add_after(
        &mut self,
        commands: u64,
        ticket: T,
        deadline: Deadline,
        query: StateQuery,
        is_local: bool,
    ) {
        self.first_deadline = self.first_deadline.min(deadline.at);
        let query = PendingRequest::new(ticket, deadline, query);
        self.after_commands.push_back((commands, is_local, query));
    }

    /// Starts the queries that have waited for at most `ended_commands`. Returns whether there were
    /// any.
    pub(super) fn release(&mut self, ended_commands: impl FnOnce() -> u64) -> bool {
        if self.after_commands.is_empty() {
            return false;
        }
        let ended = ended_commands();
        let count = self.after_commands.partition_point(|(commands, ..)| *commands <= ended);
        for (_, is_local, query) in self.after_commands.drain(..count) {
            if is_local { &mut self.local } else { &mut self.queued }.push(query);
        }
        count > 0
    }

    pub(super) fn on_leader_change(&mut self) {
        self.delivery.on_leader_change();
    }

    /// Sends a request for all queued queries, or repeats the last request if this is due.
    pub(super) fn send(&mut self, cluster: &mut Cluster, now: Time) {
        let has_new = !self.queued.is_empty() && self.in_flight.len() < MAX_IN_FLIGHT.get();
        let is_late = self.retry_at().is_some_and(|at| at <= now);
        if !has_new && !is_late {
            return;
        }
        let id = self.last_read_id + 1;
        let sent = cluster.read(id, now);
        if sent {
            self.last_read_id = id;
        }
        if sent && has_new {
            let queries = std::mem::take(&mut self.queued);
            self.in_flight.push(ReadIndexRequest { id, sent_at: now, queries });
            self.delivery = Delivery::NEW;
        }
        if sent || is_late {
            self.delivery.on_attempt(sent, self.retry_interval_us(), now);
        }
    }

    /// Removes the queries that no request covers yet. Lookups remain, because a backup needs one.
    pub(super) fn take_queued(&mut self) -> impl Iterator<Item = T> {
        let reads_state = |query: &mut PendingQuery<T>| !matches!(query.content, StateQuery::Id(_));
        self.queued.extract_if(.., reads_state).map(|query| query.ticket)
    }

    /// Returns when to repeat the last request, if any is in flight.
    pub(super) fn retry_at(&self) -> Option<Time> {
        (!self.in_flight.is_empty()).then(|| self.delivery.due_at())
    }

    /// Returns the time before the first repetition of a request, in microseconds.
    fn retry_interval_us(&self) -> u64 {
        let timeout_us = self.round_trip.map_or(u64::MAX, RttEstimate::reply_timeout_us);
        timeout_us.max(MIN_RETRY_INTERVAL_US).min(self.max_retry_interval_us)
    }

    /// Returns whether there are queries that no request covers yet.
    pub(in crate::engine) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Returns whether any query needs only the state of this node, now or after more entries.
    pub(crate) fn waits_for_state(&self) -> bool {
        let has_reads = self.has_local() || !self.confirmed.is_empty();
        has_reads || !self.postponed.is_empty() || !self.conditions.is_empty()
    }

    /// Returns whether `take_ready` may have left queries that can be answered now.
    pub(in crate::engine) fn has_more_ready(&self) -> bool {
        self.is_limited && self.waits_for_state()
    }

    /// Returns whether there are local queries.
    pub(in crate::engine) fn has_local(&self) -> bool {
        !self.local.is_empty()
    }

    /// Processes the reply to a request for a read index. It confirms the earlier requests, too.
    pub(crate) fn on_read_state(&mut self, state: &ReadState, now: Time) {
        if state.id > self.last_read_id {
            return;
        }
        let count = self.in_flight.partition_point(|request| request.id <= state.id);
        for request in self.in_flight.drain(..count) {
            if request.id == state.id {
                let sample_us = now.since(request.sent_at);
                self.round_trip = Some(RttEstimate::after(self.round_trip, sample_us));
            }
            self.confirmed.push((state.index, request.queries));
        }
    }

    /// Returns the queries that the state machine can answer once `applied` has been applied, with
    /// their numbers. The state then contains everything that was committed before `fresh_at`.
    /// Returns at most `max_queries` local queries and as many others, not counting conditions.
    pub(crate) fn take_ready(
        &mut self,
        applied: Index,
        fresh_at: Option<Time>,
        max_queries: usize,
        now: Time,
    ) -> Vec<(u64, StateQuery)> {
        let mut ready = self.conditions.due_after(applied);
        self.start_conditions(fresh_at, &mut ready);
        if applied < self.paused_until {
            return ready;
        }
        // Queries that may expire during this job come last. Under overload, the oldest query is
        // always about to expire, and each answer would be just too late.
        let (nearly_expired, postponed) = self
            .take_postponed()
            .into_iter()
            .partition(|(query, _)| query.deadline.at.since(now) <= 2 * JOB_QUERIES_US);
        self.resume(postponed, &mut ready);
        let mut start = |queries: &mut Vec<PendingQuery<T>>, room: &mut usize, fresh_at| {
            queries.retain(|query| !(self.is_abandoned)(&query.ticket));
            let count = queries.len().min(*room);
            *room -= count;
            let numbers = self.last_number + 1..self.last_number + 1 + count as u64;
            self.last_number = numbers.end - 1;
            // An empty id replaces the content until `drain` drops it. Two calls of `extend` are
            // faster than a loop with two calls of `push`.
            let take_content = |query: &mut PendingQuery<T>| {
                std::mem::replace(&mut query.content, StateQuery::Id(String::new()))
            };
            ready.extend(numbers.clone().zip(queries[..count].iter_mut().map(take_content)));
            let applying = queries.drain(..count).map(|query| ApplyingQuery::new(query, fresh_at));
            self.applying.extend(numbers.zip(applying));
        };
        // With a shared limit, one kind of queries could block the other kind.
        let (mut room, mut local_room) = (max_queries, max_queries);
        self.confirmed.retain_mut(|(index, queries)| {
            if *index <= applied {
                start(queries, &mut room, None);
            }
            !queries.is_empty()
        });
        start(&mut self.local, &mut local_room, fresh_at);
        self.is_limited = room == 0 || local_room == 0;
        self.resume(nearly_expired, &mut ready);
        ready
    }

    /// Takes back the queries for which a job had no time left.
    pub(crate) fn postpone(&mut self, queries: Vec<(u64, StateQuery)>) {
        self.postponed.extend(queries);
    }

    /// Holds back all queries except conditions until the entries up to `index` are applied.
    pub(in crate::engine) fn pause_until(&mut self, index: Index) {
        self.paused_until = index;
    }

    /// Removes the postponed queries from `applying`, and returns them. Drops the expired and the
    /// abandoned ones.
    fn take_postponed(&mut self) -> Vec<(ApplyingQuery<T>, StateQuery)> {
        let postponed = std::mem::take(&mut self.postponed).into_iter();
        let is_abandoned = self.is_abandoned;
        postponed
            .filter_map(|(number, content)| Some((self.take_applying(number)?, content)))
            .filter(|(query, _)| !is_abandoned(&query.ticket))
            .collect()
    }

    /// Adds postponed queries to `ready`. They get new numbers, so that they are answered in order.
    fn resume(
        &mut self,
        queries: Vec<(ApplyingQuery<T>, StateQuery)>,
        ready: &mut Vec<(u64, StateQuery)>,
    ) {
        for (query, content) in queries {
            self.last_number += 1;
            self.applying.push_back((self.last_number, query));
            ready.push((self.last_number, content));
        }
    }

    /// Moves the new conditions from `local` to `conditions`, and adds them to `ready`.
    fn start_conditions(&mut self, fresh_at: Option<Time>, ready: &mut Vec<(u64, StateQuery)>) {
        let may_wait = |query: &mut PendingQuery<T>| query.content.may_wait();
        for new in self.local.extract_if(.., may_wait).filter(|new| !is_abandoned(new)) {
            let query = ApplyingQuery { ticket: new.ticket, deadline: new.deadline, fresh_at };
            self.last_number += 1;
            let content = self.conditions.insert(self.last_number, query, new.content);
            ready.push((self.last_number, content));
        }
    }

    /// Removes a query that the state machine has answered. Returns `None` if the query has already
    /// ended, for example at its deadline.
    #[inline]
    pub(super) fn take_applying(&mut self, number: u64) -> Option<ApplyingQuery<T>> {
        if self.applying.front().is_some_and(|(first, _)| *first == number) {
            return self.applying.pop_front().map(|(_, query)| query);
        }
        // Usually, this is a condition, or a query that has expired.
        match self.applying.binary_search_by_key(&number, |(number, _)| *number) {
            Ok(position) => self.applying.remove(position).map(|(_, query)| query),
            Err(_) => self.conditions.remove(number),
        }
    }

    /// Removes and returns the queries whose deadlines have passed.
    pub(super) fn take_expired(&mut self, now: Time) -> Vec<ExpiredQuery<T>> {
        let mut expired = Vec::new();
        if self.conditions.clean_up(self.is_abandoned, now) {
            self.local.retain(|query| !is_abandoned(query));
        }
        while let Some(condition) = self.conditions.take_expired(now) {
            expired.push(condition.expire(WaitsFor::Condition));
        }
        if self.first_deadline > now {
            return expired;
        }
        let mut first_deadline = Time(u64::MAX);
        let mut remove_expired = |queries: &mut Vec<PendingQuery<T>>, waits_for| {
            let late = queries.extract_if(.., |query| query.deadline.at <= now);
            expired.extend(late.map(|PendingRequest { ticket, deadline, .. }| ExpiredQuery {
                ticket,
                deadline,
                waits_for,
            }));
            let deadlines = queries.iter().map(|query| query.deadline.at);
            first_deadline = deadlines.fold(first_deadline, Time::min);
            !queries.is_empty()
        };
        remove_expired(&mut self.queued, WaitsFor::Leader);
        remove_expired(&mut self.local, WaitsFor::StateMachine);
        self.in_flight.retain_mut(|request| remove_expired(&mut request.queries, WaitsFor::Leader));
        self.confirmed.retain_mut(|(_, queries)| remove_expired(queries, WaitsFor::StateMachine));
        for (commands, is_local, query) in std::mem::take(&mut self.after_commands) {
            if query.deadline.at <= now {
                expired.push(ApplyingQuery::new(query, None).expire(WaitsFor::Commands));
            } else {
                first_deadline = first_deadline.min(query.deadline.at);
                self.after_commands.push_back((commands, is_local, query));
            }
        }
        for (number, query) in std::mem::take(&mut self.applying) {
            if query.deadline.at <= now {
                expired.push(query.expire(WaitsFor::StateMachine));
            } else {
                first_deadline = first_deadline.min(query.deadline.at);
                self.applying.push_back((number, query));
            }
        }
        self.first_deadline = first_deadline;
        expired
    }

    /// Returns when to call `take_expired` next.
    pub(super) fn next_timeout_at(&self) -> Time {
        self.conditions.deadline().into_iter().fold(self.first_deadline, Time::min)
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = T> {
        self.first_deadline = Time(u64::MAX);
        self.postponed.clear();
        let in_flight = self.in_flight.drain(..).flat_map(|request| request.queries);
        let confirmed = self.confirmed.drain(..).flat_map(|(_, queries)| queries);
        let waiting = self.queued.drain(..).chain(in_flight).chain(confirmed);
        let waiting = waiting.chain(self.local.drain(..));
        let waiting = waiting.chain(self.after_commands.drain(..).map(|(.., query)| query));
        let applying = self.applying.drain(..).map(|(_, query)| query);
        let applying = applying.chain(self.conditions.take_all());
        waiting.map(|query| query.ticket).chain(applying.map(|query| query.ticket))
    }
}
