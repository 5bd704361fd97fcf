//! Tests damage at each position of the files after everything was synced: the result is exactly
//! the acknowledged state, or an error. Also tests unfinished writes, and the evidence that records
//! were synced.

use crate::storage::format::{Checkpoint, Manifest, Salt, decode_mark, mark_positions};
use crate::storage::record::{EntriesChange, WalRecord};
use crate::storage::replay::ReplayedState;
use crate::storage::segment::written_len;
use crate::tests::size::by_size;

use super::*;

/// Longer than in the other tests, so that the newest segment contains many records, too.
const SEGMENT_BYTES: u64 = FRAMES_AT + 6 * 1024 + BLOCK_BYTES;

/// Returns a log of 300 records with snapshots, and its expected state.
fn log_of_300() -> (SimFiles, DiskImage) {
    let files = SimFiles::new();
    let opened = Wal::open_sized(files.clone(), NAME, NODE_ID, SEGMENT_BYTES);
    let (mut wal, _) = opened.unwrap();
    let mut generator = RecordGenerator::new(12, 12);
    generator.max_entries = 2;
    for number in 1..=300 {
        // The log does not end with a snapshot.
        generator.install_percent = if number < 50 { 4 } else { 0 };
        wal.append(&[generator.next()]).unwrap();
        if generator.with_probability(60) || number == 300 {
            wal.sync().unwrap();
            wal.mark().unwrap();
        }
        if number % 10 == 0 {
            generator.commit();
        }
        if number % 150 == 75 {
            wal.sync().unwrap();
            let snapshot = generator.take_snapshot().expect("something is committed");
            wal.snapshot_writer().save(&snapshot).unwrap();
        }
    }
    (files, generator.model)
}

/// Calls `action` for each position. Uses one thread per processor, each with its own copy of the
/// files.
fn for_each_position(
    files: &SimFiles,
    positions: &[usize],
    action: impl Fn(&SimFiles, usize) + Sync,
) {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for part in positions.chunks(positions.len().div_ceil(threads).max(1)) {
            let (files, action) = (files.copy(), &action);
            scope.spawn(move || part.iter().for_each(|position| action(&files, *position)));
        }
    });
}

/// Checks that damaged files cause an error, or contain the acknowledged state.
pub(super) fn assert_detected(files: &SimFiles, model: &DiskImage, what: impl Fn() -> String) {
    let difference = match read(files) {
        Err(StorageError::Io { doing, source }) => Some(format!("cannot {doing}: {source}")),
        Err(_) => None,
        Ok(None) => Some("there is no log".to_string()),
        Ok(Some(saved)) => difference(model, &saved),
    };
    assert_eq!(difference, None, "{}", what());
}

fn file_names(files: &SimFiles) -> Vec<String> {
    let listing = recovery::list(files).unwrap();
    let segments = listing.segments.iter().map(|number| format!("log-{number}"));
    segments.chain(listing.snapshots.clone()).chain(["node".to_string()]).collect()
}

/// Returns the positions to test: all that were written to, and about 1 % of the others. In a small
/// test, only every 31st of them.
fn tested_positions(bytes: &[u8]) -> Vec<usize> {
    let step = by_size(31, 1);
    positions(bytes).into_iter().step_by(step).collect()
}

/// Returns all positions that were written to, and about 1 % of the others.
fn positions(bytes: &[u8]) -> Vec<usize> {
    let block =
        |position: usize| &bytes[position / 64 * 64..bytes.len().min(position / 64 * 64 + 64)];
    let written = |position: usize| block(position).iter().any(|byte| *byte != 0);
    (0..bytes.len()).filter(|position| written(*position) || position % 101 == 0).collect()
}

