//! The leader's view of the log of one follower, and of how much it may send.
//!
//! ```text
//!              matching reply
//!   Probe ─────────────────────────► Replicate ◄──────────────┐
//!     ▲ │                                │                    │ snapshot installed
//!     └─┼────────────────────────────────┘                    │
//!       │ mismatch, timeout, restart of the follower          │
//!       └─────────────────────────────────────────────────► Snapshot
//!         the leader has compacted the next entry
//! ```
//!
//! - *Probe*: sends one append at a time, to find the last entry on which the two logs agree.
//! - *Replicate*: sends appends without waiting for replies, as long as they fit into a window.
//! - *Snapshot*: sends the chunks of a snapshot within the same window, until the follower's log
//!   reaches the snapshot's index (`snapshot_transfer`). If this is interrupted, the same snapshot
//!   is continued, because the follower has stored a part of it.
//! - *Paused*: sends no entries, and ignores acknowledgements. Only the caller starts and ends this
//!   state (`Leader::pause`).
//!
//! The window is an input: the congestion control of the transport determines it.
//!
//! # Lost datagrams
//!
//! While it replicates, the leader detects a lost append in one of three ways:
//!
//! 1. The follower rejects a later append, because an entry before it is missing.
//! 2. The reply to a later heartbeat shows that the follower did not receive the append.
//! 3. No reply arrives for several round trips.
//!
//! In the first two cases, only the lost appends are sent again (`inflights`). In the third case,
//! the leader probes again, starting after the last entry that is known to match.
//!
//! The transport repeats the lost parts of the messages in its queue (`SendQueue`), which include
//! all that are longer than a datagram. The leader therefore waits at least two seconds for their
//! replies. The timeout starts again whenever the reply to a heartbeat shows that an append or a
//! chunk waits in this queue, or that an append waits for the follower's disk.
//!
//! After two timeouts in a row, the leader sends no more entries until the follower replies to a
//! heartbeat. So a dead follower costs only heartbeats.

use std::ops::Range;

use crate::types::ids::{Index, Time};
use crate::types::rtt::RttEstimate;
use crate::types::snapshot::SnapshotMeta;

use super::commit_notifier::CommitNotifier;
use super::inflights::{InflightAppend, Inflights};
use super::snapshot_transfer::{ChunkLimits, SnapshotSender};

/// The window of a path whose capacity is low or unknown, in bytes.
pub const MIN_WINDOW: usize = 256 * 1024;
/// The largest window in bytes. It allows 400 MB/s with round trips of 20 ms.
pub const MAX_WINDOW: usize = 8 * 1024 * 1024;
/// The limits of the time that the leader waits for a reply, in microseconds. On a slower path, it
/// waits for two round trips.
const MIN_REPLY_TIMEOUT_US: u64 = 10_000;
const MAX_REPLY_TIMEOUT_US: u64 = 400_000;
/// Longer round trips are ignored: one of the nodes was suspended.
const MAX_ROUND_TRIP_US: u64 = 5_000_000;
/// Minimum time that the leader waits for the reply to a message that is longer than a datagram, in
/// microseconds. The transport repeats the lost parts of such messages.
const LONG_REPLY_TIMEOUT_US: u64 = 2_000_000;
/// A chunk may enter the transport this much after it was sent, in microseconds. Its data may have
/// to be read from a disk, or fetched from another member.
const MAX_CHUNK_READ_US: u64 = 1_000_000;
/// After this number of timeouts in a row, the leader sends no entries or chunks until the follower
/// replies.
const MAX_TIMEOUTS: u32 = 2;

#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(super) enum ProgressState {
    Probe { in_flight: Option<InflightAppend> },
    Replicate(Inflights),
    Snapshot(Box<SnapshotSender>),
    Paused,
}

/// The progress of one follower, as seen by the leader.
#[derive(Clone, Debug)]
#[cfg_attr(test, derive(Hash))]
pub struct Progress {
    match_index: Index,
    next_index: Index,
    pub(super) state: ProgressState,
    /// The transfer of a snapshot that was interrupted. It continues if the follower still needs a
    /// snapshot, because the follower may have stored a part of it.
    interrupted: Option<Box<SnapshotSender>>,
    /// Index of a snapshot that the follower has received completely, but has not installed in
    /// time. Its disk may only be slow, so the log after this index is still needed.
    storing: Option<Index>,
    /// Number of bytes that may be in flight. The last message may exceed it.
    window: usize,
    /// The messages that the transport has not delivered yet.
    pub queue: SendQueue,
    /// Appends of up to this many bytes fit into a datagram.
    pub datagram_bytes: usize,
    /// The number of the first unanswered append or chunk that timed out, and when it was sent. Its
    /// late reply still measures the round trip. Otherwise the round trip of a path that became
    /// slow would never be measured.
    pub(super) timed_out: Option<(u64, Time)>,
    /// Number of timeouts in a row.
    unanswered: u32,
    /// Whether the follower currently rejects entries.
    full: bool,
    /// `None` before the first measurement.
    pub(super) round_trip: Option<RttEstimate>,
    /// The highest `seq` of the leader that the follower has answered.
    pub acked_seq: u64,
    /// When the leader started the latest round of messages that the follower has answered.
    pub contact_at: Time,
    /// Tracks which commit index was sent to the follower.
    pub commit_notifier: CommitNotifier,
}

impl Progress {
    /// Creates the progress of a follower whose log is unknown. The first probe checks whether it
    /// contains the entry at `last_index`.
    pub fn new(last_index: Index, contact_at: Time) -> Progress {
        Progress {
            match_index: Index(0),
            next_index: last_index.next(),
            state: ProgressState::Probe { in_flight: None },
            interrupted: None,
            storing: None,
            window: MIN_WINDOW,
            queue: SendQueue::default(),
            datagram_bytes: usize::MAX,
            timed_out: None,
            unanswered: 0,
            full: false,
            round_trip: None,
            acked_seq: 0,
            contact_at,
            commit_notifier: CommitNotifier::new(last_index.next()),
        }
    }

    /// Returns the highest index up to which the follower's log is known to match, and to be
    /// durable.
    pub fn match_index(&self) -> Index {
        self.match_index
    }

    /// Returns the smoothed round-trip time in microseconds, if it was measured.
    pub fn round_trip_us(&self) -> Option<u64> {
        self.round_trip.map(|estimate| estimate.smoothed_us)
    }

    /// Returns the index of the next new entry to send.
    pub fn next_index(&self) -> Index {
        self.next_index
    }

    /// Returns the first entry of the next append. If a lost append has to be sent again, also
    /// returns the last entry.
    pub fn next_append(&self) -> (Index, Option<Index>) {
        let lost = match &self.state {
            ProgressState::Replicate(inflights) => inflights.first_lost(self.match_index),
            ProgressState::Probe { .. } | ProgressState::Snapshot(_) | ProgressState::Paused => {
                None
            }
        };
        lost.map_or((self.next_index, None), |(first, last)| (first, Some(last)))
    }

    /// Returns whether committed entries wait for room in the window of this follower.
    pub fn is_behind(&self, commit_index: Index) -> bool {
        let accepts_entries = matches!(self.state, ProgressState::Replicate(_)) && !self.full;
        accepts_entries && self.next_index <= commit_index
    }

    /// Sets the number of bytes that may be in flight. With 0, no appends or chunks are sent.
    pub fn set_window(&mut self, bytes: usize) {
        assert!(bytes <= MAX_WINDOW, "a window of {bytes} bytes");
        self.window = bytes;
    }

