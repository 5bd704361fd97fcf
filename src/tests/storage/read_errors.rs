//! Tests of failed reads. They say nothing about the contents of a file, so they must never count
//! as damage, as the end of the log, or as a missing file.

use std::io::ErrorKind;

use crate::raft::snapshot_transfer::SnapshotPart;
use crate::storage::exported::{check_not_replacing, mark_export, replace_export};
use crate::storage::obsolete::read_renamed;
use crate::storage::rename_obsolete_log;
use crate::storage::testing::describe_files;
use crate::types::snapshot::StoredPart;
use crate::types::testing::make;

use super::*;

/// The text of all errors that the simulated disk injects.
const CAUSE: &str = "simulated error";

/// Calls `check` with a copy of the disk for each read that `action` performs, and with the result
/// of `action`. Either only this read fails, or all later ones, too. They work again in `check`.
fn with_each_failed_read<T>(
    files: &SimFiles,
    action: impl Fn(&SimFiles) -> T,
    check: impl Fn(&SimFiles, T, &str),
) {
    let intact = files.copy();
    action(&intact);
    assert!(intact.reads() > files.reads(), "nothing was read");
    for first in files.reads()..intact.reads() {
        // `UnexpectedEof` must not count as a short file, and `OutOfMemory` is a shortage.
        for kind in [ErrorKind::Other, ErrorKind::UnexpectedEof, ErrorKind::OutOfMemory] {
            for numbers in [first..first + 1, first..u64::MAX] {
                let (files, case) = (files.copy(), format!("{kind} in the reads {numbers:?}"));
                files.fail_reads(numbers, kind);
                let result = action(&files);
                files.clear_faults();
                check(&files, result, &case);
            }
        }
    }
}

/// Checks that the error names the path and the cause, and does not report damage.
fn assert_is_clear(error: &StorageError, case: &str) {
    let is_io = matches!(error, StorageError::Io { .. } | StorageError::Shortage { .. });
    let text = error.to_string();
    assert!(is_io && text.contains(" disk") && text.ends_with(CAUSE), "{case}: {text}");
}

fn assert_same_state(saved: &PersistedState, expected: &PersistedState, case: &str) {
    let contents = |saved: &PersistedState| {
        let entries = saved.log.from(saved.log.base_index().next());
        let entries: Vec<_> = entries.map(|(index, entry)| (index, entry.clone())).collect();
        let snapshot = loaded(saved.snapshot.clone()).expect("the disk works");
        (saved.node_id, saved.hard.clone(), entries, snapshot)
    };
    assert_eq!(contents(saved), contents(expected), "{case}");
}

/// Returns a log with several segments and two snapshots. No mark covers its last record.
fn stopped_log() -> SimFiles {
    let (files, mut wal) = two_segments_and_a_snapshot();
    let members = Payload::Internal(InternalEntry::Members(Box::new(members())));
    wal.append(&[append(3, vec![LogEntry { term: Term(1), payload: members }])]).unwrap();
    wal.sync().unwrap();
    wal.snapshot_writer().save(&snapshot(Index(3), Term(1))).unwrap();
    wal.append(&[append(4, vec![entry(1, b"last")])]).unwrap();
    wal.sync().unwrap();
    files.restart();
    files
}

/// Returns the first bytes of a snapshot that a leader sends.
fn first_part(length: usize) -> SnapshotPart {
    let (at, state) = ((Index(50), Term(1)), [7; 3_000]);
    let made = make(at, (Index(1), &members()), &Default::default(), &state);
    let data = made.data.load().expect("it is in memory");
    SnapshotPart { id: made.id, offset: 0, data: data[..length.min(data.len())].to_vec() }
}

/// Like `stopped_log`, with the remains of a crash: a torn write, an unused segment and an
/// interrupted transfer.
fn crashed_log() -> SimFiles {
    let files = stopped_log();
    let (mut wal, _) = open(&files).unwrap();
    wal.take_snapshot_store().store(&first_part(2_000)).unwrap();
    files.damage("log-2", |bytes| bytes[FRAMES_AT as usize + 1_020] = 1);
    files.write_durably("log-3", &[0; 100]);
    files.restart();
    files
}

/// The log reads a recent frame header to detect that another program has overwritten it.
#[test]
fn a_failed_read_does_not_count_as_an_overwritten_segment() {
    let (files, mut wal) = new_log();
    let reads = files.reads();
    files.fail_reads(reads..u64::MAX, ErrorKind::Other);
    wal.append(&[vote(2, 9)]).unwrap();
    wal.sync().expect("the record is durable");
    assert!(files.reads() > reads, "the header was not read");

    files.clear_faults();
    files.damage("log-1", |bytes| bytes[FRAMES_AT as usize..].fill(0));
    let text = wal.sync().expect_err("the next check works").to_string();
    assert!(text.contains("modified while the node was running"), "{text}");
}

/// The start succeeds if it does not need the data. An interrupted transfer then starts over.
#[test]
fn a_failed_read_during_a_start_loses_nothing() {
    for files in [stopped_log(), crashed_log()] {
        let expected = open(&files.copy()).unwrap().1.saved;
        assert_eq!(expected.log.last_index(), Index(4));
        let start = |it: &SimFiles| Wal::open_sized(it.clone(), NAME, NODE_ID, SMALL_SEGMENT_BYTES);
        with_each_failed_read(&files, start, |files, result, case| {
            match result {
                Ok((_, recovered)) => assert_same_state(&recovered.saved, &expected, case),
                Err(error) => assert_is_clear(&error, case),
            }
            files.crash(&mut |_| 0);
            assert_same_state(&open(files).expect(case).1.saved, &expected, case);
        });
    }
}

