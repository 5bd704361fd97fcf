//! The leader's failure detector. It watches all other members, including learners. When one of
//! them goes up or down, the leader appends a liveness entry to the log (`types::liveness`).
//! All nodes apply these entries to their liveness tables.
//!
//! ```text
//!   up ─────► overdue ─────► suspected ─────► down
//!   ▲            │               │
//!   └────────────┴───────────────┘ any reply
//! ```
//!
//! - *Overdue*: the member has missed two heartbeats. The leader sends it a probe every few
//!   milliseconds, but only in the first second. The system holds datagrams to a host that is
//!   switched off, and they would fill the send buffer.
//! - *Suspected*: the member has been silent for `failure_timeout`. The leader starts another round
//!   of heartbeats.
//! - *Down*: a majority has answered this round, but the suspected member has not done so within a
//!   heartbeat interval. The leader proposes the liveness entry.
//!
//! The silence of a member starts when the leader sent the last message that the member has
//! answered, not when the reply arrived. So the leader never underestimates it.
//!
//! # Avoiding false reports
//!
//! - The suspected member does not count for the majority. So a leader that was suspended, or that
//!   is cut off, reports nobody.
//! - A queue on the leader's link delays the replies of all members. So a member is suspected only
//!   if it is *behind*: a majority has answered a message that is more than one heartbeat newer.
//!   A learner must also be behind to be probed, because the probes to many learners would keep the
//!   queue full. Voters are always probed, because the leader needs their replies to keep its role.
//!   A single voter is a majority by itself, so this rule does not protect its learners.
//! - If the leader itself runs late, or if most members become silent at the same time, the problem
//!   is probably on its side. It then reports no silent member as down for one `failure_timeout`.
//!   At least the same time must pass before it can suspend its reports again.
//! - The detector proposes nothing before the leader has committed an entry of its term. Until
//!   then, the leader may not know all earlier liveness entries. Each member has at most one
//!   uncommitted liveness entry.
//!
//! # Planned stops
//!
//! A node that stops announces this to the leader, which reports it as down immediately. If the
//! node still answers after `failure_timeout`, the announcement is ignored: it may have been
//! forged. The entry for a stop or a restart has a flag, because the next owner of a lock
//! need not wait for such a member.
//!
//! # Returning members
//!
//! A new member is up as soon as it replies. A member that is down is up again after it has been
//! reachable for `failure_timeout`. If it fails again soon, this time doubles, up to 32 times
//! `failure_timeout`. A planned stop resets it. When a member restarts, the leader immediately reports it
//! as down, and then as up. Only after such repeated failures does the new instance have to wait.
//!
//! # Tags
//!
//! A member sends its tags to the leader until its own log contains them. The leader reports the
//! member as up only when it has them.
//!
//! # After an election
//!
//! The first entry of a term reports the new leader as up. The silence of the previous leader
//! counts from its last message to this node, and the silence of all other members from the
//! election. If this node was suspended before the election, both count from the election.

use std::collections::BTreeMap;

use crate::raft::Raft;
use crate::raft::event::Recipient;
use crate::raft::leader::Leader;
use crate::types::ids::{BootId, Index, NodeId, NodeInstance, Time};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::{
    LivenessChange, LivenessEntry, LivenessTable, LivenessTracker, LivenessUpdate, MemberLiveness,
    Tags,
};
use crate::types::log_entry::Payload;
use crate::types::membership::{Member, Membership};

use super::context::{Context, Memberships};
use super::diagnostics::trace::{TraceEvent, TraceLevel};
use super::wire::message::Message;

/// The limits of the time between two probes, in microseconds, and the number of probes per
/// heartbeat interval within these limits.
const MAX_PROBE_INTERVAL_US: u64 = 5_000;
const MIN_PROBE_INTERVAL_US: u64 = 1_000;
const PROBES_PER_HEARTBEAT: u64 = 6;
/// Time for which an overdue member is probed, in microseconds.
const PROBED_FOR_US: u64 = 1_000_000;
/// Silence after which a node without a majority suspects a member that has answered since, in
/// microseconds. Such a node challenges each member about once a second.
const OUTAGE_SILENCE_US: u64 = 3_000_000;
/// Interval at which a member repeats its tags, in microseconds.
const TAGS_INTERVAL_US: u64 = 100_000;

/// Keeps the liveness table of this node up to date, and runs the failure detector while it leads.
#[derive(Clone, Debug, Default)]
pub struct Detector {
    pub(super) liveness: LivenessTracker,
    /// `None` if this node is not the leader.
    pub(super) leading: Option<FailureDetector>,
    /// Whether the leader has handled its timeouts, and its members have to be assessed.
    is_tick_due: bool,
    /// When this node may send its tags again.
    tags_due_at: Time,
}

