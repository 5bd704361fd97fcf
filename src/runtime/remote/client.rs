//! The thread of a remote client. It keeps connections to the voters, and sends each call to the
//! best of them: the leader, or else a node that has one.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use mio::{Events, Poll, Waker};

use crate::api::callback_guard;
use crate::api::config::Config;
use crate::api::error::RequestError;
use crate::runtime::clock::Moment;
use crate::runtime::mailbox::Responder;
use crate::runtime::resolver::lookup;
use crate::runtime::udp::DatagramSocket;
use crate::transport::frame::peek_header;
use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::Reader;
use crate::types::ids::Time;
use crate::types::membership::address::NodeAddress;

use super::calls::Calls;
use super::connection::{Connection, PING_US};
use super::link::{Identity, LinkSettings};
use super::wire::{self, BATCH_BYTES, Call, MAX_IN_FLIGHT, Standing};

/// A node that is silent for two election timeouts is given up, but not before this time, in
/// microseconds.
const MIN_SILENCE_US: u64 = 600_000;
/// Maximum time for which a working node may finish its calls before a better one gets them, in
/// microseconds.
const MAX_DRAIN_US: u64 = 200_000;
/// Maximum number of system calls that receive datagrams in one iteration.
const MAX_RECEIVES: usize = 256;

pub(super) enum ClientInput {
    /// A call for this node, or for the best one, with its timeout in microseconds.
    Call(Call, Option<(String, NodeAddress)>, Responder, u64),
    Resolved(String, io::Result<Vec<SocketAddr>>),
    Stop,
}

/// The queue of the client's thread, and the values that the thread publishes.
pub(super) struct Inbox {
    pub(super) queue: Sender<ClientInput>,
    pub(super) waker: Waker,
    /// Whether the thread sleeps or is about to sleep.
    pub(super) is_asleep: AtomicBool,
    /// See `Remote::feature_level`.
    pub(super) feature_level: AtomicU32,
}

impl Inbox {
    pub(super) fn send(&self, input: ClientInput) {
        let _ = self.queue.send(input);
        if self.is_asleep.load(Ordering::SeqCst) && self.is_asleep.swap(false, Ordering::SeqCst) {
            // If this fails, the thread wakes up for its next ping.
            let _ = self.waker.wake();
        }
    }
}

/// A node that the client knows.
#[derive(Default)]
struct Node {
    /// Its addresses in the config file and in the cluster. The attempts use them in turn.
    configured: Option<NodeAddress>,
    learned: Option<NodeAddress>,
    is_voter: bool,
    connection: Option<Connection>,
    is_resolving: bool,
    attempts: usize,
    retry_at: Time,
    /// Why the last connection has ended.
    problem: Option<String>,
    /// When a call last named this node.
    called_at: Option<Time>,
}

impl Node {
    fn standing(&self) -> Option<(Standing, u64)> {
        let (_, pong) = self.connection.as_ref()?.pong.as_ref()?;
        Some((pong.standing, if pong.standing == Standing::Leader { pong.term } else { 0 }))
    }
}

pub(super) struct ClientThread {
    config: Config,
    link: LinkSettings,
    socket: DatagramSocket,
    inbox: Arc<Inbox>,
    calls: Calls,
    nodes: BTreeMap<String, Node>,
    /// The node that gets the calls which name none.
    current: Option<String>,
    /// Since when a better node has been waiting for the calls of `current` to end.
    draining_since: Option<Time>,
    /// The commit index of the pong from which the voters are known.
    voters_index: u64,
}

impl ClientThread {
    pub(super) fn new(
        config: Config,
        link: LinkSettings,
        socket: DatagramSocket,
        inbox: Arc<Inbox>,
        calls: Calls,
    ) -> ClientThread {
        let nodes = config.settings().nodes.iter().map(|node| {
            let (configured, is_voter) = (Some(node.address.clone()), node.voter);
            (node.name.clone(), Node { configured, is_voter, ..Node::default() })
        });
        let (nodes, current, draining_since) = (nodes.collect(), None, None);
        ClientThread {
            config,
            link,
            socket,
            inbox,
            calls,
            nodes,
            current,
            draining_since,
            voters_index: 0,
        }
    }

