//! A TCP stream of another program, which competes with a node for its uplink.

use std::collections::VecDeque;

use crate::sim::bottleneck::Bottleneck;

const SEGMENT_BYTES: usize = 1_500;

/// A stream that always has data, with the congestion control of Reno (RFC 5681). All times are in
/// microseconds.
pub(super) struct TcpStream {
    /// The round trip time without a queue.
    route_us: u64,
    /// The congestion window in segments.
    window: f64,
    /// When a loss last reduced the window. `None` during slow start.
    reduced_at: Option<u64>,
    in_flight: VecDeque<Segment>,
}

struct Segment {
    sent_at: u64,
    /// When the sender learns whether the segment has arrived.
    answered_at: u64,
    is_lost: bool,
}

impl TcpStream {
    pub(super) fn start(route_us: u64, link: &mut Bottleneck, now: u64) -> TcpStream {
        let in_flight = VecDeque::new();
        let mut stream = TcpStream { route_us, window: 10.0, reduced_at: None, in_flight };
        stream.fill_window(link, now);
        stream
    }

    /// Sends all segments that are due up to this time.
    pub(super) fn run_until(&mut self, link: &mut Bottleneck, now: u64) {
        while let Some(segment) = self.in_flight.pop_front_if(|it| it.answered_at <= now) {
            if !segment.is_lost {
                self.window += if self.reduced_at.is_some() { 1.0 / self.window } else { 1.0 };
            } else if Some(segment.sent_at) > self.reduced_at {
                self.window = (self.window / 2.0).max(2.0);
                self.reduced_at = Some(segment.answered_at);
            }
            self.fill_window(link, segment.answered_at);
        }
    }

    fn fill_window(&mut self, link: &mut Bottleneck, now: u64) {
        while self.in_flight.len() < self.window as usize {
            let is_lost = link.pass(SEGMENT_BYTES, now).is_none();
            let answered_at = now + link.wait_us(now) + self.route_us;
            self.in_flight.push_back(Segment { sent_at: now, answered_at, is_lost });
        }
    }
}
