//! The messages between nodes: those of the Raft algorithm, and those that verify nodes, bootstrap
//! the cluster and change its members.

use std::fmt;

use bytes::Bytes;

use crate::cluster::peers::settings::Settings;
use crate::cluster::wire::state_message::StateMessage;
use crate::raft::message::{AppendEntries, RaftMessage};
use crate::types::ids::{ClusterId, Index, NodeInstance, Term};
use crate::types::liveness::Tags;
use crate::types::log_entry::LogEntry;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::SupportedVersions;
use crate::types::membership::{ConfChange, MAX_MEMBERS, Membership};
use crate::types::snapshot::SnapshotMeta;
use crate::types::snapshot_data::SnapshotData;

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

/// A message for one recipient.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// A message for `Raft::step`. `Cluster` handles all others. They never change the term or
    /// the vote of their recipient, and do not count as a contact with the leader.
    Raft(RaftMessage),
    /// Commands of clients, forwarded to the leader.
    Propose(Propose),
    /// Notifies the recipient that it has lost acknowledged entries. If the leader confirms this,
    /// the recipient starts over with an empty log.
    LogLost(LogLost),
    /// Introduces the sender and verifies the recipient (`peers`).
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
    /// The tags of the sender, for the leader. They are too long for a `Hello`.
    Tags(Tags),
    /// A message about the state of the state machine, for the engine.
    State(StateMessage),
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

    /// Returns the part of a snapshot in the message, if it contains one.
    pub fn snapshot_data(&self) -> Option<&SnapshotData> {
        match self {
            Message::Raft(RaftMessage::InstallSnapshot(chunk)) => Some(&chunk.data),
            Message::State(StateMessage::Chunk(chunk)) => Some(&chunk.data),
            _ => None,
        }
    }

    /// Like `snapshot_data`, and also returns the snapshot to which the part belongs.
    pub fn snapshot_data_mut(&mut self) -> Option<(SnapshotMeta, &mut SnapshotData)> {
        match self {
            Message::Raft(RaftMessage::InstallSnapshot(chunk)) => Some((chunk.id, &mut chunk.data)),
            Message::State(StateMessage::Chunk(chunk)) => Some((chunk.id, &mut chunk.data)),
            _ => None,
        }
    }

    /// Returns the term in the message, if it contains one.
    pub fn term(&self) -> Option<Term> {
        match self {
            Message::Raft(message) => message.term(),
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
            | Message::LogLost(_)
            | Message::ConfChange(_)
            | Message::ConfChangeReply(_)
            | Message::Removed(_)
            | Message::Stopping
            | Message::Tags(_)
            | Message::State(_) => true,
            Message::Hello(_)
            | Message::Bootstrapped(_)
            | Message::MembershipHint(_)
            | Message::NewerLog(_) => false,
        }
    }

    /// Returns whether the message needs the ordered channel. All others may be lost.
    pub fn is_ordered(&self) -> bool {
        self.append().is_some()
            || self.snapshot_data().is_some()
            || matches!(self, Message::Propose(_))
    }

    /// Returns the approximate length of the entries, commands or snapshot data, in bytes.
    pub fn client_bytes(&self) -> usize {
        match self {
            Message::Raft(RaftMessage::AppendEntries(append)) => {
                append.entries.iter().map(LogEntry::size_bytes).sum()
            }
            Message::Propose(propose) => propose.operations.iter().map(Bytes::len).sum(),
            _ => self.snapshot_data().map_or(0, |data| data.length() as usize),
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
    /// The commands.
    pub operations: Vec<Bytes>,
}

/// Notifies the recipient that it has lost acknowledged entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LogLost {
    pub term: Term,
    /// The last entry that the recipient had acknowledged.
    pub index: Index,
}

/// Verifies the recipient, and proves the identity of the sender. A node instance is verified when
/// it has returned a value that was generated for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Hello {
    /// The sender's name in the config file.
    pub name: String,
    /// A random challenge that the recipient has to return; 0 if there is none.
    pub challenge: u64,
    /// The challenge that the recipient sent before; 0 if there was none.
    pub answer: u64,
    pub is_uninitialized: bool,
    /// The index of the latest membership that the sender knows to be committed; 0 if there is
    /// none. An uninitialized node reports what it knows of the recipient's cluster.
    pub members: Index,
    /// The fingerprint of the voters in the sender's config file (`peers::fingerprint`).
    pub voters: u64,
    /// The last term in which the sender was elected since it started; 0 if there is none.
    pub led: Term,
    /// Whether the sender leads, and replaces the recipient because it has lost entries.
    pub confirms_lost_log: bool,
    pub versions: SupportedVersions,
    /// The sender's settings that have to fit those of the receiver.
    pub settings: Settings,
    /// The name of the cluster in the sender's config.
    pub cluster_name: Option<String>,
    /// The priority of the sender, unless it is the default.
    pub priority: Option<u8>,
    /// Whether the leader has to wait for the `Tags` of the sender before it reports it as up.
    pub has_tags: bool,
    /// The address of a sender that the recipient may not know (`joins`).
    pub address: Option<NodeAddress>,
    /// Whether the sender asks to become a learner.
    pub wants_join: bool,
    /// Whether the sender is a worker that has joined, and asks to become a learner again if the
    /// leader has removed it by itself.
    pub wants_return: bool,
    /// Why the recipient cannot join.
    pub refusal: Option<JoinRefusal>,
    /// The type of the sender's state machine (`machines`). It has at most `MAX_KIND_BYTES`.
    pub machine_kind: Option<String>,
    /// If the sender leads, the name of its voter at the recipient's address (`splits`).
    pub led_voter: Option<String>,
}

