//! The two ends of the protocol of remote clients, with what their threads add in a real process.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use serde_json::Value;

use crate::api::error::RequestError;
use crate::api::reply::{RawReply, RequestResult};
use crate::api::request::Request;
use crate::api::status::Role;
use crate::engine::Engine;
use crate::remote::call::{Call, Lane};
use crate::remote::client::{RemoteClient, Target};
use crate::remote::link::Network;
use crate::remote::server::{Host, Server, Ticket};
use crate::remote::wire::{Pong, Standing};
use crate::sim::checker::{Property, PropertyResult, broken, ensure};
use crate::transport::datagram_batch::DatagramBatch;
use crate::transport::testing::datagrams;
use crate::types::encoding::output::Output;
use crate::types::ids::{NodeId, Time};
use crate::types::membership::address::NodeAddress;

use super::clock::Clock;
use super::node::{MAX_STEPS_WITHOUT_SLEEP, SLEEP};

/// After all calls have ended, neither end stores anything for them. A node forgets a dead client.
pub(crate) const NOTHING_REMAINS: Property = Property {
    name: "Nothing Remains",
    source: "design goal: the calls of remote clients leak no memory and no room",
};

/// The first ticket with which a host passes a request to its engine. The simulated clients have
/// lower tickets.
pub(crate) const FIRST_HOST_TICKET: u64 = 1 << 62;
/// Maximum number of inputs that wait for a thread. Further datagrams are lost.
const MAX_INPUTS: usize = 2_000;

/// The datagrams of one step, with their receivers.
#[derive(Default)]
pub(super) struct SentDatagrams(pub(super) Vec<(SocketAddr, Vec<u8>)>);

impl Network for SentDatagrams {
    fn send_datagram(&mut self, datagram: &[u8], to: SocketAddr) {
        self.0.push((to, datagram.to_vec()));
    }

    fn send_batches(&mut self, batches: &[DatagramBatch], _: impl FnMut(usize)) {
        self.0.extend(datagrams(batches).map(|(to, bytes)| (to, bytes.to_vec())));
    }

    fn has_offload(&self) -> bool {
        false
    }
}

/// The queue of a thread, and its next step.
pub(super) struct SimThread<I> {
    pub(super) inputs: Vec<I>,
    /// Virtual time of the next step. An event for any other time is outdated.
    pub(super) step_at: u64,
    steps_without_sleep: u32,
}

impl<I> SimThread<I> {
    pub(super) fn new() -> SimThread<I> {
        SimThread { inputs: Vec::new(), step_at: u64::MAX, steps_without_sleep: 0 }
    }

    pub(super) fn has_room(&self) -> bool {
        self.inputs.len() < MAX_INPUTS
    }

    /// Moves the next step forward to `at`. Returns whether this needs a new event.
    pub(super) fn wake(&mut self, at: u64) -> bool {
        let is_earlier = at < self.step_at;
        self.step_at = self.step_at.min(at);
        is_earlier
    }

    /// Checks that the thread does not spin. A step at `now` has returned this deadline.
    pub(super) fn check_sleep(&mut self, who: &str, deadline: Time, now: Time) -> PropertyResult {
        self.steps_without_sleep = if deadline > now { 0 } else { self.steps_without_sleep + 1 };
        ensure(&SLEEP, self.steps_without_sleep <= MAX_STEPS_WITHOUT_SLEEP, || {
            format!("{who} has a deadline in the past: {deadline:?} at {now:?}")
        })
    }
}

/// Identifies a call by its ticket in `SimClients`.
pub(super) struct CallTicket {
    pub(super) number: u64,
    pub(super) is_abandoned: Rc<Cell<bool>>,
}

pub(super) enum ClientInput {
    Datagram(Vec<u8>),
    Call { ticket: CallTicket, call: Call, node: Option<Target>, timeout_us: u64 },
    Resolved(NodeAddress, Result<Vec<SocketAddr>, String>),
}

/// A process with a remote client. A new one replaces it if it is killed.
pub(super) struct ClientProcess {
    pub(super) client: RemoteClient<CallTicket>,
    pub(super) thread: SimThread<ClientInput>,
    pub(super) clock: Clock,
    /// Differs between all processes of a run.
    pub(super) number: u64,
    /// The nodes in its config file, each with its address.
    pub(super) config: Vec<(usize, NodeAddress)>,
    /// The calls without a result, each with whether it is abandoned.
    pub(super) calls: BTreeMap<u64, Rc<Cell<bool>>>,
    /// The node whose links it shares, as if both ran on one host.
    pub(super) neighbor: Option<usize>,
    pub(super) suspended_until: u64,
    /// The nodes that do not get its datagrams, and those whose datagrams it does not get, as bits.
    pub(super) cut_links: (u64, u64),
    pub(super) cut_until: u64,
    /// Additional delay of each datagram in both directions.
    pub(super) distance_us: u64,
}

