//! The status of a node as a member of its cluster. The runtime publishes and logs it.

use std::time::Duration;

use crate::api::status::{Liveness, MemberStatus, Role};
use crate::cluster::diagnostics::trace::BootstrapWait;
use crate::cluster::{Cluster, Failure, ObsoleteLog};
use crate::types::ids::{ClusterId, Index, NodeId, Term, Time};
use crate::types::membership::Membership;
use crate::types::membership::versions::ClusterVersions;

/// A view of a node. It copies nothing, and computes each value on request, because the event loop
/// needs only a few of them in each iteration.
#[derive(Clone, Copy)]
pub(crate) struct EngineStatus<'a> {
    cluster: &'a Cluster,
}

/// Identifies the result of `EngineStatus::members` during one run. If it is unchanged, so is the
/// list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct MembersVersion {
    /// The index of the entry with the membership.
    index: Option<Index>,
    /// Whether this entry is known to be committed. Until then, a leader can replace it.
    is_committed: bool,
    /// The number of liveness changes since the start.
    liveness_changes: u64,
    /// Whether this node was removed. It then leaves itself out.
    is_removed: bool,
}

impl MembersVersion {
    /// Returns whether the two lists differ at most in the liveness and the tags of their members.
    pub(crate) fn has_same_members(self, other: MembersVersion) -> bool {
        MembersVersion { liveness_changes: other.liveness_changes, ..self } == other
    }
}

/// What a leader knows about the replication to a member.
pub(crate) struct Replication {
    /// Number of entries that the member lacks.
    pub(crate) lag_entries: Option<u64>,
    pub(crate) round_trip: Option<Duration>,
}

impl<'a> EngineStatus<'a> {
    #[inline]
    pub(super) fn of(cluster: &'a Cluster) -> EngineStatus<'a> {
        EngineStatus { cluster }
    }

    pub(crate) fn node_id(self) -> NodeId {
        self.cluster.raft().me().node_id
    }

    #[inline]
    pub(crate) fn cluster_id(self) -> Option<ClusterId> {
        self.cluster.raft().hard_state().cluster
    }

    #[inline]
    pub(crate) fn role(self) -> Role {
        self.cluster.raft().role()
    }

    #[inline]
    pub(crate) fn term(self) -> Term {
        self.cluster.raft().term()
    }

    #[inline]
    pub(crate) fn voted_for(self) -> Option<NodeId> {
        self.cluster.raft().hard_state().voted_for
    }

    /// Returns the name of the leader, if the leader and its name are known.
    pub(crate) fn leader_name(self) -> Option<&'a str> {
        self.cluster.raft().leader().and_then(|leader| self.known_name(leader))
    }

    #[inline]
    pub(crate) fn commit_index(self) -> Index {
        self.cluster.raft().commit_index()
    }

    #[inline]
    pub(crate) fn last_index(self) -> Index {
        self.cluster.raft().log().last_index()
    }

    /// Returns when this node starts an election, unless it hears from a leader.
    #[inline]
    pub(crate) fn election_at(self) -> Option<Time> {
        self.cluster.raft().timers().campaigns_at
    }

    /// Returns when this node last had contact with a majority, directly or through its leader.
    /// `None` if this was before its start.
    #[inline]
    pub(crate) fn quorum_at(self, now: Time) -> Option<Time> {
        self.cluster.quorum_at(now).filter(|time| time.0 > 0)
    }

    /// Returns the expected interval between the heartbeats of the leader.
    pub(crate) fn heartbeat(self) -> Duration {
        Duration::from_micros(self.cluster.expected_heartbeat_us())
    }

    /// Returns since when the disk has completed no write although one is pending.
    #[inline]
    pub(crate) fn disk_busy_since(self) -> Option<Time> {
        self.cluster.disk_busy_since()
    }

    /// Returns the token of the entry that has marked this node up, unless it knows of a later one.
    pub(crate) fn fencing_token(self) -> Option<u64> {
        self.cluster.fencing_token().map(|index| self.liveness(true, index).token)
    }

    pub(crate) fn liveness(self, up: bool, index: Index) -> Liveness {
        let base = self.cluster.members().map_or(0, |members| members.token_base);
        Liveness::new(up, index.0).with_token_base(base)
    }

    /// Returns a time at which the fencing token was still valid.
    pub(crate) fn confirmed_at(self, now: Time) -> Option<Time> {
        self.cluster.confirmed_at(now)
    }

    pub(crate) fn token_expires_at(self, fresh_at: Option<Time>, now: Time) -> Time {
        self.cluster.token_expires_at(fresh_at, now)
    }

    /// Returns whether this node leads without another voter, so that no node can mark it down.
    pub(crate) fn leads_alone(self) -> bool {
        let raft = self.cluster.raft();
        raft.leads() && raft.conf().is_some_and(|conf| conf.voters.len() == 1)
    }

    /// Returns for how long this node must answer after a failure until it is up again, in microseconds.
    pub(crate) fn probation_us(self) -> Option<u64> {
        self.cluster.probation_us()
    }