/// The agreed liveness of the members.
impl Detector {
    pub fn liveness(&self) -> &LivenessTracker {
        &self.liveness
    }

    /// Returns the liveness changes that were committed since the last call, in order.
    pub fn take_changes(&mut self) -> Vec<LivenessChange> {
        std::mem::take(&mut self.liveness.changes)
    }

    /// Returns the index of the entry that reports this node instance as up. Returns `None` if the
    /// instance is not up according to the liveness table, or if the node was removed.
    pub fn fencing_token(&self, cx: &Context) -> Option<Index> {
        if cx.raft.is_removed() {
            return None;
        }
        let agreed = self.liveness.table.get(&cx.config.own.name)?;
        (agreed.up && agreed.instance == cx.raft.me()).then_some(agreed.index)
    }

    /// Returns the liveness of all members at `index`. The entry must be committed, and not before
    /// the end of the latest snapshot.
    pub fn liveness_at(&self, cx: &Context, index: Index) -> LivenessTable {
        assert!(index <= cx.raft.commit_index(), "the liveness at {index} is not committed");
        if index == cx.raft.commit_index() {
            return self.liveness.table.clone();
        }
        let snapshot = cx.raft.snapshots().latest();
        let mut table = snapshot.map(|snapshot| snapshot.liveness.clone()).unwrap_or_default();
        let covered = snapshot.map_or(Index(0), |snapshot| snapshot.id.index);
        assert!(covered <= index, "the liveness at {index} is compacted up to {covered}");
        for (at, update) in liveness_updates(&cx.raft, covered, index) {
            table.apply(at, update);
        }
        table
    }

    /// Applies the liveness entries after `before` up to `index`, which are now committed. Returns
    /// the fencing token of this node if any member has changed.
    pub fn commit_liveness(
        &mut self,
        cx: &mut Context,
        before: Index,
        index: Index,
        now: Time,
    ) -> Option<Index> {
        let updates = liveness_updates(&cx.raft, before, index);
        let changes = self.liveness.commit(updates, cx.raft.me(), now);
        self.on_liveness_changed(cx, changes)
    }

    /// Replaces the liveness of all members by the one in the latest snapshot. Returns the same as
    /// `commit_liveness`.
    pub fn restore_liveness(&mut self, cx: &mut Context) -> Option<Index> {
        let snapshot = cx.raft.snapshots().latest();
        let (table, members_index) = snapshot
            .map(|snapshot| (snapshot.liveness.clone(), snapshot.members_index))
            .unwrap_or_default();
        let changes = self.liveness.restore(table, members_index);
        self.update_first_entry(cx);
        self.on_liveness_changed(cx, changes)
    }

    fn on_liveness_changed(&self, cx: &mut Context, changes: Vec<LivenessChange>) -> Option<Index> {
        if changes.is_empty() {
            return None;
        }
        self.update_first_entry(cx);
        for change in changes {
            cx.trace(TraceLevel::Changes, || TraceEvent::Liveness(change));
        }
        self.fencing_token(cx)
    }

    /// If this node is elected, the first entry of its term reports it as up.
    pub fn update_first_entry(&self, cx: &mut Context) {
        if cx.config.failure_timeout_us.is_some() {
            let entry = self.liveness.entry_of_new_leader(&cx.config.own.name, cx.raft.me());
            let entry = with_tags(cx, entry).expect("this node knows its own tags");
            cx.raft.environment_mut().first_entry = entry;
        }
    }

    /// Sends the tags of this node to its leader, unless they are agreed.
    pub fn send_tags(&mut self, cx: &mut Context, now: Time) {
        if cx.config.tags.is_empty() || now < self.tags_due_at {
            return;
        }
        if let Some(leader) = cx.raft.leader()
            && self.fencing_token(cx).is_none()
        {
            self.tags_due_at = now.plus(TAGS_INTERVAL_US);
            cx.send(leader, Message::Tags(cx.config.tags.clone()));
        }
    }

    /// Returns a function that returns from when on this node suspects a member for its silence. The
    /// time is valid until this node receives the next message. A leader can suspect any member, and
    /// other nodes only the leader, until they lose contact with the majority.
    pub fn suspicions(&self, cx: &Context, now: Time) -> impl Fn(NodeId) -> Option<Time> {
        let quorum_at = cx.raft.quorum_at(now).unwrap_or_default().max(cx.peers.started_at());
        let contact_lost_at = cx.config.failure_timeout_us.map(|it| quorum_at.plus(it + 1));
        let overdue_after_us = overdue_after_us(expected_heartbeat_us(cx));
        move |node_id| {
            let silent_since = match cx.raft.leader_state().zip(self.leading.as_ref()) {
                Some((leader, detector)) => {
                    detector.silent_since(node_id, contact(leader, node_id))
                }
                None if cx.raft.leader() == Some(node_id) => cx.raft.timers().leader_heard_at,
                None => None,
            };
            let contact_lost_at = contact_lost_at.filter(|_| node_id != cx.raft.me().node_id)?;
            let in_outage = match cx.heard_at(node_id) {
                Some(at) if at >= contact_lost_at => at.plus(OUTAGE_SILENCE_US),
                _ => contact_lost_at,
            };
            Some(silent_since.map_or(in_outage, |at| at.plus(overdue_after_us + 1)))
        }
    }
}

