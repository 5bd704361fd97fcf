//! The facts about one other node.

use std::collections::VecDeque;

use ::core::net::SocketAddr;

use crate::types::ids::{ClusterId, NodeId, NodeInstance, Time};
use crate::types::liveness::Tags;
use crate::types::membership::DEFAULT_PRIORITY;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::{ClusterVersions, SupportedVersions};

use super::settings::Settings;
use super::{PeerConfig, fingerprint};
use crate::cluster::wire::message::Hello;

/// Number of replaced node ids that are remembered for each name.
pub(super) const MAX_SUPERSEDED: usize = 64;

/// Number of challenges of a peer that are remembered. A peer has one open challenge for each
/// possible address of this node.
pub(super) const MAX_RECEIVED_CHALLENGES: usize = 16;
/// A peer that still repeats a challenge after this time does not receive the answers, in
/// microseconds. It must be longer than the round-trip time.
const ANSWER_TIMEOUT_US: u64 = 1_000_000;

/// Another node, and its verified instance.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The node as in the config file. For a peer that is not in the file: its first known address,
    /// and no vote.
    pub node: PeerConfig,
    /// The IP address that messages are sent to. `None` if its host name was not resolved yet.
    pub address: Option<SocketAddr>,
    /// The verified instance.
    pub verified: Option<NodeInstance>,
    pub location: Location,
    pub listing: MemberListing,
    pub profile: Profile,
    pub contact: Contact,
    pub challenges: Challenges,
}

/// Where a peer may be reached.
#[derive(Clone, Debug, Default)]
pub struct Location {
    /// All possible IP addresses (`addresses`).
    pub(super) all: Vec<SocketAddr>,
    /// Whether one of the configured addresses is a host name.
    pub(super) has_host_name: bool,
    /// Its address in the config file, if the file contains it.
    pub(in crate::cluster) in_file: Option<NodeAddress>,
    /// Its address in the membership, or in a request to add it.
    pub(super) as_member: Option<NodeAddress>,
    /// The address that it has stated itself, and when this expires.
    pub(super) announced: Option<(NodeAddress, Time)>,
    /// Number of challenges since the last answer, while it may be at one of several addresses.
    pub(super) attempts: u32,
}

/// The place of a peer in the membership, and in the requests to change it.
#[derive(Clone, Debug, Default)]
pub struct MemberListing {
    /// Its node id in the membership.
    pub(super) member_id: Option<NodeId>,
    /// Whether it is or will become a voter, according to the latest known membership. Before the
    /// bootstrap: according to the config file.
    pub becomes_voter: bool,
    /// Whether a client has asked to add it, and this is not done yet.
    pub pending_join: bool,
    /// Whether it has asked to join in its last answer, and has not been a member since.
    pub(super) wants_join: bool,
    /// Whether it is a peer only because it is a former member.
    pub(super) is_removed: bool,
    /// Only on the leader: whether the verified node id was replaced by another one, or belongs to
    /// this cluster without being in the membership.
    pub(super) not_in_membership: bool,
    /// Event number of the last change of its node id or address in the membership, or of the last
    /// request to add it.
    pub(super) membership_seq: u64,
    /// Node ids of this name that a newer one has replaced.
    pub(super) superseded: VecDeque<NodeId>,
}

/// The statements of the verified instance in its last answer to a challenge.
#[derive(Clone, Debug, Default)]
pub struct Profile {
    /// Whether it was uninitialized when it last answered a challenge.
    pub is_uninitialized: bool,
    /// The cluster that it belonged to at that time, or 0.
    pub cluster: ClusterId,
    /// Whether this node belonged to another cluster at that time.
    pub is_foreign: bool,
    /// The fingerprint of the voters in its config file at that time.
    pub(in crate::cluster) voters_in_file: u64,
    /// Its settings, which are not validated.
    pub settings: Settings,
    /// Whether its config file names no other voter. Stored, because each deadline depends on it.
    pub(super) is_only_voter_in_file: bool,
    pub versions: SupportedVersions,
    pub priority: u8,
    /// The tags of the verified instance. `None` while they have not arrived.
    pub tags: Option<Tags>,
}

/// When messages with the name of a peer have arrived.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    /// When the verified instance was last heard.
    pub heard_at: Option<Time>,
    /// When a message of any instance was last processed. `heard_at` can be much earlier, because
    /// the message may have waited in the socket buffer.
    pub(super) active_at: Option<Time>,
    /// When any instance last used the name.
    pub(in crate::cluster) name_used_at: Option<Time>,
    /// An instance that uses the name, but is not verified yet.
    pub(super) claimed: Option<NodeInstance>,
    /// When it last answered a challenge.
    pub(in crate::cluster) answered_at: Option<Time>,
    /// Event number of the challenge that it answered last.
    pub(in crate::cluster) answered_seq: u64,
    /// Event number of the first verification of the current instance.
    pub(in crate::cluster) verified_seq: u64,
}

/// The challenges between this node and a peer.
#[derive(Clone, Debug, Default)]
pub struct Challenges {
    /// The open challenges, at most one for each address.
    pub(super) open: Vec<Challenge>,
    /// The last challenges from its verified instance, and when each was first received.
    pub(super) received: VecDeque<(u64, Time)>,
    /// Whether to challenge it soon: it may know the sender of a message from an unknown node, it
    /// is supposed to be the leader, it has to learn that the two nodes are incompatible, or its
    /// address has changed after a claim.
    pub(super) is_needed: bool,
    /// Whether it sends messages to an earlier boot id of this node. A `Hello` tells it the new
    /// one.
    pub(super) has_stale_boot_id: bool,
    /// When to challenge it next, if there is a reason to do so.
    pub(super) due_at: Time,
    /// When it was last challenged.
    pub(super) sent_at: Option<Time>,
    /// Number of challenges since its last answer, or since the last event that required a prompt
    /// challenge. It determines the time until the next one.
    pub(super) attempts: u32,
}

