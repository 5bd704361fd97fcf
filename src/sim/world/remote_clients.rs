//! Runs the remote clients, and carries the datagrams between them and the nodes.
//!
//! The first clients of a run are the remote ones. In the network and in `SimClients`, their numbers
//! follow those of the nodes (`endpoint`).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;

use crate::api::request::Request;
use crate::remote::call::{Call, Lane};
use crate::remote::client::{ClientConfig, RemoteClient, Target};
use crate::sim::checker::{Property, broken};
use crate::types::membership::address::NodeAddress;
use crate::types::testing::seed_from;

use super::super::clients::OpenRequest;
use super::super::clock::{Clock, TRUE_RATE};
use super::super::harness::{MILLISECOND as MS, SECOND};
use super::super::remote_process::{
    CallTicket, ClientInput, ClientProcess, SentDatagrams, SimThread,
};
use super::super::scenario::{Site, site_of};
use super::remote_servers::ELECTION_TIMEOUT_US;
use super::{SimWorld, StepResult, WorldEvent};

/// A call ends by its timeout, and a read soon after it was abandoned, unless its client is suspended.
pub(crate) const ENDS_IN_TIME: Property = Property {
    name: "Remote Calls End In Time",
    source: "design goal: every call of a remote client ends by its deadline",
};

/// Time by which a call may end too late, in microseconds.
const SLACK_US: u64 = 5 * MS;
/// Maximum time until a client notices that a read is abandoned, in microseconds.
const MAX_UNNOTICED_US: u64 = 400 * MS;
/// A client waits for a result before its next call if it has this number of calls.
const MAX_PIPELINED: usize = 8;
/// The port of the first client. A new process has the address of the one that it replaces.
const FIRST_PORT: u16 = 30_000;

/// An event of the remote client with this number.
pub(crate) enum ClientEvent {
    Step,
    DatagramAtNode {
        to: Site,
        bytes: Vec<u8>,
    },
    DatagramAtClient {
        from: usize,
        bytes: Vec<u8>,
    },
    LookupDone {
        process: u64,
        name: NodeAddress,
        found: Vec<SocketAddr>,
    },
    /// The caller drops the read with this ticket.
    Abandon(u64),
    /// The call with this ticket must have ended.
    Deadline(u64),
}

impl SimWorld {
    fn endpoint(&self, client: usize) -> usize {
        self.nodes.len() + client
    }

    /// Returns the end of the links of a client in the network.
    fn link_end(&self, client: usize) -> usize {
        self.remotes[client].neighbor.unwrap_or(self.endpoint(client))
    }

    fn schedule_remote(&mut self, at: u64, client: usize, event: ClientEvent) {
        self.schedule(at, WorldEvent::RemoteClient(client, event));
    }

    pub(in crate::sim) fn trace_remote(&mut self, client: usize, text: impl FnOnce() -> String) {
        if self.trace.is_enabled() {
            self.env.trace.write_line(self.now, &format!("remote{client}"), text);
        }
    }

    /// Makes the first clients remote ones. They get the first config file.
    pub(crate) fn start_remote_clients(&mut self) {
        let nodes = Vec::from_iter(0..self.scenario.first_spare());
        for _ in 0..self.scenario.remote_client_count() {
            let process = self.new_remote(&nodes);
            self.remotes.push(process);
        }
    }

