//! Detects that nodes which should form one cluster belong to different ones. Both clusters could
//! grant the same lock, so a node serves no clients unless its cluster is clearly the real one.
//!
//! | sign | typical cause | result |
//! |---|---|---|
//! | A voter in the config file answers from another cluster | a backup was restored twice | refuses, unless its own cluster outnumbers the other voters in the file |
//! | An unknown leader counts this node among its voters | this node lost its log, and its file names no other voter | refuses, if its own cluster has a single voter |
//! | An unknown node of another cluster keeps sending messages | a leftover node | warns |
//! | A member is silent, and its file may name no other voter | a lost log, as seen by the first cluster | the leader warns |
//!
//! A single unknown node stops no cluster: it cannot be elected alone if this node is one of its
//! voters. An unknown node cannot be verified and gets no answer, so the first cluster sees only
//! silence. Its messages count only if it has led since its start, or if this cluster has a single
//! voter.
//!
//! A node that would refuse because of one foreign voter also waits after its start, until the other
//! voters in its file have answered or `START_WAIT_US` has passed. So a restored node serves alone,
//! but not before it has heard of a second one that already runs.
//!
//! Clusters with different names ignore each other. Only a `Hello` contains the name, so a node with
//! a cluster name counts no other message. With a secret, a node can open no other one. So a leader
//! keeps sending `Hello` messages to each silent voter, and to a silent member whose file names other
//! voters.
//!
//! A sign expires when it is not repeated, so the node serves again soon after the cause is gone.

use std::fmt;

use crate::raft::leader::Leader;
use crate::raft::message::RaftMessage;
use crate::types::ids::{NodeId, Term, Time};
use crate::types::membership::Membership;

use super::context::{Context, Memberships};
use super::peers::{Peer, PeerTable};
use super::wire::message::{Envelope, Message};

/// Minimum time after which a sign expires, in microseconds. It spans several challenges.
const MIN_EXPIRY_US: u64 = 5_000_000;
/// Time for which unknown nodes must send messages, in microseconds. A single delayed datagram has
/// no effect.
const MIN_STRANGER_US: u64 = 250_000;
/// Minimum silence of a member after which the leader warns, in microseconds.
const MIN_SILENCE_US: u64 = 3_000_000;
/// Minimum time for which a node waits for the voters outside of its cluster after its start, in
/// microseconds. It spans several challenges.
const START_WAIT_US: u64 = 2_000_000;

/// Whether this node passes on the commands and queries of clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Service {
    /// They wait, at most until this time, because another cluster may not have answered yet.
    Delayed(Time),
    Open,
    Refused(Split),
}

/// The reason why a node refuses commands and queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    /// The names of the nodes of the other cluster.
    pub others: Vec<String>,
}

impl fmt::Display for Split {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the cluster is split: another cluster contains {}. Keep one cluster: stop the nodes \
             of the other one, start them with empty directories and a config file that names all \
             nodes, and add them with `kontiki add`",
            self.others.join(", ")
        )
    }
}

/// The signs of another cluster that the peer table does not contain, and the decision.
#[derive(Clone, Debug)]
pub struct Splits {
    service: Service,
    expiry_us: u64,
    silence_us: u64,
    stranger: Option<Stranger>,
    /// The silent members that this leader has warned of.
    silent: Vec<NodeId>,
}

/// An uninterrupted series of messages from unknown nodes of other clusters.
#[derive(Clone, Debug)]
struct Stranger {
    /// The escaped name of a sender, or a node id until a `Hello` has arrived.
    name: String,
    first_at: Time,
    last_at: Time,
    /// When a sender last counted this node among its voters.
    claimed_at: Option<Time>,
}

impl Stranger {
    fn is_persistent(&self) -> bool {
        self.last_at.since(self.first_at) >= MIN_STRANGER_US
    }
}

