//! Safety properties of logs and commits, as stated in the Raft paper.

use std::collections::BTreeMap;

use super::{ClusterHistory, DiskImage, ELECTION_SAFETY, Property, PropertyResult, broken, ensure};
use crate::api::status::Role;
use crate::cluster::Cluster;
use crate::raft::log::Log;
use crate::raft::role_state::RoleState;
#[cfg(test)]
use crate::types::ids::ClusterId;
use crate::types::ids::{Index, NodeId, Term};
use crate::types::log_entry::LogEntry;
use crate::types::membership::Membership;

/// A leader never overwrites or deletes entries in its log.
pub const LEADER_APPEND_ONLY: Property =
    Property { name: "Leader Append-Only", source: "Raft Figure 3, §5.3" };

/// Entries with the same index and term are equal, and so are all entries before them.
pub const LOG_MATCHING: Property =
    Property { name: "Log Matching", source: "Raft Figure 3, §5.3" };

/// Committed entries are in the logs of the leaders of all later terms.
pub const LEADER_COMPLETENESS: Property =
    Property { name: "Leader Completeness", source: "Raft Figure 3, §5.4" };

/// Two nodes never commit different entries at the same index.
pub const STATE_MACHINE_SAFETY: Property =
    Property { name: "State Machine Safety", source: "Raft Figure 3, §5.4.3" };

/// A leader commits the log up to the last entry of its own term that a majority of the voters has
/// acknowledged as durable.
pub const COMMIT_RULE: Property =
    Property { name: "Commit Rule", source: "Raft §5.3, §5.4.2, Figure 8" };

impl ClusterHistory {
    /// Checks Leader Append-Only and Log Matching. Compares the whole log if `thorough`, otherwise
    /// only the entries after the unchanged prefix.
    pub(super) fn check_log(&mut self, cluster: &Cluster, thorough: bool) -> PropertyResult {
        let before = self.mirrors.get(&cluster.raft().me());
        let was: &[Term] = before.map_or(&[], |mirror| &mirror.terms);
        let same = same_prefix(was, cluster.raft().log(), thorough);
        if let Some(before) = before.filter(|mirror| mirror.role == Role::Leader) {
            let leads =
                cluster.raft().role() == Role::Leader && cluster.raft().term() == before.hard.term;
            ensure(&LEADER_APPEND_ONLY, !leads || same == was.len(), || {
                format!("a leader changed its entry {}", same + 1)
            })?;
        }
        let Some(cluster_id) = cluster.raft().hard_state().cluster else { return Ok(()) };
        let from = if thorough { 0 } else { same as u64 };
        for (index, entry) in cluster.raft().log().recent_from(Index(from + 1)) {
            let prev_term = cluster.raft().log().term_at(index.previous()).unwrap_or_default();
            let key = (cluster_id, index, entry.term);
            let Some((prev, payload)) = self.entries.get(&key) else {
                self.entries.insert(key, (prev_term, entry.payload.clone()));
                continue;
            };
            ensure(&LOG_MATCHING, *prev == prev_term && *payload == entry.payload, || {
                format!(
                    "two entries {index} of term {}: {payload:?} after {prev}, {:?} after {prev_term}",
                    entry.term, entry.payload
                )
            })?;
        }
        Ok(())
    }

    /// Checks State Machine Safety, Leader Completeness, and that a majority of the voters has all
    /// committed entries on disk. Also checks that at most one cluster has committed entries after
    /// its bootstrap entry.
    pub(super) fn check_commits<'a>(
        &mut self,
        cluster: &Cluster,
        disks: &BTreeMap<NodeId, DiskImage>,
        others: impl Iterator<Item = &'a Cluster>,
    ) -> PropertyResult {
        let Some(cluster_id) = cluster.raft().hard_state().cluster else { return Ok(()) };
        let before = self.mirrors.get(&cluster.raft().me());
        let was = before.map_or(Index(0), |mirror| mirror.commit_index);
        let commit_index = cluster.raft().commit_index();
        // A node that was the leader at its last check may have committed entries and then stepped
        // down.
        let led = before.filter(|mirror| mirror.role == Role::Leader);
        let leads = cluster.raft().role() == Role::Leader;
        let term = led.filter(|_| !leads).map_or(cluster.raft().term(), |mirror| mirror.hard.term);
        let committed = self.committed.entry(cluster_id).or_default();
        let known = committed.len();
        let log = cluster.raft().log();
        for index in (was.max(log.base_index()).0 + 1..=commit_index.0).map(Index) {
            // `check_log` has seen a stored entry while it was in memory, unless an export has brought it.
            let stored = || {
                let term = log.term_at(index).expect("a committed entry");
                let seen = self.entries.get(&(cluster_id, index, term)).map(|(_, payload)| payload);
                let on_disk = || Some(&disks[&cluster.raft().me().node_id].entry(index)?.payload);
                LogEntry { term, payload: seen.or_else(on_disk).expect("a stored entry").clone() }
            };
            let entry = &log.entry(index).cloned().unwrap_or_else(stored);
            match committed.get(index.0 as usize - 1) {
                Some((first, _)) => ensure(&STATE_MACHINE_SAFETY, first == entry, || {
                    format!("{first:?} and {entry:?} are committed at {index}")
                })?,
                None => committed.push((entry.clone(), term)),
            }
        }
        if committed.len() > known {
            ensure(&COMMIT_RULE, leads || led.is_some(), || {
                format!("a follower commits {commit_index} before any leader")
            })?;
            check_majority_on_disk(cluster, term, commit_index, disks)?;
            for other in
                others.filter(|other| other.raft().hard_state().cluster == Some(cluster_id))
            {
                check_completeness(other, committed, known)?;
            }
        }
        if before.is_none_or(|mirror| mirror.role != Role::Leader) {
            check_completeness(cluster, committed, 0)?;
        }
        let beyond = self.committed.values().filter(|committed| committed.len() > 1).count();
        ensure(&ELECTION_SAFETY, beyond <= 1, || "two clusters have committed entries".to_string())
    }

    /// Returns the committed entries of the cluster that has committed the most entries. The first
    /// one has index 1.
    pub fn committed_entries(&self) -> &[(LogEntry, Term)] {
        self.committed.values().max_by_key(|committed| committed.len()).map_or(&[], |log| log)
    }

    /// Returns the committed entries of a cluster. The first one has index 1.
    #[cfg(test)]
    pub fn committed_in(&self, cluster_id: ClusterId) -> &[(LogEntry, Term)] {
        self.committed.get(&cluster_id).map_or(&[], |log| log)
    }
}

