//! Replaces followers that have lost acknowledged entries, for example because their virtual
//! machine was reset to an older state. Verifies the reports of such losses, and of other
//! violations.
//!
//! Raft assumes that this cannot happen. The leader detects it if a follower rejects an append for
//! lack of an entry that it had acknowledged before this append was sent. The leader then pauses
//! the replication to this follower.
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
//!
//! # Disputes
//!
//! A message that proves a safety violation could be forged.
//!
//! A node has to stop if two nodes lead in the same term, if a leader's log contradicts committed
//! entries, or if a leader proves that the node lost acknowledged entries. But without a secret,
//! anyone can send a message in the name of a member, and a single forged heartbeat would stop a
//! node.
//!
//! So the node drops the message. It sends a challenge to each supposed leader, at the address that
//! it knows (`peers`), and asks in which term that node was last elected:
//!
//! ```text
//!   n0 leads in term 5                 n2                          n1
//!                                       │ ◄── "n1 leads in term 5" (forged?)
//!     ◄── Hello { challenge: 7 } ───────┤──── Hello { challenge: 9 } ──►
//!     ──► Hello { answer: 7, led: 5 } ──►
//!                                       │ ◄── Hello { answer: 9, led: 3 }
//!                                       the message was forged: n2 continues
//! ```
//!
//! If all of them confirm the term, the node stops. Until then it ignores the second leader, so it
//! never follows two leaders in one term. Before a node gives up its log, the reply must also
//! confirm that the leader still replaces it.
//!
//! This protects against attackers that cannot read the node's traffic. Without a secret, they can
//! still forge messages of the actual leader. They can append or contradict entries in this way,
//! and they can start new terms.

use std::collections::BTreeMap;

use crate::raft::StepError;
use crate::raft::event::SuspectedViolation;
use crate::raft::leader::Leader;
use crate::raft::message::{AppendEntries, AppendEntriesReply, AppendOutcome, HeartbeatReply};
use crate::types::ids::{Index, NodeId, Term, Time};
use crate::types::membership::Membership;

use super::context::Context;
use super::diagnostics::failure::{Failure, ObsoleteLog};
use super::members::conf_change::SLOW_DISK_TIMEOUTS;
use super::wire::message::{Hello, LogLost, Message};

/// Time to wait for the replies, as a multiple of the longest election timeout.
const DISPUTE_TIMEOUTS: u64 = 5;

/// Detects lost entries as a leader, and verifies reported violations in any role.
#[derive(Clone, Debug, Default)]
pub struct LostLog {
    /// What each follower of this leader has acknowledged. A record is created when it is needed.
    pub(super) followers: BTreeMap<NodeId, FollowerRecord>,
    /// The reported violation that this node verifies.
    pub(super) open: Option<Dispute>,
    /// Whether a warning about forged messages was logged.
    is_forgery_reported: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FollowerRecord {
    /// The entries that the follower must not lose.
    pub(super) acknowledged: AcknowledgedEntries,
    /// The number of the last append that was sent to it.
    pub(super) last_append_seq: u64,
}

/// A safety violation that is not confirmed yet.
#[derive(Clone, Debug)]
pub(super) struct Dispute {
    pub(super) failure: Failure,
    /// The term in which the supposed leaders were elected.
    term: Term,
    /// The supposed leaders that have not confirmed this term.
    unconfirmed: Vec<NodeId>,
    ends_at: Time,
}

/// The leader.
impl LostLog {
    pub fn on_stepped_down(&mut self) {
        self.followers.clear();
    }

    /// Forgets the nodes that are not members any more.
    pub fn retain_members(&mut self, members: &Membership) {
        self.followers.retain(|node_id, _| members.is_member(*node_id));
    }

    /// Returns this leader and its record of a follower, if this node leads in `term`.
    fn follower_mut<'a>(
        &'a mut self,
        cx: &'a mut Context,
        node_id: NodeId,
        term: Term,
    ) -> Option<(&'a mut Leader, &'a mut FollowerRecord)> {
        Some((cx.leader_for(node_id, term)?, self.followers.entry(node_id).or_default()))
    }

    /// Records that an append is sent to a follower.
    pub fn record_append(&mut self, cx: &mut Context, to: NodeId, m: &AppendEntries) {
        if let Some((_, follower)) = self.follower_mut(cx, to, m.term) {
            follower.last_append_seq = m.seq;
        }
    }

