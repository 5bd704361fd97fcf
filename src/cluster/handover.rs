//! Decides when a leader gives up its role on purpose, and which voter leads next (thesis §3.10).
//!
//! | reason | next leader | this node |
//! |---|---|---|
//! | a client requests it (`members::conf_change`) | chosen by the client | pauses proposals |
//! | this node stops | the best voter | pauses proposals |
//! | its state machine hangs or has diverged | the best voter that works | pauses proposals |
//! | another voter has a higher priority (`priority`) | the best such voter | pauses proposals |
//! | it has no vote (thesis §4.2.2) | the best voter | steps down |
//! | its disk hangs (`stalls`) | elected as after a crash | steps down |
//!
//! While proposals are paused, the next leader can receive the whole log. The algorithm only
//! provides the steps: `ask_to_lead` and `step_down`.
//!
//! # A planned stop
//!
//! A leader transfers its role before it stops (thesis §3.10), so that the cluster does not wait
//! for an election timeout.
//!
//! ```text
//!   accepts no proposals ──┬─► the next leader has the whole log ──┬─► TimeoutNow
//!                          └─► half of the time has passed ────────┘
//! ```
//!
//! The node stops as soon as it knows another leader, but after two heartbeat intervals at the
//! latest. A next leader that still lacks entries after half of this time is asked to start an
//! election nevertheless. Its log may be good enough to win. If it is not, the cluster elects a
//! leader as after a crash.
//!
//! # A stalled state machine
//!
//! Another voter leads if the state machine of the leader hangs. This leader still sends
//! heartbeats, but soon accepts no commands (`proposals`) and appends no ticks. So it blocks
//! the clients of all nodes.
//!
//! The leader does not step down, because the state machine may hang on all nodes. Followers report
//! a stall in their heartbeat replies. If a voter reports none, the leader pauses proposals, and
//! asks this voter to start an election (thesis §3.10).

use std::collections::BTreeSet;

use crate::raft::message::HeartbeatReply;
use crate::raft::progress::Progress;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::liveness::LivenessTracker;
use crate::types::membership::Membership;

use super::context::Context;
use super::members::{HandoverStatus, RequestedTransfer};
use super::priority::Preference;
use super::stalls::Problems;

/// Maximum time that a node waits for the next leader before it stops, in microseconds. Usually it
/// waits for at most two heartbeat intervals.
const MAX_HANDOVER_TIME_US: u64 = 1_000_000;

/// Time for which a node leads after a transfer, even if its state machine stalls, in microseconds.
/// Otherwise, slow calls on all nodes would change the leader every few seconds.
const MIN_TERM_US: u64 = 30_000_000;

/// The handovers that a leader has started. Two voters that are asked at the same time could split
/// the votes, so these rules apply:
///
/// - A resignation or a requested transfer ends the handover for a stalled state machine. If that
///   handover has just asked a voter, a resignation asks the same one, and a requested transfer to
///   another voter waits.
/// - Otherwise a resignation continues a requested transfer. It delays a later one.
/// - Each other handover ends the one for a priority, like the one for a stalled state machine.
/// - A requested transfer starts when its target has caught up. Before that, a resignation prefers
///   this target only if it has all committed entries.
#[derive(Clone, Debug, Default)]
pub struct Handover {
    /// Set if this node is about to stop.
    resignation: Option<Resignation>,
    pub(super) stall: StallHandover,
    preference: Preference,
    /// The followers whose current instances have reported that their state machines work.
    pub(super) working: BTreeSet<NodeId>,
}

impl Handover {
    /// Starts a term. `is_transfer` is true if the previous leader has asked for this.
    pub fn on_became_leader(
        &mut self,
        cx: &Context,
        previous_leader: Option<NodeId>,
        is_transfer: bool,
        problems: Problems,
        now: Time,
    ) {
        // A node that is already stalled was chosen for another reason than a stall of the previous
        // leader. It may hand over immediately.
        let has_to_wait = is_transfer && !problems.is_machine_hung;
        let stall = StallHandover::new(has_to_wait, cx.raft.commit_index(), now);
        let holds_until = if is_transfer { now.plus(MIN_TERM_US) } else { now };
        let preference = self.preference.for_next_term(cx, previous_leader, holds_until, now);
        *self = Handover { stall, preference, ..Handover::default() };
    }

    pub fn on_stepped_down(&mut self, now: Time) {
        self.preference.end_if_due(true, now);
        *self = Handover { preference: self.preference, ..Handover::default() };
    }

    pub fn status(&self, now: Time) -> HandoverStatus {
        let (is_resigning, asked) = (self.resignation.is_some(), self.stall.pending_request(now));
        HandoverStatus { is_resigning, is_by_priority: self.preference.target().is_some(), asked }
    }

    /// Returns whether a handover that no client has requested pauses proposals.
    pub fn is_in_progress(&self) -> bool {
        self.resignation.is_some()
            || self.stall.is_in_progress
            || self.preference.target().is_some()
    }

