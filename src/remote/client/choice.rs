//! Decides which cluster a client uses, if the nodes of its file belong to different ones.
//!
//! A node that has lost its disk can lead a second cluster, in which all writes would be lost. A
//! restore also starts with one node. The first rule that applies counts:
//!
//! 1. The client keeps a cluster that has had a majority, if it has a leader and reports no split.
//! 2. It uses the cluster of more than half of the voters.
//! 3. It keeps a cluster of which any node answers.
//! 4. After all these voters have answered or are unreachable, it uses the cluster with the most of
//!    them, unless this cluster reports a split. A running client also requires a restored cluster,
//!    because its own one may only pause.

use crate::remote::wire::{Pong, Standing};
use crate::types::ids::ClusterId;

/// The last pong of a node.
#[derive(Clone, Copy)]
pub(super) struct Answer<'a> {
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
}

#[derive(Debug, Default)]
pub(super) struct Choice {
    verdict: Verdict,
    /// The last cluster that the client has used.
    cluster: Option<ClusterId>,
    has_had_majority: bool,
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
        self.has_had_majority && self.accepts(pong) && pong.has_leader() && !pong.is_split
    }

    /// Decides again. This number of `voters` decides, and `is_complete` is whether each has
    /// answered or is unreachable. Returns whether the client has changed from one cluster to another.
    pub(super) fn update<'a>(
        &mut self,
        answers: impl Iterator<Item = Answer<'a>> + Clone,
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
        let candidates = answers.clone().filter_map(|it| it.pong.cluster);
        let best = candidates.clone().max_by_key(|it| (votes(*it), Some(*it) == self.cluster));
        let has_majority = best.is_some_and(|best| 2 * votes(best) > voters);
        self.verdict = match best {
            _ if has_majority => Verdict::Use(best),
            _ if own().next().is_some() => Verdict::Use(self.cluster),
            _ if !is_complete => Verdict::Open,
            None => Verdict::Use(None),
            Some(best) if of(best).any(|it| it.pong.is_split) => Verdict::Split,
            Some(best) if self.cluster.is_some() && !of(best).any(|it| it.pong.is_restored) => {
                Verdict::Split
            }
            Some(best) if candidates.clone().any(|it| it != best && votes(it) == votes(best)) => {
                Verdict::Split
            }
            Some(_) => Verdict::Use(best),
        };
        let Verdict::Use(cluster) = self.verdict else { return false };
        let has_changed = self.cluster.zip(cluster).is_some_and(|(old, new)| old != new);
        self.cluster = cluster.or(self.cluster);
        self.has_had_majority = has_majority || self.has_had_majority && !has_changed;
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a voter of the file: the number of its cluster, with `r` if it is restored, and `!` if it reports a split.
    /// `0` has no cluster, `-` is unreachable and `?` has not answered yet.
    fn update(choice: &mut Choice, nodes: &str) -> (Verdict, bool) {
        let pong = |word: &str| Pong {
            standing: if word == "0" { Standing::WithoutLeader } else { Standing::WithLeader },
            term: 1,
            commit_index: 1,
            voters: Vec::new(),
            feature_level: 3,
            cluster: word[..1].parse().ok().filter(|id| *id > 0).map(ClusterId),
            is_split: word.ends_with('!'),
            is_restored: word.contains('r'),
            name: String::new(),
        };
        let pongs = Vec::from_iter(nodes.split(' ').filter(|it| !"-?".contains(it)).map(pong));
        let answers = pongs.iter().map(|pong| Answer { pong, counts: true });
        let has_changed = choice.update(answers, nodes.split(' ').count(), !nodes.contains('?'));
        (choice.verdict, has_changed)
    }

    fn uses(id: u64) -> Verdict {
        Verdict::Use(Some(ClusterId(id)))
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
            ("1 1 1", "2r - -", uses(2), true),
            ("1 1 1", "2 - -", Verdict::Split, false),
            ("1 1 1", "2 2 -", uses(2), true),
            ("1 1 1", "2r! - -", Verdict::Split, false),
            ("1 1 1", "2 1! -", uses(1), false),
            ("1 1 1", "2 2 1", uses(1), false),
            ("1 1 1", "2! 2! 1!", uses(2), true),
            ("2 - -", "2 1 1", uses(1), true),
        ] {
            let mut choice = Choice::default();
            update(&mut choice, first);
            assert_eq!(update(&mut choice, then), (verdict, has_changed), "{first}, then {then}");
        }
    }
}