impl ClientProcess {
    /// Processes the inputs, and returns the time that the clock shows and the next deadline.
    pub(super) fn step(&mut self, sent: &mut SentDatagrams, now: u64) -> (Time, Time) {
        let time = self.clock.shows(now);
        for input in self.thread.inputs.drain(..) {
            match input {
                ClientInput::Datagram(mut bytes) => self.client.on_datagram(&mut bytes, time),
                ClientInput::Call { ticket, call, node, timeout_us } => {
                    self.client.call(ticket, call, node, timeout_us, time);
                }
                ClientInput::Resolved(name, found) => self.client.on_resolved(&name, found, time),
            }
        }
        (time, self.client.flush(sent, time))
    }
}

pub(super) enum ServerInput {
    Datagram(Vec<u8>, SocketAddr),
    /// The engine has answered the request with this ticket.
    Answered(u64, RequestResult),
}

/// A call that a host has passed to its engine.
pub(super) struct StartedCall {
    ticket: Ticket,
    is_write: bool,
    /// The commit index at its start.
    commit_index: u64,
}

/// The server of a running node. It starts with the first datagram of a client.
pub(super) struct ServerThread {
    pub(super) server: Server,
    pub(super) thread: SimThread<ServerInput>,
    /// The started calls by their tickets in the engine.
    pub(super) calls: BTreeMap<u64, StartedCall>,
    /// The time that the node's clock showed in the last step.
    pub(super) time: Time,
    /// The node has no room for calls before this virtual time.
    pub(super) busy_until: u64,
}

/// A node during one step of its server.
pub(super) struct SimHost<'a> {
    pub(super) name: &'a str,
    /// `None` if the node has stopped.
    pub(super) engine: Option<&'a Engine<u64>>,
    /// The highest index of which the node knows that it is committed.
    pub(super) commit_index: u64,
    pub(super) time: Time,
    pub(super) is_busy: bool,
    pub(super) calls: &'a mut BTreeMap<u64, StartedCall>,
    pub(super) last_ticket: &'a mut u64,
    /// The requests for the engine.
    pub(super) requests: Vec<(u64, Request)>,
    /// The lines for the trace.
    pub(super) notes: Vec<&'static str>,
    pub(super) result: PropertyResult,
}

impl SimHost<'_> {
    /// Passes a result of the engine to the server, unless the call was cancelled.
    pub(super) fn on_answer(&mut self, server: &mut Server, number: u64, result: RequestResult) {
        let Some(StartedCall { ticket, commit_index, .. }) = self.calls.remove(&number) else {
            return;
        };
        if ticket.is_command() && result.as_ref().is_ok_and(|reply| reply.index <= commit_index) {
            self.notes.push("answers a repeated remote command with its first reply");
        }
        server.on_result(ticket, result, self);
    }

    fn is_stopping(&self) -> bool {
        self.engine.is_none_or(|engine| engine.is_resigning() || engine.failure().is_some())
    }
}

impl Host for SimHost<'_> {
    fn pong(&self) -> Pong {
        let status = self.engine.expect("a stopped node receives no pings").status();
        let voters = status.members().filter(|member| member.is_voter());
        Pong {
            standing: Standing::of(status.role(), status.leader_name().is_some()),
            term: status.term().0,
            commit_index: self.commit_index,
            voters: voters.map(|voter| (voter.name, voter.address)).collect(),
            feature_level: status.versions().map_or(0, |versions| versions.features),
            cluster: status.cluster_id(),
            is_restored: false,
            is_split: status.sees_split(self.time),
            name: self.name.to_string(),
        }
    }

    fn has_left(&self) -> bool {
        self.is_stopping() || self.engine.is_some_and(|it| it.status().role() == Role::Removed)
    }

    fn has_room(&self, lane: Lane) -> bool {
        !self.is_busy || lane.overtakes()
    }

    fn start(&mut self, ticket: Ticket, call: Call) -> Option<RequestResult> {
        let is_write = call.is_write();
        let Call::Request(request) = call else {
            return Some(Ok(RawReply::new(0, 0, Some(Output::Json(Value::from(self.name))))));
        };
        if self.is_stopping() {
            return Some(Err(RequestError::Stopped));
        }
        *self.last_ticket += 1;
        let commit_index = self.commit_index;
        self.calls.insert(*self.last_ticket, StartedCall { ticket, is_write, commit_index });
        self.requests.push((*self.last_ticket, request));
        None
    }

    fn cancel(&mut self, ticket: Ticket) {
        self.calls.retain(|_, call| call.ticket != ticket);
        self.notes.push("cancels a remote read");
    }

    fn on_closed(&mut self, session: NodeId) {
        let calls = || self.calls.values().filter(|call| call.ticket.session == session);
        // The node would answer most of these reads soon, so the final check could miss them.
        if calls().any(|call| !call.is_write) {
            let what = "a session has ended without cancelling its reads".to_string();
            self.result = broken(&NOTHING_REMAINS, what);
        }
        self.notes.push(match calls().next().is_some() {
            true => "ends the session of a remote client with writes in flight",
            false => "ends the session of a remote client",
        });
    }
}
