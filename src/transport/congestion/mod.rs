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

pub(super) mod arrival_rate;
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

use crate::raft::progress::{MAX_WINDOW, MIN_WINDOW};
use crate::types::ids::Time;
use crate::types::limit::Limit;

use self::arrival_rate::{ArrivalRate, MIN_MEASUREMENT_US};
use self::cubic::{Epoch, Sizes};
use self::jitter::Jitter;
use self::loss_cause::{LossCause, QueueState};
use self::loss_rate::LossRate;
use self::min_window::{MinWindow, PathState};
use self::overflow::Overflow;
use self::priority::WindowShare;
use self::queue_growth::QueueGrowth;
use self::shortest_round_trip::ShortestRoundTrip;
use self::startup::Startup;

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
    pub(super) share: WindowShare,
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

#[cfg(test)]
mod tests {
    use super::loss_rate::LOSS_SAMPLE_DATAGRAMS;
    use super::*;

    const DATAGRAM: usize = 1_000;
    const ROUND_TRIP_US: u64 = 50_000;
    /// The minimum window at the start of a trial, and its limit, in datagrams (`min_window`).
    const TRIAL_MINIMUM: usize = 96;
    const MAX_MINIMUM: usize = 327;

    fn window() -> CongestionWindow {
        let mut window = CongestionWindow::new(DATAGRAM);
        window.set_round_trip(ROUND_TRIP_US);
        window.set_buffer_bytes(8 << 20);
        window
    }

    /// Returns the window of a path that counts as congested, as after frequent losses.
    fn congested_window() -> CongestionWindow {
        let mut window = window();
        window.losses.congested_until = Time(u64::MAX);
        window
    }

    impl CongestionWindow {
        /// Returns how many datagrams may be in flight.
        fn datagrams(&self) -> usize {
            self.bytes as usize / self.datagram_bytes
        }
    }

    /// Acknowledges one full window for each round trip, and returns the windows in datagrams.
    fn grow(window: &mut CongestionWindow, now: &mut Time, round_trips: usize) -> Vec<usize> {
        let grow_once = |_| {
            *now = now.plus(window.round_trip_us);
            for _ in 0..window.datagrams() {
                window.on_acked(window.datagram_bytes, true, *now);
            }
            window.datagrams()
        };
        (0..round_trips).map(grow_once).collect()
    }

    /// Lets the window measure a jitter of 30 ms.
    fn add_jitter(window: &mut CongestionWindow) {
        (0..80)
            .for_each(|number| window.jitter.add(ROUND_TRIP_US + number % 2 * 60_000, 0, Time(0)));
        assert_eq!(window.jitter.estimate_us(), 30_000);
    }

    fn mean(sizes: &[usize]) -> usize {
        sizes.iter().sum::<usize>() / sizes.len()
    }

    #[test]
    fn the_window_doubles_until_the_first_loss() {
        let mut window = window();
        assert_eq!(grow(&mut window, &mut Time(0), 5), [20, 40, 80, 160, 320]);
        window.on_lost(Time(0));
        assert_eq!(window.datagrams(), 224);
    }

    /// The window returns to its previous size, stays there, and then grows beyond it.
    #[test]
    fn the_window_follows_the_cubic_function_after_a_loss() {
        let mut window = congested_window();
        let mut now = Time(0);
        grow(&mut window, &mut now, 7);
        window.on_lost(Time(0));
        assert_eq!(window.datagrams(), 896);
        // The plateau of 1,280 datagrams is reached after (384 / 0.4)^(1/3) = 9.9 seconds.
        let sizes = grow(&mut window, &mut now, 400);
        assert!(sizes.is_sorted());
        assert!((1_220..1_245).contains(&sizes[100]), "{}", sizes[100]);
        assert!((1_278..=1_281).contains(&sizes[197]), "{}", sizes[197]);
        assert!((1_600..1_750).contains(&sizes[399]), "{}", sizes[399]);
    }

    /// While nothing long is sent, the state of the path is unknown.
    #[test]
    fn the_window_does_not_grow_during_a_pause() {
        let (mut window, mut now) = (congested_window(), Time(0));
        grow(&mut window, &mut now, 7);
        window.on_lost(now);
        let before = grow(&mut window, &mut now, 20)[19];
        now = now.plus(60_000_000);
        let after = grow(&mut window, &mut now, 1)[0];
        assert!((before..before + 20).contains(&after), "{before} datagrams, then {after}");
    }

    /// On short paths, the cubic function alone would be slower than other senders.
    #[test]
    fn the_window_grows_at_least_like_reno() {
        let (mut window, mut now) = (congested_window(), Time(0));
        window.set_round_trip(1_000);
        grow(&mut window, &mut now, 5);
        window.on_lost(Time(0));
        assert_eq!(window.datagrams(), 224);
        // The cubic function alone would reach 229 datagrams.
        let sizes = grow(&mut window, &mut now, 100);
        assert!((265..285).contains(&sizes[99]), "{}", sizes[99]);
    }

    #[test]
    fn the_window_stays_within_its_limits() {
        let (mut window, mut now) = (congested_window(), Time(0));
        assert_eq!(grow(&mut window, &mut now, 10).last(), Some(&8_388));
        for _ in 0..20 {
            window.on_lost(Time(0));
        }
        assert_eq!(window.datagrams(), TRIAL_MINIMUM);
        window.on_unanswered();
        assert_eq!(window.datagrams(), 2);
        assert_eq!(grow(&mut window, &mut now, 5), [4, 8, 16, 32, 64]);
    }

    #[test]
    fn only_long_paths_get_the_largest_send_window() {
        for (round_trip_us, expected) in [(500, 1 << 20), (3_000, 3 << 20), (20_000, MAX_WINDOW)] {
            let mut window = window();
            window.set_round_trip(round_trip_us);
            assert_eq!(window.send_window(0), MIN_WINDOW);
            grow(&mut window, &mut Time(0), 12);
            assert_eq!(window.send_window(0), expected, "round trips of {round_trip_us} us");
        }
    }

