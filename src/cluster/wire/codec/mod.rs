//! Encodes messages as a kind byte and a body.
//!
//! In the table, `n` is a varint (`encoding::reader`). A digit is the length of a field in bytes.
//! Numbers are little endian. Counters are varints. Random numbers have a fixed length of 8 bytes,
//! because a varint would take 10.
//!
//! ```text
//!    1  Hello               see `hello`
//!    2  Bootstrapped        1 first, membership
//!    3  PreVote             n round, n term, n last_log_index, n last_log_term
//!    4  PreVoteReply        n round, n term, 1 granted
//!    5  RequestVote         n term, n last_log_index, n last_log_term,
//!                           1 leadership_transfer
//!    6  RequestVoteReply    n term, 1 granted
//!    7  AppendEntries       n term, n seq, n prev_log_index, n prev_log_term,
//!                           n leader_commit, n count, then each entry
//!    8  AppendEntriesReply  n term, n seq, 1 outcome:
//!                             0  Matched    n index
//!                             1  Mismatch   n prev_log_index, n hint_index, n hint_term
//!                             2  Stale
//!    9  Heartbeat           n term, n seq, n leader_commit, n quorum_age_us, n token or 0;
//!                          with a token: n seq, n lag_us, n timeout_us; from feature level 4 on
//!   10  HeartbeatReply      n term, n seq, n matched, n verified, 1 full, 1 stalled
//!   11  CommitNotice        n term, n leader_commit
//!   12  ReadIndex           n id
//!   13  ReadIndexReply      n id, n index
//!   14  Propose             1 retry, n count, then each operation: n length, bytes
//!   15  InstallSnapshot     n term, n seq, snapshot, n offset, n length, bytes
//!   16  InstallSnapshotReply  n term, n seq, snapshot, n received
//!   17  TimeoutNow          n term
//!   18  Removed             n index, n commit term
//!   19  ConfChange          n id, 1 has permit, permit if there is one, 1 kind:
//!                             0  Add        1 voter, name, address
//!                             1  Remove     name
//!                             2  Transfer   name
//!   20  ConfChangeReply     n id, 1 has permit, permit if there is one, 1 outcome:
//!                             0  Done       n index, n term, membership
//!                             1  Refused    1 reason, as its number in `REFUSAL_REASONS`
//!                             2  Permitted  permit
//!                             3  Unknown
//!   21  MembershipHint      n index, membership
//!   22  LogLost             n term, n index
//!   23  NewerLog            n last term, n last index, n members index, membership
//!   24  Stopping
//!   25, 26                  used by earlier releases
//!   27  Tags                tags
//!   28  State               see `state_message`; only for nodes with `REPAIR_LEVEL`
//!
//!   snapshot     n index, n term, n length, 4 checksum
//!   permit       n term, n number, n last index
//! ```
//!
//! `encoding::entry` describes the format of entries and members. An entry of the leader's own term
//! takes only two bytes more than a short payload: a head and a length.
//!
//! The decoder checks only the format, including names and the order of members. Terms and indexes
//! can have any value, and the protocol checks them. Decoded operations are slices of the message
//! or of one copy of it, so all operations of a message share one allocation.

mod hello;

use bytes::Bytes;

use crate::raft::message::{
    AppendEntries, AppendEntriesReply, AppendOutcome, CommitNotice, Confirmation, Heartbeat,
    HeartbeatReply, InstallSnapshot, InstallSnapshotReply, PreVote, PreVoteReply, RaftMessage,
    ReadIndex, ReadIndexReply, RequestVote, RequestVoteReply, TimeoutNow,
};
use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::{
    MAX_RESERVED_COUNT, put_address, put_entries, put_membership, put_name, put_tags, take_address,
    take_entries, take_membership, take_name, take_operation, take_tags, take_term,
};
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};
use crate::types::encoding::snapshot::{put_snapshot_meta, take_snapshot_meta};
use crate::types::ids::Index;
use crate::types::membership::ConfChange;
use crate::types::membership::versions::is_supported;

use super::message::{
    Bootstrapped, ConfChangeError, ConfChangeOutcome, ConfChangeReply, ConfChangeRequest, LogLost,
    LogSummary, MembershipHint, Message, Permit, Propose, RemovedNotice,
};
use super::state_message::{put_state_message, take_state_message};

/// Maximum number of entries or operations in a message. No datagram has room for more. The limit
/// bounds the memory for a long message of empty entries, which take 1 byte each in the message and
/// 40 bytes in memory.
pub const MAX_ENTRIES: usize = 65_536;