/// The leader.
impl Detector {
    /// Creates the detector of a new leader. The silence of the previous leader starts when this
    /// node last heard from it, perhaps as a voter, and that of all other members now.
    pub fn on_became_leader(
        &mut self,
        cx: &Context,
        previous_leader: Option<(NodeId, Time)>,
        now: Time,
    ) {
        assert!(self.leading.is_none(), "elected again without stepping down");
        let mut detector =
            FailureDetector::new(cx.config.failure_timeout_us, cx.config.raft.heartbeat_us, now);
        let followers =
            cx.raft.leader_state().into_iter().flat_map(|leader| leader.progress().keys());
        for node_id in followers {
            let led_until = previous_leader.filter(|(leader, _)| leader == node_id);
            let silent_since =
                led_until.map_or(now, |(_, at)| at.max(cx.heard_at(*node_id).unwrap_or(at)));
            detector.set_silent_since(*node_id, silent_since);
        }
        self.leading = Some(detector);
    }

    pub fn on_stepped_down(&mut self) {
        assert!(self.leading.is_some(), "steps down without having led");
        (self.leading, self.is_tick_due) = (None, false);
    }

    /// Returns whether this node has been elected, and has not stepped down since.
    pub fn is_leading(&self) -> bool {
        self.leading.is_some()
    }

    /// Starts to watch new members, and gives them time to reply.
    pub fn on_members_changed(&mut self, cx: &mut Context, members: &Membership, now: Time) {
        let Some(detector) = &mut self.leading else { return };
        for node_id in detector.set_members(members, cx.raft.me().node_id, now) {
            // The node may have replied before it became a member.
            let heard_at = cx.heard_at(node_id).unwrap_or_default();
            if let Some(leader) = cx.raft.leader_state_mut() {
                leader.on_member_added(node_id, heard_at, now);
            }
        }
    }

    /// Records that a follower has replied.
    pub fn on_reply(&mut self, now: Time) {
        if let Some(detector) = &mut self.leading {
            detector.on_reply(now);
        }
    }

    /// Records that a member has announced its stop.
    pub fn on_stopping(&mut self, instance: NodeInstance, now: Time) {
        if let Some(detector) = &mut self.leading {
            detector.on_stopping(instance, now);
        }
    }

    /// Records that the leader has handled its timeouts.
    pub fn on_leader_ticked(&mut self) {
        self.is_tick_due = self.leading.is_some();
    }

    /// Returns whether to call `tick`, once after each `on_leader_ticked`.
    pub fn take_due_tick(&mut self) -> bool {
        std::mem::take(&mut self.is_tick_due)
    }

    /// Returns when the members have to be assessed next.
    pub fn deadline(&self) -> Option<Time> {
        self.leading.as_ref().map(FailureDetector::deadline)
    }

    /// Assesses the members if this is due. Proposes nothing while the leader transfers its role.
    pub fn tick(&mut self, cx: &mut Context, now: Time) {
        let (Some(leader), Some(members)) =
            (cx.raft.leader_state(), Memberships::of(&cx.raft).current())
        else {
            return;
        };

        let Some(detector) = &mut self.leading else { return };
        if now < detector.deadline() {
            return;
        }
        let followers = members.members.iter().filter_map(|member| {
            let node_id = member.node_id.filter(|id| leader.progress().contains_key(id))?;
            let verified = cx.peers.by_node_id(node_id).and_then(|peer| peer.verified);
            Some(MemberView {
                node_id,
                boot_id: verified.map(|instance| instance.boot_id),
                is_voter: member.is_voter(),
                contact: contact(leader, node_id),
                agreed: self.liveness.table.get(&member.name),
                up_since: self.liveness.up_since(&member.name),
            })
        });
        let voters = members.voters().filter_map(|member| member.node_id);
        let commit_index = cx.raft.commit_index();
        let may_propose = commit_index >= leader.term_start() && !cx.handover.pauses_changes();
        let view = ClusterView {
            members: followers.collect(),
            acked: voters.map(|voter| (voter, leader.acked_seq(voter))).collect(),
            majority: members.majority(),
            quorum_at: leader.quorum_at(cx.raft.conf().expect("a leader has members"), now),
            last_seq: leader.seq(),
            commit_index,
            may_propose,
            heartbeat_at: leader.heartbeat_at(),
        };
        assert!(view.members.len() == leader.progress().len(), "a follower is not a member");
        let assessment = detector.assess(&view, now);
        if !assessment.suspected.is_empty() {
            let followers: Vec<NodeId> = leader.progress().keys().copied().collect();
            let seq = cx.raft.send_heartbeats(&followers, now);
            detector.on_confirming_round(&assessment.suspected, seq, now);
        } else if !assessment.probes.is_empty() {
            cx.raft.send_heartbeats(&assessment.probes, now);
        }
        for (member, entry) in assessment.entries {
            if let Some(Ok(index)) =
                with_tags(cx, entry).map(|it| cx.raft.propose(Payload::Internal(it)))
            {
                detector.on_proposed(member, index);
            }
        }
    }

