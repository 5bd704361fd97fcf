//! The thread of a remote client. It runs the `RemoteClient`, and closes it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, SendError, Sender};
use log::Level;
use mio::{Events, Poll, Waker};

use crate::api::callback_guard;
use crate::api::error::{CloseError, RequestError};
use crate::api::program_log::{self, Fields};
use crate::api::spin_wait::SpinWait;
use crate::remote::call::Call;
use crate::remote::client::{RemoteClient, Target};
use crate::runtime::clock::Moment;
use crate::runtime::mailbox::Responder;
use crate::runtime::resolver::lookup;
use crate::runtime::udp::DatagramSocket;
use crate::types::ids::Time;
use crate::types::membership::address::NodeAddress;

use super::network::MAX_SPIN_TIME;

/// Maximum number of system calls that receive datagrams in one iteration.
const MAX_RECEIVES: usize = 256;
/// Maximum number of inputs in one iteration.
const MAX_INPUTS: usize = 8_192;
/// The longest sleep, in microseconds. It limits the delay if the waker fails.
const MAX_SLEEP_US: u64 = 1_000_000;
/// Minimum time between two warnings about commands that nobody waits for, in microseconds.
const WARNING_INTERVAL_US: u64 = 10_000_000;

pub(super) enum ClientInput {
    /// A call for this node or for the best one. Only the responder of a write has a label.
    Call {
        call: Call,
        node: Option<Box<Target>>,
        responder: Responder,
        timeout_us: u64,
    },
    Resolved(NodeAddress, Result<Vec<SocketAddr>, String>),
    /// See `Remote::report_failure`.
    Failed(String),
    /// End when no write is pending, but at the latest after this time.
    Close {
        limit_us: u64,
        is_awaited: bool,
    },
}

/// The queue of the client's thread, and the values that the thread publishes.
pub(super) struct Inbox {
    queue: Sender<ClientInput>,
    waker: Waker,
    /// Whether the thread sleeps or is about to sleep.
    pub(super) is_asleep: AtomicBool,
    /// See the functions of `Remote` with these names.
    pub(super) feature_level: AtomicU32,
    pub(super) cluster_changes: AtomicU64,
}

impl Inbox {
    pub(super) fn new(queue: Sender<ClientInput>, waker: Waker) -> Inbox {
        let (is_asleep, feature_level, cluster_changes) = Default::default();
        Inbox { queue, waker, is_asleep, feature_level, cluster_changes }
    }

    pub(super) fn send(&self, input: ClientInput) {
        if let Err(SendError(input)) = self.queue.send(input) {
            return refuse(input);
        }
        if self.is_asleep.load(Ordering::SeqCst) && self.is_asleep.swap(false, Ordering::SeqCst) {
            let _ = self.waker.wake();
        }
    }
}

/// Ends a call that comes after the end of the thread.
fn refuse(input: ClientInput) {
    if let ClientInput::Call { responder, .. } = input {
        let _ = responder.answer(Err(RequestError::Stopped));
    }
}

struct Closing {
    ends_at: Time,
    /// Whether a caller gets the report. Otherwise it is logged.
    is_awaited: bool,
}

pub(super) struct ClientThread {
    client: RemoteClient<Responder>,
    socket: DatagramSocket,
    inbox: Arc<Inbox>,
    closing: Option<Closing>,
    /// The failed writes that nobody has waited for, and those that have failed during the close.
    given_up: CloseError,
    warned_at: Option<Time>,
}

impl ClientThread {
    pub(super) fn new(
        client: RemoteClient<Responder>,
        socket: DatagramSocket,
        inbox: Arc<Inbox>,
    ) -> ClientThread {
        let (closing, given_up, warned_at) = Default::default();
        ClientThread { client, socket, inbox, closing, given_up, warned_at }
    }

    pub(super) fn run(
        mut self,
        mut poll: Poll,
        inputs: &Receiver<ClientInput>,
    ) -> Result<(), CloseError> {
        // This thread calls the wakers of the user.
        let _guard = callback_guard::enter();
        let (started_at, mut events) = (Moment::now(), Events::with_capacity(4));
        loop {
            // With an earlier time, a round trip would seem too short, and shrink the window.
            let mut process = |datagram: &mut [u8], _: &_| {
                self.client.on_datagram(datagram, started_at.elapsed())
            };
            let has_more =
                (0..MAX_RECEIVES).all(|_| self.socket.receive(&mut process).unwrap_or(false));
            let now = started_at.elapsed();
            inputs.try_iter().take(MAX_INPUTS).for_each(|input| self.on_input(input, now));
            let mut deadline = self.client.flush(&mut self.socket, now);
            while let Some(name) = self.client.output.lookups.pop() {
                self.resolve(name, now);
                deadline = now;
            }
            self.deliver(now);
            if let Some(Closing { ends_at, is_awaited }) = self.closing {
                if now >= ends_at || !self.client.has_pending_writes() {
                    inputs.try_iter().for_each(|input| self.on_input(input, now));
                    return self.stop(is_awaited, now);
                }
                deadline = deadline.min(ends_at);
            }
            if !has_more {
                self.wait((&mut poll, &mut events), inputs, started_at, deadline);
            }
        }
    }