    /// Returns when to call `drive_resignation` next.
    pub fn deadline(&self) -> Option<Time> {
        Some(self.resignation?.ask_at)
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
    pub fn successor(
        &self,
        cx: &Context,
        requested: RequestedTransfer,
        now: Time,
    ) -> Option<NodeId> {
        let Handover { resignation, stall, .. } = self;
        let members = cx.members().filter(|_| cx.raft.leads())?;
        // The members can change during a handover for a stalled state machine.
        let after_stall = stall.pending_request(now).filter(|(asked, _)| members.is_voter(*asked));
        let asked = resignation.and_then(|resignation| resignation.asked_voter());
        let asked = asked.or(after_stall.map(|(asked, _)| asked));
        let is_waiting_target = |voter, it: &Progress| {
            requested.target == Some(voter) && it.match_index() >= cx.raft.commit_index()
        };
        let requested = requested.started.or_else(|| self.best_voter(cx, is_waiting_target, now));
        asked.or(requested).or_else(|| self.best_voter(cx, |_, _| true, now))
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
                    peer.map(|peer| peer.priority),
                    it.match_index(),
                    self.has_working_machine(cx, *voter),
                    it.contact_at,
                )
            })
            .map(|(voter, _)| voter)
    }

    /// Asks the successor to start an election, so that the others need not wait for the election
    /// timeout, and steps down.
    pub fn step_down_without_vote(
        &self,
        cx: &mut Context,
        requested: RequestedTransfer,
        now: Time,
    ) {
        if let Some(successor) = self.successor(cx, requested, now) {
            cx.raft.ask_to_lead(successor);
        }
        cx.raft.step_down("is not a voter", now);
    }

    /// Starts to transfer the leadership because this node stops (see `Cluster::resign`).
    pub fn start_resignation(
        &mut self,
        cx: &mut Context,
        requested: RequestedTransfer,
        now: Time,
    ) -> Option<Time> {
        let resignation =
            Resignation::new(self.successor(cx, requested, now)?, cx.config.raft.heartbeat_us, now);
        self.resignation = Some(resignation);
        self.drive_resignation(cx, now);
        Some(now.plus(resignation.handover_us))
    }

    /// Asks the successor of a leader that has resigned to start an election, if this is due.
    pub fn drive_resignation(&mut self, cx: &mut Context, now: Time) {
        let Some(resignation) = self.resignation.as_mut().filter(|_| cx.raft.leads()) else {
            return;
        };
        if resignation.try_ask(has_whole_log(cx, resignation.successor), now) {
            cx.raft.ask_to_lead(resignation.successor);
        }
    }

    /// Steps down if the disk is stalled. Otherwise starts, continues or ends the handover for a
    /// stalled state machine. Called at each heartbeat. `blocks_others` is true if commands or
    /// ticks wait for the state machine.
    pub fn hand_over_if_stalled(
        &mut self,
        cx: &mut Context,
        problems: Problems,
        blocks_others: bool,
        requested: RequestedTransfer,
        now: Time,
    ) {
        let Some(leader) = cx.raft.leader_state() else {
            return;
        };
        if problems.is_disk_stalled {
            return cx.raft.step_down("its disk is stalled", now);
        }
        let mut stall = self.stall;
        let contact_timeout_us = leader.quorum_check().contact_timeout_us();
        let index = stall.required_index(cx.raft.commit_index(), contact_timeout_us, now);

        let hangs = problems.is_machine_hung && blocks_others && now >= stall.earliest_at;
        let is_transferring = requested.started.is_some() || self.resignation.is_some();
        let is_needed = (hangs || problems.has_diverged) && !is_transferring;
        let works =
            |voter, it: &Progress| self.has_working_machine(cx, voter) && it.match_index() >= index;
        match is_needed.then(|| self.best_voter(cx, works, now)).flatten() {
            Some(successor) => {
                let progress = &leader.progress()[&successor];
                let interval_us = leader.quorum_check().member_timeout_us(successor, progress);
                if !stall.is_in_progress {
                    let problem = if hangs { "is stalled" } else { "has diverged" };
                    cx.warn(format!(
                        "its state machine {problem}, so it asks another voter to lead"
                    ));
                }
                if stall.try_ask(successor, has_whole_log(cx, successor), interval_us, now) {
                    cx.raft.ask_to_lead(successor);
                }
            }
            None => stall.end(),
        }
        self.stall = stall;
    }

    /// Starts or ends the handover to a voter with a higher priority. Called at each heartbeat.
    pub fn hand_over_by_priority(
        &mut self,
        cx: &mut Context,
        liveness: &LivenessTracker,
        requested: RequestedTransfer,
        now: Time,
    ) {
        let Some(leader) = cx.raft.leader_state() else { return };
        let has_other =
            requested.target.is_some() || self.resignation.is_some() || self.stall.is_in_progress;
        self.preference.end_if_due(has_other, now);
        let is_preferred = |voter, it: &Progress| {
            self.preference.prefers(cx, liveness, voter, now)
                && self.has_working_machine(cx, voter)
                && it.match_index() >= self.stall.recent_commit.0
        };
        let may_start = !has_other && self.preference.target().is_none();
        if let Some(voter) = may_start.then(|| self.best_voter(cx, is_preferred, now)).flatten() {
            let timeout_us =
                leader.quorum_check().member_timeout_us(voter, &leader.progress()[&voter]);
            self.preference.start(voter, now.plus(2 * timeout_us));
            let name = cx.name_of(voter);
            cx.trace_step(|| format!("hands over to {name}, which has a higher priority"));
        }
        self.ask_preferred_voter(cx, requested, now);
    }

    /// Asks the voter with the higher priority to start an election, as soon as it has the whole log.
    pub fn ask_preferred_voter(
        &mut self,
        cx: &mut Context,
        requested: RequestedTransfer,
        now: Time,
    ) {
        let is_alone = requested.target.is_none() && self.resignation.is_none();
        if let Some(voter) =
            self.preference.target().filter(|it| is_alone && has_whole_log(cx, *it))
            && let Some(leader) = cx.raft.leader_state()
            && self.stall.pending_request(now).is_none()
        {
            let timeout_us =
                leader.quorum_check().member_timeout_us(voter, &leader.progress()[&voter]);
            self.stall.asked = Some((voter, now.plus(timeout_us)));
            cx.raft.ask_to_lead(voter);
        }
    }

    /// Ends the handover for a stalled state machine, because it has applied another entry.
    pub fn on_machine_progress(&mut self, has_diverged: bool) {
        if !has_diverged {
            self.stall.end();
        }
    }
}

