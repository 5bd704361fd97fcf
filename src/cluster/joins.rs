//! Lets *workers* join as learners by themselves, and removes them when they stay down.
//!
//! ```text
//!   worker                                      any member
//!     Hello { address, wants_join }     ──►       makes it a peer for a moment, and challenges it
//!     Hello { answer }                  ──►       sends the membership
//!   worker                                      leader, which the worker knows now
//!     the same two messages             ──►       adds several verified workers in one entry
//! ```
//!
//! Nothing changes before the worker has answered a challenge at its address. So a replayed `Hello`
//! has no effect, and a wrong address delays no other change. Learners do not affect any majority,
//! so one entry can add and remove many of them.
//!
//! Every uninitialized node states its address. So it also finds the leader through any member if
//! an operator adds it.
//!
//! The leader treats each learner that is not in its config file as a worker. A worker that it
//! removes or replaces by itself does not become a former member, because it would displace former
//! voters. A worker that an operator removes does.
//!
//! A worker without a leader states its address again, with `wants_return`. This counts as
//! `wants_join` if it is neither a member nor a former member. Other learners that the leader has
//! removed are notified of their removal.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::ids::{ClusterId, NodeId, NodeInstance, Time};
use crate::types::liveness::LivenessTable;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{MAX_MEMBERS, Member, MemberRole, Membership};

use super::context::Context;
use super::detector::Detector;
use super::diagnostics::failure::{Failure, InputError};
use super::peers::former_members::notify_of_removal;
use super::peers::handshake::new_hello;
use super::wire::message::{Hello, JoinRefusal, Message};

/// Time after which a worker warns that no member answers, in microseconds.
const SILENCE_WARNING_US: u64 = 3_000_000;

/// Maximum number of workers in a *batch*, which one entry adds. If hundreds caught up at once, the
/// leader would miss its heartbeats.
const MAX_BATCH: usize = 24;
/// Maximum time for which a batch waits until the previous one is up or down, in microseconds.
const MAX_BATCH_US: u64 = 1_000_000;

#[derive(Clone, Debug, Default)]
pub struct Joins {
    /// The workers of the last batch that are neither up nor down yet.
    batch: Vec<String>,
    batch_added_at: Time,
    /// Since when this leader has seen each worker down and silent.
    down_since: BTreeMap<NodeId, Time>,
    /// The refusals that this worker has logged.
    logged: Vec<JoinRefusal>,
    has_logged_silence: bool,
}

/// The side of a worker.
impl Joins {
    /// Records the refusal in a `Hello` that has answered a challenge of this node. The versions of a
    /// cluster never decrease, so a worker that is too old fails.
    pub fn on_refusal(&mut self, cx: &mut Context, hello: &Hello, refusal: JoinRefusal) {
        let from = &hello.name;
        if cx.config.is_worker && refusal == JoinRefusal::OldVersion {
            let (theirs, own) = (hello.versions.highest(), cx.config.versions.highest());
            return cx.fail(Failure::TooOldToJoin { member: from.clone(), theirs, own });
        }
        if let Some(application) = &mut cx.application {
            application.refusal = Some(refusal);
        }
        if cx.config.is_worker && !self.logged.contains(&refusal) {
            self.logged.push(refusal);
            cx.warn(format!("cannot join the cluster of {from}, and keeps asking: {refusal}"));
        }
    }

    /// Warns once if no node in the config file answers.
    pub fn report_silence(&mut self, cx: &mut Context, now: Time) {
        let since = cx.peers.started_at();
        if cx.application.is_none() || now.since(since) < SILENCE_WARNING_US {
            return;
        }
        let names = cx.config.others.iter().map(|node| node.name.as_str());
        let is_unheard = cx.peers.verified_nodes().next().is_none();
        if is_unheard && !std::mem::replace(&mut self.has_logged_silence, true) {
            cx.warn(format!(
                "cannot join, and keeps asking: there is no answer from {}. Check that the cluster \
                 is bootstrapped, that this node has the same secret, and that the members can \
                 send UDP datagrams to {}",
                cx.peers.describe_silent(names, since, now).join(", "),
                cx.config.own.address
            ));
        }
    }
}

