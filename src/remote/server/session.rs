//! The node's side of the connection of one client. It passes the calls to the node, and returns one
//! result for each.
//!
//! A result is final for the client. If the client should rather try another node, the session
//! closes instead. It never skips a valid command, because the client might send this one to another
//! node after later ones were applied. So calls wait in their lanes while the node is busy.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;

use crate::api::error::RequestError;
use crate::api::reply::RequestResult;
use crate::remote::call::{Call, Lane, Lanes};
use crate::remote::link::{Link, Network};
use crate::remote::wire::{
    self, IDLE_TIMEOUT_US, MAX_IN_FLIGHT, MIN_SILENCE_US, MessageKind, Pong,
};
use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::Reader;
use crate::types::ids::{NodeId, NodeInstance, Time};
use crate::types::limit::Limit;

use super::result_queue::ResultQueue;
use super::ticket::Ticket;

/// Replaces `IDLE_TIMEOUT_US` if a full node needs the place of the client, in microseconds. An idle client sends a ping each second.
const IDLE_TIMEOUT_IF_FULL_US: u64 = 3_000_000;
/// After its own pause, a node finds many pings of each client, and answers only one in this time. In
/// microseconds.
const MIN_PONG_INTERVAL_US: u64 = 50_000;
/// A client is disconnected if more than this number of bytes waits for it.
const MAX_UNSENT_BYTES: usize = 128 << 20;
/// Approximate memory of a queued call without its value, in bytes.
const CALL_BYTES: usize = 128;
/// Queries wait while the replies of the started ones are expected to have this length, in bytes. A
/// short query can have a long reply, and the node creates all replies at once.
const MAX_EXPECTED_BYTES: Limit<usize> = Limit::new(16 << 20, 1..=50_000);
/// The expected length of a reply before the first one, in bytes.
const FIRST_EXPECTED_BYTES: usize = 1 << 20;
/// Maximum number of started queries. It limits the memory if long replies follow short ones.
const MAX_QUERIES: Limit<usize> = Limit::new(256, 1..=4);

/// A link with at most this number of bytes in transit has no long answer.
const NEARLY_EMPTY_BYTES: usize = 32 << 10;
const QUERY_LANES: [Lane; 2] = [Lane::Query, Lane::Local];

/// The node that a server serves.
pub(crate) trait Host {
    fn pong(&self) -> Pong;

    /// Returns whether the node has stopped, has failed or was removed.
    fn has_left(&self) -> bool;

    /// Returns whether the node has room for more calls of this lane.
    fn has_room(&self, lane: Lane) -> bool;

    /// Starts a call, and returns its result if it has one already. Otherwise, the host passes it to
    /// `Server::on_result` later. A request gets the same checks as one of the node's own program.
    fn start(&mut self, ticket: Ticket, call: Call) -> Option<RequestResult>;

    /// Drops a started read, unless it has ended. Its result is ignored.
    fn cancel(&mut self, ticket: Ticket);

    /// Frees what the host keeps for a session that has ended.
    fn on_closed(&mut self, session: NodeId);
}

/// A call that has not started.
struct Queued {
    number: u64,
    call: Call,
    bytes: usize,
}

pub(super) struct ClientSession {
    pub(super) instance: NodeInstance,
    pub(super) link: Link,
    /// Whether the client may only read the status and the metrics.
    is_limited: bool,
    /// The number of the next message with calls.
    next_message: u64,
    queued: Lanes<VecDeque<Queued>>,
    queued_bytes: usize,
    /// The numbers of the started reads.
    reads: Lanes<BTreeSet<u64>>,
    /// Number of started commands and changes.
    writes: usize,
    /// The longest one of the recent replies to queries, in bytes.
    expected_bytes: usize,
    urgent_results: ResultQueue,
    results: ResultQueue,
    pub(super) heard_at: Time,
    next_pong_at: Time,
    is_closed: bool,
    /// Whether its address has asked for another session since its start.
    has_successor: bool,
    /// See `CROWDED_BYTES`.
    pub(super) is_node_crowded: bool,
}

impl ClientSession {
    pub(super) fn new(
        instance: NodeInstance,
        link: Link,
        is_limited: bool,
        now: Time,
    ) -> ClientSession {
        ClientSession {
            instance,
            link,
            is_limited,
            next_message: 0,
            queued: Lanes::default(),
            queued_bytes: 0,
            reads: Lanes::default(),
            writes: 0,
            expected_bytes: FIRST_EXPECTED_BYTES,
            urgent_results: ResultQueue::default(),
            results: ResultQueue::default(),
            heard_at: now,
            next_pong_at: now,
            is_closed: false,
            has_successor: false,
            is_node_crowded: false,
        }
    }

    fn ticket(&self, number: u64, lane: Lane, is_write: bool) -> Ticket {
        Ticket { session: self.instance.node_id, number, lane, is_write }
    }

    fn unencoded_results(&self) -> usize {
        self.urgent_results.unencoded_count() + self.results.unencoded_count()
    }

