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

#[cfg(test)]
mod tests {
    use super::*;

    const DATAGRAM: usize = 1_000;
    const ROUND_TRIP_US: u64 = 50_000;

    /// A sender whose window is its minimum, or `STARVED_DATAGRAMS` if there is none.
    #[derive(Default)]
    struct Sender {
        min_window: MinWindow,
        queue_us: u64,
        now: Time,
    }

    impl Sender {
        /// Returns a sender at the start of a long period. It has measured this background loss rate.
        fn starved(loss_percent: usize, queue_us: u64) -> Sender {
            let mut sender = Sender { queue_us, ..Sender::default() };
            for _ in 0..2 {
                while sender.now < sender.min_window.pause_ends_at {
                    sender.run(1, loss_percent);
                }
                sender.run(20, loss_percent);
                sender.on_starved();
            }
            sender
        }

        fn datagrams(&self) -> usize {
            self.min_window.bytes(DATAGRAM, self.now) as usize / DATAGRAM
        }

        fn path(&self) -> PathState {
            let (window, queue_us) =
                (STARVED_DATAGRAMS.max(self.datagrams() as f64), self.queue_us);
            PathState { window, round_trip_us: ROUND_TRIP_US, queue_us, has_queue: queue_us > 0 }
        }

        fn wait(&mut self, round_trips: u64) {
            self.now = self.now.plus(round_trips * ROUND_TRIP_US);
        }

        /// Sends 100 datagrams in each round trip. Returns the minimum afterwards.
        fn run(&mut self, round_trips: usize, loss_percent: usize) -> usize {
            for _ in 0..round_trips {
                self.wait(1);
                self.min_window.add(100 - loss_percent, loss_percent, self.path(), self.now);
            }
            self.datagrams()
        }

        fn on_starved(&mut self) {
            let path = PathState { window: STARVED_DATAGRAMS, ..self.path() };
            self.min_window.on_reduced(path, self.now);
        }

        /// Starves the sender after the pause. Returns the length of the period in round trips.
        fn next_period(&mut self, after_round_trips: u64) -> u64 {
            self.now = self.min_window.pause_ends_at;
            self.wait(after_round_trips);
            self.on_starved();
            self.min_window.period.round_trips
        }

        /// Lets the next period fail. Returns the length of the pause in round trips.
        fn fail_period(&mut self) -> u64 {
            self.next_period(0);
            while self.run(1, 90) > 0 {}
            self.min_window.pause_ends_at.since(self.now) / ROUND_TRIP_US
        }
    }

    #[test]
    fn the_minimum_grows_while_the_loss_rate_stays_the_same() {
        for loss_percent in [3, 25] {
            let mut sender = Sender::starved(loss_percent, 0);
            assert_eq!(
                [0, 1, 1, 6].map(|trips| sender.run(trips, loss_percent)),
                [32, 44, 61, 327]
            );
        }
    }

    /// Pitfall: own-losses-seem-random.
    #[test]
    fn a_period_fails_if_the_loss_rate_doubles() {
        assert_eq!([14, 20].map(|percent| Sender::starved(10, 0).run(10, percent)), [327, 0]);
    }

    #[test]
    fn the_minimum_grows_slowly_after_a_reduction() {
        let mut sender = Sender::starved(3, 0);
        assert_eq!([sender.run(1, 30), sender.run(10, 3)], [22, 32]);
    }

    #[test]
    fn a_long_time_without_losses_allows_only_one_burst_of_them() {
        let mut sender = Sender::starved(10, 0);
        assert_eq!([sender.run(50, 0), sender.run(2, 90), sender.run(1, 90)], [327, 327, 228]);
    }

    #[test]
    fn a_period_never_tolerates_the_loss_of_most_datagrams() {
        assert_eq!(Sender::starved(45, 0).run(10, 60), 0);
    }

    #[test]
    fn only_a_crowded_path_allows_more_losses_and_growth_despite_a_queue() {
        let datagrams_at = |loss_percent| {
            [14_999, 15_000, 25_000, 25_001].map(|us| Sender::starved(3, us).run(10, loss_percent))
        };
        assert_eq!([3, 20, 30].map(datagrams_at), [[32, 327, 327, 32], [0, 327, 327, 0], [0; 4]]);
    }

    #[test]
    fn the_background_excludes_the_losses_of_large_windows_and_of_the_last_period() {
        let rises = |window, round_trips| {
            let mut sender = Sender::starved(3, 0);
            sender.now = sender.min_window.period.ends_at;
            sender.wait(round_trips);
            sender.min_window.add(0, 1_000, PathState { window, ..sender.path() }, sender.now);
            sender.min_window.background.rate() > 0.1
        };
        assert_eq!([rises(32.0, 3), rises(33.0, 3), rises(32.0, 2)], [true, false, false]);
    }

