//! Tests that written records are recovered.

use proptest::prelude::*;

use super::*;
use crate::tests::size::by_size;

/// Writes the records one by one and syncs each of them.
fn write(wal: &mut Wal<SimFiles>, records: &[WriteBatch]) -> DiskImage {
    let mut model = DiskImage::default();
    for record in records {
        wal.append(std::slice::from_ref(record)).expect("the disk works");
        wal.sync().expect("the disk works");
        model.write(record);
    }
    model
}

fn assert_same(files: &SimFiles, model: &DiskImage) -> Recovered {
    let (_, recovered) = open(files).expect("the log is valid");
    assert_eq!(difference(model, &recovered.saved), None);
    recovered
}

#[test]
fn a_new_log_keeps_its_node_id() {
    let files = SimFiles::new();
    let (_, first) = open(&files).unwrap();
    assert_eq!(first.saved.node_id, NODE_ID);
    assert_eq!(difference(&DiskImage::default(), &first.saved), None);
    let second = Wal::open_sized(files.clone(), NAME, NodeId(77), SMALL_SEGMENT_BYTES).unwrap().1;
    assert_eq!(second.saved.node_id, NODE_ID, "the node id of a log never changes");
    assert!(first.messages.is_empty() && second.messages.is_empty());
}

#[test]
fn a_batch_of_records_needs_one_write() {
    let (files, mut wal) = empty_log();
    let mut generator = RecordGenerator::new(2, 30);
    let writes = files.operations();
    let batch: Vec<WriteBatch> = (0..10).map(|_| generator.next()).collect();
    assert!(
        batch.iter().all(|record| record.install.is_none()),
        "the seed must not install a snapshot"
    );
    wal.append(&batch).unwrap();
    assert_eq!(files.operations(), writes + 1, "one write");
    wal.sync().unwrap();
    assert_same(&files, &generator.model);
}

#[test]
fn a_long_record_gets_a_longer_segment() {
    let (files, mut wal) = empty_log();
    let long = vec![7; 5 * SMALL_SEGMENT_BYTES as usize];
    let records = [vote(1, 0), append(1, vec![entry(1, &long)]), append(2, vec![entry(1, b"x")])];
    let model = write(&mut wal, &records);
    assert_same(&files, &model);
    assert_eq!(files.content("log-1").unwrap().len() % 8, 0);
    assert_eq!(
        files.content("log-1").unwrap().len(),
        FRAMES_AT as usize + 56,
        "unused space is freed"
    );
}

#[test]
fn calls_without_new_records_do_not_access_the_disk() {
    let (files, mut wal) = new_log();
    let operations = files.operations();
    wal.sync().unwrap();
    wal.append(&[]).unwrap();
    wal.trim(Index(0)).unwrap();
    assert_eq!(files.operations(), operations);
}

/// Old segments are removed without loss of entries that are still needed.
#[test]
fn segments_covered_by_a_snapshot_are_removed() {
    let (files, mut wal) = empty_log();
    let mut records = vec![vote(1, 0)];
    records.extend((1..=200).map(|index| append(index, vec![entry(1, &[9; 40])])));
    let model = write(&mut wal, &records);
    let segments = || recovery::list(&files).unwrap().segments;
    let before = segments().len();
    wal.trim(Index(150)).unwrap();
    assert_eq!(segments().len(), before, "nothing is removed without a snapshot");

    let snapshot_writer = wal.snapshot_writer();
    snapshot_writer.save(&snapshot(Index(100), Term(1))).unwrap();
    snapshot_writer.save(&snapshot(Index(160), Term(1))).unwrap();
    wal.trim(Index(150)).unwrap();
    assert!(segments().len() < before / 2, "{:?}", segments());
    assert_eq!(recovery::list(&files).unwrap().snapshots, ["snapshot-160-1"]);
    let saved = assert_same(&files, &model).saved;
    let base = saved.log.base_index();
    assert!(base <= Index(150) && base > Index(130), "the log starts after {base}");

    let (mut wal, _) = open(&files).unwrap();
    wal.trim(Index(u64::MAX)).unwrap();
    let base = assert_same(&files, &model).saved.log.base_index();
    assert!(base <= Index(160), "the log starts after {base}, which the snapshot does not cover");
}

