//! Chooses the snapshot for a follower that needs compacted entries, and checks received ones. The
//! engine creates, stores and decodes snapshots.
//!
//! Usually a follower gets the latest snapshot of the leader. But it may have received most of a
//! large snapshot from an earlier leader. It then reports this part before each rejection of an
//! append, and the leader fetches the rest from another member.
//!
//! # A transfer across a change of the leader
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
//! voters keep the entries that their leader keeps (`raft::log_retention`), within their own limit
//! for the size of these entries.
//!
//! Sending another node's snapshot is safe because its last entry must be committed and in the
//! leader's log. All nodes have the same state at this index (Raft §5.4.3).
//!
//! # State machines with their own storage
//!
//! When the node starts, such a state machine may have applied more entries than the latest
//! snapshot covers. A new leader may then raise its commit index (`recover_commit_index`). A node
//! stops if the state belongs to another log (`check_machine_index`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::raft::leader::Leader;
use crate::raft::message::{
    AppendEntriesReply, AppendOutcome, Heartbeat, InstallSnapshot, InstallSnapshotReply,
    RaftMessage,
};
use crate::raft::snapshot_transfer::{ChunkRequest, SnapshotPart, SnapshotSender, SnapshotSource};
use crate::raft::{PersistedState, StepError};
use crate::types::ids::{Index, NodeId, Term, Time};
use crate::types::limit::Limit;
use crate::types::membership::Membership;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::snapshot_data::SnapshotData;

use super::context::Context;
use super::diagnostics::failure::{Failure, InputError};
use super::wire::message::{FetchChunk, FetchChunkReply, Message};

/// A follower accepts no further chunks while it has to store more than this number of bytes.
const MAX_UNSTORED_BYTES: Limit<usize> = Limit::new(32 * 1024 * 1024, 0..=2_000);

/// Number of attempts without progress after which the leader stops fetching another member's
/// snapshot. It is low, because the leader can send its own snapshot instead.
const MAX_FETCH_ATTEMPTS: u32 = 3;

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
    id: SnapshotMeta,
    data: SnapshotData,
    /// When the last chunk was sent.
    sent_at: Time,
}

#[derive(Clone, Debug)]
enum FetchSource {
    Member(NodeId),
    Unknown(SourceSearch),
}

/// The search for a member that has a snapshot.
#[derive(Clone, Debug)]
struct SourceSearch {
    started_at: Time,
    /// How long it would take to send the follower's part again, in microseconds.
    resend_us: u64,
    /// The members that do not have the snapshot.
    excluded: BTreeSet<NodeId>,
}

/// The snapshots that this node sends and receives.
#[derive(Clone, Debug, Default)]
pub struct Snapshots {
    pub(super) in_transit: Option<SnapshotInTransit>,
    /// Size of the received snapshot parts that wait for the disk, in bytes. A part stays in memory
    /// even if its transfer has ended, so this includes parts of earlier snapshots.
    pub(super) unstored_bytes: usize,
    /// The last entry that the user's state machine had applied before this start. This entry is
    /// committed.
    machine_index: Index,
    /// What each follower of this leader has reported. A record is created when it is needed.
    pub(super) followers: BTreeMap<NodeId, FollowerRecord>,
    /// Where this leader fetches the snapshot of each follower. An entry may outlast its transfer
    /// until the next heartbeat.
    fetch_sources: BTreeMap<NodeId, FetchSource>,
    /// Whether a follower needed a snapshot in the last flush, and none could be sent.
    needs_complete_snapshot: bool,
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct FollowerRecord {
    /// Whether it was logged that its current instance gets no snapshot (`machines`).
    is_denied_snapshot: bool,
    /// The part of an earlier leader's snapshot that it has reported.
    pub(super) partial_snapshot: PartialSnapshotReports,
}

impl Snapshots {
    /// Marks a snapshot file as in transit after a start. This node may have been sending it, and a
    /// new leader may need the rest.
    pub fn new(cx: &Context, now: Time) -> Snapshots {
        let mut snapshots = Snapshots::default();
        if cx.raft.snapshots().latest().is_some_and(|latest| latest.data.in_memory().is_none()) {
            snapshots.mark_in_transit(cx, cx.raft.snapshots().last_complete, now);
        }
        snapshots
    }

