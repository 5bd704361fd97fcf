//! Remembers the request ids of recent commands and the replies to these commands.
//!
//! The newest `max_ids` ids are remembered. A later command with the same id receives the reply to
//! the first one, and does not make the id newer. Commands without an id do not count, so they never
//! displace an id that a client may still repeat.
//!
//! A command needs time to reach the log, and its id may be forgotten meanwhile. So from feature
//! level 2 on, the table has spare room for half as many ids again. A command is refused if the ids
//! that were added since it was sent fill this room (`is_late`).

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hasher, RandomState};

use hashbrown::HashTable;
use smallvec::SmallVec;

use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};
use crate::types::ids::Index;
use crate::types::operation::MAX_ID_BYTES;

use super::corrupt_snapshot::{CorruptSnapshot, ensure};
use super::reply_encoding::{put_reply, take_reply};
use super::value_cache::ValueCache;
use super::{AgreedState, CachedReply};

/// The remembered request ids.
pub(super) struct RequestIds {
    max_ids: usize,
    /// In log order.
    pub(super) remembered: VecDeque<RememberedId>,
    /// The number of the first id in `remembered`. All ids are numbered consecutively in log order.
    pub(super) first: u64,
    /// The lowest 32 bits of the number of each id. The table contains nothing else, so that more of
    /// it fits into the caches of the processor. Never iterated, because its order differs between
    /// nodes.
    pub(super) numbers: HashTable<u32>,
    /// Has a random key, so that clients cannot choose ids that collide.
    hasher: RandomState,
    /// The total length of the ids. Summing it for each snapshot would read the whole queue.
    pub(super) id_bytes: usize,
}

pub(super) struct RememberedId {
    /// A UUID needs no allocation.
    pub(super) id: SmallVec<[u8; 36]>,
    hash: u64,
    pub(super) reply: CachedReply,
}

/// A request id with its hash, which is valid only for the `RequestIds` that has computed it.
#[derive(Clone, Copy)]
pub(super) struct HashedId<'a> {
    id: &'a str,
    hash: u64,
}

impl RequestIds {
    pub fn new(max_ids: usize) -> RequestIds {
        assert!(u32::try_from(max_ids).is_ok(), "a limit of {max_ids} ids");
        RequestIds {
            max_ids,
            remembered: VecDeque::new(),
            first: 0,
            numbers: HashTable::new(),
            hasher: RandomState::new(),
            id_bytes: 0,
        }
    }

