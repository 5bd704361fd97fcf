//! The output of a node until the next flush.
//!
//! A message may only be sent when the term, vote and cluster that it depends on are durable (Raft
//! Figure 2). Otherwise a node that crashes too early could vote for two candidates in one term.
//! The outbox holds back such messages. Only replies to heartbeats and the messages of
//! `send_to_address` can overtake them.
//!
//! The caller processes the output in this order: it sends the messages, starts the write, and then
//! handles the results. All messages in `Ready` may be sent immediately.

use std::collections::VecDeque;

use ::core::net::SocketAddr;
use bytes::Bytes;

use crate::cluster::diagnostics::trace::TraceRecord;
use crate::cluster::wire::state_message::StateMessage;
use crate::raft::write_tracker::WriteRequest;
use crate::types::ids::{Index, NodeId, WriteNumber};
use crate::types::limit::Limit;
use crate::types::membership::address::NodeAddress;
use crate::types::snapshot::SnapshotMeta;

use super::message::{ConfChangeReply, Envelope};

pub use crate::raft::event::ReadState;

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

    /// Records that the entries from this index on were removed from the log.
    pub fn on_truncated(&mut self, from: Index) {
        let lowest = &mut self.ready.truncated;
        *lowest = Some(lowest.map_or(from, |lowest| lowest.min(from)));
    }

    pub fn has_truncated(&self) -> bool {
        self.ready.truncated.is_some()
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
}

/// The output since the last `Cluster::flush`. The buffers are reused.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct Ready {
    pub messages: Vec<OutboundMessage>,
    pub write: Option<WriteRequest>,
    /// The lowest index at which entries were removed since the last flush. Other entries may have
    /// replaced them.
    pub truncated: Option<Index>,
    /// A complete snapshot from the leader. The caller decodes it and passes it to
    /// `Cluster::install`. It is never returned together with a write, because the content of a
    /// write is taken from the current log.
    pub assembled: Option<(SnapshotMeta, Bytes)>,
    /// Reads of this node that can be served when their index is applied.
    pub reads: Vec<ReadState>,
    /// Replies to configuration changes that this node has requested.
    pub changes: Vec<ConfChangeReply>,
    /// Messages about the states of other members, with their senders.
    pub state_messages: Vec<(NodeId, StateMessage)>,
    /// Host names to resolve. The caller passes the results to `Cluster::resolved`.
    pub lookups: Vec<NodeAddress>,
    /// Events for the log and for subscribers.
    pub trace: Vec<TraceRecord>,
}

impl Ready {
    /// Drops the content and keeps the buffers.
    pub fn clear(&mut self) {
        self.messages.clear();
        self.state_messages.clear();
        self.write = None;
        self.truncated = None;
        self.assembled = None;
        self.reads.clear();
        self.changes.clear();
        self.lookups.clear();
        self.trace.clear();
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboundMessage {
    pub address: SocketAddr,
    /// The protocol version in which to send it.
    pub version: u8,
    pub envelope: Envelope,
}
