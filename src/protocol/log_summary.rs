//! Describes a log by its end and its members, so that `membership` can compare it with others.

use crate::ids::Term;
use crate::membership::message::LogSummary;
use crate::raft::PersistedState;
use crate::raft::log::Log;
use crate::raft::membership_history::MembershipHistory;

/// Describes a log with these memberships. Returns `None` if the log is empty.
pub(super) fn summarize(log: &Log, memberships: &MembershipHistory) -> Option<LogSummary> {
    Some(LogSummary {
        last_term: log.last_term(),
        last_index: log.last_index(),
        members_index: memberships.current_index(),
        members: memberships.current()?.current_only(),
    })
}

/// Describes a log for the node that has lost it. Returns `None` if the log contains no entry of a
/// leader: its cluster may not exist any more.
pub fn summarize_lost_log(lost: &PersistedState) -> Option<LogSummary> {
    summarize(&lost.log, &lost.memberships()).filter(|summary| summary.last_term > Term(0))
}
