//! The inputs that describe the network and the program. They update the peer
//! table and the `Environment` of the algorithm.

use ::core::net::SocketAddr;

use crate::raft::environment::SendWindow;
use crate::types::ids::{NodeId, Time};
use crate::types::membership::address::NodeAddress;

use super::Cluster;
use super::memberships::Memberships;
use super::trace::TraceLevel;

impl Cluster {
    /// Selects the events for the log of the program.
    pub fn set_trace_level(&mut self, level: TraceLevel) {
        self.raft.environment_mut().trace_level = level;
    }

    /// Replaces the windows of all members.
    pub fn set_send_windows(&mut self, windows: impl IntoIterator<Item = (NodeId, SendWindow)>) {
        let current = &mut self.raft.environment_mut().send_windows;
        current.clear();
        current.extend(windows);
    }

    /// Records that all messages that arrived before `at` have been received.
    ///
    /// If the process was suspended, the next messages may have waited in a socket buffer for a
    /// long time. So the last contact to their senders counts from the latest `at`, not from the
    /// time at which the messages are processed. Timeouts start when a message is processed,
    /// because more messages may be waiting.
    pub fn caught_up(&mut self, at: Time) {
        self.peers.caught_up(at);
        self.raft.environment_mut().caught_up_at = self.peers.caught_up_at();
    }

    /// Records the IP addresses of a host name that `Ready::lookups` contained. An empty list means
    /// that the name cannot be resolved.
    pub fn resolved(&mut self, name: &NodeAddress, addresses: Vec<SocketAddr>) {
        self.peers.on_resolved(name, addresses);
        self.update_links();
    }

    /// Sets the maximum size of the entries in an append to an address, in bytes, or removes it.
    pub fn set_append_bytes(&mut self, address: SocketAddr, bytes: Option<usize>) {
        self.peers.set_append_bytes(address, bytes);
        self.update_links();
    }

    /// Updates the set of peers after a change of the memberships that this node knows.
    pub(super) fn update_peers(&mut self) {
        let hint = self.peers.membership_hint();
        if hint.is_some_and(|(index, members)| self.has_membership(*index, members)) {
            self.peers.forget_membership_hint();
        }
        self.peers.update(Memberships::of(&self.raft).current());
        self.update_links();
    }

    /// Passes the verified nodes and the append size for each of them to the algorithm. Must be
    /// called after each change of the verified instances or their addresses.
    pub(super) fn update_links(&mut self) {
        self.peers.check();
        self.raft.environment_mut().append_bytes = self.peers.links();
    }
}
