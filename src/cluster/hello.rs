//! Verifies other nodes with `Hello` messages, and exchanges memberships with them. The rules are
//! in `membership::peers`.

use ::core::net::SocketAddr;

use crate::cluster::peers::settings::Settings;
use crate::cluster::peers::{ChallengePolicy, HelloOutcome};
use crate::cluster::wire::membership::{Hello, LogSummary, MembershipHint};
use crate::types::ids::{ClusterId, Index, NodeId, NodeInstance, Term, Time};
use crate::types::membership::Membership;

use crate::cluster::trace::{TraceEvent, TraceLevel};
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::StepError;
use crate::raft::message::PreVote;

use super::log_summary::summarize;
use super::memberships::Memberships;
use super::warnings::FAILED_ELECTIONS;
use super::{Cluster, InputError};

impl Cluster {
    pub(super) fn on_hello(
        &mut self,
        cluster: ClusterId,
        from: NodeInstance,
        to: NodeInstance,
        hello: Hello,
        now: Time,
    ) -> Result<(), InputError> {
        if to != Envelope::ANYONE && to != self.raft.me() {
            return Err(InputError::WrongInstance);
        }
        if from.node_id.0 == 0 || from.boot_id.0 == 0 || hello.is_uninitialized != (cluster.0 == 0)
        {
            return Err(StepError::Malformed.into());
        }
        if let Err(error) = self.check_compatibility(&hello) {
            // The `Hello` with the challenge tells the sender why it is ignored.
            self.peers.challenge_incompatible(&hello.name, now);
            return Err(error);
        }
        // A node id has only one name. Otherwise it could get two votes. A node that is to be added
        // is verified nevertheless, so that the request is refused with this reason.
        let has_other_name = self.known_name(from.node_id).is_some_and(|name| name != hello.name);
        if has_other_name && !self.peers.by_name(&hello.name).is_some_and(|peer| peer.pending_join)
        {
            return Err(InputError::UnknownSender);
        }
        if self.peers.by_name(&hello.name).is_none() {
            self.ask_about_unknown_node(now);
        }
        let is_foreign = self.is_foreign(cluster);
        let was_foreign = self.peers.by_node_id(from.node_id).is_some_and(|peer| peer.is_foreign);
        let is_superseded = self.is_superseded(&hello, from.node_id);
        let outcome = self
            .peers
            .on_hello(&hello, cluster, from, is_foreign, is_superseded, now)
            .ok_or(InputError::UnknownSender)?;
        let (position, is_verified_now) = match outcome {
            HelloOutcome::Verified { peer, is_new, has_moved } => {
                if is_new || has_moved {
                    self.update_links();
                }
                if is_foreign && (is_new || !was_foreign) {
                    let (peer, is_voter) = (hello.name.clone(), self.peers()[peer].node.voter);
                    let event = TraceEvent::Foreign { peer, cluster, is_voter };
                    self.trace(TraceLevel::Changes, || event);
                }
                self.on_verified(peer, is_new);
                if is_new {
                    self.reported.incompatible.retain(|name| *name != hello.name);
                }
                self.report_different_settings(peer, &hello.settings);
                self.resolve_dispute(from.node_id, &hello, is_new, now);
                (peer, true)
            }
            HelloOutcome::Known(peer) => {
                if let Some(leader) = self.raft.leader_state_mut() {
                    leader.contact_soon(from.node_id, now);
                }
                (peer, false)
            }
            HelloOutcome::Claims(peer) => (peer, false),
            HelloOutcome::Superseded(peer) => {
                self.answer_superseded(peer, from, &hello, now);
                return Err(InputError::UnknownSender);
            }
        };
        // The sender may have another address now. A removed node gets no entries that show this.
        if self.raft.is_removed()
            && self.peers.peers()[position].is_claimed()
            && hello.members > self.members_index_for(from.node_id)
        {
            self.peers.inquire_of_all(now);
        }
        if hello.challenge != 0 {
            let challenges_sender = match outcome {
                HelloOutcome::Claims(_) => true,
                HelloOutcome::Known(_) => hello.members < self.newest_members_index(),
                HelloOutcome::Verified { .. } | HelloOutcome::Superseded(_) => false,
            };
            for address in self.peers.addresses(position, now) {
                let challenge = match challenges_sender {
                    true => self.peers.challenge(position, address, &mut self.raft.random().secure),
                    false => 0,
                };
                self.send_hello(address, from, challenge, hello.challenge, now);
            }
        }
        // The membership may be much longer than a `Hello`. So it is sent only to a peer that has
        // just been verified. Otherwise anyone could have it sent to a forged address.
        if let Some(index) = self.removal_index(from.node_id) {
            self.notify_of_removal(from, index);
        } else if !is_foreign && is_verified_now {
            self.send_membership_hint(from.node_id, hello.members);
            if self.may_block_election(from.node_id, now) {
                self.send_log_summary(from.node_id);
            }
        }
        self.try_bootstrap(now);
        // This comes last, because it may change the peers and their positions.
        if is_verified_now && self.raft.hard_state().cluster.is_some() {
            self.drive_membership(now);
            self.leave_hopeless_cluster();
        }
        Ok(())
    }

