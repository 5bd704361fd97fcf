//! Decides when a link may send the next fragment.
//!
//! `bbr` computes the window and the pacing rate from the samples of `delivery_rate`. Two limits
//! can make the window smaller:
//!
//! - **The receiver's buffer.** A burst never exceeds it. The window is at most one buffer for each
//!   millisecond of the shortest round trip, because a busy receiver may not read for that long.
//! - **The election timeout.** Heartbeats wait in the same queues as fragments. If a round trip takes
//!   twice the allowed time, the limit falls to half of what was in flight. If it takes half of that
//!   time, the limit rises to twice that amount. It starts at `MinPipeCwnd`, because the first windows
//!   of all paths may enter one queue at once.

mod bbr;
mod delivery_rate;

use crate::types::ids::Time;

use self::bbr::{Bbr, QUANTUM_US};

pub(super) use self::delivery_rate::Packet;

/// The receive buffer that Linux grants by default, in bytes. It is assumed until the receiver
/// reports its own.
const DEFAULT_BUFFER_BYTES: usize = 425_984;

/// Returns the space that a datagram with this much content takes in a receive buffer. Linux stores
/// it with its headers in a block whose size is a power of two, and long datagrams in pages. With
/// some network drivers it takes more. If the buffer then overflows, the losses reduce the window.
pub fn memory_bytes(content_bytes: usize) -> usize {
    const HEADER_BYTES: usize = 512;
    const MAX_BLOCK_BYTES: usize = 16_384;
    const DESCRIPTOR_BYTES: usize = 320;
    match content_bytes + HEADER_BYTES {
        bytes @ ..=MAX_BLOCK_BYTES => bytes.next_power_of_two() + DESCRIPTOR_BYTES,
        bytes => bytes + HEADER_BYTES + DESCRIPTOR_BYTES,
    }
}

/// The window and the pacing of one path. All sizes are in bytes.
#[derive(Debug)]
pub(super) struct Controller {
    bbr: Bbr,
    buffer_bytes: usize,
    /// The time by which queues may prolong a round trip, in microseconds.
    max_queue_us: u64,
    /// The window that causes such a queue, according to the round trips so far.
    queue_window: f64,
    /// The window of BBR within both limits.
    window: u64,
    /// The amount that pacing allowed at `paced_at` (a token bucket, RFC 9002, section 7.7).
    tokens: f64,
    paced_at: Time,
}

impl Controller {
    /// Creates the controller of a path whose packets have at most `packet_bytes`.
    pub(super) fn new(packet_bytes: usize, max_queue_us: u64, seed: u64) -> Controller {
        let bbr = Bbr::new(packet_bytes, seed);
        let mut controller = Controller {
            buffer_bytes: DEFAULT_BUFFER_BYTES,
            max_queue_us,
            queue_window: 0.0,
            window: 0,
            tokens: bbr.initial_cwnd(),
            paced_at: Time(0),
            bbr,
        };
        controller.update_window();
        controller
    }

    pub(super) fn set_packet_bytes(&mut self, bytes: usize) {
        self.bbr.smss = bytes as f64;
        self.update_window();
    }

    pub(super) fn set_max_queue_us(&mut self, max_queue_us: u64) {
        self.max_queue_us = max_queue_us;
    }

    /// Sets the size of the receiver's socket buffer, as its system reports it.
    pub(super) fn set_buffer_bytes(&mut self, bytes: usize) {
        self.buffer_bytes = bytes;
        self.update_window();
    }

    /// Returns how many bytes of packets fit into the receiver's buffer. A quarter of the buffer is
    /// left to other messages.
    fn burst_bytes(&self) -> f64 {
        let packets = 0.75 * self.buffer_bytes as f64 / memory_bytes(self.bbr.smss as usize) as f64;
        packets.max(1.0) * self.bbr.smss
    }

    fn update_window(&mut self) {
        let min_rtt_us = if self.bbr.min_rtt.is_finite() { self.bbr.min_rtt } else { 0.0 };
        let bursts = (min_rtt_us / QUANTUM_US as f64).max(1.0);
        let queue_window = self.queue_window.max(self.bbr.min_pipe_cwnd());
        self.window = self.bbr.cwnd.min(bursts * self.burst_bytes()).min(queue_window) as u64;
    }

    /// Returns the amount by which the window exceeds the packets in flight.
    pub(super) fn free_bytes(&self) -> usize {
        usize::try_from(self.window.saturating_sub(self.bbr.c.inflight)).unwrap_or(usize::MAX)
    }

    /// Adds the amount that pacing has allowed since the last call. Unused amounts add up to two
    /// quanta, because a timer may be late.
    pub(super) fn refill(&mut self, now: Time) {
        let added = self.bbr.pacing_rate * now.since(self.paced_at) as f64;
        let quanta = (2.0 * self.bbr.send_quantum()).min(self.burst_bytes());
        (self.tokens, self.paced_at) = ((self.tokens + added).min(quanta), now);
    }

    /// Returns whether a packet that waits may be sent now.
    #[inline]
    pub(super) fn may_send(&mut self) -> bool {
        if self.free_bytes() == 0 {
            self.bbr.on_cwnd_limited();
            return false;
        }
        self.tokens > 0.0
    }

    /// Returns when the next packet may be sent, or `None` if others must arrive first.
    pub(super) fn ready_at(&self) -> Option<Time> {
        let wait_us = (-self.tokens / self.bbr.pacing_rate) as u64;
        let paced_at = self.paced_at.plus(wait_us.saturating_add(1).max(QUANTUM_US));
        (self.free_bytes() > 0).then_some(if self.tokens > 0.0 { Time(0) } else { paced_at })
    }

    #[inline]
    pub(super) fn on_sent(&mut self, bytes: usize, now: Time) -> Packet {
        self.bbr.handle_restart_from_idle(now);
        // Probes ignore the pacing, and must not delay the packets after an interruption.
        self.tokens = (self.tokens - bytes as f64).max(-self.bbr.smss);
        self.bbr.c.on_packet_sent(bytes as u64, now)
    }

    /// Records that the sender has nothing more to send.
    pub(super) fn on_drained(&mut self) {
        if self.free_bytes() > 0 {
            self.bbr.c.mark_app_limited();
        }
    }

    #[inline]
    pub(super) fn on_acked(&mut self, number: u64, packet: &Packet, now: Time) {
        self.bbr.c.update_rate_sample(number, packet, now);
    }

    pub(super) fn on_lost(&mut self, number: u64, packet: &Packet, now: Time) {
        self.bbr.handle_lost_packet(number, packet, now);
    }

    /// Ends the acknowledgements and losses that were reported together.
    pub(super) fn on_acks_end(&mut self, rtt_us: Option<u64>, now: Time) {
        let Some(sample) = self.bbr.c.generate_rate_sample(rtt_us, self.bbr.min_rtt) else {
            return;
        };
        self.bbr.update_on_ack(&sample, now);
        if let Some(rtt_us) = rtt_us {
            let share = (self.bbr.min_rtt + self.max_queue_us as f64) / rtt_us as f64;
            let proven = if share < 1.0 { 0.0 } else { self.queue_window };
            self.queue_window = proven.max(share * sample.tx_in_flight as f64);
        }
        self.update_window();
    }

    /// Closes the window until the peer answers again.
    pub(super) fn on_unanswered(&mut self, now: Time) {
        self.bbr.on_enter_rto(now);
        self.update_window();
    }

    /// Forgets the packets in flight, which count neither as delivered nor as lost.
    pub(super) fn discard_all(&mut self) {
        self.bbr.c.inflight = 0;
    }
}
