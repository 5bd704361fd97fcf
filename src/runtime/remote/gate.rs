//! Passes the datagrams of remote clients from the event loop to the thread that serves them. The
//! event loop only copies them, so that clients cannot delay it more than any other datagram.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};

use crossbeam_channel::{Receiver, Sender};

use crate::api::config::Config;
use crate::remote::link::LinkSettings;
use crate::remote::server::{Server, ServerConfig};
use crate::remote::wire::CLIENTS;
use crate::runtime::mailbox::Mailbox;
use crate::runtime::os_random::random_seed;
use crate::runtime::udp::DatagramSocket;
use crate::transport::frame::peek_header;

use super::server_thread::{self, NodeHost, ServerInput};

/// Maximum size of the datagrams that wait for the server, in bytes. Further ones are dropped.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// The memory that a queued datagram takes besides its content, in bytes.
const OVERHEAD_BYTES: usize = 128;
/// Maximum number of datagrams that wait. Behind more pings, clients would give up before they get
/// their answers, and then fill the queue with hellos.
const MAX_QUEUED_DATAGRAMS: usize = 4_096;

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
        }
    }

    /// Queues a datagram, unless this address is not served or the queue is full.
    pub(in crate::runtime) fn pass(&mut self, datagram: &[u8], from: SocketAddr) {
        let bytes = queued_size(datagram.len());
        if self.server.serves(from)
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
