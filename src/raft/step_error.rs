//! The reasons why the algorithm rejects an input.

/// The reason why the content of an input was rejected. A rejected input does not change the log,
/// but the node may have adopted its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StepError {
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
}
