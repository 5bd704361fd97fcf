//! Gives the congestion window a minimum size while losses have another cause than this sender.
//!
//! If losses make its window tiny, a sender is *starved*. The path may lose datagrams at random, or
//! another sender may ignore losses. A minimum window then keeps the cluster usable. But the fair
//! share of the path may also be tiny. A minimum window would then starve the other senders.
//!
//! To tell these cases apart, the sender compares two loss rates. It measures the *background* rate
//! while its window is small. During a *period*, the minimum grows as long as the loss rate stays
//! close to the background rate. If the loss rate rises, the minimum shrinks, or the period ends.
//!
//! ```text
//!   window │╲        ╭────╮        ╭──╮ ╭──────────╮
//!          │ ╲      ╱      ╲      ╱   ╰─╯           ╲
//!          │  ╲____╱        ╲____╱    more losses    ╲____
//!          └───────┴──────┴──────┴─────────────────┴──────► time
//!                   period  pause   longer period    pause
//! ```
//!
//! A *pause* follows each period, and shows whether the cause is gone. Copa switches between two
//! modes for the same reason (Arun and Balakrishnan, 2018). The planned ends of periods are aligned
//! on the node's clock, so similar paths of a node usually pause together. Otherwise each of them
//! would take the losses that the others cause for background losses.
//!
//! Two kinds of periods tolerate more losses. On a *crowded* path, another sender seems to keep the
//! queue full. A *trial* starts when losses first become frequent, before the sender is starved.
//! In both, the sender can take more than its share. On a path with many random losses, each pause
//! slows down large transfers for 20 or more round trips.

#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use crate::types::ids::Time;

use super::{BETA, MIN_MEASUREMENT_US};

/// A sender is starved if a loss leaves it at most this many datagrams. CUBIC gets such a window at
/// a loss rate of about 2 %.
const STARVED_DATAGRAMS: f64 = 8.0;
/// A window of up to this many datagrams is small. The minimum has this size when a period starts.
const SMALL_DATAGRAMS: f64 = 32.0;
/// A period fails if the minimum falls below this many datagrams.
const USEFUL_DATAGRAMS: f64 = 16.0;
/// The largest minimum window, in bytes.
const MAX_BYTES: f64 = 327_680.0;
/// The usual rate that the minimum allows at a full queue, which is 20 Mbit/s. Senders that react
/// to losses make room for a larger window, so the loss rate does not show the harm to them.
const FULL_QUEUE_BYTES_PER_US: f64 = 2.5;
/// The minimum grows by this factor in each round trip. After its first reduction and in a trial,
/// it grows by one datagram.
const GROWTH_FACTOR: f64 = 1.4;

/// A period tolerates this multiple of the background loss rate, up to `MAX_LOSS_RATE`.
const TOLERANCE_FACTOR: f64 = 1.5;
const MAX_LOSS_RATE: f64 = 0.5;
/// The minimum queue of a crowded path in microseconds. Busy hosts often cause shorter delays.
const CROWDED_QUEUE_US: u64 = 15_000;
/// A period on a crowded path tolerates at least this loss rate. At a lower one, BBR takes nearly
/// the whole path.
const CROWDED_LOSS_RATE: f64 = 0.25;
/// Losses may exceed the tolerated number by this share of the window, and at least by
/// `MIN_MARGIN_DATAGRAMS`. They often occur in bursts.
const MARGIN_SHARE: f64 = 0.3;
const MIN_MARGIN_DATAGRAMS: f64 = 12.0;

/// Another trial requires this many round trips without calls of `on_many_losses`. A path that was
/// idle for as long also forgets its background losses.
const QUIET_ROUND_TRIPS: u64 = 1_024;
/// The minimum at the start of a trial.
const TRIAL_DATAGRAMS: f64 = 96.0;
/// A trial tolerates at least this loss rate, because the background rate may be unknown.
const TRIAL_LOSS_RATE: f64 = 0.15;

/// The approximate length of a period, in round trips.
const PERIOD_ROUND_TRIPS: RangeInclusive<u64> = 16..=1_024;
const TRIAL_ROUND_TRIPS: u64 = 64;
/// If a period starts within this number of round trips after a pause, it is `PERIOD_FACTOR` times
/// as long as the previous one, unless that has failed.
const RELAPSE_ROUND_TRIPS: u64 = 64;
const PERIOD_FACTOR: u64 = 8;
/// The length of a pause, in round trips. It grows by `PAUSE_FACTOR` if periods fail repeatedly.
const PAUSE_ROUND_TRIPS: RangeInclusive<u64> = 12..=256;
const PAUSE_FACTOR: u64 = 4;
/// In periods and pauses, shorter round trips count as this long, in microseconds. A starved sender
/// often waits for a timeout, which takes at least this time.
const MIN_ROUND_TRIP_US: u64 = 10_000;

