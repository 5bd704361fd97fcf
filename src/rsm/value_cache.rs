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

/// Number of values in a block. A value that stays for a long time retains only the memory of its
/// block.
const BLOCK_VALUES: usize = 64;

/// The kept values, numbered from 1 in the order of the log.
///
/// A value may stay much longer than those after it, for example until the session of a stopped
/// node expires. Therefore, the values are stored in blocks, and a block is freed when all of its
/// values are removed.
pub(super) struct ValueCache {
    /// The number of the oldest value, or `next` if there is none, so that equal states have equal
    /// encodings.
    pub(super) first: u64,
    /// The number of the next value.
    pub(super) next: u64,
    pub(super) blocks: VecDeque<ValueBlock>,
    /// The number of the first slot in `blocks`.
    base: u64,
    /// The cost of all values.
    pub(super) bytes: usize,
    max_bytes: usize,
    /// A buffer for the next value, whose length is not known in advance.
    scratch: Vec<u8>,
}

/// The slots of `BLOCK_VALUES` consecutive numbers.
#[derive(Default)]
pub(super) struct ValueBlock {
    /// Empty before the first value, and again after the last value of a full block was removed.
    pub(super) slots: Vec<CachedValue>,
    /// The number of slots with a value.
    values: usize,
}

#[derive(Default)]
pub(super) struct CachedValue {
    /// The encoded value. Empty if the slot has no value. Most replies are short, and need no
    /// allocation.
    pub(super) encoded: SmallVec<[u8; 32]>,
    pub(super) holders: u32,
}

impl CachedValue {
    fn cost(&self) -> usize {
        VALUE_COST_BYTES + self.encoded.len()
    }
}

impl ValueBlock {
    fn push(&mut self, cached: CachedValue) {
        if self.slots.is_empty() {
            self.slots.reserve_exact(BLOCK_VALUES);
        }
        self.values += usize::from(!cached.encoded.is_empty());
        self.slots.push(cached);
        self.free_if_unused();
    }

    /// Takes the value out of a slot that has one.
    fn remove(&mut self, slot: usize) -> CachedValue {
        let cached = std::mem::take(&mut self.slots[slot]);
        self.values -= 1;
        self.free_if_unused();
        cached
    }

    fn free_if_unused(&mut self) {
        if self.values == 0 && self.slots.len() == BLOCK_VALUES {
            self.slots = Vec::new();
        }
    }
}

impl ValueCache {
    pub fn new(max_bytes: usize) -> ValueCache {
        ValueCache {
            first: 1,
            next: 1,
            blocks: VecDeque::new(),
            base: 1,
            bytes: 0,
            max_bytes,
            scratch: Vec::new(),
        }
    }

    /// Stores a value with one holder.
    #[inline]
    pub fn keep(&mut self, output: &Output) -> ValueRef {
        if output.is_null() { ValueRef::NULL } else { self.encode_and_keep(output) }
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
        let cached = CachedValue { encoded, holders: 1 };
        if cached.cost() > self.max_bytes {
            return ValueRef::NOT_KEPT;
        }
        let number = self.next;
        self.push(cached);
        while self.bytes > self.max_bytes || self.slots() > max_slots(self.max_bytes) {
            self.remove(self.first);
        }
        ValueRef(number)
    }

    /// Adds a holder. Returns false if the value does not exist.
    pub fn hold(&mut self, value: ValueRef) -> bool {
        let cached = self.get_mut(value);
        cached.map(|cached| cached.holders += 1).is_some()
    }

