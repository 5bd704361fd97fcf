//! Passes messages to and from the algorithm. On the way, the modules that extend Raft read them or
//! add to them, so the algorithm does not depend on these extensions.

use crate::raft::StepError;
use crate::raft::event::Recipient;
use crate::raft::message::RaftMessage;
use crate::types::ids::{NodeInstance, Time, WriteNumber};

use super::Cluster;
use super::memberships::has_valid_members;

impl Cluster {
    /// Passes the message of a verified member to the algorithm. Other modules read a reply only
    /// after the algorithm has validated it.
    pub(super) fn on_raft_message(
        &mut self,
        from: NodeInstance,
        message: RaftMessage,
        now: Time,
    ) -> Result<(), StepError> {
        self.update_stalls(now);
        if self.machines().blocks(from.node_id, &message, &self.raft, || self.members()) {
            return Ok(());
        }
        match message {
            RaftMessage::PreVote(ref request) => {
                self.explain_refusal(from.node_id, request);
                if let Some(leader) = self.raft.leader_state_mut() {
                    leader.contact_soon(from.node_id, now);
                }
                self.raft.step(from, message, now)?;
            }
            RaftMessage::RequestVote(mut request) => {
                // A former member may have been the target of a transfer before its removal.
                request.leadership_transfer &= self.removal_index(from.node_id).is_none();
                self.raft.step(from, RaftMessage::RequestVote(request), now)?;
            }
            RaftMessage::AppendEntries(_) | RaftMessage::InstallSnapshot(_) => {
                self.disputes.on_entries_received();
                if let RaftMessage::AppendEntries(append) = &message
                    && !has_valid_members(append, self.raft.hard_state().cluster)
                {
                    return Err(StepError::Malformed);
                }
                self.raft.step(from, message, now)?;
            }
            RaftMessage::AppendEntriesReply(reply) => {
                self.raft.step(from, RaftMessage::AppendEntriesReply(reply.clone()), now)?;
                self.check_append_reply(from.node_id, &reply, now);
            }
            RaftMessage::HeartbeatReply(reply) => {
                self.raft.step(from, RaftMessage::HeartbeatReply(reply.clone()), now)?;
                self.record_acknowledged(from.node_id, &reply);
                self.record_machine_state(from.node_id, &reply);
                self.forget_unneeded_reports(from.node_id, reply.term);
            }
            RaftMessage::InstallSnapshotReply(reply) => {
                self.raft.step(from, RaftMessage::InstallSnapshotReply(reply.clone()), now)?;
                self.record_partial_snapshot(from.node_id, &reply);
            }
            _ => self.raft.step(from, message, now)?,
        }
        Ok(())
    }

    /// Sends a message of the algorithm when the write is complete. Drops the message if the
    /// recipient is not verified.
    pub(super) fn send_raft_message(
        &mut self,
        write: WriteNumber,
        to: Recipient,
        mut message: RaftMessage,
        now: Time,
    ) {
        match &mut message {
            RaftMessage::HeartbeatReply(m) => m.stalled = self.is_machine_stalled(now),
            RaftMessage::Heartbeat(m) if self.has_large_snapshot() => {
                m.keep_from = self.raft.log().base_index().next();
            }
            RaftMessage::AppendEntries(m) => self.record_append(to.node_id(), m),
            RaftMessage::AppendEntriesReply(m) => {
                if let Some(report) = self.partial_snapshot_report(m) {
                    self.send_after(write, to, RaftMessage::InstallSnapshotReply(report).into());
                }
            }
            RaftMessage::InstallSnapshot(m) => {
                self.mark_in_transit(m.id, now);
            }
            _ => {}
        }
        self.send_after(write, to, message.into());
    }
}
