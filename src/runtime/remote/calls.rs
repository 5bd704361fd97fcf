//! The unanswered calls of a client, and the rules that apply each command once and in order.
//!
//! Each command has an id. If the client changes its node, it sends all unanswered commands again,
//! in order. Each node keeps this order, and the first copy of a command counts. All copies name
//! the same index (`Request::pinned_since`), so none is applied after its id was forgotten.
//!
//! A command that has ended with `Unknown` may still wait at the old node. It is therefore sent
//! again, too, unless a later command has succeeded. Otherwise it could be applied after later ones.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;

use crate::api::client::{RequestKind, RequestResult};
use crate::api::error::RequestError;
use crate::runtime::mailbox::{RequestLimiter, Responder};
use crate::types::encoding::reader::put_varint;
use crate::types::ids::{NodeInstance, Time};

use super::wire::{self, Call};

/// Time for which a command is kept after it has ended with `Unknown`, in microseconds.
const KEEP_UNKNOWN_US: u64 = 60_000_000;
/// A node ends other requests than commands this much earlier than the client, so that its reason
/// arrives in time. In microseconds, and at most a tenth of the timeout.
const MARGIN_US: u64 = 100_000;

/// A call without a result.
struct OpenCall {
    call: Call,
    /// The node that must answer. `None`: the best one.
    node: Option<String>,
    /// Counts the call towards the limits of the client.
    responder: Responder,
    deadline: Time,
    /// The connection that carries it.
    connection: Option<NodeInstance>,
    /// How often it was sent.
    attempts: u32,
}

impl OpenCall {
    fn kind(&self) -> Option<&RequestKind> {
        let Call::Request(request) = &self.call else { return None };
        Some(&request.kind)
    }

    fn is_command(&self) -> bool {
        matches!(self.kind(), Some(RequestKind::Command { .. }))
    }

    fn is_change(&self) -> bool {
        matches!(self.kind(), Some(RequestKind::Change(_)))
    }

    fn is_write(&self) -> bool {
        self.is_command() || self.is_change()
    }

    /// Returns `error`, or `Unknown` if the call may have taken effect.
    fn error(&self, error: RequestError) -> RequestError {
        if self.attempts > 0 && self.is_write() { RequestError::Unknown } else { error }
    }
}

/// The calls of a client, by their numbers.
pub(super) struct Calls {
    /// The start of the ids that this client generates.
    id_prefix: String,
    limiter: Arc<RequestLimiter>,
    open: BTreeMap<u64, OpenCall>,
    count: u64,
    deadlines: BTreeSet<(Time, u64)>,
    /// The calls that wait for a connection, by the node that must answer them.
    unsent: BTreeMap<Option<String>, BTreeSet<u64>>,
    /// The commands in `open` that have ended with `Unknown`.
    unknown: BTreeSet<u64>,
    /// The highest index that is known to be committed.
    pub(super) commit_index: u64,
}

impl Calls {
    pub(super) fn new(id_prefix: String, limiter: Arc<RequestLimiter>) -> Calls {
        let (open, deadlines, unsent, unknown) = Default::default();
        Calls { id_prefix, limiter, open, count: 0, deadlines, unsent, unknown, commit_index: 0 }
    }

    pub(super) fn add(
        &mut self,
        mut call: Call,
        node: Option<String>,
        responder: Responder,
        deadline: Time,
    ) {
        self.count += 1;
        if let Call::Request(request) = &mut call
            && let RequestKind::Command { id: id @ None, .. } = &mut request.kind
        {
            *id = Some(format!("{}{:x}", self.id_prefix, self.count).into());
        }
        self.deadlines.insert((deadline, self.count));
        self.unsent.entry(node.clone()).or_default().insert(self.count);
        let call = OpenCall { call, node, responder, deadline, connection: None, attempts: 0 };
        self.open.insert(self.count, call);
    }

    /// Returns whether there was no call yet.
    pub(super) fn is_unused(&self) -> bool {
        self.count == 0
    }

    /// Returns whether the program waits for any call.
    pub(super) fn is_busy(&self) -> bool {
        self.open.len() > self.unknown.len()
    }

    /// Returns whether a call can be sent to this node, or with `None` to the best one. A command or
    /// a change waits for a node with a leader, so that it certainly has no effect if there is none.
    pub(super) fn has_next(&self, node: &Option<String>, has_leader: bool) -> bool {
        let next = self.unsent.get(node).and_then(BTreeSet::first);
        next.is_some_and(|number| has_leader || !self.open[number].is_write())
    }