    pub(super) fn run(mut self, mut poll: Poll, inputs: &Receiver<ClientInput>) {
        // This thread calls the wakers of the user.
        let _guard = callback_guard::enter();
        let (started_at, mut events) = (Moment::now(), Events::with_capacity(4));
        loop {
            let now = started_at.elapsed();
            let has_more = self.receive(now);
            for input in inputs.try_iter().take(MAX_IN_FLIGHT) {
                match input {
                    ClientInput::Call(call, node, responder, timeout_us) => {
                        let name = node.map(|(name, address)| self.on_called(name, address, now));
                        self.calls.add(call, name, responder, now.plus(timeout_us));
                    }
                    ClientInput::Resolved(name, result) => self.on_resolved(&name, result, now),
                    ClientInput::Stop => return self.stop(inputs, now),
                }
            }
            let deadline = self.flush(now);
            self.inbox.is_asleep.store(true, Ordering::SeqCst);
            let can_sleep = !has_more && inputs.is_empty();
            let wait_us = if can_sleep { deadline.since(started_at.elapsed()) } else { 0 };
            // After an error, the next iteration tries again.
            let _ = poll.poll(&mut events, Some(Duration::from_micros(wait_us.min(10 * PING_US))));
            self.inbox.is_asleep.store(false, Ordering::SeqCst);
        }
    }

    /// Processes the datagrams that have arrived. Returns whether there may be more.
    fn receive(&mut self, now: Time) -> bool {
        let mut process = |datagram: &mut [u8], _: &SocketAddr| {
            let to = peek_header(datagram).map(|header| header.to);
            let mut connections = self.nodes.values_mut().flat_map(|node| &mut node.connection);
            let Some(connection) = connections.find(|it| Some(it.instance) == to) else { return };
            for message in connection.on_datagram(datagram, &self.link, now) {
                // The calls in an invalid message time out.
                let _ = on_results(&mut Reader::shared(&message), connection, &mut self.calls);
            }
        };
        (0..MAX_RECEIVES).all(|_| self.socket.receive(&mut process).unwrap_or(false))
    }

    fn on_called(&mut self, name: String, address: NodeAddress, now: Time) -> String {
        let node = self.nodes.entry(name.clone()).or_default();
        if node.configured.as_ref() != Some(&address) {
            node.learned = Some(address);
        }
        node.called_at = Some(now);
        name
    }

    /// Does all that is due, and returns when to continue.
    fn flush(&mut self, now: Time) -> Time {
        if self.calls.is_unused() {
            return Time(u64::MAX);
        }
        self.drop_lost_connections(now);
        self.learn_voters();
        let retry_at = self.connect(now);
        let (nodes, current) = (&self.nodes, &self.current);
        self.calls.expire(|| describe(nodes, current.as_deref()), now);
        let is_settled = self.choose_node(now);
        let cluster_name = self.config.settings().cluster_name.as_deref().unwrap_or_default();
        let mut deadline = retry_at.min(self.calls.deadline());
        for (name, node) in &mut self.nodes {
            let Some(connection) = &mut node.connection else { continue };
            if node.called_at.is_some() {
                send_calls(&mut self.calls, &Some(name.clone()), connection, now);
            }
            // With an old commit index, the ids of new commands could count as forgotten.
            let is_fresh = |(at, _): &(Time, _)| now.since(*at) < 2 * PING_US;
            let is_current = is_settled && self.current.as_ref() == Some(name);
            if is_current && connection.pong.as_ref().is_some_and(is_fresh) {
                send_calls(&mut self.calls, &None, connection, now);
            }
            let due_at =
                connection.flush(&mut self.socket, cluster_name, self.calls.is_busy(), now);
            deadline = deadline.min(due_at);
        }
        deadline
    }

