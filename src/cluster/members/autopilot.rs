//! Membership changes that a leader makes on its own. It replaces members that have lost their logs
//! ([`PeerTable::with_replacements`](crate::cluster::peers::PeerTable::with_replacements)), updates
//! addresses, and lets new members vote when they have caught up. It also notifies former members
//! of their removal.
//!
//! # Replacing a voter
//!
//! ```text
//!   node                                         leader
//!     has lost its log, restarts with a new node id
//!     is verified                          ──►     entry 1: the new node id replaces the old one,
//!                                                  as a learner
//!     receives the log and catches up      ──►     entry 2: the new node id becomes a voter
//! ```
//!
//! The second entry is appended only after the first one is committed. If a single entry replaced
//! the voter, a late vote of the old node id could help to elect one leader, and a vote of the new
//! node id another one. With two entries, any majority before a change overlaps with any majority
//! after it (thesis §4.1). In the meantime the cluster has one voter less, so the loss never
//! increases the number of votes that a majority needs.
//!
//! # Promotion
//!
//! A future voter receives the log in rounds, and is promoted when a round takes at most an
//! election timeout (thesis §4.2.1). A voter that is further behind could delay commits.
//!
//! If the load fills the leader's link, or the member is far away, the rounds never become that
//! short. The member is then promoted anyway if a majority needs no more votes than before, as with
//! three voters instead of two. The other voters can still commit without it, and the cluster
//! survives one more failure.
//!
//! The member keeps its vote when the number of voters becomes even again. It then increases the
//! majority, so commits can wait for it after a failure. Safety does not depend on how far a new
//! voter is behind: the promotion is an ordinary change of one voter.
//!
//! # Guarantees
//!
//! A voter counts as *lost* from the moment when it loses its log until its new node id is a voter
//! in the committed membership. As long as the lost voters are a minority, no committed entry is
//! lost: a lost voter can neither vote nor acknowledge entries, so every majority that elects a
//! leader contains a voter that still has the entry. This depends on the assumptions in
//! `cluster::bootstrap`.
//!
//! The tests explore all orders of such losses for three nodes (`src/tests/explore`), and the
//! simulator tests random ones in larger clusters.
//!
//! A membership is in force as soon as it is in the log (Raft §6). So a single loss can stop the
//! cluster in two cases:
//!
//! - A new voter is needed from the entry that makes it a voter, even before this entry is
//!   committed. If there is only one other voter, the cluster stops when the new one loses its log.
//! - Before the leader removes a voter, it checks that a majority of the remaining voters is
//!   reachable. One of these may lose its log just after this check.
//!
//! If half of the voters or more are lost, the cluster continues only if the leader still runs and
//! can commit the replacement with the remaining voters. For example, the leader of two voters can
//! replace the other voter alone, if this one returns before the leader steps down. Otherwise no
//! leader can be elected. The nodes then log a warning, and never continue without the lost
//! entries.

use std::collections::BTreeMap;

use crate::types::ids::{Index, NodeId, Time};
use crate::types::membership::{Member, MemberRole, Membership};

/// Number of heartbeats at which a former member is notified of its removal.
const REMOVED_NOTICES: u32 = 20;

/// The current round in which a future voter catches up (thesis §4.2.1).
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
struct CatchUpRound {
    /// The leader's commit index when the round started.
    target: Index,
    started_at: Time,
    /// Duration of the previous round in microseconds, if that round was too slow.
    slow_round_us: Option<u64>,
}

/// The nodes that join or leave, as seen by the leader.
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub struct Autopilot {
    /// The current round of each future voter.
    catch_up_rounds: BTreeMap<NodeId, CatchUpRound>,
    /// Former members, and how many notices each of them still gets.
    pub(in crate::cluster) removed_notices: BTreeMap<NodeId, u32>,
}

/// The log of a follower, as seen by the leader.
#[derive(Clone, Copy, Debug)]
pub struct FollowerLog {
    /// The last entry that is known to match the leader's log.
    pub match_index: Index,
    /// Whether the follower has recently replied.
    pub is_in_contact: bool,
}