/// Returns whether this node is the leader, and the follower has its whole log.
pub fn has_whole_log(cx: &Context, follower: NodeId) -> bool {
    let progress = cx.raft.leader_state().and_then(|leader| leader.progress().get(&follower));
    progress.is_some_and(|progress| progress.match_index() == cx.raft.log().last_index())
}

/// The state of a leader whose node is about to stop.
#[derive(Clone, Copy, Debug)]
struct Resignation {
    successor: NodeId,
    /// Time after which the node stops at the latest, in microseconds.
    handover_us: u64,
    /// When to ask the next leader to start an election, or to ask it again.
    ask_at: Time,
    was_asked: bool,
}

impl Resignation {
    fn new(successor: NodeId, heartbeat_us: u64, now: Time) -> Resignation {
        let handover_us = (2 * heartbeat_us).min(MAX_HANDOVER_TIME_US);
        Resignation { successor, handover_us, ask_at: now.plus(handover_us / 2), was_asked: false }
    }

    /// Returns the next leader if it has been asked to start an election.
    fn asked_voter(&self) -> Option<NodeId> {
        self.was_asked.then_some(self.successor)
    }

    /// Records that the next leader is asked to start an election. Returns false if this is not
    /// due.
    fn try_ask(&mut self, has_whole_log: bool, now: Time) -> bool {
        let is_due = now >= self.ask_at || has_whole_log && !self.was_asked;
        if is_due {
            (self.ask_at, self.was_asked) = (now.plus(self.handover_us / 2), true);
        }
        is_due
    }
}

/// The attempts of a leader with a stalled state machine to find a successor.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StallHandover {
    /// No handover starts before this time.
    earliest_at: Time,
    pub(super) is_in_progress: bool,
    /// The voter that was asked last, and until when it may be starting its election. This outlasts
    /// the handover, because the request cannot be withdrawn.
    asked: Option<(NodeId, Time)>,
    /// A recent commit index, and when it was recorded.
    recent_commit: (Index, Time),
}

impl StallHandover {
    /// Returns the state of a leader that was elected now. If `has_to_wait` is true, it leads for
    /// at least `MIN_TERM_US`.
    fn new(has_to_wait: bool, commit_index: Index, now: Time) -> StallHandover {
        let earliest_at = if has_to_wait { now.plus(MIN_TERM_US) } else { now };
        let recent_commit = (commit_index, now);
        StallHandover { earliest_at, is_in_progress: false, asked: None, recent_commit }
    }

    /// Returns the index that a successor must have reached: a commit index that is at most
    /// `max_age_us` old. With the current one, a distant voter would never qualify while the leader
    /// appends commands.
    fn required_index(&mut self, commit: Index, max_age_us: u64, now: Time) -> Index {
        if now.since(self.recent_commit.1) > max_age_us {
            self.recent_commit = (commit, now);
        }
        self.recent_commit.0
    }

    /// Starts or continues the handover. Returns whether to ask the successor now. Two voters that
    /// are asked within `interval_us` could split the votes.
    fn try_ask(
        &mut self,
        successor: NodeId,
        has_whole_log: bool,
        interval_us: u64,
        now: Time,
    ) -> bool {
        self.is_in_progress = true;
        let is_due = has_whole_log && self.pending_request(now).is_none();
        if is_due {
            self.asked = Some((successor, now.plus(interval_us)));
        }
        is_due
    }

    /// Returns the voter that was asked last, and the deadline for its election. Returns `None`
    /// after the deadline.
    fn pending_request(&self, now: Time) -> Option<(NodeId, Time)> {
        self.asked.filter(|(_, until)| now < *until)
    }

    fn end(&mut self) {
        self.is_in_progress = false;
    }
}