    /// Appends a liveness entry for each member that is up and has another node id in `next`. The
    /// new membership alone would also take them down, but without counting the relapse.
    pub fn declare_replaced_members_down(&self, cx: &mut Context, next: &Membership, now: Time) {
        let Some(timeout_us) = cx.config.failure_timeout_us else { return };
        for Member { name, node_id, .. } in &next.members {
            let agreed = self.liveness.table.get(name).filter(|agreed| agreed.up);
            if let Some(agreed) = agreed.filter(|agreed| *node_id != Some(agreed.instance.node_id))
            {
                let entry = agreed.down_entry(self.liveness.up_since(name), timeout_us, now);
                let _ = cx.raft.propose(Payload::Internal(InternalEntry::Liveness(entry)));
            }
        }
    }
}

/// Returns the tags of a node instance, if this node has them.
fn known_tags(cx: &Context, instance: NodeInstance) -> Option<&Tags> {
    if instance == cx.raft.me() {
        return Some(&cx.config.tags);
    }
    cx.peers
        .by_node_id(instance.node_id)
        .filter(|it| it.verified == Some(instance))?
        .profile
        .tags
        .as_ref()
}

/// Adds the tags to an entry. Returns `None` if it has to wait for them.
fn with_tags(cx: &Context, entry: LivenessEntry) -> Option<InternalEntry> {
    match entry.up {
        true => Some(InternalEntry::of_liveness(entry, known_tags(cx, entry.instance)?)),
        false => Some(InternalEntry::Liveness(entry)),
    }
}

/// Announces to the leader that this node stops now. Returns false if no other node leads.
pub fn announce_stop(cx: &mut Context) -> bool {
    let Some(leader) = cx.raft.leader().filter(|_| !cx.raft.leads()) else { return false };
    let write = cx.raft.writes().cluster_gate();
    cx.failure.is_none() && cx.send_after(write, Recipient::Node(leader), Message::Stopping)
}

/// Returns the heartbeat interval of the leader, or the own one if that is longer, in
/// microseconds. They differ while a new config is rolled out. The interval of the leader is
/// limited to the longest one that fits the own election timeout (`peers::settings`).
pub fn expected_heartbeat_us(cx: &Context) -> u64 {
    let leader = cx.raft.leader().and_then(|leader| cx.peers.by_node_id(leader));
    let limit_us = cx.config.raft.election_timeout_us.0 / 2;
    let of_leader_us =
        leader.map_or(0, |leader| leader.profile.settings.heartbeat_us.min(limit_us));
    of_leader_us.max(cx.config.raft.heartbeat_us)
}

/// Returns the last reply of a follower.
fn contact(leader: &Leader, member: NodeId) -> Contact {
    let progress = leader.progress().get(&member);
    progress.map_or(Contact::default(), |progress| Contact {
        seq: progress.acked_seq,
        at: progress.contact_at,
    })
}

/// Returns the entries after `before` up to `index` that can change the liveness of members.
fn liveness_updates(
    raft: &Raft,
    before: Index,
    index: Index,
) -> impl Iterator<Item = (Index, LivenessUpdate<'_>)> {
    let log = raft.log();
    assert!(before >= log.base_index(), "the entries after {before} are compacted");
    assert!(index <= log.last_index(), "the entries up to {index} are not in the log");
    log.internal_entries(before, index).filter_map(move |(at, entry)| {
        Some((at, entry.liveness_update(|| Some(Memberships::of(raft).at(at)?.1))?))
    })
}

/// The leader's assessment of the other members.
#[derive(Clone, Debug)]
pub struct FailureDetector {
    /// Time without contact after which a member is declared down, in microseconds. `None` disables
    /// the detector.
    timeout_us: Option<u64>,
    heartbeat_us: u64,
    /// The health of all other members.
    pub(super) members: BTreeMap<NodeId, MemberHealth>,
    /// When to assess the members again.
    assess_at: Time,
    /// When the leader last suspended its reports, because the problem may be on its side.
    suspended_at: Option<Time>,
    /// When the last probes were sent.
    probed_at: Option<Time>,
    /// Whether the suspicion of a member waits for confirmation by a majority.
    awaiting_quorum: bool,
}

