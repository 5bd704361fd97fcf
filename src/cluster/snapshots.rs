//! Chooses the snapshot for a follower that needs compacted entries, and checks received ones. The
//! engine creates, stores and decodes snapshots.
//!
//! A follower gets the latest snapshot of the leader. Each node takes its own snapshots, so a
//! transfer starts again after a change of the leader.
//!
//! The initial state of a state machine may contain data. So a member without a log always starts
//! with a snapshot, unless it has no state machine.
//!
//! # State machines with their own storage
//!
//! When the node starts, such a state machine may have applied more entries than the latest
//! snapshot covers. A new leader may then raise its commit index (`recover_commit_index`). A node
//! stops if the state belongs to another log (`check_machine_index`).

use std::collections::BTreeSet;

use crate::raft::leader::Leader;
use crate::raft::snapshot_transfer::{SnapshotPart, SnapshotSender};
use crate::raft::{PersistedState, StepError};
use crate::types::ids::{Index, NodeId, Time};
use crate::types::limit::Limit;
use crate::types::membership::Membership;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::context::Context;
use super::diagnostics::failure::{Failure, InputError};

/// A follower accepts no further chunks while it has to store more than this number of bytes.
const MAX_UNSTORED_BYTES: Limit<usize> = Limit::new(32 * 1024 * 1024, 0..=2_000);

/// The snapshots that this node sends and receives.
#[derive(Clone, Debug, Default)]
pub struct Snapshots {
    /// Size of the received snapshot parts that wait for the disk, in bytes. A part stays in memory
    /// even if its transfer has ended, so this includes parts of earlier snapshots.
    pub(super) unstored_bytes: usize,
    /// The last entry that the user's state machine had applied before this start. This entry is
    /// committed.
    machine_index: Index,
    /// The followers of this leader for whose current instance it has logged that they get no
    /// snapshot (`machines`).
    pub(super) denied: BTreeSet<NodeId>,
    /// Whether a follower needed a snapshot in the last flush, and none could be sent.
    needs_complete_snapshot: bool,
}

impl Snapshots {
    /// Returns whether the latest snapshot is unreadable, or is incomplete although a member needs
    /// it.
    pub fn needs_complete_snapshot(&self, cx: &Context) -> bool {
        self.needs_complete_snapshot || cx.raft.snapshots().is_unreadable()
    }

    /// Forgets which followers have waited for a snapshot. The flush reports them again.
    pub fn begin_flush(&mut self) {
        self.needs_complete_snapshot = false;
    }

    /// Stops all transfers of a snapshot that cannot be read, and releases its file. Returns
    /// whether this node needs a new snapshot from now on.
    pub fn on_unreadable_snapshot(&mut self, cx: &mut Context, id: SnapshotMeta) -> bool {
        let needs_snapshot = cx.raft.snapshots_mut().mark_unreadable(id);
        if let Some(leader) = cx.raft.leader_state_mut() {
            leader.abort_all_transfers(id);
        }
        self.recover_commit_index(cx);
        needs_snapshot
    }

    /// Records the last entry of this log that the user's state machine had applied before this start.
    pub fn set_machine_index(&mut self, index: Index) {
        self.machine_index = index;
    }

    /// Stops this node if its state machine would skip `new_entry`, although this entry was
    /// appended after the start of this node.
    pub fn check_machine_index(&self, cx: &mut Context, new_entry: Index) {
        let applied = self.machine_index;
        if applied >= new_entry && cx.failure.is_none() {
            cx.fail(Failure::MachineAhead { applied, new_entry });
        }
    }

    /// Raises the commit index to the last entry that the state machine had applied before the node
    /// started. The log of a leader contains all committed entries (Raft §5.4).
    ///
    /// If the state machine stores its state itself, it can be ahead of the latest snapshot.
    /// Another member may need a snapshot before it can acknowledge any entry. If the latest one is
    /// incomplete or unreadable, the leader has to create another one. This is only possible when
    /// all entries that the state machine has applied are committed.
    ///
    /// The first snapshot of a cluster needs the bootstrap record. No log has another first entry.
    fn recover_commit_index(&self, cx: &mut Context) {
        let is_needed = self.needs_complete_snapshot || cx.raft.snapshots().latest().is_some();
        let is_unsendable = is_needed && cx.raft.snapshots().sendable().is_none();
        let applied = self.machine_index.max(Index(1));
        // The state machine cannot have applied an entry of this term before the node started.
        if is_unsendable && cx.raft.leader_state().is_some_and(|it| applied < it.term_start()) {
            cx.raft.restore_commit_index(applied);
        }
    }
}

