//! Judges the digests that the nodes report for one comparison of their states.
//!
//! The reports are log entries, so all nodes choose the same *reference*. It is the first of these:
//!
//! | reference | reason |
//! |---|---|
//! | the member that an operator has chosen | the majority can be wrong, too |
//! | a state that a majority of the voters serves | the leader may be wrong |
//! | the serving voter that has been up longest | it has replayed the fewest entries |
//!
//! The last rule waits until all voters have reported, or until a node closes the comparison. A voter
//! that does not serve never outvotes one that does. If `apply` is not deterministic, two of them can
//! agree by chance, but the clients have seen the other state.
//!
//! No digest is certain, so a difference only leads to a repair (`engine::repair`). A hash of bytes
//! does not even do that, because a snapshot may list a hash table.

use std::collections::BTreeMap;

use crate::types::comparison_step::{DigestReport, RepairOrder};
use crate::types::ids::{Index, NodeId, NodeInstance, Term};
use crate::types::membership::MAX_MEMBERS;

/// The reports about the states after one log entry.
#[derive(Clone, Debug)]
pub(crate) struct Comparison {
    pub(crate) index: Index,
    pub(crate) term: Term,
    /// The longest time that a node has needed for its digest, in microseconds.
    pub(crate) cost_us: u64,
    order: Option<RepairOrder<NodeId>>,
    reports: BTreeMap<NodeId, DigestReport>,
    /// The report of a node with the reference. It never changes once it is chosen.
    reference: Option<DigestReport>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The node has the reference.
    Equal,
    /// The node has another state than the reference. Without a reference, it has another state than
    /// some other node.
    Different,
    Unchecked,
}

impl Comparison {
    pub(super) fn new(index: Index, term: Term, order: Option<RepairOrder<NodeId>>) -> Comparison {
        Comparison { index, term, cost_us: 0, order, reports: BTreeMap::new(), reference: None }
    }

    /// Adds the first report of a node.
    pub(super) fn add(&mut self, report: DigestReport) {
        if self.has_report(report.node_id) || self.reports.len() == MAX_MEMBERS {
            return;
        }
        self.reports.insert(report.node_id, report);
        self.cost_us = self.cost_us.max(report.cost_us.unwrap_or(0));
        if self.reference.is_some() {
            return;
        }
        if let Some(RepairOrder::Reference(node_id)) = self.order {
            self.reference = self.reports.get(&node_id).copied();
        } else if self.is_served_by_majority(&report) {
            let reference = self.candidates().find(|it| agree(it, &report)).copied();
            self.reference = reference;
        } else if self.voters().count() >= usize::from(report.voters) {
            self.close();
        }
    }

    /// Chooses the reference without a majority of equal states.
    pub(super) fn close(&mut self) {
        if !self.can_close() {
            return;
        }
        let rank = |it: &&DigestReport| {
            let uptime_us = it.standing.map(|standing| standing.uptime_us);
            (is_serving(it), it.digest.map(|_| it.is_exact), uptime_us)
        };
        self.reference = self.candidates().max_by_key(rank).copied();
    }

    /// A minority must not decide, because its states may be the wrong ones.
    fn can_close(&self) -> bool {
        let has_quorum = self.voters().next().is_some_and(|it| is_majority(self.voters(), it));
        let is_chosen = matches!(self.order, Some(RepairOrder::Reference(_)));
        let has_standings = self.reports.values().all(|it| it.standing.is_some());
        self.reference.is_none()
            && has_quorum
            && has_standings
            && !is_chosen
            && !self.lacks_a_vote()
    }

    /// Returns whether the states differ, and a voter without a digest may complete a majority. A later
    /// comparison decides then, unless a node already waits for its repair.
    fn lacks_a_vote(&self) -> bool {
        let differs = |one: &DigestReport| self.voters().any(|other| differ(one, other));
        self.can_wait() && self.voters().any(|it| it.digest.is_none()) && self.voters().any(differs)
    }

