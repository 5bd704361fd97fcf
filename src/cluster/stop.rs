//! The steps with which a node stops: a leader resigns, a follower notifies its leader, and both
//! return their state for the next start.

use crate::raft::PersistedState;
use crate::raft::event::Recipient;
use crate::types::ids::Time;

use super::wire::message::Message;
use super::{Cluster, Failure};

impl Cluster {
    /// Prepares the stop of this node. A leader starts to transfer the leadership. Returns the time
    /// at which the node stops at the latest, or `None` if it can stop immediately, because it is
    /// not the leader or no other node can take over.
    pub fn resign(&mut self, now: Time) -> Option<Time> {
        if self.failure.is_some() {
            return None;
        }
        let stops_at = self.start_resignation(now);
        self.process_events(now);
        stops_at
    }

    /// Announces to the leader that this node stops now. Returns false if no other node leads.
    pub fn announce_stop(&mut self, now: Time) -> bool {
        self.process_events(now);
        let Some(leader) = self.raft.leader().filter(|_| !self.raft.leads()) else { return false };
        let write = self.raft.writes().cluster_gate();
        self.failure.is_none() && self.send_after(write, Recipient::Node(leader), Message::Stopping)
    }

    /// Returns the state that a restart would find if all writes were complete.
    pub fn into_saved(self) -> PersistedState {
        let term_start = self.raft.leader_state().map(|leader| leader.term_start());
        let mut saved = self.raft.into_saved();
        // This leader has neither sent nor applied the entries of its term. With them, a log in
        // memory would grow with each start, until it reaches the index of the state machine.
        if let Some(Failure::MachineAhead { new_entry, .. }) = self.failure
            && term_start == Some(new_entry)
        {
            saved.log.truncate_from(new_entry);
        }
        saved
    }
}
