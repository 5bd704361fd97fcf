//! The peers that have stated their addresses themselves (`cluster::joins`).

use crate::types::ids::Time;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{MAX_MEMBERS, Member, MemberRole, Membership};

use super::{ANSWER_MAX_AGE_US, Peer, PeerTable};

/// Time after which an address is forgotten unless its node answers a challenge, in microseconds.
pub(super) const ANNOUNCEMENT_US: u64 = 3_000_000;

impl PeerTable {
    /// Lets this node challenge a peer at the address that it has stated. Adds the peer if it is
    /// unknown. Returns whether the address is new. The first address of a name counts until it
    /// expires.
    pub fn announce(&mut self, name: &str, address: &NodeAddress, now: Time) -> bool {
        let has_address = |peer: &Peer| peer.location.announced.is_some();
        if name == self.own_name
            || self.by_name(name).is_some_and(has_address)
            || self.peers.iter().filter(|peer| has_address(peer)).count() >= MAX_MEMBERS
        {
            return false;
        }
        self.peer(name, address).location.announced =
            Some((address.clone(), now.plus(ANNOUNCEMENT_US)));
        self.update_addresses();
        true
    }

    /// Forgets the addresses that have expired. Returns whether there were any. The caller must then
    /// call `update`.
    pub fn expire_announcements(&mut self, now: Time) -> bool {
        let expire = |peer: &mut Peer| peer.location.announced.take_if(|(_, until)| *until <= now);
        self.peers.iter_mut().filter_map(expire).count() > 0
    }

    /// Returns the workers that are not members, and have just asked to join.
    pub fn applicants(&self, members: &Membership, now: Time) -> impl Iterator<Item = Member> {
        self.peers.iter().filter(|peer| peer.listing.wants_join).filter_map(move |peer| {
            let (name, node_id) = (&peer.node.name, peer.verified?.node_id);
            let is_new = members.named(name).is_none()
                && peer.contact.answered_seq > peer.listing.membership_seq
                && peer.contact.answered_at.is_some_and(|at| now.since(at) <= ANSWER_MAX_AGE_US)
                && (peer.profile.is_uninitialized || peer.profile.cluster == members.cluster)
                && peer.supports(members.versions);
            let (address, _) = peer.location.announced.clone().filter(|_| is_new)?;
            let role = MemberRole::Learner;
            let member = Member { name: name.clone(), address, node_id: Some(node_id), role };
            (member.address.socket_addr() == peer.address).then_some(member)
        })
    }
}