    /// Removes a holder, and the value with its last one. The value may have been removed before.
    pub fn release(&mut self, value: ValueRef) {
        let Some(cached) = self.get_mut(value) else {
            return;
        };
        assert!(cached.holders > 0, "value {value:?} was released more often than held");
        cached.holders -= 1;
        if cached.holders == 0 {
            self.remove(value.0);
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

    /// Encodes the values for a snapshot, without their holders. Consecutive empty slots are
    /// encoded as one gap.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.first);
        put_varint(out, self.slots() as u64);
        let mut next = self.first;
        for (number, cached) in self.values() {
            put_gap(number - next, out);
            put_bytes(&cached.encoded, out);
            next = number + 1;
        }
        put_gap(self.next - next, out);
    }

    /// Returns the approximate number of bytes that `encode` writes.
    pub fn size_bytes(&self) -> usize {
        let values: usize = self.blocks.iter().map(|block| block.values).sum();
        self.bytes - values * (VALUE_COST_BYTES - 8)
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
        if count > max_slots(max_bytes) as u64 {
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
        (values.first, values.next, values.base) = (first, first, first);
        let (end, mut follows_gap) = (first + count, false);
        while values.next < end {
            let length = reader.length()?;
            let is_gap = length == 0;
            if is_gap {
                let gap = reader.varint()?;
                ensure(!follows_gap && (1..=end - values.next).contains(&gap), || {
                    format!("a gap of {gap} values at number {}", values.next)
                })?;
                values.push_gap(gap);
            } else {
                values.push(CachedValue {
                    encoded: SmallVec::from_slice(reader.take(length)?),
                    holders: 0,
                });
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
        for (number, cached) in self.values() {
            ensure(cached.holders > 0, || format!("value {number} has no holder"))?;
        }
        Ok(())
    }

    /// Returns the number of slots from the oldest value on, including empty ones.
    fn slots(&self) -> usize {
        (self.next - self.first) as usize
    }

    /// Returns the values with their numbers, in order. A freed block takes one step.
    fn values(&self) -> impl Iterator<Item = (u64, &CachedValue)> {
        let blocks = (self.base..).step_by(BLOCK_VALUES).zip(&self.blocks);
        let slots = blocks.flat_map(|(start, block)| (start..).zip(&block.slots));
        slots.filter(|(_, cached)| !cached.encoded.is_empty())
    }

    /// Returns the block and the slot of a number. The block may not exist.
    fn position(&self, number: u64) -> Option<(usize, usize)> {
        let position = usize::try_from(number.checked_sub(self.base)?).ok()?;
        Some((position / BLOCK_VALUES, position % BLOCK_VALUES))
    }

    pub(super) fn get(&self, number: u64) -> Option<&CachedValue> {
        let (block, slot) = self.position(number)?;
        let cached = self.blocks.get(block)?.slots.get(slot)?;
        (!cached.encoded.is_empty()).then_some(cached)
    }

    fn get_mut(&mut self, value: ValueRef) -> Option<&mut CachedValue> {
        let (block, slot) = self.position(value.0)?;
        let cached = self.blocks.get_mut(block)?.slots.get_mut(slot)?;
        (!cached.encoded.is_empty()).then_some(cached)
    }

    /// Gives the next number to a value, or to an empty slot.
    fn push(&mut self, cached: CachedValue) {
        let position = (self.next - self.base) as usize;
        if position == self.blocks.len() * BLOCK_VALUES {
            self.blocks.push_back(ValueBlock::default());
        }
        if !cached.encoded.is_empty() {
            self.bytes += cached.cost();
        }
        self.blocks[position / BLOCK_VALUES].push(cached);
        self.next += 1;
    }

    /// Gives the next `count` numbers to empty slots. Allocates no slots for whole blocks.
    fn push_gap(&mut self, count: u64) {
        let (end, block_values) = (self.next + count, BLOCK_VALUES as u64);
        while self.next < end {
            let starts_block = (self.next - self.base).is_multiple_of(block_values);
            if starts_block && end - self.next >= block_values {
                self.blocks.push_back(ValueBlock::default());
                self.next += block_values;
            } else {
                self.push(CachedValue::default());
            }
        }
    }

    /// Removes the value with this number, if there is one, and empty slots at the front.
    fn remove(&mut self, number: u64) {
        if self.get(number).is_some()
            && let Some((block, slot)) = self.position(number)
        {
            self.bytes -= self.blocks[block].remove(slot).cost();
        }
        while self.first < self.next && self.get(self.first).is_none() {
            self.first += 1;
        }
        while self.first - self.base >= BLOCK_VALUES as u64 {
            self.blocks.pop_front();
            self.base += BLOCK_VALUES as u64;
        }
    }
}

/// Encodes `count` consecutive empty slots, if there are any.
fn put_gap(count: u64, out: &mut Vec<u8>) {
    if count > 0 {
        put_varint(out, 0);
        put_varint(out, count);
    }
}

/// Returns the maximum number of slots, including empty ones. The size limit allows fewer values
/// than this.
fn max_slots(max_bytes: usize) -> usize {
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
        assert!(values.capacity() <= 121 * BLOCK_VALUES, "{} slots", values.capacity());
        assert_eq!(values.bytes(), 120 * VALUE_COST_BYTES + 10 + 2 * 90 + 3 * 20);
        for (restart, value) in long_lived.into_iter().enumerate() {
            assert_eq!(values.output(value), Some(output(restart)), "the value is still there");
            values.release(value);
        }
        assert!((values.bytes(), values.capacity()) <= (0, BLOCK_VALUES));
    }

    #[test]
    fn removed_values_need_no_space_in_a_snapshot() {
        let mut values = ValueCache::new(64 << 20);
        let mut held = Vec::new();
        // The runs of empty slots start and end at various positions in their blocks.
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
            // Decoding starts the blocks at the first value, so their boundaries move.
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