    /// Returns whether the latest snapshot is unreadable, or is incomplete although a member needs
    /// it.
    pub fn needs_complete_snapshot(&self, cx: &Context) -> bool {
        self.needs_complete_snapshot || cx.raft.snapshots().is_unreadable()
    }

    /// Forgets which followers have waited for a snapshot. The flush reports them again.
    pub fn begin_flush(&mut self) {
        self.needs_complete_snapshot = false;
    }

    /// Stops all transfers of a snapshot that cannot be read, and releases its file. Returns
    /// whether this node needs a new snapshot from now on.
    pub fn on_unreadable_snapshot(&mut self, cx: &mut Context, id: SnapshotMeta) -> bool {
        self.in_transit.take_if(|sent| sent.id == id);
        let needs_snapshot = cx.raft.snapshots_mut().mark_unreadable(id);
        if let Some(leader) = cx.raft.leader_state_mut() {
            leader.abort_all_transfers(id);
        }
        self.recover_commit_index(cx);
        needs_snapshot
    }

    /// Records the last entry that the user's state machine had applied before this start.
    pub fn set_machine_index(&mut self, index: Index) {
        self.machine_index = index;
    }

    /// Stops this node if its state machine would skip `new_entry`, although this entry was
    /// appended after the start of this node.
    pub fn check_machine_index(&self, cx: &mut Context, new_entry: Index) {
        let applied = self.machine_index;
        if applied >= new_entry && cx.failure.is_none() {
            cx.fail(Failure::MachineAhead { applied, new_entry });
        }
    }

    /// Raises the commit index to the last entry that the state machine had applied before the node
    /// started. The log of a leader contains all committed entries (Raft §5.4).
    ///
    /// If the state machine stores its state itself, it can be ahead of the latest snapshot.
    /// Another member may need a snapshot before it can acknowledge any entry. If the latest one is
    /// incomplete or unreadable, the leader has to create another one. This is only possible when
    /// all entries that the state machine has applied are committed.
    fn recover_commit_index(&self, cx: &mut Context) {
        let is_unsendable =
            cx.raft.snapshots().latest().is_some() && cx.raft.snapshots().sendable().is_none();
        let applied = self.machine_index;
        // The state machine cannot have applied an entry of this term before the node started.
        if is_unsendable && cx.raft.leader_state().is_some_and(|it| applied < it.term_start()) {
            cx.raft.restore_commit_index(applied);
        }
    }
}

/// The follower.
impl Snapshots {
    /// Takes the next received part of a snapshot, if it has at least `min_bytes` or is the last
    /// one. The caller stores it, and then calls `on_part_stored`.
    pub fn take_snapshot_part(
        &mut self,
        cx: &mut Context,
        min_bytes: usize,
    ) -> Option<SnapshotPart> {
        let part = cx.raft.snapshots_mut().incoming.as_mut()?.take_part(min_bytes)?;
        self.set_unstored_bytes(cx, self.unstored_bytes + part.data.len());
        Some(part)
    }

    /// Records that a part of this length no longer waits for the disk.
    pub fn on_part_stored(&mut self, cx: &mut Context, bytes: usize) {
        self.set_unstored_bytes(cx, self.unstored_bytes - bytes);
    }

    fn set_unstored_bytes(&mut self, cx: &mut Context, bytes: usize) {
        self.unstored_bytes = bytes;
        cx.raft.environment_mut().accepts_chunks = bytes <= MAX_UNSTORED_BYTES.get();
    }
}

/// The source of a snapshot.
impl Snapshots {
    /// Returns whether this node is sending its latest snapshot, and this is a large one.
    pub fn is_sending_latest_snapshot(&self, cx: &Context) -> bool {
        let both = self.in_transit.as_ref().zip(cx.raft.snapshots().latest());
        both.is_some_and(|(sent, latest)| sent.id == latest.id)
    }

    /// Returns whether this node has a large snapshot, or fetches one for a follower.
    pub fn has_large_snapshot(&self, cx: &Context) -> bool {
        let fetches = !self.fetch_sources.is_empty();
        cx.raft.snapshots().last_complete.is_large() || self.in_transit.is_some() || fetches
    }

