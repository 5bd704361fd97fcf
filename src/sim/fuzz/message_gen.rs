//! Generates messages with arbitrary content, including messages that no node would send.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::cluster::peers::settings::Settings;
use crate::cluster::wire::codec;
use crate::cluster::wire::message::{
    Bootstrapped, ConfChangeError, ConfChangeOutcome, ConfChangeReply, ConfChangeRequest, Hello,
    LogSummary, MembershipHint, Permit, RemovedNotice,
};
use crate::cluster::wire::message::{LogLost, Message, Propose};
use crate::raft::message::{
    AppendEntries, AppendEntriesReply, AppendOutcome, CommitNotice, Heartbeat, HeartbeatReply,
    InstallSnapshot, InstallSnapshotReply, PreVote, PreVoteReply, RaftMessage, ReadIndex,
    ReadIndexReply, RequestVote, RequestVoteReply, TimeoutNow,
};
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::LivenessEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::ConfChange;
#[cfg(test)]
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{Member, MemberRole, Membership, RecordedConfChange, RemovedMember};
use crate::types::operation;
use crate::types::snapshot::SnapshotMeta;
use crate::types::testing::command;

use super::Feed;

/// Information about the cluster that makes the messages more plausible.
pub(super) struct Known {
    /// Current terms and indexes.
    pub(super) numbers: Vec<u64>,
    pub(super) cluster: ClusterId,
    pub(super) members: Vec<Member>,
}

/// Returns the message that these choices describe, in a cluster of three nodes.
#[cfg(test)]
pub(crate) fn message_of(choices: &[u8]) -> Message {
    let addresses: [NodeAddress; 3] = [
        ([127, 0, 0, 1], 1).into(),
        std::net::SocketAddrV6::new("fe80::1".parse().expect("an address"), 2, 3, 4).into(),
        ("node.example", 5).into(),
    ];
    let members = addresses.into_iter().zip(5..).map(|(address, number)| Member {
        name: format!("node{number}"),
        address,
        node_id: Some(NodeId(number)),
        role: MemberRole::Voter,
    });
    let known = Known { numbers: vec![7, 300], cluster: ClusterId(9), members: members.collect() };
    message(&mut Feed::new(choices), &known)
}

