//! The state machine of the simulated nodes. It takes, opens and installs snapshots like the
//! engine.
//!
//! The state contains a hash of each applied entry. The checks therefore detect a snapshot that
//! does not match the log up to its index.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;

use super::world::World;
use crate::sim::checker::{PropertyResult, SNAPSHOT_COMMITTED, ensure};
use crate::types::encoding::snapshot;
use crate::types::ids::{ClusterId, Index};
use crate::types::log_entry::LogEntry;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::testing::make;
use crate::types::testing::state_bytes;

/// Returns the state before the first entry.
fn empty_state(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at * 31 + at / 256) as u8).collect()
}

fn apply(state: &mut Vec<u8>, index: Index, entry: &LogEntry) {
    let mut hasher = DefaultHasher::new();
    (index, entry).hash(&mut hasher);
    state.extend_from_slice(&hasher.finish().to_le_bytes());
}

impl World {
    /// Takes a snapshot of all entries that the node may apply, stores it and compacts the log.
    /// Returns false if there is nothing new to store.
    pub fn compact(&mut self, node_index: usize) -> bool {
        let Some(snapshot) = self.take_snapshot(node_index) else { return false };
        self.save(node_index, snapshot);
        true
    }

    /// Returns a snapshot of all entries that the node may apply. `None` if the previous snapshot
    /// already covers them.
    pub fn take_snapshot(&self, node_index: usize) -> Option<Snapshot> {
        let protocol = self.nodes[node_index].protocol.as_ref()?;
        let index = protocol.raft().applicable();
        let (covered, mut state) = match protocol.raft().snapshots().latest() {
            Some(known) => (known.id.index, state_bytes(known).to_vec()),
            None => (Index(0), empty_state(self.plan.state_bytes)),
        };
        if index <= covered {
            return None;
        }
        for (index, entry) in
            protocol.raft().log().from(covered.next()).take_while(|(at, _)| *at <= index)
        {
            apply(&mut state, index, entry);
        }
        let term = protocol.raft().log().term_at(index).expect("applicable entries are in the log");
        let (members_index, members) =
            protocol.memberships().at(index).expect("its members are known");
        Some(make((index, term), (members_index, members), &protocol.liveness_at(index), &state))
    }

    /// Stores a snapshot that a node took earlier. A snapshot from the leader may have arrived
    /// since then.
    pub fn save(&mut self, node_index: usize, snapshot: Snapshot) {
        let cluster = self.protocol(node_index).raft().hard_state().cluster.unwrap_or_default();
        let result = self.check_snapshot(cluster, &snapshot);
        self.expect(node_index, result);
        let node_id = self.nodes[node_index].node_id;
        let disk = self.disk_images.get_mut(&node_id).expect("a disk");
        disk.compacted(&snapshot, disk.base.0);
        self.step(node_index, |protocol, now| protocol.compact(snapshot.clone(), now));
        // The protocol decides which log entries to remove. If it knows a newer snapshot, which is
        // not on the disk yet, the disk keeps all entries.
        let protocol = self.protocol(node_index);
        if protocol.raft().snapshots().latest() == Some(&snapshot) {
            let base = protocol.raft().log().base_index();
            self.disk_images.get_mut(&node_id).expect("a disk").compacted(&snapshot, base);
        }
    }

    /// Opens and installs a snapshot that a node has received. Drops it if it is damaged.
    pub(super) fn open_and_install(&mut self, node_index: usize, id: SnapshotMeta, data: Bytes) {
        let node = &mut self.nodes[node_index];
        if let Some(held) = &mut node.held_snapshots {
            return held.push((id, data));
        }
        let mut data = data;
        if node.snapshots_to_corrupt > 0 {
            node.snapshots_to_corrupt -= 1;
            let mut bytes = data.to_vec();
            *bytes.last_mut().expect("no snapshot is empty") ^= 1;
            data = Bytes::from(bytes);
        }
        let Ok(opened) = snapshot::open_bytes(id, data) else { return };
        let result = self.check_snapshot(opened.members.cluster, &opened);
        self.expect(node_index, result);
        let now = self.clock(node_index);
        let protocol = self.nodes[node_index].protocol.as_mut().expect("the node runs");
        match protocol.install(opened, now) {
            Ok(()) => self.installs += 1,
            Err(refused) => *self.rejected.entry(refused).or_default() += 1,
        }
    }

    /// Checks that a snapshot contains the state of the committed log at its index.
    fn check_snapshot(&self, cluster: ClusterId, snapshot: &Snapshot) -> PropertyResult {
        let committed = self.history.committed_in(cluster);
        let mut state = empty_state(self.plan.state_bytes);
        let reached = snapshot.id.index.0 as usize;
        for (at, (entry, _)) in committed.iter().take(reached).enumerate() {
            apply(&mut state, Index(at as u64 + 1), entry);
        }
        let same = state_bytes(snapshot) == state && committed.len() >= reached;
        ensure(&SNAPSHOT_COMMITTED, same, || {
            format!("the state in {:?} does not match the log", snapshot.id)
        })
    }
}
