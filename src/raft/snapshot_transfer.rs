//! The transfer of a snapshot in chunks (Raft §7).
//!
//! ```text
//!   leader                                      follower
//!   the first chunk ───────────────────────►    starts, or resumes a snapshot with the same id
//!   ◄────────────────────── seq, received       `received` bytes are there without a gap
//!   more chunks, within a window ──────────►    stores them in any order
//!   ◄────────────────────── seq, received
//!   lost chunks again ─────────────────────►    has all chunks: decodes, installs and writes it
//!   ◄──────────────────────────── Matched       acknowledges it like entries
//! ```
//!
//! Chunks and replies may be lost, duplicated or reordered. A chunk counts as lost when the leader
//! receives a reply to a chunk that was sent clearly later, or no reply at all for too long.
//!
//! At the start and after a timeout, the leader sends only one chunk, the *probe*, and waits for
//! a reply. With a rate limit, probes are short. Otherwise a follower that drops all chunks would
//! use up the rate that other transfers need.
//!
//! The follower buffers chunks that arrive early, up to a limit. It discards an incomplete snapshot
//! if the leader of the latest term has started to send a newer one, or if the entries that the
//! snapshot covers are already committed.
//!
//! A follower with a disk does not keep a large snapshot in memory: the caller takes the data in
//! parts (`SnapshotReceiver::take_part`), stores them, and installs the complete snapshot. After a
//! restart, the transfer continues after the parts that were stored.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::types::ids::{Term, Time};
use crate::types::limit::Limit;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::snapshot_data::SnapshotData;

use super::message_size::chunk_message_bytes;

/// A chunk is lost when a chunk that was sent this many chunks later has been answered.
const REORDER_THRESHOLD: u64 = 8;
/// A follower buffers a chunk only if it starts at most this many bytes after the first gap. This
/// is also the maximum size of all buffered chunks.
const MAX_EARLY_BYTES: Limit<u64> = Limit::new(16 * 1024 * 1024, 0..=100_000);
/// Maximum number of buffered chunks.
const MAX_EARLY_CHUNKS: Limit<usize> = Limit::new(4096, 0..=2);
/// If the follower has answered all chunks, but has not installed the snapshot after this time, it
/// has lost the snapshot. In microseconds.
const FORGOTTEN_AFTER_US: u64 = 2_000_000;
/// If the follower answers heartbeats but no chunks for this time, the transfer starts over. In
/// microseconds.
const UNANSWERED_AFTER_US: u64 = 5_000_000;
/// Number of successive attempts without progress after which a partial transfer is given up. In
/// this time, a stalled disk of the follower usually recovers.
const MAX_ATTEMPTS_WITHOUT_PROGRESS: u32 = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
struct SnapshotChunk {
    seq: u64,
    /// The number of chunks that had been sent, including this one.
    number: u64,
    offset: u64,
    length: usize,
    at: Time,
}

/// The limits for the length of a chunk.
#[derive(Clone, Copy, Debug)]
pub struct ChunkLimits {
    /// Number of bytes that fit into a datagram.
    pub datagram_bytes: usize,
    /// Maximum length of a probe in bytes, at least 1.
    pub probe_bytes: usize,
}

/// The leader's side of a transfer to one follower.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct SnapshotSender {
    id: SnapshotMeta,
    pub data: SnapshotData,
    /// The unanswered chunks, in the order in which they were sent.
    in_flight: VecDeque<SnapshotChunk>,
    bytes_in_flight: usize,
    /// The offset and length of each lost part.
    lost: BTreeMap<u64, usize>,
    /// The offset of the first byte that was never sent.
    next: u64,
    /// The follower has all bytes below this offset.
    received: u64,
    /// The value of `received` in the first reply.
    first_received: Option<u64>,
    chunks_sent: u64,
    /// Whether the follower has answered since the last timeout. Until then, only probes are sent.
    answered: bool,
    /// Since when all chunks have been sent and answered. The follower may lack some of them
    /// nevertheless: it also answers the chunks of a transfer that it had to start over.
    answered_since: Option<Time>,
    /// Since when the leader has been waiting for a reply to a chunk. `None` if all chunks are
    /// answered.
    waiting_since: Option<Time>,
    /// How often the transfer may be restarted although this attempt makes no progress. 0 if no
    /// earlier attempt has made progress.
    retries_left: u32,
}

