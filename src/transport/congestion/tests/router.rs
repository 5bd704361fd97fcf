//! Senders behind one router, datagram by datagram. Some of them run on busy hosts.

use std::collections::VecDeque;

use super::algorithms::{Algorithm, Arrival, Bbr, Cubic};
use super::*;
use crate::types::rng::Rng;
use crate::types::rtt::RttEstimate;

/// The time in which the router sends one datagram. This is a rate of 100 Mbit/s.
const DATAGRAM_US: u64 = 80;
/// The resolution of the virtual clock.
const STEP_US: usize = 100;
/// The longest stall of an idle host. Without stalls, the timing would decide who loses datagrams.
const IDLE_STALL_US: u64 = 300;
const DURATION_US: u64 = 25_000_000;

struct Router {
    /// The round trip time without a queue, in microseconds.
    route_us: u64,
    /// Datagrams that would have to wait longer than this are dropped, in microseconds.
    max_wait_us: u64,
    /// When the router can send the next datagram.
    free_at: Time,
    /// Share of the datagrams that are lost at random, in thousandths.
    loss_permille: u64,
    rng: Rng,
}

impl Router {
    fn new(route_ms: u64, max_wait_ms: u64) -> Router {
        Router {
            route_us: 1_000 * route_ms,
            max_wait_us: 1_000 * max_wait_ms,
            free_at: Time(0),
            loss_permille: 0,
            rng: Rng::new(2),
        }
    }

    /// Runs these senders. Returns how many datagrams of each have arrived.
    fn run(&mut self, mut senders: Vec<Sender>) -> Vec<u64> {
        for sender in &mut senders {
            sender.runs_at = Time(self.rng.between(0, 99_999));
        }
        let count = senders.len();
        for now in (0..DURATION_US).step_by(STEP_US).map(Time) {
            // Otherwise, the first sender would always get the free room in the queue.
            let (later, first) = senders.split_at_mut(self.rng.next() as usize % count);
            for sender in first.iter_mut().chain(later).filter(|sender| now >= sender.runs_at) {
                sender.run(self, now);
                sender.runs_at = now.plus(self.rng.between(0, sender.max_stall_us));
            }
        }
        senders.iter().map(|sender| sender.arrived).collect()
    }

    /// Runs a single path of a node. Returns its rate in percent of that of the router.
    fn usage_percent(mut self, max_stall_ms: u64) -> u64 {
        100 * self.run(vec![Sender::new(window(), max_stall_ms)])[0] * DATAGRAM_US / DURATION_US
    }

    /// Runs a leader with two followers, and TCP streams with the algorithm `A`. Returns the average
    /// rate of its paths, in percent of that of the streams.
    fn share_percent<A: Algorithm + Default + 'static>(
        mut self,
        streams: u64,
        max_stall_ms: u64,
    ) -> u64 {
        let paths = (0..2).map(|_| Sender::new(window(), max_stall_ms));
        let others = (0..streams).map(|_| Sender::new(A::default(), 0));
        let arrived = self.run(paths.chain(others).collect());
        100 * streams * (arrived[0] + arrived[1]) / 2 / arrived[2..].iter().sum::<u64>()
    }

    fn send(&mut self, arrived_before: u64, now: Time) -> Datagram {
        let is_lost = self.free_at.since(now) > self.max_wait_us
            || self.rng.between(0, 999) < self.loss_permille;
        if !is_lost {
            self.free_at = self.free_at.max(now).plus(DATAGRAM_US);
        }
        let answered_at = self.free_at.max(now).plus(self.route_us);
        Datagram { sent_at: now, arrived_before, answered_at, is_lost }
    }
}

struct Datagram {
    sent_at: Time,
    /// The value of `Sender::arrived` at this time.
    arrived_before: u64,
    /// When the sender learns whether it has arrived.
    answered_at: Time,
    is_lost: bool,
}

/// A sender that always has data.
struct Sender {
    algorithm: Box<dyn Algorithm>,
    /// The longest time for which its host does not run it, in microseconds.
    max_stall_us: u64,
    runs_at: Time,
    round_trip: Option<RttEstimate>,
    in_flight: VecDeque<Datagram>,
    reduced_at: Time,
    /// Number of datagrams that have arrived.
    arrived: u64,
}

impl Sender {
    fn new(algorithm: impl Algorithm + 'static, max_stall_ms: u64) -> Sender {
        Sender {
            algorithm: Box::new(algorithm),
            max_stall_us: (1_000 * max_stall_ms).max(IDLE_STALL_US),
            runs_at: Time(0),
            round_trip: None,
            in_flight: VecDeque::new(),
            reduced_at: Time(0),
            arrived: 0,
        }
    }

