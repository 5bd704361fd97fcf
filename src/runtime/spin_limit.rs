//! Decides for how long the event loop checks for input before it sleeps (`spin_wait`).
//!
//! A write to a fast disk takes a little longer than the default of `busy_poll_us`. If the node
//! slept during each write, waking it would take a large part of the time of a commit. The limit is
//! therefore higher while the node waits for a write. This does not apply if this write or the
//! previous one has exceeded the higher limit.

use std::time::Duration;

/// The limit during a write to a fast disk, as a multiple of `busy_poll_us`.
const WRITE_FACTOR: u64 = 5;

/// The maximum time for which a node spins. All arguments are in microseconds.
#[derive(Debug)]
pub(super) struct SpinLimit {
    busy_poll_us: u64,
    /// How long the node has waited for the previous write.
    previous_write_us: u64,
}

impl SpinLimit {
    pub(super) fn new(busy_poll_us: u64) -> SpinLimit {
        SpinLimit { busy_poll_us, previous_write_us: u64::MAX }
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
        Duration::from_micros(if is_fast { write_limit_us } else { self.busy_poll_us })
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

    #[test]
    fn a_node_without_busy_polling_never_spins() {
        assert_eq!(limit_us(0, &[1], Some(0)), 0);
    }
}
