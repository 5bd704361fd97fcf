//! Changes that clients request: adding and removing members, and transferring the leadership. The
//! leader carries out one request at a time (Raft §6, thesis §3.10, §4.1, §4.2).
//!
//! ```text
//!   Add       Waiting ─► Verifying ─► Appended ─┬─► learner: done
//!                            │                  └─► voter: catches up, then done
//!                            └─► does not answer: refused
//!   Remove    Waiting ─► Appended ─► done
//!   Transfer  Waiting ─► Transferring ─┬─► the next leader reports success
//!               │                      └─► timeout: refused if the target was not asked,
//!               │                          otherwise the outcome is unknown
//!               └─► the target is the leader: done
//! ```
//!
//! - *Waiting*: the leader has not committed an entry of its term yet, or the previous membership
//!   is not committed (Ongaro's note of 2015). Before a voter is removed, a majority of the
//!   remaining voters must also have answered. A transfer waits only until its target has caught
//!   up.
//! - *Verifying*: the new node has to prove its identity at the given address. A learner that
//!   becomes a voter skips this stage.
//! - *Appended*: the new membership is in the log. It is in force immediately, and is rolled back
//!   if the entry is removed.
//!
//! A new voter starts as a learner. The membership itself states that it will become a voter
//! ([`MemberRole::PromotingLearner`]), so any later leader completes the change (`autopilot`). The
//! request waits for this promotion separately, and does not block other requests.
//!
//! If the leader changes, its requests end. The nodes send them again to the next leader, which
//! finds out whether they were carried out (*Reviewing*, `permits`). So each request is carried out
//! at most once.

use crate::cluster::handover::Handover;
use crate::cluster::peers::{Peer, PeerTable};
use crate::cluster::wire::message::{
    ConfChangeError, ConfChangeOutcome, ConfChangeReply, ConfChangeRequest, Permit,
};
use crate::types::ids::{Index, NodeId, NodeInstance, Term, Time};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{
    ConfChange, MAX_MEMBERS, MAX_VOTERS, Member, MemberRole, Membership, RecordedConfChange,
};

use super::permits::Permits;

/// Time after which a new node that does not answer is unreachable, in microseconds.
const VERIFICATION_TIMEOUT_US: u64 = 2_000_000;
/// Before a voter is removed or replaced, the other voters must have stored the log. The leader
/// waits one timeout for their answers, and this number of timeouts for their disks.
pub const SLOW_DISK_TIMEOUTS: u64 = 5;
/// Maximum time that a request waits until the host name of the new node was looked up, in
/// microseconds. If a name server does not answer, the system usually asks the next one after five
/// seconds. Clients wait for ten seconds by default.
const LOOKUP_TIMEOUT_US: u64 = 7_000_000;
/// Maximum number of requests that wait until a new voter has caught up.
const MAX_PROMOTION_WAITERS: usize = 64;

/// The requests that a leader is carrying out.
#[derive(Clone, Debug, Default)]
pub struct LeaderConfChanges {
    /// The request that is being carried out.
    pub pending: Option<AcceptedConfChange>,
    /// When the pending request last had to wait.
    pub waited_at: Time,
    /// Requests that wait until a new voter has caught up.
    promotion_waiters: Vec<AcceptedConfChange>,
    pub permits: Permits,
    /// The highest number of a permit for which this leader has asked a voter to take over.
    last_transfer_permit: Option<u64>,
}

/// A request that the leader has accepted.
#[derive(Clone, Debug)]
pub struct AcceptedConfChange {
    /// The node that sent the request. It may be this node.
    from: NodeInstance,
    request: ConfChangeRequest,
    stage: Stage,
    since: Time,
}

/// The progress of the pending request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The permit of the request is invalid. After the leader has committed an entry of its term,
    /// it finds out whether the request was already carried out.
    Reviewing(Permit),
    /// The request is not started yet.
    Waiting,
    /// The new node is being verified since this time.
    Verifying { since: Time },
    /// The entry at this index contains the new membership, and has to be committed.
    Appended(Index),
    /// The `handover` to this voter has started.
    Transferring(NodeId),
}

/// The result of receiving a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// The request is in progress already, or has to be sent again later.
    Ignored,
    /// Reply with a permit, or repeat an earlier reply.
    Reply(ConfChangeReply),
    /// Reply that another change is in progress.
    Refused(ConfChangeReply),
    /// The leader carries out the request now.
    Accepted,
}

