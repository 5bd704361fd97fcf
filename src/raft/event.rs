//! The output of the Raft algorithm, in the order in which it was created.
//!
//! The protocol processes all events after each step. It sends the messages, and lets the other
//! modules react to the changes.

use crate::types::ids::{Index, NodeId, NodeInstance, Term, Time, WriteNumber};

use super::message::{Heartbeat, RaftMessage};
use super::snapshot_transfer::ChunkRequest;
use super::trace::RaftTrace;
use crate::types::role::Role;

#[derive(Clone, Debug)]
pub enum RaftEvent {
    /// Send this message when the write is complete.
    Message {
        to: Recipient,
        message: RaftMessage,
        /// The write that contains the term and the vote that the message depends on.
        write: WriteNumber,
    },
    /// Send these heartbeats.
    Heartbeats(HeartbeatRound),
    /// A read of this node can be served when its index is applied.
    ReadConfirmed(ReadState),
    /// An event for the log of the program, with the term and role of this node at that time.
    Trace { term: Term, role: Role, trace: RaftTrace },
    /// This node is about to request pre-votes.
    PreVoteStarted { round: u64 },
    /// A majority has granted its pre-votes.
    PreVoteWon,
    /// This node has become a candidate in a new term.
    ElectionStarted,
    /// This node has started to follow a leader.
    LeaderFound,
    /// This node was elected.
    BecameLeader {
        /// The previous leader, and when this node last heard from it.
        previous_leader: Option<(NodeId, Time)>,
        /// Whether the previous leader has asked this node to start the election.
        is_transfer: bool,
        /// When this node requested the votes.
        requested_at: Time,
    },
    /// This node is not the leader any more.
    SteppedDown {
        /// When it last had contact with a majority.
        quorum_at: Option<Time>,
    },
    /// This leader has sent its regular heartbeats.
    HeartbeatsSent,
    /// This follower has accepted a new heartbeat.
    HeartbeatReceived(Heartbeat),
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
    /// The caller has to send this chunk (`SnapshotSource::Caller`). The snapshot must cover only
    /// committed entries.
    ChunkNeeded(ChunkRequest),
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

/// The same heartbeat for several members. Safety does not require that all of them get it.
#[derive(Clone, Debug)]
pub struct HeartbeatRound {
    pub recipients: Vec<NodeId>,
    pub heartbeat: Heartbeat,
    pub purpose: HeartbeatPurpose,
    /// The write that must be complete before the heartbeat is sent.
    pub write: WriteNumber,
}

#[derive(Clone, Copy, Debug)]
pub enum HeartbeatPurpose {
    /// The heartbeat interval has passed (Raft §5.2).
    Regular,
    /// New reads need a confirmation (thesis §6.4).
    Reads {
        /// Number of earlier rounds for reads that still wait for a majority.
        unconfirmed: usize,
    },
    /// The caller has used `Raft::send_heartbeats`.
    Requested,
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
