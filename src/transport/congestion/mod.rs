//! Limits the number of bytes in flight to a node: CUBIC congestion control (RFC 9438).
//!
//! ```text
//!   window
//!     │            loss                      ╭── probes for more
//!     │          ╱│               ╭─────────╯
//!     │        ╱  │          ╭───╯   previous maximum
//!     │      ╱    ╰────────╯
//!     │    ╱      reduced to 70 %
//!     │  ╱  slow start: doubles in each round trip
//!     └──────────────────────────────────────────────► time
//! ```
//!
//! After a loss, the window returns quickly to the size at which the loss occurred, stays there for
//! a while, and then grows faster and faster. Its growth depends on the time since the loss, not on
//! the round trip time, so that long paths get a fair share (`cubic`).
//!
//! CUBIC takes each loss for congestion, so a random loss of 1 % would slow down a fast or long
//! path to a fraction of its speed. Two lower limits prevent this. They depend on the capacity of
//! the path: the rate at which datagrams arrive, multiplied by the shortest round trip time, as in
//! BBR (`shortest_round_trip`, `startup`).
//!
//! - While at most 2 % of the datagrams are lost, the window grows to the capacity plus a short
//!   queue, and a loss does not reduce it below this size. Above this size, it follows CUBIC.
//!   Compound TCP combines losses and delays in a similar way (Tan et al., 2006). The delays of
//!   busy hosts do not count as a queue (`jitter`). If even a short queue overflows, this limit is
//!   lower (`overflow`).
//! - More frequent losses often show congestion. So the second limit applies only for some time, and
//!   only if it causes few additional losses (`min_window`). It is at most three times the capacity.
//!
//! While a full queue causes the losses, the first limit does not apply, and the second one is usually
//! lower (`loss_cause`). Otherwise the limits would take the path from senders that react to losses.
//!
//! Even without losses, the window shrinks if a queue delays the heartbeats (`queue_limit`), and
//! when such a queue has emptied (`queue_growth`). While another member is behind, a path may use
//! only a part of its window (`priority`).
//!
//! A burst never exceeds the capacity of the receiver's socket buffer, which may be smaller than
//! that of the network. On long paths, the window is therefore sent in several bursts, one for each
//! millisecond. This also spares the buffers of routers.
//!
//! This is the only congestion control of a node. Raft sends a member as many entries or chunks of
//! a snapshot as `send_window` allows. Small amounts may exceed the window (`bypass`).

mod arrival_rate;
mod cubic;
mod jitter;
mod loss_cause;
mod loss_rate;
mod min_window;
mod overflow;
mod priority;
mod queue_growth;
mod queue_limit;
mod shortest_round_trip;
mod startup;
#[cfg(test)]
mod tests;

use crate::raft::progress::{MAX_WINDOW, MIN_WINDOW};
use crate::types::ids::Time;
use crate::types::limit::Limit;

use arrival_rate::{ArrivalRate, MIN_MEASUREMENT_US};
use cubic::{Epoch, Sizes};
use jitter::Jitter;
use loss_cause::{LossCause, QueueState};
use loss_rate::LossRate;
use min_window::{MinWindow, PathState};
use overflow::Overflow;
use priority::WindowShare;
use queue_growth::QueueGrowth;
use shortest_round_trip::ShortestRoundTrip;
use startup::Startup;

pub use priority::Priority;
pub use queue_limit::QueueLimit;

