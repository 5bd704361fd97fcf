//! The output of a node until the next flush.
//!
//! A message may only be sent when the term, vote and cluster that it depends on are durable (Raft
//! Figure 2). Otherwise a node that crashes too early could vote for two candidates in one term.
//! The outbox holds back such messages. Only replies to heartbeats and the messages of
//! `send_to_address` can overtake them.

use std::collections::VecDeque;

use ::core::net::SocketAddr;

use crate::cluster::trace::{TraceEvent, TraceLevel};
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::event::Recipient;
use crate::types::ids::{NodeId, NodeInstance, WriteNumber};
use crate::types::limit::Limit;

use crate::cluster::Cluster;
use crate::cluster::ready::{OutboundMessage, Ready};

/// Maximum number of messages that wait for a write. Further messages are dropped, as if the
/// network had lost them. Without a limit, a stalled disk could fill the memory.
pub const MAX_AWAITING_WRITE: Limit<usize> = Limit::new(4096, 2..=10);

/// The output that a node has not returned yet.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct Outbox {
    /// The messages, results and trace events that the next flush returns. Messages are added with
    /// `send`.
    pub ready: Ready,
    /// Messages that wait for a write, in order.
    pub awaiting_write: VecDeque<(WriteNumber, OutboundMessage)>,
}

impl Outbox {
    /// Adds a message that depends on this write.
    pub fn send(&mut self, message: OutboundMessage, write: WriteNumber, is_written: bool) {
        if is_written {
            self.ready.messages.push(message);
        } else if self.awaiting_write.len() < MAX_AWAITING_WRITE.get() {
            let last = self.awaiting_write.back().map(|(write, _)| *write);
            assert!(last <= Some(write), "{write:?} after {last:?}, so it would be sent too late");
            self.awaiting_write.push_back((write, message));
        }
    }

    /// Releases the messages whose writes are complete.
    pub fn on_written(&mut self, is_written: impl Fn(WriteNumber) -> bool) {
        while self.awaiting_write.front().is_some_and(|(write, _)| is_written(*write)) {
            let released = self.awaiting_write.pop_front();
            self.ready.messages.extend(released.map(|(_, message)| message));
        }
    }

    /// Drops all messages, because the node has failed.
    pub fn drop_messages(&mut self) {
        self.ready.messages.clear();
        self.awaiting_write.clear();
    }

    /// Returns the output in `ready`, and reuses its buffers.
    pub fn take(&mut self, ready: &mut Ready) {
        ready.clear();
        std::mem::swap(ready, &mut self.ready);
    }

    /// Returns the messages that wait for a write. All other messages and all results must have
    /// been taken.
    #[cfg(test)]
    pub fn awaiting_write(&self) -> &VecDeque<(WriteNumber, OutboundMessage)> {
        let Ready { messages, reads, changes, .. } = &self.ready;
        assert!(messages.is_empty() && reads.is_empty(), "some output was not processed");
        assert!(changes.is_empty(), "the model has no configuration changes");
        &self.awaiting_write
    }
}

impl Cluster {
    /// Sends a message to a node as soon as term, vote and cluster are durable. Returns false if
    /// the node is not verified.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) -> bool {
        self.send_after(self.raft.writes().hard_gate(), Recipient::Node(to), message)
    }

    /// Like `send`, but only to this node instance. Returns false if the instance is not verified.
    pub(crate) fn send_to_instance(&mut self, to: NodeInstance, message: Message) -> bool {
        self.send_after(self.raft.writes().hard_gate(), Recipient::Instance(to), message)
    }

    /// Sends a message when this write is complete. Returns false if the recipient is not verified.
    pub(crate) fn send_after(
        &mut self,
        write: WriteNumber,
        to: Recipient,
        message: Message,
    ) -> bool {
        let peer = self.peers.by_node_id(to.node_id());
        let known = peer.and_then(|peer| peer.verified.zip(peer.address));
        let Some((verified, address)) = known else { return false };
        if matches!(to, Recipient::Instance(instance) if instance != verified) {
            return false;
        }
        self.post(address, verified, message, write);
        true
    }

    /// Sends a message to a node instance that may not be verified. The message must depend on
    /// neither the current term nor the vote, like a `Hello` or a notice of a committed removal. It
    /// waits only until the cluster is durable, so a node that writes its vote stays reachable.
    pub(crate) fn send_to_address(
        &mut self,
        address: SocketAddr,
        to: NodeInstance,
        message: Message,
    ) {
        self.post(address, to, message, self.raft.writes().cluster_gate());
    }

    fn post(
        &mut self,
        address: SocketAddr,
        to: NodeInstance,
        message: Message,
        write: WriteNumber,
    ) {
        self.trace(TraceLevel::Messages, || {
            TraceEvent::Message(format!("to {address}: {message:?}"))
        });
        let cluster = self.raft.hard_state().cluster.unwrap_or_default();
        let is_hello = matches!(message, Message::Hello(_));
        assert!(is_hello || cluster.0 != 0, "an uninitialized node sends {message:?}");
        assert!(is_hello || to != Envelope::ANYONE, "no recipient for {message:?}");
        assert!(
            write <= self.raft.writes().hard_gate(),
            "a message waits for an unknown {write:?}"
        );
        let envelope = Envelope { cluster, from: self.raft.me(), to, message };
        let is_written = self.raft.writes().is_completed(write);
        self.outbox.send(OutboundMessage { address, envelope }, write, is_written);
    }
}
