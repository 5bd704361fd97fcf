//! Detects that the disk or the state machine of this node hangs. Such a node is useless as a
//! leader: it could continue to send heartbeats, but could not complete any request. It therefore
//! avoids elections (`raft::environment::Elections`), and gives up the leadership (`handover`).
//!
//! A disk that is only slow or busy is not stalled, because the next leader may have the same disk
//! and the same load. So the timeout grows with the duration of the last write, and with the size
//! of the current batch. It starts again after each sync, because a write needs seven syncs if it
//! starts a segment of the log.
//!
//! A suspension of the whole process is no stall, so the timeouts start again after it.

mod disk_load;

use crate::raft::environment::Elections;
use crate::types::ids::Time;

use self::disk_load::DiskLoad;
use super::Cluster;

/// A disk has at least this many times the longest election timeout to complete a sync.
const DISK_STALL_TIMEOUTS: u64 = 5;
/// A sync may take this many times as long as the previous write, because the speed of a busy disk
/// varies.
const MAX_WRITE_SLOWDOWN: u64 = 16;
/// The lowest speed of a disk that works, in bytes per microsecond (MB/s). At this speed, a batch
/// of 32 MiB takes less than `MAX_DISK_STALL_TIMEOUT_US`.
const MIN_DISK_BYTES_PER_US: u64 = 4;
/// A disk is always stalled after this time, in microseconds.
const MAX_DISK_STALL_TIMEOUT_US: u64 = 10_000_000;
/// Time without a result after which a leader's state machine is stalled, in microseconds.
const LEADER_STALL_US: u64 = 3_000_000;
/// The same for other nodes. It is shorter because they apply each entry a little later. So an
/// entry that blocks all nodes causes no election.
const FOLLOWER_STALL_US: u64 = 2_000_000;
/// If a deadline is missed by more than this, the time of a stall counts from zero again, in
/// microseconds. It must be less than the time after which a disk or state machine counts as
/// stalled.
const MAX_DELAY_US: u64 = 1_000_000;

/// The times from which stalls are measured.
#[derive(Clone, Debug)]
pub(super) struct StallDetector {
    /// When this node was started, or last continued after a long suspension.
    pub(super) resumed_at: Time,
    /// Like `resumed_at`, but includes suspensions that are shorter than the election timeout.
    running_since: Time,
    /// The time of the last Raft message or tick.
    active_at: Time,
    /// Since when the state machine has been working without a result.
    machine_busy_since: Option<Time>,
    /// Whether the state differs from that of the majority, or lacks skipped commands. Snapshots
    /// would spread it, so the node avoids the leadership as if its state machine hung.
    pub(super) has_diverged: bool,
    pub(super) disk_load: DiskLoad,
    /// The number of syncs of the log, and when it last changed.
    log_syncs: u64,
    synced_at: Time,
    /// Whether a stall of the disk was logged, and its end was not.
    is_disk_reported: bool,
}

impl StallDetector {
    pub(super) fn new(now: Time) -> StallDetector {
        StallDetector {
            resumed_at: now,
            running_since: now,
            active_at: now,
            machine_busy_since: None,
            has_diverged: false,
            disk_load: DiskLoad::default(),
            log_syncs: 0,
            synced_at: now,
            is_disk_reported: false,
        }
    }

    /// Returns for how long the state machine has worked without a result, in microseconds.
    fn machine_busy_us(&self, now: Time) -> u64 {
        self.machine_busy_since.map_or(0, |since| now.since(since.max(self.running_since)))
    }
}

impl Cluster {
    /// Records since when the state machine has been working without a result. `None` if it is
    /// idle.
    pub fn set_machine_busy_since(&mut self, since: Option<Time>) {
        self.stalls.machine_busy_since = since;
    }

    /// Records whether the state of this node differs from that of the majority.
    pub fn set_diverged(&mut self, has_diverged: bool) {
        self.stalls.has_diverged = has_diverged;
    }

    #[cfg(test)]
    pub fn machine_busy_since(&self) -> Option<Time> {
        self.stalls.machine_busy_since
    }

    /// Records the number of syncs that the log has completed since the start.
    pub fn set_log_syncs(&mut self, count: u64, now: Time) {
        if count != self.stalls.log_syncs {
            (self.stalls.log_syncs, self.stalls.synced_at) = (count, now);
        }
    }

    #[cfg(test)]
    pub fn log_syncs(&self) -> u64 {
        self.stalls.log_syncs
    }

    /// Returns since when the disk has completed no write although one is pending.
    pub fn disk_busy_since(&self) -> Option<Time> {
        self.stalls.disk_load.waiting_since()
    }

