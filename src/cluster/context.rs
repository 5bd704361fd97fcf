//! The state that all topics share: the config, the algorithm, the peers and the output.
//!
//! Its functions read this state, send messages and write to the log of the program. They make no
//! decisions.

use ::core::net::SocketAddr;

use crate::raft::conf_history::members_at;
use crate::raft::event::{RaftTrace, Recipient};
use crate::raft::leader::Leader;
use crate::raft::{Raft, quorum};
use crate::types::ids::{ClusterId, Index, NodeId, NodeInstance, Term, Time, WriteNumber};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::Membership;
use crate::types::membership::versions::ClusterVersions;
use crate::types::role::Role;

use super::config::ClusterConfig;
use super::diagnostics::failure::Failure;
use super::diagnostics::trace::{TraceEvent, TraceLevel, TraceRecord};
use super::handover::Handover;
use super::machines::Machines;
use super::peers::settings::Settings;
use super::peers::{PeerTable, fingerprint};
use super::wire::message::{Envelope, JoinRefusal, Message};
use super::wire::outbox::{OutboundMessage, Outbox};

/// Time without contact after which a peer may have moved to another address, as a multiple of the
/// longest election timeout.
pub const MOVED_AFTER_TIMEOUTS: u64 = 10;

/// The parts of a node that each topic receives as an argument.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Context {
    pub config: ClusterConfig,
    /// The fingerprint of the voters in the config file.
    pub voters_in_file: u64,
    pub raft: Raft,
    pub peers: PeerTable,
    pub outbox: Outbox,
    /// The reason why this node has stopped.
    pub failure: Option<Failure>,
    /// Set while this node asks to join (`joins`).
    pub application: Option<Application>,
    pub handover: Handover,
    /// When the last request for the bootstrap times out.
    pub bootstrap_requested_until: Option<Time>,
    /// Set while the only voter cannot rule out that it has lost the log of a larger cluster.
    pub listening: Option<Listening>,
}

#[derive(Clone, Copy, Debug)]
pub struct Listening {
    pub until: Time,
    /// The cluster whose member has last sent a datagram to this node.
    pub heard: Option<ClusterId>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Application {
    /// The last refusal.
    pub refusal: Option<JoinRefusal>,
}

impl Context {
    pub fn new(config: ClusterConfig, raft: Raft, now: Time) -> Context {
        let moved_after_us = config.raft.election_timeout_us.1 * MOVED_AFTER_TIMEOUTS;
        let (name, others) = (&config.own.name, config.others.clone());
        let mut peers = PeerTable::new(name, others, moved_after_us, now);
        if let Some(members) = Memberships::of(&raft).current() {
            peers.members_changed(None, members);
        } else if let Some(lost) = config.lost_log.clone() {
            // No node has the id 0, so the log of each verified peer replaces this one.
            peers.set_newer_log(NodeId(0), lost);
        }
        let voters_in_file = fingerprint(config.others.iter().chain([&config.own]));
        let (outbox, handover) = Default::default();
        let application = config.is_worker.then(Application::default);
        let listening = Listening { until: now.plus(config.listen_us), heard: None };
        let listening = Some(listening).filter(|_| config.listens_for_cluster());
        let mut cx = Context {
            config,
            voters_in_file,
            raft,
            peers,
            outbox,
            failure: None,
            application,
            handover,
            bootstrap_requested_until: None,
            listening,
        };
        cx.update_peers();
        cx
    }

    /// Updates the set of peers after a change of the memberships that this node knows.
    pub fn update_peers(&mut self) {
        let hint = self.peers.membership_hint();
        if hint.is_some_and(|(index, members)| self.has_membership(*index, members)) {
            self.peers.forget_membership_hint();
        }
        self.peers.update(Memberships::of(&self.raft).current());
        self.update_links();
    }

    /// Passes the verified nodes to the algorithm. Must be called after each change of the verified
    /// instances or their addresses.
    pub fn update_links(&mut self) {
        self.peers.check();
        let has_state = |node: &NodeId| self.config.has_machine && !self.machines().differs(*node);
        let with_state = self.peers.verified_nodes().filter(has_state).collect();
        let environment = self.raft.environment_mut();
        environment.reachable = self.peers.verified_nodes().collect();
        environment.needs_initial_state = with_state;
    }

    /// Returns the data of the leader's role, if this node leads `follower` in `term`.
    pub fn leader_for(&mut self, follower: NodeId, term: Term) -> Option<&mut Leader> {
        let is_current = self.raft.term() == term;
        self.raft
            .leader_state_mut()
            .filter(|it| is_current && it.progress().contains_key(&follower))
    }
}

/// Queries.
impl Context {
    /// Returns the memberships in the log.
    pub fn memberships(&self) -> Memberships<'_> {
        Memberships::of(&self.raft)
    }

    /// Returns the membership in the latest entry that contains one, committed or not.
    pub fn members(&self) -> Option<&Membership> {
        self.memberships().current()
    }

