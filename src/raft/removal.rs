//! Nodes that have no vote: former members, and learners.
//!
//! A node is *removed* if the committed membership lists it as a former member, or if another node
//! notifies it. It then starts no elections and sends no client requests to the leader. A leader
//! ignores the messages of a former member, including newer terms. The only exception is a notice
//! that the leader was removed. Followers ignore the candidacy of a former member while they hear
//! from a leader (thesis §4.2.3). So a former member that follows the protocol cannot disturb the
//! cluster.
//!
//! # Elections without a vote
//!
//! Two kinds of nodes start elections although they are not voters according to their own logs,
//! because they may be the only ones with the newest log:
//!
//! - a former voter whose removal is not known to be committed (thesis §4.2.2)
//! - a node that has refused a pre-vote because its own log is newer. The candidate counts it as a
//!   voter, and may need its vote.
//!
//! They need the votes of a majority in their own logs, and do not count themselves. When such a
//! leader has committed its log, it transfers the leadership to a voter.

use crate::ids::{Index, Time};
use crate::membership::Membership;

use super::Raft;
use super::message::RemovedNotice;
use super::trace::{RaftTrace, TraceLevel};
use super::types::{InternalEntry, Payload};

impl Raft {
    /// Returns whether this node is a voter.
    pub(super) fn is_voter(&self) -> bool {
        self.members().is_some_and(|members| members.is_voter(self.me.node_id))
    }

    /// Returns whether this node starts elections without a vote, see the introduction of this
    /// module.
    pub(super) fn campaigns_without_vote(&self) -> bool {
        let is_removal_uncommitted = || {
            let before = self.membership.before_current();
            self.membership.current_index() > self.commit_index
                && before.is_some_and(|members| members.is_voter(self.me.node_id))
        };
        self.election_timer.refused_older_log || is_removal_uncommitted()
    }

    /// Returns whether another node has reported the removal of this node, and the notice is still
    /// valid. `members` is the latest membership.
    pub(super) fn is_removed_by_notice(&self, members: &Membership) -> bool {
        let members_index = self.membership.current_index();
        self.removal_notice.is_some_and(|notice| {
            let is_newest = notice.index > members_index
                || notice.index == members_index && !members.names(self.me.node_id);
            is_newest || self.contradicts_latest_membership(notice)
        })
    }

    /// Returns whether a notice proves that the latest membership in the log will never be
    /// committed. That membership is later than the notice, and may contain this node again.
    fn contradicts_latest_membership(&self, notice: RemovedNotice) -> bool {
        let members_index = self.membership.current_index();
        let has_other_entry =
            notice.index > self.commit_index && !self.entry_removes_self(notice.index);
        // The terms of committed entries never decrease.
        let has_older_term = members_index > self.commit_index
            && self.log.term_at(members_index).is_some_and(|term| term < notice.commit_term);
        has_other_entry || has_older_term
    }

    /// Returns whether the entry at `index` contains a membership without this node.
    fn entry_removes_self(&self, index: Index) -> bool {
        match self.log.entry(index).map(|entry| &entry.payload) {
            Some(Payload::Internal(InternalEntry::Members(members))) => {
                !members.names(self.me.node_id)
            }
            _ => false,
        }
    }

    /// Handles a notice that this node was removed.
    pub(super) fn on_removed(&mut self, notice: RemovedNotice, now: Time) {
        let was_removed = self.is_removed();
        self.removal_notice = self.removal_notice.max(Some(notice));
        if !was_removed && self.is_removed() {
            if !self.role.is_follower() || self.leader().is_some() {
                self.step_down("was removed", now);
            }
            self.trace_removal();
        }
    }

    /// Logs the removal of this node once.
    pub(super) fn trace_removal(&mut self) {
        let is_removed = self.is_removed();
        if is_removed != self.reporting.removal {
            self.reporting.removal = is_removed;
            if is_removed {
                let notice_index = self.removal_notice.map_or(Index(0), |notice| notice.index);
                let index = notice_index.max(self.membership.current_index());
                self.trace(TraceLevel::Changes, || RaftTrace::Removed(index));
            }
        }
    }
}
