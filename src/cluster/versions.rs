//! Raises the versions of the cluster after a rolling upgrade, and stops a node that does not
//! support them. The rules are in `membership::versions`.

use crate::cluster::peers::Peer;
use crate::types::ids::Time;
use crate::types::membership::Membership;
use crate::types::membership::versions::ClusterVersions;

use super::memberships::Memberships;
use super::{Cluster, Failure, MOVED_AFTER_TIMEOUTS};

/// Time for which all members must support higher versions before the leader raises those of the
/// cluster, as a multiple of the longest election timeout. It is longer than the time for which a
/// stopped member still counts as running.
const RAISE_AFTER_TIMEOUTS: u64 = 3 * MOVED_AFTER_TIMEOUTS;

impl Cluster {
    /// Raises the versions of the cluster if all members have supported higher ones for some time.
    /// A member that was just stopped still counts with its last versions, but may return with
    /// others.
    pub(super) fn raise_versions(&mut self, now: Time) {
        let Some(members) =
            Memberships::of(&self.raft).current().filter(|_| self.may_start_change())
        else {
            return;
        };
        // Usually, the cluster already uses the highest versions of this node.
        if members.versions.raised(self.config.versions.highest()) == members.versions {
            return;
        }
        // Another instance uses the name of a member. Decide when it is known which one is running.
        let node_ids = members.members.iter().filter_map(|member| member.node_id);
        let mut peers = node_ids.filter_map(|node_id| self.peers.by_node_id(node_id));
        if peers.clone().any(Peer::is_claimed) {
            return;
        }
        // A silent member may return with other versions.
        let are_running = peers.all(|peer| self.peers.is_heard(&peer.node.name, now));
        let lowest = self.common_versions(members, now).filter(|_| are_running);
        let versions = lowest.map(|lowest| members.versions.raised(lowest));
        let versions = versions.filter(|versions| *versions != members.versions);
        let Some(duties) = &mut self.duties else { return };
        let Some(versions) = versions else {
            duties.supported_versions = None;
            return;
        };
        let since = match duties.supported_versions {
            Some((supported, since)) if supported == versions => since,
            _ => now,
        };
        duties.supported_versions = Some((versions, since));
        let is_due =
            now.since(since) >= RAISE_AFTER_TIMEOUTS * self.config.raft.election_timeout_us.1;
        // A member that has just been stopped may return with the old program.
        let mut followers =
            self.raft.leader_state().into_iter().flat_map(|it| it.progress().keys());
        if is_due && followers.all(|member| self.raft.is_in_contact(*member, now)) {
            let next = Membership { versions, ..members.clone() };
            self.trace_step(|| {
                let ClusterVersions { features, program } = versions;
                format!(
                    "all members support feature level {features} and program version {program}"
                )
            });
            self.append_members(next);
        }
    }

    /// Returns the highest versions that all members support and that the config allows. Returns
    /// `None` if this is not known (`PeerTable::common_versions`).
    pub(super) fn common_versions(
        &self,
        members: &Membership,
        now: Time,
    ) -> Option<ClusterVersions> {
        let own = (self.raft.me().node_id, self.config.versions);
        let common = self.peers.common_versions(members, own, now)?;
        let limit = self.config.max_feature_level.unwrap_or(u32::MAX);
        let limit = limit.max(self.config.versions.features.oldest);
        Some(ClusterVersions { features: common.features.min(limit), ..common })
    }

    /// Stops this node if the cluster uses versions that it does not support.
    pub(super) fn check_committed_versions(&mut self) {
        if let Some((_, members)) = self.memberships().at(self.raft.commit_index()) {
            self.check_versions(members.versions);
        }
    }

    /// Handles a cluster with versions that this uninitialized node does not support. The node stops
    /// if all other voters in its config file belong to this cluster. Otherwise it only warns,
    /// because the cluster may be a leftover, and another one may add this node.
    pub(super) fn check_awaited_versions(&mut self) {
        let Some((_, members)) = self.peers.membership_hint() else { return };
        let (cluster, own) = (members.versions, self.config.versions);
        if own.support(cluster) {
            return;
        }
        let failure = Failure::UnsupportedVersions { cluster, own };
        let is_inside = |peer: &Peer| peer.verified.is_some() && peer.cluster == members.cluster;
        let mut voters = self.peers().iter().filter(|peer| peer.node.voter).peekable();
        if voters.peek().is_some() && voters.all(is_inside) {
            self.fail(failure);
        } else if !std::mem::replace(&mut self.reported.unsupported_cluster, true) {
            let names = self.peers.names(is_inside).join(", ");
            self.warn(format!(
                "cannot join the cluster of {names}, and waits for another one. If this is the \
                 right cluster: {failure}"
            ));
        }
    }

    /// Stops this node if it does not support these versions of the cluster.
    pub(super) fn check_versions(&mut self, cluster: ClusterVersions) {
        let own = self.config.versions;
        if !own.support(cluster) {
            self.fail(Failure::UnsupportedVersions { cluster, own });
        }
    }
}
