//! Snapshots that a node with a disk saves, cannot save, or receives from the leader.

use serde_json::Value;

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::engine::SnapshotFailure;
use crate::engine::testing::Snapshotter;
use crate::types::snapshot::StoredPart;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::testing::make;

use super::*;

#[test]
fn the_pause_after_a_storage_failure_doubles_up_to_a_limit() {
    let mut engine = start_alone(PersistedState::empty(NodeId(1)), Persistence::Disk, 10);
    let mut fail = |restored: u64| {
        engine.snapshotter_mut().on_requested(Index(40), Time(0));
        engine
            .snapshotter_mut()
            .on_restored(SnapshotMeta { index: Index(restored), ..Default::default() });
        engine.snapshot_written(Err(SnapshotFailure::Storage("no space".to_string())));
        engine.flush_compaction(&mut EngineOutput::default(), Time(0));
        engine.snapshotter_mut().due_at(false).map(|at| at.0 / SECOND)
    };
    for seconds in [2, 4, 8, 16, 32, 64, 128, 256, 256] {
        assert_eq!(fail(0), Some(seconds));
    }
    assert_eq!(fail(50), None, "a newer snapshot was restored in the meantime");
}

/// The disk reports the last part of a transfer that was resumed after a restart.
#[test]
fn a_stored_snapshot_is_discarded_unless_it_is_installed_or_incomplete() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 5);
    cluster.run_for(SECOND);
    let (node_cluster, now) = (cluster.node_cluster(leader), cluster.now());
    let (committed, term) = (node_cluster.raft().commit_index(), node_cluster.raft().term());
    let (members_index, members) = node_cluster.memberships().at(committed).expect("members");
    let [known, forged, new] = [(committed, term), (Index(99), term.next()), (Index(99), term)]
        .map(|at| make(at, (members_index, members), node_cluster.liveness(), b"state"));
    let engine = &mut cluster.nodes[(leader + 1) % 3];
    *engine.persistence_mut() = Persistence::Disk;
    for (id, reported, result, is_discarded) in [
        (known.id, known.id, StoredPart::Complete(Box::new(known.clone())), true),
        (forged.id, forged.id, StoredPart::Complete(Box::new(forged)), true),
        (new.id, new.id, StoredPart::Invalid("damaged"), true),
        (new.id, known.id, StoredPart::Invalid("an earlier transfer"), false),
        (new.id, new.id, StoredPart::Complete(Box::new(new.clone())), false),
    ] {
        engine.resume_snapshot(id, 1);
        engine.unstored_parts_mut().push_back(0);
        engine.part_stored(reported, Ok(result));
        let mut output = EngineOutput::default();
        engine.flush(&mut output, now);
        assert_eq!(output.discard, is_discarded.then_some(id));
    }
    assert_eq!(engine.cluster().raft().snapshots().latest(), Some(&new));
}

/// Found by a review: a late error ended the next attempt. A late success installed a file that the
/// next attempt was replacing.
#[test]
fn late_results_of_a_failed_transfer_do_not_affect_the_next_attempt() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 5);
    cluster.run_for(SECOND);
    let (node_cluster, now) = (cluster.node_cluster(leader), cluster.now());
    let members =
        node_cluster.memberships().at(node_cluster.raft().commit_index()).expect("members");
    let sent =
        make((Index(99), node_cluster.raft().term()), members, node_cluster.liveness(), b"state");
    let complete = || Ok(StoredPart::Complete(Box::new(sent.clone())));
    let no_space = || Err(std::io::ErrorKind::StorageFull.into());
    let engine = &mut cluster.nodes[(leader + 1) % 3];
    *engine.persistence_mut() = Persistence::Disk;
    engine.resume_snapshot(sent.id, 1);
    engine.unstored_parts_mut().extend([0; 3]);
    engine.part_stored(sent.id, no_space());

    engine.resume_snapshot(sent.id, 1);
    engine.unstored_parts_mut().push_back(0);
    let is_receiving = [no_space(), complete(), complete()].map(|result| {
        engine.part_stored(sent.id, result);
        engine.flush(&mut EngineOutput::default(), now);
        engine.cluster().is_receiving(sent.id)
    });
    assert_eq!(is_receiving, [true, true, false]);
    assert_eq!(engine.cluster().raft().snapshots().latest(), Some(&sent));
}

