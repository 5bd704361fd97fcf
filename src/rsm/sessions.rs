//! Client sessions: which sequence numbers were applied in each session, and the replies.
//!
//! Each node instance that proposes commands has its own session.
//!
//! ```text
//!            floor                       floor + window
//!    ended ───┤ reply │       │ reply │ ... ├─── refused
//!   skipped     skipped  new    skipped  new
//! ```
//!
//! Each command is applied once. It is refused until its predecessor is applied or has ended, and is
//! skipped after a later command. The replies are kept in a ring buffer that starts at the floor, so
//! finding and adding a reply takes constant time.
//!
//! The number of sessions, the length of each ring buffer and the total length of all ring buffers
//! are limited. Each session may always use an equal share of the total.

use std::collections::{BTreeSet, VecDeque};

use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::ids::{BootId, Index, NodeId, NodeInstance};
use crate::types::operation::Command;

use super::corrupt_snapshot::{CorruptSnapshot, ensure};
use super::legacy;
use super::reply_encoding::{put_reply, take_slot};
use super::value_cache::ValueCache;
use super::{AgreedState, CachedReply, ReplyLimits};

/// The live sessions.
pub(super) struct Sessions {
    /// Ordered by id, which is the order in which they were opened.
    pub(super) live: Vec<Session>,
    /// Total length of all ring buffers.
    pub(super) reply_slots: usize,
    /// The number of the first client entry at which a session can expire.
    next_expiry_check: u64,
    limits: ReplyLimits,
}

#[derive(Debug)]
pub(super) struct Session {
    /// The index of the entry that opened the session.
    id: Index,
    /// The node instance that opened the session.
    instance: NodeInstance,
    /// The number of the last client entry that used the session.
    last_used: u64,
    /// All requests with lower sequence numbers have ended. Never decreases.
    floor: u64,
    /// The replies from the floor on. `None` if the command was not applied yet.
    pub(super) replies: VecDeque<Option<CachedReply>>,
}

/// The position of a live session. Valid until a session is opened or expires.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionSlot(usize);

/// The result of checking the sequence number of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SeqCheck {
    /// The command was not applied yet.
    New,
    /// The command was applied, a later one was applied, or its number is below the floor.
    Duplicate,
    /// Its predecessor is missing, or its number is too far above the floor for the window or the
    /// free reply slots.
    TooEarly,
}

impl Sessions {
    pub fn new(limits: &ReplyLimits) -> Sessions {
        assert!(limits.max_sessions > 0, "the maximum number of sessions is 0");
        Sessions { live: Vec::new(), reply_slots: 0, next_expiry_check: 0, limits: limits.clone() }
    }

    /// Renews the live session of `instance` at client entry `now` and returns its id.
    pub fn renew_existing(&mut self, instance: NodeInstance, now: u64) -> Option<Index> {
        let session = self.live.iter_mut().find(|session| session.instance == instance)?;
        session.last_used = now;
        Some(session.id)
    }

    /// Opens a session for `instance`, which must not have one. If the maximum number of sessions
    /// is reached, closes the one that was not used for the longest time and returns its id.
    pub fn open(
        &mut self,
        id: Index,
        instance: NodeInstance,
        now: u64,
        values: &mut ValueCache,
    ) -> Option<Index> {
        let mut closed = None;
        if self.live.len() >= self.limits.max_sessions {
            let oldest = (0..self.live.len()).min_by_key(|&position| self.live[position].last_used);
            closed = oldest.map(|position| {
                let mut session = self.live.remove(position);
                self.reply_slots -= session.clear(values);
                session.id
            });
        }
        assert!(
            self.live.last().is_none_or(|last| last.id < id),
            "session {id} is opened after one with a higher id"
        );
        self.live.push(Session {
            id,
            instance,
            last_used: now,
            floor: 0,
            replies: VecDeque::new(),
        });
        closed
    }

    /// Finds the session that client entry `now` names, renews it and raises its floor.
    #[inline(always)]
    pub fn renew(
        &mut self,
        id: Index,
        floor: u64,
        now: u64,
        values: &mut ValueCache,
    ) -> Option<SessionSlot> {
        let position = self.find(id)?;
        let session = &mut self.live[position];
        session.last_used = now;
        if floor > session.floor {
            self.reply_slots -= session.raise_floor(floor, values);
        }
        Some(SessionSlot(position))
    }

    /// Returns the node instance that opened this session.
    pub fn instance(&self, slot: SessionSlot) -> NodeInstance {
        self.live[slot.0].instance
    }

