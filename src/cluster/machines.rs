//! Keeps nodes without a state machine from replacing the state of nodes with one. Each `Hello`
//! states whether its sender has one. No rule applies to a peer whose release does not state this.
//!
//! | rule | applied in |
//! |---|---|
//! | Both nodes warn | `peers::handshake` |
//! | No snapshot is sent between the two, because the receiver could not restore it | `snapshots` |
//! | Voters that differ create no cluster, nor do voters with different initial states | `bootstrap` |
//! | A leader with a state machine gives a node without one no vote, and not the leadership | `members` |
//! | A voter with a state machine does not elect a node without one | `Machines::blocks` |
//!
//! All nodes still exchange entries. So a learner needs no state machine, and a rolling restart can
//! add one while no node needs a snapshot.
//!
//! A `Hello` also states the *kind* of the state machine, which is the name of its type. Different
//! kinds cause only a warning, because they can be compatible: a rolling upgrade may rename the type,
//! or add an extension.

use crate::raft::Raft;
use crate::raft::message::RaftMessage;
use crate::types::ids::NodeId;
use crate::types::membership::{Member, Membership};

use super::config::ClusterConfig;
use super::peers::{Peer, PeerTable};
use super::wire::message::MAX_KIND_BYTES;

/// Compares this node with its peers.
#[derive(Clone, Copy)]
pub struct Machines<'a> {
    config: &'a ClusterConfig,
    peers: &'a PeerTable,
}

impl<'a> Machines<'a> {
    pub fn of(config: &'a ClusterConfig, peers: &'a PeerTable) -> Machines<'a> {
        Machines { config, peers }
    }

    /// Returns whether only one of this node and the peer has a state machine.
    pub fn differs(self, node_id: NodeId) -> bool {
        let theirs =
            self.peers.by_node_id(node_id).and_then(|peer| peer.profile.settings.has_machine);
        theirs.is_some_and(|theirs| theirs != self.config.has_machine)
    }

    /// Returns whether this node has a state machine, and the peer has none.
    pub fn is_missing_on(self, node_id: NodeId) -> bool {
        self.config.has_machine && self.differs(node_id)
    }

    /// Returns the kind of this node's state machine, as far as it fits into a `Hello`.
    pub fn kind(self) -> Option<&'a str> {
        let kind = self.config.machine_kind.as_deref()?;
        (1..=MAX_KIND_BYTES.min(kind.len())).rev().find_map(|length| kind.get(..length))
    }

    /// Returns the warning about a peer that differs, or has stated another kind. Learners exchange
    /// no snapshots, so two of them may differ.
    pub fn warning(self, peer: &Peer, kind: Option<&str>) -> Option<String> {
        let (own, other) = (&self.config.own, &peer.node.name);
        if !own.voter && !peer.listing.becomes_voter {
            return None;
        }
        if !self.differs(peer.verified?.node_id) {
            let (ours, theirs) = self.kind().zip(kind).filter(|(ours, theirs)| ours != theirs)?;
            return Some(format!(
                "{other} has another kind of state machine: this node has {ours}, and {other} has \
                 {}. This is harmless only while both can decode all commands and snapshots, as \
                 during a rolling upgrade. Otherwise start all nodes with the same state machine",
                theirs.escape_debug()
            ));
        }
        let (with, without) =
            if self.config.has_machine { (&own.name, other) } else { (other, &own.name) };
        Some(format!(
            "{without} has no state machine, but {with} has one. They exchange no snapshots, and \
             {without} cannot lead nodes with a state machine. Start all nodes with the same state \
             machine. A node that then cannot restore its snapshot needs an empty directory"
        ))
    }

    /// Returns whether to drop a message, because it would make a node without a state machine the
    /// leader.
    pub fn blocks(
        self,
        from: NodeId,
        message: &RaftMessage,
        raft: &Raft,
        members: impl FnOnce() -> Option<&'a Membership>,
    ) -> bool {
        let last_entry = match message {
            RaftMessage::TimeoutNow(_) => return !self.config.has_machine && self.differs(from),
            RaftMessage::PreVote(m) => (m.last_log_term, m.last_log_index),
            RaftMessage::RequestVote(m) => (m.last_log_term, m.last_log_index),
            _ => return false,
        };
        let own = (raft.log().last_term(), raft.log().last_index());
        // The algorithm refuses an older log itself. A newer log may contain the only copy of
        // committed entries, while a rolling restart adds the state machine.
        self.is_missing_on(from)
            && (last_entry == own
                || last_entry > own && members().is_none_or(|it| self.may_have_majority(it)))
    }

    /// Returns whether a majority of the voters may have a state machine and a log.
    fn may_have_majority(self, members: &Membership) -> bool {
        let may_have_both = |voter: &&Member| {
            let peer = self.peers.by_name(&voter.name);
            let instance = peer.and_then(|peer| peer.verified);
            voter.node_id.is_some_and(|node_id| {
                instance.is_none_or(|it| it.node_id == node_id) && !self.differs(node_id)
            })
        };
        members.voters().filter(may_have_both).count() >= members.majority()
    }
}