/// The health of one member, as seen by the leader.
#[derive(Clone, Debug)]
pub(super) struct MemberHealth {
    /// The boot id of the member, or 0 while it is not verified. Replies to messages up to
    /// `booted_at_seq` may come from the previous boot.
    boot_id: BootId,
    booted_at_seq: u64,
    /// The start of the silence if the member has not answered any message yet.
    silent_since: Time,
    /// Since when the member has been reachable without a gap of `failure_timeout`.
    pub(super) steady_since: Option<Time>,
    /// The heartbeat round that has to confirm its silence, and when it was sent.
    pub(super) confirming_round: Option<(u64, Time)>,
    /// The index of its uncommitted liveness entry.
    proposed: Option<Index>,
    /// When it announced that it stops.
    stopping_at: Option<Time>,
}

/// The last reply of a member to the leader.
#[derive(Clone, Copy, Debug, Default)]
struct Contact {
    /// The highest message number that the member has answered, or 0 if there is none.
    pub seq: u64,
    /// When the leader sent the round of messages that contained this one.
    pub at: Time,
}

/// The state of the cluster, as seen by the leader.
#[derive(Debug)]
struct ClusterView<'a> {
    /// All other members that have a node id.
    pub members: Vec<MemberView<'a>>,
    /// The highest message number that each voter has answered. The leader itself has answered all.
    pub acked: Vec<(NodeId, u64)>,
    /// The number of voters in a majority.
    pub majority: usize,
    /// When the leader sent the last round of messages that a majority has answered.
    pub quorum_at: Time,
    /// The number of the last message that the leader has sent.
    pub last_seq: u64,
    pub commit_index: Index,
    /// Whether the leader may append liveness entries.
    pub may_propose: bool,
    /// When the leader sends the next heartbeats.
    pub heartbeat_at: Time,
}

/// A member, as seen by the leader.
#[derive(Debug)]
struct MemberView<'a> {
    pub node_id: NodeId,
    /// The boot id of its verified instance.
    pub boot_id: Option<BootId>,
    pub is_voter: bool,
    /// Its last reply.
    pub contact: Contact,
    /// The agreed liveness of the member with this name. If the member was replaced and the
    /// replacement is not committed yet, this is the liveness of the previous node.
    pub agreed: Option<&'a MemberLiveness>,
    /// When this node learned that the member had come up. `None` if this is unknown.
    pub up_since: Option<Time>,
}

/// The tasks of the leader after an assessment.
#[derive(Debug, Default, PartialEq, Eq)]
struct Assessment {
    /// Newly suspected members. If there are any, the leader starts a round of heartbeats and calls
    /// [`FailureDetector::on_confirming_round`].
    pub suspected: Vec<NodeId>,
    /// Overdue members. The leader sends each of them a heartbeat.
    pub probes: Vec<NodeId>,
    /// Liveness entries to append. The leader calls [`FailureDetector::on_proposed`] for each.
    pub entries: Vec<(NodeId, LivenessEntry)>,
    /// Whether the suspicion of a member waits for confirmation by a majority.
    awaits_quorum: bool,
}

/// The values that are the same for all members in one assessment.
struct AssessmentInput<'a> {
    view: &'a ClusterView<'a>,
    now: Time,
    timeout_us: u64,
    overdue_after_us: u64,
    /// A member is behind if a majority has answered a message that is this much newer than the
    /// last one that the member has answered, in microseconds.
    behind_after_us: u64,
    /// Time that a suspected member has to answer the confirming round, in microseconds.
    grace_us: u64,
    is_suspended: bool,
}

impl FailureDetector {
    /// Creates the detector of a new leader. It does nothing if `timeout_us` is `None`.
    fn new(timeout_us: Option<u64>, heartbeat_us: u64, now: Time) -> FailureDetector {
        FailureDetector {
            timeout_us,
            heartbeat_us,
            members: BTreeMap::new(),
            assess_at: if timeout_us.is_some() { now } else { Time(u64::MAX) },
            suspended_at: None,
            probed_at: None,
            awaiting_quorum: false,
        }
    }

    /// Adds a member whose silence starts at `since`, or starts over with a known one.
    fn set_silent_since(&mut self, member: NodeId, since: Time) {
        self.members.insert(member, MemberHealth::new(since));
    }

    /// Updates the members, except the leader itself. The silence of new members starts now.
    /// Returns their node ids.
    fn set_members(&mut self, members: &Membership, leader: NodeId, now: Time) -> Vec<NodeId> {
        self.members.retain(|node_id, _| members.is_member(*node_id));
        let node_ids = members.members.iter().filter_map(|member| member.node_id);
        let is_new = |node_id: &NodeId| *node_id != leader && !self.members.contains_key(node_id);
        let new: Vec<NodeId> = node_ids.filter(is_new).collect();
        new.iter().for_each(|node_id| self.set_silent_since(*node_id, now));
        new
    }

