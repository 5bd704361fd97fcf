//! Decides for how long the event loop checks for input before it sleeps (`spin_wait`).
//!
//! A write to a fast disk takes a little longer than `busy_poll_us`. If the node slept during each
//! write, waking it would take a large part of the time of a commit. The limit is therefore higher
//! while the node waits for a write, if the previous write was complete within this higher limit.

use std::time::Duration;

/// The limit during a write to a fast disk, as a multiple of `busy_poll_us`.
const WRITE_FACTOR: u64 = 5;

/// The maximum time for which a node spins.
#[derive(Debug)]
pub(super) struct SpinLimit {
    busy_poll_us: u64,
    is_disk_fast: bool,
}

impl SpinLimit {
    pub(super) fn new(busy_poll_us: u64) -> SpinLimit {
        SpinLimit { busy_poll_us, is_disk_fast: false }
    }

    /// Records that the node has waited this long for a write, in microseconds.
    pub(super) fn on_written(&mut self, waited_us: u64) {
        self.is_disk_fast = waited_us < WRITE_FACTOR * self.busy_poll_us;
    }

    /// Returns the limit for the next wait. `is_writing` is true if a write is not complete yet.
    pub(super) fn max_time(&self, is_writing: bool) -> Duration {
        let factor = if is_writing && self.is_disk_fast { WRITE_FACTOR } else { 1 };
        Duration::from_micros(factor * self.busy_poll_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limits without and with a pending write, in microseconds.
    fn limits_after_writes(busy_poll_us: u64, writes_us: &[u64]) -> [u128; 2] {
        let mut limit = SpinLimit::new(busy_poll_us);
        writes_us.iter().for_each(|waited_us| limit.on_written(*waited_us));
        [false, true].map(|is_writing| limit.max_time(is_writing).as_micros())
    }

    #[test]
    fn a_node_spins_longer_only_during_a_write_to_a_fast_disk() {
        assert_eq!(limits_after_writes(100, &[]), [100, 100]);
        assert_eq!(limits_after_writes(100, &[499]), [100, 500]);
        assert_eq!(limits_after_writes(100, &[200, 500]), [100, 100]);
        assert_eq!(limits_after_writes(100, &[5_000, 200]), [100, 500]);
    }

    #[test]
    fn a_node_without_busy_polling_never_spins() {
        assert_eq!(limits_after_writes(0, &[0]), [0, 0]);
    }
}