    /// Returns an error if the sender can never communicate with this node.
    fn check_compatibility(&mut self, hello: &Hello) -> Result<(), InputError> {
        let (own, other) = (self.config.versions.protocol, hello.versions.protocol);
        if !own.overlaps(other) {
            self.report_incompatible(&hello.name, || {
                format!("supports the protocol versions {other}, and this node {own}")
            });
            return Err(InputError::OtherVersion);
        }
        let names = self.config.cluster_name.clone().zip(hello.cluster_name.as_ref());
        if let Some((own, other)) = names.filter(|(own, other)| own != *other) {
            self.report_incompatible(&hello.name, || {
                format!("belongs to the cluster {other:?}, and this node to {own:?}")
            });
            return Err(InputError::ForeignCluster);
        }
        Ok(())
    }

    /// Returns whether this is another cluster than that of this node.
    pub(super) fn is_foreign(&self, cluster: ClusterId) -> bool {
        cluster.0 != 0 && self.raft.hard_state().cluster.is_some_and(|own| own != cluster)
    }

    /// Answers a node instance that a newer one has replaced. Both may run, for example if somebody
    /// has restored an old data directory, or if a removed member did not hear of its removal. The
    /// old instance gets an answer, but is not verified.
    fn answer_superseded(&mut self, position: usize, from: NodeInstance, hello: &Hello, now: Time) {
        let mut addresses = self.peers.peers()[position].all_addresses().to_vec();
        // The new member may have another address.
        let former = self.members().and_then(|members| members.former(from.node_id));
        let old_address = former.and_then(|former| former.address.socket_addr());
        addresses.extend(old_address.filter(|address| !addresses.contains(address)));
        for address in addresses {
            if hello.challenge != 0 {
                self.send_hello(address, from, 0, hello.challenge, now);
            }
            if (hello.challenge != 0 || hello.answer != 0)
                && let Some(index) = self.removal_index(from.node_id)
            {
                self.send_to_address(address, from, self.removed_notice(index));
            }
        }
    }

    fn send_hello(
        &mut self,
        address: SocketAddr,
        to: NodeInstance,
        challenge: u64,
        answer: u64,
        now: Time,
    ) {
        let hello = Hello {
            name: self.config.own.name.clone(),
            challenge,
            answer,
            is_uninitialized: self.raft.hard_state().cluster.is_none(),
            members: self.members_index_for(to.node_id),
            voters: self.voters_in_file,
            led: self.raft.elected_in(),
            confirms_lost_log: self.replaces_lost_log(to.node_id, now),
            versions: self.config.versions,
            settings: self.settings(),
            cluster_name: self.config.cluster_name.clone(),
        };
        self.send_to_address(address, to, Message::Hello(hello));
    }

    /// Handles a verified peer. `is_new` is true if this instance was not verified before.
    fn on_verified(&mut self, position: usize, is_new: bool) {
        let peer = &self.peers.peers()[position];
        let Some(instance) = peer.verified else { return };
        if is_new {
            if !peer.is_foreign {
                let warning = self.machines().warning(peer);
                let (peer, uninitialized) = (peer.node.name.clone(), peer.is_uninitialized);
                self.trace(TraceLevel::Changes, || TraceEvent::Verified { peer, uninitialized });
                if let Some(text) = warning {
                    self.warn(text);
                }
            }
            let (base_index, last_index) =
                (self.raft.log().base_index(), self.raft.log().last_index());
            if let Some((leader, follower)) = self.follower_mut(instance.node_id, self.raft.term())
            {
                leader.on_restart(instance.node_id, base_index, last_index);
                follower.has_working_machine = false;
                follower.is_denied_snapshot = false;
            }
        }
        self.send_bootstrap_record(position);
    }

    /// Challenges a node instance that is not verified. A member can then take part again, and a
    /// former member is notified of its removal. If another member has its name now, the former
    /// member is only notified when it sends a `Hello`. If the own log does not contain the node id,
    /// asks other nodes about it.
    pub(super) fn challenge_sender(&mut self, from: NodeInstance, now: Time) {
        if self.peers.by_node_id(from.node_id).is_some() {
            return;
        }
        let Some(members) = Memberships::of(&self.raft).current() else { return };
        if let Some(member) = members.member(from.node_id) {
            self.peers.record_claim(&member.name, from, false, now);
        } else if let Some(former) = members.former(from.node_id) {
            if members.named(&former.name).is_none() {
                self.peers.record_claim(&former.name, from, true, now);
            }
        } else {
            self.ask_about_unknown_node(now);
        }
    }