#[test]
fn the_example_log_has_segments_snapshots_and_entries() {
    let (files, model) = log_of_300();
    let listing = recovery::list(&files).unwrap();
    assert!(listing.segments.len() >= 2, "{:?}", listing.segments);
    assert!(!listing.snapshots.is_empty());
    let positions: usize =
        file_names(&files).iter().map(|name| positions(&files.content(name).unwrap()).len()).sum();
    assert!((12_000..30_000).contains(&positions), "{positions} bytes");
    assert!(model.entries.len() > 50, "{} entries", model.entries.len());
    assert_detected(&files, &model, || "undamaged".to_string());
}

/// Replaces the byte at each position with each of its `values`, one at a time.
fn damage_each_byte(positions: fn(&[u8]) -> Vec<usize>, values: impl Fn(u8) -> Vec<u8> + Sync) {
    let (files, model) = log_of_300();
    for name in file_names(&files) {
        let content = files.content(&name).unwrap();
        for_each_position(&files, &positions(&content), |files, position| {
            for other in values(content[position]) {
                files.damage(&name, |bytes| bytes[position] = other);
                assert_detected(files, &model, || format!("byte {position} of {name} is {other}"));
            }
            files.damage(&name, |bytes| bytes[position] = content[position]);
        });
    }
}

/// Pitfall silent-log-damage: each bit that was written to a small log is flipped, one at a time.
#[test]
#[ignore = "long test"]
fn every_flipped_bit_is_harmless_or_reported() {
    damage_each_byte(positions, |byte| (0..8).map(|bit| byte ^ (1 << bit)).collect());
}

/// Pitfall silent-log-damage: each byte that was written is replaced with 0 and with 255.
#[test]
fn every_lost_byte_is_harmless_or_reported() {
    damage_each_byte(tested_positions, |_| vec![0, 0xff]);
}

/// Pitfall silent-log-damage: each file is truncated at every length. It may also be padded with
/// zeros afterwards, as a repair may do.
#[test]
#[ignore = "long test"]
fn every_truncation_is_harmless_or_reported() {
    let (files, model) = log_of_300();
    for name in file_names(&files) {
        let content = files.content(&name).unwrap();
        for_each_position(&files, &positions(&content), |files, len| {
            files.damage(&name, |bytes| bytes.truncate(len));
            assert_detected(files, &model, || format!("{name} truncated to {len} bytes"));
            files.damage(&name, |bytes| bytes.resize(content.len(), 0));
            assert_detected(files, &model, || format!("{name} is zero from {len} on"));
            files.damage(&name, |bytes| bytes.clone_from(&content));
        });
    }
}

/// Ranges of 16 to 4096 bytes are lost, as on a failing disk.
#[test]
fn every_lost_range_is_harmless_or_reported() {
    let (files, model) = log_of_300();
    for name in file_names(&files) {
        let content = files.content(&name).unwrap();
        let end = written_len(&content);
        for len in by_size(vec![512, 4096], vec![16, 512, 4096]) {
            let starts: Vec<usize> = (0..end).step_by(len).collect();
            for_each_position(&files, &starts, |files, start| {
                for lost in [0, 0xff] {
                    let end = content.len().min(start + len);
                    files.damage(&name, |bytes| bytes[start..end].fill(lost));
                    assert_detected(files, &model, || format!("{name} lost {start} to {end}"));
                }
                files.damage(&name, |bytes| bytes.clone_from(&content));
            });
        }
    }
}

#[test]
fn every_lost_file_is_harmless_or_reported() {
    let (files, model) = log_of_300();
    for name in file_names(&files) {
        let content = files.content(&name).unwrap();
        files.remove_durably(&name);
        assert_detected(&files, &model, || format!("{name} is lost"));
        if !name.starts_with("snapshot") {
            let text = read(&files).err().map(|error| error.to_string());
            assert!(text.is_some_and(|text| text.contains("missing")), "{name}");
        }
        files.write_durably(&name, &content);
    }
    assert_detected(&files, &model, || "all files back".to_string());
}

/// Length of the frame of a record that only changes the vote.
const VOTE_BYTES: usize = 56;

