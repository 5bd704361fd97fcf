//! The client's side of the connection to one node: the handshake, the pings that show whether the
//! node still answers, and the messages with calls and results.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::api::client::RequestResult;
use crate::remote::link::{Identity, Link, LinkSettings, Network};
use crate::remote::wire::{self, BATCH_BYTES, Handshake, MessageKind, Pong};
use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::ids::{NodeInstance, Time};

use super::calls::{OpenCall, Stamp, Waiting};
use super::in_flight::InFlight;

/// Interval of the hellos and pings while the client needs the node, in microseconds.
pub(super) const PING_US: u64 = 100_000;
/// Their interval at other times, in microseconds.
const IDLE_PING_US: u64 = 1_000_000;

/// Why a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Contains the rest of a sentence about the node.
    Refused(&'static str),
    Lost(&'static str),
}

enum Stage {
    Greeting { identity: Identity, cookie: u64 },
    Open(Box<Link>),
    Ended(End),
}

pub(super) struct Connection<T> {
    /// Identifies the connection in all datagrams of the node.
    pub(super) instance: NodeInstance,
    pub(super) address: SocketAddr,
    pub(super) calls: InFlight<T>,
    stage: Stage,
    /// The last pong, and when it has arrived.
    pong: Option<(Time, Pong)>,
    /// When the last hello or ping was sent.
    pinged_at: Option<Time>,
    /// When the oldest hello or ping was sent after which nothing has arrived.
    silent_since: Option<Time>,
    /// The shortest time between the first message of a step of the handshake and its answer. A loss
    /// makes one of them longer. In microseconds.
    round_trip_us: Option<u64>,
    next_message: u64,
}

impl<T> Connection<T> {
    pub(super) fn new(identity: Identity, address: SocketAddr) -> Connection<T> {
        Connection {
            instance: identity.instance,
            address,
            calls: InFlight::new(),
            stage: Stage::Greeting { identity, cookie: 0 },
            pong: None,
            pinged_at: None,
            silent_since: None,
            round_trip_us: None,
            next_message: 0,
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

    pub(super) fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Open(_))
    }

    /// Returns whether the node has answered a hello, but has not accepted the client yet.
    pub(super) fn is_challenged(&self) -> bool {
        matches!(self.stage, Stage::Greeting { cookie: 1.., .. })
    }

    /// Returns the round trip time in microseconds, once the handshake is complete.
    pub(super) fn round_trip_us(&self) -> Option<u64> {
        self.round_trip_us.filter(|_| self.is_open())
    }

    /// Returns by how many microseconds an answer is overdue.
    pub(super) fn overdue_us(&self, now: Time) -> u64 {
        let silent_us = self.silent_since.map_or(0, |at| now.since(at));
        silent_us.saturating_sub(self.round_trip_us().unwrap_or(0))
    }

    /// Processes a datagram, and passes each call that it answers to `on_result`. Returns whether it
    /// is from the node.
    pub(super) fn on_datagram(
        &mut self,
        datagram: &mut [u8],
        settings: &LinkSettings,
        mut on_result: impl FnMut(Box<OpenCall<T>>, RequestResult),
        now: Time,
    ) -> bool {
        let Stage::Open(link) = &mut self.stage else {
            return self.on_handshake(datagram, settings, now);
        };
        let Some(messages) = link.receive(datagram, now) else { return false };
        if self.next_message == 0 && self.pong.is_none() {
            self.measure_round_trip(now);
        }
        self.silent_since = None;
        for message in messages {
            if self.on_message(&message, &mut on_result, now).is_err() {
                self.stage = Stage::Ended(End::Lost("has sent an invalid message"));
            }
        }
        true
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
            MessageKind::Pong => self.pong = Some((now, Pong::decode(from)?)),
            MessageKind::Close => self.stage = Stage::Ended(End::Lost("has closed the connection")),
            _ => return Err(DecodeError::Kind),
        }
        Ok(())
    }

    fn on_handshake(&mut self, datagram: &mut [u8], settings: &LinkSettings, now: Time) -> bool {
        let Stage::Greeting { identity, cookie } = &mut self.stage else { return false };
        let refused = |reason| Stage::Ended(End::Refused(reason));
        match identity.open(datagram).map(|(_, message)| message) {
            Some(Handshake::Challenge { cookie: new }) if new != *cookie => *cookie = new,
            Some(Handshake::Welcome(session)) => {
                if let Stage::Greeting { identity, .. } =
                    std::mem::replace(&mut self.stage, refused(""))
                {
                    let link = Link::new(identity, (self.address, session), settings);
                    self.stage = Stage::Open(Box::new(link));
                }
                self.measure_round_trip(now);
            }
            Some(Handshake::OtherCluster) => {
                self.stage = refused("has another value for the key cluster");
            }
            Some(Handshake::TooManyClients) => {
                self.stage = refused("has too many clients (the limit is 1024)");
            }
            _ => return false,
        }
        (self.pinged_at, self.silent_since) = (None, None);
        true
    }

    fn measure_round_trip(&mut self, now: Time) {
        let sample = self.silent_since.map(|at| now.since(at));
        self.round_trip_us = self.round_trip_us.into_iter().chain(sample).min();
    }

    /// Processes the timeouts, and returns whether the connection has ended. A handshake has no
    /// timeout, because the round trip time is not known yet.
    pub(super) fn update(&mut self, max_silence_us: u64, now: Time) -> Option<End> {
        match &mut self.stage {
            Stage::Ended(end) => return Some(*end),
            Stage::Open(link) => link.update(now),
            Stage::Greeting { .. } => return None,
        }
        if self.overdue_us(now) > max_silence_us {
            return Some(End::Lost("does not answer"));
        }
        // Without cancellations, only a new connection frees the room of the dropped watches.
        (self.calls.is_clogged() && !self.can_cancel())
            .then_some(End::Lost("cannot cancel watches"))
    }

    fn can_cancel(&self) -> bool {
        self.pong().is_some_and(|pong| pong.details.is_some())
    }

    /// Sends cancellations and waiting calls, as far as there is room. The link takes only as much as
    /// it can send now, so a later urgent call need not wait for the others.
    pub(super) fn send_calls(&mut self, waiting: &mut Waiting<T>, stamp: Stamp, now: Time) {
        let (can_cancel, has_leader) =
            (self.can_cancel(), self.pong().is_some_and(Pong::has_leader));
        let Stage::Open(link) = &mut self.stage else { return };
        let next_lane = |waiting: &Waiting<T>, calls: &InFlight<T>| {
            waiting.next_lane(has_leader, |lane| calls.has_room(lane))
        };
        while (can_cancel && self.calls.has_cancels() || next_lane(waiting, &self.calls).is_some())
            && link.has_room()
        {
            let mut message = vec![MessageKind::Calls as u8];
            put_varint(&mut message, self.next_message);
            if can_cancel {
                self.calls.put_cancels(&mut message);
            }
            while message.len() < BATCH_BYTES.get()
                && let Some(lane) = next_lane(waiting, &self.calls)
                && let Some(call) = waiting.pop(lane)
            {
                self.calls.put((lane, call), stamp, &mut message, now);
            }
            link.send_ordered(message, now);
            self.next_message += 1;
        }
    }

    /// Sends what is due, and returns when to call it next.
    pub(super) fn flush(
        &mut self,
        network: &mut impl Network,
        cluster_name: &str,
        is_needed: bool,
        now: Time,
    ) -> Time {
        let interval_us = |connection: &Connection<T>| {
            let is_new = connection.overdue_us(now) < IDLE_PING_US;
            let is_waiting = connection.silent_since.is_some() && (is_new || connection.is_open());
            match (is_needed, is_waiting) {
                (true, _) => PING_US,
                // Otherwise the pings of many idle clients could keep a late node from catching up.
                (false, true) => (connection.overdue_us(now) / 2).clamp(PING_US, IDLE_PING_US),
                (false, false) => IDLE_PING_US,
            }
        };
        let is_due = self.pinged_at.is_none_or(|at| now.since(at) >= interval_us(self));
        if is_due {
            self.pinged_at = Some(now);
            self.silent_since.get_or_insert(now);
        }
        let ping_at = self.pinged_at.unwrap_or(now).plus(interval_us(self));
        match &mut self.stage {
            Stage::Greeting { identity, cookie } if is_due => {
                let cluster_name = cluster_name.to_string();
                let hello = Handshake::Hello { cookie: *cookie, cluster_name };
                identity.send(network, (self.address, NodeInstance::ANYONE), &hello);
            }
            Stage::Open(link) => {
                if is_due {
                    link.send_unordered(&[MessageKind::Ping as u8], now);
                }
                link.flush(network, now);
                return ping_at.min(link.deadline());
            }
            Stage::Greeting { .. } | Stage::Ended(_) => {}
        }
        ping_at
    }

    /// Lets the node forget this client, and returns the unanswered calls.
    pub(super) fn close(mut self, network: &mut impl Network, now: Time) -> Vec<Box<OpenCall<T>>> {
        if let Stage::Open(mut link) = self.stage {
            link.send_unordered(&[MessageKind::Close as u8], now);
            link.flush(network, now);
        }
        self.calls.withdraw(|_| true)
    }
}
