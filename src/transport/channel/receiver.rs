//! Reassembles the messages of the channel from one instance of a peer, and puts them in order.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::types::encoding::DecodeError;
use crate::types::ids::Time;
use crate::types::limit::Limit;

use super::{Fragment, FragmentAck, MAX_AHEAD, MAX_LONG_BYTES, MAX_MESSAGES, TIMEOUT_US, put_ack};

/// Maximum number of acknowledgements that wait. Further messages are acknowledged when their
/// fragments are sent again.
const MAX_ACKS: Limit<usize> = Limit::new(MAX_MESSAGES, 1..=9);
/// A message no longer counts as arriving if no new fragment of it has arrived for this time, in
/// microseconds. The sender may have dropped it.
const MAX_PAUSE_US: u64 = 500_000;

/// The received fragments of one message.
#[derive(Debug)]
struct Incoming {
    total_bytes: usize,
    fragment_bytes: usize,
    /// The message up to the last fragment that has arrived, with zeros in the gaps.
    bytes: Vec<u8>,
    /// Number of fragments before the first missing one.
    prefix: u64,
    /// The fragments after the first missing one.
    ahead: BTreeSet<u64>,
    /// When the first and the last new fragment arrived.
    started_at: Time,
    progress_at: Time,
}

impl Incoming {
    fn is_complete(&self) -> bool {
        self.bytes.len() == self.total_bytes && self.ahead.is_empty()
    }

    fn is_arriving(&self, now: Time) -> bool {
        now.since(self.progress_at) < MAX_PAUSE_US
    }

    /// Stores a fragment, unless it is a copy or too far ahead.
    fn store(&mut self, fragment: &Fragment<'_>, now: Time) {
        let is_in_reach = (self.prefix..=self.prefix + MAX_AHEAD.get()).contains(&fragment.index);
        if !is_in_reach || fragment.index > self.prefix && !self.ahead.insert(fragment.index) {
            return;
        }
        let start = fragment.index as usize * self.fragment_bytes;
        if start < self.bytes.len() {
            self.bytes[start..start + fragment.bytes.len()].copy_from_slice(fragment.bytes);
        } else {
            self.bytes.resize(start, 0);
            self.bytes.extend_from_slice(fragment.bytes);
        }
        self.prefix += u64::from(fragment.index == self.prefix);
        while self.ahead.first() == Some(&self.prefix) {
            self.ahead.pop_first();
            self.prefix += 1;
        }
        self.progress_at = now;
    }
}

/// A message that needs an acknowledgement.
#[derive(Clone, Copy, Debug)]
struct DueAck {
    id: u64,
    newest_order: u64,
    fragment_count: u64,
}

/// Receives the messages of the channel from one instance of a peer.
#[derive(Debug, Default)]
pub struct ChannelReceiver {
    /// The messages that are incomplete, or wait for earlier ones.
    messages: BTreeMap<u64, Incoming>,
    /// Their total length when they are complete.
    pub(in crate::transport) reserved_bytes: usize,
    /// The id of the next message to deliver. If it is 0, the next fragment determines it.
    next_id: u64,
    /// When a fragment of an undelivered message last arrived.
    progress_at: Time,
    /// Sorted by id.
    acks: Vec<DueAck>,
    /// The last acknowledgements. They are repeated with the next ones.
    previous_acks: Vec<DueAck>,
    ack_number: u64,
    bitmap: Vec<u8>,
    part: Vec<u8>,
}

