//! Starts and ends the thread of a remote client, and passes calls to it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_channel::oneshot;
use mio::{Interest, Poll, Waker};
use parking_lot::Mutex;

use crate::api::callback_guard::{self, Process};
use crate::api::client::Pending;
use crate::api::config::Config;
use crate::api::error::{CloseError, Error, RequestError};
use crate::api::recorder::RequestLabel;
use crate::remote::call::{Call, Lane};
use crate::remote::client::{ClientConfig, RemoteClient, Target};
use crate::runtime::mailbox::{RequestLimiter, Responder};
use crate::runtime::os_random::random_seed;
use crate::runtime::resources::{SOCKET, bind_all};
use crate::runtime::{WAKER, udp};

use super::client_thread::{ClientInput, ClientThread, Inbox, warn};
use super::network::link_settings;

/// Time for which a dropped client waits for its commands. It covers one change of the leader.
const DROP_LIMIT: Duration = Duration::from_secs(3);

pub(super) struct Handle {
    pub(super) config: Config,
    inbox: Arc<Inbox>,
    /// Watches and urgent requests have limits of their own, so that neither kind can be the reason
    /// why another one gets `Busy`.
    limiter: Arc<RequestLimiter>,
    watch_limiter: Arc<RequestLimiter>,
    urgent_limiter: Arc<RequestLimiter>,
    process: Process,
    is_closed: AtomicBool,
    /// Whether a command after the close was logged.
    has_warned: AtomicBool,
    thread: Mutex<Option<JoinHandle<Result<(), CloseError>>>>,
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
            config,
            inbox,
            limiter: Arc::default(),
            watch_limiter: Arc::default(),
            urgent_limiter: Arc::default(),
            process: Process::current(),
            is_closed: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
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
    ) -> Result<Pending, RequestError> {
        if self.inbox.is_asleep.load(Ordering::SeqCst) && !self.process.is_current() {
            return Err(RequestError::Forked);
        }
        let lane = call.lane();
        // Leases must last while `close` waits for their releases.
        if self.is_closed.load(Ordering::SeqCst) && lane != Lane::Urgent {
            return Err(RequestError::Stopped);
        }
        let (limiter, label) = match lane {
            Lane::Watch => (&self.watch_limiter, None),
            // A renewal that has failed is no loss of data.
            Lane::Urgent | Lane::Report => (&self.urgent_limiter, None),
            Lane::Command => (&self.limiter, Some(RequestLabel::Command)),
            Lane::Change => (&self.limiter, Some(RequestLabel::Change)),
            Lane::Query | Lane::Local => (&self.limiter, None),
        };
        let (sender, receiver) = oneshot::channel();
        let mut responder = Responder::acquire(limiter, bytes, sender)?;
        responder.label = label;
        self.inbox.send(ClientInput::Call {
            call,
            node: node.map(Box::new),
            responder,
            timeout_us,
        });
        Ok(Pending::new(receiver, self.process))
    }

    pub(super) fn report_failure(&self, reason: String) {
        if !self.process.is_current() {
            return;
        }
        if !self.is_closed.load(Ordering::SeqCst) {
            self.inbox.send(ClientInput::Failed(reason));
        } else if !self.has_warned.swap(true, Ordering::SeqCst) {
            warn("a command that nobody waits for has failed, because the client is closed");
        }
    }

    /// Unless the caller `wants_report`, the thread logs the commands that it gives up.
    pub(super) fn close(&self, limit: Duration, wants_report: bool) -> Result<(), CloseError> {
        self.is_closed.store(true, Ordering::SeqCst);
        if !self.process.is_current() {
            // The thread and its commands belong to the parent.
            return Ok(());
        }
        // A waker may drop the last clone in the thread itself.
        let may_block = !callback_guard::inside_node();
        let limit_us = limit.as_micros().try_into().unwrap_or(u64::MAX);
        self.inbox.send(ClientInput::Close { limit_us, is_awaited: wants_report && may_block });
        let error =
            |reason: &str| Err(CloseError { reason: reason.into(), ..CloseError::default() });
        if !may_block {
            return error("a callback cannot wait for them");
        }
        let mut thread = self.thread.lock();
        thread
            .take()
            .map_or(Ok(()), |it| it.join().unwrap_or_else(|_| error("its thread panicked")))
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
        if !self.0.is_closed.load(Ordering::SeqCst) {
            let _ = self.0.close(DROP_LIMIT, false);
        }
    }
}
