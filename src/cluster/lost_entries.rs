//! Followers that have lost acknowledged entries, for example because their virtual machine was
//! reset to an older state.
//!
//! Raft assumes that this cannot happen. The leader detects it if a follower rejects an append for
//! lack of an entry that it had acknowledged before this append was sent. The leader then pauses the
//! replication to this follower.
//!
//! Such a follower may have lost its votes as well, so it is replaced like a node without a log:
//! the leader notifies it at each heartbeat, and the follower starts over with a new node id. Until
//! the replacement is committed, the leader needs a majority of the current voters without the
//! follower. If there is none, the replacement would stop the cluster. In this case, the follower
//! keeps its log and receives the entries again.
//!
//! The leader can change its decision until the follower gives up its log. If another voter fails
//! just after the last confirmation, a cluster of three stops until that voter returns. The leader
//! also cannot detect a hung disk that has nothing to write.

use crate::cluster::members::conf_change::SLOW_DISK_TIMEOUTS;
use crate::cluster::wire::message::{LogLost, Message};
use crate::raft::StepError;
use crate::raft::message::{AppendEntries, AppendEntriesReply, AppendOutcome, HeartbeatReply};
use crate::types::ids::{Index, NodeId, Time};

use super::followers::{AcknowledgedEntries, Loss};
use super::{Cluster, Failure, ObsoleteLog};

/// The follower.
impl Cluster {
    /// Handles a notice of the current leader. It could be outdated or forged, so the leader has to
    /// confirm its decision before this node gives up its log (`disputes`).
    pub(super) fn on_log_lost(
        &mut self,
        from: NodeId,
        m: LogLost,
        now: Time,
    ) -> Result<(), StepError> {
        if !self.raft.follows(from, m.term) {
            return Ok(());
        }
        let reason = ObsoleteLog::EntriesLost { leader: self.name_of(from), index: m.index };
        self.dispute(Failure::LogObsolete(reason), &[from], now);
        Err(StepError::Disputed)
    }
}

/// The leader.
impl Cluster {
    /// Records that an append is sent to a follower.
    pub(super) fn record_append(&mut self, to: NodeId, m: &AppendEntries) {
        if let Some((_, follower)) = self.follower_mut(to, m.term) {
            follower.last_append_seq = m.seq;
        }
    }

    /// Records an acknowledgement, or checks whether a rejection proves a loss.
    pub(super) fn check_append_reply(&mut self, from: NodeId, m: &AppendEntriesReply, now: Time) {
        let leader_last_index = self.raft.log().last_index();
        let Some((leader, follower)) = self.follower_mut(from, m.term) else { return };
        let entries = &mut follower.acknowledged;
        // A forged rejection could use the number of a later heartbeat or chunk.
        let may_answer_append = m.seq <= follower.last_append_seq;
        match m.outcome {
            _ if entries.loss.is_some() => {}
            AppendOutcome::Matched { index } => entries.on_matched(index, leader.seq()),
            AppendOutcome::Mismatch { hint_index, .. }
                if may_answer_append && entries.are_contradicted_by(m.seq, hint_index) =>
            {
                entries.loss = Some(Loss { detected_at: now, leader_last_index });
                leader.pause(from);
                let (index, name) = (entries.last_index, self.name_of(from));
                self.warn(format!(
                    "{name} lost entries up to {index} that it had acknowledged: its disk or \
                     virtual machine was set back to an older state"
                ));
            }
            AppendOutcome::Mismatch { .. } | AppendOutcome::Stale => {}
        }
    }

    /// Records the entries that the reply to a heartbeat acknowledges.
    pub(super) fn record_acknowledged(&mut self, from: NodeId, m: &HeartbeatReply) {
        let Some((leader, follower)) = self.follower_mut(from, m.term) else { return };
        if follower.acknowledged.loss.is_none() {
            follower.acknowledged.on_matched(m.matched, leader.seq());
            follower.acknowledged.on_verified(m.verified, m.seq);
        }
    }

    /// Returns whether this node leads, the member has lost acknowledged entries, and the other
    /// voters can replace it.
    pub(super) fn replaces_lost_log(&self, member: NodeId, now: Time) -> bool {
        let loss = self.follower(member).and_then(|follower| follower.acknowledged.loss);
        // A voter whose disk hangs still answers heartbeats, but lacks the latest entries.
        loss.is_some_and(|loss| self.is_stored_by_majority(loss.leader_last_index, loss, now))
    }

    /// Returns whether a majority has the log up to `index`, and has answered since the detection.
    fn is_stored_by_majority(&self, index: Index, loss: Loss, now: Time) -> bool {
        self.members().is_some_and(|it| self.reaches_majority(it, index, loss.detected_at, now))
    }

    /// Returns when the leader stops waiting for a majority without the follower.
    fn resends_at(&self, loss: Loss, now: Time) -> Time {
        let has_answers = self.is_stored_by_majority(Index(0), loss, now);
        let timeouts = if has_answers { SLOW_DISK_TIMEOUTS } else { 1 };
        // A round trip can take longer than the election timeout.
        let timeout_us = self.raft.contact_timeout_us();
        loss.detected_at.plus(timeouts * timeout_us)
    }

    /// Replaces the followers that have lost acknowledged entries, or sends the entries again.
    pub(super) fn replace_lost_logs(&mut self, now: Time) {
        let Some(duties) = &self.duties else { return };
        let losses = duties.followers.iter().filter_map(|(member, follower)| {
            Some((*member, follower.acknowledged.last_index, follower.acknowledged.loss?))
        });
        let (term, last_index) = (self.raft.term(), self.raft.log().last_index());
        for (member, index, loss) in losses.collect::<Vec<_>>() {
            if self.replaces_lost_log(member, now) {
                self.send(member, Message::LogLost(LogLost { term, index }));
            } else if now > self.resends_at(loss, now)
                && let Some((leader, follower)) = self.follower_mut(member, term)
            {
                follower.acknowledged = AcknowledgedEntries::default();
                leader.resume(member, last_index);
                let name = self.name_of(member);
                self.warn(format!(
                    "{name} receives its lost entries again and keeps its log, because there is \
                     no majority without it"
                ));
            }
        }
    }
}
