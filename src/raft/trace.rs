//! Trace events of the algorithm, for the log of the program and for subscribers.

use crate::types::ids::{Index, NodeId};

/// Which events are traced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TraceLevel {
    /// Only warnings and important changes, for example of the role, the leader or the members.
    #[default]
    Changes,
    /// Also votes, appends and commits.
    Steps,
    /// Also each message.
    Messages,
}

/// A trace event of the algorithm. The protocol replaces the node ids in its texts by names.
#[derive(Clone, Debug)]
pub enum RaftTrace {
    /// The role has changed, for this reason.
    Role(String),
    /// The leader has changed, or is unknown.
    Leader(Option<NodeId>),
    /// This node has written a snapshot up to this index.
    Compacted(Index),
    /// A snapshot of the leader has replaced the log, up to this index.
    Installed(Index),
    Step(String),
}
