//! Decides which cluster a client uses, if the nodes of its file belong to different ones.
//!
//! Nodes that have lost their disks can form a second cluster, in which all data would be missing. So a
//! client that has seen a leader ignores all clusters except for its own, and those that were restored
//! from it. Among these, the first rule that applies counts:
//!
//! 1. The client keeps a cluster that has had a majority, if it has a leader and reports no split.
//! 2. It uses the cluster of more than half of the voters.
//! 3. It keeps a cluster of which any node answers.
//! 4. After all these voters have answered or are unreachable, it uses the cluster with the most of
//!    them, unless this cluster reports a split. A restore starts with one node.

use crate::remote::wire::{Pong, Standing};
use crate::types::ids::ClusterId;

/// The last pong of a node.
#[derive(Clone, Copy)]
pub(super) struct NodePong<'a> {
    pub(super) pong: &'a Pong,
    /// Whether the node is one of the voters that decide.
    pub(super) counts: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Verdict {
    /// More answers are needed.
    #[default]
    Open,
    /// `None` stands for the nodes that belong to no cluster yet.
    Use(Option<ClusterId>),
    /// No cluster is safe to use.
    Split,
    /// The nodes that answer have lost the cluster of this client.
    Lost,
}

#[derive(Debug, Default)]
pub(super) struct Choice {
    verdict: Verdict,
    /// The last cluster that the client has used.
    cluster: Option<ClusterId>,
    has_had_majority: bool,
    /// Whether this cluster has had a leader, so that the program may rely on its data.
    is_bound: bool,
}

impl Choice {
    pub(super) fn verdict(&self) -> Verdict {
        self.verdict
    }

    pub(super) fn has_had_majority(&self) -> bool {
        self.has_had_majority
    }

    /// Returns whether the node with this pong may get calls.
    pub(super) fn accepts(&self, pong: &Pong) -> bool {
        let Verdict::Use(cluster) = self.verdict else { return false };
        pong.standing > Standing::Removed && pong.cluster == cluster
    }

    /// Returns whether a pong names another cluster than the last one that the client has used.
    pub(super) fn is_foreign(&self, pong: &Pong) -> bool {
        self.cluster.zip(pong.cluster).is_some_and(|(own, other)| own != other)
    }

    /// Returns whether this pong makes the answers of the other nodes unnecessary.
    pub(super) fn is_confirmed_by(&self, pong: &Pong) -> bool {
        let is_settled = self.is_bound && self.has_had_majority;
        is_settled && self.accepts(pong) && pong.has_leader() && !pong.is_split
    }