    /// Returns whether an append may be sent now. `pending` is true if the log has entries from
    /// `next_index` on. A lost append needs no room, because it still occupies its part of the
    /// window.
    pub fn may_send(&self, pending: bool) -> bool {
        match &self.state {
            _ if self.window == 0 => false,
            ProgressState::Probe { in_flight } => {
                in_flight.is_none() && self.unanswered < MAX_TIMEOUTS
            }
            ProgressState::Replicate(inflights) => {
                inflights.has_lost() || pending && inflights.has_room(self.window)
            }
            ProgressState::Snapshot(_) | ProgressState::Paused => false,
        }
    }

    /// Records that the append `seq` was sent, which ends with the entry at `last`.
    pub fn on_sent(&mut self, seq: u64, last: Index, size_bytes: usize, now: Time) {
        let sent = InflightAppend { seq, last, bytes: size_bytes, at: now };
        match &mut self.state {
            ProgressState::Probe { in_flight } => *in_flight = Some(sent),
            ProgressState::Replicate(inflights) => {
                if inflights.on_sent(sent) {
                    assert!(last >= self.next_index, "{last} is before {}", self.next_index);
                    self.next_index = last.next();
                }
            }
            ProgressState::Snapshot(_) => {
                panic!("an append was sent during the transfer of a snapshot")
            }
            ProgressState::Paused => panic!("an append was sent to a paused follower"),
        }
        self.check();
    }

    /// Records that the follower has answered the message `seq`.
    pub fn on_reply(&mut self, seq: u64, began_at: Option<Time>) {
        self.acked_seq = self.acked_seq.max(seq);
        if let Some(at) = began_at {
            self.contact_at = self.contact_at.max(at);
        }
    }

    /// Handles the reply to `seq`: the follower's log matches up to `index`.
    pub fn on_matched(&mut self, seq: u64, index: Index, now: Time) {
        if self.is_paused() {
            return;
        }
        self.match_index = self.match_index.max(index);
        self.next_index = self.next_index.max(self.match_index.next());
        self.measure_timed_out(seq, now);
        let mut measured = None;
        match &mut self.state {
            ProgressState::Probe { in_flight } => {
                // A late reply to an earlier message raises `match_index`, but does not end the
                // probe.
                let Some(sent) = *in_flight else { return };
                if seq < sent.seq && self.match_index < sent.last {
                    return;
                }
                let taken = seq == sent.seq;
                if taken {
                    measured = Some(now.since(sent.at));
                }
                let is_previous_written = self.next_index == self.match_index.next();
                self.become_replicate();
                // The follower has received the entries of the probe, but has not written them yet.
                // They are sent again only if it has not written all entries before them either.
                if taken
                    && is_previous_written
                    && sent.last > self.match_index
                    && let ProgressState::Replicate(inflights) = &mut self.state
                {
                    inflights.on_sent(sent);
                    self.next_index = sent.last.next();
                }
            }
            ProgressState::Replicate(inflights) => {
                measured = inflights.on_matched(seq, self.match_index).map(|at| now.since(at));
            }
            ProgressState::Snapshot(sender) => {
                if self.match_index >= sender.id().index {
                    self.become_replicate();
                }
            }
            ProgressState::Paused => unreachable!("acknowledgements are ignored in this state"),
        }
        self.unanswered = 0;
        if let Some(sample) = measured {
            self.on_round_trip(sample);
        }
        self.check();
    }

    /// Handles the rejection of the append `seq`. `refused` is its `prev_log_index`, and the two
    /// logs agree at most up to `agree`. Returns whether the progress changed: an outdated
    /// rejection is ignored.
    pub fn on_mismatch(&mut self, seq: u64, refused: Index, agree: Index, now: Time) -> bool {
        self.measure_timed_out(seq, now);
        if refused <= self.match_index {
            return false;
        }
        match &mut self.state {
            // The rejection of an earlier probe at the same index is just as valid.
            ProgressState::Probe { .. } if refused == self.next_index.previous() => {
                self.become_probe(agree.next());
            }
            ProgressState::Replicate(inflights) => {
                let Some((left_at, overtook)) = inflights.on_refused(seq) else { return false };
                if overtook {
                    inflights.on_overtaken(seq, agree);
                    self.on_round_trip(now.since(left_at));
                } else {
                    self.become_probe(agree.next());
                }
            }
            ProgressState::Probe { .. } | ProgressState::Snapshot(_) | ProgressState::Paused => {
                return false;
            }
        }
        self.unanswered = 0;
        true
    }

    /// Handles the reply to the heartbeat `seq`: the follower has verified the leader's log up to
    /// `verified`. Appends that were sent before the heartbeat and end after this index are lost,
    /// unless they are still queued. Returns whether there were any in the state `Replicate`.
    pub fn on_heartbeat_reply(&mut self, seq: u64, verified: Index, now: Time) -> bool {
        self.queue.on_activity(now);
        let is_lost = |sent: InflightAppend| {
            sent.seq < seq && sent.last > verified && !self.queue.may_contain(sent.at)
        };
        match &mut self.state {
            ProgressState::Probe { in_flight } => {
                if in_flight.is_none_or(is_lost) {
                    self.unanswered = 0;
                    self.state = ProgressState::Probe { in_flight: None };
                }
                false
            }
            ProgressState::Replicate(inflights) => {
                inflights.on_received(verified, now);
                let front = inflights.front();
                let lost = front.is_some_and(is_lost);
                // The follower was a candidate in the meantime and has to verify its log again.
                // Until then it does not commit these entries.
                let forgotten = front.is_none() && verified < self.match_index;
                if lost {
                    inflights.doubt_refused();
                    inflights.on_overtaken(seq, verified);
                } else if forgotten {
                    self.become_probe(self.match_index.next());
                }
                lost
            }
            ProgressState::Snapshot(sender) => {
                self.unanswered = 0;
                // Either the follower received the whole snapshot but did not install it, or it
                // answers heartbeats but no chunks.
                let unused = verified < sender.id().index && sender.is_forgotten(now);
                if unused {
                    self.storing.get_or_insert(sender.id().index);
                }
                let is_delivered = |at: Time| !self.queue.may_contain(at.plus(MAX_CHUNK_READ_US));
                if unused || sender.unheard_since(now).is_some_and(is_delivered) {
                    // The probe finds out where the follower's log ends. It may have the snapshot
                    // by now.
                    let next_index = sender.id().index.next();
                    self.become_probe(next_index);
                }
                false
            }
            ProgressState::Paused => false,
        }
    }

    /// Records whether the follower currently rejects entries, as stated in its reply to the
    /// heartbeat `seq`. Late replies are ignored.
    pub fn set_full(&mut self, seq: u64, full: bool) {
        if seq >= self.acked_seq {
            self.full = full;
        }
    }

    /// Returns whether the follower currently rejects entries.
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// Returns the oldest message in flight: its number, when it was sent, and its size in bytes.
    fn oldest_in_flight(&self) -> Option<(u64, Time, usize)> {
        let append = match &self.state {
            ProgressState::Probe { in_flight } => *in_flight,
            ProgressState::Replicate(inflights) => inflights.front(),
            ProgressState::Snapshot(sender) => return sender.oldest_in_flight(),
            ProgressState::Paused => None,
        };
        append.map(|sent| (sent.seq, sent.at, sent.bytes))
    }

