//! Majorities and the commit rule.

use crate::types::conf_state::{ConfState, MAX_VOTERS};
use crate::types::ids::{Index, NodeId, Term};

/// Returns whether `agreed` returns true for a majority of the voters. Nodes that are not voters do
/// not count.
pub fn is_majority(conf: &ConfState, agreed: impl Fn(NodeId) -> bool) -> bool {
    conf.voters.iter().filter(|voter| agreed(**voter)).count() > conf.voter_count() / 2
}

/// Returns the highest value that a majority of the voters has reached. `value` returns the value
/// of one voter. A voter without a node id has the default value.
pub fn reached_by_majority<T: Ord + Copy + Default>(
    conf: &ConfState,
    value: impl Fn(NodeId) -> T,
) -> T {
    // The leader calls this for each reply, so it does not allocate. Each configuration in the log
    // is valid, which limits the number of voters.
    let (mut values, count) = ([T::default(); MAX_VOTERS], conf.voter_count());
    for (slot, voter) in values.iter_mut().zip(&conf.voters) {
        *slot = value(*voter);
    }
    values[..count].sort_unstable();
    // A majority of the voters has reached at least this value.
    values[count.saturating_sub(1) / 2]
}

/// Returns the new commit index (Raft §5.3, §5.4.2). An entry of the leader's current term is
/// committed when a majority has it on disk. This also commits all entries before it. Entries of
/// older terms are never committed by counting their copies.
pub fn commit_index(
    conf: &ConfState,
    match_index: impl Fn(NodeId) -> Index,
    term_at: impl Fn(Index) -> Option<Term>,
    current_term: Term,
    commit_index: Index,
) -> Index {
    let reached = reached_by_majority(conf, match_index);
    if reached > commit_index && term_at(reached) == Some(current_term) {
        reached
    } else {
        commit_index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(voters: u64, learners: u64) -> ConfState {
        ConfState {
            voters: (1..=voters).map(NodeId).collect(),
            learners: (voters + 1..=voters + learners).map(NodeId).collect(),
            ..ConfState::default()
        }
    }

    /// Pitfall half-counted-as-majority: tests every subset of 1 to 9 voters, with two learners
    /// that must not count.
    #[test]
    fn majority_is_more_than_half_of_the_voters() {
        for voters in 1..=9u64 {
            let conf = conf(voters, 2);
            for set in 0..1u64 << (voters + 2) {
                let agreed = |who: NodeId| set >> (who.0 - 1) & 1 == 1;
                let among_voters = (set & ((1 << voters) - 1)).count_ones();
                assert_eq!(
                    is_majority(&conf, agreed),
                    u64::from(among_voters) * 2 > voters,
                    "{voters} voters, set {set:b}"
                );
            }
        }
    }

    #[test]
    fn reached_by_majority_matches_a_naive_search() {
        for voters in 1..=5u64 {
            let conf = conf(voters, 1);
            for code in 0..4u64.pow(voters as u32) {
                let value = |who: NodeId| {
                    if who.0 > voters { 99 } else { code / 4u64.pow(who.0 as u32 - 1) % 4 }
                };
                let naive = (0..4)
                    .rev()
                    .find(|&least| is_majority(&conf, |who| value(who) >= least))
                    .unwrap_or(0);
                assert_eq!(reached_by_majority(&conf, value), naive, "{voters}, {code}");
            }
        }
    }

    /// A voter that was missing at the bootstrap counts as a voter, but never agrees.
    #[test]
    fn voter_without_a_node_id_never_agrees() {
        let conf = ConfState { unknown_voters: 1, ..conf(2, 0) };
        assert!(!is_majority(&conf, |who| who == NodeId(1)));
        assert!(is_majority(&conf, |_| true));
        assert_eq!(reached_by_majority(&conf, |who| who.0), 1);
    }

    /// Pitfall old-term-commit: an entry of an older term is not committed by counting its copies.
    #[test]
    fn only_entries_of_the_current_term_are_committed_by_counting() {
        let conf = conf(3, 0);
        let term_at = |index: Index| Some(Term(if index.0 <= 2 { 2 } else { 4 }));
        let at = |index| move |_| Index(index);
        assert_eq!(commit_index(&conf, at(2), term_at, Term(4), Index(1)), Index(1));
        assert_eq!(commit_index(&conf, at(3), term_at, Term(4), Index(1)), Index(3));
    }
}
