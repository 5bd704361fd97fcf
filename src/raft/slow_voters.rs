//! Measures how long the commits of a leader wait, for `log_retention`.

use crate::types::ids::Index;

/// The state of a leader that checks whether commits wait for a slow voter.
#[derive(Clone, Debug, Default)]
pub(super) struct SlowVoters {
    pub(super) commit_wait: CommitWait,
    /// Whether such a voter would catch up much sooner with a new snapshot.
    pub(super) wants_snapshot: bool,
}

/// Measures how long the first uncommitted entry has waited. The unit is heartbeats, so that a
/// suspension of the node does not look like a long wait.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CommitWait {
    commit_index: Index,
    heartbeats: u64,
}

impl CommitWait {
    pub(super) fn on_heartbeat(&mut self, commit_index: Index, last_index: Index) {
        let is_waiting = commit_index == self.commit_index && commit_index < last_index;
        let heartbeats = if is_waiting { self.heartbeats + 1 } else { 0 };
        *self = CommitWait { commit_index, heartbeats };
    }

    /// Returns the number of heartbeats for which the entry after `commit_index` has waited.
    pub(super) fn heartbeats(&self, commit_index: Index) -> u64 {
        if commit_index == self.commit_index { self.heartbeats } else { 0 }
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