impl Autopilot {
    /// Returns the membership with one more voter, if a future voter is ready: it has recently
    /// replied, and received a round of the log within `max_round_us`. If the majority does not
    /// grow, it is also ready when a round takes more than half as long as the previous one.
    ///
    /// A round ends at the commit index of the leader. Under load, the leader's log grows all the
    /// time, so a follower may never reach its end. `follower` returns `None` for a node that is
    /// not verified, or that has returned with another node id.
    pub fn promotion(
        &mut self,
        members: &Membership,
        commit_index: Index,
        max_round_us: u64,
        follower: impl Fn(NodeId) -> Option<FollowerLog>,
        now: Time,
    ) -> Option<Membership> {
        let is_joining = |member: &&Member| member.role == MemberRole::PromotingLearner;
        self.catch_up_rounds.retain(|node_id, _| {
            members.member(*node_id).is_some_and(|member| is_joining(&member))
        });
        for member in members.members.iter().filter(is_joining) {
            let Some(node_id) = member.node_id else { continue };
            let Some(follower) = follower(node_id) else { continue };
            let next_round =
                CatchUpRound { target: commit_index, started_at: now, slow_round_us: None };
            let round = self.catch_up_rounds.entry(node_id).or_insert(next_round);
            if follower.match_index < round.target {
                continue;
            }
            let round_us = now.since(round.started_at);
            let is_fast = round_us <= max_round_us;
            let stays_behind = round.slow_round_us.is_some_and(|before| round_us > before / 2);
            *round = CatchUpRound { slow_round_us: (!is_fast).then_some(round_us), ..next_round };
            let keeps_majority = members.voters().count().is_multiple_of(2);
            if follower.is_in_contact && (is_fast || stays_behind && keeps_majority) {
                return members.with(Member { role: MemberRole::Voter, ..member.clone() });
            }
        }
        None
    }

    /// Notifies a former member of its removal from now on.
    pub fn add_removed(&mut self, node_id: NodeId) {
        self.removed_notices.insert(node_id, REMOVED_NOTICES);
    }

    /// Returns the former members to notify at this heartbeat.
    pub fn next_removed_notices(&mut self) -> Vec<NodeId> {
        let former_members = self.removed_notices.keys().copied().collect();
        self.removed_notices.retain(|_, left| {
            *left -= 1;
            *left > 0
        });
        former_members
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::ClusterId;

    const MAX_ROUND_US: u64 = 300;

    /// Returns after how many rounds a future voter joins this number of voters and a learner. The
    /// rounds take `rounds_us`. The future voter is out of contact at the end of `silent_round`.
    fn rounds_until_promotion(
        voters: u64,
        rounds_us: &[u64],
        silent_round: Option<u64>,
    ) -> Option<usize> {
        let member = |node_id: u64| Member {
            name: format!("node{node_id}"),
            node_id: Some(NodeId(node_id)),
            role: match node_id {
                1 => MemberRole::Learner,
                2 => MemberRole::PromotingLearner,
                _ => MemberRole::Voter,
            },
            address: ([127, 0, 0, 1], node_id as u16).into(),
        };
        let members = Membership::new(ClusterId(1), (1..=voters + 2).map(member).collect());
        let (mut autopilot, mut now) = (Autopilot::default(), Time(0));
        // The first call starts the first round. The follower is always one round behind.
        [0].iter().chain(rounds_us).zip(0..).position(|(round_us, index)| {
            now = Time(now.0 + round_us);
            let is_in_contact = silent_round != Some(index);
            let log = |_| Some(FollowerLog { match_index: Index(index), is_in_contact });
            autopilot.promotion(&members, Index(index + 1), MAX_ROUND_US, log, now).is_some()
        })
    }

    #[test]
    fn a_member_that_catches_up_is_promoted_after_its_first_fast_round() {
        for voters in 1..=4 {
            assert_eq!(
                rounds_until_promotion(voters, &[4_000, 2_000, 900, 300, 10], None),
                Some(4)
            );
        }
    }

    #[test]
    fn a_member_that_stays_behind_is_promoted_only_if_the_majority_does_not_grow() {
        let rounds_us = [4_000, 1_000, 600, 600, 900];
        let rounds = [1, 2, 3, 4].map(|voters| rounds_until_promotion(voters, &rounds_us, None));
        assert_eq!(rounds, [None, Some(3), None, Some(3)]);
    }

    #[test]
    fn a_member_that_stays_behind_is_not_promoted_while_it_is_silent() {
        assert_eq!(rounds_until_promotion(2, &[600, 600, 600], Some(2)), Some(3));
    }

    /// The rounds of a stopped member are fast while nothing is committed.
    #[test]
    fn a_member_that_returns_gets_time_to_catch_up() {
        assert_eq!(rounds_until_promotion(2, &[10, 4_000, 900, 10], Some(1)), Some(4));
    }
}
