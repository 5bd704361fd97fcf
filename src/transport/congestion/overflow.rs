//! Remembers the rate at which the queue of a path has overflowed.
//!
//! A router may have no room even for a short queue. The growing window then causes frequent losses,
//! and the path counts as congested for hundreds of round trips (`loss_rate`). If the path also
//! loses datagrams at random, CUBIC would use only a fraction of it in this time. The sender may
//! therefore keep most of its rate at the overflow while the losses seem random (`loss_cause`).
//! BBRv2 keeps a similar distance from its `inflight_hi`.
//!
//! Each sample with frequent losses replaces the rate, so the rate falls until losses become rare.
//! Frequent losses without a queue are not an overflow. `min_window` handles them.

use super::MIN_QUEUE_US;

/// The share of its rate at the overflow that a sender may keep, as in BBRv2.
const RATE_SHARE: f64 = 0.85;
/// Windows of fewer datagrams are left to `min_window`, which checks that they cause few losses.
const MIN_SAFE_DATAGRAMS: usize = 96;
/// The weight of each lost datagram in the moving average of the queue.
const DATAGRAM_WEIGHT: f64 = 1.0 / 32.0;

/// The last overflow of one path.
#[derive(Debug, Default)]
pub(super) struct Overflow {
    /// The rate that the sender may keep despite random losses, or 0.
    safe_bytes_per_us: f64,
    /// The moving average of the queue at the times when datagrams were lost.
    queue_at_losses_us: f64,
}

impl Overflow {
    /// Returns the window that the sender may keep on a path with this shortest round trip, or 0.
    pub(super) fn safe_bytes(&self, shortest_us: u64, datagram_bytes: usize) -> f64 {
        let bytes = self.safe_bytes_per_us * shortest_us as f64;
        if bytes >= (MIN_SAFE_DATAGRAMS * datagram_bytes) as f64 { bytes } else { 0.0 }
    }

    /// Records that this number of datagrams was lost at a queue of this length.
    pub(super) fn count_losses(&mut self, lost: usize, queue_us: u64) {
        let weight = (DATAGRAM_WEIGHT * lost as f64).min(1.0);
        self.queue_at_losses_us += weight * (queue_us as f64 - self.queue_at_losses_us);
    }

    /// Records that losses were frequent at this arrival rate.
    pub(super) fn on_frequent_losses(&mut self, bytes_per_us: f64) {
        let had_queue = self.queue_at_losses_us > MIN_QUEUE_US as f64;
        self.safe_bytes_per_us = if had_queue { RATE_SHARE * bytes_per_us } else { 0.0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overflow_at(queue_us: u64) -> Overflow {
        let mut overflow = Overflow::default();
        overflow.count_losses(100, queue_us);
        overflow.on_frequent_losses(100.0);
        overflow
    }

    /// The falling rate would keep the window small, but too large for `min_window` to start.
    #[test]
    fn frequent_losses_without_a_queue_are_not_an_overflow() {
        assert_eq!(overflow_at(MIN_QUEUE_US).safe_bytes(50_000, 1_000), 0.0);
    }

    #[test]
    fn only_a_large_window_is_kept() {
        let overflow = overflow_at(5_000);
        assert_eq!([1_000, 2_000].map(|us| overflow.safe_bytes(us, 1_000)), [0.0, 170_000.0]);
    }
}
