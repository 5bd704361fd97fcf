//! Exchanges memberships with nodes that lag behind, so that they find the leader or the voters.
//! The introduction of `peers` has the rules.

use crate::cluster::context::{Context, FAILED_ELECTIONS};
use crate::cluster::diagnostics::failure::InputError;
use crate::cluster::wire::message::{LogSummary, MembershipHint, Message};
use crate::raft::log::Log;
use crate::raft::message::PreVote;
use crate::raft::{PersistedState, StepError};
use crate::types::ids::{ClusterId, Index, NodeId, Term, Time};
use crate::types::membership::Membership;

use super::versions::check_versions;

/// Returns the latest membership that is known to be committed, and its index: from the own log
/// or from another node. Returns `None` before this node belongs to a cluster.
fn newest_members(cx: &Context) -> Option<(Index, &Membership)> {
    cx.raft.hard_state().cluster?;
    let committed = cx.memberships().at(cx.raft.commit_index());
    let hint = cx.peers.membership_hint().map(|(index, members)| (*index, members));
    hint.into_iter().chain(committed).max_by_key(|(index, _)| *index)
}

pub fn newest_members_index(cx: &Context) -> Index {
    newest_members(cx).map_or(Index(0), |(index, _)| index)
}

/// Returns the index of the latest committed membership that this node knows in the cluster of
/// `to`. An uninitialized node knows it from a membership hint, and so does a restarted node
/// until there is a leader. If its `Hello` contained a lower index, `to` would send the same
/// hint again in reply.
pub fn members_index_for(cx: &Context, to: NodeId) -> Index {
    if cx.raft.hard_state().cluster.is_some() {
        let is_in_log = |&(term, index): &(Term, Index)| cx.raft.log().term_at(index) == Some(term);
        let (_, confirmed) = cx.peers.confirmed_entry.filter(is_in_log).unwrap_or_default();
        return newest_members_index(cx).max(confirmed);
    }
    let cluster = cx.peers.by_node_id(to).map(|peer| peer.profile.cluster);
    let hint = cx.peers.membership_hint();
    let hint = hint.filter(|(_, members)| Some(members.cluster) == cluster);
    hint.map_or(Index(0), |(index, _)| *index)
}

/// Sends the latest membership to a node that knows only the one at `known_index`, if there is
/// a newer one.
pub fn send_membership_hint(cx: &mut Context, to: NodeId, known_index: Index) {
    let Some((index, members)) = newest_members(cx) else { return };
    if index > known_index {
        let members = members.current_only();
        let hint = MembershipHint { index, members };
        cx.send(to, Message::MembershipHint(hint));
    }
}

/// Handles a membership that another node has sent. Its members become peers, but it does not
/// replace the membership of this node.
pub fn on_membership_hint(
    cx: &mut Context,
    cluster: ClusterId,
    from: NodeId,
    hint: MembershipHint,
) -> Result<(), InputError> {
    if hint.members.cluster != cluster || cluster.0 == 0 {
        return Err(StepError::Malformed.into());
    }
    if cx.is_foreign(cluster) {
        return Err(InputError::ForeignCluster);
    }
    // A member supports the versions of its cluster. So either the sender was removed, or the
    // message is forged.
    let mut versions = hint.members.versions;
    if !cx.peers.by_node_id(from).is_some_and(|sender| sender.supports(versions)) {
        return Err(InputError::NoMember);
    }
    // While there is a leader, the committed log decides about the program version. This node
    // may be unable to read the log if the feature level is too high.
    if cx.raft.leader().is_some() {
        versions.program = 0;
    }
    // A node that was removed does not have to support the versions of the cluster. An
    // uninitialized node may belong to another one (`check_awaited_versions`).
    if hint.members.is_member(cx.raft.me().node_id) {
        check_versions(cx, versions);
    }
    if !cx.has_membership(hint.index, &hint.members) {
        if cx.peers.set_membership_hint(hint.index, hint.members) {
            cx.update_peers();
        }
    } else if cx.raft.leader().is_none() {
        // Ask for no further copies of this hint (`members_index_for`). With a leader, the
        // program version in it was not checked above, so the node may need it again.
        let term = cx.raft.log().term_at(hint.index);
        cx.peers.confirmed_entry = term.map(|term| (term, hint.index));
    }
    Ok(())
}

/// Sends the latest membership to a node that requests a pre-vote but has an older log.
pub fn explain_refusal(cx: &mut Context, to: NodeId, request: &PreVote) {
    if !cx.raft.log().is_up_to_date(request.last_log_term, request.last_log_index) {
        send_log_summary(cx, to);
    }
}

/// Returns whether a node is a voter, and this node has not heard from a leader for several
/// election timeouts. The voter may then lack the membership that it needs for the election.
pub fn may_block_election(cx: &Context, node_id: NodeId, resumed_at: Time, now: Time) -> bool {
    let leader_heard_at = cx.raft.timers().leader_heard_at.unwrap_or_default();
    let silence_us = now.since(leader_heard_at.max(resumed_at));
    silence_us > FAILED_ELECTIONS * cx.config.raft.election_timeout_us.1
        && cx.members().is_some_and(|members| members.is_voter(node_id))
}

/// Sends the latest membership and the end of the log. Does so only if there is no leader and
/// the membership may be uncommitted: `send_membership_hint` sends committed ones.
pub fn send_log_summary(cx: &mut Context, to: NodeId) {
    if cx.raft.leader().is_none()
        && cx.raft.confs().current_index() > cx.raft.commit_index()
        && let Some(members) = cx.members()
    {
        let log = summarize(cx.raft.log(), cx.raft.confs().current_index(), members);
        cx.send(to, Message::NewerLog(log));
    }
}

/// Handles the summary of another node's log. Its members become peers if that log is newer.
pub fn on_newer_log(
    cx: &mut Context,
    cluster: ClusterId,
    from: NodeId,
    log: LogSummary,
) -> Result<(), InputError> {
    if log.members.cluster != cluster || cx.raft.hard_state().cluster != Some(cluster) {
        return Err(InputError::ForeignCluster);
    }
    if !log.is_newer_than(cx.last_entry()) {
        return Err(StepError::Outdated.into());
    }
    if cx.peers.set_newer_log(from, log) {
        cx.update_peers();
    }
    Ok(())
}

/// Forgets the newer log of another node when the own one has caught up.
pub fn forget_newer_log(cx: &mut Context) {
    if cx.peers.forget_newer_log(cx.last_entry()) {
        cx.update_peers();
    }
}

/// Describes a log whose latest membership is in the entry at `members_index`.
fn summarize(log: &Log, members_index: Index, members: &Membership) -> LogSummary {
    LogSummary {
        last_term: log.last_term(),
        last_index: log.last_index(),
        members_index,
        members: members.current_only(),
    }
}

/// Describes a log for the node that has lost it. Returns `None` if the log contains no entry of a
/// leader: its cluster may not exist any more.
pub fn summarize_lost_log(lost: &PersistedState) -> Option<LogSummary> {
    let (index, members) = lost.members().filter(|_| lost.log.last_term() > Term(0))?;
    Some(summarize(&lost.log, index, members))
}
