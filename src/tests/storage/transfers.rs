//! Tests of snapshots that a leader sends in parts.

use crate::raft::snapshot_transfer::SnapshotPart;
use crate::sim::sim_fs::FileOperation;
use crate::storage::file_names;
use crate::storage::format::FRAMES_AT;
use crate::types::encoding::snapshot::SnapshotSink;
use crate::types::snapshot::{SnapshotMeta, StoredPart};
use crate::types::testing::make;

use super::*;

const AT: (Index, Term) = (Index(50), Term(2));

/// Returns a snapshot of slightly more than 10,000 bytes.
fn large_snapshot() -> (SnapshotMeta, Bytes) {
    let state: Vec<u8> = (0..10_000u32).map(|at| (at % 249) as u8).collect();
    let made = make(AT, (Index(1), &members()), &Default::default(), &state);
    (made.id, made.data.load().expect("it is in memory"))
}

fn part(id: SnapshotMeta, data: &Bytes, range: std::ops::Range<usize>) -> SnapshotPart {
    SnapshotPart { id, offset: range.start as u64, data: data[range].to_vec() }
}

/// Creates a log, receives the first bytes of the snapshot, and restarts.
fn interrupted_after(received: usize) -> SimFiles {
    let files = SimFiles::new();
    let (id, data) = large_snapshot();
    let mut store = open(&files).expect("a new log").0.take_snapshot_store();
    let stored = store.store(&part(id, &data, 0..received)).expect("there is no error");
    assert!(matches!(stored, StoredPart::Incomplete));
    assert_eq!(store.incoming(), Some((id, received as u64)));
    files.restart();
    files
}

/// Receives the snapshot from byte `from` on, installs it, and checks that a restart recovers it.
fn complete(files: &SimFiles, wal: &mut Wal<SimFiles>, from: u64) {
    let (id, data) = large_snapshot();
    let stored = wal.take_snapshot_store().store(&part(id, &data, from as usize..data.len()));
    let Ok(StoredPart::Complete(snapshot)) = stored else { panic!("{stored:?}") };
    let installed = WriteBatch { install: Some(*snapshot), ..vote(2, 0) };
    let operations = files.operations();
    wal.append(&[installed]).expect("there is no error");
    wal.sync().expect("there is no error");
    assert!(files.operations() - operations < 10, "the snapshot was written again");
    files.restart();
    let recovered = open(files).expect("the log is valid").1;
    let snapshot = recovered.saved.snapshot.expect("it was installed");
    assert_eq!((snapshot.id, snapshot.data.load().unwrap()), (id, data));
}

#[test]
fn a_transfer_continues_after_a_restart() {
    let block = SMALL_SEGMENT_BYTES / 16;
    for received in [900, 5_000, 10_000] {
        let files = interrupted_after(received);
        let (mut wal, recovered) = open(&files).expect("the log is valid");
        assert!(recovered.messages.is_empty(), "{:?}", recovered.messages);
        let store = wal.take_snapshot_store();
        let (id, stored) = store.incoming().expect("a part is stored");
        assert_eq!((id, stored), (large_snapshot().0, received as u64 / block * block));
        drop(store);
        files.restart();
        complete(&files, &mut open(&files).expect("the log is valid").0, stored);
    }
}

/// A node can stop after it has written a snapshot and before it saves or installs it, or before
/// the first block of a transfer is complete.
#[test]
fn snapshots_that_a_clean_stop_leaves_cause_no_warning() {
    let (id, data) = large_snapshot();
    for received in [100, data.len()] {
        let (files, mut wal) = new_log();
        let mut file = wal.snapshot_writer().create(AT).expect("there is no error");
        file.append(&data).and_then(|()| file.finish(id)).expect("there is no error");
        wal.take_snapshot_store().store(&part(id, &data, 0..received)).expect("there is no error");
        drop(wal);
        let temporary_files = || recovery::list(&files).expect("there is no error").temporary_files;
        assert_eq!(temporary_files().len(), 2);
        let (_, recovered) = open(&files).expect("the log is valid");
        assert!(recovered.messages.is_empty(), "{:?}", recovered.messages);
        assert!(temporary_files().is_empty());
    }
}

/// A crash may keep any subset of the blocks that were not synced.
#[test]
fn damaged_blocks_are_received_again() {
    let block = SMALL_SEGMENT_BYTES / 16;
    let name = file_names::temporary_received(&file_names::snapshot(AT.0, AT.1));
    let files = interrupted_after(9_000);
    files.damage(&name, |bytes| bytes[3_000] ^= 1);
    let (mut wal, _) = open(&files).expect("the log is valid");
    let stored = (3_000 - SNAPSHOT_HEAD_BYTES as u64) / block * block;
    assert_eq!(wal.take_snapshot_store().incoming().expect("a part is stored").1, stored);
    // Without a valid block, the file is removed.
    files.damage(&name, |bytes| bytes[100] ^= 1);
    files.restart();
    let (mut wal, recovered) = open(&files).expect("the log is valid");
    assert_eq!(recovered.temporary_files, [files.describe(&name)]);
    assert!(wal.take_snapshot_store().incoming().is_none() && files.content(&name).is_none());
    complete(&files, &mut wal, 0);
}

