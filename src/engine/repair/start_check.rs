//! The comparison after a start that applies commands again.
//!
//! The requests of the node wait from the first such command on. They continue after the verdict, or
//! after the request timeout, so that a comparison without an end causes no outage.

use crate::cluster::Cluster;
use crate::engine::requests::Comparisons;
use crate::types::ids::{Index, Time};
use crate::types::log_entry::Payload;
use crate::types::membership::versions::has_repairs;
use crate::types::operation;

#[derive(Debug)]
pub(in crate::engine) struct StartCheck {
    /// The first command that this start applies again.
    first_command: Index,
    /// The end of the log at the start.
    last_replayed: Index,
    timeout_us: u64,
    /// The last applied entry that has extended the wait.
    applied: Index,
    /// When the requests continue without a verdict. `None` until the comparison is requested.
    ends_at: Option<Time>,
}

impl StartCheck {
    /// Returns `None` if the log has no command after the entries that the state machine contains.
    pub(in crate::engine) fn new(
        cluster: &Cluster,
        contained: Index,
        timeout_us: u64,
    ) -> Option<StartCheck> {
        let log = cluster.raft().log();
        let restored = cluster.raft().snapshots().latest_index().max(contained);
        let last_replayed = log.last_index();
        let may_be_command = |index: &Index| match log.entry(*index).map(|entry| &entry.payload) {
            Some(Payload::Client(bytes)) => operation::session_and_seq(bytes).is_some(),
            Some(Payload::Internal(_)) => false,
            None => true,
        };
        let first_command = (restored.0 + 1..=last_replayed.0).map(Index).find(may_be_command)?;
        Some(StartCheck {
            first_command,
            last_replayed,
            timeout_us,
            applied: Index(0),
            ends_at: None,
        })
    }

    /// Returns whether requests wait if the entries up to this one are applied.
    pub(in crate::engine) fn holds_at(&self, index: Index) -> bool {
        index >= self.first_command
    }

    /// Requests the comparison after the first command. Returns whether the check is over.
    pub(in crate::engine) fn update<T>(
        &mut self,
        cluster: &Cluster,
        comparisons: &mut Comparisons<T>,
        applied: Index,
        now: Time,
    ) -> bool {
        if !self.holds_at(applied) {
            return false;
        }
        if self.ends_at.is_none() {
            let me = cluster.raft().me().node_id;
            let mut voters = cluster.members().into_iter().flat_map(|members| members.voters());
            let has_other_voter = voters.any(|voter| voter.node_id != Some(me));
            if !has_other_voter || !has_repairs(cluster.feature_level()) {
                return true;
            }
            comparisons.request_check(self.last_replayed);
        }
        // The time of a long replay does not count.
        if self.applied < self.last_replayed && self.applied < applied {
            self.applied = applied;
            self.ends_at = Some(now.plus(self.timeout_us));
        }
        !comparisons.has_check() || self.ends_at.is_some_and(|at| at <= now)
    }

    pub(in crate::engine) fn deadline(&self) -> Option<Time> {
        self.ends_at
    }
}
