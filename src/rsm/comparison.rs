//! Judges the digests that the nodes report for one comparison of their states.
//!
//! The reports are log entries, so all nodes reach the same verdicts. The digest of a majority of
//! the voters counts, because the leader may be wrong, too. Only nodes with the same program version
//! are compared.
//!
//! Different digests do not prove different states: a snapshot may list a hash table, and two
//! versions of a program may have the same number. So a *routine* comparison, which nobody has
//! requested, only reports its verdicts.

use std::collections::BTreeMap;

use crate::types::ids::{Index, NodeId, Term};
use crate::types::membership::MAX_MEMBERS;
use crate::types::operation::{self, DigestReport, ROUTINE_NUMBER};

/// The reports about the states after one log entry.
#[derive(Clone, Debug)]
pub(crate) struct Comparison {
    pub(crate) index: Index,
    pub(crate) term: Term,
    /// The longest time that a node has needed for its digest, in microseconds.
    pub(crate) cost_us: u64,
    /// Whether a node that differs from the majority has diverged.
    is_binding: bool,
    reports: BTreeMap<NodeId, DigestReport>,
    /// The program version and the digest of a majority of the voters.
    majority: Option<(u32, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The node has the state of the majority.
    Equal,
    /// The node has another state than the majority. Without a majority, it has another state than
    /// some other node.
    Different,
    Unchecked,
}

impl Comparison {
    /// Starts the comparison of a `Compare` entry.
    pub(super) fn new(index: Index, term: Term, entry: &[u8]) -> Comparison {
        let is_binding =
            operation::decode_compare(entry).is_some_and(|(_, it)| it != ROUTINE_NUMBER);
        Comparison { index, term, cost_us: 0, is_binding, reports: BTreeMap::new(), majority: None }
    }

    /// Adds the first report of a node.
    pub(super) fn add(&mut self, report: DigestReport) {
        if self.has_report(report.node_id) || self.reports.len() == MAX_MEMBERS {
            return;
        }
        self.reports.insert(report.node_id, report);
        self.cost_us = self.cost_us.max(report.cost_us.unwrap_or(0));
        let Some(state) = state_of(&report).filter(|_| self.majority.is_none()) else { return };
        let agreeing =
            self.reports.values().filter(|it| it.is_voter && state_of(it) == Some(state));
        if agreeing.count() > usize::from(report.voters / 2) {
            self.majority = Some(state);
        }
    }

    pub(crate) fn has_report(&self, node_id: NodeId) -> bool {
        self.reports.contains_key(&node_id)
    }

    /// Returns whether a node with the verdict `Different` has diverged.
    pub(crate) fn is_conclusive(&self) -> bool {
        self.is_binding && self.majority.is_some()
    }

    pub(crate) fn verdict(&self, node_id: NodeId) -> Verdict {
        let Some(own) = self.reports.get(&node_id).and_then(state_of) else {
            return Verdict::Unchecked;
        };
        let differs = |other: (u32, u64)| other.0 == own.0 && other.1 != own.1;
        match self.majority {
            Some(majority) if majority == own => Verdict::Equal,
            Some(majority) if differs(majority) => Verdict::Different,
            None if self.reports.values().filter_map(state_of).any(differs) => Verdict::Different,
            _ => Verdict::Unchecked,
        }
    }
}

fn state_of(report: &DigestReport) -> Option<(u32, u64)> {
    Some((report.program_version, report.digest?))
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Different, Equal, Unchecked};
    use super::*;

    /// Returns the verdicts for three voters and two learners with these versions and digests.
    fn verdicts(states: [(u32, Option<u64>); 5]) -> [Verdict; 5] {
        let mut comparison = Comparison::new(Index(7), Term(1), &[]);
        for (id, (program_version, digest)) in (1..).zip(states) {
            let (node_id, is_voter) = (NodeId(id), id <= 3);
            let index = Index(7);
            comparison.add(DigestReport {
                index,
                node_id,
                program_version,
                voters: 3,
                is_voter,
                digest,
                cost_us: None,
            });
        }
        [1, 2, 3, 4, 5].map(|id| comparison.verdict(NodeId(id)))
    }

    #[test]
    fn the_majority_of_the_voters_decides() {
        let (a, b) = ((0, Some(10)), (0, Some(11)));
        assert_eq!(verdicts([b, a, a, b, b]), [Different, Equal, Equal, Different, Different]);
    }

    #[test]
    fn a_node_is_never_equal_without_a_majority() {
        let (a, b, none) = ((0, Some(10)), (0, Some(11)), (0, None));
        assert_eq!(verdicts([a, none, none, a, a]), [Unchecked; 5]);
        assert_eq!(verdicts([a, b, none, a, a])[..3], [Different, Different, Unchecked]);
    }

    #[test]
    fn other_program_versions_are_not_compared() {
        let (old, new) = ((1, Some(10)), (2, Some(11)));
        assert_eq!(
            verdicts([old, old, new, old, new]),
            [Equal, Equal, Unchecked, Equal, Unchecked]
        );
    }
}
