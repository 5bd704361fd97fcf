//! Bugs that the exploration must find.

use super::network::Packet;
use super::node::{NOW, challenge, node_index_of};
use crate::cluster::Cluster;
use crate::cluster::wire::message::{Envelope, Message};
use crate::cluster::wire::outbox::Ready;
use crate::raft::log::Log;
use crate::raft::message::{AppendOutcome, RaftMessage};
use crate::raft::role_state::RoleState;
use crate::sim::checker::DiskImage;
use crate::tests::protocol::plan::name;
use crate::types::ids::{Index, NodeInstance, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{Member, MemberRole, Membership};

/// A bug that is planted from outside: the code of the protocol is unchanged, but its messages, its
/// state or its disk are manipulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    None,
    /// A restart recovers the term, but not the vote.
    ForgetsVote,
    /// A restart recovers an older term without a vote.
    ForgetsTerm,
    /// Messages do not wait until the state in them is durable.
    SendsBeforeDurable,
    /// The disk reports a write as complete when it begins.
    DiskLies,
    /// Refused votes are counted.
    CountsRefusals,
    /// A vote is granted even if the candidate's log is not up to date (Raft §5.4.1).
    IgnoresOlderLog,
    /// An entry of an older term is committed by counting its copies.
    CommitsOlderTerm,
    /// An append removes all entries after its own, even without a conflict.
    CutsWithoutConflict,
    /// A follower adopts the leader's commit index without a limit.
    CommitsUnverified,
    /// A follower acknowledges its whole log, even if the leader has not verified it.
    AcknowledgesUnverified,
    /// A follower accepts an append without checking the previous entry (Raft §5.3).
    SkipsConsistencyCheck,
    /// A leader replaces its last entry (Raft §5.3).
    LeaderRewrites,
    /// A new leader forgets for whom it voted.
    LosesOwnVote,
    /// A voter ignores its snapshot when it compares logs.
    ForgetsSnapshotInVote,
    /// A snapshot that is older than the commit index is installed.
    InstallsOlder,
    /// Entries after a snapshot that conflicts with the log are kept.
    KeepsTail,
    /// A snapshot counts as durable when it is installed.
    CountsInstallBeforeDurable,
    /// A snapshot lacks a member.
    ForgetsMember,
    /// A majority of uninitialized nodes bootstraps a cluster without the other voters.
    BootstrapsByMajority,
    /// The bootstrap node uses outdated replies of nodes that were uninitialized.
    UsesOutdatedClaims,
    /// A leader admits an instance that may have been replaced since it was verified.
    AdmitsOldInstances,
    /// A reply to an earlier challenge is accepted.
    AcceptsOldReplies,
    /// A node is verified without a reply to a challenge.
    VerifiesWithoutReply,
    /// A single entry replaces a voter by its new instance.
    ReplacesVoterInOneEntry,
    /// The leader changes the configuration before it has committed an entry in its term.
    AdmitsBeforeCommit,
    /// Votes are requested and counted by name, whichever instance grants them.
    CountsVotesByName,
}

impl Bug {
    pub fn at_restart(self, disk: &mut DiskImage) {
        match self {
            Bug::ForgetsVote => disk.hard.voted_for = None,
            Bug::ForgetsTerm => {
                disk.hard.term = Term(disk.hard.term.0.saturating_sub(1));
                disk.hard.voted_for = None;
            }
            _ => {}
        }
    }

