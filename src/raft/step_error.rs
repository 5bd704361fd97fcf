//! The reasons why a node rejects an input.

/// The reason why an input was rejected. A rejected input does not change the log, but the node may
/// have adopted its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StepError {
    /// Sent to another instance of this node.
    WrongInstance,
    /// Sent by an instance that is not verified.
    NotVerified,
    /// Sent by an unknown node, or by an instance that was replaced.
    UnknownSender,
    /// Sent by a former member.
    NoMember,
    /// Belongs to another cluster.
    ForeignCluster,
    /// Sent by a node that supports none of the protocol versions of this node.
    OtherVersion,
    /// Contains invalid or contradictory values.
    Malformed,
    /// Older than another message from the same leader, or than the own log.
    Outdated,
    /// This node is not the leader.
    NotLeader,
    /// The limit for such inputs is reached, or the leader is transferring its leadership.
    Full,
    /// Proves a safety violation, if it is not forged. Its sender has to confirm it.
    Disputed,
    /// This node has failed and ignores all inputs.
    Failed,
}