/// The current state of a path.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathState {
    /// The size of the congestion window in datagrams.
    pub(super) window: f64,
    pub(super) round_trip_us: u64,
    /// The part of the round trip that datagrams spend in queues.
    pub(super) queue_us: u64,
    /// Whether this is more than a short queue, so that a larger window would not be faster.
    pub(super) has_queue: bool,
}

impl PathState {
    /// Returns whether the queue may belong to a sender that ignores losses, such as BBR. BBR keeps
    /// twice the capacity in flight, so it overflows only a queue of up to half of the round trip.
    pub(super) fn is_crowded(&self) -> bool {
        (CROWDED_QUEUE_US..=self.round_trip_us / 2).contains(&self.queue_us)
    }

    fn duration_us(&self, round_trips: u64) -> u64 {
        round_trips * self.round_trip_us.max(MIN_ROUND_TRIP_US)
    }
}

/// The recent losses with a small window, outside of periods.
#[derive(Clone, Copy, Debug, Default)]
struct BackgroundLosses {
    datagrams: f64,
    lost: f64,
}

impl BackgroundLosses {
    /// The share of the counts that is left after a round trip.
    const DECAY: f64 = 0.97;
    /// The rate includes one assumed loss in this many datagrams, because there may be few others.
    const ASSUMED_DATAGRAMS: f64 = 30.0;

    fn decay(&mut self) {
        self.datagrams *= Self::DECAY;
        self.lost *= Self::DECAY;
    }

    fn rate(&self) -> f64 {
        (self.lost + 1.0) / (self.datagrams + Self::ASSUMED_DATAGRAMS)
    }
}

/// A time in which the minimum applies.
#[derive(Clone, Copy, Debug, Default)]
struct Period {
    started_at: Time,
    ends_at: Time,
    /// The planned length, or 0 if the period has failed.
    round_trips: u64,
    /// The size of the minimum window.
    datagrams: f64,
    is_trial: bool,
    is_crowded: bool,
    tolerated_rate: f64,
    /// Number of losses beyond the tolerated ones since the last reduction. It can be negative.
    excess_losses: f64,
    grows_quickly: bool,
}

impl Period {
    /// Adapts the minimum to the losses. Must be called once for each round trip.
    fn adapt(&mut self, path: PathState) {
        let margin = (MARGIN_SHARE * path.window).max(MIN_MARGIN_DATAGRAMS);
        self.excess_losses = self.excess_losses.max(-margin);
        let used = self.datagrams.min(path.window);
        if self.excess_losses > margin {
            (self.datagrams, self.excess_losses, self.grows_quickly) = (BETA * used, 0.0, false);
        } else if self.excess_losses <= 0.0 && (self.is_crowded || !path.has_queue) {
            let larger = if self.grows_quickly { GROWTH_FACTOR * used } else { used + 1.0 };
            self.datagrams = self.datagrams.max(larger);
        }
    }
}

/// The minimum window of one path.
#[derive(Debug, Default)]
pub(super) struct MinWindow {
    background: BackgroundLosses,
    /// The current or last period.
    period: Period,
    pause_ends_at: Time,
    /// The previous values of `period` and `pause_ends_at`, which `undo_since` restores.
    previous: (Period, Time),
    /// The length of the pause after the last failed period, or 0 if a long period has followed.
    pause_round_trips: u64,
    round_trip_started_at: Time,
    many_losses_at: Option<Time>,
}

impl MinWindow {
    /// Returns the minimum for datagrams of this size, or 0 if none applies.
    pub(super) fn bytes(&self, datagram_bytes: usize, now: Time) -> f64 {
        let datagrams = if now < self.period.ends_at { self.period.datagrams } else { 0.0 };
        (datagrams * datagram_bytes as f64).min(MAX_BYTES)
    }

    /// Returns the minimum while a full queue causes the losses. Unless the path is crowded, it allows
    /// at most `FULL_QUEUE_BYTES_PER_US`, or `STARVED_DATAGRAMS` if that is more.
    pub(super) fn bytes_at_full_queue(
        &self,
        datagram_bytes: usize,
        round_trip_us: u64,
        now: Time,
    ) -> f64 {
        let bytes = self.bytes(datagram_bytes, now);
        let starved_bytes = STARVED_DATAGRAMS * datagram_bytes as f64;
        let max_bytes = (FULL_QUEUE_BYTES_PER_US * round_trip_us as f64).max(starved_bytes);
        if self.period.is_crowded { bytes } else { bytes.min(max_bytes) }
    }

    /// Records how many datagrams have arrived, and how many were lost.
    pub(super) fn add(&mut self, arrived: usize, lost: usize, path: PathState, now: Time) {
        let (datagrams, lost) = ((arrived + lost) as f64, lost as f64);
        if now < self.period.ends_at {
            self.period.excess_losses += lost - self.period.tolerated_rate * datagrams;
        } else if self.shows_background(path, now) {
            self.background.datagrams += datagrams;
            self.background.lost += lost;
        }
        if now.since(self.round_trip_started_at) >= path.round_trip_us.max(MIN_MEASUREMENT_US) {
            self.end_round_trip(path, now);
        }
    }

