//! The last contact of a node with a leader.

use crate::types::ids::{NodeId, Term, Time};

/// The last contact of a node while it was not the leader itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderContact {
    /// The leader, until this node becomes the leader itself.
    pub leader: Option<NodeId>,
    /// When the node last heard from it. `None` if the node was suspended since.
    pub heard_at: Option<Time>,
    /// The term and number of its newest message.
    pub newest: (Term, u64),
}

impl LeaderContact {
    /// Returns whether the message `seq` from the leader of `term` is newer than all previous ones
    /// from the same leader.
    pub fn is_new(&self, leader: NodeId, term: Term, seq: u64) -> bool {
        self.leader != Some(leader) || (term, seq) > self.newest
    }
}
