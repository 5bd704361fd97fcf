//! Changes the members of the cluster, and replies to the clients that have requested this.
//!
//! There is only one change at a time, and none before the leader has committed an entry of its
//! term (Ongaro's note of 2015).
//!
//! - `conf_change` finds the steps of a change that a client requests. Each request is carried out
//!   at most once (`permits`).
//! - `autopilot` promotes new voters, and `versions` raises the versions of the cluster.
//! - `removal` handles the removal of this node.

pub mod autopilot;
pub mod conf_change;
pub mod permits;
pub mod removal;
pub mod versions;

use crate::raft::StepError;
use crate::raft::event::NewConf;
use crate::raft::message::AppendEntries;
use crate::types::ids::{ClusterId, Index, NodeId, NodeInstance, Time};
use crate::types::membership::{ConfChange, Membership};

use self::autopilot::{Autopilot, FollowerLog};
use self::conf_change::{ConfChangeStep, LeaderConfChanges, LeaderView, Receipt, Stage};
use self::versions::VersionRaise;
use super::context::{Context, members_in, members_payload};
use super::diagnostics::trace::{TraceEvent, TraceRecord};
use super::handover::Reason;
use super::peers::former_members::{notify_of_removal, removal_index};
use super::wire::message::{ConfChangeOutcome, ConfChangeReply, ConfChangeRequest, Message};

/// Maximum number of steps that a request takes at once. Each request needs fewer steps before it
/// ends or has to wait.
const MAX_STEPS: usize = 5;

/// The memberships that this node has seen, and the changes that it makes as a leader.
#[derive(Clone, Debug)]
pub struct Members {
    /// The latest membership, for comparison with the next. A snapshot can replace its entry.
    last_members: Option<Membership>,
    /// The last index of the log when the node started. A truncation lowers it.
    recovered_index: Index,
    /// The changes that clients have requested from this leader.
    pub(super) conf_changes: LeaderConfChanges,
    /// Progress of the nodes that join, and notices to those that have left.
    pub(super) autopilot: Autopilot,
    version_raise: VersionRaise,
}

/// A change that the leader makes on its own.
#[derive(Debug)]
pub struct OwnChange {
    pub next: Membership,
    /// Whether members get new node ids.
    pub is_replacement: bool,
    /// The start of the line for the log of the program.
    what: &'static str,
}

impl Members {
    pub fn new(cx: &Context) -> Members {
        Members {
            last_members: cx.members().cloned(),
            recovered_index: cx.raft.log().last_index(),
            conf_changes: LeaderConfChanges::default(),
            autopilot: Autopilot::default(),
            version_raise: VersionRaise::default(),
        }
    }

