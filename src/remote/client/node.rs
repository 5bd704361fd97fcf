//! One address at which the client expects a node, and the attempts to connect to it.
//!
//! If a node falls silent, its connection is *suspended*: the client greets the node again, but continues to
//! ping, and moves its calls only if another node answers. After a short outage, the first pong resumes the
//! connection. New handshakes and repeated calls of hundreds of clients would delay the renewals of their locks.

use std::fmt;
use std::net::SocketAddr;

use crate::remote::link::{Identity, LinkSettings, Network};
use crate::remote::wire::{Handshake, MAX_CLIENTS, Pong, Refusal};
use crate::types::ids::{NodeInstance, Time};
use crate::types::membership::address::NodeAddress;

use super::calls::{OpenCall, Waiting};
use super::connection::{Need, NodeConnection, PING_US, SILENCE, ping_interval_us};
use super::greeting::Greeting;

/// Time after which a node is asked again that has refused the client, or whose name has no address.
/// In microseconds.
const REFUSAL_PAUSE_US: u64 = 5 * PING_US;
/// Time after which a name is resolved again whose addresses do not answer, in microseconds.
const RESOLVE_US: u64 = 10 * PING_US;
/// Time for which the client stays with a node that has no leader and may be the wrong one, in
/// microseconds.
const MAX_DOUBT_US: u64 = 3_000_000;
/// Time that a ping gets to resume a suspended connection before the next hello, in microseconds. A hello costs
/// the node much more.
const RESUME_US: u64 = 5 * PING_US;
/// Maximum number of socket addresses of one name. The client greets all of them at once.
const MAX_GREETINGS: usize = 16;

pub(super) struct Node<T> {
    pub(super) address: NodeAddress,
    /// Its name according to the file or the cluster, or else to its first answer.
    pub(super) expected_name: Option<String>,
    /// Whether the address is in the client's file, and whether it belongs to a voter there.
    pub(super) is_configured: bool,
    pub(super) is_configured_voter: bool,
    pub(super) connection: Option<NodeConnection<T>>,
    /// The waiting calls that only this node can answer.
    pub(super) calls: Waiting<T>,
    /// When a call last named this node, and when `calls` last stopped being empty.
    pub(super) called_at: Option<Time>,
    pub(super) waiting_since: Time,
    search: Search,
    /// `Greeting::listener` of the last connection.
    listener: Option<NodeInstance>,
    /// A suspended connection that a new one has replaced, until `update` returns its calls.
    replaced: Option<NodeConnection<T>>,
    /// See `may_have_moved`.
    doubted_since: Option<Time>,
}

/// The attempts since the last connection.
#[derive(Default)]
struct Search {
    greetings: Vec<Greeting>,
    is_resolving: bool,
    resolve_at: Time,
    /// When the search has started, or the node has last answered.
    silent_since: Option<Time>,
    /// The rest of a sentence about the last refusal, or about the end of the last connection.
    refusal: Option<String>,
    loss: Option<&'static str>,
}

impl<T> Node<T> {
    pub(super) fn new(address: NodeAddress) -> Node<T> {
        Node {
            address,
            expected_name: None,
            is_configured: false,
            is_configured_voter: false,
            connection: None,
            calls: Waiting::default(),
            called_at: None,
            waiting_since: Time(0),
            search: Search::default(),
            listener: None,
            replaced: None,
            doubted_since: None,
        }
    }

    pub(super) fn pong(&self) -> Option<&Pong> {
        self.connection.as_ref()?.pong()
    }