/// Ends the application of a worker when the cluster has agreed on it. It does not apply again before
/// its next start, so that it does not undo its removal.
#[inline]
pub fn end_application(cx: &mut Context, detector: &Detector) {
    if cx.application.is_none() || cx.raft.leader().is_none() {
        return;
    }
    // The log may contain an earlier membership of this node, but no earlier fencing token.
    let has_joined = match cx.config.failure_timeout_us {
        Some(_) => detector.fencing_token(cx).is_some(),
        None => {
            cx.raft.log().term_at(cx.raft.commit_index()) == Some(cx.raft.term())
                && cx.raft.confs().current_index() <= cx.raft.commit_index()
                && cx.members().is_some_and(|members| members.is_member(cx.raft.me().node_id))
        }
    };
    cx.application.take_if(|_| has_joined);
}

/// Returns whether a `Hello` comes from a running worker that a leader has removed by itself.
pub fn may_return(cx: &Context, from: NodeId, hello: &Hello) -> bool {
    hello.wants_return
        && cx.config.accepts_joins
        && cx.members().is_some_and(|it| !it.is_member(from) && !it.was_removed(from))
}

/// Handles the address in a `Hello`, before its sender is verified. Refuses a worker that cannot
/// join, and returns an error then.
pub fn on_announcement(
    cx: &mut Context,
    liveness: &LivenessTable,
    (cluster, from): (ClusterId, NodeInstance),
    hello: &Hello,
    now: Time,
) -> Result<(), InputError> {
    let address = hello.address.as_ref().filter(|_| cx.config.answers_strangers);
    let Some((address, members)) = address.zip(cx.members()) else { return Ok(()) };
    let is_at_home = members.named(&hello.name).is_some_and(|member| member.address == *address);
    if is_at_home || hello.name.contains(char::is_control) || from.node_id.0 == 0 {
        return Ok(());
    }
    let refusal = refusal(cx, members, liveness, cluster, hello, address, now);
    if let Some(refusal) = refusal.filter(|_| hello.wants_join) {
        if let Some(to) = address.socket_addr().filter(|_| hello.challenge != 0) {
            let hello = new_hello(cx, from, 0, hello.challenge);
            cx.send_to_address(to, from, Message::Hello(Hello { refusal: Some(refusal), ..hello }));
        }
        return Err(InputError::UnknownSender);
    }
    let is_unknown = cx.peers.by_name(&hello.name).is_none() && !cx.is_foreign(cluster);
    if (hello.wants_join || is_unknown) && cx.peers.announce(&hello.name, address, now) {
        cx.update_links();
    }
    Ok(())
}

fn refusal(
    cx: &Context,
    members: &Membership,
    liveness: &LivenessTable,
    cluster: ClusterId,
    hello: &Hello,
    address: &NodeAddress,
    now: Time,
) -> Option<JoinRefusal> {
    let names = cx.config.cluster_name.as_ref().zip(hello.cluster_name.as_ref());
    let has_name = members.named(&hello.name);
    let has_address = members.members.iter().find(|member| member.address == *address);
    // A worker that has just replaced another one is still down. Two would replace each other.
    let answers = |it: &Member| it.node_id.is_some_and(|id| cx.raft.is_in_contact(id, now));
    let stays = |member: &Member| !is_down_worker(cx, liveness, member) || answers(member);
    // The worker fails after this refusal, so an uncommitted version does not count.
    let is_too_old = cx.committed_versions().is_some_and(|it| !hello.versions.support(it));
    Some(match () {
        _ if cx.is_foreign(cluster) || names.is_some_and(|(own, other)| own != other) => {
            JoinRefusal::OtherCluster
        }
        _ if !cx.config.accepts_joins => JoinRefusal::NotAccepted,
        _ if is_too_old => JoinRefusal::OldVersion,
        _ if has_name.is_some_and(stays) => JoinRefusal::NameTaken,
        _ if has_address.is_some_and(stays) => JoinRefusal::AddressTaken,
        _ if members.members.len() >= MAX_MEMBERS && members.members.iter().all(stays) => {
            JoinRefusal::Full
        }
        _ => return None,
    })
}

fn is_down_worker(cx: &Context, liveness: &LivenessTable, member: &Member) -> bool {
    let agreed = liveness.get(&member.name);
    member.role == MemberRole::Learner
        && agreed.is_some_and(|it| !it.up && Some(it.instance.node_id) == member.node_id)
        && !cx.config.others.iter().any(|node| node.name == member.name)
}

