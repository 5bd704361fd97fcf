//! Notifies former members of their removal, and keeps them from disturbing the cluster.
//!
//! A leader ignores the messages of a former member, including newer terms. The only exception is a
//! notice that the leader was removed. Followers ignore the candidacy of a former member while they
//! hear from a leader (thesis §4.2.3). So a former member that follows the protocol cannot disturb
//! the cluster.

use crate::cluster::context::Context;
use crate::cluster::diagnostics::failure::InputError;
use crate::cluster::wire::message::{Hello, Message, RemovedNotice};
use crate::raft::message::{RaftMessage, RequestVote};
use crate::types::ids::{Index, NodeId, NodeInstance};
use crate::types::membership::Membership;

use super::hints::send_membership_hint;

/// Returns the index of the committed membership if it lists this node id as a former member.
/// Returns `None` if the latest membership contains the node id again.
pub fn removal_index(cx: &Context, node_id: NodeId) -> Option<Index> {
    if cx.raft.conf()?.is_member(node_id) {
        return None;
    }
    let (index, committed) = cx.raft.confs().at(cx.raft.commit_index())?;
    committed.was_removed(node_id).then_some(*index)
}

/// Returns the notice for a node that the committed membership at `index` does not contain.
pub fn removed_notice(cx: &Context, index: Index) -> Message {
    let commit_term = cx.raft.log().term_at(cx.raft.commit_index());
    let commit_term = commit_term.expect("the commit index is within the log");
    Message::Removed(RemovedNotice { index, commit_term })
}

/// Notifies a node of its removal, and sends it the membership. If the node has contact only
/// with other removed nodes, it can then notify them.
pub fn notify_of_removal(cx: &mut Context, to: NodeInstance, index: Index) {
    if cx.send_to_instance(to, removed_notice(cx, index)) {
        send_membership_hint(cx, to.node_id, Index(0));
    }
}

/// Notifies a former member of its removal. A leader also drops the message, even if its term
/// is newer.
///
/// Only members request votes. So a node that requests one was removed if the latest known
/// membership does not contain this node. That membership may come from another node and be
/// newer than the own log, for example if several nodes were removed while they were isolated,
/// and have contact only with each other.
pub fn check_member(
    cx: &mut Context,
    from: NodeInstance,
    message: &Message,
) -> Result<(), InputError> {
    let requests_vote =
        matches!(message.raft(), Some(RaftMessage::PreVote(_) | RaftMessage::RequestVote(_)));
    if !requests_vote && !cx.raft.leads() || matches!(message, Message::Removed(_)) {
        return Ok(());
    }
    let is_absent = |members: &Membership| !members.is_member(from.node_id);
    let hint = cx.peers.membership_hint().filter(|_| requests_vote);
    let hint = hint.filter(|(_, members)| is_absent(members)).map(|(index, _)| *index);
    let Some(index) = removal_index(cx, from.node_id).or(hint) else { return Ok(()) };
    notify_of_removal(cx, from, index);
    if cx.raft.leads() { Err(InputError::NoMember) } else { Ok(()) }
}

/// Clears `leadership_transfer` in the request of a former member. It may have been the target of a
/// transfer before its removal.
pub fn check_vote_request(cx: &Context, from: NodeId, request: &mut RequestVote) {
    request.leadership_transfer &= removal_index(cx, from).is_none();
}

/// Returns whether another node id has replaced that of the sender of a `Hello`.
pub fn is_superseded(cx: &Context, hello: &Hello, node_id: NodeId) -> bool {
    let is_replaced_in = |members: &Membership| {
        let member = members.named(&hello.name);
        member.is_some_and(|it| it.node_id != Some(node_id)) && members.was_removed(node_id)
    };
    // A worker may replace its successor. It is challenged only while the successor is down.
    let peer =
        cx.peers.by_name(&hello.name).filter(|it| it.listing.becomes_voter || !hello.wants_join);
    let is_replaced = cx.members().is_some_and(is_replaced_in)
        || peer.is_some_and(|peer| peer.is_superseded(node_id, hello.is_uninitialized));
    is_replaced && !may_lead_after_replacement(cx, node_id)
}

/// Returns whether a node id may be the leader, although it was replaced according to this node.
/// The entry with the replacement may be lost, or the node id may have been added again. Only
/// the leader can correct the own log, so it must not be ignored.
fn may_lead_after_replacement(cx: &Context, node_id: NodeId) -> bool {
    let may_be_lost = cx.raft.confs().current_index() > cx.raft.commit_index();
    let earlier = cx.memberships().before_current().filter(|_| may_be_lost);
    let mut others = earlier.into_iter().chain(cx.peers.hints());
    cx.raft.leader().is_none() && others.any(|members| members.is_member(node_id))
}
