//! Limits the part of the log that the state machine has not applied yet.
//!
//! A snapshot covers only applied entries, so the other ones cannot be compacted. Without a limit,
//! a slow state machine would let memory and disk usage grow for as long as the load lasts.
//!
//! - A leader accepts no proposals while it is at the limit. Its own clients use free space
//!   immediately, but other nodes have to send their proposals again. So these may exceed the limit
//!   by a quarter. The leader's own clients may do so while they have less than their share.
//! - A follower at twice the limit accepts no entries and reports this in its heartbeat replies.
//!   The leader continues without it. If the leader compacts its log in the meantime, the follower
//!   gets a snapshot. If the follower is needed for a majority, the cluster slows down to its
//!   speed.
//!
//! The log that a node has recovered at its start does not count for the second limit, because it is
//! in memory anyway. It can be long if the state is large.
//!
//! A voter that would accept no proposals waits once before it starts an election, so that another
//! voter can become the leader.
//!
//! A follower rejects entries only while its state machine has committed entries to apply. So it
//! never waits for a commit that itself depends on the follower.

use crate::raft::Raft;
use crate::types::ids::Index;

/// The size of the backlog at which a leader stops accepting proposals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BacklogLimit {
    pub entries: u64,
    /// Their size in bytes.
    pub bytes: usize,
}

impl BacklogLimit {
    /// The limit of real nodes: more than any network or disk has in flight.
    pub const DEFAULT: BacklogLimit = BacklogLimit { entries: 262_144, bytes: 32 * 1024 * 1024 };

    fn is_reached_by(self, raft: &Raft) -> bool {
        unapplied_entries(raft) >= self.entries || raft.unapplied_bytes() >= self.bytes
    }
}

/// The node whose client has sent a command, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proposer {
    Leader,
    OtherNode,
}

/// Decides whether the log of a node may grow.
#[derive(Clone, Debug)]
pub(super) struct Backlog {
    limit: BacklogLimit,
    /// Number of entries that the state machine of a leader can apply in time.
    pub(super) pace: u64,
    /// The entries that were recovered at the start, until all of them are applied.
    recovered: BacklogLimit,
    recovered_last: Index,
    /// Number of proposals that this leader has recently accepted from its own clients, and from
    /// those of all other nodes.
    accepted_own: u64,
    accepted_others: u64,
}

impl Backlog {
    /// Creates the limits of a node that has just started.
    pub(super) fn new(limit: BacklogLimit, raft: &Raft) -> Backlog {
        let (entries, bytes) = (unapplied_entries(raft), raft.unapplied_bytes());
        Backlog {
            limit,
            pace: u64::MAX,
            recovered: BacklogLimit { entries, bytes },
            recovered_last: raft.log().last_index(),
            accepted_own: 0,
            accepted_others: 0,
        }
    }

    /// Records that the state machine has applied the log up to `index`.
    pub(super) fn on_applied(&mut self, index: Index) {
        if index >= self.recovered_last {
            self.recovered = BacklogLimit { entries: 0, bytes: 0 };
        }
    }

    /// Returns whether a leader with this number of followers has room for another proposal.
    pub(super) fn has_room(&self, raft: &Raft, followers: u64, proposer: Proposer) -> bool {
        let BacklogLimit { mut entries, mut bytes } = self.leader_limit();
        // The share of the leader's clients is the average of those of the other nodes.
        if proposer == Proposer::OtherNode || self.accepted_own * followers < self.accepted_others {
            entries = entries.saturating_add(entries / 4 + 1);
            bytes = bytes.saturating_add(bytes / 4);
        }
        !BacklogLimit { entries, bytes }.is_reached_by(raft)
    }

    /// Records that this leader has accepted a proposal.
    pub(super) fn on_accepted(&mut self, proposer: Proposer) {
        match proposer {
            Proposer::Leader => self.accepted_own += 1,
            Proposer::OtherNode => self.accepted_others += 1,
        }
        if self.accepted_own + self.accepted_others > self.leader_limit().entries {
            // Older proposals count less and less.
            self.accepted_own /= 2;
            self.accepted_others /= 2;
        }
    }

    /// Returns whether this node would accept no proposals if it were the leader, because it has to
    /// apply many committed entries.
    pub(super) fn blocks_proposals(&self, raft: &Raft) -> bool {
        raft.last_applied() < raft.applicable() && self.leader_limit().is_reached_by(raft)
    }

    /// Returns the limit for a leader, which depends on the speed of its state machine.
    fn leader_limit(&self) -> BacklogLimit {
        BacklogLimit { entries: self.limit.entries.min(self.pace), ..self.limit }
    }

    /// Returns whether this node has reached the limit of a follower.
    pub(super) fn is_log_full(&self, raft: &Raft) -> bool {
        let entries = 2 * self.limit.entries + self.recovered.entries;
        let bytes = 2 * self.limit.bytes + self.recovered.bytes;
        BacklogLimit { entries, bytes }.is_reached_by(raft)
    }
}

/// Returns the number of entries that the state machine has not applied yet, committed or not.
fn unapplied_entries(raft: &Raft) -> u64 {
    raft.log().last_index().0.saturating_sub(raft.last_applied().0)
}
