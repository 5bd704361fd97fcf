//! Sends a snapshot early to a voter that is far behind while commits wait for it.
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

use crate::cluster::Cluster;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::limit::Limit;

/// Maximum length of a snapshot that is sent early. The limit also bounds the part of the log that
/// `early_base` scans.
const MAX_EARLY_SNAPSHOT_BYTES: u64 = 64 * 1024 * 1024;
/// An early snapshot must save a voter at least this number of bytes.
const MIN_SAVED_BYTES: Limit<usize> = Limit::new(1024 * 1024, 0..=1_000);

/// The state of a leader that checks whether commits wait for a slow voter.
#[derive(Clone, Debug, Default)]
pub struct SlowVoters {
    commit_wait: CommitWait,
    /// Whether such a voter would catch up much sooner with a new snapshot.
    pub(super) wants_snapshot: bool,
}

/// Measures how long the first uncommitted entry has waited. The unit is heartbeats, so that a
/// suspension of the node does not look like a long wait.
#[derive(Clone, Copy, Debug, Default)]
struct CommitWait {
    commit_index: Index,
    heartbeats: u64,
}

impl CommitWait {
    fn on_heartbeat(&mut self, commit_index: Index, last_index: Index) {
        let is_waiting = commit_index == self.commit_index && commit_index < last_index;
        let heartbeats = if is_waiting { self.heartbeats + 1 } else { 0 };
        *self = CommitWait { commit_index, heartbeats };
    }

    /// Returns the number of heartbeats for which the entry after `commit_index` has waited.
    fn heartbeats(&self, commit_index: Index) -> u64 {
        if commit_index == self.commit_index { self.heartbeats } else { 0 }
    }
}

impl Cluster {
    /// Returns whether commits wait for a voter that would catch up much sooner with a new
    /// snapshot.
    pub fn wants_early_snapshot(&self) -> bool {
        self.duties.as_ref().is_some_and(|duties| duties.slow_voters.wants_snapshot)
    }

    /// Asks for a new snapshot if commits wait while a voter is far behind. `trim_log` then removes
    /// entries that this voter lacks. Called at each heartbeat.
    pub(in crate::cluster) fn check_slow_voters(&mut self, now: Time) {
        let (commit_index, last_index) = (self.raft.commit_index(), self.raft.log().last_index());
        let Some(duties) = &mut self.duties else { return };
        let commit_wait = &mut duties.slow_voters.commit_wait;
        commit_wait.on_heartbeat(commit_index, last_index);
        // While commits wait, the check may scan many entries. It runs once per election timeout.
        let config = &self.config.raft;
        let interval = config.election_timeout_us.1.div_ceil(config.heartbeat_us);
        if !commit_wait.heartbeats(commit_index).is_multiple_of(interval) {
            return;
        }
        let applied = self.raft.last_applied();
        let needed = self.index_needed_by_slow_voter(now);
        let wants_snapshot = needed.and_then(|needed| self.early_base(applied, needed)).is_some();
        if let Some(duties) = &mut self.duties {
            duties.slow_voters.wants_snapshot = wants_snapshot;
        }
        if wants_snapshot && self.raft.snapshots().latest_index() == applied {
            self.trim_log(now);
        }
    }

    /// Returns the index after which the slowest voter in contact needs entries. Returns `None`
    /// until commits have waited for `catch_up_silence_us`.
    ///
    /// A voter does not call `on_commit` for the entries that it skips. So the other voters first
    /// get some time to return, and a voter with a fast link gets this time to catch up.
    pub(super) fn index_needed_by_slow_voter(&self, now: Time) -> Option<Index> {
        let (leader, members) = self.raft.leader_state().zip(self.members())?;
        let min_heartbeats = self.catch_up_silence_us() / self.config.raft.heartbeat_us;
        let commit_wait = self.duties.as_ref()?.slow_voters.commit_wait;
        if commit_wait.heartbeats(self.raft.commit_index()) < min_heartbeats {
            return None;
        }
        let needed_after = |voter: NodeId| {
            let needed = leader.progress().get(&voter)?.needed_after()?;
            // A voter that needs compacted entries gets the latest snapshot anyway.
            let is_compacted = needed < self.raft.log().base_index();
            Some(if is_compacted { self.raft.snapshots().latest_index() } else { needed })
        };
        let voters = members.voters().filter_map(|voter| voter.node_id);
        voters.filter(|voter| self.is_in_contact(*voter, now)).filter_map(needed_after).min()
    }

    /// Returns the index up to which to compact the log, so that a voter gets the snapshot at
    /// `index` instead of the entries after `needed`. Returns `None` unless the entries are much
    /// larger in total. The length of the latest snapshot estimates that of a new one.
    pub(super) fn early_base(&self, index: Index, needed: Index) -> Option<Index> {
        let length = match self.raft.snapshots().latest() {
            Some(_) => self.sendable_snapshot()?.id.length,
            None => 0,
        };
        // The rate limit applies only to snapshots, so it can make the entries the faster way.
        let rate = self.config.raft.snapshot_bytes_per_second.unwrap_or(u64::MAX);
        let allowed_bytes = rate.saturating_mul(self.catch_up_silence_us()) / 1_000_000;
        if length > allowed_bytes.min(MAX_EARLY_SNAPSHOT_BYTES) {
            return None;
        }
        let base =
            self.raft.log().index_within_bytes(index, 2 * length as usize + MIN_SAVED_BYTES.get());
        (base > needed).then_some(base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_a_commit_starts_again_after_a_commit_and_in_an_idle_cluster() {
        let mut wait = CommitWait::default();
        let logs = [(5, 7), (5, 7), (5, 8), (6, 8), (6, 8), (8, 8), (8, 8), (8, 9)];
        let counts = logs.map(|(commit_index, last_index)| {
            wait.on_heartbeat(Index(commit_index), Index(last_index));
            wait.heartbeats(Index(commit_index))
        });
        assert_eq!(counts, [0, 1, 2, 0, 1, 0, 0, 1]);
        assert_eq!(wait.heartbeats(Index(9)), 0, "a commit between two heartbeats");
    }
}