    #[test]
    fn old_background_losses_are_forgotten() {
        for (idle_round_trips, busy_round_trips) in [(QUIET_ROUND_TRIPS, 1), (0, 100)] {
            let mut sender = Sender::default();
            sender.run(100, 30);
            sender.wait(idle_round_trips);
            sender.run(busy_round_trips, 0);
            assert!(
                sender.min_window.background.rate() < 0.04,
                "{idle_round_trips} idle round trips"
            );
        }
    }

    #[test]
    fn periods_become_longer_while_the_cause_remains() {
        let mut sender = Sender::default();
        let periods = [10, 63, 10, 10, 64].map(|round_trips| sender.next_period(round_trips));
        assert_eq!(periods, [16, 128, 1_024, 1_024, 16]);
    }

    #[test]
    fn pauses_become_longer_until_a_long_period_succeeds() {
        let mut sender = Sender::default();
        assert_eq!([(); 4].map(|()| sender.fail_period()), [12, 48, 192, 256]);
        assert_eq!([sender.next_period(0), sender.next_period(0)], [16, 128]);
        assert_eq!(sender.fail_period(), 12);
    }

    #[test]
    fn losses_during_a_period_or_a_pause_do_not_start_another_period() {
        let mut sender = Sender::starved(3, 0);
        let ends_at = sender.min_window.period.ends_at;
        for now in [Time(ends_at.0 - 1), ends_at.plus(11 * ROUND_TRIP_US)] {
            sender.now = now;
            sender.on_starved();
            assert_eq!(sender.min_window.period.ends_at, ends_at);
        }
    }

    #[test]
    fn similar_periods_end_together() {
        let ends = [(700, 1_000), (900, 950), (1_000, 800)];
        assert_eq!(
            ends.map(|(length_us, now)| aligned_end(length_us, Time(now))),
            [Time(1_536); 3]
        );
    }

    #[test]
    fn only_the_first_random_loss_after_a_long_time_starts_a_trial() {
        let mut sender = Sender::default();
        let datagrams = [0, 31, 65, 1_023, 1_024].map(|round_trips| {
            sender.wait(round_trips);
            sender.min_window.on_many_losses(sender.path(), sender.now);
            sender.datagrams()
        });
        assert_eq!(datagrams, [96, 96, 0, 0, 96]);
    }

    #[test]
    fn a_trial_replaces_neither_a_long_period_nor_the_pause_after_a_failure() {
        let mut sender = Sender::starved(3, 0);
        sender.run(10, 3);
        sender.min_window.on_many_losses(sender.path(), sender.now);
        assert_eq!(sender.datagrams(), 327);

        let mut sender = Sender::default();
        sender.fail_period();
        sender.min_window.on_many_losses(sender.path(), sender.now);
        assert_eq!(sender.datagrams(), 0);
    }

    #[test]
    fn a_cancelled_trial_restores_the_previous_period_and_can_start_again() {
        let mut sender = Sender::default();
        sender.on_starved();
        for _ in 0..2 {
            sender.wait(1);
            sender.min_window.on_many_losses(sender.path(), sender.now);
            assert_eq!(sender.datagrams(), 96);
            sender.min_window.undo_since(sender.now);
            assert_eq!(sender.datagrams(), 32);
        }
    }

    /// Found by a review: one late datagram restored a period that had caused many losses.
    #[test]
    fn a_late_datagram_changes_neither_an_older_period_nor_a_failed_one() {
        let mut sender = Sender::starved(3, 0);
        sender.min_window.undo_since(sender.now.plus(1));
        assert_eq!(sender.datagrams(), 32);
        sender.fail_period();
        sender.min_window.undo_since(Time(0));
        sender.on_starved();
        assert_eq!(sender.datagrams(), 0);
    }

    #[test]
    fn a_full_queue_limits_the_minimum_unless_the_path_is_crowded() {
        let bytes = [(0, 1_000), (0, 10_000), (20_000, 10_000)].map(|(queue_us, round_trip_us)| {
            let sender = Sender::starved(3, queue_us);
            sender.min_window.bytes_at_full_queue(DATAGRAM, round_trip_us, sender.now)
        });
        assert_eq!(bytes, [8_000.0, 25_000.0, 32_000.0]);
    }

    #[test]
    fn a_trial_on_a_crowded_path_tolerates_more_losses_and_grows() {
        let datagrams = [10_000, 20_000].map(|queue_us| {
            let mut sender = Sender { queue_us, ..Sender::default() };
            sender.min_window.on_many_losses(sender.path(), sender.now);
            sender.run(10, 20)
        });
        assert_eq!(datagrams, [67, 106]);
    }
}