/// Notifies a verified learner that has returned after its removal and does not ask to join, if this
/// node leads.
pub fn notify_removed_worker(cx: &mut Context, from: NodeInstance, hello: &Hello) {
    let is_outsider = hello.address.is_some()
        && !hello.wants_join
        && cx.members().is_some_and(|members| members.named(&hello.name).is_none())
        && cx
            .peers
            .by_node_id(from.node_id)
            .is_some_and(|it| !it.profile.is_uninitialized && !it.profile.is_foreign);
    // The latest membership is committed then.
    if is_outsider && cx.raft.may_change_members() {
        notify_of_removal(cx, from, cx.raft.confs().current_index());
    }
}

/// The side of the leader.
impl Joins {
    pub fn on_stepped_down(&mut self) {
        self.down_since.clear();
    }

    /// Records which workers are down. Called at each heartbeat.
    pub fn watch_workers(&mut self, cx: &Context, liveness: &LivenessTable, now: Time) {
        let is_recent =
            cx.config.failure_timeout_us.is_some() && now.since(self.batch_added_at) < MAX_BATCH_US;
        self.batch.retain(|name| is_recent && liveness.get(name).is_none());
        let members =
            cx.members().filter(|_| cx.config.accepts_joins || cx.config.remove_after_us.is_some());
        let members = members.into_iter().flat_map(|members| &members.members);
        let down =
            members.filter(|it| is_down_worker(cx, liveness, it)).filter_map(|it| it.node_id);
        // A worker that has returned is reported as up only after some time.
        let down = down.filter(|node_id| !cx.raft.is_in_contact(*node_id, now));
        let since = |node_id| (node_id, self.down_since.get(&node_id).copied().unwrap_or(now));
        self.down_since = down.map(since).collect();
    }

    /// Returns the next membership, or `None` if nothing changes. It adds a batch of workers. It
    /// removes each worker that has been down for too long, or whose address another node now uses. In a
    /// full cluster, a new worker replaces the one that has been down longest.
    pub fn next_membership(
        &mut self,
        cx: &Context,
        liveness: &LivenessTable,
        now: Time,
    ) -> Option<Membership> {
        let members = cx.members()?;
        let applicants = cx.peers.applicants(members, now);
        let limit = if cx.config.accepts_joins && self.batch.is_empty() { MAX_BATCH } else { 0 };
        let applicants = Vec::from_iter(applicants.take(limit));
        if applicants.is_empty() && self.down_since.is_empty() {
            return None;
        }
        let is_in_contact =
            |it: &&Member| it.node_id.is_some_and(|node_id| cx.raft.is_in_contact(node_id, now));
        let answering = members.members.iter().filter(is_in_contact).chain(&applicants);
        let in_use = BTreeSet::from_iter(answering.filter_map(|it| it.address.socket_addr()));
        let has_gone = |member: &Member| {
            let since = member.node_id.and_then(|node_id| self.down_since.get(&node_id));
            since.is_some_and(|since| {
                cx.config.remove_after_us.is_some_and(|us| now.since(*since) >= us)
                    || member.address.socket_addr().is_some_and(|it| in_use.contains(&it))
            })
        };
        if applicants.is_empty() && !members.members.iter().any(has_gone) {
            return None;
        }
        let mut next = members.clone();
        next.members.retain(|member| !has_gone(member));
        for worker in applicants {
            if next.members.len() >= MAX_MEMBERS && next.named(&worker.name).is_none() {
                let is_down =
                    |it: &Member| it.node_id.is_some_and(|id| self.down_since.contains_key(&id));
                let down = next.members.iter().enumerate().filter(|(_, it)| is_down(it));
                let oldest = down.min_by_key(|(_, it)| liveness.get(&it.name).map(|it| it.index));
                if let Some((position, _)) = oldest {
                    next.members.remove(position);
                }
            }
            let is_free = next.members.iter().all(|it| it.address != worker.address);
            next = next.with(worker).filter(|_| is_free).unwrap_or(next);
        }
        let added = next.members.iter().filter(|member| members.named(&member.name).is_none());
        if limit > 0 {
            self.batch = added.map(|member| member.name.clone()).collect();
            self.batch_added_at = now;
        }
        (next != *members).then_some(next)
    }
}
