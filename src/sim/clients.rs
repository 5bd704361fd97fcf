//! Generates the requests of the simulated clients, and checks the answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::api::entry::Entry;
use crate::api::error::RequestError;
use crate::api::reply::Reply;
use crate::api::request::{Request, RequestKind};
use crate::remote::call::Call as RemoteCall;
use crate::sim::checker::{Property, PropertyResult, PropertyViolation, broken, ensure};
use crate::types::ids::Term;
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::operation::Operation;

use super::SimRng;
use super::apply_checker::APPLIED_ONCE;
use super::call_order::{CallOrder, NodeRun};
use super::conditions::{CONDITIONS_ARE_ANSWERED, HasApplied};
use super::linearizability::{self, Call, CellAnswer, CellOperation};
use super::scenario::{Load, Scenario};
use super::trace::shortened;

/// If a command was acknowledged, it is committed at the index in the reply.
pub(crate) const ACKNOWLEDGED_KEPT: Property =
    Property { name: "Acknowledged Is Committed", source: "Raft Figure 3, Leader Completeness" };

/// A command with a known id gets the first reply if it is a retry, and is refused otherwise.
const ONE_COMMAND_PER_ID: Property =
    Property { name: "One Command Per Id", source: "design goal: no reply to another command" };

/// Each request ends exactly once.
pub(crate) const ENDS_ONCE: Property = Property {
    name: "Each Request Ends Once",
    source: "design goal: every request ends exactly once",
};

/// The answers for each cell are linearizable.
pub(crate) const LINEARIZABLE: Property =
    Property { name: "Linearizable", source: "Raft §8; Herlihy and Wing, Linearizability, 1990" };

/// A command without a request id has a higher index than every request that was answered before
/// the command was sent. A query reflects every request that was answered before the query was
/// sent.
pub(crate) const REAL_TIME_ORDER: Property =
    Property { name: "Real-Time Order", source: "Raft §8, thesis §6.3 and §6.4" };

/// A local query reflects every request that was answered longer ago than the age in its reply.
pub(crate) const AGE_IS_A_LIMIT: Property =
    Property { name: "Age Is A Limit", source: "design goal: `Reply::age` limits stale reads" };

/// Kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OperationKind {
    Command,
    Query,
    LocalQuery,
    /// A wait until the entry with this index is applied.
    Condition(u64),
    /// A wait until a cell has another value than this one.
    Watch(Option<u64>),
    /// A question of a remote client to one node.
    Status,
    Lookup,
    /// A membership change or a leadership transfer.
    ConfChange,
}

/// A request without an answer. `on_sent` sets `node` and `sent_at`.
#[derive(Clone, Debug)]
pub(crate) struct OpenRequest {
    /// Client that waits for the answer. `None` if no client waits.
    pub(super) client: Option<usize>,
    node: usize,
    kind: OperationKind,
    json: String,
    id: Option<String>,
    /// The cell and the operation on it, if the request reads or writes a cell.
    cell: Option<(String, CellOperation)>,
    is_after_commands: bool,
    sent_at: u64,
}

impl OpenRequest {
    /// Sets the client that waits for the answer.
    pub(super) fn with_client(self, client: Option<usize>) -> OpenRequest {
        OpenRequest { client, ..self }
    }

    /// Describes the request for the trace.
    pub(crate) fn describe(&self) -> String {
        let json = shortened(&self.json);
        match (self.kind, &self.id) {
            (OperationKind::Command, Some(id)) => format!("command {json} with id {id}"),
            (OperationKind::Command, None) => format!("command {json}"),
            (OperationKind::Query, _) => format!("query {json}"),
            (OperationKind::LocalQuery, _) => format!("local query {json}"),
            (OperationKind::Condition(index), _) => format!("wait for entry {index}"),
            (OperationKind::Watch(_), _) => format!("watch {json}"),
            (OperationKind::Status, _) => "status".to_string(),
            (OperationKind::Lookup, id) => format!("lookup {}", id.as_deref().unwrap_or_default()),
            (OperationKind::ConfChange, _) => self.json.clone(),
        }
    }
}

