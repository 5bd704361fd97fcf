//! All functions that read the state of [`Raft`] from outside of the algorithm.

use crate::types::conf_state::ConfState;
use crate::types::ids::{Index, NodeId, NodeInstance, Term, Time};

use super::conf_history::ConfHistory;
use super::environment::Environment;
use super::leader::Leader;
use super::log::Log;
use super::role_state::RoleState;
use super::snapshot_state::SnapshotState;
use super::write_tracker::WriteTracker;
use super::{HardState, Raft};
use crate::types::role::Role;

/// The state of the timeouts of a node.
#[derive(Clone, Copy, Debug)]
pub struct Timers {
    /// When this node starts an election unless it hears from a leader. `None` if it is the leader
    /// or must not start one.
    pub campaigns_at: Option<Time>,
    /// Number of pre-votes that this node has started since it last knew a leader.
    pub pre_vote_attempts: u64,
    /// When this node last heard from a leader while it was not the leader itself.
    pub leader_heard_at: Option<Time>,
}

/// The components.
impl Raft {
    pub fn me(&self) -> NodeInstance {
        self.me
    }

    /// Returns term, vote and cluster.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Returns the last entry that may be applied: it is committed, and durable on this node.
    pub fn applicable(&self) -> Index {
        self.commit_index.min(self.writes.durable())
    }

    /// Returns which writes are complete.
    pub fn writes(&self) -> &WriteTracker {
        &self.writes
    }

    /// Returns the last entry that the state machine has applied or received in a snapshot.
    pub fn last_applied(&self) -> Index {
        self.last_applied.index
    }

    /// Returns the size of the entries after `last_applied`, committed or not, in bytes.
    pub fn unapplied_bytes(&self) -> usize {
        self.log.bytes_after(self.last_applied)
    }

    /// Returns the latest snapshot, and the one that this node is receiving.
    pub fn snapshots(&self) -> &SnapshotState {
        &self.snapshots
    }

    /// Returns the configurations in the log.
    pub fn confs(&self) -> &ConfHistory {
        &self.confs
    }

    /// Returns the configuration in the latest entry that contains one, committed or not.
    pub fn conf(&self) -> Option<&ConfState> {
        self.confs.current()
    }

    pub fn environment(&self) -> &Environment {
        &self.environment
    }
}

/// The role, and what this node may do in it.
impl Raft {
    pub fn role(&self) -> Role {
        match &self.role {
            RoleState::Leader(_) => Role::Leader,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Follower(_) if self.hard_state.cluster.is_none() => Role::Uninitialized,
            RoleState::Follower(_) if self.is_removed() => Role::Removed,
            RoleState::Follower(_) if self.is_voter() => Role::Follower,
            RoleState::Follower(_) => Role::Learner,
        }
    }

    /// Returns the leader of the current term if it is known. It may be this node.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            RoleState::Leader(_) => Some(self.me.node_id),
            RoleState::Follower(follower) => follower.leader,
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }

    /// Returns whether this node is the leader.
    pub fn leads(&self) -> bool {
        matches!(self.role, RoleState::Leader(_))
    }

    /// Returns the data of the leader's role, or `None` if this node is not the leader.
    pub fn leader_state(&self) -> Option<&Leader> {
        self.role.as_leader()
    }

    /// Returns whether this node is a voter.
    pub fn is_voter(&self) -> bool {
        self.conf().is_some_and(|conf| conf.is_voter(self.me.node_id))
    }

    /// Returns whether this node is a former member, as far as it knows.
    pub fn is_removed(&self) -> bool {
        let Some(conf) = self.conf() else { return false };
        let is_committed = self.confs.current_index() <= self.commit_index;
        is_committed && conf.was_removed(self.me.node_id) || self.environment.is_removed
    }

    /// Returns whether this node may start an election. This does not require a vote (`election`).
    pub fn may_campaign(&self) -> bool {
        (self.is_voter() || self.campaigns_without_vote()) && !self.is_removed()
    }

    /// Returns whether the next change of the configuration is allowed: the previous one must be
    /// committed, and so must an entry of the leader's term (Ongaro's note of 2015). A leader
    /// without a vote makes no changes.
    pub fn may_change_members(&self) -> bool {
        self.role.as_leader().is_some_and(|leader| {
            leader.has_committed_in_term(&self.confs, self.commit_index) && self.is_voter()
        })
    }
}

/// Deadlines and contacts.
impl Raft {
    /// Returns when to call `tick` next if there is no other input.
    pub fn deadline(&self) -> Option<Time> {
        match self.role.as_leader() {
            Some(leader) => Some(leader.deadline()),
            None => {
                let may_campaign = self.may_campaign() && !self.is_writing_vote();
                let is_needed = self.leader().is_some() || may_campaign;
                let deadline = is_needed.then_some(self.election_timer.deadline);
                deadline.into_iter().chain(self.repeats_requests_at()).min()
            }
        }
    }

    /// Returns the state of the timeouts, for the status of the node and for warnings.
    pub fn timers(&self) -> Timers {
        let may_campaign = !self.leads() && self.may_campaign();
        Timers {
            campaigns_at: may_campaign.then_some(self.election_timer.deadline),
            pre_vote_attempts: self.election_timer.pre_vote_attempts,
            leader_heard_at: self.leader_contact.heard_at,
        }
    }
}
