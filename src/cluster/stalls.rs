//! Detects that the disk or the state machine of this node hangs. Such a node is useless as a
//! leader: it could continue to send heartbeats, but could not complete any request. It therefore
//! avoids elections (`raft::environment::Elections`), and gives up the leadership (`succession`).
//!
//! A disk that is only slow or busy is not stalled, because the next leader may have the same disk
//! and the same load. So the timeout grows with the duration of the last write, and with the size
//! of the current batch. It starts again after each sync, because a write needs seven syncs if it
//! starts a segment of the log.
//!
//! A suspension of the whole process is no stall, so the timeouts start again after it.

use std::collections::VecDeque;

use crate::raft::environment::Elections;
use crate::raft::write_tracker::WriteRequest;
use crate::types::ids::{Time, WriteNumber};

use super::context::Context;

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
pub struct Stalls {
    /// When this node was started, or last continued after a long suspension.
    resumed_at: Time,
    /// Like `resumed_at`, but includes suspensions that are shorter than the election timeout.
    running_since: Time,
    /// The time of the last Raft message or tick.
    active_at: Time,
    /// Since when the state machine has been working without a result.
    pub(super) machine_busy_since: Option<Time>,
    /// Whether the state differs from that of the majority, or lacks skipped commands. Snapshots
    /// would spread it, so the node avoids the leadership as if its state machine hung.
    has_diverged: bool,
    disk_load: DiskLoad,
    /// The number of syncs of the log, and when it last changed.
    pub(super) log_syncs: u64,
    synced_at: Time,
    /// Whether a stall of the disk was logged, and its end was not.
    is_disk_reported: bool,
}

