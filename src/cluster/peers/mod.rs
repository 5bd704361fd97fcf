//! Verifies the identity of peers, and finds their addresses.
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
//! - The old node id is a worker that asks to join, and the new instance does not vote.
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
//! nodes that a client has asked to add, and nodes that have just stated their addresses
//! (`applicants`). If the log and the file contain different addresses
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
//! not trust an unknown voter, even if this sender needs its vote.
//!
//! # Modules
//!
//! - `PeerTable` keeps the set of peers up to date, and `peer` has the facts about one. `addresses` and `host_names` find their
//!   addresses. `challenges` decides which peers to challenge, and when.
//! - `handshake` sends and receives `Hello`, and checks the sender of each other message.
//! - `hints` exchanges memberships, and `former_members` notifies nodes of their removal.
//! - `settings` and `versions` compare this node with the others.

mod addresses;
mod applicants;
mod challenges;
pub mod former_members;
pub mod handshake;
pub mod hints;
mod host_names;
mod peer;
pub mod settings;
#[cfg(test)]
mod testing;
pub mod versions;

use std::collections::BTreeMap;

use crate::types::ids::{ClusterId, Index, NodeId, NodeInstance, Term, Time};
use crate::types::liveness::Tags;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::{ClusterVersions, SupportedVersions};
use crate::types::membership::{Member, MemberRole, Membership};

use self::applicants::ANNOUNCEMENT_US;
use self::host_names::HostNames;
use super::wire::message::{Hello, LogSummary};

pub use self::challenges::ChallengePolicy;
pub use self::peer::Peer;

/// The bootstrap requires an answer from each voter that is not older than this, in microseconds.
/// So does the replacement of a member, for the new node id.
pub(super) const ANSWER_MAX_AGE_US: u64 = 1_000_000;
/// The time of a challenge that is due at once.
const IMMEDIATELY: Time = Time(0);

/// A node in the config file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    pub name: String,
    pub address: NodeAddress,
    /// Whether it is a voter in the config file.
    pub voter: bool,
}

