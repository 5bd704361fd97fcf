//! Finds the memberships in the log, with their names and addresses.
//!
//! The algorithm knows only the node ids in each membership, and the index of its entry
//! (`ConfHistory`). The rest is in that entry, or in the snapshot that covers it.

use crate::raft::conf_history::ConfHistory;
use crate::raft::log::Log;
use crate::raft::message::AppendEntries;
use crate::raft::{PersistedState, Raft};
use crate::types::ids::{ClusterId, Index};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::Membership;
use crate::types::snapshot::Snapshot;

/// The memberships in the latest snapshot and the log of a node.
#[derive(Clone, Copy)]
pub struct Memberships<'a> {
    raft: &'a Raft,
}

impl<'a> Memberships<'a> {
    pub(super) fn of(raft: &'a Raft) -> Memberships<'a> {
        Memberships { raft }
    }

    /// Returns the membership that is in force at `index`, and the index of its entry.
    pub fn at(self, index: Index) -> Option<(Index, &'a Membership)> {
        let (since, _) = *self.raft.confs().at(index)?;
        Some((since, find(self.raft.snapshots().latest(), self.raft.log(), since)))
    }

    /// Returns the latest membership. It is in force as soon as it is in the log, committed or not.
    pub fn current(self) -> Option<&'a Membership> {
        self.at(Index(u64::MAX)).map(|(_, members)| members)
    }

    /// Returns the membership before the latest one, unless a snapshot covers the latest one.
    pub fn before_current(self) -> Option<&'a Membership> {
        self.at(self.raft.confs().current_index().previous()).map(|(_, members)| members)
    }
}

/// Returns a copy of the latest membership of a node that is not running.
pub fn stored_members(state: &PersistedState) -> Option<Membership> {
    latest_stored(state).map(|(_, members)| members.clone())
}

/// Returns the latest membership of a node that is not running, and the index of its entry.
pub(super) fn latest_stored(state: &PersistedState) -> Option<(Index, &Membership)> {
    let (snapshot, log) = (state.snapshot.as_ref(), &state.log);
    let (since, _) = *ConfHistory::of(snapshot, log).at(Index(u64::MAX))?;
    Some((since, find(snapshot, log, since)))
}

/// Returns the content of an entry with these members.
pub(super) fn members_payload(members: Membership) -> Payload {
    Payload::Internal(InternalEntry::Members(Box::new(members)))
}

/// Returns the membership that an entry contains.
pub(super) fn members_in(entry: &LogEntry) -> Option<&Membership> {
    entry.payload.as_internal()?.members()
}

/// Returns whether each membership in an append belongs to `cluster`, and names no change after its
/// own entry.
pub(super) fn has_valid_members(append: &AppendEntries, cluster: Option<ClusterId>) -> bool {
    (1..).zip(append.entries.iter()).all(|(position, entry)| {
        members_in(entry).is_none_or(|members| {
            let index = Index(append.prev_log_index.0.saturating_add(position));
            Some(members.cluster) == cluster && members.history.last_index() <= index
        })
    })
}

/// Returns the membership of the entry at `index`, which the `ConfHistory` must list.
fn find<'a>(snapshot: Option<&'a Snapshot>, log: &'a Log, index: Index) -> &'a Membership {
    match snapshot {
        Some(snapshot) if snapshot.members_index == index => &snapshot.members,
        _ => log.entry(index).and_then(members_in).expect("the log contains each configuration"),
    }
}