    /// Returns the value of `Status::version_blockers`.
    pub(crate) fn version_blockers(self) -> &'a [String] {
        self.cluster.version_blockers()
    }

    /// Returns the committed feature level and program version of the cluster.
    #[inline]
    pub(crate) fn versions(self) -> Option<ClusterVersions> {
        let (_, members) = self.cluster.memberships().at(self.commit_index())?;
        Some(members.versions)
    }

    /// Returns what this node waits for, unless it belongs to a cluster.
    pub(crate) fn bootstrap_wait(self, now: Time) -> Option<BootstrapWait> {
        self.cluster.bootstrap_wait(now)
    }

    /// Returns the names of the nodes of another cluster, if this node refuses clients because of
    /// them.
    pub(crate) fn split_from(self) -> &'a [String] {
        self.cluster.split_from()
    }

    /// Returns whether this node sees another cluster, even if it still serves clients.
    pub(crate) fn sees_split(self, now: Time) -> bool {
        self.cluster.sees_split(now)
    }

    /// Returns why this node cannot continue with its log, if this is the case.
    #[inline]
    pub(crate) fn obsolete_log(self) -> Option<&'a ObsoleteLog> {
        self.cluster.obsolete_log()
    }

    /// If a leader has contradicted a committed entry, returns its name and the index of the entry.
    pub(crate) fn contradiction(self) -> Option<(&'a str, Index)> {
        match self.cluster.failure()? {
            Failure::CommittedContradicted { leader, index } => Some((leader, *index)),
            _ => None,
        }
    }

    /// Returns the name of the node with this node id, if it is known.
    pub(crate) fn known_name(self, node_id: NodeId) -> Option<&'a str> {
        self.cluster.known_name(node_id)
    }

    /// Returns the name of a node for log lines, or its node id if the name is unknown.
    pub(crate) fn name_of(self, node_id: NodeId) -> String {
        self.cluster.name_of(node_id)
    }

    /// Returns the membership that is in force at `index`, and the index of its entry. `None` while
    /// this node does not know whether the latest membership in its log is committed: the one
    /// before may be years old.
    #[inline]
    pub(crate) fn membership_at(self, index: Index) -> Option<(Index, &'a Membership)> {
        let is_up_to_date =
            self.cluster.members_agreed().is_some_and(|(agreed, _)| agreed <= self.commit_index());
        self.cluster.memberships().at(index).filter(|_| is_up_to_date)
    }

    #[inline]
    pub(crate) fn members_version(self) -> MembersVersion {
        let index = self.cluster.members_agreed().map(|(index, _)| index);
        MembersVersion {
            index,
            is_committed: index.is_some_and(|index| index <= self.commit_index()),
            liveness_changes: self.cluster.liveness_version(),
            is_removed: self.role() == Role::Removed,
        }
    }

    /// Returns the committed members, without the fields that depend on recent contacts. A removed
    /// node leaves itself out, because its log may end before the entry that removed it.
    pub(crate) fn members(self) -> impl Iterator<Item = MemberStatus> {
        let removed = (self.role() == Role::Removed).then_some(self.node_id());
        let agreed = self.cluster.members_agreed().into_iter();
        agreed
            .flat_map(|(_, members)| &members.members)
            .filter(move |member| removed.is_none() || member.node_id != removed)
            .map(move |member| MemberStatus {
                name: member.name.clone(),
                address: member.address.clone(),
                role: member.role,
                node_id: member.node_id.map(|node_id| node_id.0),
                liveness: self
                    .cluster
                    .liveness()
                    .get(&member.name)
                    .map(|liveness| self.liveness(liveness.up, liveness.index)),
                tags: self.cluster.liveness().tags(&member.name).clone(),
                heard_ago: None,
                suspected: false,
                lag_entries: None,
                round_trip: None,
            })
    }

    /// Updates the liveness and the tags in a result of `members`. Only changed tags are copied.
    pub(crate) fn update_liveness<'m>(self, members: impl Iterator<Item = &'m mut MemberStatus>) {
        let table = self.cluster.liveness();
        // Both lists are in order of name.
        let mut agreed = table.iter().peekable();
        for member in members {
            while agreed.next_if(|(name, _)| **name < member.name).is_some() {}
            let found = agreed.next_if(|(name, _)| **name == member.name);
            let liveness = found.map(|(_, it)| self.liveness(it.up, it.index));
            if std::mem::replace(&mut member.liveness, liveness) != liveness
                || member.tags.is_empty()
            {
                member.tags = table.tags(&member.name).clone();
            }
        }
    }

    /// Returns when this node last heard from a member.
    pub(crate) fn heard_at(self, node_id: NodeId) -> Option<Time> {
        self.cluster.heard_at(node_id)
    }

    /// Returns a function that returns from when on this node suspects a member.
    pub(crate) fn suspicions(self, now: Time) -> impl Fn(NodeId) -> Option<Time> {
        self.cluster.suspicions(now)
    }

    /// Returns the state of the replication to a member. It is empty unless this node leads.
    pub(crate) fn replication(self, node_id: NodeId) -> Replication {
        let leader = self.cluster.raft().leader_state();
        let progress = leader.and_then(|leader| leader.progress().get(&node_id));
        // After an election, the log of a follower is unknown until it answers.
        let known_progress = progress.filter(|progress| progress.needed_after().is_some());
        Replication {
            lag_entries: known_progress
                .map(|progress| self.last_index().0.saturating_sub(progress.match_index().0)),
            round_trip: progress
                .and_then(|progress| progress.round_trip_us())
                .map(Duration::from_micros),
        }
    }
}
