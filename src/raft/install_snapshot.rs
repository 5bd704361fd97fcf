//! Log compaction and snapshot installation (Raft §7, Figure 13).
//!
//! A node compacts its log after it has written a snapshot. If a follower needs an entry that the
//! leader has compacted, the leader sends its snapshot instead. If commits wait for a voter that is
//! far behind, the leader compacts its log early, so that this voter gets a snapshot.
//!
//! Differences from Figure 13:
//!
//! - Each chunk states which snapshot it belongs to, so a transfer can be resumed after a loss, or
//!   with another leader (`fetch_snapshot`).
//! - A follower acknowledges a snapshot in the same way as entries, when it is durable.

use crate::ids::{Index, NodeId, Time};
use crate::limit::Limit;

use super::Raft;
use super::event::RaftEvent;
use super::log::Log;
use super::membership_history::MembershipHistory;
use super::message::{InstallSnapshot, InstallSnapshotReply, RaftMessage};
use super::snapshot::{MAX_SNAPSHOT_BYTES, Snapshot, SnapshotMeta};
use super::snapshot_transfer::SnapshotSender;
use super::step_error::StepError;
use super::trace::{RaftTrace, TraceLevel};
use super::types::LogEntry;
use super::unapplied::Unapplied;

/// Maximum size of the entries that a node keeps for followers that are slightly behind, although a
/// snapshot covers these entries.
const MAX_TAIL_BYTES: Limit<usize> = Limit::new(16 * 1024 * 1024, 0..=5_000);
/// The node keeps this many times more entries if its latest snapshot is incomplete. For a follower
/// that needs a compacted entry, it would have to create a complete snapshot, which may be large.
const LONG_TAIL_FACTOR: u64 = 16;
/// Maximum size of the entries that are kept for members that are catching up. The limit is
/// higher if the last complete snapshot was larger.
const MAX_CATCH_UP_BYTES: Limit<usize> = Limit::new(64 * 1024 * 1024, 1_000..=100_000);
/// The leader stops keeping entries for a member that has been silent for this many times the
/// longest election timeout.
const CATCH_UP_TIMEOUTS: Limit<u64> = Limit::new(10, 1..=3);
/// Minimum time for which the leader keeps entries for a silent member that was receiving a
/// snapshot, in microseconds. Otherwise the member would need a newer snapshot after a restart, and
/// receive it from the beginning.
const MIN_TRANSFER_PAUSE_US: Limit<u64> = Limit::new(60_000_000, 0..=2_000_000);
/// Maximum length of a snapshot that is sent early. The limit also bounds the part of the log that
/// `early_base` scans.
const MAX_EARLY_SNAPSHOT_BYTES: u64 = 64 * 1024 * 1024;
/// An early snapshot must save a voter at least this number of bytes.
const MIN_SAVED_BYTES: Limit<usize> = Limit::new(1024 * 1024, 0..=1_000);
/// A follower accepts no further chunks while it has to store more than this number of bytes.
const MAX_UNSTORED_BYTES: Limit<usize> = Limit::new(32 * 1024 * 1024, 0..=2_000);
/// The highest index at which a snapshot may end.
const MAX_INDEX: Index = Index(u64::MAX / 2);

