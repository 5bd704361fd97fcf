//! Planted bugs, as in `raft::testing`.

use crate::cluster::detector::FailureDetector;
use crate::types::ids::NodeId;
use crate::types::membership::{Membership, RecordedConfChange};

use super::memberships::members_payload;
use super::wire::outbox::MAX_AWAITING_WRITE;
use super::{Cluster, Failure};

impl Cluster {
    pub fn raft_mut(&mut self) -> &mut crate::raft::Raft {
        &mut self.raft
    }

    /// Appends a membership, even if this is not allowed now.
    pub fn bug_changes_members_early(&mut self, next: Membership) {
        assert!(next.is_valid(), "an invalid membership: {next:?}");
        self.raft.bug_appends_any_conf(members_payload(next));
    }

    /// Carries out the same request at each step.
    pub fn bug_repeats_a_request(&mut self) {
        if let Some(mut members) =
            self.members().filter(|_| self.raft.may_change_members()).cloned()
        {
            let index = self.raft.log().last_index().next();
            members.history.add(RecordedConfChange { from: self.raft.me(), id: 1, index });
            self.raft.propose(members_payload(members)).expect("this node leads");
        }
    }

    /// Replaces a voter by another node id in a single change.
    pub fn bug_replaces_voter_in_one_change(&mut self) {
        if !self.raft.may_change_members() {
            return;
        }
        let (me, mut members) = (self.raft.me().node_id, self.members().cloned());
        let others = members.iter_mut().flat_map(|members| &mut members.members);
        let mut voters = others.filter(|m| m.is_voter() && m.node_id != Some(me));
        if let Some(voter) = voters.next() {
            voter.node_id = Some(NodeId(7));
            if let Some(members) = members {
                self.bug_changes_members_early(members);
            }
        }
    }

    /// Forgets which members are up.
    pub fn bug_forgets_liveness(&mut self) {
        self.liveness = Default::default();
    }

    /// Calls a planted bug of the failure detector.
    pub fn bug_in_detector(&mut self, bug: fn(&mut FailureDetector)) {
        if let Some(duties) = &mut self.duties {
            bug(&mut duties.detector);
        }
    }

    /// Stops a leader although safety is not violated.
    pub fn bug_reports_false_violation(&mut self) {
        if self.raft.leads() {
            self.failure = Some(Failure::TermsExhausted);
        }
    }

    /// Keeps more messages that wait for the disk than the limit allows.
    pub fn bug_keeps_all_awaiting_messages(&mut self) {
        let waiting = &mut self.outbox.awaiting_write;
        if let Some(first) = waiting.front().cloned() {
            waiting.extend(std::iter::repeat_n(first, MAX_AWAITING_WRITE.get()));
        }
    }
}