    /// Called before a message is received.
    pub fn at_arrival(self, protocol: &mut Cluster, envelope: &mut Envelope) {
        let sender = name(node_index_of(envelope.from.node_id));
        let me = protocol.raft().me();
        match (self, &mut envelope.message) {
            (Bug::CountsRefusals, Message::Raft(RaftMessage::RequestVoteReply(m))) => {
                m.granted = true
            }
            (Bug::IgnoresOlderLog, Message::Raft(RaftMessage::RequestVote(m))) => {
                (m.last_log_term, m.last_log_index) = (Term(99), Index(99));
            }
            (Bug::ForgetsSnapshotInVote, Message::Raft(RaftMessage::RequestVote(m)))
                if protocol.raft().log.base_index() == protocol.raft().log.last_index() =>
            {
                (m.last_log_term, m.last_log_index) = (Term(99), Index(99));
            }
            (Bug::InstallsOlder, Message::Raft(RaftMessage::InstallSnapshot(m))) => {
                let follows = m.term == protocol.raft().term()
                    && protocol.raft().leader().is_some()
                    && !protocol.raft().leads();
                if follows
                    && m.id.index < protocol.raft().commit_index
                    && protocol.raft().snapshots().latest().is_none()
                {
                    forget_verified(protocol, Index(0));
                    protocol.raft_mut().log = Log::new();
                    protocol.raft_mut().confs.truncate_from(Index(1));
                    protocol.raft_mut().commit_index = Index(0);
                    protocol.raft_mut().writes.truncated(Index(1));
                }
            }
            (Bug::CutsWithoutConflict, Message::Raft(RaftMessage::AppendEntries(m))) => {
                let end = Index(m.prev_log_index.0 + m.entries.len() as u64);
                let follows =
                    m.term == protocol.raft().term() && protocol.raft().leader().is_some();
                if follows
                    && protocol.raft().log.last_index() > end
                    && end > protocol.raft().commit_index
                {
                    protocol.raft_mut().log.truncate_from(end.next());
                    protocol.raft_mut().writes.truncated(end.next());
                    forget_verified(protocol, end);
                }
            }
            (Bug::SkipsConsistencyCheck, Message::Raft(RaftMessage::AppendEntries(m))) => {
                let last = protocol.raft().log.last_index();
                if m.prev_log_index <= last && last > protocol.raft().commit_index {
                    (m.prev_log_index, m.prev_log_term) = (last, protocol.raft().log.last_term());
                    let rises = m.entries.first().is_none_or(|e| e.term >= m.prev_log_term);
                    m.entries.to_mut().retain(|_| rises);
                }
            }
            (Bug::LeaderRewrites, Message::Raft(RaftMessage::AppendEntriesReply(_))) => {
                let last = protocol.raft().log.last_index();
                if protocol.raft().leads() && last > protocol.raft().commit_index {
                    protocol.raft_mut().log.truncate_from(last);
                    protocol.raft_mut().writes.truncated(last);
                    let (term, payload) =
                        (protocol.raft().term(), Payload::Client("another".into()));
                    protocol.raft_mut().log.append(LogEntry { term, payload });
                    protocol.raft_mut().writes.appended(last);
                }
            }
            (Bug::AcceptsOldReplies, Message::Hello(hello)) if hello.answer != 0 => {
                hello.answer = challenge_to(protocol, &sender);
            }
            (Bug::VerifiesWithoutReply, Message::Hello(hello)) if hello.challenge != 0 => {
                hello.answer = challenge_to(protocol, &sender);
            }
            (Bug::AdmitsOldInstances, _) if protocol.raft().hard_state.cluster.is_some() => {
                protocol.cx_mut().peers.bug_accepts_outdated_answers();
            }
            (Bug::CountsVotesByName, Message::Raft(RaftMessage::RequestVote(_))) => {
                envelope.to = me
            }
            (Bug::CountsVotesByName, Message::Raft(RaftMessage::RequestVoteReply(reply))) => {
                let named = protocol.members().and_then(|members| members.named(&sender)?.node_id);
                if let Some(named) = named.filter(|_| envelope.to == me) {
                    let from = NodeInstance { node_id: named, ..envelope.from };
                    let reply = RaftMessage::RequestVoteReply(reply.clone());
                    protocol.raft_mut().step(from, reply, NOW).expect("votes are never rejected");
                }
            }
            _ => {}
        }
    }

    /// Called after a message was received.
    pub fn after_arrival(self, protocol: &mut Cluster, message: &Message) {
        match self {
            Bug::CommitsUnverified => match message {
                Message::Raft(RaftMessage::Heartbeat(m)) => {
                    protocol.raft_mut().bug_commits_unverified_entries(m.leader_commit)
                }
                Message::Raft(RaftMessage::AppendEntries(m)) => {
                    protocol.raft_mut().bug_commits_unverified_entries(m.leader_commit);
                }
                Message::Raft(RaftMessage::CommitNotice(m)) => {
                    protocol.raft_mut().bug_commits_unverified_entries(m.leader_commit);
                }
                _ => {}
            },
            Bug::UsesOutdatedClaims if protocol.raft().hard_state.cluster.is_none() => {
                protocol.cx_mut().peers.normalize(true, true, NOW);
                protocol.cx_mut().peers.bug_accepts_outdated_answers();
                protocol.test_tick_peers(NOW);
            }
            Bug::ReplacesVoterInOneEntry => replace_voter_in_one_entry(protocol),
            Bug::AdmitsBeforeCommit
                if protocol.raft().leads() && !protocol.raft().may_change_members() =>
            {
                let next = protocol
                    .members()
                    .and_then(|members| protocol.cx().peers.with_replacements(members, NOW));
                if let Some(next) = next {
                    protocol.bug_changes_members_early(next);
                }
            }
            _ => {}
        }
    }

