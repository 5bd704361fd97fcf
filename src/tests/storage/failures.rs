//! Tests of disk errors.

use std::io::ErrorKind;

use crate::sim::sim_fs::FileOperation;
use crate::storage::format::Origin;
use crate::tests::size::by_size;

use super::crashes::{PossibleStates, check_recovery, run};
use super::*;

/// Checks that every call returns the first error.
fn assert_stays_failed(wal: &mut Wal<SimFiles>, first: &StorageError) {
    let record = append(1, vec![entry(1, b"more")]);
    for _ in 0..2 {
        let again = [
            wal.sync().unwrap_err(),
            wal.append(std::slice::from_ref(&record)).unwrap_err(),
            wal.append(&[]).unwrap_err(),
            wal.trim(Index(0)).unwrap_err(),
            wal.mark().unwrap_err(),
        ];
        for error in again {
            let text = error.to_string();
            assert!(text.contains(&first.to_string()), "{text} instead of {first}");
        }
    }
}

/// Pitfall failed-sync-retried: after a failed sync, the log is not used again, even if the next
/// sync would succeed.
#[test]
fn nothing_is_synced_after_a_failed_sync() {
    let (files, mut wal) = new_log();
    wal.append(&[vote(2, 9)]).unwrap();
    files.fail_next(FileOperation::Sync, ErrorKind::Other);
    let first = wal.sync().unwrap_err();
    assert!(first.to_string().starts_with("cannot sync disk/log-1: "), "{first}");
    let operations = files.operations();
    assert_stays_failed(&mut wal, &first);
    assert_eq!(files.operations(), operations, "the disk is not accessed again");

    // All records since the last successful sync are lost. Earlier ones are recovered.
    files.crash(&mut |_| 0);
    let (_, recovered) = open(&files).unwrap();
    assert_eq!(recovered.saved.hard, hard(1, 0));
}

/// Pitfall failed-sync-retried: after a failed write, the log is not used again.
#[test]
fn nothing_is_written_after_a_failed_write() {
    let (files, mut wal) = new_log();
    files.fail_next(FileOperation::Write, ErrorKind::Other);
    let first = wal.append(&[vote(2, 9)]).unwrap_err();
    assert!(first.to_string().starts_with("cannot write disk/log-1: "), "{first}");
    assert_stays_failed(&mut wal, &first);
    drop(wal);
    let (mut wal, recovered) = open(&files).unwrap();
    assert_eq!(recovered.saved.hard, hard(1, 0));
    wal.append(&[vote(2, 9)]).unwrap();
    wal.sync().unwrap();
}

