//! The output of the Raft algorithm, in the order in which it was created.
//!
//! The caller processes all events after each step. It sends the messages, and reacts to the
//! changes.

use crate::types::ids::{Index, NodeId, NodeInstance, Term, Time, WriteNumber};
use crate::types::role::Role;

use super::message::RaftMessage;

#[derive(Clone, Debug)]
pub enum RaftEvent {
    /// Send this message when the write is complete.
    Message {
        to: Recipient,
        message: RaftMessage,
        /// The write that contains the term and the vote that the message depends on.
        write: WriteNumber,
    },
    /// A read of this node can be served when its index is applied.
    ReadConfirmed(ReadState),
    /// An event for the log of the program, with the term and role of this node at that time.
    Trace { term: Term, role: Role, trace: RaftTrace },
    /// This node is about to request pre-votes.
    PreVoteStarted,
    /// A majority took longer than the longest election timeout to grant its pre-votes.
    SlowReplies { reply_time_us: u64 },
    /// This node was elected.
    BecameLeader {
        /// The previous leader, and when this node last heard from it.
        previous_leader: Option<(NodeId, Time)>,
        /// Whether the previous leader has asked this node to start the election.
        is_transfer: bool,
    },
    /// This node is not the leader any more.
    SteppedDown,
    /// This leader has sent its regular heartbeats.
    HeartbeatsSent,
    /// This leader has handled its timeouts.
    LeaderTicked,
    /// A follower has answered an append or a heartbeat of this leader.
    FollowerReplied,
    /// Another configuration is in force: it was appended to the log, a later one was removed, or a
    /// snapshot was installed.
    ConfChanged(NewConf),
    /// The entries from this index on were removed from the log.
    Truncated(Index),
    /// The commit index has increased.
    Committed {
        before: Index,
        index: Index,
        /// Whether this commits a new configuration.
        is_conf_new: bool,
    },
    /// A follower needs compacted entries. The event is repeated until the caller passes a
    /// snapshot to `Raft::send_snapshot`.
    SnapshotNeeded(NodeId),
    /// A snapshot of the leader has replaced the log.
    SnapshotInstalled,
    /// A message proves a safety violation, if these nodes really lead in the current term.
    ViolationReported {
        violation: SuspectedViolation,
        /// The supposed leaders.
        leaders: Vec<NodeId>,
    },
    /// The term cannot be increased any more.
    TermsExhausted,
}

/// A confirmed read of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The number that was passed to `Raft::read`.
    pub id: u64,
    /// The read can be served when this entry is applied.
    pub index: Index,
}

#[derive(Clone, Copy, Debug)]
pub enum Recipient {
    /// The verified instance of this node.
    Node(NodeId),
    /// This instance. The message is useless for another one.
    Instance(NodeInstance),
}

impl Recipient {
    pub fn node_id(self) -> NodeId {
        match self {
            Recipient::Node(node_id) => node_id,
            Recipient::Instance(instance) => instance.node_id,
        }
    }
}

/// The configuration that is in force from now on.
#[derive(Clone, Copy, Debug)]
pub struct NewConf {
    /// The index of its entry. A later input may remove this entry.
    pub index: Index,
    /// The term and role of this node at that time. They can change later in the same step.
    pub term: Term,
    pub role: Role,
}

/// A safety violation, unless the message that shows it is forged.
#[derive(Clone, Debug)]
pub enum SuspectedViolation {
    /// Two leaders in one term (Raft §5.2).
    TwoLeaders { term: Term, one: NodeId, other: NodeId },
    /// The log of a leader contradicts a committed entry of this node (Raft §5.4).
    CommittedContradicted { leader: NodeId, index: Index },
}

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

/// A trace event of the algorithm.
#[derive(Clone, Debug)]
pub enum RaftTrace {
    /// The role has changed, for this reason.
    Role(TraceText),
    /// The leader has changed, or is unknown.
    Leader(Option<NodeId>),
    /// This node has written a snapshot up to this index.
    Compacted(Index),
    /// A snapshot of the leader has replaced the log, up to this index.
    Installed(Index),
    /// A problem that a person should know about.
    Warning(&'static str),
    Step(TraceText),
}

/// A text that may name one node. The algorithm knows only its node id.
#[derive(Clone, Debug)]
pub struct TraceText {
    start: String,
    /// The node, and the text after it.
    node: Option<(NodeId, String)>,
}

impl TraceText {
    pub(super) fn about(
        start: impl Into<String>,
        node: NodeId,
        end: impl Into<String>,
    ) -> TraceText {
        TraceText { start: start.into(), node: Some((node, end.into())) }
    }

    /// Returns the whole text, with the name of the node.
    pub fn with_name(self, name_of: impl FnOnce(NodeId) -> String) -> String {
        match self.node {
            Some((node, end)) => self.start + &name_of(node) + &end,
            None => self.start,
        }
    }
}

impl<T: Into<String>> From<T> for TraceText {
    fn from(text: T) -> TraceText {
        TraceText { start: text.into(), node: None }
    }
}