impl Splits {
    pub fn new(cx: &mut Context, now: Time) -> Splits {
        let election_timeout_us = cx.config.raft.election_timeout_us.1;
        let mut splits = Splits {
            service: Service::Delayed(now.plus(START_WAIT_US.max(election_timeout_us))),
            expiry_us: MIN_EXPIRY_US.max(election_timeout_us),
            silence_us: MIN_SILENCE_US.max(election_timeout_us),
            stranger: None,
            silent: Vec::new(),
        };
        splits.update(cx, now);
        splits
    }

    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Returns whether there is a sign of another cluster, even if this node still serves.
    pub fn has_sign(&self, peers: &PeerTable, now: Time) -> bool {
        let voters = peers.peers().iter().filter_map(Peer::foreign_voter_at);
        let stranger = self.stranger.iter().filter(|it| it.is_persistent());
        voters.chain(stranger.map(|it| it.last_at)).any(|at| now.since(at) < self.expiry_us)
    }

    /// Returns when to call `update` next. The signs expire at one of the next heartbeats.
    pub fn deadline(&self) -> Option<Time> {
        if let Service::Delayed(until) = self.service { Some(until) } else { None }
    }

    /// Decides again whether this node serves clients. Warns when it starts to refuse them.
    pub fn update(&mut self, cx: &mut Context, now: Time) {
        let service = cx.members().map_or(Service::Open, |it| self.decide(cx, it, now));
        if let Service::Refused(split) = &service
            && !matches!(self.service, Service::Refused(_))
        {
            cx.warn(format!("refuses commands and queries, because {split}"));
        }
        self.service = service;
    }

    fn decide(&self, cx: &Context, members: &Membership, now: Time) -> Service {
        let is_recent = |at: Time| now.since(at) < self.expiry_us;
        if let Some(stranger) = &self.stranger
            && stranger.is_persistent()
            && stranger.claimed_at.is_some_and(is_recent)
            && members.voters().count() == 1
        {
            return Service::Refused(Split { others: vec![stranger.name.clone()] });
        }
        let is_foreign = |peer: &Peer| peer.foreign_voter_at().is_some_and(is_recent);
        let delayed_until = self.deadline().filter(|until| now < *until);
        if delayed_until.is_none() && !cx.peers.peers().iter().any(is_foreign) {
            return Service::Open;
        }
        // An operator has separated a former member from this cluster on purpose.
        let is_outside = |peer: &&Peer| match members.named(&peer.node.name) {
            Some(_) => is_foreign(peer),
            None => peer.node.voter && members.removed.iter().all(|it| it.name != peer.node.name),
        };
        let outside = Vec::from_iter(cx.peers.peers().iter().filter(is_outside));
        let foreign = outside.iter().filter(|peer| is_foreign(peer));
        let others = Vec::from_iter(foreign.map(|peer| peer.node.name.clone()));
        if is_clearly_real(cx, members, &others, outside.len()) {
            Service::Open
        } else if !others.is_empty() {
            Service::Refused(Split { others })
        } else {
            let is_unheard = outside.iter().any(|peer| peer.verified.is_none());
            delayed_until.filter(|_| is_unheard).map_or(Service::Open, Service::Delayed)
        }
    }

    /// Warns if a message shows that an unknown node belongs to another cluster.
    pub fn on_message(&mut self, cx: &mut Context, envelope: &Envelope, now: Time) {
        if cx.is_foreign(envelope.cluster)
            && may_have_name(&envelope.message, cx.config.cluster_name.as_deref())
            && let Some(members) = cx.members()
            && let Some(text) = self.on_foreign_message(envelope, members, &cx.peers, now)
        {
            cx.warn(text);
        }
    }

    /// Warns if this node leads, and a silent member may have created a cluster of its own.
    pub fn report_silent_members(&mut self, cx: &mut Context, now: Time) {
        if let Some(leader) = cx.raft.leader_state()
            && let Some(members) = Memberships::of(&cx.raft).current()
            && let Some(text) = self.check_silent_members(leader, members, &cx.peers, now)
        {
            cx.warn(text);
        }
    }