/// The next step of the pending request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfChangeStep {
    Wait,
    End(Result<(), ConfChangeError>),
    /// End the request. The result is unknown: the history does not reach back far enough, or the
    /// target of a transfer may still take over.
    Unknown,
    /// End the request with a new permit, because it was not carried out.
    RenewPermit,
    /// Verify the new node at this address.
    Verify {
        name: String,
        address: NodeAddress,
    },
    Append(Membership),
    /// Start to verify the new node later, when its host name was looked up.
    AwaitLookup,
    /// Start a `handover`.
    Transfer {
        to: NodeId,
        ends_at: Time,
    },
    /// Wait until the new voter has caught up, without blocking other requests.
    AwaitPromotion,
}

/// The state of the leader that determines the next step.
pub struct LeaderView<'a> {
    pub name: &'a str,
    pub term: Term,
    pub commit_index: Index,
    pub members: &'a Membership,
    /// Whether the leader may append another membership now.
    pub may_change_members: bool,
    pub handover: &'a Handover,
    /// Returns whether a majority of the voters in this membership has stored the log up to this
    /// index, has answered a message that was sent after this time, and is still in contact.
    pub reaches_majority: &'a dyn Fn(&Membership, Index, Time) -> bool,
    /// Returns up to which index this node has stored the log, or `None` if it has not recently
    /// answered the leader.
    pub stored_index: &'a dyn Fn(NodeId) -> Option<Index>,
    /// Returns the round trip time to this node in microseconds, if it is known.
    pub round_trip_us: &'a dyn Fn(NodeId) -> Option<u64>,
    /// Returns whether the leader has a state machine, and this node has none.
    pub lacks_machine: &'a dyn Fn(NodeId) -> bool,
    /// Returns whether the leader has its log on disk, and this node has it in memory.
    pub lacks_disk: &'a dyn Fn(NodeId) -> bool,
    /// The shortest election timeout in microseconds.
    pub election_timeout_us: u64,
    /// The time within which a running member answers, in microseconds. It adapts to long round
    /// trips.
    pub contact_timeout_us: u64,
}

impl LeaderView<'_> {
    /// Returns why this node must not become a voter, if there is a reason.
    fn refusal_as_voter(&self, node_id: NodeId) -> Option<ConfChangeError> {
        let no_machine = (self.lacks_machine)(node_id).then_some(ConfChangeError::NoMachine);
        no_machine.or((self.lacks_disk)(node_id).then_some(ConfChangeError::Volatile))
    }
}

impl AcceptedConfChange {
    /// Returns the name of the node that this request adds.
    pub fn added_name(&self) -> Option<&str> {
        match &self.request.change {
            ConfChange::Add { name, .. } => Some(name),
            ConfChange::Remove { .. } | ConfChange::Transfer { .. } => None,
        }
    }

    /// Returns the node that sent the request, and the reply with this outcome.
    pub fn reply(&self, outcome: ConfChangeOutcome) -> (NodeInstance, ConfChangeReply) {
        let may_have_effect = matches!(self.stage, Stage::Appended(_));
        let is_reviewed = matches!(self.stage, Stage::Reviewing(_));
        match outcome {
            ConfChangeOutcome::Done { .. } => {
                // A transfer to the leader itself needs no step.
                let is_transfer = matches!(self.request.change, ConfChange::Transfer { .. });
                let may_be_done = may_have_effect || is_reviewed || is_transfer;
                assert!(may_be_done, "done, but not carried out: {self:?}");
            }
            ConfChangeOutcome::Refused(_) => {
                assert!(!may_have_effect && !is_reviewed, "refused, but perhaps done: {self:?}");
            }
            ConfChangeOutcome::Permitted(_) => assert!(is_reviewed, "a second permit: {self:?}"),
            ConfChangeOutcome::Unknown => {}
        }
        let ConfChangeRequest { id, permit, .. } = self.request;
        (self.from, ConfChangeReply { id, permit, outcome })
    }
}

