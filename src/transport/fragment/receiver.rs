//! Reassembles the long messages of one instance of a peer.
//!
//! A long message takes at most twice the bytes that have arrived, or 320 KiB, whatever length the
//! sender announces.
//!
//! If there are too many messages or bytes, the message that has waited longest for a new fragment
//! is dropped. The next acknowledgement reports this, and the sender starts again if it still needs
//! the message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::types::ids::Time;
use crate::types::limit::Limit;

use super::parity::{self, Parity, Restored};
use super::{DecodeError, Fragment, FragmentAck, MAX_AHEAD, put_ack};

/// Maximum number of incomplete messages. It is greater than the number that a sender transmits at
/// the same time, because messages that the sender has given up remain for a while.
pub(crate) const MAX_MESSAGES: usize = 160;
/// Minimum size of the buffer for a message, unless the message is shorter.
pub(crate) const MIN_BUFFER_BYTES: usize = 320 << 10;
/// Number of completed messages that are remembered, so that late copies of their fragments are
/// recognized.
pub(in crate::transport) const MAX_COMPLETED: Limit<usize> = Limit::new(192, 1..=7);
/// Maximum number of messages that wait for an acknowledgement. Further messages are acknowledged
/// when their fragments are sent again.
pub(crate) const MAX_TO_ACKNOWLEDGE: Limit<usize> = Limit::new(192, 1..=9);
/// A message without a new fragment for this time no longer counts as arriving, in microseconds. On
/// a slow link, the windows of other receivers cause pauses of several hundred milliseconds.
const MAX_PAUSE_US: u64 = 1_000_000;

/// The received fragments of one message.
#[derive(Debug)]
pub(in crate::transport) struct Reassembly {
    total_bytes: u64,
    fragment_bytes: u64,
    /// The highest `Fragment::order`.
    newest_order: u64,
    /// Number of fragments before the first missing one.
    pub(in crate::transport) prefix_count: u64,
    /// The data of these fragments.
    pub(in crate::transport) prefix: Vec<u8>,
    /// Fragments after the first missing one, by index.
    pub(in crate::transport) ahead: BTreeMap<u64, Box<[u8]>>,
    /// When the first fragment arrived.
    started_at: Time,
    /// When the last new fragment arrived.
    progress_at: Time,
}

impl Reassembly {
    fn new(fragment: &Fragment<'_>, now: Time) -> Reassembly {
        Reassembly {
            total_bytes: fragment.total_bytes,
            fragment_bytes: fragment.fragment_bytes,
            newest_order: fragment.order,
            prefix_count: 0,
            prefix: Vec::new(),
            ahead: BTreeMap::new(),
            started_at: now,
            progress_at: now,
        }
    }

    pub(in crate::transport) fn stored_bytes(&self) -> usize {
        self.prefix.len() + self.ahead_bytes()
    }

    /// Returns the total length of the fragments after the first missing one.
    pub(in crate::transport) fn ahead_bytes(&self) -> usize {
        self.ahead.values().map(|bytes| bytes.len()).sum()
    }

    fn has(&self, index: u64) -> bool {
        index < self.prefix_count || self.ahead.contains_key(&index)
    }

    /// Returns the data of a fragment that has arrived.
    fn data_of(&self, index: u64) -> Option<&[u8]> {
        match index < self.prefix_count {
            true => self.prefix.chunks(self.fragment_bytes as usize).nth(index as usize),
            false => self.ahead.get(&index).map(|bytes| &**bytes),
        }
    }

    /// Returns the index and the data of the only missing fragment of a group, if there is one.
    fn restore(&self, parity: &Parity<'_>) -> Option<(u64, Vec<u8>)> {
        let count = self.total_bytes.div_ceil(self.fragment_bytes);
        let indexes = parity::fragments_of(parity.group, count);
        let mut missing = indexes.clone().filter(|index| !self.has(*index));
        let (Some(index), None) = (missing.next(), missing.next()) else { return None };
        let mut bytes = parity.bytes.to_vec();
        for other in indexes.filter_map(|other| self.data_of(other)) {
            parity::combine(&mut bytes, other);
        }
        bytes.truncate((self.total_bytes - index * self.fragment_bytes) as usize);
        Some((index, bytes))
    }

