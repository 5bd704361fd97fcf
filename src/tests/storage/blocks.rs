//! Tests damage to neighboring blocks. Disks lose whole blocks: they contain zeros afterwards, are
//! swapped, or have older contents.

use std::collections::BTreeMap;

use super::damage::assert_detected;
use super::*;

/// Length of a segment with space for four blocks of frames.
const SEGMENT_BYTES: u64 = FRAMES_AT + 5 * BLOCK_BYTES;

/// A log with all earlier versions of its files and of its state.
struct History {
    files: SimFiles,
    wal: Wal<SimFiles>,
    generator: RecordGenerator,
    /// All contents that each file ever had.
    versions: BTreeMap<String, Vec<Vec<u8>>>,
    /// The log after each record.
    states: Vec<DiskImage>,
}

fn open_wal(files: &SimFiles) -> Wal<SimFiles> {
    Wal::open_sized(files.clone(), NAME, NODE_ID, SEGMENT_BYTES).expect("the log is valid").0
}

impl History {
    fn new(seed: u64) -> History {
        let files = SimFiles::new();
        let wal = open_wal(&files);
        let mut generator = RecordGenerator::new(seed, 250);
        (generator.max_entries, generator.install_percent) = (2, 0);
        let states = vec![generator.model.clone()];
        let mut history = History { files, wal, generator, versions: BTreeMap::new(), states };
        history.record_versions();
        history
    }

    fn record_versions(&mut self) {
        for name in self.files.list().unwrap() {
            let content = self.files.content(&name).unwrap();
            self.versions.entry(name).or_default().push(content);
        }
    }

    /// Writes records and syncs each of them.
    fn write(mut self, count: usize) -> History {
        for _ in 0..count {
            self.wal.append(&[self.generator.next()]).unwrap();
            self.wal.sync().unwrap();
            self.states.push(self.generator.model.clone());
            self.record_versions();
        }
        self
    }

    fn mark(mut self) -> History {
        self.wal.mark().unwrap();
        self.record_versions();
        self
    }

    /// Saves a snapshot and removes the log before it.
    fn compact(mut self) -> History {
        self.generator.commit();
        let snapshot = self.generator.take_snapshot().expect("something is committed");
        self.wal.snapshot_writer().save(&snapshot).unwrap();
        self.record_versions();
        self.wal.trim(snapshot.id.index).unwrap();
        self.record_versions();
        self
    }

    fn restart(mut self) -> History {
        self.wal = open_wal(&self.files);
        self.record_versions();
        self
    }

    /// Calls `check` for each way in which one block or two neighboring blocks of a file can be
    /// lost, swapped or replaced with older contents.
    fn damage(&self, mut check: impl FnMut(&SimFiles, &str)) {
        let len = BLOCK_BYTES as usize;
        let mut count = 0;
        for name in self.files.list().unwrap() {
            let whole = self.files.content(&name).unwrap();
            let block = |content: &[u8], number: usize| {
                let start = content.len().min(number * len);
                let mut block = content[start..content.len().min(start + len)].to_vec();
                block.resize(whole.len().saturating_sub(number * len).min(len), 0);
                block
            };
            let contents = |number: usize| {
                let mut contents = vec![block(&whole, number), block(&[], number)];
                for old in &self.versions[&name] {
                    let old = block(old, number);
                    if !contents.contains(&old) {
                        contents.push(old);
                    }
                }
                contents
            };
            for first in 0..whole.len().div_ceil(len) {
                let mut put = |one: &[u8], other: &[u8], what: &str| {
                    let mut damaged = whole.clone();
                    let end = damaged.len().min((first + 2) * len);
                    let pair = [one, other].concat();
                    damaged[first * len..end].copy_from_slice(&pair[..end - first * len]);
                    self.files.damage(&name, |bytes| *bytes = damaged);
                    check(
                        &self.files,
                        &format!("{name}, blocks {first} and {}: {what}", first + 1),
                    );
                    count += 1;
                };
                let (ones, others) = (contents(first), contents(first + 1));
                for (number, one) in ones.iter().enumerate() {
                    for (other_number, other) in others.iter().enumerate() {
                        put(one, other, &format!("contents {number} and {other_number}"));
                    }
                }
                if ones[0].len() == others[0].len() {
                    put(&others[0], &ones[0], "swapped");
                }
            }
            self.files.damage(&name, |bytes| *bytes = whole);
        }
        assert!(count > 20, "{count} kinds of damage");
    }
}

/// Pitfall silent-log-damage: after the last batch was marked, damage to neighboring blocks of any
/// file is harmless or reported. No acknowledged record is lost without an error.
#[test]
fn damage_to_neighboring_blocks_is_harmless_or_reported() {
    let shapes: [fn() -> History; 5] = [
        || History::new(1).write(1).mark(),
        || History::new(2).write(8).mark().write(22).mark(),
        || History::new(3).write(90).mark(),
        || History::new(4).write(60).mark().compact().write(3).mark(),
        || History::new(5).write(5).mark().restart().write(1).mark(),
    ];
    std::thread::scope(|scope| {
        for (number, shape) in shapes.into_iter().enumerate() {
            scope.spawn(move || {
                let history = shape();
                history.damage(|files, what| {
                    let what = || format!("shape {number}, {what}");
                    assert_detected(files, &history.generator.model, what);
                });
            });
        }
    });
}

/// Damage to neighboring blocks can remove records since the last mark without an error. All
/// records up to the mark are safe, and so is the first batch of a segment.
#[test]
fn only_records_since_the_last_mark_can_be_lost_without_an_error() {
    let mut lost = 0;
    for (safe, history) in [
        (1, History::new(6).write(30)),
        (12, History::new(7).write(12).mark().write(20)),
        (5, History::new(8).write(5).mark().restart().write(10)),
    ] {
        history.damage(|files, what| {
            let saved = match read(files) {
                Ok(saved) => saved.expect("there is a log"),
                Err(StorageError::Io { doing, source }) => panic!("{doing}: {source}"),
                Err(_) => return,
            };
            let recovered =
                history.states.iter().rposition(|state| difference(state, &saved).is_none());
            let recovered =
                recovered.unwrap_or_else(|| panic!("{what}: the log never had this state"));
            assert!(
                recovered >= safe,
                "{what}: {recovered} records are left, but {safe} must be safe"
            );
            lost += usize::from(recovered + 1 < history.states.len());
        });
    }
    assert!(lost > 0, "no damage was silent: the documentation is out of date");
}
