//! Remote clients: the last command that was applied for each of them, and the replies that it may
//! still need (thesis §6.3).
//!
//! The id of such a command contains its client and a sequence number (`CommandNumber`). A client
//! sends its commands in order, and repeats the unanswered ones in order at another node. So a
//! command is new if its number is higher than the last one. Any other command is never applied. The
//! first command adds its client to the table, so a client needs no registration.
//!
//! If there are too many clients, the half with the oldest last commands is forgotten. A command of
//! an unknown client is refused if it was sent before the last command of a forgotten client, because
//! it may be a copy of that client (`is_late`). If there are too many replies, the older half is
//! dropped. Both steps visit the whole table, but are rare, so a command needs no list by age.

use std::collections::{BTreeMap, VecDeque};

use crate::types::command_number::CommandNumber;
use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::ids::Index;

use super::corrupt_snapshot::{CorruptSnapshot, ensure};
use super::reply_encoding::{put_reply, take_reply};
use super::value_cache::ValueCache;
use super::{AgreedState, CachedReply, ReplyLimits};

/// The remembered clients.
#[derive(Debug)]
pub(super) struct Clients {
    by_id: BTreeMap<u64, Client>,
    /// The first entry that has used this table. All generated ids in `RequestIds` are older.
    first_use: Option<Index>,
    /// The newest command of all forgotten clients, or 0.
    forgotten_until: Index,
    /// Number of replies of all clients.
    reply_count: usize,
    limits: ReplyLimits,
}

#[derive(Debug, Default)]
struct Client {
    /// The sequence number and the entry of the last command that was applied.
    last_seq: u64,
    last_index: Index,
    /// The replies to the last commands with their sequence numbers, in order.
    replies: VecDeque<(u64, CachedReply)>,
}

/// The result of checking the number of a command.
#[derive(Clone, Copy, Debug)]
pub(super) enum NumberCheck {
    UnknownClient,
    /// The command follows the last one of its client.
    Follows,
    /// The command was applied, with this reply.
    Replied(CachedReply),
    /// The command has no reply. It or a later command of its client was applied.
    Stale,
}

impl Clients {
    pub fn new(limits: &ReplyLimits) -> Clients {
        assert!(limits.max_replies_per_client > 0, "a client must keep its last reply");
        Clients {
            by_id: BTreeMap::new(),
            first_use: None,
            forgotten_until: Index(0),
            reply_count: 0,
            limits: limits.clone(),
        }
    }

    /// Records that the entry at `index` uses this table. Returns the first entry that has used it.
    pub fn mark_used(&mut self, index: Index) -> Index {
        *self.first_use.get_or_insert(index)
    }

    pub fn is_used(&self) -> bool {
        self.first_use.is_some()
    }

    pub fn check(&self, number: CommandNumber) -> NumberCheck {
        let Some(client) = self.by_id.get(&number.client) else {
            return NumberCheck::UnknownClient;
        };
        if number.seq > client.last_seq {
            return NumberCheck::Follows;
        }
        let position = client.replies.binary_search_by_key(&number.seq, |(seq, _)| *seq);
        position.map_or(NumberCheck::Stale, |at| NumberCheck::Replied(client.replies[at].1))
    }

    /// Returns whether a client was forgotten that has a command after the entry `since`.
    pub fn is_late(&self, since: Index) -> bool {
        self.forgotten_until > since
    }

    /// Adds the reply to a new command, and drops the replies below its floor.
    pub fn remember(&mut self, number: CommandNumber, reply: CachedReply, values: &mut ValueCache) {
        let client = self.by_id.entry(number.client).or_default();
        (client.last_seq, client.last_index) = (number.seq, Index(reply.index.get()));
        values.hold(reply.value);
        // Dropping first keeps a full ring buffer from doubling its capacity.
        let mut count = client.replies.iter().take_while(|(seq, _)| *seq < number.floor).count();
        count = count.max(usize::from(client.replies.len() == self.limits.max_replies_per_client));
        client.drop_replies(count, values);
        client.replies.push_back((number.seq, reply));
        self.reply_count = self.reply_count - count + 1;
        if self.by_id.len() > self.limits.max_clients {
            self.forget_clients(values);
        }
        if self.reply_count > self.limits.max_client_replies {
            self.drop_old_replies(values);
        }
    }

    #[cold]
    fn forget_clients(&mut self, values: &mut ValueCache) {
        let indexes = self.by_id.values().map(|client| client.last_index).collect();
        self.forgotten_until = last_to_drop(indexes, self.limits.max_clients);
        self.by_id.retain(|_, client| {
            let is_kept = client.last_index > self.forgotten_until;
            if !is_kept {
                self.reply_count -= client.replies.len();
                client.drop_replies(client.replies.len(), values);
            }
            is_kept
        });
    }