    /// Decides what to do with this command.
    pub fn check_seq(&self, slot: SessionSlot, command: &Command<'_>) -> SeqCheck {
        let session = &self.live[slot.0];
        let Some(offset) = command.seq.checked_sub(session.floor) else {
            return SeqCheck::Duplicate;
        };
        if offset >= self.limits.window {
            return SeqCheck::TooEarly;
        }
        let offset = offset as usize;
        if let Some(reply) = session.replies.get(offset) {
            let is_late = reply.is_some() || !legacy::is_unordered(command);
            return if is_late { SeqCheck::Duplicate } else { SeqCheck::New };
        }
        // The last slot belongs to the newest command that was applied.
        let previous = command.previous().and_then(|seq| seq.checked_sub(session.floor));
        if previous.is_some_and(|offset| offset >= session.replies.len() as u64) {
            return SeqCheck::TooEarly;
        }
        let new_slots = offset + 1 - session.replies.len();
        let has_room = self.reply_slots + new_slots <= self.limits.max_replies;
        if has_room || offset < self.share() { SeqCheck::New } else { SeqCheck::TooEarly }
    }

    /// Returns the ring buffer length that every session may use, whatever the others use.
    fn share(&self) -> usize {
        self.limits.max_replies / self.limits.max_sessions
    }

    /// Stores the reply to a new command. The caller must have added a holder to its value
    /// (`ValueCache`).
    #[inline(always)] // keeps the reply in registers
    pub fn store_reply(&mut self, slot: SessionSlot, seq: u64, reply: CachedReply) {
        let session = &mut self.live[slot.0];
        let offset = (seq - session.floor) as usize;
        let old_len = session.replies.len();
        if offset == old_len {
            session.replies.push_back(Some(reply));
        } else {
            if offset > old_len {
                session.replies.resize(offset + 1, None);
            }
            let free_slot = &mut session.replies[offset];
            assert!(
                free_slot.is_none(),
                "number {seq} of session {} was applied twice",
                session.id
            );
            *free_slot = Some(reply);
        }
        self.reply_slots += session.replies.len() - old_len;
    }

    /// Ends a new command without a reply, by raising the floor above it. The session then skips
    /// its copies, and accepts its successor.
    pub fn skip(&mut self, slot: SessionSlot, seq: u64, values: &mut ValueCache) {
        self.reply_slots -= self.live[slot.0].raise_floor(seq.saturating_add(1), values);
    }

    /// Closes the sessions that have expired at client entry `now` and returns their ids.
    #[inline(always)]
    pub fn expire(&mut self, now: u64, values: &mut ValueCache) -> Vec<Index> {
        if now < self.next_expiry_check { Vec::new() } else { self.close_expired(now, values) }
    }

    #[cold]
    fn close_expired(&mut self, now: u64, values: &mut ValueCache) -> Vec<Index> {
        let mut closed = Vec::new();
        self.live.retain_mut(|session| {
            let is_live = now - session.last_used <= self.limits.session_span;
            if !is_live {
                self.reply_slots -= session.clear(values);
                closed.push(session.id);
            }
            is_live
        });
        let oldest = self.live.iter().map(|session| session.last_used).min();
        self.next_expiry_check = oldest.unwrap_or(now) + self.limits.session_span + 1;
        closed
    }

    /// Returns the number of the last client entry that used this session, or `None` if it is not
    /// live.
    pub fn last_used(&self, id: Index) -> Option<u64> {
        self.find(id).map(|position| self.live[position].last_used)
    }

    /// Returns the floor of this session, or `None` if it is not live.
    pub fn floor(&self, id: Index) -> Option<u64> {
        self.find(id).map(|position| self.live[position].floor)
    }

    /// Returns whether this is a session of `instance` in which the command can still be applied.
    pub fn awaits(&self, id: Index, instance: NodeInstance, seq: u64) -> bool {
        self.find(id).map(|position| &self.live[position]).is_some_and(|session| {
            let offset = usize::try_from(seq.saturating_sub(session.floor)).unwrap_or(usize::MAX);
            let has_reply = session.replies.get(offset).is_some_and(Option::is_some);
            session.instance == instance && seq >= session.floor && !has_reply
        })
    }

    /// Returns the live session of `instance`.
    pub fn find_by_instance(&self, instance: NodeInstance) -> Option<Index> {
        self.live.iter().find(|session| session.instance == instance).map(|session| session.id)
    }

    /// Returns the cached replies of this session with their sequence numbers.
    pub fn replies(&self, id: Index) -> impl Iterator<Item = (u64, CachedReply)> {
        let session = self.find(id).map(|position| &self.live[position]);
        session.into_iter().flat_map(|session| {
            let numbered = (session.floor..=u64::MAX).zip(&session.replies);
            numbered.filter_map(|(seq, reply)| Some((seq, (*reply)?)))
        })
    }