    /// Returns when to assess the members again.
    fn deadline(&self) -> Time {
        self.assess_at
    }

    /// Handles a reply of any member to an append or a heartbeat. If a suspicion waits for
    /// confirmation, the members are assessed again in the next tick. By then all messages that
    /// have already arrived are processed, perhaps including a reply of the suspected member.
    fn on_reply(&mut self, now: Time) {
        if self.awaiting_quorum {
            self.assess_at = self.assess_at.min(now);
        }
    }

    /// Records that this node instance has announced its stop.
    fn on_stopping(&mut self, instance: NodeInstance, now: Time) {
        if let Some(health) = self.members.get_mut(&instance.node_id) {
            health.set_boot_id(instance.boot_id, health.booted_at_seq);
            health.stopping_at = Some(now);
            if self.timeout_us.is_some() {
                self.assess_at = self.assess_at.min(now);
            }
        }
    }

    /// Records the number of the heartbeat round that has to confirm these suspicions.
    fn on_confirming_round(&mut self, suspected: &[NodeId], seq: u64, now: Time) {
        for node_id in suspected {
            if let Some(health) = self.members.get_mut(node_id) {
                health.confirming_round = Some((seq, now));
            }
        }
    }

    /// Records that the leader has appended a liveness entry for this member.
    fn on_proposed(&mut self, member: NodeId, index: Index) {
        if let Some(health) = self.members.get_mut(&member) {
            assert!(health.proposed.is_none(), "{member} has two uncommitted liveness entries");
            health.proposed = Some(index);
            health.confirming_round = None;
        }
    }

    /// Returns when the silence of a member started.
    fn silent_since(&self, member: NodeId, contact: Contact) -> Option<Time> {
        self.members.get(&member).map(|health| health.silent_since(contact))
    }

    fn assess(&mut self, view: &ClusterView<'_>, now: Time) -> Assessment {
        let Some(timeout_us) = self.timeout_us else { return Assessment::default() };
        if now.since(self.assess_at) > self.heartbeat_us {
            self.suspend(timeout_us, now);
        }
        if self.update_members(view, timeout_us, now) {
            self.suspend(timeout_us, now);
        }
        let is_suspended = self.suspended_at.is_some_and(|at| now.since(at) < timeout_us);
        let context = AssessmentInput {
            view,
            now,
            timeout_us,
            overdue_after_us: overdue_after_us(self.heartbeat_us),
            behind_after_us: overdue_after_us(self.heartbeat_us) - self.heartbeat_us,
            grace_us: self.heartbeat_us.min(timeout_us / 2),
            is_suspended,
        };
        let mut assessment = Assessment::default();
        // When to assess the members again: at the next heartbeats, or when a member becomes
        // overdue or suspected.
        let mut next = view.heartbeat_at;
        for member in &view.members {
            let is_same_node =
                member.agreed.is_none_or(|agreed| agreed.instance.node_id == member.node_id);
            if let Some(health) = self.members.get_mut(&member.node_id).filter(|_| is_same_node) {
                let next_at = context.assess(member, health, &mut assessment);
                next = next.min(next_at.unwrap_or(next));
            }
        }
        assert!(
            view.may_propose || assessment.entries.is_empty(),
            "proposes too early: {assessment:?}"
        );
        assert!(!is_suspended || assessment.suspected.is_empty(), "suspects while suspended");
        self.awaiting_quorum = assessment.awaits_quorum;
        self.schedule_probes(&mut assessment, &mut next, now);
        self.assess_at = next.max(now.plus(1));
        assessment
    }

    /// Updates the boot id and liveness of each member. Returns whether most members that are not
    /// down, and at least two, have become silent. In this case, the problem is probably at this
    /// node.
    fn update_members(&mut self, view: &ClusterView<'_>, timeout_us: u64, now: Time) -> bool {
        let long_us = (timeout_us / 2).max(overdue_after_us(self.heartbeat_us));
        let (mut silent, mut total) = (0, 0);
        for member in &view.members {
            let Some(health) = self.members.get_mut(&member.node_id) else { continue };
            if let Some(boot_id) = member.boot_id {
                health.set_boot_id(boot_id, view.last_seq);
            }
            health.proposed.take_if(|index| *index <= view.commit_index);
            if member.agreed.is_none_or(|agreed| agreed.up) {
                total += 1;
                silent += usize::from(now.since(health.silent_since(member.contact)) > long_us);
            }
        }
        silent >= 2 && silent * 2 > total
    }