/// The factor by which a loss reduces the window.
const BETA: f64 = 0.7;
/// The initial window, and the usual minimum length of a burst on long paths, in datagrams.
const INITIAL_DATAGRAMS: usize = 10;
/// The window if the node does not answer, and the minimum burst during many losses, in datagrams.
const MIN_DATAGRAMS: usize = 2;
/// The minimum window is at most this many times the capacity of the path.
const MAX_OVERLOAD: f64 = 3.0;
/// A queue on the path is short if it delays datagrams by at most this share of the shortest round
/// trip time, plus `SHORT_QUEUE_US`.
const SHORT_QUEUE_SHARE: f64 = 0.125;
/// Hosts delay datagrams by this time even if the network is idle, in microseconds. `Jitter`
/// measures longer delays.
const SHORT_QUEUE_US: f64 = 2_000.0;
/// Delays of up to this many microseconds do not show any queue.
const MIN_QUEUE_US: u64 = 500;
/// The number of windows that Raft may have in flight. Data that waits for a lost datagram counts,
/// too.
const WINDOWS_IN_FLIGHT: usize = 2;
/// The number during heavy losses, when a datagram may be lost several times in a row. If losses
/// are rare, such a high number reduces the throughput.
const WINDOWS_AT_HEAVY_LOSS: usize = 6;
/// The limit of `send_window` for each millisecond of the shortest round trip time, in bytes. On
/// short paths, a higher limit made large values 10 to 20 % slower.
const SEND_WINDOW_PER_MS: Limit<usize> = Limit::new(1 << 20, 8_000..=40_000);
/// The minimum rate of a fast path, which is 1.2 Gbit/s. The longest append then takes 1.6 ms.
const FAST_BYTES_PER_MS: Limit<u64> = Limit::new(150_000, 0..=50);
/// The receive buffer that Linux grants by default, in bytes. It is assumed until the receiver
/// reports its own.
const DEFAULT_BUFFER_BYTES: usize = 425_984;
/// Number of round trips after a loss in which the reduction of the window can be taken back.
const UNDO_ROUND_TRIPS: u64 = 16;
/// Time between two bursts in microseconds. Timers are not more precise.
const BURST_INTERVAL_US: u64 = 1_000;
/// The length of a burst on a congested path after slow start, relative to the average. Longer ones
/// overflow a short queue although the path is partly idle. Linux paces TCP with a factor of 1.2.
const CONGESTED_BURST_GAIN: f64 = 1.25;
/// A burst that is late includes up to this number of missed ones. Otherwise a busy host would send
/// only a part of its window in each round trip. Longer bursts overflow more routers.
const MAX_MISSED_BURSTS: u64 = 7;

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

/// The congestion window of one path. All sizes are in bytes.
#[derive(Debug)]
pub(super) struct CongestionWindow {
    /// Length of the shortest full datagrams in flight.
    datagram_bytes: usize,
    buffer_bytes: usize,
    queue_limit: QueueLimit,
    round_trip_us: u64,
    shortest_round_trip: ShortestRoundTrip,
    jitter: Jitter,
    queue_growth: QueueGrowth,
    arrivals: ArrivalRate,
    startup: Startup,
    losses: LossRate,
    loss_cause: LossCause,
    overflow: Overflow,
    min_window: MinWindow,
    share: WindowShare,
    bytes: f64,
    /// Up to this size, the window grows by each acknowledged byte.
    slow_start_below: f64,
    /// The cubic growth of the window. `None` during slow start, and after a loss until the window
    /// grows again.
    epoch: Option<Epoch>,
    /// The size at the last loss, or less if another sender needs a part of the path.
    previous_max: f64,
    /// The state before the last losses.
    before_losses: Option<BeforeLosses>,
    /// Number of bytes that may still be sent before the next burst starts.
    burst_left: f64,
    next_burst_at: Time,
    /// Whether a datagram waits for the next burst although the window has room for it.
    awaits_burst: bool,
}

/// The state of a window before losses that may turn out to be late datagrams.
#[derive(Debug)]
struct BeforeLosses {
    first_at: Time,
    bytes: f64,
    slow_start_below: f64,
    previous_max: f64,
}