    /// Creates a process whose config file contains these nodes at their current addresses.
    fn new_remote(&mut self, nodes: &[usize]) -> ClientProcess {
        let (mut config, mut targets) = (Vec::new(), Vec::new());
        let is_unnamed = self.rng.permille(200);
        for &node in nodes {
            let peer = self.peer_config(node, self.sites[node]);
            let name = if is_unnamed { peer.address.to_string() } else { peer.name };
            config.push((node, peer.address.clone()));
            targets.push(((name, peer.address), peer.voter || is_unnamed));
        }
        self.remote_starts += 1;
        let client_config = ClientConfig {
            nodes: targets,
            cluster_name: String::new(),
            max_election_timeout_us: ELECTION_TIMEOUT_US.1,
            request_timeout_us: self.scenario.request_timeout_us,
            link: self.link_settings(self.remote_starts),
        };
        let seed = seed_from(self.rng.number());
        ClientProcess {
            client: RemoteClient::new(client_config, seed, |it| it.is_abandoned.get()),
            thread: SimThread::new(),
            clock: Clock::starting(self.now, TRUE_RATE),
            number: self.remote_starts,
            config,
            calls: BTreeMap::new(),
            neighbor: self.rng.permille(500).then(|| self.random_node()),
            suspended_until: 0,
            cut_links: (0, 0),
            cut_until: 0,
            distance_us: 0,
        }
    }

    /// Kills a client, and starts another one with these nodes in its config file.
    pub(in crate::sim) fn replace_remote(&mut self, client: usize, nodes: &[usize]) {
        self.env.remotes[client] = self.new_remote(nodes);
        let endpoint = self.endpoint(client);
        let unanswered = self.clients.on_crash(endpoint);
        self.trace_remote(client, || format!("is killed with {} calls", unanswered.len()));
        for request in unanswered {
            request.client.into_iter().for_each(|client| self.schedule_client(client));
        }
    }

    /// Like `replace_remote`, but the client first ends its calls and its sessions.
    pub(in crate::sim) fn close_remote(&mut self, client: usize, nodes: &[usize]) -> StepResult {
        self.remotes[client].client.end_calls();
        self.take_remote_results(client)?;
        let (new, mut sent) = (self.new_remote(nodes), SentDatagrams::default());
        let old = std::mem::replace(&mut self.remotes[client], new);
        old.client.disconnect(&mut sent, old.clock.shows(self.now));
        self.send_to_nodes(client, sent);
        // The calls that its thread has not taken yet are lost, too.
        self.replace_remote(client, nodes);
        Ok(())
    }

    /// Makes the next calls of a client.
    pub(super) fn send_remote_calls(&mut self, client: usize) {
        let ClientProcess { suspended_until, calls, .. } = &self.remotes[client];
        if *suspended_until > self.now {
            return self.schedule(*suspended_until, WorldEvent::ClientRequest(client));
        }
        let waits = calls.len() >= MAX_PIPELINED || self.rng.permille(600);
        let calls = self.env.clients.next_remote(&self.env.scenario);
        let last = calls.len() - 1;
        for (number, (mut call, open_request)) in calls.into_iter().enumerate() {
            let may_abandon = self.faults.remote_client_faults > 0 && !call.is_write();
            let is_watch = call.lane() == Lane::Watch;
            let is_abandoned = may_abandon && self.rng.permille(if is_watch { 600 } else { 100 });
            if let Call::Request(request) = &mut call {
                let rate = self.faults.short_timeout_permille;
                if self.rng.permille(rate) {
                    request.timeout_us = Some(self.rng.between(MS, SECOND));
                }
                // Only a cancellation ends this watch at the node.
                if is_watch && is_abandoned {
                    request.timeout_us = Some(3_600 * SECOND);
                }
            }
            let node = matches!(call, Call::Status).then(|| self.random_target());
            let open_request =
                open_request.with_client((waits && number == last).then_some(client));
            let ticket = self.call_remote(client, call, node, open_request);
            if is_abandoned {
                let max_us = *self.rng.pick(&[MS, 50 * MS, SECOND]);
                let at = self.now + self.rng.between(0, max_us);
                self.schedule_remote(at, client, ClientEvent::Abandon(ticket));
            }
        }
        if !waits {
            self.schedule_client(client);
        }
    }

    fn random_target(&mut self) -> Target {
        let node = self.random_node();
        let peer = self.peer_config(node, self.sites[node]);
        (peer.name, peer.address)
    }

