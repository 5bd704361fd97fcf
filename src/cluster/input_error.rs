//! The reasons why a node rejects an input.

use std::fmt;

use crate::raft::StepError;

/// The reason why an input was rejected. Most reasons concern its sender, which the algorithm does
/// not verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InputError {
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
    /// The content is invalid, or cannot be used now.
    Step(StepError),
    /// This node has failed and ignores all inputs.
    Failed,
}

impl From<StepError> for InputError {
    fn from(error: StepError) -> InputError {
        InputError::Step(error)
    }
}

/// Writes the name under which this reason is counted.
impl fmt::Display for InputError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            InputError::Step(error) => write!(f, "{error:?}"),
            error => write!(f, "{error:?}"),
        }
    }
}
