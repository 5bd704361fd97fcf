//! Snapshots: the replicated state at one index, which replaces the log up to there (Raft §7).
//!
//! The protocol does not interpret the bytes of a snapshot. Two snapshots with the same
//! `SnapshotMeta` have the same bytes, so a new leader can continue the transfer of the previous
//! one.

use crate::types::conf_state::ConfState;
use crate::types::ids::{Index, Term};
use crate::types::liveness::LivenessTable;
use crate::types::membership::Membership;
use crate::types::snapshot_data::SnapshotData;

/// Maximum size of a snapshot in bytes.
pub const MAX_SNAPSHOT_BYTES: u64 = 1 << 36;
/// Maximum size of a small snapshot in bytes. It fits into one message.
const MAX_SMALL_BYTES: u64 = 59_000;

/// Identifies a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotMeta {
    /// The index of the last entry that it covers.
    pub index: Index,
    pub term: Term,
    pub length: u64,
    /// The CRC-32 checksum of its bytes.
    pub checksum: u32,
}

impl SnapshotMeta {
    /// Returns whether the snapshot needs several messages.
    pub fn is_large(&self) -> bool {
        self.length > MAX_SMALL_BYTES
    }
}

/// A snapshot, with the parts of it that the protocol needs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Snapshot {
    pub id: SnapshotMeta,
    /// The index of the entry that contained these members.
    pub members_index: Index,
    /// The members of the cluster at the snapshot's index.
    pub members: Membership,
    /// Which of them were up at the snapshot's index.
    pub liveness: LivenessTable,
    /// Whether the data contain the state of the user's state machine. Otherwise, this node has
    /// stored it elsewhere, and other nodes cannot use the snapshot.
    pub is_complete: bool,
    /// The encoded snapshot, as it is sent and stored. It includes the members.
    pub data: SnapshotData,
}

impl Snapshot {
    /// Returns the configuration at the snapshot's index.
    pub fn conf_state(&self) -> ConfState {
        self.members.conf_state()
    }

    /// Returns whether this snapshot covers more entries than the other one, or covers the same
    /// entries and only this one is complete.
    pub fn improves_on(&self, other: Option<&Snapshot>) -> bool {
        other.is_none_or(|other| {
            (self.id.index, self.is_complete) > (other.id.index, other.is_complete)
        })
    }
}

/// The result of storing a `SnapshotPart`.
#[derive(Debug)]
pub enum StoredPart {
    /// The part is stored, and more will follow.
    Incomplete,
    /// All bytes are stored, and the snapshot can be installed.
    Complete(Box<Snapshot>),
    /// All bytes were received, but they are not a valid snapshot. Contains the reason.
    Invalid(&'static str),
}