impl Stalls {
    pub fn new(now: Time) -> Stalls {
        Stalls {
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

    /// Returns when this node was started, or last continued after a long suspension.
    pub fn resumed_at(&self) -> Time {
        self.resumed_at
    }

    /// Returns the reasons why this node should not lead.
    pub fn problems(&self, cx: &Context, now: Time) -> Problems {
        Problems {
            is_disk_stalled: self.disk_stalled_for(cx, now).is_some(),
            is_machine_hung: self.is_machine_unfit_to_lead(cx, now),
            has_diverged: self.has_diverged,
        }
    }

    pub fn has_diverged(&self) -> bool {
        self.has_diverged
    }

    /// Records that a write was passed to the disk.
    pub fn on_write_issued(&mut self, write: WriteRequest, now: Time) {
        self.disk_load.on_issued(write, now);
    }

    /// Records that a write and all previous ones are complete.
    pub fn on_written(&mut self, cx: &mut Context, number: WriteNumber, now: Time) {
        self.disk_load.on_completed(number, now);
        self.report_disk_stall(cx, now);
    }

    /// Records since when the state machine has been working without a result. `None` if it is
    /// idle.
    pub fn set_machine_busy_since(&mut self, since: Option<Time>) {
        self.machine_busy_since = since;
    }

    /// Records whether the state of this node differs from that of the majority.
    pub fn set_diverged(&mut self, has_diverged: bool) {
        self.has_diverged = has_diverged;
    }

    /// Records the number of syncs that the log has completed since the start.
    pub fn set_log_syncs(&mut self, count: u64, now: Time) {
        if count != self.log_syncs {
            (self.log_syncs, self.synced_at) = (count, now);
        }
    }

    /// Returns since when the disk has completed no write although one is pending.
    pub fn disk_busy_since(&self) -> Option<Time> {
        self.disk_load.waiting_since()
    }

    /// Returns whether this node reports to its leader that its state machine hangs.
    pub fn is_machine_stalled(&self, now: Time) -> bool {
        self.has_diverged || self.machine_busy_us(now) >= FOLLOWER_STALL_US
    }

    /// Returns for how long the disk has made no progress, in microseconds. Returns `None` if the
    /// disk is not stalled.
    pub fn disk_stalled_for(&self, cx: &Context, now: Time) -> Option<u64> {
        let waiting_us = now.since(self.disk_silent_since()?);
        (waiting_us > self.disk_stall_timeout_us(cx)).then_some(waiting_us)
    }

    /// Decides whether the algorithm may start elections. Must be called before each Raft message
    /// and each tick. `is_behind` is true if this node would accept no proposals as a leader.
    pub fn update(&mut self, cx: &mut Context, is_behind: bool, now: Time) {
        self.detect_suspension(cx, now);
        let elections = if self.disk_stalled_for(cx, now).is_some() {
            // This node could not store its own vote.
            Elections::Forbidden
        } else if self.is_machine_stalled(now) || is_behind || cx.config.priority == 0 {
            Elections::Postponed
        } else {
            Elections::Allowed
        };
        cx.raft.environment_mut().elections = elections;
    }

    /// Detects a suspension of this node: it has missed a timeout by more than the longest election
    /// timeout, or by more than `MAX_DELAY_US`. An idle node misses no timeout, however long it
    /// sleeps. Messages are checked too, because one that has waited in the socket restarts the
    /// missed timeout before the next tick.
    fn detect_suspension(&mut self, cx: &Context, now: Time) {
        let longest_us = cx.config.raft.election_timeout_us.1;
        let limit_us = longest_us.min(MAX_DELAY_US);
        let inactive_us = now.since(self.active_at);
        let handover_at = || cx.handover.deadline(cx.config.raft.heartbeat_us);
        // The first condition is cheaper, and is false for most messages.
        if inactive_us > limit_us
            && let Some(deadline) =
                [cx.raft.deadline(), handover_at(), self.disk_stall_deadline(cx)]
                    .into_iter()
                    .flatten()
                    .min()
        {
            let delay_us = now.since(deadline).min(inactive_us);
            if delay_us > limit_us {
                self.running_since = now;
            }
            if delay_us > longest_us {
                self.resumed_at = now;
            }
        }
        self.active_at = now;
    }

    /// Returns whether the state machine is stalled for so long that this node must not lead.
    fn is_machine_unfit_to_lead(&self, cx: &Context, now: Time) -> bool {
        // The last reply of a follower can be older than one heartbeat interval.
        let until_reported_us = FOLLOWER_STALL_US + 2 * cx.config.raft.heartbeat_us;
        self.machine_busy_us(now) >= LEADER_STALL_US.max(until_reported_us)
    }

    /// Returns when the disk will count as stalled if it does not complete a sync before.
    pub fn disk_stall_deadline(&self, cx: &Context) -> Option<Time> {
        let since = self.disk_silent_since().filter(|_| !self.is_disk_reported)?;
        Some(since.plus(self.disk_stall_timeout_us(cx) + 1))
    }

    /// Logs once when the disk is stalled, and once when it works again.
    pub fn report_disk_stall(&mut self, cx: &mut Context, now: Time) {
        let stalled_for = self.disk_stalled_for(cx, now);
        if stalled_for.is_some() == self.is_disk_reported {
            return;
        }
        self.is_disk_reported = stalled_for.is_some();
        cx.warn(match stalled_for {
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
        Some(if self.is_disk_reported {
            since
        } else {
            since.max(self.running_since).max(self.synced_at)
        })
    }

    /// Returns the time without a completed sync after which the disk is stalled, in microseconds.
    /// It does not change while the node waits for a write.
    fn disk_stall_timeout_us(&self, cx: &Context) -> u64 {
        let least_us = cx.config.raft.election_timeout_us.1 * DISK_STALL_TIMEOUTS;
        let syncs_us = self.disk_load.last_write_us().saturating_mul(MAX_WRITE_SLOWDOWN);
        let data_us = self.disk_load.batch_bytes() / MIN_DISK_BYTES_PER_US;
        syncs_us.saturating_add(data_us).max(least_us).min(MAX_DISK_STALL_TIMEOUT_US)
    }
}

/// The reasons why a node should not lead.
#[derive(Clone, Copy, Debug)]
pub struct Problems {
    pub is_disk_stalled: bool,
    /// Whether the state machine has returned no result for so long that the node must not lead.
    pub is_machine_hung: bool,
    /// Whether the state differs from that of the majority, or lacks skipped commands.
    pub has_diverged: bool,
}

/// The pending writes, and the duration of the last completed one.
#[derive(Clone, Debug, Default)]
struct DiskLoad {
    /// The pending writes and when they were issued, the oldest first.
    pending: VecDeque<(WriteRequest, Time)>,
    pending_bytes: u64,
    batch_bytes: u64,
    /// When the last write completed.
    completed_at: Time,
    last_write_us: u64,
}

impl DiskLoad {
    fn on_issued(&mut self, write: WriteRequest, now: Time) {
        if self.pending.is_empty() {
            self.batch_bytes = write.bytes;
        }
        self.pending_bytes += write.bytes;
        self.pending.push_back((write, now));
    }

    /// Records that all writes up to `number` are complete. The disk then starts to work on the
    /// rest.
    fn on_completed(&mut self, number: WriteNumber, now: Time) {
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
    fn waiting_since(&self) -> Option<Time> {
        self.pending.front().map(|(_, issued_at)| self.completed_at.max(*issued_at))
    }

    /// Returns the size of the entries that were pending at `waiting_since`, in bytes. The disk may
    /// write all of them before it completes a write. Later writes wait for the next batch.
    fn batch_bytes(&self) -> u64 {
        self.batch_bytes
    }

    /// Returns the time from the issue to the completion of the last completed write, in
    /// microseconds.
    fn last_write_us(&self) -> u64 {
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
