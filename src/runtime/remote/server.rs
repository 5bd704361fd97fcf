//! The thread of a node that accepts remote clients, and limits their number and their memory.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};

use crate::api::callback_guard;
use crate::api::config::Config;
use crate::api::error::Error;
use crate::api::status::Role;
use crate::runtime::access::NodeAccess;
use crate::runtime::clock::Moment;
use crate::runtime::mailbox::Mailbox;
use crate::runtime::os_random::random_nonzero;
use crate::runtime::udp::DatagramSocket;
use crate::transport::frame::peek_header;
use crate::types::ids::{NodeId, NodeInstance, Time};

use super::link::{Identity, Link, LinkSettings};
use super::session::{ServerInput, Session};
use super::wire::{Handshake, Pong, Standing};

/// Maximum number of connected clients.
const MAX_CLIENTS: usize = 1_024;
/// Maximum size of the messages that are stored for all clients together, in bytes. Above it, the
/// client with the most is disconnected.
const MAX_STORED_BYTES: usize = 256 << 20;
/// A cookie is valid in the period of this length in which it was sent, and in the next one. In
/// microseconds.
const COOKIE_PERIOD_US: u64 = 5_000_000;
/// Time for which all clients get the same pong, in microseconds.
const PONG_AGE_US: u64 = 10_000;
/// Maximum number of inputs between two flushes.
const MAX_INPUTS: usize = 1_024;

pub(super) struct Server {
    mailbox: Arc<Mailbox>,
    config: Config,
    link: LinkSettings,
    socket: DatagramSocket,
    wakeups: Sender<ServerInput>,
    /// Answers the hellos.
    listener: Identity,
    cookie_hasher: RandomState,
    /// Part of each cookie, because forked processes have the same keys in `RandomState`.
    cookie_key: u64,
    /// By the node id of their own instances.
    sessions: BTreeMap<NodeId, Session>,
    /// The encoded pong, and when it was created.
    pong: Option<(Time, Vec<u8>)>,
}

impl Server {
    pub(super) fn new(
        mailbox: Arc<Mailbox>,
        config: Config,
        link: LinkSettings,
        socket: DatagramSocket,
        wakeups: Sender<ServerInput>,
    ) -> Result<Server, Error> {
        let listener = Identity::new(&link)?;
        let cookie_key = random_nonzero()?;
        let (cookie_hasher, sessions, pong) = Default::default();
        Ok(Server {
            mailbox,
            config,
            link,
            socket,
            wakeups,
            listener,
            cookie_hasher,
            cookie_key,
            sessions,
            pong,
        })
    }

    /// Serves the clients until `Stop` arrives. Calls `on_taken` with the length of each datagram.
    pub(super) fn run(mut self, inputs: &Receiver<ServerInput>, on_taken: impl Fn(usize)) {
        // This thread decodes commands with the code of the user.
        let _guard = callback_guard::enter();
        let started_at = Moment::now();
        loop {
            let deadline = self.sessions.values().map(Session::deadline).min();
            let first = match deadline.map(|at| at.since(started_at.elapsed())) {
                Some(wait_us) => inputs.recv_timeout(Duration::from_micros(wait_us)).ok(),
                None => inputs.recv().ok(),
            };
            let now = started_at.elapsed();
            for input in first.into_iter().chain(inputs.try_iter().take(MAX_INPUTS)) {
                match input {
                    ServerInput::Datagram(mut bytes, from) => {
                        on_taken(bytes.len());
                        self.on_datagram(&mut bytes, from, now);
                    }
                    ServerInput::Answered(id, number) => {
                        let node = NodeAccess { mailbox: &self.mailbox, config: &self.config };
                        self.sessions.entry(id).and_modify(|it| it.poll(number, node));
                    }
                    ServerInput::Stop => {
                        self.sessions.values_mut().for_each(Session::close);
                        return self.flush(now);
                    }
                }
            }
            self.flush(now);
        }
    }

    fn on_datagram(&mut self, datagram: &mut [u8], from: SocketAddr, now: Time) {
        let Some(header) = peek_header(datagram) else { return };
        if header.to == NodeInstance::ANYONE {
            if let Some((client, Handshake::Hello { cookie, cluster_name })) =
                self.listener.open(datagram)
                && let Some(answer) = self.on_hello((from, client), cookie, &cluster_name, now)
            {
                self.listener.send(&self.socket, (from, client), &answer);
            }
        } else if let Some(session) = self.sessions.get_mut(&header.to.node_id) {
            let node = NodeAccess { mailbox: &self.mailbox, config: &self.config };
            if session.on_datagram(datagram, from, now) {
                self.pong.take_if(|(at, _)| now.since(*at) > PONG_AGE_US);
                let (_, pong) = self.pong.get_or_insert_with(|| (now, pong_of(node).encode()));
                session.link.send_unordered(pong, now);
            }
        }
    }

