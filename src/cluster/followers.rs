//! The data that a leader keeps about each follower in addition to its `Progress`. The algorithm
//! does not need this data.

use crate::raft::leader::Leader;
use crate::types::ids::{Index, NodeId, Term, Time};

use super::Cluster;
use super::partial_snapshot::PartialSnapshotReports;
use crate::raft::message::HeartbeatReply;

/// The data about one follower. It is created when it is first needed.
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct FollowerRecord {
    /// The entries that it must not lose (`lost_entries`).
    pub(super) acknowledged: AcknowledgedEntries,
    /// The number of the last append that was sent to it.
    pub(super) last_append_seq: u64,
    /// Whether its current instance has reported that its state machine is not stalled.
    pub(super) has_working_machine: bool,
    /// Whether it was logged that its current instance gets no snapshot (`machines`).
    pub(super) is_denied_snapshot: bool,
    /// The part of an earlier leader's snapshot that it has reported (`choose_snapshot`).
    pub(super) partial_snapshot: PartialSnapshotReports,
}

impl Cluster {
    /// Records whether the state machine of a follower works. Late replies are ignored.
    pub(super) fn record_machine_state(&mut self, from: NodeId, reply: &HeartbeatReply) {
        if let Some((leader, follower)) = self.follower_mut(from, reply.term)
            && reply.seq >= leader.acked_seq(from)
        {
            follower.has_working_machine = !reply.stalled;
        }
    }

    /// Returns the record of a follower, if this node leads.
    pub(super) fn follower(&self, node_id: NodeId) -> Option<&FollowerRecord> {
        self.raft.leader_state()?.progress().get(&node_id)?;
        self.duties.as_ref()?.followers.get(&node_id)
    }

    /// Returns whether the state machine of a follower is known to work.
    pub(super) fn has_working_machine(&self, node_id: NodeId) -> bool {
        self.follower(node_id).is_some_and(|follower| follower.has_working_machine)
            && !self.machines().is_missing_on(node_id)
    }

    /// Returns this leader and its record of a follower, if this node leads in `term`.
    pub(super) fn follower_mut(
        &mut self,
        node_id: NodeId,
        term: Term,
    ) -> Option<(&mut Leader, &mut FollowerRecord)> {
        let duties = self.duties.as_mut().filter(|_| self.raft.term() == term)?;
        let leader =
            self.raft.leader_state_mut().filter(|it| it.progress().contains_key(&node_id))?;
        Some((leader, duties.followers.entry(node_id).or_default()))
    }
}

/// The entries that a follower has acknowledged, and whether it still has them.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct AcknowledgedEntries {
    pub(super) last_index: Index,
    /// The follower had the entries before it received any message with a higher number.
    pub(super) seq: u64,
    pub(super) loss: Option<Loss>,
}

/// When the leader detected a loss, and the end of its log at this time.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct Loss {
    pub(super) detected_at: Time,
    pub(super) leader_last_index: Index,
}

impl AcknowledgedEntries {
    /// Records an acknowledgement that arrived when `last_seq` was the leader's latest message.
    pub(super) fn on_matched(&mut self, index: Index, last_seq: u64) {
        if index > self.last_index {
            (self.last_index, self.seq) = (index, last_seq);
        }
    }

    /// Records that the follower had the entries up to `index` when it answered the heartbeat `seq`.
    /// This leaves few numbers that a forged rejection could use.
    pub(super) fn on_verified(&mut self, index: Index, seq: u64) {
        if index >= self.last_index {
            self.seq = self.seq.max(seq);
        }
    }

    /// Returns whether the rejection of the append `seq` proves a loss. `agrees_to` is the last index
    /// at which the follower's log can agree with the leader's.
    pub(super) fn are_contradicted_by(&self, seq: u64, agrees_to: Index) -> bool {
        seq > self.seq && agrees_to < self.last_index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state after the entries up to 5 were acknowledged, with 10 messages sent.
    fn acknowledged() -> AcknowledgedEntries {
        let mut entries = AcknowledgedEntries::default();
        assert!(!entries.are_contradicted_by(1, Index(0)), "nothing was acknowledged");
        entries.on_matched(Index(5), 10);
        entries
    }

    /// A follower can reject an append, and then accept a copy of it. The rejection can arrive last.
    #[test]
    fn a_rejection_proves_a_loss_only_if_its_append_was_sent_after_the_acknowledgement() {
        let mut entries = acknowledged();
        entries.on_matched(Index(5), 20);
        let proves_loss = [8, 10, 11].map(|seq| entries.are_contradicted_by(seq, Index(4)));
        assert_eq!(proves_loss, [false, false, true]);
        assert!(!entries.are_contradicted_by(11, Index(5)), "only a later entry is missing");
        entries.on_matched(Index(7), 30);
        assert_eq!([30, 31].map(|seq| entries.are_contradicted_by(seq, Index(5))), [false, true]);
    }

    /// Otherwise, a forged rejection would need to guess only one of very many numbers.
    #[test]
    fn a_later_heartbeat_reply_with_the_entries_disproves_a_rejection() {
        for (seq, verified, proves_loss) in [(11, 5, true), (13, 4, true), (13, 5, false)] {
            let mut entries = acknowledged();
            entries.on_verified(Index(verified), seq);
            entries.on_verified(Index(5), 1);
            assert_eq!(entries.are_contradicted_by(12, Index(3)), proves_loss);
        }
    }
}
