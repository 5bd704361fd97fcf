//! Encodes the chunks of a snapshot, and the requests for them. `codec` describes the format.

use bytes::Bytes;

use crate::cluster::wire::message::{FetchChunk, Message};
use crate::raft::message::InstallSnapshot;
use crate::types::encoding::entry::{take_operation, take_term};
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::encoding::snapshot::{put_snapshot_meta, take_snapshot_meta};
use crate::types::ids::NodeId;

use super::{
    DecodeError, KIND_FETCH_CHUNK, KIND_FETCH_CHUNK_REPLY, KIND_INSTALL_SNAPSHOT, put_numbers,
};

/// Appends a message with a chunk of a snapshot, but without the data at its end. Returns the data.
/// Panics if the message contains no chunk.
pub fn put_chunk_head<'a>(message: &'a Message, out: &mut Vec<u8>) -> &'a Bytes {
    match message {
        Message::FetchChunkReply(m) => put_chunk_fields(&m.chunk, Some(m.follower), out),
        _ => put_chunk_fields(message.chunk().expect("the message contains a chunk"), None, out),
    }
}

/// Appends a `FetchChunkReply` for this follower, or an `InstallSnapshot` if there is none.
pub(super) fn put_chunk(chunk: &InstallSnapshot, follower: Option<NodeId>, out: &mut Vec<u8>) {
    let data = put_chunk_fields(chunk, follower, out);
    out.extend_from_slice(data);
}

fn put_chunk_fields<'a>(
    chunk: &'a InstallSnapshot,
    follower: Option<NodeId>,
    out: &mut Vec<u8>,
) -> &'a Bytes {
    if let Some(follower) = follower {
        out.push(KIND_FETCH_CHUNK_REPLY);
        out.extend_from_slice(&follower.0.to_le_bytes());
    } else {
        out.push(KIND_INSTALL_SNAPSHOT);
    }
    put_varint(out, chunk.term.0);
    put_varint(out, chunk.seq);
    put_snapshot_meta(&chunk.id, out);
    let data = chunk.data.in_memory().expect("the engine has read the chunk");
    put_varint(out, chunk.offset);
    put_varint(out, data.len() as u64);
    data
}

pub(super) fn take_chunk(from: &mut Reader<'_>) -> Result<InstallSnapshot, DecodeError> {
    Ok(InstallSnapshot {
        term: take_term(from)?,
        seq: from.varint()?,
        id: take_snapshot_meta(from)?,
        offset: from.varint()?,
        data: take_operation(from)?.into(),
    })
}

pub(super) fn put_request(request: &FetchChunk, out: &mut Vec<u8>) {
    put_numbers(KIND_FETCH_CHUNK, [request.term.0, request.seq], out);
    out.extend_from_slice(&request.follower.0.to_le_bytes());
    put_snapshot_meta(&request.id, out);
    put_varint(out, request.offset);
    put_varint(out, request.length);
}

pub(super) fn take_request(from: &mut Reader<'_>) -> Result<FetchChunk, DecodeError> {
    Ok(FetchChunk {
        term: take_term(from)?,
        seq: from.varint()?,
        follower: NodeId(from.u64()?),
        id: take_snapshot_meta(from)?,
        offset: from.varint()?,
        length: from.varint()?,
    })
}
