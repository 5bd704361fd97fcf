//! The data of each role (Raft Figure 4). `leader` has the data of a leader.

use std::collections::BTreeSet;

use crate::types::conf_state::ConfState;
use crate::types::ids::{Index, NodeId, Term, Time, WriteNumber};

use super::leader::Leader;
use super::log::Log;
use super::message::{PreVote, RequestVote};
use super::quorum;

/// The role of a node, with the data of this role.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub enum RoleState {
    /// Follows a leader or waits for one. Also used for learners, uninitialized and removed nodes.
    Follower(Follower),
    /// Asks whether it would win an election (thesis §9.6).
    PreCandidate(PreCandidate),
    /// Requests votes (Raft §5.2).
    Candidate(Candidate),
    /// Leads the cluster.
    Leader(Box<Leader>),
}

impl RoleState {
    /// Creates a follower of this leader.
    pub fn follower(leader: Option<NodeId>) -> RoleState {
        RoleState::Follower(Follower {
            leader,
            verified: Index(0),
            seq: 0,
            acknowledge: false,
            acknowledged: Index(0),
        })
    }

    pub fn is_follower(&self) -> bool {
        matches!(self, RoleState::Follower(_))
    }

    pub fn as_follower(&self) -> Option<&Follower> {
        match self {
            RoleState::Follower(follower) => Some(follower),
            _ => None,
        }
    }

    pub fn as_follower_mut(&mut self) -> Option<&mut Follower> {
        match self {
            RoleState::Follower(follower) => Some(follower),
            _ => None,
        }
    }

    pub fn as_leader(&self) -> Option<&Leader> {
        match self {
            RoleState::Leader(leader) => Some(leader),
            _ => None,
        }
    }

    pub fn as_leader_mut(&mut self) -> Option<&mut Leader> {
        match self {
            RoleState::Leader(leader) => Some(leader),
            _ => None,
        }
    }

    /// Returns the candidacy in the current term, if there is one.
    pub fn candidacy(&self) -> Option<&Candidate> {
        match self {
            RoleState::Candidate(candidate) => Some(candidate),
            RoleState::PreCandidate(pre_candidate) => pre_candidate.candidacy.as_ref(),
            RoleState::Follower(_) | RoleState::Leader(_) => None,
        }
    }

    /// Returns the candidacy in the current term, if there is one.
    pub fn candidacy_mut(&mut self) -> Option<&mut Candidate> {
        match self {
            RoleState::Candidate(candidate) => Some(candidate),
            RoleState::PreCandidate(pre_candidate) => pre_candidate.candidacy.as_mut(),
            RoleState::Follower(_) | RoleState::Leader(_) => None,
        }
    }
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Follower {
    /// The leader of the current term, if it is known.
    pub leader: Option<NodeId>,
    /// Up to this index, the log is known to equal the leader's log.
    pub verified: Index,
    /// The highest `seq` of the appends and snapshot chunks that were accepted from the leader.
    pub seq: u64,
    /// Whether an acknowledgement has to be sent.
    pub acknowledge: bool,
    /// The last index that was acknowledged.
    pub acknowledged: Index,
}

impl Follower {
    /// Records the number of an append or snapshot chunk from the leader.
    pub fn on_message(&mut self, seq: u64) {
        self.seq = self.seq.max(seq);
    }

    /// Records that the log equals the leader's log up to `index`.
    pub fn on_verified(&mut self, index: Index) {
        self.verified = self.verified.max(index);
        self.acknowledge = true;
    }

    /// Records that a snapshot up to `index` has replaced the log.
    pub fn on_installed(&mut self, index: Index) {
        self.verified = index;
        self.acknowledge = true;
    }

    /// Returns the next acknowledgement, if there is one: the leader and the last entry that is
    /// both verified and durable. While a write is pending, there is none unless more entries are
    /// durable than at the last acknowledgement.
    pub fn next_acknowledgement(&mut self, durable: Index) -> Option<(NodeId, Index)> {
        let leader = self.leader.filter(|_| self.acknowledge)?;
        let index = self.verified.min(durable);
        if index < self.verified && index <= self.acknowledged {
            return None;
        }
        self.acknowledge = index < self.verified;
        self.acknowledged = index;
        Some((leader, index))
    }
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct PreCandidate {
    /// Identifies this round of pre-votes.
    pub round: u64,
    /// The nodes that would vote for it, including itself.
    pub granted: BTreeSet<NodeId>,
    /// The candidacy in the current term, if the node was a candidate before. Late votes still
    /// count.
    pub candidacy: Option<Candidate>,
}

impl PreCandidate {
    /// Starts a round of pre-votes, in which the node `me` votes for itself.
    pub fn new(me: NodeId, round: u64, candidacy: Option<Candidate>) -> PreCandidate {
        PreCandidate { round, granted: BTreeSet::from([me]), candidacy }
    }

    /// Returns the request for a pre-vote. `term` is the current term.
    pub fn request(&self, term: Term, log: &Log) -> PreVote {
        let (last_log_index, last_log_term) = (log.last_index(), log.last_term());
        PreVote { round: self.round, term: term.next(), last_log_index, last_log_term }
    }

    /// Records that a voter would vote for this node.
    pub fn on_granted(&mut self, voter: NodeId) {
        self.granted.insert(voter);
    }

    /// Returns whether a majority would vote for this node.
    pub fn would_win(&self, conf: &ConfState) -> bool {
        quorum::is_majority(conf, |voter| self.granted.contains(&voter))
    }
}

#[derive(Clone, Debug)]
#[cfg_attr(test, derive(Hash))]
pub struct Candidate {
    /// When the node requested the votes.
    pub started_at: Time,
    /// Whether the leader has asked for this election.
    pub leadership_transfer: bool,
    /// The nodes that voted for it.
    pub granted: BTreeSet<NodeId>,
    /// The write that makes its own vote durable. The vote counts only afterwards.
    pub own_vote: WriteNumber,
}

impl Candidate {
    /// Starts an election without any votes. `own_vote` is the write that contains the own one.
    pub fn new(own_vote: WriteNumber, leadership_transfer: bool, now: Time) -> Candidate {
        Candidate { started_at: now, leadership_transfer, granted: BTreeSet::new(), own_vote }
    }

    /// Returns the request for a vote in this term.
    pub fn request(&self, term: Term, log: &Log) -> RequestVote {
        let (last_log_index, last_log_term) = (log.last_index(), log.last_term());
        let leadership_transfer = self.leadership_transfer;
        RequestVote { term, last_log_index, last_log_term, leadership_transfer }
    }

    /// Records a vote. Returns whether it is new.
    pub fn on_granted(&mut self, voter: NodeId) -> bool {
        self.granted.insert(voter)
    }

    /// Returns whether a majority has voted for this node.
    pub fn has_won(&self, conf: &ConfState) -> bool {
        quorum::is_majority(conf, |voter| self.granted.contains(&voter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_acknowledge_only_verified_and_durable_entries() {
        let leader = NodeId(1);
        let mut role = RoleState::follower(Some(leader));
        let follower = role.as_follower_mut().unwrap();
        assert_eq!(follower.next_acknowledgement(Index(9)), None, "nothing was received");
        follower.on_verified(Index(5));
        assert_eq!(follower.next_acknowledgement(Index(3)), Some((leader, Index(3))));
        assert_eq!(follower.next_acknowledgement(Index(3)), None, "the write is pending");
        assert_eq!(follower.next_acknowledgement(Index(9)), Some((leader, Index(5))));
        assert_eq!(follower.next_acknowledgement(Index(9)), None);
    }
}
