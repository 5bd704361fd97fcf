//! Verifies the identity of peers, finds their addresses, and decides when the cluster is
//! bootstrapped.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | node id (`NodeId`) | random number that identifies one log; a new log has a new id |
//! | boot id (`BootId`) | random number, drawn at each start of a node |
//! | node instance (`NodeInstance`) | node id and boot id |
//! | uninitialized (`is_uninitialized`) | the node does not belong to a cluster yet |
//! | verified (`verified`) | the node instance has answered a challenge |
//! | bootstrap record (`Bootstrapped`) | first log entry: a new cluster id and the first members |
//!
//! # Verification
//!
//! A node accepts only `Hello` messages from an instance that is not verified. To verify a peer,
//! the node sends a random number, the challenge, to the peer's address. The instance that returns
//! this number is verified.
//!
//! ```text
//!   a has just started                            b
//!     Hello { challenge: 7 }           ──►        answers, and challenges a
//!     b is verified                    ◄──        Hello { challenge: 9, answer: 7 }
//!     Hello { answer: 9 }              ──►        a is verified
//! ```
//!
//! Each of these messages may be lost, duplicated or delayed. An unanswered challenge is repeated
//! with the same number, and each number is accepted once.
//!
//! A verified instance replaces the previous one of the same name. Delayed messages from the
//! previous instance are dropped. If the node id has changed, the old node id is verified again
//! only in these cases:
//!
//! - The new instance belongs to another cluster.
//! - This node knows no member of this name, and the log of the old node id is empty.
//! - This node knows no leader, and the old node id may be the leader: its replacement may be
//!   uncommitted, or a newer membership contains it again.
//!
//! Each node remembers the last 64 replaced node ids of a peer until it restarts. The membership in
//! the log contains the last 64 former members, and a former member that sends a `Hello` is
//! notified of its removal.
//!
//! # Peers
//!
//! The peers of a node are the nodes in the config file, the current and former members in the log,
//! and nodes that a client has asked to add. If the log and the file contain different addresses
//! for a name, the node uses the address at which the peer answers (`addresses`). Host names are
//! resolved while the peer is silent (`host_names`).
//!
//! A node that is new or lags behind may not know the leader. When it receives a message from an
//! unknown name or node id, it sends a `Hello` to its verified peers. A peer that knows a newer
//! committed membership sends it (`MembershipHint`), and the members in it become peers. The config
//! file therefore needs to name only one reachable member. A node that was removed asks all peers,
//! because it may have been added again by a member that it does not know.
//!
//! After a restart, nobody knows which entries are committed until there is a leader. If the
//! majority has lost its logs, there will be no leader. So a node that refuses a pre-vote because
//! its own log is newer sends the latest membership in its log (`NewerLog`), even if this may be
//! uncommitted. The recipient then finds out that too few voters are left. It forgets this
//! membership when its own log has caught up, or if the sender loses its log.
//!
//! After several election timeouts without a leader, a node also sends `NewerLog` to each voter
//! that it verifies. This voter may not know that it has a vote, or which candidate needs it.
//!
//! A node can verify only nodes that its config file, its log or a reachable peer names. It does
//! not trust an unknown sender, even if this sender needs its vote.
//!
//! # Modules
//!
//! - `table` keeps the set of peers up to date, and `addresses` and `host_names` their addresses.
//! - `challenges` decides which peers to challenge, and when.
//! - `bootstrap` decides when the cluster is created. It contains the conditions and the proofs.
//! - `replacement` finds the members that a new instance has to replace.
//! - `versions` finds the versions that all members support.

mod addresses;
mod bootstrap;
#[cfg(test)]
mod canonical;
mod challenges;
mod host_names;
mod replacement;
pub mod settings;
mod table;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::{BTreeMap, VecDeque};

use ::core::net::SocketAddr;

use crate::types::ids::{ClusterId, Index, NodeId, NodeInstance, Term, Time};

use super::wire::membership::{Hello, LogSummary};
use crate::types::membership::Membership;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::SupportedVersions;