#[test]
fn a_failed_read_while_a_snapshot_is_installed_loses_nothing() {
    let install = |files: &SimFiles| -> Result<(), String> {
        let (mut wal, _) = open(files).map_err(|error| error.to_string())?;
        let stored = wal.take_snapshot_store().store(&first_part(usize::MAX));
        let stored = stored.map_err(|error| error.to_string())?;
        let StoredPart::Complete(snapshot) = stored else { panic!("{stored:?}") };
        let record = WriteBatch { install: Some(*snapshot), ..WriteBatch::default() };
        let written = wal.append(&[record]).and_then(|()| wal.sync());
        written.and_then(|()| wal.trim(Index(50))).map_err(|error| error.to_string())
    };
    let (before, after) = (stopped_log(), stopped_log());
    install(&after).unwrap();
    let [old, new] = [&before, &after].map(|files| open(&files.copy()).unwrap().1.saved);
    with_each_failed_read(&before, install, |files, result, case| {
        assert!(result.as_ref().err().is_none_or(|text| text.ends_with(CAUSE)), "{result:?}");
        files.crash(&mut |_| 0);
        let saved = open(files).expect(case).1.saved;
        let is_installed = result.is_ok() || saved.log.last_index() == Index(50);
        assert_same_state(&saved, if is_installed { &new } else { &old }, case);
    });
}

/// A node that does not know about its obsolete log could bootstrap a second cluster.
#[test]
fn a_failed_read_does_not_hide_an_obsolete_log() {
    let files = stopped_log();
    rename_obsolete_log(&files).unwrap();
    let read = |files: &SimFiles| read_renamed(files.clone()).map(drop);
    with_each_failed_read(&files, read, |_, result, case| {
        assert_is_clear(&result.expect_err(case), case);
    });
}

/// Returns a log that a node must replace before it uses it.
fn export() -> SimFiles {
    let files = stopped_log();
    open(&files).unwrap().0.trim(Index(0)).unwrap();
    mark_export(&files).unwrap();
    files
}

/// Replaces an export with a log that has only its term, vote and snapshot.
fn replace(files: &SimFiles) -> Result<bool, StorageError> {
    replace_export(files, NAME, |copy, state| {
        let (mut wal, _) = Wal::open_sized(copy, NAME, NodeId(5), SMALL_SEGMENT_BYTES)?;
        let install = Some(snapshot(Index(3), Term(1)));
        wal.append(&[WriteBatch { hard: Some(state.hard), install, ..WriteBatch::default() }])?;
        wal.sync()
    })
}

/// Returns an export whose replacement has started, and whose files look damaged.
fn half_replaced_export() -> SimFiles {
    let interrupt = |operation| {
        let files = export();
        files.crash_at(files.operations() + operation);
        replace(&files).expect_err("the process dies");
        files.restart();
        files
    };
    (0..).map(interrupt).find(|files| read(files).is_err()).expect("there are further operations")
}

#[test]
fn an_export_can_be_replaced_after_a_failed_read() {
    for files in [export(), half_replaced_export()] {
        with_each_failed_read(&files, replace, |files, result, case| {
            if let Err(error) = result {
                assert_is_clear(&error, case);
                replace(files).expect(case);
            }
            let saved = open(files).expect(case).1.saved;
            assert_eq!((saved.node_id, saved.hard), (NodeId(5), hard(1, 0)), "{case}");
        });
    }
}

/// Otherwise, an export of this directory would report its files as damaged.
#[test]
fn a_failed_read_does_not_hide_a_started_replacement() {
    with_each_failed_read(&half_replaced_export(), check_not_replacing, |_, result, case| {
        assert_is_clear(&result.expect_err(case), case);
    });
}

/// The remedy for damage is to give up the directory.
#[test]
fn inspection_does_not_report_a_failed_read_as_damage() {
    let describe = |files: &SimFiles| {
        let mut out = Vec::new();
        let can_start = describe_files(files, &mut out)?;
        io::Result::Ok((can_start, String::from_utf8(out).expect("it is text")))
    };
    for files in [half_replaced_export(), export(), stopped_log()] {
        let (_, intact) = describe(&files).unwrap();
        with_each_failed_read(&files, describe, |_, result, case| match result {
            Ok((can_start, text)) => {
                let is_expected = |line: &str| {
                    line.ends_with(CAUSE) || line == "can start: no" || intact.contains(line)
                };
                assert!(text.lines().all(is_expected), "{case}:\n{text}");
                assert!(text.contains(CAUSE) || can_start && text == intact, "{case}:\n{text}");
            }
            Err(error) => assert_eq!(error.to_string(), CAUSE, "{case}"),
        });
    }
}

#[test]
fn a_failed_or_changed_read_of_old_entries_is_an_error() {
    let (files, mut wal) = two_segments_and_a_snapshot();
    assert_eq!(wal.read(Index(1)).unwrap(), [entry(1, &[7; 600])]);
    files.write_at(&files.open("log-1").unwrap(), FRAMES_AT + 300, &[8]).unwrap();
    let error = wal.read(Index(1)).unwrap_err().to_string();
    assert!(error.contains("log-1") && error.contains("not as it was written"), "{error}");

    let (files, mut wal) = two_segments_and_a_snapshot();
    files.make_unreadable(|_| false);
    assert!(wal.read(Index(2)).unwrap_err().to_string().contains(CAUSE));
}
