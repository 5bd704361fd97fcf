//! Finds the address of a peer. Votes belong to a node id and never to an address, so an address
//! only has to lead to the node that can prove its identity.
//!
//! The membership contains an address of each peer. The config file of this node may contain a
//! different one: either the peer has moved and the membership is out of date, or the peer was
//! moved by a request and the file is out of date. A host name can also have several IP addresses
//! (`host_names`). The node then sends challenges to all of them in turn, and uses the one that
//! answers:
//!
//! ```text
//!   after a start, or if the peer is silent
//!     ──► challenge the address in the membership ──► challenge the one in the file ──┐
//!             ▲                                                                       │
//!             └───────────────────────────────────────────────────────────────────────┘
//!   an answer ──► use this address; the leader also writes it into the membership
//! ```
//!
//! The leader writes its own address into the membership as well. It takes this address from its
//! config file.
//!
//! Until a peer answers, the node keeps using the previous address, and the verified instance stays
//! verified. The search continues if the node that answers is not the one in the membership. It may
//! be an old process that was not stopped.

use ::core::net::SocketAddr;

use crate::types::ids::Time;
use crate::types::membership::Membership;
use crate::types::membership::address::NodeAddress;
use crate::types::rng::SecureRng;

use super::host_names::HostNames;
use super::peer::Challenge;
use super::{ChallengePolicy, IMMEDIATELY, Peer, PeerTable};

impl PeerTable {
    /// Returns the open challenge for this peer and address. Generates one if there is none.
    pub fn challenge(&mut self, position: usize, address: SocketAddr, rng: &mut SecureRng) -> u64 {
        let peer = &mut self.peers[position];
        if let Some(known) = peer.challenges.open.iter().find(|known| known.address == address) {
            return known.value;
        }
        self.last_event += 1;
        let challenge = Challenge { address, value: rng.next_nonzero(), seq: self.last_event };
        peer.challenges.open.push(challenge);
        challenge.value
    }

    /// Returns the addresses to which a reply to this peer is sent: several if it may have moved.
    pub fn addresses(&self, position: usize, now: Time) -> Vec<SocketAddr> {
        let peer = &self.peers[position];
        match peer.may_have_moved(self.moved_after_us, now) {
            true => peer.location.all.clone(),
            false => peer.address.into_iter().collect(),
        }
    }

    /// Returns whether the peer of this name was heard recently.
    pub fn is_heard(&self, name: &str, now: Time) -> bool {
        self.by_name(name).is_some_and(|peer| !peer.is_silent(self.moved_after_us, now))
    }

    /// Returns the membership with the addresses at which the members have answered, and with the
    /// configured address of this node. Returns `None` if it already contains them.
    pub fn moved(&self, members: &Membership, own_address: &NodeAddress) -> Option<Membership> {
        let others = self.peers.iter().filter(|peer| peer.has_moved()).filter_map(|peer| {
            let (old, address) = (peer.location.as_member.as_ref()?, self.address_in_use(peer));
            // A name that was not resolved yet may lead to the same address.
            let is_changed = *old != address && !self.host_names.is_unknown(old);
            is_changed.then_some((&peer.node.name, address))
        });
        let own = members.named(&self.own_name).filter(|own| own.address != *own_address);
        let own = own.map(|own| (&own.name, own_address.clone()));
        let mut moved = others.chain(own).peekable();
        moved.peek()?;
        let mut next = members.clone();
        for (name, address) in moved {
            if let Some(member) = next.members.iter_mut().find(|member| member.name == *name) {
                member.address = address;
            }
        }
        // The old address may come from a hint. The leader would then append `next` without end.
        (next != *members).then_some(next)
    }

    /// Returns the configured address that leads to the IP address in use: the one in the
    /// membership if possible, and otherwise the one in the config file.
    pub fn address_in_use(&self, peer: &Peer) -> NodeAddress {
        let leads_there = |address: &&NodeAddress| {
            peer.address.is_some_and(|in_use| self.host_names.addresses(address).contains(&in_use))
        };
        let mut configured = peer.configured_addresses();
        let in_use = configured.find(leads_there).or_else(|| peer.configured_addresses().next());
        in_use.unwrap_or(&peer.node.address).clone()
    }

