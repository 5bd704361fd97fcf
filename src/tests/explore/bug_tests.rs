//! Verifies that the exploration finds planted bugs, each by the property that the bug violates.

use super::bootstrap_runs::REPLACEMENT;
use super::bounds::Bounds;
use super::bugs::Bug;
use super::history::{
    ACKNOWLEDGED_IS_DURABLE, ADDED_IN_ORDER, BOOTSTRAP_OF_UNINITIALIZED, NO_PANIC,
    ONE_CHANGE_AT_A_TIME, VERIFIED_IN_ORDER,
};
use super::network::{all, votes};
use super::runs::{FIGURE_8, LAGGARD};
use super::search::find_bug;
use crate::sim::checker::durability::{DURABLE_FIRST, VOTE_ONCE};
use crate::sim::checker::log_safety::{
    COMMIT_RULE, LEADER_APPEND_ONLY, LEADER_COMPLETENESS, LOG_MATCHING, STATE_MACHINE_SAFETY,
};
use crate::sim::checker::{
    APPLY_DURABLE, ELECTION_SAFETY, NEVER_BACK, NO_FAILURE, ONE_CHANGE, Property,
    SNAPSHOT_COMMITTED,
};

/// Two nodes may start elections in one term.
const ONE_TERM: &[(usize, u64)] = &[(0, 1), (1, 1)];

/// Votes of one term, with a crash.
const VOTES: Bounds =
    Bounds { candidates: ONE_TERM, crashes: 1, delivers: votes, ..Bounds::NARROW };

/// A first election and everything that results from it.
const FIRST: Bounds = Bounds { candidates: ONE_TERM, ..Bounds::NARROW };

/// A leader, an entry, and a second election.
const SUCCESSION: Bounds = Bounds { elected: Some(0), entries: 1, ..Bounds::NARROW };

/// A future leader, a follower with the same log, and one with a different log.
const STRANGER: Bounds = Bounds {
    logs: Some([&[1], &[1], &[2, 2]]),
    term: 2,
    candidates: &[(0, 3)],
    heartbeats: 1,
    delivers: all,
    ..Bounds::NARROW
};

/// Checks that both the exploration and `ClusterHistory` find the bug.
fn both_find(bug: Bug, property: &'static Property, bounds: Bounds) {
    let other = find_bug(bug, property, bounds);
    assert!(other.is_some(), "`ClusterHistory` does not find {bug:?}");
}

/// Pitfall vote-before-durable: a node forgets its vote.
#[test]
#[ignore = "long test"]
fn a_forgotten_vote_is_found() {
    both_find(Bug::ForgetsVote, &VOTE_ONCE, VOTES);
    both_find(Bug::ForgetsVote, &ELECTION_SAFETY, VOTES);
    both_find(Bug::ForgetsVote, &NO_FAILURE, Bounds { delivers: all, ..VOTES });
}

/// Pitfall torn-hard-state: a node forgets its term.
#[test]
fn a_forgotten_term_is_found() {
    // `ClusterHistory` checks each instance by itself, so it finds only the consequences.
    find_bug(Bug::ForgetsTerm, &NEVER_BACK, VOTES);
    both_find(Bug::ForgetsTerm, &VOTE_ONCE, VOTES);
}

/// Pitfalls vote-before-durable and unsynced-entry-counted: a message is sent before the state in
/// it is durable.
#[test]
fn messages_that_do_not_wait_for_the_disk_are_found() {
    let slow = Bounds { slow_writes: true, ..VOTES };
    both_find(Bug::SendsBeforeDurable, &DURABLE_FIRST, slow.clone());
    both_find(Bug::SendsBeforeDurable, &VOTE_ONCE, slow);
}

/// The disk reports a write as complete when it begins, and the node crashes.
#[test]
fn a_disk_that_lies_is_found() {
    let slow = Bounds { slow_writes: true, crashes: 1, candidates: &[], ..SUCCESSION };
    both_find(Bug::DiskLies, &COMMIT_RULE, slow.clone());
    both_find(Bug::DiskLies, &APPLY_DURABLE, slow);
}

/// Pitfalls invalid-votes-counted and rejections-counted: refused votes are counted.
#[test]
fn counted_refusals_are_found() {
    let bounds = Bounds { crashes: 0, ..VOTES };
    both_find(Bug::CountsRefusals, &ELECTION_SAFETY, bounds);
}