/// Pitfalls full-disk and temporary-shortage: a full disk is no failure. The error contains the
/// reason and a remedy. When there is space again, the same records can be written, and a restart
/// recovers all of them.
#[test]
fn a_log_waits_for_space_on_a_full_disk() {
    let (files, mut wal) = new_log();
    files.set_size_limit(Some(2 * SMALL_SEGMENT_BYTES + 600));
    let mut written = 0;
    let next = |written: u64| [append(written + 1, vec![entry(1, &[7; 100])])];
    let error = loop {
        match wal.append(&next(written)).and_then(|()| wal.sync()) {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
    };
    assert!(written > 5, "{written} entries fit");
    let text = error.to_string();
    assert!(text.starts_with("cannot create disk/log-3 (13312 bytes): "), "{text}");
    assert!(text.contains("free some disk space"), "{text}");
    assert!(wal.append(&next(written)).is_err_and(|error| error.is_shortage()));
    drop(wal);
    let (mut wal, _) =
        open(&files).expect("a start needs no space, because it continues a segment");
    assert!(wal.append(&next(written)).is_err_and(|error| error.is_shortage()));
    let full = SimFiles::new();
    full.set_size_limit(Some(600));
    assert!(open(&full).is_err_and(|error| error.to_string().contains("free some disk space")));

    files.set_size_limit(None);
    for _ in 0..20 {
        wal.append(&next(written)).unwrap();
        wal.sync().unwrap();
        written += 1;
    }
    drop(wal);
    files.crash(&mut |_| 0);
    let (_, recovered) = open(&files).unwrap();
    assert_eq!(recovered.saved.log.last_index(), Index(written));
}

/// Pitfall temporary-shortage: trimming frees the space that the log waits for. Trimming needs a
/// little space itself, which becomes free when the older snapshot is removed.
#[test]
fn a_log_that_waits_for_room_can_be_trimmed() {
    let (files, mut wal) = new_log();
    let mut written = 0;
    let mut write = |wal: &mut Wal<SimFiles>| {
        wal.append(&[append(written + 1, vec![entry(1, &[7; 100])])])?;
        wal.sync()?;
        written += 1;
        Ok::<Index, StorageError>(Index(written))
    };
    let mut last = Index(0);
    for _ in 0..30 {
        last = write(&mut wal).unwrap();
    }
    for index in [last.previous(), last] {
        wal.snapshot_writer().save(&snapshot(index, Term(1))).unwrap();
    }
    let listed = files.list().unwrap();
    let length = |name: &str| files.content(name).unwrap().len();
    let used: usize = listed.iter().map(|name| length(name)).sum();
    files.set_size_limit(Some((used + length("node") - 1) as u64));
    while let Ok(written) = write(&mut wal) {
        last = written;
    }
    wal.trim(last).unwrap();
    assert_eq!(write(&mut wal).unwrap(), last.next());
}

/// Pitfall full-disk: copy-on-write file systems need space even to write to a reserved block. No
/// record is lost if this space is missing.
#[test]
fn a_write_can_be_repeated_when_the_disk_was_full() {
    let (files, mut wal) = new_log();
    let records = [vote(2, 9), append(1, vec![entry(2, b"a")])];
    for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
        files.fail_next(FileOperation::Write, kind);
        assert!(wal.append(&records).is_err_and(|error| error.is_shortage()));
    }
    wal.append(&records).unwrap();
    wal.sync().unwrap();
    files.fail_next(FileOperation::Write, ErrorKind::StorageFull);
    wal.mark().unwrap();
    assert!(wal.lacks_mark());

    // The previous batch is not durable, and the error may mean that it is lost.
    wal.append(&[append(2, vec![entry(2, b"b")])]).unwrap();
    files.fail_next(FileOperation::Write, ErrorKind::StorageFull);
    let last = [append(3, vec![entry(2, b"c")])];
    assert!(wal.append(&last).is_err_and(|error| !error.is_shortage()));
    files.crash(&mut |_| 0);
    let (_, recovered) = open(&files).unwrap();
    assert_eq!(recovered.saved.log.last_index(), Index(1));
}

/// Pitfall full-disk: the missing records must not look like the work of another program.
#[test]
fn a_log_can_be_synced_while_a_write_waits_for_space() {
    let (files, mut wal) = new_log();
    for _ in 0..3 {
        files.fail_next(FileOperation::Write, ErrorKind::StorageFull);
        assert!(wal.append(&[vote(2, 9)]).is_err_and(|error| error.is_shortage()));
        wal.sync().unwrap();
    }
}

/// Pitfall full-disk: the disk is full when a new segment gets its first records, which need space
/// in another file. Removing an old snapshot frees this space.
#[test]
fn a_log_can_be_trimmed_before_a_new_segment_is_synced() {
    let (files, mut wal) = new_log();
    let mut last = Index(0);
    while files.content("log-3").is_none() {
        wal.sync().unwrap();
        if last > Index(0) && last < Index(3) {
            wal.snapshot_writer().save(&snapshot(last, Term(1))).unwrap();
        }
        last = last.next();
        wal.append(&[append(last.0, vec![entry(1, &[7; 100])])]).unwrap();
    }
    let length = |name: &str| files.content(name).unwrap().len();
    let used: usize = files.list().unwrap().iter().map(|name| length(name)).sum();
    files.set_size_limit(Some((used + length("node") - 1) as u64));
    assert!(wal.sync().is_err_and(|error| error.is_shortage()));
    wal.trim(Index(2)).unwrap();
    wal.sync().unwrap();
}

/// If a snapshot was saved and a later step failed, the next attempt does not write it again.
#[test]
fn a_repeated_save_does_not_write_the_snapshot_again() {
    let (files, wal) = new_log();
    let (writer, snapshot) = (wal.snapshot_writer(), snapshot(Index(5), Term(1)));
    writer.save_as(Origin::Received, &snapshot).unwrap();
    let operations = files.operations();
    writer.save_as(Origin::Received, &snapshot).unwrap();
    assert_eq!(files.operations(), operations + 1, "only the directory is synced");
}