/// The error contains the file, the position, the problem and a remedy.
#[test]
fn the_error_for_damage_contains_position_and_remedy() {
    let (files, mut wal) = empty_log();
    for index in 0..3 {
        wal.append(&[vote(index + 1, 0)]).unwrap();
        wal.sync().unwrap();
    }
    wal.mark().unwrap();
    let second = FRAMES_AT as usize + VOTE_BYTES;
    files.damage("log-1", |bytes| bytes[second + 40] ^= 1);
    let error = read(&files).unwrap_err();
    let StorageError::Damaged { file, offset, problem, remedy } = &error else {
        panic!("{error}");
    };
    assert_eq!((file.as_str(), *offset), ("disk/log-1", second as u64));
    let third = second + VOTE_BYTES;
    assert!(problem.contains(&format!("all bytes up to {third} were durable")), "{problem}");
    assert!(remedy.contains("restore the file") && remedy.contains("directory disk"), "{remedy}");
    let text = error.to_string();
    assert!(text.starts_with(&format!("disk/log-1, byte {second}: ")), "{text}");
}

/// Finished segments were synced, so they cannot contain an unfinished write.
#[test]
fn damage_in_a_finished_segment_is_not_mistaken_for_an_unfinished_write() {
    let (files, mut wal) = empty_log();
    for term in 1..=30 {
        wal.append(&[vote(term, 0)]).unwrap();
    }
    wal.sync().unwrap();
    assert_eq!(recovery::list(&files).unwrap().segments, [1, 2]);
    let end = FRAMES_AT as usize + 1024 / VOTE_BYTES * VOTE_BYTES;
    let last = end - VOTE_BYTES;
    files.damage("log-1", |bytes| bytes[last..].fill(0));
    let text = read(&files).unwrap_err().to_string();
    let start = format!("disk/log-1, byte {last}: a record is not as it was written");
    assert!(text.starts_with(&start), "{text}");
    files.damage("log-1", |bytes| bytes.truncate(last));
    let text = read(&files).unwrap_err().to_string();
    let expected = format!("the segment has {end} bytes");
    assert!(text.starts_with("disk/log-1, byte ") && text.contains(&expected), "{text}");
}

/// An unfinished write is removed and reported. Earlier records are kept.
#[test]
fn an_unfinished_write_is_removed_and_reported() {
    let (files, mut wal) = new_log();
    let torn = FRAMES_AT as usize + VOTE_BYTES;
    wal.append(&[vote(2, 0), vote(3, 0)]).unwrap();
    files.damage("log-1", |bytes| bytes[torn + 3] ^= 1);
    let (mut wal, recovered) = open(&files).unwrap();
    assert_eq!(recovered.saved.hard, hard(1, 0));
    let [note] = &recovered.messages[..] else { panic!("{:?}", recovered.messages) };
    let position = format!(" at byte {torn}");
    assert!(note.contains("disk/log-1: removed ") && note.contains(&position), "{note}");
    wal.append(&[vote(4, 0)]).unwrap();
    wal.sync().unwrap();

    let (_, recovered) = open(&files).unwrap();
    assert_eq!(recovered.saved.hard, hard(4, 0));
    assert!(recovered.messages.is_empty(), "reported again: {:?}", recovered.messages);
}

/// New records never overwrite the remains of a crash, even if no record was complete. Otherwise,
/// old records after them could seem to belong to the log.
#[test]
fn an_unfinished_write_is_never_recovered_later() {
    let (files, mut wal) = empty_log();
    wal.append(&[vote(1, 0), vote(9, 9)]).unwrap();
    files.damage("log-1", |bytes| bytes[FRAMES_AT as usize] = 0);
    let (mut wal, recovered) = open(&files).unwrap();
    assert_eq!((recovered.saved.hard, recovered.messages.len()), (HardState::default(), 1));
    wal.append(&[vote(2, 0)]).unwrap();
    wal.sync().unwrap();
    assert_eq!(read(&files).unwrap().unwrap().hard, hard(2, 0));
}

