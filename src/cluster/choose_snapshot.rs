//! Chooses the snapshot for a follower that needs compacted entries.
//!
//! Usually this is the leader's latest snapshot. But the follower may have received most of a large
//! snapshot from an earlier leader. It then reports this part before each rejection of an append,
//! and the leader fetches the rest from another member (`fetch_snapshot`).

use crate::raft::message::{AppendEntriesReply, AppendOutcome, InstallSnapshotReply};
use crate::raft::snapshot_transfer::{SnapshotSender, SnapshotSource};
use crate::types::ids::{NodeId, Term, Time};

use super::Cluster;
use super::partial_snapshot::{PartialSnapshot, PartialSnapshotReports};

/// The follower.
impl Cluster {
    /// Returns the report to send before this reply, if the reply is a rejection and this node has a
    /// part of a large snapshot.
    pub(super) fn partial_snapshot_report(
        &self,
        reply: &AppendEntriesReply,
    ) -> Option<InstallSnapshotReply> {
        let incoming = self.raft.snapshots().incoming.as_ref()?;
        let (id, received) = (incoming.id(), incoming.received());
        let is_rejection = matches!(reply.outcome, AppendOutcome::Mismatch { .. });
        let report = InstallSnapshotReply { term: reply.term, seq: reply.seq, id, received };
        (is_rejection && id.is_large() && received > 0).then_some(report)
    }
}

/// The leader.
impl Cluster {
    /// Records the part of a large snapshot that a follower reports in reply to a probe.
    pub(super) fn record_partial_snapshot(&mut self, from: NodeId, m: &InstallSnapshotReply) {
        if let Some((leader, follower)) = self.follower_mut(from, m.term)
            && leader.progress()[&from].is_probing()
            && m.id.is_large()
        {
            follower.partial_snapshot.add(PartialSnapshot { id: m.id, received: m.received });
        }
    }

    /// Forgets the reports of a follower that receives entries from the log. By the time it needs a
    /// snapshot, they would be out of date.
    pub(super) fn forget_unneeded_reports(&mut self, from: NodeId, term: Term) {
        let Some((leader, follower)) = self.follower_mut(from, term) else { return };
        let progress = &leader.progress()[&from];
        if !progress.is_probing() && !progress.is_receiving_snapshot() {
            follower.partial_snapshot = PartialSnapshotReports::default();
        }
    }

    /// Starts a transfer to a follower. If the latest snapshot is incomplete or unreadable, requests
    /// a new one instead. The follower still needs it, because no other event of a flush changes the
    /// log or the role.
    pub(super) fn on_snapshot_needed(&mut self, node_id: NodeId, now: Time) {
        let differs = self.machines().differs(node_id);
        let Some((leader, follower)) = self.follower_mut(node_id, self.raft.term()) else { return };
        if differs {
            if !std::mem::replace(&mut follower.is_denied_snapshot, true) {
                self.warn(format!(
                    "{} needs a snapshot, but gets none, because only one of the two nodes has a \
                     state machine. Start it with the same program as this node, and with an empty \
                     directory",
                    self.name_of(node_id)
                ));
            }
            return;
        }
        let match_index = leader.progress()[&node_id].match_index();
        let partial = follower.partial_snapshot.take().filter(|it| it.id.index > match_index);
        if let Some(partial) = partial.filter(|partial| self.should_continue(*partial)) {
            self.start_search(node_id, partial, now);
            let sender = SnapshotSender::of(partial.id, SnapshotSource::Pending);
            self.raft.send_snapshot(node_id, sender, now);
        } else if let Some(sender) = self.raft.snapshots().sendable().map(SnapshotSender::new) {
            self.raft.send_snapshot(node_id, sender, now);
        } else if let Some(duties) = &mut self.duties {
            duties.needs_complete_snapshot = true;
        }
    }

    /// Returns whether to send the rest of another leader's snapshot. The log must contain its last
    /// entry, and the rest must be shorter than this leader's snapshot.
    fn should_continue(&self, PartialSnapshot { id, received }: PartialSnapshot) -> bool {
        let own = self.raft.snapshots().sendable().map(|own| own.id);
        let is_own_better = own.is_some_and(|own| own == id || own.length <= id.length - received);
        !is_own_better && self.raft.log().term_at(id.index) == Some(id.term)
    }
}