/// Returns a message of any kind.
pub(super) fn message(feed: &mut Feed<'_>, known: &Known) -> Message {
    let kind = feed.below(24);
    let mut number = || feed.number(&known.numbers);
    match kind {
        0 => hello(feed),
        1 => Message::Bootstrapped(Bootstrapped {
            first: feed.below(2) == 0,
            members: membership(feed, known),
        }),
        2 => Message::Raft(RaftMessage::PreVote(PreVote {
            round: number(),
            term: Term(number()),
            last_log_index: Index(number()),
            last_log_term: Term(number()),
        })),
        3 => Message::Raft(RaftMessage::PreVoteReply(PreVoteReply {
            round: number(),
            term: Term(number()),
            granted: feed.flag(),
        })),
        4 => Message::Raft(RaftMessage::RequestVote(RequestVote {
            term: Term(number()),
            last_log_index: Index(number()),
            last_log_term: Term(number()),
            leadership_transfer: feed.flag(),
        })),
        5 => Message::Raft(RaftMessage::RequestVoteReply(RequestVoteReply {
            term: Term(number()),
            granted: feed.flag(),
        })),
        6 => append(feed, known).into(),
        7 => reply(feed, known).into(),
        8 => Message::Raft(RaftMessage::Heartbeat(Heartbeat {
            term: Term(number()),
            seq: number(),
            leader_commit: Index(number()),
            quorum_age_us: number(),
            confirmation: Some(Index(number())).filter(|token| token.0 > 0).map(|token| {
                crate::raft::message::Confirmation {
                    token,
                    seq: token.0,
                    lag_us: token.0 / 2,
                    timeout_us: token.0,
                }
            }),
        })),
        9 => Message::Raft(RaftMessage::HeartbeatReply(HeartbeatReply {
            term: Term(number()),
            seq: number(),
            matched: Index(number()),
            verified: Index(number()),
            full: feed.flag(),
            stalled: feed.flag(),
        })),
        10 => Message::Raft(RaftMessage::CommitNotice(CommitNotice {
            term: Term(number()),
            leader_commit: Index(number()),
        })),
        11 => Message::Raft(RaftMessage::ReadIndex(ReadIndex { id: number() })),
        12 => Message::Raft(RaftMessage::ReadIndexReply(ReadIndexReply {
            id: number(),
            index: Index(number()),
        })),
        13 => Message::Raft(RaftMessage::InstallSnapshot(chunk(feed, known))),
        14 => {
            let (term, seq, id) = (Term(number()), number(), snapshot_id(feed, known));
            let received = feed.number(&known.numbers);
            Message::Raft(RaftMessage::InstallSnapshotReply(InstallSnapshotReply {
                term,
                seq,
                id,
                received,
            }))
        }
        15 => Message::Raft(RaftMessage::TimeoutNow(TimeoutNow { term: Term(number()) })),
        16 => {
            Message::Removed(RemovedNotice { index: Index(number()), commit_term: Term(number()) })
        }
        19 => {
            let index = Index(number());
            Message::MembershipHint(MembershipHint { index, members: membership(feed, known) })
        }
        22 => {
            let (last_term, last_index) = (Term(number()), Index(number()));
            let (members_index, members) = (Index(number()), membership(feed, known));
            Message::NewerLog(LogSummary { last_term, last_index, members_index, members })
        }
        17 => {
            let (id, permit) = (number(), Some(permit(&mut number)));
            let permit = permit.filter(|_| feed.flag());
            Message::ConfChange(ConfChangeRequest { id, permit, change: conf_change(feed) })
        }
        18 => {
            let (id, index, term) = (number(), Index(number()), Term(number()));
            let (with, next) = (permit(&mut number), permit(&mut number));
            let outcome = match feed.below(4) {
                0 => ConfChangeOutcome::Done { index, term, members: membership(feed, known) },
                1 => ConfChangeOutcome::Refused(ConfChangeError::AnotherChange),
                2 => ConfChangeOutcome::Permitted(next),
                _ => ConfChangeOutcome::Unknown,
            };
            let permit = Some(with).filter(|_| feed.flag());
            Message::ConfChangeReply(ConfChangeReply { id, permit, outcome })
        }
        23 if number() % 2 == 1 => {
            Message::Tags([("tag".to_string(), number().to_string())].into())
        }
        23 => Message::Stopping,
        20 => Message::LogLost(LogLost { term: Term(number()), index: Index(number()) }),
        _ => {
            let retry = feed.flag();
            let operations = (0..feed.below(4)).map(|_| operation(feed, known)).collect();
            Message::Propose(Propose { retry, operations })
        }
    }
}

/// Returns a change that affects a member or an unknown node.
fn conf_change(feed: &mut Feed<'_>) -> ConfChange {
    let name = format!("node{}", feed.below(5));
    match feed.below(3) {
        0 => {
            let address = ([127, 0, 0, 1], u16::from(feed.byte())).into();
            ConfChange::Add { name, address, voter: feed.flag() }
        }
        1 => ConfChange::Remove { name },
        _ => ConfChange::Transfer { to: name },
    }
}

fn chunk(feed: &mut Feed<'_>, known: &Known) -> InstallSnapshot {
    let (term, seq) = (Term(feed.number(&known.numbers)), feed.number(&known.numbers));
    let id = snapshot_id(feed, known);
    let offset = if feed.flag() { 0 } else { feed.number(&known.numbers) };
    let length = feed.below(64);
    InstallSnapshot {
        term,
        seq,
        id,
        offset,
        data: Bytes::copy_from_slice(feed.take(length)).into(),
    }
}

