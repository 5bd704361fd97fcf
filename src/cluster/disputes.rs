//! Verifies messages that prove a safety violation, because they could be forged.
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
//! confirm that the leader still replaces it (`lost_entries`).
//!
//! This protects against attackers that cannot read the node's traffic. Without a secret, they can
//! still forge messages of the actual leader. They can append or contradict entries in this way,
//! and they can start new terms.

use crate::cluster::wire::membership::Hello;
use crate::raft::event::SuspectedViolation;
use crate::types::ids::{NodeId, Term, Time};

use super::{Cluster, Failure};

/// Time to wait for the replies, as a multiple of the longest election timeout.
const DISPUTE_TIMEOUTS: u64 = 5;

/// A safety violation that is not confirmed yet.
#[derive(Clone, Debug)]
pub struct Dispute {
    failure: Failure,
    /// The term in which the supposed leaders were elected.
    term: Term,
    /// The supposed leaders that have not confirmed this term.
    unconfirmed: Vec<NodeId>,
    ends_at: Time,
}

/// The reported safety violation that a node verifies.
#[derive(Clone, Debug, Default)]
pub struct Disputes {
    open: Option<Dispute>,
    /// Whether a warning about forged messages was logged.
    is_forgery_reported: bool,
}

impl Disputes {
    /// Drops a report of lost entries, because the leader sends entries again. A confirmation that
    /// is still in transit would be outdated.
    pub(super) fn on_entries_received(&mut self) {
        self.open.take_if(|dispute| matches!(dispute.failure, Failure::LogObsolete(_)));
    }
}

impl Cluster {
    /// Handles a violation that the algorithm has reported.
    pub(super) fn on_violation(
        &mut self,
        violation: SuspectedViolation,
        leaders: &[NodeId],
        now: Time,
    ) {
        let failure = match violation {
            SuspectedViolation::TwoLeaders { term, one, other } => {
                Failure::TwoLeaders { term, one: self.name_of(one), other: self.name_of(other) }
            }
            SuspectedViolation::CommittedContradicted { leader, index } => {
                Failure::CommittedContradicted { leader: self.name_of(leader), index }
            }
        };
        self.dispute(failure, leaders, now);
    }

    /// Starts to verify a violation that a message proves if `leaders` really lead in the current
    /// term.
    pub(super) fn dispute(&mut self, failure: Failure, leaders: &[NodeId], now: Time) {
        // Only one violation is verified at a time. Otherwise forged messages could cancel the
        // challenges.
        if self.disputes.open.as_ref().is_some_and(|open| now < open.ends_at) {
            return;
        }
        let me = self.raft.me().node_id;
        let unconfirmed: Vec<_> = leaders.iter().copied().filter(|leader| *leader != me).collect();
        assert!(!unconfirmed.is_empty(), "no other node can confirm: {failure}");
        self.trace_step(|| format!("verifies a reported safety violation: {failure}"));
        for leader in &unconfirmed {
            self.peers.challenge_again(*leader, now);
        }
        let ends_at = now.plus(self.config.raft.election_timeout_us.1 * DISPUTE_TIMEOUTS);
        let term = self.raft.term();
        self.disputes.open = Some(Dispute { failure, term, unconfirmed, ends_at });
    }

    /// Handles the reply to a challenge, which contains the last term in which `from` was elected.
    pub(super) fn resolve_dispute(
        &mut self,
        from: NodeId,
        reply: &Hello,
        has_restarted: bool,
        now: Time,
    ) {
        let (current_term, leader, elected_in) = (self.raft.term(), self.raft.leader(), reply.led);
        let Some(dispute) = &mut self.disputes.open else { return };
        // In a later term, lost entries and votes do not matter any more. This node may have
        // received the entries again, and may even lead.
        let is_lost_log = matches!(dispute.failure, Failure::LogObsolete(_));
        let is_recovered = is_lost_log && dispute.term != current_term;
        if now >= dispute.ends_at || is_recovered {
            self.disputes.open = None;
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
                self.fail(failure);
            }
            return;
        }
        self.disputes.open = None;
        // The message may be authentic, but outdated: the leader no longer replaces this node, was
        // elected again in a later term, or has forgotten its election in a restart.
        if elected_in >= term || has_restarted {
            return;
        }
        if !std::mem::replace(&mut self.disputes.is_forgery_reported, true) {
            let name = self.name_of(from);
            self.warn(format!(
                "dropped a message that named {name} as the leader of term {term}, which {name} \
                 denies: somebody forges messages; give the cluster a secret"
            ));
        }
        if self.raft.follows(from, term) {
            self.raft.step_down("the messages of its leader were forged", now);
        }
    }

    /// Returns the violation that stopped this node, or that is being verified.
    #[cfg(any(test, feature = "sim"))]
    pub fn suspected_failure(&self) -> Option<&Failure> {
        self.failure.as_ref().or(self.disputes.open.as_ref().map(|dispute| &dispute.failure))
    }
}
