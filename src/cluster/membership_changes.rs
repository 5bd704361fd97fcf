//! Carries out the membership changes and leadership transfers that `membership` decides, and
//! replies to the clients that have requested them.
//!
//! There is only one change at a time, and none before the leader has committed an entry of its
//! term (Ongaro's note of 2015).

use crate::cluster::members::autopilot::FollowerLog;
use crate::cluster::members::conf_change::{ConfChangeStep, LeaderView, Receipt, Stage};
use crate::cluster::wire::membership::{
    ConfChange, ConfChangeError, ConfChangeOutcome, ConfChangeReply, ConfChangeRequest,
};
use crate::types::ids::{Index, NodeId, NodeInstance, Time};
use crate::types::membership::Membership;

use crate::cluster::wire::message::Message;
use crate::raft::StepError;
use crate::raft::event::NewConf;
use crate::raft::quorum;

use super::Cluster;
use super::machines::Machines;
use super::memberships::{Memberships, members_payload};
use super::trace::{TraceEvent, TraceRecord};

/// Maximum number of steps that a request takes at once. Each request needs fewer steps before it
/// ends or has to wait.
const MAX_STEPS: usize = 5;

impl Cluster {
    /// Makes the next change of the membership, if this node is the leader: first a change that a
    /// client has requested, then a replacement, a new address or a promotion.
    pub(super) fn drive_membership(&mut self, now: Time) {
        if !self.raft.leads() {
            return;
        }
        self.drive_conf_change(now);
        if !self.may_start_change() {
            return;
        }
        let Some(members) = self.members() else { return };
        if let Some(next) = self.peers.with_replacements(members, now) {
            self.declare_replaced_members_down(&next, now);
            return self.change_members(next, "adds the new node id of");
        }
        if let Some(next) = self.peers.moved(members, &self.config.own.address) {
            return self.change_members(next, "records the new address of");
        }
        if let Some(next) = self.promotion(now) {
            self.change_members(next, "gives a vote to");
        }
    }

    /// Returns whether this node is the leader and may append a membership now.
    pub(super) fn may_start_change(&self) -> bool {
        self.raft.may_change_members() && !self.is_transferring_leadership()
    }

    /// Returns the membership in which a future voter that is ready becomes a voter.
    fn promotion(&mut self, now: Time) -> Option<Membership> {
        let (leader, duties) = (self.raft.leader_state()?, self.duties.as_mut()?);
        let follower = |node_id: NodeId| {
            let progress = leader.progress().get(&node_id)?;
            // Skip a member that is not verified. It may have returned with another node id.
            self.peers.by_node_id(node_id)?;
            if Machines::of(&self.config, &self.peers).is_missing_on(node_id) {
                return None;
            }
            Some(FollowerLog {
                match_index: progress.match_index(),
                is_in_contact: leader.is_in_contact(node_id, now),
            })
        };
        let max_round_us = self.config.raft.election_timeout_us.1;
        let (members, commit_index) =
            (Memberships::of(&self.raft).current()?, self.raft.commit_index());
        duties.autopilot.promotion(members, commit_index, max_round_us, follower, now)
    }

    fn change_members(&mut self, next: Membership, what: &str) {
        assert!(self.members() != Some(&next), "the same members again: {next:?}");
        let before = self.members();
        let is_changed = |name: &str| before.is_none_or(|m| m.named(name) != next.named(name));
        let names = next.members.iter().map(|member| member.name.as_str());
        let changed: Vec<&str> = names.filter(|name| is_changed(name)).collect();
        self.trace_step(|| format!("{what} {}", changed.join(", ")));
        self.append_members(next);
    }

    /// Appends a membership. Asserts that it is valid, and keeps the versions and the latest request.
    pub(super) fn append_members(&mut self, next: Membership) -> Index {
        assert!(!self.is_transferring_leadership(), "members change during a leadership transfer");
        assert!(next.is_valid(), "an invalid membership: {next:?}");
        let (index, last_change) = (self.raft.log().last_index().next(), next.history.last_index());
        assert!(last_change <= index, "entry {index} names a change at {last_change}");
        if let Some(current) = self.members() {
            assert!(next.cluster == current.cluster, "a membership of another cluster");
            // The algorithm checks this too, but cannot distinguish voters without a node id.
            let changed = next.voters_changed(current);
            assert!(changed <= 1, "{changed} voters change in one entry");
            let (old, new) = (current.versions, next.versions);
            let is_kept = new.features >= old.features && new.program >= old.program;
            assert!(is_kept, "the versions decrease from {old:?} to {new:?}");
            // Otherwise a request could be carried out twice.
            let is_kept = next.history.last_index() >= current.history.last_index();
            assert!(is_kept, "the history loses its latest request");
        }
        self.raft.propose(members_payload(next)).expect("only a leader changes the members")
    }

