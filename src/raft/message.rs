//! The messages of the Raft algorithm. Each message has one recipient.
//!
//! The rounds and request ids in messages are unique only for one boot of the node that generated
//! them, and the sequence numbers of a leader (`seq`) only for one term. Except in a `PreVote`,
//! `term` is the current term of the sender.

use crate::types::ids::{Index, Term};
use crate::types::snapshot::SnapshotMeta;
use crate::types::snapshot_data::SnapshotData;

use super::entries::Entries;

/// A message. If the Raft paper has a name for a message, this name is used.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RaftMessage {
    /// Asks whether the recipient would vote for the sender (thesis §9.6).
    PreVote(PreVote),
    /// The reply to `PreVote`. It does not change the state of the node that sends it.
    PreVoteReply(PreVoteReply),
    /// Requests a vote (Raft §5.2).
    RequestVote(RequestVote),
    /// The reply to `RequestVote`, sent when the vote is durable.
    RequestVoteReply(RequestVoteReply),
    /// Entries that continue the log after a known entry (Raft §5.3).
    AppendEntries(AppendEntries),
    AppendEntriesReply(AppendEntriesReply),
    /// Shows that the leader is alive. Contains no entries.
    Heartbeat(Heartbeat),
    HeartbeatReply(HeartbeatReply),
    /// A new commit index. It has no reply.
    CommitNotice(CommitNotice),
    /// Requests an index for a linearizable read (thesis §6.4).
    ReadIndex(ReadIndex),
    ReadIndexReply(ReadIndexReply),
    /// A chunk of a snapshot, for a follower that needs compacted entries (Raft §7).
    InstallSnapshot(InstallSnapshot),
    InstallSnapshotReply(InstallSnapshotReply),
    /// Asks the recipient to start an election immediately: a leadership transfer (thesis §3.10).
    TimeoutNow(TimeoutNow),
}

impl RaftMessage {
    /// Returns the term in the message, if it contains one.
    pub fn term(&self) -> Option<Term> {
        match self {
            RaftMessage::PreVote(m) => Some(m.term),
            RaftMessage::PreVoteReply(m) => Some(m.term),
            RaftMessage::RequestVote(m) => Some(m.term),
            RaftMessage::RequestVoteReply(m) => Some(m.term),
            RaftMessage::AppendEntries(m) => Some(m.term),
            RaftMessage::AppendEntriesReply(m) => Some(m.term),
            RaftMessage::Heartbeat(m) => Some(m.term),
            RaftMessage::HeartbeatReply(m) => Some(m.term),
            RaftMessage::CommitNotice(m) => Some(m.term),
            RaftMessage::InstallSnapshot(m) => Some(m.term),
            RaftMessage::InstallSnapshotReply(m) => Some(m.term),
            RaftMessage::TimeoutNow(m) => Some(m.term),
            RaftMessage::ReadIndex(_) | RaftMessage::ReadIndexReply(_) => None,
        }
    }
}

/// Asks whether an election could be won. It does not change any term.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PreVote {
    /// Identifies the round of pre-votes, so that late replies can be ignored.
    pub round: u64,
    /// The term in which the sender would become a candidate.
    pub term: Term,
    /// The index of the last entry in the sender's log.
    pub last_log_index: Index,
    pub last_log_term: Term,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PreVoteReply {
    /// The round of pre-votes.
    pub round: u64,
    pub term: Term,
    /// Whether the sender would vote for the candidate.
    pub granted: bool,
}

/// Requests a vote (Raft Figure 2).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RequestVote {
    pub term: Term,
    /// The index of the last entry in the candidate's log.
    pub last_log_index: Index,
    pub last_log_term: Term,
    /// Whether the previous leader asked the candidate to take over. Voters then grant the vote
    /// although they have recently heard from that leader (thesis §4.2.3).
    pub leadership_transfer: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RequestVoteReply {
    pub term: Term,
    pub granted: bool,
}