    /// Returns when the oldest message in flight times out, or `None` if nothing is in flight.
    pub fn deadline(&self) -> Option<Time> {
        let (_, sent_at, bytes) = self.oldest_in_flight()?;
        let is_repeated_by_transport = bytes > self.datagram_bytes || !self.queue.is_empty();
        let least_us = if is_repeated_by_transport { LONG_REPLY_TIMEOUT_US } else { 0 };
        // A message that waits in the queue or for the follower's disk is not lost.
        let mut since = sent_at.max(self.queue.active_at());
        if let ProgressState::Replicate(inflights) = &self.state {
            since = since.max(inflights.received_at());
        }
        Some(since.plus(self.reply_timeout_us().max(least_us)))
    }

    /// Handles a timeout if one is due. Returns whether there was one.
    pub fn on_tick(&mut self, now: Time) -> bool {
        let is_due = self.deadline().is_some_and(|deadline| now >= deadline);
        let Some((seq, sent_at, _)) = self.oldest_in_flight().filter(|_| is_due) else {
            return false;
        };
        self.unanswered += 1;
        self.timed_out.get_or_insert((seq, sent_at));
        match &mut self.state {
            // The next probe is sent at the same index. Only a reply can change it.
            ProgressState::Probe { in_flight } => *in_flight = None,
            ProgressState::Replicate(_) => self.become_probe(self.match_index.next()),
            ProgressState::Snapshot(sender) => sender.give_up(),
            ProgressState::Paused => unreachable!("nothing is in flight in this state"),
        }
        true
    }

    /// Handles a restart of the follower. Messages in flight will not be answered.
    ///
    /// If the log still contains the entry at `match_index`, the leader continues after it.
    /// Otherwise it probes at `last_index`, as after an election: the reply contains the end of the
    /// follower's log.
    pub fn on_restart(&mut self, base: Index, last_index: Index) {
        if self.is_paused() {
            return;
        }
        self.full = false;
        self.unanswered = 0;
        let known = self.match_index > Index(0) && self.match_index >= base;
        self.become_probe(if known { self.match_index } else { last_index }.next());
    }

    /// Forgets all acknowledgements, and sends no entries until `resume` is called.
    pub fn pause(&mut self) {
        (self.match_index, self.unanswered) = (Index(0), 0);
        self.become_probe(Index(1));
        self.state = ProgressState::Paused;
    }

    /// Ends a pause with a probe at `last_index`, as after an election.
    pub fn resume(&mut self, last_index: Index) {
        assert!(self.is_paused(), "resumes a follower in the state {:?}", self.state);
        self.become_probe(last_index.next());
    }

    pub fn is_probing(&self) -> bool {
        matches!(self.state, ProgressState::Probe { .. })
    }

    pub fn is_paused(&self) -> bool {
        matches!(self.state, ProgressState::Paused)
    }

    /// Returns how long to wait for a reply, in microseconds.
    fn reply_timeout_us(&self) -> u64 {
        let reply_timeout = match self.round_trip {
            Some(estimate) => estimate.reply_timeout_us(),
            // A heartbeat usually detects a loss earlier.
            None => MAX_REPLY_TIMEOUT_US,
        };
        let max_us = MAX_REPLY_TIMEOUT_US.max(2 * self.round_trip_us().unwrap_or(0));
        (reply_timeout << self.unanswered.min(4)).clamp(MIN_REPLY_TIMEOUT_US, max_us)
    }

    fn measure_timed_out(&mut self, seq: u64, now: Time) {
        // If a later message is answered, the earlier one was probably lost.
        let timed_out = self.timed_out.take_if(|(timed_out, _)| *timed_out <= seq);
        if let Some((_, sent_at)) = timed_out.filter(|(timed_out, _)| *timed_out == seq) {
            self.on_round_trip(now.since(sent_at));
        }
    }

    fn on_round_trip(&mut self, sample: u64) {
        if sample <= MAX_ROUND_TRIP_US {
            self.round_trip = Some(RttEstimate::after(self.round_trip, sample));
        }
    }

    fn become_probe(&mut self, next_index: Index) {
        let before = std::mem::replace(&mut self.state, ProgressState::Probe { in_flight: None });
        if let ProgressState::Snapshot(sender) = before {
            self.interrupted = sender.restarted().map(Box::new);
        }
        self.next_index = next_index.max(self.match_index.next());
        self.check();
    }

    fn become_replicate(&mut self) {
        self.state = ProgressState::Replicate(Inflights::default());
        (self.interrupted, self.storing) = (None, None);
        self.next_index = self.match_index.next();
        self.check();
    }

    /// Asserts that `next_index` is above `match_index`, and that both fit the state.
    fn check(&self) {
        assert!(
            self.next_index > self.match_index,
            "next_index {} at or below match_index {}",
            self.next_index,
            self.match_index
        );
        match &self.state {
            ProgressState::Replicate(inflights) => {
                inflights.check(self.match_index, self.next_index);
                // It would keep the leader from compacting its log.
                assert!(self.interrupted.is_none(), "keeps a snapshot that is not needed");
            }
            ProgressState::Snapshot(sender) => {
                let index = sender.id().index;
                assert!(index > self.match_index, "sends a snapshot at {index}, which matches");
            }
            ProgressState::Probe { .. } | ProgressState::Paused => {}
        }
    }
}

/// A follower that needs a snapshot, and the part of the log that it needs next.
impl Progress {
    /// Continues the interrupted transfer of a snapshot, because the leader has compacted the next
    /// entry. Returns false if there is none.
    pub fn resume_snapshot(&mut self) -> bool {
        let matched = self.match_index;
        let Some(sender) = self.interrupted.take_if(|sender| sender.id().index > matched) else {
            return false;
        };
        self.state = ProgressState::Snapshot(sender);
        true
    }

    /// Starts this transfer, because the leader has compacted the next entry.
    pub fn become_snapshot(&mut self, sender: SnapshotSender) {
        self.state = ProgressState::Snapshot(Box::new(sender));
        self.check();
    }

    /// Returns the transfer of a snapshot that is in progress.
    pub fn sender(&self) -> Option<&SnapshotSender> {
        let ProgressState::Snapshot(sender) = &self.state else { return None };
        Some(sender)
    }

    /// Returns the transfer of a snapshot that is in progress.
    pub fn sender_mut(&mut self) -> Option<&mut SnapshotSender> {
        let ProgressState::Snapshot(sender) = &mut self.state else { return None };
        Some(sender)
    }

    /// Returns whether the next chunk of a snapshot may be sent now.
    pub fn may_send_chunk(&self) -> bool {
        let has_room = self.window > 0 && self.sender().is_some_and(|it| it.may_send(self.window));
        has_room && self.unanswered < MAX_TIMEOUTS
    }

    /// Returns the offset and the length of the next chunk of the snapshot, if it may be sent now.
    /// Records the chunk as sent in the message `seq`.
    pub fn next_chunk(&mut self, limits: ChunkLimits, seq: u64, now: Time) -> Option<(u64, u64)> {
        if !self.may_send_chunk() {
            return None;
        }
        self.datagram_bytes = limits.datagram_bytes;
        let sender = self.sender_mut()?;
        let (offset, length) = sender.next_chunk(limits);
        sender.on_sent(seq, offset, length, now);
        Some((offset, length as u64))
    }

