//! Invariants of one node, which are asserted after each flush, in release builds too. So a bug
//! stops one node instead of spreading to the others. Without these assertions, the benchmark
//! `network` is not measurably faster.
//!
//! ```text
//!   base_index <= commit_index <= last_index         durable <= last_index
//!   base_index <= snapshot index <= commit_index
//!   verified <= last_index              match_index < next_index <= last_index + 1
//!   last term <= term                   latest configuration <= last_index
//!   term and commit_index never decrease        at most one vote per term
//! ```
//!
//! `check` also asserts that the role of the node fits its configuration, that a leader or
//! candidate has voted for itself, and that a node with log entries belongs to a cluster. The last
//! line of the table compares two states, so `StateBefore` asserts it.
//!
//! `check_incoming` asserts that the caller has verified a message, and `check_outgoing` that a
//! message of this node agrees with its state. Further assertions are where an invariant could
//! break: on entry to each role (`election`), when the log changes (`replication`,
//! `install_snapshot`, `log`, `write_tracker`), and when the progress of a follower changes
//! (`progress`, `inflights`, `snapshot_transfer`).
//!
//! No assertion relies on the honesty of another node. For example, forged votes can elect a leader
//! before its own vote is durable, so nothing asserts the opposite.

use crate::types::ids::{Index, NodeId, WriteNumber};

use super::message::{AppendEntries, AppendOutcome, PreVote, RaftMessage, RequestVote};
use super::role_state::RoleState;
use super::{HardState, Raft};