    /// Asks the peers about a sender that this node does not know. A removed node also asks those
    /// that it has not verified, because it does not challenge them otherwise.
    fn ask_about_unknown_node(&mut self, now: Time) {
        if self.raft.is_removed() {
            self.peers.inquire_of_all(now);
        } else {
            self.peers.inquire(now);
        }
    }

    /// Sends the challenges that are due.
    pub(super) fn challenge_peers(&mut self, policy: ChallengePolicy, now: Time) {
        let is_removed = self.raft.is_removed();
        for (position, address) in self.peers.peers_to_challenge(policy, now) {
            // A removed node challenges only peers that may know that it was added again.
            if is_removed && !self.peers.peers()[position].may_know_of_return() {
                continue;
            }
            let challenge = self.peers.challenge(position, address, &mut self.raft.random().secure);
            self.send_hello(address, Envelope::ANYONE, challenge, 0, now);
        }
    }

    /// Returns the properties of this node that determine which peers it challenges.
    pub(super) fn challenge_policy(&self) -> ChallengePolicy {
        let me = self.raft.me().node_id;
        let (quorum_at, resumed_at) = (self.raft.timers().last_quorum_at, self.stalls.resumed_at);
        let timed_out_at = quorum_at.map(|at| at.plus(self.config.raft.election_timeout_us.1));
        ChallengePolicy {
            uninitialized: self.raft.hard_state().cluster.is_none(),
            lacks_leader: self.lacks_leader(),
            outside: self.is_outside(),
            votes: self.members().map_or(self.config.own.voter, |members| members.is_voter(me)),
            leads: self.raft.leads(),
            has_host_name: self.config.own.address.socket_addr().is_none(),
            voters_in_file: self.voters_in_file,
            leaderless_since: resumed_at.max(timed_out_at.unwrap_or_default()),
        }
    }

    /// Returns whether this node is uninitialized, or has no leader and cannot be elected: it may
    /// not start elections, or has lost several. It then sends `Hello` messages to all peers, to be
    /// added to the cluster or to be notified of its removal. Returns false after this notice.
    fn is_outside(&self) -> bool {
        self.raft.hard_state().cluster.is_none()
            || self.lacks_leader() && (!self.raft.may_campaign() || self.are_elections_failing())
    }

    fn lacks_leader(&self) -> bool {
        self.raft.leader().is_none() && !self.raft.is_removed()
    }

    /// Returns whether this node has lost several elections since it last knew a leader.
    pub(super) fn are_elections_failing(&self) -> bool {
        self.raft.timers().pre_vote_attempts >= FAILED_ELECTIONS
    }

    /// Returns the latest membership that is known to be committed, and its index: from the own log
    /// or from another node. Returns `None` before this node belongs to a cluster.
    fn newest_members(&self) -> Option<(Index, &Membership)> {
        self.raft.hard_state().cluster?;
        let committed = self.memberships().at(self.raft.commit_index());
        let hint = self.peers.membership_hint().map(|(index, members)| (*index, members));
        hint.into_iter().chain(committed).max_by_key(|(index, _)| *index)
    }

    fn newest_members_index(&self) -> Index {
        self.newest_members().map_or(Index(0), |(index, _)| index)
    }

    /// Returns the index of the latest committed membership that this node knows in the cluster of
    /// `to`. An uninitialized node knows it from a membership hint, and so does a restarted node
    /// until there is a leader. If its `Hello` contained a lower index, `to` would send the same
    /// hint again in reply.
    pub(super) fn members_index_for(&self, to: NodeId) -> Index {
        if self.raft.hard_state().cluster.is_some() {
            let is_in_log =
                |&(term, index): &(Term, Index)| self.raft.log().term_at(index) == Some(term);
            let (_, confirmed) = self.peers.confirmed_entry.filter(is_in_log).unwrap_or_default();
            return self.newest_members_index().max(confirmed);
        }
        let cluster = self.peers.by_node_id(to).map(|peer| peer.cluster);
        let hint = self.peers.membership_hint();
        let hint = hint.filter(|(_, members)| Some(members.cluster) == cluster);
        hint.map_or(Index(0), |(index, _)| *index)
    }

    /// Sends the latest membership to a node that knows only the one at `known_index`, if there is
    /// a newer one.
    pub(super) fn send_membership_hint(&mut self, to: NodeId, known_index: Index) {
        let Some((index, members)) = self.newest_members() else { return };
        if index > known_index {
            let members = members.current_only();
            let hint = MembershipHint { index, members };
            self.send(to, Message::MembershipHint(hint));
        }
    }

