//! Judges the digests that the nodes report for one comparison of their states.
//!
//! The reports are log entries, so all nodes reach the same verdicts. The digest of a majority of
//! the voters counts, because the leader may be wrong, too. Only nodes with the same program version
//! and the same kind of digest are compared.
//!
//! A node has *diverged* if its digest is exact, and differs from that of the majority. Without a
//! majority, a difference from any voter is enough. A hash of bytes proves nothing, because a
//! snapshot may list a hash table.

use std::collections::BTreeMap;

use crate::types::ids::{Index, NodeId, Term};
use crate::types::membership::MAX_MEMBERS;
use crate::types::operation::DigestReport;

/// The reports about the states after one log entry.
#[derive(Clone, Debug)]
pub(crate) struct Comparison {
    pub(crate) index: Index,
    pub(crate) term: Term,
    /// The longest time that a node has needed for its digest, in microseconds.
    pub(crate) cost_us: u64,
    reports: BTreeMap<NodeId, DigestReport>,
    /// The state of a majority of the voters.
    majority: Option<State>,
}

/// The part of a report that describes the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct State {
    program_version: u32,
    is_exact: bool,
    digest: u64,
}

impl State {
    fn contradicts(self, other: State) -> bool {
        self.digest != other.digest && State { digest: other.digest, ..self } == other
    }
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
    pub(super) fn new(index: Index, term: Term) -> Comparison {
        Comparison { index, term, cost_us: 0, reports: BTreeMap::new(), majority: None }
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

    pub(crate) fn has_majority(&self) -> bool {
        self.majority.is_some()
    }

    pub(super) fn has_diverged(&self, node_id: NodeId) -> bool {
        let own = self.reports.get(&node_id).and_then(state_of).filter(|own| own.is_exact);
        let mut voters = self.reports.values().filter(|it| it.is_voter).filter_map(state_of);
        own.is_some_and(|own| match self.majority {
            Some(majority) => own.contradicts(majority),
            None => voters.any(|voter| own.contradicts(voter)),
        })
    }

    pub(crate) fn has_any_diverged(&self) -> bool {
        self.reports.keys().any(|node_id| self.has_diverged(*node_id))
    }

    pub(crate) fn verdict(&self, node_id: NodeId) -> Verdict {
        let Some(own) = self.reports.get(&node_id).and_then(state_of) else {
            return Verdict::Unchecked;
        };
        let differs = |other| own.contradicts(other);
        match self.majority {
            Some(majority) if majority == own => Verdict::Equal,
            Some(majority) if differs(majority) => Verdict::Different,
            None if self.reports.values().filter_map(state_of).any(differs) => Verdict::Different,
            _ => Verdict::Unchecked,
        }
    }
}

fn state_of(report: &DigestReport) -> Option<State> {
    let DigestReport { program_version, is_exact, digest, .. } = *report;
    Some(State { program_version, is_exact, digest: digest? })
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Different, Equal, Unchecked};
    use super::*;

    /// Returns the verdicts for three voters and two learners with these versions and digests.
    fn verdicts(states: [(u32, Option<u64>); 5]) -> [Verdict; 5] {
        let mut comparison = Comparison::new(Index(7), Term(1));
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
                is_exact: true,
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

    /// Returns which of three voters and a learner have diverged. A digest of 0 is missing.
    fn diverged(is_exact: bool, digests: [u64; 4]) -> Vec<u64> {
        let index = Index(7);
        let mut comparison = Comparison::new(index, Term(1));
        for (id, digest) in (1..).zip(digests) {
            comparison.add(DigestReport {
                index,
                node_id: NodeId(id),
                program_version: 0,
                voters: 3,
                is_voter: id <= 3,
                digest: Some(digest).filter(|it| *it > 0),
                is_exact,
                cost_us: None,
            });
        }
        (1..=4).filter(|id| comparison.has_diverged(NodeId(*id))).collect()
    }

    #[test]
    fn exact_digests_are_binding_even_without_a_majority() {
        assert_eq!(diverged(true, [1, 2, 2, 2]), [1]);
        assert_eq!(diverged(true, [1, 2, 3, 3]), [1, 2, 3, 4]);
        assert_eq!(diverged(true, [1, 0, 0, 2]), [4], "a learner stops no voter");
    }

    #[test]
    fn hashes_of_bytes_are_not_binding() {
        assert_eq!(diverged(false, [1, 2, 2, 2]), [0; 0]);
        assert_eq!(diverged(false, [1, 2, 3, 4]), [0; 0]);
    }

    /// A rolling upgrade gives a state machine its `digest`.
    #[test]
    fn an_exact_digest_is_not_compared_with_a_hash_of_bytes() {
        let of_bytes = State { program_version: 0, is_exact: false, digest: 1 };
        assert!(!of_bytes.contradicts(State { is_exact: true, digest: 2, ..of_bytes }));
        assert!(of_bytes.contradicts(State { digest: 2, ..of_bytes }));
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
