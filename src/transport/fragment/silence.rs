//! Detects that a peer is reachable again, from the intervals between its messages.

use crate::types::ids::Time;

/// The time without a message from a peer.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// When the last message arrived.
    since: Time,
    /// The interval between the last two messages, in microseconds.
    previous_us: u64,
}

impl Silence {
    /// Returns the time since the last message in microseconds.
    pub(super) fn duration_us(&self, now: Time) -> u64 {
        now.since(self.since)
    }

    /// Records a message. Returns whether it ends an interruption: a silence that is longer than
    /// `min_us`, and more than twice as long as the previous one. Slow heartbeats thus do not
    /// count.
    pub(super) fn end(&mut self, min_us: u64, now: Time) -> bool {
        let silence_us = self.duration_us(now);
        let was_interrupted = silence_us > min_us && silence_us / 2 > self.previous_us;
        *self = Silence { since: now, previous_us: silence_us };
        was_interrupted
    }
}