impl CongestionWindow {
    /// Creates the window of a path with datagrams of this size.
    pub(super) fn new(datagram_bytes: usize) -> CongestionWindow {
        let mut window = CongestionWindow {
            datagram_bytes,
            buffer_bytes: DEFAULT_BUFFER_BYTES,
            queue_limit: QueueLimit::MAX,
            round_trip_us: 0,
            shortest_round_trip: ShortestRoundTrip::default(),
            jitter: Jitter::default(),
            queue_growth: QueueGrowth::default(),
            arrivals: ArrivalRate::default(),
            startup: Startup::default(),
            losses: LossRate::default(),
            loss_cause: LossCause::new(),
            overflow: Overflow::default(),
            min_window: MinWindow::default(),
            share: WindowShare::new(),
            bytes: (INITIAL_DATAGRAMS * datagram_bytes) as f64,
            slow_start_below: f64::MAX,
            epoch: None,
            previous_max: 0.0,
            before_losses: None,
            burst_left: 0.0,
            next_burst_at: Time(0),
            awaits_burst: false,
        };
        window.limit();
        window
    }

    /// Sets the size of the datagrams. If their sizes differ, this is the lowest one, because the
    /// receiver's buffer has room for fewer bytes in short datagrams.
    pub(super) fn set_datagram_bytes(&mut self, bytes: usize) {
        if bytes != self.datagram_bytes {
            self.datagram_bytes = bytes;
            self.limit();
        }
    }

    /// Sets the size of the receiver's socket buffer, as its system reports it.
    pub(super) fn set_buffer_bytes(&mut self, bytes: usize) {
        self.buffer_bytes = bytes;
        self.limit();
    }

    /// Sets the longest queue that this window may cause.
    pub(super) fn set_queue_limit(&mut self, limit: QueueLimit) {
        self.queue_limit = limit;
    }

    /// Sets the priority of this path among those of the node.
    pub(super) fn set_priority(&mut self, priority: Priority) {
        self.share.priority = priority;
    }

    /// Sets the measured round trip time.
    pub(super) fn set_round_trip(&mut self, round_trip_us: u64) {
        self.round_trip_us = round_trip_us;
    }

    /// Records the round trip of a single datagram.
    pub(super) fn on_answered(&mut self, sent_at: Time, now: Time) {
        self.jitter.add(now.since(sent_at), self.round_trip_us.max(MIN_MEASUREMENT_US), now);
        self.queue_growth.add(now.since(sent_at));
        self.loss_cause.add_round_trip(now.since(sent_at));
        let before_us = self.shortest_round_trip.recent_us();
        self.shortest_round_trip.on_answered(sent_at, now);
        // The average ignores an answer that has waited while a node was suspended.
        let after_us = self.shortest_round_trip.recent_us().min(self.round_trip_us);
        if after_us > before_us + self.queue_limit.delay_us {
            // The window has shrunk because a longer route looked like a queue. Let it grow again.
            self.slow_start_below = f64::MAX;
        }
    }

    /// Returns how many bytes of datagrams fit into the receiver's buffer. A quarter of the buffer
    /// is left to other messages.
    fn burst_bytes(&self) -> f64 {
        let datagrams = 0.75 * self.buffer_bytes as f64 / memory_bytes(self.datagram_bytes) as f64;
        datagrams * self.datagram_bytes as f64
    }

