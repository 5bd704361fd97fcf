//! Remembers across a crash which commands have had no error of the system on this node.
//!
//! A start applies the commands after the last snapshot again. If one of them fails only now, for
//! example because a volume is missing, the voters could agree on this error. An acknowledged command would
//! then be lost. The file `successes` shows that the error belongs to the host, so the node stops instead.
//!
//! The file has the numbers of a `Run`, little-endian, and zeros up to one sector. It is not synced,
//! because that would double the time of a command. An old or a missing file only leaves the decision to
//! the voters.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

use kontiki::Entry;

/// Number of errors in a run. With a further one, the run starts after the oldest.
const MAX_FAILED: usize = 61;
const FILE_BYTES: usize = 8 * (3 + MAX_FAILED);

/// The node has applied all commands from `first` to `last`.
#[derive(Clone)]
struct Run {
    /// Identifies the log.
    cluster_created_us: u64,
    first: u64,
    last: u64,
    /// The commands with an error of the system, in log order.
    failed: VecDeque<u64>,
}

pub struct Successes {
    /// `None` if the log is in memory.
    path: Option<PathBuf>,
    file: Option<File>,
    stored: Option<Run>,
    /// The commands since the last restore.
    current: Option<Run>,
}

impl Successes {
    pub fn load(node_dir: Option<PathBuf>) -> Successes {
        let path = node_dir.map(|dir| dir.join("successes"));
        let stored = path.as_deref().and_then(read);
        Successes { path, file: None, stored, current: None }
    }

    /// Returns whether this node has applied the entry before, without an error of the system.
    pub fn contains(&self, entry: &Entry) -> bool {
        self.stored.as_ref().is_some_and(|run| {
            run.cluster_created_us == entry.cluster_created_us()
                && (run.first..=run.last).contains(&entry.index)
                && !run.failed.contains(&entry.index)
        })
    }

    pub fn add(&mut self, entry: &Entry, has_failed: bool) {
        let run = self.current.get_or_insert_with(|| Run {
            cluster_created_us: entry.cluster_created_us(),
            first: entry.index,
            last: entry.index,
            failed: VecDeque::new(),
        });
        run.last = entry.index;
        if has_failed {
            run.failed.push_back(entry.index);
        }
        if run.failed.len() > MAX_FAILED
            && let Some(oldest) = run.failed.pop_front()
        {
            run.first = oldest + 1;
        }
    }

    pub fn on_restore(&mut self) {
        self.current = None;
    }

    /// Stores the current run, unless the stored one reaches further. Precedes the replies.
    pub fn save(&mut self) {
        let (Some(run), Some(path)) = (&self.current, &self.path) else { return };
        let is_known = self.stored.as_ref().is_some_and(|stored| {
            stored.cluster_created_us == run.cluster_created_us && stored.last >= run.last
        });
        // After a failure, the next batch tries again. A disk that stays broken stops the log.
        if !is_known && write(&mut self.file, path, run).is_ok() {
            self.stored = Some(run.clone());
        }
    }
}

fn write(file: &mut Option<File>, path: &Path, run: &Run) -> io::Result<()> {
    let file = match file {
        Some(file) => file,
        None => file.insert(File::options().write(true).create(true).truncate(false).open(path)?),
    };
    let numbers = [&run.cluster_created_us, &run.first, &run.last].into_iter().chain(&run.failed);
    let mut bytes = Vec::from_iter(numbers.flat_map(|number| number.to_le_bytes()));
    bytes.resize(FILE_BYTES, 0);
    file.rewind()?;
    file.write_all(&bytes)
}

fn read(path: &Path) -> Option<Run> {
    let bytes = fs::read(path).ok().filter(|bytes| bytes.len() == FILE_BYTES)?;
    let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    Some(Run {
        cluster_created_us: numbers.next()?,
        first: numbers.next()?,
        last: numbers.next()?,
        failed: numbers.filter(|index| *index != 0).collect(),
    })
}