    /// Lets the voters keep the entries that this leader keeps, if its snapshots are large.
    pub fn complete_heartbeat(&self, cx: &Context, heartbeat: &mut Heartbeat) {
        if self.has_large_snapshot(cx) {
            heartbeat.keep_from = cx.raft.log().base_index().next();
        }
    }

    /// Returns the data of this snapshot if this node can send it, and records that it is in
    /// transit.
    pub fn mark_in_transit(
        &mut self,
        cx: &Context,
        id: SnapshotMeta,
        now: Time,
    ) -> Option<SnapshotData> {
        let latest = cx.raft.snapshots().sendable().map(|latest| (latest.id, &latest.data));
        let in_transit = self.in_transit.as_ref().map(|sent| (sent.id, &sent.data));
        let (_, data) = latest.into_iter().chain(in_transit).find(|(known, _)| *known == id)?;
        let data = data.clone();
        if id.is_large() {
            self.in_transit = Some(SnapshotInTransit { id, data: data.clone(), sent_at: now });
        }
        Some(data)
    }

    /// Releases the snapshot in transit if no chunk of it was sent recently.
    pub fn release_unused_snapshot(&mut self, now: Time) {
        self.in_transit.take_if(|sent| now.since(sent.sent_at) > IN_TRANSIT_US);
    }

    /// Answers a request of the current leader.
    pub fn on_fetch_chunk(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        m: FetchChunk,
        now: Time,
    ) -> Result<(), StepError> {
        let FetchChunk { term, seq, follower, id, offset, length } = m;
        if length == 0 || !is_valid_chunk(id, offset, length) {
            return Err(StepError::Malformed);
        }
        if cx.raft.follows(from, term) {
            let data = self.mark_in_transit(cx, id, now).map(|data| data.slice(offset, length));
            let data = data.unwrap_or_else(|| Bytes::new().into());
            let chunk = InstallSnapshot { term, seq, id, offset, data };
            cx.send(from, Message::FetchChunkReply(FetchChunkReply { follower, chunk }));
        }
        Ok(())
    }
}

/// The leader.
impl Snapshots {
    /// Checks the index of the state machine, and recovers the commit index from it.
    pub fn on_became_leader(&self, cx: &mut Context) {
        if let Some(term_start) = cx.raft.leader_state().map(Leader::term_start) {
            self.check_machine_index(cx, term_start);
        }
        self.recover_commit_index(cx);
    }

    pub fn on_stepped_down(&mut self) {
        (self.followers, self.fetch_sources, self.needs_complete_snapshot) = Default::default();
    }

    /// Allows another warning about a follower that has restarted.
    pub fn on_restart(&mut self, follower: NodeId) {
        self.followers.entry(follower).and_modify(|it| it.is_denied_snapshot = false);
    }

    /// Forgets the nodes that are not members any more.
    pub fn retain_members(&mut self, members: &Membership) {
        self.followers.retain(|node_id, _| members.is_member(*node_id));
    }

    /// Returns this leader and its record of a follower, if this node leads in `term`.
    fn follower_mut<'a>(
        &'a mut self,
        cx: &'a mut Context,
        node_id: NodeId,
        term: Term,
    ) -> Option<(&'a mut Leader, &'a mut FollowerRecord)> {
        Some((cx.leader_for(node_id, term)?, self.followers.entry(node_id).or_default()))
    }

    /// Records the part of a large snapshot that a follower reports in reply to a probe.
    pub fn record_partial_snapshot(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        m: &InstallSnapshotReply,
    ) {
        if let Some((leader, follower)) = self.follower_mut(cx, from, m.term)
            && leader.progress()[&from].is_probing()
            && m.id.is_large()
        {
            follower.partial_snapshot.add(PartialSnapshot { id: m.id, received: m.received });
        }
    }

    /// Forgets the reports of a follower that receives entries from the log. By the time it needs a
    /// snapshot, they would be out of date.
    pub fn forget_unneeded_reports(&mut self, cx: &mut Context, from: NodeId, term: Term) {
        let Some((leader, follower)) = self.follower_mut(cx, from, term) else { return };
        let progress = &leader.progress()[&from];
        if !progress.is_probing() && !progress.is_receiving_snapshot() {
            follower.partial_snapshot = PartialSnapshotReports::default();
        }
    }