    /// Returns whether it has a connection that is not suspended.
    pub(super) fn is_connected(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| !connection.is_suspended)
    }

    /// Returns the name in its pong, or else the expected one.
    pub(super) fn name(&self) -> Option<&str> {
        self.pong().map(|pong| pong.name.as_str()).or(self.expected_name.as_deref())
    }

    /// Returns whether the node has refused the client, or has not answered any hello for this time.
    pub(super) fn is_unreachable(&self, patience_us: u64, now: Time) -> bool {
        self.search.refusal.is_some()
            || self.search.silent_since.is_some_and(|at| now.since(at) > patience_us)
    }

    /// Returns whether the node has given no sign of life, so that its secret may be another one.
    pub(super) fn is_silent(&self) -> bool {
        !self.is_connected()
            && self.search.refusal.is_none()
            && !self.search.greetings.iter().any(Greeting::is_challenged)
    }

    /// Explains why a call for this node has no result.
    pub(super) fn problem(&self) -> String {
        let Search { refusal, loss, greetings, .. } = &self.search;
        match (self.pong(), refusal, loss) {
            (Some(pong), ..) if pong.has_leader() => format!("{self} has not answered in time"),
            (Some(pong), ..) if pong.cluster.is_none() => format!(
                "{self} has no leader and no log. `kontiki status` shows whether it waits for other \
                 nodes, or for `kontiki bootstrap`"
            ),
            (Some(_), ..) => format!("{self} has no leader"),
            (_, Some(refusal), _) => format!("{self} {refusal}"),
            _ if !self.is_silent() => format!("{self} has only begun to answer"),
            (.., Some(loss)) if greetings.is_empty() => format!("{self} {loss}"),
            _ if self.name().is_some() => format!("{self} does not answer at {}", self.address),
            _ => format!("{self} does not answer"),
        }
    }

    /// Processes a datagram if it belongs to a handshake with this node. Returns whether it is a
    /// refusal because of too many clients.
    pub(super) fn on_handshake(
        &mut self,
        (datagram, to): (&mut [u8], NodeInstance),
        settings: &LinkSettings,
        now: Time,
    ) -> bool {
        let greetings = &mut self.search.greetings;
        let Some(position) = greetings.iter().position(|it| it.instance() == to) else {
            return false;
        };
        match greetings[position].on_datagram(datagram, now) {
            Some(Handshake::Challenge { .. }) => {
                self.search.silent_since = Some(now);
                // The node is back. Unless it has restarted, a ping should resume the session.
                let has_restarted = greetings[position].listener != self.listener;
                if let Some(suspended) = self.connection.as_mut().filter(|_| !has_restarted) {
                    suspended.forget_pong();
                    greetings[position].paused_until =
                        now.plus(suspended.round_trip_us + RESUME_US);
                }
            }
            Some(Handshake::Welcome(session)) => {
                self.listener = greetings[position].listener;
                let opened = greetings.remove(position).open(session, settings, now);
                self.replaced = self.connection.replace(opened);
                self.stop_search();
            }
            Some(Handshake::Refused(refusal)) => {
                greetings.remove(position);
                let reason = match refusal {
                    Refusal::OtherCluster => "has another value for the key cluster".to_string(),
                    Refusal::TooManyClients => {
                        format!("has too many clients (the limit is {MAX_CLIENTS})")
                    }
                };
                self.on_refused(reason, now);
                return refusal == Refusal::TooManyClients;
            }
            Some(Handshake::Hello { .. }) | None => {}
        }
        false
    }

    fn on_refused(&mut self, reason: String, now: Time) {
        (self.search.refusal, self.search.resolve_at) = (Some(reason), now.plus(REFUSAL_PAUSE_US));
    }

    /// Returns whether the last attempt has just ended with a refusal.
    pub(super) fn has_refused(&self, since: Time) -> bool {
        let Search { refusal, greetings, is_resolving, resolve_at, .. } = &self.search;
        refusal.is_some()
            && greetings.is_empty()
            && !is_resolving
            && *resolve_at >= since.plus(REFUSAL_PAUSE_US)
    }

    /// Returns whether to resolve the name again. Its former address can belong to another node. If
    /// that one has no leader, its answers would keep the client from the cluster.
    fn may_have_moved(&mut self, now: Time) -> bool {
        let is_doubtful =
            |pong: &Pong| !pong.has_leader() && Some(&pong.name) != self.expected_name.as_ref();
        if self.address.socket_addr().is_some() || !self.pong().is_some_and(is_doubtful) {
            self.doubted_since = None;
            return false;
        }
        now.since(*self.doubted_since.get_or_insert(now)) > MAX_DOUBT_US
            && self.connection.iter().flat_map(|it| it.calls.iter()).all(OpenCall::can_move)
    }

    /// Processes the timeouts of the connection. Returns the unanswered calls that it has lost.
    pub(super) fn update(
        &mut self,
        network: &mut impl Network,
        max_silence_us: u64,
        now: Time,
    ) -> Option<Vec<Box<OpenCall<T>>>> {
        if self.expected_name.is_none() {
            self.expected_name = self.name().map(str::to_string);
        }
        if let Some(replaced) = self.replaced.take() {
            return Some(replaced.close(network, now));
        }
        let loss = self.connection.as_mut()?.update(max_silence_us, now);
        let loss = loss.or_else(|| self.may_have_moved(now).then_some("has no leader"));
        if let Some(loss) = loss {
            self.on_lost(loss, now);
            return self.connection.take().map(|connection| connection.close(network, now));
        }
        if self.is_connected() {
            self.stop_search();
        } else if self.search.loss.is_none() {
            self.on_lost(SILENCE, now);
            return self.connection.as_mut().map(|it| it.calls.withdraw(|open| !open.can_move()));
        }
        None
    }

    fn on_lost(&mut self, loss: &'static str, now: Time) {
        self.search.loss = Some(loss);
        self.search.resolve_at = now.plus(PING_US);
    }

    pub(super) fn stop_search(&mut self) {
        self.search = Search::default();
    }

    /// Returns when `start_lookup` is due.
    pub(super) fn lookup_at(&self) -> Option<Time> {
        (!self.is_connected() && !self.search.is_resolving).then_some(self.search.resolve_at)
    }

    /// Returns the address to resolve.
    pub(super) fn start_lookup(&mut self, now: Time) -> NodeAddress {
        self.search.is_resolving = true;
        self.search.silent_since.get_or_insert(now);
        self.address.clone()
    }

    /// Greets these socket addresses from now on. A greeting that exists continues, because its answer
    /// may be on its way.
    pub(super) fn on_resolved(
        &mut self,
        result: Result<Vec<SocketAddr>, String>,
        mut identity: impl FnMut() -> Identity,
        now: Time,
    ) {
        if !std::mem::take(&mut self.search.is_resolving) {
            return;
        }
        self.search.resolve_at = now.plus(RESOLVE_US);
        let greetings = &mut self.search.greetings;
        match result {
            Ok(addresses) if !addresses.is_empty() => {
                let addresses = &addresses[..addresses.len().min(MAX_GREETINGS)];
                greetings.retain(|greeting| addresses.contains(&greeting.address));
                for address in addresses {
                    if greetings.iter().all(|greeting| greeting.address != *address) {
                        greetings.push(Greeting::new(identity(), *address));
                    }
                }
            }
            Ok(_) => self.on_refused("has no address to which this host can send".into(), now),
            Err(error) => self.on_refused(format!("cannot be reached: {error}"), now),
        }
    }

    /// Sends what is due, and returns when to call it next.
    pub(super) fn flush(
        &mut self,
        network: &mut impl Network,
        cluster_name: &str,
        need: Need,
        now: Time,
    ) -> Time {
        let ping_at = self.connection.as_mut().map(|it| it.flush(network, need, now));
        let silent_us = self.search.silent_since.map(|at| now.since(at));
        // A hello to a suspended node is needed only if this node has lost the session.
        let interval_us = match self.connection {
            Some(_) => RESUME_US,
            None => ping_interval_us(need, silent_us),
        };
        let flush = |it: &mut Greeting| it.flush(network, cluster_name, interval_us, now);
        self.search.greetings.iter_mut().map(flush).chain(ping_at).min().unwrap_or(Time(u64::MAX))
    }
}

/// Writes its name, or else its address.
impl<T> fmt::Display for Node<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => f.write_str(name),
            None => self.address.fmt(f),
        }
    }
}