fn snapshot_id(feed: &mut Feed<'_>, known: &Known) -> SnapshotMeta {
    SnapshotMeta {
        index: Index(feed.number(&known.numbers)),
        term: Term(feed.number(&known.numbers)),
        length: feed.number(&known.numbers),
        checksum: feed.byte().into(),
    }
}

/// Returns the encoded message, as a part of a datagram.
pub(crate) fn encoded(message: &Message) -> Vec<u8> {
    let mut part = Vec::new();
    codec::encode_message(message, &mut part);
    part
}

/// Returns a `Hello` from a member or an unknown node.
pub(super) fn hello(feed: &mut Feed<'_>) -> Message {
    let name = match feed.below(5) {
        4 => "nobody".to_string(),
        node => format!("node{node}"),
    };
    let challenge = if feed.flag() { 1 + feed.u64() / 2 } else { 0 };
    let answer = if feed.below(4) == 0 { feed.u64() } else { 0 };
    let members = Index(u64::from(feed.byte()));
    let (voters, last_leader_term) = (feed.u64(), Term(u64::from(feed.byte())));
    let settings = Settings {
        heartbeat_us: feed.u64(),
        election_timeout_us: (feed.u64(), feed.u64()),
        bootstrap_by_majority: feed.flag(),
        // Taking further bytes would change the meaning of the stored inputs.
        forbids_bootstrap: voters & 1 == 1,
        awaits_request: voters & 16 == 16,
        has_request: voters & 32 == 32,
        is_volatile: voters & 64 == 64,
        has_machine: (voters & 2 == 2).then_some(voters & 4 == 4),
        initial_state: (voters & 8 == 8).then_some(voters),
    };
    Message::Hello(Hello {
        name,
        challenge,
        answer,
        is_uninitialized: feed.flag(),
        members,
        voters,
        led: last_leader_term,
        settings,
        priority: (voters & 8 == 8).then_some((voters >> 8) as u8),
        has_tags: voters & 16 == 16,
        address: (voters & 32 == 32)
            .then(|| ([127, 0, 0, 1], 7000 + (voters >> 16) as u16 % 8).into()),
        wants_join: voters & 64 == 64,
        wants_return: voters & 128 == 128,
        ..Hello::default()
    })
}

fn append(feed: &mut Feed<'_>, known: &Known) -> RaftMessage {
    let [term, seq, prev_log_index, prev_log_term, leader_commit] =
        [(); 5].map(|()| feed.number(&known.numbers));
    let entries = (0..feed.below(4)).map(|_| entry(feed, known)).collect();
    RaftMessage::AppendEntries(AppendEntries {
        term: Term(term),
        seq,
        prev_log_index: Index(prev_log_index),
        prev_log_term: Term(prev_log_term),
        leader_commit: Index(leader_commit),
        entries,
    })
}

fn reply(feed: &mut Feed<'_>, known: &Known) -> RaftMessage {
    let choice = feed.below(3);
    let [term, seq, first, second, third] = [(); 5].map(|()| feed.number(&known.numbers));
    let outcome = match choice {
        0 => AppendOutcome::Matched { index: Index(first) },
        1 => AppendOutcome::Mismatch {
            prev_log_index: Index(first),
            hint_index: Index(second),
            hint_term: Term(third),
        },
        _ => AppendOutcome::Stale,
    };
    RaftMessage::AppendEntriesReply(AppendEntriesReply { term: Term(term), seq, outcome })
}