/// Entries that continue the log after `prev_log_index` (Raft Figure 2).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AppendEntries {
    pub term: Term,
    /// The number of this message. It increases with each message that the leader sends in its
    /// term.
    pub seq: u64,
    /// The index of the entry before the new ones.
    pub prev_log_index: Index,
    pub prev_log_term: Term,
    pub leader_commit: Index,
    /// The new entries. Empty if the leader only checks whether the logs agree.
    pub entries: Entries,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AppendEntriesReply {
    pub term: Term,
    /// For `Matched`, the highest `seq` of the appends and snapshot chunks that the sender has
    /// accepted. For `Mismatch`, the `seq` of the rejected append. For `Stale`, 0.
    pub seq: u64,
    pub outcome: AppendOutcome,
}

/// The result of an `AppendEntries`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AppendOutcome {
    /// The log matches the leader's log up to this index, and is durable.
    Matched {
        /// The last entry that is both durable and verified.
        index: Index,
    },
    /// The previous entry is missing. The two logs agree at most up to `hint_index`. The hint skips
    /// a whole term at once (Raft §5.3).
    Mismatch {
        /// The index of the missing entry.
        prev_log_index: Index,
        /// The last index before it whose term is not above the term of the missing entry.
        hint_index: Index,
        /// The term at `hint_index`.
        hint_term: Term,
    },
    /// The append was from an old term. The reply contains the current one.
    Stale,
}

/// Shows that the leader is alive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Heartbeat {
    pub term: Term,
    /// The number of this message. It increases with each message that the leader sends in its
    /// term.
    pub seq: u64,
    /// The leader's commit index. The recipient commits only entries that it has verified.
    pub leader_commit: Index,
    /// Time since the leader had contact with a majority and with the recipient, in microseconds.
    pub quorum_age_us: u64,
    /// Only the caller of the algorithm sets and reads this field.
    pub confirmation: Option<Confirmation>,
}

/// States that the recipient of a heartbeat is still up (`cluster::standing`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Confirmation {
    /// The fencing token of the recipient. It is never 0.
    pub token: Index,
    /// The last heartbeat that the recipient has answered.
    pub seq: u64,
    /// Time from the leader's last contact with a majority to this answer, in microseconds.
    pub lag_us: u64,
    /// The silence after which the leader marks a member down, in microseconds, or 0.
    pub timeout_us: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct HeartbeatReply {
    pub term: Term,
    /// The `seq` of the heartbeat; 0 if it was from an old term.
    pub seq: u64,
    /// The last entry that is both durable and verified; 0 until the sender's term is durable.
    pub matched: Index,
    /// The last verified entry, durable or not. Entries after it that had left the transport
    /// before the heartbeat are lost.
    pub verified: Index,
    /// Whether the node currently rejects entries, because its state machine is too far behind.
    pub full: bool,
    /// Whether its state machine has returned no result for a long time. Only the caller of the
    /// algorithm sets and reads this field.
    pub stalled: bool,
}

/// A new commit index.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CommitNotice {
    pub term: Term,
    /// The leader's commit index. The recipient commits only entries that it has verified.
    pub leader_commit: Index,
}

/// Requests an index for a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadIndex {
    /// The number of the request, which is unique for this boot of the sender.
    pub id: u64,
}

/// The reply to `ReadIndex`, sent after a majority has confirmed the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadIndexReply {
    /// The number of the request.
    pub id: u64,
    /// The node can serve the read after it has applied this entry.
    pub index: Index,
}

/// A chunk of a snapshot. It states where it belongs, so that a transfer can be resumed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InstallSnapshot {
    pub term: Term,
    /// The number of this message. It increases with each message that the leader sends in its
    /// term.
    pub seq: u64,
    pub id: SnapshotMeta,
    /// The offset of the chunk in the snapshot, in bytes.
    pub offset: u64,
    pub data: SnapshotData,
}

/// The reply to a chunk. The complete snapshot is acknowledged like entries when it is durable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InstallSnapshotReply {
    pub term: Term,
    /// The `seq` of the answered message; 0 if it was from an old term.
    pub seq: u64,
    pub id: SnapshotMeta,
    /// The number of bytes from the start of the snapshot that were received without a gap.
    pub received: u64,
}

/// Asks a follower to take over the leadership.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TimeoutNow {
    pub term: Term,
}
