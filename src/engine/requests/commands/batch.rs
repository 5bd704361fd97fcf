//! The commands that a node proposes together.

use bytes::Bytes;

use crate::raft::message_size::LONG_MESSAGE_BYTES;
use crate::types::limit::Limit;

/// Maximum number of commands in a message.
const MAX_BATCH_LEN: Limit<usize> = Limit::new(4096, 1..=4);

/// Collects commands for one message.
#[derive(Default)]
pub(super) struct ProposalBatch {
    pub(super) retry: bool,
    pub(super) operations: Vec<Bytes>,
    /// Sequence number and size of each command.
    pub(super) commands: Vec<(u64, usize)>,
    pub(super) size_bytes: usize,
}

impl ProposalBatch {
    pub(super) fn has_room(&self, bytes: &Bytes, retry: bool) -> bool {
        self.operations.is_empty()
            || self.retry == retry
                && self.operations.len() < MAX_BATCH_LEN.get()
                && self.size_bytes + bytes.len() + 8 <= LONG_MESSAGE_BYTES
    }

    pub(super) fn push(&mut self, seq: u64, bytes: Bytes, retry: bool) {
        self.retry = retry;
        self.size_bytes += bytes.len() + 8;
        self.commands.push((seq, bytes.len()));
        self.operations.push(bytes);
    }
}