fn entry(feed: &mut Feed<'_>, known: &Known) -> LogEntry {
    let payload = match feed.below(6) {
        0 => Payload::Internal(InternalEntry::Empty),
        3 => Payload::Internal(InternalEntry::Liveness(liveness_entry(feed, known))),
        1 => Payload::Internal(InternalEntry::Members(Box::new(membership(feed, known)))),
        4 => Payload::Internal(InternalEntry::Tick(feed.number(&known.numbers))),
        5 => Payload::Internal(InternalEntry::Restored(feed.number(&known.numbers))),
        _ => Payload::Client(operation(feed, known)),
    };
    LogEntry { term: Term(feed.number(&known.numbers)), payload }
}

/// Returns a liveness entry for a member or for any node id.
fn liveness_entry(feed: &mut Feed<'_>, known: &Known) -> LivenessEntry {
    let node_ids = known.members.iter().filter_map(|member| member.node_id);
    let numbers: Vec<u64> = node_ids.map(|node_id| node_id.0).collect();
    let node_id = match feed.flag() && !numbers.is_empty() {
        true => NodeId(numbers[feed.below(numbers.len())]),
        false => NodeId(feed.number(&numbers).max(1)),
    };
    let instance = NodeInstance { node_id, boot_id: BootId(feed.number(&known.numbers)) };
    LivenessEntry::new(instance, feed.flag(), feed.below(6) as u8)
}

fn permit(number: &mut impl FnMut() -> u64) -> Permit {
    Permit { term: Term(number()), number: number(), last_index: Index(number()) }
}

/// Returns the current membership, but some members are missing or changed. Also adds former
/// members and recorded requests.
fn membership(feed: &mut Feed<'_>, known: &Known) -> Membership {
    let mut members = known.members.clone();
    let left_out = feed.byte();
    let mut position = 0;
    members.retain(|_| {
        position += 1;
        left_out >> (position - 1) & 1 == 0
    });
    for member in &mut members {
        match feed.below(8) {
            0 => {
                let roles = [MemberRole::Voter, MemberRole::PromotingLearner, MemberRole::Learner];
                member.role = roles[feed.below(3)];
            }
            1 => member.node_id = None,
            2 => member.node_id = Some(NodeId(1 + feed.u64() / 2)),
            3 => member.address.set_port(u16::from(feed.byte())),
            4 => member.name = format!("node{}", feed.below(5)),
            _ => {}
        }
    }
    let cluster = if feed.flag() { ClusterId(feed.u64()) } else { known.cluster };
    let mut membership = Membership::new(cluster, members);
    membership.members.dedup_by_key(|member| member.name.clone());
    let mut node_ids = BTreeSet::new();
    membership.members.retain(|member| member.node_id.is_none_or(|id| node_ids.insert(id)));
    for _ in 0..feed.below(3) {
        let name = format!("node{}", feed.below(5));
        let address = ([127, 0, 0, 1], u16::from(feed.byte())).into();
        let node_id = NodeId(1 + feed.u64() / 2);
        if node_ids.insert(node_id) {
            membership.removed.push(RemovedMember { name, address, node_id });
        }
    }
    for index in 1..=feed.below(3) as u64 {
        let from = NodeInstance { node_id: NodeId(feed.u64()), boot_id: BootId(feed.u64()) };
        let id = u64::from(feed.byte());
        membership.history.add(RecordedConfChange { from, id, index: Index(index) });
    }
    membership
}

/// Returns a client operation or random bytes.
fn operation(feed: &mut Feed<'_>, known: &Known) -> Bytes {
    let [session, seq, open_requests] = [(); 3].map(|()| feed.number(&known.numbers));
    match feed.below(4) {
        0 => operation::open(NodeInstance {
            node_id: NodeId(session.max(1)),
            boot_id: BootId(seq.max(1)),
        }),
        1 => operation::renew(Index(session), seq),
        2 => {
            let buf = CommandBuf::new(br#"{"n":1}"#);
            let id = feed.flag().then_some("an id");
            command(buf, id, Index(session), seq, seq.saturating_sub(open_requests))
        }
        _ => {
            let count = feed.below(32);
            Bytes::copy_from_slice(feed.take(count))
        }
    }
}
