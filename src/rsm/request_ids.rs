//! Remembers the request ids of recent commands and the replies to these commands.
//!
//! The newest `max_ids` ids are remembered. A retry receives the reply to the first command, and
//! another command with the same id is refused (`fingerprint`). Neither makes the id newer. Commands
//! without an id do not count, so they never displace an id that a client may still repeat. Neither do
//! the ids that remote clients generate (`clients`).
//!
//! A command needs time to reach the log, and its id may be forgotten meanwhile. So the table has
//! spare room for half as many ids again. A command is refused if the ids that were added since it
//! was sent fill this room (`is_late`).
//!
//! An id is stored as its hash of 128 bits (XXH3), so its length costs no memory. The chance that a new id
//! has the hash of a remembered one is below 10^-33. Ids from before feature level 6 keep their text.

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use hashbrown::HashTable;
use twox_hash::XxHash3_128;

use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{MAX_VARINT_BYTES, Reader, put_bytes, put_varint};
use crate::types::fingerprint::{FINGERPRINT_BYTES, Fingerprint};
use crate::types::ids::Index;
use crate::types::operation::MAX_ID_BYTES;

use super::corrupt_snapshot::{CorruptSnapshot, ensure};
use super::record_queue::{Position, RecordQueue};
use super::reply_encoding::{put_reply, read_reply, take_reply};
use super::value_cache::ValueCache;
use super::{AgreedState, CachedReply};

/// Maximum length of an id with its length, its reply and its fingerprint, in bytes.
const MAX_RECORD_BYTES: usize = 1 + MAX_ID_BYTES + 4 * MAX_VARINT_BYTES + FINGERPRINT_BYTES;

/// The first byte of a record with a fingerprint. No id has this length.
const FINGERPRINT_MARK: u8 = 0;
/// The first bytes of a record with the hash of its id, and a fingerprint.
const HASH_MARK: [u8; 2] = [FINGERPRINT_MARK, 0];

/// The remembered request ids.
pub(super) struct RequestIds {
    max_ids: usize,
    /// The ids with their replies, in log order, and encoded as in a snapshot.
    pub(super) records: RecordQueue,
    /// The number of the first id in `records`. All ids are numbered consecutively in log order.
    pub(super) first: u64,
    /// Two generations of hashes with the positions of their ids, the newer one first. Single ids
    /// are never removed, which would take a cache miss each. The older generation is cleared when
    /// the newer one has all remembered ids. Never iterated, because the order differs between nodes.
    tables: [HashTable<(u32, Position)>; 2],
    /// Random, so that clients cannot choose ids that collide in the tables.
    table_keys: [u64; 2],
    /// The entry of the newest id.
    last_index: u64,
}

/// How a new id is stored. The feature level decides this.
#[derive(Clone, Copy)]
pub(super) enum IdFormat {
    Hash(Fingerprint),
    Text(Option<Fingerprint>),
}

/// A request id with its hashes. The short one is valid only for the `RequestIds` that has computed it.
#[derive(Clone, Copy)]
pub(super) struct HashedId<'a> {
    id: &'a [u8],
    key: u128,
    hash: u32,
}

impl RequestIds {
    pub fn new(max_ids: usize) -> RequestIds {
        // The positions in both generations must differ.
        assert!(max_ids <= 1 << 20, "a limit of {max_ids} ids");
        RequestIds {
            max_ids,
            records: RecordQueue::default(),
            first: 0,
            tables: Default::default(),
            table_keys: [0, 1].map(|number| RandomState::new().hash_one(number)),
            last_index: 0,
        }
    }

