//! Checks that the liveness table of each node depends only on the committed log. All nodes
//! therefore observe the same liveness changes in the same order, even after a restart.

use std::collections::BTreeMap;

use crate::types::ids::Index;
use crate::types::liveness::LivenessTable;
use crate::types::membership::Membership;

use super::{ClusterHistory, Property, PropertyResult, ensure};
use crate::cluster::Cluster;
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;

/// The liveness table of a node is the result of the entries that it has committed.
pub const ONE_VIEW: Property = Property {
    name: "Same Liveness On All Nodes",
    source: "agreed failure detector: all nodes observe the same liveness changes",
};

/// Liveness tables of a cluster, one for each committed entry that changes the table.
#[derive(Clone, Debug, Default)]
pub(super) struct Views {
    reached: Index,
    members: Option<Membership>,
    after: BTreeMap<Index, LivenessTable>,
}

impl ClusterHistory {
    /// Compares the liveness table of a node with the committed log.
    pub(super) fn check_liveness(&mut self, cluster: &Cluster) -> PropertyResult {
        let cluster_id = cluster.raft().hard_state().cluster.unwrap_or_default();
        let committed = self.committed.get(&cluster_id).map_or(&[][..], |log| log);
        let views = self.views.entry(cluster_id).or_default();
        for (entry, _) in committed.iter().skip(views.reached.0 as usize) {
            views.reached = views.reached.next();
            if let Payload::Internal(InternalEntry::Members(members)) = &entry.payload {
                views.members = Some(Membership::clone(members));
            }
            let Some(members) = &views.members else { continue };
            let internal = entry.payload.as_internal();
            let Some(update) = internal.and_then(|it| it.liveness_update(|| Some(members))) else {
                continue;
            };
            let mut next = views.at(views.reached);
            next.apply(views.reached, update);
            views.after.insert(views.reached, next);
        }
        let expected = views.at(cluster.raft().commit_index());
        ensure(&ONE_VIEW, *cluster.liveness() == expected, || {
            format!(
                "at {}: {:?}, but the log results in {expected:?}",
                cluster.raft().commit_index(),
                cluster.liveness()
            )
        })
    }
}

impl Views {
    fn at(&self, index: Index) -> LivenessTable {
        let before = self.after.range(..=index).next_back();
        before.map_or_else(LivenessTable::default, |(_, liveness)| liveness.clone())
    }
}