/// A request that was answered with a reply.
#[derive(Clone, Debug)]
struct CompletedRequest {
    kind: OperationKind,
    has_id: bool,
    /// The reply must reflect all requests that were answered before this time. It is the time of
    /// sending. For a local query, it is the time of the answer minus the age of the state.
    ordered_at: u64,
    answered_at: u64,
    /// Log index in the reply.
    index: u64,
}

/// The state of all clients.
pub(crate) struct SimClients {
    load: Load,
    rng: SimRng,
    open: BTreeMap<u64, OpenRequest>,
    completed: Vec<CompletedRequest>,
    call_order: CallOrder,
    /// Number of commands with each JSON text, without those that certainly had no effect.
    commands: BTreeMap<String, u64>,
    /// The operations on each cell, for the linearizability check.
    history: Vec<(String, Call<CellOperation, CellAnswer>)>,
    /// Last known value of each cell. Swaps expect this value.
    known_values: BTreeMap<String, Option<u64>>,
    /// The command that is known to be applied for each id.
    applied_ids: BTreeMap<String, String>,
    /// Number of requests so far, which is also the ticket of the last one.
    request_count: u64,
    /// The last value that was written. Each value is written only once.
    last_value: u64,
    /// Number of lookups that found nothing, and of commands whose id was in use.
    negative_answers: u64,
    /// Number of requests with an unknown outcome.
    pub(super) unknown: u64,
    /// Number of requests that ended with an error and certainly had no effect.
    pub(super) refused: u64,
}

/// Number of requests after which the clients switch to other cells. This limits the number of
/// unknown outcomes per cell, which slow down the linearizability check.
const REQUESTS_PER_EPOCH: u64 = 200;

impl SimClients {
    pub(super) fn new(load: Load, rng: SimRng) -> SimClients {
        SimClients {
            load,
            rng,
            open: BTreeMap::new(),
            completed: Vec::new(),
            call_order: CallOrder::default(),
            commands: BTreeMap::new(),
            history: Vec::new(),
            known_values: BTreeMap::new(),
            applied_ids: BTreeMap::new(),
            request_count: 0,
            last_value: 0,
            negative_answers: 0,
            unknown: 0,
            refused: 0,
        }
    }

    /// Returns the number of requests so far.
    pub(crate) fn request_count(&self) -> u64 {
        self.request_count
    }

    /// Returns the number of answered requests, including negative answers.
    pub(super) fn answer_count(&self) -> u64 {
        self.completed.len() as u64 + self.negative_answers
    }

    /// Returns the pending requests.
    pub(crate) fn open(&self) -> impl Iterator<Item = (&u64, &OpenRequest)> {
        self.open.iter()
    }

    /// Returns when a pending request was sent.
    pub(super) fn sent_at(&self, ticket: u64) -> Option<u64> {
        self.open.get(&ticket).map(|request| request.sent_at)
    }

    /// Returns the pending conditions of this node.
    pub(super) fn conditions(&self, node: usize) -> impl Iterator<Item = HasApplied> {
        self.open.values().filter_map(move |request| match request.kind {
            OperationKind::Condition(index) if request.node == node => Some(HasApplied(index)),
            _ => None,
        })
    }

