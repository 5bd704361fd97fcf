//! Continues the transfer of a large snapshot after a change of the leader.
//!
//! Each node takes its own snapshots, so a new leader does not have the one that its predecessor
//! was sending. It fetches the missing chunks from a member that has them, usually the predecessor
//! after its restart.
//!
//! ```text
//!   source               leader                      follower
//!                        probe ────────────────────►
//!                        ◄──── InstallSnapshotReply  has a part of another leader's snapshot
//!                        ◄──────────────── Mismatch
//!   ◄─────────────────── FetchChunk                  asks all voters for the first byte
//!   FetchChunkReply ───►                             the first one that has it is the source
//!   ◄─────────────────── FetchChunk
//!   FetchChunkReply ───► InstallSnapshot ──────────►
//! ```
//!
//! The leader controls the transfer in the same way as that of its own snapshot
//! (`snapshot_transfer`). If no member has the snapshot, the leader sends its own one from the
//! start.
//!
//! After the snapshot, the follower needs the next entries from the new leader. Therefore all
//! voters keep the entries that their leader keeps (`Heartbeat::keep_from`), within their own limit
//! for the size of these entries.
//!
//! Sending another node's snapshot is safe because its last entry must be committed and in the
//! leader's log. All nodes have the same state at this index (Raft §5.4.3).

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::ids::{Index, NodeId, Time};

use super::Raft;
use super::message::{
    FetchChunk, FetchChunkReply, InstallSnapshot, InstallSnapshotReply, RaftMessage,
};
use super::snapshot_transfer::{PartialSnapshot, SnapshotSender, SnapshotSource, SourceSearch};
use super::step_error::StepError;

/// The leader waits for a source as long as it would take to send the follower's part again at this
/// rate, or at the configured one if that is lower.
const ASSUMED_BYTES_PER_SECOND: u64 = 10_000_000;
/// The longest wait for a source, in microseconds.
const MAX_SEARCH_US: u64 = 60_000_000;
/// The longest wait if the leader cannot commit entries in the meantime, in microseconds.
const MAX_URGENT_SEARCH_US: u64 = 2_000_000;
/// Maximum length of a chunk in bytes. No datagram is longer.
const MAX_CHUNK_BYTES: u64 = 65_535;
/// The `seq` of the requests that only ask whether a member has a snapshot.
const SEARCH_SEQ: u64 = 0;

/// The follower.
impl Raft {
    /// Reports the part of a large snapshot that this node has, in reply to the append `seq`.
    pub(super) fn report_partial_snapshot(&mut self, leader: NodeId, seq: u64) {
        let Some(incoming) = &self.snapshots.incoming else { return };
        let (id, received) = (incoming.id(), incoming.received());
        if id.is_large() && received > 0 {
            let reply = InstallSnapshotReply { term: self.hard_state.term, seq, id, received };
            self.send(leader, RaftMessage::InstallSnapshotReply(reply));
        }
    }
}

/// The source.
impl Raft {
    pub(super) fn on_fetch_chunk(
        &mut self,
        from: NodeId,
        m: FetchChunk,
        now: Time,
    ) -> Result<(), StepError> {
        let FetchChunk { term, seq, follower, id, offset, length } = m;
        let fits = offset.checked_add(length).is_some_and(|end| end <= id.length);
        if !fits || !(1..=MAX_CHUNK_BYTES).contains(&length) {
            return Err(StepError::Malformed);
        }
        if self.observe_leader(from, term, seq, now)? {
            let data =
                self.snapshots.mark_in_transit(id, now).map(|data| data.slice(offset, length));
            let data = data.unwrap_or_else(|| Bytes::new().into());
            let chunk = InstallSnapshot { term, seq, id, offset, data };
            self.send(from, RaftMessage::FetchChunkReply(FetchChunkReply { follower, chunk }));
        }
        Ok(())
    }
}

/// The leader.
impl Raft {
    /// Returns the value of `Heartbeat::keep_from`.
    pub(super) fn keep_from(&self) -> Index {
        if self.largest_snapshot().is_large() { self.log.base_index().next() } else { Index(0) }
    }

