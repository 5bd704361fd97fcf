//! Identifies long messages, so that a link does not queue one that is already in transit.

use crate::cluster::wire::message::{FetchChunkReply, Message};
use crate::raft::message::{InstallSnapshot, RaftMessage};

use super::Header;

/// The upper half of a tag is the kind of its message.
const KIND_BITS: u64 = u64::MAX << 32;
const APPEND_TAG: u64 = 1 << 32;
const PROPOSE_TAG: u64 = 2 << 32;
const CHUNK_TAG: u64 = 3 << 32;

/// Returns a tag that identifies a message which may need fragments. Appends are identified by
/// their range of entries, because a leader never rewrites its log within a term. Operations are
/// identified by their first bytes, which contain session and sequence number. The tag is never 0.
/// Returns `None` for messages without client data, which are normally short.
pub(super) fn long_tag(message: &Message, header: &Header) -> Option<u64> {
    let mut hasher = crc32fast::Hasher::new();
    match message {
        Message::Raft(RaftMessage::AppendEntries(append)) => {
            let count = append.entries.len() as u64;
            for number in [append.prev_log_index.0, count, append.term.0, header.from.boot_id.0] {
                hasher.update(&number.to_le_bytes());
            }
            Some(APPEND_TAG | u64::from(hasher.finalize()))
        }
        Message::Propose(propose) => {
            for operation in &propose.operations {
                hasher.update(&operation[..operation.len().min(32)]);
            }
            Some(PROPOSE_TAG | u64::from(hasher.finalize()))
        }
        Message::Raft(RaftMessage::InstallSnapshot(chunk)) => {
            for number in [chunk.id.index.0, chunk.id.term.0, chunk.offset] {
                hasher.update(&number.to_le_bytes());
            }
            Some(CHUNK_TAG | u64::from(hasher.finalize()))
        }
        Message::FetchChunkReply(FetchChunkReply { follower, chunk }) => {
            let InstallSnapshot { term, id, offset, data, .. } = chunk;
            for number in [term.0, follower.0, id.index.0, *offset, data.length()] {
                hasher.update(&number.to_le_bytes());
            }
            Some(CHUNK_TAG | u64::from(hasher.finalize()))
        }
        _ => None,
    }
}

/// Returns whether a tag belongs to a message with forwarded commands.
pub(super) fn is_proposal_tag(tag: u64) -> bool {
    tag & KIND_BITS == PROPOSE_TAG
}

/// Returns whether a tag belongs to a message with entries or snapshot data.
pub(super) fn is_append_or_chunk_tag(tag: u64) -> bool {
    matches!(tag & KIND_BITS, APPEND_TAG | CHUNK_TAG)
}
