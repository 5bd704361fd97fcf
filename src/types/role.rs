//! The role of a node, without the data of this role.

use std::fmt;

/// The role of a node (Raft §5.1). See [`Status`](crate::Status) and [`Event`](crate::Event) for
/// examples.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Role {
    /// The node is not running. It does not communicate.
    Stopped,
    /// The node is running, but does not belong to a cluster yet. Its log is empty.
    Uninitialized,
    /// The node was removed from its cluster. It takes no part in the cluster until it is added
    /// again.
    Removed,
    /// The node receives the log, but does not vote.
    Learner,
    /// The node follows a leader, or waits for one.
    Follower,
    /// The node knows no leader, and asks the voters whether they would elect it. This does not
    /// change the term.
    PreCandidate,
    /// The node requests votes.
    Candidate,
    /// The node is the leader of its term.
    Leader,
}

/// Writes the role in lower case, as in log messages.
impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Role::Stopped => "stopped",
            Role::Uninitialized => "uninitialized",
            Role::Removed => "removed",
            Role::Learner => "learner",
            Role::Follower => "follower",
            Role::PreCandidate => "pre-candidate",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        })
    }
}