/// When a segment was created, the log of a follower may have ended with entries that were
/// truncated later. If that segment is the first one left, nothing is known about these entries.
#[test]
fn a_log_truncated_before_its_first_segment_is_recovered() {
    let (files, mut wal) = empty_log();
    let mut records = vec![vote(1, 0)];
    records.extend((1..=40).map(|index| append(index, vec![entry(1, &[1; 40])])));
    records.push(vote(2, 0));
    records.push(append(10, vec![entry(2, b"of another leader")]));
    let installed = WriteBatch { install: Some(snapshot(Index(30), Term(2))), ..vote(2, 0) };
    records.push(installed);
    records.push(append(31, vec![entry(2, b"after")]));
    let model = write(&mut wal, &records);
    wal.trim(Index(0)).unwrap();
    let (node, first) = {
        let listing = recovery::list(&files).unwrap();
        let node = node_file::read(&files, None).unwrap();
        (node, listing.segments[0])
    };
    assert_eq!(node.first_segment, first);
    assert!(first > 1, "segments before the installed snapshot are removed");
    assert_same(&files, &model);
}

#[test]
fn repeated_restarts_need_no_disk_space() {
    let files = SimFiles::new();
    let mut generator = RecordGenerator::new(5, 20);
    for _ in 0..50 {
        let (mut wal, recovered) = open(&files).unwrap();
        assert_eq!(difference(&generator.model, &recovered.saved), None);
        wal.append(&[generator.next()]).unwrap();
        wal.sync().unwrap();
    }
    let count = recovery::list(&files).unwrap().segments.len();
    for _ in 0..50 {
        assert_same(&files, &generator.model);
    }
    let after = recovery::list(&files).unwrap().segments.len();
    assert!(after <= count + 1, "{count} segments, then {after}: an unused segment is reused");
    for number in 1..after {
        let content = files.content(&format!("log-{number}")).unwrap();
        let (len, frames) = (content.len() as u64, &content[FRAMES_AT as usize..]);
        // A full segment keeps its length, for its reuse.
        let is_full = frames.get(700..1024).is_some_and(|end| end.iter().any(|it| *it != 0));
        assert!(is_full || len < FRAMES_AT + SMALL_SEGMENT_BYTES / 8, "log-{number}: {len} bytes");
    }
}

/// A process that crashes soon after each start writes a few records each time.
/// A large state is saved rarely, so these records can stay on disk for long.
#[test]
fn restarts_continue_the_last_segment() {
    let files = SimFiles::new();
    let mut generator = RecordGenerator::new(5, 20);
    generator.install_percent = 0;
    for _ in 0..200 {
        let (mut wal, recovered) = open(&files).unwrap();
        assert_eq!(difference(&generator.model, &recovered.saved), None);
        wal.append(&[generator.next()]).unwrap();
        files.restart();
    }
    let restarts = recovery::list(&files).unwrap().segments.len();

    let files = SimFiles::new();
    let mut generator = RecordGenerator::new(5, 20);
    generator.install_percent = 0;
    let (mut wal, _) = open(&files).unwrap();
    for _ in 0..200 {
        wal.append(&[generator.next()]).unwrap();
    }
    let without = recovery::list(&files).unwrap().segments.len();
    assert_eq!(restarts, without, "number of segments with and without restarts");
}

#[derive(Clone, Debug)]
enum WalOperation {
    Write(u8),
    Sync,
    Commit,
    Snapshot,
    Trim(u8),
    Reopen,
}