/// Raft §5.4.1: a node votes for a candidate whose log is not up to date.
#[test]
#[ignore = "long test"]
fn a_vote_for_an_older_log_is_found() {
    both_find(Bug::IgnoresOlderLog, &LEADER_COMPLETENESS, SUCCESSION);
    both_find(Bug::IgnoresOlderLog, &STATE_MACHINE_SAFETY, SUCCESSION);
}

/// Raft Figure 8.
/// Pitfall: old-term-commit.
#[test]
#[ignore = "long test"]
fn an_older_entry_that_is_committed_by_counting_is_found() {
    both_find(Bug::CommitsOlderTerm, &COMMIT_RULE, FIGURE_8);
    both_find(Bug::CommitsOlderTerm, &LEADER_COMPLETENESS, FIGURE_8);
    both_find(Bug::CommitsOlderTerm, &STATE_MACHINE_SAFETY, FIGURE_8);
}

/// Pitfall: truncation-without-conflict.
#[test]
fn a_truncation_without_a_conflict_is_found() {
    let late = Bounds { entries: 2, ..SUCCESSION };
    both_find(Bug::CutsWithoutConflict, &COMMIT_RULE, late);
}

/// Pitfalls unverified-entries-committed and commit-index-beyond-log: the commit index is not
/// limited to the verified entries.
#[test]
#[ignore = "long test"]
fn an_unbounded_commit_index_is_found() {
    both_find(Bug::CommitsUnverified, &STATE_MACHINE_SAFETY, STRANGER);
    // The protocol itself detects that it would remove committed entries.
    both_find(Bug::CommitsUnverified, &NO_FAILURE, STRANGER);
}

#[test]
#[ignore = "long test"]
fn an_acknowledgement_of_unverified_entries_is_found() {
    find_bug(Bug::AcknowledgesUnverified, &ACKNOWLEDGED_IS_DURABLE, STRANGER);
    both_find(Bug::AcknowledgesUnverified, &COMMIT_RULE, STRANGER);
}

/// Raft §5.3: a follower must have the entry before the new ones.
#[test]
fn entries_after_a_gap_are_found() {
    both_find(Bug::SkipsConsistencyCheck, &LOG_MATCHING, FIGURE_8);
}

#[test]
fn a_leader_that_rewrites_its_log_is_found() {
    both_find(Bug::LeaderRewrites, &LEADER_APPEND_ONLY, FIRST);
}

/// An assertion in the protocol detects a leader that forgets its own vote.
#[test]
fn a_failed_assertion_is_found() {
    find_bug(Bug::LosesOwnVote, &NO_PANIC, FIRST);
}

/// Pitfall wrong-last-entry: c has only a snapshot, and b lacks the entries that the snapshot
/// covers.
#[test]
#[ignore = "long test"]
fn a_vote_that_ignores_the_snapshot_is_found() {
    let bounds = Bounds { candidates: &[(0, 3), (1, 4)], ..LAGGARD };
    both_find(Bug::ForgetsSnapshotInVote, &LEADER_COMPLETENESS, bounds);
}

/// Pitfall outdated-snapshot-installed: an older snapshot replaces committed entries.
#[test]
#[ignore = "long test"]
fn an_older_snapshot_in_place_of_committed_entries_is_found() {
    let bounds = Bounds { entries: 1, given_up: 1, ..LAGGARD };
    both_find(Bug::InstallsOlder, &NEVER_BACK, bounds);
}

/// Pitfall entries-after-conflict-kept: the kept entries have an older term than the last entry of
/// the snapshot, so an assertion in the log fails.
#[test]
fn entries_that_are_kept_after_a_snapshot_are_found() {
    find_bug(Bug::KeepsTail, &NO_PANIC, LAGGARD);
}

/// Pitfall crash-during-snapshot: entries are acknowledged before the snapshot is durable.
#[test]
#[ignore = "long test"]
fn a_snapshot_that_counts_before_it_is_durable_is_found() {
    let slow = Bounds { slow_writes: true, ..LAGGARD };
    both_find(Bug::CountsInstallBeforeDurable, &APPLY_DURABLE, slow.clone());
    find_bug(Bug::CountsInstallBeforeDurable, &ACKNOWLEDGED_IS_DURABLE, slow.clone());
    let short = Bounds { logs: Some([&[1], &[1], &[]]), ..slow };
    both_find(Bug::CountsInstallBeforeDurable, &DURABLE_FIRST, short);
}