    /// Returns whether all nodes with a report serve, and no operator has ordered a repair.
    pub(crate) fn can_wait(&self) -> bool {
        self.order.is_none() && self.reports.values().all(is_serving)
    }

    /// Returns whether a node waits for a reference that `close` would choose.
    pub(crate) fn needs_close(&self) -> bool {
        let waits = |report: &DigestReport| {
            !is_serving(report) || self.reports.values().any(|other| differ(report, other))
        };
        self.can_close()
            && self.candidates().next().is_some()
            && (self.order.is_some() || self.reports.values().any(waits))
    }

    fn voters(&self) -> impl Iterator<Item = &DigestReport> {
        self.reports.values().filter(|it| it.is_voter)
    }

    /// Returns the reports that can become the reference.
    fn candidates(&self) -> impl Iterator<Item = &DigestReport> {
        self.voters().filter(|it| self.order != Some(RepairOrder::Member(it.node_id)))
    }

    fn is_served_by_majority(&self, report: &DigestReport) -> bool {
        is_majority(self.candidates().filter(|it| is_serving(it) && agree(it, report)), report)
    }

    pub(crate) fn has_report(&self, node_id: NodeId) -> bool {
        self.reports.contains_key(&node_id)
    }

    /// Returns whether no further entry changes what this node has to do.
    pub(crate) fn is_decided_for(&self, node_id: NodeId) -> bool {
        self.reference.is_some() && self.has_report(node_id)
    }

    /// Returns whether this node serves, and has reported no digest that could cause a repair.
    pub(crate) fn says_nothing_of(&self, node_id: NodeId) -> bool {
        let own = self.reports.get(&node_id);
        own.is_some_and(|it| is_serving(it) && !it.is_exact && !self.is_ordered(node_id))
    }

    /// Returns whether this node is the reference, or has the same digest.
    pub(crate) fn has_reference(&self, node_id: NodeId) -> bool {
        let Some((reference, own)) = self.reference.zip(self.reports.get(&node_id)) else {
            return false;
        };
        reference.node_id == node_id || agree(own, &reference) && !self.is_ordered(node_id)
    }

    /// Returns whether this start of a node has the reference. An earlier one may have had another state,
    /// because a repair is durable only after the next snapshot.
    pub(crate) fn confirms(&self, instance: NodeInstance) -> bool {
        let standing = self.reports.get(&instance.node_id).and_then(|it| it.standing);
        self.has_reference(instance.node_id)
            && standing.is_none_or(|it| it.boot_id == instance.boot_id)
    }

    /// Returns the nodes that have the reference.
    pub(crate) fn sources(&self) -> impl Iterator<Item = NodeId> {
        self.reports.keys().copied().filter(|node_id| self.has_reference(*node_id))
    }

    /// Returns whether an operator has requested the repair of this node.
    pub(crate) fn is_ordered(&self, node_id: NodeId) -> bool {
        match self.order {
            None => false,
            Some(RepairOrder::Member(member)) => member == node_id,
            Some(RepairOrder::Reference(reference)) => reference != node_id,
        }
    }

    /// Returns whether this node must replace its state by the reference.
    pub(crate) fn needs_repair(&self, node_id: NodeId) -> bool {
        let Some(own) = self.reports.get(&node_id).filter(|it| it.standing.is_some()) else {
            return false;
        };
        let differs = own.is_exact && self.verdict(node_id) == Verdict::Different;
        self.reference.is_some()
            && !self.has_reference(node_id)
            && (differs || self.is_ordered(node_id) || !is_serving(own))
    }