impl SnapshotSender {
    /// Creates a transfer that starts with the first byte.
    pub fn new(snapshot: &Snapshot) -> SnapshotSender {
        assert!(snapshot.is_complete, "another node cannot use the snapshot {:?}", snapshot.id);
        let length = snapshot.data.length();
        assert!(length == snapshot.id.length, "{length} bytes are not {:?}", snapshot.id);
        SnapshotSender::of(snapshot.id, snapshot.data.clone())
    }

    /// Creates another transfer of the same snapshot. Its first reply shows which part the follower
    /// has stored. Returns `None` if the follower has received everything, or nothing new in
    /// several attempts. The snapshot may then be damaged. Also returns `None` if the caller
    /// provides the chunks, because it may have lost access to them.
    pub fn restarted(&self) -> Option<SnapshotSender> {
        if self.received >= self.id.length {
            return None;
        }
        let retries_left = match self.first_received.is_some_and(|first| self.received > first) {
            true => MAX_ATTEMPTS_WITHOUT_PROGRESS,
            false => self.retries_left.checked_sub(1)?,
        };
        Some(SnapshotSender { retries_left, ..SnapshotSender::of(self.id, self.data.clone()) })
    }

    /// Creates a transfer from this source. The reply to its first chunk shows which part the
    /// follower has.
    pub fn of(id: SnapshotMeta, data: SnapshotData) -> SnapshotSender {
        SnapshotSender {
            id,
            data,
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            lost: BTreeMap::new(),
            next: 0,
            received: 0,
            first_received: None,
            chunks_sent: 0,
            answered: false,
            answered_since: None,
            waiting_since: None,
            retries_left: 0,
        }
    }

    /// Returns which snapshot is sent.
    pub fn id(&self) -> SnapshotMeta {
        self.id
    }

    /// Returns whether another chunk may be sent, with a window of this number of bytes.
    pub fn may_send(&self, window: usize) -> bool {
        let free = match self.answered {
            true => self.bytes_in_flight < window,
            false => self.in_flight.is_empty(),
        };
        self.is_any_left() && free
    }

    /// Returns whether some bytes were never sent, or were lost.
    fn is_any_left(&self) -> bool {
        self.next < self.id.length || !self.lost.is_empty()
    }

    /// Returns the offset and the length of the next chunk.
    pub fn next_chunk(&self, limits: ChunkLimits) -> (u64, usize) {
        let (offset, length) = match self.lost.first_key_value() {
            Some((offset, length)) => (*offset, *length),
            None => (self.next, usize::try_from(self.id.length - self.next).unwrap_or(usize::MAX)),
        };
        let length = length.min(chunk_message_bytes(limits.datagram_bytes.max(1), length));
        (offset, if self.answered { length } else { length.min(limits.probe_bytes) })
    }

    /// Records that this chunk was sent as message `seq`.
    pub fn on_sent(&mut self, seq: u64, offset: u64, length: usize, now: Time) {
        let end = offset + length as u64;
        assert!(length > 0 && end <= self.id.length, "a chunk up to {end} of {:?}", self.id);
        if let Some(lost) = self.lost.remove(&offset) {
            if lost > length {
                self.lost.insert(offset + length as u64, lost - length);
            }
        } else {
            assert!(offset == self.next, "a chunk at {offset} instead of {}", self.next);
            self.next = end;
        }
        // `on_reply` finds the chunk by this number.
        let is_later = self.in_flight.back().is_none_or(|last| seq > last.seq);
        assert!(is_later, "chunk {seq} after {:?}", self.in_flight.back());
        self.chunks_sent += 1;
        self.waiting_since.get_or_insert(now);
        self.bytes_in_flight += length;
        let number = self.chunks_sent;
        self.in_flight.push_back(SnapshotChunk { seq, number, offset, length, at: now });
    }

