//! Runs the servers for remote clients. Each has steps of its own, like the thread of a real node.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::api::config::RemoteAccess;
use crate::api::reply::RequestResult;
use crate::remote::link::LinkSettings;
use crate::remote::server::{Server, ServerConfig};
use crate::transport::path::DatagramLimits;
use crate::types::testing::seed_from;

use super::super::node::NodeEvent;
use super::super::remote_process::{SentDatagrams, ServerInput, ServerThread, SimHost, SimThread};
use super::{SimWorld, StepResult, WorldEvent};

/// The default range of the election timeouts, in microseconds.
pub(super) const ELECTION_TIMEOUT_US: (u64, u64) = (150_000, 300_000);

impl SimWorld {
    /// Returns the settings of a process that was started this number of times.
    pub(super) fn link_settings(&self, starts: u64) -> LinkSettings {
        LinkSettings {
            secrets: self.scenario.secrets(starts),
            limits: DatagramLimits::WHOLE,
            buffer_bytes: 2 << 20,
            election_timeout_us: ELECTION_TIMEOUT_US.0,
        }
    }

    /// Queues a datagram of a client, unless the node is stopped.
    pub(super) fn deliver_to_server(&mut self, node: usize, from: SocketAddr, bytes: Vec<u8>) {
        let Some(time) = self.running(node).map(|it| it.clock.shows(self.now)) else { return };
        if !self.servers.contains_key(&node) {
            let (access, link) =
                (Some(RemoteAccess::All), self.link_settings(self.nodes[node].starts));
            let config =
                ServerConfig { cluster_name: String::new(), has_own_secret: true, access, link };
            let server = Server::new(config, seed_from(self.rng.number()));
            let (thread, calls) = (SimThread::new(), BTreeMap::new());
            self.servers.insert(node, ServerThread { server, thread, calls, time, busy_until: 0 });
        }
        if let Some(server) = self.servers.get_mut(&node).filter(|it| it.thread.has_room()) {
            server.thread.inputs.push(ServerInput::Datagram(bytes, from));
            self.wake_server(node, self.now);
        }
    }

    /// Queues the result of a request that the server has passed to the engine.
    pub(super) fn answer_server(&mut self, node: usize, ticket: u64, result: RequestResult) {
        if let Some(server) = self.servers.get_mut(&node) {
            server.thread.inputs.push(ServerInput::Answered(ticket, result));
            self.wake_server(node, self.now);
        }
    }

    pub(in crate::sim) fn wake_server(&mut self, node: usize, at: u64) {
        if self.servers.get_mut(&node).is_some_and(|server| server.thread.wake(at)) {
            self.schedule(at, WorldEvent::ServerStep(node));
        }
    }

    /// Executes the step of a server if it is due, and the node is not paused.
    pub(super) fn run_server_step(&mut self, node: usize) -> StepResult {
        let now = self.now;
        let Some(server) = self.servers.get_mut(&node).filter(|it| it.thread.step_at == now) else {
            return Ok(());
        };
        server.thread.step_at = u64::MAX;
        match self.running(node).map_or(0, |running| running.paused_until) {
            until if until > now => self.wake_server(node, until),
            _ => self.serve(node)?,
        }
        Ok(())
    }

    /// Lets the server of a node that has stopped send its last results, and close its sessions.
    pub(super) fn stop_server(&mut self, node: usize) -> StepResult {
        self.serve(node)?;
        self.servers.remove(&node);
        Ok(())
    }

    fn serve(&mut self, node_index: usize) -> StepResult {
        let (now, env, node) = (self.now, &mut self.env, &mut self.nodes[node_index]);
        let Some(ServerThread { server, thread, calls, time, busy_until }) =
            env.servers.get_mut(&node_index)
        else {
            return Ok(());
        };
        env.stepping_node = Some(node_index);
        let commit_index = node.running.as_mut().map_or(0, |running| {
            *time = running.clock.shows(now);
            let unapplied = running.engine.state_freshness(*time).unapplied_commits;
            running.engine.status().commit_index().0.max(running.engine.applied().0 + unapplied)
        });
        let mut host = SimHost {
            name: &node.name,
            engine: node.running.as_ref().map(|running| &running.engine),
            commit_index,
            time: *time,
            is_busy: now < *busy_until,
            calls,
            last_ticket: &mut env.last_host_ticket,
            requests: Vec::new(),
            notes: Vec::new(),
            result: Ok(()),
        };
        let mut sent = SentDatagrams::default();
        for input in thread.inputs.drain(..) {
            match input {
                ServerInput::Datagram(mut bytes, from) if host.engine.is_some() => {
                    server.on_datagram((&mut bytes, from), &mut host, &mut sent, *time);
                }
                ServerInput::Datagram(..) => {}
                ServerInput::Answered(ticket, result) => host.on_answer(server, ticket, result),
            }
        }
        if host.engine.is_none() {
            server.stop(&mut host, &mut sent, *time);
        }
        let deadline = server.flush(&mut host, &mut sent, *time);
        let sleeps = thread.check_sleep("its server", deadline, *time);
        let SimHost { requests, notes, result, .. } = host;
        if let Some(running) = &mut node.running {
            for (ticket, request) in requests {
                running.enqueue(NodeEvent::Request(ticket, request), now);
            }
            let due = running.clock.when(deadline).max(now + 1);
            self.wake_server(node_index, due);
        }
        notes.into_iter().for_each(|note| self.trace_node(node_index, || note.to_string()));
        sent.0.into_iter().for_each(|(to, bytes)| self.send_to_client(node_index, to, &bytes));
        self.verify(Some(node_index), result.and(sleeps))
    }
}