    /// Returns the committed membership and the index of its entry, as far as this node knows.
    /// After a start, the node does not know what is committed. Most or all of its log is, so the
    /// result is then the latest membership with which the node started.
    pub fn agreed<'a>(&self, cx: &'a Context) -> Option<(Index, &'a Membership)> {
        let index = cx.raft.commit_index().max(self.recovered_index);
        cx.memberships().at(index.max(cx.raft.confs().first_index()))
    }

    /// Records that the entries from this index on were removed from the log.
    pub fn on_truncated(&mut self, from: Index) {
        self.recovered_index = self.recovered_index.min(from.previous());
    }

    /// Updates the peers after another membership has come into force, and returns it.
    pub fn on_membership_changed(&mut self, cx: &mut Context, conf: NewConf) -> Membership {
        let NewConf { index, term, role } = conf;
        let found = cx.memberships().at(index).filter(|(since, _)| *since == index);
        let members = found.expect("the log still contains the membership").1.clone();
        let before = self.last_members.replace(members.clone());
        cx.peers.members_changed(before.as_ref(), &members);
        cx.update_peers();
        if before.as_ref() != Some(&members) {
            let event = TraceEvent::Members(index);
            cx.outbox.ready.trace.push(TraceRecord { term, role, event });
        }
        members
    }

    /// Handles the commit of a new membership.
    pub fn on_members_committed(&mut self, cx: &Context) {
        let Some((_, members)) = cx.memberships().at(cx.raft.commit_index()) else {
            return;
        };
        if !cx.raft.leads() {
            return;
        }
        let me = cx.raft.me().node_id;
        // The old node id of a replaced member is added as well, although usually no node with this
        // id is running any more.
        if let Some(former) = members.removed.last().filter(|former| former.node_id != me) {
            self.autopilot.add_removed(former.node_id);
        }
    }

    /// Drops the requests for changes when the leader steps down. The nodes that sent them repeat
    /// them to the next leader.
    pub fn on_stepped_down(&mut self, cx: &mut Context) {
        let pending = std::mem::take(&mut self.conf_changes).pending;
        (self.autopilot, self.version_raise) = Default::default();
        if let Some(name) = pending.as_ref().and_then(|pending| pending.added_name()) {
            drop_pending_join(cx, name);
        }
    }

    /// Notifies former members of their removal, together with the heartbeats.
    pub fn notify_removed(&mut self, cx: &mut Context) {
        for former_member in self.autopilot.next_removed_notices() {
            let peer = cx.peers.by_node_id(former_member);
            let instance = peer.and_then(|peer| peer.verified);
            if let Some((instance, index)) = instance.zip(removal_index(cx, former_member)) {
                notify_of_removal(cx, instance, index);
            }
        }
    }

    /// Returns when to call `drive` next.
    pub fn deadline(&self) -> Option<Time> {
        self.conf_changes.deadline()
    }

    /// Continues the change that a client has requested, if this node is the leader. Then returns a
    /// replacement, a new address or a promotion, which the caller passes to `change_members`.
    pub fn drive(&mut self, cx: &mut Context, now: Time) -> Option<OwnChange> {
        if !cx.raft.leads() {
            return None;
        }
        self.drive_conf_change(cx, now);
        let members = cx.members().filter(|_| self.may_start_change(cx))?;
        if let Some(next) = cx.peers.with_replacements(members, now) {
            return Some(OwnChange { next, is_replacement: true, what: "adds the new node id of" });
        }
        let (next, what) = match cx.peers.moved(members, &cx.config.own.address) {
            Some(next) => (next, "records the new address of"),
            None => (self.promotion(cx, now)?, "gives a vote to"),
        };
        Some(OwnChange { next, is_replacement: false, what })
    }

    /// Appends a change that `drive` has returned.
    pub fn change_members(&self, cx: &mut Context, OwnChange { next, what, .. }: OwnChange) {
        assert!(cx.members() != Some(&next), "the same members again: {next:?}");
        let before = cx.members();
        let is_changed = |name: &str| before.is_none_or(|m| m.named(name) != next.named(name));
        let names = next.members.iter().map(|member| member.name.as_str());
        let changed: Vec<&str> = names.filter(|name| is_changed(name)).collect();
        cx.trace_step(|| format!("{what} {}", changed.join(", ")));
        self.append_members(cx, next);
    }

    /// Raises the versions of the cluster if this is due.
    pub fn raise_versions(&mut self, cx: &mut Context, now: Time) {
        self.version_raise.find_blockers(cx, now);
        if self.may_start_change(cx)
            && let Some(next) = self.version_raise.next_membership(cx, now)
        {
            self.append_members(cx, next);
        }
    }

    pub fn comparison_needed_after(&self) -> Option<Index> {
        self.version_raise.comparison_needed_after()
    }

    pub fn on_compared(&mut self, index: Index, failed: Vec<String>) {
        self.version_raise.on_compared(index, failed);
    }

    /// Returns the members that keep this leader from raising the versions of the cluster.
    pub fn version_blockers(&self) -> &[String] {
        self.version_raise.blockers()
    }

    /// Returns whether the leader may add or remove workers now. Requested changes go first.
    pub fn may_change_workers(&self, cx: &Context) -> bool {
        self.conf_changes.pending.is_none() && self.may_start_change(cx)
    }

    /// Returns whether this node is the leader and may append a membership now.
    pub fn may_start_change(&self, cx: &Context) -> bool {
        cx.raft.may_change_members() && !cx.handover.pauses_changes()
    }

    /// Returns the member to which a client wants the leadership transferred.
    pub fn requested_leader(&self, cx: &Context) -> Option<NodeId> {
        cx.members()?.named(self.conf_changes.transfer_target()?)?.node_id
    }

    /// Returns the membership in which a future voter that is ready becomes a voter.
    fn promotion(&mut self, cx: &Context, now: Time) -> Option<Membership> {
        let leader = cx.raft.leader_state()?;
        let follower = |node_id: NodeId| {
            let progress = leader.progress().get(&node_id)?;
            // Skip a member that is not verified. It may have returned with another node id.
            cx.peers.by_node_id(node_id)?;
            if cx.machines().is_missing_on(node_id) || cx.lacks_disk(node_id) {
                return None;
            }
            Some(FollowerLog {
                match_index: progress.match_index(),
                is_in_contact: leader.is_in_contact(node_id, now),
            })
        };
        let max_round_us = cx.config.raft.election_timeout_us.1;
        let (members, commit_index) = (cx.members()?, cx.raft.commit_index());
        self.autopilot.promotion(members, commit_index, max_round_us, follower, now)
    }

    /// Appends a membership. Asserts that it is valid, and keeps the versions and the latest
    /// request.
    pub fn append_members(&self, cx: &mut Context, next: Membership) -> Index {
        assert!(!cx.handover.pauses_changes(), "members change during a leadership transfer");
        assert!(next.is_valid(), "an invalid membership: {next:?}");
        let (index, last_change) = (cx.raft.log().last_index().next(), next.history.last_index());
        assert!(last_change <= index, "entry {index} names a change at {last_change}");
        if let Some(current) = cx.members() {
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
        cx.raft.propose(members_payload(next)).expect("only a leader changes the members")
    }
}

