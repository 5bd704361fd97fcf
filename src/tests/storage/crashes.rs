//! Simulates a crash at each operation of a run. The crash keeps any part of the data that was not
//! synced. All acknowledged records must be recovered, possibly with some of the records that were
//! being written.

use crate::sim::sim_fs::FileOperation;
use crate::storage::format::FRAME_ALIGNMENT;
use crate::storage::segment::written_len;
use crate::tests::size::by_size;

use super::*;

/// The states that may be recovered after a crash.
#[derive(Default)]
pub(super) struct PossibleStates {
    /// The state after each record, starting with the empty log.
    states: Vec<DiskImage>,
    acknowledged: usize,
    /// There is a durable snapshot at this index or a later one.
    covered: Index,
    /// The log may have been removed up to this index.
    trimmed: Index,
    /// Number of writes to a reused segment.
    reused: usize,
}

impl PossibleStates {
    /// Returns the number of the recovered state. Panics if this state is not allowed.
    fn find(&self, saved: &PersistedState, when: &str) -> usize {
        let allowed = self.acknowledged..self.states.len();
        let same = |number: &usize| difference(&self.states[*number], saved).is_none();
        let Some(recovered) = allowed.clone().rev().find(same) else {
            let elsewhere = (0..self.states.len()).find(same);
            let difference = difference(&self.states[self.acknowledged], saved);
            panic!("{when}: expected a state in {allowed:?}, found {elsewhere:?}; {difference:?}");
        };
        let base = saved.log.base_index();
        let trimmed_to = self.trimmed.max(self.states[recovered].base.0);
        assert!(
            base <= trimmed_to,
            "{when}: the log starts after {base}, but was trimmed to {trimmed_to}"
        );
        let covered = saved.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.id.index);
        assert!(
            covered >= self.covered,
            "{when}: a snapshot at {covered} instead of {}",
            self.covered
        );
        recovered
    }
}

/// Repeats an action until there is no shortage, as a node does.
fn retry_shortages(
    mut action: impl FnMut() -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    loop {
        match action() {
            Err(error) if error.is_shortage() => {}
            done => return done,
        }
    }
}

/// Writes, syncs, saves snapshots, trims and restarts in random order. Stops at the first error
/// that is not a shortage. With an odd seed, it restarts rarely and trims as far as it can, so that it reuses
/// segments.
pub(super) fn run(
    files: &SimFiles,
    seed: u64,
    possible: &mut PossibleStates,
) -> Result<(), StorageError> {
    let mut generator = RecordGenerator::new(seed, if seed % 2 == 1 { 40 } else { 90 });
    generator.install_percent = 6;
    possible.states.push(generator.model.clone());
    let (mut wal, _) = open(files)?;
    for _ in 0..60 + seed % 2 * 40 {
        let reuses = seed % 2 == 1 && !generator.with_probability(10);
        match generator.rng.between(0, if reuses { 8 } else { 9 }) {
            0..5 => {
                let count = generator.rng.between(1, 4);
                let mut records = Vec::new();
                for _ in 0..count {
                    records.push(generator.next());
                    possible.states.push(generator.model.clone());
                }
                retry_shortages(|| wal.append(&records))?;
                check_reads(&mut wal, &generator.model, possible.trimmed)?;
                possible.reused += usize::from(super::spares::is_newest_reused(files));
            }
            5 | 6 => {
                retry_shortages(|| wal.sync())?;
                acknowledge(&mut generator, possible);
                if generator.with_probability(50) {
                    wal.mark()?;
                }
            }
            7 => {
                // A node applies only durable entries.
                retry_shortages(|| wal.sync())?;
                acknowledge(&mut generator, possible);
                generator.commit();
                if let Some(snapshot) = generator.take_snapshot() {
                    retry_shortages(|| wal.snapshot_writer().save(&snapshot))?;
                    possible.covered = possible.covered.max(snapshot.id.index);
                }
            }
            8 => {
                let least = if reuses { possible.covered.0 } else { 0 };
                let trimmed = Index(generator.rng.between(least, possible.covered.0));
                possible.trimmed = possible.trimmed.max(trimmed);
                retry_shortages(|| wal.trim(trimmed))?;
            }
            _ => {
                let (opened, recovered) = open(files)?;
                wal = opened;
                assert_eq!(
                    difference(&generator.model, &recovered.saved),
                    None,
                    "nothing is lost without a crash"
                );
                check_reads(&mut wal, &generator.model, possible.trimmed)?;
                acknowledge(&mut generator, possible);
            }
        }
    }
    Ok(())
}

