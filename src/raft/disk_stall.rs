//! Detects a disk that does not complete writes. A node with such a disk is useless as a leader: it
//! could continue to send heartbeats, but could not complete any request.

use crate::ids::Time;

use super::Raft;

/// A disk is stalled if writes are pending and none completes within this many times the longest
/// election timeout.
const DISK_STALL_TIMEOUTS: u64 = 5;
/// A disk is always stalled after this time, in microseconds.
const MAX_DISK_STALL_TIMEOUT_US: u64 = 10_000_000;

impl Raft {
    /// Returns since when the disk has completed nothing although a write is pending. A suspension
    /// of this node does not count, unless the disk was stalled before.
    pub(super) fn disk_silent_since(&self) -> Option<Time> {
        let since = self.writes.waiting_since()?;
        Some(if self.reporting.disk_stall { since } else { since.max(self.resumed_at) })
    }

    pub(super) fn disk_stall_timeout_us(&self) -> u64 {
        (self.config.election_timeout_us.1 * DISK_STALL_TIMEOUTS).min(MAX_DISK_STALL_TIMEOUT_US)
    }

    /// Returns when the disk will count as stalled if it does not complete a write before.
    pub(super) fn disk_stall_deadline(&self) -> Option<Time> {
        let since = self.disk_silent_since().filter(|_| !self.reporting.disk_stall)?;
        Some(since.plus(self.disk_stall_timeout_us() + 1))
    }

    /// Logs once when the disk is stalled, and once when it works again.
    pub(super) fn report_disk_stall(&mut self, now: Time) {
        let stalled_for = self.disk_stalled_for(now);
        if stalled_for.is_some() == self.reporting.disk_stall {
            return;
        }
        self.reporting.disk_stall = stalled_for.is_some();
        self.warn(match stalled_for {
            Some(waiting_us) => format!(
                "its disk has not completed a write for {} ms, and all requests wait for it",
                waiting_us / 1000
            ),
            None => "its disk completes writes again".to_string(),
        });
    }

    /// Steps down if the disk is stalled.
    pub(super) fn check_disk(&mut self, now: Time) {
        if self.leads() && self.disk_stalled_for(now).is_some() {
            self.step_down("its disk is stalled", now);
        }
    }
}
