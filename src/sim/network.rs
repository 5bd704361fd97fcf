//! The simulated network. It decides when each datagram or message arrives, if at all.

use std::collections::{BTreeMap, BTreeSet};

use super::bottleneck::Bottleneck;
use super::faults::Faults;
use super::rng::{SimRng, micros};

/// A datagram with its time of arrival.
pub(crate) struct Arrival {
    pub(crate) at: u64,
    pub(crate) bytes: Vec<u8>,
}

/// The datagrams that pass a `Bottleneck`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Traffic {
    /// All that this node sends.
    From(usize),
    /// All that this node receives.
    To(usize),
}

/// The links between all nodes. Nodes are identified by their index.
#[derive(Debug)]
pub(crate) struct SimNetwork {
    /// Directions that are cut, as (from, to).
    pub(crate) cut_links: BTreeSet<(usize, usize)>,
    /// Maximum datagram length for each limited direction, as (from, to).
    limits: BTreeMap<(usize, usize), usize>,
    /// The bottlenecks, each with the time at which it ends.
    bottlenecks: BTreeMap<Traffic, (Bottleneck, u64)>,
    /// The position of each node on a line, in microseconds. The distance between two nodes is
    /// added to the delay of their datagrams. Missing positions are 0.
    pub(crate) positions_us: Vec<u64>,
    /// When the last datagram leaves a bottleneck.
    pub(crate) queues_empty_at: u64,
    /// The longest time that a datagram has been in transit.
    pub(crate) longest_delay_us: u64,
    rng: SimRng,
    /// Number of faults so far.
    pub(crate) faults: u64,
}

impl SimNetwork {
    pub(crate) fn new(rng: SimRng) -> SimNetwork {
        SimNetwork {
            cut_links: BTreeSet::new(),
            limits: BTreeMap::new(),
            bottlenecks: BTreeMap::new(),
            positions_us: Vec::new(),
            queues_empty_at: 0,
            longest_delay_us: 0,
            rng,
            faults: 0,
        }
    }

    /// Cuts the link in this direction.
    pub(crate) fn cut(&mut self, from: usize, to: usize) {
        self.cut_links.insert((from, to));
    }

    /// Cuts the link in both directions.
    pub(crate) fn disconnect(&mut self, one: usize, other: usize) {
        self.cut_links.extend([(one, other), (other, one)]);
    }

    /// Cuts each link between `size` nodes for which `is_cut(from, to)` is true.
    pub(crate) fn cut_where(&mut self, size: usize, is_cut: impl Fn(usize, usize) -> bool) {
        let links = (0..size).flat_map(|from| (0..size).map(move |to| (from, to)));
        self.cut_links.extend(links.filter(|(from, to)| is_cut(*from, *to)));
    }

    /// Restores the link in this direction.
    pub(crate) fn restore_link(&mut self, from: usize, to: usize) {
        self.cut_links.remove(&(from, to));
    }

    /// Drops datagrams that are longer than `bytes` in this direction.
    pub(crate) fn limit_datagrams(&mut self, from: usize, to: usize, bytes: usize) {
        self.limits.insert((from, to), bytes);
    }

    /// Lets this traffic pass a bottleneck until `ends_at`. It replaces an earlier one.
    pub(crate) fn slow_down(&mut self, traffic: Traffic, bottleneck: Bottleneck, ends_at: u64) {
        self.bottlenecks.insert(traffic, (bottleneck, ends_at));
    }

    /// Removes all bottlenecks and distances. The datagrams in transit still arrive late.
    pub(crate) fn remove_delays(&mut self) {
        self.bottlenecks.clear();
        self.positions_us.clear();
    }

    /// Restores all links. The length limits and the bottlenecks remain.
    pub(crate) fn restore_all_links(&mut self) {
        self.cut_links.clear();
    }

    /// Returns whether the link works in this direction.
    pub(crate) fn is_open(&self, from: usize, to: usize) -> bool {
        !self.cut_links.contains(&(from, to))
    }

