//! Starts and ends the thread of a remote client, and passes calls to it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_channel::oneshot;
use mio::{Interest, Poll, Waker};
use parking_lot::Mutex;

use crate::api::client::Pending;
use crate::api::client::ledger::NewCommand;
use crate::api::config::Config;
use crate::api::error::{CloseError, Error, RequestError};
use crate::remote::call::{Call, Lane};
use crate::remote::client::{ClientConfig, RemoteClient, Target};
use crate::runtime::client_side::{ClientSide, deadline_after};
use crate::runtime::exit::END_LIMIT;
use crate::runtime::mailbox::{RequestLimiter, Responder};
use crate::runtime::os_random::random_seed;
use crate::runtime::resources::{SOCKET, bind_all};
use crate::runtime::{WAKER, udp};
use crate::threads::callback_guard::{self, Process};

use super::client_thread::{ClientInput, ClientThread, Inbox, NAME};
use super::network::link_settings;

pub(super) struct Handle {
    pub(super) config: Config,
    pub(super) client_side: ClientSide,
    inbox: Arc<Inbox>,
    /// Watches and urgent requests have limits of their own, so that neither kind can be the reason
    /// why another one gets `Busy`.
    limiter: Arc<RequestLimiter>,
    watch_limiter: Arc<RequestLimiter>,
    urgent_limiter: Arc<RequestLimiter>,
    process: Process,
    is_closed: AtomicBool,
    thread: Mutex<Option<JoinHandle<String>>>,
}

/// Closes the client when it is dropped.
pub(super) struct Owner(pub(super) Arc<Handle>);

impl Handle {
    pub(super) fn start(config: Config) -> Result<Handle, Error> {
        let io = |source: io::Error| Error::Io { doing: "start a remote client".into(), source };
        let settings = config.settings();
        let bind = |address| udp::bind(address, settings.socket_buffer_bytes).map_err(io);
        let mut bound = bind_all(0, bind)?;
        if !settings.segmentation_offload {
            bound.socket.disable_groups();
        }
        let nodes =
            settings.nodes.iter().map(|it| ((it.name.clone(), it.address.clone()), it.voter));
        let client_config = ClientConfig {
            nodes: nodes.collect(),
            cluster_name: settings.cluster_name.clone().unwrap_or_default(),
            max_election_timeout_us: settings.election_timeout_us.1,
            request_timeout_us: settings.request_timeout_us,
            link: link_settings(&config, config.secrets()?, &bound),
        };
        let client = RemoteClient::new(client_config, random_seed()?, Responder::is_abandoned);
        let poll = Poll::new().map_err(io)?;
        poll.registry().register(bound.socket.source(), SOCKET, Interest::READABLE).map_err(io)?;
        let (queue, inputs) = crossbeam_channel::unbounded();
        let inbox = Arc::new(Inbox::new(queue, Waker::new(poll.registry(), WAKER).map_err(io)?));
        let client = ClientThread::new(client, bound.socket, Arc::clone(&inbox));
        let builder = thread::Builder::new().name("kontiki-remote".to_string());
        let thread = builder.spawn(move || client.run(poll, &inputs)).map_err(io)?;
        Ok(Handle {
            client_side: ClientSide::new(NAME, &config),
            config,
            inbox,
            limiter: Arc::default(),
            watch_limiter: Arc::default(),
            urgent_limiter: Arc::default(),
            process: Process::current(),
            is_closed: AtomicBool::new(false),
            thread: Mutex::new(Some(thread)),
        })
    }

    pub(super) fn feature_level(&self) -> u32 {
        self.inbox.feature_level.load(Ordering::Relaxed)
    }

    pub(super) fn cluster_changes(&self) -> u64 {
        self.inbox.cluster_changes.load(Ordering::SeqCst)
    }

    /// Queues a call of this size for this node, or with `None` for the best one.
    pub(super) fn call(
        &self,
        call: Call,
        node: Option<Target>,
        bytes: usize,
        timeout_us: u64,
        command: Option<NewCommand>,
    ) -> Result<Pending, RequestError> {
        if self.inbox.is_asleep.load(Ordering::SeqCst) && !self.process.is_current() {
            return Err(RequestError::Forked);
        }
        let lane = call.lane();
        // Leases must last while `close` waits for their releases.
        let is_for_claim = lane == Lane::Urgent || command.is_some();
        if self.is_closed.load(Ordering::SeqCst) && !is_for_claim {
            return Err(RequestError::Stopped);
        }
        let limiter = match lane {
            Lane::Watch => &self.watch_limiter,
            Lane::Urgent | Lane::Report => &self.urgent_limiter,
            Lane::Command | Lane::Change | Lane::Query | Lane::Local => &self.limiter,
        };
        let (sender, receiver) = oneshot::channel();
        let mut responder = Responder::acquire(limiter, bytes, sender)?;
        responder.command = command.map(NewCommand::open);
        self.inbox.send(ClientInput::Call {
            call,
            node: node.map(Box::new),
            responder,
            timeout_us,
        });
        Ok(Pending::new(receiver, self.process))
    }

    /// Ends the client, and returns its failures. In a callback, another thread does this, and logs them.
    pub(super) fn close(self: &Arc<Self>, limit: Duration) -> Result<(), CloseError> {
        if !self.process.is_current() {
            // The thread and its commands belong to the parent.
            self.is_closed.store(true, Ordering::SeqCst);
            return Ok(());
        }
        let (deadline, ledger) = (deadline_after(limit), self.client_side.ledger());
        ledger.begin_end();
        self.is_closed.store(true, Ordering::SeqCst);
        let error =
            |reason: &str| Err(CloseError { reason: reason.into(), ..CloseError::default() });
        // A waker may drop the last clone in the thread itself.
        if callback_guard::inside_node() {
            let handle = Arc::clone(self);
            let close = move || handle.client_side.ledger().log(handle.close(limit));
            if thread::Builder::new().name("kontiki-close".to_string()).spawn(close).is_err() {
                self.inbox.send(ClientInput::Stop);
            }
            return error("a callback cannot wait for them");
        }
        let has_ended = self.client_side.end(deadline);
        self.inbox.send(ClientInput::Stop);
        let mut thread = self.thread.lock();
        match thread.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(_)) if has_ended => ledger.take_failures(),
            Some(Ok(problem)) => ledger.take_failures().map_err(|it| it.explained(&problem)),
            Some(Err(_)) => error("its thread panicked"),
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if !self.process.is_current() {
            // The thread does not exist in this process.
            std::mem::forget(self.thread.get_mut().take());
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let Owner(handle) = self;
        if !handle.is_closed.load(Ordering::SeqCst) {
            let result = handle.close(END_LIMIT);
            if !callback_guard::inside_node() {
                handle.client_side.ledger().log(result);
            }
        }
    }
}