fn wal_operation() -> impl Strategy<Value = WalOperation> {
    prop_oneof![
        6 => (1..6u8).prop_map(WalOperation::Write),
        3 => Just(WalOperation::Sync),
        2 => Just(WalOperation::Commit),
        1 => Just(WalOperation::Snapshot),
        1 => any::<u8>().prop_map(WalOperation::Trim),
        1 => Just(WalOperation::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(by_size(100, 300)))]

    /// Random records and operations, compared with the reference model.
    #[test]
    fn the_log_matches_the_reference_model(
        seed in any::<u64>(),
        steps in proptest::collection::vec(wal_operation(), 1..80),
    ) {
        let (files, mut wal) = empty_log();
        let mut generator = RecordGenerator::new(seed, 60);
        let (mut covered, mut trimmed) = (Index(0), Index(0));
        for operation in steps.into_iter().chain([WalOperation::Reopen]) {
            match operation {
                WalOperation::Write(count) => {
                    let records: Vec<WriteBatch> = (0..count).map(|_| generator.next()).collect();
                    wal.append(&records).unwrap();
                    covered = covered.max(generator.model.base.0);
                }
                WalOperation::Sync => wal.sync().unwrap(),
                WalOperation::Commit => generator.commit(),
                WalOperation::Snapshot => {
                    if let Some(snapshot) = generator.take_snapshot() {
                        wal.sync().unwrap();
                        wal.snapshot_writer().save(&snapshot).unwrap();
                        covered = covered.max(snapshot.id.index);
                    }
                }
                WalOperation::Trim(part) => {
                    trimmed = trimmed.max(Index(covered.0 * u64::from(part) / 255));
                    wal.trim(trimmed).unwrap();
                }
                WalOperation::Reopen => {
                    let (opened, recovered) = open(&files).unwrap();
                    wal = opened;
                    let saved = recovered.saved;
                    prop_assert_eq!(difference(&generator.model, &saved), None);
                    prop_assert!(saved.log.base_index() <= trimmed.max(generator.model.base.0));
                    let newest = saved.snapshot.map_or(Index(0), |snapshot| snapshot.id.index);
                    prop_assert_eq!(newest, covered);
                    prop_assert!(recovered.messages.is_empty(), "{:?}", recovered.messages);
                }
            }
        }
    }
}

/// Opens the log with the segment lengths of a real node.
fn open_full_sized(files: &SimFiles) -> (Wal<SimFiles>, Recovered) {
    Wal::open(files.clone(), NAME, NODE_ID, |_| Ok(())).expect("the log is valid")
}

#[test]
fn an_idle_log_takes_little_space() {
    let files = SimFiles::new();
    for term in 1..=20 {
        let (mut wal, _) = open_full_sized(&files);
        wal.append(&[vote(term, 0)]).unwrap();
        wal.sync().unwrap();
    }
    let names = files.list().unwrap();
    let bytes: usize = names.iter().map(|name| files.content(name).unwrap().len()).sum();
    assert!(bytes < 70 << 10, "{names:?} have {bytes} bytes");
}

#[test]
fn the_segments_of_a_busy_log_grow_to_their_full_length_across_restarts() {
    let files = SimFiles::new();
    let mut index = 0;
    for (number, kib) in (1..).zip([64, 256, 1 << 10, 4 << 10, 16 << 10, 16 << 10]) {
        let (mut wal, recovered) = open_full_sized(&files);
        assert_eq!(recovered.saved.log.last_index(), Index(index));
        while recovery::list(&files).unwrap().segments.len() < number {
            index += 1;
            // Each entry fills a small part of the current segment.
            let entries = vec![entry(1, &vec![7; (kib << 10) / 16])];
            wal.append(&[vote(1, 0), append(index, entries)]).unwrap();
            wal.sync().unwrap();
        }
        assert_eq!(files.content(&format!("log-{number}")).unwrap().len(), kib << 10);
    }
}
