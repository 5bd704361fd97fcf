//! A node that the client knows: its addresses, and the attempts to connect to it.

use std::net::SocketAddr;

use crate::remote::link::Identity;
use crate::remote::wire::Pong;
use crate::types::ids::Time;
use crate::types::membership::address::NodeAddress;

use super::calls::{OpenCall, Waiting};
use super::connection::{Connection, End, PING_US};

/// Time after which a node is asked again that has refused the client, or whose name has no address.
/// In microseconds.
const REFUSAL_PAUSE_US: u64 = 5 * PING_US;

/// Time for which the client stays with a node that has no leader and may be the wrong one, in
/// microseconds.
const MAX_DOUBT_US: u64 = 3_000_000;

pub(super) struct Node<T> {
    /// The text of its address, until the client learns the name of a node that has none in its file.
    pub(super) name: String,
    /// Its addresses in the config file and in the cluster. The attempts use them in turn.
    pub(super) configured: Option<NodeAddress>,
    pub(super) learned: Option<NodeAddress>,
    pub(super) is_configured_voter: bool,
    /// Whether it is a voter according to the cluster.
    pub(super) is_voter: bool,
    pub(super) connection: Option<Connection<T>>,
    /// The waiting calls that only this node can answer.
    pub(super) calls: Waiting<T>,
    /// When a call last named this node, and when `calls` last stopped being empty.
    pub(super) called_at: Option<Time>,
    pub(super) waiting_since: Time,
    attempts: Attempts,
    /// See `may_be_elsewhere`.
    doubted_since: Option<Time>,
}

/// The attempts since the last open connection.
#[derive(Default)]
struct Attempts {
    count: u32,
    /// The address of the last attempt. The next connection starts with it.
    turn: u32,
    /// The host name that is being resolved.
    resolving: Option<NodeAddress>,
    next_at: Time,
    /// When the first attempt started, or the node has last answered.
    silent_since: Option<Time>,
    end: Option<String>,
    is_refused: bool,
}

impl<T> Node<T> {
    pub(super) fn new(name: String) -> Node<T> {
        Node {
            name,
            configured: None,
            learned: None,
            is_configured_voter: false,
            is_voter: false,
            connection: None,
            calls: Waiting::default(),
            called_at: None,
            waiting_since: Time(0),
            attempts: Attempts::default(),
            doubted_since: None,
        }
    }

    pub(super) fn pong(&self) -> Option<&Pong> {
        self.connection.as_ref()?.pong()
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.as_ref().is_some_and(Connection::is_open)
    }

    /// Returns whether the node has refused the client, or has not answered any attempt for this time.
    pub(super) fn is_unreachable(&self, patience_us: u64, now: Time) -> bool {
        let is_silent = self.attempts.silent_since.is_some_and(|at| now.since(at) > patience_us);
        !self.is_open() && (self.attempts.is_refused || is_silent)
    }

    /// Returns a sentence about a node without a pong.
    pub(super) fn problem(&self) -> String {
        match (&self.attempts.end, &self.connection) {
            (Some(end), _) if self.attempts.is_refused => format!("{} {end}", self.name),
            (_, Some(it)) if it.is_open() || it.is_challenged() => {
                format!("{} has answered too slowly to complete the handshake", self.name)
            }
            (_, Some(it)) if self.name != it.address.to_string() => {
                format!("{} does not answer at {}", self.name, it.address)
            }
            (Some(end), _) => format!("{} {end}", self.name),
            (None, _) => format!("{} does not answer", self.name),
        }
    }

    /// Returns whether the node has given no sign of life, so that its secret may be another one.
    pub(super) fn is_silent(&self) -> bool {
        let has_answered = |it: &Connection<T>| it.is_open() || it.is_challenged();
        !self.attempts.is_refused && !self.connection.as_ref().is_some_and(has_answered)
    }