    /// Lets a remote client that runs request a membership change, in some cases. Returns whether
    /// it has done so.
    pub(super) fn sends_remote_change(&mut self, request: &Request) -> bool {
        if self.remotes.is_empty() || self.scenario.clients == 0 || self.rng.permille(600) {
            return false;
        }
        let client = self.rng.between(0, self.remotes.len() as u64 - 1) as usize;
        let is_running = self.remotes[client].suspended_until <= self.now;
        if is_running {
            let open_request = self.clients.conf_change(request);
            self.call_remote(client, Call::Request(request.clone()), None, open_request);
        }
        is_running
    }

    /// Passes a call to a client that is not suspended, and returns its ticket.
    pub(in crate::sim) fn call_remote(
        &mut self,
        client: usize,
        call: Call,
        node: Option<Target>,
        open_request: OpenRequest,
    ) -> u64 {
        let own_timeout_us = if let Call::Request(it) = &call { it.timeout_us } else { None };
        let timeout_us = own_timeout_us.unwrap_or(self.scenario.request_timeout_us);
        let is_urgent = call.lane() == Lane::Urgent;
        // Urgent commands are ordered only among themselves.
        let run = (self.endpoint(client), 2 * self.remotes[client].number + u64::from(is_urgent));
        let description = self.trace.is_enabled().then(|| open_request.describe());
        let number = self.env.clients.on_sent(open_request, run, self.now);
        self.trace_remote(client, || {
            let (kind, text) =
                (if is_urgent { "urgent " } else { "" }, description.unwrap_or_default());
            format!("sent request {number} for {} ms: {kind}{text}", timeout_us / MS)
        });
        let ticket = CallTicket { number, is_abandoned: Rc::new(Cell::new(false)) };
        self.remotes[client].calls.insert(number, Rc::clone(&ticket.is_abandoned));
        self.pass_to_remote(client, ClientInput::Call { ticket, call, node, timeout_us });
        let deadline = self.now + timeout_us + SLACK_US;
        self.schedule_remote(deadline, client, ClientEvent::Deadline(number));
        number
    }

    fn pass_to_remote(&mut self, client: usize, input: ClientInput) {
        self.remotes[client].thread.inputs.push(input);
        self.wake_remote(client, self.now);
    }

    fn wake_remote(&mut self, client: usize, at: u64) {
        if self.remotes[client].thread.wake(at) {
            self.schedule_remote(at, client, ClientEvent::Step);
        }
    }

    pub(super) fn on_remote_event(&mut self, client: usize, event: ClientEvent) -> StepResult {
        let (now, end, process) = (self.now, self.link_end(client), &self.remotes[client]);
        let resumes_at = process.suspended_until;
        match event {
            ClientEvent::Step if process.thread.step_at == now => {
                self.remotes[client].thread.step_at = u64::MAX;
                if resumes_at <= now {
                    return self.run_remote_step(client);
                }
                self.wake_remote(client, resumes_at);
            }
            ClientEvent::DatagramAtNode { to, bytes } => {
                if let Some(node) = self.node_at(to).filter(|it| self.network.is_open(end, *it)) {
                    self.deliver_to_server(node, self.remote_address(client), bytes);
                }
            }
            ClientEvent::DatagramAtClient { from, bytes }
                if process.thread.has_room() && self.network.is_open(from, end) =>
            {
                self.pass_to_remote(client, ClientInput::Datagram(bytes));
            }
            ClientEvent::LookupDone { process: number, name, found }
                if number == process.number =>
            {
                let result = Some(found).filter(|it| !it.is_empty()).ok_or("no address".into());
                self.pass_to_remote(client, ClientInput::Resolved(name, result));
            }
            ClientEvent::Abandon(ticket) if process.calls.contains_key(&ticket) => {
                process.calls[&ticket].set(true);
                self.trace_remote(client, || format!("abandons request {ticket}"));
                let deadline = now + MAX_UNNOTICED_US + SLACK_US;
                self.schedule_remote(deadline, client, ClientEvent::Deadline(ticket));
            }
            ClientEvent::Deadline(ticket) if process.calls.contains_key(&ticket) => {
                if resumes_at + SLACK_US <= now {
                    let what = format!("request {ticket} of remote{client} has no result");
                    return self.verify(None, broken(&ENDS_IN_TIME, what));
                }
                self.schedule_remote(resumes_at + SLACK_US, client, event);
            }
            // The event belongs to a step that was moved, to a call that has ended, or to a process
            // that was killed.
            _ => {}
        }
        Ok(())
    }

