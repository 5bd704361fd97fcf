//! Snapshots that a node with a disk cannot save, and those that it receives from the leader.

use super::*;
use crate::raft::snapshot::SnapshotMeta;
use crate::raft::snapshot_transfer::StoredPart;

#[test]
fn the_pause_after_a_storage_failure_doubles_up_to_a_limit() {
    let mut engine = start_alone(PersistedState::empty(NodeId(1)), Persistence::Disk, 10);
    let mut fail = |restored: u64| {
        engine.snapshotter.on_requested(Index(40), Time(0));
        engine
            .snapshotter
            .on_restored(SnapshotMeta { index: Index(restored), ..Default::default() });
        engine.snapshot_written(Err(SnapshotFailure::Storage("no space".to_string())));
        engine.drive_compaction(&mut EngineOutput::default(), Time(0));
        engine.snapshotter.due_at(false).map(|at| at.0 / SECOND)
    };
    for seconds in [2, 4, 8, 16, 32, 64, 128, 256, 256] {
        assert_eq!(fail(0), Some(seconds));
    }
    assert_eq!(fail(50), None, "a newer snapshot was restored in the meantime");
}

/// The disk reports the last part of a transfer that was resumed after a restart.
#[test]
fn a_stored_snapshot_is_discarded_unless_it_is_installed_or_incomplete() {
    let (mut cluster, leader) = Cluster::with_leader(3, false, 5);
    cluster.run_for(SECOND);
    let (protocol, now) = (cluster.protocol(leader), cluster.now());
    let (committed, term) = (protocol.commit_index(), protocol.term());
    let (members_index, members) = protocol.memberships().at(committed).expect("members");
    let [known, forged, new] = [(committed, term), (Index(99), term.next()), (Index(99), term)]
        .map(|at| snapshot::make(at, (*members_index, members), protocol.liveness(), b"state"));
    let engine = &mut cluster.nodes[(leader + 1) % 3];
    engine.persistence = Persistence::Disk;
    for (id, reported, result, is_discarded) in [
        (known.id, known.id, StoredPart::Complete(Box::new(known.clone())), true),
        (forged.id, forged.id, StoredPart::Complete(Box::new(forged)), true),
        (new.id, new.id, StoredPart::Invalid("damaged"), true),
        (new.id, known.id, StoredPart::Invalid("an earlier transfer"), false),
        (new.id, new.id, StoredPart::Complete(Box::new(new.clone())), false),
    ] {
        engine.resume_snapshot(id, 1);
        engine.unstored_parts.push_back(0);
        engine.part_stored(reported, Ok(result));
        let mut output = EngineOutput::default();
        engine.flush(&mut output, now);
        assert_eq!(output.discard, is_discarded.then_some(id));
    }
    assert_eq!(engine.protocol.snapshots().latest(), Some(&new));
}
