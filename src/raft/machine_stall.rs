//! Lets another voter lead if the state machine of the leader hangs. This leader still sends
//! heartbeats, but soon accepts no commands (`backlog`), and so blocks the clients of all nodes.
//!
//! The leader does not step down, because the state machine may hang on all nodes. It pauses
//! proposals, and asks the voters in turn to start an election (thesis §3.10). A voter whose own
//! state machine is stalled ignores this request.

use crate::ids::{NodeId, Time};

use super::Raft;

/// Time without a result after which a leader's state machine is stalled, in microseconds.
const LEADER_STALL_US: u64 = 3_000_000;
/// The same for other nodes. It is shorter because they apply each entry a little later. So an
/// entry that blocks all nodes causes no election.
const FOLLOWER_STALL_US: u64 = 2_000_000;

/// The attempts of a leader with a stalled state machine to find a successor.
#[derive(Clone, Copy, Debug, Default)]
pub struct StallHandover {
    /// The last voter that was asked to start an election.
    asked: Option<NodeId>,
    /// No other voter is asked before this time. Otherwise two of them could split the votes.
    next_at: Time,
}

impl Raft {
    /// Returns whether the state machine has worked for a long time without a result. A suspension
    /// of this node does not count.
    pub(super) fn is_machine_stalled(&self, now: Time) -> bool {
        let stall_us = if self.leads() { LEADER_STALL_US } else { FOLLOWER_STALL_US };
        let busy_since = self.environment.machine_busy_since;
        busy_since.is_some_and(|since| now.since(since.max(self.resumed_at)) >= stall_us)
    }

    /// Starts, continues or ends the search for a successor. Called at each heartbeat.
    pub(super) fn check_machine(&mut self, now: Time) {
        let Some(leader) = self.role.as_leader() else { return };
        // A leader appends no ticks before it has applied the first entry of its term.
        let blocks_others = self.would_be_full() || self.backlog.applied < leader.term_start;
        let has_other_voters = self.members().is_some_and(|members| members.majority() > 1);
        let is_needed = self.is_machine_stalled(now) && blocks_others && has_other_voters;
        if is_needed && leader.stall_handover.is_none() {
            self.warn("its state machine is stalled, so it asks another voter to lead".to_string());
        }
        let Some(leader) = self.role.as_leader_mut() else { return };
        leader.stall_handover = is_needed.then(|| leader.stall_handover.unwrap_or_default());
        self.ask_next_voter(now);
    }

    /// Asks the next voter with the whole log to start an election, if this is due.
    fn ask_next_voter(&mut self, now: Time) {
        let Some((leader, members)) = self.role.as_leader_mut().zip(self.membership.current())
        else {
            return;
        };
        let Some(handover) = leader.stall_handover.filter(|it| now >= it.next_at) else { return };
        let can_lead = |member: &NodeId| {
            members.is_voter(*member)
                && leader.has_whole_log(*member, self.log.last_index())
                && leader.is_in_contact(*member, now)
        };
        let mut voters = leader.progress.keys().copied().filter(can_lead);
        let after_last = voters.clone().find(|voter| Some(*voter) > handover.asked);
        let Some(voter) = after_last.or_else(|| voters.next()) else { return };
        let next_at = now.plus(leader.max_silence_us);
        leader.stall_handover = Some(StallHandover { asked: Some(voter), next_at });
        self.ask_to_lead(voter);
    }
}