    /// Returns the next requests of a client. This is usually one request, but sometimes a batch of
    /// up to 120.
    pub(super) fn next(&mut self, scenario: &Scenario) -> Vec<(Request, OpenRequest)> {
        let is_local = scenario.has_local_queries && self.rng.permille(100);
        match self.load.clone() {
            Load::Newest if is_local => vec![local_query(&Value::Null)],
            // The client continues after the second request, so that the condition can be met.
            Load::Cells if is_local && scenario.has_conditions && self.rng.permille(300) => {
                vec![self.condition(), self.shared_cell_request()]
            }
            Load::Cells if is_local => vec![local_query(&json!(["get", "cell0-0"]))],
            Load::Newest if self.rng.permille(450) => vec![self.read_newest()],
            Load::Newest => vec![self.write_newest()],
            Load::Cells if self.rng.permille(15) => {
                let count = self.rng.between(2, 120);
                let padding_bytes = *self.rng.pick(&[0, 10, 400, 3_000]);
                (0..count).map(|_| self.write_to_new_cell(padding_bytes)).collect()
            }
            Load::Cells if self.rng.permille(3) => vec![self.write_to_new_cell(150_000)],
            Load::Cells => vec![self.shared_cell_request()],
            Load::Own { commands, queries, .. } => {
                vec![match queries.filter(|_| self.rng.permille(300)) {
                    Some(queries) => {
                        let query = queries(&mut self.rng);
                        self.query(&query, None)
                    }
                    None => {
                        let command = commands(&mut self.rng);
                        self.command(command, None, None)
                    }
                }]
            }
        }
    }

    /// Like `next`, for a remote client. It cannot send conditions, but has other kinds of calls.
    pub(super) fn next_remote(&mut self, scenario: &Scenario) -> Vec<(RemoteCall, OpenRequest)> {
        let mut requests = self.next(scenario);
        requests.retain(|(_, open)| !matches!(open.kind, OperationKind::Condition(_)));
        if matches!(self.load, Load::Cells) && scenario.has_conditions && self.rng.permille(60) {
            requests.insert(0, self.watch());
        }
        let mut calls = Vec::new();
        if self.rng.permille(20) {
            let open = open_request(OperationKind::Status, String::new(), None, None);
            calls.push((RemoteCall::Status, open));
        }
        for (request, open) in requests {
            let request = if self.rng.permille(100) { request.urgent() } else { request };
            calls.push((RemoteCall::Request(request), open));
        }
        calls
    }

    /// Returns a wait for the change of a shared cell, or of one that never changes.
    fn watch(&mut self) -> (Request, OpenRequest) {
        let epoch = self.request_count / REQUESTS_PER_EPOCH;
        let cell = format!("cell{epoch}-{}", self.rng.between(0, 3));
        let known = self.known_values.get(&cell).copied().flatten();
        let query = json!(["get", cell, known]);
        let open = open_request(OperationKind::Watch(known), query.to_string(), None, None);
        (Request::watch(&query).within(Duration::from_secs(1)), open)
    }

    /// Returns requests that every node of a healthy cluster must answer: a command and, if the
    /// state machine supports it, a query.
    pub(crate) fn probes(&mut self) -> Vec<(Request, OpenRequest)> {
        match self.load.clone() {
            Load::Cells => {
                let cell = "probed".to_string();
                let get = json!(["get", cell]);
                let read = self.query(&get, Some((cell, CellOperation::Read)));
                vec![self.write_to_new_cell(0), read]
            }
            Load::Newest => vec![self.write_newest(), self.read_newest()],
            Load::Own { commands, queries, .. } => {
                let command = commands(&mut self.rng);
                let mut probes = vec![self.command(command, None, None)];
                if let Some(queries) = queries {
                    let query = queries(&mut self.rng);
                    probes.push(self.query(&query, None));
                }
                probes
            }
        }
    }

    fn next_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    /// Returns a query for a cluster without a state machine.
    fn read_newest(&mut self) -> (Request, OpenRequest) {
        self.query(&Value::Null, Some((NEWEST.to_string(), CellOperation::Read)))
    }

    /// Returns a command for a cluster without a state machine.
    fn write_newest(&mut self) -> (Request, OpenRequest) {
        let value = self.next_value();
        let cell = (NEWEST.to_string(), CellOperation::Write(value));
        self.command(json!(value), None, Some(cell))
    }