pub const KIND_HELLO: u8 = 1;
const KIND_BOOTSTRAPPED: u8 = 2;
const KIND_PRE_VOTE: u8 = 3;
const KIND_PRE_VOTE_REPLY: u8 = 4;
const KIND_REQUEST_VOTE: u8 = 5;
const KIND_REQUEST_VOTE_REPLY: u8 = 6;
const KIND_APPEND_ENTRIES: u8 = 7;
const KIND_APPEND_ENTRIES_REPLY: u8 = 8;
const KIND_HEARTBEAT: u8 = 9;
const KIND_HEARTBEAT_REPLY: u8 = 10;
const KIND_COMMIT_NOTICE: u8 = 11;
const KIND_READ_INDEX: u8 = 12;
const KIND_READ_INDEX_REPLY: u8 = 13;
const KIND_PROPOSE: u8 = 14;
const KIND_INSTALL_SNAPSHOT: u8 = 15;
const KIND_INSTALL_SNAPSHOT_REPLY: u8 = 16;
const KIND_TIMEOUT_NOW: u8 = 17;
const KIND_REMOVED: u8 = 18;
const KIND_CONF_CHANGE: u8 = 19;
const KIND_CONF_CHANGE_REPLY: u8 = 20;
const KIND_MEMBERSHIP_HINT: u8 = 21;
const KIND_LOG_LOST: u8 = 22;
const KIND_NEWER_LOG: u8 = 23;
const KIND_STOPPING: u8 = 24;
const KIND_TAGS: u8 = 27;
const KIND_STATE: u8 = 28;

const CHANGE_ADD: u8 = 0;
const CHANGE_REMOVE: u8 = 1;
const CHANGE_TRANSFER: u8 = 2;

const CHANGE_DONE: u8 = 0;
const CHANGE_REFUSED: u8 = 1;
const CHANGE_PERMITTED: u8 = 2;
const CHANGE_UNKNOWN: u8 = 3;

/// A `ConfChangeOutcome::Refused` is encoded as the number of its reason. Earlier releases have used 10.
const REFUSAL_REASONS: [(u8, ConfChangeError); 14] = [
    (0, ConfChangeError::AlreadyMember),
    (1, ConfChangeError::UnknownName),
    (2, ConfChangeError::AnotherChange),
    (3, ConfChangeError::NoVoterLeft),
    (4, ConfChangeError::NoMajorityLeft),
    (5, ConfChangeError::Unreachable),
    (6, ConfChangeError::Foreign),
    (7, ConfChangeError::TooMany),
    (8, ConfChangeError::AddressTaken),
    (9, ConfChangeError::NotAVoter),
    (11, ConfChangeError::NotTakenOver),
    (12, ConfChangeError::OldVersion),
    (13, ConfChangeError::NoMachine),
    (14, ConfChangeError::Volatile),
];

const OUTCOME_MATCHED: u8 = 0;
const OUTCOME_MISMATCH: u8 = 1;
const OUTCOME_STALE: u8 = 2;

/// Appends the kind byte and the body of a message. Panics if the message violates a limit that the
/// decoder enforces: a name is too long, there are too many items, or members are not sorted. Also
/// panics if the data of a snapshot chunk is not in memory.
pub fn encode_message(message: &Message, out: &mut Vec<u8>) {
    match message {
        Message::Raft(message) => put_raft_message(message, out),
        Message::Propose(propose) => put_propose(propose, out),
        Message::LogLost(notice) => {
            put_numbers(KIND_LOG_LOST, [notice.term.0, notice.index.0], out)
        }
        Message::Hello(hello) => {
            out.push(KIND_HELLO);
            hello::put_hello(hello, out);
        }
        Message::Bootstrapped(record) => {
            out.extend_from_slice(&[KIND_BOOTSTRAPPED, u8::from(record.first)]);
            put_membership(&record.members, out);
        }
        Message::Removed(notice) => {
            put_numbers(KIND_REMOVED, [notice.index.0, notice.commit_term.0], out)
        }
        Message::Stopping => out.push(KIND_STOPPING),
        Message::Tags(tags) => {
            out.push(KIND_TAGS);
            put_tags(tags, out);
        }
        Message::State(message) => {
            out.push(KIND_STATE);
            put_state_message(message, out);
        }
        Message::MembershipHint(hint) => {
            put_numbers(KIND_MEMBERSHIP_HINT, [hint.index.0], out);
            put_membership(&hint.members, out);
        }
        Message::NewerLog(log) => {
            let numbers = [log.last_term.0, log.last_index.0, log.members_index.0];
            put_numbers(KIND_NEWER_LOG, numbers, out);
            put_membership(&log.members, out);
        }
        Message::ConfChange(change) => {
            put_numbers(KIND_CONF_CHANGE, [change.id], out);
            put_optional_permit(change.permit, out);
            put_conf_change(&change.change, out);
        }
        Message::ConfChangeReply(reply) => {
            put_numbers(KIND_CONF_CHANGE_REPLY, [reply.id], out);
            put_optional_permit(reply.permit, out);
            put_change_outcome(&reply.outcome, out);
        }
    }
}

