//! Congestion control for the router tests: the node's algorithm, and models of CUBIC and BBR.

use std::collections::VecDeque;

use super::*;

/// An acknowledged datagram.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub(super) sent_at: Time,
    /// The average round trip time.
    pub(super) round_trip_us: u64,
    /// Number of datagrams that have arrived since this one was sent.
    pub(super) arrived_since: u64,
}

/// A congestion control algorithm. All sizes are in datagrams.
pub(super) trait Algorithm {
    /// Returns whether a datagram may be sent. If so, counts it as sent.
    fn try_send(&mut self, in_flight: usize, now: Time) -> bool;

    fn on_arrival(&mut self, arrival: Arrival, now: Time);

    /// Records a lost datagram. `is_first` is true at most once for each round trip.
    fn on_loss(&mut self, is_first: bool, now: Time);
}

impl Algorithm for CongestionWindow {
    fn try_send(&mut self, in_flight: usize, now: Time) -> bool {
        self.may_send(in_flight * DATAGRAM, now).then(|| self.on_sent(DATAGRAM)).is_some()
    }

    fn on_arrival(&mut self, arrival: Arrival, now: Time) {
        self.on_answered(arrival.sent_at, now);
        self.set_round_trip(arrival.round_trip_us);
        self.on_acked(DATAGRAM, true, now);
    }

    fn on_loss(&mut self, is_first: bool, now: Time) {
        self.count_losses(1, now);
        if is_first {
            self.on_lost(now);
        }
    }
}

/// Plain CUBIC without pacing (RFC 9438).
pub(super) struct Cubic {
    sizes: Sizes,
    /// `None` during slow start.
    epoch: Option<Epoch>,
}

impl Default for Cubic {
    fn default() -> Cubic {
        Cubic { sizes: Sizes { window: 10.0, previous_max: 0.0, datagram: 1.0 }, epoch: None }
    }
}

impl Algorithm for Cubic {
    fn try_send(&mut self, in_flight: usize, _: Time) -> bool {
        in_flight < self.sizes.window as usize
    }

    fn on_arrival(&mut self, arrival: Arrival, now: Time) {
        self.sizes.window = match &mut self.epoch {
            Some(epoch) => epoch.grow(self.sizes, 1.0, arrival.round_trip_us, now),
            None => self.sizes.window + 1.0,
        };
    }

    fn on_loss(&mut self, is_first: bool, now: Time) {
        if is_first {
            let Sizes { window, previous_max, .. } = &mut self.sizes;
            let share = if window < previous_max { (1.0 + BETA) / 2.0 } else { 1.0 };
            (*previous_max, *window) = (share * *window, (BETA * *window).max(2.0));
            self.epoch = Some(Epoch::new(self.sizes, now));
        }
    }
}

/// The steady state of BBR version 1 (Cardwell et al., 2016). It ignores losses, sends at its highest
/// recent rate, and keeps up to twice the resulting capacity in flight.
#[derive(Default)]
pub(super) struct Bbr {
    /// The highest rate in each recent round trip, in datagrams per microsecond, newest first.
    rates: VecDeque<f64>,
    round_trips: usize,
    round_trip_started_at: Time,
    shortest_us: Option<u64>,
    /// When the next datagram may be sent, in microseconds.
    send_at_us: f64,
}

impl Bbr {
    const RATE_ROUND_TRIPS: usize = 10;
    const STARTUP_ROUND_TRIPS: usize = 8;
    /// The factors of the rate in consecutive round trips.
    const GAINS: [f64; 8] = [1.25, 0.75, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0];
    /// The longest burst in microseconds.
    const BURST_US: f64 = 500.0;
}

impl Algorithm for Bbr {
    fn try_send(&mut self, in_flight: usize, now: Time) -> bool {
        let Some(shortest_us) = self.shortest_us else { return in_flight < 10 };
        let rate = self.rates.iter().copied().fold(0.0, f64::max);
        let window = 2.0 * rate * shortest_us as f64 + 4.0;
        if in_flight as f64 >= window || self.send_at_us > now.0 as f64 {
            return false;
        }
        let is_starting = self.round_trips < Self::STARTUP_ROUND_TRIPS;
        let gain =
            if is_starting { 2.89 } else { Self::GAINS[self.round_trips % Self::GAINS.len()] };
        self.send_at_us = self.send_at_us.max(now.0 as f64 - Self::BURST_US) + 1.0 / (gain * rate);
        true
    }

    fn on_arrival(&mut self, Arrival { sent_at, arrived_since, .. }: Arrival, now: Time) {
        let sample_us = now.since(sent_at);
        self.shortest_us = Some(self.shortest_us.map_or(sample_us, |us| us.min(sample_us)));
        if sent_at >= self.round_trip_started_at {
            (self.round_trips, self.round_trip_started_at) = (self.round_trips + 1, now);
            self.rates.push_front(0.0);
            self.rates.truncate(Self::RATE_ROUND_TRIPS);
        }
        self.rates[0] = self.rates[0].max(arrived_since as f64 / sample_us as f64);
    }

    fn on_loss(&mut self, _: bool, _: Time) {}
}