    /// Returns a random request for one of a few cells that all clients share.
    fn shared_cell_request(&mut self) -> (Request, OpenRequest) {
        let epoch = self.request_count / REQUESTS_PER_EPOCH;
        let cell = format!("cell{epoch}-{}", self.rng.between(0, 2));
        let id = format!("id{epoch}-{}", self.rng.between(0, 4));
        let percentile = self.rng.between(0, 99);
        let value = self.next_value();
        match percentile {
            0..35 => {
                let put = json!(["put", cell, value]);
                self.command(&put, None, Some((cell, CellOperation::Write(value))))
            }
            35..50 => {
                let expected = self.known_values.get(&cell).copied().flatten();
                let swap = json!(["swap", cell, expected, value]);
                self.command(&swap, None, Some((cell, CellOperation::Swap { expected, value })))
            }
            50..75 => {
                let get = json!(["get", cell]);
                self.query(&get, Some((cell, CellOperation::Read)))
            }
            // A retry of an applied command acts like a lookup.
            75..81 if self.applied_ids.contains_key(&id) => {
                let put: Value = serde_json::from_str(&self.applied_ids[&id]).expect("a command");
                self.command(&put, Some(id.clone()), Some((id, CellOperation::Lookup)))
            }
            75..87 => {
                let put = json!(["put", id, value]);
                self.command(&put, Some(id.clone()), Some((id, CellOperation::Once { value })))
            }
            87..92 => {
                let get = json!(["get", id]);
                self.query(&get, Some((id, CellOperation::Read)))
            }
            _ => {
                let request = Request::lookup(&id);
                let cell = Some((id.clone(), CellOperation::Lookup));
                (request, open_request(OperationKind::Lookup, String::new(), Some(id), cell))
            }
        }
    }

    /// Returns a wait for an entry that is committed, or probably will be soon.
    fn condition(&mut self) -> (Request, OpenRequest) {
        let last_index = self.completed.last().map_or(0, |request| request.index);
        let index = last_index + self.rng.between(0, 20);
        let request = Request::wait_until(Arc::new(HasApplied(index)));
        let open_request = open_request(OperationKind::Condition(index), String::new(), None, None);
        (request.within(Duration::from_secs(1)), open_request)
    }

    /// Returns a command that writes to a cell which no other request uses.
    fn write_to_new_cell(&mut self, padding_bytes: usize) -> (Request, OpenRequest) {
        let value = self.next_value();
        let cell = format!("alone{value}");
        let put = match padding_bytes {
            0 => json!(["put", cell, value]),
            _ => json!(["put", cell, value, "x".repeat(padding_bytes)]),
        };
        self.command(&put, None, Some((cell, CellOperation::Write(value))))
    }

    fn command(
        &mut self,
        request: impl Into<Request>,
        id: Option<String>,
        cell: Option<(String, CellOperation)>,
    ) -> (Request, OpenRequest) {
        let request = request.into();
        let RequestKind::Command { buf, .. } = &request.kind else {
            panic!("the command cannot be converted to JSON: {request:?}")
        };
        let json = String::from_utf8_lossy(buf.value()).into_owned();
        let request = match &id {
            Some(id) => request.id(id),
            None => request,
        };
        (request, open_request(OperationKind::Command, json, id, cell))
    }

    fn query(
        &mut self,
        query: &Value,
        cell: Option<(String, CellOperation)>,
    ) -> (Request, OpenRequest) {
        let open_request = open_request(OperationKind::Query, query.to_string(), None, cell);
        match self.request_count % 3 {
            0 => {
                let open_request = OpenRequest { is_after_commands: true, ..open_request };
                (Request::query(query).after_commands(), open_request)
            }
            _ => (Request::query(query), open_request),
        }
    }

    /// Returns the record of a request that changes the membership or transfers the leadership.
    pub(crate) fn conf_change(&mut self, request: &Request) -> OpenRequest {
        open_request(OperationKind::ConfChange, format!("{request:?}"), None, None)
    }

