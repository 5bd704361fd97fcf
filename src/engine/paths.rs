//! Passes the limits of the network paths to the protocol, and the priorities of the members to the
//! transport.

use std::net::SocketAddr;

use crate::raft::progress::Progress;
use crate::transport::{PathEvent, Priority};
use crate::types::ids::{Index, Time};

use super::Engine;

impl<T> Engine<T> {
    /// Gives priority to the members that are behind, and passes the send windows to the leader.
    pub(super) fn update_send_windows(&mut self, now: Time) {
        let Some(leader) = self.cluster.raft().leader_state() else {
            return self.transport.set_priorities(now, |_| Priority::Normal);
        };
        let commit_index = self.cluster.raft().commit_index();
        self.transport.set_priorities(now, |member| {
            let progress = leader.progress().get(&member);
            progress.map_or(Priority::Low, |progress| priority_of(progress, commit_index))
        });
        self.cluster.set_send_windows(self.transport.send_windows(now));
    }

    /// Adapts `Cluster` to changes of the paths to other nodes.
    pub(super) fn process_path_events(&mut self) {
        for event in self.transport.take_path_events() {
            match event {
                PathEvent::AppendLimit { address, bytes } => {
                    self.cluster.set_append_bytes(address, Some(bytes));
                }
                PathEvent::Removed(address) => self.cluster.set_append_bytes(address, None),
                PathEvent::Reduced { address, from_bytes, to_bytes } => {
                    let name = self.name_at(address);
                    self.cluster.warn(format!(
                        "datagrams to {name} ({address}) are limited to {to_bytes} bytes now, \
                         because longer ones are lost; datagrams of up to {from_bytes} bytes \
                         arrived before"
                    ));
                }
                PathEvent::GroupsDropped(address) => {
                    let name = self.name_at(address);
                    self.cluster.warn(format!(
                        "datagrams to {name} ({address}) are sent one by one now, because the path \
                         drops groups of them. Check the offload settings of the network \
                         interfaces, or set \"segmentation_offload\": false"
                    ));
                }
            }
        }
    }

    /// Returns the name of the peer at this address, for a warning.
    pub(crate) fn name_at(&self, address: SocketAddr) -> &str {
        let peer = self.cluster.peers().iter().find(|peer| peer.address == Some(address));
        peer.map_or("a former peer", |peer| &peer.node.name)
    }

    /// Sets whether the socket sends datagrams in groups. If not, the paths need no check for this.
    pub(crate) fn set_offload(&mut self, has_offload: bool) {
        self.transport.set_offload(has_offload);
    }

    /// Records that the system rejected a datagram as too long.
    pub(crate) fn refused(&mut self, to: SocketAddr, bytes: usize, now: Time) {
        self.transport.on_send_rejected(to, bytes, now);
        self.process_path_events();
    }
}

/// Returns the priority of the path to a follower.
fn priority_of(progress: &Progress, commit_index: Index) -> Priority {
    if progress.is_behind(commit_index) {
        Priority::High
    } else if progress.sender().is_some() {
        // `snapshot_bytes_per_second` sets the balance between snapshots and commits.
        Priority::Normal
    } else {
        Priority::Low
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::snapshot_transfer::SnapshotSender;
    use crate::types::encoding::snapshot;
    use crate::types::ids::{ClusterId, Term};
    use crate::types::membership::Membership;

    /// Found by a review: the member that was furthest behind yielded to the others.
    #[test]
    fn the_transfer_of_a_snapshot_does_not_yield() {
        let (members, liveness) = (Membership::new(ClusterId(1), Vec::new()), Default::default());
        let snapshot = snapshot::make((Index(9), Term(1)), (Index(1), &members), &liveness, b"");
        let mut progress = Progress::new(Index(0), Time(0));
        progress.become_snapshot(SnapshotSender::new(&snapshot));
        assert_eq!(priority_of(&progress, Index(20)), Priority::Normal);
    }
}
