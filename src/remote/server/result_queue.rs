//! The results of a session that its link has not taken yet.
//!
//! One thread serves all clients, and answers none of them while it encodes. So a queue encodes
//! its results in turns, and the server receives and sends between two turns.

use std::collections::VecDeque;

use crate::api::reply::RequestResult;
use crate::remote::wire::{self, BATCH_BYTES, MessageKind};
use crate::types::encoding::reader::put_varint;
use crate::types::limit::Limit;

use super::ticket::Ticket;

/// A turn ends with the result that reaches this total length, in bytes.
const BYTES_PER_TURN: Limit<usize> = Limit::new(256 << 10, 1..=200);
/// Calls wait while the encoded results have this length, in bytes.
const PAUSE_AT_BYTES: Limit<usize> = Limit::new(256 << 10, 1..=100);

/// Results, and the messages into which they are encoded.
#[derive(Debug, Default)]
pub(super) struct ResultQueue {
    unencoded: VecDeque<(Ticket, RequestResult)>,
    /// The length of the results that the current turn has encoded.
    turn_bytes: usize,
    messages: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl ResultQueue {
    /// Returns the length of all messages.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of results that wait for a turn.
    pub(super) fn unencoded_count(&self) -> usize {
        self.unencoded.len()
    }

    /// Returns whether further calls may start. The length of an unencoded result is not known.
    pub(super) fn has_room(&self) -> bool {
        self.unencoded.is_empty() && self.bytes < PAUSE_AT_BYTES.get()
    }

    pub(super) fn push(&mut self, ticket: Ticket, result: RequestResult) {
        self.unencoded.push_back((ticket, result));
    }

    /// Encodes the oldest result, unless the turn has ended. Returns its ticket and its length.
    pub(super) fn encode_next(&mut self) -> Option<(Ticket, usize)> {
        if self.turn_bytes >= BYTES_PER_TURN.get() {
            return None;
        }
        let (ticket, result) = self.unencoded.pop_front()?;
        if self.messages.back().is_none_or(|message| message.len() >= BATCH_BYTES.get()) {
            self.messages.push_back(vec![MessageKind::Results as u8]);
            self.bytes += 1;
        }
        let message = self.messages.back_mut().expect("a message was just added");
        let before = message.len();
        put_varint(message, ticket.number);
        let omitted_bytes = wire::put_result(&result, ticket.is_command(), message);
        self.bytes += message.len() - before;
        let length = message.len() - before + omitted_bytes;
        self.turn_bytes += length;
        Some((ticket, length))
    }

    pub(super) fn start_turn(&mut self) {
        self.turn_bytes = 0;
    }

    /// Removes the oldest message.
    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        self.messages.pop_front().inspect(|message| self.bytes -= message.len())
    }
}