    pub(crate) fn verdict(&self, node_id: NodeId) -> Verdict {
        let Some(own) = self.reports.get(&node_id) else { return Verdict::Unchecked };
        let differs = match &self.reference {
            Some(reference) => differ(own, reference),
            None => self.reports.values().any(|other| differ(own, other)),
        };
        if differs {
            let is_exempt = own.standing.is_some_and(|it| it.is_exempt);
            return if is_exempt { Verdict::Unchecked } else { Verdict::Different };
        }
        // A digest that was compared with no other one proves nothing, unless its node is the only voter.
        let compared = self.reports.values().filter(|other| are_comparable(own, other));
        let is_compared = own.voters == 1 || compared.count() > 1;
        match self.reference {
            Some(reference) if agree(own, &reference) && is_compared => Verdict::Equal,
            _ => Verdict::Unchecked,
        }
    }
}

/// `any` is a report of the same comparison, which contains the number of voters.
fn is_majority<'a>(voters: impl Iterator<Item = &'a DigestReport>, any: &DigestReport) -> bool {
    voters.count() > usize::from(any.voters / 2)
}

fn is_serving(report: &DigestReport) -> bool {
    report.standing.is_none_or(|it| it.is_serving)
}

fn are_comparable(one: &DigestReport, other: &DigestReport) -> bool {
    one.digest.is_some() && other.digest.is_some() && one.is_exact == other.is_exact
}

fn agree(one: &DigestReport, other: &DigestReport) -> bool {
    are_comparable(one, other) && one.digest == other.digest
}

