//! The numbers that the threads of a node record for its metrics, without locks and allocations.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of buckets of a [`DurationRecorder`]. The last one contains everything above 33 s.
pub(crate) const BUCKETS: usize = 27;

/// Counts durations. Bucket `n` contains those of less than 2^n microseconds that are in no lower
/// bucket.
#[derive(Debug, Default)]
pub(crate) struct DurationRecorder {
    buckets: [AtomicU64; BUCKETS],
    total_us: AtomicU64,
}

impl DurationRecorder {
    /// Records a duration in microseconds. Only one thread may record at a time.
    pub(crate) fn record(&self, duration_us: u64) {
        let bucket = (u64::BITS - duration_us.leading_zeros()) as usize;
        add(&self.buckets[bucket.min(BUCKETS - 1)], 1);
        add(&self.total_us, duration_us);
    }

    pub(crate) fn read(&self) -> Histogram {
        let mut count = 0;
        let buckets = self.buckets.iter().enumerate().map(|(bucket, counter)| {
            count += counter.load(Ordering::Relaxed);
            let is_last = bucket == BUCKETS - 1;
            let limit = if is_last { f64::INFINITY } else { (1_u64 << bucket) as f64 / 1e6 };
            (limit, count)
        });
        let buckets = buckets.collect();
        Histogram { buckets, sum_seconds: self.total_us.load(Ordering::Relaxed) as f64 / 1e6 }
    }
}

/// Adds to a counter that only one thread changes. An atomic addition would be slower.
fn add(counter: &AtomicU64, amount: u64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(amount), Ordering::Relaxed);
}

/// The kinds of requests that the metrics distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestLabel {
    Command,
    Read,
    Change,
}

/// An event that is counted for datagrams and their messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatagramLabel {
    Sent,
    SendFailed,
    Received,
    OtherVersion,
    OtherSecret,
    Damaged,
    Ignored,
}

pub(crate) const REQUESTS: [(RequestLabel, &str); 3] = [
    (RequestLabel::Command, "command"),
    (RequestLabel::Read, "read"),
    (RequestLabel::Change, "change"),
];

pub(crate) const DATAGRAMS: [(DatagramLabel, &str); 7] = [
    (DatagramLabel::Sent, "sent"),
    (DatagramLabel::SendFailed, "send_failed"),
    (DatagramLabel::Received, "received"),
    (DatagramLabel::OtherVersion, "other_version"),
    (DatagramLabel::OtherSecret, "other_secret"),
    (DatagramLabel::Damaged, "damaged"),
    (DatagramLabel::Ignored, "ignored"),
];

/// The numbers that the threads of a node record. They continue when the `RaftNode` is stopped and
/// started again.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// Durations of successful requests.
    pub(crate) requests: [DurationRecorder; REQUESTS.len()],
    pub(crate) failed_requests: [AtomicU64; REQUESTS.len()],
    /// Durations of writing and syncing a batch of the log.
    pub(crate) write_time: DurationRecorder,
    /// Durations of the jobs of the apply thread that apply entries. Such a job can also answer
    /// queries.
    pub(crate) apply_time: DurationRecorder,
    pub(crate) leader_changes: AtomicU64,
    /// The last term that `leader_changes` includes.
    leader_term: AtomicU64,
    pub(crate) snapshot_failures: AtomicU64,
    pub(crate) codec_failures: AtomicU64,
    pub(crate) datagrams: [AtomicU64; DATAGRAMS.len()],
    /// The directory with the files of the node.
    directory: Option<PathBuf>,
    /// Size of the node's files, and free space on their disk, in bytes. 0 if unknown.
    pub(crate) disk_bytes: AtomicU64,
    pub(crate) disk_free_bytes: AtomicU64,
    /// Size of the shared structures plus 1, or 0 for another state machine.
    shared_bytes: AtomicU64,
}

impl Recorder {
    /// Creates the recorder of a node that stores its files in this directory.
    pub(crate) fn new(directory: Option<PathBuf>) -> Recorder {
        Recorder { directory, ..Recorder::default() }
    }

