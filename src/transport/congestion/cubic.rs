//! Grows the congestion window between two losses (RFC 9438, sections 4.2 to 4.5).

use crate::types::ids::Time;

use super::{BETA, BURST_INTERVAL_US};

/// The speed at which the window grows, in datagrams per cubic second.
const C: f64 = 0.4;
/// Additive increase per round trip, in datagrams, that is as aggressive as Reno with this `BETA`.
const RENO_INCREASE: f64 = 3.0 * (1.0 - BETA) / (1.0 + BETA);

/// The sizes on which the growth depends, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    pub(super) window: f64,
    pub(super) previous_max: f64,
    pub(super) datagram: f64,
}

/// A period in which the window follows the cubic function.
#[derive(Debug)]
pub(super) struct Epoch {
    /// Time in which the window was full, in microseconds. Other times do not count, because they do
    /// not show that the path supports more (RFC 9438, section 4.2).
    full_us: u64,
    /// When a datagram last arrived while the window was full.
    acked_at: Time,
    /// The plateau of the function, in bytes.
    plateau: f64,
    /// Seconds until the function reaches the plateau.
    plateau_after: f64,
    /// The window that Reno would have.
    reno: f64,
}

impl Epoch {
    pub(super) fn new(Sizes { window, previous_max, datagram }: Sizes, now: Time) -> Epoch {
        let plateau = previous_max.max(window);
        let plateau_after = cube_root((plateau - window) / datagram / C);
        Epoch { full_us: 0, acked_at: now, plateau, plateau_after, reno: window }
    }

    /// Records that `acked` bytes of a full window have arrived. Returns the new window.
    pub(super) fn grow(&mut self, sizes: Sizes, acked: f64, round_trip_us: u64, now: Time) -> f64 {
        let Sizes { window, previous_max, datagram } = sizes;
        // While the window is full, datagrams arrive at least once per round trip or burst.
        let max_gap_us = round_trip_us.max(BURST_INTERVAL_US);
        self.full_us += now.since(self.acked_at).min(max_gap_us);
        self.acked_at = now;
        // The size that the function has after the next round trip.
        let seconds = (self.full_us + round_trip_us) as f64 / 1e6;
        let cubic = self.plateau + C * cube(seconds - self.plateau_after) * datagram;
        let target = cubic.clamp(window, 1.5 * window);
        let increase = if self.reno < previous_max { RENO_INCREASE } else { 1.0 };
        self.reno += increase * datagram * acked / window;
        (window + (target - window) * acked / window).max(self.reno)
    }

    /// Limits the estimate for Reno. Otherwise a limited window would jump to it when the limit rises.
    pub(super) fn limit(&mut self, window: f64) {
        self.reno = self.reno.min(window);
    }
}

/// Replaces `powi`. Its rounding depends on the system, but simulations must be the same on all.
fn cube(value: f64) -> f64 {
    value * value * value
}

/// Replaces `cbrt` for the same reason. Finds the root of a value of at least 0 by bisection.
fn cube_root(value: f64) -> f64 {
    let (mut low, mut high) = (0.0, value + 1.0);
    for _ in 0..80 {
        let middle = (low + high) / 2.0;
        (low, high) = if cube(middle) <= value { (middle, high) } else { (low, middle) };
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cube_root_is_precise() {
        for root in [0.0, 0.01, 0.5, 1.0, 3.0, 40.0] {
            assert!((cube_root(cube(root)) - root).abs() < 1e-12, "{root}");
        }
    }
}