    /// Ten datagrams arrive per round trip. Losses then reduce the window to three times as many.
    #[test]
    fn the_minimum_window_depends_on_the_capacity_of_the_path() {
        let (mut window, mut now) = (window(), Time(0));
        grow(&mut window, &mut now, 5);
        window.losses.congested_until = Time(u64::MAX);
        for _ in 0..32 {
            now = now.plus(ROUND_TRIP_US);
            window.on_acked(10 * DATAGRAM, true, now);
            window.on_lost(now);
        }
        assert_eq!(window.datagrams(), 30);
    }

    /// Found by the simulation of a long path: with 10 % loss, values of 100 KB did not fit into the
    /// window until two samples of the loss rate were complete.
    #[test]
    fn heavy_losses_do_not_need_a_complete_sample() {
        let size_after_losses = |samples: &[(usize, usize)]| {
            let (mut window, mut now) = (window(), Time(0));
            grow(&mut window, &mut now, 6);
            window.startup = Startup::default();
            window.losses = LossRate::default();
            for (arrived, lost) in samples {
                now = now.plus(ROUND_TRIP_US);
                window.losses.add(*arrived, *lost, ROUND_TRIP_US, now);
            }
            (0..6).for_each(|_| window.on_lost(now));
            window.datagrams()
        };
        assert_eq!(size_after_losses(&[(200, 20)]), TRIAL_MINIMUM);
        assert_eq!(size_after_losses(&[(1_000, 100), (10, 0)]), TRIAL_MINIMUM);
        // Too few losses, a rate that is too low, and losses that have ended.
        assert_eq!(size_after_losses(&[(100, 19)]), 75);
        assert_eq!(size_after_losses(&[(400, 20)]), 75);
        assert_eq!(size_after_losses(&[(1_000, 100), (1_024, 0)]), 75);
    }

    /// While there is little to send, few datagrams arrive. This does not show that the path has
    /// become slower.
    #[test]
    fn the_minimum_window_does_not_depend_on_how_much_is_sent() {
        let (mut window, mut now) = (congested_window(), Time(0));
        grow(&mut window, &mut now, 10);
        for _ in 0..100 {
            now = now.plus(ROUND_TRIP_US);
            window.on_acked(DATAGRAM, false, now);
        }
        for _ in 0..20 {
            window.on_lost(now);
        }
        assert_eq!(window.datagrams(), TRIAL_MINIMUM);
    }

    /// A path can become longer, for example because a tunnel uses another route.
    #[test]
    fn the_minimum_window_adapts_to_a_longer_path() {
        let (mut window, mut now) = (congested_window(), Time(0));
        window.set_round_trip(1_000);
        grow(&mut window, &mut now, 5);
        window.set_round_trip(60_000);
        let mut datagrams_after_losses = |is_measured: bool| {
            for _ in 0..400 {
                grow(&mut window, &mut now, 1);
                if is_measured {
                    window.on_answered(Time(now.0 - 60_000), now);
                }
                window.on_lost(now);
            }
            window.datagrams()
        };
        // Until it is measured after a pause, the longer round trip may only be a queue.
        assert!(datagrams_after_losses(false) < 20);
        assert_eq!(datagrams_after_losses(true), MAX_MINIMUM);
    }

    /// With the default limit of Linux, 184 datagrams fill the receive buffer of a node.
    #[test]
    fn a_burst_fits_into_the_buffer_of_the_receiver() {
        let burst = |window: &mut CongestionWindow, now| {
            let is_allowed = |in_flight: &usize| {
                let may_send = window.may_send(*in_flight * 1_400, now);
                may_send.then(|| window.on_sent(1_400)).is_some()
            };
            (0..).take_while(is_allowed).count()
        };
        let mut now = Time(0);
        for round_trip_us in [100, 1_000, 10_000, 50_000] {
            let mut window = CongestionWindow::new(1_400);
            window.set_round_trip(round_trip_us);
            grow(&mut window, &mut now, 10);
            let datagrams = burst(&mut window, now);
            // Bursts on long paths are shorter, because they are spread over the round trip.
            let least = if round_trip_us <= 1_000 { 130 } else { 40 };
            assert!((least..140).contains(&datagrams), "{datagrams} for {round_trip_us} us");
            // Without an acknowledgement, the rest of the window follows in later bursts.
            let ready_at = window.ready_at(datagrams * 1_400);
            let has_rest = datagrams < window.datagrams();
            assert_eq!(ready_at, has_rest.then_some(now.plus(BURST_INTERVAL_US)));
        }
    }

    #[test]
    fn a_late_burst_includes_some_missed_ones() {
        let (mut window, mut now) = (window(), Time(0));
        grow(&mut window, &mut now, 6);
        let mut send_after = |ms: u64, max_datagrams| {
            now = now.plus(1_000 * ms);
            let is_sent =
                |_: &usize| window.may_send(0, now).then(|| window.on_sent(DATAGRAM)).is_some();
            (0..max_datagrams).take_while(is_sent).count()
        };
        send_after(0, 640);
        // A burst has 25.6 datagrams, and each missed one adds 12.8.
        assert_eq!([1, 2, 3, 100].map(|ms| send_after(ms, 640)), [25, 38, 51, 115]);
        // A sender without data misses no bursts, even if its data has filled the last one.
        assert_eq!([send_after(1, 25), send_after(100, 640)], [25, 25]);
    }

    /// A path with a limited rate, and a router that queues the datagrams beyond its capacity.
    struct Bottleneck {
        /// Number of datagrams that arrive in `ROUND_TRIP_US`.
        capacity: usize,
        queue: usize,
        /// Share of the datagrams that are lost for other reasons than a full queue.
        loss_percent: usize,
    }