/// Otherwise, a node that gets no more requests would keep a long log, and apply all of it again
/// after each restart.
#[test]
fn a_snapshot_that_is_due_starts_when_the_previous_one_is_saved() {
    let mut engine = start_alone(PersistedState::empty(NodeId(1)), Persistence::Disk, 10);
    let (mut output, mut now) = (EngineOutput::default(), Time(1));
    let mut run_until = |engine: &mut Engine<u64>, results: usize| {
        for _ in 0..1_000 {
            now = now.plus(MILLISECOND);
            engine.tick(now);
            engine.flush(&mut output, now);
            output.writes.drain(..).for_each(|write| engine.written(write.number, now));
        }
        assert_eq!(output.results.len(), results);
        (output.save.take().map(|snapshot| snapshot.id.index), now)
    };
    let request = |engine: &mut Engine<u64>, now| {
        (0..50).for_each(|ticket| engine.request(ticket, Request::from(json!(ticket)), now));
    };
    request(&mut engine, Time(1));
    let (first, now) = run_until(&mut engine, 50);
    assert_eq!(first, Some(engine.applied()));
    request(&mut engine, now);
    let (second, now) = run_until(&mut engine, 100);
    assert_eq!(second, None, "the first snapshot is not saved yet");

    engine.saved(now);
    assert_eq!(Some(engine.cluster().raft().snapshots().latest_index()), first);
    let (second, _) = run_until(&mut engine, 100);
    assert_eq!(second, Some(engine.applied()));
}

/// A crash can come after a snapshot was saved, and before the log up to the snapshot was deleted.
#[test]
fn next_start_deletes_the_log_before_the_snapshot() {
    let mut output = EngineOutput::default();
    let mut engine = start_alone(PersistedState::empty(NodeId(1)), Persistence::Memory, 10_000);
    let mut now = Time(1);
    for number in 0..60 {
        engine.request(number, Request::from(json!(number)), now);
        while output.results.len() <= number as usize {
            now = now.plus(MILLISECOND);
            engine.tick(now);
            engine.flush(&mut output, now);
        }
    }
    engine.stop(&RequestError::Stopped, &mut output);
    let saved = engine.into_saved();
    let snapshot = saved.snapshot.as_ref().expect("a snapshot").id.index;
    assert!(snapshot.0 >= 40 && saved.log.base_index() == Index(0));

    let mut engine = start_alone(saved, Persistence::Disk, 10);
    let mut output = EngineOutput::default();
    engine.flush(&mut output, Time(2));
    assert_eq!(output.trim, Some(Index(snapshot.0 - 10)));
}

/// A state machine with its own storage that has applied the entries up to 60.
struct AheadMachine;

impl crate::StateMachine for AheadMachine {
    fn apply(&mut self, _: &Entry) -> Value {
        Value::Null
    }