fn put_raft_message(message: &RaftMessage, out: &mut Vec<u8>) {
    match message {
        RaftMessage::PreVote(request) => put_numbers(
            KIND_PRE_VOTE,
            [request.round, request.term.0, request.last_log_index.0, request.last_log_term.0],
            out,
        ),
        RaftMessage::PreVoteReply(reply) => {
            put_numbers(KIND_PRE_VOTE_REPLY, [reply.round, reply.term.0], out);
            out.push(u8::from(reply.granted));
        }
        RaftMessage::RequestVote(request) => {
            let numbers = [request.term.0, request.last_log_index.0, request.last_log_term.0];
            put_numbers(KIND_REQUEST_VOTE, numbers, out);
            out.push(u8::from(request.leadership_transfer));
        }
        RaftMessage::RequestVoteReply(reply) => {
            put_numbers(KIND_REQUEST_VOTE_REPLY, [reply.term.0], out);
            out.push(u8::from(reply.granted));
        }
        RaftMessage::AppendEntries(append) => put_append_entries(append, out),
        RaftMessage::AppendEntriesReply(reply) => put_append_entries_reply(reply, out),
        RaftMessage::Heartbeat(heartbeat) => {
            let Heartbeat { term, seq, leader_commit, quorum_age_us, confirmation } = *heartbeat;
            let token = confirmation.map_or(0, |it| it.token.0);
            put_numbers(KIND_HEARTBEAT, [term.0, seq, leader_commit.0, quorum_age_us, token], out);
            confirmation
                .iter()
                .flat_map(|it| [it.seq, it.lag_us, it.timeout_us])
                .for_each(|it| put_varint(out, it));
        }
        RaftMessage::HeartbeatReply(reply) => {
            let numbers = [reply.term.0, reply.seq, reply.matched.0, reply.verified.0];
            put_numbers(KIND_HEARTBEAT_REPLY, numbers, out);
            out.extend([reply.full, reply.stalled].map(u8::from));
        }
        RaftMessage::CommitNotice(commit) => {
            put_numbers(KIND_COMMIT_NOTICE, [commit.term.0, commit.leader_commit.0], out);
        }
        RaftMessage::ReadIndex(request) => put_numbers(KIND_READ_INDEX, [request.id], out),
        RaftMessage::ReadIndexReply(reply) => {
            put_numbers(KIND_READ_INDEX_REPLY, [reply.id, reply.index.0], out);
        }
        RaftMessage::InstallSnapshot(chunk) => put_chunk(chunk, out),
        RaftMessage::InstallSnapshotReply(reply) => {
            put_numbers(KIND_INSTALL_SNAPSHOT_REPLY, [reply.term.0, reply.seq], out);
            put_snapshot_meta(&reply.id, out);
            put_varint(out, reply.received);
        }
        RaftMessage::TimeoutNow(request) => put_numbers(KIND_TIMEOUT_NOW, [request.term.0], out),
    }
}

/// Checks that this build can decode a message that has this protocol version. A `Hello` is the same
/// in all versions, so that any two nodes can find out which ones they have in common.
pub fn check_version(message: &[u8], version: u8) -> Result<(), DecodeError> {
    let is_known = is_supported(version) || message.first() == Some(&KIND_HELLO);
    is_known.then_some(()).ok_or(DecodeError::Version)
}

/// Decodes a message from a buffer that will be reused. Client data is copied, once per message.
/// Messages without client data, names or members are decoded without an allocation.
pub fn decode_message(part: &[u8]) -> Result<Message, DecodeError> {
    decode(Reader::over(part))
}

/// Decodes a message that was reassembled from fragments. Its client data shares the memory of
/// `message`.
pub fn decode_shared(message: &Bytes) -> Result<Message, DecodeError> {
    decode(Reader::shared(message))
}

fn decode(mut cursor: Reader<'_>) -> Result<Message, DecodeError> {
    let from = &mut cursor;
    let message = match from.u8()? {
        KIND_PROPOSE => Message::Propose(take_propose(from)?),
        KIND_LOG_LOST => {
            Message::LogLost(LogLost { term: take_term(from)?, index: take_index(from)? })
        }
        KIND_HELLO => Message::Hello(hello::take_hello(from)?),
        KIND_BOOTSTRAPPED => Message::Bootstrapped(Bootstrapped {
            first: from.flag()?,
            members: take_membership(from)?,
        }),
        KIND_MEMBERSHIP_HINT => Message::MembershipHint(MembershipHint {
            index: take_index(from)?,
            members: take_membership(from)?,
        }),
        KIND_NEWER_LOG => Message::NewerLog(LogSummary {
            last_term: take_term(from)?,
            last_index: take_index(from)?,
            members_index: take_index(from)?,
            members: take_membership(from)?,
        }),
        KIND_REMOVED => Message::Removed(RemovedNotice {
            index: take_index(from)?,
            commit_term: take_term(from)?,
        }),
        KIND_STOPPING => Message::Stopping,
        KIND_TAGS => Message::Tags(take_tags(from)?),
        KIND_STATE => Message::State(take_state_message(from)?),
        KIND_CONF_CHANGE => Message::ConfChange(ConfChangeRequest {
            id: from.varint()?,
            permit: take_optional_permit(from)?,
            change: take_conf_change(from)?,
        }),
        KIND_CONF_CHANGE_REPLY => Message::ConfChangeReply(ConfChangeReply {
            id: from.varint()?,
            permit: take_optional_permit(from)?,
            outcome: take_change_outcome(from)?,
        }),
        kind => Message::Raft(take_raft_message(kind, from)?),
    };
    cursor.finish()?;
    Ok(message)
}