    fn run(&mut self, router: &mut Router, now: Time) {
        while let Some(datagram) = self.in_flight.pop_front_if(|it| it.answered_at <= now) {
            match datagram.is_lost {
                true => self.on_lost(datagram.sent_at, now),
                false => self.on_arrived(datagram, now),
            }
        }
        while self.algorithm.try_send(self.in_flight.len(), now) {
            self.in_flight.push_back(router.send(self.arrived, now));
        }
    }

    fn on_arrived(&mut self, Datagram { sent_at, arrived_before, .. }: Datagram, now: Time) {
        let round_trip = RttEstimate::after(self.round_trip, now.since(sent_at));
        self.round_trip = Some(round_trip);
        self.arrived += 1;
        let (round_trip_us, arrived_since) =
            (round_trip.smoothed_us, self.arrived - arrived_before);
        self.algorithm.on_arrival(Arrival { sent_at, round_trip_us, arrived_since }, now);
    }

    fn on_lost(&mut self, sent_at: Time, now: Time) {
        let is_first = sent_at > self.reduced_at;
        if is_first {
            self.reduced_at = now;
        }
        self.algorithm.on_loss(is_first, now);
    }
}

#[test]
fn a_leader_gets_a_fair_share() {
    let percents = [10, 50].map(|route_ms| Router::new(route_ms, 20).share_percent::<Cubic>(2, 0));
    assert!(percents.iter().all(|percent| (50..=200).contains(percent)), "{percents:?}");
}

/// After each stall, the leader sent only the burst of one millisecond, and got 30 %.
#[test]
fn a_leader_on_a_busy_host_gets_a_fair_share() {
    let percents = [25, 50].map(|route_ms| Router::new(route_ms, 20).share_percent::<Cubic>(2, 12));
    assert!(percents.iter().all(|percent| (40..=200).contains(percent)), "{percents:?}");
}

/// Found by a review: a late burst contained the data of 16 ms.
#[test]
fn late_bursts_seldom_overflow_a_short_queue() {
    let percent = Router::new(50, 5).usage_percent(6);
    assert!(percent >= 50, "{percent}");
}

/// After the queue had overflowed, each random loss counted as congestion. The sender got 10 %.
#[test]
fn random_losses_do_not_starve_a_sender_behind_a_short_queue() {
    let percents = [(1, 0), (10, 0), (10, 3)].map(|(loss_permille, max_stall_ms)| {
        Router { loss_permille, ..Router::new(100, 5) }.usage_percent(max_stall_ms)
    });
    assert!(percents.iter().all(|percent| *percent >= 40), "{percents:?}");
}

/// The leader ignored rare losses at the full queue, and got up to six times its share.
#[test]
fn a_leader_gets_a_fair_share_of_a_short_queue() {
    let percents =
        [(50, 10, 2), (50, 10, 12), (100, 5, 12)].map(|(route_ms, queue_ms, streams)| {
            Router::new(route_ms, queue_ms).share_percent::<Cubic>(streams, 0)
        });
    assert!(percents.iter().all(|percent| (50..=200).contains(percent)), "{percents:?}");
}

/// Found by a review: the jitter hid the queue, so the leader kept its rate at the overflow.
#[test]
fn a_leader_on_a_busy_host_gets_a_fair_share_of_a_short_queue() {
    let percent = Router::new(50, 2).share_percent::<Cubic>(4, 3);
    assert!((50..=200).contains(&percent), "{percent}");
}

/// The streams made room for the minimum window, so it grew to seven times their size.
#[test]
fn the_minimum_window_leaves_most_of_a_full_queue_to_other_senders() {
    let percent = Router::new(10, 3).share_percent::<Cubic>(12, 0);
    assert!(percent <= 450, "{percent}");
}

/// Plain CUBIC gets 1 % here.
#[test]
fn senders_that_ignore_losses_leave_a_leader_a_part_of_the_path() {
    let percent = Router::new(50, 20).share_percent::<Bbr>(2, 0);
    assert!(percent >= 28, "{percent}");
}

/// The short queue of one path must not turn the random losses of the other into congestion.
#[test]
fn two_paths_share_a_link_with_random_losses() {
    for route_ms in [10, 50] {
        let mut router = Router { loss_permille: 10, ..Router::new(route_ms, 20) };
        let arrived = router.run(vec![Sender::new(window(), 0), Sender::new(window(), 1)]);
        let percents = [0, 1].map(|path| 100 * arrived[path] * DATAGRAM_US / DURATION_US);
        assert!(percents.iter().all(|percent| *percent >= 20), "{route_ms} ms: {percents:?}");
    }
}