    /// Records that a request was sent, and returns its ticket.
    pub(super) fn on_sent(
        &mut self,
        request: OpenRequest,
        run @ (node, _): NodeRun,
        now: u64,
    ) -> u64 {
        self.request_count += 1;
        let is_ordered = request.kind == OperationKind::Command && request.id.is_none();
        if is_ordered || request.is_after_commands {
            let command = is_ordered.then(|| request.json.clone());
            self.call_order.on_sent(self.request_count, run, command);
        }
        if request.kind == OperationKind::Command {
            *self.commands.entry(request.json.clone()).or_default() += 1;
        }
        self.open.insert(self.request_count, OpenRequest { node, sent_at: now, ..request });
        self.request_count
    }

    /// Checks and records the answer to a request, and returns the request. The reply to a local
    /// query must reflect all requests that were answered before `fresh_at`.
    pub(super) fn on_answer(
        &mut self,
        ticket: u64,
        answer: &Result<Reply, RequestError>,
        committed: &[(LogEntry, Term)],
        fresh_at: u64,
        now: u64,
    ) -> Result<OpenRequest, PropertyViolation> {
        let Some(request) = self.open.remove(&ticket) else {
            let what = format!("request {ticket} ended twice, or was never sent");
            return Err(PropertyViolation { property: &ENDS_ONCE, what });
        };
        match answer {
            Ok(reply) => {
                check_acknowledged(&request, reply, committed)?;
                if let (OperationKind::Command, Some(id)) = (request.kind, &request.id)
                    && check_id(&request, reply.index, false, committed)?
                {
                    self.applied_ids.insert(id.clone(), request.json.clone());
                }
                self.call_order.on_reply(ticket, reply.index);
                self.completed.push(CompletedRequest {
                    kind: request.kind,
                    has_id: request.id.is_some(),
                    ordered_at: match request.kind {
                        OperationKind::LocalQuery => fresh_at,
                        _ => request.sent_at,
                    },
                    answered_at: now,
                    index: reply.index,
                });
                match reply.value_kept {
                    true => self.record_answer(&request, self.cell_answer(&request, reply), now),
                    // The command is committed, but the node does not have its result. For example,
                    // the state machine had applied the entry before the node was restarted.
                    false => self.record_without_answer(&request),
                }
            }
            Err(RequestError::NotFound { .. }) => {
                self.negative_answers += 1;
                self.record_answer(&request, CellAnswer::Missing, now);
            }
            Err(RequestError::Refused { reason }) if reason.contains("request id") => {
                let mut numbers = reason.split([' ', '.']).filter_map(|word| word.parse().ok());
                let index = numbers.next().unwrap_or_default();
                check_id(&request, index, true, committed)?;
                self.negative_answers += 1;
                self.commands.entry(request.json.clone()).and_modify(|count| *count -= 1);
                if let Some((cell, _)) = &request.cell {
                    let answer = Some((now, CellAnswer::Found { index }));
                    self.record_call(cell, CellOperation::Lookup, &request, answer);
                }
            }
            Err(RequestError::Unknown) => self.record_unknown(&request),
            Err(_) => {
                self.refused += 1;
                if request.kind == OperationKind::Command {
                    self.commands.entry(request.json.clone()).and_modify(|count| *count -= 1);
                }
            }
        }
        Ok(request)
    }

    /// Ends the pending requests of a crashed node with an unknown outcome, and returns them.
    pub(super) fn on_crash(&mut self, node: usize) -> Vec<OpenRequest> {
        let sent_to_node = self.open.iter().filter(|(_, request)| request.node == node);
        let tickets: Vec<u64> = sent_to_node.map(|(ticket, _)| *ticket).collect();
        let requests: Vec<OpenRequest> =
            tickets.iter().filter_map(|ticket| self.open.remove(ticket)).collect();
        for request in &requests {
            self.record_unknown(request);
        }
        requests
    }

    fn record_unknown(&mut self, request: &OpenRequest) {
        self.unknown += 1;
        self.record_without_answer(request);
    }

    fn record_without_answer(&mut self, request: &OpenRequest) {
        if let Some((cell, operation)) = &request.cell {
            self.record_call(cell, *operation, request, None);
        }
    }