    /// Handles the reply to the chunk `seq`. The follower has all bytes of the snapshot below
    /// `received`.
    pub fn on_received(&mut self, seq: u64, id: SnapshotMeta, received: u64, now: Time) {
        let ProgressState::Snapshot(sender) = &mut self.state else { return };
        if sender.id() != id {
            return;
        }
        self.unanswered = 0;
        match sender.on_reply(seq, received, now) {
            // The reply is a duplicate, or the chunk had timed out.
            None => self.measure_timed_out(seq, now),
            Some(sent_at) => self.on_round_trip(now.since(sent_at)),
        }
    }

    /// Returns the index after which the log must be kept so that this follower can catch up.
    /// Returns `None` while its log is unknown.
    pub fn needed_after(&self) -> Option<Index> {
        let sender = match &self.state {
            ProgressState::Snapshot(sender) => Some(sender),
            _ => self.interrupted.as_ref(),
        };
        let matched = || Some(self.match_index).filter(|matched| *matched > Index(0));
        self.storing.or(sender.map(|sender| sender.id().index)).or_else(matched)
    }

    /// Returns whether the follower is receiving or storing a snapshot that ends in this range.
    pub fn awaits_snapshot_in(&self, range: Range<Index>) -> bool {
        let sent = self.sender().map(|sender| sender.id().index);
        sent.into_iter().chain(self.storing).any(|index| range.contains(&index))
    }

    /// Returns whether the follower is receiving a snapshot, or was interrupted.
    pub fn is_receiving_snapshot(&self) -> bool {
        self.interrupted.is_some() || matches!(self.state, ProgressState::Snapshot(_))
    }

    /// Ends the transfer of a snapshot if the log, which starts after `base`, contains all entries
    /// that the follower lacks. During a transfer, `base` is above an unknown `match_index` of 0.
    pub fn end_unneeded_snapshot(&mut self, base: Index) {
        if matches!(self.state, ProgressState::Snapshot(_)) && self.match_index >= base {
            self.become_replicate();
        }
    }

    /// Handles a compaction of the log up to `base`. A follower that receives or stores an earlier
    /// snapshot needs a newer one.
    pub fn on_compacted(&mut self, base: Index) {
        self.abort_snapshot_if(|sent| sent.index < base);
        self.storing.take_if(|index| *index < base);
    }

    /// Stops the transfer of a snapshot for good if it meets the condition.
    pub fn abort_snapshot_if(&mut self, condition: impl Fn(SnapshotMeta) -> bool) {
        if let ProgressState::Snapshot(sender) = &self.state
            && condition(sender.id())
        {
            self.become_probe(self.match_index.next());
        }
        self.interrupted.take_if(|sender| condition(sender.id()));
    }
}

/// The leader's view of the transport's queue for one follower.
///
/// The transport queues messages that do not fit into the congestion window, and repeats their lost
/// parts itself. Heartbeats overtake this queue. If the leader also repeated a queued message, the
/// copies would lengthen the queue, and cause further copies.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub struct SendQueue {
    /// See `SendWindow::oldest_queued_at`.
    oldest_at: Option<Time>,
    active_at: Time,
}

impl SendQueue {
    /// Records when the oldest message was queued. `None` if the queue is empty.
    pub fn update(&mut self, oldest_at: Option<Time>, now: Time) {
        if oldest_at != self.oldest_at {
            self.on_activity(now);
            self.oldest_at = oldest_at;
        }
    }

    /// Records that the path works: a message has left the queue, or the follower has replied.
    pub(super) fn on_activity(&mut self, now: Time) {
        if !self.is_empty() {
            self.active_at = now;
        }
    }

    /// Returns when the path last worked while messages were queued.
    pub(super) fn active_at(&self) -> Time {
        self.active_at
    }

    pub(super) fn is_empty(&self) -> bool {
        self.oldest_at.is_none()
    }

