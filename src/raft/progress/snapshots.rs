//! The progress of a follower that needs a snapshot, and the part of the log that it needs next.

use std::ops::Range;

use crate::raft::snapshot_transfer::{ChunkLimits, SnapshotSender};
use crate::types::ids::{Index, Time};
use crate::types::snapshot::SnapshotMeta;

use super::{MAX_TIMEOUTS, Progress, ProgressState};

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