    /// Decides again. This number of `voters` decides, and `is_complete` is whether each has
    /// answered or is unreachable. Returns whether the client has changed from one cluster to another.
    pub(super) fn update<'a>(
        &mut self,
        answers: impl Iterator<Item = NodePong<'a>> + Clone,
        voters: usize,
        is_complete: bool,
    ) -> bool {
        let answers = answers.filter(|it| it.pong.standing > Standing::Removed);
        let of = |cluster| answers.clone().filter(move |it| it.pong.cluster == Some(cluster));
        let own = || self.cluster.into_iter().flat_map(of);
        if own().any(|it| self.is_confirmed_by(it.pong)) {
            return false;
        }
        let votes = |cluster| of(cluster).filter(|it| it.counts).count();
        let bound = self.cluster.filter(|_| self.is_bound);
        let may_use = |other: &ClusterId| bound.is_none_or(|own| other.continues(own));
        let candidates = answers.clone().filter_map(|it| it.pong.cluster).filter(may_use);
        let best = candidates.clone().max_by_key(|it| (votes(*it), Some(*it) == self.cluster));
        let has_majority = best.is_some_and(|best| 2 * votes(best) > voters);
        self.verdict = match best {
            _ if has_majority => Verdict::Use(best),
            _ if own().next().is_some() => Verdict::Use(self.cluster),
            _ if !is_complete => Verdict::Open,
            None if self.is_bound && answers.clone().next().is_some() => Verdict::Lost,
            None if self.is_bound => Verdict::Open,
            None => Verdict::Use(None),
            Some(best) if of(best).any(|it| it.pong.is_split) => Verdict::Split,
            Some(best) if candidates.clone().any(|it| it != best && votes(it) == votes(best)) => {
                Verdict::Split
            }
            Some(_) => Verdict::Use(best),
        };
        let Verdict::Use(cluster) = self.verdict else { return false };
        let has_changed = self.cluster.zip(cluster).is_some_and(|(old, new)| old != new);
        self.cluster = cluster.or(self.cluster);
        self.is_bound |= answers.clone().any(|it| self.accepts(it.pong) && it.pong.has_leader());
        self.has_had_majority = has_majority || self.has_had_majority && !has_changed;
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a voter of the file: the number of its cluster, with `!` if it reports a split.
    /// Cluster 2 is restored from 1, and 3 is another one. `0` has no cluster, `-` is unreachable and `?` has not answered yet.
    fn update(choice: &mut Choice, nodes: &str) -> (Verdict, bool) {
        let pong = |word: &str| Pong {
            standing: if word == "0" { Standing::WithoutLeader } else { Standing::WithLeader },
            term: 1,
            commit_index: 1,
            voters: Vec::new(),
            feature_level: 3,
            cluster: word[..1].parse().ok().filter(|id| *id > 0).map(cluster),
            is_split: word.ends_with('!'),
            is_restored: false,
            name: String::new(),
        };
        let pongs = Vec::from_iter(nodes.split(' ').filter(|it| !"-?".contains(it)).map(pong));
        let answers = pongs.iter().map(|pong| NodePong { pong, counts: true });
        let has_changed = choice.update(answers, nodes.split(' ').count(), !nodes.contains('?'));
        (choice.verdict, has_changed)
    }

    fn cluster(number: u64) -> ClusterId {
        let first = ClusterId(0x123456ff_00000001);
        [first, first.restored(7), ClusterId(3)][number as usize - 1]
    }

    fn uses(number: u64) -> Verdict {
        Verdict::Use(Some(cluster(number)))
    }

    #[test]
    fn a_new_client_uses_the_cluster_of_most_nodes_and_no_minority_with_a_split() {
        for (nodes, verdict) in [
            ("1 ? ?", Verdict::Open),
            ("1 1 ?", uses(1)),
            ("2! 1 1", uses(1)),
            ("2! 1! 1!", uses(1)),
            ("2! - -", Verdict::Split),
            ("2 1 -", Verdict::Split),
            ("2 1 1 - -", uses(1)),
            ("2 0 -", uses(2)),
            ("2!", uses(2)),
            ("0 0 -", Verdict::Use(None)),
        ] {
            assert_eq!(update(&mut Choice::default(), nodes), (verdict, false), "{nodes}");
        }
    }

    #[test]
    fn a_client_follows_a_restore_but_no_second_cluster() {
        for (first, then, verdict, has_changed) in [
            ("1 1 1", "2 ? ?", Verdict::Open, false),
            ("1 1 1", "2 - -", uses(2), true),
            ("1 1 1", "2 2 -", uses(2), true),
            ("1 1 1", "3 - -", Verdict::Lost, false),
            ("1 1 1", "3 3 3", Verdict::Lost, false),
            ("1 1 1", "0 0 0", Verdict::Lost, false),
            ("1 1 1", "2! - -", Verdict::Split, false),
            ("1 1 1", "2 1! -", uses(1), false),
            ("1 1 1", "2 2 1", uses(1), false),
            ("1 1 1", "3! 3! 1!", uses(1), false),
            ("2 - -", "- 1 1", Verdict::Lost, false),
            ("0 0 0", "3 3 3", uses(3), false),
        ] {
            let mut choice = Choice::default();
            update(&mut choice, first);
            assert_eq!(update(&mut choice, then), (verdict, has_changed), "{first}, then {then}");
        }
    }
}
