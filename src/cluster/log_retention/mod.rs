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
//! snapshots. If commits wait for a voter that is far behind, `slow_voters` overrides these rules.
//!
//! A transfer starts over if the entries after its snapshot are removed. If the state machine has
//! its own storage, a new leader may know no snapshot length, so its limit does not rise.

mod slow_voters;

use crate::raft::progress::Progress;
use crate::types::ids::{Index, Time};
use crate::types::limit::Limit;
use crate::types::snapshot::Snapshot;

use super::Cluster;

pub(super) use self::slow_voters::SlowVoters;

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

impl Cluster {
    /// Trims the log after a start. A crash may have come between the last snapshot and the
    /// compaction that follows it.
    pub(super) fn trim_recovered_log(&mut self, now: Time) {
        // Until the first heartbeat, it is unknown which entries the leader keeps.
        if self.snapshot_status.last_complete.is_large() && self.raft.is_voter() {
            self.leader_keeps_after = Some(self.raft.log().base_index());
        }
        self.trim_log(now);
    }

    /// Keeps the entries from `index` on, as the leader does, and removes earlier ones that a
    /// snapshot covers. Learners need not keep any, because they do not become the leader.
    pub(super) fn keep_entries_from(&mut self, index: Index, now: Time) {
        let is_needed = index > Index(0) && self.raft.is_voter();
        let needed_after = is_needed.then(|| index.previous());
        if self.leader_keeps_after != needed_after {
            self.leader_keeps_after = needed_after;
            self.trim_log(now);
        }
    }

    /// Removes the entries that the latest snapshot covers, except those that the table above keeps.
    pub(super) fn trim_log(&mut self, now: Time) {
        let Some(snapshot) = self.raft.snapshots().latest() else { return };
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
            self.warn(
                "commits wait while a voter is far behind, so it gets a snapshot instead of the \
                 missing entries; check the other voters, and the network of this one"
                    .to_string(),
            );
        } else if self.would_abort_transfer(base, now) {
            self.warn(
                "the transfer of a snapshot starts over, because the log grows faster than the \
                 member receives it; check snapshot_bytes_per_second, and the member's network and \
                 disk"
                    .to_string(),
            );
        }
        self.raft.compact_to(base);
        if let Some(duties) = &mut self.duties {
            duties.slow_voters.wants_snapshot = false;
        }
    }

    /// Stops keeping the entries that the previous leader kept, once the followers have had time
    /// to report what they need.
    fn forget_entries_of_previous_leader(&mut self, now: Time) {
        let since = self.quorum_check().map(|check| check.silence_counts_from());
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
        let within_bytes = self.raft.log().index_within_bytes(index, MAX_TAIL_BYTES.get());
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
        let followers = self.raft.leader_state().into_iter().flat_map(|it| it.progress().values());
        let needed = followers.clone().filter(is_in_contact).filter_map(Progress::needed_after);
        let needed = needed.chain(self.leader_keeps_after).min().unwrap_or(index);
        // The transfer of a large snapshot takes longer, so more entries must be kept.
        let sent = followers.filter_map(|progress| Some(progress.sender()?.id().length));
        let longest = sent.fold(self.snapshot_status.last_complete.length, u64::max);
        let snapshot_length = usize::try_from(longest).unwrap_or(usize::MAX);
        let max_bytes = MAX_CATCH_UP_BYTES.get().max(snapshot_length);
        self.raft.log().index_within_bytes(index, max_bytes).max(needed)
    }

    /// Returns whether a member in contact would need a newer snapshot after a compaction up to
    /// `base`.
    fn would_abort_transfer(&self, base: Index, now: Time) -> bool {
        let Some(leader) = self.raft.leader_state() else { return false };
        leader.progress().iter().any(|(member, progress)| {
            progress.awaits_snapshot_in(self.raft.log().base_index()..base)
                && self.is_in_contact(*member, now)
        })
    }

    /// Returns for how long the leader keeps entries for a silent member, in microseconds.
    fn catch_up_silence_us(&self) -> u64 {
        self.config.raft.election_timeout_us.1 * CATCH_UP_TIMEOUTS.get()
    }
}