    /// Handles the reply to the chunk `seq`: the follower has all bytes below `received`. Returns
    /// when the chunk was sent if it was in flight.
    pub fn on_reply(&mut self, seq: u64, received: u64, now: Time) -> Option<Time> {
        assert!(received <= self.id.length, "a reply with {received} bytes of {:?}", self.id);
        self.answered = true;
        self.first_received.get_or_insert(received);
        self.received = self.received.max(received);
        // The follower may have received more of the snapshot from a previous leader.
        self.next = self.next.max(self.received);
        let answered = self.in_flight.iter().find(|chunk| chunk.seq == seq).copied();
        let overtaken = answered.map_or(0, |chunk| chunk.number.saturating_sub(REORDER_THRESHOLD));
        let there = self.received;
        let mut lost = Vec::new();
        self.in_flight.retain(|chunk| {
            let known = chunk.seq == seq || chunk.offset + chunk.length as u64 <= there;
            if !known && chunk.number <= overtaken {
                lost.push(*chunk);
            }
            !known && chunk.number > overtaken
        });
        self.waiting_since = (!self.in_flight.is_empty()).then_some(now);
        self.lose(lost);
        self.forget_lost_below(there);
        let is_missing = self.lost.first_key_value().is_none_or(|(offset, _)| *offset >= there);
        assert!(is_missing, "bytes below {there} have arrived, but count as lost");
        let lost_end = self.lost.last_key_value().map_or(0, |(at, length)| at + *length as u64);
        assert!(lost_end <= self.next, "bytes up to {lost_end} are lost, but were never sent");
        if self.in_flight.is_empty() && !self.is_any_left() {
            self.answered_since.get_or_insert(now);
        }
        answered.map(|chunk| chunk.at)
    }

    /// Marks all chunks in flight as lost, after a timeout.
    pub fn give_up(&mut self) {
        let lost = std::mem::take(&mut self.in_flight);
        self.answered = false;
        self.lose(lost);
    }

    /// Returns whether the follower has answered all chunks, but has not installed the snapshot in
    /// time. The caller checks that the snapshot is not installed.
    pub fn is_forgotten(&self, now: Time) -> bool {
        self.answered_since.is_some_and(|since| now.since(since) >= FORGOTTEN_AFTER_US)
    }

    /// Returns since when the follower has answered no chunk, if this is several seconds ago. Lost
    /// datagrams cannot be the reason if it answers other messages, so it may have discarded the
    /// chunks that it had.
    pub fn unheard_since(&self, now: Time) -> Option<Time> {
        self.waiting_since.filter(|at| now.since(*at) >= UNANSWERED_AFTER_US)
    }

    /// Returns the oldest chunk in flight: the number of its message, when it was sent, and its
    /// length.
    pub fn oldest_in_flight(&self) -> Option<(u64, Time, usize)> {
        self.in_flight.front().map(|chunk| (chunk.seq, chunk.at, chunk.length))
    }

    fn lose(&mut self, chunks: impl IntoIterator<Item = SnapshotChunk>) {
        for chunk in chunks {
            self.lost.insert(chunk.offset, chunk.length);
        }
        self.bytes_in_flight = self.in_flight.iter().map(|chunk| chunk.length).sum();
    }

    fn forget_lost_below(&mut self, there: u64) {
        while let Some((&offset, &length)) = self.lost.first_key_value() {
            let end = offset + length as u64;
            if offset >= there {
                break;
            }
            self.lost.remove(&offset);
            if end > there {
                self.lost.insert(there, (end - there) as usize);
            }
        }
    }
}

/// Data of a snapshot that a follower has received without a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPart {
    pub id: SnapshotMeta,
    /// The offset in the snapshot, where the previous part ended.
    pub offset: u64,
    pub data: Vec<u8>,
}

/// The follower's side of a transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct SnapshotReceiver {
    id: SnapshotMeta,
    /// The term and number of the latest message that contained a chunk of this snapshot.
    pub last_message: (Term, u64),
    /// The data up to the first gap, without the parts that were taken.
    data: Vec<u8>,
    /// Number of bytes that were taken before `data`.
    taken: u64,
    /// Chunks after the first gap, by offset, and their total size in bytes.
    early: BTreeMap<u64, Bytes>,
    pub early_bytes: usize,
}