    /// Returns a transfer of the rest of a snapshot that this leader does not have. Returns `None`
    /// if the log lacks the last entry of this snapshot, or if sending the leader's own snapshot
    /// takes no more bytes than sending the rest.
    pub(super) fn continued_transfer(
        &self,
        partial: PartialSnapshot,
        now: Time,
    ) -> Option<SnapshotSender> {
        let PartialSnapshot { id, received } = partial;
        let own = self.snapshots.sendable().map(|own| own.id);
        let is_own_better = own.is_some_and(|own| own == id || own.length <= id.length - received);
        if is_own_better || self.log.term_at(id.index) != Some(id.term) {
            return None;
        }
        let rate = self.config.snapshot_bytes_per_second.unwrap_or(u64::MAX);
        let resend_us =
            received.saturating_mul(1_000_000) / rate.clamp(1, ASSUMED_BYTES_PER_SECOND);
        // This is enough time for the reply of a member that is running.
        let timeout_us = resend_us.max(self.config.election_timeout_us.1);
        let search = SourceSearch { started_at: now, timeout_us, excluded: BTreeSet::new() };
        Some(SnapshotSender::of(id, SnapshotSource::Unknown(search)))
    }

    /// Asks the members for the snapshots that have no source yet, and ends the searches that have
    /// failed. Called with each regular heartbeat.
    pub(super) fn search_sources(&mut self, now: Time) {
        let Some(leader) = self.role.as_leader() else { return };
        let transfers = leader.progress.iter().filter(|(_, progress)| progress.sender().is_some());
        for follower in transfers.map(|(follower, _)| *follower).collect::<Vec<_>>() {
            self.search_source(follower, now);
        }
    }

    fn search_source(&mut self, follower: NodeId, now: Time) {
        let Some((leader, members)) = self.role.as_leader().zip(self.membership.current()) else {
            return;
        };
        let Some(sender) = leader.progress[&follower].sender() else { return };
        let SnapshotSource::Unknown(search) = &sender.source else { return };
        let (term, id) = (self.hard_state.term, sender.id());
        // The source was a leader, so it is a voter.
        let is_candidate = |node: &NodeId| {
            *node != follower && members.is_voter(*node) && !search.excluded.contains(node)
        };
        let candidates: Vec<NodeId> =
            leader.progress.keys().copied().filter(is_candidate).collect();
        let max_us = match leader.can_commit(members, now) {
            true => MAX_SEARCH_US,
            false => MAX_URGENT_SEARCH_US,
        };
        let has_expired = now.since(search.started_at) >= search.timeout_us.min(max_us);
        if candidates.is_empty() || has_expired {
            self.trace_step(|| format!("finds no member with the snapshot at {}", id.index));
            if let Some(progress) = self.progress_mut(follower) {
                progress.abort_snapshot_if(|sent| sent == id);
            }
        } else if id.index <= self.commit_index {
            for member in candidates {
                let request =
                    FetchChunk { term, seq: SEARCH_SEQ, follower, id, offset: 0, length: 1 };
                self.send(member, RaftMessage::FetchChunk(request));
            }
        }
    }

    pub(super) fn on_fetch_chunk_reply(
        &mut self,
        from: NodeId,
        m: FetchChunkReply,
        now: Time,
    ) -> Result<(), StepError> {
        let FetchChunkReply { follower, chunk } = m;
        let (id, length) = (chunk.id, chunk.data.length());
        let fits = chunk.offset.checked_add(length).is_some_and(|end| end <= id.length);
        if !fits || length > MAX_CHUNK_BYTES || from == follower {
            return Err(StepError::Malformed);
        }
        let is_committed = id.index <= self.commit_index;
        if self.record_reply(from, chunk.term, chunk.seq, now)?.is_none() || !is_committed {
            return Ok(());
        }
        let Some(progress) = self.progress_mut(follower) else { return Ok(()) };
        let Some(sender) = progress.sender_mut().filter(|sender| sender.id() == id) else {
            return Ok(());
        };
        match &mut sender.source {
            SnapshotSource::Unknown(search) if length == 0 => {
                search.excluded.insert(from);
            }
            SnapshotSource::Unknown(_) => {
                sender.source = SnapshotSource::Member(from);
                self.trace_step(|| {
                    format!("sends {follower} the rest of the snapshot at {} of {from}", id.index)
                });
            }
            SnapshotSource::Member(source) if *source == from && chunk.seq != SEARCH_SEQ => {
                if length == 0 {
                    progress.abort_snapshot_if(|sent| sent == id);
                } else {
                    self.send(follower, RaftMessage::InstallSnapshot(chunk));
                }
            }
            SnapshotSource::Member(_) | SnapshotSource::Own(_) => {}
        }
        Ok(())
    }
}