impl LeaderConfChanges {
    /// Receives a request. `last_index` is the end of the leader's log.
    pub fn receive(
        &mut self,
        from: NodeInstance,
        request: ConfChangeRequest,
        term: Term,
        last_index: Index,
        now: Time,
    ) -> Receipt {
        let id = request.id;
        let is_same = |known: &AcceptedConfChange| (known.from, known.request.id) == (from, id);
        if self.promotion_waiters.iter().chain(&self.pending).any(is_same) {
            return Receipt::Ignored;
        }
        let Some(permit) = request.permit else {
            let permit = self.permits.issue(from, id, term, last_index);
            let outcome = ConfChangeOutcome::Permitted(permit);
            return Receipt::Reply(ConfChangeReply { id, permit: None, outcome });
        };
        if let Some(reply) = self.permits.reply(from, id, permit) {
            return Receipt::Reply(reply.clone());
        }
        let is_permitted = self.permits.take(from, id, permit);
        if self.pending.is_some() {
            // Without a valid permit, the request may have been carried out. So it must not be
            // refused. The node will send it again.
            if !is_permitted {
                return Receipt::Ignored;
            }
            let outcome = ConfChangeOutcome::Refused(ConfChangeError::AnotherChange);
            return Receipt::Refused(ConfChangeReply { id, permit: Some(permit), outcome });
        }
        let stage = if is_permitted { Stage::Waiting } else { Stage::Reviewing(permit) };
        self.pending = Some(AcceptedConfChange { from, request, stage, since: now });
        Receipt::Accepted
    }

    /// Returns whether no request waits for anything.
    pub fn is_idle(&self) -> bool {
        self.pending.is_none() && self.promotion_waiters.is_empty()
    }

    /// Returns the name of the target if the pending request is a leadership transfer.
    pub fn transfer_target(&self) -> Option<&str> {
        let pending =
            self.pending.as_ref().filter(|it| !matches!(it.stage, Stage::Reviewing(_)))?;
        match &pending.request.change {
            ConfChange::Transfer { to } => Some(to),
            ConfChange::Add { .. } | ConfChange::Remove { .. } => None,
        }
    }

    /// Returns when to continue the pending request, if there is no other event.
    pub fn deadline(&self) -> Option<Time> {
        let Stage::Verifying { since } = self.pending.as_ref()?.stage else { return None };
        // After this time, the request only waits for other events.
        Some(since.plus(VERIFICATION_TIMEOUT_US)).filter(|at| *at > self.waited_at)
    }

    /// Returns the next step of the pending request. The caller carries it out and then enters the
    /// next stage.
    pub fn next_step(
        &self,
        leader: &LeaderView<'_>,
        peers: &PeerTable,
        now: Time,
    ) -> ConfChangeStep {
        let Some(pending) = &self.pending else { return ConfChangeStep::Wait };
        let may_change_members = leader.may_change_members;
        match (&pending.request.change, pending.stage) {
            (_, Stage::Reviewing(_)) if !may_change_members => ConfChangeStep::Wait,
            (_, Stage::Reviewing(permit)) => {
                pending.review(permit, self.last_transfer_permit, leader)
            }
            (_, Stage::Waiting) if leader.handover.pauses_changes() => ConfChangeStep::Wait,
            (ConfChange::Transfer { to }, Stage::Waiting) => {
                begin_transfer(pending, to, leader, now)
            }
            (ConfChange::Transfer { .. }, Stage::Transferring(to)) => {
                continue_transfer(to, leader.handover, now)
            }
            (_, Stage::Waiting) if !may_change_members => ConfChangeStep::Wait,
            // A forged membership can contain the leader under another name.
            (ConfChange::Add { name, .. }, Stage::Waiting) if name == leader.name => {
                ConfChangeStep::End(Err(ConfChangeError::AlreadyMember))
            }
            (ConfChange::Add { name, address, voter }, Stage::Waiting) => {
                let learner = leader.members.named(name).filter(|member| !member.is_voter());
                let refusal = learner.and_then(|it| leader.refusal_as_voter(it.node_id?));
                if let Some(error) = refusal.filter(|_| *voter) {
                    return ConfChangeStep::End(Err(error));
                }
                begin_adding(name, address, *voter, leader.members)
            }
            (ConfChange::Add { address, .. }, Stage::Verifying { .. })
                if peers.awaits_lookup(address) && now.since(pending.since) < LOOKUP_TIMEOUT_US =>
            {
                ConfChangeStep::AwaitLookup
            }
            (ConfChange::Add { name, address, voter }, Stage::Verifying { since }) => {
                let Some(peer) = peers.pending_join(name) else {
                    return match now.since(since) >= VERIFICATION_TIMEOUT_US {
                        true => ConfChangeStep::End(Err(ConfChangeError::Unreachable)),
                        false => ConfChangeStep::Wait,
                    };
                };
                add_verified(peer, address, *voter, leader)
            }
            (ConfChange::Remove { name }, Stage::Waiting) => {
                pending.begin_removing(name, leader, now)
            }
            (_, Stage::Appended(index)) if index > leader.commit_index => ConfChangeStep::Wait,
            (ConfChange::Add { voter: true, .. }, Stage::Appended(_)) => {
                ConfChangeStep::AwaitPromotion
            }
            (ConfChange::Remove { .. } | ConfChange::Add { .. }, Stage::Appended(_)) => {
                ConfChangeStep::End(Ok(()))
            }
            (conf_change, stage) => panic!("{conf_change:?} at {stage:?}"),
        }
    }

