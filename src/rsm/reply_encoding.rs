//! The encoding of a cached reply in a snapshot. Sessions, request ids and clients contain replies.

use std::num::NonZeroU64;

use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::ids::Term;

use super::corrupt_snapshot::{CorruptSnapshot, ensure};
use super::value_cache::ValueRef;
use super::{AgreedState, CachedReply};

/// Decodes a reply and adds a holder to its value. Returns `None` for a free slot.
pub(super) fn take_reply(
    state: &mut AgreedState,
    reader: &mut Reader<'_>,
) -> Result<Option<CachedReply>, CorruptSnapshot> {
    let Some(reply) = read_reply(reader)? else { return Ok(None) };
    claim_reply(state, reply).map(Some)
}

/// Like `take_reply`, for the slot of a session. It can also contain the refusal of a command.
pub(super) fn take_slot(
    state: &mut AgreedState,
    reader: &mut Reader<'_>,
) -> Result<Option<CachedReply>, CorruptSnapshot> {
    let Some(reply) = read_reply(reader)? else { return Ok(None) };
    let is_refusal = reply.value == ValueRef::ID_IN_USE;
    let value = if is_refusal { ValueRef::NULL } else { reply.value };
    claim_reply(state, CachedReply { value, ..reply }).map(|_| Some(reply))
}

fn claim_reply(
    state: &mut AgreedState,
    reply: CachedReply,
) -> Result<CachedReply, CorruptSnapshot> {
    let CachedReply { index, term, value } = reply;
    let newest = state.newest.as_ref().map_or((0, 0), |entry| (entry.index, entry.term));
    ensure(index.get() <= newest.0 && term.0 <= newest.1, || {
        format!("a reply to entry {index} of term {term}, but the newest command is {newest:?}")
    })?;
    ensure(state.values.claim(value), || format!("{value:?} does not exist"))?;
    Ok(reply)
}

/// Like `take_reply`, but does not use the state.
#[inline(always)]
pub(super) fn read_reply(reader: &mut Reader<'_>) -> Result<Option<CachedReply>, DecodeError> {
    let Some(index) = NonZeroU64::new(reader.varint()?) else {
        return Ok(None);
    };
    Ok(Some(CachedReply { index, term: Term(reader.varint()?), value: ValueRef::decode(reader)? }))
}

pub(super) fn put_reply(reply: CachedReply, out: &mut Vec<u8>) {
    put_varint(out, reply.index.get());
    put_varint(out, reply.term.0);
    reply.value.encode(out);
}