    /// Starts a transfer to a follower. If the latest snapshot is incomplete or unreadable,
    /// requests a new one instead. The follower still needs it, because no other event of a flush
    /// changes the log or the role.
    pub fn on_snapshot_needed(&mut self, cx: &mut Context, node_id: NodeId, now: Time) {
        let differs = cx.machines().differs(node_id);
        let Some((leader, follower)) = self.follower_mut(cx, node_id, cx.raft.term()) else {
            return;
        };
        if differs {
            if !std::mem::replace(&mut follower.is_denied_snapshot, true) {
                cx.warn(format!(
                    "{} needs a snapshot, but gets none, because only one of the two nodes has a \
                     state machine. Start it with the same program as this node, and with an empty \
                     directory",
                    cx.name_of(node_id)
                ));
            }
            return;
        }
        let match_index = leader.progress()[&node_id].match_index();
        let partial = follower.partial_snapshot.take().filter(|it| it.id.index > match_index);
        if let Some(partial) = partial.filter(|partial| should_continue(cx, *partial)) {
            self.start_search(cx, node_id, partial, now);
            let sender = SnapshotSender::of(partial.id, SnapshotSource::Pending);
            cx.raft.send_snapshot(node_id, sender, now);
        } else if let Some(sender) = cx.raft.snapshots().sendable().map(SnapshotSender::new) {
            cx.raft.send_snapshot(node_id, sender, now);
        } else {
            self.needs_complete_snapshot = true;
        }
    }

    /// Starts to search for the snapshot of which a follower has a part.
    fn start_search(
        &mut self,
        cx: &Context,
        follower: NodeId,
        partial: PartialSnapshot,
        now: Time,
    ) {
        let rate = cx.config.raft.snapshot_bytes_per_second.unwrap_or(u64::MAX);
        let resend_us =
            partial.received.saturating_mul(1_000_000) / rate.clamp(1, ASSUMED_BYTES_PER_SECOND);
        let search = SourceSearch { started_at: now, resend_us, excluded: BTreeSet::new() };
        self.fetch_sources.insert(follower, FetchSource::Unknown(search));
    }

    /// Asks the members for the snapshots that have no source yet. Ends the searches that have
    /// failed, and the transfers whose source has left. Called with each regular heartbeat.
    pub fn search_sources(&mut self, cx: &mut Context, now: Time) {
        let Some(leader) = cx.raft.leader_state() else {
            return;
        };
        // An interrupted transfer of a fetched snapshot is not resumed. It starts with a new
        // search.
        self.fetch_sources.retain(|follower, _| fetched_snapshot(leader, *follower).is_some());
        for (follower, source) in self.fetch_sources.clone() {
            match source {
                FetchSource::Unknown(search) => search_source(cx, follower, &search, now),
                FetchSource::Member(source) => abort_if_source_left(cx, follower, source),
            }
        }
    }

    /// Keeps the snapshots of slow transfers in transit, because their next chunks may not be sent
    /// for many seconds. Called with each regular heartbeat.
    pub fn renew_slow_transfers(&mut self, cx: &mut Context, now: Time) {
        let Some(leader) = cx.raft.leader_state() else { return };
        let slow_before = Time(now.0.saturating_sub(SLOW_AFTER_US));
        let slow = leader.progress().iter().filter(|(_, it)| it.queue.may_contain(slow_before));
        let transfers = slow.filter_map(|(follower, it)| Some((*follower, it.sender()?.id())));
        for (follower, id) in Vec::from_iter(transfers) {
            match self.fetch_sources.get(&follower) {
                Some(&FetchSource::Member(source)) => ask_for_snapshot(cx, source, follower, id),
                Some(FetchSource::Unknown(_)) => {}
                None => _ = self.mark_in_transit(cx, id, now),
            }
        }
    }

    /// Requests a chunk from the source of its snapshot.
    pub fn fetch_chunk(&self, cx: &mut Context, chunk: ChunkRequest) {
        let source = self.fetch_sources.get(&chunk.follower);
        let Some(&FetchSource::Member(source)) = source else { panic!("{chunk:?} has no source") };
        request_chunk(cx, source, chunk);
    }