    fn query(&self, _: &Value) -> Value {
        Value::Null
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    fn applied(&self) -> u64 {
        60
    }
}

/// Returns a single node with more than 100 entries and no snapshot. One is due every 40 entries.
fn with_a_snapshot_due() -> Engine<u64> {
    let (mut cluster, _) = TestCluster::with_leader(1, false, 5);
    cluster.request_together(0, (0..100).map(|number| json!(number)));
    cluster.wait_for_answers(SECOND);
    let mut engine = cluster.nodes.remove(0);
    *engine.snapshotter_mut() = Snapshotter::new(40, 0, None, NodeId(8), None);
    engine
}

/// Found by a review: the snapshot failed with a warning, and a member had to wait for the next one.
#[test]
fn no_snapshot_is_requested_while_the_state_machine_is_ahead() {
    let mut engine = with_a_snapshot_due();
    let rsm = ReplicatedState::new(
        "a",
        engine.cluster().raft().me(),
        Some(Box::new(AheadMachine)),
        Vec::new(),
    );
    *engine.applier_mut() = Applier::elsewhere(&rsm);
    let is_requested = [59, 60].map(|it| engine.snapshot_request(Index(it), Time(0)).is_some());
    assert_eq!(is_requested, [false, true]);
}

/// Found by a review: if the second attempt was for a member and failed too, no third one followed.
#[test]
fn a_snapshot_that_was_not_stored_is_still_due_after_a_failed_one_for_a_member() {
    let mut engine = with_a_snapshot_due();
    for is_for_member in [false, true] {
        engine.snapshotter_mut().on_requested(Index(60), Time(0));
        engine.snapshotter_mut().is_for_member = is_for_member;
        engine.snapshot_written(Err(SnapshotFailure::Storage("no space".to_string())));
        engine.flush_compaction(&mut EngineOutput::default(), Time(0));
    }
    assert!(engine.snapshot_request(Index(60), Time(10 * SECOND)).is_some());
}

/// A deadline in the past would keep the thread of the node busy.
#[test]
fn a_snapshot_sets_no_deadline_while_the_state_machine_is_ahead() {
    let (mut cluster, _) = TestCluster::with_leader(1, false, 5);
    cluster.run_for(3 * SECOND);
    let mut engine = cluster.nodes.remove(0);
    let applied = engine.applied();
    engine.snapshotter_mut().on_requested(applied, Time(0));
    engine.snapshot_written(Err(SnapshotFailure::Storage("no space".to_string())));
    engine.flush_compaction(&mut EngineOutput::default(), Time(0));
    assert_eq!(engine.deadline(), Time(2 * SECOND));
    let rsm = ReplicatedState::new(
        "a",
        engine.cluster().raft().me(),
        Some(Box::new(AheadMachine)),
        Vec::new(),
    );
    *engine.applier_mut() = Applier::elsewhere(&rsm);
    assert!(engine.deadline() >= Time(3 * SECOND));
}

/// Found by a review: the small snapshots of a persistent state machine reset the pause, so the
/// complete one filled the disk every two seconds.
#[test]
fn only_a_complete_snapshot_resets_the_pause_before_the_next_one_for_a_member() {
    let members = with_a_snapshot_due().cluster().members().unwrap().clone();
    let created = make((Index(40), Term(1)), (Index(1), &members), &Default::default(), &[]);
    let mut engine = start_alone(PersistedState::empty(NodeId(1)), Persistence::Disk, 10);
    let pauses = [false, false, false, true].map(|is_complete| {
        let no_space = SnapshotFailure::Storage("no space".to_string());
        for result in [Ok(Snapshot { is_complete, ..created.clone() }), Err(no_space)] {
            engine.snapshotter_mut().on_requested(Index(40), Time(0));
            engine.snapshotter_mut().is_for_member = result.is_err();
            engine.snapshot_written(result);
            engine.flush_compaction(&mut EngineOutput::default(), Time(0));
        }
        engine.snapshotter_mut().due_at(true).unwrap().0 / SECOND
    });
    assert_eq!(pauses, [2, 4, 8, 2]);
}

/// Found by a review: after a restart, a slow state machine seemed to be very fast.
#[test]
fn entries_that_the_state_machine_has_already_applied_do_not_count_for_its_speed() {
    let mut engine = with_a_snapshot_due();
    let mut rsm = ReplicatedState::new(
        "a",
        engine.cluster().raft().me(),
        Some(Box::new(AheadMachine)),
        Vec::new(),
    );
    (*engine.applier_mut(), *engine.applying_index_mut()) = (Applier::elsewhere(&rsm), Index(0));
    *engine.snapshotter_mut() = Snapshotter::new(1_000, 0, None, NodeId(8), None);
    let (room, mut output) = (engine.pace().room(), EngineOutput::default());
    engine.flush_job(&mut output, Time(0));
    let mut job = output.job.take().unwrap();
    assert!(job.entries.len() as u64 > engine.pace().job(), "skipped entries take no time");
    let result = perform(&mut rsm, &mut job, |_, _, _| true, || true).unwrap();
    engine.done(ApplyResult { duration_us: 10, outcomes: Vec::new(), ..result }, Time(0));
    assert_eq!(engine.pace().room(), room);
}
