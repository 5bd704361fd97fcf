//! A call without a result, and the rules that apply each command once and in order.
//!
//! Each call is in exactly one place: in `Waiting`, in the queue of the node that it names, or in
//! the `InFlight` of one connection.
//!
//! A command without a request id gets a number, which the cluster remembers (`rsm`). If the client
//! changes its node, it sends all unanswered commands again, in order. Each node keeps this order,
//! and the first copy of a command counts. All copies name the same index (`Request::pinned_since`),
//! so none is applied after the cluster has forgotten the first.
//!
//! A command that has timed out with `Unknown` may still wait at the old node. It is therefore sent
//! again, too, unless a later command has succeeded. Otherwise it could be applied after later ones.

use std::collections::VecDeque;
use std::num::NonZeroU64;

use crate::api::error::RequestError;
use crate::api::reply::RequestResult;
use crate::api::request::RequestKind;
use crate::remote::call::{Call, Lane, Lanes};
use crate::remote::wire;
use crate::types::command_number::CommandNumber;
use crate::types::ids::Time;

/// Time for which a command is kept after it has timed out, in microseconds.
const KEEP_UNKNOWN_US: u64 = 60_000_000;
/// A node ends other requests than commands this much earlier than the client, so that its reason
/// arrives in time. In microseconds, and at most a tenth of the timeout.
const MARGIN_US: u64 = 100_000;

pub(super) type Results<T> = Vec<(T, RequestResult)>;

/// The values with which a command is sent for the first time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stamp {
    /// Identifies the client in the numbers of its commands.
    pub(super) client: u64,
    /// An index that is known to be committed.
    pub(super) commit_index: u64,
}

/// A call without a result. It is kept in a box, because each place would copy it several times.
#[derive(Debug)]
pub(super) struct OpenCall<T> {
    /// Its position among all calls of the client.
    pub(super) seq: u64,
    pub(super) call: Call,
    /// `None` after the caller has received `Unknown`.
    ticket: Option<T>,
    deadline: Time,
    /// Whether only one node may answer it.
    pub(super) names_node: bool,
    /// The number of a command without a request id, once it was sent.
    number: Option<CommandNumber>,
    /// How often it was sent.
    attempts: u32,
}

impl<T> OpenCall<T> {
    pub(super) fn new(seq: u64, call: Call, ticket: T, deadline: Time) -> OpenCall<T> {
        let ticket = Some(ticket);
        OpenCall { seq, call, ticket, deadline, names_node: false, number: None, attempts: 0 }
    }

    /// Returns whether the caller may still get a result.
    pub(super) fn is_pending(&self) -> bool {
        self.ticket.is_some()
    }

    /// Returns how often it was sent.
    pub(super) fn attempts(&self) -> u32 {
        self.attempts
    }

    pub(super) fn may_have_taken_effect(&self) -> bool {
        self.attempts > 0 && self.call.is_write()
    }

    /// Returns whether another node may get the call after it was sent. A change could take effect
    /// twice.
    pub(super) fn can_move(&self) -> bool {
        !self.names_node && self.call.lane() != Lane::Change
    }

    /// Records that a node has refused the only copy of the call.
    pub(super) fn on_refused(&mut self) {
        self.attempts = 0;
    }

    /// Appends the call to a message. All commands of its lane below `floor` have ended.
    pub(super) fn put(&mut self, stamp: Stamp, floor: u64, message: &mut Vec<u8>, now: Time) {
        let lane = self.call.lane();
        if let Call::Request(request) = &mut self.call {
            let left_us = self.deadline.since(now);
            request.timeout_us = Some(left_us - MARGIN_US.min(left_us / 10));
            if let RequestKind::Command { buf } = &request.kind {
                // The node must not drop a command and then apply later ones.
                request.timeout_us = Some(left_us.saturating_add(KEEP_UNKNOWN_US));
                if self.attempts == 0 {
                    request.pinned_since = NonZeroU64::new(stamp.commit_index.max(1));
                    // The numbers of one client must rise, so each lane counts as another client.
                    let client = stamp.client ^ u64::from(lane == Lane::Urgent);
                    self.number = buf.id().is_empty().then_some(CommandNumber {
                        client,
                        seq: self.seq,
                        floor,
                    });
                }
            }
        }
        self.attempts = self.attempts.saturating_add(1);
        wire::put_call(&self.call, self.number, message);
    }

