//! The output of the protocol: messages, a write, a received snapshot, results of reads and
//! changes, host names to resolve, and trace events.
//!
//! The caller processes the output in this order: it sends the messages, starts the write, and then
//! handles the results. All messages may be sent immediately. The protocol holds back each message
//! until the term, vote and cluster that it depends on are durable.

use ::core::net::SocketAddr;

use bytes::Bytes;

use crate::cluster::wire::membership::ConfChangeReply;
use crate::cluster::wire::message::Envelope;
use crate::raft::write_tracker::WriteRequest;
use crate::types::ids::Index;
use crate::types::membership::address::NodeAddress;
use crate::types::snapshot::SnapshotMeta;

use super::trace::TraceRecord;

pub use crate::raft::event::ReadState;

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
    /// Host names to resolve. The caller passes the results to `Cluster::resolved`.
    pub lookups: Vec<NodeAddress>,
    /// Events for the log and for subscribers.
    pub trace: Vec<TraceRecord>,
}

impl Ready {
    /// Drops the content and keeps the buffers.
    pub fn clear(&mut self) {
        self.messages.clear();
        self.write = None;
        self.truncated = None;
        self.assembled = None;
        self.reads.clear();
        self.changes.clear();
        self.lookups.clear();
        self.trace.clear();
    }

    /// Returns whether there is no output.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        let Ready { messages, write, truncated, assembled, reads, changes, lookups, trace } = self;
        messages.is_empty()
            && write.is_none()
            && truncated.is_none()
            && assembled.is_none()
            && reads.is_empty()
            && changes.is_empty()
            && lookups.is_empty()
            && trace.is_empty()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboundMessage {
    pub address: SocketAddr,
    pub envelope: Envelope,
}