    /// Lowers `next` to the time of the next probes. Removes the probes from the assessment if a
    /// round of heartbeats replaces them, or if the last ones were sent recently.
    fn schedule_probes(&mut self, assessment: &mut Assessment, next: &mut Time, now: Time) {
        if assessment.probes.is_empty() {
            return;
        }
        let interval_us = (self.heartbeat_us / PROBES_PER_HEARTBEAT)
            .clamp(MIN_PROBE_INTERVAL_US, MAX_PROBE_INTERVAL_US);
        *next = (*next).min(now.plus(interval_us));
        let is_recent = self.probed_at.is_some_and(|at| now.since(at) < interval_us);
        if is_recent || !assessment.suspected.is_empty() {
            assessment.probes.clear();
        } else {
            self.probed_at = Some(now);
        }
    }

    /// Suspends the reports, unless they were suspended a short time ago. Otherwise they could be
    /// suspended forever.
    fn suspend(&mut self, timeout_us: u64, now: Time) {
        if self.suspended_at.is_none_or(|at| now.since(at) >= 2 * timeout_us) {
            self.suspended_at = Some(now);
        }
    }
}

/// Returns the silence after which a member is overdue, in microseconds. By then it has missed two
/// heartbeats, and had time to answer the second one.
fn overdue_after_us(heartbeat_us: u64) -> u64 {
    heartbeat_us * 5 / 2
}

impl MemberHealth {
    fn new(silent_since: Time) -> MemberHealth {
        MemberHealth {
            boot_id: BootId(0),
            booted_at_seq: 0,
            silent_since,
            steady_since: None,
            confirming_round: None,
            proposed: None,
            stopping_at: None,
        }
    }

    /// Records the boot id of the member. `last_seq` is the last message that the leader has sent.
    fn set_boot_id(&mut self, boot_id: BootId, last_seq: u64) {
        if self.boot_id != boot_id {
            (self.boot_id, self.booted_at_seq, self.steady_since) = (boot_id, last_seq, None);
            self.stopping_at = None;
        }
    }

    fn silent_since(&self, contact: Contact) -> Time {
        if contact.seq > 0 { contact.at } else { self.silent_since }
    }
}