impl Raft {
    /// Asserts the invariants.
    pub(super) fn check(&self) {
        let last = self.log.last_index();
        let durable = self.writes.durable();
        assert!(self.commit_index <= last, "commit {} beyond {last}", self.commit_index);
        assert!(durable <= last, "durable {durable} beyond {last}");
        let (last_term, term) = (self.log.last_term(), self.hard_state.term);
        assert!(last_term <= term, "an entry of term {last_term} in term {term}");
        let members_index = self.confs.current_index();
        assert!(members_index <= last, "a configuration at {members_index}, beyond {last}");
        assert!(
            self.log.is_empty() == self.confs.current().is_none(),
            "the log has {last} entries, the latest configuration is at {members_index}"
        );
        let base = self.log.base_index();
        let covered = self.snapshots.latest_index();
        assert!(
            base <= covered && covered <= self.commit_index,
            "the log starts after {base}, the snapshot covers {covered}, the commit index is {}",
            self.commit_index
        );
        assert!(
            self.log.is_empty() || self.hard_state.cluster.is_some(),
            "the log has {last} entries but belongs to no cluster"
        );
        match &self.role {
            RoleState::Follower(follower) => {
                assert!(follower.verified <= last, "verified {} of {last}", follower.verified);
                assert!(follower.leader != Some(self.me.node_id), "a follower follows itself");
            }
            RoleState::Leader(leader) => {
                assert!(!self.must_hand_over(), "a leader without a vote has not stepped down");
                assert!(
                    self.hard_state.voted_for == Some(self.me.node_id),
                    "the leader did not vote for itself"
                );
                assert!(leader.term_start <= last, "a term starts at {}", leader.term_start);
                assert!(last_term == term, "the log of the leader of {term} ends in {last_term}");
                let is_own = leader.progress.contains_key(&self.me.node_id);
                assert!(!is_own, "the leader replicates to itself");
                for (member, progress) in &leader.progress {
                    assert!(
                        progress.match_index() <= last && progress.next_index() <= last.next(),
                        "{member}: match {}, next {}, last {last}",
                        progress.match_index(),
                        progress.next_index()
                    );
                }
            }
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                assert!(self.may_campaign(), "the candidate must not start elections");
            }
        }
        self.check_candidacy();
    }

    /// Asserts that a node that collects votes can still win the current term.
    fn check_candidacy(&self) {
        let Some(candidate) = self.role.candidacy() else { return };
        let (me, term) = (self.me.node_id, self.hard_state.term);
        assert!(self.hard_state.voted_for == Some(me), "a candidate did not vote for itself");
        assert!(self.log.last_term() < term, "a candidate has an entry of its term {term}");
        let is_durable = self.writes.is_completed(candidate.own_vote);
        assert!(is_durable || !candidate.granted.contains(&me), "the own vote counts too early");
    }

    /// Asserts that the caller has checked the sender and the cluster of a message.
    pub(super) fn check_incoming(&self, from: NodeId, message: &RaftMessage) {
        assert!(from != self.me.node_id, "a message from this node itself: {message:?}");
        assert!(self.hard_state.cluster.is_some(), "an uninitialized node got {message:?}");
    }

    /// Asserts that a new message agrees with the state of this node. It is sent after `write`.
    pub(super) fn check_outgoing(&self, to: NodeId, message: &RaftMessage, write: WriteNumber) {
        assert!(to != self.me.node_id, "a message to this node itself: {message:?}");
        let term = self.hard_state.term;
        let term = if matches!(message, RaftMessage::PreVote(_)) { term.next() } else { term };
        assert!(message.term().is_none_or(|sent| sent == term), "not in term {term}: {message:?}");
        let may_overtake = match message {
            RaftMessage::HeartbeatReply(m) => m.matched == Index(0) || !self.is_writing_vote(),
            _ => false,
        };
        let waits = write >= self.writes.hard_gate();
        assert!(waits || may_overtake, "sent before term and vote are durable: {message:?}");
        match message {
            RaftMessage::PreVote(_)
            | RaftMessage::PreVoteReply(_)
            | RaftMessage::RequestVote(_)
            | RaftMessage::RequestVoteReply(_) => self.check_election_message(to, message),
            RaftMessage::AppendEntries(_)
            | RaftMessage::Heartbeat(_)
            | RaftMessage::CommitNotice(_)
            | RaftMessage::InstallSnapshot(_)
            | RaftMessage::TimeoutNow(_)
            | RaftMessage::ReadIndexReply(_) => self.check_leader_message(message),
            _ => self.check_follower_message(to, message),
        }
    }

    fn check_election_message(&self, to: NodeId, message: &RaftMessage) {
        if let RaftMessage::PreVote(PreVote { last_log_term, last_log_index, .. })
        | RaftMessage::RequestVote(RequestVote { last_log_term, last_log_index, .. }) = message
        {
            let last = (self.log.last_term(), self.log.last_index());
            assert!((*last_log_term, *last_log_index) == last, "{message:?} instead of {last:?}");
        }
        let voted_for = self.hard_state.voted_for;
        match message {
            RaftMessage::RequestVote(_) => {
                assert!(voted_for == Some(self.me.node_id), "requests votes without its own one");
            }
            RaftMessage::RequestVoteReply(m) if m.granted => {
                assert!(voted_for == Some(to), "grants {to} the vote for {voted_for:?}");
            }
            RaftMessage::PreVoteReply(m) if m.granted => {
                assert!(!self.leads(), "a leader grants a pre-vote to {to}");
            }
            _ => {}
        }
    }

    fn check_leader_message(&self, message: &RaftMessage) {
        let Some(leader) = self.role.as_leader() else { panic!("only a leader sends {message:?}") };
        let (seq, commit) = match message {
            RaftMessage::AppendEntries(m) => {
                self.check_own_append(m);
                (Some(m.seq), m.leader_commit)
            }
            RaftMessage::Heartbeat(m) => (Some(m.seq), m.leader_commit),
            RaftMessage::CommitNotice(m) => (None, m.leader_commit),
            RaftMessage::ReadIndexReply(m) => (None, m.index),
            RaftMessage::InstallSnapshot(m) => {
                // Otherwise the follower would need another snapshot after this one.
                let base = self.log.base_index();
                assert!(m.id.index >= base, "sends {:?}, but the log starts after {base}", m.id);
                let term = self.log.term_at(m.id.index);
                assert!(term == Some(m.id.term), "sends {:?}, but the log has {term:?}", m.id);
                // Other messages may have been sent while the chunk was fetched.
                assert!(m.seq <= leader.seq, "{} is above number {}", m.seq, leader.seq);
                (None, m.id.index)
            }
            _ => return,
        };
        // Replies confirm reads and contacts by this number.
        assert!(seq.is_none_or(|seq| seq == leader.seq), "{seq:?} is not number {}", leader.seq);
        assert!(commit <= self.commit_index, "announces {commit}, which is not committed");
    }

    /// Asserts that both ends of an append are in the log (Raft §5.3).
    fn check_own_append(&self, m: &AppendEntries) {
        let (prev, prev_term) = (m.prev_log_index, m.prev_log_term);
        assert!(self.log.term_at(prev) == Some(prev_term), "no entry {prev} of term {prev_term}");
        let last = Index(prev.0 + m.entries.len() as u64);
        let last_term = m.entries.last().map_or(prev_term, |entry| entry.term);
        assert!(self.log.term_at(last) == Some(last_term), "no entry {last} of term {last_term}");
    }

    fn check_follower_message(&self, to: NodeId, message: &RaftMessage) {
        match message {
            RaftMessage::AppendEntriesReply(m) => match m.outcome {
                AppendOutcome::Matched { index } => self.check_acknowledgement(to, index),
                AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term } => {
                    // Otherwise the leader would send the same append again.
                    assert!(hint_index < prev_log_index, "the hint does not go back: {m:?}");
                    let term = self.log.term_at(hint_index);
                    assert!(term == Some(hint_term), "the hint is not in the log: {m:?}");
                }
                AppendOutcome::Stale => assert!(m.seq == 0, "confirms an old term: {m:?}"),
            },
            RaftMessage::HeartbeatReply(m) if m.verified > Index(0) || m.matched > Index(0) => {
                assert!(m.matched <= m.verified, "the leader would reject {m:?}");
                self.check_acknowledgement(to, m.matched);
            }
            RaftMessage::InstallSnapshotReply(m) => {
                assert!(m.received <= m.id.length, "the leader would reject {m:?}");
            }
            RaftMessage::ReadIndex(_) => {
                assert!(self.leader() == Some(to), "{to} is not the leader: {message:?}");
            }
            _ => {}
        }
    }

    /// Asserts that the entries up to `index` are durable, and that the leader `to` has them.
    fn check_acknowledgement(&self, to: NodeId, index: Index) {
        let follower = self.role.as_follower().filter(|follower| follower.leader == Some(to));
        let verified = follower.map(|follower| follower.verified);
        assert!(Some(index) <= verified, "acknowledges {index} to {to}, verified is {verified:?}");
        let durable = self.writes.durable();
        assert!(index <= durable, "acknowledges {index}, durable is {durable}");
    }
}