use self::addresses::Challenge;
use self::host_names::HostNames;

pub use self::bootstrap::{BootstrapStatus, Prospect, fingerprint};
pub use self::challenges::ChallengePolicy;

/// The bootstrap requires an answer from each voter that is not older than this, in microseconds.
/// So does the replacement of a member, for the new node id.
const ANSWER_MAX_AGE_US: u64 = 1_000_000;
/// The time of a challenge that is due at once.
const IMMEDIATELY: Time = Time(0);
/// Number of replaced node ids that are remembered for each name.
const MAX_SUPERSEDED: usize = 64;

/// Number of challenges of a peer that are remembered. A peer has one open challenge for each
/// possible address of this node.
const MAX_RECEIVED_CHALLENGES: usize = 16;
/// A peer that still repeats a challenge after this time does not receive the answers, in
/// microseconds. It must be longer than the round-trip time.
const ANSWER_TIMEOUT_US: u64 = 1_000_000;

/// A node in the config file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    pub name: String,
    pub address: NodeAddress,
    /// Whether it is a voter in the config file.
    pub voter: bool,
}

/// Another node, and its verified instance.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The node as in the config file. For a peer that is not in the file: its first known address,
    /// and no vote.
    pub node: PeerConfig,
    /// The IP address that messages are sent to. `None` if its host name was not resolved yet.
    pub address: Option<SocketAddr>,
    /// All possible IP addresses (`addresses`).
    addresses: Vec<SocketAddr>,
    /// Whether one of the configured addresses is a host name.
    has_host_name: bool,
    /// Its address in the config file, if the file contains it.
    file_address: Option<NodeAddress>,
    /// Its address in the membership, or in a request to add it.
    member_address: Option<NodeAddress>,
    /// Its node id in the membership.
    member_id: Option<NodeId>,
    /// Whether it is or will become a voter, according to the latest known membership. Before the
    /// bootstrap: according to the config file.
    pub becomes_voter: bool,
    /// Whether a client has asked to add it, and this is not done yet.
    pub pending_join: bool,
    /// Whether it is a peer only because it is a former member.
    is_removed: bool,
    /// Whether to challenge it soon: it may know the sender of a message from an unknown node, it
    /// is supposed to be the leader, it has to learn that the two nodes are incompatible, or its
    /// address has changed after a claim.
    is_challenge_needed: bool,
    /// The verified instance.
    pub verified: Option<NodeInstance>,
    /// Whether it was uninitialized when it last answered a challenge.
    pub is_uninitialized: bool,
    /// The cluster that it belonged to at that time, or 0.
    pub cluster: ClusterId,
    /// Whether this node belonged to another cluster at that time.
    pub is_foreign: bool,
    /// The fingerprint of the voters in its config file at that time.
    voters_in_file: u64,
    /// Whether its config forbids the bootstrap.
    forbids_bootstrap: bool,
    /// Whether it has a state machine. `None` if its release does not state this.
    pub has_machine: Option<bool>,
    versions: SupportedVersions,
    /// The heartbeat interval of the verified instance, in microseconds. It is not validated.
    pub heartbeat_us: u64,
    /// When the verified instance was last heard.
    pub heard_at: Option<Time>,
    /// When a message of any instance was last processed. `heard_at` can be much earlier, because
    /// the message may have waited in the socket buffer.
    active_at: Option<Time>,
    /// An instance that uses the name, but is not verified yet.
    claimed: Option<NodeInstance>,
    /// Whether it sends messages to an earlier boot id of this node. A `Hello` tells it the new
    /// one.
    has_stale_boot_id: bool,
    /// Only on the leader: whether the verified node id was replaced by another one, or belongs to
    /// this cluster without being in the membership.
    not_in_membership: bool,
    /// When any instance last used the name.
    name_used_at: Option<Time>,
    /// When it last answered a challenge.
    answered_at: Option<Time>,
    /// The open challenges, at most one for each address.
    challenges: Vec<Challenge>,
    /// The last challenges from its verified instance, and when each was first received.
    received_challenges: VecDeque<(u64, Time)>,
    /// Event number of the challenge that it answered last.
    answered_seq: u64,
    /// Event number of the first verification of the current instance.
    verified_seq: u64,
    /// Event number of the last change of its node id or address in the membership, or of the last
    /// request to add it.
    membership_seq: u64,
    /// Number of challenges since the last answer, while it may be at one of several addresses.
    address_attempts: u32,
    /// When to challenge it next, if there is a reason to do so.
    challenge_at: Time,
    /// When it was last challenged.
    challenged_at: Option<Time>,
    /// Number of challenges since its last answer, or since the last event that required a prompt
    /// challenge. It determines the time until the next one.
    challenge_attempts: u32,
    /// Node ids of this name that a newer one has replaced.
    superseded: VecDeque<NodeId>,
}

