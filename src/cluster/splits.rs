//! Detects that nodes which should form one cluster belong to different ones. Both clusters may
//! accept commands, so a node that detects this is not ready.
//!
//! | sign | typical cause | result |
//! |---|---|---|
//! | A voter in the config file answers from another cluster | a backup was restored twice | not ready |
//! | An unknown node of another cluster keeps sending messages | this node lost its log, and its file names no other voter | not ready |
//! | A member is silent, and its file may name no other voter | the same, as seen by the first cluster | the leader warns |
//!
//! An unknown node cannot be verified and gets no answer, so the first cluster sees only silence.
//! Its messages count only if it has led since its start, or if this cluster has a single voter. So
//! a leftover node that cannot be elected does not affect a cluster with several voters.
//!
//! Clusters with different names ignore each other. Only a `Hello` contains the name, so a node with
//! a cluster name counts no other message. With a secret, a node can open no other one. So a leader
//! with either keeps sending `Hello` messages to each silent voter, and any leader does so to a silent
//! member whose file names other voters.
//!
//! A sign expires when it is not repeated, so the node is ready again soon after the cause is gone.

use crate::raft::leader::Leader;
use crate::raft::message::RaftMessage;
use crate::types::ids::{NodeId, Term, Time};
use crate::types::membership::Membership;

use super::context::{Context, Memberships};
use super::peers::PeerTable;
use super::wire::message::{Envelope, Message};

/// Minimum time after which a sign expires, in microseconds. It spans several challenges.
const MIN_EXPIRY_US: u64 = 5_000_000;
/// Time for which unknown nodes must send messages, in microseconds. A single delayed datagram has
/// no effect.
const MIN_STRANGER_US: u64 = 250_000;
/// Minimum silence of a member after which the leader warns, in microseconds.
const MIN_SILENCE_US: u64 = 3_000_000;

/// The signs of another cluster that the peer table does not contain.
#[derive(Clone, Debug)]
pub struct Splits {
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
}

impl Stranger {
    fn is_persistent(&self) -> bool {
        self.last_at.since(self.first_at) >= MIN_STRANGER_US
    }
}

impl Splits {
    /// `election_timeout_us` is the longest election timeout.
    pub fn new(election_timeout_us: u64) -> Splits {
        Splits {
            expiry_us: MIN_EXPIRY_US.max(election_timeout_us),
            silence_us: MIN_SILENCE_US.max(election_timeout_us),
            stranger: None,
            silent: Vec::new(),
        }
    }

    /// Returns the names of the nodes of another cluster that make this node unready.
    pub fn others(&self, peers: &PeerTable, now: Time) -> Vec<String> {
        let is_recent = |at: Time| now.since(at) < self.expiry_us;
        let mut names = peers.names(|peer| peer.foreign_voter_at().is_some_and(is_recent));
        let stranger =
            self.stranger.iter().filter(|it| it.is_persistent() && is_recent(it.last_at));
        names.extend(stranger.map(|stranger| stranger.name.clone()));
        names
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
        let first = || Stranger { name: from.node_id.to_string(), first_at: now, last_at: now };
        let stranger = self.stranger.get_or_insert_with(first);
        if let Some(name) = name {
            stranger.name = name.escape_debug().to_string();
        }
        let was_reported = stranger.is_persistent();
        stranger.last_at = now;
        let name = &stranger.name;
        (stranger.is_persistent() && !was_reported).then(|| {
            format!(
                "is not ready, because it receives messages from another cluster, {cluster} (node \
                 {name}). If this node is a member there and has lost its log, it has created a \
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

/// Returns whether a message may count as one of a cluster with the name in this node's config.
fn may_have_name(message: &Message, own: Option<&str>) -> bool {
    own.is_none_or(|own| match message {
        Message::Hello(hello) => hello.cluster_name.as_deref().is_none_or(|other| other == own),
        _ => false,
    })
}