/// The state of a node before an input.
pub struct StateBefore {
    hard: HardState,
    commit_index: Index,
    /// The end of the log, if the node was the leader.
    led_up_to: Option<Index>,
}

impl StateBefore {
    pub fn of(raft: &Raft) -> StateBefore {
        StateBefore {
            hard: raft.hard_state().clone(),
            commit_index: raft.commit_index(),
            led_up_to: raft.leads().then(|| raft.log().last_index()),
        }
    }

    /// Asserts that the input has reverted nothing, and that a new hard state will be written.
    pub fn check(self, raft: &Raft) {
        let (old, new) = (&self.hard, raft.hard_state());
        if old != new {
            assert!(new.term >= old.term, "the term decreases from {old:?} to {new:?}");
            let is_same_vote = old.voted_for.is_none() || old.voted_for == new.voted_for;
            assert!(
                is_same_vote || new.term > old.term,
                "the vote changes from {old:?} to {new:?}"
            );
            let is_same_cluster = old.cluster.is_none() || old.cluster == new.cluster;
            assert!(is_same_cluster, "the cluster changes from {old:?} to {new:?}");
            assert!(
                !raft.writes().is_completed(raft.writes().hard_gate()),
                "no write contains {new:?}"
            );
        }
        let (old_commit, commit) = (self.commit_index, raft.commit_index());
        assert!(commit >= old_commit, "the commit index decreases from {old_commit} to {commit}");
        if let Some(last) = self.led_up_to.filter(|_| raft.leads()) {
            assert!(new.term == old.term, "leads in term {} without an election", new.term);
            assert!(raft.log().last_index() >= last, "the leader has removed entry {last}");
        }
    }
}
