//! Describes a log by its end and its members, so that `membership` can compare it with others.

use crate::cluster::wire::membership::LogSummary;
use crate::raft::PersistedState;
use crate::raft::log::Log;
use crate::types::ids::{Index, Term};
use crate::types::membership::Membership;

use super::memberships::latest_stored;

/// Describes a log whose latest membership is in the entry at `members_index`.
pub(super) fn summarize(log: &Log, members_index: Index, members: &Membership) -> LogSummary {
    LogSummary {
        last_term: log.last_term(),
        last_index: log.last_index(),
        members_index,
        members: members.current_only(),
    }
}

/// Describes a log for the node that has lost it. Returns `None` if the log contains no entry of a
/// leader: its cluster may not exist any more.
pub fn summarize_lost_log(lost: &PersistedState) -> Option<LogSummary> {
    let (index, members) = latest_stored(lost).filter(|_| lost.log.last_term() > Term(0))?;
    Some(summarize(&lost.log, index, members))
}