    /// Returns the record of the pending request for the membership at `index`, which carries it
    /// out.
    pub fn record(&self, index: Index) -> Option<RecordedConfChange> {
        let pending = self.pending.as_ref()?;
        Some(RecordedConfChange { from: pending.from, id: pending.request.id, index })
    }

    /// Records the stage that the pending request has reached.
    pub fn enter(&mut self, stage: Stage) {
        if let Some(pending) = &mut self.pending {
            let may_follow = match (pending.stage, stage) {
                (Stage::Verifying { .. }, Stage::Verifying { .. } | Stage::Appended(_)) => true,
                (before, _) => before == Stage::Waiting,
            };
            assert!(may_follow, "{stage:?} after {:?}", pending.stage);
            pending.stage = stage;
        }
    }

    /// Records that the pending request ends, although it may have asked a voter to lead.
    pub fn on_unknown_outcome(&mut self) {
        if let Some(AcceptedConfChange { stage: Stage::Transferring(_), request, .. }) =
            &self.pending
        {
            let number = request.permit.map(|permit| permit.number);
            self.last_transfer_permit = self.last_transfer_permit.max(number);
        }
    }

    /// Issues a new permit for the pending request.
    pub fn renew_permit(&mut self, term: Term, last_index: Index) -> Option<Permit> {
        let pending = self.pending.as_ref()?;
        Some(self.permits.issue(pending.from, pending.request.id, term, last_index))
    }

    /// Lets the pending request wait until its new voter has caught up. Returns the name of the
    /// voter.
    pub fn await_promotion(&mut self) -> Option<String> {
        let pending = self.pending.take()?;
        let adds_voter = matches!(pending.request.change, ConfChange::Add { voter: true, .. });
        assert!(adds_voter, "waits for a promotion, but adds no voter: {pending:?}");
        let name = pending.added_name()?.to_string();
        if self.promotion_waiters.len() == MAX_PROMOTION_WAITERS {
            self.promotion_waiters.remove(0);
        }
        self.promotion_waiters.push(pending);
        Some(name)
    }

    /// Removes and returns the requests whose new voters have caught up, or were removed.
    pub fn take_promoted(&mut self, members: &Membership) -> Vec<AcceptedConfChange> {
        let is_joining = |waiter: &AcceptedConfChange| {
            let member = waiter.added_name().and_then(|name| members.named(name));
            member.is_some_and(|member| member.role == MemberRole::PromotingLearner)
        };
        let (joining, promoted) =
            std::mem::take(&mut self.promotion_waiters).into_iter().partition(is_joining);
        self.promotion_waiters = joining;
        promoted
    }
}