impl AssessmentInput<'_> {
    /// Assesses one member. Returns when it will be overdue, or suspected if it is not probed.
    /// Returns `None` if the probes or the next heartbeats determine when to assess it again.
    fn assess(
        &self,
        member: &MemberView<'_>,
        health: &mut MemberHealth,
        assessment: &mut Assessment,
    ) -> Option<Time> {
        let MemberView { node_id, agreed, contact, .. } = *member;
        let silence_us = self.now.since(health.silent_since(contact));
        let has_answered = contact.seq > health.booted_at_seq && health.boot_id != BootId(0);
        health.steady_since = match has_answered && silence_us < self.timeout_us {
            true => health.steady_since.or(Some(self.now)),
            false => None,
        };
        let instance = NodeInstance { node_id, boot_id: health.boot_id };
        let may_propose = self.view.may_propose && health.proposed.is_none();
        let is_stopping = health.stopping_at.is_some_and(|at| self.now.since(at) < self.timeout_us);
        let entry = agreed.map_or(LivenessEntry::new(instance, false, 0), |agreed| {
            agreed.down_entry(member.up_since, self.timeout_us, self.now)
        });
        let down = (node_id, entry);
        let restarted = LivenessEntry { has_stopped: true, ..entry };
        if is_stopping {
            let is_reported = agreed.is_some_and(|agreed| !agreed.up);
            let stopped = (node_id, LivenessEntry { relapses: 0, ..restarted });
            assessment.entries.extend(Some(stopped).filter(|_| may_propose && !is_reported));
            return None;
        }
        // A new member that became silent before it was reported as up is reported as down.
        let is_new = agreed.is_none() && health.steady_since.is_some();
        if agreed.is_some_and(|agreed| !agreed.up) || is_new {
            health.confirming_round = None;
            let relapses = agreed.map_or(0, |agreed| agreed.relapses);
            let needed_us = agreed.map_or(0, |it| it.probation_us(instance, self.timeout_us));
            // The time since its last reply does not count, because the member may have died.
            let is_steady = health.steady_since.is_some_and(|at| contact.at.since(at) >= needed_us);
            if may_propose && is_steady {
                assessment.entries.push((node_id, LivenessEntry::new(instance, true, relapses)));
            }
            return None;
        }
        if has_answered && entry.instance.boot_id != health.boot_id {
            assessment.entries.extend(Some((node_id, restarted)).filter(|_| may_propose));
            return None;
        }
        let is_behind =
            self.view.quorum_at.since(health.silent_since(contact)) >= self.behind_after_us;
        let next_at = if silence_us >= self.overdue_after_us {
            let is_probed = (is_behind || member.is_voter)
                && silence_us - self.overdue_after_us < PROBED_FOR_US;
            assessment.probes.extend(is_probed.then_some(node_id));
            let left_us = self.timeout_us.saturating_sub(silence_us);
            (!is_probed && left_us > 0).then(|| self.now.plus(left_us))
        } else {
            Some(self.now.plus(self.overdue_after_us - silence_us))
        };
        let is_silent = silence_us >= self.timeout_us && is_behind && !self.is_suspended;
        if !is_silent || !may_propose {
            health.confirming_round = None;
            return next_at;
        }
        match health.confirming_round {
            None => {
                assessment.suspected.push(node_id);
                assessment.awaits_quorum = true;
            }
            Some((seq, at)) => {
                assessment.awaits_quorum = true;
                let grace_ends_at = at.plus(self.grace_us);
                if self.now < grace_ends_at {
                    return Some(grace_ends_at);
                }
                if self.is_confirmed(seq, node_id) {
                    assessment.entries.push(down);
                }
            }
        }
        next_at
    }

    /// Returns whether a majority has answered the message `seq` or a later one, without the
    /// suspected member.
    fn is_confirmed(&self, seq: u64, suspected: NodeId) -> bool {
        let confirms = |(voter, acked): &&(NodeId, u64)| *voter != suspected && *acked >= seq;
        self.view.acked.iter().filter(confirms).count() >= self.view.majority
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Assesses a member that last answered at time 0, which is more than the timeout ago.
    fn assess_silent_member(is_voter: bool, quorum_at: Time) -> Assessment {
        let now = Time(210_000);
        let mut detector = FailureDetector::new(Some(200_000), 30_000, now);
        detector.set_silent_since(NodeId(2), Time(0));
        let member = MemberView {
            node_id: NodeId(2),
            boot_id: Some(BootId(5)),
            is_voter,
            contact: Contact { seq: 1, at: Time(0) },
            agreed: None,
            up_since: None,
        };
        let view = ClusterView {
            members: vec![member],
            acked: vec![(NodeId(1), u64::MAX), (NodeId(3), 2)],
            majority: 2,
            quorum_at,
            last_seq: 8,
            commit_index: Index(1),
            may_propose: true,
            heartbeat_at: now.plus(30_000),
        };
        detector.assess(&view, now)
    }

    /// Without probes, the last reply of a learner can be one heartbeat older than those of voters.
    #[test]
    fn a_learner_that_is_as_late_as_the_majority_is_not_suspected() {
        assert_eq!(assess_silent_member(false, Time(30_000)).suspected, []);
        assert_eq!(assess_silent_member(false, Time(60_000)).suspected, [NodeId(2)]);
    }

    /// The leader needs the replies of the voters to keep its role.
    #[test]
    fn only_voters_are_probed_while_the_majority_is_late() {
        assert_eq!(assess_silent_member(true, Time(0)).probes, [NodeId(2)]);
        assert_eq!(assess_silent_member(false, Time(0)).probes, []);
    }

    /// The member answers while the leader may not append liveness entries yet, and is silent
    /// afterwards.
    #[test]
    fn a_new_member_that_was_never_up_is_reported_as_down() {
        let instance = NodeInstance { node_id: NodeId(2), boot_id: BootId(5) };
        for announces_stop in [true, false] {
            let mut detector = FailureDetector::new(Some(200_000), 30_000, Time(0));
            detector.set_silent_since(instance.node_id, Time(0));
            let mut assess = |seq: u64, may_propose: bool, now: Time| {
                if seq == 1 && announces_stop {
                    detector.on_stopping(instance, now);
                }
                let member = MemberView {
                    node_id: instance.node_id,
                    boot_id: Some(instance.boot_id),
                    is_voter: true,
                    contact: Contact { seq: seq.min(1), at: Time(0) },
                    agreed: None,
                    up_since: None,
                };
                let view = ClusterView {
                    members: vec![member],
                    acked: vec![(NodeId(1), u64::MAX), (NodeId(3), u64::MAX)],
                    majority: 2,
                    quorum_at: now,
                    last_seq: seq,
                    commit_index: Index(1),
                    may_propose,
                    heartbeat_at: now.plus(5_000),
                };
                let assessment = detector.assess(&view, now);
                detector.on_confirming_round(&assessment.suspected, seq, now);
                assessment.entries
            };
            let propose_after = if announces_stop { 10 } else { 50 };
            let reports: Vec<_> = (0..100)
                .flat_map(|seq| assess(seq, seq > propose_after, Time(seq * 5_000)))
                .collect();
            let is_down =
                |(_, entry): &(NodeId, LivenessEntry)| entry.instance == instance && !entry.up;
            assert!(!reports.is_empty() && reports.iter().all(is_down), "{reports:?}");
        }
    }
}
