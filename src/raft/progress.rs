//! The leader's view of the log of one follower, and of how much it may send.
//!
//! ```text
//!              matching reply
//!   Probe ─────────────────────────► Replicate ◄──────────────┐
//!     ▲ │                                │                    │ snapshot installed
//!     └─┼────────────────────────────────┘                    │
//!       │ mismatch, restart of the follower                   │
//!       └─────────────────────────────────────────────────► Snapshot
//!         the leader has compacted the next entry
//! ```
//!
//! - *Probe*: sends one append at a time, to find the last entry on which the two logs agree.
//! - *Replicate*: sends appends without waiting for replies, as long as the link has room.
//! - *Snapshot*: sends the chunks of a snapshot in the same way, until the follower's log reaches
//!   the snapshot's index (`snapshot_transfer`). If this is interrupted, the same snapshot is
//!   continued, because the follower has stored a part of it.
//! - *Paused*: sends no entries, and ignores acknowledgements. Only the caller starts and ends this
//!   state (`Leader::pause`).
//!
//! # Lost messages
//!
//! The transport delivers appends and chunks in order, and repeats lost datagrams. A message is
//! still lost if the link gives up, or if the follower has no room for it. Replies may be lost, too.
//!
//! The follower then rejects the next append, or its reply to a heartbeat shows what it lacks. Only
//! a heartbeat that was sent while the link was idle shows this, because heartbeats overtake the
//! queue. If a reply is late, the leader sends an extra heartbeat. It repeats nothing without a
//! reply, so a dead follower costs only heartbeats.

use std::ops::Range;

use crate::types::ids::{Index, Time};
use crate::types::rtt::RttEstimate;
use crate::types::snapshot::SnapshotMeta;

use super::commit_notifier::CommitNotifier;
use super::environment::SendWindow;
use super::inflights::{InflightAppend, Inflights};
use super::snapshot_transfer::SnapshotSender;

/// Minimum time before the extra heartbeat, in microseconds.
const MIN_REPLY_TIMEOUT_US: u64 = 10_000;
/// Longer round trips are ignored: one of the nodes was suspended.
const MAX_ROUND_TRIP_US: u64 = 5_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(super) enum ProgressState {
    Probe { in_flight: Option<InflightAppend> },
    Replicate(Inflights),
    Snapshot(Box<SnapshotSender>),
    Paused,
}