    /// Handles the reply to a search, or passes a chunk of the source on to the follower.
    pub fn on_fetch_chunk_reply(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        m: FetchChunkReply,
    ) -> Result<(), StepError> {
        let FetchChunkReply { follower, chunk } = m;
        let (id, length) = (chunk.id, chunk.data.length());
        if !is_valid_chunk(id, chunk.offset, length) || from == follower {
            return Err(StepError::Malformed);
        }
        let (is_current, is_committed) =
            (chunk.term == cx.raft.term(), id.index <= cx.raft.commit_index());
        let leader = cx.raft.leader_state_mut().filter(|_| is_current);
        let Some(leader) = leader else { return Ok(()) };
        if chunk.seq > leader.seq() {
            return Err(StepError::Malformed);
        }
        let is_expected = is_committed
            && leader.progress().contains_key(&from)
            && fetched_snapshot(leader, follower) == Some(id);
        match self.fetch_sources.get_mut(&follower).filter(|_| is_expected) {
            Some(FetchSource::Unknown(search)) if length == 0 => {
                search.excluded.insert(from);
            }
            Some(source @ FetchSource::Unknown(_)) => {
                *source = FetchSource::Member(from);
                leader.start_pending_transfer(follower);
                let (follower, from) = (cx.name_of(follower), cx.name_of(from));
                cx.trace_step(|| {
                    format!("sends {follower} the rest of the snapshot at {} of {from}", id.index)
                });
            }
            Some(FetchSource::Member(source)) if *source == from && chunk.seq != SEARCH_SEQ => {
                if length == 0 {
                    leader.abort_transfer(follower, id);
                } else {
                    cx.send(follower, RaftMessage::InstallSnapshot(chunk).into());
                }
            }
            Some(FetchSource::Member(_)) | None => {}
        }
        Ok(())
    }
}

/// Checks a snapshot that was received and decoded.
pub fn check_received(cx: &Context, snapshot: &Snapshot) -> Result<(), InputError> {
    if cx.failure.is_some() {
        return Err(InputError::Failed);
    }
    if Some(snapshot.members.cluster) != cx.raft.hard_state().cluster {
        return Err(InputError::ForeignCluster);
    }
    if !snapshot.is_complete {
        return Err(StepError::Malformed.into());
    }
    Ok(())
}

/// Returns the report to send before this reply, if the reply is a rejection and this node has a
/// part of a large snapshot.
pub fn partial_snapshot_report(
    cx: &Context,
    reply: &AppendEntriesReply,
) -> Option<InstallSnapshotReply> {
    let incoming = cx.raft.snapshots().incoming.as_ref()?;
    let (id, received) = (incoming.id(), incoming.received());
    let is_rejection = matches!(reply.outcome, AppendOutcome::Mismatch { .. });
    let report = InstallSnapshotReply { term: reply.term, seq: reply.seq, id, received };
    (is_rejection && id.is_large() && received > 0).then_some(report)
}

/// Returns whether to send the rest of another leader's snapshot. The log must contain its last
/// entry, and the rest must be shorter than this leader's snapshot.
fn should_continue(cx: &Context, PartialSnapshot { id, received }: PartialSnapshot) -> bool {
    let own = cx.raft.snapshots().sendable().map(|own| own.id);
    let is_own_better = own.is_some_and(|own| own == id || own.length <= id.length - received);
    !is_own_better && cx.raft.log().term_at(id.index) == Some(id.term)
}

/// Aborts a transfer if its source was removed or replaced. The requests would not be answered.
fn abort_if_source_left(cx: &mut Context, follower: NodeId, source: NodeId) {
    if let Some(leader) = cx.raft.leader_state_mut()
        && !leader.progress().contains_key(&source)
        && let Some(id) = fetched_snapshot(leader, follower)
    {
        leader.abort_transfer(follower, id);
    }
}

