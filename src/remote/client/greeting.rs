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
}

impl Greeting {
    pub(super) fn new(identity: Identity, address: SocketAddr) -> Greeting {
        Greeting { identity, address, cookie: 0, sent_at: None }
    }

    pub(super) fn instance(&self) -> NodeInstance {
        self.identity.instance
    }

    pub(super) fn is_challenged(&self) -> bool {
        self.cookie != 0
    }

    /// Returns the message in a datagram, unless it repeats the last challenge.
    pub(super) fn on_datagram(&mut self, datagram: &mut [u8]) -> Option<Handshake> {
        let (_, message) = self.identity.open(datagram)?;
        match message {
            Handshake::Challenge { cookie } if cookie == self.cookie => return None,
            Handshake::Challenge { cookie } => (self.cookie, self.sent_at) = (cookie, None),
            _ => {}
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
        let round_trip_us = self.sent_at.map_or(0, |(first, _)| now.since(first));
        let instance = self.identity.instance;
        let link = Link::new(self.identity, (self.address, session), settings);
        NodeConnection::new(instance, link, round_trip_us, now)
    }

    /// Sends a hello if it is due, and returns when to call it next.
    pub(super) fn flush(
        &mut self,
        network: &mut impl Network,
        cluster_name: &str,
        interval_us: u64,
        now: Time,
    ) -> Time {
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
