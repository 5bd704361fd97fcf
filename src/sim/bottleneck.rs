//! A link with a limited rate and a queue, in virtual time.

use super::harness::SECOND;

/// A link that sends one datagram after the other. All times are in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bottleneck {
    pub(crate) bytes_per_second: u64,
    /// Datagrams that would have to wait longer are dropped.
    max_wait_us: u64,
    /// When the queue is empty, in nanoseconds. A fast link sends several datagrams per microsecond.
    empty_at_ns: u64,
}

impl Bottleneck {
    /// Creates a link with an empty queue.
    pub(crate) const fn new(bytes_per_second: u64, max_wait_us: u64) -> Bottleneck {
        Bottleneck { bytes_per_second, max_wait_us, empty_at_ns: 0 }
    }

    /// Returns how long a new datagram would wait in the queue.
    pub(crate) fn wait_us(&self, now: u64) -> u64 {
        (self.empty_at_ns / 1_000).saturating_sub(now)
    }

    /// Queues a datagram of this length. Returns when it has been sent, or `None` if the queue is
    /// full.
    pub(crate) fn pass(&mut self, length: usize, now: u64) -> Option<u64> {
        if self.wait_us(now) > self.max_wait_us {
            return None;
        }
        let transmission_ns = length as u64 * 1_000 * SECOND / self.bytes_per_second;
        self.empty_at_ns = self.empty_at_ns.max(1_000 * now) + transmission_ns;
        Some(self.empty_at_ns / 1_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_wait_for_each_other_until_the_queue_is_full() {
        let mut link = Bottleneck::new(1_000, SECOND);
        let sent_at = [(); 3].map(|()| link.pass(1_000, 0));
        assert_eq!(sent_at, [Some(SECOND), Some(2 * SECOND), None]);
        assert_eq!(link.pass(1_000, 5 * SECOND), Some(6 * SECOND), "idle time is not saved");
    }

    #[test]
    fn fractions_of_microseconds_add_up() {
        let mut link = Bottleneck::new(1_000_000_000, SECOND);
        assert_eq!([(); 3].map(|()| link.pass(400, 0)), [Some(0), Some(0), Some(1)]);
    }
}
