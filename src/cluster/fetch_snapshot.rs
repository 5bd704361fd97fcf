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
//! The algorithm decides which chunk to send next, as for the leader's own snapshot
//! (`raft::snapshot_transfer`). This module only provides the data. If no member has the snapshot,
//! the leader sends its own one from the start. This happens if the predecessor does not return in
//! time, or has replaced its snapshot: it had started the next one before the transfer, or the
//! transfer has paused for longer than `IN_TRANSIT_US`.
//!
//! After the snapshot, the follower needs the next entries from the new leader. Therefore all
//! voters keep the entries that their leader keeps (`log_retention`), within their own limit
//! for the size of these entries.
//!
//! Sending another node's snapshot is safe because its last entry must be committed and in the
//! leader's log. All nodes have the same state at this index (Raft §5.4.3).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::raft::StepError;
use crate::raft::leader::Leader;
use crate::raft::message::{InstallSnapshot, RaftMessage};
use crate::raft::snapshot_transfer::{ChunkRequest, SnapshotSource};
use crate::types::ids::{NodeId, Time};
use crate::types::snapshot::SnapshotMeta;
use crate::types::snapshot_data::SnapshotData;

use super::Cluster;
use super::partial_snapshot::PartialSnapshot;
use super::wire::message::{FetchChunk, FetchChunkReply, Message};

/// A large snapshot is in transit for this time after a chunk of it was sent, in microseconds.
const IN_TRANSIT_US: u64 = 3_000_000;
/// A transfer is slow if a message has waited in the transport for this time, in microseconds.
const SLOW_AFTER_US: u64 = IN_TRANSIT_US / 3;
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

/// The large snapshot that a node is sending. It stays available after the next snapshot.
#[derive(Clone, Debug)]
pub(super) struct SnapshotInTransit {
    pub(super) id: SnapshotMeta,
    data: SnapshotData,
    /// When the last chunk was sent.
    sent_at: Time,
}

/// Where a leader fetches the snapshot of each follower. An entry may outlast its transfer until the
/// next heartbeat.
pub(super) type FetchSources = BTreeMap<NodeId, FetchSource>;

#[derive(Clone, Debug)]
pub(super) enum FetchSource {
    Member(NodeId),
    Unknown(SourceSearch),
}

/// The search for a member that has a snapshot.
#[derive(Clone, Debug)]
pub(super) struct SourceSearch {
    started_at: Time,
    /// How long it would take to send the follower's part again, in microseconds.
    resend_us: u64,
    /// The members that do not have the snapshot.
    excluded: BTreeSet<NodeId>,
}

/// The source.
impl Cluster {
    /// Returns whether this node is sending its latest snapshot, and this is a large one.
    pub fn is_sending_latest_snapshot(&self) -> bool {
        let both = self.in_transit.as_ref().zip(self.raft.snapshots().latest());
        both.is_some_and(|(sent, latest)| sent.id == latest.id)
    }

    /// Returns whether this node has a large snapshot, or fetches one for a follower.
    pub(super) fn has_large_snapshot(&self) -> bool {
        let fetches = self.duties.as_ref().is_some_and(|duties| !duties.fetch_sources.is_empty());
        self.raft.snapshots().last_complete.is_large() || self.in_transit.is_some() || fetches
    }

    /// Marks a snapshot file as in transit after a start. This node may have been sending it, and a
    /// new leader may need the rest.
    pub(super) fn keep_recovered_snapshot(&mut self, now: Time) {
        if self.raft.snapshots().latest().is_some_and(|latest| latest.data.in_memory().is_none()) {
            self.mark_in_transit(self.raft.snapshots().last_complete, now);
        }
    }

    /// Returns the data of this snapshot if this node can send it, and records that it is in
    /// transit.
    pub(super) fn mark_in_transit(&mut self, id: SnapshotMeta, now: Time) -> Option<SnapshotData> {
        let latest = self.raft.snapshots().sendable().map(|latest| (latest.id, &latest.data));
        let in_transit = self.in_transit.as_ref().map(|sent| (sent.id, &sent.data));
        let (_, data) = latest.into_iter().chain(in_transit).find(|(known, _)| *known == id)?;
        let data = data.clone();
        if id.is_large() {
            self.in_transit = Some(SnapshotInTransit { id, data: data.clone(), sent_at: now });
        }
        Some(data)
    }