    #[cold]
    fn drop_old_replies(&mut self, values: &mut ValueCache) {
        let indexes = self.by_id.values().flat_map(Client::reply_indexes).collect();
        let last = last_to_drop(indexes, self.limits.max_client_replies);
        for client in self.by_id.values_mut() {
            let count = client.replies.partition_point(|(_, reply)| reply.index.get() <= last.0);
            client.drop_replies(count, values);
            self.reply_count -= count;
        }
    }

    /// Encodes the table for a snapshot. Writes nothing if it was never used.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let Some(first_use) = self.first_use else { return };
        for number in [first_use.0, self.forgotten_until.0, self.by_id.len() as u64] {
            put_varint(out, number);
        }
        for (id, client) in &self.by_id {
            out.extend_from_slice(&id.to_le_bytes());
            client.encode(out);
        }
    }

    /// Returns the approximate number of bytes that `encode` writes.
    pub fn size_bytes(&self) -> usize {
        self.by_id.len() * 20 + self.reply_count * 16
    }

    /// Decodes a table that was used. The values of `state` must have been decoded before.
    pub fn decode(
        reader: &mut Reader<'_>,
        state: &mut AgreedState,
        limits: &ReplyLimits,
    ) -> Result<Clients, CorruptSnapshot> {
        let (first_use, forgotten_until) = (Index(reader.varint()?), Index(reader.varint()?));
        let commands = first_use.0..=state.newest.as_ref().map_or(0, |entry| entry.index);
        let is_valid = (1..=state.applied.0).contains(&first_use.0)
            && (forgotten_until.0 == 0 || commands.contains(&forgotten_until.0));
        ensure(is_valid, || {
            format!("clients from entry {first_use} on, forgotten until entry {forgotten_until}")
        })?;
        let mut clients =
            Clients { first_use: Some(first_use), forgotten_until, ..Clients::new(limits) };
        let mut indexes = Vec::new();
        for _ in 0..reader.count(limits.max_clients)? {
            let id = reader.u64()?;
            let room =
                limits.max_replies_per_client.min(limits.max_client_replies - clients.reply_count);
            let client = Client::decode(reader, state, room)?;
            let Client { last_seq, last_index, .. } = client;
            let is_valid = clients.by_id.last_key_value().is_none_or(|(last, _)| *last < id)
                && last_index > forgotten_until
                && commands.contains(&last_index.0)
                && client.reply_indexes().all(|index| index >= first_use)
                && client.has_ordered_replies();
            ensure(is_valid, || {
                format!("client {id:016x} with command {last_seq} at entry {last_index}")
            })?;
            indexes.extend(client.reply_indexes().filter(|index| *index != last_index));
            indexes.push(last_index);
            clients.reply_count += client.replies.len();
            clients.by_id.insert(id, client);
        }
        indexes.sort_unstable();
        ensure(indexes.is_sorted_by(|a, b| a < b), || "two clients at one entry".to_string())?;
        Ok(clients)
    }
}

impl Client {
    fn reply_indexes(&self) -> impl Iterator<Item = Index> {
        self.replies.iter().map(|(_, reply)| Index(reply.index.get()))
    }

    /// Drops the first `count` replies.
    fn drop_replies(&mut self, count: usize, values: &mut ValueCache) {
        self.replies.drain(..count).for_each(|(_, reply)| values.release(reply.value));
        let (length, capacity) = (self.replies.len(), self.replies.capacity());
        if capacity > 32 && length < capacity / 8 {
            self.replies.shrink_to(length * 2); // free the memory of a long ring buffer
        }
    }

    /// Returns whether the replies are in order, and end with that to the last command.
    fn has_ordered_replies(&self) -> bool {
        let commands = || self.replies.iter().map(|(seq, reply)| (*seq, reply.index.get()));
        commands().is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1)
            && commands().next_back().is_none_or(|last| last == (self.last_seq, self.last_index.0))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.last_seq, self.last_index.0, self.replies.len() as u64] {
            put_varint(out, number);
        }
        for (seq, reply) in &self.replies {
            put_varint(out, *seq);
            put_reply(*reply, out);
        }
    }

    fn decode(
        reader: &mut Reader<'_>,
        state: &mut AgreedState,
        max_replies: usize,
    ) -> Result<Client, CorruptSnapshot> {
        let (last_seq, last_index) = (reader.varint()?, Index(reader.varint()?));
        let mut replies = VecDeque::new();
        for _ in 0..reader.count(max_replies)? {
            let seq = reader.varint()?;
            replies.push_back((seq, take_reply(state, reader)?.ok_or(DecodeError::Malformed)?));
        }
        Ok(Client { last_seq, last_index, replies })
    }
}

/// Returns the highest of the indexes that must be dropped, so that half of `limit` remain. There
/// must be more than `limit`.
fn last_to_drop(mut indexes: Vec<Index>, limit: usize) -> Index {
    let position = indexes.len() - limit.div_ceil(2) - 1;
    *indexes.select_nth_unstable(position).1
}
