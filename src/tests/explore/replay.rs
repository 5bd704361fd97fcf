//! Compares the two implementations of the properties. Replays a path that stateright has found,
//! and checks each step with `ClusterHistory`, which the other tests use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::model::{ClusterModel, ModelAction, ModelState};
use super::node::{ModelNode, digest};
use crate::sim::checker::{ClusterHistory, DiskImage, PropertyViolation};
use crate::types::ids::NodeId;

/// Returns the first violation that `ClusterHistory` finds on this path.
pub fn check(
    cluster: &ClusterModel,
    path: &[(ModelState, Option<ModelAction>)],
) -> Option<PropertyViolation> {
    let mut history = ClusterHistory::default();
    // The disks of lost logs are kept, because the checks still refer to them.
    let mut disks: BTreeMap<NodeId, DiskImage> = BTreeMap::new();
    let mut checked_messages = BTreeSet::new();
    // The path may start after an election. The leader is checked first, because `ClusterHistory`
    // expects that a leader is the first node that commits an entry.
    let mut order: Vec<usize> = (0..cluster.bounds.voters).collect();
    order.sort_by_key(|node_index| !path[0].0.nodes[*node_index].facts.leads);
    let mut last: Vec<Arc<ModelNode>> = Vec::new();
    for (state, action) in path {
        for node in &state.nodes {
            disks.insert(node.me().node_id, node.disk.clone());
        }
        for &node_index in &order {
            let node = &state.nodes[node_index];
            let is_unchanged =
                last.get(node_index).is_some_and(|last| last.facts.digest == node.facts.digest);
            let others = state.nodes.iter().map(|node| &node.protocol);
            if let Some(Err(violation)) =
                (!is_unchanged).then(|| history.check(&node.protocol, &disks, others))
            {
                return Some(violation);
            }
        }
        last.clone_from(&state.nodes);
        let Some(ModelAction::Step(node_index, input)) = *action else { continue };
        let sent = cluster.step(&state.nodes[node_index], input);
        let node = &sent.outcome.node;
        for (to, envelope) in &sent.outcome.sends {
            if checked_messages.insert(digest(&(to, envelope)))
                && let Err(violation) = history.check_outgoing(&node.protocol, &node.disk, envelope)
            {
                return Some(violation);
            }
        }
    }
    None
}
