//! Starts and ends the thread of a remote client, and passes calls to it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use mio::{Interest, Poll, Waker};
use parking_lot::Mutex;

use crate::api::config::Config;
use crate::api::error::{CloseError, Error, RequestError};
use crate::api::request::{NodeCondition, Request, RequestKind, StateQuery};
use crate::client::ledger::NewCommand;
use crate::client::queue::{InputQueue, RequestLimiter, Responder};
use crate::client::{Backend, END_LIMIT, Handle, Pending, deadline_after};
use crate::remote::call::{Call, Lane};
use crate::remote::client::{ClientConfig, RemoteClient, Target};
use crate::runtime::os_random::random_seed;
use crate::runtime::resources::{SOCKET, bind_all};
use crate::runtime::{WAKER, udp};
use crate::threads::callback_guard;

use super::client_thread::{ClientInput, ClientThread, Inbox};
use super::network::link_settings;

pub(super) struct RemoteBackend {
    pub(super) config: Config,
    inbox: Arc<Inbox>,
    /// Watches, urgent requests and barriers have limits of their own, so that no kind can be the reason
    /// why another one gets `Busy`.
    limiter: Arc<RequestLimiter>,
    watch_limiter: Arc<RequestLimiter>,
    urgent_limiter: Arc<RequestLimiter>,
    barrier_limiter: Arc<RequestLimiter>,
    is_closed: AtomicBool,
    /// Whether the thread takes no further calls, not even those for claims.
    is_stopped: AtomicBool,
    thread: Mutex<Option<JoinHandle<String>>>,
}

impl RemoteBackend {
    pub(super) fn start(config: Config) -> Result<RemoteBackend, Error> {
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
        let (queue, inputs) = InputQueue::new(Waker::new(poll.registry(), WAKER).map_err(io)?);
        let inbox = Arc::new(Inbox { queue, feature_level: 0.into(), cluster_changes: 0.into() });
        let client = ClientThread::new(client, bound.socket, Arc::clone(&inbox));
        let builder = thread::Builder::new().name("kontiki-remote".to_string());
        let thread = builder.spawn(move || client.run(poll, &inputs)).map_err(io)?;
        Ok(RemoteBackend {
            config,
            inbox,
            limiter: Arc::default(),
            watch_limiter: Arc::default(),
            urgent_limiter: Arc::default(),
            barrier_limiter: Arc::default(),
            is_stopped: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            thread: Mutex::new(Some(thread)),
        })
    }

    pub(super) fn feature_level(&self) -> u32 {
        self.inbox.feature_level.load(Ordering::Relaxed)
    }

    /// Queues a request for this node, or with `None` for the best one.
    pub(super) fn request_at(
        &self,
        mut request: Request,
        node: Option<Target>,
        command: Option<NewCommand<'_>>,
    ) -> Result<Pending, RequestError> {
        let settings = self.config.settings();
        let bytes = request.checked_size(settings.max_value_bytes)?;
        let invalid = |reason| Err(RequestError::Invalid { reason });
        match &mut request.kind {
            RequestKind::Until(NodeCondition::CommandsEnded) => {
                let input = |responder| ClientInput::Barrier(responder, request.timeout_us);
                let refusal = || self.refusal(true);
                return self.inbox.queue.request(
                    (&self.barrier_limiter, 0),
                    None,
                    false,
                    refusal,
                    input,
                );
            }
            RequestKind::Until(condition) => {
                return invalid(format!("{condition} concerns a node, so send it to a RaftNode"));
            }
            RequestKind::Read {
                query: StateQuery::Function(_) | StateQuery::Condition(_), ..
            } => {
                return invalid("a function cannot be sent to another process".to_string());
            }
            // Another node may have answered the earlier commands.
            RequestKind::Read { is_local, .. } => *is_local &= !request.is_after_commands,
            _ => {}
        }
        let timeout_us = request.timeout_us.unwrap_or(settings.request_timeout_us);
        self.queue_call((Call::Request(request), bytes), node, timeout_us, command)
    }

    /// Like `request_at`, for a call without a value.
    pub(super) fn call(
        &self,
        call: Call,
        node: Option<Target>,
        timeout_us: u64,
    ) -> Result<Pending, RequestError> {
        self.queue_call((call, 0), node, timeout_us, None)
    }

    #[inline]
    fn queue_call(
        &self,
        (call, bytes): (Call, usize),
        node: Option<Target>,
        timeout_us: u64,
        command: Option<NewCommand<'_>>,
    ) -> Result<Pending, RequestError> {
        let lane = call.lane();
        let limiter = match lane {
            Lane::Watch => &self.watch_limiter,
            Lane::Urgent | Lane::Report => &self.urgent_limiter,
            Lane::Command | Lane::Change | Lane::Query | Lane::Local => &self.limiter,
        };
        // Leases must last while `close` waits for their releases.
        let is_for_end = lane == Lane::Urgent || command.is_some();
        let node = node.map(Box::new);
        let input = |responder| ClientInput::Call { call, node, responder, timeout_us };
        self.inbox.queue.request(
            (limiter, bytes),
            command,
            false,
            || self.refusal(is_for_end),
            input,
        )
    }

    fn refusal(&self, is_for_end: bool) -> Option<RequestError> {
        let has_ended = if is_for_end { &self.is_stopped } else { &self.is_closed };
        has_ended.load(Ordering::SeqCst).then_some(RequestError::Stopped)
    }

    fn stop_thread(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.inbox.queue.send(ClientInput::Stop);
    }
}

impl Backend for RemoteBackend {
    fn enqueue(
        &self,
        request: Request,
        command: Option<NewCommand<'_>>,
    ) -> Result<Pending, RequestError> {
        self.request_at(request, None, command)
    }

    /// In a callback, another thread ends the client, and logs its failures.
    fn end(self: Arc<Self>, handle: &Handle, limit: Duration) -> Result<(), CloseError> {
        let (deadline, ledger) = (deadline_after(limit), handle.ledger());
        if ledger.is_forked() {
            // The thread and its commands belong to the parent.
            self.is_closed.store(true, Ordering::SeqCst);
            return Ok(());
        }
        ledger.begin_end();
        self.is_closed.store(true, Ordering::SeqCst);
        let error =
            |reason: &str| Err(CloseError { reason: reason.into(), ..CloseError::default() });
        // A waker may drop the last clone in the thread itself.
        if callback_guard::inside_node() {
            let handle = handle.weak();
            let close = move || handle.ledger().log(handle.end(limit));
            if thread::Builder::new().name("kontiki-close".to_string()).spawn(close).is_err() {
                self.stop_thread();
            }
            return error("a callback cannot wait for them");
        }
        let has_ended = handle.finish_commands(deadline);
        self.stop_thread();
        let mut thread = self.thread.lock();
        match thread.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(_)) if has_ended => ledger.take_failures(),
            Some(Ok(problem)) => ledger.take_failures().map_err(|it| it.explained(&problem)),
            Some(Err(_)) => error("its thread panicked"),
        }
    }

    fn on_drop(self: Arc<Self>, handle: &Handle) {
        if !self.is_closed.load(Ordering::SeqCst) {
            let result = handle.end(END_LIMIT);
            if !callback_guard::inside_node() {
                handle.ledger().log(result);
            }
        }
    }

    fn is_crowded(&self) -> bool {
        self.limiter.is_crowded()
    }

    fn cluster_changes(&self) -> u64 {
        self.inbox.cluster_changes.load(Ordering::SeqCst)
    }
}
