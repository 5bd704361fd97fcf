//! The reasons why a node stops, or rejects an input.

use std::fmt;

use crate::raft::StepError;
use crate::types::ids::{ClusterId, Index, Term};
use crate::types::membership::versions::{ClusterVersions, SupportedVersions};

/// The reason why this node has stopped. `TwoLeaders` and `CommittedContradicted` are violations of
/// safety.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub enum Failure {
    /// Two leaders in one term (Raft §5.2).
    TwoLeaders { term: Term, one: String, other: String },
    /// The term cannot be increased any more. This happens only if messages were forged.
    TermsExhausted,
    /// The log of a leader contradicts a committed entry of this node (Raft §5.4).
    CommittedContradicted { leader: String, index: Index },
    /// This node cannot continue with its log. It sets the log aside, and continues with an empty
    /// log and a new node id.
    LogObsolete(ObsoleteLog),
    /// The cluster was upgraded to versions that this node does not support.
    UnsupportedVersions { cluster: ClusterVersions, own: SupportedVersions },
    /// A member has refused this worker because of its versions.
    TooOldToJoin { member: String, theirs: ClusterVersions, own: ClusterVersions },
    /// At the start of this node, the state machine had applied the entries up to `applied`. But
    /// `new_entry` is one of them, and was appended later. So the state belongs to another log.
    MachineAhead { applied: Index, new_entry: Index },
}

/// The reason why a node cannot continue with its log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub enum ObsoleteLog {
    /// Entries that this node had acknowledged are missing.
    EntriesLost {
        leader: String,
        /// The last acknowledged entry.
        index: Index,
    },
    /// The log belongs to a cluster that never had a leader and cannot elect one.
    NeverLed(ClusterId),
}

impl fmt::Display for ObsoleteLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ObsoleteLog::EntriesLost { leader, index } => write!(
                f,
                "its log lacks entries up to {index} that it had acknowledged to {leader}: its disk \
                 or virtual machine was set back to an older state"
            ),
            ObsoleteLog::NeverLed(cluster) => write!(
                f,
                "its cluster {cluster} never had a leader and cannot elect one: too few of the \
                 first voters belong to it"
            ),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::TwoLeaders { term, one, other } => {
                write!(
                    f,
                    "both {one} and {other} are leaders in term {term}, which violates safety"
                )
            }
            Failure::TermsExhausted => write!(f, "the term has reached its maximum"),
            Failure::LogObsolete(reason) => reason.fmt(f),
            Failure::UnsupportedVersions { cluster, own } if own.program < cluster.program => {
                write!(
                    f,
                    "the cluster uses program version {}, and this node only supports {}: start a \
                     newer version of the program, and remove the key program_version from the \
                     config file if it is lower",
                    cluster.program, own.program
                )
            }
            Failure::UnsupportedVersions { cluster, own } => write!(
                f,
                "the cluster uses feature level {}, and this version of Kontiki supports {}: use \
                 the version that the other nodes use",
                cluster.features, own.features
            ),
            Failure::TooOldToJoin { member, theirs, own } => write!(
                f,
                "the cluster needs a newer program or library: this worker has program version {} \
                 and feature level {}, and {member} has {} and {}. Start the version that the \
                 members use",
                own.program, own.features, theirs.program, theirs.features
            ),
            Failure::MachineAhead { applied, new_entry } => write!(
                f,
                "the state machine had applied entry {applied} before entry {new_entry} existed, \
                 so its state belongs to another log: delete its storage, or restore it from the \
                 same backup as the log. To start a new cluster with its data, let `applied` return 0"
            ),
            Failure::CommittedContradicted { leader, index } => write!(
                f,
                "the log of the leader {leader} contradicts the committed entry {index}, which \
                 violates safety"
            ),
        }
    }
}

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
    /// Sent by a node that supports none of the protocol versions of this node, or whose feature
    /// levels are outdated.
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
