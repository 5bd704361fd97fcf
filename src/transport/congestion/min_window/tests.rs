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
        let (window, queue_us) = (STARVED_DATAGRAMS.max(self.datagrams() as f64), self.queue_us);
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
        assert_eq!([0, 1, 1, 6].map(|trips| sender.run(trips, loss_percent)), [32, 44, 61, 327]);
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
        assert!(sender.min_window.background.rate() < 0.04, "{idle_round_trips} idle round trips");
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
    assert_eq!(ends.map(|(length_us, now)| aligned_end(length_us, Time(now))), [Time(1_536); 3]);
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