/// If a snapshot does not fit on the disk, the log can still be used.
#[test]
fn the_log_can_be_used_after_a_snapshot_that_does_not_fit() {
    let (files, mut wal) = new_log();
    wal.append(&[append(1, vec![entry(1, b"a"), entry(1, b"b")])]).unwrap();
    wal.sync().unwrap();
    files.set_size_limit(Some(SMALL_SEGMENT_BYTES + 300));
    let text = wal.snapshot_writer().save(&snapshot(Index(2), Term(1))).unwrap_err().to_string();
    assert!(
        text.starts_with("cannot save disk/snapshot-2-1 (")
            && text.contains("free some disk space"),
        "{text}"
    );
    assert!(recovery::list(&files).unwrap().temporary_files.is_empty(), "its space was freed");
    wal.append(&[append(3, vec![entry(1, b"c")])]).unwrap();
    wal.sync().unwrap();
    files.set_size_limit(None);
    wal.snapshot_writer().save(&snapshot(Index(3), Term(1))).unwrap();
    let (_, recovered) = open(&files).unwrap();
    assert_eq!(loaded(recovered.saved.snapshot).unwrap(), Some(snapshot(Index(3), Term(1))));
}

/// Lets one operation of a run fail, and checks that the log can be recovered. Returns whether the
/// run continued.
fn run_with_error(operation: u64, kind: ErrorKind, crashes: bool) -> bool {
    let files = SimFiles::new();
    files.fail_at(operation, kind);
    let mut possible = PossibleStates::default();
    let has_continued = run(&files, SEED, &mut possible).is_ok();
    let mut rng = Rng::new(operation);
    match crashes {
        true => files.crash(&mut |n| rng.between(0, n - 1)),
        false => files.restart(),
    }
    let when = format!("operation {operation} fails with {kind}");
    check_recovery(&files, &possible, &when, operation);
    has_continued
}

const SEED: u64 = 3;

/// Returns the number of operations of a run without errors.
fn operation_count() -> u64 {
    let files = SimFiles::new();
    run(&files, SEED, &mut PossibleStates::default()).unwrap();
    files.operations()
}

/// Pitfall temporary-shortage: no acknowledged record is lost after a shortage at any operation of
/// a run. The run continues without a restart, unless the shortage may have cost data.
#[test]
fn a_shortage_at_any_operation_loses_nothing() {
    let operations = operation_count();
    let has_continued = |operation: &u64| run_with_error(*operation, ErrorKind::OutOfMemory, true);
    let survived = (0..operations).filter(has_continued).count() as u64;
    assert!(survived > operations / 3, "{survived} of {operations} runs continued");
}

/// Pitfall full-disk: the disk is full at each operation of a run, or another error occurs. The run
/// may continue, because a write is repeated when the disk was full, and because errors are ignored
/// when unused space is freed.
#[test]
fn the_log_recovers_from_an_error_in_any_operation() {
    let step = by_size(5, 1);
    for operation in (0..operation_count()).step_by(step) {
        run_with_error(operation, ErrorKind::StorageFull, false);
        run_with_error(operation, ErrorKind::Other, false);
        run_with_error(operation, ErrorKind::Other, true);
    }
}

fn long_record(index: u64) -> [WriteBatch; 1] {
    [append(index, vec![entry(1, &[7; 600])])]
}

/// Creates a log with ten entries in several segments, and a snapshot at `index`.
fn log_with_snapshot(index: Index) -> (SimFiles, Wal<SimFiles>) {
    let (files, mut wal) = new_log();
    for index in 1..=10 {
        wal.append(&long_record(index)).unwrap();
        wal.sync().unwrap();
    }
    wal.snapshot_writer().save(&snapshot(index, Term(1))).unwrap();
    (files, wal)
}

fn used_bytes(files: &SimFiles) -> u64 {
    files.list().unwrap().iter().map(|name| files.content(name).unwrap().len() as u64).sum()
}

/// The next segment fits on the disk, but the file `node` does not. The unused segment must not
/// keep the space that is needed to remove the old ones.
#[test]
fn an_unused_segment_does_not_prevent_trimming() {
    let (files, mut wal) = log_with_snapshot(Index(10));
    files.set_size_limit(Some(used_bytes(&files) + SMALL_SEGMENT_BYTES + 100));
    // The order of `PendingWork::finish`.
    let attempt = |_| (wal.append(&long_record(11)).is_ok(), wal.trim(Index(10)).is_ok());
    let attempts: Vec<_> = (0..5).map(attempt).collect();
    assert!(attempts.iter().any(|(written, _)| *written), "{attempts:?}");
}

