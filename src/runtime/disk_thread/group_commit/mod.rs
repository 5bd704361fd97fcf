//! Decides whether the log thread waits for more entries before a sync (adaptive group commit).
//!
//! Many clients send their next command right after a reply. If a sync starts as soon as the disk
//! is free, they just miss it. They then form two groups, and each command waits for two syncs:
//!
//! ```text
//!   without a wait   │ sync A │ sync B │ sync A │ sync B │
//!   with a wait      │ sync A │··│ sync A, B │··│ sync A, B │
//! ```
//!
//! The number of uncommitted entries shows how many commands the clients keep pending. A wait ends
//! when the batch has this many entries, or after half the time of a sync. So there is no wait
//! while commands come one at a time, or while a follower catches up with committed entries.
//!
//! Waiting is harmful if commands arrive at random times. So the thread waits only if this would
//! have saved time recently. It calculates this from the arrival times, even while it does not
//! wait. It cannot simply try a wait, because commits are only faster if a majority waits.
//!
//! A wait gains nothing for large batches, or if most clients need more than half a sync for their
//! next command. A command that just misses a wait takes up to half a sync longer.

use std::time::{Duration, Instant};

use crate::raft::progress::MIN_WINDOW;

/// Maximum length of a wait, however slow the disk is.
const MAX_WAIT: Duration = Duration::from_millis(10);
/// A batch of this size does not wait, in bytes. It may have filled the leader's window.
const FULL_BYTES: usize = MIN_WINDOW;
/// The weight of the latest wait in the average saving.
const SAVING_WEIGHT: f64 = 1.0 / 16.0;
/// The estimated time of a sync grows by at most this factor per batch. So single slow writes, such
/// as the first one of a segment, hardly lengthen the waits.
const MAX_SYNC_GROWTH: f64 = 1.125;
/// The lowest estimate. An estimate of zero could not grow again.
const MIN_SYNC_TIME: Duration = Duration::from_micros(50);
/// The speed of a slow disk, in bytes per microsecond (MB/s). The time for transferring the bytes
/// does not count as part of a sync, because a longer batch does not save it.
const DISK_BYTES_PER_US: u64 = 125;
/// Time by which a sleeping thread usually misses its deadline.
const TIMER_SLACK: Duration = Duration::from_micros(if cfg!(windows) { 15_000 } else { 50 });

/// A summary of one or more writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteSummary {
    pub(super) entries: u64,
    pub(super) bytes: usize,
    /// The highest number of uncommitted entries in the log when one of the writes was issued.
    pub(super) uncommitted: u64,
    /// Whether they contain a term, a vote or a snapshot. Such writes never wait.
    pub(super) is_urgent: bool,
}

impl WriteSummary {
    fn add(&mut self, other: WriteSummary) {
        self.entries += other.entries;
        self.bytes += other.bytes;
        self.uncommitted = self.uncommitted.max(other.uncommitted);
        self.is_urgent |= other.is_urgent;
    }

    /// Returns whether a batch of these writes should be synced now.
    fn is_ready(&self) -> bool {
        self.entries >= self.uncommitted || self.bytes >= FULL_BYTES || self.is_urgent
    }
}

/// A wait before a sync. If the thread skips it, this records what it would have collected.
#[derive(Debug)]
struct Wait {
    started_at: Instant,
    /// The deadline, or when the batch became ready.
    ends_at: Instant,
    /// Number of entries at the start.
    initial_entries: u64,
    batch: WriteSummary,
    is_skipped: bool,
}

impl Wait {
    fn on_write(&mut self, write: WriteSummary, at: Instant) {
        if at <= self.ends_at {
            self.batch.add(write);
            if self.batch.is_ready() {
                self.ends_at = at;
            }
        }
    }

    /// Returns the time that this wait saves an average pending command, in seconds. It can be
    /// negative: the wait delays all of them, and saves a sync only for those that arrive during it.
    fn saving(&self, sync_time: Duration, timer_slack: Duration) -> f64 {
        let WriteSummary { entries, uncommitted, .. } = self.batch;
        let collected_share =
            (entries - self.initial_entries) as f64 / entries.max(uncommitted) as f64;
        let woken_at =
            if self.batch.is_ready() { self.ends_at } else { self.ends_at + timer_slack };
        collected_share * sync_time.as_secs_f64() - (woken_at - self.started_at).as_secs_f64()
    }
}

/// The state of the decision. For each batch, call `on_disk_free`, wait until `deadline`, write the
/// batch, and call `on_synced`. Call `on_write` for each write that is added to the batch.
#[derive(Debug)]
pub(super) struct GroupCommit {
    batch: WriteSummary,
    /// `uncommitted` of the previous batch. Its clients may not have sent their next commands yet.
    previous_uncommitted: u64,
    /// The latest wait. If it was skipped, its writes reach `on_write` only after the sync.
    wait: Option<Wait>,
    /// A low estimate of the time of a sync. `None` before the first batch.
    sync_time: Option<Duration>,
    /// The moving average of `Wait::saving`.
    saving: f64,
    /// `TIMER_SLACK`, except in tests.
    timer_slack: Duration,
}

impl Default for GroupCommit {
    fn default() -> GroupCommit {
        GroupCommit {
            batch: WriteSummary::default(),
            previous_uncommitted: 0,
            wait: None,
            sync_time: None,
            saving: 0.0,
            timer_slack: TIMER_SLACK,
        }
    }
}

impl GroupCommit {
    /// Records a write that the event loop has issued at this time.
    pub(super) fn on_write(&mut self, write: WriteSummary, at: Instant) {
        self.batch.add(write);
        if let Some(wait) = &mut self.wait {
            wait.on_write(write, at);
        }
    }

    /// Records that the batch could be written now, and decides whether it waits.
    pub(super) fn on_disk_free(&mut self, now: Instant) {
        let Some(sync_time) = self.sync_time.filter(|_| self.batch.entries > 0) else { return };
        if let Some(wait) = self.wait.take() {
            self.saving += SAVING_WEIGHT * (wait.saving(sync_time, self.timer_slack) - self.saving);
        }
        let uncommitted = self.batch.uncommitted.max(self.previous_uncommitted);
        let batch = WriteSummary { uncommitted, ..self.batch };
        self.wait = (!batch.is_ready()).then(|| Wait {
            started_at: now,
            ends_at: now + MAX_WAIT.min(sync_time / 2),
            initial_entries: batch.entries,
            batch,
            is_skipped: self.saving <= 0.0,
        });
    }

    /// Returns until when the batch waits for more writes, or `None` if it does not wait.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let wait = self.wait.as_ref()?;
        (!wait.is_skipped && now < wait.ends_at).then_some(wait.ends_at)
    }

    /// Records that the batch was written and synced, which took this long.
    pub(super) fn on_synced(&mut self, duration: Duration) {
        let batch = std::mem::take(&mut self.batch);
        if batch.entries == 0 {
            return;
        }
        self.previous_uncommitted = batch.uncommitted;
        let limit = self.sync_time.map_or(Duration::MAX, |time| time.mul_f64(MAX_SYNC_GROWTH));
        let transfer_time = Duration::from_micros(batch.bytes as u64 / DISK_BYTES_PER_US);
        self.sync_time = Some(duration.saturating_sub(transfer_time).clamp(MIN_SYNC_TIME, limit));
    }
}

#[cfg(test)]
mod tests;
