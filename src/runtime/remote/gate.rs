//! Passes the datagrams of remote clients from the event loop to the thread that serves them. The
//! event loop only copies them, so that clients cannot delay it more than any other datagram.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};

use crossbeam_channel::{Receiver, Sender};

use crate::api::config::{Config, RemoteAccess};
use crate::runtime::mailbox::Mailbox;
use crate::runtime::udp::DatagramSocket;
use crate::transport::frame::peek_header;

use super::link::LinkSettings;
use super::server::Server;
use super::session::ServerInput;
use super::wire::CLIENTS;

/// Maximum size of the datagrams that wait for the server, in bytes. Further ones are dropped.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// The memory that a queued datagram takes besides its content, in bytes.
const OVERHEAD_BYTES: usize = 128;

#[inline]
pub(in crate::runtime) fn is_from_client(datagram: &[u8]) -> bool {
    peek_header(datagram).is_some_and(|header| header.cluster == CLIENTS)
}

/// The event loop's handle of the server. The thread starts with the first datagram of a client,
/// and ends when the gate is dropped.
pub(in crate::runtime) struct Gate {
    mailbox: Arc<Mailbox>,
    config: Config,
    link: LinkSettings,
    inputs: (Sender<ServerInput>, Receiver<ServerInput>),
    queued_bytes: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl Gate {
    pub(in crate::runtime) fn new(
        mailbox: &Arc<Mailbox>,
        config: &Config,
        link: LinkSettings,
    ) -> Gate {
        Gate {
            mailbox: Arc::clone(mailbox),
            config: config.clone(),
            link,
            inputs: crossbeam_channel::unbounded(),
            queued_bytes: Arc::default(),
            thread: None,
        }
    }

    /// Queues a datagram, unless this address is not served or the queue is full.
    pub(in crate::runtime) fn pass(&mut self, datagram: &[u8], from: SocketAddr) {
        let access = self.config.settings().remote_clients;
        let bytes = datagram.len() + OVERHEAD_BYTES;
        if is_served(access, self.link.secrets.is_some(), from)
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
        let (mailbox, config, link) =
            (self.mailbox.clone(), self.config.clone(), self.link.clone());
        let (sender, inputs) = self.inputs.clone();
        let server = Server::new(mailbox, config, link, socket.sender().ok()?, sender).ok()?;
        let queued_bytes = Arc::clone(&self.queued_bytes);
        let on_taken =
            move |bytes| _ = queued_bytes.fetch_sub(bytes + OVERHEAD_BYTES, Ordering::Relaxed);
        let builder = thread::Builder::new().name(format!("{}-clients", self.mailbox.name));
        builder.spawn(move || server.run(&inputs, on_taken)).ok()
    }
}

fn is_served(access: Option<RemoteAccess>, has_secret: bool, from: SocketAddr) -> bool {
    match access {
        Some(access) => access != RemoteAccess::None,
        None => has_secret || from.ip().to_canonical().is_loopback(),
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

    #[test]
    fn without_a_secret_or_the_key_only_loopback_is_served() {
        let served = |access, has_secret| {
            ["127.0.0.2:1", "[::ffff:127.0.0.1]:1", "10.0.0.1:1"]
                .map(|from| is_served(access, has_secret, from.parse().expect("an address")))
        };
        assert_eq!(served(None, false), [true, true, false]);
        assert_eq!(served(None, true), [true; 3]);
        assert_eq!(served(Some(RemoteAccess::Status), false), [true; 3]);
        assert_eq!(served(Some(RemoteAccess::None), true), [false; 3]);
    }
}
