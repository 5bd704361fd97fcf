//! Distinguishes appends and chunks that wait in the transport from lost ones.
//!
//! The transport queues messages that do not fit into the congestion window, and repeats their lost
//! parts itself. Heartbeats overtake this queue. If the leader also repeated a queued message, the
//! copies would lengthen the queue, and cause further copies.

use crate::types::ids::Time;

/// The leader's view of the transport's queue for one follower.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub struct SendQueue {
    /// See `SendWindow::oldest_queued_at`.
    oldest_at: Option<Time>,
    active_at: Time,
}

impl SendQueue {
    /// Records when the oldest message was queued. `None` if the queue is empty.
    pub fn update(&mut self, oldest_at: Option<Time>, now: Time) {
        if oldest_at != self.oldest_at {
            self.on_activity(now);
            self.oldest_at = oldest_at;
        }
    }

    /// Records that the path works: a message has left the queue, or the follower has replied.
    pub(super) fn on_activity(&mut self, now: Time) {
        if !self.is_empty() {
            self.active_at = now;
        }
    }

    /// Returns when the path last worked while messages were queued.
    pub(super) fn active_at(&self) -> Time {
        self.active_at
    }

    pub(super) fn is_empty(&self) -> bool {
        self.oldest_at.is_none()
    }

    /// Returns whether the queue may still contain a message that was sent at this time.
    pub fn may_contain(&self, sent_at: Time) -> bool {
        self.oldest_at.is_some_and(|oldest_at| oldest_at <= sent_at)
    }
}
