//! The appends that are in flight to one follower, until it has synced them.

use std::collections::VecDeque;

use crate::types::ids::{Index, Time};
use crate::types::limit::Limit;

/// Maximum number of appends in flight to one follower.
const MAX_APPENDS: Limit<usize> = Limit::new(1024, 1..=6);
/// Maximum size of the entries or of the snapshot data in flight, in bytes. The last message may
/// exceed it. It allows 400 MB/s with round trips of 20 ms. A higher limit would delay the votes of
/// a follower with a slow disk.
pub const MAX_INFLIGHT_BYTES: Limit<usize> = Limit::new(8 * 1024 * 1024, 1_000..=100_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct InflightAppend {
    /// Its number among the messages of the leader.
    pub seq: u64,
    /// The last entry in it.
    pub last: Index,
    /// The size of its entries in bytes.
    pub bytes: usize,
    /// When it was sent.
    pub at: Time,
}

/// The appends in flight, in the order of the log. Each one starts where the previous one ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Inflights {
    pub(super) appends: VecDeque<InflightAppend>,
    pub(super) bytes: usize,
}

impl Inflights {
    /// Returns whether another append may be sent.
    pub fn has_room(&self) -> bool {
        self.appends.len() < MAX_APPENDS.get() && self.bytes < MAX_INFLIGHT_BYTES.get()
    }

    /// Returns the last entry in flight.
    pub fn last(&self) -> Option<Index> {
        self.appends.back().map(|sent| sent.last)
    }

    /// Returns whether the append `seq` is in flight.
    pub fn contains(&self, seq: u64) -> bool {
        self.appends.iter().any(|sent| sent.seq == seq)
    }

    pub fn add(&mut self, sent: InflightAppend) {
        if let Some(previous) = self.appends.back() {
            let follows = sent.last > previous.last && sent.seq > previous.seq;
            assert!(follows, "{sent:?} after {previous:?}");
        }
        self.appends.push_back(sent);
        self.bytes += sent.bytes;
    }

    /// Removes the appends that end at or before `index`. Returns when the append `seq` was sent if
    /// it is one of them.
    pub fn free_up_to(&mut self, index: Index, seq: u64) -> Option<Time> {
        let mut sent_at = None;
        while let Some(&sent) = self.appends.front().filter(|sent| sent.last <= index) {
            self.appends.pop_front();
            self.bytes -= sent.bytes;
            sent_at = sent_at.or((sent.seq == seq).then_some(sent.at));
        }
        sent_at
    }

    /// Removes the appends that end after `index`.
    pub fn drop_after(&mut self, index: Index) {
        while let Some(&sent) = self.appends.back().filter(|sent| sent.last > index) {
            self.appends.pop_back();
            self.bytes -= sent.bytes;
        }
    }
}
