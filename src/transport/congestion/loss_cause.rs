//! Distinguishes random losses from losses at a full queue.
//!
//! A router drops datagrams when its queue is longest. So these losses occur at the *peaks* of the
//! round trip time, whereas random losses occur at any time.
//!
//! ```text
//!   round trip │     x     x     x        │   ╭─╮  x─╮    ╭╮
//!              │   ╱ │   ╱ │   ╱ │        │ ─x╯ ╰──╯ ╰─x──╯╰─x        x: loss
//!              │ ╱   ╰─╱   ╰─╱   ╰        │
//!              └────────────────► time    └────────────────► time
//!                  full queue                 random losses
//! ```
//!
//! The length of the queue alone does not show the cause. Another path of this node may keep a
//! short queue on a link with random losses. Each loss is therefore compared with the round trips
//! since the previous one. Some random losses also occur at a peak, so a *score* combines the
//! results of several losses.

use crate::types::ids::Time;

use super::MIN_QUEUE_US;
use super::min_window::PathState;

/// A round trip is a peak if it exceeds the mean by this many standard deviations.
const PEAK_DEVIATIONS: f64 = 0.5;
/// A loss at a full queue adds one to the score, up to `MAX_SCORE`. Any other loss subtracts
/// `RANDOM_WEIGHT`. So the score rises only if more than two of three losses are at a full queue.
const MAX_SCORE: u8 = 8;
const RANDOM_WEIGHT: u8 = 2;
/// From this score on, a full queue counts as the cause.
const FULL_QUEUE_SCORE: u8 = 4;
/// The result expires after this many round trips without a loss, because the other senders may be
/// gone. Each point of the score above `FULL_QUEUE_SCORE` doubles this time.
const EXPIRY_ROUND_TRIPS: u64 = 16;

/// The state of the queue when a loss is detected.
#[derive(Clone, Copy, Debug)]
pub(super) enum QueueState {
    /// The delays of the hosts explain the round trip time.
    Empty,
    /// There is a queue, but it may have room.
    Occupied,
    /// The queue is long, and many datagrams are lost. A queue that is always full has no peaks.
    Overloaded,
}

impl QueueState {
    /// Classifies the queue of a path. Only half of the jitter counts as a delay of the hosts,
    /// because the jitter also includes the changes of a short queue.
    pub(super) fn new(path: PathState, jitter_us: u64, has_many_losses: bool) -> QueueState {
        if has_many_losses && path.has_queue {
            QueueState::Overloaded
        } else if path.queue_us > jitter_us / 2 + MIN_QUEUE_US {
            QueueState::Occupied
        } else {
            QueueState::Empty
        }
    }
}

/// The round trip times since the last loss, in microseconds.
#[derive(Debug, Default)]
struct RoundTrips {
    count: f64,
    sum: f64,
    sum_of_squares: f64,
    latest: f64,
}

impl RoundTrips {
    fn is_at_peak(&self) -> bool {
        let count = self.count.max(1.0);
        let mean = self.sum / count;
        let variance = (self.sum_of_squares / count - mean * mean).max(0.0);
        self.latest > mean + PEAK_DEVIATIONS * variance.sqrt()
    }
}

/// The probable cause of the recent losses on one path.
#[derive(Debug)]
pub(super) struct LossCause {
    round_trips: RoundTrips,
    score: u8,
    expires_at: Time,
}

impl LossCause {
    /// Creates the state of a new path, on which one loss determines the cause.
    pub(super) fn new() -> LossCause {
        let score = FULL_QUEUE_SCORE - 1;
        LossCause { round_trips: RoundTrips::default(), score, expires_at: Time(0) }
    }

    /// Returns whether a full queue has probably caused the recent losses.
    pub(super) fn is_full_queue(&self, now: Time) -> bool {
        self.score >= FULL_QUEUE_SCORE && now < self.expires_at
    }