/// All other nodes that this node knows.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct PeerTable {
    own_name: String,
    /// In order of name.
    peers: Vec<Peer>,
    /// The position of each verified node.
    verified: BTreeMap<NodeId, usize>,
    started_at: Time,
    /// Messages that are processed now arrived after this time.
    caught_up_at: Time,
    /// The number of the last event. Events are challenges, verifications and changes of the
    /// membership. Their numbers show in which order they happened.
    last_event: u64,
    /// Event number of the decision to create the cluster without the missing voters, or 0.
    round: u64,
    host_names: HostNames,
    /// The latest committed membership that another node has sent, and its index.
    membership_hint: Option<(Index, Membership)>,
    /// An entry of the own log with a membership that is committed, according to another node. The
    /// log may have been truncated since.
    pub confirmed_entry: Option<(Term, Index)>,
    /// The newest log that is newer than the own one, and its node.
    newer_log: Option<(NodeId, LogSummary)>,
    /// When this node last asked its peers about an unknown node.
    inquired_at: Option<Time>,
    /// The silence after which a peer may have moved to another address, in microseconds.
    moved_after_us: u64,
    /// Maximum size of the entries in an append, in bytes, by the address of the peer. It depends
    /// on the network path.
    append_bytes: BTreeMap<SocketAddr, usize>,
    /// The maximum size for all other addresses.
    default_append_bytes: usize,
}

/// The result of a `Hello`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HelloOutcome {
    /// The sender has answered a challenge and is verified now.
    Verified {
        peer: usize,
        /// Whether this instance was not verified before.
        is_new: bool,
        /// Whether it has answered at another address than the one in use.
        has_moved: bool,
    },
    /// The sender had already been verified.
    Known(usize),
    /// The sender must answer a challenge first.
    Claims(usize),
    /// A newer instance of this name has replaced the sender.
    Superseded(usize),
}

impl PeerTable {
    /// Creates the table with the other nodes in the config file. A peer may have moved after
    /// `moved_after_us` microseconds of silence.
    pub fn new(
        own_name: &str,
        neighbors: Vec<PeerConfig>,
        moved_after_us: u64,
        default_append_bytes: usize,
        now: Time,
    ) -> PeerTable {
        let in_file = |node: PeerConfig| Peer {
            file_address: Some(node.address.clone()),
            ..Peer::new(node, now)
        };
        let mut peers: Vec<Peer> = neighbors.into_iter().map(in_file).collect();
        peers.sort_by(|a, b| a.node.name.cmp(&b.node.name));
        let own_name = own_name.to_string();
        let mut table = PeerTable {
            own_name,
            peers,
            verified: BTreeMap::new(),
            started_at: now,
            caught_up_at: now,
            last_event: 0,
            round: 0,
            host_names: HostNames::default(),
            membership_hint: None,
            confirmed_entry: None,
            newer_log: None,
            inquired_at: None,
            moved_after_us,
            append_bytes: BTreeMap::new(),
            default_append_bytes,
        };
        table.update_addresses();
        table
    }

    /// Returns when this node started.
    pub fn started_at(&self) -> Time {
        self.started_at
    }

    /// Records that all messages that arrived before `at` have been processed.
    pub fn caught_up(&mut self, at: Time) {
        self.caught_up_at = self.caught_up_at.max(at);
    }