#[test]
fn failed_transfers_start_over_and_leave_no_file() {
    let files = SimFiles::new();
    let (id, data) = large_snapshot();
    let mut store = open(&files).expect("a new log").0.take_snapshot_store();
    let file_count = || files.list().expect("there is no error").len();
    let count_before = file_count();
    // A full disk is reported for the first part.
    files.set_size_limit(Some(10_000));
    assert!(store.store(&part(id, &data, 0..100)).is_err());
    files.set_size_limit(None);
    assert!(store.store(&part(id, &data, 100..200)).is_err(), "the first part is missing");
    assert_eq!(file_count(), count_before);
    // The leader has replaced its snapshot with a newer one.
    store.store(&part(id, &data, 0..5_000)).expect("there is no error");
    let wrong = SnapshotMeta { index: Index(51), checksum: 7, ..id };
    store.store(&part(wrong, &data, 0..5_000)).expect("there is no error");
    assert_eq!(file_count(), count_before + 1);
    let stored = store.store(&part(wrong, &data, 5_000..data.len()));
    assert!(matches!(stored, Ok(StoredPart::Invalid("checksum"))), "{stored:?}");
    assert_eq!(file_count(), count_before);
    // The checksum is correct, but the snapshot ends at another entry.
    let stored = store.store(&part(SnapshotMeta { index: Index(51), ..id }, &data, 0..data.len()));
    assert!(matches!(stored, Ok(StoredPart::Invalid(_))), "{stored:?}");
    assert_eq!(file_count(), count_before);
    store.store(&part(id, &data, 0..5_000)).expect("there is no error");
    files.fail_next(FileOperation::Write, io::ErrorKind::StorageFull);
    assert!(store.store(&part(id, &data, 5_000..9_000)).is_err());
    assert_eq!(file_count(), count_before);
}

#[test]
fn a_transfer_continues_after_a_loss_of_power() {
    let files = interrupted_after(10_000);
    files.crash(&mut |_| 0);
    assert!(open(&files).unwrap().0.take_snapshot_store().incoming().is_some());
}

/// The node has saved its own snapshot, or restarts with a log that contains or covers the entry.
#[test]
fn a_transfer_that_is_not_needed_any_more_is_removed() {
    let entries = WriteBatch { hard: Some(hard(2, 0)), ..append(1, vec![entry(2, b"x"); 50]) };
    let later = WriteBatch { install: Some(snapshot(Index(60), AT.1)), ..vote(2, 0) };
    for (record, saves) in [(entries.clone(), true), (entries, false), (later, false)] {
        let files = interrupted_after(5_000);
        let (mut wal, _) = open(&files).unwrap();
        wal.append(&[record]).and_then(|()| wal.sync()).unwrap();
        if saves {
            wal.take_snapshot_store().save(&snapshot(AT.0, AT.1)).unwrap();
        } else {
            files.restart();
            open(&files).unwrap();
        }
        assert!(recovery::list(&files).unwrap().temporary_files.is_empty());
    }
}

/// The file comes from a copy of the directory, and ends with the same entry.
#[test]
fn another_snapshot_than_the_installed_one_is_rejected() {
    let (files, mut wal) = empty_log();
    complete(&files, &mut wal, 0);
    let (copy, mut wal) = empty_log();
    wal.append(&[WriteBatch { install: Some(snapshot(AT.0, AT.1)), ..vote(2, 0) }]).unwrap();
    let name = file_names::snapshot(AT.0, AT.1);
    files.write_durably(&name, &copy.content(&name).unwrap());
    let text = read(&files).unwrap_err().to_string();
    assert!(text.contains("not the snapshot that was installed"), "{text}");
}