    /// Records a message of another cluster if its sender is unknown. Returns a warning once for
    /// each series of such messages.
    fn on_foreign_message(
        &mut self,
        envelope: &Envelope,
        members: &Membership,
        peers: &PeerTable,
        now: Time,
    ) -> Option<String> {
        let Envelope { cluster, from, message, .. } = envelope;
        let (name, has_led) = match message {
            Message::Hello(hello) if peers.by_name(&hello.name).is_none() => {
                (Some(&hello.name), hello.led > Term(0))
            }
            Message::Raft(message) if peers.by_node_id(from.node_id).is_none() => {
                (None, matches!(message, RaftMessage::Heartbeat(_)))
            }
            _ => return None,
        };
        if !has_led && members.voters().count() > 1 {
            return None;
        }
        self.stranger.take_if(|it| now.since(it.last_at) >= self.expiry_us);
        let first = || Stranger {
            name: from.node_id.to_string(),
            first_at: now,
            last_at: now,
            claimed_at: None,
        };
        let stranger = self.stranger.get_or_insert_with(first);
        if let Some(name) = name {
            stranger.name = name.escape_debug().to_string();
        }
        let was_reported = stranger.is_persistent();
        stranger.last_at = now;
        // A node with another name has only got the address of that voter.
        if let Message::Hello(hello) = message
            && hello.led_voter.as_ref().is_some_and(|name| members.named(name).is_some())
        {
            stranger.claimed_at = Some(now);
        }
        let name = &stranger.name;
        (stranger.is_persistent() && !was_reported).then(|| {
            format!(
                "receives messages from another cluster, {cluster} (node {name}). If this node is \
                 a member there and has lost its log, it has created a \
                 second cluster: stop it, add the other members to its config file, and start it \
                 with an empty directory. This discards the commands that it has accepted since. \
                 Otherwise stop the other cluster, or remove this node from its members and \
                 config files"
            )
        })
    }

    /// Returns a warning about a member that has become silent, and may have created a cluster of
    /// its own. Warns once for each silence.
    fn check_silent_members(
        &mut self,
        leader: &Leader,
        members: &Membership,
        peers: &PeerTable,
        now: Time,
    ) -> Option<String> {
        let is_silent = |node_id: &NodeId| {
            let progress = leader.progress().get(node_id);
            progress.is_some_and(|it| now.since(it.contact_at) >= self.silence_us)
        };
        self.silent.retain(is_silent);
        let (node_id, name) = members.members.iter().find_map(|member| {
            let node_id = member.node_id.filter(|it| is_silent(it) && !self.silent.contains(it))?;
            let peer = peers.by_name(&member.name)?;
            let may_be_alone = match peer.verified {
                Some(instance) => instance.node_id == node_id && peer.may_bootstrap_alone(),
                None => member.is_voter(),
            };
            may_be_alone.then_some((node_id, &member.name))
        })?;
        self.silent.push(node_id);
        Some(format!(
            "{name} does not answer, and its config file may name no other voter. With such a file \
             and an empty directory, it creates a second cluster. If it runs, read its warnings. \
             To prevent this, name all members in its file, or set \"bootstrap\": \"never\""
        ))
    }
}

/// Returns whether this cluster outnumbers the voters of the config file that are `outside` of it,
/// and the `foreign` ones among them are no majority of the file. Voters that were added later count,
/// too, because the file may be outdated.
fn is_clearly_real(cx: &Context, members: &Membership, foreign: &[String], outside: usize) -> bool {
    let in_file = || cx.config.others.iter().chain([&cx.config.own]).filter(|node| node.voter);
    let own = members.members.iter().filter(|member| {
        let is_voter = member.is_voter() || in_file().any(|node| node.name == member.name);
        is_voter && !foreign.contains(&member.name)
    });
    // With half of the file each, two restored clusters would both serve. Only the original one still
    // has the others as members.
    let wins_tie = foreign.iter().all(|name| members.named(name).is_some());
    own.count() > outside && 2 * foreign.len() < in_file().count() + usize::from(wins_tie)
}

/// Returns whether a message may count as one of a cluster with the name in this node's config.
fn may_have_name(message: &Message, own: Option<&str>) -> bool {
    own.is_none_or(|own| match message {
        Message::Hello(hello) => hello.cluster_name.as_deref().is_none_or(|other| other == own),
        _ => false,
    })
}
