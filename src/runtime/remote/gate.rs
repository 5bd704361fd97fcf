//! Passes the datagrams of remote clients from the event loop to the thread that serves them. The
//! event loop only copies them, so that clients cannot delay it more than any other datagram.
//!
//! After a pause of the node, its socket has dozens of old pings and hellos of each client. Their answers
//! would take longer than the clients have left to renew their locks, so the gate drops them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};

use crossbeam_channel::{Receiver, Sender};

use crate::api::config::Config;
use crate::remote::link::LinkSettings;
use crate::remote::server::{Server, ServerConfig};
use crate::remote::wire::{CLIENTS, MIN_SILENCE_US};
use crate::runtime::mailbox::Mailbox;
use crate::runtime::os_random::random_seed;
use crate::runtime::udp::DatagramSocket;
use crate::transport::frame::peek_header;
use crate::types::ids::{Term, Time};

use super::server_thread::{self, NodeHost, ServerInput};

/// Maximum size of the datagrams that wait for the server, in bytes. Further ones are dropped.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// The memory that a queued datagram takes besides its content, in bytes.
const OVERHEAD_BYTES: usize = 128;
/// Maximum number of datagrams that wait. Behind more pings, clients would give up before they get
/// their answers, and then fill the queue with hellos.
const MAX_QUEUED_DATAGRAMS: usize = 4_096;

/// Maximum time for which the datagrams from a pause are dropped, in microseconds. Under a flood, the socket
/// never becomes empty.
const MAX_DROP_US: u64 = 200_000;

/// Returns the part of `MAX_QUEUED_BYTES` that a datagram of this length takes.
fn queued_size(length: usize) -> usize {
    (length + OVERHEAD_BYTES).max(MAX_QUEUED_BYTES / MAX_QUEUED_DATAGRAMS)
}

#[inline]
pub(in crate::runtime) fn is_from_client(datagram: &[u8]) -> bool {
    peek_header(datagram).is_some_and(|header| header.cluster == CLIENTS)
}

/// The event loop's handle of the server. The thread starts with the first datagram of a client,
/// and ends when the gate is dropped.
pub(in crate::runtime) struct Gate {
    mailbox: Arc<Mailbox>,
    config: Config,
    server: ServerConfig,
    /// See `Pong::is_restored`.
    is_restored: bool,
    inputs: (Sender<ServerInput>, Receiver<ServerInput>),
    queued_bytes: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
    /// Set while the socket has datagrams from a pause.
    drops_until: Option<Time>,
    announced_term: Option<Term>,
}

impl Gate {
    pub(in crate::runtime) fn new(
        mailbox: &Arc<Mailbox>,
        config: &Config,
        link: LinkSettings,
        is_restored: bool,
    ) -> Gate {
        let settings = config.settings();
        let cluster_name = settings.cluster_name.clone().unwrap_or_default();
        Gate {
            mailbox: Arc::clone(mailbox),
            config: config.clone(),
            server: ServerConfig {
                cluster_name,
                has_own_secret: settings.secret.is_some(),
                access: settings.remote_clients,
                link,
            },
            is_restored,
            inputs: crossbeam_channel::unbounded(),
            queued_bytes: Arc::default(),
            thread: None,
            drops_until: None,
            announced_term: None,
        }
    }

    /// Records that the event loop has woken up this many microseconds too late. Returns whether the gate drops
    /// datagrams.
    #[inline]
    pub(in crate::runtime) fn on_wake(&mut self, late_us: u64, now: Time) -> bool {
        if late_us > MIN_SILENCE_US && self.thread.is_some() {
            self.drops_until = Some(now.plus(MAX_DROP_US));
            self.announced_term = None;
        }
        self.drops_until.is_some()
    }

    /// Records that the event loop has read datagrams, and whether there are more.
    #[inline]
    pub(in crate::runtime) fn on_received(&mut self, has_more: bool, now: Time) {
        self.drops_until.take_if(|until| !has_more || now >= *until);
    }

    /// Lets the server announce that this node leads in this term, if its clients may not know it yet.
    #[inline]
    pub(in crate::runtime) fn on_leading(&mut self, term: Term) {
        if self.drops_until.is_some() || self.announced_term == Some(term) {
            return;
        }
        self.announced_term = Some(term);
        if self.thread.is_some() {
            let _ = self.inputs.0.send(ServerInput::Announce);
        }
    }

    /// Queues a datagram, unless this address is not served or the queue is full.
    pub(in crate::runtime) fn pass(&mut self, datagram: &[u8], from: SocketAddr) {
        let bytes = queued_size(datagram.len());
        if self.drops_until.is_none()
            && self.server.serves(from)
            && self.queued_bytes.load(Ordering::Relaxed) + bytes <= MAX_QUEUED_BYTES
        {
            self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
            let _ = self.inputs.0.send(ServerInput::Datagram(datagram.to_vec(), from));
        }
    }

    /// Starts the server if a datagram waits for it. After an error, the next call tries again.
    #[inline]
    pub(in crate::runtime) fn start_server(&mut self, socket: &DatagramSocket) {
        if self.thread.is_none() && self.queued_bytes.load(Ordering::Relaxed) > 0 {
            self.thread = self.spawn(socket);
        }
    }

    fn spawn(&self, socket: &DatagramSocket) -> Option<JoinHandle<()>> {
        let (sender, inputs) = self.inputs.clone();
        let server = Server::new(self.server.clone(), random_seed().ok()?);
        let host =
            NodeHost::new(Arc::clone(&self.mailbox), self.config.clone(), self.is_restored, sender);
        let socket = socket.sender().ok()?;
        let queued_bytes = Arc::clone(&self.queued_bytes);
        let on_taken =
            move |bytes| _ = queued_bytes.fetch_sub(queued_size(bytes), Ordering::Relaxed);
        let builder = thread::Builder::new().name(format!("{}-clients", self.mailbox.name));
        builder.spawn(move || server_thread::run((server, host), socket, &inputs, on_taken)).ok()
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            let _ = self.inputs.0.send(ServerInput::Stop);
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::remote::network::link_settings;
    use crate::runtime::testing::single_node;
    use crate::runtime::udp;

    #[test]
    fn the_datagrams_of_a_pause_are_dropped_and_the_leader_is_announced_afterwards() {
        let (config, _poll, mailbox) = single_node();
        let from = SocketAddr::from(([127, 0, 0, 1], 0));
        let link = link_settings(&config, None, &udp::bind(from, 1 << 16).unwrap());
        let mut gate = Gate::new(&mailbox, &config, link, false);
        gate.thread = Some(thread::spawn(|| {}));
        let mut iteration = |late_us, has_more, now| {
            gate.on_wake(late_us, Time(now));
            gate.pass(b"ping", from);
            gate.on_received(has_more, Time(now));
            gate.on_leading(Term(1));
            let is_datagram = |input| matches!(input, ServerInput::Datagram(..));
            Vec::from_iter(gate.inputs.1.try_iter().map(is_datagram))
        };
        assert_eq!(iteration(0, false, 0), [true, false]);
        assert_eq!(iteration(MIN_SILENCE_US, true, 1), [true]);
        assert!(iteration(2_000_000, true, 2).is_empty());
        assert_eq!(iteration(0, false, 3), [false]);
        assert_eq!(iteration(0, false, 4), [true]);
        // Under a flood, the socket never becomes empty.
        assert!(iteration(2_000_000, true, 5).is_empty());
        assert_eq!(iteration(0, true, 5 + MAX_DROP_US), [false]);
        assert_eq!(iteration(0, true, 6 + MAX_DROP_US), [true]);
    }
}
