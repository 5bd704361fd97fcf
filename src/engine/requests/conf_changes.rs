//! Membership changes and leadership transfers that clients have requested.
//!
//! A change keeps its id until it is answered. It first needs a permit from the leader. Once it has
//! been sent with a permit, it may take effect, so without a reply its outcome is unknown
//! (`cluster::members::permits`). A successful change is answered after this node has also committed it,
//! so that `Status` already shows it.
//!
//! The leader keeps a limited number of permits. So only the oldest undecided changes are sent, and
//! the others wait here. The removal of a learner also waits while the leader is busy with another change.
//! Workers often leave together, and their order has no effect.

use serde_json::{Map, Value, json};

use crate::api::error::RequestError;
use crate::api::reply::{RawReply, RequestResult};
use crate::cluster::Cluster;
use crate::cluster::members::permits::MAX_CHANGES_PER_NODE;
use crate::cluster::wire::message::{
    ConfChangeError, ConfChangeOutcome, ConfChangeReply, ConfChangeRequest,
};
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, Term, Time};
use crate::types::membership::ConfChange;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{MAX_MEMBERS, MAX_VOTERS, Member, MemberRole, Membership};

use super::{Deadline, Delivery, PendingRequest, RequestState};

/// A configuration change and its progress.
#[derive(Debug)]
pub(super) struct PendingConfChange {
    /// The message to the leader. It contains the latest permit.
    message: ConfChangeRequest,
    /// Used only until there is an `outcome`.
    delivery: Delivery,
    /// The leader's decision: the entry with the new membership, or an error.
    outcome: Option<Result<(Index, Term, Membership), RequestError>>,
}

/// The configuration changes that have not been answered yet.
#[derive(Debug)]
pub(crate) struct ConfChanges<T> {
    retry_interval_us: u64,
    last_id: u64,
    pending: Vec<PendingRequest<T, PendingConfChange>>,
}

impl<T> ConfChanges<T> {
    pub(super) fn new(retry_interval_us: u64) -> ConfChanges<T> {
        ConfChanges { retry_interval_us, last_id: 0, pending: Vec::new() }
    }

    pub(super) fn add(&mut self, ticket: T, deadline: Deadline, change: ConfChange) {
        self.last_id += 1;
        let message = ConfChangeRequest { id: self.last_id, permit: None, change };
        let content = PendingConfChange { message, delivery: Delivery::NEW, outcome: None };
        self.pending.push(PendingRequest::new(ticket, deadline, content));
    }

    pub(super) fn on_leader_change(&mut self) {
        self.pending.iter_mut().for_each(|change| change.content.delivery.on_leader_change());
    }

    /// Processes the leader's reply to a change.
    pub(crate) fn on_reply(&mut self, reply: ConfChangeReply, cluster: &Cluster, now: Time) {
        // Ignore late replies to a message that contained another permit.
        let is_match = |change: &&mut PendingRequest<T, PendingConfChange>| {
            let PendingConfChange { message, outcome, .. } = &change.content;
            (message.id, message.permit) == (reply.id, reply.permit) && outcome.is_none()
        };
        let Some(change) = self.pending.iter_mut().find(is_match) else { return };
        let PendingConfChange { message, delivery, outcome } = &mut change.content;
        let retry_at = now.plus(self.retry_interval_us / 2);
        let may_wait = retry_at < change.deadline.at && removes_learner(&message.change, cluster);
        match reply.outcome {
            ConfChangeOutcome::Refused(ConfChangeError::AnotherChange) if may_wait => {
                message.permit = None;
                change.may_have_taken_effect = false;
                *delivery = Delivery { state: RequestState::Sent { retry_at }, attempts: 0 };
            }
            ConfChangeOutcome::Permitted(permit) => {
                message.permit = Some(permit);
                change.may_have_taken_effect = false;
                *delivery = Delivery::NEW;
            }
            ConfChangeOutcome::Done { index, term, members } => {
                *outcome = Some(Ok((index, term, members)));
            }
            ConfChangeOutcome::Refused(error) => {
                let reason = describe(&message.change, error);
                *outcome = Some(Err(match is_temporary(error) {
                    true => RequestError::Unavailable { reason },
                    false => RequestError::Refused { reason },
                }));
            }
            ConfChangeOutcome::Unknown => *outcome = Some(Err(RequestError::Unknown)),
        }
    }

    /// Removes and returns the changes that can be answered, and those whose deadlines have passed.
    pub(super) fn take_finished(
        &mut self,
        cluster: &Cluster,
        now: Time,
    ) -> impl Iterator<Item = PendingRequest<T, PendingConfChange>> {
        let is_finished = move |change: &mut PendingRequest<T, PendingConfChange>| {
            let is_decided = match &change.content.outcome {
                // A removed node does not receive further commits.
                Some(Ok((index, _, members))) => {
                    *index <= cluster.raft().commit_index()
                        || !members.is_member(cluster.raft().me().node_id)
                }
                Some(Err(_)) => true,
                None => false,
            };
            is_decided || change.deadline.at <= now
        };
        self.pending.extract_if(.., is_finished)
    }

    /// Sends the changes that are due.
    pub(super) fn send(&mut self, cluster: &mut Cluster, now: Time) {
        let undecided = self.pending.iter_mut().filter(|change| change.content.outcome.is_none());
        for change in undecided.take(MAX_CHANGES_PER_NODE) {
            let PendingConfChange { message, delivery, .. } = &mut change.content;
            if delivery.is_due(now) {
                let sent = cluster.change(message.clone(), now);
                delivery.on_attempt(sent, self.retry_interval_us, now);
                change.may_have_taken_effect |= sent && message.permit.is_some();
            }
        }
    }