/// The remains of a write must stay unused, and a removed segment may return after a loss of power.
#[test]
fn a_start_that_finds_the_remains_of_a_crash_continues_in_a_new_segment() {
    for is_segment in [true, false] {
        let (files, _) = new_log();
        match is_segment {
            true => files.write_durably("log-2", b""),
            false => files.damage("log-1", |bytes| bytes[FRAMES_AT as usize + 500] = 1),
        }
        open(&files).unwrap();
        assert_eq!(recovery::list(&files).unwrap().segments, [1, 2]);
    }
}

/// Without a mark, each frame proves that the earlier ones were durable. For the last batch there
/// is no such evidence.
#[test]
fn without_a_mark_each_frame_protects_the_earlier_ones() {
    let (files, mut wal) = empty_log();
    for term in 1..=6 {
        wal.append(&[vote(term, 0)]).unwrap();
        wal.sync().unwrap();
    }
    assert!(wal.lacks_mark());
    assert_eq!(read(&files).unwrap().unwrap().hard, hard(6, 0));
    let last = FRAMES_AT as usize + 5 * VOTE_BYTES;
    for position in FRAMES_AT as usize..last + VOTE_BYTES {
        files.damage("log-1", |bytes| bytes[position] ^= 4);
        match read(&files) {
            Err(StorageError::Damaged { .. }) => assert!(position < last, "byte {position}"),
            Err(error) => panic!("byte {position}: {error}"),
            Ok(saved) => {
                assert!(position >= last, "the damage at byte {position} was not reported");
                assert_eq!(saved.unwrap().hard, hard(5, 0));
            }
        }
        files.damage("log-1", |bytes| bytes[position] ^= 4);
    }
}

/// Marks are written only when `mark` is called, and only once for the same records. This way a
/// batch needs only one write.
#[test]
fn marks_are_written_once_and_only_on_request() {
    let (files, mut wal) = empty_log();
    assert!(!wal.lacks_mark(), "there are no records");
    let before = files.operations();
    for term in 1..=3 {
        wal.append(&[vote(term, 0)]).unwrap();
        wal.sync().unwrap();
        assert!(wal.lacks_mark());
    }
    // The first sync of a segment also replaces the file `node`: create, write, sync, rename, and a
    // sync of the directory.
    assert_eq!(files.operations() - before, 6 + 5, "a write and a sync each");
    let mark = |files: &SimFiles| {
        let content = files.content("log-1").unwrap();
        mark_positions(SMALL_SEGMENT_BYTES).map(|position| {
            decode_mark(&content, &Salt::new(NODE_ID, 1), position).map(|at| at as usize)
        })
    };
    assert_eq!(mark(&files), [None; 2]);
    for _ in 0..2 {
        wal.mark().unwrap();
        assert!(!wal.lacks_mark());
        assert_eq!(mark(&files), [Some(FRAMES_AT as usize + 3 * VOTE_BYTES); 2]);
        assert_eq!(files.operations() - before, 6 + 5 + 2);
    }
    wal.append(&[vote(4, 0)]).unwrap();
    assert!(!wal.lacks_mark(), "records that are not durable are not marked");
    assert_eq!(read(&files).unwrap().unwrap().hard, hard(4, 0));
}

/// Writes wait for a trim, so it does not spend a sync on marks.
#[test]
fn a_trim_leaves_the_marks_to_the_next_sync() {
    let (files, mut wal) = two_segments_and_a_snapshot();
    wal.mark().unwrap();
    let before = wal.sync_counter().get();
    wal.trim(Index(2)).unwrap();
    assert!(files.content("log-1").is_none());
    assert_eq!(wal.sync_counter().get() - before, 3, "the directory, and two for the file `node`");
    assert!(wal.has_unsynced());
}