    fn run_remote_step(&mut self, client: usize) -> StepResult {
        self.stepping_node = None;
        let (now, mut sent) = (self.now, SentDatagrams::default());
        let process = &mut self.remotes[client];
        let (time, deadline) = process.step(&mut sent, now);
        let sleeps = process.thread.check_sleep("a remote client", deadline, time);
        let (due, number) = (process.clock.when(deadline).max(now + 1), process.number);
        let lookups = std::mem::take(&mut process.client.output.lookups);
        for warning in std::mem::take(&mut process.client.output.warnings) {
            self.trace_remote(client, || warning);
        }
        for name in lookups {
            // The name service has faults for the hosts of the nodes only.
            let (found, delay_us) = self.resolve_for(self.link_end(client), &name);
            let event = ClientEvent::LookupDone { process: number, name, found };
            self.schedule_remote(now + delay_us, client, event);
        }
        self.wake_remote(client, due);
        self.send_to_nodes(client, sent);
        self.verify(None, sleeps)?;
        self.take_remote_results(client)
    }

    fn take_remote_results(&mut self, client: usize) -> StepResult {
        for (ticket, result) in std::mem::take(&mut self.remotes[client].client.output.results) {
            self.remotes[client].calls.remove(&ticket.number);
            self.record_answer(self.endpoint(client), ticket.number, result)?;
        }
        Ok(())
    }

    fn remote_address(&self, client: usize) -> SocketAddr {
        let ip = if self.scenario.loopback { Ipv4Addr::LOCALHOST } else { [10, 1, 0, 1].into() };
        (ip, FIRST_PORT + client as u16).into()
    }

    fn send_to_nodes(&mut self, client: usize, sent: SentDatagrams) {
        for (address, bytes) in sent.0 {
            let to = site_of(address);
            let Some(node) = self.node_at(to) else { continue };
            let is_cut = self.remotes[client].cut_links.0 >> node & 1 == 1;
            let event = |bytes| ClientEvent::DatagramAtNode { to, bytes };
            self.transmit(client, (self.link_end(client), node), is_cut, &bytes, event);
        }
    }

    pub(super) fn send_to_client(&mut self, node: usize, to: SocketAddr, bytes: &[u8]) {
        let client = usize::from(to.port() - FIRST_PORT);
        let is_cut = self.remotes[client].cut_links.1 >> node & 1 == 1;
        let event = |bytes| ClientEvent::DatagramAtClient { from: node, bytes };
        self.transmit(client, (node, self.link_end(client)), is_cut, bytes, event);
    }

    /// Sends a datagram from or to a client. `is_cut` is whether its last cut has included this link.
    fn transmit(
        &mut self,
        client: usize,
        link: (usize, usize),
        is_cut: bool,
        bytes: &[u8],
        event: impl Fn(Vec<u8>) -> ClientEvent,
    ) {
        let (now, ClientProcess { cut_until, distance_us, .. }) = (self.now, &self.remotes[client]);
        if is_cut && now < *cut_until {
            return;
        }
        let distance_us = *distance_us;
        self.trace.mark([now, 7, (link.0 * 64 + link.1) as u64, crc32fast::hash(bytes).into()]);
        for arrival in self.env.network.send(now, link, bytes, &self.env.faults) {
            self.schedule_remote(arrival.at + distance_us, client, event(arrival.bytes));
        }
    }
}