    fn drop_lost_connections(&mut self, now: Time) {
        let max_silence_us = MIN_SILENCE_US.max(2 * self.config.settings().election_timeout_us.1);
        for (name, node) in &mut self.nodes {
            let Some(connection) = &mut node.connection else { continue };
            let Some(reason) = connection.update(max_silence_us, now) else { continue };
            let problem = format!("{name} {reason}");
            self.calls.on_left(connection.instance, Some(&problem));
            if connection.pong.is_none() {
                self.calls.on_unreachable(name, &problem);
            }
            self.current.take_if(|current| current == name);
            (node.connection, node.problem, node.retry_at) =
                (None, Some(problem), now.plus(PING_US));
        }
    }

    /// Adopts the voters and the feature level from the pong with the highest commit index.
    fn learn_voters(&mut self) {
        let pongs = self.nodes.values().filter_map(|node| node.connection.as_ref()?.pong.as_ref());
        let pongs = pongs.map(|(_, pong)| pong).filter(|it| it.standing >= Standing::WithLeader);
        let Some(newest) = pongs.max_by_key(|pong| pong.commit_index) else { return };
        self.inbox.feature_level.store(newest.feature_level, Ordering::Relaxed);
        // A restored cluster can have a lower index than the one that this client knows.
        if std::mem::replace(&mut self.voters_index, newest.commit_index) == newest.commit_index {
            return;
        }
        self.calls.commit_index = newest.commit_index;
        let voters = newest.voters.clone();
        self.nodes.values_mut().for_each(|node| node.is_voter = false);
        for (name, address) in voters {
            let node = self.nodes.entry(name).or_default();
            (node.is_voter, node.learned) = (true, Some(address));
        }
    }

    /// Opens the connections that are needed, and closes the others. Returns when to try again.
    fn connect(&mut self, now: Time) -> Time {
        let has_leader = |node: &Node| node.standing() >= Some((Standing::WithLeader, 0));
        let is_searching = !self.nodes.values().any(has_leader);
        let (mut retry_at, mut due) = (Time(u64::MAX), Vec::new());
        for (name, node) in &mut self.nodes {
            node.called_at.take_if(|at| {
                now.since(*at) > 20 * PING_US && !self.calls.has_next(&Some(name.clone()), true)
            });
            let is_needed = is_searching
                || node.is_voter
                || node.called_at.is_some()
                || self.current.as_ref() == Some(name);
            if let Some(unused) = node.connection.take_if(|it| !is_needed && it.in_flight == 0) {
                self.calls.on_left(unused.instance, Some("the connection was closed"));
                unused.close(&mut self.socket, now);
            } else if is_needed && node.connection.is_none() && !node.is_resolving {
                match now >= node.retry_at {
                    true => due.push(name.clone()),
                    false => retry_at = retry_at.min(node.retry_at),
                }
            }
        }
        self.nodes.retain(|name, node| {
            let is_used =
                node.connection.is_some() || node.called_at.is_some() || due.contains(name);
            is_used || node.configured.is_some() || node.is_voter
        });
        due.iter().for_each(|name| self.start_attempt(name, now));
        retry_at
    }

