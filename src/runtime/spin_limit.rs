//! Decides for how long the event loop checks for input before it sleeps (`spin_wait`).
//!
//! A write to a fast disk takes a little longer than the default of `busy_poll_us`. If the node
//! slept during each write, waking it would take a large part of the time of a commit. The limit is
//! therefore higher while the node waits for a write. This does not apply if this write or the
//! previous one has exceeded the higher limit.
//!
//! The other nodes and the clients need more time for a batch than for a single entry. So the limit
//! also grows with the length of the latest batch. Single requests do not raise it.

use std::time::Duration;

use crate::types::ids::{Index, Time};

/// The limit during a write to a fast disk, as a multiple of `busy_poll_us`.
const WRITE_FACTOR: u64 = 5;
/// The limit grows by `busy_poll_us` for each full group of this many entries in a batch.
const ENTRIES_PER_STEP: u64 = 16;
/// The limit after a long batch, as a multiple of `busy_poll_us`.
const MAX_BATCH_FACTOR: u64 = 3;
/// Time for which a batch raises the limit, in microseconds.
const BATCH_EXPIRY_US: u64 = 10_000;

/// The maximum time for which a node spins. All times are in microseconds.
#[derive(Debug)]
pub(super) struct SpinLimit {
    busy_poll_us: u64,
    /// How long the node has waited for the previous write.
    previous_write_us: u64,
    /// The end of the log after the latest iteration.
    last_index: Index,
    /// Number of entries in the latest batch, or 0 if this batch has expired.
    batch_len: u64,
    /// When the latest batch was appended.
    batch_at: Time,
}

impl SpinLimit {
    pub(super) fn new(busy_poll_us: u64) -> SpinLimit {
        SpinLimit {
            busy_poll_us,
            previous_write_us: u64::MAX,
            last_index: Index(0),
            batch_len: 0,
            batch_at: Time(0),
        }
    }

    /// Records the end of the log after an iteration. The new entries are one batch.
    pub(super) fn on_iteration(&mut self, last_index: Index, now: Time) {
        if last_index > self.last_index {
            (self.batch_len, self.batch_at) = (last_index.0 - self.last_index.0, now);
        } else if now.since(self.batch_at) > BATCH_EXPIRY_US {
            self.batch_len = 0;
        }
        self.last_index = last_index;
    }

    /// Records that the node has waited this long for a write. A time of 0 is ignored: it only
    /// means that two writes were reported together.
    pub(super) fn on_written(&mut self, waited_us: u64) {
        if waited_us > 0 {
            self.previous_write_us = waited_us;
        }
    }

    /// Returns the limit for the next wait. `waited_us` is the time for which the node has waited
    /// for the current write, if there is one.
    pub(super) fn max_time(&self, waited_us: Option<u64>) -> Duration {
        let write_limit_us = WRITE_FACTOR * self.busy_poll_us;
        let is_fast = waited_us.is_some_and(|us| us.max(self.previous_write_us) < write_limit_us);
        let batch_factor = (1 + self.batch_len / ENTRIES_PER_STEP).min(MAX_BATCH_FACTOR);
        let factor = if is_fast { WRITE_FACTOR } else { batch_factor };
        Duration::from_micros(factor * self.busy_poll_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_us(busy_poll_us: u64, previous_writes_us: &[u64], waited_us: Option<u64>) -> u128 {
        let mut limit = SpinLimit::new(busy_poll_us);
        previous_writes_us.iter().for_each(|write_us| limit.on_written(*write_us));
        limit.max_time(waited_us).as_micros()
    }

    #[test]
    fn a_node_spins_longer_only_during_a_write_to_a_fast_disk() {
        assert_eq!(limit_us(100, &[499], Some(0)), 500);
        assert_eq!(limit_us(100, &[5_000, 200], Some(0)), 500);
        assert_eq!(limit_us(100, &[499], None), 100);
        assert_eq!(limit_us(100, &[], Some(0)), 100);
        assert_eq!(limit_us(100, &[200, 500], Some(0)), 100);
    }

    /// Otherwise, a node with a full disk could use a whole core until there is space again.
    #[test]
    fn a_stalled_disk_is_not_fast() {
        assert_eq!(limit_us(100, &[200], Some(499)), 500);
        assert_eq!(limit_us(100, &[200], Some(500)), 100);
    }

    #[test]
    fn writes_that_are_reported_together_do_not_make_a_slow_disk_fast() {
        assert_eq!(limit_us(100, &[5_000, 0], Some(0)), 100);
    }

    /// Returns the limit after each iteration. Each pair contains the last index and the time.
    fn limits_us<const N: usize>(busy_poll_us: u64, iterations: [(u64, u64); N]) -> [u128; N] {
        let mut limit = SpinLimit::new(busy_poll_us);
        iterations.map(|(last_index, now)| {
            limit.on_iteration(Index(last_index), Time(now));
            limit.max_time(None).as_micros()
        })
    }

    #[test]
    fn the_limit_grows_with_the_latest_batch() {
        let iterations = [15, 31, 63, 5_000, 5_001].map(|last_index| (last_index, 0));
        assert_eq!(limits_us(100, iterations), [100, 200, 300, 300, 100]);
    }

    /// Otherwise, one batch would raise the limit for all queries that follow it.
    #[test]
    fn a_batch_raises_the_limit_only_for_a_short_time() {
        assert_eq!(limits_us(100, [(64, 5_000), (64, 15_000), (64, 15_001)]), [300, 300, 100]);
    }

    #[test]
    fn a_batch_can_replace_truncated_entries() {
        assert_eq!(limits_us(100, [(10, 0), (4, 0), (20, 0)]), [100, 100, 200]);
    }

    #[test]
    fn a_node_without_busy_polling_never_spins() {
        assert_eq!(limit_us(0, &[1], Some(0)), 0);
        assert_eq!(limits_us(0, [(64, 0)]), [0]);
    }
}
