//! Notifies former members of their removal, so that they stop sending requests. `raft::removal`
//! handles the notices.

use crate::ids::{Index, NodeId, NodeInstance};
use crate::membership::Membership;
use crate::membership::message::Hello;
use crate::protocol::message::Message;
use crate::raft::StepError;
use crate::raft::message::RaftMessage;
use crate::raft::message::RemovedNotice;

use super::Protocol;

impl Protocol {
    /// Returns the notice for a node that the committed membership at `index` does not contain.
    pub(super) fn removed_notice(&self, index: Index) -> Message {
        let commit_term = self.log().term_at(self.commit_index());
        let commit_term = commit_term.expect("the commit index is within the log");
        Message::Raft(RaftMessage::Removed(RemovedNotice { index, commit_term }))
    }

    /// Notifies a node of its removal, and sends it the membership. If the node has contact only
    /// with other removed nodes, it can then notify them.
    pub(super) fn notify_of_removal(&mut self, to: NodeInstance, index: Index) {
        if self.send_to_instance(to, self.removed_notice(index)) {
            self.send_membership_hint(to.node_id, Index(0));
        }
    }

    /// Notifies former members of their removal, together with the heartbeats.
    pub(super) fn notify_removed(&mut self) {
        let Some(duties) = &mut self.duties else { return };
        for former_member in duties.autopilot.next_removed_notices() {
            let peer = self.peers.by_node_id(former_member);
            let instance = peer.and_then(|peer| peer.verified);
            if let Some((instance, index)) = instance.zip(self.removal_index(former_member)) {
                self.notify_of_removal(instance, index);
            }
        }
    }

    /// Notifies a former member of its removal. A leader also drops the message, even if its term
    /// is newer.
    ///
    /// Only members request votes. So a node that requests one was removed if the latest known
    /// membership does not contain this node. That membership may come from another node and be
    /// newer than the own log, for example if several nodes were removed while they were isolated,
    /// and have contact only with each other.
    pub(super) fn check_member(
        &mut self,
        from: NodeInstance,
        message: &Message,
    ) -> Result<(), StepError> {
        let requests_vote =
            matches!(message.raft(), Some(RaftMessage::PreVote(_) | RaftMessage::RequestVote(_)));
        if !requests_vote && !self.leads()
            || matches!(message, Message::Raft(RaftMessage::Removed(_)))
        {
            return Ok(());
        }
        let is_absent = |members: &Membership| !members.names(from.node_id);
        let hint = self.peers.membership_hint().filter(|_| requests_vote);
        let hint = hint.filter(|(_, members)| is_absent(members)).map(|(index, _)| *index);
        let Some(index) = self.removal_index(from.node_id).or(hint) else { return Ok(()) };
        self.notify_of_removal(from, index);
        if self.leads() { Err(StepError::NoMember) } else { Ok(()) }
    }

    /// Returns the index at which a former member was removed, if this is committed.
    pub(super) fn removal_index(&self, node_id: NodeId) -> Option<Index> {
        self.memberships().removal_index(node_id, self.commit_index())
    }

    /// Returns whether another node id has replaced that of the sender of a `Hello`.
    pub(super) fn is_superseded(&self, hello: &Hello, node_id: NodeId) -> bool {
        let is_replaced_in = |members: &Membership| {
            let member = members.named(&hello.name);
            member.is_some_and(|it| it.node_id != Some(node_id)) && members.was_removed(node_id)
        };
        let peer = self.peers.by_name(&hello.name);
        let is_replaced = self.members().is_some_and(is_replaced_in)
            || peer.is_some_and(|peer| peer.is_superseded(node_id, hello.is_uninitialized));
        is_replaced && !self.may_lead_after_replacement(node_id)
    }

    /// Returns whether a node id may be the leader, although it was replaced according to this node.
    /// The entry with the replacement may be lost, or the node id may have been added again. Only
    /// the leader can correct the own log, so it must not be ignored.
    fn may_lead_after_replacement(&self, node_id: NodeId) -> bool {
        let memberships = self.memberships();
        let may_be_lost = memberships.current_index() > self.commit_index();
        let earlier = memberships.before_current().filter(|_| may_be_lost);
        let mut others = earlier.into_iter().chain(self.peers.hints());
        self.leader().is_none() && others.any(|members| members.names(node_id))
    }
}