    /// Handles another membership in the log: updates the peers and what the leader knows about the
    /// members.
    pub(super) fn on_membership_changed(&mut self, conf: NewConf, now: Time) {
        let NewConf { index, term, role } = conf;
        let found = self.memberships().at(index).filter(|(since, _)| *since == index);
        let members = found.expect("the log still contains the membership").1.clone();
        let before = self.last_members.replace(members.clone());
        self.peers.members_changed(before.as_ref(), &members);
        self.update_peers();
        if before.as_ref() != Some(&members) {
            let event = TraceEvent::Members(index);
            self.outbox.ready.trace.push(TraceRecord { term, role, event });
        }
        let Some(duties) = &mut self.duties else { return };
        duties.followers.retain(|node_id, _| members.is_member(*node_id));
        for node_id in duties.detector.set_members(&members, self.raft.me().node_id, now) {
            // The node may have replied before it became a member.
            let heard_at = self.peers.by_node_id(node_id).and_then(|peer| peer.heard_at);
            if let Some(leader) = self.raft.leader_state_mut() {
                leader.on_member_added(node_id, heard_at.unwrap_or_default(), now);
            }
        }
    }

    /// Handles the commit of a new membership.
    pub(super) fn on_members_committed(&mut self) {
        let Some((_, members)) = Memberships::of(&self.raft).at(self.raft.commit_index()) else {
            return;
        };
        let Some(duties) = self.duties.as_mut().filter(|_| self.raft.leads()) else { return };
        let me = self.raft.me().node_id;
        // The old node id of a replaced member is added as well, although usually no node with this
        // id is running any more.
        if let Some(former) = members.removed.last().filter(|former| former.node_id != me) {
            duties.autopilot.add_removed(former.node_id);
        }
    }

    /// Lets a leader without a vote step down when its log is committed.
    pub(super) fn step_down_without_vote(&mut self, now: Time) {
        let Some(leader) = self.raft.leader_state() else { return };
        if leader.must_hand_over(self.raft.confs(), self.raft.commit_index()) {
            // A client may wait for the removal of this leader.
            self.drive_conf_change(now);
            self.step_down_for_successor("is not a voter", now);
        }
    }

    /// Returns the member to which a client wants to transfer the leadership, even if the transfer
    /// has not started yet.
    pub(super) fn transfer_target(&self) -> Option<NodeId> {
        let name = self.duties.as_ref()?.conf_changes.transfer_target()?;
        self.members()?.named(name)?.node_id
    }

    /// Continues a leadership transfer, because the next leader may have caught up by now.
    pub(super) fn drive_leadership_transfer(&mut self, now: Time) {
        if self.transfer_target().is_some() || self.is_transferring_leadership() {
            self.drive_conf_change(now);
            self.drive_resignation(now);
        }
    }

    /// Requests a change on behalf of a client of this node. The reply is returned in `Ready`.
    /// Returns false if this node has failed, or if the leader is unknown or cannot be reached.
    pub fn change(&mut self, request: ConfChangeRequest, now: Time) -> bool {
        self.process_events(now);
        if self.failure.is_some() {
            return false;
        }
        if self.raft.leads() {
            self.receive_conf_change(self.raft.me(), request, now);
            self.process_events(now);
            return true;
        }
        self.raft.leader().is_some_and(|leader| self.send(leader, Message::ConfChange(request)))
    }

    pub(super) fn on_conf_change(
        &mut self,
        from: NodeInstance,
        request: ConfChangeRequest,
        now: Time,
    ) -> Result<(), StepError> {
        let is_outdated = request.permit.is_some_and(|permit| permit.term > self.raft.term());
        // If the permit is from a later term, this node is not the leader any more, but does not
        // know it yet.
        if !self.raft.leads() || is_outdated {
            return Err(StepError::NotLeader);
        }
        self.receive_conf_change(from, request, now);
        Ok(())
    }

    fn receive_conf_change(&mut self, from: NodeInstance, request: ConfChangeRequest, now: Time) {
        let (term, last_index) = (self.raft.term(), self.raft.log().last_index());
        let description = describe_request(&request.change);
        let Some(duties) = &mut self.duties else { return };
        match duties.conf_changes.receive(from, request, term, last_index, now) {
            Receipt::Ignored => {}
            Receipt::Reply(reply) => self.send_conf_change_reply(from, reply),
            Receipt::Refused(reply) => self.reply_to_conf_change(from, reply),
            Receipt::Accepted => {
                self.trace_step(|| format!("received a request to {description}"));
                self.drive_conf_change(now);
            }
        }
    }