    /// Updates the addresses of all peers after a change of their configured addresses, or of the
    /// IP addresses of a host name.
    pub(super) fn update_addresses(&mut self) {
        for peer in &mut self.peers {
            peer.update_address(&self.host_names);
        }
        self.index_verified();
    }

    /// Describes where a peer was tried, for a warning.
    pub fn describe_addresses(&self, name: &str) -> String {
        let Some(peer) = self.by_name(name) else { return "at an unknown address".to_string() };
        let describe = |address: &NodeAddress| {
            let found = self.host_names.addresses(address);
            match address {
                NodeAddress::Ip(address) => address.to_string(),
                NodeAddress::Host(..) if found.is_empty() => {
                    format!("{address}, which cannot be resolved")
                }
                NodeAddress::Host(..) => {
                    let found: Vec<String> = found.iter().map(|at| at.ip().to_string()).collect();
                    format!("{address}, which is {}", found.join(" or "))
                }
            }
        };
        let places: Vec<String> = peer.configured_addresses().map(describe).collect();
        match &places[..] {
            [member, file] => {
                format!("at {member} in the membership, at {file} in the config file")
            }
            _ => format!("at {}", places.join(", ")),
        }
    }

    /// Describes the nodes among `names` that have been silent for more than half of the time since
    /// `since`, with their addresses.
    pub fn describe_silent<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
        since: Time,
        now: Time,
    ) -> Vec<String> {
        let second_half = since.plus(now.since(since) / 2);
        let heard_at = |name: &str| self.by_name(name).and_then(|peer| peer.contact.heard_at);
        let silent = names.filter(|name| heard_at(name).is_none_or(|at| at < second_half));
        let tried = |name: &str| format!("{name} ({})", self.describe_addresses(name));
        silent.map(tried).collect()
    }
}

impl Peer {
    /// Returns the configured addresses of this peer: first the one in the membership, then the one
    /// in the config file or the one that the peer has stated, if it is different.
    pub(super) fn configured_addresses(&self) -> impl Iterator<Item = &NodeAddress> {
        let other =
            self.location.in_file.as_ref().or(self.location.announced.as_ref().map(|(it, _)| it));
        // A node that is to be added must answer at the address in the request.
        let other = other.filter(|it| {
            !self.listing.pending_join && self.location.as_member.as_ref() != Some(*it)
        });
        self.location.as_member.iter().chain(other)
    }

    /// Returns the possible IP addresses of this peer.
    pub fn all_addresses(&self) -> &[SocketAddr] {
        &self.location.all
    }

    /// Returns whether this peer may be at the address, and has sent a message within the last
    /// `within_us` microseconds. A node that is to be added counts as active, because it may not
    /// know this node.
    pub fn is_active_at(&self, address: SocketAddr, within_us: u64, now: Time) -> bool {
        (self.listing.pending_join
            || self.contact.active_at.is_some_and(|at| now.since(at) <= within_us))
            && (self.address == Some(address) || self.location.all.contains(&address))
    }

    fn has_several_addresses(&self) -> bool {
        self.location.all.len() > 1
    }

    /// Returns the challenge with this value.
    pub(super) fn answered(&self, answer: u64) -> Option<Challenge> {
        self.challenges.open.iter().find(|challenge| challenge.value == answer).copied()
    }