    /// Measures the disk usage. Blocks for as long as the disk hangs, so only threads that use the
    /// disk anyway may call this function. Returns the free space in bytes, if it is known.
    pub(crate) fn measure_disk(&self) -> Option<u64> {
        let directory = self.directory.as_ref()?;
        if let Ok(files) = std::fs::read_dir(directory) {
            let sizes = files.flatten().filter_map(|file| file.metadata().ok());
            let bytes = sizes.map(|metadata| metadata.len()).sum();
            self.disk_bytes.store(bytes, Ordering::Relaxed);
        }
        #[cfg(unix)]
        if let Ok(disk) = rustix::fs::statvfs(directory) {
            let bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
            self.disk_free_bytes.store(bytes.max(1), Ordering::Relaxed);
            return Some(bytes);
        }
        None
    }

    pub(crate) fn record_shared_bytes(&self, bytes: Option<u64>) {
        bytes.into_iter().for_each(|bytes| self.shared_bytes.store(bytes + 1, Ordering::Relaxed));
    }

    pub(crate) fn shared_bytes(&self) -> Option<u64> {
        self.shared_bytes.load(Ordering::Relaxed).checked_sub(1)
    }

    /// Records the end of a request.
    pub(crate) fn record_request(&self, label: RequestLabel, duration_us: u64, is_ok: bool) {
        match is_ok {
            true => self.requests[label as usize].record(duration_us),
            false => self.record_failed_request(Some(label)),
        }
    }

    /// Records a request that has failed, unless it has no label. Can be called by any thread.
    pub(crate) fn record_failed_request(&self, label: Option<RequestLabel>) {
        if let Some(label) = label {
            self.failed_requests[label as usize].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records that this node follows a new leader, or became the leader.
    pub(crate) fn record_leader(&self, term: u64) {
        // A node that loses contact with its leader for a while finds the same one again.
        if self.leader_term.swap(term, Ordering::Relaxed) != term {
            add(&self.leader_changes, 1);
        }
    }

    /// Records that a snapshot of the state could not be created.
    pub(crate) fn record_snapshot_failure(&self) {
        // Both the event loop and the disk thread count failures.
        self.snapshot_failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Records commands that could not be decoded, and replies that could not be encoded.
    pub(crate) fn record_codec_failures(&self, count: u64) {
        add(&self.codec_failures, count);
    }

    /// Records datagrams or messages.
    pub(crate) fn record_datagrams(&self, label: DatagramLabel, count: u64) {
        add(&self.datagrams[label as usize], count);
    }
}

/// A distribution of durations.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Histogram {
    /// Limits in seconds, in ascending order, and the number of durations below each of them. The
    /// last limit is infinite.
    pub buckets: Vec<(f64, u64)>,
    /// Sum of all durations in seconds.
    pub sum_seconds: f64,
}

impl Histogram {
    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.buckets.last().map_or(0, |(_, count)| *count)
    }

    /// Returns an upper limit in seconds for this fraction of the durations, or `None` if there are
    /// none. The limit is at most twice the exact value, or infinite if this value is above 33 s.
    /// For the 99th percentile, pass 0.99.
    pub fn quantile(&self, fraction: f64) -> Option<f64> {
        let rank = (self.count() as f64 * fraction).ceil().max(1.0);
        self.buckets.iter().find(|(_, count)| *count as f64 >= rank).map(|(limit, _)| *limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_counted_below_each_limit() {
        let recorder = DurationRecorder::default();
        for duration_us in [0, 1, 3, 1_000, 2_000_000, u64::MAX / 4] {
            recorder.record(duration_us);
        }
        let histogram = recorder.read();
        let count_below = |limit: f64| {
            let bucket = histogram.buckets.iter().find(|(other, _)| *other == limit);
            bucket.expect("a bucket with this limit").1
        };
        assert_eq!((count_below(1e-6), count_below(2e-6), count_below(4e-6)), (1, 2, 3));
        assert_eq!((count_below(512e-6), count_below(1024e-6)), (3, 4));
        assert_eq!(count_below(f64::INFINITY), 6);
        assert_eq!(histogram.quantile(0.5), Some(4e-6));
        assert_eq!(histogram.quantile(1.0), Some(f64::INFINITY));
        assert_eq!(DurationRecorder::default().read().quantile(0.99), None);
    }
}
