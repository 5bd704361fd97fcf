//! The clients of the simulated nodes: commands, reads and configuration changes.

use bytes::Bytes;

use super::world::{MS, World};
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::wire::message::Propose;
use crate::cluster::wire::message::{ConfChangeOutcome, ConfChangeReply, ConfChangeRequest};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;
use crate::types::membership::ConfChange;

impl World {
    /// Proposes an operation to a node, which appends it or forwards it to the leader. Returns
    /// false if it can do neither.
    pub fn propose(&mut self, node_index: usize, operation: &str) -> bool {
        let operation = Bytes::from(operation.to_string());
        let taken = self.step(node_index, |protocol, _| match protocol.raft().leads() {
            true => protocol.propose(operation).is_ok(),
            false => protocol.propose_all(Propose { retry: false, operations: vec![operation] }),
        });
        taken == Some(true)
    }

    /// Requests a read from a node and returns the id of the read. `None` if the node is down or
    /// knows no leader.
    pub fn read(&mut self, node_index: usize) -> Option<u64> {
        let node = &mut self.nodes[node_index];
        node.last_read_id += 1;
        let id = node.last_read_id;
        let boot_id = node.protocol.as_ref()?.raft().me().boot_id;
        self.history.read_asked(boot_id, id);
        self.step(node_index, |protocol, now| protocol.read(id, now))
            .filter(|taken| *taken)
            .map(|_| id)
    }

    /// Requests a configuration change or a leadership transfer from a node. Returns false if the
    /// node knows no leader.
    pub fn request_change(&mut self, node_index: usize, conf_change: ConfChange) -> bool {
        let node = &mut self.nodes[node_index];
        let id = node.conf_change.as_ref().map_or(1, |last| last.id + 1);
        let change = ConfChangeRequest { id, permit: None, change: conf_change };
        node.conf_change = Some(change.clone());
        self.step(node_index, |protocol, now| protocol.change(change, now)) == Some(true)
    }

    /// Sends the latest configuration change of a node again, like the engine does after a timeout.
    pub fn repeat_change_request(&mut self, node_index: usize) -> bool {
        let Some(change) = self.nodes[node_index].conf_change.clone() else { return false };
        self.step(node_index, |protocol, now| protocol.change(change, now)) == Some(true)
    }

    /// Returns the request that adds a node with its address.
    pub fn add_request(&self, node_index: usize, voter: bool) -> ConfChange {
        let address = self.address_of(node_index);
        ConfChange::Add { name: self.nodes[node_index].name.clone(), address, voter }
    }

    /// Returns the reply to the latest configuration change of a node, if it has arrived.
    pub fn conf_change_reply(&self, node_index: usize) -> Option<&ConfChangeReply> {
        let id = self.nodes[node_index].conf_change.as_ref()?.id;
        self.nodes[node_index].conf_change_replies.iter().rev().find(|answer| answer.id == id)
    }

    /// Requests to add a node with its address.
    pub fn request_add(&mut self, asked: usize, node_index: usize, voter: bool) {
        let change = self.add_request(node_index, voter);
        assert!(self.request_change(asked, change), "no leader is known");
    }

    pub fn request_removal(&mut self, asked: usize, node_index: usize) {
        let name = self.nodes[node_index].name.clone();
        assert!(self.request_change(asked, ConfChange::Remove { name }), "no leader is known");
    }

    pub fn request_transfer(&mut self, asked: usize, node_index: usize) {
        let to = self.nodes[node_index].name.clone();
        assert!(self.request_change(asked, ConfChange::Transfer { to }), "no leader is known");
    }

    /// Waits for the outcome of the latest configuration change of a node.
    pub fn outcome(&mut self, asked: usize) -> ConfChangeOutcome {
        self.run_until(5_000 * MS, "an answer", |world| world.conf_change_reply(asked).is_some());
        self.conf_change_reply(asked).expect("it has arrived").outcome.clone()
    }

    /// Waits until the latest configuration change of a node is done.
    pub fn wait_until_done(&mut self, asked: usize) {
        let outcome = self.outcome(asked);
        assert!(matches!(outcome, ConfChangeOutcome::Done { .. }), "{outcome:?}");
    }

    /// Adds a node with its address.
    pub fn add(&mut self, asked: usize, node_index: usize, voter: bool) {
        self.request_add(asked, node_index, voter);
        self.wait_until_done(asked);
    }

    pub fn remove(&mut self, asked: usize, node_index: usize) {
        self.request_removal(asked, node_index);
        self.wait_until_done(asked);
    }

    pub fn warnings(&self, node_index: usize) -> Vec<&str> {
        let events = self.nodes[node_index].trace_events.iter();
        let warnings = events.filter_map(|event| match event {
            TraceEvent::Warning(text) => Some(text.as_str()),
            _ => None,
        });
        warnings.collect()
    }

    /// Sends the latest configuration change of a node again if its permit has arrived.
    pub(super) fn use_permit(&mut self, node_index: usize) {
        let clock = self.clock(node_index);
        let node = &mut self.nodes[node_index];
        if std::mem::take(&mut node.is_permitted)
            && let (Some(protocol), Some(conf_change)) = (&mut node.protocol, &node.conf_change)
        {
            protocol.change(conf_change.clone(), clock);
        }
    }

    /// Processes a reply to the latest configuration change of a node.
    pub(super) fn on_conf_change_reply(&mut self, node_index: usize, reply: ConfChangeReply) {
        self.check_reply(node_index, &reply);
        let node = &mut self.nodes[node_index];
        // Like the engine, ignore permits for requests that have been answered.
        let has_ended = node.conf_change_replies.iter().any(|known| known.id == reply.id);
        let request = node.conf_change.as_mut();
        let Some(request) = request.filter(|r| (r.id, r.permit) == (reply.id, reply.permit)) else {
            return;
        };
        match reply.outcome {
            ConfChangeOutcome::Permitted(permit) if !has_ended => {
                request.permit = Some(permit);
                node.is_permitted = true;
            }
            ConfChangeOutcome::Permitted(_) => {}
            _ => node.conf_change_replies.push(reply),
        }
    }

    /// Checks that a configuration change is committed if the reply says that it is done.
    fn check_reply(&self, node_index: usize, reply: &ConfChangeReply) {
        let ConfChangeOutcome::Done { index, members, .. } = &reply.outcome else { return };
        let cluster = self.protocol(node_index).raft().hard_state().cluster.unwrap_or_default();
        let committed = self.history.committed_in(cluster);
        let entry = committed.get(index.0 as usize - 1).map(|(entry, _)| &entry.payload);
        let is_committed = matches!(entry, Some(Payload::Internal(InternalEntry::Members(there)))
            if there.members == members.members);
        assert!(is_committed, "{members:?} was reported as committed at {index}: {entry:?}");
    }
}
