//! The persistent state of a node.

use crate::types::ids::{ClusterId, Index, NodeId, Term, WriteNumber};
use crate::types::log_entry::LogEntry;
use crate::types::membership::Membership;
use crate::types::role::Role;
use crate::types::snapshot::Snapshot;

use super::conf_history::{ConfHistory, members_at};
use super::log::Log;

/// The part of the persistent state that must be durable before any message depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct HardState {
    /// The cluster that this log belongs to; `None` while the node is uninitialized.
    pub cluster: Option<ClusterId>,
    pub term: Term,
    /// The candidate that received this node's vote in the current term.
    pub voted_for: Option<NodeId>,
}

/// A write with its complete content. `entries` replace the log from `from` on.
///
/// After a crash, the last entries of the write may be missing. But a write that contains term,
/// vote and cluster is atomic. Otherwise the disk could contain a log without its cluster, or a
/// cluster without its bootstrap record.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// Its number, which is reported when the write completes.
    pub number: WriteNumber,
    /// Term, vote and cluster, if they changed.
    pub hard: Option<HardState>,
    /// The first index that changed; `None` if the log did not change.
    pub from: Option<Index>,
    /// The new entries from there on.
    pub entries: Vec<LogEntry>,
    /// A snapshot from the leader that replaces the previous log. It must be durable before the
    /// rest.
    pub install: Option<Snapshot>,
}

impl WriteBatch {
    /// Returns the approximate size of the entries in bytes.
    pub fn size_bytes(&self) -> usize {
        self.entries.iter().map(LogEntry::size_bytes).sum()
    }
}

/// The state that a node has when it starts.
#[derive(Clone, Debug)]
pub struct PersistedState {
    pub node_id: NodeId,
    /// Term, vote and cluster.
    pub hard: HardState,
    /// The latest snapshot. It may overlap with the start of the log.
    pub snapshot: Option<Snapshot>,
    pub log: Log,
}

impl PersistedState {
    /// Returns the role of the node before it has received a message.
    pub fn role(&self) -> Role {
        match ConfHistory::of(self.snapshot.as_ref(), &self.log).current() {
            _ if self.hard.cluster.is_none() => Role::Uninitialized,
            Some(conf) if conf.is_voter(self.node_id) => Role::Follower,
            Some(conf) if conf.was_removed(self.node_id) => Role::Removed,
            _ => Role::Learner,
        }
    }

    /// Returns the latest membership, and the index of its entry.
    pub fn members(&self) -> Option<(Index, &Membership)> {
        let (snapshot, log) = (self.snapshot.as_ref(), &self.log);
        let (since, _) = *ConfHistory::of(snapshot, log).at(Index(u64::MAX))?;
        Some((since, members_at(snapshot, log, since)))
    }

    /// Drops the log and the snapshot, because the next start reads them from disk.
    pub fn without_log(self) -> PersistedState {
        PersistedState { hard: self.hard, ..PersistedState::empty(self.node_id) }
    }

    /// Returns the state of a node with an empty log.
    pub fn empty(node_id: NodeId) -> PersistedState {
        PersistedState { node_id, hard: HardState::default(), snapshot: None, log: Log::new() }
    }
}