    /// Appends the next of these calls to a message.
    pub(super) fn put_next(
        &mut self,
        node: &Option<String>,
        connection: NodeInstance,
        message: &mut Vec<u8>,
        now: Time,
    ) {
        let number = self.unsent.get_mut(node).and_then(BTreeSet::pop_first);
        let Some((number, open)) = number.and_then(|it| Some((it, self.open.get_mut(&it)?))) else {
            return;
        };
        let is_command = open.is_command();
        if let Call::Request(request) = &mut open.call {
            let left_us = open.deadline.since(now);
            // The node must not drop a command and then apply later ones.
            request.timeout_us = Some(match is_command {
                true => left_us.saturating_add(KEEP_UNKNOWN_US),
                false => left_us - MARGIN_US.min(left_us / 10),
            });
            request.pinned_since =
                request.pinned_since.or(NonZeroU64::new(self.commit_index.max(1)));
        }
        (open.connection, open.attempts) = (Some(connection), open.attempts + 1);
        put_varint(message, number);
        wire::put_call(&open.call, message);
    }

    /// Processes a result. Ignores it if the call has moved to another connection.
    pub(super) fn on_result(
        &mut self,
        connection: NodeInstance,
        number: u64,
        result: RequestResult,
    ) {
        let open = self.open.get(&number).filter(|open| open.connection == Some(connection));
        let Some(open) = open else { return };
        let (is_command, is_repeated) = (open.is_command(), open.attempts > 1);
        match result {
            Ok(reply) if is_command => {
                self.commit_index = self.commit_index.max(reply.index);
                while let Some(&earlier) = self.unknown.first().filter(|it| **it < number) {
                    self.remove(earlier);
                }
                self.end(number, Ok(reply));
            }
            Err(RequestError::NoReply { .. }) => self.end(number, result),
            // The error says nothing about the earlier copies.
            Err(_) if is_command && is_repeated => self.end(number, Err(RequestError::Unknown)),
            result => self.end(number, result),
        }
    }

    /// Queues the calls of a connection again that any node may answer. If the connection is lost,
    /// the other calls end with this reason.
    pub(super) fn on_left(&mut self, connection: NodeInstance, lost: Option<&str>) {
        let mut ended = Vec::new();
        for (number, open) in &mut self.open {
            if open.connection != Some(connection) {
                continue;
            } else if open.node.is_none() && !open.is_change() {
                open.connection = None;
                self.unsent.entry(None).or_default().insert(*number);
            } else if let Some(reason) = lost.map(str::to_string) {
                ended.push((*number, open.error(RequestError::Unavailable { reason })));
            }
        }
        ended.into_iter().for_each(|(number, error)| self.end(number, Err(error)));
    }

    /// Ends the calls that wait for a connection to this node.
    pub(super) fn on_unreachable(&mut self, node: &str, reason: &str) {
        for number in self.unsent.remove(&Some(node.to_string())).unwrap_or_default() {
            self.end(number, Err(RequestError::Unavailable { reason: reason.to_string() }));
        }
    }

    /// Ends the calls whose deadlines have passed. `problem` describes the connections.
    pub(super) fn expire(&mut self, problem: impl Fn() -> String, now: Time) {
        while let Some(&(_, number)) = self.deadlines.first().filter(|(at, _)| *at <= now) {
            let open = &self.open[&number];
            if open.is_command() && open.attempts > 0 && !self.unknown.contains(&number) {
                self.give_up(number, now);
            } else {
                let reason = format!("timed out: {}", problem());
                self.end(number, Err(open.error(RequestError::Unavailable { reason })));
            }
        }
    }

    pub(super) fn deadline(&self) -> Time {
        self.deadlines.first().map_or(Time(u64::MAX), |(at, _)| *at)
    }

    /// Ends a command with `Unknown`, and keeps it if the limits allow this.
    fn give_up(&mut self, number: u64, now: Time) {
        let Some(open) = self.open.get_mut(&number) else { return };
        let Ok(counted) = open.responder.count_again(&self.limiter) else {
            return self.end(number, Err(RequestError::Unknown));
        };
        let _ = std::mem::replace(&mut open.responder, counted).answer(Err(RequestError::Unknown));
        self.deadlines.remove(&(open.deadline, number));
        open.deadline = now.plus(KEEP_UNKNOWN_US);
        self.deadlines.insert((open.deadline, number));
        self.unknown.insert(number);
    }