    /// Records the round trip of a single datagram.
    pub(super) fn add_round_trip(&mut self, sample_us: u64) {
        let sample = sample_us as f64;
        self.round_trips.count += 1.0;
        self.round_trips.sum += sample;
        self.round_trips.sum_of_squares += sample * sample;
        self.round_trips.latest = sample;
    }

    /// Records a loss. Must be called at most once for each round trip.
    pub(super) fn on_lost(&mut self, queue: QueueState, round_trip_us: u64, now: Time) {
        let round_trips = std::mem::take(&mut self.round_trips);
        let was_full = match queue {
            QueueState::Empty => false,
            QueueState::Occupied => round_trips.is_at_peak(),
            QueueState::Overloaded => true,
        };
        if !was_full && now >= self.expires_at {
            self.require_confirmation();
        }
        self.score = match was_full {
            true => (self.score + 1).min(MAX_SCORE),
            false => self.score.saturating_sub(RANDOM_WEIGHT),
        };
        let valid_round_trips = EXPIRY_ROUND_TRIPS << self.score.saturating_sub(FULL_QUEUE_SCORE);
        self.expires_at = now.plus(valid_round_trips * round_trip_us);
    }

    /// Lowers the score, so that a full queue counts as the cause only after another loss.
    pub(super) fn require_confirmation(&mut self) {
        self.score = self.score.min(FULL_QUEUE_SCORE - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::QueueState::{Empty, Occupied, Overloaded};
    use super::*;

    /// Records these round trips and a loss. Returns whether a full queue counts as the cause.
    fn lose(cause: &mut LossCause, round_trips_ms: &[u64], queue: QueueState) -> bool {
        round_trips_ms.iter().for_each(|ms| cause.add_round_trip(1_000 * ms));
        cause.on_lost(queue, 1_000, Time(0));
        cause.is_full_queue(Time(0))
    }

    #[test]
    fn a_loss_at_a_peak_shows_a_full_queue() {
        let is_full = |round_trips_ms| lose(&mut LossCause::new(), round_trips_ms, Occupied);
        assert!(is_full(&[50, 60, 59]));
        assert!(!is_full(&[50, 60, 57]), "only slightly above the mean");
        assert!(!is_full(&[60, 60, 60]), "a constant queue");
        assert!(!is_full(&[]));
    }

    #[test]
    fn peaks_do_not_matter_if_the_queue_is_empty_or_overloaded() {
        assert!(!lose(&mut LossCause::new(), &[50, 60], Empty));
        assert!(lose(&mut LossCause::new(), &[60, 50], Overloaded));
    }

    #[test]
    fn a_lasting_increase_is_only_one_peak() {
        let mut cause = LossCause::new();
        assert!(lose(&mut cause, &[50, 50, 50, 60], Occupied));
        assert!(!lose(&mut cause, &[60, 60], Occupied));
    }

    #[test]
    fn an_established_cause_changes_only_after_several_losses() {
        let mut cause = LossCause::new();
        let full_counts = [Overloaded, Empty, Overloaded]
            .map(|queue| (0..10).filter(|_| lose(&mut cause, &[], queue)).count());
        assert_eq!(full_counts, [10, 2, 7]);
    }

    #[test]
    fn the_result_expires_later_with_each_loss_that_confirms_it() {
        let mut cause = LossCause::new();
        let round_trips = [(); 6].map(|()| {
            lose(&mut cause, &[], Overloaded);
            (0..1_000).filter(|ms| cause.is_full_queue(Time(1_000 * ms))).count()
        });
        assert_eq!(round_trips, [16, 32, 64, 128, 256, 256]);
    }

    /// Found by a review: a random loss renewed the result of an earlier transfer.
    #[test]
    fn only_a_loss_at_a_full_queue_renews_an_expired_result() {
        let is_renewed = |queue| {
            let mut cause = LossCause { score: MAX_SCORE, ..LossCause::new() };
            lose(&mut cause, &[], queue)
        };
        assert_eq!([Empty, Overloaded].map(is_renewed), [false, true]);
    }
}