    fn store(&mut self, index: u64, bytes: &[u8]) {
        if index > self.prefix_count {
            self.ahead.insert(index, bytes.into());
            return;
        }
        self.append(bytes);
        while let Some(bytes) = self.ahead.remove(&self.prefix_count) {
            self.append(&bytes);
        }
    }

    fn append(&mut self, bytes: &[u8]) {
        self.prefix_count += 1;
        let length = self.prefix.len() + bytes.len();
        if length > self.prefix.capacity() {
            // The buffer never becomes longer than the message, so that this becomes `Bytes` without
            // another copy.
            let capacity = (2 * length).max(MIN_BUFFER_BYTES).min(self.total_bytes as usize);
            self.prefix.reserve_exact(capacity - self.prefix.len());
        }
        self.prefix.extend_from_slice(bytes);
    }

    /// Writes the bitmap of the fragments after the first missing one.
    fn put_following(&self, bitmap: &mut Vec<u8>) {
        for index in self.ahead.keys() {
            let bit = (index - self.prefix_count - 1) as usize;
            bitmap.resize(bit / 8 + 1, 0);
            bitmap[bit / 8] |= 1 << (bit % 8);
        }
    }
}

/// A completed message.
#[derive(Debug)]
pub(in crate::transport) struct Completed {
    id: u64,
    fragment_count: u64,
    /// The highest `Fragment::order`.
    newest_order: u64,
}

/// Receives the long messages of one instance of a peer.
#[derive(Debug)]
pub struct FragmentReceiver {
    pub(in crate::transport) limit_bytes: usize,
    age_us: u64,
    /// Total length of all stored fragments.
    pub(in crate::transport) stored_bytes: usize,
    pub(in crate::transport) messages: BTreeMap<u64, Reassembly>,
    /// The most recently completed messages.
    pub(in crate::transport) completed: VecDeque<Completed>,
    /// Messages to acknowledge.
    pub(in crate::transport) to_acknowledge: BTreeSet<u64>,
    /// Messages that were acknowledged last. Their acknowledgements are repeated with the next
    /// ones.
    to_repeat: Vec<u64>,
    /// Restored fragments that have not been reported yet.
    pub(in crate::transport) restored: Vec<Restored>,
    ack_number: u64,
    pub(in crate::transport) evicted: u64,
    bitmap: Vec<u8>,
    part: Vec<u8>,
}

impl FragmentReceiver {
    /// Creates a receiver for messages of at most `limit_bytes`. The same limit applies to the
    /// total length of all stored fragments. It should not be less than the limit of the sender's
    /// `FragmentSender`. A message without a new fragment for `age_us` microseconds is dropped.
    pub fn new(limit_bytes: usize, age_us: u64) -> FragmentReceiver {
        FragmentReceiver {
            limit_bytes,
            age_us,
            stored_bytes: 0,
            messages: BTreeMap::new(),
            completed: VecDeque::new(),
            to_acknowledge: BTreeSet::new(),
            to_repeat: Vec::new(),
            restored: Vec::new(),
            ack_number: 0,
            evicted: 0,
            bitmap: Vec::new(),
            part: Vec::new(),
        }
    }

