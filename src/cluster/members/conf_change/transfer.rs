//! The steps of a leadership transfer that a client has requested (thesis §3.10).
//!
//! The leader accepts no proposals during a transfer, so that the next leader can receive the whole
//! log. To keep this pause short, it starts only when that node has the entries from before the
//! request.

use crate::types::ids::{NodeId, Time};

use super::{AcceptedConfChange, ConfChangeStep, LeaderView};
use crate::cluster::wire::membership::ConfChangeError;

/// Number of round trips that a leadership transfer may take in addition to an election timeout:
/// one for the last entries, one until the request for a vote arrives, and one in reserve.
const TRANSFER_ROUND_TRIPS: u64 = 3;

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The next leader.
    pub to: NodeId,
    /// When it was last asked to start an election.
    pub(super) asked_at: Option<Time>,
    /// When the leader gives up.
    pub(super) ends_at: Time,
}

/// Starts the transfer to the member `name`, as soon as it is in contact and has caught up.
pub(super) fn begin_transfer(
    request: &AcceptedConfChange,
    name: &str,
    leader: &LeaderView<'_>,
    now: Time,
) -> ConfChangeStep {
    if name == leader.name {
        // The reply contains the committed membership, which a new leader does not know yet.
        return match leader.may_change_members {
            true => ConfChangeStep::End(Ok(())),
            false => ConfChangeStep::Wait,
        };
    }
    let Some(member) = leader.members.named(name) else {
        return ConfChangeStep::End(Err(ConfChangeError::UnknownName));
    };
    let Some(to) = member.node_id.filter(|_| member.is_voter()) else {
        return ConfChangeStep::End(Err(ConfChangeError::NotAVoter));
    };
    if (leader.lacks_machine)(to) {
        return ConfChangeStep::End(Err(ConfChangeError::NoMachine));
    }
    if (leader.stored_index)(to).is_none_or(|index| index < request.last_index()) {
        return match now.since(request.since) > leader.contact_timeout_us {
            true => ConfChangeStep::End(Err(ConfChangeError::NotTakenOver)),
            false => ConfChangeStep::Wait,
        };
    }
    // The estimate may be outdated. A member that is in contact answers within the limit.
    let round_trip_us = (leader.round_trip_us)(to).unwrap_or(0).min(leader.contact_timeout_us);
    let timeout_us = leader.election_timeout_us + TRANSFER_ROUND_TRIPS * round_trip_us;
    let ends_at = (leader.earliest_transfer_at)(to).plus(timeout_us);
    ConfChangeStep::Transfer(Transfer { to, asked_at: None, ends_at })
}

/// Asks the next leader to start an election when it is in contact and has the whole log, and
/// repeats this at each heartbeat interval. A node that was asked may still take over after the
/// transfer has ended.
pub(super) fn continue_transfer(
    transfer: Transfer,
    leader: &LeaderView<'_>,
    now: Time,
) -> ConfChangeStep {
    if now >= transfer.ends_at {
        return match transfer.asked_at {
            Some(_) => ConfChangeStep::Unknown,
            None => ConfChangeStep::End(Err(ConfChangeError::NotTakenOver)),
        };
    }
    let was_asked = transfer.asked_at.is_some_and(|at| now.since(at) < leader.heartbeat_us);
    let is_due = !was_asked && now >= (leader.earliest_transfer_at)(transfer.to);
    match (leader.stored_index)(transfer.to) == Some(leader.last_index) && is_due {
        true => ConfChangeStep::AskToLead(Transfer { asked_at: Some(now), ..transfer }),
        false => ConfChangeStep::Wait,
    }
}