    /// Releases the snapshot in transit if no chunk of it was sent recently.
    pub(super) fn release_unused_snapshot(&mut self, now: Time) {
        self.in_transit.take_if(|sent| now.since(sent.sent_at) > IN_TRANSIT_US);
    }

    /// Answers a request of the current leader.
    pub(super) fn on_fetch_chunk(
        &mut self,
        from: NodeId,
        m: FetchChunk,
        now: Time,
    ) -> Result<(), StepError> {
        let FetchChunk { term, seq, follower, id, offset, length } = m;
        if length == 0 || !is_valid_chunk(id, offset, length) {
            return Err(StepError::Malformed);
        }
        if self.raft.follows(from, term) {
            let data = self.mark_in_transit(id, now).map(|data| data.slice(offset, length));
            let data = data.unwrap_or_else(|| Bytes::new().into());
            let chunk = InstallSnapshot { term, seq, id, offset, data };
            self.send(from, Message::FetchChunkReply(FetchChunkReply { follower, chunk }));
        }
        Ok(())
    }
}

/// The leader.
impl Cluster {
    /// Starts to search for the snapshot of which a follower has a part.
    pub(super) fn start_search(&mut self, follower: NodeId, partial: PartialSnapshot, now: Time) {
        let Some(duties) = &mut self.duties else { return };
        let rate = self.config.raft.snapshot_bytes_per_second.unwrap_or(u64::MAX);
        let resend_us =
            partial.received.saturating_mul(1_000_000) / rate.clamp(1, ASSUMED_BYTES_PER_SECOND);
        let search = SourceSearch { started_at: now, resend_us, excluded: BTreeSet::new() };
        duties.fetch_sources.insert(follower, FetchSource::Unknown(search));
    }

    /// Asks the members for the snapshots that have no source yet. Ends the searches that have
    /// failed, and the transfers whose source has left. Called with each regular heartbeat.
    pub(super) fn search_sources(&mut self, now: Time) {
        let (Some(leader), Some(duties)) = (self.raft.leader_state(), &mut self.duties) else {
            return;
        };
        // An interrupted transfer of a fetched snapshot is not resumed. It starts with a new search.
        duties.fetch_sources.retain(|follower, _| fetched_snapshot(leader, *follower).is_some());
        for (follower, source) in duties.fetch_sources.clone() {
            match source {
                FetchSource::Unknown(search) => self.search_source(follower, &search, now),
                FetchSource::Member(source) => self.abort_if_source_left(follower, source),
            }
        }
    }

    /// Keeps the snapshots of slow transfers in transit, because their next chunks may not be sent
    /// for many seconds. Called with each regular heartbeat.
    pub(super) fn renew_slow_transfers(&mut self, now: Time) {
        let Some(leader) = self.raft.leader_state() else { return };
        let slow_before = Time(now.0.saturating_sub(SLOW_AFTER_US));
        let slow = leader.progress().iter().filter(|(_, it)| it.queue.may_contain(slow_before));
        let transfers = slow.filter_map(|(follower, it)| Some((*follower, it.sender()?.id())));
        for (follower, id) in Vec::from_iter(transfers) {
            match self.duties.as_ref().and_then(|duties| duties.fetch_sources.get(&follower)) {
                Some(&FetchSource::Member(source)) => self.ask_for_snapshot(source, follower, id),
                Some(FetchSource::Unknown(_)) => {}
                None => _ = self.mark_in_transit(id, now),
            }
        }
    }

    /// Aborts a transfer if its source was removed or replaced. The requests would not be answered.
    fn abort_if_source_left(&mut self, follower: NodeId, source: NodeId) {
        if let Some(leader) = self.raft.leader_state_mut()
            && !leader.progress().contains_key(&source)
            && let Some(id) = fetched_snapshot(leader, follower)
        {
            leader.abort_transfer(follower, id);
        }
    }