    /// Returns the time after which the messages arrived that are processed now.
    pub fn caught_up_at(&self) -> Time {
        self.caught_up_at
    }

    pub fn peers(&self) -> &[Peer] {
        &self.peers
    }

    pub fn by_node_id(&self, node_id: NodeId) -> Option<&Peer> {
        let peer = &self.peers[*self.verified.get(&node_id)?];
        let is_verified = peer.verified.is_some_and(|instance| instance.node_id == node_id);
        assert!(is_verified, "the index of the verified peers is outdated: {node_id}");
        Some(peer)
    }

    /// Sets the maximum size of the entries in an append to this address, in bytes. `None` removes
    /// the limit of an address that no peer uses any more.
    pub fn set_append_bytes(&mut self, address: SocketAddr, bytes: Option<usize>) {
        match bytes {
            Some(bytes) => self.append_bytes.insert(address, bytes),
            None => self.append_bytes.remove(&address),
        };
    }

    /// Asserts that the names are sorted and do not include the own one, that the index of the
    /// verified nodes is complete, and that the fields of each peer agree.
    pub fn check(&self) {
        let names = || self.peers.iter().map(|peer| &peer.node.name);
        assert!(
            names().is_sorted_by(|a, b| a < b),
            "a name occurs twice in {:?}",
            self.names(|_| true)
        );
        assert!(names().all(|name| *name != self.own_name), "{} is its own peer", self.own_name);
        let verified = self.peers.iter().enumerate();
        let verified = verified.filter_map(|(at, peer)| Some((peer.verified?.node_id, at)));
        assert_eq!(verified.collect::<BTreeMap<_, _>>(), self.verified, "the index is outdated");
        let joining = self.peers.iter().filter(|peer| peer.pending_join).count();
        assert!(joining <= 1, "{joining} nodes are being added at the same time");
        self.peers.iter().for_each(|peer| peer.check(self.last_event));
    }

    /// Returns the verified nodes, and the maximum size of the entries in an append to each of
    /// them, in bytes.
    pub fn links(&self) -> BTreeMap<NodeId, usize> {
        let max_append_bytes = |position: &usize| {
            let address = self.peers[*position].address;
            let known = address.and_then(|address| self.append_bytes.get(&address));
            known.copied().unwrap_or(self.default_append_bytes)
        };
        let verified = self.verified.iter();
        verified.map(|(node_id, position)| (*node_id, max_append_bytes(position))).collect()
    }

    /// Returns the position of the peer whose verified instance has this node id.
    pub fn verified_position(&self, node_id: NodeId) -> Option<usize> {
        self.verified.get(&node_id).copied()
    }

    /// Records a message that is not a `Hello`. `position` is the `verified_position` of its
    /// sender. Returns whether the sender is verified. If it is a new boot of a verified node, it
    /// is challenged.
    pub fn heard(&mut self, position: usize, from: NodeInstance, now: Time) -> bool {
        let has_node_id =
            |peer: &&mut Peer| peer.verified.is_some_and(|it| it.node_id == from.node_id);
        let Some(peer) = self.peers.get_mut(position).filter(has_node_id) else { return false };
        peer.active_at = Some(now);
        if peer.verified == Some(from) {
            peer.heard_at = Some(self.caught_up_at);
            return true;
        }
        peer.claim(from, now);
        false
    }

    /// Handles a message from a verified peer to an earlier boot id of this node. The peer may have
    /// stopped sending `Hello` messages. So this node sends one, otherwise the two might never
    /// communicate again.
    pub fn on_stale_boot_id(&mut self, from: NodeInstance, now: Time) {
        if let Some(&position) = self.verified.get(&from.node_id) {
            let peer = &mut self.peers[position];
            if !peer.has_stale_boot_id {
                peer.has_stale_boot_id = true;
                peer.challenge_soon(now);
            }
        }
    }

