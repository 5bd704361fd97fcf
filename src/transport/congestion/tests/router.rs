//! Senders behind one router, datagram by datagram. Some of them run on busy hosts.

use std::collections::VecDeque;

use super::*;
use crate::rng::Rng;
use crate::rtt::RttEstimate;

/// The time in which the router sends one datagram. This is a rate of 100 Mbit/s.
const DATAGRAM_US: u64 = 80;
/// The resolution of the virtual clock.
const STEP_US: usize = 100;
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

    /// Runs senders with these windows and longest stalls in milliseconds. Returns how many
    /// datagrams of each have arrived.
    fn run<const N: usize>(mut self, senders: [(CongestionWindow, u64); N]) -> [u64; N] {
        let mut rng = Rng::new(1);
        let mut senders = senders.map(|(window, max_stall_ms)| {
            Sender::new(window, 1_000 * max_stall_ms, Time(rng.between(0, 99_999)))
        });
        for now in (0..DURATION_US).step_by(STEP_US).map(Time) {
            // Otherwise, the first sender would always get the free room in the queue.
            let (later, first) = senders.split_at_mut(rng.next() as usize % N);
            for sender in first.iter_mut().chain(later).filter(|sender| now >= sender.runs_at) {
                sender.run(&mut self, now);
                sender.runs_at = now.plus(rng.between(0, sender.max_stall_us));
            }
        }
        senders.map(|sender| sender.arrived)
    }

    fn send(&mut self, now: Time) -> Datagram {
        let is_lost = self.free_at.since(now) > self.max_wait_us
            || self.rng.between(0, 999) < self.loss_permille;
        if !is_lost {
            self.free_at = self.free_at.max(now).plus(DATAGRAM_US);
        }
        Datagram { sent_at: now, answered_at: self.free_at.plus(self.route_us), is_lost }
    }
}

struct Datagram {
    sent_at: Time,
    /// When the sender learns whether it has arrived.
    answered_at: Time,
    is_lost: bool,
}

/// A sender that always has data.
struct Sender {
    window: CongestionWindow,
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
    fn new(window: CongestionWindow, max_stall_us: u64, starts_at: Time) -> Sender {
        Sender {
            window,
            max_stall_us,
            runs_at: starts_at,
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
                false => self.on_arrived(datagram.sent_at, now),
            }
        }
        while self.window.may_send(self.in_flight.len() * DATAGRAM, now) {
            self.window.on_sent(DATAGRAM);
            self.in_flight.push_back(router.send(now));
        }
    }

    fn on_arrived(&mut self, sent_at: Time, now: Time) {
        let round_trip = RttEstimate::after(self.round_trip, now.since(sent_at));
        self.round_trip = Some(round_trip);
        self.window.on_answered(sent_at, now);
        self.window.set_round_trip(round_trip.smoothed_us);
        self.window.on_acked(DATAGRAM, true, now);
        self.arrived += 1;
    }

    fn on_lost(&mut self, sent_at: Time, now: Time) {
        self.window.count_losses(1, now);
        if sent_at > self.reduced_at {
            self.reduced_at = now;
            self.window.on_lost(now);
        }
    }
}

/// A leader with two followers competes with two senders that follow plain CUBIC, as TCP does.
/// Returns its datagrams in percent of theirs.
fn share_percent(route_ms: u64, max_stall_ms: u64) -> u64 {
    let (link, stream) = (|| (window(), max_stall_ms), || (pure_cubic_window(), 0));
    let [a, b, c, d] = Router::new(route_ms, 20).run([link(), link(), stream(), stream()]);
    100 * (a + b) / (c + d)
}

#[test]
fn a_leader_gets_a_fair_share() {
    let percents = [10, 50].map(|route_ms| share_percent(route_ms, 0));
    assert!(percents.iter().all(|percent| (50..=200).contains(percent)), "{percents:?}");
}

/// After each stall, the leader sent only the burst of one millisecond, and got 30 %.
#[test]
fn a_leader_on_a_busy_host_gets_a_fair_share() {
    let percents = [25, 50].map(|route_ms| share_percent(route_ms, 12));
    assert!(percents.iter().all(|percent| (50..=200).contains(percent)), "{percents:?}");
}

/// Found by a review: a late burst contained the data of 16 ms.
#[test]
fn late_bursts_seldom_overflow_a_short_queue() {
    let [arrived] = Router::new(50, 5).run([(window(), 6)]);
    let percent = 100 * arrived * DATAGRAM_US / DURATION_US;
    assert!(percent >= 50, "{percent}");
}

/// After the queue had overflowed, each random loss counted as congestion. The sender got 10 %.
#[test]
fn random_losses_do_not_starve_a_sender_behind_a_short_queue() {
    let percents = [(1, 0), (10, 0), (10, 3)].map(|(loss_permille, max_stall_ms)| {
        let router = Router { loss_permille, ..Router::new(100, 5) };
        let [arrived] = router.run([(window(), max_stall_ms)]);
        100 * arrived * DATAGRAM_US / DURATION_US
    });
    assert!(percents.iter().all(|percent| *percent >= 40), "{percents:?}");
}
