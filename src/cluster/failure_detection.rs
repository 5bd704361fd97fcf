//! Connects the leader to the failure detector in `liveness`, and keeps the liveness table of each
//! node up to date.

use std::ops::Range;

use crate::cluster::detector::{
    ClusterView, Contact, FailureDetector, MemberView, overdue_after_us,
};
use crate::cluster::trace::{TraceEvent, TraceLevel};
use crate::raft::Raft;
use crate::raft::leader::Leader;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::{LivenessChange, LivenessTable, LivenessUpdate};
use crate::types::log_entry::Payload;
use crate::types::membership::{Member, Membership};

use super::Cluster;
use super::memberships::Memberships;

/// The agreed liveness of the members.
impl Cluster {
    /// Returns the liveness of all members, as of the commit index.
    pub fn liveness(&self) -> &LivenessTable {
        &self.liveness.table
    }

    /// Returns the liveness changes that were committed since the last call, in order. Does not
    /// include changes that a snapshot contains.
    pub fn take_liveness_changes(&mut self) -> Vec<LivenessChange> {
        std::mem::take(&mut self.liveness.changes)
    }

    /// Returns the number of liveness changes since this node started.
    pub fn liveness_version(&self) -> u64 {
        self.liveness.version
    }

    /// Returns the index of the entry that reports this node instance as up. Returns `None` if the
    /// instance is not up according to the liveness table, or if the node was removed.
    pub fn fencing_token(&self) -> Option<Index> {
        if self.raft.is_removed() {
            return None;
        }
        let agreed = self.liveness.table.get(&self.config.own.name)?;
        (agreed.up && agreed.instance == self.raft.me()).then_some(agreed.index)
    }

    /// Returns the liveness of all members at `index`. The entry must be committed, and not before
    /// the end of the latest snapshot.
    pub fn liveness_at(&self, index: Index) -> LivenessTable {
        assert!(index <= self.raft.commit_index(), "the liveness at {index} is not committed");
        if index == self.raft.commit_index() {
            return self.liveness.table.clone();
        }
        let snapshot = self.raft.snapshots().latest();
        let mut table = snapshot.map(|snapshot| snapshot.liveness.clone()).unwrap_or_default();
        let covered = snapshot.map_or(Index(0), |snapshot| snapshot.id.index);
        assert!(covered <= index, "the liveness at {index} is compacted up to {covered}");
        for (at, update) in liveness_updates(&self.raft, covered, index) {
            table.apply(at, update);
        }
        table
    }
}

impl Cluster {
    /// Creates the detector of a new leader. The silence of the previous leader starts when this
    /// node last heard from it, perhaps as a voter, and that of all other members now.
    pub(super) fn new_detector(
        &self,
        previous_leader: Option<(NodeId, Time)>,
        now: Time,
    ) -> FailureDetector {
        let mut detector = FailureDetector::new(
            self.config.failure_timeout_us,
            self.config.raft.heartbeat_us,
            now,
        );
        let followers =
            self.raft.leader_state().into_iter().flat_map(|leader| leader.progress().keys());
        for node_id in followers {
            let led_until = previous_leader.filter(|(leader, _)| leader == node_id);
            let silent_since =
                led_until.map_or(now, |(_, at)| at.max(self.heard_at(*node_id).unwrap_or(at)));
            detector.set_silent_since(*node_id, silent_since);
        }
        detector
    }