    /// Returns the number of calls without an encoded result.
    pub(super) fn open_calls(&self) -> usize {
        let of_lane = |lane: Lane| self.queued[lane].len() + self.reads[lane].len();
        self.writes + self.unencoded_results() + Lane::ALL.into_iter().map(of_lane).sum::<usize>()
    }

    /// Processes a datagram. Returns whether the client wants a pong.
    pub(super) fn on_datagram(
        &mut self,
        datagram: &mut [u8],
        from: SocketAddr,
        host: &mut impl Host,
        now: Time,
    ) -> bool {
        let is_from_peer = from == self.link.address;
        let Some(messages) = is_from_peer.then(|| self.link.receive(datagram, now)).flatten()
        else {
            return false;
        };
        self.heard_at = now;
        let mut wants_pong = false;
        for message in messages {
            let from = &mut Reader::over(&message);
            match MessageKind::take(from) {
                Ok(MessageKind::Ping) => wants_pong = true,
                Ok(MessageKind::Calls) if self.on_calls(from, host).is_ok() => {}
                _ => self.close(),
            }
        }
        let is_due = wants_pong && now >= self.next_pong_at;
        if is_due {
            self.next_pong_at = now.plus(MIN_PONG_INTERVAL_US);
        }
        is_due
    }

    fn on_calls(&mut self, from: &mut Reader<'_>, host: &mut impl Host) -> Result<(), DecodeError> {
        // The channel can repeat a message, and skips messages after it has given up.
        match from.varint()?.checked_sub(self.next_message) {
            None => return Ok(()),
            Some(0) => self.next_message += 1,
            Some(_) => return Err(DecodeError::Malformed),
        }
        let mut open_calls = self.open_calls();
        while let before @ 1.. = from.left() {
            let number = from.varint()?;
            let Some(call) = wire::take_call(from)? else {
                self.cancel(number, host);
                continue;
            };
            open_calls += 1;
            if open_calls > MAX_IN_FLIGHT.get() {
                return Err(DecodeError::TooLarge);
            }
            // Such a read changes to its own lane when the earlier commands have started.
            let lane = if call.follows_commands() { Lane::Command } else { call.lane() };
            let bytes = before - from.left() + CALL_BYTES;
            self.queued[lane].push_back(Queued { number, call, bytes });
            self.queued_bytes += bytes;
        }
        Ok(())
    }

    /// Ends a read, unless it has a result already.
    fn cancel(&mut self, number: u64, host: &mut impl Host) {
        if let Some(lane) = Lane::ALL.into_iter().find(|lane| self.reads[*lane].remove(&number)) {
            host.cancel(self.ticket(number, lane, false));
        } else {
            let remove = |queue: &mut VecDeque<Queued>| {
                queue
                    .remove(queue.iter().position(|it| it.number == number && !it.call.is_write())?)
            };
            let Some(removed) = self.queued.0.iter_mut().rev().find_map(remove) else { return };
            self.queued_bytes -= removed.bytes;
        }
        self.answer(self.ticket(number, Lane::Watch, false), Err(RequestError::Stopped));
    }

    /// Returns whether the next call of a lane waits only for room in the node.
    pub(super) fn can_start(&self, lane: Lane) -> bool {
        let results = if lane.overtakes() { &self.urgent_results } else { &self.results };
        let follows_urgent =
            |next: &Queued| next.call.follows_commands() && !self.queued[Lane::Urgent].is_empty();
        let expected_bytes = self.reads[lane].len() * self.expected_bytes;
        !self.is_closed
            && self.queued[lane].front().is_some_and(|next| !follows_urgent(next))
            && results.has_room()
            && (lane == Lane::Watch || expected_bytes < MAX_EXPECTED_BYTES.get())
            && !(QUERY_LANES.contains(&lane)
                && (self.must_save_memory() || self.is_node_crowded && expected_bytes > 0))
    }

    /// Returns whether the next answer must wait until the client has received the earlier ones.
    pub(super) fn must_save_memory(&self) -> bool {
        self.is_node_crowded && self.link.stored_bytes() + self.results.bytes() > NEARLY_EMPTY_BYTES
    }

    /// Returns the expected length of the replies to the started queries, or 0 if the next flush cancels them.
    pub(super) fn expected_bytes(&self) -> usize {
        let queries: usize = QUERY_LANES.iter().map(|lane| self.reads[*lane].len()).sum();
        if self.is_closed { 0 } else { queries * self.expected_bytes }
    }

    /// Starts at most `count` calls of a lane.
    pub(super) fn start_calls(&mut self, lane: Lane, count: usize, host: &mut impl Host) {
        for _ in 0..count {
            let may_start = self.can_start(lane) && host.has_room(lane);
            let Some(next) = may_start.then(|| self.queued[lane].pop_front()).flatten() else {
                return;
            };
            match next.call.lane() {
                own if own != lane => self.queued[own].push_back(next),
                _ => {
                    self.queued_bytes -= next.bytes;
                    self.start(
                        self.ticket(next.number, lane, next.call.is_write()),
                        next.call,
                        host,
                    );
                }
            }
        }
    }