    /// Returns whether the bug makes use of a packet that would have no effect otherwise.
    pub fn keeps(self, packet: &Packet) -> bool {
        match self {
            Bug::AcceptsOldReplies => packet.hello().is_some_and(|hello| hello.answer != 0),
            Bug::VerifiesWithoutReply => packet.challenge().is_some(),
            Bug::CountsVotesByName => {
                let message = &packet.envelope.message;
                matches!(
                    message,
                    Message::Raft(RaftMessage::RequestVote(_) | RaftMessage::RequestVoteReply(_))
                )
            }
            _ => false,
        }
    }

    /// Called when a snapshot is taken.
    pub fn at_snapshot(self, members: &mut Membership) {
        if self == Bug::ForgetsMember {
            members.members.pop();
        }
    }

    /// Called after a snapshot has replaced a log. `tail` contains the previous entries after the
    /// snapshot's index.
    pub fn after_install(self, protocol: &mut Cluster, tail: Vec<LogEntry>) {
        match self {
            Bug::KeepsTail => protocol.raft_mut().bug_keeps_entries_after_snapshot(tail),
            Bug::CountsInstallBeforeDurable => {
                protocol.raft_mut().bug_counts_a_snapshot_before_it_is_durable()
            }
            _ => {}
        }
    }

    /// Called after each flush of the protocol.
    pub fn at_flush(self, protocol: &mut Cluster, ready: &mut Ready) {
        match self {
            Bug::SendsBeforeDurable => {
                ready.messages.extend(
                    protocol.cx_mut().outbox.awaiting_write.drain(..).map(|(_, outgoing)| outgoing),
                );
            }
            Bug::CommitsOlderTerm => protocol.raft_mut().bug_counts_copies_of_earlier_terms(),
            Bug::LosesOwnVote if protocol.raft_mut().leads() => {
                protocol.raft_mut().hard_state.voted_for = None
            }
            Bug::AcknowledgesUnverified => {
                let last = protocol.raft().log.last_index();
                for outgoing in &mut ready.messages {
                    match &mut outgoing.envelope.message {
                        Message::Raft(RaftMessage::AppendEntriesReply(m)) => {
                            if let AppendOutcome::Matched { index } = &mut m.outcome {
                                *index = last;
                            }
                        }
                        Message::Raft(RaftMessage::HeartbeatReply(m)) => {
                            (m.matched, m.verified) = (last, last)
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
}

fn forget_verified(protocol: &mut Cluster, end: Index) {
    if let RoleState::Follower(follower) = &mut protocol.raft_mut().role {
        follower.verified = follower.verified.min(end);
        follower.acknowledged = follower.acknowledged.min(end);
    }
}

/// Returns the challenge that the protocol sends to the node with this name.
fn challenge_to(protocol: &mut Cluster, name: &str) -> u64 {
    let peer_index = protocol.peers().iter().position(|peer| peer.node.name == name);
    challenge(protocol, peer_index.expect("all nodes are peers"))
}

/// If the leader's last entry replaces a voter by its new instance as a learner, changes this
/// entry: the new instance becomes a voter at once.
fn replace_voter_in_one_entry(protocol: &mut Cluster) {
    let last = protocol.raft().log.last_index();
    let Some(LogEntry { payload: Payload::Internal(InternalEntry::Members(members)), .. }) =
        protocol.raft().log.entry(last)
    else {
        return;
    };
    let mut members = (**members).clone();
    let joining = members.members.iter_mut().find(|m| m.role == MemberRole::PromotingLearner);
    if let Some(Member { role, .. }) = joining
        && protocol.raft().leads()
        && last > protocol.raft().commit_index
    {
        *role = MemberRole::Voter;
        protocol.raft_mut().log.truncate_from(last);
        protocol.raft_mut().confs.truncate_from(last);
        protocol.raft_mut().writes.truncated(last);
        protocol.bug_changes_members_early(members);
    }
}