    /// Prepares an id for `find` and `remember`.
    pub fn hash<'a>(&self, id: &'a str) -> HashedId<'a> {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(id.as_bytes());
        HashedId { id, hash: hasher.finish() }
    }

    /// Returns the reply to the command with this id.
    pub fn find(&self, HashedId { id, hash }: HashedId<'_>) -> Option<CachedReply> {
        let get = |number: &u32| &self.remembered[position(*number, self.first)];
        let number = self.numbers.find(hash, |number| *get(number).id == *id.as_bytes())?;
        Some(get(number).reply)
    }

    fn spare_ids(&self) -> usize {
        self.max_ids.div_ceil(2)
    }

    /// Returns whether the table uses its spare room, which feature level 1 does not allow.
    pub fn uses_spare_room(&self) -> bool {
        self.remembered.len() > self.max_ids
    }

    /// Returns whether an id may have been forgotten that was among the newest `max_ids` at the
    /// entry `since`, or that was added later.
    pub fn is_late(&self, since: Index) -> bool {
        let first_spare = self.remembered.len().saturating_sub(self.spare_ids());
        self.first > 0
            && self.remembered.get(first_spare).is_some_and(|it| it.reply.index.get() > since.0)
    }

    /// Adds a new id. Forgets the oldest one if there would be too many.
    pub fn remember(
        &mut self,
        id: HashedId<'_>,
        reply: CachedReply,
        may_use_spare_room: bool,
        values: &mut ValueCache,
    ) {
        assert!(
            self.find(id).is_none(),
            "the id {:?} was applied again while it was remembered",
            id.id
        );
        if self.max_ids == 0 {
            return;
        }
        values.hold(reply.value);
        // Adding the id first would double the capacity of the queue.
        let len = self.remembered.len();
        if len == self.max_ids + self.spare_ids() || len == self.max_ids && !may_use_spare_room {
            values.release(self.forget_oldest().value);
        }
        self.add(id, reply);
    }

    /// Removes the oldest id, and returns its reply.
    fn forget_oldest(&mut self) -> CachedReply {
        let oldest = self.remembered.pop_front().expect("an id");
        let entry =
            self.numbers.find_entry(oldest.hash, |number| position(*number, self.first) == 0);
        entry.expect("each id has a number").remove();
        self.first += 1;
        self.id_bytes -= oldest.id.len();
        oldest.reply
    }

    /// Adds an id that is not known yet.
    fn add(&mut self, HashedId { id, hash }: HashedId<'_>, reply: CachedReply) {
        let number = self.first + self.remembered.len() as u64;
        let hash_of = |number: &u32| self.remembered[position(*number, self.first)].hash;
        self.numbers.insert_unique(hash, number as u32, hash_of);
        self.id_bytes += id.len();
        if self.remembered.len() == self.max_ids {
            self.remembered.reserve_exact(self.spare_ids());
        }
        self.remembered.push_back(RememberedId {
            id: SmallVec::from_slice(id.as_bytes()),
            hash,
            reply,
        });
    }

    /// Encodes the ids for a snapshot.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.first);
        put_varint(out, self.remembered.len() as u64);
        for remembered in &self.remembered {
            put_bytes(&remembered.id, out);
            put_reply(remembered.reply, out);
        }
    }

    /// Returns the approximate number of bytes that `encode` writes.
    pub fn size_bytes(&self) -> usize {
        self.id_bytes + 16 * self.remembered.len()
    }

    /// Decodes the ids. The values of `state` must have been decoded before.
    pub fn decode(
        reader: &mut Reader<'_>,
        state: &mut AgreedState,
        max_ids: usize,
        may_use_spare_room: bool,
    ) -> Result<RequestIds, CorruptSnapshot> {
        let now = state.client_entries;
        let mut ids = RequestIds::new(max_ids);
        ids.first = reader.varint()?;
        let count = reader.count(max_ids + if may_use_spare_room { ids.spare_ids() } else { 0 })?;
        // A client entry carries at most one id.
        ensure(ids.first <= now.saturating_sub(count as u64), || {
            format!("{count} ids from number {} on, but only {now} client entries", ids.first)
        })?;
        let mut previous = 0;
        for _ in 0..count {
            let id = reader.text()?;
            let reply = take_reply(state, reader)?.ok_or(DecodeError::Malformed)?;
            let index = reply.index.get();
            let is_valid = (1..=MAX_ID_BYTES).contains(&id.len()) && previous < index;
            ensure(is_valid, || format!("id {id:?} at entry {index} after entry {previous}"))?;
            let hashed = ids.hash(id);
            ensure(ids.find(hashed).is_none(), || format!("duplicate id {id:?}"))?;
            ids.add(hashed, reply);
            previous = index;
        }
        Ok(ids)
    }
}

/// Converts an element of `RequestIds::numbers` to a position in `remembered`.
fn position(number: u32, first: u64) -> usize {
    number.wrapping_sub(first as u32) as usize
}

#[cfg(test)]
mod tests {
    use super::super::ValueRef;
    use super::*;
    use crate::types::ids::Term;

    fn reply(index: u64) -> CachedReply {
        CachedReply { index: index.try_into().unwrap(), term: Term(1), value: ValueRef::NULL }
    }

    #[test]
    fn the_newest_ids_are_found_when_their_numbers_exceed_32_bits() {
        let mut ids = RequestIds { first: u64::from(u32::MAX) - 40, ..RequestIds::new(64) };
        let id = |index| "x".repeat(index as usize);
        for newest in 1..=200 {
            ids.remember(ids.hash(&id(newest)), reply(newest), false, &mut ValueCache::new(0));
            for index in 1..=200 {
                let expected = (index..index + 64).contains(&newest).then(|| reply(index));
                assert_eq!(ids.find(ids.hash(&id(index))), expected, "{index} after {newest}");
            }
        }
        assert_eq!((ids.len(), ids.remembered.capacity()), (64, 64));
        assert_eq!(ids.id_bytes, (137..=200).sum::<usize>());
    }

    #[test]
    fn a_command_is_late_before_any_id_that_it_could_repeat_is_forgotten() {
        let mut ids = RequestIds::new(8);
        for newest in 1..=40_u64 {
            ids.remember(
                ids.hash(&newest.to_string()),
                reply(newest),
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
        assert_eq!((ids.len(), ids.remembered.capacity()), (12, 12));
    }

    #[test]
    fn ids_with_the_same_hash_are_distinguished() {
        let mut ids = RequestIds::new(2);
        let hashed = ["a", "b", "c", "d"].map(|id| HashedId { id, hash: 7 });
        for (index, id) in (1..).zip(hashed) {
            ids.remember(id, reply(index), false, &mut ValueCache::new(0));
        }
        assert_eq!(hashed.map(|id| ids.find(id)), [None, None, Some(reply(3)), Some(reply(4))]);
    }
}