    /// Records a datagram of the node.
    pub(super) fn on_answer(&mut self, max_silence_us: u64, now: Time) {
        if self.is_open() {
            self.attempts = Attempts { turn: self.attempts.turn, ..Attempts::default() };
        } else {
            self.attempts.silent_since = Some(now);
            self.attempts.next_at = self.attempts.next_at.max(now.plus(max_silence_us));
        }
    }

    /// Returns whether to look for the node at its next address. An outdated address can belong to
    /// another node. If that one has no leader, its answers would keep the client from the cluster.
    pub(super) fn may_be_elsewhere(&mut self, now: Time) -> bool {
        let has_one_address = self.learned.is_none()
            && self.configured.as_ref().is_some_and(|it| it.socket_addr().is_some());
        let is_doubtful = |pong: &Pong| {
            !pong.has_leader() && pong.details.as_ref().is_none_or(|it| it.name != self.name)
        };
        if has_one_address || !self.pong().is_some_and(is_doubtful) {
            self.doubted_since = None;
            return false;
        }
        let is_due = now.since(*self.doubted_since.get_or_insert(now)) > MAX_DOUBT_US
            && self.connection.iter().flat_map(|it| it.calls.iter()).all(OpenCall::can_move);
        self.attempts.turn = self.attempts.turn.wrapping_add(u32::from(is_due));
        is_due
    }

    /// Records the end of the connection, which the caller has removed.
    pub(super) fn on_ended(&mut self, end: End, now: Time) {
        match end {
            End::Refused(reason) => self.on_refused(reason.to_string(), now),
            End::Lost(reason) => {
                self.attempts.end = Some(reason.to_string());
                self.attempts.next_at = now.plus(PING_US);
            }
        }
    }

    fn on_refused(&mut self, reason: String, now: Time) {
        (self.attempts.end, self.attempts.is_refused) = (Some(reason), true);
        self.attempts.next_at = now.plus(REFUSAL_PAUSE_US);
    }

    /// Records that the client does not need the node any more.
    pub(super) fn stop_attempts(&mut self) {
        self.attempts = Attempts { turn: self.attempts.turn, ..Attempts::default() };
    }

    /// Returns when `start_attempt` is due.
    pub(super) fn next_attempt_at(&self) -> Option<Time> {
        (!self.is_open() && self.attempts.resolving.is_none()).then_some(self.attempts.next_at)
    }

    /// Returns the address to resolve. Each attempt gets more time, for a path with a long round trip.
    pub(super) fn start_attempt(&mut self, max_silence_us: u64, now: Time) -> Option<NodeAddress> {
        let attempts = &mut self.attempts;
        attempts.turn = attempts.turn.wrapping_add(u32::from(attempts.count > 0));
        attempts.next_at = now.plus(max_silence_us << attempts.count.min(3));
        attempts.count = attempts.count.saturating_add(1);
        attempts.silent_since.get_or_insert(now);
        let mut addresses = [&self.configured, &self.learned];
        addresses.rotate_left(attempts.turn as usize % 2);
        attempts.resolving = addresses.into_iter().flatten().next().cloned();
        attempts.resolving.clone()
    }

    /// Continues the attempt that waits for this name. Returns `false` if the attempt has failed.
    pub(super) fn on_resolved(
        &mut self,
        name: &NodeAddress,
        result: &Result<Vec<SocketAddr>, String>,
        identity: impl FnOnce() -> Identity,
        now: Time,
    ) -> bool {
        if self.attempts.resolving.take_if(|it| it == name).is_none() {
            return true;
        }
        let turn = self.attempts.turn as usize / 2;
        match result.as_deref().map(|all| all.get(turn % all.len().max(1))) {
            // The answer to an earlier hello may be on its way.
            Ok(Some(address))
                if self.connection.as_ref().is_some_and(|it| it.address == *address) => {}
            Ok(Some(address)) => self.connection = Some(Connection::new(identity(), *address)),
            failure => {
                let error = failure.err().map_or("this host cannot send to its addresses", |it| it);
                self.on_refused(format!("cannot be reached: {error}"), now);
                return false;
            }
        }
        true
    }
}
