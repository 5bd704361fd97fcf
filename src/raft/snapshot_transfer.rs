//! The transfer of a snapshot in chunks (Raft §7).
//!
//! ```text
//!   leader                                      follower
//!   the first byte ────────────────────────►    starts, or resumes a snapshot with the same id
//!   ◄────────────────────── seq, received       has this number of bytes
//!   the other chunks, in order ────────────►
//!   ◄────────────────────── seq, received       has all chunks: decodes, installs and writes it
//!   ◄──────────────────────────── Matched       acknowledges it like entries
//! ```
//!
//! The first chunk is the *probe*. It has only one byte, unless the whole snapshot fits into it.
//! The follower drops a chunk that would leave a gap, and does not answer it. If a heartbeat shows
//! that chunks are unanswered, the leader probes again.
//!
//! The follower discards an incomplete snapshot if the leader of the latest term has started to
//! send a newer one, or if the entries that the snapshot covers are already committed.
//!
//! A follower with a disk does not keep a large snapshot in memory: the caller takes the data in
//! parts (`SnapshotReceiver::take_part`), stores them, and installs the complete snapshot. After a
//! restart, the transfer continues after the parts that were stored.

use bytes::Bytes;

use crate::types::ids::{Term, Time};
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::snapshot_data::SnapshotData;

use super::inflights::MAX_INFLIGHT_BYTES;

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
enum Phase {
    /// The next chunk is the probe.
    Start,
    /// The probe was sent as this message.
    Probing(u64),
    /// The next chunk starts at this offset.
    Sending(u64),
}

/// The leader's side of a transfer to one follower.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct SnapshotSender {
    id: SnapshotMeta,
    pub data: SnapshotData,
    phase: Phase,
    /// The follower has all bytes below this offset.
    received: u64,
    /// The value of `received` in the first reply.
    first_received: Option<u64>,
    /// The chunk whose reply measures the round trip, and when it was sent.
    timed: Option<(u64, Time)>,
    /// Since when the follower has had all bytes.
    complete_since: Option<Time>,
    /// Since when the leader has been waiting for a reply to a chunk.
    waiting_since: Option<Time>,
    /// How often the transfer may be restarted although this attempt makes no progress. 0 if no
    /// earlier attempt has made progress.
    retries_left: u32,
}

impl SnapshotSender {
    /// Creates a transfer. The reply to its first chunk shows which part the follower has.
    pub fn new(snapshot: &Snapshot) -> SnapshotSender {
        assert!(snapshot.is_complete, "another node cannot use the snapshot {:?}", snapshot.id);
        let length = snapshot.data.length();
        assert!(length == snapshot.id.length, "{length} bytes are not {:?}", snapshot.id);
        SnapshotSender::of(snapshot.id, snapshot.data.clone(), 0)
    }

    /// Creates another transfer of the same snapshot. Returns `None` if the follower has received
    /// everything, or nothing new in several attempts. The snapshot may then be damaged.
    pub fn restarted(&self) -> Option<SnapshotSender> {
        if self.received >= self.id.length {
            return None;
        }
        let retries_left = match self.first_received.is_some_and(|first| self.received > first) {
            true => MAX_ATTEMPTS_WITHOUT_PROGRESS,
            false => self.retries_left.checked_sub(1)?,
        };
        Some(SnapshotSender::of(self.id, self.data.clone(), retries_left))
    }

    fn of(id: SnapshotMeta, data: SnapshotData, retries_left: u32) -> SnapshotSender {
        SnapshotSender {
            id,
            data,
            phase: Phase::Start,
            received: 0,
            first_received: None,
            timed: None,
            complete_since: None,
            waiting_since: None,
            retries_left,
        }
    }

    /// Returns which snapshot is sent.
    pub fn id(&self) -> SnapshotMeta {
        self.id
    }

    /// Returns whether another chunk may be sent.
    pub fn may_send(&self) -> bool {
        match self.phase {
            Phase::Start => true,
            Phase::Probing(_) => false,
            Phase::Sending(next) => {
                next < self.id.length && next - self.received < MAX_INFLIGHT_BYTES.get() as u64
            }
        }
    }

    /// Returns whether a chunk is unanswered.
    pub fn awaits_reply(&self) -> bool {
        ![Phase::Start, Phase::Sending(self.received)].contains(&self.phase)
    }

    /// Returns the offset and the length of the next chunk, and records it as sent in the message
    /// `seq`.
    pub fn next_chunk(&mut self, max_bytes: usize, seq: u64, now: Time) -> (u64, u64) {
        assert!(self.may_send(), "sends a chunk in the phase {:?}", self.phase);
        let max_length = max_bytes.max(1) as u64;
        let is_repeated = self.waiting_since.is_some();
        self.waiting_since.get_or_insert(now);
        self.timed.get_or_insert((seq, now));
        let Phase::Sending(offset) = self.phase else {
            self.phase = Phase::Probing(seq);
            let is_whole = self.id.length <= max_length && !is_repeated;
            return (0, if is_whole { self.id.length } else { 1 });
        };
        let length = (self.id.length - offset).min(max_length);
        self.phase = Phase::Sending(offset + length);
        (offset, length)
    }

    /// Handles the reply to the chunk `seq`: the follower has all bytes below `received`. Returns
    /// when the chunk was sent if it measures the round trip.
    pub fn on_reply(&mut self, seq: u64, received: u64, now: Time) -> Option<Time> {
        assert!(received <= self.id.length, "a reply with {received} bytes of {:?}", self.id);
        self.first_received.get_or_insert(received);
        self.received = self.received.max(received);
        match self.phase {
            Phase::Sending(next) => self.phase = Phase::Sending(next.max(received)),
            // The follower may have lost what it had.
            Phase::Probing(probe) if seq >= probe => {
                (self.phase, self.received) = (Phase::Sending(received), received);
            }
            Phase::Start | Phase::Probing(_) => {}
        }
        self.waiting_since = self.awaits_reply().then_some(now);
        let is_complete = self.received == self.id.length;
        self.complete_since = is_complete.then(|| self.complete_since.unwrap_or(now));
        let (timed_seq, sent_at) = self.timed.take_if(|(timed_seq, _)| *timed_seq <= seq)?;
        (timed_seq == seq).then_some(sent_at)
    }