/// Pitfall incomplete-snapshot: a snapshot lacks a member.
#[test]
fn a_snapshot_that_lacks_a_member_is_found() {
    both_find(Bug::ForgetsMember, &SNAPSHOT_COMMITTED, LAGGARD);
}

/// The bootstrap node becomes the leader with the vote of c and loses its log. Its next instance
/// and b, which is still uninitialized, are a majority.
#[test]
fn a_bootstrap_by_any_majority_is_found() {
    let challenges = Some([[0, 1, 1], [1, 0, 0], [1, 0, 0]]);
    let bounds = Bounds { challenges, delivers: votes, candidates: &[(0, 1)], ..Bounds::BOOTSTRAP };
    both_find(Bug::BootstrapsByMajority, &ELECTION_SAFETY, Bounds { may_lose_log: &[0], ..bounds });
}

/// Pitfall voter-lost-its-log: this bug violates the condition on which the proof of the bootstrap
/// depends. To elect two leaders, it would need five nodes, or a majority that loses its logs.
#[test]
#[ignore = "long test"]
fn a_bootstrap_with_outdated_replies_is_found() {
    let bounds = Bounds { losses: 2, may_lose_log: &[0, 2], ..Bounds::BOOTSTRAP };
    find_bug(Bug::UsesOutdatedClaims, &BOOTSTRAP_OF_UNINITIALIZED, bounds);
}

#[test]
#[ignore = "long test"]
fn a_reply_that_counts_twice_is_found() {
    let bounds = Bounds { may_lose_log: &[2], ..Bounds::BOOTSTRAP };
    find_bug(Bug::AcceptsOldReplies, &VERIFIED_IN_ORDER, bounds);
}

#[test]
#[ignore = "long test"]
fn a_verification_without_a_reply_is_found() {
    let bounds = Bounds { may_lose_log: &[2], ..Bounds::BOOTSTRAP };
    find_bug(Bug::VerifiesWithoutReply, &VERIFIED_IN_ORDER, bounds);
}

/// The replacement of c, and a vote that c granted to b before.
const LATE_VOTE: Bounds = Bounds { candidates: &[(1, 3)], ..REPLACEMENT };

/// The replacement of c in a new cluster, which has no leader at the start.
const NO_LEADER: Bounds =
    Bounds { logs: Some([&[], &[], &[]]), term: 0, elected: None, ..REPLACEMENT };

/// A late vote of the old instance elects a second leader.
#[test]
#[ignore = "long test"]
fn a_voter_that_is_replaced_in_one_entry_is_found() {
    both_find(Bug::ReplacesVoterInOneEntry, &ONE_CHANGE, LATE_VOTE);
    both_find(Bug::ReplacesVoterInOneEntry, &LEADER_COMPLETENESS, LATE_VOTE);
}

/// Node a has verified c', and b has admitted c'' since then. Then a becomes the leader.
#[test]
#[ignore = "long test"]
fn an_admission_of_an_older_instance_is_found() {
    let challenges = Some([[0, 0, 1], [0, 0, 1], [0, 0, 0]]);
    let candidates = &[(1, 1), (0, 2)];
    let bounds = Bounds { losses: 2, candidates, challenges, ..NO_LEADER };
    find_bug(
        Bug::AdmitsOldInstances,
        &ADDED_IN_ORDER,
        Bounds { removes_late_replies: true, ..bounds },
    );
}

/// Ongaro's note of 2015. The test checks the rule itself, because its violation does harm only in
/// larger clusters.
#[test]
fn a_change_before_a_commit_is_found() {
    let challenges = Some([[0, 0, 1], [0, 0, 0], [0, 0, 0]]);
    let bounds = Bounds { candidates: &[(0, 1)], challenges, ..NO_LEADER };
    find_bug(Bug::AdmitsBeforeCommit, &ONE_CHANGE_AT_A_TIME, bounds);
}

/// An uninitialized node votes for every candidate that requests a vote from its name.
#[test]
#[ignore = "long test"]
fn a_vote_that_counts_by_name_is_found() {
    let challenges = Some([[0, 0, 0], [0, 0, 0], [1, 1, 0]]);
    let bounds = Bounds { candidates: &[(0, 1), (1, 1)], challenges, ..NO_LEADER };
    both_find(Bug::CountsVotesByName, &ELECTION_SAFETY, bounds);
}
