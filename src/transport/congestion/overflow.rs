//! Tells random losses from congestion, after the queue of a path has overflowed.
//!
//! A router may have no room even for a short queue. The growing window then causes frequent losses,
//! and follows plain CUBIC for a period of hundreds of round trips (`loss_rate`). The next step
//! depends on the cause of the losses in this period:
//!
//! - **Full queue:** the period is extended, up to a limit. Otherwise the window would ignore losses
//!   again, and take most of the path from other senders.
//! - **Random:** CUBIC would use only a fraction of the path. The sender may therefore keep most of
//!   its rate at the overflow. BBRv2 keeps a similar distance from its `inflight_hi`.
//!
//! A loss seems random in two cases:
//!
//! - The queue is much shorter than at the overflow, so the router had room for the datagram. TCP
//!   Veno also tells losses apart by the queue (Fu and Liew, 2003).
//! - It follows soon after the previous loss. Senders that react to losses need longer to fill the
//!   queue again. This case is for busy hosts, whose delays hide a short queue.
//!
//! Each sample with frequent losses replaces the rate, so the rate falls until losses become rare.
//! Frequent losses without a queue are not an overflow. `min_window` handles them.

use crate::ids::Time;

use super::min_window::PathState;

/// The share of its rate at the overflow that a sender may keep, as in BBRv2.
const RATE_SHARE: f64 = 0.85;
/// A loss seems random if the queue is below this share of the queue at the overflow.
const QUEUE_SHARE: f64 = 0.5;
/// A loss seems random if it follows the previous one within this number of round trips.
const REFILL_ROUND_TRIPS: u64 = 3;
/// Windows of fewer datagrams are left to `min_window`. Senders with small windows fill a queue again
/// within a few round trips, so their losses would seem random.
const MIN_SAFE_DATAGRAMS: usize = 96;
/// Delays of up to this many microseconds do not show a queue.
const MIN_QUEUE_US: u64 = 500;
/// The weight of each lost datagram in the moving average of the queue.
const DATAGRAM_WEIGHT: f64 = 1.0 / 32.0;
/// The weight of each classified loss in `random_share`. Three random ones raise it above a half.
const ROUND_TRIP_WEIGHT: f64 = 0.25;

/// The probable cause of a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossCause {
    Random,
    FullQueue,
    /// The loss does not seem random, but no queue is measurable.
    Unknown,
}

/// The last overflow of one path, and the losses since then.
#[derive(Debug, Default)]
pub(super) struct Overflow {
    /// The arrival rate at the overflow.
    bytes_per_us: f64,
    /// The queue at the overflow, in microseconds.
    full_queue_us: f64,
    /// The moving average of the queue at the times when datagrams were lost.
    queue_at_losses_us: f64,
    /// The moving average of the share of losses that seem random.
    random_share: f64,
    lost_at: Time,
}

impl Overflow {
    /// Returns the window that the sender may keep on a path with this shortest round trip, or 0.
    pub(super) fn safe_bytes(&self, shortest_us: u64, datagram_bytes: usize) -> f64 {
        let bytes = self.safe_bytes_per_us() * shortest_us as f64;
        if bytes >= (MIN_SAFE_DATAGRAMS * datagram_bytes) as f64 { bytes } else { 0.0 }
    }

    /// Returns the rate that the sender may keep despite random losses after an overflow, or 0.
    fn safe_bytes_per_us(&self) -> f64 {
        let had_queue = self.full_queue_us > MIN_QUEUE_US as f64;
        if had_queue && self.are_most_random() { RATE_SHARE * self.bytes_per_us } else { 0.0 }
    }

    /// Records that this number of datagrams was lost.
    pub(super) fn count_losses(&mut self, lost: usize, path: PathState) {
        let weight = (DATAGRAM_WEIGHT * lost as f64).min(1.0);
        self.queue_at_losses_us += weight * (path.queue_us as f64 - self.queue_at_losses_us);
    }

    /// Records that losses were frequent at this arrival rate, and restarts the classification.
    pub(super) fn on_frequent_losses(&mut self, bytes_per_us: f64) {
        (self.bytes_per_us, self.full_queue_us) = (bytes_per_us, self.queue_at_losses_us);
        self.random_share = 0.0;
    }