fn search_source(cx: &mut Context, follower: NodeId, search: &SourceSearch, now: Time) {
    let Some((leader, members)) = cx.raft.leader_state().zip(cx.members()) else { return };
    let Some(id) = fetched_snapshot(leader, follower) else { return };
    // The source was a leader, so it is a voter.
    let is_candidate = |node: &NodeId| {
        *node != follower && members.is_voter(*node) && !search.excluded.contains(node)
    };
    let candidates: Vec<NodeId> = leader.progress().keys().copied().filter(is_candidate).collect();
    let max_us = match cx.raft.can_commit(now) {
        true => MAX_SEARCH_US,
        false => MAX_URGENT_SEARCH_US,
    };
    // This is enough time for the reply of a member that is running.
    let reply_us = cx.raft.contact_timeout_us();
    let has_expired = now.since(search.started_at) >= search.resend_us.max(reply_us).min(max_us);
    if candidates.is_empty() || has_expired {
        cx.trace_step(|| format!("finds no member with the snapshot at {}", id.index));
        if let Some(leader) = cx.raft.leader_state_mut() {
            leader.abort_transfer(follower, id);
        }
    } else if id.index <= cx.raft.commit_index() {
        for member in candidates {
            ask_for_snapshot(cx, member, follower, id);
        }
    }
}

/// Requests the first byte of a snapshot. If the member has it, it keeps the snapshot in transit.
fn ask_for_snapshot(cx: &mut Context, member: NodeId, follower: NodeId, id: SnapshotMeta) {
    let first_byte = ChunkRequest { follower, seq: SEARCH_SEQ, id, offset: 0, length: 1 };
    request_chunk(cx, member, first_byte);
}

fn request_chunk(cx: &mut Context, member: NodeId, chunk: ChunkRequest) {
    let ChunkRequest { follower, seq, id, offset, length } = chunk;
    assert!(cx.raft.leads(), "only a leader requests {chunk:?}");
    assert!(id.index <= cx.raft.commit_index(), "requests {id:?}, which is not committed");
    let request = FetchChunk { term: cx.raft.term(), seq, follower, id, offset, length };
    cx.send(member, Message::FetchChunk(request));
}

/// Returns the state that a restart would find if all writes were complete.
pub fn into_saved(cx: Context) -> PersistedState {
    let term_start = cx.raft.leader_state().map(|leader| leader.term_start());
    let mut saved = cx.raft.into_saved();
    // This leader has neither sent nor applied the entries of its term. With them, a log in
    // memory would grow with each start, until it reaches the index of the state machine.
    if let Some(Failure::MachineAhead { new_entry, .. }) = cx.failure
        && term_start == Some(new_entry)
    {
        saved.log.truncate_from(new_entry);
    }
    saved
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

/// The part of a snapshot that a follower has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct PartialSnapshot {
    pub id: SnapshotMeta,
    /// The follower has all bytes below this offset.
    pub received: u64,
}

/// Remembers which part of a snapshot a follower has reported, and how often.
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub struct PartialSnapshotReports {
    /// The last report, until the leader has considered it.
    new: Option<PartialSnapshot>,
    /// The longest part that the leader has considered, and the attempts since it has grown.
    longest: Option<(PartialSnapshot, u32)>,
}

impl PartialSnapshotReports {
    pub fn add(&mut self, partial: PartialSnapshot) {
        self.new = Some(partial);
    }

    /// Takes the last report. Returns `None` if several transfers have added nothing to this part.
    pub fn take(&mut self) -> Option<PartialSnapshot> {
        let new = self.new.take()?;
        let same = self.longest.filter(|(old, _)| old.id == new.id && old.received >= new.received);
        let (longest, attempts) = same.unwrap_or((new, 0));
        self.longest = Some((longest, attempts.saturating_add(1)));
        (attempts < MAX_FETCH_ATTEMPTS).then_some(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attempts_without_progress_count_for_a_partial_snapshot() {
        let mut reports = PartialSnapshotReports::default();
        for (length, received) in [(1_000, 100), (1_000, 200), (2_000, 200)] {
            for attempt in 0..=MAX_FETCH_ATTEMPTS {
                reports.add(PartialSnapshot {
                    id: SnapshotMeta { length, ..SnapshotMeta::default() },
                    received,
                });
                assert_eq!(reports.take().is_some(), attempt < MAX_FETCH_ATTEMPTS);
            }
        }
    }
}