impl SnapshotReceiver {
    /// Creates a transfer without any data.
    pub fn new(id: SnapshotMeta) -> SnapshotReceiver {
        SnapshotReceiver::resumed(id, 0)
    }

    /// Creates a transfer of which this number of bytes is already stored.
    pub fn resumed(id: SnapshotMeta, stored: u64) -> SnapshotReceiver {
        assert!(stored <= id.length, "{stored} bytes of {id:?} are stored");
        SnapshotReceiver {
            id,
            last_message: (Term(0), 0),
            data: Vec::new(),
            taken: stored,
            early: BTreeMap::new(),
            early_bytes: 0,
        }
    }

    /// Returns which snapshot is received.
    pub fn id(&self) -> SnapshotMeta {
        self.id
    }

    /// Adds a chunk. Returns false if it is dropped, because it starts too far ahead, or because
    /// too much data is buffered.
    pub fn take(&mut self, offset: u64, chunk: Bytes) -> bool {
        let end = offset + chunk.len() as u64;
        assert!(end <= self.id.length, "a chunk up to {end} of {:?}", self.id);
        if offset > self.received() {
            return self.keep(offset, &chunk);
        }
        self.extend(offset, &chunk);
        let mut received = self.received();
        while let Some(entry) = self.early.first_entry().filter(|entry| *entry.key() <= received) {
            let (offset, chunk) = entry.remove_entry();
            self.early_bytes -= chunk.len();
            self.extend(offset, &chunk);
            received = self.received();
        }
        assert!(received <= self.id.length, "{received} bytes of {:?}", self.id);
        let is_balanced = self.early.is_empty() == (self.early_bytes == 0);
        assert!(is_balanced, "{} bytes in {} early chunks", self.early_bytes, self.early.len());
        true
    }

    /// Buffers an early chunk. The data is copied, because the buffer that it arrived in may be
    /// much larger.
    fn keep(&mut self, offset: u64, chunk: &[u8]) -> bool {
        let known = self.early.get(&offset).map_or(0, Bytes::len);
        if chunk.len() <= known {
            return true;
        }
        let bytes = self.early_bytes - known + chunk.len();
        let is_near = offset <= self.received() + MAX_EARLY_BYTES.get();
        let has_room = bytes as u64 <= MAX_EARLY_BYTES.get()
            && (known > 0 || self.early.len() < MAX_EARLY_CHUNKS.get());
        if is_near && has_room {
            self.early.insert(offset, Bytes::copy_from_slice(chunk));
            self.early_bytes = bytes;
        }
        is_near && has_room
    }

    fn extend(&mut self, offset: u64, chunk: &[u8]) {
        assert!(offset <= self.received(), "a gap from {} to {offset}", self.received());
        let known = usize::try_from(self.received() - offset).unwrap_or(usize::MAX);
        if let Some(new) = chunk.get(known..) {
            self.data.extend_from_slice(new);
        }
    }

    /// Returns the number of bytes up to the first gap.
    pub fn received(&self) -> u64 {
        self.taken + self.data.len() as u64
    }

    /// Returns whether all bytes have been received.
    pub fn is_complete(&self) -> bool {
        self.received() == self.id.length
    }

    /// Returns whether all bytes have been received and none was taken.
    pub fn is_complete_in_memory(&self) -> bool {
        self.is_complete() && self.taken == 0
    }

    /// Takes the data up to the first gap, if it has at least `least` bytes or is the last part.
    /// The caller stores it.
    pub fn take_part(&mut self, least: usize) -> Option<SnapshotPart> {
        let is_due = self.data.len() >= least || self.is_complete();
        if !is_due || self.data.is_empty() {
            return None;
        }
        let (offset, data) = (self.taken, std::mem::take(&mut self.data));
        self.taken = self.received() + data.len() as u64;
        assert!(self.taken == offset + data.len() as u64, "the next part is at {}", self.taken);
        Some(SnapshotPart { id: self.id, offset, data })
    }