    /// Records a loss, and returns its probable cause. Must be called at most once per round trip.
    pub(super) fn classify_loss(
        &mut self,
        path: PathState,
        jitter_us: u64,
        now: Time,
    ) -> LossCause {
        let had_room = (path.queue_us as f64) < QUEUE_SHARE * self.full_queue_us;
        let is_soon = now.since(self.lost_at) < REFILL_ROUND_TRIPS * path.round_trip_us;
        let seems_random = had_room || is_soon;
        self.random_share += ROUND_TRIP_WEIGHT * (f64::from(seems_random) - self.random_share);
        self.lost_at = now;
        if seems_random || self.are_most_random() {
            LossCause::Random
        } else if path.queue_us > jitter_us + MIN_QUEUE_US {
            LossCause::FullQueue
        } else {
            LossCause::Unknown
        }
    }

    fn are_most_random(&self) -> bool {
        self.random_share > 0.5
    }
}

#[cfg(test)]
mod tests {
    use super::LossCause::{FullQueue, Random, Unknown};
    use super::*;

    const ROUND_TRIP_US: u64 = 50_000;
    const JITTER_US: u64 = 1_000;

    fn path(queue_us: u64) -> PathState {
        PathState { window: 100.0, round_trip_us: ROUND_TRIP_US, queue_us, has_queue: false }
    }

    fn overflow_at(queue_us: u64) -> Overflow {
        let mut overflow = Overflow::default();
        overflow.count_losses(100, path(queue_us));
        overflow.on_frequent_losses(100.0);
        overflow
    }

    /// Classifies a loss at this queue, some round trips after the previous one.
    fn lose(overflow: &mut Overflow, queue_us: u64, round_trips: u64) -> LossCause {
        let now = overflow.lost_at.plus(round_trips * ROUND_TRIP_US);
        overflow.classify_loss(path(queue_us), JITTER_US, now)
    }

    #[test]
    fn a_loss_seems_random_if_the_queue_had_room_or_no_time_to_fill() {
        let causes = [(2_400, 20), (2_600, 20), (5_000, 2), (5_000, 3)]
            .map(|(queue_us, round_trips)| lose(&mut overflow_at(5_000), queue_us, round_trips));
        assert_eq!(causes, [Random, FullQueue, Random, FullQueue]);
    }

    /// Found by a review: if the frequent losses had been random, each later loss extended the period.
    #[test]
    fn jitter_does_not_count_as_a_full_queue() {
        assert_eq!(lose(&mut overflow_at(0), JITTER_US + MIN_QUEUE_US, 20), Unknown);
    }

    #[test]
    fn the_sender_keeps_its_rate_while_most_losses_seem_random() {
        let mut overflow = overflow_at(5_000);
        let results = [0, 0, 0, 0, 5_000, 5_000]
            .map(|queue_us| (lose(&mut overflow, queue_us, 20), overflow.safe_bytes_per_us()));
        assert_eq!(results.map(|(_, rate)| rate), [0.0, 0.0, 85.0, 85.0, 85.0, 0.0]);
        assert_eq!([results[4].0, results[5].0], [Random, FullQueue]);
    }

    /// The falling rate would keep the window small, but too large for `min_window` to start.
    #[test]
    fn frequent_losses_without_a_queue_are_not_an_overflow() {
        let overflow = Overflow { random_share: 1.0, ..overflow_at(MIN_QUEUE_US) };
        assert_eq!(overflow.safe_bytes_per_us(), 0.0);
    }

    #[test]
    fn only_a_large_window_is_kept() {
        let overflow = Overflow { random_share: 1.0, ..overflow_at(5_000) };
        assert_eq!([1_000, 2_000].map(|us| overflow.safe_bytes(us, 1_000)), [0.0, 170_000.0]);
    }

    #[test]
    fn the_time_to_fill_the_queue_starts_at_the_previous_loss() {
        let mut overflow = overflow_at(5_000);
        let times = [20, 21].map(|round_trips| Time(round_trips * ROUND_TRIP_US));
        assert_eq!(
            times.map(|now| overflow.classify_loss(path(5_000), 0, now)),
            [FullQueue, Random]
        );
    }

    #[test]
    fn another_overflow_requires_new_random_losses() {
        let mut overflow = Overflow { random_share: 1.0, ..overflow_at(5_000) };
        overflow.on_frequent_losses(100.0);
        assert_eq!(overflow.safe_bytes_per_us(), 0.0);
    }
}