/// A snapshot of another leader ends with the same entry, and is installed from memory. The late
/// removal of the first one must not remove the file of the second one.
#[test]
fn discarded_transfer_does_not_affect_the_installation_of_another_snapshot() {
    let (files, mut wal) = empty_log();
    let mut store = wal.take_snapshot_store();
    let (id, data) = large_snapshot();
    store.store(&part(id, &data, 0..5_000)).expect("there is no error");

    let install = [WriteBatch { install: Some(snapshot(AT.0, AT.1)), ..vote(2, 0) }];
    files.fail_next(FileOperation::Rename, io::ErrorKind::StorageFull);
    assert!(wal.append(&install).is_err_and(|error| error.is_shortage()));
    store.discard(id);
    let temporary_files = recovery::list(&files).expect("there is no error").temporary_files;
    assert_eq!(temporary_files, ["snapshot-50-2.new"]);
    store.store(&part(id, &data, 0..5_000)).expect("there is no error");
    wal.append(&install).expect("the shortage is over");
    wal.sync().expect("there is no error");
    files.restart();
    let recovered = open(&files).expect("the log is valid").1;
    assert_eq!(recovered.saved.snapshot, Some(snapshot(AT.0, AT.1)));
}

/// The node creates its snapshot again if it cannot read it. Without new entries, both are equal.
#[test]
fn an_equal_snapshot_replaces_a_damaged_file() {
    let (files, wal) = empty_log();
    let (writer, (id, data)) = (wal.snapshot_writer(), large_snapshot());
    let save = || {
        let mut file = writer.create(AT).expect("there is no error");
        file.append(&data).expect("there is no error");
        let written = file.finish(id).expect("there is no error");
        let opened = encoding::snapshot::open(id, written, id.checksum).expect("there is no error");
        writer.save(&opened.expect("it is valid")).expect("there is no error");
    };
    save();
    let name = file_names::snapshot(AT.0, AT.1);
    let intact = files.content(&name);
    files.damage(&name, |bytes| bytes[3_000] ^= 1);
    save();
    assert!(files.content(&name) == intact);
}

/// Like `an_equal_snapshot_replaces_a_damaged_file`, for a node without a state machine, which
/// creates its snapshots in memory.
#[test]
fn an_equal_snapshot_in_memory_replaces_a_damaged_file() {
    let (files, mut wal) = new_log();
    wal.append(&[append(1, vec![entry(1, b"a")])]).unwrap();
    wal.sync().unwrap();
    let snapshot = snapshot(Index(1), Term(1));
    wal.snapshot_writer().save(&snapshot).unwrap();
    files.damage(&file_names::snapshot(Index(1), Term(1)), |bytes| bytes[100] ^= 1);
    wal.snapshot_writer().save(&snapshot).unwrap();
    files.restart();
    open(&files).map(drop).unwrap_or_else(|error| panic!("{error}"));
}

/// The node has replaced a damaged snapshot, and stops before it removes the file.
#[test]
fn a_damaged_snapshot_does_not_matter_if_there_is_a_newer_one() {
    let (files, mut wal) = new_log();
    let entries = vec![entry(1, b"first"), entry(1, b"second")];
    wal.append(&[WriteBatch { from: Some(Index(1)), entries, ..WriteBatch::default() }]).unwrap();
    wal.sync().unwrap();
    for index in [1, 2] {
        wal.snapshot_writer().save(&snapshot(Index(index), Term(1))).unwrap();
    }
    files.damage(&file_names::snapshot(Index(1), Term(1)), |bytes| bytes[100] ^= 1);
    files.restart();
    let recovered = open(&files).expect("the newest snapshot is intact").1;
    assert_eq!(recovered.saved.snapshot, Some(snapshot(Index(2), Term(1))));
}

/// Pitfall failed-sync-retried: the blocks are valid in the page cache, but not on the disk.
#[test]
fn a_resumed_transfer_does_not_rely_on_a_failed_sync() {
    let (files, mut wal) = new_log();
    let ((id, data), mut store) = (large_snapshot(), wal.take_snapshot_store());
    store.store(&part(id, &data, 0..900)).expect("there is no error");
    files.fail_next(FileOperation::Sync, io::ErrorKind::Other);
    // The process dies after three more blocks, their checksums and the sync.
    files.crash_at(files.operations() + 6);
    assert!(store.store(&part(id, &data, 900..5_000)).is_err());
    files.restart();
    complete(&files, &mut open(&files).expect("the log is valid").0, 4 * SMALL_SEGMENT_BYTES / 16);
    files.crash(&mut |_| 0);
    open(&files).expect("the snapshot is durable");
}

/// Pitfall full-disk: after an unfinished write, a start needs space for a new segment.
#[test]
fn a_start_gives_up_a_transfer_if_it_needs_the_space() {
    let files = interrupted_after(5_000);
    files.damage("log-1", |bytes| bytes[FRAMES_AT as usize] = 1);
    files.set_size_limit(Some(2 * SMALL_SEGMENT_BYTES + 1_000));
    let (mut wal, recovered) = open(&files).expect("there is enough space");
    assert_eq!(wal.take_snapshot_store().incoming(), None);
    assert_eq!((recovered.temporary_files.len(), recovered.messages.len()), (1, 1));
}
