//! Lets a member catch up while the link or the processor of the leader is fully used.
//!
//! A commit needs only a majority, so the log grows at the rate of the faster members. If all
//! members get the same share of the leader's capacity, a member that is behind stays behind. With
//! a slightly smaller share, it needs one snapshot after another.
//!
//! The leader therefore gives such members a high priority, and all others a low one:
//!
//! - With a high priority, Raft may have twice as much in flight on a short path. This helps if the
//!   leader's processor is the limit: each flush sends at most one send window to each member.
//! - With a low priority, a path uses less of its congestion window while it has a queue. If the
//!   paths share a link, this leaves more of it to the others. If they do not, the queue becomes
//!   shorter, and the rate stays the same. LEDBAT (RFC 6817) also yields when it measures a queue.
//!
//! No priority lets a path exceed its congestion window.

/// The factor by which a high priority raises the limit of the send window.
const HIGH_WINDOW_FACTOR: usize = 2;
/// A path may always use this share of its congestion window. The queue may belong to another
/// program, and commits must continue while a member catches up.
const MIN_SHARE: f64 = 1.0 / 3.0;
/// The change of the share for each congestion window that arrives. A sudden increase would
/// lengthen the queue so quickly that heartbeats seem to be missing.
const SHARE_STEP: f64 = 0.125;

/// The priority of a path, relative to the other paths of the same node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Another member is behind.
    Low,
    /// No member is behind.
    Normal,
    /// The member on this path is behind.
    High,
}

/// Tracks how much of its windows a path may use.
#[derive(Debug)]
pub(super) struct WindowShare {
    priority: Priority,
    /// The usable part of the congestion window, from `MIN_SHARE` to 1.
    share: f64,
}

impl WindowShare {
    pub(super) fn new() -> WindowShare {
        WindowShare { priority: Priority::Normal, share: 1.0 }
    }

    pub(super) fn set_priority(&mut self, priority: Priority) {
        self.priority = priority;
    }

    /// Returns the usable part of a congestion window of this size.
    pub(super) fn usable_bytes(&self, window_bytes: f64) -> f64 {
        self.share * window_bytes
    }

    /// Returns the factor for the limit of the send window.
    pub(super) fn send_window_factor(&self) -> usize {
        if self.priority == Priority::High { HIGH_WINDOW_FACTOR } else { 1 }
    }

    /// Records that this number of congestion windows has arrived, which is usually less than 1.
    /// `may_yield` is whether the path could do with less data in flight.
    pub(super) fn on_acked(&mut self, windows: f64, may_yield: bool) {
        let yields = may_yield && self.priority == Priority::Low;
        let step = if yields { -SHARE_STEP } else { SHARE_STEP };
        self.share = (self.share + step * windows).clamp(MIN_SHARE, 1.0);
    }
}