    /// Waits for a datagram, an input or the deadline. After an error of `poll`, the next iteration
    /// tries again.
    fn wait(
        &self,
        (poll, events): (&mut Poll, &mut Events),
        inputs: &Receiver<ClientInput>,
        started_at: Moment,
        deadline: Time,
    ) {
        let mut spin = SpinWait::start(MAX_SPIN_TIME);
        while inputs.is_empty() && started_at.elapsed() < deadline && spin.spin(None) {
            if poll.poll(events, Some(Duration::ZERO)).is_ok() && !events.is_empty() {
                return;
            }
        }
        self.inbox.is_asleep.store(true, Ordering::SeqCst);
        if inputs.is_empty() {
            let wait_us = deadline.since(started_at.elapsed()).min(MAX_SLEEP_US);
            let _ = poll.poll(events, Some(Duration::from_micros(wait_us)));
            spin.finish();
        }
        self.inbox.is_asleep.store(false, Ordering::SeqCst);
    }

    fn on_input(&mut self, input: ClientInput, now: Time) {
        match input {
            ClientInput::Call { call, node, responder, timeout_us } => {
                self.client.call(responder, call, node.map(|it| *it), timeout_us, now);
            }
            ClientInput::Resolved(name, mut result) => {
                let families = self.socket.families();
                result.iter_mut().for_each(|all| all.retain(|address| families.include(*address)));
                self.client.on_resolved(&name, result, now);
            }
            ClientInput::Failed(reason) => {
                self.given_up.failed += 1;
                self.on_given_up(reason, now);
            }
            ClientInput::Close { limit_us, is_awaited } => {
                let ends_at = now.plus(limit_us);
                let closing = self.closing.get_or_insert(Closing { ends_at, is_awaited });
                closing.ends_at = closing.ends_at.min(ends_at);
            }
        }
    }

    fn resolve(&mut self, name: NodeAddress, now: Time) {
        if let Some(address) = name.socket_addr() {
            return self.on_input(ClientInput::Resolved(name, Ok(vec![address])), now);
        }
        let (inbox, owned) = (Arc::clone(&self.inbox), name.clone());
        let resolve = move || {
            let result = lookup(&owned).map_err(|error| error.to_string());
            inbox.send(ClientInput::Resolved(owned, result));
        };
        if let Err(error) = std::thread::Builder::new().name("resolver".to_string()).spawn(resolve)
        {
            self.client.on_resolved(&name, Err(error.to_string()), now);
        }
    }

    /// Publishes the state, and then passes on the results, so that a caller sees the state that
    /// belongs to its result. The oldest result comes last, because its caller wakes up then.
    fn deliver(&mut self, now: Time) {
        self.inbox.feature_level.store(self.client.feature_level(), Ordering::Relaxed);
        self.inbox.cluster_changes.store(self.client.cluster_changes(), Ordering::SeqCst);
        self.client.output.warnings.drain(..).for_each(|text| warn(&text));
        while let Some((responder, result)) = self.client.output.results.pop() {
            let is_write = responder.label.is_some();
            let error = result.as_ref().err().filter(|_| is_write).cloned();
            let is_received = responder.answer(result).is_ok();
            match error {
                None | Some(RequestError::NoReply { .. }) => {}
                Some(_) if is_received && self.closing.is_none() => {}
                Some(error) => self.on_failed(&error, now),
            }
        }
    }

    fn on_failed(&mut self, error: &RequestError, now: Time) {
        match error {
            RequestError::Unknown => self.given_up.unknown += 1,
            _ => self.given_up.failed += 1,
        }
        let reason = match error {
            RequestError::Unknown | RequestError::Stopped => self.client.problem(now),
            RequestError::Unavailable { reason } => reason.clone(),
            error => error.to_string(),
        };
        self.on_given_up(reason, now);
    }

    fn on_given_up(&mut self, reason: String, now: Time) {
        let is_due = self.warned_at.is_none_or(|at| now.since(at) >= WARNING_INTERVAL_US);
        if is_due && self.closing.is_none() {
            self.warned_at = Some(now);
            warn(&format!("a command that nobody waits for has failed: {reason}"));
        }
        self.given_up.reason = reason;
    }

    fn stop(mut self, is_awaited: bool, now: Time) -> Result<(), CloseError> {
        self.client.end_calls();
        self.deliver(now);
        self.client.disconnect(&mut self.socket, now);
        if self.given_up == CloseError::default() {
            return Ok(());
        }
        if !is_awaited {
            warn(&self.given_up.to_string());
        }
        Err(self.given_up)
    }
}

pub(super) fn warn(text: &str) {
    program_log::write(Level::Warn, "remote client", format_args!("{text}"), Fields::default());
}
