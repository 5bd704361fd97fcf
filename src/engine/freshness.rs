//! Determines how old the state of this node may be, for local reads.
//!
//! Heartbeats contain the leader's commit index and the time since its last contact with a majority.
//! The index covers everything that was committed before this contact, with one exception: until a
//! leader has committed an entry in its term, it may not know that older entries are committed. But
//! these are before the first entry of its term. Therefore the state of a node is at least as new as
//! the contact if the node has applied all entries up to the index, and one of this or a later term.

use std::collections::VecDeque;

use crate::raft::log::Log;
use crate::types::ids::{Index, Term, Time};

/// The commit index of a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderCommit {
    pub(super) index: Index,
    /// The term of the leader.
    pub(super) term: Term,
    /// The leader's last contact with a majority.
    pub(super) quorum_at: Time,
}

impl LeaderCommit {
    /// Returns whether the state after the entry `applied` contains everything that was committed
    /// before `quorum_at`.
    fn is_covered(&self, applied: Index, log: &Log) -> bool {
        self.index <= applied && log.term_at(applied) >= Some(self.term)
    }
}

/// How up to date the state of a node is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateFreshness {
    /// The state contains everything that was committed before this time. `None` if no such time is
    /// known.
    pub(crate) fresh_at: Option<Time>,
    /// Number of entries that are known to be committed, but not applied yet.
    pub(crate) unapplied_commits: u64,
}

/// Tracks the time up to which the state of this node is complete.
#[derive(Debug, Default)]
pub(super) struct Freshness {
    /// The state contains everything that was committed before this time.
    fresh_at: Option<Time>,
    /// The oldest and the newest recorded commit index that the state does not cover yet.
    ahead: VecDeque<LeaderCommit>,
}

impl Freshness {
    /// Records a commit index of the current leader. The entries up to `applied` were applied.
    pub(super) fn record(&mut self, commit: LeaderCommit, applied: Index, log: &Log) {
        self.ahead.truncate(1);
        self.ahead.push_back(commit);
        self.on_applied(applied, log);
    }

    /// Records that the entries up to `applied` were applied. Must be called before the log is
    /// compacted.
    pub(super) fn on_applied(&mut self, applied: Index, log: &Log) {
        self.fresh_at = self.fresh_at(applied, log);
        while self.ahead.front().is_some_and(|commit| commit.is_covered(applied, log)) {
            self.ahead.pop_front();
        }
    }

    /// Returns a time so that the state after the entry `applied` contains everything that was
    /// committed before. `None` if no such time is known.
    pub(super) fn fresh_at(&self, applied: Index, log: &Log) -> Option<Time> {
        let covered = self.ahead.iter().filter(|commit| commit.is_covered(applied, log));
        covered.map(|commit| commit.quorum_at).max().max(self.fresh_at)
    }

    /// Returns the newest recorded commit index.
    pub(super) fn newest_commit(&self) -> Index {
        self.ahead.back().map_or(Index(0), |commit| commit.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::internal_entry::InternalEntry;
    use crate::types::log_entry::{LogEntry, Payload};

    /// Records the commit indexes, with the times 0, 1 and so on, before any entry is applied.
    /// Returns `fresh_at` after each entry of a log with the terms 1, 1, 2 and 2.
    fn fresh_times(commits: &[(u64, u64)]) -> [Option<u64>; 4] {
        let (mut log, mut freshness) = (Log::new(), Freshness::default());
        for term in [1, 1, 2, 2].map(Term) {
            log.append(LogEntry { term, payload: Payload::Internal(InternalEntry::Empty) });
        }
        for (&(index, term), at) in commits.iter().zip(0..) {
            let commit =
                LeaderCommit { index: Index(index), term: Term(term), quorum_at: Time(at) };
            freshness.record(commit, Index(0), &log);
            assert!(freshness.ahead.len() <= 2);
        }
        [1, 2, 3, 4].map(|applied| freshness.fresh_at(Index(applied), &log).map(|at| at.0))
    }

    /// A node that always stays behind must still reach one of the recorded indexes.
    #[test]
    fn the_state_is_fresh_when_the_oldest_or_the_newest_commit_is_applied() {
        assert_eq!(fresh_times(&[(2, 1), (3, 2), (4, 2)]), [None, Some(0), Some(0), Some(2)]);
    }

    /// The previous leader may have committed entry 2.
    #[test]
    fn the_commit_index_of_a_new_leader_counts_only_after_an_entry_of_its_term() {
        assert_eq!(fresh_times(&[(1, 2)]), [None, None, Some(0), Some(0)]);
    }
}
