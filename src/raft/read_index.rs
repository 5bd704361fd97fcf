//! Linearizable reads without a log entry (ReadIndex, thesis §6.4).
//!
//! ```text
//!   node                        leader                         followers
//!     ReadIndex { id }     ──►    remembers its commit index
//!                                 Heartbeat { seq: 7 }     ──►
//!                                                          ◄──   replies, seq 7 or later
//!                                 a majority has replied: it was still the leader
//!     ReadIndexReply       ◄──    { id, index }
//!     waits until `index` is applied, then reads its own state
//! ```
//!
//! Reads that arrive between two flushes share one round of heartbeats. Only replies to messages of
//! this round or later ones confirm it. The leader starts no round before it has committed an entry
//! of its own term: until then it may not know the latest committed entry (Raft §8).
//!
//! Lost messages are not repeated. The node asks again with a new `id`.

use std::collections::VecDeque;

use crate::types::ids::{Index, NodeInstance, Time};
use crate::types::limit::Limit;

use super::event::{RaftEvent, ReadState, Recipient};
use super::message::{RaftMessage, ReadIndex, ReadIndexReply};
use super::{Raft, StepError};

/// Maximum number of reads that a leader keeps. It drops further ones, and their nodes ask again.
const MAX_PENDING_READS: Limit<usize> = Limit::new(4096, 2..=6);

/// A read that waits for its index. `from` is `None` for a read of this node. It includes the boot
/// id, because a restarted node uses the same ids for other reads.
#[derive(Clone, Copy, Debug)]
pub struct PendingRead {
    pub(super) from: Option<NodeInstance>,
    pub(super) id: u64,
}

/// The reads that one round of heartbeats confirms.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
struct ReadRound {
    seq: u64,
    index: Index,
    reads: Vec<PendingRead>,
}

/// The reads that wait for a leader's confirmation.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct ReadIndexQueue {
    /// Reads without a round. They wait for the next flush, or for the first commit in the term of
    /// the leader.
    waiting: Vec<PendingRead>,
    rounds: VecDeque<ReadRound>,
}

impl ReadIndexQueue {
    /// Returns whether reads wait for the replies to a round of heartbeats.
    pub(super) fn has_rounds(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// Adds a read of another node, or of this node if `from` is `None`.
    pub(super) fn push(&mut self, from: Option<NodeInstance>, id: u64) -> Result<(), StepError> {
        let confirming: usize = self.rounds.iter().map(|round| round.reads.len()).sum();
        if confirming + self.waiting.len() >= MAX_PENDING_READS.get() {
            return Err(StepError::Full);
        }
        self.waiting.push(PendingRead { from, id });
        Ok(())
    }

    /// Assigns all waiting reads to the round of heartbeats `seq`. They read the state at `index`.
    fn begin_round(&mut self, seq: u64, index: Index) {
        assert!(!self.waiting.is_empty(), "round {seq} has no reads");
        if let Some(previous) = self.rounds.back() {
            let is_later = seq > previous.seq && index >= previous.index;
            assert!(is_later, "round {seq} for {index} after {previous:?}");
        }
        let reads = std::mem::take(&mut self.waiting);
        self.rounds.push_back(ReadRound { seq, index, reads });
    }

    /// Returns the reads of all rounds up to `acked_seq`, which a majority has answered.
    pub(super) fn confirm(&mut self, acked_seq: u64) -> Vec<(PendingRead, Index)> {
        let mut confirmed = Vec::new();
        while self.rounds.front().is_some_and(|round| round.seq <= acked_seq) {
            if let Some(ReadRound { index, reads, .. }) = self.rounds.pop_front() {
                confirmed.extend(reads.into_iter().map(|read| (read, index)));
            }
        }
        confirmed
    }
}

impl Raft {
    pub(super) fn on_read_index(
        &mut self,
        from: NodeInstance,
        m: ReadIndex,
    ) -> Result<(), StepError> {
        let leader = self.role.as_leader_mut().ok_or(StepError::NotLeader)?;
        leader.reads.push(Some(from), m.id)
    }

    /// Starts one round of heartbeats for all reads that have none yet. Only voters confirm it.
    pub(super) fn flush_reads(&mut self, now: Time) {
        let commit_index = self.commit_index;
        let Some((leader, conf)) = self.role.as_leader_mut().zip(self.confs.current()) else {
            return;
        };
        // Before the first commit of its term, the leader may not know the latest committed entry
        // (Raft §8).
        if leader.reads.waiting.is_empty() || commit_index < leader.term_start {
            return;
        }
        let last_seq = leader.seq;
        let voters = leader.read_recipients(conf, leader.reads.rounds.len(), now);
        let seq = self.send_heartbeats(&voters, now);
        // A reply to an earlier message may be older than the reads.
        assert!(seq > last_seq, "round {seq} started before its reads");
        if let Some(leader) = self.role.as_leader_mut() {
            leader.reads.begin_round(seq, commit_index);
        }
        self.confirm_reads();
    }

    /// Answers the reads whose round a majority has confirmed.
    pub(super) fn confirm_reads(&mut self) {
        let Some(conf) = self.confs.current() else { return };
        let leader = self.role.as_leader_mut().filter(|leader| leader.reads.has_rounds());
        let Some(leader) = leader else { return };
        let acked_seq = leader.quorum_seq(conf);
        let committed = leader.term_start..=self.commit_index;
        for (read, index) in leader.reads.confirm(acked_seq) {
            assert!(committed.contains(&index), "a read at {index}, not in {committed:?}");
            self.answer_read(read.from, read.id, index);
        }
    }

    /// Sends the index of a confirmed read to `from`, or to this node if `from` is `None`.
    pub(super) fn answer_read(&mut self, from: Option<NodeInstance>, id: u64, index: Index) {
        match from {
            None => self.emit(RaftEvent::ReadConfirmed(ReadState { id, index })),
            Some(from) => {
                let message = RaftMessage::ReadIndexReply(ReadIndexReply { id, index });
                let (to, write) = (Recipient::Instance(from), self.writes.hard_gate());
                self.check_outgoing(from.node_id, &message, write);
                self.emit(RaftEvent::Message { to, message, write });
            }
        }
    }
}
