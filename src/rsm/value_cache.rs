//! The values of cached replies, in log order. They are encoded like the values of clients
//! (`encoding::content`). The reason why there is no reply is stored as a text after the byte 1.
//!
//! A value is held by each session, request id and client whose reply contains it, and is removed
//! with its last holder. If the total size exceeds the limit, the oldest values are removed first,
//! and their replies are returned without a value. `Null`, the value of every reply without a state
//! machine, needs no memory.

use std::collections::VecDeque;

use bytes::Bytes;
use serde_json::Value;
use smallvec::SmallVec;

use crate::types::encoding::DecodeError;
use crate::types::encoding::content::{BYTES_MARK, Content};
use crate::types::encoding::output::Output;
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};

use super::corrupt_snapshot::{CorruptSnapshot, ensure};

/// Overhead that is charged for each value in addition to its size, in bytes.
pub(crate) const VALUE_COST_BYTES: usize = 32;

/// Maximum capacity of `ValueCache::scratch` in bytes.
const MAX_SCRATCH_BYTES: usize = 4096;

/// The first byte of an `Output::Error`. JSON text and marked bytes never start with it.
const ERROR_MARK: u8 = 1;

/// Refers to the value of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ValueRef(u64);

impl ValueRef {
    /// The value is `Null`, which is not stored.
    pub const NULL: ValueRef = ValueRef(0);
    /// The reply had a value that was not kept.
    pub const NOT_KEPT: ValueRef = ValueRef(u64::MAX);
    /// The command was refused, because the command in the entry of this reply has its id. Only
    /// sessions contain it.
    pub const ID_IN_USE: ValueRef = ValueRef(u64::MAX - 1);

    /// Encodes the reference for a snapshot.
    pub fn encode(self, out: &mut Vec<u8>) {
        let written = match self {
            ValueRef::NULL => 0,
            ValueRef::NOT_KEPT => 1,
            ValueRef(number) => number + 1,
        };
        put_varint(out, written);
    }

    /// Decodes a reference. `ValueCache::claim` checks that the value exists.
    #[inline(always)]
    pub fn decode(reader: &mut Reader<'_>) -> Result<ValueRef, DecodeError> {
        Ok(match reader.varint()? {
            0 => ValueRef::NULL,
            1 => ValueRef::NOT_KEPT,
            written => ValueRef(written - 1),
        })
    }
}

/// Number of empty or unused slots that are never worth freeing.
const SPARE_SLOTS: usize = 64;
/// The same while values leave in order. The next batch of commands will need these slots.
const MIN_BUSY_SLOTS: usize = 4096;

/// The kept values, numbered from 1 in the order of the log.
///
/// A value may stay much longer than those after it, for example until the session of a stopped
/// node expires, or a closed client is forgotten. So the empty slots between the values are dropped
/// when they outnumber the values.
pub(super) struct ValueCache {
    /// The number of the oldest value, or `next` if there is none, so that equal states have equal
    /// encodings.
    pub(super) first: u64,
    /// The number of the next value.
    pub(super) next: u64,
    /// Ordered by their numbers.
    pub(super) slots: VecDeque<CachedValue>,
    /// The number of slots with a value.
    value_count: usize,
    /// The cost of all values.
    pub(super) bytes: usize,
    max_bytes: usize,
    /// A buffer for the next value, whose length is not known in advance.
    scratch: Vec<u8>,
}

pub(super) struct CachedValue {
    number: u64,
    /// The encoded value. Empty if it was removed. Most replies are short, and need no allocation.
    pub(super) encoded: SmallVec<[u8; 32]>,
    pub(super) holders: u32,
}

impl ValueCache {
    pub fn new(max_bytes: usize) -> ValueCache {
        ValueCache {
            first: 1,
            next: 1,
            slots: VecDeque::new(),
            value_count: 0,
            bytes: 0,
            max_bytes,
            scratch: Vec::new(),
        }
    }

    /// Stores a value with one holder.
    #[inline]
    pub fn keep(&mut self, output: &Output) -> ValueRef {
        match output {
            _ if output.is_null() => ValueRef::NULL,
            Output::Text(text) => self.keep_encoded(SmallVec::from_slice(text.as_bytes())),
            _ => self.encode_and_keep(output),
        }
    }

