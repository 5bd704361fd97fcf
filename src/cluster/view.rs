//! Functions that read the state of the protocol. For the state of the algorithm, see
//! `raft/view.rs`.

use ::core::net::SocketAddr;

use crate::cluster::peers::Peer;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::membership::Membership;

use super::Cluster;
use super::failure::{Failure, ObsoleteLog};
use super::machines::Machines;
use super::memberships::Memberships;
use crate::raft::Raft;

impl Cluster {
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the memberships in the log.
    pub fn memberships(&self) -> Memberships<'_> {
        Memberships::of(&self.raft)
    }

    /// Returns the membership in the latest entry that contains one, committed or not.
    pub fn members(&self) -> Option<&Membership> {
        self.memberships().current()
    }

    /// Returns the committed membership and the index of its entry, as far as this node knows.
    /// After a start, the node does not know what is committed. Most or all of its log is, so the
    /// result is then the latest membership with which the node started.
    pub fn members_agreed(&self) -> Option<(Index, &Membership)> {
        let index = self.raft.commit_index().max(self.recovered_index);
        self.memberships().at(index.max(self.raft.confs().first_index()))
    }

    /// Returns the number of entries that the state machine can apply now, but has not applied yet.
    pub fn unapplied_commits(&self) -> u64 {
        self.raft.applicable().0.saturating_sub(self.raft.last_applied().0)
    }

    /// Returns the names of the nodes that should belong to this cluster, but belong to another one.
    pub fn split_from(&self, now: Time) -> Vec<String> {
        self.splits.others(&self.peers, now)
    }

    pub(super) fn machines(&self) -> Machines<'_> {
        Machines::of(&self.config, &self.peers)
    }

    pub fn peers(&self) -> &[Peer] {
        self.peers.peers()
    }

    /// Returns the address of the current leader, if another node leads.
    pub fn leader_address(&self) -> Option<SocketAddr> {
        self.peers.by_node_id(self.raft.leader()?)?.address
    }

    /// Returns when this node last had contact with a majority, directly or through its leader.
    pub fn quorum_at(&self, now: Time) -> Option<Time> {
        self.raft.quorum_at(now)
    }

    #[cfg(test)]
    pub fn set_quorum_at(&mut self, at: Time) {
        self.raft.last_quorum_at = Some(at);
    }

    /// Returns when this node last heard from a peer. Returns `None` if the node id of the peer is
    /// not verified.
    pub fn heard_at(&self, node_id: NodeId) -> Option<Time> {
        self.peers.by_node_id(node_id).and_then(|peer| peer.heard_at)
    }

    /// Returns whether no peer at this address has sent a message for the longest election timeout.
    pub fn is_silent(&self, address: SocketAddr, now: Time) -> bool {
        let timeout_us = self.config.raft.election_timeout_us.1;
        !self.peers().iter().any(|peer| peer.is_active_at(address, timeout_us, now))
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

    /// Returns the reason why this node has stopped.
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Returns the reason why the log of this node is obsolete. The node then has to continue with
    /// an empty log and a new node id.
    pub fn obsolete_log(&self) -> Option<&ObsoleteLog> {
        match &self.failure {
            Some(Failure::LogObsolete(reason)) => Some(reason),
            _ => None,
        }
    }

    #[cfg(any(test, feature = "sim"))]
    pub fn backlog_limit(&self) -> super::backlog::BacklogLimit {
        self.config.unapplied
    }

    /// Returns the number of messages that wait for a write.
    #[cfg(any(test, feature = "sim"))]
    pub fn awaiting_write_len(&self) -> usize {
        self.outbox.awaiting_write.len()
    }
}
