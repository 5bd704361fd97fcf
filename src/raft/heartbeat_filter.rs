//! Drops heartbeats to members that are silent or far behind. This is safe, because the network
//! could lose them too.
//!
//! | member | regular heartbeats | heartbeats for reads |
//! |---|---|---|
//! | silent learner | one per second | none, like all learners |
//! | silent voter | all, because it may be needed at any time | none |
//! | voter that is far behind | all | one at a time |
//!
//! If a host is switched off, the system holds datagrams to it for seconds. They would leave no
//! room in the send buffer for other silent peers.
//!
//! The fastest majority determines how many rounds of heartbeats the reads cause. These could fill
//! the link of a slower voter and displace its entries. If a faster voter fails, the next round or
//! regular heartbeat confirms the pending reads.

use std::collections::{BTreeMap, VecDeque};

use crate::types::ids::{NodeId, Time};
use crate::types::limit::Limit;

/// Time without a reply after which a member is silent, unless the limit of check-quorum is longer.
pub(super) const SILENT_AFTER_US: u64 = 5_000_000;
/// The interval between the heartbeats to silent learners.
const SILENT_HEARTBEAT_US: u64 = 1_000_000;
/// A voter is far behind if it has not answered any of the last `RECENT_ROUNDS` confirmed rounds.
const RECENT_ROUNDS: Limit<usize> = Limit::new(32, 1..=3);

/// The recent heartbeats of a leader.
#[derive(Clone, Debug, Default)]
pub(super) struct HeartbeatFilter {
    /// When silent learners get the next heartbeat.
    silent_heartbeat_at: Time,
    /// The numbers of the rounds for reads: the last `RECENT_ROUNDS` confirmed ones, and all later
    /// ones.
    read_rounds: VecDeque<u64>,
    /// The last round for reads that was sent to each voter.
    last_sent: BTreeMap<NodeId, u64>,
}

impl HeartbeatFilter {
    /// Records a regular round. Returns whether it includes the silent learners.
    pub(super) fn begin_regular_round(&mut self, now: Time) -> bool {
        let is_due = now >= self.silent_heartbeat_at;
        if is_due {
            self.silent_heartbeat_at = now.plus(SILENT_HEARTBEAT_US);
        }
        is_due
    }

    /// Includes the silent learners in the next regular round.
    pub(super) fn contact_silent_learners(&mut self, now: Time) {
        self.silent_heartbeat_at = now;
    }

    /// Records the round `seq` for reads, and removes the voters that have to skip it.
    /// `unconfirmed` is the number of earlier rounds that still wait for a majority.
    pub(super) fn begin_read_round(
        &mut self,
        seq: u64,
        unconfirmed: usize,
        voters: &mut Vec<NodeId>,
        acked_seq: impl Fn(NodeId) -> u64,
    ) {
        let kept = RECENT_ROUNDS.get() + unconfirmed;
        if let Some(outdated) = self.read_rounds.len().checked_sub(kept) {
            self.read_rounds.drain(..outdated);
            voters.retain(|voter| {
                let acked = acked_seq(*voter);
                let is_far_behind = acked < self.read_rounds[0];
                !is_far_behind || self.last_sent.get(voter).is_none_or(|sent| acked >= *sent)
            });
        }
        self.read_rounds.push_back(seq);
        self.last_sent.extend(voters.iter().map(|voter| (*voter, seq)));
    }

    /// Forgets the nodes that are not members any more.
    pub(super) fn retain_members(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.last_sent.retain(|node_id, _| is_member(*node_id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a round for reads. Returns whether it includes a voter that has answered `acked`.
    fn is_sent(filter: &mut HeartbeatFilter, seq: u64, unconfirmed: usize, acked: u64) -> bool {
        let mut voters = vec![NodeId(1)];
        filter.begin_read_round(seq, unconfirmed, &mut voters, |_| acked);
        !voters.is_empty()
    }

    #[test]
    fn a_voter_that_is_far_behind_gets_one_round_at_a_time() {
        let mut filter = HeartbeatFilter::default();
        assert_eq!((1..=100).filter(|seq| is_sent(&mut filter, *seq, 0, 0)).count(), 32);
        assert!(!is_sent(&mut filter, 101, 0, 31), "round 32 is unanswered");
        assert_eq!([102, 103].map(|seq| is_sent(&mut filter, seq, 0, 32)), [true, false]);
        assert_eq!([104, 105].map(|seq| is_sent(&mut filter, seq, 0, 102)), [true, true]);
        assert_eq!(filter.read_rounds.len(), 33);
    }

    /// On a long path, many rounds are in flight to each voter.
    #[test]
    fn a_voter_that_is_as_fast_as_the_majority_gets_all_rounds() {
        let mut filter = HeartbeatFilter::default();
        for seq in 1..=300 {
            let unconfirmed = (seq - 1).min(100);
            assert!(is_sent(&mut filter, seq, unconfirmed as usize, seq - 1 - unconfirmed));
        }
    }
}
