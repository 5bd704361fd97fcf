//! Checks that messages are sent only after the state in them is durable, and that a node votes at
//! most once per term.

use super::{ClusterHistory, DiskImage, Property, PropertyResult, ensure};
use crate::cluster::Cluster;
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::message::{AppendOutcome, RaftMessage};
use crate::types::ids::{Index, NodeId, Term};

/// The term, vote and cluster id in a message, and the entries that it acknowledges, are durable
/// before it is sent.
pub const DURABLE_FIRST: Property = Property {
    name: "Durable Before Sent",
    source: "Raft Figure 2: updated on stable storage before responding",
};

/// A node id votes at most once per term, even if the node restarts.
pub const VOTE_ONCE: Property =
    Property { name: "One Vote Per Term", source: "Raft §5.2: first come, first served" };

impl ClusterHistory {
    /// Checks that a message of `cluster` depends only on the content of `disk`, and that it
    /// contains no second vote in the same term.
    pub fn check_outgoing(
        &mut self,
        cluster: &Cluster,
        disk: &DiskImage,
        envelope: &Envelope,
    ) -> PropertyResult {
        let cluster_id = envelope.cluster;
        ensure(&DURABLE_FIRST, cluster_id.0 == 0 || disk.hard.cluster == Some(cluster_id), || {
            format!("sends cluster id {cluster_id} before it is durable")
        })?;
        let term = term_of(&envelope.message);
        // The reply to a heartbeat of the current leader may be sent earlier if it acknowledges no
        // entries.
        let is_early_reply = matches!(
            &envelope.message,
            Message::Raft(RaftMessage::HeartbeatReply(m)) if m.seq > 0 && m.matched == Index(0)
        );
        ensure(&DURABLE_FIRST, disk.hard.term >= term || is_early_reply, || {
            format!("sends term {term} before it is durable")
        })?;
        if let Some(candidate) = vote_in(envelope) {
            self.check_vote(cluster, disk, term, candidate)?;
        }
        self.check_acknowledgement(disk, &envelope.message)
    }

    fn check_vote(
        &mut self,
        cluster: &Cluster,
        disk: &DiskImage,
        term: Term,
        candidate: NodeId,
    ) -> PropertyResult {
        let key = (cluster.raft().me().node_id, term);
        let first = *self.votes.entry(key).or_insert(candidate);
        ensure(&VOTE_ONCE, first == candidate, || {
            format!("votes for {first} and {candidate} in term {term}")
        })?;
        let is_durable = disk.hard.term > term || disk.hard.voted_for == Some(candidate);
        ensure(&DURABLE_FIRST, is_durable, || {
            format!("votes in term {term} before the vote is durable")
        })
    }

    fn check_acknowledgement(&self, disk: &DiskImage, message: &Message) -> PropertyResult {
        let matched = acknowledged_by(message);
        // An acknowledgement from an earlier term was correct when it was created. Before it is
        // sent, later leaders may have replaced the acknowledged entries.
        if disk.had_before_later_term(matched, term_of(message)) {
            return Ok(());
        }
        let is_long_enough = disk.last_index() >= matched;
        let is_known = disk.covers(matched)
            || self.entries.contains_key(&(
                disk.hard.cluster.unwrap_or_default(),
                matched,
                disk.term_at(matched).unwrap_or_default(),
            ));
        ensure(&DURABLE_FIRST, is_long_enough && (is_known || matched == Index(0)), || {
            format!("acknowledges {matched}, but the disk ends at {}", disk.last_index())
        })
    }
}

/// Returns the current term of the sender, or 0 if the message does not contain it. A `PreVote`
/// contains only the term of a possible election.
pub fn term_of(message: &Message) -> Term {
    match message {
        Message::Raft(RaftMessage::PreVote(_)) => Term(0),
        _ => message.term().unwrap_or_default(),
    }
}

/// Returns the index up to which the sender acknowledges its log with this message, or 0.
pub fn acknowledged_by(message: &Message) -> Index {
    match message {
        Message::Raft(RaftMessage::AppendEntriesReply(m)) => match m.outcome {
            AppendOutcome::Matched { index } => index,
            _ => Index(0),
        },
        Message::Raft(RaftMessage::HeartbeatReply(m)) => m.matched,
        _ => Index(0),
    }
}

/// Returns the candidate that the sender votes for with this message. `None` if it is not a vote.
pub fn vote_in(envelope: &Envelope) -> Option<NodeId> {
    match envelope.message.raft()? {
        RaftMessage::RequestVote(_) => Some(envelope.from.node_id),
        RaftMessage::RequestVoteReply(m) if m.granted => Some(envelope.to.node_id),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::message::AppendEntriesReply;
    use crate::raft::{HardState, WriteBatch};
    use crate::types::internal_entry::InternalEntry;
    use crate::types::log_entry::{LogEntry, Payload};

    /// Seed 41110298 with `--members` gave a false alarm: three writes completed at once, and the
    /// second one replaced entries whose acknowledgement had waited for the first one.
    #[test]
    fn an_acknowledgement_may_be_sent_after_later_leaders_have_replaced_its_entries() {
        let mut disk = DiskImage::default();
        for (term, from, count) in [(1, 1, 3), (2, 4, 0), (3, 2, 1), (4, 3, 0)] {
            let (term, payload) = (Term(term), Payload::Internal(InternalEntry::Empty));
            let hard = Some(HardState { term, ..HardState::default() });
            let entries = vec![LogEntry { term, payload }; count];
            disk.write(&WriteBatch {
                hard,
                from: Some(Index(from)),
                entries,
                ..Default::default()
            });
        }
        let is_valid = |term, index| {
            let outcome = AppendOutcome::Matched { index: Index(index) };
            let reply = AppendEntriesReply { term: Term(term), seq: 1, outcome };
            let message = Message::Raft(RaftMessage::AppendEntriesReply(reply));
            ClusterHistory::for_long_runs().check_acknowledgement(&disk, &message).is_ok()
        };
        assert!(is_valid(2, 3));
        assert!(!is_valid(2, 4), "the disk never had this entry");
        assert!(!is_valid(3, 3), "the leader of this term has removed the entry");
    }
}