    impl Bottleneck {
        /// Sends one full window for each round trip. Returns the windows in datagrams.
        fn run(
            &self,
            window: &mut CongestionWindow,
            now: &mut Time,
            round_trips: usize,
        ) -> Vec<usize> {
            let mut send_window = |_| {
                let sent = window.datagrams();
                let accepted = sent.min(self.capacity + self.queue);
                let lost = sent - accepted + (accepted * self.loss_percent).div_ceil(100);
                let round_trip_us =
                    ROUND_TRIP_US as usize * accepted.max(self.capacity) / self.capacity;
                *now = now.plus(round_trip_us as u64);
                window.set_round_trip(round_trip_us as u64);
                window.on_acked((sent - lost) * DATAGRAM, true, *now);
                window.count_losses(lost, *now);
                if lost > 0 {
                    window.on_lost(*now);
                }
                window.datagrams()
            };
            (0..round_trips).map(&mut send_window).collect()
        }
    }

    /// Although each round trip has a loss, the window fills the path. It does not fill the queue.
    #[test]
    fn rare_losses_do_not_reduce_the_window_below_the_capacity() {
        let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 };
        let sizes = path.run(&mut window(), &mut Time(0), 400);
        assert!(sizes[300..].iter().all(|size| (1_000..1_200).contains(size)), "{sizes:?}");
    }

    /// Found by the benchmark on an overloaded host: each stall reduced the measured rate, and thus the
    /// window and the next measurements.
    #[test]
    fn stalls_of_a_host_do_not_reduce_the_capacity() {
        let (mut window, mut now) = (window(), Time(0));
        let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 };
        path.run(&mut window, &mut now, 400);
        let stall_and_run = |_| {
            now = now.plus(3 * ROUND_TRIP_US);
            path.run(&mut window, &mut now, 5)
        };
        let sizes: Vec<usize> = (0..100).flat_map(stall_and_run).collect();
        assert!(sizes.iter().all(|size| (1_000..1_200).contains(size)), "{sizes:?}");
    }

    /// Found by the benchmark: with the sum of both margins, the cluster took up to 3.7 times as much
    /// of a long path as TCP streams did.
    #[test]
    fn jitter_counts_only_beyond_the_margin_of_a_long_path() {
        let mut window = window();
        grow(&mut window, &mut Time(0), 1);
        let round_trips_us =
            [0, 6_000, 10_000].map(|jitter_us| window.with_short_queue_us(jitter_us));
        assert_eq!(round_trips_us, [58_250.0, 58_250.0, 62_000.0]);
    }

    /// A rate that the path no longer reaches must not keep its queue full.
    #[test]
    fn the_window_shrinks_when_the_path_becomes_slower() {
        let (mut window, mut now) = (window(), Time(0));
        Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 }.run(
            &mut window,
            &mut now,
            400,
        );
        let path = Bottleneck { capacity: 500, queue: 1_000, loss_percent: 1 };
        let sizes = path.run(&mut window, &mut now, 100);
        assert!(sizes[20..].iter().all(|size| (500..600).contains(size)), "{sizes:?}");
    }

    /// Found by a review: with short election timeouts, the window became smaller than a datagram on
    /// loopback. Nothing was sent any more, so it never grew again.
    #[test]
    fn a_long_queue_leaves_room_for_the_longest_datagrams() {
        let mut window = CongestionWindow::new(60_000);
        window.set_queue_limit(QueueLimit::new(20_000, 2));
        for (second, round_trip_us) in (1..).zip([100].into_iter().chain([50_000; 25])) {
            window.set_round_trip(round_trip_us);
            window.on_acked(60_000, true, Time(second * 1_000_000));
        }
        assert_eq!(window.datagrams(), MIN_DATAGRAMS);
    }

    /// Frequent losses count as congestion. When they become rare, the window grows again.
    #[test]
    fn frequent_losses_reduce_the_window() {
        let (mut window, mut now) = (window(), Time(0));
        // `Bottleneck` rounds losses up, so those of a tiny window would be heavy.
        grow(&mut window, &mut now, 5);
        let mut size_after = |loss_percent, round_trips| {
            let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent };
            path.run(&mut window, &mut now, round_trips)[round_trips - 1]
        };
        assert!(size_after(1, 400) >= 1_000);
        assert_eq!(size_after(3, 20), TRIAL_MINIMUM + 19);
        assert_eq!(size_after(1, 150), MAX_MINIMUM);
        assert!(size_after(1, 300) >= 1_000);
    }

    /// The router has no room for even a short queue. The sender must not overload it all the time.
    #[test]
    fn a_path_without_a_queue_is_seldom_overloaded() {
        let path = Bottleneck { capacity: 1_000, queue: 0, loss_percent: 0 };
        let sizes = path.run(&mut window(), &mut Time(0), 2_000);
        let sent: usize = sizes.iter().sum();
        let lost: usize = sizes.iter().map(|size| size.saturating_sub(path.capacity)).sum();
        assert!(lost < sent / 200, "{lost} of {sent} datagrams were lost");
        assert!(sent > 2_000 * path.capacity * 3 / 4, "only {sent} datagrams were sent");
    }

    /// Lost acknowledgements can make many datagrams seem lost at once.
    #[test]
    fn one_burst_of_losses_does_not_count_as_frequent_losses() {
        let (mut window, mut now) = (window(), Time(0));
        let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 };
        path.run(&mut window, &mut now, 400);
        window.count_losses(200, now);
        assert!(path.run(&mut window, &mut now, 20)[19] >= 1_000);
    }

    /// Found by a review: the last fragments of a message were sent while the queue was long. This
    /// queue then counted as a part of the path, and losses no longer reduced the window.
    #[test]
    fn an_own_queue_does_not_count_as_capacity() {
        let (mut window, mut now) = (window(), Time(0));
        let path = Bottleneck { capacity: 500, queue: 1_000, loss_percent: 0 };
        path.run(&mut window, &mut now, 400);
        assert!(window.round_trip_us > 2 * ROUND_TRIP_US);
        window.on_acked(DATAGRAM, false, now);
        let before = window.datagrams();
        window.on_lost(now);
        assert!(window.datagrams() < before * 3 / 4, "{before}, then {}", window.datagrams());
    }

    /// A short message takes less than a datagram in the window, but counts as one that has arrived.
    #[test]
    fn rare_losses_of_short_messages_do_not_count_as_frequent_losses() {
        let mut window = window();
        for _ in 0..3 * LOSS_SAMPLE_DATAGRAMS {
            (0..100).for_each(|_| window.on_acked(DATAGRAM / 10, false, Time(0)));
            window.count_losses(1, Time(0));
        }
        assert_eq!(window.losses.congested_until, Time(0));
    }

    /// Found by the benchmark: TCP streams had filled half of the queue before the first datagram was
    /// sent. The window stayed at its minimum size, which was three times that of the streams.
    #[test]
    fn rare_losses_in_a_long_queue_reduce_the_window_below_its_minimum() {
        let (mut window, mut now) = (window(), Time(0));
        grow(&mut window, &mut now, 4);
        window.set_round_trip(ROUND_TRIP_US * 3 / 2);
        for _ in 0..10 {
            window.on_lost(now);
            grow(&mut window, &mut now, 10);
        }
        assert!(window.datagrams() < 60, "{}", window.datagrams());
    }

    /// Senders that ignore losses, such as BBR, would otherwise take the whole path.
    #[test]
    fn losses_that_do_not_end_leave_the_minimum_window_most_of_the_time() {
        let (mut window, mut now) = (congested_window(), Time(0));
        grow(&mut window, &mut now, 4);
        window.set_round_trip(ROUND_TRIP_US * 3 / 2);
        let grow_and_lose = |_| {
            grow(&mut window, &mut now, 1);
            window.on_lost(now);
            window.datagrams()
        };
        let sizes: Vec<usize> = (0..1_000).map(grow_and_lose).collect();
        assert!((300..=MAX_MINIMUM).contains(&mean(&sizes)), "{sizes:?}");
    }

    /// Found by the benchmark: on a slow path, the minimum window caused frequent losses, which kept
    /// it in force. TCP streams on this path got a seventeenth of the cluster's bytes.
    #[test]
    fn the_minimum_window_does_not_keep_a_slow_path_overloaded() {
        let (mut window, mut now) = (window(), Time(0));
        Bottleneck { capacity: 50, queue: 20, loss_percent: 10 }.run(&mut window, &mut now, 400);
        let path = Bottleneck { capacity: 50, queue: 20, loss_percent: 0 };
        let sizes = path.run(&mut window, &mut now, 1_000);
        assert!(sizes[300..].iter().all(|size| (40..80).contains(size)), "{sizes:?}");
    }

    /// Found by a review: after a change of the route, the longer round trip counted as a queue forever.
    #[test]
    fn rare_losses_are_ignored_again_after_the_path_has_become_longer() {
        let (mut window, mut now) = (window(), Time(0));
        window.set_round_trip(1_000);
        grow(&mut window, &mut now, 5);
        let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 };
        let mut size_after_period = || {
            window.on_answered(now, now.plus(ROUND_TRIP_US));
            path.run(&mut window, &mut now, 700)[699]
        };
        let sizes = [(); 7].map(|()| size_after_period());
        assert!(sizes[3] <= MAX_MINIMUM && sizes[6] >= 1_000, "{sizes:?}");
    }

    #[test]
    fn a_late_datagram_does_not_starve_the_sender() {
        let mut window = window();
        window.on_lost(Time(0));
        assert!(window.min_window.bytes(DATAGRAM, Time(0)) > 0.0);
        window.undo_losses();
        assert_eq!(window.min_window.bytes(DATAGRAM, Time(0)), 0.0);
    }

    #[test]
    fn a_window_restarts_smaller_only_if_it_has_built_a_long_queue() {
        let after_round_trips = |datagrams: usize, round_trips_ms: [u64; 3]| {
            let (mut window, mut now) = (window(), Time(0));
            window.set_queue_limit(QueueLimit::new(150_000, 2));
            grow(&mut window, &mut now, 3);
            window.may_send(datagrams * DATAGRAM, now);
            round_trips_ms.iter().for_each(|ms| window.on_answered(now, now.plus(ms * 1_000)));
            window.on_drained();
            window.on_drained();
            (window.datagrams(), grow(&mut window, &mut now, 2)[1])
        };
        assert_eq!(after_round_trips(70, [50, 80, 60]), (80, 320));
        assert_eq!(after_round_trips(70, [50, 330, 60]), (20, 80));
        assert_eq!(after_round_trips(70, [310, 330, 50]), (80, 320), "the queue of other senders");
        assert_eq!(after_round_trips(5, [50, 330, 60]), (80, 320), "jitter under a light load");
    }

    #[test]
    fn a_late_datagram_does_not_undo_a_restart() {
        let (mut window, mut now) = (window(), Time(0));
        window.set_queue_limit(QueueLimit::new(150_000, 2));
        grow(&mut window, &mut now, 3);
        window.may_send(70 * DATAGRAM, now);
        window.on_lost(now);
        [50_000, 330_000].iter().for_each(|us| window.on_answered(now, now.plus(*us)));
        window.on_drained();
        window.undo_losses();
        assert_eq!(window.datagrams(), 14);
    }

    /// Congestion control for the router tests: the node's algorithm, and models of CUBIC and BBR.
    mod algorithms {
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
                Cubic {
                    sizes: Sizes { window: 10.0, previous_max: 0.0, datagram: 1.0 },
                    epoch: None,
                }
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
                let gain = if is_starting {
                    2.89
                } else {
                    Self::GAINS[self.round_trips % Self::GAINS.len()]
                };
                self.send_at_us =
                    self.send_at_us.max(now.0 as f64 - Self::BURST_US) + 1.0 / (gain * rate);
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
    }

    /// Tests how the priority of a path changes the use of its windows.
    mod priorities {
        use super::*;

        /// Returns a window of 320 datagrams with a low priority, on a path with a queue of this length.
        fn with_low_priority(queue_us: u64) -> CongestionWindow {
            let mut window = window();
            grow(&mut window, &mut Time(0), 5);
            window.set_round_trip(ROUND_TRIP_US + queue_us);
            window.set_priority(Priority::Low);
            window
        }

        /// Lets this number of full windows arrive, but keeps the size of the window. Returns how many
        /// datagrams may be in flight.
        fn usable_after(window: &mut CongestionWindow, windows: usize) -> usize {
            let bytes = window.bytes;
            window.on_acked(windows * bytes as usize, true, Time(1_000_000));
            window.bytes = bytes;
            (0..).take_while(|count| window.has_room(count * DATAGRAM)).count()
        }

        #[test]
        fn a_path_gives_up_two_thirds_of_its_window_and_takes_them_back_gradually() {
            let mut window = with_low_priority(20_000);
            assert_eq!(
                [1, 1, 10].map(|windows| usable_after(&mut window, windows)),
                [280, 240, 106]
            );
            window.set_priority(Priority::Normal);
            assert_eq!(
                [0, 1, 10].map(|windows| usable_after(&mut window, windows)),
                [106, 146, 320]
            );
        }

        /// Found by a review: the next burst would have been three times as long as any earlier one.
        #[test]
        fn a_path_with_little_traffic_does_not_take_its_window_back() {
            let mut window = with_low_priority(20_000);
            usable_after(&mut window, 10);
            window.set_priority(Priority::Normal);
            window.on_acked(3_200 * DATAGRAM, false, Time(1_000_000));
            assert_eq!(usable_after(&mut window, 0), 106);
        }

        #[test]
        fn bursts_spread_the_usable_window_over_the_round_trip() {
            let mut window = with_low_priority(20_000);
            usable_after(&mut window, 4);
            window.set_round_trip(10_000);
            assert_eq!(window.burst(0, Time(0)), (160 / 5 * DATAGRAM) as f64);
        }

        #[test]
        fn a_long_queue_reduces_the_window_as_quickly_as_with_a_normal_priority() {
            let mut window = with_low_priority(500_000);
            usable_after(&mut window, 10);
            window.arrivals.set_bytes_per_us(0.0);
            window.on_acked(106 * DATAGRAM, true, Time(1_000_000));
            assert_eq!(window.datagrams(), 224);
        }

        #[test]
        fn a_path_with_heavy_losses_keeps_its_window_only_behind_a_long_queue() {
            let mut windows = [20_000, 5_000, 20_000].map(with_low_priority);
            add_jitter(&mut windows[2]);
            windows.iter_mut().for_each(|window| window.count_losses(100, Time(1_000_000)));
            assert_eq!(windows.map(|mut window| usable_after(&mut window, 1)), [320, 280, 280]);
        }

        /// Found by the benchmark: the lower rate counted as a lower capacity. Random losses then reduced the
        /// window, which lowered the rate further.
        #[test]
        fn yielding_lowers_the_capacity_only_if_the_path_is_full() {
            let keeps_capacity = |priority, queue_us, lost| {
                let mut window = with_low_priority(queue_us);
                window.set_priority(priority);
                usable_after(&mut window, 10);
                window.arrivals.set_bytes_per_us(6.0);
                for now in (11..30).map(|round| Time(round * 100_000)) {
                    window.count_losses(lost, now);
                    window.on_acked(100 * DATAGRAM, true, now);
                }
                window.arrivals.bytes_per_us() == 6.0
            };
            assert!(keeps_capacity(Priority::Low, 0, 0));
            assert!(!keeps_capacity(Priority::Low, 20_000, 0));
            assert!(!keeps_capacity(Priority::Low, 0, 20));
            assert!(!keeps_capacity(Priority::Normal, 0, 0));
        }

        #[test]
        fn a_path_with_little_traffic_keeps_its_window() {
            let mut window = with_low_priority(20_000);
            window.on_acked(3_200 * DATAGRAM, false, Time(1_000_000));
            assert_eq!(usable_after(&mut window, 0), 320);
        }

        /// Otherwise nothing could be sent, and the share would never grow again.
        #[test]
        fn a_path_may_use_all_of_the_smallest_window() {
            let mut window = with_low_priority(20_000);
            usable_after(&mut window, 10);
            window.on_unanswered();
            assert_eq!(usable_after(&mut window, 0), MIN_DATAGRAMS);
        }

        #[test]
        fn a_high_priority_raises_the_send_window_only_if_the_path_has_room() {
            for (round_trip_us, expected) in [(500, 2 << 20), (20_000, MAX_WINDOW)] {
                let mut window = window();
                window.set_round_trip(round_trip_us);
                window.set_priority(Priority::High);
                assert_eq!(window.send_window(0), MIN_WINDOW);
                grow(&mut window, &mut Time(0), 12);
                assert_eq!(window.send_window(0), expected, "round trips of {round_trip_us} us");
            }
        }
    }

    /// Senders behind one router, datagram by datagram. Some of them run on busy hosts.
    mod router {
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
                    for sender in
                        first.iter_mut().chain(later).filter(|sender| now >= sender.runs_at)
                    {
                        sender.run(self, now);
                        sender.runs_at = now.plus(self.rng.between(0, sender.max_stall_us));
                    }
                }
                senders.iter().map(|sender| sender.arrived).collect()
            }

            /// Runs a single path of a node. Returns its rate in percent of that of the router.
            fn usage_percent(mut self, max_stall_ms: u64) -> u64 {
                100 * self.run(vec![Sender::new(window(), max_stall_ms)])[0] * DATAGRAM_US
                    / DURATION_US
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

            fn on_arrived(
                &mut self,
                Datagram { sent_at, arrived_before, .. }: Datagram,
                now: Time,
            ) {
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
            let percents =
                [10, 50].map(|route_ms| Router::new(route_ms, 20).share_percent::<Cubic>(2, 0));
            assert!(percents.iter().all(|percent| (50..=200).contains(percent)), "{percents:?}");
        }

        /// After each stall, the leader sent only the burst of one millisecond, and got 30 %.
        #[test]
        fn a_leader_on_a_busy_host_gets_a_fair_share() {
            let percents =
                [25, 50].map(|route_ms| Router::new(route_ms, 20).share_percent::<Cubic>(2, 12));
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
                assert!(
                    percents.iter().all(|percent| *percent >= 20),
                    "{route_ms} ms: {percents:?}"
                );
            }
        }
    }

    /// Tests each rule of the window on its own. A test of a whole path can pass although one rule is
    /// broken, because other rules compensate for it.
    mod rules {
        use super::*;

        /// Returns a window of 224 datagrams that follows the cubic function after a loss at 320.
        fn window_after_loss(now: &mut Time) -> CongestionWindow {
            let mut window = congested_window();
            window.set_queue_limit(QueueLimit::new(150_000, 2));
            grow(&mut window, now, 5);
            window.on_lost(*now);
            window.on_acked(DATAGRAM, true, *now);
            assert_eq!(window.datagrams(), 224);
            window
        }

        /// Sends as much as the window allows at this time. Returns the number of datagrams.
        fn send_burst(window: &mut CongestionWindow, now: Time) -> usize {
            let is_sent = |sent: &usize| {
                window.may_send(sent * DATAGRAM, now).then(|| window.on_sent(DATAGRAM)).is_some()
            };
            (0..).take_while(is_sent).count()
        }

        /// Lets the round trip grow to one second while data is in flight, until all of it has arrived.
        fn drain_long_queue(window: &mut CongestionWindow, now: Time) {
            window.may_send(INITIAL_DATAGRAMS * DATAGRAM, now);
            [ROUND_TRIP_US, 1_000_000].iter().for_each(|us| window.on_answered(now, now.plus(*us)));
            window.on_drained();
        }

        #[test]
        fn a_window_that_is_not_full_does_not_grow() {
            let mut window = window();
            (1..100).for_each(|trip| window.on_acked(DATAGRAM, false, Time(trip * ROUND_TRIP_US)));
            assert_eq!(window.datagrams(), INITIAL_DATAGRAMS);
        }

        #[test]
        fn frequent_losses_on_a_short_path_count_as_congestion_for_a_second() {
            let mut losses = LossRate::default();
            for now in [Time(0), Time(100)] {
                losses.add(LOSS_SAMPLE_DATAGRAMS, 30, 100, now);
            }
            assert_eq!(
                [1_000_099, 1_000_100].map(|us| losses.show_congestion(Time(us))),
                [true, false]
            );
        }

        /// Otherwise nothing could be sent, and the window would never grow.
        #[test]
        fn the_window_has_room_when_the_datagrams_become_longer() {
            let mut window = window();
            window.set_datagram_bytes(60_000);
            assert_eq!(window.bytes, (MIN_DATAGRAMS * 60_000) as f64);
        }

        #[test]
        fn a_smaller_receive_buffer_limits_the_window_immediately() {
            let mut window = window();
            window.set_round_trip(500);
            grow(&mut window, &mut Time(0), 7);
            window.set_buffer_bytes(100 * memory_bytes(DATAGRAM));
            assert_eq!(window.datagrams(), 75);
        }

        #[test]
        fn a_window_that_exceeds_the_receive_buffer_is_sent_in_several_bursts() {
            let (mut window, mut now) = (window(), Time(0));
            window.set_round_trip(1_600);
            window.set_buffer_bytes(100 * memory_bytes(DATAGRAM));
            grow(&mut window, &mut now, 7);
            assert_eq!((window.datagrams(), send_burst(&mut window, now)), (120, 75));
        }

        /// Found by the benchmark: datagrams waited in the buffer of a busy receiver. The window grew with
        /// the round trip, until the buffer overflowed.
        #[test]
        fn a_short_delay_does_not_let_the_window_exceed_the_receive_buffer() {
            let datagrams = [2_500, 22_000].map(|round_trip_us| {
                let (mut window, mut now) = (window(), Time(0));
                window.set_buffer_bytes(100 * memory_bytes(DATAGRAM));
                window.set_round_trip(200);
                grow(&mut window, &mut now, 5);
                window.set_round_trip(round_trip_us);
                grow(&mut window, &mut now, 7);
                window.datagrams()
            });
            assert_eq!(datagrams, [75, 20 * 75]);
        }

        #[test]
        fn the_delays_of_busy_hosts_do_not_count_as_time_in_the_network() {
            let mut window = window();
            add_jitter(&mut window);
            assert_eq!(window.network_round_trip_us(), ROUND_TRIP_US - 32_000);
        }

        #[test]
        fn a_receiver_with_a_tiny_buffer_gets_one_datagram_in_each_burst() {
            let mut window = window();
            window.set_buffer_bytes(DATAGRAM);
            assert_eq!([0, 1].map(|ms| send_burst(&mut window, Time(ms * 1_000))), [1, 1]);
        }

        /// The cubic function keeps rising while the receive buffer limits the window. Afterwards, the
        /// window grows by at most half in each round trip (RFC 9438, section 4.2). It once jumped to the
        /// estimate for Reno, which had kept rising as well.
        #[test]
        fn the_window_catches_up_slowly_with_the_cubic_function() {
            let mut now = Time(0);
            let mut window = window_after_loss(&mut now);
            window.set_buffer_bytes(8 * memory_bytes(DATAGRAM));
            assert_eq!(grow(&mut window, &mut now, 500).last(), Some(&300));
            window.set_buffer_bytes(8 << 20);
            assert_eq!(grow(&mut window, &mut now, 1), [450]);
        }

        /// RFC 9438, section 4.3.
        #[test]
        fn the_window_grows_by_a_datagram_in_each_round_trip_above_its_previous_maximum() {
            let (mut window, mut now) = (congested_window(), Time(0));
            window.set_round_trip(1_000);
            grow(&mut window, &mut now, 5);
            window.on_lost(now);
            let sizes = grow(&mut window, &mut now, 300);
            assert!(
                sizes[199] > 320 && (99..=100).contains(&(sizes[299] - sizes[199])),
                "{sizes:?}"
            );
        }

        #[test]
        fn the_window_at_most_doubles_when_it_returns_to_the_capacity() {
            let mut now = Time(0);
            let mut window = window_after_loss(&mut now);
            window.losses = LossRate::default();
            window.arrivals.set_bytes_per_us(100.0);
            assert_eq!(grow(&mut window, &mut now, 2), [448, 896]);
        }

        #[test]
        fn slow_start_begins_again_only_if_the_route_has_become_much_longer() {
            let is_in_slow_start = |increase_us| {
                let mut window = window_after_loss(&mut Time(0));
                let (round_trip_us, next_period_at) =
                    (ROUND_TRIP_US + increase_us, Time(30_000_000));
                window.set_round_trip(round_trip_us);
                window.on_acked(DATAGRAM, false, next_period_at);
                let sent_at = next_period_at.plus(round_trip_us);
                window.on_answered(sent_at, sent_at.plus(round_trip_us));
                window.bytes < window.slow_start_below
            };
            assert_eq!([100_000, 100_001].map(is_in_slow_start), [false, true]);
        }

        /// Found by a review: if the node was suspended during the measurement, the route seemed longer.
        #[test]
        fn one_slow_answer_does_not_begin_slow_start_again() {
            let (mut window, next_period_at) = (window_after_loss(&mut Time(0)), Time(30_000_000));
            window.on_acked(DATAGRAM, false, next_period_at);
            window.on_answered(next_period_at, next_period_at.plus(1_000_000));
            assert!(window.bytes >= window.slow_start_below);
        }

        /// The queue limit allows round trips of 150 ms, and the minimum window has 131 datagrams.
        #[test]
        fn a_long_queue_reduces_the_window_to_the_size_that_the_rate_allows() {
            let size_at_rate = |datagrams_per_ms: f64| {
                let mut window = window_after_loss(&mut Time(0));
                window.arrivals.set_bytes_per_us(datagrams_per_ms);
                window.set_round_trip(200_000);
                window.on_acked(1_000 * DATAGRAM, true, Time(0));
                window.datagrams()
            };
            assert_eq!([0.5, 1.0, 2.0].map(size_at_rate), [131, 150, 224]);
        }

        #[test]
        fn a_window_grows_slowly_after_a_long_queue_has_reduced_it() {
            let mut now = Time(0);
            let mut window = window_after_loss(&mut now);
            window.arrivals.set_bytes_per_us(1.0);
            window.set_round_trip(200_000);
            window.on_acked(1_000 * DATAGRAM, true, now);
            window.set_round_trip(ROUND_TRIP_US);
            assert_eq!(grow(&mut window, &mut now, 20).last(), Some(&169));
        }

        #[test]
        fn a_restart_leaves_the_initial_window_but_does_not_enlarge_a_smaller_one() {
            let size_after_restart = |datagrams: usize| {
                let mut window = window_after_loss(&mut Time(0));
                window.bytes = (datagrams * DATAGRAM) as f64;
                drain_long_queue(&mut window, Time(0));
                window.datagrams()
            };
            assert_eq!([4, 20].map(size_after_restart), [4, INITIAL_DATAGRAMS]);
        }

        #[test]
        fn a_window_returns_to_its_size_in_slow_start_after_a_restart() {
            let mut now = Time(0);
            let mut window = window_after_loss(&mut now);
            let before = grow(&mut window, &mut now, 100)[99];
            drain_long_queue(&mut window, now);
            let sizes = grow(&mut window, &mut now, 4);
            assert!(
                sizes[2] < before && (before..before + 2).contains(&sizes[3]),
                "{before}, {sizes:?}"
            );
        }

        /// Otherwise, the window would jump to a size that was measured before the event.
        #[test]
        fn the_cubic_function_starts_again_after_each_sudden_change() {
            let events: [fn(&mut CongestionWindow); 3] = [
                |window| drain_long_queue(window, Time(0)),
                CongestionWindow::on_unanswered,
                CongestionWindow::undo_losses,
            ];
            for (number, event) in events.into_iter().enumerate() {
                let mut window = window_after_loss(&mut Time(0));
                assert!(window.epoch.is_some());
                event(&mut window);
                assert!(window.epoch.is_none(), "event {number}");
            }
        }

        #[test]
        fn a_loss_does_not_enlarge_a_window_that_is_below_the_capacity() {
            let mut window = window();
            window.arrivals.set_bytes_per_us(100.0);
            window.on_lost(Time(0));
            assert_eq!(window.datagrams(), INITIAL_DATAGRAMS);
        }

        #[test]
        fn a_late_datagram_takes_back_only_the_recent_losses() {
            let state_after_undo = |round_trips: u64| {
                let mut now = Time(0);
                let mut window = window_after_loss(&mut now);
                window.on_lost(now.plus(round_trips * ROUND_TRIP_US));
                window.undo_losses();
                (window.datagrams(), window.previous_max as usize / DATAGRAM)
            };
            assert_eq!(
                [UNDO_ROUND_TRIPS - 1, UNDO_ROUND_TRIPS].map(state_after_undo),
                [(320, 0), (224, 320)]
            );
        }

        #[test]
        fn a_late_datagram_does_not_reduce_a_window_that_has_grown_since_the_loss() {
            let mut now = Time(0);
            let mut window = window_after_loss(&mut now);
            let grown = grow(&mut window, &mut now, 300)[299];
            window.undo_losses();
            assert!(
                grown > 320 && window.datagrams() == grown,
                "{grown}, then {}",
                window.datagrams()
            );
        }

        #[test]
        fn bursts_are_shorter_while_many_datagrams_are_lost() {
            let bursts = [(1_020, 10), (1_000, 30), (100, 20)].map(|(arrived, lost)| {
                let mut window = window();
                window.losses.add(arrived, lost, ROUND_TRIP_US, Time(0));
                send_burst(&mut window, Time(0))
            });
            assert_eq!(bursts, [INITIAL_DATAGRAMS, MIN_DATAGRAMS, MIN_DATAGRAMS]);
        }

        /// The last round trip has carried 160 datagrams. The moving average is less than half as high.
        #[test]
        fn the_startup_uses_the_latest_rate_unless_the_path_is_full() {
            let uses_latest_rate = [(0, 0), (20_000, 0), (0, 100)].map(|(queue_us, lost)| {
                let (mut window, mut now) = (window(), Time(0));
                grow(&mut window, &mut now, 6);
                window.set_round_trip(ROUND_TRIP_US + queue_us);
                window.count_losses(lost, now);
                window.short_queue_bytes(now) > (160 * DATAGRAM) as f64
            });
            assert_eq!(uses_latest_rate, [true, false, false]);
        }

        #[test]
        fn bursts_are_shorter_on_a_congested_path_after_slow_start() {
            let burst = |mut window: CongestionWindow, slow_start_below, queue_us| {
                window.shortest_round_trip.add(ROUND_TRIP_US - queue_us);
                (window.bytes, window.slow_start_below) =
                    (1_000.0 * DATAGRAM as f64, slow_start_below);
                send_burst(&mut window, Time(0))
            };
            // The average is 20 datagrams per millisecond.
            assert_eq!(burst(window(), 0.0, 0), 40);
            assert_eq!(burst(congested_window(), f64::MAX, 0), 40);
            assert_eq!(burst(congested_window(), 0.0, 0), 25);
            assert_eq!(
                burst(congested_window(), 0.0, 20_000),
                40,
                "a long queue has room for bursts"
            );
        }

        #[test]
        fn short_bursts_still_fill_the_window_in_one_round_trip() {
            let mut window = congested_window();
            window.shortest_round_trip.add(ROUND_TRIP_US);
            window.losses.are_heavy = true;
            (window.bytes, window.slow_start_below) = (115.0 * DATAGRAM as f64, 0.0);
            assert_eq!(send_burst(&mut window, Time(0)), 3);
        }

        /// Returns a window after a loss at a peak with this queue.
        fn after_loss_at_peak(
            queue_us: u64,
            prepare: fn(&mut CongestionWindow),
        ) -> CongestionWindow {
            let (mut window, mut now) = (window(), Time(0));
            grow(&mut window, &mut now, 4);
            window.on_answered(Time(0), Time(ROUND_TRIP_US));
            window.on_answered(Time(0), Time(ROUND_TRIP_US + queue_us));
            window.set_round_trip(ROUND_TRIP_US + queue_us);
            prepare(&mut window);
            window.on_lost(now);
            window
        }

        #[test]
        fn a_delay_of_half_the_jitter_does_not_count_as_a_full_queue() {
            let windows = [15_500, 15_501].map(|queue_us| after_loss_at_peak(queue_us, add_jitter));
            assert_eq!(
                windows.map(|window| window.loss_cause.is_full_queue(Time(0))),
                [false, true]
            );
        }

        #[test]
        fn a_late_datagram_does_not_show_a_full_queue() {
            let mut window = after_loss_at_peak(5_000, |_| {});
            assert!(window.loss_cause.is_full_queue(Time(0)));
            window.undo_losses();
            assert!(!window.loss_cause.is_full_queue(Time(0)));
        }

        /// Found by the benchmark: the queue was always full, so most losses seemed random.
        #[test]
        fn many_losses_at_a_long_queue_need_no_peak() {
            let is_full = |(queue_us, lost)| {
                let (mut window, mut now) = (window(), Time(0));
                grow(&mut window, &mut now, 4);
                window.set_round_trip(ROUND_TRIP_US + queue_us);
                window.count_losses(lost, now);
                window.on_lost(now);
                window.loss_cause.is_full_queue(now)
            };
            assert_eq!([(10_000, 20), (10_000, 1), (5_000, 20)].map(is_full), [true, false, false]);
        }

        #[test]
        fn a_trial_at_a_long_queue_needs_a_crowded_path_and_lasting_heavy_losses() {
            let needs_trial = |(queue_us, samples, lost)| {
                let (mut window, mut now) = (window(), Time(0));
                grow(&mut window, &mut now, 1);
                window.set_round_trip(ROUND_TRIP_US + queue_us);
                (0..samples)
                    .for_each(|_| _ = window.losses.add(LOSS_SAMPLE_DATAGRAMS, lost, 0, now));
                window.needs_trial(now)
            };
            let cases = [(20_000, 2, 100), (10_000, 2, 100), (20_000, 1, 100), (20_000, 2, 30)];
            assert_eq!(cases.map(needs_trial), [true, false, false, false]);
        }

        /// Another sender may have taken a part of the path since the overflow.
        #[test]
        fn the_rate_at_an_overflow_counts_only_while_the_path_supports_it() {
            let (mut window, mut now) = (congested_window(), Time(0));
            grow(&mut window, &mut now, 1);
            window.overflow.count_losses(100, 5_000);
            window.overflow.on_frequent_losses(10.0);
            let sizes = [10.0, 2.0].map(|rate| {
                window.arrivals.set_bytes_per_us(rate);
                window.short_queue_bytes(now)
            });
            assert_eq!(sizes, [425_000.0, 116_500.0]);
        }

        /// Found by a review: after frequent losses, a single overflow started a trial.
        #[test]
        fn one_burst_of_losses_on_a_congested_path_does_not_start_a_trial() {
            let (mut window, mut now) = (congested_window(), Time(0));
            grow(&mut window, &mut now, 1);
            window.set_round_trip(ROUND_TRIP_US + 20_000);
            window.count_losses(100, now);
            assert!(!window.needs_trial(now));
        }

        #[test]
        fn the_minimum_at_a_full_queue_depends_on_the_capacity_of_the_path() {
            let mut window = after_loss_at_peak(5_000, |window| window.losses.are_heavy = true);
            assert!(window.loss_cause.is_full_queue(Time(0)));
            window.arrivals = ArrivalRate::default();
            window.arrivals.set_bytes_per_us(0.25);
            assert_eq!(window.min_bytes(Time(0)), 37_500.0);
        }
    }
}