fn take_raft_message(kind: u8, from: &mut Reader<'_>) -> Result<RaftMessage, DecodeError> {
    Ok(match kind {
        KIND_PRE_VOTE => RaftMessage::PreVote(PreVote {
            round: from.varint()?,
            term: take_term(from)?,
            last_log_index: take_index(from)?,
            last_log_term: take_term(from)?,
        }),
        KIND_PRE_VOTE_REPLY => RaftMessage::PreVoteReply(PreVoteReply {
            round: from.varint()?,
            term: take_term(from)?,
            granted: from.flag()?,
        }),
        KIND_REQUEST_VOTE => RaftMessage::RequestVote(RequestVote {
            term: take_term(from)?,
            last_log_index: take_index(from)?,
            last_log_term: take_term(from)?,
            leadership_transfer: from.flag()?,
        }),
        KIND_REQUEST_VOTE_REPLY => RaftMessage::RequestVoteReply(RequestVoteReply {
            term: take_term(from)?,
            granted: from.flag()?,
        }),
        KIND_APPEND_ENTRIES => RaftMessage::AppendEntries(take_append_entries(from)?),
        KIND_APPEND_ENTRIES_REPLY => RaftMessage::AppendEntriesReply(AppendEntriesReply {
            term: take_term(from)?,
            seq: from.varint()?,
            outcome: take_outcome(from)?,
        }),
        KIND_HEARTBEAT => RaftMessage::Heartbeat(Heartbeat {
            term: take_term(from)?,
            seq: from.varint()?,
            leader_commit: take_index(from)?,
            quorum_age_us: from.varint()?,
            confirmation: match take_index(from)? {
                Index(0) => None,
                token => Some(Confirmation {
                    token,
                    seq: from.varint()?,
                    lag_us: from.varint()?,
                    timeout_us: from.varint()?,
                }),
            },
        }),
        KIND_HEARTBEAT_REPLY => RaftMessage::HeartbeatReply(HeartbeatReply {
            term: take_term(from)?,
            seq: from.varint()?,
            matched: take_index(from)?,
            verified: take_index(from)?,
            full: from.flag()?,
            stalled: from.flag()?,
        }),
        KIND_COMMIT_NOTICE => RaftMessage::CommitNotice(CommitNotice {
            term: take_term(from)?,
            leader_commit: take_index(from)?,
        }),
        KIND_READ_INDEX => RaftMessage::ReadIndex(ReadIndex { id: from.varint()? }),
        KIND_READ_INDEX_REPLY => RaftMessage::ReadIndexReply(ReadIndexReply {
            id: from.varint()?,
            index: take_index(from)?,
        }),
        KIND_INSTALL_SNAPSHOT => RaftMessage::InstallSnapshot(take_chunk(from)?),
        KIND_INSTALL_SNAPSHOT_REPLY => RaftMessage::InstallSnapshotReply(InstallSnapshotReply {
            term: take_term(from)?,
            seq: from.varint()?,
            id: take_snapshot_meta(from)?,
            received: from.varint()?,
        }),
        KIND_TIMEOUT_NOW => RaftMessage::TimeoutNow(TimeoutNow { term: take_term(from)? }),
        _ => return Err(DecodeError::Kind),
    })
}

fn take_index(from: &mut Reader<'_>) -> Result<Index, DecodeError> {
    from.varint().map(Index)
}

/// Appends the kind byte and the numbers as varints.
fn put_numbers<const COUNT: usize>(kind: u8, numbers: [u64; COUNT], out: &mut Vec<u8>) {
    out.push(kind);
    for number in numbers {
        put_varint(out, number);
    }
}

fn put_append_entries(append: &AppendEntries, out: &mut Vec<u8>) {
    put_append_head(append, out);
    put_entries(&append.entries, append.term, out);
}

/// Appends the kind byte and all fields of an append before its entries.
pub fn put_append_head(append: &AppendEntries, out: &mut Vec<u8>) {
    let count = append.entries.len();
    assert!(count <= MAX_ENTRIES, "{count} entries in a message, but the limit is {MAX_ENTRIES}");
    let numbers = [
        append.term.0,
        append.seq,
        append.prev_log_index.0,
        append.prev_log_term.0,
        append.leader_commit.0,
        count as u64,
    ];
    put_numbers(KIND_APPEND_ENTRIES, numbers, out);
}

fn take_append_entries(from: &mut Reader<'_>) -> Result<AppendEntries, DecodeError> {
    let term = take_term(from)?;
    Ok(AppendEntries {
        term,
        seq: from.varint()?,
        prev_log_index: take_index(from)?,
        prev_log_term: take_term(from)?,
        leader_commit: take_index(from)?,
        entries: take_entries(from, MAX_ENTRIES, term)?.into(),
    })
}