    /// Stores a fragment. Returns the complete message if this was the last missing fragment. Each
    /// message is returned once, even if its fragments are repeated. If the result is an error,
    /// nothing has changed.
    pub fn on_fragment(
        &mut self,
        now: Time,
        fragment: &Fragment<'_>,
    ) -> Result<Option<Bytes>, DecodeError> {
        if fragment.total_bytes > self.limit_bytes as u64 {
            return Err(DecodeError::TooLarge);
        }
        let id = fragment.id;
        let mut prefix_count = 0;
        let mut is_known = false;
        if let Some(assembly) = self.messages.get_mut(&id) {
            let shape = (assembly.total_bytes, assembly.fragment_bytes);
            if shape != (fragment.total_bytes, fragment.fragment_bytes) {
                return Err(DecodeError::Malformed);
            }
            assembly.newest_order = assembly.newest_order.max(fragment.order);
            (is_known, prefix_count) = (assembly.has(fragment.index), assembly.prefix_count);
        } else if let Some(completed) = self.completed.iter_mut().find(|message| message.id == id) {
            completed.newest_order = completed.newest_order.max(fragment.order);
            is_known = true;
        }
        self.acknowledge(id);
        if is_known {
            return Ok(None);
        }
        if fragment.index > prefix_count + MAX_AHEAD.get() {
            // This receiver has dropped the beginning of the message. The acknowledgement tells the
            // sender where to start again.
            return Ok(None);
        }
        self.make_room(id, fragment.bytes.len());
        let assembly = self.messages.entry(id).or_insert_with(|| Reassembly::new(fragment, now));
        assembly.store(fragment.index, fragment.bytes);
        assembly.progress_at = now;
        self.stored_bytes += fragment.bytes.len();
        if (assembly.prefix.len() as u64) < assembly.total_bytes {
            return Ok(None);
        }
        Ok(self.complete(id))
    }

    /// Restores and stores a fragment if it is the only missing one of its group. Returns the same
    /// as `on_fragment`.
    pub fn on_parity(
        &mut self,
        now: Time,
        parity: &Parity<'_>,
    ) -> Result<Option<Bytes>, DecodeError> {
        let Some(assembly) = self.messages.get(&parity.id) else { return Ok(None) };
        let Reassembly { total_bytes, fragment_bytes, .. } = *assembly;
        if parity.bytes.len() as u64 != fragment_bytes {
            return Err(DecodeError::Malformed);
        }
        let Some((index, bytes)) = assembly.restore(parity) else { return Ok(None) };
        let (id, bytes) = (parity.id, &bytes[..]);
        if self.restored.len() < MAX_TO_ACKNOWLEDGE.get() {
            self.restored.push(Restored { id, index });
        }
        self.on_fragment(now, &Fragment { id, order: 0, total_bytes, fragment_bytes, index, bytes })
    }

    /// Returns whether `poll_acks` has anything to send.
    pub fn has_acks_due(&self) -> bool {
        !self.to_acknowledge.is_empty()
    }

    /// Calls `emit` with an acknowledgement, encoded as a part of a frame, for each message that
    /// received a fragment since the last call. The reports of restored fragments come first.
    ///
    /// The previous acknowledgements are repeated before them. If they were lost, the new ones
    /// alone would make the sender repeat all fragments of the earlier messages.
    pub fn poll_acks(&mut self, emit: &mut dyn FnMut(&[u8])) {
        if !self.has_acks_due() {
            return;
        }
        for restored in self.restored.drain(..) {
            self.part.clear();
            parity::put_restored(restored, &mut self.part);
            emit(&self.part);
        }
        let mut ids = std::mem::take(&mut self.to_repeat);
        for id in ids.drain(..) {
            if !self.to_acknowledge.contains(&id) {
                emit(self.encode_ack(id, true));
            }
        }
        while let Some(id) = self.to_acknowledge.pop_first() {
            emit(self.encode_ack(id, false));
            ids.push(id);
        }
        self.to_repeat = ids;
    }

    /// Encodes the next acknowledgement of a message.
    fn encode_ack(&mut self, id: u64, is_repeated: bool) -> &[u8] {
        self.ack_number += 1;
        self.bitmap.clear();
        let (newest_order, prefix) = if let Some(message) = self.messages.get(&id) {
            message.put_following(&mut self.bitmap);
            (message.newest_order, message.prefix_count)
        } else {
            // If the message was dropped, no fragment is left.
            let completed = self.completed.iter().rfind(|message| message.id == id);
            completed.map_or((0, 0), |message| (message.newest_order, message.fragment_count))
        };
        let newest_order = if is_repeated { 0 } else { newest_order };
        let (number, following) = (self.ack_number, self.bitmap.as_slice());
        let ack = FragmentAck { id, number, newest_order, prefix, following };
        self.part.clear();
        put_ack(&ack, &mut self.part);
        &self.part
    }