fn differ(one: &DigestReport, other: &DigestReport) -> bool {
    are_comparable(one, other) && one.digest != other.digest
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Different, Equal, Unchecked};
    use super::*;
    use crate::types::comparison_step::StateStanding;
    use crate::types::ids::BootId;

    /// Returns the report of a node. The nodes 1 to 3 are the voters, and a higher one has been up
    /// longer. A digest of 0 is missing.
    fn report(node: u64, digest: u64) -> DigestReport {
        DigestReport {
            index: Index(7),
            node_id: NodeId(node),
            program_version: node as u32,
            voters: 3,
            is_voter: node <= 3,
            digest: Some(digest).filter(|it| *it > 0),
            is_exact: true,
            cost_us: None,
            standing: Some(StateStanding {
                boot_id: BootId(1),
                uptime_us: node,
                is_serving: true,
                is_exempt: false,
            }),
        }
    }

    fn reports(digests: &[u64]) -> Vec<DigestReport> {
        (1..).zip(digests).map(|(node, digest)| report(node, *digest)).collect()
    }

    fn standing(report: &mut DigestReport) -> &mut StateStanding {
        report.standing.as_mut().unwrap()
    }

    fn ordered(order: Option<RepairOrder<NodeId>>, reports: Vec<DigestReport>) -> Comparison {
        let mut comparison = Comparison::new(Index(7), Term(1), order);
        reports.into_iter().for_each(|report| comparison.add(report));
        comparison
    }

    fn compare(reports: Vec<DigestReport>) -> Comparison {
        ordered(None, reports)
    }

    fn verdicts(comparison: &Comparison) -> Vec<Verdict> {
        comparison.reports.keys().map(|node_id| comparison.verdict(*node_id)).collect()
    }

    fn repaired(comparison: &Comparison) -> Vec<u64> {
        (1..=5).filter(|node| comparison.needs_repair(NodeId(*node))).collect()
    }

    #[test]
    fn the_majority_of_the_voters_decides_whatever_their_program_versions_are() {
        let comparison = compare(reports(&[10, 10, 11, 11, 11]));
        assert_eq!(verdicts(&comparison), [Equal, Equal, Different, Different, Different]);
        assert_eq!(repaired(&comparison), [3, 4, 5]);
        assert_eq!(Vec::from_iter(comparison.sources()), [NodeId(1), NodeId(2)]);
    }

    #[test]
    fn without_a_majority_the_voter_that_has_been_up_longest_decides() {
        assert_eq!(repaired(&compare(reports(&[10, 11, 12, 13]))), [1, 2, 4]);
    }

    #[test]
    fn a_voter_without_a_digest_lets_no_minority_win() {
        let comparison = compare(reports(&[0, 10, 11]));
        assert!(repaired(&comparison).is_empty() && !comparison.needs_close());
        assert_eq!(verdicts(&comparison), [Unchecked, Different, Different]);
    }

    #[test]
    fn a_missing_voter_delays_the_decision_until_the_comparison_is_closed() {
        let mut comparison = compare(reports(&[10, 11]));
        assert!(repaired(&comparison).is_empty() && comparison.needs_close());
        comparison.close();
        comparison.add(report(3, 10));
        assert_eq!(repaired(&comparison), [1, 3], "the reference never changes");
    }

    #[test]
    fn a_minority_closes_no_comparison() {
        let mut comparison = compare(vec![report(1, 10), report(4, 11)]);
        assert!(!comparison.needs_close());
        comparison.close();
        assert_eq!(repaired(&comparison), [0; 0]);
    }

    #[test]
    fn voters_that_do_not_serve_never_outvote_one_that_does() {
        let mut all = reports(&[10, 11, 11]);
        all[1..].iter_mut().for_each(|it| standing(it).is_serving = false);
        assert_eq!(repaired(&compare(all.clone())), [2, 3]);
        standing(&mut all[0]).is_serving = false;
        assert_eq!(repaired(&compare(all)), [1], "some node always serves");
    }

    #[test]
    fn a_node_that_has_differed_is_repaired_even_without_a_digest() {
        let mut all = reports(&[0, 0, 0]);
        standing(&mut all[2]).is_serving = false;
        assert_eq!(repaired(&compare(all)), [3]);
    }

    #[test]
    fn the_report_of_an_earlier_start_confirms_no_state() {
        let comparison = compare(reports(&[10, 10, 10]));
        let confirms =
            |boot| comparison.confirms(NodeInstance { node_id: NodeId(1), boot_id: BootId(boot) });
        assert!(confirms(1) && !confirms(2));
    }

    #[test]
    fn a_single_digest_is_unchecked() {
        assert_eq!(verdicts(&compare(reports(&[10, 0, 0]))), [Unchecked; 3]);
    }

    #[test]
    fn an_exempt_node_is_equal_or_unchecked() {
        for (digest, verdict) in [(10, Equal), (11, Unchecked)] {
            let mut all = reports(&[10, 10, digest]);
            standing(&mut all[2]).is_exempt = true;
            let comparison = compare(all);
            assert_eq!(verdicts(&comparison), [Equal, Equal, verdict]);
            assert_eq!(repaired(&comparison), [0; 0]);
        }
    }

    #[test]
    fn hashes_of_bytes_and_reports_of_old_levels_cause_no_repair() {
        let changes: [fn(&mut DigestReport); 2] =
            [|it| it.is_exact = false, |it| it.standing = None];
        for change in changes {
            let mut all = reports(&[10, 11, 11]);
            all.iter_mut().for_each(change);
            let comparison = compare(all);
            assert_eq!(verdicts(&comparison), [Different, Equal, Equal]);
            assert_eq!(repaired(&comparison), [0; 0]);
        }
    }

    /// A rolling upgrade gives a state machine its `digest`.
    #[test]
    fn an_exact_digest_is_not_compared_with_a_hash_of_bytes() {
        let mut all = reports(&[10, 10, 11]);
        all[2].is_exact = false;
        assert_eq!(verdicts(&compare(all)), [Equal, Equal, Unchecked]);
    }

    #[test]
    fn an_operator_chooses_a_member_or_the_reference() {
        let member = Some(RepairOrder::Member(NodeId(3)));
        assert_eq!(repaired(&ordered(member, reports(&[10, 10, 10]))), [3]);
        assert_eq!(repaired(&ordered(member, reports(&[0, 0, 0]))), [3]);
        let reference = Some(RepairOrder::Reference(NodeId(3)));
        assert_eq!(repaired(&ordered(reference, reports(&[10, 10, 11, 11]))), [1, 2, 4]);
    }
}