impl Raft {
    /// Removes the entries that the snapshot covers. Keeps the last ones, and those that a member
    /// needs to catch up. Otherwise a member might never catch up, because the log is trimmed
    /// during the transfer of each snapshot. The exception is a slow voter for which commits wait
    /// (`early_base`).
    pub(super) fn trim(&mut self, now: Time) {
        let Some(snapshot) = self.snapshots.latest() else { return };
        let index = snapshot.id.index;
        let tail_entries = match snapshot.is_complete {
            true => self.config.tail_entries,
            false => self.config.tail_entries.saturating_mul(LONG_TAIL_FACTOR),
        };
        let tail = Index(index.0.saturating_sub(tail_entries));
        let tail = self.index_within_bytes(index, MAX_TAIL_BYTES.get(), tail);
        // The transfer of a large snapshot takes longer, so more entries must be kept.
        let snapshot_length = usize::try_from(self.largest_snapshot().length);
        let limit = MAX_CATCH_UP_BYTES.get().max(snapshot_length.unwrap_or(usize::MAX));
        let max_silence_us = self.catch_up_silence_us();
        let max_pause_us = max_silence_us.max(MIN_TRANSFER_PAUSE_US.get());
        let leader = self.role.as_leader();
        // A new leader keeps the entries that its predecessor kept, until its followers have had
        // time to report what they need.
        if leader.is_some_and(|leader| now.since(leader.silence_counts_from) > max_silence_us) {
            self.snapshots.keep_after = None;
        }
        let needed =
            leader.and_then(|leader| leader.oldest_index_needed(max_silence_us, max_pause_us, now));
        let needed = needed.into_iter().chain(self.snapshots.keep_after).min();
        let needed = self.index_within_bytes(index, limit, needed.unwrap_or(Index(u64::MAX)));
        let old_base = self.log.base_index();
        let slow_voter_needs = self.index_needed_by_slow_voter(now);
        let early_base = slow_voter_needs.and_then(|it| self.early_base(index, it));
        self.log.compact_to(match early_base {
            Some(early_base) => tail.min(needed).max(early_base),
            // The backlog limit bounds the log while commits wait, so no voter loses its entries.
            None => tail.min(needed).min(slow_voter_needs.unwrap_or(index)),
        });
        let base = self.log.base_index();
        assert!(base <= index, "compacts up to {base}, but the snapshot ends at {index}");
        let Some(leader) = self.role.as_leader_mut() else { return };
        leader.wants_early_snapshot = false;
        let is_too_slow = leader.progress.iter().any(|(member, progress)| {
            progress.awaits_snapshot_in(old_base..base) && leader.is_in_contact(*member, now)
        });
        leader.progress.values_mut().for_each(|progress| progress.on_compacted(base));
        if early_base.is_some() {
            self.warn(
                "commits wait while a voter is far behind, so it gets a snapshot instead of the \
                 missing entries; check the other voters, and the network of this one"
                    .to_string(),
            );
        } else if is_too_slow {
            self.warn(
                "the transfer of a snapshot starts over, because the log grows faster than the \
                 member receives it; check snapshot_bytes_per_second, and the member's network and \
                 disk"
                    .to_string(),
            );
        }
    }

    /// Returns for how long the leader keeps entries for a silent member, in microseconds.
    fn catch_up_silence_us(&self) -> u64 {
        self.config.election_timeout_us.1 * CATCH_UP_TIMEOUTS.get()
    }

    /// Asks for a new snapshot if commits wait while a voter is far behind. `trim` then removes
    /// entries that this voter lacks. Called at each heartbeat.
    pub(super) fn check_slow_voters(&mut self, now: Time) {
        let Some(leader) = self.role.as_leader_mut() else { return };
        leader.commit_wait.on_heartbeat(self.commit_index, self.log.last_index());
        // While commits wait, the check may scan many entries. It runs once per election timeout.
        let interval = self.config.election_timeout_us.1.div_ceil(self.config.heartbeat_us);
        if leader.commit_wait.heartbeats(self.commit_index) % interval != 0 {
            return;
        }
        let applied = self.unapplied.last_applied();
        let needed = self.index_needed_by_slow_voter(now);
        let wants_early_snapshot = needed.and_then(|it| self.early_base(applied, it)).is_some();
        if let Some(leader) = self.role.as_leader_mut() {
            leader.wants_early_snapshot = wants_early_snapshot;
        }
        if wants_early_snapshot && self.snapshots.latest_index() == applied {
            self.trim(now);
        }
    }

    /// Returns the index after which the slowest voter in contact needs entries. Returns `None`
    /// until commits have waited for `catch_up_silence_us`.
    ///
    /// A voter does not call `on_commit` for the entries that it skips. So the other voters first
    /// get some time to return, and a voter with a fast link gets this time to catch up.
    fn index_needed_by_slow_voter(&self, now: Time) -> Option<Index> {
        let (leader, members) = self.role.as_leader().zip(self.members())?;
        let min_heartbeats = self.catch_up_silence_us() / self.config.heartbeat_us;
        if leader.commit_wait.heartbeats(self.commit_index) < min_heartbeats {
            return None;
        }
        let needed_after = |voter: NodeId| {
            let needed = leader.progress.get(&voter)?.needed_after()?;
            // A voter that needs compacted entries gets the latest snapshot anyway.
            let is_compacted = needed < self.log.base_index();
            Some(if is_compacted { self.snapshots.latest_index() } else { needed })
        };
        let voters = members.voters().filter_map(|voter| voter.node_id);
        voters.filter(|voter| leader.is_in_contact(*voter, now)).filter_map(needed_after).min()
    }

    /// Returns the index up to which to compact the log, so that a voter gets the snapshot at
    /// `index` instead of the entries after `needed`. Returns `None` unless the entries are much
    /// larger in total. The length of the latest snapshot estimates that of a new one.
    fn early_base(&self, index: Index, needed: Index) -> Option<Index> {
        let length = match self.snapshots.latest() {
            Some(_) => self.snapshots.sendable()?.id.length,
            None => 0,
        };
        // The rate limit applies only to snapshots, so it can make the entries the faster way.
        let rate = self.config.snapshot_bytes_per_second.unwrap_or(u64::MAX);
        let allowed_bytes = rate.saturating_mul(self.catch_up_silence_us()) / 1_000_000;
        if length > allowed_bytes.min(MAX_EARLY_SNAPSHOT_BYTES) {
            return None;
        }
        let base =
            self.index_within_bytes(index, 2 * length as usize + MIN_SAVED_BYTES.get(), needed);
        (base > needed).then_some(base)
    }

