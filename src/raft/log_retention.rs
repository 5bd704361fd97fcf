//! Decides how many entries a node keeps although its snapshot covers them.
//!
//! Raft §7 discards all of them. Under load, a member might then never catch up: when it has
//! received a snapshot, the next entries are compacted again. So a node keeps:
//!
//! | entries | for | limit |
//! |---|---|---|
//! | the last ones | followers that are slightly behind | `MAX_TAIL_BYTES` |
//! | as a leader, all that a member needs | members that are catching up | `MAX_CATCH_UP_BYTES` |
//! | the same, with a log on disk | members that are away, too | `Environment::disk_limit`, while a snapshot would not be much faster |
//!
//! The second limit rises to the length of the snapshot.
//!
//! A transfer starts over if the entries after its snapshot are removed. If the state machine has
//! its own storage, a new leader may know no snapshot length, so its limit does not rise.

use crate::raft::progress::Progress;
use crate::types::ids::{Index, Time};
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

/// Applying an entry takes about as long as sending and restoring this many bytes of a snapshot.
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 100;
/// A member may miss this many entries even if the snapshot is short. It applies them in about a second.
const MIN_MISSED_ENTRIES: u64 = 100_000;
/// Maximum number of ticks and other internal entries that are kept for it, because they stay in memory.
const MAX_INTERNAL_ENTRIES: usize = 100_000;

impl Raft {
    /// Removes the entries that the latest snapshot covers, except those that the table above
    /// keeps.
    pub(super) fn trim_log(&mut self, now: Time) {
        let Some(snapshot) = self.snapshots().latest() else { return };
        let (index, tail_base) = (snapshot.id.index, self.tail_base(snapshot));
        let base = tail_base.min(self.catch_up_base(index, now)).min(self.absence_base(snapshot));
        if self.would_abort_transfer(base, now) {
            let text = "the transfer of a snapshot starts over, because the log grows faster than the \
                 member receives it; check snapshot_bytes_per_second, and the member's network and \
                 disk";
            self.trace(TraceLevel::Changes, || RaftTrace::Warning(text));
        }
        self.compact_to(base);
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
        let needed = needed.min().unwrap_or(index);
        // The transfer of a large snapshot takes longer, so more entries must be kept.
        let sent = followers.filter_map(|progress| Some(progress.sender()?.id().length));
        let longest = sent.fold(self.snapshots.last_complete.length, u64::max);
        let snapshot_length = usize::try_from(longest).unwrap_or(usize::MAX);
        let max_bytes = MAX_CATCH_UP_BYTES.get().max(snapshot_length);
        self.log().index_within_bytes(index, max_bytes).max(needed)
    }

    /// Returns the index after which to keep a log on disk for members that are away or catching up.
    fn absence_base(&self, snapshot: &Snapshot) -> Index {
        let (log, index) = (self.log(), snapshot.id.index);
        let max_bytes = usize::try_from(self.environment.disk_limit).unwrap_or(usize::MAX);
        let has_room = max_bytes > 0 && log.stored_internal_count() <= MAX_INTERNAL_ENTRIES;
        let Some(leader) = self.leader_state().filter(|_| has_room) else { return index };
        // An incomplete snapshot does not show the size of the state, which is usually large.
        let max_entries = match snapshot.is_complete {
            true => MIN_MISSED_ENTRIES.max(snapshot.id.length / SNAPSHOT_BYTES_PER_ENTRY),
            false => u64::MAX,
        };
        let oldest = log.index_within_bytes(log.last_index(), max_bytes);
        let oldest = oldest.max(Index(index.0.saturating_sub(max_entries)));
        let needed = leader.progress().values().filter_map(Progress::needed_after);
        needed.filter(|needed| *needed >= oldest).min().unwrap_or(index)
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
