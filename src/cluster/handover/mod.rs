//! Decides when a leader gives up its role on purpose, and which voter leads next (thesis §3.10).
//!
//! | reason | next leader | this node |
//! |---|---|---|
//! | a client requests it (`membership::conf_change`) | chosen by the client | pauses proposals |
//! | this node stops (`resignation`) | the best voter | pauses proposals |
//! | its state machine hangs or has diverged (`stalled_machine`) | the best voter that works | pauses proposals |
//! | it has no vote (thesis §4.2.2) | the best voter | steps down |
//! | its disk hangs (`stalls`) | elected as after a crash | steps down |
//!
//! While proposals are paused, the next leader can receive the whole log. The algorithm only
//! provides the steps: `ask_to_lead` and `step_down`.

mod resignation;
mod stalled_machine;

use crate::raft::progress::Progress;
use crate::types::ids::{Index, NodeId, Time};

use self::resignation::Resignation;
use self::stalled_machine::StallHandover;
use super::Cluster;

/// The handovers that a leader has started. Two voters that are asked at the same time could split
/// the votes, so these rules apply:
///
/// - A resignation or a requested transfer ends the handover for a stalled state machine. If that
///   handover has just asked a voter, a resignation asks the same one, and a requested transfer to
///   another voter waits.
/// - Otherwise a resignation continues a requested transfer. It delays a later one.
/// - A requested transfer starts when its target has caught up. Before that, a resignation prefers
///   this target only if it has all committed entries.
#[derive(Clone, Debug)]
pub(super) struct Handovers {
    /// The next leader, if a transfer that a client has requested has started.
    requested: Option<NodeId>,
    /// Set if this node is about to stop.
    resignation: Option<Resignation>,
    stall: StallHandover,
}

impl Handovers {
    fn is_transferring(&self) -> bool {
        self.requested.is_some() || self.resignation.is_some()
    }
}

impl Cluster {
    /// Returns the state of a leader that was elected now. `is_transfer` is true if the previous
    /// leader has asked for this.
    pub(super) fn new_handovers(&self, is_transfer: bool, now: Time) -> Handovers {
        // A node that is already stalled was chosen for another reason than a stall of the previous
        // leader. It may hand over immediately.
        let has_to_wait = is_transfer && !self.is_machine_unfit_to_lead(now);
        let stall = StallHandover::new(has_to_wait, self.raft.commit_index(), now);
        Handovers { requested: None, resignation: None, stall }
    }

    /// Returns the handovers if this node is the leader.
    fn handovers(&self) -> Option<&Handovers> {
        self.duties.as_ref().filter(|_| self.raft.leads()).map(|duties| &duties.handovers)
    }

    /// Changes the handovers if this node is the leader. Pauses proposals while one is in progress.
    fn change_handovers(&mut self, change: impl FnOnce(&mut Handovers)) {
        let Some(duties) = self.duties.as_mut().filter(|_| self.raft.leads()) else {
            return;
        };
        let handovers = &mut duties.handovers;
        change(handovers);
        duties.pauses_proposals = handovers.is_transferring() || handovers.stall.is_in_progress();
    }

    /// Returns whether this leader transfers its leadership for a client, or because it stops. It
    /// then appends no changes of the members or their liveness either.
    pub(super) fn is_transferring_leadership(&self) -> bool {
        self.handovers().is_some_and(Handovers::is_transferring)
    }

    /// Starts the transfer that a client has requested, or ends it if `to` is `None`.
    pub(super) fn set_requested_successor(&mut self, to: Option<NodeId>) {
        if let Some((leader, to)) = self.raft.leader_state().zip(to) {
            assert!(leader.progress().contains_key(&to), "{to} is no follower");
        }
        self.change_handovers(|handovers| handovers.requested = to);
    }

    /// Returns the earliest time, from now on, at which a requested transfer may ask this voter.
    pub(super) fn earliest_transfer_at(&self, to: NodeId, now: Time) -> Time {
        let request = self.handovers().and_then(|it| it.stall.pending_request(now));
        request.filter(|(asked, _)| *asked != to).map_or(now, |(_, ends_at)| ends_at)
    }

    /// Returns the next leader, in this order: a voter that was already asked, the target of a
    /// requested transfer, the best voter. Returns `None` if this node is not the leader.
    pub(super) fn successor(&self, now: Time) -> Option<NodeId> {
        let Handovers { requested, resignation, stall } = self.handovers()?;
        let members = self.members()?;
        // The members can change during a handover for a stalled state machine.
        let after_stall = stall.pending_request(now).filter(|(asked, _)| members.is_voter(*asked));
        let asked = resignation.and_then(|resignation| resignation.asked_voter());
        let asked = asked.or(after_stall.map(|(asked, _)| asked));
        let is_waiting_target = |voter, it: &Progress| {
            self.transfer_target() == Some(voter) && it.match_index() >= self.raft.commit_index()
        };
        let requested = requested.or_else(|| self.best_voter(is_waiting_target, now));
        asked.or(requested).or_else(|| self.best_voter(|_, _| true, now))
    }

