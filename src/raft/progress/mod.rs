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
//!   is continued, because the follower has stored a part of it (`snapshots`).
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
//! The transport repeats the lost parts of the messages in its queue (`send_queue`), which include
//! all that are longer than a datagram. The leader therefore waits at least two seconds for their
//! replies. The timeout starts again whenever the reply to a heartbeat shows that an append or a
//! chunk waits in this queue, or that an append waits for the follower's disk.
//!
//! After two timeouts in a row, the leader sends no more entries until the follower replies to a
//! heartbeat. So a dead follower costs only heartbeats.

mod send_queue;
mod snapshots;
#[cfg(test)]
mod tests;

use crate::types::ids::{Index, Time};
use crate::types::rtt::RttEstimate;

use self::send_queue::SendQueue;
use super::commit_notifier::CommitNotifier;
use super::inflights::{InflightAppend, Inflights};
use super::snapshot_transfer::SnapshotSender;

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
/// A chunk may enter the transport this much after it was sent, in microseconds. Its data may have to
/// be read from a disk, or fetched from another member.
const MAX_CHUNK_READ_US: u64 = 1_000_000;
/// After this number of timeouts in a row, the leader sends no entries or chunks until the follower
/// replies.
const MAX_TIMEOUTS: u32 = 2;

#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
enum ProgressState {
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
    state: ProgressState,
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
    /// late reply still measures the round trip. Otherwise the round trip of a path that became slow
    /// would never be measured.
    timed_out: Option<(u64, Time)>,
    /// Number of timeouts in a row.
    unanswered: u32,
    /// Whether the follower currently rejects entries.
    full: bool,
    /// `None` before the first measurement.
    round_trip: Option<RttEstimate>,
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

    /// For the state space exploration: resets all measured times, and replaces the numbers of
    /// the messages in flight by those that `number` returns.
    #[cfg(test)]
    pub fn settle(&mut self, number: impl Fn(u64) -> u64) {
        self.timed_out = None;
        self.round_trip = None;
        self.acked_seq = 0;
        match &mut self.state {
            ProgressState::Probe { in_flight } => {
                in_flight.iter_mut().for_each(|sent| sent.seq = number(sent.seq));
            }
            ProgressState::Replicate(inflights) => inflights.number(number),
            ProgressState::Snapshot(_) | ProgressState::Paused => {}
        }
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