/// A random number that a peer has to return, and the address to which it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Challenge {
    pub(super) address: SocketAddr,
    pub(super) value: u64,
    /// The event number of its generation.
    pub(super) seq: u64,
}

impl Peer {
    pub(super) fn new(node: PeerConfig, now: Time) -> Peer {
        Peer {
            address: node.address.socket_addr(),
            verified: None,
            location: Location::default(),
            listing: MemberListing { becomes_voter: node.voter, ..MemberListing::default() },
            profile: Profile { priority: DEFAULT_PRIORITY, ..Profile::default() },
            contact: Contact::default(),
            challenges: Challenges { due_at: now, ..Challenges::default() },
            node,
        }
    }

    /// Records what the verified instance states. `is_foreign` is true if `cluster` is not that of this node.
    pub(super) fn set_profile(&mut self, hello: &Hello, cluster: ClusterId, is_foreign: bool) {
        let alone = PeerConfig { voter: true, ..self.node.clone() };
        self.profile = Profile {
            is_uninitialized: hello.is_uninitialized,
            cluster,
            is_foreign,
            voters_in_file: hello.voters,
            settings: hello.settings,
            is_only_voter_in_file: hello.voters == fingerprint([&alone].into_iter()),
            versions: hello.versions,
            priority: hello.priority.unwrap_or(DEFAULT_PRIORITY),
            tags: self.profile.tags.take(),
        };
    }

    /// Returns whether it can be a member of a cluster with these versions.
    pub fn supports(&self, cluster: ClusterVersions) -> bool {
        self.profile.versions.support(cluster)
    }

    /// Asserts that the fields agree. `last_event` is the number of the last event in the table.
    pub(super) fn check(&self, last_event: u64) {
        let name = &self.node.name;
        // The Raft algorithm relies on sending messages to each verified node.
        assert!(self.verified.is_none() || self.address.is_some(), "{name} has lost its address");
        assert!(self.configured_addresses().next().is_some(), "{name} has no configured address");
        assert!(
            !self.profile.is_uninitialized || self.profile.cluster.0 == 0,
            "{name} is uninitialized in a cluster"
        );
        assert!(
            !self.listing.pending_join || !self.listing.is_removed,
            "{name} is being added and is removed"
        );
        let latest = self
            .contact
            .answered_seq
            .max(self.contact.verified_seq)
            .max(self.listing.membership_seq);
        assert!(latest <= last_event, "{name} has event {latest} of {last_event}");
    }

    /// Returns whether a node that was removed from the cluster should challenge this peer: the
    /// peer may have added it again, or may know who did.
    pub fn may_know_of_return(&self) -> bool {
        self.is_claimed() || self.challenges.is_needed || self.challenges.has_stale_boot_id
    }

    /// Returns when it last answered, if it is a voter in the config file and belongs to another
    /// cluster.
    pub fn foreign_voter_at(&self) -> Option<Time> {
        self.contact.answered_at.filter(|_| self.profile.is_foreign && self.node.voter)
    }

    /// Returns whether the config file of the verified instance would let it create a cluster
    /// alone.
    pub fn may_bootstrap_alone(&self) -> bool {
        let Settings { forbids_bootstrap, awaits_request, .. } = self.profile.settings;
        !forbids_bootstrap && !awaits_request && self.profile.is_only_voter_in_file
    }

    /// Returns whether an instance uses this name that is not verified yet.
    pub fn is_claimed(&self) -> bool {
        self.contact.claimed.is_some()
    }

    /// Returns whether a newer node id has replaced this one. A node id in the membership is never
    /// replaced, because the newer one may come from a start with an empty directory by mistake. A
    /// node that is being added may also return with an older log. Before a node id is a member,
    /// all node ids with empty logs are valid.
    pub fn is_superseded(&self, node_id: NodeId, is_uninitialized: bool) -> bool {
        let is_valid = self.listing.member_id == Some(node_id)
            || self.listing.member_id.is_none() && is_uninitialized
            || self.listing.pending_join;
        !is_valid && self.listing.superseded.contains(&node_id)
    }

    pub(super) fn supersede(&mut self, node_id: NodeId) {
        if self.listing.superseded.len() == MAX_SUPERSEDED {
            self.listing.superseded.pop_front();
        }
        self.listing.superseded.push_back(node_id);
    }

    /// Records a challenge from the verified instance. Returns whether the instance has repeated
    /// the same challenge for some time, because it does not receive the answers.
    pub(super) fn lacks_answer(&mut self, challenge: u64, now: Time) -> bool {
        let mut known = self.challenges.received.iter();
        if let Some((_, first_at)) = known.find(|(value, _)| *value == challenge) {
            return now.since(*first_at) >= ANSWER_TIMEOUT_US;
        }
        if challenge != 0 {
            if self.challenges.received.len() == MAX_RECEIVED_CHALLENGES {
                self.challenges.received.pop_front();
            }
            self.challenges.received.push_back((challenge, now));
        }
        false
    }

    pub(super) fn claim(&mut self, instance: NodeInstance, now: Time) {
        (self.contact.name_used_at, self.contact.active_at) = (Some(now), Some(now));
        if self.contact.claimed != Some(instance) {
            self.contact.claimed = Some(instance);
            self.challenge_soon(now);
        }
    }
}