    /// Records that no chunk and no reply is in transit any more. Unanswered chunks are lost.
    pub fn on_all_delivered(&mut self) {
        if self.awaits_reply() {
            self.phase = Phase::Start;
        }
    }

    /// Returns whether the follower has received all chunks, but has not installed the snapshot in
    /// time. The caller checks that the snapshot is not installed.
    pub fn is_forgotten(&self, now: Time) -> bool {
        self.complete_since.is_some_and(|since| now.since(since) >= FORGOTTEN_AFTER_US)
    }

    /// Returns whether the follower has answered no chunk for several seconds.
    pub fn is_ignored(&self, now: Time) -> bool {
        self.waiting_since.is_some_and(|since| now.since(since) >= UNANSWERED_AFTER_US)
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
    /// The received data, without the parts that were taken.
    data: Vec<u8>,
    /// Number of bytes that were taken before `data`.
    taken: u64,
}

impl SnapshotReceiver {
    /// Creates a transfer without any data.
    pub fn new(id: SnapshotMeta) -> SnapshotReceiver {
        SnapshotReceiver::resumed(id, 0)
    }

    /// Creates a transfer of which this number of bytes is already stored.
    pub fn resumed(id: SnapshotMeta, stored: u64) -> SnapshotReceiver {
        assert!(stored <= id.length, "{stored} bytes of {id:?} are stored");
        SnapshotReceiver { id, last_message: (Term(0), 0), data: Vec::new(), taken: stored }
    }

    /// Returns which snapshot is received.
    pub fn id(&self) -> SnapshotMeta {
        self.id
    }

    /// Adds a chunk. Returns false and drops it if it would leave a gap.
    pub fn take(&mut self, offset: u64, chunk: &[u8]) -> bool {
        let end = offset + chunk.len() as u64;
        assert!(end <= self.id.length, "a chunk up to {end} of {:?}", self.id);
        let Some(known) = self.received().checked_sub(offset) else { return false };
        let new = chunk.get(usize::try_from(known).unwrap_or(usize::MAX)..);
        self.data.extend_from_slice(new.unwrap_or_default());
        true
    }

    /// Returns the number of received bytes.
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

    /// Takes the received data, if it has at least `least` bytes or is the last part.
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
    use crate::types::ids::{ClusterId, Index};
    use crate::types::membership::Membership;
    use crate::types::rng::Rng;

    fn snapshot() -> Snapshot {
        Snapshot {
            id: SnapshotMeta { index: Index(9), term: Term(2), length: 5_000, checksum: 0 },
            members_index: Index(1),
            members: Membership::new(ClusterId(1), Vec::new()),
            liveness: Default::default(),
            is_complete: true,
            data: Vec::from_iter((0..5_000u32).map(|at| (at % 251) as u8)).into(),
        }
    }

    /// Pitfall mixed-snapshot-chunks.
    #[test]
    fn lost_copied_and_reordered_chunks_and_replies_give_the_exact_snapshot() {
        let snapshot = snapshot();
        for seed in 0..200 {
            let (mut rng, mut sender) = (Rng::new(seed), SnapshotSender::new(&snapshot));
            let (mut receiver, mut chunks) = (SnapshotReceiver::new(snapshot.id), Vec::new());
            for seq in 1..10_000 {
                if sender.may_send() {
                    chunks.push((seq, sender.next_chunk(700, seq, Time(0))));
                } else if rng.between(0, 9) == 0 {
                    sender.on_all_delivered();
                }
                let recent = chunks.len().saturating_sub(rng.between(1, 6) as usize);
                let (seq, (offset, length)) = chunks[recent];
                let chunk = snapshot.data.slice(offset, length).load().expect("it is in memory");
                let is_taken = receiver.take(offset, &chunk);
                if receiver.is_complete() {
                    break;
                } else if is_taken && rng.between(0, 1) == 0 {
                    sender.on_reply(seq, receiver.received(), Time(0));
                }
            }
            assert_eq!(SnapshotData::from(receiver.into_data()), snapshot.data, "seed {seed}");
        }
    }

    #[test]
    fn a_transfer_continues_at_the_offset_that_the_follower_reports() {
        let mut sender = SnapshotSender::new(&snapshot());
        assert_eq!((sender.next_chunk(700, 1, Time(0)), sender.may_send()), ((0, 1), false));
        sender.on_reply(1, 3_000, Time(0));
        assert_eq!(sender.next_chunk(700, 2, Time(0)), (3_000, 700));
        // The follower has restarted, and has stored less.
        sender.on_all_delivered();
        sender.next_chunk(700, 3, Time(0));
        sender.on_reply(3, 2_000, Time(0));
        assert_eq!(sender.next_chunk(700, 4, Time(0)), (2_000, 700));
    }

    #[test]
    fn a_transfer_without_progress_is_restarted_a_limited_number_of_times() {
        let mut sender = SnapshotSender::new(&snapshot());
        assert_eq!(sender.restarted(), None);
        sender.on_reply(1, 1, Time(0));
        sender.on_reply(2, 701, Time(0));
        let attempts = std::iter::successors(sender.restarted(), SnapshotSender::restarted);
        assert_eq!(attempts.count(), 1 + MAX_ATTEMPTS_WITHOUT_PROGRESS as usize);
    }
}
