//! The client's side of the handshake with one socket address. It has no timeout, because the round
//! trip time is not known yet.

use std::net::SocketAddr;

use crate::remote::link::{Identity, Link, LinkSettings, Network};
use crate::remote::wire::Handshake;
use crate::types::ids::{NodeInstance, Time};

use super::connection::NodeConnection;

pub(super) struct Greeting {
    identity: Identity,
    pub(super) address: SocketAddr,
    /// 0 until the node has sent one.
    cookie: u64,
    /// When the first and the last hello with this cookie were sent.
    sent_at: Option<(Time, Time)>,
    /// The shortest time from such a first hello to its answer, in microseconds.
    round_trip_us: u64,
    /// The instance that has answered. It is new after each start of the node.
    pub(super) listener: Option<NodeInstance>,
    /// No hello is sent before this time.
    pub(super) paused_until: Time,
}

impl Greeting {
    pub(super) fn new(identity: Identity, address: SocketAddr) -> Greeting {
        Greeting {
            identity,
            address,
            cookie: 0,
            sent_at: None,
            round_trip_us: u64::MAX,
            listener: None,
            paused_until: Time(0),
        }
    }

    pub(super) fn instance(&self) -> NodeInstance {
        self.identity.instance
    }

    pub(super) fn is_challenged(&self) -> bool {
        self.cookie != 0
    }

    /// Returns the message in a datagram, unless it repeats the last challenge.
    pub(super) fn on_datagram(&mut self, datagram: &mut [u8], now: Time) -> Option<Handshake> {
        let (listener, message) = self.identity.open(datagram)?;
        self.listener = Some(listener);
        if matches!(message, Handshake::Challenge { cookie } if cookie == self.cookie) {
            return None;
        }
        if let Some((first, _)) = self.sent_at {
            self.round_trip_us = self.round_trip_us.min(now.since(first));
        }
        if let Handshake::Challenge { cookie } = message {
            (self.cookie, self.sent_at) = (cookie, None);
        }
        Some(message)
    }

    /// Continues with the session from a welcome.
    pub(super) fn open<T>(
        self,
        session: NodeInstance,
        settings: &LinkSettings,
        now: Time,
    ) -> NodeConnection<T> {
        let instance = self.identity.instance;
        let link = Link::new(self.identity, (self.address, session), settings);
        NodeConnection::new(instance, link, self.round_trip_us, now)
    }

    /// Sends a hello if it is due, and returns when to call it next.
    pub(super) fn flush(
        &mut self,
        network: &mut impl Network,
        cluster_name: &str,
        interval_us: u64,
        now: Time,
    ) -> Time {
        if now < self.paused_until {
            return self.paused_until;
        }
        if let Some((_, last)) = self.sent_at.filter(|(_, last)| now.since(*last) < interval_us) {
            return last.plus(interval_us);
        }
        self.sent_at = Some((self.sent_at.map_or(now, |(first, _)| first), now));
        let hello =
            Handshake::Hello { cookie: self.cookie, cluster_name: cluster_name.to_string() };
        self.identity.send(network, (self.address, NodeInstance::ANYONE), &hello);
        now.plus(interval_us)
    }
}
