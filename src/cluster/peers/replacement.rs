//! Compares the verified instances with the membership, to find the members that the leader has to
//! replace. A node that has lost its log returns with the same name and a new node id.

use crate::types::ids::{NodeInstance, Time};

use super::{ANSWER_MAX_AGE_US, Peer, PeerTable};
use crate::types::membership::{Member, MemberRole, Membership};

impl PeerTable {
    /// Returns the membership after verified instances have replaced the members of the same names,
    /// or `None` if no member has to be replaced.
    ///
    /// Voters and future voters come first, one at a time. Learners do not affect any majority, so
    /// all of them are replaced at once. Each entry contains the whole membership, so one entry
    /// per learner would take megabytes in a large cluster.
    pub fn with_replacements(&self, members: &Membership, now: Time) -> Option<Membership> {
        let replacements =
            self.peers.iter().filter_map(|peer| self.replacement(peer, members, now));
        let (learners, voters): (Vec<Member>, Vec<Member>) =
            replacements.partition(|member| member.role == MemberRole::Learner);
        if let Some(next) = voters.into_iter().find_map(|voter| members.with(voter)) {
            return Some(next);
        }
        let mut next: Option<Membership> = None;
        for learner in learners {
            if let Some(with_learner) = next.as_ref().unwrap_or(members).with(learner) {
                next = Some(with_learner);
            }
        }
        next
    }

    /// Returns the member that the verified instance of a peer has to become, if there is one.
    ///
    /// The instance must be uninitialized, or already belong to this cluster: the entry that added
    /// it may have been lost with a leader. A voter that was missing at the bootstrap gets its
    /// planned role. A voter that lost its log has to catch up first.
    fn replacement(&self, peer: &Peer, members: &Membership, now: Time) -> Option<Member> {
        let instance = peer.verified?;
        // An older answer may come from an instance that was itself replaced by the current
        // member. The current member would then be excluded for good.
        let recent = peer.answered_seq > peer.membership_seq
            && peer.answered_at.is_some_and(|at| now.since(at) <= ANSWER_MAX_AGE_US);
        let ours = peer.is_uninitialized || peer.cluster == members.cluster;
        // This is called after each commit, so the cheap conditions come first.
        if !ours
            || !recent
            || !peer.supports(members.versions)
            || members.is_member(instance.node_id)
            || members.was_removed(instance.node_id)
        {
            return None;
        }
        let was = members.named(&peer.node.name)?;
        let role = match (was.role, was.node_id) {
            (MemberRole::Voter, Some(_)) => MemberRole::PromotingLearner,
            (role, _) => role,
        };
        let (node_id, address) = (Some(instance.node_id), self.address_in_use(peer));
        Some(Member { name: was.name.clone(), address, node_id, role })
    }

    /// Finds peers whose verified node id is not in the membership. The leader keeps challenging
    /// these, because they may have to be added again, or notified of their removal. On other
    /// nodes, `members` is `None`.
    pub fn update_unlisted(&mut self, members: Option<&Membership>) {
        for peer in &mut self.peers {
            peer.not_in_membership = match (members, peer.verified) {
                (Some(members), Some(NodeInstance { node_id: verified, .. })) => {
                    let former = members.was_removed(verified);
                    let member = members.named(&peer.node.name);
                    let superseded = former && member.is_some_and(|m| m.node_id.is_some());
                    let ours = peer.cluster == members.cluster;
                    !members.is_member(verified) && (superseded || ours && !former)
                }
                _ => false,
            };
        }
    }
}
