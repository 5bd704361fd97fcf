//! The thread of a remote client. It runs the `RemoteClient`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::Receiver;
use log::Level;
use mio::{Events, Poll};

use crate::client::barrier::Barriers;
use crate::client::queue::{InputQueue, Responder};
use crate::remote::call::Call;
use crate::remote::client::{RemoteClient, Target};
use crate::runtime::clock::Moment;
use crate::runtime::resolver::lookup;
use crate::runtime::udp::DatagramSocket;
use crate::threads::callback_guard;
use crate::threads::program_log::{self, Fields};
use crate::threads::spin_wait::SpinWait;
use crate::types::ids::Time;
use crate::types::membership::address::NodeAddress;

use super::network::MAX_SPIN_TIME;

/// The name of a remote client in the log.
pub(super) const NAME: &str = "remote client";
/// Maximum number of system calls that receive datagrams in one iteration.
const MAX_RECEIVES: usize = 256;
/// Maximum number of inputs in one iteration.
const MAX_INPUTS: usize = 8_192;
/// The longest sleep, in microseconds. It limits the delay if the waker fails.
const MAX_SLEEP_US: u64 = 1_000_000;

pub(super) enum ClientInput {
    /// A call for this node or for the best one.
    Call {
        call: Call,
        node: Option<Box<Target>>,
        responder: Responder,
        timeout_us: u64,
    },
    /// A barrier with its timeout in microseconds.
    Barrier(Responder, Option<u64>),
    Resolved(NodeAddress, Result<Vec<SocketAddr>, String>),
    /// End all calls, and the thread.
    Stop,
}

/// The queue of the client's thread, and the values that the thread publishes.
pub(super) struct Inbox {
    pub(super) queue: InputQueue<ClientInput>,
    /// See the functions of `Remote` with these names.
    pub(super) feature_level: AtomicU32,
    pub(super) cluster_changes: AtomicU64,
}

pub(super) struct ClientThread {
    client: RemoteClient<Responder>,
    socket: DatagramSocket,
    inbox: Arc<Inbox>,
    barriers: Barriers,
    is_stopping: bool,
}

impl ClientThread {
    pub(super) fn new(
        client: RemoteClient<Responder>,
        socket: DatagramSocket,
        inbox: Arc<Inbox>,
    ) -> ClientThread {
        ClientThread { client, socket, inbox, barriers: Barriers::new(), is_stopping: false }
    }

    /// Runs until `Stop`. Returns the reason why calls would get no answer at that time.
    pub(super) fn run(mut self, mut poll: Poll, inputs: &Receiver<ClientInput>) -> String {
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
            deadline = deadline.min(self.barriers.deadline());
            if self.is_stopping {
                inputs.try_iter().for_each(|input| self.on_input(input, now));
                return self.stop(now);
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
        if self.inbox.queue.may_sleep() {
            let wait_us = deadline.since(started_at.elapsed()).min(MAX_SLEEP_US);
            let _ = poll.poll(events, Some(Duration::from_micros(wait_us)));
            spin.finish();
        }
        self.inbox.queue.on_wake();
    }

    fn on_input(&mut self, input: ClientInput, now: Time) {
        match input {
            ClientInput::Barrier(responder, timeout_us) => {
                self.barriers.add(responder, timeout_us, now)
            }
            ClientInput::Call { call, node, mut responder, timeout_us } => {
                self.barriers.on_request(&mut responder);
                self.client.call(responder, call, node.map(|it| *it), timeout_us, now);
            }
            ClientInput::Resolved(name, mut result) => {
                let families = self.socket.families();
                result.iter_mut().for_each(|all| all.retain(|address| families.include(*address)));
                self.client.on_resolved(&name, result, now);
            }
            ClientInput::Stop => self.is_stopping = true,
        }
    }

    fn resolve(&mut self, name: NodeAddress, now: Time) {
        if let Some(address) = name.socket_addr() {
            return self.on_input(ClientInput::Resolved(name, Ok(vec![address])), now);
        }
        let (inbox, owned) = (Arc::clone(&self.inbox), name.clone());
        let resolve = move || {
            let result = lookup(&owned).map_err(|error| error.to_string());
            inbox.queue.send(ClientInput::Resolved(owned, result));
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
            let _ = self.barriers.answer(responder, result);
        }
        self.barriers.release(now);
    }

    fn stop(mut self, now: Time) -> String {
        let problem = self.client.problem(now);
        self.client.end_calls();
        self.deliver(now);
        self.client.disconnect(&mut self.socket, now);
        problem
    }
}

fn warn(text: &str) {
    program_log::write(Level::Warn, NAME, format_args!("{text}"), Fields::default());
}
