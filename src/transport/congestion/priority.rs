//! Lets a member catch up while the clients write as fast as the cluster can commit.
//!
//! A commit needs only a majority, so the log grows at the rate of the faster members. If all
//! members get the same share of the leader's capacity, a member that is behind stays behind. With
//! a slightly smaller share, it needs one snapshot after another.
//!
//! The leader therefore gives each path a priority:
//!
//! - A member that is behind has a *high* one. Raft may then have twice as much in flight on a
//!   short path, if the path has room for it. This helps if the disks or the leader's processor are
//!   the limit: each member then gets one send window per sync or flush.
//! - The others can get a *low* one. Their paths then *yield*: they use less of their windows. If
//!   the paths share a link, this leaves more of it to the member that is behind.
//!   `transport/catch_up.rs` decides when they yield.
//!
//! No priority lets a path exceed its congestion window.

/// The factor by which a high priority raises the limits of the send window.
const HIGH_WINDOW_FACTOR: usize = 2;
/// A path may always use this share of its congestion window, so that commits continue while
/// a member catches up.
const MIN_SHARE: f64 = 1.0 / 3.0;
/// The change of the share for each congestion window that arrives. A sudden increase would
/// lengthen the queue so quickly that heartbeats seem to be missing.
const SHARE_STEP: f64 = 0.125;

/// The priority of a path, relative to the other paths of the same node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The path yields to those with a high priority.
    Low,
    /// The path does not depend on the others.
    Normal,
    /// The member on this path is behind.
    High,
}

/// Tracks how much of its windows a path may use.
#[derive(Debug)]
pub(in crate::transport) struct WindowShare {
    pub(in crate::transport) priority: Priority,
    usable: f64,
}

impl WindowShare {
    pub(super) fn new() -> WindowShare {
        WindowShare { priority: Priority::Normal, usable: 1.0 }
    }

    /// Returns the usable part of the congestion window, from `MIN_SHARE` to 1.
    pub(super) fn usable(&self) -> f64 {
        self.usable
    }

    /// Returns the factor for the limits of the send window.
    pub(super) fn send_window_factor(&self) -> usize {
        if self.priority == Priority::High { HIGH_WINDOW_FACTOR } else { 1 }
    }

    /// Records that this number of congestion windows has arrived while the usable part was full.
    /// The number is usually less than 1. `may_yield` is whether the path can give up a part.
    pub(super) fn on_acked(&mut self, windows: f64, may_yield: bool) {
        let yields = self.priority == Priority::Low && may_yield;
        let step = if yields { -SHARE_STEP } else { SHARE_STEP };
        self.usable = (self.usable + step * windows).clamp(MIN_SHARE, 1.0);
    }
}