/// Compares the leader's commit index with a naive count: the highest entry of the leader's term
/// that a majority of the voters has. Pitfall: optimized-commit-rule.
pub(super) fn check_commit_rule(cluster: &Cluster) -> PropertyResult {
    let (naive, commit_index) = (count_commit_index(cluster), cluster.raft().commit_index());
    ensure(&COMMIT_RULE, naive == commit_index, || {
        format!("the naive count gives {naive}, the commit index is {commit_index}")
    })
}

/// Returns the commit index that follows from counting the copies of each entry: the highest entry
/// of the leader's term that a majority of the voters has. If there is no such entry after the
/// current commit index, or if the node is not the leader, returns the current commit index.
pub fn count_commit_index(cluster: &Cluster) -> Index {
    let (RoleState::Leader(leader), Some(members)) = (&cluster.raft().role, cluster.members())
    else {
        return cluster.raft().commit_index();
    };
    let has_entry = |voter: NodeId, index: Index| match leader.progress().get(&voter) {
        _ if voter == cluster.raft().me().node_id => cluster.raft().writes.durable() >= index,
        Some(progress) => progress.match_index() >= index,
        None => false,
    };
    let mut index = cluster.raft().log().last_index();
    while index > cluster.raft().commit_index() {
        let is_of_this_term = cluster.raft().log().term_at(index) == Some(cluster.raft().term());
        if is_of_this_term && is_majority(members, |voter| has_entry(voter, index)) {
            return index;
        }
        index = index.previous();
    }
    cluster.raft().commit_index()
}

/// Returns the length of the log's prefix that has not changed. `was` contains the terms of all
/// entries at the last check.
pub(super) fn same_prefix(was: &[Term], log: &Log, thorough: bool) -> usize {
    let base = log.base_index().0 as usize;
    // The log was replaced by a snapshot.
    if was.len() < base || base > 0 && was[base - 1] != log.base_term() {
        return 0;
    }
    if thorough {
        let equal = was[base..].iter().zip((base as u64 + 1..).map(Index));
        return base
            + equal.take_while(|(term, index)| log.term_at(*index) == Some(**term)).count();
    }
    let mut same = was.len().min(log.last_index().0 as usize);
    while same > base && log.term_at(Index(same as u64)) != Some(was[same - 1]) {
        same -= 1;
    }
    same
}

fn check_completeness(
    cluster: &Cluster,
    committed: &[(LogEntry, Term)],
    from: usize,
) -> PropertyResult {
    if cluster.raft().role() != Role::Leader {
        return Ok(());
    }
    for (position, (entry, term)) in committed.iter().enumerate().skip(from) {
        let index = Index(position as u64 + 1);
        let log = cluster.raft().log();
        let is_compacted = index <= log.base_index();
        let is_complete = is_compacted
            || *term >= cluster.raft().term()
            || log.term_at(index) == Some(entry.term)
                && log.entry(index).is_none_or(|it| it == entry);
        ensure(&LEADER_COMPLETENESS, is_complete, || {
            format!(
                "the leader of term {} lacks {index}, committed in term {term}",
                cluster.raft().term()
            )
        })?;
    }
    Ok(())
}

fn check_majority_on_disk(
    cluster: &Cluster,
    term: Term,
    index: Index,
    disks: &BTreeMap<NodeId, DiskImage>,
) -> PropertyResult {
    let Some(members) = cluster.members() else {
        return broken(&COMMIT_RULE, "commits without a configuration".to_string());
    };
    let entry_term = cluster.raft().log().term_at(index);
    // No log of the cluster can have another entry in the place of the bootstrap record.
    if entry_term == Some(Term(0)) && index == Index(1) {
        return Ok(());
    }
    ensure(&COMMIT_RULE, entry_term == Some(term), || {
        format!("commits {index}, which has term {entry_term:?}, in term {term}")
    })?;
    let has = |voter: NodeId| {
        disks.get(&voter).is_some_and(|disk| {
            disk.hard.cluster == cluster.raft().hard_state().cluster
                && entry_term.is_some_and(|term| disk.has(index, term))
        })
    };
    // In the same step, the leader may have appended a new configuration after the commit. The
    // commit then needed a majority of the previous configuration.
    let before = cluster.memberships().before_current();
    let before = before.filter(|_| cluster.raft().confs().current_index() > index);
    let is_previous_majority = || before.is_some_and(|members| is_majority(members, has));
    ensure(&COMMIT_RULE, is_majority(members, has) || is_previous_majority(), || {
        format!("{index} is not on a majority's disks")
    })
}

/// Returns whether a majority of the voters agrees. This does not use the `ConfState` of the
/// algorithm, so that the checks also detect a wrong one.
fn is_majority(members: &Membership, agrees: impl Fn(NodeId) -> bool) -> bool {
    members.voters().filter(|voter| voter.node_id.is_some_and(&agrees)).count()
        >= members.majority()
}
