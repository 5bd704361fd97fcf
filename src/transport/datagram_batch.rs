//! The datagrams of a flush for one address, and the reuse of their buffers.

use std::net::SocketAddr;

use crate::types::ids::Time;

/// Maximum length of the datagrams that are sent together, in bytes.
pub const MAX_GROUP_BYTES: usize = 65_000;

/// Maximum size of all buffers that are kept, in bytes.
const MAX_BYTES_KEPT: usize = 4 << 20;
/// Buffers up to this size are kept even if the last batches were much shorter.
const SMALL_BUFFER_BYTES: usize = 4 << 10;
/// Interval at which unneeded buffers are freed.
const FREE_INTERVAL_US: u64 = 100_000;

/// Datagrams for one address. They are adjacent in one buffer, so that the system can send several
/// of them together.
#[derive(Debug)]
pub struct DatagramBatch {
    /// The destination.
    pub to: SocketAddr,
    /// Whether the receiver has been silent for some time. Its host may be switched off.
    pub has_silent_receiver: bool,
    /// Whether the system may send several of the datagrams as one packet.
    pub(super) allows_groups: bool,
    pub(super) buffers: BatchBuffers,
}

/// The contents of a batch.
#[derive(Debug, Default)]
pub(super) struct BatchBuffers {
    pub(super) bytes: Vec<u8>,
    /// The end of each datagram in `bytes`.
    pub(super) ends: Vec<usize>,
}

impl DatagramBatch {
    pub(super) fn new(to: SocketAddr, buffers: BatchBuffers) -> DatagramBatch {
        let total = buffers.ends.last().copied().unwrap_or(0);
        assert_eq!(total, buffers.bytes.len(), "the datagrams have a wrong total length");
        DatagramBatch { to, has_silent_receiver: false, allows_groups: true, buffers }
    }

    /// Returns the number of datagrams.
    pub fn len(&self) -> usize {
        self.buffers.ends.len()
    }

    /// Divides the datagrams into groups that the system can send in one call: all datagrams of a
    /// group have the same length, except for the last one, which may be shorter. Returns the bytes
    /// of each group, and the length of its first datagram.
    pub fn groups(
        &self,
        max_datagrams: usize,
        max_bytes: usize,
    ) -> impl Iterator<Item = (&[u8], usize)> {
        let BatchBuffers { bytes, ends } = &self.buffers;
        let max_datagrams = if self.allows_groups { max_datagrams } else { 1 };
        let (mut start, mut ends) = (0, ends.iter().copied().peekable());
        std::iter::from_fn(move || {
            let (first, mut end) = (start, ends.next()?);
            let length = end - first;
            let max_end = first + max_bytes.min(max_datagrams * length);
            let mut is_open = true;
            while let Some(next) =
                ends.next_if(|next| is_open && *next <= max_end && *next - end <= length)
            {
                is_open = next - end == length;
                end = next;
            }
            start = end;
            Some((&bytes[first..end], length))
        })
    }
}

/// Buffers of sent datagrams, for reuse. A new buffer would be copied while it grows, and each new
/// page costs a page fault.
#[derive(Debug, Default)]
pub(super) struct BufferPool {
    kept: Vec<BatchBuffers>,
    kept_bytes: usize,
    /// When buffers are freed next.
    free_at: Time,
    /// Number of buffers that were not needed since buffers were last freed.
    unused: usize,
    /// Length of the longest batch since buffers were last freed, in bytes.
    longest: usize,
}

impl BufferPool {
    /// Returns empty buffers.
    pub(super) fn take(&mut self) -> BatchBuffers {
        let buffers = self.kept.pop().unwrap_or_default();
        self.kept_bytes -= buffers.bytes.capacity();
        self.unused = self.unused.min(self.kept.len());
        buffers
    }

    /// Takes back the buffers of a flush.
    pub(super) fn take_back(&mut self, batches: &mut Vec<DatagramBatch>, now: Time) {
        for DatagramBatch { mut buffers, .. } in batches.drain(..) {
            self.longest = self.longest.max(buffers.bytes.len());
            if self.kept_bytes + buffers.bytes.capacity() <= MAX_BYTES_KEPT {
                buffers.bytes.clear();
                buffers.ends.clear();
                self.kept_bytes += buffers.bytes.capacity();
                self.kept.push(buffers);
            }
        }
        if now >= self.free_at {
            self.kept.drain(..self.unused);
            let max_bytes = SMALL_BUFFER_BYTES.max(4 * self.longest);
            self.kept.retain(|buffers| buffers.bytes.capacity() <= max_bytes);
            self.kept_bytes = self.kept.iter().map(|buffers| buffers.bytes.capacity()).sum();
            self.free_at = now.plus(FREE_INTERVAL_US);
            (self.unused, self.longest) = (self.kept.len(), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(lengths: &[usize]) -> DatagramBatch {
        let to = "127.0.0.1:1".parse().expect("an address");
        DatagramBatch::of(to, lengths.iter().map(|length| vec![*length as u8; *length]))
    }

    #[test]
    fn groups_contain_datagrams_of_the_same_length_and_a_shorter_one() {
        let groups = |lengths: &[usize]| -> Vec<(usize, usize)> {
            let batch = batch(lengths);
            let groups: Vec<_> = batch.groups(4, 100).collect();
            let joined: Vec<u8> = groups.iter().flat_map(|(bytes, _)| *bytes).copied().collect();
            assert_eq!(joined, batch.iter().collect::<Vec<_>>().concat());
            groups.iter().map(|(bytes, length)| (bytes.len(), *length)).collect()
        };
        assert_eq!(groups(&[]), []);
        assert_eq!(groups(&[10, 10, 10]), [(30, 10)]);
        assert_eq!(groups(&[10, 10, 7, 10]), [(27, 10), (10, 10)]);
        assert_eq!(groups(&[10, 7, 7, 8]), [(17, 10), (7, 7), (8, 8)]);
        assert_eq!(groups(&[10; 5]), [(40, 10), (10, 10)], "at most four datagrams");
        assert_eq!(groups(&[40, 40, 40]), [(80, 40), (40, 40)], "at most 100 bytes");
        assert_eq!(groups(&[200, 200]), [(200, 200), (200, 200)], "single datagrams may be longer");
    }

    /// Buffers are reused while datagrams are sent, and freed afterwards.
    #[test]
    fn buffers_are_kept_while_they_are_used() {
        let mut pool = BufferPool::default();
        let flush = |pool: &mut BufferPool, count: usize, bytes: usize, now: u64| -> usize {
            let mut sent = Vec::new();
            let mut reused = 0;
            for _ in 0..count {
                let mut buffers = pool.take();
                reused += usize::from(buffers.bytes.capacity() >= bytes);
                buffers.bytes.resize(bytes, 0);
                buffers.ends.push(bytes);
                sent.push(DatagramBatch::new("127.0.0.1:1".parse().expect("an address"), buffers));
            }
            pool.take_back(&mut sent, Time(now));
            reused
        };
        assert_eq!(flush(&mut pool, 8, 100_000, 0), 0);
        for time in 1..100 {
            assert_eq!(flush(&mut pool, 8, 100_000, time * 10_000), 8);
        }
        flush(&mut pool, 100, 100_000, 1_000_000);
        assert!((3_000_000..=MAX_BYTES_KEPT).contains(&pool.kept_bytes), "{}", pool.kept_bytes);
        for time in 0..30 {
            flush(&mut pool, 1, 100, 1_000_000 + time * 20_000);
        }
        assert!(pool.kept_bytes <= SMALL_BUFFER_BYTES, "{}", pool.kept_bytes);
    }
}
