//! A follower whose disk is too slow for the snapshots that it receives.

use std::io;

use bytes::Bytes;

use crate::cluster::InputError;
use crate::raft::StepError;
use crate::types::snapshot::SnapshotMeta;

use super::*;

const MIB: u64 = 1 << 20;

/// Passes the first 40 MiB of a snapshot at `index` to a follower. Returns the size of each part
/// that the follower wants to store, and the id of the snapshot.
fn send_snapshot(cluster: &mut TestCluster, leader: usize, index: u64) -> (Vec<u64>, SnapshotMeta) {
    let (follower, now) = ((leader + 1) % 3, cluster.now());
    let node_cluster = cluster.node_cluster(leader);
    let (term, from, to) = (
        node_cluster.raft().term(),
        node_cluster.raft().me(),
        cluster.node_cluster(follower).raft().me(),
    );
    let cluster_id =
        node_cluster.raft().hard_state().cluster.expect("the cluster was bootstrapped");
    let id = SnapshotMeta { index: Index(index), term, length: 50 * MIB, checksum: 0 };
    let data = Bytes::from(vec![7; MIB as usize]);
    let engine = &mut cluster.nodes[follower];
    *engine.persistence_mut() = Persistence::Disk;
    let mut parts = Vec::new();
    for number in 0..40 {
        let (seq, offset) = (100 * index + number, number * MIB);
        let chunk = InstallSnapshot { term, seq, id, offset, data: data.clone().into() };
        let message = Message::Raft(RaftMessage::InstallSnapshot(chunk));
        let result =
            engine.cluster_mut().receive(Envelope { cluster: cluster_id, from, to, message }, now);
        assert!(matches!(result, Ok(()) | Err(InputError::Step(StepError::Full))), "{result:?}");
        let mut output = EngineOutput::default();
        engine.flush(&mut output, now);
        parts.extend(output.part.map(|part| part.data.len() as u64));
    }
    (parts, id)
}

/// The parts of a replaced snapshot stay in the queue of the disk, so they still count.
#[test]
fn newer_snapshots_do_not_fill_the_memory_while_the_disk_hangs() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 5);
    cluster.run_for(SECOND);
    let parts = (100..105).flat_map(|index| send_snapshot(&mut cluster, leader, index).0);
    let queued = parts.sum::<u64>() / MIB;
    assert!((32..=48).contains(&queued), "{queued} MiB wait for the disk");
}

#[test]
fn failed_parts_of_a_replaced_snapshot_make_room_for_the_next_one() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 5);
    cluster.run_for(SECOND);
    let (parts, old) = send_snapshot(&mut cluster, leader, 100);
    assert!(send_snapshot(&mut cluster, leader, 101).0.is_empty());
    for _ in &parts {
        cluster.nodes[(leader + 1) % 3].part_stored(old, Err(io::ErrorKind::StorageFull.into()));
    }
    let (next_parts, _) = send_snapshot(&mut cluster, leader, 101);
    assert_eq!(next_parts.iter().sum::<u64>(), parts.iter().sum::<u64>());
}