    /// Returns whether the own log contains the committed membership at `index`. It is not enough
    /// to compare indexes: the own membership may be an uncommitted one of an isolated leader.
    pub fn has_membership(&self, index: Index, committed: &Membership) -> bool {
        let own = self.memberships().at(index);
        index <= self.raft.commit_index()
            || own.is_some_and(|(since, own)| since == index && own.members == committed.members)
    }

    /// Returns the versions in the committed membership, if there is one.
    pub fn committed_versions(&self) -> Option<ClusterVersions> {
        let committed = self.memberships().at(self.raft.commit_index());
        committed.map(|(_, members)| members.versions)
    }

    /// Returns the term and index of the last entry in the log.
    pub fn last_entry(&self) -> (Term, Index) {
        (self.raft.log().last_term(), self.raft.log().last_index())
    }

    /// Returns whether this is another cluster than that of this node.
    pub fn is_foreign(&self, cluster: ClusterId) -> bool {
        cluster.0 != 0 && self.raft.hard_state().cluster.is_some_and(|own| own != cluster)
    }

    /// Returns the name of the node with this node id, if it is known.
    pub fn known_name(&self, node_id: NodeId) -> Option<&str> {
        if node_id == self.raft.me().node_id {
            return Some(&self.config.own.name);
        }
        let peer = self.peers.by_node_id(node_id).map(|peer| peer.node.name.as_str());
        let member = self.members().and_then(|members| members.member(node_id));
        peer.or(member.map(|member| member.name.as_str()))
    }

    /// Returns the name of a node for log lines, or its node id if the name is unknown.
    pub fn name_of(&self, node_id: NodeId) -> String {
        self.known_name(node_id).map_or_else(|| node_id.to_string(), str::to_string)
    }

    /// Returns when this node last heard from a peer. Returns `None` if the node id of the peer is
    /// not verified.
    pub fn heard_at(&self, node_id: NodeId) -> Option<Time> {
        self.peers.by_node_id(node_id).and_then(|peer| peer.contact.heard_at)
    }

    pub fn machines(&self) -> Machines<'_> {
        Machines::of(&self.config, &self.peers)
    }

    /// Returns the settings of this node that have to fit those of the other nodes.
    pub fn settings(&self) -> Settings {
        Settings {
            heartbeat_us: self.config.raft.heartbeat_us,
            election_timeout_us: self.config.raft.election_timeout_us,
            bootstrap_by_majority: self.config.bootstrap_by_majority,
            forbids_bootstrap: !self.config.may_bootstrap,
            awaits_request: self.config.awaits_bootstrap_request,
            has_request: self.bootstrap_requested_until.is_some(),
            is_volatile: self.config.is_volatile,
            has_machine: Some(self.config.has_machine),
            initial_state: self.config.initial_state.filter(|_| self.raft.log().is_empty()),
        }
    }

    /// Returns whether this node has its log on disk, and the peer has it in memory.
    pub fn lacks_disk(&self, node_id: NodeId) -> bool {
        let peer = self.peers.by_node_id(node_id);
        !self.config.is_volatile && peer.is_some_and(|peer| peer.profile.settings.is_volatile)
    }

    /// Returns whether this node has lost several elections since it last knew a leader.
    pub fn are_elections_failing(&self) -> bool {
        self.raft.timers().pre_vote_attempts >= FAILED_ELECTIONS
    }

    /// Returns whether a majority of these voters has stored the log up to `index`, has answered
    /// this leader since `since`, and is still in contact. Voters that have returned with another
    /// node id do not count, because the previous node id cannot be reached any more.
    pub fn reaches_majority(
        &self,
        members: &Membership,
        index: Index,
        since: Time,
        now: Time,
    ) -> bool {
        let Some(leader) = self.raft.leader_state() else { return false };
        quorum::is_majority(&members.conf_state(), |voter| {
            if voter == self.raft.me().node_id {
                return self.raft.writes().durable() >= index;
            }
            let is_reachable =
                self.peers.by_node_id(voter).is_some() && self.raft.is_in_contact(voter, now);
            is_reachable && leader.has_confirmed(voter, index, since)
        })
    }
}

/// Messages.
impl Context {
    /// Sends a message to a node as soon as term, vote and cluster are durable. Returns false if
    /// the node is not verified.
    pub fn send(&mut self, to: NodeId, message: Message) -> bool {
        self.send_after(self.raft.writes().hard_gate(), Recipient::Node(to), message)
    }

    /// Like `send`, but only to this node instance. Returns false if the instance is not verified.
    pub fn send_to_instance(&mut self, to: NodeInstance, message: Message) -> bool {
        self.send_after(self.raft.writes().hard_gate(), Recipient::Instance(to), message)
    }

    /// Sends a message when this write is complete. Returns false if the recipient is not verified.
    pub fn send_after(&mut self, write: WriteNumber, to: Recipient, message: Message) -> bool {
        let peer = self.peers.by_node_id(to.node_id());
        let known =
            peer.and_then(|peer| Some((peer.verified?, peer.address?, peer.profile.versions)));
        let Some((verified, address, versions)) = known else { return false };
        if matches!(to, Recipient::Instance(instance) if instance != verified) {
            return false;
        }
        let version = self.config.versions.protocol_with(Some(versions));
        self.post((address, version), verified, message, write);
        true
    }