    /// Returns when the next change has to be sent.
    pub(super) fn next_attempt_at(&self) -> Option<Time> {
        let undecided = self.pending.iter().filter(|change| change.content.outcome.is_none());
        let in_flight = undecided.take(MAX_CHANGES_PER_NODE);
        in_flight.map(|change| change.content.delivery.due_at()).min()
    }

    /// Returns when the next change times out.
    pub(super) fn next_timeout_at(&self) -> Time {
        self.pending.iter().map(|change| change.deadline.at).fold(Time(u64::MAX), Time::min)
    }

    pub(super) fn take_all(
        &mut self,
    ) -> impl Iterator<Item = PendingRequest<T, PendingConfChange>> {
        self.pending.drain(..)
    }
}

impl<T> PendingRequest<T, PendingConfChange> {
    /// Ends the change with the leader's decision. If there is none yet, ends it with `Unknown` if
    /// it may have taken effect, and otherwise with `error`.
    pub(super) fn end(mut self, error: impl FnOnce() -> RequestError) -> (T, RequestResult) {
        match self.content.outcome.take() {
            Some(outcome) => (self.ticket, outcome.map(|committed| reply(&committed))),
            None => self.fail(error),
        }
    }
}

fn removes_learner(change: &ConfChange, cluster: &Cluster) -> bool {
    let ConfChange::Remove { name } = change else { return false };
    cluster.members().and_then(|it| it.named(name)).is_some_and(|it| it.role == MemberRole::Learner)
}

/// Returns the reply to a successful change: the members in the format of the config file.
fn reply((index, term, members): &(Index, Term, Membership)) -> RawReply {
    let node = |member: &Member| {
        let role = match member.role {
            MemberRole::Voter => "voter",
            MemberRole::PromotingLearner | MemberRole::Learner => "learner",
        };
        let port = member.address.port();
        let node = match &member.address {
            NodeAddress::Ip(address) => json!({ "ip": address.ip(), "port": port, "role": role }),
            NodeAddress::Host(name, _) => json!({ "host": name, "port": port, "role": role }),
        };
        (member.name.clone(), node)
    };
    let nodes: Map<String, Value> = members.members.iter().map(node).collect();
    RawReply::new(index.0, term.0, Some(Output::Json(Value::Object(nodes))))
}

/// Returns whether the same change can succeed later, without another change of the members.
fn is_temporary(error: ConfChangeError) -> bool {
    match error {
        ConfChangeError::AnotherChange
        | ConfChangeError::NoMajorityLeft
        | ConfChangeError::Unreachable
        | ConfChangeError::NotTakenOver => true,
        ConfChangeError::AlreadyMember
        | ConfChangeError::UnknownName
        | ConfChangeError::NoVoterLeft
        | ConfChangeError::Foreign
        | ConfChangeError::OldVersion
        | ConfChangeError::NoMachine
        | ConfChangeError::Volatile
        | ConfChangeError::TooMany
        | ConfChangeError::AddressTaken
        | ConfChangeError::NotAVoter => false,
    }
}

/// Describes why the leader has refused a change.
fn describe(change: &ConfChange, error: ConfChangeError) -> String {
    let name = match change {
        ConfChange::Add { name, .. }
        | ConfChange::Remove { name }
        | ConfChange::Transfer { to: name } => name,
    };
    let address = match change {
        ConfChange::Add { address, .. } => address.to_string(),
        _ => String::new(),
    };
    match error {
        ConfChangeError::AlreadyMember => format!("{name} is already a member"),
        ConfChangeError::UnknownName => format!("there is no member {name}"),
        ConfChangeError::AnotherChange => {
            "another membership change is in progress; try again when it has finished".to_string()
        }
        ConfChangeError::NoVoterLeft => format!("without {name} no voter would be left"),
        ConfChangeError::NoMajorityLeft => format!(
            "without {name}, the voters that can be reached and are up to date would not be a \
             majority; restart the other voters first, or wait until they have caught up"
        ),
        ConfChangeError::Unreachable => format!(
            "{name} does not answer at {address}; start it first, with a config file that \
             contains it and the members. If it runs, check its name, address and secret"
        ),
        ConfChangeError::Foreign => format!(
            "{name} at {address} belongs to another cluster; start it with an empty data \
             directory"
        ),
        ConfChangeError::OldVersion => format!(
            "{name} runs an older version of the program than all members; start it with the \
             current version"
        ),
        ConfChangeError::NoMachine => format!(
            "{name} has no state machine, but the leader has one; start it with the same state \
             machine"
        ),
        ConfChangeError::Volatile => format!(
            "{name} keeps its log in memory, so as a voter it could lose what this cluster stores on \
             disk; put it into the config file, and restart it with a data_dir and not as a worker"
        ),
        ConfChangeError::TooMany => {
            format!("a cluster has at most {MAX_VOTERS} voters and {} members", MAX_MEMBERS)
        }
        ConfChangeError::AddressTaken => {
            format!("another member already has the address {address}")
        }
        ConfChangeError::NotAVoter => format!("{name} is not a voter, and only voters can lead"),
        ConfChangeError::NotTakenOver => {
            format!("{name} did not take over in time, so the current leader continues")
        }
    }
}
