//! The entries of the log that the protocol writes itself.
//!
//! The Raft algorithm reads only their `conf_state`, and replicates them like the commands of a
//! client. So a new kind needs no change in `raft`.

use crate::types::conf_state::ConfState;
use crate::types::liveness::{LivenessEntry, LivenessUpdate, Tags, tag_bytes};
use crate::types::membership::Membership;

/// An entry that the protocol itself writes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum InternalEntry {
    /// No content: the first entry of a leader's term (Raft §8).
    Empty,
    /// The members of the cluster from this entry on (Raft §6, thesis §4.1).
    Members(Box<Membership>),
    /// A member went up or down (`liveness`). If the failure detector is enabled, a leader starts
    /// its term with such an entry for itself.
    Liveness(LivenessEntry),
    /// A member went up, and has tags.
    Tagged(Box<(LivenessEntry, Tags)>),
    /// The cluster time in microseconds (`engine::ticks`).
    Tick(u64),
    /// The cluster was restored from an export at this Unix time, in microseconds
    /// (`storage::detach`).
    Restored(u64),
}

impl InternalEntry {
    /// Returns a liveness entry. It contains the tags if its member is up.
    pub fn of_liveness(entry: LivenessEntry, tags: &Tags) -> InternalEntry {
        match entry.up && !tags.is_empty() {
            true => InternalEntry::Tagged(Box::new((entry, tags.clone()))),
            false => InternalEntry::Liveness(entry),
        }
    }

    /// Returns the effect on the liveness of the members. `members` returns those at this entry.
    pub fn liveness_update<'a>(
        &'a self,
        members: impl FnOnce() -> Option<&'a Membership>,
    ) -> Option<LivenessUpdate<'a>> {
        match self {
            InternalEntry::Liveness(entry) => Some(LivenessUpdate::Liveness(*entry, members()?)),
            InternalEntry::Tagged(up) => Some(LivenessUpdate::Tagged(up.0, &up.1, members()?)),
            InternalEntry::Members(members) => Some(LivenessUpdate::Membership(members)),
            InternalEntry::Empty | InternalEntry::Tick(_) | InternalEntry::Restored(_) => None,
        }
    }

    /// Returns the membership that this entry contains.
    pub fn members(&self) -> Option<&Membership> {
        match self {
            InternalEntry::Members(members) => Some(members),
            _ => None,
        }
    }

    /// Returns the configuration that starts with this entry.
    pub fn conf_state(&self) -> Option<ConfState> {
        self.members().map(Membership::conf_state)
    }

    /// Returns the approximate memory that the entry needs on a node, in bytes.
    #[cold]
    pub fn memory_bytes(&self) -> usize {
        // The factor leaves room for the `ConfState`, and for the overhead of many small allocations.
        self.members().map_or(self.size_bytes(), |members| 2 * members.memory_bytes())
    }

    /// Returns the approximate size of the entry in a datagram, in bytes.
    #[inline]
    pub fn size_bytes(&self) -> usize {
        match self {
            InternalEntry::Empty => 8,
            InternalEntry::Members(members) => 32 + members.members.len() * 64,
            InternalEntry::Liveness(_) => 32,
            InternalEntry::Tagged(up) => 32 + 4 * up.1.len() + tag_bytes(&up.1),
            InternalEntry::Tick(_) | InternalEntry::Restored(_) => 16,
        }
    }
}
