//! Reduces the heartbeats to members that have been silent for long.
//!
//! If a host is switched off, the system holds datagrams to it for seconds. They would leave no room
//! for other silent peers. So a silent learner gets one heartbeat per second. A silent voter gets
//! all regular heartbeats, because the leader may need it at any time, but not those for reads.

use crate::ids::{NodeId, Time};

use super::Protocol;

/// Time without a reply after which a member is silent, unless the limit of check-quorum is longer.
const SILENT_AFTER_US: u64 = 5_000_000;
/// The interval between the heartbeats to silent learners.
const SILENT_HEARTBEAT_US: u64 = 1_000_000;

impl Protocol {
    /// Updates the time after which a member is silent, and excludes the silent learners from the next
    /// heartbeats unless theirs are due. Called after an election, and before regular heartbeats.
    pub(super) fn skip_silent_members(&mut self, now: Time) {
        let Some(duties) = &mut self.duties else { return };
        self.raft.environment_mut().silent_after_us =
            SILENT_AFTER_US.max(duties.quorum_check.max_silence_us());
        if now >= duties.silent_heartbeat_at {
            duties.silent_heartbeat_at = now.plus(SILENT_HEARTBEAT_US);
            return;
        }
        let learners = self.conf().into_iter().flat_map(|conf| &conf.learners).copied();
        let skipped = learners.filter(|learner| self.is_silent_member(*learner, now)).collect();
        if let Some(leader) = self.raft.leader_state_mut() {
            leader.skip_heartbeat(skipped);
        }
    }

    /// Includes the silent learners in the next regular heartbeats if this member is silent. Called
    /// when the member has sent a message.
    pub(super) fn contact_soon(&mut self, member: NodeId, now: Time) {
        if self.is_silent_member(member, now)
            && let Some(duties) = &mut self.duties
        {
            duties.silent_heartbeat_at = now;
        }
    }

    fn is_silent_member(&self, member: NodeId, now: Time) -> bool {
        let follower = self.leader_state().and_then(|leader| leader.progress().get(&member));
        follower.is_some_and(|follower| {
            now.since(follower.contact_at) > self.environment().silent_after_us
        })
    }
}
