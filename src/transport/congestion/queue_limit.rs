//! Limits the queue that a node builds in front of a slow link.
//!
//! CUBIC fills each queue until it overflows. Some queues hold the traffic of a second or more, and
//! the heartbeats to all members wait in them, too. So the window also shrinks if round trips
//! become too long for the election timeout.

/// The highest `QueueLimit::delay_us`, even with long election timeouts.
const MAX_DELAY_US: u64 = 400_000;
/// The lowest and the highest `QueueLimit::min_window_bytes`.
const LOWEST_MIN_WINDOW_BYTES: u64 = 16 << 10;
const HIGHEST_MIN_WINDOW_BYTES: u64 = 128 << 10;
/// The rate of a slow link in bytes per millisecond (14 Mbit/s). The minimum windows of all paths
/// add up to what this link sends in one election timeout.
const SLOW_LINK_BYTES_PER_MS: u64 = 1_750;

/// The longest queue that the window of a path may cause.
#[derive(Clone, Copy, Debug)]
pub struct QueueLimit {
    /// The window shrinks while queues delay datagrams by more than this, in microseconds.
    pub(super) delay_us: u64,
    /// It does not shrink below this size, because other senders may have filled the queue.
    pub(super) min_window_bytes: f64,
}

impl QueueLimit {
    /// The limit of a single path with long election timeouts.
    pub(super) const MAX: QueueLimit =
        QueueLimit { delay_us: MAX_DELAY_US, min_window_bytes: HIGHEST_MIN_WINDOW_BYTES as f64 };

    /// Returns the limit for each of a node's `paths`. `election_timeout_us` is its shortest
    /// election timeout. A queue may take two thirds of it; the heartbeat interval needs the rest.
    pub fn new(election_timeout_us: u64, paths: usize) -> QueueLimit {
        let total_bytes = election_timeout_us / 1_000 * SLOW_LINK_BYTES_PER_MS;
        let share = total_bytes / paths.max(1) as u64;
        QueueLimit {
            delay_us: (election_timeout_us / 3 * 2).min(MAX_DELAY_US),
            min_window_bytes: share.clamp(LOWEST_MIN_WINDOW_BYTES, HIGHEST_MIN_WINDOW_BYTES) as f64,
        }
    }

    /// Returns the delay at which slow start ends, in microseconds. It is well below the limit,
    /// because the queue doubles before the sender notices it. It is at least half a round trip,
    /// because the bursts of slow start cause this delay even if the path is not full.
    pub(super) fn slow_start_delay_us(self, shortest_round_trip_us: u64) -> u64 {
        (self.delay_us / 3).max(shortest_round_trip_us / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_depends_on_the_election_timeout_and_the_number_of_paths() {
        let limit = |timeout_ms: u64, paths| {
            let limit = QueueLimit::new(1_000 * timeout_ms, paths);
            (limit.delay_us / 1_000, limit.min_window_bytes as usize >> 10)
        };
        assert_eq!(
            [limit(150, 2), limit(150, 8), limit(150, 255)],
            [(100, 128), (100, 32), (100, 16)]
        );
        assert_eq!(limit(10_000, 8), (400, 128));
    }
}
