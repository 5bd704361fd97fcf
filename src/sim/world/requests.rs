//! Sends the requests of the simulated clients, and checks the answers.

use std::time::Duration;

use crate::api::reply::{RawReply, RequestResult};
use crate::api::request::Request;
use crate::api::status::Role;

use super::super::clients::OpenRequest;
use super::super::clock::TRUE_RATE;
use super::super::node::NodeEvent;
use super::super::remote_process::FIRST_HOST_TICKET;
use super::super::rng::micros;
use super::{SimWorld, StepResult, WorldEvent};

impl SimWorld {
    /// Schedules the next requests of a client, unless it has been stopped.
    pub(crate) fn schedule_client(&mut self, client: usize) {
        if client >= self.scenario.clients {
            return;
        }
        let pause_us = self.rng.between(0, self.scenario.max_client_pause_us);
        self.schedule(self.now + pause_us, WorldEvent::ClientRequest(client));
    }

    /// Sends the next requests of a client to one of the running nodes.
    pub(super) fn send_client_requests(&mut self, client: usize) {
        if client < self.remotes.len() {
            return self.send_remote_calls(client);
        }
        let running: Vec<usize> = (0..self.nodes.len())
            .filter(|node_index| self.running(*node_index).is_some())
            .collect();
        if running.is_empty() {
            return self.schedule_client(client);
        }
        // Most requests go to nodes that can answer.
        let can_answer = |node_index: &usize| {
            let role = self.cluster(*node_index).map(|cluster| cluster.raft().role());
            !matches!(role, Some(Role::Uninitialized | Role::Removed))
        };
        let answering: Vec<usize> = running.iter().copied().filter(can_answer).collect();
        let picks_any_node = answering.is_empty() || self.rng.permille(50);
        let node_index = *self.rng.pick(if picks_any_node { &running } else { &answering });
        let requests = self.env.clients.next(&self.env.scenario);
        let last = requests.len() - 1;
        for (number, (request, open_request)) in requests.into_iter().enumerate() {
            // The client continues when the last request of the batch is answered.
            let client = (number == last).then_some(client);
            let request = match self.env.faults.short_timeout_permille {
                rate if rate > 0 && self.rng.permille(rate) => {
                    request.within(Duration::from_millis(self.rng.between(1, 1_000)))
                }
                _ => request,
            };
            self.send_request(node_index, request, open_request.with_client(client));
        }
    }

    /// Sends a request to a node and returns the ticket of the request.
    pub(crate) fn send_request(
        &mut self,
        node_index: usize,
        request: Request,
        open_request: OpenRequest,
    ) -> u64 {
        let client = open_request.client;
        let description = self.trace.is_enabled().then(|| open_request.describe());
        let run = (node_index, self.nodes[node_index].starts);
        let ticket = self.env.clients.on_sent(open_request, run, self.now);
        if let Some(description) = description {
            let client = client.map_or("a client".to_string(), |client| format!("client {client}"));
            self.trace_node(node_index, || {
                format!("{client} sent request {ticket}: {description}")
            });
        }
        let now = self.now;
        if let Some(running) = &mut self.nodes[node_index].running {
            running.enqueue(NodeEvent::Request(ticket, request), now);
        }
        ticket
    }

    /// Passes an answer of a node to its client, or to the server that has sent the request.
    pub(super) fn on_answer(
        &mut self,
        node_index: usize,
        ticket: u64,
        answer: RequestResult,
    ) -> StepResult {
        if ticket < FIRST_HOST_TICKET {
            return self.record_answer(node_index, ticket, answer);
        }
        self.answer_server(node_index, ticket, answer);
        Ok(())
    }

    /// Checks the answer of a node or a remote client to a request. Its client then continues.
    pub(super) fn record_answer(
        &mut self,
        endpoint: usize,
        ticket: u64,
        answer: RequestResult,
    ) -> StepResult {
        let remote = endpoint.checked_sub(self.nodes.len());
        let answer = answer.map(RawReply::decode);
        // An age does not include the way to a remote client.
        let aged_at = remote.and_then(|_| self.clients.sent_at(ticket)).unwrap_or(self.now);
        let age = answer.as_ref().ok().and_then(|reply| reply.age);
        let fresh_at = age.map_or(0, |age| aged_at.saturating_sub(self.max_true_age_us(age)));
        let committed = self.history.committed_entries();
        let request = self.env.clients.on_answer(ticket, &answer, committed, fresh_at, self.now);
        let node_index = remote.is_none().then_some(endpoint);
        let request = request.map_err(|violation| self.violation(node_index, violation))?;
        self.env.trace.mark([self.now, 4, ticket, answer.as_ref().map_or(0, |reply| reply.index)]);
        let line = || match &answer {
            Ok(reply) => {
                format!("answered request {ticket}: {} index={}", reply.value, reply.index)
            }
            Err(error) => format!("answered request {ticket}: {error}"),
        };
        match remote {
            Some(client) => self.trace_remote(client, line),
            None => self.trace_node(endpoint, line),
        }
        #[cfg(test)]
        self.failed_requests.extend(answer.err().map(|error| (ticket, (endpoint, error))));
        request.client.into_iter().for_each(|client| self.schedule_client(client));
        Ok(())
    }

    /// Returns how old a state can be if its node reports this age. Clocks can be slow, and the age
    /// does not include the time that a heartbeat spent in the network.
    fn max_true_age_us(&self, age: Duration) -> u64 {
        // The clocks of the leader and the follower both round to microseconds.
        (micros(age) + 2) * TRUE_RATE / self.lowest_clock_rate + self.network.longest_delay_us
    }

    /// Stops all clients.
    pub(crate) fn stop_clients(&mut self) {
        self.events.retain(|_, event| !matches!(event, WorldEvent::ClientRequest(_)));
        self.scenario.clients = 0;
    }
}