    /// Returns the data of a snapshot that is complete in memory.
    pub fn into_data(self) -> Bytes {
        assert!(self.is_complete_in_memory(), "{:?} is not complete in memory", self.id);
        Bytes::from(self.data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::snapshot_state::SnapshotState;
    use crate::types::ids::{ClusterId, Index};
    use crate::types::membership::Membership;
    use crate::types::rng::Rng;

    fn snapshot(length: usize) -> Snapshot {
        let data: Vec<u8> = (0..length).map(|at| (at * 7 + at / 256) as u8).collect();
        let id = SnapshotMeta {
            index: Index(9),
            term: Term(2),
            length: length as u64,
            checksum: length as u32,
        };
        let members = Membership::new(ClusterId(1), Vec::new());
        Snapshot {
            id,
            members_index: Index(1),
            members,
            liveness: Default::default(),
            is_complete: true,
            data: data.into(),
        }
    }

    fn bytes(data: &SnapshotData) -> Bytes {
        data.in_memory().expect("it is in memory").clone()
    }

    fn without_rate_limit(datagram_bytes: usize) -> ChunkLimits {
        ChunkLimits { datagram_bytes, probe_bytes: usize::MAX }
    }

    fn next_chunk(sender: &SnapshotSender, limit: usize) -> (u64, SnapshotData) {
        let data = &sender.data;
        let (offset, length) = sender.next_chunk(without_rate_limit(limit));
        (offset, data.slice(offset, length as u64))
    }

    /// Transfers a snapshot over a path that loses, duplicates and reorders chunks and replies.
    /// Returns the number of the last message.
    fn transfer(seed: u64, length: usize, limit: usize, receiver: &mut SnapshotReceiver) -> u64 {
        let mut rng = Rng::new(seed);
        let snapshot = snapshot(length);
        let mut sender = SnapshotSender::new(&snapshot);
        let mut chunks: Vec<(u64, u64, Bytes)> = Vec::new();
        let mut answers: Vec<(u64, u64)> = Vec::new();
        let (mut seq, mut now) = (0, 0);
        for _ in 0..1_000_000 {
            if receiver.is_complete() {
                return seq;
            }
            now += rng.between(1, 500);
            while sender.may_send(10 * limit) {
                let (offset, chunk) = next_chunk(&sender, limit);
                seq += rng.between(1, 3);
                sender.on_sent(seq, offset, chunk.length() as usize, Time(now));
                chunks.push((seq, offset, bytes(&chunk)));
            }
            if sender.oldest_in_flight().is_some_and(|(_, since, _)| now - since.0 > 20_000) {
                sender.give_up();
            }
            if !chunks.is_empty() {
                let at = rng.between(0, chunks.len() as u64 - 1) as usize;
                let (seq, offset, chunk) = match rng.between(0, 9) {
                    0 => chunks[at].clone(),
                    1 | 2 => {
                        chunks.swap_remove(at);
                        continue;
                    }
                    _ => chunks.remove(at.min(3).min(chunks.len() - 1)),
                };
                if receiver.take(offset, chunk) {
                    answers.push((seq, receiver.received()));
                }
            }
            if !answers.is_empty() && rng.between(0, 2) > 0 {
                let at = rng.between(0, answers.len() as u64 - 1) as usize;
                let (seq, received) = answers.remove(at);
                if rng.between(0, 9) > 1 {
                    sender.on_reply(seq, received, Time(now));
                }
            }
            let sum: usize = sender.in_flight.iter().map(|chunk| chunk.length).sum();
            assert_eq!(sum, sender.bytes_in_flight);
        }
        panic!("seed {seed}: {} of {length} bytes arrived", receiver.received());
    }

    /// Pitfall mixed-snapshot-chunks: lost, duplicate and reordered chunks do not change the
    /// snapshot.
    #[test]
    fn reordered_chunks_give_the_same_snapshot() {
        for seed in 0..200 {
            let length = 1 + (seed as usize * 37) % 5_000;
            let mut receiver = SnapshotReceiver::new(snapshot(length).id);
            transfer(seed, length, 1 + seed as usize % 97, &mut receiver);
            assert_eq!(receiver.into_data(), bytes(&snapshot(length).data), "seed {seed}");
        }
    }

    /// A previous leader has sent the first part. The next leader repeats only one chunk of it.
    #[test]
    fn a_transfer_resumes_with_the_next_leader() {
        let snapshot = snapshot(10_000);
        let mut receiver = SnapshotReceiver::new(snapshot.id);
        assert!(receiver.take(0, bytes(&snapshot.data.slice(0, 6_000))));
        let mut sender = SnapshotSender::new(&snapshot);
        let (offset, chunk) = next_chunk(&sender, 1_000);
        sender.on_sent(1, offset, chunk.length() as usize, Time(0));
        assert!(!sender.may_send(100_000), "one chunk until the follower has answered");
        receiver.take(offset, bytes(&chunk));
        sender.on_reply(1, receiver.received(), Time(5));
        let mut left = Vec::new();
        while sender.may_send(100_000) {
            let (offset, chunk) = next_chunk(&sender, 1_000);
            sender.on_sent(2 + left.len() as u64, offset, chunk.length() as usize, Time(6));
            left.push(offset);
            receiver.take(offset, bytes(&chunk));
        }
        assert_eq!(left, [6_000, 7_000, 8_000, 9_000]);
        assert_eq!(receiver.into_data(), bytes(&snapshot.data));
    }

    /// A slow disk has to store the last part, and the leader already offers the next snapshot.
    #[test]
    fn a_complete_snapshot_is_kept_until_it_is_stored() {
        let snapshot = snapshot(1_000);
        let mut state = SnapshotState::new(None);
        let receive = |state: &mut SnapshotState, id, seq, from: u64, to: u64| {
            let data = bytes(&snapshot.data.slice(from, to - from));
            state.receive(id, (Term(1), seq), from, data).expect("it is accepted")
        };
        assert_eq!(receive(&mut state, snapshot.id, 1, 0, 600), Some(600));
        let incoming = state.incoming.as_mut().expect("a transfer");
        assert_eq!(incoming.take_part(601), None);
        let part = incoming.take_part(600).expect("there is enough data");
        assert_eq!((part.offset, part.data.len()), (0, 600));
        assert_eq!(receive(&mut state, snapshot.id, 2, 600, 1_000), Some(1_000));
        let incoming = state.incoming.as_mut().expect("a transfer");
        assert_eq!(incoming.take_part(500).map(|part| part.offset), Some(600), "the last part");
        assert_eq!(incoming.take_part(500), None);
        let next = SnapshotMeta { index: Index(10), ..snapshot.id };
        assert_eq!(receive(&mut state, next, 3, 0, 600), None);
        state.incoming = None;
        assert_eq!(receive(&mut state, next, 4, 0, 600), Some(600));
    }

    /// Sends all chunks that may be sent, in messages from `seq` on. Returns offsets and lengths.
    fn send_all(sender: &mut SnapshotSender, mut seq: u64, limit: usize) -> Vec<(u64, usize)> {
        let mut sent = Vec::new();
        while sender.may_send(100_000) {
            let (offset, length) = sender.next_chunk(without_rate_limit(limit));
            sender.on_sent(seq, offset, length, Time(0));
            sent.push((offset, length));
            seq += 1;
        }
        sent
    }

    /// The datagrams become shorter in the meantime.
    #[test]
    fn an_overtaken_chunk_is_sent_again_once() {
        let mut sender = SnapshotSender::new(&snapshot(12_000));
        send_all(&mut sender, 1, 1_000);
        sender.on_reply(1, 1_000, Time(0));
        send_all(&mut sender, 2, 1_000);
        for seq in 3..=12 {
            sender.on_reply(seq, 1_000, Time(0));
            let is_lost = seq == 2 + REORDER_THRESHOLD;
            let expected: &[_] = if is_lost { &[(1_000, 600), (1_600, 400)] } else { &[] };
            assert_eq!(send_all(&mut sender, 10 * seq, 600), expected, "reply {seq}");
        }
    }

    /// The previous leader divided the snapshot differently.
    #[test]
    fn the_missing_part_of_a_lost_chunk_is_sent_again() {
        let mut sender = SnapshotSender::new(&snapshot(1_000));
        send_all(&mut sender, 2, 1_000);
        sender.give_up();
        sender.on_reply(1, 300, Time(0));
        assert_eq!(send_all(&mut sender, 3, 1_000), [(300, 700)]);
    }

    /// With a low rate limit, there are many seconds between two chunks.
    #[test]
    fn a_slow_transfer_does_not_start_over() {
        let mut sender = SnapshotSender::new(&snapshot(10_000));
        for (number, seconds) in (1..9).zip((0..).step_by(10)) {
            let now = Time(seconds * 1_000_000);
            assert_eq!(sender.unheard_since(now), None);
            let (offset, chunk) = next_chunk(&sender, 1_000);
            sender.on_sent(number, offset, chunk.length() as usize, now);
            sender.on_reply(number, offset + chunk.length(), now.plus(100));
        }
        let (offset, chunk) = next_chunk(&sender, 1_000);
        sender.on_sent(9, offset, chunk.length() as usize, Time(90_000_000));
        assert_eq!(sender.unheard_since(Time(96_000_000)), Some(Time(90_000_000)));
    }

    #[test]
    fn chunks_too_far_ahead_are_dropped() {
        let id = SnapshotMeta { length: 1 << 30, ..snapshot(1).id };
        let mut receiver = SnapshotReceiver::new(id);
        assert!(!receiver.take(MAX_EARLY_BYTES.get() + 1, Bytes::from_static(b"far")));
        assert!(receiver.take(MAX_EARLY_BYTES.get(), Bytes::from_static(b"near")));
        assert!(receiver.take(MAX_EARLY_BYTES.get(), Bytes::from_static(b"nearer")));
        assert_eq!((receiver.received(), receiver.early.len()), (0, 1));
        let far = Bytes::from_static(b"far");
        let result =
            SnapshotState::new(None).receive(id, (Term(1), 1), MAX_EARLY_BYTES.get() + 1, far);
        assert!(result.is_err(), "the leader would not send an answered chunk again");
    }

    /// Tests many overlapping and very short chunks. The snapshot can still be completed
    /// afterwards.
    #[test]
    fn the_memory_for_early_chunks_is_limited() {
        let id = SnapshotMeta { length: 1 << 20, ..snapshot(1).id };
        let data = Bytes::from(vec![7; 1 << 20]);
        let mut receiver = SnapshotReceiver::new(id);
        for (from, length) in [(1, 100_000), (500_000, 1)] {
            for offset in from..from + 100_000 {
                receiver.take(offset as u64, data.slice(offset..offset + length));
            }
        }
        assert!(receiver.early.len() <= MAX_EARLY_CHUNKS.get(), "{} chunks", receiver.early.len());
        let bytes: usize = receiver.early.values().map(Bytes::len).sum();
        assert!(bytes as u64 <= MAX_EARLY_BYTES.get(), "{bytes} bytes");
        assert_eq!(bytes, receiver.early_bytes);
        assert!(!receiver.take(900_000, data.slice(..1)), "a dropped chunk counts as received");
        assert!(receiver.take(0, data.clone()));
        assert!(receiver.is_complete() && receiver.early_bytes == 0);
    }

    /// Two leaders may divide the same snapshot differently.
    #[test]
    fn overlapping_chunks_fit_together() {
        let snapshot = snapshot(1_000);
        let mut receiver = SnapshotReceiver::new(snapshot.id);
        for (offset, end) in [(300, 700), (300, 400), (0, 350), (650, 1_000), (100, 200)] {
            receiver.take(offset, bytes(&snapshot.data.slice(offset, end - offset)));
        }
        assert_eq!(receiver.into_data(), bytes(&snapshot.data));
    }

    /// On 32-bit systems, the distance to such a chunk does not fit into a `usize`.
    #[test]
    fn a_repeated_chunk_from_4_gib_earlier_is_ignored() {
        let (id, stored) = (SnapshotMeta { length: 5 << 30, ..snapshot(1).id }, (4 << 30) + 10);
        let mut receiver = SnapshotReceiver::resumed(id, stored);
        assert!(receiver.take(0, Bytes::from(vec![7; 100])));
        assert_eq!(receiver.received(), stored);
    }
}
