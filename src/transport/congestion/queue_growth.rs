//! Finds out whether a window was large enough to build a long queue.
//!
//! While data is in flight, acknowledgements pace the sender. When nothing is in flight any more,
//! the whole window can enter the queue at once. The members then get no heartbeats until it has
//! left the queue. So a window that has built a long queue restarts with a smaller size, like that
//! of an idle TCP stream (RFC 5681, section 4.1).
//!
//! Only growing round trips cause a restart, because the queue of other senders delays all
//! datagrams alike. But such a queue makes the new window smaller.

/// The round trips since the last time that nothing was in flight. All times are in microseconds.
#[derive(Debug, Default)]
pub(super) struct QueueGrowth {
    /// The first and the longest round trip.
    round_trips_us: Option<(u64, u64)>,
    /// The highest number of bytes in flight.
    peak_bytes: usize,
}

impl QueueGrowth {
    /// Records the round trip of a datagram.
    pub(super) fn add(&mut self, round_trip_us: u64) {
        let (_, longest_us) = self.round_trips_us.get_or_insert((round_trip_us, round_trip_us));
        *longest_us = round_trip_us.max(*longest_us);
    }

    /// Records that this number of bytes is in flight.
    pub(super) fn on_in_flight(&mut self, bytes: usize) {
        self.peak_bytes = self.peak_bytes.max(bytes);
    }

    /// Ends the measurement. Returns the share of the window that shortens the longest round trip
    /// to `shortest_us` plus `allowed_us`. Returns `None` if the round trips have grown by at most
    /// `allowed_us`, or if fewer than `min_bytes` were in flight: so little data builds no queue.
    pub(super) fn take_share(
        &mut self,
        shortest_us: u64,
        allowed_us: u64,
        min_bytes: usize,
    ) -> Option<f64> {
        let QueueGrowth { round_trips_us, peak_bytes } = std::mem::take(self);
        let (first_us, longest_us) = round_trips_us.filter(|_| peak_bytes >= min_bytes)?;
        let share = (shortest_us + allowed_us) as f64 / longest_us as f64;
        (longest_us - first_us > allowed_us).then_some(share.min(1.0))
    }
}
