//! Two windows of a leader share a router with two senders that follow plain CUBIC, as TCP does.

use std::collections::VecDeque;

use super::*;
use crate::rng::Rng;
use crate::rtt::RttEstimate;

/// The router sends 100 Mbit/s.
const DATAGRAM_US: u64 = 80;
/// It drops datagrams that would have to wait longer than this.
const MAX_WAIT_US: u64 = 20_000;
const STEP_US: u64 = 100;

struct Router {
    /// The round trip time without a queue, in microseconds.
    route_us: u64,
    /// When the router can send the next datagram.
    free_at: Time,
}

impl Router {
    fn send(&mut self, now: Time) -> Datagram {
        let is_lost = self.free_at.since(now) > MAX_WAIT_US;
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

/// Returns the datagrams of the leader in percent of those of the other senders.
fn share_percent(route_ms: u64, max_stall_ms: u64) -> u64 {
    let mut rng = Rng::new(1);
    let mut router = Router { route_us: 1_000 * route_ms, free_at: Time(0) };
    let mut senders = [true, true, false, false].map(|is_leader| {
        let starts_at = Time(rng.next() % 100_000);
        match is_leader {
            true => Sender::new(window(), 1_000 * max_stall_ms, starts_at),
            false => Sender::new(pure_cubic_window(), 0, starts_at),
        }
    });
    for now in (0..25_000_000).step_by(STEP_US as usize).map(Time) {
        // Otherwise, the first sender would always get the free room in the queue.
        let (later, first) = senders.split_at_mut(rng.next() as usize % 4);
        for sender in first.iter_mut().chain(later) {
            if now >= sender.runs_at {
                sender.run(&mut router, now);
                sender.runs_at = now.plus(rng.next() % (sender.max_stall_us + 1));
            }
        }
    }
    let [a, b, c, d] = senders.map(|sender| sender.arrived);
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
