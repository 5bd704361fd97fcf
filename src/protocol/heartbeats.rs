//! The fields that the protocol adds to the heartbeats of the algorithm and to their replies.
//!
//! | field | needed for |
//! |---|---|
//! | `Heartbeat::quorum_age_us` | the age of local reads, and the health of a follower |
//! | `Heartbeat::keep_from` | a transfer that the next leader continues (`fetch_snapshot`) |
//! | `HeartbeatReply::stalled` | the choice of the next leader (`handover`) |

use crate::ids::{NodeId, Time};
use crate::raft::message::{Heartbeat, HeartbeatReply};

use super::Protocol;

impl Protocol {
    /// Adds the fields of the protocol to a heartbeat of this leader.
    pub(super) fn complete_heartbeat(&self, heartbeat: &mut Heartbeat, to: NodeId, now: Time) {
        // A member that the leader does not hear is disconnected, although it hears the leader.
        let progress = self.leader_state().and_then(|leader| leader.progress().get(&to));
        let contact_at = self.quorum_at(now).min(progress.map(|progress| progress.contact_at));
        heartbeat.quorum_age_us = contact_at.map_or(u64::MAX, |at| now.since(at));
        if self.has_large_snapshot() {
            heartbeat.keep_from = self.log().base_index().next();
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