    fn end(&mut self, number: u64, result: RequestResult) {
        if let Some(open) = self.remove(number) {
            let _ = open.responder.answer(result);
        }
    }

    fn remove(&mut self, number: u64) -> Option<OpenCall> {
        let open = self.open.remove(&number)?;
        self.deadlines.remove(&(open.deadline, number));
        self.unknown.remove(&number);
        if let Some(unsent) = self.unsent.get_mut(&open.node) {
            unsent.remove(&number);
        }
        Some(open)
    }

    /// Ends all calls, because the client was dropped.
    pub(super) fn stop(self) {
        for open in self.open.into_values() {
            let error = open.error(RequestError::Stopped);
            let _ = open.responder.answer(Err(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_channel::oneshot;

    use super::*;
    use crate::api::client::{RawReply, Request};
    use crate::types::encoding::reader::Reader;
    use crate::types::ids::{BootId, NodeId};

    const NODES: [NodeInstance; 2] = [
        NodeInstance { node_id: NodeId(1), boot_id: BootId(1) },
        NodeInstance { node_id: NodeId(2), boot_id: BootId(2) },
    ];

    fn new_calls() -> Calls {
        Calls::new("client-".to_string(), Arc::default())
    }

    fn add(calls: &mut Calls, request: Request, deadline: u64) -> oneshot::Receiver<RequestResult> {
        let (sender, receiver) = oneshot::channel();
        let responder = Responder::acquire(&calls.limiter, 1, sender).expect("room");
        calls.add(Call::Request(request), None, responder, Time(deadline));
        receiver
    }

    /// Returns the number and the pinned index of each call that this node gets.
    fn send(calls: &mut Calls, node: usize) -> Vec<(u64, u64)> {
        let (mut message, mut sent) = (Vec::new(), Vec::new());
        while calls.has_next(&None, true) {
            calls.put_next(&None, NODES[node], &mut message, Time(0));
        }
        let from = &mut Reader::over(&message);
        while let Ok(number) = from.varint() {
            let Ok(Call::Request(request)) = wire::take_call(from) else { panic!("a call") };
            sent.push((number, request.pinned_since.map_or(0, NonZeroU64::get)));
        }
        sent
    }

    #[test]
    fn another_node_gets_the_commands_with_their_first_index_but_no_change() {
        let mut calls = new_calls();
        calls.commit_index = 5;
        let requests = [Request::from(1), Request::remove_member("a"), Request::from(2)];
        let results = requests.map(|request| add(&mut calls, request, 1_000));
        send(&mut calls, 0);
        calls.commit_index = 9;
        calls.on_left(NODES[0], Some("lost"));
        assert_eq!(send(&mut calls, 1), [(1, 5), (3, 5)]);
        calls.on_result(NODES[0], 1, Err(RequestError::Stopped));
        calls.on_result(NODES[1], 3, Err(RequestError::Busy { limit: 1 }));
        let errors =
            results.map(|mut result| result.try_recv().ok().flatten().and_then(Result::err));
        assert_eq!(errors, [None, Some(RequestError::Unknown), Some(RequestError::Unknown)]);
    }

    /// The node that answers first may be the one that the change is about to add.
    #[test]
    fn a_change_waits_for_a_node_with_a_leader() {
        let mut calls = new_calls();
        let _result = add(&mut calls, Request::remove_member("a"), 1_000);
        assert_eq!(
            [false, true].map(|has_leader| calls.has_next(&None, has_leader)),
            [false, true]
        );
    }

    #[test]
    fn an_unknown_command_keeps_its_place_until_a_later_one_succeeds() {
        for (has_succeeded, expected) in [(false, &[1, 2, 3][..]), (true, &[3])] {
            let mut calls = new_calls();
            let mut results = [10, 1_000, 1_000].map(|at| add(&mut calls, Request::from(at), at));
            send(&mut calls, 0);
            calls.expire(String::new, Time(10));
            assert!(matches!(results[0].try_recv(), Ok(Some(Err(RequestError::Unknown)))));
            if has_succeeded {
                calls.on_result(NODES[0], 2, Ok(RawReply::new(7, 1, None)));
            }
            calls.on_left(NODES[0], None);
            assert!(send(&mut calls, 1).iter().map(|(number, _)| number).eq(expected));
        }
    }
}