    /// Challenges an instance that is not verified, but whose node id is a current or former
    /// member. A former member is challenged even if it was replaced, so that it can be notified of
    /// its removal.
    pub fn record_claim(&mut self, name: &str, from: NodeInstance, former: bool, now: Time) {
        if let Some(peer) = self.by_name_mut(name)
            && (former || !peer.is_superseded(from.node_id, false))
        {
            peer.claim(from, now);
        }
    }

    /// Handles a `Hello` from `from`, which belongs to `cluster`. Returns `None` if no peer has its
    /// name. `is_foreign` is true if this node belongs to another cluster, and `is_superseded` if
    /// a newer node id has replaced that of the sender.
    pub fn on_hello(
        &mut self,
        hello: &Hello,
        cluster: ClusterId,
        from: NodeInstance,
        is_foreign: bool,
        is_superseded: bool,
        now: Time,
    ) -> Option<HelloOutcome> {
        let position = self.position_of(&hello.name).ok()?;
        let peer = &mut self.peers[position];
        peer.active_at = Some(now);
        if is_superseded {
            return Some(HelloOutcome::Superseded(position));
        }
        peer.name_used_at = Some(now);
        let Some(challenge) = peer.answered(hello.answer) else {
            if peer.verified == Some(from) {
                peer.heard_at = Some(self.caught_up_at);
                // The peer may have moved to another address, although its messages still arrive.
                if peer.lacks_answer(hello.challenge, now) {
                    peer.claim(from, now);
                }
                return Some(HelloOutcome::Known(position));
            }
            peer.claim(from, now);
            return Some(HelloOutcome::Claims(position));
        };
        assert!(hello.answer != 0, "{} is verified without an answer", hello.name);
        assert!(from.node_id.0 != 0 && from.boot_id.0 != 0, "verifies the instance {from:?}");
        let is_new = peer.verified != Some(from);
        if let Some(old) = peer.verified.filter(|old| old.node_id != from.node_id) {
            // A node with the log of another cluster was probably started by mistake. So the
            // previous node id may still return.
            if !is_foreign {
                peer.supersede(old.node_id);
            }
        }
        if is_new {
            self.last_event += 1;
            peer.verified_seq = self.last_event;
        }
        peer.answered_seq = challenge.seq;
        let has_moved = peer.address.replace(challenge.address) != Some(challenge.address);
        peer.verified = Some(from);
        (peer.is_uninitialized, peer.cluster) = (hello.is_uninitialized, cluster);
        peer.is_foreign = is_foreign;
        (peer.voters_in_file, peer.versions) = (hello.voters, hello.versions);
        peer.heartbeat_us = hello.settings.heartbeat_us;
        peer.forbids_bootstrap = hello.settings.forbids_bootstrap;
        peer.has_machine = hello.settings.has_machine;
        peer.claimed = None;
        peer.is_challenge_needed = false;
        peer.has_stale_boot_id = false;
        peer.heard_at = Some(self.caught_up_at);
        peer.answered_at = Some(now);
        peer.challenges.clear();
        peer.address_attempts = 0;
        peer.challenge_attempts = 0;
        peer.forget_previous_address(&self.host_names);
        if is_new {
            self.index_verified();
        }
        self.on_host_verified(position);
        Some(HelloOutcome::Verified { peer: position, is_new, has_moved })
    }

    /// Returns the names of the matching peers, in order.
    pub fn names(&self, which: impl Fn(&Peer) -> bool) -> Vec<String> {
        self.peers.iter().filter(|peer| which(peer)).map(|peer| peer.node.name.clone()).collect()
    }
}