/// The requests of clients.
impl Members {
    /// Requests a change on behalf of a client of this node. The reply is returned in `Ready`.
    /// Returns false if this node has failed, or if the leader is unknown or cannot be reached.
    pub fn request(&mut self, cx: &mut Context, request: ConfChangeRequest, now: Time) -> bool {
        if cx.failure.is_some() {
            return false;
        }
        if cx.raft.leads() {
            self.receive_conf_change(cx, cx.raft.me(), request, now);

            return true;
        }
        cx.raft.leader().is_some_and(|leader| cx.send(leader, Message::ConfChange(request)))
    }

    pub fn on_conf_change(
        &mut self,
        cx: &mut Context,
        from: NodeInstance,
        request: ConfChangeRequest,
        now: Time,
    ) -> Result<(), StepError> {
        let is_outdated = request.permit.is_some_and(|permit| permit.term > cx.raft.term());
        // If the permit is from a later term, this node is not the leader any more, but does not
        // know it yet.
        if !cx.raft.leads() || is_outdated {
            return Err(StepError::NotLeader);
        }
        self.receive_conf_change(cx, from, request, now);
        Ok(())
    }

    fn receive_conf_change(
        &mut self,
        cx: &mut Context,
        from: NodeInstance,
        request: ConfChangeRequest,
        now: Time,
    ) {
        let (term, last_index) = (cx.raft.term(), cx.raft.log().last_index());
        let description = describe_request(&request.change);

        match self.conf_changes.receive(from, request, term, last_index, now) {
            Receipt::Ignored => {}
            Receipt::Reply(reply) => send_conf_change_reply(cx, from, reply),
            Receipt::Refused(reply) => self.reply_to_conf_change(cx, from, reply),
            Receipt::Accepted => {
                cx.trace_step(|| format!("received a request to {description}"));
                self.drive_conf_change(cx, now);
            }
        }
    }

    /// Continues the requested change as far as possible.
    pub fn drive_conf_change(&mut self, cx: &mut Context, now: Time) {
        if self.conf_changes.is_idle() {
            return;
        }
        self.end_promotions(cx);
        for _ in 0..MAX_STEPS {
            match self.next_conf_change_step(cx, now) {
                ConfChangeStep::Wait => {
                    self.conf_changes.waited_at = now;
                    return;
                }
                ConfChangeStep::End(Ok(())) => {
                    return self.end_conf_change(cx, done_conf_change(cx));
                }
                ConfChangeStep::End(Err(error)) => {
                    return self.end_conf_change(cx, ConfChangeOutcome::Refused(error));
                }
                ConfChangeStep::Unknown => {
                    self.conf_changes.on_unknown_outcome();
                    return self.end_conf_change(cx, ConfChangeOutcome::Unknown);
                }
                ConfChangeStep::RenewPermit => {
                    let (term, last_index) = (cx.raft.term(), cx.raft.log().last_index());
                    let permit = self.conf_changes.renew_permit(term, last_index);
                    if let Some(permit) = permit {
                        self.end_conf_change(cx, ConfChangeOutcome::Permitted(permit));
                    }
                    return;
                }
                ConfChangeStep::Verify { name, address } => {
                    self.conf_changes.enter(Stage::Verifying { since: now });
                    cx.peers.add_pending_join(&name, &address);
                    cx.update_links();
                }
                ConfChangeStep::AwaitLookup => {
                    self.conf_changes.enter(Stage::Verifying { since: now });
                    self.conf_changes.waited_at = now;
                    return;
                }
                ConfChangeStep::Append(members) => self.append_requested_members(cx, members),
                ConfChangeStep::Transfer { to, ends_at } => {
                    assert!(cx.leader_for(to, cx.raft.term()).is_some(), "{to} is no follower");
                    self.conf_changes.enter(Stage::Transferring(to));
                    cx.handover.start(Reason::Request, to, ends_at, now);
                    cx.handover.drive(&mut cx.raft, cx.config.raft.heartbeat_us, now);
                }
                ConfChangeStep::AwaitPromotion => {
                    if let Some(name) = self.conf_changes.await_promotion() {
                        drop_pending_join(cx, &name);
                        self.end_promotions(cx);
                    }
                    return;
                }
            }
        }
    }