    fn record_answer(&mut self, request: &OpenRequest, answer: CellAnswer, now: u64) {
        let Some((cell, operation)) = &request.cell else { return };
        match (answer, operation) {
            (CellAnswer::Value(value) | CellAnswer::Was(value), CellOperation::Read) => {
                self.known_values.insert(cell.clone(), value);
            }
            (CellAnswer::Was(previous), CellOperation::Swap { expected, value }) => {
                let current = if previous == *expected { Some(*value) } else { previous };
                self.known_values.insert(cell.clone(), current);
            }
            _ => {}
        }
        self.record_call(cell, *operation, request, Some((now, answer)));
    }

    fn record_call(
        &mut self,
        cell: &str,
        operation: CellOperation,
        request: &OpenRequest,
        answered: Option<(u64, CellAnswer)>,
    ) {
        let client = request.client.unwrap_or(usize::MAX);
        let call = Call { client, operation, called: request.sent_at, answered };
        self.history.push((cell.to_string(), call));
    }

    /// Converts a reply for the linearizability check.
    fn cell_answer(&self, request: &OpenRequest, reply: &Reply) -> CellAnswer {
        let value = reply.value.as_u64();
        match (request.kind, &self.load) {
            (OperationKind::Command, Load::Newest) => CellAnswer::Done,
            (OperationKind::Command, _) if request.id.is_none() => CellAnswer::Was(value),
            (OperationKind::Command | OperationKind::Lookup | OperationKind::ConfChange, _) => {
                CellAnswer::Settled { index: reply.index, previous: value }
            }
            _ => CellAnswer::Value(value),
        }
    }

    /// Checks all answers for linearizability and real-time order.
    pub(super) fn check(&self) -> PropertyResult {
        self.check_order()?;
        if let Err(report) = linearizability::check_cells(&self.history) {
            return broken(&LINEARIZABLE, report);
        }
        Ok(())
    }

    /// Checks that no command was applied twice, even in different sessions, or although it ended
    /// with an error that excludes an effect.
    pub(super) fn check_applied<'a>(
        &self,
        mut applied: impl Iterator<Item = &'a Entry>,
    ) -> PropertyResult {
        let mut counts = BTreeMap::new();
        applied.try_for_each(|entry| {
            let count = counts.entry(entry.json()).or_insert(0);
            *count += 1;
            let allowed = self.commands.get(entry.json()).copied().unwrap_or(0);
            ensure(&APPLIED_ONCE, *count <= allowed, || {
                let (json, index) = (shortened(entry.json()), entry.index);
                format!("{json} was applied {count} times up to entry {index}, limit {allowed}")
            })
        })
    }

    /// Checks the order of the commands that were sent to each node.
    pub(super) fn check_call_order<'a>(
        &self,
        applied: impl Iterator<Item = &'a Entry>,
    ) -> PropertyResult {
        // Only the commands of users can have the same text.
        let is_unique = !matches!(self.load, Load::Own { .. });
        self.call_order.check(applied.filter(|_| is_unique))
    }

    /// Checks the indexes of commands and queries against those of earlier answers.
    fn check_order(&self) -> PropertyResult {
        let mut answers: Vec<(u64, u64)> =
            self.completed.iter().map(|request| (request.answered_at, request.index)).collect();
        answers.sort_unstable();
        let mut requests: Vec<&CompletedRequest> = self.completed.iter().collect();
        requests.sort_by_key(|request| request.ordered_at);
        let (mut answers, mut known_index) = (answers.into_iter().peekable(), 0);
        for request in requests {
            while let Some((_, index)) = answers.next_if(|(at, _)| *at < request.ordered_at) {
                known_index = known_index.max(index);
            }
            let min_index = match request.kind {
                OperationKind::Command if !request.has_id => known_index + 1,
                OperationKind::Query | OperationKind::LocalQuery => known_index,
                _ => 0,
            };
            let is_local = request.kind == OperationKind::LocalQuery;
            let property = if is_local { &AGE_IS_A_LIMIT } else { &REAL_TIME_ORDER };
            ensure(property, request.index >= min_index, || {
                format!(
                    "{:?} was answered at {} us with index {}, but it must follow index \
                     {known_index}, which was known at {} us",
                    request.kind, request.answered_at, request.index, request.ordered_at
                )
            })?;
        }
        Ok(())
    }
}