    fn encode_and_keep(&mut self, output: &Output) -> ValueRef {
        self.scratch.clear();
        if encode_output(output, &mut self.scratch).is_err() {
            return ValueRef::NOT_KEPT;
        }
        let encoded = if self.scratch.capacity() <= MAX_SCRATCH_BYTES {
            SmallVec::from_slice(&self.scratch)
        } else {
            self.scratch.shrink_to_fit();
            SmallVec::from_vec(std::mem::take(&mut self.scratch))
        };
        self.keep_encoded(encoded)
    }

    #[inline(always)]
    fn keep_encoded(&mut self, encoded: SmallVec<[u8; 32]>) -> ValueRef {
        if VALUE_COST_BYTES + encoded.len() > self.max_bytes {
            return ValueRef::NOT_KEPT;
        }
        let number = self.next;
        self.push(encoded, 1);
        while self.bytes > self.max_bytes || self.span() > max_span(self.max_bytes) {
            self.remove(0);
        }
        ValueRef(number)
    }

    /// Adds a holder. Returns false if the value does not exist.
    pub fn hold(&mut self, value: ValueRef) -> bool {
        self.position(value.0).map(|position| self.slots[position].holders += 1).is_some()
    }

    /// Removes a holder, and the value with its last one. The value may have been removed before.
    #[inline]
    pub fn release(&mut self, value: ValueRef) {
        // Values usually leave in the order in which they came.
        if let (Some(oldest), Some(next)) = (self.slots.front(), self.slots.get(1))
            && (oldest.number, oldest.holders) == (value.0, 1)
            && self.slots.len() == self.value_count
        {
            self.bytes -= VALUE_COST_BYTES + oldest.encoded.len();
            (self.first, self.value_count) = (next.number, self.value_count - 1);
            self.slots.pop_front();
            return self.shrink_if_unused(MIN_BUSY_SLOTS);
        }
        self.release_any(value);
    }

    fn release_any(&mut self, value: ValueRef) {
        let Some(position) = self.position(value.0) else {
            return;
        };
        let cached = &mut self.slots[position];
        assert!(cached.holders > 0, "value {value:?} was released more often than held");
        cached.holders -= 1;
        if cached.holders == 0 {
            self.remove(position);
        }
    }

    /// Returns the value, or `None` if it was not kept. Also returns `None` for JSON that is nested
    /// more deeply than `json::MAX_DEPTH`: without a limit, decoding could overflow the stack.
    pub fn output(&self, value: ValueRef) -> Option<Output> {
        if value == ValueRef::NULL {
            return Some(Output::Json(Value::Null));
        }
        let encoded = &*self.get(value.0)?.encoded;
        if let Some(reason) = encoded.strip_prefix(&[ERROR_MARK]) {
            return str::from_utf8(reason).ok().map(|reason| Output::Error(reason.to_string()));
        }
        match Content::decode(encoded)? {
            Content::Json(json) => Output::from_stored(json.as_bytes()),
            Content::Bytes(bytes) => Some(Output::Bytes(Bytes::copy_from_slice(bytes))),
        }
    }