impl AcceptedConfChange {
    /// Finds out whether a request with an invalid permit was carried out.
    fn review(
        &self,
        permit: Permit,
        last_transfer_permit: Option<u64>,
        leader: &LeaderView<'_>,
    ) -> ConfChangeStep {
        let is_done = match &self.request.change {
            // A voter that was asked may still take over. Later permits have asked no voter.
            ConfChange::Transfer { .. } if permit.term == leader.term => {
                (Some(permit.number) > last_transfer_permit).then_some(false)
            }
            ConfChange::Transfer { to } => (to == leader.name).then_some(true),
            ConfChange::Add { .. } | ConfChange::Remove { .. } => {
                leader.members.history.has(self.from, self.request.id, permit.last_index)
            }
        };
        match (is_done, &self.request.change) {
            (None, _) => ConfChangeStep::Unknown,
            (Some(true), ConfChange::Add { voter: true, .. }) => ConfChangeStep::AwaitPromotion,
            (Some(true), _) => ConfChangeStep::End(Ok(())),
            (Some(false), _) => ConfChangeStep::RenewPermit,
        }
    }

    /// Returns the last index of the leader's log when it issued the permit.
    fn last_index(&self) -> Index {
        self.request.permit.map_or(Index(0), |permit| permit.last_index)
    }

    fn begin_removing(&self, name: &str, leader: &LeaderView<'_>, now: Time) -> ConfChangeStep {
        let Some(member) = leader.members.named(name) else {
            return ConfChangeStep::End(Err(ConfChangeError::UnknownName));
        };
        let next = leader.members.without(name);
        if next.voters().count() == 0 {
            return ConfChangeStep::End(Err(ConfChangeError::NoVoterLeft));
        }
        // The new membership is in force immediately. If its voters cannot commit the entry, they
        // can neither commit anything else nor elect a leader. Voters that are missing may reply
        // soon, or be replaced by new node ids.
        let last_index = self.last_index();
        // A majority is also needed with the voters that are catching up. Otherwise fewer copies
        // than intended would be enough for a commit.
        let later = next.with_joining_voters();
        let has_majority = |index| {
            [&next, &later].iter().all(|it| (leader.reaches_majority)(it, index, self.since))
        };
        // This does not detect a disk that hangs after it has stored `last_index`.
        if member.is_voter() && !has_majority(last_index) {
            let has_answers = has_majority(Index(0));
            let timeouts = if has_answers { SLOW_DISK_TIMEOUTS } else { 1 };
            return match now.since(self.since) > timeouts * leader.contact_timeout_us {
                true => ConfChangeStep::End(Err(ConfChangeError::NoMajorityLeft)),
                false => ConfChangeStep::Wait,
            };
        }
        ConfChangeStep::Append(next)
    }
}

fn begin_adding(
    name: &str,
    address: &NodeAddress,
    voter: bool,
    members: &Membership,
) -> ConfChangeStep {
    let is_voter_or_joining = |member: &&Member| member.role != MemberRole::Learner;
    let has_max_voters =
        || members.members.iter().filter(is_voter_or_joining).count() >= MAX_VOTERS;
    if let Some(member) = members.named(name) {
        // A learner can become a voter.
        if !voter || is_voter_or_joining(&member) || member.address != *address {
            return ConfChangeStep::End(Err(ConfChangeError::AlreadyMember));
        }
        if has_max_voters() {
            return ConfChangeStep::End(Err(ConfChangeError::TooMany));
        }
        let joining = Member { role: MemberRole::PromotingLearner, ..member.clone() };
        return append_or_refuse(members, joining);
    }
    if members.members.iter().any(|member| member.address == *address) {
        return ConfChangeStep::End(Err(ConfChangeError::AddressTaken));
    }
    if members.members.len() >= MAX_MEMBERS || voter && has_max_voters() {
        return ConfChangeStep::End(Err(ConfChangeError::TooMany));
    }
    ConfChangeStep::Verify { name: name.to_string(), address: address.clone() }
}

/// Adds a new node that has been verified at the given address.
fn add_verified(
    peer: &Peer,
    address: &NodeAddress,
    voter: bool,
    leader: &LeaderView<'_>,
) -> ConfChangeStep {
    if !peer.profile.is_uninitialized && peer.profile.cluster != leader.members.cluster {
        return ConfChangeStep::End(Err(ConfChangeError::Foreign));
    }
    if !peer.supports(leader.members.versions) {
        return ConfChangeStep::End(Err(ConfChangeError::OldVersion));
    }
    let refusal = peer.verified.and_then(|instance| leader.refusal_as_voter(instance.node_id));
    if let Some(error) = refusal.filter(|_| voter) {
        return ConfChangeStep::End(Err(error));
    }
    // Another change may have started in the meantime.
    if !leader.may_change_members {
        return ConfChangeStep::Wait;
    }
    let role = if voter { MemberRole::PromotingLearner } else { MemberRole::Learner };
    let node_id = peer.verified.map(|instance| instance.node_id);
    // The node uses the log of a member under another name. It must not count twice.
    if node_id.is_some_and(|node_id| leader.members.is_member(node_id)) {
        return ConfChangeStep::End(Err(ConfChangeError::AlreadyMember));
    }
    let (name, address) = (peer.node.name.clone(), address.clone());
    append_or_refuse(leader.members, Member { name, address, node_id, role })
}