    /// Returns the last complete snapshot, or a longer one that this node sends as a leader.
    pub(super) fn largest_snapshot(&self) -> SnapshotMeta {
        let followers = self.role.as_leader().into_iter().flat_map(|it| it.progress.values());
        let sent = followers.filter_map(|progress| Some(progress.sender()?.id()));
        sent.fold(self.snapshots.last_complete, |a, b| if b.length > a.length { b } else { a })
    }

    /// Returns the lowest index, but at least `least`, such that the entries after it up to `index`
    /// have at most `limit` bytes.
    fn index_within_bytes(&self, index: Index, limit: usize, least: Index) -> Index {
        let mut bytes = 0;
        let mut reached = index.max(least);
        while reached > least
            && let Some(entry) = self.log.entry(reached)
        {
            bytes += entry.size_bytes();
            if bytes > limit {
                break;
            }
            reached = reached.previous();
        }
        reached
    }

    /// Sends all chunks that the windows and the rate limit allow. All members share this limit.
    /// Voters come first, because commits may wait for them.
    pub(super) fn send_chunks(&mut self, now: Time) {
        let Some((leader, members)) = self.role.as_leader().zip(self.members()) else { return };
        let has_room = leader.progress.iter().filter(|(_, progress)| progress.may_send_chunk());
        let mut receivers: Vec<NodeId> = has_room.map(|(member, _)| *member).collect();
        receivers.sort_by_key(|member| !members.is_voter(*member));
        for member in receivers {
            while self.send_chunk(member, now) {}
        }
    }

    /// Sends one chunk of the snapshot if the member's window allows it. Returns whether it did.
    fn send_chunk(&mut self, member: NodeId, now: Time) -> bool {
        let Some(&max_bytes) = self.environment.append_bytes.get(&member) else { return false };
        let Some(leader) = self.role.as_leader_mut() else { return false };
        let next = leader.next_chunk(member, self.hard_state.term, max_bytes, now);
        let Some((to, message)) = next else { return false };
        if let RaftMessage::InstallSnapshot(chunk) = &message {
            self.snapshots.mark_in_transit(chunk.id, now);
            self.trace_step(|| {
                let (start, index) = (chunk.offset, chunk.id.index);
                let end = start + chunk.data.length();
                format!("sends {member} bytes {start} to {end} of the snapshot at {index}")
            });
        }
        self.send(to, message)
    }

    /// Starts to send a snapshot to a member that needs compacted entries, or continues an
    /// interrupted transfer. If the latest snapshot is incomplete or unreadable, waits for a new
    /// one.
    pub(super) fn begin_snapshot(&mut self, member: NodeId, now: Time) {
        let Some(progress) = self.progress_mut(member) else { return };
        if progress.resume_snapshot() {
            return;
        }
        let partial = progress.take_partial_snapshot();
        let continued = partial.and_then(|partial| self.continued_transfer(partial, now));
        let sender = continued.or_else(|| self.snapshots.sendable().map(SnapshotSender::new));
        let Some(leader) = self.role.as_leader_mut() else { return };
        let Some((sender, progress)) = sender.zip(leader.progress.get_mut(&member)) else {
            leader.needs_complete_snapshot = true;
            return;
        };
        let index = sender.id().index;
        progress.become_snapshot(sender);
        self.trace_step(|| {
            format!("sends {member} the snapshot at {index}, because it needs compacted entries")
        });
    }

    pub(super) fn on_install_snapshot(
        &mut self,
        from: NodeId,
        m: InstallSnapshot,
        now: Time,
    ) -> Result<(), StepError> {
        check_chunk(&m)?;
        let InstallSnapshot { term, seq, id, offset, data } = m;
        let Some(data) = data.in_memory() else { return Err(StepError::Malformed) };
        if !self.observe_leader(from, term, seq, now)? {
            let reply =
                InstallSnapshotReply { term: self.hard_state.term, seq: 0, id, received: 0 };
            self.send(from, RaftMessage::InstallSnapshotReply(reply));
            return Ok(());
        }
        // A committed entry is also in the leader's log (Raft §5.4), and so are all entries before
        // it (Raft §5.3). So if this node has committed the last entry of the snapshot, it needs no
        // other entry from it.
        let here = self.log.term_at(id.index);
        if id.index <= self.commit_index && here.is_some_and(|term| term != id.term) {
            return Err(self.report_contradiction(id.index, from));
        }
        if let Some(follower) = self.role.as_follower_mut() {
            follower.on_message(seq);
        }
        if self.holds(id) {
            self.verify_up_to(id.index);
            return Ok(());
        }
        // While the disk of this node is stalled, the leader may send several snapshots. Each would
        // stay in memory until it is written.
        if self.log.base_index() > self.writes.durable() {
            self.trace_step(|| "accepts no snapshot until the last one is written".to_string());
            return Ok(());
        }
        if self.environment.unstored_bytes > MAX_UNSTORED_BYTES.get() {
            return Err(StepError::Full);
        }
        // The message numbers start again with each term.
        let Some(received) = self.snapshots.receive(id, (term, seq), offset, data.clone())? else {
            return Ok(());
        };
        let reply = InstallSnapshotReply { term, seq, id, received };
        self.send(from, RaftMessage::InstallSnapshotReply(reply));
        Ok(())
    }