fn put_append_entries_reply(reply: &AppendEntriesReply, out: &mut Vec<u8>) {
    put_numbers(KIND_APPEND_ENTRIES_REPLY, [reply.term.0, reply.seq], out);
    match &reply.outcome {
        AppendOutcome::Matched { index } => put_numbers(OUTCOME_MATCHED, [index.0], out),
        AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term } => {
            put_numbers(OUTCOME_MISMATCH, [prev_log_index.0, hint_index.0, hint_term.0], out);
        }
        AppendOutcome::Stale => out.push(OUTCOME_STALE),
    }
}

fn take_outcome(from: &mut Reader<'_>) -> Result<AppendOutcome, DecodeError> {
    match from.u8()? {
        OUTCOME_MATCHED => Ok(AppendOutcome::Matched { index: take_index(from)? }),
        OUTCOME_MISMATCH => Ok(AppendOutcome::Mismatch {
            prev_log_index: take_index(from)?,
            hint_index: take_index(from)?,
            hint_term: take_term(from)?,
        }),
        OUTCOME_STALE => Ok(AppendOutcome::Stale),
        _ => Err(DecodeError::Malformed),
    }
}

fn put_conf_change(conf_change: &ConfChange, out: &mut Vec<u8>) {
    match conf_change {
        ConfChange::Add { name, address, voter } => {
            out.extend_from_slice(&[CHANGE_ADD, u8::from(*voter)]);
            put_name(name, out);
            put_address(address, out);
        }
        ConfChange::Remove { name } => {
            out.push(CHANGE_REMOVE);
            put_name(name, out);
        }
        ConfChange::Transfer { to } => {
            out.push(CHANGE_TRANSFER);
            put_name(to, out);
        }
    }
}

fn take_conf_change(from: &mut Reader<'_>) -> Result<ConfChange, DecodeError> {
    Ok(match from.u8()? {
        CHANGE_ADD => {
            let voter = from.flag()?;
            let name = take_name(from)?.to_string();
            ConfChange::Add { name, address: take_address(from)?, voter }
        }
        CHANGE_REMOVE => ConfChange::Remove { name: take_name(from)?.to_string() },
        CHANGE_TRANSFER => ConfChange::Transfer { to: take_name(from)?.to_string() },
        _ => return Err(DecodeError::Malformed),
    })
}

fn put_optional_permit(permit: Option<Permit>, out: &mut Vec<u8>) {
    out.push(u8::from(permit.is_some()));
    if let Some(permit) = permit {
        put_permit(permit, out);
    }
}

fn take_optional_permit(from: &mut Reader<'_>) -> Result<Option<Permit>, DecodeError> {
    if from.flag()? { take_permit(from).map(Some) } else { Ok(None) }
}

fn put_permit(permit: Permit, out: &mut Vec<u8>) {
    let Permit { term, number, last_index } = permit;
    [term.0, number, last_index.0].into_iter().for_each(|number| put_varint(out, number));
}

fn take_permit(from: &mut Reader<'_>) -> Result<Permit, DecodeError> {
    Ok(Permit { term: take_term(from)?, number: from.varint()?, last_index: take_index(from)? })
}

fn put_change_outcome(outcome: &ConfChangeOutcome, out: &mut Vec<u8>) {
    match outcome {
        ConfChangeOutcome::Done { index, term, members } => {
            put_numbers(CHANGE_DONE, [index.0, term.0], out);
            put_membership(members, out);
        }
        ConfChangeOutcome::Refused(error) => {
            let row = REFUSAL_REASONS.iter().find(|(_, reason)| reason == error);
            let (number, _) = row.expect("the list contains every reason");
            out.extend_from_slice(&[CHANGE_REFUSED, *number]);
        }
        ConfChangeOutcome::Permitted(permit) => {
            out.push(CHANGE_PERMITTED);
            put_permit(*permit, out);
        }
        ConfChangeOutcome::Unknown => out.push(CHANGE_UNKNOWN),
    }
}

fn take_change_outcome(from: &mut Reader<'_>) -> Result<ConfChangeOutcome, DecodeError> {
    match from.u8()? {
        CHANGE_DONE => Ok(ConfChangeOutcome::Done {
            index: take_index(from)?,
            term: take_term(from)?,
            members: take_membership(from)?,
        }),
        CHANGE_REFUSED => {
            let number = from.u8()?;
            let row = REFUSAL_REASONS.iter().find(|(other, _)| *other == number);
            let (_, error) = row.ok_or(DecodeError::Malformed)?;
            Ok(ConfChangeOutcome::Refused(*error))
        }
        CHANGE_PERMITTED => take_permit(from).map(ConfChangeOutcome::Permitted),
        CHANGE_UNKNOWN => Ok(ConfChangeOutcome::Unknown),
        _ => Err(DecodeError::Malformed),
    }
}