    /// Drops the messages that have received no new fragment for too long.
    pub fn expire(&mut self, now: Time) {
        let age_us = self.age_us;
        let is_old = |assembly: &Reassembly| now >= assembly.progress_at.plus(age_us);
        let old: Vec<u64> =
            self.messages.iter().filter(|(_, old)| is_old(old)).map(|(id, _)| *id).collect();
        for id in old {
            self.forget(id);
        }
    }

    /// Drops all messages because another instance has replaced the peer. The numbers of the
    /// acknowledgements continue: if the same instance returns, it ignores numbers that it has
    /// already received.
    pub fn clear(&mut self) {
        self.messages.clear();
        self.stored_bytes = 0;
        self.completed.clear();
        self.to_acknowledge.clear();
        self.to_repeat.clear();
        self.restored.clear();
    }

    /// Returns the number of the next acknowledgement.
    pub fn next_number(&self) -> u64 {
        self.ack_number + 1
    }

    /// Numbers all later acknowledgements from `first` on, unless the next number is already
    /// greater.
    pub fn number_from(&mut self, first: u64) {
        self.ack_number = self.ack_number.max(first.saturating_sub(1));
    }

    /// Returns when the oldest incomplete message started to arrive. Ignores messages that the
    /// sender may have dropped.
    pub fn receiving_since(&self, now: Time) -> Option<Time> {
        let is_arriving = |assembly: &&Reassembly| now.since(assembly.progress_at) < MAX_PAUSE_US;
        self.messages.values().filter(is_arriving).map(|assembly| assembly.started_at).min()
    }

    /// Returns when `expire` has to be called next.
    pub fn deadline(&self) -> Option<Time> {
        let oldest = self.messages.values().map(|assembly| assembly.progress_at).min()?;
        Some(oldest.plus(self.age_us))
    }

    fn acknowledge(&mut self, id: u64) {
        // Most fragments belong to the newest message, and need no search.
        let is_last = self.to_acknowledge.last() == Some(&id);
        if !is_last && self.to_acknowledge.len() < MAX_TO_ACKNOWLEDGE.get() {
            self.to_acknowledge.insert(id);
        }
    }

    /// Drops other messages until `bytes` more bytes of message `id` fit. A single message never
    /// exceeds the limit.
    fn make_room(&mut self, id: u64, bytes: usize) {
        while self.stored_bytes + bytes > self.limit_bytes
            || (self.messages.len() >= MAX_MESSAGES && !self.messages.contains_key(&id))
        {
            let others = self.messages.iter().filter(|(other, _)| **other != id);
            let Some((oldest, _)) = others.min_by_key(|(_, assembly)| assembly.progress_at) else {
                break;
            };
            self.forget(*oldest);
        }
        assert!(
            self.stored_bytes + bytes <= self.limit_bytes,
            "{} bytes stored, {bytes} more do not fit into the limit of {}",
            self.stored_bytes,
            self.limit_bytes
        );
    }

    fn forget(&mut self, id: u64) {
        let Some(assembly) = self.messages.remove(&id) else { return };
        self.stored_bytes -= assembly.stored_bytes();
        self.evicted += 1;
    }

    fn complete(&mut self, id: u64) -> Option<Bytes> {
        let assembly = self.messages.remove(&id)?;
        self.stored_bytes -= assembly.stored_bytes();
        let length = assembly.prefix.len() as u64;
        assert_eq!(length, assembly.total_bytes, "message {id} has a wrong length");
        if self.completed.len() >= MAX_COMPLETED.get() {
            self.completed.pop_front();
        }
        let (fragment_count, newest_order) = (assembly.prefix_count, assembly.newest_order);
        self.completed.push_back(Completed { id, fragment_count, newest_order });
        Some(assembly.prefix.into())
    }
}