    /// Encodes the values for a snapshot, without their holders. Consecutive numbers without a
    /// value are encoded as one gap.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.first);
        put_varint(out, self.span() as u64);
        let mut next = self.first;
        for CachedValue { number, encoded, .. } in self.values() {
            put_gap(number - next, out);
            put_bytes(encoded, out);
            next = number + 1;
        }
        put_gap(self.next - next, out);
    }

    /// Returns the approximate number of bytes that `encode` writes.
    pub fn size_bytes(&self) -> usize {
        self.bytes - self.value_count * (VALUE_COST_BYTES - 8)
    }

    /// Decodes the values that `client_entries` entries produced. They have no holders at first:
    /// the caller calls `claim` for each reference to a value, then `check_holders`.
    pub fn decode(
        reader: &mut Reader<'_>,
        client_entries: u64,
        max_bytes: usize,
    ) -> Result<ValueCache, CorruptSnapshot> {
        let first = reader.varint()?;
        let count = reader.varint()?;
        if count > max_span(max_bytes) as u64 {
            return Err(DecodeError::TooMany.into());
        }
        // A client entry produces at most one value.
        let numbers = 1..=(client_entries + 1).saturating_sub(count);
        ensure(numbers.contains(&first), || {
            format!(
                "{count} values from number {first} on, but only {client_entries} client entries"
            )
        })?;
        let mut values = ValueCache::new(max_bytes);
        (values.first, values.next) = (first, first);
        let (end, mut follows_gap) = (first + count, false);
        while values.next < end {
            let length = reader.length()?;
            let is_gap = length == 0;
            if is_gap {
                let gap = reader.varint()?;
                ensure(!follows_gap && (1..=end - values.next).contains(&gap), || {
                    format!("a gap of {gap} values at number {}", values.next)
                })?;
                values.next += gap;
            } else {
                values.push(SmallVec::from_slice(reader.take(length)?), 0);
            }
            follows_gap = is_gap;
        }
        ensure(values.bytes <= max_bytes, || format!("values of {} bytes", values.bytes))?;
        Ok(values)
    }

    /// Adds a holder of a decoded value. Returns false if the snapshot is corrupt: a reference to
    /// `first` or a later number is only possible while the value exists.
    pub fn claim(&mut self, value: ValueRef) -> bool {
        value == ValueRef::NOT_KEPT || value.0 < self.first || self.hold(value)
    }

    /// Checks that the first number has a value, and that each value has a holder.
    pub fn check_holders(&self) -> Result<(), CorruptSnapshot> {
        let first_is_kept = self.first == self.next || self.get(self.first).is_some();
        ensure(first_is_kept, || format!("the first value, number {}, is empty", self.first))?;
        for CachedValue { number, holders, .. } in self.values() {
            ensure(*holders > 0, || format!("value {number} has no holder"))?;
        }
        Ok(())
    }

    /// Returns the count of numbers from the oldest value on, including those of removed values.
    fn span(&self) -> usize {
        (self.next - self.first) as usize
    }

    fn values(&self) -> impl Iterator<Item = &CachedValue> {
        self.slots.iter().filter(|cached| !cached.encoded.is_empty())
    }

    /// Returns the slot of the value with this number, if it exists.
    fn position(&self, number: u64) -> Option<usize> {
        if !(self.first..self.next).contains(&number) {
            return None;
        }
        // Most calls name a recent value, after which no slot was dropped.
        let guess = self.slots.len().checked_sub((self.next - number) as usize);
        let position = guess
            .filter(|guess| self.slots[*guess].number == number)
            .or_else(|| self.slots.binary_search_by_key(&number, |cached| cached.number).ok())?;
        (!self.slots[position].encoded.is_empty()).then_some(position)
    }

    pub(super) fn get(&self, number: u64) -> Option<&CachedValue> {
        self.position(number).map(|position| &self.slots[position])
    }

    /// Gives the next number to a value.
    #[inline(always)]
    fn push(&mut self, encoded: SmallVec<[u8; 32]>, holders: u32) {
        // A ring buffer touches all of its memory, so it grows by less than the usual factor of 2.
        if self.slots.len() == self.slots.capacity() {
            self.slots.reserve_exact(SPARE_SLOTS.max(self.slots.len() / 4));
        }
        self.bytes += VALUE_COST_BYTES + encoded.len();
        self.slots.push_back(CachedValue { number: self.next, encoded, holders });
        self.value_count += 1;
        self.next += 1;
    }

    /// Removes the value in this slot. Afterwards, the first slot has a value.
    fn remove(&mut self, position: usize) {
        self.bytes -= VALUE_COST_BYTES + std::mem::take(&mut self.slots[position].encoded).len();
        self.value_count -= 1;
        while self.slots.front().is_some_and(|cached| cached.encoded.is_empty()) {
            self.slots.pop_front();
        }
        if self.slots.len() > 2 * self.value_count + SPARE_SLOTS {
            self.slots.retain(|cached| !cached.encoded.is_empty());
        }
        self.shrink_if_unused(SPARE_SLOTS);
        self.first = self.slots.front().map_or(self.next, |cached| cached.number);
    }

    #[inline]
    fn shrink_if_unused(&mut self, spare_slots: usize) {
        if self.slots.capacity() > 8 * self.slots.len() + spare_slots {
            self.slots.shrink_to(2 * self.slots.len() + SPARE_SLOTS);
        }
    }
}