/// Maximum length of `Hello::machine_kind`. Each `Hello` must fit into the shortest datagram.
pub const MAX_KIND_BYTES: usize = 40;

/// The reason why a worker cannot join. A `Hello` contains its position in `ALL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum JoinRefusal {
    NotAccepted,
    OtherCluster,
    OldVersion,
    NameTaken,
    AddressTaken,
    Full,
}

impl JoinRefusal {
    pub const ALL: [JoinRefusal; 6] = [
        JoinRefusal::NotAccepted,
        JoinRefusal::OtherCluster,
        JoinRefusal::OldVersion,
        JoinRefusal::NameTaken,
        JoinRefusal::AddressTaken,
        JoinRefusal::Full,
    ];
}

impl fmt::Display for JoinRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            JoinRefusal::NotAccepted => r#"the config of the members lacks "accept_joins": true"#,
            JoinRefusal::OtherCluster => {
                "the config or the log of this node is for another cluster"
            }
            JoinRefusal::OldVersion => "the cluster needs a newer program or library",
            JoinRefusal::NameTaken => "another member has the name of this node",
            JoinRefusal::AddressTaken => "another member has the address of this node",
            JoinRefusal::Full => {
                return write!(
                    f,
                    "the cluster already has {MAX_MEMBERS} members, and no worker is down"
                );
            }
        })
    }
}

/// Notifies the recipient that it is no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RemovedNotice {
    /// The index of a committed entry whose membership does not contain the recipient.
    pub index: Index,
    /// The term of the last entry that the sender knows to be committed. No entry of an earlier
    /// term can add the recipient again.
    pub commit_term: Term,
}

/// The bootstrap record, which is the first entry in the log of each member. If the sender has
/// compacted this entry, the message contains the current membership instead.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Bootstrapped {
    /// Whether this is the bootstrap record.
    pub first: bool,
    /// The first members with their node ids, or the current ones.
    pub members: Membership,
}

/// The latest committed membership, for a node that does not have it in its log yet. The recipient
/// learns with which nodes to communicate, and which versions the cluster uses. Its own log decides
/// who may vote.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MembershipHint {
    /// The index of the entry that contains the membership.
    pub index: Index,
    /// The members, without the former ones.
    pub members: Membership,
}

/// The end of a log, and its members.
///
/// It is sent as a message while there is no leader. If the log is newer than that of the
/// recipient, the recipient learns with which nodes to communicate, and whether enough voters are
/// left to elect a leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LogSummary {
    /// The last entry.
    pub last_term: Term,
    pub last_index: Index,
    /// The index of the entry with the latest membership in this log. It may be uncommitted.
    pub members_index: Index,
    /// These members, without the former ones.
    pub members: Membership,
}

impl LogSummary {
    /// Returns whether this log is newer than one with this last entry (Raft §5.4.1).
    pub fn is_newer_than(&self, (last_term, last_index): (Term, Index)) -> bool {
        (self.last_term, self.last_index) > (last_term, last_index)
    }
}

/// A change that a client requests, forwarded to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConfChangeRequest {
    /// The number of the request, which is unique for this boot of the sender.
    pub id: u64,
    /// The permit to carry out the change. `None` requests one (`permits`).
    pub permit: Option<Permit>,
    pub change: ConfChange,
}

/// The permission of a leader to carry out one request once (`permits`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Permit {
    /// The term of the leader that issued it.
    pub term: Term,
    /// Its number, which is unique for this leader.
    pub number: u64,
    /// The last index in the leader's log when the permit was issued. The change has a higher
    /// index.
    pub last_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConfChangeReply {
    /// The number of the request.
    pub id: u64,
    /// The permit in the request.
    pub permit: Option<Permit>,
    pub outcome: ConfChangeOutcome,
}

/// The result of a requested change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ConfChangeOutcome {
    /// The change is committed.
    Done {
        /// The index of the current membership.
        index: Index,
        /// The term of the leader that replies.
        term: Term,
        /// The members, without the former ones.
        members: Membership,
    },
    /// The request was refused, and nothing has changed.
    Refused(ConfChangeError),
    /// The request was not carried out. It can be sent again with this permit. If it already had a
    /// permit, that one is invalid.
    Permitted(Permit),
    /// It is unknown whether the request was carried out. Only a leadership transfer may still be
    /// carried out later.
    Unknown,
}

/// The reason why a change was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConfChangeError {
    /// A member already has this name, or the node id of the new node.
    AlreadyMember,
    /// No member has this name.
    UnknownName,
    AnotherChange,
    /// No voter would be left.
    NoVoterLeft,
    /// The remaining voters that can be reached and are up to date would not be a majority.
    NoMajorityLeft,
    /// The new node does not answer at its address.
    Unreachable,
    /// The new node belongs to another cluster.
    Foreign,
    /// The new node does not support the versions of the cluster.
    OldVersion,
    /// The maximum number of voters or members is reached.
    TooMany,
    /// Another member has this address.
    AddressTaken,
    /// Only a voter can become the leader.
    NotAVoter,
    /// The member could not be asked in time to take over, and the leader continues.
    NotTakenOver,
    /// The leader has a state machine, and the future voter or leader has none.
    NoMachine,
    /// The leader has its log on disk, and the future voter has it in memory.
    Volatile,
}