    /// Returns for how long the disk has made no progress, in microseconds. Returns `None` if the
    /// disk is not stalled.
    pub fn disk_stalled_for(&self, now: Time) -> Option<u64> {
        let waiting_us = now.since(self.disk_silent_since()?);
        (waiting_us > self.disk_stall_timeout_us()).then_some(waiting_us)
    }

    /// Returns whether this node reports to its leader that its state machine hangs.
    pub(super) fn is_machine_stalled(&self, now: Time) -> bool {
        self.stalls.has_diverged || self.stalls.machine_busy_us(now) >= FOLLOWER_STALL_US
    }

    /// Passes the current stalls and the state of the `backlog` to the algorithm. Must be called
    /// before each Raft message and each tick.
    pub(super) fn update_stalls(&mut self, now: Time) {
        self.detect_suspension(now);
        let elections = if self.disk_stalled_for(now).is_some() {
            // This node could not store its own vote.
            Elections::Forbidden
        } else if self.is_machine_stalled(now) || self.backlog.blocks_proposals(&self.raft) {
            Elections::Postponed
        } else {
            Elections::Allowed
        };
        let is_log_full = self.backlog.is_log_full(&self.raft);
        let environment = self.raft.environment_mut();
        (environment.elections, environment.is_log_full) = (elections, is_log_full);
    }

    /// Detects a suspension of this node: it has missed a timeout by more than the longest election
    /// timeout, or by more than `MAX_DELAY_US`. An idle node misses no timeout, however long it
    /// sleeps. Messages are checked too, because one that has waited in the socket restarts the
    /// missed timeout before the next tick.
    fn detect_suspension(&mut self, now: Time) {
        let longest_us = self.config.raft.election_timeout_us.1;
        let limit_us = longest_us.min(MAX_DELAY_US);
        let inactive_us = now.since(self.stalls.active_at);
        // The first condition is cheaper, and is false for most messages.
        if inactive_us > limit_us
            && let Some(deadline) = self.raft_deadline()
        {
            let delay_us = now.since(deadline).min(inactive_us);
            if delay_us > limit_us {
                self.stalls.running_since = now;
            }
            if delay_us > longest_us {
                self.stalls.resumed_at = now;
            }
        }
        self.stalls.active_at = now;
    }

    /// Returns whether the state machine is stalled for so long that this node must not lead.
    pub(super) fn is_machine_unfit_to_lead(&self, now: Time) -> bool {
        // The last reply of a follower can be older than one heartbeat interval.
        let until_reported_us = FOLLOWER_STALL_US + 2 * self.config.raft.heartbeat_us;
        self.stalls.machine_busy_us(now) >= LEADER_STALL_US.max(until_reported_us)
    }

    /// Returns when the disk will count as stalled if it does not complete a sync before.
    pub(super) fn disk_stall_deadline(&self) -> Option<Time> {
        let since = self.disk_silent_since().filter(|_| !self.stalls.is_disk_reported)?;
        Some(since.plus(self.disk_stall_timeout_us() + 1))
    }

    /// Logs once when the disk is stalled, and once when it works again.
    pub(super) fn report_disk_stall(&mut self, now: Time) {
        let stalled_for = self.disk_stalled_for(now);
        if stalled_for.is_some() == self.stalls.is_disk_reported {
            return;
        }
        self.stalls.is_disk_reported = stalled_for.is_some();
        self.warn(match stalled_for {
            Some(waiting_us) => format!(
                "its disk has not completed a write for {} ms, and all requests wait for it",
                waiting_us / 1000
            ),
            None => "its disk completes writes again".to_string(),
        });
    }

    /// Returns since when the disk has completed nothing although a write is pending. A sync or a
    /// suspension of this node restarts this time. But only a complete write ends a stall.
    fn disk_silent_since(&self) -> Option<Time> {
        let since = self.disk_busy_since()?;
        Some(if self.stalls.is_disk_reported {
            since
        } else {
            since.max(self.stalls.running_since).max(self.stalls.synced_at)
        })
    }

    /// Returns the time without a completed sync after which the disk is stalled, in microseconds.
    /// It does not change while the node waits for a write.
    fn disk_stall_timeout_us(&self) -> u64 {
        let least_us = self.config.raft.election_timeout_us.1 * DISK_STALL_TIMEOUTS;
        let syncs_us = self.stalls.disk_load.last_write_us().saturating_mul(MAX_WRITE_SLOWDOWN);
        let data_us = self.stalls.disk_load.batch_bytes() / MIN_DISK_BYTES_PER_US;
        syncs_us.saturating_add(data_us).max(least_us).min(MAX_DISK_STALL_TIMEOUT_US)
    }
}
