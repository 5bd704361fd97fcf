//! The long answers to watches that wait until the links of their clients have room.
//!
//! A node cannot delay such answers as it delays queries, because one change creates all of them.
//! Equal ones share a buffer (`rsm::watches`), which counts only once. A message contains a copy, so
//! a session gets an answer only when it can send it.

use std::collections::{BTreeMap, VecDeque};

use crate::api::error::RequestError;
use crate::api::reply::{RawReply, RequestResult};
use crate::types::encoding::output::Output;
use crate::types::ids::NodeId;

use super::ticket::Ticket;

/// Maximum length of all buffers, in bytes. A further answer ends its watch with an error. Closing
/// the session would not help, because the client would repeat all its watches.
const MAX_HELD_BYTES: usize = 128 << 20;
/// The same for a session without a held answer, so that one client cannot take all the room.
const MAX_HELD_BYTES_FOR_FIRST: usize = 160 << 20;

/// The address and the length of a buffer.
type BufferId = (usize, usize);

#[derive(Default)]
pub(super) struct HeldAnswers {
    /// No queue is empty.
    by_session: BTreeMap<NodeId, VecDeque<(Ticket, RawReply, BufferId)>>,
    /// The number of answers that share each buffer.
    holders: BTreeMap<BufferId, usize>,
    bytes: usize,
}

impl HeldAnswers {
    /// Returns the length of all buffers.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_any_for(&self, session: NodeId) -> bool {
        self.by_session.contains_key(&session)
    }

    /// Keeps the answer to a watch if it is long. Otherwise, returns the result to send now. All
    /// buffers together must fit into `room` bytes.
    pub(super) fn hold(
        &mut self,
        ticket: Ticket,
        mut reply: RawReply,
        room: usize,
    ) -> Option<RequestResult> {
        let Some(buffer) = reply.output.as_mut().and_then(Output::long_buffer) else {
            return Some(Ok(reply));
        };
        let id = (buffer.as_ptr().addr(), buffer.len());
        if !self.holders.contains_key(&id) {
            let is_first = !self.has_any_for(ticket.session);
            let limit = if is_first { MAX_HELD_BYTES_FOR_FIRST } else { MAX_HELD_BYTES };
            if self.bytes + buffer.len() > limit.min(room) {
                let reason = "too many answers to watches wait at the node; repeat this watch";
                return Some(Err(RequestError::Unavailable { reason: reason.to_string() }));
            }
            self.bytes += buffer.len();
        }
        *self.holders.entry(id).or_default() += 1;
        self.by_session.entry(ticket.session).or_default().push_back((ticket, reply, id));
        None
    }

    /// Removes the oldest answer of a session.
    pub(super) fn pop(&mut self, session: NodeId) -> Option<(Ticket, RawReply)> {
        let queue = self.by_session.get_mut(&session)?;
        let (ticket, reply, id @ (_, length)) = queue.pop_front()?;
        if queue.is_empty() {
            self.by_session.remove(&session);
        }
        match self.holders.remove(&id) {
            Some(count @ 2..) => _ = self.holders.insert(id, count - 1),
            _ => self.bytes -= length,
        }
        Some((ticket, reply))
    }
}
