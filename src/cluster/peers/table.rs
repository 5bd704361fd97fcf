//! The set of peers: the nodes in the config file, the current and former members, the members in a
//! `MembershipHint`, and nodes that a client has asked to add.

use crate::types::ids::{ClusterId, Index, NodeId, Term};

use super::{IMMEDIATELY, Peer, PeerConfig, PeerTable};
use crate::cluster::wire::membership::LogSummary;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{Member, MemberRole, Membership};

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
                peer.membership_seq = self.last_event;
            }
            if moved {
                peer.challenge_at = IMMEDIATELY;
                peer.challenge_attempts = 0;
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

    /// Forgets the memberships of other clusters when this node joins `cluster`. Their members remain
    /// peers until the next change of the membership, because the leader can be one of them.
    pub fn on_joined(&mut self, cluster: ClusterId) {
        self.membership_hint.take_if(|(_, members)| members.cluster != cluster);
        self.newer_log.take_if(|(_, log)| log.members.cluster != cluster);
        // The next answer shows whether such a peer still belongs to another cluster.
        for peer in &mut self.peers {
            peer.is_challenge_needed |= peer.cluster.0 != 0 && peer.cluster != cluster;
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
    /// Until then, the members in the newer log remain peers, because the leader can be one of them.
    /// Returns whether it has. The caller must then call `update`.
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

    /// Returns the memberships that other nodes have sent: that of a newer log, and a committed one.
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
            peer.is_removed = false;
            peer.member_id = None;
            // An address in a request remains valid until the request has ended.
            peer.member_address.take_if(|_| !peer.pending_join);
        }
        // If a name has several former members, the latest one is processed last.
        let is_gone = |name: &String| *name != own_name && members.named(name).is_none();
        for former in members.removed.iter().filter(|former| is_gone(&former.name)) {
            let peer = self.peer(&former.name, &former.address);
            if !peer.pending_join {
                peer.is_removed = true;
                peer.member_address = Some(former.address.clone());
            }
        }
        for member in members.members.iter().filter(|member| member.name != own_name) {
            let peer = self.peer(&member.name, &member.address);
            peer.becomes_voter = member.role != MemberRole::Learner;
            peer.member_id = member.node_id;
            peer.member_address = Some(member.address.clone());
        }
        let introduced: Vec<Member> = self.hints().flat_map(|hint| hint.members.clone()).collect();
        for member in introduced.iter().filter(|member| member.name != own_name) {
            let peer = self.peer(&member.name, &member.address);
            peer.becomes_voter = member.role != MemberRole::Learner;
            peer.is_removed = false;
            peer.member_address = Some(member.address.clone());
        }
        let is_member = |name: &String| {
            members.named(name).is_some() || introduced.iter().any(|member| member.name == *name)
        };
        self.peers.retain(|peer| {
            peer.file_address.is_some()
                || peer.pending_join
                || peer.is_removed
                || is_member(&peer.node.name)
        });
        self.update_addresses();
        self.remove_unused_names();
        for member in members.members.iter().filter(|member| member.name != own_name) {
            let peer = self.by_name(&member.name);
            let is_peer =
                peer.is_some_and(|peer| peer.member_id == member.node_id && !peer.is_removed);
            assert!(is_peer, "the member {} has the peer {peer:?}", member.name);
        }
    }

    /// Adds a node that is to become a member, and challenges it.
    pub fn add_pending_join(&mut self, name: &str, address: &NodeAddress) {
        self.last_event += 1;
        let seq = self.last_event;
        let peer = self.peer(name, address);
        peer.pending_join = true;
        peer.member_id = None;
        peer.member_address = Some(address.clone());
        peer.not_in_membership = false;
        peer.is_removed = false;
        peer.claimed = None;
        peer.challenge_at = IMMEDIATELY;
        peer.challenge_attempts = 0;
        // Earlier answers may come from an instance that has been replaced since.
        peer.membership_seq = seq;
        self.update_addresses();
    }

    /// Ends a request to add this node. The caller must call `update` afterwards.
    pub fn drop_pending_join(&mut self, name: &str) {
        if let Some(peer) = self.by_name_mut(name) {
            peer.pending_join = false;
        }
    }

    /// Returns a node that is to become a member, if it has answered a challenge since the request.
    pub fn pending_join(&self, name: &str) -> Option<&Peer> {
        let peer = self.by_name(name)?;
        (peer.verified.is_some() && peer.answered_seq > peer.membership_seq).then_some(peer)
    }

    pub fn by_name(&self, name: &str) -> Option<&Peer> {
        self.position_of(name).ok().map(|position| &self.peers[position])
    }

    pub(super) fn by_name_mut(&mut self, name: &str) -> Option<&mut Peer> {
        self.position_of(name).ok().map(|position| &mut self.peers[position])
    }

    /// Returns the position of the peer of this name, or the position at which it would be
    /// inserted.
    pub(super) fn position_of(&self, name: &str) -> Result<usize, usize> {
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

    pub(super) fn index_verified(&mut self) {
        let peers = self.peers.iter().enumerate();
        let verified =
            peers.filter_map(|(position, peer)| Some((peer.verified?.node_id, position)));
        self.verified = verified.collect();
    }
}