    /// Sends the latest membership to a node that requests a pre-vote but has an older log.
    pub(super) fn explain_refusal(&mut self, to: NodeId, request: &PreVote) {
        if !self.raft.log().is_up_to_date(request.last_log_term, request.last_log_index) {
            self.send_log_summary(to);
        }
    }

    /// Returns whether a node is a voter, and this node has not heard from a leader for several
    /// election timeouts. The voter may then lack the membership that it needs for the election.
    fn may_block_election(&self, node_id: NodeId, now: Time) -> bool {
        let leader_heard_at = self.raft.timers().leader_heard_at.unwrap_or_default();
        let silence_us = now.since(leader_heard_at.max(self.stalls.resumed_at));
        silence_us > FAILED_ELECTIONS * self.config.raft.election_timeout_us.1
            && self.members().is_some_and(|members| members.is_voter(node_id))
    }

    /// Sends the latest membership and the end of the log. Does so only if there is no leader and
    /// the membership may be uncommitted: `send_membership_hint` sends committed ones.
    fn send_log_summary(&mut self, to: NodeId) {
        if self.raft.leader().is_none()
            && self.raft.confs().current_index() > self.raft.commit_index()
            && let Some(members) = self.members()
        {
            let log = summarize(self.raft.log(), self.raft.confs().current_index(), members);
            self.send(to, Message::NewerLog(log));
        }
    }

    /// Handles the summary of another node's log. Its members become peers if that log is newer.
    pub(super) fn on_newer_log(
        &mut self,
        cluster: ClusterId,
        from: NodeId,
        log: LogSummary,
    ) -> Result<(), InputError> {
        if log.members.cluster != cluster || self.raft.hard_state().cluster != Some(cluster) {
            return Err(InputError::ForeignCluster);
        }
        if !log.is_newer_than(self.last_entry()) {
            return Err(StepError::Outdated.into());
        }
        if self.peers.set_newer_log(from, log) {
            self.update_peers();
        }
        Ok(())
    }

    /// Forgets the newer log of another node when the own one has caught up.
    pub(super) fn forget_newer_log(&mut self) {
        if self.peers.forget_newer_log(self.last_entry()) {
            self.update_peers();
        }
    }

    /// Returns the term and index of the last entry in the log.
    pub(super) fn last_entry(&self) -> (Term, Index) {
        (self.raft.log().last_term(), self.raft.log().last_index())
    }

    /// Handles a membership that another node has sent. Its members become peers, but it does not
    /// replace the membership of this node.
    pub(super) fn on_membership_hint(
        &mut self,
        cluster: ClusterId,
        from: NodeId,
        hint: MembershipHint,
    ) -> Result<(), InputError> {
        if hint.members.cluster != cluster || cluster.0 == 0 {
            return Err(StepError::Malformed.into());
        }
        if self.is_foreign(cluster) {
            return Err(InputError::ForeignCluster);
        }
        // A member supports the versions of its cluster. So either the sender was removed, or the
        // message is forged.
        let mut versions = hint.members.versions;
        if !self.peers.by_node_id(from).is_some_and(|sender| sender.supports(versions)) {
            return Err(InputError::NoMember);
        }
        // While there is a leader, the committed log decides about the program version. This node
        // may be unable to read the log if the feature level is too high.
        if self.raft.leader().is_some() {
            versions.program = 0;
        }
        // A node that was removed does not have to support the versions of the cluster. An
        // uninitialized node may belong to another one (`check_awaited_versions`).
        if hint.members.is_member(self.raft.me().node_id) {
            self.check_versions(versions);
        }
        if !self.has_membership(hint.index, &hint.members) {
            if self.peers.set_membership_hint(hint.index, hint.members) {
                self.update_peers();
            }
        } else if self.raft.leader().is_none() {
            // Ask for no further copies of this hint (`members_index_for`). With a leader, the
            // program version in it was not checked above, so the node may need it again.
            let term = self.raft.log().term_at(hint.index);
            self.peers.confirmed_entry = term.map(|term| (term, hint.index));
        }
        Ok(())
    }

    /// Returns whether the own log contains the committed membership at `index`. It is not enough
    /// to compare indexes: the own membership may be an uncommitted one of an isolated leader.
    pub(super) fn has_membership(&self, index: Index, committed: &Membership) -> bool {
        let own = self.memberships().at(index);
        index <= self.raft.commit_index()
            || own.is_some_and(|(since, own)| since == index && own.members == committed.members)
    }

    /// Returns the settings of this node that have to fit those of the other nodes.
    pub(super) fn settings(&self) -> Settings {
        Settings {
            heartbeat_us: self.config.raft.heartbeat_us,
            election_timeout_us: self.config.raft.election_timeout_us,
            bootstrap_by_majority: self.config.bootstrap_by_majority,
            forbids_bootstrap: !self.config.may_bootstrap,
            has_machine: Some(self.config.has_machine),
        }
    }
}