    /// Records an acknowledgement, or checks whether a rejection proves a loss.
    pub fn check_append_reply(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        m: &AppendEntriesReply,
        now: Time,
    ) {
        let leader_last_index = cx.raft.log().last_index();
        let Some((leader, follower)) = self.follower_mut(cx, from, m.term) else { return };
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
                let (index, name) = (entries.last_index, cx.name_of(from));
                cx.warn(format!(
                    "{name} lost entries up to {index} that it had acknowledged: its disk or \
                     virtual machine was set back to an older state"
                ));
            }
            AppendOutcome::Mismatch { .. } | AppendOutcome::Stale => {}
        }
    }

    /// Records the entries that the reply to a heartbeat acknowledges.
    pub fn record_acknowledged(&mut self, cx: &mut Context, from: NodeId, m: &HeartbeatReply) {
        let Some((leader, follower)) = self.follower_mut(cx, from, m.term) else { return };
        if follower.acknowledged.loss.is_none() {
            follower.acknowledged.on_matched(m.matched, leader.seq());
            follower.acknowledged.on_verified(m.verified, m.seq);
        }
    }

    /// Returns whether this node leads, the member has lost acknowledged entries, and the other
    /// voters can replace it.
    pub fn replaces_lost_log(&self, cx: &Context, member: NodeId, now: Time) -> bool {
        let loss = self.followers.get(&member).and_then(|follower| follower.acknowledged.loss);
        // A voter whose disk hangs still answers heartbeats, but lacks the latest entries.
        loss.is_some_and(|loss| is_stored_by_majority(cx, loss.leader_last_index, loss, now))
    }

    /// Replaces the followers that have lost acknowledged entries, or sends the entries again.
    pub fn replace_lost_logs(&mut self, cx: &mut Context, now: Time) {
        let losses = self.followers.iter().filter_map(|(member, follower)| {
            Some((*member, follower.acknowledged.last_index, follower.acknowledged.loss?))
        });
        let (term, last_index) = (cx.raft.term(), cx.raft.log().last_index());
        for (member, index, loss) in losses.collect::<Vec<_>>() {
            if self.replaces_lost_log(cx, member, now) {
                cx.send(member, Message::LogLost(LogLost { term, index }));
            } else if now > resends_at(cx, loss, now)
                && let Some((leader, follower)) = self.follower_mut(cx, member, term)
            {
                follower.acknowledged = AcknowledgedEntries::default();
                leader.resume(member, last_index);
                let name = cx.name_of(member);
                cx.warn(format!(
                    "{name} receives its lost entries again and keeps its log, because there is \
                     no majority without it"
                ));
            }
        }
    }
}

/// Disputes.
impl LostLog {
    /// Handles a notice of the current leader. It could be outdated or forged, so the leader has to
    /// confirm its decision before this node gives up its log.
    pub fn on_log_lost(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        m: LogLost,
        now: Time,
    ) -> Result<(), StepError> {
        if !cx.raft.follows(from, m.term) {
            return Ok(());
        }
        let reason = ObsoleteLog::EntriesLost { leader: cx.name_of(from), index: m.index };
        self.dispute(cx, Failure::LogObsolete(reason), &[from], now);
        Err(StepError::Disputed)
    }

    /// Drops a report of lost entries, because the leader sends entries again. A confirmation that
    /// is still in transit would be outdated.
    pub fn on_entries_received(&mut self) {
        self.open.take_if(|dispute| matches!(dispute.failure, Failure::LogObsolete(_)));
    }

    /// Handles a violation that the algorithm has reported.
    pub fn on_violation(
        &mut self,
        cx: &mut Context,
        violation: SuspectedViolation,
        leaders: &[NodeId],
        now: Time,
    ) {
        let failure = match violation {
            SuspectedViolation::TwoLeaders { term, one, other } => {
                Failure::TwoLeaders { term, one: cx.name_of(one), other: cx.name_of(other) }
            }
            SuspectedViolation::CommittedContradicted { leader, index } => {
                Failure::CommittedContradicted { leader: cx.name_of(leader), index }
            }
        };
        self.dispute(cx, failure, leaders, now);
    }