fn put_propose(propose: &Propose, out: &mut Vec<u8>) {
    let count = propose.operations.len();
    assert!(
        count <= MAX_ENTRIES,
        "{count} operations in a message, but the limit is {MAX_ENTRIES}"
    );
    out.extend_from_slice(&[KIND_PROPOSE, u8::from(propose.retry)]);
    put_varint(out, count as u64);
    for operation in &propose.operations {
        put_bytes(operation, out);
    }
}

fn take_propose(from: &mut Reader<'_>) -> Result<Propose, DecodeError> {
    let retry = from.flag()?;
    let count = from.count(MAX_ENTRIES)?;
    let mut operations = Vec::with_capacity(count.min(MAX_RESERVED_COUNT));
    for _ in 0..count {
        operations.push(take_operation(from)?);
    }
    Ok(Propose { retry, operations })
}

/// Appends an `InstallSnapshot` without the data at its end. Returns the data.
pub fn put_chunk_head<'a>(chunk: &'a InstallSnapshot, out: &mut Vec<u8>) -> &'a Bytes {
    out.push(KIND_INSTALL_SNAPSHOT);
    put_varint(out, chunk.term.0);
    put_varint(out, chunk.seq);
    put_snapshot_meta(&chunk.id, out);
    let data = chunk.data.in_memory().expect("the engine has read the chunk");
    put_varint(out, chunk.offset);
    put_varint(out, data.len() as u64);
    data
}

fn put_chunk(chunk: &InstallSnapshot, out: &mut Vec<u8>) {
    let data = put_chunk_head(chunk, out);
    out.extend_from_slice(data);
}

