//! Decides when a leader gives up its role for a reason of its own, and which voter leads next.
//!
//! | reason | next leader | this node |
//! |---|---|---|
//! | this node stops | the best voter | starts a `handover` |
//! | its state machine hangs or has diverged | the best voter that works | starts a `handover` |
//! | another voter has a higher priority (`priority`) | the best such voter | starts a `handover` |
//! | it has no vote (thesis §4.2.2) | the best voter | steps down |
//! | its disk hangs (`stalls`) | elected as after a crash | steps down |
//!
//! # A planned stop
//!
//! A leader transfers its role before it stops, so that the cluster does not wait for an election
//! timeout. The node stops as soon as it knows another leader, but after two heartbeat intervals at the
//! latest.
//!
//! # A stalled state machine
//!
//! A leader whose state machine hangs still sends heartbeats, but soon accepts no commands
//! (`proposals`) and appends no ticks. So it blocks the clients of all nodes.
//!
//! The leader does not step down, because the state machine may hang on all nodes. Followers report
//! a stall in their heartbeat replies. The leader hands over to a voter that reports none.

use std::collections::BTreeSet;

use crate::raft::message::HeartbeatReply;
use crate::raft::progress::Progress;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::liveness::LivenessTracker;
use crate::types::membership::Membership;

use super::context::Context;
use super::handover::{self, Reason};
use super::priority::Preference;
use super::stalls::Problems;

/// Time for which a node leads after a transfer, even if its state machine stalls, in microseconds.
/// Otherwise, slow calls on all nodes would change the leader every few seconds.
const MIN_TERM_US: u64 = 30_000_000;

/// Each function with the argument `requested` takes the target of a transfer that a client has
/// requested, even if this still waits until the target has caught up.
#[derive(Clone, Debug, Default)]
pub struct Succession {
    /// No handover for a stall starts before this time.
    holds_until: Time,
    /// A recent commit index, and when it was recorded. A successor must have reached it. With the
    /// current one, a distant voter would never qualify while the leader appends commands.
    recent_commit: (Index, Time),
    preference: Preference,
    /// The followers whose current instances have reported that their state machines work.
    pub(super) working: BTreeSet<NodeId>,
}

impl Succession {
    /// Starts a term. `is_transfer` is true if the previous leader has asked for this.
    pub fn on_became_leader(
        &mut self,
        cx: &Context,
        previous_leader: Option<NodeId>,
        is_transfer: bool,
        problems: Problems,
        now: Time,
    ) {
        let holds_until = if is_transfer { now.plus(MIN_TERM_US) } else { now };
        *self = Succession {
            // A node that is already stalled was chosen for another reason than a stall of the
            // previous leader. It may hand over immediately.
            holds_until: if problems.is_machine_hung { now } else { holds_until },
            recent_commit: (cx.raft.commit_index(), now),
            preference: self.preference.for_next_term(cx, previous_leader, holds_until, now),
            working: BTreeSet::new(),
        };
    }

    pub fn on_stepped_down(&mut self, cx: &mut Context, now: Time) {
        self.preference.on_ended(now);
        *self = Succession { preference: self.preference, ..Succession::default() };
        cx.handover = Default::default();
    }

    /// Records whether the state machine of a follower works. Late replies are ignored.
    pub fn on_heartbeat_reply(&mut self, cx: &mut Context, from: NodeId, reply: &HeartbeatReply) {
        if cx.leader_for(from, reply.term).is_some_and(|it| reply.seq >= it.acked_seq(from)) {
            match reply.stalled {
                true => self.working.remove(&from),
                false => self.working.insert(from),
            };
        }
    }

    /// Forgets what the previous instance of a follower has reported.
    pub fn on_restart(&mut self, follower: NodeId) {
        self.working.remove(&follower);
    }

    /// Forgets the nodes that are not members any more.
    pub fn retain_members(&mut self, members: &Membership) {
        self.working.retain(|node_id| members.is_member(*node_id));
    }

    /// Returns whether the state machine of a follower is known to work.
    pub fn has_working_machine(&self, cx: &Context, node_id: NodeId) -> bool {
        self.working.contains(&node_id) && !cx.machines().is_missing_on(node_id)
    }

    /// Returns the next leader, in this order: a voter that was already asked, the target of a
    /// requested transfer, the best voter. Returns `None` if this node is not the leader.
    pub fn successor(&self, cx: &Context, requested: Option<NodeId>, now: Time) -> Option<NodeId> {
        let members = cx.members().filter(|_| cx.raft.leads())?;
        // The members can change during a handover for a stalled state machine.
        let asked = cx.handover.asked(now).map(|(it, _)| it).filter(|it| members.is_voter(*it));
        let started = cx.handover.attempt().filter(|it| it.reason == Reason::Request);
        let is_waiting_target = |voter, it: &Progress| {
            requested == Some(voter) && it.match_index() >= cx.raft.commit_index()
        };
        asked
            .or(started.map(|it| it.target))
            .or_else(|| self.best_voter(cx, is_waiting_target, now))
            .or_else(|| self.best_voter(cx, |_, _| true, now))
    }