/// The older files may be all that is left to repair the log.
#[test]
fn a_trim_removes_nothing_if_the_active_segment_was_overwritten() {
    let (files, mut wal) = two_segments_and_a_snapshot();
    files.damage("log-2", |bytes| bytes.fill(0));
    let text = wal.trim(Index(2)).unwrap_err().to_string();
    assert!(text.contains("log-2: it was deleted, moved, replaced or modified"), "{text}");
    assert!(files.content("log-1").is_some());
}

/// The checksums are valid. The node could not create a snapshot with this membership.
#[test]
fn a_membership_that_names_a_later_change_is_damage() {
    let (files, mut wal) = empty_log();
    let mut members = members();
    members.history.forgotten = Index(2);
    let payload = Payload::Internal(InternalEntry::Members(Box::new(members)));
    wal.append(&[vote(1, 2), append(1, vec![LogEntry { term: Term(1), payload }])]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    let error = Wal::open_sized(files, NAME, NODE_ID, SEGMENT_BYTES).err().expect("an error");
    assert!(error.to_string().contains("entry 1 names a later change"), "{error}");
}

/// The node acknowledges recovered records. So their loss must be detected, even without a mark.
#[test]
fn a_start_protects_the_last_recovered_record() {
    let (files, mut wal) = new_log();
    wal.append(&[vote(2, 0)]).unwrap();
    files.restart();
    assert_eq!(open(&files).unwrap().1.saved.hard, hard(2, 0));
    files.damage("log-1", |bytes| bytes[FRAMES_AT as usize + VOTE_BYTES] ^= 1);
    assert!(matches!(read(&files), Err(StorageError::Damaged { .. })));
}

/// A write has gone to the wrong position, and a mark is damaged. Neither counts as valid.
#[test]
fn checksums_reject_a_moved_record_and_a_damaged_mark() {
    let (files, mut wal) = new_log();
    wal.append(&[vote(1, 2)]).unwrap();
    wal.sync().unwrap();
    wal.mark().unwrap();
    let first = FRAMES_AT as usize;
    files.damage("log-1", |bytes| {
        bytes.copy_within(first..first + VOTE_BYTES, first + 2 * VOTE_BYTES);
        bytes[BLOCK_BYTES as usize + 10] ^= 1;
    });
    assert_eq!(read(&files).unwrap().unwrap().hard, hard(1, 2));
}

/// The current term is 3, and the log ends with entry 5 of term 2.
#[test]
fn impossible_records_are_damage() {
    let none = WalRecord { hard: None, install: None, change: None };
    let change = |prev_index, prev_term, term| {
        let (prev_index, prev_term) = (Index(prev_index), Term(prev_term));
        let entries = vec![entry(term, b"x")];
        WalRecord { change: Some(EntriesChange { prev_index, prev_term, entries }), ..none.clone() }
    };
    for (record, problem) in [
        (WalRecord { hard: Some(hard(2, 0)), ..none.clone() }, "the term decreases"),
        (WalRecord { install: Some(snapshot(Index(9), Term(4)).id), ..none.clone() }, "has term 4"),
        (change(5, 1, 3), "which has term 2"),
        (change(6, 2, 3), "which is missing"),
        (change(5, 2, 1), "the previous one has term 2"),
        (change(5, 2, 4), "the current term is 3"),
    ] {
        let checkpoint = Checkpoint { hard: hard(3, 0), last_index: Index(5), last_term: Term(2) };
        let text = ReplayedState::new(&checkpoint).apply(record).expect_err(problem);
        assert!(text.contains(problem), "{text}");
    }
}

/// The checksum is valid. Without any segment, the node would start with an empty log.
#[test]
fn impossible_values_in_the_file_node_are_damage() {
    let valid = node_file::read(&new_log().0, None).unwrap();
    for (node_id, first_segment) in [(NodeId(0), 1), (NODE_ID, 0), (NODE_ID, 3)] {
        let manifest = Manifest { node_id, first_segment, ..valid.clone() };
        assert!(Manifest::decode(&manifest.encode()).is_err(), "{node_id}, {first_segment}");
    }
}