/// The log on disk contains the last entry of the leader's snapshot, but a pending record truncates
/// it. The previous snapshot is needed until the record that installs the new one is durable.
#[test]
fn trimming_ignores_a_snapshot_whose_installation_is_pending() {
    let (files, mut wal) = log_with_snapshot(Index(5));
    let records = [
        WriteBatch { hard: Some(hard(2, 0)), ..append(8, vec![entry(2, &[8; 960])]) },
        WriteBatch { install: Some(snapshot(Index(10), Term(1))), ..vote(3, 0) },
    ];
    // `append` saves the snapshot, and then has no space for the records.
    files.set_size_limit(Some(used_bytes(&files) + 2_000));
    assert!(wal.append(&records).is_err_and(|error| error.is_shortage()));
    wal.trim(Index(5)).unwrap();
    files.set_size_limit(None);
    wal.append(&records).unwrap();
    // The power fails before the sync. Each crash keeps other sectors.
    for seed in 0..200 {
        let (files, mut rng) = (files.copy(), Rng::new(seed));
        files.crash(&mut |n| rng.between(0, n - 1));
        open(&files).map(drop).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// Like `an_unused_segment_does_not_prevent_trimming`, but already the write of the segment's head
/// finds no space, as on a copy-on-write file system.
#[test]
fn a_segment_without_a_head_does_not_prevent_trimming() {
    let (files, mut wal) = log_with_snapshot(Index(10));
    files.set_size_limit(Some(used_bytes(&files) + SMALL_SEGMENT_BYTES + 100));
    let attempt = |_| {
        files.fail_next(FileOperation::Write, ErrorKind::StorageFull);
        let error = wal.append(&long_record(11)).unwrap_err();
        assert!(error.is_shortage() && error.to_string().contains("create"), "{error}");
        wal.trim(Index(10)).is_ok()
    };
    let trims: Vec<_> = (0..5).map(attempt).collect();
    assert!(trims.contains(&true), "{trims:?} {:?}", files.list());
}

#[test]
fn only_a_shortage_is_ignored_when_a_mark_is_written() {
    for (kind, is_ignored) in [(io::ErrorKind::StorageFull, true), (io::ErrorKind::Other, false)] {
        let (files, mut wal) = new_log();
        files.fail_next(FileOperation::Write, kind);
        assert_eq!((wal.mark().is_ok(), wal.sync().is_ok()), (is_ignored, is_ignored));
    }
}

/// Pitfall failed-sync-retried: the file looks complete, because it could not be removed either.
#[test]
fn a_snapshot_is_written_again_after_its_sync_has_failed() {
    let (files, mut wal) = log_with_snapshot(Index(5));
    let newer = snapshot(Index(10), Term(1));
    files.fail_next(FileOperation::Sync, ErrorKind::StorageFull);
    // All operations after the sync fail, too.
    files.crash_at(files.operations() + 3);
    assert!(wal.snapshot_writer().save(&newer).is_err_and(|error| error.is_shortage()));
    files.clear_faults();
    assert_eq!(recovery::list(&files).unwrap().temporary_files.len(), 1);
    wal.snapshot_writer().save(&newer).unwrap();
    wal.trim(Index(10)).unwrap();
    files.crash(&mut |_| 0);
    assert_eq!(loaded(open(&files).unwrap().1.saved.snapshot).unwrap(), Some(newer));
}

/// Pitfall full-disk: the marks replace the file `node` as the evidence for the last records.
#[test]
fn a_start_after_a_clean_stop_needs_no_space() {
    let (files, mut wal) = new_log();
    wal.append(&[vote(2, 9)]).unwrap();
    wal.sync().unwrap();
    files.restart();
    files.set_size_limit(Some(used_bytes(&files)));
    let (wal, recovered) = open(&files).unwrap();
    assert_eq!(recovered.saved.hard, hard(2, 9));
    assert!(wal.lacks_mark());
}

/// Pitfall full-disk: after an unfinished write, a start needs space for a new segment. The node
/// has crashed before it removed its previous snapshot.
#[test]
fn a_start_removes_an_old_snapshot_if_it_needs_the_space() {
    let (files, wal) = log_with_snapshot(Index(5));
    let latest = snapshot(Index(10), Term(1));
    wal.snapshot_writer().save(&latest).unwrap();
    files.restart();
    let segment = format!("log-{}", recovery::list(&files).unwrap().segments.last().unwrap());
    files.damage(&segment, |bytes| bytes[FRAMES_AT as usize + 1_000] = 1);
    let needed = SMALL_SEGMENT_BYTES + files.content("node").unwrap().len() as u64;
    files.set_size_limit(Some(used_bytes(&files) + needed - 1));

    let (_, recovered) = open(&files).expect("there is enough space without the old snapshot");
    let message = "disk/snapshot-5-1: removed: an old snapshot, whose space is needed";
    assert_eq!(recovered.messages.last().unwrap(), message);
    files.crash(&mut |_| 0);
    assert_eq!(open(&files).unwrap().1.saved.snapshot, Some(latest));
}
