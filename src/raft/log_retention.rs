//! Decides how many entries a node keeps although its snapshot covers them.
//!
//! Raft §7 discards all of them. Under load, a member might then never catch up: when it has
//! received a snapshot, the next entries are compacted again. So a node keeps:
//!
//! | entries | for | limit |
//! |---|---|---|
//! | the last ones | followers that are slightly behind | `MAX_TAIL_BYTES` |
//! | as a leader, all that a member needs | members that are catching up | `MAX_CATCH_UP_BYTES` |
//! | as a voter, all that its leader keeps | the same members, if this node is elected | the same |
//!
//! The second limit rises to the length of the snapshot, and the last row applies only to large
//! snapshots. If commits wait for a voter that is far behind, the next section overrides them.
//!
//! A transfer starts over if the entries after its snapshot are removed. If the state machine has
//! its own storage, a new leader may know no snapshot length, so its limit does not rise.
//!
//! # Slow voters
//!
//! A voter that is far behind gets a snapshot early if commits wait for it.
//!
//! The missing entries can be much larger than the state. The leader then asks the engine for a new
//! snapshot, and compacts entries that the voter lacks, so that the voter gets this snapshot.
//! Commits then resume after the wait in `index_needed_by_slow_voter` and one transfer. A new
//! command also waits for those that the leader has accepted before it, which can total 40 MiB.
//!
//! The voter gets the entries instead in these cases:
//!
//! - The snapshot is too large, or its rate limit makes it too slow (`early_base`).
//! - The state machine has its own storage, so the size of a complete snapshot is unknown.
//! - The leader has restarted during the wait, so it does not know which entries after its snapshot
//!   are committed.

use crate::raft::progress::Progress;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::limit::Limit;
use crate::types::snapshot::Snapshot;

use super::Raft;
use super::event::{RaftTrace, TraceLevel};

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

impl Raft {
    /// Trims the log after a start. A crash may have come between the last snapshot and the
    /// compaction that follows it.
    pub(super) fn trim_recovered_log(&mut self, now: Time) {
        // Until the first heartbeat, it is unknown which entries the leader keeps.
        if self.snapshots.last_complete.is_large() && self.is_voter() {
            self.leader_keeps_after = Some(self.log().base_index());
        }
        self.trim_log(now);
    }

    /// Keeps the entries from `index` on, as the leader does, and removes earlier ones that a
    /// snapshot covers. Learners need not keep any, because they do not become the leader.
    pub(super) fn keep_entries_from(&mut self, index: Index, now: Time) {
        let is_needed = index > Index(0) && self.is_voter();
        let needed_after = is_needed.then(|| index.previous());
        if self.leader_keeps_after != needed_after {
            self.leader_keeps_after = needed_after;
            self.trim_log(now);
        }
    }

    /// Removes the entries that the latest snapshot covers, except those that the table above
    /// keeps.
    pub(super) fn trim_log(&mut self, now: Time) {
        let Some(snapshot) = self.snapshots().latest() else { return };
        let (index, tail_base) = (snapshot.id.index, self.tail_base(snapshot));
        self.forget_entries_of_previous_leader(now);
        let usual_base = tail_base.min(self.catch_up_base(index, now));
        let slow_voter_needs = self.index_needed_by_slow_voter(now);
        let early_base = slow_voter_needs.and_then(|needed| self.early_base(index, needed));
        let base = match early_base {
            Some(early_base) => usual_base.max(early_base),
            // The backlog limit bounds the log while commits wait, so no voter loses its entries.
            None => usual_base.min(slow_voter_needs.unwrap_or(index)),
        };
        if early_base.is_some() {
            let text = "commits wait while a voter is far behind, so it gets a snapshot instead of the \
                 missing entries; check the other voters, and the network of this one";
            self.trace(TraceLevel::Changes, || RaftTrace::Warning(text));
        } else if self.would_abort_transfer(base, now) {
            let text = "the transfer of a snapshot starts over, because the log grows faster than the \
                 member receives it; check snapshot_bytes_per_second, and the member's network and \
                 disk";
            self.trace(TraceLevel::Changes, || RaftTrace::Warning(text));
        }
        self.compact_to(base);
        if let Some(leader) = self.role.as_leader_mut() {
            leader.slow_voters.wants_snapshot = false;
        }
    }

    /// Stops keeping the entries that the previous leader kept, once the followers have had time
    /// to report what they need.
    fn forget_entries_of_previous_leader(&mut self, now: Time) {
        let since = self.role.as_leader().map(|leader| leader.quorum_check.silence_counts_from());
        if since.is_some_and(|since| now.since(since) > self.catch_up_silence_us()) {
            self.leader_keeps_after = None;
        }
    }

    /// Returns the index after which to keep the log for followers that are slightly behind.
    fn tail_base(&self, snapshot: &Snapshot) -> Index {
        let entries = match snapshot.is_complete {
            true => self.config.tail_entries,
            false => self.config.tail_entries.saturating_mul(LONG_TAIL_FACTOR),
        };
        let index = snapshot.id.index;
        let within_bytes = self.log().index_within_bytes(index, MAX_TAIL_BYTES.get());
        within_bytes.max(Index(index.0.saturating_sub(entries)))
    }