    /// Prepares an id for `find` and `remember`.
    pub fn hash<'a>(&self, id: &'a str) -> HashedId<'a> {
        self.with_key(id.as_bytes(), XxHash3_128::oneshot(id.as_bytes()))
    }

    fn with_key<'a>(&self, id: &'a [u8], key: u128) -> HashedId<'a> {
        let (low, high) =
            (key as u64 ^ self.table_keys[0], (key >> 64) as u64 ^ self.table_keys[1]);
        let product = u128::from(low) * u128::from(high);
        HashedId { id, key, hash: (product >> 64) as u32 ^ product as u32 }
    }

    /// Returns whether the ids need the newest format of snapshots.
    pub fn has_hashes(&self) -> bool {
        let newest = self.records.len().checked_sub(1).and_then(|n| self.records.nth(n));
        newest.is_some_and(|record| record.starts_with(&HASH_MARK))
    }

    /// Returns the reply to the command with this id.
    pub fn find(&self, id: HashedId<'_>) -> Option<CachedReply> {
        self.find_record(id).map(|record| record.reply)
    }

    pub fn find_record(&self, HashedId { key, hash, .. }: HashedId<'_>) -> Option<Record<'_>> {
        let record_at = |&(other_hash, position): &(u32, Position)| {
            let record = self.records.get(position).filter(|_| other_hash == hash)?;
            Some(read_record(record)).filter(|record| record.id.key() == key)
        };
        self.tables.iter().find_map(|table| table.iter_hash(widen(hash)).find_map(record_at))
    }

    /// Returns the reply to the `n`th of the remembered ids.
    fn nth_reply(&self, n: usize) -> Option<CachedReply> {
        self.records.nth(n).map(|record| read_record(record).reply)
    }

    fn spare_ids(&self) -> usize {
        self.max_ids.div_ceil(2)
    }

    /// Returns whether an id may have been forgotten that was among the newest `max_ids` at the
    /// entry `since`, or that was added later.
    pub fn is_late(&self, since: Index) -> bool {
        // Each id has an entry of its own.
        if since.0.saturating_add(self.spare_ids() as u64) > self.last_index {
            return false;
        }
        let first_spare = self.records.len().saturating_sub(self.spare_ids());
        self.first > 0 && self.nth_reply(first_spare).is_some_and(|it| it.index.get() > since.0)
    }

    /// Adds an id for which `find` has failed. Forgets the oldest one if there would be too many.
    pub fn remember(
        &mut self,
        id: HashedId<'_>,
        reply: CachedReply,
        format: IdFormat,
        may_use_spare_room: bool,
        values: &mut ValueCache,
    ) {
        debug_assert!(self.find(id).is_none(), "the id {:?} was applied twice", id.id);
        if self.max_ids == 0 {
            return;
        }
        values.hold(reply.value);
        let len = self.records.len();
        if len == self.max_ids + self.spare_ids() || len == self.max_ids && !may_use_spare_room {
            values.release(self.nth_reply(0).expect("an id").value);
            self.records.pop();
            self.first += 1;
        }
        self.add(id, reply, format);
    }

    /// Adds an id that is not known yet.
    fn add(
        &mut self,
        HashedId { id, key, hash }: HashedId<'_>,
        reply: CachedReply,
        format: IdFormat,
    ) {
        if self.tables[0].len() == self.max_ids + self.spare_ids() {
            self.tables.swap(0, 1);
            self.tables[0].clear();
        }
        let position = self.records.push(MAX_RECORD_BYTES, |out| match format {
            IdFormat::Hash(fingerprint) => {
                out.extend_from_slice(&HASH_MARK);
                out.extend_from_slice(&key.to_le_bytes());
                put_reply(reply, out);
                out.extend_from_slice(&fingerprint.to_bytes());
            }
            IdFormat::Text(fingerprint) => {
                out.extend(fingerprint.is_some().then_some(FINGERPRINT_MARK));
                put_bytes(id, out);
                put_reply(reply, out);
                out.extend(fingerprint.into_iter().flat_map(Fingerprint::to_bytes));
            }
        });
        self.last_index = reply.index.get();
        self.tables[0].insert_unique(widen(hash), (hash, position), |(hash, _)| widen(*hash));
    }

    /// Encodes the ids for a snapshot. The returned pieces follow `out`.
    pub fn encode(&self, out: &mut Vec<u8>) -> Vec<Bytes> {
        put_varint(out, self.first);
        put_varint(out, self.records.len() as u64);
        self.records.to_pieces()
    }

    /// Decodes the ids. The values of `state` must have been decoded before.
    pub fn decode(
        reader: &mut Reader<'_>,
        state: &mut AgreedState,
        max_ids: usize,
    ) -> Result<RequestIds, CorruptSnapshot> {
        let now = state.client_entries;
        let mut ids = RequestIds::new(max_ids);
        ids.first = reader.varint()?;
        let count = reader.count(max_ids + ids.spare_ids())?;
        // A client entry carries at most one id.
        ensure(ids.first <= now.saturating_sub(count as u64), || {
            format!("{count} ids from number {} on, but only {now} client entries", ids.first)
        })?;
        for _ in 0..count {
            // Each byte of a mark looks like an empty id.
            let first = reader.text()?;
            let is_marked = first.is_empty();
            let id = if is_marked { reader.text()? } else { first };
            let key = id.is_empty().then(|| reader.array().map(u128::from_le_bytes)).transpose()?;
            let reply = take_reply(state, reader)?.ok_or(DecodeError::Malformed)?;
            let fingerprint = is_marked.then(|| Fingerprint::decode(reader)).transpose()?;
            let (hashed, format) = match key.zip(fingerprint) {
                Some((key, fingerprint)) => (ids.with_key(&[], key), IdFormat::Hash(fingerprint)),
                None => (ids.hash(id), IdFormat::Text(fingerprint)),
            };
            let (index, previous) = (reply.index.get(), ids.last_index);
            let is_valid = id.len() <= MAX_ID_BYTES
                && previous < index
                && (key.is_some() || !ids.has_hashes());
            ensure(is_valid, || format!("id {id:?} at entry {index} after entry {previous}"))?;
            ensure(ids.find(hashed).is_none(), || format!("duplicate id {id:?}"))?;
            ids.add(hashed, reply, format);
        }
        Ok(ids)
    }
}

