//! Invariants of one node, which are asserted after each flush, in release builds too. So a bug stops
//! one node instead of spreading to the others. Without these assertions, the benchmark `network`
//! is not measurably faster.
//!
//! ```text
//!   base_index <= commit_index <= last_index         durable <= last_index
//!   base_index <= snapshot index <= commit_index
//!   verified <= last_index              match_index < next_index <= last_index + 1
//!   last term <= term                   latest membership <= last_index
//!   term and commit_index never decrease        at most one vote per term
//! ```
//!
//! `check` also asserts that the role of the node fits its membership, that a leader has voted for
//! itself, and that a node with log entries belongs to a cluster. The last line of the table is not
//! checked here. It is ensured where these values change: in `commit_to`, `become_follower`,
//! `become_candidate` and `on_request_vote`. Further assertions are where an invariant could break:
//! on entry to each role (`election`), when the log changes (`replication`, `install_snapshot`,
//! `log`), when the progress of a follower changes (`progress`), and when a message has been
//! verified (`protocol`).

use super::Raft;
use super::role_state::RoleState;

impl Raft {
    /// Asserts the invariants.
    pub(super) fn check(&self) {
        let last = self.log.last_index();
        let durable = self.writes.durable();
        assert!(self.commit_index <= last, "commit {} beyond {last}", self.commit_index);
        assert!(durable <= last, "durable {durable} beyond {last}");
        let (last_term, term) = (self.log.last_term(), self.hard_state.term);
        assert!(last_term <= term, "an entry of term {last_term} in term {term}");
        let members_index = self.membership.current_index();
        assert!(members_index <= last, "a membership at {members_index}, beyond {last}");
        assert!(
            self.log.is_empty() == self.membership.current().is_none(),
            "the log has {last} entries, the latest membership is at {members_index}"
        );
        let base = self.log.base_index();
        let covered = self.snapshots.latest_index();
        assert!(
            base <= covered && covered <= self.commit_index,
            "the log starts after {base}, the snapshot covers {covered}, the commit index is {}",
            self.commit_index
        );
        assert!(
            self.log.is_empty() || self.hard_state.cluster.is_some(),
            "the log has {last} entries but belongs to no cluster"
        );
        match &self.role {
            RoleState::Follower(follower) => {
                assert!(follower.verified <= last, "verified {} of {last}", follower.verified);
            }
            RoleState::Leader(leader) => {
                let must_hand_over = leader.must_hand_over(&self.membership, self.commit_index);
                assert!(!must_hand_over, "a leader without a vote has not stepped down");
                assert!(
                    self.hard_state.voted_for == Some(self.me.node_id),
                    "the leader did not vote for itself"
                );
                assert!(leader.term_start <= last, "a term starts at {}", leader.term_start);
                let is_own = leader.progress.contains_key(&self.me.node_id);
                assert!(!is_own, "the leader replicates to itself");
                for (member, progress) in &leader.progress {
                    assert!(
                        progress.match_index() <= last && progress.next_index() <= last.next(),
                        "{member}: match {}, next {}, last {last}",
                        progress.match_index(),
                        progress.next_index()
                    );
                }
            }
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                assert!(self.may_campaign(), "the candidate must not start elections");
            }
        }
    }
}