/// The follower.
impl Snapshots {
    /// Takes the next received part of a snapshot, if it has at least `min_bytes` or is the last
    /// one. The caller stores it, and then calls `on_part_stored`.
    pub fn take_snapshot_part(
        &mut self,
        cx: &mut Context,
        min_bytes: usize,
    ) -> Option<SnapshotPart> {
        let part = cx.raft.snapshots_mut().incoming.as_mut()?.take_part(min_bytes)?;
        self.set_unstored_bytes(cx, self.unstored_bytes + part.data.len());
        Some(part)
    }

    /// Records that a part of this length no longer waits for the disk.
    pub fn on_part_stored(&mut self, cx: &mut Context, bytes: usize) {
        self.set_unstored_bytes(cx, self.unstored_bytes - bytes);
    }

    fn set_unstored_bytes(&mut self, cx: &mut Context, bytes: usize) {
        self.unstored_bytes = bytes;
        cx.raft.environment_mut().accepts_chunks = bytes <= MAX_UNSTORED_BYTES.get();
    }
}

/// The leader.
impl Snapshots {
    /// Checks the index of the state machine, and recovers the commit index from it.
    pub fn on_became_leader(&self, cx: &mut Context) {
        if let Some(term_start) = cx.raft.leader_state().map(Leader::term_start) {
            self.check_machine_index(cx, term_start);
        }
        self.recover_commit_index(cx);
    }

    pub fn on_stepped_down(&mut self) {
        (self.denied, self.needs_complete_snapshot) = Default::default();
    }

    /// Allows another warning about a follower that has restarted.
    pub fn on_restart(&mut self, follower: NodeId) {
        self.denied.remove(&follower);
    }

    /// Forgets the nodes that are not members any more.
    pub fn retain_members(&mut self, members: &Membership) {
        self.denied.retain(|node_id| members.is_member(*node_id));
    }

    /// Starts a transfer to a follower. If the latest snapshot is incomplete or unreadable,
    /// requests a new one instead. The follower still needs it, because no other event of a flush
    /// changes the log or the role.
    pub fn on_snapshot_needed(&mut self, cx: &mut Context, node_id: NodeId, now: Time) {
        if cx.machines().differs(node_id) {
            if self.denied.insert(node_id) {
                cx.warn(format!(
                    "{} needs a snapshot, but gets none, because only one of the two nodes has a \
                     state machine. Start it with the same program as this node, and with an empty \
                     directory",
                    cx.name_of(node_id)
                ));
            }
        } else if let Some(sender) = cx.raft.snapshots().sendable().map(SnapshotSender::new) {
            cx.raft.send_snapshot(node_id, sender, now);
        } else {
            self.needs_complete_snapshot = true;
            self.recover_commit_index(cx);
        }
    }
}

/// Returns whether this leader is sending its latest snapshot, and this is a large one.
pub fn is_sending_latest_snapshot(cx: &Context, now: Time) -> bool {
    let latest = cx.raft.snapshots().latest().map(|it| it.id).filter(SnapshotMeta::is_large);
    let mut followers = cx.raft.leader_state().into_iter().flat_map(Leader::progress);
    followers.any(|(follower, progress)| {
        let is_latest = progress.sender().is_some_and(|sender| Some(sender.id()) == latest);
        is_latest && cx.raft.is_in_contact(*follower, now)
    })
}

/// Checks a snapshot that was received and decoded.
pub fn check_received(cx: &Context, snapshot: &Snapshot) -> Result<(), InputError> {
    if cx.failure.is_some() {
        return Err(InputError::Failed);
    }
    if Some(snapshot.members.cluster) != cx.raft.hard_state().cluster {
        return Err(InputError::ForeignCluster);
    }
    if !snapshot.is_complete {
        return Err(StepError::Malformed.into());
    }
    Ok(())
}

/// Returns the state that a restart would find if all writes were complete.
pub fn into_saved(cx: Context) -> PersistedState {
    let term_start = cx.raft.leader_state().map(|leader| leader.term_start());
    let mut saved = cx.raft.into_saved();
    // This leader has neither sent nor applied the entries of its term. With them, a log in
    // memory would grow with each start, until it reaches the index of the state machine.
    if let Some(Failure::MachineAhead { new_entry, .. }) = cx.failure
        && term_start == Some(new_entry)
    {
        saved.log.truncate_from(new_entry);
    }
    saved
}
