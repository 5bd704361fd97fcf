//! Notifies former members of their removal, and handles these notices.
//!
//! A node is *removed* if the committed membership lists it as a former member, or if another node
//! notifies it. It then starts no elections and sends no client requests to the leader. A leader
//! ignores the messages of a former member, including newer terms. The only exception is a notice
//! that the leader was removed. Followers ignore the candidacy of a former member while they hear
//! from a leader (thesis §4.2.3). So a former member that follows the protocol cannot disturb the
//! cluster.

use crate::cluster::wire::membership::{Hello, RemovedNotice};
use crate::cluster::wire::message::Message;
use crate::raft::message::RaftMessage;
use crate::types::ids::{Index, NodeId, NodeInstance, Time};
use crate::types::membership::Membership;
use crate::types::role::Role;

use super::memberships::members_in;
use super::trace::{TraceEvent, TraceLevel};
use super::{Cluster, InputError};

/// The reports of other nodes about the removal of this node.
#[derive(Clone, Debug, Default)]
pub(super) struct Removal {
    /// The latest notice. It becomes invalid when this node is added again.
    pub(super) notice: Option<RemovedNotice>,
    /// Whether the current removal was logged.
    is_logged: bool,
}

/// Sends the notices.
impl Cluster {
    /// Returns the notice for a node that the committed membership at `index` does not contain.
    pub(super) fn removed_notice(&self, index: Index) -> Message {
        let commit_term = self.raft.log().term_at(self.raft.commit_index());
        let commit_term = commit_term.expect("the commit index is within the log");
        Message::Removed(RemovedNotice { index, commit_term })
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
    ) -> Result<(), InputError> {
        let requests_vote =
            matches!(message.raft(), Some(RaftMessage::PreVote(_) | RaftMessage::RequestVote(_)));
        if !requests_vote && !self.raft.leads() || matches!(message, Message::Removed(_)) {
            return Ok(());
        }
        let is_absent = |members: &Membership| !members.is_member(from.node_id);
        let hint = self.peers.membership_hint().filter(|_| requests_vote);
        let hint = hint.filter(|(_, members)| is_absent(members)).map(|(index, _)| *index);
        let Some(index) = self.removal_index(from.node_id).or(hint) else { return Ok(()) };
        self.notify_of_removal(from, index);
        if self.raft.leads() { Err(InputError::NoMember) } else { Ok(()) }
    }

    /// Returns the index of the committed membership if it lists this node id as a former member.
    /// Returns `None` if the latest membership contains the node id again.
    pub(super) fn removal_index(&self, node_id: NodeId) -> Option<Index> {
        if self.raft.conf()?.is_member(node_id) {
            return None;
        }
        let (index, committed) = self.raft.confs().at(self.raft.commit_index())?;
        committed.was_removed(node_id).then_some(*index)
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
        let may_be_lost = self.raft.confs().current_index() > self.raft.commit_index();
        let earlier = self.memberships().before_current().filter(|_| may_be_lost);
        let mut others = earlier.into_iter().chain(self.peers.hints());
        self.raft.leader().is_none() && others.any(|members| members.is_member(node_id))
    }
}

/// Handles the removal of this node.
impl Cluster {
    /// Handles a notice that this node was removed.
    pub(super) fn on_removed(&mut self, notice: RemovedNotice, now: Time) {
        let was_removed = self.raft.is_removed();
        let is_active = self.raft.leader().is_some()
            || matches!(self.raft.role(), Role::PreCandidate | Role::Candidate);
        self.removal.notice = self.removal.notice.max(Some(notice));
        self.update_removal();
        if !was_removed && self.raft.is_removed() {
            if is_active {
                self.raft.step_down("was removed", now);
                self.process_events(now);
            }
            self.trace_removal();
        }
    }

    /// Passes the effect of the latest notice to the algorithm. Called after each step, because the
    /// effect depends on the log and the commit index.
    pub(super) fn update_removal(&mut self) {
        if let Some(notice) = self.removal.notice {
            self.raft.environment_mut().is_removed = self.is_notice_valid(notice);
        }
    }

    /// Logs the removal of this node once.
    pub(super) fn trace_removal(&mut self) {
        let is_removed = self.raft.is_removed();
        let was_logged = std::mem::replace(&mut self.removal.is_logged, is_removed);
        if is_removed && !was_logged {
            let notice_index = self.removal.notice.map_or(Index(0), |notice| notice.index);
            let index = notice_index.max(self.raft.confs().current_index());
            self.trace(TraceLevel::Changes, || TraceEvent::Removed(index));
        }
    }

    /// Returns whether the notice still applies. A later membership overrides it, unless that
    /// membership can never be committed.
    fn is_notice_valid(&self, notice: RemovedNotice) -> bool {
        let Some(members) = self.members() else { return false };
        let members_index = self.raft.confs().current_index();
        let is_newest = notice.index > members_index
            || notice.index == members_index && !members.is_member(self.raft.me().node_id);
        is_newest || self.contradicts_latest_membership(notice)
    }

    /// Returns whether a notice proves that the latest membership in the log will never be
    /// committed. That membership is later than the notice, and may contain this node again.
    fn contradicts_latest_membership(&self, notice: RemovedNotice) -> bool {
        let members_index = self.raft.confs().current_index();
        let has_other_entry =
            notice.index > self.raft.commit_index() && !self.entry_removes_self(notice.index);
        // The terms of committed entries never decrease.
        let has_older_term = members_index > self.raft.commit_index()
            && self.raft.log().term_at(members_index).is_some_and(|term| term < notice.commit_term);
        has_other_entry || has_older_term
    }

    /// Returns whether the entry at `index` contains a membership without this node.
    fn entry_removes_self(&self, index: Index) -> bool {
        let members = self.raft.log().entry(index).and_then(members_in);
        members.is_some_and(|members| !members.is_member(self.raft.me().node_id))
    }
}
