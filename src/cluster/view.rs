//! The functions that read the state of [`Cluster`].

use ::core::net::SocketAddr;

use crate::raft::write_tracker::WriteRequest;
use crate::raft::{Raft, WriteBatch};
use crate::types::ids::{Index, NodeId, Time};
use crate::types::liveness::LivenessTable;
use crate::types::membership::Membership;
use crate::types::membership::versions::ClusterVersions;
use crate::types::snapshot::SnapshotMeta;

use super::bootstrap::bootstrap_wait;
use super::context::Memberships;
use super::detector::expected_heartbeat_us;
use super::diagnostics::failure::{Failure, ObsoleteLog};
use super::diagnostics::majority_lost;
use super::diagnostics::trace::BootstrapWait;
use super::peers::Peer;
use super::{Cluster, Service};

impl Cluster {
    /// Returns the state of the algorithm.
    pub fn raft(&self) -> &Raft {
        &self.cx.raft
    }

    /// Returns the memberships in the log.
    pub fn memberships(&self) -> Memberships<'_> {
        self.cx.memberships()
    }

    /// Returns the membership in the latest entry that contains one, committed or not.
    pub fn members(&self) -> Option<&Membership> {
        self.cx.members()
    }

    /// Returns the name of the node with this node id, if it is known.
    pub fn known_name(&self, node_id: NodeId) -> Option<&str> {
        self.cx.known_name(node_id)
    }

    /// Returns the name of a node for log lines, or its node id if the name is unknown.
    pub fn name_of(&self, node_id: NodeId) -> String {
        self.cx.name_of(node_id)
    }

    /// Returns when this node last heard from a peer. Returns `None` if the node id of the peer is
    /// not verified.
    pub fn heard_at(&self, node_id: NodeId) -> Option<Time> {
        self.cx.heard_at(node_id)
    }

    /// Returns the committed membership and the index of its entry, as far as this node knows.
    pub fn members_agreed(&self) -> Option<(Index, &Membership)> {
        self.members.agreed(&self.cx)
    }

    /// Returns the versions of the committed membership, or zeros if there is none.
    pub fn versions(&self) -> ClusterVersions {
        self.cx.committed_versions().unwrap_or(ClusterVersions::NONE)
    }

    pub fn feature_level(&self) -> u32 {
        self.versions().features
    }

    /// Returns whether the committed feature level allows the operations of this build. The level
    /// never decreases, so this also holds for all entries that are proposed from now on.
    pub fn accepts_operations(&self) -> bool {
        self.cx.committed_versions().is_some_and(|versions| !versions.is_outdated())
    }

    pub fn peers(&self) -> &[Peer] {
        self.cx.peers.peers()
    }

    /// Returns the address of the current leader, if another node leads.
    pub fn leader_address(&self) -> Option<SocketAddr> {
        self.cx.peers.by_node_id(self.cx.raft.leader()?)?.address
    }

    /// Returns whether no peer at this address has sent a message for the longest election timeout.
    pub fn is_silent(&self, address: SocketAddr, now: Time) -> bool {
        let timeout_us = self.cx.config.raft.election_timeout_us.1;
        !self.cx.peers.peers().iter().any(|peer| peer.is_active_at(address, timeout_us, now))
    }

    /// Returns when this node last had contact with a majority, directly or through its leader.
    pub fn quorum_at(&self, now: Time) -> Option<Time> {
        self.cx.raft.quorum_at(now)
    }

    /// Returns the number of entries that the state machine can apply now, but has not applied yet.
    pub fn unapplied_commits(&self) -> u64 {
        self.cx.raft.applicable().0.saturating_sub(self.cx.raft.last_applied().0)
    }

    /// Returns the reason why this node has stopped.
    pub fn failure(&self) -> Option<&Failure> {
        self.cx.failure.as_ref()
    }

    /// Returns the reason why the log of this node is obsolete. The node then has to continue with
    /// an empty log and a new node id.
    pub fn obsolete_log(&self) -> Option<&ObsoleteLog> {
        match &self.cx.failure {
            Some(Failure::LogObsolete(reason)) => Some(reason),
            _ => None,
        }
    }

    /// Returns the version of this node's program.
    pub fn own_program_version(&self) -> u32 {
        self.cx.config.versions.program
    }

    /// Returns the content of a write, taken from the current state.
    pub fn record(&self, write: &WriteRequest) -> WriteBatch {
        self.cx.raft.record(write)
    }

    /// Returns whether this node passes on the commands and queries of clients.
    pub fn service(&self) -> &Service {
        self.splits.service()
    }

    /// Returns the names of the nodes of another cluster, if this node refuses clients because of
    /// them.
    pub fn split_from(&self) -> &[String] {
        if let Service::Refused(split) = self.service() { &split.others } else { &[] }
    }

    /// Returns whether this node sees another cluster, even if it still serves clients.
    pub fn sees_split(&self, now: Time) -> bool {
        self.splits.has_sign(&self.cx.peers, now)
    }

    /// Returns whether this node is receiving or storing this snapshot.
    pub fn is_receiving(&self, id: SnapshotMeta) -> bool {
        self.cx.raft.snapshots().incoming.as_ref().is_some_and(|receiver| receiver.id() == id)
    }

    /// Returns whether the next flush reports that entries were removed from the log.
    pub fn has_truncated(&self) -> bool {
        self.cx.outbox.has_truncated()
    }

    /// Returns whether a complete snapshot waits for the next flush that returns no write.
    pub fn has_assembled(&self) -> bool {
        self.cx.failure.is_none() && self.cx.raft.snapshots().assembled.is_some()
    }

    /// Returns whether the latest snapshot is unreadable, or is incomplete although a member needs
    /// it.
    pub fn needs_complete_snapshot(&self) -> bool {
        self.snapshots.needs_complete_snapshot(&self.cx)
    }

    /// Returns whether this node is sending its latest snapshot, and this is a large one.
    pub fn is_sending_latest_snapshot(&self, now: Time) -> bool {
        super::snapshots::is_sending_latest_snapshot(&self.cx, now)
    }

    /// Returns whether this node is the leader and accepts proposals of its own clients.
    pub fn has_room(&self) -> bool {
        self.proposals.has_room(&self.cx, self.pauses_proposals())
    }

    /// Returns whether this leader appends neither commands nor ticks, so that the next leader can
    /// receive its whole log (thesis §3.10).
    pub fn pauses_proposals(&self) -> bool {
        self.cx.handover.attempt().is_some()
    }

    /// Returns the liveness of all members, as of the commit index.
    pub fn liveness(&self) -> &LivenessTable {
        &self.detector.liveness().table
    }

    /// Returns the number of liveness changes since this node started.
    pub fn liveness_version(&self) -> u64 {
        self.detector.liveness().version
    }

    /// Returns the liveness of all members at `index`.
    pub fn liveness_at(&self, index: Index) -> LivenessTable {
        self.detector.liveness_at(&self.cx, index)
    }

    /// Returns the index of the entry that reports this node instance as up.
    pub fn fencing_token(&self) -> Option<Index> {
        self.detector.fencing_token(&self.cx)
    }

    /// Returns for how long this node must answer after a failure until it is up again, in microseconds.
    pub fn probation_us(&self) -> Option<u64> {
        let agreed = self.liveness().get(&self.cx.config.own.name).filter(|it| !it.up)?;
        let probation_us =
            agreed.probation_us(self.cx.raft.me(), self.cx.config.failure_timeout_us?);
        (probation_us > 0).then_some(probation_us)
    }

    /// Returns the entry after which a comparison must start before this leader raises the versions.
    pub fn comparison_needed_after(&self) -> Option<Index> {
        self.members.comparison_needed_after()
    }

    /// Returns the members that keep this leader from raising the versions of the cluster.
    pub fn version_blockers(&self) -> &[String] {
        self.members.version_blockers()
    }

    /// Returns a time at which the fencing token was still valid, unless this node serves no clients.
    pub fn confirmed_at(&self, now: Time) -> Option<Time> {
        let token = self.fencing_token().filter(|_| *self.service() == Service::Open)?;
        self.standing.confirmed_at(&self.cx, token, now)
    }

    /// See `Standing::token_expires_at`.
    pub fn token_expires_at(&self, fresh_at: Option<Time>, now: Time) -> Time {
        let expiry = |token| self.standing.token_expires_at(&self.cx, token, fresh_at, now);
        self.fencing_token().map_or(Time(0), expiry)
    }

    /// Returns a function that returns from when on this node suspects a member.
    pub fn suspicions(&self, now: Time) -> impl Fn(NodeId) -> Option<Time> {
        let silence = self.detector.suspicions(&self.cx, now);
        move |node_id| silence(node_id).into_iter().chain(self.closed_ports.hint_at(node_id)).min()
    }

    /// Returns the heartbeat interval of the leader, or the own one if that is longer, in
    /// microseconds.
    pub fn expected_heartbeat_us(&self) -> u64 {
        expected_heartbeat_us(&self.cx)
    }

    /// Returns since when the disk has completed no write although one is pending.
    pub fn disk_busy_since(&self) -> Option<Time> {
        self.stalls.disk_busy_since()
    }

    /// Returns for how long the disk has made no progress, in microseconds.
    pub fn disk_stalled_for(&self, now: Time) -> Option<u64> {
        self.stalls.disk_stalled_for(&self.cx, now)
    }

    /// Returns what this uninitialized node waits for, or `None` if it has or creates a cluster.
    pub fn bootstrap_wait(&self, now: Time) -> Option<BootstrapWait> {
        bootstrap_wait(&self.cx, now)
    }

    /// Returns the voters that cannot vote because they have no log, if the remaining ones are no
    /// majority.
    pub fn majority_lost(&self) -> Option<Vec<String>> {
        majority_lost(&self.cx)
    }
}
