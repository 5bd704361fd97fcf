//! Determines whether the log of this node could already contain a command that it has sent.
//!
//! Heartbeats contain the leader's commit index. If the log ends before this index, entries are in
//! transit, and may contain the command.

use crate::types::ids::{Index, Time};

/// Tracks how far the log is behind the commit index of the leader, as a time.
#[derive(Debug, Default)]
pub(super) struct LogLag {
    /// The log contains all entries that were known to be committed at this time.
    complete_until: Time,
    /// A time, and the commit index that was known then. Until the log reaches this index, later
    /// ones are ignored. So a node that is always behind reaches it, too.
    target: (Time, Index),
}

impl LogLag {
    /// Records the end of the log and the highest known commit index. Returns `complete_until`.
    pub(super) fn update(&mut self, last_index: Index, leader_commit: Index, now: Time) -> Time {
        let (target_at, target_index) = self.target;
        if last_index >= leader_commit.min(target_index) {
            self.complete_until = if last_index >= leader_commit { now } else { target_at };
            self.target = (now, leader_commit);
        }
        self.complete_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records pairs of the last index and the commit index, at the times 1, 2 and so on.
    fn complete_until<const N: usize>(updates: [(u64, u64); N]) -> [u64; N] {
        let (mut lag, mut now) = (LogLag::default(), Time(0));
        updates.map(|(last_index, leader_commit)| {
            now = now.plus(1);
            lag.update(Index(last_index), Index(leader_commit), now).0
        })
    }

    #[test]
    fn a_node_that_is_always_behind_makes_progress() {
        assert_eq!(complete_until([(3, 3), (3, 5), (4, 8), (5, 9), (9, 12)]), [1, 1, 1, 2, 4]);
    }

    #[test]
    fn a_forged_commit_index_counts_only_until_the_log_is_complete() {
        assert_eq!(complete_until([(3, u64::MAX), (3, 3), (3, 4), (4, 5)]), [0, 2, 2, 3]);
    }
}