    /// Returns the size of the receiver's socket buffer.
    pub(super) fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }

    /// Returns how many bytes this node may always keep in the queues of the path.
    pub(super) fn min_queue_bytes(&self) -> usize {
        self.queue_limit.min_window_bytes as usize
    }

    /// Returns how many bytes Raft may have in flight. It is a multiple of the window, because Raft
    /// also counts data that waits for a lost datagram or for the disk of the receiver.
    /// `bypass_bytes` is the amount that may bypass the window. Such data does not make the window
    /// grow, so this amount serves as a minimum.
    pub(super) fn send_window(&self, bypass_bytes: usize) -> usize {
        let factor = self.share.send_window_factor();
        let shortest_ms = self.shortest_round_trip.long_term_us() as usize / 1_000;
        let bytes_per_ms = factor * SEND_WINDOW_PER_MS.get();
        let max_bytes = bytes_per_ms.saturating_mul(shortest_ms.max(1)).min(MAX_WINDOW);
        let windows = if self.losses.are_heavy { WINDOWS_AT_HEAVY_LOSS } else { WINDOWS_IN_FLIGHT };
        let min_bytes = MIN_WINDOW.max(factor * bypass_bytes);
        (windows * self.bytes as usize).max(min_bytes).min(max_bytes)
    }

    /// Returns whether the path has recently carried at least `FAST_BYTES_PER_MS`.
    pub(super) fn is_fast(&self) -> bool {
        self.arrivals.throughput() >= FAST_BYTES_PER_MS.get() as f64 / 1_000.0
    }

    /// Returns the round trip time without the usual delays of the hosts. During these delays,
    /// datagrams may wait in the receiver's buffer.
    fn network_round_trip_us(&self) -> u64 {
        let hosts_us = SHORT_QUEUE_US as u64 + self.jitter.estimate_us();
        let shortest_us = self.shortest_round_trip.recent_us().min(self.round_trip_us);
        self.round_trip_us.saturating_sub(hosts_us).max(shortest_us)
    }

    /// Limits the window to one receive buffer for each burst that can be in the network.
    fn limit(&mut self) {
        let bursts = (self.network_round_trip_us() as f64 / BURST_INTERVAL_US as f64).max(1.0);
        let least = (MIN_DATAGRAMS * self.datagram_bytes) as f64;
        let most = (bursts * self.burst_bytes()).min(MAX_WINDOW as f64);
        self.bytes = self.bytes.min(most).max(least);
        if let Some(epoch) = &mut self.epoch {
            epoch.limit(self.bytes);
        }
    }

    /// Returns how many bytes may be in flight with the current priority.
    fn usable_bytes(&self) -> f64 {
        (self.share.usable() * self.bytes).max((MIN_DATAGRAMS * self.datagram_bytes) as f64)
    }

    /// Returns whether the window has room for another datagram.
    fn has_room(&self, bytes_in_flight: usize) -> bool {
        (bytes_in_flight + self.datagram_bytes) as f64 <= self.usable_bytes()
    }

    fn is_burst_over(&self) -> bool {
        self.burst_left < self.datagram_bytes as f64
    }

    /// Returns whether another datagram may be sent if this number of bytes is in flight.
    #[inline]
    pub(super) fn may_send(&mut self, bytes_in_flight: usize, now: Time) -> bool {
        if now >= self.next_burst_at {
            let late_us = if self.awaits_burst { now.since(self.next_burst_at) } else { 0 };
            self.next_burst_at = now.plus(BURST_INTERVAL_US);
            self.burst_left = self.burst((late_us / BURST_INTERVAL_US).min(MAX_MISSED_BURSTS), now);
        }
        self.queue_growth.on_in_flight(bytes_in_flight);
        let has_room = self.has_room(bytes_in_flight);
        self.awaits_burst = has_room && self.is_burst_over();
        has_room && !self.is_burst_over()
    }

    /// Returns the length of a burst in bytes. On long paths, it is up to twice the average, so that
    /// the window can grow. Each of the `missed` earlier ones adds the average.
    fn burst(&self, missed: u64, now: Time) -> f64 {
        let datagram = self.datagram_bytes as f64;
        let capacity = self.burst_bytes().max(datagram);
        match self.round_trip_us / (2 * BURST_INTERVAL_US) {
            0 if self.bytes <= capacity => f64::MAX,
            0 => capacity,
            bursts => {
                let average = self.usable_bytes() / (2 * bursts) as f64;
                // Only whole datagrams are sent, so allow at least one more than the average.
                let bytes =
                    ((self.burst_gain(now) + missed as f64) * average).max(average + datagram);
                // A queue that is nearly full would drop most of a longer burst.
                let min_datagrams =
                    if self.losses.are_high() { MIN_DATAGRAMS } else { INITIAL_DATAGRAMS };
                bytes.max(min_datagrams as f64 * datagram).min(capacity)
            }
        }
    }

    /// Returns the length of a burst on a long path, relative to the average.
    fn burst_gain(&self, now: Time) -> f64 {
        let may_overflow = self.losses.show_congestion(now) && !self.has_queue();
        if may_overflow && self.bytes >= self.slow_start_below { CONGESTED_BURST_GAIN } else { 2.0 }
    }

    /// Records that a datagram of this length was sent.
    pub(super) fn on_sent(&mut self, bytes: usize) {
        self.burst_left -= bytes as f64;
    }

    /// Returns when another datagram may be sent if this number of bytes is in flight. Returns
    /// `None` if some of them must arrive first.
    pub(super) fn ready_at(&self, bytes_in_flight: usize) -> Option<Time> {
        let at = if self.is_burst_over() { self.next_burst_at } else { Time(0) };
        self.has_room(bytes_in_flight).then_some(at)
    }

    /// Records that this number of bytes has arrived. If the window was full, enlarges it.
    /// Otherwise the acknowledgement does not show that the path supports more.
    pub(super) fn on_acked(&mut self, acked_bytes: usize, was_full: bool, now: Time) {
        let acked = acked_bytes as f64;
        self.measure_rate(acked, was_full, now);
        self.count_datagrams(acked_bytes.div_ceil(self.datagram_bytes), 0, now);
        self.shortest_round_trip.add(self.round_trip_us);
        self.pause_if_due(now);
        if was_full {
            self.share.on_acked(acked / self.bytes, self.may_yield());
        }
        let shortest_us = self.shortest_round_trip.recent_us();
        let queue_us = self.queue_us();
        if self.bytes >= self.queue_limit.min_window_bytes {
            if queue_us > self.queue_limit.delay_us {
                return self.shrink(acked / self.share.usable());
            }
            if queue_us > self.queue_limit.slow_start_delay_us(shortest_us) {
                self.slow_start_below = self.slow_start_below.min(self.bytes);
            }
        }
        if !was_full {
            return;
        }
        if self.bytes < self.slow_start_below {
            self.bytes += acked;
            return self.limit();
        }
        let bytes = self.bytes;
        let datagram = self.datagram_bytes as f64;
        let sizes = Sizes { window: bytes, previous_max: self.previous_max, datagram };
        let epoch = self.epoch.get_or_insert_with(|| Epoch::new(sizes, now));
        self.bytes = epoch.grow(sizes, acked, self.round_trip_us, now);
        // Up to this size, the window grows as in slow start.
        self.bytes = self.bytes.max(self.min_bytes(now).min(bytes + acked));
        self.limit();
    }

    fn measure_rate(&mut self, acked: f64, was_full: bool, now: Time) {
        // A path that yields (`priority`) sends less on purpose. Its rate then shows the capacity
        // only if the path is full anyway.
        let was_full = was_full && (self.share.usable() == 1.0 || self.is_path_full(now));
        if let Some(measured) = self.arrivals.on_arrived(acked, was_full, self.round_trip_us, now) {
            self.startup.on_measured(measured);
        }
    }

    /// Records that nothing is in flight. Reduces the window if it has built a long queue. It grows
    /// again in slow start, unless the average round trip still shows a queue.
    pub(super) fn on_drained(&mut self) {
        let shortest_us = self.shortest_round_trip.recent_us();
        let allowed_us = self.queue_limit.slow_start_delay_us(shortest_us);
        let initial_bytes = INITIAL_DATAGRAMS * self.datagram_bytes;
        if let Some(share) = self.queue_growth.take_share(shortest_us, allowed_us, initial_bytes) {
            self.slow_start_below = self.slow_start_below.max(self.bytes);
            self.bytes = (share * self.bytes).max(self.bytes.min(initial_bytes as f64));
            (self.epoch, self.before_losses) = (None, None);
        }
    }

    /// Delays the next burst until the shortest round trip can be measured again.
    fn pause_if_due(&mut self, now: Time) {
        let ends_at = self.shortest_round_trip.start_pause(self.round_trip_us, now);
        if let Some(ends_at) = ends_at.filter(|ends_at| *ends_at > now) {
            (self.burst_left, self.next_burst_at) = (0.0, ends_at);
        }
    }

    /// Reduces the window because the queue on the path is too long. The acknowledgements of one
    /// round trip reduce it as much as a loss, but not below the size that the current rate allows.
    fn shrink(&mut self, acked: f64) {
        let QueueLimit { delay_us, min_window_bytes } = self.queue_limit;
        let allowed_us = self.shortest_round_trip.recent_us() + delay_us;
        let allowed = (self.arrivals.bytes_per_us() * allowed_us as f64).max(min_window_bytes);
        self.bytes = (self.bytes - (1.0 - BETA) * acked).max(allowed.min(self.bytes));
        (self.slow_start_below, self.previous_max) = (self.bytes, self.bytes);
        self.epoch = None;
        self.limit();
    }

    /// Returns the longest round trip that still counts as one with a short queue, on a path with
    /// this jitter. Only the larger of jitter and `SHORT_QUEUE_SHARE` counts. With their sum, a
    /// sender on a long path took more than three times the share of TCP streams.
    fn with_short_queue_us(&self, jitter_us: u64) -> f64 {
        let shortest_us = self.shortest_round_trip.long_term_us() as f64;
        shortest_us + (SHORT_QUEUE_SHARE * shortest_us).max(jitter_us as f64) + SHORT_QUEUE_US
    }

    /// Returns whether a queue or losses show that the path has no spare capacity.
    pub(super) fn is_path_full(&self, now: Time) -> bool {
        let is_measured = self.shortest_round_trip.recent_us() > 0;
        let has_many_losses = self.losses.are_high() || self.losses.show_congestion(now);
        has_many_losses || is_measured && self.path_state().has_queue
    }

    /// Returns whether the path has more than a short queue.
    fn has_queue(&self) -> bool {
        self.round_trip_us as f64 > self.with_short_queue_us(self.jitter.estimate_us())
    }

    /// Returns the part of the round trip that datagrams spend in queues.
    fn queue_us(&self) -> u64 {
        self.round_trip_us.saturating_sub(self.shortest_round_trip.recent_us())
    }

    fn path_state(&self) -> PathState {
        // Unlike `has_queue`, this accepts a longer route after one measurement.
        let same_route_us = self.shortest_round_trip.long_term_us() + self.queue_us();
        PathState {
            window: self.bytes / self.datagram_bytes as f64,
            round_trip_us: self.round_trip_us,
            queue_us: self.queue_us(),
            has_queue: same_route_us as f64 > self.with_short_queue_us(self.jitter.estimate_us()),
        }
    }

    /// Returns whether this path can leave a part of its window to other paths of the node. With heavy
    /// losses at a long queue, that part would probably go to a sender that ignores them.
    fn may_yield(&self) -> bool {
        !(self.losses.are_heavy && self.has_queue())
    }

    /// Returns the largest window that keeps the queue on the path short at the recent rate.
    /// It is smaller or 0 after frequent losses, because the path may have no room for such a queue.
    fn short_queue_bytes(&self, now: Time) -> f64 {
        // A single measurement may be too high, which would overload a full path.
        let startup_rate = if self.is_path_full(now) { 0.0 } else { self.startup.bytes_per_us() };
        let bytes_per_us = self.arrivals.bytes_per_us().max(startup_rate);
        let bytes = bytes_per_us * self.with_short_queue_us(self.jitter.estimate_us());
        if !self.losses.show_congestion(now) {
            return bytes;
        }
        let shortest_us = self.shortest_round_trip.long_term_us();
        bytes.min(self.overflow.safe_bytes(shortest_us, self.datagram_bytes))
    }

    /// Returns the size below which a loss does not reduce the window, or 0.
    fn min_bytes(&self, now: Time) -> f64 {
        // `throughput` follows a growing window more quickly.
        let bytes_per_us = self.arrivals.bytes_per_us().max(self.arrivals.throughput());
        let capacity = bytes_per_us * self.shortest_round_trip.recent_us() as f64;
        let max_bytes = MAX_OVERLOAD * capacity;
        let Self { min_window, datagram_bytes, round_trip_us, .. } = self;
        if self.loss_cause.is_full_queue(now) {
            min_window.bytes_at_full_queue(*datagram_bytes, *round_trip_us, now).min(max_bytes)
        } else {
            min_window.bytes(*datagram_bytes, now).min(max_bytes).max(self.short_queue_bytes(now))
        }
    }

    /// Records that this number of datagrams was lost. `on_lost` reduces the window.
    pub(super) fn count_losses(&mut self, lost: usize, now: Time) {
        self.count_datagrams(0, lost, now);
    }

    fn count_datagrams(&mut self, arrived: usize, lost: usize, now: Time) {
        if arrived + lost > 0 {
            let path = self.path_state();
            self.overflow.count_losses(lost, path.queue_us);
            if self.losses.add(arrived, lost, self.round_trip_us, now) {
                self.overflow.on_frequent_losses(self.arrivals.throughput());
            }
            self.min_window.add(arrived, lost, path, now);
        }
    }

    /// Reduces the window after a loss. Must be called at most once for each round trip.
    pub(super) fn on_lost(&mut self, now: Time) {
        // There may be more losses until it turns out that datagrams are late.
        let undo_us = UNDO_ROUND_TRIPS * self.round_trip_us;
        let is_recent = |before: &BeforeLosses| now.since(before.first_at) < undo_us;
        if !self.before_losses.as_ref().is_some_and(is_recent) {
            self.before_losses = Some(BeforeLosses {
                first_at: now,
                bytes: self.bytes,
                slow_start_below: self.slow_start_below,
                previous_max: self.previous_max,
            });
        }
        // If the window did not reach its previous maximum, another sender needs a part of the
        // path. Release it earlier.
        let is_shrinking = self.bytes < self.previous_max;
        self.previous_max = if is_shrinking { self.bytes * (1.0 + BETA) / 2.0 } else { self.bytes };
        let path = self.path_state();
        let queue = QueueState::new(path, self.jitter.estimate_us(), self.losses.are_high());
        self.loss_cause.on_lost(queue, self.round_trip_us, now);
        if self.needs_trial(now) {
            self.min_window.on_many_losses(path, now);
        }
        self.bytes = (self.bytes * BETA).max(self.min_bytes(now).min(self.bytes));
        self.min_window.on_reduced(self.path_state(), now);
        self.slow_start_below = self.bytes;
        self.epoch = None;
        self.limit();
    }

    /// Returns whether many datagrams are lost, either at random or because of another sender.
    fn needs_trial(&self, now: Time) -> bool {
        let are_many = self.losses.are_heavy || self.losses.show_congestion(now);
        let seem_random = are_many && !self.has_queue();
        // The end of slow start also causes heavy losses at a long queue, but only briefly.
        seem_random || self.losses.remain_heavy() && self.path_state().is_crowded()
    }

    /// Takes back the last reductions, because a datagram was not lost but arrived late (RFC 4015).
    pub(super) fn undo_losses(&mut self) {
        let Some(before) = self.before_losses.take() else { return };
        self.bytes = self.bytes.max(before.bytes);
        (self.slow_start_below, self.previous_max) = (before.slow_start_below, before.previous_max);
        self.loss_cause.require_confirmation();
        self.min_window.undo_since(before.first_at);
        self.epoch = None;
        self.limit();
    }

    /// Reduces the window to its minimum, because the node does not answer. When it answers again,
    /// the window returns quickly to the size after the last loss.
    pub(super) fn on_unanswered(&mut self) {
        self.bytes = 0.0;
        self.epoch = None;
        self.limit();
    }
}