    /// Returns the index after which to keep the log for members that are catching up. The latest
    /// snapshot ends at `index`.
    fn catch_up_base(&self, index: Index, now: Time) -> Index {
        let is_in_contact = |progress: &&Progress| {
            let min_us =
                if progress.is_receiving_snapshot() { MIN_TRANSFER_PAUSE_US.get() } else { 0 };
            now.since(progress.contact_at) <= self.catch_up_silence_us().max(min_us)
        };
        let followers = self.leader_state().into_iter().flat_map(|it| it.progress().values());
        let needed = followers.clone().filter(is_in_contact).filter_map(Progress::needed_after);
        let needed = needed.chain(self.leader_keeps_after).min().unwrap_or(index);
        // The transfer of a large snapshot takes longer, so more entries must be kept.
        let sent = followers.filter_map(|progress| Some(progress.sender()?.id().length));
        let longest = sent.fold(self.snapshots.last_complete.length, u64::max);
        let snapshot_length = usize::try_from(longest).unwrap_or(usize::MAX);
        let max_bytes = MAX_CATCH_UP_BYTES.get().max(snapshot_length);
        self.log().index_within_bytes(index, max_bytes).max(needed)
    }

    /// Returns whether a member in contact would need a newer snapshot after a compaction up to
    /// `base`.
    fn would_abort_transfer(&self, base: Index, now: Time) -> bool {
        let Some(leader) = self.leader_state() else { return false };
        leader.progress().iter().any(|(member, progress)| {
            progress.awaits_snapshot_in(self.log().base_index()..base)
                && self.is_in_contact(*member, now)
        })
    }

    /// Returns for how long the leader keeps entries for a silent member, in microseconds.
    fn catch_up_silence_us(&self) -> u64 {
        self.config.election_timeout_us.1 * CATCH_UP_TIMEOUTS.get()
    }

    /// Removes the entries up to `index` (Raft §7). The latest snapshot must cover them.
    fn compact_to(&mut self, index: Index) {
        let covered = self.snapshots.latest_index();
        assert!(index <= covered, "compacts up to {index}, but the snapshot ends at {covered}");
        self.log.compact_to(index);
        let base = self.log.base_index();
        if let Some(leader) = self.role.as_leader_mut() {
            leader.progress.values_mut().for_each(|progress| progress.on_compacted(base));
        }
    }
}

/// Slow voters.
impl Raft {
    /// Returns whether commits wait for a voter that would catch up much sooner with a new
    /// snapshot.
    pub fn wants_early_snapshot(&self) -> bool {
        self.role.as_leader().is_some_and(|leader| leader.slow_voters.wants_snapshot)
    }

    /// Asks for a new snapshot if commits wait while a voter is far behind. `trim_log` then removes
    /// entries that this voter lacks. Called at each heartbeat.
    pub(super) fn check_slow_voters(&mut self, now: Time) {
        let (commit_index, last_index) = (self.commit_index(), self.log().last_index());
        let Some(leader) = self.role.as_leader_mut() else { return };
        let commit_wait = &mut leader.slow_voters.commit_wait;
        commit_wait.on_heartbeat(commit_index, last_index);
        // While commits wait, the check may scan many entries. It runs once per election timeout.
        let config = &self.config;
        let interval = config.election_timeout_us.1.div_ceil(config.heartbeat_us);
        if !commit_wait.heartbeats(commit_index).is_multiple_of(interval) {
            return;
        }
        let applied = self.last_applied();
        let needed = self.index_needed_by_slow_voter(now);
        let wants_snapshot = needed.and_then(|needed| self.early_base(applied, needed)).is_some();
        if let Some(leader) = self.role.as_leader_mut() {
            leader.slow_voters.wants_snapshot = wants_snapshot;
        }
        if wants_snapshot && self.snapshots().latest_index() == applied {
            self.trim_log(now);
        }
    }

    /// Returns the index after which the slowest voter in contact needs entries. Returns `None`
    /// until commits have waited for `catch_up_silence_us`.
    ///
    /// A voter does not call `on_commit` for the entries that it skips. So the other voters first
    /// get some time to return, and a voter with a fast link gets this time to catch up.
    fn index_needed_by_slow_voter(&self, now: Time) -> Option<Index> {
        let (leader, conf) = self.leader_state().zip(self.conf())?;
        let min_heartbeats = self.catch_up_silence_us() / self.config.heartbeat_us;
        let commit_wait = leader.slow_voters.commit_wait;
        if commit_wait.heartbeats(self.commit_index()) < min_heartbeats {
            return None;
        }
        let needed_after = |voter: NodeId| {
            let needed = leader.progress().get(&voter)?.needed_after()?;
            // A voter that needs compacted entries gets the latest snapshot anyway.
            let is_compacted = needed < self.log().base_index();
            Some(if is_compacted { self.snapshots().latest_index() } else { needed })
        };
        let voters = conf.voters.iter().copied();
        voters.filter(|voter| self.is_in_contact(*voter, now)).filter_map(needed_after).min()
    }

    /// Returns the index up to which to compact the log, so that a voter gets the snapshot at
    /// `index` instead of the entries after `needed`. Returns `None` unless the entries are much
    /// larger in total. The length of the latest snapshot estimates that of a new one.
    fn early_base(&self, index: Index, needed: Index) -> Option<Index> {
        let length = match self.snapshots().latest() {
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
            self.log().index_within_bytes(index, 2 * length as usize + MIN_SAVED_BYTES.get());
        (base > needed).then_some(base)
    }
}