impl Peer {
    fn new(node: PeerConfig, now: Time) -> Peer {
        Peer {
            address: node.address.socket_addr(),
            addresses: Vec::new(),
            has_host_name: false,
            file_address: None,
            member_address: None,
            member_id: None,
            becomes_voter: node.voter,
            node,
            pending_join: false,
            is_removed: false,
            is_challenge_needed: false,
            verified: None,
            is_uninitialized: false,
            is_foreign: false,
            cluster: ClusterId(0),
            voters_in_file: 0,
            forbids_bootstrap: false,
            has_machine: None,
            versions: SupportedVersions::default(),
            heartbeat_us: 0,
            heard_at: None,
            active_at: None,
            claimed: None,
            has_stale_boot_id: false,
            not_in_membership: false,
            name_used_at: None,
            answered_at: None,
            challenges: Vec::new(),
            received_challenges: VecDeque::new(),
            answered_seq: 0,
            verified_seq: 0,
            membership_seq: 0,
            address_attempts: 0,
            challenge_at: now,
            challenged_at: None,
            challenge_attempts: 0,
            superseded: VecDeque::new(),
        }
    }

    /// Asserts that the fields agree. `last_event` is the number of the last event in the table.
    fn check(&self, last_event: u64) {
        let name = &self.node.name;
        // The Raft algorithm relies on sending messages to each verified node.
        assert!(self.verified.is_none() || self.address.is_some(), "{name} has lost its address");
        assert!(self.configured_addresses().next().is_some(), "{name} has no configured address");
        assert!(
            !self.is_uninitialized || self.cluster.0 == 0,
            "{name} is uninitialized in a cluster"
        );
        assert!(!self.pending_join || !self.is_removed, "{name} is being added and is removed");
        let latest = self.answered_seq.max(self.verified_seq).max(self.membership_seq);
        assert!(latest <= last_event, "{name} has event {latest} of {last_event}");
    }

    /// Returns whether a node that was removed from the cluster should challenge this peer: the
    /// peer may have added it again, or may know who did.
    pub fn may_know_of_return(&self) -> bool {
        self.is_claimed() || self.is_challenge_needed || self.has_stale_boot_id
    }

    /// Returns when it last answered, if it is a voter in the config file and belongs to another
    /// cluster.
    pub fn foreign_voter_at(&self) -> Option<Time> {
        self.answered_at.filter(|_| self.is_foreign && self.node.voter)
    }

    /// Returns whether the config file of the verified instance would let it create a cluster alone.
    pub fn may_bootstrap_alone(&self) -> bool {
        let alone = PeerConfig { voter: true, ..self.node.clone() };
        !self.forbids_bootstrap && self.voters_in_file == fingerprint([&alone].into_iter())
    }

    /// Returns whether an instance uses this name that is not verified yet.
    pub fn is_claimed(&self) -> bool {
        self.claimed.is_some()
    }

    /// Returns whether a newer node id has replaced this one. A node id in the membership is never
    /// replaced, because the newer one may come from a start with an empty directory by mistake. A
    /// node that is being added may also return with an older log. Before a node id is a member, all
    /// node ids with empty logs are valid.
    pub fn is_superseded(&self, node_id: NodeId, is_uninitialized: bool) -> bool {
        let is_valid = self.member_id == Some(node_id)
            || self.member_id.is_none() && is_uninitialized
            || self.pending_join;
        !is_valid && self.superseded.contains(&node_id)
    }

    fn supersede(&mut self, node_id: NodeId) {
        if self.superseded.len() == MAX_SUPERSEDED {
            self.superseded.pop_front();
        }
        self.superseded.push_back(node_id);
    }

    /// Records a challenge from the verified instance. Returns whether the instance has repeated the
    /// same challenge for some time, because it does not receive the answers.
    fn lacks_answer(&mut self, challenge: u64, now: Time) -> bool {
        let mut known = self.received_challenges.iter();
        if let Some((_, first_at)) = known.find(|(value, _)| *value == challenge) {
            return now.since(*first_at) >= ANSWER_TIMEOUT_US;
        }
        if challenge != 0 {
            if self.received_challenges.len() == MAX_RECEIVED_CHALLENGES {
                self.received_challenges.pop_front();
            }
            self.received_challenges.push_back((challenge, now));
        }
        false
    }

    fn claim(&mut self, instance: NodeInstance, now: Time) {
        (self.name_used_at, self.active_at) = (Some(now), Some(now));
        if self.claimed != Some(instance) {
            self.claimed = Some(instance);
            self.challenge_soon(now);
        }
    }
}
