use super::*;

const ROUND_TRIP_US: u64 = 10_000;

/// A leader whose windows are full. Its first member is up to date, and the others are behind.
struct Leader<const N: usize> {
    catch_up: CatchUp,
    paths: [PathUsage; N],
    now: Time,
}

impl<const N: usize> Leader<N> {
    fn new() -> Leader<N> {
        let paths = std::array::from_fn(|number| PathUsage {
            address: SocketAddr::from(([10, 0, 0, number as u8], 1)),
            priority: if number == 0 { Priority::Low } else { Priority::High },
            is_window_full: true,
            arrived_bytes: 0,
            round_trip_us: ROUND_TRIP_US,
        });
        Leader { catch_up: CatchUp::default(), paths, now: Time(0) }
    }

    /// Returns a leader that has just measured these rates.
    fn after_measuring(rates: [u64; N]) -> Leader<N> {
        let mut leader = Leader::new();
        assert_eq!((leader.run(25, rates), leader.catch_up.phase), (0, Phase::Yielding(1)));
        leader
    }

    /// Runs with these numbers of bytes per round trip. Returns in how many round trips the first
    /// path has yielded.
    fn run(&mut self, round_trips: usize, rates: [u64; N]) -> usize {
        let yields = |_: &usize| {
            self.now = self.now.plus(ROUND_TRIP_US);
            self.paths.iter_mut().zip(rates).for_each(|(path, bytes)| path.arrived_bytes += bytes);
            self.catch_up.update(self.paths.into_iter(), self.now)
        };
        (0..round_trips).filter(yields).count()
    }

    /// Returns for how many more round trips a member is ignored.
    fn backoff(&self, member: usize) -> u64 {
        self.catch_up.history_of(&self.paths[member]).ignored_until.since(self.now) / ROUND_TRIP_US
    }
}

#[test]
fn a_path_yields_while_the_member_gets_the_freed_capacity() {
    let mut leader = Leader::after_measuring([60, 40]);
    assert_eq!(leader.run(128, [30, 70]), 124);
    assert_eq!(leader.run(25, [60, 40]), 0, "the next attempt measures again");
    assert_eq!(leader.run(10, [30, 70]), 10);
}

#[test]
fn a_path_does_not_yield_while_the_total_rate_is_too_low() {
    let yields = [54, 52].map(|rate| Leader::after_measuring([60, 40]).run(20, [rate, 40]));
    assert_eq!(yields, [20, 0]);
}

/// Found by a review: the others also yielded to a member that waited for its own disk.
#[test]
fn a_path_yields_only_while_the_window_of_the_member_is_full() {
    let mut leader = Leader::after_measuring([50, 50]);
    leader.paths[1].is_window_full = false;
    assert_eq!((leader.run(200, [50, 50]), leader.catch_up.phase), (0, Phase::Idle));
}

#[test]
fn a_member_that_is_too_slow_is_ignored_for_longer_and_longer() {
    let mut leader = Leader::after_measuring([90, 10]);
    for expected in [64, 256, 1_024, 1_024] {
        leader.run(32, [90, 10]);
        assert_eq!(leader.backoff(1), expected);
        assert_eq!(leader.run(expected as usize + 24, [90, 10]), 0);
    }
}

#[test]
fn a_member_that_is_only_slightly_slower_is_not_ignored() {
    let backoffs = [88, 87].map(|rate| {
        let mut leader = Leader::after_measuring([100, rate]);
        leader.run(32, [100, rate]);
        leader.backoff(1)
    });
    assert_eq!(backoffs, [0, 64]);
}

/// After an outage, the window of a member needs many round trips to grow.
#[test]
fn a_member_is_not_too_slow_while_it_keeps_becoming_faster() {
    let mut leader = Leader::after_measuring([900, 100]);
    let backoffs = [115, 125, 125].map(|rate| {
        leader.run(32, [1_000 - rate, rate]);
        leader.backoff(1)
    });
    assert_eq!(backoffs, [0, 0, 64]);
}

#[test]
fn a_member_that_is_too_slow_does_not_keep_another_one_from_catching_up() {
    let mut leader = Leader::after_measuring([50, 1, 50]);
    leader.run(32, [50, 1, 50]);
    leader.paths[1].round_trip_us = MAX_ROUND_TRIP_US;
    assert_eq!((leader.backoff(1), leader.run(35, [50, 1, 50])), (64, 10));
}

/// Found by a review: each pause of the clients ended the backoff.
#[test]
fn failures_are_forgotten_only_if_the_member_has_caught_up() {
    for (priority, expected) in [(Priority::High, 1), (Priority::Low, 0)] {
        let mut leader = Leader::after_measuring([90, 10]);
        leader.run(32 + 64 + 24, [90, 10]);
        leader.paths[1].priority = priority;
        leader.run(32, [0, 10]);
        assert_eq!(leader.catch_up.history_of(&leader.paths[1]).failures, expected);
    }
}

/// Found by a review: a member was ignored because its snapshot had a rate limit.
#[test]
fn a_member_that_has_just_started_to_catch_up_is_not_too_slow() {
    let mut leader = Leader::new();
    leader.paths[2].priority = Priority::Normal;
    leader.run(25 + 30, [50, 50, 10]);
    leader.paths[2].priority = Priority::High;
    leader.run(2, [50, 50, 10]);
    assert_eq!((leader.backoff(2), leader.catch_up.phase), (0, Phase::Yielding(2)));
}

/// Found by a review: a measurement during slow start allowed much lower rates for a whole attempt.
#[test]
fn an_attempt_ends_if_the_measured_rates_are_outdated() {
    let mut leader = Leader::after_measuring([10, 10]);
    leader.run(32, [13, 13]);
    assert_eq!(leader.catch_up.phase, Phase::Idle);
}

#[test]
fn the_round_trip_of_an_unused_path_does_not_delay_an_attempt() {
    let mut leader = Leader::new();
    (leader.paths[2].is_window_full, leader.paths[2].round_trip_us) = (false, MAX_ROUND_TRIP_US);
    assert_eq!(leader.run(35, [50, 50, 0]), 10);
}

#[test]
fn links_can_be_replaced_during_an_attempt() {
    let mut leader = Leader::after_measuring([50, 50]);
    leader.paths[0].arrived_bytes = 0;
    leader.paths[1].address.set_port(2);
    leader.run(32, [50, 50]);
    assert!(leader.catch_up.history.keys().eq(&leader.paths.map(|path| path.address)));
}
