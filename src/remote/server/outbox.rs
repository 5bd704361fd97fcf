//! The results of a session for which its link has no room yet.

use std::collections::VecDeque;

use crate::api::client::RequestResult;
use crate::remote::wire::{self, BATCH_BYTES, MessageKind};
use crate::types::encoding::reader::put_varint;

/// Encoded messages with results.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    messages: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Outbox {
    /// Returns the length of all messages.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a result, and returns its length.
    pub(super) fn push(&mut self, number: u64, result: &RequestResult, is_command: bool) -> usize {
        if self.messages.back().is_none_or(|message| message.len() >= BATCH_BYTES.get()) {
            self.messages.push_back(vec![MessageKind::Results as u8]);
            self.bytes += 1;
        }
        let message = self.messages.back_mut().expect("a message was just added");
        let before = message.len();
        put_varint(message, number);
        wire::put_result(result, is_command, message);
        self.bytes += message.len() - before;
        message.len() - before
    }

    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        self.messages.pop_front().inspect(|message| self.bytes -= message.len())
    }
}