fn append_or_refuse(members: &Membership, member: Member) -> ConfChangeStep {
    match members.with(member) {
        Some(next) => ConfChangeStep::Append(next),
        None => ConfChangeStep::End(Err(ConfChangeError::TooMany)),
    }
}

/// Number of round trips that a leadership transfer may take in addition to an election timeout:
/// one for the last entries, one until the request for a vote arrives, and one in reserve.
const TRANSFER_ROUND_TRIPS: u64 = 3;

/// Starts the transfer to the member `name` (thesis §3.10). The leader accepts no proposals during it. To
/// keep this pause short, it waits until the member has the entries from before the request.
fn begin_transfer(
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
    ConfChangeStep::Transfer { to, ends_at: leader.handover.earliest_at(to, now).plus(timeout_us) }
}

/// Waits for the end of the handover. A stop of the leader can continue it, or replace it. A node that was
/// asked may still take over afterwards.
fn continue_transfer(to: NodeId, handover: &Handover, now: Time) -> ConfChangeStep {
    match handover.attempt().filter(|attempt| attempt.target == to) {
        Some(attempt) if now < attempt.ends_at => ConfChangeStep::Wait,
        Some(attempt) if !attempt.has_asked => {
            ConfChangeStep::End(Err(ConfChangeError::NotTakenOver))
        }
        _ => ConfChangeStep::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{BootId, ClusterId};

    /// With a deadline in the past, the leader would never sleep.
    #[test]
    fn a_deadline_that_has_passed_causes_no_further_steps() {
        let from = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
        let (name, address) = ("b".to_string(), ([127, 0, 0, 1], 2).into());
        let change = ConfChange::Add { name, address, voter: true };
        let request = ConfChangeRequest { id: 1, permit: None, change };
        let stage = Stage::Verifying { since: Time(0) };
        let pending = Some(AcceptedConfChange { from, request, stage, since: Time(0) });
        let mut conf_changes = LeaderConfChanges { pending, ..LeaderConfChanges::default() };
        let deadline = |conf_changes: &LeaderConfChanges| conf_changes.deadline().map(|at| at.0);
        assert_eq!(deadline(&conf_changes), Some(VERIFICATION_TIMEOUT_US));
        conf_changes.waited_at = Time(VERIFICATION_TIMEOUT_US + 1);
        assert_eq!(deadline(&conf_changes), None);
    }

    #[test]
    fn a_request_to_add_respects_the_limits_and_the_address_of_a_learner() {
        let address = |number: usize| NodeAddress::from(([127, 0, 0, 1], number as u16));
        let refusal = |voters: usize, count: usize, name: &str, port: usize| {
            let member = |number: usize| Member {
                name: number.to_string(),
                address: address(number),
                node_id: None,
                role: match number {
                    0 => MemberRole::Learner,
                    1 => MemberRole::PromotingLearner,
                    _ if number <= voters => MemberRole::Voter,
                    _ => MemberRole::Learner,
                },
            };
            let members = Membership::new(ClusterId(1), (0..count).map(member).collect());
            match begin_adding(name, &address(port), true, &members) {
                ConfChangeStep::End(result) => result.err(),
                _ => None,
            }
        };
        assert_eq!(refusal(MAX_VOTERS - 1, 20, "0", 0), None);
        assert_eq!(refusal(MAX_VOTERS, 20, "0", 0), Some(ConfChangeError::TooMany));
        assert_eq!(refusal(3, 20, "0", 999), Some(ConfChangeError::AlreadyMember));
        assert_eq!(refusal(3, MAX_MEMBERS - 1, "new", 999), None);
        assert_eq!(refusal(3, MAX_MEMBERS, "new", 999), Some(ConfChangeError::TooMany));
    }
}