fn take_chunk(from: &mut Reader<'_>) -> Result<InstallSnapshot, DecodeError> {
    Ok(InstallSnapshot {
        term: take_term(from)?,
        seq: from.varint()?,
        id: take_snapshot_meta(from)?,
        offset: from.varint()?,
        data: take_operation(from)?.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use crate::cluster::wire::message::Hello;
    use crate::sim::fuzz::message_of;
    use crate::tests::size::by_size;
    use crate::types::encoding::entry::{ENTRY_HAS_TERM, MAX_HOST_BYTES, put_member};
    use crate::types::encoding::reader::varint_len;
    use crate::types::ids::{NodeId, Term};
    use crate::types::log_entry::{LogEntry, Payload};
    use crate::types::membership::{MAX_MEMBERS, Member, MemberRole};
    use crate::types::testing::entry_len;

    fn encoded(message: &Message) -> Vec<u8> {
        let mut out = Vec::new();
        encode_message(message, &mut out);
        out
    }

    fn append_of(entries: Vec<LogEntry>) -> AppendEntries {
        AppendEntries {
            term: Term(7),
            seq: 1,
            prev_log_index: Index(1),
            prev_log_term: Term(1),
            leader_commit: Index(1),
            entries: entries.into(),
        }
    }

    fn client_entry(term: u64, bytes: &'static [u8]) -> LogEntry {
        LogEntry { term: Term(term), payload: Payload::Client(Bytes::from_static(bytes)) }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_size(400, 4_000)))]

        /// The fuzz target `decoder` verifies that there is only one encoding of each message.
        #[test]
        fn messages_survive_a_round_trip(choices in vec(any::<u8>(), 0..400)) {
            let message = message_of(&choices);
            let bytes = encoded(&message);
            let length = bytes.len();
            prop_assert_eq!(decode_message(&bytes), Ok(message.clone()));
            prop_assert_eq!(decode_shared(&Bytes::from(bytes)), Ok(message.clone()));
            match message {
                Message::Raft(RaftMessage::AppendEntries(append)) => {
                    let entries: usize = append.entries.iter().map(entry_len).sum();
                    prop_assert!(length <= 1 + 6 * varint_len(u64::MAX) + entries);
                }
                Message::Propose(propose) => {
                    let operation_len = |operation: &Bytes| {
                        varint_len(operation.len() as u64) + operation.len()
                    };
                    let operations: usize = propose.operations.iter().map(operation_len).sum();
                    prop_assert_eq!(length, 3 + operations);
                }
                _ => {}
            }
        }
    }

    #[test]
    fn each_reason_for_a_refusal_survives_a_round_trip() {
        for (_, reason) in REFUSAL_REASONS {
            let outcome = ConfChangeOutcome::Refused(reason);
            let reply = Message::ConfChangeReply(ConfChangeReply { id: 1, permit: None, outcome });
            assert_eq!(decode_message(&encoded(&reply)), Ok(reply));
        }
    }

    #[test]
    fn entries_of_the_leaders_term_have_two_bytes_of_overhead() {
        let bare = encoded(&Message::Raft(RaftMessage::AppendEntries(append_of(vec![])))).len();
        let entries = vec![client_entry(7, b"abc"); 100];
        assert_eq!(
            encoded(&Message::Raft(RaftMessage::AppendEntries(append_of(entries)))).len(),
            bare + 100 * (2 + 3)
        );
        // Each change of term adds one byte: here before the first and before the 51st entry.
        let entries =
            [vec![client_entry(6, b"abc"); 50], vec![client_entry(7, b"abc"); 50]].concat();
        assert_eq!(
            encoded(&Message::Raft(RaftMessage::AppendEntries(append_of(entries)))).len(),
            bare + 100 * (2 + 3) + 2
        );
    }

    #[test]
    fn entries_share_the_bytes_of_their_message() {
        let append =
            Message::Raft(RaftMessage::AppendEntries(append_of(vec![
                client_entry(7, b"abcd");
                500
            ])));
        let whole = Bytes::from(encoded(&append));
        let range = whole.as_ptr_range();
        let Ok(Message::Raft(RaftMessage::AppendEntries(shared))) = decode_shared(&whole) else {
            panic!()
        };
        let Ok(Message::Raft(RaftMessage::AppendEntries(copied))) = decode_message(&whole) else {
            panic!()
        };
        let starts = |append: &AppendEntries| -> Vec<usize> {
            let start = |entry: &LogEntry| match &entry.payload {
                Payload::Client(bytes) => bytes.as_ptr() as usize,
                _ => panic!(),
            };
            append.entries.iter().map(start).collect()
        };
        assert!(starts(&shared).iter().all(|start| range.contains(&(*start as *const u8))));
        // The reused buffer is copied once, and no entry refers to the buffer itself.
        assert!(starts(&copied).iter().all(|start| !range.contains(&(*start as *const u8))));
        assert!(starts(&copied).windows(2).all(|pair| pair[1] - pair[0] == 6));
    }

    #[test]
    fn heartbeats_are_short() {
        let beat = Message::Raft(RaftMessage::Heartbeat(Heartbeat {
            term: Term(3),
            seq: 10_000,
            leader_commit: Index(1_000_000),
            quorum_age_us: 30_000,
            confirmation: None,
        }));
        assert_eq!(encoded(&beat).len(), 1 + 1 + 2 + 3 + 3 + 1);
    }

    /// Pitfall invalid-datagram: a count is accepted only if enough bytes follow.
    #[test]
    fn counts_beyond_the_limit_or_the_input_are_rejected() {
        let claim = |kind_and_fields: &[u8], count: u64, rest: usize| {
            let mut bytes = kind_and_fields.to_vec();
            put_varint(&mut bytes, count);
            bytes.resize(bytes.len() + rest, 0);
            decode_message(&bytes).unwrap_err()
        };
        let append: &[u8] = &[KIND_APPEND_ENTRIES, 1, 1, 1, 1, 1];
        assert_eq!(claim(append, u64::MAX, 100), DecodeError::TooMany);
        assert_eq!(claim(append, MAX_ENTRIES as u64 + 1, 100_000), DecodeError::TooMany);
        assert_eq!(claim(append, 101, 100), DecodeError::TooShort);
        assert_eq!(claim(&[KIND_PROPOSE, 0], u64::MAX, 100), DecodeError::TooMany);
        assert_eq!(claim(&[KIND_PROPOSE, 0], 101, 100), DecodeError::TooShort);
        let bootstrapped: &[u8] = &[KIND_BOOTSTRAPPED, 1, 1, 2, 3, 4, 5, 6, 7, 8, 1, 0];
        assert_eq!(claim(bootstrapped, MAX_MEMBERS as u64 + 1, 10_000), DecodeError::TooMany);
        assert_eq!(claim(bootstrapped, 101, 100), DecodeError::TooShort);
        // A snapshot chunk and an operation that are shorter than their length fields claim.
        assert_eq!(
            claim(&[KIND_INSTALL_SNAPSHOT, 1, 1, 1, 1, 1, 0, 0, 0, 0, 1], 101, 100),
            DecodeError::TooShort
        );
        assert_eq!(decode_message(&[KIND_PROPOSE, 0, 1, 9, 1]), Err(DecodeError::TooShort));
    }

    #[test]
    fn each_error_has_its_own_reason() {
        let refusal = |bytes: &[u8]| decode_message(bytes).unwrap_err();
        assert_eq!(refusal(&[]), DecodeError::TooShort);
        assert_eq!(refusal(&[0]), DecodeError::Kind);
        assert_eq!(refusal(&[KIND_STATE + 1]), DecodeError::Kind);
        assert_eq!(refusal(&[KIND_READ_INDEX, 0x80, 0]), DecodeError::Varint);
        assert_eq!(refusal(&[KIND_READ_INDEX, 1, 1]), DecodeError::Trailing);
        assert_eq!(refusal(&[KIND_REQUEST_VOTE_REPLY, 1, 2]), DecodeError::Malformed);
        assert_eq!(refusal(&[KIND_APPEND_ENTRIES_REPLY, 1, 1, 3]), DecodeError::Malformed);
        let entry =
            |bytes: &[u8]| refusal(&[&[KIND_APPEND_ENTRIES, 7, 1, 1, 1, 1, 1], bytes].concat());
        assert_eq!(entry(&[3]), DecodeError::TooShort);
        let liveness_entry = |head: u8, node_id: u8| [&[3, head, node_id][..], &[0; 15]].concat();
        assert_eq!(entry(&liveness_entry(0b1100, 1)), DecodeError::Malformed); // six relapses
        assert_eq!(entry(&liveness_entry(1, 0)), DecodeError::Malformed); // no node id
        assert_eq!(entry(&[10]), DecodeError::Malformed); // undefined kind
        assert_eq!(entry(&[16]), DecodeError::Malformed); // undefined bit
        assert_eq!(entry(&[ENTRY_HAS_TERM, 7]), DecodeError::Malformed); // redundant term
    }

    fn member_named(name: &str, voter: bool) -> Member {
        let address = ([127, 0, 0, 1], 1).into();
        let role = if voter { MemberRole::Voter } else { MemberRole::Learner };
        let node_id = Some(NodeId(u64::from(name.as_bytes()[0])));
        Member { name: name.to_string(), address, node_id, role }
    }

    /// Decodes a `Bootstrapped` message with these encoded members.
    fn decode_bootstrapped(members: &[Vec<u8>]) -> Result<Message, DecodeError> {
        let mut bytes = vec![KIND_BOOTSTRAPPED, 1, 0, 0, 0, 0, 0, 0, 0, 0];
        bytes.extend([1, 0, members.len() as u8]); // versions, number of members
        bytes.extend(members.concat());
        bytes.push(0); // no former members
        bytes.extend([0, 0]); // empty history
        decode_message(&bytes)
    }

    fn member_bytes(member: &Member) -> Vec<u8> {
        let mut out = Vec::new();
        put_member(member, &mut out);
        out
    }

    #[test]
    fn members_must_be_sorted_and_unique() {
        let [a, a_again, b] = [("a", true), ("a", false), ("b", true)]
            .map(|(name, voter)| member_bytes(&member_named(name, voter)));
        assert!(decode_bootstrapped(&[a.clone(), b.clone()]).is_ok());
        assert_eq!(decode_bootstrapped(&[a.clone(), a_again.clone()]), Err(DecodeError::Malformed));
        assert_eq!(decode_bootstrapped(&[b.clone(), a.clone()]), Err(DecodeError::Malformed));
        assert_eq!(decode_bootstrapped(&[a_again, a.clone()]), Err(DecodeError::Malformed));
        assert_eq!(decode_bootstrapped(&[a.clone(), a.clone()]), Err(DecodeError::Malformed));
        // The votes of one node id must not count for two members.
        let twice = Member { name: "b".to_string(), ..member_named("a", true) };
        assert_eq!(decode_bootstrapped(&[a, member_bytes(&twice)]), Err(DecodeError::Malformed));
    }

    #[test]
    fn invalid_members_are_rejected() {
        let good = member_bytes(&member_named("abc", true));
        assert!(decode_bootstrapped(std::slice::from_ref(&good)).is_ok());
        let changed = |at: usize, to: u8| {
            let mut bytes = good.clone();
            bytes[at] = to;
            decode_bootstrapped(&[bytes]).unwrap_err()
        };
        assert_eq!(changed(0, 16), DecodeError::Malformed); // undefined bit
        assert_eq!(changed(0, 0b1101), DecodeError::Malformed); // both voter and joining
        assert_eq!(changed(1, 0), DecodeError::Malformed); // empty name
        assert_eq!(changed(1, 65), DecodeError::Malformed); // name too long
        assert_eq!(changed(2, 0xff), DecodeError::Malformed); // invalid UTF-8
        let node_id_at = good.len() - 8;
        assert_eq!(changed(node_id_at, 0), DecodeError::Malformed);
    }

    /// Pitfall invalid-datagram: encoding such an address again would panic.
    #[test]
    fn host_names_of_an_invalid_length_are_rejected() {
        let is_accepted = [0, 1, MAX_HOST_BYTES, MAX_HOST_BYTES + 1].map(|length| {
            let bytes = [&[2, length as u8][..], &vec![b'x'; length], &[1, 0]].concat();
            take_address(&mut Reader::over(&bytes)).is_ok()
        });
        assert_eq!(is_accepted, [false, true, true, false]);
    }

    /// Pitfall invalid-datagram: encoding such a history again would panic.
    #[test]
    fn the_indexes_in_the_history_of_a_membership_must_increase() {
        let is_accepted = |[forgotten, first, second]: [u8; 3]| {
            let mut bytes = vec![0; 8]; // cluster
            bytes.extend([1, 0, 0, 0, forgotten, 2]); // versions, no members, no former members
            for index in [first, second] {
                bytes.extend([1; 17].iter().chain([&index])); // instance, id, index
            }
            take_membership(&mut Reader::over(&bytes)).is_ok()
        };
        let histories = [[1, 2, 3], [2, 2, 3], [1, 3, 3], [1, 3, 2]];
        assert_eq!(histories.map(is_accepted), [true, false, false, false]);
    }

    #[test]
    #[should_panic(expected = "a name has 1 to 64 bytes")]
    fn encoding_a_name_that_is_too_long_panics() {
        let hello = Hello { name: "n".repeat(65), ..Hello::default() };
        encode_message(&Message::Hello(hello), &mut Vec::new());
    }
}