/// Reads the entries after `trimmed` again, starting at the first one and in the middle.
fn check_reads(
    wal: &mut Wal<SimFiles>,
    model: &DiskImage,
    trimmed: Index,
) -> Result<(), StorageError> {
    let base = trimmed.max(model.base.0);
    for after in [base, Index(base.0.midpoint(model.last_index().0))] {
        let expected = &model.entries[(after.0 - model.base.0.0) as usize..];
        retry_shortages(|| {
            assert_eq!(wal.read_after(after)?, expected, "the entries after {after}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Records that all written records are durable.
fn acknowledge(generator: &mut RecordGenerator, possible: &mut PossibleStates) {
    possible.acknowledged = possible.states.len() - 1;
    // An installed snapshot is durable before its record.
    possible.covered = possible.covered.max(generator.model.base.0);
}

/// Decides what a crash keeps: nothing (0), everything (1), or a random part.
fn crash_choices(image: u64, seed: u64) -> impl FnMut(u64) -> u64 {
    let mut rng = Rng::new(seed);
    move |n| match image {
        0 => 0,
        1 => 1,
        _ => rng.between(0, n - 1),
    }
}

/// Ends the process: it is killed while the system continues to run, or the system crashes.
fn stop(files: &SimFiles, image: u64, seed: u64) {
    match image {
        KILLED => files.restart(),
        image => files.crash(&mut crash_choices(image, seed)),
    }
}

/// The image in which only the process was killed.
const KILLED: u64 = 2;

/// Checks that the log can be recovered after a crash, and that it keeps the recovered state and
/// new records.
pub(super) fn check_recovery(files: &SimFiles, possible: &PossibleStates, when: &str, seed: u64) {
    let mut rng = Rng::new(seed ^ 77);
    // The first start may crash, too.
    files.crash_at(files.operations() + rng.between(0, 12));
    let first = open(files).map(|(_, recovered)| recovered.saved);
    if let Ok(saved) = &first {
        possible.find(saved, when);
    }
    stop(files, rng.between(0, 5), seed ^ 99);

    let opened = open(files);
    let (mut wal, recovered) = opened.unwrap_or_else(|error| panic!("{when}, then: {error}"));
    let recovered = possible.find(&recovered.saved, when);
    if let Ok(saved) = &first {
        let before = possible.find(saved, when);
        assert_eq!(recovered, before, "{when}: a completed start had recovered another state");
    }
    let mut model = possible.states[recovered].clone();
    let record = append(model.last_index().0 + 1, vec![entry(model.hard.term.0, b"and on")]);
    wal.append(std::slice::from_ref(&record)).unwrap();
    wal.sync().unwrap();
    model.write(&record);
    files.crash(&mut crash_choices(rng.between(0, 5), seed ^ 111));
    let (_, recovered) =
        open(files).unwrap_or_else(|error| panic!("{when}, after the second crash: {error}"));
    assert_eq!(difference(&model, &recovered.saved), None, "{when}");
}

fn crash_everywhere(seed: u64, images: u64) {
    let whole = SimFiles::new();
    run(&whole, seed, &mut PossibleStates::default()).expect("there are no errors");
    for operation in 0..whole.operations() {
        let files = SimFiles::new();
        files.crash_at(operation);
        let mut possible = PossibleStates::default();
        let ended = run(&files, seed, &mut possible);
        let is_last = operation + 1 == whole.operations();
        assert!(ended.is_err() || is_last, "operation {operation} failed without an error");
        for image in 0..images {
            let files = files.copy();
            let image_seed = operation * images + image;
            stop(&files, image, image_seed);
            let when = format!("seed {seed}, operation {operation}, image {image}");
            check_recovery(&files, &possible, &when, image_seed);
        }
    }
}

/// Pitfalls vote-before-durable and torn-hard-state: acknowledged records and votes survive a crash
/// at any operation. A record, including its term and vote, is recovered completely or not at all.
///
/// Pitfall crash-during-snapshot: they also survive a crash while a snapshot is written, renamed or
/// installed, and while old segments are removed.
///
/// Pitfall unordered-disk-writes: a crash keeps any subset of the writes that were not synced, and
/// any subset of the sectors of a write.
///
/// Pitfall unsynced-directory: a crash keeps any subset of the file names that were not synced.
#[test]
fn acknowledged_records_survive_a_crash_at_any_operation() {
    std::thread::scope(|scope| {
        let (seeds, images) = by_size((2, 1), (6, 8));
        for seed in 0..seeds {
            scope.spawn(move || crash_everywhere(seed, images));
        }
    });
}

/// Checks that the runs of the test above install snapshots, and create, reuse and remove segments.
#[test]
fn the_crash_test_covers_snapshots_and_segments() {
    let (mut installs, mut trims, mut rotations) = (0, 0, 0);
    for seed in 0..6 {
        let (files, mut possible) = (SimFiles::new(), PossibleStates::default());
        run(&files, seed, &mut possible).unwrap();
        let bases = |pair: &[DiskImage]| pair[0].base != pair[1].base;
        installs += possible.states.windows(2).filter(|pair| bases(pair)).count();
        let node = node_file::read(&files, None).unwrap();
        trims += u64::from(node.first_segment > 1);
        rotations += node.newest_segment;
        assert!(seed % 2 == 0 || possible.reused >= 3, "seed {seed}: {}", possible.reused);
        assert!(possible.acknowledged > 20 && files.operations() > 150, "seed {seed}");
    }
    assert!(installs >= 6 && trims >= 4 && rotations >= 60, "{installs} {trims} {rotations}");
}

/// After a failed sync, the system considers the data as written. A restarted process recovers it
/// from the page cache and relies on it, so it must not be lost later.
#[test]
fn records_recovered_after_a_failed_sync_are_durable() {
    for image in 0..20 {
        let (files, mut wal) = new_log();
        wal.append(&[vote(2, 7), append(1, vec![entry(2, &[8; 600])])]).unwrap();
        files.fail_next(FileOperation::Sync, std::io::ErrorKind::Other);
        wal.sync().unwrap_err();
        files.restart();
        let (_, recovered) = open(&files).unwrap();
        assert_eq!(recovered.saved.hard, hard(2, 7), "the record is still in the page cache");
        files.crash(&mut crash_choices(image, image));
        let (_, recovered) = open(&files).unwrap();
        assert_eq!(recovered.saved.hard, hard(2, 7), "image {image}");
        assert_eq!(recovered.saved.log.last_index(), Index(1), "image {image}");
    }
}

/// Calls `check` with each disk that a power failure can leave.
fn for_each_crash(files: &SimFiles, mut check: impl FnMut(&SimFiles)) {
    // The chosen number and the number of alternatives, for each decision of the crash.
    let mut choices: Vec<(u64, u64)> = Vec::new();
    loop {
        let (crashed, mut position) = (files.copy(), 0);
        crashed.crash(&mut |count| {
            if position == choices.len() {
                choices.push((0, count));
            }
            position += 1;
            choices[position - 1].0
        });
        check(&crashed);
        while choices.pop_if(|(chosen, count)| *chosen + 1 == *count).is_some() {}
        let Some((chosen, _)) = choices.last_mut() else { return };
        *chosen += 1;
    }
}

/// Writes three records, of which the last one starts the second segment. The first one has marks
/// that are not durable. The second one is synced only if `syncs_second`. While it writes the last
/// record, the process dies at the disk operation with the number `operation`. Returns the disk,
/// the states that a restart may find, and the result of that write.
fn start_segment(
    operation: u64,
    syncs_second: bool,
) -> (SimFiles, PossibleStates, Result<(), StorageError>) {
    let (files, mut wal) = empty_log();
    let records = [vote(1, 0), vote(2, 0), append(1, vec![entry(2, &[7; 900])])];
    let (mut possible, mut model) = (PossibleStates::default(), DiskImage::default());
    possible.states.push(model.clone());
    for record in &records {
        model.write(record);
        possible.states.push(model.clone());
    }
    wal.append(&records[..1]).and_then(|()| wal.sync()).unwrap();
    wal.append(&records[1..2]).unwrap();
    if syncs_second {
        wal.sync().unwrap();
    }
    wal.mark().unwrap();
    files.crash_at(files.operations() + operation);
    let result = wal.append(&records[2..]).and_then(|()| wal.sync());
    possible.acknowledged = if result.is_ok() { 3 } else { 1 + usize::from(syncs_second) };
    (files, possible, result)
}

/// Tries all combinations of lost, kept and torn changes. Fails without any one of the syncs that
/// the module introduction lists for a new segment.
#[test]
fn each_crash_at_the_start_of_a_segment_keeps_the_acknowledged_records() {
    let mut seed = 0;
    for syncs_second in [true, false] {
        for operation in 0.. {
            let (files, possible, result) = start_segment(operation, syncs_second);
            for_each_crash(&files, |files| {
                seed += 1;
                let when = format!("operation {operation}, {syncs_second}, crash {seed}");
                if result.is_ok() {
                    let damaged = files.copy();
                    damaged.damage("log-2", |bytes| bytes[BLOCK_BYTES as usize..].fill(0));
                    assert!(read(&damaged).is_err(), "{when}: the loss of a record is silent");
                }
                check_recovery(files, &possible, &when, seed);
            });
            if result.is_ok() {
                break;
            }
        }
    }
}

/// Pitfall full-disk: a write fails after a part of its bytes. The next attempt has more records,
/// and starts a new segment. Neither that part nor the marks of the old segment are synced.
#[test]
fn each_crash_after_a_partial_write_and_a_new_segment_is_recovered() {
    let records = [vote(2, 0), append(1, vec![entry(2, &[7; 900])])];
    let (complete, mut wal) = new_log();
    let start = written_len(&complete.content("log-1").unwrap());
    let start = start.next_multiple_of(FRAME_ALIGNMENT);
    wal.append(&records[..1]).unwrap();
    let bytes = complete.content("log-1").unwrap();
    for end in [start + 8, written_len(&bytes)] {
        for operation in 0.. {
            let (files, mut wal) = new_log();
            files.fail_next(FileOperation::Write, io::ErrorKind::StorageFull);
            assert!(wal.append(&records[..1]).is_err_and(|error| error.is_shortage()));
            let segment = files.open("log-1").unwrap();
            files.write_at(&segment, start as u64, &bytes[start..end]).unwrap();
            wal.mark().unwrap();
            files.crash_at(files.operations() + operation);
            let is_acknowledged = wal.append(&records).and_then(|()| wal.sync()).is_ok();
            for_each_crash(&files, |files| {
                let when = format!("{end} bytes, operation {operation}");
                let saved = open(files).expect(&when).1.saved;
                assert!(saved.hard.term >= Term(1), "{when}");
                assert!(!is_acknowledged || saved.log.last_index() == Index(1), "{when}");
            });
            if is_acknowledged {
                assert!(files.content("log-2").is_some());
                break;
            }
        }
    }
}

/// The log needs its old snapshot until the record that installs the new one is durable.
#[test]
fn a_trim_syncs_the_installation_of_a_snapshot_before_it_removes_the_old_one() {
    let (files, mut wal) = two_segments_and_a_snapshot();
    wal.trim(Index(2)).unwrap();
    let install = Some(snapshot(Index(10), Term(1)));
    wal.append(&[WriteBatch { install, ..WriteBatch::default() }]).unwrap();
    wal.trim(Index(10)).unwrap();
    assert!(files.content("log-1").is_none() && files.content("snapshot-2-1").is_none());
    for_each_crash(&files, |files| {
        assert_eq!(read(files).unwrap().unwrap().log.last_index(), Index(10));
    });
}