/// Describes since when the link to a follower has been idle.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct IdleLink {
    /// Later messages of the leader cannot overtake any append or chunk.
    pub(super) after_seq: u64,
    /// When to send the extra heartbeat if a reply is missing. `None` after this time.
    pub(super) heartbeat_at: Option<Time>,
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
    /// Number of bytes that the link accepts in this flush. The last message may exceed it.
    pub(super) room: usize,
    /// `None` while the transport may still have a message for the follower.
    pub(super) idle: Option<IdleLink>,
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
            room: 0,
            idle: None,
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

    /// Records the state of the link at the start of a flush. `seq` is the leader's last message.
    pub fn set_window(&mut self, window: SendWindow, seq: u64, now: Time) {
        self.room = window.room;
        if !window.is_idle {
            self.idle = None;
        } else if self.idle.is_none() {
            let timeout_us = self.round_trip.map(RttEstimate::reply_timeout_us);
            let heartbeat_at = timeout_us.map(|it| now.plus(it.max(MIN_REPLY_TIMEOUT_US)));
            self.idle = Some(IdleLink { after_seq: seq, heartbeat_at });
        }
    }

    /// Returns whether an append may be sent now. `pending` is true if the log has entries from
    /// `next_index` on.
    pub fn may_send(&self, pending: bool) -> bool {
        match &self.state {
            // The replies to the queued appends may still move the probe.
            ProgressState::Probe { in_flight } => in_flight.is_none() && self.idle.is_some(),
            ProgressState::Replicate(inflights) => pending && self.room > 0 && inflights.has_room(),
            ProgressState::Snapshot(_) | ProgressState::Paused => false,
        }
    }

    /// Records that the append `seq` was sent, which ends with the entry at `last`. Returns whether
    /// the link has room for all of it.
    pub fn on_sent(&mut self, seq: u64, last: Index, size_bytes: usize, now: Time) -> bool {
        let sent = InflightAppend { seq, last, bytes: size_bytes, at: now };
        match &mut self.state {
            ProgressState::Probe { in_flight } => *in_flight = Some(sent),
            ProgressState::Replicate(inflights) => {
                assert!(last >= self.next_index, "{last} is before {}", self.next_index);
                inflights.add(sent);
                self.next_index = last.next();
            }
            state => panic!("an append was sent in the state {state:?}"),
        }
        self.check();
        self.take_room(size_bytes)
    }

    fn take_room(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.room;
        (self.room, self.idle) = (self.room.saturating_sub(bytes), None);
        fits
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
        match &mut self.state {
            // A late reply to an earlier message raises `match_index`, but does not end the probe.
            ProgressState::Probe { in_flight: Some(sent) }
                if seq >= sent.seq || self.match_index >= sent.last =>
            {
                let sent = *sent;
                self.on_probe_arrived(sent);
                self.on_round_trip((seq == sent.seq).then_some(sent.at), now);
            }
            ProgressState::Replicate(inflights) => {
                let sent_at = inflights.free_up_to(self.match_index, seq);
                self.on_round_trip(sent_at, now);
            }
            ProgressState::Snapshot(sender) if self.match_index >= sender.id().index => {
                self.become_replicate();
            }
            _ => {}
        }
        self.check();
    }

    /// Starts to replicate. The entries of the probe stay in flight until the follower has synced
    /// them.
    fn on_probe_arrived(&mut self, sent: InflightAppend) {
        self.become_replicate();
        if sent.last > self.match_index
            && let ProgressState::Replicate(inflights) = &mut self.state
        {
            inflights.add(sent);
            self.next_index = sent.last.next();
        }
    }

    /// Handles the rejection of the append `seq`. `refused` is its `prev_log_index`, and the two
    /// logs agree at most up to `agree`. An outdated rejection is ignored.
    pub fn on_mismatch(&mut self, seq: u64, refused: Index, agree: Index) {
        let is_current = match &self.state {
            // The rejection of an earlier probe at the same index is just as valid.
            ProgressState::Probe { .. } => refused == self.next_index.previous(),
            ProgressState::Replicate(inflights) => inflights.contains(seq),
            ProgressState::Snapshot(_) | ProgressState::Paused => false,
        };
        if is_current && refused > self.match_index {
            self.become_probe(agree.next());
        }
    }

    /// Handles the reply to the heartbeat `seq`: the follower has verified the leader's log up to
    /// `verified`.
    pub fn on_heartbeat_reply(&mut self, seq: u64, verified: Index, now: Time) {
        if self.idle.is_none_or(|idle| seq <= idle.after_seq) {
            return;
        }
        match &mut self.state {
            ProgressState::Probe { in_flight } => {
                if let Some(sent) = in_flight.take().filter(|sent| sent.last <= verified) {
                    self.on_probe_arrived(sent);
                }
            }
            // The follower was a candidate in the meantime and has to verify its log again. Until
            // then it does not commit these entries.
            ProgressState::Replicate(_) if verified < self.match_index => {
                self.become_probe(self.match_index.next());
            }
            ProgressState::Replicate(inflights) => {
                inflights.drop_after(verified);
                self.next_index = inflights.last().unwrap_or(self.match_index).next();
            }
            ProgressState::Snapshot(sender) => {
                // Either the follower received the whole snapshot but did not install it, or it
                // answers heartbeats but no chunks.
                let index = sender.id().index;
                let is_unused = verified < index && sender.is_forgotten(now);
                if is_unused {
                    self.storing.get_or_insert(index);
                }
                match is_unused || sender.is_ignored(now) {
                    // The probe finds out where the follower's log ends. It may have the snapshot
                    // by now.
                    true => self.become_probe(index.next()),
                    false => sender.on_all_delivered(),
                }
            }
            ProgressState::Paused => {}
        }
        self.check();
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

    /// Returns when to send the extra heartbeat, if a reply is missing.
    pub fn deadline(&self) -> Option<Time> {
        let awaits_reply = match &self.state {
            ProgressState::Probe { in_flight } => in_flight.is_some(),
            ProgressState::Replicate(inflights) => inflights.last().is_some(),
            ProgressState::Snapshot(sender) => sender.awaits_reply(),
            ProgressState::Paused => false,
        };
        self.idle?.heartbeat_at.filter(|_| awaits_reply)
    }

    /// Returns whether to send the extra heartbeat now.
    pub fn on_tick(&mut self, now: Time) -> bool {
        let is_due = self.deadline().is_some_and(|deadline| now >= deadline);
        if let Some(idle) = self.idle.as_mut().filter(|_| is_due) {
            idle.heartbeat_at = None;
        }
        is_due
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
        let known = self.match_index > Index(0) && self.match_index >= base;
        self.become_probe(if known { self.match_index } else { last_index }.next());
    }

    /// Forgets all acknowledgements, and sends no entries until `resume` is called.
    pub fn pause(&mut self) {
        self.match_index = Index(0);
        self.become_probe(Index(1));
        self.state = ProgressState::Paused;
    }

    /// Ends a pause with a probe at `last_index`, as after an election.
    pub fn resume(&mut self, last_index: Index) {
        assert!(self.is_paused(), "resumes a follower in the state {:?}", self.state);
        self.become_probe(last_index.next());
    }

    pub fn is_paused(&self) -> bool {
        matches!(self.state, ProgressState::Paused)
    }

    /// Measures the time since a message was sent, if this time is known.
    fn on_round_trip(&mut self, sent_at: Option<Time>, now: Time) {
        if let Some(sample) = sent_at.map(|at| now.since(at)).filter(|it| *it <= MAX_ROUND_TRIP_US)
        {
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
                let last = inflights.last().unwrap_or(self.match_index);
                assert!(self.next_index == last.next(), "{} after {inflights:?}", self.next_index);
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

    /// Returns whether the next chunk of a snapshot may be sent now.
    pub fn may_send_chunk(&self) -> bool {
        self.room > 0 && self.sender().is_some_and(SnapshotSender::may_send)
    }

    /// Returns the offset and the length of the next chunk of the snapshot, and records it as sent
    /// in the message `seq`.
    pub fn next_chunk(&mut self, max_bytes: usize, seq: u64, now: Time) -> Option<(u64, u64)> {
        let ProgressState::Snapshot(sender) = &mut self.state else { return None };
        let (offset, length) = sender.next_chunk(max_bytes, seq, now);
        self.take_room(length as usize);
        Some((offset, length))
    }

    /// Handles the reply to the chunk `seq`. The follower has all bytes of the snapshot below
    /// `received`.
    pub fn on_received(&mut self, seq: u64, id: SnapshotMeta, received: u64, now: Time) {
        if let ProgressState::Snapshot(sender) = &mut self.state
            && sender.id() == id
        {
            let sent_at = sender.on_reply(seq, received, now);
            self.on_round_trip(sent_at, now);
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

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: SendWindow = SendWindow { room: 1 << 30, is_idle: true };

    /// Returns a follower with an empty log, which has the appends `2..=last` in flight. Each one
    /// ends with the entry that has its number.
    fn replicating(last: u64) -> Progress {
        let mut progress = Progress::new(Index(0), Time(0));
        progress.set_window(IDLE, 0, Time(0));
        progress.on_sent(1, Index(0), 50, Time(0));
        progress.on_matched(1, Index(0), Time(1_000));
        for seq in 2..=last {
            progress.on_sent(seq, Index(seq), 100, Time(2_000));
        }
        progress
    }

    /// Pitfalls reordered-append-replies and next-index-too-low: tries all sequences of five replies.
    #[test]
    fn reordered_and_duplicate_replies_never_decrease_the_progress() {
        for order in 0..5u64.pow(5) {
            let (mut progress, mut highest) = (replicating(6), 0);
            for seq in (0..5).map(|digit| 2 + order / 5u64.pow(digit) % 5) {
                progress.on_matched(seq, Index(seq), Time(3_000));
                highest = highest.max(seq);
                assert_eq!(progress.match_index(), Index(highest));
                assert_eq!(progress.next_index(), Index(7));
            }
        }
    }

    /// Pitfall stale-rejection.
    #[test]
    fn only_a_current_rejection_returns_to_the_probe() {
        let mut progress = replicating(6);
        progress.on_matched(3, Index(3), Time(3_000));
        progress.on_mismatch(2, Index(0), Index(0));
        progress.on_mismatch(9, Index(20), Index(3));
        assert_eq!((progress.is_probing(), progress.next_index()), (false, Index(7)));
        progress.on_mismatch(5, Index(4), Index(3));
        assert_eq!((progress.is_probing(), progress.next_index()), (true, Index(4)));
    }

    /// The follower has received the entries of the probe, but has not written them yet.
    #[test]
    fn entries_of_a_matching_probe_are_not_sent_again() {
        let mut progress = Progress::new(Index(5), Time(0));
        progress.on_sent(1, Index(8), 300, Time(0));
        progress.on_matched(1, Index(5), Time(1_000));
        assert_eq!((progress.match_index(), progress.next_index()), (Index(5), Index(9)));
    }

    #[test]
    fn appends_are_limited_by_the_link_and_by_the_bytes_that_are_not_synced() {
        for (room, expected) in [(0, 0), (3 << 19, 2), (usize::MAX, 8)] {
            let (mut progress, mut sent) = (replicating(1), 0);
            progress.set_window(SendWindow { room, is_idle: true }, 1, Time(0));
            while progress.may_send(true) {
                sent += 1;
                progress.on_sent(1 + sent, Index(sent), 1 << 20, Time(0));
            }
            assert_eq!(sent, expected);
        }
    }

    #[test]
    fn only_a_heartbeat_that_has_overtaken_nothing_shows_a_loss() {
        let mut progress = replicating(6);
        progress.on_heartbeat_reply(7, Index(3), Time(3_000));
        assert_eq!(progress.next_index(), Index(7), "the link is busy");
        progress.set_window(IDLE, 8, Time(4_000));
        progress.on_heartbeat_reply(8, Index(3), Time(5_000));
        assert_eq!(progress.next_index(), Index(7), "the link was busy");
        progress.on_heartbeat_reply(9, Index(3), Time(6_000));
        assert_eq!(progress.next_index(), Index(4));
    }

    #[test]
    fn a_missing_reply_causes_one_extra_heartbeat_after_the_link_is_idle() {
        let mut progress = replicating(2);
        assert_eq!(progress.deadline(), None);
        progress.set_window(IDLE, 2, Time(50_000));
        let heartbeats = [59_999, 60_000, 500_000].map(|now| progress.on_tick(Time(now)));
        assert_eq!(heartbeats, [false, true, false]);
    }
}
