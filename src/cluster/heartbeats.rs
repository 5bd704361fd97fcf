//! Sends the heartbeats of the algorithm, except those that `heartbeat_filter` drops. Adds these
//! fields to them and to their replies:
//!
//! | field | needed for |
//! |---|---|
//! | `Heartbeat::quorum_age_us` | the age of local reads, and the health of a follower |
//! | `Heartbeat::keep_from` | a transfer that the next leader continues (`fetch_snapshot`) |
//! | `HeartbeatReply::stalled` | the choice of the next leader (`handover`) |

use crate::raft::event::{HeartbeatPurpose, HeartbeatRound, Recipient};
use crate::raft::message::{Heartbeat, HeartbeatReply, RaftMessage};
use crate::types::ids::{NodeId, Time};

use super::Cluster;
use super::heartbeat_filter::is_silent;

impl Cluster {
    /// Sends the heartbeat of a round to each recipient that passes the filter.
    pub(super) fn send_heartbeat_round(&mut self, mut round: HeartbeatRound, now: Time) {
        self.filter_recipients(&mut round, now);
        for member in round.recipients {
            let mut heartbeat = round.heartbeat.clone();
            self.complete_heartbeat(&mut heartbeat, member, now);
            let message = RaftMessage::Heartbeat(heartbeat);
            self.send_after(round.write, Recipient::Node(member), message.into());
        }
    }

    fn filter_recipients(&mut self, round: &mut HeartbeatRound, now: Time) {
        let (Some(duties), Some(leader), Some(conf)) =
            (&mut self.duties, self.raft.leader_state(), self.raft.conf())
        else {
            return;
        };
        let is_active = |member| !is_silent(leader, member, &duties.quorum_check, now);
        let (filter, recipients) = (&mut duties.heartbeat_filter, &mut round.recipients);
        match round.purpose {
            HeartbeatPurpose::Regular => {
                if !filter.begin_regular_round(now) {
                    recipients.retain(|member| conf.is_voter(*member) || is_active(*member));
                }
            }
            HeartbeatPurpose::Reads { unconfirmed } => {
                recipients.retain(|voter| is_active(*voter));
                let acked_seq = |voter| leader.acked_seq(voter);
                filter.begin_read_round(round.heartbeat.seq, unconfirmed, recipients, acked_seq);
            }
            HeartbeatPurpose::Requested => {}
        }
    }

    /// Includes the silent learners in the next regular heartbeats if this member is silent. Called
    /// when the member has sent a message.
    pub(super) fn contact_soon(&mut self, member: NodeId, now: Time) {
        if let Some((duties, leader)) = self.duties.as_mut().zip(self.raft.leader_state())
            && is_silent(leader, member, &duties.quorum_check, now)
        {
            duties.heartbeat_filter.contact_silent_learners(now);
        }
    }

    /// Adds the fields of the protocol to a heartbeat of this leader.
    fn complete_heartbeat(&self, heartbeat: &mut Heartbeat, to: NodeId, now: Time) {
        // A member that the leader does not hear is disconnected, although it hears the leader.
        let progress = self.raft.leader_state().and_then(|leader| leader.progress().get(&to));
        let contact_at = self.quorum_at(now).min(progress.map(|progress| progress.contact_at));
        heartbeat.quorum_age_us = contact_at.map_or(u64::MAX, |at| now.since(at));
        if self.has_large_snapshot() {
            heartbeat.keep_from = self.raft.log().base_index().next();
        }
    }

    /// Handles a new heartbeat of the current leader.
    pub(super) fn on_heartbeat(&mut self, heartbeat: &Heartbeat, now: Time) {
        let arrived_after = self.peers.caught_up_at();
        self.last_quorum_at = Some(Time(arrived_after.0.saturating_sub(heartbeat.quorum_age_us)));
        self.keep_entries_from(heartbeat.keep_from, now);
    }

    /// Records whether the state machine of a follower works. Late replies are ignored.
    pub(super) fn record_machine_state(&mut self, from: NodeId, reply: &HeartbeatReply) {
        if let Some((leader, follower)) = self.follower_mut(from, reply.term)
            && reply.seq >= leader.acked_seq(from)
        {
            follower.has_working_machine = !reply.stalled;
        }
    }
}
