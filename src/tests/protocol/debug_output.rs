//! Describes the state of the nodes as text, for failure messages and for scripts.

use super::world::{Node, World};
use crate::cluster::Cluster;
use crate::types::ids::{Index, NodeId};

/// Maximum number of log entries to show.
const TERMS_SHOWN: usize = 50;

impl World {
    /// Describes each node in one line.
    pub fn describe(&self) -> String {
        (0..self.nodes.len()).map(|node_index| self.describe_node(node_index) + "\n").collect()
    }

    pub fn describe_node(&self, node_index: usize) -> String {
        let node = &self.nodes[node_index];
        let Some(protocol) = &node.protocol else { return format!("{} down", node.name) };
        let mut line =
            format!("{} {} term {}", node.name, protocol.raft().role(), protocol.raft().term());
        if let Some(candidate) = protocol.raft().hard_state().voted_for {
            line += &format!(" voted {}", self.name_of(candidate));
        }
        if let Some(leader) = protocol.raft().leader() {
            line += &format!(" leader {}", self.name_of(leader));
        }
        line += &format!("{} commit {}", describe_log(protocol), protocol.raft().commit_index());
        if protocol.raft().writes.durable() < protocol.raft().log().last_index() {
            line += &format!(" durable {}", protocol.raft().writes.durable());
        }
        if let Some(incoming) = &protocol.raft().snapshots.incoming {
            let (id, received) = (incoming.id(), incoming.received());
            line += &format!(" has {received} of {} bytes of {}@{}", id.length, id.index, id.term);
        }
        line
    }

    /// Returns the name of the node with this node id. Adds `(lost)` if the node has lost that log.
    pub fn name_of(&self, node_id: NodeId) -> String {
        let node = self.nodes.iter().find(|node| node.node_id == node_id);
        match node {
            Some(node) => node.name.clone(),
            None => {
                let knows_it = |node: &&Node| {
                    node.protocol
                        .as_ref()
                        .and_then(|protocol| protocol.members())
                        .is_some_and(|m| m.is_member(node_id))
                };
                let member = self.nodes.iter().find(knows_it).and_then(|node| {
                    node.protocol.as_ref()?.members()?.member(node_id).map(|m| m.name.clone())
                });
                format!("{}(lost)", member.unwrap_or("?".to_string()))
            }
        }
    }
}

/// Shows the terms of the log entries, and the base if the log was compacted. Shows the snapshot
/// only if it covers entries that are still in the log.
fn describe_log(protocol: &Cluster) -> String {
    let log = protocol.raft().log();
    let mut terms: Vec<String> =
        log.from(Index(1)).map(|(_, entry)| entry.term.to_string()).collect();
    if terms.len() > TERMS_SHOWN {
        terms.splice(..terms.len() - TERMS_SHOWN, ["...".to_string()]);
    }
    let mut line = String::new();
    if let Some(id) =
        protocol.raft().snapshots().latest().map(|s| s.id).filter(|id| id.index > log.base_index())
    {
        line += &format!(" snapshot {}@{}", id.index, id.term);
    }
    line += " log ";
    if log.base_index() > Index(0) {
        line += &format!("after {}@{} ", log.base_index(), log.base_term());
    }
    line + &format!("[{}]", terms.join(" "))
}
