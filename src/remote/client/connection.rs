//! The client's side of the connection to one node: the pings that show whether the node still
//! answers, and the messages with calls and results.

use bytes::Bytes;

use crate::api::reply::RequestResult;
use crate::remote::call::Lane;
use crate::remote::link::{Link, Network};
use crate::remote::wire::{self, BATCH_BYTES, IDLE_TIMEOUT_US, MessageKind, Pong};
use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::ids::{NodeInstance, Time};

use super::calls::{OpenCall, Stamp, Waiting};
use super::in_flight::InFlight;

/// Interval of the hellos and pings while the client needs the node, in microseconds.
pub(super) const PING_US: u64 = 100_000;
/// Their longest interval in an outage, and their interval for `Need::Contact`, in microseconds.
pub(super) const SLOW_PING_US: u64 = 300_000;
/// Their interval at other times, in microseconds.
const IDLE_PING_US: u64 = 1_000_000;
/// Time for which a node that returns without a leader gets no calls, in microseconds.
const ELECTION_WAIT_US: u64 = 500_000;
/// The reason for the end of a connection whose node is silent.
pub(super) const SILENCE: &str = "does not answer";
/// How often the allowed silence of a node can double. See `silence_factor`.
const MAX_DOUBLINGS: u32 = 3;

/// How much the client needs a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Need {
    None,
    /// The client may need it soon, or has only watches there. Each client with a lock has a watch.
    Contact,
    /// Calls wait for it, and have been without a working leader for this time.
    Answers {
        searched_us: u64,
    },
}

/// Returns the interval of the hellos or pings. `silent_us` is how long an answer has been overdue.
///
/// It grows in an outage. Otherwise, the datagrams of many clients could keep late nodes from catching up.
pub(super) fn ping_interval_us(need: Need, silent_us: Option<u64>) -> u64 {
    match (need, silent_us) {
        (Need::Answers { searched_us }, _) => searched_us.clamp(PING_US, SLOW_PING_US),
        (Need::Contact, _) => SLOW_PING_US,
        (Need::None, Some(silent_us)) => (silent_us / 2).clamp(PING_US, IDLE_PING_US),
        (Need::None, None) => IDLE_PING_US,
    }
}

pub(super) struct NodeConnection<T> {
    /// Identifies the connection in all datagrams of the node.
    pub(super) instance: NodeInstance,
    /// When the connection was opened or resumed.
    pub(super) opened_at: Time,
    pub(super) calls: InFlight<T>,
    link: Link,
    /// The last pong, and when it has arrived.
    pong: Option<(Time, Pong)>,
    pinged_at: Option<Time>,
    /// When the oldest ping was sent after which nothing has arrived.
    silent_since: Option<Time>,
    /// Whether the node has been silent for too long, and no pong has resumed the connection since.
    pub(super) is_suspended: bool,
    /// When the first pong after the last silence has arrived.
    back_at: Option<Time>,
    /// The shortest round trip time so far, in microseconds. A loss makes some of them longer.
    pub(super) round_trip_us: u64,
    next_message: u64,
    /// Why the connection has ended, as the rest of a sentence about the node.
    loss: Option<&'static str>,
}

impl<T> NodeConnection<T> {
    pub(super) fn new(
        instance: NodeInstance,
        link: Link,
        round_trip_us: u64,
        now: Time,
    ) -> NodeConnection<T> {
        NodeConnection {
            instance,
            opened_at: now,
            calls: InFlight::new(),
            link,
            pong: None,
            pinged_at: None,
            silent_since: None,
            is_suspended: false,
            back_at: None,
            round_trip_us,
            next_message: 0,
            loss: None,
        }
    }

    pub(super) fn pong(&self) -> Option<&Pong> {
        self.pong.as_ref().map(|(_, pong)| pong)
    }

    /// Returns whether the node has just shown that it runs, and what it has committed.
    pub(super) fn has_fresh_pong(&self, now: Time) -> bool {
        self.pong.as_ref().is_some_and(|(at, _)| now.since(*at) < 2 * PING_US)
    }

    /// Forgets a pong that a result has contradicted, and asks for another one.
    pub(super) fn forget_pong(&mut self) {
        (self.pong, self.pinged_at) = (None, None);
    }

    /// Returns by how many microseconds an answer is overdue.
    pub(super) fn overdue_us(&self, now: Time) -> u64 {
        self.silent_since.map_or(0, |at| now.since(at)).saturating_sub(self.round_trip_us)
    }

    /// Processes a datagram, and passes each call that it answers to `on_result`.
    pub(super) fn on_datagram(
        &mut self,
        datagram: &mut [u8],
        mut on_result: impl FnMut(Box<OpenCall<T>>, RequestResult),
        now: Time,
    ) {
        let Some(messages) = self.link.receive(datagram, now) else { return };
        self.silent_since = None;
        for message in messages {
            if self.on_message(&message, &mut on_result, now).is_err() {
                self.loss = Some("has sent an invalid message");
            }
        }
    }