    fn start_attempt(&mut self, name: &str, now: Time) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        let mut addresses = [&node.configured, &node.learned];
        addresses.rotate_left(node.attempts % 2);
        let Some(address) = addresses.into_iter().flatten().next().cloned() else { return };
        (node.attempts, node.is_resolving) = (node.attempts + 1, true);
        if let Some(address) = address.socket_addr() {
            return self.on_resolved(name, Ok(vec![address]), now);
        }
        let (inbox, owned_name) = (Arc::clone(&self.inbox), name.to_string());
        let resolve = move || inbox.send(ClientInput::Resolved(owned_name, lookup(&address)));
        if let Err(error) = std::thread::Builder::new().name("resolver".to_string()).spawn(resolve)
        {
            self.on_resolved(name, Err(error), now);
        }
    }

    fn on_resolved(&mut self, name: &str, result: io::Result<Vec<SocketAddr>>, now: Time) {
        let Some(node) = self.nodes.get_mut(name).filter(|node| node.is_resolving) else { return };
        node.is_resolving = false;
        let connection = result.map_err(|error| error.to_string()).and_then(|mut addresses| {
            addresses.retain(|address| self.socket.families().include(*address));
            // A node with a host name usually listens on IPv4, and perhaps also on IPv6.
            addresses.sort_by_key(SocketAddr::is_ipv6);
            let address = addresses.iter().cycle().nth((node.attempts - 1) / 2 % 16);
            let address = *address.ok_or("this host cannot send to its addresses")?;
            Ok(Connection::new(Identity::new(&self.link).map_err(|it| it.to_string())?, address))
        });
        match connection {
            Ok(connection) => node.connection = Some(connection),
            Err(error) => {
                let problem = format!("{name} cannot be reached: {error}");
                self.calls.on_unreachable(name, &problem);
                (node.problem, node.retry_at) = (Some(problem), now.plus(10 * PING_US));
            }
        }
    }

    /// Changes `current` if there is a better node. Returns `false` while it should get no new calls.
    fn choose_node(&mut self, now: Time) -> bool {
        let rank = |(name, node): (&String, &Node)| {
            let standing = node.standing().filter(|(it, _)| *it > Standing::Removed)?;
            Some((standing, self.current.as_ref() == Some(name)))
        };
        let best = self.nodes.iter().filter(|it| rank(*it).is_some()).max_by_key(|it| rank(*it));
        let best = best.map(|(name, _)| name);
        let current = self.current.as_ref().and_then(|name| self.nodes.get(name));
        if best != self.current.as_ref() {
            if let Some((node, connection)) =
                current.and_then(|it| Some((it, it.connection.as_ref()?)))
            {
                let is_working = node.standing() >= Some((Standing::WithLeader, 0));
                let waited_us = now.since(*self.draining_since.get_or_insert(now));
                if is_working && connection.in_flight > 0 && waited_us < MAX_DRAIN_US {
                    return false;
                }
                self.calls.on_left(connection.instance, None);
            }
            self.current = best.cloned();
        }
        self.draining_since = None;
        true
    }

    fn stop(mut self, inputs: &Receiver<ClientInput>, now: Time) {
        for connection in self.nodes.into_values().flat_map(|node| node.connection) {
            connection.close(&mut self.socket, now);
        }
        self.calls.stop();
        for input in inputs.try_iter() {
            if let ClientInput::Call(_, _, responder, _) = input {
                let _ = responder.answer(Err(RequestError::Stopped));
            }
        }
    }
}

/// Sends the calls for this node, or with `None` those for the best one, as far as there is room.
fn send_calls(calls: &mut Calls, node: &Option<String>, connection: &mut Connection, now: Time) {
    let has_leader =
        connection.pong.as_ref().is_some_and(|(_, it)| it.standing >= Standing::WithLeader);
    while calls.has_next(node, has_leader) && connection.has_room() {
        let mut message = connection.start_calls();
        while message.len() < BATCH_BYTES
            && connection.in_flight < MAX_IN_FLIGHT
            && calls.has_next(node, has_leader)
        {
            calls.put_next(node, connection.instance, &mut message, now);
            connection.in_flight += 1;
        }
        connection.send_calls(message, now);
    }
}

fn on_results(
    from: &mut Reader<'_>,
    connection: &mut Connection,
    calls: &mut Calls,
) -> Result<(), DecodeError> {
    from.u8()?;
    while from.left() > 0 {
        let (number, result) = (from.varint()?, wire::take_result(from)?);
        connection.in_flight = connection.in_flight.saturating_sub(1);
        calls.on_result(connection.instance, number, result);
    }
    Ok(())
}

/// Explains why a call has no result.
fn describe(nodes: &BTreeMap<String, Node>, current: Option<&str>) -> String {
    if let Some(name) = current {
        let has_leader =
            nodes.get(name).and_then(Node::standing) >= Some((Standing::WithLeader, 0));
        return format!(
            "{name} has {}",
            if has_leader { "not answered in time" } else { "no leader" }
        );
    }
    let problems =
        nodes.iter().take(9).map(|(name, node)| match (node.standing(), &node.problem) {
            (Some(_), _) => format!("{name} is not a member"),
            (None, Some(problem)) => problem.clone(),
            (None, None) => format!("{name} has not answered"),
        });
    format!(
        "{}. Check that the nodes run, and that their configs have the same secret and allow \
         remote_clients from this address",
        Vec::from_iter(problems).join(", ")
    )
}
