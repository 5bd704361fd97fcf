//! The messages between nodes: those of the Raft algorithm, and those of the protocol.

use bytes::Bytes;

use crate::cluster::wire::membership::{
    Bootstrapped, ConfChangeReply, ConfChangeRequest, Hello, LogSummary, MembershipHint,
    RemovedNotice,
};
use crate::raft::message::{AppendEntries, InstallSnapshot, RaftMessage};
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Term};
use crate::types::log_entry::LogEntry;
use crate::types::snapshot::SnapshotMeta;

/// A message with its sender and recipient.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// The sender's cluster; 0 while the sender is uninitialized.
    pub cluster: ClusterId,
    pub from: NodeInstance,
    /// The node instance that the message is meant for. Only a `Hello` may have zeros here.
    pub to: NodeInstance,
    pub message: Message,
}

impl Envelope {
    /// The recipient if the node instance is not known yet.
    pub const ANYONE: NodeInstance = NodeInstance { node_id: NodeId(0), boot_id: BootId(0) };
}

/// A message for one recipient.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// A message for `Raft::step`. The protocol handles all others. They never change the term or
    /// the vote of their recipient, and do not count as a contact with the leader.
    Raft(RaftMessage),
    /// Commands of clients, forwarded to the leader.
    Propose(Propose),
    /// Requests a chunk of a snapshot that the leader does not have (`fetch_snapshot`).
    FetchChunk(FetchChunk),
    FetchChunkReply(FetchChunkReply),
    /// Notifies the recipient that it has lost acknowledged entries. If the leader confirms this,
    /// the recipient starts over with an empty log.
    LogLost(LogLost),
    /// Introduces the sender and verifies the recipient (`membership::peers`).
    Hello(Hello),
    /// The bootstrap record or a later membership, for an uninitialized node in it.
    Bootstrapped(Bootstrapped),
    /// The latest membership, so that a node that lags behind can find the leader.
    MembershipHint(MembershipHint),
    /// The log of the sender, after it has refused a pre-vote or while no leader is elected.
    NewerLog(LogSummary),
    /// A configuration change or a leadership transfer, forwarded to the leader.
    ConfChange(ConfChangeRequest),
    ConfChangeReply(ConfChangeReply),
    /// Notifies the recipient that it was removed from the cluster.
    Removed(RemovedNotice),
    /// Announces to the leader that the sender stops now.
    Stopping,
}

impl Message {
    /// Returns the message of the Raft algorithm, if this is one.
    pub fn raft(&self) -> Option<&RaftMessage> {
        match self {
            Message::Raft(message) => Some(message),
            _ => None,
        }
    }

    /// Returns the append, if this is one.
    pub fn append(&self) -> Option<&AppendEntries> {
        match self {
            Message::Raft(RaftMessage::AppendEntries(append)) => Some(append),
            _ => None,
        }
    }

    /// Returns the chunk of a snapshot in the message, if it contains one.
    pub fn chunk(&self) -> Option<&InstallSnapshot> {
        match self {
            Message::Raft(RaftMessage::InstallSnapshot(chunk))
            | Message::FetchChunkReply(FetchChunkReply { chunk, .. }) => Some(chunk),
            _ => None,
        }
    }

    /// Returns the chunk of a snapshot in the message, if it contains one.
    pub fn chunk_mut(&mut self) -> Option<&mut InstallSnapshot> {
        match self {
            Message::Raft(RaftMessage::InstallSnapshot(chunk))
            | Message::FetchChunkReply(FetchChunkReply { chunk, .. }) => Some(chunk),
            _ => None,
        }
    }

    /// Returns the term in the message, if it contains one.
    pub fn term(&self) -> Option<Term> {
        match self {
            Message::Raft(message) => message.term(),
            Message::FetchChunk(m) => Some(m.term),
            Message::FetchChunkReply(m) => Some(m.chunk.term),
            Message::LogLost(m) => Some(m.term),
            _ => None,
        }
    }

    /// Returns whether only the members of one cluster exchange this message. The others also reach
    /// nodes that have not joined it yet.
    pub fn is_between_members(&self) -> bool {
        match self {
            Message::Raft(_)
            | Message::Propose(_)
            | Message::FetchChunk(_)
            | Message::FetchChunkReply(_)
            | Message::LogLost(_)
            | Message::ConfChange(_)
            | Message::ConfChangeReply(_)
            | Message::Removed(_)
            | Message::Stopping => true,
            Message::Hello(_)
            | Message::Bootstrapped(_)
            | Message::MembershipHint(_)
            | Message::NewerLog(_) => false,
        }
    }

    /// Returns the approximate length of the entries, commands or snapshot data, in bytes.
    pub fn client_bytes(&self) -> usize {
        match self {
            Message::Raft(RaftMessage::AppendEntries(append)) => {
                append.entries.iter().map(LogEntry::size_bytes).sum()
            }
            Message::Propose(propose) => propose.operations.iter().map(Bytes::len).sum(),
            _ => self.chunk().map_or(0, |chunk| chunk.data.length() as usize),
        }
    }
}

impl From<RaftMessage> for Message {
    fn from(message: RaftMessage) -> Message {
        Message::Raft(message)
    }
}

/// Commands of clients, forwarded to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Propose {
    /// Whether a leader may have received them before. The leader then checks for duplicates in its
    /// log.
    pub retry: bool,
    /// The commands. The protocol does not interpret them.
    pub operations: Vec<Bytes>,
}

/// Requests a chunk of a snapshot, which the leader passes on to a follower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FetchChunk {
    pub term: Term,
    /// The `seq` of the chunk; 0 if the leader only asks whether the recipient has the snapshot.
    pub seq: u64,
    /// The node that needs the chunk.
    pub follower: NodeId,
    pub id: SnapshotMeta,
    /// The offset and the length of the chunk, in bytes.
    pub offset: u64,
    pub length: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FetchChunkReply {
    /// The node that needs the chunk.
    pub follower: NodeId,
    /// The requested chunk. Its data is empty if the sender does not have the snapshot.
    pub chunk: InstallSnapshot,
}

/// Notifies the recipient that it has lost acknowledged entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LogLost {
    pub term: Term,
    /// The last entry that the recipient had acknowledged.
    pub index: Index,
}