    /// Sends a message to a node instance that may not be verified. The message must depend on
    /// neither the current term nor the vote, like a `Hello` or a notice of a committed removal. It
    /// waits only until the cluster is durable, so a node that writes its vote stays reachable.
    pub fn send_to_address(&mut self, address: SocketAddr, to: NodeInstance, message: Message) {
        let peer = self.peers.by_node_id(to.node_id).filter(|peer| peer.verified == Some(to));
        let version = self.config.versions.protocol_with(peer.map(|peer| peer.profile.versions));
        self.post((address, version), to, message, self.raft.writes().cluster_gate());
    }

    fn post(
        &mut self,
        (address, version): (SocketAddr, u8),
        to: NodeInstance,
        message: Message,
        write: WriteNumber,
    ) {
        self.trace(TraceLevel::Messages, || {
            TraceEvent::Message(format!("to {address}: {message:?}"))
        });
        let cluster = self.raft.hard_state().cluster.unwrap_or_default();
        let is_hello = matches!(message, Message::Hello(_));
        assert!(is_hello || cluster.0 != 0, "an uninitialized node sends {message:?}");
        assert!(is_hello || to != NodeInstance::ANYONE, "no recipient for {message:?}");
        assert!(
            write <= self.raft.writes().hard_gate(),
            "a message waits for an unknown {write:?}"
        );
        let envelope = Envelope { cluster, from: self.raft.me(), to, message };
        let is_written = self.raft.writes().is_completed(write);
        self.outbox.send(OutboundMessage { address, version, envelope }, write, is_written);
    }
}

/// The log of the program.
impl Context {
    pub fn trace(&mut self, level: TraceLevel, event: impl FnOnce() -> TraceEvent) {
        if self.raft.environment().trace_level >= level {
            let (term, role) = (self.raft.term(), self.raft.role());
            self.outbox.ready.trace.push(TraceRecord { term, role, event: event() });
        }
    }

    pub fn trace_step(&mut self, text: impl FnOnce() -> String) {
        self.trace(TraceLevel::Steps, || TraceEvent::Step(text()));
    }

    pub fn warn(&mut self, text: String) {
        self.trace(TraceLevel::Changes, || TraceEvent::Warning(text));
    }

    /// Passes on an event that the Raft algorithm has traced in this term and role.
    pub fn on_raft_trace(&mut self, term: Term, role: Role, trace: RaftTrace) {
        let event = match trace {
            RaftTrace::Role(why) => TraceEvent::Role(why.with_name(|node| self.name_of(node))),
            RaftTrace::Leader(leader) => TraceEvent::Leader(leader),
            RaftTrace::Compacted(index) => TraceEvent::Compacted(index),
            RaftTrace::Installed(index) => TraceEvent::Installed(index),
            RaftTrace::Step(text) => TraceEvent::Step(text.with_name(|node| self.name_of(node))),
            RaftTrace::Warning(text) => TraceEvent::Warning(text.to_string()),
        };
        self.outbox.ready.trace.push(TraceRecord { term, role, event });
    }

    /// Stops this node and logs the reason.
    pub fn fail(&mut self, failure: Failure) {
        self.warn(failure.to_string());
        self.failure.get_or_insert(failure);
    }
}

/// Number of failed elections after which this node checks whether a majority has lost its logs,
/// and whether it was removed. After as many election timeouts, it sends the voters a summary of
/// its log.
pub const FAILED_ELECTIONS: u64 = 4;

/// The memberships in the latest snapshot and the log of a node, with their names and addresses.
///
/// The algorithm keeps only the node ids in each membership, and the index of its entry
/// (`ConfHistory`). The rest is in that entry, or in the snapshot that covers it.
#[derive(Clone, Copy)]
pub struct Memberships<'a> {
    raft: &'a Raft,
}

impl<'a> Memberships<'a> {
    pub fn of(raft: &'a Raft) -> Memberships<'a> {
        Memberships { raft }
    }

    /// Returns the membership that is in force at `index`, and the index of its entry.
    pub fn at(self, index: Index) -> Option<(Index, &'a Membership)> {
        let (since, _) = *self.raft.confs().at(index)?;
        Some((since, members_at(self.raft.snapshots().latest(), self.raft.log(), since)))
    }

    /// Returns the latest membership. It is in force as soon as it is in the log, committed or not.
    pub fn current(self) -> Option<&'a Membership> {
        self.at(Index(u64::MAX)).map(|(_, members)| members)
    }

    /// Returns the membership before the latest one, unless a snapshot covers the latest one.
    pub fn before_current(self) -> Option<&'a Membership> {
        self.at(self.raft.confs().current_index().previous()).map(|(_, members)| members)
    }
}

/// Returns the content of an entry with these members.
pub fn members_payload(members: Membership) -> Payload {
    Payload::Internal(InternalEntry::Members(Box::new(members)))
}

/// Returns the membership that an entry contains.
pub fn members_in(entry: &LogEntry) -> Option<&Membership> {
    entry.payload.as_internal()?.members()
}