    /// Encodes the sessions for a snapshot.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.live.len() as u64);
        for session in &self.live {
            session.encode(out);
        }
    }

    /// Returns the approximate number of bytes that `encode` writes.
    pub fn size_bytes(&self) -> usize {
        self.live.len() * 48 + self.reply_slots * 8
    }

    /// Decodes the sessions. The values of `state` must have been decoded before.
    pub fn decode(
        reader: &mut Reader<'_>,
        state: &mut AgreedState,
        limits: &ReplyLimits,
    ) -> Result<Sessions, CorruptSnapshot> {
        // `next_expiry_check` is 0, so the next client entry checks all sessions for expiry.
        let mut sessions = Sessions::new(limits);
        let mut instances = BTreeSet::new();
        for _ in 0..reader.count(limits.max_sessions)? {
            let session = Session::decode(reader, state, limits)?;
            let previous_id = sessions.live.last().map_or(Index(0), |last| last.id);
            ensure(previous_id < session.id && instances.insert(session.instance), || {
                format!(
                    "session {} of {:?} follows session {previous_id}",
                    session.id, session.instance
                )
            })?;
            sessions.reply_slots += session.replies.len();
            sessions.live.push(session);
        }
        // The total may exceed the limit by at most the guaranteed shares of all sessions.
        let max_total = limits.max_replies + limits.max_sessions * sessions.share();
        ensure(sessions.reply_slots <= max_total, || {
            format!("{} reply slots", sessions.reply_slots)
        })?;
        Ok(sessions)
    }

    fn find(&self, id: Index) -> Option<usize> {
        self.live.binary_search_by_key(&id, |session| session.id).ok()
    }
}

impl Session {
    /// Raises the floor. Returns the number of slots freed in the ring buffer.
    fn raise_floor(&mut self, floor: u64, values: &mut ValueCache) -> usize {
        let old_len = self.replies.len();
        while self.floor < floor {
            let Some(reply) = self.replies.pop_front() else {
                self.floor = floor;
                break;
            };
            self.floor += 1;
            if let Some(reply) = reply {
                values.release(reply.value);
            }
        }
        let (length, capacity) = (self.replies.len(), self.replies.capacity());
        if capacity > 1024 && length < capacity / 8 {
            self.replies.shrink_to(length * 2); // free the memory of a long ring buffer
        }
        old_len - length
    }

    /// Removes all replies. Returns the number of slots freed in the ring buffer.
    fn clear(&mut self, values: &mut ValueCache) -> usize {
        let freed = self.replies.len();
        for reply in self.replies.drain(..).flatten() {
            values.release(reply.value);
        }
        freed
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.id.0);
        out.extend_from_slice(&self.instance.node_id.0.to_le_bytes());
        out.extend_from_slice(&self.instance.boot_id.0.to_le_bytes());
        put_varint(out, self.last_used);
        put_varint(out, self.floor);
        put_varint(out, self.replies.len() as u64);
        for reply in &self.replies {
            match reply {
                Some(reply) => put_reply(*reply, out),
                None => out.push(0),
            }
        }
    }

    fn decode(
        reader: &mut Reader<'_>,
        state: &mut AgreedState,
        limits: &ReplyLimits,
    ) -> Result<Session, CorruptSnapshot> {
        let id = Index(reader.varint()?);
        let instance =
            NodeInstance { node_id: NodeId(reader.u64()?), boot_id: BootId(reader.u64()?) };
        let (last_used, floor) = (reader.varint()?, reader.varint()?);
        let reply_slots = reader.count(usize::try_from(limits.window).unwrap_or(usize::MAX))?;
        let now = state.client_entries;
        let is_valid = id <= state.applied
            && (instance.node_id.0 != 0 && instance.boot_id.0 != 0)
            && (1..=now).contains(&last_used)
            && now - last_used <= limits.session_span
            && floor.checked_add(reply_slots.saturating_sub(1) as u64).is_some();
        ensure(is_valid, || {
            format!(
                "session {id} of {instance:?}: last used by client entry {last_used} of {now}, \
                 {reply_slots} reply slots from {floor} on"
            )
        })?;
        let mut replies = VecDeque::new();
        for _ in 0..reply_slots {
            replies.push_back(take_slot(state, reader)?);
        }
        // The last slot of a ring buffer is always occupied.
        ensure(replies.back().is_none_or(Option::is_some), || {
            format!("the last reply slot of session {id} is free")
        })?;
        Ok(Session { id, instance, last_used, floor, replies })
    }
}
