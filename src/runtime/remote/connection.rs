//! The client's side of the connection to one node: the handshake, and the pings that show whether
//! the node still answers.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::runtime::udp::DatagramSocket;
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::ids::{NodeInstance, Time};

use super::link::{Identity, Link, LinkSettings};
use super::wire::{self, Handshake, MAX_IN_FLIGHT, Pong};

/// Interval of the hellos, and of the pings while the client has work, in microseconds.
pub(super) const PING_US: u64 = 100_000;
/// Interval of the pings of an idle client, in microseconds.
const IDLE_PING_US: u64 = 1_000_000;

enum Stage {
    Greeting {
        identity: Identity,
        cookie: u64,
    },
    Open(Box<Link>),
    /// Contains the reason.
    Closed(&'static str),
}

pub(super) struct Connection {
    /// Identifies the connection in all datagrams of the node.
    pub(super) instance: NodeInstance,
    address: SocketAddr,
    stage: Stage,
    /// The last pong, and when it has arrived.
    pub(super) pong: Option<(Time, Pong)>,
    /// When the last hello or ping was sent.
    pinged_at: Option<Time>,
    /// When the oldest hello or ping was sent after which nothing has arrived.
    silent_since: Option<Time>,
    next_message: u64,
    /// Number of calls without a result.
    pub(super) in_flight: usize,
}

impl Connection {
    pub(super) fn new(identity: Identity, address: SocketAddr) -> Connection {
        Connection {
            instance: identity.instance,
            address,
            stage: Stage::Greeting { identity, cookie: 0 },
            pong: None,
            pinged_at: None,
            silent_since: None,
            next_message: 0,
            in_flight: 0,
        }
    }

    /// Processes a datagram, and returns the messages with results.
    pub(super) fn on_datagram(
        &mut self,
        datagram: &mut [u8],
        settings: &LinkSettings,
        now: Time,
    ) -> Vec<Bytes> {
        let Stage::Open(link) = &mut self.stage else {
            self.on_handshake(datagram, settings);
            return Vec::new();
        };
        let Some(mut messages) = link.receive(datagram, now) else { return Vec::new() };
        self.silent_since = None;
        messages.retain(|message| {
            match message.split_first() {
                Some((&wire::RESULTS, _)) => return true,
                Some((&wire::PONG, pong)) => {
                    self.pong = Pong::decode(&mut Reader::over(pong)).ok().map(|pong| (now, pong));
                }
                _ => self.stage = Stage::Closed("has closed the connection"),
            }
            false
        });
        messages
    }

    fn on_handshake(&mut self, datagram: &mut [u8], settings: &LinkSettings) {
        let Stage::Greeting { identity, cookie } = &mut self.stage else { return };
        match identity.open(datagram).map(|(_, message)| message) {
            Some(Handshake::Challenge { cookie: new }) if new != *cookie => *cookie = new,
            Some(Handshake::Welcome(session)) => {
                if let Stage::Greeting { identity, .. } =
                    std::mem::replace(&mut self.stage, Stage::Closed(""))
                {
                    self.stage = Stage::Open(Box::new(Link::new(
                        identity,
                        (self.address, session),
                        settings,
                    )));
                }
            }
            Some(Handshake::OtherCluster) => {
                self.stage = Stage::Closed("has another value for the key cluster");
            }
            Some(Handshake::TooManyClients) => self.stage = Stage::Closed("has too many clients"),
            _ => return,
        }
        (self.pinged_at, self.silent_since) = (None, None);
    }

    /// Processes the timeouts. Returns the reason if the connection has ended.
    pub(super) fn update(&mut self, max_silence_us: u64, now: Time) -> Option<&'static str> {
        match &mut self.stage {
            Stage::Closed(reason) => return Some(reason),
            Stage::Open(link) => link.update(now),
            Stage::Greeting { .. } => {}
        }
        self.silent_since.filter(|at| now.since(*at) > max_silence_us).map(|_| "does not answer")
    }

    /// Returns whether `send_calls` accepts a message with at least one call.
    pub(super) fn has_room(&self) -> bool {
        self.in_flight < MAX_IN_FLIGHT && matches!(&self.stage, Stage::Open(it) if it.has_room())
    }

    /// Returns the start of the next message with calls.
    pub(super) fn start_calls(&self) -> Vec<u8> {
        let mut message = vec![wire::CALLS];
        put_varint(&mut message, self.next_message);
        message
    }

    pub(super) fn send_calls(&mut self, message: Vec<u8>, now: Time) {
        if let Stage::Open(link) = &mut self.stage {
            link.send_ordered(message, now);
            self.next_message += 1;
        }
    }

    /// Sends what is due, and returns when to call it next.
    pub(super) fn flush(
        &mut self,
        socket: &mut DatagramSocket,
        cluster_name: &str,
        is_busy: bool,
        now: Time,
    ) -> Time {
        let is_urgent = is_busy || self.silent_since.is_some();
        let interval_us = if is_urgent { PING_US } else { IDLE_PING_US };
        let is_due = self.pinged_at.is_none_or(|at| now.since(at) >= interval_us);
        if is_due {
            self.pinged_at = Some(now);
            self.silent_since.get_or_insert(now);
        }
        let ping_at =
            self.pinged_at.unwrap_or(now).plus(if is_due { PING_US } else { interval_us });
        match &mut self.stage {
            Stage::Greeting { identity, cookie } if is_due => {
                let cluster_name = cluster_name.to_string();
                let hello = Handshake::Hello { cookie: *cookie, cluster_name };
                identity.send(socket, (self.address, NodeInstance::ANYONE), &hello);
            }
            Stage::Open(link) => {
                if is_due {
                    link.send_unordered(&[wire::PING], now);
                }
                link.flush(socket, now);
                return ping_at.min(link.deadline());
            }
            Stage::Greeting { .. } | Stage::Closed(_) => {}
        }
        ping_at
    }

    /// Tells the node that it can forget this client.
    pub(super) fn close(self, socket: &mut DatagramSocket, now: Time) {
        if let Stage::Open(mut link) = self.stage {
            link.send_unordered(&[wire::CLOSE], now);
            link.flush(socket, now);
        }
    }
}