    fn on_message(
        &mut self,
        message: &Bytes,
        on_result: &mut impl FnMut(Box<OpenCall<T>>, RequestResult),
        now: Time,
    ) -> Result<(), DecodeError> {
        let from = &mut Reader::shared(message);
        match MessageKind::take(from)? {
            MessageKind::Results => {
                while from.left() > 0 {
                    let (number, result) = (from.varint()?, wire::take_result(from)?);
                    if let Some(call) = self.calls.on_result(number, result.is_ok()) {
                        on_result(call, result);
                    }
                }
            }
            MessageKind::Pong => {
                self.on_pong(Pong::decode(from)?, now);
            }
            MessageKind::Close => self.loss = Some("has closed the connection"),
            _ => return Err(DecodeError::Kind),
        }
        Ok(())
    }

    fn on_pong(&mut self, pong: Pong, now: Time) {
        // The first pong follows the welcome, and needs no ping.
        self.pinged_at.get_or_insert(now);
        if self.is_suspended {
            // An election usually follows an outage. Calls that moved here would have to move again.
            let back_us = now.since(*self.back_at.get_or_insert(now));
            if !pong.has_leader() && back_us < ELECTION_WAIT_US {
                return;
            }
            self.is_suspended = false;
            self.opened_at = now;
        }
        self.pong = Some((now, pong));
    }

    /// Processes the timeouts, which can suspend the connection. Returns the reason if it has ended.
    pub(super) fn update(&mut self, max_silence_us: u64, now: Time) -> Option<&'static str> {
        self.link.update(now);
        self.round_trip_us = self.round_trip_us.min(self.link.min_round_trip_us);
        let overdue_us = self.overdue_us(now);
        // The first comparison avoids a visit of all calls in each iteration.
        let is_silent =
            overdue_us > max_silence_us && overdue_us > max_silence_us * self.silence_factor();
        if is_silent {
            self.is_suspended = true;
            self.pong = None;
            self.back_at = None;
        }
        // A change now ends with `Unknown`, and the link must not deliver it later.
        let has_change = || self.calls.iter().any(|open| open.call.lane() == Lane::Change);
        let has_ended = is_silent && (overdue_us > IDLE_TIMEOUT_US || has_change());
        self.loss.or(has_ended.then_some(SILENCE))
    }

    /// Returns the factor for the allowed silence. It doubles from the third attempt of a costly call on.
    ///
    /// A node sends nothing while it decodes a call or encodes an answer. With a fixed limit, a slow node
    /// could lose its connection in each attempt.
    fn silence_factor(&self) -> u64 {
        1 << self.calls.costly_attempts().saturating_sub(2).min(MAX_DOUBLINGS)
    }

    /// Sends cancellations and waiting calls, as far as there is room. The link takes only as much as
    /// it can send now, so a later urgent call need not wait for the others.
    pub(super) fn send_calls(&mut self, waiting: &mut Waiting<T>, stamp: Stamp, now: Time) {
        let has_leader = self.pong().is_some_and(Pong::has_leader);
        let next_lane = |waiting: &Waiting<T>, calls: &InFlight<T>| {
            waiting.next_lane(has_leader, |lane| calls.has_room(lane))
        };
        while (self.calls.has_cancels() || next_lane(waiting, &self.calls).is_some())
            && self.link.has_room()
        {
            let mut message = vec![MessageKind::Calls as u8];
            put_varint(&mut message, self.next_message);
            self.calls.put_cancels(&mut message);
            while message.len() < BATCH_BYTES.get()
                && let Some(lane) = next_lane(waiting, &self.calls)
                && let Some(call) = waiting.pop(lane)
            {
                self.calls.put((lane, call), stamp, &mut message, now);
            }
            self.link.send_ordered(message, now);
            self.next_message += 1;
        }
    }

    /// Sends what is due, and returns when to call it next.
    pub(super) fn flush(&mut self, network: &mut impl Network, need: Need, now: Time) -> Time {
        let interval_us = |it: &NodeConnection<T>| {
            ping_interval_us(need, it.silent_since.map(|_| it.overdue_us(now)))
        };
        if self.pinged_at.is_none_or(|at| now.since(at) >= interval_us(self)) {
            self.pinged_at = Some(now);
            self.silent_since.get_or_insert(now);
            self.link.send_unordered(&[MessageKind::Ping as u8], now);
        }
        self.link.flush(network, now);
        self.pinged_at.unwrap_or(now).plus(interval_us(self)).min(self.link.deadline())
    }

    /// Lets the node forget this client, and returns the unanswered calls.
    pub(super) fn close(mut self, network: &mut impl Network, now: Time) -> Vec<Box<OpenCall<T>>> {
        self.link.send_unordered(&[MessageKind::Close as u8], now);
        self.link.flush(network, now);
        self.calls.withdraw(|_| true)
    }
}