    fn next_conf_change_step(&self, cx: &Context, now: Time) -> ConfChangeStep {
        let Some((leader, members)) = cx.raft.leader_state().zip(cx.members()) else {
            return ConfChangeStep::Wait;
        };
        let view = LeaderView {
            name: &cx.config.own.name,
            term: cx.raft.term(),
            commit_index: cx.raft.commit_index(),
            members,
            may_change_members: self.may_start_change(cx),
            handover: &cx.handover,
            reaches_majority: &|members, index, since| {
                cx.reaches_majority(members, index, since, now)
            },
            stored_index: &|node_id| {
                let follower = leader.progress().get(&node_id)?;
                cx.raft.is_in_contact(node_id, now).then(|| follower.match_index())
            },
            round_trip_us: &|node_id| {
                let follower = leader.progress().get(&node_id)?;
                // The estimate may be too low, because it is measured only with entries.
                let delay_us = leader.quorum_check().reply_delay_us(node_id, follower);
                follower.round_trip_us().max(Some(delay_us))
            },
            lacks_machine: &|node_id| cx.machines().is_missing_on(node_id),
            lacks_disk: &|node_id| cx.lacks_disk(node_id),
            election_timeout_us: cx.config.raft.election_timeout_us.0,
            contact_timeout_us: leader.quorum_check().contact_timeout_us(),
        };
        self.conf_changes.next_step(&view, &cx.peers, now)
    }

    /// Appends the membership that a client has requested. The entry names the request, so that
    /// later leaders know that it was carried out.
    fn append_requested_members(&mut self, cx: &mut Context, mut members: Membership) {
        assert!(members.voters().next().is_some(), "a request removes the last voter");

        if let Some(record) = self.conf_changes.record(cx.raft.log().last_index().next()) {
            members.history.add(record);
        }
        let index = self.append_members(cx, members);
        self.conf_changes.enter(Stage::Appended(index));
    }

    /// Replies to the requests whose new voters have caught up or were removed.
    fn end_promotions(&mut self, cx: &mut Context) {
        let Some(members) = cx.members() else { return };

        if cx.raft.commit_index() < cx.raft.confs().current_index() {
            return;
        }
        for waiter in self.conf_changes.take_promoted(members) {
            // The request was carried out even if the member was removed in the meantime.
            let (from, reply) = waiter.reply(done_conf_change(cx));
            self.reply_to_conf_change(cx, from, reply);
        }
    }

    /// Ends the requested change with this outcome.
    fn end_conf_change(&mut self, cx: &mut Context, outcome: ConfChangeOutcome) {
        let Some(pending) = self.conf_changes.pending.take() else { return };
        cx.handover.end(Reason::Request);
        if let Some(name) = pending.added_name() {
            drop_pending_join(cx, name);
        }
        let (from, reply) = pending.reply(outcome);
        self.reply_to_conf_change(cx, from, reply);
    }

    fn reply_to_conf_change(
        &mut self,
        cx: &mut Context,
        from: NodeInstance,
        reply: ConfChangeReply,
    ) {
        cx.trace_step(|| {
            format!("replies to request {}: {}", reply.id, describe_outcome(&reply.outcome))
        });
        self.conf_changes.permits.keep_reply(from, reply.clone());
        send_conf_change_reply(cx, from, reply);
    }
}

fn send_conf_change_reply(cx: &mut Context, from: NodeInstance, reply: ConfChangeReply) {
    if from == cx.raft.me() {
        cx.outbox.ready.changes.push(reply);
    } else {
        cx.send_to_instance(from, Message::ConfChangeReply(reply));
    }
}

fn done_conf_change(cx: &Context) -> ConfChangeOutcome {
    let (index, members) = match cx.memberships().at(cx.raft.commit_index()) {
        Some((index, members)) => (index, members.current_only()),
        None => panic!("the membership must be known to change it"),
    };
    ConfChangeOutcome::Done { index, term: cx.raft.term(), members }
}

fn drop_pending_join(cx: &mut Context, name: &str) {
    cx.peers.drop_pending_join(name);
    cx.update_peers();
}

/// Returns whether each membership in an append belongs to `cluster`, and names no change after its
/// own entry.
pub fn has_valid_members(append: &AppendEntries, cluster: Option<ClusterId>) -> bool {
    (1..).zip(append.entries.iter()).all(|(position, entry)| {
        members_in(entry).is_none_or(|members| {
            let index = Index(append.prev_log_index.0.saturating_add(position));
            Some(members.cluster) == cluster && members.history.last_index() <= index
        })
    })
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
