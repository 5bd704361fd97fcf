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

use crate::ids::{Index, NodeId};

use super::Raft;
use super::leader::Leader;
use super::log::Log;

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
}

/// The entries after the last applied one, committed or not.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Backlog {
    /// The last entry that the state machine has applied or received in a snapshot.
    pub(super) applied: Index,
    /// Size of all entries after it, in bytes.
    bytes: usize,
    /// The entries that were recovered at the start, until all of them are applied.
    recovered: BacklogLimit,
    recovered_last: Index,
    /// Number of proposals that this leader has recently accepted from its own clients, and from
    /// those of all other nodes.
    accepted_own: u64,
    accepted_others: u64,
}

impl Backlog {
    /// Creates the backlog of a log in which a snapshot covers the entries up to `applied`.
    pub fn new(log: &Log, applied: Index) -> Backlog {
        let bytes = log.from(applied.next()).map(|(_, entry)| entry.size_bytes()).sum();
        let recovered_last = log.last_index();
        let recovered = BacklogLimit { entries: recovered_last.0 - applied.0, bytes };
        Backlog { applied, bytes, recovered, recovered_last, accepted_own: 0, accepted_others: 0 }
    }

    /// Records that an entry of this size was appended.
    pub fn appended(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Records that the entries from `from` on are about to be removed from the log.
    pub fn truncated(&mut self, log: &Log, from: Index) {
        let removed: usize = log.from(from).map(|(_, entry)| entry.size_bytes()).sum();
        assert!(removed <= self.bytes, "removes {removed} of {} bytes", self.bytes);
        self.bytes -= removed;
    }

    /// Records that a snapshot replaced the log.
    pub fn installed(&mut self, index: Index) {
        (self.applied, self.bytes) = (index, 0);
    }

    /// Records that the state machine has applied the log up to `index`.
    pub(super) fn advance(&mut self, log: &Log, index: Index) {
        if index <= self.applied {
            return;
        }
        let applied = log.from(self.applied.next()).take_while(|(at, _)| *at <= index);
        let bytes: usize = applied.map(|(_, entry)| entry.size_bytes()).sum();
        assert!(bytes <= self.bytes, "applies {bytes} of {} bytes", self.bytes);
        self.bytes -= bytes;
        self.applied = index;
        if index >= self.recovered_last {
            self.recovered = BacklogLimit { entries: 0, bytes: 0 };
        }
    }

    /// Returns the size of the entries, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Raft {
    /// Returns the number of entries that the state machine has not applied yet, committed or not.
    pub(super) fn unapplied(&self) -> u64 {
        self.log.last_index().0.saturating_sub(self.backlog.applied.0)
    }

    /// Returns the number of entries that the state machine can apply now, but has not applied yet.
    pub(super) fn unapplied_commits(&self) -> u64 {
        self.applicable().0.saturating_sub(self.backlog.applied.0)
    }

    /// Returns whether this leader currently rejects proposals of the clients of `proposer`.
    pub(super) fn is_full(&self, leader: &Leader, proposer: NodeId) -> bool {
        if leader.pauses_proposals() {
            return true;
        }
        let BacklogLimit { mut entries, mut bytes } = self.leader_limit();
        let Backlog { accepted_own, accepted_others, .. } = self.backlog;
        let others = leader.progress.len() as u64;
        // The share of the leader's clients is the average of those of the other nodes.
        if proposer != self.me.node_id || accepted_own * others < accepted_others {
            entries = entries.saturating_add(entries / 4 + 1);
            bytes = bytes.saturating_add(bytes / 4);
        }
        self.is_beyond(BacklogLimit { entries, bytes })
    }

    /// Records that this leader has accepted a proposal of a client of `proposer`.
    pub(super) fn on_accepted(&mut self, proposer: NodeId) {
        let max_total = self.leader_limit().entries;
        let Backlog { accepted_own, accepted_others, .. } = &mut self.backlog;
        let count = if proposer == self.me.node_id { accepted_own } else { accepted_others };
        *count += 1;
        if self.backlog.accepted_own + self.backlog.accepted_others > max_total {
            // Older proposals count less and less.
            self.backlog.accepted_own /= 2;
            self.backlog.accepted_others /= 2;
        }
    }

    /// Returns whether this node would accept no proposals if it were the leader, because it has to
    /// apply many committed entries.
    pub(super) fn would_be_full(&self) -> bool {
        self.unapplied_commits() > 0 && self.is_beyond(self.leader_limit())
    }

    /// Returns the limit for a leader, which depends on the speed of its state machine.
    fn leader_limit(&self) -> BacklogLimit {
        let BacklogLimit { entries, bytes } = self.config.unapplied;
        BacklogLimit { entries: entries.min(self.environment.pace), bytes }
    }

    fn is_beyond(&self, limit: BacklogLimit) -> bool {
        self.unapplied() >= limit.entries || self.backlog.bytes >= limit.bytes
    }

    /// Returns whether this node currently rejects entries from the leader, because its state
    /// machine is too far behind: the backlog has reached twice the limit, and contains committed
    /// entries.
    pub(super) fn refuses_entries(&self) -> bool {
        let (BacklogLimit { entries, bytes }, recovered) =
            (self.config.unapplied, self.backlog.recovered);
        let limit = BacklogLimit {
            entries: 2 * entries + recovered.entries,
            bytes: 2 * bytes + recovered.bytes,
        };
        self.is_beyond(limit) && self.unapplied_commits() > 0
    }
}