    fn search_source(&mut self, follower: NodeId, search: &SourceSearch, now: Time) {
        let Some((leader, members)) = self.raft.leader_state().zip(self.members()) else { return };
        let Some(id) = fetched_snapshot(leader, follower) else { return };
        // The source was a leader, so it is a voter.
        let is_candidate = |node: &NodeId| {
            *node != follower && members.is_voter(*node) && !search.excluded.contains(node)
        };
        let candidates: Vec<NodeId> =
            leader.progress().keys().copied().filter(is_candidate).collect();
        let max_us = match self.raft.can_commit(now) {
            true => MAX_SEARCH_US,
            false => MAX_URGENT_SEARCH_US,
        };
        // This is enough time for the reply of a member that is running.
        let reply_us = self.raft.contact_timeout_us();
        let has_expired =
            now.since(search.started_at) >= search.resend_us.max(reply_us).min(max_us);
        if candidates.is_empty() || has_expired {
            self.trace_step(|| format!("finds no member with the snapshot at {}", id.index));
            if let Some(leader) = self.raft.leader_state_mut() {
                leader.abort_transfer(follower, id);
            }
        } else if id.index <= self.raft.commit_index() {
            for member in candidates {
                self.ask_for_snapshot(member, follower, id);
            }
        }
    }

    /// Requests the first byte of a snapshot. If the member has it, it keeps the snapshot in transit.
    fn ask_for_snapshot(&mut self, member: NodeId, follower: NodeId, id: SnapshotMeta) {
        let first_byte = ChunkRequest { follower, seq: SEARCH_SEQ, id, offset: 0, length: 1 };
        self.request_chunk(member, first_byte);
    }

    /// Requests a chunk from the source of its snapshot.
    pub(super) fn fetch_chunk(&mut self, chunk: ChunkRequest) {
        let source = self.duties.as_ref().and_then(|it| it.fetch_sources.get(&chunk.follower));
        let Some(&FetchSource::Member(source)) = source else { panic!("{chunk:?} has no source") };
        self.request_chunk(source, chunk);
    }

    fn request_chunk(&mut self, member: NodeId, chunk: ChunkRequest) {
        let ChunkRequest { follower, seq, id, offset, length } = chunk;
        assert!(self.raft.leads(), "only a leader requests {chunk:?}");
        assert!(id.index <= self.raft.commit_index(), "requests {id:?}, which is not committed");
        let request = FetchChunk { term: self.raft.term(), seq, follower, id, offset, length };
        self.send(member, Message::FetchChunk(request));
    }

    /// Handles the reply to a search, or passes a chunk of the source on to the follower.
    pub(super) fn on_fetch_chunk_reply(
        &mut self,
        from: NodeId,
        m: FetchChunkReply,
    ) -> Result<(), StepError> {
        let FetchChunkReply { follower, chunk } = m;
        let (id, length) = (chunk.id, chunk.data.length());
        if !is_valid_chunk(id, chunk.offset, length) || from == follower {
            return Err(StepError::Malformed);
        }
        let (is_current, is_committed) =
            (chunk.term == self.raft.term(), id.index <= self.raft.commit_index());
        let leader = self.raft.leader_state_mut().filter(|_| is_current);
        let (Some(leader), Some(duties)) = (leader, &mut self.duties) else { return Ok(()) };
        if chunk.seq > leader.seq() {
            return Err(StepError::Malformed);
        }
        let is_expected = is_committed
            && leader.progress().contains_key(&from)
            && fetched_snapshot(leader, follower) == Some(id);
        match duties.fetch_sources.get_mut(&follower).filter(|_| is_expected) {
            Some(FetchSource::Unknown(search)) if length == 0 => {
                search.excluded.insert(from);
            }
            Some(source @ FetchSource::Unknown(_)) => {
                *source = FetchSource::Member(from);
                leader.start_pending_transfer(follower);
                let (follower, from) = (self.name_of(follower), self.name_of(from));
                self.trace_step(|| {
                    format!("sends {follower} the rest of the snapshot at {} of {from}", id.index)
                });
            }
            Some(FetchSource::Member(source)) if *source == from && chunk.seq != SEARCH_SEQ => {
                if length == 0 {
                    leader.abort_transfer(follower, id);
                } else {
                    self.send(follower, RaftMessage::InstallSnapshot(chunk).into());
                }
            }
            Some(FetchSource::Member(_)) | None => {}
        }
        Ok(())
    }
}

/// Returns the snapshot that a follower receives, if the leader does not have it.
fn fetched_snapshot(leader: &Leader, follower: NodeId) -> Option<SnapshotMeta> {
    let sender = leader.progress().get(&follower)?.sender()?;
    (!matches!(sender.source, SnapshotSource::Own(_))).then(|| sender.id())
}

/// Returns whether a chunk lies within its snapshot, and is not too long.
fn is_valid_chunk(id: SnapshotMeta, offset: u64, length: u64) -> bool {
    length <= MAX_CHUNK_BYTES && offset.checked_add(length).is_some_and(|end| end <= id.length)
}