    /// Returns the voter with the longest log among the suitable ones that have recently replied.
    /// Among equal logs, it prefers a voter whose state machine works.
    fn best_voter(
        &self,
        is_suitable: impl Fn(NodeId, &Progress) -> bool,
        now: Time,
    ) -> Option<NodeId> {
        let leader = self.raft.leader_state()?;
        let voters = self.members()?.voters().filter_map(|member| member.node_id);
        voters
            .filter(|voter| self.raft.is_in_contact(*voter, now))
            .filter_map(|voter| Some((voter, leader.progress().get(&voter)?)))
            .filter(|(voter, progress)| is_suitable(*voter, progress))
            .max_by_key(|(voter, it)| {
                (it.match_index(), self.has_working_machine(*voter), it.contact_at)
            })
            .map(|(voter, _)| voter)
    }

    /// Returns whether this node is the leader, and the follower has its whole log.
    pub(super) fn has_whole_log(&self, follower: NodeId) -> bool {
        let progress = self.raft.leader_state().and_then(|leader| leader.progress().get(&follower));
        progress.is_some_and(|progress| progress.match_index() == self.raft.log().last_index())
    }

    /// Asks the successor to start an election, so that the others need not wait for the election
    /// timeout, and steps down.
    pub(super) fn step_down_for_successor(&mut self, why: &str, now: Time) {
        if let Some(successor) = self.successor(now) {
            self.raft.ask_to_lead(successor);
        }
        self.raft.step_down(why, now);
    }

    /// Starts to transfer the leadership because this node stops (see `Cluster::resign`).
    pub(super) fn start_resignation(&mut self, now: Time) -> Option<Time> {
        let resignation =
            Resignation::new(self.successor(now)?, self.config.raft.heartbeat_us, now);
        self.change_handovers(|handovers| handovers.resignation = Some(resignation));
        self.drive_resignation(now);
        Some(now.plus(resignation.handover_us))
    }

    /// Asks the successor of a leader that has resigned to start an election, if this is due.
    pub(super) fn drive_resignation(&mut self, now: Time) {
        let Some(mut resignation) = self.handovers().and_then(|it| it.resignation) else { return };
        if resignation.try_ask(self.has_whole_log(resignation.successor), now) {
            self.change_handovers(|handovers| handovers.resignation = Some(resignation));
            self.raft.ask_to_lead(resignation.successor);
        }
    }

    /// Returns when to call `drive_resignation` next.
    pub(super) fn resignation_deadline(&self) -> Option<Time> {
        Some(self.handovers()?.resignation?.deadline())
    }

    /// Steps down if the disk is stalled. Otherwise starts, continues or ends the handover for a
    /// stalled state machine. Called at each heartbeat.
    pub(super) fn hand_over_if_stalled(&mut self, now: Time) {
        let Some((leader, duties)) = self.raft.leader_state().zip(self.duties.as_ref()) else {
            return;
        };
        if self.disk_stalled_for(now).is_some() {
            return self.raft.step_down("its disk is stalled", now);
        }
        let mut stall = duties.handovers.stall;
        let contact_timeout_us = leader.quorum_check().contact_timeout_us();
        let index = stall.required_index(self.raft.commit_index(), contact_timeout_us, now);
        // The next tick waits until the first entry of the term and the last tick are applied.
        let last_tick = self.duties.as_ref().map_or(Index(0), |duties| duties.last_tick);
        let blocks_ticks = self.raft.last_applied() < leader.term_start().max(last_tick);
        let blocks_others = self.backlog.blocks_proposals(&self.raft) || blocks_ticks;
        let hangs = self.is_machine_unfit_to_lead(now) && blocks_others && now >= stall.earliest_at;
        let is_needed = (hangs || self.stalls.has_diverged) && !duties.handovers.is_transferring();
        let works =
            |voter, it: &Progress| self.has_working_machine(voter) && it.match_index() >= index;
        match is_needed.then(|| self.best_voter(works, now)).flatten() {
            Some(successor) => {
                let progress = &leader.progress()[&successor];
                let interval_us = leader.quorum_check().member_timeout_us(successor, progress);
                if !stall.is_in_progress() {
                    let problem = if hangs { "is stalled" } else { "has diverged" };
                    self.warn(format!(
                        "its state machine {problem}, so it asks another voter to lead"
                    ));
                }
                if stall.try_ask(successor, self.has_whole_log(successor), interval_us, now) {
                    self.raft.ask_to_lead(successor);
                }
            }
            None => stall.end(),
        }
        self.change_handovers(|handovers| handovers.stall = stall);
    }

    /// Ends the handover for a stalled state machine, because it has applied another entry.
    pub(super) fn on_machine_progress(&mut self) {
        if !self.stalls.has_diverged {
            self.change_handovers(|handovers| handovers.stall.end());
        }
    }
}