    /// Continues the requested change as far as possible.
    fn drive_conf_change(&mut self, now: Time) {
        if self.duties.as_ref().is_none_or(|duties| duties.conf_changes.is_idle()) {
            return;
        }
        self.end_promotions();
        for _ in 0..MAX_STEPS {
            let step = self.next_conf_change_step(now);
            let Some(duties) = &mut self.duties else { return };
            match step {
                ConfChangeStep::Wait => {
                    duties.conf_changes.waited_at = now;
                    return;
                }
                ConfChangeStep::End(Ok(())) => {
                    return self.end_conf_change(self.done_conf_change());
                }
                ConfChangeStep::End(Err(error)) => {
                    return self.end_conf_change(ConfChangeOutcome::Refused(error));
                }
                ConfChangeStep::Unknown => {
                    return self.end_conf_change(ConfChangeOutcome::Unknown);
                }
                ConfChangeStep::RenewPermit => {
                    let (term, last_index) = (self.raft.term(), self.raft.log().last_index());
                    let permit = duties.conf_changes.renew_permit(term, last_index);
                    if let Some(permit) = permit {
                        self.end_conf_change(ConfChangeOutcome::Permitted(permit));
                    }
                    return;
                }
                ConfChangeStep::Verify { name, address } => {
                    duties.conf_changes.enter(Stage::Verifying { since: now });
                    self.peers.add_pending_join(&name, &address);
                    self.update_links();
                }
                ConfChangeStep::AwaitLookup => {
                    duties.conf_changes.enter(Stage::Verifying { since: now });
                    duties.conf_changes.waited_at = now;
                    return;
                }
                ConfChangeStep::Append(members) => self.append_requested_members(members),
                ConfChangeStep::Transfer(transfer) => {
                    duties.conf_changes.enter(Stage::Transferring(transfer));
                    self.set_requested_successor(Some(transfer.to));
                }
                ConfChangeStep::AskToLead(transfer) => {
                    duties.conf_changes.enter(Stage::Transferring(transfer));
                    self.raft.ask_to_lead(transfer.to);
                }
                ConfChangeStep::AwaitPromotion => {
                    if let Some(name) = duties.conf_changes.await_promotion() {
                        self.drop_pending_join(&name);
                        self.end_promotions();
                    }
                    return;
                }
            }
        }
    }

    fn next_conf_change_step(&self, now: Time) -> ConfChangeStep {
        let (Some(leader), Some(members), Some(duties)) =
            (self.raft.leader_state(), self.members(), &self.duties)
        else {
            return ConfChangeStep::Wait;
        };
        let view = LeaderView {
            name: &self.config.own.name,
            term: self.raft.term(),
            commit_index: self.raft.commit_index(),
            last_index: self.raft.log().last_index(),
            members,
            may_change_members: self.may_start_change(),
            is_transferring: self.is_transferring_leadership(),
            reaches_majority: &|members, index, since| {
                self.reaches_majority(members, index, since, now)
            },
            stored_index: &|node_id| {
                let follower = leader.progress().get(&node_id)?;
                self.raft.is_in_contact(node_id, now).then(|| follower.match_index())
            },
            earliest_transfer_at: &|node_id| self.earliest_transfer_at(node_id, now),
            round_trip_us: &|node_id| {
                let follower = leader.progress().get(&node_id)?;
                // The estimate may be too low, because it is measured only with entries.
                let delay_us = leader.quorum_check().reply_delay_us(node_id, follower);
                follower.round_trip_us().max(Some(delay_us))
            },
            lacks_machine: &|node_id| self.machines().is_missing_on(node_id),
            heartbeat_us: self.config.raft.heartbeat_us,
            election_timeout_us: self.config.raft.election_timeout_us.0,
            contact_timeout_us: leader.quorum_check().contact_timeout_us(),
        };
        duties.conf_changes.next_step(&view, &self.peers, now)
    }