/// The only cell of a cluster without a state machine.
const NEWEST: &str = "newest";

/// Returns a query that may see an old state, and is therefore not a part of the history of a cell.
fn local_query(query: &Value) -> (Request, OpenRequest) {
    let open_request = open_request(OperationKind::LocalQuery, query.to_string(), None, None);
    (Request::local(query), open_request)
}

fn open_request(
    kind: OperationKind,
    json: String,
    id: Option<String>,
    cell: Option<(String, CellOperation)>,
) -> OpenRequest {
    OpenRequest {
        client: None,
        node: 0,
        kind,
        json,
        id,
        cell,
        is_after_commands: false,
        sent_at: 0,
    }
}

/// Checks the answer to a command whose id the entry `index` has. Returns whether that entry contains
/// the same command.
fn check_id(
    request: &OpenRequest,
    index: u64,
    is_refused: bool,
    committed: &[(LogEntry, Term)],
) -> Result<bool, PropertyViolation> {
    let log = committed.get(..index as usize).unwrap_or_default();
    let is_same = log.last().and_then(|(entry, _)| {
        let Payload::Client(bytes) = &entry.payload else { return None };
        let Operation::Command(first) = Operation::decode(bytes)? else { return None };
        (first.id == request.id.as_deref())
            .then(|| bytes[first.value_range] == *request.json.as_bytes())
    });
    let holds = is_same.is_some_and(|is_same| is_refused != is_same);
    ensure(&ONE_COMMAND_PER_ID, holds, || {
        let answer = if is_refused { "refused" } else { "answered" };
        format!("{} was {answer} because of entry {index}: {:?}", request.describe(), log.last())
    })?;
    Ok(is_same == Some(true))
}

/// Checks that the log contains the request at the index in the reply. Queries are not in the log.
fn check_acknowledged(
    request: &OpenRequest,
    reply: &Reply,
    committed: &[(LogEntry, Term)],
) -> PropertyResult {
    match request.kind {
        OperationKind::Query | OperationKind::LocalQuery | OperationKind::Status => return Ok(()),
        OperationKind::Watch(known) => {
            return ensure(&CONDITIONS_ARE_ANSWERED, reply.value.as_u64() != known, || {
                format!("{} ended without a change", request.describe())
            });
        }
        OperationKind::Condition(index) => {
            return ensure(&CONDITIONS_ARE_ANSWERED, reply.index >= index, || {
                format!("the wait for entry {index} ended after entry {}", reply.index)
            });
        }
        _ => {}
    }
    let position = (reply.index as usize).checked_sub(1);
    let payload =
        position.and_then(|position| committed.get(position)).map(|(entry, _)| &entry.payload);
    let is_committed = match payload {
        Some(Payload::Internal(InternalEntry::Members(members)))
            if request.kind == OperationKind::ConfChange =>
        {
            let replied = reply.value.as_object().map(|nodes| nodes.keys().collect::<Vec<_>>());
            let names = members.members.iter().map(|member| &member.name);
            replied == Some(names.collect())
        }
        Some(Payload::Client(bytes)) => match Operation::decode(bytes) {
            Some(Operation::Command(command)) => match &request.id {
                Some(id) => command.id == Some(id),
                None => bytes[command.value_range.clone()] == *request.json.as_bytes(),
            },
            _ => false,
        },
        _ => false,
    };
    ensure(&ACKNOWLEDGED_KEPT, is_committed, || {
        format!(
            "{} was answered with index {}, but the committed entry there is {payload:?}",
            request.describe(),
            reply.index
        )
    })
}