    /// Assesses the members if this is due.
    pub(super) fn tick_detector(&mut self, now: Time) {
        let (Some(leader), Some(members)) =
            (self.raft.leader_state(), Memberships::of(&self.raft).current())
        else {
            return;
        };
        let is_transferring = self.is_transferring_leadership();
        let Some(duties) = &mut self.duties else { return };
        if now < duties.detector.deadline() {
            return;
        }
        let followers = members.members.iter().filter_map(|member| {
            let node_id = member.node_id.filter(|id| leader.progress().contains_key(id))?;
            let verified = self.peers.by_node_id(node_id).and_then(|peer| peer.verified);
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
        let commit_index = self.raft.commit_index();
        let view = ClusterView {
            members: followers.collect(),
            acked: voters.map(|voter| (voter, leader.acked_seq(voter))).collect(),
            majority: members.majority(),
            quorum_at: leader.quorum_at(self.raft.conf().expect("a leader has members"), now),
            last_seq: leader.seq(),
            commit_index,
            may_propose: commit_index >= leader.term_start() && !is_transferring,
            heartbeat_at: leader.heartbeat_at(),
        };
        assert!(view.members.len() == leader.progress().len(), "a follower is not a member");
        let assessment = duties.detector.assess(&view, now);
        if !assessment.suspected.is_empty() {
            let followers: Vec<NodeId> = leader.progress().keys().copied().collect();
            let seq = self.raft.send_heartbeats(&followers, now);
            duties.detector.on_confirming_round(&assessment.suspected, seq, now);
        } else if !assessment.probes.is_empty() {
            self.raft.send_heartbeats(&assessment.probes, now);
        }
        for (member, entry) in assessment.entries {
            if let Ok(index) = self.raft.propose(Payload::Internal(InternalEntry::Liveness(entry)))
            {
                duties.detector.on_proposed(member, index);
            }
        }
    }

    /// Appends a liveness entry for each member that is up and has another node id in `next`. The
    /// new membership alone would also take them down, but without counting the relapse.
    pub(super) fn declare_replaced_members_down(&mut self, next: &Membership, now: Time) {
        let Some(timeout_us) = self.config.failure_timeout_us else { return };
        for Member { name, node_id, .. } in &next.members {
            let agreed = self.liveness.table.get(name).filter(|agreed| agreed.up);
            if let Some(agreed) = agreed.filter(|agreed| *node_id != Some(agreed.instance.node_id))
            {
                let entry = agreed.down_entry(self.liveness.up_since(name), timeout_us, now);
                let _ = self.raft.propose(Payload::Internal(InternalEntry::Liveness(entry)));
            }
        }
    }

    /// Applies the liveness entries after `before` up to `index`, which are now committed.
    pub(super) fn commit_liveness(&mut self, before: Index, index: Index, now: Time) {
        let updates = liveness_updates(&self.raft, before, index);
        let changes = self.liveness.commit(updates, self.raft.me(), now);
        self.on_liveness_changed(changes);
    }

    /// Replaces the liveness of all members by the one in the latest snapshot.
    pub(super) fn restore_liveness(&mut self) {
        let snapshot = self.raft.snapshots().latest();
        let (table, members_index) = snapshot
            .map(|snapshot| (snapshot.liveness.clone(), snapshot.members_index))
            .unwrap_or_default();
        let changes = self.liveness.restore(table, members_index);
        self.on_liveness_changed(changes);
        self.update_first_entry();
    }

    fn on_liveness_changed(&mut self, changes: Vec<LivenessChange>) {
        if !changes.is_empty() {
            self.update_first_entry();
            if let Some(up_since) = self.fencing_token() {
                self.check_machine_index(up_since);
            }
        }
        for change in changes {
            self.trace(TraceLevel::Changes, || TraceEvent::Liveness(change));
        }
    }

    /// If this node is elected, the first entry of its term reports it as up.
    fn update_first_entry(&mut self) {
        if self.config.failure_timeout_us.is_some() {
            let entry = self.liveness.entry_of_new_leader(&self.config.own.name, self.raft.me());
            self.raft.environment_mut().first_entry = InternalEntry::Liveness(entry);
        }
    }

    /// Returns the heartbeat interval of the leader, or the own one if that is longer, in
    /// microseconds. They differ while a new config is rolled out. The interval of the leader is
    /// limited to the longest one that fits the own election timeout (`membership::settings`).
    pub fn expected_heartbeat_us(&self) -> u64 {
        let leader = self.raft.leader().and_then(|leader| self.peers.by_node_id(leader));
        let limit_us = self.config.raft.election_timeout_us.0 / 2;
        let of_leader_us = leader.map_or(0, |leader| leader.heartbeat_us.min(limit_us));
        of_leader_us.max(self.config.raft.heartbeat_us)
    }

    /// Returns a function that returns the period in which this node suspects a member, because the
    /// member is overdue. The period is valid until this node receives the next message. A leader
    /// can suspect any member, and other nodes only the leader. A node that has lost contact with
    /// the majority suspects no member.
    pub fn suspicions(&self, now: Time) -> impl Fn(NodeId) -> Option<Range<Time>> {
        let contact_lost_at = self
            .quorum_at(now)
            .zip(self.config.failure_timeout_us)
            .map(|(at, timeout_us)| at.plus(timeout_us + 1));
        let overdue_after_us = overdue_after_us(self.expected_heartbeat_us());
        move |node_id| {
            let silent_since = match self.raft.leader_state().zip(self.duties.as_ref()) {
                Some((leader, duties)) => {
                    duties.detector.silent_since(node_id, contact(leader, node_id))
                }
                None if self.raft.leader() == Some(node_id) => self.raft.timers().leader_heard_at,
                None => None,
            };
            Some(silent_since?.plus(overdue_after_us + 1)..contact_lost_at?)
        }
    }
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
    log.internal_entries(before, index).filter_map(move |(at, entry)| match entry {
        InternalEntry::Liveness(liveness) => {
            let (_, members) = Memberships::of(raft).at(at)?;
            Some((at, LivenessUpdate::Liveness(*liveness, members)))
        }
        InternalEntry::Members(members) => Some((at, LivenessUpdate::Membership(members))),
        InternalEntry::Empty | InternalEntry::Tick(_) => None,
    })
}