/// Encodes `count` consecutive numbers without a value, if there are any.
fn put_gap(count: u64, out: &mut Vec<u8>) {
    if count > 0 {
        put_varint(out, 0);
        put_varint(out, count);
    }
}

/// Returns the maximum of `ValueCache::span`. The size limit allows fewer values than this.
fn max_span(max_bytes: usize) -> usize {
    max_bytes / VALUE_COST_BYTES
}

/// Appends the encoding of a value, which `ValueCache::output` decodes.
fn encode_output(output: &Output, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let (mark, bytes) = match output {
        Output::Json(value) => return serde_json::to_writer(out, value),
        Output::Text(text) => (None, text.as_bytes()),
        Output::Bytes(bytes) => (Some(BYTES_MARK), &bytes[..]),
        Output::Error(reason) => (Some(ERROR_MARK), reason.as_bytes()),
    };
    out.extend(mark);
    out.extend_from_slice(bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output(value: impl Into<Value>) -> Output {
        Output::from_reply(&value.into()).unwrap()
    }

    #[test]
    fn a_value_is_removed_with_its_last_holder() {
        let mut values = ValueCache::new(1000);
        let first = values.keep(&output("one"));
        let second = values.keep(&output(vec![2]));
        values.hold(first);
        values.release(second);
        assert_eq!(values.output(second), None);
        values.release(first);
        assert_eq!(values.output(first), Some(output("one")));
        assert_eq!(values.bytes(), VALUE_COST_BYTES + 5);
        values.release(first);
        assert_eq!((values.output(first), values.bytes()), (None, 0));
        assert_eq!(values.digest(), "3 [] 0");
    }

    #[test]
    fn the_oldest_values_are_removed_at_the_size_limit() {
        let mut values = ValueCache::new(3 * VALUE_COST_BYTES + 3);
        let refs: Vec<_> = (0..4).map(|n| values.keep(&output(n))).collect();
        assert_eq!(values.output(refs[0]), None);
        assert_eq!(values.output(refs[1]), Some(output(1)));
        let large = values.keep(&output("x".repeat(500)));
        assert_eq!(large, ValueRef::NOT_KEPT);
        assert_eq!(
            values.output(refs[1]),
            Some(output(1)),
            "a value that is too large removes no others"
        );
        values.release(refs[0]);
        values.release(large);
        assert_eq!(values.bytes(), 3 * VALUE_COST_BYTES + 3);
    }

    #[test]
    fn bytes_and_errors_are_kept_like_json() {
        let mut values = ValueCache::new(1000);
        let bytes = Output::Bytes(Bytes::from_static(b"\0\xff"));
        let value = values.keep(&bytes);
        assert_eq!(values.output(value), Some(bytes));
        assert_eq!(values.bytes(), VALUE_COST_BYTES + 3);
        let empty = values.keep(&Output::Bytes(Bytes::new()));
        assert_eq!(values.output(empty), Some(Output::Bytes(Bytes::new())));
        let error = Output::Error("invalid command".to_string());
        let value = values.keep(&error);
        assert_eq!(values.output(value), Some(error));
    }

    /// A `Value` would sort the keys as text.
    #[test]
    fn a_stored_reply_keeps_the_order_of_its_keys() {
        let mut values = ValueCache::new(1000);
        let reply = std::collections::BTreeMap::from([(9, 0), (10, 1)]);
        let value = values.keep(&Output::from_reply(&reply).unwrap());
        let Some(Output::Text(text)) = values.output(value) else { panic!("not text") };
        assert_eq!(text.as_bytes(), br#"{"9":0,"10":1}"#);
    }

    #[test]
    fn null_needs_no_memory() {
        let mut values = ValueCache::new(0);
        let null = values.keep(&output(Value::Null));
        values.hold(null);
        values.release(null);
        assert_eq!((values.output(null), values.bytes()), (Some(Output::Json(Value::Null)), 0));
        assert_eq!(values.capacity(), 0);
    }

    /// Pitfall growing-reply-cache: a session of a stopped node keeps its last reply until it
    /// expires.
    #[test]
    fn a_long_lived_value_does_not_retain_the_memory_of_later_ones() {
        let mut values = ValueCache::new(64 << 20);
        let mut long_lived = Vec::new();
        for restart in 0..120 {
            long_lived.push(values.keep(&output(restart)));
            for n in 0..2_000 {
                let value = values.keep(&output(n));
                values.release(value);
            }
        }
        assert!(values.capacity() <= 3 * 120 + SPARE_SLOTS, "{} slots", values.capacity());
        assert_eq!(values.bytes(), 120 * VALUE_COST_BYTES + 10 + 2 * 90 + 3 * 20);
        for (restart, value) in long_lived.into_iter().enumerate() {
            assert_eq!(values.output(value), Some(output(restart)), "the value is still there");
            values.release(value);
        }
        assert!((values.bytes(), values.capacity()) <= (0, SPARE_SLOTS));
    }

    /// The last reply of a closed client stays until the client is forgotten.
    #[test]
    fn the_last_replies_of_many_clients_need_few_slots_each() {
        let mut values = ValueCache::new(64 << 20);
        for client in 0..2_000 {
            values.keep(&output(client));
            for n in 0..70 {
                let value = values.keep(&output(n));
                values.release(value);
            }
        }
        assert!(values.capacity() <= 3 * 2_000, "{} slots", values.capacity());
    }

    #[test]
    fn removed_values_need_no_space_in_a_snapshot() {
        let mut values = ValueCache::new(64 << 20);
        let mut held = Vec::new();
        for removed in [0, 1, 60, 63, 64, 65, 128, 10_000, 200] {
            held.push(values.keep(&output(7)));
            for _ in 0..removed {
                let value = values.keep(&output(8));
                values.release(value);
            }
        }
        let mut bytes = Vec::new();
        values.encode(&mut bytes);
        assert!(bytes.len() < 50, "{} bytes for {} values", bytes.len(), held.len());

        let mut restored = decode(&bytes).expect("valid values");
        held.iter().for_each(|value| assert!(restored.claim(*value)));
        restored.check_holders().expect("each value has a holder");
        assert!(restored.capacity() <= values.capacity(), "{} slots", restored.capacity());
        for value in held {
            assert_eq!(restored.digest(), values.digest());
            for cache in [&mut values, &mut restored] {
                cache.release(value);
                cache.keep(&output(9));
            }
            bytes.clear();
            values.encode(&mut bytes);
            let mut again = Vec::new();
            decode(&bytes).expect("valid values").encode(&mut again);
            assert_eq!(again, bytes);
        }
    }

    fn decode(bytes: &[u8]) -> Result<ValueCache, CorruptSnapshot> {
        ValueCache::decode(&mut Reader::over(bytes), 1 << 40, 64 << 20)
    }

    #[test]
    fn impossible_gaps_are_refused() {
        // One value and the given gaps, in a total of three slots.
        let with_gaps = |gaps: &[u64]| {
            let mut bytes = vec![1, 3, 1, b'7'];
            for gap in gaps {
                bytes.push(0);
                put_varint(&mut bytes, *gap);
            }
            decode(&bytes)
        };
        assert!(with_gaps(&[2]).is_ok());
        for gaps in [&[][..], &[1], &[0, 2], &[1, 1], &[3], &[u64::MAX]] {
            assert!(with_gaps(gaps).is_err(), "{gaps:?}");
        }
    }

    #[test]
    fn values_of_any_length_occupy_no_spare_memory() {
        let mut values = ValueCache::new(1 << 20);
        for length in [30, 31, MAX_SCRATCH_BYTES / 2, 0, 3 * MAX_SCRATCH_BYTES, 1] {
            let text = "x".repeat(length);
            let value = values.keep(&Output::Json(text.clone().into()));
            assert_eq!(values.output(value), Some(output(text)));
            assert_eq!(values.get(value.0).unwrap().encoded.capacity(), (length + 2).max(32));
            assert!(values.scratch.capacity() <= MAX_SCRATCH_BYTES);
        }
    }
}