    /// Ends the call with the result of a node.
    pub(super) fn finish(self, result: RequestResult, results: &mut Results<T>) {
        let result = match result {
            Err(RequestError::NoReply { .. }) => result,
            // The error says nothing about the earlier copies.
            Err(_) if self.attempts > 1 && self.call.is_write() => Err(RequestError::Unknown),
            result => result,
        };
        results.extend(self.ticket.map(|ticket| (ticket, result)));
    }

    /// Gives the caller this error, or `Unknown` if the call may have taken effect.
    pub(super) fn fail(&mut self, error: impl FnOnce() -> RequestError, results: &mut Results<T>) {
        let Some(ticket) = self.ticket.take() else { return };
        let error = if self.may_have_taken_effect() { RequestError::Unknown } else { error() };
        results.push((ticket, Err(error)));
    }

    /// Ends the call if it has timed out, or is a read that nobody waits for. Returns its deadline if
    /// it remains.
    pub(super) fn expire(
        &mut self,
        is_abandoned: fn(&T) -> bool,
        problem: &str,
        results: &mut Results<T>,
        now: Time,
    ) -> Option<Time> {
        if !self.call.is_write() && self.ticket.as_ref().is_some_and(is_abandoned) {
            self.fail(|| RequestError::Stopped, results);
            return None;
        }
        if now >= self.deadline {
            let is_kept = self.is_pending() && self.attempts > 0 && self.call.is_command();
            let reason = || format!("timed out: {problem}");
            self.fail(|| RequestError::Unavailable { reason: reason() }, results);
            self.deadline = is_kept.then(|| now.plus(KEEP_UNKNOWN_US))?;
        }
        Some(self.deadline)
    }
}

/// The calls that wait for a connection. Each lane is ordered by `seq`.
#[derive(Debug)]
pub(super) struct Waiting<T>(Lanes<VecDeque<Box<OpenCall<T>>>>);

impl<T> Default for Waiting<T> {
    fn default() -> Waiting<T> {
        Waiting(Lanes::default())
    }
}

impl<T> Waiting<T> {
    /// Adds a call that is newer than all others.
    pub(super) fn push(&mut self, call: Box<OpenCall<T>>) {
        self.0[call.call.lane()].push_back(call);
    }

    /// Returns calls to their places.
    pub(super) fn put_back(&mut self, calls: Vec<Box<OpenCall<T>>>) {
        if !calls.is_empty() {
            calls.into_iter().rev().for_each(|call| self.0[call.call.lane()].push_front(call));
            self.0.0.iter_mut().for_each(|lane| lane.make_contiguous().sort_by_key(|it| it.seq));
        }
    }

    /// Returns the lane of the next call to send. A command or a change waits for a node with a
    /// leader, so that it certainly has no effect if there is none.
    pub(super) fn next_lane(
        &self,
        has_leader: bool,
        has_room: impl Fn(Lane) -> bool,
    ) -> Option<Lane> {
        let follows_command = |open: &OpenCall<T>| {
            let is_earlier = |lane| self.0[lane].front().is_some_and(|it| it.seq < open.seq);
            open.call.follows_commands() && (is_earlier(Lane::Command) || is_earlier(Lane::Urgent))
        };
        let rank = |lane: Lane| {
            let open = self.0[lane].front()?;
            let must_wait = !has_leader && open.call.is_write() || follows_command(open);
            (!must_wait && has_room(lane)).then_some((!lane.overtakes(), open.seq, lane))
        };
        Lane::ALL.into_iter().filter_map(rank).min().map(|(_, _, lane)| lane)
    }

    pub(super) fn pop(&mut self, lane: Lane) -> Option<Box<OpenCall<T>>> {
        self.0[lane].pop_front()
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&mut OpenCall<T>) -> bool) {
        self.0.0.iter_mut().for_each(|lane| lane.retain_mut(|call| keep(call)));
    }

    pub(super) fn len(&self) -> usize {
        self.0.0.iter().map(VecDeque::len).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.0.iter().all(VecDeque::is_empty)
    }
}