    /// Returns whether this peer has several possible addresses and has to answer a new challenge:
    /// its address or node id in the membership has changed, or a node answered that is not the
    /// member.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.has_several_addresses() && !self.listing.is_removed && !self.is_confirmed()
    }

    /// Returns whether the member has answered since its last change in the membership.
    fn is_confirmed(&self) -> bool {
        self.contact.answered_seq > self.listing.membership_seq
            && !self.profile.is_foreign
            && self.verified.is_some_and(|instance| {
                self.listing.member_id.is_none_or(|member| member == instance.node_id)
            })
    }

    /// Returns whether nothing was received from this peer for some time.
    pub(super) fn is_silent(&self, moved_after_us: u64, now: Time) -> bool {
        self.contact.heard_at.is_none_or(|at| now.since(at) >= moved_after_us)
    }

    /// Returns whether this peer may be at any of several addresses.
    fn may_have_moved(&self, moved_after_us: u64, now: Time) -> bool {
        let restarted = || {
            let node_id = |instance: super::NodeInstance| instance.node_id;
            let is_same_node = self.contact.claimed.map(node_id) == self.verified.map(node_id);
            self.contact.claimed.is_some() && (is_same_node || self.location.announced.is_some())
        };
        self.has_several_addresses()
            && (self.is_unconfirmed() || restarted() || self.is_silent(moved_after_us, now))
    }

    /// Returns when to challenge this peer if it stays silent. Returns `None` if it was never
    /// heard, was removed, or a challenge cannot help. The first challenge goes to the address in
    /// use, so that a single lost datagram does not change the address.
    pub(super) fn silent_at(&self, asker: ChallengePolicy, moved_after_us: u64) -> Option<Time> {
        // A member that receives heartbeats cannot see that its replies go to an old address of the
        // leader. Repeated challenges make it resolve the name again (`lacks_answer`).
        let may_miss_leader = asker.has_host_name;
        // A member whose config file differs, or names no other voter, may have lost its log and
        // created a second cluster. Only a `Hello` shows it that it is a voter of the first one.
        // The file of a silent voter may have changed since its last answer.
        let may_have_split = self.profile.voters_in_file != asker.voters_in_file
            || self.may_bootstrap_alone()
            || self.listing.becomes_voter;
        let may_help = self.has_several_addresses()
            || asker.leads
                && self.listing.member_id.is_some()
                && (may_miss_leader || may_have_split);
        let heard_at = self.contact.heard_at.filter(|_| may_help && !self.listing.is_removed)?;
        Some(heard_at.plus(moved_after_us / 2).max(self.challenges.due_at))
    }

    /// Returns the address for the next challenge. `None` if no address is known.
    pub(super) fn next_address(&mut self, moved_after_us: u64, now: Time) -> Option<SocketAddr> {
        if !self.may_have_moved(moved_after_us, now) {
            return self.address;
        }
        let turn = self.location.attempts as usize % self.location.all.len();
        self.location.attempts = self.location.attempts.wrapping_add(1);
        Some(self.location.all[turn])
    }

    /// Returns whether the member may have answered at another address than the one in the
    /// membership.
    fn has_moved(&self) -> bool {
        self.listing.member_id.is_some()
            && self.configured_addresses().nth(1).is_some()
            && self.is_confirmed()
    }

    /// Removes an address that was kept only because the peer was verified there, if the member has
    /// answered at another one. If another node has answered, the search continues.
    pub(super) fn forget_previous_address(&mut self, host_names: &HostNames) {
        if self.is_confirmed() {
            self.update_address(host_names);
        }
    }

    /// Updates the possible addresses. The current one stays in use if it is still among them, or
    /// if the peer is verified there: a new address in the membership may be wrong. Otherwise the
    /// peer must be verified at the new address.
    fn update_address(&mut self, host_names: &HostNames) {
        let mut addresses: Vec<SocketAddr> = Vec::new();
        for address in self.configured_addresses().flat_map(|name| host_names.addresses(name)) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        let verified_at =
            self.address.filter(|_| self.verified.is_some() && !self.listing.pending_join);
        if let Some(address) = verified_at.filter(|address| !addresses.contains(address)) {
            addresses.push(address);
        }
        self.location.all = addresses;
        let has_host_name = self.host_names().next().is_some();
        self.location.has_host_name = has_host_name;
        self.challenges.open.retain(|challenge| self.location.all.contains(&challenge.address));
        if self.address.is_none_or(|address| !self.location.all.contains(&address)) {
            // Without any address, the peer keeps the previous one, except for a node that is to be
            // added: it must answer at the address in the request.
            if self.location.all.is_empty() && !self.listing.pending_join {
                return;
            }
            self.address = self.location.all.first().copied();
            self.verified = None;
            // An instance that has claimed the name may be at the new address, so challenge it
            // there. Do not keep the claim: it causes further lookups of a former member, and each
            // new address would then start the search again.
            self.challenges.is_needed |= self.contact.claimed.take().is_some();
            self.challenges.due_at = IMMEDIATELY;
            self.challenges.attempts = 0;
        }
    }
}
