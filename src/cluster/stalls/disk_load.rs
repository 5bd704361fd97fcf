//! Measures the work and the speed of the disk.

use std::collections::VecDeque;

use crate::raft::write_tracker::WriteRequest;
use crate::types::ids::{Time, WriteNumber};

/// The pending writes, and the duration of the last completed one.
#[derive(Clone, Debug, Default)]
pub struct DiskLoad {
    /// The pending writes and when they were issued, the oldest first.
    pending: VecDeque<(WriteRequest, Time)>,
    pending_bytes: u64,
    batch_bytes: u64,
    /// When the last write completed.
    completed_at: Time,
    last_write_us: u64,
}

impl DiskLoad {
    pub fn on_issued(&mut self, write: WriteRequest, now: Time) {
        if self.pending.is_empty() {
            self.batch_bytes = write.bytes;
        }
        self.pending_bytes += write.bytes;
        self.pending.push_back((write, now));
    }

    /// Records that all writes up to `number` are complete. The disk then starts to work on the rest.
    pub fn on_completed(&mut self, number: WriteNumber, now: Time) {
        while let Some(&(write, issued_at)) = self.pending.front()
            && write.number <= number
        {
            self.pending.pop_front();
            self.pending_bytes -= write.bytes;
            self.batch_bytes = self.pending_bytes;
            self.last_write_us = now.since(issued_at);
        }
        self.completed_at = now;
    }

    /// Returns since when the disk has completed nothing although a write is pending.
    pub fn waiting_since(&self) -> Option<Time> {
        self.pending.front().map(|(_, issued_at)| self.completed_at.max(*issued_at))
    }

    /// Returns the size of the entries that were pending at `waiting_since`, in bytes. The disk may
    /// write all of them before it completes a write. Later writes wait for the next batch.
    pub fn batch_bytes(&self) -> u64 {
        self.batch_bytes
    }

    /// Returns the time from the issue to the completion of the last completed write, in
    /// microseconds.
    pub fn last_write_us(&self) -> u64 {
        self.last_write_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_that_wait_for_a_busy_disk_form_its_next_batch() {
        let mut load = DiskLoad::default();
        for (number, bytes) in [(1, 100), (2, 20), (3, 3)] {
            let (number, now) = (WriteNumber(number), Time(number));
            load.on_issued(
                WriteRequest { number, bytes, hard: false, install: false, from: None },
                now,
            );
        }
        let state = |it: &DiskLoad| (it.waiting_since(), it.batch_bytes(), it.last_write_us());
        assert_eq!(state(&load), (Some(Time(1)), 100, 0));
        load.on_completed(WriteNumber(1), Time(10));
        assert_eq!(state(&load), (Some(Time(10)), 23, 9));
        load.on_completed(WriteNumber(3), Time(20));
        assert_eq!(state(&load), (None, 0, 17));
    }
}