/// Returns a stable hash (FNV-1a, 64 bits) of the names of all voters among these nodes, in any
/// order. It ignores addresses, which may differ between the files, and learners, which take no
/// part in the bootstrap.
pub fn fingerprint<'a>(nodes: impl Iterator<Item = &'a PeerConfig>) -> u64 {
    let mut names: Vec<&str> =
        nodes.filter(|node| node.voter).map(|node| node.name.as_str()).collect();
    names.sort_unstable();
    // Names are valid UTF-8, so they never contain the separator.
    let bytes = names.iter().flat_map(|name| name.bytes().chain([0xff]));
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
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
        now: Time,
    ) -> PeerTable {
        let in_file = |node: PeerConfig| {
            let mut peer = Peer::new(node, now);
            peer.location.in_file = Some(peer.node.address.clone());
            peer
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

    /// Returns the event number of the decision to create the cluster without the missing voters,
    /// or 0.
    pub fn round(&self) -> u64 {
        self.round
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
        let joining = self.peers.iter().filter(|peer| peer.listing.pending_join).count();
        assert!(joining <= 1, "{joining} nodes are being added at the same time");
        self.peers.iter().for_each(|peer| peer.check(self.last_event));
    }

    /// Returns the node ids of the verified peers.
    pub fn verified_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.verified.keys().copied()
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
        peer.contact.active_at = Some(now);
        if peer.verified == Some(from) {
            peer.contact.heard_at = Some(self.caught_up_at);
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
            if !peer.challenges.has_stale_boot_id {
                peer.challenges.has_stale_boot_id = true;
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
        peer.contact.active_at = Some(now);
        if is_superseded {
            return Some(HelloOutcome::Superseded(position));
        }
        peer.contact.name_used_at = Some(now);
        let Some(challenge) = peer.answered(hello.answer) else {
            if peer.verified == Some(from) {
                peer.contact.heard_at = Some(self.caught_up_at);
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
            peer.contact.verified_seq = self.last_event;
            peer.profile.tags = (!hello.has_tags).then(Tags::new);
        }
        peer.contact.answered_seq = challenge.seq;
        let has_moved = peer.address.replace(challenge.address) != Some(challenge.address);
        peer.verified = Some(from);
        peer.set_profile(hello, cluster, is_foreign);
        peer.listing.wants_join = hello.wants_join && peer.listing.member_id != Some(from.node_id);
        // The address of an earlier node with this name has to expire.
        if let Some((address, until)) = &mut peer.location.announced
            && hello.address.as_ref() == Some(address)
            && (hello.wants_join || hello.is_uninitialized)
        {
            *until = now.plus(ANNOUNCEMENT_US);
        }
        peer.contact.claimed = None;
        peer.challenges.is_needed = false;
        peer.challenges.has_stale_boot_id = false;
        peer.contact.heard_at = Some(self.caught_up_at);
        peer.contact.answered_at = Some(now);
        peer.challenges.open.clear();
        peer.location.attempts = 0;
        peer.challenges.attempts = 0;
        peer.forget_previous_address(&self.host_names);
        if is_new {
            self.index_verified();
        }
        self.on_host_verified(position);
        Some(HelloOutcome::Verified { peer: position, is_new, has_moved })
    }

    /// Records the tags of a verified node.
    pub fn set_tags(&mut self, node_id: NodeId, tags: Tags) {
        if let Some(&position) = self.verified.get(&node_id) {
            self.peers[position].profile.tags = Some(tags);
        }
    }

    /// Returns the names of the matching peers, in order.
    pub fn names(&self, which: impl Fn(&Peer) -> bool) -> Vec<String> {
        self.peers.iter().filter(|peer| which(peer)).map(|peer| peer.node.name.clone()).collect()
    }
}

/// The set of peers: the nodes in the config file, the current and former members, the members in a
/// `MembershipHint`, and nodes that a client has asked to add.
impl PeerTable {
    /// Handles a change of the membership. If a member's node id or address has changed, its
    /// earlier answers are not valid any more. The caller must call `update` afterwards.
    pub fn members_changed(&mut self, before: Option<&Membership>, after: &Membership) {
        self.last_event += 1;
        for peer in &mut self.peers {
            let name = &peer.node.name;
            let (was, is) = (before.and_then(|before| before.named(name)), after.named(name));
            let node_id = |member: &Member| member.node_id;
            let moved = was.zip(is).is_some_and(|(was, is)| was.address != is.address);
            if moved || was.and_then(node_id) != is.and_then(node_id) {
                peer.listing.membership_seq = self.last_event;
            }
            if moved {
                peer.challenges.due_at = IMMEDIATELY;
                peer.challenges.attempts = 0;
            }
        }
    }

    /// Records the committed membership that another node has sent. Returns whether it is new. The
    /// caller must then call `update`.
    pub fn set_membership_hint(&mut self, index: Index, hint: Membership) -> bool {
        let is_new = self.membership_hint.as_ref().is_none_or(|(known, _)| *known < index);
        if is_new {
            self.membership_hint = Some((index, hint));
        }
        is_new
    }

    /// Forgets the memberships of other clusters when this node joins `cluster`. Their members
    /// remain peers until the next change of the membership, because the leader can be one of them.
    pub fn on_joined(&mut self, cluster: ClusterId) {
        self.membership_hint.take_if(|(_, members)| members.cluster != cluster);
        self.newer_log.take_if(|(_, log)| log.members.cluster != cluster);
        // The next answer shows whether such a peer still belongs to another cluster.
        for peer in &mut self.peers {
            peer.challenges.is_needed |=
                peer.profile.cluster.0 != 0 && peer.profile.cluster != cluster;
        }
    }

    /// Forgets the committed membership that another node has sent, because the own log contains it
    /// now. The caller must then call `update`.
    pub fn forget_membership_hint(&mut self) {
        self.membership_hint = None;
    }

    /// Returns the committed membership that another node has sent, and its index, if the own log
    /// lacks it.
    pub fn membership_hint(&self) -> Option<&(Index, Membership)> {
        self.membership_hint.as_ref()
    }

    /// Records a log that is newer than the own one. Keeps only the newest one that still exists.
    /// Returns whether it has changed. The caller must then call `update`.
    pub fn set_newer_log(&mut self, from: NodeId, log: LogSummary) -> bool {
        let is_better = self.newer_log.as_ref().is_none_or(|(known_from, known)| {
            let is_newer = log.is_newer_than((known.last_term, known.last_index));
            *known_from == from || is_newer || !self.verified.contains_key(known_from)
        });
        let log = Some((from, log));
        let is_new = is_better && self.newer_log != log;
        if is_new {
            self.newer_log = log;
        }
        is_new
    }

    /// Forgets the newer log when the own one, which ends with the entry `last`, has caught up.
    /// Until then, the members in the newer log remain peers, because the leader can be one of
    /// them. Returns whether it has. The caller must then call `update`.
    pub fn forget_newer_log(&mut self, last: (Term, Index)) -> bool {
        self.newer_log.take_if(|(_, log)| !log.is_newer_than(last)).is_some()
    }

    /// Returns the latest membership that another node has sent, if it is newer than the own log,
    /// which ends with the entry `last`. It may be uncommitted, so it does not decide who may vote
    /// or who was removed. The membership in a newer log counts only if `is_relevant` accepts it
    /// and its sender.
    pub fn newest_hint(
        &self,
        last: (Term, Index),
        is_relevant: impl Fn(NodeId, &Membership) -> bool,
    ) -> Option<&Membership> {
        let newer_log = self.newer_log.as_ref().filter(|(from, log)| {
            log.is_newer_than(last)
                && self.verified.contains_key(from)
                && is_relevant(*from, &log.members)
        });
        let in_newer_log = newer_log.map(|(_, log)| (log.members_index, &log.members));
        let committed = self.membership_hint.as_ref().map(|(index, members)| (*index, members));
        let newest = in_newer_log.into_iter().chain(committed).max_by_key(|(index, _)| *index);
        newest.map(|(_, members)| members)
    }

    /// Returns the memberships that other nodes have sent: that of a newer log, and a committed
    /// one.
    pub fn hints(&self) -> impl Iterator<Item = &Membership> {
        let in_newer_log = self.newer_log.iter().map(|(_, log)| &log.members);
        in_newer_log.chain(self.membership_hint.iter().map(|(_, members)| members))
    }

    /// Updates the set of peers. `members` is the latest membership in the own log.
    pub fn update(&mut self, members: Option<&Membership>) {
        let empty = Membership::new(ClusterId(0), Vec::new());
        let members = members.unwrap_or(&empty);
        let own_name = self.own_name.clone();
        for peer in &mut self.peers {
            peer.listing.is_removed = false;
            peer.listing.member_id = None;
            // An address in a request remains valid until the request has ended.
            peer.location.as_member.take_if(|_| !peer.listing.pending_join);
        }
        // If a name has several former members, the latest one is processed last.
        let is_gone = |name: &String| *name != own_name && members.named(name).is_none();
        for former in members.removed.iter().filter(|former| is_gone(&former.name)) {
            let peer = self.peer(&former.name, &former.address);
            if !peer.listing.pending_join {
                peer.listing.is_removed = true;
                peer.location.as_member = Some(former.address.clone());
            }
        }
        for member in members.members.iter().filter(|member| member.name != own_name) {
            let peer = self.peer(&member.name, &member.address);
            peer.listing.becomes_voter = member.role != MemberRole::Learner;
            peer.listing.member_id = member.node_id;
            peer.listing.wants_join &=
                peer.verified.map(|instance| instance.node_id) != member.node_id;
            // A successor with this name can then state another address without delay.
            peer.location.announced.take_if(|(address, _)| *address == member.address);
            peer.location.as_member = Some(member.address.clone());
        }
        let introduced: Vec<Member> = self.hints().flat_map(|hint| hint.members.clone()).collect();
        for member in introduced.iter().filter(|member| member.name != own_name) {
            let peer = self.peer(&member.name, &member.address);
            peer.listing.becomes_voter = member.role != MemberRole::Learner;
            peer.listing.is_removed = false;
            peer.location.as_member = Some(member.address.clone());
        }
        let is_member = |name: &String| {
            members.named(name).is_some() || introduced.iter().any(|member| member.name == *name)
        };
        self.peers.retain(|peer| {
            peer.location.in_file.is_some()
                || peer.listing.pending_join
                || peer.listing.is_removed
                || peer.location.announced.is_some()
                || is_member(&peer.node.name)
        });
        self.update_addresses();
        self.remove_unused_names();
        for member in members.members.iter().filter(|member| member.name != own_name) {
            let peer = self.by_name(&member.name);
            let is_peer = peer.is_some_and(|peer| {
                peer.listing.member_id == member.node_id && !peer.listing.is_removed
            });
            assert!(is_peer, "the member {} has the peer {peer:?}", member.name);
        }
    }

    /// Adds a node that is to become a member, and challenges it.
    pub fn add_pending_join(&mut self, name: &str, address: &NodeAddress) {
        self.last_event += 1;
        let seq = self.last_event;
        let peer = self.peer(name, address);
        peer.listing.pending_join = true;
        peer.listing.member_id = None;
        peer.location.as_member = Some(address.clone());
        peer.listing.not_in_membership = false;
        peer.listing.is_removed = false;
        peer.contact.claimed = None;
        peer.challenges.due_at = IMMEDIATELY;
        peer.challenges.attempts = 0;
        // Earlier answers may come from an instance that has been replaced since.
        peer.listing.membership_seq = seq;
        self.update_addresses();
    }

    /// Ends a request to add this node. The caller must call `update` afterwards.
    pub fn drop_pending_join(&mut self, name: &str) {
        if let Some(peer) = self.by_name_mut(name) {
            peer.listing.pending_join = false;
        }
    }

    /// Returns a node that is to become a member, if it has answered a challenge since the request.
    pub fn pending_join(&self, name: &str) -> Option<&Peer> {
        let peer = self.by_name(name)?;
        (peer.verified.is_some() && peer.contact.answered_seq > peer.listing.membership_seq)
            .then_some(peer)
    }

    pub fn by_name(&self, name: &str) -> Option<&Peer> {
        self.position_of(name).ok().map(|position| &self.peers[position])
    }

    fn by_name_mut(&mut self, name: &str) -> Option<&mut Peer> {
        self.position_of(name).ok().map(|position| &mut self.peers[position])
    }

    /// Returns the position of the peer of this name, or the position at which it would be
    /// inserted.
    fn position_of(&self, name: &str) -> Result<usize, usize> {
        self.peers.binary_search_by(|peer| peer.node.name.as_str().cmp(name))
    }

    /// Returns the peer of this name. If there is none, adds one at this address.
    fn peer(&mut self, name: &str, address: &NodeAddress) -> &mut Peer {
        let position = self.position_of(name).unwrap_or_else(|position| {
            let (name, address) = (name.to_string(), address.clone());
            let node = PeerConfig { name, address, voter: false };
            self.peers.insert(position, Peer::new(node, IMMEDIATELY));
            position
        });
        &mut self.peers[position]
    }

    fn index_verified(&mut self) {
        let peers = self.peers.iter().enumerate();
        let verified =
            peers.filter_map(|(position, peer)| Some((peer.verified?.node_id, position)));
        self.verified = verified.collect();
    }
}

/// Finds the members that the leader has to replace. A node that has lost its log returns with the
/// same name and a new node id.
impl PeerTable {
    /// Returns the membership after verified instances have replaced the members of the same names,
    /// or `None` if no member has to be replaced.
    ///
    /// Voters and future voters come first, one at a time. Learners do not affect any majority, so
    /// all of them are replaced at once. Each entry contains the whole membership, so one entry
    /// per learner would take megabytes in a large cluster.
    pub fn with_replacements(&self, members: &Membership, now: Time) -> Option<Membership> {
        let replacements =
            self.peers.iter().filter_map(|peer| self.replacement(peer, members, now));
        let (learners, voters): (Vec<Member>, Vec<Member>) =
            replacements.partition(|member| member.role == MemberRole::Learner);
        if let Some(next) = voters.into_iter().find_map(|voter| members.with(voter)) {
            return Some(next);
        }
        let mut next: Option<Membership> = None;
        for learner in learners {
            let is_worker = self.by_name(&learner.name).is_some_and(|peer| peer.listing.wants_join);
            let mut before = next.as_ref().unwrap_or(members).clone();
            // The previous worker does not become a former member (`cluster::joins`).
            before.members.retain(|member| !is_worker || member.name != learner.name);
            next = before.with(learner).or(next);
        }
        next
    }

    /// Returns the member that the verified instance of a peer has to become, if there is one.
    ///
    /// The instance must be uninitialized, or already belong to this cluster: the entry that added
    /// it may have been lost with a leader. A voter that was missing at the bootstrap gets its
    /// planned role. A voter that lost its log has to catch up first.
    fn replacement(&self, peer: &Peer, members: &Membership, now: Time) -> Option<Member> {
        let instance = peer.verified?;
        // An older answer may come from an instance that was itself replaced by the current
        // member. The current member would then be excluded for good.
        let recent = peer.contact.answered_seq > peer.listing.membership_seq
            && peer.contact.answered_at.is_some_and(|at| now.since(at) <= ANSWER_MAX_AGE_US);
        let ours = peer.profile.is_uninitialized || peer.profile.cluster == members.cluster;
        // This is called after each commit, so the cheap conditions come first.
        if !ours
            || !recent
            || !peer.supports(members.versions)
            || members.is_member(instance.node_id)
            || members.was_removed(instance.node_id)
        {
            return None;
        }
        let was = members.named(&peer.node.name)?;
        let role = match (was.role, was.node_id) {
            (MemberRole::Voter, Some(_)) => MemberRole::PromotingLearner,
            (role, _) => role,
        };
        let (node_id, address) = (Some(instance.node_id), self.address_in_use(peer));
        Some(Member { name: was.name.clone(), address, node_id, role })
    }

    /// Finds peers whose verified node id is not in the membership. The leader keeps challenging
    /// these, because they may have to be added again, or notified of their removal. On other
    /// nodes, `members` is `None`.
    pub fn update_unlisted(&mut self, members: Option<&Membership>) {
        for peer in &mut self.peers {
            peer.listing.not_in_membership = match (members, peer.verified) {
                (Some(members), Some(NodeInstance { node_id: verified, .. })) => {
                    let former = members.was_removed(verified);
                    let member = members.named(&peer.node.name);
                    let superseded = former && member.is_some_and(|m| m.node_id.is_some());
                    let ours = peer.profile.cluster == members.cluster;
                    !members.is_member(verified) && (superseded || ours && !former)
                }
                _ => false,
            };
        }
    }
}

/// The versions that peers have reported in their `Hello` messages.
impl PeerTable {
    /// Returns the highest versions that this node and all members support. Returns `None` if a
    /// member with a node id is not verified.
    ///
    /// A member without a node id, such as a learner at the bootstrap, counts only while it runs.
    /// It does not count if it is too old for the cluster or for another member.
    pub fn common_versions(
        &self,
        members: &Membership,
        own: (NodeId, SupportedVersions),
        now: Time,
    ) -> Option<ClusterVersions> {
        let mut lowest = own.1.highest();
        let mut min_features = members.versions.features.max(own.1.features.oldest);
        let others = members.members.iter().filter_map(|member| member.node_id);
        for node_id in others.filter(|node_id| *node_id != own.0) {
            let peer = self.by_node_id(node_id)?;
            lowest = lowest.common(peer.profile.versions.highest());
            min_features = min_features.max(peer.profile.versions.features.oldest);
        }
        let new_members = members.members.iter().filter(|member| member.node_id.is_none());
        for peer in new_members.filter_map(|member| self.by_name(&member.name)) {
            let is_running = peer.verified.is_some() && self.is_heard(&peer.node.name, now);
            let is_ours = peer.profile.is_uninitialized || peer.profile.cluster == members.cluster;
            let versions = peer.profile.versions.highest();
            let can_join =
                versions.features >= min_features && versions.program >= members.versions.program;
            if is_running && is_ours && can_join {
                lowest = lowest.common(versions);
            }
        }
        Some(lowest)
    }
}

#[cfg(test)]
mod tests {
    use super::peer::{MAX_RECEIVED_CHALLENGES, MAX_SUPERSEDED};
    use super::*;
    use crate::types::ids::BootId;
    use crate::types::membership::RemovedMember;
    use crate::types::rng::SecureRng;
    use crate::types::testing::seed_from;

    /// Returns a table whose only peer is b, and an open challenge for b.
    fn challenged() -> (PeerTable, u64) {
        let b =
            PeerConfig { name: "b".to_string(), address: ([127, 0, 0, 1], 2).into(), voter: true };
        let mut peers = PeerTable::new("a", vec![b], 1_000_000, Time(0));
        let challenge = challenge(&mut peers);
        (peers, challenge)
    }

    fn challenge(peers: &mut PeerTable) -> u64 {
        peers.challenge(0, ([127, 0, 0, 1], 2).into(), &mut SecureRng::new(seed_from(1)))
    }

    /// Receives an answer from an instance of b. Returns whether this verifies the instance.
    fn answer(peers: &mut PeerTable, node_id: u64, answer: u64, is_foreign: bool) -> bool {
        let hello = Hello { name: "b".to_string(), answer, ..Hello::default() };
        let from = NodeInstance { node_id: NodeId(node_id), boot_id: BootId(1) };
        let outcome = peers.on_hello(&hello, ClusterId(1), from, is_foreign, false, Time(0));
        matches!(outcome, Some(HelloOutcome::Verified { .. }))
    }

    #[test]
    fn the_last_replaced_node_ids_are_remembered_unless_their_successor_is_foreign() {
        let (mut peers, _) = challenged();
        let last = MAX_SUPERSEDED as u64 + 2;
        for node_id in 1..=last + 1 {
            let challenge = challenge(&mut peers);
            assert!(answer(&mut peers, node_id, challenge, node_id > last));
        }
        let superseded = (1..=last).filter(|id| peers.peers[0].is_superseded(NodeId(*id), false));
        assert_eq!(Vec::from_iter(superseded), Vec::from_iter(2..last));
    }

    #[test]
    fn a_node_that_is_to_be_added_is_not_verified_at_its_previous_address() {
        let (mut peers, challenge) = challenged();
        assert!(answer(&mut peers.clone(), 1, challenge, false));
        peers.add_pending_join("b", &([127, 0, 0, 1], 3).into());
        assert!(!answer(&mut peers, 1, challenge, false));
    }

    /// An attacker can send challenges in the name of a verified instance.
    #[test]
    fn the_number_of_remembered_challenges_is_limited() {
        let peer = &mut challenged().0.peers[0];
        (1..=100).for_each(|challenge| assert!(!peer.lacks_answer(challenge, Time(0))));
        assert_eq!(peer.challenges.received.len(), MAX_RECEIVED_CHALLENGES);
    }

    #[test]
    fn former_members_do_not_slow_down_challenges() {
        let (mut peers, _) = challenged();
        let former = |number| RemovedMember {
            name: format!("former{number}"),
            address: ([127, 0, 0, 1], 3).into(),
            node_id: NodeId(number),
        };
        let mut members = Membership::new(ClusterId(1), Vec::new());
        members.removed = (1..=64).map(former).collect();
        peers.update(Some(&members));
        assert_eq!((peers.peers().len(), peers.min_learner_interval_us()), (65, 0));
    }
}