    /// Returns whether the queue may still contain a message that was sent at this time.
    pub fn may_contain(&self, sent_at: Time) -> bool {
        self.oldest_at.is_some_and(|oldest_at| oldest_at <= sent_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::ClusterId;
    use crate::types::membership::Membership;
    use crate::types::snapshot::Snapshot;

    fn replicating() -> Progress {
        let mut progress = Progress::new(Index(0), Time(0));
        progress.on_sent(1, Index(0), 50, Time(0));
        progress.on_matched(1, Index(0), Time(1_000));
        progress
    }

    #[test]
    fn a_follower_is_behind_only_if_a_larger_window_would_help_it() {
        let mut progress = replicating();
        progress.on_sent(2, Index(10), 50, Time(1_000));
        assert_eq!([10, 11].map(|commit| progress.is_behind(Index(commit))), [false, true]);
        progress.set_full(3, true);
        assert!(!progress.is_behind(Index(11)), "it rejects entries");
        assert!(!Progress::new(Index(0), Time(0)).is_behind(Index(11)), "it has not replied");
    }

    /// A follower accepts a probe, but has not written the entries before it yet. The leader sends
    /// them again in appends of the usual size.
    #[test]
    fn entries_before_a_probe_are_sent_again_if_they_were_not_written() {
        let mut progress = Progress::new(Index(5_000), Time(0));
        progress.on_sent(1, Index(5_001), 50, Time(0));
        progress.on_matched(1, Index(100), Time(1_000));
        assert_eq!(progress.next_append(), (Index(101), None));
        progress.on_sent(2, Index(200), 50, Time(1_000));
        progress.on_heartbeat_reply(3, Index(0), Time(2_000));
        assert_eq!(progress.next_append(), (Index(101), Some(Index(200))));
    }

    /// Pitfalls reordered-append-replies and next-index-too-low: late, duplicate and reordered
    /// replies never decrease `match_index`, and `next_index` stays above it. Tests every order of
    /// five replies, each delivered twice.
    #[test]
    fn reordered_and_duplicate_replies_give_the_same_progress() {
        fn orders(rest: Vec<u64>) -> Vec<Vec<u64>> {
            if rest.is_empty() {
                return vec![vec![]];
            }
            let mut all = vec![];
            for (position, &first) in rest.iter().enumerate() {
                let mut others = rest.clone();
                others.remove(position);
                for mut order in orders(others) {
                    order.insert(0, first);
                    all.push(order);
                }
            }
            all
        }
        for order in orders(vec![2, 3, 4, 5, 6]) {
            let mut progress = replicating();
            for seq in 2..=6 {
                progress.on_sent(seq, Index(seq), 100, Time(2_000));
            }
            let mut highest = Index(0);
            for seq in order.iter().chain(order.iter().rev()) {
                progress.on_matched(*seq, Index(*seq), Time(3_000));
                highest = highest.max(Index(*seq));
                assert_eq!(progress.match_index(), highest);
            }
            assert_eq!(progress.next_index(), Index(7));
            assert_eq!(progress.deadline(), None, "an append is still in flight");
        }
    }

    /// Tests random sends, replies, rejections and timeouts. The appends in flight must equal those
    /// in a simple list, and must stay within the window.
    #[test]
    fn appends_in_flight_match_a_simple_model() {
        for seed in 0..500 {
            let mut rng = crate::types::rng::Rng::new(seed);
            let mut progress = Progress::new(Index(0), Time(0));
            let (mut seq, mut end, mut now) = (0, 0, 0);
            // `all_sent` has every append, and `model` those that are neither answered nor timed
            // out.
            let mut all_sent: Vec<InflightAppend> = Vec::new();
            let mut model: Vec<InflightAppend> = Vec::new();
            for _ in 0..200 {
                now += rng.between(0, 40_000);
                let probing = matches!(progress.state, ProgressState::Probe { .. });
                match rng.between(0, 5) {
                    0 | 1 => {
                        end += rng.between(0, 3);
                        if progress.may_send(progress.next_index() <= Index(end)) {
                            seq += 1;
                            let (first, again) = progress.next_append();
                            let last = again.unwrap_or(Index(end.max(first.previous().0)));
                            let position = model.iter().position(|sent| Some(sent.last) == again);
                            assert_eq!(
                                position.is_some(),
                                again.is_some(),
                                "seed {seed}: the lost append is not in flight"
                            );
                            let before = position.map(|position| {
                                position.checked_sub(1).map(|position| model[position])
                            });
                            if let Some(before) = before {
                                let before =
                                    before.map_or(progress.match_index(), |sent| sent.last);
                                assert_eq!(
                                    first,
                                    before.next(),
                                    "seed {seed}: other entries are sent again"
                                );
                            }
                            let new = rng.between(1, 60_000) as usize;
                            let bytes = position.map_or(new, |position| model[position].bytes);
                            let sent = InflightAppend { seq, last, bytes, at: Time(now) };
                            progress.on_sent(seq, last, new, Time(now));
                            all_sent.push(sent);
                            match position {
                                Some(position) => model[position] = sent,
                                None => model.push(sent),
                            }
                        }
                    }
                    2 | 3 if !all_sent.is_empty() => {
                        let sent = all_sent[rng.between(0, all_sent.len() as u64 - 1) as usize];
                        let before = progress.match_index();
                        progress.on_matched(sent.seq, sent.last, Time(now));
                        assert_eq!(progress.match_index(), before.max(sent.last));
                        let replicates = matches!(progress.state, ProgressState::Replicate(_));
                        model.retain(|other| other.last > progress.match_index());
                        if probing && replicates {
                            model.clear();
                        }
                    }
                    4 if !all_sent.is_empty() => {
                        let sent = all_sent[rng.between(0, all_sent.len() as u64 - 1) as usize];
                        let agree = progress.match_index();
                        progress.on_mismatch(sent.seq, sent.last, agree, Time(now));
                        if matches!(progress.state, ProgressState::Probe { .. }) {
                            model.clear();
                        }
                    }
                    _ if progress.on_tick(Time(now)) => model.clear(),
                    _ => {}
                }
                if let ProgressState::Replicate(inflights) = &progress.state {
                    let bytes = inflights.bytes();
                    assert_eq!(inflights.sent(), model, "seed {seed}");
                    assert_eq!(
                        bytes,
                        model.iter().map(|sent| sent.bytes).sum::<usize>(),
                        "seed {seed}"
                    );
                    assert!(bytes < MIN_WINDOW + 60_000, "seed {seed}: {bytes} bytes in flight");
                }
                progress.check();
            }
        }
    }

    /// The probe does not move back towards the start of the log.
    #[test]
    fn an_unanswered_probe_is_repeated_at_the_same_index() {
        let mut progress = Progress::new(Index(1_000), Time(0));
        progress.on_sent(1, Index(1_001), 50, Time(0));
        assert!(progress.on_tick(progress.deadline().expect("an append is in flight")));
        assert_eq!(progress.next_index(), Index(1_001));
    }

    /// If late replies did not count, each append on this path would time out.
    #[test]
    fn late_replies_measure_a_path_that_became_slow() {
        let mut progress = Progress::new(Index(0), Time(0));
        progress.on_sent(1, Index(1), 50, Time(0));
        progress.on_matched(1, Index(1), Time(1_000));
        progress.on_sent(2, Index(2), 50, Time(10_000));
        assert!(progress.on_tick(Time(60_000)), "the timeout fits the previous round trip");
        progress.on_sent(3, Index(2), 50, Time(60_000));
        progress.on_matched(2, Index(2), Time(90_000));
        progress.on_sent(4, Index(3), 50, Time(100_000));
        let timeout_us = progress.deadline().expect("an append is in flight").since(Time(100_000));
        assert!(timeout_us > 80_000, "replies take 80 ms, but time out after {timeout_us} us");
    }

    #[test]
    fn the_timeout_is_longer_than_a_very_long_round_trip() {
        let mut progress = Progress::new(Index(0), Time(0));
        progress.on_sent(1, Index(1), 50, Time(0));
        progress.on_matched(1, Index(1), Time(600_000));
        progress.on_sent(2, Index(2), 50, Time(1_000_000));
        assert!(!progress.on_tick(Time(1_700_000)));
    }

    /// Pitfall stale-rejection: a stale rejection does not reset the progress after a later
    /// success.
    #[test]
    fn stale_rejections_change_nothing() {
        let mut progress = replicating();
        progress.on_sent(2, Index(5), 100, Time(0));
        progress.on_sent(3, Index(9), 100, Time(0));
        progress.on_matched(3, Index(9), Time(1_000));
        assert!(!progress.on_mismatch(2, Index(0), Index(0), Time(2_000)));
        assert!(!progress.on_mismatch(7, Index(20), Index(3), Time(2_000)), "never sent");
        assert_eq!((progress.match_index(), progress.next_index()), (Index(9), Index(10)));
    }

    /// The follower has received the entries of the probe, but has not written them yet.
    #[test]
    fn entries_of_a_matching_probe_are_not_sent_again() {
        let mut progress = Progress::new(Index(5), Time(0));
        progress.on_sent(1, Index(8), 300, Time(0));
        progress.on_matched(1, Index(5), Time(1_000));
        assert_eq!((progress.match_index(), progress.next_index()), (Index(5), Index(9)));
        progress.on_matched(1, Index(8), Time(2_000));
        assert_eq!((progress.match_index(), progress.next_index()), (Index(8), Index(9)));
        assert_eq!(progress.deadline(), None);
    }

    #[test]
    fn the_window_limits_the_bytes_in_flight() {
        let mut progress = replicating();
        let mut sent = 0;
        while progress.may_send(true) {
            sent += 1;
            progress.on_sent(1 + sent, Index(sent), 60_000, Time(0));
        }
        assert!(sent as usize * 60_000 <= MIN_WINDOW + 60_000, "{sent} datagrams");
        assert!(!progress.may_send(false));
        progress.on_matched(2, Index(1), Time(500));
        assert!(progress.may_send(true), "a reply makes room");
        progress.set_window(0);
        assert!(!progress.may_send(true), "the transport has no room");
    }

    #[test]
    fn a_dead_follower_gets_no_entries_after_two_timeouts() {
        let mut progress = replicating();
        progress.on_sent(2, Index(1), 100, Time(0));
        assert!(progress.on_tick(Time(1_000_000)));
        assert!(progress.may_send(true));
        progress.on_sent(3, Index(1), 100, Time(1_000_000));
        assert!(progress.on_tick(Time(2_000_000)));
        assert!(!progress.may_send(true), "two appends are unanswered");
        assert_eq!(progress.deadline(), None);
        progress.on_heartbeat_reply(9, Index(0), Time(0));
        assert!(progress.may_send(true), "it has answered a heartbeat");
    }

    #[test]
    fn a_heartbeat_reply_reveals_lost_appends() {
        let mut progress = replicating();
        progress.on_sent(2, Index(4), 100, Time(0));
        assert!(!progress.on_heartbeat_reply(3, Index(4), Time(0)), "the entries arrived");
        assert!(progress.on_heartbeat_reply(4, Index(2), Time(0)));
        assert_eq!(progress.next_append(), (Index(1), Some(Index(4))));
    }

    #[test]
    fn a_follower_that_has_to_verify_its_log_again_is_probed() {
        let mut progress = replicating();
        progress.on_sent(2, Index(4), 100, Time(0));
        progress.on_matched(2, Index(4), Time(1_000));
        assert!(!progress.may_send(false), "there is nothing to send");
        assert!(!progress.on_heartbeat_reply(3, Index(0), Time(0)), "nothing was lost");
        assert!(progress.may_send(false), "the logs are compared again");
        assert_eq!((progress.match_index(), progress.next_index()), (Index(4), Index(5)));
    }

    /// Returns a progress with one append in flight for each of the entries 2 to `last - 1`. The
    /// append of entry `n` has the number `n + 1`. Entry 1 matches.
    fn replicating_through(last: u64) -> Progress {
        let mut progress = replicating();
        progress.on_sent(2, Index(1), 100, Time(1_000));
        progress.on_matched(2, Index(1), Time(2_000));
        for seq in 3..=last {
            progress.on_sent(seq, Index(seq - 1), 100, Time(2_000));
        }
        progress
    }

    /// Sends all lost appends again and returns the first and last entry of each.
    fn resend_lost(progress: &mut Progress, mut seq: u64, now: Time) -> Vec<(u64, u64)> {
        let mut resent = Vec::new();
        while let (first, Some(last)) = progress.next_append() {
            assert!(progress.may_send(false), "{first} to {last} are lost");
            progress.on_sent(seq, last, 100, now);
            resent.push((first.0, last.0));
            seq += 1;
        }
        assert!(!progress.may_send(false), "another append is lost");
        resent
    }

    /// The follower has buffered the appends that it rejected, so they are not sent again.
    #[test]
    fn only_lost_appends_are_sent_again() {
        let mut progress = replicating_through(8);
        // The appends 4 and 7 are lost. Append 3 arrived, and its reply is late.
        assert!(progress.on_mismatch(5, Index(3), Index(2), Time(3_000)));
        assert_eq!(resend_lost(&mut progress, 9, Time(3_000)), [(3, 3)]);
        progress.on_mismatch(6, Index(4), Index(2), Time(3_000));
        progress.on_mismatch(8, Index(6), Index(2), Time(3_000));
        assert_eq!(resend_lost(&mut progress, 10, Time(3_000)), [(6, 6)]);
        assert_eq!(progress.next_index(), Index(8), "new entries continue after the last append");
        progress.on_matched(10, Index(7), Time(4_000));
        assert_eq!((progress.match_index(), progress.deadline()), (Index(7), None));
    }

    /// Only a reply to an append that was sent later shows that the second attempt was lost as
    /// well.
    #[test]
    fn an_append_that_is_lost_twice_is_sent_three_times() {
        let mut progress = replicating_through(5);
        progress.on_mismatch(4, Index(2), Index(1), Time(3_000));
        assert_eq!(resend_lost(&mut progress, 6, Time(3_000)), [(2, 2)]);
        progress.on_mismatch(5, Index(3), Index(1), Time(3_000));
        assert!(
            resend_lost(&mut progress, 7, Time(3_000)).is_empty(),
            "append 5 was sent before the second attempt"
        );
        progress.on_sent(7, Index(5), 100, Time(3_000));
        progress.on_mismatch(7, Index(4), Index(1), Time(4_000));
        assert_eq!(resend_lost(&mut progress, 8, Time(4_000)), [(2, 2)]);
    }

    /// The follower may have dropped the appends that it rejected. A heartbeat reply shows this.
    #[test]
    fn rejected_appends_that_are_not_buffered_are_sent_again() {
        let mut progress = replicating_through(5);
        progress.on_mismatch(4, Index(2), Index(1), Time(3_000));
        progress.on_mismatch(5, Index(3), Index(1), Time(3_000));
        assert_eq!(resend_lost(&mut progress, 6, Time(3_000)), [(2, 2)]);
        progress.on_heartbeat_reply(7, Index(1), Time(3_500));
        assert_eq!(
            resend_lost(&mut progress, 8, Time(3_500)),
            [(2, 2)],
            "the other appends may be buffered"
        );
        progress.on_matched(8, Index(2), Time(4_000));
        assert!(progress.on_heartbeat_reply(9, Index(2), Time(5_000)));
        assert_eq!(resend_lost(&mut progress, 10, Time(5_000)), [(3, 3), (4, 4)]);
    }

    /// A follower rejects an append because an earlier one is missing or because the logs differ.
    /// For the first append in flight, only the second reason is possible.
    #[test]
    fn a_rejection_of_the_first_append_in_flight_is_not_a_loss() {
        let mut progress = Progress::new(Index(5), Time(0));
        progress.on_sent(1, Index(5), 50, Time(0));
        progress.on_matched(1, Index(5), Time(1_000));
        progress.match_index = Index(2);
        progress.on_sent(2, Index(6), 100, Time(1_000));
        progress.on_sent(3, Index(7), 100, Time(1_000));
        assert!(progress.on_mismatch(2, Index(5), Index(3), Time(2_000)));
        assert!(matches!(progress.state, ProgressState::Probe { .. }));
        assert_eq!(progress.next_index(), Index(4));
    }

    /// A rejected append is acknowledged only after the missing one has arrived, so this time is
    /// not the round trip time. The rejection itself measures it.
    #[test]
    fn buffered_appends_do_not_measure_the_round_trip() {
        let mut progress = replicating_through(4);
        progress.on_mismatch(4, Index(2), Index(1), Time(4_000));
        resend_lost(&mut progress, 5, Time(4_000));
        let measured = progress.round_trip;
        assert_eq!(
            measured.expect("the rejection measures it").smoothed_us,
            (7 * 1_000 + 2_000) / 8
        );
        progress.on_matched(4, Index(3), Time(90_000));
        assert_eq!(progress.round_trip, measured);
    }

    /// The round trip time is published, and limits how long the leader waits for a reply.
    #[test]
    fn a_suspension_does_not_change_the_round_trip_time() {
        let mut progress = replicating_through(4);
        progress.on_matched(3, Index(2), Time(2_000));
        let measured = progress.round_trip;
        assert!(measured.is_some());
        progress.on_matched(4, Index(3), Time(3_600_000_000));
        assert_eq!(progress.round_trip, measured);
    }

    /// Returns a follower that has received, but not synced, a whole window in the appends 2 and 3.
    fn waiting_for_its_disk() -> Progress {
        let mut progress = replicating();
        progress.on_sent(2, Index(1), MIN_WINDOW / 2, Time(2_000));
        progress.on_sent(3, Index(2), MIN_WINDOW / 2, Time(2_000));
        assert!(!progress.may_send(true), "the window is full");
        progress.on_heartbeat_reply(4, Index(2), Time(3_000));
        assert!(progress.may_send(true), "the window is empty");
        progress
    }

    /// The follower was a candidate in the meantime, so it has to verify the entries again.
    #[test]
    fn received_appends_fill_the_window_if_they_are_sent_again() {
        let mut progress = waiting_for_its_disk();
        progress.on_heartbeat_reply(5, Index(0), Time(4_000));
        assert_eq!(resend_lost(&mut progress, 6, Time(4_000)), [(1, 1), (2, 2)]);
        assert!(!progress.may_send(true));
    }

    #[test]
    fn a_received_append_makes_no_more_room_when_it_is_synced() {
        let mut progress = waiting_for_its_disk();
        progress.on_sent(5, Index(3), MIN_WINDOW - 1, Time(3_000));
        progress.on_matched(2, Index(1), Time(4_000));
        assert!(progress.may_send(true));
        progress.on_sent(6, Index(4), 1, Time(4_000));
        assert!(!progress.may_send(true));
    }

    #[test]
    fn the_largest_window_can_be_filled() {
        let mut progress = replicating();
        progress.set_window(MAX_WINDOW);
        progress.on_sent(2, Index(1), MAX_WINDOW - 1, Time(2_000));
        assert!(progress.may_send(true));
    }

    #[test]
    fn only_replies_that_confirm_the_first_append_restart_the_timeout() {
        let mut progress = waiting_for_its_disk();
        progress.on_heartbeat_reply(5, Index(1), Time(9_000));
        assert_eq!(progress.deadline(), Some(Time(9_000 + MIN_REPLY_TIMEOUT_US)));
        // This heartbeat is older than the appends.
        progress.on_heartbeat_reply(1, Index(0), Time(10_000));
        assert_eq!(progress.deadline(), Some(Time(9_000 + MIN_REPLY_TIMEOUT_US)));
    }

    /// Append 4 overtakes append 3, and its rejection arrives after the reply to append 3.
    #[test]
    fn a_rejection_at_an_entry_that_matches_by_now_is_ignored() {
        let mut progress = replicating_through(4);
        progress.on_matched(3, Index(2), Time(3_000));
        assert!(!progress.on_mismatch(4, Index(2), Index(1), Time(3_000)));
        assert_eq!(progress.next_append(), (Index(4), None));
    }

    #[test]
    fn only_the_reply_to_a_later_message_shows_a_loss_or_ends_a_probe() {
        let mut progress = replicating_through(4);
        assert!(!progress.on_heartbeat_reply(2, Index(0), Time(3_000)));
        assert_eq!(progress.next_append(), (Index(4), None));

        let mut progress = Progress::new(Index(5), Time(0));
        progress.on_sent(2, Index(8), 100, Time(0));
        progress.on_matched(1, Index(3), Time(1_000));
        progress.on_heartbeat_reply(1, Index(3), Time(1_000));
        progress.on_heartbeat_reply(3, Index(8), Time(1_000));
        assert!(!progress.may_send(true), "the probe has arrived, and waits for the disk");
    }

    #[test]
    fn a_late_heartbeat_reply_does_not_mark_the_follower_as_full() {
        let mut progress = replicating();
        for (seq, is_behind) in [(3, false), (2, true)] {
            progress.on_reply(seq, None);
            progress.set_full(seq, is_behind);
        }
        assert!(!progress.is_full());
    }

    /// The log of the leader ends at 20. A probe before its start would lead to a snapshot, and one
    /// at index 0 would send the whole log.
    #[test]
    fn a_restarted_follower_is_probed_at_its_last_match_or_at_the_end() {
        for (matched, base, next) in [(5, 5, 6), (5, 6, 21), (0, 0, 21)] {
            let mut progress = replicating();
            progress.on_matched(1, Index(matched), Time(1_000));
            progress.set_full(2, true);
            progress.unanswered = MAX_TIMEOUTS;
            progress.on_restart(Index(base), Index(20));
            assert_eq!(progress.next_index(), Index(next));
            assert!(progress.may_send(false) && !progress.is_full());
        }
    }

    /// The follower rejected the probe before it wrote the entries up to 3, and its replies are
    /// reordered.
    #[test]
    fn a_rejection_never_moves_the_probe_before_an_entry_that_matches() {
        let mut progress = Progress::new(Index(5), Time(0));
        progress.on_sent(2, Index(8), 100, Time(0));
        progress.on_matched(1, Index(3), Time(1_000));
        assert!(progress.on_mismatch(2, Index(5), Index(1), Time(1_000)));
        assert_eq!(progress.next_index(), Index(4));
    }

    #[test]
    fn neither_a_restart_nor_an_acknowledgement_ends_a_pause() {
        let mut progress = replicating();
        progress.on_sent(2, Index(5), 100, Time(2_000));
        progress.on_matched(2, Index(5), Time(3_000));
        progress.pause();
        progress.on_restart(Index(0), Index(7));
        progress.on_matched(4, Index(7), Time(5_000));
        assert_eq!((progress.match_index(), progress.may_send(true)), (Index(0), false));
        progress.resume(Index(7));
        assert_eq!((progress.next_index(), progress.may_send(false)), (Index(8), true));
    }

    const LIMITS: ChunkLimits = ChunkLimits { datagram_bytes: 1_000, probe_bytes: usize::MAX };

    fn sending_snapshot() -> (Progress, SnapshotMeta) {
        sending_snapshot_of(10_000)
    }

    fn sending_snapshot_of(length: u64) -> (Progress, SnapshotMeta) {
        let id = SnapshotMeta { index: Index(9), length, ..SnapshotMeta::default() };
        let members = Membership::new(ClusterId(1), Vec::new());
        let data = vec![7; length as usize].into();
        let snapshot = Snapshot {
            id,
            members_index: Index(1),
            members,
            liveness: Default::default(),
            is_complete: true,
            data,
        };
        let mut progress = Progress::new(Index(9), Time(0));
        progress.become_snapshot(SnapshotSender::new(&snapshot));
        (progress, id)
    }

    /// If a chunk needs many datagrams and one of them is lost, the reply takes two round trips.
    /// This is no reason to send the chunk again.
    #[test]
    fn a_late_reply_to_a_long_chunk_is_no_timeout() {
        let (mut progress, id) = sending_snapshot_of(100_000);
        let (_, length) = progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
        assert!(length > 50_000);
        assert!(!progress.on_tick(Time(600_000)));
        progress.on_received(1, id, length, Time(600_000));
        assert_eq!(progress.round_trip_us(), Some(600_000));
    }

    /// If late replies did not count, the leader would send only one chunk at a time on this path.
    #[test]
    fn late_replies_to_chunks_measure_a_path_that_became_slow() {
        let (mut progress, id) = sending_snapshot();
        progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
        progress.on_received(1, id, 1_000, Time(1_000));
        progress.next_chunk(LIMITS, 2, Time(10_000)).expect("a chunk");
        assert!(progress.on_tick(Time(60_000)), "the timeout fits the previous round trip");
        progress.next_chunk(LIMITS, 3, Time(60_000)).expect("the same chunk");
        progress.on_received(2, id, 2_000, Time(90_000));
        progress.next_chunk(LIMITS, 4, Time(100_000)).expect("the next chunk");
        let timeout_us = progress.deadline().expect("a chunk is in flight").since(Time(100_000));
        assert!(timeout_us > 80_000, "replies take 80 ms, but time out after {timeout_us} us");
    }

    /// After a restart, the follower still has a part of the snapshot, but the leader has a newer
    /// one.
    #[test]
    fn an_interrupted_transfer_continues_with_the_same_snapshot() {
        for chunks in [1, 2] {
            let (mut progress, id) = sending_snapshot();
            for seq in 1..=chunks {
                progress.next_chunk(LIMITS, seq, Time(0)).expect("a chunk");
                progress.on_received(seq, id, 1_000 * seq, Time(1_000));
            }
            progress.on_restart(Index(9), Index(20));
            // A transfer without progress is not repeated.
            assert_eq!(progress.resume_snapshot(), chunks == 2);
            let needed = (chunks == 2).then_some(Index(9));
            assert_eq!(progress.needed_after(), needed);
        }
    }

    /// The disk of the follower stalls, so it answers no chunks for a while. It then continues with
    /// the part that it has.
    #[test]
    fn a_partial_transfer_survives_attempts_without_progress() {
        let (mut progress, id) = sending_snapshot();
        for seq in 1..=2 {
            progress.next_chunk(LIMITS, seq, Time(0)).expect("a chunk");
            progress.on_received(seq, id, 1_000 * seq, Time(1_000));
        }
        let mut attempts = 0;
        while {
            progress.on_restart(Index(9), Index(20));
            progress.resume_snapshot()
        } {
            attempts += 1;
            assert!(attempts < 100, "a damaged snapshot is never replaced");
        }
        assert!(attempts > 10, "{attempts}");
    }

    /// A follower that answers heartbeats but no chunks may have discarded the partial snapshot.
    /// The leader probes its log again instead of waiting forever.
    #[test]
    fn a_transfer_without_replies_is_restarted() {
        let (mut progress, id) = sending_snapshot();
        progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
        progress.on_received(1, id, 1_000, Time(1_000));
        progress.next_chunk(LIMITS, 2, Time(1_000)).expect("a chunk");
        let mut now = 1_000;
        while now < 5_000_000 {
            now += 30_000;
            progress.on_tick(Time(now));
            assert!(matches!(progress.state, ProgressState::Snapshot(_)), "after {now} us");
            progress.on_heartbeat_reply(1, Index(0), Time(now - 30_000));
            while progress.next_chunk(LIMITS, 3, Time(now)).is_some() {}
        }
        progress.on_heartbeat_reply(1, Index(0), Time(now + 30_000));
        assert!(matches!(progress.state, ProgressState::Probe { .. }));
        assert_eq!(progress.next_index(), Index(10));
    }

    /// On a slow path, a chunk can wait in the transport for longer than all timeouts.
    #[test]
    fn a_queued_chunk_is_not_repeated_while_the_follower_answers_heartbeats() {
        let (mut progress, _) = sending_snapshot_of(100_000);
        progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
        let read_at = Time(20_000);
        progress.queue.update(Some(read_at), read_at);
        for now in (1..10).map(|seconds| Time(seconds * 1_000_000)) {
            progress.on_heartbeat_reply(2, Index(0), now);
            assert!(!progress.on_tick(now) && progress.sender().is_some(), "at {now:?}");
        }
        assert!(
            progress.on_tick(Time(9_000_000 + LONG_REPLY_TIMEOUT_US)),
            "the follower is silent"
        );
    }

    /// Each repetition enters the queue of the transport. This must not hide that none is answered.
    #[test]
    fn a_transfer_without_replies_is_restarted_although_a_later_chunk_is_queued() {
        let (mut progress, _) = sending_snapshot();
        progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
        progress.queue.update(Some(Time(4_900_000)), Time(4_900_000));
        progress.on_heartbeat_reply(2, Index(0), Time(5_000_000));
        assert!(progress.is_probing());
    }

    #[test]
    fn a_dead_follower_gets_no_chunks_after_two_timeouts() {
        let (mut progress, id) = sending_snapshot();
        progress.set_window(0);
        assert!(!progress.may_send_chunk(), "the transport has no room");
        progress.set_window(MIN_WINDOW);
        for seq in 1..=2 {
            progress.next_chunk(LIMITS, seq, Time(0)).expect("a chunk");
            assert!(progress.on_tick(Time(1_000_000)));
        }
        assert!(!progress.may_send_chunk());
        progress.on_received(2, id, 1_000, Time(1_000_000));
        assert!(progress.may_send_chunk(), "it has answered");
    }

    /// The snapshot ends at 9, but the log starts after 5. A late acknowledgement arrives.
    #[test]
    fn a_transfer_ends_if_the_log_has_the_missing_entries() {
        for (matched, is_needed) in [(4, true), (5, false)] {
            let (mut progress, _) = sending_snapshot();
            progress.on_matched(1, Index(matched), Time(0));
            progress.end_unneeded_snapshot(Index(5));
            assert_eq!(progress.is_receiving_snapshot(), is_needed);
        }
    }

    /// Otherwise the leader would keep its log from the index of this snapshot on.
    #[test]
    fn an_interrupted_transfer_is_forgotten_if_it_is_aborted_or_not_needed() {
        for is_aborted in [true, false] {
            let (mut progress, id) = sending_snapshot();
            for seq in 1..=2 {
                progress.next_chunk(LIMITS, seq, Time(0)).expect("a chunk");
                progress.on_received(seq, id, 1_000 * seq, Time(1_000));
            }
            progress.on_restart(Index(9), Index(20));
            assert!(progress.is_receiving_snapshot());
            if is_aborted {
                progress.abort_snapshot_if(|sent| sent == id);
            } else {
                progress.on_sent(3, Index(20), 50, Time(2_000));
                progress.on_matched(3, Index(20), Time(3_000));
            }
            assert!(!progress.is_receiving_snapshot());
        }
    }

    /// The follower gets two seconds for the installation after its last reply. It may need longer
    /// to write the snapshot.
    #[test]
    fn a_snapshot_is_not_sent_again_while_it_arrives_or_is_written() {
        let (mut progress, id) = sending_snapshot_of(2_000);
        progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
        progress.on_received(1, id, 1_000, Time(0));
        progress.next_chunk(LIMITS, 2, Time(0)).expect("the last chunk");
        // The first reply was duplicated.
        progress.on_received(1, id, 1_000, Time(0));
        progress.on_received(2, id, 2_000, Time(1_500_000));
        for (verified, now, is_over) in
            [(0, 3_000_000, false), (9, 9_000_000, false), (8, 9_000_000, true)]
        {
            progress.on_heartbeat_reply(3, Index(verified), Time(now));
            assert_eq!(progress.sender().is_none(), is_over, "entry {verified} at {now}");
        }
    }

    /// Returns a follower with a probe in flight, and one with an append, both sent at 2 ms.
    fn with_one_in_flight() -> [Progress; 2] {
        [Progress::new(Index(0), Time(0)), replicating()].map(|mut progress| {
            progress.on_sent(2, Index(5), 100, Time(2_000));
            progress
        })
    }

    #[test]
    fn an_overtaken_append_is_repeated_only_if_it_is_not_queued() {
        for (queued_at, is_repeated) in [(Some(2_000), false), (Some(2_001), true), (None, true)] {
            for mut progress in with_one_in_flight() {
                progress.queue.update(queued_at.map(Time), Time(3_000));
                progress.on_heartbeat_reply(3, Index(0), Time(4_000));
                assert_eq!(progress.may_send(false), is_repeated, "{progress:?}");
            }
        }
    }

    #[test]
    fn a_queued_append_times_out_only_if_the_follower_is_silent() {
        for mut progress in with_one_in_flight() {
            progress.queue.update(Some(Time(2_000)), Time(3_000));
            assert_eq!(progress.deadline(), Some(Time(2_000 + LONG_REPLY_TIMEOUT_US)));
            progress.on_heartbeat_reply(3, Index(0), Time(900_000));
            progress.queue.update(Some(Time(2_000)), Time(950_000));
            assert_eq!(progress.deadline(), Some(Time(900_000 + LONG_REPLY_TIMEOUT_US)));
        }
    }

    #[test]
    fn the_usual_timeout_starts_when_the_queue_is_empty() {
        for mut progress in with_one_in_flight() {
            progress.queue.update(Some(Time(2_000)), Time(3_000));
            progress.queue.update(None, Time(900_000));
            assert_eq!(progress.deadline(), Some(Time(900_000 + progress.reply_timeout_us())));
        }
    }
}
