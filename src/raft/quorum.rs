//! Majorities and the commit rule.

use crate::ids::{Index, NodeId, Term};
use crate::membership::{MAX_VOTERS, Membership};

/// Returns whether `agreed` returns true for a majority of the voters. Nodes that are not voters do
/// not count.
pub fn is_majority(members: &Membership, agreed: impl Fn(NodeId) -> bool) -> bool {
    let agreeing = members.voters().filter(|member| member.node_id.is_some_and(&agreed)).count();
    agreeing >= members.majority()
}

/// Returns the highest value that a majority of the voters has reached. `value` returns the value
/// of one voter. A voter without a node id has the default value.
pub fn reached_by_majority<T: Ord + Copy + Default>(
    members: &Membership,
    value: impl Fn(NodeId) -> T,
) -> T {
    // The leader calls this for each reply, so it does not allocate. Each membership in the log is
    // valid, which limits the number of voters.
    let (mut values, mut count) = ([T::default(); MAX_VOTERS], 0);
    for voter in members.voters() {
        values[count] = voter.node_id.map_or(T::default(), &value);
        count += 1;
    }
    values[..count].sort_unstable();
    // A majority of the voters has reached at least this value.
    values[count.saturating_sub(1) / 2]
}

/// Returns the new commit index (Raft §5.3, §5.4.2). An entry of the leader's current term is
/// committed when a majority has it on disk. This also commits all entries before it. Entries of
/// older terms are never committed by counting their copies.
pub fn commit_index(
    members: &Membership,
    match_index: impl Fn(NodeId) -> Index,
    term_at: impl Fn(Index) -> Option<Term>,
    current_term: Term,
    commit_index: Index,
) -> Index {
    let reached = reached_by_majority(members, match_index);
    if reached > commit_index && term_at(reached) == Some(current_term) {
        reached
    } else {
        commit_index
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ClusterId;
    use crate::membership::{Member, MemberRole};

    fn members(voters: u64, learners: u64) -> Membership {
        let member = |number: u64, voter| Member {
            name: format!("node{number}"),
            address: ([127, 0, 0, 1], 1).into(),
            node_id: Some(NodeId(number)),
            role: if voter { MemberRole::Voter } else { MemberRole::Learner },
        };
        let all = (1..=voters)
            .map(|number| member(number, true))
            .chain((voters + 1..=voters + learners).map(|number| member(number, false)));
        Membership::new(ClusterId(1), all.collect())
    }

    /// Pitfall half-counted-as-majority: tests every subset of 1 to 9 voters, with two learners
    /// that must not count.
    #[test]
    fn majority_is_more_than_half_of_the_voters() {
        for voters in 1..=9u64 {
            let members = members(voters, 2);
            for set in 0..1u64 << (voters + 2) {
                let agreed = |who: NodeId| set >> (who.0 - 1) & 1 == 1;
                let among_voters = (set & ((1 << voters) - 1)).count_ones();
                assert_eq!(
                    is_majority(&members, agreed),
                    u64::from(among_voters) * 2 > voters,
                    "{voters} voters, set {set:b}"
                );
            }
        }
    }

    #[test]
    fn reached_by_majority_matches_a_naive_search() {
        for voters in 1..=5u64 {
            let members = members(voters, 1);
            for code in 0..4u64.pow(voters as u32) {
                let value = |who: NodeId| {
                    if who.0 > voters { 99 } else { code / 4u64.pow(who.0 as u32 - 1) % 4 }
                };
                let naive = (0..4)
                    .rev()
                    .find(|&least| is_majority(&members, |who| value(who) >= least))
                    .unwrap_or(0);
                assert_eq!(reached_by_majority(&members, value), naive, "{voters}, {code}");
            }
        }
    }

    /// A voter that was missing at the bootstrap counts as a voter, but never agrees.
    #[test]
    fn voter_without_a_node_id_never_agrees() {
        let mut members = members(3, 0);
        members.members[2].node_id = None;
        assert!(!is_majority(&members, |who| who == NodeId(1)));
        assert!(is_majority(&members, |_| true));
        assert_eq!(reached_by_majority(&members, |who| who.0), 1);
    }

    /// Pitfall old-term-commit: an entry of an older term is not committed by counting its copies.
    #[test]
    fn only_entries_of_the_current_term_are_committed_by_counting() {
        let members = members(3, 0);
        let term_at = |index: Index| Some(Term(if index.0 <= 2 { 2 } else { 4 }));
        let at = |index| move |_| Index(index);
        assert_eq!(commit_index(&members, at(2), term_at, Term(4), Index(1)), Index(1));
        assert_eq!(commit_index(&members, at(3), term_at, Term(4), Index(1)), Index(3));
    }
}