    /// Returns the best of the suitable voters that have recently replied. It has the highest
    /// priority among those with all committed entries, then the longest log, and then a state
    /// machine that works.
    fn best_voter(
        &self,
        cx: &Context,
        is_suitable: impl Fn(NodeId, &Progress) -> bool,
        now: Time,
    ) -> Option<NodeId> {
        let leader = cx.raft.leader_state()?;
        let voters = cx.members()?.voters().filter_map(|member| member.node_id);
        voters
            .filter(|voter| cx.raft.is_in_contact(*voter, now))
            .filter_map(|voter| Some((voter, leader.progress().get(&voter)?)))
            .filter(|(voter, progress)| is_suitable(*voter, progress))
            .max_by_key(|(voter, it)| {
                let peer = cx
                    .peers
                    .by_node_id(*voter)
                    .filter(|_| it.match_index() >= cx.raft.commit_index());
                (
                    peer.map(|peer| peer.profile.priority),
                    it.match_index(),
                    self.has_working_machine(cx, *voter),
                    it.contact_at,
                )
            })
            .map(|(voter, _)| voter)
    }

    /// Asks the successor to start an election, so that the others need not wait for the election
    /// timeout, and steps down.
    pub fn step_down_without_vote(&self, cx: &mut Context, requested: Option<NodeId>, now: Time) {
        if let Some(successor) = self.successor(cx, requested, now) {
            cx.raft.ask_to_lead(successor);
        }
        cx.raft.step_down("is not a voter", now);
    }

    /// Starts a handover because this node stops (see `Cluster::resign`).
    pub fn resign(&self, cx: &mut Context, requested: Option<NodeId>, now: Time) -> Option<Time> {
        let stops_at = now.plus(2 * handover::interval_us(cx.config.raft.heartbeat_us));
        cx.handover.start(Reason::Stop, self.successor(cx, requested, now)?, stops_at, now);
        Some(stops_at)
    }

    /// Steps down if the disk is stalled. Otherwise starts, continues or ends the handover for a
    /// stalled state machine. Called at each heartbeat. `blocks_others` is true if commands or
    /// ticks wait for the state machine.
    pub fn hand_over_if_stalled(
        &mut self,
        cx: &mut Context,
        problems: Problems,
        blocks_others: bool,
        now: Time,
    ) {
        if !cx.raft.leads() {
            return;
        }
        if problems.is_disk_stalled {
            return cx.raft.step_down("its disk is stalled", now);
        }
        if now.since(self.recent_commit.1) > cx.raft.contact_timeout_us() {
            self.recent_commit = (cx.raft.commit_index(), now);
        }
        let hangs = problems.is_machine_hung && blocks_others && now >= self.holds_until;
        let is_needed =
            (hangs || problems.has_diverged) && cx.handover.reason() <= Some(Reason::Stall);
        let works = |voter, it: &Progress| self.can_lead(cx, voter, it);
        let Some(successor) = is_needed.then(|| self.best_voter(cx, works, now)).flatten() else {
            return cx.handover.end(Reason::Stall);
        };
        if cx.handover.reason() != Some(Reason::Stall) {
            let problem = if hangs { "is stalled" } else { "may have a wrong state" };
            cx.warn(format!("its state machine {problem}, so it asks another voter to lead"));
        }
        start_handover(cx, Reason::Stall, successor, now);
    }

    /// Starts or ends the handover to a voter with a higher priority. Called at each heartbeat.
    pub fn hand_over_by_priority(
        &mut self,
        cx: &mut Context,
        liveness: &LivenessTracker,
        requested: Option<NodeId>,
        now: Time,
    ) {
        if requested.is_some() || cx.handover.attempt().is_some_and(|it| now >= it.ends_at) {
            cx.handover.end(Reason::Priority);
        }
        if cx.handover.reason() != Some(Reason::Priority) {
            self.preference.on_ended(now);
        }
        let is_preferred = |voter, it: &Progress| {
            self.preference.prefers(cx, liveness, voter, now) && self.can_lead(cx, voter, it)
        };
        let may_start = requested.is_none() && cx.handover.attempt().is_none();
        if let Some(voter) = may_start.then(|| self.best_voter(cx, is_preferred, now)).flatten() {
            self.preference.on_started(voter);
            start_handover(cx, Reason::Priority, voter, now);
            let name = cx.name_of(voter);
            cx.trace_step(|| format!("hands over to {name}, which has a higher priority"));
        }
    }

    fn can_lead(&self, cx: &Context, voter: NodeId, progress: &Progress) -> bool {
        self.has_working_machine(cx, voter) && progress.match_index() >= self.recent_commit.0
    }
}

/// The voter gets the time for two replies: one for the last entries, and one for its election.
fn start_handover(cx: &mut Context, reason: Reason, voter: NodeId, now: Time) {
    let Some(leader) = cx.raft.leader_state() else { return };
    let timeout_us = leader.quorum_check().member_timeout_us(voter, &leader.progress()[&voter]);
    cx.handover.start(reason, voter, now.plus(2 * timeout_us), now);
}
