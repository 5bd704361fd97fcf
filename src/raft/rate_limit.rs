//! Limits the rate at which a leader sends snapshots, so that other programs can use the network.

use crate::types::ids::Time;

/// Data may be sent this much earlier than the limit allows. Otherwise a high limit would need a
/// timer for each message. In microseconds.
const MAX_BURST_US: u64 = 2_000;

/// A limit in bytes per second, or none.
#[derive(Clone, Copy, Debug, Default)]
pub struct RateLimit {
    bytes_per_second: Option<u64>,
    /// When the data that was sent until now would have arrived at the maximum rate.
    used_until: Time,
    /// Whether data waits for the limit.
    is_waiting: bool,
}

impl RateLimit {
    /// Creates a limit of which nothing is used.
    pub fn new(bytes_per_second: Option<u64>) -> RateLimit {
        RateLimit { bytes_per_second, ..RateLimit::default() }
    }

    /// Returns whether data may be sent now. If not, `deadline` returns when it may be sent.
    pub fn allows(&mut self, now: Time) -> bool {
        self.is_waiting = now < self.next_send_at();
        !self.is_waiting
    }

    /// Records that no data waits any more.
    pub fn reset_waiting(&mut self) {
        self.is_waiting = false;
    }

    /// Returns when the waiting data may be sent.
    pub fn deadline(&self) -> Option<Time> {
        self.is_waiting.then(|| self.next_send_at())
    }

    fn next_send_at(&self) -> Time {
        Time(self.used_until.0.saturating_sub(MAX_BURST_US))
    }

    /// Records that this number of bytes was sent.
    pub fn on_sent(&mut self, bytes: u64, now: Time) {
        if let Some(bytes_per_second) = self.bytes_per_second {
            let duration_us = bytes.saturating_mul(1_000_000) / bytes_per_second.max(1);
            self.used_until = self.used_until.max(now).plus(duration_us);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_sent_at_the_maximum_rate() {
        let (mut limit, mut now, mut sent) = (RateLimit::new(Some(10_000_000)), Time(5_000_000), 0);
        while now < Time(7_000_000) {
            while !limit.allows(now) {
                now = limit.deadline().expect("data waits");
            }
            limit.on_sent(64_000, now);
            sent += 64_000;
        }
        assert!((20_000_000..20_200_000).contains(&sent), "{sent} bytes in 2 s");
        // After a pause, the rate is not higher.
        let later = now.plus(10_000_000);
        limit.on_sent(64_000, later);
        assert!(!limit.allows(later) && limit.deadline() > Some(later));
        let mut unlimited = RateLimit::new(None);
        unlimited.on_sent(u64::MAX, now);
        assert!(unlimited.allows(now) && unlimited.deadline().is_none());
    }
}
