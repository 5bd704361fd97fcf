//! Compares the versions of this node with those of its peers and its cluster. The rules are in
//! `types::membership::versions`.

use crate::cluster::context::Context;
use crate::cluster::diagnostics::failure::Failure;
use crate::types::ids::Time;
use crate::types::membership::Membership;
use crate::types::membership::versions::ClusterVersions;

/// Returns the highest versions that all members support and that the config allows. Returns
/// `None` if this is not known (`PeerTable::common_versions`).
pub fn common_versions(cx: &Context, members: &Membership, now: Time) -> Option<ClusterVersions> {
    let own = (cx.raft.me().node_id, cx.config.versions);
    Some(cx.peers.common_versions(members, own, now)?.common(allowed_versions(cx)))
}

/// Returns the highest versions that this node supports and that its config allows.
pub fn allowed_versions(cx: &Context) -> ClusterVersions {
    let limit =
        cx.config.max_feature_level.unwrap_or(u32::MAX).max(cx.config.versions.features.oldest);
    let highest = cx.config.versions.highest();
    ClusterVersions { features: highest.features.min(limit), ..highest }
}

/// Stops this node if it does not support these versions of the cluster.
pub fn check_versions(cx: &mut Context, cluster: ClusterVersions) {
    let own = cx.config.versions;
    if !own.support(cluster) {
        cx.fail(Failure::UnsupportedVersions { cluster, own });
    }
}