    /// A client gets a session only after it has returned the cookie for its address.
    fn on_hello(
        &mut self,
        client: (SocketAddr, NodeInstance),
        cookie: u64,
        cluster_name: &str,
        now: Time,
    ) -> Option<Handshake> {
        let period = now.0 / COOKIE_PERIOD_US;
        let cookies = [period, period.wrapping_sub(1)]
            .map(|it| self.cookie_hasher.hash_one((self.cookie_key, client, it)));
        if !cookies.contains(&cookie) {
            return Some(Handshake::Challenge { cookie: cookies[0] });
        }
        if cluster_name != self.config.settings().cluster_name.as_deref().unwrap_or_default() {
            return Some(Handshake::OtherCluster);
        }
        let is_known = |session: &&Session| (session.link.address, session.link.peer()) == client;
        if let Some(session) = self.sessions.values().find(is_known) {
            return Some(Handshake::Welcome(session.instance));
        }
        if self.sessions.len() >= MAX_CLIENTS {
            return Some(Handshake::TooManyClients);
        }
        let identity = Identity::new(&self.link).ok()?;
        let instance = identity.instance;
        let link = Link::new(identity, client, &self.link);
        self.sessions.insert(instance.node_id, Session::new(instance, link, &self.wakeups, now));
        Some(Handshake::Welcome(instance))
    }

    fn flush(&mut self, now: Time) {
        while self.sessions.values().map(Session::stored_bytes).sum::<usize>() > MAX_STORED_BYTES
            && let Some(largest) = self.sessions.values_mut().max_by_key(|it| it.stored_bytes())
        {
            largest.close();
        }
        let node = NodeAccess { mailbox: &self.mailbox, config: &self.config };
        self.sessions.retain(|_, session| session.flush(&mut self.socket, node, now));
    }
}

fn pong_of(node: NodeAccess<'_>) -> Pong {
    let status = node.status();
    let standing = match status.role {
        Role::Leader => Standing::Leader,
        Role::Removed | Role::Stopped => Standing::Removed,
        _ if status.leader.is_some() => Standing::WithLeader,
        _ => Standing::WithoutLeader,
    };
    // A node that is far behind knows more than its own log shows.
    let commit_index = status.commit_index.max(status.applied_index + status.unapplied_commits);
    let voters = status.members.into_iter().filter(|member| member.is_voter());
    let voters = voters.map(|voter| (voter.name, voter.address)).collect();
    Pong { standing, term: status.term, commit_index, voters, feature_level: status.feature_level }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::client::Request;
    use crate::runtime::remote::wire::{self, Call};
    use crate::runtime::{testing, udp};

    /// Returns a server of a node that does not run, and the socket of its clients.
    fn server() -> (Server, udp::BoundSocket) {
        let bind = || udp::bind(([127, 0, 0, 1], 0).into(), 1 << 20).expect("a socket");
        let (own, clients) = (bind(), bind());
        let config = Config::new([("a", own.address)]).expect("a config");
        let (link, wakeups) =
            (LinkSettings::new(&config, None, &own), crossbeam_channel::unbounded().0);
        let server = Server::new(testing::mailbox(), config, link, own.socket, wakeups);
        (server.expect("a server"), clients)
    }

    /// Performs the handshake for a new client. Returns the last answer.
    fn greet(server: &mut Server, address: SocketAddr) -> (Identity, Option<Handshake>) {
        let identity = Identity::new(&server.link).expect("random numbers");
        let client = (address, identity.instance);
        let Some(Handshake::Challenge { cookie }) = server.on_hello(client, 0, "", Time(0)) else {
            panic!("no challenge");
        };
        let elsewhere = (([127, 0, 0, 1], 1).into(), identity.instance);
        for (client, now) in [(elsewhere, 0), (client, 2 * COOKIE_PERIOD_US)] {
            let answer = server.on_hello(client, cookie, "", Time(now));
            assert!(matches!(answer, Some(Handshake::Challenge { .. })), "{answer:?}");
        }
        (identity, server.on_hello(client, cookie, "", Time(0)))
    }

    #[test]
    fn clients_need_their_cookie_and_are_limited_in_number_and_idle_time() {
        let (mut server, clients) = server();
        (0..MAX_CLIENTS).for_each(|_| drop(greet(&mut server, clients.address)));
        assert_eq!(greet(&mut server, clients.address).1, Some(Handshake::TooManyClients));
        server.flush(Time(9_000_000));
        assert_eq!(server.sessions.len(), MAX_CLIENTS);
        server.flush(Time(10_000_000));
        assert_eq!(server.sessions.len(), 0);
    }

    /// Each client sends only the start of a long message.
    #[test]
    fn incomplete_messages_of_many_clients_take_limited_memory() {
        let (mut server, mut clients) = server();
        let request = Request::bytes(vec![0; 16 << 20]).id("a");
        let mut message = Vec::new();
        wire::put_call(&Call::Request(request), &mut message);
        for _ in 0..20 {
            let (identity, Some(Handshake::Welcome(session))) = greet(&mut server, clients.address)
            else {
                panic!("no welcome");
            };
            let mut link = Link::new(identity, (clients.address, session), &server.link);
            link.send_ordered(message.clone(), Time(0));
            link.flush(&mut clients.socket, Time(0));
            let mut pass =
                |bytes: &mut [u8], _: &_| server.on_datagram(bytes, clients.address, Time(0));
            while clients.socket.receive(&mut pass).expect("a working socket") {}
            server.flush(Time(0));
        }
        let bytes: usize = server.sessions.values().map(Session::stored_bytes).sum();
        assert!((MAX_STORED_BYTES / 2..=MAX_STORED_BYTES).contains(&bytes), "{bytes}");
    }
}