impl ChannelReceiver {
    /// Processes a fragment. Returns its data if it is the whole next message. `pop` returns the
    /// other messages that can be delivered now.
    #[inline]
    pub fn on_fragment<'a>(
        &mut self,
        fragment: &Fragment<'a>,
        now: Time,
    ) -> Result<Option<&'a [u8]>, DecodeError> {
        if fragment.total_bytes > MAX_LONG_BYTES as u64 {
            return Err(DecodeError::TooLarge);
        }
        let (id, total_bytes) = (fragment.id, fragment.total_bytes as usize);
        let fragment_bytes = fragment.fragment_bytes.min(fragment.total_bytes) as usize;
        self.skip_to(fragment.oldest);
        let mut whole = None;
        if let Some(message) = self.messages.get_mut(&id) {
            if (message.total_bytes, message.fragment_bytes) != (total_bytes, fragment_bytes) {
                return Err(DecodeError::Malformed);
            }
            message.store(fragment, now);
            self.progress_at = message.progress_at;
        } else if id >= self.next_id {
            if id == self.next_id && fragment.bytes.len() == total_bytes {
                whole = Some(fragment.bytes);
                self.next_id = id.saturating_add(1);
            } else {
                self.insert(id, total_bytes, fragment_bytes, now).store(fragment, now);
            }
            self.progress_at = now;
        }
        self.acknowledge(fragment);
        Ok(whole)
    }

    /// Drops the messages before the oldest one that the sender still has.
    #[inline]
    fn skip_to(&mut self, oldest: u64) {
        if oldest > self.next_id {
            self.retain(|id, _| id >= oldest);
            self.next_id = oldest;
        }
    }

    /// Adds a message without fragments. If there is no room, drops the oldest ones. This happens
    /// only if the sender has dropped them, too.
    fn insert(
        &mut self,
        id: u64,
        total_bytes: usize,
        fragment_bytes: usize,
        now: Time,
    ) -> &mut Incoming {
        self.reserved_bytes += total_bytes;
        while (self.reserved_bytes > MAX_LONG_BYTES || self.messages.len() >= MAX_MESSAGES)
            && let Some((_, oldest)) = self.messages.pop_first()
        {
            self.reserved_bytes -= oldest.total_bytes;
        }
        let (bytes, ahead) = (Vec::with_capacity(total_bytes), BTreeSet::new());
        let message = Incoming {
            total_bytes,
            fragment_bytes,
            bytes,
            prefix: 0,
            ahead,
            started_at: now,
            progress_at: now,
        };
        self.messages.entry(id).or_insert(message)
    }

    /// Removes and returns the next message, if it is complete.
    #[inline]
    pub fn pop(&mut self) -> Option<Bytes> {
        let first = self.messages.first_entry().filter(|first| *first.key() == self.next_id)?;
        let message = first.get().is_complete().then(|| first.remove())?;
        self.reserved_bytes -= message.total_bytes;
        self.next_id = self.next_id.saturating_add(1);
        Some(message.bytes.into())
    }

    #[inline]
    fn acknowledge(&mut self, fragment: &Fragment<'_>) {
        let Fragment { id, order, .. } = *fragment;
        match self.acks.binary_search_by_key(&id, |ack| ack.id) {
            Ok(at) => self.acks[at].newest_order = self.acks[at].newest_order.max(order),
            Err(at) if self.acks.len() < MAX_ACKS.get() => {
                let fragment_count = fragment.total_bytes.div_ceil(fragment.fragment_bytes);
                self.acks.insert(at, DueAck { id, newest_order: order, fragment_count });
            }
            Err(_) => {}
        }
    }

    /// Returns when the oldest message started to arrive of which fragments are still arriving.
    pub fn arriving_since(&self, now: Time) -> Option<Time> {
        self.messages.values().find(|it| it.is_arriving(now)).map(|message| message.started_at)
    }

    /// Returns whether `poll_acks` has anything to send.
    pub fn has_acks_due(&self) -> bool {
        !self.acks.is_empty()
    }

    /// Calls `emit` with an acknowledgement for each message that has received a fragment since the
    /// last call.
    ///
    /// The previous acknowledgements are repeated before them. If they were lost, the new ones
    /// alone would make the sender repeat all fragments of the earlier messages.
    pub fn poll_acks(&mut self, mut emit: impl FnMut(&[u8])) {
        if !self.has_acks_due() {
            return;
        }
        let is_replaced = |id| self.acks.binary_search_by_key(&id, |ack| ack.id).is_ok();
        let previous = self.previous_acks.drain(..).filter(|ack| !is_replaced(ack.id));
        let repeated = previous.map(|ack| DueAck { newest_order: 0, ..ack });
        for DueAck { id, newest_order, fragment_count } in repeated.chain(self.acks.iter().copied())
        {
            let message = self.messages.get(&id);
            let prefix = message.map_or(fragment_count, |message| message.prefix);
            self.bitmap.clear();
            for index in message.into_iter().flat_map(|message| &message.ahead) {
                let bit = (index - prefix - 1) as usize;
                self.bitmap.resize(bit / 8 + 1, 0);
                self.bitmap[bit / 8] |= 1 << (bit % 8);
            }
            self.ack_number += 1;
            let (number, following) = (self.ack_number, &self.bitmap[..]);
            self.part.clear();
            put_ack(&FragmentAck { id, number, newest_order, prefix, following }, &mut self.part);
            emit(&self.part);
        }
        std::mem::swap(&mut self.acks, &mut self.previous_acks);
    }

    /// Drops the messages that have waited for too long. After the same time without any progress,
    /// the next fragment determines where the channel continues.
    pub fn expire(&mut self, now: Time) {
        if !self.messages.is_empty() {
            self.retain(|_, message| now.since(message.progress_at) < TIMEOUT_US);
        }
        if now.since(self.progress_at) >= TIMEOUT_US {
            self.next_id = 0;
            self.previous_acks.clear();
        }
    }

    fn retain(&mut self, keeps: impl Fn(u64, &Incoming) -> bool) {
        self.messages.retain(|id, message| keeps(*id, message));
        self.reserved_bytes = self.messages.values().map(|message| message.total_bytes).sum();
    }

    /// Returns the number of the next acknowledgement.
    pub fn next_number(&self) -> u64 {
        self.ack_number + 1
    }

    /// Forgets all messages. Later acknowledgements get numbers from `first_number` on, unless the
    /// next number is greater: a sender ignores numbers that it has already received.
    pub fn clear(&mut self, first_number: u64) {
        let ack_number = self.ack_number.max(first_number.saturating_sub(1));
        *self = ChannelReceiver { ack_number, ..ChannelReceiver::default() };
    }
}