    /// Returns whether the window is small, and the losses of the last period have been detected.
    fn shows_background(&self, path: PathState, now: Time) -> bool {
        path.window <= SMALL_DATAGRAMS && now.since(self.period.ends_at) > 2 * path.round_trip_us
    }

    fn end_round_trip(&mut self, path: PathState, now: Time) {
        let started_at = std::mem::replace(&mut self.round_trip_started_at, now);
        if now.since(started_at) >= path.duration_us(QUIET_ROUND_TRIPS) {
            // The path may have changed while it was idle.
            self.background = BackgroundLosses::default();
        }
        if now >= self.period.ends_at {
            return self.background.decay();
        }
        self.period.adapt(path);
        if self.period.datagrams < USEFUL_DATAGRAMS {
            self.period = Period { ends_at: now, ..Period::default() };
            self.pause_round_trips =
                clamp(PAUSE_FACTOR * self.pause_round_trips, PAUSE_ROUND_TRIPS);
            self.pause_ends_at = now.plus(path.duration_us(self.pause_round_trips));
        }
    }

    /// Records that a loss has reduced the window. Starts a period if the sender is starved.
    pub(super) fn on_reduced(&mut self, path: PathState, now: Time) {
        if path.window > STARVED_DATAGRAMS || now < self.pause_ends_at {
            return;
        }
        if self.period.round_trips > *PERIOD_ROUND_TRIPS.start() {
            self.pause_round_trips = 0;
        }
        let is_relapse = now.since(self.pause_ends_at) < path.duration_us(RELAPSE_ROUND_TRIPS);
        let longer = if is_relapse { PERIOD_FACTOR * self.period.round_trips } else { 0 };
        let is_crowded = path.is_crowded();
        let min_rate = if is_crowded { CROWDED_LOSS_RATE } else { 0.0 };
        let period = Period {
            round_trips: clamp(longer, PERIOD_ROUND_TRIPS),
            datagrams: SMALL_DATAGRAMS,
            tolerated_rate: self.tolerated_rate(min_rate),
            is_crowded,
            grows_quickly: true,
            ..Period::default()
        };
        self.start(period, path, now);
    }

    /// Records one of many losses that this sender has probably not caused. The first one after a
    /// long time starts a trial, although the sender is not starved yet. So a path stays fast when
    /// it starts to lose datagrams at random, or becomes crowded.
    pub(super) fn on_many_losses(&mut self, path: PathState, now: Time) {
        let previous_at = self.many_losses_at.replace(now);
        let is_first =
            previous_at.is_none_or(|at| now.since(at) >= path.duration_us(QUIET_ROUND_TRIPS));
        // A trial replaces a short period, but neither a long one nor the pause after a failure.
        let is_short = self.period.round_trips == *PERIOD_ROUND_TRIPS.start();
        if is_first && (is_short || now >= self.pause_ends_at) {
            let is_crowded = path.is_crowded();
            let min_rate = if is_crowded { CROWDED_LOSS_RATE } else { TRIAL_LOSS_RATE };
            let trial = Period {
                round_trips: TRIAL_ROUND_TRIPS,
                datagrams: TRIAL_DATAGRAMS,
                is_trial: true,
                is_crowded,
                tolerated_rate: self.tolerated_rate(min_rate),
                ..Period::default()
            };
            self.start(trial, path, now);
        }
    }

    fn tolerated_rate(&self, min_rate: f64) -> f64 {
        (TOLERANCE_FACTOR * self.background.rate()).clamp(min_rate, MAX_LOSS_RATE)
    }

    fn start(&mut self, period: Period, path: PathState, now: Time) {
        let ends_at = aligned_end(path.duration_us(period.round_trips), now);
        self.previous = (self.period, self.pause_ends_at);
        self.period = Period { started_at: now, ends_at, ..period };
        self.pause_ends_at = ends_at.plus(path.duration_us(*PAUSE_ROUND_TRIPS.start()));
    }

    /// Cancels a period that the losses since this time have started, because a datagram was only
    /// late. A period that has failed keeps its pause.
    pub(super) fn undo_since(&mut self, first_loss_at: Time) {
        if self.period.round_trips == 0 || self.period.started_at < first_loss_at {
            return;
        }
        if self.period.is_trial {
            self.many_losses_at = None;
        }
        (self.period, self.pause_ends_at) = std::mem::take(&mut self.previous);
    }
}

/// Returns the end of a period that starts now, and lasts 0.5 to 1.5 times `length_us`. It is a
/// multiple of a power of two, so that slightly different lengths usually have the same end.
fn aligned_end(length_us: u64, now: Time) -> Time {
    Time(now.plus(length_us / 2).0.next_multiple_of(1 << length_us.ilog2()))
}

fn clamp(value: u64, range: RangeInclusive<u64>) -> u64 {
    value.clamp(*range.start(), *range.end())
}