    /// Sends a datagram and returns the copies that will arrive, if any.
    pub(crate) fn send(
        &mut self,
        now: u64,
        (from, to): (usize, usize),
        bytes: &[u8],
        faults: &Faults,
    ) -> Vec<Arrival> {
        let is_too_long = self.limits.get(&(from, to)).is_some_and(|limit| bytes.len() > *limit);
        let leaves_at = (!is_too_long)
            .then_some(now)
            .and_then(|at| self.pass(Traffic::From(from), bytes.len(), at))
            .and_then(|at| self.pass(Traffic::To(to), bytes.len(), at));
        let Some(leaves_at) = leaves_at else {
            self.faults += 1;
            return Vec::new();
        };
        let copies = self.draw_copies((from, to), faults);
        let arrival = |_| {
            let at = leaves_at + self.distance_us(from, to) + self.draw_delay(faults);
            self.longest_delay_us = self.longest_delay_us.max(at - now);
            let mut bytes = bytes.to_vec();
            if self.draw_fault(faults.corrupt_permille) {
                self.corrupt(&mut bytes);
            }
            Arrival { at, bytes }
        };
        (0..copies).map(arrival).collect()
    }

    fn distance_us(&self, from: usize, to: usize) -> u64 {
        let position = |node: usize| self.positions_us.get(node).copied().unwrap_or(0);
        position(from).abs_diff(position(to))
    }

    /// Returns when a datagram of this length has passed the bottleneck of this traffic, if there is
    /// one. Returns `None` if the queue is full.
    fn pass(&mut self, traffic: Traffic, length: usize, now: u64) -> Option<u64> {
        let current = self.bottlenecks.get_mut(&traffic).filter(|(_, ends_at)| now < *ends_at);
        let Some((bottleneck, _)) = current else { return Some(now) };
        let sent_at = bottleneck.pass(length, now)?;
        self.queues_empty_at = self.queues_empty_at.max(sent_at);
        Some(sent_at)
    }

    /// Decides how many copies of a datagram or message arrive: 0 to 2.
    pub(crate) fn draw_copies(&mut self, (from, to): (usize, usize), faults: &Faults) -> usize {
        if !self.is_open(from, to) || self.draw_fault(faults.loss_permille) {
            self.faults += 1;
            return 0;
        }
        1 + usize::from(self.draw_fault(faults.duplicate_permille))
    }

    /// Decides how long a copy is in transit, in microseconds.
    pub(crate) fn draw_delay(&mut self, faults: &Faults) -> u64 {
        let (shortest, longest) = (micros(faults.delay.0), micros(faults.delay.1));
        let delay = self.rng.between(shortest, longest.max(shortest));
        if !self.draw_fault(faults.delay_permille) {
            return delay;
        }
        // Two random numbers, so that more than half of the delays are shorter than a quarter of
        // the maximum.
        let max_extra = self.rng.micros(faults.max_extra_delay);
        delay + self.rng.between(0, max_extra)
    }

    /// Decides whether a fault with this rate occurs, and counts it.
    fn draw_fault(&mut self, permille: u32) -> bool {
        let occurs = self.rng.permille(permille);
        self.faults += u64::from(occurs);
        occurs
    }

    fn corrupt(&mut self, bytes: &mut Vec<u8>) {
        let last = bytes.len() as u64 - 1;
        match self.rng.between(0, 3) {
            0 => bytes.truncate(self.rng.between(0, last) as usize),
            1 => bytes.extend((0..self.rng.between(1, 8)).map(|byte| byte as u8)),
            _ => {
                for _ in 0..self.rng.between(1, 3) {
                    let position = self.rng.between(0, last) as usize;
                    bytes[position] ^= 1 << self.rng.between(0, 7);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::harness::SECOND;
    use super::*;

    #[test]
    fn a_bottleneck_delays_and_drops_its_traffic_until_it_ends() {
        let mut network = SimNetwork::new(SimRng::new(1));
        network.slow_down(Traffic::To(1), Bottleneck::new(1_000, SECOND), 5 * SECOND);
        let mut arrival_second = |now, link| {
            let arrivals = network.send(now, link, &[0; 1_000], &Faults::NONE);
            arrivals.first().map(|arrival| arrival.at / SECOND)
        };
        assert_eq!(arrival_second(0, (0, 1)), Some(1));
        assert_eq!(arrival_second(0, (2, 1)), Some(2), "all senders share the queue");
        assert_eq!(arrival_second(0, (0, 1)), None, "the queue is full");
        assert_eq!(arrival_second(0, (1, 0)), Some(0), "the other direction is fast");
        assert_eq!(arrival_second(5 * SECOND, (0, 1)), Some(5), "the bottleneck has ended");
        assert_eq!(network.queues_empty_at, 2 * SECOND);
    }
}