    /// Returns whether a majority of these voters has stored the log up to `index`, has answered this
    /// leader since `since`, and is still in contact. Voters that have returned with another node id
    /// do not count, because the previous node id cannot be reached any more.
    pub(super) fn reaches_majority(
        &self,
        members: &Membership,
        index: Index,
        since: Time,
        now: Time,
    ) -> bool {
        let Some(leader) = self.raft.leader_state() else { return false };
        quorum::is_majority(&members.conf_state(), |voter| {
            if voter == self.raft.me().node_id {
                return self.raft.writes().durable() >= index;
            }
            let is_reachable =
                self.peers.by_node_id(voter).is_some() && self.raft.is_in_contact(voter, now);
            is_reachable && leader.has_confirmed(voter, index, since)
        })
    }

    /// Appends the membership that a client has requested. The entry names the request, so that
    /// later leaders know that it was carried out.
    fn append_requested_members(&mut self, mut members: Membership) {
        assert!(members.voters().next().is_some(), "a request removes the last voter");
        let Some(duties) = &mut self.duties else { return };
        if let Some(record) = duties.conf_changes.record(self.raft.log().last_index().next()) {
            members.history.add(record);
        }
        let index = self.append_members(members);
        if let Some(duties) = &mut self.duties {
            duties.conf_changes.enter(Stage::Appended(index));
        }
    }

    /// Replies to the requests whose new voters have caught up or were removed.
    fn end_promotions(&mut self) {
        let Some(members) = Memberships::of(&self.raft).current() else { return };
        let Some(duties) = &mut self.duties else { return };
        if self.raft.commit_index() < self.raft.confs().current_index() {
            return;
        }
        for waiter in duties.conf_changes.take_promoted(members) {
            // The request was carried out even if the member was removed in the meantime.
            let (from, reply) = waiter.reply(self.done_conf_change());
            self.reply_to_conf_change(from, reply);
        }
    }

    /// Ends the requested change with this outcome.
    fn end_conf_change(&mut self, outcome: ConfChangeOutcome) {
        let duties = self.duties.as_mut();
        let Some(pending) = duties.and_then(|duties| duties.conf_changes.pending.take()) else {
            return;
        };
        self.set_requested_successor(None);
        if let Some(name) = pending.added_name() {
            self.drop_pending_join(name);
        }
        let (from, reply) = pending.reply(outcome);
        self.reply_to_conf_change(from, reply);
    }

    pub(super) fn drop_pending_join(&mut self, name: &str) {
        self.peers.drop_pending_join(name);
        self.update_peers();
    }

    fn done_conf_change(&self) -> ConfChangeOutcome {
        let (index, members) = match self.memberships().at(self.raft.commit_index()) {
            Some((index, members)) => (index, members.current_only()),
            None => panic!("the membership must be known to change it"),
        };
        ConfChangeOutcome::Done { index, term: self.raft.term(), members }
    }

    fn reply_to_conf_change(&mut self, from: NodeInstance, reply: ConfChangeReply) {
        self.trace_step(|| {
            format!("replies to request {}: {}", reply.id, describe_outcome(&reply.outcome))
        });
        if let Some(duties) = &mut self.duties {
            duties.conf_changes.permits.keep_reply(from, reply.clone());
        }
        self.send_conf_change_reply(from, reply);
    }

    fn send_conf_change_reply(&mut self, from: NodeInstance, mut reply: ConfChangeReply) {
        if from == self.raft.me() {
            self.outbox.ready.changes.push(reply);
        } else {
            // A release that does not announce its state machine cannot decode this reason.
            if reply.outcome == ConfChangeOutcome::Refused(ConfChangeError::NoMachine)
                && self.peers.by_node_id(from.node_id).is_some_and(|it| it.has_machine.is_none())
            {
                reply.outcome = ConfChangeOutcome::Refused(ConfChangeError::OldVersion);
            }
            self.send_to_instance(from, Message::ConfChangeReply(reply));
        }
    }
}

fn describe_request(conf_change: &ConfChange) -> String {
    match conf_change {
        ConfChange::Add { name, address, voter: true } => format!("add {name} at {address}"),
        ConfChange::Add { name, address, voter: false } => {
            format!("add {name} at {address} as a learner")
        }
        ConfChange::Remove { name } => format!("remove {name}"),
        ConfChange::Transfer { to } => format!("transfer the leadership to {to}"),
    }
}

fn describe_outcome(outcome: &ConfChangeOutcome) -> String {
    match outcome {
        ConfChangeOutcome::Done { index, .. } => format!("done, by entry {index}"),
        ConfChangeOutcome::Refused(error) => format!("refused, {error:?}"),
        ConfChangeOutcome::Permitted(_) => "not carried out yet, issued a permit".to_string(),
        ConfChangeOutcome::Unknown => "the outcome is unknown".to_string(),
    }
}