    /// Starts to verify a violation that a message proves if `leaders` really lead in the current
    /// term.
    fn dispute(&mut self, cx: &mut Context, failure: Failure, leaders: &[NodeId], now: Time) {
        // Only one violation is verified at a time. Otherwise forged messages could cancel the
        // challenges.
        if self.open.as_ref().is_some_and(|open| now < open.ends_at) {
            return;
        }
        let me = cx.raft.me().node_id;
        let unconfirmed: Vec<_> = leaders.iter().copied().filter(|leader| *leader != me).collect();
        assert!(!unconfirmed.is_empty(), "no other node can confirm: {failure}");
        cx.trace_step(|| format!("verifies a reported safety violation: {failure}"));
        for leader in &unconfirmed {
            cx.peers.challenge_again(*leader, now);
        }
        let ends_at = now.plus(cx.config.raft.election_timeout_us.1 * DISPUTE_TIMEOUTS);
        let term = cx.raft.term();
        self.open = Some(Dispute { failure, term, unconfirmed, ends_at });
    }

    /// Handles the reply to a challenge, which contains the last term in which `from` was elected.
    pub fn resolve_dispute(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        reply: &Hello,
        has_restarted: bool,
        now: Time,
    ) {
        let (current_term, leader, elected_in) = (cx.raft.term(), cx.raft.leader(), reply.led);
        let Some(dispute) = &mut self.open else { return };
        // In a later term, lost entries and votes do not matter any more. This node may have
        // received the entries again, and may even lead.
        let is_lost_log = matches!(dispute.failure, Failure::LogObsolete(_));
        let is_recovered = is_lost_log && dispute.term != current_term;
        if now >= dispute.ends_at || is_recovered {
            self.open = None;
            return;
        }
        let Some(position) = dispute.unconfirmed.iter().position(|leader| *leader == from) else {
            return;
        };
        let term = dispute.term;
        // Keep the log unless the sender still leads: an election may need this node's vote.
        let is_replaced = reply.confirms_lost_log && leader == Some(from);
        if elected_in == term && (!is_lost_log || is_replaced) {
            dispute.unconfirmed.remove(position);
            if dispute.unconfirmed.is_empty() {
                let failure = dispute.failure.clone();
                cx.fail(failure);
            }
            return;
        }
        self.open = None;
        // The message may be authentic, but outdated: the leader no longer replaces this node, was
        // elected again in a later term, or has forgotten its election in a restart.
        if elected_in >= term || has_restarted {
            return;
        }
        if !std::mem::replace(&mut self.is_forgery_reported, true) {
            let name = cx.name_of(from);
            cx.warn(format!(
                "dropped a message that named {name} as the leader of term {term}, which {name} \
                 denies: somebody forges messages; give the cluster a secret"
            ));
        }
        if cx.raft.follows(from, term) {
            cx.raft.step_down("the messages of its leader were forged", now);
        }
    }
}

/// Returns whether a majority has the log up to `index`, and has answered since the detection.
fn is_stored_by_majority(cx: &Context, index: Index, loss: Loss, now: Time) -> bool {
    cx.members().is_some_and(|it| cx.reaches_majority(it, index, loss.detected_at, now))
}

/// Returns when the leader stops waiting for a majority without the follower.
fn resends_at(cx: &Context, loss: Loss, now: Time) -> Time {
    let has_answers = is_stored_by_majority(cx, Index(0), loss, now);
    let timeouts = if has_answers { SLOW_DISK_TIMEOUTS } else { 1 };
    // A round trip can take longer than the election timeout.
    let timeout_us = cx.raft.contact_timeout_us();
    loss.detected_at.plus(timeouts * timeout_us)
}

/// The entries that a follower has acknowledged, and whether it still has them.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct AcknowledgedEntries {
    last_index: Index,
    /// The follower had the entries before it received any message with a higher number.
    pub(super) seq: u64,
    loss: Option<Loss>,
}

/// When the leader detected a loss, and the end of its log at this time.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
struct Loss {
    detected_at: Time,
    leader_last_index: Index,
}

impl AcknowledgedEntries {
    /// Records an acknowledgement that arrived when `last_seq` was the leader's latest message.
    fn on_matched(&mut self, index: Index, last_seq: u64) {
        if index > self.last_index {
            (self.last_index, self.seq) = (index, last_seq);
        }
    }

    /// Records that the follower had the entries up to `index` when it answered the heartbeat
    /// `seq`. This leaves few numbers that a forged rejection could use.
    fn on_verified(&mut self, index: Index, seq: u64) {
        if index >= self.last_index {
            self.seq = self.seq.max(seq);
        }
    }

    /// Returns whether the rejection of the append `seq` proves a loss. `agrees_to` is the last
    /// index at which the follower's log can agree with the leader's.
    fn are_contradicted_by(&self, seq: u64, agrees_to: Index) -> bool {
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

    /// A follower can reject an append, and then accept a copy of it. The rejection can arrive
    /// last.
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
