//! Compares the versions that peers have reported in their `Hello` messages.

use crate::types::ids::{NodeId, Time};

use super::{Peer, PeerTable};
use crate::types::membership::Membership;
use crate::types::membership::versions::{ClusterVersions, SupportedVersions};

impl PeerTable {
    /// Returns the highest versions that this node and all members support. Returns `None` if a
    /// member with a node id is not verified.
    ///
    /// A member without a node id, such as a learner at the bootstrap, counts only while it runs.
    /// It does not count if it is too old for the cluster or for another member.
    pub fn common_versions(
        &self,
        members: &Membership,
        own: (NodeId, SupportedVersions),
        now: Time,
    ) -> Option<ClusterVersions> {
        let mut lowest = own.1.highest();
        let mut min_features = members.versions.features.max(own.1.features.oldest);
        let others = members.members.iter().filter_map(|member| member.node_id);
        for node_id in others.filter(|node_id| *node_id != own.0) {
            let peer = self.by_node_id(node_id)?;
            lowest = lowest.common(peer.versions.highest());
            min_features = min_features.max(peer.versions.features.oldest);
        }
        let new_members = members.members.iter().filter(|member| member.node_id.is_none());
        for peer in new_members.filter_map(|member| self.by_name(&member.name)) {
            let is_running = peer.verified.is_some() && self.is_heard(&peer.node.name, now);
            let is_ours = peer.is_uninitialized || peer.cluster == members.cluster;
            let versions = peer.versions.highest();
            let can_join =
                versions.features >= min_features && versions.program >= members.versions.program;
            if is_running && is_ours && can_join {
                lowest = lowest.common(versions);
            }
        }
        Some(lowest)
    }
}

impl Peer {
    /// Returns whether it can be a member of a cluster with these versions.
    pub fn supports(&self, cluster: ClusterVersions) -> bool {
        self.versions.support(cluster)
    }
}