    fn start(&mut self, ticket: Ticket, call: Call, host: &mut impl Host) {
        if self.is_limited && ticket.lane != Lane::Report {
            let reason = r#"the config of the node contains "remote_clients": "status""#;
            return self.answer(ticket, Err(RequestError::Refused { reason: reason.to_string() }));
        }
        if ticket.is_write {
            self.writes += 1;
        } else if !self.reads[ticket.lane].insert(ticket.number) {
            // Only a faulty client repeats a number. Its two calls would share one place in `reads`.
            return;
        }
        match host.start(ticket, call) {
            Some(Err(error)) if ticket.is_command() && error.is_retryable() => self.close(),
            Some(result) => self.on_result(ticket, result, host),
            None => {}
        }
    }

    pub(super) fn on_result(&mut self, ticket: Ticket, result: RequestResult, host: &impl Host) {
        if ticket.is_write {
            self.writes -= 1;
        } else if !self.reads[ticket.lane].remove(&ticket.number) {
            return;
        }
        // A client cannot repeat a change without knowing that it had no effect.
        if result.is_err() && ticket.lane != Lane::Change && host.has_left() {
            return self.close();
        }
        self.answer(ticket, result);
    }

    fn answer(&mut self, ticket: Ticket, result: RequestResult) {
        // A change can stop the node. Its result would then be lost behind long replies.
        let overtakes = ticket.lane.overtakes() || ticket.lane == Lane::Change;
        let results = if overtakes { &mut self.urgent_results } else { &mut self.results };
        results.push(ticket, result);
        self.encode_results();
    }

    /// Encodes results until the turns of both queues end.
    fn encode_results(&mut self) {
        for results in [&mut self.urgent_results, &mut self.results] {
            while !self.is_closed
                && let Some((ticket, bytes)) = results.encode_next()
            {
                self.is_closed = results.bytes() > MAX_UNSENT_BYTES;
                if !ticket.is_write && ticket.lane != Lane::Watch {
                    let decayed = self.expected_bytes - self.expected_bytes / 16;
                    self.expected_bytes =
                        bytes.max(decayed).max(MAX_EXPECTED_BYTES.get() / MAX_QUERIES.get());
                }
            }
        }
    }

    /// Returns whether a new session from this address takes the place of this one.
    ///
    /// A client keeps its address when it reconnects. But the address alone is no proof, because a
    /// client can reach one node in two ways at once. It may then lose an idle session, and connects again. A full
    /// node does not wait for the silence, because datagrams from before its own pause can hide it.
    pub(super) fn is_replaced_by(&mut self, address: SocketAddr, is_full: bool, now: Time) -> bool {
        let silent_us = now.since(self.heard_at);
        self.has_successor |= address == self.link.address;
        self.is_closed
            || self.has_successor && (is_full || silent_us >= MIN_SILENCE_US)
            || is_full && silent_us >= IDLE_TIMEOUT_IF_FULL_US
    }

    /// Ends the session with the next flush.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Returns the length of the stored messages in bytes, or 0 if the next flush drops them.
    pub(super) fn stored_bytes(&self) -> usize {
        let results = self.results.bytes() + self.urgent_results.bytes();
        if self.is_closed { 0 } else { self.queued_bytes + results + self.link.stored_bytes() }
    }

    /// Returns the number of started watches, or 0 if the next flush cancels them.
    pub(super) fn watches(&self) -> usize {
        if self.is_closed { 0 } else { self.reads[Lane::Watch].len() }
    }

    /// Passes results to the link. Returns whether it has taken all of them, and has room for more.
    pub(super) fn fill_link(&mut self, now: Time) -> bool {
        self.encode_results();
        self.urgent_results.start_turn();
        self.results.start_turn();
        self.link.update(now);
        while self.link.has_room()
            && let Some(message) = self.urgent_results.pop().or_else(|| self.results.pop())
        {
            self.link.send_ordered(message, now);
        }
        !self.is_closed && self.link.has_room() && self.unencoded_results() == 0
    }

    /// Sends what is due. Returns when to call it next, or `None` if the session has ended.
    pub(super) fn flush(
        &mut self,
        host: &mut impl Host,
        network: &mut impl Network,
        now: Time,
    ) -> Option<Time> {
        self.fill_link(now);
        self.link.flush(network, now);
        let idle_at = self.heard_at.plus(IDLE_TIMEOUT_US);
        if !self.is_closed && now < idle_at {
            let due_at = if self.unencoded_results() > 0 { now } else { self.link.deadline() };
            return Some(due_at.min(idle_at));
        }
        self.close();
        self.link.send_unordered(&[MessageKind::Close as u8], now);
        self.link.flush(network, now);
        for lane in Lane::ALL {
            self.reads[lane]
                .iter()
                .for_each(|number| host.cancel(self.ticket(*number, lane, false)));
        }
        host.on_closed(self.instance.node_id);
        None
    }
}