/// A remembered id.
pub(super) struct Record<'a> {
    pub id: StoredId<'a>,
    pub reply: CachedReply,
    /// Starts with the encoded fingerprint.
    rest: Option<&'a [u8]>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum StoredId<'a> {
    Hash(u128),
    Text(&'a [u8]),
}

impl StoredId<'_> {
    fn key(self) -> u128 {
        match self {
            StoredId::Hash(key) => key,
            StoredId::Text(text) => XxHash3_128::oneshot(text),
        }
    }
}

impl Record<'_> {
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        let decode = |bytes| Fingerprint::decode(&mut Reader::over(bytes));
        self.rest.map(|bytes| decode(bytes).expect("an encoded fingerprint"))
    }
}

/// Decodes the record at the start of these bytes.
#[inline(always)]
pub(super) fn read_record(bytes: &[u8]) -> Record<'_> {
    let marked = bytes.strip_prefix(&[FINGERPRINT_MARK]);
    let mut reader = Reader::over(marked.unwrap_or(bytes));
    let id = reader.length().and_then(|length| match length {
        0 => reader.array().map(u128::from_le_bytes).map(StoredId::Hash),
        _ => reader.take(length).map(StoredId::Text),
    });
    let id = id.expect("an encoded id");
    let reply = read_reply(&mut reader).ok().flatten().expect("an encoded reply");
    Record { id, reply, rest: marked.map(|_| reader.rest()) }
}

/// The tables use the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

#[cfg(test)]
mod tests {
    use super::super::value_cache::ValueRef;
    use super::*;
    use crate::types::ids::Term;

    fn reply(index: u64) -> CachedReply {
        CachedReply { index: index.try_into().unwrap(), term: Term(1), value: ValueRef::NULL }
    }

    #[test]
    fn the_newest_ids_are_found_in_both_generations() {
        let mut ids = RequestIds::new(64);
        let id = |index| "x".repeat(index as usize);
        for newest in 1..=200 {
            ids.remember(
                ids.hash(&id(newest)),
                reply(newest),
                if newest > 100 {
                    IdFormat::Hash(Fingerprint::of(b"1"))
                } else {
                    IdFormat::Text(None)
                },
                false,
                &mut ValueCache::new(0),
            );
            for index in 1..=200 {
                let expected = (index..index + 64).contains(&newest).then(|| reply(index));
                assert_eq!(ids.find(ids.hash(&id(index))), expected, "{index} after {newest}");
            }
        }
        assert_eq!((ids.records.len(), ids.tables.map(|table| table.len())), (64, [8, 96]));
    }

    #[test]
    fn a_command_is_late_before_any_id_that_it_could_repeat_is_forgotten() {
        let mut ids = RequestIds::new(8);
        for newest in 1..=40_u64 {
            ids.remember(
                ids.hash(&newest.to_string()),
                reply(newest),
                IdFormat::Text(None),
                true,
                &mut ValueCache::new(0),
            );
            for since in 0..=newest {
                let mut repeatable = since.saturating_sub(7).max(1)..=newest;
                let has_all = repeatable.all(|id| ids.find(ids.hash(&id.to_string())).is_some());
                assert!(has_all || ids.is_late(Index(since)), "sent at {since}, now {newest}");
            }
            assert!(!ids.is_late(Index(newest.saturating_sub(3))), "a recent command");
        }
        assert_eq!(ids.records.len(), 12);
    }

    #[test]
    fn ids_with_the_same_hash_are_distinguished() {
        let mut ids = RequestIds::new(2);
        let hashed = ["a", "b", "c", "d"].map(|id| HashedId { hash: 7, ..ids.hash(id) });
        for (index, id) in (1..).zip(hashed) {
            ids.remember(id, reply(index), IdFormat::Text(None), false, &mut ValueCache::new(0));
        }
        assert_eq!(hashed.map(|id| ids.find(id)), [None, None, Some(reply(3)), Some(reply(4))]);
    }
}
