//! The main loop of [`Raft`]: messages, timeouts, requests and completed writes are the inputs, and
//! events and writes are the outputs.

use bytes::Bytes;

use crate::types::ids::{Index, NodeInstance, Time, WriteNumber};
use crate::types::snapshot::SnapshotMeta;

use super::event::RaftEvent;
use super::message::{RaftMessage, ReadIndex};
use super::write_tracker::WriteRequest;
use super::{Raft, StepError};
use crate::types::log_entry::Payload;

/// The work for the disk at the end of a batch of inputs.
#[derive(Debug)]
pub struct RaftReady {
    pub write: Option<WriteRequest>,
    /// A complete snapshot from the leader that is not decoded yet. It is never returned together
    /// with a write, because the content of a write is taken from the current log.
    pub assembled: Option<(SnapshotMeta, Bytes)>,
}

impl Raft {
    /// Processes a Raft message from a member. An error is the reason why the content of the
    /// message was ignored. This node may still have adopted its term.
    pub fn step(
        &mut self,
        instance: NodeInstance,
        message: RaftMessage,
        now: Time,
    ) -> Result<(), StepError> {
        let from = instance.node_id;
        self.check_incoming(from, &message);
        match message {
            RaftMessage::PreVote(m) => self.on_pre_vote(from, m, now),
            RaftMessage::PreVoteReply(m) => self.on_pre_vote_reply(from, m, now),
            RaftMessage::RequestVote(m) => self.on_request_vote(from, m, now),
            RaftMessage::RequestVoteReply(m) => self.on_request_vote_reply(from, m, now),
            RaftMessage::AppendEntries(m) => return self.on_append_entries(from, m, now),
            RaftMessage::AppendEntriesReply(m) => {
                return self.on_append_entries_reply(from, m, now);
            }
            RaftMessage::Heartbeat(m) => return self.on_heartbeat(from, m, now),
            RaftMessage::HeartbeatReply(m) => return self.on_heartbeat_reply(from, m, now),
            RaftMessage::CommitNotice(m) => return self.on_commit_notice(from, m, now),
            RaftMessage::ReadIndex(m) => return self.on_read_index(instance, m),
            // The reply may come from a leader that was deposed since. The index is still valid,
            // because this leader was confirmed after the request.
            RaftMessage::ReadIndexReply(m) => self.answer_read(None, m.id, m.index),
            RaftMessage::InstallSnapshot(m) => return self.on_install_snapshot(from, m, now),
            RaftMessage::InstallSnapshotReply(m) => {
                return self.on_install_snapshot_reply(from, m, now);
            }
            RaftMessage::TimeoutNow(m) => self.on_timeout_now(from, m, now),
        }
        Ok(())
    }

    /// Processes all timeouts that have expired.
    pub fn tick(&mut self, now: Time) {
        self.tick_leader(now);
        self.tick_election(now);
    }

    /// Appends an entry to the log and returns its index. The next `ready` sends it to the
    /// followers. Fails if this node is not the leader.
    ///
    /// A configuration requires `may_change_members`, and may add or remove at most one voter.
    pub fn propose(&mut self, payload: Payload) -> Result<Index, StepError> {
        if !self.leads() {
            return Err(StepError::NotLeader);
        }
        Ok(match payload.conf_state() {
            Some(next) => self.append_conf(payload, &next),
            None => self.append_own(payload),
        })
    }

    /// Requests an index for a linearizable read. The result is a `ReadState` with this `id`. Each
    /// `id` must be used only once per start of the node.
    ///
    /// Returns false if no leader is known, if the leader cannot be reached, or if this node is the
    /// leader and too many reads are pending. A request may remain unanswered if the leader changes
    /// or a message is lost.
    pub fn read(&mut self, id: u64) -> bool {
        if let Some(leader) = self.role.as_leader_mut() {
            return leader.reads.push(None, id).is_ok();
        }
        match self.leader() {
            Some(leader) => self.send(leader, RaftMessage::ReadIndex(ReadIndex { id })),
            None => false,
        }
    }

    /// Records that a write and all previous ones are complete.
    pub fn written(&mut self, number: WriteNumber, now: Time) {
        let vote_issued_at = self.writes.hard_waits_since();
        self.writes.complete(number);
        if vote_issued_at.is_some_and(|at| at < now) {
            self.on_vote_written(now);
        }
        self.count_own_vote(now);
        self.advance_commit();
    }

    /// Records that the state machine has applied the log up to `index`.
    pub fn applied(&mut self, index: Index) {
        if index > self.last_applied.index {
            self.last_applied = self.log.position_after(index);
        }
    }

    /// Ends a batch of inputs. Emits the messages that wait for this, such as appends and
    /// acknowledgements, and returns the work for the disk.
    pub fn ready(&mut self, now: Time) -> RaftReady {
        self.flush_leader(now);
        self.flush_follower();
        self.log.free_compacted_step(now);
        let write = self.next_write(now);
        let assembled = self.snapshots.assembled.take_if(|_| write.is_none());
        self.check();
        RaftReady { write, assembled }
    }

    /// Returns the next write, or `None` if nothing has changed since the last one. A node
    /// without a disk calls this before `ready`, to complete its writes in the same batch.
    pub fn next_write(&mut self, now: Time) -> Option<WriteRequest> {
        self.writes.issue(self.log.last_index(), now)
    }

    /// Returns the next event. All events must be processed after each step.
    pub fn next_event(&mut self) -> Option<RaftEvent> {
        self.events.pop_front()
    }
}