    /// Returns whether the log contains, or once contained, all entries that the snapshot covers.
    pub(super) fn holds(&self, id: SnapshotMeta) -> bool {
        id.index <= self.commit_index || self.log.term_at(id.index) == Some(id.term)
    }

    /// Marks the log as verified and committed up to `index`, where a snapshot of the leader ends.
    /// All leaders have these entries (Raft §5.4).
    pub(super) fn verify_up_to(&mut self, index: Index) {
        if let Some(follower) = self.role.as_follower_mut() {
            follower.on_verified(index);
            self.follow_commit(index);
        }
    }

    /// Replaces the log by a snapshot of the leader that covers entries which the log lacks.
    pub(super) fn replace_log(&mut self, snapshot: Snapshot) {
        let (index, term) = (snapshot.id.index, snapshot.id.term);
        assert!(
            index > self.commit_index,
            "a snapshot at {index} replaces the log, but the commit index is {}",
            self.commit_index
        );
        self.abandon_candidacy("lacks committed entries");
        let dropped = self.commit_index.next();
        self.emit(RaftEvent::Truncated(dropped));
        self.writes.installed(self.commit_index);
        // The entry at this index is missing or conflicts with the snapshot. So none of the entries
        // after it belongs to the leader's log.
        self.log = Log::with_base(index, term);
        self.unapplied = Unapplied::new(&self.log, index);
        self.commit_index = index;
        self.snapshots.drop_committed(index);
        let before = self.membership.current().cloned();
        self.membership = MembershipHistory::of(Some(&snapshot), &self.log);
        self.snapshots.set_latest(snapshot);
        if let Some(follower) = self.role.as_follower_mut() {
            follower.on_installed(index);
        }
        assert!(self.role.is_follower(), "only a follower installs a snapshot");
        assert!(self.writes.durable() < index, "the snapshot at {index} is durable too early");
        self.trace(TraceLevel::Changes, || RaftTrace::Installed(index));
        self.emit(RaftEvent::SnapshotInstalled);
        self.on_membership_changed(before);
    }

    pub(super) fn on_install_snapshot_reply(
        &mut self,
        from: NodeId,
        m: InstallSnapshotReply,
        now: Time,
    ) -> Result<(), StepError> {
        if m.received > m.id.length {
            return Err(StepError::Malformed);
        }
        if let Some(progress) = self.record_reply(from, m.term, m.seq, now)? {
            progress.on_received(m.seq, m.id, m.received, now);
            self.confirm_reads();
        }
        Ok(())
    }

    /// Skips the entries of an append that a snapshot already covers: they are committed and cannot
    /// change. Returns the remaining part of the append.
    pub(super) fn skip_compacted(
        &mut self,
        from: NodeId,
        prev_log_index: Index,
        entries: Vec<LogEntry>,
    ) -> Result<(Index, Vec<LogEntry>), StepError> {
        let base = self.log.base_index();
        let Some(count) = base.0.checked_sub(prev_log_index.0).filter(|count| *count > 0) else {
            return Ok((prev_log_index, entries));
        };
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let at_base = entries.get(count - 1).map(|entry| entry.term);
        if at_base.is_some_and(|term| term != self.log.base_term()) {
            return Err(self.report_contradiction(base, from));
        }
        let left = entries.into_iter().skip(count).collect();
        Ok((base, left))
    }
}

/// Checks that a chunk contains data and lies within its snapshot. The snapshot must not be too
/// large, its term must not be above the leader's, and enough indexes must be left after it.
fn check_chunk(m: &InstallSnapshot) -> Result<(), StepError> {
    let end = m.offset.checked_add(m.data.length());
    let fits = m.data.length() > 0 && end.is_some_and(|end| end <= m.id.length);
    let in_range = m.id.term <= m.term && (Index(1)..=MAX_INDEX).contains(&m.id.index);
    if fits && in_range && m.id.length <= MAX_SNAPSHOT_BYTES {
        Ok(())
    } else {
        Err(StepError::Malformed)
    }
}
